//! The condition fields of a write: `if_absent`, `if_version`, `if_value` and `if_value_base64`.
//!
//! Each request type declares these fields itself, because serde cannot combine `flatten` with `deny_unknown_fields`.

use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::encoding::{self, Base64};
use crate::rest::error::RestError;
use crate::rest::nulls::Nulls;

// A condition or a bound, which distinguishes null from omitted.
#[derive(JsonSchema, Default, Debug)]
#[schemars(inline, with = "Option<T>")]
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
    pub(super) fn value(self, name: &'static str, nulls: &Nulls) -> Result<Option<T>, RestError> {
        match self {
            Self::Set(value) => Ok(Some(value)),
            Self::Null => nulls.check(name).map(|()| None),
            Self::Omitted => Ok(None),
        }
    }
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
    pub(super) fn into_wire(self, nulls: &Nulls) -> Result<Option<v1::Condition>, RestError> {
        use v1::condition::Condition as Kind;
        let version = self.if_version.value("if_version", nulls)?;
        let (value, value_base64) =
            (self.if_value.value("if_value", nulls)?, self.if_value_base64.value("if_value_base64", nulls)?);
        let has_value = value.is_some() || value_base64.is_some();
        if self.if_absent && (has_value || version.is_some()) {
            return Err(RestError::invalid("if_absent cannot be combined with other conditions"));
        }
        let condition = match version.or(self.if_absent.then_some(0)) {
            Some(_) if has_value => {
                return Err(RestError::invalid("if_version cannot be combined with if_value"));
            }
            Some(version) => Kind::IfVersion(version),
            None if has_value => Kind::IfValue(encoding::decode("if_value", value, value_base64)?),
            None => return Ok(None),
        };
        Ok(Some(v1::Condition { condition: Some(condition) }))
    }
}
