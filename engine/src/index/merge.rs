//! Merges layers: when to merge runs, the cursor over several layers, and writing a run.
//!
//! # Policy
//!
//! The oldest run is the *base*, and all others are *young*. At rest there are at most [`YOUNG_MAX`] young runs. With
//! one more, the newest runs are merged, up to the first one that is larger than their sum. This is the binomial scheme
//! of "Bigtable Merge Compaction" (Mathieu, Staelin, Young, Yousefi 2014), driven by sizes alone: with K runs, an item
//! of n equal flushes is rewritten at most d times, where C(K + d, d) >= n. Once the young runs exceed
//! [`young_bytes_max`], all runs are merged into a new base. A tombstone counts with the size of the value that it may
//! hide. [`super::tombstones`] triggers further merges where tombstones are dense or slow down scans.
//!
//! In the steady state, an index of pointers has a write amplification of about 1 + d + 4, flush included, because the
//! base is rewritten whenever a quarter of its size has been added. A test measures 4.2 for an index of 16 flushes, 5.6
//! for 64, and 7.7 for 1024. With inline values, it is about 1 + d + 1.

use std::io;
use std::ops::{Bound, Range};
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use krita_runtime::Runtime;

use super::memtable::{Memtable, MemtableView, Slice, Walk};
use crate::error::ReadError;
use crate::predicate::Predicates;
use crate::range::Direction;
use crate::run::{
    Entry, ReverseRunCursor, Run, RunCursor, RunFormat, RunIdentity, RunRecord, RunWriter, Sample, Sampler,
    Use,
};

/// The maximum number of young runs when no merge is due.
pub(crate) const YOUNG_MAX: usize = 7;
/// When no merge is due, the young runs of an index of pointers take at most `1 / BASE_SHARE` of the base's size.
const BASE_SHARE: u64 = 4;
/// A run whose average item is longer than this consists mostly of inline values.
const POINTER_ITEM_BYTES_MAX: u64 = 96;
/// How many keys a cursor returns between two pauses, and the most that it copies from a memtable at once.
const STEPS: usize = 128;
/// How many keys a cursor takes from a memtable at first. The number doubles, so a short scan copies few keys.
const FIRST_STEPS: usize = 4;
/// How many keys [`MergeCursor::find`] looks up between two pauses. Each lookup skips about ten other keys.
const FINDS: usize = 16;

/// Whether a run consists mostly of inline values.
pub(crate) fn holds_values(run: &Run) -> bool {
    run.plain_length() > run.record().items * POINTER_ITEM_BYTES_MAX
}

/// The size limit of the young runs above this base. It is low for an index of pointers, because only a merge reveals
/// how much of the log is dead. Runs with inline values are most of the data and expensive to merge, so they may grow
/// as large as the base.
pub(crate) fn young_bytes_max(base: &Run) -> u64 {
    if holds_values(base) { base.record().length } else { young_bytes_least(base.record()) }
}

/// Like [`young_bytes_max`], but always returns the low limit. Used when disk space matters more than write
/// amplification.
pub(crate) fn young_bytes_least(base: &RunRecord) -> u64 {
    base.length / BASE_SHARE
}

/// Estimates the bytes of inline values in `base` that this many tombstones hide. Tombstones are short, so without
/// this, deletes alone would never trigger the merge that frees the values and speeds up scans.
pub(crate) fn hidden_inline_bytes(tombstones: u64, base: &Run) -> u64 {
    let RunRecord { length, items, .. } = *base.record();
    if holds_values(base) { tombstones.saturating_mul(length / items.max(1)) } else { 0 }
}

/// The size of the young runs of inline values whose keys follow those of all older runs, as a sorted load writes them.
/// They hide nothing, so they extend the base.
pub(crate) fn appended_bytes(runs: &[Rc<Run>]) -> u64 {
    let pairs = runs.windows(2).rev();
    let is_inline = |run: &Run| holds_values(run) && run.segments().is_empty();
    let appended = pairs.take_while(|pair| is_inline(&pair[0]) && pair[0].first_key() > pair[1].last_key());
    appended.map(|pair| pair[0].record().length).sum()
}

/// Which neighbouring runs to merge now. Sizes are in bytes, newest first. `None` if no merge is needed.
pub(crate) fn merge_plan(sizes: &[u64], young_bytes_max: u64) -> Option<Range<usize>> {
    let (_, young) = sizes.split_last()?;
    if young.iter().sum::<u64>() > young_bytes_max {
        return Some(0..sizes.len());
    }
    if young.len() <= YOUNG_MAX {
        return None;
    }
    let mut merged = young[0];
    let mut count = 1;
    while let Some(next) = young.get(count).filter(|next| count < 2 || **next <= merged) {
        merged += next;
        count += 1;
    }
    Some(0..count)
}

/// One layer of a merge.
pub(super) struct LayerCursor {
    layer: Layer,
    /// The next key of this layer, if it was read already.
    head: Option<(Bytes, Entry)>,
    ended: bool,
}

enum Layer {
    /// The view is held as long as the cursor exists.
    View(MemtableView, MemtableWalk),
    Memtable(Rc<Memtable>, MemtableWalk),
    Run(Box<RunCursor>),
    ReverseRun(Box<ReverseRunCursor>),
}

/// A cursor's position in a memtable.
struct MemtableWalk {
    from: Bound<Bytes>,
    direction: Direction,
    /// The maximum number of keys in the next slice that is read from the memtable.
    steps_max: usize,
    items: std::vec::IntoIter<(Bytes, Entry)>,
    exhausted: bool,
}

impl MemtableWalk {
    fn new(from: Bound<&[u8]>, direction: Direction) -> Self {
        let (from, items) = (from.map(Bytes::copy_from_slice), Vec::new().into_iter());
        Self { from, direction, steps_max: FIRST_STEPS, items, exhausted: false }
    }

    /// Returns the next item. `slice` reads several items at once, starting at the walk's position.
    fn next(&mut self, slice: impl Fn(Walk<'_>) -> Slice) -> Option<(Bytes, Entry)> {
        loop {
            if let Some(item) = self.items.next() {
                return Some(item);
            }
            if self.exhausted {
                return None;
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
    }
}

impl LayerCursor {
    pub(super) fn view(view: MemtableView, from: Bound<&[u8]>, direction: Direction) -> Self {
        Self::new(Layer::View(view, MemtableWalk::new(from, direction)))
    }

    /// A cursor over a memtable that no longer changes.
    pub(super) fn memtable(memtable: &Rc<Memtable>, from: Bound<&[u8]>, direction: Direction) -> Self {
        Self::new(Layer::Memtable(memtable.clone(), MemtableWalk::new(from, direction)))
    }

    pub(super) fn run(cursor: RunCursor) -> Self {
        Self::new(Layer::Run(Box::new(cursor)))
    }

    pub(super) fn reverse_run(cursor: ReverseRunCursor) -> Self {
        Self::new(Layer::ReverseRun(Box::new(cursor)))
    }

    fn new(layer: Layer) -> Self {
        Self { layer, head: None, ended: false }
    }

    fn predicates(&self) -> &Predicates {
        match &self.layer {
            Layer::View(view, _) => &view.memtable().predicates,
            Layer::Memtable(memtable, _) => &memtable.predicates,
            Layer::Run(cursor) => cursor.run().predicates(),
            Layer::ReverseRun(cursor) => cursor.run().predicates(),
        }
    }

    async fn fill(&mut self) -> Result<(), ReadError> {
        if self.head.is_some() || self.ended {
            return Ok(());
        }
        self.head = match &mut self.layer {
            Layer::View(view, walk) => walk.next(|walk| view.slice(walk)),
            Layer::Memtable(memtable, walk) => walk.next(|walk| memtable.slice(walk, None)),
            Layer::Run(cursor) => cursor.next().await?,
            Layer::ReverseRun(cursor) => cursor.next().await?,
        };
        self.ended = self.head.is_none();
        Ok(())
    }

    /// Looks up a key in this layer. A run's cursor moves past all lower keys.
    async fn find(&mut self, key: &[u8]) -> Result<Option<Entry>, ReadError> {
        let cursor = match &mut self.layer {
            Layer::View(view, _) => return Ok(view.get(key)),
            Layer::Memtable(memtable, _) => return Ok(memtable.get(key)),
            Layer::Run(cursor) => cursor,
            Layer::ReverseRun(_) => unreachable!("only a forward cursor finds keys"),
        };
        if self.head.as_ref().is_none_or(|(head, _)| &head[..] < key) && !self.ended {
            cursor.skip_to(key).await?;
            self.head = cursor.next().await?;
            self.ended = self.head.is_none();
        }
        let found = self.head.as_ref().filter(|(head, _)| head == key).map(|(_, entry)| entry.clone());
        Ok(found.or_else(|| self.predicates().tombstone(key)))
    }
}

/// A merging iterator over several layers, in either direction. For each key, it returns the newest layer's entry. It
/// yields periodically, and must not be used after an error.
pub(crate) struct MergeCursor {
    runtime: Runtime,
    /// The cursors of the merged layers, newest first.
    sources: Vec<LayerCursor>,
    /// The direction of this cursor and of all its sources.
    direction: Direction,
    steps: usize,
    /// The position in `sources` of the layer that supplied the key which [`MergeCursor::next`] returned last.
    at: usize,
    has_predicates: bool,
}

impl MergeCursor {
    pub(super) fn new(runtime: &Runtime, sources: Vec<LayerCursor>, direction: Direction) -> Self {
        let has_predicates = sources.iter().any(|source| !source.predicates().is_empty());
        Self { runtime: runtime.clone(), sources, direction, steps: 0, at: 0, has_predicates }
    }

    /// A background cursor over `runs`, ordered newest first, from `start` on. Runs that end before `start` are not
    /// read.
    pub(crate) fn over_runs(runtime: &Runtime, runs: &[Rc<Run>], start: &[u8], purpose: Use) -> Self {
        let runs = runs.iter().filter(|run| run.has_predicates() || run.last_key() >= start);
        let sources = runs.map(|run| LayerCursor::run(run.cursor(Bound::Included(start), purpose)));
        Self::new(runtime, sources.collect(), Direction::Forward)
    }

    /// Lets the first search of the active memtable yield about this many keys. The range may end much earlier, so
    /// the number is capped.
    pub(super) fn expecting_newest(mut self, keys: usize) -> Self {
        if let Layer::View(_, walk) = &mut self.sources[0].layer {
            walk.steps_max = keys.clamp(FIRST_STEPS, STEPS / 4);
        }
        self
    }

    /// Whether the last key of [`MergeCursor::next`] came from a run and not from a memtable.
    pub(super) fn is_at_run(&self) -> bool {
        matches!(self.sources[self.at].layer, Layer::Run(_) | Layer::ReverseRun(_))
    }

    /// Looks up a key's entry, which may be a tombstone. Keys must be passed in ascending order; those in between are
    /// skipped without being decoded. Do not mix this with [`MergeCursor::next`].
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

    /// The next key, including tombstones; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, Entry)>, ReadError> {
        if self.steps == 0 {
            // Read the first blocks of all layers at the same time.
            try_join_all(self.sources.iter_mut().map(LayerCursor::fill)).await?;
        } else if self.steps.is_multiple_of(STEPS) {
            self.runtime.pause().await;
        }
        self.steps += 1;
        for source in self.sources.iter_mut().filter(|source| source.head.is_none() && !source.ended) {
            source.fill().await?;
        }
        let mut first: Option<(usize, &[u8])> = None;
        for (position, source) in self.sources.iter().enumerate() {
            let Some((key, _)) = &source.head else { continue };
            // If several layers have the same key, the newest layer wins.
            if first.is_none_or(|(_, first_key)| self.direction.precedes(key, first_key)) {
                first = Some((position, &key[..]));
            }
        }
        let Some((first, _)) = first else { return Ok(None) };
        self.at = first;
        let mut found = self.sources[first].head.take();
        if let Some((key, entry)) = &mut found {
            // A hidden key is returned as a tombstone, so that the caller can bound its work.
            if self.has_predicates
                && let Some(tombstone) =
                    self.sources[..first].iter().find_map(|it| it.predicates().tombstone(key))
            {
                *entry = tombstone;
            }
            for source in &mut self.sources[first + 1..] {
                source.head.take_if(|(other, _)| other == key);
            }
        }
        Ok(found)
    }
}

/// Where a run is written to.
pub(crate) struct RunTarget<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) directory: &'a Path,
    pub(crate) identity: RunIdentity,
    pub(crate) format: RunFormat,
    /// All runs that are older than the new one. A tombstone is dropped unless one of them may hold its key.
    pub(crate) below: &'a [Rc<Run>],
    /// Keys below this one are left out of the new run. Empty, except in a secondary space that was trimmed.
    pub(crate) floor: &'a [u8],
}

/// The source of a new run.
pub(crate) enum RunInput<'a> {
    /// Frozen memtables, newest first.
    Memtables(&'a [Rc<Memtable>]),
    /// Neighbouring runs, newest first.
    Runs(&'a [Rc<Run>]),
}

/// Why a run was not written. The caller deletes the partial file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// Writing failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// One of the runs to merge cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Writes a run durably, in slices, and samples it. If nothing is left to write, it creates no run and no file. The
/// future must not be dropped before it completes.
pub(crate) async fn write_run(
    target: RunTarget<'_>,
    input: RunInput<'_>,
) -> Result<Option<(RunRecord, Sample)>, WriteError> {
    let (mut cursor, items) = match input {
        RunInput::Memtables(memtables) => {
            let source =
                |memtable| LayerCursor::memtable(memtable, Bound::Included(target.floor), Direction::Forward);
            let items = memtables.iter().map(|memtable| memtable.len() as u64).sum();
            (
                MergeCursor::new(target.runtime, memtables.iter().map(source).collect(), Direction::Forward),
                items,
            )
        }
        RunInput::Runs(runs) => {
            let items = runs.iter().map(|run| run.record().items).sum();
            (MergeCursor::over_runs(target.runtime, runs, target.floor, Use::Rewrite), items)
        }
    };
    let (mut writer, mut sampler) = (None, Sampler::default());
    let create =
        || RunWriter::create(target.runtime, target.directory, target.identity, target.format, items);
    // The cursor applies the predicates to the input. They still apply to older runs, even if no item is left.
    if cursor.has_predicates && !target.below.is_empty() {
        let predicates = Predicates::union(cursor.sources.iter().map(LayerCursor::predicates));
        writer = Some(create().await?.with_predicates(predicates));
    }
    while let Some((key, entry)) = cursor.next().await? {
        if matches!(entry, Entry::Tombstone(_)) && !target.below.iter().any(|run| run.may_hold(&key)) {
            continue;
        }
        let writer = match &mut writer {
            Some(writer) => writer,
            None => writer.insert(create().await?),
        };
        writer.add(&key, &entry).await?;
        sampler.add(&key, &entry);
    }
    match writer {
        Some(writer) => Ok(Some((writer.finish().await?, sampler.finish()))),
        None => Ok(None),
    }
}
