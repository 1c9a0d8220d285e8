//! The bodies of `/v1/kv/{key}` and `/v1/settle`.

use bytes::Bytes;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::{Conditions, Field};
use super::decoding;
use super::encoding::{self, Base64, EncodedValue};
use super::rules;
use crate::rest::error::RestError;

/// A number that grows with every write to the key and is never reused; 0 = the key does not exist.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct Version(pub(crate) u64);

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Item<'a> {
    /// The bytes as text; null if they are not UTF-8 or are longer than 1 MiB.
    key: Option<&'a str>,
    key_base64: Base64<&'a [u8]>,
    #[serde(flatten)]
    value: Option<EncodedValue<'a>>,
    version: Version,
    /// Omitted if the key does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Deadline")]
    deadline: Option<Deadline>,
}

impl<'a> Item<'a> {
    /// Creates an item. `value` is `None` if the scan returns only keys.
    pub(crate) fn new(key: &'a [u8], value: Option<&'a [u8]>, version: u64) -> Self {
        let value = value.map(EncodedValue::new);
        Self {
            key: encoding::text(key),
            key_base64: Base64(key),
            value,
            version: Version(version),
            deadline: None,
        }
    }

    pub(crate) fn with_deadline(self, deadline: Option<v1::Deadline>) -> Self {
        Self { deadline: deadline.map(Deadline::from_wire), ..self }
    }
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::value, transform = rules::condition)]
pub(crate) struct PutBody {
    value: Option<String>,
    value_base64: Option<Base64<String>>,
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    if_version: Field<u64>,
    #[serde(default)]
    if_value: Field<String>,
    #[serde(default)]
    if_value_base64: Field<Base64<String>>,
}

impl PutBody {
    /// Returns the value and the condition.
    pub(crate) fn into_parts(self) -> Result<(Bytes, Option<v1::Condition>), RestError> {
        let Self { value, value_base64, if_version, if_value, if_value_base64 } = self;
        let conditions = Conditions { if_absent: false, if_version, if_value, if_value_base64 };
        Ok((decoding::decode("value", value, value_base64)?, conditions.into_wire()?))
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Written {
    pub version: Version,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Deleted {
    pub existed: bool,
    pub version: Version,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Settled {
    /// Whether the write was applied. If false, it never will be.
    pub applied: bool,
    pub version: Option<u64>,
}

/// When a key expires.
#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Deadline {
    /// Milliseconds since the Unix epoch, by the cluster's clock.
    at_ms: u64,
    /// Milliseconds that were left when the key was read.
    remaining_ms: u64,
    /// Whether the key is a lease.
    lease: bool,
}

impl Deadline {
    pub(super) fn from_wire(deadline: v1::Deadline) -> Self {
        let v1::Deadline { at_ms, remaining_ms, lease } = deadline;
        Self { at_ms, remaining_ms, lease }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::rest::bodies::parse;

    fn put(text: &str) -> Result<(Bytes, Option<v1::Condition>), RestError> {
        parse::<PutBody>(text.as_bytes(), "").and_then(PutBody::into_parts)
    }

    #[test]
    fn items_have_text_and_base64() {
        let item = |key: &[u8], value| serde_json::to_value(Item::new(key, value, 7)).unwrap();
        assert_eq!(
            item(b"k", Some(b"blue")),
            json!({ "key": "k", "key_base64": "aw==", "value": "blue", "value_base64": "Ymx1ZQ==", "version": 7 })
        );
        assert_eq!(
            item(b"\xff", Some(b"\0\xff")),
            json!({ "key": null, "key_base64": "/w==", "value": null, "value_base64": "AP8=", "version": 7 })
        );
        assert_eq!(item(b"k", None), json!({ "key": "k", "key_base64": "aw==", "version": 7 }));
    }

    #[test]
    fn put_bodies_are_decoded() {
        assert_eq!(put(r#"{"value": "é"}"#).unwrap(), (Bytes::from("é"), None));
        assert_eq!(put(r#"{"value_base64": "AP8="}"#).unwrap().0, b"\0\xff"[..]);
        assert!(put(r#"{"value": "a", "if_version": null}"#).is_err());
        let condition = put(r#"{"value": "a", "if_version": 0}"#).unwrap().1.unwrap().condition;
        assert_eq!(condition, Some(v1::condition::Condition::IfVersion(0)));
    }

    #[test]
    fn ambiguous_put_bodies_are_rejected() {
        for bad in [
            "{}",
            r#"["alice", null, null, null]"#,
            r#"{"value": "a", "value_base64": "YQ=="}"#,
            r#"{"value_base64": "YQ"}"#,
            r#"{"value_base64": "A-_="}"#,
            r#"{"value": "a", "if_version": 1, "if_value": "b"}"#,
            r#"{"value": "a", "if_version": -1}"#,
            r#"{"value": 1}"#,
            r#"{"value": "a", "values": 1}"#,
            r#"{"value": "a", "value": "b"}"#,
        ] {
            assert!(put(bad).is_err(), "{bad}");
        }
    }
}
