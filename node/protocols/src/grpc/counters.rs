//! The methods of `krita.v1.Krita` for spread counters.

use krita_net::http::{Done, OutgoingBody, Response};
use krita_node_service::counters;
use krita_proto::frame::BODY_BYTES_MAX;

use super::framing::{decode_request, frame, unary};
use super::status::Status;
use super::{Call, RequestBody};

/// Adds to a spread counter.
pub(super) async fn add_spread(
    call: &Call,
    body: &mut RequestBody,
) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request(call, body, BODY_BYTES_MAX).await?;
    let reply = counters::add_spread(&call.gateway, &caller, request, call.left()).await?;
    Ok(done(&reply))
}

/// Reads a counter's total.
pub(super) async fn get_total(call: &Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request(call, body, BODY_BYTES_MAX).await?;
    let reply = counters::get_total(&call.gateway, &caller, request, call.left()).await?;
    Ok(unary(frame(&reply)))
}

/// Moves a counter's total to another key.
pub(super) async fn move_total(
    call: &Call,
    body: &mut RequestBody,
) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request(call, body, BODY_BYTES_MAX).await?;
    let reply = counters::move_total(&call.gateway, &caller, request, call.left()).await?;
    Ok(done(&reply))
}

/// The response to a write that was applied.
fn done(reply: &impl prost::Message) -> Response<OutgoingBody> {
    let mut response = unary(frame(reply));
    response.extensions_mut().insert(Done);
    response
}
