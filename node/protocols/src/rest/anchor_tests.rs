//! Tests of atomic batches with an `anchor_key`, against a fake backend.

use krita_node_service::testing::{ADMIN_TOKEN, SHARD_COUNT, TestServer};
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{PARTITIONS, partition_of, partition_prefix};
use krita_proto::routing::ring_position;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use serde_json::{Value, json};

use crate::testing::run;

const REQUEST_ID: &str = "krita-request-id: session=7, sequence=1, anchored=true\r\n";
const RANDOM_KEY: &str = "idempotency-key: k\r\nkrita-idempotency-scope: unique\r\n";

fn prepare(server: &TestServer) {
    server.load_newest_metadata();
    server.backend.set_ring(Some(ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)));
}

async fn post(server: &TestServer, identity: &str, body: &Value) -> String {
    let body = body.to_string();
    let content = format!("content-type: application/json\r\ncontent-length: {}\r\n", body.len());
    let headers = format!("token: {ADMIN_TOKEN}\r\n{identity}{content}");
    server.http_with_body("POST /v1/batch", &headers, &body).await
}

async fn commit(server: &TestServer, identity: &str, anchor: &str, operations: Value) -> v1::Transact {
    server.backend.respond(&v1::TransactReply::default());
    let body = json!({"atomic": true, "anchor_key": anchor, "operations": operations});
    let response = post(server, identity, &body).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    server.backend.messages().pop().unwrap()
}

#[test]
fn batch_and_its_settle_reach_only_the_position_of_the_anchor() {
    run("", async |server| {
        prepare(&server);
        let operations = json!([{"add": {"key": "{a}", "delta": 1}}, {"delete": {"key": "b"}}]);
        let sent = commit(&server, REQUEST_ID, "b", operations).await;
        assert_eq!(sent.position, Some(ring_position(b"b")));

        server.backend.respond(&v1::SettleReply::default());
        let headers = format!("token: {ADMIN_TOKEN}\r\ncontent-length: 0\r\n{REQUEST_ID}");
        let response = server.http_with_headers("POST /v1/settle?key=b&anchor_key=b", &headers).await;
        assert!(response.contains(r#""applied":false"#), "{response}");
        let [settle] = &server.backend.messages::<v1::Settle>()[..] else { panic!("not one settle") };
        assert_eq!((settle.position, settle.request_id), (sent.position, sent.request_id));
    });
}

#[test]
fn job_goes_to_the_partition_of_its_anchor_without_a_binding() {
    run("", async |server| {
        prepare(&server);
        for partition in 0..PARTITIONS {
            let anchor = String::from_utf8(partition_prefix("q", partition).to_vec()).unwrap();
            let send = json!([{"send": {"queue": "q", "value": ""}}]);
            let sent = commit(&server, RANDOM_KEY, &anchor, send.clone()).await;
            assert_eq!(partition_of(&sent.operations[0]), Some(Ok(("q", partition))));
            assert_eq!(commit(&server, RANDOM_KEY, &anchor, send).await.operations, sent.operations);
        }
        assert_eq!(server.backend.executed().len(), 2 * PARTITIONS as usize);
    });
}

#[test]
fn request_id_must_say_whether_its_batch_has_an_anchor() {
    run("", async |server| {
        prepare(&server);
        let plain = "krita-request-id: session=7, sequence=1\r\n";
        let mut body = json!({"atomic": true, "operations": [{"delete": {"key": "b"}}]});
        let mut responses = vec![post(&server, REQUEST_ID, &body).await];
        body["anchor_key"] = json!("b");
        responses.push(post(&server, plain, &body).await);
        for (request, id) in [
            ("POST /v1/settle?key=b&atomic=true", REQUEST_ID),
            ("POST /v1/settle?key=b&anchor_key=b", plain),
            ("PUT /v1/kv/b", REQUEST_ID),
        ] {
            let headers = format!("token: {ADMIN_TOKEN}\r\ncontent-length: 0\r\n{id}");
            responses.push(server.http_with_headers(request, &headers).await);
        }
        for response in responses {
            assert!(response.starts_with("HTTP/1.1 400") && response.contains("anchored=true"), "{response}");
        }
        assert!(server.backend.executed().is_empty());
    });
}

#[test]
fn reused_key_without_a_binding_gives_a_different_job_another_id() {
    run("", async |server| {
        prepare(&server);
        let mut ids = std::collections::BTreeSet::new();
        for (anchor, value) in [("a", "1"), ("a", "2"), ("b", "1")] {
            let send = json!([{"send": {"queue": "q", "value": value}}]);
            let sent = commit(&server, RANDOM_KEY, anchor, send).await;
            let Some(Kind::Send(job)) = &sent.operations[0].operation else { panic!("not a send") };
            assert!(ids.insert(job.id.clone()), "{anchor} {value}");
        }
    });
}

#[test]
fn anchor_must_be_the_only_choice_of_an_atomic_batch() {
    run("", async |server| {
        let operations = json!([{"delete": {"key": "a"}}]);
        for body in [
            json!({"operations": operations, "anchor_key": "a"}),
            json!({"operations": operations, "atomic": true, "anchor_key": ""}),
            json!({"operations": operations, "atomic": true, "anchor_key": "a", "coordinator_key": "a"}),
        ] {
            assert!(post(&server, "", &body).await.starts_with("HTTP/1.1 400"), "{body}");
        }
    });
}
