//! Runs, the lower layers of a shard's index, and their immutable sorted files of slots (SSTables). A slot holds an
//! inline value or a pointer into the log. [`slices`] composes a run of files; this module reads one file.
//!
//! A file is written sequentially and flushed with its directory entry before it is published in the manifest, whose
//! record has a checksum of the entire file. With its compact block index and its [Bloom filter](file_filter), a point
//! lookup reads at most one data block.
//!
//! ```text
//!   │ data │ data │ … │ large │ segments │ filter │ index │ footer │
//!     │                 │       │                            └ sizes of the other parts
//!     │                 │       └ bytes that the slots have in each segment
//!     │                 └ the items with large values, repeated
//!     └ items in key order, 4 to 8 KiB a block before compression
//! ```
//!
//! Every block records its file and offset, and is verified whenever it is read from disk. The record's `root` is a
//! fold over the checksums of all blocks. The footer holds the data blocks' part of that fold, so opening a run can
//! verify the rest without reading them. It also holds the salt for verifying individual data blocks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{FutureExt as _, LocalBoxFuture, WeakShared};
use krita_runtime::{BLOCK_SIZE, Runtime, TaskClass};

use crate::borrowed::SlotRef;
use crate::cache::BlockKey;
use crate::error::{Corruption, ReadError};
use crate::predicate::{DecodePredicate, Predicates};
use crate::range::ScanRange;
use crate::types::{Index, KeyState, LogId, PrefixOf, SegmentId, ShardId, Slot, Space};

mod block;
mod blocks;
mod caches;
mod cleared;
mod codec;
mod copy;
mod cursor;
mod damage;
mod envelope;
mod file_filter;
mod filter;
mod footer;
mod held;
pub(crate) mod inspect;
mod placement;
mod read_ahead;
mod reverse;
mod sample;
mod slice_cursor;
mod slices;
mod source;
mod table;
#[cfg(test)]
mod tests;
mod verify;
mod windows;
mod writer;

#[cfg(test)]
pub(crate) use block::HAS_DEADLINE;
pub(crate) use caches::RunCaches;
pub(crate) use cleared::DeletedItems;
pub(crate) use copy::{RunExport, RunImport};
pub(crate) use damage::decode_key_filter;
#[cfg(test)]
pub(crate) use envelope::RUN_HEADER_BYTES;
pub(crate) use envelope::{BlockKind, RUN_MAGIC};
#[cfg(test)]
pub(crate) use footer::FOOTER_BYTES;
pub(crate) use held::HeldBlock;
pub use held::HeldEntry;
pub(crate) use placement::{PlacedFile, Placement, assemble, records};
pub(crate) use read_ahead::Use;
pub(crate) use sample::{Sample, Sampler};
pub(crate) use slice_cursor::RunCursor;
pub(crate) use slices::{Run, Slice, random_key, splice};
pub(crate) use writer::{FILE_ITEMS_MAX, RunWriter};

use block::{BlockCursor, Located};
use blocks::{Blocks, BlocksDecoder};
use cleared::ClearedBlocks;
use cursor::FileCursor;
use damage::FileHealth;
use envelope::{content_seed, fold};
use file_filter::{FileFilter, Verdict};
use filter::Filter;
use footer::Footer;
use reverse::ReverseFileCursor;
use source::{Source, Walk};

/// How many blocks of an index are decoded without a pause.
const STEP_BLOCKS: usize = 1024;

/// In a table space, a run with more items than this gets only a minimum-size filter. This bounds the memory needed to
/// write the run.
const TABLE_FILTER_ITEMS_MAX: u64 = 1 << 26;

/// Prefix of a run's file name: `run-<shard>-<number>`.
pub(crate) const RUN_PREFIX: &str = "run-";

/// How the data blocks of a run are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum RunFormat {
    /// Formats 3 to 5: each block is padded to whole pages.
    #[default]
    Plain,
    /// Format 6: blocks are compressed where that saves space, and are not padded.
    Compressed,
}

impl RunFormat {
    /// The length of every data block is a multiple of this.
    fn unit_bytes(self) -> u64 {
        match self {
            Self::Plain => BLOCK_SIZE as u64,
            Self::Compressed => 1,
        }
    }
}

/// What one layer of the index has for a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Entry {
    /// The key has this value.
    Put(Slot),
    /// The key was deleted by the entry with this index.
    Tombstone(Index),
}

impl Entry {
    /// The index of the log entry that set or deleted the key.
    pub(crate) fn version(&self) -> Index {
        match self {
            Self::Put(slot) => slot.version,
            Self::Tombstone(version) => *version,
        }
    }

    /// The key's state; none if it was deleted.
    pub(crate) fn state(&self) -> Option<KeyState> {
        match self {
            Self::Put(slot) => Some(slot.state()),
            Self::Tombstone(_) => None,
        }
    }

    /// The key's slot; none if it was deleted.
    pub(crate) fn into_slot(self) -> Option<Slot> {
        match self {
            Self::Put(slot) => Some(slot),
            Self::Tombstone(_) => None,
        }
    }
}

/// Identifies a run's file. Every block's header repeats it. Numbers are never reused within a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunIdentity {
    pub(crate) log: LogId,
    pub(crate) shard: ShardId,
    /// The run's key space. Only the manifest records it; block headers do not.
    pub(crate) space: Space,
    pub(crate) number: u64,
    /// The log's seed for checksums and filters.
    pub(crate) nonce: u64,
    /// The log's option.
    pub(crate) prefix_of: Option<PrefixOf>,
}

impl RunIdentity {
    /// Whether the run's filter has whole keys. That of any other space has prefixes, or is minimal and never loaded.
    fn uses_filter(&self) -> bool {
        self.space == Space::DATA || self.space.is_table()
    }

    /// The part of a key that the filter has; `None` if the filter does not cover the key.
    #[inline]
    fn filtered<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        if self.uses_filter() { Some(key) } else { self.prefix_of?(self.space, key) }
    }

    /// The number of keys to size the filter for, in a run with `items` items.
    fn filter_items(&self, items: u64) -> u64 {
        let is_too_large = self.space.is_table() && items > TABLE_FILTER_ITEMS_MAX;
        if self.uses_filter() && !is_too_large { items } else { 0 }
    }

    pub(crate) fn path(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{RUN_PREFIX}{}-{}", self.shard.0, self.number))
    }
}

/// The shard and number in a run's name.
pub(crate) fn parse_name(path: &Path) -> Option<(ShardId, u64)> {
    let (shard, number) = path.file_name()?.to_str()?.strip_prefix(RUN_PREFIX)?.split_once('-')?;
    Some((ShardId(shard.parse().ok()?), number.parse().ok()?))
}

/// Identifies the contents of a run's file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RunRecord {
    /// The key space to which it belongs.
    pub(crate) space: Space,
    /// The number in the file's name.
    pub(crate) number: u64,
    /// The file's length in bytes.
    pub(crate) length: u64,
    /// The combined checksum of all the file's blocks.
    pub(crate) root: u64,
    /// Number of keys, tombstones included.
    pub(crate) items: u64,
}

/// The result of a lookup without I/O.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Now {
    Found(Entry),
    Absent,
    /// A block must be read to find out.
    Unknown,
}

/// A read of a data block that is in progress. Any of its readers can drive it, and it ends with the last.
type BlockRead = WeakShared<LocalBoxFuture<'static, Result<Bytes, ReadError>>>;

/// An open file of a run. Once retired, it is deleted with its last reference.
pub(crate) struct RunFile {
    source: Source,
    record: RunRecord,
    footer: Footer,
    seed: u64,
    blocks: Blocks,
    first_key: Box<[u8]>,
    filter: FileFilter,
    predicates: Predicates,
    segments: BTreeMap<SegmentId, u64>,
    caches: Rc<RunCaches>,
    reading: RefCell<BTreeMap<u32, BlockRead>>,
    cleared: ClearedBlocks,
    opened: u32,
    retired: Cell<bool>,
    /// Whether a merge has checked this uncut file in advance. One that takes its place need not do so again.
    pub(crate) is_prechecked: Cell<bool>,
    /// True if a merge has found corruption in this run.
    damaged: Cell<bool>,
    health: FileHealth,
    sample: RefCell<Option<Sample>>,
}

impl RunFile {
    /// Reads and verifies everything except the data blocks.
    pub(crate) async fn open(
        runtime: &Runtime,
        directory: &Path,
        identity: RunIdentity,
        record: RunRecord,
        caches: &Rc<RunCaches>,
        decode_predicate: DecodePredicate,
    ) -> Result<Rc<Self>, ReadError> {
        let source = Source::open(runtime, directory, identity, &record, caches.reads.clone()).await?;
        let (footer, footer_sum) = read_footer(&source, &record).await?;
        let seed = content_seed(identity.nonce, footer.salt);
        let mut parts = Parts { root: footer.data_root, ..Parts::default() };
        let mut filter = FileFilter::new(footer.filter_seed.unwrap_or(identity.nonce));
        let span = Walk {
            class: TaskClass::Background,
            start: footer.large_start(),
            end: footer.index_end(),
            seed,
            bytes_per_second: None,
        };
        let walk = source.walk(span, |position, block| {
            parts.root = fold(parts.root, block.sum);
            if block.content.kind != footer.kind_at(position) {
                return Err("a block has the wrong type for its position");
            }
            match block.content.kind {
                BlockKind::Segments => parts.segments.extend_from_slice(block.content.payload),
                BlockKind::Index => parts.index.extend_from_slice(block.content.payload),
                BlockKind::Filter => filter
                    .add(block, footer.filter_bytes as usize, &identity, caches)
                    .ok_or("an invalid Bloom filter block")?,
                BlockKind::Large | BlockKind::Data | BlockKind::Footer => {}
            }
            Ok(())
        });
        walk.await?;
        if fold(parts.root, footer_sum) != record.root {
            return Err(source.damaged(footer.index_end(), "the run file does not match the manifest"));
        }
        let malformed = |what| source.damaged(footer.large_end(), what);
        let table = table::decode(&parts.segments).ok_or_else(|| malformed("an invalid segment table"))?;
        let predicates = Predicates::decode(table.predicates, decode_predicate)
            .ok_or_else(|| malformed("an invalid predicate tombstone"))?;
        let mut decoder = BlocksDecoder::new(parts.index, footer.format)
            .ok_or_else(|| malformed("an invalid block index"))?;
        while decoder.step(STEP_BLOCKS).ok_or_else(|| malformed("a malformed block index"))? {
            runtime.pause().await;
        }
        let blocks = decoder
            .finish(footer.data_bytes)
            .ok_or_else(|| malformed("the block index does not match the data blocks"))?;
        let opened = caches.opened.get();
        caches.opened.set(opened.wrapping_add(1));
        let caches = caches.clone();
        let (retired, damaged) = (Cell::new(false), Cell::new(false));
        Ok(Rc::new(Self {
            source,
            record,
            footer,
            seed,
            first_key: blocks.first_key().into(),
            blocks,
            filter,
            predicates,
            segments: if footer.is_copy() { BTreeMap::new() } else { table.segments },
            caches,
            opened,
            retired,
            is_prechecked: Cell::new(false),
            damaged,
            health: FileHealth::default(),
            sample: RefCell::new(None),
            reading: RefCell::default(),
            cleared: ClearedBlocks::default(),
        }))
    }

    /// Looks up a key in the filter, the block index and the block cache. No I/O.
    pub(crate) fn get_now(&self, key: &[u8]) -> Now {
        let without_item = || self.predicates.tombstone(key).map_or(Now::Absent, Now::Found);
        let Some(block) = self.locate(key) else { return without_item() };
        let Some(bytes) = self.caches.cached(self.block_key(block)) else { return Now::Unknown };
        match block::search(&bytes, key) {
            Ok(Some(entry)) => Now::Found(self.footer.resolve(entry)),
            Ok(None) => without_item(),
            // The caller's read from disk will report the corruption.
            Err(block::Malformed) => Now::Unknown,
        }
    }

    /// Looks up a key. It reads at most one data block, and a part of the filter. The future may be dropped.
    pub(crate) async fn get(self: &Rc<Self>, key: &[u8]) -> Result<Option<Entry>, ReadError> {
        Ok(self.hold(key).await?.map(|held| held.found.within(&held.block).to_entry()))
    }

    /// Like [`Self::get`], but leaves an inline value in its block.
    pub(crate) async fn hold(self: &Rc<Self>, key: &[u8]) -> Result<Option<HeldEntry>, ReadError> {
        let without_item = || self.predicates.tombstone(key).map(HeldEntry::owned);
        let Some(block) = self.locate(key) else { return Ok(without_item()) };
        if let (Verdict::Unloaded(part), Some(filtered)) =
            (self.verdict(key), self.source.identity.filtered(key))
            // A cached block answers without I/O.
            && self.caches.touch(self.block_key(block)).is_none()
            && !self.passes_after_loading(part, filtered).await
        {
            return Ok(without_item());
        }
        let bytes = self.block(block).await?;
        Ok(match block::locate(&bytes, key).map_err(|block::Malformed| self.malformed(block))? {
            None => without_item(),
            Some(Located::Other(entry)) => Some(HeldEntry::owned(self.footer.resolve(entry))),
            Some(found @ Located::Inline { .. }) => Some(HeldEntry { block: bytes, found }),
        })
    }

    /// The run's predicate tombstones. They also hide keys outside the range of its items.
    pub(crate) fn predicates(&self) -> &Predicates {
        &self.predicates
    }

    pub(crate) fn has_predicates(&self) -> bool {
        !self.predicates.is_empty()
    }

    /// False if the block index, or a resident filter of whole keys, proves that the run has no item for this key.
    /// Range repair needs an answer that stays the same while the file is open, so the cache has no part in it.
    pub(crate) fn may_hold(&self, key: &[u8]) -> bool {
        self.key_filter_in_memory().is_none_or(|filter| filter.may_hold(key))
            && self.blocks.find(key).is_some()
    }

    fn key_filter_in_memory(&self) -> Option<&Filter> {
        self.filter.resident().filter(|_| self.source.identity.uses_filter())
    }

    pub(crate) fn first_key(&self) -> &[u8] {
        &self.first_key
    }

    pub(crate) fn last_key(&self) -> &[u8] {
        self.blocks.last_key()
    }

    /// The bytes of the file that hold only keys below `key`. This is the entire file if all its keys are below `key`.
    /// No I/O.
    pub(crate) fn bytes_below(&self, key: &[u8]) -> u64 {
        if self.last_key() < key && !self.has_predicates() {
            return self.record.length;
        }
        self.blocks.find_before(key).and_then(|block| self.blocks.start(block)).unwrap_or(0)
    }

    /// Estimates how many of `count` items are in the blocks that overlap a range, assuming an even spread. No I/O.
    pub(crate) fn share_within(&self, count: u64, range: ScanRange<'_>) -> u64 {
        if self.blocks.count() == 0 || !range.overlaps(self.first_key(), self.last_key()) {
            return 0;
        }
        let first = self.blocks.find_before(range.start).unwrap_or(0);
        let last = range.end.and_then(|end| self.blocks.find_before(end)).unwrap_or(self.blocks.count() - 1);
        count.saturating_mul(u64::from(last - first + 1)) / u64::from(self.blocks.count())
    }

    /// Like [`RunFile::share_within`], without the first and the last block, which may be mostly outside the range.
    pub(crate) fn share_inside(&self, count: u64, range: ScanRange<'_>) -> u64 {
        let two_blocks = count.saturating_mul(2).div_ceil(u64::from(self.blocks.count()).max(1));
        self.share_within(count, range).saturating_sub(two_blocks)
    }

    /// The block that may hold a key; `None` if the filter or the block index rules the key out.
    pub(crate) fn locate(&self, key: &[u8]) -> Option<u32> {
        if self.verdict(key) == Verdict::Absent { None } else { self.blocks.find(key) }
    }

    fn block_key(&self, block: u32) -> BlockKey {
        BlockKey { run: self.opened, block }
    }

    /// A verified data block or part of the filter, from the cache or the disk. A block from the disk is added to the
    /// cache.
    async fn block(self: &Rc<Self>, block: u32) -> Result<Bytes, ReadError> {
        if let Some(bytes) = self.caches.cached(self.block_key(block)) {
            return Ok(bytes);
        }
        // Concurrent lookups of neighbouring keys share one read.
        let joined = self.reading.borrow().get(&block).and_then(BlockRead::upgrade);
        if let Some(read) = joined {
            // This is the block's second use, which keeps it from being evicted first.
            return read.await.inspect(|_| drop(self.caches.touch(self.block_key(block))));
        }
        let entry = ReadingEntry { run: self.clone(), block };
        let read = async move { entry.run.read_block(entry.block).await }.boxed_local().shared();
        self.reading.borrow_mut().extend(read.downgrade().map(|weak| (block, weak)));
        read.await
    }

    async fn read_block(&self, block: u32) -> Result<Bytes, ReadError> {
        if block >= self.blocks.count() {
            return self.read_filter_part(block).await;
        }
        self.check_not_lost(block)?;
        self.count_miss(block);
        if let Some(bytes) = self.read_through_window(block).await {
            return Ok(bytes);
        }
        let (position, length) = self.place(block)?;
        let bytes = self.source.read(TaskClass::Foreground, position, length).await?;
        let bytes = self.open_data(block, &bytes)?;
        self.caches.keep(self.block_key(block), bytes.clone());
        Ok(bytes)
    }

    /// Checks the bytes read for a data block, and returns a decompressed copy.
    fn open_data(&self, block: u32, bytes: &[u8]) -> Result<Bytes, ReadError> {
        let (position, length) = self.place(block)?;
        let checked = self.source.check(bytes, position, self.seed)?;
        if checked.content.kind == BlockKind::Data && checked.bytes.len() == length {
            self.caches
                .decompressor
                .borrow_mut()
                .expand(&checked)
                .map_err(|block::Malformed| self.malformed(block))
        } else {
            Err(self.source.damaged(position, "a data block does not match the block index"))
        }
    }

    fn place(&self, block: u32) -> Result<(u64, usize), ReadError> {
        // Block numbers come from the block index, so they are in range unless there is a bug.
        self.blocks.place(block).ok_or_else(|| self.malformed(block))
    }

    fn malformed(&self, block: u32) -> ReadError {
        self.source.damaged(self.blocks.start(block).unwrap_or_default(), "cannot parse the items of a block")
    }

    /// Walks the run in key order from a bound.
    fn cursor(self: &Rc<Self>, from: Bound<&[u8]>, purpose: Use) -> FileCursor {
        FileCursor::new(self, from, purpose)
    }

    /// The log bytes (regions and keys) that this run's slots point to, by segment, including slots that newer layers
    /// hide. A key counts in the segment where its region begins.
    pub(crate) fn segments(&self) -> &BTreeMap<SegmentId, u64> {
        &self.segments
    }

    /// Returns, in key order, the keys and slots whose value is large and has an extent in one of the `segments`. Reads
    /// only the part of the file that lists such keys. A plain run lists only values with several extents.
    pub(crate) async fn large_keys(
        self: &Rc<Self>,
        segments: impl RangeBounds<SegmentId>,
    ) -> Result<Vec<(Bytes, Slot)>, ReadError> {
        let mut large = Vec::new();
        let span = Walk {
            class: TaskClass::Background,
            start: self.footer.large_start(),
            end: self.footer.large_end(),
            seed: self.seed,
            bytes_per_second: None,
        };
        let walk = self.source.walk(span, |_, block| {
            let mut cursor = BlockCursor::new(Bytes::copy_from_slice(block.bytes));
            while let Some(entry) = cursor.next().map_err(|block::Malformed| "malformed items")? {
                if let Entry::Put(slot) = self.footer.resolve(entry)
                    && slot.extents().iter().any(|extent| segments.contains(&extent.segment))
                {
                    large.push((Bytes::copy_from_slice(cursor.key()), slot));
                }
            }
            Ok(())
        });
        walk.await?;
        Ok(large)
    }

    /// Memory that this run takes, without cached blocks, in bytes.
    pub(crate) fn resident_bytes(&self) -> usize {
        let filter = self.filter.resident().map_or(0, Filter::bytes);
        size_of::<Self>()
            + filter
            + self.first_key.len()
            + self.blocks.bytes()
            + self.segments.len() * 2 * size_of::<(SegmentId, u64)>()
    }

    /// What the file's length would be without compression.
    pub(crate) fn plain_length(&self) -> u64 {
        self.record.length - self.footer.data_bytes + self.footer.plain_bytes
    }

    /// Whether the run is compressed, and points to no value of at most `bytes` in the log.
    pub(crate) fn inlines_up_to(&self, bytes: usize) -> bool {
        self.footer.shortest_in_log > bytes as u64
    }

    /// How many of the items are tombstones.
    pub(crate) fn tombstones(&self) -> u64 {
        self.footer.tombstones
    }

    pub(crate) fn record(&self) -> &RunRecord {
        &self.record
    }

    /// Marks this run as corrupt if the corruption that a merge found is in its file.
    pub(crate) fn mark_corrupt(&self, damage: &Corruption) {
        self.damaged.set(self.damaged.get() || damage.file == self.source.path);
    }

    /// Clears the corruption mark after a successful verification. Returns true if the mark was set.
    pub(crate) fn mark_intact(&self) -> bool {
        self.damaged.replace(false)
    }

    /// Whether a merge cannot read this run.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.damaged.get() || self.has_bad_blocks()
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.retired.get()
    }

    /// Marks the run as replaced in the manifest. Its file is deleted with its last reference.
    pub(crate) fn retire(&self) {
        if !self.retired.replace(true) {
            self.caches.retired_bytes.update(|bytes| bytes + self.record.length);
        }
    }
}

/// Removes a block from [`RunFile::reading`] when its read ends or is dropped.
struct ReadingEntry {
    run: Rc<RunFile>,
    block: u32,
}

impl Drop for ReadingEntry {
    fn drop(&mut self) {
        self.run.reading.borrow_mut().remove(&self.block);
    }
}

impl Drop for RunFile {
    fn drop(&mut self) {
        if !self.retired.get() {
            return;
        }
        self.caches.retired_bytes.update(|bytes| bytes - self.record.length);
        let (runtime, path) = (self.source.runtime.clone(), self.source.path.clone());
        self.source.runtime.spawn(TaskClass::Background, "run removal", async move {
            // If this fails, recovery deletes the file.
            if let Err(error) = runtime.remove_file(&path).await {
                tracing::warn!(path = %path.display(), %error, "cannot delete an old run file for now");
            }
        });
    }
}

/// Deletes a run that could not be written, published or read. If that fails, recovery deletes it.
pub(crate) async fn remove_failed(runtime: &Runtime, directory: &Path, identity: &RunIdentity) {
    let path = identity.path(directory);
    match runtime.remove_file(&path).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "cannot delete an unused run file for now");
        }
        Ok(()) | Err(_) => {}
    }
}

/// The metadata that opening a run reads from the blocks after the data.
#[derive(Default)]
struct Parts {
    root: u64,
    segments: Vec<u8>,
    index: Vec<u8>,
}

async fn read_footer(source: &Source, record: &RunRecord) -> Result<(Footer, u64), ReadError> {
    let unit = BLOCK_SIZE as u64;
    let position = record.length.checked_sub(unit).filter(|position| position.is_multiple_of(unit));
    let position =
        position.ok_or_else(|| source.damaged(0, "the manifest records an invalid length for the run"))?;
    let bytes = source.read(TaskClass::Background, position, BLOCK_SIZE).await?;
    let block = source.check(&bytes, position, source.identity.nonce)?;
    let footer = Footer::decode(block.content.payload, record.length)
        .filter(|footer| block.content.kind == BlockKind::Footer && footer.items == record.items);
    let footer =
        footer.ok_or_else(|| source.damaged(position, "the run file does not match the manifest"))?;
    Ok((footer, block.sum))
}

/// Adds the bytes of an item's key and region to the per-segment totals.
fn count_segments(segments: &mut BTreeMap<SegmentId, u64>, key: &[u8], slot: SlotRef<'_>) {
    let mut key_bytes = key.len() as u64;
    for extent in slot.extents() {
        *segments.entry(extent.segment).or_default() +=
            u64::from(extent.length) + std::mem::take(&mut key_bytes);
    }
}
