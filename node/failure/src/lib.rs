//! The failure of a request: a code for programs and a message for users. It leaves the node as an `Error` frame.

use krita_proto::error::{ErrorCode, KEY_REUSED_ADVICE, LOCK_HELD_ADVICE, READ_ONLY_ADVICE, RetryRule};
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, ErrorCause};

/// Why a request failed. It is converted to [`v1::Error`] when it leaves the node.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The error code, which determines what the caller does next.
    pub code: ErrorCode,
    /// Why the code is `Overloaded` or `Unavailable`. Branch on this, never on the delay.
    pub cause: ErrorCause,
    /// A description for users.
    pub message: String,
    /// How long the caller should wait before a retry, in milliseconds; 0 = no advice.
    pub retry_after_ms: u32,
    /// For `ConditionFailed`, the key's current version. For `AlreadyApplied`, the version of the first commit.
    pub current_version: u64,
    /// For `ConditionFailed`, the index of the failed operation in the request.
    pub operation: u32,
    /// The leader, if it is known.
    pub hint: Option<v1::ServedBy>,
    /// The shard's log time in milliseconds since 1970, for a client whose session was rejected; 0 = unknown.
    pub log_time_ms: u64,
    /// True if the request failed while it waited for a lock on the key or range of `operation`.
    pub contended: bool,
    /// For `InvalidArgument`, true if the idempotency key was already used for a different request.
    pub idempotency_key_reused: bool,
    /// For `InvalidArgument`, true if the key of `operation` is a held lock.
    pub lock_held: bool,
    /// For `PermissionDenied`, true if the cluster is a standby or was demoted, so that no token may write.
    pub read_only: bool,
    /// True if other steps of the request may have been applied, which makes its outcome unknown whatever the code.
    pub partly_applied: bool,
    /// For `InvalidArgument`, true if the shard has recorded that no copy of the write will be applied.
    pub settled: bool,
    /// For `UniqueViolation`, the name of the index.
    pub unique_index: Option<Box<str>>,
    /// For `AlreadyApplied`, the result that the first request has stored, if any.
    pub result_json: Option<Box<str>>,
}

impl Failure {
    /// The message for the node's log. It omits the key that the failure of a wait for a lock names.
    pub fn logged(&self) -> &str {
        if self.contended { "a key is locked by another request" } else { &self.message }
    }

    /// The suggested next step, in one line.
    pub fn advice(&self) -> &'static str {
        if self.read_only {
            READ_ONLY_ADVICE
        } else if self.idempotency_key_reused {
            KEY_REUSED_ADVICE
        } else if self.lock_held {
            LOCK_HELD_ADVICE
        } else {
            self.code.row().advice
        }
    }

    /// Whether the client should retry, and what happened to its write.
    pub fn retry_rule(&self) -> RetryRule {
        let error = self.to_wire();
        RetryRule { retry: error.retry, outcome: error.outcome() }
    }

    /// A failure with only a code and a message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            cause: ErrorCause::Unspecified,
            message: message.into(),
            retry_after_ms: 0,
            current_version: 0,
            operation: 0,
            hint: None,
            log_time_ms: 0,
            contended: false,
            idempotency_key_reused: false,
            lock_held: false,
            read_only: false,
            partly_applied: false,
            settled: false,
            unique_index: None,
            result_json: None,
        }
    }

    /// The request breaks a rule or a limit.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidArgument, message)
    }

    /// No quorum or leader can be reached; this attempt was not applied.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { retry_after_ms: 50, ..Self::new(ErrorCode::Unavailable, message) }
    }

    /// Too many of a shard's nodes are down, so a retry is unlikely to succeed soon; this attempt was not applied.
    pub fn lost_shard(message: impl Into<String>) -> Self {
        Self::with_cause(ErrorCode::Unavailable, ErrorCause::LostShard, message)
    }

    /// The request lost to another on the same keys; this attempt was not applied. The client retries soon, and outside
    /// its retry budget.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::with_cause(ErrorCode::Overloaded, ErrorCause::Conflict, message)
    }

    /// The node lacks a resource, or a queue is full. The client retries within its retry budget.
    ///
    /// No part of this attempt may have been applied, because the client may give its retry a new request id.
    pub fn shed(message: impl Into<String>) -> Self {
        Self::with_cause(ErrorCode::Overloaded, ErrorCause::Capacity, message)
    }

    /// Like [`Self::shed`], for a limit on something that clients hold open, such as connections. Completed requests do
    /// not free that, so the client waits longer, and may try another node.
    pub fn at_limit(message: impl Into<String>) -> Self {
        Self::with_cause(ErrorCode::Overloaded, ErrorCause::Limit, message)
    }

    fn with_cause(code: ErrorCode, cause: ErrorCause, message: impl Into<String>) -> Self {
        Self { cause, retry_after_ms: cause.delay_ms(), ..Self::new(code, message) }
    }

    /// The failure of a request that can be repeated, after one of its steps has failed with `self`. A lack of capacity
    /// keeps its cause, so that the client backs off. Anything else becomes [`Self::unavailable`].
    #[must_use]
    pub fn retryable(&self, message: impl Into<String>) -> Self {
        match self.cause.is_shed() {
            true => Self::with_cause(self.code, self.cause, message),
            false => Self::unavailable(message),
        }
    }

    /// The write may or may not take effect.
    pub fn unknown_outcome(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::UnknownOutcome, message)
    }

    /// This node is not serving yet, or has stopped serving.
    pub fn not_ready(message: impl Into<String>) -> Self {
        Self { retry_after_ms: 100, ..Self::new(ErrorCode::NotReady, message) }
    }

    /// The cluster's feature version is too low. `features` names the unavailable features, as a plural noun.
    pub fn needs_upgrade(features: &str) -> Self {
        Self::not_ready(format!(
            "{features} are not available until every node supports them: the cluster is being upgraded or has just \
             started"
        ))
    }

    /// The shard does not own, or does not own yet, a key or a slice of the request; this attempt was not applied.
    pub fn not_owner() -> Self {
        let message = "the hash range is moving to another shard; this attempt was not applied: retry";
        Self { retry_after_ms: 10, ..Self::new(ErrorCode::NotLeader, message) }
    }

    /// No single shard owns a hash range that the request names; this attempt was not applied.
    pub fn range_moved(range: HashRange) -> Self {
        let message =
            format!("hash range {range} is moving, or belongs to several shards: reload the shard map");
        Self { retry_after_ms: 10, ..Self::new(ErrorCode::RangeMoved, message) }
    }

    /// The sender has placed a key with a hash tag differently than the receiver; this attempt was not applied.
    pub fn other_placement() -> Self {
        let message =
            "the sender and the node disagree about hash tags: reload the shard map, or upgrade the client";
        Self { retry_after_ms: 10, ..Self::new(ErrorCode::RangeMoved, message) }
    }

    /// A read needs a part that its snapshot lacks. Only a new snapshot can serve it.
    pub fn missing_from_snapshot(shard: ShardNumber) -> Self {
        let message = format!(
            "cannot read the keys of shard {shard}: it was unavailable when the snapshot was taken; take a new snapshot"
        );
        Self::new(ErrorCode::SnapshotEnded, message)
    }

    /// A read needs keys outside the key range of its snapshot.
    pub fn outside_snapshot() -> Self {
        Self::invalid("a key is outside the snapshot's range: open a wider snapshot")
    }

    /// The deadline passed before anything was proposed or read.
    pub fn deadline() -> Self {
        Self::new(ErrorCode::DeadlineExceeded, "deadline exceeded; this attempt was not applied")
    }

    /// Whether nothing was applied, and a retry may succeed once a leader is elected or the node is ready.
    pub fn is_transient(&self) -> bool {
        matches!(self.code, ErrorCode::NotLeader | ErrorCode::Unavailable | ErrorCode::NotReady)
    }

    /// Whether the failure says nothing about other attempts of the same write. A node can report it without reaching
    /// the shard's leader, so its message must not say that nothing was applied.
    pub fn describes_only_attempt(&self) -> bool {
        self.code.row().retryable && self.code != ErrorCode::ResourceExhausted
    }

    /// Whether the shard does not own the key. A retry succeeds once the shard map is up to date.
    pub fn is_redirect(&self) -> bool {
        self.code == ErrorCode::NotLeader && self.hint.is_none()
    }

    /// Sets the hint that names the leader.
    #[must_use]
    pub fn with_hint(self, hint: Option<v1::ServedBy>) -> Self {
        Self { hint, ..self }
    }

    /// Converts the body of an `Error` frame, from this node or another.
    pub fn from_wire(error: v1::Error) -> Self {
        Self {
            code: error.error_code(),
            cause: error.cause(),
            retry_after_ms: error.retry_delay_ms(),
            read_only: error.read_only,
            settled: error.outcome() == v1::ErrorOutcome::NeverApplied,
            partly_applied: error.outcome() == v1::ErrorOutcome::Unknown
                && error.retry_rule().outcome != v1::ErrorOutcome::Unknown,
            message: error.message,
            current_version: error.current_version,
            operation: error.operation,
            hint: error.hint,
            log_time_ms: error.log_time_ms,
            contended: error.contended,
            idempotency_key_reused: error.idempotency_key_reused,
            lock_held: error.lock_held,
            unique_index: error.unique_index.map(String::into_boxed_str),
            result_json: error.result_json.map(String::into_boxed_str),
        }
    }

    /// The body of an Error frame.
    pub fn to_wire(&self) -> v1::Error {
        let error = v1::Error {
            code: self.code as u32,
            cause: self.cause.into(),
            message: self.message.clone(),
            retry_after_ms: self.retry_after_ms,
            current_version: self.current_version,
            operation: self.operation,
            hint: self.hint,
            log_time_ms: self.log_time_ms,
            contended: self.contended,
            idempotency_key_reused: self.idempotency_key_reused,
            lock_held: self.lock_held,
            read_only: self.read_only,
            rate_limited: self.code == ErrorCode::RateLimited,
            unique_index: self.unique_index.as_deref().map(str::to_owned),
            result_json: self.result_json.as_deref().map(str::to_owned),
            ..Default::default()
        };
        let rule = error.retry_rule();
        let outcome = match self.code {
            _ if self.partly_applied => v1::ErrorOutcome::Unknown,
            ErrorCode::InvalidArgument if self.settled => v1::ErrorOutcome::NeverApplied,
            _ => rule.outcome,
        };
        v1::Error { retry: rule.retry, outcome: outcome.into(), ..error }
    }
}

/// Why a node cannot start or continue. The process must exit with an error.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NodeFailure(pub String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_survives_forwarding_whatever_the_delay() {
        for (failure, cause) in [
            (Failure::conflict(""), ErrorCause::Conflict),
            (Failure::shed(""), ErrorCause::Capacity),
            (Failure::at_limit(""), ErrorCause::Limit),
            (Failure::lost_shard(""), ErrorCause::LostShard),
            (Failure::unavailable(""), ErrorCause::Unspecified),
        ] {
            let error = v1::Error { retry_after_ms: 1, ..failure.to_wire() };
            assert_eq!(Failure::from_wire(error).cause, cause);
        }
    }

    #[test]
    fn failed_step_passes_on_only_a_lack_of_capacity() {
        let passed_on = |step: Failure| step.retryable("why").to_wire();
        assert_eq!(passed_on(Failure::shed("")), Failure::shed("why").to_wire());
        assert_eq!(passed_on(Failure::at_limit("")), Failure::at_limit("why").to_wire());
        for step in [Failure::conflict(""), Failure::unknown_outcome(""), Failure::not_owner()] {
            assert_eq!(passed_on(step), Failure::unavailable("why").to_wire());
        }
    }
}
