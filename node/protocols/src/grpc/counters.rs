//! The methods of `krita.v1.Krita` for spread counters.

use krita_node_service::counters;

use super::framing::{frame, unary};
use super::{Call, GrpcResult, RequestBody};
use crate::headers::mark_done;

/// Adds to a spread counter.
pub(super) async fn add_spread(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive(body).await?;
    let reply = counters::add_spread(&call.gateway, &caller, request, call.left()).await?;
    Ok(mark_done(unary(frame(&reply))))
}

/// Reads a counter's total.
pub(super) async fn get_total(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive(body).await?;
    let reply = counters::get_total(&call.gateway, &caller, request, call.left()).await?;
    Ok(unary(frame(&reply)))
}

/// Moves a counter's total to another key.
pub(super) async fn move_total(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive(body).await?;
    let reply = counters::move_total(&call.gateway, &caller, request, call.left()).await?;
    Ok(mark_done(unary(frame(&reply))))
}
