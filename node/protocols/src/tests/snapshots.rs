//! Snapshots through REST, against the fake backend.

use krita_node_service::testing::{ADMIN_TOKEN, READER_TOKEN, SHARD_COUNT, TestServer, key_on};
use krita_proto::frame::FrameKind;
use krita_proto::v1;

use crate::testing::run;

/// Opens a snapshot in which shard 7 on node 2 had the lower half of the ring, and shard 5 on node 3 the upper half.
/// This differs from the node's current ring.
async fn open(server: &TestServer, query: &str) -> String {
    let body = open_with_upper_half_on(server, query, 3).await;
    body["snapshot"].as_str().unwrap().to_owned()
}

/// Like [`open`], but the node `holder` has the view of shard 5. Returns the response's body.
async fn open_with_upper_half_on(server: &TestServer, query: &str, holder: u32) -> serde_json::Value {
    let part = |first, last, shard_number, held_by| v1::SnapshotPart {
        hash_range: Some(v1::HashRange { first, last }),
        shard_number,
        applied_index: u64::from(shard_number) * 10,
        held_by,
    };
    let parts = vec![part(0, u64::MAX / 2, 7, 2), part(u64::MAX / 2 + 1, u64::MAX, 5, holder)];
    server.form_cluster(3);
    server.backend.respond(&v1::MomentReply { scan_id: 9, life_ms: 1_000, parts, ..Default::default() });
    let response = server.http(&format!("POST /v1/snapshots?{query}"), ADMIN_TOKEN).await;
    let body: serde_json::Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(body["ttl_ms"], 1_000, "{response}");
    body
}

#[test]
fn snapshot_get_goes_to_the_shard_that_owned_the_key_when_the_snapshot_opened() {
    run("", async |server| {
        let token = open(&server, "prefix=shop/").await;
        let key = key_on(SHARD_COUNT);
        let item = v1::ScanItem { key: key.clone(), value: "blue".into(), version: 4, ..Default::default() };
        server.backend.respond(&v1::ScanReply { items: vec![item], held: true, ..Default::default() });
        let request = format!("GET /v1/kv/{}?snapshot={token}", String::from_utf8_lossy(&key));
        let response = server.http(&request, READER_TOKEN).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("blue"), "{response}");
        let scan = server.backend.messages::<v1::Scan>().remove(0);
        assert_eq!((scan.scan_id, scan.applied_index, scan.held_by), (9, 50, 3));
        assert!(scan.of_moment && scan.keep);
    });
}

#[test]
fn read_fails_with_snapshot_ended_if_the_view_is_no_longer_pinned() {
    run("", async |server| {
        let token = open(&server, "").await;
        server.backend.respond(&v1::ScanReply::default());
        let response = server.http(&format!("GET /v1/kv/a?snapshot={token}"), ADMIN_TOKEN).await;
        assert!(response.starts_with("HTTP/1.1 410") && response.contains("SNAPSHOT_ENDED"), "{response}");
    });
}

#[test]
fn read_of_a_missing_shard_fails_and_names_the_shard() {
    run("", async |server| {
        let opened = open_with_upper_half_on(&server, "", 0).await;
        assert_eq!(opened["missing_shards"], serde_json::json!([5]));
        let (key, token) = (key_on(SHARD_COUNT), opened["snapshot"].as_str().unwrap());
        let request = format!("GET /v1/kv/{}?snapshot={token}", String::from_utf8_lossy(&key));
        let response = server.http(&request, ADMIN_TOKEN).await;
        assert!(response.starts_with("HTTP/1.1 410") && response.contains("shard 5"), "{response}");
        assert_eq!(server.backend.executed(), [FrameKind::Moment]);
    });
}

#[test]
fn complete_snapshot_accepts_no_missing_shard() {
    for (query, coverage) in
        [("", v1::SnapshotCoverage::Available), ("complete=true", v1::SnapshotCoverage::Range)]
    {
        run("", async move |server| {
            open(&server, query).await;
            assert_eq!(server.backend.messages::<v1::Moment>().remove(0).coverage(), coverage);
        });
    }
}

#[test]
fn snapshot_token_grants_no_permissions() {
    run("", async |server| {
        let token = open(&server, "").await;
        for request in ["GET /v1/kv/a?", "GET /v1/scan?", "GET /v1/count?prefix=a&"] {
            let response = server.http(&format!("{request}snapshot={token}"), READER_TOKEN).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{request}: {response}");
        }
        assert!(server.http("POST /v1/snapshots", READER_TOKEN).await.starts_with("HTTP/1.1 403"));
        assert_eq!(server.backend.executed(), [FrameKind::Moment]);
    });
}

#[test]
fn key_outside_the_range_is_rejected() {
    run("", async |server| {
        let token = open(&server, "prefix=shop/").await;
        let response = server.http(&format!("GET /v1/kv/a?snapshot={token}"), ADMIN_TOKEN).await;
        assert!(response.starts_with("HTTP/1.1 400") && response.contains("outside"), "{response}");
    });
}

#[test]
fn scan_is_narrowed_to_the_range_of_the_snapshot() {
    run("", async |server| {
        let token = open(&server, "prefix=shop/").await;
        server.backend.respond(&v1::QueryReply::default());
        let response = server.http(&format!("GET /v1/scan?snapshot={token}"), READER_TOKEN).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        let query = server.backend.queries().remove(0);
        assert_eq!((&query.start[..], &query.end[..]), (&b"shop/"[..], &b"shop0"[..]));
        assert!(!query.auto_snapshot, "the last page must not close an explicit snapshot");
        assert_eq!(query.snapshot.unwrap().scan_id, 9);
    });
}

#[test]
fn batch_with_a_write_is_rejected() {
    run("", async |server| {
        let token = open(&server, "").await;
        let body = r#"{"operations": [{"delete": {"key": "a"}}]}"#;
        let headers = format!(
            "token: {ADMIN_TOKEN}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n",
            body.len()
        );
        let response =
            server.http_with_body(&format!("POST /v1/batch?snapshot={token}"), &headers, body).await;
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
        assert_eq!(server.backend.executed(), [FrameKind::Moment]);
    });
}

#[test]
fn close_releases_every_view() {
    run("", async |server| {
        let token = open(&server, "").await;
        server.backend.respond(&v1::ScanReply::default());
        server.backend.respond(&v1::ScanReply::default());
        let response = server.http(&format!("DELETE /v1/snapshots?snapshot={token}"), ADMIN_TOKEN).await;
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
        let scans = server.backend.messages::<v1::Scan>();
        let released: Vec<_> = scans.iter().map(|scan| (scan.release, scan.held_by)).collect();
        assert_eq!(released, [(true, 2), (true, 3)]);
    });
}
