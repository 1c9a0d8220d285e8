//! Erasure of one log: replaces every file, so that none holds anything that was deleted before.
//!
//! 1. [`Store::begin_erasure`] continues the log in a new file. No older segment file is reused from then on, because
//!    reuse overwrites only a part of it.
//! 2. The caller checkpoints each shard, and calls [`Erasure::rewrite`]. That merges all runs of each key space without
//!    keeping a file, which drops hidden values, tombstones, trimmed keys and the bounds of slices.
//! 3. [`Erasure::finish`] has the older segments garbage-collected, and waits until the directory lists none of the
//!    replaced files. Last it starts a new manifest, whose earlier frames have keys too.
//!
//! Each step is an ordinary operation that changes no key, so a crash or an interruption loses only work. The futures
//! perform file I/O, and must not be dropped.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{CollectTree as _, Instant, TaskClass};

use crate::error::LogError;
use crate::format::{SEGMENT_PREFIX, number_after};
use crate::inner::Inner;
use crate::log::{self, SpaceLimit};
use crate::publish::io_error;
use crate::segment::{SEGMENT_BODY, SegmentFile, Segments};
use crate::shard::Shard;
use crate::store::Store;
use crate::types::{SegmentId, ShardId};
use crate::{checkpoint, merging, run};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a lagging replica may catch up from the older segments. It then needs a Raft snapshot.
const RETENTION_GRACE: Duration = Duration::from_secs(10);

/// An erasure in progress. A log has one at most; dropping it stops the garbage collection that it has requested.
pub struct Erasure {
    store: Store,
    began: Instant,
    /// The segments from this one on are in new files.
    first_new: SegmentId,
    /// The files that have yet to be deleted; `None` before the first call of [`Self::finish`].
    replaced: Option<BTreeSet<PathBuf>>,
    /// Whether garbage collection has failed since a file was last deleted. Its retries are then no progress.
    has_pass_failed: bool,
}

/// What an erasure still waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ErasureRemainder {
    /// The number of files.
    pub files: usize,
    /// One of the files, and what keeps it; `None` while live values are being moved out of one.
    pub obstacle: Option<String>,
    /// Whether the store no longer needs the file, so that dropping the older views may free it.
    pub waits_for_views: bool,
}

/// What the rest of the store must know of erasures.
#[derive(Default)]
pub(crate) struct ErasureState {
    /// Segment files with lower numbers are deleted instead of reused.
    segment_files_from: Cell<u32>,
    /// Checkpoint files with lower numbers must be rewritten.
    checkpoint_files_from: Cell<u64>,
    /// Asks the writer to switch to the next segment.
    pub(crate) wants_next_segment: Cell<bool>,
    imports: Cell<u64>,
}

impl ErasureState {
    pub(crate) fn has_old_checkpoint(&self, shard: &Shard) -> bool {
        shard.file.as_ref().is_some_and(|file| file.record.number < self.checkpoint_files_from.get())
    }

    /// See [`Store::imports`].
    pub(crate) fn count_import(&self) {
        self.imports.update(|count| count + 1);
    }

    fn is_old(&self, file: &SegmentFile) -> bool {
        file.number < self.segment_files_from.get()
    }
}

impl Store {
    /// How often the log has begun to take another replica's state: for a new shard, a Raft snapshot or the repair of a
    /// range, or has copied entries or a segment. Those can include deleted data, so an erasure holds only while this
    /// number stays the same. `None` while a snapshot is being installed.
    pub fn imports(&self) -> Option<u64> {
        self.inner.installing.borrow().is_empty().then(|| self.inner.erasure.imports.get())
    }

    /// Begins to erase what the applied entries have deleted or overwritten. Needs the space of one more segment.
    pub async fn begin_erasure(&self) -> Result<Erasure, LogError> {
        let inner = &self.inner;
        // A pass that is under way may copy values that were deleted after it had looked them up.
        let collecting = || inner.compaction.borrow().collecting;
        let under_way = collecting();
        while under_way.is_some() && collecting() == under_way {
            inner.runtime.sleep(POLL_INTERVAL).await;
        }
        inner.erasure.segment_files_from.set(inner.segments.borrow().next_file);
        inner.erasure.checkpoint_files_from.set(inner.next_number.get());
        // The new file comes first, so that no write waits while it is zeroed.
        inner.make_spare(usize::MAX, SpaceLimit::Ordinary).await?;
        let spares = std::mem::take(&mut inner.segments.borrow_mut().spare);
        spares.into_iter().for_each(|file| inner.release_segment_file(file));
        inner.switch_segment_while(|| inner.erasure.is_old(&inner.log.borrow().head.file)).await?;
        let first_new = inner.log.borrow().head.segment;
        Ok(Erasure {
            store: self.clone(),
            began: inner.runtime.now(),
            first_new,
            replaced: None,
            has_pass_failed: false,
        })
    }
}

impl Erasure {
    /// Rewrites all runs of a shard, which the caller has checkpointed since the erasure began. Durable on return.
    pub async fn rewrite(&self, shard: ShardId) -> Result<(), LogError> {
        assert!(self.replaced.is_none(), "all shards are rewritten before the replaced files are listed");
        merging::rewrite_all(&self.store.inner, shard).await
    }

    /// The shards whose replay still begins in an older segment, and which the caller must checkpoint again.
    pub fn checkpoints_due(&self) -> Vec<ShardId> {
        let shards = self.store.inner.shards.borrow();
        shards.iter().filter(|(_, shard)| self.needs_old_segment(shard)).map(|(id, _)| *id).collect()
    }

    /// Completes the erasure durably, or returns what remains. In that case, call it again later, and keep taking the
    /// checkpoints that [`Self::checkpoints_due`] and [`Store::checkpoint_due`] request.
    pub async fn finish(&mut self) -> Result<Option<ErasureRemainder>, LogError> {
        let inner = self.store.inner.clone();
        if inner.runtime.now().since(self.began) > RETENTION_GRACE {
            inner.abandon_retention_before(self.first_new);
        }
        inner.advance().await?;
        inner.reclaim().await?;
        inner.compaction.borrow_mut().erase_before(Some(self.first_new));
        let mut replaced = replaced_files(&inner).await?;
        // What is replaced after the first listing has no deleted data, and under load there always is such a file.
        if let Some(earlier) = &self.replaced {
            replaced.retain(|file| earlier.contains(file));
            self.has_pass_failed &= replaced.len() == earlier.len();
        }
        self.has_pass_failed |= inner.compaction.borrow().has_failed_before(self.first_new);
        let remainder = replaced.first().map(|file| self.remainder(file, replaced.len()));
        self.replaced = Some(replaced);
        if remainder.is_none() {
            // This also flushes the directory, and with it all the removals.
            replace_manifest(&inner).await?;
        }
        Ok(remainder)
    }

    fn needs_old_segment(&self, shard: &Shard) -> bool {
        shard.first_needed().is_some_and(|position| position.segment < self.first_new)
    }

    fn remainder(&self, file: &Path, files: usize) -> ErasureRemainder {
        let inner = &self.store.inner;
        let compaction = inner.compaction.borrow();
        if !self.has_pass_failed && compaction.collecting.is_some_and(|segment| segment < self.first_new) {
            return ErasureRemainder { files, obstacle: None, waits_for_views: false };
        }
        let (reason, waits_for_views) = if let Some(shard) = self.checkpoints_due().first() {
            (format!("shard {} has not applied its entries", shard.0), false)
        } else if self.has_pass_failed {
            ("live values cannot be moved; see the node's log for the cause".to_owned(), false)
        } else if !inner.floors.borrow().is_empty() {
            ("a replica is being copied by a Raft snapshot".to_owned(), false)
        } else {
            ("an open snapshot, scan or backup reads it, or the node cannot delete it".to_owned(), true)
        };
        let obstacle = Some(format!("{} remains: {reason}", file.display()));
        ErasureRemainder { files, obstacle, waits_for_views }
    }
}

impl Drop for Erasure {
    fn drop(&mut self) {
        self.store.inner.compaction.borrow_mut().erase_before(None);
    }
}

impl Inner {
    /// Has the writer continue in the next segment, until `must_leave` is false for its head.
    pub(crate) async fn switch_segment_while(
        self: &Rc<Self>,
        must_leave: impl Fn() -> bool,
    ) -> Result<(), LogError> {
        while must_leave() {
            self.check_poison()?;
            self.check_reserve(SpaceLimit::Ordinary)?;
            self.make_spare(1, SpaceLimit::Ordinary).await?;
            self.erasure.wants_next_segment.set(must_leave());
            self.log_wake.notify();
            while self.erasure.wants_next_segment.get() {
                self.runtime.sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Makes a free segment file a spare, or deletes it if it is from before an erasure or the current data key.
    pub(crate) fn release_segment_file(&self, file: SegmentFile) {
        if !self.erasure.is_old(&file) && !file.file.lacks_current_key() {
            self.segments.borrow_mut().spare.push_back(file);
            return;
        }
        let path = Segments::path(&self.options.directory, file.number);
        let runtime = self.runtime.clone();
        self.runtime.spawn(TaskClass::Background, "segment removal", async move {
            // If this fails, the erasure reports the file, which becomes a spare when the log is next opened.
            if let Err(error) = runtime.remove_file(&path).await {
                tracing::warn!(path = %path.display(), %error, "cannot delete an unused segment file");
            }
        });
    }
}

/// Continues the manifest and the log in new files if encryption was turned on or its data key was rotated. Runs before
/// the writer starts, so all new data gets the current key. After a crash, the next start repeats what is left.
pub(crate) async fn switch_to_current_key(inner: &Rc<Inner>) -> Result<(), LogError> {
    if inner.manifest.lacks_current_key() {
        replace_manifest(inner).await?;
    }
    let is_head_outdated = || inner.log.borrow().head.file.file.lacks_current_key();
    if is_head_outdated() {
        // A node with a full disk must still start, so this may use the reserve.
        inner.make_spare(1, SpaceLimit::Reserve).await?;
        log::next_segment(inner, SpaceLimit::Reserve).await?;
        assert!(!is_head_outdated(), "every spare has the current data key");
    }
    Ok(())
}

async fn replace_manifest(inner: &Rc<Inner>) -> Result<(), LogError> {
    let appender = inner.manifest.appender().await;
    inner.check_poison()?;
    let rolled = appender.upgrade(&inner.runtime, inner.manifest.version()).await;
    rolled.map_err(|error| inner.append_failed(error))
}

/// Continues the log in the next segment. Only the writer may call this, between two batches.
pub(crate) async fn switch_segment(inner: &Rc<Inner>) {
    // No segment is left without a batch, so that a sequence number belongs to one segment.
    let has_batch = inner.log.borrow().head.offset > SEGMENT_BODY;
    // Unless the switch succeeds, the erasure asks again or meets the same error.
    let is_empty = !has_batch || log::next_segment(inner, SpaceLimit::Ordinary).await.is_ok();
    // A seal must not come between the chunks of a payload.
    let is_idle = inner.log.borrow().queue_bytes() == 0;
    if is_empty && is_idle && inner.poisoned().is_none() {
        log::seal(inner).await;
    }
    inner.erasure.wants_next_segment.set(false);
}

/// Lists the segment files from before the erasure, and the runs and checkpoint files that belong to no shard now.
async fn replaced_files(inner: &Inner) -> Result<BTreeSet<PathBuf>, LogError> {
    let directory = &inner.options.directory;
    let names = inner.runtime.list_directory(directory).await;
    let names = names.map_err(|error| io_error("cannot list the log's files", &error))?;
    let mut live = BTreeSet::new();
    for (id, shard) in inner.shards.borrow().iter() {
        live.extend(shard.run_files().map(|file| (*id, file.record().number)));
        live.extend(shard.file.iter().map(|file| (*id, file.record.number)));
    }
    let is_replaced = |name: &&PathBuf| match number_after(name, SEGMENT_PREFIX) {
        Some(number) => number < u64::from(inner.erasure.segment_files_from.get()),
        None => run::parse_name(name)
            .or_else(|| checkpoint::parse_name(name))
            .is_some_and(|it| !live.contains(&it)),
    };
    Ok(names
        .iter()
        .filter(is_replaced)
        .filter_map(|name| Some(directory.join(name.file_name()?)))
        .collect_tree())
}
