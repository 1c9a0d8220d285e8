//! Merges layers: when to merge runs, and writing a run.
//!
//! # Policy
//!
//! The oldest run is the *base*, and all others are *young*. At rest there are at most [`YOUNG_MAX`] young runs. With
//! one more, the newest runs are merged, up to the first one that is larger than their sum times a ratio. If K runs
//! hold n flushes, that ratio grows with the K-th root of n. This approximates the binomial scheme of "Bigtable Merge
//! Compaction" (Mathieu, Staelin, Young, Yousefi 2014) from sizes alone: an item is rewritten about d times, where
//! C(K + d, d) >= n.
//!
//! Once the young runs exceed [`young_bytes_max`], all runs are merged into a new base. A tombstone counts with the
//! size of the value that it may hide. [`super::tombstones`] triggers further merges where tombstones are dense or slow
//! down scans. [`super::files`] does so where overwritten values take 28% of the live size.
//!
//! In the steady state, an index of pointers has a write amplification of about 1 + d + 4, flush included, because the
//! base is rewritten whenever a quarter of its size has been added. A test measures 4.2 for an index of 16 flushes, 5.6
//! for 64, and 7.7 for 1024. With inline values, it is about 1 + d + 1.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::Runtime;

use super::FileSize;
use super::cursor::{LayerCursor, MergeCursor};
use super::memtable::Memtable;
use crate::error::ReadError;
use crate::predicate::Predicates;
use crate::range::{KeyRange, ScanRange};
use crate::run::{Run, RunFormat, RunIdentity, RunRecord, RunWriter, Sample, Sampler, Use};

/// The maximum number of young runs when no merge is due.
pub(crate) const YOUNG_MAX: usize = 7;
/// The precision of [`size_ratio`].
const RATIO_STEP: f64 = 0.125;
/// When no merge is due, the young runs of an index of pointers take at most `1 / BASE_SHARE` of the base's size.
const BASE_SHARE: u64 = 4;
/// A run whose average item is longer than this consists mostly of inline values.
const POINTER_ITEM_BYTES_MAX: u64 = 96;

/// Whether a run consists mostly of inline values.
pub(crate) fn holds_values(run: &Run) -> bool {
    run.plain_length() > run.items() * POINTER_ITEM_BYTES_MAX
}

/// The size limit of the young runs above this base. It is low for an index of pointers, because only a merge reveals
/// how much of the log is dead. Runs with inline values are most of the data and expensive to merge, so they may grow
/// as large as the base.
pub(crate) fn young_bytes_max(base: &Run) -> u64 {
    if holds_values(base) { base.bytes() } else { young_bytes_least(base) }
}

/// Like [`young_bytes_max`], but always returns the low limit. Used when disk space matters more than write
/// amplification.
pub(crate) fn young_bytes_least(base: &Run) -> u64 {
    base.bytes() / BASE_SHARE
}

/// Estimates the bytes of inline values in `base` that this many tombstones hide. Tombstones are short, so without
/// this, deletes alone would never trigger the merge that frees the values and speeds up scans.
pub(crate) fn hidden_inline_bytes(tombstones: u64, base: &Run) -> u64 {
    if holds_values(base) { tombstones.saturating_mul(base.bytes() / base.items().max(1)) } else { 0 }
}

/// The size of the young runs of inline values whose keys follow those of all older runs, as a sorted load writes them.
/// They hide nothing, so they extend the base.
pub(crate) fn appended_bytes(runs: &[Rc<Run>]) -> u64 {
    let pairs = runs.windows(2).rev();
    let is_inline = |run: &Run| holds_values(run) && run.log_bytes() == 0;
    let appended = pairs.take_while(|pair| is_inline(&pair[0]) && pair[1].ends_by(pair[0].start()));
    appended.map(|pair| pair[0].bytes()).sum()
}

/// The recent flushes of an index. Their mean size is the unit in which the policy measures runs.
///
/// The newest run is no substitute: after one tiny flush, all young runs would seem too close in size and be merged.
/// Nor is the mean of all flushes: long after a bulk load, it would still hide how small the flushes have become.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct FlushSizes {
    count: u64,
    bytes: u64,
}

impl FlushSizes {
    /// A mean of fewer flushes is not used, because one tiny flush after a restart would determine it.
    const COUNT_MIN: u64 = 8;
    /// At this count, the weight of the recorded flushes is halved.
    const COUNT_MAX: u64 = 64;

    /// Records a run that a flush has written.
    pub(crate) fn record(&mut self, bytes: u64) {
        if self.count == Self::COUNT_MAX {
            self.count /= 2;
            self.bytes /= 2;
        }
        self.count += 1;
        self.bytes += bytes;
    }

    /// How many flushes of the mean size make up `bytes`. Zero while the mean is unknown.
    fn count_in(self, bytes: u64) -> f64 {
        if self.count < Self::COUNT_MIN {
            return 0.0;
        }
        bytes as f64 * self.count as f64 / self.bytes.max(1) as f64
    }
}

/// Which neighbouring runs to merge now. Sizes are in bytes, newest first. `None` if no merge is needed.
pub(crate) fn merge_plan(sizes: &[u64], young_bytes_max: u64, flushes: FlushSizes) -> Option<Range<usize>> {
    let (_, young) = sizes.split_last()?;
    if young.iter().sum::<u64>() > young_bytes_max {
        return Some(0..sizes.len());
    }
    (young.len() > YOUNG_MAX).then(|| newest_to_merge(young, flushes))
}

/// The newest runs up to the first that exceeds [`size_ratio`] times their sum, but at least two.
pub(crate) fn newest_to_merge(young: &[u64], flushes: FlushSizes) -> Range<usize> {
    let ratio = size_ratio(flushes.count_in(young.iter().sum()));
    let mut merged = young[0];
    let mut count = 1;
    while let Some(next) = young.get(count).filter(|next| count < 2 || **next as f64 <= ratio * merged as f64)
    {
        merged += next;
        count += 1;
    }
    0..count
}

/// How much larger than all newer runs each run must be, so that [`YOUNG_MAX`] runs can hold this many flushes.
///
/// With a fixed ratio of 1, they hold only 128. Beyond that, each flush is merged into an ever larger newest run, at a
/// cost that grows with the size of the shard.
fn size_ratio(flushes: f64) -> f64 {
    // Unlike a root, products are the same on every platform, which the simulator needs to replay a seed.
    let capacity = |ratio: f64| [1.0 + ratio; YOUNG_MAX].iter().product::<f64>();
    let mut ratio = 1.0;
    while capacity(ratio + RATIO_STEP) <= flushes {
        ratio += RATIO_STEP;
    }
    ratio
}

/// Where a run is written to.
pub(crate) struct RunTarget<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) directory: &'a Path,
    pub(crate) identity: RunIdentity,
    pub(crate) format: RunFormat,
    pub(crate) file_size: FileSize,
    /// All runs that are older than the new one. A tombstone is dropped unless one of them may hold its key.
    pub(crate) below: &'a [Rc<Run>],
    /// Keys below this one are left out of the new run. Empty, except in a secondary space that was trimmed.
    pub(crate) floor: &'a [u8],
}

/// The source of a new run.
#[derive(Clone, Copy)]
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

/// The result of [`write_file`].
pub(crate) struct Written {
    /// `None` if nothing was left to write, so that no file was created.
    pub(crate) file: Option<(RunRecord, Sample)>,
    /// The end of the key range for which the file stands.
    pub(crate) end: Option<Bytes>,
}

/// Writes the input's first keys in a range to a durable file, until that is full, and samples them. The future must
/// not be dropped before it completes.
pub(crate) async fn write_file(
    target: RunTarget<'_>,
    input: RunInput<'_>,
    keys: &KeyRange,
) -> Result<Written, WriteError> {
    let RunTarget { runtime, directory, identity, format, file_size, below, floor } = target;
    let start = floor.max(&keys.start);
    if keys.ends_by(start) {
        return Ok(Written { file: None, end: keys.end.clone() });
    }
    let (predicates, predicates_end) = input.predicates_at(start);
    let mut end = keys.end.clone().into_iter().chain(predicates_end).min();
    let mut cursor = input.cursor(runtime, ScanRange::forward(start, end.as_deref()));
    let (items, bytes) = input.size();
    let mut sampler = Sampler::new(1 + (bytes / file_size.0) as usize);
    let mut writer = None;
    let create = async || match file_size {
        FileSize::UNCUT => RunWriter::create(runtime, directory, identity, format, items).await,
        FileSize(bytes) => RunWriter::create_cut(runtime, directory, identity, bytes).await,
    };
    // The cursor applies the predicates to the input. They still apply to older runs, even if no item is left.
    if !predicates.is_empty() && !below.is_empty() {
        writer = Some(create().await?.with_predicates(predicates));
    }
    while cursor.advance().await? && end.as_ref().is_none_or(|end| *cursor.key() < **end) {
        let (key, entry) = (cursor.key(), cursor.entry());
        if entry.slot().is_none() && !below.iter().any(|run| run.may_hold(key)) {
            continue;
        }
        let writer = match &mut writer {
            Some(writer) => writer,
            None => writer.insert(create().await?),
        };
        if writer.is_full() {
            end = Some(Bytes::copy_from_slice(key));
            break;
        }
        writer.add(key, entry).await?;
        sampler.add(key, entry);
    }
    let file = match writer {
        Some(writer) => Some((writer.finish().await?, sampler.finish())),
        None => None,
    };
    Ok(Written { file, end })
}

impl RunInput<'_> {
    fn cursor(self, runtime: &Runtime, range: ScanRange<'_>) -> MergeCursor {
        match self {
            Self::Memtables(memtables) => {
                let source = |memtable| LayerCursor::memtable(memtable, range.origin(), range.direction);
                MergeCursor::new(runtime, memtables.iter().map(source).collect(), range.direction)
            }
            Self::Runs(runs) => MergeCursor::over_runs(runtime, runs, range, Use::Rewrite),
        }
    }

    /// The number of items, and their bytes.
    fn size(self) -> (u64, u64) {
        match self {
            Self::Memtables(all) => {
                (all.iter().map(|it| it.len() as u64).sum(), all.iter().map(|it| it.bytes() as u64).sum())
            }
            Self::Runs(all) => (all.iter().map(|it| it.items()).sum(), all.iter().map(|it| it.bytes()).sum()),
        }
    }

    /// The predicates that apply at `key`, and the next key at which they may change. A file must end there, because
    /// its predicates apply to all of its range.
    fn predicates_at(self, key: &[u8]) -> (Predicates, Option<Bytes>) {
        match self {
            Self::Memtables(memtables) => {
                (Predicates::union(memtables.iter().map(|it| &it.predicates)).without_ranges(), None)
            }
            Self::Runs(runs) => {
                let slices =
                    runs.iter().flat_map(|run| run.slices()).filter(|slice| slice.file().has_predicates());
                let bounds = slices.flat_map(|slice| slice.range().end.iter().chain([&slice.range().start]));
                let files = runs.iter().filter_map(|run| run.file_for(key));
                let end = bounds.filter(|bound| bound[..] > *key).min().cloned();
                (Predicates::union(files.map(|file| file.predicates())), end)
            }
        }
    }
}
