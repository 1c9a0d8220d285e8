//! Tombstone cleanup, triggered by density, by skips in scans, by replay work, and manually. The tests check counters,
//! not timings.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{LogError, LogId, Options, Statistics, Store};

use crate::common::*;

/// Options with limits so large that the tests reach no size threshold.
pub(crate) fn roomy() -> Options {
    Options {
        segment_bytes: 4 << 20,
        batch_bytes_max: 1 << 20,
        chunk_bytes: 256 << 10,
        regions_of: Some(regions_of),
        reserve_bytes: 0,
        ..Options::new(DIRECTORY.into(), LogId(0))
    }
}

pub(crate) fn key(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}/{number:08}").into()
}

/// A store with one shard, which the test drives as a node would.
pub(crate) struct Shard {
    pub(crate) world: World,
    pub(crate) store: Store,
}

impl Shard {
    pub(crate) fn new(options: Options) -> Self {
        let world = World::new(1);
        let store = create(&world, options);
        let shard = Self { world, store };
        shard.run(async |store| store.enable_inline_values().await.unwrap());
        shard
    }

    /// A shard whose only run has these keys.
    pub(crate) fn with_keys(options: Options, keys: u64, value_bytes: usize) -> Self {
        let shard = Self::new(options);
        shard.put("k", 0..keys, value_bytes);
        shard.checkpoint();
        shard.settle();
        shard
    }

    pub(crate) fn run<T: 'static>(&self, work: impl AsyncFnOnce(Store) -> T + 'static) -> T {
        let store = self.store.clone();
        self.world.run(async move { work(store).await })
    }

    fn write(&self, operations: Vec<Operation>, per_entry: usize) {
        self.run(async move |store| {
            for operations in operations.chunks(per_entry) {
                write_and_apply(&store, store.applied(SHARD).unwrap().0 + 1, operations).await;
            }
        });
    }

    pub(crate) fn put(&self, prefix: &str, numbers: Range<u64>, value_bytes: usize) {
        let value = Bytes::from(vec![7; value_bytes]);
        let puts = numbers.map(|number| Operation::Put(key(prefix, number), value.clone()));
        self.write(puts.collect(), (100_000 / value_bytes).clamp(1, 250));
    }

    pub(crate) fn delete(&self, prefix: &str, numbers: impl Iterator<Item = u64>) {
        self.write(numbers.map(|number| Operation::Delete(key(prefix, number))).collect(), 250);
    }

    pub(crate) fn checkpoint(&self) {
        self.run(async |store| checkpoint(&store).await);
    }

    fn is_checkpoint_due(&self) -> bool {
        self.store.checkpoint_due(|_| true).is_some()
    }

    /// Advances the simulation by `time`, and then takes a checkpoint if one is due.
    pub(crate) fn wait(&self, time: Duration) {
        self.world.simulation.run_for(time);
        if self.is_checkpoint_due() {
            self.checkpoint();
        }
    }

    /// Simulates a minute without requests, and returns the statistics.
    pub(crate) fn settle(&self) -> Statistics {
        (0..60).for_each(|_| self.wait(Duration::from_secs(1)));
        self.store.statistics()
    }

    /// Scans for the first key of a prefix, and returns how many tombstones that has skipped.
    fn skipped_by_scan(&self, prefix: &str) -> u64 {
        let (before, start) = (self.store.statistics().tombstones_skipped, key(prefix, 0));
        self.run(async move |store| store.pinned(SHARD).unwrap().scan(&start, None, 1).await.unwrap());
        self.store.statistics().tombstones_skipped - before
    }

    pub(crate) fn keys(&self) -> Vec<Bytes> {
        self.run(async |store| content(&store, SHARD).await).into_keys().collect()
    }

    /// Runs a manual compaction, as `kritactl compact` does.
    pub(crate) fn compact(&self) -> Result<(), LogError> {
        if self.store.has_changed_since_checkpoint(SHARD) {
            self.checkpoint();
        }
        let store = self.store.clone();
        self.world.simulation.block_on(self.world.host, async move |runtime| {
            store.merge_all_runs(SHARD).await?;
            let mut compacted = std::pin::pin!(store.compact_log());
            loop {
                match krita_runtime::timeout(&runtime, Duration::from_millis(100), &mut compacted).await {
                    Ok(outcome) => return outcome,
                    Err(_) if store.checkpoint_due(|_| true).is_some() => checkpoint(&store).await,
                    Err(_) => {}
                }
            }
        })
    }
}

#[test]
fn idle_store_frees_the_runs_of_a_deleted_key_range() {
    // With short values, run sizes never trigger a merge.
    for value_bytes in [8, 100] {
        let shard = Shard::with_keys(roomy(), 10_000, value_bytes);
        let before = shard.store.statistics();
        shard.delete("k", 0..3_000);
        let after = shard.settle();
        assert_eq!((after.tombstones, after.runs, after.entries_to_replay), (0, 1, 0));
        assert!(after.run_bytes < before.run_bytes * 4 / 5, "{before:?} {after:?}");
        assert_eq!(shard.skipped_by_scan("k"), 0);
        assert!(shard.keys().into_iter().eq((3_000..10_000).map(|number| key("k", number))));
    }
}

#[test]
fn deleting_a_few_large_values_frees_their_segments() {
    let shard = Shard::with_keys(roomy(), 100, 400_000);
    let before = shard.store.statistics();
    shard.delete("k", 0..90);
    let after = shard.settle();
    assert_eq!(after.tombstones, 0);
    assert!(after.segments <= before.segments / 2, "{before:?} {after:?}");
}

#[test]
fn a_bulk_delete_causes_only_one_checkpoint() {
    let shard = Shard::with_keys(roomy(), 10_000, 8);
    let before = shard.store.statistics();
    for piece in 0..20 {
        shard.delete("k", piece * 500..(piece + 1) * 500);
        shard.wait(Duration::from_millis(100));
    }
    let after = shard.settle();
    assert_eq!((after.checkpoints - before.checkpoints, after.merges - before.merges), (1, 1));
}

#[test]
fn sparse_tombstones_cause_no_work_on_an_idle_store() {
    let shard = Shard::with_keys(roomy(), 10_000, 8);
    shard.delete("k", 0..500);
    shard.checkpoint();
    shard.delete("k", 500..1_000);
    let before = shard.store.statistics();
    let after = shard.settle();
    assert_eq!((after.run_bytes_written, after.checkpoints), (before.run_bytes_written, before.checkpoints));
}

#[test]
fn an_idle_store_writes_nothing_once_its_tombstones_are_gone() {
    let shard = Shard::with_keys(roomy(), 2_000, 8);
    shard.delete("k", 0..2_000);
    let settled = shard.settle();
    assert_eq!((settled.runs, settled.tombstones), (0, 0));
    assert_eq!(shard.settle(), settled);
}

#[test]
fn puts_and_scans_cause_no_checkpoint_or_merge() {
    let shard = Shard::with_keys(Options { replay_work_max: 100, ..roomy() }, 10_000, 8);
    let before = shard.store.statistics();
    for round in 0..10 {
        let puts =
            (round * 50..(round + 1) * 50).map(|number| Operation::Put(key("k", number), "new".into()));
        shard.write(puts.collect(), 1);
        assert_eq!(shard.keys().len(), 10_000);
    }
    assert_eq!(shard.settle().run_bytes_written, before.run_bytes_written);
}

#[test]
fn scans_over_sparse_tombstones_cause_a_merge() {
    let shard = Shard::with_keys(roomy(), 20_000, 8);
    shard.delete("k", 0..2_000);
    shard.checkpoint();
    assert_eq!(shard.settle().tombstones, 2_000, "they are not dense");
    let mut slow_scans = 0;
    while shard.skipped_by_scan("k") > 0 {
        slow_scans += 1;
        assert!(slow_scans < 200);
        shard.wait(Duration::from_millis(100));
    }
    assert!(slow_scans > 40, "{slow_scans} scans have not cost as much as the merge");
    assert_eq!(shard.store.statistics().tombstones, 0);
}

/// Simulates a queue in a shard with many other keys. Returns the most tombstones that any scan for the queue's head
/// has skipped. `lag` is the length of the queue, in steps of 20 items.
fn run_queue(shard: &Shard, lag: u64) -> u64 {
    let items = |step: u64| step * 20..(step + 1) * 20;
    (0..lag).for_each(|step| shard.put("a", items(step), 8));
    let mut skipped_max = 0;
    for step in 0..400 {
        shard.put("a", items(step + lag), 8);
        shard.delete("a", items(step));
        for _ in 0..3 {
            skipped_max = skipped_max.max(shard.skipped_by_scan("a"));
        }
        shard.wait(Duration::from_millis(10));
    }
    skipped_max
}

#[test]
fn scans_of_a_short_queue_stay_fast_without_rewriting_the_base_run() {
    let shard = Shard::with_keys(roomy(), 100_000, 8);
    let before = shard.store.statistics();
    let skipped_max = run_queue(&shard, 1);
    assert!(skipped_max < 2_000, "a scan has skipped {skipped_max} of 8,000 tombstones");
    let written = shard.store.statistics().run_bytes_written - before.run_bytes_written;
    assert!(written < before.run_bytes / 4, "{written} bytes were written next to {}", before.run_bytes);
}

#[test]
fn scans_of_a_long_queue_trigger_merges_of_the_newer_runs() {
    let shard = Shard::with_keys(roomy(), 150_000, 8);
    let before = shard.store.statistics();
    let skipped_max = run_queue(&shard, 60);
    assert!(skipped_max < 3_000, "a scan has skipped {skipped_max} of 8,000 tombstones");
    let after = shard.store.statistics();
    assert!(after.merges_partial > before.merges_partial, "{after:?}");
    assert_eq!(shard.keys().len(), 150_000 + 60 * 20);
}

#[test]
fn large_number_of_deletes_triggers_a_checkpoint() {
    let shard = Shard::with_keys(Options { replay_work_max: 4_000, ..roomy() }, 10_000, 8);
    shard.delete("k", 0..400);
    assert!(!shard.is_checkpoint_due());
    shard.delete("k", 400..600);
    assert!(shard.is_checkpoint_due());
    shard.checkpoint();
    assert!(!shard.is_checkpoint_due());
}

#[test]
fn large_number_of_small_entries_triggers_a_checkpoint() {
    let shard = Shard::new(Options { replay_work_max: 100, ..roomy() });
    let overwrites = |count| vec![put("hot", "x"); count];
    shard.write(overwrites(100), 1);
    assert!(!shard.is_checkpoint_due());
    shard.write(overwrites(2), 1);
    assert!(shard.is_checkpoint_due());
}

#[test]
fn tombstone_cleanup_does_not_use_the_reserve() {
    let shard = Shard::with_keys(Options { reserve_bytes: 8 << 20, ..roomy() }, 10_000, 8);
    let disk = shard.world.simulation.disk(shard.world.host);
    shard.delete("k", 0..3_000);
    let used: usize = disk.files().iter().map(|path| shard.world.read(path).len()).sum();
    disk.set_capacity(Some(used as u64 + (7 << 20)));
    shard.store.set_available_bytes(disk.available_bytes());
    let before = shard.store.statistics();
    assert_eq!(shard.settle().run_bytes_written, before.run_bytes_written);
    disk.set_capacity(None);
    shard.store.set_available_bytes(disk.available_bytes());
    assert_eq!(shard.settle().tombstones, 0);
}

#[test]
fn shutdown_takes_a_checkpoint_only_if_replay_would_be_long() {
    let shard = Shard::with_keys(roomy(), 10_000, 8);
    shard.delete("k", 0..100);
    assert_eq!(shard.store.checkpoints_before_shutdown(), []);
    shard.delete("k", 100..2_000);
    assert_eq!(shard.store.checkpoints_before_shutdown(), [SHARD]);
}

#[test]
fn manual_compaction_drops_sparse_tombstones() {
    let shard = Shard::with_keys(roomy(), 10_000, 100);
    let before = shard.store.disk_usage();
    shard.delete("k", 0..1_000);
    shard.compact().unwrap();
    let after = shard.store.statistics();
    assert_eq!((after.tombstones, after.runs, after.entries_to_replay), (0, 1, 0));
    assert!(shard.store.disk_usage().run_bytes < before.run_bytes);
    assert_eq!(shard.keys().len(), 9_000);
}

#[test]
fn only_the_first_of_two_manual_compactions_does_much_work() {
    let shard = Shard::with_keys(roomy(), 400, 100_000);
    shard.delete("k", (0..400).step_by(3));
    let used = |statistics: Statistics| statistics.segments - statistics.segments_spare;
    let before = shard.settle();
    assert_eq!(before.segments_compacted, 0, "the log is within its allowed size");
    shard.compact().unwrap();
    let after = shard.store.statistics();
    assert!(used(after) + 2 <= used(before), "{before:?} {after:?}");
    assert_eq!(shard.keys().len(), 266);
    shard.compact().unwrap();
    assert!(
        shard.store.statistics().segments_compacted <= after.segments_compacted + 1,
        "only the former head"
    );
}

#[test]
fn a_manual_merge_without_space_fails_before_it_writes() {
    let shard = Shard::with_keys(roomy(), 10_000, 100);
    shard.delete("k", 0..100);
    shard.checkpoint();
    let disk = shard.world.simulation.disk(shard.world.host);
    let used: usize = disk.files().iter().map(|path| shard.world.read(path).len()).sum();
    disk.set_capacity(Some(used as u64 + (512 << 10)));
    let outcome = shard.compact();
    assert!(matches!(&outcome, Err(LogError::DiskFull(_))), "{outcome:?}");
    assert_eq!(shard.world.simulation.statistics().full_disk_refusals, 0);
}
