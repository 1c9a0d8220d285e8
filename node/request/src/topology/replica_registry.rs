//! A durable record of this node's newest replica of each shard, and of whether it was removed. It prevents a removed
//! replica from coming back.
//!
//! A log can lose a shard, and the log alone cannot distinguish a removed replica from one that never existed. So each
//! log has a separate file with one **note** per shard. Notes only advance: a newer generation replaces an older one,
//! and a removed replica stays removed. Notes can therefore be merged in any order and from any log's file. After a
//! shard has moved between logs, the old log's file may still have its note, which is copied to the new log's file
//! before the old one is rewritten.
//!
//! - A new replica is created in its log first, and recorded as held before it sends any message. After a crash between
//!   the two, it has promised nothing, and the next start drops it.
//! - A removal is recorded before the replica's data is deleted. After that, neither a late message nor data found at
//!   startup can restore that replica id.
//! - A replica that is recorded as held but is missing has lost its Raft promises. It restarts empty, as a suspect.
//!
//! Each file is stored twice ([`krita_node_metadata::twin_files`]). The initial replicas are derived from the cluster's
//! record, so a node whose replicas have never changed has no file.
//!
//! ```text
//! file `log-NNN.replicas`, little-endian
//! offset  size  field
//!      0     8  magic "KRITAREP"
//!      8     4  format version: 1
//!     12     4  CRC-32 over bytes 16 to the end
//!     16     4  number of notes
//!     20     9  for each shard of the log that has one, ascending: replica id (8), 1 held or 2 removed (1)
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use krita_node_config::Config;
use krita_node_failure::NodeFailure;
use krita_node_metadata::twin_files;
use krita_node_metadata::{MAP_SHARDS_MAX, generation_of, shard_of};
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_raft::ReplicaId;
use krita_runtime::Runtime;

const MAGIC: [u8; 8] = *b"KRITAREP";
const FORMAT_VERSION: u32 = 1;
const HEADER_BYTES: usize = 20;
const NOTE_BYTES: usize = 9;
const HELD: u8 = 1;
const REMOVED: u8 = 2;

/// The size of a file with a note for every possible shard.
const FILE_BYTES_MAX: usize = HEADER_BYTES + NOTE_BYTES * MAP_SHARDS_MAX;

/// The suffix of the file's name.
const FILE_SUFFIX: &str = ".replicas";

/// Records the newest replica of one shard that this node has held, and whether it was removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaNote {
    pub replica: ReplicaId,
    pub is_removed: bool,
}

impl ReplicaNote {
    fn order(&self) -> (u32, bool) {
        (generation_of(self.replica), self.is_removed)
    }
}

/// The notes of a node, by shard.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReplicaRegistry {
    by_shard: BTreeMap<ShardNumber, ReplicaNote>,
}

impl ReplicaRegistry {
    /// Adds a note, unless a newer one is known for its shard.
    pub fn note(&mut self, note: ReplicaNote) {
        let known = self.by_shard.entry(shard_of(note.replica)).or_insert(note);
        if known.order() < note.order() {
            *known = note;
        }
    }

    /// Adds all notes of `others`.
    pub fn merge(&mut self, others: &Self) {
        others.by_shard.values().for_each(|note| self.note(*note));
    }

    /// The replica of the shard that this node should hold.
    pub fn held(&self, shard: ShardNumber) -> Option<ReplicaId> {
        self.by_shard.get(&shard).filter(|note| !note.is_removed).map(|note| note.replica)
    }

    /// The highest shard number for which this node has ever held a replica; 0 if there is none.
    pub fn last_shard(&self) -> ShardNumber {
        self.by_shard.keys().next_back().copied().unwrap_or(ShardNumber(0))
    }

    /// Whether this node may create the replica that a leader's message is addressed to. The replica must be newer than
    /// every replica of that shard that this node has held.
    pub fn may_open(&self, replica: ReplicaId) -> bool {
        let known = self.by_shard.get(&shard_of(replica));
        known.is_none_or(|known| generation_of(known.replica) < generation_of(replica))
    }

    /// Returns a copy with only the notes of the shards that match a predicate.
    pub fn of(&self, is_selected: impl Fn(ShardNumber) -> bool) -> Self {
        let selected = self.by_shard.iter().filter(|(shard, _)| is_selected(**shard));
        Self { by_shard: selected.map(|(shard, note)| (*shard, *note)).collect_tree() }
    }

    fn encode(&self) -> Vec<u8> {
        let mut body = u32::try_from(self.by_shard.len()).expect("as many as shards").to_le_bytes().to_vec();
        for note in self.by_shard.values() {
            body.extend_from_slice(&note.replica.0.to_le_bytes());
            body.push(if note.is_removed { REMOVED } else { HELD });
        }
        let mut file = MAGIC.to_vec();
        file.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        file.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
        file.extend_from_slice(&body);
        file
    }

    pub fn decode(file: &[u8]) -> Result<Self, &'static str> {
        let (header, notes) = file.split_first_chunk::<HEADER_BYTES>().ok_or("the file is too short")?;
        if header[..8] != MAGIC {
            return Err("the file is not a replica list");
        }
        if header[8..12] != FORMAT_VERSION.to_le_bytes() {
            return Err("the file's format is not supported by this version");
        }
        if header[12..16] != crc32fast::hash(&file[16..]).to_le_bytes() {
            return Err("the file's checksum does not match");
        }
        let count = u32::from_le_bytes([header[16], header[17], header[18], header[19]]);
        if notes.len() != count as usize * NOTE_BYTES {
            return Err("the file's length does not match its header");
        }
        let mut decoded = Self::default();
        for note in notes.as_chunks::<NOTE_BYTES>().0 {
            let (id, state) = note.split_first_chunk::<8>().ok_or("the file is too short")?;
            let is_removed = match state {
                [HELD] => false,
                [REMOVED] => true,
                _ => return Err("the file has a replica state that this version does not support"),
            };
            decoded.note(ReplicaNote { replica: ReplicaId(u64::from_le_bytes(*id)), is_removed });
        }
        Ok(decoded)
    }

    /// Replaces the log's registry file with these notes. The file is durable when this returns.
    pub async fn store(&self, runtime: &Runtime, config: &Config, log: u16) -> std::io::Result<()> {
        twin_files::replace(runtime, &path(config, log), &self.encode()).await
    }
}

fn path(config: &Config, log: u16) -> PathBuf {
    config.data_directory.join(format!("log-{log:03}{FILE_SUFFIX}"))
}

/// Reads the registry file of each log in the data directory.
///
/// # Errors
/// Both copies of a file are corrupt. The node then cannot know which replicas were removed.
pub async fn load(runtime: &Runtime, config: &Config) -> Result<BTreeMap<u16, ReplicaRegistry>, NodeFailure> {
    let directory = &config.data_directory;
    let files = runtime.list_directory(directory).await.map_err(|error| file_error(directory, &error))?;
    let mut notes = BTreeMap::new();
    for name in files.iter().filter_map(|path| path.file_name()) {
        let name = name.to_string_lossy();
        let name = twin_files::original_name(&name);
        let number = name.strip_prefix("log-").and_then(|rest| rest.strip_suffix(FILE_SUFFIX));
        let Some(log) = number.and_then(|number| number.parse().ok()) else { continue };
        if notes.contains_key(&log) {
            continue;
        }
        let path = path(config, log);
        let decode = |path: &Path, file: std::io::Result<&[u8]>| match file {
            Ok(file) => ReplicaRegistry::decode(file).map_err(|error| file_error(path, &error)),
            Err(error) => Err(file_error(path, &error)),
        };
        if let Some(found) = twin_files::read(runtime, &path, FILE_BYTES_MAX, decode).await? {
            notes.insert(log, found.repair(runtime).await.map_err(|error| file_error(&path, &error))?);
        }
    }
    Ok(notes)
}

/// Copies each note in `known` to the registry file of its shard's current log, unless that file or the initial
/// registry (`founding`) already has it. This must run before any log serves: a shard that has moved between logs has
/// its note only in the old log's file, which is about to be rewritten without it.
pub async fn carry_over(
    runtime: &Runtime,
    config: &Config,
    files: &BTreeMap<u16, ReplicaRegistry>,
    (known, founding): (&ReplicaRegistry, &ReplicaRegistry),
    log_of: impl Fn(ShardNumber) -> Option<u16>,
) -> Result<(), NodeFailure> {
    let mut lacking: BTreeMap<u16, ReplicaRegistry> = BTreeMap::new();
    for (shard, note) in &known.by_shard {
        let Some(log) = log_of(*shard) else { continue };
        let is_there = [Some(founding), files.get(&log)]
            .into_iter()
            .flatten()
            .any(|notes| notes.by_shard.get(shard) == Some(note));
        if !is_there {
            lacking.entry(log).or_default().note(*note);
        }
    }
    for (log, mut notes) in lacking {
        files.get(&log).into_iter().for_each(|file| notes.merge(file));
        notes.store(runtime, config, log).await.map_err(|error| file_error(&path(config, log), &error))?;
    }
    Ok(())
}

fn file_error(path: &Path, what: &dyn std::fmt::Display) -> NodeFailure {
    NodeFailure(format!("{}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::{NodeNumber, ShardNumber, replica_id};

    use super::*;

    fn note(shard: u32, generation: u32, is_removed: bool) -> ReplicaNote {
        ReplicaNote { replica: replica_id(ShardNumber(shard), NodeNumber(3), generation), is_removed }
    }

    #[test]
    fn registry_keeps_the_newest_replica_regardless_of_insertion_order() {
        let steps =
            [note(5, 0, false), note(5, 0, true), note(5, 2, false), note(5, 2, true), note(5, 7, false)];
        for last in 0..steps.len() {
            let (mut forward, mut backward) = (ReplicaRegistry::default(), ReplicaRegistry::default());
            steps[..=last].iter().for_each(|note| forward.note(*note));
            steps[..=last].iter().rev().for_each(|note| backward.note(*note));
            assert_eq!(forward, backward);
            let newest = steps[last];
            assert_eq!(forward.held(ShardNumber(5)), (!newest.is_removed).then_some(newest.replica));
            for generation in 0..=9 {
                let id = note(5, generation, false).replica;
                assert_eq!(forward.may_open(id), generation > generation_of(newest.replica), "{generation}");
            }
        }
        assert!(ReplicaRegistry::default().may_open(note(1, 0, false).replica));
    }

    #[test]
    fn file_round_trips_and_corruption_is_detected() {
        let mut notes = ReplicaRegistry::default();
        [note(0, 1, false), note(4, 0, true), note(9, 12, false)].into_iter().for_each(|one| notes.note(one));
        let file = notes.encode();
        assert_eq!(ReplicaRegistry::decode(&file), Ok(notes.clone()));
        for position in 0..file.len() {
            let mut corrupt = file.clone();
            corrupt[position] ^= 1;
            assert!(ReplicaRegistry::decode(&corrupt).is_err(), "byte {position}");
            assert!(ReplicaRegistry::decode(&file[..position]).is_err(), "cut at {position}");
        }
        assert_eq!(notes.of(|shard| shard == ShardNumber(4)).by_shard.len(), 1);
    }
}
