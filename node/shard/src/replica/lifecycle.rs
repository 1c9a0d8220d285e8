//! The lifecycle of a replica, and what the replica may do in each state. Pure; owned by the replica.
//!
//! Three things change independently of each other:
//!
//! ```text
//! phase     Active ─▶ Stopped ─▶ Removing       (Active may also go straight to Removing)
//! install   Idle ─▶ Receiving ─▶ Replacing ─▶ Idle
//! suspect   healthy ◀─▶ suspect ◀─▶ quarantined (see `suspect`)
//! ```
//!
//! | state | step | emit | apply, serve | checkpoint |
//! |---|---|---|---|---|
//! | active, also while suspect or receiving a snapshot | yes | yes | yes | yes |
//! | quarantined | yes | yes | no | yes |
//! | only its log could be opened | yes | yes | no | no |
//! | replacing its state | yes | no | no | no |
//! | held, until the cluster has been upgraded | no | no | no | no |
//! | stopped | no | yes | no | yes |
//! | removing | no | no | no | yes |
//!
//! A replica that is in several of these states may do only what all of them allow.

use krita_node_failure::Failure;
use krita_raft::ReplicaId;

use crate::replica::suspect::{SuspectMark, SuspectState};

/// The state of one replica.
#[derive(Debug)]
pub struct ReplicaLifecycle {
    phase: Phase,
    install: Install,
    /// The state could not be opened, but the log is intact. The replica takes part in Raft, and needs a snapshot.
    pub(crate) has_only_log: bool,
    /// The cluster may have members that cannot read what this release writes.
    pub is_held: bool,
    pub suspect: SuspectState,
}

/// A replica never returns to an earlier phase.
#[derive(Debug)]
enum Phase {
    Active,
    /// The replica has stopped because it could otherwise diverge, for example after a command from a newer version.
    Stopped {
        reason: String,
    },
    /// The replica is no longer a member of its group, and its data is being deleted.
    Removing {
        stop_reason: Option<String>,
    },
}

/// The progress of a snapshot from the leader. Raft's log is frozen unless this is `Idle`.
#[derive(Clone, Copy, Debug)]
enum Install {
    Idle,
    /// Chunks are being written next to the current state, which stays readable.
    Receiving(Sender),
    /// The store is switching to the snapshot, so nothing may be written to the shard.
    Replacing(Sender),
}

#[derive(Clone, Copy, Debug)]
struct Sender {
    id: ReplicaId,
    /// True if another replica has become the leader, so this sender will not finish the snapshot.
    is_deposed: bool,
}

impl ReplicaLifecycle {
    /// The state of a replica that was just opened, with the mark that its store holds.
    pub(super) fn new(mark: Option<SuspectMark>) -> Self {
        Self {
            phase: Phase::Active,
            install: Install::Idle,
            has_only_log: false,
            is_held: false,
            suspect: SuspectState::new(mark),
        }
    }

    /// Whether Raft messages may be passed to the replica.
    pub fn may_step(&self) -> bool {
        matches!(self.phase, Phase::Active) && !self.is_held
    }

    /// Whether the replica's Raft output may be written to the log and sent.
    pub fn may_emit(&self) -> bool {
        !self.is_replacing_state() && !self.is_removing() && !self.is_held
    }

    /// Whether committed entries may be applied.
    pub(crate) fn may_apply(&self) -> bool {
        self.may_step() && self.has_valid_state()
    }

    /// Whether reads may be answered from the applied state. A state that cannot advance is not served.
    pub fn may_serve(&self) -> bool {
        self.may_apply()
    }

    /// Whether pinned views may be read. They need no advancing state, so they outlast the replica's removal.
    pub(crate) fn may_serve_views(&self) -> bool {
        !self.is_stopped() && self.has_valid_state()
    }

    /// Whether a checkpoint may be written. What a stopped replica has applied is still correct.
    pub(crate) fn may_checkpoint(&self) -> bool {
        !self.is_replacing_state() && !self.has_only_log && !self.is_held
    }

    /// Whether the store holds the state at the replica's applied index: it is neither corrupt nor being replaced.
    pub(crate) fn has_valid_state(&self) -> bool {
        !self.is_replacing_state() && !self.lacks_state()
    }

    /// Whether the state is corrupt or missing as a whole.
    pub fn lacks_state(&self) -> bool {
        self.has_only_log || self.is_quarantined()
    }

    /// Whether a repair task may work on the replica.
    pub(crate) fn may_repair(&self) -> bool {
        self.may_step() && !self.is_replacing_state() && !self.is_quarantined()
    }

    /// Why the replica has stopped permanently, if it has.
    pub fn stop_reason(&self) -> Option<&str> {
        match &self.phase {
            Phase::Active => None,
            Phase::Stopped { reason } => Some(reason),
            Phase::Removing { stop_reason } => stop_reason.as_deref(),
        }
    }

    /// The error for every request, if the replica has stopped or has only its log.
    #[inline]
    pub(super) fn stopped_failure(&self) -> Option<Failure> {
        self.stop_reason()
            .or(self.has_only_log.then_some("this replica is being repaired"))
            .map(Failure::unavailable)
    }

    pub fn is_stopped(&self) -> bool {
        self.stop_reason().is_some()
    }

    pub fn is_removing(&self) -> bool {
        matches!(self.phase, Phase::Removing { .. })
    }

    /// Why the replica is suspect, if it is.
    pub fn suspect_mark(&self) -> Option<&SuspectMark> {
        self.suspect.mark()
    }

    pub fn is_suspect(&self) -> bool {
        self.suspect_mark().is_some()
    }

    /// Whether the replica has been suspect at any time since it was opened. If so, data lost before it was opened is
    /// already being repaired.
    pub(crate) fn has_been_suspect(&self) -> bool {
        self.suspect.has_been_suspect()
    }

    /// Whether the state is corrupt, and must be replaced by a snapshot.
    pub(crate) fn is_quarantined(&self) -> bool {
        self.suspect_mark().is_some_and(SuspectMark::is_quarantined)
    }

    /// Whether the replica is suspect only for as long as a read keeps failing.
    pub(crate) fn has_provisional_mark(&self) -> bool {
        self.suspect_mark().is_some_and(SuspectMark::is_provisional)
    }

    /// Whether a new snapshot may be received. A suspect mark must be durable first, or a crash could lose it.
    pub(super) fn may_install(&self) -> bool {
        !self.is_removing() && !self.is_held && !self.is_installing() && self.suspect.is_mark_durable()
    }

    /// Whether the state may be discarded. No other task may be about to replace it, or to store a suspect mark.
    pub(crate) fn may_discard(&self) -> bool {
        self.may_apply() && !self.is_installing() && !self.suspect.is_saving()
    }

    pub(super) fn is_installing(&self) -> bool {
        self.sender().is_some()
    }

    pub(crate) fn is_replacing_state(&self) -> bool {
        matches!(self.install, Install::Replacing(_))
    }

    /// The sender of the snapshot that is being installed.
    pub fn snapshot_sender(&self) -> Option<ReplicaId> {
        self.sender().map(|sender| sender.id)
    }

    /// Whether a snapshot is being installed whose sender has been replaced as the leader.
    pub fn is_install_superseded(&self) -> bool {
        self.sender().is_some_and(|sender| sender.is_deposed)
    }

    fn sender(&self) -> Option<Sender> {
        match self.install {
            Install::Idle => None,
            Install::Receiving(sender) | Install::Replacing(sender) => Some(sender),
        }
    }

    pub(super) fn stop(&mut self, reason: String) {
        self.phase = match self.phase {
            Phase::Active | Phase::Stopped { .. } => Phase::Stopped { reason },
            Phase::Removing { .. } => Phase::Removing { stop_reason: Some(reason) },
        };
    }

    /// Takes the replica out of service permanently, so that its data can be deleted.
    pub(crate) fn begin_removal(&mut self) {
        self.phase = Phase::Removing { stop_reason: self.stop_reason().map(str::to_owned) };
    }

    pub(super) fn begin_install(&mut self, from: ReplicaId) {
        assert!(!self.is_installing(), "a replica installs one snapshot at a time");
        self.install = Install::Receiving(Sender { id: from, is_deposed: false });
    }

    pub(super) fn begin_replacing_state(&mut self) {
        self.install = Install::Replacing(self.sender().expect("a snapshot is being received"));
    }

    pub(super) fn end_install(&mut self) {
        self.install = Install::Idle;
    }

    pub(super) fn on_leader_known(&mut self, leader: Option<ReplicaId>) {
        match &mut self.install {
            Install::Idle => {}
            Install::Receiving(sender) | Install::Replacing(sender) => {
                // The sender counts as deposed only once another leader is known. Without a known leader, it might just
                // have been silent briefly.
                sender.is_deposed = leader.is_some_and(|leader| leader != sender.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_raft::Suspicion;

    use super::*;

    const LEADER: ReplicaId = ReplicaId(1);

    fn allowed(lifecycle: &ReplicaLifecycle) -> Vec<&'static str> {
        let answers = [
            ("step", lifecycle.may_step()),
            ("emit", lifecycle.may_emit()),
            ("apply", lifecycle.may_apply()),
            ("serve", lifecycle.may_serve()),
            ("checkpoint", lifecycle.may_checkpoint()),
        ];
        answers.into_iter().filter(|(_, may)| *may).map(|(action, _)| action).collect()
    }

    fn receiving() -> ReplicaLifecycle {
        let mut lifecycle = ReplicaLifecycle::new(None);
        lifecycle.begin_install(LEADER);
        lifecycle
    }

    #[test]
    fn replica_keeps_working_while_it_receives_a_snapshot() {
        assert_eq!(allowed(&receiving()), ["step", "emit", "apply", "serve", "checkpoint"]);
        assert!(!receiving().may_install(), "one snapshot at a time");
    }

    #[test]
    fn replacing_the_state_blocks_all_access_to_the_store() {
        let mut lifecycle = receiving();
        lifecycle.begin_replacing_state();
        assert_eq!(allowed(&lifecycle), ["step"]);
        lifecycle.end_install();
        assert_eq!(allowed(&lifecycle), allowed(&ReplicaLifecycle::new(None)));
    }

    #[test]
    fn quarantined_replica_neither_applies_nor_serves() {
        let lifecycle = ReplicaLifecycle::new(Some(SuspectMark::restored("bad block", true)));
        assert_eq!(allowed(&lifecycle), ["step", "emit", "checkpoint"]);
        assert!(lifecycle.may_install());
    }

    #[test]
    fn snapshot_waits_until_the_suspect_mark_is_durable() {
        let mut lifecycle = ReplicaLifecycle::new(None);
        lifecycle.suspect.set(SuspectMark::new(Suspicion::NeedsSnapshot, "bad block"));
        assert!(!lifecycle.may_install());
    }

    #[test]
    fn stopped_replica_only_emits_and_checkpoints() {
        let mut lifecycle = ReplicaLifecycle::new(None);
        lifecycle.stop("unknown command".to_owned());
        assert_eq!(allowed(&lifecycle), ["emit", "checkpoint"]);
    }

    #[test]
    fn removal_keeps_the_stop_reason() {
        let mut lifecycle = ReplicaLifecycle::new(None);
        lifecycle.stop("unknown command".to_owned());
        lifecycle.begin_removal();
        assert_eq!(lifecycle.stop_reason(), Some("unknown command"));
    }

    #[test]
    fn stopping_does_not_cancel_a_removal() {
        let mut lifecycle = ReplicaLifecycle::new(None);
        lifecycle.begin_removal();
        lifecycle.stop("the node was removed".to_owned());
        assert_eq!(allowed(&lifecycle), ["checkpoint"]);
        assert!(lifecycle.is_removing() && !lifecycle.may_install());
    }

    #[test]
    fn snapshot_install_is_superseded_only_if_another_replica_becomes_leader() {
        let mut lifecycle = receiving();
        let superseded = [None, Some(ReplicaId(2)), Some(LEADER)].map(|leader| {
            lifecycle.on_leader_known(leader);
            lifecycle.is_install_superseded()
        });
        assert_eq!(superseded, [false, true, false]);
    }
}
