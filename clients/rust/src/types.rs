//! The types of requests and results.

use std::time::Duration;

use bytes::Bytes;
use krita_json::{Increment, IncrementError, Increments, PatchError};
use krita_proto::error::ErrorCode;
use krita_proto::keys::prefix_end;
use krita_proto::routing::RangeDigest;
use krita_proto::v1;

pub use crate::consistency::Consistency;
use crate::expiry::{ExpiringPut, Record, Touch, ttl_ms};

/// The precondition of a write.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Condition {
    /// No condition.
    #[default]
    None,
    /// The key must have this version. 0 means that the key must not exist.
    IfVersion(u64),
    /// The key must exist and have this value.
    IfValue(Bytes),
}

/// The result of a read, and whether it may be stale.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Read {
    /// `None` if the key does not exist.
    pub entry: Option<Entry>,
    /// `None` if a quorum confirmed the read. Otherwise the result may be stale, and this is the index of the shard's
    /// last log entry that it reflects.
    pub stale_at: Option<u64>,
}

/// The log position at which a scan reads one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ShardVersion {
    /// The index of the shard's last log entry that the items reflect.
    pub applied_index: u64,
    /// The first key that was read at this position.
    pub start: Bytes,
    /// Keys before `start` were read at an earlier position. That happens only in a scan that is per key or stale.
    pub is_newer: bool,
    /// No quorum confirmed the read, so the items may be stale.
    pub is_stale: bool,
}

/// Options of one read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadOptions {
    /// The consistency level.
    pub consistency: Consistency,
    /// The timeout, including retries. `None` means the client's default.
    pub timeout: Option<Duration>,
}

impl ReadOptions {
    /// Reads each key at its own time; see [`Consistency::PerKey`].
    #[must_use]
    pub fn per_key(self) -> Self {
        Self { consistency: Consistency::PerKey, ..self }
    }
}

/// Options of one write.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteOptions {
    /// The precondition.
    pub condition: Condition,
    /// The timeout, including retries. `None` means the client's default.
    pub timeout: Option<Duration>,
}

impl From<Condition> for WriteOptions {
    fn from(condition: Condition) -> Self {
        Self { condition, ..Self::default() }
    }
}

/// A key's value and version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The key's version. It increases with every change, and is otherwise opaque.
    pub version: u64,
}

/// The result of a put. The write is durable on a majority of replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// The key's new version.
    pub version: u64,
}

/// The result of a delete. The write is durable on a majority of replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deleted {
    /// Whether the key existed.
    pub existed: bool,
    /// The version assigned to the delete.
    pub version: u64,
}

/// One operation of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Set a key's value.
    Put {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// The precondition.
        condition: Condition,
    },
    /// Delete a key.
    Delete {
        /// The key.
        key: Bytes,
        /// The precondition.
        condition: Condition,
    },
    /// Read a key.
    Get {
        /// The key.
        key: Bytes,
    },
}

impl Operation {
    /// An unconditional put.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Put { key: key.into(), value: value.into(), condition: Condition::None }
    }

    /// An unconditional delete.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::Delete { key: key.into(), condition: Condition::None }
    }

    /// A read.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Get { key: key.into() }
    }

    /// The operation's key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } | Self::Get { key } => key,
        }
    }

    /// Whether the operation is a put or a delete.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Put { .. } | Self::Delete { .. } => true,
            Self::Get { .. } => false,
        }
    }
}

/// The result of one operation of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum OperationOutcome {
    /// The put was applied.
    Put(Written),
    /// The delete was applied.
    Deleted {
        /// Whether the key existed.
        existed: bool,
    },
    /// The entry that was read, or `None` if the key does not exist.
    Got(Option<Entry>),
}

/// An atomic addition to a key's value, which is a signed 64-bit integer in decimal text. A missing key counts as 0.
///
/// An add requires write permission on the key. The bounds and the returned sum reveal the value, so they also require
/// read permission.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Add {
    /// The key.
    pub key: Bytes,
    /// The amount to add, which may be negative.
    pub delta: i64,
    /// The add fails if the sum is less than this.
    pub at_least: Option<i64>,
    /// The add fails if the sum is greater than this.
    pub at_most: Option<i64>,
    /// Whether to return the sum. A transaction never does.
    pub return_value: bool,
    /// The key's TTL if this add creates it. An existing key keeps its deadline.
    pub ttl: Option<Duration>,
}

impl Add {
    /// An add without bounds that returns the sum.
    pub fn new(key: impl Into<Bytes>, delta: i64) -> Self {
        Self { key: key.into(), delta, at_least: None, at_most: None, return_value: true, ttl: None }
    }

    /// Requires the sum to be at least `bound`.
    #[must_use]
    pub fn at_least(self, bound: i64) -> Self {
        Self { at_least: Some(bound), ..self }
    }

    /// Requires the sum to be at most `bound`.
    #[must_use]
    pub fn at_most(self, bound: i64) -> Self {
        Self { at_most: Some(bound), ..self }
    }

    /// Makes the key expire after `ttl` if this add creates it, as for the window of a rate limiter.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Makes the add return no sum, so that it works with a token that lacks read permission.
    #[must_use]
    pub fn without_value(self) -> Self {
        Self { return_value: false, ..self }
    }

    pub(crate) fn check(&self) -> crate::Result<()> {
        self.ttl.map(ttl_ms).transpose()?;
        match (self.at_least, self.at_most) {
            (Some(at_least), Some(at_most)) if at_least > at_most => Err(crate::Error::invalid(format!(
                "at_least ({at_least}) must not be greater than at_most ({at_most})"
            ))),
            _ => Ok(()),
        }
    }
}

/// An add to a spread counter: a total, such as a fee account, that has a cell on each shard. The add goes to the cell
/// on a shard that commits anyway, so it has no bounds and returns no sum.
///
/// The cells are the ordinary keys `NAME{~NUMBER}`. The key `NAME` itself is not part of the counter.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct AddSpread {
    /// The counter's name.
    pub key: Bytes,
    /// The amount to add, which may be negative.
    pub delta: i64,
    /// The counter's TTL if this add creates it.
    pub ttl: Option<Duration>,
}

impl AddSpread {
    /// An add without a TTL.
    pub fn new(key: impl Into<Bytes>, delta: i64) -> Self {
        Self { key: key.into(), delta, ttl: None }
    }

    /// Makes the counter expire after `ttl` if this add creates it. All cells expire together.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    pub(crate) fn to_wire(&self) -> crate::Result<v1::OperationAddSpread> {
        crate::protocol::transaction::cells_of(&self.key)?;
        let ttl_ms = self.ttl.map(ttl_ms).transpose()?;
        Ok(v1::OperationAddSpread { key: self.key.clone(), delta: self.delta, ttl_ms })
    }
}

/// The result of an add. The write is durable on a majority of replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Added {
    /// The sum, or `None` if it was not requested.
    pub value: Option<i64>,
    /// The key's new version.
    pub version: u64,
}

/// A JSON merge patch (RFC 7396) of a key's value: objects are merged, `null` removes a member, and anything else
/// replaces it. The patch itself must be an object. Untouched fields keep their exact text, and by default the key must
/// exist and keeps its deadline. A patch can also [increment](Patch::increment) numeric fields.
///
/// A patch requires read and write permission on the key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Patch {
    /// The key.
    pub key: Bytes,
    /// The patch, as JSON text.
    pub patch: Bytes,
    /// The precondition.
    pub condition: Condition,
    /// Whether the patch fails instead of creating the key. `Condition::IfVersion(0)` overrides it.
    pub if_exists: bool,
    /// The key's new TTL, or `None` to keep its deadline.
    pub ttl: Option<Duration>,
    /// The increments, which are applied after `patch`.
    pub increments: Vec<Increment>,
}

impl Patch {
    /// A patch that fails with `CONDITION_FAILED` if the key is absent or has expired.
    pub fn new(key: impl Into<Bytes>, patch: impl Into<Bytes>) -> Self {
        let (key, patch) = (key.into(), patch.into());
        Self { key, patch, condition: Condition::None, if_exists: true, ttl: None, increments: Vec::new() }
    }

    /// Makes the patch create the key if it is absent.
    #[must_use]
    pub fn create(self) -> Self {
        Self { if_exists: false, ..self }
    }

    /// Whether the patch fails if the key is absent.
    pub fn requires_key(&self) -> bool {
        self.if_exists && self.condition != Condition::IfVersion(0)
    }

    /// States the default: the key must exist.
    #[must_use]
    pub fn if_exists(self) -> Self {
        Self { if_exists: true, ..self }
    }

    /// Makes the key expire `ttl` after the patch is applied.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Also adds to a numeric field, exactly. For a patch that only increments, start with the patch `{}`.
    #[must_use]
    pub fn increment(mut self, increment: Increment) -> Self {
        self.increments.push(increment);
        self
    }

    /// Validates everything but the patch's syntax, and returns the increments.
    pub(crate) fn check(&self) -> crate::Result<Increments> {
        krita_json::require_object_patch(&self.patch).map_err(crate::Error::invalid_json)?;
        self.ttl.map(ttl_ms).transpose()?;
        Increments::new(self.increments.iter().cloned()).map_err(crate::Error::invalid_json)
    }

    /// Sets the precondition.
    #[must_use]
    pub fn condition(self, condition: Condition) -> Self {
        Self { condition, ..self }
    }

    /// Returns the result of applying the patch to `current`, as the servers compute it. It ignores the conditions.
    ///
    /// # Errors
    /// - [`Error::PatchFailed`](crate::Error::PatchFailed) if `current` is not JSON, or an incremented field is not a
    ///   number.
    /// - [`Error::AddFailed`](crate::Error::AddFailed) if an increment violates a bound.
    /// - [`Error::InvalidRequest`](crate::Error::InvalidRequest) if the patch is invalid.
    pub fn apply(&self, current: Option<&[u8]>) -> crate::Result<Bytes> {
        let failed = |code, reason: &dyn std::fmt::Display| {
            let message = format!("cannot patch \"{}\": {reason}", self.key.escape_ascii());
            crate::Error::new(code, message).with_failed_key(|_| Some(&self.key))
        };
        let increments = self.check()?;
        let merged = krita_json::merge_patch(current, &self.patch).map_err(|error| match error {
            PatchError::InvalidPatch(error) => crate::Error::invalid_json(error),
            PatchError::NotJson => failed(ErrorCode::NotJson, &"its value is not JSON"),
        })?;
        increments.apply(merged).map(Bytes::from).map_err(|error| match error {
            IncrementError::NotANumber => failed(ErrorCode::NotANumber, &error),
            IncrementError::OutOfBounds | IncrementError::TooManyDigits => {
                failed(ErrorCode::OutOfBounds, &error)
            }
        })
    }
}

/// Any operation of a batch. Existing programs match [`Operation`] exhaustively, so new kinds of operation are added to
/// this enum instead.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum BatchOperation {
    /// A put, a delete or a get.
    Basic(Operation),
    /// An add.
    Add(Add),
    /// A put that sets the key's deadline. Its outcome is that of a plain put.
    Put(ExpiringPut),
    /// A change of a key's deadline.
    Touch(Touch),
    /// A get that also returns the key's deadline.
    GetRecord(Bytes),
    /// A patch. Its outcome is that of a put.
    Patch(Patch),
    /// An add to a spread counter. Only an atomic commit accepts it.
    AddSpread(AddSpread),
}

impl BatchOperation {
    /// The operation's key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Basic(operation) => operation.key(),
            Self::Add(Add { key, .. })
            | Self::AddSpread(AddSpread { key, .. })
            | Self::Put(ExpiringPut { key, .. })
            | Self::Touch(Touch { key, .. })
            | Self::Patch(Patch { key, .. })
            | Self::GetRecord(key) => key,
        }
    }

    /// Whether the operation changes its key.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Basic(operation) => operation.is_write(),
            Self::Add(_) | Self::AddSpread(_) | Self::Put(_) | Self::Touch(_) | Self::Patch(_) => true,
            Self::GetRecord(_) => false,
        }
    }
}

impl From<Operation> for BatchOperation {
    fn from(operation: Operation) -> Self {
        Self::Basic(operation)
    }
}

impl From<Add> for BatchOperation {
    fn from(add: Add) -> Self {
        Self::Add(add)
    }
}

impl From<AddSpread> for BatchOperation {
    fn from(add: AddSpread) -> Self {
        Self::AddSpread(add)
    }
}

impl From<ExpiringPut> for BatchOperation {
    fn from(put: ExpiringPut) -> Self {
        Self::Put(put)
    }
}

impl From<Patch> for BatchOperation {
    fn from(patch: Patch) -> Self {
        Self::Patch(patch)
    }
}

impl From<Touch> for BatchOperation {
    fn from(touch: Touch) -> Self {
        Self::Touch(touch)
    }
}

/// The result of a [`BatchOperation`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum BatchOutcome {
    /// The result of a put, a delete or a get.
    Basic(OperationOutcome),
    /// The add was applied.
    Added(Added),
    /// The result of a touch, or `None` if the key does not exist.
    Touched(Option<Written>),
    /// The result of [`BatchOperation::GetRecord`], or `None` if the key does not exist.
    Record(Option<Record>),
}

/// The range and options of a scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanOptions {
    /// The start of the range, inclusive. Empty means the first key.
    pub start: Bytes,
    /// The end of the range, exclusive. Empty means no upper bound.
    pub end: Bytes,
    /// Do not fetch values.
    pub keys_only: bool,
    /// The maximum number of items. `None` means no limit.
    pub limit: Option<u64>,
    /// The maximum number of items per page and shard. 0 selects a default with low memory use.
    pub page_items: u32,
    /// The consistency level.
    pub consistency: Consistency,
    /// The timeout for each page, including retries. `None` means the client's default.
    pub timeout: Option<Duration>,
}

impl ScanOptions {
    /// Selects all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = prefix_end(&start);
        Self { start, end, ..Self::default() }
    }

    /// Fetches only keys, without values.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Reads each key at its own time; see [`Consistency::PerKey`].
    pub fn per_key(mut self) -> Self {
        self.consistency = Consistency::PerKey;
        self
    }

    /// Limits the number of items.
    pub fn limit(mut self, limit: u64) -> Self {
        self.limit = Some(limit);
        self
    }
}

/// One item of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ScanItem {
    /// The key.
    pub key: Bytes,
    /// The value; empty with `keys_only`.
    pub value: Bytes,
    /// The key's version.
    pub version: u64,
}

/// A summary of a scanned range, which `Client::commit_scanned` validates at commit.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScannedRange {
    /// The start of the range, inclusive. Empty means the first key.
    pub start: Bytes,
    /// The end of the range, exclusive. Empty means no upper bound. If the scan stopped early, use its last key plus a
    /// zero byte.
    pub end: Bytes,
    /// The number of keys that the scan returned.
    pub keys: u64,
    /// A digest of the keys and their versions, computed by [`ScannedRange::add`].
    pub digest: u64,
}

impl ScannedRange {
    /// Adds a key that the scan returned. The order does not matter.
    pub fn add(&mut self, key: &[u8], version: u64) {
        let mut seen = RangeDigest { keys: self.keys, digest: self.digest };
        seen.add(key, version);
        (self.keys, self.digest) = (seen.keys, seen.digest);
    }
}

/// The status of one member, as returned by `Client::health`.
#[derive(Clone, PartialEq, Debug)]
pub struct MemberHealth {
    /// The node number assigned by the cluster, or 0 if unknown.
    pub node_number: u32,
    /// The node's name, or empty if unknown.
    pub node_id: String,
    /// The node's address.
    pub address: String,
    /// The node's status, or why it could not be fetched.
    pub status: Result<v1::NodeStatusReply, crate::Error>,
}
