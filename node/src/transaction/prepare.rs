//! The coordinator's side of the first phase: splits a transaction by shard, and collects the participants' votes.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use krita_proto::counter::AddError;
use krita_proto::error::ErrorCode;
use krita_proto::routing::{RangeDigest, shard_of};
use krita_proto::v1;
use krita_proto::v1::TransactionState;

use crate::base::failure::Failure;
use crate::machine::command::CLOCK_VERSIONS_SINCE;
use crate::machine::command::step::TransactionId;
use crate::machine::transactions::ATTEMPT_TTL_MS;
use crate::replica::request::KeyOperation;
use crate::replica::transaction::ScannedRange;
use crate::transaction::host::{Host, HostExt as _};
use crate::transaction::wire::{STEP_TIMEOUT, operation_to_wire, range_to_wire, send_step, step_message};

/// A transaction's operations on one shard, each with its position in the client's request.
pub(super) type Part = Vec<(usize, KeyOperation)>;

/// Issues the ids of one request's attempts. They share a start time, which is their priority in conflicts.
#[derive(Clone, Copy, Debug)]
pub(super) struct AttemptIds {
    began_ms: u64,
    /// The latest log time that a shard reported when it rejected an attempt; 0 = none.
    reported_ms: u64,
}

impl AttemptIds {
    pub(super) fn new(began_ms: u64) -> Self {
        Self { began_ms, reported_ms: 0 }
    }

    /// Records why an attempt failed.
    pub(super) fn observe(&mut self, failure: &Failure) {
        self.reported_ms = self.reported_ms.max(failure.log_time_ms);
    }

    /// Each shard compares the deadline with its own log time. That can be far ahead of the clocks, for example after
    /// a fast clock was corrected.
    pub(super) fn next(&self, host: &impl Host, coordinator: u32) -> TransactionId {
        let number = krita_runtime::Rng::random_u64(host.runtime());
        let deadline_ms = host.log_time_ms(coordinator).max(self.reported_ms) + ATTEMPT_TTL_MS;
        TransactionId { deadline_ms, number, coordinator, began_ms: self.began_ms }
    }
}

/// Why an attempt did not commit.
#[derive(Clone, Debug)]
pub(super) enum AttemptError {
    /// Nothing was applied, and another attempt may succeed. The failure may carry a shard's log time.
    Retry(Failure),
    Fatal(Failure),
}

/// The combined vote of the participants.
pub(super) enum Vote {
    /// All have prepared. The commit version must be above this one; 0 = there is no commit version.
    Commit {
        above: u64,
    },
    /// A condition does not hold, or a range has changed.
    ConditionFailed {
        position: usize,
        current_version: u64,
    },
    AddFailed {
        position: usize,
        error: AddError,
    },
    Abort(AttemptError),
}

/// Prepares all parts in parallel. Every part includes all ranges.
pub(super) async fn prepare_all(
    host: &impl Host,
    id: TransactionId,
    parts: &BTreeMap<u32, Part>,
    ranges: &[(usize, ScannedRange)],
) -> Vote {
    let requests = parts.iter().map(|(shard, part)| {
        let operations = part.iter().map(|(_, operation)| operation_to_wire(operation)).collect();
        let ranges = ranges.iter().map(|(_, range)| range_to_wire(range)).collect();
        let step =
            v1::transaction_step::Step::Prepare(v1::TransactionPart { operations, ranges, read_only: false });
        send_step(host, step_message(*shard, &id, step, STEP_TIMEOUT))
    });
    let replies = join_all(requests).await;
    let above = match host.feature() >= CLOCK_VERSIONS_SINCE {
        true => replies.iter().flatten().map(|reply| reply.version).max().unwrap_or(0),
        false => 0,
    };
    let (mut retry, mut log_time_ms) = (None, 0);
    let mut found = vec![RangeDigest::default(); ranges.len()];
    for (part, reply) in parts.values().zip(replies) {
        match reply {
            Ok(reply) if reply.state() == TransactionState::Prepared => {
                for (found, v1::RangeContent { keys, digest }) in found.iter_mut().zip(reply.ranges) {
                    *found += RangeDigest { keys, digest };
                }
            }
            Ok(_) => {
                retry = Some(Failure::overloaded(
                    "conflict with other transactions on the same keys; nothing was applied",
                ));
            }
            Err(failure) if failure.code == ErrorCode::ConditionFailed => {
                let position = position_of(part, failure.operation as usize);
                return Vote::ConditionFailed { position, current_version: failure.current_version };
            }
            Err(failure)
                if matches!(failure.code, ErrorCode::ResourceExhausted | ErrorCode::InvalidArgument) =>
            {
                return Vote::Abort(AttemptError::Fatal(failure));
            }
            Err(failure) => {
                if let Some(error) = AddError::from_code(failure.code) {
                    return Vote::AddFailed {
                        position: position_of(part, failure.operation as usize),
                        error,
                    };
                }
                log_time_ms = log_time_ms.max(failure.log_time_ms);
                let message = format!("a participant shard of the transaction failed: {}", failure.message);
                retry = Some(Failure::unavailable(message));
            }
        }
    }
    if let Some(failure) = retry {
        return Vote::Abort(AttemptError::Retry(Failure { log_time_ms, ..failure }));
    }
    match ranges.iter().zip(found).find(|((_, range), found)| range.seen != *found) {
        Some(((position, _), _)) => Vote::ConditionFailed { position: *position, current_version: 0 },
        None => Vote::Commit { above },
    }
}

pub(super) fn split_by_shard(
    operations: impl Iterator<Item = (usize, KeyOperation)>,
    shard_count: u32,
) -> BTreeMap<u32, Part> {
    let mut parts: BTreeMap<u32, Part> = BTreeMap::new();
    for (position, operation) in operations {
        parts.entry(shard_of(&operation.key, shard_count)).or_default().push((position, operation));
    }
    parts
}

/// The position in the client's request of a part's operation.
pub(super) fn position_of(part: &Part, index: usize) -> usize {
    part.get(index).map_or(0, |(position, _)| *position)
}

pub(super) fn is_write(operation: &KeyOperation) -> bool {
    operation.action.is_write()
}
