//! The result of an aggregation, and how the pages of a query add up to it.

use krita_json::{Aggregation, Groups, Number};
use krita_proto::v1;

use crate::error::{Error, Result};
use crate::query::{Explanation, Query};

/// The result of an [`Aggregation`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Aggregates {
    /// The groups, sorted by key. Without fields to group by, there is exactly one, even if nothing matched.
    pub groups: Vec<Group>,
    /// How the servers found the matches.
    pub explanation: Explanation,
}

/// The rows that agree in the fields to group by.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Group {
    /// The JSON text of each field to group by; `null` if it is missing.
    pub key: Vec<String>,
    /// The number of rows.
    pub count: u64,
    /// One for each measure, in the order in which they were added.
    pub values: Vec<MeasureValue>,
}

/// One measure of one group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MeasureValue {
    /// JSON text, with exact numbers; `null` for a minimum, maximum or average of nothing.
    pub json: String,
    /// The number of fields that contributed.
    pub count: u64,
    /// The average has no finite decimal form, and was rounded to 34 significant digits.
    pub is_rounded: bool,
}

impl MeasureValue {
    /// The value, if it is a number within the limits of [`Number`].
    pub fn number(&self) -> Option<Number> {
        Number::parse(&self.json).ok()
    }
}

impl Aggregates {
    pub(crate) fn new(groups: Groups, explanation: Explanation) -> Self {
        let value =
            |v1::MeasureValue { json, count, rounded }| MeasureValue { json, count, is_rounded: rounded };
        let group = |group: v1::AggregateGroup| {
            let values = group.values.into_iter().map(value).collect();
            Group { key: group.key, count: group.count, values }
        };
        Self { groups: groups.finish().groups.into_iter().map(group).collect(), explanation }
    }
}

/// Fails if `aggregation` is invalid, or `query` has an option that an aggregation would have to ignore.
pub(crate) fn validate(query: &Query, aggregation: &Aggregation) -> Result<()> {
    if query.limit.is_some() || query.order_by.is_some() || !query.select.is_empty() {
        return Err(Error::invalid("an aggregation covers all matches: remove limit, order_by and select"));
    }
    aggregation.validate().map_err(Error::invalid_json)
}

/// Adds the partial result of a page to `groups`.
pub(crate) fn merge_page(groups: &mut Groups, page: &v1::QueryReply) -> Result<()> {
    let missing =
        || Error::new(crate::ErrorCode::Internal, "the response to an aggregation has no aggregates");
    let partial = page.aggregates.as_ref().ok_or_else(missing)?;
    groups.merge(partial).map_err(Error::invalid_json)
}
