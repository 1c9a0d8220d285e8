//! Runs atomic reads, and validates read-only transactions, without locks or log entries. Runs on the coordinator.
//!
//! Each shard reads its part linearizably from one view, in which no transaction has a write lock on that part. It
//! remains to show that all parts had their state at one instant, t, during the request.
//!
//! - A part is **stable** if it only expects versions of existing keys. The client has seen those before its request,
//!   and a key never returns to a version. So one read after t proves the state at t. If all parts are stable, t is the
//!   arrival of the request.
//! - If one part is not stable, it is read first, and t is the instant of that read.
//! - Otherwise the unstable parts are read twice, and t lies between the rounds. Equal results do not suffice, because
//!   a key can be created and deleted in between. So the first read leaves an observer on the leader, which proves to
//!   the second that nothing was written there, under the same leader and owner. Keys can then only expire, which is
//!   final, and the second read would miss them.
//! - A query runs twice between the rounds, and t lies between the runs. Its observers report only values that match
//!   its filter. Without those the matches can only become fewer, so two equal results held in between.
//!
//! A transaction that has committed before t is prepared on all its shards by then. A read after t therefore finds
//! either its write or its lock. A failed condition needs no common instant: one linearizable read shows it.
//!
//! A request that loses a race with a writer reads from a [snapshot](super::snapshot_reads), which cannot lose one. It
//! takes locks only if that fails too, if a shard fails, or if all its keys are on one shard and outside escrow.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use krita_node_api::rejection::condition_failed;
use krita_node_api::request::transaction::{ReadRound, Transaction};
use krita_node_api::request::{Action, Condition, KeyOperation};
use krita_node_base::events;
use krita_proto::ordering::CollectTree as _;
use krita_proto::routing::{ENTRY_BYTES_MAX, RangeDigest};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use prost::Message as _;

use crate::transaction::attempt::{Attempt, AttemptResult};
use crate::transaction::host::{Host, HostExt as _};
use crate::transaction::prepare::{AttemptError, Part, split_by_shard};
use crate::transaction::query_checks::{check_in_snapshot, check_queries};
use crate::transaction::snapshot_reads::Snapshot;
use crate::transaction::wire::{STEP_TIMEOUT, fan_out_step, operation_to_wire, range_to_wire, step_message};

/// A snapshot costs an entry on every shard, so a request that has met a single write tries again first.
const TRIES_MAX: usize = 2;

/// The state of each key, in the order of the request. The keys of one job share a position.
type Found = BTreeMap<(usize, Bytes), v1::OperationResult>;

/// Why there is no result.
enum Stop {
    LostRace,
    NeedsLocks,
    Failed(AttemptError),
}

struct Rounds<'a, H: Host> {
    attempt: &'a Attempt<'a, H>,
    transaction: &'a Transaction,
    parts: BTreeMap<ShardNumber, Part>,
    /// The shards that can have a key of a range.
    with_ranges: BTreeSet<ShardNumber>,
}

/// Whether the transaction needs no log entry. A client that validates in a session expects the session to record it.
pub(super) fn is_eligible(host: &impl Host, transaction: &Transaction) -> bool {
    !transaction.changes_data()
        && (transaction.is_atomic_read() || !transaction.request.is_recorded())
        && transaction.standby_epoch == 0
        && host.reader().is_some()
}

/// Returns the result of an [eligible](is_eligible) transaction, or `None` if the attempt must take locks.
pub(super) async fn run<H: Host>(attempt: &Attempt<'_, H>) -> Option<AttemptResult> {
    let Attempt { request, ring, .. } = *attempt;
    let transaction = &request.transaction;
    let mut parts = split_by_shard(transaction.operations.iter().cloned(), ring);
    let mut with_ranges = BTreeSet::new();
    for (_, scanned) in &transaction.ranges {
        for (shard, _) in ring.parts(ring.placement().positions(&scanned.range.start, &scanned.range.end)) {
            parts.entry(shard).or_default();
            with_ranges.insert(shard);
        }
    }
    request.stages.enter("read");
    let rounds = Rounds { attempt, transaction, parts, with_ranges };
    let result = match rounds.read().await {
        Ok(_) if !transaction.is_atomic_read() => Ok(Vec::new()),
        Ok(found) if found.values().map(|it| it.encoded_len()).sum::<usize>() <= ENTRY_BYTES_MAX => {
            Ok(found.into_values().collect())
        }
        Err(Stop::Failed(error)) => Err(error),
        Ok(_) | Err(Stop::LostRace | Stop::NeedsLocks) => return None,
    };
    if let Some(owner) = transaction.lock_owner {
        attempt.release_advisory_locks(owner, rounds.parts.into_keys());
    }
    Some(result)
}

impl<H: Host> Rounds<'_, H> {
    async fn read(&self) -> Result<Found, Stop> {
        for _ in 0..TRIES_MAX {
            match self.read_leaders().await {
                Err(Stop::LostRace) => {}
                result => return result,
            }
        }
        let Attempt { request, snapshots, .. } = *self.attempt;
        // The operations of a hash tag should not involve other shards.
        if self.parts.len() == 1 && !self.attempt.meets_escrow() {
            return Err(Stop::NeedsLocks);
        }
        let snapshot = snapshots.take(request.deadline).await.ok_or(Stop::NeedsLocks)?;
        tracing::trace!(name: events::READ_FROM_SNAPSHOT, "reading from a snapshot");
        self.read_snapshot(&snapshot).await
    }

    async fn read_snapshot(&self, snapshot: &Snapshot<H>) -> Result<Found, Stop> {
        let Attempt { host, request, .. } = *self.attempt;
        let operations = &self.transaction.operations;
        let keys = operations.iter().map(|(_, operation)| operation);
        let results = snapshot.read(keys, ENTRY_BYTES_MAX, request.deadline).await.ok_or(Stop::NeedsLocks)?;
        let found: Found = operations.iter().map(slot_of).zip(results).collect_tree();
        self.check_conditions(&found)?;
        check_in_snapshot(host, request, snapshot.reply()).await?;
        Ok(found)
    }

    async fn read_leaders(&self) -> Result<Found, Stop> {
        let (stable, unstable): (Vec<ShardNumber>, Vec<ShardNumber>) =
            self.parts.keys().copied().partition(|shard| {
                !self.with_ranges.contains(shard) && self.parts[shard].iter().all(|(_, it)| is_stable(it))
            });
        let needs_two_reads = unstable.len() > 1 || self.transaction.has_queries();
        let first = if needs_two_reads { ReadRound::First } else { ReadRound::Only };
        let (found, mut next) = self.round(unstable.iter().map(|shard| (*shard, first)).collect()).await?;
        for _ in 0..2 {
            check_queries(self.attempt.host, self.attempt.request, 0).await?;
        }
        next.extend(stable.iter().map(|shard| (*shard, ReadRound::Only)));
        let (again, _) = self.round(next).await?;
        if needs_two_reads {
            tracing::trace!(name: events::READ_TWICE, "read the leaders twice");
        }
        let has_expired =
            again.iter().any(|(at, now)| found.get(at).is_some_and(|it| it.version != now.version));
        if has_expired { Err(Stop::LostRace) } else { Ok(found) }
    }

    /// Reads some parts in parallel, and checks their conditions. Also returns the second reads that they need.
    async fn round(
        &self,
        reads: Vec<(ShardNumber, ReadRound)>,
    ) -> Result<(Found, Vec<(ShardNumber, ReadRound)>), Stop> {
        let replies = try_join_all(reads.iter().map(|(shard, round)| self.send(*shard, *round))).await?;
        let scans = || self.transaction.ranges.iter().filter(|(_, range)| !range.is_query());
        let mut digests = vec![RangeDigest::default(); scans().count()];
        let mut found = Found::new();
        let mut next = Vec::new();
        for ((shard, round), reply) in reads.iter().zip(replies) {
            if *round == ReadRound::First {
                next.push((*shard, ReadRound::Second { observer: reply.observer }));
            }
            found.extend(self.parts[shard].iter().map(slot_of).zip(reply.results));
            for (sum, v1::RangeContent { keys, digest }) in digests.iter_mut().zip(reply.ranges) {
                *sum += RangeDigest { keys, digest };
            }
        }
        self.check_conditions(&found)?;
        // A round has either all shards of the ranges, or none.
        if reads.iter().any(|(shard, _)| self.with_ranges.contains(shard))
            && let Some(((position, _), _)) = scans().zip(digests).find(|((_, scan), sum)| scan.seen != *sum)
        {
            return Err(AttemptError::Rejected(condition_failed(*position, 0)).into());
        }
        Ok((found, next))
    }

    async fn send(&self, shard: ShardNumber, round: ReadRound) -> Result<v1::TransactionStepReply, Stop> {
        let Attempt { host, request, ring, id, .. } = *self.attempt;
        let operations = self.parts[&shard].iter().map(|(_, operation)| {
            let needs_value = match operation.condition {
                None => !matches!(round, ReadRound::Second { .. }),
                Some(_) => matches!(operation.condition, Some(Condition::Value(_))),
            };
            let action = if needs_value { Action::Get } else { Action::Check };
            operation_to_wire(&KeyOperation { key: operation.key.clone(), action, condition: None })
        });
        let scope = ring.range_of(shard).filter(|_| self.with_ranges.contains(&shard));
        let ranges = self.transaction.ranges.iter().filter(|_| scope.is_some());
        let step = v1::transaction_step::Step::Prepare(v1::TransactionPart {
            operations: operations.collect(),
            ranges: ranges.map(|(_, range)| range_to_wire(range)).collect(),
            read: Some(round.to_wire()),
            ..Default::default()
        });
        // Leave time for the attempt with locks, which reports an unavailable shard.
        let timeout = STEP_TIMEOUT.min(request.deadline.since(host.now()) / 2);
        let hash_range = scope.map(|range| range.to_wire());
        let message = v1::TransactionStep { hash_range, ..step_message(shard, &id, step, timeout) };
        let reply = fan_out_step(host, message).await.map_err(|_| Stop::NeedsLocks)?;
        match reply.state() == TransactionState::Finished && reply.results.len() == self.parts[&shard].len() {
            true => Ok(reply),
            false if reply.lost_race => Err(Stop::LostRace),
            false => Err(Stop::NeedsLocks),
        }
    }

    fn check_conditions(&self, found: &Found) -> Result<(), Stop> {
        for numbered @ (position, operation) in &self.transaction.operations {
            let Some((condition, key)) = operation.condition.as_ref().zip(found.get(&slot_of(numbered)))
            else {
                continue;
            };
            let holds = match condition {
                Condition::Version(version) | Condition::Unchanged(version) => key.version == *version,
                Condition::NotVersion(version) => key.version != *version,
                Condition::Present => key.existed,
                Condition::Value(value) => key.existed && key.value == *value,
                Condition::VersionIn(versions) => versions.contains(&key.version),
                Condition::VersionNotIn(versions) => !versions.contains(&key.version),
            };
            if !holds {
                return Err(AttemptError::Rejected(condition_failed(*position, key.version)).into());
            }
        }
        Ok(())
    }
}

fn slot_of((position, operation): &(usize, KeyOperation)) -> (usize, Bytes) {
    (*position, operation.key.clone())
}

fn is_stable(operation: &KeyOperation) -> bool {
    matches!(operation.condition, Some(Condition::Version(version)) if version != 0)
}

impl From<AttemptError> for Stop {
    fn from(error: AttemptError) -> Self {
        if matches!(error, AttemptError::Rejected(_)) { Self::Failed(error) } else { Self::NeedsLocks }
    }
}
