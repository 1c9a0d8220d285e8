//! A directory of another log or format version is rejected with a clear message, and left unchanged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::common::{DIRECTORY, World, checkpoint, options, put, write_and_apply};
use krita_engine::{LogId, OpenError, Options, open};
use krita_runtime::OpenOptions;
use twox_hash::XxHash3_64;

/// All files in the log's directory.
fn files(world: &World) -> BTreeMap<PathBuf, Vec<u8>> {
    let disk = world.simulation.disk(world.host);
    let files = disk.files().into_iter().filter(|path| path.starts_with(DIRECTORY));
    files.map(|path| (path.clone(), disk.read(&path).unwrap())).collect()
}

/// Checks that opening fails and changes nothing. Returns the message.
fn refused(world: &World, options: Options) -> String {
    let before = files(world);
    let opened = world.simulation.block_on(world.host, |runtime| open(runtime, options));
    let error = match opened {
        Ok(_) => panic!("the log was opened"),
        Err(error @ (OpenError::Mismatch { .. } | OpenError::ManifestLost(_))) => error,
        Err(error) => panic!("another error: {error}"),
    };
    assert!(files(world) == before, "nothing is changed");
    error.to_string()
}

fn world_with_log() -> World {
    let world = World::new(1);
    let store = world.with_shard();
    world.run(async move { write_and_apply(&store, 1, &[put("k", "v")]).await });
    world.simulation.crash(world.host);
    world
}

/// Gives the manifest's frames another format version, each with a valid checksum.
fn write_as_version(world: &World, manifest: &Path, version: u16) {
    let mut bytes = world.read(manifest);
    for block in (0..bytes.len()).step_by(4096) {
        if &bytes[block + 8..block + 12] != b"KMAN" {
            continue;
        }
        let length = u32::from_le_bytes(bytes[block + 52..block + 56].try_into().unwrap()) as usize;
        bytes[block + 12..block + 14].copy_from_slice(&version.to_le_bytes());
        let seed = u64::from_be_bytes(*b"kritamf1");
        let sum = XxHash3_64::oneshot_with_seed(seed, &bytes[block + 8..block + length]);
        bytes[block..block + 8].copy_from_slice(&sum.to_le_bytes());
    }
    world.simulation.disk(world.host).overwrite(manifest, 0, &bytes);
}

#[test]
fn opening_a_directory_with_the_wrong_log_id_fails() {
    let world = world_with_log();
    let message = refused(&world, Options { log: LogId(5), ..options() });
    assert!(message.contains("log0") && message.contains("log5"), "{message}");
}

#[test]
fn unsupported_format_version_is_refused_and_named_in_the_error() {
    let world = world_with_log();
    let manifest = world.files("manifest-").remove(0);
    let own = u16::from_le_bytes(world.read(&manifest)[12..14].try_into().unwrap());
    for version in [own + 6, own - 1, 999] {
        write_as_version(&world, &manifest, version);
        let message = refused(&world, options());
        assert!(
            message.contains(&format!("version {version}")) && message.contains(&own.to_string()),
            "{message}"
        );
    }
}

/// A release that supports only format 3 checks the version in the manifest's first frame. A downgrade to that release
/// stays possible until the node enables inline values.
#[test]
fn log_stays_in_format_3_until_inline_values_are_enabled() {
    let world = World::new(5);
    let store = World::with_shard(&world);
    let writer = store.clone();
    let write = async move |first: u64| {
        for index in first..first + 5 {
            write_and_apply(&writer, index, &[put("key", "small")]).await;
            checkpoint(&writer).await;
        }
    };
    let versions = |prefix: &str, at: usize| -> Vec<u16> {
        let files = world.files(prefix).into_iter().map(|file| world.read(file));
        files.map(|bytes| u16::from_le_bytes(bytes[at..at + 2].try_into().unwrap())).collect()
    };
    world.run({
        let write = write.clone();
        async move { write(1).await }
    });
    world.simulation.run_for(std::time::Duration::from_secs(1));
    assert_eq!(versions("manifest-", 12), [3]);
    assert!(versions("run-", 12).iter().all(|version| *version == 3));
    world.run(async move {
        store.enable_inline_values().await.unwrap();
        write(6).await;
    });
    world.simulation.run_for(std::time::Duration::from_secs(1));
    assert_eq!(versions("manifest-", 12), [4]);
    assert!(versions("run-", 12).contains(&4));
}

#[test]
fn segments_without_a_manifest_are_refused() {
    let world = world_with_log();
    for manifest in world.files("manifest-") {
        world.simulation.block_on(world.host, |runtime| async move {
            runtime.remove_file(&manifest).await.unwrap();
            runtime.sync_directory(Path::new(DIRECTORY)).await.unwrap();
        });
    }
    refused(&world, options());
}

#[test]
fn directory_with_foreign_files_is_refused() {
    let world = World::new(1);
    world.simulation.block_on(world.host, |runtime| async move {
        runtime.create_directory(Path::new(DIRECTORY)).await.unwrap();
        let path = Path::new(DIRECTORY).join("letters.txt");
        let open = OpenOptions { write: true, create: true, durable_writes: false };
        let file = runtime.open(&path, open).await.unwrap();
        let mut buffer = file.buffer(4096);
        buffer.fill(b'a');
        file.write_at(buffer, 0).await.unwrap();
        file.sync_data().await.unwrap();
        runtime.sync_directory(Path::new(DIRECTORY)).await.unwrap();
    });
    let message = refused(&world, options());
    assert!(message.contains("letters.txt"), "{message}");
}
