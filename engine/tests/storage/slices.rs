//! Runs that are cut into files and merged by key range. The files are far smaller than in production.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{
    Change, Deadline, Direction, Headroom, KeyRange, Options, ScanRange, Space, Store, value_checksum,
};
use krita_runtime::sim::Random;

use crate::bulk::{export, install};
use crate::common::contents::decode_predicate;
use crate::common::*;
use crate::deletes::Shard;
use crate::points::at_every_point;

const FILE_BYTES: u64 = 32 << 10;

type Model = BTreeMap<Bytes, Bytes>;

fn with_files_of(run_file_bytes: u64) -> Options {
    Options { run_file_bytes, memtable_bytes: 256 << 10, block_cache_bytes: 1 << 20, ..options() }
}

fn key(number: u64) -> Bytes {
    format!("{number:06}").into()
}

/// Puts values that do not compress.
fn puts(numbers: impl Iterator<Item = u64>, bytes: usize, seed: u64) -> Vec<Change> {
    let random = Random::new(seed);
    let put = |key: Bytes| {
        let mut value = Vec::new();
        (0..bytes / 8).for_each(|_| value.extend_from_slice(&random.next().to_le_bytes()));
        Change::Computed {
            checksum: value_checksum(&key, &value),
            key,
            value: value.into(),
            deadline: Deadline::NONE,
        }
    };
    numbers.map(key).map(put).collect()
}

fn deletes(numbers: impl Iterator<Item = u64>) -> Vec<Change> {
    numbers.map(|number| Change::Delete { key: key(number) }).collect()
}

fn delete_range(start: u64, end: u64) -> Vec<Change> {
    vec![Change::DeleteRange {
        space: Space::DATA,
        keys: KeyRange { start: key(start), end: Some(key(end)) },
    }]
}

fn in_space(space: Space, changes: Vec<Change>) -> Vec<Change> {
    let moved = changes.into_iter().map(|change| match change {
        Change::Computed { key, value, .. } if space != Space::DATA => Change::Insert { space, key, value },
        Change::Delete { key } if space != Space::DATA => Change::Remove { space, key },
        change => change,
    });
    moved.collect()
}

/// Deletes each key of a range, as a replica does for a range delete.
async fn empty(store: &Store, start: u64, end: u64) {
    apply_changes(store, deletes(start..end)).await;
    store.record_emptied(SHARD, &KeyRange { start: key(start), end: Some(key(end)) });
}

fn follow(model: &mut Model, changes: &[Change]) {
    for change in changes.iter().cloned() {
        match change {
            Change::Computed { key, value, .. } => drop(model.insert(key, value)),
            Change::Delete { key } => drop(model.remove(&key)),
            Change::DeleteWhere { predicate, .. } => {
                let matches = decode_predicate(&predicate).unwrap();
                model.retain(|key, _| !matches(key));
            }
            Change::DeleteRange { keys, .. } => model.retain(|key, _| !keys.contains(key)),
            other => unreachable!("{other:?}"),
        }
    }
}

async fn flush(store: &Store, changes: Vec<Change>) {
    apply_changes(store, changes).await;
    checkpoint(store).await;
}

async fn read(store: Store) -> Model {
    content(&store, SHARD).await.into_iter().map(|(key, (_, value))| (key, value)).collect()
}

/// A shard of format 7 with values of 1,000 bytes.
fn loaded(options: Options, keys: u64) -> Shard {
    let shard = Shard::new(options);
    shard.run(async move |store| {
        store.enable_slices().await.unwrap();
        flush(&store, puts(0..keys, 1_000, 0)).await;
    });
    shard.settle();
    shard
}

/// Limits the disk to its present contents and `bytes` more.
fn leave_free(shard: &Shard, bytes: u64) {
    let disk = shard.world.simulation.disk(shard.world.host);
    let used: usize = disk.files().iter().map(|path| shard.world.read(path).len()).sum();
    disk.set_capacity(Some(used as u64 + bytes));
    shard.store.set_available_bytes(disk.available_bytes());
}

fn assert_no_orphans(world: &World, store: &Store) {
    world.simulation.run_for(Duration::from_secs(5));
    assert_eq!(world.files("run-").len() as u64, store.statistics().run_files);
}

#[test]
fn merge_needs_space_for_a_few_files() {
    let shard = loaded(with_files_of(FILE_BYTES), 2_000);
    shard.run(async |store| flush(&store, puts((0..2_000).step_by(9), 1_000, 1)).await);
    let expected = shard.run(read);
    leave_free(&shard, 8 * FILE_BYTES);
    shard.run(async |store| store.merge_all_runs(SHARD).await).unwrap();
    assert_eq!((shard.settle().runs, shard.world.simulation.statistics().full_disk_refusals), (1, 0));
    assert!(shard.run(read) == expected);
}

#[test]
fn full_disk_recovers_after_deletes_without_space_for_a_copy() {
    let shard = loaded(Options { reserve_bytes: 8 * FILE_BYTES, ..with_files_of(FILE_BYTES) }, 2_000);
    leave_free(&shard, 8 * FILE_BYTES);
    assert_eq!(shard.store.headroom(), Headroom::Full);
    shard.run(async |store| apply_changes(&store, deletes((0..2_000).step_by(5))).await);
    shard.store.set_disk_low(true);
    shard.settle();
    assert_ne!(shard.store.headroom(), Headroom::Full);
    assert_eq!(shard.keys().len(), 1_600);
}

#[test]
fn merge_that_a_snapshot_would_keep_from_freeing_files_waits() {
    let shard = loaded(with_files_of(FILE_BYTES), 1_000);
    let source = shard.run(async |store| store.snapshot_source(SHARD).await.unwrap());
    leave_free(&shard, 16 * FILE_BYTES);
    shard.run(async |store| flush(&store, deletes((0..1_000).step_by(2))).await);
    assert_eq!((shard.settle().runs, shard.world.simulation.statistics().full_disk_refusals), (2, 0));
    shard.run(async move |_| drop(source));
    assert_eq!(shard.settle().runs, 1);
}

#[test]
fn merges_wait_for_a_view_without_failing_and_resume_when_it_ends() {
    let shard = loaded(with_files_of(FILE_BYTES), 1_000);
    shard.run(async |store| flush(&store, in_space(Space(1), puts(0..400, 1_000, 0))).await);
    let view = shard.store.pinned(SHARD).unwrap();
    shard.run(async |store| flush(&store, delete_range(0, 500)).await);
    let trim = Change::Trim { space: Space(1), below: key(300) };
    shard.run(async |store| apply_changes(&store, vec![trim]).await);
    leave_free(&shard, 10 * FILE_BYTES);
    shard.checkpoint();
    let before = shard.store.statistics();
    assert_eq!(shard.settle().run_bytes_written, before.run_bytes_written);
    shard.run(async move |_| drop(view));
    assert!(shard.settle().run_bytes < before.run_bytes - 250_000);
}

/// A shard of format 7 with one file of format 6, which has 2,000 values of 1,000 bytes.
fn adopted(file_bytes: u64, space: Space) -> Shard {
    let shard = Shard::new(with_files_of(file_bytes));
    shard.run(async move |store| {
        store.enable_compression().await.unwrap();
        flush(&store, in_space(space, puts(0..2_000, 1_000, 0))).await;
        store.enable_slices().await.unwrap();
    });
    assert_eq!(shard.settle().run_files, 1);
    shard
}

#[test]
fn merge_of_an_uncut_file_keeps_its_space_from_writers() {
    let shard = adopted(4 * FILE_BYTES, Space::DATA);
    shard.run(async |store| flush(&store, deletes(7..8)).await);
    leave_free(&shard, 2_500_000);
    let store = shard.store.clone();
    shard
        .world
        .simulation
        .spawn_on(shard.world.host, async move |_| store.merge_all_runs(SHARD).await.unwrap());
    for _ in (0..100_000).take_while(|_| shard.store.statistics().merges == 0) {
        assert_ne!(shard.store.headroom(), Headroom::Ample);
        shard.world.simulation.run_for(Duration::from_millis(1));
    }
    assert!(shard.settle().run_files > 10);
}

#[test]
fn uncut_table_shrinks_if_only_its_live_keys_fit() {
    let shard = adopted(4 * FILE_BYTES, Space(6));
    let dead = (0..2_000).filter(|number| number % 13 != 0);
    shard.run(async |store| apply_changes(&store, in_space(Space(6), deletes(dead))).await);
    leave_free(&shard, 7 * FILE_BYTES);
    shard.checkpoint();
    shard.store.set_disk_low(true);
    assert!(shard.settle().run_bytes < 250_000);
}

#[test]
fn bad_block_late_in_an_uncut_file_strands_no_copy() {
    let shard = adopted(FILE_BYTES, Space::DATA);
    shard.world.simulation.disk(shard.world.host).flip_bit(&shard.world.files("run-")[0], 1_900_000, 1);
    shard.run(async |store| flush(&store, deletes(7..8)).await);
    assert!(shard.run(async |store| store.merge_all_runs(SHARD).await).is_err());
    assert_eq!(shard.settle().run_files, 2);
}

#[test]
fn merge_rewrites_only_the_files_whose_keys_have_changed() {
    let shard = loaded(with_files_of(FILE_BYTES), 2_000);
    shard.run(async |store| flush(&store, puts([1, 1_000, 1_998].into_iter(), 8, 1)).await);
    let expected = shard.run(read);
    let before = shard.store.statistics().run_bytes_written;
    shard.compact().unwrap();
    let after = shard.store.statistics();
    assert!(after.runs == 1 && after.run_bytes_written - before < 6 * FILE_BYTES, "{before} {after:?}");
    assert!(shard.run(read) == expected);
}

#[test]
fn sustained_overwrites_keep_runs_few_and_small() {
    let shard = loaded(with_files_of(4 * FILE_BYTES), 8_000);
    let before = shard.store.statistics();
    let is_done = Rc::new(Cell::new(false));
    let (store, done) = (shard.store.clone(), is_done.clone());
    shard.world.simulation.spawn_on(shard.world.host, async move |runtime| {
        let random = Random::new(1);
        for round in 0..200 {
            flush(&store, puts((0..80).map(|_| random.below(8_000)), 1_000, round)).await;
            store.sample_runs().await;
            runtime.sleep(store.backlog().large_write_delay(80_000)).await;
        }
        done.set(true);
    });
    let (mut runs, mut bytes) = (0, 0);
    for _ in (0..1_000_000).take_while(|_| !is_done.get()) {
        shard.world.simulation.run_for(Duration::from_millis(2));
        let now = shard.store.statistics();
        runs = runs.max(now.runs);
        bytes = bytes.max(now.run_bytes);
    }
    let space = bytes as f64 / before.run_bytes as f64;
    let written = (shard.store.statistics().run_bytes_written - before.run_bytes) as f64
        / (2 * before.run_bytes) as f64;
    println!("{runs} runs, space amplification {space:.2}, write amplification {written:.2}");
    assert!(is_done.get() && runs <= 16 && space <= 1.6 && written <= 6.0);
}

#[test]
fn runs_of_format_6_are_adopted_and_cut_by_their_next_merge() {
    let shard = Shard::new(with_files_of(FILE_BYTES));
    shard.run(async |store| store.enable_compression().await.unwrap());
    shard.run(async |store| flush(&store, puts(0..200, 2_000, 0)).await);
    let before = shard.settle();
    assert_eq!((shard.world.format_version(), before.run_files), (6, 1));
    shard.run(async |store| store.enable_slices().await.unwrap());
    assert_eq!(
        (shard.world.format_version(), shard.settle().run_bytes_written),
        (7, before.run_bytes_written)
    );
    shard.run(async |store| flush(&store, deletes(7..8)).await);
    shard.compact().unwrap();
    assert!(shard.settle().run_files >= 10);
    assert_eq!(shard.keys().len(), 199);
}

#[test]
fn power_cut_at_any_point_of_a_merge_changes_no_key() {
    let layers = || [puts(0..40, 1_000, 0), [deletes((0..25).step_by(4)), puts(9..11, 8, 1)].concat()];
    let prepare = |world: &World| {
        let store = create(world, with_files_of(8 << 10));
        world.run(async move {
            store.enable_slices().await.unwrap();
            for changes in layers() {
                flush(&store, changes).await;
            }
            store
        })
    };
    let mut expected = Model::new();
    follow(&mut expected, &layers().concat());
    let merge = async |store: Store| store.merge_all_runs(SHARD).await.unwrap();
    at_every_point(1, prepare, merge, |world, store, _, _| {
        assert!(world.run(read(store.clone())) == expected);
        let resumed = store.clone();
        world.run(async move { merge(resumed).await });
        assert_no_orphans(world, &store);
        assert!(world.run(read(store)) == expected);
    });
}

/// Reads the first key of a range as the node does in each kind of key space.
async fn first_key(store: &Store, space: Space, range: ScanRange<'_>) -> Bytes {
    let view = store.pinned(SHARD).unwrap();
    match space {
        Space::DATA => view.page(range, 1).await.unwrap().items.remove(0).0,
        Space(7) => view.space_keys(space, range, 1).await.unwrap().items.remove(0),
        _ => view.scan_space(space, range.start, range.end, 1, usize::MAX).await.unwrap().remove(0).0,
    }
}

#[test]
fn draining_a_backlog_writes_little_in_every_key_space() {
    for (space, direction) in [
        (Space::DATA, Direction::Forward),
        (Space(1), Direction::Forward),
        (Space(6), Direction::Forward),
        (Space(7), Direction::Backward),
    ] {
        let shard = loaded(with_files_of(32 << 20), 0);
        shard.run(async move |store| flush(&store, in_space(space, puts(0..10_000, 64, 0))).await);
        let before = shard.settle();
        let mut backlog: Vec<u64> = (4_000..5_600).collect();
        if direction == Direction::Backward {
            backlog.reverse();
        }
        for taken in [400, 800, 1_200] {
            let changes = in_space(space, deletes(backlog[taken - 400..taken].iter().copied()));
            let head = key(backlog[taken]);
            shard.run(async move |store| flush(&store, changes).await);
            for _ in 0..150 {
                let range = ScanRange { start: b"004000", end: Some(b"005600"), direction };
                assert_eq!(shard.run(async move |store| first_key(&store, space, range).await), head);
                shard.world.simulation.run_for(Duration::from_millis(5));
            }
        }
        let after = shard.settle();
        assert!(after.tombstones_skipped < 3 * 110 * 400, "{space}: {after:?}");
        assert!(
            after.run_bytes_written - before.run_bytes_written < before.run_bytes / 8,
            "{space}: {after:?}"
        );
    }
}

#[test]
fn short_scan_does_not_spend_the_skips_of_a_long_one() {
    let shard = loaded(with_files_of(32 << 20), 0);
    shard.run(async |store| flush(&store, puts(0..40_000, 8, 0)).await);
    shard.run(async |store| flush(&store, deletes(4_000..10_000)).await);
    for head in 0..30 {
        shard.run(async move |store| {
            flush(&store, deletes(head..head + 1)).await;
            for items in [4_001, 1] {
                store.pinned(SHARD).unwrap().scan(b"", None, items).await.unwrap();
            }
        });
        shard.world.simulation.run_for(Duration::from_millis(500));
    }
    assert!(shard.store.statistics().tombstones_skipped < 25 * 6_000);
}

#[test]
fn random_keys_follow_the_density_of_a_space() {
    let shard = loaded(with_files_of(FILE_BYTES), 0);
    assert_eq!(shard.store.random_space_key(SHARD, Space(7)), None);
    let numbers = (0..700).map(|number| number * 1_000).chain(900_000..900_300);
    shard.run(async |store| flush(&store, in_space(Space(7), puts(numbers, 400, 0))).await);
    let is_dense = |_: &u32| shard.store.random_space_key(SHARD, Space(7)).unwrap() >= key(900_000);
    assert!((230..370).contains(&(0..1_000).filter(is_dense).count()));
}

#[test]
fn adjacent_emptied_ranges_need_no_tombstones_unless_they_stay_small() {
    let shard = loaded(with_files_of(32 << 20), 2_000);
    let before = shard.store.statistics().run_bytes_written;
    for start in [100, 300, 200, 400] {
        shard.run(async move |store| empty(&store, start, start + 100).await);
    }
    assert_eq!(shard.settle().run_bytes_written, before);
    assert!(!shard.store.has_changed_since_checkpoint(SHARD));
    shard.run(async |store| empty(&store, 900, 1_000).await);
    shard.checkpoint();
    assert_eq!(shard.settle().runs, 2);
    assert!(shard.keys().into_iter().eq((0..100).chain(500..900).chain(1_000..2_000).map(key)));
}

#[test]
fn range_tombstone_frees_files_without_writing_and_spares_earlier_views() {
    let shard = loaded(with_files_of(FILE_BYTES), 1_000);
    let before = shard.store.statistics();
    let view = shard.store.pinned(SHARD).unwrap();
    shard.run(async |store| apply_changes(&store, delete_range(250, 750)).await);
    let after = shard.settle();
    assert_eq!(after.run_bytes_written, before.run_bytes_written);
    assert!(after.run_bytes < before.run_bytes * 6 / 10, "{after:?}");
    assert!(shard.keys().into_iter().eq((0..250).chain(750..1_000).map(key)));
    assert_eq!(shard.run(async move |_| view.scan(b"", None, usize::MAX).await.unwrap().len()), 1_000);
    assert_no_orphans(&shard.world, &shard.store);
}

#[test]
fn range_tombstone_frees_whole_files_of_a_shard_below_the_nominal_file_size() {
    let shard = loaded(with_files_of(32 << 20), 12_000);
    let before = shard.store.statistics();
    shard.run(async |store| flush(&store, delete_range(0, 8_500)).await);
    let after = shard.settle();
    assert_eq!((before.run_files, after.run_files), (2, 1));
    assert_eq!(after.run_bytes_written, before.run_bytes_written);
    assert!(shard.keys().into_iter().eq((8_500..12_000).map(key)));
}

#[test]
fn excised_keys_leave_the_disk_once_they_are_many_or_on_request() {
    let shard = loaded(with_files_of(32 << 20), 1_000);
    shard.run(async |store| flush(&store, delete_range(100, 600)).await);
    assert!(shard.settle().run_bytes < 550_000);
    shard.run(async |store| flush(&store, delete_range(700, 800)).await);
    assert!(shard.settle().run_bytes > 500_000);
    shard.compact().unwrap();
    assert!(shard.settle().run_bytes < 450_000);
}

#[test]
fn checkpoint_of_a_range_tombstone_is_atomic() {
    let changes = || [puts(9..12, 8, 1), delete_range(5, 25), puts(10..11, 8, 2), deletes(26..29)].concat();
    let prepare = |world: &World| {
        let store = create(world, with_files_of(8 << 10));
        world.run(async move {
            store.enable_slices().await.unwrap();
            flush(&store, puts(0..30, 1_000, 0)).await;
            apply_changes(&store, changes()).await;
            store.record_emptied(SHARD, &KeyRange { start: key(26), end: Some(key(29)) });
            store
        })
    };
    at_every_point(
        1,
        prepare,
        async |store| checkpoint(&store).await,
        |world, store, shards, is_done| {
            let mut expected = Model::new();
            follow(&mut expected, &puts(0..30, 1_000, 0));
            if is_done || shards[0].checkpoint.applied.0 == 2 {
                follow(&mut expected, &changes());
            }
            assert_no_orphans(world, &store);
            assert!(world.run(read(store)) == expected);
        },
    );
}

const RANDOM_KEYS: u64 = 600;

fn random_changes(random: &Random) -> Vec<Change> {
    let start = random.below(RANDOM_KEYS);
    let end = RANDOM_KEYS.min(start + (1 << random.below(10)));
    let numbers = (start..end).step_by(1 << random.below(4));
    match random.below(12) {
        0 => {
            vec![Change::DeleteWhere { space: Space::DATA, predicate: vec![5, random.below(5) as u8].into() }]
        }
        1..4 => deletes(numbers),
        4 | 5 => delete_range(start, end),
        _ => puts(numbers, 400, random.next()),
    }
}

async fn check_random_reads(store: &Store, model: &Model, random: &Random) {
    let start = random.below(RANDOM_KEYS);
    let keys: Vec<_> = (start..start + 80).map(key).collect();
    let view = store.pinned(SHARD).unwrap();
    for (key, slot) in keys.iter().zip(view.get_many(&keys).await.unwrap()) {
        assert_eq!(
            slot.map(|slot| slot.checksum),
            model.get(key).map(|value| value_checksum(key, value)),
            "{key:?}"
        );
    }
    let mut expected: Vec<_> = model.range(keys[0].clone()..keys[79].clone()).map(|(key, _)| key).collect();
    for direction in [Direction::Forward, Direction::Backward] {
        let page =
            view.page(ScanRange { start: &keys[0], end: Some(&keys[79]), direction }, 99).await.unwrap();
        assert_eq!(page.items.iter().map(|(key, _)| key).collect::<Vec<_>>(), expected);
        expected.reverse();
    }
}

/// Merges run all the time, so reads, copies and power cuts meet partly merged runs.
#[test]
fn partly_merged_runs_survive_power_cuts_and_copies() {
    for_seeds("slices", 6, |seed| {
        let options = || with_files_of([1, 10_000, 40_000][seed as usize % 3]);
        let world = World::new(seed);
        let mut store = create(&world, options());
        let mut model = Model::new();
        for round in 0..5 {
            let random = Random::new(seed * 100 + round);
            let snapshot;
            (model, snapshot) = world.run(async move {
                store.enable_slices().await.unwrap();
                for _ in 0..random.between(1, 30) {
                    for _ in 0..random.below(3) {
                        let start = random.below(RANDOM_KEYS);
                        let end = start + random.between(1, 40);
                        follow(&mut model, &deletes(start..end));
                        empty(&store, start, end).await;
                    }
                    let changes: Vec<_> =
                        (0..random.between(1, 3)).flat_map(|_| random_changes(&random)).collect();
                    follow(&mut model, &changes);
                    apply_changes(&store, changes).await;
                    check_random_reads(&store, &model, &random).await;
                    checkpoint(&store).await;
                }
                (model, export(store, u64::MAX).await)
            });
            world.simulation.crash(world.host);
            store = open_with(&world, options()).unwrap().0;
            assert!(world.run(read(store.clone())) == model);

            let peer = World::new(seed + 1);
            peer.run(install(create(&peer, options()), snapshot)).unwrap();
            peer.simulation.crash(peer.host);
            assert!(peer.run(read(peer.open().0)) == model);
        }
        assert_no_orphans(&world, &store);
        assert!(world.run(read(store)) == model);
    });
}
