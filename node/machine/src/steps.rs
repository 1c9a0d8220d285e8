//! Applies the log entries of two-phase commit to a shard's state machine. [`super::transactions`] explains the
//! protocol.

use std::borrow::Cow;

use krita_engine::Change;
use krita_proto::sharding::ShardNumber;

use crate::command::step::{Decision, KeyRange, Step, TransactionId};
use crate::command::{Action, Expiry, Operation, PutValue, WriteCommand};
use crate::transactions::LockTime;
use crate::{Applied, Changes, KeyVersions, Machine, Outcome};

impl Machine {
    pub(super) fn apply_step(
        &mut self,
        index: u64,
        step: &Step,
        command: &WriteCommand,
        versions: &impl KeyVersions,
    ) -> Applied {
        let (now_ms, operations) = (self.log_time_ms, command.operations());
        match step {
            Step::Prepare(transaction) | Step::Freeze(transaction) => {
                self.prepare(index, *transaction, step, operations, versions).alone()
            }
            Step::PrepareRanges { transaction, ranges, predicates } => {
                // The transaction's own writes may be inside its ranges.
                match self.transactions.range_conflict(ranges, predicates) {
                    Some(holder) if holder != *transaction => Outcome::Locked(holder).alone(),
                    _ => self.prepare(index, *transaction, step, operations, versions).alone(),
                }
            }
            Step::Finish { transaction, decision } => {
                self.finish(index, transaction, *decision, operations, versions)
            }
            Step::Decide { transaction, others, .. } => {
                self.decide(index, *transaction, others, command, versions)
            }
            Step::AdvanceClock(_) => {
                self.end_recordings();
                Outcome::Finished.alone()
            }
            Step::History(step) => self.apply_history_step(step),
            Step::Index(step) => {
                let applied = self.apply_index_step(step);
                self.forget_dropped_unique();
                applied
            }
            Step::Unique(step) => self.apply_unique_step(step, command, versions),
            Step::Transfer(step) => {
                let mut applied = self.apply_transfer_step(step, operations);
                self.import_records(step, versions, &mut applied);
                applied
            }
            Step::Fingerprint(step) => self.apply_idempotency_step(step, command, versions),
            Step::Queue => self.write(command, versions),
            // If the keys were unchanged, the replica would have applied the original write instead.
            Step::DeleteSpan(_) => Outcome::LostRace.alone(),
            Step::Fence(epoch) => {
                self.fence = self.fence.max(*epoch);
                Outcome::Finished.alone()
            }
            Step::Skip(_) | Step::Adopt(_) => {
                // A skipped entry is applied as this step. The hash reveals a replica that has applied it as it was.
                self.mix(index, 23 << 32, &[]);
                Outcome::Finished.alone()
            }
            Step::Tags(step) => self.apply_tag_step(step).alone(),
            Step::Expire(sweep) => self.sweep(sweep, versions),
            &Step::CheckpointLeases { after, elapsed_ms } => self.checkpoint_leases(after, elapsed_ms),
            Step::Patch(step) => self.apply_patch_step(step, command, versions),
            Step::Parts(parts) => self.apply_parts(index, parts, command, versions),
            &Step::Refuse { operation, current_version } => {
                self.refuse(command, Outcome::ConditionFailed { operation, current_version }).alone()
            }
            &Step::RefuseAdd { operation, error } => {
                self.refuse(command, Outcome::AddFailed { operation, error }).alone()
            }
            Step::Settle(transaction) => {
                // The log orders this entry and the decision, and the earlier one wins.
                if let Some(commit) = self.transactions.commit_of(transaction) {
                    return Outcome::Settled(commit).alone();
                }
                // Until its deadline, only a record of the abort stops a later decision from committing.
                if now_ms <= transaction.deadline_ms && !self.transactions.can_end_another() {
                    return Outcome::NoRoom.alone();
                }
                self.transactions.end(*transaction, now_ms);
                assert!(self.transactions.has_ended(transaction, now_ms), "a reported abort is final");
                self.mix_step(index, transaction, false);
                Outcome::Settled(Decision::Abort).alone()
            }
            Step::Forget(transactions) => {
                transactions.iter().for_each(|transaction| self.transactions.forget(transaction));
                Outcome::Finished.alone()
            }
        }
    }

    /// Applies the coordinator's decision on a participant, and releases the locks.
    fn finish(
        &mut self,
        index: u64,
        transaction: &TransactionId,
        decision: Decision,
        operations: &[Operation],
        versions: &impl KeyVersions,
    ) -> Applied {
        // The expiry time and the reservations are found through the locks, so they come first.
        let expiry_time_ms = self.expiry_time_of(transaction);
        let sums = if transaction.escrow { self.finish_in_escrow(transaction, decision) } else { Vec::new() };
        let was_prepared = self.transactions.finish(*transaction, self.log_time_ms);
        self.mix_step(index, transaction, decision.commits());
        let version = match decision {
            // The coordinator's versions are still log indexes, which mean nothing on another shard.
            Decision::Commit { version: 0 } if was_prepared => self.version(),
            Decision::Commit { version } if was_prepared => version,
            // A coordinator commits only after every participant has prepared. So a commit without a prepare repeats
            // an applied one, and would overwrite later writes.
            Decision::Commit { .. } | Decision::Abort => {
                return Applied { sums, ..Outcome::Finished.alone() };
            }
        };
        Applied {
            outcome: Outcome::Finished,
            sums,
            ..self.change(version, expiry_time_ms, operations, versions)
        }
    }

    /// The log time at which a transaction's keys are checked for expiry. A key does not expire while it is locked.
    fn expiry_time_of(&self, transaction: &TransactionId) -> u64 {
        self.transactions.lock_time(transaction).map_or(self.log_time_ms, |lock| lock.at_ms)
    }

    /// Records the failure in the session, unless the request already has an outcome.
    fn refuse(&mut self, command: &WriteCommand, failure: Outcome) -> Outcome {
        let incoming = self.session_request(command);
        match self.sessions.admit(incoming, self.log_time_ms, command.may_evict_sessions()) {
            Ok(()) => {
                self.sessions.remember(incoming, 0, &failure);
                failure
            }
            Err(outcome) => outcome,
        }
    }

    fn decide(
        &mut self,
        index: u64,
        transaction: TransactionId,
        others: &[ShardNumber],
        command: &WriteCommand,
        versions: &impl KeyVersions,
    ) -> Applied {
        if self.transactions.has_ended(&transaction, self.log_time_ms) {
            return Outcome::Over.alone();
        }
        if command.omits_prepared_writes() {
            // The writes could not be restored, so the transaction no longer has its locks here.
            return Outcome::Over.alone();
        }
        if transaction.escrow && self.writes_own_reservation(&transaction, command.operations()) {
            // No coordinator proposes this. The decision would apply a reserved add twice.
            return Outcome::Over.alone();
        }
        if !self.transactions.can_decide(others) {
            return Outcome::NoRoom.alone();
        }
        let remembered = self.sessions.remembered(self.session_slice(command), command.request(), 0);
        if let (None, Some(commit)) = (&remembered, self.transactions.commit_of(&transaction)) {
            // No leader proposes a decision twice, but a duplicate must not be applied either.
            return Outcome::Settled(commit).alone();
        }
        // A transaction with ranges, or with contested unique values, has also prepared on the coordinator. It then
        // holds the locks on its keys itself.
        let holds_locks = self.transactions.locks().holds_ranges(&transaction)
            || ((transaction.escrow || command.clearance().is_some())
                && self.transactions.is_prepared(&transaction));
        if holds_locks && transaction.escrow {
            self.enter_lane(&transaction);
        }
        let mut applied = match holds_locks {
            true => self.write_unlocked(command, self.expiry_time_of(&transaction), versions),
            false if transaction.escrow => {
                self.decide_in_escrow(transaction, !others.is_empty(), command, versions)
            }
            false => self.write(command, versions),
        };
        if remembered.is_none() && matches!(applied.outcome, Outcome::Applied(_)) {
            if holds_locks {
                applied.sums =
                    self.finish_in_escrow(&transaction, Decision::Commit { version: applied.version });
                self.transactions.finish(transaction, self.log_time_ms);
            }
            // Participants get a commit version only if it is known to be above the versions of all prepares.
            let is_above_prepares = command.step().is_some_and(|step| step.version() != 0);
            self.transactions.decide(
                transaction,
                others,
                if is_above_prepares { applied.version } else { 0 },
            );
            self.mix_step(index, &transaction, true);
        }
        applied
    }

    fn prepare(
        &mut self,
        index: u64,
        transaction: TransactionId,
        step: &Step,
        operations: &[Operation],
        versions: &impl KeyVersions,
    ) -> Outcome {
        let version = self.version();
        if self.transactions.is_prepared(&transaction) {
            return Outcome::Prepared { version };
        }
        if self.transactions.has_ended(&transaction, self.log_time_ms) {
            return Outcome::Over;
        }
        // No range lock may cover a key that has a reservation.
        let is_outside =
            |range: &KeyRange| !operations.iter().any(|it| it.action.is_add() && range.contains(&it.key));
        let may_reserve = matches!(step, Step::Prepare(_))
            || matches!(step, Step::PrepareRanges { ranges, .. } if ranges.iter().all(is_outside));
        let locked = match transaction.escrow && may_reserve {
            true => self.prepare_in_escrow(transaction, step, operations, versions),
            false => self.lock_keys(transaction, step, operations, versions),
        };
        if let Err(refused) = locked {
            return refused;
        }
        self.mix_step(index, &transaction, true);
        Outcome::Prepared { version }
    }

    /// Checks the operations of a prepare, and locks their keys.
    fn lock_keys(
        &mut self,
        transaction: TransactionId,
        step: &Step,
        operations: &[Operation],
        versions: &impl KeyVersions,
    ) -> Result<(), Outcome> {
        if let Some(holder) = self.transactions.locks().conflict(operations) {
            return Err(Outcome::Locked(holder));
        }
        let mut changes = Changes::new();
        self.evaluation(self.version(), self.log_time_ms).run(operations, versions, &mut changes)?;
        match self.transactions.prepare(
            self.lock_time(transaction),
            step,
            &adds_as_puts(operations, &changes),
        ) {
            true => Ok(()),
            false => Err(Outcome::NoRoom),
        }
    }

    /// The time of the locks that a transaction takes now. It is recorded only if the shard has deadlines: replicas of
    /// older releases record no time, and all replicas must encode the same state.
    pub(super) fn lock_time(&self, holder: TransactionId) -> LockTime {
        LockTime { at_ms: if self.has_deadlines { self.log_time_ms } else { 0 }, holder }
    }

    fn mix_step(&mut self, index: u64, transaction: &TransactionId, commits: bool) {
        self.mix(index, if commits { 3 << 32 } else { 4 << 32 }, &transaction.number.to_le_bytes());
    }
}

/// Replaces each add that has a change with a put of its sum. The lock keeps the sum valid, and the commit then cannot
/// fail.
pub(super) fn adds_as_puts<'a>(operations: &'a [Operation], changes: &[Change]) -> Cow<'a, [Operation]> {
    let (mut prepared, mut positions) = (Cow::Borrowed(operations), 0..operations.len());
    for change in changes {
        let Change::Computed { key, value, deadline, .. } = change else { continue };
        let position = positions.find(|position| operations[*position].key == *key);
        let value = PutValue::new(key, value.clone());
        prepared.to_mut()[position.expect("the changes are in the order of the operations")].action =
            match deadline.at_ms {
                0 => Action::Put(value),
                at_ms => Action::PutExpiring(value, Expiry::At { at_ms }),
            };
    }
    prepared
}
