//! The path of a linearizable read through the leader's replica, on the replica's core.
//!
//! A read is *confirmed* by the leader's lease or by a round of heartbeats (ReadIndex). It then waits until the commit
//! index of that time is applied, and `reads` answers it from the store.

use std::collections::VecDeque;

use krita_node_base::failure::Failure;
use krita_raft::{ReadOutcome, ReadToken};
use krita_runtime::{Instant, Runtime};

use crate::replica::expiry::{Basis, ReadTime};
use crate::replica::reads::{self, Confirmed, PendingRead};
use crate::replica::{Replica, raft_time};

/// The most confirmed reads that may wait for entries to be applied. Raft limits those that wait for confirmation.
const CONFIRMED_MAX: usize = 16 * 1024;

impl<R: Runtime> Replica<R> {
    /// Serves a read immediately if the lease is valid and all committed entries are applied, which is the common
    /// case. Otherwise returns the read.
    pub(crate) fn read_at_once(&mut self, now: Instant, mut read: PendingRead) -> Option<PendingRead> {
        let index = if self.lifecycle.may_serve() { self.raft.read_by_lease(raft_time(now)) } else { None };
        match index {
            Some(index) if index <= self.applied => {
                read.confirmed_at(now);
                self.serve(read);
                None
            }
            Some(_) | None => Some(read),
        }
    }

    /// Asks Raft to confirm a read, and serves it once its index is applied.
    pub(crate) fn read(&mut self, now: Instant, read: PendingRead) {
        if let Some(failure) = self.stopped_failure() {
            return read.fail(failure);
        }
        if self.confirmed.len() >= CONFIRMED_MAX {
            return read
                .fail(Failure::overloaded("too many reads are waiting for this shard to apply its log"));
        }
        self.next_token += 1;
        match self.raft.read(raft_time(now), ReadToken(self.next_token)) {
            Ok(()) => {
                self.reads.insert(self.next_token, read);
            }
            Err(krita_raft::ReadError::NotLeader { .. }) => read.fail(self.not_leader()),
            Err(krita_raft::ReadError::TooMuchPending) => {
                read.fail(Failure::overloaded("too many reads are waiting for this shard"));
            }
        }
    }

    /// Serves a read once every entry that is in the log now has been applied. This confirms nothing.
    pub(crate) fn read_after_proposals(&mut self, read: PendingRead) {
        match self.raft.last_index() {
            last if last <= self.applied => self.serve(read),
            last => self.confirmed.push_back((last, read)),
        }
    }

    /// Whether the replica has applied an entry of its current term, and so all that earlier leaders committed.
    pub(crate) fn is_current(&self) -> bool {
        self.applied_term == self.raft.term()
    }

    pub(super) fn on_read(&mut self, outcome: ReadOutcome) {
        match outcome {
            ReadOutcome::Done { token, index } => {
                let Some(read) = self.reads.remove(&token.0) else { return };
                match index <= self.applied {
                    true => self.serve(read),
                    false => self.confirmed.push_back((index, read)),
                }
            }
            ReadOutcome::Failed { token } => {
                if let Some(read) = self.reads.remove(&token.0) {
                    read.fail(self.not_leader());
                }
            }
        }
    }

    /// Serves the confirmed reads whose index is now applied.
    pub(super) fn serve_confirmed(&mut self) {
        let mut waiting = VecDeque::new();
        for (index, read) in std::mem::take(&mut self.confirmed) {
            match index <= self.applied {
                true => self.serve(read),
                false => waiting.push_back((index, read)),
            }
        }
        self.confirmed = waiting;
    }

    /// Answers a confirmed read whose index is applied, unless it must wait for a transaction's lock or for expiry.
    #[inline]
    fn serve(&mut self, read: PendingRead) {
        match self.machine.has_locks() || self.machine.has_deadlines() {
            true => self.serve_waiting(read, None, Basis::Now),
            false => {
                reads::serve(&self.source, self.served_by, Confirmed::Yes, ReadTime::default(), read.read)
            }
        }
    }

    /// Fails the confirmed reads of a replica that has become suspect. Another replica must answer them.
    pub(super) fn fail_confirmed(&mut self) {
        let failure =
            Failure::unavailable("this replica may have lost data and is stepping down as leader: retry");
        for (_, read) in self.confirmed.drain(..) {
            read.fail(failure.clone());
        }
        // A snapshot may replace the state with one that is older than they must see.
        self.fail_blocked(&failure);
    }

    /// Fails the reads whose deadline has passed.
    pub(super) fn expire_reads(&mut self, now: Instant) {
        let late: Vec<u64> =
            self.reads.iter().filter(|(_, read)| read.deadline <= now).map(|(token, _)| *token).collect();
        for token in late {
            if let Some(read) = self.reads.remove(&token) {
                read.fail(Failure::unavailable("no quorum confirmed the read within its deadline"));
            }
        }
        if self.confirmed.iter().any(|(_, read)| read.deadline <= now) {
            for (index, read) in std::mem::take(&mut self.confirmed) {
                match read.deadline <= now {
                    true => read.fail(Failure::deadline()),
                    false => self.confirmed.push_back((index, read)),
                }
            }
        }
    }
}
