//! Repairs the bad blocks of a run by their key range, from the checkpoint of another replica. It needs format 7.
//!
//! Replicas have the same keys but different files. So a *patch*, a new file, takes the place of the bad blocks in
//! their run. The merge task then rewrites the rest of the flawed file, which also repairs bad bytes outside its data
//! blocks and outside its slices.
//!
//! ```text
//!   newer    │ 9                       │
//!   damaged  │ 5      │ patch │ 5      │
//!   older    │ 2                       │
//! ```
//!
//! # Why the patch restores the state
//!
//! Let F be the damaged file, S the applied index at which it was published, C the index of the local checkpoint, and P
//! that of the copy. A repair requires `S <= P <= C`. Consider a key of the range that no newer run decides.
//!
//! - If F's filter or bounds rule the key out, F never had it. The patch omits it too, and carries F's predicate
//!   tombstones, so the lookup has the same result.
//! - Otherwise the key has not changed between S and C. Any change would have left an item in a newer run, because a
//!   tombstone is dropped only if no older run may hold its key. So the copy has the key's state at C. The patch gets
//!   its value, or a tombstone if the copy lacks a key that an older run has. No older value shows through.
//!
//! The runs therefore hold exactly the state at C again, which replay and Raft snapshots need. One manifest frame
//! publishes the patch, so a crash leaves either the bad block or the repair.
//!
//! What differs between replicas does not matter. A copy has values, not pointers. It comes from a checkpoint, which
//! has no stale derived entries. It lacks purged and trimmed keys only if the checkpoint at C hides them too.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::TaskClass;

use crate::error::{Corruption, LogError, ReadError};
use crate::gate::detached;
use crate::index::{FileSize, Memtable, MergeCursor, RunInput};
use crate::inner::Inner;
use crate::manifest::ManifestChange;
use crate::packed::{Packer, RelocatedValues};
use crate::publish::{NewRun, RunDestination, new_file, write_error};
use crate::range::KeyRange;
use crate::run::{self, Entry, Now, Run, RunFile, Use};
use crate::shard::Shard;
use crate::store::Store;
use crate::types::{
    INLINE_VALUE_BYTES_MAX, Index, KEY_BYTES_MAX, PAYLOAD_BYTES_MAX, SPACE_KEY_BYTES_MAX, ShardId, Slot,
    SlotContent, SnapshotItem, Space, value_checksum,
};

/// A copy ends before it exceeds this size, unless it has only one item.
const COPY_BYTES_MAX: u64 = 512 << 10;
/// A copy also ends after this many bytes were examined, so that the peer replies in time.
const EXAMINED_BYTES_MAX: u64 = 32 << 20;
/// What an item counts besides its key and value.
const ITEM_BYTES: u64 = 32;
/// A patch ends once it takes this much memory.
const PATCH_BYTES_MAX: usize = 4 << 20;

/// The key range of adjacent bad blocks. Keys that other layers decide stay readable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamagedRange {
    /// The key space.
    pub space: Space,
    /// The range. The caller may narrow it.
    pub keys: KeyRange,
    /// The lowest log index of a copy that can repair the range.
    pub index_min: Index,
    /// Why the first block is bad.
    pub cause: Corruption,
    /// The number of the file.
    pub file: u64,
}

/// The contents of a key range in a checkpoint.
#[derive(Clone, Debug)]
pub struct RangeCopy {
    /// The checkpoint's log index.
    pub index: Index,
    /// The range.
    pub keys: KeyRange,
    /// The keys of the range that pass the requested filter.
    pub items: Vec<SnapshotItem>,
}

impl Store {
    /// Whether a failed read is one for [`Store::locate_damage`].
    pub fn is_in_run(&self, failed: &Corruption) -> bool {
        self.has_slices() && run::parse_name(&failed.file).is_some()
    }

    /// Whether a failed read was of a file that the next checkpoint replaces without reading it.
    pub fn is_in_checkpoint_file(&self, failed: &Corruption) -> bool {
        crate::checkpoint::parse_name(&failed.file).is_some()
    }

    /// Examines the file of a failed read. Returns true if the shard has lost at most its [`Store::damaged_ranges`],
    /// and false if the damage is not confined to blocks, or the device reads nothing.
    pub async fn locate_damage(&self, shard: ShardId, failed: &Corruption) -> bool {
        if !self.is_in_run(failed) || self.with(shard, |state| state.damaged.is_none()) != Some(true) {
            return false;
        }
        let file = run::parse_name(&failed.file).and_then(|(_, number)| self.run_file(shard, number));
        // An old view can still read a file that the shard has replaced.
        let Some(file) = file.filter(|file| !file.explains(failed)) else { return true };
        if self.repeat_read(shard, failed).await {
            return true;
        }
        if file.is_unreachable().await {
            return false;
        }
        self.check_file(shard, &file).await;
        file.mark_flawed();
        // The marks of the blocks now decide whether a merge can read the file.
        file.mark_intact();
        self.inner.merging_wake.notify();
        true
    }

    /// Reads all data blocks of a shard at full speed, so that [`Store::damaged_ranges`] is complete.
    pub async fn locate_all_damage(&self, shard: ShardId) {
        let files = self.with(shard, |state| state.run_files().map(Rc::downgrade).collect::<Vec<_>>());
        for file in files.iter().flatten().filter_map(std::rc::Weak::upgrade) {
            self.check_file(shard, &file).await;
        }
    }

    /// Reads the damaged ranges again, and forgets those whose error has passed.
    pub async fn recheck_damage(&self, shard: ShardId) {
        for damaged in self.damaged_ranges(shard) {
            if let Some(file) = self.run_file(shard, damaged.file)
                && file.can_read_start(&damaged.keys).await
            {
                self.check_file(shard, &file).await;
                file.mark_intact();
                self.inner.merging_wake.notify();
            }
        }
    }

    /// The known damage, in the order in which it must be repaired: older runs first.
    pub fn damaged_ranges(&self, shard: ShardId) -> Vec<DamagedRange> {
        let mut ranges = Vec::new();
        self.with(shard, |state| {
            for file in state.run_files().filter(|file| file.has_bad_blocks()) {
                let bad = file.bad_ranges(&live_ranges(state, file));
                if bad.is_empty() {
                    file.mark_intact();
                    self.inner.merging_wake.notify();
                }
                let run::RunRecord { space, number, .. } = *file.record();
                let index_min = file.since().expect("the file is published");
                let damaged = |(keys, cause)| DamagedRange { space, keys, index_min, cause, file: number };
                ranges.splice(..0, bad.into_iter().map(damaged));
            }
        });
        ranges
    }

    /// Declares that no replica can repair exactly these ranges. Their reads then fail with [`ReadError::Lost`].
    pub fn set_lost(&self, shard: ShardId, lost: &[DamagedRange]) {
        self.with(shard, |state| {
            for file in state.run_files() {
                file.set_lost(lost.iter().filter(|it| it.file == file.record().number).map(|it| &it.keys));
            }
        });
    }

    /// Whether a lookup of a data key is certain to need a lost block. No I/O.
    pub fn is_lost(&self, shard: ShardId, key: &[u8]) -> bool {
        let is_lost = |state: &Shard| {
            let mut files = state.index.runs().iter().filter_map(|run| run.file_for(key));
            state.index.get_now(key) == Now::Unknown
                && files.find(|file| file.get_now(key) != Now::Absent).is_some_and(|file| file.has_lost(key))
        };
        self.with(shard, is_lost) == Some(true)
    }

    /// The filter for [`Store::copy_range`]. A block of a small run spans many keys, but holds few of them.
    pub fn key_filter(&self, shard: ShardId, damaged: &DamagedRange) -> Bytes {
        self.run_file(shard, damaged.file).map(|file| file.key_filter()).unwrap_or_default()
    }

    /// Reads the first keys of a range that pass a filter, from the checkpoint as of the first poll.
    pub async fn copy_range(
        &self,
        shard: ShardId,
        space: Space,
        keys: KeyRange,
        filter: &[u8],
    ) -> Result<RangeCopy, ReadError> {
        self.copy_around(shard, space, keys, filter, &[]).await
    }

    /// Like [`Store::copy_range`], but omits the keys whose lookup needs a known bad block. An omitted key may exist,
    /// so the items are only for [`Store::drop_range`].
    pub async fn salvage_range(
        &self,
        shard: ShardId,
        space: Space,
        keys: KeyRange,
        filter: &[u8],
    ) -> Result<RangeCopy, ReadError> {
        self.copy_around(shard, space, keys, filter, &self.damaged_ranges(shard)).await
    }

    async fn copy_around(
        &self,
        shard: ShardId,
        space: Space,
        mut keys: KeyRange,
        filter: &[u8],
        avoided: &[DamagedRange],
    ) -> Result<RangeCopy, ReadError> {
        // The view keeps the values that are in the log.
        let _view = self.view(shard)?;
        let checkpoint = self.with(shard, |state| {
            (state.checkpoint.applied, state.runs_of(space).to_vec(), state.spaces.durable_floor(space))
        });
        let (index, runs, floor) = checkpoint.ok_or(ReadError::UnknownShard(shard))?;
        let Some(live) = keys.after(Some(floor)) else {
            return Ok(RangeCopy { index, keys, items: Vec::new() });
        };
        let filter = run::decode_key_filter(filter);
        let readable: Vec<_> = runs.iter().flat_map(|run| without(run, avoided)).collect();
        let mut cursor = MergeCursor::over_runs(&self.inner.runtime, &readable, live.forward(), Use::Merge);
        let mut items = Vec::new();
        let (mut copied, mut examined) = (0, 0);
        while let Some((key, entry)) = self.report_corruption(shard, cursor.next().await)?
            && live.contains(&key)
        {
            let slot = entry.into_slot();
            examined +=
                ITEM_BYTES + (key.len() + slot.as_ref().map_or(0, |it| it.content.inline_bytes())) as u64;
            let mut slot = slot.filter(|_| filter.as_ref().is_none_or(|passes| passes(&key)));
            if slot.is_some() && !avoided.is_empty() {
                // The cursor has seen neither the items nor the predicate tombstones of the avoided ranges.
                slot = self.report_corruption(shard, readable_slot(&runs, &key).await)?;
            }
            copied += slot.as_ref().map_or(0, |slot| ITEM_BYTES + key.len() as u64 + slot.value_length());
            if examined > EXAMINED_BYTES_MAX || (copied > COPY_BYTES_MAX && !items.is_empty()) {
                keys.end = Some(key);
                break;
            }
            let Some(slot) = slot else { continue };
            let value = crate::read::value(&self.inner, shard, &key, &slot).await;
            if let Err(error) = &value {
                self.inner.report_value(shard, &key, &slot, error).await;
            }
            let Slot { version, deadline, checksum, .. } = slot;
            items.push(SnapshotItem { space, key, version, deadline, checksum, value: value? });
        }
        Ok(RangeCopy { index, keys, items })
    }

    /// Repairs the first part of the copy's range, durably, and returns the end of that part. The copy's index must be
    /// between [`DamagedRange::index_min`] and the last checkpoint.
    pub async fn repair_range(
        &self,
        shard: ShardId,
        damaged: &DamagedRange,
        copy: RangeCopy,
    ) -> Result<Option<Bytes>, LogError> {
        let file = self.run_file(shard, damaged.file).ok_or_else(superseded)?;
        let checkpoint = self.with(shard, |state| state.checkpoint.applied);
        if !(file.since()..=checkpoint).contains(&Some(copy.index)) {
            return Err(LogError::Refused(format!("a copy at {} is too old or too new", copy.index)));
        }
        let (key_bytes_max, value_bytes_max) = match damaged.space {
            Space::DATA => (KEY_BYTES_MAX, PAYLOAD_BYTES_MAX),
            _ => (SPACE_KEY_BYTES_MAX, INLINE_VALUE_BYTES_MAX),
        };
        let is_valid = |item: &SnapshotItem| {
            copy.keys.contains(&item.key)
                && item.key.len() <= key_bytes_max
                && item.value.len() <= value_bytes_max
                && value_checksum(&item.key, &item.value) == item.checksum
        };
        if damaged.keys.intersection(&copy.keys).as_ref() != Some(&copy.keys)
            || !copy.items.iter().all(is_valid)
        {
            return Err(LogError::Refused("the copy of a range is invalid".to_owned()));
        }
        self.inner.erasure.count_import();
        let patch = Patch { inner: self.inner.clone(), shard, file };
        let write = async move { patch.write(copy).await };
        let written = detached(&self.inner.runtime, TaskClass::Foreground, "range repair", write).await;
        written.unwrap_or_else(|| Err(superseded()))
    }

    /// Deletes the keys that a damaged range makes unreadable, and no others. Durable on return. The shard must have a
    /// checkpoint at its applied index. Afterwards its state differs from that of other replicas.
    ///
    /// The `salvaged` items are kept. They must be from indexes that [`Store::repair_range`] would accept.
    pub async fn drop_range(
        &self,
        shard: ShardId,
        damaged: &DamagedRange,
        salvaged: &[SnapshotItem],
    ) -> Result<(), LogError> {
        let index = self.with(shard, |state| state.applied).ok_or(LogError::UnknownShard(shard))?;
        let mut rest = Some(damaged.keys.clone());
        while let Some(keys) = rest {
            let items = salvaged.iter().filter(|item| keys.contains(&item.key)).cloned().collect();
            let copy = RangeCopy { index, keys: keys.clone(), items };
            rest = keys.after(self.repair_range(shard, damaged, copy).await?);
        }
        Ok(())
    }

    /// Makes repairs reject copies from before the last applied entry, because they may have dropped keys.
    pub fn reject_earlier_copies(&self, shard: ShardId) {
        self.with(shard, |state| state.run_files().for_each(|file| file.set_since(state.applied)));
    }

    fn run_file(&self, shard: ShardId, number: u64) -> Option<Rc<RunFile>> {
        self.with(shard, |state| state.run_files().find(|file| file.record().number == number).cloned())?
    }

    async fn check_file(&self, shard: ShardId, file: &Rc<RunFile>) {
        for keys in self.with(shard, |state| live_ranges(state, file)).unwrap_or_default() {
            // The next read of a bad block reports it again.
            if let Err(error) = file.check_blocks(&keys).await {
                tracing::warn!(%shard, %error, "cannot check the blocks of a run");
            }
        }
    }
}

/// The ranges in which the checkpoint uses a file.
fn live_ranges(state: &Shard, file: &Rc<RunFile>) -> Vec<KeyRange> {
    let space = file.record().space;
    let slices = state.runs_of(space).iter().flat_map(|run| run.slices());
    let own = slices.filter(|slice| Rc::ptr_eq(slice.file(), file));
    own.filter_map(|slice| slice.range().after(Some(state.spaces.durable_floor(space)))).collect()
}

/// What is left of a run without the damaged ranges of its files: one run, or none.
fn without(whole: &Rc<Run>, damaged: &[DamagedRange]) -> Vec<Rc<Run>> {
    let own = damaged.iter().filter(|it| whole.files().iter().any(|file| file.record().number == it.file));
    own.fold(vec![whole.clone()], |rest, it| run::splice(&rest, &it.keys, &[]))
}

/// Looks up a key. `None` if it is absent, or if a bad block may have its newest item.
async fn readable_slot(runs: &[Rc<Run>], key: &[u8]) -> Result<Option<Slot>, ReadError> {
    for file in runs.iter().filter_map(|run| run.file_for(key)) {
        if file.needs_bad_block(key) {
            break;
        }
        if let Some(entry) = file.get(key).await? {
            return Ok(entry.into_slot());
        }
    }
    Ok(None)
}

fn superseded() -> LogError {
    LogError::Refused("the damaged range is no longer in use".to_owned())
}

/// Writes and publishes one patch for a damaged file.
struct Patch {
    inner: Rc<Inner>,
    shard: ShardId,
    file: Rc<RunFile>,
}

impl Patch {
    async fn write(&self, RangeCopy { mut keys, items, .. }: RangeCopy) -> Result<Option<Bytes>, LogError> {
        let failed = |error| write_error("cannot repair a range", error);
        // Merges may replace the older runs meanwhile, but they add no key.
        let runs = self.own_and_older_runs(&keys).ok_or_else(superseded)?;
        let below = &runs[1..];
        let entries = Rc::new(Memtable::with_predicates(self.file.predicates().clone()));
        let hidden = self.hide_older(below, &mut keys, &entries).await;
        hidden
            .inspect_err(|error| self.inner.report_index(self.shard, error))
            .map_err(|error| failed(error.into()))?;
        // These pin the large values until the published patch does.
        let mut in_log = Vec::new();
        for item in items.iter().filter(|item| keys.contains(&item.key) && self.file.may_hold(&item.key)) {
            let SnapshotItem { version, deadline, checksum, .. } = *item;
            let content = self.store_value(item, &mut in_log).await?;
            entries.set(&item.key, Entry::Put(Slot { version, checksum, content, deadline }));
        }
        let space = self.file.record().space;
        let place =
            RunDestination { shard: self.shard, space, below, floor: &[], file_size: FileSize::UNCUT };
        let (made, end) =
            new_file(&self.inner, place, RunInput::Memtables(&[entries]), &keys).await.map_err(failed)?;
        assert_eq!(end, keys.end, "an uncut file takes the whole range");
        self.publish(made, &keys).await.map(|()| end)
    }

    /// `None` unless the damaged file still has all of the range.
    fn own_and_older_runs(&self, keys: &KeyRange) -> Option<Vec<Rc<Run>>> {
        let shards = self.inner.shards.borrow();
        let runs = shards.get(&self.shard)?.runs_of(self.file.record().space);
        let is_own = |run: &Rc<Run>| {
            run.slices()
                .iter()
                .any(|slice| Rc::ptr_eq(slice.file(), &self.file) && slice.range().covers(keys))
        };
        Some(runs[runs.iter().position(is_own)?..].to_vec())
    }

    /// Adds a tombstone for each older key that the bad blocks may have hidden. Narrows the range if there are many.
    async fn hide_older(
        &self,
        below: &[Rc<Run>],
        keys: &mut KeyRange,
        entries: &Memtable,
    ) -> Result<(), ReadError> {
        let mut older = MergeCursor::over_runs(&self.inner.runtime, below, keys.forward(), Use::Merge);
        while let Some((key, entry)) = older.next().await?.filter(|(key, _)| keys.contains(key)) {
            if entries.bytes() > PATCH_BYTES_MAX {
                keys.end = Some(key);
                break;
            }
            if self.file.may_hold(&key) {
                entries.set(&key, Entry::Tombstone(entry.version()));
            }
        }
        Ok(())
    }

    async fn store_value(
        &self,
        item: &SnapshotItem,
        in_log: &mut Vec<RelocatedValues>,
    ) -> Result<SlotContent, LogError> {
        if self.file.record().space != Space::DATA || self.inner.is_inline_length(item.value.len()) {
            return Ok(SlotContent::Inline(item.value[..].into()));
        }
        let replica = self.inner.shards.borrow().get(&self.shard).ok_or_else(superseded)?.replica;
        let mut packer = Packer::default();
        packer.add(&item.key, item.version, &[&item.checksum.to_le_bytes(), &item.value]);
        let written = self.inner.relocate(self.shard, replica, packer).await?;
        let content = written.slots[0].1.content.clone();
        in_log.push(written);
        Ok(content)
    }

    /// Finds the file's run under the manifest's lock, so that a repair need not wait for a merge.
    async fn publish(&self, made: NewRun, keys: &KeyRange) -> Result<(), LogError> {
        let Self { inner, shard, .. } = self;
        let replaced = RefCell::new(None);
        let changes = || {
            let runs = self.own_and_older_runs(keys).filter(|_| inner.manifest.tail(*shard).is_some());
            let Some([old, ..]) = runs.as_deref() else { return Vec::new() };
            let new =
                run::splice(std::slice::from_ref(old), keys, made.run().map_or(&[], |run| run.slices()));
            let shards = inner.shards.borrow();
            let runs = shards[shard].runs();
            let records = run::records(
                runs.flat_map(|run| if Rc::ptr_eq(run, old) { &new[..] } else { std::slice::from_ref(run) }),
            );
            replaced.replace(Some((old.clone(), new)));
            vec![ManifestChange::Runs(*shard, records)]
        };
        let then = || {
            let mut shards = inner.shards.borrow_mut();
            let (Some(state), Some((old, new))) = (shards.get_mut(shard), replaced.take()) else { return };
            state.index_mut(old.space()).expect("the run is in it").repaired(&old, &new);
            state.raise_floor();
            state.update_segment_pins(&inner.run_pins);
            inner.maintenance_wake.notify();
        };
        let published = inner.publish(changes, then).await;
        // After a failed write, the manifest may refer to the file too.
        if matches!(published, Ok(true) | Err(LogError::Poisoned(_))) {
            drop(made.keep());
        }
        published?.then_some(()).ok_or_else(superseded)
    }
}
