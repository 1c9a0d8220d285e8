//! The requests of one replica that wait for a transaction's lock or for an expiring key. Owned by the replica.
//!
//! They are all retried whenever an applied entry may have released a lock, and fail at their deadlines.

use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::{KeyRange, TransactionId};
use krita_node_machine::transactions::Transactions;
use krita_node_request::raft_wire::Payload;
use krita_node_request::rejection::lock_timeout;
use krita_node_request::validated::{Identity, KeyOperation};
use krita_runtime::Instant;

use crate::replica::Replica;
use crate::replica::expiry::{Basis, Postponed};
use crate::replica::proposals::Waiter;
use crate::replica::reads::{BatchGets, PendingRead, Read};
use crate::replica::shard_machine::ShardMachine;

/// The most blocked requests of one shard.
const BLOCKED_MAX: usize = 4096;

/// A scan needs its whole range to be free of write locks, which overlapping transactions can prevent indefinitely.
/// Once it has waited this long, new transactions in the range wait for the scan.
const SCAN_STARVES_AFTER: Duration = Duration::from_millis(100);

/// A blocked request.
pub enum Blocked {
    /// A write whose entry had no effect, because `holder` had locked a key. It is proposed again after `holder` ends.
    Write { payload: Payload, keys: Vec<Bytes>, holder: TransactionId, waiter: Waiter, deadline: Instant },
    /// A confirmed read, with the time at which it was first blocked.
    Read { read: PendingRead, since: Instant },
    /// The gets of a batch whose writes are applied.
    Gets { gets: BatchGets, deadline: Instant },
    /// A `Read` or `Gets` that has stopped at an expiring key.
    Postponed { read: Box<Blocked>, postponed: Postponed },
}

/// The blocked requests of one replica, oldest first.
#[derive(Default)]
pub struct BlockedRequests {
    requests: Vec<Blocked>,
    is_retry_due: bool,
    /// Until then, a write fails instead of being proposed again.
    refuses_writes_until: Instant,
}

impl BlockedRequests {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether a lock may have been released since [`Replica::retry_blocked`] was last called.
    pub fn is_retry_due(&self) -> bool {
        self.is_retry_due
    }

    /// Whether a scan has been blocked for too long, and these operations would lock a key in its range.
    pub fn has_starving_scan(&self, operations: &[KeyOperation], now: Instant) -> bool {
        let is_within = |range: &KeyRange| operations.iter().any(|operation| range.contains(&operation.key));
        let overlaps = |read: &Read| match read {
            Read::Scan { scan, .. } => is_within(&scan.range()),
            Read::Range(read) => is_within(&read.range),
            Read::Get { .. } | Read::Barrier(_) => false,
        };
        self.requests.iter().any(|blocked| match blocked {
            Blocked::Read { read, since } => now.since(*since) >= SCAN_STARVES_AFTER && overlaps(&read.read),
            Blocked::Write { .. } | Blocked::Gets { .. } | Blocked::Postponed { .. } => false,
        })
    }

    /// Whether a blocked request reads or writes the key. A scan may be waiting for another key of its range, so it
    /// counts only once it starves.
    pub fn is_waiting_for(&self, key: &[u8], now: Instant) -> bool {
        self.requests.iter().any(|blocked| blocked.needs(key, now))
    }

    /// Like [`Self::is_waiting_for`], but a scan counts at once.
    pub(super) fn may_wait_for(&self, key: &[u8], now: Instant) -> bool {
        self.is_waiting_for(key, now + SCAN_STARVES_AFTER)
    }

    /// Adds a request, or fails it if too many are blocked.
    pub(super) fn push(&mut self, blocked: Blocked) {
        if self.requests.len() < BLOCKED_MAX {
            self.requests.push(blocked);
        } else {
            blocked.fail(Failure::shed("too many requests are waiting for keys locked by transactions"));
        }
    }

    /// Records that some requests may be able to continue.
    #[inline]
    pub(super) fn request_retry(&mut self) {
        self.is_retry_due = true;
    }

    /// Fails the requests whose deadline has passed, and the reads whose caller has gone.
    pub(super) fn expire(&mut self, now: Instant, machine: &ShardMachine) {
        for blocked in
            self.requests.extract_if(.., |blocked| blocked.deadline() <= now || blocked.is_abandoned())
        {
            let failure = blocked.timeout(machine);
            blocked.fail(failure);
        }
    }

    pub(super) fn fail_postponed(&mut self, failure: &Failure) {
        let postponed = self.requests.extract_if(.., |blocked| matches!(blocked, Blocked::Postponed { .. }));
        postponed.for_each(|blocked| blocked.fail(failure.clone()));
    }

    pub(super) fn fail_all(&mut self, failure: &Failure) {
        self.requests.drain(..).for_each(|blocked| blocked.fail(failure.clone()));
    }

    /// Takes all requests, if there are any and a retry is due.
    #[inline]
    fn take_for_retry(&mut self) -> Option<Vec<Blocked>> {
        (std::mem::take(&mut self.is_retry_due) && !self.is_empty())
            .then(|| std::mem::take(&mut self.requests))
    }

    /// Fails the writes that are blocked, and those that would be proposed again before `until`. They were admitted
    /// earlier, so they could otherwise commit after the cluster has become read-only.
    pub(super) fn refuse_writes(&mut self, until: Instant) {
        self.refuses_writes_until = until.max(self.refuses_writes_until);
        let writes = self.requests.extract_if(.., |blocked| matches!(blocked, Blocked::Write { .. }));
        writes.for_each(|blocked| blocked.fail(fenced()));
    }
}

impl Blocked {
    pub(super) fn write(payload: Payload, holder: TransactionId, waiter: Waiter, deadline: Instant) -> Self {
        let keys = WriteCommand::decode(&payload.0)
            .map(|command| command.operations().iter().map(|it| it.key.clone()).collect())
            .unwrap_or_default();
        Self::Write { payload, keys, holder, waiter, deadline }
    }

    pub fn fail(self, failure: Failure) {
        match self {
            Self::Write { waiter, .. } => waiter.fail(failure),
            Self::Read { read, .. } => read.fail(failure),
            Self::Gets { gets, .. } => gets.fail(failure),
            Self::Postponed { read, .. } => read.fail(failure),
        }
    }

    fn needs(&self, wanted: &[u8], now: Instant) -> bool {
        match self {
            Self::Write { keys, .. } => keys.iter().any(|key| key[..] == *wanted),
            Self::Read { read, since } => match &read.read {
                Read::Get { key, .. } => key[..] == *wanted,
                Read::Scan { .. } | Read::Range(_) if now.since(*since) < SCAN_STARVES_AFTER => false,
                Read::Scan { scan, .. } => scan.range().contains(wanted),
                Read::Range(read) => read.range.contains(wanted),
                Read::Barrier(_) => false,
            },
            Self::Gets { gets, .. } => gets.gets.iter().any(|(_, key)| key[..] == *wanted),
            Self::Postponed { .. } => false,
        }
    }

    fn deadline(&self) -> Instant {
        match self {
            Self::Write { deadline, .. } | Self::Gets { deadline, .. } => *deadline,
            Self::Read { read, .. } => read.deadline,
            Self::Postponed { read, .. } => read.deadline(),
        }
    }

    fn is_abandoned(&self) -> bool {
        match self {
            Self::Read { read, .. } => match &read.read {
                Read::Get { responder, .. } | Read::Scan { responder, .. } => !responder.is_wanted(),
                Read::Range(_) | Read::Barrier(_) => false,
            },
            Self::Gets { gets, .. } => !gets.responder.is_wanted(),
            Self::Postponed { read, .. } => read.is_abandoned(),
            Self::Write { .. } => false,
        }
    }

    /// The error that the request gets at its deadline. For a get, it names the lock that the get has waited for.
    fn timeout(&self, machine: &ShardMachine) -> Failure {
        let Some(locks) = machine.transactions().map(Transactions::locks) else {
            return Failure::deadline();
        };
        let of_key =
            |position, key: &[u8]| Some(lock_timeout(position, key, Some(locks.writer(key)?.coordinator)));
        let named = match self {
            Self::Read { read: PendingRead { read: Read::Get { key, .. }, .. }, .. } => of_key(0, key),
            Self::Gets { gets, .. } => gets.gets.iter().find_map(|(position, key)| of_key(*position, key)),
            Self::Read { .. } | Self::Write { .. } | Self::Postponed { .. } => None,
        };
        named.unwrap_or_else(Failure::deadline)
    }
}

fn fenced() -> Failure {
    Failure::unavailable("the cluster's mode has changed while the write waited for a lock; retry")
}

/// Whether a blocked write would still find a lock. In escrow, other transactions can outlast `holder`.
fn is_still_locked(machine: &ShardMachine, holder: &TransactionId, keys: &[Bytes]) -> bool {
    machine.is_prepared(holder)
        || machine.data().is_some_and(|machine| keys.iter().any(|key| machine.escrow().has_account(key)))
}

impl Replica {
    /// Whether this replica has proposed a copy of the request that can still be applied: now, or again after a lock.
    pub fn holds_copy(&self, identity: Identity) -> bool {
        let is_copy = |blocked: &Blocked| match blocked {
            Blocked::Write { waiter, .. } => waiter.identities().iter().any(|it| it.covers(identity)),
            Blocked::Read { .. } | Blocked::Gets { .. } | Blocked::Postponed { .. } => false,
        };
        self.blocked.requests.iter().any(is_copy)
            || self.proposals.has_copy(identity, (self.state.applied_term, self.state.applied))
    }

    /// Retries the blocked requests if a lock may have been released. Returns true if Raft may have new output.
    pub fn retry_blocked(&mut self, now: Instant) -> bool {
        let Some(requests) = self.blocked.take_for_retry() else { return false };
        for blocked in requests {
            match blocked {
                Blocked::Read { read, since } => self.replier().serve_or_block(read, Some(since), Basis::Now),
                Blocked::Gets { gets, .. } => self.replier().serve_gets(gets, Basis::Now),
                Blocked::Postponed { read, postponed } => self.replier().resume_or_block(*read, postponed),
                Blocked::Write { holder, ref keys, .. }
                    if is_still_locked(&self.state.machine, &holder, keys) =>
                {
                    self.blocked.push(blocked)
                }
                Blocked::Write { .. } if now < self.blocked.refuses_writes_until => blocked.fail(fenced()),
                Blocked::Write { payload, waiter, deadline, .. } => {
                    self.proposer().propose_again(now, payload, deadline, waiter);
                }
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_channel::oneshot;
    use krita_node_machine::Machine;
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::replica::expiry::Obstacle;
    use crate::replica::reads::AsOf;

    type Reply = oneshot::Receiver<Result<AsOf, Failure>>;

    fn at(milliseconds: u64) -> Instant {
        Instant::default() + Duration::from_millis(milliseconds)
    }

    fn read(deadline_ms: u64) -> (Blocked, Reply) {
        let (sender, reply) = oneshot::channel();
        let read = PendingRead { read: Read::Barrier(sender), deadline: at(deadline_ms) };
        (Blocked::Read { read, since: at(0) }, reply)
    }

    fn code(reply: &mut Reply) -> Option<ErrorCode> {
        Some(reply.try_recv().unwrap()?.unwrap_err().code)
    }

    #[test]
    fn blocked_requests_are_retried_once_per_lock_release() {
        let mut blocked = BlockedRequests::default();
        blocked.push(read(100).0);
        assert!(blocked.take_for_retry().is_none());
        blocked.request_retry();
        assert_eq!(blocked.take_for_retry().map(|requests| requests.len()), Some(1));
        assert!(blocked.is_empty() && !blocked.is_retry_due());
    }

    #[test]
    fn full_queue_rejects_a_request() {
        let mut blocked = BlockedRequests::default();
        (0..BLOCKED_MAX).for_each(|_| blocked.push(read(100).0));
        let (request, mut reply) = read(100);
        blocked.push(request);
        assert_eq!(code(&mut reply), Some(Failure::shed("").code));
    }

    #[test]
    fn failing_postponed_reads_leaves_a_lock_waiter_blocked_until_its_deadline() {
        let mut blocked = BlockedRequests::default();
        let ((waiter, mut waiter_reply), (other, mut other_reply)) = (read(100), read(100));
        let postponed = Postponed { obstacle: Obstacle::LogTime(5), basis: Basis::Since(5) };
        blocked.push(waiter);
        blocked.push(Blocked::Postponed { read: Box::new(other), postponed });
        blocked.fail_postponed(&Failure::unavailable("deposed"));
        let machine = ShardMachine::Keys(Machine::new());
        blocked.expire(at(99), &machine);
        assert_eq!((code(&mut waiter_reply), code(&mut other_reply)), (None, Some(ErrorCode::Unavailable)));
        blocked.expire(at(100), &machine);
        assert_eq!(code(&mut waiter_reply), Some(ErrorCode::DeadlineExceeded));
    }
}
