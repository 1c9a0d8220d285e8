//! The bodies of `/v1/locks`: read for update, release, and the list of locks.

use krita_proto::routing::BATCH_OPERATIONS_MAX;
use krita_proto::v1;
use prost::Message as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::batch::BatchResults;
use super::decoding;
use super::encoding::{Base64, EncodedKey};
use super::filter::Where;
use super::lock_token::LockToken;
use super::object::Object;
use super::rules;
use crate::rest::error::RestError;

/// The keys and ranges to lock. There must be at least one.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct LockBody {
    #[serde(default)]
    #[schemars(length(max = BATCH_OPERATIONS_MAX))]
    keys: Vec<Object<KeyToLock>>,
    #[serde(default)]
    ranges: Vec<Object<RangeToLock>>,
    /// How long the locks last unless they are committed or released, in milliseconds. Default: 1,000. At most 6,000.
    lease_ms: Option<u32>,
    /// Add the locks to those that this token holds.
    lock_token: Option<LockToken>,
    /// Start a new attempt of the transaction that held this token, with the same priority. Cannot be combined with
    /// lock_token.
    previous_lock_token: Option<LockToken>,
}

/// A lock token, and the keys and ranges that it has locked.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReleaseBody {
    lock_token: LockToken,
    #[serde(default)]
    #[schemars(length(max = BATCH_OPERATIONS_MAX))]
    keys: Vec<Object<KeyToLock>>,
    #[serde(default)]
    ranges: Vec<Object<RangeToLock>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::key)]
struct KeyToLock {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    /// Take a shared lock, for a key that the transaction reads but does not write.
    #[serde(default)]
    shared: bool,
}

/// A range from start (inclusive) to end (exclusive), which gets a shared lock. An omitted bound is open.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::bounds)]
struct RangeToLock {
    start: Option<String>,
    start_base64: Option<Base64<String>>,
    end: Option<String>,
    end_base64: Option<Base64<String>>,
    /// Block only the writes that could change the matches of this filter.
    r#where: Option<Where>,
}

impl LockBody {
    pub(crate) fn into_wire(self) -> Result<v1::KeyBatch, RestError> {
        let owner = match (self.lock_token, self.previous_lock_token) {
            (None, None) => v1::LockOwner::default(),
            (Some(token), None) => token.into_wire()?,
            // The node chooses a new id, so a late release of the previous attempt cannot free the new locks.
            (None, Some(previous)) => v1::LockOwner { id: 0, ..previous.into_wire()? },
            (Some(_), Some(_)) => {
                return Err(RestError::invalid("lock_token cannot be combined with previous_lock_token"));
            }
        };
        let lease_ms = self.lease_ms.unwrap_or(0);
        lock_batch(
            self.keys,
            self.ranges,
            v1::LockRequest { owner: Some(owner), lease_ms, ..Default::default() },
        )
    }
}

impl ReleaseBody {
    pub(crate) fn into_wire(self) -> Result<v1::KeyBatch, RestError> {
        let owner = Some(self.lock_token.into_wire()?);
        lock_batch(self.keys, self.ranges, v1::LockRequest { owner, release: true, ..Default::default() })
    }
}

fn lock_batch(
    keys: Vec<Object<KeyToLock>>,
    ranges: Vec<Object<RangeToLock>>,
    mut lock: v1::LockRequest,
) -> Result<v1::KeyBatch, RestError> {
    if keys.is_empty() && ranges.is_empty() {
        return Err(RestError::invalid("keys or ranges must not be empty"));
    }
    let mut operations = Vec::with_capacity(keys.len());
    for Object(KeyToLock { key, key_base64, shared }) in keys {
        let get = v1::OperationGet { key: decoding::decode("key", key, key_base64)?, shared };
        operations.push(v1::Operation { operation: Some(v1::operation::Operation::Get(get)) });
    }
    for Object(range) in ranges {
        let start = decoding::decode_or_empty("start", range.start, range.start_base64)?;
        let end = decoding::decode_or_empty("end", range.end, range.end_base64)?;
        lock.ranges.push(v1::LockRange { start: start.clone(), end: end.clone() });
        if let Some(filter) = range.r#where {
            let query = v1::Query { filter: Some(filter.into_filter()?.to_wire()), ..Default::default() };
            let check = v1::OperationCheckRange {
                start,
                end,
                query: query.encode_to_vec().into(),
                ..Default::default()
            };
            operations.push(v1::Operation { operation: Some(v1::operation::Operation::CheckRange(check)) });
        }
    }
    Ok(v1::KeyBatch { operations, lock: Some(lock), ..Default::default() })
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Locked<'a> {
    #[serde(flatten)]
    pub reads: BatchResults<'a>,
    /// Pass this in the atomic batch that commits, or release it. Null if nothing was locked, as during an upgrade from
    /// a release without locks.
    pub(crate) lock_token: Option<LockToken>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Released {
    /// Whether every shard confirmed the release. Any other locks expire with their lease.
    pub complete: bool,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Locks<'a> {
    /// Oldest first.
    locks: Vec<Lock<'a>>,
    /// The shards that did not respond; their locks are missing.
    unreachable_shards: &'a [u32],
    /// Whether locks were omitted because of the limit.
    truncated: bool,
}

/// The locks of one transaction on one shard. The key is the first that the transaction writes there, or else reads; it
/// is omitted if there is none or the token may not read it.
#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
struct Lock<'a> {
    shard: u32,
    kind: LockKind,
    #[schemars(pattern("^[0-9a-f]{16}$"))]
    transaction: String,
    /// Null for a read for update, which has no coordinator.
    coordinator_shard: Option<u32>,
    age_ms: u64,
    #[serde(flatten)]
    key: Option<EncodedKey>,
    /// The number of locked keys.
    keys: u32,
    /// The number of requests that wait for these locks.
    waiters: u32,
    /// If the kind is committed: the transaction's participant shards.
    participants: &'a [u32],
}

/// write, read, range: a prepared transaction. snapshot: a snapshot is being opened. for_update: a read for update.
/// committed: no lock; the coordinator has committed, and not all participants have finished.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
enum LockKind {
    Write,
    Read,
    Range,
    Snapshot,
    ForUpdate,
    Committed,
    Unknown,
}

impl<'a> Locks<'a> {
    pub(crate) fn from_wire(reply: &'a v1::ListLocksReply) -> Self {
        let locks = reply.locks.iter().map(Lock::from_wire).collect();
        Self { locks, unreachable_shards: &reply.unreachable_shards, truncated: reply.truncated }
    }
}

impl<'a> Lock<'a> {
    fn from_wire(lock: &'a v1::LockInfo) -> Self {
        Self {
            shard: lock.shard,
            kind: match lock.kind() {
                v1::LockKind::Write => LockKind::Write,
                v1::LockKind::Read => LockKind::Read,
                v1::LockKind::Range => LockKind::Range,
                v1::LockKind::Snapshot => LockKind::Snapshot,
                v1::LockKind::ForUpdate => LockKind::ForUpdate,
                v1::LockKind::Committed => LockKind::Committed,
                v1::LockKind::Unspecified => LockKind::Unknown,
            },
            transaction: hex::encode(lock.transaction.to_be_bytes()),
            coordinator_shard: (lock.coordinator_shard != 0).then_some(lock.coordinator_shard),
            age_ms: lock.age_ms,
            key: lock.key.as_deref().map(EncodedKey::new),
            keys: lock.keys,
            waiters: lock.waiters,
            participants: &lock.participants,
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_request::validated::lock::take_filters;
    use serde_json::{Value, json};

    use super::*;
    use crate::rest::bodies::parse;

    const OWNER: v1::LockOwner = v1::LockOwner { began_ms: 0x1234, id: u64::MAX - 1 };

    fn lock(body: &Value) -> Result<v1::KeyBatch, RestError> {
        parse::<LockBody>(body.to_string().as_bytes(), "")?.into_wire()
    }

    fn owner(field: &str) -> Option<v1::LockOwner> {
        lock(&json!({ "keys": [{ "key": "a" }], field: LockToken::from_wire(OWNER) })).unwrap().lock?.owner
    }

    #[test]
    fn lock_token_decodes_to_the_original_lock_owner() {
        assert_eq!(owner("lock_token"), Some(OWNER));
    }

    #[test]
    fn previous_lock_token_passes_on_the_priority_but_not_the_owner_id() {
        assert_eq!(owner("previous_lock_token"), Some(v1::LockOwner { id: 0, ..OWNER }));
    }

    #[test]
    fn only_a_range_with_a_filter_is_narrowed() {
        let mut batch =
            lock(&json!({ "ranges": [{ "end": "a" }, { "start": "b", "where": "n = 1" }] })).unwrap();
        let filters = take_filters(&mut batch.operations).unwrap();
        assert_eq!((filters.len(), batch.lock.unwrap().ranges.len()), (1, 2));
        assert!(take_filters(&mut vec![filters[0].clone(); 65]).is_err(), "a request has at most 64 ranges");
    }

    #[test]
    fn malformed_lock_requests_are_rejected() {
        let (keys, token) = (json!([{ "key": "a" }]), LockToken::from_wire(OWNER));
        for body in [
            json!({}),
            json!({ "keys": ["a"] }),
            json!({ "keys": [["a", null, true]] }),
            json!({ "ranges": [{ "prefix": "a" }] }),
            json!({ "keys": keys, "lock_token": "12" }),
            json!({ "keys": keys, "lock_token": "0".repeat(32) }),
            json!({ "keys": keys, "lock_token": token, "previous_lock_token": token }),
        ] {
            assert!(lock(&body).is_err(), "{body}");
        }
    }

    #[test]
    fn lock_json_omits_a_hidden_key_and_has_null_for_a_missing_coordinator() {
        let kind = v1::LockKind::ForUpdate as i32;
        let info =
            v1::LockInfo { shard: 3, kind, transaction: 255, age_ms: 7, keys: 2, ..Default::default() };
        let expected = json!({
            "shard": 3, "kind": "for_update", "transaction": "00000000000000ff", "coordinator_shard": null,
            "age_ms": 7, "keys": 2, "waiters": 0, "participants": [],
        });
        assert_eq!(json!(Lock::from_wire(&info)), expected);
    }
}
