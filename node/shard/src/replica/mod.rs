//! One shard's replica on this core: its Raft group member, its applied state, and the requests that wait for them.
//!
//! A replica never waits for I/O. `core::emit` writes and sends what [`Replica::ready`] returns, and reports back.
//! [`Replica`] passes events between its components, each of which owns its state:
//!
//! | Component | State |
//! |---|---|
//! | [`Group`] | Raft, the known leader and the membership |
//! | [`ShardState`] | The state machine and the store, at the last applied entry |
//! | [`ReplicaLifecycle`] | What the replica may do: whether it is stopped, suspect or installing a snapshot |
//! | [`Applier`] | How far entries may be applied, and the key state that was read for them |
//! | `Damage` | The entry that waits for a bad block, and the ranges that are lost |
//! | [`Progress`] | Whether the replica is stalled, and what it waits for |
//! | [`LogWrites`] | The writes to the log that are in flight |
//! | [`Proposals`], [`PendingReads`], [`BlockedRequests`] | Requests that wait for a commit, a quorum or a lock |
//! | `OpenEntry` | The entry that the further steps of this round may join |
//! | `Decisions` | The transactions whose keys are released, although their finish is not applied yet |
//! | [`LeaderRole`] | What exists only while the replica leads |
//!
//! Work that spans components goes through a short-lived struct that borrows only those: [`Proposer`] proposes,
//! `EntryApplier` applies an entry, [`Replier`] replies, [`LinearizableReads`] and [`UnconfirmedReads`] serve reads
//! with and without a quorum, `SuspectMarker` takes the replica out of its quorums, and [`Health`] reports its faults.

use krita_engine::CheckpointMeta;
use krita_node_failure::Failure;
use krita_node_request::raft_wire::Payload;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Change as RaftChange, Index, Position, Raft, Ready, ReadyNumber, Term, Time};
use krita_runtime::Instant;

use crate::replica::applying::Applier;
use crate::replica::blocked::BlockedRequests;
use crate::replica::damage::Damage;
use crate::replica::decisions::Decisions;
use crate::replica::group::Group;
use crate::replica::leader::LeaderRole;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::linearizable::{LinearizableReads, PendingReads};
use crate::replica::log_writes::LogWrites;
use crate::replica::open_entry::OpenEntry;
use crate::replica::progress::Progress;
use crate::replica::proposals::Proposals;
use crate::replica::proposer::Proposer;
use crate::replica::replier::Replier;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::ReadSource;
use crate::replica::startup::Startup;
use crate::replica::state::ShardState;
use crate::replica::subscriptions::Subscriptions;
use crate::replica::suspect::{SuspectMark, SuspectMarker};
use crate::replica::transfer::TransferState;
use crate::replica::unconfirmed::UnconfirmedReads;

mod accessors;
pub mod applying;
mod batch_slots;
pub mod blocked;
pub mod cuts;
pub(crate) mod damage;
mod decisions;
pub mod expiry;
pub mod group;
pub mod hashes;
pub mod history;
pub mod idempotency_records;
pub mod install;
pub(crate) mod key_count;
pub mod key_sample;
pub mod leader;
pub mod lifecycle;
mod linearizable;
pub mod load;
mod log_writes;
mod open_entry;
pub mod owned;
pub mod pages;
pub mod parts;
pub mod patch;
pub mod progress;
pub mod proofs;
pub mod proposals;
pub mod proposer;
pub mod queues;
pub mod range_reads;
pub mod read_ahead;
pub mod read_sets;
pub mod reads;
mod replier;
pub mod shard_machine;
pub mod source;
mod startup;
pub mod state;
pub mod subscriptions;
pub mod suspect;
pub mod tags;
pub mod transfer;
pub(crate) mod unapplied;
pub mod unconfirmed;
pub mod usage;
mod view_shares;
pub mod views;

/// One replica.
pub struct Replica {
    group: Group,
    state: ShardState,
    lifecycle: ReplicaLifecycle,
    pub(crate) applier: Applier,
    pub(crate) damage: Damage,
    pub progress: Progress,
    pub(crate) proposals: Proposals,
    open_entry: Option<OpenEntry>,
    /// `Some` exactly while `group` names this replica as the leader.
    role: Option<LeaderRole>,
    pub transfer: TransferState,
    reads: PendingReads,
    pub(crate) blocked: BlockedRequests,
    decisions: Decisions,
    pub(crate) subscriptions: Subscriptions,
    pub log: LogWrites,
    startup: Startup,
    /// The replica is on the core's list of replicas that may have output.
    pub(crate) is_dirty: bool,
}

/// The parts of a new replica.
pub struct ReplicaParts {
    pub shard: ShardNumber,
    pub log: usize,
    pub raft: Raft<Payload>,
    pub machine: ShardMachine,
    pub source: ReadSource,
    pub now: Instant,
    pub served_by: v1::ServedBy,
    pub applied: Index,
    pub(crate) applied_term: Term,
    pub generation: u64,
    pub suspect_mark: Option<SuspectMark>,
    pub shard_count: u32,
}

/// The parts of a replica that show whether it has lost data, and why it cannot apply its log.
pub struct Health<'a> {
    group: &'a Group,
    state: &'a ShardState,
    lifecycle: &'a ReplicaLifecycle,
    damage: &'a Damage,
}

/// Converts the core's time to Raft's time type.
pub fn raft_time(now: Instant) -> Time {
    Time(now.as_nanoseconds())
}

impl Replica {
    pub fn new(parts: ReplicaParts) -> Self {
        let startup = Startup::new(&parts.raft.status(), parts.now);
        let group = Group::new(parts.shard, parts.raft, parts.served_by, parts.now);
        parts.source.others.replace(group.other_nodes());
        let applied = Position { index: parts.applied, term: parts.applied_term };
        Self {
            group,
            state: ShardState::new(parts.machine, parts.source, applied, parts.shard_count),
            lifecycle: ReplicaLifecycle::new(parts.suspect_mark),
            applier: Applier::new(parts.applied),
            damage: Damage::default(),
            progress: Progress::default(),
            proposals: Proposals::default(),
            open_entry: None,
            role: None,
            transfer: TransferState::default(),
            reads: PendingReads::default(),
            blocked: BlockedRequests::default(),
            decisions: Decisions::default(),
            subscriptions: Subscriptions::default(),
            log: LogWrites::new(parts.log, parts.generation),
            startup,
            is_dirty: false,
        }
    }

    #[inline]
    pub fn proposer(&mut self) -> Proposer<'_> {
        Proposer {
            needs_lost_block: self.health().needs_lost_block(),
            group: &mut self.group,
            lifecycle: &self.lifecycle,
            machine: &self.state.machine,
            store: &self.state.source.store,
            load: &self.state.source.load,
            clock: &self.state.source.clock,
            floor: self.state.source.peers.versions().floor(),
            log_time: &mut self.state.log_time,
            proposals: &mut self.proposals,
            open_entry: &mut self.open_entry,
            blocked: &mut self.blocked,
            decisions: self
                .role
                .as_ref()
                .is_some_and(|role| role.cuts.is_idle())
                .then_some(&mut self.decisions),
            history: self.role.as_mut().map(|role| &mut role.history),
        }
    }

    #[inline]
    pub fn replier(&mut self) -> Replier<'_> {
        let Self { group, decisions, state, blocked, .. } = self;
        Replier { group, decisions, state, blocked }
    }

    #[inline]
    pub fn reads(&mut self) -> LinearizableReads<'_> {
        let Self { reads: pending, group, decisions, state, blocked, lifecycle, damage, .. } = self;
        let replier = Replier { group, decisions, state, blocked };
        LinearizableReads { pending, replier, lifecycle, damage }
    }

    #[inline]
    pub fn health(&self) -> Health<'_> {
        Health { group: &self.group, state: &self.state, lifecycle: &self.lifecycle, damage: &self.damage }
    }

    pub(crate) fn suspect_marker(&mut self) -> SuspectMarker<'_> {
        let Self { group, state, lifecycle, reads, blocked, .. } = self;
        SuspectMarker { group, state, lifecycle, reads, blocked }
    }

    pub fn unconfirmed_reads(&self) -> UnconfirmedReads<'_> {
        UnconfirmedReads { group: &self.group, state: &self.state, lifecycle: &self.lifecycle }
    }

    /// Takes Raft's output, if there is any, and handles the parts of it that need no I/O.
    pub fn ready(&mut self, now: Instant) -> Option<Ready<Payload>> {
        let ready = self.group.raft_mut().ready()?;
        for change in &ready.changes {
            self.on_change(now, *change);
        }
        for outcome in &ready.reads {
            if let Some(read) = self.reads.on_outcome(*outcome, self.state.applied, &self.group) {
                self.replier().serve_read(read);
            }
        }
        if self.applier.allow_through(ready.apply_through) {
            self.proposals.record_replicated(now, ready.apply_through);
        }
        Some(ready)
    }

    /// Reports to Raft that a `Ready` is durable. Its log write lasted from `began` to `ended`.
    pub(crate) fn write_completed(&mut self, number: ReadyNumber, began: Instant, ended: Instant) {
        self.log.write_completed();
        self.group.raft_mut().durable(raft_time(ended), number);
        self.proposals.record_written(began, ended, self.group.raft().durable_through());
    }

    /// Describes a checkpoint at the applied index.
    pub fn checkpoint(&self) -> krita_engine::Checkpoint {
        let meta = CheckpointMeta {
            applied: krita_engine::Index(self.state.applied.0),
            term: krita_engine::Term(self.state.applied_term.0),
            configuration: self.raft().applied_membership().encode().into(),
            machine: self.state.machine.encode(),
            generation: self.log.generation(),
        };
        let derivation = self.state.machine.data().and_then(krita_node_machine::Machine::index_derivation);
        krita_engine::Checkpoint { meta, derivation }
    }

    /// Reports to Raft where the log on disk begins.
    pub(crate) fn update_log_start(&mut self) {
        let Some(first) = self.store().first_index(self.engine_shard()) else { return };
        let first = Index(first.0);
        // The store may have just installed a snapshot that Raft does not know about yet.
        if first <= self.state.applied.next() {
            self.raft_mut().log_truncated_before(first);
        }
    }

    /// The reply to an admin command: the group's membership, and the shard's size and load.
    pub fn view(&self, outcome: v1::OrderOutcome, reason: String) -> v1::ShardView {
        let statistics = v1::ShardStatistics {
            byte_sample: self.byte_census().map(|census| census.sample.to_wire()),
            ..self.state.source.load.statistics(self.state.stored_bytes(), self.state.machine.placement())
        };
        v1::ShardView { statistics: Some(statistics), ..self.group.describe(outcome, reason) }
    }

    /// Whether a write to the replica's shard is in flight, so that the shard must not be deleted yet.
    pub(crate) fn is_using_store(&self) -> bool {
        self.log.has_pending_writes() || self.lifecycle.is_installing() || self.lifecycle.suspect.is_saving()
    }

    /// Fails the requests whose deadline has passed, and keeps log time running.
    pub fn expire(&mut self, now: Instant) {
        let ShardState { machine, log_time, .. } = &mut self.state;
        if machine.has_deadlines() {
            // Observe the log time regularly. Otherwise, if the log is ahead of the clock, a new leader's log time
            // would not advance until its first write.
            log_time.observe(now, machine.log_time_ms());
        }
        self.proposals.expire(now);
        self.blocked.expire(now, machine);
        self.reads.expire(now);
        self.proposals.forget_overdue((self.state.applied_term, self.state.applied));
    }

    /// Wakes every request that waits for a lock, a key or a change, so that it checks again whether the shard owns its
    /// keys.
    pub fn wake_waiting_requests(&mut self) {
        self.blocked.request_retry();
        self.wake_watchers();
    }

    /// Fails all requests that wait for this replica, which is about to be removed.
    pub(crate) fn fail_all(&mut self, failure: &Failure) {
        self.proposals.abandon(&failure.message);
        self.blocked.fail_all(failure);
        self.wake_watchers();
        self.reads.fail_all(failure);
    }

    /// Stops permanently: nothing more is applied or served, so the replica cannot diverge.
    pub fn stop(&mut self, reason: String) {
        self.proposals.abandon(&reason);
        self.subscriptions.notify_all();
        self.lifecycle.stop(reason);
    }

    /// Wakes the tasks that wait for a key to change, and the reads of the history.
    fn wake_watchers(&mut self) {
        self.subscriptions.notify_all();
        if let Some(role) = &mut self.role {
            role.history.wake_all_reads();
        }
    }

    fn on_change(&mut self, now: Instant, change: RaftChange) {
        let shard = self.shard();
        match change {
            RaftChange::BecameLeader { term } => self.become_leader(term, now),
            RaftChange::LostLeadership { term } => self.step_down(term, now),
            RaftChange::LeaderKnown { leader, .. } => {
                self.group.set_leader(leader, now);
                self.lifecycle.on_leader_known(leader);
            }
            RaftChange::Membership { set_by } => {
                tracing::debug!(shard = shard.0, set_by = set_by.index.0, "Raft group membership changed");
                self.state.source.others.replace(self.group.other_nodes());
            }
            // The replica has become suspect again since this change.
            RaftChange::Reinstated | RaftChange::Healed { .. } if self.raft().status().suspect.is_some() => {}
            RaftChange::Reinstated => {
                tracing::info!(
                    shard = shard.0,
                    "no voter has a leader; resuming after an earlier read error"
                );
                self.lifecycle.suspect.end_quarantine();
            }
            RaftChange::Healed { term } => {
                tracing::info!(
                    shard = shard.0,
                    term = term.0,
                    "this replica is repaired and no longer suspect"
                );
                self.lifecycle.suspect.clear();
            }
        }
        debug_assert_eq!(
            self.role.is_some(),
            self.group.is_leader(),
            "only the leader has the leader's role"
        );
    }
}
