//! Tests of the service's `queues`, through the protocols.

use krita_node_failure::Failure;
use krita_node_service::batches;
use krita_node_service::queues::{commit, update};
use krita_node_service::testing::{ADMIN_TOKEN, SHARD_COUNT, TestServer, key_on};
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::v1::operation::Operation as Kind;

use crate::testing::run;

fn use_hash_tags(server: &TestServer) {
    server.backend.set_ring(Some(ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)));
}

#[test]
fn retry_of_a_batch_sends_the_same_jobs_and_returns_their_ids() {
    run("", async |server| {
        use_hash_tags(&server);
        let send = Kind::Send(v1::OperationSend { queue: "q".into(), ..Default::default() });
        let mut replies = Vec::new();
        for sequence in [1, 1, 2] {
            server.backend.respond(&v1::TransactReply::default());
            let batch = v1::KeyBatch {
                operations: vec![v1::Operation { operation: Some(send.clone()) }; 2],
                request_id: Some(v1::RequestId { session: 7, sequence, ..Default::default() }),
                atomic: true,
                ..Default::default()
            };
            replies.push(batches::batch(&server.gateway(), &server.admin(), batch, None).await.unwrap());
        }
        let sent = server.backend.messages::<v1::Transact>();
        assert!(sent[0] == sent[1] && replies[0] == replies[1] && replies[1] != replies[2]);
        let Some(Kind::Send(job)) = &sent[0].operations[1].operation else { panic!("{sent:?}") };
        let id = v1::OperationResult { value: job.id.clone().into(), ..Default::default() };
        assert_eq!(
            (id.value.len(), &replies[0].outcomes[1].outcome),
            (32, &Some(Outcome::Result(id.clone())))
        );
    });
}

#[test]
fn send_does_not_attract_the_coordinator_of_a_batch() {
    run("", async |server| {
        use_hash_tags(&server);
        for slice in 1..=SHARD_COUNT {
            server.backend.respond(&v1::TransactReply::default());
            let send = Kind::Send(v1::OperationSend { queue: "q".into(), ..Default::default() });
            let delete = Kind::Delete(v1::OperationDelete { key: key_on(slice), condition: None });
            let operations = [send, delete].map(|it| v1::Operation { operation: Some(it) }).into();
            commit(&server.gateway(), &server.admin(), operations, 0, None).await.unwrap();
        }
        let coordinators = server.backend.messages::<v1::Transact>().into_iter().map(|it| it.shard);
        assert!(coordinators.eq(1..=SHARD_COUNT));
    });
}

#[test]
fn bulk_ack_reports_the_unknown_outcome_of_any_partition() {
    run("", async |server| {
        use_hash_tags(&server);
        let ack = |partition: u8| {
            let ack = v1::OperationAck { queue: "q".into(), receipt: format!("{partition}-{:018x}-7", 1) };
            v1::Operation { operation: Some(Kind::Ack(ack)) }
        };
        for code in [ErrorCode::QuotaExceeded, ErrorCode::Internal] {
            server.backend.respond(&Failure::new(code, "").to_wire());
        }
        let request = v1::UpdateJobs { operations: vec![ack(1), ack(2)], timeout_ms: 0 };
        let failure = update(&server.gateway(), &server.admin(), request, None).await.unwrap_err();
        assert_eq!(failure.retry_rule().outcome, v1::ErrorOutcome::Unknown);
    });
}

#[test]
fn half_done_bulk_ack_has_an_unknown_outcome() {
    run("", async |server| {
        use_hash_tags(&server);
        let ack = |partition: u8| {
            let ack = v1::OperationAck { queue: "q".into(), receipt: format!("{partition}-{:018x}-7", 1) };
            v1::Operation { operation: Some(Kind::Ack(ack)) }
        };
        server.backend.respond(&v1::TransactReply::default());
        server.backend.respond(&Failure::new(ErrorCode::QuotaExceeded, "").to_wire());
        let request = v1::UpdateJobs { operations: vec![ack(1), ack(2)], timeout_ms: 0 };
        let failure = update(&server.gateway(), &server.admin(), request, None).await.unwrap_err();
        let forwarded = Failure::from_wire(failure.to_wire());
        assert_eq!(forwarded.code, ErrorCode::QuotaExceeded);
        assert_eq!(forwarded.retry_rule().outcome, v1::ErrorOutcome::Unknown);
    });
}

#[test]
fn bulk_ack_with_a_lost_job_has_an_error_status() {
    run("", async |server| {
        use_hash_tags(&server);
        let body = format!(r#"{{"receipts":["2-{:018x}-7","2-{:018x}-7"]}}"#, 1, 2);
        for (header, status) in [("", "HTTP/1.1 424"), ("krita-attempt-deadline: 0\r\n", "HTTP/1.1 200")] {
            server.backend.respond(&Failure::new(ErrorCode::JobLost, "").to_wire());
            server.backend.respond(&v1::TransactReply::default());
            let headers = format!(
                "token: {ADMIN_TOKEN}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n{header}",
                body.len()
            );
            let response = server.http_with_body("POST /v1/queues/q/ack", &headers, &body).await;
            assert!(response.starts_with(status) && response.contains(r#""lost":[0]"#), "{response}");
        }
    });
}

#[test]
fn bulk_ack_continues_without_a_lost_job() {
    run("", async |server| {
        use_hash_tags(&server);
        let ack = |claim: u8| {
            let ack = v1::OperationAck { queue: "q".into(), receipt: format!("2-{claim:018x}-7") };
            v1::Operation { operation: Some(Kind::Ack(ack)) }
        };
        server.backend.respond(&Failure { operation: 1, ..Failure::new(ErrorCode::JobLost, "") }.to_wire());
        server.backend.respond(&v1::TransactReply::default());
        let request = v1::UpdateJobs { operations: vec![ack(0), ack(1), ack(2)], timeout_ms: 0 };
        assert_eq!(update(&server.gateway(), &server.admin(), request, None).await.unwrap().lost, [1]);
        assert_eq!(server.backend.messages::<v1::Transact>()[1].operations, [ack(0), ack(2)]);
    });
}
