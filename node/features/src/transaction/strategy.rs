//! Plans one attempt of a transaction: divides it among the shards, and chooses how it commits. These are pure
//! functions, which [`super::attempt`] calls.

use std::collections::BTreeMap;

use krita_node_request::validated::transaction::Transaction;
use krita_proto::sharding::{ShardNumber, ShardRing};

use crate::transaction::prepare::{ShardOperations, split_by_shard};

/// A transaction's operations by shard.
pub(super) struct Plan {
    /// The operations on the coordinator's shard.
    pub(super) own: ShardOperations,
    /// The other shards that have an operation or a part of a range. The coordinator's shard is never among them.
    pub(super) others: BTreeMap<ShardNumber, ShardOperations>,
}

/// How an attempt reaches its result, from the cheapest to the most expensive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Strategy {
    /// The leader of the only shard checks the ranges without locks, and proposes the decision.
    ScanInOneEntry,
    /// The other shards, if there are any, prepare. The decision checks and applies the coordinator's operations.
    PrepareOthers,
    /// The coordinator's shard prepares too, so that all keys and ranges are locked at the same time.
    PrepareEverywhere,
}

/// Everything that the strategy depends on.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Facts {
    pub(super) changes_data: bool,
    pub(super) has_ranges: bool,
    /// [`Plan::others`] is not empty.
    pub(super) spans_shards: bool,
    /// The host can read its shards without locks.
    pub(super) has_unlocked_reads: bool,
    /// No earlier attempt has lost a race, or met a violation of a unique index.
    pub(super) is_optimistic: bool,
    /// The coordinator must lock its keys before it claims their unique values.
    pub(super) locks_unique_values: bool,
}

impl Plan {
    /// Divides a transaction whose keys are final. A key that can live on any shard must have been given a name on the
    /// coordinator's shard before this.
    pub(super) fn new(transaction: &Transaction, coordinator: ShardNumber, ring: &ShardRing) -> Self {
        let mut others = split_by_shard(transaction.operations.iter().cloned(), ring);
        for (_, scanned) in &transaction.ranges {
            for (shard, _) in ring.parts(ring.placement().positions(&scanned.range.start, &scanned.range.end))
            {
                others.entry(shard).or_default();
            }
        }
        Self { own: others.remove(&coordinator).unwrap_or_default(), others }
    }
}

impl Strategy {
    pub(super) fn choose(facts: Facts) -> Self {
        if facts.locks_unique_values {
            return Self::PrepareEverywhere;
        }
        if facts.has_ranges {
            let is_one_entry =
                facts.changes_data && !facts.spans_shards && facts.is_optimistic && facts.has_unlocked_reads;
            return if is_one_entry { Self::ScanInOneEntry } else { Self::PrepareEverywhere };
        }
        // Without writes, even a decision with an unknown outcome releases the locks. So it must check nothing itself.
        match !facts.changes_data && facts.spans_shards {
            true => Self::PrepareEverywhere,
            false => Self::PrepareOthers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_transaction_has_a_strategy_and_a_fallback() {
        use Strategy::{PrepareEverywhere, PrepareOthers, ScanInOneEntry};
        let check = Facts { has_unlocked_reads: true, is_optimistic: true, ..Facts::default() };
        let write = Facts { changes_data: true, ..check };
        let scan = Facts { has_ranges: true, ..write };
        for (facts, first, after_a_lost_race) in [
            (write, PrepareOthers, PrepareOthers),
            (Facts { spans_shards: true, ..write }, PrepareOthers, PrepareOthers),
            (Facts { locks_unique_values: true, ..write }, PrepareEverywhere, PrepareEverywhere),
            (scan, ScanInOneEntry, PrepareEverywhere),
            (Facts { spans_shards: true, ..scan }, PrepareEverywhere, PrepareEverywhere),
            (Facts { locks_unique_values: true, ..scan }, PrepareEverywhere, PrepareEverywhere),
            (Facts { has_unlocked_reads: false, ..scan }, PrepareEverywhere, PrepareEverywhere),
            (Facts { changes_data: false, ..scan }, PrepareEverywhere, PrepareEverywhere),
            (check, PrepareOthers, PrepareOthers),
            (Facts { spans_shards: true, ..check }, PrepareEverywhere, PrepareEverywhere),
        ] {
            assert_eq!(Strategy::choose(facts), first, "{facts:?}");
            assert_eq!(
                Strategy::choose(Facts { is_optimistic: false, ..facts }),
                after_a_lost_race,
                "{facts:?}"
            );
        }
    }
}
