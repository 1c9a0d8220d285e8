//! The handlers for queries, counts, aggregations and range deletes. Each sends the request that a native client would
//! send. A count or a delete continues with further pages while time is left, so that most callers need only one HTTP
//! request.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_net::http::{IncomingBody, OutgoingBody, Response, StatusCode};
use krita_node_api::range::delete::{VersionBound, split_bound};
use krita_node_base::failure::Failure;
use krita_proto::frame::RequestMessage;
use krita_proto::queue_keys::without_queues;
use krita_proto::range_delete::add_to_report;
use krita_proto::v1;

use super::bodies::aggregate::AggregateBody;
use super::bodies::query::{Count, QueryBody, QueryItem, QueryPage, RangeDeleted};
use super::error::RestError;
use super::kv::parse_json;
use super::{Call, response, snapshots};
use crate::aggregating;
use crate::executor::Scope;
use crate::gateway::Gateway;
use crate::unfinished::Reporting;

/// The maximum size of a query body. It is enough for the longest filter, in either form.
const QUERY_BYTES_MAX: usize = 1 << 20;

/// `POST /v1/query`.
pub(super) async fn query(
    gateway: &Gateway,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, RestError> {
    let (query, format) = parse_json::<QueryBody>(call, body, QUERY_BYTES_MAX).await?.into_wire()?;
    let query = v1::Query {
        consistency: call.query.consistency()? as i32,
        timeout_ms: call.query.timeout_ms()?,
        ..query
    };
    let query = snapshots::bind(gateway, call, without_queues(query))?;
    let reply = match query.output() {
        v1::QueryOutput::Count => execute_steps(gateway, call, query).await?,
        v1::QueryOutput::Values | v1::QueryOutput::Keys => gateway.execute(&call.caller, &query).await?,
    };
    let items = reply.items.iter().map(|item| QueryItem::new(item, format));
    Ok(response::page(gateway.runtime(), &QueryPage::envelope(&reply), items).await)
}

/// `POST /v1/aggregate`.
pub(super) async fn aggregate(
    gateway: &Gateway,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, RestError> {
    let (query, layout) = parse_json::<AggregateBody>(call, body, QUERY_BYTES_MAX).await?.into_wire()?;
    let query = v1::Query {
        consistency: call.query.consistency()? as i32,
        timeout_ms: call.query.timeout_ms()?,
        ..query
    };
    let query = snapshots::bind(gateway, call, query)?;
    let reply = aggregating::aggregate(gateway, &call.caller, query, None).await?;
    Ok(response::json(StatusCode::OK, &layout.response(&reply)?))
}

/// `GET /v1/count`.
pub(super) async fn count(gateway: &Gateway, call: &Call<'_>) -> Result<Response<OutgoingBody>, RestError> {
    let (start, end) = call.query.range()?;
    let query = v1::Query {
        start,
        end,
        output: v1::QueryOutput::Count as i32,
        cursor: call.query.text("cursor")?.unwrap_or_default().to_owned(),
        consistency: call.query.consistency()? as i32,
        timeout_ms: call.query.timeout_ms()?,
        ..Default::default()
    };
    let query = snapshots::bind(gateway, call, without_queues(query))?;
    Ok(response::json(StatusCode::OK, &Count::from_wire(&execute_steps(gateway, call, query).await?)))
}

/// `DELETE /v1/range`.
pub(super) async fn delete(gateway: &Gateway, call: &Call<'_>) -> Result<Response<OutgoingBody>, RestError> {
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
    let mut reply = execute_steps(gateway, call, request).await?;
    let error = reporting.of_reply(&mut reply.cursor).map(RestError::unfinished);
    let status = error.as_ref().map_or(StatusCode::OK, RestError::status);
    Ok(response::json(status, &RangeDeleted::from_wire(&reply, error.map(|error| error.detail()))))
}

/// A request that processes its key range one page at a time.
trait Stepwise: RequestMessage {
    /// Where the range starts.
    fn start(&self) -> &Bytes;

    /// Advances the request past the completed steps, whose combined reply is `total`. Returns whether more of the
    /// range remains.
    fn advance(&mut self, total: &Self::Reply) -> bool;

    /// Combines the replies of two consecutive steps.
    fn add(total: Self::Reply, next: Self::Reply) -> Self::Reply;
}

impl Stepwise for v1::Query {
    fn start(&self) -> &Bytes {
        (&self.start).max(&self.prefix)
    }

    fn advance(&mut self, total: &v1::QueryReply) -> bool {
        self.cursor.clone_from(&total.cursor);
        !self.cursor.is_empty()
    }

    fn add(total: v1::QueryReply, next: v1::QueryReply) -> v1::QueryReply {
        aggregating::add_counts(total, next)
    }
}

impl Stepwise for v1::DeleteRange {
    fn start(&self) -> &Bytes {
        (&self.start).max(&self.prefix)
    }

    fn advance(&mut self, total: &v1::DeleteRangeReply) -> bool {
        // A bound protects only once the caller has received it. This request may be an abandoned one.
        let asked_for_bound = split_bound(&self.cursor).0 == VersionBound::Wanted;
        self.cursor.clone_from(&total.cursor);
        !self.cursor.is_empty() && !asked_for_bound
    }

    fn add(total: v1::DeleteRangeReply, next: v1::DeleteRangeReply) -> v1::DeleteRangeReply {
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
}

/// Executes steps until the range ends or half of the timeout has passed, and returns their combined reply.
///
/// # Errors
/// Only an error of the first step is returned, because returning a later one would lose the progress. If a later error
/// persists, the caller's next request reports it.
async fn execute_steps<M: Stepwise>(
    gateway: &Gateway,
    call: &Call<'_>,
    mut request: M,
) -> Result<M::Reply, RestError> {
    let (deadline, clock) = (gateway.deadline(call.query.timeout_ms()?, None), gateway.runtime());
    let half = deadline.left(clock)? / 2;
    let meter = gateway.meter(&call.caller, M::KIND, [request.start()]);
    let mut total =
        meter.observe(gateway.execute_part(&call.caller, &request, None, Scope::MainPart).await)?;
    while request.advance(&total) {
        let Some(left) = deadline.left(clock).ok().filter(|left| *left > half) else { break };
        let next: Result<M::Reply, Failure> =
            gateway.execute_part(&call.caller, &request, Some(left), Scope::Part).await;
        let Ok(next) = next else { break };
        total = M::add(total, next);
    }
    Ok(total)
}
