//! Keeps a key productive while it gets more reads for update than it can serve. In memory on the leader's core.
//!
//! The lock queue serves the oldest request first. Under overload, that request's client is the closest to its timeout,
//! so nearly every turn is wasted. The leader knows only the deadline of an attempt, and not when the client will stop
//! retrying or cancel. So it observes: each waiter that never returns lets two of the newest waiters go first. This
//! is adaptive LIFO, but triggered by losses instead of delay, so clients that all keep waiting are served in order.
//!
//! Only a transaction's first request is promoted. It has no locks and no priority yet, so wound-wait still holds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_runtime::Instant;

/// What a key's credit gains when a waiter leaves, and loses if that waiter returns.
const LEAVE_CREDIT: i32 = 8;

/// What it gains when a holder releases without a commit. That is weak evidence: it may have had nothing to write.
const RELEASE_CREDIT: i32 = 1;

const PROMOTION_COST: i32 = 4;
const CREDIT_MAX: i32 = 64 * PROMOTION_COST;

/// After this many promotions the oldest waiter gets a turn, so a patient client succeeds under any overload.
const PROMOTIONS_IN_A_ROW_MAX: u32 = 15;

/// A queue that spans less than this many milliseconds of arrivals is served in order.
const BACKLOG_MS_MIN: u64 = 100;

/// A promotion rejects the waiters that it overtakes once they have waited this long, because few would get a turn.
const OVERTAKEN_WAIT_MAX: Duration = Duration::from_millis(300);

/// While a key loses many waiters, this many candidates for a promotion suffice. Each further one only costs CPU time.
const CANDIDATES_MAX: usize = 4;

/// A request that can expect its turn sooner than this always waits for it.
const SURPLUS_WAIT_MIN: Duration = Duration::from_millis(50);

/// A key whose queue empties keeps its credit until this long after its last loss. Rejections keep the queue short, and
/// without the credit it would grow again until its waiters time out.
const CREDIT_TTL: Duration = Duration::from_secs(1);

/// The keys for whose exclusive advisory locks requests wait. `G` holds such a lock.
pub(super) struct BusyKeys<G> {
    /// Each key has at least one waiter.
    keys: RefCell<BTreeMap<Bytes, BusyKey<G>>>,
    /// The last key whose queue has emptied while it had credit.
    drained: RefCell<Option<(Bytes, BusyKey<G>)>>,
    arrivals: Cell<u64>,
}

struct BusyKey<G> {
    /// By the start time of their transactions, and then by arrival.
    waiters: BTreeMap<(u64, u64), Waiter<G>>,
    /// A moving average of how long the lock is held.
    hold_time: Duration,
    /// From `-CREDIT_MAX` to `CREDIT_MAX`.
    credit: i32,
    /// When a waiter last left without the lock.
    lost_at: Instant,
    promotions_in_a_row: u32,
}

struct Waiter<G> {
    deadline: Instant,
    /// Set if a promotion may reject the request. A retry stays, because its client has shown that it can wait.
    first_arrival: Option<Instant>,
    /// Dropping it rejects the request.
    promote: Option<oneshot::Sender<Promotion<G>>>,
}

/// Gives a waiter the next turn.
pub(super) struct Promotion<G> {
    /// A start time that precedes those of the other waiters.
    pub(super) began_ms: u64,
    /// The previous lock, which holds the other waiters back until this one has queued again.
    pub(super) previous: G,
}

/// A request's record as a waiter, until it is dropped.
pub(super) struct Waiting<'a, G> {
    keys: &'a BusyKeys<G>,
    key: Bytes,
    position: (u64, u64),
}

impl<G> BusyKeys<G> {
    pub(super) fn new() -> Self {
        Self { keys: RefCell::default(), drained: RefCell::default(), arrivals: Cell::new(0) }
    }

    /// Records a waiter. Only one with `promote` can be promoted.
    pub(super) fn join(
        &self,
        key: Bytes,
        began_ms: u64,
        now: Instant,
        deadline: Instant,
        promote: Option<oneshot::Sender<Promotion<G>>>,
    ) -> Waiting<'_, G> {
        let position = (began_ms, self.arrivals.replace(self.arrivals.get() + 1));
        let drained = self.drained.borrow_mut().take_if(|(drained, _)| *drained == key);
        let recent = drained.map(|(_, it)| it).filter(|it| now < it.lost_at + CREDIT_TTL);
        let new = || BusyKey {
            waiters: BTreeMap::new(),
            hold_time: Duration::ZERO,
            credit: 0,
            lost_at: Instant::default(),
            promotions_in_a_row: 0,
        };
        let mut keys = self.keys.borrow_mut();
        keys.entry(key.clone())
            .or_insert_with(|| recent.unwrap_or_else(new))
            .waiters
            .insert(position, Waiter { deadline, first_arrival: None, promote });
        Waiting { keys: self, key, position }
    }

    /// Records that the key's holder has released it without a commit.
    pub(super) fn record_release(&self, key: &Bytes) {
        self.add_credit(key, RELEASE_CREDIT);
    }

    /// Ends a lock on these keys, or passes it to a promoted waiter. `held_for` is `None` if the lock has expired.
    pub(super) fn hand_over<'k>(
        &self,
        locked: impl Iterator<Item = &'k Bytes>,
        lock: G,
        held_for: Option<Duration>,
        now: Instant,
    ) {
        let mut keys = self.keys.borrow_mut();
        let mut next = None;
        for key in locked {
            let Some(key) = keys.get_mut(key) else { continue };
            key.hold_time = held_for.map_or(key.hold_time, |time| (3 * key.hold_time + time) / 4);
            next = next.or_else(|| key.promote(now));
        }
        if let Some((began_ms, promote)) = next {
            drop(promote.send(Promotion { began_ms, previous: lock }));
        }
    }

    fn add_credit(&self, key: &Bytes, credit: i32) {
        if let Some(key) = self.keys.borrow_mut().get_mut(key) {
            key.credit = (key.credit + credit).clamp(-CREDIT_MAX, CREDIT_MAX);
        }
    }
}

impl<G> BusyKey<G> {
    /// When a transaction that gets the lock now can be expected to have committed.
    fn commit_by(&self, now: Instant) -> Instant {
        now + self.hold_time * 3 / 2
    }

    /// Chooses the waiter that goes first, and its start time. `None` leaves the turn to the oldest.
    fn promote(&mut self, now: Instant) -> Option<(u64, oneshot::Sender<Promotion<G>>)> {
        let in_a_row = std::mem::take(&mut self.promotions_in_a_row);
        if self.credit < PROMOTION_COST || in_a_row == PROMOTIONS_IN_A_ROW_MAX {
            return None;
        }
        let (&(oldest_ms, _), _) = self.waiters.first_key_value()?;
        let commit_by = self.commit_by(now);
        let newest = self.waiters.range_mut((oldest_ms.saturating_add(BACKLOG_MS_MIN), 0)..).rev();
        let promote =
            newest.filter(|(_, it)| it.deadline >= commit_by).find_map(|(_, it)| it.promote.take())?;
        self.credit -= PROMOTION_COST;
        self.promotions_in_a_row = in_a_row + 1;
        for waiter in self.waiters.values_mut() {
            if waiter.first_arrival.is_some_and(|arrival| arrival + OVERTAKEN_WAIT_MAX <= now) {
                waiter.promote = None;
            }
        }
        // 0 would mean that the transaction has no priority.
        Some((oldest_ms.saturating_sub(1).max(1), promote))
    }
}

impl<G> Waiting<'_, G> {
    /// Records that the request leaves without the lock.
    pub(super) fn record_leave(&self, now: Instant) {
        self.keys.keys.borrow_mut().get_mut(&self.key).expect("the key has this waiter").lost_at = now;
        self.keys.add_credit(&self.key, LEAVE_CREDIT);
    }

    /// Records that the request is not a retry.
    pub(super) fn record_first_arrival(&self, now: Instant) {
        let mut keys = self.keys.keys.borrow_mut();
        let waiter = keys.get_mut(&self.key).and_then(|key| key.waiters.get_mut(&self.position));
        waiter.expect("the key has this waiter").first_arrival = Some(now);
    }

    /// Records that the request is the retry of one that has left.
    pub(super) fn record_return(&self) {
        self.keys.add_credit(&self.key, -LEAVE_CREDIT);
    }

    /// Whether the request should be rejected without a wait, because the key has enough recent waiters.
    pub(super) fn is_surplus(&self, now: Instant) -> bool {
        let key = &self.keys.keys.borrow()[&self.key];
        let is_recent = |it: &&Waiter<G>| it.first_arrival.is_some_and(|at| now < at + OVERTAKEN_WAIT_MAX);
        let newest = key.waiters.range(..=self.position).rev().map(|(_, waiter)| waiter);
        // Each such rejection adds credit, so a queue that drains quickly must be exempt.
        key.credit >= CREDIT_MAX / 2
            && key.hold_time * key.waiters.len() as u32 >= SURPLUS_WAIT_MIN
            && newest.take_while(is_recent).nth(CANDIDATES_MAX).is_some()
    }

    /// Whether the request has too little time left to use the lock, while another waiter has enough. The commit
    /// may have a later deadline than the read, so this applies only while the key is losing waiters.
    pub(super) fn would_waste_turn(&self, now: Instant) -> bool {
        let key = &self.keys.keys.borrow()[&self.key];
        let has_time = |waiter: &Waiter<G>| waiter.deadline >= key.commit_by(now);
        key.credit >= PROMOTION_COST
            && !has_time(&key.waiters[&self.position])
            && key.waiters.values().rev().any(has_time)
    }
}

impl<G> Drop for Waiting<'_, G> {
    fn drop(&mut self) {
        let mut keys = self.keys.keys.borrow_mut();
        let waiters = &mut keys.get_mut(&self.key).expect("the key has this waiter").waiters;
        waiters.remove(&self.position);
        if waiters.is_empty()
            && let Some(key) = keys.remove(&self.key)
            && key.credit >= PROMOTION_COST
        {
            // A copy, so that the request's buffer is freed.
            *self.keys.drained.borrow_mut() = Some((Bytes::copy_from_slice(&self.key), key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_request_is_surplus_only_behind_recent_waiters_of_a_key_that_loses_many() {
        let keys = BusyKeys::<()>::new();
        let now = Instant::default();
        let waiters = [(); CANDIDATES_MAX + 1].map(|()| keys.join("a".into(), 1, now, now, None));
        waiters.iter().for_each(|waiter| waiter.record_first_arrival(now));
        let [.., candidate, last] = &waiters;
        assert!(!last.is_surplus(now));
        (0..CREDIT_MAX / LEAVE_CREDIT).for_each(|_| last.record_leave(now));
        assert!(!last.is_surplus(now), "the key changes hands quickly");
        keys.hand_over(["a".into()].iter(), (), Some(SURPLUS_WAIT_MIN), now);
        assert!(last.is_surplus(now) && !candidate.is_surplus(now));
        assert!(!last.is_surplus(now + OVERTAKEN_WAIT_MAX));
    }

    #[test]
    fn key_keeps_its_credit_while_its_queue_is_briefly_empty() {
        let keys = BusyKeys::<()>::new();
        let key = Bytes::from("a");
        let start = Instant::default();
        keys.join(key.clone(), 1, start, start, None).record_leave(start);
        for (now, credit) in [(start + CREDIT_TTL / 2, LEAVE_CREDIT), (start + CREDIT_TTL, 0)] {
            let _waiting = keys.join(key.clone(), 1, now, now, None);
            assert_eq!(keys.keys.borrow()[&key].credit, credit);
        }
    }

    #[test]
    fn short_timeout_loses_its_turn_only_while_waiters_leave_for_good() {
        let keys = BusyKeys::<()>::new();
        let key = Bytes::from("a");
        let at = |ms| Instant::default() + Duration::from_millis(ms);
        let [hasty, patient] = [10, 10_000].map(|ms| keys.join(key.clone(), 1, at(0), at(ms), None));
        keys.hand_over(std::iter::once(&key), (), Some(Duration::from_secs(1)), at(0));
        assert!(!hasty.would_waste_turn(at(0)));
        hasty.record_leave(at(0));
        assert!(hasty.would_waste_turn(at(0)) && !patient.would_waste_turn(at(0)));
        hasty.record_return();
        assert!(!hasty.would_waste_turn(at(0)));
    }
}
