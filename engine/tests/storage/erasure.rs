//! An erasure replaces every file of a log, and leaves nothing that was deleted.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{
    Change, CheckpointMeta, ErasureRemainder, KeyRange, Options, ReplicaId, ShardId, Space, Store,
};
use krita_runtime::{Runtime, TaskClass};

use crate::common::*;
use crate::deletes::{Shard, roomy};

const SECRET: &str = "~q7Zx0pWm3";
const QUEUE: Space = Space(1);

fn small_files() -> Options {
    Options {
        segment_bytes: 256 << 10,
        batch_bytes_max: 48 << 10,
        chunk_bytes: 16 << 10,
        run_file_bytes: 4 << 10,
        ..roomy()
    }
}

async fn write(store: &Store, operation: Operation) {
    write_and_apply(store, store.applied(SHARD).unwrap().0 + 1, &[operation]).await;
}

/// A shard from which the secret was deleted in every way, among live values in runs and in the log.
fn with_deleted_secrets() -> Shard {
    let shard = Shard::new(small_files());
    shard.run(async |store| store.enable_slices().await.unwrap());
    shard.put("k", 0..3_000, 20);
    shard.put("large", 0..8, 40_000);
    shard.run(async |store| {
        let key = |prefix: &str| Bytes::from(format!("{prefix}{SECRET}"));
        write(&store, Operation::Put(key("a"), SECRET.into())).await;
        write(&store, put("overwritten", SECRET.repeat(4_000))).await;
        let items = ["1", "3"].map(|it| Change::Insert { space: QUEUE, key: it.into(), value: Bytes::new() });
        apply_changes(&store, items.into()).await;
        apply_changes(&store, vec![Change::Insert { space: QUEUE, key: key("2"), value: SECRET.into() }])
            .await;
        checkpoint(&store).await;
        write(&store, Operation::Delete(key("a"))).await;
        write(&store, put("overwritten", "public")).await;
        let keys = KeyRange { start: key("k/00000100"), end: Some(key("k/00000110")) };
        apply_changes(&store, vec![Change::DeleteRange { space: Space::DATA, keys }]).await;
        apply_changes(&store, vec![Change::Trim { space: QUEUE, below: "3".into() }]).await;
        checkpoint(&store).await;
    });
    shard
}

/// The files with the secret, in their bytes or in a compressed block.
fn holders(world: &World, prefix: &str) -> Vec<PathBuf> {
    let has_secret = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(SECRET);
    let frame_at = |bytes: &[u8]| {
        zstd::decode_all(&bytes[..zstd::zstd_safe::find_frame_compressed_size(bytes).ok()?]).ok()
    };
    let mut files = world.files(prefix);
    files.retain(|path| {
        let bytes = world.read(path);
        let mut frames =
            (0..bytes.len()).filter(|at| bytes[*at] == 0x28).filter_map(|at| frame_at(&bytes[at..]));
        has_secret(&bytes) || frames.any(|plain| has_secret(&plain))
    });
    files
}

/// Erases as a node does. Returns what remains after half a minute.
async fn erase(runtime: Runtime, store: Store) -> Option<ErasureRemainder> {
    let mut erasure = store.begin_erasure().await.unwrap();
    checkpoint(&store).await;
    erasure.rewrite(SHARD).await.unwrap();
    for _ in 0..600 {
        erasure.finish().await.unwrap()?;
        if store.checkpoint_due(|_| true).is_some() {
            checkpoint(&store).await;
        }
        runtime.sleep(Duration::from_millis(50)).await;
    }
    erasure.finish().await.unwrap()
}

fn run_erasure(shard: &Shard) -> Option<ErasureRemainder> {
    let store = shard.store.clone();
    shard.world.simulation.block_on(shard.world.host, move |runtime| erase(runtime, store))
}

fn after_power_cut(Shard { world, store }: Shard) -> Shard {
    world.simulation.crash(world.host);
    drop(store);
    let (store, _) = open_with(&world, small_files()).unwrap();
    Shard { world, store }
}

fn state(shard: &Shard) -> State {
    shard.run(async |store| content(&store, SHARD).await)
}

#[test]
fn erasure_durably_replaces_every_file() {
    let shard = with_deleted_secrets();
    for kind in ["segment-", "run-", "manifest-"] {
        assert!(!holders(&shard.world, kind).is_empty(), "the search must find the secret in {kind}");
    }
    let live = state(&shard);
    // The second erasure finds only files that a merge would keep.
    for _ in 0..2 {
        let before = shard.world.files("");
        assert_eq!(run_erasure(&shard), None);
        assert_eq!(shard.world.files("").into_iter().find(|file| before.contains(file)), None);
    }
    let shard = after_power_cut(shard);
    assert_eq!(holders(&shard.world, "").first(), None);
    assert!(state(&shard) == live);
    assert!(shard.run(async |store| store.get_space(SHARD, QUEUE, b"3").await.unwrap()).is_some());
}

#[test]
fn erasure_reports_the_files_of_a_pinned_view() {
    let shard = with_deleted_secrets();
    let view = shard.store.pinned(SHARD).unwrap();
    let remainder = run_erasure(&shard).unwrap();
    assert!(remainder.waits_for_views && remainder.obstacle.unwrap().contains("an open snapshot"));
    shard.run(async move |_| drop(view));
    assert_eq!(run_erasure(&shard), None);
    assert_eq!(holders(&shard.world, "").first(), None);
}

#[test]
fn power_cut_during_an_erasure_loses_only_work() {
    for delay_ms in [1, 4, 15, 22, 30, 50, 100, 200] {
        let shard = with_deleted_secrets();
        let live = state(&shard);
        let store = shard.store.clone();
        shard.world.simulation.block_on(shard.world.host, async move |runtime: Runtime| {
            let erasure = erase(runtime.clone(), store);
            runtime.spawn(TaskClass::Background, "erase", async move { assert_eq!(erasure.await, None) });
            runtime.sleep(Duration::from_millis(delay_ms)).await;
        });
        let shard = after_power_cut(shard);
        assert_eq!(run_erasure(&shard), None);
        assert_eq!(holders(&shard.world, "").first(), None, "after {delay_ms} ms");
        assert!(state(&shard) == live, "after {delay_ms} ms");
    }
}

#[test]
fn new_replica_counts_as_an_import() {
    let shard = Shard::new(small_files());
    let before = shard.store.imports();
    shard.run(async |store| {
        store.create_shard(ShardId(2), ReplicaId(2), CheckpointMeta::default()).await.unwrap()
    });
    assert!(shard.store.imports() > before);
}
