//! Assigns each shard to a log of this node, and moves shards between logs when the number of cores grows. Shards
//! without a local replica are assigned too, because one can be added at any time (`replication::membership`).
//!
//! A node has at least as many logs as it ever had cores. Core c owns the logs whose number is c modulo the number of
//! cores. With fewer cores than before, a core opens several logs and nothing moves. With more, the node adds logs and
//! hands shards off to them before it serves:
//!
//! 1. The shard's checkpoint, entries and hard state are durably copied into the new log, with a higher generation.
//! 2. The ownership file and its copy ([`twin_files`]) are replaced atomically. This commits the handoff.
//! 3. The old log deletes the shard.
//!
//! Shard 0, the meta group, is not in the file: every node has it in log 0, and it never moves. A shard that a split
//! created is in its [`default_log`] until the next handoff, which adds it to the file.
//!
//! A crash before step 2 leaves an unused copy, and a crash after it leaves an unused original. The next start deletes
//! either, because only the log that the ownership file names may hold a shard. A stale replica therefore never
//! returns.
//!
//! Until step 3, each moving shard takes twice its disk space. If the disk is too small for that, or anything else
//! fails before step 2, the copies are deleted, and the shards stay where they are until a later start.
//!
//! ```text
//! file `ownership`, little-endian
//! offset  size  field
//!      0     8  magic "KRITAOWN"
//!      8     4  format version: 1
//!     12     4  CRC-32 over bytes 16 to the end
//!     16     8  generation: increases with every handoff
//!     24     2  number of logs
//!     26     4  number of shards
//!     30     2  for each shard, from 1: its log; 0xffff: unassigned (written by releases that never moved replicas)
//! ```

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use futures_util::future::LocalBoxFuture;
use krita_engine::{
    CheckpointMeta, EntryRecord, Index, OpenError, Options, RecoveredShard, ShardId, Store,
    bytes_for_new_logs,
};
use krita_node_config::Config;
use krita_node_failure::NodeFailure;
use krita_node_metadata::twin_files;
use krita_node_request::topology::cluster::default_log;
use krita_node_telemetry::events;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Runtime;

use crate::replica::suspect::forgetful_text;
use crate::storage::lost_logs;
use crate::storage::open::{log_directory, log_options};

/// The name of the ownership file in the data directory.
const OWNERSHIP_FILE: &str = "ownership";
const MAGIC: [u8; 8] = *b"KRITAOWN";
const FORMAT_VERSION: u32 = 1;
const HEADER_BYTES: usize = 30;
const NO_LOG: u16 = u16::MAX;
const FILE_BYTES_MAX: usize = 1 << 20;

/// Bytes copied at a time when a shard moves.
const COPY_BYTES_MAX: usize = 1 << 20;

/// Which log owns which shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ownership {
    pub generation: u64,
    pub logs_total: u16,
    /// The log of each shard, starting with shard 1.
    pub shard_logs: Vec<Option<u16>>,
}

/// The number of shards with which the cluster started, and how a new node assigns them to its logs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FoundingShards {
    /// As in [`Ownership::new`].
    Spread(u32),
    /// Each in its [`default_log`], for which the cluster's initial placement was made.
    InDefaultLogs(u32),
}

/// The move of one shard from one log to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Handoff {
    shard: ShardNumber,
    from: u16,
    to: u16,
}

impl Ownership {
    /// The assignment for a new node. The shards with a local replica are spread evenly over the cores' logs, and so
    /// are the others, in case the node gets replicas of them later.
    pub fn new(has_replica: &[bool], cores: u16) -> Self {
        let shard_logs = vec![None; has_replica.len()];
        let mut ownership = Self { generation: 1, logs_total: cores, shard_logs };
        ownership.fill(has_replica);
        ownership
    }

    /// Assigns a log to every shard that has none. Returns whether anything changed.
    fn fill(&mut self, has_replica: &[bool]) -> bool {
        let (mut next, logs_total) = (0, self.logs_total);
        let mut is_changed = false;
        for held in [true, false] {
            let shards = self.shard_logs.iter_mut().zip(has_replica).filter(|(_, is_held)| **is_held == held);
            for (log, _) in shards.filter(|(log, _)| log.is_none()) {
                *log = Some(next % logs_total);
                next = (next + 1) % logs_total;
                is_changed = true;
            }
        }
        is_changed
    }

    /// The fewest moves that spread the shards evenly over `logs` logs, separately for shards with and without a local
    /// replica. Empty if the node already has that many logs.
    fn handoffs(&self, logs: u16, has_replica: &[bool]) -> Vec<Handoff> {
        if logs <= self.logs_total {
            return Vec::new();
        }
        let of = |held: bool| self.handoffs_of(logs, |position| has_replica[position] == held);
        of(true).into_iter().chain(of(false)).collect()
    }

    fn handoffs_of(&self, logs: u16, is_selected: impl Fn(usize) -> bool) -> Vec<Handoff> {
        let mut owned: Vec<Vec<u32>> = vec![Vec::new(); usize::from(logs)];
        for (position, log) in
            self.shard_logs.iter().enumerate().filter(|(position, _)| is_selected(*position))
        {
            if let Some(log) = log {
                owned[usize::from(*log)].push(position as u32 + 1);
            }
        }
        let total: usize = owned.iter().map(Vec::len).sum();
        let fair = total / usize::from(logs);
        let mut moves = Vec::new();
        for to in self.logs_total..logs {
            while owned[usize::from(to)].len() < fair {
                let Some(from) = (0..self.logs_total).max_by_key(|log| owned[usize::from(*log)].len()) else {
                    break;
                };
                let Some(shard) = owned[usize::from(from)].pop() else { break };
                owned[usize::from(to)].push(shard);
                moves.push(Handoff { shard: ShardNumber(shard), from, to });
            }
        }
        moves
    }

    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(HEADER_BYTES + 2 * self.shard_logs.len());
        body.extend_from_slice(&self.generation.to_le_bytes());
        body.extend_from_slice(&self.logs_total.to_le_bytes());
        body.extend_from_slice(&(self.shard_logs.len() as u32).to_le_bytes());
        for log in &self.shard_logs {
            body.extend_from_slice(&log.unwrap_or(NO_LOG).to_le_bytes());
        }
        let mut file = MAGIC.to_vec();
        file.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        file.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
        file.extend_from_slice(&body);
        file
    }

    pub fn decode(file: &[u8]) -> Result<Self, &'static str> {
        let (header, logs) = file.split_first_chunk::<HEADER_BYTES>().ok_or("the file is too short")?;
        if header[..8] != MAGIC {
            return Err("not a shard ownership file");
        }
        if header[8..12] != FORMAT_VERSION.to_le_bytes() {
            return Err("this version of Krita does not support the file's format");
        }
        if header[12..16] != crc32fast::hash(&file[16..]).to_le_bytes() {
            return Err("the file fails its checksum");
        }
        let generation = u64::from_le_bytes(header[16..24].try_into().expect("8 bytes"));
        let logs_total = u16::from_le_bytes([header[24], header[25]]);
        let shards = u32::from_le_bytes(header[26..30].try_into().expect("4 bytes")) as usize;
        if logs.len() != shards * 2 || logs_total == 0 {
            return Err("the file's length does not match its content");
        }
        let shard_logs: Vec<Option<u16>> = logs
            .as_chunks()
            .0
            .iter()
            .map(|log| u16::from_le_bytes(*log))
            .map(|log| (log != NO_LOG).then_some(log))
            .collect();
        if shard_logs.iter().flatten().any(|log| *log >= logs_total) {
            return Err("the file refers to a log that does not exist");
        }
        Ok(Self { generation, logs_total, shard_logs })
    }
}

/// Whether a file exists.
pub async fn exists(runtime: &Runtime, path: &Path) -> bool {
    !matches!(
        runtime.read_small_file(path, FILE_BYTES_MAX).await,
        Err(error) if error.kind() == io::ErrorKind::NotFound
    )
}

/// Durably records that a log's shards have been created. From now on, a shard that is missing from the log was lost.
pub(crate) async fn mark_created(runtime: &Runtime, marker: &Path) -> Result<(), NodeFailure> {
    runtime
        .replace_small_file(marker, b"the shards of this log have been created\n")
        .await
        .map_err(|error| NodeFailure(format!("cannot write {}: {error}", marker.display())))
}

/// Loads or creates the ownership file, and moves shards so that every core has its share. Runs only on core 0, before
/// any log is open. `has_replica` covers the founding shards and every later one that the node has had.
pub fn prepare<'a>(
    runtime: &'a Runtime,
    config: &'a Config,
    founding: FoundingShards,
    has_replica: &'a [bool],
    cores: u16,
) -> LocalBoxFuture<'a, Result<Ownership, NodeFailure>> {
    Box::pin(async move {
        let (FoundingShards::Spread(founding_shards) | FoundingShards::InDefaultLogs(founding_shards)) =
            founding;
        let path = config.data_directory.join(OWNERSHIP_FILE);
        let bad = |what: &dyn std::fmt::Display| NodeFailure(format!("{}: {what}", path.display()));
        let decode = |_: &Path, file: io::Result<&[u8]>| match file {
            Ok(file) => Ownership::decode(file).map_err(|error| bad(&error)),
            Err(error) => Err(bad(&error)),
        };
        let mut ownership = match twin_files::read(runtime, &path, FILE_BYTES_MAX, decode).await? {
            Some(found) => found.repair(runtime).await.map_err(|error| bad(&error))?,
            None => {
                refuse_orphan_logs(runtime, config, OWNERSHIP_FILE).await?;
                let ownership = match founding {
                    FoundingShards::Spread(_) => Ownership::new(has_replica, cores),
                    // Shards that are all treated alike are assigned to the logs in turn.
                    FoundingShards::InDefaultLogs(_) => Ownership::new(&vec![true; has_replica.len()], cores),
                };
                save(runtime, &path, &ownership).await?;
                ownership
            }
        };
        let mut held = ownership.shard_logs.iter().zip(has_replica).filter(|(_, is_held)| **is_held);
        let listed = ownership.shard_logs.len();
        if !(founding_shards as usize..=has_replica.len()).contains(&listed)
            || held.any(|(log, _)| log.is_none())
        {
            return Err(bad(&"the file does not match this node's shards"));
        }
        // A shard's default log depends on the number of logs, so record it before a handoff changes that number.
        let (later, logs_total) = (listed as u32 + 1..=has_replica.len() as u32, ownership.logs_total);
        ownership.shard_logs.extend(later.map(|shard| Some(default_log(ShardNumber(shard), logs_total))));
        if ownership.fill(has_replica) {
            save(runtime, &path, &ownership).await?;
        }
        remove_copies(runtime, config, ownership.logs_total, Copies::Unfinished).await;
        if cores > ownership.logs_total {
            hand_off(runtime, config, &path, &mut ownership, has_replica, cores).await?;
        }
        Ok(ownership)
    })
}

/// Fails if the data directory contains logs although the file `missing` does not exist. The cluster record and the
/// ownership file are written before the first log, so that file was lost. Recreating it is unsafe: a new assignment
/// could name another log for a shard, which would then be deleted from the log that has it.
pub async fn refuse_orphan_logs(
    runtime: &Runtime,
    config: &Config,
    missing: &str,
) -> Result<(), NodeFailure> {
    let directory = &config.data_directory;
    let names = runtime.list_directory(directory).await;
    let names =
        names.map_err(|error| NodeFailure(format!("cannot read {}: {error}", directory.display())))?;
    let is_log = |name: &&std::path::PathBuf| {
        name.file_name().is_some_and(|name| name.to_string_lossy().starts_with("log-"))
    };
    match names.iter().find(is_log) {
        None => Ok(()),
        Some(log) => Err(NodeFailure(format!(
            "{} contains {}, but the file \"{missing}\" that identifies the log's owner is missing: restore the \
             file, or replace the node",
            directory.display(),
            log.display()
        ))),
    }
}

async fn save(runtime: &Runtime, path: &Path, ownership: &Ownership) -> Result<(), NodeFailure> {
    twin_files::replace(runtime, path, &ownership.encode())
        .await
        .map_err(|error| NodeFailure(format!("cannot write {}: {error}", path.display())))
}

/// The marker file which records that a log's shards have been created; see [`mark_created`].
pub(crate) fn marker(config: &Config, log: u16) -> PathBuf {
    config.data_directory.join(format!("log-{log:03}.created"))
}

/// The marker file which records that shard 0 has been created. Directories from releases without shard 0 lack it.
pub(crate) fn meta_marker(config: &Config) -> PathBuf {
    config.data_directory.join("meta.created")
}

/// The plan for adding logs.
struct Growth<'a> {
    config: &'a Config,
    /// The generation of the copies.
    generation: u64,
    new_logs: Range<u16>,
    /// The moves of the shards that have a local replica.
    handoffs: Vec<Handoff>,
}

/// Copies the shards, and then saves the new assignment. The old logs delete the originals when they are next opened.
/// If a log is corrupt, nothing moves: this start repairs the log in place, and a later start moves its shards.
async fn hand_off(
    runtime: &Runtime,
    config: &Config,
    path: &Path,
    ownership: &mut Ownership,
    has_replica: &[bool],
    logs_total: u16,
) -> Result<(), NodeFailure> {
    let handoffs = ownership.handoffs(logs_total, has_replica);
    tracing::info!(
        name: events::LOGS_ADDED,
        from = ownership.logs_total,
        to = logs_total,
        shards = handoffs.len(),
        "the node has more cores than logs; moving shards to new logs"
    );
    let generation = ownership.generation + 1;
    let sources = open_sources(runtime, config, ownership, has_replica, logs_total).await?;
    let Some(sources) = sources else { return Ok(()) };
    // All originals are intact, so the copies from an earlier attempt are not needed.
    remove_copies(runtime, config, ownership.logs_total, Copies::All).await;
    let is_held = |handoff: &&Handoff| has_replica[handoff.shard.0 as usize - 1];
    let growth = Growth {
        config,
        generation,
        new_logs: ownership.logs_total..logs_total,
        handoffs: handoffs.iter().filter(is_held).copied().collect(),
    };
    if let Err(why) = copy_all(runtime, &growth, &sources).await {
        postpone(sources.into_iter().map(|(store, _)| store), &why).await;
        remove_copies(runtime, config, ownership.logs_total, Copies::All).await;
        return Ok(());
    }
    // The owning cores open these logs next, so all I/O on them must have completed.
    for (source, _) in sources {
        source.close().await;
    }
    for handoff in &handoffs {
        ownership.shard_logs[handoff.shard.0 as usize - 1] = Some(handoff.to);
    }
    ownership.generation = generation;
    ownership.logs_total = logs_total;
    save(runtime, path, ownership).await
}

type OpenLog = (Store, Vec<RecoveredShard>);

/// Opens all existing logs, in order. Returns `None` if one is corrupt or has lost a shard.
async fn open_sources(
    runtime: &Runtime,
    config: &Config,
    ownership: &Ownership,
    has_replica: &[bool],
    logs_total: u16,
) -> Result<Option<Vec<OpenLog>>, NodeFailure> {
    let mut sources: Vec<OpenLog> = Vec::new();
    let mut problem = None;
    for log in 0..ownership.logs_total {
        let options = Options { refuses_corrupt_state: true, ..log_options(config, log, logs_total) };
        match krita_engine::open(runtime.clone(), options).await {
            Ok((store, shards)) => {
                let was_created = exists(runtime, &marker(config, log)).await;
                let is_present = |number: u32| shards.iter().any(|shard| shard.shard.0 == number);
                let owned = (1..).zip(&ownership.shard_logs).filter(|(_, owner)| **owner == Some(log));
                let mut held = owned.map(|(shard, _)| shard).filter(|shard| has_replica[*shard as usize - 1]);
                let missing = held.find(|shard| was_created && !is_present(*shard));
                sources.push((store, shards));
                problem = missing.map(|shard| format!("log {log} does not contain shard {shard}"));
            }
            Err(OpenError::Corruption(corruption) | OpenError::ManifestLost(corruption)) => {
                problem = Some(corruption.to_string());
            }
            Err(error @ (OpenError::Io { .. } | OpenError::StateCorrupt(_))) => {
                problem = Some(error.to_string());
            }
            Err(error) => return Err(NodeFailure(format!("cannot open log {log}: {error}"))),
        }
        if problem.is_some() {
            break;
        }
    }
    let Some(problem) = problem else { return Ok(Some(sources)) };
    postpone(sources.into_iter().map(|(store, _)| store), &problem).await;
    Ok(None)
}

/// Abandons the handoff until the next start, and closes the logs.
async fn postpone(stores: impl IntoIterator<Item = Store>, why: &str) {
    tracing::warn!(why, "cannot move shards to new logs now; will retry at the next start");
    for store in stores {
        store.close().await;
    }
}

/// Copies the moving shards into the new logs. Returns the reason if that fails.
async fn copy_all(runtime: &Runtime, growth: &Growth<'_>, sources: &[OpenLog]) -> Result<(), String> {
    check_disk_space(runtime, growth, sources).await?;
    let mut complete = Vec::new();
    for log in growth.new_logs.clone() {
        let options = log_options(growth.config, log, growth.new_logs.end);
        let opened = krita_engine::open(runtime.clone(), options).await;
        let (target, leftovers) = opened.map_err(|error| format!("cannot open log {log}: {error}"))?;
        let filled = fill_log(runtime, growth, sources, log, (&target, leftovers)).await;
        target.close().await;
        if filled? {
            complete.push(log);
        }
    }
    // Write the markers last. A log with a marker may have been in use, so [`Copies::Unfinished`] does not delete it.
    for log in complete {
        let marked = mark_created(runtime, &marker(growth.config, log)).await;
        marked.map_err(|NodeFailure(why)| why)?;
    }
    Ok(())
}

/// Checks that the copies and the new logs fit on the disk without using the reserve. Otherwise the disk would stay
/// full, because every start would make the copies again.
async fn check_disk_space(runtime: &Runtime, growth: &Growth<'_>, sources: &[OpenLog]) -> Result<(), String> {
    let Growth { config, new_logs, handoffs, .. } = growth;
    let of = |handoff: &Handoff| sources[usize::from(handoff.from)].0.copy_bytes(ShardId(handoff.shard.0));
    let copies: u64 = handoffs.iter().map(of).sum();
    let logs = bytes_for_new_logs(new_logs.len() as u64, config.segment_bytes);
    let needed = copies + logs + config.disk_reserve_bytes;
    let free = runtime.available_bytes(&config.data_directory).await.map_err(|error| error.to_string())?;
    match free < needed {
        true => Err(format!("{free} bytes are free, but moving the shards temporarily needs {needed}")),
        false => Ok(()),
    }
}

/// Copies a new log's shards into it. Returns false if one of them was never created.
async fn fill_log(
    runtime: &Runtime,
    growth: &Growth<'_>,
    sources: &[OpenLog],
    to: u16,
    (target, leftovers): (&Store, Vec<RecoveredShard>),
) -> Result<bool, String> {
    // An earlier attempt left these shards behind, and its files could not be deleted.
    for leftover in leftovers {
        let removed = target.remove_shard(leftover.shard).await;
        removed.map_err(|error| format!("cannot remove {} from log {to}: {error}", leftover.shard))?;
    }
    // If one log uses inline values, every node runs a release that can read them.
    if sources.iter().any(|(source, _)| source.inlines_values()) {
        target.enable_inline_values().await.map_err(|error| format!("log {to}: {error}"))?;
    }
    if sources.iter().any(|(source, _)| source.compresses()) {
        target.enable_compression().await.map_err(|error| format!("log {to}: {error}"))?;
    }
    if sources.iter().any(|(source, _)| source.has_slices()) {
        target.enable_slices().await.map_err(|error| format!("log {to}: {error}"))?;
    }
    let mut is_complete = true;
    for Handoff { shard, from, .. } in growth.handoffs.iter().filter(|handoff| handoff.to == to) {
        let (source, shards) = &sources[usize::from(*from)];
        let Some(recovered) = shards.iter().find(|found| found.shard.0 == shard.0) else {
            // The node's first start was interrupted before it created this shard. There is nothing to copy, and the
            // new log creates the shard when it is opened.
            is_complete = false;
            continue;
        };
        let recorded = lost_logs::read_suspect_file(runtime, growth.config, *from)
            .await
            .map_err(|NodeFailure(why)| why)?;
        let suspect_mark = recovered.suspect.clone().or(recorded.map(|reason| forgetful_text(&reason)));
        let copied = copy_shard(source, target, recovered, growth.generation, suspect_mark).await;
        copied.map_err(|error| format!("cannot move shard {shard} from log {from} to log {to}: {error}"))?;
    }
    Ok(is_complete)
}

/// Selects which logs to delete, among those that the ownership file does not list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copies {
    /// Only logs without a marker. A marked log may hold the only current data, if an operator has restored an older
    /// ownership file.
    Unfinished,
    /// All unlisted logs, because the originals are known to be intact.
    All,
}

/// Deletes what an interrupted handoff has left in the logs numbered `logs_total` and above. After an error, the files
/// stay until the next start.
async fn remove_copies(runtime: &Runtime, config: &Config, logs_total: u16, which: Copies) {
    let Ok(names) = runtime.list_directory(&config.data_directory).await else { return };
    for path in names {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some(log) = name.strip_prefix("log-").and_then(|number| number.parse::<u16>().ok()) else {
            continue;
        };
        if log < logs_total {
            continue;
        }
        if let Err(error) = remove_copy(runtime, config, log, which).await {
            tracing::warn!(log, %error, "cannot delete an unused copy of a log");
        }
    }
}

async fn remove_copy(runtime: &Runtime, config: &Config, log: u16, which: Copies) -> io::Result<()> {
    let (directory, marker) = (log_directory(config, log), marker(config, log));
    let files = runtime.list_directory(&directory).await?;
    if exists(runtime, &marker).await {
        if which == Copies::Unfinished {
            tracing::warn!(log, "no shard is assigned to this log, but the log is complete; keeping it");
            return Ok(());
        }
        // Delete the marker first, or a crash would leave a log that appears to have lost its shards.
        runtime.remove_file(&marker).await?;
        runtime.sync_directory(&config.data_directory).await?;
    }
    for file in &files {
        runtime.remove_file(&directory.join(file)).await?;
    }
    if !files.is_empty() {
        // The disk space is freed only after this sync.
        runtime.sync_directory(&directory).await?;
    }
    Ok(())
}

/// Durably copies a shard: its checkpoint, the entries after it, its hard state and its suspect mark.
async fn copy_shard(
    source: &Store,
    target: &Store,
    recovered: &RecoveredShard,
    generation: u64,
    suspect_mark: Option<String>,
) -> Result<(), Box<dyn std::error::Error>> {
    let shard = recovered.shard;
    let mut items = source.snapshot_source(shard).await?;
    let meta = CheckpointMeta { generation, ..items.meta().clone() };
    let mut installer = target.snapshot_installer(shard, recovered.replica).await?;
    loop {
        let chunk = items.next(COPY_BYTES_MAX).await?;
        if chunk.is_empty() {
            break;
        }
        installer.add(chunk).await?;
    }
    let mut next = Index(meta.applied.0 + 1);
    while next <= recovered.last_index {
        let entries: Vec<EntryRecord> =
            source.read_entries(shard, next, recovered.last_index, COPY_BYTES_MAX).await?;
        next = entries.last().map(|entry| Index(entry.index.0 + 1)).ok_or("entries are missing")?;
        installer.entries(entries).await?;
    }
    installer.finish(meta, recovered.hard_state).await?;
    if let Some(suspect_mark) = suspect_mark {
        // The mark must be durable before the handoff commits, or moving a suspect replica would make it trusted.
        target.mark_suspect(shard, &suspect_mark).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use krita_node_config as config;
    use krita_runtime::Runtime;
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;

    #[test]
    fn file_round_trips_and_corruption_is_detected() {
        let ownership = Ownership::new(&[true, false, true, true], 2);
        assert_eq!(ownership.shard_logs, [Some(0), Some(1), Some(1), Some(0)]);
        let file = ownership.encode();
        assert_eq!(Ownership::decode(&file), Ok(ownership));
        for position in 0..file.len() {
            let mut corrupt = file.clone();
            corrupt[position] ^= 1;
            assert!(Ownership::decode(&corrupt).is_err(), "byte {position}");
            assert!(Ownership::decode(&file[..position]).is_err(), "cut at {position}");
        }
    }

    #[test]
    fn shards_move_only_when_cores_are_added() {
        let held = [true; 64];
        let ownership = Ownership::new(&held, 2);
        assert!(ownership.handoffs(1, &held).is_empty());
        assert!(ownership.handoffs(2, &held).is_empty());
        let moves = ownership.handoffs(4, &held);
        assert_eq!(moves.len(), 32, "two new logs take a quarter each");
        assert!(moves.iter().all(|handoff| handoff.from < 2 && (2..4).contains(&handoff.to)));
        assert_eq!(moves.iter().filter(|handoff| handoff.to == 2).count(), 16);
        assert_eq!(moves.iter().filter(|handoff| handoff.from == 0).count(), 16);
    }

    #[test]
    fn shards_with_and_without_replicas_are_balanced_separately() {
        let held: Vec<bool> = (0..64).map(|shard| shard % 2 == 0).collect();
        let mut ownership = Ownership::new(&held, 4);
        let count = |ownership: &Ownership, log, is_held| {
            let of_log = ownership.shard_logs.iter().zip(&held).filter(|(owner, _)| **owner == Some(log));
            of_log.filter(|(_, held)| **held == is_held).count()
        };
        for log in 0..4 {
            assert_eq!((count(&ownership, log, true), count(&ownership, log, false)), (8, 8));
        }
        assert!(!ownership.fill(&held));
        ownership.shard_logs[7] = None;
        assert!(ownership.fill(&held) && ownership.shard_logs[7].is_some());
        for handoff in ownership.handoffs(8, &held) {
            ownership.shard_logs[handoff.shard.0 as usize - 1] = Some(handoff.to);
        }
        assert!((0..8).all(|log| count(&ownership, log, true) == 4));
    }

    const ENTRIES: u64 = 12;
    const ENTRY_BYTES: usize = 200_000;

    fn config() -> Config {
        let text = "cluster_name: c\nnode_id: a\npeers:\n  - address: \"a:1\"\ndata_directory: /data\nport: 1\n\
                    advertised_address: \"a:1\"\ninsecure: true\nshards: 2\nsegment_bytes: 4MiB\n";
        let file = Some((Path::new("/krita.yaml"), text));
        let loaded = config::load(config::Sources { file, ..config::Sources::default() });
        let mut config = loaded.expect("the configuration is valid").config;
        (config.segment_bytes, config.disk_reserve_bytes) = (256 << 10, 1 << 20);
        config
    }

    /// Creates a log with these shards, each with some entries.
    async fn fill(runtime: &Runtime, config: &Config, log: u16, shards: &[u32]) {
        let opened = krita_engine::open(runtime.clone(), log_options(config, log, 1)).await;
        let (store, _) = opened.expect("the disk has space");
        for shard in shards.iter().copied().map(ShardId) {
            let replica = krita_engine::ReplicaId(u64::from(shard.0));
            store.create_shard(shard, replica, CheckpointMeta::default()).await.expect("the shard is new");
            for index in 1..=ENTRIES {
                let payload = vec![index as u8; ENTRY_BYTES].into();
                let entry =
                    EntryRecord { index: Index(index), term: krita_engine::Term(1), kind: 0, payload };
                let mut batch = store.batch();
                batch.entry(shard, entry);
                store.write(batch).await.expect("the disk has space");
            }
        }
        store.close().await;
        mark_created(runtime, &marker(config, log)).await.expect("the disk has space");
    }

    #[test]
    fn handoff_waits_for_disk_space_and_deletes_unused_copies() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("a");
        let disk = simulation.disk(host);
        simulation.block_on(host, async move |runtime| {
            let (config, held) = (config(), [true; 2]);
            let second = || -> Vec<PathBuf> {
                disk.files().into_iter().filter(|path| path.starts_with("/data/log-001")).collect()
            };
            runtime.create_directory(&config.data_directory).await.expect("the disk works");
            prepare(&runtime, &config, FoundingShards::Spread(2), &held, 1).await.expect("a new node");
            fill(&runtime, &config, 0, &[1, 2]).await;
            let older = disk.read("/data/ownership").expect("the file exists");

            // An earlier release filled the disk with a copy, and never completed the handoff.
            fill(&runtime, &config, 1, &[2]).await;
            runtime.remove_file(&marker(&config, 1)).await.expect("the marker exists");
            disk.set_capacity(Some(disk.used_bytes() + (64 << 10)));
            for cores in [1, 2, 2] {
                let ownership = prepare(&runtime, &config, FoundingShards::Spread(2), &held, cores)
                    .await
                    .expect("the node starts");
                assert_eq!((ownership.logs_total, second()), (1, Vec::new()), "on {cores} cores");
            }

            disk.set_capacity(None);
            let ownership = prepare(&runtime, &config, FoundingShards::Spread(2), &held, 2)
                .await
                .expect("the disk has space");
            assert_eq!((ownership.logs_total, &ownership.shard_logs[..]), (2, &[Some(0), Some(1)][..]));
            let opened = krita_engine::open(runtime.clone(), log_options(&config, 1, 2)).await;
            let (store, shards) = opened.expect("the new log opens");
            assert_eq!(
                (shards.len(), shards[0].shard, shards[0].last_index),
                (1, ShardId(2), Index(ENTRIES))
            );
            store.close().await;

            // Restoring an older ownership file must not delete the new log as an unused copy.
            let files = second();
            twin_files::replace(&runtime, Path::new("/data/ownership"), &older)
                .await
                .expect("the disk has space");
            prepare(&runtime, &config, FoundingShards::Spread(2), &held, 1).await.expect("the node starts");
            assert_eq!(second(), files);
        });
    }

    #[test]
    fn founder_of_a_cluster_that_balances_cores_uses_the_default_logs() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        simulation.block_on(simulation.add_host("a"), async move |runtime| {
            let (config, held) = (config(), [true, false, true, true]);
            runtime.create_directory(&config.data_directory).await.expect("the disk works");
            let ownership = prepare(&runtime, &config, FoundingShards::InDefaultLogs(4), &held, 2).await;
            let expected = [1, 2, 3, 4].map(|shard| Some(default_log(ShardNumber(shard), 2)));
            assert_eq!(ownership.expect("a new node").shard_logs, expected);
        });
    }

    #[test]
    fn shard_created_by_a_split_keeps_its_log_after_logs_are_added() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        simulation.block_on(simulation.add_host("a"), async move |runtime| {
            let (config, held) = (config(), [true, true]);
            runtime.create_directory(&config.data_directory).await.expect("the disk works");
            prepare(&runtime, &config, FoundingShards::Spread(1), &held[..1], 1).await.expect("a new node");
            fill(&runtime, &config, 0, &[1, 2]).await;
            for cores in [1, 3, 3] {
                let ownership = prepare(&runtime, &config, FoundingShards::Spread(1), &held, cores)
                    .await
                    .expect("the node starts");
                assert_eq!((ownership.logs_total, ownership.shard_logs[1]), (cores, Some(0)));
            }
        });
    }
}
