//! Measures the TTL of leases on the monotonic clock, so that a jump in log time cannot end one early.
//!
//! A lease's slot shows the log time of its last grant or renewal. Instead of a timer per lease, the replica keeps an
//! upper bound on when it applied the renewals of each log time. While both clocks run steadily, their offset is
//! constant, and one segment covers any number of renewals. Merging segments only ever extends leases.

use krita_engine::Deadline;
use krita_runtime::Instant;

/// The clock offsets within a segment differ by at most this many milliseconds, so a segment extends a lease by at most
/// this much.
const TOLERANCE_MS: i128 = 25;

const SEGMENTS_MAX: usize = 256;

/// The timers of all leases of one replica. Followers keep them too, so an election restarts none.
#[derive(Debug)]
pub(super) struct LeaseTimers {
    /// In the order of log time; never empty.
    segments: Vec<Segment>,
}

/// The renewals from the end of the previous segment up to a log time. All other times are milliseconds on the
/// monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Segment {
    through_log_ms: u64,
    /// An upper bound on when the renewals were applied.
    applied_by_ms: i128,
    /// The bounds on the offset, which is the monotonic time at which a renewal was applied minus its log time.
    offset_min_ms: i128,
    offset_max_ms: i128,
}

impl LeaseTimers {
    /// Creates the timers of a replica that has restored a state with this log time. The timers of its leases start
    /// now.
    pub(super) fn new(log_time_ms: u64, now: Instant) -> Self {
        let unknown = i128::from(u64::MAX);
        let restored =
            Segment { offset_min_ms: unknown, offset_max_ms: unknown, ..Segment::of(log_time_ms, now) };
        Self { segments: vec![restored] }
    }

    /// Records that the replica has applied a grant or a renewal.
    pub(super) fn record(&mut self, lease: Deadline, now: Instant) {
        let renewal = Segment::of(renewed_ms(lease), now);
        let last = self.segments.last_mut().expect("there is always a segment");
        let merged = last.merged(renewal);
        if merged.spread_ms() <= TOLERANCE_MS {
            *last = merged;
            return;
        }
        // Log time may not have advanced. The new segment then also covers the earlier renewals of that millisecond.
        last.through_log_ms = last.through_log_ms.min(renewal.through_log_ms.saturating_sub(1));
        self.segments.push(renewal);
        if self.segments.len() > SEGMENTS_MAX {
            self.merge_closest();
        }
    }

    /// The milliseconds until the lease's TTL has certainly passed since its last renewal.
    pub(super) fn remaining_ms(&self, lease: Deadline, now: Instant) -> u32 {
        let renewed_ms = renewed_ms(lease);
        let position = self.segments.partition_point(|segment| segment.through_log_ms < renewed_ms);
        let Some(segment) = self.segments.get(position) else { return lease.lease_ms };
        let applied_by_ms = segment.applied_by_ms.min(i128::from(renewed_ms) + segment.offset_max_ms);
        let remaining_ms = applied_by_ms + i128::from(lease.lease_ms) - milliseconds(now);
        u32::try_from(remaining_ms.max(0)).unwrap_or(u32::MAX)
    }

    fn merge_closest(&mut self) {
        let merged = self.segments.windows(2).map(|pair| pair[0].merged(pair[1])).enumerate();
        if let Some((position, merged)) = merged.min_by_key(|(_, merged)| merged.spread_ms()) {
            self.segments[position] = merged;
            self.segments.remove(position + 1);
        }
    }
}

impl Segment {
    fn of(log_time_ms: u64, now: Instant) -> Self {
        let applied_by_ms = milliseconds(now) + 1;
        let offset_ms = applied_by_ms - i128::from(log_time_ms);
        Self {
            through_log_ms: log_time_ms,
            applied_by_ms,
            offset_min_ms: offset_ms,
            offset_max_ms: offset_ms,
        }
    }

    fn merged(self, next: Self) -> Self {
        let offset_min_ms = self.offset_min_ms.min(next.offset_min_ms);
        Self { offset_min_ms, offset_max_ms: self.offset_max_ms.max(next.offset_max_ms), ..next }
    }

    fn spread_ms(self) -> i128 {
        self.offset_max_ms - self.offset_min_ms
    }
}

/// The log time of the lease's last grant or renewal.
pub(super) fn renewed_ms(lease: Deadline) -> u64 {
    lease.at_ms.saturating_sub(lease.lease_ms.into())
}

/// Converts an instant to milliseconds, rounding down.
fn milliseconds(instant: Instant) -> i128 {
    (instant.as_nanoseconds() / 1_000_000).into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const EPOCH_MS: u64 = 1_800_000_000_000;

    fn at(milliseconds: u64) -> Instant {
        Instant::from_nanoseconds(milliseconds * 1_000_000)
    }

    /// A lease of 5 s that was renewed at this log time after the epoch.
    fn lease(renewed_ms: u64) -> Deadline {
        Deadline { at_ms: EPOCH_MS + renewed_ms + 5_000, lease_ms: 5_000 }
    }

    #[test]
    fn lease_timers_need_only_one_segment_while_the_clocks_run_steadily() {
        let mut timers = LeaseTimers::new(0, at(0));
        (0..10_000).for_each(|time| timers.record(lease(time), at(time)));
        assert_eq!(timers.segments.len(), 2, "the restored state, and all renewals");
        assert_eq!([4_000, 6_001].map(|now| timers.remaining_ms(lease(1_000), at(now))), [2_001, 0]);
    }

    #[test]
    fn restored_lease_gets_its_full_ttl() {
        let mut timers = LeaseTimers::new(EPOCH_MS + 4_000, at(100));
        timers.record(lease(9_000), at(3_000));
        assert_eq!(timers.remaining_ms(lease(0), at(3_000)), 2_101);
    }

    #[test]
    fn renewal_extends_a_lease_even_if_log_time_does_not_advance() {
        let mut timers = LeaseTimers::new(0, at(0));
        timers.record(lease(0), at(0));
        timers.record(lease(0), at(3_000));
        assert_eq!(timers.remaining_ms(lease(0), at(5_000)), 3_001);
    }

    proptest! {
        #[test]
        fn log_time_jumps_never_end_a_lease_early(
            steps in prop::collection::vec((prop_oneof![0..3_u64, 0..200_u64, Just(3_600_000)], 0..200_u64), 1..600),
        ) {
            let (mut timers, mut log_ms, mut now_ms) = (LeaseTimers::new(EPOCH_MS, at(0)), 0, 0);
            let mut renewals = Vec::new();
            for (log_step_ms, step_ms) in steps {
                (log_ms, now_ms) = (log_ms + log_step_ms, now_ms + step_ms);
                timers.record(lease(log_ms), at(now_ms));
                renewals.push((log_ms, now_ms));
            }
            prop_assert!(timers.segments.len() <= SEGMENTS_MAX);
            for (log_ms, applied_ms) in renewals {
                let end_ms = now_ms + u64::from(timers.remaining_ms(lease(log_ms), at(now_ms)));
                prop_assert!((applied_ms + 5_000..=now_ms + 5_001).contains(&end_ms));
            }
        }
    }
}
