//! `/v1/queues`: sends, receives and updates jobs, and inspects and changes queues.

use bytes::Bytes;
use krita_net::http::{OutgoingBody, Response, StatusCode};
use krita_node_failure::Failure;
use krita_node_request::queue::operations::job_lost;
use krita_node_service::queues;
use krita_proto::error::ErrorCode;
use krita_proto::queue::JOBS_MAX;
use krita_proto::v1;
use krita_proto::v1::change_job::Change as JobChange;
use krita_proto::v1::change_queue::Change;
use krita_proto::v1::operation::Operation as Kind;
use serde::Serialize;

use super::bodies::jobs::{QueueJobChanged, QueueJobFound, QueueRescheduleBody};
use super::bodies::queues::{
    Queue, QueueAckBody, QueueChanged, QueueExtendBody, QueueJob, QueueJobPage, QueueJobsReceived,
    QueueJobsSent, QueueJobsUpdated, QueueNackBody, QueuePage, QueueRedriveBody, QueueSendBody,
    QueueSettings, QueueSettingsBody, unless_empty, visibility_ms,
};
use super::error::RestError;
use super::kv::{JSON_BODY_BYTES_MAX, parse_json};
use super::{Call, RequestBody, RestResult, response};
use crate::headers::mark_done;
use crate::unfinished::Reporting;

/// The largest body of any request but a send.
const BODY_BYTES_MAX: usize = 256 * 1024;

pub(super) async fn send(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let (queue, timeout_ms) = target(call)?;
    let jobs = parse_json::<QueueSendBody>(call, body, JSON_BODY_BYTES_MAX).await?.into_wire(&queue)?;
    let reply = queues::send(call.gateway, &call.caller, v1::SendJobs { jobs, timeout_ms }, None).await?;
    Ok(done(&QueueJobsSent { ids: reply.ids }))
}

pub(super) async fn ack(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let (queue, _) = target(call)?;
    update(call, parse_json::<QueueAckBody>(call, body, BODY_BYTES_MAX).await?.into_wire(&queue)).await
}

pub(super) async fn nack(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let (queue, _) = target(call)?;
    update(call, parse_json::<QueueNackBody>(call, body, BODY_BYTES_MAX).await?.into_wire(&queue)?).await
}

pub(super) async fn extend(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let (queue, _) = target(call)?;
    update(call, parse_json::<QueueExtendBody>(call, body, BODY_BYTES_MAX).await?.into_wire(&queue)?).await
}

pub(super) async fn get_job(call: &Call<'_>) -> RestResult {
    let (queue, timeout_ms) = target(call)?;
    let reply =
        call.gateway.execute(&call.caller, &v1::GetJob { queue, id: job_id(call)?, timeout_ms }).await?;
    Ok(response::ok(&QueueJobFound::from_wire(&reply)))
}

pub(super) async fn cancel(call: &Call<'_>) -> RestResult {
    change_job(call, target(call)?, JobChange::Cancel(true)).await
}

pub(super) async fn reschedule(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let target = target(call)?;
    let change = parse_json::<QueueRescheduleBody>(call, body, BODY_BYTES_MAX).await?.into_wire()?;
    change_job(call, target, change).await
}

pub(super) async fn configure(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let target = target(call)?;
    let settings = parse_json::<QueueSettingsBody>(call, body, BODY_BYTES_MAX).await?.into_wire();
    change_queue(call, target, Change::Configure(settings)).await
}

pub(super) async fn redrive(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let target = target(call)?;
    let redrive = parse_json::<QueueRedriveBody>(call, body, BODY_BYTES_MAX).await?.into_wire()?;
    change_queue(call, target, Change::Redrive(redrive)).await
}

pub(super) async fn purge(call: &Call<'_>) -> RestResult {
    let target = target(call)?;
    let scope = if call.query.switch("dead")? { v1::PurgeScope::DeadLetters } else { v1::PurgeScope::Jobs };
    change_queue(call, target, Change::Purge(v1::QueuePurge { scope: scope as i32 })).await
}

pub(super) async fn delete(call: &Call<'_>) -> RestResult {
    let purge = v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 };
    change_queue(call, target(call)?, Change::Purge(purge)).await
}

/// The queue in the path, and the request's timeout in milliseconds.
fn target(call: &Call<'_>) -> Result<(Bytes, u32), RestError> {
    Ok((Bytes::from(call.named()?), call.query.timeout_ms()?))
}

async fn change_queue(call: &Call<'_>, (queue, timeout_ms): (Bytes, u32), change: Change) -> RestResult {
    let configures = matches!(change, Change::Configure(_));
    let mut request = v1::ChangeQueue {
        queue,
        change: Some(change),
        timeout_ms,
        cursor: cursor(call)?,
        cursor_first: !configures,
        ..Default::default()
    };
    let reporting = Reporting::of_request(&mut request.cursor);
    let mut reply = call.gateway.execute(&call.caller, &request).await?;
    let error = reporting.of_reply(&mut reply.cursor).map(RestError::unfinished);
    let cursor = unless_empty(&reply.cursor).map(str::to_owned);
    if configures {
        return Ok(done(&QueueSettings::from_wire(reply.settings, cursor)));
    }
    let changed = QueueChanged {
        jobs: reply.jobs,
        more: reply.more,
        cursor,
        error: error.as_ref().map(RestError::detail),
    };
    Ok(error.map_or_else(|| done(&changed), |error| response::json(error.status(), &changed)))
}

/// Lists all queues if the path names none, and otherwise shows that one.
pub(super) async fn list(call: &Call<'_>) -> RestResult {
    let (queue, timeout_ms) = target(call)?;
    let request = v1::ListQueues { queue, queues_max: limit(call)?, cursor: cursor(call)?, timeout_ms };
    let reply = call.gateway.execute(&call.caller, &request).await?;
    let mut queues = reply.queues.iter().map(Queue::from_wire);
    if request.queue.is_empty() {
        let page = QueuePage { queues: queues.collect(), cursor: unless_empty(&reply.cursor) };
        return Ok(response::ok(&page));
    }
    let queue = queues.next().ok_or_else(|| Failure::new(ErrorCode::Internal, "the reply has no queue"))?;
    Ok(response::ok(&queue))
}

pub(super) async fn peek(call: &Call<'_>) -> RestResult {
    let (queue, timeout_ms) = target(call)?;
    let state = match call.query.text("state")? {
        None | Some("ready") => v1::QueueJobState::Ready,
        Some("delayed") => v1::QueueJobState::Delayed,
        Some("blocked") => v1::QueueJobState::Blocked,
        Some("in_flight") => v1::QueueJobState::InFlight,
        Some("dead") => v1::QueueJobState::Dead,
        Some(other) => {
            let message = format!("state must be ready, delayed, blocked, in_flight or dead, not {other:?}");
            return Err(RestError::invalid(message));
        }
    };
    let request = v1::PeekJobs {
        queue,
        state: state as i32,
        jobs_max: limit(call)?,
        cursor: cursor(call)?,
        timeout_ms,
    };
    let reply = call.gateway.execute(&call.caller, &request).await?;
    let jobs = reply.jobs.iter().map(QueueJob::from_wire).collect();
    Ok(response::ok(&QueueJobPage { jobs, cursor: unless_empty(&reply.cursor) }))
}

pub(super) async fn receive(call: &Call<'_>) -> RestResult {
    let (queue, timeout_ms) = target(call)?;
    let request = v1::ReceiveJobs {
        queue,
        prefetch: call.query.number("prefetch", 0, JOBS_MAX as u32 - 1)?.unwrap_or(0),
        receive_id: call.query.number("receive_id", 1, u64::MAX)?.unwrap_or(0),
        jobs_max: limit(call)?,
        visibility_ms: visibility_ms(call.query.text("visibility")?)?,
        wait_ms: call.query.wait_ms()?.unwrap_or(0),
        timeout_ms,
        // The header has been checked.
        attempt_deadline_ms: 0,
    };
    let reply = call.gateway.execute_within(&call.caller, &request, call.limit).await?;
    Ok(response::ok(&QueueJobsReceived { jobs: reply.jobs.iter().map(QueueJob::from_wire).collect() }))
}

async fn update(call: &Call<'_>, updates: Vec<Kind>) -> RestResult {
    let is_single = updates.len() == 1;
    let operations = updates.into_iter().map(|update| v1::Operation { operation: Some(update) }).collect();
    let request = v1::UpdateJobs { operations, timeout_ms: call.query.timeout_ms()? };
    let lost = queues::update(call.gateway, &call.caller, request, None).await?.lost;
    // Respond with an error status, so that a script that checks only the status does not proceed.
    if is_single && !lost.is_empty() {
        return Err(job_lost().into());
    }
    let is_error = !lost.is_empty() && !call.headers.contains_key(crate::headers::DEADLINE_HEADER);
    let mut response = done(&QueueJobsUpdated { lost });
    *response.status_mut() = if is_error { StatusCode::FAILED_DEPENDENCY } else { StatusCode::OK };
    Ok(response)
}

pub(super) async fn withdraw(call: &Call<'_>) -> RestResult {
    let (queue, timeout_ms) = target(call)?;
    let withdraw = call.query.number("receive_id", 1, u64::MAX)?;
    let withdraw = withdraw.ok_or_else(|| RestError::invalid("the parameter receive_id is required"))?;
    let request = v1::ChangeQueue { queue, withdraw, timeout_ms, ..Default::default() };
    let jobs = call.gateway.execute(&call.caller, &request).await?.jobs;
    Ok(done(&QueueChanged { jobs, more: false, cursor: None, error: None }))
}

async fn change_job(call: &Call<'_>, (queue, timeout_ms): (Bytes, u32), change: JobChange) -> RestResult {
    let request = v1::ChangeJob { queue, id: job_id(call)?, change: Some(change), timeout_ms };
    let changed = Box::pin(queues::change_job(call.gateway, &call.caller, request, None)).await?.changed;
    Ok(done(&QueueJobChanged { changed }))
}

fn job_id(call: &Call<'_>) -> Result<String, RestError> {
    Ok(call.query.text("id")?.ok_or_else(|| RestError::invalid("the parameter id is required"))?.to_owned())
}

fn limit(call: &Call<'_>) -> Result<u32, RestError> {
    Ok(call.query.number("limit", 1, JOBS_MAX as u32)?.unwrap_or(0))
}

fn cursor(call: &Call<'_>) -> Result<String, RestError> {
    Ok(call.query.text("cursor")?.unwrap_or_default().to_owned())
}

/// The response to a request that has changed data.
fn done(body: &impl Serialize) -> Response<OutgoingBody> {
    mark_done(response::ok(body))
}
