//! Turns writes and steps into log entries, and proposes them to Raft. Runs on the replica's core.
//!
//! Each proposal gets its log time here. Its waiter is then stored in [`Proposals`] until the entry is applied, or
//! failed at once if Raft rejects the entry.

use std::cell::Cell;

use futures_channel::oneshot;
use krita_node_api::request::{Action, ClientRequest, Condition, KeyOperation, Write, request_id};
use krita_node_api::responder::Responder;
use krita_node_base::clock::{Clock, LogTime};
use krita_node_base::failure::Failure;
use krita_node_base::wire::Payload;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::Step;
use krita_node_machine::{Outcome, command};
use krita_node_meta as meta;
use krita_node_meta::replicated::entry_of;
use krita_proto::feature::Feature;
use krita_raft::{Index, ProposeError, Term};
use krita_runtime::Instant;

use crate::replica::group::Group;
use crate::replica::history::HistoryLeader;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::load::Load;
use crate::replica::proposals::{Proposals, ReplyShape, Stamp, Waiter};
use crate::replica::raft_time;
use crate::replica::shard_machine::ShardMachine;

/// Yields the outcome of a step once its entry is applied.
pub type PendingOutcome = oneshot::Receiver<Result<Outcome, Failure>>;

/// The parts of a replica that a proposal needs. The caller must mark the replica dirty.
pub struct Proposer<'a> {
    pub(super) group: &'a mut Group,
    pub(super) lifecycle: &'a ReplicaLifecycle,
    pub(super) machine: &'a ShardMachine,
    pub(super) load: &'a Load,
    pub(super) clock: &'a Cell<Clock>,
    pub(super) log_time: &'a mut LogTime,
    pub(super) proposals: &'a mut Proposals,
    /// `None` unless the replica has the leader's role.
    pub(super) history: Option<&'a mut HistoryLeader>,
}

impl Proposer<'_> {
    /// Proposes a write whose conditions are all on versions. The client gets its response once the write is applied.
    #[inline]
    pub fn propose(&mut self, stamp: Stamp, write: Write, deadline: Instant, responder: Responder) {
        self.propose_as(|command| command, stamp, write, deadline, responder);
    }

    /// Like [`Self::propose`], in an entry that also claims the write's idempotency key.
    pub fn propose_with_claim(
        &mut self,
        stamp: Stamp,
        write: Write,
        deadline: Instant,
        responder: Responder,
    ) {
        self.propose_as(WriteCommand::with_claim, stamp, write, deadline, responder);
    }

    #[inline]
    fn propose_as(
        &mut self,
        convert: impl FnOnce(WriteCommand) -> WriteCommand,
        stamp: Stamp,
        write: Write,
        deadline: Instant,
        responder: Responder,
    ) {
        if let Some(failure) = self.lifecycle.stopped_failure() {
            return responder.fail(&failure);
        }
        let (now, identity) = (stamp.now, write.identity());
        if let Err(failure) = self.check_ttls(write.operations.iter().map(|operation| &operation.action)) {
            return responder.fail(&failure);
        }
        let log_time_ms = self.next_log_time_ms(stamp);
        let gets = write.operations.iter().filter(|operation| matches!(operation.action, Action::Get));
        gets.for_each(|get| self.load.count_key(&get.key));
        let (command, shape) = match build_command(write, log_time_ms, stamp.feature, self.machine) {
            Ok((command, shape)) => (convert(command), shape),
            Err(failure) => return responder.fail(&failure),
        };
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
        self.propose_step_for(Waiter::Step(sender), stamp, request, operations, step, deadline);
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
        let now = stamp.now;
        let log_time_ms = self.next_log_time_ms(stamp);
        // Count no load for a commit, whose keys were counted when they were prepared, or for an import, which no
        // client has requested.
        let is_load = !matches!(step, Step::Finish { .. } | Step::Transfer(_));
        if is_load && let Err(failure) = check_index_entries(self.machine, &operations) {
            return waiter.fail(failure);
        }
        if is_load && let Err(failure) = self.check_ttls(operations.iter().map(|operation| &operation.action))
        {
            return waiter.fail(failure);
        }
        let has_digest = stamp.feature >= Feature::TransactionDigests.version() && request.digest != 0;
        let command = WriteCommand::of_step(log_time_ms, request.id, operations, step);
        let command = command
            .map(|command| if has_digest { command.with_request_digest(request.digest) } else { command });
        // If the shard has taken part in a transfer, the feature is enabled, even if this node's metadata is stale.
        let has_scopes = stamp.feature >= Feature::Sharding.version()
            || self.machine.data().is_some_and(|machine| !machine.ownership().is_plain());
        let command = command.map(|command| match (request.scope, request.receipt) {
            (Some(scope), Some(receipt)) => command.with_receipt(receipt, scope.first()),
            (Some(scope), None) if has_scopes => command.with_scope(scope),
            (Some(_), None) | (None, _) => command,
        });
        let command = command.map(|command| command.with_clearance(request.clearance));
        let command = match command.and_then(|command| command.at_feature(stamp.feature).for_one_entry()) {
            Ok(command) => command,
            Err(error) => return waiter.fail(Failure::invalid(error.to_string())),
        };
        match self.append(now, Payload(command.encode())) {
            Ok(at) => {
                self.log_time.proposed(now, log_time_ms);
                if is_load {
                    self.load.count_writes(command.operations());
                }
                self.proposals.push(now, at, deadline, waiter);
            }
            Err(error) => waiter.fail(self.group.propose_failure(error)),
        }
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

    #[inline]
    fn next_log_time_ms(&mut self, stamp: Stamp) -> u64 {
        self.log_time.next(stamp.now, self.machine.log_time_ms(), self.clock.get().for_log_ms(stamp.clock_ms))
    }

    /// Rejects a TTL that a later correction of log time could cut short. A lease is safe, because it also needs its
    /// whole TTL on a monotonic clock.
    #[inline]
    fn check_ttls<'a, V: 'a>(
        &self,
        mut actions: impl Iterator<Item = &'a command::Action<V>>,
    ) -> Result<(), Failure> {
        use command::Action::{Add, PutExpiring, Touch};
        let has_ttl = |action: &command::Action<V>| {
            matches!(
                action,
                PutExpiring(_, command::Expiry::After { .. })
                    | Touch { ttl_ms: Some(_) }
                    | Add { ttl_ms: Some(_), .. }
            )
        };
        match self.clock.get().may_be_behind() && actions.any(has_ttl) {
            true => Err(Failure::unavailable(
                "cannot set a TTL: no other node has confirmed the leader's clock; correct the clocks, or start the \
                 other nodes",
            )),
            false => Ok(()),
        }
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
    write: Write,
    log_time_ms: u64,
    feature: u32,
    machine: &ShardMachine,
) -> Result<(WriteCommand, ReplyShape), Failure> {
    let shape = ReplyShape::of(&write);
    let request = request_id(&write.request_id);
    let receipt = write.receipt.as_deref().map(|receipt| (*receipt, write.anchor(machine.placement())));
    let operations: Vec<_> = write.operations.into_iter().filter_map(command_operation).collect();
    check_index_entries(machine, &operations)?;
    let invalid = |error: command::CommandError| Failure::invalid(error.to_string());
    let mut command = WriteCommand::new(log_time_ms, request, operations).map_err(invalid)?;
    if let Some((receipt, anchor)) = receipt {
        command = command.with_receipt(receipt, anchor).for_one_entry().map_err(invalid)?;
    }
    Ok((command.at_feature(feature), shape))
}

/// Rejects a batch whose index entries would take too much memory. Those of a single put never do.
#[inline]
fn check_index_entries(machine: &ShardMachine, operations: &[command::Operation]) -> Result<(), Failure> {
    if operations.len() > 1
        && let Some(machine) = machine.data()
        && !machine.indexes().live().is_empty()
        && !machine.indexes().shared().can_afford(machine.placement(), operations)
    {
        return Err(Failure::invalid(
            "the values need too many entries in indexes on array elements: write fewer of them at once",
        ));
    }
    Ok(())
}

/// Returns `None` for a get, which is not replicated: the leader reads it from the store after applying the command.
pub fn command_operation(operation: KeyOperation) -> Option<command::Operation> {
    let condition = match operation.condition {
        None => command::Condition::None,
        Some(Condition::Version(version)) => command::Condition::IfVersion(version),
        Some(Condition::NotVersion(version)) => command::Condition::IfNotVersion(version),
        Some(Condition::Unchanged(version)) => command::Condition::IfUnchanged(version),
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
