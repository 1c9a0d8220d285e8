//! The error codes of Krita: one enum, with a row for each code in `docs/reference/error_codes.md`.
//!
//! A code's number never changes. The gRPC code, HTTP status and exit code are derived from it, so that every interface
//! reports an error in the same way.

use crate::v1::{self, ErrorCause, ErrorOutcome};

/// The message with which a standby rejects a write.
pub const STANDBY_MESSAGE: &str = "cannot write: this cluster is a read-only standby; connect to the primary";

/// The message with which a demoted cluster rejects a write.
pub const DEMOTED_MESSAGE: &str =
    "cannot write: this cluster was demoted, and is read-only; connect to the new primary";

/// The advice for both, which replaces that of their code.
pub const READ_ONLY_ADVICE: &str = "send writes to the primary cluster, or promote this one";

/// The advice for a reused idempotency key. It must not suggest a new key, which would apply a repeated payment twice.
pub const KEY_REUSED_ADVICE: &str =
    "check whether the earlier request was applied; see \"Idempotent payment\" in docs/develop/recipes.md";

/// The message with which a shard rejects a plain write to a held lock.
pub const LOCK_HELD_MESSAGE: &str = "cannot write the key: it is a held lock; nothing was applied";

/// The advice for a plain write to a held lock.
pub const LOCK_HELD_ADVICE: &str = "use another key, or wait for the release; to break the lock, delete its key with a condition on its version";

/// The stable error codes of Krita.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u32)]
#[non_exhaustive]
pub enum ErrorCode {
    /// The request is malformed or exceeds a limit.
    InvalidArgument = 1,
    /// The cluster name, protocol version or cluster id does not match this cluster.
    WrongCluster = 2,
    /// The token is missing or invalid.
    Unauthenticated = 3,
    /// The token lacks the required permission.
    PermissionDenied = 4,
    /// The condition was not met; nothing was applied.
    ConditionFailed = 5,
    /// Another node leads this shard; the hint names it. This attempt was not applied.
    NotLeader = 6,
    /// No quorum or no leader is reachable. This attempt was not applied.
    Unavailable = 7,
    /// The node is overloaded. This attempt was not applied.
    Overloaded = 8,
    /// The disk is full, or sessions or idempotency keys are at their limit. This attempt was not applied.
    ResourceExhausted = 9,
    /// The deadline passed before a read could be served, or before a write was proposed. This attempt was not applied.
    DeadlineExceeded = 10,
    /// The write may already have been applied, or may be applied later.
    UnknownOutcome = 11,
    /// Data on this node failed its checksum and was not returned.
    Corruption = 12,
    /// The node is starting, forming its cluster or shutting down. This attempt was not applied.
    NotReady = 13,
    /// A bug or an unexpected failure.
    Internal = 14,
    /// The snapshot has expired or was released. Nothing was read.
    SnapshotEnded = 15,
    /// The sum of an add or an increment would violate one of its bounds. Nothing was applied.
    OutOfBounds = 16,
    /// The sum of an add does not fit in a signed 64-bit integer. Nothing was applied.
    IntegerOverflow = 17,
    /// The value to which an add applies is not a signed 64-bit integer in decimal text. Nothing was applied.
    NotAnInteger = 18,
    /// The changes after a watch's starting point are no longer stored, or were never recorded.
    HistoryGone = 19,
    /// The value to which a patch applies is not JSON. Nothing was applied.
    NotJson = 20,
    /// No single shard owns the hash range or the keys that the request names. This attempt was not applied.
    RangeMoved = 21,
    /// Another key has the same value in a unique index. Nothing was applied.
    UniqueViolation = 22,
    /// The worker no longer holds the job: its visibility timeout has passed, or the job is gone. Nothing was applied.
    JobLost = 23,
    /// The queue has reached its maximum depth. Nothing was applied.
    QueueFull = 24,
    /// A field that a patch increments is not a number. Nothing was applied.
    NotANumber = 25,
    /// A prefix of a key has reached its storage quota. Nothing was applied.
    QuotaExceeded = 26,
    /// The token has exceeded its request rate. This attempt was not applied.
    RateLimited = 27,
    /// The same request has already committed with this idempotency key. This one applied nothing.
    AlreadyApplied = 28,
    /// A different request has committed with this idempotency key. This one applied nothing.
    KeyReused = 29,
}

/// One row of the error table.
#[derive(Clone, Copy, Debug)]
pub struct ErrorRow {
    /// The code.
    pub code: ErrorCode,
    /// The name of the code, the same in every interface.
    pub name: &'static str,
    /// The gRPC status code.
    pub grpc: u8,
    /// The HTTP status.
    pub http: u16,
    /// The exit code of the command-line tools.
    pub exit: u8,
    /// Whether a retry may succeed and is safe, even for a write without a request id.
    pub retryable: bool,
    /// The suggested next step, in one line.
    pub advice: &'static str,
}

use ErrorCode as E;

/// All error codes, in numeric order.
#[rustfmt::skip]
pub const ERRORS: [ErrorRow; 29] = [
    row(E::InvalidArgument,   "INVALID_ARGUMENT",    3, 400, 1, false, "correct the request; docs/reference/limits.md lists the limits"),
    row(E::WrongCluster,      "WRONG_CLUSTER",       9, 421, 1, false, "check --cluster-name and the address"),
    row(E::Unauthenticated,   "UNAUTHENTICATED",    16, 401, 4, false, "pass a valid token with --token or KRITA_TOKEN"),
    row(E::PermissionDenied,  "PERMISSION_DENIED",   7, 403, 4, false, "use a token that has the required permission"),
    row(E::ConditionFailed,   "CONDITION_FAILED",    9, 412, 1, false, "read the key again, then retry if the write still applies"),
    row(E::NotLeader,         "NOT_LEADER",         14, 503, 5, true,  "send the request to the leader named in the hint"),
    row(E::Unavailable,       "UNAVAILABLE",        14, 503, 5, true,  "retry; check the cluster with kritaclient health-check --all"),
    row(E::Overloaded,        "OVERLOADED",          8, 429, 5, true,  "reduce the load and retry after the suggested delay"),
    row(E::ResourceExhausted, "RESOURCE_EXHAUSTED",  8, 507, 5, true,  "free disk space, sessions or idempotency keys; retry"),
    row(E::DeadlineExceeded,  "DEADLINE_EXCEEDED",   4, 504, 5, true,  "retry, with a longer timeout if needed"),
    row(E::UnknownOutcome,    "UNKNOWN_OUTCOME",     2, 520, 6, false, "the write may have been applied or may still be: settle it to find out"),
    row(E::Corruption,        "CORRUPTION",         15, 500, 1, true,  "retry on another node; check the node's log"),
    row(E::NotReady,          "NOT_READY",          14, 503, 5, true,  "retry when the node is ready"),
    row(E::Internal,          "INTERNAL",           13, 500, 1, false, "report this as a bug and include the node's log"),
    row(E::SnapshotEnded,     "SNAPSHOT_ENDED",     10, 410, 1, false, "open a new snapshot and read again"),
    row(E::OutOfBounds,       "OUT_OF_BOUNDS",      11, 409, 1, false, "the sum would violate a bound; change the amount or the bound"),
    row(E::IntegerOverflow,   "INTEGER_OVERFLOW",   11, 409, 1, false, "the sum must fit in a signed 64-bit integer; reset the counter"),
    row(E::NotAnInteger,      "NOT_AN_INTEGER",      9, 409, 1, false, "store a signed 64-bit integer as decimal text, or delete the key"),
    row(E::HistoryGone,       "HISTORY_GONE",       11, 410, 1, false, "start a new watch with the initial state"),
    row(E::NotJson,           "NOT_JSON",            9, 409, 1, false, "replace the value with a put, or delete the key"),
    row(E::RangeMoved,        "RANGE_MOVED",        14, 503, 5, true,  "reload the shard map, and divide the request by its hash ranges"),
    row(E::UniqueViolation,   "UNIQUE_VIOLATION",    6, 409, 1, false, "use another value, or change the key that has this one"),
    row(E::JobLost,           "JOB_LOST",            9, 409, 1, false, "drop the job; extend the visibility timeout of long jobs"),
    row(E::QueueFull,         "QUEUE_FULL",          8, 429, 1, false, "add workers or raise the queue's maximum depth, then send again"),
    row(E::NotANumber,        "NOT_A_NUMBER",        9, 409, 1, false, "set the field to a number, or remove it"),
    row(E::QuotaExceeded,     "QUOTA_EXCEEDED",      8, 507, 1, false, "delete keys or raise the quota, then retry; see kritactl quota list"),
    row(E::RateLimited,       "RATE_LIMITED",        8, 429, 5, true,  "retry after the suggested delay, or raise the token's rate"),
    row(E::AlreadyApplied,    "ALREADY_APPLIED",     6, 409, 1, false, "treat the operation as done"),
    row(E::KeyReused,         "KEY_REUSED",          9, 422, 1, false, "give each request an idempotency key of its own"),
];

const fn row(
    code: ErrorCode,
    name: &'static str,
    grpc: u8,
    http: u16,
    exit: u8,
    retryable: bool,
    advice: &'static str,
) -> ErrorRow {
    ErrorRow { code, name, grpc, http, exit, retryable, advice }
}

// `ERRORS` is indexed by code, so check that row n has code n + 1.
const _: () = {
    let mut position = 0;
    while position < ERRORS.len() {
        assert!(ERRORS[position].code as usize == position + 1);
        position += 1;
    }
};

impl ErrorCode {
    /// This code's row.
    pub const fn row(self) -> &'static ErrorRow {
        &ERRORS[self as usize - 1]
    }

    /// The name, as it is printed everywhere.
    pub const fn name(self) -> &'static str {
        self.row().name
    }

    /// The code with this number; a number from a newer version maps to [`ErrorCode::Internal`].
    pub fn from_number(number: u32) -> Self {
        let position = (number as usize).wrapping_sub(1);
        ERRORS.get(position).map_or(Self::Internal, |row| row.code)
    }
}

/// What a client does after an error. Every interface reports it, and the clients' tables are generated from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetryRule {
    /// Whether to resend the identical request, with the same idempotency key or request id.
    pub retry: bool,
    /// What happened to the write.
    pub outcome: ErrorOutcome,
}

impl RetryRule {
    /// The rule for an error with this code and no details.
    pub fn of_code(code: ErrorCode) -> Self {
        v1::Error { code: code as u32, ..Default::default() }.retry_rule()
    }

    /// The outcome as REST and gRPC's `ErrorInfo` spell it.
    pub fn outcome_name(self) -> &'static str {
        match self.outcome {
            ErrorOutcome::NeverApplied => "never_applied",
            ErrorOutcome::AttemptNotApplied => "attempt_not_applied",
            ErrorOutcome::Unknown | ErrorOutcome::Unspecified => "unknown",
        }
    }
}

impl ErrorCause {
    /// The delay that a node suggests with this cause, in milliseconds.
    pub const fn delay_ms(self) -> u32 {
        match self {
            Self::Unspecified => 0,
            Self::Conflict => 10,
            Self::Capacity => 200,
            Self::Limit | Self::LostShard => 1_000,
        }
    }

    /// Whether a node has rejected the request for lack of capacity, so that a retry must use the retry budget.
    pub fn is_shed(self) -> bool {
        matches!(self, Self::Capacity | Self::Limit)
    }

    /// The cause as REST and gRPC's `ErrorInfo` spell it.
    pub fn name(self) -> Option<&'static str> {
        match self {
            Self::Unspecified => None,
            Self::Conflict => Some("conflict"),
            Self::Capacity => Some("capacity"),
            Self::Limit => Some("limit"),
            Self::LostShard => Some("lost_shard"),
        }
    }
}

impl v1::Error {
    /// Derives the fields `retry` and `outcome` from the others.
    pub fn retry_rule(&self) -> RetryRule {
        let (retry, outcome) = match self.error_code() {
            // The shard records these, so a retry would get the same error even after its cause is gone.
            E::ConditionFailed
            | E::OutOfBounds
            | E::IntegerOverflow
            | E::NotAnInteger
            | E::NotJson
            | E::NotANumber
            | E::UniqueViolation
            | E::JobLost
            | E::QueueFull
            | E::AlreadyApplied
            | E::KeyReused => (false, ErrorOutcome::NeverApplied),
            E::NotLeader
            | E::Unavailable
            | E::Overloaded
            | E::DeadlineExceeded
            | E::Corruption
            | E::NotReady
            | E::RangeMoved
            | E::RateLimited => (true, ErrorOutcome::AttemptNotApplied),
            // Without a delay, the shortage is likely to outlast the call.
            E::ResourceExhausted => (self.retry_after_ms != 0, ErrorOutcome::AttemptNotApplied),
            // The earlier request is probably the same operation, which a restarted program has computed again.
            E::InvalidArgument if self.idempotency_key_reused => (false, ErrorOutcome::Unknown),
            E::InvalidArgument
            | E::WrongCluster
            | E::Unauthenticated
            | E::PermissionDenied
            | E::SnapshotEnded
            | E::HistoryGone
            | E::QuotaExceeded => (false, ErrorOutcome::AttemptNotApplied),
            // A log time means that the shard does not know the session, which no retry changes.
            E::UnknownOutcome => (self.log_time_ms == 0, ErrorOutcome::Unknown),
            E::Internal => (false, ErrorOutcome::Unknown),
        };
        RetryRule { retry, outcome }
    }

    /// The error's code. Use this instead of the field `code`, which a node of release 0.4.0 sets to `INVALID_ARGUMENT`
    /// for a violation of a unique index, to `RESOURCE_EXHAUSTED` for an exceeded quota, and to `OVERLOADED` for an
    /// exceeded rate.
    pub fn error_code(&self) -> ErrorCode {
        if self.rate_limited {
            ErrorCode::RateLimited
        } else if self.unique_index.is_some() {
            ErrorCode::UniqueViolation
        } else if self.quota_retry_after_ms != 0 {
            ErrorCode::QuotaExceeded
        } else {
            ErrorCode::from_number(self.code)
        }
    }

    /// The suggested delay before a retry, in milliseconds; 0 = none. Use this instead of `retry_after_ms`.
    pub fn retry_delay_ms(&self) -> u32 {
        self.retry_after_ms.max(self.quota_retry_after_ms)
    }
}

impl std::fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
