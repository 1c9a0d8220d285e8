//! The leader's part of a shard's change history: it resolves versions, proposes the entries that maintain the history,
//! and wakes waiting reads. `krita_node_features::changes::history` drives it, on the replica's core.

use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_machine::command::{RequestId, WriteCommand, log_time_of};
use krita_node_machine::history::History;
use krita_node_machine::versions::version_at;
use krita_node_request::raft_wire::Payload;
use krita_node_time::clock::LogTime;
use krita_proto::ring::HashRange;
use krita_raft::{EntryKind, Index, ProposeError, Raft, Term};
use krita_runtime::{Instant, Notify};

use crate::replica::group::Group;
use crate::replica::owned::Owned;
use crate::replica::proposals::Stamp;
use crate::replica::raft_time;
use crate::replica::shard_machine::ShardMachine;

mod promises;
mod wakeups;

use krita_proto::placement::PlacedRange;
pub use promises::Resolved;
use promises::{LogState, Promises};
pub use wakeups::WakeOn;
use wakeups::Wakeups;

/// The history of a shard whose replica leads, and has applied everything that earlier leaders committed.
pub struct LedHistory<'a> {
    pub(super) leader: &'a mut HistoryLeader,
    pub(super) group: &'a mut Group,
    pub(super) machine: &'a Machine,
    pub(super) applied: Index,
    /// The version of the last complete cut. It counts as reached, so that a watch can start after a snapshot.
    pub(super) cut_version: u64,
    pub(super) owned: &'a Owned,
    pub(super) log_time: &'a mut LogTime,
    pub(super) clock: krita_node_time::clock::Clock,
}

/// What a leader keeps in memory for the readers of its history. It lasts for one term.
#[derive(Default)]
pub(super) struct HistoryLeader {
    promises: Promises,
    wakeups: Wakeups,
    /// The last entry that [`LedHistory::propose`] appended.
    proposed: Index,
    /// The highest argument of [`Self::commit_above`], so that writes with the same floor share one entry.
    floor: u64,
}

impl<'a> LedHistory<'a> {
    /// The replicated state of the history.
    pub fn replicated(&self) -> &'a History {
        self.machine.history()
    }

    /// The log time that a command with this stamp would get.
    pub fn log_time_ms(&self, stamp: Stamp) -> u64 {
        let mut log_time = *self.log_time;
        log_time.next(stamp.now, self.machine.log_time_ms(), self.clock.for_log_ms(stamp.clock_ms))
    }

    /// The hash range by which a read of `part` must filter the records. A shard keeps the records of ranges that it
    /// has given away, so only a plain shard needs no filter.
    ///
    /// # Errors
    /// RANGE_MOVED unless the shard owns all of the part.
    pub fn filter(&self, part: HashRange) -> Result<Option<PlacedRange>, Failure> {
        let owned = self.owned.current();
        if !owned.owns(part) {
            return Err(Failure::range_moved(part));
        }
        Ok(if self.machine.ownership().is_plain() {
            owned.filter(part)
        } else {
            Some(owned.placement().keys_in(part))
        })
    }

    /// Promises that later writes get versions above `target`, as far as the ceiling allows, and reserves a higher
    /// ceiling if necessary. Returns how far the history of the ranges is complete. The target advances the shard's
    /// clock, so it must not be in the future.
    pub fn resolve<'ranges>(
        &mut self,
        stamp: Stamp,
        target: u64,
        ranges: impl Iterator<Item = &'ranges KeyRange> + Clone,
    ) -> Result<Resolved, Failure> {
        let (now_ms, log) = (self.log_time_ms(stamp), self.log_state());
        let higher_ceiling = self.leader.promises.ceiling_to_reserve(target, now_ms, log);
        // The next command's log time already implies a promise for all earlier times, so promising them costs no
        // entry.
        self.leader.promises.promise(target.max(version_at(now_ms).saturating_sub(1)), log);
        if let Some(ceiling) = higher_ceiling {
            self.append(stamp, HistoryStep::Reserve(ceiling))?;
            self.leader.promises.reserved(ceiling);
        }
        Ok(self.leader.promises.resolve(log, self.machine.transactions(), ranges))
    }

    /// Gives this term's later proposals versions above `version`. Later terms do the same once the applied ceiling has
    /// reached it, so this reserves a higher ceiling if necessary.
    pub(super) fn promise_cut(&mut self, stamp: Stamp, version: u64) -> Result<(), Failure> {
        self.leader.commit_above(version);
        let (now_ms, history) = (self.log_time_ms(stamp), self.replicated());
        let promises = &self.leader.promises;
        if let Some(ceiling) =
            promises.next_ceiling(version, now_ms, history.ceiling(), history.is_archived())
        {
            self.append(stamp, HistoryStep::Reserve(ceiling))?;
            self.leader.promises.reserved(ceiling);
        }
        Ok(())
    }

    /// Proposes a step without a waiter. The caller later sees its effect in [`Self::replicated`].
    pub fn propose(&mut self, stamp: Stamp, step: HistoryStep) -> Result<(), Failure> {
        self.leader.proposed = self.append(stamp, step)?;
        Ok(())
    }

    /// Whether an entry from [`Self::propose`] is not applied yet.
    pub fn has_pending_step(&self) -> bool {
        self.leader.proposed > self.applied
    }

    /// Registers a read to be notified once. When the read completes, it must call
    /// [`forget_history_read`](crate::replica::leader::LeaderRole::forget_history_read).
    pub fn wake_read(&mut self, read: u64, wake_on: WakeOn, notify: Notify) {
        self.leader.wakeups.insert(read, wake_on, notify, self.machine);
    }

    fn append(&mut self, stamp: Stamp, step: HistoryStep) -> Result<Index, Failure> {
        let log_time_ms =
            self.log_time.next(stamp.now, self.machine.log_time_ms(), self.clock.for_log_ms(stamp.clock_ms));
        let proposed = self.leader.propose(self.group.raft_mut(), stamp.now, step_payload(log_time_ms, step));
        let (_, index) = proposed.map_err(|error| self.group.propose_failure(error))?;
        self.log_time.proposed(stamp.now, log_time_ms);
        Ok(index)
    }

    fn log_state(&self) -> LogState {
        let (raft, applied) = (self.group.raft(), self.applied);
        let last = raft.last_index();
        let next = (applied < last).then(|| raft.entries(applied.next(), applied.next()).next()).flatten();
        let command = next.filter(|entry| entry.kind == EntryKind::Command);
        let pending_ms = command.map_or(0, |entry| log_time_of(&entry.payload.0));
        LogState {
            applied,
            last,
            version: self.machine.version().max(self.cut_version),
            ceiling: self.replicated().ceiling(),
            is_archived: self.replicated().is_archived(),
            pending_ms,
        }
    }
}

impl HistoryLeader {
    /// Proposes a command of a data shard. The leader must propose every entry through this method, which ensures
    /// that the command gets a version above all promises.
    #[inline]
    pub(super) fn propose(
        &mut self,
        raft: &mut Raft<Payload>,
        now: Instant,
        command: Payload,
    ) -> Result<(Term, Index), ProposeError> {
        match self.promises.unlogged() {
            None => raft.propose(raft_time(now), command),
            Some(promised) => self.propose_above(raft, now, promised, command),
        }
    }

    /// Whether a command with this log time gets a version above all promises without [`Self::propose`].
    pub(super) fn is_above_promises(&self, log_time_ms: u64) -> bool {
        self.promises.unlogged().is_none_or(|promised| version_at(log_time_ms) > promised)
    }

    /// Proposes a ceiling above the versions of the near future, unless the current one suffices.
    pub(super) fn raise_ceiling(
        &mut self,
        raft: &mut Raft<Payload>,
        now: Instant,
        log_time_ms: u64,
        machine: &Machine,
    ) {
        let history = machine.history();
        let target = machine.version();
        if let Some(ceiling) =
            self.promises.next_ceiling(target, log_time_ms, history.ceiling(), history.is_archived())
            && self.propose(raft, now, step_payload(log_time_ms, HistoryStep::Reserve(ceiling))).is_ok()
        {
            self.promises.reserved(ceiling);
        }
    }

    pub(super) fn commit_above(&mut self, version: u64) {
        if version > self.floor {
            self.floor = version;
            self.promises.raise_unlogged(version);
        }
    }

    /// Called after entries were applied.
    #[inline]
    pub(super) fn on_applied(&mut self, machine: &ShardMachine) {
        if !self.wakeups.is_empty()
            && let Some(machine) = machine.data()
        {
            self.wakeups.on_applied(machine);
        }
    }

    pub(super) fn wake_all_reads(&mut self) {
        // Dropping the registrations wakes the waiting reads.
        self.wakeups = Wakeups::default();
    }

    pub(super) fn forget_read(&mut self, read: u64) {
        self.wakeups.remove(read);
    }

    #[inline(never)]
    fn propose_above(
        &mut self,
        raft: &mut Raft<Payload>,
        now: Instant,
        promised: u64,
        command: Payload,
    ) -> Result<(Term, Index), ProposeError> {
        let log_time_ms = log_time_of(&command.0);
        if version_at(log_time_ms) <= promised {
            raft.propose(raft_time(now), step_payload(log_time_ms, HistoryStep::Advance(promised)))?;
        }
        let at = raft.propose(raft_time(now), command)?;
        self.promises.logged();
        Ok(at)
    }
}

fn step_payload(log_time_ms: u64, step: HistoryStep) -> Payload {
    let command = WriteCommand::of_step(log_time_ms, RequestId::default(), Vec::new(), Step::History(step));
    Payload(command.expect("the caller has checked the ranges and versions").clocked().encode())
}
