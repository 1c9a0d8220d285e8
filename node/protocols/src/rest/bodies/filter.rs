//! JSON field paths and filters in requests. Each has a text form for people and a structured form for programs, and
//! `krita_json` checks the limits of both forms.

use std::fmt;

use krita_json::{Error, Field, Filter, Path, Scalar};
use krita_proto::v1;
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::condition;
use super::encoding::Base64;
use super::object::Object;
use super::verbatim::Verbatim;
use crate::rest::error::RestError;

/// A field of a JSON object: a path such as address.city, or an array of member names. In the path of a filter or an
/// index, `[]` stands for any element of an array, as in `lines[].sku`.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(untagged, expecting = "a field must be a path such as \"address.city\", or an array of member names")]
#[schemars(rename = "Field")]
pub(super) enum FieldBody {
    Text(String),
    Names(Vec<String>),
}

impl FieldBody {
    pub(super) fn into_path(self) -> Result<Path, RestError> {
        match self {
            Self::Text(text) => Path::parse(&text),
            Self::Names(names) => Path::new(names),
        }
        .map_err(|error| RestError::invalid(format!("invalid field: {error}")))
    }
}

/// A filter in its text form, such as status = "open" and amount >= 100, or a structured filter. Use the structured
/// form if a constant comes from a user.
#[derive(JsonSchema, Debug)]
#[schemars(inline, untagged)]
pub(super) enum Where {
    Text(String),
    Structured(Box<FilterBody>),
}

impl Where {
    /// Converts the field `where` of a query that has these base64 bounds.
    pub(super) fn into_wire(
        field: condition::Field<Self>,
        bounds: [&condition::Field<Base64<String>>; 2],
    ) -> Result<Option<v1::Filter>, RestError> {
        use condition::Field::{Null, Set};
        // The Java client of 0.4.0 sends null for `Filter.ALL`, always with both bounds.
        if matches!((&field, bounds), (Null, [Set(_), Set(_)])) {
            return Ok(None);
        }
        field.value("where")?.map(|it| it.into_filter().map(|filter| filter.to_wire())).transpose()
    }

    pub(super) fn into_filter(self) -> Result<Filter, RestError> {
        match self {
            Self::Text(text) => Filter::parse(&text).map_err(invalid),
            Self::Structured(body) => {
                let filter = body.into_filter()?;
                filter.validate().map_err(invalid)?;
                Ok(filter)
            }
        }
    }
}

// Implemented by hand, because a derived untagged enum buffers its input, which turns numbers into floats.
impl<'de> Deserialize<'de> for Where {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(WhereVisitor)
    }
}

struct WhereVisitor;

impl<'de> Visitor<'de> for WhereVisitor {
    type Value = Where;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a filter as text or as a JSON object")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Where, E> {
        Ok(Where::Text(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Where, A::Error> {
        Box::deserialize(MapAccessDeserializer::new(map)).map(Where::Structured)
    }
}

/// A condition on a JSON value. Exactly one member must be set.
// The recursion is bounded by the deserializer's limit of 128 levels.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Filter")]
pub(super) struct FilterBody {
    eq: Option<Object<Comparison>>,
    ne: Option<Object<Comparison>>,
    lt: Option<Object<Comparison>>,
    le: Option<Object<Comparison>>,
    gt: Option<Object<Comparison>>,
    ge: Option<Object<Comparison>>,
    /// The field is an array with an element that equals the value.
    contains: Option<Object<Comparison>>,
    r#in: Option<Object<OneOf>>,
    starts_with: Option<Object<StartsWith>>,
    exists: Option<Object<Exists>>,
    and: Option<Vec<Object<Self>>>,
    or: Option<Vec<Object<Self>>>,
    not: Option<Box<Object<Self>>>,
}

/// Compares a field with a constant. It does not hold if the field is missing. If the types differ, only ne holds.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
struct Comparison {
    field: FieldBody,
    value: Constant,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct OneOf {
    field: FieldBody,
    values: Vec<Constant>,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct StartsWith {
    field: FieldBody,
    prefix: String,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct Exists {
    field: FieldBody,
}

/// A JSON scalar, or a time such as {"time": "2026-01-31T12:00:00Z"}, which compares by instant with strings in RFC
/// 3339 form.
// It is kept as text, so that a number stays exact.
#[derive(Deserialize, JsonSchema, Debug)]
#[schemars(inline, extend("type" = ["string", "number", "boolean", "null", "object"]))]
struct Constant(#[schemars(with = "Value")] Verbatim<'static>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Time {
    time: String,
}

impl FilterBody {
    fn into_filter(self) -> Result<Filter, RestError> {
        let Self { eq, ne, lt, le, gt, ge, contains, r#in, starts_with, exists, and, or, not } = self;
        let compare = |comparison: Option<Object<Comparison>>, operator: fn(&Field, Scalar) -> Filter| {
            comparison
                .map(|Object(Comparison { field, value })| Ok(operator(&field_of(field)?, value.parse()?)))
        };
        let each = |filters: Vec<Object<Self>>| -> Result<Vec<Filter>, RestError> {
            filters.into_iter().map(|Object(filter)| filter.into_filter()).collect()
        };
        let members = [
            compare(eq, Field::equals),
            compare(ne, Field::not_equals),
            compare(lt, Field::less_than),
            compare(le, Field::at_most),
            compare(gt, Field::greater_than),
            compare(ge, Field::at_least),
            compare(contains, Field::contains),
            r#in.map(|Object(OneOf { field, values })| {
                let values: Result<Vec<Scalar>, RestError> = values.iter().map(Constant::parse).collect();
                Ok(field_of(field)?.one_of(values?))
            }),
            starts_with.map(|Object(StartsWith { field, prefix })| Ok(field_of(field)?.starts_with(prefix))),
            exists.map(|Object(Exists { field })| Ok(field_of(field)?.exists())),
            and.map(|filters| each(filters).map(Filter::all)),
            or.map(|filters| each(filters).map(Filter::any)),
            not.map(|filter| filter.0.into_filter().map(|filter| !filter)),
        ];
        let mut members = members.into_iter().flatten();
        match (members.next(), members.next()) {
            (Some(filter), None) => filter,
            _ => Err(RestError::invalid(
                "a filter must have exactly one of the members eq, ne, lt, le, gt, ge, contains, in, starts_with, \
                 exists, and, or and not; to combine conditions, use {\"and\": [...]}",
            )),
        }
    }
}

impl Constant {
    fn parse(&self) -> Result<Scalar, RestError> {
        let text = self.0.as_str();
        let time =
            text.starts_with('{').then(|| krita_json::deserialize::<Time>(text.as_bytes()).ok()).flatten();
        time.map_or_else(|| Scalar::from_json(text), |Time { time }| Scalar::time(&time))
            .map_err(|error| RestError::invalid(format!("invalid constant: {error}")))
    }
}

fn field_of(field: FieldBody) -> Result<Field, RestError> {
    field.into_path().map(Field::from)
}

fn invalid(error: Error) -> RestError {
    RestError::invalid(format!("invalid filter: {error}")).at_column(error.column())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Filter, RestError> {
        krita_json::deserialize::<Where>(text.as_bytes())
            .map_err(|error| RestError::invalid(error.to_string()))?
            .into_filter()
    }

    #[test]
    fn structured_filters_equal_their_text_form() {
        for (structured, text) in [
            (r#"{"eq": {"field": "a.b", "value": null}}"#, "a.b = null"),
            (r#"{"ne": {"field": ["a.b"], "value": "x\" or"}}"#, r#""a.b" != "x\" or""#),
            (r#"{"lt": {"field": "a", "value": 9007199254740993}}"#, "a < 9007199254740993"),
            (r#"{"le": {"field": "a", "value": 0.10000000000000000001}}"#, "a <= 0.10000000000000000001"),
            (r#"{"gt": {"field": "a", "value": 1e999}, "lt": null}"#, "a > 1e999"),
            (r#"{"not": {"ge": {"field": "a", "value": true}}}"#, "not a >= true"),
            (r#"{"contains": {"field": ["a[]"], "value": 1}}"#, r#""a[]"[] = 1"#),
            (
                r#"{"ge": {"field": "a[].b", "value": {"time": "2026-01-31T12:00:00Z"}}}"#,
                r#"a[].b >= time "2026-01-31T12:00:00Z""#,
            ),
            (r#"{"in": {"field": "a", "values": [1, "x"]}}"#, r#"a in (1, "x")"#),
            (r#"{"and": [{"exists": {"field": "a"}}, {"exists": {"field": "b"}}]}"#, "exists a and exists b"),
            (
                r#"{"or": [{"starts_with": {"field": "a", "prefix": "x"}}, {"exists": {"field": "b"}}]}"#,
                r#"a starts_with "x" or exists b"#,
            ),
        ] {
            assert_eq!(parse(structured).unwrap(), Filter::parse(text).unwrap(), "{structured}");
        }
    }

    #[test]
    fn malformed_filters_are_rejected() {
        let nested = |depth| format!(r#"{}{{"and": []}}{}"#, r#"{"not": "#.repeat(depth), "}".repeat(depth));
        for wrong in [
            "{}",
            "true",
            r#"{"eq": {"field": "a"}}"#,
            r#"{"eq": ["a", 1]}"#,
            r#"{"eq": {"field": "a", "value": [1]}}"#,
            r#"{"eq": {"field": "a", "value": {"time": "2026-01-31"}}}"#,
            r#"{"eq": {"field": "a", "value": {"date": "2026-01-31T12:00:00Z"}}}"#,
            r#"{"eq": {"field": [], "value": 1}}"#,
            r#"{"gt": {"field": "a", "value": 1}, "lt": {"field": "a", "value": 5}}"#,
            r#"{"like": {"field": "a", "value": 1}}"#,
            &nested(100),
            &nested(100_000),
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn filter_syntax_error_reports_its_column() {
        assert_eq!(parse(r#""a = 1 and ?""#).unwrap_err().detail().column, Some(11));
    }
}
