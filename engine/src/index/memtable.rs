//! The newest part of a shard's index: what was applied since the last freeze, in memory, sorted by key.
//!
//! It is multi-version. A reader that needs one fixed state for longer than one poll (a scan, a checkpoint, a batch
//! of gets) takes a *view*, which is a number. A version that is overwritten while a view can still see it is put
//! aside, and dropped when the last such view goes. Without views, every key has one version, however often it is
//! written.
//!
//! ```text
//!   moment        0     1     2     3     4 = now        views alive: 1 and 2
//!   key "a"       a0 ─────────────▶ a3 ────────▶         a0 is kept: views 1 and 2 see it. Its keeper is view 2
//!   key "b"       b0 ─▶ (dropped)   b1 ────────▶         nobody can see b0
//! ```
//!
//! Every version that was put aside has one *keeper*: the newest existing view that sees it. When a keeper goes, each
//! of its versions gets an older view as keeper or is dropped: some at once, the rest a few with every write, so that
//! no single call takes long.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};
use std::mem::size_of;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::Instant;

use super::key::Key;
use super::stored::Stored;
use super::tombstones::Counts;
use crate::range::Direction;
use crate::run::Entry;
use crate::types::{Extent, Extents, Held, SegmentId};

/// How many versions are handled at once when a view goes.
const RELEASED_AT_ONCE: usize = 256;
/// How many released versions each write handles: more than a write can put aside.
const RELEASED_PER_WRITE: usize = 8;

/// Memory that a key takes, besides the bytes of a long one: itself, its newest version, and a sixth for the tree's
/// nodes.
const KEY_COST: usize = (size_of::<Key>() + size_of::<Newest>()) * 7 / 6;
/// Memory that a version put aside takes: itself, and the note with its keeper.
const ASIDE_COST: usize = size_of::<Aside>() + size_of::<Key>();

/// What shared memory takes besides what it holds.
const COUNTS_BYTES: usize = 2 * size_of::<usize>();

/// A point in the order of a memtable's writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Moment(u64);

/// What a key maps to now, and since when.
struct Newest {
    since: Moment,
    entry: Stored,
}

/// What a key mapped to from `since` until just before `until`.
struct Aside {
    since: Moment,
    until: Moment,
    entry: Stored,
}

/// The views of one moment.
#[derive(Default)]
struct Watch {
    views: usize,
    /// The keys of the versions that these views keep, once for each version.
    keeps: Vec<Key>,
}

/// One memtable; see the module.
pub(crate) struct Memtable {
    state: RefCell<State>,
    /// See [`Memtable::hides_damage_since`].
    hides_damage_since: Cell<Option<Instant>>,
}

struct State {
    newest: BTreeMap<Key, Newest>,
    /// In ascending order for each key; never empty.
    aside: BTreeMap<Key, Vec<Aside>>,
    /// The moment of the next writes; later than that of any view.
    now: Moment,
    /// Whether something was written at `now`.
    written: bool,
    watches: BTreeMap<Moment, Watch>,
    /// Versions whose keeper is gone, by the keeper's moment.
    released: VecDeque<(Moment, Key)>,
    bytes: usize,
    /// Of the keys and values in `newest`, without tombstones.
    data_bytes: u64,
    tombstones: usize,
    /// The keys whose newest value has several extents.
    large: BTreeSet<Key>,
    /// Bytes to which the versions here point, by segment; never 0.
    segments: BTreeMap<SegmentId, u64>,
}

impl Memtable {
    pub(crate) fn new() -> Self {
        Self {
            state: RefCell::new(State {
                newest: BTreeMap::new(),
                aside: BTreeMap::new(),
                now: Moment(1),
                written: false,
                watches: BTreeMap::new(),
                released: VecDeque::new(),
                bytes: 0,
                data_bytes: 0,
                tombstones: 0,
                large: BTreeSet::new(),
                segments: BTreeMap::new(),
            }),
            hides_damage_since: Cell::new(None),
        }
    }

    /// Since when a key here is known to hide a damaged value of a run, if one does.
    pub(super) fn hides_damage_since(&self) -> Option<Instant> {
        self.hides_damage_since.get()
    }

    pub(super) fn note_hidden_damage(&self, now: Instant) {
        self.hides_damage_since.set(Some(self.hides_damage_since.get().unwrap_or(now)));
    }

    /// Maps the key to `entry`. The key is copied, since the given bytes may be part of a frame.
    pub(super) fn set(&self, key: &[u8], entry: Entry) {
        self.state.borrow_mut().set(key, Stored::new(entry));
    }

    /// Maps all keys here to what they map to now in `other`, too.
    pub(super) fn copy_into(&self, other: &Self) {
        for (key, newest) in &self.state.borrow().newest {
            other.set(key.as_slice(), newest.entry.to_entry());
        }
        if let Some(since) = self.hides_damage_since.get() {
            other.note_hidden_damage(since);
        }
    }

    /// What this memtable holds for a key now.
    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        let state = self.state.borrow();
        // Short keys compare faster than slices.
        let newest = Key::short(key).map_or_else(|| state.newest.get(key), |short| state.newest.get(&short));
        newest.map(|newest| newest.entry.to_entry())
    }

    /// Whether the key has a value or a tombstone here.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let newest = &self.state.borrow().newest;
        Key::short(key).map_or_else(|| newest.contains_key(key), |short| newest.contains_key(&short))
    }

    /// The bytes of the current keys and values, also of those in the log.
    pub(super) fn data_bytes(&self) -> u64 {
        self.state.borrow().data_bytes
    }

    /// Looks at the next keys: what they mapped to at `moment`, or what they map to now if there is none.
    pub(super) fn slice(&self, walk: Walk<'_>, moment: Option<Moment>) -> Slice {
        let state = self.state.borrow();
        match walk.direction {
            Direction::Forward => {
                let keys = state.newest.range::<[u8], _>((walk.from, Bound::Unbounded));
                state.slice(keys.take(walk.steps_max), moment)
            }
            Direction::Backward => {
                let keys = state.newest.range::<[u8], _>((Bound::Unbounded, walk.from));
                state.slice(keys.rev().take(walk.steps_max), moment)
            }
        }
    }

    /// The keys of values with several extents, one of them in `segment`.
    pub(super) fn large_keys(&self, segment: SegmentId) -> Vec<Bytes> {
        let state = self.state.borrow();
        let extents = |key: &Key| state.newest[key.as_slice()].entry.extents();
        let large =
            state.large.iter().filter(|key| extents(key).iter().any(|extent| extent.segment == segment));
        large.map(Key::to_bytes).collect()
    }

    /// The memory that the newest versions of the keys from `start` up to but not including `end` take, in bytes.
    pub(crate) fn bytes_between(&self, start: &[u8], end: &[u8]) -> usize {
        let state = self.state.borrow();
        let range = state.newest.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        range
            .map(|(key, newest)| KEY_COST + Key::heap_bytes(key.as_slice()) + heap_bytes(&newest.entry))
            .sum()
    }

    /// What it holds from `start` up to but not including `end`, which must not be lower. Visits each of these keys.
    pub(super) fn counts_within(&self, start: &[u8], end: Option<&[u8]>) -> Counts {
        let state = self.state.borrow();
        let bounds = (Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded));
        state.newest.range::<[u8], _>(bounds).fold(Counts::default(), |sum, (_, newest)| {
            sum + Counts { items: 1, tombstones: u64::from(is_tombstone(&newest.entry)) }
        })
    }

    /// How many keys there are, tombstones included.
    pub(crate) fn len(&self) -> usize {
        self.state.borrow().newest.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.borrow().newest.is_empty()
    }

    /// How many keys map to a tombstone.
    pub(crate) fn tombstones(&self) -> usize {
        self.state.borrow().tombstones
    }

    /// How many versions exist only for old views.
    #[cfg(test)]
    pub(super) fn versions_aside(&self) -> usize {
        self.state.borrow().aside.values().map(Vec::len).sum()
    }

    /// Counts everything again and compares.
    #[cfg(test)]
    pub(super) fn check(&self) {
        let state = self.state.borrow();
        let (mut bytes, mut segments) = (0, BTreeMap::new());
        let newest = state
            .newest
            .iter()
            .map(|(key, newest)| (key, &newest.entry, KEY_COST + Key::heap_bytes(key.as_slice())));
        let aside = state.aside.iter().flat_map(|(key, list)| list.iter().map(move |version| (key, version)));
        let aside = aside.map(|(key, version)| (key, &version.entry, ASIDE_COST));
        for (key, entry, cost) in newest.chain(aside) {
            bytes += cost + heap_bytes(entry);
            for (segment, length) in contributions(key.as_slice(), entry.extents()) {
                *segments.entry(segment).or_default() += length;
            }
        }
        assert_eq!((state.bytes, &state.segments), (bytes, &segments));
        let tombstones = state.newest.values().filter(|newest| is_tombstone(&newest.entry)).count();
        assert_eq!(state.tombstones, tombstones);
        let data = state.newest.iter().map(|(key, newest)| data_bytes(key.as_slice(), &newest.entry));
        assert_eq!(state.data_bytes, data.sum::<u64>());
        let large = state.newest.iter().filter(|(_, newest)| is_large(&newest.entry)).map(|(key, _)| key);
        assert!(large.eq(&state.large));
        let kept: usize = state.watches.values().map(|watch| watch.keeps.len()).sum();
        let versions: usize = state.aside.values().map(Vec::len).sum();
        assert_eq!(kept + state.released.len(), versions, "every version put aside has one keeper");
    }

    /// Memory in use, including versions for old views, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.state.borrow().bytes
    }

    /// Bytes (keys and regions) to which the versions here point, by segment, including versions for old views.
    pub(crate) fn segments(&self) -> Ref<'_, BTreeMap<SegmentId, u64>> {
        Ref::map(self.state.borrow(), |state| &state.segments)
    }

    fn release(&self, moment: Moment) {
        let mut state = self.state.borrow_mut();
        let watch = state.watches.get_mut(&moment).expect("a living view is watched");
        watch.views -= 1;
        if watch.views == 0 {
            let watch = state.watches.remove(&moment).unwrap_or_default();
            state.released.extend(watch.keeps.into_iter().map(|key| (moment, key)));
            state.look_after(RELEASED_AT_ONCE);
        }
    }
}

impl State {
    fn set(&mut self, key: &[u8], entry: Stored) {
        self.look_after(RELEASED_PER_WRITE);
        let now = self.now;
        self.written = true;
        self.count(key, &entry);
        self.tombstones += usize::from(is_tombstone(&entry));
        self.data_bytes += data_bytes(key, &entry);
        let is_large = is_large(&entry);
        let present = match self.newest.entry(Key::new(key)) {
            btree_map::Entry::Occupied(present) => present.into_mut(),
            btree_map::Entry::Vacant(vacant) => {
                self.bytes += KEY_COST + Key::heap_bytes(key) + heap_bytes(&entry);
                if is_large {
                    self.large.insert(vacant.key().clone());
                }
                vacant.insert(Newest { since: now, entry });
                return;
            }
        };
        self.bytes += heap_bytes(&entry);
        let old = std::mem::replace(present, Newest { since: now, entry });
        self.tombstones -= usize::from(is_tombstone(&old.entry));
        self.data_bytes -= data_bytes(key, &old.entry);
        if is_large {
            self.large.insert(Key::new(key));
        } else if !self.large.is_empty() {
            self.large.remove(key);
        }
        let keeper = self.watches.last_entry().filter(|watch| *watch.key() >= old.since);
        let Some(mut keeper) = keeper else {
            self.bytes -= heap_bytes(&old.entry);
            self.uncount(key, &old.entry);
            return;
        };
        let (shared, _) = self.newest.get_key_value(key).expect("the key was just there");
        keeper.get_mut().keeps.push(shared.clone());
        let aside = Aside { since: old.since, until: now, entry: old.entry };
        self.aside.entry(shared.clone()).or_default().push(aside);
        self.bytes += ASIDE_COST;
    }

    fn slice<'a>(
        &'a self,
        keys: impl Iterator<Item = (&'a Key, &'a Newest)>,
        moment: Option<Moment>,
    ) -> Slice {
        let (mut items, mut last) = (Vec::new(), None);
        for (key, newest) in keys {
            if let Some(entry) = self.seen(key, newest, moment) {
                items.push((key.to_bytes(), entry.to_entry()));
            }
            last = Some(key);
        }
        Slice { items, last: last.map(Key::to_bytes) }
    }

    /// What a view of `moment` sees of a key, or what the key maps to now if there is none.
    fn seen<'a>(&'a self, key: &Key, newest: &'a Newest, moment: Option<Moment>) -> Option<&'a Stored> {
        let Some(moment) = moment.filter(|moment| newest.since > *moment) else { return Some(&newest.entry) };
        let aside = self.aside.get(key)?;
        let position = aside.partition_point(|version| version.until <= moment);
        aside.get(position).filter(|version| version.since <= moment).map(|version| &version.entry)
    }

    /// Takes up to `versions` of those that lost their keeper, and finds each a new one or drops it.
    fn look_after(&mut self, versions: usize) {
        for _ in 0..versions {
            let Some((gone, key)) = self.released.pop_front() else { return };
            let list = self.aside.get_mut(&key).expect("what has lost its keeper is still put aside");
            let position = list.partition_point(|version| version.until <= gone);
            let version = &list[position];
            assert!(version.since <= gone, "the keeper of a version sees it");
            // No view exists between `gone` and `until`: the keeper was the newest, and later views see later
            // versions.
            if let Some((_, watch)) = self.watches.range_mut(version.since..gone).next_back() {
                watch.keeps.push(key);
                continue;
            }
            let version = list.remove(position);
            if list.is_empty() {
                self.aside.remove(&key);
            }
            self.bytes -= ASIDE_COST + heap_bytes(&version.entry);
            self.uncount(key.as_slice(), &version.entry);
        }
    }

    fn count(&mut self, key: &[u8], entry: &Stored) {
        for (segment, bytes) in contributions(key, entry.extents()) {
            *self.segments.entry(segment).or_default() += bytes;
        }
    }

    fn uncount(&mut self, key: &[u8], entry: &Stored) {
        for (segment, bytes) in contributions(key, entry.extents()) {
            let count = self.segments.get_mut(&segment).expect("every version was counted");
            *count -= bytes;
            if *count == 0 {
                self.segments.remove(&segment);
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
    pub(super) items: Vec<(Bytes, Entry)>,
    /// The last key that was looked at; `None` at the end.
    pub(super) last: Option<Bytes>,
}

/// A memtable as it was when the view was taken.
pub(super) struct MemtableView {
    memtable: Rc<Memtable>,
    moment: Moment,
}

impl MemtableView {
    pub(super) fn new(memtable: &Rc<Memtable>) -> Self {
        let mut state = memtable.state.borrow_mut();
        if state.written {
            state.written = false;
            state.now = Moment(state.now.0 + 1);
        }
        let moment = Moment(state.now.0 - 1);
        state.watches.entry(moment).or_default().views += 1;
        Self { memtable: memtable.clone(), moment }
    }

    pub(super) fn memtable(&self) -> &Rc<Memtable> {
        &self.memtable
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        let state = self.memtable.state.borrow();
        let (key, newest) = state.newest.get_key_value(key)?;
        state.seen(key, newest, Some(self.moment)).map(Stored::to_entry)
    }

    pub(super) fn slice(&self, walk: Walk<'_>) -> Slice {
        self.memtable.slice(walk, Some(self.moment))
    }
}

impl Clone for MemtableView {
    fn clone(&self) -> Self {
        let mut state = self.memtable.state.borrow_mut();
        state.watches.get_mut(&self.moment).expect("a living view is watched").views += 1;
        Self { memtable: self.memtable.clone(), moment: self.moment }
    }
}

impl Drop for MemtableView {
    fn drop(&mut self) {
        self.memtable.release(self.moment);
    }
}

fn is_tombstone(entry: &Stored) -> bool {
    matches!(entry, Stored::Tombstone(_))
}

fn data_bytes(key: &[u8], entry: &Stored) -> u64 {
    entry.held().map_or(0, |held| key.len() as u64 + held.bytes())
}

/// Whether the entry's value has several extents.
fn is_large(entry: &Stored) -> bool {
    matches!(entry.held(), Some(Held::InLog(Extents::Many(_))))
}

/// Memory of an entry beyond its own size: its deadline, and its value; or its extents, and the key's place among the
/// large ones.
fn heap_bytes(entry: &Stored) -> usize {
    let held_bytes = match entry.held() {
        Some(Held::Here(value)) => value.len() + COUNTS_BYTES,
        Some(Held::InLog(Extents::Many(extents))) => {
            size_of_val(&extents[..]) + COUNTS_BYTES + size_of::<Key>()
        }
        Some(Held::InLog(Extents::One(_))) | None => 0,
    };
    held_bytes + entry.deadline_bytes()
}

/// What a key's value adds to each segment: its region there, and the key together with the first extent.
pub(super) fn contributions<'a>(
    key: &'a [u8],
    extents: &'a [Extent],
) -> impl Iterator<Item = (SegmentId, u64)> + 'a {
    let keys = std::iter::once(key.len() as u64).chain(std::iter::repeat(0));
    extents.iter().zip(keys).map(|(extent, key)| (extent.segment, u64::from(extent.length) + key))
}
