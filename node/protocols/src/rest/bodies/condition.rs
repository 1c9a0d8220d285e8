//! The condition fields of a write: `if_absent`, `if_version`, `if_value` and `if_value_base64`.
//!
//! Each request type declares these fields itself, because serde cannot combine `flatten` with `deny_unknown_fields`.

use bytes::Bytes;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::decoding;
use super::encoding::Base64;
use crate::rest::error::RestError;

// An optional field that restricts a request. Null is an error, because it usually comes from an unset variable.
#[derive(JsonSchema, Default, Debug)]
#[schemars(inline, with = "T")]
pub(super) enum Field<T> {
    #[default]
    Omitted,
    Null,
    Set(T),
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Field<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Option::deserialize(deserializer).map(|value| value.map_or(Self::Null, Self::Set))
    }
}

impl<T> Field<T> {
    pub(super) fn value(self, name: &'static str) -> Result<Option<T>, RestError> {
        match self {
            Self::Set(value) => Ok(Some(value)),
            Self::Null => {
                Err(RestError::invalid(format!("{name} must not be null: pass a value or omit the field")))
            }
            Self::Omitted => Ok(None),
        }
    }
}

/// Decodes a prefix or a bound of a range. It is empty if the request omits it.
pub(super) fn bound(
    name: &'static str,
    text: Field<String>,
    base64: Field<Base64<String>>,
) -> Result<Bytes, RestError> {
    decoding::decode_or_empty(name, text.value(name)?, base64.value(name)?)
}

/// The condition fields of one request.
pub(super) struct Conditions {
    pub(super) if_absent: bool,
    pub(super) if_version: Field<u64>,
    pub(super) if_value: Field<String>,
    pub(super) if_value_base64: Field<Base64<String>>,
}

impl Conditions {
    /// Returns the condition that is set, if any. More than one is an error.
    pub(super) fn into_wire(self) -> Result<Option<v1::Condition>, RestError> {
        use v1::condition::Condition as Kind;
        let version = self.if_version.value("if_version")?;
        let (value, value_base64) =
            (self.if_value.value("if_value")?, self.if_value_base64.value("if_value_base64")?);
        let has_value = value.is_some() || value_base64.is_some();
        if self.if_absent && (has_value || version.is_some()) {
            return Err(RestError::invalid("if_absent cannot be combined with other conditions"));
        }
        let condition = match version.or(self.if_absent.then_some(0)) {
            Some(_) if has_value => {
                return Err(RestError::invalid("if_version cannot be combined with if_value"));
            }
            Some(version) => Kind::IfVersion(version),
            None if has_value => Kind::IfValue(decoding::decode("if_value", value, value_base64)?),
            None => return Ok(None),
        };
        Ok(Some(v1::Condition { condition: Some(condition) }))
    }
}
