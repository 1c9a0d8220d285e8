//! Counts and aggregations for gRPC and REST: adds up the pages of the range as a native client would. All pages show
//! one point in time. If their snapshot ends, the loop starts again within its timeout.

use std::rc::Rc;
use std::time::Duration;

use krita_json::{Aggregation, Groups};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::v1;

use crate::gateway::Gateway;
use crate::query_loop::QueryLoop;

/// Runs a query's aggregation over its whole range. `limit` is the time limit of the transport.
///
/// The query's timeout covers the whole call. Without one, each page has the default timeout, and the call the maximum.
pub async fn aggregate(
    gateway: &Rc<Gateway>,
    caller: &Caller,
    query: v1::Query,
    limit: Option<Duration>,
) -> Result<v1::QueryReply, Failure> {
    let meter = gateway.meter(caller, FrameKind::Query, [(&query.start).max(&query.prefix)]);
    meter.observe(read_all(gateway, caller, query, limit).await)
}

/// Counts until the range ends or half of the timeout has passed. The reply's cursor continues on the same snapshot.
pub async fn count(
    gateway: &Rc<Gateway>,
    caller: &Caller,
    query: v1::Query,
) -> Result<v1::QueryReply, Failure> {
    let meter = gateway.meter(caller, FrameKind::Query, [(&query.start).max(&query.prefix)]);
    meter.observe(count_some(gateway, caller, query).await)
}

async fn count_some(
    gateway: &Rc<Gateway>,
    caller: &Caller,
    query: v1::Query,
) -> Result<v1::QueryReply, Failure> {
    let (deadline, clock) = (gateway.deadline(query.timeout_ms, None), gateway.runtime());
    let half = deadline.left(clock)? / 2;
    let (mut pages, mut total) = (QueryLoop::of_total(gateway, caller.clone(), query), None);
    let sum = loop {
        match pages.next(Some(deadline.left(clock)?)).await {
            Ok(page) => {
                let sum = add_counts(total.take(), page);
                if sum.cursor.is_empty() || !deadline.left(clock).is_ok_and(|left| left > half) {
                    break sum;
                }
                total = Some(sum);
            }
            Err(failure) => {
                let progress = total.take();
                if !pages.restart_after(&failure).await {
                    // An error would lose the progress. If it persists, the client's next request reports it.
                    break progress.ok_or(failure)?;
                }
            }
        }
    };
    pages.leave_open();
    Ok(sum)
}

/// Adds a page of a count to the pages before it, if there are any.
fn add_counts(total: Option<v1::QueryReply>, next: v1::QueryReply) -> v1::QueryReply {
    let Some(total) = total else { return next };
    v1::QueryReply {
        count: total.count + next.count,
        examined: total.examined + next.examined,
        index: if next.index.is_empty() { total.index } else { next.index },
        shards_scanned: total.shards_scanned.max(next.shards_scanned),
        stale: total.stale || next.stale,
        plan: total.plan,
        suggested_index: total.suggested_index.max(next.suggested_index),
        type_mismatch: match total.count + next.count {
            0 => total.type_mismatch.max(next.type_mismatch),
            _ => String::new(),
        },
        ..next
    }
}

async fn read_all(
    gateway: &Rc<Gateway>,
    caller: &Caller,
    mut query: v1::Query,
    limit: Option<Duration>,
) -> Result<v1::QueryReply, Failure> {
    let invalid = |error: krita_json::Error| Failure::invalid(error.to_string());
    if !query.cursor.is_empty() {
        return Err(Failure::invalid("an aggregation covers its whole range: remove the cursor"));
    }
    query.set_output(v1::QueryOutput::Count);
    let aggregation = Aggregation::from_wire(query.aggregation.get_or_insert_default()).map_err(invalid)?;
    let deadline =
        gateway.deadline(if query.timeout_ms == 0 { TIMEOUT_MS_MAX } else { query.timeout_ms }, limit);
    let mut pages = QueryLoop::of_total(gateway, caller.clone(), query);
    let (mut groups, mut total) = (Groups::new(&aggregation), None);
    loop {
        let mut page = match pages.next(Some(deadline.left(gateway.runtime())?)).await {
            Ok(page) => page,
            Err(failure) => {
                if !pages.restart_after(&failure).await {
                    return Err(failure);
                }
                (groups, total) = (Groups::new(&aggregation), None);
                continue;
            }
        };
        let partial = page
            .aggregates
            .take()
            .ok_or_else(|| Failure::new(ErrorCode::Internal, "the page has no aggregates"))?;
        groups.merge(&partial).map_err(invalid)?;
        let sum = add_counts(total.take(), page);
        if sum.cursor.is_empty() {
            return Ok(v1::QueryReply { aggregates: Some(groups.finish()), ..sum });
        }
        total = Some(sum);
    }
}
