//! Estimates how many keys a shard owns. Owned by the replica.
//!
//! The storage engine counts all stored keys, so the keys of a moving range would count on both of its shards. While a
//! shard stores keys that it does not own, its estimate is therefore capped at the number that it owned when it began
//! to store them. A restart loses the cap, and the estimate then includes those keys.

use krita_node_machine::ownership::{Ownership, Stage};
use krita_proto::ring::HashRange;

/// The upper bound on the estimate.
#[derive(Default)]
pub(super) struct KeyCount {
    /// The bound from when the shard last began to store foreign keys.
    bound: Option<u64>,
    has_foreign_keys: bool,
}

impl KeyCount {
    /// Called after each transfer step, with the number of keys that were stored before it.
    pub(super) fn observe(&mut self, ownership: &Ownership, stored: u64) {
        let width = ownership.range().map_or(0, HashRange::width);
        let sealed = if let Stage::Sealed(outgoing) = ownership.stage() { outgoing.range.width() } else { 0 };
        // Keys are spread evenly over the ring. The quotient is at most `stored`.
        let owned = (u128::from(stored) * width).checked_div(width + sealed).unwrap_or(0) as u64;
        if ownership.has_foreign_keys() && !self.has_foreign_keys {
            self.bound = Some(owned);
        }
        self.has_foreign_keys = ownership.has_foreign_keys();
    }

    /// `counts_purged` means that the engine has yet to merge the purged keys away.
    pub(super) fn estimate(&self, ownership: &Ownership, stored: u64, counts_purged: bool) -> u64 {
        let owns_nothing = !ownership.is_plain() && ownership.range().is_none();
        let bound = self.bound.filter(|_| self.has_foreign_keys || counts_purged);
        if owns_nothing { 0 } else { bound.map_or(stored, |bound| bound.min(stored)) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use krita_node_machine::command::WriteCommand;
    use krita_node_machine::command::transfer::{Outgoing, TransferAction, TransferId, TransferStep};
    use krita_node_machine::{KeyVersions, Machine};
    use krita_proto::sharding::ShardNumber;

    use super::*;

    pub(crate) struct NoKeys;

    impl KeyVersions for NoKeys {
        fn version(&self, _: &[u8]) -> Option<u64> {
            None
        }

        fn counter(&self, _: &[u8]) -> Option<i64> {
            None
        }
    }

    /// Returns the estimate after each transfer step on shard 1 of 2, given the number of stored keys at that step.
    pub(super) fn estimates<const STEPS: usize>(steps: [(TransferAction, u64); STEPS]) -> [u64; STEPS] {
        let (mut machine, mut count) = (Machine::new(), KeyCount::default());
        steps.map(|(action, stored)| {
            let step = TransferStep { id: TransferId(1), shard: ShardNumber(1), slice_count: 2, action };
            let command = WriteCommand::of_transfer(0, step, Vec::new()).unwrap();
            machine.apply(machine.applied_index() + 1, &command, &NoKeys);
            count.observe(machine.ownership(), stored);
            count.estimate(machine.ownership(), stored, false)
        })
    }

    #[test]
    fn source_stops_counting_a_range_when_it_seals_it() {
        let offer =
            TransferAction::Offer(Outgoing { range: HashRange::of_slice(1, 8), target: ShardNumber(3) });
        let steps = [(offer, 800), (TransferAction::Seal, 1_000), (TransferAction::Release, 1_000)];
        assert_eq!(estimates(steps), [800, 750, 750]);
    }

    #[test]
    fn target_does_not_count_imported_keys() {
        let steps =
            [(TransferAction::Accept(HashRange::of_slice(2, 2)), 500), (TransferAction::Abandon, 900)];
        assert_eq!(estimates(steps), [500, 500]);
    }
}
