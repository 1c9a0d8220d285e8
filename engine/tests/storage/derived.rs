//! Checkpoints remove the stale entries of a derived key space, and no others.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use krita_engine::{
    BULK_DELETES_MIN, Change, Checkpoint, CheckpointMeta, Derivation, Index, LogError, Space, Store, Term,
};
use krita_runtime::sim::Random;

use crate::common::*;

pub(crate) const ENTRIES: Space = Space(4);

thread_local! {
    /// The last log entry that has inserted an index entry as a build does.
    static LAST_BUILD: std::cell::Cell<Index> = const { std::cell::Cell::new(Index(0)) };
    /// How many values the derivation has read.
    static PARSES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// An entry is one of the first eight bytes of a value, followed by the key.
pub(crate) struct FirstBytes;

impl Derivation for FirstBytes {
    fn space(&self) -> Space {
        ENTRIES
    }

    fn covers(&self, _: &[u8]) -> bool {
        true
    }

    fn entries_of(&self, key: &[u8], value: &[u8]) -> Vec<Bytes> {
        PARSES.set(PARSES.get() + 1);
        let terms: BTreeSet<u8> = value.iter().take(8).copied().collect();
        terms.into_iter().map(|term| [&[term], key].concat().into()).collect()
    }

    fn key_of<'a>(&self, entry: &'a [u8]) -> Option<&'a [u8]> {
        entry.get(1..)
    }

    fn has_built_after(&self, index: Index) -> bool {
        LAST_BUILD.get() > index
    }
}

fn insert(key: Bytes) -> Change {
    Change::Insert { space: ENTRIES, key, value: Bytes::new() }
}

fn apply(store: &Store, index: Index, payload: &Bytes, built: Option<Change>) {
    built.iter().for_each(|_| LAST_BUILD.set(LAST_BUILD.get().max(index)));
    let data = changes(index, payload, &mut State::new(), false);
    let entries = data.iter().flat_map(|change| match change {
        Change::Put { key, value, .. } => FirstBytes.entries_of(key, value),
        _ => Vec::new(),
    });
    let changes = data.iter().cloned().chain(entries.map(insert)).chain(built).map(|change| (index, change));
    match data.len() < BULK_DELETES_MIN && index.0.is_multiple_of(2) {
        true => store.apply_versioned(SHARD, index, changes),
        false => store.apply_deletes(SHARD, index, changes, Some(&FirstBytes)),
    }
}

/// Writes an entry, which may also insert an index entry without reading its key, as a build does.
pub(crate) async fn write(store: &Store, operations: &[Operation], built: Option<Change>) {
    let record = entry(store.last_index(SHARD).unwrap().0 + 1, 1, operations);
    let mut batch = store.batch();
    batch.entry(SHARD, record.clone());
    store.write(batch).await.unwrap();
    apply(store, record.index, &record.payload, built);
}

async fn write_randomly(store: &Store, random: &Random) {
    let key = || format!("key{}", random.below(60));
    let only_deletes = random.chance(0.2);
    for _ in 0..random.below(8) {
        let operation = |_| match only_deletes || random.chance(0.2) {
            true => Operation::Delete(key().into()),
            false => put(&key(), (0..random.below(800)).map(|_| random.below(16) as u8).collect::<Bytes>()),
        };
        let built =
            (!only_deletes).then(|| insert([&[random.below(16) as u8], key().as_bytes()].concat().into()));
        write(store, &(0..8).map(operation).collect::<Vec<_>>(), built).await;
    }
}

pub(crate) async fn checkpoint(store: &Store) -> Result<(), LogError> {
    let meta = CheckpointMeta { applied: store.applied(SHARD).unwrap(), term: Term(1), ..Default::default() };
    store.checkpoint(SHARD, Checkpoint { meta, derivation: Some(Rc::new(FirstBytes)) }).await
}

pub(crate) async fn missing_and_stale(store: &Store) -> (usize, usize) {
    let stored = store.scan_space(SHARD, ENTRIES, &[], None, usize::MAX, usize::MAX).await.unwrap();
    let stored: BTreeSet<Bytes> = stored.into_iter().map(|(entry, _)| entry).collect();
    let data = content(store, SHARD).await;
    let needed: BTreeSet<Bytes> =
        data.iter().flat_map(|(key, (_, value))| FirstBytes.entries_of(key, value)).collect();
    (needed.difference(&stored).count(), stored.difference(&needed).count())
}

#[test]
fn every_checkpoint_has_exactly_the_needed_entries_despite_writes_and_power_cuts() {
    for seed in 0..8 {
        let world = World::new(seed);
        let mut store = world.with_shard();
        for round in 0..6 {
            let random = world.simulation.random();
            world.simulation.spawn_on(world.host, async move |_| {
                if round == 3 {
                    store.enable_compression().await.unwrap();
                }
                loop {
                    write_randomly(&store, &random).await;
                    join(checkpoint(&store), write_randomly(&store, &random)).await.0.unwrap();
                    assert_eq!(missing_and_stale(&store).await.0, 0, "seed {seed}");
                }
            });
            world.simulation.run_for(Duration::from_micros(world.simulation.random().below(300_000)));
            world.simulation.crash(world.host);
            store = world.open().0;
            let store = store.clone();
            world.run(async move {
                assert_eq!(missing_and_stale(&store).await, (0, 0), "seed {seed}");
                let from = store.applied(SHARD).unwrap().next();
                for record in store.read_entries(SHARD, from, Index(u64::MAX), usize::MAX).await.unwrap() {
                    apply(&store, record.index, &record.payload, None);
                }
            });
        }
        assert!(store.checkpoint_meta(SHARD).unwrap().applied > Index(20));
    }
}

#[test]
fn checkpoint_also_cleans_what_failed_ones_have_left() {
    let world = World::new(1);
    let (store, random, disk) =
        (world.with_shard(), world.simulation.random(), world.simulation.disk(world.host));
    world.simulation.block_on(world.host, async move |runtime| {
        for failures in [0, 1, 12] {
            for _ in 0..failures {
                write_randomly(&store, &random).await;
                write(&store, &[put("key1", "a")], None).await;
                disk.set_capacity(Some(0));
                checkpoint(&store).await.unwrap_err();
                disk.set_capacity(Some(1 << 30));
                // The store measures its free space again only after a while.
                runtime.sleep(Duration::from_secs(1)).await;
            }
            write_randomly(&store, &random).await;
            checkpoint(&store).await.unwrap();
            assert_eq!(missing_and_stale(&store).await, (0, 0));
        }
    });
}

#[test]
fn checkpoint_parses_only_the_values_of_overwritten_keys() {
    let world = World::new(1);
    let store = world.with_shard();
    world.run(async move {
        // The second round has new keys among flushed ones. The third replaces ten values, and parses both versions.
        for (numbers, value, parses) in [(0..100, "old", 0), (100..200, "old", 0), (0..10, "new", 20)] {
            let puts = Vec::from_iter(numbers.map(|number| put(&format!("key{number}"), value)));
            write(&store, &puts, None).await;
            PARSES.set(0);
            checkpoint(&store).await.unwrap();
            assert_eq!(PARSES.get(), parses, "{value}");
            assert_eq!(missing_and_stale(&store).await, (0, 0));
        }
    });
}

#[test]
fn entries_of_a_corrupt_previous_value_are_removed_too() {
    let world = World::new(1);
    let (store, disk) = (world.with_shard(), world.simulation.disk(world.host));
    world.run(async move {
        write(&store, &[put("key", "previous value"), put("other", "p")], None).await;
        checkpoint(&store).await.unwrap();
        let found = disk.files().into_iter().find_map(|path| {
            Some((disk.read(&path)?.windows(14).position(|bytes| bytes == b"previous value")?, path))
        });
        let (offset, path) = found.unwrap();
        disk.flip_bit(path, offset as u64, 1);
        write(&store, &[put("key", "present")], None).await;
        checkpoint(&store).await.unwrap();
        assert_eq!(missing_and_stale(&store).await, (0, 0));
    });
}

#[test]
fn wasted_lookups_of_changed_keys_make_a_checkpoint_due() {
    for (key, lookups, seconds, is_due) in
        [("key", 1, 9, false), ("key", 1, 10, true), ("key", 40_000, 0, true), ("other", 40_000, 60, false)]
    {
        let world = World::new(1);
        let store = world.with_shard();
        let writer = store.clone();
        world.run(async move { write(&writer, &[put("key", "a"), put("key", "b")], None).await });
        (0..lookups).for_each(|_| store.record_stale_lookup(SHARD, key.as_bytes()));
        world.simulation.run_for(Duration::from_millis(seconds * 1_010));
        assert_eq!(store.checkpoint_due(|_| true).is_some(), is_due, "{key} {lookups} {seconds}");
    }
}
