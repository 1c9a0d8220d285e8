//! Applies the prepare, the decision and the finish of a transaction that uses escrow. `crate::steps` calls these after
//! the checks that all transactions share.

use std::slice;

use krita_proto::counter::Addition;

use super::{Escrow, Held, Lane, Reservation, Stored, Sum, Verdict};
use crate::command::step::{Decision, Step, TransactionId};
use crate::command::{Action, Condition, Operation, WriteCommand};
use crate::evaluate::{FoundKey, failed_at};
use crate::steps::adds_as_puts;
use crate::{Applied, Changes, KeyVersions, Machine, OperationOutcome, Outcome, ranks};

/// The effects of a transaction's operations on this shard.
#[derive(Default)]
struct Evaluated {
    results: Vec<OperationOutcome>,
    /// The changes of all operations but `in_escrow`.
    changes: Changes,
    in_escrow: Vec<EscrowAdd>,
}

/// An add that goes into its key's account.
struct EscrowAdd {
    position: u16,
    addition: Addition,
    /// The state of the key, if it has no account yet.
    stored: Option<Stored>,
}

/// What an add does if its key has no account.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutAccount {
    Open,
    Write,
}

impl Machine {
    /// The adds that transactions have in escrow.
    pub fn escrow(&self) -> &Escrow {
        &self.escrow
    }

    /// Reserves the adds that can be reserved, and locks the other keys.
    pub(crate) fn prepare_in_escrow(
        &mut self,
        transaction: TransactionId,
        step: &Step,
        operations: &[Operation],
        keys: &impl KeyVersions,
    ) -> Result<(), Outcome> {
        self.check_locks_beside_escrow(operations)?;
        let Evaluated { changes, in_escrow, .. } =
            self.evaluate_in_escrow(transaction, operations, keys, WithoutAccount::Open)?;
        if !self.transactions.prepare(self.lock_time(transaction), step, &adds_as_puts(operations, &changes))
        {
            return Err(Outcome::NoRoom);
        }
        let version = self.version();
        for EscrowAdd { position, addition, stored } in in_escrow {
            let reservation = Reservation { transaction, version, addition, position };
            self.escrow.reserve(&operations[usize::from(position)].key, stored, reservation);
        }
        Ok(())
    }

    /// Applies the coordinator's operations like a plain write, but holds the adds to keys that have an account.
    /// `has_participants`: other shards will finish the transaction.
    pub(crate) fn decide_in_escrow(
        &mut self,
        transaction: TransactionId,
        has_participants: bool,
        command: &WriteCommand,
        keys: &impl KeyVersions,
    ) -> Applied {
        let operations = command.operations();
        let meets_account = operations.iter().any(|operation| self.escrow.has_account(&operation.key));
        if has_participants || meets_account {
            self.enter_lane(&transaction);
        }
        if !meets_account {
            return self.write(command, keys);
        }
        if let Err(locked) = self.check_locks_beside_escrow(operations) {
            return locked.alone();
        }
        let incoming = self.session_request(command);
        if let Err(outcome) = self.sessions.admit(incoming, self.log_time_ms, command.may_evict_sessions()) {
            return outcome.alone();
        }
        let mut applied = match self.evaluate_in_escrow(transaction, operations, keys, WithoutAccount::Write)
        {
            Ok(evaluated) => self.commit(transaction, operations, evaluated),
            Err(outcome @ (Outcome::Locked(_) | Outcome::LostRace)) => return outcome.alone(),
            Err(outcome) => outcome.alone(),
        };
        ranks::rank_failure(self.placement(), command, &mut applied.outcome);
        command.report_moved(&mut applied.outcome);
        self.sessions.remember(incoming, applied.version, &applied.outcome);
        applied
    }

    /// Advances the clock to the next version at which the transaction may commit.
    pub(crate) fn enter_lane(&mut self, transaction: &TransactionId) {
        self.clock.advance_to(Lane::of(transaction).round_up(self.version()));
    }

    /// Whether the transaction has prepared here, and one of these operations names a key that has reservations.
    pub(crate) fn writes_own_reservation(
        &self,
        transaction: &TransactionId,
        operations: &[Operation],
    ) -> bool {
        self.transactions.is_prepared(transaction)
            && operations.iter().any(|it| self.escrow.has_account(&it.key))
    }

    /// Ends the reservations of a transaction that is still prepared, and returns the sums that this releases.
    pub(crate) fn finish_in_escrow(&mut self, transaction: &TransactionId, decision: Decision) -> Vec<Sum> {
        let commit_version = match decision {
            Decision::Commit { version: 0 } => Some(self.version()),
            Decision::Commit { version } => Some(version),
            Decision::Abort => None,
        };
        self.escrow.finish(transaction, self.transactions.prepared_operations(transaction), commit_version)
    }

    /// Puts the changes of the released sums in front of the command's own changes, and records them in the history.
    #[inline(never)]
    pub(crate) fn write_sums(&mut self, applied: &mut Applied) {
        let mut changes: Changes = applied.sums.iter().map(Sum::to_change).collect();
        for (sum, change) in applied.sums.iter().zip(&changes) {
            self.record_change(sum.version, change);
        }
        changes.append(&mut applied.changes);
        applied.sums.iter().for_each(|sum| self.add_sum_to_history(sum, &mut changes));
        applied.changes = changes;
    }

    fn commit(
        &mut self,
        transaction: TransactionId,
        operations: &[Operation],
        evaluated: Evaluated,
    ) -> Applied {
        let (Evaluated { results, changes, in_escrow }, version) = (evaluated, self.version());
        changes.iter().for_each(|change| self.record_change(version, change));
        for EscrowAdd { position, addition, .. } in in_escrow {
            let held = Held { version, transaction: transaction.number, delta: addition.delta, position };
            self.escrow.hold(&operations[usize::from(position)].key, held);
        }
        Applied { changes, version, ..Outcome::Applied(results).alone() }
    }

    /// Fails if a lock conflicts with the operations, unless it is a reservation and the operation is a plain add.
    fn check_locks_beside_escrow(&self, operations: &[Operation]) -> Result<(), Outcome> {
        let locks = self.transactions.locks();
        let holder = operations.iter().find_map(|operation| {
            match plain_addition(operation).is_some() && self.escrow.has_account(&operation.key) {
                // No range lock covers a key that has a reservation.
                true => locks.freezers().next(),
                false => locks.conflict(slice::from_ref(operation)),
            }
        });
        holder.map_or(Ok(()), |holder| Err(Outcome::Locked(holder)))
    }

    /// Evaluates operations that have passed [`Self::check_locks_beside_escrow`]. The error is the outcome of the first
    /// one that fails or must wait.
    fn evaluate_in_escrow(
        &self,
        transaction: TransactionId,
        operations: &[Operation],
        keys: &impl KeyVersions,
        without_account: WithoutAccount,
    ) -> Result<Evaluated, Outcome> {
        let (version, now_ms) = (self.version(), self.log_time_ms);
        let may_open = without_account == WithoutAccount::Open && !self.escrow.is_full();
        let (evaluation, mut evaluated) = (self.evaluation(version, now_ms), Evaluated::default());
        for (position, operation) in (0..).zip(operations) {
            let Operation { key, action, .. } = operation;
            // The reservations that would create the key may all abort, and this add would then create it.
            if matches!(operation.condition, Condition::IfPresent) && self.escrow.is_creating(key) {
                return Err(Outcome::LostRace);
            }
            let (result, stored) = match self.escrow.verdict(key, action, Lane::of(&transaction), now_ms) {
                Some(Verdict::Admit) => (OperationOutcome { version, existed: false, sum: None }, None),
                Some(Verdict::Reject(error)) => {
                    return Err(Outcome::AddFailed { operation: failed_at(position.into()), error });
                }
                Some(Verdict::Wait(holder)) => return Err(Outcome::Locked(holder)),
                None => {
                    let earlier = evaluated.changes.len();
                    let (result, found) =
                        evaluation.run_one(position.into(), operation, keys, &mut evaluated.changes)?;
                    let Some(stored) = opening_state(operation, result, found).filter(|_| may_open) else {
                        evaluated.results.push(result);
                        continue;
                    };
                    evaluated.changes.truncate(earlier);
                    (result, Some(stored))
                }
            };
            let addition =
                plain_addition(operation).expect("any other operation conflicts with a reservation");
            evaluated.results.push(result);
            evaluated.in_escrow.push(EscrowAdd { position, addition, stored });
        }
        Ok(evaluated)
    }
}

/// The addition of an add without a condition on the version.
fn plain_addition(operation: &Operation) -> Option<Addition> {
    let Action::Add { addition, .. } = operation.action else { return None };
    matches!(operation.condition, Condition::None | Condition::IfPresent).then_some(addition)
}

/// The state with which a successful operation opens an account; `None` if it needs an exclusive lock.
fn opening_state(operation: &Operation, result: OperationOutcome, found: FoundKey) -> Option<Stored> {
    let before = result.sum? - plain_addition(operation)?.delta;
    let exists = found.version != 0;
    let sets_ttl = !exists && operation.action.has_expiry();
    (!sets_ttl && !found.has_expired && !found.deadline.is_lease())
        .then_some(Stored { value: exists.then_some(before), deadline: found.deadline })
}
