//! The secondary space that is tuned as a table: lookups by key, its share of the filter budget, and full disks.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Change, Headroom, Options, Space};
use krita_runtime::Runtime;

use crate::common::*;
use crate::deletes::{Shard, roomy};

const TABLE: Space = Space(6);

/// Consecutive numbers map to keys that are far apart, so all runs overlap.
fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes())
}

fn write_run(shard: &Shard, changes: impl Iterator<Item = Change>) {
    let changes = changes.collect();
    shard.run(async move |store| apply_changes(&store, changes).await);
    shard.checkpoint();
}

fn insert(number: u64) -> Change {
    Change::Insert { space: TABLE, key: key(number), value: vec![7; 50].into() }
}

fn remove(number: u64) -> Change {
    Change::Remove { space: TABLE, key: key(number) }
}

/// Creates a shard with a base run of the keys below 20,000, and four newer runs of 500 keys each.
fn with_runs(options: Options) -> Shard {
    let shard = Shard::new(options);
    write_run(&shard, (0..20_000).map(insert));
    (40..44).for_each(|run| write_run(&shard, (run * 500..(run + 1) * 500).map(insert)));
    assert_eq!(shard.settle().runs, 5);
    shard
}

/// The number of blocks that 1,000 lookups of absent keys examine.
fn blocks_for_absent_keys(shard: &Shard) -> u64 {
    shard.run(async |store| {
        let blocks = || store.statistics().block_cache_hits + store.statistics().block_cache_misses;
        let before = blocks();
        for number in 100_000..101_000 {
            assert_eq!(store.get_space(SHARD, TABLE, &key(number)).await.unwrap(), None);
        }
        blocks() - before
    })
}

#[test]
fn lookup_finds_the_newest_value_and_rarely_reads_for_an_absent_key() {
    let shard = with_runs(roomy());
    assert!(blocks_for_absent_keys(&shard) < 100);
    write_run(&shard, [remove(1)].into_iter());
    shard.run(async |store| {
        let view = store.pinned(SHARD).unwrap();
        apply_changes(&store, vec![remove(2)]).await;
        for (number, exists) in [(0, true), (1, false), (2, false), (21_000, true)] {
            let value = store.get_space(SHARD, TABLE, &key(number)).await.unwrap();
            assert_eq!(value.is_some(), exists, "{number}");
            assert_eq!(store.get_space_now(SHARD, TABLE, &key(number)), Some(value), "it is cached now");
        }
        assert!(view.get_space(TABLE, &key(2)).await.unwrap().is_some());
    });
}

#[test]
fn only_small_runs_load_their_filters_if_the_filter_budget_is_small() {
    let shard = with_runs(Options { filter_bytes: 64 << 10, ..roomy() });
    assert!(blocks_for_absent_keys(&shard) < 100, "the base's filter is read through the cache");
    assert!(shard.store.statistics().filter_bytes <= 32 << 10);
}

#[test]
fn deletes_free_space_on_a_full_disk_even_if_tombstones_are_sparse() {
    let shard = Shard::new(Options { reserve_bytes: 512 << 10, ..options() });
    write_run(&shard, (0..40_000).map(insert));
    let table_bytes = shard.settle().run_bytes;
    let disk = shard.world.simulation.disk(shard.world.host);
    let used: u64 = disk.files().iter().map(|file| shard.world.read(file).len() as u64).sum();
    disk.set_capacity(Some(used + table_bytes + (512 << 10)));
    shard.store.set_disk_low(true);
    shard.wait(Duration::from_secs(1));
    assert_eq!(shard.store.headroom(), Headroom::Full, "the space for the merge is set aside");
    write_run(&shard, (0..6_000).map(remove));
    assert!(shard.settle().run_bytes < table_bytes * 9 / 10);
    // The simulated disk frees a removed file only when its directory is synced.
    let sync = async |runtime: Runtime| runtime.sync_directory(DIRECTORY.as_ref()).await.unwrap();
    shard.world.simulation.block_on(shard.world.host, sync);
    shard.wait(Duration::from_secs(1));
    assert_ne!(shard.store.headroom(), Headroom::Full);
}
