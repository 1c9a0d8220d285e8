//! Samples of a shard's keys, from which its leader estimates how bytes and requests are distributed over positions
//! and hash tags. Plain data.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_node_metadata::planner::statistics::BYTE_SAMPLES_MAX;
use krita_proto::ordering::SortCold as _;
use krita_proto::placement::{KeyPlacement, through_hash_tag};
use krita_proto::v1;

/// The most tags that a shard reports for one limit.
const TAGS_MAX: usize = 4;

/// A tag needs this many samples to be reported. With fewer, its share could be noise.
const TAG_SAMPLES_MIN: u64 = 8;

/// The initial distance between two samples, in bytes. It is odd, so that it rarely matches a period of the keys.
const FIRST_STRIDE: u64 = 7;

/// What a sample keeps of a key.
#[derive(Clone, Debug)]
pub struct SampledKey {
    whole_key_position: u64,
    /// The key up to the end of its hash tag, if it has one.
    prefix: Option<Bytes>,
}

/// Picks keys at equal distances of bytes, so that each sample stands for the same number of bytes.
#[derive(Debug)]
pub struct ByteSampler {
    /// Sample `n`, from 1, is the key that contains byte `n * stride`. There are fewer than [`BYTE_SAMPLES_MAX`].
    samples: Vec<SampledKey>,
    stride: u64,
    bytes: u64,
}

impl SampledKey {
    pub fn of(key: &[u8]) -> Self {
        let prefix = through_hash_tag(key).map(Bytes::copy_from_slice);
        Self { whole_key_position: KeyPlacement::WholeKey.position(key), prefix }
    }

    pub fn position(&self, placement: KeyPlacement) -> u64 {
        let prefix = self.prefix.as_ref().filter(|_| placement.uses_tags());
        prefix.map_or(self.whole_key_position, |prefix| placement.position(prefix))
    }
}

/// Divides `total` evenly among the samples, and returns the hash tags that get more than `limit`, largest first: a key
/// prefix and the amount of each.
pub(crate) fn largest_tags<'a>(
    samples: impl ExactSizeIterator<Item = &'a SampledKey>,
    total: u64,
    limit: u64,
) -> Vec<(Bytes, u64)> {
    if total <= limit {
        return Vec::new();
    }
    let (count, mut tags) = (samples.len() as u64, BTreeMap::new());
    for prefix in samples.filter_map(|sample| sample.prefix.as_ref()) {
        tags.entry(KeyPlacement::HashTag.position(prefix)).or_insert((prefix, 0_u64)).1 += 1;
    }
    let frequent = tags.into_values().filter(|(_, samples)| *samples >= TAG_SAMPLES_MIN);
    let amounts = frequent.map(|(prefix, samples)| (prefix.clone(), total.saturating_mul(samples) / count));
    let mut large: Vec<(Bytes, u64)> = amounts.filter(|(_, amount)| *amount > limit).collect();
    large.sort_cold_by_key(|(_, amount)| std::cmp::Reverse(*amount));
    large.truncate(TAGS_MAX);
    large
}

impl Default for ByteSampler {
    fn default() -> Self {
        Self { samples: Vec::new(), stride: FIRST_STRIDE, bytes: 0 }
    }
}

impl ByteSampler {
    /// Adds a key that takes `bytes` together with its value.
    pub fn add(&mut self, key: &[u8], bytes: u64) {
        self.bytes += bytes;
        while (self.samples.len() as u64 + 1) * self.stride <= self.bytes {
            self.samples.push(SampledKey::of(key));
            if self.samples.len() == BYTE_SAMPLES_MAX {
                self.samples = self.samples.drain(..).skip(1).step_by(2).collect();
                self.stride *= 2;
            }
        }
    }

    /// The hash tags that are larger than `bytes_max`: a key prefix and the estimated size of each.
    pub(crate) fn large_tags(&self, bytes_max: u64) -> Vec<(Bytes, u64)> {
        largest_tags(self.samples.iter(), self.bytes, bytes_max)
    }

    /// The sample for the planner.
    pub fn to_wire(&self) -> v1::ByteSample {
        let has_tags = self.samples.iter().any(|sample| sample.prefix.is_some());
        let samples = self.samples.iter().filter(|_| has_tags);
        v1::ByteSample { positions: samples.map(|sample| sample.position(KeyPlacement::HashTag)).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampler(groups: &[(&str, u64, u64)]) -> ByteSampler {
        let mut sampler = ByteSampler::default();
        for (prefix, keys, bytes) in groups {
            (0..*keys).for_each(|number| sampler.add(format!("{prefix}{number}").as_bytes(), *bytes));
        }
        sampler
    }

    #[test]
    fn tag_is_weighed_by_its_bytes_across_all_prefixes() {
        let sampler = sampler(&[("a/{big}/", 10, 30_000), ("b/{many}/", 2_000, 50), ("c/{big}", 3, 100_000)]);
        let [(prefix, bytes)] = &sampler.large_tags(200_000)[..] else {
            panic!("only one tag is that large")
        };
        assert_eq!(prefix, "a/{big}");
        assert!((590_000..=610_000).contains(bytes), "{bytes}");
        assert!(sampler.large_tags(650_000).is_empty());
        assert!((BYTE_SAMPLES_MAX / 2..BYTE_SAMPLES_MAX).contains(&sampler.to_wire().positions.len()));
    }

    #[test]
    fn keys_without_tags_count_as_evenly_spread() {
        let sampler = sampler(&[("k", 1_000, 100)]);
        assert!(sampler.to_wire().positions.is_empty() && sampler.large_tags(1).is_empty());
    }
}
