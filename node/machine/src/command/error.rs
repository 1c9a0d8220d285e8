//! The errors of encoding and decoding a command.

use super::{ENTRY_BYTES_MAX, FORMAT_SHARED, KEY_BYTES_MAX, OPERATIONS_MAX, VALUE_BYTES_MAX};

/// Why a command cannot be decoded or built.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// The format is unknown: a newer version of Krita wrote the command.
    #[error("command format {0} is not supported; this version supports formats up to {FORMAT_SHARED}")]
    UnknownFormat(u8),
    /// The command's kind is unknown: a newer version of Krita wrote it.
    #[error("command kind {0} is unknown to this version")]
    UnknownKind(u8),
    /// An operation's kind is unknown: a newer version of Krita wrote the command.
    #[error("operation {operation} has kind {kind}, which is unknown to this version")]
    UnknownOperation {
        /// The index of the operation.
        operation: usize,
        /// The unknown kind.
        kind: u8,
    },
    /// A condition's kind is unknown: a newer version of Krita wrote the command.
    #[error("operation {operation} has condition {condition}, which is unknown to this version")]
    UnknownCondition {
        /// The index of the operation.
        operation: usize,
        /// The unknown kind of condition.
        condition: u8,
    },
    /// The step's kind is unknown: a newer version of Krita wrote the command.
    #[error("transaction step {0} is unknown to this version")]
    UnknownStep(u8),
    /// An add's error code is unknown: a newer version of Krita wrote the command.
    #[error("add error {0} is unknown to this version")]
    UnknownAddError(u8),
    /// A step names too many shards, transactions or ranges.
    #[error("a transaction step has too many shards, transactions or ranges: {0}")]
    StepCount(usize),
    /// A step carries a version that no shard can have issued.
    #[error("version {0} in a transaction step is out of range")]
    StepVersion(u64),
    /// An expiry is unknown, out of range, or not allowed for its operation.
    #[error("operation {0} has an invalid expiry")]
    InvalidExpiry(usize),
    /// A sweep exceeds a limit, names an unknown queue, or has unsorted keys.
    #[error("the list of expired keys is invalid")]
    InvalidSweep,
    /// An index step exceeds a limit, or has an invalid definition.
    #[error("the index step is invalid")]
    InvalidIndexStep,
    /// The predicate of a range lock is malformed.
    #[error("the predicate of a range lock is invalid")]
    InvalidPredicate,
    /// A patch step has positions that are out of range or unsorted, or an unknown reason.
    #[error("the description of a batch's patches is invalid")]
    InvalidPatchStep,
    /// The parts of a batch exceed a limit, do not match the command's operations, or repeat a fingerprint.
    #[error("the description of a batch's parts is invalid")]
    InvalidParts,
    /// A transfer step exceeds a limit, or does not match its command's operations.
    #[error("the transfer step is invalid")]
    InvalidTransferStep,
    /// A step has a fingerprint although its kind allows none, or the step's list of records is too long or unsorted.
    #[error("the fingerprint or the list of idempotency records is invalid")]
    InvalidFingerprint,
    /// A step that turns on hash tags names shard 0, or no slices.
    #[error("the step that turns on hash tags is invalid")]
    InvalidTagStep,
    /// A step for unique indexes exceeds a limit, has a malformed claim, or has an operation that is not a check.
    #[error("the step for a unique index is invalid")]
    InvalidUniqueStep,
    /// A shared entry is too long, or has commands that must not share one.
    #[error("the commands of a shared log entry are invalid")]
    InvalidSharedEntry,
    /// A hash range ends before it starts.
    #[error("a hash range is invalid")]
    InvalidHashRange,
    /// The bytes end within a field.
    #[error("the command is truncated in its {0}")]
    Truncated(&'static str),
    /// Bytes follow the last operation.
    #[error("{0} unexpected bytes after the command's last operation")]
    TrailingBytes(usize),
    /// An operation has a version but no condition.
    #[error("operation {0} has a version without a condition")]
    StrayVersion(usize),
    /// The command has no operations, or too many.
    #[error("a command must have 1 to {OPERATIONS_MAX} operations, not {0}")]
    OperationCount(usize),
    /// An empty or an oversize key.
    #[error("operation {operation} has a key of {length} bytes; a key must be 1 to {KEY_BYTES_MAX} bytes")]
    KeyLength {
        /// The index of the operation.
        operation: usize,
        /// The key's length in bytes.
        length: usize,
    },
    /// An oversize value.
    #[error(
        "operation {operation} has a value of {length} bytes; a value must be at most {VALUE_BYTES_MAX} bytes"
    )]
    ValueLength {
        /// The index of the operation.
        operation: usize,
        /// The value's length in bytes.
        length: usize,
    },
    /// The whole command is too large for one entry.
    #[error("the write is {0} bytes; a write must be at most {ENTRY_BYTES_MAX} bytes")]
    EntryLength(usize),
    /// Two operations have the same key.
    #[error("operation {operation} has the same key as an earlier operation in this write")]
    KeyTwice {
        /// The index of the later operation.
        operation: usize,
    },
    /// A value no longer matches the checksum that was computed when it entered the cluster.
    #[error("operation {operation} has a value that does not match its checksum")]
    Checksum {
        /// The index of the operation.
        operation: usize,
    },
}

impl CommandError {
    /// Whether the bytes seem to come from a newer version of Krita rather than from corruption. In a committed entry,
    /// both stop the replica; only the error message differs.
    pub fn from_newer_version(&self) -> bool {
        match self {
            Self::UnknownFormat(_)
            | Self::UnknownKind(_)
            | Self::UnknownStep(_)
            | Self::UnknownAddError(_)
            | Self::UnknownOperation { .. }
            | Self::UnknownCondition { .. } => true,
            Self::StepCount(_)
            | Self::StepVersion(_)
            | Self::InvalidExpiry(_)
            | Self::InvalidSweep
            | Self::InvalidIndexStep
            | Self::InvalidPatchStep
            | Self::InvalidParts
            | Self::InvalidTransferStep
            | Self::InvalidFingerprint
            | Self::InvalidTagStep
            | Self::InvalidUniqueStep
            | Self::InvalidSharedEntry
            | Self::InvalidHashRange
            | Self::Truncated(_)
            | Self::TrailingBytes(_)
            | Self::StrayVersion(_)
            | Self::OperationCount(_)
            | Self::KeyLength { .. }
            | Self::ValueLength { .. }
            | Self::EntryLength(_)
            | Self::KeyTwice { .. }
            | Self::InvalidPredicate
            | Self::Checksum { .. } => false,
        }
    }
}
