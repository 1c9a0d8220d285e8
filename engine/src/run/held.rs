//! Blocks that lookups hold, so that they can lend their entries.

use bytes::Bytes;

use super::block::{self, Located};
use super::{Entry, RunFile};
use crate::borrowed::{EntryRef, SlotRef};
use crate::scan::NotCached;

/// A key's entry. It holds the block of its inline value, which the cache may evict meanwhile.
pub struct HeldEntry {
    pub(super) block: Bytes,
    pub(super) found: Located,
}

impl HeldEntry {
    pub(crate) fn owned(entry: Entry) -> Self {
        Self { block: Bytes::new(), found: Located::Other(entry) }
    }

    /// The key's slot; `None` if it was deleted.
    pub fn slot(&self) -> Option<SlotRef<'_>> {
        self.found.within(&self.block).slot()
    }
}

/// The block of a run in which a [`crate::Finder`] has last looked for a key.
#[derive(Default)]
pub(crate) struct HeldBlock<'a> {
    /// The file, the block's number in it, and its bytes.
    block: Option<(&'a RunFile, u32, Bytes)>,
    found: Option<Located>,
}

impl<'a> HeldBlock<'a> {
    /// Like [`RunFile::get_now`], but lends the entry.
    pub(crate) fn find(&mut self, file: &'a RunFile, key: &[u8]) -> Result<Option<EntryRef<'_>>, NotCached> {
        let is_held = |(held, number, _): &(&RunFile, u32, Bytes)| {
            std::ptr::eq(*held, file) && file.blocks.is_within(*number, key)
        };
        let mut is_possible = self.block.as_ref().is_some_and(is_held);
        if !is_possible && let Some(number) = file.locate(key) {
            self.block = Some((file, number, file.caches.cached(file.block_key(number)).ok_or(NotCached)?));
            is_possible = true;
        }
        let bytes = self.block.as_ref().filter(|_| is_possible).map(|(_, _, bytes)| &bytes[..]);
        // The caller's read from disk will report a malformed block.
        let found = bytes.map_or(Ok(None), |bytes| block::locate(bytes, key)).map_err(|_| NotCached)?;
        self.found = found.or_else(|| file.predicates.tombstone(key).map(Located::Other));
        Ok(self.found.as_ref().map(|found| file.footer.resolve_ref(found.within(bytes.unwrap_or_default()))))
    }
}
