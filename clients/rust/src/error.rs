//! Client errors, grouped by what the caller should do next.
//!
//! Every variant except [`Error::UnknownOutcome`] guarantees that nothing was applied. That variant means that the
//! client could not determine the outcome before the deadline. Range deletes and changes to a whole queue are the
//! exception, because they are not atomic: see [`Error::is_partly_applied`].

use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::{ErrorCode, LOCK_HELD_ADVICE, READ_ONLY_ADVICE};
use krita_proto::v1::ErrorCause;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a failed call.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is malformed or exceeds a limit. Fix the request. Nothing was applied.
    #[error("{0}")]
    InvalidRequest(Detail),
    /// The cluster name, address or TLS settings are wrong. Fix the configuration. Nothing was applied.
    #[error("{0}")]
    Configuration(Detail),
    /// The token is missing or invalid, or lacks the permission; or the cluster [is read-only](Error::is_read_only).
    /// Nothing was applied.
    #[error("{0}")]
    Denied(Detail),
    /// A condition did not hold, or conflicts used up a transaction's time. Read the key again before you retry.
    /// Nothing was applied.
    #[error("{detail}")]
    ConditionFailed {
        /// The key's current version, or 0 if it does not exist.
        current_version: u64,
        /// The zero-based index of the failed operation in the batch, or 0 for a single write.
        operation: usize,
        /// The error's code and message.
        detail: Detail,
    },
    /// The condition of a `put_if`, a `delete_if` or a patch in a transaction did not hold. Contention never causes
    /// this error. Nothing was applied.
    #[error("{detail}")]
    WriteConditionFailed {
        /// The key of the write.
        key: Bytes,
        /// The key's current version, or 0 if it does not exist.
        current_version: u64,
        /// The error's code, which is `CONDITION_FAILED`, and its message.
        detail: Detail,
    },
    /// An add violated a bound, overflowed, or found a value that is not an integer; or an increment of a patch
    /// violated a bound. Nothing was applied.
    #[error("{detail}")]
    AddFailed {
        /// The key of the add.
        key: Bytes,
        /// The zero-based index of the add in the batch or transaction, or 0 for a single add.
        operation: usize,
        /// The error's code and message.
        detail: Detail,
    },
    /// A patch found a stored value that is not JSON, or increments a field that is not a number. Nothing was applied.
    #[error("{detail}")]
    PatchFailed {
        /// The key of the patch.
        key: Bytes,
        /// The zero-based index of the patch in the batch, or 0 for a single patch or one in a transaction.
        operation: usize,
        /// The error's code, which is `NOT_JSON` or `NOT_A_NUMBER`, and its message.
        detail: Detail,
    },
    /// Another key has the same value in a unique index. Nothing was applied.
    #[error("{detail}")]
    UniqueViolation {
        /// The name of the index. It is empty if the index has just been dropped.
        index: String,
        /// The key of the rejected write. The error never reveals the other key.
        key: Bytes,
        /// The zero-based index of the write in the batch or transaction, or 0 for a single write.
        operation: usize,
        /// The error's code and message.
        detail: Detail,
    },
    /// The build of a unique index has found duplicates. Drop the index, correct the data, and create it again.
    #[error("{detail}")]
    IndexBuildFailed {
        /// The name of the index.
        index: String,
        /// Examples; see [`Index::duplicates`](crate::Index::duplicates).
        duplicates: Vec<(Bytes, Bytes)>,
        /// The error's code, which is `UNIQUE_VIOLATION`, and its message.
        detail: Detail,
    },
    /// The worker no longer holds the job. Drop it. Nothing was applied.
    #[error("{detail}")]
    JobLost {
        /// The zero-based index of the ack, nack or extension in its request.
        operation: usize,
        /// The error's code and message.
        detail: Detail,
    },
    /// The queue has reached its maximum depth. Nothing was applied.
    #[error("{0}")]
    QueueFull(Detail),
    /// A prefix of a key has reached its storage quota. Delete keys or raise the quota, and retry after
    /// [`Detail::retry_after`]. Nothing was applied.
    #[error("{0}")]
    QuotaExceeded(Detail),
    /// The client cannot encode a typed value, or a stored value does not fit its type. The code is `INVALID_ARGUMENT`.
    /// Nothing was applied.
    #[error("{0}")]
    Codec(Detail),
    /// The lock that fences a transaction was lost or released. Stop the work, or acquire the lock again. Nothing was
    /// applied.
    #[error("{detail}")]
    LockLost {
        /// The lock's key.
        key: Bytes,
        /// The error's code, which is `CONDITION_FAILED`, and its message.
        detail: Detail,
    },
    /// A temporary failure: no leader, overload, a token's rate, a full disk, an expired node certificate, or a timeout
    /// before the request was processed. Retry later, after [`Detail::retry_after`] if it is set. Nothing was applied.
    #[error("{0}")]
    Unavailable(Detail),
    /// The write may have been applied, or may still be. Call `Client::resolve` to find out.
    #[error("{0}")]
    UnknownOutcome(Detail),
    /// The snapshot has expired or was released. Take a new one.
    #[error("{0}")]
    SnapshotEnded(Detail),
    /// Changes after a watch's position are not stored. Start a new watch with the initial state.
    #[error("{0}")]
    HistoryGone(Detail),
    /// A transaction conflicted with others until its timeout, and wrote nothing. The message names the contended key.
    #[error("{0}")]
    Contention(Detail),
    /// A node's response to a repeated request. The calls with an idempotency key turn it into their result.
    #[doc(hidden)]
    #[error("{detail}")]
    AlreadyApplied { version: u64, result_json: Option<String>, detail: Detail },
    /// The idempotency key was used for a different request. This one wrote nothing.
    #[error("{0}")]
    KeyReused(Detail),
    /// Data corruption or a bug. Check the node's log. Nothing was applied.
    #[error("{0}")]
    Failed(Detail),
}

/// The details of an [`Error`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Detail {
    /// The stable error code.
    pub code: ErrorCode,
    /// A description for people. Its wording may change between releases.
    pub message: String,
    /// How long to wait before retrying, if the server specified it. Zero after a wait for a lock has timed out.
    pub retry_after: Option<Duration>,
    /// Why the code is `OVERLOADED` or `UNAVAILABLE`, if the node has said so.
    pub cause: ErrorCause,
    /// The request failed while it waited for a lock.
    pub contended: bool,
    /// See [`Error::is_read_only`].
    pub read_only: bool,
    /// See [`Error::is_lock_held`].
    pub lock_held: bool,
    /// See [`Error::is_partly_applied`].
    pub partly_applied: bool,
    /// See [`Error::write_id`]. It is boxed to keep every result small.
    pub(crate) write_id: Option<Box<WriteId>>,
}

/// Identifies a write among all writes of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteId {
    /// The session that sent the write.
    pub session: u64,
    /// The write's number in that session.
    pub sequence: u64,
}

impl Detail {
    /// Creates the details of an error that has only a code and a message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            retry_after: None,
            cause: ErrorCause::Unspecified,
            contended: false,
            read_only: false,
            lock_held: false,
            partly_applied: false,
            write_id: None,
        }
    }
}

impl std::fmt::Display for Detail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        #[cfg(feature = "tokio")]
        crate::queue::HandlerError::observe(self.code);
        write!(f, "{}: {}", self.code, self.message)
    }
}

impl Error {
    /// Creates an error from a code and a message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::from_detail(Detail::new(code, message))
    }

    /// Creates the variant that matches the detail's code.
    pub fn from_detail(detail: Detail) -> Self {
        match detail.code {
            ErrorCode::InvalidArgument => Self::InvalidRequest(detail),
            ErrorCode::WrongCluster => Self::Configuration(detail),
            ErrorCode::Unauthenticated | ErrorCode::PermissionDenied => Self::Denied(detail),
            ErrorCode::ConditionFailed => Self::ConditionFailed { current_version: 0, operation: 0, detail },
            ErrorCode::OutOfBounds | ErrorCode::IntegerOverflow | ErrorCode::NotAnInteger => {
                Self::AddFailed { key: Bytes::new(), operation: 0, detail }
            }
            ErrorCode::NotJson | ErrorCode::NotANumber => {
                Self::PatchFailed { key: Bytes::new(), operation: 0, detail }
            }
            ErrorCode::UniqueViolation => {
                Self::UniqueViolation { index: String::new(), key: Bytes::new(), operation: 0, detail }
            }
            ErrorCode::JobLost => Self::JobLost { operation: 0, detail },
            ErrorCode::QueueFull => Self::QueueFull(detail),
            ErrorCode::AlreadyApplied => Self::AlreadyApplied { version: 0, result_json: None, detail },
            ErrorCode::KeyReused => Self::KeyReused(detail),
            ErrorCode::QuotaExceeded => Self::QuotaExceeded(detail),
            ErrorCode::NotLeader
            | ErrorCode::Unavailable
            | ErrorCode::Overloaded
            | ErrorCode::RateLimited
            | ErrorCode::ResourceExhausted
            | ErrorCode::DeadlineExceeded
            | ErrorCode::RangeMoved
            | ErrorCode::NotReady => Self::Unavailable(detail),
            ErrorCode::UnknownOutcome => Self::UnknownOutcome(detail),
            ErrorCode::SnapshotEnded => Self::SnapshotEnded(detail),
            ErrorCode::HistoryGone => Self::HistoryGone(detail),
            // Corruption, or a bug.
            _ => Self::Failed(detail),
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidArgument, message)
    }

    /// Converts a JSON error. This is not a `From` impl, because a second such impl would break type inference for `?`
    /// in the closures of existing programs.
    pub(crate) fn invalid_json(error: krita_json::Error) -> Self {
        Self::invalid(error.to_string())
    }

    pub(crate) fn codec(message: String) -> Self {
        Self::Codec(Detail::new(ErrorCode::InvalidArgument, message))
    }

    pub(crate) fn undecodable(key: &[u8], reason: &dyn std::fmt::Display) -> Self {
        Self::codec(format!("cannot decode the value of \"{}\": {reason}", key.escape_ascii()))
    }

    pub(crate) fn lock_lost(key: &Bytes, reason: &str) -> Self {
        let message = format!("the lock {:?} is no longer held: {reason}", String::from_utf8_lossy(key));
        let detail = Detail::new(ErrorCode::ConditionFailed, message);
        Self::LockLost { key: key.clone(), detail }
    }

    /// Fills in the key of a failed add, patch or unique value, which the server identifies only by its position.
    pub(crate) fn with_failed_key<'k>(mut self, key_at: impl FnOnce(usize) -> Option<&'k Bytes>) -> Self {
        if let Self::AddFailed { key, operation, .. }
        | Self::PatchFailed { key, operation, .. }
        | Self::UniqueViolation { key, operation, .. } = &mut self
        {
            *key = key_at(*operation).cloned().unwrap_or_default();
        }
        self
    }

    /// Whether a responsive leader reported that the request timed out in a lock queue.
    pub(crate) fn is_lock_timeout(&self) -> bool {
        self.code() == ErrorCode::DeadlineExceeded && self.detail().contended
    }

    /// Whether a node has rejected the request for lack of capacity.
    pub(crate) fn is_shed(&self) -> bool {
        self.code() == ErrorCode::Overloaded && self.detail().cause.is_shed()
    }

    /// Whether a call that waits should repeat the request. An exhausted quota or disk needs an operator instead.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable(_)) && self.code() != ErrorCode::ResourceExhausted
    }

    /// The error's code and message.
    pub fn detail(&self) -> &Detail {
        match self {
            Self::InvalidRequest(detail)
            | Self::Configuration(detail)
            | Self::Denied(detail)
            | Self::ConditionFailed { detail, .. }
            | Self::WriteConditionFailed { detail, .. }
            | Self::AddFailed { detail, .. }
            | Self::PatchFailed { detail, .. }
            | Self::UniqueViolation { detail, .. }
            | Self::IndexBuildFailed { detail, .. }
            | Self::JobLost { detail, .. }
            | Self::QueueFull(detail)
            | Self::Contention(detail)
            | Self::AlreadyApplied { detail, .. }
            | Self::KeyReused(detail)
            | Self::QuotaExceeded(detail)
            | Self::Codec(detail)
            | Self::LockLost { detail, .. }
            | Self::Unavailable(detail)
            | Self::UnknownOutcome(detail)
            | Self::SnapshotEnded(detail)
            | Self::HistoryGone(detail)
            | Self::Failed(detail) => detail,
        }
    }

    /// The stable error code.
    pub fn code(&self) -> ErrorCode {
        self.detail().code
    }

    /// The id of the write whose outcome is unknown, for `Client::resolve_write`.
    pub fn write_id(&self) -> Option<WriteId> {
        self.detail().write_id.as_deref().copied()
    }

    /// Whether a write was [denied](Error::Denied) because the cluster is a standby or was demoted, and not because of
    /// the token. Send the write to the primary cluster.
    pub fn is_read_only(&self) -> bool {
        self.detail().read_only
    }

    /// Whether a write was [rejected](Error::InvalidRequest) because its key is a held lock. Only a delete with a
    /// condition on the lock's version changes that key.
    pub fn is_lock_held(&self) -> bool {
        self.detail().lock_held
    }

    /// Whether a range delete, or a purge, redrive or configuration of a queue, may have done a part of its work. The
    /// variant then describes only the call's last request. Repeat the call to finish it.
    pub fn is_partly_applied(&self) -> bool {
        self.detail().partly_applied
    }

    /// Whether a request that is retried without a session may have had an attempt whose response was lost.
    #[cfg(feature = "tokio")]
    pub(crate) fn may_hide_progress(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Failed(_)) && self.code() != ErrorCode::NotReady
    }

    /// Converts the error of one request into that of a call which has made this `progress`.
    #[cfg(feature = "tokio")]
    pub(crate) fn partly_applied(&self, progress: &str) -> Self {
        let message = format!(
            "the call may be partly applied; its last request failed: {}; {progress}",
            self.detail().message
        );
        Self::from_detail(Detail { message, partly_applied: true, ..self.detail().clone() })
    }

    /// One line of advice on how to handle the error.
    pub fn advice(&self) -> &'static str {
        if self.is_read_only() {
            READ_ONLY_ADVICE
        } else if self.is_lock_held() {
            LOCK_HELD_ADVICE
        } else {
            self.code().row().advice
        }
    }

    /// The exit code that the command-line tools use for this error.
    pub fn exit_code(&self) -> u8 {
        self.code().row().exit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_proto::error::ERRORS;

    #[test]
    fn each_error_has_the_exit_code_and_advice_from_the_error_table() {
        for row in &ERRORS {
            let error = Error::new(row.code, "why");
            assert_eq!(error.code(), row.code);
            assert_eq!(error.exit_code(), row.exit);
            assert_eq!(error.advice(), row.advice);
            assert_eq!(error.to_string(), format!("{}: why", row.name));
        }
    }
}
