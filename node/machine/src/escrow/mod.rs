//! Lets transactions add to the same keys in parallel, as replicated state of one shard. The idea is from O'Neil, "The
//! Escrow Transactional Method" (ACM TODS, 1986). `steps` applies the log entries, and `encoding` has the byte table.
//!
//! A transaction that [uses escrow](TransactionId::escrow) does not lock the key of an add exclusively. Its prepare
//! **reserves** the amount in the key's **account**. When the shard learns that it has committed, the add is **held**
//! until it is next in version order, and then **released**: its [`Sum`] is written at its commit version. An add of
//! the coordinator to a key with an account is held from its decision on. It needs no prepare, because a transaction
//! returns no sums. If the coordinator prepares anyway, as it does for ranges, its decision ends its reservations.
//!
//! # Reads
//!
//! An account exists exactly while it has a reservation, and each reservation is a write lock for everything but other
//! adds in escrow. So reads, other writes, range locks, sweeps and the seal of a split wait as they do for a put, and
//! then find every committed add in the stored value. A read of a key with many adds reads a snapshot instead.
//!
//! # Version order
//!
//! A transaction commits above the version of its prepare, and the shard's clock passes a commit version when it learns
//! of it. A held add is released once no reservation was prepared below its version, so no add can still commit before
//! it. Until then, that reservation keeps the resolved version of watches below the held add, and delays snapshots.
//!
//! No two adds to a key have the same version. One coordinator never issues a version twice. It also issues only
//! versions of the transaction's [`Lane`], and an add waits while a reservation on its key has a colliding lane.
//!
//! # Bounds
//!
//! An add is admitted only if its own bounds, and those of every reservation, hold whichever of them commit, and in any
//! order. The limits of a 64-bit integer are bounds too. Two orders matter: that of the decisions, which is the serial
//! order, and that of the versions, in which watches and backups see the sums. In both, an add that is held or released
//! precedes every add that is admitted later.
//!
//! Take any add and its predecessors in either order, and consider the last of them all to be admitted. At that time,
//! everything held or released was a predecessor, and the others had reservations. So the admission has checked exactly
//! this outcome.
//!
//! An add is rejected if it fails in the same way for every outcome, one of which is the key's true value at that
//! instant. Otherwise it waits.
//!
//! # Expiry
//!
//! An account keeps its key's deadline. A key does not expire under a lock that precedes its deadline, and no add is
//! admitted after the deadline. An add whose effect on the deadline depends on the order takes an exclusive lock: one
//! that may create its key with a TTL, and one to a lease or to an expired key.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_engine::{Change, Deadline};
use krita_proto::counter::{self, AddError, Addition};
use krita_proto::routing::value_checksum;

use crate::command::step::{KeyRange, TransactionId};
use crate::command::{Action, Operation};
use crate::expiry::has_expired;

mod encoding;
mod lane;
mod steps;
#[cfg(test)]
mod tests;

pub(super) use encoding::SECTION_BYTES_MAX;

pub use lane::{DOUBLINGS_MAX, LANES, Lane};

/// The most reserved and held adds of one key, and of one shard. One command may exceed the latter.
const KEY_ADDS_MAX: usize = 4_096;
const SHARD_ADDS_MAX: usize = 32_768;

/// The accounts of one shard. Deterministic, like the rest of the state machine.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Escrow {
    accounts: BTreeMap<Bytes, Account>,
    /// The number of reserved and held adds in all accounts.
    adds: usize,
}

/// What happens to an add whose key has an account.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The add is valid for every outcome of the reservations.
    Admit,
    /// The add fails for every outcome.
    Reject(AddError),
    /// The add must wait for reservations to end. This transaction has the oldest one.
    Wait(TransactionId),
}

/// A released add: the new state of its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sum {
    /// The key.
    pub key: Bytes,
    /// The key's new value, as it is stored.
    pub value: Bytes,
    /// The key's deadline, which the add has not changed.
    pub deadline: Deadline,
    /// The commit version of the add.
    pub version: u64,
    /// The number of the add's transaction.
    pub transaction: u64,
    /// The add's position among its transaction's operations on this shard.
    pub(crate) position: u16,
    /// The value that it replaces; `None` if the key was absent.
    pub(crate) previous: Option<i64>,
}

/// A key as the store has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Stored {
    /// `None` if the key is absent.
    value: Option<i64>,
    /// Never that of a lease.
    deadline: Deadline,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Account {
    stored: Stored,
    /// The stored value plus the held adds.
    committed: i64,
    /// In the order of their prepares. Never empty.
    reserved: Vec<Reservation>,
    /// In version order, and all above the version of the first reservation.
    held: Vec<Held>,
}

/// The add of a prepared transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Reservation {
    transaction: TransactionId,
    /// The version of the prepare.
    version: u64,
    addition: Addition,
    position: u16,
}

/// The add of a committed transaction. Values are ordered by version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Held {
    version: u64,
    transaction: u64,
    delta: i64,
    position: u16,
}

impl Escrow {
    /// Whether no key has an account.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// Whether some transaction has reserved an add to the key.
    pub fn has_account(&self, key: &[u8]) -> bool {
        self.accounts.contains_key(key)
    }

    /// The number of the key's reserved and held adds.
    pub fn adds_to(&self, key: &[u8]) -> usize {
        self.accounts.get(key).map_or(0, |account| account.reserved.len() + account.held.len())
    }

    /// Like [`Self::adds_to`], for each account in a range. No item is 0.
    pub fn adds_within(&self, range: &KeyRange) -> impl Iterator<Item = usize> {
        let from_start = self.accounts.range(range.start.clone()..);
        let within = from_start.take_while(move |(key, _)| range.contains(key));
        within.map(|(_, account)| account.reserved.len() + account.held.len())
    }

    /// The key's value if its reserved add commits. `None` if the key has further adds in escrow, or a deadline.
    pub fn sum_of_sole_add(&self, key: &[u8]) -> Option<i64> {
        let Account { stored, committed, reserved, held } = self.accounts.get(key)?;
        let is_sole = reserved.len() == 1 && held.is_empty();
        (is_sole && stored.deadline.is_none()).then(|| committed.wrapping_add(reserved[0].addition.delta))
    }

    /// The verdict at this log time on an action of a transaction that commits in `lane`. `None` unless the action
    /// is an add and the key has an account.
    pub fn verdict<V>(
        &self,
        key: &[u8],
        action: &Action<V>,
        lane: Lane,
        log_time_ms: u64,
    ) -> Option<Verdict> {
        let Action::Add { addition, ttl_ms, .. } = action else { return None };
        let account = self.accounts.get(key)?;
        let may_set_ttl = ttl_ms.is_some() && account.stored.value.is_none();
        let is_full = self.is_full() || account.reserved.len() + account.held.len() >= KEY_ADDS_MAX;
        let may_share_version =
            account.reserved.iter().any(|it| lane.collides_with(Lane::of(&it.transaction)));
        if may_set_ttl || is_full || may_share_version || has_expired(account.stored.deadline, log_time_ms) {
            return Some(account.wait());
        }
        Some(account.check_bounds(*addition))
    }

    /// Whether the key has an account, but no stored value yet.
    fn is_creating(&self, key: &[u8]) -> bool {
        self.accounts.get(key).is_some_and(|account| account.stored.value.is_none())
    }

    fn is_full(&self) -> bool {
        self.adds >= SHARD_ADDS_MAX
    }

    /// Records an add that is valid now. `stored` is the state of a key that has no account yet.
    fn reserve(&mut self, key: &[u8], stored: Option<Stored>, reservation: Reservation) {
        self.adds += 1;
        let Some(stored) = stored else { return self.account(key).reserved.push(reservation) };
        let committed = stored.value.unwrap_or(0);
        let account = Account { stored, committed, reserved: vec![reservation], held: Vec::new() };
        // Copy the key, so that the account pins no log entry in memory.
        let before = self.accounts.insert(Bytes::copy_from_slice(key), account);
        assert!(before.is_none(), "a key has one account");
    }

    /// Records an admitted add that this shard has just committed as its coordinator.
    fn hold(&mut self, key: &[u8], held: Held) {
        self.adds += 1;
        self.account(key).hold(held);
    }

    /// Ends the reservations of a transaction with these prepared operations, and returns the sums that are now due.
    /// `commit_version` is `None` for an abort.
    fn finish(
        &mut self,
        transaction: &TransactionId,
        operations: &[Operation],
        commit_version: Option<u64>,
    ) -> Vec<Sum> {
        let mut sums = Vec::new();
        for Operation { key, .. } in operations.iter().filter(|operation| operation.action.is_add()) {
            let account = self.account(key);
            let found = account.reserved.iter().position(|it| it.transaction == *transaction);
            let Reservation { addition, position, .. } =
                account.reserved.remove(found.expect("a prepared add has a reservation"));
            if let Some(version) = commit_version {
                account.hold(Held {
                    version,
                    transaction: transaction.number,
                    delta: addition.delta,
                    position,
                });
            }
            account.release(key, &mut sums);
            if account.reserved.is_empty() {
                self.accounts.remove(key);
            }
            self.adds -= usize::from(commit_version.is_none());
        }
        self.adds -= sums.len();
        sums
    }

    fn account(&mut self, key: &[u8]) -> &mut Account {
        self.accounts.get_mut(key).expect("the key has a reservation")
    }
}

impl Account {
    fn wait(&self) -> Verdict {
        Verdict::Wait(self.reserved[0].transaction)
    }

    fn check_bounds(&self, addition: Addition) -> Verdict {
        // The value ends between `lowest` and `highest`. All reservations are valid while those two are within `floor`
        // and `ceiling`.
        let (mut lowest, mut highest) = (i128::from(self.committed), i128::from(self.committed));
        let (mut floor, mut ceiling) = (i128::MIN, i128::MAX);
        for Reservation { addition, .. } in &self.reserved {
            let delta = i128::from(addition.delta);
            (lowest, highest) = (lowest + delta.min(0), highest + delta.max(0));
            floor = floor.max(i128::from(addition.at_least) - delta.max(0));
            ceiling = ceiling.min(i128::from(addition.at_most) - delta.min(0));
        }
        let delta = i128::from(addition.delta);
        let spares_reservations = lowest + delta.min(0) >= floor && highest + delta.max(0) <= ceiling;
        match (i64::try_from(lowest + delta), i64::try_from(highest + delta)) {
            (Err(_), Err(_)) => Verdict::Reject(AddError::Overflow),
            (Ok(low), Ok(high)) if high < addition.at_least || low > addition.at_most => {
                Verdict::Reject(AddError::OutOfBounds)
            }
            (Ok(low), Ok(high))
                if low >= addition.at_least && high <= addition.at_most && spares_reservations =>
            {
                Verdict::Admit
            }
            _ => self.wait(),
        }
    }

    fn hold(&mut self, held: Held) {
        // The admission has ruled out an overflow.
        self.committed = self.committed.wrapping_add(held.delta);
        self.held.insert(self.held.partition_point(|earlier| *earlier < held), held);
    }

    /// Appends the sums of the held adds that no reservation can precede.
    fn release(&mut self, key: &Bytes, sums: &mut Vec<Sum>) {
        let through = self.reserved.first().map_or(u64::MAX, |oldest| oldest.version);
        let due = self.held.partition_point(|held| held.version <= through);
        for Held { version, transaction, delta, position } in self.held.drain(..due) {
            let Stored { value: previous, deadline } = self.stored;
            let sum = previous.unwrap_or(0).wrapping_add(delta);
            self.stored.value = Some(sum);
            let (key, value) = (key.clone(), counter::format(sum));
            sums.push(Sum { key, value, deadline, version, transaction, position, previous });
        }
    }
}

impl Sum {
    /// The checksum of the key and its new value.
    pub fn checksum(&self) -> u32 {
        value_checksum(&self.key, &self.value)
    }

    fn to_change(&self) -> Change {
        let (key, value) = (self.key.clone(), self.value.clone());
        Change::Computed { key, value, checksum: self.checksum(), deadline: self.deadline }
    }
}
