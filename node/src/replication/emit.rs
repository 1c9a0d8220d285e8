//! The end of a core's round: the output of all touched replicas goes out together, as one write to the log and one
//! burst to each peer.
//!
//! While one log write is in flight, the next batch collects. That is the whole group commit, without timers or
//! tuning. Messages that must wait for the disk are sent when the batch with their records is written.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Batch, Headroom, LogError, ReadError, Store};
use krita_proto::v1;
use krita_raft::{Entry, EntryKind, Index, LogLoad, Message, Ready, Suspicion, Term};
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::base::wire::{self, GroupMessage, Payload};
use crate::context::Serving;
use crate::context::log_writer::{Holds, LogWriter, Waiting};
use crate::core::Core;
use crate::machine::command;
use crate::meta::{META_SHARD, node_of};
use crate::metrics;
use crate::replica::applying::{Applied, FetchedVersions, Wanted};
use crate::replica::{Replica, raft_time};
use crate::storage::open::checkpoint_meta;

/// Rounds of one replica before others get their turn.
const ROUNDS_MAX: usize = 8;

/// Bytes of entries read from the log at a time, to be applied or sent.
const LOAD_BYTES_MAX: usize = 1 << 20;

/// How long votes and deletes wait behind values for which there is no room.
const URGENT_WAITS_MAX: Duration = Duration::from_secs(2);
/// Retry and log interval for writes refused for lack of space.
const ROOM_RETRY: Duration = Duration::from_millis(200);
const ROOM_LOG_EVERY: u32 = 50;

/// Pause before a read that the system refused is tried again.
const READ_RETRY: Duration = Duration::from_millis(200);

/// Attempts of a write that the system refuses for another reason, such as too many open files.
const IO_ATTEMPTS_MAX: u32 = 25;

impl<R: Runtime> Core<R> {
    /// Emits at the end of every round until the core ends.
    pub(crate) async fn emit_rounds(self: Rc<Self>) {
        loop {
            self.replicas.round_requested().await;
            self.emit();
            if self.replicas.has_dirty() {
                // A replica with much to do has more; others first.
                self.runtime.pause().await;
            }
        }
    }

    fn emit(self: &Rc<Self>) {
        let mut dirty = self.replicas.take_dirty();
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let is_meta = dirty.contains(&META_SHARD.0);
        let now = self.runtime.now();
        // First what Raft has to say in all of them, then what is to be applied: one part of the program after the
        // other stays in the processor's cache.
        for shard in &dirty {
            self.take_output(serving, now, *shard);
        }
        for shard in dirty.drain(..) {
            self.apply_output(serving, now, shard);
        }
        self.replicas.recycle_dirty(dirty);
        for log in 0..serving.logs.len() {
            self.start_write(serving, log);
        }
        drop(guard);
        if is_meta {
            self.publish_meta_state();
        }
        self.peers.flush();
    }

    /// A replica that may emit now, and its log.
    fn emitting(serving: &mut Serving<R>, shard: u32) -> Option<(&mut Replica<R>, &mut LogWriter<R>)> {
        let Serving { replicas, logs, .. } = serving;
        let replica = replicas.get_mut(shard)?;
        let is_emitting = replica.lifecycle().may_emit();
        let log = &mut logs[replica.log];
        is_emitting.then_some((replica, log))
    }

    fn take_output(self: &Rc<Self>, serving: &mut Serving<R>, now: Instant, shard: u32) {
        if let Some(replica) = serving.replicas.get_mut(shard) {
            replica.is_dirty = false;
        }
        if let Some((replica, log)) = Self::emitting(serving, shard) {
            self.take_readies(now, replica, log);
        }
    }

    fn apply_output(self: &Rc<Self>, serving: &mut Serving<R>, now: Instant, shard: u32) {
        if let Some((replica, log)) = Self::emitting(serving, shard) {
            self.bring_to_rest(now, replica, log);
            self.watch_belonging(replica);
        }
    }

    fn take_readies(self: &Rc<Self>, now: Instant, replica: &mut Replica<R>, log: &mut LogWriter<R>) {
        while let Some(ready) = replica.ready(now) {
            if !self.take_ready(replica, log, ready) {
                // Raft has said all that it had to say, and was told nothing since.
                break;
            }
        }
        if replica.take_mark_changed() {
            self.record_doubt(replica);
        }
    }

    fn bring_to_rest(self: &Rc<Self>, now: Instant, replica: &mut Replica<R>, log: &mut LogWriter<R>) {
        for _ in 0..ROUNDS_MAX {
            match replica.apply() {
                Applied::All if replica.retry_blocked(now) => self.take_readies(now, replica, log),
                Applied::All => return,
                Applied::More => self.take_readies(now, replica, log),
                Applied::Load { from, through } => {
                    self.load_to_apply(replica, from, through);
                    return;
                }
                Applied::Wait(wanted) => {
                    self.fetch_to_apply(replica, wanted);
                    return;
                }
            }
        }
        // Still not at rest: others first.
        self.replicas.mark_dirty(replica);
    }

    /// Returns true if this is done already, so that Raft may have more to do.
    fn take_ready(
        self: &Rc<Self>,
        replica: &mut Replica<R>,
        log: &mut LogWriter<R>,
        ready: Ready<Payload>,
    ) -> bool {
        let has_records = ready.has_records();
        let shard = replica.engine_shard();
        if let Some(hard_state) = ready.hard_state {
            // A crash may leave the hard state of a batch without the truncation and entries that go with it. It
            // must not call committed what is not here yet, or the log's old tail would pass for it.
            let commit = hard_state.commit.min(ready.apply_through);
            let hard_state = krita_raft::HardState { commit, ..hard_state };
            log.batch.hard_state(shard, engine_hard_state(hard_state));
            // Without entries it is a vote, or a later term.
            log.holds.urgent |= ready.entries.is_empty();
        }
        if let Some(index) = ready.truncate_after {
            tracing::info!(
                shard = replica.shard,
                after = index.0,
                "truncating uncommitted log entries from a previous leader"
            );
            log.batch.truncate_after(shard, krita_engine::Index(index.0));
        }
        let is_ample = self.peers.own_room().headroom == Headroom::Ample;
        for entry in ready.entries {
            // Nobody asks while there is room.
            let has_values = is_ample || puts_something(&entry);
            log.holds.values |= has_values;
            log.holds.urgent |= !has_values && replica.is_leader();
            log.batch.entry(shard, engine_entry(entry));
        }
        self.send_all(replica, ready.messages);
        let waits = has_records || replica.has_pending_writes();
        if waits {
            replica.write_queued();
            log.waiting.push(Waiting {
                shard: replica.shard,
                number: ready.number,
                messages_after: ready.messages_after,
            });
        } else {
            replica.raft.durable(raft_time(self.runtime.now()), ready.number);
            self.send_all(replica, ready.messages_after);
        }
        for load in ready.log_loads {
            self.load_to_send(replica, load);
        }
        for needed in ready.snapshots {
            self.send_snapshot(replica, needed.to);
        }
        !waits
    }

    fn send_all(&self, replica: &Replica<R>, messages: Vec<Message<Payload>>) {
        for message in messages {
            metrics::count(&self.metrics.raft_messages_sent);
            self.peers.queue(node_of(message.to).0, GroupMessage { shard: replica.shard, message });
        }
    }

    fn start_write(self: &Rc<Self>, serving: &mut Serving<R>, position: usize) {
        let log = &mut serving.logs[position];
        if log.writing_since.is_some() || log.waiting.is_empty() {
            return;
        }
        let mut batch = std::mem::replace(&mut log.batch, log.store.batch());
        let holds = std::mem::take(&mut log.holds);
        let waiting = std::mem::take(&mut log.waiting);
        log.writing_since = Some(self.runtime.now());
        let (core, store) = (self.clone(), log.store.clone());
        self.runtime.spawn(TaskClass::Foreground, "log-write", async move {
            let began = core.runtime.now();
            let written = match batch.is_empty() {
                true => Ok(()),
                false => {
                    let written = core.write_once_there_is_room(position, &store, &mut batch, holds).await;
                    core.metrics.log_written(began);
                    written
                }
            };
            core.on_written(position, waiting, written);
        });
    }

    /// Writes a batch, and retries while the disk is full. Until then nothing in the batch is acknowledged, and later
    /// entries collect. A part may have been written before: an entry that is written again replaces itself.
    ///
    /// Batches that free space may use the reserve. So may, in part, new values that were accepted before the disk
    /// was known to be full, since others wait behind them; and all of it once votes or deletes have waited long.
    async fn write_once_there_is_room(
        &self,
        position: usize,
        store: &Store<R>,
        batch: &mut Batch,
        holds: Holds,
    ) -> Result<(), LogError> {
        let began = self.runtime.now();
        for attempt in 0_u32.. {
            let waited = || self.runtime.now().since(began);
            let is_late = waited() >= URGENT_WAITS_MAX && (holds.urgent || self.has_urgent(position));
            let may_use = !holds.values || is_late || (attempt > 0 && self.may_use_reserve(waited()).await);
            batch.may_use_reserve(may_use);
            let refused = match store.write(&*batch).await {
                Err(LogError::DiskFull(reason)) => reason,
                Err(LogError::Io(reason)) if attempt < IO_ATTEMPTS_MAX => reason,
                written => return written,
            };
            if attempt % ROOM_LOG_EVERY == 0 {
                tracing::warn!(reason = refused, "cannot write to the log; retrying");
            }
            self.runtime.sleep(ROOM_RETRY).await;
            if self.lifecycle.is_ending() {
                break;
            }
        }
        Err(LogError::DiskFull("the node shut down before disk space became available".to_owned()))
    }

    /// Whether the next batch of a log has what must not wait for room.
    fn has_urgent(&self, position: usize) -> bool {
        self.replicas.serving().as_ref().is_some_and(|serving| serving.logs[position].holds.urgent)
    }

    /// Called when a write has ended. If it failed, this process can no longer use the log.
    fn on_written(self: &Rc<Self>, position: usize, waiting: Vec<Waiting>, written: Result<(), LogError>) {
        match written {
            Ok(()) => {}
            Err(LogError::DiskFull(_)) => return,
            Err(error) => {
                // What is on disk is unknown now; nothing that waited may be acknowledged, ever, and the log stays as
                // it is: its writer remains in flight.
                return self.lifecycle.fail_gracefully(format!("log write failed: {error}"));
            }
        }
        // What is acknowledged now must not leave without it.
        self.publish_log_marks();
        let written_at = self.runtime.now();
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let log = &mut serving.logs[position];
        log.written_for = log.write_time(self.runtime.now());
        let began = log.writing_since.take().unwrap_or(written_at);
        for Waiting { shard, number, messages_after } in waiting {
            let Some(replica) = serving.replicas.get_mut(shard) else { continue };
            replica.write_completed(number, began, written_at);
            self.send_all(replica, messages_after);
            self.replicas.mark_dirty(replica);
        }
        self.replicas.request_round();
    }

    /// Reads committed entries that are no longer in memory, and applies them.
    fn load_to_apply(self: &Rc<Self>, replica: &mut Replica<R>, from: Index, through: Index) {
        replica.pause_applying();
        let (core, store, shard) = (self.clone(), replica.store.clone(), replica.shard);
        self.runtime.spawn(TaskClass::Foreground, "load-to-apply", async move {
            let entries = read_entries(&core.runtime, &store, shard, from, through, LOAD_BYTES_MAX).await;
            core.replicas.with_replica(shard, |replica| {
                replica.resume_applying();
                match entries {
                    // A snapshot is replacing what the store holds, or has already: asked for again if need be.
                    _ if !replica.lifecycle().has_valid_state() => {}
                    // Or a snapshot has replaced the log while it was read.
                    Ok(entries) if replica.applied.next() == from => {
                        if let Some(wanted) = replica.apply_entries(&entries) {
                            core.fetch_to_apply(replica, wanted);
                        }
                    }
                    Ok(_) => {}
                    Err(LoadError::Unreadable(reason)) if replica.applied.next() == from => {
                        if !core.suspect_replica(replica, Suspicion::NeedsSnapshot, &reason) {
                            replica.stop(reason);
                        }
                    }
                    Err(LoadError::Unknown(reason)) if replica.applied.next() == from => replica.stop(reason),
                    Err(_) => {}
                }
            });
        });
    }

    /// Reads versions of keys from the disk, then goes on applying. If the store has dropped them by then, since the
    /// shard's runs changed, the replica asks again.
    fn fetch_to_apply(self: &Rc<Self>, replica: &mut Replica<R>, wanted: Wanted) {
        replica.pause_applying();
        let (core, store, shard) = (self.clone(), replica.store.clone(), replica.shard);
        let from = replica.applied.next();
        self.runtime.spawn(TaskClass::Foreground, "fetch-to-apply", async move {
            let engine_shard = krita_engine::ShardId(shard);
            let fetched = match wanted {
                Wanted::Learn(keys) => store.prefetch(engine_shard, keys).await.map(|()| None),
                Wanted::Fetch(keys) => versions_of(&store, engine_shard, keys, from).await.map(Some),
            };
            if let Err(error) = &fetched {
                rest_if_refused(&core.runtime, error).await;
            }
            core.replicas.with_replica(shard, |replica| {
                replica.resume_applying();
                match fetched {
                    Ok(versions) => replica.set_fetched_versions(from, versions),
                    // A snapshot is replacing what the store holds, or has already: nothing is missing any more.
                    Err(error)
                        if !replica.lifecycle().is_replacing_state() && replica.applied.next() == from =>
                    {
                        if !core.on_index_error(replica, &error) {
                            replica.stop(format!("cannot read the index of shard {shard}: {error}"));
                        }
                    }
                    Err(_) => {}
                }
            });
        });
    }

    /// Reads entries for a follower that lags behind what is in memory.
    fn load_to_send(self: &Rc<Self>, replica: &Replica<R>, load: LogLoad) {
        let (core, store, shard) = (self.clone(), replica.store.clone(), replica.shard);
        self.runtime.spawn(TaskClass::Foreground, "load-to-send", async move {
            let entries =
                read_entries(&core.runtime, &store, shard, load.from, load.through, load.bytes_max).await;
            if matches!(entries, Err(LoadError::Unreadable(_))) {
                core.checkpoint_beyond(&store, shard, load.through).await;
            }
            core.replicas.with_replica(shard, |replica| {
                let now = raft_time(core.runtime.now());
                match entries {
                    Ok(entries) if !entries.is_empty() => replica.raft.log_loaded(now, load.to, entries),
                    // The state has them, so the follower gets that, as soon as there is a checkpoint with them.
                    Err(LoadError::Unreadable(reason)) if load.through <= replica.applied => {
                        tracing::error!(
                            shard,
                            reason,
                            "a follower needs a corrupt part of the log; sending a snapshot instead"
                        );
                        let checkpoint = replica.store.checkpoint_meta(replica.engine_shard());
                        if checkpoint.is_some_and(|meta| meta.applied.0 >= load.through.0) {
                            replica.raft.log_truncated_before(load.through.next());
                        }
                        replica.raft.log_load_failed(now, load.to);
                    }
                    // What nobody can be sent any more would not survive a restart here either.
                    Err(LoadError::Unreadable(reason)) => {
                        core.suspect_replica(replica, Suspicion::NeedsSnapshot, &reason);
                    }
                    Ok(_) | Err(_) => {
                        // The log keeps what it can, and may have let go of more since Raft was last told. Raft
                        // must know, or it would ask for the same in vain instead of sending a snapshot.
                        core.tell_first_index(replica);
                        replica.raft.log_load_failed(now, load.to);
                    }
                }
            });
        });
    }

    /// Takes a checkpoint of a sound replica that has applied so much, unless there is one.
    async fn checkpoint_beyond(self: &Rc<Self>, store: &Store<R>, shard: u32, through: Index) {
        let engine_shard = krita_engine::ShardId(shard);
        let is_there = store.checkpoint_meta(engine_shard).is_some_and(|meta| meta.applied.0 >= through.0);
        let meta = self.replicas.inspect(shard, |replica| {
            let is_sound = replica.lifecycle().has_valid_state();
            (is_sound && !is_there && through <= replica.applied).then(|| checkpoint_meta(replica))
        });
        if let Some(meta) = meta.flatten()
            && let Err(error) = store.checkpoint(engine_shard, meta).await
        {
            tracing::warn!(shard, %error, "cannot write a checkpoint, so the corrupt part of the log is still needed");
            self.runtime.sleep(READ_RETRY).await;
        }
    }

    /// Tells Raft where the log on disk begins.
    pub(crate) fn tell_first_index(&self, replica: &mut Replica<R>) {
        let Some(first) = replica.store.first_index(replica.engine_shard()) else { return };
        let first = Index(first.0);
        // A snapshot may have replaced the shard a moment ago; its log begins later than Raft knows yet.
        if first <= replica.applied.next() {
            replica.raft.log_truncated_before(first);
        }
    }

    /// Sets what every burst tells the peers: how far this core's logs are durable.
    pub(crate) fn publish_log_marks(&self) {
        let guard = self.replicas.serving();
        let logs = guard.as_ref().map(|serving| serving.logs.iter()).into_iter().flatten();
        let marks = logs.map(|log| {
            let mark = log.store.log_mark();
            v1::LogMark { log: u32::from(log.number), nonce: mark.nonce, sequence: mark.sequence }
        });
        self.peers.set_log_marks(marks.collect());
    }
}

/// The versions that keys have before the entry at `index`.
async fn versions_of<R: Runtime>(
    store: &Store<R>,
    shard: krita_engine::ShardId,
    keys: Vec<Bytes>,
    index: Index,
) -> Result<FetchedVersions, ReadError> {
    let slots = store.get_many(shard, &keys.iter().map(|key| &key[..]).collect::<Vec<_>>()).await?;
    let versions = slots.into_iter().map(|slot| slot.map(|slot| slot.version.0));
    Ok(FetchedVersions { index, versions: keys.into_iter().zip(versions).collect() })
}

/// Why entries could not be read.
enum LoadError {
    /// The disk does not return what was written.
    Unreadable(String),
    /// A newer version wrote them.
    Unknown(String),
    /// They are gone, or not available now.
    Gone,
}

/// What the machine refuses to read, for want of memory for instance, is asked for again as soon as this returns.
async fn rest_if_refused<R: Runtime>(runtime: &R, error: &ReadError) {
    if matches!(error, ReadError::Io { .. }) && error.clone().damage().is_err() {
        tracing::warn!(%error, "a disk read failed temporarily; retrying");
        runtime.sleep(READ_RETRY).await;
    }
}

async fn read_entries<R: Runtime>(
    runtime: &R,
    store: &Store<R>,
    shard: u32,
    from: Index,
    through: Index,
    bytes_max: usize,
) -> Result<Vec<Entry<Payload>>, LoadError> {
    let engine_shard = krita_engine::ShardId(shard);
    let (from, through) = (krita_engine::Index(from.0), krita_engine::Index(through.0));
    let records = match store.read_entries(engine_shard, from, through, bytes_max).await {
        Ok(records) => records,
        Err(error) => {
            rest_if_refused(runtime, &error).await;
            let text = error.to_string();
            return Err(error.damage().map_or(LoadError::Gone, |_| LoadError::Unreadable(text)));
        }
    };
    records.into_iter().map(raft_entry).collect::<Result<_, _>>().map_err(LoadError::Unknown)
}

fn puts_something(entry: &Entry<Payload>) -> bool {
    entry.kind == EntryKind::Command && !command::regions_of(&entry.payload.0).is_empty()
}

fn raft_entry(record: krita_engine::EntryRecord) -> Result<Entry<Payload>, String> {
    let kind = wire::kind_of(u32::from(record.kind)).ok_or_else(|| {
        format!("log entry {} has kind {}, which is unknown to this version", record.index, record.kind)
    })?;
    Ok(Entry {
        term: Term(record.term.0),
        index: Index(record.index.0),
        kind,
        payload: Payload(record.payload),
    })
}

fn engine_entry(entry: Entry<Payload>) -> krita_engine::EntryRecord {
    krita_engine::EntryRecord {
        index: krita_engine::Index(entry.index.0),
        term: krita_engine::Term(entry.term.0),
        kind: wire::kind_number(entry.kind),
        payload: entry.payload.0,
    }
}

/// Raft's hard state in the engine's terms.
pub(crate) fn engine_hard_state(state: krita_raft::HardState) -> krita_engine::HardState {
    krita_engine::HardState {
        term: krita_engine::Term(state.term.0),
        vote: state.vote.map(|vote| vote.0),
        commit: krita_engine::Index(state.commit.0),
    }
}
