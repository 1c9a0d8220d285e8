//! Finds the keys that receive far more of one core's requests than the others, in a random sample of those requests.
//!
//! The sampled keys are counted with the algorithm of Misra and Gries ("Finding repeated elements", 1982), which never
//! overestimates a count. Under uniform load some keys are sampled more often by chance, so a key is reported only if
//! chance cannot explain its count.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::ordering::SortCold as _;
use krita_proto::v1;
use krita_runtime::Instant;

use super::KEY_BYTES_KEPT;

/// On average, one request in this many is sampled.
pub(super) const SAMPLING_INTERVAL: u32 = 16;

/// The maximum number of keys that are counted, and the maximum number that are reported.
const COUNTERS_MAX: usize = 512;
const REPORTED_MAX: usize = 16;

/// The length of the window in which samples are counted together.
const WINDOW: Duration = Duration::from_secs(10);

/// After this long without a sampled request, no key is reported as hot.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// The minimum period over which a request rate is computed.
const DURATION_MIN: Duration = Duration::from_secs(1);

/// The minimum number of samples of a hot key. Fewer are not statistically significant.
const SAMPLES_MIN: u32 = 5;

/// A key that gets this share of a core's requests is hot, even if the remaining requests go to a few keys that are
/// equally busy.
const DOMINANT_SHARE: f64 = 0.2;

/// Chooses the requests to sample. The gaps between samples are random. With a fixed gap, a client that cycles through
/// its keys would have only some of them sampled, and their rates would be overestimated.
#[derive(Default)]
pub(super) struct RequestSampler {
    skip: Cell<u32>,
    random: Cell<u32>,
}

impl RequestSampler {
    /// Whether the next request is sampled.
    #[inline]
    pub(super) fn sample_next(&self) -> bool {
        let skip = self.skip.get().checked_sub(1);
        self.skip.set(skip.unwrap_or_else(|| self.random_gap()));
        skip.is_none()
    }

    /// Uses the linear congruential generator of Numerical Recipes.
    #[cold]
    fn random_gap(&self) -> u32 {
        self.random.set(self.random.get().wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
        (self.random.get() >> 16) % (2 * SAMPLING_INTERVAL - 1)
    }
}

/// The key counts of the current window, and the hot keys of the previous window.
#[derive(Default)]
pub(super) struct HotKeys {
    window: Window,
    previous: Vec<v1::HotKey>,
    last_sample: Option<Instant>,
}

#[derive(Default)]
struct Window {
    began: Instant,
    samples: u32,
    /// The sample count of each key; at most [`COUNTERS_MAX`] entries.
    counts: BTreeMap<Bytes, u32>,
    /// True if more distinct keys were sampled than there are counters.
    has_overflowed: bool,
}

impl HotKeys {
    /// Counts a key of a sampled request.
    pub(super) fn record(&mut self, now: Instant, key: &[u8]) {
        let is_idle = self.is_idle(now);
        if is_idle || now.since(self.window.began) >= WINDOW {
            self.previous = if is_idle { Vec::new() } else { self.window.hot_keys(now) };
            self.window = Window { began: now, ..Window::default() };
        }
        self.last_sample = Some(now);
        self.window.count(&key[..key.len().min(KEY_BYTES_KEPT)]);
    }

    /// The hot keys, the most requested first.
    pub(super) fn report(&self, now: Instant) -> Vec<v1::HotKey> {
        if self.is_idle(now) {
            return Vec::new();
        }
        let mut hot = self.window.hot_keys(now);
        // A window that has just begun has few samples, so the result of the previous window is used too.
        if now.since(self.window.began) < WINDOW / 2 {
            hot.retain(|young| self.previous.iter().all(|known| known.key != young.key));
            hot.extend(self.previous.iter().cloned());
        }
        hottest(hot)
    }

    fn is_idle(&self, now: Instant) -> bool {
        self.last_sample.is_none_or(|at| now.since(at) >= IDLE_AFTER)
    }
}

impl Window {
    fn count(&mut self, key: &[u8]) {
        self.samples += 1;
        if let Some(count) = self.counts.get_mut(key) {
            *count += 1;
        } else if self.counts.len() < COUNTERS_MAX {
            self.counts.insert(Bytes::copy_from_slice(key), 1);
        } else {
            self.has_overflowed = true;
            self.counts.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    fn hot_keys(&self, now: Instant) -> Vec<v1::HotKey> {
        let seconds = now.since(self.began).max(DURATION_MIN).as_secs_f64();
        let hot = self.counts.iter().filter(|(_, count)| self.is_hot(**count)).map(|(key, count)| {
            let per_second = (f64::from(*count) * f64::from(SAMPLING_INTERVAL) / seconds).round() as u64;
            v1::HotKey { key: key.clone(), per_second }
        });
        hottest(hot.collect())
    }

    /// Whether a key with this many samples is hot. A count is roughly Poisson distributed, so its standard deviation
    /// is its square root.
    fn is_hot(&self, count: u32) -> bool {
        let others = if self.has_overflowed { COUNTERS_MAX } else { self.counts.len() - 1 };
        // This estimate is never below the true mean, because it ignores the keys that were never sampled.
        let mean_of_others = f64::from(self.samples - count) / others.max(1) as f64;
        let samples = f64::from(count);
        let stands_out = samples >= 2.0 * mean_of_others + 5.0 * mean_of_others.sqrt() + 2.0;
        let dominates = samples - 3.0 * samples.sqrt() >= DOMINANT_SHARE * f64::from(self.samples);
        count >= SAMPLES_MIN && (stands_out || dominates)
    }
}

fn hottest(mut keys: Vec<v1::HotKey>) -> Vec<v1::HotKey> {
    keys.sort_cold_by_key(|hot| std::cmp::Reverse(hot.per_second));
    keys.truncate(REPORTED_MAX);
    keys
}

#[cfg(test)]
mod tests {
    use twox_hash::XxHash3_64;

    use super::*;

    fn at(milliseconds: u64) -> Instant {
        Instant::from_nanoseconds(milliseconds * 1_000_000)
    }

    fn random(request: u64) -> u64 {
        XxHash3_64::oneshot(&request.to_le_bytes())
    }

    /// Sends requests for 14 s. Returns one report per second, which lists the hot keys with their rates.
    fn reports(per_second: u64, key_of: impl Fn(u64) -> u64) -> Vec<Vec<(u64, u64)>> {
        let (sampler, mut hot_keys) = (RequestSampler::default(), HotKeys::default());
        let after_second = |second: u64| {
            let requests = second * per_second..(second + 1) * per_second;
            for request in requests.filter(|_| sampler.sample_next()) {
                hot_keys.record(at(request * 1_000 / per_second), &key_of(request).to_le_bytes());
            }
            let hot = hot_keys.report(at((second + 1) * 1_000)).into_iter();
            hot.map(|hot| (u64::from_le_bytes(hot.key[..].try_into().unwrap()), hot.per_second)).collect()
        };
        (0..14).map(after_second).collect()
    }

    #[test]
    fn uniform_load_has_no_hot_key() {
        for per_second in [10, 300, 20_000] {
            for keys in [8, 16, 100, 512, 600, 4_096, 1_000_000] {
                let at_random = reports(per_second, |request| random(request) % keys).concat();
                let in_turn = reports(per_second, |request| request % keys).concat();
                assert_eq!([at_random, in_turn].concat(), [], "{keys} keys, {per_second} requests/s");
            }
        }
    }

    #[test]
    fn a_hot_key_is_found_with_its_rate() {
        for (per_second, percent, keys) in
            [(100, 100, 1), (500, 30, 1_000), (20_000, 2, 1_000_000), (5_000, 50, 10)]
        {
            let key_of =
                |request| if random(request) % 100 < percent { 0 } else { 1 + random(!request) % keys };
            let expected = per_second * percent / 100;
            for report in &reports(per_second, key_of)[7..] {
                let [(0, rate)] = report[..] else { panic!("{percent} % of {per_second}/s: {report:?}") };
                assert!(rate.abs_diff(expected) <= expected / 3, "{rate} instead of {expected}");
            }
        }
    }

    #[test]
    fn two_keys_that_share_the_load_are_both_hot() {
        assert_eq!(reports(2_000, |request| request % 2)[5].len(), 2);
    }

    #[test]
    fn a_key_is_no_longer_hot_when_the_requests_stop() {
        let mut hot_keys = HotKeys::default();
        (0..100).for_each(|milliseconds| hot_keys.record(at(milliseconds), b"hot"));
        assert_eq!([hot_keys.report(at(1_000)).len(), hot_keys.report(at(6_000)).len()], [1, 0]);
        hot_keys.record(at(7_000), b"other");
        assert_eq!(hot_keys.report(at(7_000)), []);
    }
}
