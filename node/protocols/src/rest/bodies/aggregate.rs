//! The bodies of `/v1/aggregate`.

use std::collections::BTreeMap;

use krita_json::{Aggregation, Function, RawJson};
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::condition::{self, Field};
use super::encoding::Base64;
use super::filter::{FieldBody, Where};
use super::query::{Explanation, is_embeddable};
use super::rules;
use super::scan::CheckedRange;
use super::verbatim::Verbatim;
use crate::rest::error::RestError;

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::prefix, transform = rules::bounds)]
pub(crate) struct AggregateBody {
    /// Include only keys with this prefix.
    #[serde(default)]
    prefix: Field<String>,
    #[serde(default)]
    prefix_base64: Field<Base64<String>>,
    /// First key of the range, inclusive.
    #[serde(default)]
    start: Field<String>,
    #[serde(default)]
    start_base64: Field<Base64<String>>,
    /// End of the range, exclusive.
    #[serde(default)]
    end: Field<String>,
    #[serde(default)]
    end_base64: Field<Base64<String>>,
    #[serde(default)]
    r#where: Field<Where>,
    /// Return one group for each combination of these fields. A missing field is in the group of null.
    group_by: Option<Vec<FieldBody>>,
    /// Count how often each of these fields is present and not null.
    count_of: Option<Vec<FieldBody>>,
    /// Add the numbers in each of these fields.
    sum: Option<Vec<FieldBody>>,
    /// Find the least value of each of these fields. Times compare as instants.
    min: Option<Vec<FieldBody>>,
    /// Find the greatest value of each of these fields.
    max: Option<Vec<FieldBody>>,
    /// Average the numbers in each of these fields.
    avg: Option<Vec<FieldBody>>,
    /// Examine every key of the range, even if an index could be used.
    without_index: Option<bool>,
    /// Use the index with this name, instead of letting each shard choose.
    index: Option<String>,
    /// Also return check_range, for a transaction.
    for_check: Option<bool>,
    /// Return each key field and result as a string with its JSON text, so that your parser cannot round numbers.
    as_text: Option<bool>,
}

/// What is needed to present the reply to an [`AggregateBody`].
pub(crate) struct Layout {
    aggregation: Aggregation,
    as_text: bool,
}

impl AggregateBody {
    pub(crate) fn into_wire(self) -> Result<(v1::Query, Layout), RestError> {
        let mut aggregation = Aggregation::default();
        for field in self.group_by.into_iter().flatten() {
            aggregation = aggregation.group_by(field.into_path()?);
        }
        for (function, fields) in [
            (Function::Count, self.count_of),
            (Function::Sum, self.sum),
            (Function::Min, self.min),
            (Function::Max, self.max),
            (Function::Average, self.avg),
        ] {
            for field in fields.into_iter().flatten() {
                aggregation = aggregation.measure(function, field.into_path()?);
            }
        }
        let filter = Where::into_wire(self.r#where, [&self.start_base64, &self.end_base64])?;
        let query = v1::Query {
            prefix: condition::bound("prefix", self.prefix, self.prefix_base64)?,
            start: condition::bound("start", self.start, self.start_base64)?,
            end: condition::bound("end", self.end, self.end_base64)?,
            filter,
            aggregation: Some(aggregation.to_wire()),
            without_index: self.without_index.unwrap_or_default(),
            index: self.index.unwrap_or_default(),
            for_check: self.for_check.unwrap_or_default(),
            ..Default::default()
        };
        Ok((query, Layout { aggregation, as_text: self.as_text.unwrap_or_default() }))
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Aggregates<'a> {
    /// The groups, sorted by key. Without group_by, there is exactly one.
    groups: Vec<AggregateGroup>,
    explain: Explanation<'a>,
    /// The read was not confirmed by a quorum and may be stale.
    stale: bool,
    /// Present with for_check.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CheckedRange")]
    check_range: Option<CheckedRange>,
}

/// JSON values by the paths of their fields.
type ByField = BTreeMap<String, Verbatim<'static>>;

/// The results of one group, by the paths of their fields. Functions that were not requested are omitted.
#[derive(Serialize, JsonSchema, Default)]
#[schemars(deny_unknown_fields)]
struct AggregateGroup {
    #[schemars(with = "BTreeMap<String, Value>")]
    key: ByField,
    /// The number of values in the group, or of elements if group_by names elements.
    count: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, Value>")]
    count_of: ByField,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, Value>")]
    sum: ByField,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, Value>")]
    min: ByField,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, Value>")]
    max: ByField,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, Value>")]
    avg: ByField,
    /// The fields whose average has no finite decimal form, and was rounded to 34 significant digits.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rounded: Vec<String>,
}

impl Layout {
    /// Presents a final result.
    pub(crate) fn response<'a>(&self, reply: &'a v1::QueryReply) -> Result<Aggregates<'a>, RestError> {
        let groups = reply.aggregates.iter().flat_map(|aggregates| &aggregates.groups);
        Ok(Aggregates {
            groups: groups.map(|group| self.group(group)).collect::<Result<_, _>>()?,
            explain: Explanation::of_reply(reply),
            stale: reply.stale,
            check_range: reply.check.as_ref().map(CheckedRange::from_wire),
        })
    }

    fn group(&self, wire: &v1::AggregateGroup) -> Result<AggregateGroup, RestError> {
        let mut group = AggregateGroup { count: wire.count, ..Default::default() };
        for (field, text) in self.aggregation.group_fields().iter().zip(&wire.key) {
            group.key.insert(field.to_string(), self.embed(text)?);
        }
        for ((function, field), value) in self.aggregation.measures().iter().zip(&wire.values) {
            let results = match function {
                Function::Count => &mut group.count_of,
                Function::Sum => &mut group.sum,
                Function::Min => &mut group.min,
                Function::Max => &mut group.max,
                Function::Average => &mut group.avg,
            };
            results.insert(field.to_string(), self.embed(&value.json)?);
            group.rounded.extend(value.rounded.then(|| field.to_string()));
        }
        Ok(group)
    }

    fn embed(&self, json: &str) -> Result<Verbatim<'static>, RestError> {
        let text = if self.as_text { Value::from(json).to_string() } else { json.to_owned() };
        let json = RawJson::parse(text.as_bytes()).ok().filter(|_| is_embeddable(text.as_bytes()));
        json.map(Verbatim::owned).ok_or_else(|| {
            RestError::invalid("a result exceeds the limits of common JSON parsers: set as_text")
        })
    }
}
