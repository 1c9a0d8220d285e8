//! Unreadable blocks and lost writes: which of them are harmless, and which fail recovery. A suspect mark must never be
//! lost.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::node::{Node, key, with};
use crate::common::*;
use crate::images::{SEGMENT, all_files, five_entries, manifest_frames};
use krita_engine::{
    CheckpointMeta, CorruptionReport, HardState, Index, LogError, OpenError, Options, ReplicaId, ShardId,
    Store, open,
};
use krita_runtime::sim::{CrashOptions, ReadFault, Survival, WriteFault};

const MANIFEST: &str = "/data/log0/manifest-1";

/// Found by seed 1220 of the cluster's money simulation.
#[test]
fn creating_a_log_fails_if_the_disk_loses_the_manifest_write() {
    for (are_zeros_lost, is_frame_lost) in [(true, false), (false, true), (true, true)] {
        let world = World::new(1);
        let disk = world.simulation.disk(world.host);
        // The first write preallocates the file with zeros.
        for is_lost in [are_zeros_lost, is_frame_lost] {
            let much_later = WriteFault::RepeatedAfter(Duration::from_secs(3600));
            disk.inject_write_fault(None, if is_lost { WriteFault::Lost } else { much_later });
        }
        let refused = world.try_open().err().expect("the lost write is detected");
        assert!(refused.to_string().contains("the disk loses writes"), "{refused}");
        assert!(world.open().1.is_empty(), "the log opens once the disk works");
    }
}

#[test]
fn one_unreadable_block_at_the_manifest_tail_is_harmless() {
    let blocks = {
        let world = World::new(1);
        five_entries(&world);
        world.read(MANIFEST).len() / BLOCK
    };
    let mut opened = 0;
    for block in 0..blocks as u64 {
        let world = World::new(1);
        five_entries(&world);
        let bytes = block * BLOCK as u64..(block + 1) * BLOCK as u64;
        world.simulation.disk(world.host).fail_reads_of(MANIFEST, bytes, ReadFault::UntilWritten);
        match world.try_open() {
            Ok((_, shards)) => {
                assert_eq!((shards[0].last_index.0, &shards[0].suspect), (5, &None), "block {block}");
                opened += 1;
            }
            // Only the last frame has a copy.
            Err(error) => assert!(block < 2, "block {block}: {error}"),
        }
    }
    assert!(opened >= blocks - 2);
}

/// The next frame overwrites the last frame's copy, so the copy must not be the only intact version of that frame.
#[test]
fn new_manifest_file_is_written_if_the_last_frame_cannot_be_repaired() {
    let frames = {
        let world = World::new(1);
        five_entries(&world);
        manifest_frames(&world, MANIFEST)
    };
    // The blocks of the last frame, of its copy, and of the next two frames.
    let places = (frames - 1..frames + 3).map(|frame| (frame, true));
    for (frame, is_unreadable) in places.chain([(frames - 1, false)]) {
        let world = World::new(1);
        five_entries(&world);
        let (disk, start) = (world.simulation.disk(world.host), (frame * BLOCK) as u64);
        if is_unreadable {
            disk.fail_reads_of(MANIFEST, start..start + BLOCK as u64, ReadFault::Permanent);
        } else {
            disk.flip_bit(MANIFEST, start + 20, 1);
            disk.inject_write_fault(Some(Path::new(MANIFEST)), WriteFault::Lost);
        }
        let (store, _) = world.open();
        world.run(async move {
            for shard in 2..6 {
                store.create_shard(ShardId(shard), REPLICA, CheckpointMeta::default()).await.unwrap();
            }
        });
        world.simulation.crash(world.host);
        let (_, shards) = world.try_open().unwrap_or_else(|error| panic!("frame {frame}: {error}"));
        assert_eq!(
            (shards.len(), shards[0].last_index, &shards[0].suspect),
            (5, Index(5), &None),
            "frame {frame}"
        );
    }
}

/// A crash may tear only the copy, and the original may become corrupt later.
#[test]
fn recovery_restores_the_copy_of_the_last_frame() {
    let world = World::new(1);
    five_entries(&world);
    let frames = manifest_frames(&world, MANIFEST);
    world.simulation.disk(world.host).zero_block(MANIFEST, frames as u64);
    drop(world.open());
    assert_eq!(manifest_frames(&world, MANIFEST), frames, "no other frame has been written");
    let manifest = world.read(MANIFEST);
    let block = |number: usize| &manifest[number * BLOCK..(number + 1) * BLOCK];
    assert!(block(frames - 1) == block(frames), "the frame is stored twice");
}

/// A failure to create the file, such as a lack of descriptors, may be transient.
#[test]
fn failure_to_create_the_next_manifest_can_be_retried() {
    let world = World::new(1);
    let store = create(&world, options());
    let disk = world.simulation.disk(world.host);
    let suspect = |reason: String| {
        let store = store.clone();
        world.run(async move { store.mark_suspect(SHARD, &reason).await })
    };
    disk.set_read_only("/data/log0", true);
    // The file has 64 blocks, and each frame takes at most two.
    let refused = (0..100).find_map(|number| suspect(number.to_string()).err());
    assert!(matches!(refused, Some(LogError::Io(_))), "{refused:?}");
    assert_eq!(store.poisoned(), None);
    disk.set_read_only("/data/log0", false);
    suspect("the last".to_owned()).unwrap();
    drop(store);
    world.simulation.crash(world.host);
    assert_eq!(world.open().1[0].suspect.as_deref(), Some("the last"));
}

#[test]
fn old_manifest_file_is_kept_until_the_new_file_is_verified() {
    let world = World::new(1);
    let store = create(&world, unsealed());
    let (disk, next) = (world.simulation.disk(world.host), Path::new("/data/log0/manifest-2"));
    // The first write preallocates the file with zeros.
    disk.inject_write_fault(Some(next), WriteFault::RepeatedAfter(Duration::from_secs(3600)));
    disk.inject_write_fault(Some(next), WriteFault::Lost);
    let refused = world.run(async move { store.enable_inline_values().await });
    assert!(matches!(refused, Err(LogError::Poisoned(_))), "{refused:?}");
    world.simulation.crash(world.host);
    assert_eq!(world.open().1.len(), 1);
}

/// A log of three shards, each with a run.
fn with_runs(world: &World) {
    let node = Node::create(options(), world);
    world.run(async move {
        for number in 0..30 {
            node.write(put(&key(number), vec![1; 100])).await;
        }
        node.checkpoint_all().await;
        node.store.close().await;
    });
}

/// Makes the last block of a shard's run permanently unreadable.
fn lose_run(world: &World, shard: u32) -> PathBuf {
    let run = world.files(&format!("run-{shard}-")).remove(0);
    let length = world.read(&run).len() as u64;
    world.simulation.disk(world.host).fail_reads_of(&run, length - 1..length, ReadFault::Permanent);
    run
}

#[test]
fn unreadable_run_affects_only_its_shard() {
    let world = World::new(1);
    with_runs(&world);
    let run = lose_run(&world, 2);
    assert!(matches!(world.try_open(), Err(OpenError::Io { .. })), "it may be readable later");
    let (store, shards) = with(Options { unreadable_is_corrupt: true, ..options() }, &world);
    let affected: Vec<bool> = shards.iter().map(|shard| shard.suspect.is_some()).collect();
    assert_eq!(affected, [false, true, false]);
    assert_eq!(world.files("run-2-"), std::slice::from_ref(&run), "the file stays until it is replaced");
    world.run(async move {
        let installer = store.snapshot_installer(ShardId(2), ReplicaId(2)).await.unwrap();
        let meta = CheckpointMeta { applied: Index(60), ..CheckpointMeta::default() };
        installer.finish(meta, HardState::default()).await.unwrap();
    });
    world.simulation.run_for(Duration::from_millis(100));
    assert!(!world.files("run-2-").contains(&run), "the replaced run is deleted");
}

#[test]
fn state_opens_with_all_its_values_once_a_read_error_has_passed() {
    let world = World::new(1);
    let node = Node::create(options(), &world);
    let state = node.state.clone();
    let shard = Node::shard(b"a");
    world.run(async move {
        node.write(put("a", vec![1; 40_000])).await;
        let configuration = "members".into();
        let meta = CheckpointMeta { applied: Index(1), configuration, ..CheckpointMeta::default() };
        node.store.checkpoint(shard, meta).await.unwrap();
        node.store.close().await;
    });
    let run = lose_run(&world, shard.0);
    let (store, shards) = with(Options { unreadable_is_corrupt: true, ..options() }, &world);
    assert!(shards.iter().all(|it| it.suspect.is_none() && it.is_state_corrupt == (it.shard == shard)));
    let node = Node { store, state };
    let disk = world.simulation.disk(world.host);
    world.run(async move {
        let overwrite = async || {
            for _ in 0..30 {
                node.write(put("b", vec![2; 40_000])).await;
                node.checkpoint(Node::shard(b"b")).await;
            }
        };
        overwrite().await;
        assert!(node.store.statistics().segments_recycled > 0, "only the older segments are retained");
        assert!(node.store.reopen_state(shard).await.is_none());
        disk.clear_read_faults(run);
        assert_eq!(node.store.reopen_state(shard).await.map(|meta| meta.applied), Some(Index(1)));
        overwrite().await;
        node.check().await;
    });
}

#[test]
fn unreadable_log_tail_is_not_treated_as_a_torn_write() {
    for is_permanent in [false, true] {
        let world = World::new(1);
        let (offsets, disk) = (five_entries(&world), world.simulation.disk(world.host));
        let end = offsets[3] as u64..(offsets[4] + 2 * BLOCK) as u64;
        disk.fail_reads_of(SEGMENT, end, ReadFault::UntilWritten);
        assert!(matches!(world.try_open(), Err(OpenError::Io { .. })), "it may be readable later");
        if is_permanent {
            let (_, shards) = with(Options { unreadable_is_corrupt: true, ..options() }, &world);
            assert_eq!(shards[0].last_index, Index(3));
            assert!(shards[0].suspect.is_some(), "two acknowledged entries are missing");
        } else {
            disk.clear_read_faults(SEGMENT);
            let (_, shards) = world.open();
            assert!(shards[0].suspect.is_none() && shards[0].last_index == Index(5), "{shards:?}");
        }
    }
}

/// If no other replica has the shard's data, recovery must not discard that data automatically.
#[test]
fn strict_recovery_fails_until_the_corrupt_run_is_deleted() {
    let world = World::new(1);
    with_runs(&world);
    let (store, shards) = world.open();
    let (last, term) = (shards[1].last_index.0, shards[1].checkpoint.term.0);
    // One of these entries is written in several chunks.
    let late = [(1, 1), (2, 100_000), (3, 1)]
        .map(|(number, length)| entry(last + number, term, &[put("late", vec![number as u8; length])]));
    let newest = BTreeMap::from([(late[2].kind, Some(late[2].payload.clone()))]);
    world.run(async move {
        let mut batch = store.batch();
        late.into_iter().for_each(|late| batch.entry(ShardId(2), late));
        store.write(batch).await.unwrap();
        store.close().await;
    });
    let (run, disk) = (world.files("run-2-").remove(0), world.simulation.disk(world.host));
    let footer = world.read(&run).len() - BLOCK;
    disk.flip_bit(&run, footer as u64 + 60, 1);
    let strict = || Options { refuses_corrupt_state: true, ..options() };
    let before = all_files(&world);
    let found = match open_with(&world, strict()) {
        Err(OpenError::StateCorrupt(found)) => found,
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("it was opened"),
    };
    let named: Vec<_> =
        found.iter().map(|state| (state.shard, state.replica, &state.corruption.file)).collect();
    assert_eq!(named, [(ShardId(2), ReplicaId(2), &run)]);
    assert_eq!(found[0].newest_after_checkpoint, newest, "these entries may change the membership");
    assert!(before == all_files(&world), "a refusal changes nothing");
    disk.remove(&run);
    let (_, shards) = with(strict(), &world);
    let affected: Vec<bool> = shards.iter().map(|shard| shard.is_state_corrupt).collect();
    assert_eq!(affected, [false, true, false]);
}

/// Recovery must not mark the shard as corrupt, because the mark is permanent and the error may be transient.
#[test]
fn recovery_does_not_treat_a_failure_to_open_a_file_as_corruption() {
    let world = World::new(1);
    with_runs(&world);
    lose_run(&world, 2);
    let tolerant = || Options { unreadable_is_corrupt: true, ..options() };
    // Replace the run with a directory, which also fails to open. A crash undoes the replacement.
    let run = world.files("run-3-").remove(0);
    world.simulation.block_on(world.host, |runtime| async move {
        runtime.rename(&run, &run.with_file_name("aside")).await.unwrap();
        runtime.create_directory(&run).await.unwrap();
    });
    assert!(matches!(open_with(&world, tolerant()), Err(OpenError::Io { .. })));
    let disk = world.simulation.disk(world.host);
    disk.set_crash_options(CrashOptions { directory_changes: Survival::Nothing, ..CrashOptions::default() });
    world.simulation.crash(world.host);
    let (_, shards) = with(tolerant(), &world);
    let affected: Vec<bool> = shards.iter().map(|shard| shard.suspect.is_some()).collect();
    assert_eq!(affected, [false, true, false]);
}

/// A checkpoint whose metadata has a file of its own.
async fn checkpoint_with_file(store: &Store) -> Result<(), LogError> {
    let (applied, machine) = (store.applied(SHARD).unwrap(), vec![9; 40_000].into());
    store.checkpoint(SHARD, CheckpointMeta { applied, machine, ..CheckpointMeta::default() }).await
}

#[test]
fn scrubbing_does_not_treat_a_failure_to_open_a_file_as_corruption() {
    let world = World::new(1);
    let store = create(&world, options());
    let writer = store.clone();
    world.run(async move {
        write_and_apply(&writer, 1, &[put("a", "1")]).await;
        checkpoint_with_file(&writer).await.unwrap();
    });
    let file = world.files("checkpoint-").remove(0);
    world.simulation.block_on(world.host, |runtime| async move {
        runtime.rename(&file, &file.with_file_name("aside")).await.unwrap();
        runtime.create_directory(&file).await.unwrap();
    });
    assert!(world.run(async move { store.scrub(u64::MAX).await }).is_empty());
}

/// A retry is possible because the memtable still has all of the run's data.
#[test]
fn checkpoint_can_be_retried_if_the_disk_loses_a_write_to_its_run() {
    let world = World::new(1);
    let store = create(&world, options());
    world
        .simulation
        .disk(world.host)
        .inject_write_fault(Some(Path::new("/data/log0/run-1-1")), WriteFault::Lost);
    world.run(async move {
        write_and_apply(&store, 1, &[put("a", "1")]).await;
        let failed = checkpoint_with_file(&store).await;
        assert!(matches!(failed, Err(LogError::Io(_))), "the replica's state is intact: {failed:?}");
        checkpoint_with_file(&store).await.unwrap();
        assert_eq!(content(&store, SHARD).await.len(), 1);
        assert!(store.take_corruption_reports().is_empty());
    });
}

#[test]
fn scrubbing_a_corrupt_manifest_does_not_poison_the_log() {
    let world = World::new(1);
    let store = create(&world, options());
    let disk = world.simulation.disk(world.host);
    let scrub = || {
        let store = store.clone();
        world.run(async move { store.scrub(u64::MAX).await })
    };
    disk.fail_reads_of(MANIFEST, 0..BLOCK as u64, ReadFault::Once);
    scrub();
    assert_eq!(store.poisoned(), None);
    // There is no space for a new manifest file.
    disk.flip_bit(MANIFEST, 100, 1);
    disk.set_capacity(Some(disk.used_bytes()));
    scrub();
    assert_eq!(store.poisoned(), None);
    disk.set_capacity(None);
    scrub();
    drop(store);
    world.simulation.crash(world.host);
    assert_eq!(world.open().1.len(), 1);
}

#[test]
fn unreadable_value_is_reported_as_corrupt() {
    let world = World::new(1);
    let store = create(&world, options());
    let writer = store.clone();
    let places = world.run(async move {
        let mut places = Vec::new();
        for (index, key) in (1..).zip(["a", "b", "c"]) {
            write_and_apply(&writer, index, &[put(key, vec![index as u8; 9_000])]).await;
            places.push(writer.get(SHARD, key.as_bytes()).await.unwrap().unwrap().extents()[0]);
        }
        checkpoint(&writer).await;
        places
    });
    let disk = world.simulation.disk(world.host);
    let inside = |place: usize| u64::from(places[place].offset) + 5_000;
    disk.fail_reads_of(SEGMENT, inside(0)..inside(0) + 1, ReadFault::Permanent);
    disk.flip_bit(SEGMENT, inside(2), 1);
    let corruptions = world.run(async move { store.scrub(u64::MAX).await });
    let keys = corruptions.iter().filter_map(|damage| match damage {
        CorruptionReport::Value { key, .. } => Some(&key[..]),
        CorruptionReport::State { .. } | CorruptionReport::Log { .. } => None,
    });
    assert_eq!(keys.collect::<Vec<_>>(), [b"a", b"c"]);
}

/// A file's length may be the only evidence that it has lost data.
#[test]
fn replica_with_a_lost_log_tail_is_suspect_even_after_an_interrupted_recovery() {
    let mut filled_up = 0;
    for step in 0..120 {
        let world = World::new(1);
        let offsets = five_entries(&world);
        world.simulation.disk(world.host).truncate(SEGMENT, offsets[2] as u64);
        world.simulation.spawn_on(world.host, |runtime| async move {
            let opened = open(runtime, Options { ..options() }).await;
            drop(opened);
        });
        world.simulation.run_for(Duration::from_micros(250) * step);
        world.simulation.crash(world.host);
        filled_up += u32::from(world.read(SEGMENT).len() > offsets[2]);
        let shard = world.open().1.remove(0);
        assert!(shard.suspect.is_some() && shard.last_index.0 <= 2, "after {step} steps: {shard:?}");
    }
    assert!(
        (10..110).contains(&filled_up),
        "the repair was interrupted both before and after the extension: {filled_up}"
    );
}
