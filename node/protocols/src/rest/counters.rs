//! The handlers for spread counters. `contention_routes` has their routes.

use krita_node_service::counters;
use krita_proto::v1;

use super::bodies::counter::{AddSpreadBody, MoveTotalBody, Moved, Total, sum_text};
use super::bodies::scan::CheckedRange;
use super::kv::{JSON_BODY_BYTES_MAX, parse_json};
use super::{Call, RequestBody, RestResult, conditions, response};
use crate::headers::mark_done;

/// `POST /v1/add-spread/{key}`.
pub(super) async fn add_spread(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let request = v1::KeyAddSpread {
        request_id: conditions::request_id(call.headers)?,
        timeout_ms: call.query.timeout_ms()?,
        key: call.key()?,
        ttl_ms: call.query.ttl_ms()?,
        delta: parse_json::<AddSpreadBody>(call, body, JSON_BODY_BYTES_MAX).await?.delta,
    };
    let reply = counters::add_spread(call.gateway, &call.caller, request, None).await;
    reply.map_err(|failure| call.key_error(failure))?;
    Ok(mark_done(response::no_content()))
}

/// `GET /v1/total/{key}`.
pub(super) async fn get_total(call: &Call<'_>) -> RestResult {
    let request = v1::KeyGetTotal { key: call.key()?, timeout_ms: call.query.timeout_ms()? };
    let reply = counters::get_total(call.gateway, &call.caller, request, None).await;
    let v1::KeyGetTotalReply { total, check_range } = reply.map_err(|failure| call.key_error(failure))?;
    let check_range = CheckedRange::from_wire(&check_range.unwrap_or_default());
    Ok(response::ok(&Total { total, total_text: sum_text(total), check_range }))
}

/// `POST /v1/move-total/{key}`.
pub(super) async fn move_total(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let request = v1::KeyMoveTotal {
        request_id: conditions::request_id(call.headers)?,
        timeout_ms: call.query.timeout_ms()?,
        key: call.key()?,
        to: parse_json::<MoveTotalBody>(call, body, JSON_BODY_BYTES_MAX).await?.into_key()?,
    };
    let reply = counters::move_total(call.gateway, &call.caller, request, None).await;
    let moved = reply.map_err(|failure| call.key_error(failure))?.moved;
    Ok(mark_done(response::ok(&Moved { moved, moved_text: sum_text(moved) })))
}
