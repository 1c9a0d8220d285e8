//! One shard's replica on this core: its Raft group member, its state machine, and the requests that wait for them.
//!
//! Raft decides what is committed, the store keeps it, and the machine applies it. There is no I/O here: `emit`
//! writes what [`Replica::ready`] returns, and calls back.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::{ShardId, Store};
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_raft::{Change as RaftChange, Entry, Index, Raft, ReadOutcome, ReadToken, Ready, Term, Time};
use krita_runtime::{Instant, Notify, Runtime};

use crate::base::clock::LogTime;
use crate::base::failure::Failure;
use crate::base::wire::Payload;
use crate::machine::command::step::Step;
use crate::machine::command::{self, STEP_DIGESTS_SINCE, WriteCommand};
use crate::machine::{self, Outcome};
use crate::meta;
use crate::meta::node_of;
use crate::meta::replicated::entry_of;
use crate::replica::applying::FetchedVersions;
use crate::replica::belonging::Belonging;
use crate::replica::blocked::Blocked;
use crate::replica::doubt::Doubt;
use crate::replica::hashes::Hashes;
use crate::replica::proposals::{Answer, AnswerShape, Proposals, Stamp, Waiter};
use crate::replica::reads::PendingRead;
use crate::replica::request::{Action, ClientRequest, Condition, KeyOperation, Write, request_id};
use crate::replica::responder::Responder;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::Source;
use crate::replica::startup::Startup;

pub(crate) mod applying;
pub(crate) mod belonging;
pub(crate) mod blocked;
pub(crate) mod doubt;
pub(crate) mod hashes;
pub(crate) mod proposals;
pub(crate) mod reads;
pub(crate) mod refusals;
pub(crate) mod request;
pub(crate) mod responder;
pub(crate) mod shard_machine;
pub(crate) mod source;
mod startup;
pub(crate) mod transaction;
mod view_shares;
pub(crate) mod views;

/// Most confirmed reads that wait for entries to be applied. Raft limits those that wait for confirmation.
const CONFIRMED_MAX: usize = 16 * 1024;

/// A group that has had no leader for less than this counts as led: leadership is moving.
const HANDOVER_MAX: Duration = Duration::from_secs(1);

/// One replica.
///
/// Invariant: `applied <= apply_through`, and both only grow.
pub(crate) struct Replica<R: Runtime> {
    pub(crate) shard: u32,
    pub(crate) id: krita_raft::ReplicaId,
    /// Position among the logs of this core.
    pub(crate) log: usize,
    pub(crate) raft: Raft<Payload>,
    pub(crate) machine: ShardMachine,
    pub(crate) store: Store<R>,
    /// Where values are read.
    pub(crate) source: Rc<Source<R>>,
    /// Recent hashes of the applied state.
    pub(crate) hashes: Hashes,
    /// Whether it belongs to its group.
    pub(crate) belonging: Belonging,
    /// This node and core, for answers.
    pub(crate) served_by: v1::ServedBy,
    pub(crate) leader: Option<krita_raft::ReplicaId>,
    /// When the last leader was lost.
    led_until: Option<Instant>,
    pub(crate) applied: Index,
    pub(crate) applied_term: Term,
    pub(crate) apply_through: Index,
    /// Applying waits for entries or versions that are being read.
    pub(crate) apply_paused: bool,
    /// Memory for the entries that are being applied, kept between rounds.
    pub(crate) applying: Vec<Entry<Payload>>,
    /// How often versions were read from the disk since the last entry was applied.
    pub(crate) prefetches: u32,
    /// Versions that were read for the next entry.
    pub(crate) fetched_versions: Option<FetchedVersions>,
    /// Set if the replica has stopped for good: the reason, such as a command of a newer version.
    pub(crate) stopped: Option<String>,
    /// Set if the replica is suspect.
    pub(crate) doubt: Option<Doubt>,
    /// It has been suspect since the process started, so older losses have been dealt with.
    pub(crate) was_doubted: bool,
    /// `doubt` has changed and the store must note it.
    pub(crate) is_doubt_new: bool,
    /// A task is writing `doubt` to the store.
    pub(crate) is_recording_doubt: bool,
    /// Number of shards of the cluster.
    pub(crate) shard_count: u32,
    startup: Startup,
    log_time: LogTime,
    proposals: Proposals,
    reads: BTreeMap<u64, PendingRead>,
    /// Confirmed reads, each with the index that must be applied first.
    confirmed: VecDeque<(Index, PendingRead)>,
    /// What waits for keys that transactions keep.
    blocked: Vec<Blocked>,
    /// Keys were freed since `blocked` was looked at.
    pub(crate) has_freed_keys: bool,
    next_token: u64,
    /// The core's list of replicas with output has it.
    pub(crate) is_dirty: bool,
    /// A snapshot is being received; Raft's log is frozen meanwhile.
    pub(crate) is_installing: bool,
    /// Who sends it, or sent the last one.
    pub(crate) installs_from: Option<krita_raft::ReplicaId>,
    /// The leader has changed since the snapshot began, so nobody will continue it.
    pub(crate) is_install_superseded: bool,
    /// The snapshot is replacing the shard's state: nothing may be written to the shard.
    pub(crate) hold_output: bool,
    /// Notified when `unflushed` is 0.
    pub(crate) flushed: Notify,
    /// How many readies wait for the disk.
    pub(crate) unflushed: usize,
    pub(crate) generation: u64,
    /// Leadership is not moved to the preferred node before this.
    pub(crate) balance_at: Instant,
    /// Became leader since the last check.
    pub(crate) has_just_won: bool,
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
    pub(crate) doubt: Option<Doubt>,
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
            doubt,
            shard_count,
        } = parts;
        let mut hashes = Hashes::default();
        hashes.reset(applied.0, machine.state_hash());
        let id = raft.status().id;
        let replica = Self {
            belonging: Belonging::new(raft.applied_membership(), id, now),
            startup: Startup::new(&raft.status(), now),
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
            prefetches: 0,
            fetched_versions: None,
            stopped: None,
            was_doubted: doubt.is_some(),
            doubt,
            is_doubt_new: false,
            is_recording_doubt: false,
            shard_count,
            log_time: LogTime::default(),
            proposals: Proposals::default(),
            reads: BTreeMap::new(),
            confirmed: VecDeque::new(),
            blocked: Vec::new(),
            has_freed_keys: false,
            next_token: 0,
            is_dirty: false,
            is_installing: false,
            installs_from: None,
            is_install_superseded: false,
            hold_output: false,
            flushed: Notify::new(),
            unflushed: 0,
            generation,
            balance_at: Instant::default(),
            has_just_won: false,
        };
        replica.learn_others();
        replica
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

    /// Whether this is the only replica of its group.
    pub(crate) fn is_alone(&self) -> bool {
        self.raft.configuration().is_sole_voter(self.id)
    }

    /// The log time that the next command would get, if this replica leads.
    pub(crate) fn log_time_at(&self, now: Instant, clock_ms: u64) -> u64 {
        let mut log_time = self.log_time;
        log_time.next(now, self.machine.log_time_ms(), clock_ms)
    }

    /// See [`LogTime::is_even_since`].
    pub(crate) fn has_even_time_since(&self, then: Instant) -> bool {
        self.log_time.is_even_since(then)
    }

    /// Whether the state is damaged: nothing is applied or read until a snapshot has replaced it.
    pub(crate) fn is_quarantined(&self) -> bool {
        self.doubt.as_ref().is_some_and(|doubt| doubt.is_quarantined)
    }

    /// Proposes a write whose conditions are all on versions. The responder answers once it is applied.
    pub(crate) fn propose(&mut self, stamp: Stamp, write: Write, deadline: Instant, responder: Responder) {
        if let Some(reason) = &self.stopped {
            return responder.fail(&Failure::unavailable(reason.clone()));
        }
        let now = stamp.now;
        let log_time_ms = self.log_time.next(now, self.machine.log_time_ms(), stamp.clock_ms);
        let (command, shape) = match build_command(write, log_time_ms, stamp.feature) {
            Ok(built) => built,
            Err(failure) => return responder.fail(&failure),
        };
        match self.raft.propose(raft_time(now), Payload(command.encode())) {
            Ok(at) => {
                self.log_time.proposed(now, log_time_ms);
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
        let waiter = Waiter::Step(sender);
        if let Some(reason) = &self.stopped {
            waiter.fail(Failure::unavailable(reason.clone()));
            return receiver;
        }
        let now = stamp.now;
        let log_time_ms = self.log_time.next(now, self.machine.log_time_ms(), stamp.clock_ms);
        let tells_digest = stamp.feature >= STEP_DIGESTS_SINCE && request.digest != 0;
        let command = WriteCommand::of_step(log_time_ms, request.id, operations, step);
        let command = command.map(|command| match tells_digest {
            true => command.with_request_digest(request.digest),
            false => command,
        });
        let command = match command.and_then(|command| command.at_feature(stamp.feature).for_one_entry()) {
            Ok(command) => command,
            Err(error) => {
                waiter.fail(Failure::invalid(error.to_string()));
                return receiver;
            }
        };
        match self.raft.propose(raft_time(now), Payload(command.encode())) {
            Ok(at) => {
                self.log_time.proposed(now, log_time_ms);
                self.proposals.push(now, at, deadline, waiter);
            }
            Err(error) => waiter.fail(self.propose_failure(error)),
        }
        receiver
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
        if let Some(reason) = &self.stopped {
            waiter.fail(Failure::unavailable(reason.clone()));
            return receiver;
        }
        match self.raft.propose(raft_time(now), Payload(entry_of(command))) {
            Ok(at) => self.proposals.push(now, at, deadline, waiter),
            Err(error) => waiter.fail(self.propose_failure(error)),
        }
        receiver
    }

    /// Notes that a write to this node's disk, from `began` to `ended`, made the log durable up to `through`.
    pub(crate) fn note_written(&mut self, began: Instant, ended: Instant, through: Index) {
        self.proposals.note_written(began, ended, through);
    }

    /// Serves a read at once if the lease allows it and everything is applied, as is nearly always so. Otherwise
    /// returns it.
    pub(crate) fn read_at_once(&mut self, now: Instant, mut read: PendingRead) -> Option<PendingRead> {
        let is_sound = !self.hold_output && self.stopped.is_none() && !self.is_quarantined();
        let index = if is_sound { self.raft.read_by_lease(raft_time(now)) } else { None };
        match index {
            Some(index) if index <= self.applied => {
                read.confirmed_at(now);
                self.serve(read);
                None
            }
            Some(_) | None => Some(read),
        }
    }

    /// Asks Raft for a read; the answer comes once it is confirmed and applied.
    pub(crate) fn read(&mut self, now: Instant, read: PendingRead) {
        if let Some(reason) = &self.stopped {
            return read.fail(Failure::unavailable(reason.clone()));
        }
        if self.confirmed.len() >= CONFIRMED_MAX {
            return read
                .fail(Failure::overloaded("too many reads are waiting for this shard to apply its log"));
        }
        self.next_token += 1;
        match self.raft.read(raft_time(now), ReadToken(self.next_token)) {
            Ok(()) => {
                self.reads.insert(self.next_token, read);
            }
            Err(krita_raft::ReadError::NotLeader { .. }) => read.fail(self.not_leader()),
            Err(krita_raft::ReadError::TooMuchPending) => {
                read.fail(Failure::overloaded("too many reads are waiting for this shard"));
            }
        }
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
                tracing::debug!(shard = self.shard, term = term.0, "became leader");
                self.leader = Some(self.id);
                self.log_time.leads(now);
                self.has_just_won = true;
                self.source.views.new_leader(self.shard);
            }
            RaftChange::LostLeadership { term } => {
                tracing::debug!(shard = self.shard, term = term.0, "lost leadership");
                if self.leader == Some(self.id) {
                    self.leader = None;
                    self.led_until = Some(now);
                }
                match self.raft.status().term > term {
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
                // The same leader may only have been silent for a moment.
                self.is_install_superseded =
                    self.is_installing && leader.is_some() && leader != self.installs_from;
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
                self.doubt = None;
                self.is_doubt_new = true;
            }
        }
    }

    fn on_read(&mut self, outcome: ReadOutcome) {
        match outcome {
            ReadOutcome::Done { token, index } => {
                let Some(read) = self.reads.remove(&token.0) else { return };
                match index <= self.applied {
                    true => self.serve(read),
                    false => self.confirmed.push_back((index, read)),
                }
            }
            ReadOutcome::Failed { token } => {
                if let Some(read) = self.reads.remove(&token.0) {
                    read.fail(self.not_leader());
                }
            }
        }
    }

    /// Refuses confirmed reads: another replica must answer them.
    pub(crate) fn fail_confirmed(&mut self) {
        let failure =
            Failure::unavailable("this replica may have lost data and is stepping down as leader: retry");
        for (_, read) in self.confirmed.drain(..) {
            read.fail(failure.clone());
        }
        // A snapshot may take the state back behind what they must see.
        self.fail_blocked(&failure);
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
                self.answer(responder, shape, &outcome);
            }
            // Whoever waits may have gone away: nothing to tell then.
            (Some(Answer::Meta(outcome)), Waiter::Meta(sender)) => drop(sender.send(Ok(outcome))),
            (_, waiter) => waiter.fail(Failure::new(
                ErrorCode::Internal,
                "the log entry does not match the request that was waiting for it",
            )),
        }
    }

    fn answer(&mut self, responder: Responder, shape: AnswerShape, outcome: &Outcome) {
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
            AnswerShape::Batch { operations, gets } => {
                let results = batch_results(operations, &gets, results);
                self.serve_gets(reads::BatchGets { results, gets, responder });
            }
        }
    }

    pub(crate) fn serve_confirmed(&mut self) {
        let mut waiting = VecDeque::new();
        for (index, read) in std::mem::take(&mut self.confirmed) {
            match index <= self.applied {
                true => self.serve(read),
                false => waiting.push_back((index, read)),
            }
        }
        self.confirmed = waiting;
    }

    /// Whether requests wait for their proposals.
    pub(crate) fn owes_answers(&self) -> bool {
        !self.proposals.is_empty()
    }

    /// Fails requests whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.proposals.expire(now);
        self.expire_blocked(now);
        let late: Vec<u64> =
            self.reads.iter().filter(|(_, read)| read.deadline <= now).map(|(token, _)| *token).collect();
        for token in late {
            if let Some(read) = self.reads.remove(&token) {
                read.fail(Failure::unavailable("no quorum confirmed the read within its deadline"));
            }
        }
        if self.confirmed.iter().any(|(_, read)| read.deadline <= now) {
            for (index, read) in std::mem::take(&mut self.confirmed) {
                match read.deadline <= now {
                    true => read.fail(Failure::deadline()),
                    false => self.confirmed.push_back((index, read)),
                }
            }
        }
    }

    /// Follows the store, in which a snapshot has replaced the shard's state.
    pub(crate) fn take_snapshot(&mut self, now: Time, machine: ShardMachine, meta: krita_raft::SnapshotMeta) {
        if let Some(doubt) = self.doubt.as_mut().filter(|doubt| doubt.is_quarantined) {
            // What was here is gone, and with it its damage, even if that was newer.
            doubt.is_quarantined = false;
            self.is_doubt_new = true;
            self.apply_through = meta.position.index;
        } else {
            assert!(meta.position.index > self.applied, "a snapshot never takes a replica back");
        }
        self.proposals.give_up(
            "the replica installed a snapshot in place of the log entries, so the write's outcome is unknown",
        );
        self.source.machine_version.set(machine.version());
        self.machine = machine;
        self.applied = meta.position.index;
        self.applied_term = meta.position.term;
        // What is being fetched for the next entry was asked of the old state.
        (self.prefetches, self.fetched_versions) = (0, None);
        self.apply_through = self.apply_through.max(self.applied);
        self.has_freed_keys = true;
        self.hashes.reset(self.applied.0, self.machine.state_hash());
        self.raft.snapshot_installed(now, meta);
    }

    /// Fails all requests that wait for this replica, which is about to be removed.
    pub(crate) fn fail_all(&mut self, failure: &Failure) {
        self.proposals.give_up(&failure.message);
        self.fail_blocked(failure);
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|(_, read)| read);
        for read in std::mem::take(&mut self.reads).into_values().chain(confirmed) {
            read.fail(failure.clone());
        }
    }

    /// Stops for good: nothing more is applied or answered, so the replica cannot diverge.
    pub(crate) fn stop(&mut self, reason: String) {
        self.proposals.give_up(&reason);
        self.stopped = Some(reason);
    }

    /// The remembered outcome of a request that was applied before, or of another under its id.
    pub(crate) fn remembered(&self, request: ClientRequest) -> Option<Outcome> {
        self.machine.remembered(request.id, request.digest)
    }

    /// Answers a batch of gets whose read is confirmed.
    pub(crate) fn answer_reads(&mut self, write: Write, responder: Responder) {
        self.answer(responder, answer_shape(&write), &Outcome::Applied(Vec::new()));
    }

    /// Answers a write with the outcome of an earlier attempt.
    pub(crate) fn answer_remembered(&mut self, write: &Write, responder: Responder, outcome: &Outcome) {
        self.answer(responder, answer_shape(write), outcome);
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

fn answer_shape(write: &Write) -> AnswerShape {
    if !write.is_batch {
        return AnswerShape::Single;
    }
    let gets =
        write.operations.iter().enumerate().filter_map(|(position, operation)| match operation.action {
            Action::Get => Some((position, operation.key.clone())),
            Action::Put(_) | Action::Delete | Action::Check => None,
        });
    AnswerShape::Batch { operations: write.operations.len(), gets: gets.collect() }
}

fn build_command(
    write: Write,
    log_time_ms: u64,
    feature: u32,
) -> Result<(WriteCommand, AnswerShape), Failure> {
    let shape = answer_shape(&write);
    let request = request_id(&write.request_id);
    let operations = write.operations.into_iter().filter_map(command_operation).collect();
    let command = WriteCommand::new(log_time_ms, request, operations)
        .map_err(|error| Failure::invalid(error.to_string()))?;
    Ok((command.at_feature(feature), shape))
}

/// A get is no part of a command: it is answered from the index after the command has been applied.
pub(crate) fn command_operation(operation: KeyOperation) -> Option<command::Operation> {
    let condition = match operation.condition {
        None => command::Condition::None,
        Some(Condition::Version(version)) => command::Condition::IfVersion(version),
        Some(Condition::Value(_)) => unreachable!("conditions on values are resolved before proposing"),
    };
    match operation.action {
        Action::Put(value) => Some(command::Operation::put(operation.key, value, condition)),
        Action::Delete => Some(command::Operation::delete(operation.key, condition)),
        // Without a condition it would check nothing.
        Action::Check => {
            Some(command::Operation { key: operation.key, condition, action: command::Action::Check })
        }
        Action::Get => None,
    }
}

/// Puts the results of the writes in the places of their operations; gets are filled in later.
fn batch_results(
    operations: usize,
    gets: &[(usize, Bytes)],
    written: &[machine::OperationOutcome],
) -> Vec<v1::OperationResult> {
    let mut written = written.iter();
    let mut gets = gets.iter().map(|(position, _)| *position).peekable();
    (0..operations)
        .map(|position| {
            if gets.next_if_eq(&position).is_some() {
                return v1::OperationResult::default();
            }
            written.next().map_or_else(v1::OperationResult::default, |result| v1::OperationResult {
                version: result.version,
                existed: result.existed,
                value: Bytes::new(),
            })
        })
        .collect()
}
