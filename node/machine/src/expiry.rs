//! Deadlines in a shard's state machine.
//!
//! A deadline is a log time, stored in the key's slot. A key with a TTL is absent once the applied log time reaches
//! its deadline. A lease exists until a sweep deletes it, because log time can jump forward.
//!
//! Each key with a deadline also has an item in a [`Queue`], from which the leader builds [`Sweep`]s. A blind put
//! leaves the key's earlier item behind, so an item proves nothing, and a sweep checks the slot.
//!
//! A sweep deletes only keys that the shard owns. It postpones those of a range that is moving, and drops the items of
//! leftovers.
//!
//! Invariant: an item is inserted above the current log time, and a sweep removes only items at or below a log time
//! that was already applied when the leader read them. A sweep therefore never removes an item that it has not seen.
//!
//! # Reads
//!
//! Log time is replicated and never falls, so an expired key cannot return. But it advances only with entries, so a
//! deadline can have passed on the leader's clock and not in the log. A read must not return that key, nor report it
//! absent, because a successor with a slower clock would show it again. The leader commits a no-op and repeats the read
//! with the time of its first attempt, so keys that expire meanwhile cannot starve it.
//!
//! # Locks
//!
//! **A key does not expire while any lock from before its deadline covers it.** Otherwise a client could see the key
//! expired before a transaction that validated it commits, and no serial order would explain both. Reads, writes and
//! sweeps wait for the lock, and its holder evaluates expiry at the lock's time. A snapshot, or a get in a batch that
//! also writes, sees the key. That is linearizable, because no operation has reported the key absent yet. A prepared
//! write's TTL counts from its commit version, so a delayed commit extends nothing.
//!
//! # Leases
//!
//! A leader sweeps a lease only once its deadline has passed in log time, and monotonic clocks have measured the full
//! TTL since its last renewal was proposed. The holder counts from when it sent that renewal, so it stops first if
//! those clocks run at the same rate. A renewal keeps the longer TTL, so a delayed one cannot shorten a lease.
//! Overlapping locks could starve the sweep, so the leader rejects new prepares that cover an overdue lease.
//!
//! A command that [protects leases](crate::command::WriteCommand::protects_leases) changes one only by a renewal, or by
//! a delete that names its version. A leader marks the commands of clients so, except on a standby, whose follower
//! copies the primary's leases by ordinary writes.

use bytes::{BufMut, Bytes};
use krita_engine::{Change, Deadline, Space};

use crate::command::{DueKey, Expiry, Sweep};
use crate::spaces::{DEADLINES, LEASES};
use crate::{Applied, Cause, Changes, KeyVersions, Machine, OperationOutcome, Outcome};

/// Stands for the current version in the outcome of a write that a lease has refused, so that sessions and idempotency
/// records store it like any failed condition. It is above every version.
pub const HELD_LEASE: u64 = u64::MAX - 1;

/// How long a sweep postpones the expiry of a key that the shard stores for a transfer but does not own.
const MOVING_RETRY_MS: u32 = 1_000;

/// A key space that lists keys by deadline. An item's key is a log time (u64, big-endian) followed by the key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Queue {
    /// Keys with a TTL.
    #[default]
    Ttls = 0,
    /// Leases. They have their own queue so that a backlog of other keys does not delay them.
    Leases = 1,
}

impl Queue {
    /// All queues, indexed by discriminant.
    pub const ALL: [Self; 2] = [Self::Ttls, Self::Leases];

    /// The queue of a key with this deadline; `None` if it has none.
    pub fn of(deadline: Deadline) -> Option<Self> {
        (!deadline.is_none()).then_some(if deadline.is_lease() { Self::Leases } else { Self::Ttls })
    }

    /// The key space that stores the queue's items.
    pub fn space(self) -> Space {
        match self {
            Self::Ttls => DEADLINES,
            Self::Leases => LEASES,
        }
    }

    /// Whether a key with this deadline belongs to the queue, and is due at this log time.
    pub fn is_due(self, deadline: Deadline, log_time_ms: u64) -> bool {
        Self::of(deadline) == Some(self) && deadline.at_ms <= log_time_ms
    }

    /// How long a sweep postpones the expiry of a key that a transaction has locked.
    fn locked_retry_ms(self) -> u32 {
        match self {
            Self::Ttls => 1_000,
            Self::Leases => 50,
        }
    }

    fn insert(self, at_ms: u64, key: &[u8], now_ms: u64) -> Change {
        let key = queue_item(at_ms.max(now_ms.saturating_add(1)), key);
        Change::Insert { space: self.space(), key, value: Bytes::new() }
    }
}

/// The queue item for a key whose deadline is `at_ms`.
pub fn queue_item(at_ms: u64, key: &[u8]) -> Bytes {
    let mut item = Vec::with_capacity(size_of::<u64>() + key.len());
    item.put_u64(at_ms);
    item.put_slice(key);
    item.into()
}

/// The log time and the key of an item; `None` if it is too short.
pub fn parse_queue_item(item: &Bytes) -> Option<(u64, Bytes)> {
    Some((u64::from_be_bytes(*item.first_chunk()?), item.slice(size_of::<u64>()..)))
}

/// Whether a key with this deadline counts as absent at this log time, even if it is still stored.
#[inline]
pub fn has_expired(deadline: Deadline, log_time_ms: u64) -> bool {
    Queue::Ttls.is_due(deadline, log_time_ms)
}

/// The deadline of a key after a write that is applied at `now_ms`. `before` is the key's previous deadline.
pub(super) fn deadline_after(expiry: Expiry, before: Deadline, now_ms: u64) -> Deadline {
    match expiry {
        Expiry::After { ttl_ms } => Deadline { at_ms: now_ms.saturating_add(ttl_ms), lease_ms: 0 },
        Expiry::At { at_ms } => Deadline { at_ms, lease_ms: 0 },
        // The write changes the version, so it ends a lease.
        Expiry::Keep => Deadline { at_ms: before.at_ms, lease_ms: 0 },
        Expiry::Lease { ttl_ms } => {
            Deadline { at_ms: now_ms.saturating_add(ttl_ms.into()), lease_ms: ttl_ms }
        }
    }
}

/// Moves a key's queue item from its old deadline to its new one. `before` is [`Deadline::NONE`] for a blind write.
pub(super) fn requeue(changes: &mut Changes, key: &[u8], before: Deadline, after: Deadline, now_ms: u64) {
    if before == after {
        return;
    }
    if let Some(queue) = Queue::of(before) {
        changes.push(Change::Remove { space: queue.space(), key: queue_item(before.at_ms, key) });
    }
    changes.extend(Queue::of(after).map(|queue| queue.insert(after.at_ms, key, now_ms)));
}

impl Machine {
    /// Deletes the keys that are still due, postpones those that must stay for now, and trims the queue. A result's
    /// `existed` says whether that key was deleted.
    pub(super) fn sweep(&mut self, sweep: &Sweep, keys: &impl KeyVersions) -> Applied {
        let (queue, now_ms, version) = (sweep.queue, self.log_time_ms, self.version());
        let locks = self.transactions.locks();
        if let Some(freezer) = locks.freezers().next() {
            return Outcome::Locked(freezer).alone();
        }
        let moving = self.ownership.stage().moving_range().map(|range| self.placement().keys_in(range));
        let mut changes = Changes::with_capacity(sweep.keys.len() + 1);
        let mut results = Vec::with_capacity(sweep.keys.len());
        for (position, DueKey { key, remaining_ms }) in sweep.keys.iter().enumerate() {
            let exists = keys.version(key).is_some();
            if let Some(at_ms) = sweep.orphans_ms.get(position).filter(|_| !exists) {
                changes.push(Change::Remove { space: queue.space(), key: queue_item(*at_ms, key) });
            }
            let is_owned = self.ownership.owns_key(key);
            let is_moving = !is_owned && moving.is_some_and(|range| range.contains_key(key));
            let is_due =
                exists && queue.is_due(keys.deadline(key), sweep.checked_ms) && (is_owned || is_moving);
            let is_locked = is_due && self.is_sweep_blocked(key, keys.deadline(key));
            let delay_ms = (*remaining_ms)
                .max(if is_locked { queue.locked_retry_ms() } else { 0 })
                .max(if is_moving { MOVING_RETRY_MS } else { 0 });
            let existed = is_due && delay_ms == 0;
            if existed {
                changes.push(Change::Delete { key: key.clone() });
            } else if is_due {
                changes.push(queue.insert(now_ms.saturating_add(delay_ms.into()), key, now_ms));
            }
            results.push(OperationOutcome { version: if existed { version } else { 0 }, existed, sum: None });
        }
        if !sweep.below.is_empty() {
            changes.push(Change::Trim { space: queue.space(), below: sweep.below.clone() });
        }
        changes.iter().for_each(|change| self.record_change(version, change));
        Applied {
            outcome: Outcome::Applied(results),
            changes,
            version,
            cause: Cause::Expiry,
            sums: Vec::new(),
        }
    }

    /// Whether a sweep must keep the key because a lock holder may depend on it. A reader that locked the key after its
    /// TTL ended does not depend on it: the reader sees the key as absent, whether or not it is still stored.
    fn is_sweep_blocked(&self, key: &[u8], deadline: Deadline) -> bool {
        let oldest = self.transactions.oldest_lock(key);
        oldest.is_some_and(|lock| deadline.is_lease() || lock.precedes(deadline))
            || self.transactions.locks().writer(key).is_some()
    }
}
