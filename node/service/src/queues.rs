//! Does for REST and gRPC clients what native clients do themselves: sends jobs, divides a bulk update by partition,
//! and changes a job by its id.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::queue::invalid;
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
pub async fn send(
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
pub async fn update(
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
pub async fn change_job(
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
pub fn edit_of(change: Option<v1::change_job::Change>) -> Result<JobEdit, Failure> {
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

pub async fn commit(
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
