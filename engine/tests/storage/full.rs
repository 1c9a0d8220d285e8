//! Full disks: what they leave to those who free space, and that deletes give room back.

use std::time::Duration;

use crate::common::contents::snapshot_item;
use crate::common::node::*;
use crate::common::*;
use bytes::Bytes;
use krita_engine::{CheckpointMeta, Headroom, Index, LogError, Options, ReplicaId, ShardId, Term};
use krita_runtime::sim::SimRuntime;
use krita_runtime::{Clock, Disk, File, OpenOptions};

/// A node whose disk has room for so many segments.
fn on_a_small_disk(seed: u64, options: &Options, segments: u64) -> (World, Node) {
    let world = World::new(seed);
    let node = Node::create(options.clone(), &world);
    world.simulation.disk(world.host).set_capacity(Some(segments * u64::from(options.segment_bytes)));
    (world, node)
}

/// Fills a small disk, deletes one key in `every`, and returns how long new values are refused after that.
fn refused_after_deletes(seed: u64, value_bytes: u64, every: u64) -> Duration {
    const SEGMENTS: u64 = 24;
    // Room for the manifest's next file, which takes 256 KiB, beside what the last checkpoints write.
    let base = Options { reserve_bytes: 640 << 10, compaction_factor: 1.75, ..options() };
    let (world, node) = on_a_small_disk(seed, &base, SEGMENTS);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.simulation.block_on(world.host, async move |runtime| {
        let mut keys = 0;
        while writer.try_write_all(vec![put(&key(keys), value(&random, value_bytes))], false).await.is_ok() {
            writer.checkpoint_due().await;
            keys += 1;
        }
        writer.store.want_room(true);
        for number in (0..keys).step_by(every as usize) {
            writer.try_write_all(vec![Operation::Delete(key(number).into())], true).await.unwrap();
            writer.checkpoint_due().await;
        }
        let began = runtime.now();
        while writer.store.headroom() == Headroom::Full {
            writer.checkpoint_due().await;
            runtime.sleep(Duration::from_millis(20)).await;
            assert!(
                runtime.now().since(began) < Duration::from_secs(60),
                "of {keys} keys one in {every} is gone"
            );
        }
        let refused = runtime.now().since(began);
        writer.write(put("new", value(&random, value_bytes))).await;
        writer.check().await;
        refused
    })
}

#[test]
fn a_full_disk_takes_new_values_soon_after_deletes() {
    // Values of almost half a segment look as if moving them could gain nothing.
    for (seed, value_bytes, every) in
        [(1, 45_000, 1), (2, 45_000, 5), (3, 3_000, 1), (4, 3_000, 4), (5, 300, 1), (6, 300, 5)]
    {
        let refused = refused_after_deletes(seed, value_bytes, every);
        println!("{value_bytes} bytes a value, one in {every} deleted: refused for {refused:.2?}");
        assert!(refused < Duration::from_secs(5), "{refused:?}");
    }
}

/// What comes beside its key leaves the log for a run: what the log has ready is no room for it.
#[test]
fn small_values_leave_the_reserve_alone_and_deletes_give_their_room_back() {
    for (seed, every) in [(1, 1), (2, 3)] {
        let base = Options { reserve_bytes: 512 << 10, ..options() };
        let (world, node) = on_a_small_disk(seed, &base, 32);
        let (random, writer) = (world.simulation.random(), node.clone());
        let keys = world.run(async move {
            writer.store.keep_values_beside_keys().await.unwrap();
            let mut keys = 0;
            while writer.store.headroom() != Headroom::Full {
                let puts = (keys..keys + 10).map(|number| put(&key(number), value(&random, 300)));
                writer.write_all(puts.collect()).await;
                writer.checkpoint_due().await;
                keys += 10;
            }
            writer.checkpoint_all().await;
            keys
        });
        // Merges take room for a while.
        world.simulation.run_for(Duration::from_secs(2));
        let free = world.simulation.disk(world.host).available_bytes();
        assert!(keys > 3_000 && free >= base.reserve_bytes, "{free} bytes are free beside {keys} keys");

        let (random, writer) = (world.simulation.random(), node.clone());
        let refused = world.simulation.block_on(world.host, async move |runtime| {
            writer.store.want_room(true);
            for number in (0..keys).step_by(every) {
                writer.try_write_all(vec![Operation::Delete(key(number).into())], true).await.unwrap();
                writer.checkpoint_due().await;
            }
            let began = runtime.now();
            while writer.store.headroom() == Headroom::Full {
                writer.checkpoint_due().await;
                runtime.sleep(Duration::from_millis(20)).await;
                let waited = runtime.now().since(began);
                assert!(waited < Duration::from_secs(60), "of {keys} keys one in {every} is gone");
            }
            writer.write(put("new", value(&random, 300))).await;
            writer.check().await;
            runtime.now().since(began)
        });
        assert!(refused < Duration::from_secs(5), "{refused:?}");
    }
}

/// A follower does not choose what it is sent.
#[test]
fn segments_that_are_used_again_and_again_do_not_let_values_into_the_reserve() {
    let base = Options { reserve_bytes: 1 << 20, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    let disk = world.simulation.disk(world.host);
    world.simulation.block_on(world.host, async move |runtime| {
        writer.store.keep_values_beside_keys().await.unwrap();
        writer.write(put("a", "1")).await;
        runtime.sleep(Duration::from_secs(1)).await;
        assert!(writer.store.statistics().segments_spare > 0);
        // Somebody else takes the rest, and a part of the reserve.
        disk.set_capacity(Some(disk.used_bytes() + base.reserve_bytes / 2));
        writer.store.set_available_bytes(disk.available_bytes());
        let mut keys = 0;
        while writer.try_write_all(vec![put(&key(keys), value(&random, 400))], false).await.is_ok() {
            writer.checkpoint_due().await;
            keys += 1;
        }
        // Each took a block of the segment that was there.
        assert!(keys * BLOCK as u64 <= u64::from(base.segment_bytes), "{keys} values went into the reserve");
        writer.try_write_all(vec![Operation::Delete(key(0).into())], true).await.unwrap();
    });
}

/// Some large values in an old segment make it worth emptying, but a short log gains nothing by that.
#[test]
fn a_few_large_values_do_not_keep_a_disk_full_of_deleted_ones() {
    // With some of these numbers an old segment stays that is worth emptying.
    (40..70).step_by(3).for_each(delete_beside);
}

fn delete_beside(large_values: u64) {
    let base = Options { reserve_bytes: 512 << 10, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.simulation.block_on(world.host, async move |runtime| {
        let stays_full = async |most: Duration| {
            let began = runtime.now();
            while writer.store.headroom() == Headroom::Full && runtime.now().since(began) < most {
                writer.checkpoint_due().await;
                note_removals(&runtime).await;
                runtime.sleep(Duration::from_millis(20)).await;
            }
            writer.store.headroom() == Headroom::Full
        };
        writer.store.keep_values_beside_keys().await.unwrap();
        writer.store.want_room(true);
        let large = (0..large_values).map(|number| put(&format!("a{number}"), value(&random, 3_000)));
        writer.write_all(large.collect()).await;
        let mut keys = 0;
        while !stays_full(Duration::from_secs(2)).await {
            let puts = (keys..keys + 20).map(|number| put(&key(number), value(&random, 300)));
            writer.write_all(puts.collect()).await;
            writer.checkpoint_due().await;
            keys += 20;
        }
        writer.checkpoint_all().await;
        for first in (0..keys).step_by(60) {
            let deletes = (first..first + 60).step_by(3).map(|number| Operation::Delete(key(number).into()));
            writer.try_write_all(deletes.collect(), true).await.unwrap();
        }
        writer.checkpoint_all().await;
        assert!(!stays_full(Duration::from_secs(5)).await, "of {keys} keys one in three is gone");
        writer.check().await;
    });
}

/// Removed files take their space until the file system has noted their removal, which it does by itself in time.
async fn note_removals(runtime: &SimRuntime) {
    runtime.sync_directory(DIRECTORY.as_ref()).await.unwrap();
}

/// What was overwritten takes room as well, until runs are merged.
#[test]
fn overwritten_small_values_do_not_keep_a_disk_full() {
    // The second time nearly all that fits is alive, and too little is overwritten for ordinary merges.
    [1_500, 4_200].into_iter().for_each(overwrite_all);
}

fn overwrite_all(keys: u64) {
    let base = Options { reserve_bytes: 512 << 10, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.simulation.block_on(world.host, async move |runtime| {
        writer.store.keep_values_beside_keys().await.unwrap();
        for round in 0..40 {
            for first in (0..keys).step_by(20) {
                let began = runtime.now();
                note_removals(&runtime).await;
                while writer.store.headroom() == Headroom::Full {
                    writer.store.want_room(true);
                    writer.checkpoint_due().await;
                    note_removals(&runtime).await;
                    runtime.sleep(Duration::from_millis(20)).await;
                    let waited = runtime.now().since(began);
                    assert!(
                        waited < Duration::from_secs(60),
                        "full in round {round}, with {keys} keys alive"
                    );
                }
                let puts = (first..first + 20).map(|number| put(&key(number), value(&random, 400)));
                writer.write_all(puts.collect()).await;
                writer.checkpoint_due().await;
            }
        }
        writer.check().await;
    });
}

/// A merge or an installation that was cut short may have left gigabytes.
#[test]
fn a_log_opens_in_the_room_that_its_leftovers_take() {
    let world = World::new(1);
    let base = Options { reserve_bytes: 512 << 10, ..options() };
    let node = Node::create(base.clone(), &world);
    world.run(async move {
        node.write(put("a", "1")).await;
        node.checkpoint_all().await;
        node.store.close().await;
    });
    let disk = world.simulation.disk(world.host);
    let left = format!("{DIRECTORY}/run-1-77");
    let path = left.clone();
    world.simulation.block_on(world.host, async move |runtime| {
        let options = OpenOptions { write: true, create: true, durable_writes: false };
        let file = runtime.open(path.as_ref(), options).await.unwrap();
        let mut buffer = file.buffer(2 << 20);
        buffer.fill(7);
        file.write_at(buffer, 0).await.unwrap();
    });
    // The end of a segment is missing, which needs room, too.
    disk.truncate(format!("{DIRECTORY}/segment-1"), 64 << 10);
    disk.set_capacity(Some(disk.used_bytes()));
    let node = Node { store: with(base, &world).0, state: Default::default() };
    assert!(disk.read(&left).is_none());
    world.run(async move { node.write(put("b", "2")).await });
}

/// What waits until the shard's writes have ended writes nothing itself.
#[test]
fn a_shard_is_removed_from_a_log_that_has_no_room_at_all() {
    let world = World::new(1);
    let store = create(&world, unsealed());
    world.simulation.run_for(Duration::from_secs(1));
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes()));
    world.run(async move {
        for index in 1.. {
            let mut batch = store.batch();
            batch.entry(SHARD, entry(index, 1, &[put("a", "1")]));
            match store.write(batch).await {
                Ok(()) => {}
                Err(LogError::DiskFull(_)) => break,
                Err(error) => panic!("{error}"),
            }
        }
        store.remove_shard(SHARD).await.expect("it needs no room");
        assert!(store.shards().is_empty());
    });
}

/// Nobody tells a log that there is room for a merge that lacked some.
#[test]
fn a_merge_without_room_is_tried_again() {
    let (world, node) = on_a_small_disk(1, &options(), 64);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.run(async move {
        writer.store.keep_values_beside_keys().await.unwrap();
        for number in 0..3_000 {
            writer.write(put(&key(number), value(&random, 300))).await;
            writer.checkpoint_due().await;
        }
        writer.checkpoint_all().await;
        for first in (0..3_000).step_by(100) {
            let deletes = (first..first + 100).map(|number| Operation::Delete(key(number).into()));
            writer.write_all(deletes.collect()).await;
        }
    });
    // Somebody else takes what is free but for the tombstones, and what the log gives back.
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes() + (160 << 10)));
    let writer = node.clone();
    world.run(async move { writer.checkpoint_all().await });
    node.store.want_room(true);
    for _ in 0..4 {
        disk.set_capacity(Some(disk.used_bytes()));
        world.simulation.run_for(Duration::from_secs(1));
    }
    let run_bytes = node.store.statistics().run_bytes;
    assert!(run_bytes > 900_000 && node.store.headroom() == Headroom::Full);
    disk.set_capacity(Some(disk.used_bytes() + run_bytes / 2));
    world.simulation.run_for(Duration::from_secs(3));
    assert!(node.store.headroom() != Headroom::Full && node.store.statistics().run_bytes < run_bytes / 2);
}

/// A log does not notice that somebody frees space while little is written to it.
#[test]
fn a_log_goes_by_what_it_is_told_of_the_disk() {
    let base = Options { reserve_bytes: 512 << 10, memtable_bytes: 4 << 20, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.run(async move {
        writer.store.keep_values_beside_keys().await.unwrap();
        let mut keys = 0;
        while writer.store.headroom() != Headroom::Full {
            writer.write(put(&key(keys), value(&random, 300))).await;
            keys += 1;
        }
    });
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some((32 + 2) * u64::from(base.segment_bytes)));
    node.store.set_available_bytes(disk.available_bytes());
    assert_ne!(node.store.headroom(), Headroom::Full);
}

/// The small values of a snapshot go to runs, past the log.
#[test]
fn a_snapshot_leaves_the_reserve_alone() {
    let base = Options {
        segment_bytes: 4 << 20,
        batch_bytes_max: 1 << 20,
        piece_bytes: 256 << 10,
        reserve_bytes: 4 << 20,
        ..options()
    };
    let (world, node) = on_a_small_disk(1, &base, 8);
    let disk = world.simulation.disk(world.host);
    let free = world.run(async move {
        node.store.keep_values_beside_keys().await.unwrap();
        let mut installer = node.store.snapshot_installer(ShardId(1), ReplicaId(1)).await.unwrap();
        let item = |number: u64| {
            let (key, value) = (Bytes::from(format!("{number:08}")), Bytes::from(vec![1; 500]));
            snapshot_item(key, Index(1), value)
        };
        for first in (0..100_000).step_by(100) {
            let added = installer.add((first..first + 100).map(item).collect()).await;
            match added {
                Ok(()) => {}
                Err(LogError::DiskFull(_)) => return disk.available_bytes(),
                Err(error) => panic!("{error}"),
            }
            assert!(disk.available_bytes() >= base.reserve_bytes, "after {first} items");
        }
        panic!("the disk has no room for all")
    });
    assert!(free >= 4 << 20, "{free} bytes are free");
}

async fn try_checkpoint(store: &SimStore) -> Result<(), LogError> {
    let applied = store.applied(SHARD).unwrap();
    store.checkpoint(SHARD, CheckpointMeta { applied, ..CheckpointMeta::default() }).await
}

/// Every lookup goes through what they leave, and each part would become a run of its own.
#[test]
fn checkpoints_that_fail_again_and_again_leave_little_behind() {
    const WRITES: u64 = 30;
    let world = World::new(1);
    let store = create(&world, options());
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes()));
    let writer = store.clone();
    world.run(async move {
        for index in 1..=WRITES {
            // Some keys again and again.
            write_and_apply(&writer, index, &[put(&format!("key{}", index % 20), index.to_string())]).await;
            let failed = try_checkpoint(&writer).await;
            assert!(matches!(failed, Err(LogError::DiskFull(_))), "{failed:?}");
        }
    });
    disk.set_capacity(None);
    world.run(async move {
        try_checkpoint(&store).await.unwrap();
        assert!(store.statistics().runs < 10, "{} runs", store.statistics().runs);
        let found = content(&store, SHARD).await;
        assert_eq!(found.len(), 20);
        assert!(found.values().any(|(_, value)| value[..] == *b"30"), "the newest counts");
    });
}

/// Truncations may use the reserve and entries may not, so a batch that was refused may have cut the log all the same.
#[test]
fn a_batch_that_has_cut_the_log_can_be_written_again() {
    let world = World::new(1);
    let store = create(&world, options());
    let of_term = |term, index| entry(index, term, &[put("k", "v")]);
    world.run(async move {
        write_entries(&store, SHARD, (1..=3).map(|index| of_term(1, index)).collect()).await;
        let mut batch = store.batch();
        batch.entry(SHARD, of_term(1, 4));
        batch.truncate_after(SHARD, Index(1));
        batch.entry(SHARD, of_term(2, 2));
        for _ in 0..2 {
            store.write(&batch).await.unwrap();
        }
    });
    world.simulation.crash(world.host);
    let (store, shards) = world.open();
    assert_eq!((shards[0].last_index, &shards[0].suspect), (Index(2), &None));
    assert_eq!(store.term_at(SHARD, Index(2)), Some(Term(2)));
}
