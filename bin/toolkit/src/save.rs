//! Writes small files, such as certificates and keys, durably and without leaving partial files. Secrets are readable
//! only by their owner.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Who may read a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Secrecy {
    /// All users.
    Public,
    /// Only its owner.
    Secret,
}

/// Writes a file that must not exist yet. If the write fails, as on a full disk, no partial file is left behind.
///
/// # Errors
/// The file exists, or cannot be written.
pub fn create(path: &Path, text: &str, secrecy: Secrecy) -> io::Result<()> {
    create_binary(path, text.as_bytes(), secrecy)
}

/// As [`create`], for any content.
pub fn create_binary(path: &Path, content: &[u8], secrecy: Secrecy) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    set_mode(&mut options, secrecy);
    let mut file = options.open(path)?;
    let written = file.write_all(content).and_then(|()| file.sync_all());
    if written.is_err() {
        // A failure to clean up must not hide the first error.
        let _ = fs::remove_file(path);
    }
    written
}

/// Creates or replaces a file atomically: a reader finds the old text or the new one, even after a crash. The owner is
/// preserved, because the node may run as another user.
///
/// # Errors
/// The file cannot be written, in which case the old one is intact, or its directory cannot be synced.
pub fn replace(path: &Path, text: &str, secrecy: Secrecy) -> io::Result<()> {
    // Replace the target of a symbolic link, not the link.
    let path = match path.canonicalize() {
        Ok(path) => path,
        Err(error) if error.kind() == io::ErrorKind::NotFound => path.to_owned(),
        Err(error) => return Err(error),
    };
    let mut next = path.clone().into_os_string();
    next.push(".new");
    let next = PathBuf::from(next);
    // Remove a temporary file that an interrupted run left behind.
    match fs::remove_file(&next) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    create(&next, text, secrecy)?;
    let moved = keep_owner(&path, &next).and_then(|()| fs::rename(&next, &path));
    if moved.is_err() {
        // A failure to clean up must not hide the first error.
        let _ = fs::remove_file(&next);
        return moved;
    }
    flush_folder(&path)
}

#[cfg(unix)]
fn set_mode(options: &mut OpenOptions, secrecy: Secrecy) {
    use std::os::unix::fs::OpenOptionsExt;
    options.mode(match secrecy {
        Secrecy::Public => 0o644,
        Secrecy::Secret => 0o600,
    });
}

#[cfg(not(unix))]
fn set_mode(_options: &mut OpenOptions, _secrecy: Secrecy) {}

#[cfg(unix)]
fn keep_owner(old: &Path, new: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, chown};
    let of = |path| fs::metadata(path).map(|it: fs::Metadata| (it.uid(), it.gid()));
    let Ok(owner) = of(old) else { return Ok(()) };
    if of(new)? == owner { Ok(()) } else { chown(new, Some(owner.0), Some(owner.1)) }
}

#[cfg(not(unix))]
fn keep_owner(_old: &Path, _new: &Path) -> io::Result<()> {
    Ok(())
}

/// Syncs the directory that contains `path`, which makes a new or renamed file survive a crash.
pub fn flush_folder(path: &Path) -> io::Result<()> {
    // Other systems cannot open a directory as a file.
    path.parent().filter(|_| cfg!(unix)).map_or(Ok(()), |folder| {
        let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
        File::open(folder)?.sync_all()
    })
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn replace_follows_symlinks_and_sets_the_mode() {
        let folder = std::env::temp_dir().join(format!("krita-cli-save-{}", std::process::id()));
        fs::create_dir_all(folder.join("real")).unwrap();
        let (real, link) = (folder.join("real/node.key"), folder.join("node.key"));
        symlink(&real, &link).unwrap();
        create(&real, "old", Secrecy::Public).unwrap();
        assert_eq!(create(&real, "other", Secrecy::Secret).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        fs::write(folder.join("real/node.key.new"), "left behind").unwrap();
        replace(&link, "new", Secrecy::Secret).unwrap();
        assert_eq!(fs::read_to_string(&real).unwrap(), "new");
        assert!(link.symlink_metadata().unwrap().is_symlink());
        assert_eq!(fs::metadata(&real).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.join("real")).unwrap().count(), 1);
        replace(&folder.join("fresh"), "new", Secrecy::Public).unwrap();
        assert_eq!(fs::metadata(folder.join("fresh")).unwrap().permissions().mode() & 0o777, 0o644);
        fs::remove_dir_all(folder).unwrap();
    }
}
