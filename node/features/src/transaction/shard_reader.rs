//! Checks a transaction's ranges without locks, so that a scan or a query and its writes commit in one entry.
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

use std::rc::Rc;

use krita_node_machine::command::predicate::Predicate;
use krita_node_request::validated::transaction::ScannedRange;
use krita_node_shard::handles::ReplicaSet;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::read_sets::{ReadSet, SetContent, SetRead, has_unapplied_write};
use krita_proto::ring::HashRange;
use krita_proto::routing::RangeDigest;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime};

use crate::transaction::prepare::AttemptError;

/// The decision reads the clock again, a little later than the check.
const EXPIRY_MARGIN_MS: u64 = 50;

pub struct ShardReader {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
}

/// What a transaction reads on one shard.
#[derive(Clone, Copy)]
pub(super) struct Reads<'a> {
    pub(super) shard: ShardNumber,
    /// The part of the ring in which `ranges` are read; `None` without ranges.
    pub(super) scope: Option<HashRange>,
    pub(super) ranges: &'a [ScannedRange],
    pub(super) deadline: Instant,
}

impl ShardReader {
    pub(crate) fn new(runtime: Runtime, replicas: Rc<ReplicaSet>) -> Self {
        Self { runtime, replicas }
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
        let set = ReadSet::new(ranges.iter().enumerate().map(|(index, it)| (&it.range, predicate_of(index))));
        let is_settled =
            || self.replicas.inspect(shard, |it| self.is_settled(it, ranges, &set)) == Some(true);
        if !is_settled() && (self.replicas.await_proposals(shard, deadline).await.is_err() || !is_settled()) {
            return Ok(None);
        }
        let Some(observer) = self.begin_observer(shard, set.clone()) else { return Ok(None) };
        let checked = check_queries.await;
        let read = self.read(reads).await;
        let is_unchanged = self.end_observer(shard, observer) && is_settled();
        checked?;
        let Some(content) = read else { return Ok(None) };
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

    /// Digests the scans, linearizably. It ignores write locks: the caller finds them, or their writes, afterwards.
    async fn read(&self, Reads { shard, scope, ranges, deadline }: Reads<'_>) -> Option<SetContent> {
        let confirmed = self.replicas.with_replica(shard, |replica| {
            replica.reads().confirm_reads(
                self.runtime.now(),
                deadline,
                &[],
                ranges.iter().map(|it| &it.range),
            )
        });
        let as_of = confirmed?.await.ok()?.ok()?;
        let read = self.replicas.inspect(shard, |replica| {
            let ownership = replica.readable_machine()?.ownership();
            let scans = ranges.iter().filter(|it| !it.is_query()).map(|it| (&it.range, it.seen.keys));
            let is_owned = scope.is_none_or(|part| ownership.owns(part));
            is_owned.then(|| SetRead::new(replica, scans, scope.and_then(|part| ownership.filter(part))))
        });
        read??.run(as_of).await.ok()
    }
}
