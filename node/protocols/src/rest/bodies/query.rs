//! The bodies of `/v1/query`, `/v1/count` and `/v1/range`.

use std::collections::BTreeSet;

use krita_json::RawJson;
use krita_proto::ordering::CollectTree as _;
use krita_proto::routing::SCAN_ITEMS_MAX;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::condition::{self, Field};
use super::encoding::Base64;
use super::error::ErrorDetail;
use super::filter::{FieldBody, Where};
use super::kv::Item;
use super::queues::unless_empty;
use super::rules;
use super::scan::CheckedRange;
use super::verbatim::Verbatim;
use crate::rest::error::RestError;

/// The maximum nesting depth and number length of a value that a page embeds as JSON. Parsers limit both (RFC 8259,
/// section 9), and would reject the whole page because of one value. These limits suit the parsers of Python and
/// JavaScript. Lower limits would withhold the `json` field from programs that can read it.
const EMBEDDED_DEPTH_MAX: usize = 500;
const EMBEDDED_DIGITS_MAX: usize = 4_300;

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::prefix, transform = rules::bounds)]
pub(crate) struct QueryBody {
    /// Return only keys with this prefix.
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
    /// Return only these fields of each value.
    #[schemars(length(min = 1))]
    select: Option<Vec<FieldBody>>,
    /// Order by this field instead of by key. It needs an index that is ready.
    order_by: Option<FieldBody>,
    /// Use descending order.
    reverse: Option<bool>,
    /// Maximum number of items in the page. Default: 1,000.
    #[schemars(range(min = 1, max = SCAN_ITEMS_MAX))]
    limit: Option<u32>,
    /// The cursor of the previous page. The range, the filter and the order must stay the same.
    cursor: Option<String>,
    /// Return keys without their values.
    keys_only: Option<bool>,
    /// Return no items, only their number. It cannot be combined with select, limit or keys_only.
    count: Option<bool>,
    /// Examine every key of the range, even if an index could be used.
    without_index: Option<bool>,
    /// Use the index with this name, instead of letting each shard choose. It never changes the results.
    index: Option<String>,
    /// If an index finds nothing, check a few values for explain.type_mismatch.
    check_types: Option<bool>,
    /// Also return check_range, for a transaction.
    for_check: Option<bool>,
    value_format: Option<ValueFormat>,
}

/// How items carry their values. json (default): a value that is JSON is the field json, and any other is value and
/// value_base64. bytes: every value is value and value_base64, so that your JSON parser cannot round its numbers.
#[derive(Deserialize, JsonSchema, Clone, Copy, PartialEq, Eq, Default, Debug)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
pub(crate) enum ValueFormat {
    #[default]
    Json,
    Bytes,
}

impl QueryBody {
    /// Returns the native query, and the format in which to return values. The format is `None` if the query returns no
    /// values.
    pub(crate) fn into_wire(self) -> Result<(v1::Query, Option<ValueFormat>), RestError> {
        let output = self.output()?;
        if self.limit.is_some_and(|limit| !(1..=SCAN_ITEMS_MAX).contains(&(limit as usize))) {
            return Err(RestError::invalid(format!("limit must be from 1 to {SCAN_ITEMS_MAX}")));
        }
        if self.select.as_ref().is_some_and(Vec::is_empty) {
            return Err(RestError::invalid(
                "select must name at least one field; for no values, set keys_only",
            ));
        }
        let path = |field: FieldBody| field.into_path().map(|path| path.to_wire());
        let filter = Where::into_wire(self.r#where, [&self.start_base64, &self.end_base64])?;
        let query = v1::Query {
            prefix: condition::bound("prefix", self.prefix, self.prefix_base64)?,
            start: condition::bound("start", self.start, self.start_base64)?,
            end: condition::bound("end", self.end, self.end_base64)?,
            filter,
            select: self.select.into_iter().flatten().map(path).collect::<Result<_, _>>()?,
            order_by: self.order_by.map(path).transpose()?,
            reverse: self.reverse.unwrap_or_default(),
            output: output as i32,
            items_max: self.limit.unwrap_or_default(),
            cursor: self.cursor.unwrap_or_default(),
            without_index: self.without_index.unwrap_or_default(),
            for_check: self.for_check.unwrap_or_default(),
            index: self.index.unwrap_or_default(),
            check_types: self.check_types.unwrap_or_default(),
            ..Default::default()
        };
        Ok((query, (output == v1::QueryOutput::Values).then_some(self.value_format.unwrap_or_default())))
    }

    fn output(&self) -> Result<v1::QueryOutput, RestError> {
        let (is_count, keys_only) = (self.count == Some(true), self.keys_only == Some(true));
        if is_count && (keys_only || self.select.is_some() || self.limit.is_some()) {
            return Err(RestError::invalid("count cannot be combined with select, limit or keys_only"));
        }
        if keys_only && self.select.is_some() {
            return Err(RestError::invalid("keys_only cannot be combined with select"));
        }
        Ok(match (is_count, keys_only) {
            (true, _) => v1::QueryOutput::Count,
            (false, true) => v1::QueryOutput::Keys,
            (false, false) => v1::QueryOutput::Values,
        })
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueryPage<'a> {
    // Must be the first field; see `response::page`.
    items: Vec<QueryItem<'a>>,
    /// Pass this as cursor to continue; null at the end. A page can be short or empty although it has a cursor.
    cursor: Option<&'a str>,
    /// The number of matching keys in this page.
    count: u64,
    explain: Explanation<'a>,
    /// The read was not confirmed by a quorum and may be stale.
    stale: bool,
    /// Present with for_check.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CheckedRange")]
    check_range: Option<CheckedRange>,
    /// With snapshot=auto: the token of the snapshot that this page has opened. Pass it as the snapshot parameter from
    /// now on. If you stop before the last page, close it with DELETE /v1/snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    snapshot: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(super) struct Explanation<'a> {
    /// The index that was used; null if none.
    index: Option<&'a str>,
    /// The number of keys and index entries that the shards examined for this page.
    examined: u64,
    /// The number of shards that read the range key by key, without an index.
    shards_scanned: u32,
    /// How the shards found the matches, and why that way. The text is for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<&'a str>,
    /// A kritactl command that creates an index with which the query would examine fewer keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    suggested_index: Option<&'a str>,
    /// Present if the page has no match, and the filter compares a field with a constant of another type than its
    /// values.
    #[serde(skip_serializing_if = "Option::is_none")]
    type_mismatch: Option<&'a str>,
}

impl<'a> Explanation<'a> {
    pub(super) fn of_reply(reply: &'a v1::QueryReply) -> Self {
        Self {
            index: unless_empty(&reply.index),
            examined: reply.examined,
            shards_scanned: reply.shards_scanned,
            plan: unless_empty(&reply.plan),
            suggested_index: unless_empty(&reply.suggested_index),
            type_mismatch: unless_empty(&reply.type_mismatch),
        }
    }
}

impl<'a> QueryPage<'a> {
    /// The page without its items.
    pub(crate) fn envelope(reply: &'a v1::QueryReply, snapshot: Option<String>) -> Self {
        let v1::QueryReply { cursor, count, stale, .. } = reply;
        let explain = Explanation::of_reply(reply);
        let check_range = reply.check.as_ref().map(CheckedRange::from_wire);
        Self {
            items: Vec::new(),
            cursor: unless_empty(cursor),
            count: *count,
            explain,
            stale: *stale,
            check_range,
            snapshot,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueryItem<'a> {
    #[serde(flatten)]
    item: Item<'a>,
    /// The value, if it is JSON, with its numbers as they are stored. A value with more than 500 levels of nesting, or
    /// with a number of more than 4,300 digits, is returned as value and value_base64 instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Value")]
    json: Option<Verbatim<'a>>,
}

impl<'a> QueryItem<'a> {
    /// Creates an item. `format` is `None` if the query returns only keys.
    pub(crate) fn new(item: &'a v1::ScanItem, format: Option<ValueFormat>) -> Self {
        let json = match format {
            Some(ValueFormat::Json) if is_embeddable(&item.value) => {
                RawJson::parse(&item.value).ok().map(Verbatim::borrowed)
            }
            Some(ValueFormat::Json | ValueFormat::Bytes) | None => None,
        };
        let value = (format.is_some() && json.is_none()).then_some(&item.value[..]);
        Self { item: Item::new(&item.key, value, item.version).with_deadline(item.deadline), json }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Count<'a> {
    /// The number of keys that this request counted.
    count: u64,
    /// Null if the count is complete. Otherwise repeat the request with this cursor, and add the counts. If that
    /// fails with SNAPSHOT_ENDED, start again without a cursor.
    cursor: Option<&'a str>,
    /// The read was not confirmed by a quorum and may be stale.
    stale: bool,
}

impl<'a> Count<'a> {
    pub(crate) fn from_wire(reply: &'a v1::QueryReply) -> Self {
        Self { count: reply.count, cursor: unless_empty(&reply.cursor), stale: reply.stale }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct RangeDeleted<'a> {
    /// The number of keys and jobs that this request deleted.
    deleted: u64,
    /// Null if the whole range was deleted. Otherwise repeat the request with this cursor.
    cursor: Option<&'a str>,
    /// Up to 16 queues that this request deleted.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    queues: BTreeSet<String>,
    /// Up to 16 queues that this request spared. To delete them, pass delete_queues.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    spared_queues: BTreeSet<String>,
    /// The number of held locks that this request spared, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    spared_locks: Option<u64>,
    /// Set with the status 428.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorDetail>,
}

impl<'a> RangeDeleted<'a> {
    pub(crate) fn from_wire(reply: &'a v1::DeleteRangeReply, error: Option<ErrorDetail>) -> Self {
        Self {
            deleted: reply.deleted,
            cursor: unless_empty(&reply.cursor),
            queues: reply.queues.iter().cloned().collect_tree(),
            spared_queues: reply.spared_queues.iter().cloned().collect_tree(),
            spared_locks: (reply.spared_locks > 0).then_some(reply.spared_locks),
            error,
        }
    }
}

/// Whether a JSON value's nesting depth and number lengths are within the limits of common parsers.
pub(super) fn is_embeddable(value: &[u8]) -> bool {
    let (mut depth, mut digits, mut is_in_string) = (0_usize, 0, false);
    let mut bytes = value.iter();
    while let Some(byte) = bytes.next() {
        match (is_in_string, byte) {
            (_, b'"') => is_in_string = !is_in_string,
            (true, b'\\') => _ = bytes.next(),
            (false, b'[' | b'{') => depth += 1,
            (false, b']' | b'}') => depth = depth.saturating_sub(1),
            (false, b'0'..=b'9') => digits += 1,
            (false, b',') => digits = 0,
            _ => {}
        }
        if depth > EMBEDDED_DEPTH_MAX || digits > EMBEDDED_DIGITS_MAX {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::bodies::parse;
    use crate::rest::response::write_json;

    fn written(item: &v1::ScanItem, format: Option<ValueFormat>) -> String {
        let mut json = Vec::new();
        write_json(&mut json, &QueryItem::new(item, format));
        String::from_utf8(json).unwrap()
    }

    #[test]
    fn contradictory_queries_are_rejected() {
        for wrong in [
            r#"{"count": true, "keys_only": true}"#,
            r#"{"count": true, "limit": 5}"#,
            r#"{"keys_only": true, "select": ["a"]}"#,
            r#"{"select": []}"#,
            r#"{"select": "a"}"#,
            r#"{"limit": 0}"#,
            r#"{"limit": 10001}"#,
            r#"{"prefix": "a", "prefix_base64": "YQ=="}"#,
            r#"{"filter": "a = 1"}"#,
        ] {
            assert!(parse(wrong.as_bytes(), "").and_then(QueryBody::into_wire).is_err(), "{wrong}");
        }
    }

    #[test]
    fn value_that_exceeds_common_json_parser_limits_is_returned_as_text() {
        let is_embedded = |value: String| {
            let item = v1::ScanItem { key: "k".into(), value: value.clone().into(), ..Default::default() };
            let text = written(&item, Some(ValueFormat::Json));
            let is_embedded = text.contains(r#""json":"#);
            assert!(is_embedded || serde_json::from_str::<Value>(&text).unwrap()["value"] == value);
            is_embedded
        };
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        assert_eq!([500, 501, 2_000].map(nested).map(is_embedded), [true, false, false]);
        assert_eq!([4_300, 4_301].map(|digits| "7".repeat(digits)).map(is_embedded), [true, false]);
        assert!(is_embedded(format!(r#""\"{}{}""#, nested(600), "7".repeat(5_000))));
        assert!(is_embedded(r#"[{"$serde_json::private::RawValue":"{}"}]"#.to_owned()));
        assert!(is_embedded(format!("[{}1]", "[1234],".repeat(2_000))));
    }

    #[test]
    fn query_item_has_a_json_field_only_if_its_value_is_valid_json() {
        let fields = |value: &'static str, format| {
            let item =
                v1::ScanItem { key: "k".into(), value: value.into(), version: 7, ..Default::default() };
            written(&item, format).replace(r#""key":"k","key_base64":"aw==","#, "")
        };
        assert_eq!(
            fields(" [1.10, 1e999]\n", Some(ValueFormat::Json)),
            r#"{"version":7,"json":[1.10, 1e999]}"#
        );
        assert_eq!(fields("null", Some(ValueFormat::Json)), r#"{"version":7,"json":null}"#);
        assert_eq!(
            fields("1}", Some(ValueFormat::Json)),
            r#"{"value":"1}","value_base64":"MX0=","version":7}"#
        );
        assert_eq!(
            fields("1", Some(ValueFormat::Bytes)),
            r#"{"value":"1","value_base64":"MQ==","version":7}"#
        );
        assert_eq!(fields("", None), r#"{"version":7}"#);
    }
}
