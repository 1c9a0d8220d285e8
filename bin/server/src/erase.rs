//! Erases a data directory, for `kritactl cluster destroy` and for `auto_join`.
//!
//! A marker file exists for as long as the directory is partly erased. A start that finds it completes the erasure, so
//! a crash neither revives the old member with part of its data nor leaves a directory that no node can use.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::Failure;
use crate::audit::{SEQUENCE_FILE, UNWRITTEN_FILE};
use crate::node::ADDRESS_FILE;

const MARKER_FILE: &str = "erasing";
const LOCK_FILE: &str = "lock";

/// Permanently removes a node's own files from its data directory, and leaves all other files. The caller holds the
/// directory's lock.
///
/// # Errors
/// A file cannot be removed.
pub(crate) fn erase(directory: &Path) -> Result<(), Failure> {
    remove_files(directory).map_err(|error| failure(directory, &error))
}

/// Completes an erasure that was interrupted, if there is one.
///
/// # Errors
/// Another process is using the directory, or a file cannot be removed.
pub(crate) fn resume(directory: &Path) -> Result<(), Failure> {
    let is_interrupted = || directory.join(MARKER_FILE).exists();
    if !is_interrupted() {
        return Ok(());
    }
    let lock = File::create(directory.join(LOCK_FILE)).map_err(|error| failure(directory, &error))?;
    lock.try_lock().map_err(|error| failure(directory, &error.into()))?;
    // The previous holder of the lock may have completed the erasure.
    if is_interrupted() { erase(directory) } else { Ok(()) }
}

fn remove_files(directory: &Path) -> io::Result<()> {
    let sync = || File::open(directory)?.sync_all();
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        found.extend(order_of_erasing(&name).map(|order| (order, entry.path())));
    }
    found.sort();
    File::create(directory.join(MARKER_FILE))?;
    sync()?;
    for (_, path) in found {
        let is_folder = path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
        if is_folder { fs::remove_dir_all(&path) } else { fs::remove_file(&path) }?;
    }
    sync()?;
    fs::remove_file(directory.join(MARKER_FILE))?;
    sync()?;
    fs::remove_file(directory.join(LOCK_FILE))
}

/// Returns an entry's position in the order of erasure, or `None` if the entry is not a node's data. The identity comes
/// first, because earlier releases do not know the marker.
fn order_of_erasing(name: &str) -> Option<u8> {
    let bare = name.strip_suffix(".new").unwrap_or(name);
    let bare = bare.strip_suffix(".copy").unwrap_or(bare);
    let is_numbered = |prefix: &str| {
        bare.strip_prefix(prefix).is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    match bare {
        "identity" => Some(0),
        "cluster" | "ownership" | "meta.created" | "founded-ms" | "members" | "promised-ms" | "removed"
        | "keyring" | "key-dates" | "required" | "cursor-key" | ADDRESS_FILE | SEQUENCE_FILE
        | UNWRITTEN_FILE => Some(1),
        _ => (is_numbered("log-") || is_numbered("peer-logs-") || is_numbered(crate::jwt::FILE_PREFIX))
            .then_some(1),
    }
}

fn failure(directory: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("cannot erase the data directory {}: {error}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_interrupted_erasure_of_an_unused_directory_is_resumed() {
        let directory = std::env::temp_dir().join(format!("krita-erase-{}", std::process::id()));
        fs::create_dir_all(directory.join("log-000")).unwrap();
        for name in ["cluster", "log-000/segment", "notes.txt"] {
            fs::write(directory.join(name), "").unwrap();
        }
        let entries = || fs::read_dir(&directory).unwrap().count();
        resume(&directory).unwrap();
        assert_eq!(entries(), 3);

        fs::write(directory.join(MARKER_FILE), "").unwrap();
        let lock = File::create(directory.join(LOCK_FILE)).unwrap();
        lock.try_lock().unwrap();
        assert!(resume(&directory).is_err() && directory.join("cluster").exists());
        lock.unlock().unwrap();
        resume(&directory).unwrap();
        assert!(entries() == 1 && directory.join("notes.txt").exists());
        fs::remove_dir_all(directory).unwrap();
    }
}
