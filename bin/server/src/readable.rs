//! Creates the files that other users may read: logs and the pid file. All other files of a node are private.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Opens a file, or creates it with `mode` regardless of the umask. An existing file keeps its mode.
pub(crate) fn open(path: &Path, options: &OpenOptions, mode: u32) -> io::Result<File> {
    match options.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }
    match options.clone().create_new(true).mode(0o600).open(path) {
        Ok(file) => {
            // Ignore errors, because some file systems do not support modes.
            let _best_effort = file.set_permissions(Permissions::from_mode(mode));
            Ok(file)
        }
        // Another process has just created the file, or the path is a symbolic link to a file that does not exist yet.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => options.clone().create(true).open(path),
        Err(error) => Err(error),
    }
}

/// The current umask, or 0o077 if the kernel does not report it.
pub(crate) fn umask() -> u32 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let umask = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    umask.and_then(|octal| u32::from_str_radix(octal.trim(), 8).ok()).unwrap_or(0o077)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn mode_applies_only_to_a_new_file() {
        let folder = std::env::temp_dir().join(format!("krita-readable-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let (path, link) = (folder.join("file"), folder.join("link"));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let mut options = OpenOptions::new();
        options.append(true);
        // No common umask yields these modes.
        for (wanted, text) in [(0o646, "a"), (0o604, "aa")] {
            open(&path, &options, wanted).unwrap().write_all(b"a").unwrap();
            assert_eq!((mode(&path), fs::read_to_string(&path).unwrap().as_str()), (0o646, text));
        }
        std::os::unix::fs::symlink(folder.join("later"), &link).unwrap();
        open(&link, &options, 0o646).unwrap();
        assert!(folder.join("later").is_file());
        assert_eq!(umask() & !0o777, 0);
        fs::remove_dir_all(&folder).unwrap();
    }
}
