//! Receives Raft snapshots for the replicas of one core; `snapshot_sender` is the other side.
//!
//! The chunks are written next to the replica's current state, which the snapshot replaces atomically after the last
//! one. A partial snapshot is kept for a while, so that the sender can resume after a lost connection.
//! `snapshot_space` decides whether an offer fits on the disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use krita_engine::{
    CheckpointMeta, Deadline, Headroom, Installer, LogError, RunPart, ShardId, SnapshotItem, Space,
};
use krita_node_failure::Failure;
use krita_node_request::CoreMesh;
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::responder::Responder;
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Index, Membership, Position, ReplicaId, SnapshotMeta, Term};
use krita_runtime::{Instant, Runtime, TaskClass, timeout};

use crate::handles::log_writer::engine_hard_state;
use crate::handles::{Handles, ReplicaSet};
use crate::replica::install::SnapshotOffer;
use crate::replica::shard_machine::{ShardMachine, ShardMachineError, machine_bytes_max};
use crate::replica::{Replica, raft_time};
use crate::replication::disk_space::DiskSpaceMonitor;
use crate::replication::snapshot_sender::item_count;
use crate::replication::snapshot_space::{Misfits, Target};

/// The most snapshots that a core receives at a time.
const INCOMING_MAX: usize = 16;

/// A snapshot is aborted after this long without a chunk. Its sender stops retrying sooner.
const IDLE_MAX: Duration = Duration::from_secs(25);

/// How often a duplicate chunk checks whether the original has been written.
const WRITTEN_POLL: Duration = Duration::from_millis(20);

/// On a full disk, a log write that has taken this long is assumed to wait for space.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);

/// Handles the snapshot requests of other nodes.
pub struct SnapshotReceiver {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    disk_space: Rc<DiskSpaceMonitor>,
    /// The snapshots in progress, keyed by the sender's snapshot ID. The replica of each entry is in the receiving
    /// state.
    incoming: RefCell<BTreeMap<u64, Incoming>>,
    misfits: RefCell<Misfits>,
}

/// A partially received snapshot.
struct Incoming {
    shard: ShardNumber,
    /// The disk space when the transfer began, and the sender's estimate of what it takes.
    target: Target,
    disk_bytes: u64,
    /// `None` while a chunk is being written.
    installer: Option<Installer>,
    meta: SnapshotMeta,
    checkpoint: CheckpointMeta,
    machine: MachineParts,
    next_sequence: u64,
    items: u64,
    active_at: Instant,
}

impl SnapshotReceiver {
    pub fn new(handles: &Handles<'_>, disk_space: Rc<DiskSpaceMonitor>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            mesh: handles.mesh.clone(),
            disk_space,
            incoming: RefCell::default(),
            misfits: RefCell::default(),
        }
    }

    /// The replicas that cannot catch up, because their snapshots do not fit next to their current state.
    pub(crate) fn lacking_space(&self) -> Vec<ShardNumber> {
        self.misfits
            .borrow_mut()
            .lasting(self.runtime.now(), |shard| self.replicas.inspect(shard, Replica::applied))
    }

    /// Handles a leader's offer of a snapshot.
    pub fn on_begin(self: &Rc<Self>, begin: v1::SnapshotBegin, responder: Responder) {
        let receiver = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "snapshot-begin", async move {
            responder.result(receiver.begin(begin).await);
        });
    }

    /// Handles a chunk. The reply to the last one means that the snapshot is installed and durable.
    pub fn on_chunk(self: &Rc<Self>, chunk: v1::SnapshotChunk, responder: Responder) {
        let receiver = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "snapshot-chunk", async move {
            responder.result(receiver.receive_chunk(chunk).await);
        });
    }

    /// Aborts the snapshots of these shards, unless a chunk is being written.
    pub fn abort_shards(&self, shards: &[ShardNumber]) {
        self.abort_where(|incoming| shards.contains(&incoming.shard));
    }

    /// Aborts the snapshots of the `superseded` shards and those whose senders have gone silent, unless a chunk is
    /// being written.
    pub fn abort_stale(&self, now: Instant, superseded: &[ShardNumber]) {
        self.abort_where(|incoming| {
            incoming.active_at <= now - IDLE_MAX || superseded.contains(&incoming.shard)
        });
    }

    async fn begin(&self, begin: v1::SnapshotBegin) -> Result<v1::SnapshotReply, Failure> {
        let membership = Membership::decode(&begin.configuration)
            .ok_or_else(|| Failure::invalid("cannot decode the snapshot's membership"))?;
        let machine = MachineParts::begin(ShardNumber(begin.shard), &begin.machine, begin.machine_bytes)
            .ok_or_else(|| Failure::invalid("the snapshot's state machine is too large"))?;
        if machine.is_complete() {
            // Reject a bad snapshot before it disturbs the replica.
            ShardMachine::decode(ShardNumber(begin.shard), &machine.bytes).map_err(undecodable_machine)?;
        }
        let position = Position { index: Index(begin.index), term: Term(begin.index_term) };
        let meta = SnapshotMeta { position, membership };
        let store = self.replicas.inspect(ShardNumber(begin.shard), |replica| replica.store().clone());
        let free_bytes = store.ok_or_else(rejected)?.space_for_snapshots().await;
        self.abort_shards(&[ShardNumber(begin.shard)]);
        self.check_log(ShardNumber(begin.shard))?;
        let target = self.check_space(&begin, free_bytes)?;
        if self.incoming.borrow().len() >= INCOMING_MAX {
            return Err(Failure::shed("this core is already receiving the maximum number of snapshots"));
        }
        let now = raft_time(self.runtime.now());
        let offered = self.replicas.with_replica(ShardNumber(begin.shard), |replica| {
            let offer = match replica.id() == ReplicaId(begin.to) {
                true => replica.begin_install(now, ReplicaId(begin.from), &meta),
                false => SnapshotOffer::Rejected,
            };
            (offer, replica.store().clone(), replica.log.generation())
        });
        let (store, generation) = match offered {
            Some((SnapshotOffer::Accepted, store, generation)) => (store, generation),
            Some((SnapshotOffer::NotNeeded, ..)) => {
                return Ok(v1::SnapshotReply { accepted: 0, installed: true });
            }
            Some((SnapshotOffer::Rejected, ..)) | None => return Err(rejected()),
        };
        let installer =
            store.snapshot_installer(ShardId(begin.shard), krita_engine::ReplicaId(begin.to)).await;
        let installer = match installer {
            Ok(installer) => installer,
            Err(error) => {
                self.abort_install(ShardNumber(begin.shard));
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
            shard: ShardNumber(begin.shard),
            target,
            disk_bytes: begin.disk_bytes,
            installer: Some(installer),
            meta,
            checkpoint,
            machine,
            next_sequence: 0,
            items: 0,
            active_at: self.runtime.now(),
        };
        self.incoming.borrow_mut().insert(begin.snapshot, incoming);
        Ok(v1::SnapshotReply::default())
    }

    /// Fails if the replica needs the snapshot, but that would not fit into `free_bytes`.
    fn check_space(&self, begin: &v1::SnapshotBegin, free_bytes: u64) -> Result<Target, Failure> {
        let shard = ShardNumber(begin.shard);
        let about = self.replicas.inspect(shard, |replica| {
            let is_needed =
                replica.id() == ReplicaId(begin.to) && !replica.has_state_through(Index(begin.index));
            (replica.applied(), is_needed)
        });
        let (applied, is_needed) = about.ok_or_else(rejected)?;
        let target = Target { shard, applied, free_bytes, received_bytes: 0 };
        if !is_needed {
            return Ok(target);
        }
        let checked = self.misfits.borrow_mut().check(self.runtime.now(), target, begin.disk_bytes);
        let promised =
            self.incoming.borrow().values().map(|other| other.disk_bytes).fold(0, u64::saturating_add);
        let reason = match checked {
            Ok(()) if promised == 0 || promised.saturating_add(begin.disk_bytes) <= free_bytes => {
                return Ok(target);
            }
            Ok(()) => "the snapshot does not fit beside those in progress".to_owned(),
            Err(shortage) => {
                self.disk_space.request_space();
                self.mesh.broadcast(|| CoreMessage::SpaceRequested);
                self.record_attempt(shard, Some(shortage));
                format!("the snapshot does not fit: {shortage}")
            }
        };
        Err(Failure::new(ErrorCode::ResourceExhausted, reason))
    }

    /// Writes one chunk of a snapshot. An error aborts the snapshot.
    async fn receive_chunk(&self, chunk: v1::SnapshotChunk) -> Result<v1::SnapshotReply, Failure> {
        let snapshot = chunk.snapshot;
        if let Some(reply) = self.reply_to_duplicate(&chunk).await {
            return Ok(reply);
        }
        self.write_chunk(chunk).await.inspect_err(|_| self.abort(snapshot))
    }

    /// If the sender has resent the previous chunk, waits until that is written and repeats the reply.
    async fn reply_to_duplicate(&self, chunk: &v1::SnapshotChunk) -> Option<v1::SnapshotReply> {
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
            self.runtime.sleep(WRITTEN_POLL).await;
        }
    }

    async fn write_chunk(&self, chunk: v1::SnapshotChunk) -> Result<v1::SnapshotReply, Failure> {
        let unknown = || Failure::invalid("no such snapshot is being received");
        let (target, mut installer) = {
            let mut incoming = self.incoming.borrow_mut();
            let incoming = incoming.get_mut(&chunk.snapshot).ok_or_else(unknown)?;
            if incoming.next_sequence != chunk.sequence {
                return Err(Failure::invalid(format!("chunk {} is out of order", chunk.sequence)));
            }
            incoming.next_sequence += 1;
            incoming.items += item_count(&chunk);
            incoming.target.received_bytes += prost::Message::encoded_len(&chunk) as u64;
            if incoming.machine.add(&chunk.machine).is_none() {
                return Err(Failure::invalid("the snapshot's state machine is larger than announced"));
            }
            incoming.active_at = self.runtime.now();
            let installer = incoming
                .installer
                .take()
                .ok_or_else(|| Failure::invalid("the previous snapshot chunk is still being processed"))?;
            (incoming.target, installer)
        };
        let failed = |error: LogError| {
            if matches!(error, LogError::DiskFull(_)) {
                self.misfits.borrow_mut().record_overflow(self.runtime.now(), target);
            }
            self.record_attempt(target.shard, Some(&error));
            Failure::unavailable(error.to_string())
        };
        if !chunk.run_blocks.is_empty() {
            let part = RunPart { space: space_from_wire(chunk.run_space), blocks: chunk.run_blocks };
            installer.add_run_part(part).await.map_err(failed)?;
        }
        if !chunk.items.is_empty() {
            installer.add(chunk.items.into_iter().map(item_from_wire).collect()).await.map_err(failed)?;
        }
        if chunk.last {
            let incoming = self.incoming.borrow_mut().remove(&chunk.snapshot).ok_or_else(unknown)?;
            return self.install(incoming, installer, chunk.items_total).await;
        }
        let mut incoming = self.incoming.borrow_mut();
        let incoming = incoming.get_mut(&chunk.snapshot).ok_or_else(unknown)?;
        incoming.installer = Some(installer);
        incoming.active_at = self.runtime.now();
        Ok(v1::SnapshotReply { accepted: incoming.next_sequence, installed: false })
    }

    /// Makes a complete snapshot the shard's state, durably, and tells the replica.
    async fn install(
        &self,
        incoming: Incoming,
        installer: Installer,
        items_total: u64,
    ) -> Result<v1::SnapshotReply, Failure> {
        let Incoming { shard, target, meta, mut checkpoint, machine, next_sequence, items, .. } = incoming;
        if items != items_total {
            self.abort_install(shard);
            return Err(Failure::invalid(format!("received {items} of {items_total} snapshot items")));
        }
        // An incomplete state machine fails to decode.
        checkpoint.machine = machine.bytes.freeze();
        let machine = match ShardMachine::decode(shard, &checkpoint.machine) {
            Ok(machine) => machine,
            Err(error) => {
                self.abort_install(shard);
                return Err(undecodable_machine(error));
            }
        };
        let index = meta.position.index.0;
        self.replace_state(shard, installer, meta, checkpoint, machine).await.inspect_err(|failure| {
            if failure.code == ErrorCode::ResourceExhausted {
                self.misfits.borrow_mut().record_overflow(self.runtime.now(), target);
            }
        })?;
        tracing::info!(name: events::SNAPSHOT_INSTALLED, shard = shard.0, index, items, "installed a snapshot");
        Ok(v1::SnapshotReply { accepted: next_sequence, installed: true })
    }

    /// Ends the installation that the replica has begun. After an error, the replica continues with its old state.
    pub(super) async fn replace_state(
        &self,
        shard: ShardNumber,
        installer: Installer,
        meta: SnapshotMeta,
        checkpoint: CheckpointMeta,
        machine: ShardMachine,
    ) -> Result<(), Failure> {
        // Nothing may be written to the shard while its state is replaced: stop new writes, and wait for those in
        // flight.
        let closed = || Failure::not_ready("the shard was closed");
        let flushed = self.replicas.with_replica(shard, |replica| {
            replica.begin_replacing_state();
            replica.log.flushed().clone()
        });
        let flushed = flushed.ok_or_else(closed)?;
        while self.replicas.inspect(shard, |replica| replica.log.has_pending_writes()).unwrap_or(false) {
            if timeout(&self.runtime, BLOCKED_AFTER, flushed.notified()).await.is_err() {
                self.check_log(shard).inspect_err(|_| self.abort_install(shard))?;
            }
        }
        let index = meta.position.index;
        // A range repair may have let the replica apply its log while the chunks arrived.
        if self.replicas.inspect(shard, |replica| replica.has_state_through(index)) == Some(true) {
            self.abort_install(shard);
            return Err(Failure::unavailable("the replica has already applied everything in the snapshot"));
        }
        let hard_state = self.replicas.inspect(shard, |replica| replica.hard_state_for_snapshot(index));
        let hard_state = engine_hard_state(hard_state.ok_or_else(closed)?);
        let finished = installer.finish(checkpoint, hard_state).await;
        self.record_attempt(shard, finished.as_ref().err());
        if let Err(error) = finished {
            self.abort_install(shard);
            return Err(write_failure(&error));
        }
        let now = raft_time(self.runtime.now());
        self.replicas.with_replica(shard, |replica| replica.finish_install(now, machine, meta));
        Ok(())
    }

    /// Fails if the replica's writes wait for disk space. An installation would wait for them, and meanwhile keep
    /// `rebuilder` from freeing that space.
    fn check_log(&self, shard: ShardNumber) -> Result<(), Failure> {
        let guard = self.replicas.serving();
        let log = guard.as_ref().and_then(|serving| {
            let writes = &serving.replicas.get(shard)?.log;
            writes.has_pending_writes().then(|| &serving.logs[writes.position()])
        });
        let is_blocked = log.is_some_and(|log| {
            log.store.headroom() == Headroom::Full
                && log.current_write_time(self.runtime.now()) >= BLOCKED_AFTER
        });
        if is_blocked { Err(Failure::unavailable("the replica's disk is full")) } else { Ok(()) }
    }

    fn record_attempt(&self, shard: ShardNumber, error: Option<impl Display>) {
        self.replicas.task_failures().record(
            self.runtime.now(),
            "install a Raft snapshot",
            Some(shard.0),
            error,
        );
    }

    fn abort_where(&self, is_selected: impl Fn(&Incoming) -> bool) {
        let selected: Vec<u64> = self
            .incoming
            .borrow()
            .iter()
            .filter(|(_, incoming)| incoming.installer.is_some() && is_selected(incoming))
            .map(|(snapshot, _)| *snapshot)
            .collect();
        for snapshot in selected {
            self.abort(snapshot);
        }
    }

    fn abort(&self, snapshot: u64) {
        if let Some(incoming) = self.incoming.borrow_mut().remove(&snapshot) {
            self.abort_install(incoming.shard);
        }
    }

    pub(super) fn abort_install(&self, shard: ShardNumber) {
        let now = raft_time(self.runtime.now());
        self.replicas.with_replica(shard, |replica| replica.abort_install(now));
    }
}

/// Reassembles an encoded state machine that arrives in parts.
struct MachineParts {
    bytes: BytesMut,
    bytes_total: usize,
}

impl MachineParts {
    /// Starts with the first part. A `bytes_total` of 0 means that `first` is the only part. Returns `None` if the
    /// total is too large.
    fn begin(shard: ShardNumber, first: &[u8], bytes_total: u64) -> Option<Self> {
        let bytes_total = match bytes_total {
            0 => first.len(),
            total => usize::try_from(total).ok()?,
        };
        let fits = first.len() <= bytes_total && bytes_total <= machine_bytes_max(shard);
        fits.then(|| Self { bytes: BytesMut::from(first), bytes_total })
    }

    /// Appends a part. Returns `None` if the parts exceed the announced total.
    fn add(&mut self, part: &[u8]) -> Option<()> {
        if part.len() > self.bytes_total - self.bytes.len() {
            return None;
        }
        self.bytes.extend_from_slice(part);
        Some(())
    }

    fn is_complete(&self) -> bool {
        self.bytes.len() == self.bytes_total
    }
}

fn write_failure(error: &LogError) -> Failure {
    match matches!(error, LogError::DiskFull(_)) {
        true => Failure::new(ErrorCode::ResourceExhausted, error.to_string()),
        false => Failure::unavailable(error.to_string()),
    }
}

fn rejected() -> Failure {
    Failure::unavailable("the replica rejected the snapshot")
}

fn undecodable_machine(error: ShardMachineError) -> Failure {
    Failure::invalid(format!("cannot decode the snapshot's state machine: {error}"))
}

/// The installer rejects an unknown key space.
pub(crate) fn space_from_wire(space: u32) -> Space {
    Space(u8::try_from(space).unwrap_or(u8::MAX))
}

pub(crate) fn item_from_wire(item: v1::SnapshotItem) -> SnapshotItem {
    SnapshotItem {
        space: space_from_wire(item.space),
        deadline: Deadline { at_ms: item.deadline_ms, lease_ms: item.lease_ms },
        key: item.key,
        version: krita_engine::Index(item.version),
        checksum: item.checksum,
        value: item.value,
    }
}

#[cfg(test)]
mod tests {
    use krita_node_machine::MACHINE_BYTES_MAX;

    use super::*;

    #[test]
    fn state_machine_is_reassembled() {
        let mut parts = MachineParts::begin(ShardNumber(1), b"ab", 5).expect("it fits");
        assert!(!parts.is_complete());
        parts.add(b"cde").expect("it fits");
        assert!(parts.is_complete() && parts.bytes == b"abcde"[..]);
        assert!(MachineParts::begin(ShardNumber(1), b"ab", 0).expect("a single part").is_complete());
    }

    #[test]
    fn oversized_state_machine_is_rejected() {
        assert!(MachineParts::begin(ShardNumber(1), &[], MACHINE_BYTES_MAX as u64 + 1).is_none());
        assert!(MachineParts::begin(ShardNumber(1), &[7; 9], 8).is_none());
        assert_eq!(MachineParts::begin(ShardNumber(1), &[7; 7], 8).expect("it fits").add(&[7; 2]), None);
    }
}
