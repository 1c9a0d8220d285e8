//! Estimates the size of an index's live keys and values, which decides whether its shard is split.
//!
//! A key that was overwritten, touched, or moved by log garbage collection is in several layers until they are merged,
//! and an idle shard may never merge them. So each run counts only with the share of its [`crate::run::Sample`] that
//! no newer layer hides. A flush removes its keys from the samples, and the memtables are checked for each estimate.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::ShardIndex;
use crate::run::Run;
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
        self.runs.iter().fold(in_memtables, |newer, run| match run.live_bytes(is_hidden) {
            Some(live) => newer + live,
            None => newer.max(run.data_bytes()),
        })
    }

    /// Like [`Self::bytes_estimate`], but counts a layer without a sample as entirely live, so the result may be too
    /// high instead of too low.
    fn bytes_estimate_high(&self) -> u64 {
        let in_memtables: u64 = self.memtables().map(|memtable| memtable.data_bytes()).sum();
        let is_hidden = |key: &[u8]| self.memtables().any(|memtable| memtable.contains(key));
        let live = self.runs.iter().map(|run| run.live_bytes(is_hidden).unwrap_or_else(|| run.data_bytes()));
        in_memtables + live.sum::<u64>()
    }

    /// Returns the runs from the newest up to and including the first one whose sample is missing or not yet checked
    /// against newer runs.
    fn unchecked_run(&self) -> Option<&[Rc<Run>]> {
        let position = self.runs.iter().position(|run| !run.has_checked_sample())?;
        Some(&self.runs[..=position])
    }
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
            let unchecked = || self.with(shard, |state| state.index.unchecked_run().map(<[_]>::to_vec));
            while let Some(mut runs) = unchecked().flatten().filter(|_| !self.inner.closed.get()) {
                let run = runs.pop().expect("the unchecked run is the last");
                let keys = run.sampled_keys().await;
                // From here on, flushes update the sample. Flushes during the read may have added runs, so list the
                // runs again.
                let Some(mut newer) = unchecked().flatten() else { break };
                if newer.pop().is_some_and(|last| Rc::ptr_eq(&last, &run)) {
                    check_sample(&run, keys, &newer).await;
                }
            }
        }
    }
}

/// Removes from the sample of `run` every key that a `newer` run hides. A key that cannot be read counts as live.
async fn check_sample(run: &Run, keys: Vec<Box<[u8]>>, newer: &[Rc<Run>]) {
    let mut hidden = BTreeSet::new();
    for key in keys {
        for other in newer {
            if matches!(other.get(&key).await, Ok(Some(_))) {
                hidden.insert(key);
                break;
            }
        }
    }
    run.hide_sampled(|key| hidden.contains(key));
    run.set_sample_checked();
}
