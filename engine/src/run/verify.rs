//! Verifies an entire run against the manifest's record, for scrubbing.

use std::collections::BTreeMap;
use std::rc::Rc;

use krita_runtime::TaskClass;

use super::block::{BlockCursor, Malformed};
use super::envelope::{BlockKind, Checked, fold};
use super::file_filter::Verdict;
use super::source::Walk;
use super::{Entry, RunFile, count_segments, read_footer};
use crate::error::ReadError;
use crate::types::{SegmentId, SlotContent, value_checksum};

/// The totals counted while verifying the data blocks.
struct Sums {
    root: u64,
    blocks: u32,
    items: u64,
    tombstones: u64,
    segments: BTreeMap<SegmentId, u64>,
    last_key: Option<Vec<u8>>,
}

impl RunFile {
    /// Fails if the file was deleted or replaced since it was opened. The future may be dropped.
    pub(crate) async fn verify_name(&self) -> Result<(), ReadError> {
        match self.source.is_unlinked().await {
            true => Err(self.source.damaged(0, "the file of a run in use was deleted or replaced")),
            false => Ok(()),
        }
    }

    /// Verifies the entire file in the background, at no more than `bytes_per_second`. The future may be dropped.
    pub(crate) async fn verify(self: &Rc<Self>, bytes_per_second: Option<u64>) -> Result<(), ReadError> {
        let (footer, footer_sum) = read_footer(&self.source, &self.record).await?;
        let end = footer.index_end();
        if footer != self.footer {
            return Err(self.source.damaged(end, "the footer has changed since the run was opened"));
        }
        let mut sums = Sums {
            root: self.source.identity.nonce,
            blocks: 0,
            items: 0,
            tombstones: 0,
            segments: BTreeMap::new(),
            last_key: None,
        };
        let (class, seed) = (TaskClass::Background, self.seed);
        let span = Walk { class, start: 0, end: footer.data_bytes, seed, bytes_per_second };
        let walk = self.source.walk(span, |position, block| self.verify_block(&mut sums, position, block));
        walk.await?;
        let right = sums.root == footer.data_root
            && (sums.items, sums.tombstones) == (footer.items, footer.tombstones)
            && (footer.is_copy() || sums.segments == self.segments);
        if !right {
            return Err(self.source.damaged(0, "the data does not match the footer"));
        }
        let mut root = sums.root;
        let span = Walk { class, start: footer.data_bytes, end, seed, bytes_per_second };
        let walk = self.source.walk(span, |_, block| {
            root = fold(root, block.sum);
            Ok(())
        });
        walk.await?;
        if fold(root, footer_sum) == self.record.root {
            Ok(())
        } else {
            Err(self.source.damaged(end, "the run file does not match the manifest"))
        }
    }

    fn verify_block(&self, sums: &mut Sums, position: u64, block: &Checked<'_>) -> Result<(), &'static str> {
        sums.root = fold(sums.root, block.sum);
        let place = self.blocks.place(sums.blocks);
        if block.content.kind != BlockKind::Data || place != Some((position, block.bytes.len())) {
            return Err("a data block does not match the block index");
        }
        let plain = self.caches.decompressor.borrow_mut().expand(block);
        let mut cursor = BlockCursor::new(plain.map_err(|Malformed| "cannot decompress a block")?);
        // Keys and separators both ascend, so if the index finds a block's first and last key, it finds all of them.
        let number = sums.blocks;
        let items_before = sums.items;
        let check_indexed = |key: &[u8]| {
            if self.blocks.find(key) == Some(number) {
                Ok(())
            } else {
                Err("a key is missing from the block index")
            }
        };
        while let Some(entry) = cursor.next().map_err(|Malformed| "cannot parse the items of a block")? {
            let key = cursor.key();
            if sums.last_key.as_deref().is_some_and(|last| last >= key) {
                return Err("keys are not in ascending order");
            }
            if sums.items == items_before {
                check_indexed(key)?;
            }
            if self.verdict(key) == Verdict::Absent {
                return Err("a key is missing from the Bloom filter");
            }
            let last = sums.last_key.get_or_insert_default();
            last.clear();
            last.extend_from_slice(key);
            sums.items += 1;
            match &entry {
                Entry::Tombstone(_) => sums.tombstones += 1,
                Entry::Put(slot) => {
                    if let SlotContent::Inline(value) = &slot.content
                        && value_checksum(key, value) != slot.checksum
                    {
                        return Err("a value does not match its checksum");
                    }
                    count_segments(&mut sums.segments, key, slot.borrowed());
                }
            }
        }
        if let Some(last) = sums.last_key.as_deref().filter(|_| sums.items > items_before) {
            check_indexed(last)?;
        }
        sums.blocks += 1;
        Ok(())
    }
}
