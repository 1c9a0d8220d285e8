//! Shares a log's time between large and small entries. The log's writer owns this state.
//!
//! A flood of large entries keeps the disk busy, so every small entry waits for one or two long writes. A short queue
//! does not prevent that: the disk must be idle part of the time. So long writes *earn* a rest from large entries, and
//! small entries *claim* it. Without small entries, large ones get the whole disk.
//!
//! The log never delays an accepted entry for this. The leaders on its core hold large writes back before they propose
//! them. The entries of followers count too, so the leaders of shards that share their nodes rest at the same time.

use std::time::Duration;

use krita_runtime::Instant;

/// An entry of this size is large.
pub const LARGE_ENTRY_BYTES: usize = 16 << 10;
/// An entry below this size is small. The gap keeps the uneven batches of one bulk load from delaying each other.
const SMALL_ENTRY_BYTES: usize = 4 << 10;
/// A write's fixed cost, as bytes. Large entries are not charged for it.
const FLUSH_BYTES: usize = 256 << 10;
/// The share of the log's time that is left to large entries beside many small ones.
const LARGE_SHARE: f64 = 0.25;
/// The rest that one small entry claims. It lets a client that was delayed once finish several more writes.
const REST_PER_ENTRY: Duration = Duration::from_millis(10);
const REST_MAX: Duration = Duration::from_millis(500);
/// The log counts as shared for this long after an entry that is not large, and looks for another one this often.
const SHARED_FOR: Duration = Duration::from_secs(10);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct FairShare {
    earned_until: Instant,
    /// `claimed_until <= earned_until`.
    claimed_until: Instant,
    /// When an entry that is not large was last recorded.
    shared_at: Option<Instant>,
}

impl FairShare {
    /// Records a durable batch of `bytes`. `entries` has each entry's size, and the bytes of it in this batch.
    pub(crate) fn record(
        &mut self,
        (began, now): (Instant, Instant),
        bytes: usize,
        entries: impl Iterator<Item = (usize, usize)>,
    ) {
        let (mut large_bytes, mut small_entries) = (0, 0);
        for (size, written) in entries {
            if size >= LARGE_ENTRY_BYTES {
                large_bytes += written;
            } else {
                self.shared_at = Some(now);
            }
            small_entries += u32::from(size < SMALL_ENTRY_BYTES);
        }
        let period =
            now.since(began).mul_f64(large_bytes as f64 / (bytes + FLUSH_BYTES) as f64 / LARGE_SHARE);
        self.earned_until = (self.earned_until.max(began) + period).min(now + REST_MAX);
        if small_entries > 0 && now < self.earned_until {
            let from = self.claimed_until.max(now);
            self.claimed_until = (from + REST_PER_ENTRY * small_entries).min(self.earned_until);
        }
    }

    /// Whether a batch of this size can earn or claim a rest, or is a sample. Other batches need not be recorded.
    pub(crate) fn is_affected_by(&self, bytes: usize, began: Instant) -> bool {
        bytes >= LARGE_ENTRY_BYTES
            || began < self.earned_until
            || self.shared_at.is_none_or(|at| began >= at + SAMPLE_INTERVAL)
    }

    /// When the latest rest ends or has ended; `None` if large entries have the log to themselves.
    pub(crate) fn rests_until(&self, now: Instant) -> Option<Instant> {
        self.shared_at.is_some_and(|at| now < at + SHARED_FOR).then_some(self.claimed_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rest after one write with a large entry and some small ones, in milliseconds.
    fn rest_ms(took_ms: u64, large: usize, small_entries: usize) -> u128 {
        let (mut share, began) = (FairShare::default(), Instant::default());
        let now = began + Duration::from_millis(took_ms);
        let entries = std::iter::repeat_n((100, 100), small_entries).chain([(large, large)]);
        share.record((began, now), large, entries);
        share.rests_until(now).map_or(0, |until| until.since(now).as_millis())
    }

    #[test]
    fn rest_grows_with_the_small_entries_up_to_their_share() {
        assert_eq!([0, 1, 3, 100].map(|small| rest_ms(20, 3 * FLUSH_BYTES, small)), [0, 10, 30, 40]);
    }

    #[test]
    fn slow_flush_is_not_charged_to_a_modest_entry() {
        assert_eq!(rest_ms(20, 64 << 10, 100), 0);
    }

    #[test]
    fn stalled_disk_earns_a_bounded_rest() {
        assert_eq!(rest_ms(60_000, 1 << 20, 1_000), REST_MAX.as_millis());
    }
}
