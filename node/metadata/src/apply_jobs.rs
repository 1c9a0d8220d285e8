//! Applies the commands that report a job's progress, cancel it or finish it.

use krita_proto::old_logs;

use crate::job::{Change, Job, JobKind, JobState};
use crate::map::{Role, Shard};
use crate::member::MemberState;
use crate::refusal::{Effect, Outcome, Refusal};
use crate::state::{MetaState, check_version};
use crate::transfer::{Transfer, TransferPhase};
use crate::types::{FAILURE_BYTES_MAX, JobNumber, NodeNumber, Version, node_of};

impl MetaState {
    /// Applies [`crate::Command::ReportProgress`].
    pub(crate) fn report_progress(
        &mut self,
        at: Version,
        number: JobNumber,
        expected: Version,
        done: u64,
    ) -> Outcome {
        self.expect_running(number, expected)?;
        let job = self.jobs.get_mut(&number).expect("it was found above");
        if job.done == done {
            return Ok(Effect::Unchanged);
        }
        job.done = done;
        job.total = job.total.max(done);
        job.version = at;
        Ok(Effect::Changed)
    }

    /// Cancels a job. For a replica change or a transfer, the job's driver then rolls it back. For a drain or a
    /// decommission, the node is recommissioned immediately.
    pub(crate) fn cancel_job(&mut self, at: Version, number: JobNumber, expected: Version) -> Outcome {
        let job = self.expect_running(number, expected)?;
        match job.kind {
            JobKind::Transfer(Transfer { phase: TransferPhase::Switched, .. }) => {
                return Err(Refusal::Job { job: number, why: "the hash range has already moved" });
            }
            JobKind::Change(_) | JobKind::Transfer(_) => {
                if job.state == JobState::Cancelling {
                    return Ok(Effect::Unchanged);
                }
                let job = self.jobs.get_mut(&number).expect("it was found above");
                job.state = JobState::Cancelling;
                job.version = at;
            }
            JobKind::Drain(node) | JobKind::Decommission(node) => self.recommission(at, number, node)?,
        }
        Ok(Effect::Changed)
    }

    pub(crate) fn fail_transfer(
        &mut self,
        at: Version,
        number: JobNumber,
        expected: Version,
        failure: &str,
    ) -> Outcome {
        if !matches!(self.expect_running(number, expected)?.kind, JobKind::Transfer(_)) {
            return Err(Refusal::Job { job: number, why: "it does not move a hash range" });
        }
        if failure.is_empty() || failure.len() > FAILURE_BYTES_MAX {
            return Err(Refusal::Invalid("a failed job must have a reason of at most 256 bytes"));
        }
        let effect = self.cancel_job(at, number, expected)?;
        if effect == Effect::Changed {
            self.jobs.get_mut(&number).expect("it was found above").failure = failure.to_owned();
        }
        Ok(effect)
    }

    fn recommission(&mut self, at: Version, job: JobNumber, node: NodeNumber) -> Result<(), Refusal> {
        let follows = self.map.meta_group().replica_on(node).is_some();
        let member = self.members.get_mut(&node).ok_or(Refusal::UnknownMember(node))?;
        if member.state == MemberState::Retired {
            return Err(Refusal::Job { job, why: "the node has been retired" });
        }
        member.state = if follows { MemberState::Active } else { MemberState::Joining };
        member.version = at;
        self.end_node_jobs(at, node, |kind| match kind {
            JobKind::Drain(_) | JobKind::Decommission(_) => Some((JobState::Cancelled, "")),
            JobKind::Change(_) | JobKind::Transfer(_) => None,
        });
        Ok(())
    }

    pub(crate) fn finish_job(
        &mut self,
        at: Version,
        number: JobNumber,
        expected: Version,
        (state, failure): (JobState, &str),
    ) -> Outcome {
        let job = self.expect_running(number, expected)?;
        if failure.len() > FAILURE_BYTES_MAX || (state == JobState::Failed) == failure.is_empty() {
            return Err(Refusal::Invalid(
                "a failed job must have a reason of at most 256 bytes, and other jobs must have none",
            ));
        }
        if let Some(why) = self.cannot_end(job, state) {
            return Err(Refusal::Job { job: number, why });
        }
        self.end_job(at, number, state, failure);
        Ok(Effect::Changed)
    }

    /// Ends a running job, and frees its shards.
    pub(super) fn end_job(&mut self, at: Version, number: JobNumber, state: JobState, failure: &str) {
        match self.jobs[&number].kind {
            JobKind::Change(change) => {
                let shard = self.map.shard_mut(change.shard);
                shard.job = None;
                shard.version = at;
            }
            JobKind::Transfer(transfer) => self.set_transfer_slots(at, &transfer, None),
            JobKind::Drain(_) | JobKind::Decommission(_) => {}
        }
        let job = self.jobs.get_mut(&number).expect("it was found above");
        job.state = state;
        job.version = at;
        job.failure = failure.to_owned();
        if state == JobState::Done {
            job.done = job.total;
        }
        self.forget_old_jobs();
    }

    /// Why the job cannot end in `state`, or `None` if it can.
    fn cannot_end(&self, job: &Job, state: JobState) -> Option<&'static str> {
        match (job.kind, state) {
            (_, JobState::Running | JobState::Cancelling) => Some("the requested state is not a final state"),
            (JobKind::Change(change), JobState::Done) => {
                let shard = self.map.shard(change.shard).expect("a job's shard is in the map");
                (!change.is_reached(&shard.replicas))
                    .then_some("the shard has not reached the target configuration")
            }
            (JobKind::Change(change), JobState::Cancelled | JobState::Failed) => {
                if job.state != JobState::Cancelling {
                    return Some("it was not cancelled");
                }
                let shard = self.map.shard(change.shard).expect("a job's shard is in the map");
                match self.will_never_enter(&change, shard) {
                    true => None,
                    false => not_undone(&change, shard),
                }
            }
            (JobKind::Transfer(transfer), JobState::Done) => {
                (transfer.phase != TransferPhase::Switched).then_some("the hash range has not moved yet")
            }
            // A transfer that has switched the ring is never in the `Cancelling` state.
            (JobKind::Transfer(_), JobState::Cancelled | JobState::Failed) => {
                (job.state != JobState::Cancelling).then_some("it was not cancelled")
            }
            (JobKind::Drain(node), JobState::Done) => {
                let (held, of_meta) = self.map.held_by(node);
                (held > of_meta).then_some("the node still holds replicas")
            }
            (JobKind::Decommission(_), JobState::Done) => {
                Some("a decommission finishes only when the node is removed")
            }
            (JobKind::Drain(_) | JobKind::Decommission(_), JobState::Cancelled | JobState::Failed) => {
                Some("cancel the job to return the node to service")
            }
        }
    }

    /// Whether the change's new replica can never be added. That is so if it was never in the shard and its node is
    /// retired or removed, because shard leaders refuse to add it. A rollback then cannot add and remove the replica,
    /// which [`not_undone`] would otherwise require.
    ///
    /// A leader that does not yet know of the retirement could still execute a delayed command to add the replica. The
    /// shard's next membership change invalidates that command.
    pub(crate) fn will_never_enter(&self, change: &Change, shard: &Shard) -> bool {
        let is_gone = |id| {
            let member = self.member(node_of(id));
            member.is_none_or(|member| member.state == MemberState::Retired)
        };
        self.feature >= old_logs::ORPHANED_JOBS
            && change.enters_new
            && !shard.is_joint()
            && change.enters.is_some_and(|id| is_gone(id) && shard.replica(id).is_none())
    }

    pub(super) fn expect_running(&self, number: JobNumber, expected: Version) -> Result<&Job, Refusal> {
        let job = self.jobs.get(&number).ok_or(Refusal::UnknownJob(number))?;
        if job.state.has_ended() {
            return Err(Refusal::UnknownJob(number));
        }
        check_version(expected, job.version)?;
        Ok(job)
    }
}

/// Why a change does not yet count as rolled back, or `None` if it does.
///
/// If the job created a replica, a command to add it may be in flight. That command stays valid until the configuration
/// changes, because it names a configuration index. The job must not end before then, or the replica could appear on a
/// node that has since been removed. Other commands name existing replicas, and at worst produce a configuration that
/// the planner changes again.
fn not_undone(change: &Change, shard: &Shard) -> Option<&'static str> {
    if change.enters_new && shard.configuration_index <= change.base_index {
        return Some(
            "a membership change may still be in flight: the shard's configuration has not changed since the job began",
        );
    }
    if shard.is_joint() {
        return Some("the shard is in a joint configuration");
    }
    let entered = change.enters.and_then(|id| shard.replica(id)).map(|replica| replica.role);
    match entered {
        None => None,
        Some(Role::Learner) if !change.enters_new => None,
        Some(Role::Learner | Role::Voter | Role::Incoming | Role::Outgoing) => {
            Some("the new replica is still in the Raft group")
        }
    }
}
