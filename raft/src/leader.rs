//! The leader: tracks and replicates to the other members, advances the commit index, and confirms reads.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use crate::message::{AppendResult, Body};
use crate::progress::Progress;
use crate::ready::{LogLoad, ProposeError, ReadError, ReadOutcome};
use crate::rounds::{Reads, Rounds};
use crate::shared_state::Core;
use crate::status::{FollowerStatus, ReplicationMode};
use crate::types::{Entry, EntryKind, Index, Payload, ReadToken, ReplicaId, Round, Term, Time};
use crate::window::QuorumLatency;

mod quiescence;

/// Maximum bytes of entries in a probe, the append that finds where two logs match.
const PROBE_BYTES_MAX: usize = 4 << 10;

/// A leadership transfer in progress.
pub(crate) struct Transfer {
    pub(crate) to: ReplicaId,
    pub(crate) deadline: Time,
    /// `TimeoutNow` has been sent to the target.
    pub(crate) timeout_now_sent: bool,
}

/// The leader's progress towards quiescing the group.
pub(crate) enum Quiescence {
    /// The group is active.
    Awake,
    /// The leader has asked all members to quiesce, and those in `agreed` have agreed.
    Requested { agreed: BTreeSet<ReplicaId>, since: Time },
    /// All have agreed: there are no heartbeats and no lease.
    Quiesced,
}

/// Whether a leader keeps its role or must step down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Standing {
    Leads,
    StepsDown,
}

pub(crate) struct Leader {
    /// The replication progress of each of the other members. A removed member stays here for a short time.
    pub(crate) progress: BTreeMap<ReplicaId, Progress>,
    /// The first entry of this leader's term. Earlier entries are never committed by counting replicas, and no read is
    /// served until this entry is committed.
    term_start: Index,
    pub(crate) rounds: Rounds,
    reads: Reads,
    /// Index and cost of each of this leader's own entries that are not committed yet.
    pending: VecDeque<(Index, usize)>,
    pub(crate) pending_bytes: usize,
    /// No appends are sent while this is the last index of the log; see [`crate::Raft::hold_appends`].
    pub(crate) held_at: Option<Index>,
    pub(crate) transfer: Option<Transfer>,
    /// True if `TimeoutNow` was sent in this term. That message may arrive at any time, and the resulting election
    /// overrides the voters' promises. So the leader has no lease for the rest of the term.
    lease_forfeited: bool,
    /// This leader is being removed or demoted, and has already tried to transfer leadership.
    pub(crate) tried_transfer: bool,
    pub(crate) quiescence: Quiescence,
    idle_since: Time,
    quorum_latency: QuorumLatency,
    heartbeat_due: Time,
}

impl Leader {
    /// Creates the leader's state, and appends the first entry of its term.
    pub(crate) fn new<P: Payload>(core: &mut Core<P>) -> Self {
        let next = core.log.last().next();
        let mut leader = Leader {
            progress: BTreeMap::new(),
            term_start: next,
            rounds: Rounds::new(),
            reads: Reads::new(),
            pending: VecDeque::new(),
            pending_bytes: 0,
            held_at: None,
            transfer: None,
            lease_forfeited: false,
            tried_transfer: false,
            quiescence: Quiescence::Awake,
            idle_since: core.now,
            quorum_latency: QuorumLatency::default(),
            heartbeat_due: core.now.after(core.config.heartbeat_interval),
        };
        leader.track_members(core, next);
        leader.rounds.start(core.now);
        leader.append(core, EntryKind::TermStart, P::default());
        leader
    }

    pub(crate) fn append<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        kind: EntryKind,
        payload: P,
    ) -> (Term, Index) {
        let (term, index) = (core.term(), core.log.last().next());
        let entry = Entry { term, index, kind, payload };
        self.pending_bytes += entry.cost();
        self.pending.push_back((index, entry.cost()));
        core.append(entry);
        self.idle_since = core.now;
        (term, index)
    }

    pub(crate) fn propose<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        payload: P,
    ) -> Result<(Term, Index), ProposeError> {
        if self.transfer.is_some() {
            return Err(ProposeError::Transferring);
        }
        let too_many = self.pending.len() >= core.config.proposals_pending_max;
        let bytes = self.pending_bytes.saturating_add(payload.length());
        let too_large = !self.pending.is_empty() && bytes > core.config.proposals_pending_bytes_max;
        if too_many || too_large {
            return Err(ProposeError::TooMuchPending);
        }
        self.wake(core);
        Ok(self.append(core, EntryKind::Command, payload))
    }

    pub(crate) fn amend<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        index: Index,
        change: impl FnOnce(&P) -> Option<P>,
    ) -> bool {
        // Appends with entries are built only for a Ready, which also hands out the whole log.
        let is_open = |entry: &&Entry<P>| entry.index == index && entry.kind == EntryKind::Command;
        let entry = core.log.last_unhanded().filter(is_open).filter(|_| self.transfer.is_none());
        let Some((entry, payload)) = entry.and_then(|entry| Some((entry, change(&entry.payload)?))) else {
            return false;
        };
        let amended = Entry { term: entry.term, index, kind: entry.kind, payload };
        let pending_bytes = self.pending_bytes - entry.cost() + amended.cost();
        if pending_bytes > core.config.proposals_pending_bytes_max {
            return false;
        }
        let (pending, cost) = self.pending.back_mut().expect("an entry that is not written is not committed");
        assert_eq!(*pending, index, "the last entry is the last proposal");
        (*cost, self.pending_bytes) = (amended.cost(), pending_bytes);
        core.log.truncate(index.previous());
        core.log.append(amended);
        self.held_at = None;
        true
    }

    // ---- reads ---------------------------------------------------------------------------------------------

    pub(crate) fn read<P: Payload>(&mut self, core: &mut Core<P>, token: ReadToken) -> Result<(), ReadError> {
        if self.reads.count() >= core.config.reads_pending_max {
            return Err(ReadError::TooMuchPending);
        }
        self.wake(core);
        self.idle_since = core.now;
        let alone = core.configuration().is_sole_voter(core.id());
        let leased = self.lease_until(core).is_some_and(|until| core.now < until);
        if self.has_committed_in_term(core) && (alone || leased) {
            core.complete_read(ReadOutcome::Done { token, index: core.log.commit() });
        } else {
            self.reads.wait(token);
        }
        Ok(())
    }

    /// The index at which a lease read may be served; `None` if there is no lease, the group is quiescing, or no entry
    /// of this term is committed yet.
    pub(crate) fn read_by_lease<P: Payload>(&mut self, core: &Core<P>) -> Option<Index> {
        let is_awake = matches!(self.quiescence, Quiescence::Awake);
        // A sole voter needs no confirmation.
        let is_alone = core.configuration().is_sole_voter(core.id());
        let leased = is_alone || self.lease_until(core).is_some_and(|until| core.now < until);
        if !is_awake || !leased || !self.has_committed_in_term(core) {
            return None;
        }
        self.idle_since = core.now;
        Some(core.log.commit())
    }

    /// Whether an entry of this leader's term is committed. Until then, the leader does not know what its predecessors
    /// committed.
    pub(crate) fn has_committed_in_term<P: Payload>(&self, core: &Core<P>) -> bool {
        core.log.commit() >= self.term_start
    }

    pub(crate) fn lease_until<P: Payload>(&self, core: &Core<P>) -> Option<Time> {
        let lease = core.config.lease?;
        let is_quiesced = matches!(self.quiescence, Quiescence::Quiesced);
        if is_quiesced || self.lease_forfeited || self.transfer.is_some() {
            return None;
        }
        self.rounds.lease_until(self.confirmed_round(core), lease)
    }

    /// The newest round that a quorum has acknowledged.
    fn confirmed_round<P: Payload>(&self, core: &Core<P>) -> Round {
        let newest = self.rounds.newest();
        core.configuration().quorum_value(|id| {
            if id == core.id() {
                newest
            } else {
                self.progress.get(&id).map_or(Round(0), Progress::acknowledged_counted)
            }
        })
    }

    fn acknowledge_round<P: Payload>(&mut self, core: &mut Core<P>, from: ReplicaId, round: Round) {
        let newest = self.rounds.newest();
        let Some(progress) = self.progress.get_mut(&from) else { return };
        progress.last_seen_at = core.now;
        if round > progress.acknowledged && round <= newest {
            progress.acknowledged = round;
            self.confirm(core);
            self.confirm_heal_index(core);
        }
    }

    /// Completes the reads whose round a quorum has acknowledged.
    pub(crate) fn confirm<P: Payload>(&mut self, core: &mut Core<P>) {
        let confirmed = self.confirmed_round(core);
        self.rounds.forget_before(confirmed);
        for (token, index) in self.reads.confirmed(confirmed) {
            core.complete_read(ReadOutcome::Done { token, index });
        }
    }

    pub(crate) fn fail_reads<P: Payload>(&mut self, core: &mut Core<P>) {
        for token in self.reads.take_all() {
            core.complete_read(ReadOutcome::Failed { token });
        }
    }

    // ---- time ----------------------------------------------------------------------------------------------

    pub(crate) fn next_tick(&self) -> Time {
        match self.quiescence {
            Quiescence::Quiesced => Time::NEVER,
            Quiescence::Awake | Quiescence::Requested { .. } if self.progress.is_empty() => Time::NEVER,
            Quiescence::Awake | Quiescence::Requested { .. } => self.heartbeat_due,
        }
    }

    pub(crate) fn tick<P: Payload>(&mut self, core: &mut Core<P>) -> Standing {
        if core.now < self.next_tick() {
            return Standing::Leads;
        }
        if core.now.since(self.heartbeat_due) > core.config.election_timeout {
            self.woke_from_pause(core);
        }
        self.heartbeat_due = core.now.after(core.config.heartbeat_interval);
        self.held_at = None;
        self.update_members(core);
        if core.config.check_quorum && !self.has_recent_quorum(core) {
            return Standing::StepsDown;
        }
        if self.blocks_recovery(core) || self.check_transfer(core) == Standing::StepsDown {
            return Standing::StepsDown;
        }
        if self.may_quiesce(core) {
            self.request_quiescence(core);
        } else {
            if matches!(self.quiescence, Quiescence::Requested { .. }) {
                self.quiescence = Quiescence::Awake;
                self.idle_since = core.now;
            }
            self.beat(core, true);
        }
        Standing::Leads
    }

    /// Recovers from a process pause. The leader could not receive responses during the pause, so the followers get a
    /// new election timeout before check-quorum fails. The clock kept running, so the pause has not extended the lease.
    fn woke_from_pause<P: Payload>(&mut self, core: &mut Core<P>) {
        self.rounds.void();
        for progress in self.progress.values_mut() {
            progress.last_seen_at = core.now;
        }
    }

    /// Restarts the check-quorum period, because the followers were responding according to the old timing.
    pub(crate) fn timing_changed<P: Payload>(&mut self, core: &Core<P>) {
        self.heartbeat_due = self.heartbeat_due.min(core.now.after(core.config.heartbeat_interval));
        for progress in self.progress.values_mut() {
            progress.last_seen_at = core.now;
        }
    }

    fn has_recent_quorum<P: Payload>(&self, core: &Core<P>) -> bool {
        core.configuration().is_quorum(|id| self.is_responsive(core, id))
    }

    /// Whether `id` is this leader, or has responded within an election timeout.
    pub(crate) fn is_responsive<P: Payload>(&self, core: &Core<P>, id: ReplicaId) -> bool {
        id == core.id()
            || self
                .progress
                .get(&id)
                .is_some_and(|progress| core.now <= progress.last_seen_at.after(core.config.election_timeout))
    }

    /// Starts a heartbeat round. The heartbeats go to the voters, and also to the learners if `learners_too` is set.
    fn beat<P: Payload>(&mut self, core: &mut Core<P>, learners_too: bool) {
        let round = self.rounds.start(core.now);
        if self.has_committed_in_term(core) {
            self.reads.round_started(round, core.log.commit());
        }
        for (id, progress) in &self.progress {
            if learners_too || core.configuration().is_voter(*id) {
                let commit = core.log.commit().min(progress.matched);
                core.send(*id, Body::Heartbeat { commit, round });
            }
        }
        // A sole voter is its own quorum.
        self.confirm(core);
    }

    /// Queues the messages that are due before a Ready is built: a heartbeat round for new reads, and appends.
    pub(crate) fn flush<P: Payload>(&mut self, core: &mut Core<P>) {
        if self.reads.want_round() && self.has_committed_in_term(core) {
            self.beat(core, false);
        }
        if self.holds_appends(core) {
            return;
        }
        let mut after = Bound::Unbounded;
        while let Some(id) = self.next_due(core, after) {
            self.replicate(core, id);
            after = Bound::Excluded(id);
        }
    }

    // ---- replication ---------------------------------------------------------------------------------------

    /// A transfer overrides a hold, because its target needs the whole log.
    #[inline]
    pub(crate) fn holds_appends<P: Payload>(&self, core: &Core<P>) -> bool {
        self.held_at.is_some_and(|held_at| held_at == core.log.last() && self.transfer.is_none())
    }

    /// The next member after `after` to which an append may be sent now.
    fn next_due<P: Payload>(&self, core: &Core<P>, after: Bound<ReplicaId>) -> Option<ReplicaId> {
        // Only voters get entries until one of this term is committed. Otherwise, if this leader died, a learner could
        // be left with the newest log. It cannot campaign, and it would refuse the voter with the next best log, which
        // needs its vote if that log ends with an uncommitted promotion of the learner.
        let may_receive = |id| self.has_committed_in_term(core) || core.configuration().is_voter(id);
        let others = self.progress.range((after, Bound::Unbounded));
        let due = others.filter(|(_, progress)| progress.is_due(core));
        due.map(|(id, _)| *id).find(|id| may_receive(*id))
    }

    /// Sends as many appends to `to` as its replication mode, window and credit allow.
    fn replicate<P: Payload>(&mut self, core: &mut Core<P>, to: ReplicaId) {
        while let Some(progress) = self.progress.get_mut(&to) {
            if !progress.is_due(core) || !progress.check_credit(&core.log) || !self.append_next(core, to) {
                return;
            }
        }
    }

    /// Sends the next append to `to`. Returns false if entries must be loaded first, or a snapshot is needed.
    fn append_next<P: Payload>(&mut self, core: &mut Core<P>, to: ReplicaId) -> bool {
        let Some(progress) = self.progress.get_mut(&to) else { return false };
        let next = progress.next;
        if core.log.term_of(next.previous()).is_none() {
            progress.snapshot();
            core.need_snapshot(to);
            return false;
        }
        let bytes_max = progress.append_bytes_max(core);
        let entries = match core.log.slice(next, bytes_max) {
            // A probe is resent after every heartbeat response, so it omits large entries. They are sent once the logs
            // match.
            Some(entries)
                if progress.mode == ReplicationMode::Probe
                    && entries.iter().map(Entry::cost).sum::<usize>() > PROBE_BYTES_MAX =>
            {
                Vec::new()
            }
            Some(entries) => entries,
            // A probe only finds where the logs agree, so it is sent without entries rather than reading them from
            // disk. At the end of the log, there are no entries to send anyway.
            None if progress.mode == ReplicationMode::Probe => Vec::new(),
            None => {
                progress.loading = true;
                let through = core.log.window_start().previous();
                core.load_log(LogLoad { to, from: next, through, bytes_max });
                return false;
            }
        };
        self.send_append(core, to, entries)
    }

    fn send_append<P: Payload>(&mut self, core: &mut Core<P>, to: ReplicaId, entries: Vec<Entry<P>>) -> bool {
        let Some(progress) = self.progress.get_mut(&to) else { return false };
        let previous_index = progress.next.previous();
        let Some(previous_term) = core.log.term_of(previous_index) else { return false };
        let through = Index(previous_index.0 + entries.len() as u64);
        let bytes = entries.iter().map(Entry::cost).sum();
        progress.sent(through, bytes, core.now);
        let (commit, round) = (core.log.commit(), self.rounds.newest());
        core.send(to, Body::Append { previous_index, previous_term, commit, entries, round });
        true
    }

    pub(crate) fn log_loaded<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        to: ReplicaId,
        entries: Option<Vec<Entry<P>>>,
    ) {
        let Some(progress) = self.progress.get_mut(&to) else { return };
        if !std::mem::take(&mut progress.loading) || progress.mode != ReplicationMode::Pipeline {
            return;
        }
        let Some(entries) = entries else {
            // The load is retried after the follower's next response.
            let next = progress.matched.next();
            progress.probe(next);
            progress.waiting = true;
            return;
        };
        let mut expected = (progress.next.0..).zip(&entries);
        let fits = expected.all(|(index, entry)| {
            entry.index.0 == index && core.log.term_of(entry.index) == Some(entry.term)
        });
        if fits && !entries.is_empty() && core.log.term_of(progress.next.previous()).is_some() {
            self.send_append(core, to, entries);
        }
    }

    pub(crate) fn append_reply<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        from: ReplicaId,
        round: Round,
        result: AppendResult,
    ) -> Standing {
        self.acknowledge_round(core, from, round);
        let Some(progress) = self.progress.get_mut(&from) else { return Standing::Leads };
        match result {
            AppendResult::Accepted { matched } if matched <= core.log.last() => {
                if progress.mode == ReplicationMode::Snapshot && core.log.term_of(matched).is_some() {
                    // The follower has caught up, so it no longer needs the snapshot.
                    progress.probe(matched.next());
                }
                if matched > progress.matched {
                    self.idle_since = core.now;
                }
                let latency = progress.accepted(matched, self.quorum_latency, core.now);
                progress.catch_up.observe(progress.matched, core.log.last(), core.now);
                let commit = core.log.commit();
                self.try_commit(core);
                if let Some(latency) = latency.filter(|_| core.log.commit() > commit) {
                    self.quorum_latency.record(latency, core.config.election_timeout);
                }
                self.check_transfer(core)
            }
            AppendResult::Accepted { .. } => Standing::Leads,
            AppendResult::Rejected { rejected_index, hint_index, hint_term } => {
                let current = match progress.mode {
                    ReplicationMode::Probe => rejected_index.next() == progress.next,
                    ReplicationMode::Pipeline => rejected_index < progress.next,
                    ReplicationMode::Snapshot => false,
                };
                if !current || rejected_index <= progress.matched {
                    return Standing::Leads;
                }
                let next = match progress.mode {
                    // An append was lost. Resume after the last acknowledged entry.
                    ReplicationMode::Pipeline => progress.matched.next(),
                    ReplicationMode::Probe | ReplicationMode::Snapshot => {
                        core.log.last_at_most(hint_index, hint_term).index.next().min(rejected_index)
                    }
                };
                progress.probe(next);
                Standing::Leads
            }
        }
    }

    pub(crate) fn heartbeat_reply<P: Payload>(&mut self, core: &mut Core<P>, from: ReplicaId, round: Round) {
        self.acknowledge_round(core, from, round);
        let Some(progress) = self.progress.get_mut(&from) else { return };
        match progress.mode {
            ReplicationMode::Probe => {
                progress.waiting = false;
                if progress.matched >= core.log.last() {
                    self.send_append(core, from, Vec::new());
                }
            }
            // Send an empty append that follows everything sent so far: if something was lost, it will be rejected.
            ReplicationMode::Pipeline if progress.matched.next() < progress.next => {
                if core.log.term_of(progress.next.previous()).is_some() {
                    self.send_append(core, from, Vec::new());
                } else {
                    // The log has been compacted past `next`, so an empty append is impossible. The entries in flight
                    // may still be acknowledged before the next heartbeat response; if not, a snapshot is needed.
                    progress.probe(progress.matched.next());
                    progress.waiting = true;
                }
            }
            ReplicationMode::Pipeline | ReplicationMode::Snapshot => {}
        }
    }

    /// Raises the commit index to the highest index that a quorum and the leader have stored durably. Only an entry of
    /// the leader's own term is committed by counting replicas (Ongaro and Ousterhout 2014, section 5.4.2); all earlier
    /// entries are committed with it.
    pub(crate) fn try_commit<P: Payload>(&mut self, core: &mut Core<P>) {
        if core.log.commit() == core.log.last() {
            return;
        }
        let replicated = core.configuration().quorum_value(|id| {
            if id == core.id() {
                core.log.durable()
            } else {
                self.progress.get(&id).map_or(Index(0), Progress::matched_counted)
            }
        });
        // The leader applies an entry only once it is durable here, so an earlier commit would speed up no write. But
        // every read waits for the commit index to be applied, and so would wait for the leader's disk.
        let replicated = replicated.min(core.log.durable());
        if replicated > core.log.commit() && core.log.term_of(replicated) == Some(core.term()) {
            core.log.set_commit(replicated);
            while self.pending.front().is_some_and(|(index, _)| *index <= replicated) {
                self.pending_bytes -= self.pending.pop_front().map_or(0, |(_, bytes)| bytes);
            }
            self.confirm_heal_index(core);
        }
    }

    /// Falls back to probing, because messages in flight to `peer` may be lost.
    pub(crate) fn peer_unreachable(&mut self, peer: ReplicaId) {
        if let Some(progress) = self.progress.get_mut(&peer)
            && progress.mode == ReplicationMode::Pipeline
        {
            progress.probe(progress.matched.next());
            progress.waiting = true;
        }
    }

    /// Handles the end of a snapshot transfer. `installed` is the snapshot's index, or `None` if the transfer failed.
    /// In both cases the leader probes before it sends another snapshot, because the follower may have installed the
    /// snapshot and only its response was lost.
    pub(crate) fn snapshot_done<P: Payload>(
        &mut self,
        core: &Core<P>,
        to: ReplicaId,
        installed: Option<Index>,
    ) {
        let newest = self.rounds.newest();
        if let Some(progress) = self.progress.get_mut(&to)
            && progress.mode == ReplicationMode::Snapshot
        {
            let next = installed.unwrap_or(core.log.start().index).next();
            progress.probe(next);
            if installed.is_some() {
                progress.snapshot_round = newest;
            }
            // After a failure, wait for the follower's next response before retrying.
            progress.waiting = installed.is_none();
        }
    }

    // ---- transfer ------------------------------------------------------------------------------------------

    pub(crate) fn transfer<P: Payload>(&mut self, core: &mut Core<P>, to: ReplicaId) -> Standing {
        self.wake(core);
        let deadline = core.now.after(core.config.election_timeout);
        self.transfer = Some(Transfer { to, deadline, timeout_now_sent: false });
        self.check_transfer(core)
    }

    /// Sends `TimeoutNow` once the target has the whole log, and aborts the transfer at its deadline. A leader whose
    /// own writes stall starts a transfer itself, and steps down if that fails.
    fn check_transfer<P: Payload>(&mut self, core: &mut Core<P>) -> Standing {
        let stalled = core.write_stalled();
        if self.transfer.as_ref().is_some_and(|transfer| core.now >= transfer.deadline) {
            self.transfer = None;
            if stalled {
                return Standing::StepsDown;
            }
        }
        if stalled && self.transfer.is_none() {
            let Some(to) = self.best_successor(core) else { return Standing::StepsDown };
            let deadline = core.now.after(core.config.election_timeout);
            self.transfer = Some(Transfer { to, deadline, timeout_now_sent: false });
        }
        if let Some(transfer) = &mut self.transfer
            && !transfer.timeout_now_sent
            && self
                .progress
                .get(&transfer.to)
                .is_some_and(|target| target.matched_counted() == core.log.last())
        {
            transfer.timeout_now_sent = true;
            self.lease_forfeited = true;
            core.send(transfer.to, Body::TimeoutNow);
        }
        Standing::Leads
    }

    /// Asks the best follower to campaign, because this replica is about to step down.
    pub(crate) fn hand_over<P: Payload>(&mut self, core: &mut Core<P>) {
        if let Some(to) = self.best_successor(core) {
            core.send(to, Body::TimeoutNow);
        }
    }

    /// Returns the other voter with the longest matching log, among those that are neither suspect nor being removed.
    pub(crate) fn best_successor<P: Payload>(&self, core: &Core<P>) -> Option<ReplicaId> {
        let able =
            |id, progress: &Progress| core.configuration().voters.contains(id) && progress.suspect.is_none();
        let voters = self.progress.iter().filter(|(id, progress)| able(*id, progress));
        voters.max_by_key(|(_, progress)| (progress.matched, progress.last_seen_at)).map(|(id, _)| *id)
    }

    pub(crate) fn follower_statuses<P: Payload>(&self, core: &Core<P>) -> Vec<FollowerStatus> {
        let status = |(id, progress): (&ReplicaId, &Progress)| FollowerStatus {
            id: *id,
            matched: progress.matched,
            next: progress.next,
            mode: progress.mode,
            inflight: progress.inflight(),
            last_seen_at: progress.last_seen_at,
            suspect: progress.suspect.is_some(),
            is_member: progress.departing.is_none(),
            is_caught_up: self.is_caught_up(core, progress),
            catch_up_rounds: progress.catch_up.rounds(),
        };
        self.progress.iter().map(status).collect()
    }
}
