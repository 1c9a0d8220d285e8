//! When scans, queries and counts over REST use an automatic snapshot, against the fake backend.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_service::scanning::{Delivery, Page, Scan, Scanner};
use krita_node_service::testing::{ADMIN_TOKEN, SHARD_COUNT, TestServer};
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use serde_json::{Value, json};

use crate::testing::run;

const SNAPSHOT_ID: u64 = 9;
const JSON: &str = "content-type: application/json\r\n";

fn page(keys: &[&'static str], cursor: &str) -> v1::QueryReply {
    let item = |key: &&'static str| v1::ScanItem { key: (*key).into(), version: 7, ..Default::default() };
    v1::QueryReply { items: keys.iter().map(item).collect(), cursor: cursor.to_owned(), ..Default::default() }
}

/// The same page, from a snapshot that it has opened.
fn opening(page: v1::QueryReply) -> v1::QueryReply {
    let (applied_index, held_by) = (vec![8; SHARD_COUNT as usize], vec![1; SHARD_COUNT as usize]);
    let snapshot = v1::MomentReply { scan_id: SNAPSHOT_ID, applied_index, held_by, ..Default::default() };
    v1::QueryReply { snapshot: Some(snapshot), ..page }
}

fn ended() -> v1::Error {
    Failure::new(ErrorCode::SnapshotEnded, "a node has stopped").to_wire()
}

async fn call(server: &TestServer, request: &str, headers: &str, body: &str) -> Value {
    let headers = format!("token: {ADMIN_TOKEN}\r\n{headers}content-length: {}\r\n", body.len());
    let response = server.http_with_body(request, &headers, body).await;
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

/// The snapshot's ID, `auto_snapshot` and `last_page` of each query so far.
fn sent(server: &TestServer) -> Vec<(Option<u64>, bool, bool)> {
    let queries = server.backend.queries().into_iter();
    queries.map(|it| (it.snapshot.map(|it| it.scan_id), it.auto_snapshot, it.last_page)).collect()
}

fn stream(server: &TestServer) -> Scanner {
    let scan = Scan {
        query: v1::Query::default(),
        is_resumed: false,
        limit: usize::MAX,
        delivery: Delivery::Stream,
    };
    Scanner::new(&Rc::new(server.gateway()), server.admin(), scan).unwrap()
}

#[test]
fn client_loop_receives_the_token_and_continues_on_its_snapshot() {
    for (route, headers, body) in
        [("GET /v1/scan?prefix=a&limit=1&", "", ""), ("POST /v1/query?", JSON, r#"{"prefix":"a","limit":1}"#)]
    {
        run("", async move |server| {
            server.form_cluster(3);
            server.backend.respond(&opening(page(&["a1"], "a1")));
            server.backend.respond(&page(&["a2"], "a2"));
            let first = call(&server, &format!("{route}snapshot=auto"), headers, body).await;
            let request = format!("{route}snapshot={}", first["snapshot"].as_str().unwrap());
            let last = call(&server, &request, &format!("{headers}prefer: last-page\r\n"), body).await;
            assert_eq!((&last["items"][0]["key"], last.get("snapshot")), (&json!("a2"), None));
            assert_eq!(sent(&server), [(None, true, false), (Some(SNAPSHOT_ID), true, true)]);
            assert!(server.backend.closed.borrow().is_empty());
        });
    }
}

#[test]
fn cursor_without_a_token_opens_no_snapshot_and_reports_newer_data() {
    run("", async |server| {
        server.backend.respond(&page(&["a1"], "a1"));
        server.backend.respond(&v1::QueryReply { stale: true, ..page(&["a2"], "") });
        let first = call(&server, "GET /v1/scan?limit=1", "", "").await;
        let second =
            call(&server, &format!("GET /v1/scan?cursor={}", first["cursor"].as_str().unwrap()), "", "")
                .await;
        assert_eq!(first["versions"][0]["newer"], false);
        assert_eq!(
            second["versions"],
            json!([{ "shard": 0, "applied_index": 7, "newer": true, "stale": true }])
        );
        assert_eq!(second["stale"], true);
        assert!(server.backend.queries().iter().all(|query| !query.auto_snapshot));
    });
}

#[test]
fn page_that_needs_several_queries_starts_again_on_a_snapshot_and_closes_it() {
    run("", async |server| {
        for reply in [page(&[], "a3"), opening(page(&[], "a4")), page(&["a5"], "a5")] {
            server.backend.respond(&reply);
        }
        let first = call(&server, "GET /v1/scan?limit=2", "", "").await;
        assert_eq!((&first["items"][0]["key"], first.get("snapshot")), (&json!("a5"), None));
        let cursors: Vec<_> = server.backend.queries().into_iter().map(|query| query.cursor).collect();
        assert_eq!(cursors, ["", "", "a4"]);
        assert_eq!(sent(&server)[2], (Some(SNAPSHOT_ID), true, true));
        assert_eq!(*server.backend.closed.borrow(), [SNAPSHOT_ID]);
    });
}

#[test]
fn stream_reads_one_snapshot_and_closes_it_only_if_it_stops_early() {
    for (cursor, closed) in [("", 0), ("a2", 1)] {
        run("", async move |server| {
            server.backend.respond(&opening(page(&["a1"], "a1")));
            server.backend.respond(&page(&["a2"], cursor));
            let mut scanner = stream(&server);
            scanner.next_page().await.unwrap();
            scanner.next_page().await.unwrap();
            assert!(!scanner.version().newer);
            drop(scanner);
            assert_eq!(sent(&server), [(None, true, false), (Some(SNAPSHOT_ID), true, false)]);
            assert_eq!(server.backend.closed.borrow().len(), closed);
        });
    }
}

#[test]
fn stream_fails_if_its_snapshot_ends() {
    run("", async |server| {
        server.backend.respond(&opening(page(&["a1"], "a1")));
        server.backend.respond(&ended());
        let mut scanner = stream(&server);
        scanner.next_page().await.unwrap();
        assert_eq!(scanner.next_page().await.unwrap_err().code, ErrorCode::SnapshotEnded);
    });
}

#[test]
fn total_starts_again_if_its_snapshot_ends() {
    for (request, headers, body, total) in
        [("GET /v1/count", "", "", "/count"), ("POST /v1/aggregate", JSON, "{}", "/groups/0/count")]
    {
        run("", async move |server| {
            server.load_newest_metadata();
            let counted = |count, cursor: &str| {
                let groups = vec![v1::AggregateGroup { count, ..Default::default() }];
                v1::QueryReply { count, aggregates: Some(v1::Aggregates { groups }), ..page(&[], cursor) }
            };
            server.backend.respond(&counted(100, "a1"));
            server.backend.respond(&ended());
            server.backend.respond(&counted(2, "a2"));
            server.backend.respond(&counted(3, ""));
            let reply = call(&server, request, headers, body).await;
            assert_eq!(reply.pointer(total), Some(&json!(5)), "{reply}");
            assert_eq!(server.backend.queries()[2].cursor, "");
        });
    }
}

#[test]
fn continued_count_fails_if_its_snapshot_ends() {
    run("", async |server| {
        server.backend.respond(&opening(page(&[], "a1")));
        server.backend.respond(&Failure::new(ErrorCode::Internal, "broken").to_wire());
        server.backend.respond(&ended());
        let first = call(&server, "GET /v1/count", "", "").await;
        assert_eq!(sent(&server), [(None, true, false), (Some(SNAPSHOT_ID), true, false)]);
        assert!(server.backend.closed.borrow().is_empty());
        let request = format!("GET /v1/count?cursor={}", first["cursor"].as_str().unwrap());
        assert_eq!(call(&server, &request, "", "").await["error"]["name"], "SNAPSHOT_ENDED");
    });
}

#[test]
fn only_the_last_part_of_a_divided_page_ends_the_range() {
    let parts = |keys: &[&'static str]| {
        let whole = Page { items: page(keys, "").items, more: false };
        whole.divide(2).map(|part| (part.items.len(), part.more)).collect::<Vec<_>>()
    };
    assert_eq!(parts(&["a", "b", "c"]), [(2, true), (1, false)]);
    assert_eq!(parts(&[]), [(0, false)]);
}
