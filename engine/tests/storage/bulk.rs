//! Deleting, loading and copying many documents: their results, also after a power cut, and their I/O.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{
    Change, CheckpointMeta, HardState, LogError, Options, RunPart, SnapshotItem, Space, Store, Term,
};

use crate::common::contents::read_snapshot;
use crate::common::*;
use crate::derived::{checkpoint, missing_and_stale, write};
use crate::documents::document;

const KEYS: u64 = 6_000;

fn roomy() -> Options {
    Options { memtable_bytes: 8 << 20, block_cache_bytes: 512 << 10, segment_bytes: 4 << 20, ..options() }
}

fn key(number: u64) -> Bytes {
    format!("order/{number:06}").into()
}

/// Loads indexed documents in key order, with a checkpoint after each third.
fn loaded(world: &World, keys: u64) -> Store {
    let (store, random) = (create(world, roomy()), world.simulation.random());
    world.run(async move {
        store.enable_compression().await.unwrap();
        for first in (0..keys).step_by(50) {
            let put = |number| {
                Operation::Put(
                    key(number),
                    [&[(number % 3) as u8; 8], &document(&random, 10)[..]].concat().into(),
                )
            };
            write(&store, &(first..first + 50).map(put).collect::<Vec<_>>(), None).await;
            if (first + 50) % (keys / 3) == 0 {
                checkpoint(&store).await.unwrap();
            }
        }
        store
    })
}

async fn delete(store: &Store, numbers: impl Iterator<Item = u64>) {
    for keys in numbers.map(key).collect::<Vec<_>>().chunks(100) {
        store.prefetch(SHARD, keys.to_vec()).await.unwrap();
        write(store, &keys.iter().cloned().map(Operation::Delete).collect::<Vec<_>>(), None).await;
    }
}

#[test]
fn sorted_load_writes_each_document_once() {
    let world = World::new(1);
    let store = loaded(&world, KEYS);
    world.simulation.run_for(Duration::from_secs(5));
    let statistics = store.statistics();
    assert!(statistics.run_bytes_written < statistics.run_bytes * 5 / 4, "{statistics:?}");
}

#[test]
fn bulk_delete_reads_each_block_once_and_copies_no_document() {
    let world = World::new(1);
    let store = loaded(&world, KEYS);
    let reads = || (world.simulation.statistics().disk_reads, world.simulation.statistics().disk_read_bytes);
    let merging = store.clone();
    world.run(async move { merging.merge_all_runs(SHARD).await.unwrap() });
    let (before, reads_before, deleting) = (store.statistics(), reads(), store.clone());
    world.run(async move {
        delete(&deleting, 0..KEYS / 2).await;
        checkpoint(&deleting).await.unwrap();
        delete(&deleting, KEYS / 2..KEYS).await;
    });
    world.simulation.run_for(Duration::from_secs(3));
    assert_eq!((store.statistics().merges, store.checkpoint_due(|_| true)), (before.merges, Some(SHARD)));
    let ending = store.clone();
    world.run(async move { checkpoint(&ending).await.unwrap() });
    world.simulation.run_for(Duration::from_secs(3));
    let (after, count, bytes) = (store.statistics(), reads().0 - reads_before.0, reads().1 - reads_before.1);
    assert_eq!(after.run_bytes, 0);
    assert!(
        count < 130 && bytes < before.run_bytes * 4 / 3,
        "{count} reads, {bytes} of {}",
        before.run_bytes
    );
    assert!(after.run_bytes_written - before.run_bytes_written < before.run_bytes / 5);
}

#[test]
fn merge_keeps_the_survivors_of_a_bulk_delete() {
    let world = World::new(2);
    let store = loaded(&world, 1_500);
    world.run(async move {
        let mut expected = content(&store, SHARD).await;
        let deleted = || (0..1_500).filter(|number| number % 199 != 0);
        // A key that is deleted twice must not count for its surviving neighbour.
        delete(&store, deleted().flat_map(|number| vec![number; 1 + usize::from(number % 199 == 1)])).await;
        checkpoint(&store).await.unwrap();
        store.merge_all_runs(SHARD).await.unwrap();
        deleted().for_each(|number| drop(expected.remove(&key(number))));
        assert_eq!((content(&store, SHARD).await, missing_and_stale(&store).await), (expected, (0, 0)));
    });
}

#[test]
fn bulk_delete_changes_neither_the_last_checkpoint_nor_an_open_snapshot() {
    let world = World::new(3);
    let store = loaded(&world, 1_500);
    world.run(async move {
        let expected = read_snapshot(&store, SHARD, 1 << 20).await;
        delete(&store, 0..500).await;
        store.merge_all_runs(SHARD).await.unwrap();
        let mut source = store.snapshot_source(SHARD).await.unwrap();
        delete(&store, 500..1_500).await;
        checkpoint(&store).await.unwrap();
        assert!(source.next(usize::MAX).await.unwrap() == expected[..1_500]);
    });
}

#[derive(Clone)]
pub(crate) struct Snapshot {
    meta: CheckpointMeta,
    parts: Vec<RunPart>,
    items: Vec<SnapshotItem>,
}

pub(crate) async fn export(store: Store, bytes_max: u64) -> Snapshot {
    let mut source = store.snapshot_source(SHARD).await.unwrap();
    source.prefer_files(bytes_max);
    let (mut parts, mut items) = (Vec::new(), Vec::new());
    while let Some(part) = source.next_run_part(1).await.unwrap() {
        parts.push(part);
    }
    while let Some(more) = Some(source.next(1 << 20).await.unwrap()).filter(|more| !more.is_empty()) {
        items.extend(more);
    }
    Snapshot { meta: source.meta().clone(), parts, items }
}

pub(crate) async fn install(store: Store, Snapshot { meta, parts, items }: Snapshot) -> Result<(), LogError> {
    let mut installer = store.snapshot_installer(SHARD, REPLICA).await?;
    for part in parts {
        installer.add_run_part(part).await?;
    }
    installer.add(items).await?;
    let hard_state = HardState { term: Term(1), vote: None, commit: meta.applied };
    installer.finish(meta, hard_state).await
}

/// A snapshot whose newest run has a tombstone and `value`, as files and as items.
fn snapshots(keys: u64, value: Vec<u8>) -> (Snapshot, Vec<SnapshotItem>) {
    let world = World::new(1);
    let store = loaded(&world, keys);
    world.run(async move {
        store.merge_all_runs(SHARD).await.unwrap();
        write(&store, &[Operation::Delete(key(1)), Operation::Put(key(2), value.into())], None).await;
        checkpoint(&store).await.unwrap();
        (export(store.clone(), u64::MAX).await, export(store, 0).await.items)
    })
}

#[test]
fn copy_of_a_copy_has_the_same_items_and_finds_its_keys() {
    // Only a value that is in the log travels as an item.
    for (value_bytes, items) in [(10, 0), (40_000, 1)] {
        let (mut snapshot, expected) = snapshots(3_000, vec![7; value_bytes]);
        for seed in [2, 3] {
            assert!(snapshot.items.len() == items && !snapshot.parts.is_empty());
            let world = World::new(seed);
            world.run(install(create(&world, roomy()), snapshot)).unwrap();
            world.simulation.crash(world.host);
            let store = open_with(&world, roomy()).unwrap().0;
            assert!(world.run(export(store.clone(), 0)).items == expected && world.format_version() == 6);
            snapshot = world.run(export(store.clone(), u64::MAX));
            world.run(async move {
                for number in 0..50 {
                    assert_eq!(store.get(SHARD, &key(number)).await.unwrap().is_some(), number != 1);
                }
            });
        }
    }
}

#[test]
fn power_cut_during_a_copy_leaves_nothing_or_everything() {
    let ((snapshot, expected), mut outcomes) = (snapshots(150, vec![7; 40_000]), [0, 0]);
    for seed in 0..40 {
        let world = World::new(seed);
        let installing = install(create(&world, options()), snapshot.clone());
        world.simulation.spawn_on(world.host, async move |_| installing.await.unwrap());
        world.simulation.run_for(Duration::from_micros(seed * seed * 60));
        world.simulation.crash(world.host);
        let found = world.run(export(world.open().0, 0)).items;
        assert!(found == expected || (found.is_empty() && world.files("run-").is_empty()), "seed {seed}");
        outcomes[usize::from(found.is_empty())] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 2), "{outcomes:?}");
}

#[test]
fn altered_or_truncated_file_is_refused_and_deleted() {
    let (intact, world) = (snapshots(150, vec![7]).0, World::new(2));
    let (store, random) = (create(&world, options()), world.simulation.random());
    for round in 0..200 {
        let mut snapshot = intact.clone();
        let part = &mut snapshot.parts[round % intact.parts.len()];
        let mut blocks = part.blocks.to_vec();
        let at = random.below(blocks.len() as u64) as usize;
        match round % 3 {
            0 => blocks[at] ^= 1 << random.below(8),
            1 => blocks.truncate(at),
            _ => blocks.truncate(blocks.len() - BLOCK),
        }
        part.blocks = blocks.into();
        world.run(install(store.clone(), snapshot)).unwrap_err();
    }
    world.simulation.run_for(Duration::from_secs(1));
    assert!(world.files("run-").is_empty());
}

#[test]
fn copied_pointers_never_refer_to_the_new_log() {
    let world = World::new(1);
    let store = loaded(&world, 1_500);
    let (snapshot, expected) = world.run(async move {
        let large = |number| Operation::Put(key(number), vec![1; 40_000].into());
        write(&store, &[large(1), large(2), large(3)], None).await;
        checkpoint(&store).await.unwrap();
        write(&store, &[Operation::Delete(key(1)), Operation::Put(key(2), vec![2].into())], None).await;
        checkpoint(&store).await.unwrap();
        (export(store.clone(), u64::MAX).await, content(&store, SHARD).await)
    });
    assert!(snapshot.items.iter().map(|item| &item.key).eq([&key(3)]));
    let world = World::new(2);
    let store = create(&world, roomy());
    world.run(async move {
        install(store.clone(), snapshot).await.unwrap();
        assert!(content(&store, SHARD).await == expected);
        store.merge_all_runs(SHARD).await.unwrap();
        assert!(content(&store, SHARD).await == expected);
    });
}

#[test]
fn predicate_tombstone_costs_one_rewrite_and_spares_later_puts_and_earlier_views() {
    let world = World::new(1);
    let store = loaded(&world, KEYS);
    world.simulation.run_for(Duration::from_secs(5));
    let (before, deleting) = (store.statistics(), store.clone());
    world.run(async move {
        let (store, view) = (&deleting, deleting.pinned(SHARD).unwrap());
        let (index, mut batch) = (store.last_index(SHARD).unwrap().next(), store.batch());
        batch.entry(SHARD, entry(index.0, 1, &[]));
        store.write(batch).await.unwrap();
        store.apply(SHARD, index, [Change::DeleteWhere { space: Space::DATA, predicate: vec![2, 1].into() }]);
        write(store, &[Operation::Put(key(1), vec![1].into())], None).await;
        assert_eq!(store.checkpoint_due(|_| true), Some(SHARD));
        checkpoint(store).await.unwrap();
        assert_eq!(content(store, SHARD).await.len() as u64, KEYS / 2 + 1);
        assert_eq!(view.scan(&[], None, usize::MAX).await.unwrap().len() as u64, KEYS);
    });
    world.simulation.run_for(Duration::from_secs(5));
    assert_eq!((store.has_predicate_tombstones(SHARD), store.keys_estimate(SHARD)), (false, KEYS / 2 + 1));
    assert!(store.statistics().run_bytes_written - before.run_bytes_written < before.run_bytes * 3 / 5);
}
