//! [`Raft`]: the functions that the driver calls, and their dispatch to the current role.

use std::collections::BTreeMap;

use crate::config::{Config, ConfigError, Restored, Timing};
use crate::configuration::Configuration;
use crate::follower::Append;
use crate::leader::{Leader, Quiescence, Standing};
use crate::log::{Log, LogStart};
use crate::membership::{Membership, Memberships};
use crate::message::{Body, Message};
use crate::ready::{CampaignError, ProposeError, ReadError, Ready, SnapshotMeta, TransferError};
use crate::shared_state::Core;
use crate::status::{RoleKind, Status};
use crate::suspect::Suspicion;
use crate::types::{
    Entry, HardState, Index, Payload, Position, ReadToken, ReadyNumber, ReplicaId, Round, Term, Time,
};

/// One replica of one group. The crate's front page explains the protocol and the contract.
pub struct Raft<P> {
    pub(crate) core: Core<P>,
    pub(crate) role: Role,
    /// The last term in which this replica was leader.
    pub(crate) led_term: Term,
}

pub(crate) enum Role {
    Follower(Follower),
    Candidate(Candidate),
    /// The leader's state is boxed, because a node has many replicas and most of them are followers.
    Leader(Box<Leader>),
}

pub(crate) struct Follower {
    pub(crate) leader: Option<ReplicaId>,
    pub(crate) election_due: Time,
    /// The group is quiesced: no election timer runs.
    pub(crate) quiesced: bool,
}

pub(crate) struct Candidate {
    pub(crate) votes: BTreeMap<ReplicaId, bool>,
    pub(crate) election_due: Time,
    /// True in an election, and false in a pre-vote.
    pub(crate) is_real: bool,
}

impl<P: Payload> Raft<P> {
    /// Creates a replica from its settings and its restored state. The commit index starts at the highest index that is
    /// provably committed (recorded, applied, or removed from the log), but never after the last entry.
    pub fn new(config: Config, restored: Restored, now: Time) -> Result<Self, ConfigError> {
        config.validate()?;
        restored.validate()?;
        let mut hard_state = restored.hard_state;
        let mut commit = hard_state.commit.max(restored.applied).min(restored.last);
        if restored.suspect.is_some() {
            // The recorded commit index is not reliable: if a truncation was lost, it may cover an old leader's
            // entries.
            commit = restored.applied;
        }
        hard_state.commit = hard_state.commit.min(commit);
        if restored.log_start.term > hard_state.term {
            // A snapshot may have a newer term than the hard state. This replica cannot have voted in that term.
            hard_state = HardState { term: restored.log_start.term, vote: None, commit: hard_state.commit };
        }
        let log = Log::new(LogStart {
            start: restored.log_start,
            runs: restored.terms,
            last: restored.last,
            commit,
            applied: restored.applied,
            applied_bytes_max: config.applied_cache_bytes_max,
            window_bytes_max: config.entry_cache_bytes_max,
        });
        let memberships = Memberships::new(restored.membership, restored.memberships_after_applied);
        let mut core = Core::new(config, memberships, log, hard_state, now);
        if let Some(suspicion) = restored.suspect {
            if core.log.last_term() > core.term() {
                core.set_term(core.log.last_term());
            }
            core.suspect(suspicion);
        }
        let sole = core.configuration().is_sole_voter(core.id());
        if let Some(promised) = restored.promised_before.filter(|_| !sole) {
            core.votes_refused_until = now.after(core.config.election_timeout_max().max(promised));
        }
        let election_due = if sole || core.suspect.is_some() {
            // The timer is due immediately, so that a sole voter campaigns and a suspect announces itself.
            now
        } else if restored.promised_before.is_some() {
            core.soon_after(core.votes_refused_until)
        } else {
            core.next_election()
        };
        let role = Role::Follower(Follower { leader: None, election_due, quiesced: false });
        Ok(Raft { core, role, led_term: Term(0) })
    }

    /// Changes the timing. Promises made under the old timing still hold.
    ///
    /// # Errors
    /// If the new timing is invalid; nothing changes then.
    pub fn set_timing(&mut self, now: Time, timing: Timing) -> Result<(), ConfigError> {
        let config = self.core.config.clone().with_timing(timing);
        config.validate()?;
        self.core.set_now(now);
        if let Some(last_seen_at) = self.core.last_seen_at {
            let promised_until = last_seen_at.after(self.core.config.election_timeout);
            self.core.votes_refused_until = self.core.votes_refused_until.max(promised_until);
        }
        let before = std::mem::replace(&mut self.core.config, config);
        if before.election_timeout == timing.election_timeout
            && before.heartbeat_interval == timing.heartbeat_interval
        {
            return Ok(());
        }
        match &mut self.role {
            Role::Leader(leader) => leader.timing_changed(&self.core),
            Role::Follower(Follower { election_due, .. })
            | Role::Candidate(Candidate { election_due, .. }) => {
                *election_due = self.core.next_election().min(*election_due);
            }
        }
        Ok(())
    }

    /// Runs the timers that are due by `now`. It may be called at any time, but has nothing to do before
    /// [`Raft::next_tick`].
    pub fn tick(&mut self, now: Time) {
        self.core.set_now(now);
        let (due, paused) = (self.next_tick(), self.core.config.election_timeout);
        if self.core.now < due {
            return;
        }
        match &mut self.role {
            Role::Leader(leader) => {
                let standing = leader.tick(&mut self.core);
                self.keep_or_step_down(standing);
            }
            // The process was paused, so messages from the leader may still be queued. Do not campaign yet.
            Role::Follower(follower) if follower.leader.is_some() && self.core.now.since(due) > paused => {
                follower.election_due = self.core.next_election();
            }
            Role::Follower(_) | Role::Candidate(_) => self.election_due(),
        }
    }

    /// When [`Raft::tick`] next has something to do; [`Time::NEVER`] in a quiesced group.
    pub fn next_tick(&self) -> Time {
        match &self.role {
            Role::Follower(follower) if follower.quiesced => Time::NEVER,
            Role::Follower(_) if !self.core.has_election_timer() => Time::NEVER,
            Role::Follower(follower) => follower.election_due,
            Role::Candidate(candidate) => candidate.election_due,
            Role::Leader(leader) => leader.next_tick(),
        }
    }

    /// Handles a message. Malformed messages and messages addressed to another replica are ignored. So is a message
    /// from a non-member, if its kind is reserved for members.
    pub fn step(&mut self, now: Time, message: Message<P>) {
        self.core.set_now(now);
        if message.to != self.core.id() || message.from == self.core.id() || message.term > Term::MAX {
            return;
        }
        if self.check_term(&message) {
            self.dispatch(message);
        }
    }

    /// Adopts the message's term if it is higher, and answers the sender if it is lower. Returns false if the message
    /// needs no further handling.
    fn check_term(&mut self, message: &Message<P>) -> bool {
        let (from, term) = (message.from, message.term);
        match &message.body {
            Body::PreVote { .. } => return true,
            // A granted pre-vote carries the term in which this replica would campaign.
            Body::PreVoteReply { granted: true } => return term == self.core.term().next(),
            // Promises also apply in the current term, which this replica may have entered through another message.
            Body::Vote { transfer, .. } if term >= self.core.term() && self.ignores_vote(from, *transfer) => {
                return false;
            }
            // The sender may be a leader or candidate under a configuration that this replica does not have yet.
            Body::Vote { .. } | Body::Append { .. } | Body::Heartbeat { .. } | Body::Quiesce { .. } => {}
            // A removed replica must not raise the term.
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::TimeoutNow
            | Body::QuiesceReply { .. }
            | Body::Wake => {
                if term > self.core.term() && !self.core.may_belong(from) {
                    return false;
                }
            }
        }
        if term > self.core.term() {
            self.enter_term(term);
        } else if term < self.core.term() {
            self.reject_stale_term(from, &message.body);
            return false;
        }
        true
    }

    /// Reports the current term to a stale leader or candidate. It might never learn the term otherwise, because
    /// pre-votes do not change terms.
    fn reject_stale_term(&mut self, from: ReplicaId, body: &Body<P>) {
        match body {
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Quiesce { .. } => {
                self.core.send(from, Body::HeartbeatReply { round: Round(0) });
            }
            Body::Vote { .. } => self.core.send(from, Body::VoteReply { granted: false }),
            // The sender is probably a suspect that has lost its term.
            Body::Wake => {
                if let Role::Leader(leader) = &mut self.role
                    && self.core.may_belong(from)
                {
                    leader.wake(&mut self.core);
                }
            }
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::TimeoutNow
            | Body::QuiesceReply { .. } => {}
        }
    }

    fn dispatch(&mut self, message: Message<P>) {
        let Message { from, term, body, marks, .. } = message;
        let core = &mut self.core;
        match (body, &mut self.role) {
            (Body::PreVote { last_index: index, last_term }, _) => {
                self.pre_vote(from, term, Position { index, term: last_term }, &marks);
            }
            (Body::PreVoteReply { granted }, _) => self.vote_reply(from, granted, false, marks.boot_id),
            (Body::Vote { last_index: index, last_term, .. }, _) => {
                self.vote(from, Position { index, term: last_term }, marks.boot_id);
            }
            (Body::VoteReply { granted }, _) => self.vote_reply(from, granted, true, marks.boot_id),
            (Body::Append { previous_index: index, previous_term, commit, entries, round }, _) => {
                let previous = Position { index, term: previous_term };
                self.append(from, Append { previous, commit, entries, round }, &marks);
            }
            (Body::AppendReply { round, result }, Role::Leader(leader)) => {
                if leader.receive_marks(core, from, &marks, round) {
                    let standing = leader.append_reply(core, from, round, result);
                    self.keep_or_step_down(standing);
                }
            }
            (Body::Heartbeat { commit, round }, _) => self.heartbeat(from, commit, round, &marks),
            (Body::HeartbeatReply { round }, Role::Leader(leader)) => {
                if leader.receive_marks(core, from, &marks, round) {
                    leader.heartbeat_reply(core, from, round);
                }
            }
            (Body::TimeoutNow, _) => self.timeout_now(from),
            (Body::Quiesce { last_index: index, last_term }, _) => {
                self.quiesce(from, Position { index, term: last_term }, &marks);
            }
            (Body::QuiesceReply { agreed }, Role::Leader(leader)) => {
                if leader.receive_marks(core, from, &marks, Round(0)) {
                    leader.quiesce_reply(core, from, agreed);
                }
            }
            (Body::Wake, _) if !core.may_belong(from) => {}
            (Body::Wake, Role::Leader(leader)) => leader.wake(core),
            (Body::Wake, Role::Follower(_)) => {
                self.wake_follower();
            }
            // Stale responses: this replica is no longer the leader.
            (Body::AppendReply { .. } | Body::HeartbeatReply { .. } | Body::QuiesceReply { .. }, _) => {}
            (Body::Wake, Role::Candidate(_)) => {}
        }
    }

    fn keep_or_step_down(&mut self, standing: Standing) {
        match standing {
            Standing::Leads => {}
            Standing::StepsDown => self.become_follower(None),
        }
    }

    /// The bytes of the entries that this replica has proposed as the leader, and that are not committed yet.
    pub fn pending_bytes(&self) -> usize {
        if let Role::Leader(leader) = &self.role { leader.pending_bytes } else { 0 }
    }

    /// Appends a command if this replica is the leader, and returns the term and index of its entry. The entry is not
    /// durable yet. The command takes effect if and only if the entry that is applied at that index has that term.
    pub fn propose(&mut self, now: Time, payload: P) -> Result<(Term, Index), ProposeError> {
        self.core.set_now(now);
        let leader = self.leader();
        match &mut self.role {
            Role::Leader(leading) => leading.propose(&mut self.core, payload),
            Role::Follower(_) | Role::Candidate(_) => Err(ProposeError::NotLeader { leader }),
        }
    }

    /// Replaces the payload of this leader's last proposal by what `change` returns, if no [`Ready`] has had that entry
    /// yet and a proposal would be accepted. Returns whether it did. Nothing outside has seen the earlier payload.
    pub fn amend(&mut self, (term, index): (Term, Index), change: impl FnOnce(&P) -> Option<P>) -> bool {
        match &mut self.role {
            Role::Leader(leader) if term == self.core.term() => leader.amend(&mut self.core, index, change),
            Role::Leader(_) | Role::Follower(_) | Role::Candidate(_) => false,
        }
    }

    /// Makes a leader hold back its appends, so that the entries proposed so far share one with later entries. The hold
    /// ends with [`Raft::release_appends`], a new or amended entry, a leadership transfer or the next heartbeat. To the
    /// other members, it looks like a delay in the network.
    pub fn hold_appends(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.held_at = Some(self.core.log.last());
        }
    }

    /// Whether [`Raft::hold_appends`] is still in effect.
    pub fn holds_appends(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.holds_appends(&self.core))
    }

    /// Ends a hold, so that the next Ready has the appends.
    pub fn release_appends(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.held_at = None;
        }
    }

    /// Requests a linearizable read. The outcome appears in [`Ready::reads`]: immediately under a lease, otherwise
    /// after a quorum has acknowledged a round that started after this call. The lease is checked against `now`, which
    /// must be current.
    pub fn read(&mut self, now: Time, token: ReadToken) -> Result<(), ReadError> {
        self.core.set_now(now);
        let leader = self.leader();
        match &mut self.role {
            Role::Leader(leading) => leading.read(&mut self.core, token),
            Role::Follower(_) | Role::Candidate(_) => Err(ReadError::NotLeader { leader }),
        }
    }

    /// A fast path for [`Raft::read`]: if this replica is an active leader with a lease, the read is linearizable once
    /// the state machine has applied the returned index. On `None`, use [`Raft::read`]. `now` must be current.
    pub fn read_by_lease(&mut self, now: Time) -> Option<Index> {
        self.core.set_now(now);
        match &mut self.role {
            Role::Leader(leader) => leader.read_by_lease(&self.core),
            Role::Follower(_) | Role::Candidate(_) => None,
        }
    }

    /// Transfers leadership to `to` once that replica has the whole log. Meanwhile proposals are rejected, and there is
    /// no lease. The transfer is aborted after an election timeout; [`Ready::changes`] shows whether it succeeded.
    pub fn transfer_leadership(&mut self, now: Time, to: ReplicaId) -> Result<(), TransferError> {
        self.core.set_now(now);
        let leader = self.leader();
        let Role::Leader(leading) = &mut self.role else { return Err(TransferError::NotLeader { leader }) };
        // A voter that is being removed or demoted cannot become the leader.
        if to == self.core.id() || !self.core.configuration().voters.contains(&to) {
            return Err(TransferError::NotAnotherVoter);
        }
        if leading.is_suspect(to) {
            return Err(TransferError::Suspect);
        }
        if leading.transfer.is_some() {
            return Err(TransferError::InProgress);
        }
        let standing = leading.transfer(&mut self.core, to);
        self.keep_or_step_down(standing);
        Ok(())
    }

    /// Starts an election now, at an operator's request. Fails if a leader's lease may still rely on this replica's
    /// promise.
    pub fn campaign(&mut self, now: Time) -> Result<(), CampaignError> {
        self.core.set_now(now);
        if matches!(self.role, Role::Leader(_)) {
            return Err(CampaignError::AlreadyLeader);
        }
        if !self.core.may_lead() {
            return Err(CampaignError::NotVoter);
        }
        if !self.core.is_trusted() {
            return Err(CampaignError::Suspect);
        }
        if self.core.is_promised() {
            return Err(CampaignError::Promised);
        }
        self.election_due();
        Ok(())
    }

    /// Steps down immediately, if this replica is the leader.
    pub fn step_down(&mut self, now: Time) {
        self.core.set_now(now);
        if matches!(self.role, Role::Leader(_)) {
            self.become_follower(None);
        }
    }

    /// Asks the best follower to campaign, and steps down without waiting for it to catch up. Unlike a transfer, this
    /// may discard uncommitted entries, but it also works if this replica can barely send.
    pub fn abdicate(&mut self, now: Time) {
        if let Role::Leader(leader) = &mut self.role {
            leader.hand_over(&mut self.core);
        }
        // The message leaves only with the next `Ready`, so the lease ends before the follower campaigns.
        self.step_down(now);
    }

    /// Reports that this replica's data is corrupt or lost. The replica does not count towards quorums until a leader
    /// has healed it ([`Change::Healed`](crate::Change::Healed)). If it leads, it asks its best follower to campaign
    /// and steps down. The driver must persist the suspicion before it starts to install a snapshot; see
    /// [`Restored::suspect`].
    pub fn become_suspect(&mut self, now: Time, suspicion: Suspicion) {
        self.core.set_now(now);
        self.core.suspect(suspicion);
        match &mut self.role {
            Role::Leader(leader) => {
                leader.hand_over(&mut self.core);
                self.become_follower(None);
            }
            Role::Candidate(_) => self.become_follower(None),
            Role::Follower(_) => {}
        }
        self.announce_suspicion();
    }

    /// The work that has accumulated since the last call, or `None`. Call this once per iteration of the driver's loop,
    /// so that all events of the iteration share one append per follower and one round of heartbeats.
    pub fn ready(&mut self) -> Option<Ready<P>> {
        if let Role::Leader(leader) = &mut self.role {
            let standing = leader.advance_configuration(&mut self.core);
            leader.flush(&mut self.core);
            self.keep_or_step_down(standing);
        }
        self.core.take_ready()
    }

    /// Reports that the records of this Ready, and of all earlier ones, are durable.
    pub fn durable(&mut self, now: Time, ready: ReadyNumber) {
        self.core.set_now(now);
        self.core.set_durable(ready);
        match &mut self.role {
            Role::Follower(_) => self.try_to_heal(),
            Role::Candidate(_) => self.count_votes(),
            Role::Leader(leader) => leader.try_commit(&mut self.core),
        }
    }

    /// Returns the index of the last entry that is durable on this replica.
    pub fn durable_through(&self) -> Index {
        self.core.log.durable()
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.core.term()
    }

    /// The index of the last entry in the log.
    pub fn last_index(&self) -> Index {
        self.core.log.last()
    }

    /// Reports that the state machine has applied everything up to `index`, which is at most [`Ready::apply_through`].
    pub fn applied(&mut self, index: Index) {
        self.core.set_applied(index);
    }

    /// Completes a [`LogLoad`](crate::LogLoad) with the entries read from disk. Stale results are ignored.
    pub fn log_loaded(&mut self, now: Time, to: ReplicaId, entries: Vec<Entry<P>>) {
        self.core.set_now(now);
        if let Role::Leader(leader) = &mut self.role {
            leader.log_loaded(&mut self.core, to, Some(entries));
        }
    }

    /// Reports a failed [`LogLoad`](crate::LogLoad). The leader retries after the follower's next response.
    pub fn log_load_failed(&mut self, now: Time, to: ReplicaId) {
        self.core.set_now(now);
        if let Role::Leader(leader) = &mut self.role {
            leader.log_loaded(&mut self.core, to, None);
        }
    }

    /// Reports that the follower `to` has durably installed a snapshot up to `index`.
    pub fn snapshot_sent(&mut self, now: Time, to: ReplicaId, index: Index) {
        self.core.set_now(now);
        if let Role::Leader(leader) = &mut self.role {
            leader.snapshot_done(&self.core, to, Some(index.min(self.core.log.last())));
        }
    }

    /// Reports a failed snapshot transfer. The leader retries after the follower's next response.
    pub fn snapshot_failed(&mut self, now: Time, to: ReplicaId) {
        self.core.set_now(now);
        if let Role::Leader(leader) = &mut self.role {
            leader.snapshot_done(&self.core, to, None);
        }
    }

    /// Called on the receiver to decide whether to install a snapshot. Returns false if the snapshot is old, or if the
    /// log already has its last entry; everything up to that entry is then known to be committed. A suspect whose state
    /// is corrupt accepts any snapshot, even one older than its state, but its suspicion must be durable by then.
    ///
    /// If this returns true, the log is frozen until [`Raft::snapshot_installed`] or [`Raft::snapshot_abandoned`], so
    /// that the installation cannot drop newly appended entries. The driver must write the records of earlier Readies
    /// before the snapshot.
    pub fn snapshot_begin(&mut self, now: Time, meta: &SnapshotMeta) -> bool {
        self.core.set_now(now);
        let position = meta.position;
        let is_corrupt = self.core.needs_snapshot() || self.core.awaits(position);
        if self.core.installing.is_some() || (position.index <= self.core.log.commit() && !is_corrupt) {
            return false;
        }
        let leads = matches!(self.role, Role::Leader(_));
        if self.core.log.contains(position) && !is_corrupt {
            if !leads {
                self.core.log.set_commit(position.index);
            }
            return false;
        }
        if leads {
            return false;
        }
        if position.term > self.core.term() {
            self.enter_term(position.term);
        } else if matches!(self.role, Role::Candidate(_)) {
            // Stop campaigning, because the vote requests describe the log and the configuration that the snapshot
            // replaces.
            self.become_follower(None);
        }
        self.core.installing = Some(position);
        true
    }

    /// Reports on the receiver that the snapshot is durable, and that the log after it is empty.
    pub fn snapshot_installed(&mut self, now: Time, meta: SnapshotMeta) {
        self.core.set_now(now);
        assert_eq!(
            self.core.installing.take(),
            Some(meta.position),
            "a snapshot is begun before it is installed"
        );
        self.core.reset(meta.position, meta.membership);
    }

    /// Reports on the receiver that the snapshot will not be installed, and that nothing on disk has changed.
    pub fn snapshot_abandoned(&mut self, now: Time) {
        self.core.set_now(now);
        self.core.installing = None;
    }

    /// Reports that the entries before `first` were removed, because a durable checkpoint covers them.
    pub fn log_truncated_before(&mut self, first: Index) {
        self.core.log.truncate_before(first);
    }

    /// Reports that the connection to `peer` broke or cannot be established, so messages in flight may be lost.
    pub fn peer_unreachable(&mut self, now: Time, peer: ReplicaId) {
        self.core.set_now(now);
        if let Role::Leader(leader) = &mut self.role {
            leader.peer_unreachable(peer);
        }
    }

    /// Wakes a quiesced group. A leader resumes its heartbeats, and a follower asks the leader to resume them.
    pub fn wake(&mut self, now: Time) {
        self.core.set_now(now);
        if let Role::Leader(leader) = &mut self.role {
            leader.wake(&mut self.core);
        } else if let Some(leader) = self.wake_follower() {
            self.core.send(leader, Body::Wake);
        }
    }

    /// Reports that the core of `peer` has died or restarted. If `peer` led this group while it was quiesced, the
    /// election timer starts. Otherwise nothing changes.
    pub fn peer_core_died(&mut self, now: Time, peer: ReplicaId) {
        self.core.set_now(now);
        if self.leader() == Some(peer) {
            self.wake_follower();
        }
    }

    /// The leader as far as this replica knows, which may be itself.
    pub fn leader(&self) -> Option<ReplicaId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.core.id()),
        }
    }

    /// A copy of this replica's state.
    pub fn status(&self) -> Status {
        let core = &self.core;
        let (role, quiesced) = match &self.role {
            Role::Follower(follower) => (RoleKind::Follower, follower.quiesced),
            Role::Candidate(candidate) if candidate.is_real => (RoleKind::Candidate, false),
            Role::Candidate(_) => (RoleKind::PreCandidate, false),
            Role::Leader(leader) => (RoleKind::Leader, matches!(leader.quiescence, Quiescence::Quiesced)),
        };
        let leader = match &self.role {
            Role::Leader(leader) => Some(leader),
            Role::Follower(_) | Role::Candidate(_) => None,
        };
        Status {
            id: core.id(),
            role,
            term: core.term(),
            vote: core.vote(),
            leader: self.leader(),
            first: core.log.start().index.next(),
            last: core.log.last(),
            last_term: core.log.last_term(),
            durable: core.log.durable(),
            commit: core.log.commit(),
            applied: core.log.applied(),
            quiesced,
            lease_until: leader.and_then(|leader| leader.lease_until(core)),
            transferring_to: leader.and_then(|leader| leader.transfer.as_ref()).map(|transfer| transfer.to),
            configuration_set_by: core.membership().set_by,
            suspect: core.suspect_status(),
            followers: leader.map_or(Vec::new(), |leader| leader.follower_statuses(core)),
        }
    }

    /// The members according to the newest configuration in the log, committed or not.
    pub fn configuration(&self) -> &Configuration {
        self.core.configuration()
    }

    /// Returns the configuration in effect, and the position of the entry that set it. A configuration change must pass
    /// that position.
    pub fn membership(&self) -> &Membership {
        self.core.membership()
    }

    /// The membership as of the last entry reported to [`Raft::applied`]. It is committed, and belongs in a
    /// checkpoint taken at that entry.
    pub fn applied_membership(&self) -> &Membership {
        self.core.membership_as_of(self.core.log.applied())
    }

    /// The membership as of the entry at `index`; `None` if that is before the last applied entry or after the end of
    /// the log.
    pub fn membership_as_of(&self, index: Index) -> Option<&Membership> {
        let known = self.core.log.applied() <= index && index <= self.core.log.last();
        known.then(|| self.core.membership_as_of(index))
    }

    /// The term of the entry at `index`, if the log has it.
    pub fn term_of(&self, index: Index) -> Option<Term> {
        self.core.log.term_of(index)
    }

    /// Returns the entries from `from` to `through` that are in memory. It is empty if `from` itself must be read from
    /// disk.
    pub fn entries(&self, from: Index, through: Index) -> impl Iterator<Item = &Entry<P>> {
        self.core.log.from(from).take_while(move |entry| entry.index <= through)
    }
}
