//! A run of merged changes in memory, and the pages that watchers take from it. It does no I/O.
//!
//! A buffer holds whole versions only. That is why it can tell where a transaction ends, and count the changes of a
//! version for a cursor.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::v1;

use super::cursor::Position;
use super::range::WatchRange;
use super::reply::EncodedChange;
use crate::changes::history::interface::previous_bytes;

/// The memory that a buffered change uses, without its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 384;

/// A key or value is held once as it was read, and once encoded.
const COPIES: usize = 2;

/// The bytes that a change adds to a page, apart from its key and value.
const PAGE_OVERHEAD_BYTES: usize = 64;

/// Every change to some range with a version in `(start, resolved]`, in delivery order.
pub(super) struct Buffer {
    events: VecDeque<Rc<Event>>,
    /// The buffer holds the changes after this version. It is at most `resolved`.
    start: u64,
    resolved: u64,
    bytes: usize,
}

/// One buffered change.
pub(super) struct Event {
    change: v1::Change,
    /// The latest encoding of the change and the range that it was encoded for. Other watchers of that range reuse it.
    shared: RefCell<Option<(Rc<WatchRange>, EncodedChange)>>,
}

/// The limits of a page. One change always fits, whatever its size.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageLimit {
    pub(super) changes_max: usize,
    pub(super) bytes_max: usize,
}

/// The next changes of one range.
pub(super) struct Page {
    pub(super) items: Vec<Item>,
    /// The position after the page. It can be ahead of the last item's.
    pub(super) next: Position,
}

/// A change, and its place among the changes of the page's range.
pub(super) struct Item {
    event: Rc<Event>,
    /// The position after this change.
    pub(super) position: Position,
    pub(super) ends_transaction: bool,
}

impl Buffer {
    /// An empty buffer that starts after this version.
    pub(super) fn new(start: u64) -> Self {
        Self { events: VecDeque::new(), start, resolved: start, bytes: 0 }
    }

    pub(super) fn resolved(&self) -> u64 {
        self.resolved
    }

    /// The approximate memory of the buffered changes and their encodings.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the buffer starts early enough to hold every change after this position.
    pub(super) fn reaches_back_to(&self, position: Position) -> bool {
        self.start <= position.after
    }

    /// Appends all changes up to version `resolved`.
    pub(super) fn append(&mut self, changes: Vec<v1::Change>, resolved: u64) {
        assert!(resolved >= self.resolved, "the resolved version never falls");
        for change in changes {
            assert!(self.resolved < change.version && change.version <= resolved, "a change is out of order");
            // Copy the key and the value. The originals would each pin a whole receive buffer, which `bytes` does not
            // count.
            let (key, value) = (Bytes::copy_from_slice(&change.key), Bytes::copy_from_slice(&change.value));
            let mut change = v1::Change { key, value, ..change };
            if let Some(previous) = &mut change.previous {
                previous.value = Bytes::copy_from_slice(&previous.value);
            }
            self.bytes += memory_bytes(&change);
            self.events.push_back(Rc::new(Event { change, shared: RefCell::new(None) }));
        }
        self.resolved = resolved;
    }

    /// Drops the oldest versions until the buffer uses at most `bytes_max` bytes.
    pub(super) fn shrink_to(&mut self, bytes_max: usize) {
        while let Some(oldest) = self.events.front()
            && (self.bytes > bytes_max || oldest.change.version == self.start)
        {
            self.start = oldest.change.version;
            self.bytes -= memory_bytes(&oldest.change);
            self.events.pop_front();
        }
    }

    /// The changes to `range` after `from`, up to version `until`.
    pub(super) fn page(&self, range: &WatchRange, from: Position, until: u64, limit: PageLimit) -> Page {
        assert!(self.reaches_back_to(from), "the buffer has dropped changes that the watcher needs");
        let first = self.events.partition_point(|event| event.change.version <= from.after);
        let events = self.events.range(first..).take_while(|event| event.change.version <= until);
        let mut events = events.filter(|event| range.contains(&event.change.key)).peekable();
        let (mut items, mut bytes, mut count_in_version) = (Vec::<Item>::new(), 0, 0);
        while let Some(event) = events.next() {
            let change = &event.change;
            let sibling =
                events.peek().map(|next| &next.change).filter(|next| next.version == change.version);
            count_in_version += 1;
            let within = Position { after: change.version - 1, skip: count_in_version };
            if sibling.is_none() {
                count_in_version = 0;
            }
            if within <= from {
                continue;
            }
            bytes += PAGE_OVERHEAD_BYTES + change.key.len() + change.value.len() + previous_bytes(change);
            // The poll may add a large value, so the change gets a page of its own.
            if change.value_omitted {
                bytes = bytes.saturating_add(limit.bytes_max);
            }
            if let Some(last) = items.last()
                && (items.len() >= limit.changes_max || bytes > limit.bytes_max)
            {
                return Page { next: last.position, items };
            }
            items.push(Item {
                event: event.clone(),
                position: if sibling.is_some() { within } else { Position::after(change.version) },
                ends_transaction: sibling.is_none_or(|next| next.transaction != change.transaction),
            });
        }
        Page { items, next: from.max(Position::after(self.resolved.min(until))) }
    }
}

impl Item {
    /// The change as the shard recorded it.
    pub(super) fn change(&self) -> &v1::Change {
        &self.event.change
    }

    /// Supplies an omitted value. The buffer does not keep it.
    pub(super) fn set_value(&mut self, value: Bytes) {
        let change = v1::Change { value, value_omitted: false, ..self.event.change.clone() };
        self.event = Rc::new(Event { change, shared: RefCell::new(None) });
    }

    /// Returns this change, encoded for the watchers of `range`. Calls `build` unless the encoding for that range is
    /// cached.
    pub(super) fn shared(&self, range: &Rc<WatchRange>, build: impl FnOnce() -> v1::Change) -> EncodedChange {
        let mut shared = self.event.shared.borrow_mut();
        match &*shared {
            Some((built_for, encoded)) if built_for == range => encoded.clone(),
            Some(_) | None => shared.insert((range.clone(), EncodedChange::new(&build()))).1.clone(),
        }
    }
}

fn memory_bytes(change: &v1::Change) -> usize {
    CHANGE_OVERHEAD_BYTES + COPIES * (change.key.len() + change.value.len()) + previous_bytes(change)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::changes::watch::range::tests::{any_key, any_range, prefix};

    const UNLIMITED: PageLimit = PageLimit { changes_max: usize::MAX, bytes_max: 1 << 20 };

    fn change(version: u64, transaction: u64, key: &[u8]) -> v1::Change {
        v1::Change { version, transaction, key: key.to_vec().into(), ..Default::default() }
    }

    fn buffer(changes: &[v1::Change]) -> Buffer {
        let mut buffer = Buffer::new(0);
        buffer.append(changes.to_vec(), 20);
        buffer
    }

    #[test]
    fn transaction_ends_at_its_last_change_in_the_range() {
        let buffer =
            buffer(&[change(5, 1, b"a1"), change(5, 1, b"a2"), change(5, 1, b"b"), change(5, 2, b"a3")]);
        let page = buffer.page(&prefix("a"), Position::after(0), u64::MAX, UNLIMITED);
        assert_eq!(
            page.items.iter().map(|item| item.ends_transaction).collect::<Vec<_>>(),
            [false, true, true]
        );
        assert_eq!(page.next, Position::after(20));
    }

    #[test]
    fn shrinking_the_buffer_drops_all_changes_of_a_version_together() {
        let mut buffer = buffer(&[change(5, 1, b"a"), change(5, 1, b"b"), change(6, 2, b"c")]);
        buffer.shrink_to(buffer.bytes() - 1);
        assert_eq!(buffer.bytes(), memory_bytes(&change(6, 2, b"c")));
        assert!(!buffer.reaches_back_to(Position { after: 4, skip: 1 }));
        assert!(buffer.reaches_back_to(Position::after(5)));
    }

    #[test]
    fn large_value_gets_a_page_of_its_own() {
        let large = v1::Change { value: vec![0; UNLIMITED.bytes_max].into(), ..change(6, 2, b"b") };
        let buffer = buffer(&[change(5, 1, b"a"), large, change(7, 3, b"c")]);
        for after in [0, 5, 6] {
            assert_eq!(buffer.page(&prefix(""), Position::after(after), u64::MAX, UNLIMITED).items.len(), 1);
        }
    }

    #[test]
    fn only_watchers_of_the_same_range_share_an_encoding() {
        let buffer = buffer(&[change(5, 1, b"ab")]);
        let is_encoded = |range: &str| {
            let (range, mut is_encoded) = (Rc::new(prefix(range)), false);
            buffer.page(&range, Position::after(0), u64::MAX, UNLIMITED).items[0].shared(&range, || {
                is_encoded = true;
                v1::Change::default()
            });
            is_encoded
        };
        assert_eq!(["a", "a", "ab"].map(is_encoded), [true, false, true]);
    }

    proptest! {
        #[test]
        fn resuming_after_any_item_delivers_each_change_once(
            keys in prop::collection::btree_set((1..6u64, 0..3u64, any_key()), 0..30),
            range in any_range(),
            changes_max in 1..5usize,
            consumed in 1..5usize,
        ) {
            let changes: Vec<_> = keys.iter().map(|(version, id, key)| change(*version, *id, key)).collect();
            let buffer = buffer(&changes);
            let (mut position, mut delivered) = (Position::after(0), Vec::new());
            while position < Position::after(20) {
                let page = buffer.page(&range, position, u64::MAX, PageLimit { changes_max, ..UNLIMITED });
                position = page.items.get(consumed - 1).map_or(page.next, |item| item.position);
                delivered.extend(page.items.iter().take(consumed).map(|item| item.change().clone()));
            }
            let expected: Vec<_> = changes.into_iter().filter(|change| range.contains(&change.key)).collect();
            prop_assert_eq!(delivered, expected);
        }
    }
}
