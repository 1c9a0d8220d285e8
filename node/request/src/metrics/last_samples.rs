//! Remembers the last metric sample that each core contributed to a scrape. If a core does not respond to a later
//! scrape, its last sample is used instead. Otherwise the node's totals would fall, and Prometheus would assume a
//! restart and count them again.
//!
//! Any core may serve the next scrape, so each core has a copy, and sends the samples that it reports to the others.

use std::sync::Arc;

use super::sample::CoreSample;

/// The newest known sample of each core, by core number. Cloning shares the samples.
#[derive(Clone, Debug)]
pub struct LastSamples(Vec<Arc<CoreSample>>);

impl LastSamples {
    pub fn new(cores: u16) -> Self {
        Self(vec![Arc::default(); usize::from(cores)])
    }

    /// Stores a core's sample, unless a newer one is known.
    pub fn update(&mut self, core: usize, sample: Arc<CoreSample>) {
        if sample.sequence >= self.0[core].sequence {
            self.0[core] = sample;
        }
    }

    /// Copies from `other` each sample that is newer than the one stored here.
    pub fn merge(&mut self, other: Self) {
        other.0.into_iter().enumerate().for_each(|(core, sample)| self.update(core, sample));
    }

    /// A core's last sample. It is empty if the core has never responded.
    pub fn of(&self, core: usize) -> CoreSample {
        CoreSample::clone(&self.0[core])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_older_samples_does_not_replace_newer_ones() {
        let copy =
            |sequences: [u64; 2]| LastSamples(sequences.map(|it| Arc::new(CoreSample::numbered(it))).into());
        let mut samples = copy([5, 1]);
        samples.merge(copy([4, 2]));
        assert_eq!([samples.of(0).sequence, samples.of(1).sequence], [5, 2]);
    }
}
