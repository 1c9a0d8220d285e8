//! A scrub restores the open files that another program has deleted or replaced.

use std::path::Path;
use std::time::Duration;

use krita_engine::{CorruptionReport, Store};
use krita_runtime::OpenOptions;

use crate::common::node::{Node, key};
use crate::common::*;
use crate::points::at_every_point;

/// A shard with values in runs and in sealed segments.
fn filled(world: &World) -> Node {
    let node = Node { store: world.with_shard(), state: Default::default() };
    let writer = node.clone();
    world.run(async move {
        writer.store.enable_slices().await.unwrap();
        for number in 0..12 {
            let bytes = if number % 2 == 0 { 40_000 } else { 100 };
            writer.write(put(&format!("c{}", key(number)), vec![number as u8; bytes])).await;
        }
        writer.checkpoint_all().await;
    });
    world.simulation.run_for(Duration::from_millis(100));
    node
}

/// Replaces a file with a copy of itself.
fn replace(world: &World, path: &Path) {
    let (bytes, disk) = (world.read(path), world.simulation.disk(world.host));
    disk.remove(path);
    let created = path.to_owned();
    world.simulation.block_on(world.host, async move |runtime| {
        runtime
            .open(&created, OpenOptions { write: true, create: true, durable_writes: true })
            .await
            .unwrap();
        runtime.sync_directory(Path::new(DIRECTORY)).await.unwrap();
    });
    disk.overwrite(path, 0, &bytes);
}

/// Scrubs, and handles the reports as the node does.
async fn scrub(store: &Store) {
    for report in store.scrub(u64::MAX).await {
        let CorruptionReport::State { shard, corruption } = report else { panic!("{report:?}") };
        assert!(store.locate_damage(shard, &corruption).await && store.damaged_ranges(shard).is_empty());
    }
}

#[test]
fn scrub_restores_every_deleted_or_replaced_file() {
    for seed in [1, 2 + ENCRYPTED] {
        for (prefix, is_replaced) in
            ["segment-", "run-", "manifest-"].into_iter().flat_map(|it| [(it, false), (it, true)])
        {
            let world = World::new(seed);
            let node = filled(&world);
            let files = world.files(prefix);
            for path in &files {
                if is_replaced {
                    replace(&world, path)
                } else {
                    world.simulation.disk(world.host).remove(path)
                }
            }
            let writer = node.clone();
            world.run(async move {
                writer.write(put("c-before", vec![7; 40_000])).await;
                scrub(&writer.store).await;
                writer.write(put("c-after", vec![8; 40_000])).await;
            });
            world.simulation.run_for(Duration::from_secs(2));
            assert!(node.store.statistics().corruptions > 0, "{prefix}: the scrub notices");
            assert!(
                world.files(prefix).iter().all(|path| !files.contains(path)),
                "{prefix}: all files are new"
            );
            let writer = node.clone();
            world.run(async move { writer.checkpoint_all().await });
            world.simulation.crash(world.host);
            let (store, shards) = world.open();
            assert!(shards[0].suspect.is_none() && !shards[0].is_state_corrupt, "{prefix}: {shards:?}");
            let node = Node { store, ..node };
            world.run(async move {
                node.check().await;
                assert_eq!(
                    (node.store.scrub(u64::MAX).await, node.store.statistics().corruptions),
                    (vec![], 0)
                );
            });
        }
    }
}

#[test]
fn restoring_a_replaced_segment_loses_nothing_at_any_crash_point() {
    let state = std::cell::RefCell::default();
    let prepare = |world: &World| {
        let node = filled(world);
        replace(world, &world.files("segment-")[0]);
        state.replace(node.state.clone());
        node.store
    };
    let work = async |store: Store| assert_eq!(store.scrub(u64::MAX).await, []);
    at_every_point(3, prepare, work, |world, store, shards, _| {
        assert_eq!(shards[0].suspect, None);
        let node = Node { store, state: state.take() };
        world.run(async move { node.check().await });
    });
}
