//! Requests that wait for keys which a transaction keeps: they go on when keys are freed, and end at their deadlines.

use std::time::Duration;

use krita_node_api::rejection::lock_timeout;
use krita_node_api::request::KeyOperation;
use krita_node_base::failure::Failure;
use krita_node_base::wire::Payload;
use krita_node_machine::command::step::{KeyRange, TransactionId};
use krita_node_machine::transactions::Transactions;
use krita_runtime::{Instant, Runtime};

use crate::replica::Replica;
use crate::replica::expiry::{Basis, Postponed, ReadTime};
use crate::replica::proposals::Waiter;
use crate::replica::reads::{self, BatchGets, Confirmed, PendingRead, Read};

/// Most requests of one shard that wait so.
const BLOCKED_MAX: usize = 4096;

/// A scan needs a moment in which nobody keeps any key of its range, which may never come by itself. After so long no
/// further transaction is let in there.
const SCAN_WAITS: Duration = Duration::from_millis(100);

/// One of them.
pub(crate) enum Blocked {
    /// It was proposed and found a key kept by this transaction: nothing was applied, so it is proposed again after it.
    Write { payload: Payload, holder: TransactionId, waiter: Waiter, deadline: Instant },
    /// It is confirmed, and has waited since then.
    Read { read: PendingRead, since: Instant },
    /// The gets of a batch whose writes are applied.
    Gets { gets: BatchGets, deadline: Instant },
    /// One of the two kinds of reads, which has met a key that is expiring.
    Postponed { read: Box<Blocked>, postponed: Postponed },
}

impl Blocked {
    fn deadline(&self) -> Instant {
        match self {
            Self::Write { deadline, .. } | Self::Gets { deadline, .. } => *deadline,
            Self::Read { read, .. } => read.deadline,
            Self::Postponed { read, .. } => read.deadline(),
        }
    }

    pub(crate) fn fail(self, failure: Failure) {
        match self {
            Self::Write { waiter, .. } => waiter.fail(failure),
            Self::Read { read, .. } => read.fail(failure),
            Self::Gets { gets, .. } => reads::gets_failed(gets, failure),
            Self::Postponed { read, .. } => read.fail(failure),
        }
    }
}

impl<R: Runtime> Replica<R> {
    /// Answers a confirmed read, or blocks it while a transaction has a write lock on what it reads.
    pub(super) fn serve_waiting(&mut self, read: PendingRead, since: Option<Instant>, basis: Basis) {
        if self.machine.has_locks() && self.is_kept(&read.read) {
            let since = since.unwrap_or_else(|| self.source.runtime.now());
            return self.block(Blocked::Read { read, since });
        }
        let (time, postponed) = match &read.read {
            Read::Get { key, .. } => (self.time_of_keys(basis, std::iter::once(key)), None),
            Read::Scan { scan, .. } => {
                // A snapshot's freeze is its time, and holds back the expiry of keys for all other reads.
                let time =
                    self.time_of_range(if scan.of_moment { Basis::Applied } else { basis }, &scan.range());
                let postponed = self.obstacle_to_pinning(&time).filter(|_| scan.scan_id != 0);
                (time, postponed)
            }
            Read::Range(read) => (self.time_of_range(basis, &read.range), None),
            Read::Barrier(_) => (ReadTime::default(), None),
        };
        match postponed {
            None => reads::serve(&self.source, self.served_by, Confirmed::Yes, time, read.read),
            Some(postponed) => reads::postpone(&self.source, read.read, postponed),
        }
    }

    /// Starts a postponed read again, or blocks it while its obstacle is there.
    pub(super) fn resume_or_block(&mut self, read: Blocked, postponed: Postponed) {
        match read {
            _ if self.is_obstacle(postponed.obstacle) => {
                self.block(Blocked::Postponed { read: Box::new(read), postponed })
            }
            Blocked::Read { read, since } => self.serve_waiting(read, Some(since), postponed.basis),
            Blocked::Gets { gets, .. } => self.serve_gets(gets, postponed.basis),
            Blocked::Write { .. } | Blocked::Postponed { .. } => unreachable!("only reads are postponed"),
        }
    }

    /// Whether a scan has waited for long in whose range a transaction with these operations would keep keys.
    pub(crate) fn is_scan_next(&self, operations: &[KeyOperation], now: Instant) -> bool {
        let concerns = |read: &Read| {
            let is_within =
                |range: &KeyRange| operations.iter().any(|operation| range.contains(&operation.key));
            match read {
                Read::Scan { scan, .. } => is_within(&scan.range()),
                Read::Range(read) => is_within(&read.range),
                Read::Get { .. } | Read::Barrier(_) => false,
            }
        };
        self.blocked.iter().any(|blocked| match blocked {
            Blocked::Read { read, since } => now.since(*since) >= SCAN_WAITS && concerns(&read.read),
            Blocked::Write { .. } | Blocked::Gets { .. } | Blocked::Postponed { .. } => false,
        })
    }

    /// The same for the gets of a batch.
    pub(crate) fn serve_gets(&mut self, gets: BatchGets, basis: Basis) {
        let is_kept =
            self.machine.has_locks() && gets.gets.iter().any(|(_, key)| self.machine.is_written(key));
        if is_kept {
            let deadline = gets.responder.deadline().unwrap_or_default();
            return self.block(Blocked::Gets { gets, deadline });
        }
        let time = self.time_of_keys(basis, gets.gets.iter().map(|(_, key)| key));
        reads::complete_batch(&self.source, self.served_by, Confirmed::Yes, time, gets);
    }

    fn is_kept(&self, read: &Read) -> bool {
        match read {
            Read::Get { key, .. } => self.machine.is_written(key),
            Read::Scan { scan, .. } => self.machine.is_written_within(&scan.start, &scan.end),
            Read::Range(read) => self.machine.is_written_within(&read.range.start, &read.range.end),
            Read::Barrier(_) => false,
        }
    }

    pub(crate) fn block(&mut self, blocked: Blocked) {
        match self.blocked.len() < BLOCKED_MAX {
            true => self.blocked.push(blocked),
            false => blocked
                .fail(Failure::overloaded("too many requests are waiting for keys locked by transactions")),
        }
    }

    /// Whether anybody waits for keys that a transaction keeps.
    pub(crate) fn is_waited_for(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// After keys were freed: everybody who may have waited for them tries again. True if Raft has something to do now.
    pub(crate) fn retry_blocked(&mut self, now: Instant) -> bool {
        if !std::mem::take(&mut self.has_freed_keys) || self.blocked.is_empty() {
            return false;
        }
        for blocked in std::mem::take(&mut self.blocked) {
            match blocked {
                Blocked::Read { read, since } => self.serve_waiting(read, Some(since), Basis::Now),
                Blocked::Gets { gets, .. } => self.serve_gets(gets, Basis::Now),
                Blocked::Postponed { read, postponed } => self.resume_or_block(*read, postponed),
                Blocked::Write { holder, .. } if self.machine.is_prepared(&holder) => {
                    self.blocked.push(blocked)
                }
                Blocked::Write { payload, waiter, deadline, .. } => {
                    match self.propose_command(now, payload) {
                        Ok(at) => self.proposals.push(now, at, deadline, waiter),
                        Err(error) => waiter.fail(self.propose_failure(error)),
                    }
                }
            }
        }
        true
    }

    pub(crate) fn expire_blocked(&mut self, now: Instant) {
        if self.blocked.iter().all(|blocked| blocked.deadline() > now) {
            return;
        }
        for blocked in std::mem::take(&mut self.blocked) {
            match blocked.deadline() <= now {
                true => {
                    let failure = self.timeout_of(&blocked);
                    blocked.fail(failure);
                }
                false => self.blocked.push(blocked),
            }
        }
    }

    /// Names the lock that a blocked read has waited for.
    fn timeout_of(&self, blocked: &Blocked) -> Failure {
        let Some(locks) = self.machine.transactions().map(Transactions::locks) else {
            return Failure::deadline();
        };
        let of_key =
            |position, key: &[u8]| Some(lock_timeout(position, key, Some(locks.writer(key)?.coordinator)));
        let named = match blocked {
            Blocked::Read { read: PendingRead { read: Read::Get { key, .. }, .. }, .. } => of_key(0, key),
            Blocked::Gets { gets, .. } => gets.gets.iter().find_map(|(position, key)| of_key(*position, key)),
            Blocked::Read { .. } | Blocked::Write { .. } | Blocked::Postponed { .. } => None,
        };
        named.unwrap_or_else(Failure::deadline)
    }

    /// Whether a lock has been released since [`Self::retry_blocked`] was last called.
    pub(crate) fn has_unlocked(&self) -> bool {
        self.has_freed_keys
    }

    pub(crate) fn fail_blocked(&mut self, failure: &Failure) {
        self.blocked.drain(..).for_each(|blocked| blocked.fail(failure.clone()));
    }
}
