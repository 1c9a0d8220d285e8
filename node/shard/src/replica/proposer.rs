//! Turns writes and steps into log entries, and proposes them to Raft. Runs on the replica's core.
//!
//! Each proposal gets its log time here. Its waiter is then stored in [`Proposals`] until the entry is applied, or
//! failed at once if Raft rejects the entry.

use std::cell::Cell;

use futures_channel::oneshot;
use krita_engine::Store;
use krita_node_failure::Failure;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::Step;
use krita_node_machine::versions::{CLOCK_MAX, version_at};
use krita_node_machine::{Outcome, command};
use krita_node_metadata as meta;
use krita_node_metadata::replicated::entry_of;
use krita_node_request::raft_wire::Payload;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{
    Action, ClientRequest, Condition, Identity, KeyOperation, Write, request_id,
};
use krita_node_telemetry::events;
use krita_node_time::clock::{Clock, LogTime};
use krita_proto::feature::Feature;
use krita_proto::v1::IdempotencyClaim;
use krita_raft::{Index, ProposeError, Term};
use krita_runtime::Instant;

use crate::replica::blocked::BlockedRequests;
use crate::replica::decisions::Decisions;
use crate::replica::group::Group;
use crate::replica::history::HistoryLeader;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::load::Load;
use crate::replica::open_entry::{OpenEntry, Share};
use crate::replica::proposals::{Proposals, ReplyShape, Stamp, Waiter};
use crate::replica::raft_time;
use crate::replica::shard_machine::ShardMachine;

/// Yields the outcome of a step once its entry is applied.
pub type PendingOutcome = oneshot::Receiver<Result<Outcome, Failure>>;

/// Proof that a client's operations have just passed [`crate::write_rules`], which alone creates it. Without it, they
/// can be neither proposed nor converted for the log. Clippy rejects code that holds it across an await.
#[must_use]
pub struct Admitted(pub(crate) ());

impl Admitted {
    /// Converts resolved operations for the log. Gets are left out: the leader reads them after applying the entry.
    #[inline]
    pub fn convert(self, operations: impl IntoIterator<Item = KeyOperation>) -> Vec<command::Operation> {
        operations.into_iter().filter_map(command_operation).collect()
    }
}

/// The parts of a replica that a proposal needs. The caller must mark the replica dirty.
pub struct Proposer<'a> {
    pub(super) group: &'a mut Group,
    pub(super) lifecycle: &'a ReplicaLifecycle,
    pub(super) machine: &'a ShardMachine,
    /// Whether the next entry to apply needs a block that no replica has.
    pub(super) needs_lost_block: bool,
    pub(super) store: &'a Store,
    pub(super) load: &'a Load,
    pub(super) clock: &'a Cell<Clock>,
    /// The version above which clients' writes must commit.
    pub(super) floor: u64,
    pub(super) log_time: &'a mut LogTime,
    pub(super) proposals: &'a mut Proposals,
    pub(super) open_entry: &'a mut Option<OpenEntry>,
    pub(super) blocked: &'a mut BlockedRequests,
    /// `None` while a finish must not release its keys before it is applied.
    pub(super) decisions: Option<&'a mut Decisions>,
    /// `None` unless the replica has the leader's role.
    pub(super) history: Option<&'a mut HistoryLeader>,
}

impl Proposer<'_> {
    /// Gives this term's later proposals versions above `version`, which another shard must have issued. That can take
    /// one more entry, in the same flush.
    pub fn commit_above(&mut self, version: u64) {
        if let Some(history) = self.history.as_mut().filter(|_| version > self.machine.version()) {
            history.commit_above(version);
        }
    }
    /// Proposes a write whose conditions are all on versions. The client gets its response once the write is applied.
    #[inline]
    pub fn propose(
        &mut self,
        admitted: Admitted,
        stamp: Stamp,
        write: Write,
        binding: IdempotencyClaim,
        deadline: Instant,
        responder: Responder,
    ) {
        if let Some(failure) = self.lifecycle.stopped_failure() {
            return responder.fail(&failure);
        }
        let now = stamp.now;
        let identity = match write.is_batch {
            true => write.identity(self.machine.placement()),
            // This spares every put a hash of its key.
            false => Identity::of(
                write.fingerprint.as_deref(),
                request_id(&write.request_id),
                Identity::ANY_ANCHOR,
            ),
        };
        let log_time_ms = self.next_log_time_ms(stamp);
        let gets = write.operations.iter().filter(|operation| matches!(operation.action, Action::Get));
        gets.for_each(|get| self.load.count_key(&get.key));
        let (command, shape) = match build_command(admitted, write, log_time_ms, self.machine) {
            Ok((command, shape)) if binding == IdempotencyClaim::Unclaimed => (command.with_binding(), shape),
            Ok(built) => built,
            Err(failure) => return responder.fail(&failure),
        };
        let command = self.protect_leases(command, stamp);
        self.commit_above_floor(log_time_ms);
        match self.append(now, Payload(command.encode())) {
            Ok(at) => {
                self.log_time.proposed(now, log_time_ms);
                self.load.count_writes(command.operations());
                self.proposals.push(now, at, deadline, Waiter::Write { responder, shape, identity });
            }
            Err(error) => responder.fail(&self.group.propose_failure(error)),
        }
    }

    /// Proposes a step of a transaction, or of one of the leader's background tasks.
    pub fn propose_step(
        &mut self,
        stamp: Stamp,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) -> PendingOutcome {
        let (sender, receiver) = oneshot::channel();
        let identity = request.scope.and_then(|scope| request.identity(scope.first()));
        self.propose_step_for(Waiter::Step(sender, identity), stamp, request, operations, step, deadline);
        receiver
    }

    pub(super) fn propose_step_for(
        &mut self,
        waiter: Waiter,
        stamp: Stamp,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        deadline: Instant,
    ) {
        if let Some(failure) = self.lifecycle.stopped_failure() {
            return waiter.fail(failure);
        }
        // Background tasks repeat their steps, which would make a stalled log grow without a bound.
        if self.needs_lost_block && !matches!(step, Step::Skip(_) | Step::Adopt(_)) {
            return waiter
                .fail(Failure::unavailable("the shard's log needs a lost block; see `kritactl status`"));
        }
        let now = stamp.now;
        let log_time_ms = self.next_log_time_ms(stamp);
        // Count no load for a commit, whose keys were counted when they were prepared, or for an import, which no
        // client has requested.
        let is_load = !matches!(step, Step::Finish { .. } | Step::Transfer(_));
        // A transaction gets its version from its decision.
        let is_prepare = matches!(step, Step::Prepare(_) | Step::PrepareRanges { .. });
        if matches!(step, Step::Decide { .. } | Step::DeleteSpan(_))
            || (is_load && !is_prepare && !operations.is_empty())
        {
            self.commit_above_floor(log_time_ms);
        }
        if is_prepare
            && self.decisions.as_deref_mut().is_some_and(Decisions::take_wants_ceiling)
            && let (Some(history), Some(machine)) = (&mut self.history, self.machine.data())
        {
            history.raise_ceiling(self.group.raft_mut(), now, log_time_ms, machine);
        }
        let command = WriteCommand::of_step(log_time_ms, request.id, operations, step).and_then(|command| {
            let command = command.clocked().with_request_digest(request.digest);
            let command = match (request.scope, request.fingerprint) {
                (Some(scope), Some(fingerprint)) => command.with_fingerprint(fingerprint, scope.first()),
                (Some(scope), None) => command.with_scope(scope),
                (None, _) => command,
            };
            command.with_clearance(request.clearance).with_counter_note(request.counter_note).for_one_entry()
        });
        let command = match command {
            Ok(command) => self.protect_leases(command, stamp),
            Err(error) => return waiter.fail(Failure::invalid(error.to_string())),
        };
        let inline_bytes_max = self.store.inline_value_bytes();
        let share = Share::of(&command, inline_bytes_max);
        let command = match self.machine.transactions() {
            Some(transactions) => command.without_prepared_writes(transactions, inline_bytes_max),
            None => command,
        };
        let payload = Payload(command.encode_compressed());
        match self.append_step(now, log_time_ms, payload, share) {
            Ok((at, position)) => {
                self.log_time.proposed(now, log_time_ms);
                if let Some(Step::Finish { transaction, decision }) = command.step()
                    && let Some(decisions) = &mut self.decisions
                {
                    decisions.record(*transaction, *decision, at);
                    self.blocked.request_retry();
                }
                if is_load {
                    self.load.count_writes(command.operations());
                }
                self.proposals.push_at(now, at, position, deadline, waiter);
            }
            Err(error) => waiter.fail(self.group.propose_failure(error)),
        }
    }

    /// Adds a step to the open entry, or else appends it. Returns its entry, and its position there.
    fn append_step(
        &mut self,
        now: Instant,
        log_time_ms: u64,
        command: Payload,
        share: Option<Share>,
    ) -> Result<((Term, Index), u16), ProposeError> {
        // A step that must follow an advance of the clock cannot join an earlier entry.
        if let (Some(share), Some(open), Some(history)) = (&share, &mut *self.open_entry, &self.history)
            && history.is_above_promises(log_time_ms)
            && let Some(joined) = open.join(self.group.raft_mut(), share, &command.0)
        {
            tracing::trace!(name: events::ENTRY_SHARED, "a step joined an entry");
            return Ok(joined);
        }
        let at = self.append(now, command)?;
        *self.open_entry = share.map(|share| OpenEntry::new(at, share));
        Ok((at, 0))
    }

    /// Proposes a command of the meta group. The receiver yields its outcome once it is applied.
    pub fn propose_meta(
        &mut self,
        now: Instant,
        command: &meta::Command,
        annotation: &krita_proto::v1::MetaAnnotation,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<meta::Outcome, Failure>> {
        let (sender, receiver) = oneshot::channel();
        let state = self.machine.meta_state().expect("only shard 0 takes commands of the meta group");
        if let Err(rejection) = state.check_proposal(command) {
            drop(sender.send(Ok(Err(rejection))));
            return receiver;
        }
        let waiter = Waiter::Meta(sender);
        if let Some(failure) = self.lifecycle.stopped_failure() {
            waiter.fail(failure);
            return receiver;
        }
        let entry = entry_of(command, state.records_events().then_some(annotation));
        match self.group.raft_mut().propose(raft_time(now), Payload(entry)) {
            Ok(at) => self.proposals.push(now, at, deadline, waiter),
            Err(error) => waiter.fail(self.group.propose_failure(error)),
        }
        receiver
    }

    /// Proposes the unchanged command of a write that a lock has blocked.
    pub(super) fn propose_again(
        &mut self,
        now: Instant,
        command: Payload,
        deadline: Instant,
        waiter: Waiter,
    ) {
        match self.append(now, command) {
            Ok(at) => self.proposals.push(now, at, deadline, waiter),
            Err(error) => waiter.fail(self.group.propose_failure(error)),
        }
    }

    /// Only a standby's follower may overwrite leases. It fences every shard before it writes, so a leader that has not
    /// seen the new standby record does not refuse it either.
    #[inline]
    fn protect_leases(&self, command: WriteCommand, stamp: Stamp) -> WriteCommand {
        let fence = self.machine.data().map_or(0, |machine| machine.standby_fence());
        let is_primary = stamp.primary_epoch.is_some_and(|epoch| fence <= epoch);
        // The prepare has protected the leases. Its commit has no conditions, so a release looks like a plain delete.
        let is_checked =
            self.machine.transactions().is_some_and(|it| command.commits_only_prepared_writes(it));
        match is_primary && !is_checked && stamp.feature >= Feature::ProtectedLeases.version() {
            true => command.protecting_leases(),
            false => command,
        }
    }

    /// Usually the log time alone puts a command above the floor.
    #[inline]
    fn commit_above_floor(&mut self, log_time_ms: u64) {
        if self.floor >= version_at(log_time_ms) {
            self.commit_above(self.floor.min(CLOCK_MAX));
        }
    }

    #[inline]
    fn next_log_time_ms(&mut self, stamp: Stamp) -> u64 {
        self.log_time.next(stamp.now, self.machine.log_time_ms(), self.clock.get().for_log_ms(stamp.clock_ms))
    }

    #[inline]
    fn append(&mut self, now: Instant, command: Payload) -> Result<(Term, Index), ProposeError> {
        match &mut self.history {
            Some(history) => history.propose(self.group.raft_mut(), now, command),
            // Without the leader's role, Raft rejects the proposal, unless it has won an election and not reported that
            // yet.
            None => self.group.raft_mut().propose(raft_time(now), command),
        }
    }
}

fn build_command(
    admitted: Admitted,
    write: Write,
    log_time_ms: u64,
    machine: &ShardMachine,
) -> Result<(WriteCommand, ReplyShape), Failure> {
    let shape = ReplyShape::of(&write);
    let request = request_id(&write.request_id);
    let fingerprint =
        write.fingerprint.as_deref().map(|fingerprint| (*fingerprint, write.anchor(machine.placement())));
    let operations = admitted.convert(write.operations);
    let invalid = |error: command::CommandError| Failure::invalid(error.to_string());
    let mut command = WriteCommand::new(log_time_ms, request, operations).map_err(invalid)?;
    if let Some((fingerprint, anchor)) = fingerprint {
        command = command.with_fingerprint(fingerprint, anchor).for_one_entry().map_err(invalid)?;
    }
    Ok((command.clocked(), shape))
}

#[inline]
fn command_operation(operation: KeyOperation) -> Option<command::Operation> {
    let condition = match operation.condition {
        None => command::Condition::None,
        Some(Condition::Version(version)) => command::Condition::IfVersion(version),
        Some(Condition::NotVersion(version)) => command::Condition::IfNotVersion(version),
        Some(Condition::Unchanged(version)) => command::Condition::IfUnchanged(version),
        Some(Condition::Present) => command::Condition::IfPresent,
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
