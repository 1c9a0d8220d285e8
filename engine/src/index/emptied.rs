//! Turns the tombstones of adjacent keys into one range tombstone, when their memtable is flushed.
//!
//! A range is *emptied* if, at some time, the active memtable has hidden all its keys. Nothing that older layers have
//! there can show again, so the checkpoint may excise the range from them, and then needs none of its tombstones. No
//! lookup depends on this: until the flush, readers and the cleaner of derived entries see ordinary deletes.

use super::{CHECKPOINT_DELAY, FileSize, Memtable, ShardIndex};
use crate::range::KeyRange;
use crate::store::Store;
use crate::types::ShardId;

/// The most ranges that a memtable tracks. The keys of a forgotten range keep their tombstones.
const RANGES_MAX: usize = 64;

/// Partial files are rewritten once they are many, so an excision must remove `1 / INDEX_SHARE` of the index. That
/// threshold stays between these two shares of a file.
const INDEX_SHARE: u64 = 64;
const FILE_SHARE_LOW: u64 = 128;
const FILE_SHARE_HIGH: u64 = 4;

/// An emptied range. Those of one memtable neither overlap nor touch.
pub(super) struct Emptied {
    keys: KeyRange,
    is_excised: bool,
}

impl Store {
    /// Reports that the shard's data has no key in this range after the last applied entry, which makes its recent
    /// deletes cheaper. Any key that the range does have may be lost.
    pub fn record_emptied(&self, shard: ShardId, keys: &KeyRange) {
        if let Some(state) = self.inner.shards.borrow_mut().get_mut(&shard) {
            // Copy the bounds, because they may be slices of a large buffer.
            state.index.record_emptied(keys.forward().into(), self.inner.file_size());
        }
    }
}

impl ShardIndex {
    fn record_emptied(&mut self, mut keys: KeyRange, file_size: FileSize) {
        if file_size == FileSize::UNCUT || self.active.is_empty() {
            return;
        }
        let mut ranges = self.active.emptied.borrow_mut();
        let reaches =
            |one: &KeyRange, other: &KeyRange| one.end.as_ref().is_none_or(|end| *end >= other.start);
        while let Some(at) = ranges.iter().position(|it| reaches(&it.keys, &keys) && reaches(&keys, &it.keys))
        {
            let KeyRange { start, end } = ranges.remove(at).keys;
            keys.start = keys.start.min(start);
            keys.end = keys.end.zip(end).map(|(one, other)| one.max(other));
        }
        if ranges.len() == RANGES_MAX {
            let at = ranges.iter().position(|range| !range.is_excised).unwrap_or(0);
            ranges.remove(at);
        }
        let bytes = self.total_within(&keys, |file| file.record().length);
        let bytes_min = (self.run_bytes() / INDEX_SHARE)
            .clamp(file_size.0 / FILE_SHARE_LOW, file_size.0 / FILE_SHARE_HIGH);
        // Values in the log are freed only by a merge, which their tombstones trigger.
        let is_excised =
            bytes > bytes_min && bytes > self.total_within(&keys, |file| file.segments().values().sum());
        if is_excised {
            self.active.flush_by(self.runtime.now() + CHECKPOINT_DELAY);
        }
        ranges.push(Emptied { keys, is_excised });
    }
}

impl Memtable {
    /// The ranges that the flush removes from all older runs. They are fixed once the memtable is frozen.
    pub(super) fn excised_ranges(&self) -> Vec<KeyRange> {
        let emptied = self.emptied.borrow();
        let emptied = emptied.iter().filter(|range| range.is_excised).map(|range| &range.keys);
        self.predicates.ranges().chain(emptied).cloned().collect()
    }
}
