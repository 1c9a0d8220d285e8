//! Garbage-collects one segment by moving its live values out.
//!
//! ```text
//!   read the segment ──▶ keys that were written there ──▶ look them up, sorted ──▶ slots that still point there
//!                        (some thousands at a time)                                          │
//!   newest layer points elsewhere ◀── compare-and-set ◀── packed records, durable ◀── copy, in the segment's order
//! ```
//!
//! An index that has only large values in the log lists their keys itself, so the segment is not read for them. For
//! other indexes, the pass walks the index instead of reading the segment if that is cheaper, or if the segment cannot
//! list all its keys (it is corrupt, or a payload spans segments).
//!
//! The segment only supplies key names, and the index decides what is live, so a successful pass has moved every live
//! value. Keys can leave the segment during the pass, but none can join it: a segment with part of a snapshot
//! installation or of an unfinished payload is never chosen. A value that fails its checksum is reported and not moved,
//! and the segment stays.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{ByteReader, CollectTree as _, Instant, TaskClass, join_all};

use super::choose::{self, Candidate, WALK_ITEMS_PER_KEY};
use super::scan::{Assembled, Assembly, SegmentScan, Step};
use crate::backlog::BacklogCause;
use crate::error::{Corruption, CorruptionReport, LogError, ReadError};
use crate::index::{Generation, IndexView, Relocated, WALKED_ITEM_BYTES};
use crate::inner::{Inner, PLAIN_INLINE_BYTES_MAX};
use crate::packed::{self, Packer};
use crate::record::{RecordHeader, RecordKind};
use crate::run::{Entry, Use};
use crate::types::{
    Extent, LiveValueSearch, SegmentId, ShardId, Slot, SlotContent, VALUE_CHECKSUM_BYTES, value_checksum,
};

/// The most keys and key bytes per round of lookups: about 20 MB of memory for 16-byte keys. Each round may read the
/// entire index once.
const ROUND_KEYS: usize = 256 << 10;
const ROUND_BYTES: usize = 16 << 20;
/// The most keys per call to an index.
const LOOKUP_KEYS: usize = 256;
/// The approximate size of an index item without its key.
const SLOT_BYTES: u64 = 32;
/// Reads of values are coalesced across gaps of up to `GAP_BYTES_MAX`, into reads of up to `READ_BYTES_MAX`.
const GAP_BYTES_MAX: u32 = 32 << 10;
const READ_BYTES_MAX: u32 = 512 << 10;
/// The bytes of values that compaction copies per write. The next constant limits the length of a record with several
/// values. Both are small, so that compaction's batches barely delay other writes.
const SLICE_BYTES: u64 = 512 << 10;
const RECORD_BYTES_MAX: usize = 128 << 10;
/// How many bytes of batches are scanned between two pauses.
const PAUSE_BYTES: u64 = 64 << 10;

/// Why a pass failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The store is being closed.
    Closed,
    /// Writing the copies to the log failed.
    Log(LogError),
    /// An index cannot be read.
    Index(ShardId, ReadError),
    /// A value could not be read because of a transient error.
    Value(ReadError),
}

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        Self::Log(error)
    }
}

/// A value in the log that a lookup has found.
pub(crate) struct LiveValue {
    pub(crate) shard: ShardId,
    pub(crate) key: Bytes,
    pub(crate) slot: Slot,
    pub(crate) generation: Generation,
}

impl LiveValue {
    /// Whether the key still refers to this copy of its value.
    pub(crate) async fn is_current(&self, inner: &Inner) -> Result<bool, ReadError> {
        let Some(view) = view(inner, self.shard) else { return Ok(false) };
        Ok(view.get(&self.key).await?.is_some_and(|slot| slot.has_same_copy(&self.slot)))
    }

    /// Points the key to a copy with a compare-and-set. Returns false if the key has been overwritten or deleted.
    pub(crate) async fn point_to(&self, inner: &Inner, to: SlotContent) -> Result<bool, ReadError> {
        let (mut from, mut generation) = (self.slot.clone(), self.generation);
        loop {
            let relocated = inner
                .shards
                .borrow_mut()
                .get_mut(&self.shard)
                .map(|state| state.index.relocate(&self.key, &from, to.clone(), generation));
            match relocated {
                Some(Relocated::Done) => {
                    if let (Some(from), SlotContent::InLog(to)) = (self.slot.extents().first(), &to) {
                        inner.cache.borrow_mut().moved(*from, to.as_slice()[0]);
                    }
                    return Ok(true);
                }
                Some(Relocated::Superseded) | None => return Ok(false),
                Some(Relocated::LookUpAgain) => {}
            }
            let Some(view) = view(inner, self.shard) else { return Ok(false) };
            let slot = view.get(&self.key).await?;
            // A touch or a renewal changes the slot but not the value's location, so the value must still be moved.
            let Some(slot) = slot.filter(|slot| slot.has_same_copy(&from)) else { return Ok(false) };
            (from, generation) = (slot, view.generation());
        }
    }
}

/// The result of a garbage collection pass.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) values: u64,
    pub(super) bytes: u64,
    /// The live bytes that the moved values accounted for, and the size of their copies in the log.
    pub(super) live_bytes: u64,
    pub(super) packed_bytes: u64,
    /// The total bytes of all copied values, including values that were moved into the index as inline values.
    pub(super) copied_bytes: u64,
    /// Corrupt values, which were not moved.
    pub(super) corruptions: Vec<CorruptionReport>,
}

/// One garbage collection pass over one segment.
pub(super) struct Pass {
    inner: Rc<Inner>,
    victim: Candidate,
    /// The next segment's first sequence number, if known. A scan that ends before this number has hit corruption.
    end_sequence: Option<u64>,
    /// The copied values that are not yet written to the log, each with its original, grouped by shard.
    packers: Vec<(ShardId, Packer, Vec<LiveValue>)>,
    packed_bytes: u64,
    outcome: Outcome,
    /// The log's estimated live bytes and their uncertainty, measured before the pass.
    live: (u64, u64),
    /// When the current slice of work began. `slice_bytes` counts the bytes that the slice has read and written, and
    /// `bytes_at_pause` is that count at the last pause.
    slice_began: Instant,
    slice_bytes: u64,
    bytes_at_pause: u64,
}

/// The keys to look up in one round.
#[derive(Default)]
struct Round {
    keys: BTreeMap<ShardId, Vec<Bytes>>,
    count: usize,
    bytes: usize,
}

impl Round {
    fn add(&mut self, shard: ShardId, key: &[u8]) {
        self.count += 1;
        self.bytes += key.len();
        // Copy the key: a slice would keep the whole read buffer alive.
        self.keys.entry(shard).or_default().push(Bytes::copy_from_slice(key));
    }

    fn is_full(&self) -> bool {
        self.count >= ROUND_KEYS || self.bytes >= ROUND_BYTES
    }
}

/// Live values that index walks have found, and that are not copied yet.
#[derive(Default)]
struct Found {
    live: Vec<LiveValue>,
    key_bytes: usize,
}

impl Found {
    fn is_full(&self) -> bool {
        self.live.len() >= ROUND_KEYS || self.key_bytes >= ROUND_BYTES
    }
}

impl Pass {
    pub(super) fn new(
        inner: &Rc<Inner>,
        victim: Candidate,
        end_sequence: Option<u64>,
        live: (u64, u64),
    ) -> Self {
        Self {
            inner: inner.clone(),
            victim,
            end_sequence,
            packers: Vec::new(),
            packed_bytes: 0,
            outcome: Outcome::default(),
            live,
            slice_began: inner.runtime.now(),
            slice_bytes: 0,
            bytes_at_pause: 0,
        }
    }

    /// Moves all live values that are not corrupt. The future must not be dropped before it completes.
    pub(super) async fn run(mut self) -> Result<Outcome, Failure> {
        let _pin = self.inner.pins.pin([self.victim.segment]);
        let holders = self.move_listed().await?;
        if holders.is_empty() {
            return Ok(self.outcome);
        }
        let mut walk: BTreeSet<ShardId> = BTreeSet::new();
        let mut tails: BTreeSet<ShardId> = BTreeSet::new();
        let is_walking = match self.inner.options.compaction_search {
            LiveValueSearch::Cheaper => {
                let (items, segment_bytes) = (items(&self.inner, &holders), self.inner.segment_bytes());
                choose::is_walking_cheaper(items, self.live.0, self.victim, segment_bytes.into())
            }
            LiveValueSearch::ByIndex => true,
            LiveValueSearch::BySegment => false,
        };
        if is_walking || !self.scan(&holders, &mut walk, &mut tails).await? {
            walk.clone_from(&holders);
        }
        for shard in tails.difference(&walk).copied().collect::<Vec<_>>() {
            let Some(view) = view(&self.inner, shard) else { continue };
            let keys = view.large_keys(self.victim.segment).await;
            let keys = keys.map_err(|error| Failure::Index(shard, error))?;
            drop(view);
            self.round(BTreeMap::from([(shard, keys.into_iter().collect())])).await?;
        }
        // Collect the values of all shards together, so that the segment is read once per round, not once per shard.
        let mut found = Found::default();
        for shard in walk {
            self.walk(shard, &mut found).await?;
        }
        self.copy(found.live).await?;
        Ok(self.outcome)
    }

    /// Moves the values of the shards that list them. Returns the other shards that point into the segment.
    async fn move_listed(&mut self) -> Result<BTreeSet<ShardId>, Failure> {
        let (mut listed, mut others) = (BTreeMap::new(), BTreeSet::new());
        for shard in holders(&self.inner, self.victim.segment) {
            let Some(view) = view(&self.inner, shard).filter(IndexView::lists_log_values) else {
                others.insert(shard);
                continue;
            };
            let keys =
                view.large_keys(self.victim.segment).await.map_err(|error| Failure::Index(shard, error))?;
            listed.insert(shard, keys.into_iter().collect());
        }
        self.round(listed).await?;
        Ok(others)
    }

    /// Scans the segment for keys, and moves those of their values that are still in it. Returns false if part of the
    /// segment could not be read.
    async fn scan(
        &mut self,
        holders: &BTreeSet<ShardId>,
        walk: &mut BTreeSet<ShardId>,
        tails: &mut BTreeSet<ShardId>,
    ) -> Result<bool, Failure> {
        let Some(regions_of) = self.inner.options.regions_of else { return Ok(false) };
        let Some(mut scan) = SegmentScan::open(&self.inner, self.victim.segment).await else {
            return Ok(false);
        };
        let mut assembly = Assembly::default();
        let mut round = Round::default();
        let ended_at = loop {
            let records = match scan.next().await {
                Step::End(sequence) => break sequence,
                Step::Records(records) => records,
            };
            for (header, payload) in records {
                self.slice_bytes += u64::from(header.length);
                if !holders.contains(&header.shard) {
                    continue;
                }
                match header.kind {
                    RecordKind::Truncate | RecordKind::HardState => {}
                    RecordKind::Relocated if header.chunk_offset > 0 => {
                        tails.insert(header.shard);
                    }
                    RecordKind::Relocated => match packed::unpack(&payload, header.total) {
                        Some(items) => items.iter().for_each(|item| round.add(header.shard, &item.key)),
                        None => return Ok(false),
                    },
                    RecordKind::Entry | RecordKind::CopiedEntry => match assembly.add(&header, &payload) {
                        Assembled::More => {}
                        Assembled::Headless => {
                            walk.insert(header.shard);
                        }
                        Assembled::Whole(payload) => add_entry(&mut round, &header, &payload, regions_of),
                    },
                }
            }
            if round.is_full() {
                self.round(std::mem::take(&mut round).keys).await?;
            }
            self.pace(u64::from(READ_BYTES_MAX)).await?;
        };
        walk.extend(assembly.unfinished().map(|header| header.shard));
        self.round(round.keys).await?;
        Ok(self.end_sequence == Some(ended_at))
    }

    /// Looks up keys, and moves those of their values that are still in the segment.
    async fn round(&mut self, keys: BTreeMap<ShardId, Vec<Bytes>>) -> Result<(), Failure> {
        let mut live = Vec::new();
        for (shard, mut keys) in keys {
            keys.sort_unstable();
            keys.dedup();
            let Some(view) = view(&self.inner, shard) else { continue };
            let slots = self.look_up(&view, keys).await.map_err(|error| Failure::Index(shard, error))?;
            let generation = view.generation();
            let here = slots.into_iter().filter(|(_, slot)| points_into(slot, self.victim.segment));
            live.extend(here.map(|(key, slot)| LiveValue { shard, key, slot, generation }));
        }
        self.copy(live).await
    }

    async fn look_up(&self, view: &IndexView, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Slot)>, ReadError> {
        let mut found = Vec::new();
        if view.run_items().max(view.run_plain_bytes() / WALKED_ITEM_BYTES) / WALK_ITEMS_PER_KEY
            >= keys.len() as u64
        {
            for keys in keys.chunks(LOOKUP_KEYS) {
                let slots = view.get_many(keys).await?;
                let slots = keys.iter().cloned().zip(slots);
                found.extend(slots.filter_map(|(key, slot)| Some((key, slot?))));
                self.inner.runtime.pause().await;
            }
            return Ok(found);
        }
        let Some(first) = keys.first() else { return Ok(found) };
        let mut cursor = view.cursor(Bound::Included(first), Use::Merge);
        for key in keys {
            if let Some(Entry::Put(slot)) = cursor.find(&key).await? {
                found.push((key, slot));
            }
        }
        Ok(found)
    }

    /// Walks a shard's entire index for slots that point into the segment, and copies their values a round at a time.
    /// It drops its view before each pause, because a view delays the reuse of segments.
    async fn walk(&mut self, shard: ShardId, found: &mut Found) -> Result<(), Failure> {
        let mut after: Option<Bytes> = None;
        loop {
            let from = after.as_ref().map_or(Bound::Unbounded, |key| Bound::Excluded(&key[..]));
            let Some(view) = view(&self.inner, shard) else { return Ok(()) };
            let generation = view.generation();
            let mut cursor = view.cursor(from, Use::Merge);
            let ended = loop {
                if found.is_full() || self.slice_bytes >= SLICE_BYTES {
                    break false;
                }
                let next = cursor.next().await.map_err(|error| Failure::Index(shard, error))?;
                let Some((key, entry)) = next else { break true };
                self.slice_bytes += key.len() as u64 + SLOT_BYTES;
                after = Some(key.clone());
                match entry {
                    Entry::Put(slot) if points_into(&slot, self.victim.segment) => {
                        found.key_bytes += key.len();
                        found.live.push(LiveValue { shard, key, slot, generation });
                    }
                    Entry::Put(slot) => self.slice_bytes += slot.content.inline_bytes() as u64,
                    Entry::Tombstone(_) => {}
                }
            };
            drop((cursor, view));
            if ended {
                return Ok(());
            }
            match found.is_full() {
                true => self.copy(std::mem::take(found).live).await?,
                false => self.pace(SLICE_BYTES).await?,
            }
        }
    }

    /// Copies values, and makes their keys point to the copies.
    async fn copy(&mut self, mut live: Vec<LiveValue>) -> Result<(), Failure> {
        live.sort_by_key(|live| live.slot.extents().first().map(|first| first.offset));
        let mut rest = live.into_iter().peekable();
        while let Some(first) = rest.next() {
            let &[extent] = first.slot.extents() else {
                self.copy_alone(first).await?;
                continue;
            };
            let mut end = extent.offset + extent.length;
            let mut near = vec![(extent, first)];
            while let Some(next) = rest.peek() {
                let &[other] = next.slot.extents() else { break };
                let is_near = other.offset <= end.saturating_add(GAP_BYTES_MAX)
                    && other.offset + other.length - extent.offset <= READ_BYTES_MAX;
                if !is_near {
                    break;
                }
                end = end.max(other.offset + other.length);
                near.extend(rest.next().map(|next| (other, next)));
            }
            self.copy_near(extent.offset, end, near).await?;
            self.pace(SLICE_BYTES).await?;
        }
        self.write().await
    }

    /// Copies values that are stored close together in the segment.
    async fn copy_near(
        &mut self,
        start: u32,
        end: u32,
        near: Vec<(Extent, LiveValue)>,
    ) -> Result<(), Failure> {
        self.slice_bytes += u64::from(end - start);
        let Some(shard) = near.first().map(|(_, live)| live.shard) else { return Ok(()) };
        let extent = Extent { segment: self.victim.segment, offset: start, length: end - start };
        let Ok(bytes) = self.inner.read_exact(shard, TaskClass::Background, extent).await else {
            // The failure may affect only one value, so copy each separately.
            for (_, live) in near {
                self.copy_alone(live).await?;
            }
            return Ok(());
        };
        for (extent, live) in near {
            let at = (extent.offset - start) as usize;
            let region = bytes.slice(at..at + extent.length as usize);
            let value = region.get(VALUE_CHECKSUM_BYTES as usize..).unwrap_or_default();
            let sum = live.slot.checksum;
            if ByteReader::new(&region).u32() == Some(sum) && value_checksum(&live.key, value) == sum {
                self.move_value(live, value).await?;
            } else {
                // Read the value again: it is corrupt only if the disk returns wrong bytes twice.
                self.copy_alone(live).await?;
            }
        }
        Ok(())
    }

    async fn copy_alone(&mut self, live: LiveValue) -> Result<(), Failure> {
        self.slice_bytes += live.slot.value_length();
        match self.inner.read_value(live.shard, TaskClass::Background, &live.key, &live.slot).await {
            Ok((_, value)) => self.move_value(live, &value).await,
            Err(error) => match error.into_corruption() {
                Ok(corruption) => {
                    // Only values in the log are moved, so the slot has an extent.
                    let offset = u64::from(live.slot.extents()[0].offset);
                    self.damaged(live, Corruption { offset, ..corruption });
                    Ok(())
                }
                Err(error) if self.is_current(&live).await? => Err(Failure::Value(error)),
                // This is not corruption: the value was overwritten meanwhile, and another segment that held part of it
                // was reused.
                Err(_) => Ok(()),
            },
        }
    }

    async fn is_current(&self, live: &LiveValue) -> Result<bool, Failure> {
        live.is_current(&self.inner).await.map_err(|error| Failure::Index(live.shard, error))
    }

    /// Records a corrupt value, which is not moved.
    fn damaged(&mut self, live: LiveValue, corruption: Corruption) {
        let LiveValue { shard, key, slot, .. } = live;
        self.outcome.corruptions.push(CorruptionReport::Value { shard, key, slot, corruption });
    }

    /// Moves a value into the index if it is short enough to be inline, and otherwise to the head of the log.
    async fn move_value(&mut self, live: LiveValue, value: &[u8]) -> Result<(), Failure> {
        // A document that stays in the log takes no memory, and no space for merges. The migration inlines it later.
        let is_pressed =
            self.inner.is_disk_low.get() || self.inner.backlog().level_of(BacklogCause::Memtables) > 1.0;
        if !self.inner.is_inline_length(value.len()) || (is_pressed && value.len() > PLAIN_INLINE_BYTES_MAX) {
            return self.pack(live, value).await;
        }
        if self.point_to(&live, SlotContent::Inline(value.into())).await? {
            self.outcome.values += 1;
            self.outcome.bytes += value.len() as u64;
            self.outcome.copied_bytes += (value.len() + live.key.len()) as u64;
        }
        Ok(())
    }

    /// Adds a copy of a value to the next write to the log.
    async fn pack(&mut self, live: LiveValue, value: &[u8]) -> Result<(), Failure> {
        let region: &[&[u8]] = &[&live.slot.checksum.to_le_bytes(), value];
        let length = live.slot.value_length() + u64::from(VALUE_CHECKSUM_BYTES);
        let bytes_max = RECORD_BYTES_MAX.min(self.inner.packed_bytes_max());
        let fits = |packer: &Packer| packer.fits(&live.key, length, bytes_max);
        let mut open = self.packers.iter_mut().rev().filter(|(shard, _, _)| *shard == live.shard);
        let position = match open.next() {
            Some((_, packer, list)) if fits(packer) => {
                packer.add(&live.key, live.slot.version, region);
                list.push(live);
                None
            }
            Some(_) | None => Some(live),
        };
        if let Some(live) = position {
            let mut packer = Packer::default();
            packer.add(&live.key, live.slot.version, region);
            self.packers.push((live.shard, packer, vec![live]));
        }
        self.packed_bytes += length;
        if self.packed_bytes >= SLICE_BYTES { self.write().await } else { Ok(()) }
    }

    /// Writes the copies durably, and makes the keys point to them.
    async fn write(&mut self) -> Result<(), Failure> {
        let packers = std::mem::take(&mut self.packers);
        self.slice_bytes += std::mem::take(&mut self.packed_bytes);
        let mut lists = Vec::new();
        let mut written = Vec::new();
        for (shard, packer, list) in packers {
            let Some(replica) = self.inner.shards.borrow().get(&shard).map(|state| state.replica) else {
                continue;
            };
            written.push(self.inner.relocate(shard, replica, packer));
            lists.push(list);
        }
        for (list, copies) in lists.into_iter().zip(join_all(written).await) {
            let copies = copies?;
            for (position, (live, (_, to))) in list.iter().zip(&copies.slots).enumerate() {
                if self.point_to(live, to.content.clone()).await? {
                    let bytes = to.value_length() + u64::from(VALUE_CHECKSUM_BYTES);
                    let packed = bytes + (live.key.len() + packed::PACKED_ITEM_BYTES) as u64;
                    self.outcome.values += 1;
                    self.outcome.bytes += bytes;
                    self.outcome.live_bytes += bytes + live.key.len() as u64;
                    self.outcome.packed_bytes += packed;
                    self.outcome.copied_bytes += packed;
                }
                if position % LOOKUP_KEYS == LOOKUP_KEYS - 1 {
                    self.inner.runtime.pause().await;
                }
            }
        }
        self.pace(SLICE_BYTES).await
    }

    async fn point_to(&self, live: &LiveValue, to: SlotContent) -> Result<bool, Failure> {
        live.point_to(&self.inner, to).await.map_err(|error| Failure::Index(live.shard, error))
    }

    /// Paces the pass. Sleeps once it has processed `slice` bytes since the last sleep, and yields to other tasks in
    /// between.
    async fn pace(&mut self, slice: u64) -> Result<(), Failure> {
        if self.inner.closed.get() {
            return Err(Failure::Closed);
        }
        if self.slice_bytes < slice {
            if self.slice_bytes - self.bytes_at_pause >= PAUSE_BYTES {
                self.bytes_at_pause = self.slice_bytes;
                self.inner.runtime.pause().await;
            }
            return Ok(());
        }
        let took = self.inner.runtime.now().since(self.slice_began);
        let rate = self.inner.options.compaction_bytes_per_second;
        // Dropping a view wakes no task. Free its segments first, or they would throttle writers.
        if self.inner.reclaiming.borrow().is_waiting() {
            // If this fails, the log is poisoned or the disk is full, which the pass's own writes report.
            let _ = self.inner.reclaim().await;
        }
        let sizes = super::sizes(&self.inner, self.live);
        self.inner.compaction.borrow_mut().observe(sizes, self.inner.statistics.borrow().segments_recycled);
        // Delete surplus spares now, because segments are freed in bursts and a pass may take long.
        super::trim(&self.inner, sizes).await;
        // Pace by pressure, not urgency, so that compaction never sleeps while writers are throttled.
        self.inner.runtime.sleep(choose::pause(took, self.slice_bytes, sizes.pressure(), rate)).await;
        (self.slice_bytes, self.bytes_at_pause) = (0, 0);
        self.slice_began = self.inner.runtime.now();
        Ok(())
    }
}

fn add_entry(round: &mut Round, header: &RecordHeader, payload: &Bytes, regions_of: crate::types::RegionsOf) {
    for region in regions_of(header.entry_kind, payload) {
        let start = region.key_offset as usize;
        let key = payload.get(start..start + region.key_length as usize);
        key.into_iter().for_each(|key| round.add(header.shard, key));
    }
}

fn view(inner: &Inner, shard: ShardId) -> Option<IndexView> {
    inner.shards.borrow().get(&shard).map(|state| state.index.view())
}

fn points_into(slot: &Slot, segment: SegmentId) -> bool {
    slot.extents().iter().any(|extent| extent.segment == segment)
}

/// The cost of walking the indexes of these shards, in items.
fn items(inner: &Inner, shards: &BTreeSet<ShardId>) -> u64 {
    let all = inner.shards.borrow();
    shards.iter().filter_map(|shard| all.get(shard)).map(|shard| shard.index.walk_cost()).sum()
}

/// Returns the shards whose index has a slot that points into this segment, in any layer.
fn holders(inner: &Inner, segment: SegmentId) -> BTreeSet<ShardId> {
    let shards = inner.shards.borrow();
    let holders = shards.iter().filter(|(_, shard)| shard.index.holds(segment));
    holders.map(|(id, _)| *id).collect_tree()
}
