//! Merges the pages of several parts of the ring into one stream, ordered by version, transaction and key. There is no
//! I/O here.
//!
//! A shard stores imported changes separately from its own, and may store a change twice. So a transaction's changes
//! are sorted once a part has returned all of them, and the order does not depend on how the ring is divided. A change
//! leaves the merge once no part can still return an earlier one.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use krita_node_machine::history::{Position, ring_position_of};
use krita_proto::ordering::CollectTree as _;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::v1;

use crate::changes::history::page::size_of_change;

/// The state of a merge. Parts are identified by their index.
pub(super) struct Merge {
    parts: Vec<RangeStream>,
    /// Each part's [`Front`] and index, in ascending order.
    fronts: BTreeSet<(Front, usize)>,
}

struct RangeStream {
    hash_range: HashRange,
    /// Every change before this position has been received.
    next: Position,
    /// The changes of the completely received transactions, which precede `next`, in order.
    complete: VecDeque<v1::Change>,
    /// The size of `complete`, in bytes.
    bytes: usize,
    /// The changes received so far for the transaction at `next`. The size limits of a transaction bound this list.
    incomplete: Vec<v1::Change>,
}

/// A lower bound for the changes that a part has yet to deliver.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Front {
    transaction: Position,
    /// The key of the part's next change; `None` while its transaction is not completely received.
    key: Option<Bytes>,
}

/// The position before the change's transaction.
fn transaction_of(change: &v1::Change) -> Position {
    Position { version: change.version, transaction: change.transaction, imported: None, ordinal: 0 }
}

impl RangeStream {
    fn new(hash_range: HashRange, next: Position) -> Self {
        Self { hash_range, next, complete: VecDeque::new(), bytes: 0, incomplete: Vec::new() }
    }

    fn front(&self) -> Front {
        match self.complete.front() {
            Some(change) => Front { transaction: transaction_of(change), key: Some(change.key.clone()) },
            None => Front { transaction: self.next.transaction_start(), key: None },
        }
    }

    /// Appends whole transactions.
    fn append(&mut self, mut changes: Vec<v1::Change>) {
        changes.sort_by(|a, b| (transaction_of(a), &a.key).cmp(&(transaction_of(b), &b.key)));
        changes.dedup_by(|a, b| transaction_of(a) == transaction_of(b) && a.key == b.key);
        self.bytes += changes.iter().map(size_of_change).sum::<usize>();
        self.complete.extend(changes);
    }
}

impl Merge {
    /// Creates a merge of the changes after version `after`. `hash_ranges` must not be empty.
    pub(super) fn new(hash_ranges: impl Iterator<Item = HashRange>, after: u64) -> Self {
        Self::of(hash_ranges.map(|hash_range| RangeStream::new(hash_range, Position::after(after))).collect())
    }

    /// Replaces the parts with a new division of the same ring positions. Each new part comes with its old index if the
    /// same shard continues to serve it. Any other part starts at the earliest transaction that is incomplete in its
    /// hash range.
    pub(super) fn replan(
        &mut self,
        placement: KeyPlacement,
        parts: impl Iterator<Item = (HashRange, Option<usize>)>,
    ) {
        let mut old = std::mem::take(&mut self.parts);
        let parts = parts.map(|(hash_range, kept)| {
            if let Some(index) = kept {
                let emptied = RangeStream::new(hash_range, old[index].next);
                return std::mem::replace(&mut old[index], emptied);
            }
            let sources = old.iter().filter(|part| part.hash_range.intersection(hash_range).is_some());
            let next = sources.clone().map(|part| part.next.transaction_start()).min();
            let mut part = RangeStream::new(hash_range, next.expect("the old parts cover the new ones"));
            let is_kept = |change: &&v1::Change| {
                transaction_of(change) < part.next && hash_range.contains(ring_position_of(change, placement))
            };
            let changes = sources.flat_map(|source| &source.complete).filter(is_kept).cloned().collect();
            part.append(changes);
            part
        });
        *self = Self::of(parts.collect());
    }

    /// Where the next read of a part starts.
    pub(super) fn next(&self, part: usize) -> Position {
        self.parts[part].next
    }

    /// The size of the part's complete transactions.
    pub(super) fn buffered_bytes(&self, part: usize) -> usize {
        self.parts[part].bytes
    }

    /// Every change up to this version has been popped.
    pub(super) fn resolved(&self) -> u64 {
        self.first().0.transaction.version.saturating_sub(1)
    }

    /// Adds a page that starts at or before [`Self::next`] and ends before `next`. Concurrent requests can return the
    /// same changes.
    pub(super) fn push(&mut self, part: usize, changes: Vec<v1::Change>, next: Position) {
        if next <= self.next(part) {
            return;
        }
        self.update(part, |part| {
            let open = std::mem::replace(&mut part.next, next).transaction_start();
            part.incomplete.extend(changes.into_iter().filter(|change| transaction_of(change) >= open));
            let end =
                part.incomplete.partition_point(|change| transaction_of(change) < next.transaction_start());
            if end > 0 {
                let incomplete = part.incomplete.split_off(end);
                let complete = std::mem::replace(&mut part.incomplete, incomplete);
                part.append(complete);
            }
        });
    }

    /// Returns the next change and its part, or `None` while an earlier change could still arrive.
    pub(super) fn pop(&mut self) -> Option<(usize, v1::Change)> {
        let (front, part) = self.first();
        let part = front.key.is_some().then_some(*part)?;
        let mut change = self.update(part, |part| {
            part.complete.pop_front().inspect(|change| part.bytes -= size_of_change(change))
        })?;
        change.ends_transaction = self.first().0.transaction > transaction_of(&change);
        Some((part, change))
    }

    fn of(parts: Vec<RangeStream>) -> Self {
        Self { fronts: parts.iter().map(RangeStream::front).zip(0..).collect_tree(), parts }
    }

    fn first(&self) -> &(Front, usize) {
        self.fronts.first().expect("a merge has a part")
    }

    fn update<T>(&mut self, part: usize, change: impl FnOnce(&mut RangeStream) -> T) -> T {
        self.fronts.remove(&(self.parts[part].front(), part));
        let result = change(&mut self.parts[part]);
        self.fronts.insert((self.parts[part].front(), part));
        result
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::routing::ring_position;

    use super::*;

    fn slices(count: u32) -> impl Iterator<Item = HashRange> {
        (1..=count).map(move |slice| HashRange::of_slice(slice, count))
    }

    fn changes(version: u64, transaction: u64, keys: &str) -> Vec<v1::Change> {
        let change = |key| v1::Change { key: vec![key].into(), version, transaction, ..Default::default() };
        keys.bytes().map(change).collect()
    }

    /// Pops all ready changes and returns their keys, with a period at the end of each transaction.
    fn drain(merge: &mut Merge) -> String {
        let shown = |(_, change): (_, v1::Change)| {
            format!("{}{}", change.key.escape_ascii(), if change.ends_transaction { "." } else { "" })
        };
        std::iter::from_fn(|| merge.pop()).map(shown).collect()
    }

    #[test]
    fn a_change_waits_until_every_shard_has_resolved_its_version() {
        let mut merge = Merge::new(slices(2), 10);
        merge.push(0, changes(20, 7, "a"), Position::after(30));
        merge.push(1, Vec::new(), Position::after(19));
        assert_eq!((drain(&mut merge), merge.resolved()), (String::new(), 19));
        merge.push(1, Vec::new(), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved()), ("a.".to_owned(), 20));
    }

    #[test]
    fn transactions_that_share_a_version_are_not_interleaved() {
        let mut merge = Merge::new(slices(2), 10);
        merge.push(0, [changes(20, 7, "bd"), changes(20, 8, "a")].concat(), Position::after(20));
        merge.push(1, [changes(20, 7, "c"), changes(20, 8, "e")].concat(), Position::after(20));
        assert_eq!(drain(&mut merge), "bcd.ae.");
    }

    #[test]
    fn the_end_of_a_page_is_not_the_end_of_a_transaction() {
        let mut merge = Merge::new(slices(2), 10);
        merge.push(
            0,
            changes(20, 7, "ab"),
            Position { version: 20, transaction: 7, imported: None, ordinal: 2 },
        );
        merge.push(1, changes(20, 7, "d"), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved()), (String::new(), 19));
        merge.push(0, changes(20, 7, "c"), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved()), ("abcd.".to_owned(), 20));
    }

    #[test]
    fn imported_changes_are_sorted_and_delivered_once() {
        let mut merge = Merge::new(slices(1), 10);
        merge.push(
            0,
            changes(20, 7, "bdc"),
            Position { version: 20, transaction: 7, imported: Some(5), ordinal: 1 },
        );
        merge.push(0, changes(20, 7, "da"), Position::after(20));
        assert_eq!(drain(&mut merge), "abcd.");
    }

    #[test]
    fn merge_resumes_at_the_earliest_incomplete_transaction_after_a_ring_change() {
        let of = |slice, version, keys| {
            let mut changes = changes(version, 7, keys);
            changes.retain(|change| HashRange::of_slice(slice, 2).contains(ring_position(&change.key)));
            changes
        };
        let (keys, inside) =
            ("abcdefgh", Position { version: 21, transaction: 7, imported: None, ordinal: 1 });
        let mut merge = Merge::new(slices(2), 10);
        merge.push(0, [of(1, 20, keys), of(1, 21, keys), of(1, 22, keys)].concat(), Position::after(22));
        merge.push(1, [of(2, 20, keys), of(2, 21, keys)[..1].to_vec()].concat(), inside);
        merge.replan(KeyPlacement::WholeKey, slices(1).map(|part| (part, None)));
        merge.replan(KeyPlacement::WholeKey, slices(2).map(|part| (part, None)));
        assert_eq!([merge.next(0), merge.next(1)], [inside.transaction_start(); 2]);
        assert_eq!(drain(&mut merge), "abcdefgh.");
        merge.push(0, [of(1, 21, keys), of(1, 22, keys)].concat(), Position::after(22));
        merge.push(1, of(2, 21, keys), Position::after(21));
        assert_eq!(drain(&mut merge), "abcdefgh.");
    }

    #[test]
    fn overlapping_pages_deliver_each_change_once() {
        let mut merge = Merge::new(slices(1), 10);
        merge.push(0, changes(20, 7, "a"), Position::after(20));
        assert_eq!(drain(&mut merge), "a.");
        merge.push(0, [changes(20, 7, "a"), changes(21, 3, "a")].concat(), Position::after(25));
        merge.push(0, changes(20, 7, "a"), Position::after(20));
        assert_eq!((drain(&mut merge), merge.resolved(), merge.buffered_bytes(0)), ("a.".to_owned(), 25, 0));
    }
}
