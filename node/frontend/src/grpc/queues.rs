//! The methods of `krita.v1.Krita` for queues that have no native message of their own.

use krita_net::http::{Done, OutgoingBody, Response};
use krita_proto::frame::BODY_BYTES_MAX;

use super::framing::{decode_request, frame, unary};
use super::status::Status;
use super::{Call, RequestBody};
use crate::queues;

/// `SendJobs`.
pub(super) async fn send(call: &Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request(call, body, BODY_BYTES_MAX).await?;
    let mut response = unary(frame(&queues::send(&call.gateway, &caller, request, call.left()).await?));
    response.extensions_mut().insert(Done);
    Ok(response)
}

/// `UpdateJobs`.
pub(super) async fn update(call: &Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request(call, body, BODY_BYTES_MAX).await?;
    let mut response = unary(frame(&queues::update(&call.gateway, &caller, request, call.left()).await?));
    response.extensions_mut().insert(Done);
    Ok(response)
}

/// `ChangeJob`.
pub(super) async fn change_job(
    call: &Call,
    body: &mut RequestBody,
) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request(call, body, BODY_BYTES_MAX).await?;
    let mut response = unary(frame(&queues::change_job(&call.gateway, &caller, request, call.left()).await?));
    response.extensions_mut().insert(Done);
    Ok(response)
}
