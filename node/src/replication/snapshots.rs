//! Sends a shard's state to a follower that fell behind the log. It is read from a checkpoint, and written beside the
//! follower's old state, which it replaces atomically. The log after it is kept until the follower has caught up, up to
//! a bound (`snapshot_floor_bytes`): a shard that is written to takes new checkpoints meanwhile, and would otherwise
//! have to be sent again and again.
//!
//! The sender waits for each chunk's answer before it reads the next, so that neither side holds more than one. Where
//! the connection is lost it sends the same chunk again and goes on: what has arrived stays for a while. A snapshot
//! that brings a new replica to a node keeps to the cluster's setting `move_bytes_per_second_max`, unless the last one
//! took too long for that; one for a voter that fell behind does not, since the group lacks it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{CheckpointMeta, Installer, SnapshotItem, SnapshotSource, Store};
use krita_net::RequestError;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::v1;
use krita_raft::{Index, Membership, Position, ReplicaId, ReplicationMode, SnapshotMeta, Term};
use krita_runtime::{Notify, Runtime, TaskClass};
use prost::Message;

use crate::base::failure::Failure;
use crate::core::Core;
use crate::core::incoming::{Incoming, MachineParts, next_part};
use crate::meta::node_of;
use crate::replica::install::SnapshotOffer;
use crate::replica::responder::Responder;
use crate::replica::shard_machine::{ShardMachine, ShardMachineError};
use crate::replica::{Replica, raft_time};
use crate::replication::emit::engine_hard_state;
use crate::storage::open::checkpoint_meta;

/// Time limit for one chunk and its answer.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a chunk is tried again while its connection is at fault, and how long between. The other side keeps what it
/// has a little longer (`INCOMING_IDLE_MAX`).
const RESUME_WITHIN: Duration = Duration::from_millis(23_500);
const RESUME_PAUSE: Duration = Duration::from_millis(200);

/// How often it is looked whether a follower has caught up after its snapshot, and how long it may make no progress.
const FOLLOWS_PAUSE: Duration = Duration::from_millis(100);
const FOLLOWS_WITHIN: Duration = Duration::from_secs(20);

/// A follower that lacks fewer entries than this finds them in the log: that keeps some thousand behind each
/// checkpoint.
const FOLLOWS_CLOSELY: u64 = 2_000;

/// How often it is looked whether a chunk has been written.
const WRITTEN_PAUSE: Duration = Duration::from_millis(20);

/// Snapshots that a core takes in at a time.
const INCOMING_MAX: usize = 16;

/// A snapshot on its way out.
#[derive(Clone, Copy)]
struct Sending {
    shard: u32,
    to: ReplicaId,
    /// By [`Outgoing`](crate::core::outgoing::Outgoing).
    number: u64,
    /// The last one was in vain, because it took too long.
    is_urgent: bool,
}

impl<R: Runtime> Core<R> {
    /// Sends the shard's last checkpoint to a follower, in the background, and tells Raft how it went.
    pub(crate) fn send_snapshot(self: &Rc<Self>, replica: &Replica<R>, to: ReplicaId) {
        let (core, shard, store) = (self.clone(), replica.shard, replica.store.clone());
        let (number, is_urgent) = self.outgoing.begin((shard, to));
        self.runtime.spawn(TaskClass::Background, "send-snapshot", async move {
            let sending = Sending { shard, to, number, is_urgent };
            let sent = core.send_checkpoint(&store, sending).await;
            // Whoever has taken its place tells Raft how that went.
            if !core.still_counts(sending) {
                return;
            }
            let is_urgent_still = is_urgent && sent.is_err();
            if is_urgent_still {
                core.outgoing.has_arrived((shard, to));
            }
            core.replicas.with_replica(shard, |replica| {
                let now = raft_time(core.runtime.now());
                match &sent {
                    Ok(source) => replica.raft.snapshot_sent(now, to, Index(source.meta().applied.0)),
                    Err(reason) => {
                        tracing::info!(shard, to = to.0, reason, "cannot send a snapshot");
                        replica.raft.snapshot_failed(now, to);
                    }
                }
            });
            if let Ok(source) = sent {
                core.outgoing.has_arrived((shard, to));
                core.keep_log_behind(source, sending).await;
            }
            if !is_urgent_still {
                core.outgoing.end((shard, to), number);
            }
        });
    }

    fn still_counts(&self, Sending { shard, to, number, .. }: Sending) -> bool {
        self.outgoing.is_newest((shard, to), number)
    }

    /// Holds the snapshot, and with it the log after it, until the follower needs neither.
    async fn keep_log_behind(&self, source: SnapshotSource<R>, sending: Sending) {
        let mut progress = (Index(0), self.runtime.now());
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(FOLLOWS_PAUSE).await;
            let follows = self.replicas.inspect(sending.shard, |replica| {
                let status = replica.raft.status();
                let follower = status.followers.into_iter().find(|follower| follower.id == sending.to)?;
                let is_behind = follower.matched.0 + FOLLOWS_CLOSELY < status.last.0;
                (is_behind && follower.mode != ReplicationMode::Snapshot).then_some(follower.matched)
            });
            // It has caught up, needs another snapshot, or follows somebody else.
            let Some(matched) = follows.flatten() else { break };
            let now = self.runtime.now();
            if matched > progress.0 {
                progress = (matched, now);
            }
            if now > progress.1 + FOLLOWS_WITHIN || !self.still_counts(sending) {
                break;
            }
        }
        drop(source);
    }

    /// Returns what was sent once the follower has it.
    async fn send_checkpoint(&self, store: &Store<R>, sending: Sending) -> Result<SnapshotSource<R>, String> {
        let Sending { shard, to, is_urgent, .. } = sending;
        let about = self.replicas.inspect(shard, |replica| {
            let is_new = replica.raft.configuration().learners.contains(&to);
            (replica.id, replica.raft.status().term, checkpoint_meta(replica), is_new)
        });
        let Some((from, term, fresh, is_new)) = about else {
            return Err("the shard is no longer open on this node".to_owned());
        };
        let node = node_of(to).0;
        let engine_shard = krita_engine::ShardId(shard);
        if store.checkpoint_meta(engine_shard).is_none_or(|meta| meta.applied.0 == 0) {
            store.checkpoint(engine_shard, fresh).await.map_err(|error| error.to_string())?;
        }
        let mut source = store.snapshot_source(engine_shard).await.map_err(|error| error.to_string())?;
        let meta = source.meta().clone();
        let snapshot = self.runtime.random_u64();
        let mut machine = meta.machine.clone();
        let machine_bytes = machine.len() as u64;
        let begin = v1::SnapshotBegin {
            shard,
            from: from.0,
            to: to.0,
            term: term.0,
            snapshot,
            index: meta.applied.0,
            index_term: meta.term.0,
            configuration: meta.configuration.clone(),
            machine: next_part(&mut machine),
            machine_bytes,
        };
        if is_urgent {
            source.keep_log();
        }
        tracing::info!(
            shard,
            node,
            index = meta.applied.0,
            items_estimate = source.items_estimate(),
            "sending a snapshot"
        );
        let reply = self
            .peers
            .request(node, shard, &begin, CHUNK_TIMEOUT)
            .await
            .map_err(|error| error.to_string())?;
        if reply.installed {
            return Ok(source);
        }
        let mut items_total = 0;
        for sequence in 0.. {
            if !self.still_counts(sending) {
                return Err("a newer snapshot transfer replaced it".to_owned());
            }
            let part = next_part(&mut machine);
            let items = match part.is_empty() {
                true => source.next(PAGE_BYTES_MAX).await.map_err(|error| error.to_string())?,
                false => Vec::new(),
            };
            let last = items.is_empty() && part.is_empty();
            items_total += items.len() as u64;
            let chunk = v1::SnapshotChunk {
                snapshot,
                sequence,
                items: items.into_iter().map(item_to_wire).collect(),
                last,
                items_total: if last { items_total } else { 0 },
                machine: part,
            };
            let reply = self.send_chunk(node, shard, &chunk).await?;
            if last {
                return match reply.installed {
                    true => Ok(source),
                    false => Err("the follower did not install it".to_owned()),
                };
            }
            let pause = match is_new && !is_urgent {
                true => self.move_pace.pause_after(self.runtime.now(), chunk.encoded_len() as u64),
                false => Duration::ZERO,
            };
            match pause.is_zero() {
                true => self.runtime.pause().await,
                false => self.runtime.sleep(pause).await,
            }
        }
        unreachable!("a snapshot ends")
    }

    /// Sends a chunk, again while the connection is at fault.
    async fn send_chunk(
        &self,
        node: u32,
        shard: u32,
        chunk: &v1::SnapshotChunk,
    ) -> Result<v1::SnapshotReply, String> {
        let until = self.runtime.now() + RESUME_WITHIN;
        loop {
            let error = match self.peers.request(node, shard, chunk, CHUNK_TIMEOUT).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_lost = matches!(error, RequestError::NotSent(_) | RequestError::Lost(_));
            if !is_lost || self.runtime.now() >= until || self.lifecycle.is_ending() {
                return Err(error.to_string());
            }
            tracing::debug!(shard, node, sequence = chunk.sequence, %error, "resending a snapshot chunk");
            self.runtime.sleep(RESUME_PAUSE).await;
        }
    }

    /// A leader offers a snapshot.
    pub(crate) fn on_snapshot_begin(self: &Rc<Self>, begin: v1::SnapshotBegin, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "snapshot-begin", async move {
            match core.begin_incoming(begin).await {
                Ok(reply) => responder.message(&reply),
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    async fn begin_incoming(&self, begin: v1::SnapshotBegin) -> Result<v1::SnapshotReply, Failure> {
        let membership = Membership::decode(&begin.configuration)
            .ok_or_else(|| Failure::invalid("cannot decode the snapshot's membership"))?;
        let machine = MachineParts::begin(begin.shard, &begin.machine, begin.machine_bytes)
            .ok_or_else(|| Failure::invalid("the snapshot's state machine is too large"))?;
        if machine.is_whole() {
            // Before anything is begun for it.
            ShardMachine::decode(begin.shard, &machine.bytes).map_err(no_machine)?;
        }
        let position = Position { index: Index(begin.index), term: Term(begin.index_term) };
        let meta = SnapshotMeta { position, membership };
        self.abandon_incoming(|incoming| incoming.shard() == begin.shard);
        if self.incoming.borrow().len() >= INCOMING_MAX {
            return Err(Failure::overloaded(
                "this core is already receiving the maximum number of snapshots",
            ));
        }
        let now = raft_time(self.runtime.now());
        let taken = self.replicas.with_replica(begin.shard, |replica| {
            if replica.id != ReplicaId(begin.to) {
                return None;
            }
            match replica.begin_install(now, ReplicaId(begin.from), &meta) {
                SnapshotOffer::Accepted => Some(Ok((replica.store.clone(), replica.generation))),
                SnapshotOffer::NotNeeded => Some(Err(v1::SnapshotReply { accepted: 0, installed: true })),
                SnapshotOffer::Rejected => None,
            }
        });
        let (store, generation) = match taken.flatten() {
            Some(Ok(taken)) => taken,
            Some(Err(reply)) => return Ok(reply),
            None => return Err(Failure::unavailable("the replica rejected the snapshot")),
        };
        let installer = store
            .snapshot_installer(krita_engine::ShardId(begin.shard), krita_engine::ReplicaId(begin.to))
            .await;
        let installer = match installer {
            Ok(installer) => installer,
            Err(error) => {
                self.give_up_install(begin.shard);
                return Err(Failure::unavailable(error.to_string()));
            }
        };
        let checkpoint = CheckpointMeta {
            applied: krita_engine::Index(begin.index),
            term: krita_engine::Term(begin.index_term),
            configuration: begin.configuration,
            machine: Bytes::new(),
            generation,
        };
        let incoming = Incoming {
            shard: begin.shard,
            installer: Some(installer),
            meta,
            checkpoint,
            machine,
            next_sequence: 0,
            items: 0,
            touched_at: self.runtime.now(),
        };
        self.incoming.borrow_mut().insert(begin.snapshot, incoming);
        Ok(v1::SnapshotReply::default())
    }

    /// The next part of a snapshot.
    pub(crate) fn on_snapshot_chunk(self: &Rc<Self>, chunk: v1::SnapshotChunk, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "snapshot-chunk", async move {
            let snapshot = chunk.snapshot;
            if let Some(reply) = core.taken_before(&chunk).await {
                return responder.message(&reply);
            }
            match core.take_chunk(chunk).await {
                Ok(reply) => responder.message(&reply),
                Err(failure) => {
                    core.abandon_snapshot(snapshot);
                    responder.fail(&failure);
                }
            }
        });
    }

    /// The answer to a chunk that has arrived before, whose answer was lost; once it has been written.
    async fn taken_before(&self, chunk: &v1::SnapshotChunk) -> Option<v1::SnapshotReply> {
        loop {
            let is_written = {
                let incoming = self.incoming.borrow();
                let incoming = incoming.get(&chunk.snapshot)?;
                if incoming.next_sequence != chunk.sequence + 1 {
                    return None;
                }
                incoming.installer.is_some()
            };
            if is_written {
                return Some(v1::SnapshotReply { accepted: chunk.sequence + 1, installed: false });
            }
            self.runtime.sleep(WRITTEN_PAUSE).await;
        }
    }

    async fn take_chunk(&self, chunk: v1::SnapshotChunk) -> Result<v1::SnapshotReply, Failure> {
        let unknown = || Failure::invalid("no such snapshot is being received");
        let mut installer = {
            let mut incoming = self.incoming.borrow_mut();
            let incoming = incoming.get_mut(&chunk.snapshot).ok_or_else(unknown)?;
            if incoming.next_sequence != chunk.sequence {
                return Err(Failure::invalid(format!("chunk {} is out of order", chunk.sequence)));
            }
            incoming.next_sequence += 1;
            incoming.items += chunk.items.len() as u64;
            if incoming.machine.add(&chunk.machine).is_none() {
                return Err(Failure::invalid("the snapshot's state machine is larger than announced"));
            }
            incoming.touched_at = self.runtime.now();
            incoming
                .installer
                .take()
                .ok_or_else(|| Failure::invalid("the previous snapshot chunk is still being processed"))?
        };
        let items: Vec<SnapshotItem> = chunk.items.into_iter().map(item_from_wire).collect();
        if !items.is_empty() {
            installer.add(items).await.map_err(|error| Failure::unavailable(error.to_string()))?;
        }
        if chunk.last {
            let incoming = self.incoming.borrow_mut().remove(&chunk.snapshot).ok_or_else(unknown)?;
            return self.install(incoming, installer, chunk.items_total).await;
        }
        let mut incoming = self.incoming.borrow_mut();
        let incoming = incoming.get_mut(&chunk.snapshot).ok_or_else(unknown)?;
        incoming.installer = Some(installer);
        incoming.touched_at = self.runtime.now();
        Ok(v1::SnapshotReply { accepted: incoming.next_sequence, installed: false })
    }

    /// Called when everything has arrived: makes it the shard's state, durably, and tells Raft.
    async fn install(
        &self,
        incoming: Incoming<R>,
        installer: Installer<R>,
        items_total: u64,
    ) -> Result<v1::SnapshotReply, Failure> {
        let Incoming { shard, meta, mut checkpoint, machine, next_sequence, items, .. } = incoming;
        if items != items_total {
            self.give_up_install(shard);
            return Err(Failure::invalid(format!("received {items} of {items_total} snapshot items")));
        }
        // Bytes that are missing do not decode either.
        checkpoint.machine = machine.bytes.freeze();
        let machine = match ShardMachine::decode(shard, &checkpoint.machine) {
            Ok(machine) => machine,
            Err(error) => {
                self.give_up_install(shard);
                return Err(no_machine(error));
            }
        };
        // Nothing may be written to the shard while its state is replaced: hold its output, let what is on its
        // way to the disk arrive.
        let flushed = self.replicas.with_replica(shard, |replica| {
            replica.begin_replacing_state();
            replica.flushed().clone()
        });
        let Some(flushed) = flushed else { return Err(Failure::not_ready("the shard was closed")) };
        self.wait_until_flushed(shard, &flushed).await;
        let hard_state = self.replicas.inspect(shard, |replica| {
            engine_hard_state(replica.hard_state_for_snapshot(meta.position.index))
        });
        let Some(hard_state) = hard_state else { return Err(Failure::not_ready("the shard was closed")) };
        let finished = installer.finish(checkpoint, hard_state).await;
        let now = raft_time(self.runtime.now());
        self.replicas.with_replica(shard, |replica| match &finished {
            Ok(()) => replica.finish_install(now, machine, meta.clone()),
            Err(_) => replica.abort_install(now),
        });
        match finished {
            Ok(()) => {
                tracing::info!(shard, index = meta.position.index.0, items, "installed a snapshot");
                Ok(v1::SnapshotReply { accepted: next_sequence, installed: true })
            }
            Err(error) => Err(Failure::unavailable(error.to_string())),
        }
    }

    async fn wait_until_flushed(&self, shard: u32, flushed: &Notify) {
        while self.replicas.inspect(shard, Replica::has_pending_writes).unwrap_or(false) {
            flushed.notified().await;
        }
    }

    fn abandon_snapshot(&self, snapshot: u64) {
        if let Some(incoming) = self.incoming.borrow_mut().remove(&snapshot) {
            self.give_up_install(incoming.shard);
        }
    }

    /// Gives up the snapshots on their way in that `which` picks, unless a chunk of them is being written.
    pub(crate) fn abandon_incoming(&self, which: impl Fn(&Incoming<R>) -> bool) {
        let abandoned: Vec<u64> = self
            .incoming
            .borrow()
            .iter()
            .filter(|(_, incoming)| incoming.installer.is_some() && which(incoming))
            .map(|(snapshot, _)| *snapshot)
            .collect();
        for snapshot in abandoned {
            self.abandon_snapshot(snapshot);
        }
    }

    fn give_up_install(&self, shard: u32) {
        let now = raft_time(self.runtime.now());
        self.replicas.with_replica(shard, |replica| replica.abort_install(now));
    }
}

fn no_machine(error: ShardMachineError) -> Failure {
    Failure::invalid(format!("cannot decode the snapshot's state machine: {error}"))
}

fn item_to_wire(item: SnapshotItem) -> v1::SnapshotItem {
    v1::SnapshotItem { key: item.key, version: item.version.0, value: item.value, checksum: item.checksum }
}

fn item_from_wire(item: v1::SnapshotItem) -> SnapshotItem {
    SnapshotItem {
        key: item.key,
        version: krita_engine::Index(item.version),
        checksum: item.checksum,
        value: item.value,
    }
}
