//! Full disks: the reserve is left to writes that free space, and deletes make the disk writable again.

use std::time::Duration;

use crate::common::contents::snapshot_item;
use crate::common::node::*;
use crate::common::*;
use bytes::Bytes;
use krita_engine::{
    CheckpointMeta, HardState, Headroom, Index, LogError, Options, ReplicaId, ShardId, Store, Term,
};
use krita_runtime::{OpenOptions, Runtime};

/// Creates a node whose disk has a capacity of `segments` segments.
fn on_a_small_disk(seed: u64, options: &Options, segments: u64) -> (World, Node) {
    let world = World::new(seed);
    let node = Node::create(options.clone(), &world);
    world.simulation.disk(world.host).set_capacity(Some(segments * u64::from(options.segment_bytes)));
    (world, node)
}

/// Fills a small disk, deletes one out of every `every` keys, and returns how long puts are still rejected after the
/// deletes.
fn refused_after_deletes(seed: u64, value_bytes: u64, every: u64) -> Duration {
    const SEGMENTS: u64 = 24;
    // The reserve holds the next manifest file, of 256 KiB, and the output of the last checkpoints.
    let base = Options { reserve_bytes: 640 << 10, compaction_factor: 1.75, ..options() };
    let (world, node) = on_a_small_disk(seed, &base, SEGMENTS);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.simulation.block_on(world.host, async move |runtime| {
        let mut keys = 0;
        while writer.try_write_all(vec![put(&key(keys), value(&random, value_bytes))], false).await.is_ok() {
            writer.checkpoint_due().await;
            keys += 1;
        }
        writer.store.set_disk_low(true);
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
                "still full after deleting one in {every} of {keys} keys"
            );
        }
        let refused = runtime.now().since(began);
        writer.write(put("new", value(&random, value_bytes))).await;
        writer.check().await;
        refused
    })
}

#[test]
fn full_disk_accepts_puts_soon_after_deletes() {
    // If values take almost half a segment each, moving them appears to free nothing.
    for (seed, value_bytes, every) in
        [(1, 45_000, 1), (2, 45_000, 5), (3, 3_000, 1), (4, 3_000, 4), (5, 300, 1), (6, 300, 5)]
    {
        let refused = refused_after_deletes(seed, value_bytes, every);
        println!("{value_bytes} bytes a value, one in {every} deleted: refused for {refused:.2?}");
        assert!(refused < Duration::from_secs(5), "{refused:?}");
    }
}

/// Inline values end up in runs, so spare segments must not count as space for them.
#[test]
fn inline_values_do_not_use_the_reserve_and_deletes_free_their_space() {
    for (seed, every) in [(1, 1), (2, 3)] {
        let base = Options { reserve_bytes: 512 << 10, ..options() };
        let (world, node) = on_a_small_disk(seed, &base, 32);
        let (random, writer) = (world.simulation.random(), node.clone());
        let keys = world.run(async move {
            writer.store.enable_inline_values().await.unwrap();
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
        // Merges use space temporarily.
        world.simulation.run_for(Duration::from_secs(2));
        let free = world.simulation.disk(world.host).available_bytes();
        assert!(keys > 3_000 && free >= base.reserve_bytes, "{free} bytes are free with {keys} keys");

        let (random, writer) = (world.simulation.random(), node.clone());
        let refused = world.simulation.block_on(world.host, async move |runtime| {
            writer.store.set_disk_low(true);
            for number in (0..keys).step_by(every) {
                writer.try_write_all(vec![Operation::Delete(key(number).into())], true).await.unwrap();
                writer.checkpoint_due().await;
            }
            let began = runtime.now();
            while writer.store.headroom() == Headroom::Full {
                writer.checkpoint_due().await;
                runtime.sleep(Duration::from_millis(20)).await;
                let waited = runtime.now().since(began);
                assert!(
                    waited < Duration::from_secs(60),
                    "still full after deleting one in {every} of {keys} keys"
                );
            }
            writer.write(put("new", value(&random, 300))).await;
            writer.check().await;
            runtime.now().since(began)
        });
        assert!(refused < Duration::from_secs(5), "{refused:?}");
    }
}

/// The store must enforce the reserve itself, because a follower cannot reject puts before they reach its log.
#[test]
fn recycled_segments_do_not_let_puts_use_the_reserve() {
    let base = Options { reserve_bytes: 1 << 20, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    let disk = world.simulation.disk(world.host);
    world.simulation.block_on(world.host, async move |runtime| {
        writer.store.enable_inline_values().await.unwrap();
        writer.write(put("a", "1")).await;
        runtime.sleep(Duration::from_secs(1)).await;
        assert!(writer.store.statistics().segments_spare > 0);
        // Another program takes the free space and half of the reserve.
        disk.set_capacity(Some(disk.used_bytes() + base.reserve_bytes / 2));
        writer.store.set_available_bytes(disk.available_bytes());
        let mut keys = 0;
        while writer.try_write_all(vec![put(&key(keys), value(&random, 400))], false).await.is_ok() {
            writer.checkpoint_due().await;
            keys += 1;
        }
        // Each write took one block of the current segment.
        assert!(keys * BLOCK as u64 <= u64::from(base.segment_bytes), "{keys} values went into the reserve");
        writer.try_write_all(vec![Operation::Delete(key(0).into())], true).await.unwrap();
    });
}

/// A few large values make an old segment qualify for garbage collection, but collecting it frees nothing in a short
/// log.
#[test]
fn full_disk_reclaims_deleted_small_values_despite_a_few_large_values() {
    // With some of these counts, an old segment qualifies for garbage collection.
    (40..70).step_by(3).for_each(delete_inline_values);
}

fn delete_inline_values(large_values: u64) {
    let base = Options { reserve_bytes: 512 << 10, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.simulation.block_on(world.host, async move |runtime| {
        let stays_full = async |most: Duration| {
            let began = runtime.now();
            while writer.store.headroom() == Headroom::Full && runtime.now().since(began) < most {
                writer.checkpoint_due().await;
                flush_directory(&runtime).await;
                runtime.sleep(Duration::from_millis(20)).await;
            }
            writer.store.headroom() == Headroom::Full
        };
        writer.store.enable_inline_values().await.unwrap();
        writer.store.set_disk_low(true);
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
        assert!(
            !stays_full(Duration::from_secs(5)).await,
            "still full after deleting a third of {keys} keys"
        );
        writer.check().await;
    });
}

/// A deleted file takes space until its directory is flushed, which a real file system does periodically.
async fn flush_directory(runtime: &Runtime) {
    runtime.sync_directory(DIRECTORY.as_ref()).await.unwrap();
}

/// Overwritten inline values take space until their runs are merged.
#[test]
fn overwritten_small_values_do_not_keep_a_disk_full() {
    // In the second case, live data nearly fills the disk, and too little is overwritten to trigger a merge by size.
    [1_500, 4_200].into_iter().step_by(case_step(2)).for_each(overwrite_all);
}

fn overwrite_all(keys: u64) {
    let base = Options { reserve_bytes: 512 << 10, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.simulation.block_on(world.host, async move |runtime| {
        writer.store.enable_inline_values().await.unwrap();
        for round in 0..40 {
            for first in (0..keys).step_by(20) {
                let began = runtime.now();
                flush_directory(&runtime).await;
                while writer.store.headroom() == Headroom::Full {
                    writer.store.set_disk_low(true);
                    writer.checkpoint_due().await;
                    flush_directory(&runtime).await;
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

/// An interrupted merge or installation may have left gigabytes of orphan files.
#[test]
fn recovery_deletes_orphan_files_before_it_allocates_space() {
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
    // Extending this truncated segment needs space too.
    disk.truncate(format!("{DIRECTORY}/segment-1"), 64 << 10);
    disk.set_capacity(Some(disk.used_bytes()));
    let node = Node { store: with(base, &world).0, state: Default::default() };
    assert!(disk.read(&left).is_none());
    world.run(async move { node.write(put("b", "2")).await });
}

/// Removing a shard queues a barrier to wait for the shard's writes. The barrier needs no disk space.
#[test]
fn shard_can_be_removed_on_a_completely_full_disk() {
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
        store.remove_shard(SHARD).await.expect("a removal needs no space");
        assert!(store.shards().is_empty());
    });
}

/// No event signals that a postponed merge now fits on the disk, so the merge task must poll.
#[test]
fn merge_is_retried_once_there_is_space() {
    let (world, node) = on_a_small_disk(1, &options(), 64);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.run(async move {
        writer.store.enable_inline_values().await.unwrap();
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
    // Another program takes all space except what the tombstones need. It then also takes all space that the log frees.
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes() + (160 << 10)));
    let writer = node.clone();
    world.run(async move { writer.checkpoint_all().await });
    node.store.set_disk_low(true);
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

/// An almost idle log does not notice when another program frees space.
#[test]
fn headroom_is_updated_when_the_caller_reports_free_space() {
    let base = Options { reserve_bytes: 512 << 10, memtable_bytes: 4 << 20, ..options() };
    let (world, node) = on_a_small_disk(1, &base, 32);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.run(async move {
        writer.store.enable_inline_values().await.unwrap();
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

/// A snapshot's inline values bypass the log and its space check.
#[test]
fn incoming_snapshot_does_not_use_the_reserve() {
    let base = Options {
        segment_bytes: 4 << 20,
        batch_bytes_max: 1 << 20,
        chunk_bytes: 256 << 10,
        reserve_bytes: 4 << 20,
        ..options()
    };
    let (world, node) = on_a_small_disk(1, &base, 8);
    let disk = world.simulation.disk(world.host);
    let free = world.run(async move {
        node.store.enable_inline_values().await.unwrap();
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
        panic!("the disk never became full")
    });
    assert!(free >= 4 << 20, "{free} bytes are free");
}

async fn try_checkpoint(store: &Store) -> Result<(), LogError> {
    let applied = store.applied(SHARD).unwrap();
    store.checkpoint(SHARD, CheckpointMeta { applied, ..CheckpointMeta::default() }).await
}

/// Each failed checkpoint leaves a frozen memtable. Every lookup must search it, and it would become a separate run.
#[test]
fn repeatedly_failing_checkpoints_leave_few_runs() {
    const WRITES: u64 = 30;
    let world = World::new(1);
    let store = create(&world, options());
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes()));
    let writer = store.clone();
    world.run(async move {
        for index in 1..=WRITES {
            // Some keys are overwritten.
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
        assert!(found.values().any(|(_, value)| value[..] == *b"30"), "the newest value wins");
    });
}

/// Truncations may use the reserve and entries may not, so a failed batch may still have truncated the log.
#[test]
fn batch_with_a_truncation_can_be_retried() {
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

#[test]
fn discard_unblocks_a_completely_full_log_and_keeps_the_vote() {
    let world = World::new(1);
    let store = create(&world, unsealed());
    world.simulation.run_for(Duration::from_secs(1));
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes()));
    let voted = HardState { term: Term(3), vote: Some(2), commit: Index(0) };
    world.run(async move {
        write_hard_state(&store, SHARD, voted).await;
        let mut batch = store.batch();
        for index in 1.. {
            batch = store.batch();
            batch.entry(SHARD, entry(index, 1, &[put("a", "1")]));
            if store.write(&batch).await.is_err() {
                break;
            }
        }
        store.discard(SHARD, "no space").await.unwrap();
        store.write(&batch).await.expect("the entry is dropped");
        assert!(store.get(SHARD, b"a").await.is_err(), "a discarded key must not look absent");
        assert!(store.clear_suspect(SHARD).await.is_err(), "only a snapshot repairs the shard");
        assert_eq!(store.scrub(u64::MAX).await, []);
    });
    world.simulation.crash(world.host);
    disk.set_capacity(None);
    let shard = world.open().1.remove(0);
    assert!(shard.is_state_corrupt);
    assert_eq!(
        (shard.suspect.as_deref(), shard.hard_state, shard.last_index),
        (Some("no space"), voted, Index(0))
    );
}
