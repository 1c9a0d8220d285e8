//! The newest part of a shard's index: what was applied since the last freeze, in memory, sorted by key.
//!
//! It is multi-version. A reader that needs a fixed state across polls (a scan, a checkpoint, a batch of gets) takes a
//! *view*, which is a sequence number. An overwritten version is retained while a view can see it. Without views, every
//! key has one version, however often it is written.
//!
//! ```text
//!   sequence      0     1     2     3     4 = now        open views: 1 and 2
//!   key "a"       a0 ─────────────▶ a3 ────────▶         views 1 and 2 see a0, and view 2 owns it
//!   key "b"       b0 ─▶ (dropped)   b1 ────────▶         no view sees b0
//! ```
//!
//! Every old version has one *owner*: the newest open view that sees it. When an owner is dropped, each of its versions
//! passes to an older view or is freed. Some are handled at once and a few more with every write, so that no call takes
//! long.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::size_of;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::Instant;

use super::emptied::Emptied;
use super::key_map::{KeyId, KeyMap};
use super::stored::Stored;
use super::tombstones::Counts;
use crate::predicate::Predicates;
use crate::range::Direction;
use crate::run::{DeletedItems, Entry};
use crate::types::{Extent, Extents, Index, SegmentId, SlotContent};

/// How many of a view's old versions are freed or passed to an older view immediately when the view is dropped.
const RELEASED_AT_ONCE: usize = 256;
/// How many old versions of dropped views each write frees or passes to an older view. A write adds at most one
/// version, so the backlog shrinks.
const RELEASED_PER_WRITE: usize = 8;

/// The memory per key and its newest version, excluding the key's bytes and [`heap_bytes`].
const KEY_COST: usize = KeyMap::<Newest>::KEY_COST;
/// The memory that one old version takes, including its list, and its key there and in the owning view.
const OLD_VERSION_COST: usize =
    size_of::<OldVersion>() + size_of::<Vec<OldVersion>>() + 2 * size_of::<KeyId>();

/// The size of an `Rc`'s reference counts.
const COUNTS_BYTES: usize = 2 * size_of::<usize>();

/// A point in the order of a memtable's writes. Checkpoints replace a memtable long before these run out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Sequence(u32);

/// The low bits of the index of the log entry that has applied a version. All bits would enlarge every key.
#[derive(Clone, Copy)]
struct Stamp(u32);

/// A key's current entry, and when it was written.
struct Newest {
    since: Sequence,
    stamp: Stamp,
    entry: Stored,
}

/// An overwritten entry, which was current in `since..until`.
struct OldVersion {
    since: Sequence,
    until: Sequence,
    stamp: Stamp,
    entry: Stored,
}

/// The open views that share one sequence number.
#[derive(Default)]
struct ViewGroup {
    views: usize,
    /// The keys of the old versions that these views own, once per version.
    owned: Vec<KeyId>,
}

/// One memtable; see the module.
pub(crate) struct Memtable {
    state: RefCell<State>,
    /// See [`Memtable::hides_corruption_since`].
    hides_corruption_since: Cell<Option<Instant>>,
    /// When a checkpoint should write this memtable at the latest.
    flush_at: Cell<Option<Instant>>,
    /// The items of the runs that bulk deletes in this memtable hide.
    pub(super) deleted: DeletedItems,
    /// These precede all of the memtable's writes.
    pub(super) predicates: Predicates,
    pub(super) emptied: RefCell<Vec<Emptied>>,
}

struct State {
    newest: KeyMap<Newest>,
    /// The old versions of each key, in ascending order. No list is empty.
    old_versions: BTreeMap<KeyId, Vec<OldVersion>>,
    /// The sequence number of the next writes, which is higher than that of any view.
    now: Sequence,
    /// Whether any write has used the sequence number `now`.
    written: bool,
    /// The highest index that has applied a version.
    applied: Index,
    view_groups: BTreeMap<Sequence, ViewGroup>,
    /// Old versions whose owning view was dropped, each with that view's sequence number.
    released: VecDeque<(Sequence, KeyId)>,
    bytes: usize,
    /// The bytes of the keys and values in `newest`, excluding tombstones.
    data_bytes: u64,
    tombstones: usize,
    /// A bit for each key, which is set if the key has been written more than once. Missing words are 0.
    rewritten: Vec<u64>,
    /// The keys whose newest value is large.
    large: BTreeSet<KeyId>,
    /// Whether every value that was ever in the log is large.
    lists_log_values: bool,
    /// The log bytes that this memtable's versions point to, by segment. Segments with 0 bytes are omitted.
    segments: BTreeMap<SegmentId, u64>,
}

impl Memtable {
    pub(crate) fn new() -> Self {
        Self::with_predicates(Predicates::default())
    }

    pub(crate) fn with_predicates(predicates: Predicates) -> Self {
        Self {
            state: RefCell::new(State {
                newest: KeyMap::new(),
                old_versions: BTreeMap::new(),
                now: Sequence(1),
                written: false,
                applied: Index(0),
                view_groups: BTreeMap::new(),
                released: VecDeque::new(),
                bytes: 0,
                data_bytes: 0,
                tombstones: 0,
                rewritten: Vec::new(),
                large: BTreeSet::new(),
                lists_log_values: true,
                segments: BTreeMap::new(),
            }),
            hides_corruption_since: Cell::new(None),
            flush_at: Cell::new(None),
            deleted: DeletedItems::default(),
            predicates,
            emptied: RefCell::default(),
        }
    }

    /// Makes a checkpoint due at `at`, unless the memtable is empty or is flushed before.
    pub(crate) fn flush_by(&self, at: Instant) {
        if !self.is_empty() {
            self.flush_at.set(Some(self.flush_at.get().map_or(at, |earlier| earlier.min(at))));
        }
    }

    pub(crate) fn is_flush_due(&self, now: Instant) -> bool {
        self.flush_at.get().is_some_and(|at| at <= now)
    }

    /// Whether [`Self::large_keys`] finds every value that is in the log.
    pub(super) fn lists_log_values(&self) -> bool {
        self.state.borrow().lists_log_values
    }

    /// When a key in this memtable was first found to hide a corrupt value in a run; `None` if that has not happened.
    pub(super) fn hides_corruption_since(&self) -> Option<Instant> {
        self.hides_corruption_since.get()
    }

    pub(super) fn record_hidden_corruption(&self, now: Instant) {
        self.hides_corruption_since.set(Some(self.hides_corruption_since.get().unwrap_or(now)));
    }

    /// Maps the key to `entry`, as a change of the log entry `applied`. The key is copied, because the given bytes may
    /// be part of a network frame.
    pub(super) fn apply(&self, key: &[u8], entry: Entry, applied: Index) {
        self.state.borrow_mut().set(key, Stored::new(entry), applied);
    }

    /// Like [`Self::apply`], for a memtable that is no layer of a shard.
    pub(crate) fn set(&self, key: &[u8], entry: Entry) {
        self.apply(key, entry, Index(0));
    }

    /// Copies the current entry of every key into `other`, unless one of the `newer` memtables hides it.
    pub(super) fn copy_into(&self, other: &Self, newer: &[Rc<Self>]) {
        let own = self.state.borrow();
        for (key, newest) in own.newest.range(&[], None) {
            if !newer.iter().any(|memtable| memtable.contains(key)) {
                other.apply(key, newest.entry.to_entry(), own.index_of(newest.stamp));
                // The older memtables may have the key too.
                let mut state = other.state.borrow_mut();
                state.newest.find(key).into_iter().for_each(|id| state.mark_rewritten(id));
            }
        }
        self.flush_at.get().into_iter().for_each(|at| other.flush_by(at));
        if let Some(since) = self.hides_corruption_since.get() {
            other.record_hidden_corruption(since);
        }
    }

    /// What this memtable holds for a key now.
    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.get_at(key, None).map(|(entry, _)| entry)
    }

    /// A key's entry as of `sequence`, or now, and the index that has applied it. That is 0 for a predicate's
    /// tombstone, which the shard's floor covers.
    #[inline]
    pub(super) fn get_at(&self, key: &[u8], sequence: Option<Sequence>) -> Option<(Entry, Index)> {
        let state = self.state.borrow();
        match state.newest.find(key).and_then(|id| state.seen(id, sequence)) {
            Some((entry, stamp)) => Some((entry.to_entry(), state.index_of(stamp))),
            None => Some((self.predicates.tombstone(key)?, Index(0))),
        }
    }

    /// Speeds up the next lookups of these keys.
    pub(super) fn warm<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.state.borrow().newest.warm(keys, |newest| match newest.entry.content() {
            Some(SlotContent::Inline(value)) => value,
            Some(SlotContent::InLog(_)) | None => &[],
        });
    }

    /// Whether the key has a value or a tombstone here.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.state.borrow().newest.find(key).is_some() || self.predicates.tombstone(key).is_some()
    }

    /// Whether the key has a value here, and has not been written here before that.
    pub(super) fn has_only_put(&self, key: &[u8]) -> bool {
        let state = self.state.borrow();
        state.newest.find(key).is_some_and(|id| {
            let is_rewritten =
                state.rewritten.get(id.number() / 64).is_some_and(|word| word >> (id.number() % 64) & 1 == 1);
            !is_rewritten && !is_tombstone(&state.newest.at(id).1.entry)
        })
    }

    /// The bytes of the current keys and values, including values that are stored in the log.
    pub(super) fn data_bytes(&self) -> u64 {
        self.state.borrow().data_bytes
    }

    /// Returns the next keys of a walk with their entries as of `sequence`, or with their current entries if `sequence`
    /// is `None`.
    pub(super) fn slice(&self, walk: Walk<'_>, sequence: Option<Sequence>) -> Slice {
        let state = self.state.borrow();
        let mut ids = Vec::with_capacity(walk.steps_max.min(state.newest.len()));
        ids.extend(state.newest.walk(walk.from, walk.direction).take(walk.steps_max));
        let last_id = ids.last().copied();
        // A cursor skips the keys that are newer than its view without yielding, so they must not be copied.
        ids.retain(|id| state.seen(*id, sequence).is_some());
        let keys = state.newest.copy_keys(&ids);
        let last = if ids.last().copied() == last_id {
            keys.last().cloned()
        } else {
            last_id.map(|id| Bytes::copy_from_slice(state.newest.at(id).0))
        };
        let mut items = Vec::with_capacity(ids.len());
        for (id, key) in ids.into_iter().zip(keys) {
            let seen = state.seen(id, sequence);
            items.extend(seen.map(|(entry, stamp)| (key, entry.to_entry(), state.index_of(stamp))));
        }
        Slice { items, last }
    }

    /// The keys whose value is large and has an extent in `segment`.
    pub(super) fn large_keys(&self, segment: SegmentId) -> Vec<Bytes> {
        let state = self.state.borrow();
        let is_in_segment = |entry: &Stored| entry.extents().iter().any(|extent| extent.segment == segment);
        let large = state.large.iter().map(|id| state.newest.at(*id));
        large
            .filter(|(_, newest)| is_in_segment(&newest.entry))
            .map(|(key, _)| Bytes::copy_from_slice(key))
            .collect()
    }

    /// The memory that the newest versions of the keys from `start` up to but not including `end` take, in bytes.
    pub(crate) fn bytes_between(&self, start: &[u8], end: &[u8]) -> usize {
        let state = self.state.borrow();
        let range = state.newest.range(start, Some(end));
        range.map(|(key, newest)| KEY_COST + key.len() + heap_bytes(&newest.entry)).sum()
    }

    /// Counts the items and tombstones from `start` up to but not including `end`, which must not be below `start`.
    /// Visits every key that it counts, and stops after `items_max`.
    pub(super) fn counts_within(&self, start: &[u8], end: Option<&[u8]>, items_max: usize) -> Counts {
        let state = self.state.borrow();
        state.newest.range(start, end).take(items_max).fold(Counts::default(), |sum, (_, newest)| {
            sum + Counts { items: 1, tombstones: u64::from(is_tombstone(&newest.entry)) }
        })
    }

    /// How many keys there are, tombstones included.
    pub(crate) fn len(&self) -> usize {
        self.state.borrow().newest.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0 && self.predicates.is_empty()
    }

    /// How many keys map to a tombstone.
    pub(crate) fn tombstones(&self) -> usize {
        self.state.borrow().tombstones
    }

    /// How many overwritten versions are retained for older views.
    #[cfg(test)]
    pub(super) fn old_version_count(&self) -> usize {
        self.state.borrow().old_versions.values().map(Vec::len).sum()
    }

    /// Recomputes the counters and asserts that they match.
    #[cfg(test)]
    pub(super) fn check(&self) {
        let state = self.state.borrow();
        let (mut bytes, mut segments) = (0, BTreeMap::new());
        let all = || state.newest.range(&[], None);
        let newest = all().map(|(key, newest)| (key, &newest.entry, KEY_COST + key.len()));
        let old_versions =
            state.old_versions.iter().flat_map(|(key, list)| list.iter().map(move |version| (key, version)));
        let old_versions =
            old_versions.map(|(id, version)| (state.newest.at(*id).0, &version.entry, OLD_VERSION_COST));
        for (key, entry, cost) in newest.chain(old_versions) {
            bytes += cost + heap_bytes(entry);
            for (segment, length) in contributions(key, entry.extents()) {
                *segments.entry(segment).or_default() += length;
            }
        }
        assert_eq!((state.bytes, &state.segments), (bytes, &segments));
        let tombstones = all().filter(|(_, newest)| is_tombstone(&newest.entry)).count();
        assert_eq!(state.tombstones, tombstones);
        let data = all().map(|(key, newest)| data_bytes(key, &newest.entry));
        assert_eq!(state.data_bytes, data.sum::<u64>());
        let large = all().filter(|(_, newest)| is_large(&newest.entry));
        assert_eq!(state.large, large.filter_map(|(key, _)| state.newest.find(key)).collect());
        let kept: usize = state.view_groups.values().map(|group| group.owned.len()).sum();
        let versions: usize = state.old_versions.values().map(Vec::len).sum();
        assert_eq!(kept + state.released.len(), versions, "every old version has one owner");
    }

    /// Memory in use, including versions for old views, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.state.borrow().bytes
    }

    /// The log bytes (keys and regions) that this memtable's versions point to, by segment. Versions retained for old
    /// views count too.
    pub(crate) fn segments(&self) -> Ref<'_, BTreeMap<SegmentId, u64>> {
        Ref::map(self.state.borrow(), |state| &state.segments)
    }

    fn release(&self, sequence: Sequence) {
        let mut state = self.state.borrow_mut();
        let group = state.view_groups.get_mut(&sequence).expect("an open view has a group");
        group.views -= 1;
        if group.views == 0 {
            let group = state.view_groups.remove(&sequence).unwrap_or_default();
            state.released.extend(group.owned.into_iter().map(|key| (sequence, key)));
            state.handle_released(RELEASED_AT_ONCE);
        }
    }
}

impl State {
    fn set(&mut self, key: &[u8], entry: Stored, applied: Index) {
        self.handle_released(RELEASED_PER_WRITE);
        let now = self.now;
        self.written = true;
        self.applied = self.applied.max(applied);
        self.count(key, &entry);
        self.tombstones += usize::from(is_tombstone(&entry));
        self.data_bytes += data_bytes(key, &entry);
        let is_large = is_large(&entry);
        self.lists_log_values &= is_large || entry.extents().is_empty();
        self.bytes += heap_bytes(&entry);
        let (id, old) = self.newest.insert(key, Newest { since: now, stamp: Stamp(applied.0 as u32), entry });
        if is_large {
            self.large.insert(id);
        } else {
            self.large.remove(&id);
        }
        let Some(old) = old else {
            self.bytes += KEY_COST + key.len();
            return;
        };
        self.mark_rewritten(id);
        self.tombstones -= usize::from(is_tombstone(&old.entry));
        self.data_bytes -= data_bytes(key, &old.entry);
        let owner = self.view_groups.last_entry().filter(|group| *group.key() >= old.since);
        let Some(mut owner) = owner else {
            self.bytes -= heap_bytes(&old.entry);
            Self::uncount(&mut self.segments, key, &old.entry);
            return;
        };
        owner.get_mut().owned.push(id);
        let version = OldVersion { since: old.since, until: now, stamp: old.stamp, entry: old.entry };
        // By default the first push reserves four versions, of which only one is counted.
        self.old_versions.entry(id).or_insert_with(|| Vec::with_capacity(1)).push(version);
        self.bytes += OLD_VERSION_COST;
    }

    fn mark_rewritten(&mut self, id: KeyId) {
        self.rewritten.resize(self.rewritten.len().max(id.number() / 64 + 1), 0);
        self.rewritten[id.number() / 64] |= 1 << (id.number() % 64);
    }

    /// The latest index with these low bits. It is never below the index that was stamped.
    fn index_of(&self, stamp: Stamp) -> Index {
        Index(self.applied.0 - u64::from((self.applied.0 as u32).wrapping_sub(stamp.0)))
    }

    /// A key's entry as of `sequence`, or its current entry if that is `None`.
    fn seen(&self, id: KeyId, sequence: Option<Sequence>) -> Option<(&Stored, Stamp)> {
        let (_, newest) = self.newest.at(id);
        let Some(sequence) = sequence.filter(|sequence| newest.since > *sequence) else {
            return Some((&newest.entry, newest.stamp));
        };
        let old_versions = self.old_versions.get(&id)?;
        let position = old_versions.partition_point(|version| version.until <= sequence);
        let version = old_versions.get(position).filter(|version| version.since <= sequence)?;
        Some((&version.entry, version.stamp))
    }

    /// Handles up to `versions` released versions: each passes to an older view or is freed.
    fn handle_released(&mut self, versions: usize) {
        for _ in 0..versions {
            let Some((gone, key)) = self.released.pop_front() else { return };
            let list = self.old_versions.get_mut(&key).expect("a released version is still stored");
            let position = list.partition_point(|version| version.until <= gone);
            let version = &list[position];
            assert!(version.since <= gone, "the owner of a version sees it");
            // Only older views can need this version. The dropped view `gone` was the newest one that saw it, and views
            // from `until` on see a later version.
            if let Some((_, group)) = self.view_groups.range_mut(version.since..gone).next_back() {
                group.owned.push(key);
                continue;
            }
            let version = list.remove(position);
            if list.is_empty() {
                self.old_versions.remove(&key);
            }
            self.bytes -= OLD_VERSION_COST + heap_bytes(&version.entry);
            Self::uncount(&mut self.segments, self.newest.at(key).0, &version.entry);
        }
    }

    fn count(&mut self, key: &[u8], entry: &Stored) {
        for (segment, bytes) in contributions(key, entry.extents()) {
            *self.segments.entry(segment).or_default() += bytes;
        }
    }

    fn uncount(segments: &mut BTreeMap<SegmentId, u64>, key: &[u8], entry: &Stored) {
        for (segment, bytes) in contributions(key, entry.extents()) {
            let count = segments.get_mut(&segment).expect("every version was counted");
            *count -= bytes;
            if *count == 0 {
                segments.remove(&segment);
            }
        }
    }
}

/// Which keys a [`Slice`] covers.
#[derive(Clone, Copy)]
pub(super) struct Walk<'a> {
    /// The lower bound of a forward walk, or the upper bound of a backward one.
    pub(super) from: Bound<&'a [u8]>,
    pub(super) direction: Direction,
    pub(super) steps_max: usize,
}

/// Part of a walk over a memtable.
pub(super) struct Slice {
    /// Each key with its entry, and the index that has applied it.
    pub(super) items: Vec<(Bytes, Entry, Index)>,
    /// The last key that was examined; `None` at the end.
    pub(super) last: Option<Bytes>,
}

/// A memtable as it was when the view was taken.
pub(super) struct MemtableView {
    memtable: Rc<Memtable>,
    sequence: Sequence,
}

impl MemtableView {
    pub(super) fn new(memtable: &Rc<Memtable>) -> Self {
        let mut state = memtable.state.borrow_mut();
        if state.written {
            state.written = false;
            state.now = Sequence(state.now.0.checked_add(1).expect("a memtable has fewer than 2^32 states"));
        }
        let sequence = Sequence(state.now.0 - 1);
        state.view_groups.entry(sequence).or_default().views += 1;
        Self { memtable: memtable.clone(), sequence }
    }

    pub(super) fn memtable(&self) -> &Rc<Memtable> {
        &self.memtable
    }

    /// See [`Memtable::get_at`].
    pub(super) fn get(&self, key: &[u8]) -> Option<(Entry, Index)> {
        self.memtable.get_at(key, Some(self.sequence))
    }

    pub(super) fn slice(&self, walk: Walk<'_>) -> Slice {
        self.memtable.slice(walk, Some(self.sequence))
    }
}

impl Clone for MemtableView {
    fn clone(&self) -> Self {
        let mut state = self.memtable.state.borrow_mut();
        state.view_groups.get_mut(&self.sequence).expect("an open view has a group").views += 1;
        Self { memtable: self.memtable.clone(), sequence: self.sequence }
    }
}

impl Drop for MemtableView {
    fn drop(&mut self) {
        self.memtable.release(self.sequence);
    }
}

fn is_tombstone(entry: &Stored) -> bool {
    matches!(entry, Stored::Tombstone(_))
}

fn data_bytes(key: &[u8], entry: &Stored) -> u64 {
    entry.content().map_or(0, |content| key.len() as u64 + content.bytes())
}

fn is_large(entry: &Stored) -> bool {
    SlotContent::is_large(entry.extents())
}

/// An entry's heap memory: its deadline, and either its inline value or its extent list and its key in `large`.
fn heap_bytes(entry: &Stored) -> usize {
    let content_bytes = match entry.content() {
        Some(SlotContent::Inline(value)) => value.len() + COUNTS_BYTES,
        Some(SlotContent::InLog(Extents::Many(extents))) => {
            size_of_val(&extents[..]) + COUNTS_BYTES + size_of::<KeyId>()
        }
        Some(SlotContent::InLog(Extents::One(_))) | None => 0,
    };
    content_bytes + entry.deadline_bytes()
}

/// The bytes that a key and its value account for in each segment. Each extent counts in its own segment, and the key
/// counts with the first extent.
pub(super) fn contributions<'a>(
    key: &'a [u8],
    extents: &'a [Extent],
) -> impl Iterator<Item = (SegmentId, u64)> + 'a {
    let keys = std::iter::once(key.len() as u64).chain(std::iter::repeat(0));
    extents.iter().zip(keys).map(|(extent, key)| (extent.segment, u64::from(extent.length) + key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete(memtable: &Memtable, keys: &[&str]) {
        for key in keys {
            memtable.set(key.as_bytes(), Entry::Tombstone(Index(1)));
        }
    }

    #[test]
    fn slice_passes_newer_keys_without_copying_them() {
        let memtable = Rc::new(Memtable::new());
        delete(&memtable, &["a", "c"]);
        let view = MemtableView::new(&memtable);
        delete(&memtable, &["b", "d"]);
        for (steps_max, last) in [(3, "c"), (4, "d")] {
            let slice = view.slice(Walk { from: Bound::Unbounded, direction: Direction::Forward, steps_max });
            assert_eq!(slice.last.unwrap(), last);
            let keys: Vec<_> = slice.items.into_iter().map(|(key, ..)| key).collect();
            assert_eq!(keys, ["a", "c"]);
            assert_eq!(keys[0].as_ptr_range().end, keys[1].as_ptr(), "the buffer has no other key");
        }
    }

    #[test]
    fn applying_index_survives_a_copy_and_the_wrap_of_its_low_bits() {
        let (memtable, copy) = (Memtable::new(), Memtable::new());
        let writes = [(b"b", Index((1 << 32) - 1)), (b"a", Index((1 << 32) + 1))];
        for (key, applied) in writes {
            memtable.apply(key, Entry::Tombstone(Index(1)), applied);
        }
        memtable.copy_into(&copy, &[]);
        for (key, applied) in writes {
            assert_eq!(copy.get_at(key, None).unwrap().1, applied);
        }
    }

    #[test]
    fn first_old_version_reserves_no_uncounted_memory() {
        let memtable = Rc::new(Memtable::new());
        delete(&memtable, &["a"]);
        let _view = MemtableView::new(&memtable);
        delete(&memtable, &["a"]);
        assert_eq!(memtable.state.borrow().old_versions.values().map(Vec::capacity).sum::<usize>(), 1);
    }
}
