//! The methods of `krita.v1.Krita` for queues that have no native message of their own.

use krita_node_request::queue::operations::job_lost;
use krita_node_service::queues;
use krita_proto::v1;

use super::framing::{frame, unary};
use super::status::Status;
use super::{Call, GrpcResult, RequestBody};
use crate::headers::{DEADLINE_HEADER, mark_done};

/// `SendJobs`.
pub(super) async fn send(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive(body).await?;
    Ok(mark_done(unary(frame(&queues::send(&call.gateway, &caller, request, call.left()).await?))))
}

/// `UpdateJobs`.
pub(super) async fn update(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::UpdateJobs>(body).await?;
    let mut outcomes = vec![v1::KeyOutcome::default(); request.operations.len()];
    let reply = queues::update(&call.gateway, &caller, request, call.left()).await?;
    for position in reply.lost.iter().filter(|_| !call.headers.contains_key(DEADLINE_HEADER)) {
        outcomes[*position as usize].outcome = Some(v1::key_outcome::Outcome::Error(job_lost().to_wire()));
    }
    let failed = Status::response_to_failed_batch(&v1::KeyBatchReply { outcomes, lock_owner: None });
    Ok(mark_done(failed.unwrap_or_else(|| unary(frame(&reply)))))
}

/// `ChangeJob`.
pub(super) async fn change_job(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive(body).await?;
    Ok(mark_done(unary(frame(&queues::change_job(&call.gateway, &caller, request, call.left()).await?))))
}
