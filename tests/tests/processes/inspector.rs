//! `kritactl debug` on small logs: its output, its exit codes, and that it changes no file.
//!
//! The store writes the logs in the simulator, from a fixed seed. To regenerate `tests/golden/inspector`, run this
//! command and review the diff:
//! `KRITA_BLESS=1 cargo test -p krita-tests --test processes inspector::`.

#![allow(
    clippy::disallowed_methods,
    reason = "these tests write images to real files and run a command on them"
)]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{
    Batch, Change, CheckpointMeta, Deadline, EntryRecord, HardState, Index, LogId, Options, ReplicaId,
    ShardId, Store, Term, open, value_checksum,
};
use krita_runtime::encryption::{Keyring, MasterKeys, stored_path};
use krita_runtime::sim::{Simulation, SimulationOptions};
use krita_tests::process::{Cluster, CommandResult, TestDirectory, command_path, run};

const CORRUPT: i32 = 11;
const SHARD: ShardId = ShardId(1);

/// Writes a small log to `log-000` in a fresh directory.
fn sample_log() -> TestDirectory {
    let simulation = Simulation::new(7, SimulationOptions::default());
    let host = simulation.add_host("node1");
    simulation.block_on(host, |runtime| async move {
        let options = Options {
            segment_bytes: 64 << 10,
            segments_spare: 1,
            batch_bytes_max: 36 << 10,
            chunk_bytes: 16 << 10,
            reserve_bytes: 0,
            ..Options::new(PathBuf::from("/log-000"), LogId(0))
        };
        let (store, _) = open(runtime, options).await.unwrap();
        write_sample(&store).await;
    });
    simulation.run_for(Duration::from_secs(1));
    let directory = TestDirectory::new("inspector");
    let log = directory.path().join("log-000");
    fs::create_dir(&log).unwrap();
    let disk = simulation.disk(host);
    for path in disk.files().into_iter().filter(|path| path.starts_with("/log-000")) {
        let name = path.file_name().unwrap();
        fs::write(log.join(name), disk.read(&path).unwrap()).unwrap();
    }
    directory
}

async fn write_sample(store: &Store) {
    store.create_shard(SHARD, ReplicaId(11), CheckpointMeta::default()).await.unwrap();
    store.create_shard(ShardId(2), ReplicaId(21), CheckpointMeta::default()).await.unwrap();
    let mut batch = store.batch();
    batch.hard_state(ShardId(2), HardState { term: Term(3), vote: Some(9), commit: Index(0) });
    store.write(batch).await.unwrap();
    for index in 1..=6 {
        put(store, index, format!("key-{index}").into_bytes(), 7_000).await;
    }
    delete(store, 7, "key-3").await;
    let meta = CheckpointMeta { applied: Index(7), term: Term(1), ..CheckpointMeta::default() };
    store.checkpoint(SHARD, meta).await.unwrap();
    put(store, 8, vec![0xff, 0], 40_000).await;
    let mut batch = store.batch();
    batch.truncate_after(ShardId(2), Index(0));
    store.write(batch).await.unwrap();
}

fn entry(batch: &mut Batch, index: u64, payload: &Bytes) {
    batch.entry(SHARD, EntryRecord { index: Index(index), term: Term(1), kind: 0, payload: payload.clone() });
}

async fn put(store: &Store, index: u64, key: Vec<u8>, length: usize) {
    let value = vec![index as u8; length];
    let checksum = value_checksum(&key, &value);
    let mut payload = checksum.to_le_bytes().to_vec();
    payload.extend_from_slice(&value);
    let payload = Bytes::from(payload);
    let mut batch = store.batch();
    entry(&mut batch, index, &payload);
    store.write(batch).await.unwrap();
    let payload_length = payload.len() as u32;
    let (key, value) = (key.into(), value.into());
    let change = Change::Put {
        key,
        payload_offset: 0,
        payload_length,
        checksum,
        value,
        should_cache: false,
        deadline: Deadline::NONE,
    };
    store.apply(SHARD, Index(index), vec![change]);
}

async fn delete(store: &Store, index: u64, key: &'static str) {
    let mut batch = store.batch();
    entry(&mut batch, index, &Bytes::new());
    store.write(batch).await.unwrap();
    store.apply(SHARD, Index(index), vec![Change::Delete { key: Bytes::from_static(key.as_bytes()) }]);
}

fn kritactl(directory: &Path, arguments: &str) -> CommandResult {
    let mut command = Command::new(command_path("kritactl"));
    run(command.current_dir(directory).args(arguments.split_whitespace()), &[])
}

/// The first file of the log whose name starts with `prefix`.
fn file(directory: &Path, prefix: &str) -> String {
    let entries = fs::read_dir(directory.join("log-000")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter(|name| name.starts_with(prefix)).collect();
    names.sort();
    format!("log-000/{}", names.first().unwrap_or_else(|| panic!("a file {prefix}")))
}

fn golden(name: &str, found: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/inspector").join(name);
    if std::env::var_os("KRITA_BLESS").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, found).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(found, expected, "{name}: KRITA_BLESS=1 writes what is printed now");
}

#[test]
fn debug_output_matches_the_golden_files() {
    let directory = sample_log();
    let path = directory.path();
    let manifest = file(path, "manifest-");
    let run_file = file(path, "run-");
    let commands = [
        ("log.txt", "debug log log-000".to_owned()),
        ("segment.txt", "debug segment log-000/segment-1 --records".to_owned()),
        ("batch.txt", "debug segment log-000/segment-1 --batch 3".to_owned()),
        ("run.txt", format!("debug run {run_file} --keys")),
        ("run.json", format!("debug run {run_file} --keys -o json")),
        ("manifest.txt", format!("debug manifest {manifest} --frames")),
        ("log.json", "debug log log-000 --records -o json".to_owned()),
    ];
    for (name, arguments) in commands {
        let answer = kritactl(path, &arguments).expect(0);
        assert_eq!(answer.stderr, "", "{arguments}");
        golden(name, &String::from_utf8(answer.stdout).unwrap());
    }
}

#[test]
fn encrypted_log_reads_the_same_with_its_key_and_is_not_corrupt_without_it() {
    let directory = sample_log();
    let path = directory.path();
    let outputs = |flags: &str| {
        let files = ["segment", "run", "manifest"].map(|kind| format!("{kind} {}", file(path, kind)));
        let commands = files.into_iter().chain(["log . --records".to_owned()]);
        commands.map(|it| kritactl(path, &format!("debug {it} {flags}")).expect(0).stdout).collect::<Vec<_>>()
    };
    let expected = outputs("");

    let simulation = Simulation::new(1, SimulationOptions::default());
    let runtime = simulation.runtime(simulation.add_host("node1"));
    let keyring = Keyring::default();
    keyring.rotate(1, || runtime.random_u64());
    let master = "1".repeat(64);
    fs::write(path.join("keyring.copy"), keyring.seal(&runtime, &MasterKeys::parse(&master).unwrap()))
        .unwrap();
    fs::write(path.join("right"), master).unwrap();
    fs::write(path.join("wrong"), "2".repeat(64)).unwrap();
    let files: Vec<PathBuf> =
        fs::read_dir(path.join("log-000")).unwrap().map(|it| it.unwrap().path()).collect();
    for plain in files {
        let stored = stored_path(&plain, 1);
        let mut bytes = fs::read(&plain).unwrap();
        keyring.cipher(&stored.file_name().unwrap().to_string_lossy()).unwrap().encrypt(&mut bytes, 0);
        fs::write(stored, bytes).unwrap();
        fs::remove_file(plain).unwrap();
    }

    assert_eq!(outputs("--encryption-key-file right"), expected);
    for (flags, reason) in
        [("", "pass --encryption-key-file"), ("--encryption-key-file wrong", "wrong encryption key")]
    {
        let answer = kritactl(path, &format!("debug log . {flags}")).expect(1);
        assert!(answer.stderr.contains(reason) && answer.stdout.is_empty(), "{}", answer.stderr);
    }
}

#[test]
fn corruption_is_reported_with_its_exit_code_and_offset() {
    let directory = sample_log();
    let path = directory.path();
    let segment = path.join("log-000/segment-1");
    let mut bytes = fs::read(&segment).unwrap();
    bytes[8_192 + 100] ^= 1;
    fs::write(&segment, &bytes).unwrap();
    for command in ["debug log .", "debug log log-000", "debug segment log-000/segment-1"] {
        let answer = kritactl(path, command).expect(CORRUPT);
        let text = answer.text();
        let line = text.lines().find(|line| line.starts_with("DAMAGE ")).unwrap_or_else(|| panic!("{text}"));
        assert!(line.starts_with("DAMAGE segment-1 byte 8"), "{line}");
        assert!(text.ends_with("damaged in 1 place"), "{text}");
        let answer = kritactl(path, &format!("{command} -o json")).expect(CORRUPT);
        let report: serde_json::Value = serde_json::from_slice(&answer.stdout).unwrap();
        assert_eq!((&report["sound"], &report["damages"]), (&false.into(), &1.into()));
        assert_eq!(report["findings"][0]["file"], "segment-1");
    }
    assert_eq!(fs::read(&segment).unwrap(), bytes, "the file is not repaired");
}

#[test]
fn debug_commands_report_the_path_that_they_cannot_read() {
    let directory = sample_log();
    let path = directory.path();
    fs::create_dir(path.join("empty")).unwrap();
    for (arguments, code, message) in [
        ("debug log nowhere", 1, "nowhere"),
        ("debug segment log-000", 1, "log-000"),
        ("debug segment nothing-here", 1, "nothing-here"),
        ("debug log empty", 1, "no log"),
        ("debug manifest log-000/segment-1 extra", 2, "extra"),
        ("debug", 2, "Usage"),
    ] {
        let answer = kritactl(path, arguments).expect(code);
        assert!(answer.stderr.contains(message), "{arguments}: {}", answer.stderr);
    }
    fs::copy(path.join("log-000/segment-1"), path.join("segment-1")).unwrap();
    let answer = kritactl(path, "debug segment segment-1").expect(1);
    assert!(answer.stderr.contains("--nonce"), "{}", answer.stderr);
    let manifest = kritactl(path, &format!("debug manifest {} -o json", file(path, "manifest-"))).expect(0);
    let manifest: serde_json::Value = serde_json::from_slice(&manifest.stdout).unwrap();
    let nonce = manifest["identity"]["nonce"].as_str().unwrap();
    kritactl(path, &format!("debug segment segment-1 --nonce {nonce}")).expect(0);
}

#[test]
fn a_directory_in_use_is_refused_unless_forced() {
    let directory = sample_log();
    let path = directory.path();
    let lock = fs::File::create(path.join("lock")).unwrap();
    kritactl(path, "debug log log-000").expect(0);
    lock.lock().unwrap();
    for command in ["debug log .", "debug log log-000", "debug segment log-000/segment-1"] {
        let answer = kritactl(path, command).expect(1);
        assert!(answer.stderr.contains("stop the node"), "{}", answer.stderr);
        let answer = kritactl(path, &format!("{command} --force")).expect(0);
        assert!(answer.stderr.contains("running node"), "{}", answer.stderr);
    }
}

#[test]
fn log_of_a_killed_or_stopped_node_is_intact() {
    let mut cluster = Cluster::start(1);
    for number in 0..20 {
        cluster.client(1, &["put", &format!("key-{number}"), "value"]).expect(0);
    }
    let data = cluster.data_directory(1).to_owned();
    let folder = data.parent().expect("it is in the node's folder").to_owned();
    let answer = kritactl(&folder, "debug log data").expect(1);
    assert!(answer.stderr.contains("is in use by a running node"), "{}", answer.stderr);
    cluster.kill(1);
    kritactl(&folder, "debug log data").expect(0);
    cluster.start_node(1);
    cluster.await_health(Duration::from_secs(30));
    assert_eq!(cluster.stop(1, Duration::from_secs(20)), Some(0));
    let answer = kritactl(&folder, "debug log data -o json").expect(0);
    let mut entries = 0;
    for line in answer.text().lines() {
        let report: serde_json::Value = serde_json::from_str(line).unwrap();
        entries += report["records"]["entries"].as_u64().unwrap();
    }
    assert!(entries >= 20, "{entries} entries of 20 puts");
}
