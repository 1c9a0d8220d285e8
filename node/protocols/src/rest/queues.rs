//! `/v1/queues`: sends, receives and updates jobs, and inspects and changes queues.

use bytes::Bytes;
use krita_net::http::{Done, OutgoingBody, Response, StatusCode};
use krita_node_failure::Failure;
use krita_node_request::queue::operations::job_lost;
use krita_node_service::gateway::Gateway;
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
use super::routes::QueueEndpoint;
use super::{Call, RequestBody, RestResult, response};
use crate::unfinished::Reporting;

/// The largest body of any request but a send.
const BODY_BYTES_MAX: usize = 256 * 1024;

pub(super) async fn serve(
    gateway: &Gateway,
    call: &Call<'_>,
    endpoint: QueueEndpoint,
    body: &mut RequestBody,
) -> RestResult {
    let (queue, timeout_ms) = (Bytes::from(call.named()?), call.query.timeout_ms()?);
    let purge = |scope: v1::PurgeScope| Change::Purge(v1::QueuePurge { scope: scope as i32 });
    let change = match endpoint {
        QueueEndpoint::List | QueueEndpoint::Show => return list(gateway, call, queue).await,
        QueueEndpoint::Peek => return peek(gateway, call, queue).await,
        QueueEndpoint::Receive => return receive(gateway, call, queue).await,
        QueueEndpoint::Withdraw => return withdraw(gateway, call, queue).await,
        QueueEndpoint::Get => {
            let reply =
                gateway.execute(&call.caller, &v1::GetJob { queue, id: job_id(call)?, timeout_ms }).await?;
            return Ok(response::ok(&QueueJobFound::from_wire(&reply)));
        }
        QueueEndpoint::Cancel => return change_job(gateway, call, queue, JobChange::Cancel(true)).await,
        QueueEndpoint::Reschedule => {
            let change = parse_json::<QueueRescheduleBody>(call, body, BODY_BYTES_MAX).await?.into_wire()?;
            return change_job(gateway, call, queue, change).await;
        }
        QueueEndpoint::Send => {
            let jobs =
                parse_json::<QueueSendBody>(call, body, JSON_BODY_BYTES_MAX).await?.into_wire(&queue)?;
            let reply = queues::send(gateway, &call.caller, v1::SendJobs { jobs, timeout_ms }, None).await?;
            return Ok(done(&QueueJobsSent { ids: reply.ids }));
        }
        QueueEndpoint::Ack => {
            let acks = parse_json::<QueueAckBody>(call, body, BODY_BYTES_MAX).await?.into_wire(&queue);
            return update(gateway, call, acks).await;
        }
        QueueEndpoint::Nack => {
            let nacks = parse_json::<QueueNackBody>(call, body, BODY_BYTES_MAX).await?.into_wire(&queue)?;
            return update(gateway, call, nacks).await;
        }
        QueueEndpoint::Extend => {
            let extensions =
                parse_json::<QueueExtendBody>(call, body, BODY_BYTES_MAX).await?.into_wire(&queue)?;
            return update(gateway, call, extensions).await;
        }
        QueueEndpoint::Configure => {
            Change::Configure(parse_json::<QueueSettingsBody>(call, body, BODY_BYTES_MAX).await?.into_wire())
        }
        QueueEndpoint::Redrive => {
            Change::Redrive(parse_json::<QueueRedriveBody>(call, body, BODY_BYTES_MAX).await?.into_wire()?)
        }
        QueueEndpoint::Purge if call.query.switch("dead")? => purge(v1::PurgeScope::DeadLetters),
        QueueEndpoint::Purge => purge(v1::PurgeScope::Jobs),
        QueueEndpoint::Delete => purge(v1::PurgeScope::Queue),
    };
    let mut request = v1::ChangeQueue {
        queue,
        change: Some(change),
        timeout_ms,
        cursor: cursor(call)?,
        cursor_first: endpoint != QueueEndpoint::Configure,
        ..Default::default()
    };
    let reporting = Reporting::of_request(&mut request.cursor);
    let mut reply = gateway.execute(&call.caller, &request).await?;
    let error = reporting.of_reply(&mut reply.cursor).map(RestError::unfinished);
    let cursor = unless_empty(&reply.cursor).map(str::to_owned);
    if endpoint == QueueEndpoint::Configure {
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

/// Lists all queues if `queue` is empty, and otherwise shows that one.
async fn list(gateway: &Gateway, call: &Call<'_>, queue: Bytes) -> RestResult {
    let (queues_max, cursor, timeout_ms) = (limit(call)?, cursor(call)?, call.query.timeout_ms()?);
    let request = v1::ListQueues { queue, queues_max, cursor, timeout_ms };
    let reply = gateway.execute(&call.caller, &request).await?;
    let mut queues = reply.queues.iter().map(Queue::from_wire);
    if request.queue.is_empty() {
        let page = QueuePage { queues: queues.collect(), cursor: unless_empty(&reply.cursor) };
        return Ok(response::ok(&page));
    }
    let queue = queues.next().ok_or_else(|| Failure::new(ErrorCode::Internal, "the reply has no queue"))?;
    Ok(response::ok(&queue))
}

async fn peek(gateway: &Gateway, call: &Call<'_>, queue: Bytes) -> RestResult {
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
    let (jobs_max, cursor, timeout_ms) = (limit(call)?, cursor(call)?, call.query.timeout_ms()?);
    let request = v1::PeekJobs { queue, state: state as i32, jobs_max, cursor, timeout_ms };
    let reply = gateway.execute(&call.caller, &request).await?;
    let jobs = reply.jobs.iter().map(QueueJob::from_wire).collect();
    Ok(response::ok(&QueueJobPage { jobs, cursor: unless_empty(&reply.cursor) }))
}

async fn receive(gateway: &Gateway, call: &Call<'_>, queue: Bytes) -> RestResult {
    let request = v1::ReceiveJobs {
        queue,
        prefetch: call.query.number("prefetch", 0, JOBS_MAX as u32 - 1)?.unwrap_or(0),
        receive_id: call.query.number("receive_id", 1, u64::MAX)?.unwrap_or(0),
        jobs_max: limit(call)?,
        visibility_ms: visibility_ms(call.query.text("visibility")?)?,
        wait_ms: call.query.wait_ms()?.unwrap_or(0),
        timeout_ms: call.query.timeout_ms()?,
        // The header has been checked.
        attempt_deadline_ms: 0,
    };
    let reply = gateway.execute_within(&call.caller, &request, call.limit).await?;
    Ok(response::ok(&QueueJobsReceived { jobs: reply.jobs.iter().map(QueueJob::from_wire).collect() }))
}

async fn update(gateway: &Gateway, call: &Call<'_>, updates: Vec<Kind>) -> RestResult {
    let is_single = updates.len() == 1;
    let operations = updates.into_iter().map(|update| v1::Operation { operation: Some(update) }).collect();
    let request = v1::UpdateJobs { operations, timeout_ms: call.query.timeout_ms()? };
    let lost = queues::update(gateway, &call.caller, request, None).await?.lost;
    // Respond with an error status, so that a script that checks only the status does not proceed.
    if is_single && !lost.is_empty() {
        return Err(job_lost().into());
    }
    let is_error = !lost.is_empty() && !call.headers.contains_key(crate::headers::DEADLINE_HEADER);
    let mut response = done(&QueueJobsUpdated { lost });
    *response.status_mut() = if is_error { StatusCode::FAILED_DEPENDENCY } else { StatusCode::OK };
    Ok(response)
}

async fn withdraw(gateway: &Gateway, call: &Call<'_>, queue: Bytes) -> RestResult {
    let withdraw = call.query.number("receive_id", 1, u64::MAX)?;
    let withdraw = withdraw.ok_or_else(|| RestError::invalid("the parameter receive_id is required"))?;
    let request =
        v1::ChangeQueue { queue, withdraw, timeout_ms: call.query.timeout_ms()?, ..Default::default() };
    let jobs = gateway.execute(&call.caller, &request).await?.jobs;
    Ok(done(&QueueChanged { jobs, more: false, cursor: None, error: None }))
}

async fn change_job(gateway: &Gateway, call: &Call<'_>, queue: Bytes, change: JobChange) -> RestResult {
    let request = v1::ChangeJob {
        queue,
        id: job_id(call)?,
        change: Some(change),
        timeout_ms: call.query.timeout_ms()?,
    };
    let changed = Box::pin(queues::change_job(gateway, &call.caller, request, None)).await?.changed;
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
    let mut response = response::ok(body);
    response.extensions_mut().insert(Done);
    response
}
