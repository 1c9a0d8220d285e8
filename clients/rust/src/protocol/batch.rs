//! Splits operations into one group per slice, preserving their order. If shards share a slice, each gets a group.
//! [`bundles`] then combines the groups of each shard into one request.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_proto::batch::{ANY_SLICE, split_by};
use krita_proto::ring::{Ring, slice_at};
use krita_proto::routing::{BATCH_OPERATIONS_MAX, ENTRY_BYTES_MAX};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use crate::error::{Error, Result};
use crate::expiry::{ExpiringPut, Record, Touch, ttl_ms};
use crate::protocol::call::CallKind;
use crate::protocol::message::{check_key, check_value, condition_to_wire};
use crate::types::{
    Add, Added, BatchOperation, BatchOutcome, Entry, Operation, OperationOutcome, Patch, Written,
};

mod bundle;

pub use self::bundle::{Bundle, PartResult, bundles, bundles_at_once};

/// An upper bound on the encoded size of an operation, excluding its key and value.
const OPERATION_OVERHEAD_BYTES: usize = 64;

/// The bytes of a log entry that are reserved for everything except the operations.
const ENTRY_OVERHEAD_BYTES: usize = 4 * 1024;

/// The maximum total size of the chunks in flight.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The size limits of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupLimit {
    /// The maximum number of operations.
    pub operations: usize,
    /// The maximum size in bytes.
    pub bytes: usize,
}

impl GroupLimit {
    /// The limits of an atomic batch on one shard.
    pub const ATOMIC: Self =
        Self { operations: BATCH_OPERATIONS_MAX, bytes: ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES };
    /// The chunk size when atomicity is not required: large enough to be efficient, small enough not to delay other
    /// requests.
    pub const CHUNK: Self = Self { operations: 512, bytes: 512 * 1024 };
}

/// Operations that succeed or fail together. They are on one slice, unless [`bundles`] has joined several chunks.
#[derive(Clone, PartialEq, Debug)]
pub struct Group {
    /// The slice of the first operation.
    pub shard: u32,
    /// The index of each operation in the caller's list.
    pub positions: Vec<usize>,
    /// The operations, one per entry of `positions`.
    pub operations: Vec<v1::Operation>,
    /// Whether any operation is a write.
    pub has_writes: bool,
    /// Whether any operation has a condition on a value.
    pub has_value_conditions: bool,
    /// The group is a chunk: it is part of a bulk call, and may be joined with other chunks.
    pub(crate) is_chunk: bool,
    /// The group is a chunk of writes whose keys may be in several slices.
    spans_slices: bool,
    bytes: usize,
}

/// The result of grouping operations.
#[derive(Debug, Default)]
pub struct Plan {
    /// The groups to send.
    pub groups: Vec<Group>,
    /// The rejected operations: the index and the error of each.
    pub refused: Vec<(usize, Error)>,
}

/// Groups operations into one request per slice, unless they exceed its limits. Keys must be unique.
pub fn plan_atomic_in<O: Plannable>(operations: &[O], ring: &Ring) -> Plan {
    plan_in(operations, ring, Group::new, GroupLimit::ATOMIC)
}

/// Groups operations into chunks that succeed or fail independently. Keys must be unique.
pub fn plan_chunks_in<O: Plannable>(operations: &[O], ring: &Ring) -> Plan {
    plan_in(operations, ring, Group::chunk, GroupLimit::CHUNK)
}

fn plan_in<O: Plannable>(operations: &[O], ring: &Ring, empty: fn(u32) -> Group, limit: GroupLimit) -> Plan {
    let mut plan = Plan::default();
    for (shard, part) in split_by(operations, |operation| ring.slice_of(operation.key())) {
        let mut group = empty(shard);
        // A bulk load is often sorted, and then needs no set to rule out duplicates.
        let is_ascending = part.operations.is_sorted_by(|one, next| one.key() < next.key());
        let mut keys = BTreeSet::new();
        for (position, operation) in part.positions.into_iter().zip(part.operations) {
            let wire = match is_ascending || keys.insert(operation.key()) {
                true => operation.to_wire(),
                false => Err(Error::invalid("duplicate key: keys in one call must be unique")),
            };
            let wire = match wire {
                Ok(wire) => wire,
                Err(error) => {
                    plan.refused.push((position, error));
                    continue;
                }
            };
            let is_full = group.operations.len() >= limit.operations
                || group.bytes + operation_bytes(&wire) > limit.bytes;
            if is_full && !group.operations.is_empty() {
                plan.groups.push(std::mem::replace(&mut group, empty(shard)));
            }
            group.push(position, wire);
        }
        if !group.operations.is_empty() {
            plan.groups.push(group);
        }
    }
    // Sorting by position in the caller's list interleaves the shards, so that the chunks in flight are spread over the
    // cluster.
    plan.groups.sort_by_key(|group| group.positions[0]);
    plan.refused.sort_by_key(|(position, _)| *position);
    plan
}

/// Like [`plan_atomic_in`], for a cluster without hash tags.
pub fn plan_atomic<O: Plannable>(operations: &[O], slice_count: u32) -> Plan {
    plan_atomic_in(operations, &Ring::plain(slice_count))
}

/// Like [`plan_chunks_in`], for a cluster without hash tags.
pub fn plan_chunks<O: Plannable>(operations: &[O], slice_count: u32) -> Plan {
    plan_chunks_in(operations, &Ring::plain(slice_count))
}

/// Returns how many chunks to have in flight. They share the bandwidth, and each must finish within the caller's
/// timeout.
pub fn at_once(groups: &[Group]) -> usize {
    chunks_at_once(groups.iter().filter(|group| group.is_chunk).map(|group| group.bytes).collect())
}

/// Like [`at_once`], given the size of each chunk.
fn chunks_at_once(mut chunks: Vec<usize>) -> usize {
    chunks.sort_unstable_by(|one, other| other.cmp(one));
    let mut sum = 0;
    let fits = chunks.iter().skip(1).take_while(|bytes| {
        sum += **bytes;
        sum <= IN_FLIGHT_BYTES_MAX
    });
    if chunks.is_empty() { usize::MAX } else { 1 + fits.count() }
}

impl Group {
    fn new(shard: u32) -> Self {
        Self {
            shard,
            positions: Vec::new(),
            operations: Vec::new(),
            has_writes: false,
            has_value_conditions: false,
            is_chunk: false,
            spans_slices: false,
            bytes: 0,
        }
    }

    fn chunk(shard: u32) -> Self {
        Self { is_chunk: true, ..Self::new(shard) }
    }

    /// The kind of the call that sends the group.
    pub fn kind(&self) -> CallKind {
        if self.has_writes { CallKind::Write { condition_is_remembered: true } } else { CallKind::Read }
    }

    /// Returns the request that sends the group alone, without a request id.
    pub fn to_request(&self, consistency: i32) -> v1::Batch {
        let shard = if self.spans_slices { ANY_SLICE } else { self.shard };
        v1::Batch { shard, operations: self.operations.clone(), consistency, ..v1::Batch::default() }
    }

    /// Splits the group into one per slice and shard. Returns `None` if all of its keys are in its slice, and one shard
    /// owns them. Keys can be in other slices if the group was planned before the map had hash tags.
    pub fn divide(&self, ring: &Ring) -> Option<Vec<Self>> {
        let &Self { is_chunk, spans_slices, .. } = self;
        // The keys of a group that spans slices need only share a shard.
        let place = |key: &[u8]| {
            let position = ring.position(key);
            (
                if spans_slices { self.shard } else { slice_at(position, ring.slice_count()) },
                ring.shard_at(position),
            )
        };
        let mut keys = self.operations.iter().filter_map(v1::Operation::key).peekable();
        let (_, owner) = place(keys.peek()?);
        if keys.all(|key| place(key) == (self.shard, owner)) {
            return None;
        }
        let mut groups = BTreeMap::new();
        for (position, operation) in self.positions.iter().zip(&self.operations) {
            let key = operation.key()?;
            let group = groups.entry(place(key));
            let group =
                group.or_insert_with(|| Self { is_chunk, spans_slices, ..Self::new(ring.slice_of(key)) });
            group.push(*position, operation.operation.clone()?);
        }
        Some(groups.into_values().collect())
    }

    /// Splits a group of gets whose values do not fit in one response. Returns `None` if it cannot be split.
    pub fn halves(&self) -> Option<[Self; 2]> {
        if self.has_writes { None } else { self.bisect(|_| self.shard) }
    }

    /// Splits the group into two. The caller must know that none of its writes was applied, or ever will be. `slice`
    /// returns a key's slice: a chunk that spans slices uses the session of its first key.
    pub(crate) fn bisect(&self, slice: impl Fn(&[u8]) -> u32) -> Option<[Self; 2]> {
        if self.operations.len() < 2 {
            return None;
        }
        let (positions, operations) = (&self.positions, &self.operations);
        let middle = operations.len() / 2;
        let part = |range: std::ops::Range<usize>| {
            let shard = if self.spans_slices { slice(operations[range.start].key()?) } else { self.shard };
            let mut half =
                Self { is_chunk: self.is_chunk, spans_slices: self.spans_slices, ..Self::new(shard) };
            for (position, operation) in positions[range.clone()].iter().zip(&operations[range]) {
                half.push(*position, operation.operation.clone()?);
            }
            Some(half)
        };
        Some([part(0..middle)?, part(middle..operations.len())?])
    }

    /// A copy without the operations at these positions of the caller's list; `None` if none is left.
    pub(crate) fn without(&self, positions: &BTreeSet<usize>) -> Option<Self> {
        let mut rest =
            Self { is_chunk: self.is_chunk, spans_slices: self.spans_slices, ..Self::new(self.shard) };
        for (position, operation) in self.positions.iter().zip(&self.operations) {
            if !positions.contains(position) {
                rest.push(*position, operation.operation.clone()?);
            }
        }
        (!rest.positions.is_empty()).then_some(rest)
    }

    fn push(&mut self, position: usize, wire: Wire) {
        self.bytes += operation_bytes(&wire);
        self.has_writes |= !matches!(wire, Wire::Get(_));
        self.has_value_conditions |= expected_value(&wire).is_some();
        self.positions.push(position);
        self.operations.push(v1::Operation { operation: Some(wire) });
    }

    #[cfg(test)]
    fn fits(&self, limit: GroupLimit) -> bool {
        self.operations.len() <= limit.operations && self.bytes <= limit.bytes
    }
}

/// The value that the operation's condition requires, if it has such a condition.
fn expected_value(operation: &Wire) -> Option<&Bytes> {
    let condition = match operation {
        Wire::Put(put) => &put.condition,
        Wire::PutExpiring(put) => &put.condition,
        Wire::Touch(touch) => &touch.condition,
        Wire::Patch(patch) => &patch.condition,
        Wire::PatchExtended(patch) => &patch.condition,
        Wire::Delete(delete) => &delete.condition,
        Wire::Get(_) | Wire::Add(_) | Wire::Renew(_) | Wire::Check(_) | Wire::CheckRange(_) => return None,
        Wire::Send(_) | Wire::Ack(_) | Wire::Nack(_) | Wire::Extend(_) => return None,
    };
    match condition.as_ref()?.condition.as_ref()? {
        v1::condition::Condition::IfValue(value) => Some(value),
        v1::condition::Condition::IfVersion(_)
        | v1::condition::Condition::IfVersionIn(_)
        | v1::condition::Condition::IfVersionNotIn(_) => None,
    }
}

fn operation_bytes(operation: &Wire) -> usize {
    let data = match operation {
        Wire::Put(put) => put.key.len() + put.value.len(),
        Wire::PutExpiring(put) => put.key.len() + put.value.len(),
        Wire::Patch(patch) => patch.key.len() + patch.patch.len(),
        Wire::PatchExtended(patch) => prost::Message::encoded_len(patch),
        Wire::Delete(v1::OperationDelete { key, .. })
        | Wire::Touch(v1::OperationTouch { key, .. })
        | Wire::Renew(v1::OperationRenew { key, .. })
        | Wire::Get(v1::OperationGet { key, .. })
        | Wire::Add(v1::OperationAdd { key, .. })
        | Wire::Check(v1::OperationCheck { key, .. }) => key.len(),
        Wire::CheckRange(range) => range.start.len() + range.end.len(),
        Wire::Send(send) => send.queue.len() + send.body.len(),
        Wire::Ack(_) | Wire::Nack(_) | Wire::Extend(_) => 0,
    };
    data + expected_value(operation).map_or(0, Bytes::len) + OPERATION_OVERHEAD_BYTES
}

/// An operation that can be part of a batch.
pub trait Plannable {
    /// The operation's key.
    fn key(&self) -> &Bytes;

    /// Validates the operation and converts it into its protocol message.
    fn to_wire(&self) -> Result<Wire>;
}

impl Plannable for Operation {
    fn key(&self) -> &Bytes {
        self.key()
    }

    fn to_wire(&self) -> Result<Wire> {
        check_key(self.key())?;
        Ok(match self {
            Self::Put { key, value, condition } => {
                check_value(value)?;
                let condition = condition_to_wire(condition)?;
                Wire::Put(v1::OperationPut { key: key.clone(), value: value.clone(), condition })
            }
            Self::Delete { key, condition } => Wire::Delete(v1::OperationDelete {
                key: key.clone(),
                condition: condition_to_wire(condition)?,
            }),
            Self::Get { key } => Wire::Get(v1::OperationGet { key: key.clone(), shared: false }),
        })
    }
}

impl Plannable for BatchOperation {
    fn key(&self) -> &Bytes {
        self.key()
    }

    fn to_wire(&self) -> Result<Wire> {
        check_key(self.key())?;
        Ok(match self.clone() {
            Self::Basic(operation) => return operation.to_wire(),
            Self::GetRecord(key) => return Operation::Get { key }.to_wire(),
            Self::AddSpread(_) => {
                return Err(Error::invalid("a spread add is only allowed in an atomic batch"));
            }
            Self::Add(add) => {
                add.check()?;
                let Add { key, delta, at_least, at_most, return_value, ttl } = add;
                let ttl_ms = ttl.map(ttl_ms).transpose()?;
                Wire::Add(v1::OperationAdd {
                    key,
                    delta,
                    at_least,
                    at_most,
                    return_value,
                    ttl_ms,
                    condition: None,
                })
            }
            Self::Put(ExpiringPut { key, value, expiry, condition }) => {
                check_value(&value)?;
                let condition = condition_to_wire(&condition)?;
                match expiry.to_wire()? {
                    None => Wire::Put(v1::OperationPut { key, value, condition }),
                    expiry => Wire::PutExpiring(v1::OperationPutExpiring { key, value, condition, expiry }),
                }
            }
            Self::Patch(patch) => {
                let increments = patch.check()?.to_wire();
                let Patch { key, patch, condition, if_exists, ttl, .. } = patch;
                check_value(&patch)?;
                krita_json::validate_patch(&patch).map_err(Error::invalid_json)?;
                let (condition, ttl_ms) = (condition_to_wire(&condition)?, ttl.map(ttl_ms).transpose()?);
                v1::OperationPatchExtended {
                    key,
                    patch,
                    condition,
                    if_exists: false,
                    ttl_ms,
                    increments,
                    create: !if_exists,
                }
                .into_operation()
            }
            Self::Touch(Touch { key, ttl, condition }) => Wire::Touch(v1::OperationTouch {
                key,
                ttl_ms: ttl.map(ttl_ms).transpose()?,
                persist: ttl.is_none(),
                condition: condition_to_wire(&condition)?,
            }),
        })
    }
}

/// Converts the server's result for one operation of any kind.
pub fn batch_outcome(operation: &BatchOperation, result: v1::OperationResult) -> BatchOutcome {
    match operation {
        BatchOperation::Basic(operation) => BatchOutcome::Basic(basic_outcome(operation, result)),
        BatchOperation::Put(_) | BatchOperation::Patch(_) => {
            BatchOutcome::Basic(OperationOutcome::Put(Written { version: result.version }))
        }
        BatchOperation::Add(_) | BatchOperation::AddSpread(_) => BatchOutcome::Added(added(&result)),
        BatchOperation::Touch(_) => BatchOutcome::Touched(touched(&result)),
        BatchOperation::GetRecord(_) => BatchOutcome::Record(Record::of_result(result)),
    }
}

/// Converts the server's result for a put, a delete or a get.
pub fn basic_outcome(operation: &Operation, result: v1::OperationResult) -> OperationOutcome {
    match operation {
        Operation::Put { .. } => OperationOutcome::Put(Written { version: result.version }),
        Operation::Delete { .. } => OperationOutcome::Deleted { existed: result.existed },
        Operation::Get { .. } => OperationOutcome::Got(Record::of_result(result).map(Entry::from)),
    }
}

/// Converts the server's result for an add.
pub fn added(result: &v1::OperationResult) -> Added {
    Added { value: krita_proto::counter::parse(&result.value), version: result.version }
}

/// Converts the server's result for a touch.
pub fn touched(result: &v1::OperationResult) -> Option<Written> {
    result.existed.then_some(Written { version: result.version })
}

/// Like [`basic_outcome`], given the operation's protocol message.
pub fn outcome(operation: &v1::Operation, result: v1::OperationResult) -> OperationOutcome {
    match &operation.operation {
        Some(
            Wire::Put(_)
            | Wire::PutExpiring(_)
            | Wire::Add(_)
            | Wire::Touch(_)
            | Wire::Renew(_)
            | Wire::Patch(_)
            | Wire::PatchExtended(_)
            | Wire::Send(_)
            | Wire::Ack(_)
            | Wire::Nack(_)
            | Wire::Extend(_),
        ) => OperationOutcome::Put(Written { version: result.version }),
        Some(Wire::Delete(_)) => OperationOutcome::Deleted { existed: result.existed },
        Some(Wire::Get(_) | Wire::Check(_) | Wire::CheckRange(_)) | None => {
            OperationOutcome::Got(Record::of_result(result).map(Entry::from))
        }
    }
}

/// Values up to this size are copied out of the read buffer, because the caller may keep them for a long time.
const COPIED_BYTES_MAX: usize = 32 * 1024;

/// Copies a small value, so that it does not keep a whole read buffer alive.
pub fn detached(value: Bytes) -> Bytes {
    if value.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&value) } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_proto::ring::slice_of;
    use proptest::prelude::*;

    fn puts(keys: &[u32], value_bytes: usize) -> Vec<Operation> {
        keys.iter().map(|key| Operation::put(key.to_string(), vec![0u8; value_bytes])).collect()
    }

    /// Checks that each operation appears exactly once, and that each group is non-empty, ordered and on the right
    /// slice.
    fn check(plan: &Plan, operations: &[Operation], slice_count: u32) {
        let mut seen: Vec<_> = plan.refused.iter().map(|(position, _)| *position).collect();
        for group in &plan.groups {
            assert_eq!(group.positions.len(), group.operations.len());
            assert!(!group.positions.is_empty() && group.positions.is_sorted());
            for position in &group.positions {
                assert_eq!(slice_of(operations[*position].key(), slice_count), group.shard);
            }
            seen.extend(&group.positions);
        }
        seen.sort();
        assert_eq!(seen, (0..operations.len()).collect::<Vec<_>>());
    }

    proptest! {
        #[test]
        fn batch_plan_contains_each_operation_exactly_once(
            keys in prop::collection::vec(0u32..3000, 0..2000),
            slice_count in 1u32..9
        ) {
            let operations = puts(&keys, 3);
            let chunks = plan_chunks(&operations, slice_count);
            check(&chunks, &operations, slice_count);
            prop_assert!(chunks.groups.iter().all(|group| group.fits(GroupLimit::CHUNK)));
            check(&plan_atomic(&operations, slice_count), &operations, slice_count);
        }
    }

    #[test]
    fn only_groups_of_gets_can_be_split_in_half() {
        let gets: Vec<_> = (0..5).map(|key| Operation::get(key.to_string())).collect();
        let [first, second] = plan_chunks(&gets, 1).groups[0].halves().expect("a chunk of gets can be split");
        assert_eq!((&first.positions[..], &second.positions[..]), (&[0, 1][..], &[2, 3, 4][..]));
        assert_eq!(second.operations[0].operation, gets[2].to_wire().ok());
        assert_eq!(plan_chunks(&gets[..1], 1).groups[0].halves(), None);
        assert_eq!(plan_chunks(&puts(&[1, 2], 1), 1).groups[0].halves(), None);
    }

    #[test]
    fn only_the_invalid_operation_is_rejected() {
        let too_large = puts(&(0..20).collect::<Vec<_>>(), 1024 * 1024);
        let plan = plan_atomic(&too_large, 1);
        assert_eq!((plan.groups.len(), plan.refused.len()), (2, 0));
        let twice = puts(&[1, 2, 1], 1);
        assert_eq!(plan_atomic(&twice, 1).refused.len(), 1);
        let chunks = plan_chunks(&twice, 1);
        assert_eq!((chunks.refused[0].0, chunks.groups.len()), (2, 1));
        assert!(plan_chunks(&too_large, 1).groups.len() >= 20, "each large put is its own chunk");
    }
}
