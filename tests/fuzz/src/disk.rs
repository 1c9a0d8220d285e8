//! Fuzzes the files of a log (segments, manifests, checkpoints and runs), through `kritactl debug` and through
//! recovery.
//!
//! A mutated block would only fail its checksum, so all checksums are recomputed before the files are read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use krita_engine::inspect::inspect_log;
use krita_engine::{
    Change, CheckpointMeta, Deadline, EntryRecord, HardState, Index, KeyRange, LogId, Options, ReplicaId,
    RunPart, ShardId, Space, Store, Term, open as open_store, value_checksum,
};
use krita_runtime::sim::{Simulation, SimulationOptions};
use krita_runtime::{OpenOptions, Runtime};
use twox_hash::XxHash3_64;

/// The contents of a log's files, by file name.
type Image = BTreeMap<String, Vec<u8>>;

const BLOCK: usize = 4096;
const DIRECTORY: &str = "/data/log";
const SHARD: ShardId = ShardId(1);
const KEYS: u64 = 200;

fn options() -> Options {
    Options {
        segment_bytes: 128 << 10,
        segments_spare: 1,
        batch_bytes_max: 64 << 10,
        chunk_bytes: 16 << 10,
        value_cache_bytes: 1 << 20,
        reserve_bytes: 0,
        memtable_bytes: 1 << 20,
        block_cache_bytes: 1 << 20,
        filter_bytes: 1 << 20,
        run_file_bytes: 1,
        ..Options::new(PathBuf::from(DIRECTORY), LogId(0))
    }
}

fn key(number: u64) -> Bytes {
    format!("key/{number:05}").into()
}

async fn fill(store: &Store) {
    let meta = CheckpointMeta { machine: vec![3; 20_000].into(), ..CheckpointMeta::default() };
    store.create_shard(SHARD, ReplicaId(1), meta.clone()).await.expect("the disk has no faults");
    for number in 1..=KEYS {
        let (key, index, term) = (key(number), Index(number), Term(1));
        let value = vec![number as u8; if number == 7 { 40_000 } else { 200 }];
        let checksum = value_checksum(&key, &value);
        let payload = Bytes::from([&checksum.to_le_bytes()[..], &value].concat());
        let value = payload.slice(4..);
        let payload_length = payload.len() as u32;
        let mut batch = store.batch();
        batch.entry(SHARD, EntryRecord { index, term, kind: 0, payload });
        batch.hard_state(SHARD, HardState { term, vote: Some(1), commit: index });
        store.write(batch).await.expect("the disk has no faults");
        // The last run and the log after it have format 5.
        let is_late = number > KEYS * 5 / 8;
        let deadline = if is_late { Deadline { at_ms: number, lease_ms: 5 } } else { Deadline::NONE };
        let change = match number % 10 {
            0 => Change::Delete { key },
            1 | 2 if is_late => Change::Insert { space: Space(1), key, value },
            3 if is_late => Change::Trim { space: Space(1), below: self::key(number - 10) },
            4 if number == 144 => Change::DeleteRange {
                space: Space::DATA,
                keys: KeyRange { start: self::key(20), end: Some(self::key(30)) },
            },
            _ => Change::Put {
                key,
                payload_offset: 0,
                payload_length,
                checksum,
                value,
                should_cache: false,
                deadline,
            },
        };
        store.apply(SHARD, index, vec![change]);
        // The first run points to its values in the log, and the second stores them inline, in several files.
        if [KEYS / 2, KEYS * 3 / 4].contains(&number) {
            let meta = CheckpointMeta { applied: index, term, ..meta.clone() };
            store.checkpoint(SHARD, meta).await.expect("the disk has no faults");
            store.enable_slices().await.expect("the disk has no faults");
        }
    }
}

/// The files of a log with every kind of record.
fn image() -> &'static Image {
    static IMAGE: OnceLock<Image> = OnceLock::new();
    IMAGE.get_or_init(|| {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("one");
        simulation.block_on(host, |runtime| async move {
            let (store, _) = open_store(runtime, options()).await.expect("an empty disk");
            fill(&store).await;
            store.close().await;
        });
        let disk = simulation.disk(host);
        let file = |path: PathBuf| {
            let name = path.file_name()?.to_str()?.to_owned();
            Some((name, disk.read(&path)?))
        };
        disk.files().into_iter().filter(|path| path.starts_with(DIRECTORY)).filter_map(file).collect()
    })
}

/// Applies an input to the log's files as a list of edits. Each edit has a file, an offset in units of 8 bytes, a
/// length, and the new bytes.
fn changed(input: &[u8]) -> Image {
    let mut image = image().clone();
    let mut rest = input;
    while let [file, low, high, length, bytes @ ..] = rest {
        let (bytes, next) = bytes.split_at(bytes.len().min(usize::from(*length % 32)));
        rest = next;
        let file = usize::from(*file) % image.len();
        let file = image.values_mut().nth(file).expect("the index is in range");
        let at = usize::from(u16::from_le_bytes([*low, *high])) * 8 % file.len().max(1);
        let end = (at + bytes.len()).min(file.len());
        file[at..end].copy_from_slice(&bytes[..end - at]);
    }
    let nonce = nonce();
    image.values_mut().for_each(|file| seal(file, nonce));
    image
}

fn number(bytes: &[u8], at: usize) -> usize {
    bytes.get(at..at + 4).map_or(0, |four| u32::from_le_bytes([four[0], four[1], four[2], four[3]]) as usize)
}

fn long(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).map_or(0, |eight| u64::from_le_bytes(eight.try_into().expect("eight")))
}

/// The seed of the log's checksums.
fn nonce() -> u64 {
    let manifest = image().iter().find(|(name, _)| name.starts_with("manifest-"));
    long(manifest.expect("every log has one").1, 40)
}

/// Writes the checksum of `from..end` to `at`, if the file is that long.
fn sum(file: &mut [u8], at: usize, from: usize, end: usize, seed: u64) {
    if let Some(covered) = file.get(from..end) {
        let sum = XxHash3_64::oneshot_with_seed(seed, covered);
        file[at..at + 8].copy_from_slice(&sum.to_le_bytes());
    }
}

/// Recomputes all checksums of a file. `docs/internals/disk_format.md` has the layouts.
fn seal(file: &mut [u8], nonce: u64) {
    let footer = file.len().saturating_sub(BLOCK);
    let salt = long(file, footer + 48);
    let content = XxHash3_64::oneshot_with_seed(nonce, &salt.to_le_bytes());
    for start in (0..file.len()).step_by(BLOCK) {
        let length = |at: usize| number(file, start + at).min(file.len());
        let named = |at: usize| file.get(start + at..start + at + 4);
        if named(8) == Some(b"KRIT") {
            sum(file, start, start + 8, start + 48, nonce);
        } else if named(16) == Some(b"KBAT") {
            seal_batch(file, start, start + length(36), nonce);
        } else if named(8) == Some(b"KMAN") {
            sum(file, start, start + 8, start + length(52), u64::from_be_bytes(*b"kritamf1"));
        } else if named(8) == Some(b"KCHK") {
            sum(file, start, start + 8, start + 48 + length(40), nonce);
        }
    }
    // The data blocks of a compressed run are not padded, so each block's length leads to the next.
    let mut start = 0;
    while start + 48 <= file.len() {
        if &file[start + 8..start + 12] != b"KRUN" {
            start = (start + 1).next_multiple_of(BLOCK);
            continue;
        }
        let end = start + 48 + number(file, start + 40).min(file.len());
        let end =
            if file[start + 12] >= 6 && file[start + 20] == 1 { end } else { end.next_multiple_of(BLOCK) };
        sum(file, start, start + 8, end, if start == footer { nonce } else { content });
        start = end;
    }
}

/// Recomputes the checksums of a batch and its records.
fn seal_batch(file: &mut [u8], start: usize, end: usize, nonce: u64) {
    let mut record = start + 64;
    while record + 64 <= end.min(file.len()) {
        let length = 64 + number(file, record + 40).min(file.len());
        sum(file, record, record + 8, record + length, nonce);
        record += length.next_multiple_of(8);
    }
    sum(file, start + 8, start + 64, end, nonce);
    sum(file, start, start + 8, start + 64, nonce);
}

/// Inspects the mutated files as `kritactl debug` does.
pub fn files(input: &[u8]) {
    let image = changed(input);
    let report = inspect_log(&image, None, &mut |_| Ok(())).expect("memory does not fail");
    assert!(!input.is_empty() || !report.findings.has_corruption(), "{:?}", report.findings);
}

/// Example inputs for [`files`], which edit the header fields of each file.
pub fn file_examples() -> Vec<Vec<u8>> {
    let of_file = |file: usize| {
        let places = [1_u16, 2, 4, 5, 6, 514, 520, 525];
        places.map(|place| [&[file as u8], &place.to_le_bytes()[..], &[4, 1, 0, 0, 0]].concat())
    };
    let mut examples: Vec<Vec<u8>> = (0..image().len()).map(|file| of_file(file)[file % 8].clone()).collect();
    examples.push(Vec::new());
    examples.push((0..image().len()).flat_map(of_file).flatten().collect());
    examples
}

async fn write(runtime: &Runtime, name: &str, content: &[u8]) {
    let path = Path::new(DIRECTORY).join(name);
    let options = OpenOptions { write: true, create: true, durable_writes: false };
    let file = runtime.open(&path, options).await.expect("the disk has no faults");
    for (number, piece) in content.chunks(64 << 10).enumerate() {
        let mut buffer = file.buffer(piece.len());
        buffer.copy_from_slice(piece);
        file.write_at(buffer, (number * (64 << 10)) as u64).await.expect("the disk has no faults");
    }
}

/// Opens the mutated files as a node does, reads everything, writes, and takes a checkpoint. With an input of odd
/// length, no filter fits into memory, so lookups read its parts.
pub fn open(input: &[u8]) {
    let image = changed(input);
    let is_sound = input.len() <= 1;
    let options = if input.len() % 2 == 1 { Options { filter_bytes: 0, ..options() } } else { options() };
    let simulation = Simulation::new(1, SimulationOptions::default());
    let host = simulation.add_host("one");
    simulation.block_on(host, move |runtime| async move {
        runtime.create_directory(Path::new(DIRECTORY)).await.expect("the disk has no faults");
        for (name, content) in &image {
            write(&runtime, name, content).await;
        }
        let (store, shards) = match open_store(runtime, options).await {
            Ok(opened) => opened,
            Err(error) => return assert!(!is_sound, "{error}"),
        };
        assert!(!is_sound || shards.len() == 1);
        for shard in store.shards() {
            use_all(&store, shard).await;
        }
        store.close().await;
    });
}

/// Uses a recovered shard as a replica would. Corruption errors are acceptable.
async fn use_all(store: &Store, shard: ShardId) {
    for number in 1..=KEYS {
        let key = key(number);
        if let Ok(Some(slot)) = store.get(shard, &key).await {
            drop(store.value(shard, &key, &slot).await);
        }
    }
    let (first, last) = (store.first_index(shard), store.last_index(shard));
    if let (Some(first), Some(last)) = (first, last) {
        drop(store.read_entries(shard, first, last, 1 << 20).await);
    }
    if let Some(meta) = store.checkpoint_meta(shard) {
        drop(store.checkpoint(shard, meta).await);
    }
}

/// Example inputs for [`open`]. They are those of [`files`], with and without memory for filters.
pub fn open_examples() -> Vec<Vec<u8>> {
    file_examples().into_iter().flat_map(|input| [[&input[..], &[0]].concat(), input]).collect()
}

/// Installs a Raft snapshot of two files, and uses the shard. The input's first byte selects a file, and the rest is
/// that file's placement. The rest also serves as the key filter of a range repair.
pub fn placement(input: &[u8]) {
    let Some((file, placement)) = input.split_first() else { return };
    let sum = XxHash3_64::oneshot(placement).to_le_bytes();
    let prefix = [&sum[..], b"KPLC", &(placement.len() as u32).to_le_bytes(), placement].concat();
    let file = usize::from(*file % 2);
    let filter = placement.to_vec();
    let is_sound = input == placement_examples()[0];
    let simulation = Simulation::new(1, SimulationOptions::default());
    let host = simulation.add_host("one");
    simulation.block_on(host, move |runtime| async move {
        let options = Options { run_file_bytes: 1 << 20, ..options() };
        let (store, _) = open_store(runtime, options).await.expect("an empty disk");
        let (meta, parts) = export_one_file(&store).await.expect("the disk has no faults");
        store.copy_range(SHARD, Space::DATA, KeyRange::default(), &filter).await.expect("the file is intact");
        let installed = async {
            let mut installer = store.snapshot_installer(SHARD, ReplicaId(1)).await?;
            for (at, mut part) in parts.iter().chain(&parts).cloned().enumerate() {
                if at == file * parts.len() {
                    part.blocks = [&prefix[..], &part.blocks].concat().into();
                }
                installer.add_run_part(part).await?;
            }
            let hard_state = HardState { term: meta.term, vote: None, commit: meta.applied };
            installer.finish(meta, hard_state).await
        };
        let installed = installed.await;
        assert!(!is_sound || installed.is_ok(), "{installed:?}");
        use_all(&store, SHARD).await;
        store.merge_all_runs(SHARD).await.expect("the files are intact");
        store.close().await;
    });
}

/// Creates a shard with one file, and returns a Raft snapshot that can replace it.
async fn export_one_file(store: &Store) -> Option<(CheckpointMeta, Vec<RunPart>)> {
    let meta = CheckpointMeta { applied: Index(1), term: Term(1), ..CheckpointMeta::default() };
    store.enable_slices().await.ok()?;
    store.create_shard(SHARD, ReplicaId(1), CheckpointMeta::default()).await.ok()?;
    let mut batch = store.batch();
    batch.entry(SHARD, EntryRecord { index: meta.applied, term: meta.term, kind: 0, payload: Bytes::new() });
    store.write(batch).await.ok()?;
    let value = Bytes::from(vec![7; 200]);
    let puts = (1..=KEYS).map(key).map(|key| Change::Computed {
        checksum: value_checksum(&key, &value),
        key,
        value: value.clone(),
        deadline: Deadline::NONE,
    });
    store.apply(SHARD, meta.applied, puts);
    store.checkpoint(SHARD, meta.clone()).await.ok()?;
    let mut source = store.snapshot_source(SHARD).await.ok()?;
    source.prefer_files(u64::MAX);
    let mut parts = Vec::new();
    while let Some(part) = source.next_run_part(1 << 20).await.ok()? {
        parts.push(part);
    }
    (!parts.is_empty()).then_some((CheckpointMeta { applied: Index(2), ..meta }, parts))
}

/// Example inputs for [`placement`], with two slices. Only the first is valid. The last is a key filter.
pub fn placement_examples() -> Vec<Vec<u8>> {
    let bounds = [10, 50, 90, 150].map(key).map(|key| [&(key.len() as u32).to_le_bytes()[..], &key].concat());
    let placements =
        [[0, 0], [0, 1], [1, 1]].map(|start| [&start[..], &2_u32.to_le_bytes(), &bounds.concat()].concat());
    placements.into_iter().chain([vec![0x77; 1 + 8 + 64]]).collect()
}
