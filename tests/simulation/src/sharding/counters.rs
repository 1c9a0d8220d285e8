//! Scripts for spread counters: what an add costs, and what a retry returns after a split has changed its cell.

use bytes::Bytes;
use futures_util::future::join_all;
use krita_node::meta::Setting;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::CLIENT_LEVEL_HASH_RANGES;
use krita_proto::ring::Ring;
use krita_proto::sharding::SliceNumber;
use krita_proto::spread::SpreadTag;
use krita_proto::v1;
use kritaclient::core::transaction::{Commit, Exchange, HotKeys, total_of};
use kritaclient::core::wire;
use kritaclient::{Add, AddSpread, BatchOperation, Condition, Error, Operation};

use super::scripted::{self, SLICES, Scripted};
use super::set;
use crate::client::Lane;
use crate::contention::driver::send_on;
use crate::cost_counts::entries_and_messages;

const FEES: &str = "fees";
const TIMEOUT_MS: u64 = 10_000;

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
                join_all((0..PAYMENTS).map(|user| pay(lane.sibling(), user, fee.clone()))).await;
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
        cluster.call(async |lane| set(lane, Setting::ClientLevelMin, CLIENT_LEVEL_HASH_RANGES.into()).await);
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

        let register_until_ms = 25_000 + cluster.call(log_time_ms);
        let repeat_all = |cluster: &mut Scripted| {
            for (session, (exchange, expected)) in (1..).zip(cases.clone()) {
                let id = v1::RequestId { session, sequence: 1, register_until_ms, ..Default::default() };
                assert_eq!(cluster.call(async move |lane| send_as(lane, id, exchange).await), expected);
            }
            assert_eq!(total(cluster), 5);
        };
        repeat_all(cluster);
        let child = cluster.split(1);
        repeat_all(cluster);
        cluster.merge(child, 2);
        repeat_all(cluster);
    });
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
    match lane.read_wire(1, wire::Request::ClusterStatus(v1::ClusterStatus::default())).await {
        Ok(wire::Response::ClusterStatus(status)) => status.log_time_ms,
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
    cluster.call(async |lane| {
        let exchange = Exchange::total(FEES.into(), None).expect("the name is valid");
        total_of(send_on(lane, SLICES, exchange, TIMEOUT_MS).await, &FEES.into())
            .expect("the cluster is healthy")
    })
}

/// Returns the moved amount, if any, or else the position of the failed condition.
async fn send_as(lane: &mut Lane, id: v1::RequestId, exchange: Exchange) -> Result<Option<i64>, usize> {
    let ring = Ring::plain(SLICES).with_placement(KeyPlacement::HashTag);
    let (slice, wire::Request::Transact(request)) = exchange.into_wire_in(&ring, || 0) else {
        unreachable!("it is a transaction");
    };
    let request = wire::Request::Transact(v1::Transact { request_id: Some(id), ..request });
    match lane.read_wire(slice, request).await {
        Ok(response) => Ok(total_of(Ok(response.into_released()), &FEES.into()).ok()),
        Err(Error::ConditionFailed { operation, .. }) => Err(operation),
        Err(error) => panic!("the request fails with {error}"),
    }
}
