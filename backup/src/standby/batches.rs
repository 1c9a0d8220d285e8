//! Divides the archived changes into batches, each of which the standby commits as one transaction. There is no I/O
//! here.
//!
//! The archive orders changes by version, transaction and key, but does not store the transaction. A **run** of rising
//! keys at one version therefore consists of whole transactions, and a batch consists of whole runs. The transactions
//! of one version do not depend on each other, so the state after every batch is one that the primary could have shown.

use std::collections::BTreeMap;
use std::iter::Peekable;

use bytes::Bytes;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::idempotency;
use crate::part::Record;
use crate::restore::queues::keep_order;

/// The most changes in a batch, unless it is one run.
pub(super) const CHANGES_MAX: usize = 2_048;

/// An upper bound on what a write takes in a log entry, besides its key and value.
const OVERHEAD_BYTES: usize = 64;

/// A place in a timeline: after all changes up to `version`, and `skip` changes of the next version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) version: u64,
    pub(super) skip: usize,
}

pub(super) struct Batch {
    /// The last change of each key.
    pub(super) writes: Vec<Record>,
    pub(super) idempotency_records: Vec<Record>,
    pub(super) end: Position,
}

pub(super) struct Batches<I: Iterator> {
    changes: Peekable<I>,
    /// The position after the last change that was read.
    read: Position,
    /// The changes up to here are applied already.
    start: Position,
    /// A run that did not fit into the previous batch. It ends at `read`.
    next_run: Vec<Record>,
}

impl<E, I: Iterator<Item = Result<Record, E>>> Batches<I> {
    /// `changes` are those after `start.version`.
    pub(super) fn new(changes: I, start: Position) -> Self {
        Self { changes: changes.peekable(), read: Position { skip: 0, ..start }, start, next_run: Vec::new() }
    }

    /// Returns the next batch. It does not end before `pending`, so it covers an earlier attempt that ended there.
    pub(super) fn next(&mut self, pending: Option<Position>) -> Result<Option<Batch>, E> {
        let (mut writes, mut idempotency_records) = (BTreeMap::<Bytes, Record>::new(), Vec::new());
        let (mut count, mut bytes, mut end) = (0, 0, None);
        while self.fill_run()? {
            count += self.next_run.len();
            bytes += self.next_run.iter().map(entry_bytes).sum::<usize>();
            if (count > CHANGES_MAX || bytes > TRANSACTION_BYTES_MAX) && end.is_some() && end >= pending {
                break;
            }
            for change in self.next_run.drain(..) {
                match idempotency::in_change(&change) {
                    Some(record) => idempotency_records.push(record),
                    None => drop(writes.insert(change.key.clone(), keep_order(change))),
                }
            }
            end = Some(self.read);
        }
        Ok(end.map(|end| Batch { writes: writes.into_values().collect(), idempotency_records, end }))
    }

    /// Reads the next run, unless one is waiting. Returns false at the end.
    fn fill_run(&mut self) -> Result<bool, E> {
        loop {
            // An error is taken at once, because it may hide the rest of the run.
            let continues = |next: &Result<Record, E>| match (self.next_run.last(), next) {
                (Some(last), Ok(next)) => next.version == last.version && next.key > last.key,
                (None, _) | (_, Err(_)) => true,
            };
            let Some(change) = self.changes.next_if(continues).transpose()? else {
                return Ok(!self.next_run.is_empty());
            };
            let skip = if self.read.version == change.version - 1 { self.read.skip + 1 } else { 1 };
            let ends_version =
                self.changes.peek().is_none_or(|it| it.as_ref().is_ok_and(|it| it.version > change.version));
            self.read = match ends_version {
                true => Position { version: change.version, skip: 0 },
                false => Position { version: change.version - 1, skip },
            };
            if self.read > self.start {
                self.next_run.push(change);
            }
        }
    }
}

pub(super) fn entry_bytes(record: &Record) -> usize {
    OVERHEAD_BYTES + record.bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Position = Position { version: 0, skip: 0 };

    /// Three transactions per version, each of which writes its number to the same keys.
    fn changes(transactions: u64, keys: u16) -> Vec<Record> {
        let put = |number: u64, key: u16| {
            Record::new(key.to_be_bytes().to_vec().into(), 1 + number / 3, number.to_string().into())
        };
        (0..transactions).flat_map(|number| (0..keys).map(move |key| put(number, key))).collect()
    }

    fn first_batch(changes: &[Record], start: Position, pending: Option<Position>) -> Option<Batch> {
        let changes = changes.iter().filter(|it| it.version > start.version).cloned().map(Ok::<_, ()>);
        Batches::new(changes, start).next(pending).unwrap()
    }

    #[test]
    fn every_batch_ends_with_a_whole_transaction_and_can_be_resumed() {
        for (keys, per_batch) in [(500, 4), (1_000, 2), (3_000, 1)] {
            let (changes, mut position, mut done) = (changes(12, keys), START, 0);
            let mut unbroken = Batches::new(changes.iter().cloned().map(Ok::<_, ()>), START);
            while let Some(batch) = first_batch(&changes, position, None) {
                (position, done) = (batch.end, done + per_batch);
                assert!(batch.writes.iter().all(|it| it.value == Some((done - 1).to_string().into())));
                assert_eq!(
                    (batch.writes.len(), unbroken.next(None).unwrap().unwrap().end),
                    (keys.into(), position)
                );
            }
            assert_eq!((done, position), (12, Position { version: 4, skip: 0 }));
        }
    }

    #[test]
    fn batch_covers_an_earlier_attempt() {
        let pending = Position { version: 2, skip: 1_000 };
        assert_eq!(first_batch(&changes(12, 1_000), START, Some(pending)).unwrap().end, pending);
    }

    #[test]
    fn unreadable_change_does_not_end_a_transaction() {
        let changes = changes(1, 2).into_iter().map(Ok).chain([Err(())]);
        assert!(Batches::new(changes, START).next(None).is_err());
    }
}
