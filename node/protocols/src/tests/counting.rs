//! A REST or gRPC request counts once in the metrics, the slow requests and the audit log, with its final outcome.

use futures_util::FutureExt as _;
use krita_node_failure::Failure;
use krita_node_request::metrics::sample::CoreSample;
use krita_node_request::metrics::table::Id;
use krita_node_service::batches;
use krita_node_service::testing::{ADMIN_TOKEN, SHARD_COUNT, TestServer, key_on};
use krita_proto::v1;

use crate::testing::run;

/// The series of `krita_requests_total` that are not 0.
pub(super) fn counted(server: &TestServer) -> Vec<String> {
    let mut sample = CoreSample::default();
    server.metrics.sample(&mut sample);
    assert_eq!(sample.value(Id::RequestsInFlight, &[]), Some(0.0));
    let series = sample.of(Id::Requests).filter(|series| series.value > 0.0);
    series.map(|series| format!("{} {}", series.labels.join(" "), series.value)).collect()
}

/// Returns a batch with one put for each slice.
fn batch() -> v1::KeyBatch {
    let put = |slice| v1::OperationPut { key: key_on(slice), ..Default::default() };
    let operations = (1..=SHARD_COUNT).map(|slice| Some(v1::operation::Operation::Put(put(slice))));
    let operations = operations.map(|operation| v1::Operation { operation }).collect();
    v1::KeyBatch { operations, ..Default::default() }
}

fn part_reply() -> v1::BatchReply {
    v1::BatchReply { results: vec![v1::OperationResult::default()], ..Default::default() }
}

#[test]
fn request_in_an_outage_counts_once_with_its_total_latency() {
    let operations = r#""operations":[{"put":{"key":"a","value":"1"}},{"put":{"key":"b","value":"2"}}]"#;
    let (plain, atomic) = (format!("{{{operations}}}"), format!(r#"{{"atomic":true,{operations}}}"#));
    for (request, headers, body, operation) in [
        ("PUT /v1/kv/a", "", "x".to_owned(), "put"),
        ("PUT /v1/kv/a", "idempotency-key: k\r\n", "x".to_owned(), "put"),
        ("GET /v1/kv/a", "", String::new(), "get"),
        ("DELETE /v1/kv/a", "", String::new(), "delete"),
        ("POST /v1/add/a", "", r#"{"delta":1}"#.to_owned(), "batch"),
        ("POST /v1/batch", "", plain.clone(), "batch"),
        ("POST /v1/batch", "idempotency-key: k\r\n", plain, "batch"),
        ("POST /v1/batch", "", atomic, "transaction"),
        ("GET /v1/scan", "", String::new(), "scan"),
        ("GET /v1/scan?reverse=true", "", String::new(), "scan"),
        ("GET /v1/count", "", String::new(), "query"),
        ("DELETE /v1/range?prefix=a", "", String::new(), "delete_range"),
        ("POST /v1/snapshots", "", String::new(), "snapshot"),
    ] {
        run("", async move |server| {
            server.form_cluster(1);
            server.load_newest_metadata();
            (0..1_000).for_each(|_| server.backend.respond(&Failure::unavailable("no leader").to_wire()));
            let json = if body.starts_with('{') { "content-type: application/json\r\n" } else { "" };
            let headers =
                format!("token: {ADMIN_TOKEN}\r\n{headers}{json}content-length: {}\r\n", body.len());
            let response = server.http_with_body(request, &headers, &body).await;
            assert_eq!(
                counted(&server),
                [format!("{operation} http UNAVAILABLE 1")],
                "{request}: {response}"
            );
            let (slow, totals) = (server.metrics.noteworthy().0, server.metrics.totals());
            assert!(matches!(&slow[..], [only] if only.took_us > 1_400_000), "{request}: {slow:?}");
            assert_eq!((totals.reads, totals.writes, totals.errors), (0, 0, 1), "{request}");
            let is_write = !request.starts_with("GET") && operation != "snapshot";
            assert_eq!(server.records.take().len(), usize::from(is_write), "{request}");
        });
    }
}

#[test]
fn retried_request_is_counted_once_as_a_success() {
    run("", async |server| {
        server.backend.respond(&Failure::unavailable("no leader").to_wire());
        server.backend.respond(&v1::WriteReply::default());
        server.http("DELETE /v1/kv/a", ADMIN_TOKEN).await;
        assert_eq!(counted(&server), ["delete http OK 1"]);
    });
}

#[test]
fn a_batch_has_one_audit_record_for_each_outcome() {
    run("", async |server| {
        (0..SHARD_COUNT).for_each(|_| server.backend.respond(&part_reply()));
        batches::batch(&server.gateway(), &server.admin(), batch(), None).await.unwrap();
        assert_eq!(server.records.take(), ["admin native batch OK"]);
        server.backend.respond(&Failure::shed("full").to_wire());
        (1..SHARD_COUNT).for_each(|_| server.backend.respond(&part_reply()));
        batches::batch(&server.gateway(), &server.admin(), batch(), None).await.unwrap();
        assert_eq!(server.records.take(), ["admin native batch OK", "admin native batch OVERLOADED"]);
        assert_eq!(counted(&server), ["batch http OK 1", "batch http OVERLOADED 1"]);
    });
}

#[test]
fn an_abandoned_request_counts_once() {
    run("", async |server| {
        let (gateway, admin) = (server.gateway(), server.admin());
        assert!(batches::batch(&gateway, &admin, batch(), None).now_or_never().is_none());
        let get = v1::Get { key: "a".into(), ..Default::default() };
        assert!(gateway.execute(&admin, &get).now_or_never().is_none());
        drop(server.backend.take_parked());
        assert_eq!(counted(&server), ["get http DEADLINE_EXCEEDED 1", "batch http UNKNOWN_OUTCOME 1"]);
        assert_eq!(server.records.take(), ["admin native batch UNKNOWN_OUTCOME"]);
    });
}

#[test]
fn internal_requests_are_not_counted() {
    run("", async |server| {
        server.backend.respond(&v1::GetReply::default());
        server.chain.ask(&server.backend, &v1::Get { key: "a".into(), ..Default::default() }).await.unwrap();
        assert_eq!(counted(&server), [""; 0]);
    });
}
