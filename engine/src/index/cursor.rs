//! The cursor over several layers of an index. It lends each item from its block or memtable, and serves scans,
//! queries, checkpoints and merges alike.

use std::cmp::Ordering;
use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use krita_runtime::Runtime;

use super::memtable::{Memtable, MemtableView, Slice, Walk};
use crate::borrowed::EntryRef;
use crate::error::ReadError;
use crate::range::{Direction, ScanRange};
use crate::run::{Entry, Run, RunCursor, Use};
use crate::types::Index;

/// How many keys a cursor returns between two pauses, and the most that it copies from a memtable at once.
const STEPS: usize = 128;
/// How many keys a cursor takes from a memtable at first. The number doubles, so a short scan copies few keys.
const FIRST_STEPS: usize = 4;
/// How many keys [`MergeCursor::find`] looks up between two pauses. Each lookup skips about ten other keys.
const FINDS: usize = 16;

/// One layer of a merge. It starts before its first item.
pub(super) enum LayerCursor {
    /// The view is held as long as the cursor exists.
    View(MemtableView, MemtableWalk),
    Memtable(Rc<Memtable>, MemtableWalk),
    Run(Box<RunCursor>),
}

/// A cursor's position in a memtable.
pub(super) struct MemtableWalk {
    from: Bound<Bytes>,
    direction: Direction,
    /// The maximum number of keys in the next slice that is read from the memtable.
    steps_max: usize,
    /// The rest of the last slice, which starts with the current item.
    items: std::vec::IntoIter<(Bytes, Entry, Index)>,
    exhausted: bool,
}

impl MemtableWalk {
    fn new(from: Bound<&[u8]>, direction: Direction) -> Self {
        let (from, items) = (from.map(Bytes::copy_from_slice), Vec::new().into_iter());
        Self { from, direction, steps_max: FIRST_STEPS, items, exhausted: false }
    }

    /// Moves to the next item, if there is one. `slice` reads several items at once, starting at the walk's position.
    fn advance(&mut self, slice: impl Fn(Walk<'_>) -> Slice) -> bool {
        self.items.next();
        while self.items.as_slice().is_empty() {
            if self.exhausted {
                return false;
            }
            let from = self.from.as_ref().map(|key| &key[..]);
            let slice = slice(Walk { from, direction: self.direction, steps_max: self.steps_max });
            self.steps_max = (2 * self.steps_max).min(STEPS);
            match slice.last {
                Some(last) => self.from = Bound::Excluded(last),
                None => self.exhausted = true,
            }
            self.items = slice.items.into_iter();
        }
        true
    }
}

impl LayerCursor {
    pub(super) fn view(view: MemtableView, from: Bound<&[u8]>, direction: Direction) -> Self {
        Self::View(view, MemtableWalk::new(from, direction))
    }

    /// A cursor over a memtable that no longer changes.
    pub(super) fn memtable(memtable: &Rc<Memtable>, from: Bound<&[u8]>, direction: Direction) -> Self {
        Self::Memtable(memtable.clone(), MemtableWalk::new(from, direction))
    }

    pub(super) fn run(cursor: RunCursor) -> Self {
        Self::Run(Box::new(cursor))
    }

    fn has_predicates(&self) -> bool {
        match self {
            Self::View(view, _) => !view.memtable().predicates.is_empty(),
            Self::Memtable(memtable, _) => !memtable.predicates.is_empty(),
            Self::Run(cursor) => cursor.run().has_predicates(),
        }
    }

    fn predicate_tombstone(&self, key: &[u8]) -> Option<Entry> {
        match self {
            Self::View(view, _) => view.memtable().predicates.tombstone(key),
            Self::Memtable(memtable, _) => memtable.predicates.tombstone(key),
            Self::Run(cursor) => cursor.run().predicate_tombstone(key),
        }
    }

    /// Like [`Self::advance`], without I/O. After `None`, the caller must call that instead.
    #[inline]
    fn advance_now(&mut self) -> Option<bool> {
        match self {
            Self::View(view, walk) => Some(walk.advance(|walk| view.slice(walk))),
            Self::Memtable(memtable, walk) => Some(walk.advance(|walk| memtable.slice(walk, None))),
            Self::Run(cursor) => cursor.advance_in_block().then_some(true),
        }
    }

    /// Moves to the next item. Returns false at the end.
    async fn advance(&mut self) -> Result<bool, ReadError> {
        match self {
            Self::View(..) | Self::Memtable(..) => Ok(self.advance_now() == Some(true)),
            Self::Run(cursor) => cursor.advance().await,
        }
    }

    #[inline]
    fn key(&self) -> &[u8] {
        match self {
            Self::View(_, walk) | Self::Memtable(_, walk) => &walk.items.as_slice()[0].0,
            Self::Run(cursor) => cursor.key(),
        }
    }

    /// Looks up a key in this layer. A run's cursor moves past all lower keys.
    async fn find(&mut self, key: &[u8]) -> Result<Option<Entry>, ReadError> {
        let cursor = match self {
            Self::View(view, _) => return Ok(view.get(key).map(|(entry, _)| entry)),
            Self::Memtable(memtable, _) => return Ok(memtable.get(key)),
            Self::Run(cursor) => cursor,
        };
        let is_found = cursor.skip_to(key).await? && cursor.key() == key;
        Ok(is_found.then(|| cursor.entry().to_entry()).or_else(|| self.predicate_tombstone(key)))
    }
}

/// A merging cursor over several layers, in either direction. For each key, it has the newest layer's entry. It yields
/// periodically, and must not be used after an error or a canceled call.
pub(crate) struct MergeCursor {
    runtime: Runtime,
    /// The cursors of the merged layers, newest first.
    sources: Vec<LayerCursor>,
    /// The positions of the sources that have not ended, by their keys and then by age. The first has the current item.
    order: Vec<usize>,
    /// False if no other source has the current key.
    may_be_tied: bool,
    /// The rank of a source that has left its block in [`Self::advance_now`]. It has no key until it has read the next.
    unread: Option<usize>,
    /// The direction of this cursor and of all its sources.
    direction: Direction,
    steps: usize,
    has_predicates: bool,
    /// The tombstone with which a predicate of a newer layer hides the current item.
    hidden: Option<Entry>,
}

impl MergeCursor {
    pub(super) fn new(runtime: &Runtime, sources: Vec<LayerCursor>, direction: Direction) -> Self {
        Self {
            runtime: runtime.clone(),
            order: Vec::with_capacity(sources.len()),
            has_predicates: sources.iter().any(LayerCursor::has_predicates),
            sources,
            may_be_tied: true,
            unread: None,
            direction,
            steps: 0,
            hidden: None,
        }
    }

    /// A background cursor over `runs`, ordered newest first. It is valid only within the range, which is ascending.
    pub(crate) fn over_runs(runtime: &Runtime, runs: &[Rc<Run>], range: ScanRange<'_>, purpose: Use) -> Self {
        let runs = runs.iter().filter(|run| run.overlaps(range));
        let sources = runs.map(|run| LayerCursor::run(RunCursor::new(run, range, purpose, None)));
        Self::new(runtime, sources.collect(), Direction::Forward)
    }

    /// Lets the first search of the active memtable yield about this many keys. The range may end much earlier, so
    /// the number is capped.
    pub(super) fn expecting_newest(mut self, keys: usize) -> Self {
        if let Some(LayerCursor::View(_, walk)) = self.sources.first_mut() {
            walk.steps_max = keys.clamp(FIRST_STEPS, STEPS / 4);
        }
        self
    }

    /// Whether the current item is from a run and not from a memtable.
    pub(super) fn is_at_run(&self) -> bool {
        matches!(self.sources[self.order[0]], LayerCursor::Run(_))
    }

    /// Looks up a key's entry, which may be a tombstone. Keys must be passed in ascending order; those in between are
    /// skipped without being decoded. Do not mix this with [`Self::advance`].
    pub(crate) async fn find(&mut self, key: &[u8]) -> Result<Option<Entry>, ReadError> {
        if self.steps.is_multiple_of(FINDS) {
            self.runtime.pause().await;
        }
        self.steps += 1;
        for source in &mut self.sources {
            if let Some(entry) = source.find(key).await? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Moves to the next key, which may have a tombstone. Returns false at the end.
    pub(crate) async fn advance(&mut self) -> Result<bool, ReadError> {
        if self.steps == 0 {
            self.start().await?;
        } else if !self.order.is_empty() {
            if self.steps.is_multiple_of(STEPS) {
                self.runtime.pause().await;
            }
            while let Some(rank) = self.unread.take().or_else(|| self.pass_key()) {
                let has_item = self.sources[self.order[rank]].advance().await?;
                self.reorder(rank, has_item);
                if rank == 0 {
                    break;
                }
            }
        }
        Ok(self.enter_key())
    }

    /// Like [`Self::advance`], unless that would read or pause. After `None`, the caller must call that instead.
    #[inline]
    pub(crate) fn advance_now(&mut self) -> Option<bool> {
        if self.steps.is_multiple_of(STEPS) || self.order.is_empty() {
            return None;
        }
        assert!(self.unread.is_none(), "the caller has finished the last step");
        self.unread = self.pass_key();
        self.unread.is_none().then(|| self.enter_key())
    }

    /// Moves the sources past the current key. Stops at one that must read a block first, and returns its rank.
    #[inline]
    fn pass_key(&mut self) -> Option<usize> {
        // Older layers pass the current key first, while its source still has it for the comparison.
        loop {
            let is_tied = |other: &usize| self.sources[*other].key() == self.key();
            let rank = usize::from(self.may_be_tied && self.order.get(1).is_some_and(is_tied));
            let Some(has_item) = self.sources[self.order[rank]].advance_now() else { return Some(rank) };
            self.reorder(rank, has_item);
            if rank == 0 {
                return None;
            }
        }
    }

    /// Makes the first key of the sources the current one. Returns false if all have ended.
    #[inline]
    fn enter_key(&mut self) -> bool {
        self.steps += 1;
        let Some(&first) = self.order.first() else { return false };
        if self.has_predicates {
            // A hidden key has a tombstone, so that the caller can bound its work.
            self.hidden = self.sources[..first].iter().find_map(|it| it.predicate_tombstone(self.key()));
        }
        true
    }

    /// The current key. [`Self::advance`] must have returned true.
    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.sources[self.order[0]].key()
    }

    /// The current key's entry.
    #[inline]
    pub(crate) fn entry(&self) -> EntryRef<'_> {
        self.entry_noting(|_| {})
    }

    /// Like [`Self::entry`]. If the entry is from a memtable, `note` gets the index that has applied it.
    #[inline]
    pub(crate) fn entry_noting(&self, note: impl FnOnce(Index)) -> EntryRef<'_> {
        match (&self.hidden, &self.sources[self.order[0]]) {
            (Some(tombstone), _) => tombstone.borrowed(),
            (None, LayerCursor::View(_, walk) | LayerCursor::Memtable(_, walk)) => {
                let (_, entry, applied) = &walk.items.as_slice()[0];
                note(*applied);
                entry.borrowed()
            }
            (None, LayerCursor::Run(cursor)) => cursor.entry(),
        }
    }

    /// A copy of the current item. One from a memtable shares its memory.
    pub(crate) fn to_item(&self) -> (Bytes, Entry) {
        match (&self.hidden, &self.sources[self.order[0]]) {
            (None, LayerCursor::View(_, walk) | LayerCursor::Memtable(_, walk)) => {
                let (key, entry, _) = &walk.items.as_slice()[0];
                (key.clone(), entry.clone())
            }
            (Some(_), _) | (None, LayerCursor::Run(_)) => {
                (Bytes::copy_from_slice(self.key()), self.entry().to_entry())
            }
        }
    }

    /// Advances, and returns a copy of the item; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, Entry)>, ReadError> {
        Ok(self.advance().await?.then(|| self.to_item()))
    }

    /// Moves each source to its first item. The first blocks of all runs are read at the same time.
    async fn start(&mut self) -> Result<(), ReadError> {
        let have_items = try_join_all(self.sources.iter_mut().map(LayerCursor::advance)).await?;
        for (position, has_item) in have_items.into_iter().enumerate() {
            self.order.insert(0, position);
            self.reorder(0, has_item);
        }
        Ok(())
    }

    /// Moves the source at this rank, which has just advanced, to its place in the order.
    #[inline]
    fn reorder(&mut self, mut rank: usize, has_item: bool) {
        self.may_be_tied = true;
        if !has_item {
            self.order.remove(rank);
            return;
        }
        let position = self.order[rank];
        let key = self.sources[position].key();
        while let Some(&next) = self.order.get(rank + 1) {
            let ordering = match self.direction {
                Direction::Forward => key.cmp(self.sources[next].key()),
                Direction::Backward => self.sources[next].key().cmp(key),
            };
            // If several layers have the same key, the newest layer wins.
            if ordering.then(position.cmp(&next)) == Ordering::Less {
                self.may_be_tied = rank > 0 || ordering == Ordering::Equal;
                return;
            }
            self.order.swap(rank, rank + 1);
            rank += 1;
        }
    }
}
