//! A patch as an operation of a batch.

use bytes::Bytes;
use krita_json::{INCREMENTS_MAX, Increment, Increments, Number, Path};
use krita_proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::condition::{Conditions, Field};
use super::decoding;
use super::encoding::Base64;
use super::expiry::Ttl;
use super::rules;
use super::verbatim::Verbatim;
use crate::rest::error::RestError;

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key, transform = rules::condition, transform = rules::patch)]
pub(super) struct BatchPatch {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    /// A JSON merge patch (RFC 7396).
    #[serde(default)]
    #[schemars(with = "Option<Value>")]
    json: Field<Verbatim<'static>>,
    /// Exact additions to numeric fields, which are applied after json.
    #[serde(default)]
    #[schemars(with = "Option<Vec<IncrementBody>>", length(min = 1, max = INCREMENTS_MAX))]
    increment: Option<Verbatim<'static>>,
    /// The key's new TTL: seconds, or a duration such as 500ms or 1h30m. By default, the key keeps its deadline.
    #[serde(default)]
    ttl: Field<Ttl>,
    /// Create the key if it is missing.
    #[serde(default)]
    create: bool,
    /// States the default: a missing key fails the patch.
    #[serde(default)]
    if_exists: bool,
    #[serde(default)]
    if_absent: bool,
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    if_version: Field<u64>,
    #[serde(default)]
    if_value: Field<String>,
    #[serde(default)]
    if_value_base64: Field<Base64<String>>,
}

/// An addition to a numeric field. A missing field counts as 0. Each number may also be a string that contains it.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Increment")]
struct IncrementBody {
    /// The field's path, such as stock.left.
    field: String,
    #[schemars(with = "Value", extend("type" = ["number", "string"]))]
    delta: Verbatim<'static>,
    /// Fail if the sum is less than this.
    #[serde(default)]
    #[schemars(with = "Value", extend("type" = ["number", "string"]))]
    at_least: Field<Verbatim<'static>>,
    /// Fail if the sum is greater than this.
    #[serde(default)]
    #[schemars(with = "Value", extend("type" = ["number", "string"]))]
    at_most: Field<Verbatim<'static>>,
}

impl BatchPatch {
    /// Validates the patch before the batch is split, so that no shard applies its part of a malformed batch.
    pub(super) fn into_wire(self) -> Result<v1::OperationPatchExtended, RestError> {
        let Self { if_exists, if_absent, if_version, if_value, if_value_base64, .. } = self;
        let increments = self.increment.map(|text| increments(&text)).transpose()?;
        let patch = match (json_text(self.json), increments.is_some()) {
            // Generated clients send null for the fields that are not set.
            (json, true) => json.filter(|json| *json != "null").unwrap_or(Bytes::from_static(b"{}")),
            (Some(json), false) => json,
            (None, false) => return Err(RestError::invalid("a patch must have json or increment")),
        };
        krita_json::validate_patch(&patch).map_err(invalid)?;
        let condition = Conditions { if_absent, if_version, if_value, if_value_base64 }.into_wire()?;
        if if_exists && condition.is_some() {
            return Err(RestError::invalid("if_exists cannot be combined with other conditions"));
        }
        Ok(v1::OperationPatchExtended {
            key: decoding::decode("key", self.key, self.key_base64)?,
            patch,
            condition,
            if_exists,
            create: self.create,
            ttl_ms: self.ttl.value("ttl")?.map(Ttl::into_ms).transpose()?,
            increments: increments.unwrap_or_default().to_wire(),
        })
    }
}

impl IncrementBody {
    fn into_increment(self) -> Result<Increment, RestError> {
        let number = |text: &Verbatim<'_>| Number::parse(text.as_str().trim_matches('"')).map_err(invalid);
        let mut increment = Increment::new(Path::parse(&self.field).map_err(invalid)?, number(&self.delta)?);
        if let Some(bound) = self.at_least.value("at_least")? {
            increment = increment.at_least(number(&bound)?);
        }
        if let Some(bound) = self.at_most.value("at_most")? {
            increment = increment.at_most(number(&bound)?);
        }
        Ok(increment)
    }
}

/// The text of a `json` field, unless it is omitted.
pub(super) fn json_text(json: Field<Verbatim<'static>>) -> Option<Bytes> {
    match json {
        Field::Set(json) => Some(json.into_bytes()),
        Field::Null => Some(Bytes::from_static(b"null")),
        Field::Omitted => None,
    }
}

fn increments(text: &Verbatim<'_>) -> Result<Increments, RestError> {
    let bodies: Vec<IncrementBody> = krita_json::deserialize(text.as_str().as_bytes())
        .map_err(|error| RestError::invalid(format!("invalid increment: {error}")))?;
    if bodies.is_empty() {
        return Err(RestError::invalid("increment must not be empty"));
    }
    let increments = bodies.into_iter().take(INCREMENTS_MAX + 1).map(IncrementBody::into_increment);
    Increments::new(increments.collect::<Result<Vec<_>, _>>()?).map_err(invalid)
}

fn invalid(error: krita_json::Error) -> RestError {
    RestError::invalid(error.to_string())
}
