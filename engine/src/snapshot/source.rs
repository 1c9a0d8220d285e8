//! Reads a Raft snapshot from a shard's last durable checkpoint.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_runtime::{Runtime, TaskClass};

use crate::error::ReadError;
use crate::gate::detached;
use crate::index::MergeCursor;
use crate::inner::{Floor, Inner};
use crate::run::{Entry, RunExport, Use};
use crate::segment::Pin;
use crate::types::{CheckpointMeta, ShardId, Slot, SnapshotItem, Space};

/// How many values are read at the same time.
const READS_MAX: usize = 16;
/// The approximate overhead in bytes of an item that has a deadline or is in a secondary space.
const ITEM_OVERHEAD_BYTES: u64 = 24;

/// Streams a shard's last durable checkpoint. It pins the segments that it needs, and retains the entries after the
/// checkpoint, up to a limit.
pub struct SnapshotSource<R: Runtime> {
    inner: Rc<Inner<R>>,
    shard: ShardId,
    meta: CheckpointMeta,
    items_estimate: u64,
    /// The segments to which the slots of the checkpoint's runs point.
    _pin: Pin,
    /// The key spaces that remain to be read. `None` after a read that failed or was dropped.
    sections: Option<VecDeque<Section<R>>>,
    /// The runs that remain to be copied. Their key spaces are not among the sections.
    runs: VecDeque<RunExport<R>>,
    floor: u64,
}

/// Consecutive blocks of one run in a snapshot.
#[derive(Clone, Debug)]
pub struct RunPart {
    /// The run's key space.
    pub space: Space,
    /// The blocks, each with its position and checksum.
    pub blocks: Bytes,
}

/// The unread part of one key space in a snapshot.
struct Section<R: Runtime> {
    space: Space,
    /// The space's floor, if it has not been returned yet; otherwise empty.
    floor: Bytes,
    cursor: MergeCursor<R>,
    /// The same contents as files, newest first, if all can be copied.
    runs: Option<Vec<RunExport<R>>>,
    /// An item that did not fit into the previous chunk.
    waiting: Option<(Bytes, Slot)>,
}

impl<R: Runtime> Section<R> {
    async fn next(&mut self) -> Result<Option<(Bytes, Slot)>, ReadError> {
        if let Some(item) = self.waiting.take() {
            return Ok(Some(item));
        }
        while let Some((key, entry)) = self.cursor.next().await? {
            if let Entry::Put(slot) = entry {
                return Ok(Some((key, slot)));
            }
        }
        Ok(None)
    }
}

impl<R: Runtime> SnapshotSource<R> {
    pub(crate) fn open(inner: &Rc<Inner<R>>, shard: ShardId) -> Result<Self, ReadError> {
        let mut shards = inner.shards.borrow_mut();
        let state = shards.get_mut(&shard).ok_or(ReadError::UnknownShard(shard))?;
        state.check_intact()?;
        // Use pins, not an epoch. Sending may take hours, and an epoch would retain every segment that dies meanwhile.
        let pin = inner.pins.pin(state.runs().flat_map(|run| run.segments().keys().copied()));
        let sections = state.indexes().map(|(space, index)| {
            let floor = state.spaces.durable_floor(space);
            let cursor = MergeCursor::over_runs(&inner.runtime, index.runs(), &floor, Use::Merge);
            // The files of a trimmed space may be mostly garbage.
            let runs =
                index.runs().iter().map(RunExport::new).collect::<Option<_>>().filter(|_| floor.is_empty());
            Section { space, floor, cursor, runs, waiting: None }
        });
        let sections = Some(sections.collect());
        let floor = inner.take_number();
        let segment = state.first_needed().map_or(inner.log.borrow().head.segment, |place| place.segment);
        inner
            .floors
            .borrow_mut()
            .insert(floor, Floor { segment, snapshot_of: Some(shard), is_extended: false });
        state.hold(floor);
        Ok(Self {
            inner: inner.clone(),
            shard,
            meta: state.checkpoint.clone(),
            items_estimate: state.index.run_items_estimate(),
            _pin: pin,
            runs: VecDeque::new(),
            sections,
            floor,
        })
    }

    /// Raises the limit on the log that is retained during the transfer. Use it if the receiver could not catch up
    /// after its previous snapshot because the following entries were discarded.
    pub fn retain_log(&self) {
        if let Some(floor) = self.inner.floors.borrow_mut().get_mut(&self.floor) {
            floor.is_extended = true;
        }
    }

    /// The snapshot's metadata: index, term, membership and sessions.
    pub fn meta(&self) -> &CheckpointMeta {
        &self.meta
    }

    /// About how many data keys there are; overwritten and deleted keys may count until runs are merged.
    pub fn items_estimate(&self) -> u64 {
        self.items_estimate
    }

    /// Sends key spaces as files where that is possible, if they fit well into the receiver's `free_bytes`. Files cost
    /// far less CPU time than items, but include overwritten values. Call this before reading, and then read all of
    /// [`Self::next_run_part`] before [`Self::next`].
    pub fn prefer_files(&mut self, free_bytes: u64) {
        // The receiver presumably has the same reserve. It must also be able to merge the files, and to catch up.
        let bytes_max = free_bytes.saturating_sub(self.inner.options.reserve_bytes) / 4;
        let Some(sections) = &mut self.sections else { return };
        let runs = sections.iter().flat_map(|section| section.runs.iter().flatten());
        if runs.map(|run| run.record().length).sum::<u64>() <= bytes_max {
            sections.retain_mut(|section| section.runs.take().map(|runs| self.runs.extend(runs)).is_none());
        }
    }

    /// The next part of a file, which exceeds `bytes` by at most one read; `None` after the last. After an error, or if
    /// the future was dropped, every further call is an error.
    pub async fn next_run_part(&mut self, bytes: usize) -> Result<Option<RunPart>, ReadError> {
        let sections = self.sections.take().ok_or(ReadError::Closed)?;
        let mut part = None;
        if let Some(run) = self.runs.front_mut() {
            let blocks =
                run.next(bytes).await.inspect_err(|error| self.inner.report_index(self.shard, error))?;
            part = Some(RunPart { space: run.record().space, blocks });
            if run.is_finished() {
                self.runs.pop_front();
            }
        }
        self.sections = Some(sections);
        Ok(part)
    }

    /// The next items in order, all of one key space: at least one, and no more than about `bytes_max` bytes of keys
    /// and values. Empty at the end. After an error, or if the future was dropped, every further call is an error.
    pub async fn next(&mut self, bytes_max: usize) -> Result<Vec<SnapshotItem>, ReadError> {
        let mut sections = self.sections.take().ok_or(ReadError::Closed)?;
        assert!(self.runs.is_empty(), "the files are read first");
        let (inner, shard) = (self.inner.clone(), self.shard);
        let read = async move {
            while let Some(section) = sections.front_mut() {
                let items = read_items(&inner, shard, section, bytes_max).await?;
                if !items.is_empty() {
                    return Ok((sections, items));
                }
                sections.pop_front();
            }
            Ok((sections, Vec::new()))
        };
        let read = detached(&self.inner.runtime, TaskClass::Background, "snapshot read", read).await;
        let (sections, items) = read.unwrap_or(Err(ReadError::Closed))?;
        self.sections = Some(sections);
        Ok(items)
    }
}

impl<R: Runtime> Drop for SnapshotSource<R> {
    fn drop(&mut self) {
        self.inner.floors.borrow_mut().remove(&self.floor);
        if let Some(state) = self.inner.shards.borrow_mut().get_mut(&self.shard) {
            state.release(self.floor, self.inner.options.entries_retained);
        }
        self.inner.maintenance_wake.notify();
    }
}

/// The next items of a section; empty at its end.
async fn read_items<R: Runtime>(
    inner: &Rc<Inner<R>>,
    shard: ShardId,
    section: &mut Section<R>,
    bytes_max: usize,
) -> Result<Vec<SnapshotItem>, ReadError> {
    let space = section.space;
    if !section.floor.is_empty() {
        return Ok(vec![SnapshotItem::floor(space, std::mem::take(&mut section.floor))]);
    }
    let (mut chosen, mut bytes) = (Vec::new(), 0);
    while let Some((key, slot)) =
        section.next().await.inspect_err(|error| inner.report_index(shard, error))?
    {
        let is_plain = space == Space::DATA && slot.deadline.is_none();
        bytes += key.len() as u64 + slot.value_length() + if is_plain { 0 } else { ITEM_OVERHEAD_BYTES };
        if !chosen.is_empty() && bytes > bytes_max as u64 {
            section.waiting = Some((key, slot));
            break;
        }
        chosen.push((key, slot));
    }
    let mut items = Vec::with_capacity(chosen.len());
    let mut failed = None;
    for slice in chosen.chunks(READS_MAX) {
        let reads = slice.iter().map(|(key, slot)| inner.read_value(shard, key, slot));
        for ((key, slot), read) in slice.iter().zip(join_all(reads).await) {
            match read {
                Ok((checksum, value)) => {
                    let (key, version, deadline) = (key.clone(), slot.version, slot.deadline);
                    items.push(SnapshotItem { space, key, version, deadline, checksum, value });
                }
                // Report the entire index as corrupt, because only data keys can be repaired individually.
                Err(error) if space != Space::DATA => {
                    inner.report_index(shard, &error);
                    return Err(error);
                }
                // Continue with the other values, because each corrupt value left unreported would fail another
                // snapshot attempt.
                Err(error) => {
                    inner.report_value(shard, key, slot, &error).await;
                    failed = failed.or(Some(error));
                }
            }
        }
        inner.runtime.pause().await;
    }
    failed.map_or(Ok(items), Err)
}
