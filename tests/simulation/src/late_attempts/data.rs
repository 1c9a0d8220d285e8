//! The cases of writes, counters, leases and range deletes.

use bytes::Bytes;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use krita_tests::data::key_on;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::query::RangeDelete;
use kritaclient::{ErrorCode, KeyPlacement};
use prost::Message as _;

use super::SHARDS;
use super::tap::Fault;
use super::world::{HOUR_MS, World, slice_of, transaction};

const TTL_MS: u64 = HOUR_MS as u64;

pub(super) async fn run(world: &mut World) {
    world.arm();
    world.put("put", "first").await;
    world.disarm();
    world.put("put", "second").await;
    world.deliver("put").await;

    world.arm();
    world.delete("put").await;
    world.disarm();
    world.put("put", "third").await;
    world.deliver("delete").await;

    operations(world).await;
    refusals(world).await;
    spread_counter(world).await;
    bundle(world).await;
    leases(world).await;
    range_delete(world).await;
}

/// All operations on keys: in a batch on one shard, and in a transaction on both.
async fn operations(world: &mut World) {
    for shards in [1, SHARDS] {
        let key =
            |number: u32| key_on(&format!("operations{shards}/{number}/"), 1 + number % shards, SHARDS, 0);
        let overwrite = || {
            let put = |number| v1::OperationPut { key: key(number), value: "1".into(), condition: None };
            (0..5).map(put).map(Operation::Put).collect()
        };
        world.transact(overwrite()).await;
        let expiry = Some(v1::Expiry { expiry: Some(v1::expiry::Expiry::TtlMs(TTL_MS)) });
        let patch = Bytes::from_static(br#"{"a":1}"#);
        let operations = vec![
            Operation::Put(v1::OperationPut { key: key(0), value: "2".into(), condition: None }),
            Operation::Delete(v1::OperationDelete { key: key(1), condition: None }),
            Operation::Add(v1::OperationAdd { key: key(2), delta: 1, ..Default::default() }),
            Operation::PutExpiring(v1::OperationPutExpiring { key: key(3), expiry, ..Default::default() }),
            Operation::Touch(v1::OperationTouch { key: key(4), ttl_ms: Some(TTL_MS), ..Default::default() }),
            Operation::Patch(v1::OperationPatch { key: key(5), patch: patch.clone(), condition: None }),
            Operation::PatchExtended(v1::OperationPatchExtended { key: key(6), patch, ..Default::default() }),
        ];
        world.arm();
        match shards {
            1 => drop(world.write(&key(0), Request::Batch(batch(operations))).await),
            _ => world.transact(operations).await,
        }
        world.disarm();
        world.transact(overwrite()).await;
        world.deliver("operations").await;
    }
}

/// A transaction that fails its condition runs again, and so its call can succeed. The failed commit must not be
/// applied once the condition holds.
async fn refusals(world: &mut World) {
    use v1::condition::Condition::IfVersion;
    for shards in [1, SHARDS] {
        let (guard, other) = (key_on("guard", shards, SHARDS, 0), key_on("guarded", 1, SHARDS, 0));
        world.put(guard.clone(), "taken").await;
        let put = |key: &Bytes, condition| {
            Operation::Put(v1::OperationPut { key: key.clone(), value: "late".into(), condition })
        };
        let if_absent = Some(v1::Condition { condition: Some(IfVersion(0)) });
        let commit = transaction(vec![put(&other, None), put(&guard, if_absent)]);
        world.tap.arm(Some(Fault::Hold));
        let refused = world.try_write(&other, Request::Transact(commit)).await;
        assert_eq!(refused.map_err(|error| error.code()), Err(ErrorCode::ConditionFailed));
        world.disarm();
        world.delete_outside_session(guard).await;
        world.deliver("failed commit").await;
    }
}

async fn spread_counter(world: &mut World) {
    const COUNTER: Bytes = Bytes::from_static(b"fees");
    let account = |slice: u32| key_on("account", slice, SHARDS, 0);
    // The add gets the cell on the shard of the put.
    let add = async |world: &mut World, slice: u32, delta: i64| {
        let key = key_on("payment", slice, SHARDS, 0);
        let put = Operation::Put(v1::OperationPut { key: key.clone(), ..Default::default() });
        let mut commit = transaction(vec![put]);
        commit.operations.push(v1::Operation::default());
        commit.spread_adds.push(v1::OperationAddSpread { key: COUNTER, delta, ttl_ms: None });
        world.write(&key, Request::Transact(commit)).await;
    };
    let move_total = async |world: &mut World, to: Bytes| {
        let total = Some(v1::CounterTotal { key: COUNTER, move_to: Some(to.clone()) });
        let (shard, position) = (slice_of(&to), Some(KeyPlacement::HashTag.position(&to)));
        let request = v1::Transact { shard, position, total, ..Default::default() };
        match world.write(&to, Request::Transact(request)).await {
            Response::Transact(reply) => reply.results[0].value.clone(),
            other => panic!("unexpected response: {other:?}"),
        }
    };
    // The second move finds nothing, and must not move later adds either.
    for slice in 1..=SHARDS {
        world.arm();
        add(world, slice, slice.into()).await;
    }
    for expected in ["3", "0"] {
        world.arm();
        assert_eq!(move_total(world, account(1)).await, expected);
    }
    world.disarm();
    add(world, 2, 10).await;
    world.deliver("spread adds and moves").await;
    assert_eq!(move_total(world, account(2)).await, "10");
    // The mass deliveries must find a total to move.
    add(world, 1, 100).await;
}

/// A batch on the first slice.
fn batch(operations: Vec<Operation>) -> v1::Batch {
    let operations = operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
    v1::Batch { shard: 1, operations, ..Default::default() }
}

async fn bundle(world: &mut World) {
    let key = key_on("bundle", 1, SHARDS, 0);
    let (session, register_until_ms) = (world.lane.random.next().max(1), world.lane.log_time_ms() + 20_000);
    let request_id = Some(v1::RequestId { session, sequence: 1, register_until_ms, ..Default::default() });
    let put = Operation::Put(v1::OperationPut { key: key.clone(), ..Default::default() });
    let body = v1::Batch { request_id, ..batch(vec![put]) }.encode_to_vec().into();
    let requests = vec![v1::BundlePart { kind: FrameKind::Batch as u32, body, request: 0 }];
    world.arm();
    let response = world.call(Request::Bundle(v1::Bundle { requests, ..Default::default() })).await;
    assert!(
        matches!(&response, Response::Bundle(reply) if reply.responses[0].kind == FrameKind::BatchReply as u32),
        "{response:?}"
    );
    world.disarm();
    world.delete(key).await;
    world.deliver("bundle").await;
}

async fn leases(world: &mut World) {
    const KEY: &str = "lease";
    let acquire = async |world: &mut World, wait_ms: u32| {
        let acquire = v1::Acquire { key: KEY.into(), ttl_ms: TTL_MS, wait_ms, ..Default::default() };
        match world.write(KEY.as_bytes(), Request::Acquire(acquire)).await {
            Response::Acquire(reply) => reply.acquired.then_some(reply.version),
            other => panic!("unexpected response: {other:?}"),
        }
    };
    let release = async |world: &mut World, version: u64| {
        let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
        let delete = v1::Delete { key: KEY.into(), condition, ..Default::default() };
        world.write(KEY.as_bytes(), Request::Delete(delete)).await;
    };
    // Copies of an acquire race in several ways, so every seed tries each fault twice.
    for wait_ms in [0, 0, 0, 50, 50, 50] {
        world.arm();
        let version = acquire(world, wait_ms).await.expect("the lease is free");
        world.disarm();
        release(world, version).await;
    }
    world.deliver("acquire").await;

    let version = acquire(world, 0).await.expect("the lease is free");
    world.arm();
    let renew = Operation::Renew(v1::OperationRenew { key: KEY.into(), version, ttl_ms: TTL_MS });
    let renewal = v1::Batch { shard: slice_of(KEY.as_bytes()), ..batch(vec![renew]) };
    world.write(KEY.as_bytes(), Request::Batch(renewal)).await;
    release(world, version).await;
    world.disarm();
    let version = acquire(world, 0).await.expect("the lease is free");
    world.deliver("renew and release").await;

    // The call ends as "not acquired" while an attempt is on its way. No later write shares the session, so only the
    // settlement stops that attempt.
    world.tap.arm(Some(Fault::Hold));
    assert_eq!(acquire(world, 0).await, None);
    world.disarm();
    world.release_outside_session(KEY, version).await;
    world.deliver(&format!("acquire behind version {version}")).await;
}

async fn range_delete(world: &mut World) {
    let fill = async |world: &mut World| {
        for shard in 1..=SHARDS {
            world.put(key_on("range/", shard, SHARDS, 0), "value").await;
        }
    };
    fill(world).await;
    world.arm();
    let mut delete = RangeDelete::prefix("range/");
    while let Some(request) = delete.request().expect("the range has a prefix") {
        let Response::DeleteRange(reply) = world.call(Request::DeleteRange(request)).await else {
            panic!("unexpected response to a range delete");
        };
        delete.received(reply).expect("the delete makes progress");
    }
    world.disarm();
    fill(world).await;
    world.deliver("range delete").await;
}

/// Writes to every shard, so that each takes up the new time and forgets its old sessions.
pub(super) async fn expire_sessions(world: &mut World) {
    for slice in 1..=SHARDS {
        world.put(key_on("later", slice, SHARDS, 0), "value").await;
    }
}
