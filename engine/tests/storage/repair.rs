//! Repair of corrupt values: snapshots see a repair from the next checkpoint on, and one scrub finds all corrupt
//! values.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::common::*;
use crate::images::SEGMENT;
use bytes::Bytes;
use krita_engine::{CorruptionReport, Index, Options, ReadError, Store};
use krita_runtime::TaskClass;

/// All of the shard's values, read through a snapshot.
async fn snapshot(store: &Store) -> Result<Vec<Bytes>, ReadError> {
    let mut source = store.snapshot_source(SHARD).await?;
    let mut values = Vec::new();
    loop {
        let items = source.next(usize::MAX).await?;
        if items.is_empty() {
            return Ok(values);
        }
        values.extend(items.into_iter().map(|item| item.value));
    }
}

/// A snapshot's receiver must not have to wait until a client reads the corrupt value or writes to the shard.
#[test]
fn next_snapshot_succeeds_after_a_snapshot_finds_a_corrupt_value() {
    for is_overwritten in [false, true] {
        let world = World::new(1);
        let store = create(&world, options());
        let disk = world.simulation.disk(world.host);
        world.simulation.block_on(world.host, async move |runtime| {
            let value = |number: u8| Bytes::from(vec![number; 9_000]);
            for (index, key) in (1..).zip(["a", "b", "c"]) {
                write_and_apply(&store, index, &[put(key, value(index as u8))]).await;
            }
            checkpoint(&store).await;
            let slot = store.get(SHARD, b"b").await.unwrap().unwrap();
            disk.flip_bit(SEGMENT, u64::from(slot.extents()[0].offset) + 5_000, 1);
            if is_overwritten {
                write_and_apply(&store, 4, &[put("b", value(4))]).await;
            }
            assert!(matches!(snapshot(&store).await, Err(ReadError::Corruption(_))));
            match &store.take_corruption_reports()[..] {
                [CorruptionReport::Value { key, slot: damaged, .. }] if !is_overwritten => {
                    assert_eq!((&key[..], damaged), (&b"b"[..], &slot));
                    assert!(store.repair_value(SHARD, b"b", &slot, value(2)).await.unwrap());
                }
                corruptions => assert!(is_overwritten && corruptions.is_empty(), "{corruptions:?}"),
            }
            assert_eq!(store.checkpoint_due(|_| true), None, "the checkpoint waits for further repairs");
            runtime.sleep(Duration::from_secs(1)).await;
            assert_eq!(store.checkpoint_due(|_| true), Some(SHARD));
            checkpoint(&store).await;
            assert_eq!(store.checkpoint_due(|_| true), None);
            let second = value(if is_overwritten { 4 } else { 2 });
            assert_eq!(snapshot(&store).await.unwrap(), [value(1), second, value(3)]);
        });
    }
}

#[test]
fn reading_a_snapshot_reports_a_corrupt_run() {
    let world = World::new(1);
    let store = create(&world, options());
    world.run(async move {
        write_and_apply(&store, 1, &[put("a", "1")]).await;
        checkpoint(&store).await;
    });
    world.simulation.crash(world.host);
    let (store, _) = world.open();
    world.simulation.disk(world.host).flip_bit(&world.files("run-")[0], 100, 1);
    world.run(async move {
        assert!(matches!(snapshot(&store).await, Err(ReadError::Corruption(_))));
        assert!(matches!(
            store.take_corruption_reports()[..],
            [CorruptionReport::State { shard: SHARD, .. }]
        ));
    });
}

/// If no other replica can repair it, the corrupt run stays permanently.
#[test]
fn merges_skip_a_corrupt_run() {
    let world = World::new(1);
    let store = create(&world, options());
    world.run(async move {
        let puts: Vec<Operation> = (0..200).map(|number| put(&format!("{number:04}"), "1")).collect();
        write_and_apply(&store, 1, &puts).await;
        checkpoint(&store).await;
    });
    world.simulation.crash(world.host);
    world.simulation.disk(world.host).flip_bit(&world.files("run-")[0], 100, 1);
    let (store, _) = world.open();
    let runs = world.simulation.block_on(world.host, async move |runtime| {
        for index in 2..=40 {
            write_and_apply(&store, index, &[put("new", "1")]).await;
            checkpoint(&store).await;
            runtime.sleep(Duration::from_millis(100)).await;
        }
        store.statistics().runs
    });
    assert!(runs <= 9, "{runs} runs");
}

/// The next segment's header records where a segment ends, but that next segment may already have been reused.
#[test]
fn scrubbing_an_intact_log_needs_no_lookups() {
    let world = World::new(1);
    let store = create(&world, Options { regions_of: None, ..unsealed() });
    let disk = world.simulation.disk(world.host);
    let looked_up = world.simulation.block_on(world.host, async move |runtime| {
        write_and_apply(&store, 1, &[put("first", vec![1; 13_000])]).await;
        for index in 2..=200 {
            write_and_apply(&store, index, &[put("second", vec![1; 13_000])]).await;
            if index % 5 == 0 {
                checkpoint(&store).await;
                runtime.sleep(Duration::from_millis(100)).await;
            }
        }
        assert!(store.statistics().segments_recycled > 2);
        let first = disk.read(SEGMENT).unwrap();
        assert!(
            first[24] == 1 && first.ends_with(&[0; BLOCK]),
            "it holds the first value, and an unused tail"
        );
        let blocks = || store.statistics().block_cache_hits + store.statistics().block_cache_misses;
        let before = blocks();
        assert!(store.scrub(u64::MAX).await.is_empty());
        blocks() - before
    });
    assert_eq!(looked_up, 0);
}

#[test]
fn one_scrub_repairs_all_values_of_a_lost_segment() {
    const VALUES: u8 = 200;
    const ENTRIES: u64 = 5;
    let world = World::new(1);
    let store = create(&world, options());
    let disk = world.simulation.disk(world.host);
    let repaired = world.simulation.block_on(world.host, async move |runtime| {
        let value = |key: &[u8]| Bytes::from(key.repeat(5));
        for index in 1..=ENTRIES {
            let keys = (0..VALUES).map(|number| format!("{index}-{number:03}"));
            let puts: Vec<Operation> = keys.map(|key| put(&key, value(key.as_bytes()))).collect();
            write_and_apply(&store, index, &puts).await;
        }
        checkpoint(&store).await;
        let blocks = disk.read(SEGMENT).unwrap().len() / BLOCK;
        (1..blocks as u64).for_each(|block| disk.zero_block(SEGMENT, block));

        let (watched, repaired) = (store.clone(), Rc::new(Cell::new(0)));
        let count = repaired.clone();
        runtime.spawn(TaskClass::Background, "mending", async move {
            loop {
                watched.corruption_found().await;
                for damage in watched.take_corruption_reports() {
                    let CorruptionReport::Value { key, slot, .. } = damage else { panic!("{damage:?}") };
                    let is_repaired = watched.repair_value(SHARD, &key, &slot, value(&key)).await.unwrap();
                    count.set(count.get() + u64::from(is_repaired));
                }
            }
        });
        store.scrub(u64::MAX).await;
        runtime.sleep(Duration::from_secs(1)).await;
        let found = content(&store, SHARD).await;
        assert!(found.iter().all(|(key, (_, found))| *found == value(key)));
        assert_eq!(store.applied(SHARD), Some(Index(ENTRIES)));
        repaired.get()
    });
    assert_eq!(repaired, u64::from(VALUES) * ENTRIES);
}
