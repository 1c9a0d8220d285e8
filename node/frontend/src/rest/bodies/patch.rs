//! A merge patch as an operation of a batch.

use bytes::Bytes;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::condition::{Conditions, Field, Nulls};
use super::encoding::{self, Base64};
use super::rules;
use crate::rest::error::RestError;

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key, transform = rules::condition)]
pub(super) struct BatchPatch {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    /// A JSON merge patch (RFC 7396). A patch is not allowed in an atomic batch.
    #[schemars(with = "Value")]
    pub(super) json: Box<RawValue>,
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

impl BatchPatch {
    pub(super) fn into_wire(self, nulls: Nulls) -> Result<v1::OperationPatch, RestError> {
        let Self { key, key_base64, json, if_absent, if_version, if_value, if_value_base64 } = self;
        // Validate the patch before the batch is split, so that no shard applies its part of a malformed batch.
        krita_json::validate_patch(json.get().as_bytes())
            .map_err(|error| RestError::invalid(error.to_string()))?;
        Ok(v1::OperationPatch {
            key: encoding::decode("key", key, key_base64)?,
            patch: Bytes::from(String::from(Box::<str>::from(json))),
            condition: Conditions { if_absent, if_version, if_value, if_value_base64 }.into_wire(nulls)?,
        })
    }
}
