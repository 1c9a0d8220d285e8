//! The errors that clients receive for commands that a shard did not apply.

use bytes::Bytes;
use krita_json::IncrementError;
use krita_json::UNIQUE_VALUES_MAX;
use krita_node_failure::Failure;
use krita_node_machine::command::patch::PatchError;
use krita_node_machine::expiry::HELD_LEASE;
use krita_node_machine::sessions::{REGISTER_WINDOW_MAX_MS, SEQUENCE_WINDOW};
use krita_node_machine::{FailedOperation, Machine, Outcome};
use krita_proto::counter::AddError;
use krita_proto::error::{ErrorCode, LOCK_HELD_MESSAGE};
use krita_proto::routing::{ENTRY_BYTES_MAX, PATCH_BYTES_MAX, TRANSACTION_BYTES_MAX};
use krita_proto::sharding::ShardNumber;

/// The error for a write that arrives after it was settled as not applied.
pub fn was_settled() -> Failure {
    let message = "this write was settled as not applied, and will never be applied: send a new write with a new \
                   request id or idempotency key";
    Failure { settled: true, ..Failure::invalid(message) }
}

/// Returns the error for a batch, or any retry of it, whose idempotency record holds [`FailedOperation::Divided`].
pub fn was_divided() -> Failure {
    let message = "the batch's keys are on several shards: send each write alone";
    Failure {
        operation: FailedOperation::Divided.encode().into(),
        ..Failure::new(ErrorCode::RangeMoved, message)
    }
}

/// Whether the failure is [`was_divided`].
pub fn is_divided(failure: &Failure) -> bool {
    failure.code == ErrorCode::RangeMoved && failure.operation == u32::from(FailedOperation::Divided.encode())
}

/// Returns the error for an [`Outcome::ConditionFailed`] of the operation at `position`.
pub fn condition_failed(position: usize, current_version: u64) -> Failure {
    let operation = u32::try_from(position).unwrap_or(u32::MAX);
    if current_version == HELD_LEASE {
        // Clients would repeat a transaction after `ConditionFailed`, until the lock is released.
        return Failure { operation, lock_held: true, settled: true, ..Failure::invalid(LOCK_HELD_MESSAGE) };
    }
    let message = format!("the key's current version is {current_version}; nothing was applied");
    Failure { current_version, operation, ..Failure::new(ErrorCode::ConditionFailed, message) }
}

/// Returns the error for the failed add at `position`. The shard does not record the key, so [`name_add_key`] adds it
/// to the message later.
pub fn add_failed(position: usize, error: AddError) -> Failure {
    let operation = u32::try_from(position).unwrap_or(u32::MAX);
    Failure { operation, ..Failure::new(error.code(), "an add failed; nothing was applied") }
}

/// Names the key in the message of a failed add. `key_at` returns the key at a position of the request.
pub fn name_add_key<'a>(failure: Failure, key_at: impl FnOnce(usize) -> Option<&'a Bytes>) -> Failure {
    let Some(error) = AddError::from_code(failure.code) else { return failure };
    match key_at(failure.operation as usize) {
        Some(key) => Failure { message: error.message(key), ..failure },
        None => failure,
    }
}

/// Returns the error for the failed patch at `position`.
pub fn patch_failed(position: u16, error: PatchError) -> Failure {
    let cannot = |code, reason: &dyn std::fmt::Display| {
        Failure::new(code, format!("cannot patch the key: {reason}; nothing was applied"))
    };
    let failure = match error {
        PatchError::NotJson => cannot(ErrorCode::NotJson, &"its value is not JSON"),
        PatchError::NotANumber => cannot(ErrorCode::NotANumber, &IncrementError::NotANumber),
        PatchError::OutOfBounds => cannot(ErrorCode::OutOfBounds, &IncrementError::OutOfBounds),
        PatchError::TooManyDigits => cannot(ErrorCode::OutOfBounds, &IncrementError::TooManyDigits),
        PatchError::TooLarge => Failure::invalid(format!(
            "a value must be at most {PATCH_BYTES_MAX} bytes before and after a patch, the values of a batch at most \
             {ENTRY_BYTES_MAX} bytes, and those of a transaction across shards at most {TRANSACTION_BYTES_MAX}: use a \
             put, or smaller batches; nothing was applied"
        )),
    };
    Failure { operation: position.into(), ..failure }
}

/// Returns the error for the put at `position`, whose value another key has in the index with this name. It does not
/// name that key, which the caller may not be allowed to read.
pub fn unique_violation(position: usize, index: &str) -> Failure {
    let message =
        format!("another key has the same value in the unique index {index:?}; nothing was applied");
    Failure {
        operation: u32::try_from(position).unwrap_or(u32::MAX),
        unique_index: Some(index.into()),
        ..Failure::new(ErrorCode::UniqueViolation, message)
    }
}

/// Returns the error for the put at `position`, whose value has too many elements in a unique index.
pub fn too_many_values(position: usize) -> Failure {
    let message = format!(
        "a value must have at most {UNIQUE_VALUES_MAX} distinct elements in a unique index; nothing was applied"
    );
    Failure { operation: u32::try_from(position).unwrap_or(u32::MAX), ..Failure::invalid(message) }
}

/// Like [`refusal_of`], but also names a violated index. A session stores only its id.
pub fn refusal_on(machine: &Machine, outcome: &Outcome) -> Failure {
    if let Outcome::UniqueViolation { operation, index } = outcome
        && let Some(index) = machine.unique().get(*index)
    {
        return unique_violation(operation.number(), &index.name);
    }
    refusal_of(outcome, machine.log_time_ms())
}

/// Returns the error for a request that timed out waiting for a lock on the key of the operation at `position`. If a
/// prepared transaction holds the lock, `coordinator` is that transaction's coordinator shard.
pub fn lock_timeout(position: usize, key: &[u8], coordinator: Option<ShardNumber>) -> Failure {
    let cause = match coordinator {
        Some(shard) => format!(
            "it is locked by a transaction that coordinator shard {shard} has not finished; if this persists, check \
             that shard and run `kritactl locks`"
        ),
        None => "older requests hold or await its lock".to_owned(),
    };
    let message = format!("timed out waiting for key {}: {cause}; this attempt was not applied", shown(key));
    let operation = u32::try_from(position).unwrap_or(u32::MAX);
    Failure { contended: true, operation, ..Failure::new(ErrorCode::DeadlineExceeded, message) }
}

/// Returns the error for a command that was not applied. `log_time_ms` is the shard's current log time.
pub fn refusal_of(outcome: &Outcome, log_time_ms: u64) -> Failure {
    let failure = match outcome {
        Outcome::Applied(_) => Failure::new(ErrorCode::Internal, "an applied write was reported as rejected"),
        Outcome::ConditionFailed { operation: FailedOperation::Settled, .. } => was_settled(),
        Outcome::ConditionFailed { operation: FailedOperation::Divided, .. } => was_divided(),
        Outcome::ConditionFailed { operation, current_version } => {
            condition_failed(usize::from(operation.encode()), *current_version)
        }
        Outcome::AddFailed { operation, error } => add_failed(usize::from(operation.encode()), *error),
        Outcome::PatchFailed { operation, error } => patch_failed(*operation, *error),
        Outcome::UniqueViolation { operation, .. } => unique_violation(operation.number(), ""),
        Outcome::SessionUnknown => Failure::unknown_outcome(format!(
            "the shard does not know this session or no longer has this request's result; this attempt was not \
             applied. In a new session, register_until_ms must be from the log time, now {log_time_ms}, to \
             {REGISTER_WINDOW_MAX_MS} ms after it; and sequence must not be below any lowest_unacknowledged sent"
        )),
        Outcome::SessionsFull => Failure::new(
            ErrorCode::ResourceExhausted,
            "the shard has reached its limit of client sessions; this attempt was not applied",
        ),
        Outcome::SequenceOutOfWindow => Failure::invalid(format!(
            "this session has too many unacknowledged requests: sequence must be less than {SEQUENCE_WINDOW} \
                 above lowest_unacknowledged; this attempt was not applied"
        )),
        Outcome::OtherRequest => Failure::invalid(
            "the request id was already used for a different write: use a new id for each write; this write \
             was not applied",
        ),
        Outcome::KeyReused => Failure {
            idempotency_key_reused: true,
            ..Failure::invalid(
                "the idempotency key was already used for a different request, which may have been applied: check \
                 its effect before you repeat the operation",
            )
        },
        Outcome::Locked(_) | Outcome::LostRace | Outcome::Over => Failure::conflict(
            "conflict with other transactions on the same keys; this attempt was not applied",
        ),
        Outcome::NoRoom => {
            Failure::shed("the shard has too much work in progress; this attempt was not applied")
        }
        Outcome::NotOwner => Failure::not_owner(),
        Outcome::Prepared { .. } | Outcome::Finished | Outcome::Settled(_) | Outcome::Parts(_) => {
            Failure::new(ErrorCode::Internal, "unexpected outcome for this kind of request")
        }
    };
    // With UNKNOWN_OUTCOME, the presence of a log time tells the client that this attempt was not applied.
    Failure { log_time_ms, ..failure }
}

/// The maximum number of key bytes in an error message.
const KEY_BYTES_SHOWN: usize = 64;

/// Quotes, escapes and truncates a key for an error message.
pub fn shown(key: &[u8]) -> String {
    format!("\"{}\"", key[..key.len().min(KEY_BYTES_SHOWN)].escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_recorded_outcome_asks_for_a_retry() {
        let operation = FailedOperation::Settled;
        let patches =
            [PatchError::NotJson, PatchError::NotANumber, PatchError::OutOfBounds, PatchError::TooLarge];
        let others = [
            Outcome::ConditionFailed { operation, current_version: 0 },
            Outcome::KeyReused,
            Outcome::SessionUnknown,
        ];
        for outcome in patches.map(|error| Outcome::PatchFailed { operation: 0, error }).iter().chain(&others)
        {
            assert!(!refusal_of(outcome, 1).to_wire().retry, "{outcome:?}");
        }
        assert!(refusal_of(&Outcome::LostRace, 1).to_wire().retry);
    }

    #[test]
    fn keys_in_error_messages_are_escaped_and_truncated() {
        assert_eq!(shown(b"a\0\"b"), "\"a\\x00\\\"b\"");
        assert_eq!(shown(&[b'k'; 100]).len(), KEY_BYTES_SHOWN + 2);
    }
}
