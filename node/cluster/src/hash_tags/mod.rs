//! The work that hash tags require of a data shard's leader.
//!
//! The leader makes its shard follow shard 0 while hash tags are being turned on: `krita_node_machine::tags` applies
//! the steps, and `cluster::tag_driver` advances the phase. With hash tags on, it samples a shard that is too large.
//! Nothing here is durable, so any new leader starts again. The core's tick starts at most one task for each shard.
//!
//! # What else depends on positions
//!
//! - The retry of a write to a tagged key would reach another shard. A shard is therefore clean only once its earlier
//!   sessions have been unused, or it has observed, for a minute, after which they cannot register elsewhere. A REST or
//!   gRPC client that uses one session in all slices must not retry such a write after that minute.
//! - A write with a tagged key gets another digest, so an earlier idempotency key's retry fails at its claim.
//! - A shard drops its history through the last change to a tagged key, once a continuous backup has passed it. A watch
//!   that is further behind then fails instead of skipping that change.
//! - A snapshot's view keeps its placement. Indexes need no rebuild, because no tagged key is stored.
//!
//! While shard 0 has no quorum, fences stay, and only tagged keys are unavailable. If a forced recovery discards a
//! fence, the shard commits `Enable` and purges the keys that belong elsewhere. The operator must then run
//! `kritactl verify`, and recreate any index that lacks entries. If shard 0 loses the attempt's end, the operator
//! repeats the command.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::tags::{TagAction, TagStep};
use krita_node_machine::tags::TagCheck;
use krita_node_metadata::{MetaState, Setting, TagPhase};
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::leader_handle::LeaderTerm;
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet, ShardTasks};
use krita_node_shard::replica::Replica;
use krita_proto::v1::hash_tag_report::State;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::hash_tags::scan::Scanner;

mod scan;

/// How long a task rests after a failure, or while it waits for the shard to delete a key.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How often the sizes of the shards are checked.
const SIZE_INTERVAL: Duration = Duration::from_secs(1);

const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the tasks of the shards that one core leads.
pub struct HashTags {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    tasks: ShardTasks,
    sizes_due_at: Cell<Instant>,
}

/// What a shard's leader has to do.
#[derive(Clone, Copy)]
enum Work {
    Commit(TagStep),
    /// Search the shard for tagged keys, for this attempt.
    Search(u64),
    /// Sample the shard's bytes.
    Census,
    /// Discard the sample of a shard that is no longer too large.
    DropCensus,
}

impl HashTags {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            tasks: ShardTasks::default(),
            sizes_due_at: Cell::default(),
        }
    }

    /// Starts a task for each shard that has work. Reads nothing from disk, and proposes nothing.
    pub fn tick(self: &Rc<Self>) {
        let Some(state) = self.meta.state().clone() else { return };
        let now = self.runtime.now();
        let are_sizes_due = self.sizes_due_at.get() <= now;
        if are_sizes_due {
            self.sizes_due_at.set(now + SIZE_INTERVAL);
        }
        let tasks = self.tasks.begin(&self.replicas, |replica| {
            let census = || are_sizes_due.then(|| self.census_work(replica, &state)).flatten();
            let work = self.switch_work(replica, &state).or_else(census)?;
            Some((self.leader.term_of(replica), work))
        });
        // A scan limits its own rate.
        for (term, work) in tasks {
            self.runtime.spawn(TaskClass::Foreground, "hash-tags", self.clone().run(term, work));
        }
    }

    /// What the replica's shard must do to follow `state`, which may be arbitrarily old. Nothing unless the replica
    /// leads.
    fn switch_work(&self, replica: &Replica, state: &MetaState) -> Option<Work> {
        let (machine, phase, current) = (replica.led_machine()?, state.tag_phase(), state.tag_switch.attempt);
        if machine.has_hash_tags() {
            return None;
        }
        let (shard, slice_count) = (replica.shard(), state.map().ring().slice_count());
        let commit = |action, attempt| Some(Work::Commit(TagStep { action, attempt, shard, slice_count }));
        match machine.tag_check() {
            _ if phase == TagPhase::On => commit(TagAction::Enable, 0),
            None if current == 0 => None,
            None => commit(TagAction::Observe, current),
            // Metadata from before the attempt says nothing about its end.
            Some(check) if state.applied_index() < check.attempt() => None,
            Some(check) if check.attempt() != current => commit(TagAction::Lift, check.attempt()),
            Some(TagCheck::Fenced { .. } | TagCheck::Observing { seen: Some(_), .. }) => None,
            // A transfer can still bring history records, so wait for its end.
            Some(TagCheck::Observing { .. }) if replica.tag_search(current).is_none() => {
                state.transfers().next().is_none().then_some(Work::Search(current))
            }
            Some(TagCheck::Observing { .. }) => {
                let is_clean = replica.tag_report(self.runtime.now()).state() == State::Clean;
                commit(TagAction::Fence, current).filter(|_| is_clean && phase == TagPhase::Fencing)
            }
        }
    }

    fn census_work(&self, replica: &Replica, state: &MetaState) -> Option<Work> {
        let ownership = replica.led_machine().filter(|machine| machine.has_hash_tags())?.ownership();
        if replica.state().stored_bytes() <= state.settings().get(Setting::ShardBytesMax) {
            return replica.tag_findings()?.census.as_ref().map(|_| Work::DropCensus);
        }
        let is_in_transfer = ownership.has_foreign_keys() || ownership.stage().moving_range().is_some();
        let is_due = replica
            .byte_census()
            .is_none_or(|census| census.due_at <= self.runtime.now() && census.applied != replica.applied());
        (is_due && !is_in_transfer).then_some(Work::Census)
    }

    async fn run(self: Rc<Self>, term: LeaderTerm, work: Work) {
        let scanner =
            Scanner { runtime: &self.runtime, lifecycle: &self.lifecycle, meta: &self.meta, term: &term };
        let result = match work {
            Work::Commit(step) => self.commit(&term, step).await,
            Work::Search(attempt) => scanner.search(attempt).await,
            Work::Census => scanner.take_census().await,
            Work::DropCensus => scanner.record(|findings| findings.census = None),
        };
        term.record_attempt("inspect hash tags", result.as_ref().err());
        if let Err(failure) = result {
            tracing::debug!(shard = term.shard().0, reason = failure.message, "a task for hash tags failed");
            self.runtime.sleep(RETRY_INTERVAL).await;
        }
        self.tasks.finish(term.shard());
    }

    async fn commit(&self, term: &LeaderTerm, step: TagStep) -> Result<(), Failure> {
        let deadline = self.runtime.now() + STEP_TIMEOUT;
        let tagged = term.inspect(|replica| replica.tag_search(step.attempt).map(|it| it.history_version))?;
        // Readers filter the history by position, and would skip the changes of a key whose position has changed.
        // Dropping them makes such a reader fail instead.
        if let (TagAction::Fence, Some(version @ 1..)) = (step.action, tagged) {
            term.commit(Step::History(HistoryStep::Trim(version)), Vec::new(), deadline).await?;
        }
        term.commit(Step::Tags(step), Vec::new(), deadline).await.map(drop)
    }
}
