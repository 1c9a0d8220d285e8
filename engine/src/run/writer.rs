//! Writes a run: data blocks as they fill up, then everything that is known only at the end.
//!
//! Nothing refers to the file until the manifest does, so a crash leaves only an orphan.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use krita_runtime::{BLOCK_SIZE, File, OpenOptions, Runtime};

use super::block::{BlockBuilder, Built};
use super::blocks::BlocksBuilder;
use super::codec::Compressor;
use super::envelope::{BlockKind, Codec, Envelope, PART_BYTES, RUN_HEADER_BYTES, content_seed, fold, seal};
use super::file_filter::HAS_PREFIXES;
use super::filter::{Filter, LINE_BYTES};
use super::footer::Footer;
use super::{RunFormat, RunIdentity, RunRecord, count_segments, table};
use crate::borrowed::EntryRef;
use crate::format::{COMPRESSED_VERSION, FORMAT_VERSION};
use crate::predicate::Predicates;
use crate::types::{SPACE_KEY_BYTES_MAX, SegmentId, SlotContent};

/// A file with a filter is also cut at this many items, which bounds the memory for their hashes.
pub(crate) const FILE_ITEMS_MAX: u64 = 1 << 20;
/// How many hashes are added to a filter between two pauses.
const SLICE_HASHES: usize = 4096;
/// Finished blocks are buffered up to this many bytes before they are written.
const WRITE_BYTES: usize = 256 << 10;
/// How many bytes are compressed between two pauses.
const SLICE_BYTES: u64 = 64 << 10;
/// Lines of the filter in one block. The block is one page, because a lookup may read it alone.
const FILTER_PART_LINES: usize = (BLOCK_SIZE - RUN_HEADER_BYTES) / LINE_BYTES;

/// Writes one run from items in strictly ascending order of keys. Its futures must not be dropped before they end.
pub(crate) struct RunWriter {
    runtime: Runtime,
    directory: PathBuf,
    identity: RunIdentity,
    file: File,
    seed: u64,
    /// Bytes written so far; `collected` comes after them.
    written: u64,
    collected: Vec<u8>,
    root: u64,
    footer: Footer,
    block: BlockBuilder,
    /// `None` for a plain run.
    compressor: Option<Compressor>,
    /// The footer's `plain_bytes` at the last pause.
    paused_at: u64,
    /// The last key of the last closed block.
    before: Option<Vec<u8>>,
    blocks: BlocksBuilder,
    filter: Filter,
    /// The hashes of the keys or of their prefixes, if the filter is built at the end.
    hashes: Option<Vec<u64>>,
    /// The size of the data blocks at which the file is full.
    bytes_max: u64,
    segments: BTreeMap<SegmentId, u64>,
    large: BlockBuilder,
    large_closed: Vec<Built>,
    predicates: Predicates,
}

impl RunWriter {
    /// Creates the run's file. `items_expected` sizes the filter, and should be at least the number of items. With more
    /// items, the false positive rate rises; with fewer, the filter is folded at the end.
    pub(crate) async fn create(
        runtime: &Runtime,
        directory: &Path,
        identity: RunIdentity,
        format: RunFormat,
        items_expected: u64,
    ) -> io::Result<Self> {
        let path = identity.path(directory);
        // A failed attempt may have left a longer file.
        match runtime.remove_file(&path).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let options = OpenOptions { write: true, create: true, durable_writes: false };
        let file = runtime.open(&path, options).await?;
        let salt = runtime.random_u64();
        let items_expected = identity.filter_items(items_expected);
        Ok(Self {
            runtime: runtime.clone(),
            directory: directory.to_owned(),
            identity,
            file,
            seed: content_seed(identity.nonce, salt),
            written: 0,
            collected: Vec::new(),
            root: identity.nonce,
            footer: Footer {
                salt,
                data_root: identity.nonce,
                format,
                shortest_in_log: u64::MAX,
                ..Footer::default()
            },
            compressor: (format == RunFormat::Compressed).then(Compressor::new).transpose()?,
            paused_at: 0,
            block: BlockBuilder::default(),
            before: None,
            blocks: BlocksBuilder::default(),
            filter: Filter::new(identity.nonce, items_expected),
            hashes: None,
            bytes_max: u64::MAX,
            segments: BTreeMap::new(),
            large: BlockBuilder::default(),
            large_closed: Vec::new(),
            predicates: Predicates::default(),
        })
    }

    /// Creates a compressed file that the caller finishes once it [is full](Self::is_full). The number of its items is
    /// unknown until then.
    pub(crate) async fn create_cut(
        runtime: &Runtime,
        directory: &Path,
        identity: RunIdentity,
        bytes_max: u64,
    ) -> io::Result<Self> {
        let writer = Self::create(runtime, directory, identity, RunFormat::Compressed, 0).await?;
        let has_filter =
            identity.uses_filter() || (identity.prefix_of.is_some() && !identity.space.is_queue());
        Ok(Self { hashes: has_filter.then(Vec::new), bytes_max, ..writer })
    }

    /// Whether the next item belongs into a new file.
    pub(crate) fn is_full(&self) -> bool {
        self.written + self.collected.len() as u64 >= self.bytes_max
            || self.hashes.as_ref().is_some_and(|hashes| hashes.len() as u64 >= FILE_ITEMS_MAX)
    }

    /// Gives the run these predicate tombstones.
    pub(crate) fn with_predicates(self, predicates: Predicates) -> Self {
        assert_eq!(self.footer.format, RunFormat::Compressed, "older releases must not open the log");
        Self { predicates, ..self }
    }

    /// Appends an item. It writes to disk only when the buffer is full.
    pub(crate) async fn add(&mut self, key: &[u8], entry: EntryRef<'_>) -> io::Result<()> {
        assert!(key.len() <= SPACE_KEY_BYTES_MAX, "request validation bounds a key's length");
        assert!(self.footer.items == 0 || self.last_key() < key, "a run's keys ascend");
        if !self.block.add(key, entry) {
            self.close_data();
            assert!(self.block.add(key, entry), "an empty block takes any item");
        }
        match &mut self.hashes {
            Some(hashes) => hashes.extend(self.identity.filtered(key).map(|part| self.filter.hash(part))),
            None => self.filter.add(key),
        }
        self.footer.items += 1;
        match entry {
            EntryRef::Tombstone(_) => self.footer.tombstones += 1,
            EntryRef::Put(slot) => {
                count_segments(&mut self.segments, key, slot);
                if !slot.extents().is_empty() {
                    self.footer.shortest_in_log = self.footer.shortest_in_log.min(slot.value_length());
                }
                if slot.extents().len() > 1
                    || (self.compressor.is_some() && SlotContent::is_large(slot.extents()))
                {
                    self.add_large(key, entry);
                }
            }
        }
        if self.collected.len() >= WRITE_BYTES {
            self.flush().await?;
        } else if self.compressor.is_some() && self.footer.plain_bytes >= self.paused_at + SLICE_BYTES {
            self.paused_at = self.footer.plain_bytes;
            self.runtime.pause().await;
        }
        Ok(())
    }

    fn add_large(&mut self, key: &[u8], entry: EntryRef<'_>) {
        if !self.large.add(key, entry) {
            self.large_closed.push(self.large.take());
            assert!(self.large.add(key, entry), "an empty block takes any item");
        }
    }

    /// The key added last, or empty if there is none.
    fn last_key(&self) -> &[u8] {
        self.block.last_key()
    }

    fn close_data(&mut self) {
        if self.block.is_empty() {
            return;
        }
        let block = self.block.take();
        let plain = block.envelope(BlockKind::Data);
        let frame = self.compressor.as_mut().and_then(|compressor| compressor.compress(plain.payload));
        let (codec, payload) = frame.as_deref().map_or((Codec::None, plain.payload), |it| (Codec::Zstd, it));
        let bytes =
            self.seal(Envelope { codec, payload, version: plain.version.max(self.version()), ..plain });
        self.footer.plain_bytes += (bytes + plain.payload.len() - payload.len()) as u64;
        // Neighbouring blocks compress alike, and a wide block that does not compress only makes lookups read more.
        self.block.is_wide = frame.is_some();
        let units = bytes as u64 / self.footer.format.unit_bytes();
        self.blocks.add(self.before.as_deref(), self.block.first_key(), units);
        let before = self.before.get_or_insert_default();
        before.clear();
        before.extend_from_slice(self.block.last_key());
    }

    /// The lowest format version of the data blocks and the footer.
    fn version(&self) -> u16 {
        match self.footer.format {
            RunFormat::Plain => FORMAT_VERSION,
            RunFormat::Compressed => COMPRESSED_VERSION,
        }
    }

    /// Appends a block and returns its length in the file.
    fn seal(&mut self, content: Envelope<'_>) -> usize {
        let seed = match content.kind {
            BlockKind::Footer => self.identity.nonce,
            BlockKind::Data
            | BlockKind::Large
            | BlockKind::Segments
            | BlockKind::Filter
            | BlockKind::Index => self.seed,
        };
        let before = self.collected.len();
        let sum = seal(&mut self.collected, self.written, &self.identity, seed, &content);
        self.root = fold(self.root, sum);
        self.collected.len() - before
    }

    /// Writes the complete pages of the buffer.
    async fn flush(&mut self) -> io::Result<()> {
        let length = self.collected.len() / BLOCK_SIZE * BLOCK_SIZE;
        if length == 0 {
            return Ok(());
        }
        let mut buffer = self.file.buffer(length);
        buffer.copy_from_slice(&self.collected[..length]);
        let position = self.written;
        self.written += length as u64;
        self.collected.drain(..length);
        self.file.write_at(buffer, position).await
    }

    /// Writes a part that is always read in full, and returns its length in the file.
    async fn part(&mut self, kind: BlockKind, bytes: &[u8]) -> io::Result<u64> {
        let mut length = 0;
        for part in bytes.chunks(PART_BYTES) {
            length += self.seal(Envelope::part(kind, part)) as u64;
            self.flush_full().await?;
        }
        Ok(length)
    }

    async fn flush_full(&mut self) -> io::Result<()> {
        if self.collected.len() >= WRITE_BYTES {
            self.flush().await?;
            self.runtime.pause().await;
        }
        Ok(())
    }

    /// Writes the remaining blocks and the footer. The file and its directory entry are durable on return.
    pub(crate) async fn finish(mut self) -> io::Result<RunRecord> {
        self.close_data();
        self.footer.data_root = self.root;
        self.footer.data_bytes = self.written + self.collected.len() as u64;
        self.runtime.pause().await;
        self.finish_large().await?;
        let segments = table::encode(&self.segments, &self.predicates);
        self.footer.segments_bytes = self.part(BlockKind::Segments, &segments).await?;
        self.finish_filter().await?;
        let index = self.blocks.encode(self.last_key());
        self.footer.index_bytes = self.part(BlockKind::Index, &index).await?;
        self.write_footer().await
    }

    /// Appends a block of another run, which has it at the same position. Do not mix this with [`Self::add`].
    pub(super) async fn copy_block(&mut self, content: Envelope<'_>) -> io::Result<()> {
        let is_data = content.kind == BlockKind::Data;
        self.seal(content);
        if is_data {
            self.footer.data_root = self.root;
        }
        self.flush_full().await
    }

    /// Like [`Self::finish`], after all blocks but the footer have been copied.
    pub(super) async fn finish_copy(mut self, original: Footer) -> io::Result<RunRecord> {
        self.footer = Footer { salt: self.footer.salt, data_root: self.footer.data_root, ..original };
        self.write_footer().await
    }

    async fn write_footer(mut self) -> io::Result<RunRecord> {
        let footer = self.footer.encode();
        let bytes =
            self.seal(Envelope { version: self.version(), ..Envelope::part(BlockKind::Footer, &footer) });
        assert_eq!(bytes, BLOCK_SIZE, "the footer is the last page");
        self.flush().await?;
        self.file.sync_data().await?;
        self.runtime.sync_directory(&self.directory).await?;
        let (number, items) = (self.identity.number, self.footer.items);
        Ok(RunRecord { space: self.identity.space, number, length: self.written, root: self.root, items })
    }

    async fn finish_large(&mut self) -> io::Result<()> {
        if !self.large.is_empty() {
            self.large_closed.push(self.large.take());
        }
        for block in std::mem::take(&mut self.large_closed) {
            self.footer.large_bytes += self.seal(block.envelope(BlockKind::Large)) as u64;
            self.flush_full().await?;
        }
        Ok(())
    }

    async fn finish_filter(&mut self) -> io::Result<()> {
        let (mut items, mut count) = (self.footer.items, 0);
        if let Some(hashes) = self.hashes.take() {
            (items, count) =
                (hashes.len() as u64, if self.identity.uses_filter() { 0 } else { HAS_PREFIXES });
            self.filter = Filter::new(self.identity.nonce, items);
            for hashes in hashes.chunks(SLICE_HASHES) {
                hashes.iter().for_each(|hash| self.filter.add_hash(*hash));
                self.runtime.pause().await;
            }
        }
        self.filter.shrink(items);
        let lines = if self.footer.items == 0 { 0 } else { self.filter.lines() };
        for start in (0..lines).step_by(FILTER_PART_LINES) {
            let part = self.filter.encode(start..lines.min(start + FILTER_PART_LINES));
            self.footer.filter_bytes +=
                self.seal(Envelope { count, ..Envelope::part(BlockKind::Filter, &part) }) as u64;
            self.flush_full().await?;
        }
        Ok(())
    }
}
