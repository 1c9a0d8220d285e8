//! The replicated locks of one shard: on keys, on ranges, and on the whole shard for a snapshot.
//!
//! | held by another transaction | read a key | write a key | lock a range |
//! |---|---|---|---|
//! | shared lock on the key | allowed | conflict | allowed |
//! | exclusive lock on the key | conflict | conflict | conflict |
//! | escrow lock on the key | conflict | conflict, unless it is an add in escrow | conflict |
//! | range lock that covers the key | allowed | conflict, unless its predicate does not cover the write | allowed |
//! | freeze | allowed | conflict | allowed |
//!
//! The table only records locks and reports conflicts. The caller checks for conflicts before it locks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use crate::command::Operation;
use crate::command::predicate::{Predicate, Written};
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
    Ranges(Vec<KeyRange>, Vec<Option<Predicate>>),
}

impl Span {
    fn ranges(&self) -> &[KeyRange] {
        match self {
            Self::Shard => &[],
            Self::Ranges(ranges, _) => ranges,
        }
    }

    fn predicates(&self) -> &[Option<Predicate>] {
        match self {
            Self::Shard => &[],
            Self::Ranges(_, predicates) => predicates,
        }
    }

    fn covers(&self, key: &[u8], written: Written<'_>) -> bool {
        self.ranges().iter().enumerate().any(|(index, range)| {
            let predicate = self.predicates().get(index).and_then(Option::as_ref);
            range.contains(key) && predicate.is_none_or(|it| it.covers(key, written))
        })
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
            (None, true) => self.range_holders(&operation.key, Written::by(operation)).next(),
        })
    }

    /// Like [`Self::holders`] for a write, without the range locks whose predicates do not cover it.
    pub fn blockers(&self, key: &[u8], written: Written<'_>) -> impl Iterator<Item = TransactionId> {
        let of_key = self.keys.get(key).into_iter().flat_map(|lock| {
            let readers = if let KeyLock::Shared(readers) = lock { Some(readers) } else { None };
            lock.writers().chain(readers.into_iter().flatten().copied())
        });
        of_key.chain(self.freezers()).chain(self.range_holders(key, written))
    }

    /// The predicates of the transaction's range locks; empty if it has none.
    pub fn predicates_of(&self, transaction: &TransactionId) -> &[Option<Predicate>] {
        self.spans.get(transaction).map_or(&[], Span::predicates)
    }

    /// All transactions that conflict with reading a key or, if `is_write`, with writing it.
    pub fn holders(&self, key: &[u8], is_write: bool) -> impl Iterator<Item = TransactionId> {
        let (writer, sharers) = match self.keys.get(key) {
            Some(KeyLock::Exclusive(holder)) => (Some(*holder), None),
            Some(KeyLock::Escrow(adders)) => (None, Some(adders.iter().copied())),
            Some(KeyLock::Shared(readers)) if is_write => (None, Some(readers.iter().copied())),
            Some(KeyLock::Shared(_)) | None => (None, None),
        };
        let spans = is_write.then(|| self.freezers().chain(self.range_holders(key, Written::Unknown)));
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
        matches!(self.spans.get(transaction), Some(Span::Ranges(..)))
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

    fn range_holders(&self, key: &[u8], written: Written<'_>) -> impl Iterator<Item = TransactionId> {
        self.spans
            .iter()
            .filter(move |(_, span)| span.covers(key, written))
            .map(|(transaction, _)| *transaction)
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
    use crate::command::step::Step;
    use crate::command::{Action, Condition, PutValue};
    use crate::transactions::{CommitVersions, LockTime, Transactions};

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
        assert_eq!(locks.writer_within(b"a", b""), Some(id(1)));
        assert_eq!(locks.writer_within(b"a", b"b"), None, "the end is exclusive");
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
        locks.lock(id(1), &[], Some(Span::Ranges(range("a", "c"), Vec::new())));
        assert_eq!([locks.conflict(&write("b")), locks.conflict(&write("c"))], [Some(id(1)), None]);
        assert_eq!(locks.conflict(&read("b")), None);
    }

    #[test]
    fn predicate_blocks_only_writes_that_could_change_the_result() {
        let put = |key: &'static str, value: &'static str| {
            let key = Bytes::from(key);
            let action = Action::Put(PutValue::new(&key, Bytes::from(value)));
            [Operation { key, condition: Condition::None, action }]
        };
        let predicate = Predicate::new(&krita_json::Filter::parse("n=1").unwrap().to_wire()).unwrap();
        let predicates = vec![Some(predicate.with_keys([&b"match"[..]].into_iter()))];
        let step = Step::PrepareRanges { transaction: id(2), ranges: range("a", "x"), predicates };
        let mut known = Transactions::default();
        assert!(known.prepare(LockTime { at_ms: 0, holder: id(2) }, &step, &[]));
        for (holder, key) in [(id(1), "older"), (id(3), "newer")] {
            assert!(known.prepare(LockTime { at_ms: 0, holder }, &Step::Prepare(holder), &put(key, "{}")));
        }
        let mut encoded = bytes::BytesMut::new();
        known.encode(&mut encoded, CommitVersions::Included);
        let known = Transactions::decode(&encoded, CommitVersions::Included).unwrap();
        for blocked in [put("b", r#"{"n":1}"#), put("match", "{}"), write("match")] {
            assert_eq!(known.locks().conflict(&blocked), Some(id(2)));
        }
        for free in [put("b", r#"{"n":2}"#), put("z", r#"{"n":1}"#), write("b")] {
            assert_eq!(known.locks().conflict(&free), None);
        }
    }

    #[test]
    fn freeze_blocks_only_writes() {
        let mut locks = LockTable::default();
        locks.lock(id(1), &[], Some(Span::Shard));
        assert_eq!([locks.conflict(&write("a")), locks.conflict(&read("a"))], [Some(id(1)), None]);
    }
}
