//! A sample of a run's keys, weighted by their bytes, from which the index estimates how much of the run is live.
//!
//! Writes do not look up what they replace, so a run does not know which of its values newer layers hide. Its sample
//! is stratified: the run's keys and values are laid end to end and divided into equal strata, and each stratum
//! contributes the key at a random byte. A value that fills a tenth of the run thus has a tenth of the points.
//!
//! Samples are not stored. A run gets its sample while it is written, or from [`RunFile::read_sample`] after a restart.

use bytes::Bytes;
use krita_runtime::TaskClass;

use super::RunFile;
use super::block::{BlockCursor, Malformed};
use crate::borrowed::EntryRef;
use crate::error::ReadError;

/// The exclusive upper limit on a sample's points. A sample has at least half this many, unless its run is small.
const POINTS_MAX: usize = 512;

/// The minimum size of a stratum. It keeps the sample of a small run small.
const STRATUM_BYTES_MIN: u64 = 1 << 10;

/// How many blocks of a run are read at most to sample it.
const BLOCKS_READ_MAX: u32 = 2_048;

/// The files of a run share its points and its blocks to read, but each gets at least these.
const FILE_POINTS_MIN: usize = 32;
const FILE_BLOCKS_MIN: u32 = 32;

/// The sample of one file.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    /// The total bytes of the run's keys and values.
    bytes: u64,
    points: u64,
    /// The sampled keys not known to be shadowed by a newer run, each with the number of sample points on it.
    live: Vec<(Box<[u8]>, u64)>,
    /// True once the sampled keys have been looked up in all newer runs that existed when the sample was set.
    is_checked: bool,
}

/// Builds a [`Sample`] from entries in key order.
pub(crate) struct Sampler {
    bytes: u64,
    stratum_bytes: u64,
    /// An even number.
    points_max: usize,
    /// The sampled key of each stratum so far.
    points: Vec<Bytes>,
    /// The offset of the next stratum's point.
    next_point: u64,
    random: u64,
}

impl Sampler {
    /// A sampler for one file of a run that has about this many.
    pub(crate) fn new(files: usize) -> Self {
        let points_max = (POINTS_MAX / files).max(FILE_POINTS_MIN).next_multiple_of(2);
        let next_point = STRATUM_BYTES_MIN / 2;
        Self {
            bytes: 0,
            stratum_bytes: STRATUM_BYTES_MIN,
            points_max,
            points: Vec::new(),
            next_point,
            random: 0,
        }
    }

    /// Adds the next entry of the run.
    #[inline]
    pub(crate) fn add(&mut self, key: &[u8], entry: EntryRef<'_>) {
        if let EntryRef::Put(slot) = entry {
            self.bytes += key.len() as u64 + slot.content_bytes();
            if self.next_point < self.bytes {
                self.add_points(Bytes::copy_from_slice(key));
            }
        }
    }

    /// The sample, which has yet to be checked against newer runs.
    pub(crate) fn finish(self) -> Sample {
        let keys = self.points.chunk_by(|one, other| one == other);
        let live = keys.map(|points| (Box::from(&points[0][..]), points.len() as u64)).collect();
        Sample { bytes: self.bytes, points: self.points.len() as u64, live, is_checked: false }
    }

    fn add_points(&mut self, key: Bytes) {
        while self.next_point < self.bytes {
            self.points.push(key.clone());
            if self.points.len() == self.points_max {
                let points = std::mem::take(&mut self.points);
                self.points = points.chunks(2).map(|pair| pair[self.below(2) as usize].clone()).collect();
                self.stratum_bytes *= 2;
            }
            self.next_point = self.points.len() as u64 * self.stratum_bytes + self.below(self.stratum_bytes);
        }
    }

    /// Returns a pseudo-random number below `bound`, from Knuth's linear congruential generator for MMIX.
    fn below(&mut self, bound: u64) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((u128::from(self.random) * u128::from(bound)) >> 64) as u64
    }
}

impl Sample {
    /// Estimates the bytes of the live keys and values. A key is live unless a newer run hides it or `is_hidden`
    /// returns true for it.
    fn live_bytes(&self, is_hidden: impl Fn(&[u8]) -> bool) -> u64 {
        let live: u64 = self.live.iter().filter(|(key, _)| !is_hidden(key)).map(|(_, points)| points).sum();
        let bytes = (u128::from(self.bytes) * u128::from(live)).checked_div(u128::from(self.points));
        bytes.map_or(self.bytes, |bytes| bytes as u64)
    }
}

impl RunFile {
    /// Gives the run the sample that was taken while it was written.
    pub(crate) fn set_sample(&self, sample: Sample) {
        self.sample.replace(Some(sample));
    }

    /// Records that the sample accounts for all newer runs.
    pub(crate) fn set_sample_checked(&self) {
        if let Some(sample) = self.sample.borrow_mut().as_mut() {
            sample.is_checked = true;
        }
    }

    pub(crate) fn has_checked_sample(&self) -> bool {
        self.sample.borrow().as_ref().is_some_and(|sample| sample.is_checked)
    }

    /// Removes the sampled keys that a newer run hides.
    pub(crate) fn hide_sampled(&self, is_hidden: impl Fn(&[u8]) -> bool) {
        if let Some(sample) = self.sample.borrow_mut().as_mut() {
            sample.live.retain(|(key, _)| !is_hidden(key));
        }
    }

    /// The estimated bytes of the live keys and values; `None` without a checked sample. `is_hidden` returns whether
    /// a memtable has a key.
    pub(crate) fn live_bytes(&self, is_hidden: impl Fn(&[u8]) -> bool) -> Option<u64> {
        let sample = self.sample.borrow();
        sample.as_ref().filter(|sample| sample.is_checked).map(|sample| sample.live_bytes(is_hidden))
    }

    /// The part of the file's length that newer runs are known to hide.
    pub(crate) fn hidden_bytes(&self) -> u64 {
        self.sample.borrow().as_ref().map_or(0, |sample| {
            let live: u64 = sample.live.iter().map(|(_, points)| points).sum();
            self.record.length * (sample.points - live) / sample.points.max(1)
        })
    }

    /// The bytes of all keys and values, hidden or not. Without a sample, this includes the file's overhead.
    pub(crate) fn data_bytes(&self) -> u64 {
        let stored = || self.footer.plain_bytes + self.segments.values().sum::<u64>();
        self.sample.borrow().as_ref().map_or_else(stored, |sample| sample.bytes)
    }

    /// Returns the sampled keys that may be live. If the run has no sample, takes one from disk, bypassing the block
    /// cache. An unreadable run counts as entirely live, and only scrubbing reports it. The run has `files` files.
    pub(crate) async fn sampled_keys(&self, files: usize) -> Vec<Box<[u8]>> {
        if self.sample.borrow().is_none() {
            let unreadable = |_| Sample { bytes: self.data_bytes(), ..Sampler::new(1).finish() };
            self.set_sample(self.read_sample(files).await.unwrap_or_else(unreadable));
        }
        self.sample.borrow().iter().flat_map(|sample| &sample.live).map(|(key, _)| key.clone()).collect()
    }

    /// Samples evenly spaced blocks.
    async fn read_sample(&self, files: usize) -> Result<Sample, ReadError> {
        let (mut sampler, mut read_bytes, mut log_bytes) = (Sampler::new(files), 0, 0);
        let step = self.blocks.count().div_ceil((BLOCKS_READ_MAX / files as u32).max(FILE_BLOCKS_MIN)).max(1);
        for block in (0..self.blocks.count()).step_by(step as usize) {
            let (position, length) = self.place(block)?;
            let bytes = self.source.read(TaskClass::Background, position, length).await?;
            let bytes = self.open_data(block, &bytes)?;
            read_bytes += bytes.len() as u64;
            let mut cursor = BlockCursor::new(bytes);
            while let Some(entry) = cursor.next().map_err(|Malformed| self.malformed(block))? {
                let entry = self.footer.resolve(entry);
                sampler.add(cursor.key(), entry.borrowed());
                if let Some(slot) = entry.into_slot().filter(|slot| !slot.extents().is_empty()) {
                    log_bytes += cursor.key().len() as u64 + slot.content.bytes();
                }
            }
        }
        // The run's bytes in the log are known exactly, so only the inline values are extrapolated.
        let inline = u128::from(sampler.bytes - log_bytes) * u128::from(self.footer.plain_bytes);
        let bytes = (inline / u128::from(read_bytes.max(1))) as u64 + self.segments.values().sum::<u64>();
        Ok(Sample { bytes, ..sampler.finish() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::Entry;
    use crate::types::Slot;
    use crate::types::{Deadline, Index, SlotContent};

    /// The sample of keys of 8 bytes with values of these sizes.
    fn sample_of(value_bytes: impl Iterator<Item = usize>) -> Sample {
        let mut sampler = Sampler::new(1);
        for (key, bytes) in (0_u64..).zip(value_bytes) {
            let content = SlotContent::Inline(vec![0; bytes].into());
            let slot = Slot { version: Index(1), checksum: 0, content, deadline: Deadline::NONE };
            sampler.add(&key.to_be_bytes(), Entry::Put(slot).borrowed());
        }
        sampler.finish()
    }

    #[test]
    fn periodic_overwrites_do_not_bias_the_sample() {
        let sample = sample_of(std::iter::repeat_n(120, 32_768));
        assert!(sample.live.len() < POINTS_MAX);
        let percent = sample.live_bytes(|key| key[7] % 2 == 0) * 100 / sample.bytes;
        assert!((42..=58).contains(&percent), "{percent}");
    }

    #[test]
    fn large_value_is_sampled_in_proportion_to_its_size() {
        let sample = sample_of((0..10_001).map(|number| if number == 77 { 3_000_000 } else { 92 }));
        let live = sample.live_bytes(|key| key == 77_u64.to_be_bytes());
        assert!(live.abs_diff(1_000_000) < 30_000, "{live}");
    }
}
