//! The bodies of `/v1/batch`: the operations, and one result for each.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use krita_json::RawJson;
use krita_node_service::batches::anchors::Anchor;
use krita_node_service::patches;
use krita_proto::queue::JobEdit;
use krita_proto::routing::BATCH_OPERATIONS_MAX;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use schemars::{JsonSchema, Schema};
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::condition::{Conditions, Field};
use super::counter::{BatchAdd, BatchAddSpread};
use super::decoding;
use super::encoding::{Base64, EncodedValue};
use super::error::ErrorDetail;
use super::expiry::{BatchTouch, Ttl};
use super::jobs::{BatchJob, BatchReschedule};
use super::kv::{Deadline, Version};
use super::lock_token::LockToken;
use super::object::Object;
use super::patch::{BatchPatch, json_text};
use super::queues::{BatchAck, BatchExtend, BatchNack, BatchSend};
use super::rules;
use super::scan::CheckedRange;
use super::verbatim::Verbatim;
use crate::rest::durations;
use crate::rest::error::RestError;

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::coordinator_key)]
pub(crate) struct BatchBody {
    /// Run the batch as one transaction across all shards: either every operation is applied or none is. Gets cannot be
    /// mixed with other operations.
    #[serde(default)]
    atomic: bool,
    #[schemars(length(min = 1, max = BATCH_OPERATIONS_MAX))]
    operations: Vec<OperationBody>,
    /// With atomic: the token of a read for update. The batch does not wait for the token's locks, and releases them
    /// on the shards of its operations, whether or not it commits.
    lock_token: Option<LockToken>,
    /// With atomic: the key whose shard coordinates the transaction. Name the most contended key of the batch, and the
    /// same key in every retry. Default: the node chooses, and prefers an add.
    coordinator_key: Option<String>,
    coordinator_key_base64: Option<Base64<String>>,
    /// With atomic, instead of coordinator_key: coordinate the transaction exactly at the position of this key, which
    /// need not be in the batch. Name the same key in every retry, and in a settle. Nodes before release 0.4.0 reject
    /// this field.
    anchor_key: Option<String>,
    anchor_key_base64: Option<Base64<String>>,
}

impl BatchBody {
    pub(crate) fn take_anchor(&mut self) -> Result<Option<Anchor>, RestError> {
        let (text, base64) = (self.anchor_key.take(), self.anchor_key_base64.take());
        if text.is_none() && base64.is_none() {
            return Ok(None);
        }
        if !self.atomic || self.coordinator_key.is_some() || self.coordinator_key_base64.is_some() {
            return Err(RestError::invalid(
                "a batch with anchor_key must be atomic, and have no coordinator_key",
            ));
        }
        Ok(Some(Anchor::new(decoding::decode_or_empty("anchor_key", text, base64)?)?))
    }

    pub(crate) fn into_wire(self) -> Result<v1::KeyBatch, RestError> {
        let count = self.operations.len();
        let mut batch = v1::KeyBatch { operations: Vec::with_capacity(count), ..Default::default() };
        for (position, operation) in self.operations.into_iter().enumerate() {
            let operation = operation.into_wire(&mut batch);
            let operation =
                operation.map_err(|error| RestError::invalid_at(position, error.failure.message))?;
            batch.operations.push(operation);
        }
        Ok(v1::KeyBatch {
            atomic: self.atomic,
            lock_owner: self.lock_token.map(LockToken::into_wire).transpose()?,
            coordinator_key: decoding::decode_or_empty(
                "coordinator_key",
                self.coordinator_key,
                self.coordinator_key_base64,
            )?,
            ..batch
        })
    }
}

/// One operation, written as `{"put": {...}}` or as `{"op": "put", ...}`. A key must not appear twice in a batch. A
/// check changes nothing: the atomic batch is applied only if its condition holds. In an atomic batch, a condition or
/// a bound must not be null.
#[derive(JsonSchema, Debug)]
#[schemars(rename = "Operation", rename_all = "snake_case", transform = add_flat_forms)]
enum OperationBody {
    Put(BatchPut),
    Delete(ConditionalKey),
    Get(BatchGet),
    Check(ConditionalKey),
    // Inlined, so that its flat form can be derived from it.
    #[schemars(schema_with = "CheckedRange::json_schema")]
    CheckRange(CheckedRange),
    Add(BatchAdd),
    AddSpread(BatchAddSpread),
    Touch(BatchTouch),
    Patch(BatchPatch),
    Send(BatchSend),
    Ack(BatchAck),
    Nack(BatchNack),
    Extend(BatchExtend),
    Cancel(BatchJob),
    Reschedule(BatchReschedule),
    CheckJob(BatchJob),
    Once(BatchOnce),
}

/// Applies an atomic batch at most once. The batch also creates the key, with a digest of the request and the result.
/// If the key exists, the batch fails with ALREADY_APPLIED, or with KEY_REUSED if its request differs, ahead of any
/// other failure. Requires read and write permission on the key.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key)]
struct BatchOnce {
    /// Krita's clients put ~idempotency/ before an idempotency key.
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    /// Remember the request for this time. Default: 24 hours.
    #[serde(default)]
    ttl: Field<Ttl>,
    /// Any JSON except null that identifies the request. Default: the batch's writes.
    #[serde(default)]
    #[schemars(with = "Option<Value>")]
    request: Field<Verbatim<'static>>,
    /// Instead of request: the operations that the batch stands for. They are not executed.
    #[serde(default)]
    #[schemars(with = "Option<Vec<Value>>")]
    writes: Vec<Verbatim<'static>>,
    /// Any JSON of at most 64 KiB, which a repeat gets in result_json.
    #[serde(default)]
    #[schemars(with = "Option<Value>")]
    result: Field<Verbatim<'static>>,
    /// Only fail as a repeat would, and store nothing. The batch must have no other operation.
    #[serde(default)]
    check_only: bool,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key, transform = rules::value_or_json)]
#[schemars(transform = rules::condition, transform = rules::expiry)]
struct BatchPut {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    value: Option<String>,
    value_base64: Option<Base64<String>>,
    /// Instead of value: any JSON, which is stored exactly as it is written.
    #[serde(default)]
    #[schemars(with = "Option<Value>")]
    json: Field<Verbatim<'static>>,
    /// Expire the key after this time: seconds, or a duration such as 500ms or 1h30m.
    #[serde(default)]
    ttl: Field<Ttl>,
    /// Keep the key's deadline. Without this or ttl, a put removes the deadline.
    keep_ttl: Option<bool>,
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

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key, transform = rules::condition)]
struct ConditionalKey {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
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

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key)]
struct BatchGet {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
}

impl OperationBody {
    /// Converts the next operation of `batch`. A spread add or a `once` goes there, and leaves an empty operation.
    fn into_wire(self, batch: &mut v1::KeyBatch) -> Result<v1::Operation, RestError> {
        let operation = match self {
            Self::Put(put) => put.into_wire()?,
            Self::Delete(delete) => {
                let (key, condition) = delete.into_parts()?;
                Kind::Delete(v1::OperationDelete { key, condition })
            }
            Self::Check(check) => {
                let (key, condition) = check.into_parts()?;
                Kind::Check(v1::OperationCheck { key, condition })
            }
            Self::Get(BatchGet { key, key_base64 }) => {
                Kind::Get(v1::OperationGet { key: decoding::decode("key", key, key_base64)?, shared: false })
            }
            Self::CheckRange(range) => Kind::CheckRange(range.into_wire()?),
            Self::Add(add) => Kind::Add(add.into_wire()?),
            Self::AddSpread(add) => {
                batch.spread_adds.push(add.into_wire()?);
                return Ok(v1::Operation::default());
            }
            Self::Once(_) if batch.once.is_some() => {
                return Err(RestError::invalid("a batch must have at most one once"));
            }
            Self::Once(once) => {
                batch.once = Some(Box::new(once.into_wire(batch.operations.len() as u32)?));
                return Ok(v1::Operation::default());
            }
            Self::Touch(touch) => Kind::Touch(touch.into_wire()?),
            Self::Send(send) => send.into_wire()?,
            Self::Ack(ack) => ack.into_wire(),
            Self::Nack(nack) => nack.into_wire()?,
            Self::Extend(extend) => extend.into_wire()?,
            Self::Cancel(job) => job.into_wire(JobEdit::Cancel)?,
            Self::Reschedule(reschedule) => reschedule.into_wire()?,
            Self::CheckJob(job) => job.into_wire(JobEdit::Check)?,
            Self::Patch(patch) => patches::operation_of(patch.into_wire()?),
        };
        Ok(v1::Operation { operation: Some(operation) })
    }

    /// Deserializes the fields of the operation `name`. Returns `None`, without calling `fields`, for an unknown name.
    fn deserialize_named<'de, F: Fields<'de>>(name: &str, fields: F) -> Option<Result<Self, F::Error>> {
        Some(match name {
            "put" => fields.parse().map(Self::Put),
            "delete" => fields.parse().map(Self::Delete),
            "get" => fields.parse().map(Self::Get),
            "check" => fields.parse().map(Self::Check),
            "check_range" => fields.parse().map(Self::CheckRange),
            "add" => fields.parse().map(Self::Add),
            "add_spread" => fields.parse().map(Self::AddSpread),
            "touch" => fields.parse().map(Self::Touch),
            "patch" => fields.parse().map(Self::Patch),
            "send" => fields.parse().map(Self::Send),
            "ack" => fields.parse().map(Self::Ack),
            "nack" => fields.parse().map(Self::Nack),
            "extend" => fields.parse().map(Self::Extend),
            "cancel" => fields.parse().map(Self::Cancel),
            "reschedule" => fields.parse().map(Self::Reschedule),
            "check_job" => fields.parse().map(Self::CheckJob),
            "once" => fields.parse().map(Self::Once),
            _ => return None,
        })
    }
}

impl BatchPut {
    fn into_wire(self) -> Result<Kind, RestError> {
        let Self { if_absent, if_version, if_value, if_value_base64, .. } = self;
        let key = decoding::decode("key", self.key, self.key_base64)?;
        let value = decoding::value_or_json(self.value, self.value_base64, json_text(self.json))?;
        let condition = Conditions { if_absent, if_version, if_value, if_value_base64 }.into_wire()?;
        Ok(match durations::expiry(self.ttl.value("ttl")?.map(Ttl::into_ms).transpose()?, self.keep_ttl)? {
            None => Kind::Put(v1::OperationPut { key, value, condition }),
            expiry => Kind::PutExpiring(v1::OperationPutExpiring { key, value, condition, expiry }),
        })
    }
}

impl BatchOnce {
    fn into_wire(self, position: u32) -> Result<v1::OperationOnce, RestError> {
        // This batch already has a `once`, so that none can be nested.
        let mut inner = v1::KeyBatch { once: Some(Box::default()), ..Default::default() };
        let writes = self.writes.iter().map(|text| {
            let write = krita_json::deserialize::<OperationBody>(text.as_str().as_bytes());
            write
                .map_err(|error| RestError::invalid(format!("invalid writes: {error}")))?
                .into_wire(&mut inner)
        });
        Ok(v1::OperationOnce {
            position,
            writes: writes.collect::<Result<_, _>>()?,
            key: decoding::decode("key", self.key, self.key_base64)?,
            ttl_ms: self.ttl.value("ttl")?.map(Ttl::into_ms).transpose()?,
            request: self.request.value("request")?.map(Verbatim::into_bytes).unwrap_or_default(),
            result: json_text(self.result).unwrap_or_default(),
            check_only: self.check_only,
        })
    }
}

impl ConditionalKey {
    fn into_parts(self) -> Result<(Bytes, Option<v1::Condition>), RestError> {
        let Self { key, key_base64, if_absent, if_version, if_value, if_value_base64 } = self;
        let conditions = Conditions { if_absent, if_version, if_value, if_value_base64 };
        Ok((decoding::decode("key", key, key_base64)?, conditions.into_wire()?))
    }
}

/// A source of an operation's fields: either the nested form `{"put": {...}}` or the flat form `{"op": "put", ...}`.
trait Fields<'de> {
    type Error;

    fn parse<T: Deserialize<'de>>(self) -> Result<T, Self::Error>;
}

/// `{"put": {...}}`: the fields are the next value of the map.
impl<'de, A: MapAccess<'de>> Fields<'de> for &mut A {
    type Error = A::Error;

    fn parse<T: Deserialize<'de>>(self) -> Result<T, A::Error> {
        self.next_value().map(|Object(fields)| fields)
    }
}

/// `{"op": "put", ...}`: the fields were buffered, because `op` can come last.
impl<'de> Fields<'de> for Vec<(String, RawJson<'de>)> {
    type Error = String;

    fn parse<T: Deserialize<'de>>(self) -> Result<T, String> {
        krita_json::deserialize_members(&self)
    }
}

// Implemented by hand, because a derived untagged enum of the two forms would report every mistake as "did not match
// any variant".
impl<'de> Deserialize<'de> for OperationBody {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(OperationVisitor)
    }
}

struct OperationVisitor;

/// Bounds the buffer of the flat form. No operation has so many fields.
const FIELDS_MAX: usize = 64;

const NO_OPERATION: &str = "an operation must have one of the fields put, delete, add, add_spread, touch, patch, \
                            get, check, check_range, send, ack, nack, extend, cancel, reschedule, check_job or once, \
                            or an op field with one of these names";

impl<'de> Visitor<'de> for OperationVisitor {
    type Value = OperationBody;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an operation as a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<OperationBody, A::Error> {
        let first: String = map.next_key()?.ok_or_else(|| de::Error::custom(NO_OPERATION))?;
        let Some(operation) = OperationBody::deserialize_named(&first, &mut map).transpose()? else {
            return visit_flat_form(first, map);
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

/// Reads the rest of `{"op": "put", ...}`, whose `first` field name has been read.
fn visit_flat_form<'de, A: MapAccess<'de>>(first: String, mut map: A) -> Result<OperationBody, A::Error> {
    // The fields are buffered as text, because parsing them into a tree would round their numbers.
    let (mut fields, mut next) = (Vec::<(String, RawJson<'de>)>::new(), Some(first));
    while let Some(field) = next {
        if fields.iter().any(|(name, _)| *name == field) {
            return Err(de::Error::custom(format!("duplicate field `{field}`")));
        }
        if fields.len() == FIELDS_MAX {
            return Err(de::Error::custom(format!("an operation must have at most {FIELDS_MAX} fields")));
        }
        fields.push((field, map.next_value()?));
        next = map.next_key()?;
    }
    let name = fields.iter().position(|(name, _)| name == "op").and_then(|at| fields.remove(at).1.to_text());
    let operation = name.and_then(|name| OperationBody::deserialize_named(&name, fields));
    operation.ok_or_else(|| de::Error::custom(NO_OPERATION))?.map_err(de::Error::custom)
}

/// Adds the flat form `{"op": NAME, ...}` to the schema for each derived form `{NAME: {...}}`.
fn add_flat_forms(schema: &mut Schema) {
    let forms = schema.get_mut("oneOf").and_then(Value::as_array_mut).expect("an enum's schema is a oneOf");
    let nested = forms.iter().filter_map(|form| form["properties"].as_object()).flatten();
    let flat = nested.map(|(name, fields)| {
        let mut flat = fields.clone();
        flat["properties"]["op"] = json!({ "const": name });
        let required = fields["required"].as_array().into_iter().flatten().cloned();
        flat["required"] = std::iter::once(json!("op")).chain(required).collect();
        flat
    });
    let flat: Vec<Value> = flat.collect();
    forms.extend(flat);
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct BatchResults<'a> {
    /// Whether every operation succeeded.
    pub complete: bool,
    /// One result per operation, in request order.
    pub results: Vec<OperationResult<'a>>,
}

// A generated client takes the first variant whose required fields are present, so the most specific ones come first.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
#[schemars(rename = "Result", deny_unknown_fields)]
pub(crate) enum OperationResult<'a> {
    Failed {
        shard: Shard,
        error: ErrorDetail,
    },
    Found {
        shard: Shard,
        #[schemars(extend("const" = true))]
        found: bool,
        version: Version,
        #[serde(flatten)]
        value: EncodedValue<'a>,
        /// Omitted if the key does not expire.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(with = "Deadline")]
        deadline: Option<Deadline>,
        #[serde(flatten)]
        stale: Option<Stale>,
    },
    NotFound {
        shard: Shard,
        #[schemars(extend("const" = false))]
        found: bool,
        version: Version,
        #[serde(flatten)]
        stale: Option<Stale>,
    },
    Sum {
        shard: Shard,
        version: Version,
        /// The new value of the key, from an add with return_value.
        sum: i64,
        /// The sum as decimal text. Present only if its magnitude is 2^53 or more, where JavaScript rounds numbers.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(with = "String")]
        sum_text: Option<String>,
    },
    Touch {
        shard: Shard,
        existed: bool,
        version: Version,
    },
    Delete {
        shard: Shard,
        existed: bool,
    },
    // Also an add that does not return its sum.
    Put {
        shard: Shard,
        version: Version,
    },
    // A send in an atomic batch.
    Sent {
        shard: Shard,
        job_id: Cow<'a, str>,
    },
    // A write or a check in an atomic batch.
    Committed {
        /// The shard that owns the key; 0 for a range check or a spread add.
        shard: u32,
    },
}

impl<'a> OperationResult<'a> {
    /// Returns the result of a get. If no quorum confirmed the read, `stale_at` is the log index that it reflects;
    /// otherwise it is 0.
    pub(crate) fn of_get(shard: Shard, result: &'a v1::OperationResult, stale_at: u64) -> Self {
        let version = Version(result.version);
        let stale = (stale_at != 0).then_some(Stale { stale: true, applied_index: stale_at });
        match result.existed {
            true => {
                let (value, deadline) =
                    (EncodedValue::new(&result.value), result.deadline.map(Deadline::from_wire));
                Self::Found { shard, found: true, version, value, deadline, stale }
            }
            false => Self::NotFound { shard, found: false, version, stale },
        }
    }
}

// The shard that owned the key when the request began.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct Shard(#[schemars(range(min = 1))] pub(crate) u32);

#[derive(Serialize, JsonSchema)]
pub(crate) struct Stale {
    /// The read was not confirmed by a quorum and may be stale.
    #[schemars(extend("const" = true))]
    stale: bool,
    /// Index of the last entry in the shard's log that the read reflects.
    #[schemars(range(min = 1))]
    applied_index: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::bodies::parse;

    fn read(text: &str) -> Result<v1::KeyBatch, RestError> {
        BatchBody { atomic: true, ..parse(text.as_bytes(), "")? }.into_wire()
    }

    #[test]
    fn add_is_accepted_in_nested_and_flat_json_form() {
        let add = v1::OperationAdd { key: "a".into(), delta: -5, at_least: Some(0), ..Default::default() };
        let expected = v1::Operation { operation: Some(v1::operation::Operation::Add(add)) };
        let body = r#"{"operations": [{"add": {"key": "a", "delta": -5, "at_least": 0}},
                       {"op": "add", "key": "a", "delta": -5, "at_least": 0}]}"#;
        assert_eq!(read(body).unwrap().operations, [expected.clone(), expected]);
    }

    #[test]
    fn patch_numbers_stay_exact_in_nested_and_flat_json_form() {
        let patch = v1::OperationPatch { key: "a".into(), patch: r#"{"n": 0.10}"#.into(), condition: None };
        let expected = v1::Operation { operation: Some(Kind::Patch(patch)) };
        let body = r#"{"operations": [{"patch": {"key": "a", "json": {"n": 0.10}}},
                       {"json": {"n": 0.10}, "op": "patch", "key": "a"}]}"#;
        assert_eq!(read(body).unwrap().operations, [expected.clone(), expected]);
    }

    #[test]
    fn put_stores_json_exactly_in_nested_and_flat_json_form() {
        let deep = "[".repeat(1_000) + &"]".repeat(1_000);
        let unusual = r#"{"$serde_json::private::RawValue": "{}", "\ud800": 1e999}"#;
        for json in [r#"{"n": 0.10}"#, "null", r#""text""#, unusual, &deep] {
            let put = v1::OperationPut { key: "a".into(), value: json.to_owned().into(), condition: None };
            let expected = v1::Operation { operation: Some(Kind::Put(put)) };
            let body = format!(
                r#"{{"operations": [{{"put": {{"key": "a", "json": {json}}}}},
                    {{"json": {json}, "op": "put", "key": "a"}}]}}"#
            );
            assert_eq!(read(&body).unwrap().operations, [expected.clone(), expected]);
        }
    }

    #[test]
    fn increments_stay_exact_in_nested_and_flat_json_form() {
        let patch = v1::OperationPatchExtended {
            key: "a".into(),
            patch: "{}".into(),
            condition: None,
            if_exists: false,
            create: true,
            ttl_ms: Some(5_000),
            increments: krita_json::Increments::parse("b.c=-0.10,at_least=0").unwrap().to_wire(),
        };
        let expected = v1::Operation { operation: Some(Kind::PatchExtended(patch)) };
        let fields = r#""key": "a", "create": true, "ttl": 5,
                        "increment": [{"field": "b.c", "delta": -0.10, "at_least": "0"}]"#;
        let body = format!(r#"{{"operations": [{{"patch": {{{fields}}}}}, {{"op": "patch", {fields}}}]}}"#);
        assert_eq!(read(&body).unwrap().operations, [expected.clone(), expected]);
    }

    #[test]
    fn once_leaves_an_empty_operation_at_its_position() {
        let delete = r#"{"delete": {"key": "a"}}"#;
        let once = format!(r#"{{"once": {{"key": "k", "ttl": 5, "writes": [{delete}], "result": [0.10]}}}}"#);
        let batch = read(&format!(r#"{{"operations": [{delete}, {once}]}}"#)).unwrap();
        let expected = v1::OperationOnce {
            position: 1,
            key: "k".into(),
            ttl_ms: Some(5_000),
            writes: batch.operations[..1].to_vec(),
            result: "[0.10]".into(),
            ..Default::default()
        };
        assert_eq!((batch.once, &batch.operations[1].operation), (Some(Box::new(expected)), &None));
        assert!(read(&format!(r#"{{"operations": [{once}, {once}]}}"#)).is_err());
        assert!(
            read(&format!(r#"{{"operations": [{{"once": {{"key": "k", "writes": [{once}]}}}}]}}"#)).is_err()
        );
    }

    #[test]
    fn nested_and_flat_operations_are_equivalent() {
        let nested = r#"{"operations": [{"put": {"key": "a", "value": "1", "if_version": 0}}, {"get": {"key": "b"}}]}"#;
        let flat = r#"{"operations": [{"key": "a", "op": "put", "value": "1", "if_absent": true},
                       {"op": "get", "key": "b"}]}"#;
        assert_eq!(read(nested).unwrap(), read(flat).unwrap());
    }

    #[test]
    fn malformed_operations_are_rejected() {
        for wrong in [
            r#"{"operations": [{}]}"#,
            r#"{"operations": [{"op": "patch", "key": "a"}]}"#,
            r#"{"operations": [{"op": "patch", "key": "a", "json": {}, "if_exists": true, "if_absent": true}]}"#,
            r#"{"operations": [{"patch": {"key": "a", "increment": [{"field": "n", "delta": 1, "at_most": null}]}}]}"#,
            r#"{"operations": [{"op": "put", "key": "a", "value": "1", "json": 1}]}"#,
            r#"{"operations": [{"add": {"key": "a", "delta": -1, "at_least": null}}]}"#,
            r#"{"operations": [{"add": {"key": "a", "delta": 1, "if_version": 1}}]}"#,
            r#"{"operations": [{"get": ["a", null]}]}"#,
            r#"{"operations": [{"put": {"key": "a", "value": "1", "ttl": 0}}]}"#,
            r#"{"operations": [{"put": {"key": "a", "value": "1", "ttl": true}}]}"#,
            r#"{"operations": [{"put": {"key": "a", "value": "1", "ttl": 5, "keep_ttl": true}}]}"#,
            r#"{"operations": [{"add": {"key": "a", "delta": 1, "ttl": -1}}]}"#,
            r#"{"operations": [{"touch": {"key": "a"}}]}"#,
            r#"{"operations": [{"touch": {"key": "a", "ttl": "1h", "persist": true}}]}"#,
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
    fn every_operation_in_the_schema_is_deserialized() {
        let schema = schemars::schema_for!(OperationBody);
        let forms = schema.get("oneOf").and_then(Value::as_array).unwrap();
        let names: Vec<&str> =
            forms.iter().filter_map(|form| form["properties"]["op"]["const"].as_str()).collect();
        assert_eq!(names.len() * 2, forms.len());
        for name in names {
            assert!(OperationBody::deserialize_named(name, Vec::new()).is_some(), "{name}");
            assert!(NO_OPERATION.contains(name), "{name}");
        }
    }
}
