//! The order of the requests that wait for leases on one core: a queue per key, sorted by ticket.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::Notify;

/// A ticket, and a number that distinguishes copies of a request.
type Position = (u64, u64);

/// The queue of each key. No queue is empty.
type ByKey = BTreeMap<Bytes, BTreeMap<Position, Entry>>;

/// The queues of all keys. Their size is bounded by the number of waiters that hold a [`QueueEntry`].
#[derive(Default)]
pub(super) struct Queues {
    by_key: Rc<RefCell<ByKey>>,
    last_ticket: Cell<u64>,
    last_number: Cell<u64>,
}

/// A waiter's place in a queue. Dropping it leaves the queue.
pub(super) struct QueueEntry {
    by_key: Rc<RefCell<ByKey>>,
    key: Bytes,
    position: Position,
}

/// A waiter's progress toward its turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Standing {
    Waiting,
    /// The waiter is first in the queue, and has found the key at this version.
    Behind(u64),
    /// The waiter has the turn: the key is free, or its release has arrived.
    HasTurn,
    /// The waiter's round has ended. Its queue entry reserves the turn for the next request with the same ticket.
    Reserved,
}

struct Entry {
    /// Notified when the entry becomes the first, and when it is given the turn.
    wake: Notify,
    standing: Standing,
}

impl Queues {
    /// Issues a ticket that sorts after all tickets of this core, and after those that other nodes issued earlier.
    pub(super) fn issue_ticket(&self, clock_ms: u64) -> u64 {
        self.last_ticket.update(|last| (last + 1).max(clock_ms.saturating_mul(1_000)));
        self.last_ticket.get()
    }

    /// Adds a waiter to a key's queue. If the turn is reserved for the ticket, the new entry takes over the
    /// reservation.
    pub(super) fn enter(&self, key: &Bytes, ticket: u64, wake: Notify) -> QueueEntry {
        self.last_number.update(|number| number + 1);
        let position = (ticket, self.last_number.get());
        let mut by_key = self.by_key.borrow_mut();
        let queue = by_key.entry(key.clone()).or_default();
        let reserved =
            queue.range((ticket, 0)..position).find(|(_, entry)| entry.standing == Standing::Reserved);
        let reserved = reserved.map(|(position, _)| *position).and_then(|position| queue.remove(&position));
        let standing = if reserved.is_some() { Standing::HasTurn } else { Standing::Waiting };
        queue.insert(position, Entry { wake, standing });
        QueueEntry { by_key: self.by_key.clone(), key: key.clone(), position }
    }

    /// Gives the turn to the first waiter if it is waiting for the release of this version. Returns true if it got the
    /// turn.
    pub(super) fn announce_release(&self, key: &[u8], version: u64) -> bool {
        let mut by_key = self.by_key.borrow_mut();
        let first = by_key.get_mut(key).and_then(|queue| queue.values_mut().next());
        let Some(first) = first.filter(|first| first.standing == Standing::Behind(version)) else {
            return false;
        };
        first.standing = Standing::HasTurn;
        first.wake.notify();
        true
    }
}

impl QueueEntry {
    pub(super) fn ticket(&self) -> u64 {
        self.position.0
    }

    /// Whether no earlier ticket is in the queue.
    pub(super) fn is_first(&self) -> bool {
        let by_key = self.by_key.borrow();
        let first = by_key.get(&self.key).and_then(BTreeMap::first_key_value);
        first.is_some_and(|((ticket, _), _)| *ticket == self.ticket())
    }

    pub(super) fn has_turn(&self) -> bool {
        let by_key = self.by_key.borrow();
        let entry = by_key.get(&self.key).and_then(|queue| queue.get(&self.position));
        entry.is_some_and(|entry| entry.standing == Standing::HasTurn)
    }

    pub(super) fn set_standing(&self, standing: Standing) {
        let mut by_key = self.by_key.borrow_mut();
        if let Some(entry) = by_key.get_mut(&self.key).and_then(|queue| queue.get_mut(&self.position)) {
            entry.standing = standing;
        }
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let mut by_key = self.by_key.borrow_mut();
        let Some(queue) = by_key.get_mut(&self.key) else { return };
        // The entry may be gone, if it was a reservation that a newer entry has replaced.
        let was_listed = queue.remove(&self.position).is_some();
        match queue.first_key_value() {
            None => drop(by_key.remove(&self.key)),
            Some((&(first, _), _)) if was_listed && first > self.ticket() => {
                queue.range(..=(first, u64::MAX)).for_each(|(_, entry)| entry.wake.notify());
            }
            Some(_) => {}
        }
    }
}
