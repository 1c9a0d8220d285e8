//! Schedules, writes and publishes checkpoints. A checkpoint writes the memtable as the newest run, and records it in
//! one manifest frame.
//!
//! ```text
//!   freeze the memtable ──▶ write it as a run ──▶ one frame: runs, metadata, where  ──▶ swap in memory
//!   at meta.applied         durable, named        the log takes over; durable           retire what was replaced
//! ```
//!
//! A crash before the frame leaves an orphan file and the old checkpoint; a crash after it, the new one. If a
//! memtable cannot be written, it stays part of the index, and the next checkpoint writes it first.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_runtime::{CollectTree as _, Instant};

use crate::checkpoint;
use crate::derived::{Cleaner, Derivation};
use crate::error::{LogError, ReadError, is_full};
use crate::format::{BLOCK, SLICES_VERSION};
use crate::gate::GateGuard;
use crate::index::{FileSize, Memtable, RunInput, RunTarget, WriteError, runs_after_flush, write_file};
use crate::inner::Inner;
use crate::manifest::{ManifestChange, MetaLocation, ShardRecord};
use crate::range::KeyRange;
use crate::run::{self, Run, RunFile, Slice};
use crate::shard::{CheckpointFile, Shard};
use crate::store::{INLINE_BYTES_MAX, Store};
use crate::types::{CheckpointMeta, SegmentId, ShardId, Space};

/// The delay between a repair and the checkpoint that makes it durable. Corruption is often clustered, and one
/// checkpoint then covers all repairs.
const REPAIR_CHECKPOINT_DELAY: Duration = Duration::from_secs(1);

/// What [`Store::checkpoint`] needs to know of the state machine.
#[derive(Clone)]
pub struct Checkpoint {
    /// What the checkpoint stores besides the keys.
    pub meta: CheckpointMeta,
    /// The key space from which the checkpoint removes stale entries.
    pub derivation: Option<Rc<dyn Derivation>>,
}

impl From<CheckpointMeta> for Checkpoint {
    fn from(meta: CheckpointMeta) -> Self {
        Self { meta, derivation: None }
    }
}

impl Store {
    /// The shard to checkpoint now, among those for which `may` returns true. In order of priority:
    ///
    /// 1. The one with the most log since its checkpoint, if that exceeds the threshold.
    /// 2. The one with the largest memtable, if the memtables exceed their budget.
    /// 3. The one that needs the oldest segment, if recovery would read too many segments.
    /// 4. One whose runs point to a corrupt value that has since been repaired or overwritten.
    /// 5. One that keeps a garbage-collected segment from being reused.
    /// 6. One whose runs a trim or a predicate tombstone has made obsolete.
    /// 7. On a nearly full disk, the one whose memtable may hide the most dead bytes.
    /// 8. The one with the most replay work, if the log has too much.
    /// 9. One whose tombstones are dense or slow down scans.
    /// 10. One whose stale derived entries slow down readers, or whose migration waits for a checkpoint.
    pub fn checkpoint_due(&self, may: impl Fn(ShardId) -> bool) -> Option<ShardId> {
        let inner = &self.inner;
        let head = inner.log.borrow().head.segment;
        let shards = inner.shards.borrow();
        let intact = || shards.iter().filter(|(id, shard)| shard.damaged.is_none() && may(**id));
        let able = || intact().filter(|(_, shard)| shard.can_checkpoint());
        let largest =
            able().max_by_key(|(id, shard)| (shard.bytes_since_checkpoint, std::cmp::Reverse(**id)));
        if let Some((id, shard)) = largest
            && shard.bytes_since_checkpoint >= inner.options.checkpoint_after_bytes
        {
            return Some(*id);
        }
        let sizes = || intact().map(|(id, shard)| (shard.memtable_bytes(), std::cmp::Reverse(*id)));
        if sizes().map(|(bytes, _)| bytes).sum::<usize>() > inner.budgets.get().memtable {
            return sizes().max().map(|(_, id)| id.0);
        }
        let oldest = able().filter_map(|(id, shard)| Some((shard.first_needed()?.segment, *id))).min();
        // If the log is oversized, allow only one segment of replay.
        let is_over = inner.compaction.borrow().wants_checkpoint();
        let segments_max = if is_over { 1 } else { inner.options.replay_segments_max };
        let oldest = oldest.filter(|(segment, _)| head.0 - segment.0 >= segments_max);
        let now = inner.runtime.now();
        let is_delay_over = |since: Instant| now.since(since) >= REPAIR_CHECKPOINT_DELAY;
        let repaired = || {
            let mut repaired =
                intact().filter(|(_, shard)| shard.index.hides_corruption_since().is_some_and(is_delay_over));
            repaired.next().map(|(id, _)| *id)
        };
        let may = |id| intact().any(|(intact, _)| *intact == id);
        let evacuated = || inner.reclaiming.borrow().shard_due(may);
        let hiding = || inner.hides_most(may, |layers| layers.in_memory);
        let trimmed = || {
            let urgency = inner.trim_urgency();
            let is_due = |shard: &Shard| {
                shard.spaces.is_checkpoint_due(now, urgency)
                    || shard.indexes().any(|(_, index)| index.has_unflushed_predicates())
            };
            able().find(|(_, shard)| is_due(shard)).map(|(id, _)| *id)
        };
        // Checkpoints for replay work and for tombstones are only optimizations, so they must not use the disk reserve.
        let free_bytes = inner.bytes_above_reserve();
        let fitting = || able().filter(|(_, shard)| shard.memtable_bytes() as u64 <= free_bytes);
        let slowest_to_replay = || {
            let work: u64 = able().map(|(_, shard)| shard.replay_work()).sum();
            let over = fitting().filter(|_| work > inner.options.replay_work_max);
            over.max_by_key(|(_, shard)| shard.replay_work()).filter(|(_, shard)| shard.replay_work() > 0)
        };
        let deleting = || {
            fitting().find(|(_, shard)| {
                shard.has_finished_shrinking(now)
                    || shard.indexes().any(|(space, index)| match space.is_queue() {
                        // Trimming removes a queue's tombstones, so their density is ignored.
                        true => index.is_checkpoint_paid_for(),
                        false => index.is_tombstone_checkpoint_due(now),
                    })
            })
        };
        let requested = || {
            intact().find(|(_, shard)| {
                shard.index.is_flush_due(now) && shard.memtable_bytes() as u64 <= free_bytes
            })
        };
        let optional = || slowest_to_replay().or_else(deleting).or_else(requested).map(|(id, _)| *id);
        let oldest = oldest.map(|(_, id)| id);
        oldest.or_else(repaired).or_else(evacuated).or_else(trimmed).or_else(hiding).or_else(optional)
    }
}

/// A checkpoint whose state is captured but not yet written.
pub(crate) struct StartedCheckpoint {
    cleaner: Option<Cleaner>,
    shard: ShardId,
    meta: CheckpointMeta,
    /// The memtables that the checkpoint must write as new runs, ordered by key space and then oldest first.
    memtables: Vec<(Space, Rc<Memtable>)>,
    floors: BTreeMap<Space, Bytes>,
    /// Garbage-collected segments whose reuse waits for this checkpoint.
    evacuated: Vec<SegmentId>,
    _pass: GateGuard,
}

/// Captures the state that a new checkpoint will write.
pub(crate) fn start(
    inner: &Rc<Inner>,
    shard: ShardId,
    Checkpoint { meta, derivation }: Checkpoint,
) -> Result<StartedCheckpoint, LogError> {
    inner.check_poison()?;
    let busy = || LogError::Refused(format!("{shard} is being checkpointed, replaced or removed"));
    let pass = inner.gate(shard).try_enter().ok_or_else(busy)?;
    let mut shards = inner.shards.borrow_mut();
    let state = shards.get_mut(&shard).ok_or(LogError::UnknownShard(shard))?;
    state.check_intact()?;
    assert_eq!(meta.applied, state.applied, "a checkpoint is taken at the last applied entry");
    // Freeze the data first, so that the cleaner's view has exactly the changes that this checkpoint writes.
    state.index.freeze_for_checkpoint();
    let cleaner = derivation.and_then(|derivation| Cleaner::new(inner, shard, state, derivation));
    let mut memtables = Vec::new();
    for space in state.indexes().map(|(space, _)| space).collect::<Vec<_>>() {
        let frozen = state.index_mut(space).expect("it was just listed").freeze_for_checkpoint();
        memtables.extend(frozen.into_iter().map(|memtable| (space, memtable)));
    }
    let floors = state.spaces.floors();
    let evacuated = inner.reclaiming.borrow().waiting_for(shard);
    Ok(StartedCheckpoint { cleaner, shard, meta, memtables, floors, evacuated, _pass: pass })
}

/// A run that is durable but not yet published. Its files are deleted on drop unless [`NewRun::keep`] was called.
pub(crate) struct NewRun {
    run: Option<Rc<Run>>,
}

impl NewRun {
    pub(crate) fn new(run: Option<Rc<Run>>) -> Self {
        Self { run }
    }

    pub(crate) fn run(&self) -> Option<&Rc<Run>> {
        self.run.as_ref()
    }

    /// Takes over the files of `other`. Returns `None`, and deletes them, if they do not fit into one run with these.
    pub(crate) fn append(&mut self, other: Self) -> Option<()> {
        if other.run.is_some() {
            let slices = self.run.iter().chain(&other.run).flat_map(|run| run.slices());
            self.run = Some(Run::new(slices.cloned().collect())?);
        }
        drop(other.keep());
        Some(())
    }

    /// Keeps the files, since the run is published.
    pub(crate) fn keep(mut self) -> Option<Rc<Run>> {
        self.run.take()
    }
}

impl Drop for NewRun {
    fn drop(&mut self) {
        if let Some(run) = &self.run {
            run.files().iter().for_each(|file| file.retire());
        }
    }
}

/// The position of a new run in its key space.
#[derive(Clone, Copy)]
pub(crate) struct RunDestination<'a> {
    pub(crate) shard: ShardId,
    pub(crate) space: Space,
    /// All runs of the space that are older than the input.
    pub(crate) below: &'a [Rc<Run>],
    /// The space's floor in the checkpoint to which the run will belong.
    pub(crate) floor: &'a [u8],
    pub(crate) file_size: FileSize,
}

/// Writes all of the input as a run, and opens it.
async fn new_run(
    inner: &Rc<Inner>,
    place: RunDestination<'_>,
    input: RunInput<'_>,
) -> Result<NewRun, WriteError> {
    let mut run = NewRun::new(None);
    let mut rest = Some(KeyRange::default());
    while let Some(keys) = rest {
        let (file, end) = new_file(inner, place, input, &keys).await?;
        run.append(file).expect("each file starts where the previous one ends");
        rest = keys.after(end);
    }
    Ok(run)
}

/// Writes the input's first keys in a range to one file, and opens it. Also returns the end of the file's range.
pub(crate) async fn new_file(
    inner: &Rc<Inner>,
    place: RunDestination<'_>,
    input: RunInput<'_>,
    keys: &KeyRange,
) -> Result<(NewRun, Option<Bytes>), WriteError> {
    let RunDestination { shard, space, below, floor, file_size } = place;
    let identity = inner.run_identity(shard, space, inner.take_number());
    let directory = &inner.options.directory;
    let format = inner.run_format();
    let target = RunTarget { runtime: &inner.runtime, directory, identity, format, file_size, below, floor };
    let made = async {
        let written = write_file(target, input, keys).await?;
        let Some((record, sample)) = written.file else { return Ok((NewRun::new(None), written.end)) };
        let file = open_written(inner, identity, record).await?;
        if space == Space::DATA {
            file.set_sample(sample);
        }
        let range = KeyRange { start: keys.start.clone(), end: written.end };
        let slice = Slice::whole(file).within(&range).expect("a file's keys are in its range");
        Ok((NewRun::new(Run::new(vec![slice])), range.end))
    };
    let made = made.await;
    if made.is_err() {
        run::remove_failed(&inner.runtime, directory, &identity).await;
    }
    made
}

/// Opens a run that has just been written. Its input may be intact, so a failure is an I/O error and not corruption: a
/// retry writes a new file.
pub(crate) async fn open_written(
    inner: &Inner,
    identity: run::RunIdentity,
    record: run::RunRecord,
) -> io::Result<Rc<RunFile>> {
    inner.statistics.borrow_mut().run_bytes_written += record.length;
    let Inner { runtime, options, run_caches, .. } = inner;
    let opened =
        RunFile::open(runtime, &options.directory, identity, record, run_caches, options.decode_predicate);
    opened.await.map_err(io::Error::other)
}

/// A checkpoint's metadata, ready for the manifest. Its file, if any, is deleted on drop unless [`NewMeta::keep`] was
/// called.
pub(crate) struct NewMeta {
    pub(crate) place: MetaLocation,
    file: Option<Rc<CheckpointFile>>,
}

impl NewMeta {
    /// Keeps the file, since the checkpoint is published.
    pub(crate) fn keep(mut self) -> Option<Rc<CheckpointFile>> {
        self.file.take()
    }
}

impl Drop for NewMeta {
    fn drop(&mut self) {
        if let Some(file) = &self.file {
            file.retired.set(true);
        }
    }
}

/// Prepares a checkpoint's metadata: inline if it is short, and otherwise in a durable file.
pub(crate) async fn write_meta(
    inner: &Rc<Inner>,
    shard: ShardId,
    meta: &CheckpointMeta,
) -> Result<NewMeta, LogError> {
    if meta.configuration.len() + meta.machine.len() <= INLINE_BYTES_MAX {
        let (configuration, machine) = (meta.configuration.clone(), meta.machine.clone());
        return Ok(NewMeta { place: MetaLocation::Inline { configuration, machine }, file: None });
    }
    let identity = inner.checkpoint_identity(shard, inner.take_number());
    let directory = &inner.options.directory;
    match checkpoint::write(&inner.runtime, directory, identity, meta).await {
        Ok(record) => {
            let file = Some(inner.checkpoint_file(shard, record));
            let is_repeated =
                inner.manifest.version() >= SLICES_VERSION && meta.configuration.len() <= BLOCK as usize;
            let configuration = if is_repeated { meta.configuration.clone() } else { Bytes::new() };
            Ok(NewMeta { place: MetaLocation::File(record, configuration), file })
        }
        Err(error) => {
            // If this fails, recovery deletes the file.
            let _ = inner.runtime.remove_file(&identity.path(directory)).await;
            Err(io_error("cannot write a checkpoint", &error))
        }
    }
}

/// Writes the checkpoint's memtables. Returns the runs of each, oldest first.
async fn write_memtables(
    inner: &Rc<Inner>,
    started: &mut StartedCheckpoint,
) -> Result<Vec<Vec<NewRun>>, LogError> {
    let shard = started.shard;
    let mut new_runs = Vec::new();
    for memtables in started.memtables.chunk_by(|one, other| one.0 == other.0) {
        let space = memtables[0].0;
        let floor = started.floors.get(&space).map_or(&[][..], |floor| floor);
        // A merge may replace these runs meanwhile. That is harmless, because a merge adds no key.
        let mut below =
            inner.shards.borrow().get(&shard).map_or(Vec::new(), |state| state.runs_of(space).to_vec());
        for (position, (_, memtable)) in memtables.iter().enumerate() {
            // What the flush excises needs no tombstones.
            below = runs_after_flush(&below, memtable, std::iter::empty());
            let mut runs = Vec::new();
            let mut write = async |layers: &[Rc<Memtable>]| {
                let bytes = below.iter().map(|run| run.bytes()).sum::<u64>() + memtable.bytes() as u64;
                let file_size = inner.file_size().in_space_of(bytes);
                let place = RunDestination { shard, space, below: &below, floor, file_size };
                let made = new_run(inner, place, RunInput::Memtables(layers)).await;
                let made = made.map_err(|error| write_error("cannot write a checkpoint", error))?;
                below.extend(made.run().cloned());
                runs.push(made);
                Ok::<(), LogError>(())
            };
            let is_newest = position + 1 == memtables.len();
            let mut layers = Vec::new();
            if let Some(cleaner) = started.cleaner.take_if(|cleaner| is_newest && cleaner.space() == space) {
                layers.extend(Box::pin(cleaner.run(async |tombstones| write(&[tombstones]).await)).await?);
            }
            layers.push(memtable.clone());
            write(&layers).await?;
            new_runs.push(runs);
        }
    }
    Ok(new_runs)
}

/// Writes and publishes the checkpoint.
pub(crate) async fn run(inner: &Rc<Inner>, mut started: StartedCheckpoint) -> Result<(), LogError> {
    let shard = started.shard;
    // A log is converted only when it must store something new, so that older releases can open it until then.
    inner.upgrade_format(inner.format_needed.get()).await?;
    let new_runs = write_memtables(inner, &mut started).await?;
    let counts: Vec<usize> = new_runs.iter().map(Vec::len).collect();
    let new_runs: Vec<_> = new_runs.into_iter().flatten().collect();
    let meta = write_meta(inner, shard, &started.meta).await?;
    // The `changes` callback borrows the new files, and the `then` callback takes them.
    let made = RefCell::new(Some((new_runs, meta)));
    let changes = || {
        let (shards, made) = (inner.shards.borrow(), made.borrow());
        let (Some(state), Some((new_runs, meta))) = (shards.get(&shard), made.as_ref()) else {
            return Vec::new();
        };
        // Use the shard's current runs, because they may have been merged since the checkpoint started.
        let mut spaces: BTreeMap<_, _> =
            state.indexes().map(|(space, index)| (space, index.runs().to_vec())).collect_tree();
        let mut new_runs = &new_runs[..];
        for ((space, memtable), count) in started.memtables.iter().zip(&counts) {
            let new = new_runs.split_off(..*count).expect("the runs were counted");
            let runs = spaces.entry(*space).or_default();
            *runs = runs_after_flush(runs, memtable, new.iter().rev().filter_map(NewRun::run).cloned());
        }
        vec![ManifestChange::Put(Box::new(ShardRecord {
            shard,
            replica: state.replica,
            generation: started.meta.generation,
            applied: started.meta.applied,
            term: started.meta.term,
            meta: meta.place.clone(),
            runs: run::records(spaces.values().flatten()),
            floors: started.floors.clone(),
            tail: inner.tail_after(shard, state, started.meta.applied),
            suspect: state.suspect.clone(),
            damaged: false,
        }))]
    };
    let then = || {
        let mut shards = inner.shards.borrow_mut();
        let (Some(state), Some((mut new_runs, meta))) = (shards.get_mut(&shard), made.take()) else { return };
        for ((space, memtable), count) in started.memtables.iter().zip(&counts) {
            let runs = new_runs.drain(..*count).rev().filter_map(NewRun::keep);
            state.index_mut(*space).expect("a space stays in use").flushed(memtable, runs);
        }
        state.spaces.checkpointed(&started.floors, inner.runtime.now());
        state.update_segment_pins(&inner.run_pins);
        let kept = inner.options.entries_retained;
        if let Some(old) = state.checkpointed(started.meta.clone(), meta.keep(), kept) {
            old.retired.set(true);
        }
    };
    let published = inner.publish(changes, then).await;
    keep_on_error(&published, made);
    if !published? {
        return Err(LogError::UnknownShard(shard));
    }
    inner.settled(shard, &started.evacuated);
    inner.statistics.borrow_mut().checkpoints += 1;
    inner.maintenance_wake.notify();
    inner.merging_wake.notify();
    inner.migration_wake.notify();
    Ok(())
}

/// Keeps the new files if the manifest write poisoned the log, because the manifest may refer to them; recovery
/// decides. After any other failure, they are unreferenced and are deleted.
pub(crate) fn keep_on_error(
    published: &Result<bool, LogError>,
    made: RefCell<Option<(Vec<NewRun>, NewMeta)>>,
) {
    if published.as_ref().is_err_and(|error| matches!(error, LogError::Poisoned(_)))
        && let Some((runs, meta)) = made.take()
    {
        runs.into_iter().for_each(|run| drop(run.keep()));
        drop(meta.keep());
    }
}

/// The error for a run that could not be written.
pub(crate) fn write_error(what: &str, error: WriteError) -> LogError {
    match error {
        WriteError::Io(error) => io_error(what, &error),
        WriteError::Read(ReadError::Corruption(corruption)) => corruption.into(),
        WriteError::Read(error) => LogError::Io(format!("{what}: {error}")),
    }
}

/// The error for a failure outside the log and the manifest.
pub(crate) fn io_error(what: &str, error: &io::Error) -> LogError {
    match is_full(error) {
        true => LogError::DiskFull(format!("{what}: {error}")),
        false => LogError::Io(format!("{what}: {error}")),
    }
}
