//! Executes the jobs that split and merge shards, and removes emptied shards. It acts only on the leader of shard 0.
//!
//! Each job has its own task, so that no other work delays the change of the map. [`super::plan`] derives every step
//! from replicated state. The only thing that a new leader does not know is how long a target has been unavailable.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, select};
use krita_node_failure::Failure;
use krita_node_machine::command::transfer::{TransferAction, TransferId};
use krita_node_machine::ownership::Stage;
use krita_node_metadata::{
    Command, Job, JobKind, JobNumber, JobState, META_SHARD, MetaState, Shard, ShardNumber, Transfer,
    TransferPhase,
};
use krita_node_request::Lifecycle;
use krita_node_shard::handles::{Handles, LogClock};
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::host::{MetaGroup, ShardRequests};
use crate::transfer::RETRY_INTERVAL;
use crate::transfer::plan::{Next, Situation, is_unused, may_seed};
use crate::transfer::recovery::{Conflict, RESET_RETRY_INTERVAL, check_reset};
use crate::transfer::remote::{Remote, Report};

/// How often a job's progress is recorded in shard 0.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a failed long poll, or a failed change of the map. The range may be unavailable meanwhile.
const SWITCH_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How often an emptied shard is checked.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(1);

pub struct TransferDriver {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    clock: Rc<LogClock>,
    tasks: RefCell<BTreeSet<Task>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Drive(JobNumber),
    Remove(ShardNumber),
}

/// The task of one job.
struct JobDriver<'a, H> {
    driver: &'a TransferDriver,
    host: &'a H,
    number: JobNumber,
}

/// What a job's task remembers between rounds.
struct Memory {
    /// The last obstacle to a reset that was logged.
    conflict: Option<Conflict>,
    reported_at: Instant,
}

impl TransferDriver {
    pub fn new(handles: &Handles<'_>) -> Self {
        let (runtime, lifecycle, clock) =
            (handles.runtime.clone(), handles.lifecycle.clone(), handles.clock.clone());
        Self { runtime, lifecycle, clock, tasks: RefCell::default() }
    }

    /// Starts a task for each job that has none, if this core leads shard 0.
    pub fn tick(self: &Rc<Self>, host: &(impl MetaGroup + ShardRequests + Clone + 'static)) {
        let Some(state) = self.leader_state(host) else { return };
        let emptied = state.map().shards().filter(|(number, shard)| is_emptied(*number, shard));
        let jobs = state.transfers().map(|(job, _)| Task::Drive(job));
        for task in jobs.chain(emptied.map(|(number, _)| Task::Remove(number))) {
            if self.tasks.borrow_mut().insert(task) {
                self.runtime.spawn(
                    TaskClass::Foreground,
                    "drive-transfer",
                    self.clone().run(host.clone(), task),
                );
            }
        }
    }

    async fn run(self: Rc<Self>, host: impl MetaGroup + ShardRequests, task: Task) {
        match task {
            Task::Drive(number) => {
                let job = JobDriver { driver: &self, host: &host, number };
                select(pin!(job.take_steps()), pin!(job.switch_after_take_over())).await;
            }
            Task::Remove(shard) => {
                self.try_to_remove(&host, shard).await;
                self.runtime.sleep(REMOVAL_INTERVAL).await;
            }
        }
        self.tasks.borrow_mut().remove(&task);
    }

    /// Removes an emptied shard once it has no commit decisions left, because participants treat a removed
    /// coordinator's transactions as aborted.
    async fn try_to_remove(&self, host: &(impl MetaGroup + ShardRequests), shard: ShardNumber) {
        let Some(state) = self.leader_state(host) else { return };
        let Some(expected) = state.map().shard(shard).map(|shard| shard.version) else { return };
        let remote = Remote { host, shard, id: TransferId::default() };
        let is_unused = is_unused(&state, shard);
        let is_removable =
            remote.inspect().await.map_or(is_unused, |Report { ownership, is_in_use, .. }| {
                // After a forced recovery, the shard may have the only copy of a range, whatever the map says.
                let has_range = ownership.range().is_some() || matches!(ownership.stage(), Stage::Sealed(_));
                !has_range && (is_unused || !(is_in_use || ownership.is_plain()))
            });
        if is_removable {
            host.try_command(&Command::RemoveShard { shard, expected }).await;
        }
    }

    fn leader_state(&self, host: &impl MetaGroup) -> Option<Arc<MetaState>> {
        let is_running = !self.lifecycle.is_ending() && !self.lifecycle.is_stopping();
        host.leader_state().filter(|_| is_running).map(|(_, state)| state)
    }
}

impl<'a, H: MetaGroup + ShardRequests> JobDriver<'a, H> {
    /// Runs until the job has ended, or this node no longer leads.
    async fn take_steps(&self) {
        let mut memory = Memory { conflict: None, reported_at: self.driver.runtime.now() };
        let mut target_seen_at = self.driver.runtime.now();
        while let Some((state, job, transfer)) = self.current() {
            let target = self.remote(transfer.target).inspect().await.ok();
            if target.is_some() {
                target_seen_at = self.driver.runtime.now();
            }
            let target_silence = self.driver.runtime.now().since(target_seen_at);
            let source = self.remote(transfer.source).inspect().await.ok();
            let (source, target) = (source.as_ref(), target.as_ref());
            let (state, job, least_free_bytes) = (&*state, &job, self.host.least_free_bytes(&state));
            let situation =
                Situation { state, job, transfer, source, target, target_silence, least_free_bytes };
            if !self.take_step(&situation, &mut memory).await {
                self.driver.runtime.sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns whether the job has advanced.
    async fn take_step(&self, situation: &Situation<'_>, memory: &mut Memory) -> bool {
        let (job, expected) = (self.number, situation.job.version);
        match situation.next() {
            Next::Wait => {
                self.report_progress(situation, memory).await;
                false
            }
            Next::Order(shard, TransferAction::Reset(_))
                if !self.may_reset(situation.state, shard, memory).await =>
            {
                self.driver.runtime.sleep(RESET_RETRY_INTERVAL).await;
                false
            }
            Next::Order(shard, action) => {
                let slice_count = situation.state.map().ring().slice_count();
                let result = self.remote(shard).commit(slice_count, action.clone(), Vec::new()).await;
                let error = result.as_ref().err().map(Failure::logged);
                self.host.record_attempt("commit a step of a split or merge", shard, error);
                if let Err(failure) = result {
                    tracing::debug!(job = job.0, reason = failure.message, "transfer step failed");
                    return false;
                }
                tracing::debug!(job = job.0, shard = shard.0, ?action, "committed a transfer step");
                true
            }
            Next::Switch => self.switch().await,
            Next::Fail(reason) => {
                tracing::warn!(job = job.0, reason, "cancelling a split or merge");
                self.host
                    .try_command(&Command::FailTransfer { job, expected, failure: reason.to_owned() })
                    .await
            }
            Next::Finish => {
                let stored = Some(situation.job.failure.as_str()).filter(|reason| !reason.is_empty());
                let (state, failure) = match (situation.transfer.phase, stored) {
                    (TransferPhase::Switched, _) => (JobState::Done, ""),
                    (TransferPhase::Copying, Some(reason)) => (JobState::Failed, reason),
                    (TransferPhase::Copying, None) => (JobState::Cancelled, ""),
                };
                self.host
                    .try_command(&Command::FinishJob { job, expected, state, failure: failure.to_owned() })
                    .await
            }
        }
    }

    async fn may_reset(&self, state: &MetaState, shard: ShardNumber, memory: &mut Memory) -> bool {
        let conflict = check_reset(self.host, state, shard).await.err();
        self.host.record_attempt("reset the hash range", shard, conflict.map(|it| it.to_string()).as_deref());
        let Some(conflict) = conflict else { return true };
        if memory.conflict.replace(conflict) != Some(conflict) {
            tracing::warn!(
                job = self.number.0,
                "cannot reset shard {shard} to its range in the map: {conflict}"
            );
        }
        false
    }

    /// Keeps a long poll open on the target, and changes the map as soon as the target has taken over the range. Never
    /// returns.
    async fn switch_after_take_over(&self) {
        while let Some((_, _, transfer)) =
            self.current().filter(|(.., it)| it.phase == TransferPhase::Copying)
        {
            let is_fine = match self.remote(transfer.target).await_take_over().await {
                Ok(report) if report.has_taken_over(transfer.range) => self.switch().await,
                Ok(report) => report.stage(TransferId(self.number.0)).moving_range().is_some(),
                Err(_) => false,
            };
            if !is_fine {
                self.driver.runtime.sleep(SWITCH_RETRY_INTERVAL).await;
            }
        }
        std::future::pending().await
    }

    async fn switch(&self) -> bool {
        let Some((_, job, _)) = self.current() else { return false };
        let at_ms = self.driver.clock.now_ms();
        self.host.try_command(&Command::SwitchRing { job: job.number, expected: job.version, at_ms }).await
    }

    async fn report_progress(&self, situation: &Situation<'_>, memory: &mut Memory) {
        let (job, now) = (situation.job, self.driver.runtime.now());
        let progress = situation.source.and_then(|source| source.progress.as_ref());
        let done = progress.filter(|progress| progress.job == job.number.0).map_or(0, |it| it.bytes_copied);
        if done > job.done && now >= memory.reported_at + PROGRESS_INTERVAL {
            memory.reported_at = now;
            let report = Command::ReportProgress { job: job.number, expected: job.version, done };
            // A lost report is replaced by the next.
            drop(self.host.propose_command(&report).await);
        }
    }

    /// The job, unless it has ended or this node no longer leads.
    fn current(&self) -> Option<(Arc<MetaState>, Job, Transfer)> {
        let state = self.driver.leader_state(self.host)?;
        let job = state.job(self.number).filter(|job| !job.state.has_ended())?.clone();
        let JobKind::Transfer(transfer) = job.kind else { return None };
        Some((state, job, transfer))
    }

    fn remote(&self, shard: ShardNumber) -> Remote<'a, H> {
        Remote { host: self.host, shard, id: TransferId(self.number.0) }
    }
}

/// Whether a shard's members must not change yet, because it is about to get a seed.
pub async fn awaits_seed(
    host: &(impl MetaGroup + ShardRequests),
    state: &MetaState,
    shard: ShardNumber,
) -> bool {
    let Some((number, transfer)) = state.transfers().find(|(_, it)| it.target == shard) else { return false };
    let Some(job) = state.job(number).filter(|job| may_seed(state, job, &transfer)) else { return false };
    let inspect = async |shard| Remote { host, shard, id: TransferId(number.0) }.inspect().await.ok();
    let (source, target) = join(inspect(transfer.source), inspect(shard)).await;
    let (source, target) = (source.as_ref(), target.as_ref());
    let (target_silence, least_free_bytes) = (Duration::ZERO, host.least_free_bytes(state));
    Situation { state, job, transfer, source, target, target_silence, least_free_bytes }.awaits_seed()
}

fn is_emptied(number: ShardNumber, shard: &Shard) -> bool {
    number != META_SHARD && shard.arc_start.is_none() && shard.transfer.is_none()
}
