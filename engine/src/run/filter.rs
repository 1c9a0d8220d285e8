//! A run's Bloom filter, which rules out most absent keys without I/O.
//!
//! It is a blocked Bloom filter with 64-byte lines (Putze, Sanders, Singler: "Cache-, hash- and space-efficient Bloom
//! filters", WEA 2007). One hash selects a line and the bits in it, so a lookup touches a single CPU cache line. With
//! ten bits per key, the false positive rate is about 1%. The hash is seeded with the log's nonce, so a client cannot
//! craft false positives.

use std::ops::Range;

use crate::format::checksum;

/// Bytes of a line.
pub(super) const LINE_BYTES: usize = 64;
const LINE_BITS: u64 = 8 * LINE_BYTES as u64;
/// Filter bits per key.
const KEY_BITS: u64 = 10;
/// How many bits are set for a key; each takes nine bits of a hash.
const PROBES: u32 = 6;
/// The most times that a filter is folded in half if it holds fewer keys than it was sized for.
const FOLDS: u32 = 4;

#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Line([u64; LINE_BYTES / 8]);

/// A Bloom filter; see the module. A filter without lines reports that any key may be present.
pub(super) struct Filter {
    nonce: u64,
    lines: Vec<Line>,
}

/// Maps a hash to one of `lines` lines. Halving `lines` halves the result, which is why folding works.
pub(super) fn line_of(hash: u64, lines: usize) -> usize {
    // Both factors are below 2^32, so the upper half of their product is below `lines`.
    (((hash >> 32) * lines as u64) >> 32) as usize
}

/// Returns the bits that a key sets within its line, each as a word index and a mask.
fn probes(hash: u64) -> impl Iterator<Item = (usize, u64)> {
    let mut bits = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..PROBES).map(move |_| {
        let bit = bits >> 55;
        bits <<= 9;
        ((bit >> 6) as usize, 1 << (bit & 63))
    })
}

/// Like [`Filter::may_hold`], for the hash's line as it is stored.
pub(super) fn line_holds(line: &[u8; LINE_BYTES], hash: u64) -> bool {
    probes(hash).all(|(word, mask)| u64::from_le_bytes(line.as_chunks().0[word]) & mask != 0)
}

fn lines_for(items: u64) -> u64 {
    items.saturating_mul(KEY_BITS).div_ceil(LINE_BITS)
}

impl Filter {
    /// An empty filter for up to `items` keys.
    pub(super) fn new(nonce: u64, items: u64) -> Self {
        let lines =
            lines_for(items.max(1)).next_multiple_of(1 << FOLDS).min(u64::from(u32::MAX) >> FOLDS << FOLDS);
        let lines = usize::try_from(lines).expect("less than 2^32");
        Self { nonce, lines: vec![Line::default(); lines] }
    }

    pub(super) fn add(&mut self, key: &[u8]) {
        self.add_hash(self.hash(key));
    }

    pub(super) fn hash(&self, key: &[u8]) -> u64 {
        checksum(self.nonce, key)
    }

    pub(super) fn add_hash(&mut self, hash: u64) {
        let line = line_of(hash, self.lines.len());
        for (word, mask) in probes(hash) {
            self.lines[line].0[word] |= mask;
        }
    }

    /// Whether the key may have been added. False means that it certainly was not.
    pub(super) fn may_hold(&self, key: &[u8]) -> bool {
        let hash = checksum(self.nonce, key);
        let Some(line) = self.lines.get(line_of(hash, self.lines.len())) else { return true };
        probes(hash).all(|(word, mask)| line.0[word] & mask != 0)
    }

    /// Folds the filter to the size that `items` keys need.
    pub(super) fn shrink(&mut self, items: u64) {
        while self.lines.len().is_multiple_of(2) && lines_for(items.max(1)) <= self.lines.len() as u64 / 2 {
            self.lines = self
                .lines
                .chunks(2)
                .map(|pair| Line(std::array::from_fn(|word| pair[0].0[word] | pair[1].0[word])))
                .collect();
        }
    }

    /// Size in memory and on disk, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.lines.capacity() * LINE_BYTES
    }

    pub(super) fn lines(&self) -> usize {
        self.lines.len()
    }

    /// A part of the filter as written to disk.
    pub(super) fn encode(&self, lines: Range<usize>) -> Vec<u8> {
        self.lines[lines].iter().flat_map(|line| line.0).flat_map(u64::to_le_bytes).collect()
    }

    /// Creates a filter without lines, with capacity for `bytes`. [`Filter::decode`] appends the parts read from disk.
    pub(super) fn empty(nonce: u64, bytes: usize) -> Self {
        Self { nonce, lines: Vec::with_capacity(bytes / LINE_BYTES) }
    }

    /// Appends a part read from disk, if it is valid.
    pub(super) fn decode(&mut self, bytes: &[u8]) -> Option<()> {
        let lines = bytes.len() / LINE_BYTES;
        if !bytes.len().is_multiple_of(LINE_BYTES) || self.lines.len() + lines > self.lines.capacity() {
            return None;
        }
        for bytes in bytes.as_chunks::<LINE_BYTES>().0 {
            let mut line = Line::default();
            for (word, bytes) in line.0.iter_mut().zip(bytes.as_chunks().0) {
                *word = u64::from_le_bytes(*bytes);
            }
            self.lines.push(line);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(from: u32, to: u32) -> impl Iterator<Item = Vec<u8>> {
        (from..to).map(|number| format!("user/{number:010}").into_bytes())
    }

    fn false_positives(filter: &Filter) -> usize {
        keys(1 << 30, (1 << 30) + 100_000).filter(|key| filter.may_hold(key)).count()
    }

    #[test]
    fn false_positive_rate_is_about_one_percent() {
        let mut filter = Filter::new(7, 100_000);
        keys(0, 100_000).for_each(|key| filter.add(&key));
        assert!(keys(0, 100_000).all(|key| filter.may_hold(&key)), "no false negatives");
        assert!(filter.bytes() <= 100_000 * 10 / 8 + 64 * 16, "{}", filter.bytes());
        let passed = false_positives(&filter);
        assert!((300..1_300).contains(&passed), "{passed} of 100,000");
    }

    #[test]
    fn oversized_filter_shrinks_to_fit_its_keys() {
        let mut filter = Filter::new(7, 1_000_000);
        keys(0, 100_000).for_each(|key| filter.add(&key));
        filter.shrink(100_000);
        assert!(filter.bytes() <= 100_000 * 10 / 8 * 2, "{}", filter.bytes());
        assert!(keys(0, 100_000).all(|key| filter.may_hold(&key)));
        assert!(false_positives(&filter) <= 1_300);
        let mut decoded = Filter::empty(7, filter.bytes());
        decoded.decode(&filter.encode(0..100)).unwrap();
        decoded.decode(&filter.encode(100..filter.lines())).unwrap();
        assert!(keys(0, 100_000).all(|key| decoded.may_hold(&key)));
        assert_eq!(false_positives(&decoded), false_positives(&filter));
    }

    #[test]
    fn filter_decoding_accepts_only_multiples_of_the_cache_line_size() {
        for length in 0..200 {
            let mut filter = Filter::empty(1, 1024);
            assert!(filter.may_hold(b"key"), "an empty filter rules out nothing");
            let decoded = filter.decode(&vec![0; length]);
            assert_eq!(decoded.is_some(), length % LINE_BYTES == 0);
            assert_eq!(filter.may_hold(b"key"), length == 0 || decoded.is_none());
        }
    }
}
