//! Pinned views: later writes, checkpoints and compaction do not change them, and dropping one frees what it retains.

use crate::common::*;
use bytes::Bytes;
use krita_engine::{Index, Options, ReadError, Slot, SlotContent, Space, Store};

#[test]
fn inline_value_is_verified_on_every_read() {
    let world = World::new(4);
    let store = create(&world, options());
    world.run(async move {
        store.enable_inline_values().await.unwrap();
        write_and_apply(&store, 1, &[put("key", "100")]).await;
        let slot = store.get(SHARD, b"key").await.unwrap().unwrap();
        assert_eq!(store.value(SHARD, b"key", &slot).await.unwrap(), "100");
        // Simulate a bit flip in memory.
        let flipped = Slot { content: SlotContent::Inline(b"900"[..].into()), ..slot.clone() };
        let read = store.value(SHARD, b"key", &flipped).await;
        assert!(matches!(read, Err(ReadError::Corruption(_))), "{read:?}");
        let read = store.value(SHARD, b"other", &slot).await;
        assert!(matches!(read, Err(ReadError::Corruption(_))), "a value of another key: {read:?}");
    });
}

/// Inline values are not in the log, so a view retains no segment, however long it is held.
#[test]
fn view_of_inline_values_retains_no_segment() {
    let world = World::new(3);
    let store = create(&world, options());
    world.run(async move {
        store.enable_inline_values().await.unwrap();
        let value = |round: u64| vec![round as u8; 300];
        let (mut index, mut view) = (0, None);
        for round in 1..=120 {
            for number in 0..KEYS {
                index += 1;
                write_and_apply(&store, index, &[put(&key(number), value(round))]).await;
                if store.checkpoint_due(|_| true).is_some() {
                    checkpoint(&store).await;
                }
            }
            view.get_or_insert_with(|| store.pinned(SHARD).unwrap());
        }
        let statistics = store.statistics();
        assert!(statistics.segments_recycled > 20, "{statistics:?}");
        assert!(statistics.segments <= 6, "{statistics:?}");
        let view = view.unwrap();
        for (key, slot) in view.scan(b"", None, usize::MAX).await.unwrap() {
            assert_eq!(store.value(SHARD, &key, &slot).await.unwrap(), value(1));
        }
        assert_eq!(content(&store, SHARD).await.len() as u64, KEYS);
    });
}

const KEYS: u64 = 40;
const VALUE_BYTES: usize = 2 << 10;

fn key(number: u64) -> String {
    format!("key-{number:03}")
}

/// Writes every key once, and takes checkpoints that are due. Returns the index of the last entry.
async fn overwrite(store: &Store, mut index: u64, filling: u8) -> u64 {
    for number in 0..KEYS {
        index += 1;
        write_and_apply(store, index, &[put(&key(number), vec![filling; VALUE_BYTES])]).await;
        if store.checkpoint_due(|_| true).is_some() {
            checkpoint(store).await;
        }
    }
    index
}

/// The owner of a view may be waiting for a write, so a write that waited for the view would stall both.
#[test]
fn view_does_not_throttle_writers() {
    let simulated_time = |holds_view: bool| {
        let world = World::new(5);
        let store = create(&world, options());
        world.simulation.block_on(world.host, |runtime| async move {
            let mut index = overwrite(&store, 0, 1).await;
            let (began, mut view) = (runtime.now(), holds_view.then(|| store.pinned(SHARD).unwrap()));
            for round in 2..40 {
                if round == 30 {
                    drop(view.take());
                }
                index = overwrite(&store, index, round).await;
                // These values stay live, so that segments must be garbage-collected.
                index += 1;
                write_and_apply(&store, index, &[put(&format!("cold-{round}"), vec![0; VALUE_BYTES])]).await;
            }
            runtime.now().since(began)
        })
    };
    let (without, with) = (simulated_time(false), simulated_time(true));
    assert!(with < 2 * without, "{with:?} with a view, {without:?} without");
}

#[test]
fn completed_view_retains_the_segments_of_its_overlay_but_no_later_ones() {
    let world = World::new(6);
    let store = create(&world, options());
    world.run(async move {
        let mut index = overwrite(&store, 0, 1).await;
        let mut view = store.pinned(SHARD).unwrap();
        for round in 2..5 {
            index = overwrite(&store, index, round).await;
        }
        view.overlay(Space::DATA, key(0).as_bytes(), store.get(SHARD, key(0).as_bytes()).await.unwrap());
        view.complete();
        for round in 5..60 {
            index = overwrite(&store, index, round).await;
        }
        let statistics = store.statistics();
        assert!(statistics.segments_recycled > 20, "{statistics:?}");
        let items = view.scan(b"", None, usize::MAX).await.unwrap();
        assert_eq!(items.len() as u64, KEYS);
        for (number, (key, slot)) in items.iter().enumerate() {
            let filling = if number == 0 { 4 } else { 1 };
            assert_eq!(store.value(SHARD, key, slot).await.unwrap(), vec![filling; VALUE_BYTES]);
        }
        assert!(!view.retains_scarce_space());
        store.set_disk_low(true);
        assert!(view.retains_scarce_space());
        assert!(!store.pinned(SHARD).unwrap().retains_scarce_space());
    });
}

#[test]
fn view_is_stable_and_releases_its_segments_when_dropped() {
    for_seeds("pinned", 8, |seed| {
        let world = World::new(seed);
        let store = create(&world, Options { compaction_factor: 1.0, ..options() });
        world.run(async move {
            let mut index = overwrite(&store, 0, 1).await;
            let view = store.pinned(SHARD).unwrap();
            assert_eq!((view.applied(), view.retained_bytes()), (Index(KEYS), 0));
            for round in 2..12 {
                index = overwrite(&store, index, round).await;
                // Read the view page by page, as a scan does.
                let mut start = Bytes::new();
                let mut seen = 0;
                loop {
                    let page = view.scan(&start, None, 7).await.unwrap();
                    let Some((last, _)) = page.last() else { break };
                    start = [last, &b"\0"[..]].concat().into();
                    for (key, slot) in &page {
                        assert!(slot.version <= Index(KEYS), "the view has the old version");
                        let value = store.value(SHARD, key, slot).await.unwrap();
                        assert_eq!(value, vec![1; VALUE_BYTES], "round {round}");
                        seen += 1;
                    }
                }
                assert_eq!(seen, KEYS);
            }
            assert!(view.retained_bytes() > 0, "the memtables that it sees are runs by now");
            let held = store.statistics().segments;
            drop(view);
            for round in 12..40 {
                index = overwrite(&store, index, round).await;
            }
            let free = store.statistics().segments;
            assert!(free <= held, "{held} segments with the view, {free} without");
            assert_eq!(content(&store, SHARD).await.len() as u64, KEYS);
        });
    });
}
