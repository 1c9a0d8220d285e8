//! The bodies of an add, alone (`/v1/add/{key}`) or as an operation of a batch, and those for spread counters.

use bytes::Bytes;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::Field;
use super::decoding;
use super::encoding::Base64;
use super::expiry::Ttl;
use super::kv::Version;
use super::rules;
use super::scan::CheckedRange;
use crate::rest::error::RestError;

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct AddBody {
    /// The amount to add; a negative one subtracts.
    delta: i64,
    /// Fail with OUT_OF_BOUNDS if the sum would be lower. Requires the read permission.
    #[serde(default)]
    at_least: Field<i64>,
    /// Fail with OUT_OF_BOUNDS if the sum would be higher. Requires the read permission.
    #[serde(default)]
    at_most: Field<i64>,
    /// Return the sum, which requires the read permission. Default: true.
    return_value: Option<bool>,
}

impl AddBody {
    pub(crate) fn into_wire(self, key: Bytes) -> Result<v1::OperationAdd, RestError> {
        Ok(v1::OperationAdd {
            key,
            delta: self.delta,
            at_least: self.at_least.value("at_least")?,
            at_most: self.at_most.value("at_most")?,
            return_value: self.return_value.unwrap_or(true),
            ..Default::default()
        })
    }
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key)]
pub(crate) struct BatchAdd {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    /// The amount to add; a negative one subtracts.
    delta: i64,
    /// Fail with OUT_OF_BOUNDS if the sum would be lower. Requires the read permission.
    #[serde(default)]
    at_least: Field<i64>,
    /// Fail with OUT_OF_BOUNDS if the sum would be higher. Requires the read permission.
    #[serde(default)]
    at_most: Field<i64>,
    /// Return the sum, which requires the read permission. Not allowed in an atomic batch. Default: false.
    #[serde(default)]
    return_value: bool,
    /// The TTL of the key if this add creates it: seconds, or a duration such as 500ms or 1h30m.
    #[serde(default)]
    ttl: Field<Ttl>,
}

impl BatchAdd {
    pub(super) fn into_wire(self) -> Result<v1::OperationAdd, RestError> {
        Ok(v1::OperationAdd {
            key: decoding::decode("key", self.key, self.key_base64)?,
            delta: self.delta,
            at_least: self.at_least.value("at_least")?,
            at_most: self.at_most.value("at_most")?,
            return_value: self.return_value,
            ttl_ms: self.ttl.value("ttl")?.map(Ttl::into_ms).transpose()?,
            condition: None,
        })
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Added {
    /// The key's new value. Omitted if return_value is false.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "i64")]
    pub sum: Option<i64>,
    /// The sum as decimal text. Present only if its magnitude is 2^53 or more, where JavaScript rounds numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub(crate) sum_text: Option<String>,
    pub version: Version,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct AddSpreadBody {
    /// The amount to add; a negative one subtracts.
    pub delta: i64,
}

/// An add to the spread counter that the key names. It is allowed only in an atomic batch.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key)]
pub(crate) struct BatchAddSpread {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    /// The amount to add; a negative one subtracts.
    delta: i64,
    /// The TTL of the counter if this add creates it: seconds, or a duration such as 500ms or 1h30m.
    #[serde(default)]
    ttl: Field<Ttl>,
}

impl BatchAddSpread {
    pub(super) fn into_wire(self) -> Result<v1::OperationAddSpread, RestError> {
        Ok(v1::OperationAddSpread {
            key: decoding::decode("key", self.key, self.key_base64)?,
            delta: self.delta,
            ttl_ms: self.ttl.value("ttl")?.map(Ttl::into_ms).transpose()?,
        })
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Total {
    pub total: i64,
    /// The total as decimal text. Present only if its magnitude is 2^53 or more, where JavaScript rounds numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub total_text: Option<String>,
    pub check_range: CheckedRange,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::destination)]
pub(crate) struct MoveTotalBody {
    /// The key that gets the total.
    to: Option<String>,
    to_base64: Option<Base64<String>>,
}

impl MoveTotalBody {
    pub(crate) fn into_key(self) -> Result<Bytes, RestError> {
        decoding::decode("to", self.to, self.to_base64)
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Moved {
    pub moved: i64,
    /// The amount as decimal text. Present only if its magnitude is 2^53 or more, where JavaScript rounds numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub moved_text: Option<String>,
}

/// Returns the sum as text if it is so large that a parser with double-precision numbers may round it (RFC 8259,
/// section 6).
pub(crate) fn sum_text(sum: i64) -> Option<String> {
    (sum.unsigned_abs() >= 1 << f64::MANTISSA_DIGITS).then(|| sum.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::bodies::parse;

    fn add(text: &str) -> Result<v1::OperationAdd, RestError> {
        parse::<AddBody>(text.as_bytes(), "")?.into_wire("k".into())
    }

    #[test]
    fn single_add_returns_the_sum_by_default() {
        assert!(add(r#"{"delta": 1}"#).unwrap().return_value);
        assert!(!add(r#"{"delta": 1, "return_value": false}"#).unwrap().return_value);
    }

    #[test]
    fn integers_keep_all_64_bits() {
        let add =
            add(r#"{"delta": -9223372036854775808, "at_least": 0, "at_most": 9223372036854775807}"#).unwrap();
        assert_eq!((add.delta, add.at_least, add.at_most), (i64::MIN, Some(0), Some(i64::MAX)));
    }

    #[test]
    fn sum_text_is_set_only_beyond_double_precision() {
        assert_eq!([0, 9_007_199_254_740_991, -9_007_199_254_740_991].map(sum_text), [None, None, None]);
        assert_eq!(sum_text(9_007_199_254_740_992).unwrap(), "9007199254740992");
        assert_eq!(sum_text(i64::MIN).unwrap(), "-9223372036854775808");
    }

    #[test]
    fn delta_must_be_a_64_bit_integer() {
        for delta in ["1.5", "1e2", "\"1\"", "null", "9223372036854775808"] {
            assert!(add(&format!(r#"{{"delta": {delta}}}"#)).is_err(), "{delta}");
        }
        assert!(add("{}").is_err());
    }
}
