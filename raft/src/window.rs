//! Bounds in time what a leader has in flight to a follower that is slower than the quorum.
//!
//! Admission control follows the quorum, so nothing else limits such a follower's backlog. Its node also leads other
//! groups, whose writes and heartbeats would wait behind that backlog. The window keeps the follower busy, and leaves
//! the rest in the leader's log. It is the measured rate times a target latency, as in FAST TCP (Wei et al., 2006).
//!
//! A window that follows delay starves beside traffic that tolerates more delay, and on busy nodes the quorum's appends
//! are such traffic. So the target rises with their latency, and a follower that is as fast as the others keeps up.

use std::time::Duration;

use crate::types::Time;

/// An append may always have this size, or one entry.
const APPEND_BYTES_MIN: usize = 2 << 10;

/// How long appends may queue at the follower.
const QUEUEING_MAX: Duration = Duration::from_millis(25);

/// A lower latency may only reflect the resolution of the driver's clock.
const LATENCY_MIN: Duration = Duration::from_millis(1);

/// The base latency rises only after appends have exceeded it for this long, as in BBR (Cardwell et al., 2016).
/// Otherwise groups would mistake each other's backlogs for distance, and raise their targets in turns.
const BASE_RISES_AFTER: Duration = Duration::from_secs(10);

/// Even a busy follower sometimes responds at once, so only this many quick appends in a row confirm its base latency.
const QUICK_APPENDS_MIN: u8 = 4;

/// The quorum's latency counts up to this fraction of an election timeout, so that a backlog causes no election.
const ELECTION_TIMEOUT_DIVISOR: u32 = 5;

/// A moving average of the latency of the appends that commits wait for.
#[derive(Clone, Copy, Default)]
pub(crate) struct QuorumLatency {
    nanos: u64,
}

impl QuorumLatency {
    /// The number of recent appends that dominate the average.
    const SAMPLES: u64 = 8;

    #[inline]
    pub(crate) fn record(&mut self, latency: Duration, election_timeout: Duration) {
        let latency = latency.min(election_timeout / ELECTION_TIMEOUT_DIVISOR);
        self.nanos = (self.nanos * (Self::SAMPLES - 1) + latency.as_nanos() as u64) / Self::SAMPLES;
    }
}

/// The window of one follower. It is unlimited until an append is late.
pub(crate) struct Window {
    bytes: usize,
    /// The latency of a minimal append. No smaller window could reduce it, so distance and slow flushes do not keep
    /// the window small.
    base_latency: Option<Duration>,
    /// Since when appends have taken longer than the base latency explains.
    late_since: Option<Time>,
    /// How many appends in a row have not.
    quick_appends: u8,
}

/// What the window needs to know about an append in flight.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) sent_at: Time,
    /// The bytes in flight, including this append.
    backlog_bytes: usize,
    /// Whether even the smallest window would have allowed the append.
    is_minimal: bool,
}

impl Sample {
    #[inline]
    pub(crate) fn new(sent_at: Time, earlier_bytes: usize, bytes: usize, entries: u64) -> Self {
        let is_minimal = earlier_bytes == 0 && (entries == 1 || bytes <= APPEND_BYTES_MIN);
        Self { sent_at, backlog_bytes: earlier_bytes + bytes, is_minimal }
    }
}

impl Window {
    pub(crate) const UNLIMITED: Self =
        Self { bytes: usize::MAX, base_latency: None, late_since: None, quick_appends: 0 };

    /// Whether another append may start. One may always be in flight.
    #[inline]
    pub(crate) fn has_space(&self, inflight_bytes: usize) -> bool {
        inflight_bytes <= self.bytes
    }

    /// Half of the window, so that the next append travels while the follower writes this one.
    #[inline]
    pub(crate) fn append_bytes_max(&self) -> usize {
        (self.bytes / 2).max(APPEND_BYTES_MIN)
    }

    /// Adapts the window to an append that the follower has just acknowledged.
    #[inline]
    pub(crate) fn adapt(&mut self, sample: Sample, quorum: QuorumLatency, now: Time) {
        let latency = now.since(sample.sent_at);
        let may_rise = self.late_since.is_some_and(|since| now.since(since) >= BASE_RISES_AFTER);
        if sample.is_minimal && (may_rise || self.base_latency.is_none_or(|base| latency < base)) {
            self.base_latency = Some(latency);
            self.late_since.take_if(|_| may_rise);
        }
        // An append can wait for one flush before its own.
        let own_target = 2 * self.base_latency.unwrap_or_default() + QUEUEING_MAX;
        // The quorum's latency does not count here, because it must not keep the base latency from rising.
        if latency > own_target {
            self.quick_appends = 0;
            self.late_since.get_or_insert(now);
        } else {
            self.quick_appends = self.quick_appends.saturating_add(1);
            self.late_since.take_if(|_| self.quick_appends >= QUICK_APPENDS_MIN);
        }
        let target = own_target.max(Duration::from_nanos(2 * quorum.nanos) + QUEUEING_MAX);
        // A late minimal append shows a stall rather than a backlog.
        if self.bytes == usize::MAX && (latency <= target || sample.is_minimal) {
            return;
        }
        let scale = target.div_duration_f64(latency.max(LATENCY_MIN));
        let bytes = (sample.backlog_bytes as f64 * scale) as usize;
        // A timely append with a small backlog says nothing against a larger window.
        self.bytes = if latency > target { self.bytes.min(bytes) } else { self.bytes.max(bytes) };
        if latency > target && sample.backlog_bytes <= 4 * APPEND_BYTES_MIN {
            // Even a small backlog is late, so the base latency may have risen. Minimal appends measure it.
            self.bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: QuorumLatency = QuorumLatency { nanos: 0 };

    /// Sends a full window per round trip to a follower that needs `fixed`, plus a microsecond per byte. Returns the
    /// latency of the last round trip.
    fn settle(window: &mut Window, fixed: Duration) -> Duration {
        let mut start = Time::default();
        let mut latency = Duration::ZERO;
        for _ in 0..80 {
            let bytes = window.bytes.clamp(APPEND_BYTES_MIN, 32 << 20);
            latency = fixed + Duration::from_micros(bytes as u64);
            window.adapt(Sample::new(start, 0, bytes, 10), QUICK, start.after(latency));
            start = start.after(latency);
        }
        latency
    }

    #[test]
    fn backlog_of_a_slow_follower_settles_at_the_target() {
        let mut window = Window::UNLIMITED;
        assert!((22..=30).contains(&settle(&mut window, Duration::from_millis(1)).as_millis()));
    }

    #[test]
    fn slow_flushes_do_not_keep_the_window_small() {
        let mut window = Window::UNLIMITED;
        settle(&mut window, Duration::from_millis(1));
        settle(&mut window, Duration::from_millis(300));
        assert!(window.bytes > 300_000, "{}", window.bytes);
    }

    #[test]
    fn delay_that_the_quorum_shares_does_not_starve_a_follower() {
        let smallest_window = |quorum_ms| {
            let (mut window, mut quorum, mut now) = (Window::UNLIMITED, QUICK, Time::default());
            window.adapt(Sample::new(now, 0, 100, 1), QUICK, now.after(Duration::from_millis(1)));
            settle(&mut window, Duration::from_millis(1));
            let windows = [5, 90, 120, 60, 90].repeat(12).into_iter().map(|delay_ms| {
                let bytes = window.bytes.max(APPEND_BYTES_MIN);
                let sample = Sample::new(now, 0, bytes, 10);
                quorum.record(Duration::from_millis(quorum_ms), Duration::from_millis(750));
                now = now.after(Duration::from_millis(delay_ms) + Duration::from_micros(bytes as u64));
                window.adapt(sample, quorum, now);
                window.bytes
            });
            windows.skip(40).min().unwrap()
        };
        assert_eq!(smallest_window(1), 0, "only this follower is slow");
        assert!(smallest_window(70) > 45_000);
        assert!(smallest_window(5_000) < 325_000, "the backlog stays bounded");
    }

    #[test]
    fn backlog_of_another_group_does_not_raise_the_target() {
        let (mut window, start) = (Window::UNLIMITED, Time::default());
        window.adapt(Sample::new(start, 0, 100, 1), QUICK, start.after(Duration::from_millis(1)));
        settle(&mut window, Duration::from_millis(1));
        for _ in 0..2 {
            window.adapt(Sample::new(start, 0, 1_000, 1), QUICK, start.after(Duration::from_millis(400)));
        }
        assert!(!window.has_space(1));
    }

    #[test]
    fn stall_of_an_idle_follower_leaves_the_window_unlimited() {
        let mut window = Window::UNLIMITED;
        window.adapt(
            Sample::new(Time::default(), 0, 100, 1),
            QUICK,
            Time::default().after(Duration::from_secs(1)),
        );
        assert!(window.has_space(32 << 20));
    }
}
