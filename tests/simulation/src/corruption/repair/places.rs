//! Lists the places on a node's disk that a fault can hit, each with the keys that it would make unreadable.

use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use krita_engine::inspect::{CheckpointSummary, LogContext, ManifestReport, inspect_manifest, inspect_run};
use krita_runtime::BLOCK_SIZE;
use krita_runtime::sim::{DiskControl, Random, ReadFault};

use super::scenario::{Fault, Subject};
use crate::corruption::spot::LOG;

/// A byte range of a file.
#[derive(Clone)]
pub(super) struct Place {
    path: PathBuf,
    bytes: Range<u64>,
    /// The keys that are stored here.
    pub(super) keys: Vec<Bytes>,
    /// Bounds the keys whose lookup may need these bytes; `None` if the file cannot be opened without them.
    span: Option<RangeInclusive<Bytes>>,
}

impl Place {
    pub(super) fn covers(&self, key: &Bytes) -> bool {
        self.span.as_ref().is_none_or(|span| span.contains(key))
    }

    /// Like [`Self::covers`], but the lost range of a file's first or last block may extend beyond the file's keys.
    pub(super) fn may_lose(&self, key: &Bytes) -> bool {
        self.span.as_ref().is_none_or(|span| {
            (key >= span.start() || self.keys.first() == Some(span.start()))
                && (key <= span.end() || self.keys.last() == Some(span.end()))
        })
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let spans = self.span.as_ref().zip(other.span.as_ref());
        spans.is_none_or(|(own, other)| own.start() <= other.end() && other.start() <= own.end())
    }

    pub(super) fn inject(&self, disk: &DiskControl, fault: Fault, random: &Random) {
        match fault {
            Fault::ReadErrors(_) | Fault::BadSector => {
                disk.fail_reads_of(&self.path, self.bytes.clone(), ReadFault::UntilWritten);
            }
            Fault::FlippedBit => {
                let before = disk.read(&self.path);
                let offset = random.between(self.bytes.start, self.bytes.end - 1);
                disk.flip_bit(&self.path, offset, random.below(8) as u8);
                assert!(disk.read(&self.path) != before, "no bit has changed in {self}");
            }
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bytes {:?} of {}, ", self.bytes, self.path.display())?;
        let short = |key: &Bytes| key.slice(..key.len().min(20));
        match &self.span {
            Some(span) => write!(f, "keys {:?} to {:?}", short(span.start()), short(span.end())),
            None => f.write_str("which opening the file needs"),
        }
    }
}

/// Returns the subject's files, blocks or sectors, depending on the fault. Newer runs come first.
pub(super) fn find(disk: &DiskControl, subject: Subject, fault: Fault) -> Vec<Place> {
    let manifest = manifest(disk);
    let context = manifest.identity.expect("a valid manifest identifies its log").context();
    let shard = manifest.shards.iter().find(|shard| shard.shard.0 == subject.shard());
    let shard = shard.expect("every node has a replica");
    let front = |file: &str, length: u64| {
        vec![Place { path: Path::new(LOG).join(file), bytes: 0..length, keys: Vec::new(), span: None }]
    };
    let Some(space) = subject.space() else {
        return match &shard.checkpoint {
            CheckpointSummary::File { file, .. } => front(file, BLOCK_SIZE as u64),
            CheckpointSummary::Inline { .. } => Vec::new(),
        };
    };
    // In a file that is only partly in use, the fault could hit bytes that nothing reads.
    let runs = shard.runs.iter().filter(|run| run.space == space && run.ranges.is_empty());
    runs.flat_map(|run| match fault {
        Fault::ReadErrors(_) => front(&run.file, run.length),
        Fault::FlippedBit => blocks(disk, &run.file, context),
        Fault::BadSector => sectors(&blocks(disk, &run.file, context)),
    })
    .collect()
}

/// The last entry in the checkpoint of the subject's shard.
pub(super) fn checkpoint_index(disk: &DiskControl, subject: Subject) -> u64 {
    let shard = manifest(disk).shards.into_iter().find(|shard| shard.shard.0 == subject.shard());
    shard.expect("every node has a replica").applied.0
}

fn manifest(disk: &DiskControl) -> ManifestReport {
    let reports = disk.files().into_iter().filter_map(|path| {
        let name = path.strip_prefix(LOG).ok()?.to_str().filter(|name| name.starts_with("manifest"))?;
        let content = disk.read(&path)?;
        inspect_manifest(&content, name, &mut |_| Ok(())).ok()
    });
    let valid = reports.filter(|report| report.is_valid);
    valid.max_by_key(|report| report.next_sequence).expect("every log has a manifest")
}

/// The data blocks of a run's file.
fn blocks(disk: &DiskControl, name: &str, context: LogContext) -> Vec<Place> {
    let path = Path::new(LOG).join(name);
    let content = disk.read(&path).expect("the manifest names the file");
    let mut keys = Vec::new();
    let report = inspect_run(&content, name, context, &mut |item| {
        keys.push(Bytes::copy_from_slice(item.key));
        Ok(())
    })
    .expect("memory does not fail");
    assert!(!report.findings.has_corruption(), "{name} is corrupt before the fault");
    let word = |at: usize| u32::from_le_bytes(content[at..at + 4].try_into().expect("four bytes")) as usize;
    let mut places = Vec::new();
    let mut start: usize = 0;
    let mut first: usize = 0;
    for _ in 0..report.data_blocks {
        // A header has 48 bytes, with the format at offset 12, the payload's length at 40 and the item count at 44.
        let unpadded = start + 48 + word(start + 40);
        let is_padded = (word(start + 12) & 0xffff) < 6;
        let end = if is_padded { unpadded.next_multiple_of(BLOCK_SIZE) } else { unpadded };
        let next = first + word(start + 44);
        // The run's index locates a block's bounds only between the keys of its neighbours.
        let span = keys[first.saturating_sub(1)].clone()..=keys[next.min(keys.len() - 1)].clone();
        let bytes = start as u64..end as u64;
        places.push(Place { path: path.clone(), bytes, keys: keys[first..next].to_vec(), span: Some(span) });
        start = end;
        first = next;
    }
    assert_eq!(first, keys.len(), "the blocks of {name} hold all of its keys");
    places
}

/// The sectors that hold one file's data blocks.
fn sectors(blocks: &[Place]) -> Vec<Place> {
    let data_end = blocks.last().map_or(0, |block| block.bytes.end);
    let sector = |start: u64| {
        let end = start + BLOCK_SIZE as u64;
        let hit: Vec<&Place> =
            blocks.iter().filter(|block| block.bytes.start < end && start < block.bytes.end).collect();
        // The file's metadata starts right after the last block, possibly in the same sector.
        let spans = hit[0].span.as_ref().zip(hit[hit.len() - 1].span.as_ref()).filter(|_| end <= data_end);
        Place {
            path: hit[0].path.clone(),
            bytes: start..end,
            keys: hit.iter().flat_map(|block| block.keys.clone()).collect(),
            span: spans.map(|(first, last)| first.start().clone()..=last.end().clone()),
        }
    };
    (0..data_end).step_by(BLOCK_SIZE).map(sector).collect()
}
