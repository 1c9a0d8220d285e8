//! The cases of writes, leases and range deletes.

use bytes::Bytes;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use krita_tests::data::key_on;
use kritaclient::core::query::RangeDelete;
use kritaclient::core::wire::{Request, Response};
use prost::Message as _;

use super::SHARDS;
use super::tap::Fault;
use super::world::{HOUR_MS, World, slice_of};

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
    let delete = v1::Delete { key: KEY.into(), ..Default::default() };
    world.lane.read_wire(slice_of(KEY.as_bytes()), Request::Delete(delete)).await.expect("the shard serves");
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
        let Response::DeleteRange(reply) = world.call(Request::DeleteRange(request.into())).await else {
            panic!("unexpected response to a range delete");
        };
        delete.received(reply.into()).expect("the delete makes progress");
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
