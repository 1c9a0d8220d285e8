//! Finds the *cleared* blocks of a run, all of whose keys have been deleted. A merge drops them without reading them.
//!
//! A delete has just read its key's block, so it counts that key there. A block is cleared once the tombstones of all
//! its keys are durable. Lookups and scans ignore these marks, and a restart forgets them.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::{Now, RunFile, block, envelope};

/// Skipping fewer blocks saves less than the additional read costs.
const SKIPPED_MIN: u32 = 4;

/// For each block in which one memtable hides items, the number of its other items. The key is the run's ID in the
/// cache, and the block's number.
#[derive(Default)]
pub(crate) struct DeletedItems(RefCell<BTreeMap<(u32, u32), u32>>);

/// The cleared blocks of a run, as a map from the first of each span to its exclusive end.
#[derive(Default)]
pub(super) struct ClearedBlocks(RefCell<BTreeMap<u32, u32>>);

impl ClearedBlocks {
    /// The end of the span that `block` is in, or else `block`.
    pub(super) fn skip(&self, block: u32) -> u32 {
        self.0.borrow().range(..=block).next_back().map_or(block, |(_, end)| block.max(*end))
    }
}

impl RunFile {
    /// Like [`RunFile::get_now`], but also counts the key's item as deleted. The caller writes a tombstone into the
    /// memtable that owns `deleted`. That memtable must not have the key yet, so that no item counts twice.
    pub(crate) fn get_to_delete(&self, key: &[u8], deleted: &DeletedItems) -> Now {
        let Some(number) = self.locate(key) else { return Now::Absent };
        let Some(bytes) = self.caches.touch(self.block_key(number)) else { return Now::Unknown };
        match (block::search(&bytes, key), envelope::reopen(&bytes)) {
            (Ok(Some(entry)), Some((items, _))) => {
                let mut deleted = deleted.0.borrow_mut();
                let left = deleted.entry((self.opened, number)).or_insert(items);
                // A malformed count clears nothing.
                *left = left.wrapping_sub(1);
                Now::Found(self.footer.resolve(entry))
            }
            (Ok(None), _) => Now::Absent,
            (Ok(Some(_)) | Err(block::Malformed), _) => Now::Unknown,
        }
    }

    /// Marks the blocks that a memtable hides entirely. Its run must be durable: until then, recovery and Raft
    /// snapshots need the deleted items.
    pub(crate) fn clear_blocks(&self, deleted: &DeletedItems) {
        let deleted = deleted.0.borrow();
        let own = deleted.range((self.opened, 0)..=(self.opened, u32::MAX));
        let blocks: Vec<u32> = own.filter(|(_, left)| **left == 0).map(|((_, block), _)| *block).collect();
        let spans =
            blocks.chunk_by(|one, next| one + 1 == *next).map(|span| (span[0], span[0] + span.len() as u32));
        self.cleared.0.borrow_mut().extend(spans.filter(|(first, end)| end - first >= SKIPPED_MIN));
    }
}
