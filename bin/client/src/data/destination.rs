//! The destination of an export. The export writes `FILE.part`, and renames it to `FILE` once it is complete. An
//! existing `FILE` stays intact until then. Only its owner can read an export.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::export::beside;
use super::part;
use crate::failure::{Result, refused};
use crate::save::flush_folder;

/// A file that an export may write.
pub(super) struct Destination {
    /// The final path, with symbolic links resolved.
    file: PathBuf,
    pub(super) part: PathBuf,
    is_taken: bool,
}

impl Destination {
    /// Checks and resolves the path that the user gave.
    ///
    /// # Errors
    /// The path is inaccessible, a broken symbolic link, or not a regular file.
    pub(super) fn of(typed: &Path) -> Result<Self> {
        let refused = |reason: &str| Err(refused!("{} {reason}", typed.display()));
        let named = |error| refused!("cannot write {}: {error}", typed.display());
        let (file, is_taken) = match fs::metadata(typed) {
            Ok(found) if found.is_dir() => return refused("is a directory: specify a file"),
            Ok(found) if !found.is_file() => {
                return refused("is not a regular file: write to a pipe or device with `export - > FILE`");
            }
            Ok(_) => (typed.canonicalize().map_err(named)?, true),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(named(error)),
            Err(_) if typed.is_symlink() => {
                return refused("is a broken symbolic link: remove it, or choose another name");
            }
            Err(_) => (typed.to_owned(), false),
        };
        Ok(Self { part: beside(&file, ".part"), file, is_taken })
    }

    /// Whether the export would replace an existing file.
    pub(super) fn is_taken(&self) -> bool {
        self.is_taken
    }

    /// Returns an empty `FILE.part`. `begun` is the file that an earlier export left, if any. See [`part::emptied`].
    ///
    /// # Errors
    /// The file cannot be written, or another export has started meanwhile.
    pub(super) fn emptied(&self, begun: Option<File>) -> Result<File> {
        part::emptied(begun, &self.part)
    }

    /// Syncs the complete export in `out`, and renames it to `FILE`.
    ///
    /// # Errors
    /// Syncing or renaming failed. The export is then still in `FILE.part`.
    pub(super) fn complete(&self, out: &File) -> io::Result<()> {
        out.sync_all()?;
        fs::rename(&self.part, &self.file)?;
        // Sync the directory, or a power failure could undo the rename. Errors are ignored: not every directory can be
        // synced.
        let _flushed = flush_folder(&self.file);
        Ok(())
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn replacing_a_file_preserves_its_symlink_and_makes_it_private() {
        let folder = std::env::temp_dir().join(format!("krita-export-place-{}", std::process::id()));
        fs::create_dir_all(folder.join("real")).unwrap();
        let (real, link) = (folder.join("real/all"), folder.join("all"));
        symlink(&real, &link).unwrap();
        let refused =
            |path: &Path| Destination::of(path).err().and_then(|failure| failure.message()).unwrap();
        assert!(refused(&link).contains("broken symbolic link"));
        assert!(refused(&folder).contains("is a directory"));
        assert!(refused(Path::new("/dev/null")).contains("export - >"));

        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        fs::write(&real, "old").unwrap();
        fs::set_permissions(&real, fs::Permissions::from_mode(0o640)).unwrap();
        let destination = Destination::of(&link).unwrap();
        for begun in [false, true] {
            fs::write(&destination.part, "half").unwrap();
            let left = begun.then(|| part::open_existing(&destination.part).unwrap().unwrap());
            if !begun {
                fs::remove_file(&destination.part).unwrap();
            }
            let mut out = destination.emptied(left).unwrap();
            assert_eq!(mode(&destination.part), 0o600, "only the owner can read an unfinished export");
            out.write_all(b"new").unwrap();
            destination.complete(&out).unwrap();
            assert!(link.is_symlink() && !destination.part.exists());
            assert_eq!((fs::read(&real).unwrap(), mode(&real)), (b"new".to_vec(), 0o600));
        }
        assert!(destination.is_taken() && !Destination::of(&folder.join("fresh")).unwrap().is_taken());
        fs::remove_dir_all(folder).unwrap();
    }
}
