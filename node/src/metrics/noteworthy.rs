//! What deserves a look: the last requests that took long, and the keys that are asked for most.
//!
//! Hot keys are found in a sample, by the counters of Metwally, Agrawal and El Abbadi ("Efficient computation of
//! frequent and top-k elements in data streams", 2005): a key that is not counted yet takes the place of the least one
//! and its count, so that a frequent key is never missed, and a count is at most too high by the least.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::Instant;

use super::operation_label;
use crate::operation::OperationKind;

/// A request that took this long is kept, the last so many of them.
const SLOW: Duration = Duration::from_millis(100);
const SLOW_KEPT: usize = 32;

/// One request in so many is looked at for hot keys.
const SAMPLED: u32 = 16;

/// Keys that are counted, and keys that are told of.
const COUNTED_MAX: usize = 128;
const TOLD_MAX: usize = 16;

/// How long is counted before it begins anew.
const WINDOW: Duration = Duration::from_secs(10);

/// A frame that is longer is not kept while its request is worked on.
const FRAME_BYTES_KEPT: usize = 1024;

/// No more of a key is kept.
pub(crate) const KEY_BYTES_KEPT: usize = 128;

/// A request that has been answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slow {
    pub(super) operation: OperationKind,
    pub(super) took: Duration,
    pub(super) at: Instant,
    /// The error's number; 0: none.
    pub(super) error: u32,
    pub(super) stages: v1::Stages,
}

/// What was asked, should its key be wanted in the end.
pub(super) enum Asked {
    /// A small frame, which costs nothing to keep.
    Frame(OperationKind, Bytes),
    /// The key of a large one.
    Key(Option<Bytes>),
}

impl Asked {
    pub(super) fn new(kind: OperationKind, body: &Bytes) -> Self {
        match body.len() <= FRAME_BYTES_KEPT {
            true => Self::Frame(kind, body.clone()),
            false => Self::Key(key_of(kind, body)),
        }
    }

    fn key(self) -> Option<Bytes> {
        match self {
            Self::Frame(kind, body) => key_of(kind, &body),
            Self::Key(key) => key,
        }
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Noteworthy {
    slow: VecDeque<(Slow, Bytes)>,
    requests: u32,
    /// Of the window that runs, and since when it does.
    counts: BTreeMap<Bytes, u32>,
    since: Instant,
    /// Of the window before it: keys with their rates.
    told: Vec<(Bytes, u64)>,
}

impl Noteworthy {
    /// A request has ended.
    pub(super) fn ended(&mut self, request: Slow, asked: Asked) {
        self.requests = self.requests.wrapping_add(1);
        let (is_slow, is_sampled) = (request.took >= SLOW, self.requests.is_multiple_of(SAMPLED));
        if !is_slow && !is_sampled {
            return;
        }
        let key = asked.key();
        if is_slow {
            if self.slow.len() == SLOW_KEPT {
                self.slow.pop_front();
            }
            self.slow.push_back((request, key.clone().unwrap_or_default()));
        }
        if let Some(key) = key.filter(|_| is_sampled) {
            self.turn(request.at);
            self.count(key);
        }
    }

    fn count(&mut self, key: Bytes) {
        if let Some(count) = self.counts.get_mut(&key) {
            *count += 1;
            return;
        }
        let mut taken_over = 0;
        if self.counts.len() == COUNTED_MAX {
            let least = self.counts.iter().min_by_key(|(_, count)| **count);
            let (least, count) = least.map(|(key, count)| (key.clone(), *count)).expect("it is full");
            self.counts.remove(&least);
            taken_over = count;
        }
        self.counts.insert(key, taken_over + 1);
    }

    /// Begins a new window if it is time to.
    fn turn(&mut self, now: Instant) {
        let lasted = now.since(self.since);
        if lasted >= WINDOW {
            self.told = rates(&self.counts, lasted);
            self.counts.clear();
            self.since = now;
        }
    }

    /// What there is to tell.
    pub(super) fn to_wire(&self, now: Instant) -> (Vec<v1::SlowRequest>, Vec<v1::HotKey>) {
        let microseconds = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let slow = self.slow.iter().map(|(slow, key)| v1::SlowRequest {
            operation: operation_label(slow.operation).to_owned(),
            key: key.clone(),
            took_us: microseconds(slow.took),
            ago_ms: microseconds(now.since(slow.at)) / 1000,
            error: slow.error,
            stages: Some(slow.stages),
        });
        let lasted = now.since(self.since);
        // A window that has just begun says little, and one that nothing ended is over.
        let hot = match lasted {
            _ if lasted >= 2 * WINDOW => Vec::new(),
            _ if lasted >= WINDOW / 4 => rates(&self.counts, lasted),
            _ => self.told.clone(),
        };
        let hot = hot.into_iter().map(|(key, per_second)| v1::HotKey { key, per_second });
        (slow.collect(), hot.collect())
    }
}

fn rates(counts: &BTreeMap<Bytes, u32>, lasted: Duration) -> Vec<(Bytes, u64)> {
    let per_second = |count: u32| (f64::from(count * SAMPLED) / lasted.as_secs_f64()).round() as u64;
    let mut rates: Vec<(Bytes, u64)> =
        counts.iter().map(|(key, count)| (key.clone(), per_second(*count))).collect();
    rates.sort_unstable_by(|(a, one), (b, other)| other.cmp(one).then_with(|| a.cmp(b)));
    rates.truncate(TOLD_MAX);
    rates
}

/// The first key of a request, a copy of its own: the frame is large.
fn key_of(kind: OperationKind, body: &Bytes) -> Option<Bytes> {
    let key = kind.decode_key(body).ok()??;
    Some(Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_KEPT)]))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn get(key: &str) -> Asked {
        let get = v1::Get { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
        Asked::new(OperationKind::Get, &get.encode_to_vec().into())
    }

    fn at(milliseconds: u64, took_ms: u64) -> Slow {
        let at = Instant::from_nanoseconds(milliseconds * 1_000_000);
        Slow {
            operation: OperationKind::Get,
            took: Duration::from_millis(took_ms),
            at,
            error: 0,
            stages: v1::Stages::default(),
        }
    }

    #[test]
    fn the_last_slow_requests_are_kept() {
        let mut noteworthy = Noteworthy::default();
        for number in 0..100 {
            noteworthy.ended(at(number, 99 + number % 2), get(&format!("key-{number}")));
        }
        let (slow, _) = noteworthy.to_wire(Instant::from_nanoseconds(1_099_000_000));
        assert_eq!(slow.len(), SLOW_KEPT);
        let last = slow.last().expect("there are some");
        assert_eq!((&last.key[..], last.took_us, last.ago_ms), (&b"key-99"[..], 100_000, 1_000));
    }

    #[test]
    fn a_hot_key_is_found_among_many() {
        let mut noteworthy = Noteworthy::default();
        for number in 0..160_000_u64 {
            // One in five asks for the same key; the order has nothing to do with the sampling.
            let is_hot = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32 & 0xff < 51;
            let key = if is_hot { "hot".to_owned() } else { format!("key-{number}") };
            noteworthy.ended(at(number / 20, 1), get(&key));
        }
        let (slow, hot) = noteworthy.to_wire(Instant::from_nanoseconds(8_000_000_000));
        assert!(slow.is_empty());
        assert_eq!(&hot[0].key[..], b"hot");
        assert!((3_000..=5_000).contains(&hot[0].per_second), "20,000 a second: {:?}", hot[0]);
        assert_eq!(noteworthy.to_wire(Instant::from_nanoseconds(90_000_000_000)).1, [], "that is over");
    }
}
