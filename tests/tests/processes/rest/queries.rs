//! JSON values, queries, range deletes and indexes over REST.

use krita_tests::process::wait_until;
use krita_tests::rest::Rest;
use serde_json::{Value, json};

use super::contention::post;
use super::{WAIT_MAX, assert_error};

const JSON: [(&str, &str); 1] = [("Content-Type", "application/json")];
const MERGE_PATCH: [(&str, &str); 1] = [("Content-Type", "application/merge-patch+json")];

pub(crate) fn documents_are_patched_queried_and_deleted(nodes: &[Rest]) {
    nodes[0].put("/v1/json/doc/1", &JSON, br#"{"n":1.10,"m":1}"#).expect(200);
    nodes[0].put("/v1/kv/doc/2", &[], b"text").expect(200);
    nodes[1].call("PATCH", "/v1/kv/doc/1", &MERGE_PATCH, br#"{"m":null}"#).expect(200);
    nodes[1].call("PATCH", "/v1/kv/doc/3", &MERGE_PATCH, b"{}").expect(412);
    let not_json = nodes[1].call("PATCH", "/v1/kv/doc/2", &MERGE_PATCH, b"{}");
    assert_eq!(assert_error(&not_json, 409, "NOT_JSON")["key"], "doc/2");
    assert_eq!(nodes[2].get("/v1/json/doc/1").expect(200).body, br#"{"n":1.10}"#);

    assert_eq!(query(&nodes[2], json!({ "prefix": "doc/", "where": "n = 1.1" })), ["doc/1"]);
    let last = nodes[0].get("/v1/scan?prefix=doc/&reverse=true&limit=1").expect(200).json();
    assert_eq!(last["items"][0]["key"], "doc/2");
    assert_eq!(nodes[1].get("/v1/count?prefix=doc/").expect(200).json()["count"], 2);
    let unfinished = nodes[2].call("DELETE", "/v1/range?prefix=doc/", &[], b"").expect(428).json();
    assert_eq!(nodes[0].get("/v1/count?prefix=doc/").expect(200).json()["count"], 2);
    let cursor = unfinished["cursor"].as_str().expect("the range has keys");
    nodes[1].call("DELETE", &format!("/v1/range?prefix=doc/&cursor={cursor}"), &[], b"").expect(200);
    assert_eq!(nodes[0].get("/v1/count?prefix=doc/").expect(200).json()["count"], 0);

    // A node that receives both requests of a finished delete again spares the keys that were written since.
    let delete = |node: &Rest, cursor: &str| {
        node.call("DELETE", &format!("/v1/range?prefix=doc/&cursor={cursor}"), &[], b"").expect(200).json()
    };
    nodes[0].put("/v1/kv/doc/1", &[], b"old").expect(200);
    let first = delete(&nodes[0], "start");
    let cursor = first["cursor"].as_str().expect("the range has a key");
    assert_eq!(delete(&nodes[1], cursor), json!({ "deleted": 1, "cursor": null }));
    nodes[0].put("/v1/kv/doc/1", &[], b"new").expect(200);
    assert_eq!(["start", cursor].map(|cursor| delete(&nodes[2], cursor)["deleted"].clone()), [0, 0]);
    assert_eq!(nodes[0].get("/v1/kv/doc/1").expect(200).body, b"new");
}

pub(crate) fn an_index_is_created_used_and_dropped(nodes: &[Rest]) {
    nodes[0].put("/v1/json/ranked/a", &JSON, br#"{"rank":2}"#).expect(200);
    nodes[0].put("/v1/json/ranked/b", &JSON, br#"{"rank":1}"#).expect(200);
    post(&nodes[0], "/v1/indexes", &json!({ "name": "by_rank", "prefix": "ranked/", "field": "rank" }))
        .expect(200);
    let ready = wait_until("the index is ready", WAIT_MAX, || {
        (nodes[1].get("/v1/indexes/by_rank").expect(200).json()["ready"] == true).then_some(())
    });
    ready.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(
        query(&nodes[1], json!({ "prefix": "ranked/", "order_by": "rank" })),
        ["ranked/b", "ranked/a"]
    );
    let named = |index: &str| json!({ "prefix": "ranked/", "where": "rank > 1", "index": index });
    let page = post(&nodes[1], "/v1/query", &named("by_rank")).expect(200).json();
    assert_eq!(
        (&page["items"][0]["key"], &page["explain"]["index"]),
        (&json!("ranked/a"), &json!("by_rank"))
    );
    assert_error(&post(&nodes[1], "/v1/query", &named("by_rnak")), 400, "INVALID_ARGUMENT");
    nodes[2].call("DELETE", "/v1/indexes/by_rank", &[], b"").expect(200);
    nodes[0].get("/v1/indexes/by_rank").expect(404);
}

pub(crate) fn unique_index_rejects_a_duplicate_without_revealing_its_holder(nodes: &[Rest]) {
    let ann = br#"{"email":"a"}"#;
    nodes[0].put("/v1/json/member/ann", &JSON, ann).expect(200);
    let index = json!({ "name": "by_email", "prefix": "member/", "field": "email", "unique": true });
    post(&nodes[0], "/v1/indexes", &index).expect(200);
    let ready = wait_until("the index is ready", WAIT_MAX, || {
        (nodes[1].get("/v1/indexes/by_email").expect(200).json()["ready"] == true).then_some(())
    });
    ready.unwrap_or_else(|error| panic!("{error}"));
    let put = nodes[1].put("/v1/json/member/bob", &JSON, ann);
    for response in [put, nodes[2].call("PATCH", "/v1/kv/member/bob?create=true", &MERGE_PATCH, ann)] {
        let error = assert_error(&response, 409, "UNIQUE_VIOLATION");
        assert_eq!(error["index"], "by_email");
        assert!(!error.to_string().contains("member/ann"), "{error}");
    }
    nodes[0].call("DELETE", "/v1/kv/member/ann", &[], b"").expect(200);
    nodes[1].put("/v1/json/member/bob", &JSON, ann).expect(200);
    nodes[2].call("DELETE", "/v1/indexes/by_email", &[], b"").expect(200);
}

pub(crate) fn batch_fails_only_if_the_result_of_its_query_has_changed(nodes: &[Rest]) {
    let read = |target: &str, body: Value| post(&nodes[0], target, &body).expect(200).json();
    nodes[0].put("/v1/json/bill/1", &JSON, br#"{"open":true,"total":2}"#).expect(200);
    let page = read("/v1/query", json!({ "prefix": "bill/", "where": "open = true", "for_check": true }));
    let totals = read("/v1/aggregate", json!({ "prefix": "bill/", "sum": ["total"], "for_check": true }));
    assert_eq!(totals["groups"][0]["sum"]["total"], 2);
    let commit = |result: &Value| {
        let put = json!({ "put": { "key": "billed", "value": "yes" } });
        let operations = json!([{ "check_range": result["check_range"] }, put]);
        post(&nodes[1], "/v1/batch", &json!({ "atomic": true, "operations": operations })).status
    };
    assert_eq!((commit(&page), commit(&totals)), (200, 200));
    nodes[2].put("/v1/json/bill/2", &JSON, br#"{"open":false,"total":3}"#).expect(200);
    assert_eq!((commit(&page), commit(&totals)), (200, 412));
    nodes[2].put("/v1/json/bill/3", &JSON, br#"{"open":true}"#).expect(200);
    assert_eq!(commit(&page), 412);
}

/// Runs a query, and returns the keys of all its pages.
fn query(node: &Rest, mut body: Value) -> Vec<Value> {
    let mut keys = Vec::new();
    loop {
        let page = post(node, "/v1/query", &body).expect(200).json();
        keys.extend(
            page["items"].as_array().expect("a page has items").iter().map(|item| item["key"].clone()),
        );
        if page["cursor"].is_null() {
            return keys;
        }
        body["cursor"] = page["cursor"].clone();
    }
}
