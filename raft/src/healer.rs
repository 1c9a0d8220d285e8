//! The leader's part in healing suspects: which responses it trusts, and how much of the log a suspect must have.
//! `suspect.rs` has the safety argument.

use crate::leader::Leader;
use crate::shared_state::Core;
use crate::status::ReplicationMode;
use crate::suspect::{Heal, Marks, SuspectMark};
use crate::types::{EntryKind, Index, Payload, Position, ReplicaId, Round};

/// The leader's state for a suspect member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SuspectProgress {
    pub(crate) nonce: u64,
    /// The newest round at the time the leader learned of the suspicion. Only a response to a later round is known to
    /// have been sent after that time.
    pub(crate) learned_round: Round,
    /// The last index of the leader's log when it learned of the suspicion.
    pub(crate) learned_index: Index,
    /// The index up to which the suspect must match the log to be healed; `None` until the leader has confirmed it.
    pub(crate) heal: Option<Index>,
    remedy: Remedy,
}

/// What ends a suspicion if this leader cannot confirm a heal index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// Nothing that this leader knows of.
    Unknown,
    /// The member has withdrawn its suspicion, so the leader of the next term trusts it.
    NewTerm,
    /// The member surveys, which succeeds only without a leader.
    Survey,
}

impl Leader {
    /// Whether this leader regards `id` as suspect.
    pub(crate) fn is_suspect(&self, id: ReplicaId) -> bool {
        self.progress.get(&id).is_some_and(|progress| progress.suspect.is_some())
    }

    /// Processes the marks on a response. Returns false if the response must be ignored. That is the case if it reports
    /// a new suspicion. It is also the case if its sender had not seen the current [`Marks::suspicion_epoch`], because
    /// the response may then predate the data loss.
    pub(crate) fn receive_marks<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        from: ReplicaId,
        marks: &Marks,
        round: Round,
    ) -> bool {
        let Some(progress) = self.progress.get_mut(&from) else { return false };
        if marks.suspicion_epoch != progress.suspicion_epoch {
            return false;
        }
        match (marks.suspect, progress.suspect) {
            (None, None) => true,
            (Some(mark), Some(suspect)) if mark.nonce == suspect.nonce => {
                if mark.needs_snapshot {
                    self.request_snapshot(core, from, round);
                }
                true
            }
            (Some(mark), _) => {
                self.mark_suspect(core, from, mark);
                false
            }
            // The member is healed. Messages that it sent as a suspect are stale from now on.
            (None, Some(SuspectProgress { heal: Some(_), .. })) => {
                progress.suspect = None;
                progress.suspicion_epoch += 1;
                core.suspect_marks.insert(from, (progress.suspicion_epoch, None));
                true
            }
            // This leader has not sent a heal index, so the member cannot be healed yet. It has withdrawn.
            (None, Some(suspect @ SuspectProgress { heal: None, .. })) => {
                progress.suspect = Some(SuspectProgress { remedy: Remedy::NewTerm, ..suspect });
                false
            }
        }
    }

    /// Processes the marks on a pre-vote request. A suspect sends one only if it surveys.
    pub(crate) fn receive_pre_vote(&mut self, from: ReplicaId, marks: &Marks) {
        if let Some(suspect) = self.progress.get_mut(&from).and_then(|progress| progress.suspect.as_mut())
            && marks.suspect.is_some_and(|mark| mark.nonce == suspect.nonce)
        {
            suspect.remedy = Remedy::Survey;
        }
    }

    /// Whether suspects keep this leader from committing, although the group would recover without it. Check-quorum
    /// does not detect that, because suspects respond.
    pub(crate) fn blocks_recovery<P: Payload>(&self, core: &Core<P>) -> bool {
        let remedy = |id: ReplicaId| {
            let suspect = self.progress.get(&id).and_then(|progress| progress.suspect);
            suspect.filter(|suspect| suspect.heal.is_none()).map_or(Remedy::Unknown, |suspect| suspect.remedy)
        };
        let counts = |id| !self.is_suspect(id) && self.is_responsive(core, id);
        let configuration = core.configuration();
        // An election needs a quorum, and a survey needs every voter.
        !configuration.is_quorum(counts)
            && (configuration.is_quorum(|id| counts(id) || remedy(id) == Remedy::NewTerm)
                || configuration.all_voters().all(|id| counts(id) || remedy(id) != Remedy::Unknown))
    }

    /// Marks `id` as suspect, and resets its replication progress.
    fn mark_suspect<P: Payload>(&mut self, core: &mut Core<P>, id: ReplicaId, mark: SuspectMark) {
        let learned_round = self.rounds.newest();
        let learned_index = core.log.last();
        let next = learned_index.next();
        let Some(progress) = self.progress.get_mut(&id) else { return };
        progress.suspicion_epoch += 1;
        progress.suspect = Some(SuspectProgress {
            nonce: mark.nonce,
            learned_round,
            learned_index,
            heal: None,
            remedy: Remedy::Unknown,
        });
        progress.last_seen_at = core.now;
        progress.matched = Index(0);
        progress.acknowledged = Round(0);
        progress.snapshot_round = Round(0);
        progress.probe(next);
        progress.catch_up.start_over(core.log.last(), core.now);
        core.suspect_marks.insert(id, (progress.suspicion_epoch, None));
        if self.transfer.as_ref().is_some_and(|transfer| transfer.to == id) {
            self.transfer = None;
        }
        if mark.needs_snapshot {
            self.request_snapshot(core, id, Round(1));
        }
        self.wake(core);
        self.confirm_heal_index(core);
    }

    /// Requests a snapshot for a member whose state is corrupt, unless one is in flight or the member's response
    /// predates the last installed snapshot.
    fn request_snapshot<P: Payload>(&mut self, core: &mut Core<P>, to: ReplicaId, round: Round) {
        let Some(progress) = self.progress.get_mut(&to) else { return };
        if progress.mode != ReplicationMode::Snapshot && round > progress.snapshot_round {
            progress.snapshot();
            core.need_snapshot(to);
        }
    }

    /// Sets the suspects' heal index once two conditions hold. First, every healthy voter has acknowledged a round of
    /// this term that began after the leader learned of the last suspicion. Second, the suspects are too few to form a
    /// majority.
    pub(crate) fn confirm_heal_index<P: Payload>(&mut self, core: &mut Core<P>) {
        let suspects: Vec<SuspectProgress> =
            self.progress.values().filter_map(|progress| progress.suspect).collect();
        let suspects = suspects.into_iter();
        let Some(learned_round) = suspects.clone().map(|suspect| suspect.learned_round).max() else { return };
        if suspects.clone().all(|suspect| suspect.heal.is_some()) || !self.has_committed_in_term(core) {
            return;
        }
        let is_healthy = |id: &ReplicaId| !self.is_suspect(*id);
        if !core.configuration().meets_every_majority(|id| is_healthy(&id)) {
            return;
        }
        // After a membership change, there may be candidates that this leader does not know. Those candidates have none
        // of the entries appended after the suspicion, so they cannot win once all healthy voters have such an entry.
        let has_changed = core.membership().set_by != Position::default();
        let learned_index = suspects.map(|suspect| suspect.learned_index).max().filter(|_| has_changed);
        if learned_index.is_some_and(|learned_index| core.log.last() <= learned_index)
            && self.transfer.is_none()
        {
            self.append(core, EntryKind::TermStart, P::default());
        }
        let holds = |index: Index| learned_index.is_none_or(|learned_index| index > learned_index);
        let is_healthy = |id: &ReplicaId| !self.is_suspect(*id);
        let confirmed =
            core.configuration().all_voters().filter(is_healthy).all(|id| match id == core.id() {
                true => holds(core.log.durable()),
                false => self
                    .progress
                    .get(&id)
                    .is_some_and(|progress| progress.acknowledged > learned_round && holds(progress.matched)),
            });
        if !confirmed {
            return;
        }
        let through = core.log.commit();
        for (id, progress) in &mut self.progress {
            if let Some(suspect) = &mut progress.suspect
                && suspect.heal.is_none()
            {
                suspect.heal = Some(through);
                core.suspect_marks
                    .insert(*id, (progress.suspicion_epoch, Some(Heal { nonce: suspect.nonce, through })));
            }
        }
    }
}
