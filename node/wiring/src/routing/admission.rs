//! Describes each request to the core's governor, and holds it back until the governor admits it.
//!
//! A request passes here when it reaches a core: from a front end, from another node or from another core. A core that
//! only forwards it admits it too, so that overload is rejected where that costs least.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::LARGE_ENTRY_BYTES;
use krita_net::memory::UNMETERED_BYTES;
use krita_node_cluster::hold;
use krita_node_failure::Failure;
use krita_node_features::query::Length;
use krita_node_features::writes::deduplicator::has_only_throttled_retries;
use krita_node_limits::governor::{Kind, Lane, Work};
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::META_SHARD;
use krita_node_request::header::ADDED_BYTES_MAX;
use krita_node_request::queue::layout::{self, Area};
use krita_node_request::range::position::Position;
use krita_node_request::responder::Responder;
use krita_node_request::validated::long_poll::{Round, to_milliseconds};
use krita_node_request::validated::transaction::Transaction;
use krita_node_request::validated::{Action, Condition, KeyOperation, ShardOperation, ShardRequest, Write};
use krita_node_service::range_request::RangeRequest;
use krita_node_shard::handles::ReplicaSet;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;

use crate::event_loop::Core;

/// The cost of a page, and of one shard's part in a transaction or a snapshot, relative to a put.
const PAGE_UNITS: usize = 16;
const SHARD_UNITS: usize = 2;

/// What a scan's pages from all shards cost together on the core that merges them. They must fit into its window at
/// once, or they would not share one bundle per node. Their total size does not grow with their number.
const FAN_OUT_UNITS: usize = 512;

/// A receive also causes a claim and an ack, which the core's window does not hold back.
const RECEIVE_UNITS: usize = 4;

/// While a node catches up, a write of this many keys is paced like a large one.
const BULK_UNITS: usize = 8;

/// The lane of the work that concerns every shard.
const WIDE: Lane = Lane { shard: META_SHARD, kind: Kind::Wide };

/// Where a request has come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Arrival {
    FrontEnd,
    OtherCore,
}

/// Routes a request once the governor has admitted it.
#[inline(always)]
pub(super) fn admit(core: &Rc<Core>, arrival: Arrival, request: ShardRequest, mut responder: Responder) {
    if let Err(held) = hold::admit(&core.meta, &request) {
        return responder.fail(&held);
    }
    if let Some(mut work) = describe(&core.replicas, &request) {
        work.has_begun |= request.forwarded || arrival == Arrival::OtherCore;
        if work.units >= BULK_UNITS
            && work.lane.kind == Kind::Write
            && core.replication.catch_up_pacer.is_pacing()
        {
            work.lane.kind = Kind::LargeWrite;
        }
        match core.governor.try_admit(&work) {
            Some(permit) => responder.hold(permit),
            None => return enqueue_request(core, work, arrival, request, responder),
        }
    }
    start(core, arrival, request, responder);
}

/// Whether the request needs a permit of its leader's core, on whichever path it arrives there.
#[inline]
pub(super) fn is_client_write(request: &ShardRequest) -> bool {
    matches!(request.operation, ShardOperation::Write(_) | ShardOperation::Transact(_))
        && request.tenant != Tenant::default()
        && request.changes_data()
}

/// Serves a page for a key range once the governor has admitted it.
pub(super) fn admit_range(core: &Rc<Core>, request: RangeRequest, timeout: Duration, responder: Responder) {
    let (tenant, lane, has_begun) = match &request {
        // The node's own query is a step of admitted work, such as a commit or a range delete.
        RangeRequest::Query(page) if page.tenant == Tenant::default() => {
            return start_range(core, request, timeout, responder);
        }
        RangeRequest::Query(page) => {
            let kind = match core.query_reader.predict(page) {
                Length::Short => Kind::Query,
                Length::Long => Kind::Report,
            };
            (page.tenant, Lane { kind, ..WIDE }, page.start != Position::Start)
        }
        RangeRequest::Delete(delete) => (delete.tenant, WIDE, !delete.position.is_empty()),
        // Operators must be able to inspect and purge a queue under overload.
        RangeRequest::Queue(_) => return start_range(core, request, timeout, responder),
    };
    let units = if lane.kind == Kind::Report { 1 } else { PAGE_UNITS };
    let work = Work { tenant, lane, units, bytes: 0, has_begun };
    start_when_admitted(core, work, timeout, responder, |core, timeout, responder| {
        start_range(core, request, timeout, responder);
    });
}

/// Serves a receive once the governor has admitted it.
pub(super) fn admit_receive(core: &Rc<Core>, request: v1::ReceiveJobs, tenant: Tenant, responder: Responder) {
    // A receive continues the work of a send. Otherwise a flood of sends would only fill the queue.
    let lane = Lane { kind: Kind::Receive, ..WIDE };
    let work = Work { tenant, lane, units: RECEIVE_UNITS, bytes: 0, has_begun: true };
    let timeout = Duration::from_millis(request.timeout_ms.into());
    start_when_admitted(core, work, timeout, responder, move |core, timeout, responder| {
        let request = v1::ReceiveJobs { timeout_ms: to_milliseconds(timeout), ..request };
        super::queues::receive(core, request, tenant, responder);
    });
}

fn start_when_admitted(
    core: &Rc<Core>,
    work: Work,
    timeout: Duration,
    mut responder: Responder,
    start: impl FnOnce(&Rc<Core>, Duration, Responder) + 'static,
) {
    match core.governor.try_admit(&work) {
        Some(permit) => {
            responder.hold(permit);
            start(core, timeout, responder);
        }
        None => enqueue(core, work, timeout, responder, start),
    }
}

#[inline(always)]
fn start(core: &Rc<Core>, arrival: Arrival, request: ShardRequest, responder: Responder) {
    match arrival {
        Arrival::FrontEnd => core.route(request, responder),
        Arrival::OtherCore => core.submit(request, responder),
    }
}

fn start_range(core: &Rc<Core>, request: RangeRequest, timeout: Duration, responder: Responder) {
    match request {
        RangeRequest::Query(query) => super::queries::serve(core, query, timeout, responder),
        RangeRequest::Queue(request) => super::queues::serve(core, request, timeout, responder),
        RangeRequest::Delete(delete) => super::range_deletes::serve(core, delete, timeout, responder),
    }
}

#[inline(never)]
fn enqueue_request(
    core: &Rc<Core>,
    mut work: Work,
    arrival: Arrival,
    request: ShardRequest,
    responder: Responder,
) {
    // Such a retry only collects the outcome of admitted work, so it must not compete with new writes for the log.
    if work.lane.kind == Kind::LargeWrite
        && core.replicas.inspect(request.shard, |it| has_only_throttled_retries(it, &request)) == Some(true)
    {
        work.lane.kind = Kind::Retry;
        work.has_begun = true;
    }
    // A retry can overtake a write that waits here, and must then not be told that nothing was applied.
    let registrations =
        core.replicas.inspect(request.shard, |it| core.stages.deduplicator.register_request(it, &request));
    enqueue(core, work, request.timeout, responder, move |core, timeout, responder| {
        // The leader proposes the write, or registers it again, before this call returns.
        drop(registrations);
        start(core, arrival, ShardRequest { timeout, ..request }, responder);
    });
}

/// Queues work. `start` gets what remains of the timeout.
fn enqueue(
    core: &Rc<Core>,
    work: Work,
    timeout: Duration,
    mut responder: Responder,
    start: impl FnOnce(&Rc<Core>, Duration, Responder) + 'static,
) {
    let deadline = core.runtime.now() + timeout;
    let weak = Rc::downgrade(core);
    core.governor.enqueue(work, timeout, move |admitted| match (admitted, weak.upgrade()) {
        (Ok(permit), Some(core)) if responder.is_wanted() => {
            responder.hold(permit);
            start(&core, deadline.since(core.runtime.now()), responder);
        }
        (Ok(_), _) => responder.fail(&Failure::deadline()),
        (Err(failure), _) => responder.fail(failure),
    });
}

/// `None`: the request never waits. It is a step of admitted work, or it administers the cluster.
#[inline]
fn describe(replicas: &ReplicaSet, request: &ShardRequest) -> Option<Work> {
    let work = |kind, units, has_begun| Work {
        tenant: request.tenant,
        lane: Lane { shard: request.shard, kind },
        units,
        bytes: request.bytes,
        has_begun,
    };
    let read = if request.consistency == v1::Consistency::Any { Kind::StaleRead } else { Kind::Read };
    let write = if request.bytes >= LARGE_ENTRY_BYTES { Kind::LargeWrite } else { Kind::Write };
    // The node's own request is a step of admitted work. A large one may also have been forwarded without its token.
    let is_large = request.bytes > UNMETERED_BYTES - ADDED_BYTES_MAX;
    if request.tenant == Tenant::default() && !(request.forwarded && is_large) {
        return None;
    }
    Some(match &request.operation {
        ShardOperation::Get { .. } => work(read, 1, false),
        ShardOperation::Scan(scan) if scan.release => return None,
        ShardOperation::Scan(scan) if request.fans_out => {
            let shards = replicas.serving().as_ref()?.cluster.ring().shard_count();
            work(read, (FAN_OUT_UNITS / shards).min(PAGE_UNITS), scan.applied_index != 0)
        }
        ShardOperation::Scan(scan) => work(read, PAGE_UNITS, scan.applied_index != 0),
        ShardOperation::Write(batch) if !batch.changes_data() => work(read, batch.operations.len(), false),
        ShardOperation::Write(Write { operations, .. }) => {
            let is_renewal = operations.iter().all(|it| matches!(it.action, Action::Renew { .. }));
            let kind = if is_renewal { Kind::Essential } else { write };
            work(kind, operations.len(), operations.iter().any(follows_read))
        }
        // A transaction that has a priority has begun. It must not wait here, where its release could overtake it.
        ShardOperation::Lock(lock) if lock.is_release || lock.owner.began_ms != 0 => return None,
        ShardOperation::Lock(lock) => work(Kind::Lock, lock.keys.len(), false),
        ShardOperation::Round(round) => match &**round {
            // The lock stays reserved for the waiter whose turn has come.
            Round::Grant(acquire, _) if acquire.ticket != 0 => work(Kind::Commit, 1, true),
            Round::Grant(..) => work(Kind::Write, 1, false),
            // These are idle, and quotas limit their number.
            Round::Wait(_) | Round::Queue(_) => return None,
        },
        ShardOperation::Settle(_) => work(Kind::Essential, 1, true),
        ShardOperation::Transact(transaction) => {
            let own = work(write, transaction.operations.len(), false);
            describe_transaction(replicas.serving().as_ref()?.cluster.ring(), transaction, own)
        }
        ShardOperation::Snapshot(snapshot) => widen(
            replicas.serving().as_ref()?.cluster.ring(),
            &snapshot.range,
            work(read, SHARD_UNITS, false),
        ),
        ShardOperation::Step(_)
        | ShardOperation::Binding(_)
        | ShardOperation::UniqueClaims(_)
        | ShardOperation::Queue(_)
        | ShardOperation::QuotaUsage
        | ShardOperation::Verify
        | ShardOperation::Index(_)
        | ShardOperation::Transfer(_)
        | ShardOperation::Order(_)
        | ShardOperation::Recover(_)
        | ShardOperation::Backup(_)
        | ShardOperation::MetaRead { .. }
        | ShardOperation::MetaChange(_) => return None,
    })
}

/// `work` describes the transaction as a write to its coordinator's shard.
#[inline(never)]
fn describe_transaction(ring: &ShardRing, transaction: &Transaction, mut work: Work) -> Work {
    let operations = || transaction.operations.iter().map(|(_, operation)| operation);
    let ends_claims =
        || operations().all(|it| layout::parse(&it.key).is_some_and(|key| key.area != Area::Full));
    if transaction.has_jobs() && ends_claims() {
        return Work { lane: Lane { kind: Kind::Commit, ..work.lane }, has_begun: true, ..work };
    }
    if let Some(total) = transaction.counters.total() {
        return widen(ring, &KeyRange { start: total.cells.prefix().clone(), end: total.cells.end() }, work);
    }
    work.has_begun = !transaction.ranges.is_empty() || operations().any(follows_read);
    // A participant never rejects a step, so its lane here is what protects it.
    let participant = operations().map(|it| ring.shard_of(&it.key)).find(|shard| *shard != work.lane.shard);
    if let (Some(shard), Kind::Write) = (participant, work.lane.kind) {
        work.lane = Lane { shard, kind: Kind::Transaction };
        work.units += SHARD_UNITS;
    }
    if transaction.lock_owner.is_some() && work.lane.kind != Kind::LargeWrite {
        work.lane.kind = Kind::Commit;
    }
    transaction.ranges.iter().fold(work, |work, (_, scanned)| widen(ring, &scanned.range, work))
}

/// Moves work to the lane of all shards, unless one shard has all of `range`.
fn widen(ring: &ShardRing, range: &KeyRange, work: Work) -> Work {
    match ring.owner_of(ring.placement().positions(&range.start, &range.end)) {
        Some(_) => work,
        None => Work { lane: WIDE, units: work.units + SHARD_UNITS * ring.shard_count(), ..work },
    }
}

/// Whether the client has read the key before, or holds its lease.
#[inline]
fn follows_read(operation: &KeyOperation) -> bool {
    matches!(operation.condition, Some(Condition::Version(1..)))
        || (matches!(operation.action, Action::Check) && !is_depth_marker(&operation.key))
}

/// Whether the key marks a full queue. The node adds a check of that key to every send, without a read by the client.
fn is_depth_marker(key: &[u8]) -> bool {
    layout::parse(key).is_some_and(|key| key.area == Area::Full)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sending_a_job_does_not_count_as_work_that_has_begun() {
        let check = |key| KeyOperation { key, action: Action::Check, condition: Some(Condition::Version(0)) };
        assert!(!follows_read(&check(layout::Layout::new("jobs", 0).key(Area::Full, ""))));
        assert!(follows_read(&check("absent".into())));
    }
}
