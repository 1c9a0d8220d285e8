//! What the front ends send for an idempotency key, against the fake backend.

use krita_net::http::{HeaderName, HeaderValue};
use krita_proto::error::ErrorCode;

use super::*;
use crate::access::testing::encode;
use crate::server::batching::batch;
use crate::server::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer, key_on, run};

async fn status(server: &TestServer, request: &str, token: &str, more_headers: &str) -> u16 {
    let headers = format!("token: {token}\r\nidempotency-key: k\r\ncontent-length: 0\r\n{more_headers}");
    let response = server.http_with_headers(request, &headers).await;
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

fn put_on(slice: u32) -> v1::Operation {
    v1::Operation {
        operation: Some(Kind::Put(v1::OperationPut { key: key_on(slice), ..Default::default() })),
    }
}

#[test]
fn a_write_follows_its_claim_with_the_same_receipt() {
    run("", async |server| {
        server.load_newest_metadata();
        for request in ["PUT /v1/kv/a", "PUT /v1/kv/a?timeout_ms=900", "PUT /v1/kv/b"] {
            server.backend.respond(&v1::BatchReply::default());
            server.backend.respond(&v1::WriteReply::default());
            assert_eq!(status(&server, request, ADMIN_TOKEN, "").await, 200);
        }
        assert_eq!(server.backend.executed()[..2], [FrameKind::Batch, FrameKind::Put]);
        let receipts: Vec<Receipt> = server.backend.receipts().into_iter().map(Option::unwrap).collect();
        assert!(
            receipts[..4].iter().all(|receipt| *receipt == receipts[0]),
            "a retry may change its timeout"
        );
        assert!(receipts[4].id == receipts[0].id && receipts[4].digest != receipts[0].digest);
        assert_eq!(server.records.take().len(), 3, "claims are not audited");
    });
}

#[test]
fn a_failed_claim_stops_the_write() {
    run("", async |server| {
        server.load_newest_metadata();
        server.backend.respond(&Failure::invalid("reused").to_wire());
        assert_eq!(status(&server, "DELETE /v1/kv/a", ADMIN_TOKEN, "").await, 400);
        assert_eq!(server.backend.executed(), [FrameKind::Batch]);
    });
}

#[test]
fn a_rejected_request_claims_nothing() {
    run("", async |server| {
        assert_eq!(status(&server, "PUT /v1/kv/a", ADMIN_TOKEN, "").await, 503, "before the upgrade");
        server.load_newest_metadata();
        assert_eq!(status(&server, "PUT /v1/kv/shop/a", READER_TOKEN, "").await, 403);
        assert_eq!(status(&server, "POST /v1/leases/shop/a?ttl=9s", READER_TOKEN, "").await, 403);
        let request_id = "krita-request-id: session=1, sequence=1\r\n";
        assert_eq!(status(&server, "PUT /v1/kv/a", ADMIN_TOKEN, request_id).await, 400);
        let caller = server.admin().with_idempotency(Idempotency::Key(id_of("admin", "k")));
        let delete = v1::DeleteRange { prefix: "a".into(), ..Default::default() };
        let failure = server.gateway().execute(&caller, &delete).await.unwrap_err();
        assert_eq!(failure.code, ErrorCode::InvalidArgument);
        assert_eq!(server.backend.executed(), []);
    });
}

#[test]
fn the_parts_of_a_batch_share_one_claim() {
    run("", async |server| {
        server.load_newest_metadata();
        (0..3).for_each(|_| server.backend.respond(&v1::BatchReply::default()));
        let caller = server.admin().with_idempotency(Idempotency::Key(id_of("admin", "k")));
        let request = v1::KeyBatch { operations: vec![put_on(1), put_on(2)], ..Default::default() };
        batch(&server.gateway(), &caller, request, None).await.unwrap();
        let receipts = server.backend.receipts();
        assert!(receipts[0].is_some() && receipts == [receipts[0]; 3], "{receipts:?}");
    });
}

#[test]
fn a_client_cannot_attach_a_receipt_itself() {
    run("", async |server| {
        let receipt = Receipt { id: id_of("token:other", "k"), digest: 1, retain_ms: 1 };
        let put = encode(&v1::Put { key: "a".into(), ..Default::default() });
        let acquire = encode(&v1::Acquire { key: "a".into(), ttl_ms: 1_000, ..Default::default() });
        for (kind, body) in
            [(FrameKind::Put, put), (FrameKind::Acquire, acquire), (FrameKind::Batch, Bytes::new())]
        {
            let result =
                server.gateway().execute_encoded(&server.admin(), kind, prepend(&receipt, &body), None).await;
            assert_eq!(result.unwrap_err().code, ErrorCode::InvalidArgument, "{kind}");
        }
    });
}

#[test]
fn a_key_belongs_to_its_token_and_is_bounded() {
    assert_ne!(id_of("token:a", "k"), id_of("token:b", "k"));
    let parse = |values: &[&str]| {
        let header =
            |value: &&str| (HeaderName::from_static(KEY_HEADER), HeaderValue::from_str(value).unwrap());
        key_of(&values.iter().map(header).collect::<HeaderMap>()).ok().map(str::to_owned)
    };
    assert_eq!([parse(&["k"]), parse(&["\"k\""])], [Some("k".to_owned()), Some("k".to_owned())]);
    assert!(parse(&[&"k".repeat(KEY_BYTES_MAX)]).is_some());
    assert_eq!(
        [parse(&[""]), parse(&["k", "k"]), parse(&[&"k".repeat(KEY_BYTES_MAX + 1)])],
        [None, None, None]
    );
}

#[test]
fn digests_do_not_depend_on_the_wait_or_the_lock_owner() {
    let digest = |kind, body| summarize(kind, &body).unwrap().map(|summary| summary.digest);
    let acquire =
        |wait_ms| encode(&v1::Acquire { wait_ms, ticket: u64::from(wait_ms), ..Default::default() });
    assert_eq!(digest(FrameKind::Acquire, acquire(1)), digest(FrameKind::Acquire, acquire(2)));
    let transact =
        |lock_owner| encode(&v1::Transact { operations: vec![put_on(1)], lock_owner, ..Default::default() });
    let owner = Some(v1::LockOwner { began_ms: 1, id: 1 });
    assert_eq!(digest(FrameKind::Transact, transact(None)), digest(FrameKind::Transact, transact(owner)));
    assert_eq!(digest(FrameKind::Get, Bytes::new()), None);
}
