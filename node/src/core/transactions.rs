//! What one core remembers of transactions whose steps it drives. Nothing of it is needed: whoever leads the shards
//! later finds all in their states.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krita_runtime::{Instant, Notify};

use crate::core::turns::Turns;
use crate::machine::command::step::TransactionId;

/// See the module.
#[derive(Default)]
pub(crate) struct Driving {
    /// There are transactions on this core's shards.
    pub(crate) wake: Notify,
    /// A task of this core asks about them or finishes them, each on a shard.
    under_way: RefCell<BTreeSet<(u32, TransactionId)>>,
    /// By the shard that decided them: finished by all other shards, and to be forgotten.
    finished: RefCell<BTreeMap<u32, Vec<TransactionId>>>,
    pub(crate) turns: Turns,
    pub(crate) freezes: Freezes,
    pub(crate) ages: Ages,
}

/// Under this number a task tells other shards how a transaction was decided. It is that of the cluster's own shard,
/// which has none.
pub(crate) const TELLING: u32 = 0;

/// When the shard of this core that is frozen first for each moment was so last. As long as it took, writers have
/// their turn.
#[derive(Default)]
pub(crate) struct Freezes {
    frozen: Cell<Option<(TransactionId, Instant)>>,
    writers_until: Cell<Option<Instant>>,
    /// The snapshot attempts that a task of this core is coordinating.
    coordinating: RefCell<BTreeSet<TransactionId>>,
}

impl Freezes {
    pub(crate) fn begin_coordinating(&self, snapshot: TransactionId) {
        self.coordinating.borrow_mut().insert(snapshot);
    }

    pub(crate) fn end_coordinating(&self, snapshot: &TransactionId) {
        self.coordinating.borrow_mut().remove(snapshot);
    }

    pub(crate) fn is_coordinating(&self, snapshot: &TransactionId) -> bool {
        self.coordinating.borrow().contains(snapshot)
    }

    /// Notes that a transaction freezes the shard. False: it may not, since it is the writers' turn.
    pub(crate) fn begin(&self, transaction: TransactionId, now: Instant) -> bool {
        let may_begin = self.writers_until.get().is_none_or(|until| now >= until);
        if may_begin {
            self.frozen.set(Some((transaction, now)));
        }
        may_begin
    }

    /// Does nothing if it was another that froze the shard.
    pub(crate) fn end(&self, transaction: TransactionId, now: Instant) {
        if let Some((frozen, since)) = self.frozen.get()
            && frozen == transaction
        {
            self.frozen.set(None);
            self.writers_until.set(Some(now + now.since(since)));
        }
    }
}

/// For how long this core has known each transaction that its shards take part in, whoever led them. A transaction's
/// own times do not tell its age: they follow the clocks of other nodes, and the log time of its home.
#[derive(Default)]
pub(crate) struct Ages {
    since: RefCell<BTreeMap<(u32, TransactionId), Instant>>,
}

impl Ages {
    /// These are all that there are now, each with its shard.
    pub(crate) fn follow(&self, now: Instant, present: impl Iterator<Item = (u32, TransactionId)>) {
        let before = self.since.take();
        let since = present.map(|known| (known, before.get(&known).copied().unwrap_or(now)));
        self.since.replace(since.collect());
    }

    pub(crate) fn of(&self, now: Instant, shard: u32, transaction: &TransactionId) -> Duration {
        let since = self.since.borrow().get(&(shard, *transaction)).copied();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }
}

impl Driving {
    /// False: a task is at it already.
    pub(crate) fn begin(&self, shard: u32, transaction: TransactionId) -> bool {
        self.under_way.borrow_mut().insert((shard, transaction))
    }

    /// The task has ended.
    pub(crate) fn end(&self, shard: u32, transaction: TransactionId) {
        self.under_way.borrow_mut().remove(&(shard, transaction));
    }

    /// Notes that a transaction can be forgotten.
    pub(crate) fn note_finished(&self, transaction: TransactionId) {
        self.finished.borrow_mut().entry(transaction.home).or_default().push(transaction);
    }

    /// Takes what can be forgotten.
    pub(crate) fn take_finished(&self) -> BTreeMap<u32, Vec<TransactionId>> {
        std::mem::take(&mut self.finished.borrow_mut())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_ages_while_it_is_there_whatever_its_deadline_says() {
        let at = |seconds| Instant::default() + Duration::from_secs(seconds);
        let transaction = |deadline_ms| TransactionId { deadline_ms, number: 7, home: 1, began_ms: 0 };
        let (far, past) = (transaction(u64::MAX), transaction(1));
        let ages = Ages::default();
        ages.follow(at(10), [(1, far)].into_iter());
        ages.follow(at(12), [(1, far), (2, past)].into_iter());
        assert_eq!([ages.of(at(13), 1, &far), ages.of(at(13), 2, &past)], [3, 1].map(Duration::from_secs));
        ages.follow(at(14), [(2, past)].into_iter());
        assert_eq!(ages.of(at(15), 1, &far), Duration::ZERO, "it is over");
    }
}
