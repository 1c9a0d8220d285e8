//! Reads a pinned view without copying: a [`Scan`] lends the items of a range, and a [`Finder`] those of single keys.

use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;

use crate::borrowed::SlotRef;
use crate::error::ReadError;
use crate::index::{IndexView, MergeCursor, PAGE_TOMBSTONES_MAX, Skipped};
use crate::inner::Inner;
use crate::range::{Direction, KeyRange, ScanRange};
use crate::run::{Entry, HeldBlock};
use crate::types::{ShardId, Space};

/// Lends the items of a range in its direction. Drop it after an error or a canceled call.
pub struct Scan<'a> {
    inner: &'a Inner,
    shard: ShardId,
    space: Space,
    /// A cursor and its view; `None` if the range is empty.
    cursor: Option<(MergeCursor, &'a IndexView)>,
    range: KeyRange,
    direction: Direction,
    skipped: Skipped,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(
        inner: &'a Inner,
        (shard, space): (ShardId, Space),
        range: ScanRange<'_>,
        cursor: Option<(MergeCursor, &'a IndexView)>,
    ) -> Self {
        let (direction, skipped) = (range.direction, Skipped::default());
        Self { inner, shard, space, cursor, range: range.into(), direction, skipped }
    }

    /// The next key and its slot; `None` at the end of the range. One in a few thousand deleted keys is returned too,
    /// without a slot, so that the caller can bound its work.
    pub async fn next(&mut self) -> Result<Option<(&[u8], Option<SlotRef<'_>>)>, ReadError> {
        Ok(self.visit(|_, _| ControlFlow::Break(())).await?.map(|()| self.current()))
    }

    /// Passes each item that [`Self::next`] would return to `visit`, until that breaks. Returns `None` at the end of
    /// the range. This is faster, because no future is created or polled for an item in memory.
    pub async fn visit<T>(
        &mut self,
        mut visit: impl FnMut(&[u8], Option<SlotRef<'_>>) -> ControlFlow<T>,
    ) -> Result<Option<T>, ReadError> {
        let Some((cursor, view)) = &mut self.cursor else { return Ok(None) };
        let range = ScanRange { direction: self.direction, ..self.range.forward() };
        loop {
            let has_item = match cursor.advance_now() {
                Some(has_item) => has_item,
                None => {
                    cursor.advance().await.inspect_err(|error| self.inner.report_index(self.shard, error))?
                }
            };
            if !has_item || range.is_passed_at(cursor.key()) {
                return Ok(None);
            }
            let slot = view.entry_at(cursor).slot();
            if slot.is_none() {
                self.skipped.count(cursor);
                if !self.skipped.total().is_multiple_of(PAGE_TOMBSTONES_MAX) {
                    continue;
                }
            }
            if let ControlFlow::Break(result) = visit(cursor.key(), slot) {
                return Ok(Some(result));
            }
        }
    }

    /// The item at which the last [`Self::visit`] broke.
    ///
    /// # Panics
    /// May panic if that call has not returned an item.
    pub fn current(&self) -> (&[u8], Option<SlotRef<'_>>) {
        let (cursor, _) = self.cursor.as_ref().expect("the scan is at an item");
        (cursor.key(), cursor.entry().slot())
    }

    /// The number of deleted keys that the scan has passed.
    pub fn tombstones(&self) -> u64 {
        self.skipped.total()
    }
}

impl Drop for Scan<'_> {
    fn drop(&mut self) {
        let range = ScanRange { direction: self.direction, ..self.range.forward() };
        self.inner.record_skips(self.shard, self.space, range, &self.skipped);
    }
}

/// Looks up keys without I/O. It stays in the last block of each run, so neighbouring keys need no search of a filter,
/// a block index or the cache.
pub struct Finder<'a> {
    view: &'a IndexView,
    /// One for each of the view's runs.
    blocks: Vec<HeldBlock<'a>>,
    in_memtable: Option<Entry>,
}

/// A lookup needs a block that is not in the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NotCached;

impl<'a> Finder<'a> {
    pub(crate) fn new(view: &'a IndexView) -> Self {
        Self { view, blocks: Vec::new(), in_memtable: None }
    }

    /// Announces the next few keys, whose cache misses in the memtable then overlap. No result depends on this.
    pub fn expect<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.view.warm_memtable(keys);
    }

    /// The key's slot; `None` if the key is absent.
    pub fn find(&mut self, key: &[u8]) -> Result<Option<SlotRef<'_>>, NotCached> {
        self.in_memtable = self.view.in_memtables(key);
        if let Some(entry) = &self.in_memtable {
            return Ok(entry.borrowed().slot());
        }
        self.blocks.resize_with(self.view.runs().len(), HeldBlock::default);
        for (run, held) in self.view.runs().iter().zip(&mut self.blocks) {
            let Some(file) = run.file_for(key).map(Rc::as_ref) else { continue };
            if let Some(entry) = held.find(file, key)? {
                return Ok(entry.slot());
            }
        }
        Ok(None)
    }
}

/// The first key above all keys with this prefix; `None` if there is none.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat().into())
}
