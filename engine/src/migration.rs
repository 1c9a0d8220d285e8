//! Converts a log's existing data to compressed runs, in the background, one shard at a time.
//!
//! A run is *outdated* if it is plain, or points to a value in the log that is now short enough to be inline.
//!
//! 1. Such values are copied into the memtable, with the compare-and-set of garbage collection.
//! 2. A checkpoint writes them to a run.
//! 3. A merge of all runs drops the old pointers, so that their segments can be freed.
//!
//! Each step is an ordinary operation that changes no key, so a crash or a full disk loses only work. The migration has
//! no state of its own: the runs show what is left.

use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_runtime::{TaskClass, join_all, timeout};

use crate::compact::LiveValue;
use crate::error::{LogError, ReadError};
use crate::format::{COMPRESSED_VERSION, SLICES_VERSION, VALUES_VERSION};
use crate::index::FileSize;
use crate::inner::Inner;
use crate::run::{RunFile, RunFormat, Use};
use crate::shard::Shard;
use crate::store::Store;
use crate::types::{Headroom, ShardId, SlotContent};
use crate::{merging, read};

/// A step examines this many bytes of keys and values. An item adds [`ITEM_BYTES`].
const STEP_BYTES: u64 = 4 << 20;
const ITEM_BYTES: u64 = 256;

/// How many values are read at the same time.
const READS_MAX: usize = 16;

/// How often the task checks whether a checkpoint has been taken.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after a failure. A retry walks the shard again, but the status ignores failures that are much rarer.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(90);

impl Store {
    /// Enables inline values of up to 512 bytes. An inline value needs one disk read fewer than a value in the log, and
    /// compaction never moves it. This permanently converts the log to format 4, which older releases cannot open.
    /// Durable on return, and idempotent.
    pub async fn enable_inline_values(&self) -> Result<(), LogError> {
        self.upgrade_format(VALUES_VERSION).await
    }

    /// Like [`Store::enable_inline_values`], for format 6: compressed runs, with inline values of up to
    /// [`crate::Options::inline_value_bytes`]. Existing data is converted in the background, for which the caller must
    /// take the checkpoints that [`Store::checkpoint_due`] requests.
    pub async fn enable_compression(&self) -> Result<(), LogError> {
        self.upgrade_format(COMPRESSED_VERSION).await
    }

    /// Like [`Store::enable_compression`], for format 7: runs are cut into files, and merged by key range. The runs of
    /// format 6 stay as they are until their next merge.
    pub async fn enable_slices(&self) -> Result<(), LogError> {
        self.upgrade_format(SLICES_VERSION).await
    }

    /// Whether runs are cut into files.
    pub fn has_slices(&self) -> bool {
        self.inner.manifest.version() >= SLICES_VERSION
    }

    /// Whether small values are stored inline.
    pub fn inlines_values(&self) -> bool {
        self.inner.manifest.allows_values()
    }

    /// Whether new runs are compressed.
    pub fn compresses(&self) -> bool {
        self.inner.run_format() == RunFormat::Compressed
    }

    pub(crate) async fn upgrade_format(&self, version: u16) -> Result<(), LogError> {
        let inner = self.inner.clone();
        self.detached(TaskClass::Foreground, "new format", async move { inner.upgrade_format(version).await })
            .await
    }
}

impl Inner {
    /// The format of new runs. The manifest changes first, so no older release meets a run that it cannot read.
    pub(crate) fn run_format(&self) -> RunFormat {
        if self.manifest.version() >= COMPRESSED_VERSION { RunFormat::Compressed } else { RunFormat::Plain }
    }

    /// The size of new files in a small key space.
    pub(crate) fn file_size(&self) -> FileSize {
        if self.manifest.version() >= SLICES_VERSION {
            FileSize(self.options.run_file_bytes)
        } else {
            FileSize::UNCUT
        }
    }

    /// Whether the run has yet to be converted. Those of a queue never are, because a trim deletes them.
    pub(crate) fn is_outdated(&self, run: &RunFile) -> bool {
        self.run_format() == RunFormat::Compressed
            && !run.record().space.is_queue()
            && !run.inlines_up_to(self.options.inline_value_bytes)
    }

    /// The size of a shard's outdated runs, with the values that they point to.
    pub(crate) fn outdated_bytes(&self, shard: &Shard) -> u64 {
        let outdated = shard.run_files().filter(|run| self.is_outdated(run));
        outdated.map(|run| run.record().length + run.segments().values().sum::<u64>()).sum()
    }
}

/// Why the conversion of a shard has stopped.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] LogError),
}

/// Converts the shards that have outdated runs. Ends when the store is closed.
pub(crate) async fn run(inner: Rc<Inner>) {
    while !inner.closed.get() {
        let outdated: Vec<ShardId> = {
            let shards = inner.shards.borrow();
            shards.iter().filter(|(_, shard)| inner.outdated_bytes(shard) > 0).map(|(id, _)| *id).collect()
        };
        if outdated.is_empty() {
            inner.migration_wake.notified().await;
            continue;
        }
        inner.compaction.borrow_mut().leave_to_migration(Some(inner.log.borrow().head.segment));
        let (log, mut resume_at) = (inner.options.log, inner.runtime.now());
        for shard in outdated {
            let converted = convert(&inner, shard).await;
            let is_gone =
                matches!(converted, Err(Failure::Read(ReadError::Closed | ReadError::UnknownShard(_))));
            let error = converted.as_ref().err().filter(|_| !is_gone);
            inner.task_failures.record(
                inner.runtime.now(),
                "convert data to the current format",
                Some(shard.0),
                error,
            );
            match converted {
                Ok(()) => tracing::info!(%log, %shard, "converted a shard's data to the current format"),
                Err(_) if is_gone => {}
                Err(error) => {
                    tracing::warn!(%log, %shard, %error, "cannot convert a shard's data; will retry");
                    resume_at = inner.runtime.now() + RETRY_AFTER_FAILURE;
                }
            }
        }
        // What a failed conversion has left is ordinary garbage until the retry, which may need its space.
        inner.compaction.borrow_mut().leave_to_migration(None);
        while !inner.closed.get() && inner.runtime.now() < resume_at {
            rest(&inner, resume_at.since(inner.runtime.now())).await;
        }
    }
}

async fn convert(inner: &Rc<Inner>, shard: ShardId) -> Result<(), Failure> {
    // If nothing compresses, the runs take the place of the log, and as much again is set aside for merging them.
    inner.refresh_free_space().await;
    let needed = with(inner, shard, |state| inner.outdated_bytes(state))?;
    if needed > inner.bytes_above_reserve() {
        return Err(LogError::DiskFull(format!("the conversion needs up to {needed} bytes")).into());
    }
    let (mut from, mut unreadable) = (Some(Bound::Unbounded), None);
    while let Some(start) = from {
        inner.refresh_free_space().await;
        if inner.headroom() != Headroom::Ample {
            return Err(LogError::DiskFull("the remaining space is left to writers".to_owned()).into());
        }
        let began = inner.runtime.now();
        let found = find_values(inner, shard, start).await;
        let (values, last) = found.inspect_err(|error| inner.report_index(shard, error))?;
        for values in values.chunks(READS_MAX) {
            let results = join_all(values.iter().map(|live| inline(inner, live))).await;
            unreadable = unreadable.or(results.into_iter().find_map(Result::err));
        }
        from = last.map(Bound::Excluded);
        // Requests get at least half of the time.
        rest(inner, inner.runtime.now().since(began)).await;
        // These copies bypass the log, so its throttle does not bound the memtable.
        let is_full = with(inner, shard, |state| state.memtable_bytes() > inner.budgets.get().memtable / 2)?;
        if is_full || from.is_none() {
            await_checkpoint(inner, shard).await?;
        }
    }
    // A merge would keep the pointer to an unreadable value, so it waits until that is repaired or overwritten.
    unreadable.map_or(Ok(()), Err)?;
    Ok(merging::merge_all(inner, shard).await?)
}

/// Finds the next values to inline. Also returns the last key that it examined, unless it has reached the end.
async fn find_values(
    inner: &Inner,
    shard: ShardId,
    from: Bound<Bytes>,
) -> Result<(Vec<LiveValue>, Option<Bytes>), ReadError> {
    let view = with(inner, shard, |state| state.index.view())?;
    let mut cursor = view.cursor(from.as_ref().map(|key| &key[..]), Use::Merge);
    let (mut values, mut bytes) = (Vec::new(), 0);
    while let Some((key, entry)) = cursor.next().await? {
        let slot = entry.into_slot().filter(|slot| inner.is_inline_length(slot.value_length() as usize));
        bytes += ITEM_BYTES + key.len() as u64 + slot.as_ref().map_or(0, |slot| slot.value_length());
        if let Some(slot) = slot.filter(|slot| !slot.extents().is_empty()) {
            values.push(LiveValue { shard, key: key.clone(), slot, generation: view.generation() });
        }
        if bytes >= STEP_BYTES {
            return Ok((values, Some(key)));
        }
    }
    Ok((values, None))
}

async fn inline(inner: &Rc<Inner>, live: &LiveValue) -> Result<(), ReadError> {
    match read::uncached(inner, live.shard, &live.key, &live.slot).await {
        Ok((_, value)) => live.point_to(inner, SlotContent::Inline(value[..].into())).await.map(drop),
        Err(error) if live.is_current(inner).await? => {
            inner.report_value(live.shard, &live.key, &live.slot, &error).await;
            Err(error)
        }
        // The key was overwritten meanwhile, and its segment was reused.
        Err(_) => Ok(()),
    }
}

/// Waits until what the shard's memtables hold now is in runs.
async fn await_checkpoint(inner: &Inner, shard: ShardId) -> Result<(), Failure> {
    let now = inner.runtime.now();
    with(inner, shard, |state| state.index.memtables().for_each(|memtable| memtable.flush_by(now)))?;
    while with(inner, shard, |state| state.index.is_flush_due(now))? {
        // A quarantined replica takes no checkpoint, and must not hold up the other shards.
        if inner.runtime.now().since(now) > RETRY_AFTER_FAILURE {
            return Err(LogError::Refused("the shard takes no checkpoint".to_owned()).into());
        }
        rest(inner, POLL_INTERVAL).await;
    }
    Ok(())
}

/// Sleeps for at most `duration`. A checkpoint ends the sleep, and so does closing the store.
async fn rest(inner: &Inner, duration: Duration) {
    let _ = timeout(&inner.runtime, duration, inner.migration_wake.notified()).await;
}

fn with<T>(inner: &Inner, shard: ShardId, read: impl FnOnce(&Shard) -> T) -> Result<T, ReadError> {
    if inner.closed.get() {
        return Err(ReadError::Closed);
    }
    let shards = inner.shards.borrow();
    let state = shards.get(&shard).ok_or(ReadError::UnknownShard(shard))?;
    state.check_intact()?;
    Ok(read(state))
}
