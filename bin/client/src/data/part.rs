//! `FILE.part`, which an export writes until it is complete. Two exports to one file would destroy it, so whoever
//! writes it holds its lock.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Seek};
use std::path::Path;

use crate::failure::Failure;
use crate::note;

/// What an earlier export has left, as it is; `None` if there is nothing.
///
/// # Errors
/// Another export writes to it.
pub(super) fn begun(part: &Path) -> Result<Option<File>, Failure> {
    match OpenOptions::new().read(true).write(true).open(part) {
        Ok(file) => alone(file, part).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unwritable(part, &error)),
    }
}

/// Who may read what an export is writing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readers {
    /// Whoever may read other new files, as the umask says.
    Usual,
    /// Its owner alone.
    Owner,
}

/// The file, empty. `begun` is what there was.
///
/// # Errors
/// It cannot be written, or another export has begun meanwhile.
pub(super) fn emptied(begun: Option<File>, part: &Path, readers: Readers) -> Result<File, Failure> {
    if let Some(file) = begun {
        let emptied = file.set_len(0).and_then(|()| (&file).rewind()).and_then(|()| narrow(&file, readers));
        return emptied.map(|()| file).map_err(|error| unwritable(part, &error));
    }
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    #[cfg(unix)]
    if readers == Readers::Owner {
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, OWNER_ALONE);
    }
    match options.open(part) {
        Ok(file) => alone(file, part),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(taken(part)),
        Err(error) => Err(unwritable(part, &error)),
    }
}

#[cfg(unix)]
const OWNER_ALONE: u32 = 0o600;

#[cfg(unix)]
fn narrow(file: &File, readers: Readers) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    match readers {
        Readers::Usual => Ok(()),
        // A file system that refuses it has its own rules; whoever could read it before still can.
        Readers::Owner => file.set_permissions(fs::Permissions::from_mode(OWNER_ALONE)).or_else(|error| {
            match error.kind() {
                io::ErrorKind::PermissionDenied => Ok(()),
                _ => Err(error),
            }
        }),
    }
}

#[cfg(not(unix))]
fn narrow(_file: &File, _readers: Readers) -> io::Result<()> {
    Ok(())
}

/// Keeps others from the file until it is closed.
fn alone(file: File, part: &Path) -> Result<File, Failure> {
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(taken(part)),
        // Not every file system has locks, and an export to one of those is better than none.
        Err(TryLockError::Error(error)) => {
            let part = part.display();
            note::say(format_args!(
                "note: cannot lock {part} ({error}); do not start another export to this file until this one ends"
            ));
        }
    }
    // Between opening and locking, another export may have completed it: then it has its own name, and is no part.
    if is_still(part, &file) { Ok(file) } else { Err(taken(part)) }
}

#[cfg(unix)]
fn is_still(part: &Path, file: &File) -> bool {
    use std::os::unix::fs::MetadataExt;
    let id = |found: fs::Metadata| (found.dev(), found.ino());
    fs::metadata(part).is_ok_and(|there| file.metadata().is_ok_and(|open| id(open) == id(there)))
}

#[cfg(not(unix))]
fn is_still(part: &Path, _file: &File) -> bool {
    fs::exists(part).unwrap_or(false)
}

fn taken(part: &Path) -> Failure {
    let part = part.display();
    Failure::Refused(format!(
        "another export is writing {part}: wait for it to finish, or choose another name; nothing was changed"
    ))
}

fn unwritable(part: &Path, error: &io::Error) -> Failure {
    Failure::Refused(format!("cannot write {}: {error}", part.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn one_export_at_a_time_writes_a_file() {
        let part = std::env::temp_dir().join(format!("krita-export-{}.part", std::process::id()));
        let is_taken = |result: Result<(), Failure>| {
            let reason = result.expect_err("somebody writes it").message().unwrap();
            reason.contains("another export is writing")
        };
        assert!(begun(&part).unwrap().is_none());
        let mut first = emptied(None, &part, Readers::Usual).unwrap();
        first.write_all(b"half").unwrap();
        assert!(is_taken(begun(&part).map(drop)));
        assert!(is_taken(emptied(None, &part, Readers::Usual).map(drop)));
        assert_eq!(fs::read(&part).unwrap(), b"half", "the others change nothing");

        drop(first);
        let left = begun(&part).unwrap();
        assert_eq!(fs::read(&part).unwrap(), b"half");
        let again = emptied(left, &part, Readers::Usual).unwrap();
        assert_eq!(fs::read(&part).unwrap(), b"");
        // Completed between opening and locking.
        let late = File::open(&part).unwrap();
        fs::remove_file(&part).unwrap();
        drop(again);
        assert!(is_taken(alone(late, &part).map(drop)));
    }
}
