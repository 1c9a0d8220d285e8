//! Key distributions: uniform, zipfian, latest and hot-shard.
//!
//! The zipfian generator is that of Gray et al. ("Quickly generating billion-record synthetic databases", SIGMOD 1994),
//! with YCSB's constant of 0.99 (Cooper et al., SoCC 2010). Popular keys are scattered over the key space, so that they
//! do not share a shard.

use std::rc::Rc;

use clap::ValueEnum;
use krita_proto::placement::KeyPlacement;

use crate::values::{Random, Shape, mixed};

/// YCSB's skew parameter for the zipfian distribution.
const THETA: f64 = 0.99;

/// The share of operations that the hot-shard distribution sends to the hot shard.
const HOT_PERCENT: u64 = 90;

/// The hot-shard distribution sends most operations to the shard that owns this slice.
const HOT_SLICE: u32 = 1;

/// How keys are chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few keys, spread over all shards, get most operations.
    Zipfian,
    /// Recently inserted keys get most operations.
    Latest,
    /// One shard gets 90 % of the operations.
    HotShard,
}

/// A zipfian generator. Its constants are precomputed, because they need a sum over all keys.
#[derive(Clone, Copy, Debug)]
pub struct Zipf {
    count: u64,
    zeta_of_count: f64,
    alpha: f64,
    eta: f64,
}

impl Zipf {
    /// Creates a generator of ranks in `0..count`. Rank 0 is the most popular.
    pub fn new(count: u64) -> Self {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum::<f64>();
        let zeta_of_count = zeta(count);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - THETA)) / (1.0 - zeta(2) / zeta_of_count);
        Self { count, zeta_of_count, alpha: 1.0 / (1.0 - THETA), eta }
    }

    /// Draws a rank.
    pub fn rank(&self, random: &mut Random) -> u64 {
        let unit = random.unit();
        let scaled = unit * self.zeta_of_count;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5f64.powf(THETA) {
            return 1.min(self.count - 1);
        }
        let rank = self.count as f64 * (self.eta * unit - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.count - 1)
    }
}

/// The keys that one thread owns: every `threads`-th key number. No other thread writes them, so the thread knows their
/// latest values. A key's *position* is its index among the thread's keys.
#[derive(Clone, Debug)]
pub struct Keys {
    distribution: Distribution,
    thread: u64,
    threads: u64,
    /// The number of keys that the thread owns. Inserts increase it.
    count: u64,
    zipf: Zipf,
    hot: Rc<[u64]>,
}

impl Keys {
    /// Returns one thread's share of `keys` keys. `slices` is the cluster's number of slices.
    pub fn new(
        distribution: Distribution,
        keys: u64,
        thread: u64,
        threads: u64,
        shape: &Shape,
        slices: u32,
    ) -> Self {
        let count = (keys.saturating_sub(thread)).div_ceil(threads).max(1);
        let own = |position: u64| position * threads + thread;
        let hot: Rc<[u64]> = match distribution {
            Distribution::HotShard => {
                let is_hot = |position: &u64| {
                    KeyPlacement::HashTag.slice_of(&shape.key(own(*position)), slices) == HOT_SLICE
                };
                (0..count).filter(is_hot).collect()
            }
            Distribution::Uniform | Distribution::Zipfian | Distribution::Latest => Rc::new([]),
        };
        let zipf = match distribution {
            Distribution::Zipfian | Distribution::Latest => Zipf::new(count),
            Distribution::Uniform | Distribution::HotShard => Zipf::new(2),
        };
        Self { distribution, thread, threads, count, zipf, hot }
    }

    /// How many keys this thread has.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the number of the key at a position.
    pub fn number(&self, position: u64) -> u64 {
        position * self.threads + self.thread
    }

    /// Returns the position of a key, or `None` if another thread owns it.
    pub fn position(&self, number: u64) -> Option<u64> {
        (number % self.threads == self.thread).then_some(number / self.threads)
    }

    /// Draws the position of the next operation's key.
    pub fn pick(&self, random: &mut Random) -> u64 {
        match self.distribution {
            Distribution::Uniform => random.below(self.count),
            Distribution::Zipfian => mixed(self.zipf.rank(random)) % self.count,
            Distribution::Latest => self.count - 1 - self.zipf.rank(random).min(self.count - 1),
            Distribution::HotShard if !self.hot.is_empty() && random.below(100) < HOT_PERCENT => {
                let at = random.below(self.hot.len() as u64);
                self.hot[usize::try_from(at).unwrap_or(0)]
            }
            Distribution::HotShard => random.below(self.count),
        }
    }

    /// Adds a key, and returns its position.
    pub fn add(&mut self) -> u64 {
        self.count += 1;
        self.count - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape() -> Shape {
        Shape { keys: "14".parse().unwrap(), values: "16".parse().unwrap() }
    }

    fn picks(distribution: Distribution, count: u64) -> Vec<u64> {
        let keys = Keys::new(distribution, count, 0, 1, &shape(), 64);
        let mut random = Random::new(5);
        let mut times = vec![0; usize::try_from(count).unwrap()];
        for _ in 0..100_000 {
            times[usize::try_from(keys.pick(&mut random)).unwrap()] += 1;
        }
        times
    }

    #[test]
    fn each_key_distribution_picks_keys_with_the_expected_skew() {
        let uniform = picks(Distribution::Uniform, 1_000);
        assert!(uniform.iter().all(|times| (40..220).contains(times)), "{uniform:?}");
        let mut zipfian = picks(Distribution::Zipfian, 1_000);
        zipfian.sort_unstable_by(|a, b| b.cmp(a));
        // The most popular of 1,000 ranks gets 1 / zeta(1,000) of the picks, which is 12.9 %.
        assert!((12_000..16_500).contains(&zipfian[0]), "{}", zipfian[0]);
        let latest = picks(Distribution::Latest, 1_000);
        assert!(latest[999] > 10_000 && latest[..500].iter().sum::<u64>() < 15_000);
        let hot = picks(Distribution::HotShard, 10_000);
        let on_hot: u64 = (0..10_000)
            .filter(|number| KeyPlacement::HashTag.slice_of(&shape().key(*number), 64) == HOT_SLICE)
            .map(|number| hot[usize::try_from(number).unwrap()])
            .sum();
        assert!((88_000..93_000).contains(&on_hot), "{on_hot}");
    }

    #[test]
    fn each_key_belongs_to_exactly_one_thread() {
        let mut all: Vec<u64> = Vec::new();
        for thread in 0..3 {
            let keys = Keys::new(Distribution::Uniform, 100, thread, 3, &shape(), 64);
            for position in 0..keys.count() {
                let number = keys.number(position);
                assert_eq!(keys.position(number), Some(position));
                all.push(number);
            }
        }
        all.sort_unstable();
        assert_eq!(all, (0..100).collect::<Vec<u64>>());
    }
}
