//! Configuration changes: their validation, and the leader's transition through joint consensus.
//!
//! A change of voters goes through a joint configuration (Ongaro and Ousterhout 2014, section 6), in which a quorum
//! needs a majority of the old voters and a majority of the new ones. Once that is committed, the old majority alone
//! can neither elect nor commit, and the leader appends the new configuration automatically. If the leader changes, its
//! successor does so, and a group never needs an operator to leave a joint configuration. A change of learners alone
//! takes a single entry, because it does not affect quorums.
//!
//! Changing one voter at a time would need no joint configuration, since majorities that differ by one voter overlap.
//! But that saves only one entry, and an even number of voters in between costs availability. So all changes are made
//! in the same way here.
//!
//! # Why a change is refused
//!
//! - *The current configuration is uncommitted or joint.* With two changes in progress, the quorums of the first and
//!   the last configuration might not overlap.
//! - *The leader has not committed an entry of its own term.* Otherwise two successive leaders could each append a
//!   change to the same configuration, and commit them with disjoint quorums (found by Ongaro in 2015). Committing an
//!   entry of the current term ensures that no older change can still commit.
//! - *The configuration has changed concurrently.* A change is a compare-and-set on the entry that set it.
//! - *Too few voters of the next configuration are reachable and healthy* to form a quorum.
//! - *A promoted learner has not caught up*, or is suspect: see `catch_up.rs` and `suspect.rs`.
//!
//! # Removing the leader
//!
//! A leader that is not a voter in the new configuration first tries to transfer leadership during the joint phase, so
//! that its successor ends that phase. If the transfer fails, it ends the phase itself. It then leads without counting
//! itself until its removal is committed, asks the best voter to campaign, and steps down (section 4.2.2 of Ongaro's
//! thesis).
//!
//! # Removed replicas
//!
//! The leader replicates to a removed replica for an election timeout after the removal is committed, so that the
//! replica learns of it and does not campaign. One that misses its removal cannot disrupt the group: voters that have a
//! leader ignore it, its log is too short for the others, it wakes no quiesced group, and its responses raise no term
//! ([`Raft::step`]). Voters do vote for a candidate outside their own configuration if its log is up to date, because
//! their configuration may be the older one.

use std::collections::BTreeSet;
use std::fmt;

use crate::configuration::Configuration;
use crate::leader::{Leader, Standing};
use crate::progress::{Departing, Progress};
use crate::raft::{Raft, Role};
use crate::shared_state::Core;
use crate::types::{EntryKind, Index, Payload, Position, ReplicaId, Term, Time};

/// A requested membership change. A replica may appear in at most one of the sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigurationChange {
    /// New learners, which must not be members yet. The id of a former member is never reused.
    pub add: BTreeSet<ReplicaId>,
    /// Learners that become voters.
    pub promote: BTreeSet<ReplicaId>,
    /// Voters that become learners.
    pub demote: BTreeSet<ReplicaId>,
    /// Voters and learners that leave the group.
    pub remove: BTreeSet<ReplicaId>,
}

/// Why a configuration change was refused. A refused change has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigurationError {
    /// This replica is not the leader; retry on the leader, if one is known.
    NotLeader {
        /// The leader.
        leader: Option<ReplicaId>,
    },
    /// Leadership is being transferred; retry shortly on the new leader.
    Transferring,
    /// This leader has not committed an entry of its own term yet; retry shortly.
    TermNotCommitted,
    /// The last change is incomplete: its entry is not committed yet, or the configuration is still joint.
    InProgress,
    /// The configuration has changed since the caller read it; read it again.
    Stale {
        /// The position of the entry that set the current configuration.
        set_by: Position,
    },
    /// The replica does not have the role that the change expects (member, learner, voter), or is named twice.
    Mismatch {
        /// The replica.
        replica: ReplicaId,
    },
    /// The change would have no effect.
    Nothing,
    /// No voter would be left.
    NoVoterLeft,
    /// After the change, the reachable and healthy voters would not form a quorum, so nothing could commit, not even a
    /// rollback.
    NoQuorum,
    /// There would be more than [`VOTERS_MAX`](crate::VOTERS_MAX) voters or [`LEARNERS_MAX`](crate::LEARNERS_MAX)
    /// learners.
    TooManyMembers,
    /// The learner has not caught up yet; retry once
    /// [`FollowerStatus::is_caught_up`](crate::FollowerStatus::is_caught_up).
    NotCaughtUp {
        /// The learner.
        replica: ReplicaId,
    },
    /// The learner may have lost acknowledged entries, and must be healed first.
    Suspect {
        /// The learner.
        replica: ReplicaId,
    },
}

impl ConfigurationChange {
    /// Adds a learner.
    pub fn add(id: ReplicaId) -> Self {
        ConfigurationChange { add: [id].into(), ..Self::default() }
    }

    /// Promotes learners to voters.
    pub fn promote(ids: impl IntoIterator<Item = ReplicaId>) -> Self {
        ConfigurationChange { promote: ids.into_iter().collect(), ..Self::default() }
    }

    /// Removes members.
    pub fn remove(ids: impl IntoIterator<Item = ReplicaId>) -> Self {
        ConfigurationChange { remove: ids.into_iter().collect(), ..Self::default() }
    }

    /// Promotes learners and removes members in one change.
    pub fn replace(
        removed: impl IntoIterator<Item = ReplicaId>,
        promoted: impl IntoIterator<Item = ReplicaId>,
    ) -> Self {
        ConfigurationChange { remove: removed.into_iter().collect(), ..Self::promote(promoted) }
    }

    /// Returns the configuration that results from applying this change to `current`, which must not be joint. The
    /// result is joint if the voters change.
    pub(crate) fn apply(&self, current: &Configuration) -> Result<Configuration, ConfigurationError> {
        let mut seen = BTreeSet::new();
        let mut fits = |ids: &BTreeSet<ReplicaId>, fits: &dyn Fn(ReplicaId) -> bool| {
            let misfit = ids.iter().find(|id| !fits(**id) || !seen.insert(**id));
            misfit.map_or(Ok(()), |id| Err(ConfigurationError::Mismatch { replica: *id }))
        };
        fits(&self.add, &|id| !current.is_member(id))?;
        fits(&self.promote, &|id| current.learners.contains(&id))?;
        fits(&self.demote, &|id| current.voters.contains(&id))?;
        fits(&self.remove, &|id| current.is_member(id))?;
        if seen.is_empty() {
            return Err(ConfigurationError::Nothing);
        }
        let keeps = |id: &&ReplicaId| !self.remove.contains(id) && !self.demote.contains(id);
        let stays = |id: &&ReplicaId| !self.remove.contains(id) && !self.promote.contains(id);
        let voters: BTreeSet<ReplicaId> =
            current.voters.iter().filter(keeps).chain(&self.promote).copied().collect();
        let learners = current.learners.iter().filter(stays).chain(&self.add).chain(&self.demote);
        let learners: BTreeSet<ReplicaId> = learners.copied().collect();
        if voters.is_empty() {
            return Err(ConfigurationError::NoVoterLeft);
        }
        let voters_outgoing = if voters == current.voters { BTreeSet::new() } else { current.voters.clone() };
        let next = Configuration { voters, voters_outgoing, learners };
        if next.is_well_formed() { Ok(next) } else { Err(ConfigurationError::TooManyMembers) }
    }
}

impl<P: Payload> Raft<P> {
    /// Proposes a change to the configuration, provided that the current one was set by the entry `expected`
    /// ([`Raft::membership`]). Returns the first entry of the change, which takes effect on this replica immediately. A
    /// change of voters needs a second entry, which the leader or its successor appends automatically. The change is
    /// complete when [`Raft::applied_membership`] is the requested membership and is not joint. It has failed if the
    /// applied membership comes from another change.
    pub fn propose_configuration(
        &mut self,
        now: Time,
        change: &ConfigurationChange,
        expected: Position,
    ) -> Result<(Term, Index), ConfigurationError> {
        self.core.set_now(now);
        let leader = self.leader();
        match &mut self.role {
            Role::Leader(leading) => leading.propose_configuration(&mut self.core, change, expected),
            Role::Follower(_) | Role::Candidate(_) => Err(ConfigurationError::NotLeader { leader }),
        }
    }
}

impl Leader {
    fn propose_configuration<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        change: &ConfigurationChange,
        expected: Position,
    ) -> Result<(Term, Index), ConfigurationError> {
        if self.transfer.is_some() {
            return Err(ConfigurationError::Transferring);
        }
        if !self.has_committed_in_term(core) {
            return Err(ConfigurationError::TermNotCommitted);
        }
        let current = core.membership();
        if current.set_by.index > core.log.commit() || current.configuration.is_joint() {
            return Err(ConfigurationError::InProgress);
        }
        if current.set_by != expected {
            return Err(ConfigurationError::Stale { set_by: current.set_by });
        }
        let next = change.apply(&current.configuration)?;
        for id in &change.promote {
            let Some(progress) = self.progress.get(id).filter(|progress| self.is_caught_up(core, progress))
            else {
                return Err(ConfigurationError::NotCaughtUp { replica: *id });
            };
            if progress.suspect.is_some() {
                return Err(ConfigurationError::Suspect { replica: *id });
            }
        }
        self.wake(core);
        let is_available = |id| id == core.id() || self.is_available(core, id);
        if !next.is_quorum(is_available) {
            return Err(ConfigurationError::NoQuorum);
        }
        Ok(self.append_configuration(core, &next))
    }

    /// Appends a configuration. From now on, all quorums are those of `next`.
    fn append_configuration<P: Payload>(
        &mut self,
        core: &mut Core<P>,
        next: &Configuration,
    ) -> (Term, Index) {
        let position = self.append(core, EntryKind::Configuration, P::from_bytes(next.encode()));
        self.track_members(core, position.1);
        // The new quorum may be smaller, so the acknowledgements already received may now be enough.
        self.confirm(core);
        self.try_commit(core);
        position
    }

    /// Starts to track new members, and marks removed ones as departing. `next` is the first entry to send to a new
    /// member.
    pub(crate) fn track_members<P: Payload>(&mut self, core: &Core<P>, next: Index) {
        let members = core.configuration().members();
        for id in members.iter().filter(|id| **id != core.id()) {
            let progress = self.progress.entry(*id).or_insert_with(|| Progress::new(next, core.now));
            progress.departing = None;
            if let Some((suspicion_epoch, _)) = core.suspect_marks.get(id) {
                // If a removed member is added again, its responses from before the removal must still be rejected as
                // stale.
                progress.suspicion_epoch = progress.suspicion_epoch.max(*suspicion_epoch);
            }
        }
        let removed_by = core.membership().set_by.index;
        for (id, progress) in &mut self.progress {
            if progress.departing.is_none() && !members.contains(id) {
                progress.departing = Some(Departing { removed_by, until: None });
            }
        }
    }

    /// Whether a member has caught up enough to become a voter.
    pub(crate) fn is_caught_up<P: Payload>(&self, core: &Core<P>, progress: &Progress) -> bool {
        let limit = core.config.election_timeout;
        progress.catch_up.is_close(core.now, limit) && core.now <= progress.last_seen_at.after(limit)
    }

    /// Whether a voter has responded recently and is not suspect.
    fn is_available<P: Payload>(&self, core: &Core<P>, id: ReplicaId) -> bool {
        let is_recent = |one: &Progress| core.now <= one.last_seen_at.after(core.config.election_timeout);
        self.progress.get(&id).is_some_and(|one| one.suspect.is_none() && is_recent(one))
    }

    /// Updates each member's lag, and drops removed members that have had time to learn of their removal.
    pub(crate) fn update_members<P: Payload>(&mut self, core: &Core<P>) {
        let (commit, last, now) = (core.log.commit(), core.log.last(), core.now);
        for progress in self.progress.values_mut() {
            progress.catch_up.observe(progress.matched, last, now);
            if let Some(departing) = &mut progress.departing
                && departing.until.is_none()
                && departing.removed_by <= commit
            {
                departing.until = Some(now.after(core.config.election_timeout));
            }
        }
        let is_over = |departing: &Departing| departing.until.is_some_and(|until| until <= now);
        self.progress.retain(|_, progress| !progress.departing.as_ref().is_some_and(is_over));
    }

    /// Continues a change once its latest entry is committed: ends the joint configuration, or steps down if this
    /// leader was removed or demoted.
    pub(crate) fn advance_configuration<P: Payload>(&mut self, core: &mut Core<P>) -> Standing {
        let current = core.membership();
        if current.set_by.index > core.log.commit() || !self.has_committed_in_term(core) {
            return Standing::Leads;
        }
        if !current.configuration.is_joint() {
            if current.configuration.is_voter(core.id()) {
                return Standing::Leads;
            }
            self.hand_over(core);
            return Standing::StepsDown;
        }
        let stays = current.configuration.voters.contains(&core.id());
        if !stays
            && !std::mem::replace(&mut self.tried_transfer, true)
            && self.transfer.is_none()
            && let Some(to) = self.best_successor(core)
        {
            return self.transfer(core, to);
        }
        // Append nothing during a leadership transfer. The new leader continues the change, or this leader does if the
        // transfer fails.
        if self.transfer.is_none() {
            let next = core.configuration().left();
            self.append_configuration(core, &next);
        }
        Standing::Leads
    }
}

impl fmt::Display for ConfigurationError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigurationError::NotLeader { leader: Some(leader) } => {
                write!(formatter, "not the leader; the leader is replica {leader}")
            }
            ConfigurationError::NotLeader { leader: None } => {
                formatter.write_str("not the leader, and no leader is known")
            }
            ConfigurationError::Transferring => formatter.write_str("leadership is being transferred"),
            ConfigurationError::TermNotCommitted => {
                formatter.write_str("the leader has not committed an entry of its own term yet")
            }
            ConfigurationError::InProgress => {
                formatter.write_str("the previous membership change is still in progress")
            }
            ConfigurationError::Stale { set_by } => {
                write!(formatter, "the configuration has since been changed by log entry {}", set_by.index)
            }
            ConfigurationError::Mismatch { replica } => {
                write!(formatter, "replica {replica} does not have the role that the change expects")
            }
            ConfigurationError::Nothing => formatter.write_str("nothing would change"),
            ConfigurationError::NoVoterLeft => formatter.write_str("no voter would be left"),
            ConfigurationError::NoQuorum => {
                formatter.write_str("the reachable, healthy voters would not form a quorum")
            }
            ConfigurationError::TooManyMembers => formatter.write_str("there would be too many members"),
            ConfigurationError::NotCaughtUp { replica } => {
                write!(formatter, "replica {replica} has not caught up yet")
            }
            ConfigurationError::Suspect { replica } => {
                write!(formatter, "replica {replica} may have lost acknowledged entries")
            }
        }
    }
}

impl std::error::Error for ConfigurationError {}
