//! The tasks that wait for a key of one replica to change. Owned by the replica, on its core.
//!
//! A notification is only a hint: the task reads the key again to find out what has happened.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_engine::Change;
use krita_runtime::Notify;

/// The subscribers, by key and then by subscription number. No inner map is empty.
type ByKey = BTreeMap<Bytes, BTreeMap<u64, Notify>>;

/// The subscriptions to the keys of one replica. The limits on the subscribing tasks bound their number.
#[derive(Default)]
pub struct Subscriptions {
    by_key: Rc<RefCell<ByKey>>,
    last_number: Cell<u64>,
}

/// A subscription to one key. Dropping it unsubscribes.
pub struct Subscription {
    by_key: Rc<RefCell<ByKey>>,
    key: Bytes,
    number: u64,
}

impl Subscriptions {
    /// Notifies `wake` whenever the key gets a new version or is removed, and when the replica stops leading.
    pub fn subscribe(&self, key: Bytes, wake: Notify) -> Subscription {
        self.last_number.update(|number| number + 1);
        let number = self.last_number.get();
        self.by_key.borrow_mut().entry(key.clone()).or_default().insert(number, wake);
        Subscription { by_key: self.by_key.clone(), key, number }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_key.borrow().is_empty()
    }

    /// Notifies the subscribers of the keys that an entry has changed.
    #[inline]
    pub fn notify(&self, changes: &[Change]) {
        let by_key = self.by_key.borrow();
        if by_key.is_empty() {
            return;
        }
        let subscribers = changes.iter().filter_map(|change| by_key.get(key_with_new_version(change)?));
        subscribers.flat_map(BTreeMap::values).for_each(Notify::notify);
    }

    /// Notifies every subscriber.
    pub fn notify_all(&self) {
        self.by_key.borrow().values().flat_map(BTreeMap::values).for_each(Notify::notify);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut by_key = self.by_key.borrow_mut();
        let subscribers = by_key.get_mut(&self.key).expect("a subscription is listed until it is dropped");
        subscribers.remove(&self.number);
        if subscribers.is_empty() {
            by_key.remove(&self.key);
        }
    }
}

fn key_with_new_version(change: &Change) -> Option<&Bytes> {
    match change {
        Change::Put { key, .. }
        | Change::Computed { key, .. }
        | Change::Touch { key, .. }
        | Change::Delete { key } => Some(key),
        Change::Renew { .. }
        | Change::Insert { .. }
        | Change::Remove { .. }
        | Change::Trim { .. }
        | Change::DeleteRange { .. }
        | Change::DeleteWhere { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_current_subscribers_of_a_changed_key_are_notified() {
        let (subscriptions, wakes) = (Subscriptions::default(), [(); 3].map(|()| Notify::new()));
        let subscribe = |key: &'static str, wake: &Notify| subscriptions.subscribe(key.into(), wake.clone());
        let current = (subscribe("a", &wakes[0]), subscribe("b", &wakes[1]));
        drop(subscribe("a", &wakes[2]));
        subscriptions.notify(&[Change::Delete { key: "a".into() }]);
        assert_eq!(wakes.map(|wake| wake.notified().now_or_never().is_some()), [true, false, false]);
        drop(current);
        assert!(subscriptions.by_key.borrow().is_empty());
    }
}
