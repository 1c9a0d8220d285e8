//! A bounded cache of recently contended keys, shared by all transactions of a client.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::protocol::Timestamp;

/// The maximum number of keys. The key that was contended least recently is evicted first.
const KEYS_MAX: usize = 256;

/// After a conflict or a lock wait on a key, transactions lock that key in their first attempt for this long.
const LOCK_FOR_MS: u64 = 2_000;

/// A read locks a hot key if it has at most this many keys, or twice as many as the key's writers have read. A larger
/// read is probably a report, which would delay the writers for nothing.
const SMALL_READ_KEYS_MAX: usize = 16;

/// The keys that recently conflicted or waited for a lock. It affects only performance, never correctness.
#[derive(Debug, Default)]
pub struct HotKeys {
    keys: BTreeMap<Bytes, HotKey>,
    /// The number of contention reports so far. It serves as a logical clock.
    reports: u64,
}

#[derive(Debug, Default)]
struct HotKey {
    last_report: u64,
    lock_until: Timestamp,
    /// The most keys that a transaction has read before it wrote this one.
    writer_reads_max: usize,
}

impl HotKeys {
    /// Records that a write of `key` waited for a lock, which makes its shard the preferred coordinator.
    pub(super) fn report_contended(&mut self, key: &Bytes) {
        self.report(key);
    }

    /// Records that a read-modify-write of `key` conflicted or waited for a lock, and has read `reads` keys in all.
    pub(super) fn lock_for_a_while(&mut self, key: &Bytes, reads: usize, now: Timestamp) {
        let hot = self.report(key);
        hot.lock_until = now.after(LOCK_FOR_MS);
        hot.writer_reads_max = hot.writer_reads_max.max(reads);
    }

    /// Records that a transaction locked `key` and did not write it.
    pub(super) fn stop_locking(&mut self, key: &Bytes) {
        if let Some(hot) = self.keys.get_mut(key) {
            hot.lock_until = Timestamp::default();
        }
    }

    /// Whether a first attempt locks `key` in a read of `reads` keys.
    pub(super) fn should_lock(&self, key: &Bytes, reads: usize, now: Timestamp) -> bool {
        self.keys.get(key).is_some_and(|hot| {
            now < hot.lock_until && reads <= SMALL_READ_KEYS_MAX.max(2 * hot.writer_reads_max)
        })
    }

    /// A number that is greater for a more recently contended key, or `None` if the key is not known to be contended.
    pub(super) fn recency(&self, key: &Bytes) -> Option<u64> {
        self.keys.get(key).map(|hot| hot.last_report)
    }

    pub(super) fn most_recently_contended<'k>(
        &self,
        keys: impl Iterator<Item = &'k Bytes>,
    ) -> Option<&'k Bytes> {
        keys.filter_map(|key| Some((self.recency(key)?, key))).max().map(|(_, key)| key)
    }

    fn report(&mut self, key: &Bytes) -> &mut HotKey {
        if self.keys.len() == KEYS_MAX && !self.keys.contains_key(key) {
            let oldest = self.keys.values().map(|hot| hot.last_report).min();
            self.keys.retain(|_, hot| Some(hot.last_report) != oldest);
        }
        self.reports += 1;
        // Copy the key, because the caller's `Bytes` may be a slice of a large buffer.
        let hot = self.keys.entry(Bytes::copy_from_slice(key)).or_default();
        hot.last_report = self.reports;
        hot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_contended_key_is_evicted() {
        let key = |number: usize| Bytes::from(number.to_string());
        let mut hot_keys = HotKeys::default();
        for number in (0..KEYS_MAX).chain([0, KEYS_MAX]) {
            hot_keys.report_contended(&key(number));
        }
        assert_eq!(hot_keys.keys.len(), KEYS_MAX);
        assert_eq!(hot_keys.recency(&key(1)), None);
        assert_eq!(hot_keys.most_recently_contended([key(2), key(0), key(1)].iter()), Some(&key(0)));
    }
}
