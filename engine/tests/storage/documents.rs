//! Documents in compressed runs: their disk space and I/O, and the migration of older logs.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Direction, Index, Options, ScanRange};
use krita_runtime::TaskClass;
use krita_runtime::sim::Random;

use crate::common::node::{Node, key, with};
use crate::common::*;

fn roomy() -> Options {
    Options {
        memtable_bytes: 256 << 10,
        checkpoint_after_bytes: 1 << 20,
        compaction_factor: 1.75,
        ..options()
    }
}

/// About 60 bytes of JSON per line.
pub(crate) fn document(random: &Random, lines: u64) -> Bytes {
    let line = |_| {
        format!(
            r#"{{"sku":"SKU-{:06}","title":"A thing","price":{:4},"n":1}}"#,
            random.below(1 << 19),
            random.below(9999)
        )
    };
    format!("[{}]", (0..lines).map(line).collect::<Vec<_>>().join(",")).into()
}

/// Writes the keys in a scattered order, and returns the bytes of their values.
fn load(world: &World, node: &Node, count: u64, value: impl Fn(&Random) -> Bytes + 'static) -> u64 {
    let (node, random) = (node.clone(), world.simulation.random());
    world.run(async move {
        let mut bytes = 0;
        for first in (0..count).step_by(20) {
            let values = (first..count.min(first + 20)).map(|number| (number * 7919 % count, value(&random)));
            let values = values.inspect(|(_, value)| bytes += value.len() as u64);
            node.write_all(values.map(|(number, value)| put(&key(number), value)).collect()).await;
            node.checkpoint_due().await;
        }
        node.checkpoint_all().await;
        bytes
    })
}

fn run<T: 'static>(world: &World, node: &Node, work: impl AsyncFnOnce(Node) -> T + 'static) -> T {
    let node = node.clone();
    world.run(async move { work(node).await })
}

fn compressed(world: &World) -> Node {
    let node = Node::create(roomy(), world);
    run(world, &node, async |node| node.store.enable_compression().await.unwrap());
    node
}

fn merged_bytes(world: &World, node: &Node) -> u64 {
    run(world, node, async |node| {
        for shard in node.store.shards() {
            node.store.merge_all_runs(shard).await.unwrap();
        }
        node.check().await;
        node.store.statistics().run_bytes
    })
}

/// Takes the due checkpoints until the host crashes. They may fail for lack of space.
fn keep_checkpointing(world: &World, node: &Node) {
    let store = node.store.clone();
    world.simulation.block_on(world.host, async move |runtime| {
        runtime.clone().spawn(TaskClass::Background, "checkpoints", async move {
            loop {
                if let Some(shard) = store.checkpoint_due(|_| true) {
                    drop(store.checkpoint(shard, store.checkpoint_meta(shard).unwrap()).await);
                }
                runtime.sleep(Duration::from_millis(2)).await;
            }
        });
    });
}

#[test]
fn documents_of_any_inline_size_take_a_third_and_leave_the_log() {
    for (count, lines) in [(3_000, 10), (600, 60), (90, 500)] {
        let world = World::new(1);
        let node = compressed(&world);
        let bytes = load(&world, &node, count, move |random| document(random, lines));
        assert!(merged_bytes(&world, &node) < bytes / 3, "{lines} lines");
        assert_eq!(node.store.statistics().relocated_values, 0);
        let estimate: u64 = node.store.shards().into_iter().map(|shard| node.store.data_bytes(shard)).sum();
        assert!(estimate.abs_diff(bytes) < bytes / 10, "a shard's size ignores compression");
    }
}

#[test]
fn incompressible_values_are_not_padded() {
    let world = World::new(2);
    let node = compressed(&world);
    let bytes = load(&world, &node, 900, |random| (0..2_100).map(|_| random.next() as u8).collect());
    assert!(merged_bytes(&world, &node) < bytes + bytes / 12);
}

#[test]
fn uncached_get_takes_one_read_and_a_scan_few() {
    let world = World::new(3);
    let node = compressed(&world);
    load(&world, &node, 3_000, |random| document(random, 10));
    merged_bytes(&world, &node);
    let reads = || world.simulation.statistics().disk_reads;
    let before = reads();
    run(&world, &node, async |node| {
        for key in (0..30).map(|number| key(number * 97)) {
            let (key, shard) = (key.as_bytes(), Node::shard(key.as_bytes()));
            let slot = node.store.get(shard, key).await.unwrap().unwrap();
            node.store.value(shard, key, &slot).await.unwrap();
        }
    });
    assert!((25..=30).contains(&(reads() - before)), "{}", reads() - before);
    let before = reads();
    run(&world, &node, async |node| {
        assert_eq!(node.store.scan(SHARD, &[], None, 2_000).await.unwrap().len(), 1_000)
    });
    assert!(reads() - before <= 2);
    let before = reads();
    run(&world, &node, async |node| {
        let keys: Vec<String> = (0..130).map(|number| key(3 * number)).collect();
        let keys: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
        assert_eq!(
            node.store.get_many(Node::shard(b"a"), &keys).await.unwrap().iter().flatten().count(),
            130
        );
    });
    assert!(reads() - before <= 26, "neighbours share reads: {}", reads() - before);
}

#[test]
fn page_ends_after_a_megabyte_of_inline_values() {
    let world = World::new(4);
    let node = compressed(&world);
    load(&world, &node, 150, |_| vec![7; 32 << 10].into());
    run(&world, &node, async |node| {
        let all = ScanRange { start: &[], end: None, direction: Direction::Forward };
        let page = node.store.pinned(SHARD).unwrap().page(all, 1_000).await.unwrap();
        assert_eq!((page.items.len(), page.examined_to), (32, Some(page.items[31].0.clone())));
    });
}

#[test]
fn large_values_are_garbage_collected_without_reading_the_documents() {
    let world = World::new(6);
    let node = compressed(&world);
    load(&world, &node, 3_000, |random| document(random, 10));
    let random = world.simulation.random();
    run(&world, &node, async move |node| {
        for number in 0..120 {
            // One value in three stays, so most segments have a live one.
            let name = if number % 3 == 0 { format!("c-{number}") } else { "c-hot".to_owned() };
            node.write(put(&name, document(&random, 600))).await;
            node.checkpoint_due().await;
        }
        assert!(node.store.statistics().relocated_values > 0);
        node.check().await;
    });
}

/// A log of format 4, with inline values, documents in the log, and a few values that must stay there.
fn older_log(world: &World) -> (Node, u64) {
    let node = Node::create(roomy(), world);
    run(world, &node, async |node| node.store.enable_inline_values().await.unwrap());
    let lines = |random: &Random| if random.chance(0.002) { 600 } else { 1 + random.below(60) };
    let bytes = load(world, &node, 1_200, move |random| document(random, lines(random)));
    assert_eq!((world.format_version(), node.store.statistics().outdated_bytes), (4, 0));
    (node, bytes)
}

fn assert_converts(world: &World, node: &Node, bytes: u64) {
    let is_done = || node.store.statistics().outdated_bytes == 0;
    assert!(world.simulation.run_until(Duration::from_secs(400), is_done));
    world.simulation.run_for(Duration::from_secs(5));
    let statistics = node.store.statistics();
    assert!(statistics.run_bytes < bytes / 3 && statistics.segments <= 7, "{statistics:?}");
    assert_eq!(world.format_version(), 6);
    run(world, node, async |node| node.check().await);
}

#[test]
fn migration_survives_power_cuts_at_any_time() {
    for seed in 0..4 {
        let world = World::new(seed);
        let ((mut node, bytes), random) = (older_log(&world), world.simulation.random());
        run(&world, &node, async |node| node.store.enable_compression().await.unwrap());
        assert!(node.store.statistics().outdated_bytes > bytes * 9 / 10);
        let mut cuts = 0;
        while node.store.statistics().outdated_bytes > 0 {
            cuts += 1;
            assert!(cuts < 200, "the migration keeps its progress");
            keep_checkpointing(&world, &node);
            world.simulation.run_for(Duration::from_micros(random.below(2_000 * cuts)));
            world.simulation.crash(world.host);
            node.store = with(roomy(), &world).0;
            assert!(node.store.applied(SHARD) > Some(Index(0)));
        }
        assert!(cuts > 5, "{cuts}");
        keep_checkpointing(&world, &node);
        assert_converts(&world, &node, bytes);
    }
}

#[test]
fn migration_is_not_repeated_by_garbage_collection() {
    let world = World::new(8);
    let node = Node::create(roomy(), &world);
    let bytes = load(&world, &node, 15_000, |random| document(random, 10));
    keep_checkpointing(&world, &node);
    world.simulation.run_for(Duration::from_secs(10));
    let relocated = node.store.statistics().relocated_values;
    let before = world.simulation.statistics().disk_read_bytes;
    run(&world, &node, async |node| node.store.enable_compression().await.unwrap());
    assert!(
        world.simulation.run_until(Duration::from_secs(400), || node.store.statistics().outdated_bytes == 0)
    );
    let read = world.simulation.statistics().disk_read_bytes - before;
    assert_eq!(node.store.statistics().relocated_values, relocated);
    assert!(read < 3 * bytes, "{read} for {bytes}");
    assert_converts(&world, &node, bytes);
}

#[test]
fn migration_waits_for_disk_space() {
    let world = World::new(5);
    let node = Node::create(roomy(), &world);
    let bytes = load(&world, &node, 2_400, |random| document(random, 60));
    let disk = world.simulation.disk(world.host);
    let used: usize = disk.files().iter().map(|path| world.read(path).len()).sum();
    // That is ample for writers, but less than a shard.
    disk.set_capacity(Some(used as u64 + bytes / 6));
    let run_bytes = node.store.statistics().run_bytes;
    run(&world, &node, async |node| node.store.enable_compression().await.unwrap());
    keep_checkpointing(&world, &node);
    world.simulation.run_for(Duration::from_secs(10));
    assert!(node.store.statistics().outdated_bytes > 0);
    assert!(node.store.statistics().run_bytes <= run_bytes, "a conversion that cannot finish does not start");
    run(&world, &node, async |node| node.check().await);
    disk.set_capacity(Some(1 << 30));
    assert_converts(&world, &node, bytes);
}

#[test]
fn migration_does_not_undo_concurrent_overwrites() {
    let world = World::new(7);
    let (node, _) = older_log(&world);
    run(&world, &node, async |node| node.store.enable_compression().await.unwrap());
    let bytes = load(&world, &node, 1_200, |random| document(random, 30));
    merged_bytes(&world, &node);
    keep_checkpointing(&world, &node);
    assert_converts(&world, &node, bytes);
}
