//! Executes one merge as a series of steps in key order, like ScyllaDB's incremental compaction.
//!
//! A step merges the next keys of the input runs into one file. One manifest frame then removes that key range from
//! all inputs, and gives the file to the oldest of them. Input files are deleted as the merge passes them.
//!
//! ```text
//!   young                       │ 7      │ 8         │
//!   base    │ 9       │ 10      │ 2   │ 3       │ 4       │
//!                               ▲ merged up to here
//! ```
//!
//! Every key is either merged in all inputs or in none. So each step leaves an ordinary index with the same contents,
//! and a merge needs no recovery: it may stop after any step. A large file in whose range no other input has a key is
//! *kept*, which means that it moves to the result without I/O. Below format 7, a merge has a single step.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;

use crate::error::{LogError, ReadError};
use crate::index::{FileSize, MergeCursor, RunInput, WriteError};
use crate::inner::Inner;
use crate::manifest::ManifestChange;
use crate::publish::{NewRun, RunDestination, new_file, write_error};
use crate::range::KeyRange;
use crate::run::{self, Run, RunCursor, Slice, Use};
use crate::types::{ShardId, Space};

/// A slice counts as uncut if it is as large as this many files.
const UNCUT_FILES_MIN: u64 = 4;

/// What to merge.
#[derive(Clone, Debug)]
pub(crate) struct MergePlan {
    pub(crate) shard: ShardId,
    pub(crate) space: Space,
    /// The positions of the runs at the time of planning.
    pub(crate) runs: Range<usize>,
    pub(crate) keys: KeyRange,
}

/// The state of a merge after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    Unfinished,
    Finished,
    /// Something else has changed the inputs, so the step had no effect and the merge cannot continue.
    Superseded,
}

/// A merge in progress. Its owner holds `Inner::merging`.
pub(crate) struct Merge<'a> {
    inner: &'a Rc<Inner>,
    shard: ShardId,
    space: Space,
    /// The runs to merge, as the last step has left them.
    inputs: Vec<Rc<Run>>,
    /// All older runs of the space.
    below: Vec<Rc<Run>>,
    floor: Bytes,
    file_size: FileSize,
    /// The keys that have yet to be merged.
    rest: KeyRange,
    /// The files to keep in `rest`, in key order; `None` before the first step.
    kept: Option<VecDeque<Slice>>,
}

impl MergePlan {
    /// A merge of all keys of these runs.
    pub(crate) fn of_runs(shard: ShardId, space: Space, runs: Range<usize>) -> Self {
        Self { shard, space, runs, keys: KeyRange::default() }
    }
}

impl<'a> Merge<'a> {
    pub(crate) fn new(inner: &'a Rc<Inner>, plan: &MergePlan) -> Result<Self, LogError> {
        let MergePlan { shard, space, .. } = *plan;
        let shards = inner.shards.borrow();
        let state = shards.get(&shard).ok_or(LogError::UnknownShard(shard))?;
        let runs = state.runs_of(space);
        Ok(Self {
            inner,
            shard,
            space,
            inputs: runs[plan.runs.clone()].to_vec(),
            below: runs[plan.runs.end..].to_vec(),
            floor: state.spaces.durable_floor(space),
            file_size: inner.file_size().in_space_of(runs.iter().map(|run| run.bytes()).sum()),
            rest: plan.keys.clone(),
            kept: None,
        })
    }

    /// Makes the merge rewrite even the files that it would not change.
    pub(crate) fn keeping_no_file(self) -> Self {
        Self { kept: Some(VecDeque::new()), ..self }
    }

    /// The keys that have yet to be merged.
    pub(crate) fn rest(&self) -> &KeyRange {
        &self.rest
    }

    pub(crate) fn inputs(&self) -> &[Rc<Run>] {
        &self.inputs
    }

    /// The number of runs that are older than the inputs.
    pub(crate) fn runs_below(&self) -> usize {
        self.below.len()
    }

    /// Fails if the merge frees nothing and the disk has become too full for that. Otherwise it must continue while
    /// its writes succeed: the output may be far smaller than the input, which only the last step may free.
    pub(crate) fn check_free_space(&self) -> Result<(), LogError> {
        if !self.inner.retains_merged_files() {
            return Ok(());
        }
        let share = |run: &Rc<Run>| run.bytes() - run.bytes_below(&self.rest.start);
        let rest: u64 = self.inputs.iter().map(share).sum();
        self.inner.check_merge_fits(rest.min(self.file_size.0))
    }

    /// Writes and publishes the next file. It must not be called again unless the merge is unfinished.
    pub(crate) async fn step(&mut self) -> Result<Progress, LogError> {
        let (made, mut slices, end) = self.write().await.map_err(|error| self.failed(error))?;
        slices.extend(made.run().into_iter().flat_map(|run| run.slices()).cloned());
        let merged = KeyRange { start: self.rest.start.clone(), end };
        let outputs = run::splice(&self.inputs, &merged, &slices);
        if !self.publish(made, &outputs).await? {
            return Ok(Progress::Superseded);
        }
        self.inputs = outputs;
        match self.rest.after(merged.end).filter(|_| !self.inputs.is_empty()) {
            Some(rest) => self.rest = rest,
            None => return Ok(Progress::Finished),
        }
        Ok(Progress::Unfinished)
    }

    /// Merges keys until it has written a file. Returns that file, the kept files that it has passed, and the end of
    /// the range that they replace together.
    async fn write(&mut self) -> Result<(NewRun, Vec<Slice>, Option<Bytes>), WriteError> {
        let mut kept = match self.kept.take() {
            Some(kept) => kept,
            None => {
                let kept = self.files_to_keep().await?;
                self.check_uncut_files(&kept).await?;
                kept
            }
        };
        let Self { shard, space, file_size, .. } = *self;
        let place = RunDestination { shard, space, below: &self.below, floor: &self.floor, file_size };
        let mut passed = Vec::new();
        let mut gap = self.rest.clone();
        loop {
            gap.end = kept.front().map(|next| next.range().start.clone()).or(gap.end);
            let (made, mut end) = new_file(self.inner, place, RunInput::Runs(&self.inputs), &gap).await?;
            if end == gap.end
                && let Some(next) = kept.pop_front()
            {
                end.clone_from(&next.range().end);
                passed.push(next);
            }
            match self.rest.after(end.clone()).filter(|_| made.run().is_none()) {
                Some(rest) => gap = rest,
                None => {
                    self.kept = Some(kept);
                    return Ok((made, passed, end));
                }
            }
        }
    }

    /// The files that a rewrite would not change. They are disjoint: of two overlapping files, one has its first key in
    /// the range of the other.
    async fn files_to_keep(&self) -> Result<VecDeque<Slice>, ReadError> {
        if self.inputs.iter().any(|run| run.has_predicates()) {
            return Ok(VecDeque::new());
        }
        let is_clean = |slice: &&Slice| {
            !self.file_size.is_fragment(slice)
                && slice.file().tombstones() == 0
                && !self.inner.is_outdated(slice.file())
                && slice.range().start >= self.floor
                && self.rest.covers(slice.range())
        };
        let mut kept = Vec::new();
        for run in &self.inputs {
            for slice in run.slices().iter().filter(is_clean) {
                if !self.has_other_key(run, slice.range()).await? {
                    kept.push(slice.clone());
                }
            }
        }
        kept.sort_by(|one, other| one.range().start.cmp(&other.range().start));
        Ok(kept.into())
    }

    /// Reads what the merge will read of the uncut files of format 6. Such a file stays until the merge has passed all
    /// of it, so a bad block near its end would leave two copies of the keys before that block.
    async fn check_uncut_files(&self, kept: &VecDeque<Slice>) -> Result<(), ReadError> {
        let Some(keys) = self.rest.after(Some(self.floor.clone())) else { return Ok(()) };
        let is_read = |slice: &&Slice| !kept.iter().any(|it| Rc::ptr_eq(it.file(), slice.file()));
        let slices = self.inputs.iter().flat_map(|run| run.slices()).filter(is_read);
        let parts = slices.filter_map(|slice| Run::new(vec![slice.within(&keys)?]));
        for part in parts.filter(|part| part.bytes() / UNCUT_FILES_MIN >= self.file_size.0) {
            let file = part.slices()[0].file().clone();
            if file.is_prechecked.get() {
                continue;
            }
            let mut cursor =
                MergeCursor::over_runs(&self.inner.runtime, &[part], keys.forward(), Use::Rewrite);
            while !self.inner.closed.get() && cursor.advance().await? {}
            file.is_prechecked.set(true);
        }
        Ok(())
    }

    /// Whether an input other than `own` has a key in the range. Comparing bounds is not enough, since one young file
    /// often spans many files in which it changes nothing.
    async fn has_other_key(&self, own: &Rc<Run>, range: &KeyRange) -> Result<bool, ReadError> {
        for run in self.inputs.iter().filter(|run| !Rc::ptr_eq(run, own)) {
            let mut cursor = RunCursor::new(run, range.forward(), Use::Merge, Some(0));
            if cursor.advance().await? && range.contains(cursor.key()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn failed(&self, error: WriteError) -> LogError {
        if let WriteError::Read(error) = &error {
            self.inner.report_index(self.shard, error);
            if let Ok(damage) = error.clone().into_corruption() {
                self.inputs.iter().flat_map(|run| run.files()).for_each(|file| file.mark_corrupt(&damage));
            }
        }
        write_error("cannot write the merged run", error)
    }

    /// Replaces the inputs with `outputs`, unless they have changed. The frame's list of runs is built under the
    /// manifest's lock, because checkpoints may have added runs meanwhile.
    async fn publish(&self, made: NewRun, outputs: &[Rc<Run>]) -> Result<bool, LogError> {
        let Self { inner, shard, inputs, .. } = self;
        let made = RefCell::new(Some(made));
        let changes = || {
            let shards = inner.shards.borrow();
            // The shard may have been removed or replaced meanwhile.
            let Some(state) = shards.get(shard).filter(|_| inner.manifest.tail(*shard).is_some()) else {
                return Vec::new();
            };
            let present: Vec<_> = state.runs().cloned().collect();
            let are_inputs =
                |runs: &[Rc<Run>]| runs.iter().zip(inputs).all(|(one, other)| Rc::ptr_eq(one, other));
            let Some(start) = present.windows(inputs.len()).position(are_inputs) else { return Vec::new() };
            let runs = present[..start].iter().chain(outputs).chain(&present[start + inputs.len()..]);
            vec![ManifestChange::Runs(*shard, run::records(runs))]
        };
        let then = || {
            let mut shards = inner.shards.borrow_mut();
            let Some(state) = shards.get_mut(shard) else { return };
            let written = made.take().and_then(NewRun::keep);
            let index = state.index_mut(self.space).expect("the merged runs are in it");
            if let Some(written) = written.filter(|_| Rc::ptr_eq(&index.runs()[0], &inputs[0])) {
                written.files().iter().for_each(|file| file.set_sample_checked());
            }
            index.merged(inputs, outputs);
            state.update_segment_pins(&inner.run_pins);
            inner.maintenance_wake.notify();
        };
        let published = inner.publish(changes, then).await;
        if published.as_ref().is_err_and(|error| matches!(error, LogError::Poisoned(_))) {
            // The manifest may refer to the file, so keep it and let recovery decide.
            drop(made.take().and_then(NewRun::keep));
        }
        published
    }
}
