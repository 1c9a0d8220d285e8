//! Chooses the number of [lanes](krita_node_machine::escrow::Lane) for the transactions that this core coordinates.
//!
//! With a lane for every shard, no add waits for another. But a decision skips up to that many versions, and a shard's
//! versions must keep pace with log time. So a busy coordinator falls back to fewer lanes. Safety does not depend on
//! the choice.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use krita_node_machine::escrow::{DOUBLINGS_MAX, LANES};
use krita_node_machine::versions::VERSIONS_PER_MS;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_runtime::Instant;

/// The time that a skipped version is charged. Half of all versions remain for other entries.
const TIME_PER_VERSION: Duration = Duration::from_nanos(2_000_000 / VERSIONS_PER_MS);
/// How far a shard's charges may be ahead of the clock.
const BURST: Duration = Duration::from_millis(30);

#[derive(Default)]
pub(super) struct LaneBudget {
    /// Until when each shard has spent its versions. Shard numbers are bounded, so this is too.
    spent_until: RefCell<BTreeMap<ShardNumber, Instant>>,
}

impl LaneBudget {
    /// Returns how often an attempt doubles its lanes, and charges them to its coordinator.
    pub(super) fn doublings(
        &self,
        ring: &ShardRing,
        coordinator: ShardNumber,
        now: impl FnOnce() -> Instant,
    ) -> u8 {
        let highest = ring.shards().map(|(shard, _)| u64::from(shard.0)).max().unwrap_or(0);
        let wanted =
            (0..DOUBLINGS_MAX).find(|doublings| LANES << doublings >= highest).unwrap_or(DOUBLINGS_MAX);
        if wanted == 0 {
            return 0;
        }
        let (now, mut all) = (now(), self.spent_until.borrow_mut());
        let spent_until = all.entry(coordinator).or_insert(now);
        let doublings = if *spent_until < now + BURST { wanted } else { 0 };
        *spent_until =
            (now.max(*spent_until) + TIME_PER_VERSION * (LANES << doublings) as u32).min(now + 2 * BURST);
        doublings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_grow_with_the_shards() {
        let doublings = |shards| {
            LaneBudget::default().doublings(&ShardRing::plain(shards), ShardNumber(1), Instant::default)
        };
        assert_eq!([3, 32, 33, 96, 512, 2_000].map(doublings), [0, 0, 1, 2, 4, 4]);
    }

    #[test]
    fn busy_coordinator_keeps_pace_with_log_time() {
        let (budget, ring) = (LaneBudget::default(), ShardRing::plain(200));
        let lanes_at = |us| {
            LANES
                << budget.doublings(&ring, ShardNumber(1), || Instant::default() + Duration::from_micros(us))
        };
        let skipped: u64 = (0..1_000_000).step_by(100).map(lanes_at).sum();
        assert!(skipped < 550_000, "{skipped}");
        assert_eq!(lanes_at(1_100_000), 256);
    }
}
