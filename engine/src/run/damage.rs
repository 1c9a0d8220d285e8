//! Finds and remembers the bad blocks of a run's file, for [`crate::range_repair`]. The marks are only in memory.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use krita_runtime::{BLOCK_SIZE, CollectTree as _, TaskClass};

use super::filter::Filter;
use super::{RunFile, read_footer};
use crate::error::{Corruption, ReadError};
use crate::range::KeyRange;
use crate::types::Index;

/// How many blocks are checked with one read.
const CHECKED_BLOCKS: usize = 32;

/// A larger filter is not sent to a peer. Its file has so many keys that a block's range is narrow.
const SENT_FILTER_BYTES_MAX: usize = 128 << 10;

/// What is known about the condition of one file.
#[derive(Default)]
pub(super) struct FileHealth {
    /// See [`RunFile::since`].
    since: Cell<Option<Index>>,
    /// Some bytes of the file are bad, though perhaps none that a slice needs.
    is_flawed: Cell<bool>,
    bad: RefCell<BTreeMap<u32, Corruption>>,
    /// The bad blocks of which no replica has a copy.
    lost: RefCell<BTreeSet<u32>>,
}

/// Decodes the result of [`RunFile::key_filter`]; `None` if it is malformed.
pub(crate) fn decode_key_filter(encoded: &[u8]) -> Option<impl Fn(&[u8]) -> bool + use<>> {
    let (seed, lines) = if encoded.is_empty() { (&[0; 8], encoded) } else { encoded.split_first_chunk()? };
    let mut filter = Filter::empty(u64::from_le_bytes(*seed), lines.len());
    filter.decode(lines)?;
    Some(move |key: &[u8]| filter.may_hold(key))
}

impl RunFile {
    /// A log index after which every change of a key that this file [may hold](Self::may_hold) is in a newer layer.
    /// `None` until the file is published.
    pub(crate) fn since(&self) -> Option<Index> {
        self.health.since.get()
    }

    pub(crate) fn set_since(&self, index: Index) {
        self.health.since.set(Some(index));
    }

    /// Takes [`Self::since`] from the manifest. Without its filter, the file may hold keys whose tombstones were
    /// dropped because of that filter, so the recorded index does not apply.
    pub(super) fn restore_since(&self, recorded: Option<Index>) {
        self.health.since.set(
            recorded.filter(|_| self.filter.resident().is_some() || !self.source.identity.uses_filter()),
        );
    }

    /// A filter that accepts all keys that the file may hold. It is empty if it accepts every key.
    pub(crate) fn key_filter(&self) -> Bytes {
        let filter = self.key_filter_in_memory().filter(|filter| filter.bytes() <= SENT_FILTER_BYTES_MAX);
        let seed = self.footer.filter_seed.unwrap_or(self.source.identity.nonce).to_le_bytes();
        filter.map_or(Bytes::new(), |filter| [&seed[..], &filter.encode(0..filter.lines())].concat().into())
    }

    /// Whether the file has bad bytes, so that it must be rewritten and cannot be copied.
    pub(crate) fn is_flawed(&self) -> bool {
        self.health.is_flawed.get()
    }

    pub(crate) fn mark_flawed(&self) {
        self.health.is_flawed.set(true);
    }

    pub(crate) fn has_bad_blocks(&self) -> bool {
        !self.health.bad.borrow().is_empty()
    }

    pub(super) fn is_bad(&self, block: u32) -> bool {
        self.health.bad.borrow().contains_key(&block)
    }

    /// Whether a known bad block explains a failed read.
    pub(crate) fn explains(&self, failed: &Corruption) -> bool {
        let end = failed.offset + u64::from(failed.unreadable_bytes.unwrap_or(1));
        let bad = self.health.bad.borrow();
        let mut places = bad.keys().filter_map(|block| self.blocks.place(*block));
        places.any(|(start, length)| start < end && failed.offset < start + length as u64)
    }

    /// Reads the first bytes of the file, without verifying them.
    pub(crate) async fn read_head(&self) -> Result<Bytes, ReadError> {
        self.source.read(TaskClass::Foreground, 0, BLOCK_SIZE).await
    }

    /// Whether the device reads neither end of the file, which suggests an outage and not a bad sector.
    pub(crate) async fn is_unreachable(&self) -> bool {
        matches!(self.read_head().await, Err(ReadError::Io { .. }))
            && matches!(read_footer(&self.source, &self.record).await, Err(ReadError::Io { .. }))
    }

    /// Reads the blocks of a key range from disk, and marks exactly the bad ones.
    pub(crate) async fn check_blocks(&self, keys: &KeyRange) -> Result<(), ReadError> {
        let blocks: Vec<u32> = self.blocks_of(keys).collect();
        for group in blocks.chunks(CHECKED_BLOCKS) {
            let is_intact = self.read_blocks(group).await.is_ok();
            for &block in group {
                match if is_intact { Ok(()) } else { self.read_blocks(&[block]).await } {
                    Ok(()) => drop(self.health.bad.borrow_mut().remove(&block)),
                    Err(error) => {
                        self.health.bad.borrow_mut().insert(block, error.into_corruption()?);
                        self.mark_flawed();
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether the first block of a key range is intact on disk.
    pub(crate) async fn can_read_start(&self, keys: &KeyRange) -> bool {
        self.read_blocks(&[self.blocks_of(keys).start]).await.is_ok()
    }

    /// The parts of the `live` ranges that are in bad blocks. Forgets the bad blocks outside of them.
    pub(crate) fn bad_ranges(&self, live: &[KeyRange]) -> Vec<(KeyRange, Corruption)> {
        let mut bad = self.health.bad.borrow_mut();
        let spans: Vec<_> = live.iter().map(|keys| self.blocks_of(keys)).collect();
        bad.retain(|block, _| spans.iter().any(|span| span.contains(block)));
        let blocks: Vec<u32> = bad.keys().copied().collect();
        let mut ranges = Vec::new();
        for adjacent in blocks.chunk_by(|one, next| one + 1 == *next) {
            let first = adjacent[0];
            // Cursors also read the first and the last block for keys beyond the file's own.
            let keys = KeyRange {
                start: self.blocks.separator(first).filter(|_| first > 0).unwrap_or_default().into(),
                end: self.blocks.separator(first + adjacent.len() as u32).map(Bytes::from),
            };
            ranges.extend(
                live.iter().filter_map(|live| Some((live.intersection(&keys)?, bad[&first].clone()))),
            );
        }
        ranges
    }

    /// Makes reads of the bad blocks in exactly these ranges fail with [`ReadError::Lost`].
    pub(crate) fn set_lost<'a>(&self, ranges: impl Iterator<Item = &'a KeyRange>) {
        self.health.lost.replace(ranges.flat_map(|keys| self.blocks_of(keys)).collect_tree());
    }

    /// Whether a lookup of the key needs a known bad block.
    pub(crate) fn needs_bad_block(&self, key: &[u8]) -> bool {
        self.locate(key).is_some_and(|block| self.is_bad(block))
    }

    /// Whether a lookup of the key needs a lost block.
    pub(crate) fn has_lost(&self, key: &[u8]) -> bool {
        self.locate(key).is_some_and(|block| self.check_not_lost(block).is_err())
    }

    /// Spares a bad sector further reads, each of which can take seconds.
    pub(super) fn check_not_lost(&self, block: u32) -> Result<(), ReadError> {
        match self.health.bad.borrow().get(&block) {
            Some(cause) if self.health.lost.borrow().contains(&block) => Err(ReadError::Lost(cause.clone())),
            Some(_) | None => Ok(()),
        }
    }

    fn blocks_of(&self, keys: &KeyRange) -> Range<u32> {
        let end = keys.end.as_ref().map_or(self.blocks.count(), |end| self.blocks.count_below(end));
        self.blocks.find_before(&keys.start).unwrap_or(0)..end
    }

    /// Verifies adjacent blocks with one read.
    async fn read_blocks(&self, blocks: &[u32]) -> Result<(), ReadError> {
        let places = blocks.iter().map(|block| self.place(*block)).collect::<Result<Vec<_>, _>>()?;
        let length = places.iter().map(|(_, length)| length).sum();
        let mut bytes = self.source.read(TaskClass::Foreground, places[0].0, length).await?;
        blocks
            .iter()
            .zip(places)
            .try_for_each(|(block, (_, length))| self.open_data(*block, &bytes.split_to(length)).map(drop))
    }
}
