//! Decides when a core extends the recording of a range's previous values. The hub owns it, and it does no I/O.
//!
//! A tail may cover many more keys than the watchers that need previous values, so its reads do not extend those
//! recordings. The watchers' own polls do, once in a while.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_proto::routing::value_checksum;
use krita_runtime::Instant;

use super::range::WatchRange;

/// Much shorter than the time for which a recording outlasts its last extension.
const INTERVAL: Duration = Duration::from_secs(60);

/// The most ranges that are remembered. Forgetting one only causes an early extension.
const RANGES_MAX: usize = 16 * 1_024;

/// When each range was last extended, by two checksums of its bounds.
#[derive(Default)]
pub(super) struct Extensions(BTreeMap<[u32; 2], Instant>);

impl Extensions {
    /// Returns whether the range is due, and if so, counts it as extended now.
    pub(super) fn begin(&mut self, range: &WatchRange, now: Instant) -> bool {
        let key = key_of(range);
        if self.0.get(&key).is_some_and(|at| now.since(*at) < INTERVAL) {
            return false;
        }
        if self.0.len() >= RANGES_MAX {
            self.0.clear();
        }
        self.0.insert(key, now);
        true
    }

    /// Makes the range due again.
    pub(super) fn failed(&mut self, range: &WatchRange) {
        self.0.remove(&key_of(range));
    }
}

fn key_of(WatchRange { start, end }: &WatchRange) -> [u32; 2] {
    [value_checksum(start, end), value_checksum(end, start)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::watch::range::tests::prefix;

    #[test]
    fn range_is_extended_once_per_interval_and_after_a_failure() {
        let (mut extensions, start) = (Extensions::default(), Instant::default());
        let mut begin = |range, after| extensions.begin(&prefix(range), start + after);
        assert!(begin("a", Duration::ZERO) && begin("b", Duration::ZERO));
        assert!(!begin("a", INTERVAL / 2) && begin("a", INTERVAL));
        extensions.failed(&prefix("a"));
        assert!(extensions.begin(&prefix("a"), start + INTERVAL));
    }
}
