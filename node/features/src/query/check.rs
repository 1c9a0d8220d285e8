//! Completes a page that a transaction reads: summarizes its result, so that the commit can run the query again and
//! compare. Plain data.

use krita_node_failure::Failure;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::ClientQuery;
use krita_proto::routing::{RangeDigest, TRANSACTION_EXAMINED_MAX};
use krita_proto::v1;
use prost::Message as _;

/// Fails if a page for a transaction has become too expensive to repeat while its range is locked.
pub(super) fn limit_work(request: &ClientQuery, examined: u64) -> Result<(), Failure> {
    if request.for_check.is_some() && examined > TRANSACTION_EXAMINED_MAX {
        return Err(Failure::invalid(format!(
            "a query in a transaction must examine at most {TRANSACTION_EXAMINED_MAX} keys and index entries: create \
             an index for it, narrow its range, or use a snapshot"
        )));
    }
    Ok(())
}

/// Adds the check to a page that ends at `position`, if the request asks for one. Returns the position of its cursor.
///
/// A page that is full is checked only up to its last item. Its cursor moves back to that item, so that the checks of
/// consecutive pages leave no gap.
pub(super) fn attach(
    request: &ClientQuery,
    page: &mut v1::QueryReply,
    position: Position,
    last_item: Option<Position>,
) -> Result<Position, Failure> {
    let Some(template) = &request.for_check else { return Ok(position) };
    let last_item = last_item.filter(|_| position != Position::End || page.items.len() == request.items_max);
    if last_item.is_none() && position != Position::End {
        return Err(Failure::unavailable("the page ended before its first item; retry"));
    }
    let mut seen = RangeDigest::default();
    page.items.iter().for_each(|item| seen.add(&item.key, item.version));
    let groups = page.aggregates.iter().flat_map(|aggregates| &aggregates.groups);
    groups.for_each(|group| seen.add(&group.encode_to_vec(), 0));
    let items_max = if last_item.is_some() { page.items.len() as u32 } else { 0 };
    page.check = Some(v1::OperationCheckRange {
        start: request.query.range.start.clone(),
        end: request.query.range.end.clone(),
        keys: page.count,
        digest: seen.digest,
        query: v1::Query { items_max, ..template.clone() }.encode_to_vec().into(),
    });
    Ok(last_item.unwrap_or(position))
}
