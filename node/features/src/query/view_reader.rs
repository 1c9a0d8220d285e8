//! Reads keys, index entries and values from a shard's view, and charges the work to the request's slice.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use krita_engine::{Direction, HeldEntry, SlotRef, Space};
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::Stamp;
use krita_node_shard::replica::reads::{Stopped, index_failure};
use krita_node_shard::replica::source::{ReadSource, ShardView};
use krita_proto::placement::PlacedRange;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::query::slice::Slice;

/// The most keys or entries in one read of the view.
pub(super) const CHUNK_MAX: usize = 256;

/// The most keys that are looked up together.
pub(super) const LOOKUPS_MAX: usize = 32;

/// The work, counted in keys, that is charged when a run of a few thousand tombstones ends a read of the view early.
pub(super) const TOMBSTONE_RUN_KEYS: usize = 1_024;

pub(super) struct ViewReader<'a> {
    pub(super) source: &'a Rc<ReadSource>,
    pub(super) view: &'a ShardView,
    /// The hash range to read; `None` if the view has no keys outside it.
    pub(super) part: Option<PlacedRange>,
    pub(super) slice: &'a Slice<'a>,
    /// The index entries that were deleted, or have led to no match.
    pub(super) misses: Cell<usize>,
}

/// The result of one read.
pub(super) struct Chunk {
    /// Data keys, or index entries with their stamps. The last item may be a deleted one.
    pub(super) items: Vec<(Bytes, Option<Stamp>)>,
    /// Whether the range has nothing after the items. Otherwise there is at least one item.
    pub(super) is_last: bool,
    /// The work that was spent on skipping tombstones, in keys.
    pub(super) skipped: usize,
}

impl ViewReader<'_> {
    pub(super) fn now(&self) -> Instant {
        self.source.runtime.now()
    }

    /// Reports that an index entry has led to a key that does not match. A checkpoint removes it if it is stale.
    pub(super) fn record_miss(&self, key: &[u8]) {
        self.misses.update(|misses| misses + 1);
        self.source.store.record_stale_lookup(self.source.shard, key);
    }

    /// Reads the first `wanted` items of a range of the data keys, or else of the index entries.
    pub(super) async fn read(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        wanted: usize,
    ) -> Result<Chunk, Stopped> {
        let (range, wanted) = (range.to_scan(direction), wanted.clamp(1, CHUNK_MAX));
        self.slice.proceed().await?;
        // Charge before the read. Otherwise all shards of the request would start their reads in one slice, and finish
        // together. A range of entries is often much shorter than `wanted`.
        self.slice.charge_seeks(1);
        let is_data = space == Space::DATA;
        self.slice.charge_keys(if is_data { wanted } else { 0 });
        let keys = &self.view.keys;
        let mut scan =
            if is_data { keys.scan_keys(range, wanted) } else { keys.scan_entries(space, range, wanted) };
        let mut chunk =
            Chunk { items: Vec::with_capacity(wanted.min(LOOKUPS_MAX)), is_last: false, skipped: 0 };
        while !chunk.is_last && chunk.items.len() < wanted && chunk.skipped == 0 {
            let item = scan.next().await.map_err(|error| index_failure(&error))?;
            chunk.is_last = item.is_none();
            // Like a stale entry, a deleted one harms no result. It carries the position past the tombstones.
            chunk.items.extend(item.map(|(item, slot)| {
                chunk.skipped = if slot.is_none() { TOMBSTONE_RUN_KEYS } else { 0 };
                let stamp =
                    slot.filter(|_| !is_data).and_then(SlotRef::unchecked_value).and_then(Stamp::decode);
                (Bytes::copy_from_slice(item), stamp)
            }));
        }
        self.slice.charge_keys(chunk.skipped + if is_data { 0 } else { chunk.items.len() });
        self.misses.update(|misses| misses + scan.tombstones() as usize);
        Ok(chunk)
    }

    /// A low estimate of the items in these ranges, up to `items_max`. It describes the current state, not the view.
    pub(super) fn estimate(&self, space: Space, ranges: &[KeyRange], items_max: usize) -> usize {
        let (ReadSource { store, shard, .. }, mut items) = (&**self.source, 0);
        for range in ranges {
            if items == items_max {
                break;
            }
            items +=
                store.keys_estimate_low(*shard, space, range.to_scan(Direction::Forward), items_max - items);
        }
        self.slice.charge_keys(ranges.len() + items / 64);
        items
    }

    /// Reads the entry of each key, in the order of `keys`. Each may hold a block, so they must be few.
    pub(super) async fn entries(&self, keys: &[&[u8]]) -> Result<Vec<Option<HeldEntry>>, Stopped> {
        assert!(keys.len() <= LOOKUPS_MAX);
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        self.slice.proceed().await?;
        let entries = self.view.keys.hold_many(keys).await.map_err(|error| index_failure(&error))?;
        self.slice.charge_seeks(keys.len());
        Ok(entries)
    }

    /// Whether the key is in the hash range to read, and has not expired.
    pub(super) fn is_visible(&self, key: &[u8], slot: SlotRef<'_>) -> Result<bool, Stopped> {
        Ok(self.part.is_none_or(|part| part.contains_key(key))
            && self.view.time.is_live(key, slot.deadline).map_err(Stopped::Postponed)?)
    }

    pub(super) fn deadline_to_wire(&self, slot: SlotRef<'_>) -> Option<v1::Deadline> {
        self.source.deadline_to_wire(slot.deadline, &self.view.time)
    }

    /// Passes the key's value to `inspect`, which evaluates a filter of `filter_bytes`.
    pub(super) async fn with_value<T>(
        &self,
        key: &[u8],
        slot: SlotRef<'_>,
        filter_bytes: usize,
        inspect: impl FnOnce(&[u8]) -> T,
    ) -> Result<T, Stopped> {
        self.slice.proceed().await?;
        self.slice.charge_bytes(slot.value_length() as usize + filter_bytes);
        Ok(match slot.inline_value(key) {
            Some(value) => inspect(value),
            None => inspect(&Box::pin(self.source.pinned_value(key, &slot.to_slot())).await?[..]),
        })
    }
}
