//! Merges the pages of several shards into one stream, ordered by version, transaction and key. There is no I/O here.
//!
//! A change leaves the merge once no shard can still return an earlier one, and once it is known whether its
//! transaction has a further change.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use krita_proto::v1;

use crate::history::page::size_of_change;
use crate::machine::history::Position;

/// Shards are identified by their position in the merge.
pub(super) struct Merge {
    shards: Vec<Shard>,
    /// The front of each shard.
    fronts: BTreeSet<(Front, usize)>,
    /// The earliest change, with its shard, until it is known whether it ends its transaction.
    held: Option<(usize, v1::Change)>,
}

struct Shard {
    /// Every change before this position has been received.
    next: Position,
    changes: VecDeque<v1::Change>,
    bytes: usize,
    /// The last change received. Concurrent requests can return the same changes.
    last: Option<Front>,
}

/// A lower bound for the changes that a shard has yet to deliver.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Front {
    version: u64,
    transaction: u64,
    /// `None`: the shard's next change has not been received.
    key: Option<Bytes>,
}

impl Front {
    fn of(change: &v1::Change) -> Self {
        Self { version: change.version, transaction: change.transaction, key: Some(change.key.clone()) }
    }
}

impl Shard {
    fn front(&self) -> Front {
        let unknown = || Front { version: self.next.version, transaction: self.next.transaction, key: None };
        self.changes.front().map_or_else(unknown, Front::of)
    }
}

impl Merge {
    /// A merge of the changes after a version, of at least one shard.
    pub(super) fn new(shard_count: usize, after: u64) -> Self {
        let shard =
            |_| Shard { next: Position::after(after), changes: VecDeque::new(), bytes: 0, last: None };
        let shards: Vec<Shard> = (0..shard_count).map(shard).collect();
        Self { fronts: shards.iter().map(Shard::front).zip(0..).collect(), shards, held: None }
    }

    /// Where the next read of a shard starts.
    pub(super) fn next(&self, shard: usize) -> Position {
        self.shards[shard].next
    }

    pub(super) fn buffered_bytes(&self, shard: usize) -> usize {
        self.shards[shard].bytes
    }

    /// Every change up to this version has been popped.
    pub(super) fn resolved(&self) -> u64 {
        let held = self.held.as_ref().map(|(_, change)| change.version);
        held.unwrap_or(self.first().0.version).saturating_sub(1)
    }

    /// Adds a page that starts at or before [`Self::next`] and ends before `next`.
    pub(super) fn push(&mut self, shard: usize, changes: Vec<v1::Change>, next: Position) {
        self.update(shard, |shard| {
            for change in changes.into_iter().skip_while(|change| Some(Front::of(change)) <= shard.last) {
                shard.bytes += size_of_change(&change);
                shard.changes.push_back(change);
            }
            if let Some(change) = shard.changes.back() {
                // A copy, so that the key does not keep its whole response in memory.
                shard.last =
                    Some(Front { key: Some(Bytes::copy_from_slice(&change.key)), ..Front::of(change) });
            }
            shard.next = shard.next.max(next);
        });
    }

    /// The next change and its shard, if it is certain.
    pub(super) fn pop(&mut self) -> Option<(usize, v1::Change)> {
        if self.held.is_none() {
            let (front, shard) = self.first();
            let shard = front.key.is_some().then_some(*shard)?;
            let change = self.update(shard, |shard| {
                shard.changes.pop_front().inspect(|change| shard.bytes -= size_of_change(change))
            });
            self.held = change.map(|change| (shard, change));
        }
        let (following, _) = self.fronts.first()?;
        let (_, change) = self.held.as_mut()?;
        change.ends_transaction =
            (following.version, following.transaction) > (change.version, change.transaction);
        match change.ends_transaction || following.key.is_some() {
            true => self.held.take(),
            false => None,
        }
    }

    fn first(&self) -> &(Front, usize) {
        self.fronts.first().expect("a merge has a shard")
    }

    fn update<T>(&mut self, shard: usize, change: impl FnOnce(&mut Shard) -> T) -> T {
        self.fronts.remove(&(self.shards[shard].front(), shard));
        let result = change(&mut self.shards[shard]);
        self.fronts.insert((self.shards[shard].front(), shard));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(version: u64, transaction: u64, keys: &str) -> Vec<v1::Change> {
        let change = |key| v1::Change { key: vec![key].into(), version, transaction, ..Default::default() };
        keys.bytes().map(change).collect()
    }

    /// The keys that are ready, with a period at the end of each transaction.
    fn drain(merge: &mut Merge) -> String {
        let shown = |(_, change): (_, v1::Change)| {
            format!("{}{}", change.key.escape_ascii(), if change.ends_transaction { "." } else { "" })
        };
        std::iter::from_fn(|| merge.pop()).map(shown).collect()
    }

    #[test]
    fn a_change_waits_until_every_shard_has_resolved_its_version() {
        let mut merge = Merge::new(2, 10);
        merge.push(0, changes(20, 7, "a"), Position::after(30));
        merge.push(1, Vec::new(), Position::after(19));
        assert_eq!((drain(&mut merge), merge.resolved()), (String::new(), 19));
        merge.push(1, Vec::new(), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved()), ("a.".to_owned(), 20));
    }

    #[test]
    fn transactions_that_share_a_version_are_not_interleaved() {
        let mut merge = Merge::new(2, 10);
        merge.push(0, [changes(20, 7, "bd"), changes(20, 8, "a")].concat(), Position::after(20));
        merge.push(1, [changes(20, 7, "c"), changes(20, 8, "e")].concat(), Position::after(20));
        assert_eq!(drain(&mut merge), "bcd.ae.");
    }

    #[test]
    fn the_end_of_a_page_is_not_the_end_of_a_transaction() {
        let mut merge = Merge::new(2, 10);
        merge.push(
            0,
            changes(20, 7, "ab"),
            Position { version: 20, transaction: 7, imported: None, ordinal: 2 },
        );
        merge.push(1, changes(20, 7, "d"), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved()), ("a".to_owned(), 19));
        merge.push(0, changes(20, 7, "c"), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved()), ("bcd.".to_owned(), 20));
    }

    #[test]
    fn overlapping_pages_deliver_each_change_once() {
        let mut merge = Merge::new(1, 10);
        merge.push(0, changes(20, 7, "a"), Position::after(20));
        assert_eq!(drain(&mut merge), "a.");
        merge.push(0, [changes(20, 7, "a"), changes(21, 3, "a")].concat(), Position::after(25));
        merge.push(0, changes(20, 7, "a"), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved(), merge.buffered_bytes(0)), ("a.".to_owned(), 25, 0));
    }
}
