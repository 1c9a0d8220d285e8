//! The replica's side of installing a snapshot from its leader, on the replica's core. There is no I/O here:
//! `replication::snapshot_receiver` writes the chunks, and calls these steps in order.

use krita_engine::CheckpointMeta;
use krita_node_request::raft_wire::kind_number;
use krita_raft::{EntryKind, Index, Position, ReplicaId, SnapshotMeta, Time};

use crate::replica::Replica;
use crate::replica::leader::LeaderRole;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::suspect::is_for_read_error;

/// A replica's response to the offer of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotOffer {
    Accepted,
    /// The replica has already applied everything in the snapshot.
    NotNeeded,
    Rejected,
}

impl Replica {
    /// Starts to receive a snapshot, if the replica can use it. Raft's log is then frozen until
    /// [`Self::finish_install`] or [`Self::abort_install`].
    pub(crate) fn begin_install(&mut self, now: Time, from: ReplicaId, meta: &SnapshotMeta) -> SnapshotOffer {
        if !self.lifecycle.may_install() {
            return SnapshotOffer::Rejected;
        }
        // A snapshot discards acknowledged entries. Unless the leader can restore them, wait for the disk instead.
        if self.lifecycle.has_provisional_mark()
            && self.lifecycle.is_quarantined()
            && !self.health().can_be_healed()
        {
            return SnapshotOffer::Rejected;
        }
        // Without the change, a survey would ask the wrong voters. The leader tries to write a new checkpoint for
        // each offer to a suspect. It is accepted once it has the change, or an entry of a later term.
        let may_survey = self.store().suspect(self.engine_shard()).is_some_and(|it| is_for_read_error(&it));
        if may_survey && self.would_lose_membership_change(meta.position) {
            return SnapshotOffer::Rejected;
        }
        if self.has_state_through(meta.position.index) {
            return SnapshotOffer::NotNeeded;
        }
        if !self.raft_mut().snapshot_begin(now, meta) {
            return SnapshotOffer::Rejected;
        }
        self.lifecycle.begin_install(from);
        SnapshotOffer::Accepted
    }

    /// Whether a snapshot would discard a membership change that may be committed.
    fn would_lose_membership_change(&self, snapshot: Position) -> bool {
        // Raft does not know the changes in the log if the replica was opened with a corrupt state.
        let stored = self.store().entries_of_kind(self.engine_shard(), kind_number(EntryKind::Configuration));
        let newest = self.raft().membership().set_by.index.0.max(stored.last().map_or(0, |index| index.0));
        newest > snapshot.index.0 && self.raft().status().last_term >= snapshot.term
    }

    /// Whether a snapshot at `index` has nothing to add.
    pub(crate) fn has_state_through(&self, index: Index) -> bool {
        self.state.applied >= index && !self.lifecycle.lacks_state()
    }

    /// Stops new writes to the shard. The store may switch to the snapshot once the pending ones have completed.
    pub(crate) fn begin_replacing_state(&mut self) {
        self.lifecycle.begin_replacing_state();
        self.state.source.set_ownership(None);
    }

    /// The hard state to store with a snapshot at `index`.
    pub(crate) fn hard_state_for_snapshot(&self, index: Index) -> krita_raft::HardState {
        let status = self.raft().status();
        let commit = if self.lifecycle.is_quarantined() { index } else { status.commit.max(index) };
        krita_raft::HardState { term: status.term, vote: status.vote, commit }
    }

    /// Switches to the snapshot, after the store has done so durably.
    pub(crate) fn finish_install(&mut self, now: Time, machine: ShardMachine, meta: SnapshotMeta) {
        self.lifecycle.end_install();
        if self.lifecycle.is_quarantined() {
            self.lifecycle.suspect.end_quarantine();
            // Rewind the applier, because the corrupt state that was replaced may have been newer than the snapshot.
            self.applier.rewind_to(meta.position.index);
        } else {
            let lowest =
                if self.lifecycle.has_only_log { self.state.applied } else { self.state.applied.next() };
            assert!(meta.position.index >= lowest, "a snapshot never takes a replica back");
        }
        self.lifecycle.has_only_log = false;
        self.proposals.abandon(
            "the replica installed a snapshot in place of the log entries, so the write's outcome is unknown",
        );
        self.state.replace(machine, meta.position);
        self.applier.skip_to(meta.position.index);
        self.damage = Default::default();
        self.blocked.request_retry();
        self.raft_mut().snapshot_installed(now, meta);
    }

    /// Resumes from the replica's own checkpoint, which the store has opened late. A snapshot takes precedence.
    pub(crate) fn resume_from(&mut self, checkpoint: &CheckpointMeta) {
        if !self.lifecycle.has_only_log || self.lifecycle.is_installing() {
            return;
        }
        let position = Position { index: self.state.applied, term: self.state.applied_term };
        assert_eq!(position.index.0, checkpoint.applied.0, "nothing is applied without a state");
        match ShardMachine::decode(self.shard(), &checkpoint.machine) {
            Ok(machine) => self.state.replace(machine, position),
            Err(error) => return self.stop(format!("cannot decode the checkpoint: {error}")),
        }
        tracing::info!(shard = self.shard().0, "this replica can read its data again");
        self.lifecycle.has_only_log = false;
        // A leader has served nothing in this term, and its role may derive from a placeholder of the machine.
        if let Some(role) = &mut self.role {
            *role = LeaderRole::new();
        }
        self.blocked.request_retry();
    }

    /// Continues with the current state. Does nothing unless a snapshot is being installed.
    pub(crate) fn abort_install(&mut self, now: Time) {
        self.state.source.set_ownership(self.state.machine.data().map(|data| data.ownership()));
        if self.lifecycle.is_installing() {
            self.lifecycle.end_install();
            self.raft_mut().snapshot_abandoned(now);
        }
    }
}
