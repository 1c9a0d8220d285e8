//! Detects whether a running node uses a data directory.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

/// The file that a node locks in its data directory.
const LOCK_FILE: &str = "lock";

/// How many directory levels are searched for the lock file: the path itself, its log directory, and the data
/// directory.
const LEVELS: usize = 3;

/// Whether a running node uses `path` or the data directory that contains it. This check releases the lock at once, so
/// that a node can still start.
pub(super) fn is_in_use(path: &Path) -> io::Result<bool> {
    let path = path.canonicalize()?;
    for directory in path.ancestors().take(LEVELS) {
        let file = match File::open(directory.join(LOCK_FILE)) {
            Ok(file) => file,
            // This directory has no lock file, or `path` itself is a file.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                continue;
            }
            Err(error) => return Err(error),
        };
        match file.try_lock_shared() {
            Ok(()) => file.unlock()?,
            Err(TryLockError::WouldBlock) => return Ok(true),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Ok(false)
}
