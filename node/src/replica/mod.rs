//! One shard's replica on this core: its Raft group member, its state machine, and the requests that wait for them.
//!
//! Raft decides what is committed, the store keeps it, and the machine applies it. There is no I/O here: `emit`
//! writes what [`Replica::ready`] returns, and calls back. [`ReplicaLifecycle`] decides what the replica may do.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::{CheckpointMeta, ShardId, Store};
use krita_node_api::request::{
    Action, ClientRequest, Condition, KeyOperation, KeyOperationExt as _, Write, request_id,
};
use krita_node_api::responder::Responder;
use krita_node_base::clock::LogTime;
use krita_node_base::events;
use krita_node_base::failure::Failure;
use krita_node_base::wire::Payload;
use krita_node_machine as machine;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::Step;
use krita_node_machine::{Outcome, command};
use krita_node_meta as meta;
use krita_node_meta::node_of;
use krita_node_meta::replicated::entry_of;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::{counter, v1};
use krita_raft::{Change as RaftChange, Entry, Index, Raft, Ready, ReadyNumber, Term, Time};
use krita_runtime::{Instant, Notify, Runtime};

use crate::replica::blocked::Blocked;
use crate::replica::expiry::{Basis, Deadlines};
use crate::replica::hashes::Hashes;
use crate::replica::history::HistoryLeader;
use crate::replica::indexing::Cleaning;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::membership::RemovalWatch;
use crate::replica::proposals::{Answer, AnswerShape, BatchAdd, Proposals, Stamp, Waiter};
use crate::replica::read_ahead::ReadAhead;
use crate::replica::reads::PendingRead;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::Source;
use crate::replica::startup::Startup;
use crate::replica::subscriptions::Subscriptions;
use crate::replica::suspect::SuspectMark;
use crate::replica::transfer::TransferLeader;

mod accessors;
pub(crate) mod admin;
pub(crate) mod applying;
pub(crate) mod blocked;
pub(crate) mod expiry;
pub(crate) mod hashes;
pub(crate) mod history;
pub(crate) mod indexing;
pub(crate) mod install;
mod key_count;
pub(crate) mod lifecycle;
mod linearizable;
pub(crate) mod load;
mod membership;
pub(crate) mod owned;
pub(crate) mod pages;
pub(crate) mod patch;
pub(crate) mod proposals;
pub(crate) mod range_reads;
pub(crate) mod read_ahead;
pub(crate) mod reads;
pub(crate) mod receipts;
mod rejections;
pub(crate) mod shard_machine;
pub(crate) mod source;
mod startup;
pub(crate) mod subscriptions;
pub(crate) mod suspect;
pub(crate) mod transfer;
pub(crate) mod unconfirmed;
mod view_shares;
pub(crate) mod views;

/// A group that has had no leader for less than this counts as led: leadership is moving.
const HANDOVER_MAX: Duration = Duration::from_secs(1);

/// One replica.
///
/// Invariant: `applied <= apply_through`, and both only grow.
pub(crate) struct Replica<R: Runtime> {
    shard: u32,
    id: krita_raft::ReplicaId,
    /// Position among the logs of this core.
    log: usize,
    raft: Raft<Payload>,
    machine: ShardMachine,
    store: Store<R>,
    /// Where values are read.
    source: Rc<Source<R>>,
    /// Recent hashes of the applied state.
    hashes: Hashes,
    lifecycle: ReplicaLifecycle,
    removal_watch: RemovalWatch,
    /// This node and core, for replies.
    served_by: v1::ServedBy,
    leader: Option<krita_raft::ReplicaId>,
    /// When the last leader was lost.
    led_until: Option<Instant>,
    applied: Index,
    applied_term: Term,
    apply_through: Index,
    /// Applying waits for entries or versions that are being read.
    apply_paused: bool,
    /// Memory for the entries that are being applied, kept between rounds.
    applying: Vec<Entry<Payload>>,
    read_ahead: ReadAhead,
    /// Number of shards of the cluster.
    shard_count: u32,
    startup: Startup,
    log_time: LogTime,
    deadlines: Deadlines,
    proposals: Proposals,
    history: HistoryLeader,
    cleaning: Cleaning<R>,
    transfer: TransferLeader,
    reads: BTreeMap<u64, PendingRead>,
    /// Confirmed reads, each with the index that must be applied first.
    confirmed: VecDeque<(Index, PendingRead)>,
    /// What waits for keys that transactions keep.
    blocked: Vec<Blocked>,
    /// Keys were freed since `blocked` was looked at.
    has_freed_keys: bool,
    key_count: key_count::KeyCount,
    subscriptions: Subscriptions,
    next_token: u64,
    /// It is on the core's list of replicas that may have output.
    is_dirty: bool,
    /// Notified when `unflushed` reaches 0.
    flushed: Notify,
    /// The number of readies that wait for a log write.
    unflushed: usize,
    generation: u64,
    /// No automatic leadership transfer starts before this.
    next_transfer_at: Instant,
    /// Became leader since the last check.
    is_newly_elected: bool,
}

/// The parts of a new replica.
pub(crate) struct ReplicaParts<R: Runtime> {
    pub(crate) shard: u32,
    pub(crate) log: usize,
    pub(crate) raft: Raft<Payload>,
    pub(crate) machine: ShardMachine,
    pub(crate) source: Source<R>,
    pub(crate) now: Instant,
    pub(crate) served_by: v1::ServedBy,
    pub(crate) applied: Index,
    pub(crate) applied_term: Term,
    pub(crate) generation: u64,
    pub(crate) suspect_mark: Option<SuspectMark>,
    pub(crate) shard_count: u32,
}

/// The core's time in Raft's terms.
pub(crate) fn raft_time(now: Instant) -> Time {
    Time(now.as_nanoseconds())
}

impl<R: Runtime> Replica<R> {
    pub(crate) fn new(parts: ReplicaParts<R>) -> Self {
        let ReplicaParts {
            shard,
            log,
            raft,
            machine,
            source,
            now,
            served_by,
            applied,
            applied_term,
            generation,
            suspect_mark,
            shard_count,
        } = parts;
        let mut hashes = Hashes::default();
        hashes.reset(applied.0, machine.state_hash());
        let id = raft.status().id;
        let replica = Self {
            lifecycle: ReplicaLifecycle::new(suspect_mark),
            removal_watch: RemovalWatch::new(raft.applied_membership(), id, now),
            deadlines: Deadlines::new(),
            startup: Startup::new(&raft.status(), now),
            cleaning: Cleaning::new(machine.data(), now),
            shard,
            id,
            log,
            raft,
            machine,
            store: source.store.clone(),
            source: Rc::new(source),
            hashes,
            served_by,
            leader: None,
            led_until: None,
            applied,
            applied_term,
            apply_through: applied,
            apply_paused: false,
            applying: Vec::new(),
            read_ahead: ReadAhead::default(),
            shard_count,
            log_time: LogTime::default(),
            proposals: Proposals::default(),
            history: HistoryLeader::default(),
            transfer: TransferLeader::default(),
            reads: BTreeMap::new(),
            confirmed: VecDeque::new(),
            blocked: Vec::new(),
            has_freed_keys: false,
            key_count: Default::default(),
            subscriptions: Subscriptions::default(),
            next_token: 0,
            is_dirty: false,
            flushed: Notify::new(),
            unflushed: 0,
            generation,
            next_transfer_at: Instant::default(),
            is_newly_elected: false,
        };
        replica.learn_others();
        replica
    }

    /// The metadata of a checkpoint at the applied index.
    pub(crate) fn checkpoint_meta(&self) -> CheckpointMeta {
        CheckpointMeta {
            applied: krita_engine::Index(self.applied.0),
            term: krita_engine::Term(self.applied_term.0),
            configuration: self.raft.applied_membership().encode().into(),
            machine: self.machine.encode(),
            generation: self.generation,
        }
    }

    /// Tells Raft where the log on disk begins.
    pub(crate) fn update_log_start(&mut self) {
        let Some(first) = self.store.first_index(self.engine_shard()) else { return };
        let first = Index(first.0);
        // The store may have just installed a snapshot that Raft does not know about yet.
        if first <= self.applied.next() {
            self.raft.log_truncated_before(first);
        }
    }

    pub(crate) fn engine_shard(&self) -> ShardId {
        ShardId(self.shard)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader == Some(self.id)
    }

    /// Whether the group has a leader, or had one a moment ago: leadership moves all the time, which is no fault.
    pub(crate) fn is_led(&self, now: Instant) -> bool {
        self.leader.is_some() || self.led_until.is_some_and(|until| now < until + HANDOVER_MAX)
    }

    /// The leader's node, as far as this replica knows.
    pub(crate) fn leader_node(&self) -> Option<u32> {
        Some(node_of(self.leader?).0)
    }

    /// The log time that the next command would get, if this replica leads.
    pub(crate) fn log_time_at(&self, now: Instant, clock_ms: u64) -> u64 {
        let mut log_time = self.log_time;
        log_time.next(now, self.machine.log_time_ms(), clock_ms)
    }

    /// See [`ReplicaLifecycle::is_quarantined`].
    pub(crate) fn is_quarantined(&self) -> bool {
        self.lifecycle.is_quarantined()
    }

    /// The error for every request, if the replica has stopped.
    pub(crate) fn stopped_failure(&self) -> Option<Failure> {
        self.lifecycle.stop_reason().map(Failure::unavailable)
    }

    /// Proposes a write whose conditions are all on versions. The responder answers once it is applied.
    pub(crate) fn propose(&mut self, stamp: Stamp, write: Write, deadline: Instant, responder: Responder) {
        if let Some(failure) = self.stopped_failure() {
            return responder.fail(&failure);
        }
        let now = stamp.now;
        let log_time_ms = self.log_time.next(now, self.machine.log_time_ms(), stamp.clock_ms);
        let gets = write.operations.iter().filter(|operation| matches!(operation.action, Action::Get));
        gets.for_each(|get| self.source.load.count_key(&get.key));
        let (command, shape) = match build_command(write, log_time_ms, stamp.feature) {
            Ok(built) => built,
            Err(failure) => return responder.fail(&failure),
        };
        match self.propose_command(now, Payload(command.encode())) {
            Ok(at) => {
                self.log_time.proposed(now, log_time_ms);
                self.source.load.count_writes(command.operations());
                self.proposals.push(now, at, deadline, Waiter::Write { responder, shape });
            }
            Err(error) => responder.fail(&self.propose_failure(error)),
        }
    }

    /// Proposes a step of a transaction. The outcome comes once it is applied.
    pub(crate) fn propose_step(
        &mut self,
        stamp: Stamp,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<Outcome, Failure>> {
        let (sender, receiver) = oneshot::channel();
        self.propose_step_for(Waiter::Step(sender), stamp, request, operations, step, deadline);
        receiver
    }

    fn propose_step_for(
        &mut self,
        waiter: Waiter,
        stamp: Stamp,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) {
        if let Some(failure) = self.stopped_failure() {
            return waiter.fail(failure);
        }
        let now = stamp.now;
        let log_time_ms = self.log_time.next(now, self.machine.log_time_ms(), stamp.clock_ms);
        // The keys of a commit were counted when they were prepared, and no client has requested imported keys.
        let is_load = !matches!(step, Step::Finish { .. } | Step::Transfer(_));
        let tells_digest = stamp.feature >= Feature::TransactionDigests.version() && request.digest != 0;
        let command = WriteCommand::of_step(log_time_ms, request.id, operations, step);
        let command = command.map(|command| match tells_digest {
            true => command.with_request_digest(request.digest),
            false => command,
        });
        // A shard that has seen a transfer knows the feature version, even if this node's metadata is stale.
        let has_scopes = stamp.feature >= Feature::Sharding.version()
            || self.machine.data().is_some_and(|machine| !machine.ownership().is_plain());
        let command = command.map(|command| match (request.scope, request.receipt) {
            (Some(scope), Some(receipt)) => command.with_receipt(receipt, scope.first()),
            (Some(scope), None) if has_scopes => command.with_scope(scope),
            (Some(_), None) | (None, _) => command,
        });
        let command = match command.and_then(|command| command.at_feature(stamp.feature).for_one_entry()) {
            Ok(command) => command,
            Err(error) => return waiter.fail(Failure::invalid(error.to_string())),
        };
        match self.propose_command(now, Payload(command.encode())) {
            Ok(at) => {
                self.log_time.proposed(now, log_time_ms);
                if is_load {
                    self.source.load.count_writes(command.operations());
                }
                self.proposals.push(now, at, deadline, waiter);
            }
            Err(error) => waiter.fail(self.propose_failure(error)),
        }
    }

    /// Proposes a command of the meta group. The outcome comes once it is applied.
    pub(crate) fn propose_meta(
        &mut self,
        now: Instant,
        command: &meta::Command,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<meta::Outcome, Failure>> {
        let (sender, receiver) = oneshot::channel();
        let state = self.machine.meta_state().expect("only shard 0 takes commands of the meta group");
        if let Err(refusal) = state.check_proposal(command) {
            // The task may have ended; then there is nobody to tell.
            drop(sender.send(Ok(Err(refusal))));
            return receiver;
        }
        let waiter = Waiter::Meta(sender);
        if let Some(failure) = self.stopped_failure() {
            waiter.fail(failure);
            return receiver;
        }
        match self.raft.propose(raft_time(now), Payload(entry_of(command))) {
            Ok(at) => self.proposals.push(now, at, deadline, waiter),
            Err(error) => waiter.fail(self.propose_failure(error)),
        }
        receiver
    }

    /// Records that a ready waits for a log write.
    pub(crate) fn write_queued(&mut self) {
        self.unflushed += 1;
    }

    /// Tells Raft that a ready is durable. Its log write lasted from `began` to `ended`.
    pub(crate) fn write_completed(&mut self, number: ReadyNumber, began: Instant, ended: Instant) {
        self.unflushed -= 1;
        if self.unflushed == 0 {
            self.flushed.notify();
        }
        self.raft.durable(raft_time(ended), number);
        self.proposals.note_written(began, ended, self.raft.durable_through());
    }

    /// Whether a ready waits for a log write.
    pub(crate) fn has_pending_writes(&self) -> bool {
        self.unflushed > 0
    }

    /// Notified when the last pending write completes.
    pub(crate) fn flushed(&self) -> &Notify {
        &self.flushed
    }

    /// Suspends applying while entries or key versions are read from disk.
    pub(crate) fn pause_applying(&mut self) {
        self.apply_paused = true;
    }

    pub(crate) fn resume_applying(&mut self) {
        self.apply_paused = false;
    }

    /// Returns what Raft wants done, if anything, and does what concerns only this replica.
    pub(crate) fn ready(&mut self, now: Instant) -> Option<Ready<Payload>> {
        let ready = self.raft.ready()?;
        for change in &ready.changes {
            self.on_change(now, *change);
        }
        for outcome in &ready.reads {
            self.on_read(*outcome);
        }
        assert!(ready.apply_through >= self.apply_through, "what may be applied never shrinks");
        if ready.apply_through > self.apply_through {
            self.apply_through = ready.apply_through;
            self.proposals.note_replicated(now, self.apply_through);
        }
        Some(ready)
    }

    fn on_change(&mut self, now: Instant, change: RaftChange) {
        match change {
            RaftChange::BecameLeader { term } => {
                tracing::debug!(name: events::BECAME_LEADER, shard = self.shard, term = term.0, "became leader");
                self.leader = Some(self.id);
                self.log_time.leads(now);
                self.history = HistoryLeader::default();
                self.cleaning = Cleaning::new(self.machine.data(), now);
                self.is_newly_elected = true;
                self.source.views.supersede(self.shard);
            }
            RaftChange::LostLeadership { term } => {
                tracing::debug!(shard = self.shard, term = term.0, "lost leadership");
                self.history = HistoryLeader::default();
                self.cleaning = Cleaning::new(self.machine.data(), now);
                self.subscriptions.notify_all();
                if self.leader == Some(self.id) {
                    self.leader = None;
                    self.led_until = Some(now);
                }
                self.abandon_postponed();
                match self.raft.term() > term {
                    true => self.proposals.limit(now),
                    // It stepped down since it hears no quorum: whoever settles this will not be heard here either.
                    false => self.proposals.give_up("leadership was lost before the write was applied"),
                }
            }
            RaftChange::LeaderKnown { leader, .. } => {
                if self.leader.is_some() && leader.is_none() {
                    self.led_until = Some(now);
                }
                self.leader = leader;
                self.lifecycle.on_leader_known(leader);
            }
            RaftChange::Membership { set_by } => {
                tracing::info!(shard = self.shard, set_by = set_by.index.0, "Raft group membership changed");
                self.learn_others();
            }
            RaftChange::Whole { term } => {
                tracing::info!(
                    shard = self.shard,
                    term = term.0,
                    "this replica is repaired and no longer suspect"
                );
                self.lifecycle.suspect.clear();
            }
        }
    }

    /// Answers the request that proposed this entry, also if another leader committed it: the outcome is the same on
    /// every replica.
    pub(crate) fn answer_proposal(&mut self, entry: &Entry<Payload>, outcome: Option<Answer>) {
        let Some(proposal) = self.proposals.take(entry.term, entry.index) else { return };
        let (milestones, deadline) = (proposal.milestones(), proposal.deadline());
        match (outcome, proposal.waiter) {
            (Some(Answer::Write(Outcome::Locked(holder))), waiter @ Waiter::Write { .. }) => {
                let payload = Payload(entry.payload.0.clone());
                self.block(Blocked::Write { payload, holder, waiter, deadline });
            }
            (Some(Answer::Write(outcome)), Waiter::Step(sender)) => drop(sender.send(Ok(outcome))),
            (Some(Answer::Write(outcome)), Waiter::Write { mut responder, shape }) => {
                if let Some(milestones) = milestones {
                    responder.applied(milestones);
                }
                // The gets belong to the same instant as the writes, so they must not wait.
                self.answer(responder, shape, &outcome, Basis::Applied);
            }
            (Some(Answer::Write(outcome)), Waiter::Patch(mut waiter)) => {
                if let Some(milestones) = milestones {
                    waiter.responder.applied(milestones);
                }
                self.answer_patch(*waiter, &outcome);
            }
            // Whoever waits may have gone away: nothing to tell then.
            (Some(Answer::Meta(outcome)), Waiter::Meta(sender)) => drop(sender.send(Ok(outcome))),
            (_, waiter) => waiter.fail(Failure::new(
                ErrorCode::Internal,
                "the log entry does not match the request that was waiting for it",
            )),
        }
    }

    fn answer(&mut self, responder: Responder, shape: AnswerShape, outcome: &Outcome, basis: Basis) {
        let results = match outcome {
            Outcome::Applied(results) => results,
            refused => return responder.fail(&self.refusal(refused, &shape)),
        };
        match shape {
            AnswerShape::Single => {
                let Some(result) = results.first() else {
                    return responder
                        .fail(&Failure::new(ErrorCode::Internal, "the write returned no result"));
                };
                let (version, existed, served_by) = (result.version, result.existed, Some(self.served_by));
                responder.message(&v1::WriteReply { version, existed, served_by, trace: Vec::new() });
            }
            AnswerShape::Batch { operations, gets, adds, renewals } => {
                let mut results = batch_results(operations, &gets, &adds, results);
                renewals.iter().for_each(|(position, version)| results[*position].version = *version);
                self.serve_gets(reads::BatchGets { results, gets, responder }, basis);
            }
        }
    }

    /// Whether requests wait for their proposals.
    pub(crate) fn owes_answers(&self) -> bool {
        !self.proposals.is_empty()
    }

    /// Fails requests whose deadline has passed, and keeps log time running.
    pub(crate) fn expire(&mut self, now: Instant) {
        if self.machine.has_deadlines() {
            // If the log is ahead of the clock, a new leader's time would otherwise stand still until its first write.
            self.log_time.observe(now, self.machine.log_time_ms());
        }
        self.proposals.expire(now);
        self.expire_blocked(now);
        self.expire_reads(now);
    }

    /// Fails all requests that wait for this replica, which is about to be removed.
    pub(crate) fn fail_all(&mut self, failure: &Failure) {
        self.proposals.give_up(&failure.message);
        self.fail_blocked(failure);
        self.subscriptions.notify_all();
        self.wake_all_history_reads();
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|(_, read)| read);
        for read in std::mem::take(&mut self.reads).into_values().chain(confirmed) {
            read.fail(failure.clone());
        }
    }

    /// Stops permanently: nothing more is applied or answered, so the replica cannot diverge.
    pub(crate) fn stop(&mut self, reason: String) {
        self.proposals.give_up(&reason);
        self.subscriptions.notify_all();
        self.lifecycle.stop(reason);
    }

    /// The remembered outcome of a request that was applied before, or of another under its id.
    pub(crate) fn remembered(&self, anchor: u64, request: ClientRequest) -> Option<Outcome> {
        self.machine.remembered(anchor, request.id, request.digest)
    }

    /// Answers a batch of gets whose read is confirmed.
    pub(crate) fn answer_reads(&mut self, write: Write, responder: Responder) {
        let basis = if write.transaction == 0 { Basis::Now } else { Basis::Lock(write.transaction) };
        self.source.load.count_read();
        write.operations.iter().for_each(|get| self.source.load.count_key(&get.key));
        self.serve_gets(gets_of(&write, responder), basis);
    }

    /// Answers a write with the outcome of an earlier attempt.
    pub(crate) fn answer_remembered(&mut self, write: &Write, responder: Responder, outcome: &Outcome) {
        let written = write.operations.iter().filter(|operation| operation.is_write());
        let outcome = machine::ranks::with_index(write.anchor(), written.map(|write| &write.key), outcome);
        self.answer(responder, AnswerShape::of(write), &outcome, Basis::Now);
    }
}

/// The gets of a batch without writes, for [`reads::complete_batch`].
pub(crate) fn gets_of(write: &Write, responder: Responder) -> reads::BatchGets {
    let gets = write.operations.iter().map(|operation| operation.key.clone()).enumerate().collect();
    reads::BatchGets {
        results: vec![v1::OperationResult::default(); write.operations.len()],
        gets,
        responder,
    }
}

fn build_command(
    write: Write,
    log_time_ms: u64,
    feature: u32,
) -> Result<(WriteCommand, AnswerShape), Failure> {
    let shape = AnswerShape::of(&write);
    let request = request_id(&write.request_id);
    let receipt = write.receipt.as_deref().map(|receipt| (*receipt, write.anchor()));
    let operations = write.operations.into_iter().filter_map(command_operation).collect();
    let invalid = |error: command::CommandError| Failure::invalid(error.to_string());
    let mut command = WriteCommand::new(log_time_ms, request, operations).map_err(invalid)?;
    if let Some((receipt, anchor)) = receipt {
        command = command.with_receipt(receipt, anchor).for_one_entry().map_err(invalid)?;
    }
    Ok((command.at_feature(feature), shape))
}

/// A get is no part of a command: it is answered from the index after the command has been applied.
pub(crate) fn command_operation(operation: KeyOperation) -> Option<command::Operation> {
    let condition = match operation.condition {
        None => command::Condition::None,
        Some(Condition::Version(version)) => command::Condition::IfVersion(version),
        Some(Condition::NotVersion(version)) => command::Condition::IfNotVersion(version),
        Some(Condition::Value(_) | Condition::VersionIn(_) | Condition::VersionNotIn(_)) => {
            unreachable!("conditions on values and lists are resolved before proposing")
        }
    };
    if matches!(operation.action, Action::Get) {
        return None;
    }
    let action = operation.action.map_value(|value| command::PutValue::new(&operation.key, value));
    Some(command::Operation { key: operation.key, condition, action })
}

/// Puts the results of the writes in the places of their operations; gets are filled in later.
fn batch_results(
    operations: usize,
    gets: &[(usize, Bytes)],
    adds: &[BatchAdd],
    written: &[machine::OperationOutcome],
) -> Vec<v1::OperationResult> {
    // A batch that ran as a transaction has only its coordinator's results, and all its keys have that version.
    let (mut written, mut adds) = (written.iter().chain(written.first().into_iter().cycle()), adds.iter());
    let mut gets = gets.iter().map(|(position, _)| *position).peekable();
    (0..operations)
        .map(|position| {
            if gets.next_if_eq(&position).is_some() {
                return v1::OperationResult::default();
            }
            written.next().map_or_else(v1::OperationResult::default, |result| v1::OperationResult {
                version: result.version,
                existed: result.existed,
                value: match result.sum {
                    Some(sum) if adds.next().is_some_and(|add| add.return_value) => counter::format(sum),
                    Some(_) | None => Bytes::new(),
                },
                deadline: None,
            })
        })
        .collect()
}
