//! Tests paging through a pinned view in both directions, and a secondary space that is used as an index. The tests
//! also count the cost of reads.

use std::ops::Range;

use bytes::Bytes;
use krita_engine::{Change, Direction, ScanPage, ScanRange, Space, Store};

use crate::common::*;
use crate::deletes::{Shard, key, roomy};

const INDEX: Space = Space(4);
const DIRECTIONS: [Direction; 2] = [Direction::Forward, Direction::Backward];

fn everything(direction: Direction) -> ScanRange<'static> {
    ScanRange { start: b"", end: None, direction }
}

/// One page of the keys with the prefix `k/`.
fn page(shard: &Shard, direction: Direction, items_max: usize) -> ScanPage<Bytes> {
    shard.run(async move |store| {
        let range = ScanRange { start: b"k/", end: Some(b"k0"), direction };
        let page = store.pinned(SHARD).unwrap().page(range, items_max).await.unwrap();
        ScanPage {
            items: page.items.into_iter().map(|(key, _)| key).collect(),
            examined_to: page.examined_to,
        }
    })
}

/// Counts the blocks that `work` reads, from the cache or the disk.
fn blocks_used(shard: &Shard, work: impl FnOnce()) -> u64 {
    let count = || shard.store.statistics().block_cache_hits + shard.store.statistics().block_cache_misses;
    let before = count();
    work();
    count() - before
}

/// The key of an index entry. Consecutive numbers map to keys that are far apart.
fn entry_key(number: u64) -> Bytes {
    format!("{:08}/acct/{number:08}", number * 7_919 % 100_003).into()
}

fn insert_entries(shard: &Shard, numbers: Range<u64>) {
    let insert = |number| Change::Insert { space: INDEX, key: entry_key(number), value: Bytes::new() };
    shard.run(async move |store| apply_changes(&store, numbers.map(insert).collect()).await);
}

fn remove_entries(shard: &Shard, numbers: Range<u64>) {
    let remove = |number| Change::Remove { space: INDEX, key: entry_key(number) };
    shard.run(async move |store| apply_changes(&store, numbers.map(remove).collect()).await);
}

#[test]
fn reading_the_last_keys_costs_as_much_as_reading_the_first() {
    let shard = Shard::with_keys(roomy(), 4_000, 300);
    shard.put("a", 0..500, 300);
    shard.put("z", 0..500, 300);
    shard.delete("k", (0..20).chain(3_980..4_000));
    shard.checkpoint();
    let costs = DIRECTIONS.map(|direction| {
        let before = shard.store.statistics().tombstones_skipped;
        let blocks = blocks_used(&shard, || assert_eq!(page(&shard, direction, 10).items.len(), 10));
        (blocks, shard.store.statistics().tombstones_skipped - before)
    });
    assert!(costs.iter().all(|(blocks, tombstones)| *blocks <= 6 && *tombstones == 20), "{costs:?}");
    assert!(
        page(&shard, Direction::Backward, 10).items.into_iter().eq((3_970..3_980).rev().map(|n| key("k", n)))
    );
}

#[test]
fn scan_page_ends_early_after_skipping_many_tombstones() {
    let shard = Shard::new(roomy());
    shard.delete("k", 0..10_000);
    shard.put("k", 5_000..5_001, 1);
    for (direction, last) in DIRECTIONS.into_iter().zip([4_095, 10_000 - 4_096]) {
        let expected = ScanPage { items: Vec::new(), examined_to: Some(key("k", last)) };
        assert_eq!(page(&shard, direction, 10), expected);
    }
}

#[test]
fn pinned_lookup_ignores_later_writes() {
    let shard = Shard::with_keys(roomy(), 2, 10);
    let view = shard.store.pinned(SHARD).unwrap();
    shard.delete("k", 0..1);
    shard.put("k", 2..3, 10);
    let slots = shard.run(async move |_| view.get_many(&[key("k", 2), key("k", 0)]).await.unwrap());
    assert!(matches!(slots[..], [None, Some(_)]));
}

#[test]
fn forward_and_backward_scans_report_a_corrupt_run() {
    let shard = Shard::with_keys(roomy(), 5, 10);
    shard.world.simulation.disk(shard.world.host).flip_bit(&shard.world.files("run-")[0], 100, 1);
    shard.run(async |store| {
        for direction in DIRECTIONS {
            assert!(store.pinned(SHARD).unwrap().page(everything(direction), 1).await.is_err());
        }
        assert!(!store.take_corruption_reports().is_empty());
    });
}

#[test]
fn rewriting_index_entries_keeps_their_size_and_read_cost_low() {
    let shard = Shard::new(roomy());
    insert_entries(&shard, 0..8_000);
    shard.checkpoint();
    let once = shard.store.space_bytes(SHARD, INDEX);
    for round in 0..6 {
        insert_entries(&shard, round % 2 * 4_000..round % 2 * 4_000 + 4_000);
        shard.checkpoint();
    }
    let runs = shard.settle().runs;
    assert!(shard.store.space_bytes(SHARD, INDEX) <= once * 5 / 4);
    for direction in DIRECTIONS {
        let seek = async move |store: Store| {
            let entry = entry_key(77);
            let range = ScanRange { start: &entry[..8], end: Some(&[&entry[..8], b"0"].concat()), direction };
            let page = store.pinned(SHARD).unwrap().space_keys(INDEX, range, 100).await.unwrap();
            assert_eq!(page, ScanPage { items: vec![entry], examined_to: None });
        };
        assert!(blocks_used(&shard, || shard.run(seek)) <= 2 * runs);
    }
}

#[test]
fn idle_store_frees_the_runs_of_removed_index_entries() {
    let shard = Shard::new(roomy());
    insert_entries(&shard, 0..4_000);
    shard.checkpoint();
    remove_entries(&shard, 0..4_000);
    assert_eq!(shard.settle().runs, 0);
    assert_eq!(shard.store.space_bytes(SHARD, INDEX), 0);
}

#[test]
fn manual_compaction_drops_the_tombstones_of_an_index() {
    let shard = Shard::new(roomy());
    insert_entries(&shard, 0..8_000);
    shard.checkpoint();
    remove_entries(&shard, 0..10);
    shard.checkpoint();
    assert_eq!(shard.settle().runs, 2);
    shard.compact().unwrap();
    assert_eq!(shard.store.statistics().runs, 1);
}

#[test]
fn key_estimates_halve_after_half_of_the_memtable_keys_are_deleted() {
    let shard = Shard::with_keys(roomy(), 0, 100);
    shard.put("m", 0..200, 100);
    let bytes = shard.store.data_bytes(SHARD);
    shard.delete("m", 0..100);
    assert_eq!(shard.store.keys_estimate(SHARD), 100);
    assert!((bytes / 3..bytes).contains(&shard.store.data_bytes(SHARD)));
}

#[test]
fn key_count_estimate_of_a_range_includes_runs_and_memtables() {
    let shard = Shard::with_keys(roomy(), 2_000, 100);
    shard.put("m", 0..300, 100);
    shard.delete("k", 0..100);
    let estimate = |start: &[u8], end: &[u8]| shard.store.keys_estimate_within(SHARD, start, Some(end));
    assert!((900..1_000).contains(&estimate(b"", &key("k", 1_000))));
    assert_eq!([estimate(b"m", b"n"), estimate(b"a", b"b"), estimate(b"n", b"k")], [300, 0, 0]);
    assert_eq!(shard.store.keys_estimate_within(SHARD, b"", None), 2_200);
}

#[test]
fn low_estimate_is_capped_and_never_makes_a_narrow_range_seem_wide() {
    let shard = Shard::with_keys(roomy(), 2_000, 100);
    shard.put("m", 0..300, 100);
    let estimate = |start: &[u8], end: &[u8], keys_max| {
        let range =
            krita_engine::ScanRange { start, end: Some(end), direction: krita_engine::Direction::Forward };
        shard.store.keys_estimate_low(SHARD, krita_engine::Space::DATA, range, keys_max)
    };
    assert!((700..=1_000).contains(&estimate(b"", &key("k", 1_000), 5_000)));
    assert!(estimate(&key("k", 500), &key("k", 502), 5_000) <= 2);
    assert_eq!([estimate(b"m", b"n", 5_000), estimate(b"m", b"n", 7), estimate(b"n", b"k", 7)], [300, 7, 0]);
}
