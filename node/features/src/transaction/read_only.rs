//! Runs atomic reads, and validates read-only transactions, without locks or log entries. Runs on the coordinator.
//!
//! It reads all keys, ranges and queries once, and the leaders' [proofs](krita_proto::marks) show that they had that
//! state at one instant during the request. A read that keeps losing races with writers uses the core's
//! [shared snapshot](super::snapshot_reads), which cannot lose one. Some results need less:
//!
//! - One batch reads the keys of a single shard atomically.
//! - A transaction is **stable** if it only expects versions of existing keys. The client has seen those before its
//!   request, and a key never returns to a version. So any linearizable read proves the state at the request's arrival.
//! - A failed condition needs no common instant: one linearizable read shows it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_request::metrics::ReadBy;
use krita_node_request::rejection::condition_failed;
use krita_node_request::validated::transaction::Transaction;
use krita_node_request::validated::{Condition, KeyOperationExt as _};
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::marks::ATTEMPTS_MAX;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use crate::transaction::attempt::{Attempt, AttemptResult};
use crate::transaction::gets::get_all;
use crate::transaction::host::{CoordinatorHost, timeout_ms};
use crate::transaction::prepare::AttemptError;
use crate::transaction::query_checks::check_ranges;
use crate::transaction::snapshot_reads::Snapshot;
use crate::transaction::wire::{STEP_TIMEOUT, fan_out};

/// An upper bound on the bytes that a result takes in a response, besides its value.
const RESULT_BYTES_MAX: usize = 48;

/// The state that a read sees.
pub(super) enum Source<H: CoordinatorHost> {
    /// Each shard, as it is when it answers.
    Current,
    /// The same, and the proof of each answer so far.
    Proving(RefCell<Vec<Option<v1::ReadProof>>>),
    Snapshot(Rc<Snapshot<H>>),
}

impl<H: CoordinatorHost> Source<H> {
    /// Reads a page of a query.
    pub(super) async fn query(&self, host: &H, mut query: v1::Query) -> Result<v1::QueryReply, Failure> {
        (query.prove, query.auto_snapshot, query.snapshot) = (false, false, None);
        query.set_consistency(v1::Consistency::Linearizable);
        match self {
            Self::Current => query.set_consistency(v1::Consistency::PerKey),
            Self::Proving(_) => query.prove = true,
            Self::Snapshot(snapshot) => query.snapshot = Some(snapshot.reply().clone()),
        }
        let page = host.query(&query).await?;
        if page.proofs.is_empty() {
            self.observe(None);
        }
        page.proofs.iter().for_each(|proof| self.observe(Some(*proof)));
        if page.stale { Err(unconfirmed()) } else { Ok(page) }
    }

    /// Whether each answer so far is linearizable. A leader that sends no proof has waited for the prepared writes.
    fn is_linearizable(&self) -> bool {
        !matches!(self, Self::Proving(proofs) if proofs.borrow().iter().flatten().any(|proof| proof.unsettled))
    }

    fn observe(&self, proof: Option<v1::ReadProof>) {
        if let Self::Proving(proofs) = self {
            proofs.borrow_mut().push(proof);
        }
    }
}

/// Whether the transaction needs no log entry. A client that validates in a session expects the session to record it.
pub(super) fn is_eligible(transaction: &Transaction) -> bool {
    transaction.is_atomic_read()
        || (!transaction.changes_data()
            && !transaction.request.is_recorded()
            && transaction.standby_epoch == 0)
}

/// Runs an attempt of an [eligible](is_eligible) transaction.
pub(super) async fn run<H: CoordinatorHost>(attempt: &Attempt<'_, H>) -> AttemptResult {
    let Attempt { host, request, ring, outages, .. } = *attempt;
    let Transaction { operations, ranges, lock_owner, from_snapshot, .. } = &request.transaction;
    let of_keys = operations.iter().map(|(_, it)| HashRange::at(ring.position(&it.key)));
    let of_ranges = ranges.iter().map(|(_, it)| ring.placement().positions(&it.range.start, &it.range.end));
    let needed: Vec<HashRange> = of_keys.chain(of_ranges).collect();
    let shards = shards_of(ring, &needed);
    outages.check(attempt, shards.iter().copied()).await?;
    request.stages.enter("read");
    let read = async |source: &Source<H>| {
        let both = try_join(read_keys(attempt, source), check_ranges(host, request, source));
        both.await.map(|(results, ())| results)
    };
    // A plain batch would stop the adds in escrow.
    let is_one_batch = shards.len() == 1 && ranges.is_empty() && !from_snapshot && !meets_escrow(attempt);
    let mut plain = None;
    if is_one_batch && omits_values(attempt) {
        // Only a batch with a proof omits values. Unlike a plain one, it may not outlast the prepared writes.
        let source = Source::Proving(RefCell::default());
        let answer = read(&source).await;
        plain = source.is_linearizable().then_some(answer);
    }
    if is_one_batch && plain.is_none() {
        plain = Some(read(&Source::Current).await);
    }
    let result = match plain.filter(|result| !is_invalid(result)) {
        Some(result) => result,
        None => at_one_instant(attempt, &needed, read).await,
    };
    if let Err(error @ AttemptError::Retry(_)) = &result {
        outages.observe(host, shards.into_iter().filter(|shard| *shard != request.shard), error);
    } else if let Some(owner) = *lock_owner {
        attempt.release_advisory_locks(owner, shards.into_iter());
    }
    result
}

/// Returns a result of `read` that held at one instant during this call. `needed` are the positions that it reads.
pub(super) async fn at_one_instant<H: CoordinatorHost, T>(
    attempt: &Attempt<'_, H>,
    needed: &[HashRange],
    read: impl AsyncFn(&Source<H>) -> Result<T, AttemptError>,
) -> Result<T, AttemptError> {
    let Attempt { host, request, ring, marks, snapshots, .. } = *attempt;
    let attempts = if request.transaction.from_snapshot { 0 } else { ATTEMPTS_MAX };
    for number in 0..attempts {
        let mut proving = marks.borrow().begin(shards_of(ring, needed));
        let source = Source::Proving(RefCell::default());
        let result = read(&source).await;
        let is_linearizable = source.is_linearizable();
        let Source::Proving(proofs) = source else { unreachable!("a read does not change its source") };
        proofs.into_inner().into_iter().for_each(|proof| proving.observe(proof));
        marks.borrow_mut().remember(&proving);
        let is_valid = match &result {
            _ if is_invalid(&result) => break,
            Ok(_) if is_stable(&request.transaction) => is_linearizable,
            Err(AttemptError::Rejected(it)) if it.code == ErrorCode::ConditionFailed => is_linearizable,
            Ok(_) | Err(AttemptError::Rejected(_)) => proving.is_consistent(),
            Err(_) => return result,
        };
        if is_valid {
            tracing::trace!(name: events::READ_PROVED, "proved a read of the leaders");
            host.metrics().queries.count_read(ReadBy::attempt(number));
            return result;
        }
    }
    let snapshot = snapshots.share(needed, request.deadline).await.map_err(AttemptError::Retry)?;
    tracing::trace!(name: events::READ_FROM_SNAPSHOT, "reading from a snapshot");
    host.metrics().queries.count_read(ReadBy::Snapshot);
    read(&Source::Snapshot(snapshot)).await
}

/// Reads the transaction's keys, and checks their conditions. Only an atomic read has results.
async fn read_keys<H: CoordinatorHost>(attempt: &Attempt<'_, H>, source: &Source<H>) -> AttemptResult {
    let Attempt { host, request, ring, .. } = *attempt;
    let operations = &request.transaction.operations;
    let keys: Vec<&Bytes> = operations.iter().map(|(_, operation)| &operation.key).collect();
    let left = request.deadline.since(host.now());
    let confirmed = |reply: v1::BatchReply| if reply.stale { Err(unconfirmed()) } else { Ok(reply.results) };
    let found = match source {
        Source::Current => {
            let template = v1::Batch { timeout_ms: timeout_ms(left), ..Default::default() };
            let send = |batch: v1::Batch| async move { host.get(&batch).await };
            get_all(ring, &keys, template, send).await.and_then(confirmed)
        }
        Source::Proving(_) => {
            let timeout_ms = timeout_ms(left.min(STEP_TIMEOUT));
            let template = v1::Batch { timeout_ms, prove: true, ..Default::default() };
            let omits_values = omits_values(attempt);
            let send = |mut batch: v1::Batch| async move {
                for get in batch.operations.iter_mut().filter(|_| omits_values) {
                    let key = get.key().expect("a get has a key").clone();
                    get.operation = Some(Wire::Check(v1::OperationCheck { key, condition: None }));
                }
                fan_out(host, batch, Tenant::default()).await.inspect(|reply| source.observe(reply.proof))
            };
            get_all(ring, &keys, template, send).await.and_then(confirmed)
        }
        Source::Snapshot(snapshot) => {
            let bytes_max = ENTRY_BYTES_MAX - RESULT_BYTES_MAX * keys.len();
            snapshot.read(operations.iter().map(|(_, it)| it), bytes_max, request.deadline).await
        }
    };
    let found = found.map_err(|failure| match failure.code {
        ErrorCode::InvalidArgument => AttemptError::Fatal(failure),
        ErrorCode::RangeMoved => AttemptError::Retry(Failure::not_owner()),
        _ if failure.contended => AttemptError::Retry(failure),
        _ => AttemptError::Retry(failure.retryable(format!("cannot read the keys: {}", failure.message))),
    })?;
    for ((position, operation), key) in operations.iter().zip(&found) {
        if operation.condition.as_ref().is_some_and(|condition| !holds(condition, key)) {
            return Err(AttemptError::Rejected(condition_failed(*position, key.version)));
        }
    }
    Ok(if request.transaction.is_atomic_read() { found } else { Vec::new() })
}

/// Whether the leaders can answer with versions alone. One of 0.4.0 would reject that request.
fn omits_values<H: CoordinatorHost>(attempt: &Attempt<'_, H>) -> bool {
    attempt.host.feature() >= Feature::ConsistentReads.version()
        && !attempt.request.transaction.operations.iter().any(|(_, operation)| operation.needs_value())
}

fn holds(condition: &Condition, key: &v1::OperationResult) -> bool {
    match condition {
        Condition::Version(version) | Condition::Unchanged(version) => key.version == *version,
        Condition::NotVersion(version) => key.version != *version,
        Condition::Present => key.existed,
        Condition::Value(value) => key.existed && key.value == *value,
        Condition::VersionIn(versions) => versions.contains(&key.version),
        Condition::VersionNotIn(versions) => !versions.contains(&key.version),
    }
}

fn is_stable(Transaction { operations, ranges, counters, .. }: &Transaction) -> bool {
    counters.total().is_none()
        && ranges.is_empty()
        && operations.iter().all(|(_, it)| matches!(it.condition, Some(Condition::Version(1..))))
}

/// The values may be too large for a batch. A snapshot omits those that no check needs, or else reports the same error.
fn is_invalid<T>(result: &Result<T, AttemptError>) -> bool {
    matches!(result, Err(AttemptError::Fatal(failure)) if failure.code == ErrorCode::InvalidArgument)
}

/// Whether one of the keys has adds in escrow on the coordinator's shard.
fn meets_escrow<H: CoordinatorHost>(attempt: &Attempt<'_, H>) -> bool {
    let mut keys = attempt.request.transaction.operations.iter().map(|(_, operation)| &operation.key);
    let has_adds = attempt
        .host
        .inspect(attempt.request.shard, |shard| keys.any(|key| shard.machine().escrow().has_account(key)));
    has_adds == Some(true)
}

fn shards_of(ring: &ShardRing, positions: &[HashRange]) -> BTreeSet<ShardNumber> {
    positions.iter().flat_map(|range| ring.parts(*range)).map(|(shard, _)| shard).collect_tree()
}

fn unconfirmed() -> Failure {
    Failure::unavailable("no quorum confirmed the read of a shard")
}
