//! The cases of a queue's jobs, settings and maintenance.

use std::time::Duration;

use bytes::Bytes;
use krita_node_request::queue::layout::{self, Area, Layout};
use krita_proto::queue::START_CURSOR;
use krita_proto::v1;
use krita_proto::v1::change_queue::Change;
use krita_proto::v1::operation::Operation;
use kritaclient::ErrorCode;
use kritaclient::protocol::message::{Request, Response};
use prost::Message as _;

use super::tap::Fault;
use super::world::{HOUR_MS, World, transaction};

pub(super) const QUEUE: &str = "jobs";

/// The two ways in which a partition stores a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Job {
    /// It stays under one key, and a lease claims it.
    Plain,
    /// It moves from key to key. Each such job has a group of its own.
    Grouped,
}

pub(super) async fn run(world: &mut World) {
    for kind in [Job::Plain, Job::Grouped] {
        jobs(world, kind).await;
        maintenance(world, kind).await;
        change(world, purge(v1::PurgeScope::Jobs)).await;
    }
    settings(world).await;
    assert!(world.held_jobs >= 6, "only {} sends have spanned a purge or a redrive", world.held_jobs);
    change(world, purge(v1::PurgeScope::Jobs)).await;
}

async fn jobs(world: &mut World, kind: Job) {
    world.arm();
    send(world, kind).await;
    world.disarm();
    let receipt = receive(world).await;
    let has_lease = world.keys().await.iter().any(|key| key.contains("/lease/"));
    assert_eq!(has_lease, kind == Job::Plain);
    world.arm();
    world.transact(vec![Operation::Ack(v1::OperationAck { queue: QUEUE.into(), receipt })]).await;
    world.deliver("send and ack").await;

    send(world, kind).await;
    world.arm();
    let receipt = receive(world).await;
    world.disarm();
    send(world, kind).await;
    world.deliver("receive").await;

    let extend =
        |visibility_ms| v1::OperationExtend { queue: QUEUE.into(), receipt: receipt.clone(), visibility_ms };
    world.arm();
    world.transact(vec![Operation::Extend(extend(HOUR_MS))]).await;
    world.disarm();
    world.transact(vec![Operation::Extend(extend(2 * HOUR_MS))]).await;
    world.deliver("extend").await;

    world.arm();
    nack(world, receipt, v1::NackAction::Release).await;
    world.disarm();
    let receipt = receive(world).await;
    world.deliver("nack").await;

    // Nodes and the TypeScript client release jobs without a request id, so the receipt alone must stop the copy.
    let action = v1::NackAction::Release as i32;
    let release = v1::OperationNack { queue: QUEUE.into(), receipt, action, ..Default::default() };
    let release = transaction(vec![Operation::Nack(release)]);
    world.tap.arm(Some(Fault::Hold));
    world.lane.read(release.shard, Request::Transact(release)).await.expect("the job is claimed");
    world.disarm();
    receive(world).await;
    world.deliver("release").await;
}

async fn maintenance(world: &mut World, kind: Job) {
    let add_dead_letter = async |world: &mut World| {
        send(world, kind).await;
        let receipt = receive(world).await;
        nack(world, receipt, v1::NackAction::DeadLetter).await;
    };
    for maintenance in [Change::Redrive(v1::QueueRedrive::default()), purge(v1::PurgeScope::DeadLetters)] {
        add_dead_letter(world).await;
        world.arm();
        change(world, maintenance).await;
        world.disarm();
        add_dead_letter(world).await;
        world.deliver("redrive or purge of dead letters").await;
    }
    for scope in [v1::PurgeScope::Jobs, v1::PurgeScope::Queue] {
        world.arm();
        change(world, purge(scope)).await;
        world.disarm();
        send(world, kind).await;
        world.deliver("purge").await;
    }
}

async fn settings(world: &mut World) {
    let configure = |attempts| {
        Change::Configure(v1::QueueSettings { max_attempts: Some(attempts), ..Default::default() })
    };
    // The deletion returns the settings to what the call has found: none.
    for later in [purge(v1::PurgeScope::Queue), configure(4)] {
        world.arm();
        assert_eq!(change(world, configure(3)).await.settings.and_then(|it| it.max_attempts), Some(3));
        world.disarm();
        change(world, later).await;
        world.deliver("configure").await;
    }
    world.arm();
    change(world, purge(v1::PurgeScope::Queue)).await;
    world.disarm();
    let unchanged = change(world, Change::Configure(v1::QueueSettings::default())).await;
    assert_eq!(
        unchanged.settings,
        Some(v1::QueueSettings::DEFAULTS),
        "the deletion has removed the settings"
    );
    change(world, configure(6)).await;
    world.deliver("deletion of a queue").await;
}

pub(super) fn send_operation(world: &World, kind: Job) -> Operation {
    let id = format!("{:016x}{:016x}", world.lane.random.next(), world.lane.random.next());
    let group = if kind == Job::Grouped { id.clone() } else { String::new() };
    Operation::Send(v1::OperationSend { queue: QUEUE.into(), id, group, ..Default::default() })
}

pub(super) async fn send(world: &mut World, kind: Job) {
    world.transact(vec![send_operation(world, kind)]).await;
    // The partition takes the job in after a moment.
    world.runtime.sleep(Duration::from_millis(300)).await;
}

/// Claims a job as a `Receiver` does: a poll without a response is withdrawn, and replaced by a new one.
async fn receive(world: &mut World) -> String {
    for _ in 0..10 {
        let (queue, receive_id) = (QUEUE.into(), world.lane.random.next().max(1));
        let request = v1::ReceiveJobs { queue, visibility_ms: HOUR_MS, receive_id, ..Default::default() };
        match world.lane.read(1, Request::ReceiveJobs(request)).await {
            Ok(Response::ReceiveJobs(reply)) if !reply.jobs.is_empty() => {
                return reply.jobs[0].receipt.clone();
            }
            Ok(_) => world.runtime.sleep(Duration::from_millis(100)).await,
            Err(error) => {
                assert_eq!(error.code(), ErrorCode::UnknownOutcome, "{error}");
                let withdrawal =
                    v1::ChangeQueue { queue: QUEUE.into(), withdraw: receive_id, ..Default::default() };
                world.arm();
                world.call(Request::ChangeQueue(withdrawal)).await;
                world.disarm();
            }
        }
    }
    panic!("the queue has no job");
}

async fn nack(world: &mut World, receipt: String, action: v1::NackAction) {
    let nack =
        v1::OperationNack { queue: QUEUE.into(), receipt, action: action as i32, ..Default::default() };
    world.transact(vec![Operation::Nack(nack)]).await;
}

/// The keys of the leases whose jobs are all gone. They claim nothing, and their partition deletes them after a while.
pub(super) fn spent_leases(items: &[v1::ScanItem]) -> Vec<Bytes> {
    let keys_if_spent = |record: &v1::ScanItem| {
        let parsed = layout::parse(&record.key).filter(|parsed| parsed.area == Area::Lease)?;
        let (layout, slot) = (Layout::of_prefix(parsed.prefix)?, u16::from_str_radix(parsed.item, 16).ok()?);
        let lease = v1::QueueLease::decode(record.value.clone()).expect("a lease is valid");
        assert!(!lease.jobs.is_empty(), "a lease names its jobs");
        let exists = |job: &v1::LeasedJob| items.iter().any(|item| item.key == layout.sent_key(job.name));
        (!lease.jobs.iter().any(exists)).then(|| [record.key.clone(), layout.lease_timer(slot)])
    };
    items.iter().filter_map(keys_if_spent).flatten().collect()
}

pub(super) fn purge(scope: v1::PurgeScope) -> Change {
    Change::Purge(v1::QueuePurge { scope: scope as i32 })
}

/// Follows the cursors of a change, as the client library does.
async fn change(world: &mut World, change: Change) -> v1::ChangeQueueReply {
    let (queue, cursor) = (QUEUE.into(), START_CURSOR.to_owned());
    let mut request =
        v1::ChangeQueue { queue, change: Some(change), cursor, cursor_first: true, ..Default::default() };
    for _ in 0..10 {
        match world.call(Request::ChangeQueue(request.clone())).await {
            Response::ChangeQueue(reply) if reply.more => request.cursor = reply.cursor,
            Response::ChangeQueue(reply) => return reply,
            other => panic!("unexpected response: {other:?}"),
        }
    }
    panic!("{request:?} does not end");
}
