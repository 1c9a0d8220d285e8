//! Inspects one segment file: its header, its batches and their records. It makes every check that needs no other file.

use std::collections::BTreeMap;
use std::io;

use krita_runtime::ByteReader;
use serde::Serialize;

use super::hex;
use crate::format::{BLOCK, FORMAT_VERSION, SEGMENT_PREFIX, checksum, number_after};
use crate::inspect::finding::{Findings, Severity};
use crate::inspect::scan::{Scan, strays};
use crate::inspect::source::{ReadAt, Window};
use crate::record::RecordKind;
use crate::segment::{SEGMENT_BODY, SEGMENT_HEADER_BYTES, SEGMENT_MAGIC, SegmentHeader};
use crate::types::{HardState, Index, LogId, ReplicaId, SegmentId, ShardId, Term};

/// The known properties of the log to which a file should belong. The manifest records all of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogContext {
    /// The seed of the log's checksums.
    pub nonce: u64,
    /// The log's number, if it is known.
    pub log: Option<LogId>,
    /// The length of its segment files, if it is known.
    pub segment_bytes: Option<u32>,
}

impl LogContext {
    /// A context in which only the checksum seed is known.
    pub fn with_nonce(nonce: u64) -> Self {
        Self { nonce, log: None, segment_bytes: None }
    }
}

/// The kinds of records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordName {
    /// An entry, or a chunk of one.
    Entry,
    /// Entries after `index` were removed.
    Truncation,
    /// Term, vote and commit.
    #[serde(rename = "hard state")]
    HardState,
    /// A value that was moved, or came with a snapshot.
    #[serde(rename = "relocated value")]
    Relocated,
}

impl RecordName {
    /// A stable, human-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Entry => "entry",
            Self::Truncation => "truncation",
            Self::HardState => "hard state",
            Self::Relocated => "relocated value",
        }
    }
}

impl From<RecordKind> for RecordName {
    fn from(kind: RecordKind) -> Self {
        match kind {
            RecordKind::Entry | RecordKind::CopiedEntry => Self::Entry,
            RecordKind::Truncate => Self::Truncation,
            RecordKind::HardState => Self::HardState,
            RecordKind::Relocated => Self::Relocated,
        }
    }
}

/// One batch that passed every check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct BatchInfo {
    /// The segment that holds it.
    pub segment: SegmentId,
    /// Where it starts in its file.
    pub offset: u32,
    /// Length of header and records in bytes.
    pub length: u32,
    /// The bytes of zeros between the batch and the next block boundary.
    pub padding: u32,
    /// Its sequence number.
    #[serde(rename = "batch")]
    pub sequence: u64,
    /// Its header checksum, which the next batch stores as `previous`.
    #[serde(serialize_with = "hex")]
    pub checksum: u64,
    /// The checksum of the batch before it.
    #[serde(serialize_with = "hex")]
    pub previous: u64,
    /// The number of records.
    pub records: u32,
    /// Whether this batch is a seal, whose only purpose is to prove that the previous batch was durable.
    #[serde(rename = "seal")]
    pub is_seal: bool,
}

/// One record that passed every check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct RecordInfo {
    /// What it is.
    #[serde(rename = "record")]
    pub name: RecordName,
    /// Raft's kind of entry; 0 in other records.
    pub entry_kind: u8,
    /// The shard to which it belongs.
    pub shard: ShardId,
    /// Which replica wrote it.
    pub replica: ReplicaId,
    /// The term of the entry or hard state.
    pub term: Term,
    /// The entry's index, the last index that a truncation keeps, or the relocated value's version.
    pub index: Index,
    /// Bytes of payload in this record.
    pub length: u32,
    /// Where in the whole payload this chunk starts.
    #[serde(rename = "piece_offset")]
    pub chunk_offset: u32,
    /// Length of the whole payload.
    pub total: u32,
    /// Where its header starts in the file.
    pub offset: u32,
    /// The hard state, if this is a hard-state record.
    pub hard_state: Option<HardState>,
}

impl RecordInfo {
    /// Whether the payload was written in chunks, of which this is one.
    pub fn is_chunk(&self) -> bool {
        self.length != self.total
    }

    /// Whether this record holds the last bytes of its payload.
    pub fn is_last(&self) -> bool {
        u64::from(self.chunk_offset) + u64::from(self.length) == u64::from(self.total)
    }
}

/// How many records there are, by kind.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize)]
pub struct RecordCounts {
    /// Entries. An entry that was written in chunks is counted at its last chunk.
    pub entries: u64,
    /// Truncations.
    pub truncations: u64,
    /// Hard states.
    pub hard_states: u64,
    /// Relocated values. A value that was written in chunks is counted at its last chunk.
    pub relocated: u64,
    /// Records that hold a chunk of a longer payload.
    #[serde(rename = "pieces")]
    pub chunks: u64,
    /// Bytes of payload.
    pub payload_bytes: u64,
}

impl RecordCounts {
    pub(super) fn count(&mut self, record: &RecordInfo) {
        let whole = u64::from(record.is_last());
        match record.name {
            RecordName::Entry => self.entries += whole,
            RecordName::Truncation => self.truncations += 1,
            RecordName::HardState => self.hard_states += 1,
            RecordName::Relocated => self.relocated += whole,
        }
        self.chunks += u64::from(record.is_chunk());
        self.payload_bytes += u64::from(record.length);
    }

    /// Adds another count to this one.
    pub fn add(&mut self, other: &Self) {
        self.entries += other.entries;
        self.truncations += other.truncations;
        self.hard_states += other.hard_states;
        self.relocated += other.relocated;
        self.chunks += other.chunks;
        self.payload_bytes += other.payload_bytes;
    }
}

/// The state of a segment file, according to its header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SegmentState {
    /// The file is in use: it holds batches or is about to receive them.
    Used,
    /// Ready for its first use.
    Spare,
    /// The file's first block is all zeros, because the node stopped while creating the file.
    Unfinished,
    /// The file's header is invalid or belongs to another log.
    Invalid,
}

impl SegmentState {
    /// A stable, human-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Used => "used",
            Self::Spare => "spare",
            Self::Unfinished => "unfinished",
            Self::Invalid => "invalid",
        }
    }
}

/// The batches of one segment that were found in a file without a valid header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Stray {
    /// The segment for which they were written.
    pub segment: SegmentId,
    /// The lowest sequence number of these batches.
    #[serde(rename = "first_sequence")]
    pub first: u64,
    /// The highest sequence number of these batches.
    #[serde(rename = "last_sequence")]
    pub last: u64,
    /// The offset of batch `last`.
    #[serde(skip)]
    pub last_offset: u64,
}

/// What one segment file holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SegmentSummary {
    /// The file's name.
    pub file: String,
    /// Its length in bytes.
    pub length: u64,
    /// Its state, according to its header.
    pub state: SegmentState,
    /// The log that the header names.
    pub log: LogId,
    /// The segment's number; 0 if the file is not in use.
    pub segment: SegmentId,
    /// The number of the first batch.
    pub first_sequence: u64,
    /// The checksum of the batch before the first one, which is in the previous segment.
    #[serde(serialize_with = "hex")]
    pub previous: u64,
    /// Valid batches, seals included.
    pub batches: u64,
    /// How many of them are seals.
    pub seals: u64,
    /// The records of the valid batches.
    pub records: RecordCounts,
    /// The records of the valid batches, per shard.
    #[serde(skip)]
    pub shards: BTreeMap<ShardId, RecordCounts>,
    /// Bytes of padding after the valid batches.
    pub padding_bytes: u64,
    /// Where the chain of batches ends.
    pub end: u64,
    /// The number that the next batch would have.
    pub next_sequence: u64,
    /// The checksum of the segment's last batch. If it has no batch, the checksum of the last batch before this
    /// segment.
    #[serde(serialize_with = "hex")]
    pub last_checksum: u64,
    /// The last batch is a seal, which proves that the one before it was durable.
    pub sealed: bool,
    /// Describes a torn or corrupt batch at the end of the chain, if there is one.
    #[serde(skip)]
    pub torn: Option<String>,
    /// Batches that were found although the segment's header is invalid.
    pub strays: Vec<Stray>,
}

impl SegmentSummary {
    fn new(file: &str, length: u64) -> Self {
        Self {
            file: file.to_owned(),
            length,
            state: SegmentState::Invalid,
            log: LogId(0),
            segment: SegmentId(0),
            first_sequence: 0,
            previous: 0,
            batches: 0,
            seals: 0,
            records: RecordCounts::default(),
            shards: BTreeMap::new(),
            padding_bytes: 0,
            end: 0,
            next_sequence: 0,
            last_checksum: 0,
            sealed: false,
            torn: None,
            strays: Vec::new(),
        }
    }
}

/// A valid batch or record of a segment.
#[derive(Clone, Copy, Debug)]
pub enum SegmentItem<'a> {
    /// A batch. Its records follow.
    Batch(&'a BatchInfo),
    /// A record of the batch, and its payload.
    Record(&'a RecordInfo, &'a [u8]),
}

/// Called with every valid batch and record. An error ends the inspection.
pub type Visit<'v> = dyn FnMut(SegmentItem<'_>) -> io::Result<()> + 'v;

/// A segment file's contents and problems.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentReport {
    /// Its contents.
    pub summary: SegmentSummary,
    /// The problems found.
    pub findings: Findings,
}

/// Inspects one segment file on its own. A torn tail is only a notice here, because the other files decide whether it
/// was acknowledged.
///
/// # Errors
/// If reading or `visit` fails.
pub fn inspect_segment(
    file: &dyn ReadAt,
    name: &str,
    context: LogContext,
    visit: &mut Visit<'_>,
) -> io::Result<SegmentReport> {
    let mut findings = Findings::default();
    let summary = summarize(file, name, context, &mut findings, visit)?;
    if let Some(what) = &summary.torn {
        let sequences = Some((summary.next_sequence, summary.next_sequence));
        findings.note(Severity::Notice, name, summary.end, what.clone(), sequences);
    }
    if let Some(stray) = summary.strays.iter().max_by_key(|stray| stray.last) {
        let what = format!("an invalid segment header, followed by batches of {}", stray.segment);
        findings.note(Severity::Corruption, name, 0, what, Some((stray.first, stray.last)));
    }
    Ok(SegmentReport { summary, findings })
}

/// Like [`inspect_segment`], but the caller decides the severity of a torn tail and of an invalid header.
pub(super) fn summarize(
    file: &dyn ReadAt,
    name: &str,
    context: LogContext,
    findings: &mut Findings,
    visit: &mut Visit<'_>,
) -> io::Result<SegmentSummary> {
    let mut window = Window::new(file)?;
    let mut summary = SegmentSummary::new(name, window.file_length());
    let block = window.get(0, BLOCK as usize)?;
    let Some(header) = SegmentHeader::decode(block, context.nonce) else {
        summary.state = invalid_header(block, name, context.nonce, findings);
        summary.strays = strays(&mut window, context)?;
        return Ok(summary);
    };
    check_block(block, &header, &summary, context, findings);
    summary.log = header.log;
    summary.segment = header.segment;
    (summary.first_sequence, summary.previous) = (header.first_sequence, header.previous);
    (summary.next_sequence, summary.last_checksum) = (header.first_sequence, header.previous);
    summary.end = u64::from(SEGMENT_BODY);
    summary.state = if header.segment == SegmentId(0) { SegmentState::Spare } else { SegmentState::Used };
    if summary.state == SegmentState::Used {
        Scan { window, context, summary: &mut summary, findings, visit }.run()?;
    }
    Ok(summary)
}

/// Describes a first block without a valid header.
fn invalid_header(block: &[u8], name: &str, nonce: u64, findings: &mut Findings) -> SegmentState {
    if block.iter().all(|byte| *byte == 0) {
        findings.notice(name, 0, "no header: the file was still being created");
        return SegmentState::Unfinished;
    }
    let mut reader = ByteReader::new(block);
    let (sum, magic, version) = (reader.u64(), reader.u64(), reader.u16());
    let covered = block.get(8..SEGMENT_HEADER_BYTES);
    let what = match (magic, version) {
        (Some(SEGMENT_MAGIC), Some(version)) if version != FORMAT_VERSION => {
            let whole = covered.is_some_and(|covered| Some(checksum(nonce, covered)) == sum);
            let caveat = if whole { "" } else { " (or the header is corrupt)" };
            format!("format version {version}; this version of Krita reads {FORMAT_VERSION}{caveat}")
        }
        (Some(SEGMENT_MAGIC), _) => {
            "the header fails its checksum, or the nonce belongs to another log".to_owned()
        }
        _ => "no segment header".to_owned(),
    };
    // Record only a notice. The caller decides from the rest of the file whether this is corruption.
    findings.notice(name, 0, what);
    SegmentState::Invalid
}

/// Checks that a valid header belongs to this file.
fn check_block(
    block: &[u8],
    header: &SegmentHeader,
    summary: &SegmentSummary,
    context: LogContext,
    findings: &mut Findings,
) {
    let name = &summary.file;
    let log = context.log.unwrap_or(header.log);
    let number = number_after(name.as_ref(), SEGMENT_PREFIX).unwrap_or(u64::from(header.file));
    if (header.log, u64::from(header.file)) != (log, number) {
        findings.add_corruption(
            name,
            0,
            format!("a misplaced header: it belongs to file {} of {}", header.file, header.log),
        );
    }
    if let Some(segment_bytes) = context.segment_bytes
        && u64::from(segment_bytes) != summary.length
    {
        let what = format!("the file has {} bytes instead of {segment_bytes}", summary.length);
        findings.add_corruption(name, summary.length.min(u64::from(segment_bytes)), what);
    }
    let rest = block.get(SEGMENT_HEADER_BYTES..).unwrap_or(&[]);
    if let Some(position) = rest.iter().position(|byte| *byte != 0) {
        let offset = (SEGMENT_HEADER_BYTES + position) as u64;
        findings.notice(name, offset, "a byte after the header is not zero; this is harmless");
    }
}
