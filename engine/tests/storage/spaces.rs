//! Secondary key spaces: scans, trims and the disk space that they free, snapshots, corruption and the format version.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::inspect::inspect_log;
use krita_engine::{
    Change, CheckpointMeta, CorruptionReport, HardState, Headroom, INLINE_VALUE_BYTES_MAX, Index, LogError,
    Options, SPACE_KEY_BYTES_MAX, ShardId, SnapshotItem, Space, Store,
};

use crate::common::contents::*;
use crate::common::*;
use crate::deletes::{Shard, roomy};
use crate::inspect::image;
use crate::points::at_every_point;

const QUEUE: Space = SPACES[0];
const VALUE_BYTES: usize = 1_000;

fn inserts(numbers: Range<u64>) -> Vec<Change> {
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    numbers
        .map(|number| Change::Insert { space: QUEUE, key: queue_key(number), value: value.clone() })
        .collect()
}

fn trim(below: u64) -> Vec<Change> {
    vec![Change::Trim { space: QUEUE, below: queue_key(below) }]
}

fn numbers(items: Vec<(Bytes, Bytes)>) -> Vec<u64> {
    items.into_iter().map(|(key, _)| u64::from_be_bytes(key[..].try_into().unwrap())).collect()
}

async fn queued(store: &Store) -> Vec<u64> {
    numbers(store.scan_space(SHARD, QUEUE, b"", None, usize::MAX, usize::MAX).await.unwrap())
}

/// Writes `runs` runs of 100 consecutive keys each, starting at key 0.
async fn fill(store: &Store, runs: u64) {
    for run in 0..runs {
        apply_changes(store, inserts(run * 100..(run + 1) * 100)).await;
        checkpoint(store).await;
    }
}

fn with_runs(options: Options, runs: u64) -> Shard {
    let shard = Shard::new(options);
    shard.run(async move |store| fill(&store, runs).await);
    shard
}

#[test]
fn scan_stops_at_its_limits_and_reads_only_the_runs_that_it_reaches() {
    with_runs(roomy(), 6).run(async |store| {
        let scan = async |start, end: Option<u64>, items_max, bytes_max| {
            let (start, end) = (queue_key(start), end.map(queue_key));
            numbers(
                store.scan_space(SHARD, QUEUE, &start, end.as_deref(), items_max, bytes_max).await.unwrap(),
            )
        };
        assert_eq!(scan(150, None, 1, usize::MAX).await, [150]);
        assert_eq!(store.statistics().block_cache_misses, 1);
        assert_eq!(scan(198, Some(202), 9, usize::MAX).await, [198, 199, 200, 201]);
        assert_eq!(scan(299, None, 9, VALUE_BYTES + 9).await, [299, 300]);
        assert_eq!(scan(299, None, 9, 1).await, [299]);
        assert_eq!(scan(5, Some(3), 9, usize::MAX).await, []);
        assert_eq!(store.scan_space(SHARD, Space(3), b"", None, 9, 9).await.unwrap(), []);
        assert_eq!(store.scan(SHARD, b"", None, 9).await.unwrap(), [], "the data is a space of its own");
    });
}

#[test]
fn pinned_view_still_sees_keys_that_are_trimmed_later() {
    let shard = with_runs(roomy(), 2);
    let view = shard.run(async |store| {
        apply_changes(&store, inserts(200..210)).await;
        let view = store.pinned(SHARD).unwrap();
        apply_changes(&store, [trim(300), inserts(300..301)].concat()).await;
        checkpoint(&store).await;
        view
    });
    assert_eq!(shard.settle().runs, 1);
    assert!(view.retained_bytes() > 10 * VALUE_BYTES);
    let seen = shard.run(async move |_| view.scan_space(QUEUE, b"", None, usize::MAX, usize::MAX).await);
    assert!(numbers(seen.unwrap()).into_iter().eq(0..210));
}

#[test]
fn trim_drops_entire_runs_automatically_without_rewriting_them() {
    let shard = with_runs(roomy(), 6);
    let before = shard.store.statistics();
    shard.run(async |store| apply_changes(&store, trim(250)).await);
    shard.settle();
    let after = shard.settle();
    assert_eq!((after.runs, after.run_bytes_written), (4, before.run_bytes_written));
    assert_eq!(shard.world.files("run-").len(), 4);
    assert!(shard.run(async |store| queued(&store).await).into_iter().eq(250..600));
    assert_eq!(shard.settle().checkpoints, after.checkpoints, "an idle shard settles");
}

#[test]
fn key_space_size_drops_as_soon_as_keys_are_trimmed() {
    with_runs(roomy(), 2).run(async |store| {
        apply_changes(&store, inserts(200..400)).await;
        for floor in [0, 50, 150, 250, 399] {
            apply_changes(&store, trim(floor)).await;
            let (bytes, live) = (store.space_bytes(SHARD, QUEUE), (400 - floor) * VALUE_BYTES as u64);
            assert!((live..live * 3 / 2).contains(&bytes), "{bytes} bytes from {floor} on");
        }
    });
}

#[test]
fn trim_frees_space_on_a_full_disk() {
    let shard = with_runs(Options { reserve_bytes: 512 << 10, ..options() }, 7);
    let disk = shard.world.simulation.disk(shard.world.host);
    let used: u64 = disk.files().iter().map(|file| shard.world.read(file).len() as u64).sum();
    disk.set_capacity(Some(used + (64 << 10)));
    shard.store.set_disk_low(true);
    shard.wait(Duration::from_secs(1));
    assert_eq!(shard.store.headroom(), Headroom::Full);
    shard.run(async |store| apply_changes(&store, trim(690)).await);
    (0..3).for_each(|_| shard.wait(Duration::from_secs(1)));
    assert_ne!(shard.store.headroom(), Headroom::Full);
    assert!(shard.run(async |store| queued(&store).await).into_iter().eq(690..700));
}

#[test]
fn manual_compaction_rewrites_a_partly_trimmed_run() {
    let shard = with_runs(roomy(), 1);
    let before = shard.store.statistics().run_bytes;
    shard.run(async |store| apply_changes(&store, trim(30)).await);
    shard.settle();
    assert_eq!(shard.settle().run_bytes, before);
    shard.compact().unwrap();
    assert!(shard.store.statistics().run_bytes < before * 4 / 5);
}

/// Recovery and Raft snapshots start from the checkpoint, at which the keys still existed.
#[test]
fn merge_keeps_keys_whose_trim_is_not_checkpointed() {
    let shard = with_runs(roomy(), 7);
    shard.run(async |store| {
        apply_changes(&store, inserts(700..800)).await;
        write_entries(&store, SHARD, vec![entry(9, 1, &[])]).await;
        // The eighth run makes a merge due.
        futures_util::join!(checkpoint(&store), async { store.apply(SHARD, Index(9), trim(750)) });
    });
    shard.world.simulation.run_for(Duration::from_secs(1));
    assert_eq!(shard.store.statistics().merges, 1);
    assert_eq!(shard.run(async |store| read_snapshot(&store, SHARD, 50_000).await).len(), 800);
}

#[test]
fn trim_position_survives_snapshots_and_restarts() {
    const COPY: ShardId = ShardId(2);
    let shard = with_runs(roomy(), 1);
    let key = Bytes::from(vec![9; SPACE_KEY_BYTES_MAX]);
    let longest = Change::Insert { space: QUEUE, key, value: vec![1; INLINE_VALUE_BYTES_MAX].into() };
    let emptied = Change::Trim { space: SPACES[1], below: queue_key(5) };
    let expected = shard.run(async move |store| {
        apply_changes(&store, [trim(98), trim(3), inserts(0..99), vec![longest, emptied]].concat()).await;
        checkpoint(&store).await;
        let mut installer = store.snapshot_installer(COPY, REPLICA).await.unwrap();
        installer.add(read_snapshot(&store, SHARD, 1).await).await.unwrap();
        installer.finish(store.checkpoint_meta(SHARD).unwrap(), HardState::default()).await.unwrap();
        Contents::read(&store, SHARD).await
    });
    assert_eq!((expected.items.len(), expected.floors.len()), (3, 2));
    shard.world.simulation.crash(shard.world.host);
    let report = inspect_log(&image(&shard.world), None, &mut |_| Ok(())).unwrap();
    assert!(!report.findings.has_corruption(), "{:?}", report.findings);
    assert_eq!(report.manifest.unwrap().shards[1].floors, expected.floors);
    let (store, _) = open_with(&shard.world, roomy()).unwrap();
    shard.world.run(async move {
        assert_eq!(Contents::read(&store, SHARD).await, expected);
        assert_eq!(Contents::read(&store, COPY).await, expected);
    });
}

#[test]
fn invalid_snapshot_items_are_rejected() {
    let item = |space, number, version, value_bytes| SnapshotItem {
        space: Space(space),
        ..snapshot_item(queue_key(number), version, vec![0; value_bytes].into())
    };
    let (key, floor) = (Index(0), SnapshotItem::FLOOR_VERSION);
    let invalid = [
        vec![item(8, 1, key, 0)],
        vec![item(1, 1, key, INLINE_VALUE_BYTES_MAX + 1)],
        vec![item(2, 1, key, 0), item(1, 2, key, 0)],
        vec![item(1, 1, key, 0), item(1, 2, floor, 0)],
        vec![item(1, 2, floor, 0), item(1, 1, key, 0)],
        vec![item(1, 1, floor, 0), item(1, 2, floor, 0)],
    ];
    Shard::new(roomy()).run(async move |store| {
        for items in invalid {
            let mut installer = store.snapshot_installer(SHARD, REPLICA).await.unwrap();
            assert!(matches!(installer.add(items.clone()).await, Err(LogError::Refused(_))), "{items:?}");
        }
    });
}

#[test]
fn scans_and_scrubbing_report_a_corrupt_run() {
    let shard = with_runs(roomy(), 1);
    shard.world.simulation.disk(shard.world.host).flip_bit(&shard.world.files("run-")[0], 100, 1);
    shard.run(async |store| {
        assert!(store.scan_space(SHARD, QUEUE, b"", None, 1, 1).await.is_err());
        assert!(matches!(
            store.take_corruption_reports()[..],
            [CorruptionReport::State { shard: SHARD, .. }]
        ));
        store.scrub(u64::MAX).await;
        assert!(matches!(
            store.take_corruption_reports()[..],
            [CorruptionReport::State { shard: SHARD, .. }]
        ));
    });
}

#[test]
fn checkpoint_or_installation_converts_the_log_to_format_5() {
    let shard = Shard::new(roomy());
    shard.run(async |store| apply_changes(&store, trim(1)).await);
    assert_eq!(shard.world.format_version(), 4);
    shard.checkpoint();
    assert_eq!(shard.world.format_version(), 5);

    let items = shard.run(async |store| read_snapshot(&store, SHARD, 1).await);
    let receiver = Shard::new(roomy());
    receiver.run(async move |store| {
        let mut installer = store.snapshot_installer(SHARD, REPLICA).await.unwrap();
        installer.add(items).await.unwrap();
        let meta = CheckpointMeta { applied: Index(1), ..CheckpointMeta::default() };
        installer.finish(meta, HardState::default()).await.unwrap();
    });
    assert_eq!(receiver.world.format_version(), 5);
}

#[test]
fn all_key_spaces_recover_to_the_same_checkpoint_after_a_power_loss() {
    let prepare = |world: &World| {
        let store = world.with_shard();
        world.run(async move {
            write_and_apply(&store, 1, &[put("k", "v")]).await;
            checkpoint(&store).await;
            store
        })
    };
    let deadline = |index| krita_engine::Deadline { at_ms: index, lease_ms: 0 };
    // The first checkpoint converts the log to format 5, and the second makes it possible to drop a run.
    let work = async move |store: Store| {
        for index in [2, 3] {
            store.prefetch_slots(SHARD, vec!["k".into()]).await.unwrap();
            let touch = Change::Touch { key: "k".into(), deadline: deadline(index) };
            apply_changes(&store, [vec![touch], trim(index), inserts(index..index + 1)].concat()).await;
            checkpoint(&store).await;
        }
        store.merge_all_runs(SHARD).await.unwrap();
    };
    at_every_point(90, prepare, work, |world, store, shards, is_done| {
        let (applied, reader) = (shards[0].checkpoint.applied, store.clone());
        assert!(!is_done || applied == Index(3));
        let mut expected = Contents::default();
        expected.keys.insert("k".into(), (applied, "v".into()));
        if applied > Index(1) {
            expected.deadlines.insert("k".into(), deadline(applied.0));
            let changes = [trim(applied.0), inserts(applied.0..applied.0 + 1)].concat();
            changes.into_iter().for_each(|change| expected.follow(applied, change));
            assert_eq!(world.format_version(), 5);
        }
        assert_eq!(world.run(async move { Contents::read(&reader, SHARD).await }), expected);
        world.simulation.run_for(Duration::from_millis(100));
        assert_eq!(world.files("run-").len() as u64, store.statistics().runs, "no orphan stays");
    });
}
