//! Tells a queue's worker that a limit has rejected the last `kritaclient` call of its command.
//!
//! Scripts depend on their exit codes, so the signal is a file whose path the worker chooses. If the file cannot be
//! created, the job's attempt counts.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;

/// The environment variable with the file's path.
pub(crate) const VARIABLE: &str = "KRITA_JOB_LIMIT_FILE";

/// The marker of one run of a command. Dropping it removes the file.
pub(crate) struct LimitMarker {
    pub(crate) path: PathBuf,
}

impl LimitMarker {
    pub(crate) fn new(receipt: &str) -> Self {
        // The name is random, because other users can write to the directory.
        let name = format!("krita-limit-{:016x}", RandomState::new().hash_one(receipt));
        Self { path: std::env::temp_dir().join(name) }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.path.exists()
    }
}

impl Drop for LimitMarker {
    fn drop(&mut self) {
        let _usually_absent = fs::remove_file(&self.path);
    }
}

/// Sets the marker, if this process runs in a worker's command.
pub(crate) fn set() {
    if let Some(path) = std::env::var_os(VARIABLE) {
        let _may_exist = File::create_new(path);
    }
}

/// Clears the marker, so that a rejection that the command has handled does not excuse a later failure.
pub(crate) fn clear() {
    if let Some(path) = std::env::var_os(VARIABLE) {
        let _usually_absent = fs::remove_file(path);
    }
}
