//! Estimates the size of an index's live keys and values, which decides whether its shard is split.
//!
//! A key that was overwritten, touched, or moved by log garbage collection is in several layers until they are merged,
//! and an idle shard may never merge them. So each run counts only with the share of its [`crate::run::Sample`] that
//! no newer layer hides. A flush removes its keys from the samples, and the memtables are checked for each estimate.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::ShardIndex;
use crate::run::{Run, RunFile};
use crate::store::Store;
use crate::types::ShardId;

impl ShardIndex {
    /// Estimates the bytes of the live keys and values. No I/O.
    ///
    /// For a layer without a sample, all newer bytes are assumed to replace its own, so the estimate errs low. This
    /// lasts until a frozen memtable is flushed, or until [`Store::sample_runs`] has sampled the run.
    pub(crate) fn bytes_estimate(&self) -> u64 {
        let in_memtables = self.memtables().map(|memtable| memtable.data_bytes()).max().unwrap_or(0);
        let is_hidden = |key: &[u8]| self.memtables().any(|memtable| memtable.contains(key));
        self.runs.iter().fold(in_memtables, |newer, run| match live_bytes(run, is_hidden) {
            Some(live) => newer + live,
            None => newer.max(run.sum(RunFile::data_bytes)),
        })
    }

    /// Like [`Self::bytes_estimate`], but counts a layer without a sample as entirely live, so the result may be too
    /// high instead of too low.
    fn bytes_estimate_high(&self) -> u64 {
        let in_memtables: u64 = self.memtables().map(|memtable| memtable.data_bytes()).sum();
        let is_hidden = |key: &[u8]| self.memtables().any(|memtable| memtable.contains(key));
        let live = self
            .runs
            .iter()
            .map(|run| live_bytes(run, is_hidden).unwrap_or_else(|| run.sum(RunFile::data_bytes)));
        in_memtables + live.sum::<u64>()
    }

    /// The newest file whose sample is missing or not yet checked, and the runs from the newest through its own.
    fn unchecked_file(&self) -> Option<(Rc<RunFile>, Vec<Rc<Run>>)> {
        self.runs.iter().enumerate().find_map(|(position, run)| {
            let file = run.files().iter().find(|file| !file.has_checked_sample())?;
            Some((file.clone(), self.runs[..=position].to_vec()))
        })
    }
}

/// [`RunFile::live_bytes`] of a run's slices.
fn live_bytes(run: &Run, is_hidden: impl Fn(&[u8]) -> bool) -> Option<u64> {
    run.slices()
        .iter()
        .map(|slice| slice.file().live_bytes(|key| !slice.range().contains(key) || is_hidden(key)))
        .sum()
}

impl Store {
    /// Like [`Store::data_bytes`], but overestimates the size if a run has no sample yet. Use it to check for disk
    /// space.
    pub fn data_bytes_high(&self, shard: ShardId) -> u64 {
        self.with(shard, |state| state.index.bytes_estimate_high()).unwrap_or(0)
    }

    /// Takes the missing run samples that [`Store::data_bytes`] needs. A run lacks one if it was opened at startup,
    /// installed from a snapshot, or merged during a checkpoint. Call this regularly. It reads nothing if no sample is
    /// missing.
    pub async fn sample_runs(&self) {
        let shards: Vec<_> = self.inner.shards.borrow().keys().copied().collect();
        for shard in shards {
            let unchecked = || self.with(shard, |state| state.index.unchecked_file());
            while let Some((file, runs)) = unchecked().flatten().filter(|_| !self.inner.closed.get()) {
                let files = runs.last().map_or(1, |run| run.files().len());
                drop(runs);
                let keys = file.sampled_keys(files).await;
                // From here on, flushes update the sample. Flushes during the read may have added runs, so list the
                // runs again.
                let Some((unchecked, mut newer)) = unchecked().flatten() else { break };
                newer.pop();
                if Rc::ptr_eq(&unchecked, &file) {
                    check_sample(&file, keys, &newer).await;
                }
            }
        }
    }
}

/// Removes from the sample of `file` every key that a `newer` run hides. A key that cannot be read counts as live.
async fn check_sample(file: &RunFile, keys: Vec<Box<[u8]>>, newer: &[Rc<Run>]) {
    let mut hidden = BTreeSet::new();
    for key in keys {
        for other in newer {
            if let Some(other) = other.file_for(&key)
                && matches!(other.get(&key).await, Ok(Some(_)))
            {
                hidden.insert(key);
                break;
            }
        }
    }
    file.hide_sampled(|key| hidden.contains(key));
    file.set_sample_checked();
}
