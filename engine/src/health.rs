//! The health of the stored data: corruption reports, repair of single values, suspect replicas and free space.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{FailingTask, Notify, OpenOptions, Runtime, TaskClass};

use crate::error::{Corruption, CorruptionReport, LogError, ReadError};
use crate::gate::detached;
use crate::index::Relocated;
use crate::inner::Inner;
use crate::manifest::ManifestChange;
use crate::packed::Packer;
use crate::salvage::REASON_BYTES_MAX;
use crate::store::Store;
use crate::types::{
    Headroom, Index, KEY_BYTES_MAX, PAYLOAD_BYTES_MAX, ShardId, Slot, SlotContent, value_checksum,
};

/// The most corruption reports that are queued.
pub(crate) const REPORTS_MAX: usize = 256;

/// The queue of corruption reports that the node has not fetched yet.
#[derive(Default)]
pub(crate) struct CorruptionReports {
    found: RefCell<Vec<CorruptionReport>>,
    added: Notify,
    taken: Notify,
    /// Whether a task has called `Store::corruption_found`, and so will drain the queue.
    is_watched: Cell<bool>,
}

impl CorruptionReports {
    /// Queues a report. Returns false if it is a duplicate or the queue is full.
    pub(crate) fn add(&self, damage: CorruptionReport) -> bool {
        let mut found = self.found.borrow_mut();
        if found.len() >= REPORTS_MAX || found.contains(&damage) {
            return false;
        }
        found.push(damage);
        self.added.notify();
        true
    }

    /// Whether a task drains the queue.
    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched.get()
    }

    /// Waits until the queue has capacity. Returns at once if no task drains the queue. Only one task may wait.
    pub(crate) async fn wait_for_capacity(&self) {
        while self.is_watched() && self.found.borrow().len() >= REPORTS_MAX {
            self.taken.notified().await;
        }
    }

    /// Removes the reports of a repaired value.
    fn remove_repaired(&self, shard: ShardId, key: &[u8], slot: &Slot) {
        self.found.borrow_mut().retain(|damage| match damage {
            CorruptionReport::Value { shard: damaged, key: at, slot: was, .. } => {
                (*damaged, &at[..]) != (shard, key) || !was.has_same_copy(slot)
            }
            CorruptionReport::State { .. } | CorruptionReport::Log { .. } => true,
        });
    }
}

impl Inner {
    /// Queues a corruption report for repair.
    pub(crate) fn report(&self, damage: CorruptionReport) {
        if self.corruptions.add(damage) {
            self.statistics.borrow_mut().corruptions += 1;
        }
    }

    /// Reports a corrupt entry, if recovery would need it.
    pub(crate) fn report_entry(&self, shard: ShardId, index: Index, corruption: &Corruption) {
        let checkpoint = self.shards.borrow().get(&shard).map(|state| state.checkpoint.applied);
        if checkpoint.is_some_and(|applied| index > applied) {
            let (entries, corruption) = (Some((index, index)), corruption.clone());
            self.report(CorruptionReport::Log { shard, entries, corruption });
        }
    }

    /// Reports a value that could not be read through the runs or an old view, if the key still points to that value.
    /// If a newer layer has replaced the slot, nothing is lost. A checkpoint then becomes due, because the next Raft
    /// snapshot would otherwise read the corrupt location.
    pub(crate) async fn report_value(
        &self,
        shard: ShardId,
        key: &Bytes,
        slot: &Slot,
        error: &ReadError,
    ) -> Option<CorruptionReport> {
        let corruption = self.value_corruption(shard, slot, error)?;
        let view = self.shards.borrow().get(&shard).map(|state| state.index.view())?;
        match view.get(key).await {
            Ok(Some(present)) if present.has_same_copy(slot) => {
                let damage = CorruptionReport::Value { shard, key: key.clone(), slot: present, corruption };
                self.report(damage.clone());
                return Some(damage);
            }
            Ok(_) => {
                if let Some(state) = self.shards.borrow().get(&shard) {
                    state.index.record_hidden_corruption(key);
                }
            }
            Err(error) => self.report_index(shard, &error),
        }
        None
    }

    /// Returns the corruption that made the read of a live slot's value fail, if corruption was the cause.
    pub(crate) fn value_corruption(
        &self,
        shard: ShardId,
        slot: &Slot,
        error: &ReadError,
    ) -> Option<Corruption> {
        match error.clone().into_corruption() {
            Ok(corruption) => Some(corruption),
            Err(ReadError::Stale) => {
                let place = slot.extents().first()?;
                let what = format!("{shard}: a key refers to {}, which no longer exists", place.segment);
                Some(self.corruption(place.segment, place.offset, what))
            }
            Err(_) => None,
        }
    }

    /// Reports a corrupt index, if that is why a lookup failed. An unreadable block counts as corrupt.
    pub(crate) fn report_index(&self, shard: ShardId, error: &ReadError) {
        if let Ok(corruption) = error.clone().into_corruption() {
            self.report(CorruptionReport::State { shard, corruption });
        }
    }
}

impl Store {
    /// Returns the corruption that reads and scrubbing have found since the last call, up to 256 reports. Anything that
    /// is not repaired will be reported again.
    pub fn take_corruption_reports(&self) -> Vec<CorruptionReport> {
        let corruptions = &self.inner.corruptions;
        corruptions.taken.notify();
        corruptions.found.take()
    }

    /// Waits until [`Store::take_corruption_reports`] has a report. Only one task may wait.
    pub async fn corruption_found(&self) {
        self.inner.corruptions.is_watched.set(true);
        while self.inner.corruptions.found.borrow().is_empty() {
            self.inner.corruptions.added.notified().await;
        }
    }

    /// Repeats the read behind a report with [`Corruption::unreadable_bytes`]. Returns true if the error has passed, or
    /// the file has been deleted. It verifies no checksum, because every read that uses the bytes does.
    pub async fn repeat_read(&self, shard: ShardId, failed: &Corruption) -> bool {
        let Corruption { file, offset, unreadable_bytes: Some(length), .. } = failed.clone() else {
            return false;
        };
        let runtime = self.inner.runtime.clone();
        let read = async move { read_again(&runtime, &file, offset, length as usize).await.is_ok() };
        let has_passed =
            detached(&self.inner.runtime, TaskClass::Foreground, "repeated read", read).await == Some(true);
        if has_passed && let Some(state) = self.inner.shards.borrow().get(&shard) {
            // Merges avoid the runs that they could not read. If one is still unreadable, a merge marks it again.
            for run in state.run_files() {
                if run.mark_intact() {
                    self.inner.merging_wake.notify();
                }
            }
        }
        has_passed
    }

    /// Records durably that this replica may have lost acknowledged data, until [`Store::clear_suspect`]. After a
    /// restart, [`crate::RecoveredShard::suspect`] has the reason.
    pub async fn mark_suspect(&self, shard: ShardId, reason: &str) -> Result<(), LogError> {
        let end = reason.floor_char_boundary(REASON_BYTES_MAX);
        self.set_suspect(shard, Some(reason[..end].to_owned())).await
    }

    /// Records durably that this replica is no longer suspect.
    pub async fn clear_suspect(&self, shard: ShardId) -> Result<(), LogError> {
        self.set_suspect(shard, None).await
    }

    /// Returns the durably recorded reason why this replica is suspect; `None` if it is not suspect.
    pub fn suspect(&self, shard: ShardId) -> Option<String> {
        self.inner.shards.borrow().get(&shard).and_then(|shard| shard.suspect.clone())
    }

    async fn set_suspect(&self, shard: ShardId, reason: Option<String>) -> Result<(), LogError> {
        let inner = self.inner.clone();
        let set = async move {
            // Wait while the shard's record in the manifest is being replaced.
            let gate = inner.gate(shard);
            let _pass = gate.enter().await;
            match inner.shards.borrow().get(&shard) {
                None => return Err(LogError::UnknownShard(shard)),
                Some(state) if reason.is_none() && state.unread_pin.is_none() => state.check_intact()?,
                Some(_) => {}
            }
            let changes = || vec![ManifestChange::Suspect(shard, reason.clone())];
            let then = || {
                if let Some(state) = inner.shards.borrow_mut().get_mut(&shard) {
                    state.suspect = reason.clone();
                }
            };
            inner.publish(changes, then).await.map(drop)
        };
        self.detached(TaskClass::Foreground, "suspicion", set).await
    }

    /// The store's own background tasks that keep failing.
    pub fn failing_tasks(&self) -> Vec<FailingTask> {
        self.inner.task_failures.failing(self.inner.runtime.now())
    }

    /// How much disk space is left for this log.
    pub fn headroom(&self) -> Headroom {
        self.inner.headroom()
    }

    /// Returns how much free space upcoming work will use, in bytes: the estimated output of the next checkpoints, and
    /// the largest output of one merge. For several logs on one disk, it suffices to count the largest merge.
    /// Concurrent merges use the reserve, and a merge that fails for lack of space is retried.
    pub fn upcoming_bytes(&self) -> (u64, u64) {
        (self.inner.unwritten_bytes(), self.inner.merge_bytes_to_come())
    }

    /// About how many bytes a copy of a shard would take in another log. Overwritten values may count.
    pub fn copy_bytes(&self, shard: ShardId) -> u64 {
        let shards = self.inner.shards.borrow();
        let Some(state) = shards.get(&shard) else { return 0 };
        let mut values = BTreeMap::new();
        state.index.add_segments(&mut values);
        let run_bytes: u64 = state.run_files().map(|run| run.record().length).sum();
        values.values().sum::<u64>() + run_bytes + state.bytes_since_checkpoint
    }

    /// The file system's free bytes at the last check, including the reserve. A check happens whenever segments or runs
    /// change.
    pub fn available_bytes(&self) -> u64 {
        self.inner.available.get()
    }

    /// Sets the file system's free bytes to a value that the caller has measured. The store itself does not notice when
    /// other programs use or free space.
    pub fn set_available_bytes(&self, bytes: u64) {
        self.inner.available.set(bytes);
    }

    /// Replaces the corrupt value that `slot` points to with a copy from a peer. The version does not change. The
    /// repair becomes durable at the shard's next checkpoint, which is due soon. If the node restarts before that, the
    /// corruption is found again. Returns false if the key has changed meanwhile and needs no repair.
    ///
    /// The caller makes sure that the value belongs to this key and version.
    pub async fn repair_value(
        &self,
        shard: ShardId,
        key: &[u8],
        slot: &Slot,
        value: Bytes,
    ) -> Result<bool, LogError> {
        let (inner, key, slot) = (self.inner.clone(), Bytes::copy_from_slice(key), slot.clone());
        let done = Rc::new(Cell::new(false));
        let is_repaired = done.clone();
        let repair = async move { repair(&inner, shard, key, slot, value, &done).await };
        self.detached(TaskClass::Background, "repair", repair).await?;
        Ok(is_repaired.get())
    }
}

/// Opens a file anew and reads from it. A file that has been deleted counts as read. The future must not be dropped.
async fn read_again(runtime: &Runtime, path: &Path, position: u64, length: usize) -> io::Result<()> {
    match runtime.open(path, OpenOptions::default()).await {
        Ok(file) => file.read_at(position, length.max(1)).await.map(drop),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

async fn repair(
    inner: &Rc<Inner>,
    shard: ShardId,
    key: Bytes,
    slot: Slot,
    value: Bytes,
    done: &Rc<Cell<bool>>,
) -> Result<(), LogError> {
    inner.check_poison()?;
    let replica = inner.shards.borrow().get(&shard).map(|state| state.replica);
    let replica = replica.ok_or(LogError::UnknownShard(shard))?;
    if key.len() > KEY_BYTES_MAX || value.len() > PAYLOAD_BYTES_MAX {
        return Err(LogError::Refused("a key or value is too long".to_owned()));
    }
    if value_checksum(&key, &value) != slot.checksum {
        return Err(LogError::Refused(
            "the replacement value does not match the checksum in the index".to_owned(),
        ));
    }
    // `relocated` pins the copy's segment until a slot points to it.
    let mut relocated = None;
    let to = if inner.is_inline_length(value.len()) {
        SlotContent::Inline(value[..].into())
    } else {
        let mut packer = Packer::default();
        packer.add(&key, slot.version, &[&slot.checksum.to_le_bytes(), &value]);
        let moved = relocated.insert(inner.relocate(shard, replica, packer).await?);
        let Some((_, to)) = moved.slots.first() else { return Ok(()) };
        to.content.clone()
    };
    loop {
        let view = inner.shards.borrow().get(&shard).map(|state| state.index.view());
        let view = view.ok_or(LogError::UnknownShard(shard))?;
        let present = view.get(&key).await.map_err(|error| match error {
            ReadError::Corruption(corruption) => corruption.into(),
            error => LogError::Io(error.to_string()),
        })?;
        let Some(present) = present.filter(|present| present.has_same_copy(&slot)) else { return Ok(()) };
        let mut shards = inner.shards.borrow_mut();
        let state = shards.get_mut(&shard).ok_or(LogError::UnknownShard(shard))?;
        match state.index.relocate(&key, &present, to.clone(), view.generation()) {
            Relocated::Done => {
                state.index.record_hidden_corruption(&key);
                inner.corruptions.remove_repaired(shard, &key, &slot);
                done.set(true);
                return Ok(());
            }
            Relocated::Superseded => return Ok(()),
            Relocated::LookUpAgain => {}
        }
    }
}
