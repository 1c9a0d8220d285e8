//! Divides a non-atomic REST or gRPC batch into parts, each of which succeeds or fails alone. This module does no
//! I/O; `sender` sends the parts.
//!
//! A shard records a request id or a fingerprint once per slice, so the writes of a slice stay in one part, even if a
//! shard boundary divides them. Gets record nothing, so they can be sent separately. If one of the writes fails, or the
//! shard that owns the anchor cannot execute them together, that shard records that they are never applied together.
//! Each write is then sent alone, with its own fingerprint.

use std::collections::BTreeMap;

use krita_node_failure::Failure;
use krita_node_request::rejection::is_divided;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;

use crate::batches::operations::{is_get, key_of};

/// The parts of one batch.
pub(super) struct Plan<'a> {
    operations: &'a [v1::Operation],
    identity: Identity,
}

/// The identifier, if any, that prevents a retried batch from being applied twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Identity {
    None,
    RequestId,
    IdempotencyKey,
}

/// What follows a recorded failure of a slice's writes. A fingerprint stores this, so that every retry does the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Failures {
    /// All of them have failed. Below feature version 24, a node reports that none will ever be applied.
    Together,
    /// Each is sent again alone.
    Separate,
}

/// Operations that one shard executes atomically.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct PlannedPart {
    /// [`SliceNumber::NONE`] if the part was grouped by the slices of another cluster.
    pub(super) slice: SliceNumber,
    /// The positions of the part's operations in the batch, in ascending order.
    pub(super) positions: Vec<usize>,
    pub(super) record: Record,
}

/// The identity under which a shard records the outcome of a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Record {
    /// Nothing is recorded, because the batch has no request id or idempotency key, or the part has only gets.
    None,
    /// The outcome is recorded under the batch's request id or fingerprint. The part has all writes of its slice.
    OfBatch,
    /// The part has a single write, whose outcome is recorded under that write's own fingerprint.
    OfWrite,
}

/// What to do after a part has failed with `RANGE_MOVED`.
#[derive(Debug)]
pub(super) enum Next {
    /// Send these parts instead.
    Send(Vec<PlannedPart>),
    /// Wait for a newer ring, and then divide the part again with [`Plan::fit`].
    Refit,
    /// Apply the part through `batches::divided`.
    Divide,
}

impl<'a> Plan<'a> {
    pub(super) fn new(operations: &'a [v1::Operation], identity: Identity) -> Self {
        Self { operations, identity }
    }

    /// The parts of the whole batch.
    pub(super) fn parts(&self, ring: &ShardRing) -> Vec<PlannedPart> {
        let by_slice = self.group(0..self.operations.len(), |key| ring.slice_of(key));
        let parts = by_slice.into_iter().map(|(slice, positions)| self.part(slice, positions));
        match ring.divides_a_slice() {
            true => parts.flat_map(|part| self.fit(ring, part)).collect(),
            false => parts.collect(),
        }
    }

    /// Like [`Self::parts`], but groups by the slices of the cluster from which this one was restored.
    pub(super) fn parts_by(
        &self,
        ring: &ShardRing,
        slice_of: impl Fn(&[u8]) -> SliceNumber,
    ) -> Vec<PlannedPart> {
        let groups = self.group(0..self.operations.len(), slice_of).into_values();
        groups.flat_map(|positions| self.fit(ring, self.part(SliceNumber::NONE, positions))).collect()
    }

    /// Divides a part by shard. Writes that share a [`Record`] stay together.
    pub(super) fn fit(&self, ring: &ShardRing, part: PlannedPart) -> Vec<PlannedPart> {
        let by_shard = self.group(part.positions.iter().copied(), |key| ring.shard_of(key));
        if by_shard.len() == 1 {
            return vec![part];
        }
        if part.record == Record::None {
            return by_shard.into_values().map(|positions| PlannedPart { positions, ..part }).collect();
        }
        let (gets, writes) = self.separate_gets(&part);
        let mut parts = gets.map_or_else(Vec::new, |gets| self.fit(ring, gets));
        parts.push(PlannedPart { positions: writes, ..part });
        parts
    }

    /// Decides how to continue after a part has failed with `RANGE_MOVED`.
    pub(super) fn after_move(&self, part: &PlannedPart, failure: &Failure, failures: Failures) -> Next {
        let (gets, writes) = self.separate_gets(part);
        match (part.record, self.identity) {
            // Send the writes separately only after the shard has recorded the batch as divided. Otherwise a concurrent
            // retry of the batch could still apply them together.
            (Record::OfBatch, Identity::IdempotencyKey) if is_divided(failure) => {
                Next::Send(alone(part, writes, Record::OfWrite).chain(gets).collect())
            }
            // Below feature version 24, another attempt may have divided the writes, or this one has to.
            (Record::OfBatch, Identity::RequestId)
                if is_divided(failure) || (gets.is_none() && failures == Failures::Together) =>
            {
                gets.map_or(Next::Divide, |gets| {
                    Next::Send(vec![PlannedPart { positions: writes, ..*part }, gets])
                })
            }
            (Record::None | Record::OfBatch | Record::OfWrite, _) => Next::Refit,
        }
    }

    /// Returns the parts to send after `part` has failed, so that one operation does not fail the others. The failure
    /// stands for an operation that is in none of them.
    ///
    /// If the batch has an identity, the shard has recorded the failure, so no copy of the part is ever applied, and
    /// every retry continues here.
    pub(super) fn after_failure(
        &self,
        part: &PlannedPart,
        failure: &Failure,
        failures: Failures,
    ) -> Vec<PlannedPart> {
        let is_recorded = failure.lock_held
            || matches!(
                failure.code,
                ErrorCode::ConditionFailed
                    | ErrorCode::OutOfBounds
                    | ErrorCode::IntegerOverflow
                    | ErrorCode::NotAnInteger
                    | ErrorCode::NotANumber
                    | ErrorCode::NotJson
                    | ErrorCode::UniqueViolation
            );
        let is_refused = matches!(failure.code, ErrorCode::InvalidArgument | ErrorCode::QuotaExceeded);
        let record = match part.record {
            Record::None if is_recorded || is_refused => Some(Record::None),
            // Another node may have separated the writes, which only their own fingerprints show.
            Record::OfBatch if is_recorded && self.identity == Identity::RequestId => Some(Record::OfWrite),
            Record::OfBatch if is_recorded => (failures == Failures::Separate).then_some(Record::OfWrite),
            Record::None | Record::OfBatch | Record::OfWrite => return Vec::new(),
        };
        let (gets, writes) = self.separate_gets(part);
        // A retry may have other gets in this part, so only the number of writes may decide what happens to them.
        match (record, writes.len()) {
            (_, 0) => Vec::new(),
            (None, _) | (_, 1) => Vec::from_iter(gets),
            (Some(record), _) => alone(part, writes, record).chain(gets).collect(),
        }
    }

    /// Splits a part into a new part with its gets, and the positions of its writes.
    fn separate_gets(&self, part: &PlannedPart) -> (Option<PlannedPart>, Vec<usize>) {
        let (positions, writes): (Vec<usize>, Vec<usize>) =
            part.positions.iter().partition(|position| is_get(&self.operations[**position]));
        let gets = (!positions.is_empty()).then_some(PlannedPart {
            slice: part.slice,
            positions,
            record: Record::None,
        });
        (gets, writes)
    }

    fn part(&self, slice: SliceNumber, positions: Vec<usize>) -> PlannedPart {
        let is_recorded = self.identity != Identity::None && !self.are_gets(&positions);
        PlannedPart { slice, positions, record: if is_recorded { Record::OfBatch } else { Record::None } }
    }

    fn are_gets(&self, positions: &[usize]) -> bool {
        positions.iter().all(|position| is_get(&self.operations[*position]))
    }

    fn group<G: Ord>(
        &self,
        positions: impl Iterator<Item = usize>,
        group_of: impl Fn(&[u8]) -> G,
    ) -> BTreeMap<G, Vec<usize>> {
        let mut groups: BTreeMap<G, Vec<usize>> = BTreeMap::new();
        for position in positions {
            groups.entry(group_of(key_of(&self.operations[position]))).or_default().push(position);
        }
        groups
    }
}

/// Returns a part for each of these writes of `part`.
fn alone(part: &PlannedPart, writes: Vec<usize>, record: Record) -> impl Iterator<Item = PlannedPart> {
    writes.into_iter().map(move |position| PlannedPart {
        slice: part.slice,
        positions: vec![position],
        record,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use krita_node_request::rejection::was_divided;
    use krita_proto::ring::HashRange;
    use krita_proto::routing::ring_position;
    use krita_proto::sharding::ShardNumber;
    use krita_proto::v1::operation::Operation as Kind;

    use super::*;

    /// Returns a ring with one slice, whose halves belong to two different shards.
    fn divided_ring() -> ShardRing {
        ShardRing::new(1, vec![(0, ShardNumber(1)), (1 << 63, ShardNumber(2))]).unwrap()
    }

    /// Returns four operations: a delete and a get in each half of the ring.
    fn operations() -> Vec<v1::Operation> {
        let operation = |quarter: u32| {
            let mut keys = (0..1000).map(|number| Bytes::from(format!("k{number}")));
            let key = keys.find(|key| HashRange::of_slice(quarter, 4).contains(ring_position(key))).unwrap();
            let kind = match quarter % 2 {
                1 => Kind::Delete(v1::OperationDelete { key, condition: None }),
                _ => Kind::Get(v1::OperationGet { key, shared: false }),
            };
            v1::Operation { operation: Some(kind) }
        };
        (1..=4).map(operation).collect()
    }

    fn part(positions: &[usize], record: Record) -> PlannedPart {
        PlannedPart { slice: SliceNumber(1), positions: positions.to_vec(), record }
    }

    #[test]
    fn divided_slice_keeps_writes_with_a_request_id_together_and_separates_gets() {
        let operations = operations();
        let parts = |identity, ring| Plan::new(&operations, identity).parts(&ring);
        assert_eq!(parts(Identity::RequestId, ShardRing::plain(1)), [part(&[0, 1, 2, 3], Record::OfBatch)]);
        assert_eq!(
            parts(Identity::RequestId, divided_ring()),
            [part(&[1], Record::None), part(&[3], Record::None), part(&[0, 2], Record::OfBatch)]
        );
        assert_eq!(
            parts(Identity::None, divided_ring()),
            [part(&[0, 1], Record::None), part(&[2, 3], Record::None)]
        );
    }

    #[test]
    fn writes_are_sent_separately_only_after_the_batch_is_recorded_as_divided() {
        let operations = operations();
        let (plan, whole) =
            (Plan::new(&operations, Identity::IdempotencyKey), part(&[0, 1, 2], Record::OfBatch));
        assert!(matches!(
            plan.after_move(&whole, &Failure::range_moved(HashRange::ALL), Failures::Separate),
            Next::Refit
        ));
        let Next::Send(parts) = plan.after_move(&whole, &was_divided(), Failures::Separate) else {
            panic!("nothing is sent")
        };
        assert_eq!(
            parts,
            [part(&[0], Record::OfWrite), part(&[2], Record::OfWrite), part(&[1], Record::None)]
        );
    }

    #[test]
    fn writes_are_sent_separately_only_after_a_recorded_failure() {
        let operations = operations();
        let next = |positions: &[usize], code, failures| {
            let plan = Plan::new(&operations, Identity::IdempotencyKey);
            plan.after_failure(&part(positions, Record::OfBatch), &Failure::new(code, ""), failures)
        };
        let alone = [part(&[0], Record::OfWrite), part(&[2], Record::OfWrite), part(&[1], Record::None)];
        assert_eq!(next(&[0, 1, 2], ErrorCode::ConditionFailed, Failures::Separate), alone);
        assert_eq!(next(&[0, 1, 2], ErrorCode::ConditionFailed, Failures::Together), alone[2..]);
        assert_eq!(next(&[0, 1], ErrorCode::ConditionFailed, Failures::Separate), alone[2..]);
        assert_eq!(next(&[0, 1, 2], ErrorCode::QuotaExceeded, Failures::Separate), []);
        assert_eq!(next(&[0, 1, 2], ErrorCode::UnknownOutcome, Failures::Separate), []);
    }

    #[test]
    fn writes_with_a_request_id_are_divided_after_range_moved() {
        let (operations, moved) = (operations(), Failure::range_moved(HashRange::ALL));
        let plan = Plan::new(&operations, Identity::RequestId);
        let next = |positions: &[usize], failure: &Failure, failures| {
            plan.after_move(&part(positions, Record::OfBatch), failure, failures)
        };
        assert!(
            matches!(next(&[0, 1, 2], &moved, Failures::Together), Next::Refit),
            "the gets may be the cause"
        );
        assert!(matches!(next(&[0, 2], &moved, Failures::Together), Next::Divide));
        assert!(matches!(next(&[0, 2], &moved, Failures::Separate), Next::Refit));
        assert!(matches!(next(&[0, 2], &was_divided(), Failures::Separate), Next::Divide));
        let Next::Send(parts) = next(&[0, 1, 2], &was_divided(), Failures::Separate) else {
            panic!("not sent")
        };
        assert_eq!(parts, [part(&[0, 2], Record::OfBatch), part(&[1], Record::None)]);
    }
}
