//! Tests of the routes for JSON values, ranges and indexes, over HTTP against the fake backend.

use krita_json::Filter;
use krita_node_failure::Failure;
use krita_node_service::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer};
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use serde_json::{Value, json};

use crate::testing::run;

const JSON: &str = "content-type: application/json";
const MERGE_PATCH: &str = "content-type: application/merge-patch+json";

/// Sends an HTTP request, and returns the response's status and body.
async fn send(server: &TestServer, request: &str, headers: &[&str], body: &str) -> (u16, String) {
    let common = format!("token: {ADMIN_TOKEN}\r\ncontent-length: {}\r\n", body.len());
    let headers = headers.iter().fold(common, |lines, line| lines + line + "\r\n");
    let response = server.http_with_body(request, &headers, body).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Returns the body of a response that must succeed.
async fn call(server: &TestServer, request: &str) -> Value {
    let (status, body) = send(server, request, &[], "").await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

fn page(keys: &[&'static str], cursor: &str) -> v1::QueryReply {
    let item = |key: &&'static str| v1::ScanItem { key: (*key).into(), version: 7, ..Default::default() };
    v1::QueryReply { items: keys.iter().map(item).collect(), cursor: cursor.to_owned(), ..Default::default() }
}

fn keys(page: &Value) -> Vec<&str> {
    page["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect()
}

#[test]
fn a_query_returns_values_with_their_exact_numbers() {
    run("", async |server| {
        let mut reply = v1::QueryReply { count: 1, examined: 9, index: "by_n".into(), ..page(&["a"], "") };
        reply.items[0].value = r#"{"n":12345678901234567890.10}"#.into();
        server.backend.respond(&reply);
        let query = r#"{"prefix": "a", "where": "n > 1", "select": ["n"], "reverse": true, "limit": 5}"#;
        let expected = concat!(
            r#"{"items":[{"key":"a","key_base64":"YQ==","version":7,"json":{"n":12345678901234567890.10}}],"#,
            r#""cursor":null,"count":1,"explain":{"index":"by_n","examined":9,"shards_scanned":0},"stale":false}"#,
            "\n"
        );
        assert_eq!(send(&server, "POST /v1/query", &[JSON], query).await, (200, expected.to_owned()));
        let sent = server.backend.queries().remove(0);
        assert_eq!(sent.filter, Some(Filter::parse("n > 1").unwrap().to_wire()));
        assert_eq!((sent.reverse, sent.items_max, sent.select.len()), (true, 5, 1));
    });
}

#[test]
fn count_returns_the_total_over_all_pages() {
    run("", async |server| {
        server.backend.respond(&v1::QueryReply { count: 2, stale: true, ..page(&[], "a5") });
        server.backend.respond(&v1::QueryReply { count: 3, ..page(&[], "") });
        let count = call(&server, "GET /v1/count?prefix=a").await;
        assert_eq!(count, json!({ "count": 5, "cursor": null, "stale": true }));
        assert_eq!(server.backend.queries()[1].cursor, "a5");
    });
}

#[test]
fn aggregate_merges_all_pages_into_exact_results() {
    run("", async |server| {
        server.load_newest_metadata();
        for (sum, count, cursor) in [("1.10", 1, "a5"), ("2.20", 2, "")] {
            let value = v1::MeasureValue { json: sum.to_owned(), count, rounded: false };
            let group =
                v1::AggregateGroup { key: vec![r#""open""#.to_owned()], count, values: vec![value; 2] };
            let aggregates = Some(v1::Aggregates { groups: vec![group] });
            server.backend.respond(&v1::QueryReply { count, aggregates, ..page(&[], cursor) });
        }
        let request = r#"{"prefix": "a", "group_by": ["status"], "sum": ["n"], "avg": ["n"]}"#;
        let (status, body) = send(&server, "POST /v1/aggregate", &[JSON], request).await;
        let groups = r#"{"groups":[{"key":{"status":"open"},"count":3,"sum":{"n":3.30},"avg":{"n":1.10}}],"#;
        assert!(status == 200 && body.starts_with(groups), "{body}");
        assert_eq!(server.backend.queries()[1].cursor, "a5");
    });
}

#[test]
fn an_interrupted_count_returns_its_progress_and_a_cursor() {
    run("", async |server| {
        server.backend.respond(&v1::QueryReply { count: 2, ..page(&[], "a5") });
        server.backend.respond(&Failure::new(ErrorCode::Internal, "broken").to_wire());
        let count = call(&server, "GET /v1/count?prefix=a").await;
        assert_eq!(count["count"], 2);
        server.backend.respond(&page(&[], ""));
        call(&server, &format!("GET /v1/count?prefix=a&cursor={}", count["cursor"].as_str().unwrap())).await;
        assert_eq!(server.backend.queries()[2].cursor, "a5");
    });
}

#[test]
fn a_reverse_scan_resumes_before_its_last_key() {
    run("", async |server| {
        for reply in [page(&["a3", "a2"], "a2"), page(&["a1"], "")] {
            server.backend.respond(&reply);
        }
        let first = call(&server, "GET /v1/scan?prefix=a&reverse=true&limit=2").await;
        assert_eq!((keys(&first), first.get("check_range")), (vec!["a3", "a2"], None));
        let cursor = first["cursor"].as_str().unwrap();
        let second = call(&server, &format!("GET /v1/scan?prefix=a&reverse=true&cursor={cursor}")).await;
        assert_eq!((keys(&second), &second["cursor"]), (vec!["a1"], &Value::Null));
        let sent = server.backend.queries();
        assert_eq!((sent[0].items_max, &sent[1].start[..], &sent[1].end[..]), (2, &b"a"[..], &b"a2"[..]));
        assert_eq!(send(&server, &format!("GET /v1/scan?prefix=a&cursor={cursor}"), &[], "").await.0, 400);
    });
}

#[test]
fn deleting_every_key_must_be_confirmed() {
    run("", async |server| {
        for query in ["", "?prefix=", "?start=&end=", "?prefix=a&all=true"] {
            assert_eq!(send(&server, &format!("DELETE /v1/range{query}"), &[], "").await.0, 400, "{query}");
        }
    });
}

#[test]
fn a_range_outside_the_tokens_prefix_is_denied() {
    run("", async |server| {
        for request in ["GET /v1/count?prefix=sho", "GET /v1/scan?prefix=sho&reverse=true"] {
            let response = server.http(request, READER_TOKEN).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{response}");
        }
    });
}

#[test]
fn a_document_is_stored_as_sent_only_if_it_is_json() {
    run("", async |server| {
        let document = r#" {"value": 1.10} "#;
        server.backend.respond(&v1::WriteReply { version: 7, ..Default::default() });
        assert_eq!(send(&server, "PUT /v1/json/a", &[JSON], document).await.0, 200);
        assert_eq!(send(&server, "PUT /v1/json/a", &[JSON], "{").await.0, 400);
        assert_eq!(send(&server, "PUT /v1/json/a", &[], "{}").await.0, 415);
        let values: Vec<_> = server.backend.messages::<v1::Put>().into_iter().map(|put| put.value).collect();
        assert_eq!(values, [document]);
    });
}

#[test]
fn json_route_rejects_a_stored_value_that_is_not_json() {
    run("", async |server| {
        for value in ["[1.10]", "<html>"] {
            let reply = v1::GetReply { found: true, value: value.into(), version: 7, ..Default::default() };
            server.backend.respond(&reply);
        }
        let response = server.http("GET /v1/json/a", ADMIN_TOKEN).await;
        assert!(response.contains(JSON) && response.ends_with("\r\n\r\n[1.10]"), "{response}");
        assert_eq!(send(&server, "GET /v1/json/a", &[], "").await.0, 409);
    });
}

#[test]
fn a_patch_carries_its_condition_and_request_id() {
    run("", async |server| {
        let results = vec![v1::OperationResult { version: 8, ..Default::default() }];
        server.backend.respond(&v1::BatchReply { results, ..Default::default() });
        let headers = [MERGE_PATCH, "if-match: \"7\"", "krita-request-id: session=a, sequence=1"];
        let response = send(&server, "PATCH /v1/kv/a", &headers, r#"{"n": 0.10}"#).await;
        assert_eq!(response, (200, "{\"version\":8}\n".to_owned()));
        let batch = server.backend.messages::<v1::Batch>().remove(0);
        let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(7)) });
        let patch = v1::OperationPatch { key: "a".into(), patch: r#"{"n": 0.10}"#.into(), condition };
        assert_eq!(batch.operations[0].operation, Some(v1::operation::Operation::Patch(patch)));
        assert_eq!(batch.request_id.unwrap().session, 10);
    });
}

#[test]
fn json_patch_content_type_is_rejected() {
    run("", async |server| {
        let operations = r#"[{"op": "remove", "path": "/a"}]"#;
        let json_patch = ["content-type: application/json-patch+json"];
        assert_eq!(send(&server, "PATCH /v1/kv/a", &json_patch, operations).await.0, 415);
    });
}
