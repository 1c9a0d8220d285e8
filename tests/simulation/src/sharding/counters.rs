//! Scripts for spread counters: what an add costs, what a retry returns after a split has changed its cell, and how
//! the cells expire.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::cells::Cells;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{JobIds, PARTITIONS, partition_of, partition_prefix};
use krita_proto::ring::Ring;
use krita_proto::sharding::SliceNumber;
use krita_proto::spread::SpreadTag;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::join_all;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::transaction::{Commit, Exchange, HotKeys, total_of};
use kritaclient::{Add, AddSpread, BatchOperation, Condition, Error, NewJob, Operation};
use prost::Message as _;

use super::scripted::{self, SLICES, Scripted};
use crate::client::Lane;
use crate::contention::driver::{Driver, Session, send_on};
use crate::cost_counts::entries_and_messages;

const FEES: &str = "fees";
const TIMEOUT_MS: u64 = 10_000;

/// The moved amount, if any, or else the position of the operation that has failed.
type Ended = Result<Option<i64>, usize>;

/// How many payments [`entries_of_payments`] sends at once.
pub const PAYMENTS: u64 = 24;

/// Returns the log entries of concurrent payments inside one hash tag each: with a spread fee, and with one fee key.
///
/// # Panics
/// If a request fails, or the total is wrong.
pub fn entries_of_payments() -> [u64; 2] {
    let mut counts = [0; 2];
    scripted::run(3, |cluster| {
        let addresses = cluster.run.cluster.addresses();
        counts = cluster.call(async move |lane| {
            let entries = async || entries_and_messages(lane.runtime.clone(), addresses.clone()).await.0;
            let pay_all = async |fee: BatchOperation| {
                let before = entries().await;
                // Concurrent payments could share an entry.
                for user in 0..PAYMENTS {
                    pay(lane.sibling(), user, fee.clone()).await;
                }
                entries().await - before
            };
            let spread = BatchOperation::from(AddSpread::new(FEES, 1));
            // The first round wakes the shards.
            pay_all(spread.clone()).await;
            [pay_all(spread).await, pay_all(Add::new(FEES, 1).into()).await]
        });
        assert_eq!(total(cluster), 2 * PAYMENTS.cast_signed());
    });
    counts
}

/// Repeats requests with their ids after a split and after a merge. Each must return its first outcome, and do nothing.
///
/// # Panics
/// If that is not so.
pub fn retries_return_the_first_outcome() {
    scripted::run(3, |cluster| {
        let keys = keys_around_the_cell();
        let delete = |key: &Bytes, version| {
            Operation::Delete { key: key.clone(), condition: Condition::IfVersion(version) }.into()
        };
        let fee = || BatchOperation::from(AddSpread::new(FEES, 5));
        let mut cases = Vec::new();
        for (at, key) in keys.iter().enumerate() {
            cases.push((commit(vec![fee(), delete(key, 0)]), Ok(None)));
            // Each key is the anchor once, so the cell is often between it and the key that fails.
            let rotated = keys[at + 1..].iter().chain(&keys[..=at]);
            let all = rotated.map(|other| delete(other, u64::from(other == key)));
            cases.push((commit([fee()].into_iter().chain(all).collect()), Err(keys.len())));
        }
        let move_total = Exchange::total(FEES.into(), Some(keys[0].slice(..2))).expect("the name is valid");
        cases.extend([(move_total, Ok(Some(40))), (commit(vec![fee(), delete(&keys[0], 0)]), Ok(None))]);

        let ring = Ring::plain(SLICES).with_placement(KeyPlacement::HashTag);
        let cases = cases.into_iter().map(|(exchange, expected)| match exchange.into_wire_in(&ring, || 0) {
            (_, Request::Transact(request)) => (request, expected),
            (_, other) => unreachable!("{other:?} is a transaction"),
        });
        repeat_across_transfers(cluster, cases.collect(), |cluster| assert_eq!(total(cluster), 5));
    });
}

/// Repeats transactions with spread adds, sends and a patch, in which one operation fails. The first copy stores jobs
/// in two partitions of its shard. After the split, one is on another shard, so a retry places its job elsewhere.
///
/// # Panics
/// Unless every copy names the operation that has failed.
pub fn failures_beside_jobs_name_their_operation() {
    scripted::run(3, |cluster| {
        let shard = SliceNumber(1).range(SLICES);
        let broken = Cells::of(b"broken").expect("the name is valid");
        let cell = broken.key(SpreadTag::within(shard).expect("the shard is wide"));
        let put = commit(vec![Operation::put(cell, "text").into()]);
        cluster.call(async |lane| send_on(lane, SLICES, put, TIMEOUT_MS).await).expect("the put succeeds");

        let queue = name_in_eighths("queue", &[1, 6], |name| {
            (0..PARTITIONS).map(|partition| partition_prefix(name, partition)).collect()
        });
        let key_in = |eighth| name_in_eighths("key", &[eighth], |name| vec![name.to_owned().into()]);
        let mut cases = Vec::new();
        // The ends of the shard are the anchors, and the keys lie before, between and after the partitions.
        let (start, end) = (shard.first(), shard.last());
        for (anchor, is_patched) in [(start, false), (end, false), (start, true), (end, true)] {
            let with = |counter: &'static str, last: Kind| {
                let patch = v1::OperationPatch { key: key_in(4), patch: "{}".into(), condition: None };
                let sends = (0..PARTITIONS).map(|partition| Some(send_to(&queue, partition)));
                let write = if is_patched { Kind::Patch(patch) } else { delete(key_in(4), 0) };
                let kinds = [None, Some(write)].into_iter().chain(sends).chain([None, Some(last)]);
                let add =
                    |key: &'static str| v1::OperationAddSpread { key: key.into(), delta: 5, ttl_ms: None };
                v1::Transact {
                    shard: 1,
                    position: Some(anchor),
                    operations: kinds.map(|operation| v1::Operation { operation }).collect(),
                    spread_adds: vec![add(FEES), add(counter)],
                    ..Default::default()
                }
            };
            let last = PARTITIONS as usize + 3;
            for key in [0, 3, 7].map(key_in) {
                let debit =
                    v1::OperationAdd { key: key.clone(), delta: -1, at_least: Some(0), ..Default::default() };
                cases.push((with("tips", delete(key, 1)), Err(last)));
                cases.push((with("tips", Kind::Add(debit)), Err(last)));
            }
            cases.push((with("broken", delete(key_in(0), 0)), Err(last - 1)));
            if (anchor, is_patched) == (end, true) {
                cases.push((with("tips", delete(key_in(0), 0)), Ok(None)));
            }
        }
        repeat_across_transfers(cluster, cases, |cluster| {
            assert_eq!((total(cluster), depth(cluster, queue.clone())), (5, PARTITIONS.into()));
        });
    });
}

/// Returns how many cells result from transactions that have only a spread add and a send.
///
/// # Panics
/// If a request fails.
pub fn cells_of_adds_with_sends() -> u64 {
    let mut cells = 0;
    scripted::run(3, |cluster| {
        cells = cluster.call(async |lane| {
            let mut session =
                Session { lane: lane.sibling(), shard_count: SLICES, hot_keys: HotKeys::default() };
            for number in 0..PAYMENTS {
                let function = async |driver: &mut Driver<'_>| {
                    driver.attempt().add_spread(&AddSpread::new(FEES, 1));
                    driver.attempt().send_job("mail", NewJob::new("paid"), JobIds::new(1, number));
                    Ok(Ok::<_, Infallible>(()))
                };
                let Ok(()) = session.transact(TIMEOUT_MS, function).await.result.expect("it commits");
            }
            let exchange = Exchange::total(FEES.into(), None).expect("the name is valid");
            match send_on(lane, SLICES, exchange, TIMEOUT_MS).await {
                Ok(Response::Transact(reply)) => {
                    v1::OperationCheckRange::decode(reply.results[1].value.clone())
                        .expect("it is a check")
                        .keys
                }
                other => panic!("unexpected response: {other:?}"),
            }
        });
    });
    cells
}

/// Adds to a counter with a TTL and to one without, with any TTL and on every shard, also on a new one.
///
/// # Panics
/// Unless the first add alone sets the deadline of all cells.
pub fn first_add_sets_the_deadline() {
    scripted::run(3, |cluster| {
        let shards = (1..=SLICES).map(|slice| SliceNumber(slice).range(SLICES));
        let anchors: Vec<u64> = shards.flat_map(|shard| [shard.first(), shard.last()]).collect();
        cluster.call(async |lane| {
            add_at(lane, 0, FEES, 1, Some(300_000)).await;
            add_at(lane, 0, "tips", 1, None).await;
        });
        let first = cluster.call(async |lane| deadlines(lane, FEES).await);
        cluster.split(1);
        for (anchor, ttl_ms) in
            anchors.into_iter().zip([Some(1_000), None, Some(900_000)].into_iter().cycle())
        {
            cluster.call(async move |lane| {
                add_at(lane, anchor, FEES, 1, ttl_ms).await;
                add_at(lane, anchor, "tips", 1, ttl_ms).await;
            });
        }
        assert!(first.len() == 1 && first[0] > 0, "{first:?}");
        assert_eq!(cluster.call(async |lane| deadlines(lane, FEES).await), [first[0]; 5]);
        assert_eq!(cluster.call(async |lane| deadlines(lane, "tips").await), [0; 4]);
        assert_eq!(total(cluster), 7);
    });
}

/// Adds from all shards at once, and reads totals, while counters expire.
///
/// # Panics
/// If the cells get several deadlines, or a total lacks some of them.
pub fn counters_expire_whole() {
    scripted::run(3, |cluster| {
        cluster.call(async |lane| {
            let anchors = [1, 2, 3].map(|slice| SliceNumber(slice).range(SLICES).first());
            let mut generations = BTreeSet::new();
            for _ in 0..40 {
                let lanes = anchors.into_iter().chain(anchors).map(|anchor| (lane.sibling(), anchor));
                join_all(lanes.map(async |(mut lane, at)| add_at(&mut lane, at, "hits", 1, Some(150)).await))
                    .await;
                let found = deadlines(lane, "hits").await;
                assert!(found.iter().all(|at_ms| *at_ms > 0 && *at_ms == found[0]), "{found:?}");
                generations.extend(found);
            }
            assert!(generations.len() > 2, "{generations:?}");

            let (mut watched, mut missed) = (0, 0);
            while watched < 20 {
                // No part of these cells adds up to 0.
                for (at, delta) in [(0, 1), (0, 2), (1, 4), (2, -7)] {
                    add_at(lane, anchors[at], FEES, delta, Some(500)).await;
                }
                let Some(&at_ms) = deadlines(lane, FEES).await.first() else {
                    // The query takes a cut, whose rounds reach every node. A lost packet stalls its link for up to
                    // 400 ms, so two of them outlast the counter.
                    missed += 1;
                    assert!(missed <= 2, "counters are gone right after their adds");
                    continue;
                };
                watched += 1;
                let wait_ms = at_ms.saturating_sub(log_time_ms(lane).await + 30);
                lane.runtime.sleep(Duration::from_millis(wait_ms)).await;
                let end = lane.runtime.now() + Duration::from_millis(60);
                while lane.runtime.now() < end {
                    assert_eq!(read_total(lane).await, 0);
                }
                assert_eq!(deadlines(lane, FEES).await, [0; 0]);
            }
        });
    });
}

/// Adds to a spread counter, with the shard of `anchor` as the coordinator.
async fn add_at(lane: &mut Lane, anchor: u64, name: &'static str, delta: i64, ttl_ms: Option<u64>) {
    let request = v1::Transact {
        shard: SliceNumber::at(anchor, SLICES).0,
        position: Some(anchor),
        operations: vec![v1::Operation::default()],
        spread_adds: vec![v1::OperationAddSpread { key: name.into(), delta, ttl_ms }],
        ..Default::default()
    };
    assert_eq!(send(lane, request).await, Ok(None));
}

/// The deadline of each cell; 0 = none.
async fn deadlines(lane: &mut Lane, name: &str) -> Vec<u64> {
    let cells = Cells::of(name.as_bytes()).expect("the name is valid");
    let query = v1::Query { start: cells.prefix().clone(), end: cells.end(), ..Default::default() };
    match lane.read(1, Request::Query(query.into())).await {
        Ok(Response::Query(page)) => {
            page.items.iter().map(|it| it.deadline.map_or(0, |it| it.at_ms)).collect()
        }
        other => panic!("unexpected response: {other:?}"),
    }
}

/// Sends the requests, and repeats them with their ids after a split of the first shard, and after a merge.
fn repeat_across_transfers(
    cluster: &mut Scripted,
    cases: Vec<(v1::Transact, Ended)>,
    check: impl Fn(&mut Scripted),
) {
    let register_until_ms = 25_000 + cluster.call(log_time_ms);
    let repeat_all = |cluster: &mut Scripted, stage: &str| {
        for (session, (request, expected)) in (1..).zip(cases.clone()) {
            let id = v1::RequestId { session, sequence: 1, register_until_ms, ..Default::default() };
            let request = v1::Transact { request_id: Some(id), ..request };
            assert_eq!(
                cluster.call(async move |lane| send(lane, request).await),
                expected,
                "case {session} {stage}"
            );
        }
        check(cluster);
    };
    repeat_all(cluster, "at first");
    let child = cluster.split(1);
    repeat_all(cluster, "after the split");
    cluster.merge(child, 2);
    repeat_all(cluster, "after the merge");
}

/// Finds a name that has one of its `keys` in each of these eighths of the first shard.
fn name_in_eighths(prefix: &str, eighths: &[u64], keys: impl Fn(&str) -> Vec<Bytes>) -> Bytes {
    let width = SliceNumber(1).range(SLICES).last() / 8;
    let fits = |name: &String| {
        let found: Vec<u64> =
            keys(name).iter().map(|key| KeyPlacement::HashTag.position(key) / width).collect();
        eighths.iter().all(|eighth| found.contains(eighth))
    };
    (0..10_000).map(|number| format!("{prefix}{number}")).find(fits).expect("such names are common").into()
}

fn send_to(queue: &Bytes, partition: u32) -> Kind {
    let send = |number| {
        let id = JobIds::new(1, number).next_id();
        v1::Operation {
            operation: Some(Kind::Send(v1::OperationSend { queue: queue.clone(), id, ..Default::default() })),
        }
    };
    let found =
        (0..1_000).map(send).find(|it| matches!(partition_of(it), Some(Ok((_, of))) if of == partition));
    found.and_then(|it| it.operation).expect("the ids cover all partitions")
}

fn delete(key: Bytes, version: u64) -> Kind {
    let condition = v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) };
    Kind::Delete(v1::OperationDelete { key, condition: Some(condition) })
}

fn depth(cluster: &mut Scripted, queue: Bytes) -> u64 {
    let request = Request::ListQueues(v1::ListQueues { queue, ..Default::default() });
    match cluster.call(async |lane| lane.read(1, request).await) {
        Ok(Response::ListQueues(reply)) => reply.queues[0].counts.unwrap_or_default().depth(),
        other => panic!("unexpected response: {other:?}"),
    }
}

/// Eight keys of the first shard, alternately before and after its cell in the ring.
fn keys_around_the_cell() -> Vec<Bytes> {
    let shard = SliceNumber(1).range(SLICES);
    let cell = SpreadTag::within(shard).expect("the shard is wide").position();
    let mut keys = (0..).map(|number| Bytes::from(format!("key{number}")));
    let is_on_side = |key: &Bytes, is_before: bool| {
        let position = KeyPlacement::HashTag.position(key);
        shard.contains(position) && (position < cell) == is_before
    };
    (0..8).filter_map(|at| keys.find(|key| is_on_side(key, at % 2 == 0))).collect()
}

async fn log_time_ms(lane: &mut Lane) -> u64 {
    match lane.read(1, Request::ClusterStatus(v1::ClusterStatus::default())).await {
        Ok(Response::ClusterStatus(status)) => status.log_time_ms,
        other => panic!("unexpected response: {other:?}"),
    }
}

fn commit(operations: Vec<BatchOperation>) -> Exchange {
    let mut commit = Commit::new(Vec::new(), Vec::new(), operations).expect("the operations are valid");
    commit.request(&HotKeys::default())
}

async fn pay(mut lane: Lane, user: u64, fee: BatchOperation) {
    let debit = Add::new(format!("balance/{{{user}}}"), -10).at_least(-1_000);
    let order = Operation::put(format!("order/{{{user}}}"), "paid");
    let payment = commit(vec![fee, debit.into(), order.into()]);
    send_on(&mut lane, SLICES, payment, TIMEOUT_MS).await.expect("the payment commits");
}

fn total(cluster: &mut Scripted) -> i64 {
    cluster.call(read_total)
}

async fn read_total(lane: &mut Lane) -> i64 {
    let exchange = Exchange::total(FEES.into(), None).expect("the name is valid");
    total_of(send_on(lane, SLICES, exchange, TIMEOUT_MS).await, &FEES.into()).expect("the cluster is healthy")
}

async fn send(lane: &mut Lane, request: v1::Transact) -> Ended {
    match lane.read(request.shard, Request::Transact(request)).await {
        Ok(response) => Ok(total_of(Ok(response), &FEES.into()).ok()),
        Err(Error::ConditionFailed { operation, .. } | Error::AddFailed { operation, .. }) => Err(operation),
        Err(error) => panic!("the request fails with {error}"),
    }
}
