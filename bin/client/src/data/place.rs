//! Where an export goes: to `FILE.part`, which becomes `FILE` once it is complete. What was called so before is there
//! until then, and whoever could not read that cannot read the new one either.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::export::beside;
use super::part;
use crate::failure::Failure;
use crate::save::flush_folder;

/// A file that an export may write.
pub(super) struct Place {
    /// Where a symbolic link leads is the file.
    file: PathBuf,
    pub(super) part: PathBuf,
    /// What has the name already.
    replaced: Option<fs::Metadata>,
}

impl Place {
    /// Of the file that was typed.
    ///
    /// # Errors
    /// Something is there that no export may replace.
    pub(super) fn of(typed: &Path) -> Result<Self, Failure> {
        let refused = |reason: &str| Err(Failure::Refused(format!("{} {reason}", typed.display())));
        let named = |error| Failure::Refused(format!("cannot write {}: {error}", typed.display()));
        let (file, replaced) = match fs::metadata(typed) {
            Ok(found) if found.is_dir() => return refused("is a directory: specify a file"),
            Ok(found) if !found.is_file() => {
                return refused("is not a regular file: write to a pipe or device with `export - > FILE`");
            }
            Ok(found) => (typed.canonicalize().map_err(named)?, Some(found)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(named(error)),
            Err(_) if typed.is_symlink() => {
                return refused("is a broken symbolic link: remove it, or choose another name");
            }
            Err(_) => (typed.to_owned(), None),
        };
        Ok(Self { part: beside(&file, ".part"), file, replaced })
    }

    /// Whether an export would replace something.
    pub(super) fn is_taken(&self) -> bool {
        self.replaced.is_some()
    }

    /// `FILE.part`, empty; `begun` is what there was. See [`part::emptied`].
    ///
    /// # Errors
    /// It cannot be written, or another export has begun meanwhile.
    pub(super) fn emptied(&self, begun: Option<File>) -> Result<File, Failure> {
        let readers = if self.is_taken() { part::Readers::Owner } else { part::Readers::Usual };
        part::emptied(begun, &self.part, readers)
    }

    /// Gives the export, all of which is in `out`, its name.
    ///
    /// # Errors
    /// It cannot; then it is still called `FILE.part`.
    pub(super) fn complete(&self, out: &File) -> io::Result<()> {
        if let Some(replaced) = &self.replaced {
            keep_readers(out, replaced)?;
        }
        out.sync_all()?;
        fs::rename(&self.part, &self.file)?;
        // Else a power cut might bring back what had the name before. Not every folder lets itself be flushed.
        let _flushed = flush_folder(&self.file);
        Ok(())
    }
}

/// Lets those read a file who could read the one that it replaces.
#[cfg(unix)]
fn keep_readers(out: &File, replaced: &fs::Metadata) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
    let readers = |file: &fs::Metadata| (file.uid(), file.gid(), file.mode() & 0o777);
    let (owner, group, mode) = readers(replaced);
    // Some file systems give every file the same, and refuse to change it.
    if readers(&out.metadata()?) == (owner, group, mode) {
        return Ok(());
    }
    // Not everybody may give a file away. A group that it cannot have is then one of the others.
    let has_group = fchown(out, Some(owner), Some(group)).or_else(|_| fchown(out, None, Some(group))).is_ok();
    let mode = if has_group { mode } else { (mode & 0o707) | ((mode & 0o007) << 3) };
    out.set_permissions(fs::Permissions::from_mode(mode))
}

#[cfg(not(unix))]
fn keep_readers(_out: &File, _replaced: &fs::Metadata) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn what_is_replaced_keeps_its_place_and_its_readers() {
        let folder = std::env::temp_dir().join(format!("krita-export-place-{}", std::process::id()));
        fs::create_dir_all(folder.join("real")).unwrap();
        let (real, link) = (folder.join("real/all"), folder.join("all"));
        symlink(&real, &link).unwrap();
        let refused = |path: &Path| Place::of(path).err().and_then(|failure| failure.message()).unwrap();
        assert!(refused(&link).contains("broken symbolic link"));
        assert!(refused(&folder).contains("is a directory"));
        assert!(refused(Path::new("/dev/null")).contains("export - >"));

        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        fs::write(&real, "old").unwrap();
        fs::set_permissions(&real, fs::Permissions::from_mode(0o640)).unwrap();
        let place = Place::of(&link).unwrap();
        for begun in [false, true] {
            fs::write(&place.part, "half").unwrap();
            let left = begun.then(|| part::begun(&place.part).unwrap().unwrap());
            if !begun {
                fs::remove_file(&place.part).unwrap();
            }
            let mut out = place.emptied(left).unwrap();
            assert_eq!(mode(&place.part), 0o600, "until it is complete nobody else reads it");
            out.write_all(b"new").unwrap();
            place.complete(&out).unwrap();
            assert!(link.is_symlink() && !place.part.exists());
            assert_eq!((fs::read(&real).unwrap(), mode(&real)), (b"new".to_vec(), 0o640));
        }
        assert!(place.is_taken() && !Place::of(&folder.join("fresh")).unwrap().is_taken());
        fs::remove_dir_all(folder).unwrap();
    }
}
