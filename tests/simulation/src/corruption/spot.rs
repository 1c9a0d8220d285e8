//! Finds a location of each kind in a node's data directory, and corrupts it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use krita_engine::SegmentId;
use krita_engine::inspect::{
    LogReport, RecordName, SegmentItem, SegmentState, SegmentSummary, inspect_log, inspect_manifest,
};
use krita_runtime::BLOCK_SIZE;
use krita_runtime::encryption::{MasterKeys, SealedKeyring, parse_name, stored_path};
use krita_runtime::sim::{DiskControl, ReadFault};

use crate::cluster::master_key;

/// The directory of the only log of a node.
pub(super) const LOG: &str = "/data/log-000";

/// The part of a node's files that is corrupted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Location {
    /// The header of the segment that is being written.
    SegmentHeader,
    /// An entry after the checkpoint, followed by more batches.
    ReplayBatch,
    /// A key's current value, in the part of the log that the checkpoint covers.
    LiveValue,
    /// The last batch with records; a seal proves that it was durable.
    LastBatch,
    /// The last batch of a node that was killed before sealing it. Corruption there looks like a torn write.
    UnsealedBatch,
    /// A spare segment, which the log does not use yet.
    Spare,
    /// The manifest's first frame, which holds the full state at the time of the file's creation.
    ManifestFirst,
    /// The manifest's last frame.
    ManifestLast,
    /// A block of slots in a run.
    RunData,
    /// A run's table of the log segments that it points to.
    RunSegments,
    /// The filter of a run.
    RunFilter,
    /// The index over a run's blocks.
    RunIndex,
    /// The footer of a run.
    RunFooter,
    /// The state machine's own part of a checkpoint.
    CheckpointMeta,
    /// The node's identity file.
    Identity,
    /// The file that records the node's cluster.
    Cluster,
    /// The file that assigns shards to logs.
    Ownership,
    /// The marker that a log's shards have been created.
    Created,
}

impl Location {
    /// All locations.
    pub const ALL: [Self; 18] = [
        Self::SegmentHeader,
        Self::ReplayBatch,
        Self::LiveValue,
        Self::LastBatch,
        Self::UnsealedBatch,
        Self::Spare,
        Self::ManifestFirst,
        Self::ManifestLast,
        Self::RunData,
        Self::RunSegments,
        Self::RunFilter,
        Self::RunIndex,
        Self::RunFooter,
        Self::CheckpointMeta,
        Self::Identity,
        Self::Cluster,
        Self::Ownership,
        Self::Created,
    ];

    /// The name in the golden file.
    pub fn name(self) -> &'static str {
        match self {
            Self::SegmentHeader => "segment header",
            Self::ReplayBatch => "batch that replay needs",
            Self::LiveValue => "live value below the checkpoint",
            Self::LastBatch => "last batch",
            Self::UnsealedBatch => "last batch, not sealed yet",
            Self::Spare => "spare segment",
            Self::ManifestFirst => "first frame of the manifest",
            Self::ManifestLast => "last frame of the manifest",
            Self::RunData => "run: data block",
            Self::RunSegments => "run: table of segments",
            Self::RunFilter => "run: filter",
            Self::RunIndex => "run: index",
            Self::RunFooter => "run: footer",
            Self::CheckpointMeta => "checkpoint: state machine",
            Self::Identity => "`identity`",
            Self::Cluster => "`cluster`",
            Self::Ownership => "`ownership`",
            Self::Created => "`log-000.created`",
        }
    }
}

/// How the location is corrupted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Damage {
    /// All bits of one byte are flipped.
    Flipped,
    /// The block holds zeros.
    Zeroed,
    /// The block holds another block's content.
    Misplaced,
    /// The file is truncated at the start of the block. A file shorter than a block is truncated to half its length.
    Truncated,
    /// The file is gone.
    Missing,
    /// Reads of the block fail (`EIO`) until it is written.
    Unreadable,
}

impl Damage {
    /// All kinds of corruption.
    pub const ALL: [Self; 6] =
        [Self::Flipped, Self::Zeroed, Self::Misplaced, Self::Truncated, Self::Missing, Self::Unreadable];

    /// The name in the golden file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Flipped => "flipped byte",
            Self::Zeroed => "zeroed block",
            Self::Misplaced => "another block's content",
            Self::Truncated => "truncated",
            Self::Missing => "missing",
            Self::Unreadable => "unreadable block",
        }
    }
}

/// The shard whose data is corrupted.
pub(crate) struct Target {
    pub(crate) shard: u32,
    /// The value of a key that was written once, at the start.
    pub(crate) cold_value: Bytes,
}

/// The position of one byte in a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FilePosition {
    pub(crate) path: PathBuf,
    pub(crate) offset: u64,
}

impl FilePosition {
    /// The file's name without its directory.
    pub(crate) fn file_name(&self) -> String {
        self.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
    }
}

/// Finds a location of this kind on the disk, if one exists now.
pub(crate) fn find(disk: &DiskControl, location: Location, target: &Target) -> Option<FilePosition> {
    let small = |name: &str| {
        let path = PathBuf::from("/data").join(name);
        let length = disk.read(&path)?.len() as u64;
        Some(FilePosition { path, offset: length.saturating_sub(1).min(24) })
    };
    match location {
        Location::Identity => small("identity"),
        Location::Cluster => small("cluster"),
        Location::Ownership => small("ownership"),
        Location::Created => small("log-000.created"),
        Location::SegmentHeader
        | Location::ReplayBatch
        | Location::LiveValue
        | Location::LastBatch
        | Location::UnsealedBatch
        | Location::Spare
        | Location::ManifestFirst
        | Location::ManifestLast
        | Location::RunData
        | Location::RunSegments
        | Location::RunFilter
        | Location::RunIndex
        | Location::RunFooter
        | Location::CheckpointMeta => Image::of(disk)?.find(location, target),
    }
}

/// True if the log's last batch is not followed by a seal.
pub(crate) fn has_unsealed_batch(disk: &DiskControl) -> bool {
    Image::of(disk).is_some_and(|image| !image.is_sealed())
}

/// Corrupts the block that contains `spot`. Returns false if that changes nothing.
pub(crate) fn damage(disk: &DiskControl, spot: &FilePosition, damage: Damage) -> bool {
    let before = disk.read(&spot.path).expect("it was just found");
    let block = spot.offset / BLOCK_SIZE as u64;
    match damage {
        Damage::Flipped => disk.flip_byte(&spot.path, spot.offset),
        Damage::Zeroed => disk.zero_block(&spot.path, block),
        Damage::Misplaced => {
            let Some(from) = another_block(disk, spot, &before) else { return false };
            disk.misplace_block((&from.0, from.1), (&spot.path, block));
        }
        Damage::Truncated => {
            let start = block * BLOCK_SIZE as u64;
            let length = if before.len() < BLOCK_SIZE { before.len() as u64 / 2 } else { start };
            disk.truncate(&spot.path, length);
        }
        Damage::Missing => disk.remove(&spot.path),
        Damage::Unreadable => {
            let start = block * BLOCK_SIZE as u64;
            disk.fail_reads_of(&spot.path, start..start + 1, ReadFault::UntilWritten);
            return true;
        }
    }
    disk.read(&spot.path) != Some(before)
}

/// Finds a different, non-zero block: in the same file if possible, otherwise in the same directory.
fn another_block(disk: &DiskControl, spot: &FilePosition, content: &[u8]) -> Option<(PathBuf, u64)> {
    let here = (spot.offset / BLOCK_SIZE as u64) as usize;
    let blocks: Vec<&[u8]> = content.chunks(BLOCK_SIZE).collect();
    let is_other =
        |number: &usize| blocks[*number] != blocks[here] && blocks[*number].iter().any(|byte| *byte != 0);
    let below = (0..here).rev();
    if let Some(number) = below.chain(here + 1..blocks.len()).find(is_other) {
        return Some((spot.path.clone(), number as u64));
    }
    let is_sibling = |path: &PathBuf| path.parent() == spot.path.parent() && *path != spot.path;
    let holds = |path: &PathBuf| {
        disk.read(path).is_some_and(|other| {
            let first = &other[..other.len().min(BLOCK_SIZE)];
            first.iter().any(|byte| *byte != 0) && first != blocks[here]
        })
    };
    disk.files().into_iter().find(|path| is_sibling(path) && holds(path)).map(|path| (path, 0))
}

/// A decrypted copy of a log's files, and the inspector's report on them.
struct Image {
    files: BTreeMap<String, Vec<u8>>,
    /// The data key of all files.
    data_key: u32,
    report: LogReport,
    batches: Vec<Batch>,
}

/// A batch that is not a seal.
struct Batch {
    file: String,
    offset: u64,
    entries: Vec<Entry>,
}

struct Entry {
    shard: u32,
    index: u64,
    offset: u64,
    length: u64,
}

impl Image {
    fn of(disk: &DiskControl) -> Option<Self> {
        let master = MasterKeys::parse(&master_key(0)).expect("the key is valid");
        let sealed = disk.read("/data/keyring").and_then(|content| SealedKeyring::decode(&content));
        let keyring = sealed.and_then(|sealed| sealed.open(&master)).unwrap_or_default();
        let mut files = BTreeMap::new();
        for path in disk.files() {
            if let Ok(name) = path.strip_prefix(LOG) {
                let name = name.to_string_lossy();
                let mut content = disk.read(&path)?;
                if let Some(cipher) = keyring.cipher(&name) {
                    cipher.decrypt(&mut content, 0, usize::MAX);
                }
                files.insert(parse_name(&name).0.to_owned(), content);
            }
        }
        let mut found: Vec<(u64, Batch)> = Vec::new();
        let report = inspect_log(&files, None, &mut |item| {
            match item {
                SegmentItem::Batch(batch) if !batch.is_seal => {
                    let entries = Vec::new();
                    let at = Batch { file: String::new(), offset: u64::from(batch.offset), entries };
                    found.push((batch.segment.0, at));
                }
                SegmentItem::Record(record, _) if record.name == RecordName::Entry => {
                    if let Some((_, batch)) = found.last_mut() {
                        batch.entries.push(Entry {
                            shard: record.shard.0,
                            index: record.index.0,
                            offset: u64::from(record.offset),
                            length: u64::from(record.length),
                        });
                    }
                }
                SegmentItem::Batch(_) | SegmentItem::Record(..) => {}
            }
            Ok(())
        })
        .expect("memory does not fail");
        let name_of =
            |generation: u64| report.segments.iter().find(|segment| segment.segment.0 == generation);
        let batches = found
            .into_iter()
            .filter_map(|(generation, batch)| {
                Some(Batch { file: name_of(generation)?.file.clone(), ..batch })
            })
            .collect();
        Some(Self { files, data_key: keyring.current(), report, batches })
    }

    fn find(&self, location: Location, target: &Target) -> Option<FilePosition> {
        match location {
            Location::SegmentHeader => {
                let used = self.report.segments.iter().filter(|file| file.state == SegmentState::Used);
                self.spot(&used.max_by_key(|segment| segment.segment.0)?.file, 26)
            }
            Location::Spare => {
                let lives = &self.report.manifest.as_ref()?.generations;
                // A used segment also counts as spare once the manifest no longer lists its generation.
                let is_over = |generation: &SegmentId| {
                    lives.last().is_some_and(|newest| generation < newest) && !lives.contains(generation)
                };
                let is_spare = |file: &&SegmentSummary| {
                    file.state == SegmentState::Spare
                        || (file.state == SegmentState::Used && is_over(&file.segment))
                };
                self.spot(&self.report.segments.iter().find(is_spare)?.file, 26)
            }
            Location::UnsealedBatch if self.is_sealed() => None,
            Location::LastBatch | Location::UnsealedBatch => {
                let batch = self.batches.iter().rfind(|batch| !batch.entries.is_empty())?;
                self.spot(&batch.file, batch.offset + 70)
            }
            Location::ReplayBatch => self.replay_batch(target),
            Location::LiveValue => self.live_value(target),
            Location::ManifestFirst => self.spot(&self.report.manifest.as_ref()?.file, 42),
            Location::ManifestLast => {
                let name = &self.report.manifest.as_ref()?.file;
                let mut last = 0;
                let mut note = |frame: &krita_engine::inspect::FrameInfo| {
                    last = frame.offset;
                    Ok(())
                };
                inspect_manifest(&self.files[name], name, &mut note).expect("memory does not fail");
                self.spot(name, last + 42)
            }
            Location::RunData => self.block(b"KRUN", 1, target),
            Location::RunSegments => self.block(b"KRUN", 3, target),
            Location::RunFilter => self.block(b"KRUN", 4, target),
            Location::RunIndex => self.block(b"KRUN", 5, target),
            Location::RunFooter => self.block(b"KRUN", 6, target),
            Location::CheckpointMeta => self.block(b"KCHK", 2, target),
            Location::Identity | Location::Cluster | Location::Ownership | Location::Created => None,
        }
    }

    fn is_sealed(&self) -> bool {
        self.report.chain.is_none_or(|chain| chain.sealed)
    }

    fn spot(&self, file: &str, offset: u64) -> Option<FilePosition> {
        Some(FilePosition { path: stored_path(&PathBuf::from(LOG).join(file), self.data_key), offset })
    }

    fn applied(&self, shard: u32) -> u64 {
        let shards = self.report.manifest.iter().flat_map(|manifest| &manifest.shards);
        shards.filter(|found| found.shard.0 == shard).map(|found| found.applied.0).max().unwrap_or(0)
    }

    /// The shard's first entry after its checkpoint that is not in the last batch.
    fn replay_batch(&self, target: &Target) -> Option<FilePosition> {
        let applied = self.applied(target.shard);
        let (_, before_last) = self.batches.split_last()?;
        before_last.iter().find_map(|batch| {
            let mut entries = batch.entries.iter();
            let entry = entries.find(|entry| entry.shard == target.shard && entry.index > applied)?;
            self.spot(&batch.file, entry.offset + 64 + entry.length / 2)
        })
    }

    /// Finds the newest copy of a live value that the checkpoint covers.
    fn live_value(&self, target: &Target) -> Option<FilePosition> {
        // The cold key is the shard's first write, so any run of the shard covers it.
        let mut shards = self.report.manifest.iter().flat_map(|manifest| &manifest.shards);
        if !shards.any(|found| found.shard.0 == target.shard && !found.runs.is_empty()) {
            return None;
        }
        let mut used: Vec<_> =
            self.report.segments.iter().filter(|file| file.state == SegmentState::Used).collect();
        used.sort_unstable_by_key(|segment| std::cmp::Reverse(segment.segment.0));
        used.into_iter().find_map(|segment| {
            let content = &self.files[&segment.file];
            let at = memory_find(content, &target.cold_value)?;
            self.spot(&segment.file, (at + target.cold_value.len() / 2) as u64)
        })
    }

    /// Finds the first block of this kind, in the shard's newest file that has such a block. A block has `magic` at
    /// offset 8, the shard at 16 and the kind at 20.
    fn block(&self, magic: &[u8; 4], kind: u32, target: &Target) -> Option<FilePosition> {
        let word = |block: &[u8], at: usize| {
            block.get(at..at + 4).map(|bytes| u32::from_le_bytes(bytes.try_into().expect("four bytes")))
        };
        let prefixes = ["run-", "checkpoint-"].map(|prefix| format!("{prefix}{}-", target.shard));
        let mut names: Vec<(u64, &String)> = self
            .files
            .keys()
            .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
            .filter_map(|name| Some((name.rsplit('-').next()?.parse().ok()?, name)))
            .collect();
        names.sort_unstable();
        names.into_iter().rev().find_map(|(_, name)| {
            // A block of a compressed run can start at any byte, and its codec follows its kind.
            let mut blocks = self.files[name].windows(24);
            let is_it = |block: &[u8]| {
                block.get(8..12) == Some(magic)
                    && word(block, 16) == Some(target.shard)
                    && word(block, 20).map(|word| word & 0xffff) == Some(kind)
            };
            self.spot(name, blocks.position(is_it)? as u64 + 50)
        })
    }
}

fn memory_find(content: &[u8], wanted: &[u8]) -> Option<usize> {
    // Each value starts with a unique name, so comparing the first byte skips most positions.
    let first = *wanted.first()?;
    let starts = content.iter().enumerate().filter(|(_, byte)| **byte == first).map(|(at, _)| at);
    let mut hits = starts.filter(|at| content[*at..].starts_with(wanted));
    hits.next()
}
