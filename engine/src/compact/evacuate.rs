//! Moves the live values out of one segment.
//!
//! ```text
//!   read the segment ──▶ keys that were written there ──▶ look them up, sorted ──▶ slots that still point there
//!                        (some thousands at a time)                                          │
//!   newest layer points elsewhere ◀── compare-and-set ◀── packed records, durable ◀── copy, in the segment's order
//! ```
//!
//! Sometimes the segment cannot name all its keys (because of damage, or a payload whose other pieces are elsewhere),
//! and sometimes a walk is less work. Then the indexes that have slots in the segment are walked instead. The segment
//! is trusted only for the names of keys, so a pass that succeeds has moved everything alive. Keys can leave the
//! segment meanwhile, but none can join it, since no segment is chosen that holds part of an installation or of an
//! unfinished payload. A value that fails its checksum is not moved: the segment stays, and the damage is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_runtime::{Instant, Runtime};

use super::choose::{self, Candidate, WALK_ITEMS_PER_KEY};
use super::scan::{Assembled, Assembly, SegmentScan, Step};
use crate::error::{Corruption, Damage, LogError, ReadError};
use crate::format::Reader;
use crate::index::{Generation, IndexView, Relocated};
use crate::inner::Inner;
use crate::packed::{self, Packer};
use crate::record::{RecordHeader, RecordKind};
use crate::run::{Entry, Use};
use crate::types::{Extent, FindAlive, Held, SegmentId, ShardId, Slot, VALUE_CHECKSUM_BYTES, value_checksum};

/// How many keys are looked up together, and how many bytes of them: some 20 MB of memory for keys of 16 bytes. Each
/// round may read the whole index once.
const ROUND_KEYS: usize = 256 << 10;
const ROUND_BYTES: usize = 16 << 20;
/// How many keys one call to an index gets.
const LOOKUP_KEYS: usize = 256;
/// About how much an item takes in an index besides its key.
const SLOT_BYTES: u64 = 32;
/// Values with no larger gap between them are read together, up to this many bytes.
const GAP_BYTES_MAX: u32 = 32 << 10;
const READ_BYTES_MAX: u32 = 512 << 10;
/// How many bytes of values are written together, and the longest record with several: the batch that holds one
/// should not delay other writes by much.
const SLICE_BYTES: u64 = 512 << 10;
const RECORD_BYTES_MAX: usize = 128 << 10;
/// How many bytes of batches are scanned between two pauses.
const PAUSE_BYTES: u64 = 64 << 10;

/// Why a pass failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The store is being closed.
    Closed,
    /// The log does not accept the copies.
    Log(LogError),
    /// An index cannot be read.
    Index(ShardId, ReadError),
    /// A value could not be read, for a reason that may pass.
    Value(ReadError),
}

impl From<LogError> for Failure {
    fn from(error: LogError) -> Self {
        Self::Log(error)
    }
}

/// A value that is still in the segment.
struct Alive {
    shard: ShardId,
    key: Bytes,
    slot: Slot,
    generation: Generation,
}

/// What a pass did.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) values: u64,
    pub(super) bytes: u64,
    /// How much the moved values counted as alive, and how much their copies take in the log.
    pub(super) alive_bytes: u64,
    pub(super) packed_bytes: u64,
    /// How much all copies take, those beside their keys too.
    pub(super) copied_bytes: u64,
    /// Values that were not moved because they are damaged.
    pub(super) damages: Vec<Damage>,
}

/// One pass over one segment.
pub(super) struct Pass<R: Runtime> {
    inner: Rc<Inner<R>>,
    victim: Candidate,
    /// The first batch of the next segment, if known: a scan that ends before it has met damage.
    end_sequence: Option<u64>,
    /// Copies not yet written, with their originals.
    packers: Vec<(ShardId, Packer, Vec<Alive>)>,
    packed_bytes: u64,
    outcome: Outcome,
    /// What is alive in the whole log, and how much of that is in doubt, as measured before the pass.
    alive: (u64, u64),
    /// When the present slice began, what it has read and written, and how much of that since the last pause.
    slice_began: Instant,
    slice_bytes: u64,
    bytes_at_pause: u64,
}

/// The keys of one round, and what could not be traced to a key.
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

/// Values that walks have found but that are not copied yet.
#[derive(Default)]
struct Found {
    alive: Vec<Alive>,
    key_bytes: usize,
}

impl Found {
    fn is_full(&self) -> bool {
        self.alive.len() >= ROUND_KEYS || self.key_bytes >= ROUND_BYTES
    }
}

impl<R: Runtime> Pass<R> {
    pub(super) fn new(
        inner: &Rc<Inner<R>>,
        victim: Candidate,
        end_sequence: Option<u64>,
        alive: (u64, u64),
    ) -> Self {
        Self {
            inner: inner.clone(),
            victim,
            end_sequence,
            packers: Vec::new(),
            packed_bytes: 0,
            outcome: Outcome::default(),
            alive,
            slice_began: inner.runtime.now(),
            slice_bytes: 0,
            bytes_at_pause: 0,
        }
    }

    /// Moves everything alive, except damaged values. The future must not be dropped before it ends.
    pub(super) async fn run(mut self) -> Result<Outcome, Failure> {
        let _pin = self.inner.pins.pin([self.victim.segment]);
        let holders = holders(&self.inner, self.victim.segment);
        let mut walk: BTreeSet<ShardId> = BTreeSet::new();
        let mut tails: BTreeSet<ShardId> = BTreeSet::new();
        let is_walking = match self.inner.options.compaction_finds {
            FindAlive::Cheaper => {
                let (items, segment_bytes) = (items(&self.inner, &holders), self.inner.segment_bytes());
                choose::is_walking_cheaper(items, self.alive.0, self.victim, segment_bytes.into())
            }
            FindAlive::ByIndex => true,
            FindAlive::BySegment => false,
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
        // Values of all shards are collected in the order of the segment, so that it is read once each round, not
        // once for each shard.
        let mut found = Found::default();
        for shard in walk {
            self.walk(shard, &mut found).await?;
        }
        self.copy(found.alive).await?;
        Ok(self.outcome)
    }

    /// Scans the segment, and moves the values that the keys found there still have in it. Returns false if a part of
    /// it could not be read.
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
                    RecordKind::Relocated if header.piece_offset > 0 => {
                        tails.insert(header.shard);
                    }
                    RecordKind::Relocated => match packed::unpack(&payload, header.total) {
                        Some(items) => items.iter().for_each(|item| round.add(header.shard, &item.key)),
                        None => return Ok(false),
                    },
                    RecordKind::Entry => match assembly.add(&header, &payload) {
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
            self.rest(u64::from(READ_BYTES_MAX)).await?;
        };
        walk.extend(assembly.unfinished().map(|header| header.shard));
        self.round(round.keys).await?;
        Ok(self.end_sequence == Some(ended_at))
    }

    /// Looks up keys, and moves the values that they still have in the segment.
    async fn round(&mut self, keys: BTreeMap<ShardId, Vec<Bytes>>) -> Result<(), Failure> {
        let mut alive = Vec::new();
        for (shard, mut keys) in keys {
            keys.sort_unstable();
            keys.dedup();
            let Some(view) = view(&self.inner, shard) else { continue };
            let slots = self.look_up(&view, keys).await.map_err(|error| Failure::Index(shard, error))?;
            let generation = view.generation();
            let here = slots.into_iter().filter(|(_, slot)| lies_in(slot, self.victim.segment));
            alive.extend(here.map(|(key, slot)| Alive { shard, key, slot, generation }));
        }
        self.copy(alive).await
    }

    async fn look_up(&self, view: &IndexView<R>, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Slot)>, ReadError> {
        let mut found = Vec::new();
        if view.run_items() / WALK_ITEMS_PER_KEY >= keys.len() as u64 {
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

    /// Walks a shard's whole index for slots that point to the segment, and copies what it found whenever there is
    /// enough for a round. It rests like all work here, and holds no view while resting, since a view would keep
    /// segments.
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
                    Entry::Put(slot) if lies_in(&slot, self.victim.segment) => {
                        found.key_bytes += key.len();
                        found.alive.push(Alive { shard, key, slot, generation });
                    }
                    Entry::Put(_) | Entry::Tombstone(_) => {}
                }
            };
            drop((cursor, view));
            if ended {
                return Ok(());
            }
            match found.is_full() {
                true => self.copy(std::mem::take(found).alive).await?,
                false => self.rest(SLICE_BYTES).await?,
            }
        }
    }

    /// Copies values, and makes their keys point to the copies.
    async fn copy(&mut self, mut alive: Vec<Alive>) -> Result<(), Failure> {
        alive.sort_by_key(|alive| alive.slot.extents().first().map(|first| first.offset));
        let mut rest = alive.into_iter().peekable();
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
            self.rest(SLICE_BYTES).await?;
        }
        self.write().await
    }

    /// Copies values that are close together.
    async fn copy_near(&mut self, start: u32, end: u32, near: Vec<(Extent, Alive)>) -> Result<(), Failure> {
        self.slice_bytes += u64::from(end - start);
        let Ok(bytes) = self.inner.read_exact(self.victim.segment, start, end - start).await else {
            // One of them may be the cause, so copy each alone.
            for (_, alive) in near {
                self.copy_alone(alive).await?;
            }
            return Ok(());
        };
        for (extent, alive) in near {
            let at = (extent.offset - start) as usize;
            let region = bytes.slice(at..at + extent.length as usize);
            let value = region.get(VALUE_CHECKSUM_BYTES as usize..).unwrap_or_default();
            let sum = alive.slot.checksum;
            if Reader::new(&region).u32() == Some(sum) && value_checksum(&alive.key, value) == sum {
                self.move_value(alive, value).await?;
            } else {
                // Read it again: it counts as damaged only if the disk returns wrong bytes twice.
                self.copy_alone(alive).await?;
            }
        }
        Ok(())
    }

    async fn copy_alone(&mut self, alive: Alive) -> Result<(), Failure> {
        self.slice_bytes += alive.slot.value_length();
        match self.inner.read_value(alive.shard, &alive.key, &alive.slot).await {
            Ok((_, value)) => self.move_value(alive, &value).await,
            Err(error) => match error.damage() {
                Ok(corruption) => {
                    // What is moved lies in the log.
                    let offset = u64::from(alive.slot.extents()[0].offset);
                    self.damaged(alive, Corruption { offset, ..corruption });
                    Ok(())
                }
                Err(error) if self.is_current(&alive).await? => Err(Failure::Value(error)),
                // It was replaced meanwhile, and another of its segments reused.
                Err(_) => Ok(()),
            },
        }
    }

    /// Whether the key still refers to this copy of its value.
    async fn is_current(&self, alive: &Alive) -> Result<bool, Failure> {
        let Some(view) = view(&self.inner, alive.shard) else { return Ok(false) };
        let slot = view.get(&alive.key).await.map_err(|error| Failure::Index(alive.shard, error))?;
        Ok(slot.is_some_and(|slot| slot.has_same_copy(&alive.slot)))
    }

    fn damaged(&mut self, alive: Alive, corruption: Corruption) {
        let Alive { shard, key, slot, .. } = alive;
        self.outcome.damages.push(Damage::Value { shard, key, slot, corruption });
    }

    /// Moves a value to where it belongs now: beside its key, or to the end of the log.
    async fn move_value(&mut self, alive: Alive, value: &[u8]) -> Result<(), Failure> {
        if !self.inner.is_beside(value.len()) {
            return self.pack(alive, value).await;
        }
        if self.point_to(&alive, Held::Here(value.into())).await? {
            self.outcome.values += 1;
            self.outcome.bytes += value.len() as u64;
            self.outcome.copied_bytes += (value.len() + alive.key.len()) as u64;
        }
        Ok(())
    }

    /// Adds a value to the copies to write.
    async fn pack(&mut self, alive: Alive, value: &[u8]) -> Result<(), Failure> {
        let region: &[&[u8]] = &[&alive.slot.checksum.to_le_bytes(), value];
        let length = alive.slot.value_length() + u64::from(VALUE_CHECKSUM_BYTES);
        let bytes_max = RECORD_BYTES_MAX.min(self.inner.packed_bytes_max());
        let fits = |packer: &Packer| packer.fits(&alive.key, length, bytes_max);
        let mut open = self.packers.iter_mut().rev().filter(|(shard, _, _)| *shard == alive.shard);
        let position = match open.next() {
            Some((_, packer, list)) if fits(packer) => {
                packer.add(&alive.key, alive.slot.version, region);
                list.push(alive);
                None
            }
            Some(_) | None => Some(alive),
        };
        if let Some(alive) = position {
            let mut packer = Packer::default();
            packer.add(&alive.key, alive.slot.version, region);
            self.packers.push((alive.shard, packer, vec![alive]));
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
            for (position, (alive, (_, to))) in list.iter().zip(&copies.slots).enumerate() {
                if self.point_to(alive, to.held.clone()).await? {
                    let bytes = to.value_length() + u64::from(VALUE_CHECKSUM_BYTES);
                    let packed = bytes + (alive.key.len() + packed::PACKED_ITEM_BYTES) as u64;
                    self.outcome.values += 1;
                    self.outcome.bytes += bytes;
                    self.outcome.alive_bytes += bytes + alive.key.len() as u64;
                    self.outcome.packed_bytes += packed;
                    self.outcome.copied_bytes += packed;
                }
                if position % LOOKUP_KEYS == LOOKUP_KEYS - 1 {
                    self.inner.runtime.pause().await;
                }
            }
        }
        self.rest(SLICE_BYTES).await
    }

    /// Compare-and-set: returns false if the key has another value by now.
    async fn point_to(&self, alive: &Alive, to: Held) -> Result<bool, Failure> {
        let (mut from, mut generation) = (alive.slot.clone(), alive.generation);
        loop {
            let relocated = self
                .inner
                .shards
                .borrow_mut()
                .get_mut(&alive.shard)
                .map(|state| state.index.relocate(&alive.key, &from, to.clone(), generation));
            match relocated {
                Some(Relocated::Done) => {
                    if let (Some(from), Held::InLog(to)) = (alive.slot.extents().first(), &to) {
                        self.inner.cache.borrow_mut().moved(*from, to.as_slice()[0]);
                    }
                    return Ok(true);
                }
                Some(Relocated::Superseded) | None => return Ok(false),
                Some(Relocated::Ask) => {}
            }
            let Some(view) = view(&self.inner, alive.shard) else { return Ok(false) };
            let slot = view.get(&alive.key).await.map_err(|error| Failure::Index(alive.shard, error))?;
            // A touch or a renewal leaves the value where it is, so it must still be moved.
            let Some(slot) = slot.filter(|slot| slot.has_same_copy(&from)) else { return Ok(false) };
            (from, generation) = (slot, view.generation());
        }
    }

    /// Rests once a slice of this many bytes is done.
    async fn rest(&mut self, slice: u64) -> Result<(), Failure> {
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
        let sizes = super::sizes(&self.inner, self.alive);
        self.inner.compaction.borrow_mut().seen = Some(sizes);
        // Segments come back in bursts, and a pass may take long.
        super::trim(&self.inner, sizes).await;
        // Rest by the pressure that writers feel: if compaction rested while they wait, they would wait for its
        // rests.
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

fn view<R: Runtime>(inner: &Inner<R>, shard: ShardId) -> Option<IndexView<R>> {
    inner.shards.borrow().get(&shard).map(|state| state.index.view())
}

fn lies_in(slot: &Slot, segment: SegmentId) -> bool {
    slot.extents().iter().any(|extent| extent.segment == segment)
}

/// About how many items the indexes of these shards have.
fn items<R: Runtime>(inner: &Inner<R>, shards: &BTreeSet<ShardId>) -> u64 {
    let all = inner.shards.borrow();
    shards.iter().filter_map(|shard| all.get(shard)).map(|shard| shard.index.items()).sum()
}

/// The shards with slots in this segment, in any layer.
fn holders<R: Runtime>(inner: &Inner<R>, segment: SegmentId) -> BTreeSet<ShardId> {
    let shards = inner.shards.borrow();
    let holders = shards.iter().filter(|(_, shard)| shard.index.holds(segment));
    holders.map(|(id, _)| *id).collect()
}
