//! The leader's part of a shard's change history: it resolves versions, proposes the entries that maintain the history,
//! and wakes waiting reads. `crate::changes::history` drives it, on the replica's core.

use futures_channel::oneshot;
use krita_node_base::failure::Failure;
use krita_node_base::wire::Payload;
use krita_node_machine::Machine;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_machine::command::{RequestId, WriteCommand, log_time_of};
use krita_node_machine::history::History;
use krita_node_machine::versions::version_at;
use krita_proto::feature::Feature;
use krita_proto::ring::HashRange;
use krita_raft::{EntryKind, Index, ProposeError, Term};
use krita_runtime::{Instant, Notify, Runtime};

use crate::replica::proposals::Stamp;
use crate::replica::reads::{AsOf, PendingRead, Read};
use crate::replica::{Replica, raft_time};

mod promises;
mod wakeups;

pub(crate) use promises::Resolved;
use promises::{LogState, Promises};
pub(crate) use wakeups::WakeOn;
use wakeups::Wakeups;

/// What a leader keeps in memory for the readers of its history. It is replaced when leadership changes.
#[derive(Default)]
pub(super) struct HistoryLeader {
    promises: Promises,
    wakeups: Wakeups,
    /// The last entry that [`Replica::propose_history`] appended.
    proposed: Index,
}

impl<R: Runtime> Replica<R> {
    /// The replicated state of the history; `None` on shard 0.
    pub(crate) fn history(&self) -> Option<&History> {
        self.machine.data().map(Machine::history)
    }

    /// The same, if this replica leads and has applied everything that earlier leaders committed.
    pub(crate) fn led_history(&self) -> Result<&History, Failure> {
        let history = self.history().ok_or_else(|| Failure::invalid("shard 0 has no history"))?;
        if let Some(failure) = self.stopped_failure() {
            return Err(failure);
        }
        match self.is_leader() {
            false => Err(self.not_leader()),
            true if self.is_current() && self.lifecycle.may_serve() => Ok(history),
            true => Err(Failure::unavailable(format!("the leader of shard {} is not ready yet", self.shard))),
        }
    }

    /// The hash range by which a read of `part` must filter the records. A shard keeps the records of ranges that it
    /// has given away, so only a plain shard can do without.
    ///
    /// # Errors
    /// Those of [`Self::led_history`], and RANGE_MOVED unless the shard owns all of the part.
    pub(crate) fn history_filter(&self, part: HashRange) -> Result<Option<HashRange>, Failure> {
        self.led_history()?;
        let owned = self.source.owned.current();
        if !owned.owns(part) {
            return Err(Failure::range_moved(part));
        }
        let is_plain = self.machine.data().is_some_and(|machine| machine.ownership().is_plain());
        Ok(if is_plain { owned.filter(part) } else { Some(part) })
    }

    /// Promises `target` as far as the ceiling allows, reserves a higher ceiling if necessary, and returns how far the
    /// history of the ranges is complete. The target advances the shard's clock, so it must not be in the future.
    pub(crate) fn resolve_history<'a>(
        &mut self,
        stamp: Stamp,
        target: u64,
        ranges: impl Iterator<Item = &'a KeyRange> + Clone,
    ) -> Result<Resolved, Failure> {
        let ceiling = self.led_history()?.ceiling();
        let now_ms = self.log_time_at(stamp.now, stamp.clock_ms);
        let log = self.log_state(ceiling);
        let higher_ceiling = self.history.promises.ceiling_to_reserve(target, now_ms, log);
        // The next command's log time implies a promise of the time before it, so that is free.
        self.history.promises.promise(target.max(version_at(now_ms).saturating_sub(1)), log);
        if let Some(ceiling) = higher_ceiling {
            self.propose_unanswered(stamp, HistoryStep::Reserve(ceiling))?;
            self.history.promises.reserved(ceiling);
        }
        let transactions = self.machine.transactions().expect("a shard with a history has transactions");
        Ok(self.history.promises.resolve(log, transactions, ranges))
    }

    /// Proposes a step. The caller sees its effect in [`Self::history`].
    pub(crate) fn propose_history(&mut self, stamp: Stamp, step: HistoryStep) -> Result<(), Failure> {
        self.history.proposed = self.propose_unanswered(stamp, step)?;
        Ok(())
    }

    /// Whether an entry from [`Self::propose_history`] is not applied yet.
    pub(crate) fn has_pending_history_step(&self) -> bool {
        self.history.proposed > self.applied
    }

    /// See [`LogTime::is_even_since`](krita_node_base::clock::LogTime::is_even_since).
    pub(crate) fn has_even_time_since(&self, then: Instant) -> bool {
        self.log_time.is_even_since(then)
    }

    /// Notifies a read once. The read must call [`Self::forget_history_read`] when it completes.
    pub(crate) fn wake_history_read(&mut self, read: u64, wake_on: WakeOn, notify: Notify) {
        if let Some(machine) = self.machine.data() {
            self.history.wakeups.insert(read, wake_on, notify, machine);
        }
    }

    pub(crate) fn forget_history_read(&mut self, read: u64) {
        self.history.wakeups.remove(read);
    }

    /// Completes like a linearizable read: this replica leads, and has applied every acknowledged write.
    pub(crate) fn confirm_leadership(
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

    /// Proposes a command of a data shard. Every such proposal must come through here, so that promises are kept.
    #[inline]
    pub(super) fn propose_command(
        &mut self,
        now: Instant,
        command: Payload,
    ) -> Result<(Term, Index), ProposeError> {
        match self.history.promises.unlogged() {
            None => self.raft.propose(raft_time(now), command),
            Some(promised) => self.propose_above(now, promised, command),
        }
    }

    /// Wakes every read that waits.
    pub(super) fn wake_all_history_reads(&mut self) {
        self.history.wakeups = Wakeups::default();
    }

    /// Called after entries were applied.
    #[inline]
    pub(super) fn wake_history_reads(&mut self) {
        if !self.history.wakeups.is_empty()
            && let Some(machine) = self.machine.data()
        {
            self.history.wakeups.on_applied(machine);
        }
    }

    #[inline(never)]
    fn propose_above(
        &mut self,
        now: Instant,
        promised: u64,
        command: Payload,
    ) -> Result<(Term, Index), ProposeError> {
        let log_time_ms = log_time_of(&command.0);
        if version_at(log_time_ms) <= promised {
            self.raft.propose(raft_time(now), step_payload(log_time_ms, HistoryStep::Advance(promised)))?;
        }
        let at = self.raft.propose(raft_time(now), command)?;
        self.history.promises.logged();
        Ok(at)
    }

    fn propose_unanswered(&mut self, stamp: Stamp, step: HistoryStep) -> Result<Index, Failure> {
        if stamp.feature < Feature::Watch.version() {
            return Err(Failure::needs_upgrade("watches"));
        }
        let log_time_ms = self.log_time.next(stamp.now, self.machine.log_time_ms(), stamp.clock_ms);
        let proposed = self.propose_command(stamp.now, step_payload(log_time_ms, step));
        let (_, index) = proposed.map_err(|error| self.propose_failure(error))?;
        self.log_time.proposed(stamp.now, log_time_ms);
        Ok(index)
    }

    fn log_state(&self, ceiling: u64) -> LogState {
        let (applied, last) = (self.applied, self.raft.last_index());
        let next =
            (applied < last).then(|| self.raft.entries(applied.next(), applied.next()).next()).flatten();
        let command = next.filter(|entry| entry.kind == EntryKind::Command);
        let pending_ms = command.map_or(0, |entry| log_time_of(&entry.payload.0));
        LogState { applied, last, version: self.machine.version(), ceiling, pending_ms }
    }
}

fn step_payload(log_time_ms: u64, step: HistoryStep) -> Payload {
    let command = WriteCommand::of_step(log_time_ms, RequestId::default(), Vec::new(), Step::History(step));
    Payload(
        command
            .expect("the caller has checked the ranges and versions")
            .at_feature(Feature::Watch.version())
            .encode(),
    )
}
