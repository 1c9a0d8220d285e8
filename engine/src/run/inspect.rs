//! Reads through a run's file without opening it as a run, for [`crate::inspect`].

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use krita_runtime::{BLOCK_SIZE, ByteReader};
use serde::Serialize;

use super::block::{BlockCursor, Malformed};
use super::codec::Decompressor;
use super::envelope::{BlockKind, Checked, check, claimed_bytes, content_seed, fold};
use super::footer::Footer;
use super::{Entry, RunIdentity, count_segments, parse_name, table};
use crate::format::{is_readable, what_is_read};
use crate::inspect::hex;
use crate::inspect::{Findings, LogContext, ReadAt, Window};
use crate::types::{Index, LogId, SegmentId, ShardId, Slot, Space};

/// The length limit of a valid block. The longest blocks hold one item whose value was written in the smallest chunks,
/// or one chunk of a metadata part.
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// The longest table of segments that is decoded.
const SEGMENTS_BYTES_MAX: u64 = 64 << 20;

/// One item of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunItem<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The index of the entry that last changed it.
    pub version: Index,
    /// The value, or where it is in the log; `None` if the key was deleted.
    pub slot: Option<&'a Slot>,
}

/// Called with each item in order. An error ends the inspection.
pub type VisitItem<'v> = dyn FnMut(RunItem<'_>) -> io::Result<()> + 'v;

/// A run's contents and problems. Lengths include block padding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct RunReport {
    /// The file's name.
    pub file: String,
    /// Its length in bytes.
    pub length: u64,
    /// The log to which it belongs.
    pub log: LogId,
    /// The shard to which it belongs.
    pub shard: ShardId,
    /// The number in its name.
    pub number: u64,
    /// True if the footer is valid. Without a valid footer, no other block can be checked.
    #[serde(rename = "valid")]
    pub is_valid: bool,
    /// The number of keys according to the footer, including tombstones.
    pub items: u64,
    /// How many of them are tombstones.
    pub tombstones: u64,
    /// Valid blocks of items.
    pub data_blocks: u64,
    /// Bytes of blocks with items.
    pub data_bytes: u64,
    /// Bytes of blocks that repeat the items with several extents.
    pub large_bytes: u64,
    /// Bytes of the table of segments.
    pub segments_bytes: u64,
    /// Bytes of the filter.
    pub filter_bytes: u64,
    /// Bytes of the block index.
    pub index_bytes: u64,
    /// The checksum over all blocks' checksums, which the manifest records.
    #[serde(serialize_with = "hex")]
    pub root: u64,
    /// The first key and the last.
    #[serde(skip)]
    pub keys: Option<(Bytes, Bytes)>,
    /// The log bytes (regions and keys) that the run's slots point to, by segment.
    #[serde(skip)]
    pub segments: BTreeMap<SegmentId, u64>,
    /// The number of predicate tombstones, which hide keys of older runs.
    #[serde(skip)]
    pub predicates: usize,
    /// The problems found.
    #[serde(skip)]
    pub findings: Findings,
}

/// Inspects one run.
///
/// # Errors
/// If reading or `visit` fails.
pub fn inspect_run(
    file: &dyn ReadAt,
    name: &str,
    context: LogContext,
    visit: &mut VisitItem<'_>,
) -> io::Result<RunReport> {
    let mut window = Window::new(file)?;
    let length = window.file_length();
    let position = length.saturating_sub(BLOCK_SIZE as u64);
    let last = window.get(position, BLOCK_SIZE)?.to_vec();
    let identity = identity(&last, name, context);
    let mut report = RunReport {
        file: name.to_owned(),
        length,
        log: identity.log,
        shard: identity.shard,
        number: identity.number,
        is_valid: false,
        items: 0,
        tombstones: 0,
        data_blocks: 0,
        data_bytes: 0,
        large_bytes: 0,
        segments_bytes: 0,
        filter_bytes: 0,
        index_bytes: 0,
        root: 0,
        keys: None,
        predicates: 0,
        segments: BTreeMap::new(),
        findings: Findings::default(),
    };
    let block = check(&last, position, &identity, identity.nonce);
    let block = block.filter(|block| block.content.kind == BlockKind::Footer);
    let footer = block.as_ref().and_then(|block| Footer::decode(block.content.payload, length));
    let (Some(block), Some(footer)) = (block, footer) else {
        report.findings.add_corruption(name, position, without_footer(&last));
        return Ok(report);
    };
    report.is_valid = true;
    (report.items, report.tombstones) = (footer.items, footer.tombstones);
    (report.data_bytes, report.large_bytes) = (footer.data_bytes, footer.large_bytes);
    (report.segments_bytes, report.filter_bytes) = (footer.segments_bytes, footer.filter_bytes);
    report.index_bytes = footer.index_bytes;
    let decompressor = Decompressor::default();
    let walk = Walk { identity, decompressor, footer, sums: Sums::default(), report: &mut report, visit };
    walk.run(&mut window, block.sum)?;
    Ok(report)
}

/// Returns the run's expected identity. It comes from the file name and the log's context if possible, and otherwise
/// from the footer.
fn identity(footer: &[u8], name: &str, context: LogContext) -> RunIdentity {
    let mut reader = ByteReader::new(footer.get(14..).unwrap_or(&[]));
    let log = LogId(reader.u16().unwrap_or(0));
    let shard = ShardId(reader.u32().unwrap_or(0));
    let number = ByteReader::new(footer.get(24..).unwrap_or(&[])).u64().unwrap_or(0);
    let (shard, number) = parse_name(name.as_ref()).unwrap_or((shard, number));
    // The file does not record its key space, and the checks do not depend on the space.
    RunIdentity {
        log: context.log.unwrap_or(log),
        shard,
        space: Space::DATA,
        number,
        nonce: context.nonce,
        prefix_of: None,
    }
}

fn without_footer(block: &[u8]) -> String {
    let mut reader = ByteReader::new(block.get(8..).unwrap_or(&[]));
    match (reader.u32(), reader.u16()) {
        (Some(super::RUN_MAGIC), Some(version)) if !is_readable(version) => {
            format!("the footer has format version {version} or is corrupt; {}", what_is_read())
        }
        (Some(super::RUN_MAGIC), Some(_)) => "the footer is corrupt or belongs to another file".to_owned(),
        _ => "there is no footer: the file is truncated or is not a run".to_owned(),
    }
}

#[derive(Default)]
struct Sums {
    root: u64,
    items: u64,
    tombstones: u64,
    segments: BTreeMap<SegmentId, u64>,
    table: Vec<u8>,
    last_key: Option<Vec<u8>>,
}

struct Walk<'s, 'v> {
    identity: RunIdentity,
    decompressor: Decompressor,
    footer: Footer,
    sums: Sums,
    report: &'s mut RunReport,
    visit: &'s mut VisitItem<'v>,
}

impl Walk<'_, '_> {
    fn run(mut self, window: &mut Window<'_>, footer_sum: u64) -> io::Result<()> {
        let seed = content_seed(self.identity.nonce, self.footer.salt);
        let (mut position, end) = (0, self.footer.index_end());
        let mut data_root = None;
        self.sums.root = self.identity.nonce;
        while position < end {
            if position >= self.footer.data_bytes {
                data_root.get_or_insert(self.sums.root);
            }
            let length = claimed_bytes(window.get(position, BLOCK_SIZE)?, position)
                .filter(|it| *it <= BLOCK_BYTES_MAX);
            let bytes = match length {
                Some(length) => window.get(position, length)?,
                None => &[],
            };
            match check(bytes, position, &self.identity, seed) {
                Some(block) => {
                    self.take(position, &block)?;
                    position += block.bytes.len() as u64;
                }
                None => position = self.skip(window, position, end, seed)?,
            }
        }
        self.compare(data_root.unwrap_or(self.sums.root));
        self.report.root = fold(self.sums.root, footer_sum);
        Ok(())
    }

    /// Adds a corruption finding at `position`.
    fn damage(&mut self, position: u64, what: &str) {
        self.report.findings.add_corruption(&self.report.file, position, what);
    }

    /// Reports corruption and returns the position of the next valid block.
    fn skip(&mut self, window: &mut Window<'_>, from: u64, end: u64, seed: u64) -> io::Result<u64> {
        let kind = self.footer.kind_at(from);
        let step = self.footer.format.unit_bytes();
        let mut position = from + step;
        while position < end {
            let length = claimed_bytes(window.get(position, BLOCK_SIZE)?, position)
                .filter(|it| *it <= BLOCK_BYTES_MAX);
            if let Some(length) = length
                && check(window.get(position, length)?, position, &self.identity, seed).is_some()
            {
                break;
            }
            position += step;
        }
        let until = position.min(end);
        let what = format!("an invalid block of the {kind:?} part; the next valid byte is {until}");
        self.damage(from, &what);
        Ok(until)
    }

    fn take(&mut self, position: u64, block: &Checked<'_>) -> io::Result<()> {
        self.sums.root = fold(self.sums.root, block.sum);
        if block.content.kind != self.footer.kind_at(position) {
            self.damage(position, "a block has the wrong type for its position");
            return Ok(());
        }
        match block.content.kind {
            BlockKind::Data => self.take_items(position, block),
            BlockKind::Segments if self.footer.segments_bytes <= SEGMENTS_BYTES_MAX => {
                self.sums.table.extend_from_slice(block.content.payload);
                Ok(())
            }
            BlockKind::Segments
            | BlockKind::Large
            | BlockKind::Filter
            | BlockKind::Index
            | BlockKind::Footer => Ok(()),
        }
    }

    fn take_items(&mut self, position: u64, block: &Checked<'_>) -> io::Result<()> {
        self.report.data_blocks += 1;
        let Ok(mut cursor) = self.decompressor.expand(block).map(BlockCursor::new) else {
            self.damage(position, "cannot decompress a block");
            return Ok(());
        };
        loop {
            let entry = match cursor.next() {
                Ok(Some(entry)) => entry,
                Ok(None) => return Ok(()),
                Err(Malformed) => {
                    self.damage(position, "cannot parse the items of a block");
                    return Ok(());
                }
            };
            let key = cursor.key();
            if self.sums.last_key.as_deref().is_some_and(|last| last >= key) {
                self.damage(position, "keys are not in ascending order");
                return Ok(());
            }
            let first =
                self.report.keys.take().map_or_else(|| Bytes::copy_from_slice(key), |(first, _)| first);
            self.report.keys = Some((first, Bytes::copy_from_slice(key)));
            let last = self.sums.last_key.get_or_insert_default();
            last.clear();
            last.extend_from_slice(key);
            self.sums.items += 1;
            let version = entry.version();
            match &entry {
                Entry::Tombstone(_) => self.sums.tombstones += 1,
                Entry::Put(slot) => count_segments(&mut self.sums.segments, key, slot.borrowed()),
            }
            (self.visit)(RunItem { key, version, slot: self.footer.resolve(entry).into_slot().as_ref() })?;
        }
    }

    /// Compares the footer and the tables with the data, unless corruption was already found.
    fn compare(&mut self, data_root: u64) {
        let segments = std::mem::take(&mut self.sums.segments);
        if !self.report.findings.has_corruption() {
            let position = self.footer.index_end();
            if (self.sums.items, self.sums.tombstones) != (self.footer.items, self.footer.tombstones) {
                self.damage(position, "the item count in the footer does not match the data blocks");
            }
            if data_root != self.footer.data_root {
                self.damage(position, "the footer does not match the data blocks");
            }
            let is_read = self.footer.segments_bytes <= SEGMENTS_BYTES_MAX;
            let table = table::decode(&self.sums.table);
            self.report.predicates = table.as_ref().map_or(0, |table| table.predicates.len());
            if is_read && table.is_none_or(|table| table.segments != segments) {
                self.damage(self.footer.large_end(), "the segment table does not match the items");
            }
        }
        if !self.footer.is_copy() {
            self.report.segments = segments;
        }
    }
}
