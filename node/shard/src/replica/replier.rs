//! Replies to confirmed reads and applied writes from the applied state. Runs on the replica's core.
//!
//! A read of a key that a transaction has locked for writing must wait, because the transaction may already have
//! committed on another shard. Such reads go to [`BlockedRequests`]; `reads` reads the values for all others.
//! `decisions` explains when a get can continue before the lock ends.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine as machine;
use krita_node_machine::Outcome;
use krita_node_request::raft_wire::Payload;
use krita_node_request::rejection::{name_add_key, refusal_of, refusal_on};
use krita_node_request::responder::Responder;
use krita_node_request::validated::{KeyOperationExt as _, Write};
use krita_proto::error::ErrorCode;
use krita_proto::{counter, v1};
use krita_runtime::Instant;

use crate::replica::blocked::{Blocked, BlockedRequests};
use crate::replica::decisions::{Decisions, Finished};
use crate::replica::expiry::{Basis, Postponed, ReadTime};
use crate::replica::group::Group;
use crate::replica::proposals::{BatchAdd, EntryOutcome, Proposal, ReplyShape, Waiter};
use crate::replica::raft_time;
use crate::replica::reads::{self, BatchGets, Confirmed, PendingRead, READING_COUNTED, Read};
use crate::replica::state::ShardState;

/// The parts of a replica that a reply needs.
pub struct Replier<'a> {
    pub(super) group: &'a mut Group,
    pub(super) decisions: &'a Decisions,
    pub(super) state: &'a ShardState,
    pub(super) blocked: &'a mut BlockedRequests,
}

impl Replier<'_> {
    /// Replies to a batch of gets whose read is confirmed.
    pub fn reply_to_gets(&mut self, write: Write, responder: Responder) {
        let basis = if write.transaction == 0 { Basis::Now } else { Basis::Lock(write.transaction) };
        let load = &self.state.source.load;
        load.count_read();
        write.operations.iter().for_each(|get| load.count_key(&get.key));
        self.serve_gets(BatchGets::of(&write, responder), basis);
    }

    /// Replies to a write with the outcome of an earlier attempt.
    pub fn reply_remembered(&mut self, write: &Write, responder: Responder, outcome: &Outcome) {
        let written = write.operations.iter().filter(|operation| operation.is_write());
        let (placement, keys) = (self.state.machine.placement(), written.map(|write| &write.key));
        let outcome = machine::ranks::with_index(placement, write.anchor(placement), keys, outcome);
        self.reply_to_write(responder, ReplyShape::of(write), &outcome, Basis::Now);
    }

    /// Completes a proposal whose entry was just applied. Another leader may have committed the entry: the outcome is
    /// the same on every replica.
    pub(super) fn complete(&mut self, proposal: Proposal, command: &Payload, outcome: Option<EntryOutcome>) {
        let (milestones, deadline) = (proposal.milestones(), proposal.deadline());
        match (outcome, proposal.waiter) {
            (Some(EntryOutcome::Write(Outcome::Locked(holder))), waiter @ Waiter::Write { .. }) => {
                let payload = Payload(command.0.clone());
                self.blocked.push(Blocked::write(payload, holder, waiter, deadline));
            }
            (Some(EntryOutcome::Write(outcome)), Waiter::Write { mut responder, shape, .. }) => {
                if let Some(milestones) = milestones {
                    responder.applied(milestones);
                }
                // The gets belong to the same instant as the writes, so they must not wait for an expiring key.
                self.reply_to_write(responder, shape, &outcome, Basis::Applied);
            }
            (Some(EntryOutcome::Write(outcome)), Waiter::Patch(mut waiter)) => {
                if let Some(milestones) = milestones {
                    waiter.responder.applied(milestones);
                }
                if let Some((responder, shape)) = waiter.finish_or_retry(&outcome) {
                    self.reply_to_write(responder, shape, &outcome, Basis::Applied);
                }
            }
            (Some(EntryOutcome::Write(Outcome::Parts(outcomes))), Waiter::Parts(waiter)) => {
                waiter.finish(&outcomes, milestones, |responder, shape, outcome| {
                    self.reply_to_write(responder, shape, outcome, Basis::Applied);
                });
            }
            // The waiting task may have ended.
            (Some(EntryOutcome::Write(outcome)), Waiter::Step(sender, _)) => drop(sender.send(Ok(outcome))),
            (Some(EntryOutcome::Meta(outcome)), Waiter::Meta(sender)) => drop(sender.send(Ok(outcome))),
            (_, waiter) => waiter.fail(Failure::new(
                ErrorCode::Internal,
                "the log entry does not match the request that was waiting for it",
            )),
        }
    }

    /// Serves a confirmed read whose index is applied, unless it must wait for a lock or for an expiring key.
    #[inline]
    pub(super) fn serve_read(&mut self, read: PendingRead) {
        let ShardState { machine, source, .. } = self.state;
        if machine.has_locks() || machine.has_deadlines() {
            self.serve_or_block(read, None, Basis::Now);
        } else {
            reads::serve(source, self.group.served_by(), Confirmed::Yes, ReadTime::default(), read.read);
        }
    }

    /// Serves a confirmed read, or blocks it while a transaction has a write lock on what it reads. `since` is when the
    /// read was first blocked.
    pub(super) fn serve_or_block(&mut self, read: PendingRead, since: Option<Instant>, basis: Basis) {
        let state = self.state;
        if state.machine.has_locks() && self.is_locked(&read.read) {
            let decided = match &read.read {
                Read::Get { key, .. } => self.decided_results(&[(0, key.clone())], basis),
                Read::Scan { .. } | Read::Range(_) | Read::Barrier(_) => None,
            };
            let Some(mut decided) = decided else {
                let since = since.unwrap_or_else(|| state.source.runtime.now());
                return self.blocked.push(Blocked::Read { read, since });
            };
            if let Some((_, v1::OperationResult { value, version, .. })) = decided.pop() {
                let Read::Get { key, responder } = read.read else { unreachable!("only a get has a result") };
                state.source.load.count_read();
                state.source.load.count_key(&key);
                let served_by = Some(self.group.served_by());
                return responder.message(&v1::GetReply {
                    found: true,
                    value,
                    version,
                    served_by,
                    ..Default::default()
                });
            }
        }
        let (time, postponed) = match &read.read {
            Read::Get { key, .. } => (state.time_of_keys(basis, std::iter::once(key)), None),
            Read::Scan { scan, .. } => {
                // A snapshot that freezes the shard evaluates expiry at the time of the freeze, which delays the expiry
                // of keys for all other reads.
                let is_frozen = scan.of_moment && state.machine.is_frozen();
                let time = state.time_of_range(if is_frozen { Basis::Applied } else { basis }, &scan.range());
                let postponed = state.deadlines.obstacle_to_pinning(&time).filter(|_| scan.of_moment);
                // The later pages of a snapshot cannot wait for a lock.
                (if scan.of_moment { time.without_waiting() } else { time }, postponed)
            }
            Read::Range(read) => (state.time_of_range(basis, &read.range), None),
            Read::Barrier(_) => (ReadTime::default(), None),
        };
        match postponed {
            None => reads::serve(&state.source, self.group.served_by(), Confirmed::Yes, time, read.read),
            Some(postponed) => reads::postpone(&state.source, read.read, postponed),
        }
    }

    /// Like [`Self::serve_or_block`], for the gets of a batch.
    pub(super) fn serve_gets(&mut self, gets: BatchGets, basis: Basis) {
        let ShardState { machine, source, .. } = self.state;
        let is_locked = machine.has_locks() && gets.gets.iter().any(|(_, key)| machine.is_written(key));
        let decided = if is_locked { self.decided_results(&gets.gets, basis) } else { Some(Vec::new()) };
        let Some(decided) = decided else {
            let deadline = gets.responder.deadline().unwrap_or_default();
            return self.blocked.push(Blocked::Gets { gets, deadline });
        };
        let time = self.state.time_of_keys(basis, gets.gets.iter().map(|(_, key)| key));
        reads::complete_batch(source, self.group.served_by(), Confirmed::Yes, time, gets, decided);
    }

    /// The results of those gets whose keys a committed transaction still has locked. The store has the others.
    /// Returns `None` if the gets must wait.
    fn decided_results(
        &mut self,
        gets: &[(usize, Bytes)],
        basis: Basis,
    ) -> Option<Vec<(usize, v1::OperationResult)>> {
        let ShardState { machine, source, applied, .. } = self.state;
        let machine = machine.data().filter(|_| basis == Basis::Now)?;
        let mut results = Vec::new();
        for (position, key) in gets {
            if let Finished::Written { value, version } =
                self.decisions.finished(key, machine, self.group.raft(), *applied)?
            {
                results
                    .push((*position, v1::OperationResult { version, existed: true, value, deadline: None }));
            }
        }
        let bytes: u64 = results.iter().map(|(_, it)| it.value.len() as u64 + reads::FOUND_BYTES).sum();
        let committed = self.group.raft_mut().read_by_lease(raft_time(source.runtime.now()));
        if bytes > READING_COUNTED || committed != Some(*applied) {
            return None;
        }
        // The client's next write must commit above what it has read.
        results.iter().for_each(|(_, it)| source.peers.versions().observe(it.version));
        Some(results)
    }

    /// Restarts a postponed read, or blocks it while its obstacle remains.
    pub(super) fn resume_or_block(&mut self, read: Blocked, postponed: Postponed) {
        if self.state.is_obstacle(postponed.obstacle) {
            return self.blocked.push(Blocked::Postponed { read: Box::new(read), postponed });
        }
        match read {
            Blocked::Read { read, since } => self.serve_or_block(read, Some(since), postponed.basis),
            Blocked::Gets { gets, .. } => self.serve_gets(gets, postponed.basis),
            Blocked::Write { .. } | Blocked::Postponed { .. } => unreachable!("only reads are postponed"),
        }
    }

    fn is_locked(&self, read: &Read) -> bool {
        let machine = &self.state.machine;
        match read {
            Read::Get { key, .. } => machine.is_written(key),
            Read::Scan { scan, .. } => machine.is_written_within(&scan.start, &scan.end),
            Read::Range(read) => machine.is_written_within(&read.range.start, &read.range.end),
            Read::Barrier(_) => false,
        }
    }

    fn reply_to_write(&mut self, responder: Responder, shape: ReplyShape, outcome: &Outcome, basis: Basis) {
        let Outcome::Applied(results) = outcome else {
            let machine = &self.state.machine;
            let failure = match machine.data() {
                Some(machine) => refusal_on(machine, outcome),
                None => refusal_of(outcome, machine.log_time_ms()),
            };
            return responder.fail(&rejection(failure, outcome, &shape));
        };
        match shape {
            ReplyShape::Single => {
                let Some(result) = results.first() else {
                    return responder
                        .fail(&Failure::new(ErrorCode::Internal, "the write returned no result"));
                };
                let (version, existed, served_by) =
                    (result.version, result.existed, Some(self.group.served_by()));
                responder.message(&v1::WriteReply { version, existed, served_by, trace: Vec::new() });
            }
            ReplyShape::Batch { operations, gets, adds, renewals } => {
                let mut results = batch_results(operations, &gets, &adds, results);
                renewals.iter().for_each(|(position, version)| results[*position].version = *version);
                self.serve_gets(BatchGets { results, gets, responder }, basis);
            }
        }
    }
}

/// The error for a write that was not applied. It names a failed operation by its position in the request.
fn rejection(failure: Failure, outcome: &Outcome, shape: &ReplyShape) -> Failure {
    let names_operation = failure.code == ErrorCode::ConditionFailed
        || failure.lock_held
        || matches!(
            outcome,
            Outcome::AddFailed { .. } | Outcome::PatchFailed { .. } | Outcome::UniqueViolation { .. }
        );
    if !names_operation {
        return failure;
    }
    let failure = Failure { operation: shape.position(failure.operation), ..failure };
    name_add_key(failure, |position| shape.add_key(position))
}

/// The results of a batch in request order. Those of its gets are placeholders.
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
