//! Tests of the prices, and of the front ends with a token that has a rate.

use krita_node_failure::Failure;
use krita_node_limits::rates::Class;
use krita_node_metadata::Rights;
use krita_node_request::access::Caller;
use krita_node_request::access::Origin;
use krita_node_request::access::testing::{state_with_tokens, with_rate};
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_security::auth::TokenDigest;
use krita_node_service::testing::{SHARD_COUNT, TestServer};
use krita_node_service::throttle::cost;
use krita_proto::error::ErrorCode;
use krita_proto::frame::Flags;
use krita_proto::frame::FrameKind;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use crate::testing::run;

const TOKEN: &str = "limited";

fn limit(server: &TestServer, rate: u32) -> Caller {
    server.authorizer.follow(&with_rate(&state_with_tokens(&[(TOKEN, "", Rights::ADMINISTER)]), TOKEN, rate));
    Caller::Token(TokenDigest::of(TOKEN)).at(Origin::native(None))
}

fn batch(kinds: impl IntoIterator<Item = Kind>) -> v1::Batch {
    let operations = kinds.into_iter().map(|kind| v1::Operation { operation: Some(kind) }).collect();
    v1::Batch { operations, ..Default::default() }
}

fn price<M: Clone + Into<Message>>(request: &M) -> Option<(u64, Class)> {
    cost::of_request(&Request::new(Caller::Node, request.clone()), &ShardRing::plain(4))
        .map(|cost| (cost.units, cost.class))
}

#[test]
fn requests_are_priced_by_keys_bytes_and_shards() {
    let (get, ack) = (|| Kind::Get(Default::default()), || Kind::Ack(Default::default()));
    let watch = |end: &'static str| v1::Watch { start: "a".into(), end: end.into(), ..Default::default() };
    assert_eq!(
        price(&v1::Put { value: vec![0; 1 << 20].into(), ..Default::default() }),
        Some((257, Class::Ordinary))
    );
    assert_eq!(price(&batch([get(), get(), ack()])), Some((3, Class::Ordinary)));
    assert_eq!(price(&batch([Kind::Renew(Default::default()), ack()])), Some((2, Class::Essential)));
    assert_eq!(price(&v1::Settle::default()), Some((1, Class::Essential)));
    assert_eq!(price(&v1::Query::default()), Some((4, Class::Query)));
    assert_eq!(price(&v1::DeleteRange::default()), Some((4, Class::Query)));
    assert_eq!(
        [price(&watch("b")), price(&watch("a\0"))],
        [Some((4, Class::Watch)), Some((1, Class::Watch))]
    );
    let initial = v1::Watch { from: Some(v1::watch::From::Initial(true)), ..watch("b") };
    assert_eq!(price(&initial), Some((4, Class::InitialWatch)));
    assert_eq!(price(&v1::ClusterStatus {}), None);
    let mut padded = Request::new(Caller::Node, v1::Get::default());
    padded.header.frame_bytes = Some(1 << 20);
    assert_eq!(cost::of_request(&padded, &ShardRing::plain(4)).unwrap().units, 257);
}

#[test]
fn native_rejection_has_its_own_code_and_spares_the_connection() {
    run("", async |server| {
        limit(&server, 10);
        let hello = v1::Hello { cluster_name: "test".into(), token: TOKEN.into(), ..Default::default() };
        let mut connection = server.connect(hello).await.unwrap();
        server.backend.respond(&v1::QueryReply { examined: 1_600, ..Default::default() });
        connection.sender().send(Flags::NONE, 1, &v1::Query::default()).unwrap();
        assert_eq!(connection.receive().await.unwrap().kind, FrameKind::QueryReply);
        for bytes in [1, 1 << 20] {
            let put = v1::Put { key: "a".into(), value: vec![0; bytes].into(), ..Default::default() };
            connection.sender().send(Flags::NONE, 2, &put).unwrap();
            let error: v1::Error = connection.receive().await.unwrap().decode().unwrap();
            assert_eq!((error.code, error.rate_limited), (ErrorCode::RateLimited as u32, true));
            assert!((9_000..9_500).contains(&error.retry_after_ms), "{error:?}");
        }
        server.backend.respond(&v1::BatchReply::default());
        let renew = Kind::Renew(v1::OperationRenew { key: "a".into(), version: 1, ttl_ms: 1_000 });
        connection.sender().send(Flags::NONE, 3, &batch([renew])).unwrap();
        assert_eq!(connection.receive().await.unwrap().kind, FrameKind::BatchReply);
        assert_eq!(server.backend.executed(), [FrameKind::Batch]);
    });
}

#[test]
fn malformed_grpc_message_is_charged_and_counted() {
    run("", async |server| {
        for code in [ErrorCode::InvalidArgument, ErrorCode::RateLimited] {
            let (caller, message) = (limit(&server, 10), (Some(FrameKind::Put), 1 << 20));
            assert_eq!(server.chain.refuse_message(&caller, message, Failure::invalid("")).await.code, code);
        }
        let mut counted = super::counting::counted(&server);
        counted.sort();
        assert_eq!(counted, ["put http INVALID_ARGUMENT 1", "put http RATE_LIMITED 1"]);
    });
}

#[test]
fn admitted_http_request_is_never_rejected_halfway_and_its_pages_wait() {
    run("", async |server| {
        let (gateway, caller) = (server.gateway(), limit(&server, 1_000));
        let put = v1::Put { key: "a".into(), value: vec![0; 12 << 20].into(), ..Default::default() };
        let began = server.runtime().now();
        for _ in 0..2 {
            server.backend.respond(&v1::WriteReply::default());
            gateway.execute(&caller, &put).await.unwrap();
        }
        let next_request = limit(&server, 1_000);
        assert_eq!(gateway.execute(&next_request, &put).await.unwrap_err().code, ErrorCode::RateLimited);
        server.backend.respond(&v1::QueryReply::default());
        gateway.execute(&caller, &v1::Query::default()).await.unwrap();
        assert_eq!(server.runtime().now().since(began).as_secs(), 5);
    });
}

#[test]
fn watch_pays_for_the_changes_that_its_filter_leaves_out() {
    run("", async |server| {
        let (gateway, caller) = (server.gateway(), limit(&server, 10));
        let changes = vec![v1::Change::default(); 32];
        server.backend.respond(&v1::WatchReply { changes, left_out: 160, ..Default::default() });
        gateway.execute(&caller, &v1::Watch::default()).await.unwrap();
        assert_eq!(caller.units_spent(), 4 + 2 + 10);
    });
}

/// Leaves the token with a debt of a minute, on a cluster that supports queues.
fn exhaust(server: &TestServer) {
    server.backend.set_ring(Some(ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)));
    server.charge(&limit(server, 10), 1_000);
}

/// Nacks of about 1 KiB each, which alternate between this many partitions.
fn nacks(count: u32, partitions: u32) -> Vec<v1::Operation> {
    let nack = |claim: u32| {
        let (receipt, error) = (format!("{}-{claim:018x}-7", claim % partitions), "e".repeat(1_000));
        Kind::Nack(v1::OperationNack { queue: "q".into(), receipt, error, ..Default::default() })
    };
    batch((0..count).map(nack)).operations
}

#[test]
fn large_bulk_nack_is_admitted_beyond_the_rate() {
    run("", async |server| {
        exhaust(&server);
        let hello = v1::Hello { cluster_name: "test".into(), token: TOKEN.into(), ..Default::default() };
        let mut connection = server.connect(hello).await.unwrap();
        server.backend.respond(&v1::TransactReply::default());
        let (ring, key) = (server.gateway().ring().unwrap(), krita_proto::queue::partition_prefix("q", 0));
        let (shard, position) = (ring.slice_of(&key).0, Some(ring.position(&key)));
        let transact = v1::Transact { shard, position, operations: nacks(500, 1), ..Default::default() };
        connection.sender().send(Flags::NONE, 1, &transact).unwrap();
        let reply = connection.receive().await.unwrap();
        assert_eq!(reply.kind, FrameKind::TransactReply, "{:?}", reply.body);
    });
}

#[test]
fn bulk_update_is_admitted_or_rejected_for_all_partitions() {
    run("", async |server| {
        exhaust(&server);
        let (gateway, request) =
            (server.gateway(), v1::UpdateJobs { operations: nacks(800, 8), timeout_ms: 0 });
        let mut results = Vec::new();
        for _ in 0..3 {
            (0..8).for_each(|_| server.backend.respond(&v1::TransactReply::default()));
            let result =
                krita_node_service::queues::update(&gateway, &limit(&server, 10), request.clone(), None)
                    .await;
            results.push((result.err().map(|failure| failure.code), server.backend.executed().len()));
        }
        assert_eq!(results, [(None, 8), (None, 16), (Some(ErrorCode::RateLimited), 16)]);
    });
}

#[test]
fn purge_and_redrive_pay_for_each_job() {
    run("", async |server| {
        server.backend.set_ring(Some(ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)));
        let purge = v1::change_queue::Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Jobs.into() });
        for change in [purge, v1::change_queue::Change::Redrive(Default::default())] {
            let caller = limit(&server, 10_000);
            server.backend.respond(&v1::ChangeQueueReply { jobs: 300, ..Default::default() });
            let request = v1::ChangeQueue {
                queue: "q".into(),
                change: Some(change),
                cursor_first: true,
                ..Default::default()
            };
            server.gateway().execute(&caller, &request).await.unwrap();
            assert_eq!(caller.units_spent(), 1 + 300);
        }
    });
}
