//! The follower: handles appends, heartbeats, leadership transfers and quiesce requests from the leader.

use crate::configuration::Configuration;
use crate::message::{AppendResult, Body};
use crate::raft::{Raft, Role};
use crate::suspect::Marks;
use crate::types::{Entry, EntryKind, Index, Payload, Position, ReplicaId, Round, Term};

/// The content of an append.
pub(crate) struct Append<P> {
    pub(crate) previous: Position,
    pub(crate) commit: Index,
    pub(crate) entries: Vec<Entry<P>>,
    pub(crate) round: Round,
}

impl<P: Payload> Append<P> {
    /// Whether the append is valid: its entries follow `previous` without gaps, their terms never decrease or exceed
    /// the sender's, and this release can decode their configurations. An invalid append cannot come from a leader.
    fn is_well_formed(&self, term: Term) -> bool {
        let mut before = self.previous;
        for entry in &self.entries {
            if entry.index != before.index.next() || entry.term < before.term {
                return false;
            }
            let is_configuration = entry.kind == EntryKind::Configuration;
            if is_configuration && Configuration::decode(entry.payload.as_bytes()).is_none() {
                return false;
            }
            before = entry.position();
        }
        before.term <= term
    }
}

impl<P: Payload> Raft<P> {
    /// Records a message from the leader of the current term. Returns false if the sender cannot be the leader.
    pub(crate) fn accept_leader(&mut self, from: ReplicaId, marks: &Marks) -> bool {
        match &self.role {
            // A term cannot have two leaders, so the sender is not what it claims to be.
            Role::Leader(_) => return false,
            Role::Follower(follower) if follower.leader == Some(from) => {}
            Role::Follower(follower) if follower.leader.is_some() => return false,
            Role::Follower(_) | Role::Candidate(_) => self.become_follower(Some(from)),
        }
        self.core.last_seen_at = Some(self.core.now);
        self.core.failover = None;
        self.core.receive_marks(marks);
        let election_due = self.core.next_election();
        if let Role::Follower(follower) = &mut self.role {
            follower.election_due = election_due;
            follower.quiesced = false;
        }
        true
    }

    pub(crate) fn append(&mut self, from: ReplicaId, append: Append<P>, marks: &Marks) {
        if !append.is_well_formed(self.core.term()) || !self.accept_leader(from, marks) {
            return;
        }
        let core = &mut self.core;
        if core.installing.is_some() || core.awaits_snapshot {
            return;
        }
        let round = append.round;
        if core.needs_snapshot() {
            // The response carries the suspect mark, which makes the leader send a snapshot.
            core.send(from, Body::HeartbeatReply { round });
            return;
        }
        self.append_to_log(from, append);
        self.try_to_heal();
    }

    fn append_to_log(&mut self, from: ReplicaId, append: Append<P>) {
        let core = &mut self.core;
        let round = append.round;
        let previous = append.previous;
        if previous.index < core.log.commit() {
            // A stale append. Committed entries are equal on all replicas, so acknowledge up to the commit index.
            let matched = core.log.commit();
            core.matches_leader(matched);
            core.send_after(from, Body::AppendReply { round, result: AppendResult::Accepted { matched } });
            return;
        }
        if !core.log.contains(previous) {
            let hint = core.log.last_at_most(previous.index.min(core.log.last()), previous.term);
            let result = AppendResult::Rejected {
                rejected_index: previous.index,
                hint_index: hint.index,
                hint_term: hint.term,
            };
            core.send(from, Body::AppendReply { round, result });
            return;
        }
        let matched = Index(previous.index.0 + append.entries.len() as u64);
        for entry in append.entries {
            match core.log.term_of(entry.index) {
                Some(term) if term == entry.term => {}
                Some(_) => {
                    core.truncate(entry.index.previous());
                    core.append(entry);
                }
                None => core.append(entry),
            }
        }
        core.matches_leader(matched);
        core.log.set_commit(append.commit.min(matched));
        core.send_after(from, Body::AppendReply { round, result: AppendResult::Accepted { matched } });
    }

    pub(crate) fn heartbeat(&mut self, from: ReplicaId, commit: Index, round: Round, marks: &Marks) {
        if !self.accept_leader(from, marks) {
            return;
        }
        let core = &mut self.core;
        if core.installing.is_none() && core.reaches_floor(core.last_position()) {
            // The leader caps `commit` at the index that this replica has acknowledged. A suspect may have lost those
            // entries, so it also caps `commit` at the index that it has matched since it became suspect.
            let known = core.suspect.as_ref().map_or(core.log.last(), |suspect| suspect.matched);
            core.log.set_commit(commit.min(known));
        }
        self.try_to_heal();
        self.core.send(from, Body::HeartbeatReply { round });
        self.core.announce_survey(from);
    }

    pub(crate) fn timeout_now(&mut self, from: ReplicaId) {
        let core = &self.core;
        let able = core.may_lead() && core.installing.is_none() && core.is_trusted();
        if able && self.leader() == Some(from) && !matches!(self.role, Role::Leader(_)) {
            self.become_candidate(true);
        }
    }

    pub(crate) fn quiesce(&mut self, from: ReplicaId, last: Position, marks: &Marks) {
        if !self.accept_leader(from, marks) {
            return;
        }
        let core = &mut self.core;
        let able = core.installing.is_none() && core.suspect.is_none();
        let agreed = able && core.last_position() == last && core.log.durable() == last.index;
        if agreed {
            // The leader quiesces only when everything is committed.
            core.log.set_commit(last.index);
            if let Role::Follower(follower) = &mut self.role {
                follower.quiesced = true;
            }
        }
        core.send(from, Body::QuiesceReply { agreed });
    }

    /// Wakes a quiesced group when a candidate appears. A quiesced leader sends no heartbeats, so it gets one election
    /// timeout to resume them before this replica votes. A removed replica that still campaigns is ignored, because it
    /// would keep waking the group.
    pub(crate) fn wake_for_candidate(&mut self, from: ReplicaId) {
        if !self.core.may_belong(from) {
            return;
        }
        match &mut self.role {
            Role::Leader(leader) => leader.wake(&mut self.core),
            Role::Follower(follower) if follower.quiesced => {
                self.core.last_seen_at = Some(self.core.now);
                follower.quiesced = false;
                follower.election_due = self.core.next_election();
            }
            Role::Follower(_) | Role::Candidate(_) => {}
        }
    }

    /// Restarts the election timer of a quiesced follower. Returns the leader if the follower was quiesced.
    pub(crate) fn wake_follower(&mut self) -> Option<ReplicaId> {
        let Role::Follower(follower) = &mut self.role else { return None };
        if !std::mem::take(&mut follower.quiesced) {
            return None;
        }
        follower.election_due = self.core.next_election();
        follower.leader
    }
}
