//! How suspects with an intact state return to a group that has no leader to heal them.
//!
//! If a majority is suspect, no leader can heal them (`suspect.rs`). But if the driver has reason to believe that each
//! committed entry is still in the log of *some* voter, the suspects can find that log. This resembles the recovery
//! protocol of Viewstamped Replication (Liskov and Cowling, 2012), but needs all voters instead of a leader.
//!
//! # The rules
//!
//! 1. A suspect R that *surveys* ([`Raft::begin_survey`]) sends pre-vote requests whenever its election timer expires,
//!    but never becomes a candidate. Healthy voters without a leader send them anyway. Heartbeats reset the timer, so R
//!    also answers them with a request until it has a heal index. A leader that cannot commit steps down once all
//!    voters can take part in the survey.
//! 2. R waits until every other voter has sent it one from R's own term T. The most up-to-date log position in these
//!    requests is R's *floor*.
//! 3. R is then *reinstated*: it appends, acknowledges and applies entries. But it does not campaign, votes only for a
//!    log that reaches the floor, and takes no commit index from a heartbeat.
//! 4. R is healed once its own durable log reaches the floor. Until then, the driver keeps the durable mark, so a
//!    restart repeats the survey.
//!
//! # Why nothing committed is lost
//!
//! R may have lost votes and entries, but only before it started, and so before the requests were sent.
//!
//! *Votes and leases.* The sender of a request is in T, and neither leads nor counts votes there, now or later. So no
//! vote or promise that R has lost can still be used, and no acknowledgement can still commit an entry.
//!
//! *Entries.* Let e be an entry that was committed with R's acknowledgement. Some voter still has e, and a log that is
//! at least as up to date as that voter's has e too (Raft, Leader Completeness). R votes only for such logs, exactly
//! as if it had e itself. The same holds after it is healed, because its own log is such a log.
//!
//! # What this assumes
//!
//! - *Some voter still has e.* That holds if the suspects lost nothing, or lost entries only by installing a snapshot,
//!   because the leader that sent the last snapshot had all committed entries. It does not hold if disks have lost
//!   every copy of e.
//! - *R asks every replica that can have used what R lost.* R knows only the voters of its own configuration. If it has
//!   lost a promotion, the promoted replica may be the only one that has e. If it has lost its vote for a replica of
//!   whose promotion it does not know, it may vote again in the term that this replica leads.
//!
//! So the driver must not begin a survey for a mark that reports lost writes, or after a snapshot has discarded a
//! membership change.

use std::collections::BTreeMap;

use crate::message::Body;
use crate::raft::Raft;
use crate::ready::Change;
use crate::shared_state::Core;
use crate::types::{Payload, Position, ReplicaId, Term};

/// The progress of a survey.
#[derive(Debug)]
pub(crate) enum Survey {
    /// The replica is suspect. This holds the term and the log position of each voter's last pre-vote request.
    Collecting(BTreeMap<ReplicaId, (Term, Position)>),
    /// The replica is no longer suspect, but its durable log has not reached the floor.
    Reinstated { floor: Position },
}

impl<P: Payload> Core<P> {
    /// Whether a log that ends at `last` has every committed entry that this replica may have lost.
    pub(crate) fn reaches_floor(&self, last: Position) -> bool {
        match self.survey {
            Some(Survey::Reinstated { floor }) => (last.term, last.index) >= (floor.term, floor.index),
            Some(Survey::Collecting(_)) | None => true,
        }
    }

    /// Reports the survey to a leader that has not confirmed a heal index, and may never be able to.
    pub(crate) fn announce_survey(&mut self, leader: ReplicaId) {
        if self.survey.is_some() && self.suspect_status().is_some_and(|status| status.heal_through.is_none())
        {
            let last = self.last_position();
            let request = Body::PreVote { last_index: last.index, last_term: last.term };
            self.send_in_term(leader, self.term().next(), request);
        }
    }

    /// Heals a reinstated replica whose log has reached the floor durably.
    pub(crate) fn try_to_end_survey(&mut self) {
        if matches!(self.survey, Some(Survey::Reinstated { .. }))
            && let index = self.log.durable()
            && self.log.term_of(index).is_some_and(|term| self.reaches_floor(Position { index, term }))
            && self.vote_is_durable()
        {
            self.survey = None;
            self.change(Change::Healed { term: self.term() });
        }
    }
}

impl<P: Payload> Raft<P> {
    /// Lets a replica that was restored as a suspect return without a leader, once all other voters have none either;
    /// see [`Change::Reinstated`]. Its state must be intact, and `survey.rs` lists what else the driver must ensure.
    pub fn begin_survey(&mut self) {
        assert!(self.core.suspect.is_some(), "only a suspect surveys");
        self.core.survey = Some(Survey::Collecting(BTreeMap::new()));
    }

    /// Records a pre-vote request for `term`, and reinstates this replica if it was the last one missing.
    pub(crate) fn record_in_survey(&mut self, from: ReplicaId, term: Term, last: Position) {
        let core = &mut self.core;
        if core.survey.is_none() || !core.configuration().is_voter(from) {
            return;
        }
        let others: Vec<_> = core.configuration().all_voters().filter(|id| *id != core.id()).collect();
        let next_term = core.term().next();
        let Some(Survey::Collecting(requests)) = &mut core.survey else { return };
        requests.insert(from, (term, last));
        let is_current = |id| requests.get(id).is_some_and(|(term, _)| *term == next_term);
        if !others.iter().all(is_current) || core.installing.is_some() {
            return;
        }
        let floor = others.iter().map(|id| requests[id].1).max_by_key(|last| (last.term, last.index));
        core.survey = Some(Survey::Reinstated { floor: floor.expect("the sender is another voter") });
        core.suspect = None;
        core.change(Change::Reinstated);
        core.try_to_end_survey();
    }
}
