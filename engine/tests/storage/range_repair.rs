//! Repair of bad blocks by their key range, from a second store that has applied the same entries.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{CorruptionReport, DamagedRange, Index, Options, RangeCopy, ReadError, Store};
use krita_runtime::sim::Random;

use crate::bulk::export;
use crate::common::*;
use crate::points::at_every_point;

fn key(number: u64) -> String {
    format!("{number:03}")
}

/// A base run of 100 keys, and a run of one block that overwrites, deletes and adds some. One value is in the log.
fn replica(world: &World) -> Store {
    let store = create(world, Options { run_file_bytes: 1 << 20, inline_value_bytes: 1_000, ..options() });
    world.run(async move {
        store.enable_slices().await.unwrap();
        let random = Random::new(1);
        let value = || (0..400).map(|_| random.next() as u8).collect::<Vec<_>>();
        write_and_apply(&store, 1, &(0..100).map(|it| put(&key(it), value())).collect::<Vec<_>>()).await;
        checkpoint(&store).await;
        let changes = [put("001", "new"), Operation::Delete("050".into()), put("098+", vec![7; 2_000])];
        write_and_apply(&store, 2, &changes).await;
        checkpoint(&store).await;
        store
    })
}

/// Flips a bit of a run, counted from the oldest, and lets a scrub find it.
fn damage(world: &World, store: &Store, run: usize, offset: u64) -> Vec<DamagedRange> {
    world.simulation.disk(world.host).flip_bit(&world.files("run-")[run], offset, 1);
    on(world, store, async |store| {
        let [CorruptionReport::State { corruption, .. }] = &store.scrub(u64::MAX).await[..] else {
            panic!("the scrub finds one file");
        };
        assert!(store.locate_damage(SHARD, corruption).await);
        store.damaged_ranges(SHARD)
    })
}

fn on<T: 'static>(world: &World, store: &Store, work: impl AsyncFnOnce(Store) -> T + 'static) -> T {
    let store = store.clone();
    world.run(async move { work(store).await })
}

/// An intact replica's copy of a range, and all of its contents.
fn from_peer(damaged: &DamagedRange, filter: Bytes) -> (RangeCopy, State) {
    let world = World::new(2);
    let DamagedRange { space, keys, .. } = damaged.clone();
    on(&world, &replica(&world), async move |store| {
        (store.copy_range(SHARD, space, keys, &filter).await.unwrap(), content(&store, SHARD).await)
    })
}

#[test]
fn repair_copies_only_the_keys_of_the_block_and_shows_no_older_value() {
    for (run, offset, items_max) in [(0, 20_000, 20), (1, 60, 2)] {
        let world = World::new(1);
        let store = replica(&world);
        let damaged = damage(&world, &store, run, offset).remove(0);
        let (copy, expected) = from_peer(&damaged, store.key_filter(SHARD, &damaged));
        assert!((1..=items_max).contains(&copy.items.len()));
        on(&world, &store, async move |store| {
            for index in [damaged.index_min.previous(), Index(3)] {
                assert!(
                    store.repair_range(SHARD, &damaged, RangeCopy { index, ..copy.clone() }).await.is_err()
                );
            }
            store.repair_range(SHARD, &damaged, copy).await.unwrap();
            assert_eq!(store.damaged_ranges(SHARD), []);
            // The bad bytes are outside the slices now, and must not fail a snapshot.
            export(store.clone(), u64::MAX).await;
            assert!(content(&store, SHARD).await == expected);
        });
        world.simulation.run_for(Duration::from_secs(1));
        assert_eq!(world.run(async move { store.scrub(u64::MAX).await }), [], "the flawed file is rewritten");
    }
}

#[test]
fn power_cut_leaves_the_bad_block_or_the_repair() {
    let prepare = |world: &World| {
        let store = replica(world);
        damage(world, &store, 1, 60);
        store
    };
    let (copy, expected) = from_peer(&prepare(&World::new(1)).damaged_ranges(SHARD)[0], Bytes::new());
    let repair = async move |store: Store| {
        store.repair_range(SHARD, &store.damaged_ranges(SHARD)[0], copy.clone()).await.unwrap();
    };
    at_every_point(1, prepare, repair, |world, store, _, has_finished| {
        match on(world, &store, async |store| store.get(SHARD, b"001").await) {
            Ok(_) => assert!(world.run(async move { content(&store, SHARD).await }) == expected),
            Err(error) => assert!(!has_finished && matches!(error, ReadError::Corruption(_))),
        }
    });
}

#[test]
fn drop_deletes_only_the_unreadable_keys() {
    let world = World::new(1);
    let store = replica(&world);
    let lost = damage(&world, &store, 1, 60);
    let (_, mut expected) = from_peer(&lost[0], Bytes::new());
    expected.retain(|key, _| key != "001" && key != "098+");
    store.set_lost(SHARD, &lost);
    assert!(store.is_lost(SHARD, b"001") && !store.is_lost(SHARD, b"002"));
    world.run(async move {
        assert!(matches!(store.get(SHARD, b"001").await, Err(ReadError::Lost(_))));
        store.drop_range(SHARD, &lost[0], &[]).await.unwrap();
        assert!(content(&store, SHARD).await == expected);
    });
}

#[test]
fn drop_keeps_the_keys_that_a_peer_with_overlapping_damage_can_read() {
    const BASE: (usize, u64) = (0, 20_000);
    const YOUNG: (usize, u64) = (1, 60);
    for (own, other) in [(BASE, YOUNG), (YOUNG, BASE), (YOUNG, YOUNG)] {
        let world = World::new(1);
        let store = replica(&world);
        let lost = damage(&world, &store, own.0, own.1).remove(0);
        let (_, mut expected) = from_peer(&lost, Bytes::new());
        if own == other {
            // The peer can read older values of "001" and of the deleted "050", which must not return.
            expected.retain(|key, _| key != "001" && key != "098+");
        }
        let peer_world = World::new(2);
        let peer = replica(&peer_world);
        assert!(damage(&peer_world, &peer, other.0, other.1)[0].keys.intersection(&lost.keys).is_some());
        let DamagedRange { space, keys, .. } = lost.clone();
        let filter = store.key_filter(SHARD, &lost);
        let copy =
            peer_world.run(async move { peer.salvage_range(SHARD, space, keys, &filter).await.unwrap() });
        world.run(async move {
            store.drop_range(SHARD, &lost, &copy.items).await.unwrap();
            assert!(content(&store, SHARD).await == expected, "{own:?} beside {other:?}");
        });
    }
}

#[test]
fn rescan_forgets_a_block_that_is_readable_again_behind_a_bad_one() {
    let world = World::new(1);
    let store = replica(&world);
    let first = damage(&world, &store, 0, 60);
    let flip_and_rescan = || {
        world.simulation.disk(world.host).flip_bit(&world.files("run-")[0], 20_000, 1);
        on(&world, &store, async |store| store.locate_all_damage(SHARD).await);
        store.damaged_ranges(SHARD)
    };
    let both = flip_and_rescan();
    assert_ne!(both, first);
    store.set_lost(SHARD, &both);
    assert_eq!(flip_and_rescan(), first);
}

#[test]
fn bad_bytes_that_no_key_needs_are_repaired_without_a_peer() {
    let world = World::new(1);
    let store = replica(&world);
    let footer = world.read(&world.files("run-")[0]).len() - BLOCK;
    assert_eq!(damage(&world, &store, 0, footer as u64 + 60), []);
    world.simulation.run_for(Duration::from_secs(1));
    assert_eq!(world.run(async move { store.scrub(u64::MAX).await }), []);
}

#[test]
fn old_file_accepts_an_old_copy_after_a_restart() {
    let world = World::new(1);
    drop(replica(&world));
    world.simulation.crash(world.host);
    assert_eq!(damage(&world, &world.open().0, 0, 60)[0].index_min, Index(1));
}

#[test]
fn replica_that_cannot_open_its_state_is_not_suspect() {
    let world = World::new(1);
    drop(replica(&world));
    world.simulation.crash(world.host);
    let path = world.files("run-").remove(0);
    let in_footer = (world.read(&path).len() - BLOCK + 60) as u64;
    let flip = || world.simulation.disk(world.host).flip_bit(&path, in_footer, 1);
    flip();
    let (_, shards) = world.open();
    assert!(shards[0].is_state_corrupt && shards[0].suspect.is_none());
    world.simulation.crash(world.host);
    flip();
    let (store, _) = world.open();
    assert_eq!(world.run(async move { content(&store, SHARD).await }).len(), 100, "the error has passed");
}
