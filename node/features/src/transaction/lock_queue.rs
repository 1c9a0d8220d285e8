//! The order in which requests get the keys of one shard. In memory on the leader, and free of I/O.
//!
//! The queue holds the requests that are about to take a lock or write a key, and the advisory locks of reads for
//! update. A request may proceed once no older request in the queue conflicts with it. So a writer is not overtaken by
//! later readers, and a wide transaction is not overtaken by narrow ones.
//!
//! Adds in escrow do not block each other once they are running. A waiting one counts as a write, so that later adds
//! cannot starve it.
//!
//! An advisory lock is an entry that stays in the queue. It blocks only younger requests, which is wound-wait: an older
//! request proceeds, and the holder's commit then fails validation. Safety never depends on the queue.
//!
//! In strict order, a request that waits for one key leaves its other keys idle, and so do the requests behind it.
//! [`LockQueue::backfill`] limits such convoys among the transactions that hold nothing yet.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use krita_node_machine::command::predicate::{Predicate, Written};
use krita_node_machine::command::step::KeyRange;
use krita_node_request::validated::Action;
use krita_proto::ordering::CollectTree as _;
use krita_runtime::{Instant, Notify};

/// The most requests that wait on one shard, and the most advisory locks. A request that need not wait is never
/// rejected, so one busy key does not affect other keys.
const WAITERS_MAX: usize = 4_096;
const LEASES_MAX: usize = 4_096;

/// A read for update does not join this many waiters for one key, so that the shard has capacity for other keys.
const KEY_WAITERS_MAX: usize = 1_024;

const _: () = assert!(KEY_WAITERS_MAX < WAITERS_MAX && KEY_WAITERS_MAX < LEASES_MAX);

/// The most ranges that all advisory locks may claim. The same limit applies separately to prepares. Every write checks
/// all of these ranges.
const RANGES_MAX: usize = 1_024;

/// How often backfilling may overtake one request. More would add little throughput.
const OVERTAKES_MAX: u8 = 4;

/// A request with more keys or more conflicts than this does not backfill, which bounds the cost of a release.
const BACKFILL_CLAIMS_MAX: usize = 16;

/// The age of a transaction. The lower value is older and goes first. Entries with equal priority belong to one
/// transaction and never block each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Priority {
    pub(super) began_ms: u64,
    /// The lock owner's id, the transaction's number, or [`Priority::ANONYMOUS`].
    pub(super) id: u64,
}

impl Priority {
    /// The id of plain writes. They are ordered by arrival, and do block each other.
    pub(super) const ANONYMOUS: u64 = u64::MAX;
}

/// Identifies a queue entry, and determines its position in the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Ticket {
    pub(super) priority: Priority,
    arrival: u64,
}

impl Ticket {
    const FIRST: Self = Self { priority: Priority { began_ms: 0, id: 0 }, arrival: 0 };

    fn shares_owner_with(self, other: Self) -> bool {
        self == other || (self.priority == other.priority && self.priority.id != Priority::ANONYMOUS)
    }
}

/// What a request does with a key or a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// Validates or reads the key or range, under a replicated shared lock if necessary.
    Read,
    Write,
    /// An add of a transaction that uses escrow.
    Add,
    /// An advisory lock that excludes writers.
    Shared,
    /// An advisory lock that also excludes other advisory locks.
    Exclusive,
}

impl Mode {
    fn conflicts_with(self, other: Self) -> bool {
        match (self, other) {
            (Self::Add, Self::Add) => false,
            (Self::Write | Self::Add, _) | (_, Self::Write | Self::Add) => true,
            // Reads do not conflict with advisory locks: such a lock has changed nothing yet, and a read cannot
            // invalidate it.
            (Self::Read, _) | (_, Self::Read) | (Self::Shared, Self::Shared) => false,
            (Self::Exclusive, _) | (_, Self::Exclusive) => true,
        }
    }
}

/// The keys and ranges of one request. An *index* counts the keys first and then the ranges. Either all modes are
/// advisory, or none is.
#[derive(Clone, Default, Debug)]
pub(super) struct WantedLocks {
    /// The keys, without duplicates, each with its mode.
    pub(super) keys: Vec<(Bytes, Mode)>,
    pub(super) ranges: Vec<(KeyRange, Mode)>,
    /// Empty, or one for each key.
    pub(super) actions: Vec<Action>,
    /// Empty, or one for each range. A range with a predicate conflicts only with the writes that it covers.
    pub(super) predicates: Vec<Option<Predicate>>,
}

impl WantedLocks {
    pub(super) fn predicate(&self, range_index: usize) -> Option<&Predicate> {
        self.predicates.get(range_index)?.as_ref()
    }

    /// Whether one of these ranges conflicts with one of the keys of `other`.
    fn range_meets_key(&self, range_index: usize, other: &Self, key_index: usize) -> bool {
        let (range, claimed) = &self.ranges[range_index];
        let (key, mode) = &other.keys[key_index];
        let covers = |predicate: &Predicate| match other.actions.get(key_index) {
            Some(action) => predicate.covers_request(key, action),
            // The commit of an advisory lock's owner queues again, with its value.
            None => predicate.covers(key, Written::Nothing),
        };
        claimed.conflicts_with(*mode) && range.contains(key) && self.predicate(range_index).is_none_or(covers)
    }

    pub(super) fn is_advisory(&self) -> bool {
        let first = self.keys.first().map(|(_, mode)| mode).or(self.ranges.first().map(|(_, mode)| mode));
        matches!(first, Some(Mode::Shared | Mode::Exclusive))
    }
}

/// The state of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// The entry waits for another entry.
    Queued,
    /// No other entry blocks this one, but it waits for a replicated lock.
    AwaitingUnlock,
    /// The entry waits for a transaction that is in doubt. It blocks no other entry, so that its other keys stay
    /// available.
    Parked,
    /// The entry's proposal is in progress, so it also blocks older entries.
    Running,
    /// A granted advisory lock.
    Leased { since: Instant, until: Instant },
}

impl State {
    fn is_waiting(self) -> bool {
        matches!(self, Self::Queued | Self::AwaitingUnlock | Self::Parked)
    }
}

struct Entry {
    claims: Rc<WantedLocks>,
    state: State,
    wake: Notify,
    /// How often the entry may still be overtaken. `None` if it takes no part in backfilling.
    overtakes_left: Option<u8>,
}

/// The entries that claim each key.
#[derive(Default)]
struct KeyIndex(BTreeMap<(Bytes, Ticket), Mode>);

impl KeyIndex {
    /// Adds the claims of a waiting entry.
    fn insert(&mut self, ticket: Ticket, claims: &WantedLocks) {
        let while_waiting = |mode| if mode == Mode::Add { Mode::Write } else { mode };
        self.0.extend(claims.keys.iter().map(|(key, mode)| ((key.clone(), ticket), while_waiting(*mode))));
    }

    /// Lets other adds share the keys of a running entry's adds. Returns whether it has any.
    fn share_adds(&mut self, ticket: Ticket, claims: &WantedLocks) -> bool {
        let adds = claims.keys.iter().filter(|(_, mode)| *mode == Mode::Add);
        self.0.extend(adds.clone().map(|(key, mode)| ((key.clone(), ticket), *mode)));
        adds.count() > 0
    }

    fn remove(&mut self, ticket: Ticket, claims: &WantedLocks) {
        for (key, _) in &claims.keys {
            self.0.remove(&(key.clone(), ticket));
        }
    }

    /// The entries that claim a key, oldest first.
    fn claims_on(&self, key: &Bytes) -> impl Iterator<Item = (Ticket, Mode)> {
        // An upper bound would cost a second search, and most keys have at most one claim.
        let from_key = self.0.range((key.clone(), Ticket::FIRST)..);
        let claims = from_key.take_while(move |((claimed, _), _)| claimed == key);
        claims.map(|((_, ticket), mode)| (*ticket, *mode))
    }

    fn conflicts_on(&self, key: &Bytes, mode: Mode) -> impl Iterator<Item = Ticket> {
        self.claims_on(key).filter(move |(_, claimed)| claimed.conflicts_with(mode)).map(|(ticket, _)| ticket)
    }

    fn conflicts_within(&self, range: &KeyRange, mode: Mode) -> impl Iterator<Item = Ticket> {
        let from_start = self.0.range((range.start.clone(), Ticket::FIRST)..);
        let within = from_start.take_while(|((key, _), _)| range.contains(key));
        within.filter(move |(_, claimed)| claimed.conflicts_with(mode)).map(|((_, ticket), _)| *ticket)
    }
}

#[derive(Default)]
pub(super) struct LockQueue {
    entries: BTreeMap<Ticket, Entry>,
    /// The key claims of `entries`. The claims of parked entries are indexed separately, so that no other entry scans
    /// them.
    by_key: KeyIndex,
    parked_by_key: KeyIndex,
    /// The entries that do not wait. They are few, so a scan of a long queue consults this instead of `entries`.
    granted: BTreeSet<Ticket>,
    /// The entries that claim ranges.
    with_ranges: BTreeSet<Ticket>,
    /// The number of waiting entries, and the number of advisory locks, granted or not.
    waiting: usize,
    advisory: usize,
    arrivals: u64,
}

impl LockQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether the queue has capacity for an entry with these claims.
    pub(super) fn has_capacity_for(&self, claims: &WantedLocks) -> bool {
        let is_advisory = claims.is_advisory();
        let ranges = || {
            let others = self.with_ranges.iter().map(|ticket| &self.entries[ticket].claims);
            others
                .filter(|other| other.is_advisory() == is_advisory)
                .map(|other| other.ranges.len())
                .sum::<usize>()
        };
        (!is_advisory || self.advisory < LEASES_MAX)
            && (claims.ranges.is_empty() || ranges() + claims.ranges.len() <= RANGES_MAX)
    }

    /// Whether the number of waiting entries exceeds the limit, so that the newest must leave.
    pub(super) fn has_too_many_waiters(&self) -> bool {
        self.waiting > WAITERS_MAX
    }

    /// Whether a key that `owner` has not claimed yet has too many waiters for a further one.
    pub(super) fn has_full_key(&self, owner: u64, claims: &WantedLocks) -> bool {
        if self.waiting < KEY_WAITERS_MAX {
            return false;
        }
        claims.keys.iter().any(|(key, _)| {
            let entries = || self.by_key.claims_on(key).chain(self.parked_by_key.claims_on(key));
            entries().filter(|(ticket, _)| !self.granted.contains(ticket)).count() >= KEY_WAITERS_MAX
                && entries().all(|(ticket, _)| ticket.priority.id != owner)
        })
    }

    /// Adds a queued entry. `wake` is notified when it may be able to proceed.
    pub(super) fn insert(&mut self, priority: Priority, claims: Rc<WantedLocks>, wake: Notify) -> Ticket {
        self.arrivals += 1;
        let ticket = Ticket { priority, arrival: self.arrivals };
        self.by_key.insert(ticket, &claims);
        if !claims.ranges.is_empty() {
            self.with_ranges.insert(ticket);
        }
        self.waiting += 1;
        self.advisory += usize::from(claims.is_advisory());
        self.entries.insert(ticket, Entry { claims, state: State::Queued, wake, overtakes_left: None });
        ticket
    }

    /// Removes an entry, and wakes the entries that no other entry blocks now.
    pub(super) fn remove(&mut self, ticket: Ticket) {
        let Some(Entry { claims, state, .. }) = self.entries.remove(&ticket) else { return };
        self.waiting -= usize::from(state.is_waiting());
        self.advisory -= usize::from(claims.is_advisory());
        self.with_ranges.remove(&ticket);
        self.granted.remove(&ticket);
        if state == State::Parked {
            return self.parked_by_key.remove(ticket, &claims);
        }
        self.by_key.remove(ticket, &claims);
        self.wake_unblocked(&claims);
        self.wake_for_backfill(&claims);
    }

    /// Lets a transaction's first read for update overtake others, and be overtaken, if it has a few keys. A sole key
    /// is often the first of several, and an older priority would wound the holders of the others.
    pub(super) fn allow_backfill(&mut self, ticket: Ticket) {
        let Some(entry) = self.entries.get_mut(&ticket) else { return };
        if entry.claims.ranges.is_empty() && (2..=BACKFILL_CLAIMS_MAX).contains(&entry.claims.keys.len()) {
            entry.overtakes_left = Some(OVERTAKES_MAX);
        }
    }

    /// If the entry's keys are idle, moves it ahead of the entries that block it, and returns its new ticket.
    ///
    /// The transaction becomes older than they are, so wound-wait still holds and they do not take its locks. That is
    /// possible because it has not used its priority anywhere yet.
    pub(super) fn backfill(&mut self, ticket: Ticket) -> Option<Ticket> {
        let overtaken = self.overtaken_by(ticket)?;
        // 0 would mean that the transaction has no priority.
        let began_ms = overtaken.first()?.priority.began_ms.checked_sub(1).filter(|ms| *ms > 0)?;
        for other in &overtaken {
            let left = self.entries.get_mut(other).and_then(|entry| entry.overtakes_left.as_mut());
            *left.expect("the entry may be overtaken") -= 1;
        }
        let claims = self.entries[&ticket].claims.clone();
        let wake = self.entries[&ticket].wake.clone();
        let moved = self.insert(Priority { began_ms, ..ticket.priority }, claims, wake);
        self.remove(ticket);
        debug_assert_eq!(self.blocked_claim(moved), None);
        Some(moved)
    }

    /// Whether [`Self::backfill`] has entries to overtake. Both they and this entry must be waiting.
    pub(super) fn can_backfill(&self, ticket: Ticket) -> bool {
        self.waiting >= 2 && self.overtaken_by(ticket).is_some()
    }

    /// The entries that a backfill of this one would overtake, if that is allowed.
    fn overtaken_by(&self, ticket: Ticket) -> Option<BTreeSet<Ticket>> {
        let entry = self.entries.get(&ticket)?;
        if entry.overtakes_left.is_none() || entry.state != State::Queued {
            return None;
        }
        let mut older = BTreeSet::new();
        let others = self.conflicts(&entry.claims).map(|(_, other)| other).filter(|other| *other != ticket);
        for (count, other) in others.enumerate() {
            // Two copies of one request must keep the same priority, or one would wait for the other's lock.
            if count == BACKFILL_CLAIMS_MAX
                || self.granted.contains(&other)
                || other.shares_owner_with(ticket)
            {
                return None;
            }
            if other < ticket {
                older.insert(other);
            }
        }
        let yields = |other: &Ticket| {
            self.entries[other].overtakes_left.is_some_and(|left| left > 0)
                && self.blocked_claim(*other).is_some()
        };
        (!older.is_empty() && older.iter().all(yields)).then_some(older)
    }

    /// Wakes the entries that can backfill the released keys, oldest first.
    fn wake_for_backfill(&self, released: &WantedLocks) {
        if self.waiting < 2 || !released.is_advisory() {
            return;
        }
        let mut candidates = BTreeSet::new();
        for (key, _) in &released.keys {
            candidates.extend(self.by_key.claims_on(key).take(BACKFILL_CLAIMS_MAX).map(|(ticket, _)| ticket));
        }
        for ticket in candidates {
            if self.can_backfill(ticket) {
                self.entries[&ticket].wake.notify();
            }
        }
    }

    /// The priority of an owner that has an entry.
    pub(super) fn priority_of(&self, owner: u64) -> Option<Priority> {
        self.entries.keys().map(|ticket| ticket.priority).find(|priority| priority.id == owner)
    }

    pub(super) fn state(&self, ticket: Ticket) -> Option<State> {
        self.entries.get(&ticket).map(|entry| entry.state)
    }

    pub(super) fn set_state(&mut self, ticket: Ticket, state: State) {
        let Some(entry) = self.entries.get_mut(&ticket) else { return };
        let before = std::mem::replace(&mut entry.state, state);
        self.waiting = self.waiting + usize::from(state.is_waiting()) - usize::from(before.is_waiting());
        let claims = entry.claims.clone();
        assert!(before.is_waiting() || !state.is_waiting(), "a granted entry never waits again");
        if !state.is_waiting() {
            self.granted.insert(ticket);
        }
        if state == State::Parked && before != State::Parked {
            self.by_key.remove(ticket, &claims);
            self.parked_by_key.insert(ticket, &claims);
            self.wake_unblocked(&claims);
        } else if state != State::Parked && before == State::Parked {
            self.parked_by_key.remove(ticket, &claims);
            self.by_key.insert(ticket, &claims);
        }
        if state == State::Running && self.by_key.share_adds(ticket, &claims) {
            self.wake_unblocked(&claims);
        }
    }

    /// The index of a claim for which the entry must wait for another entry.
    pub(super) fn blocked_claim(&self, ticket: Ticket) -> Option<usize> {
        let claims = &self.entries.get(&ticket)?.claims;
        let blocks = |other: Ticket| match self.entries[&other].state {
            _ if other.shares_owner_with(ticket) => false,
            State::Parked => false,
            State::Running => true,
            State::Queued | State::AwaitingUnlock | State::Leased { .. } => other < ticket,
        };
        let may_block = |other: &Ticket| *other < ticket || self.granted.contains(other);
        self.conflicts(claims).find(|(_, other)| may_block(other) && blocks(*other)).map(|(index, _)| index)
    }

    /// The start time of the youngest granted entry that conflicts with these claims.
    pub(super) fn youngest_holder_ms(&self, claims: &WantedLocks) -> Option<u64> {
        let holders = self.conflicts(claims).filter(|(_, other)| self.granted.contains(other));
        holders.map(|(_, holder)| holder.priority.began_ms).max()
    }

    /// Whether a request with this priority would take a key from a holder other than `except`.
    pub(super) fn would_wound(&self, priority: Priority, claims: &WantedLocks, except: Priority) -> bool {
        let mut holders = self.conflicts(claims).filter(|(_, other)| self.granted.contains(other));
        holders.any(|(_, holder)| holder.priority > priority && holder.priority != except)
    }

    /// The keys that an owner has been granted.
    pub(super) fn keys_of(&self, owner: Priority) -> impl Iterator<Item = &Bytes> {
        let owned = Ticket { priority: owner, arrival: 0 }..=Ticket { priority: owner, arrival: u64::MAX };
        self.granted
            .range(owned)
            .flat_map(|ticket| self.entries[ticket].claims.keys.iter().map(|(key, _)| key))
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Whether the entry must wait for a granted advisory lock.
    pub(super) fn is_blocked_by_lease(&self, ticket: Ticket) -> bool {
        let is_lease = |other: Ticket| matches!(self.entries[&other].state, State::Leased { .. });
        let blocks = |other: Ticket| other < ticket && !other.shares_owner_with(ticket) && is_lease(other);
        self.entries
            .get(&ticket)
            .is_some_and(|entry| self.conflicts(&entry.claims).any(|(_, other)| blocks(other)))
    }

    /// Whether any entry may conflict with this use of a key. It ignores predicates.
    pub(super) fn is_claimed(&self, key: &Bytes, mode: Mode) -> bool {
        self.by_key.conflicts_on(key, mode).chain(self.range_conflicts_with_key(key, mode)).next().is_some()
    }

    /// Wakes the entries that wait for a replicated lock, oldest first.
    pub(super) fn on_unlock(&self) {
        let awaiting = self.entries.values().filter(|entry| entry.state == State::AwaitingUnlock);
        awaiting.for_each(|entry| entry.wake.notify());
    }

    /// Sets the expiry time of all advisory locks of an owner. A time that is not in the future releases them.
    pub(super) fn set_lease_end(&mut self, owner: Priority, end: Instant) {
        let owned = Ticket { priority: owner, arrival: 0 }..=Ticket { priority: owner, arrival: u64::MAX };
        for (_, entry) in self.entries.range_mut(owned) {
            if let State::Leased { until, .. } = &mut entry.state
                && std::mem::replace(until, end) > end
            {
                entry.wake.notify();
            }
        }
    }

    /// The granted advisory locks, each with the time of its grant.
    pub(super) fn leases(&self) -> impl Iterator<Item = (Priority, Instant, &WantedLocks)> {
        self.entries.iter().filter_map(|(ticket, entry)| match entry.state {
            State::Leased { since, .. } => Some((ticket.priority, since, &*entry.claims)),
            State::Queued | State::AwaitingUnlock | State::Parked | State::Running => None,
        })
    }

    /// The number of waiting entries that conflict with these claims.
    pub(super) fn waiters_for(&self, claims: &WantedLocks) -> usize {
        let mut tickets: BTreeSet<Ticket> = self.conflicts(claims).map(|(_, ticket)| ticket).collect_tree();
        tickets
            .extend(claims.keys.iter().flat_map(|(key, mode)| self.parked_by_key.conflicts_on(key, *mode)));
        tickets.extend(
            claims.ranges.iter().flat_map(|(range, mode)| self.parked_by_key.conflicts_within(range, *mode)),
        );
        tickets.iter().filter(|ticket| self.entries[ticket].state.is_waiting()).count()
    }

    fn wake_unblocked(&self, released: &WantedLocks) {
        if self.waiting == 0 {
            return;
        }
        let mut candidates = BTreeSet::new();
        for (key, mode) in &released.keys {
            let mut exclusive = None;
            for (ticket, claimed) in self.by_key.claims_on(key).filter(|(_, claimed)| *claimed != Mode::Add) {
                // An exclusive advisory lock blocks every later entry of another owner, except a read.
                if claimed != Mode::Read && exclusive.is_some_and(|first| !ticket.shares_owner_with(first)) {
                    continue;
                }
                exclusive = exclusive.or((claimed == Mode::Exclusive).then_some(ticket));
                let state = self.entries[&ticket].state;
                if state == State::Queued && claimed.conflicts_with(*mode) {
                    candidates.insert(ticket);
                }
                // A write blocks every later entry on the key. Stopping here lets a long queue drain in linear time.
                if claimed == Mode::Write {
                    break;
                }
            }
            candidates.extend(self.range_conflicts_with_key(key, *mode));
        }
        for (range, mode) in &released.ranges {
            candidates.extend(self.by_key.conflicts_within(range, *mode));
        }
        for ticket in candidates {
            let entry = &self.entries[&ticket];
            if entry.state == State::Queued && self.blocked_claim(ticket).is_none() {
                entry.wake.notify();
            }
        }
    }

    /// The entries that conflict with each claim, with the claim's index. Two ranges never conflict.
    fn conflicts(&self, claims: &WantedLocks) -> impl Iterator<Item = (usize, Ticket)> {
        let of_keys = claims.keys.iter().enumerate().flat_map(move |(index, (key, mode))| {
            let with_ranges = self.with_ranges.iter().copied().filter(move |ticket| {
                let other = &self.entries[ticket].claims;
                (0..other.ranges.len()).any(|range| other.range_meets_key(range, claims, index))
            });
            self.by_key.conflicts_on(key, *mode).chain(with_ranges).map(move |other| (index, other))
        });
        of_keys.chain(claims.ranges.iter().enumerate().flat_map(move |(index, (range, mode))| {
            let mut examined = BTreeSet::new();
            let covered = self.by_key.conflicts_within(range, *mode).filter(move |ticket| {
                claims.predicate(index).is_none() || {
                    let other = &self.entries[ticket].claims;
                    examined.insert(*ticket)
                        && (0..other.keys.len()).any(|key| claims.range_meets_key(index, other, key))
                }
            });
            covered.map(move |other| (claims.keys.len() + index, other))
        }))
    }

    fn range_conflicts_with_key(&self, key: &[u8], mode: Mode) -> impl Iterator<Item = Ticket> {
        self.with_ranges.iter().copied().filter(move |ticket| {
            let ranges = &self.entries[ticket].claims.ranges;
            ranges.iter().any(|(range, claimed)| claimed.conflicts_with(mode) && range.contains(key))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;

    struct Waiter {
        ticket: Ticket,
        wake: Notify,
    }

    impl Waiter {
        fn was_woken(&self) -> bool {
            self.wake.notified().now_or_never().is_some()
        }
    }

    fn enqueue(queue: &mut LockQueue, priority: Priority, claims: WantedLocks) -> Waiter {
        let wake = Notify::new();
        Waiter { ticket: queue.insert(priority, Rc::new(claims), wake.clone()), wake }
    }

    fn began(began_ms: u64) -> Priority {
        Priority { began_ms, id: 1 }
    }

    fn keys(keys: &[&'static str], mode: Mode) -> WantedLocks {
        WantedLocks {
            keys: keys.iter().map(|key| (Bytes::from(*key), mode)).collect(),
            ..WantedLocks::default()
        }
    }

    fn leased() -> State {
        State::Leased { since: Instant::default(), until: Instant::default() + Duration::from_secs(1) }
    }

    #[test]
    fn later_readers_do_not_overtake_a_waiting_writer() {
        let mut queue = LockQueue::default();
        let writer = enqueue(&mut queue, began(1), keys(&["a"], Mode::Write));
        let readers = [2, 3].map(|ms| enqueue(&mut queue, began(ms), keys(&["b", "a"], Mode::Read)));
        assert_eq!(readers.each_ref().map(|reader| queue.blocked_claim(reader.ticket)), [Some(1); 2]);
        queue.remove(writer.ticket);
        assert_eq!(readers.each_ref().map(Waiter::was_woken), [true; 2]);
    }

    #[test]
    fn release_wakes_only_the_next_waiter() {
        let mut queue = LockQueue::default();
        let [holder, third, second] =
            [1, 3, 2].map(|ms| enqueue(&mut queue, began(ms), keys(&["a"], Mode::Exclusive)));
        queue.remove(holder.ticket);
        assert_eq!((second.was_woken(), third.was_woken()), (true, false));
    }

    #[test]
    fn claim_does_not_cover_neighboring_keys() {
        let mut queue = LockQueue::default();
        enqueue(&mut queue, began(1), keys(&["ab"], Mode::Write));
        let are_claimed = ["a", "ab", "abc"].map(|key| queue.is_claimed(&Bytes::from(key), Mode::Write));
        assert_eq!(are_claimed, [false, true, false]);
    }

    fn first_request(queue: &mut LockQueue, began_ms: u64, wanted: [&'static str; 2]) -> Waiter {
        let waiter = enqueue(queue, Priority { began_ms, id: began_ms }, keys(&wanted, Mode::Exclusive));
        queue.allow_backfill(waiter.ticket);
        waiter
    }

    fn holder_of(queue: &mut LockQueue, key: &'static str) -> Ticket {
        let ticket = enqueue(queue, began(1), keys(&[key], Mode::Exclusive)).ticket;
        queue.set_state(ticket, leased());
        ticket
    }

    #[test]
    fn release_lets_a_waiter_backfill_and_keep_its_locks() {
        let mut queue = LockQueue::default();
        let [of_a, of_b] = ["a", "b"].map(|key| holder_of(&mut queue, key));
        let stuck = first_request(&mut queue, 10, ["a", "b"]);
        let later = first_request(&mut queue, 20, ["b", "c"]);
        assert_eq!(queue.backfill(later.ticket), None);
        queue.remove(of_b);
        assert_eq!((stuck.was_woken(), later.was_woken()), (false, true));
        assert_eq!([stuck.ticket, later.ticket].map(|ticket| queue.can_backfill(ticket)), [false, true]);
        let moved = queue.backfill(later.ticket).unwrap();
        queue.set_state(moved, leased());
        queue.remove(of_a);
        assert_eq!(queue.blocked_claim(stuck.ticket), Some(1));
    }

    #[test]
    fn backfilling_does_not_starve_a_waiter() {
        let mut queue = LockQueue::default();
        holder_of(&mut queue, "a");
        first_request(&mut queue, 10, ["a", "b"]);
        for round in 0..=OVERTAKES_MAX {
            let later = first_request(&mut queue, 20, ["b", "c"]);
            let moved = queue.backfill(later.ticket);
            assert_eq!(moved.is_some(), round < OVERTAKES_MAX);
            queue.remove(moved.unwrap_or(later.ticket));
        }
    }

    #[test]
    fn backfilling_overtakes_only_first_requests_that_cannot_proceed() {
        let mut queue = LockQueue::default();
        holder_of(&mut queue, "a");
        enqueue(&mut queue, began(10), keys(&["a", "b"], Mode::Exclusive));
        first_request(&mut queue, 11, ["x", "y"]);
        for (began_ms, wanted) in [(20, ["b", "c"]), (21, ["y", "z"])] {
            let later = first_request(&mut queue, began_ms, wanted);
            assert_eq!(queue.backfill(later.ticket), None);
        }
    }

    #[test]
    fn advisory_lock_blocks_younger_writers_only() {
        let mut queue = LockQueue::default();
        let holder = enqueue(&mut queue, began(5), keys(&["a"], Mode::Exclusive));
        queue.set_state(holder.ticket, leased());
        let mut is_blocked = |ms, mode| {
            let ticket = enqueue(&mut queue, began(ms), keys(&["a"], mode)).ticket;
            let is_blocked = queue.blocked_claim(ticket).is_some();
            queue.remove(ticket);
            is_blocked
        };
        assert!(is_blocked(6, Mode::Write) && is_blocked(6, Mode::Shared));
        assert!(!is_blocked(6, Mode::Read));
        assert!(!is_blocked(5, Mode::Write), "the holder's own commit");
        assert!(!is_blocked(4, Mode::Write), "an older transaction");
    }

    #[test]
    fn running_entry_blocks_older_ones() {
        let mut queue = LockQueue::default();
        let younger = enqueue(&mut queue, began(2), keys(&["a"], Mode::Write));
        queue.set_state(younger.ticket, State::Running);
        let older = enqueue(&mut queue, began(1), keys(&["a"], Mode::Write));
        assert_eq!(queue.blocked_claim(older.ticket), Some(0));
        queue.remove(younger.ticket);
        assert!(older.was_woken());
    }

    #[test]
    fn adds_wait_for_older_waiting_entries_but_not_for_running_adds() {
        let mut queue = LockQueue::default();
        let [first, second, reader, last] = [(1, Mode::Add), (2, Mode::Add), (3, Mode::Read), (4, Mode::Add)]
            .map(|(ms, mode)| enqueue(&mut queue, began(ms), keys(&["a"], mode)));
        assert_eq!(queue.blocked_claim(second.ticket), Some(0));
        queue.set_state(first.ticket, State::Running);
        assert!(second.was_woken() && queue.blocked_claim(second.ticket).is_none());
        queue.set_state(second.ticket, State::Running);
        assert_eq!([&reader, &last].map(|waiter| queue.blocked_claim(waiter.ticket)), [Some(0); 2]);
        [first, second].into_iter().for_each(|add| queue.remove(add.ticket));
        assert_eq!((reader.was_woken(), last.was_woken()), (true, false));
    }

    #[test]
    fn plain_writes_keep_their_order_of_arrival() {
        let mut queue = LockQueue::default();
        let priority = Priority { began_ms: 1, id: Priority::ANONYMOUS };
        let writes = [(); 2].map(|()| enqueue(&mut queue, priority, keys(&["a"], Mode::Write)));
        assert_eq!(writes.map(|write| queue.blocked_claim(write.ticket)), [None, Some(0)]);
    }

    #[test]
    fn parked_entry_does_not_block_requests_for_its_other_keys() {
        let mut queue = LockQueue::default();
        let stuck = enqueue(&mut queue, began(1), keys(&["in doubt", "healthy"], Mode::Write));
        let other = enqueue(&mut queue, began(2), keys(&["healthy"], Mode::Write));
        queue.set_state(stuck.ticket, State::Parked);
        assert!(other.was_woken() && queue.blocked_claim(other.ticket).is_none());
    }

    #[test]
    fn ranges_and_writes_wait_for_each_other() {
        let mut queue = LockQueue::default();
        let range = KeyRange { start: "a".into(), end: "c".into() };
        let first = enqueue(&mut queue, began(1), keys(&["b"], Mode::Write));
        let scanner = enqueue(
            &mut queue,
            began(2),
            WantedLocks { ranges: vec![(range, Mode::Shared)], ..keys(&["x"], Mode::Shared) },
        );
        let [inside, outside] =
            ["a", "c"].map(|key| enqueue(&mut queue, began(3), keys(&[key], Mode::Write)));
        let blocked = [&scanner, &inside, &outside].map(|waiter| queue.blocked_claim(waiter.ticket));
        assert_eq!(blocked, [Some(1), Some(0), None]);
        queue.remove(first.ticket);
        assert_eq!((scanner.was_woken(), inside.was_woken()), (true, false));
        queue.remove(scanner.ticket);
        assert!(inside.was_woken());
    }

    #[test]
    fn late_release_does_not_affect_the_advisory_lock_of_the_next_owner() {
        let mut queue = LockQueue::default();
        let successor = enqueue(&mut queue, Priority { began_ms: 1, id: 2 }, keys(&["a"], Mode::Exclusive));
        queue.set_state(successor.ticket, leased());
        queue.set_lease_end(Priority { began_ms: 1, id: 1 }, Instant::default());
        assert_eq!((queue.state(successor.ticket), successor.was_woken()), (Some(leased()), false));
    }

    #[test]
    fn only_waiting_entries_count_towards_the_limit_of_waiters() {
        let mut queue = LockQueue::default();
        let waiters: Vec<_> =
            (0..=WAITERS_MAX).map(|_| enqueue(&mut queue, began(1), keys(&["a"], Mode::Write))).collect();
        assert!(queue.has_too_many_waiters() && queue.has_capacity_for(&keys(&["b"], Mode::Write)));
        queue.set_state(waiters[0].ticket, State::Running);
        assert!(!queue.has_too_many_waiters());
    }

    #[test]
    fn full_key_rejects_only_its_own_new_waiters() {
        let mut queue = LockQueue::default();
        let claims = |key| keys(&["free", key], Mode::Exclusive);
        for _ in 0..KEY_WAITERS_MAX {
            enqueue(&mut queue, began(1), keys(&["a"], Mode::Exclusive));
        }
        let full = [(2, "a"), (1, "a"), (2, "b")].map(|(owner, key)| queue.has_full_key(owner, &claims(key)));
        assert_eq!(full, [true, false, false]);
    }

    #[test]
    fn older_request_would_wound_the_holder_of_any_of_its_keys() {
        let mut queue = LockQueue::default();
        let holder = enqueue(&mut queue, began(5), keys(&["b"], Mode::Exclusive));
        queue.set_state(holder.ticket, leased());
        let claims = keys(&["a", "b"], Mode::Exclusive);
        let wounds = |(ms, except)| queue.would_wound(began(ms), &claims, began(except));
        assert_eq!([(4, 1), (6, 1), (4, 5)].map(wounds), [true, false, false]);
    }

    #[test]
    fn advisory_locks_do_not_use_the_capacity_of_prepares() {
        let mut queue = LockQueue::default();
        let ranges = |count, mode| WantedLocks {
            ranges: vec![(KeyRange::default(), mode); count],
            ..WantedLocks::default()
        };
        enqueue(&mut queue, began(1), ranges(RANGES_MAX, Mode::Shared));
        assert!(
            !queue.has_capacity_for(&ranges(1, Mode::Shared))
                && queue.has_capacity_for(&ranges(1, Mode::Read))
        );
        (1..LEASES_MAX).for_each(|_| drop(enqueue(&mut queue, began(1), keys(&["a"], Mode::Shared))));
        assert!(
            !queue.has_capacity_for(&keys(&["b"], Mode::Shared))
                && queue.has_capacity_for(&keys(&["b"], Mode::Write))
        );
    }
}
