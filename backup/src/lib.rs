//! Backups of a Krita cluster, in a directory or an S3 bucket. This crate is an ordinary client: no node runs any of
//! it, and the stored files are its only state, so a process may be killed at any time. Every call blocks.
//!
//! Open a location with [`Folder::open`], and pass it to an operation. Each returns a report or a [`BackupError`], and
//! sends notes and progress to the folder's [`Observer`]. The advice in messages names the flags of `kritactl`.
//!
//! A **backup** is a folder with a `manifest` and **parts**: sorted files of keys, each from one slice of the hash
//! ring. Slices, unlike shards, stay the same across splits and merges (`versions`). A later part overrides an earlier
//! one, as in an LSM tree (`merged`), so an incremental backup lists the parts of its predecessor and adds its own.
//!
//! - [`create()`] copies what has changed from a snapshot (`copying`). If the copy outlasts the snapshot, a
//!   `change_log` makes it consistent. The backup is a resumable `draft` until one atomic step completes it.
//! - [`archive_continuously`] stores every change between backups, so that any time can be restored (`archive`).
//! - [`choose`] finds the files for a time. [`restore_all`] writes them and the `metadata` to a new cluster, and
//!   [`PrefixPlan`] repairs one prefix of a live cluster. Both verify every file before their first write.
//! - A [`standby`] is a restore that does not end, until it is promoted.
//! - [`list`], [`verify`] and [`prune`] need neither a cluster nor a private key.
//!
//! Below all of these, `storage` provides atomic files, locks and encryption.
#![allow(clippy::disallowed_methods, reason = "backups use real files, threads and clocks")]
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "use the Observer")]

mod archive;
mod change_log;
mod clock;
mod copying;
mod create;
mod draft;
mod error;
mod idempotency;
mod inspect;
mod listing;
mod live;
mod manifest;
mod merged;
mod metadata;
mod observer;
mod part;
mod requirements;
mod restore;
pub mod standby;
mod steps;
mod storage;
mod summary;
mod verifier;
mod versions;

use std::io;

pub use archive::archiver::{Schedule, archive_continuously, disable_archiving, keep_archiving};
pub use archive::doubt::OnDoubt;
pub use archive::point::{Point, Window};
pub use archive::prune::{PruneOptions, Pruned, prune, retention_start_ms};
pub use clock::{confirmed_time_ms, format_time};
pub use create::{CreateOptions, create};
pub use error::BackupError;
pub use inspect::{Verdict, list, verify};
pub use krita_toolkit::chunks::OnTimeout;
use manifest::Manifest;
pub use metadata::Counts as MetadataCounts;
pub use observer::{Observer, Progress, Total};
use part::PartReader;
pub use restore::prefix::{PrefixPlan, Prefixes};
pub use restore::reconcile::Counts as KeyCounts;
pub use restore::record::{abandon_restore, unfinished_restore};
pub use restore::source::{Choice, choose};
pub use restore::time::{At, parse_time_ms};
pub use restore::{Mode, RestoreOptions, Restored, Risk, restore_all};
pub use storage::{Error as StorageError, ErrorKind as StorageErrorKind, Folder, Keys, Location};
pub use summary::{Listed, Summary};
pub use verifier::UNFINISHED;

/// The number of shards that are restored concurrently.
const SHARDS_AT_ONCE: usize = 8;

/// Whether these bytes parse as the manifest of a backup.
pub fn reads_manifest(file: &[u8]) -> bool {
    Manifest::parse(file).is_ok_and(|manifest| manifest.builds_on().len() <= manifest.parts().count())
}

/// Whether these bytes parse as a part file of a backup.
pub fn reads_part(file: &[u8]) -> bool {
    let is_read = |wants_values| -> io::Result<()> {
        let mut part = PartReader::of(file, wants_values)?;
        while part.next()?.is_some() {}
        Ok(())
    };
    is_read(false).is_ok() && is_read(true).is_ok()
}
