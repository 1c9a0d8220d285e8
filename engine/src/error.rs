//! The engine's errors, grouped by what the caller does next: stop (poisoned, corruption), wait for space, or fail one
//! operation.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use crate::types::{Index, ReplicaId, ShardId, Slot};

/// Whether an operation failed for lack of disk space, and may succeed later.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, WriteZero};
    // `WriteZero` is a short write, which means that the rest did not fit.
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge | WriteZero)
}

/// Linux's ENFILE and EMFILE.
const TOO_MANY_FILES: [i32; 2] = [23, 24];

/// Whether an operation failed before it started, for lack of file descriptors.
pub(crate) fn lacks_descriptors(error: &io::Error) -> bool {
    is_any_of(error, &TOO_MANY_FILES)
}

/// Linux's errors for an unreadable block: EIO, and ENODATA, EBADMSG, EILSEQ, EUCLEAN and EREMOTEIO, which some drivers
/// and file systems return instead. Only these start a repair. A read that keeps failing stalls its replica with any
/// error number.
const UNREADABLE: [i32; 6] = [5, 61, 74, 84, 117, 121];

/// Whether the device could not read a block. The cause may be a bad sector, or an outage that passes.
pub fn is_unreadable(error: &io::Error) -> bool {
    is_any_of(error, &UNREADABLE)
}

fn is_any_of(error: &io::Error, numbers: &[i32]) -> bool {
    os_error(error).is_some_and(|number| numbers.contains(&number))
}

/// Returns the operating system's error number, even if `error` only wraps the original error.
fn os_error(error: &io::Error) -> Option<i32> {
    let Some(wrapper) = error.get_ref() else { return error.raw_os_error() };
    match wrapper.downcast_ref::<IoFailure>() {
        Some(failure) => failure.os_error,
        None => os_error(wrapper.source()?.downcast_ref()?),
    }
}

/// An I/O error that can be cloned and still has the operating system's error number.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct IoFailure {
    message: String,
    os_error: Option<i32>,
    /// The range of a failed read. It is empty for any other operation.
    offset: u64,
    length: u32,
}

impl IoFailure {
    /// The failure of a read of `length` bytes at `offset`.
    pub(crate) fn of_read(error: &io::Error, offset: u64, length: usize) -> Self {
        Self { offset, length: crate::format::length_u32(length), ..error.into() }
    }

    /// Puts `context` in front of the message.
    pub(crate) fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }
}

impl From<&io::Error> for IoFailure {
    fn from(error: &io::Error) -> Self {
        Self { message: error.to_string(), os_error: os_error(error), offset: 0, length: 0 }
    }
}

/// Bytes on disk that differ from what was written, or that cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: corruption at byte {offset}: {what}", file.display())]
pub struct Corruption {
    /// The file.
    pub file: PathBuf,
    /// The offset of the first byte that may be corrupt.
    pub offset: u64,
    /// A human-readable description.
    pub what: String,
    /// If the log is corrupt, the first and the last known sequence number of the affected batches.
    pub sequences: Option<(u64, u64)>,
    /// If the device returned an error instead of wrong bytes, the length of the read at `offset`. The data may then be
    /// intact; see [`crate::Store::repeat_read`].
    pub unreadable_bytes: Option<u32>,
}

/// Corruption found by [`crate::Store::scrub`] or by a read, grouped by how it is repaired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CorruptionReport {
    /// A value is corrupt. [`crate::Store::repair_value`] repairs it with a copy from a peer.
    Value {
        /// The shard.
        shard: ShardId,
        /// The key.
        key: Bytes,
        /// The key's slot in the index.
        slot: Slot,
        /// Where the corruption is.
        corruption: Corruption,
    },
    /// A shard's last checkpoint is corrupt: either a run of its index, or its metadata. Unless
    /// [`crate::Store::locate_damage`] confines it, the replica needs a new checkpoint or snapshot.
    State {
        /// The shard.
        shard: ShardId,
        /// Where the corruption is.
        corruption: Corruption,
    },
    /// A part of the log that the shard's recovery needs is corrupt. A checkpoint makes that part unnecessary. If the
    /// corrupt entries are not applied yet, the replica becomes suspect instead.
    Log {
        /// The shard.
        shard: ShardId,
        /// The first and the last unreadable entry; `None` if no entry of this shard is affected.
        entries: Option<(Index, Index)>,
        /// Where the corruption is.
        corruption: Corruption,
    },
}

/// A shard whose checkpoint is corrupt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptState {
    /// The shard.
    pub shard: ShardId,
    /// The local replica.
    pub replica: ReplicaId,
    /// The membership as of the checkpoint; empty if it cannot be read.
    pub configuration: Bytes,
    /// The state machine as of the checkpoint; empty if it cannot be read.
    pub machine: Bytes,
    /// The newest entry of each kind after the checkpoint, since one of them may have changed the membership. The
    /// payload is `None` if it is unreadable, or too long to be a membership change.
    pub newest_after_checkpoint: BTreeMap<u8, Option<Bytes>>,
    /// Where the corruption is.
    pub corruption: Corruption,
}

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O error: retry, or repair the machine.
    #[error("cannot open {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Acknowledged data is corrupt. Nothing was changed on disk.
    #[error(transparent)]
    Corruption(#[from] Corruption),
    /// Segments exist, but the manifest is corrupt or missing, so the log's contents are unknown. Nothing was changed
    /// on disk. Move the directory aside and restart its replicas empty, as suspects.
    #[error("the manifest is missing or corrupt: {0}")]
    ManifestLost(Corruption),
    /// Checkpoints are corrupt, and [`crate::Options::refuses_corrupt_state`] is set. Nothing was changed on disk.
    #[error("corrupt checkpoints: {0:?}")]
    StateCorrupt(Vec<CorruptState>),
    /// The directory holds something else: another log, or a format that this version does not know.
    #[error("{}: {what}", path.display())]
    Mismatch {
        /// The file or directory.
        path: PathBuf,
        /// What differs.
        what: String,
    },
    /// The disk has no space for a segment, so neither writes nor compaction could proceed.
    #[error("cannot open {}: {available} bytes are free, {needed} are needed; free some disk space", path.display())]
    NoSpace {
        /// The log's directory.
        path: PathBuf,
        /// Bytes free on its file system, including the log's spare segments.
        available: u64,
        /// The bytes required: one segment, or [`crate::Options::reserve_bytes`] if that is less.
        needed: u64,
    },
    /// The options contradict each other.
    #[error("invalid options: {0}")]
    Options(String),
}

impl OpenError {
    /// The error message for a file with an unsupported format version.
    pub(crate) fn other_version(version: u16) -> String {
        format!("the file has format version {version}; {}", crate::format::what_is_read())
    }

    pub(crate) fn io(path: &std::path::Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }
}

/// Why a write to the store failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// A write failed, now or earlier. Whether its data is on disk is unknown, and all later writes to this log fail.
    /// Transfer leadership and stop the node.
    #[error("the log is unusable after a failed write: {0}")]
    Poisoned(String),
    /// There is no space for another segment or file. A prefix of each shard's entries in this write may be durable;
    /// see [`crate::Store::last_index`]. Later writes may succeed.
    #[error("the disk is full: {0}")]
    DiskFull(String),
    /// An I/O error that affects only this operation. The log is intact.
    #[error("{0}")]
    Io(String),
    /// Data that the operation needed is corrupt.
    #[error(transparent)]
    Corruption(#[from] Corruption),
    /// The shard is not (or no longer) in this store.
    #[error("{0} is not in this log")]
    UnknownShard(ShardId),
    /// The operation is not possible in the shard's or the log's current state, or its input is invalid: for example a
    /// snapshot that is older than the shard, or whose items do not match their checksums or order.
    #[error("refused: {0}")]
    Refused(String),
}

impl ReadError {
    /// Returns the corruption, if this error is corruption or a bad sector. Other errors, such as too many open files,
    /// may be transient and are returned unchanged. So is a known loss, which needs no further report.
    pub fn into_corruption(self) -> Result<Corruption, Self> {
        match self {
            Self::Corruption(corruption) => Ok(corruption),
            Self::Io { file, cause } if cause.os_error.is_some_and(|number| UNREADABLE.contains(&number)) => {
                Ok(Corruption {
                    file,
                    offset: cause.offset,
                    what: cause.message,
                    sequences: None,
                    unreadable_bytes: Some(cause.length),
                })
            }
            Self::Io { .. }
            | Self::Lost(_)
            | Self::UnknownShard(_)
            | Self::Compacted { .. }
            | Self::Stale
            | Self::Closed => Err(self),
        }
    }
}

/// Why a read from the store failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The data is corrupt. Corrupt data is never returned.
    #[error(transparent)]
    Corruption(#[from] Corruption),
    /// The block is bad, and no replica can repair it; see [`crate::Store::set_lost`].
    #[error("{0}; no replica can repair the block")]
    Lost(Corruption),
    /// An I/O error.
    #[error("{}: {cause}", file.display())]
    Io {
        /// The file.
        file: PathBuf,
        /// The cause.
        cause: IoFailure,
    },
    /// The shard is not in this store.
    #[error("{0} is not in this log")]
    UnknownShard(ShardId),
    /// The entries precede the checkpoint and have been discarded: send a snapshot.
    #[error("the requested entries were compacted: the log of {shard} starts at {first}")]
    Compacted {
        /// The shard.
        shard: ShardId,
        /// The first entry that can still be read.
        first: Index,
    },
    /// The slot was replaced after the lookup, and its segment was reused: look the key up again.
    #[error("the value has moved or was replaced")]
    Stale,
    /// The core is shutting down.
    #[error("the store is closed")]
    Closed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_sector_error_numbers_are_classified_as_unreadable_blocks() {
        for number in UNREADABLE {
            let error = io::Error::from_raw_os_error(number);
            assert!(
                is_unreadable(&io::Error::other(IoFailure::from(&error))) && is_unreadable(&error),
                "{error}"
            );
        }
        // ENOENT, EACCES, EMFILE, ENOSPC, EROFS.
        for number in [2, 13, 24, 28, 30] {
            assert!(!is_unreadable(&io::Error::from_raw_os_error(number)));
        }
    }

    #[test]
    fn error_number_is_found_in_the_source_of_a_wrapped_error() {
        let wrapped = OpenError::io(std::path::Path::new("log-0"), io::Error::from_raw_os_error(5));
        assert!(is_unreadable(&io::Error::other(wrapped)));
    }

    #[test]
    fn bad_sector_is_not_inferred_from_the_error_message() {
        assert!(!is_unreadable(&io::Error::other("cannot open /data/(os error 5)")));
    }

    #[test]
    fn lack_of_resources_is_not_corruption() {
        let damage = |number| {
            let cause = IoFailure::from(&io::Error::from_raw_os_error(number));
            ReadError::Io { file: PathBuf::from("run-1-2"), cause }.into_corruption()
        };
        assert!(UNREADABLE.iter().all(|number| damage(*number).is_ok()));
        // ENOMEM, EMFILE.
        assert!([12, 24].iter().all(|number| damage(*number).is_err()));
    }
}
