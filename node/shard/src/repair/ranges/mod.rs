//! Repairs bad blocks by their key ranges, for the replicas of one core. `krita_engine`'s `range_repair.rs` shows why a
//! peer's checkpoint restores a range exactly. One task per damaged replica takes the first step that is possible:
//!
//! | The replica | Step |
//! |---|---|
//! | finds a peer with a suitable copy, which may be damaged elsewhere | It patches the range. |
//! | is *stalled*, because its next entry needs the range | It asks an intact leader for a Raft snapshot. |
//! | learns from all members that none has a copy | The range is *lost*; see [`last_resort`]. |
//!
//! Meanwhile, `replication::stall_monitor` moves a damaged leader's leadership to a voter that is intact, or has
//! applied more.
//!
//! A replica that could not open its state at all, but has its log, is stalled from the start. That covers shard 0.
//! If the cause was a read error, each round first tries to open the state again.
//!
//! # Why the replica keeps its vote
//!
//! Raft relies on a replica's term, vote and log, and a run holds none of them. So the replica votes, appends and may
//! lead. To Raft, a stalled replica is merely slow to apply. It stays correct because every read verifies its block: a
//! request that needs a bad one fails, and an entry is applied only after all of its reads have succeeded.
//!
//! If only damaged replicas have the newest entries, one of them wins the election as usual. Replicating and committing
//! its log needs no run. An intact follower thus applies those entries, and then provides a copy or takes over.
//!
//! No repair discards an acknowledged entry. A patch does not touch the log, and a requested snapshot covers all of it
//! (`raft/src/catch_up_by_snapshot.rs`).
//!
//! # Progress
//!
//! A copy must be newer than the damaged file, and the replica must have applied the copy's index. A replica that still
//! applies reaches any index. A stalled one cannot use a peer whose checkpoint is past the stall. But no peer is past
//! the replica that has applied the most, so that one is repaired first, becomes the leader, and sends snapshots.
//!
//! Two kinds of copy cannot be used although they may be right: one from a peer that cannot reach the index of the
//! damaged file, and one from a range in which the peer has a bad block of any run. The latter peer may read most keys
//! of the range, but cannot rule out that both bad blocks had a further key. So the range still needs the operator's
//! drop, which keeps those keys; see [`salvage`].

mod last_resort;
mod salvage;
mod serving;
mod side_effects;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_engine::{DamagedRange, KeyRange, RangeCopy, ShardId, Store};
use krita_node_failure::Failure;
use krita_node_metadata::{MemberState, NodeNumber};
use krita_node_request::{Lifecycle, MetaView};
use krita_proto::ordering::SortCold as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Index, ReplicaId};
use krita_runtime::{Backoff, Instant, Runtime, TaskClass, join_all};
use prost::Message as _;

use crate::handles::{Handles, LeaderHandle, ReplicaSet};
use crate::peers::Peers;
use crate::replica::Replica;
use crate::replica::damage::{Stall, range_to_wire};
use crate::replica::source::Counters;
use crate::replication::checkpointer::Checkpointer;
use crate::replication::snapshot_receiver::item_from_wire;
use crate::replication::snapshot_sender::SnapshotSender;

/// The pause between rounds. A new stall, leader or bad block ends it.
const BACKOFF: Backoff = Backoff::new(POLL_INTERVAL, Duration::from_secs(2));
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a peer has to report its progress, and to send a copy, for which it may write a checkpoint.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const COPY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a leader has for the checkpoint of a snapshot. After a timeout, the next request needs another.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for entries that are committed, or about to be.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A stalled follower that has not repaired itself within this time asks for a snapshot.
const ESCALATE_AFTER: Duration = Duration::from_millis(500);

/// The pause after that request, because it can interrupt the shard's writes.
const ESCALATE_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Runs the repair tasks, and serves those of other nodes.
pub struct RangeRepairer {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    leader: LeaderHandle,
    counters: Rc<Counters>,
    checkpointer: Rc<Checkpointer>,
    snapshots: Rc<SnapshotSender>,
    /// The replicas that have a repair task, and those that execute an operator's command.
    repairing: RefCell<BTreeSet<ReplicaId>>,
    dropping: RefCell<BTreeSet<ReplicaId>>,
}

/// A task's access to one replica. Its methods fail once that replica is removed, stopped or quarantined.
struct Target {
    repairer: Rc<RangeRepairer>,
    shard: ShardNumber,
    id: ReplicaId,
    store: Store,
    /// A stalled entry, and the index through which the log has no step that skips it.
    searched: Cell<Option<(Index, Index)>>,
}

/// The other members of a group, by node.
struct Members {
    responding: Vec<(u32, v1::RepairReply)>,
    is_complete: bool,
}

/// What became of the first part of a damaged range.
enum RepairOutcome {
    Repaired,
    Waiting,
    Lost,
}

impl RangeRepairer {
    pub fn new(
        handles: &Handles<'_>,
        checkpointer: Rc<Checkpointer>,
        snapshots: Rc<SnapshotSender>,
    ) -> Rc<Self> {
        Rc::new(Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            leader: LeaderHandle::new(handles),
            counters: handles.counters.clone(),
            checkpointer,
            snapshots,
            repairing: RefCell::default(),
            dropping: RefCell::default(),
        })
    }

    /// Starts the replica's repair task, unless it is running.
    pub fn start(self: &Rc<Self>, replica: &Replica) {
        if !self.repairing.borrow_mut().insert(replica.id()) {
            return;
        }
        let target = self.target(replica);
        self.runtime.spawn(TaskClass::Foreground, "repair-ranges", async move {
            target.run().await;
            target.repairer.repairing.borrow_mut().remove(&target.id);
            // The leader counts this replica as a copy again.
            drop(target.probe().await);
        });
    }

    /// Replaces a shard's checkpoint file from memory. Returns whether that has succeeded.
    pub(super) async fn rewrite_checkpoint(self: &Rc<Self>, shard: ShardNumber) -> bool {
        let Some(target) = self.replicas.inspect(shard, |replica| self.target(replica)) else { return false };
        // This waits for a checkpoint in progress, but writes none for an unchanged shard.
        match target.checkpoint().await.and_then(|()| target.inspect(Replica::checkpoint)) {
            Ok(checkpoint) => target.store.checkpoint(target.engine_shard(), checkpoint).await.is_ok(),
            Err(_) => false,
        }
    }

    fn target(self: &Rc<Self>, replica: &Replica) -> Target {
        Target {
            repairer: self.clone(),
            shard: replica.shard(),
            id: replica.id(),
            store: replica.store().clone(),
            searched: Cell::default(),
        }
    }
}

impl Target {
    async fn run(&self) {
        let RangeRepairer { runtime, lifecycle, replicas, .. } = &*self.repairer;
        if let Some(DamagedRange { cause, .. }) = self.damaged().first() {
            tracing::error!(shard = self.shard.0, %cause, "a block is corrupt; repairing its key range");
        }
        let situation = || {
            self.inspect(|it| (it.health().stall().map(|stall| (it.applied(), stall)), it.group().leader()))
                .ok()
        };
        let mut escalate_at = runtime.now() + ESCALATE_AFTER;
        let mut rounds = 0_u32;
        while !lifecycle.is_ending() {
            let before = situation();
            if let Err(failure) = self.round(&mut escalate_at).await {
                tracing::warn!(
                    shard = self.shard.0,
                    error = failure.logged(),
                    "cannot repair a key range yet"
                );
                // No round runs while a snapshot is installed, but the report of the damage must not expire.
                drop(self.probe().await);
            }
            // After an error, the log is not read again until the next round.
            let mut is_listing = self.list_unapplied().await.is_ok();
            let has_work = |it: &Replica| {
                it.id() == self.id
                    && (it.health().stall() == Some(Stall::Superseded)
                        || it.lifecycle().has_only_log
                        || it.damage.skipped.is_some()
                        || !it.damage.lost.is_empty()
                        || !self.damaged().is_empty())
            };
            if replicas.inspect(self.shard, has_work) != Some(true) {
                return;
            }
            rounds = rounds.saturating_add(1);
            let until = runtime.now() + BACKOFF.delay(rounds);
            let damaged = self.damaged();
            while runtime.now() < until && rounds > 0 {
                runtime.sleep(POLL_INTERVAL).await;
                is_listing = is_listing && self.list_unapplied().await.is_ok();
                if situation() != before || self.damaged() != damaged {
                    rounds = 0;
                }
            }
        }
    }

    async fn round(&self, escalate_at: &mut Instant) -> Result<(), Failure> {
        if self.inspect(|it| it.damage.is_dropping)? {
            return Ok(());
        }
        if self.inspect(|it| it.lifecycle().has_only_log)?
            && let Some(checkpoint) = self.store.reopen_state(self.engine_shard()).await
        {
            self.change(|it| it.resume_from(&checkpoint))?;
        }
        self.store.recheck_damage(self.engine_shard()).await;
        let members = self.probe().await?;
        // These steps use the local disk, and may fail in every round. They must not prevent the escalation.
        let checkpointed = self.checkpoint_past_loss(&members).await;
        let repaired = self.repair_all(&members).await;
        let skipped = self.skip_lost_entry(&members).await;
        if self.repairer.runtime.now() >= *escalate_at && self.escalate(&members).await? {
            *escalate_at = self.repairer.runtime.now() + ESCALATE_AGAIN_AFTER;
        }
        repaired.and(checkpointed).and(skipped)
    }

    /// Ensures that a restart replays no entry that has read a lost block, from the cache or before it went bad.
    async fn checkpoint_past_loss(&self, members: &Members) -> Result<(), Failure> {
        let lost_at = self.inspect(|it| it.damage.lost_at.0)?;
        // A stalled peer could not use a copy from the new checkpoint, so it first repairs what it can.
        let is_repairing = |(_, peer): &(u32, v1::RepairReply)| {
            peer.has_damage && peer.applied_index < lost_at && !peer.is_stalled && !peer.needs_lost_block
        };
        if self.checkpoint_index() >= lost_at || members.responding.iter().any(is_repairing) {
            return Ok(());
        }
        self.checkpoint().await
    }

    /// Repairs what it can, and records what is lost. Returns whether the members have confirmed all of that.
    async fn repair_all(&self, members: &Members) -> Result<bool, Failure> {
        // A range stays lost while a member is silent. Otherwise a write to it would be admitted, and stall the log.
        let known = self.inspect(|it| it.damage.lost.clone())?;
        let still_lost = |file: u64, keys: &KeyRange| -> Vec<DamagedRange> {
            let parts = known.iter().filter(|it| it.file == file);
            parts
                .filter_map(|it| Some(DamagedRange { keys: it.keys.intersection(keys)?, ..it.clone() }))
                .collect()
        };
        let mut is_confirmed = true;
        let began = self.repairer.runtime.now();
        let mut lost = Vec::new();
        let mut result = Ok(());
        for mut damaged in self.damaged() {
            loop {
                let (part, end) = match self.repair_part(&damaged, members).await {
                    Ok(outcome) => outcome,
                    Err(failure) => {
                        lost.extend(still_lost(damaged.file, &damaged.keys));
                        result = Err(failure);
                        break;
                    }
                };
                let keys = KeyRange { start: damaged.keys.start.clone(), end: end.clone() };
                match part {
                    RepairOutcome::Lost => lost.push(DamagedRange { keys, ..damaged.clone() }),
                    // A leader must not keep its shard waiting for a long repair.
                    RepairOutcome::Repaired if self.repairer.runtime.now().since(began) > COPY_TIMEOUT => {
                        return result.map(|()| false);
                    }
                    RepairOutcome::Repaired => {}
                    RepairOutcome::Waiting => {
                        is_confirmed = false;
                        lost.extend(still_lost(damaged.file, &keys));
                    }
                }
                let Some(rest) = damaged.keys.after(end) else { break };
                damaged.keys = rest;
            }
        }
        self.change(|replica| {
            for DamagedRange { cause, .. } in lost.iter().filter(|it| !replica.damage.lost.contains(it)) {
                tracing::error!(name: "data_loss", shard = self.shard.0, %cause, "a bad block has no copy");
            }
            if lost.iter().any(|it| !replica.damage.lost.contains(it)) {
                replica.damage.lost_at = replica.applied();
            }
            self.store.set_lost(self.engine_shard(), &lost);
            replica.damage.lost = lost;
        })?;
        result.map(|()| is_confirmed)
    }

    /// Asks each member for the start of a range. Also returns the end of the part that their replies are about.
    async fn repair_part(
        &self,
        damaged: &DamagedRange,
        members: &Members,
    ) -> Result<(RepairOutcome, Option<Bytes>), Failure> {
        let log_start = self.inspect(|it| it.raft().status().first)?;
        let mut unreadable = damaged.keys.clone();
        let mut is_lost = members.is_complete;
        for (node, _) in &members.responding {
            let request = self.copy_request(damaged, &damaged.keys)?;
            let sent = request.encoded_len();
            let Some(reply) = self.ask(*node, request, COPY_TIMEOUT).await else {
                is_lost = false;
                continue;
            };
            self.repairer
                .counters
                .range_repair_bytes
                .update(|bytes| bytes + (sent + reply.encoded_len()) as u64);
            let keys =
                reply.range.as_ref().and_then(|range| keys_from_wire(range).intersection(&damaged.keys));
            match keys.filter(|keys| keys.start == damaged.keys.start) {
                Some(keys) if reply.is_unreadable => {
                    unreadable = unreadable.intersection(&keys).expect("both have the same start");
                }
                Some(keys) if self.has_applied(Index(reply.index)).await => {
                    let items = reply.items.into_iter().map(item_from_wire).collect();
                    let copy = RangeCopy { index: krita_engine::Index(reply.index), keys, items };
                    return Ok((RepairOutcome::Repaired, self.install(damaged, copy).await?));
                }
                Some(_) => is_lost = false,
                // A member that is too far behind could catch up only with a snapshot, which needs the bad block.
                None => {
                    let needs_snapshot = reply.is_stalled || reply.last_index < log_start.previous().0;
                    is_lost &= needs_snapshot && reply.applied_index < damaged.index_min.0;
                }
            }
        }
        Ok((if is_lost { RepairOutcome::Lost } else { RepairOutcome::Waiting }, unreadable.end))
    }

    fn copy_request(&self, damaged: &DamagedRange, keys: &KeyRange) -> Result<v1::RepairRequest, Failure> {
        Ok(v1::RepairRequest {
            range: Some(range_to_wire(self.shard, damaged.space, keys)),
            index_min: damaged.index_min.0,
            index_max: self.inspect(|it| it.health().stall().map_or(u64::MAX, |_| it.applied().0))?,
            filter: self.store.key_filter(self.engine_shard(), damaged),
            ..Default::default()
        })
    }

    async fn install(&self, damaged: &DamagedRange, copy: RangeCopy) -> Result<Option<Bytes>, Failure> {
        if self.checkpoint_index() < copy.index.0 {
            self.checkpoint().await?;
        }
        let end = self.store.repair_range(self.engine_shard(), damaged, copy).await.map_err(failed)?;
        // Pinned views still have the bad block, and their readers would retry in vain.
        self.inspect(|it| it.source().views.release_shard(self.shard))?;
        self.repairer.counters.ranges_repaired.update(|count| count + 1);
        tracing::info!(shard = self.shard.0, "repaired a key range from another replica");
        Ok(end)
    }

    /// Asks for a snapshot, if that helps. Returns whether it has tried to.
    async fn escalate(&self, members: &Members) -> Result<bool, Failure> {
        let has_only_log = self.inspect(|it| it.lifecycle().has_only_log)?;
        let is_stalled = |stall| stall == Stall::Superseded || !self.damaged().is_empty();
        if !has_only_log && !self.inspect(|it| it.health().stall())?.is_some_and(is_stalled) {
            return Ok(false);
        }
        let progress = |it: &Replica| if it.lifecycle().has_only_log { 0 } else { it.applied().0 };
        let applied = self.inspect(progress)?;
        let leader = self.inspect(|it| it.group().leader_node())?;
        let can_send = |(node, peer): &&(u32, v1::RepairReply)| {
            Some(*node) == leader && !peer.has_damage && !peer.is_stalled && peer.applied_index > applied
        };
        let Some((node, _)) = members.responding.iter().find(can_send) else {
            return Ok(false);
        };
        let index_min = self.change(|it| it.raft_mut().await_snapshot())?.0;
        let request = v1::RepairRequest { index_min, snapshot_for: self.id.0, ..Default::default() };
        // A new leader may need this replica's appends.
        let deposed = pin!(async {
            while self.inspect(|it| it.group().leader_node() == leader).unwrap_or(false) {
                self.repairer.runtime.sleep(POLL_INTERVAL).await;
            }
        });
        if let Either::Left((Some(_), _)) =
            select(pin!(self.ask(*node, request, SNAPSHOT_TIMEOUT)), deposed).await
        {
            // Once the offer has arrived, the installation itself freezes the log.
            self.wait_until(|it| progress(it) > applied).await;
        }
        self.repairer.replicas.with_replica(self.shard, |it| it.raft_mut().resume_appends());
        Ok(true)
    }

    /// The nodes of the other members. A retired node never returns, and replacing it may need the bad block.
    fn others(&self, replica: &Replica) -> Vec<u32> {
        let state = self.repairer.meta.state();
        let is_retired = |node: u32| {
            let member = state.as_ref().and_then(|state| state.member(NodeNumber(node)));
            member.is_some_and(|member| member.state == MemberState::Retired)
        };
        replica.source().others.borrow().iter().copied().filter(|node| !is_retired(*node)).collect()
    }

    /// Asks all other members for their progress, and reports any damage to them. The most advanced comes first.
    async fn probe(&self) -> Result<Members, Failure> {
        let read = |it: &Replica| (it.id() == self.id).then(|| (self.others(it), it.is_unfit()));
        let (others, is_sender_damaged) =
            self.repairer.replicas.inspect(self.shard, read).flatten().ok_or_else(unusable)?;
        let request = v1::RepairRequest { sender: self.id.0, is_sender_damaged, ..Default::default() };
        let probe = async |node: &u32| Some((*node, self.ask(*node, request.clone(), PROBE_TIMEOUT).await?));
        let mut responding: Vec<_> = join_all(others.iter().map(probe)).await.into_iter().flatten().collect();
        responding.sort_cold_by_key(|(_, peer)| std::cmp::Reverse(peer.applied_index));
        Ok(Members { is_complete: responding.len() == others.len(), responding })
    }

    async fn ask(&self, node: u32, request: v1::RepairRequest, limit: Duration) -> Option<v1::RepairReply> {
        let request = v1::FetchValue { shard: self.shard.0, repair: Some(request), ..Default::default() };
        let reply = self.repairer.peers.request(node, self.shard, &request, limit).await;
        reply
            .inspect_err(|error| tracing::debug!(node, %error, "a replica cannot help with a repair"))
            .ok()?
            .repair
    }

    /// Waits briefly for the replica to apply an entry.
    async fn has_applied(&self, index: Index) -> bool {
        self.wait_until(|it| it.applied() >= index).await
    }

    async fn wait_until(&self, holds: impl Fn(&Replica) -> bool) -> bool {
        let runtime = &self.repairer.runtime;
        let deadline = runtime.now() + APPLY_TIMEOUT;
        while matches!(self.inspect(&holds), Ok(false)) && runtime.now() < deadline {
            runtime.sleep(POLL_INTERVAL).await;
        }
        self.inspect(holds).unwrap_or(false)
    }

    async fn checkpoint(&self) -> Result<(), Failure> {
        self.repairer.checkpointer.checkpoint_now(&self.store, self.engine_shard()).await.map_err(failed)
    }

    fn checkpoint_index(&self) -> u64 {
        self.store.checkpoint_meta(self.engine_shard()).map_or(0, |meta| meta.applied.0)
    }

    fn damaged(&self) -> Vec<DamagedRange> {
        self.store.damaged_ranges(self.engine_shard())
    }

    fn engine_shard(&self) -> ShardId {
        ShardId(self.shard.0)
    }

    fn inspect<T>(&self, read: impl FnOnce(&Replica) -> T) -> Result<T, Failure> {
        let read = |it: &Replica| (it.id() == self.id && it.lifecycle().may_repair()).then(|| read(it));
        self.repairer.replicas.inspect(self.shard, read).flatten().ok_or_else(unusable)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Replica) -> T) -> Result<T, Failure> {
        self.inspect(|_| ())?;
        self.repairer.replicas.with_replica(self.shard, change).ok_or_else(unusable)
    }
}

fn keys_from_wire(range: &v1::SpaceRange) -> KeyRange {
    // The bounds may become those of a slice, which must not keep the whole frame in memory.
    let end = (!range.end.is_empty()).then(|| Bytes::copy_from_slice(&range.end));
    KeyRange { start: Bytes::copy_from_slice(&range.start), end }
}

pub(super) fn unusable() -> Failure {
    Failure::not_ready("this node has no usable replica of the shard")
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::unavailable(error.to_string())
}
