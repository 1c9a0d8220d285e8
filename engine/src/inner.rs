//! The state that all parts of an open store share, and the preallocation of segments.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use krita_runtime::{Instant, Notify, Runtime, TaskClass, TaskFailures, timeout};

use crate::cache::ValueCache;
use crate::checkpoint::CheckpointIdentity;
use crate::compact::Compaction;
use crate::epochs::Epochs;
use crate::erase::ErasureState;
use crate::error::{IoFailure, LogError, is_full};
use crate::format::{COMPRESSED_VERSION, FORMAT_VERSION, SLICES_VERSION, VALUES_VERSION};
use crate::free_space::ShardTotals;
use crate::gate::Gate;
use crate::health::CorruptionReports;
use crate::log::{Log, SpaceLimit};
use crate::manifest::{AppendError, Manifest, ManifestChange, MetaFileRecord, ReplayRecord, Settled};
use crate::publish::io_error;
use crate::reclaim::Reclaiming;
use crate::run::{RunCaches, RunIdentity};
use crate::segment::{self, Pins, SegmentHeader, Segments};
use crate::shard::{CheckpointFile, Shard};
use crate::statistics::Statistics;
use crate::stranded::{self, Stranded};
use crate::types::{Budgets, Headroom, Index, LogPosition, Options, SegmentId, ShardId, Space};

/// How often to check for free space while the next segment does not fit.
pub(crate) const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a log on a full disk flushes its directory.
const FULL_FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// The longest inline value in formats 4 and 5.
pub(crate) const PLAIN_INLINE_BYTES_MAX: usize = 512;

/// The longest inline value in a log of this format version; `None` if all values are stored in the log.
fn inline_value_bytes(options: &Options, version: u16) -> Option<usize> {
    let bytes_max = if version >= COMPRESSED_VERSION { usize::MAX } else { PLAIN_INLINE_BYTES_MAX };
    (version >= VALUES_VERSION).then_some(options.inline_value_bytes.min(bytes_max))
}

/// One open store. Belongs to one core.
pub(crate) struct Inner {
    pub(crate) runtime: Runtime,
    pub(crate) options: Options,
    pub(crate) shards: RefCell<BTreeMap<ShardId, Shard>>,
    /// A mutex per shard, which allows one checkpoint, installation or removal at a time.
    pub(crate) gates: RefCell<BTreeMap<ShardId, Rc<Gate>>>,
    pub(crate) log: RefCell<Log>,
    pub(crate) log_wake: Notify,
    pub(crate) manifest: Manifest,
    pub(crate) segments: RefCell<Segments>,
    /// Held while a segment is being created.
    pub(crate) making: Rc<Gate>,
    pub(crate) maintenance_wake: Notify,
    pub(crate) pins: Pins,
    /// Segments with values that no index points to yet, and that compaction therefore cannot see.
    pub(crate) staged: Pins,
    /// Segments that slots in runs point to, including slots that newer layers hide.
    pub(crate) run_pins: Pins,
    pub(crate) run_caches: Rc<RunCaches>,
    /// Wakes the merge task.
    pub(crate) merging_wake: Notify,
    /// Wakes the migration task, when the format or the runs have changed.
    pub(crate) migration_wake: Notify,
    /// Held during a merge, because disk space is set aside for only one merge at a time.
    pub(crate) merging: Rc<Gate>,
    /// The key space of the merge that began last.
    pub(crate) latest_merge: Cell<Option<(ShardId, Space)>>,
    /// The shared buffer into which reads copy inline values.
    pub(crate) inline_copies: RefCell<BytesMut>,
    pub(crate) reclaiming: RefCell<Reclaiming>,
    pub(crate) compaction: RefCell<Compaction>,
    pub(crate) erasure: ErasureState,
    pub(crate) stranded: Stranded,
    /// The epochs of the open index views.
    pub(crate) epochs: Rc<Epochs>,
    /// The oldest segment that each outgoing snapshot needs, and that each snapshot installation with entries on disk
    /// needs. The log is retained from these segments on.
    pub(crate) floors: RefCell<BTreeMap<u64, Floor>>,
    pub(crate) cache: RefCell<ValueCache>,
    /// The memory budgets. A cache may still exceed its budget while it shrinks.
    pub(crate) budgets: Cell<Budgets>,
    poison: RefCell<Option<IoFailure>>,
    /// The number to assign to the next checkpoint file or [`Floor`].
    pub(crate) next_number: Cell<u64>,
    pub(crate) statistics: RefCell<Statistics>,
    pub(crate) task_failures: TaskFailures,
    /// Corruption reports that the node has not fetched yet.
    pub(crate) corruptions: CorruptionReports,
    /// The file system's free bytes at the last check.
    pub(crate) available: Cell<u64>,
    /// The last measurement of all shards, with its time.
    pub(crate) totals_cached: Cell<Option<(Instant, ShardTotals)>>,
    /// The level of the backlog when the log last had something to write.
    pub(crate) write_level: Cell<f64>,
    /// About how many more bytes the memtables may take. It is 0 only if a measurement has found them full.
    pub(crate) memtable_space: Cell<u64>,
    /// The most bytes that one merge takes temporarily, if runs hold values.
    pub(crate) merge_bytes: Cell<u64>,
    /// The free bytes when the current step of a merge began.
    pub(crate) step_began_with: Cell<Option<u64>>,
    /// The shards that are installing a snapshot. The log that such a shard retains does not cause write throttling,
    /// because the installation will free it.
    pub(crate) installing: RefCell<Vec<ShardId>>,
    /// See `Store::set_disk_low`.
    pub(crate) is_disk_low: Cell<bool>,
    /// The longest inline value; `None` if all values are stored in the log.
    inline_value_bytes: Cell<Option<usize>>,
    /// The format version that the applied changes need. The next checkpoint converts the log to it.
    pub(crate) format_needed: Cell<u16>,
    /// The keys that `Store::apply_more` has changed. The runtime's statistics get them with the next entry.
    pub(crate) uncounted_keys: Cell<u64>,
    /// True once the store's last handle was dropped.
    pub(crate) closed: Cell<bool>,
    /// The number of tasks that may still change files of this log. `task_ended` is notified when one ends.
    tasks: Cell<u32>,
    task_ended: Notify,
}

/// Retains the log from a given segment on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Floor {
    pub(crate) segment: SegmentId,
    /// The shard, if this floor belongs to an outgoing snapshot. Such a floor is dropped if it retains more log than
    /// its limit.
    pub(crate) snapshot_of: Option<ShardId>,
    /// Whether the floor has a higher retention limit. This does not apply on a nearly full disk.
    pub(crate) is_extended: bool,
}

/// The parts of a store's state that recovery provides.
pub(crate) struct Parts {
    pub(crate) shards: BTreeMap<ShardId, Shard>,
    pub(crate) log: Log,
    pub(crate) manifest: Manifest,
    pub(crate) segments: Segments,
    pub(crate) epochs: Rc<Epochs>,
    pub(crate) run_caches: Rc<RunCaches>,
    pub(crate) next_number: u64,
}

impl Inner {
    pub(crate) fn new(runtime: Runtime, options: Options, parts: Parts) -> Rc<Self> {
        let cache = RefCell::new(ValueCache::new(options.value_cache_bytes));
        let budgets = Cell::new(options.budgets());
        let inline_value_bytes = inline_value_bytes(&options, parts.manifest.version());
        Rc::new(Self {
            runtime,
            options,
            shards: RefCell::new(parts.shards),
            gates: RefCell::default(),
            log: RefCell::new(parts.log),
            log_wake: Notify::new(),
            manifest: parts.manifest,
            segments: RefCell::new(parts.segments),
            making: Rc::new(Gate::default()),
            maintenance_wake: Notify::new(),
            pins: Pins::default(),
            staged: Pins::default(),
            run_pins: Pins::default(),
            run_caches: parts.run_caches,
            merging_wake: Notify::new(),
            migration_wake: Notify::new(),
            merging: Rc::new(Gate::default()),
            latest_merge: Cell::new(None),
            inline_copies: RefCell::default(),
            reclaiming: RefCell::default(),
            compaction: RefCell::default(),
            erasure: ErasureState::default(),
            stranded: Stranded::default(),
            epochs: parts.epochs,
            floors: RefCell::default(),
            cache,
            budgets,
            poison: RefCell::new(None),
            next_number: Cell::new(parts.next_number),
            statistics: RefCell::default(),
            task_failures: TaskFailures::default(),
            corruptions: CorruptionReports::default(),
            available: Cell::new(u64::MAX),
            totals_cached: Cell::new(None),
            write_level: Cell::new(0.0),
            memtable_space: Cell::new(u64::MAX),
            merge_bytes: Cell::new(0),
            step_began_with: Cell::new(None),
            installing: RefCell::default(),
            is_disk_low: Cell::new(false),
            inline_value_bytes: Cell::new(inline_value_bytes),
            format_needed: Cell::new(FORMAT_VERSION),
            uncounted_keys: Cell::new(0),
            closed: Cell::new(false),
            tasks: Cell::new(0),
            task_ended: Notify::new(),
        })
    }

    /// Starts a task that [`Inner::ended`] waits for.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        class: TaskClass,
        name: &'static str,
        task: impl Future<Output = ()> + 'static,
    ) {
        self.tasks.set(self.tasks.get() + 1);
        let inner = self.clone();
        self.runtime.spawn(class, name, async move {
            task.await;
            inner.tasks.set(inner.tasks.get() - 1);
            inner.task_ended.notify();
            // Wake the writer, which exits only after all other tasks have ended.
            inner.log_wake.notify();
        });
    }

    /// Whether the writer can exit: the last handle was dropped and all other tasks have ended, so no more work can
    /// arrive.
    pub(crate) fn is_over(&self) -> bool {
        self.closed.get() && self.tasks.get() <= 1
    }

    /// Waits until no task changes this log's files any more. The tasks end once the last handle is dropped.
    pub(crate) async fn ended(&self) {
        while self.tasks.get() > 0 {
            self.task_ended.notified().await;
        }
    }

    /// Whether a value of this length is stored inline.
    pub(crate) fn is_inline_length(&self, length: usize) -> bool {
        self.inline_value_bytes.get().is_some_and(|longest| length <= longest)
    }

    /// Resizes the caches to their budgets, yielding between steps.
    pub(crate) async fn follow_budgets(&self) {
        loop {
            let Budgets { value_cache, block_cache, memtable: _ } = self.budgets.get();
            let is_resized = self.cache.borrow_mut().approach(value_cache);
            if self.run_caches.approach(block_cache) && is_resized {
                return;
            }
            self.runtime.pause().await;
        }
    }

    /// Records that a change was applied which older format versions cannot store.
    pub(crate) fn need_format(&self, version: u16) {
        self.format_needed.set(self.format_needed.get().max(version));
    }

    /// Converts the log to this format version, unless it already has this version or a later one. Durable on return.
    pub(crate) async fn upgrade_format(&self, version: u16) -> Result<(), LogError> {
        if self.manifest.version() >= version {
            return self.check_poison();
        }
        let appender = self.manifest.appender().await;
        self.check_poison()?;
        if self.manifest.version() < version {
            appender.upgrade(&self.runtime, version).await.map_err(|error| self.append_failed(error))?;
        }
        self.inline_value_bytes.set(inline_value_bytes(&self.options, self.manifest.version()));
        self.migration_wake.notify();
        Ok(())
    }

    pub(crate) fn append_failed(&self, error: AppendError) -> LogError {
        match error {
            AppendError::NotWritten(error) => io_error("cannot write the manifest", &error),
            AppendError::Unknown(error) => self.poison("cannot write the manifest", &error),
        }
    }

    pub(crate) fn nonce(&self) -> u64 {
        self.manifest.identity.nonce
    }

    pub(crate) fn segment_bytes(&self) -> u32 {
        self.manifest.identity.segment_bytes
    }

    /// The size of all segments in use, including garbage-collected ones.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.segments.borrow().used.len() as u64 * u64::from(self.segment_bytes())
    }

    /// How many spare segments to preallocate now.
    pub(crate) fn spares_wanted(&self) -> usize {
        self.compaction.borrow().spares(self.options.segments_spare, self.used_bytes())
    }

    pub(crate) fn take_number(&self) -> u64 {
        let number = self.next_number.get();
        self.next_number.set(number + 1);
        number
    }

    pub(crate) fn gate(&self, shard: ShardId) -> Rc<Gate> {
        self.gates.borrow_mut().entry(shard).or_default().clone()
    }

    pub(crate) fn run_identity(&self, shard: ShardId, space: Space, number: u64) -> RunIdentity {
        RunIdentity {
            log: self.options.log,
            shard,
            space,
            number,
            nonce: self.nonce(),
            prefix_of: self.options.prefix_of,
        }
    }

    pub(crate) fn checkpoint_identity(&self, shard: ShardId, number: u64) -> CheckpointIdentity {
        CheckpointIdentity { log: self.options.log, shard, number, nonce: self.nonce() }
    }

    /// Marks the log as permanently failed, and returns the error for the caller.
    pub(crate) fn poison(&self, context: impl Display, error: &io::Error) -> LogError {
        let reason = IoFailure::from(error).context(context);
        let mut poison = self.poison.borrow_mut();
        if poison.is_none() {
            let reason = reason.to_string();
            tracing::error!(log = %self.options.log, reason, "the log is unusable after a failed write");
        }
        let reason = poison.get_or_insert(reason).to_string();
        drop(poison);
        self.log_wake.notify();
        LogError::Poisoned(reason)
    }

    pub(crate) fn poisoned(&self) -> Option<String> {
        self.poison_cause().map(|cause| cause.to_string())
    }

    pub(crate) fn poison_cause(&self) -> Option<IoFailure> {
        self.poison.borrow().clone()
    }

    pub(crate) fn check_poison(&self) -> Result<(), LogError> {
        self.poisoned().map_or(Ok(()), |reason| Err(LogError::Poisoned(reason)))
    }

    /// Recomputes each shard's last queued entry after part of the write queue was dropped.
    pub(crate) fn forget_failed(&self) {
        let log = self.log.borrow();
        for (id, shard) in self.shards.borrow_mut().iter_mut() {
            shard.last_queued = log.last_queued(*id, shard.last());
        }
    }

    /// Returns the shard's replay record as it would be written to the manifest now.
    pub(crate) fn tail_now(&self, id: ShardId, shard: &Shard) -> ReplayRecord {
        self.tail_after(id, shard, shard.checkpoint.applied)
    }

    /// Like [`Inner::tail_now`], for a frame that also publishes a checkpoint at `applied`.
    pub(crate) fn tail_after(&self, id: ShardId, shard: &Shard, applied: Index) -> ReplayRecord {
        let next = self.next_position();
        let first = shard.entry(applied.next()).map(|entry| entry.place);
        let needed = [first, self.log.borrow().unfinished(id)].into_iter().flatten();
        let replay = needed.fold(next, LogPosition::min);
        let behind = replay.sequence >= shard.settled.before;
        let settled = if behind { Settled::default() } else { shard.settled };
        ReplayRecord { hard_state: shard.hard_state, hard_state_sequence: next.sequence - 1, replay, settled }
    }

    /// The position of the next batch. Everything durable precedes it.
    pub(crate) fn next_position(&self) -> LogPosition {
        let log = self.log.borrow();
        LogPosition { sequence: log.durable_sequence() + 1, segment: log.head.segment }
    }

    /// Appends a frame to the manifest. It calls `changes` once the manifest is locked. It calls `then` as soon as the
    /// frame is durable, before the next frame is written. If there are no changes, it writes nothing, skips `then` and
    /// returns false.
    ///
    /// A failed write poisons the log, because the manifest's contents are then unknown. A lack of space or of file
    /// descriptors does not.
    pub(crate) async fn publish(
        &self,
        changes: impl FnOnce() -> Vec<ManifestChange>,
        then: impl FnOnce(),
    ) -> Result<bool, LogError> {
        let appender = self.manifest.appender().await;
        self.check_poison()?;
        let mut changes = changes();
        if self.manifest.version() < SLICES_VERSION {
            changes.iter_mut().for_each(ManifestChange::omit_since);
        }
        if changes.is_empty() {
            return Ok(false);
        }
        appender.append(&self.runtime, changes).await.map_err(|error| self.append_failed(error))?;
        self.statistics.borrow_mut().manifest_frames += 1;
        then();
        Ok(true)
    }

    /// Creates a handle to a shard's current or new checkpoint file. Once the handle is marked as retired, dropping it
    /// deletes the file.
    pub(crate) fn checkpoint_file(
        self: &Rc<Self>,
        shard: ShardId,
        record: MetaFileRecord,
    ) -> Rc<CheckpointFile> {
        let inner = Rc::downgrade(self);
        let remove = Box::new(move |number| {
            let Some(inner) = inner.upgrade() else { return };
            let task = inner.clone();
            inner.spawn(TaskClass::Background, "checkpoint removal", async move {
                let path = task.checkpoint_identity(shard, number).path(&task.options.directory);
                // If this fails, recovery deletes the file.
                if let Err(error) = task.runtime.remove_file(&path).await {
                    tracing::warn!(path = %path.display(), %error, "cannot delete an old checkpoint file for now");
                }
            });
            inner.maintenance_wake.notify();
        });
        Rc::new(CheckpointFile { record, retired: Cell::new(false), remove })
    }

    /// Returns a segment file for the writer: a spare, a reclaimed file, or a newly created one.
    pub(crate) async fn take_spare(
        self: &Rc<Self>,
        space_limit: SpaceLimit,
    ) -> Result<segment::SegmentFile, LogError> {
        loop {
            self.check_poison()?;
            self.check_reserve(space_limit)?;
            if let Some(spare) = self.segments.borrow_mut().spare.pop_front() {
                return Ok(spare);
            }
            self.advance().await?;
            self.reclaim().await?;
            if self.segments.borrow().spare.is_empty() {
                self.make_spare(1, space_limit).await?;
            }
        }
    }

    /// Creates one spare segment, unless there are already `enough`.
    pub(crate) async fn make_spare(
        self: &Rc<Self>,
        enough: usize,
        space_limit: SpaceLimit,
    ) -> Result<(), LogError> {
        let _pass = self.making.enter().await;
        if self.segments.borrow().spare.len() >= enough {
            return Ok(());
        }
        let (directory, length) = (&self.options.directory, self.segment_bytes());
        self.check_free_space(length.into(), space_limit).await?;
        let file = {
            let mut segments = self.segments.borrow_mut();
            segments.next_file += 1;
            segments.next_file - 1
        };
        let header = SegmentHeader {
            log: self.options.log,
            file,
            segment: SegmentId(0),
            first_sequence: 0,
            previous: 0,
        };
        let pause = async |zeroed, took| self.rest_from_zeroing(zeroed, took).await;
        let made = segment::make(&self.runtime, directory, length, header, self.nonce(), pause).await;
        self.task_failures.record(self.runtime.now(), "create a log segment", None, made.as_ref().err());
        match made {
            Ok(spare) => {
                self.segments.borrow_mut().spare.push_back(spare);
                self.statistics.borrow_mut().zeroed_bytes += u64::from(length);
                Ok(())
            }
            Err(error) => {
                // If this fails, recovery deletes the file.
                let _ = self.runtime.remove_file(&Segments::path(directory, file)).await;
                Err(match is_full(&error) {
                    true => LogError::DiskFull(error.to_string()),
                    false => LogError::Io(format!("cannot create a segment: {error}")),
                })
            }
        }
    }

    /// Pauses between two slices of zeroing a new segment. Normally it sleeps for as long as the last slice took, so
    /// that log writes can use the device. If the writer may soon need the segment, it only yields. Unless another
    /// spare exists, the goal is to finish by the time the head segment is half full. `zeroed` is the number of bytes
    /// written so far.
    async fn rest_from_zeroing(&self, zeroed: u32, took: Duration) {
        let is_ahead = !self.segments.borrow().spare.is_empty() || self.log.borrow().head.offset < zeroed / 2;
        if is_ahead && !self.closed.get() {
            self.runtime.sleep(took).await;
        } else {
            self.runtime.pause().await;
        }
    }

    /// Advances the replay position of every shard that no longer needs its oldest retained segment, and copies the
    /// shard's hard state into the manifest. Also records newly used segments.
    pub(crate) async fn advance(&self) -> Result<(), LogError> {
        self.publish(
            || {
                let shards = self.shards.borrow();
                let tails = shards.iter().filter_map(|(id, shard)| {
                    let recorded = self.manifest.tail(*id)?;
                    let now = self.tail_now(*id, shard);
                    let gains = now.replay.segment > recorded.replay.segment && !shard.closing;
                    gains.then_some(ManifestChange::Advance(*id, now))
                });
                self.segments_change(&[]).into_iter().chain(tails).collect()
            },
            || {},
        )
        .await
        .map(drop)
    }
}

/// Preallocates spare segments before the writer needs them. Runs until the store is closed.
pub(crate) async fn maintain(inner: Rc<Inner>) {
    let (mut was_short, mut unflushed_since) = (false, None);
    loop {
        if inner.closed.get() {
            return;
        }
        inner.refresh_free_space().await;
        let head = inner.log.borrow().head.segment;
        let behind = inner.manifest.oldest_needed().is_some_and(|oldest| oldest < head);
        if inner.poisoned().is_none() && (behind || !inner.manifest.lists(head)) {
            // If this fails, the log is poisoned, which is reported elsewhere.
            let _ = inner.advance().await;
        }
        if inner.poisoned().is_none() {
            // If this fails, the log is poisoned, which is reported elsewhere.
            let _ = inner.reclaim().await;
        }
        inner.compaction.borrow().wake.notify();
        stranded::start_moves_if_due(&inner);
        let mut is_short = false;
        let spares = inner.spares_wanted();
        if inner.poisoned().is_none() && !inner.closed.get() && inner.segments.borrow().spare.len() < spares {
            match inner.make_spare(spares, SpaceLimit::Ordinary).await {
                // Create one spare per iteration: a busy writer may take each spare at once, and reclamation must still
                // run.
                Ok(()) => {
                    was_short = false;
                    continue;
                }
                Err(error) => {
                    if !was_short {
                        tracing::warn!(log = %inner.options.log, %error, "cannot preallocate a segment");
                    }
                    is_short = true;
                }
            }
        }
        was_short = is_short;
        // A file system may release the space of a deleted run only once the removal is durable, and a full log creates
        // no file that would flush the directory. The node reports a full disk until the headroom is ample again.
        let (now, is_stuck) =
            (inner.runtime.now(), is_short || inner.is_disk_low.get() || inner.headroom() != Headroom::Ample);
        if !is_stuck {
            unflushed_since = None;
        } else if now.since(*unflushed_since.get_or_insert(now)) >= FULL_FLUSH_INTERVAL {
            unflushed_since = None;
            inner.flush_removals().await;
        }
        if is_stuck {
            // No event signals that the file system has space again, so poll.
            let _ = timeout(&inner.runtime, SPACE_POLL_INTERVAL, inner.maintenance_wake.notified()).await;
        } else {
            inner.maintenance_wake.notified().await;
        }
    }
}
