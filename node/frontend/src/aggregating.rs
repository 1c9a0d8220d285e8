//! Aggregations for gRPC and REST: reads all pages of the range as a native client would, and returns the final result.

use std::time::Duration;

use krita_json::{Aggregation, Groups};
use krita_node_api::access::Caller;
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::v1;

use crate::executor::Scope;
use crate::gateway::Gateway;

/// Runs a query's aggregation over its whole range. `limit` is the time limit of the transport.
///
/// The query's timeout covers the whole call. Without one, each page has the default timeout, and the call the maximum.
pub(crate) async fn aggregate(
    gateway: &Gateway,
    caller: &Caller,
    query: v1::Query,
    limit: Option<Duration>,
) -> Result<v1::QueryReply, Failure> {
    let meter = gateway.meter(caller, FrameKind::Query, [(&query.start).max(&query.prefix)]);
    meter.observe(read_all(gateway, caller, query, limit).await)
}

/// Combines the replies of two consecutive pages of a count.
pub(crate) fn add_counts(total: v1::QueryReply, next: v1::QueryReply) -> v1::QueryReply {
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
    gateway: &Gateway,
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
    let (mut groups, mut total) = (Groups::new(&aggregation), None);
    loop {
        let left = deadline.left(gateway.runtime())?;
        let scope = if total.is_none() { Scope::MainPart } else { Scope::Part };
        let mut page = gateway.execute_part(caller, &query, Some(left), scope).await?;
        let partial = page
            .aggregates
            .take()
            .ok_or_else(|| Failure::new(ErrorCode::Internal, "the page has no aggregates"))?;
        groups.merge(&partial).map_err(invalid)?;
        query.cursor.clone_from(&page.cursor);
        let sum = match total.take() {
            Some(earlier) => add_counts(earlier, page),
            None => page,
        };
        if query.cursor.is_empty() {
            return Ok(v1::QueryReply { aggregates: Some(groups.finish()), ..sum });
        }
        total = Some(sum);
    }
}
