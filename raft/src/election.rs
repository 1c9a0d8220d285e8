//! Elections: campaigning and voting.
//!
//! After a message from a leader, a voter supports no other candidate for an election timeout, because that leader's
//! lease may rely on it. This promise also forbids its own campaigns, and survives term changes. The only exception is
//! a leadership transfer, before which the leader forfeits its lease for the term. `failover` shortens the promise.

use std::collections::BTreeMap;

use crate::configuration::VoteResult;
use crate::leader::Leader;
use crate::message::Body;
use crate::raft::{Candidate, Follower, Raft, Role};
use crate::ready::Change;
use crate::suspect::Marks;
use crate::types::{Payload, Position, ReplicaId, Term};

impl<P: Payload> Raft<P> {
    /// Handles the expiry of the election timer.
    pub(crate) fn election_due(&mut self) {
        if self.core.survey.is_some() {
            self.announce_suspicion();
            return self.request_pre_votes();
        }
        if self.core.suspect.is_some() {
            return self.announce_suspicion();
        }
        let core = &mut self.core;
        // Do not campaign if this replica is unable to lead: it is not a voter, a snapshot is replacing its log, or its
        // disk hangs.
        if !core.may_lead() || core.installing.is_some() || core.write_stalled() {
            self.become_follower(None);
        } else if core.is_promised() {
            // Wait until the promise ends. The election timer normally outlasts it, but some promises are made without
            // resetting the timer.
            self.become_follower(None);
        } else if core.config.pre_vote && !core.configuration().is_sole_voter(core.id()) {
            self.become_pre_candidate();
        } else {
            self.become_candidate(false);
        }
    }

    fn become_pre_candidate(&mut self) {
        self.leave_role(None);
        let core = &mut self.core;
        let candidate = Candidate {
            votes: BTreeMap::from([(core.id(), true)]),
            election_due: core.next_pre_vote(),
            is_real: false,
        };
        self.role = Role::Candidate(candidate);
        self.request_pre_votes();
        self.count_votes();
    }

    fn request_pre_votes(&mut self) {
        let core = &mut self.core;
        let last = core.last_position();
        let others: Vec<ReplicaId> =
            core.configuration().all_voters().filter(|id| *id != core.id()).collect();
        for to in others {
            let body = Body::PreVote { last_index: last.index, last_term: last.term };
            core.send_in_term(to, core.term().next(), body);
        }
    }

    /// Enters a new term and requests votes. The requests are sent, and the candidate's own vote counts, only once the
    /// term and vote are durable.
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        self.leave_role(None);
        let core = &mut self.core;
        core.set_term(core.term().next());
        core.set_vote(core.id());
        self.role = Role::Candidate(Candidate {
            votes: BTreeMap::new(),
            election_due: core.next_election(),
            is_real: true,
        });
        let last = core.last_position();
        let others: Vec<ReplicaId> =
            core.configuration().all_voters().filter(|id| *id != core.id()).collect();
        for to in others {
            let body = Body::Vote { last_index: last.index, last_term: last.term, transfer };
            core.send_after(to, body);
        }
    }

    /// Follows `leader`, or waits for one, in the current term.
    pub(crate) fn become_follower(&mut self, leader: Option<ReplicaId>) {
        self.leave_role(leader);
        let election_due = self.core.next_election();
        self.role = Role::Follower(Follower { leader, election_due, quiesced: false });
    }

    fn become_leader(&mut self) {
        self.leave_role(Some(self.core.id()));
        let core = &mut self.core;
        assert!(core.is_trusted(), "a suspect does not lead");
        core.failover = None;
        core.suspect_marks.clear();
        core.change(Change::BecameLeader { term: core.term() });
        self.role = Role::Leader(Box::new(Leader::new(core)));
        self.core.log.check();
    }

    /// Reports the changes that result from leaving the current role. `leader` becomes the known leader.
    fn leave_role(&mut self, leader: Option<ReplicaId>) {
        let known = self.leader();
        let core = &mut self.core;
        match &mut self.role {
            Role::Leader(leading) => {
                leading.fail_reads(core);
                core.suspect_marks.clear();
                core.change(Change::LostLeadership { term: self.led_term });
            }
            Role::Follower(_) | Role::Candidate(_) => {}
        }
        if leader != known && leader != Some(core.id()) {
            core.change(Change::LeaderKnown { term: core.term(), leader });
        }
        if leader == Some(core.id()) {
            self.led_term = core.term();
        }
    }

    /// Enters the higher term of a message, with no known leader.
    pub(crate) fn enter_term(&mut self, term: Term) {
        self.core.set_term(term);
        self.become_follower(None);
    }

    /// Counts the votes. Called when the candidate's own vote becomes durable, and when another vote arrives.
    pub(crate) fn count_votes(&mut self) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        let core = &self.core;
        if candidate.is_real && core.own_vote_is_durable() {
            candidate.votes.insert(core.id(), true);
        }
        let is_real = candidate.is_real;
        match core.configuration().vote_result(|id| candidate.votes.get(&id).copied()) {
            VoteResult::Pending => {}
            VoteResult::Won if is_real => self.become_leader(),
            VoteResult::Won => self.become_candidate(false),
            VoteResult::Lost => self.become_follower(None),
        }
    }

    /// Handles a vote response. It counts only if it echoes the current boot ID: before a data loss, this replica may
    /// have campaigned in the same term with another log.
    pub(crate) fn vote_reply(&mut self, from: ReplicaId, granted: bool, is_real: bool, boot: u64) {
        if is_real && boot != self.core.config.boot {
            return;
        }
        if let Role::Candidate(candidate) = &mut self.role
            && candidate.is_real == is_real
        {
            candidate.votes.entry(from).or_insert(granted);
            self.count_votes();
        }
    }

    /// Responds to a pre-vote request, without changing the term or the vote.
    pub(crate) fn pre_vote(&mut self, from: ReplicaId, term: Term, last: Position, marks: &Marks) {
        if let Role::Leader(leader) = &mut self.role {
            leader.receive_pre_vote(from, marks);
        }
        self.record_in_survey(from, term, last);
        self.wake_for_candidate(from);
        let core = &mut self.core;
        // Grant the pre-vote even while a snapshot is being received, because the snapshot's sender may be the leader
        // that died.
        let may_lead = core.log.is_behind_or_equal(last) && core.reaches_floor(last);
        let may_vote = core.suspect.is_none() && !core.is_promised();
        if term > core.term() && may_lead && may_vote && !matches!(self.role, Role::Leader(_)) {
            core.send_in_term(from, term, Body::PreVoteReply { granted: true });
        } else {
            core.send(from, Body::PreVoteReply { granted: false });
        }
    }

    /// Whether to ignore a vote request completely, without even adopting its term.
    pub(crate) fn ignores_vote(&mut self, from: ReplicaId, transfer: bool) -> bool {
        if transfer {
            return false;
        }
        self.wake_for_candidate(from);
        // A leader always ignores the request, as if it had made a promise to itself.
        self.core.is_promised() || matches!(self.role, Role::Leader(_))
    }

    /// Responds to a vote request of the current term. `boot` is the candidate's boot ID.
    pub(crate) fn vote(&mut self, from: ReplicaId, last: Position, boot: u64) {
        let core = &mut self.core;
        let free = core.suspect.is_none() && core.vote().is_none_or(|vote| vote == from);
        let is_following = matches!(&self.role, Role::Follower(follower) if follower.leader.is_none());
        if free && is_following && core.log.is_behind_or_equal(last) && core.reaches_floor(last) {
            core.set_vote(from);
            core.send_vote_reply(from, true, boot);
            let election_due = core.next_election();
            if let Role::Follower(follower) = &mut self.role {
                follower.election_due = election_due;
            }
        } else {
            core.send_vote_reply(from, false, boot);
            let may_win = (last.term, last.index) <= (core.log.last_term(), core.log.last());
            if let Role::Candidate(candidate) = &mut self.role
                && candidate.is_real
                && may_win
            {
                candidate.election_due = candidate.election_due.min(self.core.next_attempt());
            }
        }
    }
}
