//! The handlers for queries, counts, aggregations and range deletes. Each sends the request that a native client would
//! send. A count or a delete continues with further pages while time is left, so that most callers need only one HTTP
//! request.

use std::collections::BTreeSet;

use krita_net::http::StatusCode;
use krita_node_request::range::delete::{VersionBound, split_bound};
use krita_node_service::aggregating;
use krita_node_service::chain::Scope;
use krita_node_service::snapshots::automatic_token;
use krita_proto::frame::FrameKind;
use krita_proto::queue_keys::without_queues;
use krita_proto::range_delete::add_to_report;
use krita_proto::v1;

use super::bodies::aggregate::AggregateBody;
use super::bodies::query::{Count, QueryBody, QueryItem, QueryPage, RangeDeleted};
use super::error::RestError;
use super::kv::parse_json;
use super::{Call, RequestBody, RestResult, response, snapshots};
use crate::unfinished::Reporting;

/// The maximum size of a query body. It is enough for the longest filter, in either form.
const QUERY_BYTES_MAX: usize = 1 << 20;

/// `POST /v1/query`.
pub(super) async fn query(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let (query, format) = parse_json::<QueryBody>(call, body, QUERY_BYTES_MAX).await?.into_wire()?;
    let query = with_options(call, without_queues(query))?;
    let (reply, token) = match query.output() {
        v1::QueryOutput::Count => {
            (Box::pin(aggregating::count(call.gateway, &call.caller, query)).await?, None)
        }
        v1::QueryOutput::Values | v1::QueryOutput::Keys => {
            let reply = call.gateway.execute(&call.caller, &query).await?;
            let token =
                reply.snapshot.as_ref().map(|it| automatic_token(call.gateway, &query, it)).transpose()?;
            (reply, token)
        }
    };
    let items = reply.items.iter().map(|item| QueryItem::new(item, format));
    Ok(response::page(call.gateway.runtime(), &QueryPage::envelope(&reply, token), items).await)
}

/// `POST /v1/aggregate`.
pub(super) async fn aggregate(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let (query, layout) = parse_json::<AggregateBody>(call, body, QUERY_BYTES_MAX).await?.into_wire()?;
    let query = with_options(call, query)?;
    let reply = aggregating::aggregate(call.gateway, &call.caller, query, None).await?;
    Ok(response::ok(&layout.response(&reply)?))
}

/// `GET /v1/count`.
pub(super) async fn count(call: &Call<'_>) -> RestResult {
    let (start, end) = call.query.range()?;
    let query = v1::Query {
        start,
        end,
        output: v1::QueryOutput::Count as i32,
        cursor: call.query.text("cursor")?.unwrap_or_default().to_owned(),
        ..Default::default()
    };
    let query = with_options(call, without_queues(query))?;
    let reply = Box::pin(aggregating::count(call.gateway, &call.caller, query)).await?;
    Ok(response::ok(&Count::from_wire(&reply)))
}

/// Applies the parameters that all reads of a range share.
fn with_options(call: &Call<'_>, query: v1::Query) -> Result<v1::Query, RestError> {
    let (consistency, timeout_ms) = (call.query.consistency()? as i32, call.query.timeout_ms()?);
    snapshots::bind(call, v1::Query { consistency, timeout_ms, ..query })
}

/// `DELETE /v1/range`.
pub(super) async fn delete(call: &Call<'_>) -> RestResult {
    let ((start, end), all) = (call.query.range()?, call.query.switch("all")?);
    if all != (start.is_empty() && end.is_empty()) {
        return Err(RestError::invalid("pass either a prefix, start or end that is not empty, or all=true"));
    }
    // An empty bound most likely comes from an unset variable, and would widen the range.
    let is_empty = |name: &&str| call.query.bytes(name).is_some_and(<[u8]>::is_empty);
    if !all && let Some(name) = ["prefix", "start", "end"].into_iter().find(is_empty) {
        return Err(RestError::invalid(format!(
            "{name} must not be empty: omit it to delete without that bound"
        )));
    }
    let mut request = v1::DeleteRange {
        start,
        end,
        all,
        cursor: call.query.text("cursor")?.unwrap_or_default().to_owned(),
        keep_queues: call.query.switch("keep_queues")?,
        delete_queues: call.query.switch("delete_queues")?,
        timeout_ms: call.query.timeout_ms()?,
        ..Default::default()
    };
    let reporting = Reporting::of_request(&mut request.cursor);
    let mut reply = delete_pages(call, request).await?;
    let error = reporting.of_reply(&mut reply.cursor).map(RestError::unfinished);
    let status = error.as_ref().map_or(StatusCode::OK, RestError::status);
    Ok(response::json(status, &RangeDeleted::from_wire(&reply, error.map(|error| error.detail()))))
}

/// Deletes pages until the range ends or half of the timeout has passed, and returns their combined reply.
///
/// # Errors
/// Only an error of the first page is returned, because returning a later one would lose the progress. If a later error
/// persists, the caller's next request reports it.
async fn delete_pages(
    call: &Call<'_>,
    mut request: v1::DeleteRange,
) -> Result<v1::DeleteRangeReply, RestError> {
    let Call { gateway, caller, .. } = call;
    let (deadline, clock) = (gateway.deadline(request.timeout_ms, None), gateway.runtime());
    let half = deadline.left(clock)? / 2;
    let meter = gateway.meter(caller, FrameKind::DeleteRange, [&request.start]);
    let mut total = meter.observe(gateway.execute_part(caller, &request, None, Scope::MainPart).await)?;
    // A bound protects only once the caller has received it. This request may be an abandoned one.
    while !total.cursor.is_empty() && split_bound(&request.cursor).0 != VersionBound::Wanted {
        request.cursor.clone_from(&total.cursor);
        let Some(left) = deadline.left(clock).ok().filter(|left| *left > half) else { break };
        let Ok(next) = gateway.execute_part(caller, &request, Some(left), Scope::Part).await else {
            break;
        };
        total = add_deletes(total, next);
    }
    Ok(total)
}

/// Combines the replies of two consecutive pages of a range delete.
fn add_deletes(total: v1::DeleteRangeReply, next: v1::DeleteRangeReply) -> v1::DeleteRangeReply {
    let merge = |earlier, later| {
        let mut queues = BTreeSet::from_iter(earlier);
        add_to_report(&mut queues, later);
        Vec::from_iter(queues)
    };
    v1::DeleteRangeReply {
        deleted: total.deleted + next.deleted,
        cursor: next.cursor,
        queues: merge(total.queues, next.queues),
        spared_queues: merge(total.spared_queues, next.spared_queues),
        spared_locks: total.spared_locks + next.spared_locks,
    }
}
