//! Accumulates the aggregates of one page, on the cores that merge it.
//!
//! A source's partial result covers the same keys as its count, and [`Merge`] releases it when that count enters the
//! page. A key is therefore aggregated exactly when it is counted.

use krita_json::Groups;
use krita_node_failure::Failure;
use krita_node_request::range::query::Query;
use krita_proto::v1;

use crate::query::merge::Merge;

/// The groups of the matches that are in a page. It does nothing if the query has no aggregation.
pub(super) struct PageGroups(Option<Groups>);

impl PageGroups {
    pub(super) fn new(query: &Query) -> Self {
        Self(query.aggregation.as_ref().map(Groups::new))
    }

    /// Adds the partial results that have entered the page of `merge` since the last call.
    pub(super) fn absorb(&mut self, merge: &mut Merge) -> Result<(), Failure> {
        let Some(groups) = &mut self.0 else { return Ok(()) };
        merge
            .take_partials()
            .iter()
            .try_for_each(|partial| groups.merge(partial))
            .map_err(aggregation_failure)
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, Groups::bytes)
    }

    pub(super) fn to_partial(&self) -> Option<v1::Aggregates> {
        self.0.as_ref().map(Groups::to_partial)
    }
}

/// The failure of a query whose aggregation cannot use a value, or has exceeded a limit.
pub(super) fn aggregation_failure(error: krita_json::Error) -> Failure {
    Failure::invalid(error.to_string())
}
