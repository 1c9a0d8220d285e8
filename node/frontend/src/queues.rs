//! Does for REST and gRPC clients what native clients do themselves: sends jobs, divides a bulk update by partition,
//! and changes a job by its id.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_node_request::access::Caller;
use krita_node_request::queue::invalid;
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::queue::{JOBS_MAX, JobEdit, PARTITIONS, delay_of, delay_until, partition_of};
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::join_all;

use crate::deadline::Deadline;
use crate::gateway::Gateway;
use crate::{batches, idempotency};

/// Sends jobs in one transaction.
pub(super) async fn send(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::SendJobs,
    limit: Option<Duration>,
) -> Result<v1::SendJobsReply, Failure> {
    check_count(request.jobs.len())?;
    let operations = request.jobs.into_iter().map(|job| v1::Operation { operation: Some(Kind::Send(job)) });
    let outcomes = commit(gateway, caller, operations.collect(), request.timeout_ms, limit).await?.outcomes;
    let ids = outcomes.into_iter().filter_map(|outcome| match outcome.outcome? {
        Outcome::Result(result) => Some(String::from_utf8_lossy(&result.value).into_owned()),
        Outcome::Error(_) => None,
    });
    Ok(v1::SendJobsReply { ids: ids.collect() })
}

/// Applies acks, nacks and extensions, with one transaction for each partition.
pub(super) async fn update(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::UpdateJobs,
    limit: Option<Duration>,
) -> Result<v1::UpdateJobsReply, Failure> {
    check_count(request.operations.len())?;
    // Otherwise the rate could reject one partition after another has been updated.
    let ring = gateway.ring()?;
    gateway.chain().admit_batch(caller, &request.operations, None, &ring).await?;
    let mut parts: BTreeMap<u32, Vec<(u32, v1::Operation)>> = BTreeMap::new();
    for (position, operation) in (0..).zip(request.operations) {
        let of_receipt =
            partition_of(&operation).filter(|_| !matches!(operation.operation, Some(Kind::Send(_))));
        let found =
            of_receipt.ok_or_else(|| Failure::invalid("an update must be an ack, a nack or an extension"));
        let partition = found.and_then(|found| found.map(|(_, partition)| partition).map_err(invalid));
        let partition = partition.map_err(|failure| Failure { operation: position, ..failure })?;
        parts.entry(partition).or_default().push((position, operation));
    }
    let deadline = gateway.deadline(request.timeout_ms, limit);
    let updates =
        parts.into_iter().map(|(partition, part)| update_part(gateway, caller, partition, part, deadline));
    let mut results = join_all(updates).await;
    // One partition's "not applied" must not hide that another's outcome is unknown.
    results.sort_by_key(
        |result| !matches!(result, Err(failure) if failure.retry_rule().outcome == v1::ErrorOutcome::Unknown),
    );
    let partly_applied = results.iter().any(Result::is_ok);
    let mut lost = Vec::new();
    for result in results {
        lost.extend(result.map_err(|failure| match partly_applied {
            true => {
                let message =
                    format!("only some of the jobs were updated; for the others: {}", failure.message);
                Failure { message, partly_applied, ..failure }
            }
            false => failure,
        })?);
    }
    lost.sort_unstable();
    Ok(v1::UpdateJobsReply { lost })
}

/// Reads a job and edits it, again if it has changed in between.
pub(super) async fn change_job(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::ChangeJob,
    limit: Option<Duration>,
) -> Result<v1::ChangeJobReply, Failure> {
    let edit = edit_of(request.change)?;
    // A retry would find another handle, and so be another transaction.
    if caller.idempotency().is_some() {
        return Err(Failure::invalid(
            "cannot change a job by id with an idempotency key: use its handle in an atomic batch",
        ));
    }
    let deadline = gateway.deadline(request.timeout_ms, limit);
    let get = v1::GetJob { queue: request.queue, id: request.id, timeout_ms: request.timeout_ms };
    loop {
        let handle =
            gateway.execute_within(caller, &get, Some(deadline.left(gateway.runtime())?)).await?.handle;
        if handle.is_empty() {
            return Ok(v1::ChangeJobReply { changed: false });
        }
        let operations =
            vec![v1::Operation { operation: Some(edit.to_operation(get.queue.clone(), handle)) }];
        match commit(gateway, caller, operations, 0, Some(deadline.left(gateway.runtime())?)).await {
            Err(failure) if failure.code == ErrorCode::JobLost => {}
            result => return result.map(|_| v1::ChangeJobReply { changed: true }),
        }
    }
}

/// Validates the change of a job.
pub(crate) fn edit_of(change: Option<v1::change_job::Change>) -> Result<JobEdit, Failure> {
    use v1::change_job::Change;
    let edit = match change {
        Some(Change::Cancel(true)) => JobEdit::Cancel,
        Some(Change::AtMs(time_ms)) => JobEdit::Reschedule(delay_until(time_ms)),
        Some(Change::DelayMs(delay_ms)) => JobEdit::Reschedule(delay_of(delay_ms)),
        Some(Change::Cancel(false)) | None => {
            return Err(Failure::invalid("the change of a job must be cancel, at_ms or delay_ms"));
        }
    };
    edit.check().map(|()| edit).map_err(invalid)
}

/// Repeats a transaction without each job that it reports as lost. Returns the positions of those jobs.
async fn update_part(
    gateway: &Gateway,
    caller: &Caller,
    partition: u32,
    mut part: Vec<(u32, v1::Operation)>,
    deadline: Deadline,
) -> Result<Vec<u32>, Failure> {
    let mut lost = Vec::new();
    while !part.is_empty() {
        // Every outcome is recorded, so a retry of the request goes through the same rounds.
        let round = match partition < PARTITIONS {
            true => lost.len() as u32 * PARTITIONS + partition,
            false => partition * JOBS_MAX as u32 + lost.len() as u32,
        };
        let caller = idempotency::for_round(caller, round);
        let operations = part.iter().map(|(_, operation)| operation.clone()).collect();
        match commit(gateway, &caller, operations, 0, Some(deadline.left(gateway.runtime())?)).await {
            Ok(_) => break,
            Err(failure)
                if failure.code == ErrorCode::JobLost && (failure.operation as usize) < part.len() =>
            {
                lost.push(part.remove(failure.operation as usize).0);
            }
            Err(failure) => {
                let operation = part.get(failure.operation as usize).map_or(0, |(position, _)| *position);
                return Err(Failure { operation, ..failure });
            }
        }
    }
    Ok(lost)
}

async fn commit(
    gateway: &Gateway,
    caller: &Caller,
    operations: Vec<v1::Operation>,
    timeout_ms: u32,
    limit: Option<Duration>,
) -> Result<v1::KeyBatchReply, Failure> {
    let batch = v1::KeyBatch { operations, timeout_ms, atomic: true, ..Default::default() };
    Box::pin(batches::batch(gateway, caller, batch, limit)).await
}

fn check_count(count: usize) -> Result<(), Failure> {
    (1..=JOBS_MAX)
        .contains(&count)
        .ok_or_else(|| Failure::invalid(format!("a request must have 1 to {JOBS_MAX} jobs, not {count}")))
}

#[cfg(test)]
mod tests {
    use krita_proto::placement::KeyPlacement;
    use krita_proto::sharding::ShardRing;

    use super::*;
    use crate::testing::{ADMIN_TOKEN, SHARD_COUNT, TestServer, key_on, run};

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
                let ack =
                    v1::OperationAck { queue: "q".into(), receipt: format!("{partition}-{:018x}-7", 1) };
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
                let ack =
                    v1::OperationAck { queue: "q".into(), receipt: format!("{partition}-{:018x}-7", 1) };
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
            for (header, status) in [("", "HTTP/1.1 424"), ("krita-attempt-deadline: 0\r\n", "HTTP/1.1 200")]
            {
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
            server
                .backend
                .respond(&Failure { operation: 1, ..Failure::new(ErrorCode::JobLost, "") }.to_wire());
            server.backend.respond(&v1::TransactReply::default());
            let request = v1::UpdateJobs { operations: vec![ack(0), ack(1), ack(2)], timeout_ms: 0 };
            assert_eq!(update(&server.gateway(), &server.admin(), request, None).await.unwrap().lost, [1]);
            assert_eq!(server.backend.messages::<v1::Transact>()[1].operations, [ack(0), ack(2)]);
        });
    }
}
