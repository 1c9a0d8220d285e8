//! Decides the next step of a job: a pure function of the job, the map and the shard leader's report.
//!
//! The meta leader calls this for each running job whenever it has a new report of the shard, and executes the result.
//! A job's progress is stored only in the metadata and in the shard's own configuration, so a new meta leader resumes
//! where the previous one stopped. Repeating a step is harmless:
//!
//! - Each command to a shard names the index of the configuration that it changes. The shard's leader rejects it once
//!   the configuration has changed.
//! - The map is updated first, so no command builds on a configuration that the map lacks.
//!
//! A replica moves in four steps. The new replica is added as a learner. It catches up. One joint configuration, which
//! the shard leaves automatically, promotes it and demotes the old replica. Finally the old replica is removed. If the
//! old replica is the leader, it first transfers leadership. If it is the only voter, the new replica is promoted first
//! and takes over leadership, and then the old one is demoted.
//!
//! A move that is cancelled before the promotion is rolled back, and a later one is completed. The command to add the
//! learner may still be in flight, so a rollback adds and removes that learner itself, which makes the command stale.

use krita_raft::ReplicaId;

use crate::command::Command;
use crate::job::{Change, Job, JobKind, JobState};
use crate::map::{Replica, Role};
use crate::state::MetaState;
use crate::types::{NodeNumber, ShardNumber, generation_of, node_of};

/// A shard leader's report of its Raft group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardView {
    /// The index of the committed configuration in the shard's own log.
    pub configuration_index: u64,
    /// The configuration, sorted by id.
    pub replicas: Vec<Replica>,
    /// The leader.
    pub leader: ReplicaId,
    /// The replicas that have kept up with the leader's log for one catch-up round.
    pub caught_up: Vec<ReplicaId>,
    /// The learners that may have lost acknowledged data.
    pub suspect: Vec<ReplicaId>,
}

/// A command for a shard's leader, which executes it only while the shard's configuration has the given index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardOrder {
    /// The shard.
    pub shard: ShardNumber,
    /// The index of the configuration that the command changes.
    pub configuration_index: u64,
    /// What to do.
    pub action: ShardAction,
}

/// A membership change or leadership transfer that a shard's leader executes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardAction {
    /// Adds a new replica as a learner.
    AddLearner(ReplicaId),
    /// Promotes a learner, demotes a voter, or does both atomically.
    Swap {
        /// The learner to promote. It has caught up.
        promote: Option<ReplicaId>,
        /// The voter to demote. It is not the leader.
        demote: Option<ReplicaId>,
    },
    /// Removes a learner from the group.
    RemoveLearner(ReplicaId),
    /// Transfers leadership to a voter.
    TransferLeader(ReplicaId),
}

/// The next step of a job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// Do nothing until the situation changes.
    Wait(Waiting),
    /// Propose this in shard 0.
    Propose(Command),
    /// Send this to the shard's leader.
    Order(ShardOrder),
}

/// What a job waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Waiting {
    /// The job waits for a current report from the shard's leader.
    ForLeader,
    /// The job waits for the new replica to catch up.
    ForCatchUp,
    /// The job waits for the first replica of a split's new shard to get its data.
    ForSeed,
    /// The job waits for the shard to leave its joint configuration, which the shard does automatically.
    ForJointEnd,
    /// The job waits for a voter that can take the leadership, or for more live voters.
    ForVoters,
    /// The job waits for other jobs to move the replicas off its node.
    ForOthers,
    /// The job has ended.
    HasEnded,
}

/// The command that records a shard's configuration in the map, if it is newer than the recorded one.
pub fn follow(state: &MetaState, shard: ShardNumber, view: &ShardView) -> Option<Command> {
    let known = state.map().shard(shard)?;
    (view.configuration_index > known.configuration_index).then(|| Command::RecordConfiguration {
        shard,
        configuration_index: view.configuration_index,
        replicas: view.replicas.clone(),
    })
}

/// Returns the next step of `job`. `view` is the latest report from the shard's leader. `is_live` returns whether a
/// node is currently reachable, and `is_impaired` whether it is slow or reports any other health problem.
pub fn next(
    state: &MetaState,
    job: &Job,
    view: Option<&ShardView>,
    is_live: impl Fn(NodeNumber) -> bool,
    is_impaired: impl Fn(NodeNumber) -> bool,
) -> Next {
    if job.state.has_ended() {
        return Next::Wait(Waiting::HasEnded);
    }
    match job.kind {
        JobKind::Change(change) => {
            let Some(view) = view else { return Next::Wait(Waiting::ForLeader) };
            if let Some(command) = follow(state, change.shard, view) {
                return Next::Propose(command);
            }
            let shard = state.map().shard(change.shard).expect("a job's shard is in the map");
            if view.configuration_index < shard.configuration_index {
                // The report is stale.
                return Next::Wait(Waiting::ForLeader);
            }
            ChangeDriver { state, job, change, view, is_live, is_impaired: &is_impaired }.next()
        }
        JobKind::Drain(node) => {
            let (held, of_meta) = state.map().held_by(node);
            node_job_next(job, held - of_meta, true)
        }
        JobKind::Decommission(node) => {
            let (held, of_meta) = state.map().held_by(node);
            node_job_next(job, held - of_meta, false)
        }
        // This function does not advance transfers, which have their own driver.
        JobKind::Transfer(_) => Next::Wait(Waiting::ForOthers),
    }
}

/// Reports the progress of emptying a node. A drain finishes once the node has no data replicas.
fn node_job_next(job: &Job, held: u64, ends: bool) -> Next {
    let done = job.total.saturating_sub(held);
    if held == 0 && ends {
        return Next::Propose(Command::FinishJob {
            job: job.number,
            expected: job.version,
            state: JobState::Done,
            failure: String::new(),
        });
    }
    if done > job.done {
        return Next::Propose(Command::ReportProgress { job: job.number, expected: job.version, done });
    }
    Next::Wait(Waiting::ForOthers)
}

struct ChangeDriver<'a, IsLive> {
    state: &'a MetaState,
    job: &'a Job,
    change: Change,
    view: &'a ShardView,
    is_live: IsLive,
    is_impaired: &'a dyn Fn(NodeNumber) -> bool,
}

impl<IsLive: Fn(NodeNumber) -> bool> ChangeDriver<'_, IsLive> {
    fn next(&self) -> Next {
        if self.view.replicas.iter().any(|replica| replica.role.is_half()) {
            return Next::Wait(Waiting::ForJointEnd);
        }
        if self.change.is_reached(&self.view.replicas) {
            return self.finish(JobState::Done, "");
        }
        let enters = self.change.enters.map(|id| (id, self.role(id)));
        // Once the new replica votes, finishing the change is the fastest way to a healthy configuration.
        let is_committed = matches!(enters, Some((_, Some(Role::Voter))));
        if self.job.state == JobState::Cancelling && !is_committed {
            return self.undo();
        }
        match enters {
            Some((id, _)) if !is_committed && (self.cannot_take(id) || self.cannot_repair(id)) => {
                Next::Propose(Command::CancelJob { job: self.job.number, expected: self.job.version })
            }
            Some((id, None)) if self.change.enters_new && !self.was_in_group(id) => {
                self.order(ShardAction::AddLearner(id))
            }
            // The new replica was in the group, but has been removed or lost. Its id cannot be reused, so cancel the
            // job.
            Some((_, None)) => {
                Next::Propose(Command::CancelJob { job: self.job.number, expected: self.job.version })
            }
            Some((id, Some(Role::Learner))) if !self.change.enters_as_learner => self.promote(id),
            Some((_, Some(Role::Learner | Role::Voter | Role::Incoming | Role::Outgoing))) | None => {
                self.leave()
            }
        }
    }

    fn was_in_group(&self, id: ReplicaId) -> bool {
        let shard = self.state.map().shard(self.change.shard);
        shard.is_some_and(|shard| generation_of(id) <= shard.generation_seen)
    }

    fn promote(&self, enters: ReplicaId) -> Next {
        if !self.view.caught_up.contains(&enters) {
            return Next::Wait(Waiting::ForCatchUp);
        }
        let leaving = self.change.leaves.filter(|id| self.role(*id) == Some(Role::Voter));
        let Some(leaves) = leaving else {
            return self.swap(Some(enters), None);
        };
        if self.view.leader != leaves {
            return self.swap(Some(enters), Some(leaves));
        }
        match self.successor(leaves).filter(|id| !(self.is_impaired)(node_of(*id))) {
            Some(successor) => self.order(ShardAction::TransferLeader(successor)),
            // No other voter would keep the leadership, so promote the new one first.
            None => self.swap(Some(enters), None),
        }
    }

    fn leave(&self) -> Next {
        let Some(leaves) = self.change.leaves else { return Next::Wait(Waiting::ForVoters) };
        match self.role(leaves) {
            Some(Role::Learner) => self.order(ShardAction::RemoveLearner(leaves)),
            Some(Role::Voter) if self.view.leader == leaves => match self.successor(leaves) {
                Some(successor) => self.order(ShardAction::TransferLeader(successor)),
                None => Next::Wait(Waiting::ForVoters),
            },
            Some(Role::Voter) => self.swap(None, Some(leaves)),
            Some(Role::Incoming | Role::Outgoing) | None => Next::Wait(Waiting::ForJointEnd),
        }
    }

    /// Changes the voters, unless fewer than a majority of the resulting voters would be live.
    fn swap(&self, promote: Option<ReplicaId>, demote: Option<ReplicaId>) -> Next {
        let votes = |replica: &&Replica| match replica.role {
            Role::Voter => Some(replica.id) != demote,
            Role::Learner => Some(replica.id) == promote,
            Role::Incoming | Role::Outgoing => false,
        };
        let voters = || self.view.replicas.iter().filter(votes);
        let live = voters().filter(|replica| (self.is_live)(replica.node())).count();
        if live < voters().count() / 2 + 1 {
            return Next::Wait(Waiting::ForVoters);
        }
        self.order(ShardAction::Swap { promote, demote })
    }

    fn undo(&self) -> Next {
        match self.change.enters {
            Some(enters) if self.change.enters_new && self.role(enters).is_some() => {
                self.order(ShardAction::RemoveLearner(enters))
            }
            // A command to add the replica may still be in flight. Adding and removing the replica invalidates it.
            Some(enters)
                if self.change.enters_new
                    && self.view.configuration_index <= self.change.base_index
                    && !self.will_never_enter() =>
            {
                self.order(ShardAction::AddLearner(enters))
            }
            // If the leaving replica is already demoted, finish the removal instead of rolling it back.
            Some(_) | None => match self.change.leaves {
                Some(leaves) if self.change.enters.is_none() && self.role(leaves) == Some(Role::Learner) => {
                    self.leave()
                }
                Some(_) | None => self.abort(),
            },
        }
    }

    fn abort(&self) -> Next {
        match self.change.enters {
            Some(enters) if self.cannot_take(enters) => {
                self.finish(JobState::Failed, "the target node cannot take the replica")
            }
            Some(_) | None => self.finish(JobState::Cancelled, ""),
        }
    }

    /// Whether the node of the entering replica is down or is leaving the cluster.
    fn cannot_take(&self, enters: ReplicaId) -> bool {
        let member = self.state.member(node_of(enters));
        member.is_none_or(|member| member.is_down() || member.state.is_leaving())
    }

    /// Whether the entering replica is suspect and cannot be repaired. Its repair needs a response from every voter,
    /// but some voter is unreachable, possibly the one being replaced. A new, empty replica needs no such responses.
    fn cannot_repair(&self, enters: ReplicaId) -> bool {
        let is_silent = |replica: &Replica| replica.role == Role::Voter && !(self.is_live)(replica.node());
        self.view.suspect.contains(&enters) && self.view.replicas.iter().any(is_silent)
    }

    fn will_never_enter(&self) -> bool {
        let shard = self.state.map().shard(self.change.shard);
        shard.is_some_and(|shard| self.state.will_never_enter(&self.change, shard))
    }

    /// A live voter other than `leaves` to take over leadership. Caught-up voters rank first, because no other can take
    /// it. Next come those that are not impaired, which keep it, the preferred leader, and `leader_zones`.
    fn successor(&self, leaves: ReplicaId) -> Option<ReplicaId> {
        let preferred = self.state.map().shard(self.change.shard).map(|shard| shard.preferred_leader);
        let can = |replica: &&Replica| {
            replica.role == Role::Voter && replica.id != leaves && (self.is_live)(replica.node())
        };
        let candidates = self.view.replicas.iter().filter(can).map(|replica| replica.id);
        candidates.min_by_key(|id| {
            let zone = crate::zones::zone_rank(self.state, node_of(*id));
            (
                !self.view.caught_up.contains(id),
                (self.is_impaired)(node_of(*id)),
                Some(*id) != preferred,
                zone,
            )
        })
    }

    fn role(&self, id: ReplicaId) -> Option<Role> {
        self.view.replicas.iter().find(|replica| replica.id == id).map(|replica| replica.role)
    }

    fn order(&self, action: ShardAction) -> Next {
        let (shard, configuration_index) = (self.change.shard, self.view.configuration_index);
        Next::Order(ShardOrder { shard, configuration_index, action })
    }

    fn finish(&self, state: JobState, failure: &str) -> Next {
        Next::Propose(Command::FinishJob {
            job: self.job.number,
            expected: self.job.version,
            state,
            failure: failure.to_owned(),
        })
    }
}
