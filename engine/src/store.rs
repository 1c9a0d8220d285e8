//! The store: the handle through which a core uses one log.

use std::borrow::Borrow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{OwnedFuture, Runtime, TaskClass};

use crate::compact;
use crate::discard::Discard;
use crate::error::{CorruptionReport, LogError, OpenError, ReadError};
use crate::gate::{Gate, GateGuard, detached};
use crate::index::IndexView;
use crate::inner::{self, Inner, Parts};
use crate::log::{self, CHUNK_BYTES_MIN, Log, SpaceLimit, Work};
use crate::manifest::{ManifestChange, MetaLocation, ShardRecord};
use crate::merging;
use crate::migration;
use crate::publish::{Checkpoint, write_meta};
use crate::read;
use crate::record::RECORD_HEADER_BYTES;
use crate::recovery;
use crate::run::{self, Entry, Now};
use crate::segment::SEGMENT_BODY;
use crate::shard::Shard;
use crate::snapshot::{Installer, SnapshotSource};
use crate::spaces;
use crate::statistics::Statistics;
use crate::submission::{self, Batch};
use crate::types::{
    Budgets, CheckpointMeta, EntryRecord, HardState, INLINE_DATA_BYTES_MAX, Index, Options, RecoveredShard,
    ReplicaId, ShardId, Slot, Term,
};

/// Metadata up to this length is kept in the manifest itself.
pub(crate) const INLINE_BYTES_MAX: usize = 16 << 10;

/// Opens the log in `options.directory`, or creates it if the directory has none, and brings it to the state of the
/// last acknowledged write. Returns the shards in ascending order.
pub fn open(
    runtime: Runtime,
    options: Options,
) -> OwnedFuture<Result<(Store, Vec<RecoveredShard>), OpenError>> {
    Box::pin(async move {
        check_options(&options)?;
        let task = (runtime.clone(), options.clone());
        let recovering = async move { recovery::recover(&task.0, &task.1).await };
        let recovered = detached(&runtime, TaskClass::Foreground, "recovery", recovering).await;
        let recovered = recovered.unwrap_or_else(|| {
            Err(OpenError::Options("the node shut down while the log was being opened".to_owned()))
        })?;
        let options = fitted(options, recovered.manifest.identity.segment_bytes);
        let mut shards = BTreeMap::new();
        let mut files = Vec::new();
        for (id, (shard, record)) in recovered.shards {
            if let MetaLocation::File(file, _) = record.meta {
                files.push((id, file));
            }
            shards.insert(id, shard);
        }
        let recovered_shards = shards.iter().map(|(id, shard)| shard.recovered(*id)).collect();
        let parts = Parts {
            shards,
            log: Log::new(recovered.head),
            manifest: recovered.manifest,
            segments: recovered.segments,
            epochs: recovered.epochs,
            run_caches: recovered.run_caches,
            next_number: recovered.next_number,
        };
        let directory = options.directory.clone();
        let inner = Inner::new(runtime, options, parts);
        for (id, record) in files {
            let file = inner.checkpoint_file(id, record);
            if let Some(shard) = inner.shards.borrow_mut().get_mut(&id) {
                shard.file = Some(file);
            }
        }
        for shard in inner.shards.borrow_mut().values_mut() {
            inner.retain_values(shard);
        }
        let failed = |error| OpenError::io(&directory, error);
        // Seal the log, so that if its last batch becomes corrupt later, recovery does not mistake it for a torn write.
        if !inner.log.borrow().head.sealed {
            log::seal(&inner).await;
            if let Some(cause) = inner.poison_cause() {
                return Err(failed(std::io::Error::other(
                    cause.context("the log is unusable after a failed write"),
                )));
            }
        }
        crate::erase::switch_to_current_key(&inner).await.map_err(|error| {
            failed(std::io::Error::other(format!(
                "cannot continue the log with the current data key: {error}"
            )))
        })?;
        // Start throttling before the first write. Otherwise a log would grow after each of many restarts.
        if inner.poisoned().is_none() {
            compact::evaluate(&inner).await;
        }
        inner.spawn(TaskClass::Foreground, "log writer", log::run(inner.clone()));
        inner.spawn(TaskClass::Background, "log maintenance", inner::maintain(inner.clone()));
        inner.spawn(TaskClass::Background, "run merging", merging::run(inner.clone()));
        inner.spawn(TaskClass::Background, "log compaction", compact::run(inner.clone()));
        inner.spawn(TaskClass::Background, "format migration", migration::run(inner.clone()));
        Ok((Store { _handle: Rc::new(Handle { inner: inner.clone() }), inner }, recovered_shards))
    })
}

fn check_options(options: &Options) -> Result<(), OpenError> {
    let block = crate::format::BLOCK;
    let wrong = |what: &str| Err(OpenError::Options(what.to_owned()));
    if !options.segment_bytes.is_multiple_of(block) || !options.batch_bytes_max.is_multiple_of(block) {
        return wrong("segment_bytes and batch_bytes_max must be multiples of 4096");
    }
    if (options.chunk_bytes as usize) < CHUNK_BYTES_MIN {
        return wrong("chunk_bytes must be at least 16384");
    }
    if u64::from(options.batch_bytes_max) < 2 * u64::from(options.chunk_bytes) + u64::from(block) {
        return wrong("batch_bytes_max must be at least 2 * chunk_bytes + 4096");
    }
    if u64::from(options.segment_bytes) < u64::from(options.batch_bytes_max) + u64::from(SEGMENT_BODY) {
        return wrong("segment_bytes must be at least batch_bytes_max + 4096");
    }
    if options.inline_value_bytes > INLINE_DATA_BYTES_MAX {
        return wrong("inline_value_bytes must be at most 32768");
    }
    Ok(())
}

/// Reduces the batch and chunk sizes if an existing log has shorter segments than `options` assumes.
fn fitted(options: Options, segment_bytes: u32) -> Options {
    if options.batch_bytes_max <= segment_bytes - SEGMENT_BODY {
        return options;
    }
    let (block, chunk_bytes_min) = (crate::format::BLOCK, CHUNK_BYTES_MIN as u32);
    let batch_bytes_max = (segment_bytes / 4 / block * block).max(2 * chunk_bytes_min + block);
    let chunk_bytes = options.chunk_bytes.min(batch_bytes_max / 4).max(chunk_bytes_min);
    Options { batch_bytes_max, chunk_bytes, ..options }
}

/// Closes the store when its last user handle is dropped.
struct Handle {
    inner: Rc<Inner>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.inner.closed.set(true);
        self.inner.log_wake.notify();
        self.inner.maintenance_wake.notify();
        self.inner.merging_wake.notify();
        self.inner.migration_wake.notify();
        self.inner.compaction.borrow().wake.notify();
    }
}

/// A shard to create: see [`Store::create_shards`].
#[derive(Clone, Debug)]
pub struct NewShard {
    /// Which shard.
    pub shard: ShardId,
    /// Which replica.
    pub replica: ReplicaId,
    /// Its first state: usually index 0 and the initial membership.
    pub meta: CheckpointMeta,
    /// Its first hard state.
    pub hard_state: HardState,
}

/// One open log and its shards. A cheap handle; belongs to one core. Work that is under way when the last handle is
/// dropped is finished first.
pub struct Store {
    pub(crate) inner: Rc<Inner>,
    _handle: Rc<Handle>,
}

impl Clone for Store {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), _handle: self._handle.clone() }
    }
}

impl Store {
    /// Closes the store and waits until it no longer touches the log's files, so that the log may be opened again. The
    /// caller must first drop all other handles, and all views and other objects obtained from the store.
    pub async fn close(self) {
        let inner = self.inner.clone();
        drop(self);
        inner.ended().await;
    }

    /// Creates shards with empty indexes and empty logs, with a single flush if their metadata is small. Durable on
    /// return, all or none. It is an error if a shard exists already.
    pub async fn create_shards(&self, shards: Vec<NewShard>) -> Result<(), LogError> {
        let inner = self.inner.clone();
        let create =
            async move { create_shards(&inner, shards).await.inspect(|()| inner.erasure.count_import()) };
        self.detached(TaskClass::Foreground, "shard creation", create).await
    }

    /// Creates one shard; see [`Store::create_shards`].
    pub async fn create_shard(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        meta: CheckpointMeta,
    ) -> Result<(), LogError> {
        self.create_shards(vec![NewShard { shard, replica, meta, hard_state: HardState::default() }]).await
    }

    /// Removes a shard from this log. Durable on return. Queued writes of the shard are finished first; later ones
    /// are refused.
    pub async fn remove_shard(&self, shard: ShardId) -> Result<(), LogError> {
        let inner = self.inner.clone();
        let remove = async move {
            let (_gate, _pass) = close_shard(&inner, shard).await?;
            let then = || {
                let removed = inner.shards.borrow_mut().remove(&shard);
                removed.into_iter().for_each(|removed| retire_files(&inner, shard, removed));
            };
            let published = inner.publish(|| vec![ManifestChange::Remove(shard)], then).await;
            reopen_on_error(&inner, shard, published)?;
            let waiting = inner.reclaiming.borrow().waiting_for(shard);
            inner.settled(shard, &waiting);
            inner.maintenance_wake.notify();
            Ok(())
        };
        self.detached(TaskClass::Foreground, "shard removal", remove).await
    }

    /// The shards in this log, ascending.
    pub fn shards(&self) -> Vec<ShardId> {
        self.inner.shards.borrow().keys().copied().collect()
    }

    /// An empty batch.
    pub fn batch(&self) -> Batch {
        Batch::new()
    }

    /// Writes a batch; durable on return. Concurrent calls share disk writes, and each shard's changes are ordered by
    /// the calls' first polls. Dropping the future does not cancel the write.
    ///
    /// Panics if an entry would leave a gap or replace an applied entry.
    pub async fn write(&self, batch: impl Borrow<Batch>) -> Result<(), LogError> {
        let inner = &self.inner;
        inner.check_poison()?;
        let batch = batch.borrow();
        let space_limit = if batch.may_use_reserve { SpaceLimit::Reserve } else { SpaceLimit::Ordinary };
        let works = to_work(inner, batch)?;
        let done = inner.log.borrow_mut().submit(works, space_limit);
        inner.log_wake.notify();
        done.await.unwrap_or_else(|_| Err(LogError::Poisoned("the node is shutting down".to_owned())))
    }

    /// Reads the durable entries `from..=through` in order. Returns at least one entry, and more while their payloads
    /// fit into `bytes_max` bytes. The result is empty if `from` is after the last entry.
    pub async fn read_entries(
        &self,
        shard: ShardId,
        from: Index,
        through: Index,
        bytes_max: usize,
    ) -> Result<Vec<EntryRecord>, ReadError> {
        read::entries(&self.inner, shard, from, through, bytes_max).await
    }

    /// The size of the payloads that [`Store::read_entries`] would return. It needs no disk read.
    pub fn entries_bytes(&self, shard: ShardId, from: Index, through: Index, bytes_max: usize) -> u64 {
        let shards = self.inner.shards.borrow();
        let Some(shard) = shards.get(&shard).filter(|shard| from >= shard.first()) else { return 0 };
        let mut bytes = 0;
        for entry in (from.0..=through.0).map_while(|index| shard.entry(Index(index))) {
            if bytes > 0 && bytes + entry.payload.length() > bytes_max as u64 {
                break;
            }
            bytes += entry.payload.length();
        }
        bytes
    }

    pub(crate) fn with<T>(&self, shard: ShardId, read: impl FnOnce(&Shard) -> T) -> Option<T> {
        self.inner.shards.borrow().get(&shard).map(read)
    }

    /// The first entry that can be read, or [`Store::last_index`] plus one if there is none.
    pub fn first_index(&self, shard: ShardId) -> Option<Index> {
        self.with(shard, Shard::first)
    }

    /// The last durable entry.
    pub fn last_index(&self, shard: ShardId) -> Option<Index> {
        self.with(shard, Shard::last)
    }

    /// The term of a durable entry. Terms are known for `first_index - 1` and all later entries.
    pub fn term_at(&self, shard: ShardId, index: Index) -> Option<Term> {
        self.with(shard, |shard| shard.term_at(index)).flatten()
    }

    /// The durable hard state.
    pub fn hard_state(&self, shard: ShardId) -> Option<HardState> {
        self.with(shard, |shard| shard.hard_state)
    }

    /// The last entry that was applied to the index.
    pub fn applied(&self, shard: ShardId) -> Option<Index> {
        self.with(shard, |shard| shard.applied)
    }

    /// The metadata of the last durable checkpoint.
    pub fn checkpoint_meta(&self, shard: ShardId) -> Option<CheckpointMeta> {
        self.with(shard, |shard| shard.checkpoint.clone())
    }

    /// A key's slot in the index, as of the first poll. Completes at the first poll if the answer is in memory.
    pub async fn get(&self, shard: ShardId, key: &[u8]) -> Result<Option<Slot>, ReadError> {
        let known = self.with(shard, |shard| known_slot(shard.get_now(key)));
        match known.ok_or(ReadError::UnknownShard(shard))? {
            Some(slot) => Ok(slot),
            None => self.report_corruption(shard, self.view(shard)?.get(key).await),
        }
    }

    /// Reports corruption that an index lookup has found, and passes the result on.
    pub(crate) fn report_corruption<T>(
        &self,
        shard: ShardId,
        outcome: Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        if let Err(error) = &outcome {
            self.inner.report_index(shard, error);
        }
        outcome
    }

    /// The slot of each key, all as of the first poll.
    pub async fn get_many(&self, shard: ShardId, keys: &[&[u8]]) -> Result<Vec<Option<Slot>>, ReadError> {
        self.get_many_as(shard, keys, |_, slot| slot).await
    }

    /// Like [`Store::get_many`], but holds only what `keep` returns for each key and slot, in order. Use it for many
    /// keys, because a slot can hold a long inline value. `keep` must not change the store.
    pub async fn get_many_as<T>(
        &self,
        shard: ShardId,
        keys: &[&[u8]],
        mut keep: impl FnMut(&[u8], Slot) -> T,
    ) -> Result<Vec<Option<T>>, ReadError> {
        // Usually all keys are in memory, so no view is needed.
        let known = self.with(shard, |shard| {
            keys.iter()
                .map_while(|key| Some(known_slot(shard.get_now(key))?.map(|slot| keep(key, slot))))
                .collect()
        });
        let mut found: Vec<_> = known.ok_or(ReadError::UnknownShard(shard))?;
        if found.len() < keys.len() {
            // Box the future, so that its size is not added to every read, including those served from memory.
            let rest = Box::pin(self.view(shard)?.get_many_as(&keys[found.len()..], keep)).await;
            found.extend(self.report_corruption(shard, rest)?);
        }
        Ok(found)
    }

    pub(crate) fn view(&self, shard: ShardId) -> Result<IndexView, ReadError> {
        let shards = self.inner.shards.borrow();
        let state = shards.get(&shard).ok_or(ReadError::UnknownShard(shard))?;
        state.check_intact()?;
        Ok(state.index.view())
    }

    /// A slot's value, from the cache or the disk; always checked. [`ReadError::Stale`] means that the slot was
    /// replaced meanwhile: look the key up again.
    pub async fn value(&self, shard: ShardId, key: &[u8], slot: &Slot) -> Result<Bytes, ReadError> {
        let read = read::value(&self.inner, shard, key, slot).await;
        let corruption = match &read {
            Err(error @ (ReadError::Corruption(_) | ReadError::Stale)) => {
                self.inner.value_corruption(shard, slot, error)
            }
            Ok(_) | Err(_) => None,
        };
        let Some(corruption) = corruption else { return read };
        // The read may have failed only because the slot is outdated. If the index still points to this copy, the value
        // is corrupt.
        if let Some(slot) = Box::pin(self.get(shard, key)).await?.filter(|now| now.has_same_copy(slot)) {
            let key = Bytes::copy_from_slice(key);
            self.inner.report(CorruptionReport::Value { shard, key, slot, corruption: corruption.clone() });
            return Err(corruption.into());
        }
        read
    }

    /// Returns up to `items_max` keys in order, as of the future's first poll. The scan covers `start` up to but not
    /// including `end`, or up to the last key if `end` is `None`.
    pub async fn scan(
        &self,
        shard: ShardId,
        start: &[u8],
        end: Option<&[u8]>,
        items_max: usize,
    ) -> Result<Vec<(Bytes, Slot)>, ReadError> {
        self.inner.scan(shard, &self.view(shard)?, start, end, items_max).await
    }

    /// About how many keys a shard has: overwritten ones may count several times until runs are merged.
    pub fn keys_estimate(&self, shard: ShardId) -> u64 {
        self.with(shard, |shard| shard.index.items_estimate()).unwrap_or(0)
    }

    /// Like [`Store::keys_estimate`], from `start` up to but not including `end`. No I/O, but it visits the keys of the
    /// range that are in the memtables.
    pub fn keys_estimate_within(&self, shard: ShardId, start: &[u8], end: Option<&[u8]>) -> u64 {
        self.with(shard, |shard| shard.index.items_estimate_within(start, end)).unwrap_or(0)
    }

    /// About how many bytes a shard's live keys and values take. No I/O. The result may be too low during a checkpoint,
    /// and until [`Store::sample_runs`] has completed.
    pub fn data_bytes(&self, shard: ShardId) -> u64 {
        self.with(shard, |shard| shard.index.bytes_estimate()).unwrap_or(0)
    }

    /// Checkpoints the shard as of the future's first poll, and frees the log before the checkpoint. At that poll,
    /// `meta.applied` must be the last applied entry. Durable on return. Writes and applies continue meanwhile. Refused
    /// during another checkpoint or an installation of the shard.
    pub async fn checkpoint(
        &self,
        shard: ShardId,
        checkpoint: impl Into<Checkpoint>,
    ) -> Result<(), LogError> {
        let started = crate::publish::start(&self.inner, shard, checkpoint.into())?;
        let inner = self.inner.clone();
        let write = async move { crate::publish::run(&inner, started).await };
        self.detached(TaskClass::Background, "checkpoint", write).await
    }

    /// Sets whether the disk is nearly full, counting everything stored on it. If so, the log frees as much space as it
    /// can, regardless of its own size.
    pub fn set_disk_low(&self, is_low: bool) {
        if self.inner.is_disk_low.replace(is_low) != is_low {
            self.inner.maintenance_wake.notify();
        }
    }

    /// Changes the memory budgets. The caches shrink in the background, evicting the coldest items first.
    pub fn set_budgets(&self, budgets: Budgets) {
        if self.inner.budgets.replace(budgets) != budgets {
            let inner = self.inner.clone();
            self.inner.spawn(TaskClass::Background, "budgets", async move { inner.follow_budgets().await });
        }
    }

    /// Opens the last durable checkpoint of a shard for sending.
    pub async fn snapshot_source(&self, shard: ShardId) -> Result<SnapshotSource, ReadError> {
        SnapshotSource::open(&self.inner, shard)
    }

    /// Starts to install a snapshot. The shard need not exist in this store.
    pub async fn snapshot_installer(
        &self,
        shard: ShardId,
        replica: ReplicaId,
    ) -> Result<Installer, LogError> {
        self.inner.check_poison()?;
        Ok(Installer::new(self.inner.clone(), shard, replica))
    }

    /// See [`Options::inline_value_bytes`].
    pub fn inline_value_bytes(&self) -> usize {
        self.inner.options.inline_value_bytes
    }

    /// Why the log is poisoned, if it is.
    pub fn poisoned(&self) -> Option<String> {
        self.inner.poisoned()
    }

    /// Returns the store's counters and current sizes.
    pub fn statistics(&self) -> Statistics {
        let inner = &self.inner;
        let (segments, shards) = (inner.segments.borrow(), inner.shards.borrow());
        let files = || shards.values().flat_map(Shard::run_files);
        Statistics {
            segments: (segments.used.len() + segments.spare.len()) as u64,
            segments_spare: segments.spare.len() as u64,
            segments_awaiting_reuse: inner.reclaiming.borrow().evacuated_count(),
            cache_bytes: inner.cache.borrow().bytes() as u64,
            queue_bytes: inner.log.borrow().queue_bytes() as u64,
            runs: shards.values().flat_map(Shard::runs).count() as u64,
            run_files: files().count() as u64,
            run_bytes: files().map(|file| file.record().length).sum(),
            run_plain_bytes: files().map(|file| file.plain_length()).sum(),
            outdated_bytes: shards.values().map(|shard| inner.outdated_bytes(shard)).sum(),
            retained_bytes: (inner.oldest_required().0 - inner.oldest_needed().0)
                * u64::from(inner.segment_bytes()),
            run_memory_bytes: files().map(|file| file.resident_bytes() as u64).sum(),
            filter_bytes: inner.run_caches.filter_bytes() as u64,
            memtable_bytes: shards.values().map(|shard| shard.memtable_bytes() as u64).sum(),
            tombstones: shards.values().map(|shard| shard.index.counts().tombstones).sum(),
            entries_to_replay: shards.values().map(Shard::entries_to_replay).sum(),
            block_cache_bytes: inner.run_caches.block_bytes() as u64,
            block_cache_hits: inner.run_caches.hits(),
            block_cache_misses: inner.run_caches.misses(),
            ..*inner.statistics.borrow()
        }
    }

    pub(crate) async fn detached<F>(
        &self,
        class: TaskClass,
        name: &'static str,
        future: F,
    ) -> Result<(), LogError>
    where
        F: Future<Output = Result<(), LogError>> + 'static,
    {
        let ended = || Err(LogError::Poisoned("the node is shutting down".to_owned()));
        detached(&self.inner.runtime, class, name, future).await.unwrap_or_else(ended)
    }
}

/// Converts the result of a lookup without I/O. The outer `None` means that the disk must be read.
fn known_slot(now: Now) -> Option<Option<Slot>> {
    match now {
        Now::Found(Entry::Put(slot)) => Some(Some(slot)),
        Now::Found(Entry::Tombstone(_)) | Now::Absent => Some(None),
        Now::Unknown => None,
    }
}

/// Validates a batch against the shards' state, and converts it to items for the write queue, in order.
fn to_work(inner: &Inner, batch: &Batch) -> Result<Vec<(ShardId, ReplicaId, Work)>, LogError> {
    let mut shards = inner.shards.borrow_mut();
    let changed = batch.changes.chunk_by(|(a, _), (b, _)| a == b).map(|changes| &changes[0].0);
    for id in batch.hard_states.keys().chain(changed) {
        match shards.get(id) {
            None => return Err(LogError::UnknownShard(*id)),
            Some(shard) if shard.discard == Discard::Pending => {
                return Err(LogError::DiskFull(format!("{id} is being discarded")));
            }
            Some(shard) if shard.closing => {
                return Err(LogError::Refused(format!("{id} is being replaced or removed")));
            }
            Some(_) => {}
        }
    }
    let mut works = Vec::with_capacity(batch.hard_states.len() + batch.changes.len());
    let states = batch.hard_states.iter();
    works.extend(states.map(|(id, state)| (*id, shards[id].replica, Work::HardState(*state))));
    for (id, change) in &batch.changes {
        let shard = shards.get_mut(id).expect("every shard was just looked up");
        if shard.discard == Discard::Done {
            continue;
        }
        let work = match change {
            &submission::Change::TruncateAfter(index) => {
                assert!(index >= shard.applied, "an applied entry is never truncated");
                inner.stranded.cancel(*id);
                shard.last_queued = shard.last_queued.min(index);
                Work::TruncateAfter(index)
            }
            submission::Change::Entry(entry) => {
                assert!(entry.index > shard.applied, "an applied entry is never replaced");
                assert!(entry.index <= shard.last_queued.next(), "the log has no gaps");
                if entry.index <= shard.last_queued {
                    inner.stranded.cancel(*id);
                }
                inner.stranded.record_queued(*id, entry);
                shard.last_queued = entry.index;
                Work::Entry(entry.clone())
            }
        };
        works.push((*id, shard.replica, work));
    }
    Ok(works)
}

/// Waits until all work of a shard that is in the queue is durable.
pub(crate) async fn drain(inner: &Rc<Inner>, shard: ShardId, replica: ReplicaId) -> Result<(), LogError> {
    inner.check_poison()?;
    let done = inner.log.borrow_mut().submit(vec![(shard, replica, Work::Barrier)], SpaceLimit::Reserve);
    inner.log_wake.notify();
    done.await.unwrap_or_else(|_| Err(LogError::Poisoned("the node is shutting down".to_owned())))
}

/// Refuses new writes to a shard, and waits for its queued writes.
pub(crate) async fn close_shard(
    inner: &Rc<Inner>,
    shard: ShardId,
) -> Result<(Rc<Gate>, GateGuard), LogError> {
    let gate = inner.gate(shard);
    let pass = gate.enter().await;
    let replica = match inner.shards.borrow_mut().get_mut(&shard) {
        Some(state) => {
            state.closing = true;
            state.replica
        }
        None => return Err(LogError::UnknownShard(shard)),
    };
    let drained = drain(inner, shard, replica).await;
    reopen_on_error(inner, shard, drained)?;
    Ok((gate, pass))
}

/// Accepts writes to a shard again if the operation that closed the shard has failed.
pub(crate) fn reopen_on_error<T>(
    inner: &Inner,
    shard: ShardId,
    result: Result<T, LogError>,
) -> Result<T, LogError> {
    if result.is_err()
        && let Some(shard) = inner.shards.borrow_mut().get_mut(&shard)
    {
        shard.closing = false;
    }
    result
}

async fn create_shards(inner: &Rc<Inner>, shards: Vec<NewShard>) -> Result<(), LogError> {
    let mut passes = Vec::new();
    let mut metas = Vec::new();
    for new in &shards {
        passes.push(inner.gate(new.shard).enter().await);
        if inner.shards.borrow().contains_key(&new.shard) {
            return Err(LogError::Refused(format!("{} already exists in this log", new.shard)));
        }
        // An abandoned installation may still have writes on their way to the disk.
        drain(inner, new.shard, new.replica).await?;
        metas.push(write_meta(inner, new.shard, &new.meta).await?);
    }
    let made = RefCell::new(Some(metas));
    let states = RefCell::new(Vec::new());
    let changes = || {
        let (mut changes, made) = (Vec::new(), made.borrow());
        for (new, meta) in shards.iter().zip(made.iter().flatten()) {
            let indexes = spaces::restore(&inner.runtime, &inner.epochs, Vec::new(), &BTreeMap::new());
            let shard = Shard::new(new.replica, new.hard_state, new.meta.clone(), None, indexes);
            let record = ShardRecord {
                shard: new.shard,
                replica: new.replica,
                generation: new.meta.generation,
                applied: new.meta.applied,
                term: new.meta.term,
                meta: meta.place.clone(),
                runs: Vec::new(),
                floors: BTreeMap::new(),
                tail: inner.tail_now(new.shard, &shard),
                suspect: None,
                damaged: false,
            };
            changes.push(ManifestChange::Put(Box::new(record)));
            states.borrow_mut().push((new.shard, shard));
        }
        changes
    };
    let then = || {
        for ((id, mut shard), meta) in states.take().into_iter().zip(made.take().into_iter().flatten()) {
            shard.file = meta.keep();
            inner.shards.borrow_mut().insert(id, shard);
        }
    };
    let published = inner.publish(changes, then).await;
    if published.as_ref().is_err_and(|error| matches!(error, LogError::Poisoned(_))) {
        // The manifest may refer to the files, so keep them and let recovery decide.
        made.take().into_iter().flatten().for_each(|meta| drop(meta.keep()));
    }
    published?;
    drop(passes);
    Ok(())
}

/// Marks the files of a removed or replaced shard, so that each is deleted with its last reference.
pub(crate) fn retire_files(inner: &Rc<Inner>, id: ShardId, shard: Shard) {
    if let Some(file) = &shard.file {
        file.retired.set(true);
    }
    for file in shard.run_files() {
        file.retire();
    }
    inner.stranded.cancel(id);
    for unread in shard.runs_unread {
        let (task, identity) = (inner.clone(), inner.run_identity(id, unread.space, unread.number));
        inner.spawn(TaskClass::Background, "damaged run removal", async move {
            run::remove_failed(&task.runtime, &task.options.directory, &identity).await;
        });
    }
}

// One block holds a batch header and the headers of two records: an unsplit payload, and a chunk of another.
const _: () = assert!(crate::batch::BATCH_HEADER_BYTES + 2 * (RECORD_HEADER_BYTES + 8) <= 4096);
