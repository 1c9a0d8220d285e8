//! What can go wrong, by what the caller does next: stop (poisoned, corruption), wait for space, or give up one
//! operation.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use crate::types::{Index, ReplicaId, ShardId, Slot};

/// Whether an operation failed for lack of space, and may work once there is some.
pub(crate) fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, WriteZero};
    // A write that ended early had no room for the rest.
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge | WriteZero)
}

/// Linux's numbers for a process, or a machine, that has too many files open: ENFILE and EMFILE.
const TOO_MANY_FILES: [i32; 2] = [23, 24];

/// Whether nothing was tried, since no more files could be opened.
pub(crate) fn lacks_descriptors(error: &io::Error) -> bool {
    is_any_of(error, &TOO_MANY_FILES)
}

/// Linux's numbers for what does not come back from a device: EIO, and what drivers and file systems say instead of it,
/// ENODATA, EBADMSG, EILSEQ, EUCLEAN and EREMOTEIO.
const UNREADABLE: [i32; 6] = [5, 61, 74, 84, 117, 121];

/// Whether the device did not give back what it holds: a bad sector, which is damage like any other, unless it gets
/// better by itself.
pub fn is_unreadable(error: &io::Error) -> bool {
    is_any_of(error, &UNREADABLE)
}

fn is_any_of(error: &io::Error, numbers: &[i32]) -> bool {
    os_error(error).is_some_and(|number| numbers.contains(&number))
}

/// Returns the operating system's error number, also if `error` wraps the original error.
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
}

impl IoFailure {
    /// Puts `context` in front of the message.
    pub(crate) fn context(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }
}

impl From<&io::Error> for IoFailure {
    fn from(error: &io::Error) -> Self {
        Self { message: error.to_string(), os_error: os_error(error) }
    }
}

/// Bytes on disk that are not what was written there.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: corruption at byte {offset}: {what}", file.display())]
pub struct Corruption {
    /// The file.
    pub file: PathBuf,
    /// The first byte that is in doubt.
    pub offset: u64,
    /// What is wrong, for people to read.
    pub what: String,
    /// The batches in doubt, as log sequence numbers (first, last known), if the log is damaged.
    pub sequences: Option<(u64, u64)>,
}

/// Damage found by [`crate::Store::scrub`] or by a read, grouped by what repairs it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Damage {
    /// A value. [`crate::Store::repair_value`] repairs it with a copy from a peer.
    Value {
        /// The shard.
        shard: ShardId,
        /// The key.
        key: Bytes,
        /// The key's slot in the index.
        slot: Slot,
        /// Where the damage is.
        corruption: Corruption,
    },
    /// The state of a shard's last checkpoint: a run of its index, or its metadata. The replica needs a new snapshot.
    State {
        /// The shard.
        shard: ShardId,
        /// Where the damage is.
        corruption: Corruption,
    },
    /// A part of the log that the shard's next start would have to read. A checkpoint of the shard makes it
    /// unnecessary, unless entries are damaged that are not applied yet: then the replica is suspect.
    Log {
        /// The shard.
        shard: ShardId,
        /// The first and the last entry that can no longer be read; none if no entry of this shard is damaged.
        entries: Option<(Index, Index)>,
        /// Where the damage is.
        corruption: Corruption,
    },
}

/// A shard whose checkpoint was found damaged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamagedState {
    /// The shard.
    pub shard: ShardId,
    /// Which replica of it is here.
    pub replica: ReplicaId,
    /// The membership as of the checkpoint; empty if it cannot be read.
    pub configuration: Bytes,
    /// The newest entry of each kind behind the checkpoint: one of them may have changed the membership. Without its
    /// payload if that is longer than any membership, or cannot be read again.
    pub newest_behind: BTreeMap<u8, Option<Bytes>>,
    /// Where the damage is.
    pub corruption: Corruption,
}

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The operating system refused: retry, or repair the machine.
    #[error("cannot open {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Acknowledged data is damaged. Nothing was changed on disk.
    #[error(transparent)]
    Corruption(#[from] Corruption),
    /// The manifest is damaged or missing, but there are segments: nobody can tell what the log holds. Nothing was
    /// changed on disk. Put the directory aside and start all its replicas anew, as suspects.
    #[error("the manifest is missing or corrupt: {0}")]
    ManifestLost(Corruption),
    /// Checkpoints are damaged, and [`crate::Options::refuses_damaged_state`] is set. Nothing was changed on disk.
    #[error("corrupt checkpoints: {0:?}")]
    StateDamaged(Vec<DamagedState>),
    /// The directory holds something else: another log, or a format that this version does not know.
    #[error("{}: {what}", path.display())]
    Mismatch {
        /// The file or directory.
        path: PathBuf,
        /// What differs.
        what: String,
    },
    /// There is no room for a segment: nothing could be written, and not even compaction could free space.
    #[error("cannot open {}: {available} bytes are free, {needed} are needed; free some disk space", path.display())]
    NoRoom {
        /// The log's directory.
        path: PathBuf,
        /// Bytes free on its file system, including the log's spare segments.
        available: u64,
        /// A segment, or [`crate::Options::reserve_bytes`] if that is less.
        needed: u64,
    },
    /// The options contradict each other.
    #[error("invalid options: {0}")]
    Options(String),
}

impl OpenError {
    /// The message for a file of another version.
    pub(crate) fn other_version(version: u16) -> String {
        format!("the file has format version {version}; {}", crate::format::what_is_read())
    }

    pub(crate) fn io(path: &std::path::Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }
}

/// Why something was not written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// A write failed, now or earlier. Whether the data is on disk is unknown, and no later write to this log can
    /// succeed: give up leadership and stop the node.
    #[error("the log is unusable after a failed write: {0}")]
    Poisoned(String),
    /// No space for another segment or file. Some entries of this write may be durable (a prefix per shard: ask
    /// [`crate::Store::last_index`]); later writes may succeed.
    #[error("the disk is full: {0}")]
    DiskFull(String),
    /// The operating system refused, but the log is intact: only this operation failed.
    #[error("{0}")]
    Io(String),
    /// Bytes that the operation needed are damaged.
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
    /// What is damaged, if anything is: bytes that the device cannot read are as good as lost. What the machine refuses
    /// for another reason, such as too many open files, it may grant later.
    pub fn damage(self) -> Result<Corruption, Self> {
        match self {
            Self::Corruption(corruption) => Ok(corruption),
            Self::Io { file, cause } if cause.os_error.is_some_and(|number| UNREADABLE.contains(&number)) => {
                Ok(Corruption { file, offset: 0, what: cause.message, sequences: None })
            }
            Self::Io { .. } | Self::UnknownShard(_) | Self::Compacted { .. } | Self::Stale | Self::Closed => {
                Err(self)
            }
        }
    }
}

/// Why something was not read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The bytes are not what was written. Such bytes are never returned.
    #[error(transparent)]
    Corruption(#[from] Corruption),
    /// The device could not read them.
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
    /// These entries are older than the checkpoint and gone: send a snapshot.
    #[error("the requested entries were compacted: the log of {shard} starts at {first}")]
    Compacted {
        /// The shard.
        shard: ShardId,
        /// The first entry that can still be read.
        first: Index,
    },
    /// Since the slot was looked up, it was replaced and its segment reused: look the key up again.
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
    fn a_bad_sector_has_many_names() {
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
    fn message_text_does_not_make_a_bad_sector() {
        assert!(!is_unreadable(&io::Error::other("cannot open /data/(os error 5)")));
    }

    #[test]
    fn a_read_that_the_machine_refuses_is_not_damage() {
        let damage = |number| {
            let cause = IoFailure::from(&io::Error::from_raw_os_error(number));
            ReadError::Io { file: PathBuf::from("run-1-2"), cause }.damage()
        };
        assert!(UNREADABLE.iter().all(|number| damage(*number).is_ok()));
        // ENOMEM, EMFILE.
        assert!([12, 24].iter().all(|number| damage(*number).is_err()));
    }
}
