//! Probes for a prefix in a secondary space, and filters that do not fit into their budget.

use bytes::Bytes;
use krita_engine::{Change, Options, Space};

use crate::common::*;
use crate::deletes::{Shard, key as data_key, roomy};

const CLAIMS: Space = Space(7);

fn prefix(number: u64) -> [u8; 8] {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

fn key(number: u64) -> Bytes {
    [&prefix(number)[..], b"rest of the key"].concat().into()
}

fn with_prefixes(options: Options) -> Options {
    Options { prefix_of: Some(|_, key| key.get(..8)), ..options }
}

fn sliced(options: Options) -> Shard {
    let shard = Shard::new(options);
    shard.run(async |store| store.enable_slices().await.unwrap());
    shard
}

/// Writes a base run of the keys below 20,000, and four newer runs. The newest deletes key 1.
fn with_runs(options: Options) -> Shard {
    let shard = sliced(options);
    let insert = |number| Change::Insert { space: CLAIMS, key: key(number), value: Bytes::new() };
    let runs =
        [0..20_000, 20_000..20_500, 20_500..21_000, 21_000..21_500].map(|keys| keys.map(insert).collect());
    for changes in runs.into_iter().chain([vec![Change::Remove { space: CLAIMS, key: key(1) }]]) {
        shard.run(async move |store| apply_changes(&store, changes).await);
        shard.checkpoint();
    }
    shard
}

/// Probes these numbers. Returns how many keys that finds, and how many blocks it reads.
fn probe(shard: &Shard, numbers: std::ops::Range<u64>) -> (u64, u64) {
    shard.run(async move |store| {
        let (view, before, mut found) =
            (store.pinned(SHARD).unwrap(), store.statistics().block_cache_misses, 0);
        for number in numbers {
            let mut scan = view.probe(CLAIMS, &prefix(number), &[]).await;
            while let Some((item, _)) = scan.next().await.unwrap() {
                assert_eq!(item, key(number));
                found += 1;
            }
        }
        (found, store.statistics().block_cache_misses - before)
    })
}

#[test]
fn probe_finds_every_key_and_rarely_reads_for_an_absent_one_whatever_the_filter_budget() {
    for filter_bytes in [1 << 20, 0] {
        let shard =
            with_runs(with_prefixes(Options { filter_bytes, block_cache_bytes: 128 << 10, ..roomy() }));
        let (found, blocks) = probe(&shard, 100_000..102_000);
        assert!(found == 0 && blocks < 100, "{blocks} blocks with {filter_bytes} bytes of filters");
        assert_eq!(probe(&shard, 0..21_500).0, 21_499);
    }
}

#[test]
fn runs_without_prefixes_in_their_filters_rule_out_nothing() {
    let options = Options { block_cache_bytes: 128 << 10, ..roomy() };
    let Shard { world, store } = with_runs(options.clone());
    world.run(async move { store.close().await });
    let (store, _) = open_with(&world, with_prefixes(options)).unwrap();
    let shard = Shard { world, store };
    assert!(probe(&shard, 100_000..102_000).1 > 1_000);
    assert_eq!(probe(&shard, 0..2_000).0, 1_999);
}

#[test]
fn absent_data_key_rarely_reads_although_no_filter_fits() {
    let shard = sliced(Options { filter_bytes: 0, block_cache_bytes: 128 << 10, ..roomy() });
    shard.put("k", 0..20_000, 100);
    shard.checkpoint();
    shard.run(async |store| {
        let (view, before) = (store.pinned(SHARD).unwrap(), store.statistics().block_cache_misses);
        for number in (0..2_000).map(|number| number * 7_919 % 20_000) {
            let absent = [&data_key("k", number)[..], b"x"].concat();
            assert_eq!(view.get_many(&[absent]).await.unwrap(), [None]);
        }
        assert!(store.statistics().block_cache_misses - before < 100, "{:?}", store.statistics());
    });
}

#[test]
fn finder_and_scan_lend_what_lookups_return_under_an_overlay() {
    let shard = sliced(roomy());
    for (numbers, value_bytes) in [(0..600, 100), (200..300, 50), (250..260, 20)] {
        shard.put("k", numbers, value_bytes);
        shard.delete("k", (0..600).step_by(value_bytes / 3));
        if value_bytes > 20 {
            shard.checkpoint();
        }
    }
    shard.run(async |store| {
        let mut view = store.pinned(SHARD).unwrap();
        let keys: Vec<Bytes> = (0..610).map(|number| data_key("k", number)).collect();
        view.overlay(Space::DATA, &keys[1], None);
        view.overlay(Space::DATA, &keys[605], Some(krita_engine::Slot::empty(&keys[605])));
        let slots = view.get_many(&keys).await.unwrap();
        assert!(slots[1].is_none() && slots[605].is_some());
        let mut finder = view.finder();
        for number in (0..610).chain((0..610).rev()).chain((0..610).map(|number| number * 37 % 610)) {
            assert_eq!(finder.find(&keys[number]).unwrap().map(|slot| slot.to_slot()), slots[number]);
        }
        let held = view.hold_many(&Vec::from_iter(keys.iter().map(|key| &key[..]))).await.unwrap();
        assert_eq!(Vec::from_iter(held.iter().map(|it| Some(it.as_ref()?.slot()?.to_slot()))), slots);
        let mut expected: Vec<_> =
            keys.iter().zip(slots).filter_map(|(key, slot)| Some((key.to_vec(), slot?))).collect();
        for direction in [krita_engine::Direction::Forward, krita_engine::Direction::Backward] {
            let mut scan = view.scan_keys(krita_engine::ScanRange { start: b"", end: None, direction }, 10);
            let mut items = Vec::new();
            while let Some((key, slot)) = scan.next().await.unwrap() {
                items.push((key.to_vec(), slot.unwrap().to_slot()));
            }
            assert_eq!(items, expected);
            expected.reverse();
        }
    });
}

#[test]
fn neighbouring_keys_borrow_from_one_block_that_the_cache_does_not_keep() {
    let shard = sliced(Options { block_cache_bytes: 0, ..roomy() });
    shard.put("k", 0..4, 100);
    shard.checkpoint();
    shard.run(async |store| {
        let (view, keys) = (store.pinned(SHARD).unwrap(), [0, 1].map(|number| data_key("k", number)));
        assert!(view.finder().find(&keys[0]).is_err());
        let held = view.hold_many(&[&keys[0], &keys[1]]).await.unwrap();
        let value = |at: usize| held[at].as_ref().unwrap().slot().unwrap().inline_value(&keys[at]).unwrap();
        // Only the second item's header is between them, which no allocator would arrange.
        let gap = value(1).as_ptr().addr().wrapping_sub(value(0).as_ptr_range().end.addr());
        assert!((1..12).contains(&gap), "{gap}");
    });
}

/// Range repair restores every key that a damaged file may hold. A cached part of the filter must therefore not let a
/// checkpoint drop a tombstone: once the part is evicted, the repair would bring the key back.
#[test]
fn tombstone_stays_although_a_cached_part_of_a_filter_rules_its_key_out() {
    let shard = sliced(Options { filter_bytes: 0, ..roomy() });
    shard.put("a", 0..10_000, 8);
    shard.put("c", 0..10_000, 8);
    shard.checkpoint();
    shard.run(async |store| {
        let keys: Vec<Bytes> = (0..100).map(|number| data_key("b", number)).collect();
        assert!(store.pinned(SHARD).unwrap().get_many(&keys).await.unwrap().iter().all(Option::is_none));
    });
    shard.put("b", 0..100, 8);
    shard.delete("b", 0..100);
    shard.checkpoint();
    assert_eq!(shard.store.statistics().tombstones, 100);
}
