//! Opens and locks `FILE.part`, which an export writes until it is complete. The lock stops two concurrent exports from
//! corrupting the file.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Seek};
use std::path::Path;

use crate::failure::{Failure, Result, refused};
use crate::note;

/// Opens and locks the file that an earlier export left, without changing it. Returns `None` if there is none.
///
/// # Errors
/// The file is not writable, or another export has locked it.
pub(super) fn open_existing(part: &Path) -> Result<Option<File>> {
    match OpenOptions::new().read(true).write(true).open(part) {
        Ok(file) => lock(file, part).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unwritable(part, &error)),
    }
}

/// Truncates `begun`, the file that an earlier export left, or else creates and locks a new one. Only its
/// owner can read it.
///
/// # Errors
/// The file cannot be written, or another export has started meanwhile.
pub(super) fn emptied(begun: Option<File>, part: &Path) -> Result<File> {
    if let Some(file) = begun {
        let emptied = file.set_len(0).and_then(|()| (&file).rewind()).and_then(|()| restrict(&file));
        return emptied.map(|()| file).map_err(|error| unwritable(part, &error));
    }
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, OWNER_ONLY);
    match options.open(part) {
        Ok(file) => lock(file, part),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(taken(part)),
        Err(error) => Err(unwritable(part, &error)),
    }
}

#[cfg(unix)]
const OWNER_ONLY: u32 = 0o600;

#[cfg(unix)]
fn restrict(file: &File) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    // Some file systems reject mode changes. The file then keeps its permissions.
    file.set_permissions(fs::Permissions::from_mode(OWNER_ONLY)).or_else(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => Ok(()),
        _ => Err(error),
    })
}

#[cfg(not(unix))]
fn restrict(_file: &File) -> io::Result<()> {
    Ok(())
}

/// Locks the file until it is closed.
fn lock(file: File, part: &Path) -> Result<File> {
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(taken(part)),
        // Not every file system supports locks. An export without a lock is better than no export.
        Err(TryLockError::Error(error)) => {
            let part = part.display();
            note::say(format_args!(
                "note: cannot lock {part} ({error}); do not start another export to this file until this one ends"
            ));
        }
    }
    // Another export may have completed and renamed the file between our open and our lock.
    if is_same_file(part, &file) { Ok(file) } else { Err(taken(part)) }
}

#[cfg(unix)]
fn is_same_file(part: &Path, file: &File) -> bool {
    use std::os::unix::fs::MetadataExt;
    let id = |found: fs::Metadata| (found.dev(), found.ino());
    fs::metadata(part).is_ok_and(|there| file.metadata().is_ok_and(|open| id(open) == id(there)))
}

#[cfg(not(unix))]
fn is_same_file(part: &Path, _file: &File) -> bool {
    fs::exists(part).unwrap_or(false)
}

fn taken(part: &Path) -> Failure {
    let part = part.display();
    refused!(
        "another export is writing {part}: wait for it to finish, or choose another name; nothing was changed"
    )
}

fn unwritable(part: &Path, error: &io::Error) -> Failure {
    refused!("cannot write {}: {error}", part.display())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn concurrent_exports_cannot_write_the_same_file() {
        let part = std::env::temp_dir().join(format!("krita-export-{}.part", std::process::id()));
        let is_taken = |result: Result| {
            let reason = result.expect_err("the file is locked").message().unwrap();
            reason.contains("another export is writing")
        };
        assert!(open_existing(&part).unwrap().is_none());
        let mut first = emptied(None, &part).unwrap();
        first.write_all(b"half").unwrap();
        #[cfg(unix)]
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&first.metadata().unwrap()) & 0o777, 0o600);
        assert!(is_taken(open_existing(&part).map(drop)));
        assert!(is_taken(emptied(None, &part).map(drop)));
        assert_eq!(fs::read(&part).unwrap(), b"half", "the others change nothing");

        drop(first);
        let left = open_existing(&part).unwrap();
        assert_eq!(fs::read(&part).unwrap(), b"half");
        let again = emptied(left, &part).unwrap();
        assert_eq!(fs::read(&part).unwrap(), b"");
        // Another export completes the file between our open and our lock.
        let late = File::open(&part).unwrap();
        fs::remove_file(&part).unwrap();
        drop(again);
        assert!(is_taken(lock(late, &part).map(drop)));
    }
}
