//! The JSON shapes of data. Keys and values are bytes: each has its text where it is UTF-8, and base64 always, so that
//! a person can read them and a program loses nothing.

use std::fmt;

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use krita_proto::v1;
use serde::de::{self, DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::object::Object;
use super::refusal::Refusal;

/// A value longer than this has no text beside its base64, since escapes can make text six times as long.
pub(crate) const TEXT_BYTES_MAX: usize = 1024 * 1024;

/// Bytes as standard base64 with padding, written without a copy.
struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

/// The text of bytes, if they are text of bearable length.
fn text(bytes: &[u8]) -> Option<&str> {
    (bytes.len() <= TEXT_BYTES_MAX).then(|| std::str::from_utf8(bytes).ok()).flatten()
}

/// A key, its value (unless only keys were asked for) and its version.
#[derive(Serialize)]
pub(crate) struct Item<'a> {
    key: Option<&'a str>,
    key_base64: Base64<'a>,
    #[serde(flatten)]
    value: Option<Value<'a>>,
    version: u64,
}

/// A value in both of its forms.
#[derive(Serialize)]
pub(crate) struct Value<'a> {
    value: Option<&'a str>,
    value_base64: Base64<'a>,
}

impl<'a> Value<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { value: text(bytes), value_base64: Base64(bytes) }
    }
}

impl<'a> Item<'a> {
    /// An item; without a value if only keys were asked for.
    pub(crate) fn new(key: &'a [u8], value: Option<&'a [u8]>, version: u64) -> Self {
        Self { key: text(key), key_base64: Base64(key), value: value.map(Value::new), version }
    }
}

/// What was read of one operation of a batch.
#[derive(Serialize)]
pub(crate) struct GetResult<'a> {
    pub(crate) shard: u32,
    pub(crate) found: bool,
    pub(crate) version: u64,
    #[serde(flatten)]
    pub(crate) value: Option<Value<'a>>,
    /// Only where no quorum confirmed it.
    #[serde(flatten)]
    pub(crate) stale: Option<Stale>,
}

/// What is said of a read that no quorum confirmed.
#[derive(Serialize)]
pub(crate) struct Stale {
    stale: bool,
    applied_index: u64,
}

impl Stale {
    /// `None`: it is confirmed.
    pub(crate) fn at(applied_index: u64) -> Option<Self> {
        (applied_index != 0).then_some(Self { stale: true, applied_index })
    }
}

/// A part of a condition.
#[derive(Default, Debug)]
enum Stated<T> {
    #[default]
    Absent,
    /// None, as ever; but in an atomic batch a program that has lost the version would overwrite blindly.
    Null,
    As(T),
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Stated<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Option::deserialize(deserializer).map(|stated| stated.map_or(Self::Null, Self::As))
    }
}

impl<T> Stated<T> {
    fn given(self, is_atomic: bool) -> Result<Option<T>, Refusal> {
        match self {
            Self::As(stated) => Ok(Some(stated)),
            Self::Null if is_atomic => Err(Refusal::invalid(
                "a condition in an atomic batch must not be null: omit the field for an unconditional operation",
            )),
            Self::Null | Self::Absent => Ok(None),
        }
    }
}

/// The body of a put in JSON.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct PutBody {
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default)]
    if_version: Stated<u64>,
    #[serde(default)]
    if_value: Stated<String>,
    #[serde(default)]
    if_value_base64: Stated<String>,
}

/// The body of a batch.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchBody {
    /// All operations are applied at one moment, over all shards, or none is.
    #[serde(default)]
    pub(crate) atomic: bool,
    pub(crate) operations: Vec<OperationBody>,
}

/// One operation of a batch: `{"put": {"key": ...}}`, or `{"op": "put", "key": ...}` as `kritaclient batch` takes it.
#[derive(Debug)]
pub(crate) enum OperationBody {
    Put(BatchPut),
    Delete(BatchDelete),
    Get(BatchGet),
    /// Only the condition counts; in atomic batches.
    Check(BatchDelete),
    /// What a scan has seen must still be so; in atomic batches.
    CheckRange(CheckedRange),
}

/// What a scan has seen, as its page tells it. An absent start or end is that of all keys.
#[derive(Serialize, Deserialize, PartialEq, Eq, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct CheckedRange {
    #[serde(skip_serializing)]
    start: Option<String>,
    start_base64: Option<String>,
    #[serde(skip_serializing)]
    end: Option<String>,
    end_base64: Option<String>,
    keys: u64,
    /// 16 hexadecimal digits: programs read numbers of JSON as they like.
    digest: String,
}

impl CheckedRange {
    pub(crate) fn of(range: &v1::OperationCheckRange) -> Self {
        let base64 = |bound: &Bytes| (!bound.is_empty()).then(|| STANDARD.encode(bound));
        Self {
            start: None,
            start_base64: base64(&range.start),
            end: None,
            end_base64: base64(&range.end),
            keys: range.keys,
            digest: format!("{:016x}", range.digest),
        }
    }

    fn into_wire(self) -> Result<v1::OperationCheckRange, Refusal> {
        let bound = |name, text: Option<String>, base64: Option<String>| match (&text, &base64) {
            (None, None) => Ok(Bytes::new()),
            _ => bytes_of(name, text, base64),
        };
        let is_digest = self.digest.len() == 16 && self.digest.bytes().all(|byte| byte.is_ascii_hexdigit());
        let digest = u64::from_str_radix(&self.digest, 16).ok().filter(|_| is_digest);
        Ok(v1::OperationCheckRange {
            start: bound("start", self.start, self.start_base64)?,
            end: bound("end", self.end, self.end_base64)?,
            keys: self.keys,
            digest: digest.ok_or_else(|| {
                Refusal::invalid("digest must be the 16 hexadecimal digits that the scan returned")
            })?,
        })
    }
}

/// Puts one key.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchPut {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default)]
    if_absent: bool,
    #[serde(default)]
    if_version: Stated<u64>,
    #[serde(default)]
    if_value: Stated<String>,
    #[serde(default)]
    if_value_base64: Stated<String>,
}

/// Deletes one key.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchDelete {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    if_absent: bool,
    #[serde(default)]
    if_version: Stated<u64>,
    #[serde(default)]
    if_value: Stated<String>,
    #[serde(default)]
    if_value_base64: Stated<String>,
}

/// Reads one key.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchGet {
    key: Option<String>,
    key_base64: Option<String>,
}

impl<'de> Deserialize<'de> for OperationBody {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(OperationVisitor)
    }
}

struct OperationVisitor;

impl<'de> Visitor<'de> for OperationVisitor {
    type Value = OperationBody;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an operation as a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OperationBody, A::Error> {
        let first: Option<String> = map.next_key()?;
        let operation = match first.as_deref() {
            Some("put") => OperationBody::Put(next_object(&mut map)?),
            Some("delete") => OperationBody::Delete(next_object(&mut map)?),
            Some("get") => OperationBody::Get(next_object(&mut map)?),
            Some("check") => OperationBody::Check(next_object(&mut map)?),
            Some("check_range") => OperationBody::CheckRange(next_object(&mut map)?),
            Some(field) => {
                let mut fields = serde_json::Map::new();
                fields.insert(field.to_owned(), map.next_value()?);
                while let Some((field, value)) = map.next_entry::<String, _>()? {
                    if fields.contains_key(&field) {
                        return Err(de::Error::custom(format!("duplicate field `{field}`")));
                    }
                    fields.insert(field, value);
                }
                return named_by_op(fields).map_err(de::Error::custom);
            }
            None => return Err(de::Error::custom(NO_OPERATION)),
        };
        match map.next_key::<String>()? {
            None => Ok(operation),
            Some(second) => Err(de::Error::custom(format!(
                "unexpected field `{second}` next to an operation: put each operation in its own object, with its \
                 fields inside it"
            ))),
        }
    }
}

fn next_object<'de, A: MapAccess<'de>, T: Deserialize<'de>>(map: &mut A) -> Result<T, A::Error> {
    map.next_value().map(|Object(fields)| fields)
}

const NO_OPERATION: &str = "an operation must have one of the fields put, delete, get, check or check_range, or an op \
                            field with one of these names";

fn named_by_op(mut fields: serde_json::Map<String, serde_json::Value>) -> Result<OperationBody, String> {
    let op = fields.remove("op");
    let fields = serde_json::Value::Object(fields);
    let operation = match op.as_ref().and_then(serde_json::Value::as_str) {
        Some("put") => serde_json::from_value(fields).map(OperationBody::Put),
        Some("delete") => serde_json::from_value(fields).map(OperationBody::Delete),
        Some("get") => serde_json::from_value(fields).map(OperationBody::Get),
        Some("check") => serde_json::from_value(fields).map(OperationBody::Check),
        Some("check_range") => serde_json::from_value(fields).map(OperationBody::CheckRange),
        Some(_) | None => return Err(NO_OPERATION.to_owned()),
    };
    operation.map_err(|error| error.to_string())
}

impl PutBody {
    /// The value, and the condition that the body states.
    pub(crate) fn into_parts(self) -> Result<(Bytes, Option<v1::Condition>), Refusal> {
        let value = bytes_of("value", self.value, self.value_base64)?;
        Ok((value, condition(false, (self.if_version, self.if_value, self.if_value_base64), false)?))
    }
}

impl OperationBody {
    /// The key, unless it is about a range, and the operation as native clients send it.
    pub(crate) fn into_operation(self, is_atomic: bool) -> Result<(Option<Bytes>, v1::Operation), Refusal> {
        use v1::operation::Operation as Kind;
        let (key, operation) = match self {
            Self::Put(put) => {
                let key = bytes_of("key", put.key, put.key_base64)?;
                let value = bytes_of("value", put.value, put.value_base64)?;
                let condition =
                    condition(put.if_absent, (put.if_version, put.if_value, put.if_value_base64), is_atomic)?;
                (key.clone(), Kind::Put(v1::OperationPut { key, value, condition }))
            }
            Self::Delete(delete) => {
                let key = bytes_of("key", delete.key, delete.key_base64)?;
                let stated = (delete.if_version, delete.if_value, delete.if_value_base64);
                let condition = condition(delete.if_absent, stated, is_atomic)?;
                (key.clone(), Kind::Delete(v1::OperationDelete { key, condition }))
            }
            Self::Check(check) => {
                let key = bytes_of("key", check.key, check.key_base64)?;
                let stated = (check.if_version, check.if_value, check.if_value_base64);
                let condition = condition(check.if_absent, stated, is_atomic)?;
                (key.clone(), Kind::Check(v1::OperationCheck { key, condition }))
            }
            Self::Get(get) => {
                let key = bytes_of("key", get.key, get.key_base64)?;
                (key.clone(), Kind::Get(v1::OperationGet { key }))
            }
            Self::CheckRange(range) => {
                let operation = Some(Kind::CheckRange(range.into_wire()?));
                return Ok((None, v1::Operation { operation }));
            }
        };
        Ok((Some(key), v1::Operation { operation: Some(operation) }))
    }
}

/// `stated` is a version, or a value in one of two forms.
fn condition(
    is_absent: bool,
    stated: (Stated<u64>, Stated<String>, Stated<String>),
    is_atomic: bool,
) -> Result<Option<v1::Condition>, Refusal> {
    use v1::condition::Condition as Kind;
    let (version, value, value_base64) =
        (stated.0.given(is_atomic)?, stated.1.given(is_atomic)?, stated.2.given(is_atomic)?);
    let has_value = value.is_some() || value_base64.is_some();
    if is_absent && (has_value || version.is_some()) {
        return Err(Refusal::invalid("if_absent cannot be combined with other conditions"));
    }
    let condition = match version.or(is_absent.then_some(0)) {
        Some(_) if has_value => return Err(Refusal::invalid("if_version cannot be combined with if_value")),
        Some(version) => Kind::IfVersion(version),
        None if has_value => Kind::IfValue(bytes_of("if_value", value, value_base64)?),
        None => return Ok(None),
    };
    Ok(Some(v1::Condition { condition: Some(condition) }))
}

/// Bytes that are given either as text or as base64.
fn bytes_of(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, Refusal> {
    match (text, base64) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map(Bytes::from)
            .map_err(|error| Refusal::invalid(format!("{name}_base64 is not valid base64: {error}"))),
        (Some(_), Some(_)) => Err(Refusal::invalid(format!("{name} cannot be combined with {name}_base64"))),
        (None, None) => Err(Refusal::invalid(format!("either {name} or {name}_base64 is required"))),
    }
}

/// Parses a body, which must be a JSON object; the error names line and column.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8], advice: impl fmt::Display) -> Result<T, Refusal> {
    serde_json::from_slice(body)
        .map(|Object(fields)| fields)
        .map_err(|error| Refusal::invalid(format!("invalid JSON body: {error}{advice}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn items_are_readable_and_lose_nothing() {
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
    fn bodies_state_each_thing_once() {
        let put = |text: &str| parse::<PutBody>(text.as_bytes(), "").and_then(PutBody::into_parts);
        assert_eq!(put(r#"{"value": "é"}"#).unwrap(), (Bytes::from("é"), None));
        assert_eq!(put(r#"{"value_base64": "AP8="}"#).unwrap().0, b"\0\xff"[..]);
        assert_eq!(put(r#"{"value": "a", "if_version": null, "if_value": null}"#).unwrap().1, None);
        let condition = put(r#"{"value": "a", "if_version": 0}"#).unwrap().1.unwrap().condition;
        assert_eq!(condition, Some(v1::condition::Condition::IfVersion(0)));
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

    #[test]
    fn an_operation_has_two_forms() {
        let read = |text: &str| {
            let body: BatchBody = parse(text.as_bytes(), "").map_err(|refusal| refusal.failure.message)?;
            let operations = body.operations.into_iter().map(|operation| operation.into_operation(true));
            operations.collect::<Result<Vec<_>, _>>().map_err(|refusal| refusal.failure.message)
        };
        let nested = r#"{"operations": [{"put": {"key": "a", "value": "1", "if_version": 0}}, {"get": {"key": "b"}}]}"#;
        let flat = r#"{"operations": [{"key": "a", "op": "put", "value": "1", "if_absent": true},
                       {"op": "get", "key": "b"}]}"#;
        assert_eq!(read(nested).unwrap(), read(flat).unwrap());
        for wrong in [
            r#"{"operations": [{}]}"#,
            r#"{"operations": [{"get": ["a", null]}]}"#,
            r#"{"operations": [{"op": "put", "key": "a", "valeu": "1"}]}"#,
            r#"{"operations": [{"op": "get", "key": "a", "if_version": 1}]}"#,
            r#"{"operations": [{"op": "put", "key": "a", "value": "1", "if_version": null}]}"#,
            r#"{"operations": [{"put": {"key": "a", "value": "1", "if_version": null}}]}"#,
            r#"{"operations": [{"op": "put", "key": "a", "value": "1", "if_absent": true, "if_version": 1}]}"#,
            r#"{"operations": [{"put": {"key": "a", "value": "1"}, "if_version": 1}]}"#,
            r#"{"operations": [{"op": "put", "key": "a", "value": "1", "if_version": 7, "if_version": 0}]}"#,
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn what_a_scan_has_seen_is_given_back_as_it_came() {
        let range = v1::OperationCheckRange {
            start: "a".into(),
            end: Bytes::from_static(b"\xff\0"),
            keys: 3,
            digest: u64::MAX - 1,
        };
        let told = serde_json::to_string(&CheckedRange::of(&range)).unwrap();
        let body = format!(r#"{{"operations": [{{"check_range": {told}}}]}}"#);
        let mut parsed = parse::<BatchBody>(body.as_bytes(), "").unwrap().operations;
        let (key, operation) = parsed.remove(0).into_operation(true).unwrap();
        let expected = v1::operation::Operation::CheckRange(range);
        assert_eq!((key, operation.operation), (None, Some(expected)));
        let short = r#"{"keys": 1, "digest": "12"}"#;
        assert!(parse::<CheckedRange>(short.as_bytes(), "").unwrap().into_wire().is_err());
    }

    #[test]
    fn what_is_no_json_is_named_by_line_and_column() {
        let error = parse::<BatchBody>(b"{\"operations\": [\n  {\"puts\": {}}]}", "").unwrap_err();
        assert!(error.failure.message.contains("at line 2 column"), "{}", error.failure.message);
        let invalid = parse::<PutBody>(b"{\"value\": \"\xff\"}", "").unwrap_err();
        assert!(invalid.failure.message.contains("line 1 column"), "{}", invalid.failure.message);
    }
}
