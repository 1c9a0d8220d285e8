//! Orders the range transactions that one core coordinates, if one of them writes into a range that another has
//! scanned.
//!
//! A range transaction locks every shard, so a conflict is cheaper to resolve here. This is only an optimization:
//! conflicts with transactions that other cores coordinate are resolved in the shards' lock tables.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_machine::command::predicate::{Predicate, Written};
use krita_node_machine::command::step::KeyRange;

/// The running and waiting transactions, in order of arrival.
#[derive(Clone, Default)]
pub(super) struct RangeOrder(Rc<RefCell<Vec<Rc<Entry>>>>);

struct Entry {
    ranges: Vec<(KeyRange, Option<Predicate>)>,
    /// The keys that the transaction writes, sorted, each with its value or patch, if any.
    writes: Vec<(Bytes, Option<Bytes>)>,
    has_committed: Cell<bool>,
    /// The transactions that wait for this one. Each receives `has_committed` when this one ends.
    waiters: RefCell<Vec<oneshot::Sender<bool>>>,
}

impl Entry {
    fn writes_into(&self, other: &Self) -> bool {
        other.ranges.iter().any(|(range, predicate)| {
            let first = self.writes.partition_point(|(key, _)| *key < range.start);
            self.writes[first..].iter().take_while(|(key, _)| range.contains(key)).any(|(key, value)| {
                let written = value.as_deref().map_or(Written::Nothing, Written::Value);
                predicate.as_ref().is_none_or(|it| it.covers(key, written))
            })
        })
    }
}

/// Whether an earlier transaction committed a write into the waiting transaction's ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RangeState {
    Unchanged,
    Changed,
}

/// A transaction's place in the order, until it is dropped.
pub(super) struct Turn {
    order: RangeOrder,
    entry: Rc<Entry>,
}

impl RangeOrder {
    /// Waits for the earlier transactions that conflict with this one. `on_write` is what a committed write into
    /// `ranges` implies: it changes a scan, but may leave the result of a query unchanged.
    pub(super) async fn enter(
        &self,
        ranges: Vec<(KeyRange, Option<Predicate>)>,
        mut writes: Vec<(Bytes, Option<Bytes>)>,
        on_write: RangeState,
    ) -> (Turn, RangeState) {
        writes.sort_unstable();
        let entry =
            Rc::new(Entry { ranges, writes, has_committed: Cell::new(false), waiters: RefCell::default() });
        let mut earlier = Vec::new();
        for other in self.0.borrow().iter() {
            let invalidates = other.writes_into(&entry);
            if invalidates || entry.writes_into(other) {
                let (sender, ended) = oneshot::channel();
                other.waiters.borrow_mut().push(sender);
                earlier.push((invalidates, ended));
            }
        }
        self.0.borrow_mut().push(entry.clone());
        let turn = Turn { order: self.clone(), entry };
        for (invalidates, ended) in earlier {
            if ended.await == Ok(true) && invalidates && on_write == RangeState::Changed {
                return (turn, RangeState::Changed);
            }
        }
        (turn, RangeState::Unchanged)
    }
}

impl Turn {
    /// Ends the turn of a transaction that has committed.
    pub(super) fn commit(self) {
        self.entry.has_committed.set(true);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.order.0.borrow_mut().retain(|other| !Rc::ptr_eq(other, &self.entry));
        for waiter in self.entry.waiters.take() {
            // The waiter may have timed out.
            let _ = waiter.send(self.entry.has_committed.get());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    fn enter(
        order: &RangeOrder,
        range: (&'static str, &'static str),
        write: &'static str,
    ) -> impl Future<Output = (Turn, RangeState)> + use<> {
        let range = KeyRange { start: range.0.into(), end: range.1.into() };
        let order = order.clone();
        async move { order.enter(vec![(range, None)], vec![(write.into(), None)], RangeState::Changed).await }
    }

    #[test]
    fn conflicting_transactions_wait_for_earlier_ones() {
        let order = RangeOrder::default();
        let (first, _) = enter(&order, ("a", "c"), "b").now_or_never().expect("the order is empty");
        let (unrelated, _) = enter(&order, ("x", ""), "y").now_or_never().expect("no conflict");
        let mut second = Box::pin(enter(&order, ("b", "d"), "z1"));
        let mut third = Box::pin(enter(&order, ("c", "d"), "a"));
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        first.commit();
        let (_, state) = second.now_or_never().expect("an invalid scan does not wait for the others");
        assert_eq!(state, RangeState::Changed);
        let (third, state) = third.now_or_never().expect("no conflict is left");
        assert_eq!(state, RangeState::Unchanged);
        drop((unrelated, third));
        assert!(order.0.borrow().is_empty());
    }
}
