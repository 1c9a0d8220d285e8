//! Inspects one manifest file: its frames, and the state of the log's shards that results from them.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use krita_runtime::ByteReader;
use serde::Serialize;

use super::hex;
use crate::format::{
    BLOCK, MANIFEST_PREFIX, MANIFEST_SEED, checksum, is_readable, number_after, padded, what_is_read,
};
use crate::inspect::finding::Findings;
use crate::inspect::segment::LogContext;
use crate::inspect::source::{ReadAt, Window};
use crate::manifest::{
    self, FLAG_FULL_STATE, FRAME_HEADER_BYTES, FRAME_MAGIC, Frame, LogIdentity, ManifestChange, MetaLocation,
    ShardRecord,
};
use crate::manifest_record::Contents;
use crate::range::KeyRange;
use crate::run::PlacedFile;
use crate::types::{HardState, Index, LogId, ReplicaId, SegmentId, ShardId, Space, Term};

/// The size limit for reading a frame. Valid frames are far shorter.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// What the manifest records of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ShardSummary {
    /// Which shard.
    pub shard: ShardId,
    /// Which replica of it.
    pub replica: ReplicaId,
    /// The ownership generation.
    pub generation: u64,
    /// The last entry that the checkpoint contains.
    pub applied: Index,
    /// The term of entry `applied`.
    pub term: Term,
    /// The hard state as of `hard_state_sequence`.
    pub hard_state: HardState,
    /// The sequence number of a durable batch. `hard_state` reflects all hard-state records up to this batch.
    pub hard_state_sequence: u64,
    /// The first batch that may hold a record which the shard still needs.
    pub replay_sequence: u64,
    /// The segment that holds batch `replay_sequence`, or an earlier segment.
    pub replay_segment: SegmentId,
    /// Where the checkpoint's metadata is.
    pub checkpoint: CheckpointSummary,
    /// The runs of all its key spaces. Within a space, the newest comes first.
    pub runs: Vec<RunSummary>,
    /// The floors of the secondary key spaces that were trimmed.
    #[serde(skip)]
    pub floors: BTreeMap<Space, Bytes>,
    /// Why the replica is suspect, if it may have lost acknowledged data.
    pub suspect: Option<String>,
}

/// A file of a run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct RunSummary {
    /// The key space to which it belongs.
    #[serde(skip_serializing_if = "super::is_primary")]
    pub space: Space,
    /// Its file's name.
    pub file: String,
    /// The number in the name.
    #[serde(skip)]
    pub number: u64,
    /// Its length in bytes.
    pub length: u64,
    /// The checksum over all its blocks.
    #[serde(serialize_with = "hex")]
    pub root: u64,
    /// The number of keys, including tombstones.
    pub items: u64,
    /// Whether the file belongs to the same run as the previous one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub continues_run: bool,
    /// The key ranges of the file that are in use; empty if all of it is. Only their number is serialized, since
    /// reports contain no keys.
    #[serde(rename = "slices", serialize_with = "super::length", skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<KeyRange>,
}

/// Where the metadata of a shard's checkpoint is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(untagged)]
pub enum CheckpointSummary {
    /// The metadata is stored in the manifest.
    Inline {
        /// Length of the membership in bytes.
        configuration_bytes: u64,
        /// Length of the state machine's metadata in bytes.
        machine_bytes: u64,
    },
    /// The metadata is stored in a separate file.
    File {
        /// Its name.
        file: String,
        /// Its length in bytes.
        length: u64,
        /// The checksum over all its blocks.
        #[serde(serialize_with = "hex")]
        root: u64,
    },
}

impl From<&ShardRecord> for ShardSummary {
    fn from(record: &ShardRecord) -> Self {
        let checkpoint = match &record.meta {
            MetaLocation::Inline { configuration, machine } => CheckpointSummary::Inline {
                configuration_bytes: configuration.len() as u64,
                machine_bytes: machine.len() as u64,
            },
            MetaLocation::File(file, _) => CheckpointSummary::File {
                file: format!("{}{}-{}", crate::format::CHECKPOINT_PREFIX, record.shard.0, file.number),
                length: file.length,
                root: file.root,
            },
        };
        let runs = record.runs.iter().map(|PlacedFile { file: run, placement }| RunSummary {
            space: run.space,
            file: format!("{}{}-{}", crate::run::RUN_PREFIX, record.shard.0, run.number),
            number: run.number,
            length: run.length,
            root: run.root,
            items: run.items,
            continues_run: placement.continues_run,
            ranges: placement.ranges.clone(),
        });
        Self {
            shard: record.shard,
            replica: record.replica,
            generation: record.generation,
            applied: record.applied,
            term: record.term,
            hard_state: record.tail.hard_state,
            hard_state_sequence: record.tail.hard_state_sequence,
            replay_sequence: record.tail.replay.sequence,
            replay_segment: record.tail.replay.segment,
            checkpoint,
            runs: runs.collect(),
            floors: record.floors.clone(),
            suspect: record.suspect.clone(),
        }
    }
}

/// A change to one shard, from a manifest frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct ChangeInfo {
    /// "put", "advance", "remove", "runs", "suspect" or "trusted".
    #[serde(rename = "change")]
    pub name: &'static str,
    /// The shard.
    pub shard: ShardId,
}

impl ChangeInfo {
    /// Returns `None` if the change does not concern a shard.
    fn of(change: &ManifestChange) -> Option<Self> {
        let (name, shard) = match change {
            ManifestChange::Put(record) => ("put", record.shard),
            ManifestChange::Advance(shard, _) => ("advance", *shard),
            ManifestChange::Remove(shard) => ("remove", *shard),
            ManifestChange::Runs(shard, _) => ("runs", *shard),
            ManifestChange::Suspect(shard, Some(_)) => ("suspect", *shard),
            ManifestChange::Suspect(shard, None) => ("trusted", *shard),
            ManifestChange::Generations { .. } => return None,
        };
        Some(Self { name, shard })
    }
}

/// One valid frame.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct FrameInfo {
    /// Where it starts in the file.
    pub offset: u64,
    /// Its length in bytes, without padding.
    pub length: u64,
    /// Its sequence number, which continues across manifest files.
    #[serde(rename = "frame")]
    pub sequence: u64,
    /// Whether it holds the full state.
    #[serde(rename = "whole")]
    pub is_full_state: bool,
    /// Its changes to shards.
    pub changes: Vec<ChangeInfo>,
    /// The segments that it adds.
    #[serde(skip)]
    pub used: Vec<SegmentId>,
    /// The segments that it removes.
    #[serde(skip)]
    pub freed: Vec<SegmentId>,
}

/// The immutable properties of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct LogIdentityInfo {
    /// The log's number.
    pub log: LogId,
    /// The seed of all checksums outside the manifest.
    #[serde(serialize_with = "hex")]
    pub nonce: u64,
    /// Length of its segment files in bytes.
    pub segment_bytes: u32,
}

impl From<LogIdentity> for LogIdentityInfo {
    fn from(identity: LogIdentity) -> Self {
        Self { log: identity.log, nonce: identity.nonce, segment_bytes: identity.segment_bytes }
    }
}

impl LogIdentityInfo {
    /// The log properties that the log's other files are checked against.
    pub fn context(&self) -> LogContext {
        LogContext { nonce: self.nonce, log: Some(self.log), segment_bytes: Some(self.segment_bytes) }
    }
}

/// A manifest file's contents and problems.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ManifestReport {
    /// The file's name.
    pub file: String,
    /// Its length in bytes.
    pub length: u64,
    /// The log's identity, from the first valid frame.
    pub identity: Option<LogIdentityInfo>,
    /// True if the first frame is valid. Recovery uses the valid file with the highest number.
    #[serde(rename = "valid")]
    pub is_valid: bool,
    /// How many valid frames are in the chain.
    pub frames: u64,
    /// Where the chain of frames ends.
    pub end: u64,
    /// The number that the next frame would have.
    pub next_sequence: u64,
    /// The segments in use that the manifest had recorded as of the last valid frame.
    #[serde(skip)]
    pub generations: Vec<SegmentId>,
    /// The shards as of the last valid frame.
    #[serde(skip)]
    pub shards: Vec<ShardSummary>,
    /// The problems found.
    #[serde(skip)]
    pub findings: Findings,
}

/// Called with every valid frame of the chain. An error ends the inspection.
pub type VisitFrame<'v> = dyn FnMut(&FrameInfo) -> io::Result<()> + 'v;

/// Inspects one manifest file.
///
/// # Errors
/// If reading or `visit` fails.
pub fn inspect_manifest(
    file: &dyn ReadAt,
    name: &str,
    visit: &mut VisitFrame<'_>,
) -> io::Result<ManifestReport> {
    let window = Window::new(file)?;
    let report = ManifestReport {
        file: name.to_owned(),
        length: window.file_length(),
        identity: None,
        is_valid: false,
        frames: 0,
        end: 0,
        next_sequence: 0,
        generations: Vec::new(),
        shards: Vec::new(),
        findings: Findings::default(),
    };
    let number = number_after(name.as_ref(), MANIFEST_PREFIX);
    FrameScan { window, report, number, previous: 0 }.run(visit)
}

struct FrameScan<'f> {
    window: Window<'f>,
    report: ManifestReport,
    /// The number in the file's name, if it has one.
    number: Option<u64>,
    previous: u64,
}

impl FrameScan<'_> {
    fn run(mut self, visit: &mut VisitFrame<'_>) -> io::Result<ManifestReport> {
        let number = self.number;
        let is_first = |frame: &Frame| {
            let header = &frame.header;
            let ours = number.is_none_or(|number| number == header.number);
            ours && header.offset == 0 && header.flags & FLAG_FULL_STATE != 0
        };
        let Some(first) = self.frame_or_copy(0, is_first)? else {
            self.without_first_frame()?;
            return Ok(self.report);
        };
        self.report.is_valid = true;
        self.report.identity = Some(first.header.identity.into());
        self.number = Some(first.header.number);
        (self.report.next_sequence, self.previous) = (first.header.sequence, first.header.previous);
        let identity = first.header.identity;
        let mut contents = Contents::default();
        let mut next = Some(first);
        while let Some(frame) = next.take() {
            self.take(&frame, visit)?;
            for change in frame.changes {
                if !contents.apply(change) {
                    let what = "a manifest frame refers to a shard or segment that does not exist";
                    self.report.findings.add_corruption(
                        &self.report.file,
                        u64::from(frame.header.offset),
                        what,
                    );
                }
            }
            next = self.frame_or_copy(self.report.end, self.follows(identity))?;
        }
        self.report.generations = contents.generations.iter().copied().collect();
        self.report.shards = contents.shards.values().map(ShardSummary::from).collect();
        self.check_after_end()?;
        Ok(self.report)
    }

    /// Returns a predicate that accepts only the frame that continues the chain.
    fn follows(&self, identity: LogIdentity) -> impl Fn(&Frame) -> bool + use<> {
        let (number, end, previous) = (self.number, self.report.end, self.previous);
        let sequence = self.report.next_sequence;
        move |frame| {
            let header = &frame.header;
            header.identity == identity
                && Some(header.number) == number
                && u64::from(header.offset) == end
                && header.sequence == sequence
                && header.previous == previous
        }
    }

    /// Returns the frame at `offset` if `wanted` accepts it. Otherwise falls back to the frame's copy, which follows it
    /// in the file, as recovery would.
    fn frame_or_copy(&mut self, offset: u64, wanted: impl Fn(&Frame) -> bool) -> io::Result<Option<Frame>> {
        if let Some(frame) = self.frame_at(offset)?.filter(&wanted) {
            return Ok(Some(frame));
        }
        let mut place = offset + u64::from(BLOCK);
        while place < self.report.length {
            let copy = self.frame_at(place)?.filter(&wanted);
            if let Some(frame) = copy.filter(|frame| offset + padded(frame.length) as u64 == place) {
                let sequence = frame.header.sequence;
                let what = format!(
                    "frame {sequence} is torn or corrupt; its copy at byte {place} is intact and is used"
                );
                self.report.findings.notice(&self.report.file, offset, what);
                return Ok(Some(frame));
            }
            place += u64::from(BLOCK);
        }
        Ok(None)
    }

    /// Whether a copy of the last frame follows the end of the chain.
    fn has_copy(&mut self) -> io::Result<bool> {
        let (end, last) = (self.report.end, self.previous);
        Ok(self.frame_at(end)?.is_some_and(|frame| frame.checksum == last))
    }

    fn take(&mut self, frame: &Frame, visit: &mut VisitFrame<'_>) -> io::Result<()> {
        let offset = self.report.end;
        let (mut used, mut freed) = (Vec::new(), Vec::new());
        for change in &frame.changes {
            if let ManifestChange::Generations { used: more, gone: less } = change {
                used.extend_from_slice(more);
                freed.extend_from_slice(less);
            }
        }
        visit(&FrameInfo {
            used,
            freed,
            offset,
            length: frame.length as u64,
            sequence: frame.header.sequence,
            is_full_state: frame.header.flags & FLAG_FULL_STATE != 0,
            changes: frame.changes.iter().filter_map(ChangeInfo::of).collect(),
        })?;
        let whole = padded(frame.length);
        let padding = self.window.get(offset + frame.length as u64, whole - frame.length)?;
        if let Some(position) = padding.iter().position(|byte| *byte != 0) {
            let at = offset + (frame.length + position) as u64;
            let what = "a padding byte is not zero; this is harmless";
            self.report.findings.notice(&self.report.file, at, what);
        }
        self.report.frames += 1;
        self.report.end += whole as u64;
        self.report.next_sequence = frame.header.sequence.saturating_add(1);
        self.previous = frame.checksum;
        Ok(())
    }

    /// The valid frame at `offset`.
    fn frame_at(&mut self, offset: u64) -> io::Result<Option<Frame>> {
        let head = self.window.get(offset, FRAME_HEADER_BYTES)?;
        let Some(length) = frame_length(head) else { return Ok(None) };
        Ok(manifest::decode_frame(self.window.get(offset, length)?))
    }

    /// Returns the first frame at or after offset `from` whose header matches its file and offset, and whose sequence
    /// number is above `sequence`.
    fn later_frame(&mut self, from: u64, sequence: Option<u64>) -> io::Result<Option<(u64, Frame)>> {
        let mut position = from;
        while position < self.report.length {
            let later = self.frame_at(position)?.filter(|frame| {
                self.number.is_none_or(|number| number == frame.header.number)
                    && u64::from(frame.header.offset) == position
                    && sequence.is_none_or(|sequence| frame.header.sequence > sequence)
            });
            if let Some(frame) = later {
                return Ok(Some((position, frame)));
            }
            position += u64::from(BLOCK);
        }
        Ok(None)
    }

    fn without_first_frame(&mut self) -> io::Result<()> {
        let why = self.describe_invalid(0)?;
        match self.later_frame(0, None)? {
            Some((at, frame)) => {
                self.report.identity = Some(frame.header.identity.into());
                let why = why.map_or("no valid first frame".to_owned(), |(_, why)| why);
                let what = format!("{why}, followed by a valid frame at byte {at}");
                self.report.findings.add_corruption(&self.report.file, 0, what);
            }
            None => match why {
                Some((true, why)) => self.report.findings.add_corruption(&self.report.file, 0, why),
                Some((false, _)) | None => {
                    let what = "no valid frame: the file was still being created, or is corrupt";
                    self.report.findings.notice(&self.report.file, 0, what);
                }
            },
        }
        Ok(())
    }

    fn check_after_end(&mut self) -> io::Result<()> {
        let (end, sequence) = (self.report.end, self.report.next_sequence);
        let why = if self.has_copy()? { None } else { self.describe_invalid(end)? };
        if let Some((at, _)) = self.later_frame(end, Some(sequence))? {
            let why = why.map_or("no valid frame".to_owned(), |(_, why)| why);
            let what = format!("{why}, followed by a valid frame at byte {at}");
            self.report.findings.add_corruption(&self.report.file, end, what);
        } else if let Some((is_corruption, why)) = why {
            match is_corruption {
                true => self.report.findings.add_corruption(&self.report.file, end, why),
                false => {
                    self.report.findings.notice(&self.report.file, end, format!("{why}: torn or corrupt"))
                }
            }
        }
        Ok(())
    }

    /// Describes why there is no valid frame at `offset`, with a flag that is true if the cause is certainly
    /// corruption. Returns `None` if the header is all zeros.
    fn describe_invalid(&mut self, offset: u64) -> io::Result<Option<(bool, String)>> {
        let sequence = self.report.next_sequence;
        let head = self.window.get(offset, FRAME_HEADER_BYTES)?.to_vec();
        if head.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let mut reader = ByteReader::new(&head);
        let (sum, magic, version) = (reader.u64(), reader.u32(), reader.u16());
        let whole = match frame_length(&head) {
            Some(length) => {
                let covered = self.window.get(offset, length)?.get(8..).unwrap_or(&[]);
                Some(checksum(MANIFEST_SEED, covered)) == sum
            }
            None => false,
        };
        Ok(Some(match (whole, magic, version) {
            (true, Some(FRAME_MAGIC), Some(version)) if !is_readable(version) => {
                (true, format!("format version {version}; {}", what_is_read()))
            }
            (true, ..) => (true, "a frame is out of sequence or cannot be parsed".to_owned()),
            (false, Some(FRAME_MAGIC), Some(version)) if !is_readable(version) => {
                (false, format!("the frame has format version {version} or is corrupt"))
            }
            (false, ..) => (false, format!("an invalid frame where frame {sequence} should be")),
        }))
    }
}

/// The length that a frame's header gives, if it is plausible.
fn frame_length(head: &[u8]) -> Option<usize> {
    let length = usize::try_from(ByteReader::new(head.get(52..56)?).u32()?).ok()?;
    (FRAME_HEADER_BYTES..=FRAME_BYTES_MAX).contains(&length).then_some(length)
}
