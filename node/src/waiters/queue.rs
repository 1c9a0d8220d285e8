//! The order of the requests that wait for leases on one core: a queue per key, sorted by ticket.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::Notify;

/// A ticket, and a number that distinguishes copies of a request.
type Position = (u64, u64);

/// No queue is empty.
type ByKey = BTreeMap<Bytes, BTreeMap<Position, Entry>>;

/// The queues of all keys. The owners of the places bound their number.
#[derive(Default)]
pub(super) struct Queues {
    by_key: Rc<RefCell<ByKey>>,
    last_ticket: Cell<u64>,
    last_number: Cell<u64>,
}

/// A place in a queue, until it is dropped.
pub(super) struct Place {
    by_key: Rc<RefCell<ByKey>>,
    key: Bytes,
    position: Position,
}

struct Entry {
    /// Notified when the entry becomes the first.
    wake: Notify,
    /// The entry only keeps the turn for the next request with its ticket.
    is_reserved: bool,
}

impl Queues {
    /// A ticket that is later than all that this core has issued, and than older ones of other nodes.
    pub(super) fn issue_ticket(&self, clock_ms: u64) -> u64 {
        self.last_ticket.update(|last| (last + 1).max(clock_ms.saturating_mul(1_000)));
        self.last_ticket.get()
    }

    /// Enters a key's queue, replacing a reservation for the ticket. `wake` is notified when the place becomes first.
    pub(super) fn enter(&self, key: &Bytes, ticket: u64, wake: Notify) -> Place {
        self.last_number.update(|number| number + 1);
        let position = (ticket, self.last_number.get());
        let mut by_key = self.by_key.borrow_mut();
        let queue = by_key.entry(key.clone()).or_default();
        let reserved = queue.range((ticket, 0)..position).find(|(_, entry)| entry.is_reserved);
        if let Some((&reserved, _)) = reserved {
            queue.remove(&reserved);
        }
        queue.insert(position, Entry { wake, is_reserved: false });
        Place { by_key: self.by_key.clone(), key: key.clone(), position }
    }
}

impl Place {
    pub(super) fn ticket(&self) -> u64 {
        self.position.0
    }

    /// Whether no earlier ticket is in the queue.
    pub(super) fn is_first(&self) -> bool {
        let by_key = self.by_key.borrow();
        let first = by_key.get(&self.key).and_then(BTreeMap::first_key_value);
        first.is_some_and(|((ticket, _), _)| *ticket == self.ticket())
    }

    /// Keeps the place only until the next request with its ticket enters.
    pub(super) fn reserve(&self) {
        let mut by_key = self.by_key.borrow_mut();
        if let Some(entry) = by_key.get_mut(&self.key).and_then(|queue| queue.get_mut(&self.position)) {
            entry.is_reserved = true;
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut by_key = self.by_key.borrow_mut();
        let Some(queue) = by_key.get_mut(&self.key) else { return };
        // A reservation may have been replaced.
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
