//! The replicated locks of one shard: on keys, on ranges, and on the whole shard for a snapshot.
//!
//! | held by another transaction | read a key | write a key | lock a range |
//! |---|---|---|---|
//! | shared lock on the key | allowed | conflict | allowed |
//! | exclusive lock on the key | conflict | conflict | conflict |
//! | escrow lock on the key | conflict | conflict, unless it is an add in escrow | conflict |
//! | range lock that covers the key | allowed | conflict | allowed |
//! | freeze | allowed | conflict | allowed |
//!
//! The table only records locks and reports conflicts. The caller checks for conflicts before it locks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use crate::command::Operation;
use crate::command::step::{KeyRange, TransactionId};

/// The most range locks on one shard. Every write checks all of them.
pub(super) const RANGES_MAX: usize = 1_024;

/// The locks of one shard. Deterministic, like the rest of the state machine.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LockTable {
    keys: BTreeMap<Bytes, KeyLock>,
    spans: BTreeMap<TransactionId, Span>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum KeyLock {
    Exclusive(TransactionId),
    /// A shared lock with its holders. The set is never empty.
    Shared(BTreeSet<TransactionId>),
    /// The transactions that have [reserved](crate::escrow) an add. The set is never empty.
    Escrow(BTreeSet<TransactionId>),
}

impl KeyLock {
    fn writers(&self) -> impl Iterator<Item = TransactionId> {
        let (writer, adders) = match self {
            Self::Exclusive(holder) => (Some(holder), None),
            Self::Escrow(adders) => (None, Some(adders)),
            Self::Shared(_) => (None, None),
        };
        writer.into_iter().chain(adders.into_iter().flatten()).copied()
    }
}

/// A shared lock on many keys, whether they exist or not.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Span {
    /// A freeze of the whole shard. Transactions that prepared earlier can still finish.
    Shard,
    Ranges(Vec<KeyRange>),
}

impl Span {
    fn ranges(&self) -> &[KeyRange] {
        match self {
            Self::Shard => &[],
            Self::Ranges(ranges) => ranges,
        }
    }
}

fn is_write(operation: &Operation) -> bool {
    operation.action.is_exclusive()
}

impl LockTable {
    /// Whether nothing is locked.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.spans.is_empty()
    }

    /// Whether any single key is locked.
    pub fn has_key_locks(&self) -> bool {
        !self.keys.is_empty()
    }

    /// One transaction whose lock or freeze conflicts with these operations.
    pub fn conflict(&self, operations: &[Operation]) -> Option<TransactionId> {
        if self.is_empty() {
            return None;
        }
        if let Some(freezer) = self.freezers().next()
            && operations.iter().any(is_write)
        {
            return Some(freezer);
        }
        self.conflict_ignoring_freezes(operations)
    }

    /// Whether the operations of a prepared command, whose adds are in escrow, fit the locks on keys and ranges.
    pub(super) fn can_lock(&self, operations: &[Operation]) -> bool {
        operations.iter().all(|operation| {
            (operation.action.is_add() && matches!(self.keys.get(&operation.key), Some(KeyLock::Escrow(_))))
                || self.conflict_ignoring_freezes(std::slice::from_ref(operation)).is_none()
        })
    }

    fn conflict_ignoring_freezes(&self, operations: &[Operation]) -> Option<TransactionId> {
        operations.iter().find_map(|operation| match (self.keys.get(&operation.key), is_write(operation)) {
            (Some(KeyLock::Escrow(adders)), _) => adders.first().copied(),
            (Some(KeyLock::Exclusive(holder)), _) => Some(*holder),
            (Some(KeyLock::Shared(_)) | None, false) => None,
            (Some(KeyLock::Shared(readers)), true) => readers.first().copied(),
            (None, true) => self.range_holders(&operation.key).next(),
        })
    }

    /// One transaction whose lock conflicts with locking these ranges.
    pub(crate) fn range_conflict(&self, ranges: &[KeyRange]) -> Option<TransactionId> {
        ranges.iter().find_map(|range| self.writer_within(&range.start, &range.end))
    }

    /// All transactions that conflict with reading a key or, if `is_write`, with writing it.
    pub fn holders(&self, key: &[u8], is_write: bool) -> impl Iterator<Item = TransactionId> {
        let (writer, sharers) = match self.keys.get(key) {
            Some(KeyLock::Exclusive(holder)) => (Some(*holder), None),
            Some(KeyLock::Escrow(adders)) => (None, Some(adders.iter().copied())),
            Some(KeyLock::Shared(readers)) if is_write => (None, Some(readers.iter().copied())),
            Some(KeyLock::Shared(_)) | None => (None, None),
        };
        let spans = is_write.then(|| self.freezers().chain(self.range_holders(key)));
        writer.into_iter().chain(sharers.into_iter().flatten()).chain(spans.into_iter().flatten())
    }

    /// A transaction that holds a write lock on the key, exclusively or in escrow. It may have committed already, so
    /// the stored value may be outdated.
    pub fn writer(&self, key: &[u8]) -> Option<TransactionId> {
        self.keys.get(key)?.writers().next()
    }

    /// The holder of a write lock on some key from `start` up to `end` (exclusive; empty = to the last key). See
    /// [`Self::writer`].
    pub fn writer_within(&self, start: &[u8], end: &[u8]) -> Option<TransactionId> {
        self.writers_within(start, end).next()
    }

    /// Whether this transaction has frozen the shard.
    pub fn is_frozen_by(&self, transaction: &TransactionId) -> bool {
        self.spans.get(transaction) == Some(&Span::Shard)
    }

    /// The transactions that have frozen the shard.
    pub fn freezers(&self) -> impl Iterator<Item = TransactionId> {
        self.spans.iter().filter(|(_, span)| **span == Span::Shard).map(|(transaction, _)| *transaction)
    }

    /// Whether this transaction holds range locks.
    pub fn holds_ranges(&self, transaction: &TransactionId) -> bool {
        matches!(self.spans.get(transaction), Some(Span::Ranges(_)))
    }

    /// Whether `span` fits within [`RANGES_MAX`].
    pub(super) fn has_capacity_for(&self, span: &Span) -> bool {
        let locked = self.spans.values().map(|span| span.ranges().len()).sum::<usize>();
        locked + span.ranges().len() <= RANGES_MAX
    }

    /// Locks the keys of `operations`, and `span`. An add takes an escrow lock.
    ///
    /// # Panics
    /// If another transaction holds a conflicting lock on one of the keys.
    pub(super) fn lock(&mut self, transaction: TransactionId, operations: &[Operation], span: Option<Span>) {
        self.spans.extend(span.map(|span| (transaction, span)));
        for operation in operations {
            let key = operation.key.clone();
            let is_add = operation.action.is_add();
            if is_write(operation) && !is_add {
                let before = self.keys.insert(key, KeyLock::Exclusive(transaction));
                assert_eq!(before, None, "an exclusive lock has one holder");
                continue;
            }
            let empty =
                if is_add { KeyLock::Escrow(BTreeSet::new()) } else { KeyLock::Shared(BTreeSet::new()) };
            match (self.keys.entry(key).or_insert(empty), is_add) {
                (KeyLock::Shared(holders), false) | (KeyLock::Escrow(holders), true) => {
                    holders.insert(transaction);
                }
                (lock, _) => unreachable!("the key has the conflicting lock {lock:?}"),
            }
        }
    }

    /// Releases what [`Self::lock`] locked for the same arguments.
    pub(super) fn unlock(&mut self, transaction: &TransactionId, operations: &[Operation]) {
        self.spans.remove(transaction);
        for operation in operations {
            if let Some(KeyLock::Shared(holders) | KeyLock::Escrow(holders)) =
                self.keys.get_mut(&operation.key)
            {
                holders.remove(transaction);
                if !holders.is_empty() {
                    continue;
                }
            }
            self.keys.remove(&operation.key);
        }
    }

    fn range_holders(&self, key: &[u8]) -> impl Iterator<Item = TransactionId> {
        let covers_key = |span: &Span| span.ranges().iter().any(|range| range.contains(key));
        self.spans.iter().filter(move |(_, span)| covers_key(span)).map(|(transaction, _)| *transaction)
    }

    /// The holders of all write locks from `start` up to `end`.
    pub fn writers_within(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = TransactionId> {
        let from_start = self.keys.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let within = from_start.take_while(move |(key, _)| end.is_empty() || key[..] < *end);
        within.flat_map(|(_, lock)| lock.writers())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Condition;

    fn id(number: u64) -> TransactionId {
        TransactionId { number, ..TransactionId::default() }
    }

    fn write(key: &'static str) -> [Operation; 1] {
        [Operation::delete(key.into(), Condition::None)]
    }

    fn read(key: &'static str) -> [Operation; 1] {
        [Operation::check(key.into(), 0)]
    }

    fn range(start: &'static str, end: &'static str) -> Vec<KeyRange> {
        vec![KeyRange { start: start.into(), end: end.into() }]
    }

    #[test]
    fn exclusive_lock_conflicts_with_reads_writes_and_ranges() {
        let mut locks = LockTable::default();
        locks.lock(id(1), &write("b"), None);
        assert_eq!([locks.conflict(&read("b")), locks.conflict(&write("b"))], [Some(id(1)); 2]);
        assert_eq!(locks.range_conflict(&range("a", "")), Some(id(1)));
        assert_eq!(locks.range_conflict(&range("a", "b")), None, "the end is exclusive");
    }

    #[test]
    fn shared_lock_lasts_until_its_last_reader_unlocks() {
        let mut locks = LockTable::default();
        locks.lock(id(1), &read("a"), None);
        locks.lock(id(2), &read("a"), None);
        assert_eq!(locks.conflict(&read("a")), None);
        locks.unlock(&id(1), &read("a"));
        assert_eq!(locks.conflict(&write("a")), Some(id(2)));
        locks.unlock(&id(2), &read("a"));
        assert_eq!(locks, LockTable::default());
    }

    #[test]
    fn range_lock_covers_absent_keys() {
        let mut locks = LockTable::default();
        locks.lock(id(1), &[], Some(Span::Ranges(range("a", "c"))));
        assert_eq!([locks.conflict(&write("b")), locks.conflict(&write("c"))], [Some(id(1)), None]);
        assert_eq!(locks.conflict(&read("b")), None);
    }

    #[test]
    fn freeze_blocks_only_writes() {
        let mut locks = LockTable::default();
        locks.lock(id(1), &[], Some(Span::Shard));
        assert_eq!([locks.conflict(&write("a")), locks.conflict(&read("a"))], [Some(id(1)), None]);
    }
}
