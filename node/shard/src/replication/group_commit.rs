//! Writes the Raft output of one core's replicas to their logs, and sends their messages.
//!
//! While one write to a log is in flight, the next batch accumulates. That is the entire group commit: it needs no
//! timer and no tuning. Messages that must wait for durability are sent when the write with their records completes.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Batch, Headroom, LogError, Store};
use krita_node_machine::command;
use krita_node_metadata::node_of;
use krita_node_request::Lifecycle;
use krita_node_request::metrics;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::raft_wire::{GroupMessage, Payload};
use krita_node_telemetry::events;
use krita_proto::v1;
use krita_raft::{EntryKind, Message, Ready};
use krita_runtime::{Runtime, TaskClass};

use crate::handles::ReplicaSet;
use crate::handles::log_writer::{BatchContents, DiskTimer, Lane, LogWriter, PendingReady};
use crate::peers::Peers;
use crate::replica::{Replica, raft_time};
use crate::replication::disk_space::DiskSpaceMonitor;

/// How long votes and deletes wait for values that do not fit on the disk.
const URGENT_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause after a rejected write, and the number of attempts per log line.
const WRITE_RETRY: Duration = Duration::from_millis(200);
const LOG_EVERY: u32 = 50;

/// The most attempts after a transient error other than a full disk, such as too many open files.
const IO_ATTEMPTS_MAX: u32 = 25;

/// Whether a ready has been reported to Raft as durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// The ready had nothing to write, so Raft may already have more output.
    Durable,
    /// The ready waits for a log write.
    Pending,
}

/// Runs at most one write per log and lane at a time.
pub struct GroupCommit {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    metrics: Rc<CoreMetrics>,
    disk_space: Rc<DiskSpaceMonitor>,
}

impl GroupCommit {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        peers: Rc<Peers>,
        metrics: Rc<CoreMetrics>,
        disk_space: Rc<DiskSpaceMonitor>,
    ) -> Self {
        Self { runtime, lifecycle, replicas, peers, metrics, disk_space }
    }

    /// Moves the records of a ready into the log's next batch, and queues its messages. The log loads and snapshots
    /// that it requests are left to the caller.
    #[inline]
    pub fn append(
        &self,
        replica: &mut Replica,
        log: &mut LogWriter,
        ready: &mut Ready<Payload>,
    ) -> Durability {
        let has_records = ready.has_records();
        let (shard, lane) = (replica.engine_shard(), log.lane_for(replica.shard(), &ready.entries));
        if let Some(hard_state) = ready.hard_state {
            // A crash can preserve a batch's hard state without its truncation and entries. The commit index must
            // not cover entries that are not durable yet, or recovery would treat the log's old tail as committed.
            let commit = hard_state.commit.min(ready.apply_through);
            // A hard state without entries records a vote or a new term.
            let contents = BatchContents { has_values: false, is_urgent: ready.entries.is_empty() };
            log.add_hard_state(lane, shard, krita_raft::HardState { commit, ..hard_state }, contents);
        }
        if let Some(index) = ready.truncate_after {
            tracing::info!(
                name: events::LOG_TRUNCATED,
                shard = replica.shard().0,
                after = index.0,
                "truncating uncommitted log entries from a previous leader"
            );
            log.add_truncation(lane, shard, index);
        }
        let is_ample = self.peers.own_space().headroom == Headroom::Ample;
        for entry in std::mem::take(&mut ready.entries) {
            // Check whether the entry has values only when space is low; otherwise assume that it does.
            let has_values =
                is_ample || (entry.kind == EntryKind::Command && command::stores_values(&entry.payload.0));
            log.add_entry(
                lane,
                shard,
                entry,
                BatchContents { has_values, is_urgent: !has_values && replica.is_leader() },
            );
        }
        self.send(replica, std::mem::take(&mut ready.messages));
        let messages_after = std::mem::take(&mut ready.messages_after);
        let waits = has_records || replica.log.has_pending_writes();
        if waits {
            replica.log.write_queued();
            log.add_ready(
                lane,
                PendingReady { shard: replica.shard(), number: ready.number, messages_after },
            );
            return Durability::Pending;
        }
        replica.raft_mut().durable(raft_time(self.runtime.now()), ready.number);
        self.send(replica, messages_after);
        Durability::Durable
    }

    /// Starts the log's writes that are due. `position` is the log's index among the core's logs.
    pub fn start_write(self: &Rc<Self>, log: &mut LogWriter, position: usize) {
        while let Some(lane) = log.lane_due() {
            self.spawn_write(log, position, lane);
        }
    }

    fn spawn_write(self: &Rc<Self>, log: &mut LogWriter, position: usize, lane: Lane) {
        let (mut batch, contents, readies) = log.begin_write(lane, self.runtime.now());
        let (commit, store) = (self.clone(), log.store.clone());
        self.runtime.spawn(TaskClass::Control, "log-write", async move {
            let timer = DiskTimer::start(&store, commit.runtime.now());
            let written = match batch.is_empty() {
                true => Ok(()),
                false => {
                    let written =
                        commit.write_with_retries(position, lane, &store, &mut batch, contents).await;
                    commit.metrics.log_written(timer.began(&store, commit.runtime.now()));
                    written
                }
            };
            commit.on_written(position, lane, readies, written);
        });
    }

    /// Updates what every burst tells the peers: how far this core's logs are durable.
    pub fn publish_log_marks(&self) {
        let guard = self.replicas.serving();
        let logs = guard.as_ref().map(|serving| serving.logs.iter()).into_iter().flatten();
        let marks = logs.map(|log| {
            let mark = log.store.log_mark();
            v1::LogMark { log: u32::from(log.number), nonce: mark.nonce, sequence: mark.sequence }
        });
        self.peers.set_log_marks(marks.collect());
    }

    fn send(&self, replica: &Replica, messages: Vec<Message<Payload>>) {
        for message in messages {
            metrics::count(&self.metrics.raft_messages_sent);
            self.peers.queue(node_of(message.to).0, GroupMessage { shard: replica.shard(), message });
        }
    }

    /// Writes a batch, and retries while the disk is full. Meanwhile nothing in it is acknowledged, and later entries
    /// accumulate. A failed attempt may have written a part, which is harmless: a repeated entry replaces itself.
    ///
    /// A batch without values may use the disk reserve. Values that were accepted before the disk was known to be full
    /// may use a part of it, since they block the log, and all of it once votes or deletes have waited too long.
    async fn write_with_retries(
        &self,
        position: usize,
        lane: Lane,
        store: &Store,
        batch: &mut Batch,
        contents: BatchContents,
    ) -> Result<(), LogError> {
        let began = self.runtime.now();
        for attempt in 0_u32.. {
            let waited = || self.runtime.now().since(began);
            let is_late =
                waited() >= URGENT_WAIT_MAX && (contents.is_urgent || self.is_next_urgent(position));
            let may_use = !contents.has_values
                || is_late
                || (attempt > 0 && self.disk_space.may_use_reserve(waited()).await);
            batch.may_use_reserve(may_use);
            let reason = match store.write(&*batch).await {
                Err(LogError::DiskFull(reason)) => reason,
                Err(LogError::Io(reason)) if attempt < IO_ATTEMPTS_MAX => reason,
                written => return written,
            };
            if let Some(serving) = self.replicas.serving_mut().as_mut() {
                serving.logs[position].record_rejection(lane);
            }
            if attempt % LOG_EVERY == 0 {
                tracing::warn!(reason, "cannot write to the log; retrying");
            }
            self.runtime.sleep(WRITE_RETRY).await;
            if self.lifecycle.is_ending() {
                break;
            }
        }
        Err(LogError::DiskFull("the node shut down before disk space became available".to_owned()))
    }

    fn is_next_urgent(&self, position: usize) -> bool {
        self.replicas.serving().as_ref().is_some_and(|serving| serving.logs[position].is_next_batch_urgent())
    }

    fn on_written(
        &self,
        position: usize,
        lane: Lane,
        readies: Vec<PendingReady>,
        written: Result<(), LogError>,
    ) {
        match written {
            Ok(()) => {}
            Err(LogError::DiskFull(_)) => return,
            Err(error) => {
                // The contents of the disk are unknown, so these readies must never be acknowledged. The write stays
                // in flight, which prevents any further write of their shards.
                return self.lifecycle.fail_gracefully(format!("log write failed: {error}"));
            }
        }
        // The acknowledgements below must carry the logs' new durable positions.
        self.publish_log_marks();
        let written_at = self.runtime.now();
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let began = serving.logs[position].end_write(lane, written_at);
        for PendingReady { shard, number, messages_after } in readies {
            let Some(replica) = serving.replicas.get_mut(shard) else { continue };
            replica.write_completed(number, began, written_at);
            self.send(replica, messages_after);
            self.replicas.mark_dirty(replica);
        }
        while let Some(shard) = serving.logs[position].pop_holding() {
            let Some(replica) = serving.replicas.get_mut(shard) else { continue };
            replica.raft_mut().release_appends();
            self.replicas.mark_dirty(replica);
        }
        self.replicas.request_round();
    }
}
