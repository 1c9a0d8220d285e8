//! Decides whether the Raft snapshots that one core is offered fit on its disk. Pure.
//!
//! The sender estimates a snapshot's size, so one that does not fit is refused before its data is sent. The estimate
//! errs low, and earlier releases send none. So after a transfer has run out of space, the next one also needs more
//! space than that one had, until a pause has passed that doubles with each such failure.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use krita_proto::sharding::ShardNumber;
use krita_raft::Index;
use krita_runtime::{Backoff, Instant};

/// For how long a transfer that ran out of space counts. The shard may shrink, or the space may have been in brief use.
const OVERFLOW_COUNTS_FOR: Backoff = Backoff::new(Duration::from_secs(8), Duration::from_secs(3_600));

/// The next transfer needs one part in this many more space than the one that ran out.
const GROWTH_DIVISOR: u64 = 8;

/// How long compaction has to free enough space, before a replica counts as lacking it.
const COMPACTION_GRACE: Duration = Duration::from_secs(4);

/// The replicas whose last snapshot did not fit.
#[derive(Default)]
pub(super) struct Misfits(BTreeMap<ShardNumber, Misfit>);

struct Misfit {
    /// The replica's applied index, which has not advanced since.
    applied: Index,
    since: Instant,
    /// The number of transfers that ran out of space.
    overflows: u32,
    /// The space that the next transfer needs, whatever its estimate, and until when.
    needed_bytes: u64,
    needed_until: Instant,
}

/// Why a snapshot is refused. It displays as a part of the node's status.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Shortage {
    needed_bytes: u64,
    free_bytes: u64,
}

/// A replica that is offered a snapshot, the bytes that are free for it, and those that it has received.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) shard: ShardNumber,
    pub(super) applied: Index,
    pub(super) free_bytes: u64,
    pub(super) received_bytes: u64,
}

impl Misfits {
    /// Fails unless a snapshot with this estimate of its size may start.
    pub(super) fn check(
        &mut self,
        now: Instant,
        target: Target,
        estimate_bytes: u64,
    ) -> Result<(), Shortage> {
        let known =
            self.0.get(&target.shard).filter(|it| it.applied == target.applied && now < it.needed_until);
        let needed_bytes = estimate_bytes.max(known.map_or(0, |it| it.needed_bytes));
        if needed_bytes <= target.free_bytes {
            self.0.retain(|shard, misfit| *shard != target.shard || misfit.overflows > 0);
            return Ok(());
        }
        self.record(now, target);
        Err(Shortage { needed_bytes, free_bytes: target.free_bytes })
    }

    /// Records that a transfer has run out of the space that was free when it began.
    pub(super) fn record_overflow(&mut self, now: Instant, target: Target) {
        let misfit = self.record(now, target);
        misfit.overflows += 1;
        // Such a transfer has lacked inodes or quota, which the free bytes do not show. It is cheap to repeat.
        if target.received_bytes < target.free_bytes / GROWTH_DIVISOR {
            return;
        }
        misfit.needed_bytes = target.free_bytes.saturating_add(target.free_bytes / GROWTH_DIVISOR + 1);
        misfit.needed_until = now + OVERFLOW_COUNTS_FOR.delay(misfit.overflows);
    }

    /// The replicas that cannot catch up for lack of space. Forgets those whose `applied` index has changed.
    pub(super) fn lasting(
        &mut self,
        now: Instant,
        applied: impl Fn(ShardNumber) -> Option<Index>,
    ) -> Vec<ShardNumber> {
        self.0.retain(|shard, misfit| applied(*shard) == Some(misfit.applied));
        self.0.iter().filter(|(_, it)| now >= it.since + COMPACTION_GRACE).map(|(shard, _)| *shard).collect()
    }

    fn record(&mut self, now: Instant, Target { shard, applied, .. }: Target) -> &mut Misfit {
        let new = || Misfit { applied, since: now, overflows: 0, needed_bytes: 0, needed_until: now };
        let misfit = self.0.entry(shard).or_insert_with(new);
        if misfit.applied != applied {
            *misfit = new();
        }
        misfit
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (needed, free) = (self.needed_bytes.div_ceil(1 << 20), self.free_bytes >> 20);
        write!(
            out,
            "it needs at least {needed} MiB of disk space, but {free} MiB are free beyond disk_reserve_bytes; add {} \
             MiB or more, or delete keys",
            needed - free
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    fn with_free(mebibytes: u64) -> Target {
        let free_bytes = mebibytes * MIB;
        Target { shard: ShardNumber(1), applied: Index(7), free_bytes, received_bytes: free_bytes }
    }

    #[test]
    fn lack_of_inodes_does_not_delay_the_next_snapshot() {
        let mut misfits = Misfits::default();
        for seconds in 0..600 {
            assert_eq!(misfits.check(at(seconds), with_free(8_000), 100 * MIB), Ok(()));
            misfits.record_overflow(at(seconds), Target { received_bytes: MIB, ..with_free(8_000) });
        }
    }

    #[test]
    fn snapshot_is_refused_until_its_estimate_fits() {
        let mut misfits = Misfits::default();
        let shortage = misfits.check(at(0), with_free(30), 100 * MIB).unwrap_err().to_string();
        assert!(["100 MiB", "30 MiB", "add 70 MiB"].iter().all(|part| shortage.contains(part)), "{shortage}");
        assert_eq!([0, 4].map(|seconds| misfits.lasting(at(seconds), |_| Some(Index(7))).len()), [0, 1]);
        assert_eq!(misfits.check(at(5), with_free(100), 100 * MIB), Ok(()));
        assert_eq!(misfits.lasting(at(6), |_| Some(Index(8))), []);
    }

    #[test]
    fn snapshot_without_an_estimate_is_rarely_repeated_unless_there_is_more_space() {
        let (mut misfits, mut transfers) = (Misfits::default(), 0);
        for seconds in (0..3_600).step_by(2) {
            if misfits.check(at(seconds), with_free(80), 0).is_ok() {
                transfers += 1;
                misfits.record_overflow(at(seconds), with_free(80));
            }
        }
        assert!((2..=10).contains(&transfers), "{transfers}");
        assert_eq!([85, 95].map(|free| misfits.check(at(3_600), with_free(free), 0).is_ok()), [false, true]);
    }
}
