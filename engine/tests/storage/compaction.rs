//! Log compaction: size bounds under overwrites, crashes, values with several extents, corrupt values and snapshots.

use std::rc::Rc;
use std::time::Duration;

use crate::common::node::*;
use crate::common::*;
use krita_engine::{CorruptionReport, LiveValueSearch, Options, ShardId, Slot, Statistics};
use krita_runtime::{Runtime, timeout};

fn eager() -> Options {
    Options { compaction_factor: 1.0, ..options() }
}

fn segment_files(world: &World) -> u64 {
    world.files("segment-").len() as u64
}

/// The result of overwriting steadily.
struct Steady {
    files_max: u64,
    /// Bytes written to the log per byte of new values.
    amplification: f64,
    statistics: Statistics,
}

/// A throttled write waits for checkpoints to free segments, so those must not wait for the write in turn.
async fn write_beside_checkpoints(runtime: Runtime, node: Node, puts: Vec<Operation>) {
    let mut write = std::pin::pin!(node.write_all(puts));
    while timeout(&runtime, Duration::from_millis(10), &mut write).await.is_err() {
        node.checkpoint_due().await;
    }
    node.checkpoint_due().await;
}

/// Fills a log with `segments` segments' worth of values, and overwrites them uniformly `rounds` times.
fn overwrite(seed: u64, options: Options, segments: u64, value_bytes: u64, rounds: u64) -> Steady {
    let world = World::new(seed);
    let live = segments * u64::from(options.segment_bytes);
    let batch_bytes = u64::from(options.batch_bytes_max) * 5 / 8;
    let node = Node::create(options, &world);
    let random = world.simulation.random();
    let keys = live / (value_bytes + 6);
    let at_once = (batch_bytes / value_bytes).max(1);
    let (mut files_max, mut new_bytes) = (0, 0);
    let mut at_start = Statistics::default();
    for round in 0..=rounds {
        for first in (0..keys).step_by(at_once as usize) {
            let numbers =
                (first..first + at_once).map(|number| if round == 0 { number } else { random.below(keys) });
            let puts = numbers.map(|number| put(&key(number), value(&random, value_bytes))).collect();
            new_bytes += u64::from(round > 1) * at_once * value_bytes;
            world.run(write_beside_checkpoints(world.simulation.runtime(world.host), node.clone(), puts));
            files_max = files_max.max(segment_files(&world));
        }
        if round == 1 {
            at_start = node.store.statistics();
        }
    }
    let statistics = node.store.statistics();
    let written = (statistics.log_bytes - at_start.log_bytes) as f64;
    let moved = (statistics.relocated_bytes - at_start.relocated_bytes) as f64;
    let checked = node.clone();
    world.run(async move { checked.check().await });
    assert_eq!(node.store.take_corruption_reports(), []);
    let new_bytes = new_bytes as f64;
    println!(
        "{segments} live segments, {value_bytes} bytes a value: {files_max} segments at most; {:.2} bytes written for \
         new byte, {:.2} of them moved; {} segments evacuated",
        written / new_bytes,
        moved / new_bytes,
        statistics.segments_compacted,
    );
    Steady { files_max, amplification: written / new_bytes, statistics }
}

#[test]
fn log_stays_below_twice_the_live_bytes_plus_four_segments() {
    let cases = [
        (1, 16, 300, LiveValueSearch::BySegment),
        (2, 16, 3_000, LiveValueSearch::BySegment),
        (3, 40, 2_000, LiveValueSearch::BySegment),
        (4, 2, 1_000, LiveValueSearch::BySegment),
        (5, 3, 1_000, LiveValueSearch::ByIndex),
        (1, 16, 300, LiveValueSearch::ByIndex),
        (2, 16, 3_000, LiveValueSearch::ByIndex),
    ];
    for (seed, segments, value_bytes, compaction_search) in cases.into_iter().step_by(case_step(4)) {
        let options = Options { compaction_factor: 1.5, compaction_search, ..options() };
        let steady = overwrite(seed, options, segments, value_bytes, 6);
        assert!(steady.statistics.segments_compacted > 10);
        assert!(steady.files_max <= 2 * segments + 4, "{} segments", steady.files_max);
    }
}

/// The bound is tightest for a small log, where the outcome depends on the timing of a segment switch.
#[test]
fn small_log_keeps_its_bound_with_any_seed() {
    for seed in 0..12 {
        let steady = overwrite(seed, Options { compaction_factor: 1.5, ..options() }, 2, 1_000, 6);
        assert!(steady.files_max <= 2 * 2 + 4, "seed {seed}: {} segments", steady.files_max);
    }
}

/// Small values are inline, so checkpoints alone free the log.
#[test]
fn log_stays_short_without_moving_values_if_all_values_are_inline() {
    const KEYS: u64 = 3_000;
    const VALUE_BYTES: u64 = 300;
    let world = World::new(6);
    let node = Node::create(Options { memtable_bytes: 128 << 10, ..options() }, &world);
    let (random, writer) = (world.simulation.random(), node.clone());
    let (mut files_max, mut run_bytes_max) = (0, 0);
    world.run(async move { writer.store.enable_inline_values().await.unwrap() });
    for _ in 0..800 {
        let put = |_| put(&key(random.below(KEYS)), value(&random, VALUE_BYTES));
        let (puts, writer) = ((0..40).map(put).collect(), node.clone());
        world.run(async move {
            writer.write_all(puts).await;
            writer.checkpoint_due().await;
        });
        files_max = files_max.max(segment_files(&world));
        run_bytes_max = run_bytes_max.max(node.store.statistics().run_bytes);
    }
    let statistics = node.store.statistics();
    let live_bytes = KEYS * (VALUE_BYTES + 6);
    println!("{files_max} segments at most, {run_bytes_max} bytes of runs for {live_bytes}; {statistics:?}");
    assert_eq!(statistics.relocated_values, 0);
    assert!(statistics.segments_recycled > 50);
    assert!(files_max <= 5, "{files_max} segments");
    assert!(run_bytes_max <= 3 * live_bytes, "{run_bytes_max} bytes of runs");
    world.run(async move { node.check().await });
}

/// The log is twice as large as its live data, and its segments are much larger than its records.
#[test]
fn write_amplification_is_below_two_if_half_of_the_log_is_live() {
    let options = Options {
        segment_bytes: 1 << 20,
        batch_bytes_max: 512 << 10,
        chunk_bytes: 128 << 10,
        memtable_bytes: 256 << 10,
        checkpoint_after_bytes: 512 << 10,
        compaction_factor: 1.6,
        ..options()
    };
    let steady = overwrite(4, options, 24, 2_500, 5);
    assert!(steady.statistics.segments_compacted > 10);
    assert!(steady.files_max <= 2 * 24 + 4, "{} segments", steady.files_max);
    assert!(steady.amplification < 2.0);
}

/// Idles for ten seconds, taking checkpoints when they are due. Returns how many segments were garbage-collected since
/// the log was opened.
fn settle(world: &World, node: &Node) -> u64 {
    for _ in 0..40 {
        let worker = node.clone();
        world.run(async move { worker.checkpoint_due().await });
        world.simulation.run_for(Duration::from_millis(250));
    }
    node.store.statistics().segments_compacted
}

/// The estimate must count a moved value as hiding only its old location. Otherwise the live bytes would be
/// underestimated, and the log would always seem too large.
#[test]
fn compaction_stops_on_an_idle_log() {
    for (seed, tenths) in (1..).zip([10, 15, 19, 25, 32, 60]) {
        // With these options, only compaction triggers checkpoints.
        let options = Options {
            compaction_factor: 1.5,
            checkpoint_after_bytes: u64::MAX,
            memtable_bytes: 64 << 20,
            replay_segments_max: 16,
            ..options()
        };
        let world = World::new(seed);
        let keys = u64::from(options.segment_bytes) * tenths / 10 / (VALUE_BYTES + 6);
        let node = Node::create(options, &world);
        let (random, writer) = (world.simulation.random(), node.clone());
        world.run(async move {
            for _ in 0..3 * keys / AT_ONCE {
                let put = |_| put(&key(random.below(keys)), value(&random, VALUE_BYTES));
                writer.write_all((0..AT_ONCE).map(put).collect()).await;
                writer.checkpoint_due().await;
            }
        });
        let (first, second) = (settle(&world, &node), settle(&world, &node));
        assert_eq!(second, first, "{tenths} tenths of a segment are alive: segments evacuated meanwhile");
    }
    const VALUE_BYTES: u64 = 120;
    const AT_ONCE: u64 = 20;
}

/// With values this small, even a perfectly packed log exceeds its allowed size.
#[test]
fn tiny_values_are_not_moved_repeatedly() {
    let world = World::new(5);
    let node = Node::create(Options { compaction_factor: 1.5, ..options() }, &world);
    let writer = node.clone();
    world.run(async move {
        for first in (0..40_000).step_by(200) {
            let puts: Vec<Operation> =
                (first..first + 200).map(|number| put(&key(3 * number), vec![7])).collect();
            let index = writer.store.last_index(Node::shard(b"a")).unwrap().0 + 1;
            let record = entry(index, 1, &puts);
            write_entries(&writer.store, Node::shard(b"a"), vec![record.clone()]).await;
            let changes = changes(record.index, &record.payload, &mut writer.state.borrow_mut(), false);
            writer.store.apply(Node::shard(b"a"), record.index, changes);
            writer.checkpoint_due().await;
        }
    });
    let (first, second) = (settle(&world, &node), settle(&world, &node));
    assert!(second - first <= 1, "{first} segments evacuated, and {second} a little later");
    let checked = node.clone();
    world.run(async move { checked.check().await });
}

#[test]
fn deletes_free_segments() {
    let world = World::new(4);
    let node = Node::create(eager(), &world);
    let random = world.simulation.random();
    let writer = node.clone();
    world.run(async move {
        for number in 0..600 {
            writer.write(put(&key(number), value(&random, 3_000))).await;
            writer.checkpoint_due().await;
        }
        for number in 0..600 {
            writer.write(Operation::Delete(key(number).into())).await;
        }
        for _ in 0..20 {
            writer.checkpoint_all().await;
        }
    });
    world.simulation.run_for(Duration::from_secs(3));
    assert!(segment_files(&world) <= 5, "{} segments without live data", segment_files(&world));
}

/// Tombstones are too short to trigger a merge by their size.
#[test]
fn deletes_alone_free_the_space_of_inline_values() {
    let world = World::new(4);
    let node = Node::create(options(), &world);
    let (random, writer) = (world.simulation.random(), node.clone());
    world.run(async move {
        writer.store.enable_inline_values().await.unwrap();
        for first in (0..3_000).step_by(10) {
            let puts = (first..first + 10).map(|number| put(&key(number), value(&random, 300)));
            writer.write_all(puts.collect()).await;
            writer.checkpoint_due().await;
        }
        writer.checkpoint_all().await;
    });
    world.simulation.run_for(Duration::from_secs(2));
    let run_bytes = || world.files("run-").iter().map(|run| world.read(run).len()).sum::<usize>();
    let full = run_bytes();
    assert!(full > 3_000 * 300, "{full} bytes in runs");
    let writer = node.clone();
    world.run(async move {
        for first in (0..3_000).step_by(10) {
            let deletes = (first..first + 10).map(|number| Operation::Delete(key(number).into()));
            writer.write_all(deletes.collect()).await;
        }
        writer.checkpoint_all().await;
    });
    world.simulation.run_for(Duration::from_secs(2));
    assert!(run_bytes() < full / 10, "{} of {full} bytes are left without live data", run_bytes());
    world.run(async move { node.check().await });
}

/// A log that is mostly dead, with some live values spread over it.
fn mostly_dead(world: &World, options: Options) -> Node {
    let node = Node::create(options, world);
    let random = world.simulation.random();
    let writer = node.clone();
    world.run(async move {
        for number in 0..300 {
            let number = if number % 6 == 0 { 100 + number } else { number % 7 };
            let length = if number == 106 || number == 250 { 60_000 } else { 2_500 };
            writer.write(put(&key(number), value(&random, length))).await;
        }
    });
    node
}

#[test]
fn crash_at_any_point_of_compaction_loses_no_data() {
    let (mut points, mut moved, mut used_again) = (0u32, 0, 0);
    loop {
        let compaction_search =
            if points.is_multiple_of(2) { LiveValueSearch::ByIndex } else { LiveValueSearch::BySegment };
        let eager = || Options { compaction_search, ..eager() };
        let world = World::new(70 + u64::from(points % 3));
        // Write without compaction first, so that most values are still to be moved at the crash.
        let node = mostly_dead(&world, Options { regions_of: None, ..eager() });
        let state = node.state.clone();
        world.run(async move {
            node.checkpoint_all().await;
            node.store.close().await;
        });
        let node = Node { store: with(eager(), &world).0, state };
        let (worker, done) = (node.clone(), Rc::new(std::cell::Cell::new(false)));
        let finished = done.clone();
        world.simulation.spawn_on(world.host, move |runtime| async move {
            while worker.store.statistics().segments_recycled < 6 {
                worker.checkpoint_due().await;
                runtime.sleep(Duration::from_micros(200)).await;
            }
            finished.set(true);
        });
        world.simulation.run_for(Duration::from_micros(130) * points);
        let (finished, statistics) = (done.get(), node.store.statistics());
        moved += u64::from(statistics.relocated_values > 0);
        used_again += u64::from(statistics.segments_recycled > 0);
        let state = node.state.clone();
        drop(node);
        world.simulation.crash(world.host);
        let node = Node { store: with(eager(), &world).0, state };
        world.run(async move {
            node.check().await;
            // The log still accepts writes.
            node.write(put("a-late", vec![1; 2_000])).await;
            node.check().await;
        });
        points += 1;
        if finished {
            break;
        }
        assert!(points < 2_000, "compaction must finish");
    }
    println!("{points} points, {moved} of them with values moved, {used_again} with segments used again");
    assert!(moved > 40 && used_again > 10);
}

/// Compaction may be in the middle of a segment, with copies in the write queue.
#[test]
fn log_can_be_closed_at_any_point_of_garbage_collection() {
    let mut moved = 0;
    for point in (0..200).step_by(case_step(5)) {
        let world = World::new(90 + u64::from(point % 3));
        let node = mostly_dead(&world, Options { regions_of: None, ..eager() });
        let state = node.state.clone();
        world.run(async move {
            node.checkpoint_all().await;
            node.store.close().await;
        });
        let node = Node { store: with(eager(), &world).0, state };
        world.simulation.run_for(Duration::from_micros(37) * point);
        moved += u64::from(node.store.statistics().relocated_values > 0);
        let (state, closed) = (node.state.clone(), Rc::new(std::cell::Cell::new(false)));
        let done = closed.clone();
        world.simulation.spawn_on(world.host, move |_| async move {
            node.store.close().await;
            done.set(true);
        });
        world.simulation.run_for(Duration::from_secs(5));
        assert!(closed.get(), "closing hangs {point} steps after the log was opened");
        let node = Node { store: with(eager(), &world).0, state };
        world.run(async move {
            replay(&node).await;
            node.check().await;
        });
    }
    println!("values had been moved at {moved} of the points");
    assert!(moved > 0);
}

/// Applies the entries after the checkpoints, as a node does after a start.
async fn replay(node: &Node) {
    for shard in node.store.shards() {
        let (from, last) = (node.store.applied(shard).unwrap().next(), node.store.last_index(shard).unwrap());
        if from > last {
            continue;
        }
        for entry in node.store.read_entries(shard, from, last, usize::MAX).await.unwrap() {
            let changes = changes(entry.index, &entry.payload, &mut State::new(), false);
            node.store.apply(shard, entry.index, changes);
        }
    }
}

#[test]
fn compaction_moves_values_that_span_several_extents() {
    let world = World::new(90);
    let node = Node::create(eager(), &world);
    let random = world.simulation.random();
    let writer = node.clone();
    world.run(async move {
        // Long-lived large values, each in several batches and some across segments, with garbage between them.
        for round in 0..12u64 {
            writer.write(put(&key(1_000 + round), value(&random, 70_000 + round * 4_000))).await;
            for _ in 0..20 {
                writer.write(put(&key(random.below(5)), value(&random, 8_000))).await;
            }
            writer.checkpoint_due().await;
        }
        let before = first_segments(&writer).await;
        for _ in 0..40 {
            for _ in 0..20 {
                writer.write(put(&key(random.below(5)), value(&random, 8_000))).await;
                writer.checkpoint_due().await;
            }
            let after = first_segments(&writer).await;
            let moved = before.iter().zip(&after).filter(|(before, after)| before != after).count();
            if moved >= 8 {
                writer.checkpoint_all().await;
                writer.check().await;
                return;
            }
        }
        panic!("large values are not moved");
    });
}

/// The segments in which the large values start.
async fn first_segments(node: &Node) -> Vec<u64> {
    let mut segments = Vec::new();
    for number in 1_000..1_012 {
        let key = key(number);
        let slot = node.store.get(Node::shard(key.as_bytes()), key.as_bytes()).await.unwrap().unwrap();
        segments.push(slot.extents()[0].segment.0);
    }
    segments
}

#[test]
fn corrupt_value_is_reported_and_repaired_instead_of_moved() {
    let world = World::new(100);
    let node = Node::create(Options { regions_of: None, ..eager() }, &world);
    let random = world.simulation.random();
    let (writer, values) = (node.clone(), random.fork(1));
    let (key, victim): (String, Slot) = world.run(async move {
        for number in 0..200 {
            let number = if number < 8 { 500 + number } else { number % 5 };
            writer.write(put(&self::key(number), value(&values, 2_500))).await;
        }
        writer.checkpoint_all().await;
        let key = self::key(503);
        let slot = writer.store.get(Node::shard(key.as_bytes()), key.as_bytes()).await.unwrap().unwrap();
        (key, slot)
    });
    let (shard, state) = (Node::shard(key.as_bytes()), node.state.clone());
    let closing = node.store.clone();
    drop(node);
    world.run(async move { closing.close().await });
    // The very first segment is in the first file.
    let extent = victim.extents()[0];
    assert_eq!(extent.segment.0, 1);
    let path = format!("{DIRECTORY}/segment-1");
    let path = if world.files("segment-1").iter().any(|file| *file == *path) {
        path
    } else {
        format!("{DIRECTORY}/segment-0")
    };
    world.simulation.disk(world.host).flip_bit(&path, u64::from(extent.offset) + 100, 3);

    let (store, _) = with(eager(), &world);
    let node = Node { store, state: state.clone() };
    let worker = node.clone();
    world.run(async move {
        replay(&worker).await;
        for number in 0..200 {
            worker.write(put(&self::key(number % 5), vec![9; 2_500])).await;
            worker.checkpoint_due().await;
        }
    });
    world.simulation.run_for(Duration::from_secs(10));
    let corruptions = node.store.take_corruption_reports();
    let [CorruptionReport::Value { shard: corrupt_shard, key: corrupt_key, slot, .. }] =
        corruptions.as_slice()
    else {
        panic!("one value is damaged: {corruptions:?}");
    };
    assert_eq!((*corrupt_shard, &corrupt_key[..], slot), (shard, key.as_bytes(), &victim));
    let (worker, replacement) = (node.clone(), state.borrow()[key.as_bytes()].1.clone());
    let (slot, name) = (victim.clone(), key.clone());
    world.run(async move {
        // The intact values have been moved. The corrupt value has not, and reading it fails.
        let found = worker.store.get(shard, name.as_bytes()).await.unwrap().unwrap();
        assert_eq!(found, slot);
        assert!(worker.store.value(shard, name.as_bytes(), &slot).await.is_err());
        let other = self::key(504);
        let other = worker.store.get(Node::shard(other.as_bytes()), other.as_bytes()).await.unwrap().unwrap();
        assert_ne!(other.extents()[0].segment.0, 1, "intact values were moved");
        assert!(worker.store.repair_value(shard, name.as_bytes(), &slot, replacement).await.unwrap());
        worker.check().await;
    });
    let compacted = node.store.statistics().segments_compacted;
    world.simulation.run_for(Duration::from_secs(65));
    let worker = node.clone();
    world.run(async move {
        for number in 0..200 {
            worker.write(put(&self::key(number % 5), vec![8; 2_500])).await;
            worker.checkpoint_due().await;
        }
    });
    world.simulation.run_for(Duration::from_secs(65));
    assert!(node.store.statistics().segments_compacted > compacted, "the repaired segment is evacuated");
    assert_eq!(node.store.take_corruption_reports(), []);
}

#[test]
fn outgoing_snapshot_pins_garbage_collected_segments() {
    let world = World::new(110);
    let node = mostly_dead(&world, Options { regions_of: None, ..eager() });
    let state = node.state.clone();
    let closing = node.clone();
    drop(node);
    world.run(async move {
        closing.checkpoint_all().await;
        closing.store.close().await;
    });
    let (store, _) = with(eager(), &world);
    let node = Node { store, state };
    let mut sources = Vec::new();
    for shard in 1..=SHARDS {
        let store = node.store.clone();
        sources.push(world.run(async move { store.snapshot_source(ShardId(shard)).await.unwrap() }));
    }
    let expected = node.state.borrow().clone();
    let worker = node.clone();
    world.run(async move {
        for number in 0..300 {
            worker.write(put(&key(number % 7), vec![3; 2_500])).await;
            worker.checkpoint_due().await;
        }
        worker.checkpoint_all().await;
    });
    world.simulation.run_for(Duration::from_secs(5));
    assert!(node.store.statistics().segments_compacted > 3);
    let sent = world.run(async move {
        let mut sent = State::new();
        for mut source in sources {
            loop {
                let items = source.next(4_000).await.unwrap();
                if items.is_empty() {
                    break;
                }
                sent.extend(items.into_iter().map(|item| (item.key, (item.version, item.value))));
            }
        }
        sent
    });
    assert!(sent == expected, "later writes do not change the snapshot");
    let before = node.store.statistics();
    let worker = node.clone();
    world.run(async move { worker.checkpoint_all().await });
    world.simulation.run_for(Duration::from_secs(5));
    let waited = before.segments_awaiting_reuse;
    assert!(waited > 0, "segments waited for the snapshot");
    let freed = node.store.statistics().segments_recycled - before.segments_recycled;
    assert!(freed >= waited, "{waited} waited for the snapshot, {freed} were freed after it");
}

/// A slow snapshot retains log that compaction cannot free. If writers were throttled for it, the receiver could not
/// write the snapshot, and its group would stay without a leader (seed 16 of the simulated cluster).
#[test]
fn log_retained_for_a_snapshot_does_not_throttle_writers() {
    let took = |is_sending: bool| {
        let world = World::new(111);
        let node = mostly_dead(&world, Options { snapshot_floor_bytes: 64 << 20, ..eager() });
        let (worker, store) = (node.clone(), node.store.clone());
        world.run(async move { worker.checkpoint_all().await });
        let source = is_sending.then(|| {
            world.run(async move { store.snapshot_source(ShardId(1)).await.expect("the shard is intact") })
        });
        let start = world.simulation.now();
        world.run(async move {
            for number in 0..400 {
                node.write(put(&key(number % 7), vec![3; 2_500])).await;
                node.checkpoint_due().await;
            }
        });
        drop(source);
        world.simulation.now() - start
    };
    let (alone, with_snapshot) = (took(false), took(true));
    println!("400 writes took {alone:?}, and {with_snapshot:?} while a snapshot was sent");
    assert!(with_snapshot < alone * 2);
}
