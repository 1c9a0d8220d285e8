//! Identifies the failed operation of a transaction in a way that survives the transfer of its session.
//!
//! The deciding entry has only the operations on the coordinator's shard. An index among those would mean another
//! operation to the next owner of the session, whose hash range is different. A **rank** instead counts the operations
//! between the anchor and the key, in the order of the ring. A shard's range is contiguous and contains the anchor, so
//! the rank is the same in any shard's part as in the whole transaction.
//!
//! The operations with which a coordinator places jobs on its own shard have no rank, because another attempt may place
//! them differently. Only cells of spread counters follow them, and their conditions are never recorded as failed.

use bytes::Bytes;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue_keys::is_placement_key;

use crate::command::step::Step;
use crate::command::{Condition, OPERATIONS_MAX, Operation, WriteCommand};
use crate::{FailedOperation, Outcome};

#[doc(hidden)]
pub use crate::failed_operation::IN_REQUEST;

/// The rank of the first key at or after the anchor. The keys before it have lower ranks.
const RANK_OF_ANCHOR: usize = 2 * OPERATIONS_MAX;

/// The range of all ranks. They are higher than any index, so the stored form of a [`FailedOperation`] needs no tag.
pub const RANKS: std::ops::Range<usize> = OPERATIONS_MAX..3 * OPERATIONS_MAX;

/// Returns the outcome with its failed operation converted to an index into `keys`. If the batch ran as a transaction,
/// the outcome has a rank or a position instead.
pub fn with_index<'a>(
    placement: KeyPlacement,
    anchor: u64,
    keys: impl Iterator<Item = &'a Bytes>,
    outcome: &Outcome,
) -> Outcome {
    let mut outcome = outcome.clone();
    if let Outcome::ConditionFailed { operation, .. }
    | Outcome::AddFailed { operation, .. }
    | Outcome::UniqueViolation { operation, .. } = &mut outcome
    {
        *operation = match *operation {
            FailedOperation::Rank(rank) => FailedOperation::Index(
                index_of(placement, anchor, keys, usize::from(rank)).map_or(0, |index| index as u16),
            ),
            FailedOperation::InRequest(position) if usize::from(position) < OPERATIONS_MAX => {
                FailedOperation::Index(position)
            }
            unchanged => unchanged,
        };
    }
    outcome
}

/// The index of the key with this rank.
pub fn index_of<'a>(
    placement: KeyPlacement,
    anchor: u64,
    keys: impl Iterator<Item = &'a Bytes>,
    rank: usize,
) -> Option<usize> {
    ranked(placement, anchor, keys).find_map(|(found, index)| (found == rank).then_some(index))
}

/// If a decide step with a scope has failed, replaces the failed operation's index with its rank.
#[inline]
pub(super) fn rank_failure(placement: KeyPlacement, command: &WriteCommand, outcome: &mut Outcome) {
    if let Outcome::ConditionFailed { operation, .. } | Outcome::AddFailed { operation, .. } = outcome
        && let (Some(Step::Decide { .. }), Some(scope)) = (command.step(), command.scope())
    {
        // A retry may have other cells of spread counters, so those must not affect any rank.
        let ranked_count = command.operations_before_cells();
        if let Some(cell) = operation.number().checked_sub(ranked_count) {
            *operation = FailedOperation::Index(cell as u16);
            return;
        }
        let operations = &command.operations()[..ranked_count];
        let has_rank = |(index, it): &(usize, &Operation)| {
            *index == operation.number()
                || !matches!(it.condition, Condition::IfUnchanged(version) if is_placement_key(&it.key, version))
        };
        let failed =
            operations.iter().enumerate().filter(has_rank).position(|(index, _)| index == operation.number());
        let keys = operations.iter().enumerate().filter(has_rank).map(|(_, it)| &it.key);
        let failed = ranked(placement, scope.first(), keys).find(|(_, index)| Some(*index) == failed);
        *operation = FailedOperation::Rank(failed.expect("an operation of the command has failed").0 as u16);
    }
}

/// The rank and the index of each key. There must be at most [`OPERATIONS_MAX`] keys.
fn ranked<'a>(
    placement: KeyPlacement,
    anchor: u64,
    keys: impl Iterator<Item = &'a Bytes>,
) -> impl Iterator<Item = (usize, usize)> {
    let mut sorted: Vec<_> =
        keys.enumerate().map(|(index, key)| (placement.position(key), key, index)).collect();
    sorted.sort_unstable();
    let before_anchor = sorted.partition_point(|(position, ..)| *position < anchor);
    (RANK_OF_ANCHOR - before_anchor..).zip(sorted.into_iter().map(|(.., index)| index))
}

#[cfg(test)]
mod tests {
    use krita_proto::ring::HashRange;

    use super::*;

    #[test]
    fn rank_computed_on_one_shard_identifies_the_same_key_in_the_whole_transaction() {
        let keys: Vec<Bytes> =
            (0..40).map(|number| format!("key {{{}}} {number}", number / 2).into()).collect();
        let (placement, anchor) = (KeyPlacement::HashTag, 1 << 63);
        for (first, last) in [(0, u64::MAX), (anchor, u64::MAX), (0, anchor), (1 << 61, 5 << 61)] {
            let range = placement.keys_in(HashRange::new(first, last).unwrap());
            let part: Vec<&Bytes> = keys.iter().filter(|key| range.contains_key(key)).collect();
            assert!(!part.is_empty());
            for (rank, index) in ranked(placement, anchor, part.iter().copied()) {
                assert!(RANKS.contains(&rank));
                assert_eq!(&keys[index_of(placement, anchor, keys.iter(), rank).unwrap()], part[index]);
            }
        }
    }
}
