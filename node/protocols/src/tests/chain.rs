//! Sends every request of the operation table through both ways into the chain.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_metadata::Rights;
use krita_node_request::access::testing::{state_with_tokens, with_rate};
use krita_node_request::access::{Caller, Origin};
use krita_node_request::message::Message;
use krita_node_request::operation::OperationKind;
use krita_node_security::auth::TokenDigest;
use krita_node_service::backend::decode_failure;
use krita_node_service::testing::{READER_TOKEN, SHARD_COUNT, TestServer};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Flags, FrameKind};
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use crate::testing::run;

fn ring() -> ShardRing {
    ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)
}

/// A valid request of this kind, for keys that [`READER_TOKEN`] may not access.
fn sample(kind: FrameKind) -> Message {
    macro_rules! message {
        ($name:ident $(, $field:ident: $value:expr)*) => {
            Message::from(v1::$name { $($field: $value,)* ..Default::default() })
        };
    }
    let (key, shard) = (Bytes::from("a"), ring().slice_of(b"a").0);
    let put = v1::operation::Operation::Put(v1::OperationPut { key: key.clone(), ..Default::default() });
    let operations = vec![v1::Operation { operation: Some(put) }];
    let id = v1::RequestId { session: 1, sequence: 1, lowest_unacknowledged: 1, ..Default::default() };
    let redrive = v1::change_queue::Change::Redrive(Default::default());
    match kind {
        FrameKind::Put => message!(Put, key: key),
        FrameKind::Delete => message!(Delete, key: key),
        FrameKind::Get => message!(Get, key: key),
        FrameKind::Batch => message!(Batch, shard: shard, operations: operations),
        FrameKind::Transact => message!(Transact, shard: shard, operations: operations),
        FrameKind::Settle => message!(Settle, key: key, request_id: Some(id)),
        FrameKind::Scan => message!(Scan, shard: shard),
        FrameKind::Moment => message!(Moment, shard: shard),
        FrameKind::Query => message!(Query, prefix: key),
        FrameKind::DeleteRange => message!(DeleteRange, prefix: key),
        FrameKind::Wait => message!(Wait, key: key),
        FrameKind::Acquire => message!(Acquire, key: key, ttl_ms: 9_000),
        FrameKind::Watch => message!(Watch, start: key),
        FrameKind::ReceiveJobs => message!(ReceiveJobs, queue: key, visibility_ms: 30_000),
        FrameKind::ListQueues => message!(ListQueues, queue: key),
        FrameKind::PeekJobs => message!(PeekJobs, queue: key),
        FrameKind::GetJob => message!(GetJob, queue: key, id: "0".repeat(32)),
        FrameKind::ChangeQueue => {
            message!(ChangeQueue, queue: key, change: Some(redrive), cursor_first: true)
        }
        FrameKind::Verify => message!(Verify, shard: 1),
        FrameKind::VerifyIndex => message!(VerifyIndex, shard: 1, name: "index".into()),
        FrameKind::ListIndexes => v1::ListIndexes::default().into(),
        FrameKind::ListLocks => v1::ListLocks::default().into(),
        FrameKind::ClusterStatus => v1::ClusterStatus::default().into(),
        FrameKind::NodeStatus => v1::NodeStatus::default().into(),
        FrameKind::ClusterRead => v1::ClusterRead::default().into(),
        FrameKind::ClusterChange => {
            message!(ClusterChange, change: Some(v1::cluster_change::Change::CancelJob(1)))
        }
        FrameKind::BackupStep => message!(BackupStep, step: Some(v1::backup_step::Step::Fence(1))),
        FrameKind::ShardOrder => {
            message!(ShardOrder, shard: 1, action: Some(v1::shard_order::Action::Look(Default::default())))
        }
        FrameKind::NodeOrder => v1::NodeOrder::default().into(),
        FrameKind::Scrub => v1::Scrub::default().into(),
        other => panic!("add a sample of {other}"),
    }
}

/// Each operation of a batch, in a message that may have it.
fn operation_samples() -> impl Iterator<Item = Message> {
    macro_rules! operation {
        ($name:ident($message:ident) $(, $field:ident: $value:expr)*) => {
            Kind::$name(v1::$message { $($field: $value,)* ..Default::default() })
        };
    }
    let (key, receipt) = (|| Bytes::from("a"), || format!("3-{:018x}-7", 1));
    let expiry = Some(v1::Expiry { expiry: Some(v1::expiry::Expiry::TtlMs(9_000)) });
    let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(1)) });
    let samples = [
        operation!(Put(OperationPut), key: key()),
        operation!(Delete(OperationDelete), key: key()),
        Kind::Get(v1::OperationGet { key: key(), shared: false }),
        operation!(PutExpiring(OperationPutExpiring), key: key(), expiry: expiry),
        operation!(Touch(OperationTouch), key: key(), persist: true),
        Kind::Renew(v1::OperationRenew { key: key(), version: 1, ttl_ms: 9_000 }),
        operation!(Patch(OperationPatch), key: key(), patch: "{}".into()),
        operation!(PatchExtended(OperationPatchExtended), key: key(), patch: "{}".into(), if_exists: true),
        operation!(Add(OperationAdd), key: key(), delta: 1),
        Kind::Check(v1::OperationCheck { key: key(), condition }),
        operation!(CheckRange(OperationCheckRange), start: key()),
        operation!(Send(OperationSend), queue: key(), id: format!("{:032x}", 1)),
        Kind::Ack(v1::OperationAck { queue: key(), receipt: receipt() }),
        operation!(Nack(OperationNack), queue: key(), receipt: receipt()),
        Kind::Extend(v1::OperationExtend { queue: key(), receipt: receipt(), visibility_ms: 30_000 }),
    ];
    samples.into_iter().map(|sample| {
        // The match is exhaustive, so a new operation does not compile until it is listed here.
        let needs_transaction = match sample {
            Kind::Put(_) | Kind::Delete(_) | Kind::Get(_) | Kind::PutExpiring(_) | Kind::Touch(_) => false,
            Kind::Renew(_) | Kind::Patch(_) | Kind::PatchExtended(_) | Kind::Add(_) => false,
            Kind::Check(_) | Kind::CheckRange(_) => true,
            Kind::Send(_) | Kind::Ack(_) | Kind::Nack(_) | Kind::Extend(_) => true,
        };
        let (shard, operations) = (ring().slice_of(b"a").0, vec![v1::Operation { operation: Some(sample) }]);
        match needs_transaction {
            true => v1::Transact { shard, operations, ..Default::default() }.into(),
            false => v1::Batch { shard, operations, ..Default::default() }.into(),
        }
    })
}

/// The kinds of all client requests but the exempt ones. [`errors`] sends the bundles.
fn kinds_except(exempt: &[FrameKind]) -> impl Iterator<Item = FrameKind> {
    let kinds = FrameKind::ALL.iter().copied().filter(|kind| OperationKind::of_frame(*kind).is_some());
    kinds.filter(move |kind| *kind != FrameKind::Bundle && !exempt.contains(kind))
}

/// Sends a request on a native connection, in a bundle if it may be in one, and from a task. Returns the errors.
async fn errors(server: &TestServer, token: &str, message: Message) -> Vec<Failure> {
    let hello = v1::Hello { cluster_name: "test".into(), token: token.into(), ..Default::default() };
    let (mut connection, mut body) = (server.connect(hello).await.unwrap(), Vec::new());
    message.encode(&mut body);
    connection.sender().send_with_version(message.kind(), Flags::NONE, 1, 0, &body).unwrap();
    let response = connection.receive().await.unwrap();
    assert_eq!(response.kind, FrameKind::Error, "{message:?}");
    let mut errors = vec![decode_failure(&response.body)];
    if matches!(message, Message::Scan(_) | Message::Batch(_)) {
        let part = v1::BundlePart { kind: message.kind() as u32, body: body.into(), request: 0 };
        connection
            .sender()
            .send(Flags::NONE, 2, &v1::Bundle { requests: vec![part], ..Default::default() })
            .unwrap();
        let reply: v1::BundleReply = connection.receive().await.unwrap().decode().unwrap();
        errors.push(decode_failure(&reply.responses[0].body));
    }
    let caller = Caller::Token(TokenDigest::of(token)).at(Origin::native(None));
    errors.push(server.gateway().execute_encoded(&caller, message, None).await.unwrap_err());
    errors
}

#[test]
fn every_request_without_its_permission_is_denied_and_audited() {
    run("", async |server| {
        server.backend.set_ring(Some(ring()));
        let whole = kinds_except(&[FrameKind::ClusterStatus, FrameKind::ListIndexes]).map(sample);
        for message in whole.chain(operation_samples()) {
            let (errors, records) =
                (errors(&server, READER_TOKEN, message.clone()).await, server.records.take());
            assert!(
                errors.iter().all(|it| it.code == ErrorCode::PermissionDenied),
                "{message:?}: {errors:?}"
            );
            assert!(records[0].ends_with("PERMISSION_DENIED"), "{records:?}");
            assert_eq!(records, vec![records[0].clone(); errors.len()]);
            assert_eq!(server.backend.reached.get(), 0, "{message:?}");
        }
    });
}

#[test]
fn every_request_for_data_is_rejected_beyond_its_rate() {
    use FrameKind::{BackupStep, ClusterChange, ClusterRead, ClusterStatus, NodeOrder, NodeStatus, Scrub};
    use FrameKind::{Settle, ShardOrder, Verify};
    run("", async |server| {
        server.backend.set_ring(Some(ring()));
        server.authorizer.follow(&with_rate(&state_with_tokens(&[("a", "", Rights::ADMINISTER)]), "a", 1));
        server.charge(&Caller::Token(TokenDigest::of("a")), 100_000);
        // Rates do not apply to administration, and a settle has a reserve.
        let exempt = [
            BackupStep,
            ClusterChange,
            ClusterRead,
            ClusterStatus,
            NodeOrder,
            NodeStatus,
            Scrub,
            Settle,
            ShardOrder,
            Verify,
        ];
        for kind in kinds_except(&exempt) {
            for failure in errors(&server, "a", sample(kind)).await {
                assert_eq!(failure.code, ErrorCode::RateLimited, "{kind}: {failure:?}");
            }
            assert_eq!(server.backend.reached.get(), 0, "{kind}");
        }
    });
}
