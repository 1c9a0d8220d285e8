//! Evaluates the operations of one command against the state of their keys, without changing anything.

use bytes::Bytes;
use krita_engine::{Change, Deadline};
use krita_proto::counter::{self, AddError};
use krita_proto::routing::value_checksum;

use crate::command::{Action, Condition, Expiry, Operation, PutValue};
use crate::expiry::{HELD_LEASE, deadline_after, has_expired, requeue};
use crate::transactions::Transactions;
use crate::versions::VERSIONS_PER_MS;
use crate::{Changes, FailedOperation, KeyVersions, OperationOutcome, Outcome};

const UNCHANGED: OperationOutcome = OperationOutcome { version: 0, existed: false, sum: None };

/// The inputs, other than the state of the keys, on which the results of the operations depend.
pub(super) struct Evaluation<'a> {
    /// The version of the command that is being applied.
    pub(super) command_version: u64,
    /// The version that the changes get.
    pub(super) version: u64,
    /// The shard's log time.
    pub(super) now_ms: u64,
    /// The log time at which expiry is checked. For keys that the transaction has locked, it is the time of the lock.
    pub(super) expiry_time_ms: u64,
    pub(super) transactions: &'a Transactions,
}

/// The state of a key before an operation. The version is 0 if the key is absent or expired, or if the write is blind.
#[derive(Clone, Copy, Default)]
pub(super) struct FoundKey {
    pub(super) version: u64,
    pub(super) deadline: Deadline,
    /// Whether the key is still stored, but has expired.
    pub(super) has_expired: bool,
}

/// Whether applying the operation depends on the state of its key. A condition does, and so does a delete, which
/// reports whether the key existed. An unconditional put is blind, unless it keeps the deadline.
pub fn needs_version(operation: &Operation) -> bool {
    operation.condition != Condition::None
        || match operation.action {
            Action::Put(_) | Action::Check | Action::Get | Action::Patch(..) => false,
            Action::PutExpiring(_, expiry) => expiry == Expiry::Keep,
            Action::Delete | Action::Add { .. } | Action::Touch { .. } | Action::Renew { .. } => true,
        }
}

impl Evaluation<'_> {
    /// Returns the result of each operation and appends its changes. The error is the outcome of the first operation
    /// that fails.
    #[inline]
    pub(super) fn run(
        &self,
        operations: &[Operation],
        keys: &impl KeyVersions,
        changes: &mut Changes,
    ) -> Result<Vec<OperationOutcome>, Outcome> {
        let mut results = Vec::with_capacity(operations.len());
        for (position, operation) in operations.iter().enumerate() {
            results.push(self.run_one(position, operation, keys, changes)?.0);
        }
        Ok(results)
    }

    /// Like [`Self::run`], for the operation at one position. Also returns the earlier state of its key.
    #[inline]
    pub(super) fn run_one(
        &self,
        position: usize,
        operation: &Operation,
        keys: &impl KeyVersions,
        changes: &mut Changes,
    ) -> Result<(OperationOutcome, FoundKey), Outcome> {
        let found =
            if needs_version(operation) { self.find(&operation.key, keys)? } else { FoundKey::default() };
        if !holds(operation, found) {
            if matches!(operation.condition, Condition::IfUnchanged(_) | Condition::IfPresent) {
                return Err(Outcome::LostRace);
            }
            return Err(Outcome::ConditionFailed {
                operation: failed_at(position),
                current_version: found.version,
            });
        }
        if operation.may_break_lease() && keys.is_protected_lease(&operation.key) {
            return Err(Outcome::ConditionFailed {
                operation: failed_at(position),
                current_version: HELD_LEASE,
            });
        }
        match self.perform(operation, found, keys, changes) {
            Ok(result) => Ok((result, found)),
            Err(error) => Err(Outcome::AddFailed { operation: failed_at(position), error }),
        }
    }

    fn find(&self, key: &[u8], keys: &impl KeyVersions) -> Result<FoundKey, Outcome> {
        let Some(version) = keys.version(key) else { return Ok(FoundKey::default()) };
        assert!(
            (1..self.command_version).contains(&version),
            "a key's version comes from an earlier command"
        );
        let deadline = keys.deadline(key);
        if !has_expired(deadline, self.expiry_time_ms) {
            return Ok(FoundKey { version, deadline, has_expired: false });
        }
        // A transaction that locked the key before its deadline must commit before any request sees the key as expired.
        match self.transactions.oldest_lock(key).filter(|lock| lock.precedes(deadline)) {
            Some(lock) => Err(Outcome::Locked(lock.holder)),
            None => Ok(FoundKey { has_expired: true, ..FoundKey::default() }),
        }
    }

    #[inline]
    fn perform(
        &self,
        Operation { key, action, .. }: &Operation,
        found: FoundKey,
        keys: &impl KeyVersions,
        changes: &mut Changes,
    ) -> Result<OperationOutcome, AddError> {
        let existed = found.version != 0;
        // A put never reports `existed`, so that its result does not depend on whether it has a condition.
        let written = OperationOutcome { version: self.version, ..UNCHANGED };
        let after = |expiry| deadline_after(expiry, found.deadline, self.ttl_start_ms(expiry));
        let after_ttl =
            |ttl_ms: Option<u64>| ttl_ms.map_or(Deadline::NONE, |ttl_ms| after(Expiry::After { ttl_ms }));
        let (change, deadline, result) = match action {
            Action::Put(value) => (put(key, value, Deadline::NONE), Deadline::NONE, written),
            Action::PutExpiring(value, expiry) => {
                let deadline = after(*expiry);
                (put(key, value, deadline), deadline, written)
            }
            Action::Add { addition, ttl_ms, .. } => {
                let before = if existed { keys.counter(key) } else { Some(0) };
                let sum = addition.apply(before.ok_or(AddError::NotAnInteger)?)?;
                let deadline = if existed { after(Expiry::Keep) } else { after_ttl(*ttl_ms) };
                let value = counter::format(sum);
                let change = Change::Computed {
                    checksum: value_checksum(key, &value),
                    key: key.clone(),
                    value,
                    deadline,
                };
                (change, deadline, OperationOutcome { sum: Some(sum), ..written })
            }
            Action::Delete if existed => {
                (Change::Delete { key: key.clone() }, Deadline::NONE, OperationOutcome { existed, ..written })
            }
            Action::Touch { ttl_ms } if existed => {
                let deadline = after_ttl(*ttl_ms);
                (
                    Change::Touch { key: key.clone(), deadline },
                    deadline,
                    OperationOutcome { existed, ..written },
                )
            }
            Action::Renew { ttl_ms } => {
                // The lease holder may still rely on the longer TTL of an earlier renewal.
                let deadline = after(Expiry::Lease { ttl_ms: found.deadline.lease_ms.max(*ttl_ms) });
                (
                    Change::Renew { key: key.clone(), deadline },
                    deadline,
                    OperationOutcome { existed, ..UNCHANGED },
                )
            }
            Action::Delete | Action::Touch { .. } | Action::Check | Action::Get | Action::Patch(..) => {
                return Ok(UNCHANGED);
            }
        };
        changes.push(change);
        requeue(changes, key, found.deadline, deadline, self.now_ms);
        Ok(result)
    }

    /// The log time from which a TTL counts. A participant uses the time that corresponds to the commit version,
    /// because a fault can delay its own commit until long after the acknowledgement. This does not apply to leases: a
    /// lease must never be shorter than its replica's timer shows.
    fn ttl_start_ms(&self, expiry: Expiry) -> u64 {
        let decided_ms = (self.version / VERSIONS_PER_MS).max(self.expiry_time_ms);
        if matches!(expiry, Expiry::Lease { .. }) { self.now_ms } else { self.now_ms.min(decided_ms) }
    }
}

/// Names the operation at this position of a command.
pub(super) fn failed_at(position: usize) -> FailedOperation {
    FailedOperation::Index(u16::try_from(position).expect("a command has at most OPERATIONS_MAX operations"))
}

/// Whether the operation's condition holds. For a renewal, the key must also be a lease.
fn holds(operation: &Operation, found: FoundKey) -> bool {
    let is_version_right = match operation.condition {
        Condition::None => true,
        Condition::IfVersion(expected) | Condition::IfUnchanged(expected) => expected == found.version,
        Condition::IfNotVersion(excluded) => excluded != found.version,
        Condition::IfPresent => found.version != 0,
    };
    is_version_right && (found.deadline.is_lease() || !operation.action.is_renewal())
}

pub(super) fn put(key: &Bytes, value: &PutValue, deadline: Deadline) -> Change {
    Change::Put {
        key: key.clone(),
        payload_offset: value.payload_offset(),
        payload_length: value.payload_length(),
        checksum: value.checksum,
        value: value.value.clone(),
        should_cache: true,
        deadline,
    }
}
