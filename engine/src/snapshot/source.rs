//! Reads a Raft snapshot from a shard's last durable checkpoint.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{Runtime, TaskClass, join_all};

use crate::error::ReadError;
use crate::gate::detached;
use crate::index::{MergeCursor, in_runs};
use crate::inner::{Floor, Inner};
use crate::predicate::KeyPredicate;
use crate::range::ScanRange;
use crate::run::{Entry, Run, RunExport, Use};
use crate::segment::Pin;
use crate::shard::Shard;
use crate::types::{CheckpointMeta, ShardId, Slot, SnapshotItem, Space};

/// The most bytes of large values that follow a space's files. Their keys, at most 32,768, are held in memory.
const LISTED_BYTES_MAX: u64 = 1 << 30;

/// How many values are read at the same time.
const READS_MAX: usize = 16;
/// The approximate overhead in bytes of an item that has a deadline or is in a secondary space.
const ITEM_OVERHEAD_BYTES: u64 = 24;

/// Streams a shard's last durable checkpoint. It pins the segments that it needs, and retains the entries after the
/// checkpoint, up to a limit.
pub struct SnapshotSource {
    inner: Rc<Inner>,
    shard: ShardId,
    meta: CheckpointMeta,
    items_estimate: u64,
    disk_bytes: u64,
    /// The segments to which the slots of the checkpoint's runs point.
    _pin: Pin,
    /// The key spaces that remain to be read. `None` after a read that failed or was dropped.
    sections: Option<VecDeque<Section>>,
    /// The runs that remain to be copied.
    runs: VecDeque<RunExport>,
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
struct Section {
    space: Space,
    /// The space's floor, if it has not been returned yet; otherwise empty.
    floor: Bytes,
    /// The space's runs, newest first.
    runs: Vec<Rc<Run>>,
    items: Items,
    /// The keys to return; all if `None`.
    selection: Option<KeyPredicate>,
    /// An item that did not fit into the previous chunk.
    waiting: Option<(Bytes, Slot)>,
}

/// Which items of a section are sent individually.
enum Items {
    All(MergeCursor),
    /// Only those whose values are in the log, because the runs are copied. The keys are listed at the first read.
    InLog(Option<BTreeSet<Bytes>>),
}

impl Section {
    async fn next(&mut self, runtime: &Runtime) -> Result<Option<(Bytes, Slot)>, ReadError> {
        if let Some(item) = self.waiting.take() {
            return Ok(Some(item));
        }
        loop {
            let (key, slot) = match &mut self.items {
                Items::All(cursor) => match cursor.next().await? {
                    Some((key, entry)) => (key, entry.into_slot()),
                    None => return Ok(None),
                },
                Items::InLog(Some(keys)) => {
                    let Some(key) = keys.pop_first() else { return Ok(None) };
                    runtime.pause().await;
                    let slot = in_runs(&self.runs, &key).await?.and_then(Entry::into_slot);
                    (key, slot.filter(|slot| !slot.extents().is_empty()))
                }
                Items::InLog(unlisted) => {
                    let keys = unlisted.insert(BTreeSet::new());
                    for file in self.runs.iter().flat_map(|run| run.files()) {
                        keys.extend(file.large_keys(..).await?.into_iter().map(|(key, _)| key));
                    }
                    continue;
                }
            };
            if let Some(slot) = slot.filter(|_| self.selection.as_ref().is_none_or(|selects| selects(&key))) {
                return Ok(Some((key, slot)));
            }
        }
    }

    /// The section as files, if all can be copied. Those of a trimmed space may be mostly garbage.
    fn files(&self) -> Option<Vec<RunExport>> {
        let is_complete = self.floor.is_empty() && self.selection.is_none();
        let log_bytes: u64 = self.runs.iter().flat_map(|run| run.segments()).map(|(_, bytes)| bytes).sum();
        self.runs
            .iter()
            .flat_map(|run| run.placements())
            .map(|(file, placement)| RunExport::new(file, placement))
            .collect::<Option<_>>()
            .filter(|_| is_complete && log_bytes <= LISTED_BYTES_MAX)
    }
}

impl SnapshotSource {
    pub(crate) fn open(inner: &Rc<Inner>, shard: ShardId) -> Result<Self, ReadError> {
        let mut shards = inner.shards.borrow_mut();
        let state = shards.get_mut(&shard).ok_or(ReadError::UnknownShard(shard))?;
        state.check_intact()?;
        // Use pins, not an epoch. Sending may take hours, and an epoch would retain every segment that dies meanwhile.
        let pin = inner.pins.pin(state.run_files().flat_map(|file| file.segments().keys().copied()));
        let sections = state.indexes().map(|(space, index)| {
            let floor = state.spaces.durable_floor(space);
            let keys = ScanRange::forward(&floor, None);
            let cursor = MergeCursor::over_runs(&inner.runtime, index.runs(), keys, Use::Merge);
            let (runs, items) = (index.runs().to_vec(), Items::All(cursor));
            Section { space, floor, runs, items, selection: None, waiting: None }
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
            disk_bytes: disk_bytes(state),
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

    /// A low estimate of the disk space that the receiver needs.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Sends key spaces as files where that is possible, if they fit well into the receiver's `free_bytes`. Files cost
    /// far less CPU time than items, but include overwritten values. Call this before reading, and then read all of
    /// [`Self::next_run_part`] before [`Self::next`].
    pub fn prefer_files(&mut self, free_bytes: u64) {
        // The receiver presumably has the same reserve. It must also be able to merge the files, and to catch up.
        let bytes_max = free_bytes.saturating_sub(self.inner.options.reserve_bytes) / 4;
        let Some(sections) = &mut self.sections else { return };
        let files = sections.iter().filter_map(Section::files).flatten();
        if files.map(|run| run.record().length).sum::<u64>() > bytes_max {
            return;
        }
        for section in sections {
            if let Some(files) = section.files() {
                self.runs.extend(files);
                section.items = Items::InLog(None);
            }
        }
    }

    /// Restricts the snapshot to the keys that `selection` returns for each space; `None` omits a space. Call it before
    /// reading. The log cannot bring such a part up to date, so it is no longer retained.
    pub fn select(&mut self, selection: impl Fn(Space) -> Option<KeyPredicate>) {
        self.release_log();
        let Some(sections) = &mut self.sections else { return };
        sections.retain_mut(|section| {
            section.selection = selection(section.space);
            section.selection.is_some()
        });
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

    fn release_log(&self) {
        self.inner.floors.borrow_mut().remove(&self.floor);
        if let Some(state) = self.inner.shards.borrow_mut().get_mut(&self.shard) {
            state.release(self.floor, self.inner.options.entries_retained);
        }
        self.inner.maintenance_wake.notify();
    }
}

impl Drop for SnapshotSource {
    fn drop(&mut self) {
        self.release_log();
        // A merge that did not fit beside the snapshot may fit now.
        self.inner.merging_wake.notify();
    }
}

/// See [`SnapshotSource::disk_bytes`]. A snapshot omits hidden values, so the files' size would be too high.
fn disk_bytes(shard: &Shard) -> u64 {
    let runs = || shard.index.runs().iter();
    let in_log: u64 = runs().flat_map(|run| run.segments()).map(|(_, bytes)| bytes).sum();
    let stored = in_log + runs().map(|run| run.bytes()).sum::<u64>();
    let plain = in_log + runs().map(|run| run.plain_length()).sum::<u64>();
    let live_share = (shard.index.bytes_estimate() as f64 / plain.max(1) as f64).min(1.0);
    // Secondary spaces have no samples, so half of each is assumed to be live.
    let secondary = shard.spaces.indexes().map(|(space, index)| {
        let floor = shard.spaces.durable_floor(space);
        index.runs().iter().map(|run| run.bytes().saturating_sub(run.bytes_below(&floor))).sum::<u64>()
    });
    (stored as f64 * live_share) as u64 + secondary.sum::<u64>() / 2
}

/// The next items of a section; empty at its end.
async fn read_items(
    inner: &Rc<Inner>,
    shard: ShardId,
    section: &mut Section,
    bytes_max: usize,
) -> Result<Vec<SnapshotItem>, ReadError> {
    let space = section.space;
    if !section.floor.is_empty() {
        return Ok(vec![SnapshotItem::floor(space, std::mem::take(&mut section.floor))]);
    }
    let (mut chosen, mut bytes) = (Vec::new(), 0);
    while let Some((key, slot)) =
        section.next(&inner.runtime).await.inspect_err(|error| inner.report_index(shard, error))?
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
        let reads = slice.iter().map(|(key, slot)| inner.read_value(shard, TaskClass::Background, key, slot));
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
