//! The coordinator's side of the first phase: splits a transaction by shard, and collects the participants' votes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use futures_util::future::Either;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_machine::command::patch::PatchError;
use krita_node_machine::command::step::TransactionId;
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::indexes::IndexId;
use krita_node_machine::transactions::ATTEMPT_TTL_MS;
use krita_node_request::rejection::{condition_failed, lock_timeout};
use krita_node_request::responder::Interest;
use krita_node_request::tracer::StageRecorder;
use krita_node_request::validated::KeyOperation;
use krita_node_request::validated::transaction::Transaction;
use krita_proto::counter::AddError;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::routing::RangeDigest;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::Instant;

use crate::transaction::host::{CoordinatorHost, LocalShards};
use crate::transaction::lock_manager::conflict;
use crate::transaction::outbox::Outbox;
use crate::transaction::query_checks::check_queries;
use crate::transaction::wire::{
    STEP_TIMEOUT, fan_out_step, is_lease, operation_to_wire, range_to_wire, step_message,
};

/// A transaction's operations on one shard, each with its position in the client's request.
pub(super) type ShardOperations = Vec<(usize, KeyOperation)>;

/// An attempt that does not lock all its keys exclusively can lose a race: an add near a bound to the adds in flight,
/// and a put to a fence. After this many losses a transaction locks them, so that it cannot starve.
const LOST_RACES_MAX: u32 = 3;

/// One client request, on its coordinator.
pub(super) struct Request {
    /// The coordinator's shard.
    pub(super) shard: ShardNumber,
    pub(super) transaction: Transaction,
    pub(super) began: Instant,
    pub(super) deadline: Instant,
    pub(super) interest: Interest,
    /// The positions of the operations that have waited for a lock, in any attempt.
    pub(super) contended: RefCell<BTreeSet<u32>>,
    /// How many attempts had an entry that found a key locked or fenced, after the leader had let it pass.
    pub(super) lost_races: Cell<u32>,
    /// An attempt has found a unique value taken. The next one prepares on the coordinator to confirm that.
    pub(super) has_met_violation: Cell<bool>,
    pub(super) stages: StageRecorder,
}

impl Request {
    /// This request with the transaction of one attempt. Pass it to [`Self::absorb`] after the attempt.
    pub(super) fn adapted(&self, transaction: Transaction) -> Self {
        Self {
            transaction,
            contended: self.contended.clone(),
            lost_races: self.lost_races.clone(),
            has_met_violation: self.has_met_violation.clone(),
            stages: self.stages.clone(),
            interest: self.interest.clone(),
            ..*self
        }
    }

    /// Keeps what an attempt has recorded in an adapted request, for the next attempt and the response.
    pub(super) fn absorb(&self, adapted: &Self) {
        self.contended.swap(&adapted.contended);
        self.lost_races.swap(&adapted.lost_races);
        self.has_met_violation.swap(&adapted.has_met_violation);
    }

    /// Whether the next attempt may do without some exclusive locks.
    pub(super) fn may_race(&self) -> bool {
        self.lost_races.get() < LOST_RACES_MAX
    }

    /// Whether the next attempt may check its ranges without locks.
    pub(super) fn is_optimistic(&self) -> bool {
        self.lost_races.get() == 0 && !self.has_met_violation.get()
    }

    /// Whether the transaction adds to a key inside one of its own ranges, which needs an exclusive lock.
    pub(super) fn adds_within_ranges(&self) -> bool {
        let Transaction { operations, ranges, .. } = &self.transaction;
        let adds = || operations.iter().filter(|(_, it)| it.action.is_add());
        ranges.iter().any(|(_, scanned)| adds().any(|(_, add)| scanned.range.contains(&add.key)))
    }

    /// Records that the claim with this index in a part has waited. Returns the claim's position in the request, and
    /// its key or the start of its range.
    pub(super) fn record_wait<'a>(&'a self, part: &'a ShardOperations, index: usize) -> (usize, &'a [u8]) {
        let of_range = || {
            self.transaction
                .ranges
                .get(index - part.len())
                .map(|(at, scanned)| (*at, &scanned.range.start[..]))
        };
        let of_key = part.get(index).map(|(position, operation)| (*position, &operation.key[..]));
        let (position, key) = of_key.or_else(of_range).unwrap_or_default();
        self.contended.borrow_mut().insert(position as u32);
        self.stages.timeline().inspect(|timeline| timeline.set_waited_for(key));
        (position, key)
    }

    /// The error of an attempt that did not get the claim with this index in time.
    pub(super) fn blocked(
        &self,
        part: &ShardOperations,
        index: usize,
        holder_coordinator: Option<ShardNumber>,
    ) -> AttemptError {
        let (position, key) = self.record_wait(part, index);
        // Use the error code of a conflict, which released clients retry.
        let Failure { code, cause, retry_after_ms, .. } = conflict();
        AttemptError::Retry(Failure {
            code,
            cause,
            retry_after_ms,
            ..lock_timeout(position, key, holder_coordinator)
        })
    }
}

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

    /// Issues the id of the next attempt. Each shard compares the id's deadline with its own log time, which can be far
    /// ahead of the wall clocks, for example after a fast clock was corrected.
    pub(super) fn next(&self, host: &impl LocalShards, coordinator: ShardNumber) -> TransactionId {
        let number = host.runtime().random_u64();
        let deadline_ms = host.log_time_ms(coordinator).max(self.reported_ms) + ATTEMPT_TTL_MS;
        TransactionId {
            deadline_ms,
            number,
            coordinator,
            began_ms: self.began_ms,
            ..TransactionId::default()
        }
    }
}

/// Why an attempt did not commit.
#[derive(Clone, Debug)]
pub(super) enum AttemptError {
    /// Nothing was applied, and another attempt may succeed. The failure may carry a shard's log time.
    Retry(Failure),
    /// A condition or an add has failed. The coordinator has yet to record that in the client's session.
    Rejected(Failure),
    /// The patch at this position cannot be applied. The coordinator has yet to record that.
    PatchRejected {
        position: u16,
        error: PatchError,
    },
    /// Another key has a value that the put at this position needs in a unique index. The coordinator has yet to record
    /// that.
    Violation {
        position: usize,
        index: IndexId,
    },
    /// The operation at this position seems to expect an outdated version. The coordinator has yet to confirm that.
    Stale {
        position: usize,
    },
    Fatal(Failure),
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

/// Prepares all parts in parallel, each with all ranges. Returns the version that the commit version must exceed, or 0
/// if there is no commit version.
///
/// With ranges, `parts` must include every shard of `ring` that can have one of their keys. Each prepare then names its
/// shard's hash range, so that no part of the ring is missed.
///
/// A vote to abort ends the phase at once, because other participants may wait for locks.
pub(super) async fn prepare_all<'a, H: CoordinatorHost>(
    host: &H,
    outbox: &Rc<Outbox<H>>,
    request: &Request,
    id: TransactionId,
    ring: &ShardRing,
    parts: &'a BTreeMap<ShardNumber, ShardOperations>,
    clearance: Option<Clearance>,
) -> Result<u64, AttemptError> {
    let checked_index = clearance.map_or(0, |clearance| clearance.checked.0);
    let ranges = &request.transaction.ranges;
    let timeout = STEP_TIMEOUT.min(request.deadline.since(host.now()));
    let lock_owner = request.transaction.lock_owner.map_or(0, |owner| owner.id);
    let hash_ranges: BTreeMap<_, _> =
        if ranges.is_empty() { BTreeMap::new() } else { ring.shards().collect_tree() };
    let narrows_queries = request.transaction.has_queries()
        && request.may_race()
        && !request.has_met_violation.get()
        && host.reader().is_some();
    let vote_of = |(shard, part): (&'a ShardNumber, &'a ShardOperations)| {
        let operations = part.iter().map(|(_, operation)| operation_to_wire(operation)).collect();
        let ranges = ranges.iter().map(|(_, range)| range_to_wire(range)).collect();
        let copies_leases = part.iter().any(|(_, operation)| is_lease(operation));
        let prepare = v1::TransactionPart {
            operations,
            ranges,
            checked_index,
            copies_leases,
            read: None,
            narrows_queries,
        };
        let step = v1::transaction_step::Step::Prepare(prepare);
        let hash_range = hash_ranges.get(shard).map(|range| range.to_wire());
        let message =
            v1::TransactionStep { lock_owner, hash_range, ..step_message(*shard, &id, step, timeout) };
        // A prepare with ranges goes to every shard and needs a task there, so those for one node share a bundle.
        async move {
            match hash_range {
                Some(_) => (part, Box::pin(fan_out_step(host, message)).await),
                None => (part, outbox.call(message).await),
            }
        }
    };
    let mut votes = parts.iter().map(vote_of);
    let mut votes = match parts.len() {
        1 => Either::Left(stream::once(Box::pin(votes.next().expect("there is one part")))),
        _ => Either::Right(votes.collect::<FuturesUnordered<_>>()),
    };
    let (mut above, mut failed, mut violation) = (0, None::<Failure>, None);
    let mut found = vec![RangeDigest::default(); ranges.len()];
    while let Some((part, vote)) = votes.next().await {
        let reply = match vote {
            Ok(reply) if reply.state() == TransactionState::Prepared => reply,
            Ok(reply) => return Err(conflict_of(request, part, &reply)),
            Err(failure) if is_rejection(&failure) => return Err(rejection_in(part, failure)),
            Err(failure)
                if matches!(failure.code, ErrorCode::ResourceExhausted | ErrorCode::InvalidArgument) =>
            {
                return Err(AttemptError::Fatal(failure));
            }
            Err(failure) if failure.code == ErrorCode::RangeMoved => {
                return Err(AttemptError::Retry(Failure::unavailable(failure.message)));
            }
            // The next attempt needs the latest log time of all participants.
            Err(failure) => {
                let log_time_ms = failure.log_time_ms.max(failed.as_ref().map_or(0, |it| it.log_time_ms));
                let message = format!("a participant shard of the transaction failed: {}", failure.message);
                // An outage takes precedence over a lack of capacity, so that the next attempt probes the shards first.
                let outage = failed.filter(|earlier| !earlier.cause.is_shed());
                failed =
                    Some(Failure { log_time_ms, ..outage.unwrap_or_else(|| failure.retryable(message)) });
                continue;
            }
        };
        violation = violation.or_else(|| violation_in(part, &reply).map(|error| (part, error)));
        above = above.max(reply.version);
        if let Some(index) = reply.contended {
            request.record_wait(part, index as usize);
        }
        for (found, v1::RangeContent { keys, digest }) in found.iter_mut().zip(reply.ranges) {
            *found += RangeDigest { keys, digest };
        }
    }
    if let Some(failure) = failed {
        return Err(AttemptError::Retry(failure));
    }
    let changed =
        ranges.iter().zip(found).find(|((_, range), found)| !range.is_query() && range.seen != *found);
    if let Some(((position, _), _)) = changed {
        return Err(AttemptError::Rejected(condition_failed(*position, 0)));
    }
    if request.transaction.has_queries() {
        Box::pin(check_queries(host, request, id.number)).await?;
    }
    // A violation comes last, because the transaction may have chosen its value from a read that is no longer valid.
    if let Some((part, error)) = violation {
        // The shard may have seen the value before the others had locked their keys. Its second vote follows them all.
        let voter = parts.iter().find(|(_, it)| std::ptr::eq(*it, part)).filter(|_| parts.len() > 1);
        let Some(voter) = voter else { return Err(error) };
        // A shard cannot vote twice for predicates, so the next attempt does without them.
        request.has_met_violation.update(|has_met| has_met || narrows_queries);
        let confirmed = Box::pin(vote_of(voter)).await.1.ok().and_then(|reply| violation_in(part, &reply));
        return Err(confirmed.unwrap_or_else(|| AttemptError::Retry(conflict())));
    }
    Ok(above)
}

/// The violation of an index per hash tag that a vote reports.
fn violation_in(part: &ShardOperations, reply: &v1::TransactionStepReply) -> Option<AttemptError> {
    let index = reply.stale.filter(|_| reply.state() == TransactionState::Prepared)?;
    Some(AttemptError::Violation {
        position: position_of(part, index as usize),
        index: IndexId(reply.version),
    })
}

fn conflict_of(request: &Request, part: &ShardOperations, reply: &v1::TransactionStepReply) -> AttemptError {
    request.lost_races.update(|count| count + u32::from(reply.lost_race));
    match (reply.stale, reply.contended) {
        (Some(index), _) => AttemptError::Stale { position: position_of(part, index as usize) },
        (None, Some(index)) => request.blocked(
            part,
            index as usize,
            Some(reply.blocking_shard).filter(|shard| *shard != 0).map(ShardNumber),
        ),
        (None, None) => AttemptError::Retry(conflict()),
    }
}

/// Whether the failure is a result of the transaction's own operations, which its session must record.
pub(super) fn is_rejection(failure: &Failure) -> bool {
    failure.code == ErrorCode::ConditionFailed
        || failure.lock_held
        || AddError::from_code(failure.code).is_some()
}

/// Turns a rejection's index in a part into a position in the request.
pub(super) fn rejection_in(part: &ShardOperations, failure: Failure) -> AttemptError {
    AttemptError::Rejected(Failure {
        operation: position_of(part, failure.operation as usize) as u32,
        ..failure
    })
}

pub(super) fn split_by_shard(
    operations: impl Iterator<Item = (usize, KeyOperation)>,
    ring: &ShardRing,
) -> BTreeMap<ShardNumber, ShardOperations> {
    let mut parts: BTreeMap<ShardNumber, ShardOperations> = BTreeMap::new();
    for (position, operation) in operations {
        parts.entry(ring.shard_of(&operation.key)).or_default().push((position, operation));
    }
    parts
}

/// The position in the client's request of a part's operation.
pub(super) fn position_of(part: &[(usize, KeyOperation)], index: usize) -> usize {
    part.get(index).map_or(0, |(position, _)| *position)
}
