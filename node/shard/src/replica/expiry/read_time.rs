//! Decides whether a read sees a key that has a deadline.
//!
//! A read looks its keys up asynchronously, so it takes a [`ReadTime`] with it: the log time and the locks of the
//! state that it reads. It may report a key as expired only if no later state can show the key again, and only if no
//! transaction that saw the key can still commit. Otherwise it waits, and starts again.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_engine::Deadline;
use krita_node_machine::command::step::{KeyRange, Step, TransactionId};
use krita_node_machine::expiry::has_expired;
use krita_node_machine::transactions::{LockTime, Transactions};
use krita_proto::ordering::CollectTree as _;

/// The time at which a read evaluates deadlines.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Basis {
    /// The leader's clock.
    Now,
    /// Deadlines are evaluated at this log time or a later one. A restarted read keeps its first time, so it cannot
    /// starve.
    Since(u64),
    /// The lock time of the transaction with this number, for which the read runs.
    Lock(u64),
    /// The applied log time, so the read never waits. A key stays live while it has a lock that was taken before its
    /// deadline.
    #[default]
    Applied,
}

/// What a read must wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// The applied log time must reach this time. Until then, a later leader with a slower clock could still return the
    /// key.
    LogTime(u64),
    /// This transaction locked the key before its deadline.
    Lock(TransactionId),
}

/// Why a read stopped, and the basis of its next attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Postponed {
    pub obstacle: Obstacle,
    pub basis: Basis,
}

/// The time of one attempt of a read. The default hides no key.
#[derive(Clone, Default, Debug)]
pub struct ReadTime {
    /// Keys with a TTL and a deadline up to this log time are expired.
    pub(super) evaluated_ms: u64,
    /// The basis of this attempt. It is never [`Basis::Now`].
    pub(super) basis: Basis,
    pub(super) locks: Option<Rc<LockTimes>>,
    /// Whether the read has met a key with a deadline, and one that has expired.
    pub(super) has_seen_a_deadline: Cell<bool>,
    pub(super) has_hidden_a_key: Cell<bool>,
}

/// The locks on the keys of a read.
#[derive(Default, Debug)]
pub(super) struct LockTimes {
    /// The oldest lock of each key.
    keys: BTreeMap<Bytes, LockTime>,
    /// Range locks and freezes.
    ranges: Vec<(KeyRange, LockTime)>,
}

impl ReadTime {
    /// Creates the time for a stale read, which ignores locks and the clock.
    pub fn stale(applied_ms: u64) -> Self {
        Self { evaluated_ms: applied_ms, ..Self::default() }
    }

    /// Changes the basis to [`Basis::Applied`]. `obstacle_to_pinning` must have found no obstacle.
    pub(crate) fn without_waiting(self) -> Self {
        Self { basis: Basis::Applied, ..self }
    }

    /// Whether the read sees a stored key with this deadline.
    #[inline]
    pub fn is_live(&self, key: &[u8], deadline: Deadline) -> Result<bool, Postponed> {
        if deadline.is_none() { Ok(true) } else { self.evaluate(key, deadline) }
    }

    pub(crate) fn has_seen_a_deadline(&self) -> bool {
        self.has_seen_a_deadline.get()
    }

    /// Whether the read has omitted a stored key. No entry records when that key has expired.
    pub(crate) fn has_hidden_a_key(&self) -> bool {
        self.has_hidden_a_key.get()
    }

    /// Returns what the read must wait for, given that a key it has not read yet may expire at `earliest_ms` or later.
    pub(super) fn obstacle_to_pinning(&self, earliest_ms: u64) -> Option<Postponed> {
        let Basis::Since(since_ms) = self.basis else { return None };
        (earliest_ms.max(self.evaluated_ms + 1) <= since_ms)
            .then(|| self.postponed(Obstacle::LogTime(since_ms)))
    }

    /// The latest log time that the read knows has been reached.
    pub(crate) fn reached_ms(&self) -> u64 {
        match self.basis {
            Basis::Since(since_ms) => since_ms.max(self.evaluated_ms),
            Basis::Now | Basis::Lock(_) | Basis::Applied => self.evaluated_ms,
        }
    }

    fn evaluate(&self, key: &[u8], deadline: Deadline) -> Result<bool, Postponed> {
        self.has_seen_a_deadline.set(true);
        if !has_expired(deadline, self.reached_ms()) {
            return Ok(true);
        }
        if !has_expired(deadline, self.evaluated_ms) {
            return Err(self.postponed(Obstacle::LogTime(self.reached_ms())));
        }
        match self.locks.as_ref().and_then(|locks| locks.before(key, deadline)) {
            None => {
                self.has_hidden_a_key.set(true);
                Ok(false)
            }
            Some(_) if self.basis == Basis::Applied => Ok(true),
            Some(lock) => Err(self.postponed(Obstacle::Lock(lock.holder))),
        }
    }

    fn postponed(&self, obstacle: Obstacle) -> Postponed {
        Postponed { obstacle, basis: self.basis }
    }
}

impl LockTimes {
    pub(super) fn of_keys<'a>(transactions: &Transactions, keys: impl Iterator<Item = &'a Bytes>) -> Self {
        let keys = keys.filter_map(|key| Some((key.clone(), transactions.oldest_lock(key)?)));
        Self { keys: keys.collect_tree(), ..Self::default() }
    }

    pub(super) fn of_range(transactions: &Transactions, range: &KeyRange) -> Self {
        let mut locks = Self::default();
        for (holder, command) in transactions.prepared_commands() {
            let lock = LockTime { at_ms: command.log_time_ms(), holder };
            for operation in command.operations().iter().filter(|operation| range.contains(&operation.key)) {
                let oldest = locks.keys.entry(operation.key.clone()).or_insert(lock);
                *oldest = lock.min(*oldest);
            }
            if let Some(Step::PrepareRanges { ranges, .. }) = command.step() {
                locks.ranges.extend(ranges.iter().map(|range| (range.clone(), lock)));
            } else if transactions.locks().is_frozen_by(&holder) {
                locks.ranges.push((KeyRange::default(), lock));
            }
        }
        locks
    }

    /// A lock on the key that was taken before its deadline.
    fn before(&self, key: &[u8], deadline: Deadline) -> Option<LockTime> {
        let of_key = self.keys.get(key).copied().filter(|lock| lock.precedes(deadline));
        let mut ranges =
            self.ranges.iter().filter(|(range, lock)| lock.precedes(deadline) && range.contains(key));
        of_key.or_else(|| ranges.next().map(|(_, lock)| *lock))
    }
}
