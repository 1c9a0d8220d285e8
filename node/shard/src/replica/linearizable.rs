//! The path of a linearizable read through the leader's replica, on the replica's core.
//!
//! A read is *confirmed* by the leader's lease or by a round of heartbeats (ReadIndex). It then waits until the commit
//! index of that time is applied, and `replier` serves it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::validated::KeyOperation;
use krita_raft::{Index, ReadError, ReadOutcome, ReadToken};
use krita_runtime::Instant;

use crate::replica::damage::Damage;
use crate::replica::group::Group;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::reads::{AsOf, PendingRead, Read};
use crate::replica::replier::Replier;
use crate::replica::unapplied::Unapplied;
use crate::replica::{Health, Replica, raft_time};

/// The most confirmed reads that may wait for entries to be applied. Raft limits those that wait for confirmation.
const CONFIRMED_MAX: usize = 16 * 1024;

/// The reads of one replica that wait for a quorum, or for entries to be applied.
#[derive(Default)]
pub(super) struct PendingReads {
    /// The reads that wait for a quorum, keyed by Raft's [`ReadToken`].
    unconfirmed: BTreeMap<u64, PendingRead>,
    /// The confirmed reads, each with the index that must be applied first.
    confirmed: VecDeque<(Index, PendingRead)>,
    /// The tokens of the unconfirmed reads that depend on no unapplied entry.
    independent: BTreeSet<u64>,
    last_token: u64,
    /// Reads also wait until this index is applied, even if it is not committed yet. It is the position of the
    /// last cut: a later read must not miss a write that the snapshot has.
    floor: Index,
}

impl PendingReads {
    pub(super) fn set_floor(&mut self, floor: Index) {
        self.floor = floor;
    }

    /// Handles Raft's result for a read. Returns the read if it can be served now.
    pub(super) fn on_outcome(
        &mut self,
        outcome: ReadOutcome,
        applied: Index,
        group: &Group,
    ) -> Option<PendingRead> {
        match outcome {
            ReadOutcome::Done { token, index } => {
                let read = self.unconfirmed.remove(&token.0)?;
                if self.independent.remove(&token.0) {
                    return Some(read);
                }
                self.wait_for(index.max(self.floor), applied, read)
            }
            ReadOutcome::Failed { token } => {
                self.unconfirmed.remove(&token.0)?.fail(group.not_leader());
                None
            }
        }
    }

    /// Passes the confirmed reads whose index is now applied to `serve`, oldest first.
    #[inline]
    pub(super) fn release(&mut self, applied: Index, mut serve: impl FnMut(PendingRead)) {
        if self.confirmed.is_empty() {
            return;
        }
        for (index, read) in std::mem::take(&mut self.confirmed) {
            if let Some(read) = self.wait_for(index, applied, read) {
                serve(read);
            }
        }
    }

    /// Fails the reads whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) {
        let late = self.unconfirmed.iter().filter(|(_, read)| read.deadline <= now);
        for token in late.map(|(token, _)| *token).collect::<Vec<u64>>() {
            if let Some(read) = self.unconfirmed.remove(&token) {
                read.fail(Failure::unavailable("no quorum confirmed the read within its deadline"));
            }
        }
        self.independent.retain(|token| self.unconfirmed.contains_key(token));
        if self.confirmed.iter().any(|(_, read)| read.deadline <= now) {
            for (index, read) in std::mem::take(&mut self.confirmed) {
                if read.deadline <= now {
                    read.fail(Failure::deadline());
                } else {
                    self.confirmed.push_back((index, read));
                }
            }
        }
    }

    pub(super) fn fail_confirmed(&mut self, failure: &Failure) {
        self.confirmed.drain(..).for_each(|(_, read)| read.fail(failure.clone()));
    }

    pub(super) fn fail_all(&mut self, failure: &Failure) {
        std::mem::take(&mut self.unconfirmed).into_values().for_each(|read| read.fail(failure.clone()));
        self.fail_confirmed(failure);
    }

    /// Starts Raft's ReadIndex protocol for a read. Returns its token, unless it has failed.
    fn confirm(&mut self, group: &mut Group, now: Instant, read: PendingRead) -> Option<u64> {
        if self.confirmed.len() >= CONFIRMED_MAX {
            read.fail(Failure::shed("too many reads are waiting for this shard to apply its log"));
            return None;
        }
        self.last_token += 1;
        match group.raft_mut().read(raft_time(now), ReadToken(self.last_token)) {
            Ok(()) => {
                self.unconfirmed.insert(self.last_token, read);
                return Some(self.last_token);
            }
            Err(ReadError::NotLeader { .. }) => read.fail(group.not_leader()),
            Err(ReadError::TooMuchPending) => {
                read.fail(Failure::shed("too many reads are waiting for this shard"));
            }
        }
        None
    }

    /// Like [`Self::confirm`], for a read that waits for no entry.
    fn confirm_independent(&mut self, group: &mut Group, now: Instant, read: PendingRead) {
        let token = self.confirm(group, now, read);
        self.independent.extend(token);
    }

    /// Queues a read until `index` is applied. Returns the read if `index` is already applied.
    fn wait_for(&mut self, index: Index, applied: Index, read: PendingRead) -> Option<PendingRead> {
        if index <= applied {
            return Some(read);
        }
        self.confirmed.push_back((index, read));
        None
    }
}

/// The parts of a replica that confirm and serve a read.
pub struct LinearizableReads<'a> {
    pub(super) pending: &'a mut PendingReads,
    pub(super) replier: Replier<'a>,
    pub(super) lifecycle: &'a ReplicaLifecycle,
    pub(super) damage: &'a Damage,
}

impl LinearizableReads<'_> {
    /// Serves a read immediately if the lease is valid and all committed entries are applied, which is the common
    /// case. Otherwise returns the read.
    pub fn read_at_once(&mut self, now: Instant, mut read: PendingRead) -> Option<PendingRead> {
        let raft = self.replier.group.raft_mut();
        let index = if self.lifecycle.may_serve() { raft.read_by_lease(raft_time(now)) } else { None };
        match index {
            Some(index) if index.max(self.pending.floor) <= self.replier.state.applied => {
                read.confirmed_at(now);
                self.replier.serve_read(read);
                None
            }
            Some(_) | None => Some(read),
        }
    }

    /// Asks Raft to confirm a read, and serves the read once its index is applied.
    pub fn read(&mut self, now: Instant, read: PendingRead) {
        self.read_unless(now, read, |unapplied, read| match read {
            Read::Get { key, .. } => unapplied.may_write(key),
            Read::Scan { scan, .. } => scan.of_moment || unapplied.may_write_within(&scan.start, &scan.end),
            Read::Range(read) => unapplied.may_write_within(&read.range.start, &read.range.end),
            Read::Barrier(_) => true,
        });
    }

    /// Like [`Self::confirm_leadership`], but only for these keys and ranges, so it can succeed during a stall.
    pub fn confirm_reads<'a>(
        &mut self,
        now: Instant,
        deadline: Instant,
        keys: &[KeyOperation],
        ranges: impl IntoIterator<Item = &'a KeyRange>,
    ) -> oneshot::Receiver<Result<AsOf, Failure>> {
        let (sender, confirmed) = oneshot::channel();
        if let Some(read) = self.read_at_once(now, PendingRead { read: Read::Barrier(sender), deadline }) {
            self.read_unless(now, read, |unapplied, _| {
                keys.iter().any(|it| unapplied.may_write(&it.key))
                    || ranges.into_iter().any(|it| unapplied.may_write_within(&it.start, &it.end))
            });
        }
        confirmed
    }

    /// Confirms a read, unless the log is stalled and the read depends on it; see [`super::unapplied`].
    fn read_unless(
        &mut self,
        now: Instant,
        read: PendingRead,
        depends: impl FnOnce(&Unapplied, &Read) -> bool,
    ) {
        if let Some(failure) = self.lifecycle.stopped_failure() {
            return read.fail(failure);
        }
        let (group, state) = (&mut *self.replier.group, self.replier.state);
        let health = Health { group: &*group, state, lifecycle: self.lifecycle, damage: self.damage };
        let origin = (group.raft().term(), state.applied);
        let unapplied = self.damage.unapplied.as_deref().filter(|it| it.origin == origin);
        if !health.needs_lost_block() || unapplied.is_some_and(|it| depends(it, &read.read)) {
            // A brief stall may yet end with a skip, so the read waits for it as usual.
            if let Some(failure) = health.stall_failure() {
                return read.fail(failure);
            }
            self.pending.confirm(group, now, read);
            return;
        }
        // With an earlier log time, a key that has expired could reappear.
        let is_complete = unapplied.is_some_and(|it| {
            it.through == group.raft().last_index()
                && (!state.machine.has_deadlines() || it.log_time_ms <= state.log_time_now(now))
        });
        if !is_complete {
            return read
                .fail(Failure::unavailable("the shard is checking which keys it can still read: retry"));
        }
        self.pending.confirm_independent(group, now, read);
    }

    /// Serves a read once every entry that is in the log now has been applied. This does not confirm leadership.
    pub fn read_after_proposals(&mut self, read: PendingRead) {
        let last = self.replier.group.raft().last_index();
        if let Some(read) = self.pending.wait_for(last, self.replier.state.applied, read) {
            self.replier.serve_read(read);
        }
    }

    /// Completes like a linearizable read: this replica leads, and has applied every acknowledged write.
    pub fn confirm_leadership(
        &mut self,
        now: Instant,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<AsOf, Failure>> {
        let (sender, confirmed) = oneshot::channel();
        if let Some(read) = self.read_at_once(now, PendingRead { read: Read::Barrier(sender), deadline }) {
            self.read(now, read);
        }
        confirmed
    }
}

impl Replica {
    /// Like [`LinearizableReads::confirm_leadership`], but waits only for the entries of earlier terms.
    pub fn confirm_term(
        &mut self,
        now: Instant,
        deadline: Instant,
    ) -> oneshot::Receiver<Result<AsOf, Failure>> {
        if self.led_machine().is_none() {
            return self.reads().confirm_leadership(now, deadline);
        }
        let (sender, confirmed) = oneshot::channel();
        let read = PendingRead { read: Read::Barrier(sender), deadline };
        match self.raft_mut().read_by_lease(raft_time(now)) {
            Some(_) => self.replier().serve_read(read),
            None => self.reads.confirm_independent(&mut self.group, now, read),
        }
        confirmed
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krita_proto::error::ErrorCode;

    use super::*;

    fn at(milliseconds: u64) -> Instant {
        Instant::default() + Duration::from_millis(milliseconds)
    }

    fn barrier(deadline_ms: u64) -> (PendingRead, oneshot::Receiver<Result<AsOf, Failure>>) {
        let (sender, receiver) = oneshot::channel();
        (PendingRead { read: Read::Barrier(sender), deadline: at(deadline_ms) }, receiver)
    }

    #[test]
    fn confirmed_reads_are_released_in_order_once_applied() {
        let mut reads = PendingReads::default();
        assert!(reads.wait_for(Index(5), Index(5), barrier(0).0).is_some());
        for (index, deadline_ms) in [(7, 1), (9, 2), (6, 3)] {
            assert!(reads.wait_for(Index(index), Index(5), barrier(deadline_ms).0).is_none());
        }
        let released = [7, 8, 9].map(|applied| {
            let mut deadlines = Vec::new();
            reads.release(Index(applied), |read| deadlines.push(read.deadline));
            deadlines
        });
        assert_eq!(released, [vec![at(1), at(3)], vec![], vec![at(2)]]);
    }

    #[test]
    fn only_reads_past_their_deadline_expire() {
        let mut reads = PendingReads::default();
        let [(unconfirmed, first), (confirmed, second), (early, third)] = [100, 100, 101].map(barrier);
        reads.unconfirmed.insert(1, unconfirmed);
        reads.confirmed.extend([(Index(9), confirmed), (Index(9), early)]);
        reads.expire(at(100));
        let codes = [first, second, third].map(|mut it| Some(it.try_recv().unwrap()?.unwrap_err().code));
        assert_eq!(codes, [Some(ErrorCode::Unavailable), Some(ErrorCode::DeadlineExceeded), None]);
    }
}
