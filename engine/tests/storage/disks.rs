//! Failing, full and long-used disks: which errors callers get, what keeps working, and that stale data never
//! reappears.

use std::path::PathBuf;
use std::time::Duration;

use crate::common::*;
use bytes::Bytes;
use krita_engine::{
    CheckpointMeta, HardState, Headroom, Index, LogError, OpenError, Options, ReplicaId, ShardId, Store, Term,
};
use krita_runtime::sim::AfterFailedSync;

#[test]
fn failed_write_poisons_the_log_until_restart() {
    let world = World::new(1);
    let store = create(&world, unsealed());
    world.simulation.run_for(Duration::from_millis(200));
    world.simulation.disk(world.host).fail_writes(1);
    let writer = store.clone();
    world.run(async move {
        for index in 1..=3 {
            let mut batch = writer.batch();
            batch.entry(SHARD, entry(index.min(1), 1, &[put("k", "v")]));
            assert!(matches!(writer.write(batch).await, Err(LogError::Poisoned(_))));
        }
        assert_eq!(writer.last_index(SHARD), Some(Index(0)));
        let checkpointed = writer.checkpoint(SHARD, CheckpointMeta::default()).await;
        assert!(matches!(checkpointed, Err(LogError::Poisoned(_))));
    });
    assert!(store.poisoned().is_some());
    drop(store);
    world.simulation.kill(world.host);
    let (store, shards) = world.open();
    assert!(shards[0].last_index <= Index(1));
    assert_eq!(store.poisoned(), None);
}

/// A larger segment size applies only to new logs.
#[test]
fn existing_log_opens_with_a_larger_segment_size() {
    for shortest in [false, true] {
        let world = World::new(1);
        let short = match shortest {
            true => Options { segment_bytes: 40 << 10, batch_bytes_max: 36 << 10, ..unsealed() },
            false => unsealed(),
        };
        let store = create(&world, short);
        let value = Bytes::from(vec![7; 300_000]);
        let large = value.clone();
        world.run(async move {
            write_and_apply(&store, 1, &[put("a", "1")]).await;
            store.close().await;
        });
        let long = Options::new(PathBuf::from(DIRECTORY), krita_engine::LogId(0));
        let (store, _) = open_with(&world, Options { reserve_bytes: 0, ..long }).expect("it is a sound log");
        world.run(async move {
            let record = store.read_entries(SHARD, Index(1), Index(1), usize::MAX).await.unwrap().remove(0);
            store.apply(SHARD, Index(1), changes(Index(1), &record.payload, &mut State::new(), false));
            write_and_apply(&store, 2, &[put("b", large)]).await;
            assert_eq!(content(&store, SHARD).await[&b"b"[..]].1, value);
        });
    }
}

/// Many shards share a log. Without the cache of replayed payloads, each shard would read most of the log again to
/// apply its own entries.
#[test]
fn replayed_entries_are_applied_without_a_second_read() {
    let written: Vec<_> = (1..=9).map(|index| entry(index, 1, &[put("k", vec![index as u8; 900])])).collect();
    // The smaller budget fits one and a half entries.
    for (budget, in_memory) in [(1 << 20, 9), (1_500, 1)] {
        let world = World::new(1);
        let (store, entries) = (create(&world, unsealed()), written.clone());
        world.run(async move { write_entries(&store, SHARD, entries).await });
        world.simulation.crash(world.host);
        let caches = Options { block_cache_bytes: 0, value_cache_bytes: 0, ..unsealed() };
        let (store, shards) = open_with(&world, Options { memtable_bytes: budget, ..caches }).expect("sound");
        assert_eq!(shards[0].last_index, Index(9));
        let expected = written.clone();
        let disk = world.simulation.disk(world.host);
        world.run(async move {
            for (index, expected) in (1..).zip(expected) {
                disk.fail_reads(1);
                let read = |through| store.read_entries(SHARD, Index(index), Index(through), usize::MAX);
                assert_eq!(read(index).await.is_ok(), index <= in_memory, "entry {index}");
                assert_eq!(read(index).await.expect("only one read fails")[0], expected);
                let changes = changes(expected.index, &expected.payload, &mut State::new(), false);
                store.apply(SHARD, Index(index), changes);
            }
            disk.fail_reads(0);
            let all = store.read_entries(SHARD, Index(1), Index(9), usize::MAX).await.expect("sound");
            assert_eq!(all.len(), 9, "applied ones are read from the disk");
        });
    }
}

#[test]
fn writes_to_a_full_disk_fail_until_space_is_freed() {
    let world = World::new(1);
    let store = World::with_shard(&world);
    world.simulation.run_for(Duration::from_millis(100));
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes()));
    let writer = store.clone();
    let full = world.run(async move {
        for index in 1..100 {
            let mut batch = writer.batch();
            batch.entry(SHARD, entry(index, 1, &[put(&format!("k{index}"), vec![1; 12_000])]));
            match writer.write(batch).await {
                Ok(()) => {
                    let record = entry(index, 1, &[put(&format!("k{index}"), vec![1; 12_000])]);
                    let changes = changes(record.index, &record.payload, &mut State::new(), false);
                    writer.apply(SHARD, record.index, changes);
                }
                Err(LogError::DiskFull(_)) => return index,
                Err(error) => panic!("{error}"),
            }
        }
        panic!("the disk was never full")
    });
    assert_eq!(store.poisoned(), None);
    disk.set_capacity(None);
    let writer = store.clone();
    world.run(async move {
        assert_eq!(writer.last_index(SHARD), Some(Index(full - 1)));
        assert_eq!(content(&writer, SHARD).await.len() as u64, full - 1, "reads still work");
        write_and_apply(&writer, full, &[put("again", "space")]).await;
    });
    drop(store);
    world.simulation.crash(world.host);
    assert_eq!(world.open().1[0].last_index, Index(full));
}

/// Another program has taken all space, including the reserve. The log continues with its existing files.
#[test]
fn completely_full_disk_does_not_poison_the_log() {
    let world = World::new(3);
    let store = World::with_shard(&world);
    world.simulation.run_for(Duration::from_millis(100));
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes()));
    let meta = |store: &Store| CheckpointMeta {
        applied: store.applied(SHARD).unwrap(),
        // This metadata does not fit into the remaining space of the manifest file.
        configuration: Bytes::from(vec![7; 12_000]),
        ..CheckpointMeta::default()
    };
    let writer = store.clone();
    let refused = world.run(async move {
        for _ in 0..100 {
            if let Err(error) = writer.checkpoint(SHARD, meta(&writer)).await {
                return error;
            }
        }
        panic!("the manifest never needs its next file")
    });
    assert!(matches!(refused, LogError::DiskFull(_)), "{refused}");
    assert_eq!(store.poisoned(), None);
    disk.set_capacity(None);
    let writer = store.clone();
    world.run(async move {
        write_and_apply(&writer, 1, &[put("again", "space")]).await;
        writer.checkpoint(SHARD, meta(&writer)).await.unwrap();
    });
    drop(store);
    world.simulation.crash(world.host);
    assert_eq!(world.open().1[0].checkpoint.applied, Index(1));
}

#[test]
fn writes_that_free_space_may_use_the_reserve() {
    let world = World::new(2);
    let with_reserve = || Options { reserve_bytes: 600 << 10, segments_spare: 0, ..options() };
    let store = create(&world, with_reserve());
    let disk = world.simulation.disk(world.host);
    disk.set_capacity(Some(disk.used_bytes() + (700 << 10)));
    let writer = store.clone();
    world.run(async move {
        let write = |index: u64, frees: bool, operations: Vec<Operation>| {
            let mut batch = writer.batch();
            batch.may_use_reserve(frees);
            batch.entry(SHARD, entry(index, 1, &operations));
            writer.write(batch)
        };
        let mut index = 1;
        let full = loop {
            match write(index, false, vec![put("k", vec![1; 12_000])]).await {
                Ok(()) => index += 1,
                Err(error) => break error,
            }
        };
        assert!(matches!(full, LogError::DiskFull(_)), "{full}");
        assert_eq!(writer.headroom(), Headroom::Full);
        assert_eq!(writer.statistics().queue_bytes, 0);
        // The first entry frees space and is written. The second frees none and fails, so the third fails too.
        let small = || vec![Operation::Delete(Bytes::from_static(b"k"))];
        let (first, second, third) = (
            write(index, true, small()),
            write(index + 1, false, vec![put("k", vec![1; 47_000])]),
            write(index + 2, true, small()),
        );
        let (first, second, third) = futures_util::future::join3(first, second, third).await;
        first.unwrap();
        assert!(second.is_err() == third.is_err(), "no gap: {second:?}, {third:?}");
        let last = writer.last_index(SHARD).unwrap();
        assert_eq!(last, Index(if second.is_ok() { index + 2 } else { index }));
        assert_eq!(writer.statistics().queue_bytes, 0);
        // Shards can still be created and removed.
        writer.create_shard(ShardId(2), ReplicaId(1), CheckpointMeta::default()).await.unwrap();
        writer.remove_shard(ShardId(2)).await.unwrap();
        assert_eq!(writer.poisoned(), None);
    });
    let last = store.last_index(SHARD).unwrap();
    drop(store);
    world.simulation.crash(world.host);
    let segment = u64::from(options().segment_bytes);
    let leave = |bytes| disk.set_capacity(Some(disk.used_bytes() + bytes));
    leave(segment - BLOCK as u64);
    match open_with(&world, with_reserve()) {
        Err(OpenError::NoSpace { available, needed, .. }) => {
            assert_eq!((available, needed), (segment - BLOCK as u64, segment));
        }
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("the log opened without space for a segment"),
    }
    // A log that has used its reserve still opens, and reports that it is full.
    leave(segment);
    let (store, shards) = open_with(&world, with_reserve()).unwrap();
    assert_eq!(shards[0].last_index, last);
    world.simulation.run_for(Duration::from_millis(10));
    assert_eq!(store.headroom(), Headroom::Full);
    disk.set_capacity(None);
    world
        .run(async move { write_entries(&store, SHARD, vec![entry(last.0 + 1, 1, &[put("a", "b")])]).await });
}

#[test]
fn large_entry_does_not_delay_another_shard() {
    let world = World::new(1);
    let large = || Options { segment_bytes: 8 << 20, ..unsealed() };
    let store = create(&world, large());
    let writer = store.clone();
    let big = vec![9; 3 << 20];
    let expected = big.clone();
    world.run(async move {
        writer.create_shard(ShardId(2), ReplicaId(1), CheckpointMeta::default()).await.unwrap();
        let mut batch = writer.batch();
        batch.entry(SHARD, entry(1, 1, &[put("big", big)]));
        batch.entry(SHARD, entry(2, 1, &[put("after", "big")]));
        let slow = writer.write(batch);
        let quick = async {
            let before = writer.statistics().batches;
            write_entries(&writer, ShardId(2), vec![entry(1, 1, &[put("small", "v")])]).await;
            assert!(writer.statistics().batches - before <= 2, "the small one goes with the next batch");
            assert_eq!(writer.last_index(SHARD), Some(Index(0)));
        };
        let (slow, ()) = futures_util::future::join(slow, quick).await;
        slow.unwrap();
        assert!(writer.statistics().batches > 100);
    });
    world.simulation.crash(world.host);
    let (store, shards) = open_with(&world, large()).unwrap();
    assert_eq!(shards[0].last_index, Index(2));
    world.run(async move {
        let entries = store.read_entries(SHARD, Index(1), Index(2), usize::MAX).await.unwrap();
        for entry in &entries {
            let changes = changes(entry.index, &entry.payload, &mut State::new(), false);
            store.apply(SHARD, entry.index, changes);
        }
        let slot = store.get(SHARD, b"big").await.unwrap().unwrap();
        assert!(slot.extents().len() > 100);
        assert_eq!(store.value(SHARD, b"big", &slot).await.unwrap(), Bytes::from(expected));
        checkpoint(&store).await;
    });
    world.simulation.crash(world.host);
    let (store, _) = open_with(&world, large()).unwrap();
    world.run(async move {
        let mut source = store.snapshot_source(SHARD).await.unwrap();
        assert_eq!(source.next(usize::MAX).await.unwrap().len(), 2);
    });
}

#[test]
fn stale_batches_in_a_recycled_segment_are_ignored() {
    let mut with_old_bytes = 0;
    for seed in 0..20 {
        let world = World::new(seed);
        let store = World::with_shard(&world);
        let writer = store.clone();
        let last = world.run(async move {
            let (mut index, mut more) = (0, 1 + seed);
            while more > 0 {
                index += 1;
                write_and_apply(&writer, index, &[put("k", vec![index as u8; 1_000])]).await;
                if index % 20 == 0 {
                    checkpoint(&writer).await;
                }
                more -= u64::from(writer.statistics().segments_recycled >= 6);
            }
            index
        });
        drop(store);
        world.simulation.crash(world.host);
        with_old_bytes += u64::from(world.files("segment-").into_iter().any(|path| {
            // Intact batches from an earlier use of the file start exactly where the newest segment's chain ends.
            let segment = world.read(path);
            let number = |offset: usize| segment[offset + 24..offset + 32].to_vec();
            batches(&segment).windows(2).any(|pair| number(pair[0]) > number(pair[1]))
        }));
        let (store, shards) = world.open();
        assert_eq!(shards[0].last_index, Index(last));
        assert!(store.statistics().segments <= 8, "dead segments are used again");
        let state = world.run(async move {
            let from = store.applied(SHARD).unwrap().next();
            if from <= Index(last) {
                for entry in store.read_entries(SHARD, from, Index(last), usize::MAX).await.unwrap() {
                    let changes = changes(entry.index, &entry.payload, &mut State::new(), false);
                    store.apply(SHARD, entry.index, changes);
                }
            }
            content(&store, SHARD).await
        });
        assert_eq!(state[&b"k"[..]], (Index(last), Bytes::from(vec![last as u8; 1_000])));
    }
    assert!(with_old_bytes >= 10, "the case was met {with_old_bytes} times");
}

#[test]
fn hard_state_survives_the_reuse_of_its_segment() {
    let world = World::new(4);
    let store = World::with_shard(&world);
    let writer = store.clone();
    let vote = HardState { term: Term(9), vote: Some(3), commit: Index(0) };
    world.run(async move {
        writer.create_shard(ShardId(2), ReplicaId(1), CheckpointMeta::default()).await.unwrap();
        write_hard_state(&writer, ShardId(2), vote).await;
        let mut index = 0;
        while writer.statistics().segments_recycled < 6 {
            index += 1;
            write_and_apply(&writer, index, &[put("k", vec![1; 1_000])]).await;
            if index % 20 == 0 {
                checkpoint(&writer).await;
            }
        }
    });
    drop(store);
    world.simulation.crash(world.host);
    assert_eq!(world.open().1[1].hard_state, vote);
}

#[test]
fn full_manifest_file_is_replaced_by_a_new_file() {
    let world = World::new(4);
    let store = World::with_shard(&world);
    let writer = store.clone();
    world.run(async move {
        for index in 1..=150 {
            write_and_apply(&writer, index, &[put("k", vec![index as u8; 100])]).await;
            checkpoint(&writer).await;
        }
    });
    drop(store);
    world.simulation.crash(world.host);
    let (_, shards) = world.open();
    assert_eq!(shards[0].checkpoint.applied, Index(150));
    let manifests = world.files("manifest-");
    assert_eq!(manifests.len(), 1);
    assert_ne!(manifests[0], PathBuf::from("/data/log0/manifest-1"));
    assert!(world.files("run-").len() <= 9, "old runs are merged and removed");
}

#[test]
fn segment_left_by_a_killed_process_is_flushed_before_use() {
    let mut left = 0;
    for step in 0..60 {
        let world = World::new(step);
        let store = create(&world, unsealed());
        let made = world.files("segment-").len();
        let writer = store.clone();
        world.simulation.spawn_on(world.host, move |_| async move {
            for index in 1..u64::MAX {
                write_and_apply(&writer, index, &[put("k", vec![1; 12_000])]).await;
            }
        });
        // The log moves on to its spare segment and creates another one.
        while world.files("segment-").len() == made {
            world.simulation.run_for(Duration::from_micros(20));
        }
        world.simulation.run_for(Duration::from_micros(20) * step as u32);
        drop(store);
        world.simulation.kill(world.host);
        let disk = world.simulation.disk(world.host);
        let is_durable = |path: &PathBuf| disk.read_durable(path) == disk.read(path);
        let found = world.files("segment-");
        left += u32::from(!found.iter().all(is_durable));
        let (_store, _) = world.open();
        assert!(found.iter().all(is_durable), "after {step} steps");
    }
    assert!(left >= 10, "a segment was half made {left} times");
}

#[test]
fn zeroing_a_new_segment_is_throttled_unless_the_writer_needs_it() {
    // A segment takes 32 slices of zeros, each at least 10 ms long.
    let slow = |segments_spare| {
        let (segment_bytes, batch_bytes_max, chunk_bytes) = (8 << 20, 2 << 20, 512 << 10);
        let world = World::new(1);
        world.simulation.disk(world.host).slow(Duration::from_millis(10));
        let options = Options { segments_spare, segment_bytes, batch_bytes_max, chunk_bytes, ..unsealed() };
        let store = create(&world, options);
        (world, store)
    };

    let (world, store) = slow(1);
    world.simulation.run_for(Duration::from_millis(480));
    assert_eq!(store.statistics().zeroed_bytes, 0, "pacing halves the speed of zeroing");
    world.simulation.run_for(Duration::from_millis(480));
    assert_eq!(store.statistics().zeroed_bytes, 8 << 20);

    let (world, store) = slow(0);
    let waited = world.simulation.block_on(world.host, async move |runtime| {
        for index in 1..20 {
            let began = runtime.now();
            write_and_apply(&store, index, &[put("k", vec![1; 1 << 20])]).await;
            if store.statistics().zeroed_bytes > 0 {
                return runtime.now().since(began);
            }
        }
        panic!("no second segment was needed")
    });
    assert!(waited < Duration::from_millis(480), "{waited:?}");
}

/// Data that a flush failed to write is still readable after a restart, but no later flush writes it.
#[test]
fn manifest_survives_power_loss_after_a_failed_flush() {
    for seed in 1..=20 {
        let world = World::new(seed);
        let store = World::with_shard(&world);
        world.simulation.run_for(Duration::from_millis(200));
        let disk = world.simulation.disk(world.host);
        disk.fail_syncs(1);
        disk.after_failed_syncs(AfterFailedSync::MarkedClean);
        let writer = store.clone();
        // The format upgrade writes a new manifest file.
        let refused = world.run(async move { writer.enable_inline_values().await });
        assert!(matches!(refused, Err(LogError::Poisoned(_))), "{refused:?}");
        drop(store);
        world.simulation.kill(world.host);

        let store = world.open().0;
        let writer = store.clone();
        world.run(async move {
            write_and_apply(&writer, 1, &[put("k", "v")]).await;
            checkpoint(&writer).await;
            write_and_apply(&writer, 2, &[put("k", "w")]).await;
            checkpoint(&writer).await;
        });
        drop(store);
        world.simulation.crash(world.host);
        assert_eq!(world.open().1[0].checkpoint.applied, Index(2), "seed {seed}");
    }
}
