//! Reads a transaction's keys and ranges without locks, on a shard that this core leads. [`super::read_only`] combines
//! the reads of several shards.
//!
//! # A scan or a query, and its writes in one entry
//!
//! If everything is on the coordinator's shard, the leader checks the ranges and then proposes only the decision. That
//! is correct if no entry between the checked state and the decision changes the ranges. In the same poll as the
//! proposal, [`ShardReader::check_for_entry`] therefore establishes that:
//!
//! - no applied entry has, and the term is the same, because its observer still exists;
//! - no unapplied entry writes there, and no transaction holds a write lock there;
//! - log time has not reached the deadline of a key that it saw, so no such entry lets one expire. A query does
//!   not report deadlines, so the earliest deadline of the shard stands in for them.
//!
//! For a query with a [predicate](super::query_locks), only the writes that the predicate covers count.
//!
//! Raft commits the decision after exactly those entries, or not at all. The lock queue only makes success likely.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_api::request::transaction::{ReadRound, ScannedRange};
use krita_node_api::request::{Action, KeyOperation};
use krita_node_base::failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::predicate::Predicate;
use krita_node_machine::command::step::TransactionId;
use krita_node_replica::context::ReplicaSet;
use krita_node_replica::replica::Replica;
use krita_node_replica::replica::read_sets::{Detail, ReadSet, SetContent, SetRead, has_unapplied_write};
use krita_node_replica::replica::reads::Stopped;
use krita_proto::ring::HashRange;
use krita_proto::routing::RangeDigest;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Backoff, Instant, Runtime};

use crate::transaction::host::{part_moved, shard_left};
use crate::transaction::prepare::AttemptError;
use crate::transaction::wire::step_reply;

/// A read polls for the end of write locks, because a read that the replica blocks would stop new adds in escrow.
const POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(8));

/// After this long, a lock may be in doubt. Only a request for locks resolves or reports that.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The decision reads the clock again, a little later than the check.
const EXPIRY_MARGIN_MS: u64 = 50;

pub(crate) struct ShardReader {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
}

/// What a transaction reads on one shard.
#[derive(Clone, Copy)]
pub(super) struct Reads<'a> {
    pub(super) shard: ShardNumber,
    /// The part of the ring in which `ranges` are read; `None` without ranges.
    pub(super) scope: Option<HashRange>,
    pub(super) operations: &'a [KeyOperation],
    pub(super) ranges: &'a [ScannedRange],
    pub(super) deadline: Instant,
}

impl ShardReader {
    pub(crate) fn new(runtime: Runtime, replicas: Rc<ReplicaSet>) -> Self {
        Self { runtime, replicas }
    }

    /// Answers one round of a read-only transaction.
    pub(super) async fn serve(
        &self,
        reads: Reads<'_>,
        round: ReadRound,
    ) -> Result<v1::TransactionStepReply, Failure> {
        let patience = WAIT_MAX.min(reads.deadline.since(self.runtime.now()) / 4);
        let Some((content, observer)) = self.read(reads, round, patience).await? else {
            return Ok(v1::TransactionStepReply {
                lost_race: true,
                ..step_reply(TransactionState::Conflict, 0)
            });
        };
        let ranges = content.ranges.iter().map(|it| v1::RangeContent { keys: it.keys, digest: it.digest });
        Ok(v1::TransactionStepReply {
            ranges: ranges.collect(),
            results: content.keys,
            observer,
            ..step_reply(TransactionState::Finished, 0)
        })
    }

    /// Checks the ranges for an entry that is proposed before the caller's next await. Returns the digests of the
    /// scans, or `None` if they or the result of `check_queries` may not hold for that entry. `predicates` is empty, or
    /// has one for each range.
    pub(super) async fn check_for_entry(
        &self,
        reads: Reads<'_>,
        predicates: &[Option<Predicate>],
        check_queries: impl Future<Output = Result<(), AttemptError>>,
    ) -> Result<Option<Vec<RangeDigest>>, AttemptError> {
        let Reads { shard, ranges, deadline, .. } = reads;
        let predicate_of = |index: usize| predicates.get(index).cloned().flatten();
        let set =
            ReadSet::new(&[], ranges.iter().enumerate().map(|(index, it)| (&it.range, predicate_of(index))));
        let is_settled =
            || self.replicas.inspect(shard, |it| self.is_settled(it, ranges, &set)) == Some(true);
        if !is_settled() && (self.replicas.await_proposals(shard, deadline).await.is_err() || !is_settled()) {
            return Ok(None);
        }
        let Some(observer) = self.begin_observer(shard, set.clone()) else { return Ok(None) };
        let checked = check_queries.await;
        let read = self.read(reads, ReadRound::Only, Duration::ZERO).await;
        let is_unchanged = self.end_observer(shard, observer) && is_settled();
        checked?;
        let Ok(Some((content, _))) = read else { return Ok(None) };
        let now_ms = self.replicas.inspect(shard, |replica| replica.state().log_time_now(self.runtime.now()));
        let is_live = now_ms.is_some_and(|now_ms| now_ms + EXPIRY_MARGIN_MS < content.live_until_ms);
        Ok((is_unchanged && is_live).then_some(content.ranges))
    }

    /// Whether nothing that is in progress can change the set.
    fn is_settled(&self, replica: &Replica, ranges: &[ScannedRange], set: &ReadSet) -> bool {
        let Some(machine) = replica.led_machine() else { return false };
        // A query without locks waits for every write lock in its range, so no predicate applies here.
        let is_locked =
            ranges.iter().any(|it| !machine.transactions().writers_of(&it.range, None).is_empty());
        let may_expire = ranges.iter().any(ScannedRange::is_query)
            && replica.may_expire_within(self.runtime.now(), EXPIRY_MARGIN_MS);
        !is_locked && !may_expire && !has_unapplied_write(replica, set)
    }

    /// Returns the id of a new observer; `None` unless this core leads the shard.
    pub(super) fn begin_observer(&self, shard: ShardNumber, set: ReadSet) -> Option<u64> {
        self.replicas.with_replica(shard, |it| Some(it.role_mut()?.observers.begin(&self.runtime, set)))?
    }

    /// Returns true only if nothing has been written to the observer's set.
    pub(super) fn end_observer(&self, shard: ShardNumber, id: u64) -> bool {
        let end = |replica: &mut Replica| replica.role_mut().is_some_and(|role| role.observers.end(id));
        self.replicas.with_replica(shard, end) == Some(true)
    }

    /// Reads linearizably. Also returns the observer of a first round. `None`: the read has lost a race.
    async fn read(
        &self,
        reads: Reads<'_>,
        round: ReadRound,
        patience: Duration,
    ) -> Result<Option<(SetContent, u64)>, Failure> {
        let Reads { shard, scope, operations, ranges, deadline } = reads;
        let confirmed = self.replicas.with_replica(shard, |replica| {
            replica.confirm_reads(self.runtime.now(), deadline, operations, ranges.iter().map(|it| &it.range))
        });
        let confirmed = confirmed.ok_or_else(shard_left)?;
        let as_of = confirmed.await.map_err(|_| shard_left())??;
        let is_unlocked = self.await_writers(reads, patience).await?;
        // Nothing waits from here until the view is pinned, so the locks, the observer and the view have one state.
        let is_unchanged = match round {
            ReadRound::Second { observer } => self.end_observer(shard, observer),
            ReadRound::Only | ReadRound::First => true,
        };
        if !is_unlocked || !is_unchanged {
            return Ok(None);
        }
        let keys: Vec<Bytes> = operations.iter().map(|operation| operation.key.clone()).collect();
        let mut observer = 0;
        if round == ReadRound::First {
            let set = ReadSet::new(&keys, ranges.iter().map(|it| (&it.range, it.predicate())));
            observer = self.begin_observer(shard, set).ok_or_else(shard_left)?;
        }
        let read = self.replicas.inspect(shard, |replica| {
            let ownership = replica.readable_machine()?.ownership();
            let is_owned = scope.is_none_or(|part| ownership.owns(part))
                && keys.iter().all(|key| ownership.owns_key(key));
            let scans = ranges.iter().filter(|it| !it.is_query()).map(|it| (&it.range, it.seen.keys));
            is_owned
                .then(|| SetRead::new(replica, keys, scans, scope.and_then(|part| ownership.filter(part))))
        });
        let has_gets = operations.iter().any(|operation| matches!(operation.action, Action::Get));
        let detail = if has_gets { Detail::Values } else { Detail::Versions };
        match read.flatten().ok_or_else(part_moved)?.run(as_of, detail).await {
            Ok(content) => Ok(Some((content, observer))),
            Err(Stopped::Postponed(_)) => Ok(None),
            Err(Stopped::Failed(failure)) => Err(failure),
        }
    }

    /// Waits until no write lock covers the reads. Returns false as soon as a further transaction takes one.
    async fn await_writers(&self, reads: Reads<'_>, patience: Duration) -> Result<bool, Failure> {
        let writers = || {
            let writers =
                self.replicas.inspect(reads.shard, |it| Some(reads.writers(it.readable_machine()?)));
            writers.flatten().ok_or_else(shard_left)
        };
        let until = self.runtime.now() + patience;
        let mut current = writers()?;
        let mut polls = 0;
        while !current.is_empty() {
            if self.runtime.now() >= until {
                return Err(Failure::conflict("a transaction has locked a key of the read"));
            }
            polls += 1;
            self.runtime.sleep(POLL.delay(polls)).await;
            let earlier = std::mem::replace(&mut current, writers()?);
            if !current.is_subset(&earlier) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Reads<'_> {
    /// The prepared transactions that write what is read. They may have committed on another shard.
    fn writers(&self, machine: &Machine) -> BTreeSet<TransactionId> {
        let known = machine.transactions();
        let mut writers = BTreeSet::new();
        if known.locks().has_key_locks() {
            writers.extend(self.operations.iter().flat_map(|it| known.locks().holders(&it.key, false)));
            for scanned in self.ranges {
                writers.extend(known.writers_of(&scanned.range, scanned.predicate().as_ref()));
            }
        }
        writers
    }
}
