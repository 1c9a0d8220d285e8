//! The leader's part in the cuts of snapshots. `krita_node_features::snapshots` drives it, on the replica's core, and
//! has the protocol and its correctness argument.
//!
//! A cut divides the shard's log at a **position**: the entries up to it have versions up to the cut's, and the leader
//! promises greater ones to all later entries. The leader pins a view when it has applied the position, and **holds**
//! the entries after it: it replicates them, but applies none until the coordinator has learned that every shard has a
//! position. The view is complete once the transactions that were prepared at the position have finished, and the
//! history's ceiling binds later leaders to the promise.
//!
//! All of this is in memory, and ends with the leader's term. A cut that is lost fails its attempt.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::{Slot, SlotContent, Space};
use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::step::{Decision, KeyRange, Step, TransactionId};
use krita_node_machine::command::{Operation, Sweep, WriteCommand};
use krita_node_machine::escrow::{LANES, Sum};
use krita_node_machine::expiry::{Queue, has_expired};
use krita_node_machine::spaces::INDEXES;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_raft::Index;

use crate::replica::Replica;
use crate::replica::expiry::Basis;
use crate::replica::proposals::Stamp;
use crate::replica::reads::index_failure;
use crate::replica::source::ShardView;
use crate::replica::state::ShardState;

/// The most cuts in progress on one shard.
const CUTS_MAX: usize = 256;

/// What all shards of one attempt have in common.
#[derive(Debug)]
pub struct CutPlan {
    pub id: u64,
    /// The snapshot has exactly the writes up to this version.
    pub version: u64,
    pub keys: KeyRange,
    /// The shards that take part; `None` if they own the whole ring.
    pub members: Option<BTreeSet<ShardNumber>>,
    /// How long ago the snapshot was requested.
    pub age_ms: u64,
}

/// A decision in escrow skips versions to reach its lane. [`CutClock`] allows for this many, so that a long backlog
/// does not move a cut far ahead of log time.
const SKIPPING_ENTRIES_MAX: u64 = 256;

/// A shard's clocks, from which the coordinator chooses the version of a cut.
#[derive(Clone, Copy, Debug)]
pub struct CutClock {
    /// An estimate of the version of the last proposed entry. It ignores that entry's log time.
    pub version: u64,
    /// The log time that the next entry would get.
    pub log_time_ms: u64,
}

/// Yields the view of a cut once it is complete. The sender is dropped if the cut is lost.
pub type PendingCut = oneshot::Receiver<Result<PinnedCut, Failure>>;

/// The cuts in progress on one leader.
pub struct Cuts {
    cuts: Vec<Cut>,
    /// The positions that an overtaken cut may still join, also those of cuts that have ended. Both their indexes and
    /// their versions ascend. Each cut removes those that have been passed, so the unapplied entries bound them.
    positions: VecDeque<Position>,
    /// The first position of a cut that holds entries; the highest index if there is none.
    held_after: Index,
    /// The highest version of any cut in this term.
    last_version: u64,
    /// The highest version of a complete cut. Every command that is applied from now on gets a greater one.
    completed_version: u64,
    /// The applied ceiling of the history, while there are cuts.
    ceiling: u64,
}

/// A place in the log after which every command gets a version above `version`.
#[derive(Clone, Copy)]
struct Position {
    index: Index,
    version: u64,
    /// The log time of the no-op at `index`, if a deadline was due.
    no_op_ms: Option<u64>,
}

struct Cut {
    plan: Rc<CutPlan>,
    part: HashRange,
    position: Index,
    /// The log time at which the snapshot was requested.
    requested_ms: u64,
    /// `None` until the position is applied.
    pinned: Option<Result<PinnedCut, Failure>>,
    /// `None` while the cut holds entries.
    waiter: Option<oneshot::Sender<Result<PinnedCut, Failure>>>,
}

/// A cut whose position is applied.
pub struct PinnedCut {
    view: ShardView,
    /// The log time of the position, at which the view evaluates expiry.
    log_time_ms: u64,
    /// The log time at which the snapshot was requested.
    requested_ms: u64,
    /// The prepared transactions that may commit at or below the cut's version, each with the keys that it writes in
    /// the snapshot's range.
    undecided: BTreeMap<TransactionId, BTreeSet<Bytes>>,
    /// The keys that those transactions had locked before `requested_ms`, if the shard has deadlines.
    locked_earlier: Vec<Bytes>,
}

impl Replica {
    /// The shard's clocks, if this replica leads and owns `part`.
    pub fn cut_clock(&self, stamp: Stamp, part: HashRange) -> Result<CutClock, Failure> {
        let (machine, role) =
            self.led_machine().zip(self.role.as_ref()).ok_or_else(|| self.group.not_leader())?;
        if !self.state.source.owned.current().owns(part) {
            return Err(Failure::range_moved(part));
        }
        let entries = self.group.raft().last_index().0.saturating_sub(self.state.applied.0);
        let unapplied = entries + self.proposals.joined();
        let skipped = unapplied.min(SKIPPING_ENTRIES_MAX) * (LANES - 1);
        Ok(CutClock {
            version: machine.version().max(role.cuts.last_version) + unapplied + skipped,
            log_time_ms: self.state.log_time_at(stamp.now, stamp.clock_ms),
        })
    }

    /// Chooses the position of a cut, and holds all later entries until [`Cuts::release`] or [`Cuts::cancel`]. The
    /// caller must mark the replica dirty after each of the three calls.
    pub fn begin_cut(&mut self, stamp: Stamp, plan: Rc<CutPlan>, part: HashRange) -> Result<(), Failure> {
        let now_ms = self.cut_clock(stamp, part)?.log_time_ms;
        let requested_ms = now_ms.saturating_sub(plan.age_ms);
        let machine = self.led_machine().ok_or_else(|| self.group.not_leader())?;
        let (has_passed, ceiling) = (machine.version() > plan.version, machine.history().ceiling());
        // The view must not show a key that was due before the request, although the log of an idle shard stands still.
        let is_due = machine.log_time_ms() < requested_ms
            && (self.due_since_ms(Queue::Ttls, stamp.now).is_some() || has_prepared_expiry(machine));

        let applied = self.state.applied;
        let cuts = &mut self.role.as_mut().expect("the replica has just been found to lead").cuts;
        if cuts.cuts.len() >= CUTS_MAX {
            return Err(Failure::shed("too many snapshots are being taken at once"));
        }
        cuts.positions.retain(|position| position.index >= applied);
        let position = if plan.version <= cuts.last_version {
            // The entries after another cut's position are above this version too, so the log's end may be too late.
            let earliest = cuts.positions.iter().find(|position| position.version >= plan.version);
            let joined = earliest.filter(|it| !has_passed && (!is_due || it.no_op_ms >= Some(requested_ms)));
            joined.ok_or_else(|| Failure::conflict("a concurrent snapshot has overtaken this one"))?.index
        } else {
            self.divide_log(stamp, plan.version, is_due.then_some(now_ms))?
        };

        let cuts = &mut self.role.as_mut().expect("the replica has just been found to lead").cuts;
        cuts.ceiling = ceiling;
        cuts.cuts.push(Cut { plan, part, position, requested_ms, pinned: None, waiter: None });
        cuts.pin_due(&self.state);
        cuts.update();
        Ok(())
    }

    /// Makes the end of the log a position for `version`, and returns its index. With `no_op_ms`, which is the stamp's
    /// log time, a no-op first advances the log to that time.
    fn divide_log(&mut self, stamp: Stamp, version: u64, no_op_ms: Option<u64>) -> Result<Index, Failure> {
        if no_op_ms.is_some()
            && let Ok(Some(Err(failure))) = self.propose_sweep(stamp, Sweep::default()).try_recv()
        {
            return Err(failure);
        }
        // A later step must not join an entry before the position. Whatever keeps the promise comes after it.
        self.open_entry = None;
        let index = self.group.raft().last_index();
        self.led_history()?.promise_cut(stamp, version)?;
        self.reads.set_floor(index);

        let cuts = &mut self.role.as_mut().expect("the replica has just been found to lead").cuts;
        cuts.last_version = version;
        let same = cuts.positions.pop_back_if(|position| position.index == index);
        let no_op_ms = same.map_or(no_op_ms, |position| position.no_op_ms);
        cuts.positions.push_back(Position { index, version, no_op_ms });
        Ok(index)
    }
}

/// Whether a prepared transaction may give a key a deadline, which the queue of deadlines does not have yet.
fn has_prepared_expiry(machine: &Machine) -> bool {
    let mut prepares = machine.transactions().prepared_commands();
    prepares.any(|(_, prepare)| prepare.operations().iter().any(|operation| operation.action.has_expiry()))
}

impl Cuts {
    pub(super) fn new() -> Self {
        let (cuts, positions) = Default::default();
        Self {
            cuts,
            positions,
            held_after: Index(u64::MAX),
            last_version: 0,
            completed_version: 0,
            ceiling: 0,
        }
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.cuts.is_empty()
    }

    /// The last entry that may be applied.
    #[inline]
    pub(super) fn held_after(&self) -> Index {
        self.held_after
    }

    pub(super) fn completed_version(&self) -> u64 {
        self.completed_version
    }

    /// Ends the hold of a cut. Returns `None` unless the cut has held entries since it began.
    pub fn release(&mut self, id: u64) -> Option<PendingCut> {
        let cut = self.cuts.iter_mut().find(|cut| cut.plan.id == id && cut.is_holding())?;
        let (sender, pinned) = oneshot::channel();
        cut.waiter = Some(sender);
        self.update();
        Some(pinned)
    }

    /// Discards a cut, if it exists.
    pub fn cancel(&mut self, id: u64) {
        self.cuts.retain(|cut| cut.plan.id != id);
        self.update();
    }

    pub fn is_holding(&self, id: u64) -> bool {
        self.cuts.iter().any(|cut| cut.plan.id == id && cut.is_holding())
    }

    /// Called when the state machine and the store have applied a command with a step.
    #[inline]
    pub(super) fn on_step(&mut self, state: &ShardState, command: &WriteCommand, sums: &[Sum]) {
        if !self.cuts.is_empty() {
            self.observe(state, command, sums);
        }
    }

    /// Called when a whole entry of any kind is applied.
    #[inline]
    pub(super) fn on_entry(&mut self, state: &ShardState) {
        if !self.cuts.is_empty() {
            self.pin_due(state);
            self.update();
        }
    }

    #[inline(never)]
    fn observe(&mut self, state: &ShardState, command: &WriteCommand, sums: &[Sum]) {
        let machine = state.machine.data().expect("only a data shard applies steps");
        self.ceiling = machine.history().ceiling();
        for cut in &mut self.cuts {
            if let Some(Ok(pinned)) = &mut cut.pinned
                && let Err(failure) = pinned.observe(state, machine, command, sums)
            {
                cut.pinned = Some(Err(failure));
            }
        }
    }

    /// Pins the views of the cuts whose position is the last applied entry.
    #[inline(never)]
    fn pin_due(&mut self, state: &ShardState) {
        let machine = state.machine.data().expect("only a data shard has cuts");
        for cut in self.cuts.iter_mut().filter(|cut| cut.pinned.is_none() && cut.position == state.applied) {
            cut.pinned = Some(PinnedCut::new(state, machine, &cut.plan, cut.part, cut.requested_ms));
        }
    }

    /// Delivers the cuts that are released and complete, and finds the first position that still holds entries.
    fn update(&mut self) {
        let ceiling = self.ceiling;
        for cut in self.cuts.extract_if(.., |cut| !cut.is_holding() && cut.is_complete(ceiling)) {
            if let (Some(waiter), Some(pinned)) = (cut.waiter, cut.pinned) {
                if pinned.is_ok() {
                    self.completed_version = self.completed_version.max(cut.plan.version);
                }
                // The waiting task may have timed out.
                drop(waiter.send(pinned));
            }
        }
        let holds = self.cuts.iter().filter(|cut| cut.is_holding());
        self.held_after = holds.map(|cut| cut.position).min().unwrap_or(Index(u64::MAX));
    }
}

impl Cut {
    fn is_holding(&self) -> bool {
        self.waiter.is_none()
    }

    fn is_complete(&self, ceiling: u64) -> bool {
        match &self.pinned {
            None => false,
            Some(Ok(pinned)) => pinned.undecided.is_empty() && ceiling >= self.plan.version,
            Some(Err(_)) => true,
        }
    }
}

impl PinnedCut {
    /// Returns the complete view.
    ///
    /// # Errors
    /// The view shows a key that was due before the snapshot was requested, because of the lock of a transaction that
    /// is not in the snapshot. That transaction has ended, so the next attempt does not show the key.
    pub async fn into_view(self) -> Result<ShardView, Failure> {
        let Self { view, requested_ms, locked_earlier, .. } = self;
        let slots = view.keys.get_many(&locked_earlier).await.map_err(|error| index_failure(&error))?;
        let has_overdue_key = locked_earlier.iter().zip(slots).any(|(key, slot)| {
            slot.is_some_and(|slot| {
                has_expired(slot.deadline, requested_ms) && view.time.is_live(key, slot.deadline) == Ok(true)
            })
        });
        match has_overdue_key {
            true => Err(Failure::conflict("a transaction has delayed the expiry of a key")),
            false => Ok(view),
        }
    }

    /// Pins the applied state, which is that of the cut's position.
    fn new(
        state: &ShardState,
        machine: &Machine,
        plan: &CutPlan,
        part: HashRange,
        requested_ms: u64,
    ) -> Result<Self, Failure> {
        if machine.version() > plan.version {
            return Err(Failure::unavailable("the shard had passed the snapshot's version"));
        }
        let time = state.time_of_range(Basis::Applied, &plan.keys);
        let mut view = state.source.pinned(time).map_err(|error| index_failure(&error))?;
        if !view.owns(part) {
            return Err(Failure::range_moved(part));
        }
        (view.version, view.range) = (plan.version, plan.keys.clone());
        let log_time_ms = machine.log_time_ms();
        let (mut undecided, mut locked_earlier) = (BTreeMap::new(), Vec::new());
        for (transaction, prepare) in machine.transactions().prepared_commands() {
            let is_relevant = |operation: &&Operation| {
                operation.action.is_exclusive() && plan.keys.contains(&operation.key)
            };
            let keys: BTreeSet<Bytes> =
                prepare.operations().iter().filter(is_relevant).map(|write| write.key.clone()).collect_tree();
            if plan.members.as_ref().is_some_and(|members| !members.contains(&transaction.coordinator)) {
                // The coordinator has no position, so the version does not show whether it decided before the cut.
                view.in_doubt.extend(keys);
            } else if !keys.is_empty() {
                if (1..requested_ms).contains(&prepare.log_time_ms()) {
                    locked_earlier.extend(keys.iter().cloned());
                }
                undecided.insert(transaction, keys);
            }
        }
        Ok(Self { view, log_time_ms, requested_ms, undecided, locked_earlier })
    }

    /// Called for each step after the position. Adds a transaction that commits at or below the cut's version.
    fn observe(
        &mut self,
        state: &ShardState,
        machine: &Machine,
        command: &WriteCommand,
        sums: &[Sum],
    ) -> Result<(), Failure> {
        // Escrow holds a sum only for a transaction that was prepared below its version, which is in `undecided`.
        for sum in sums {
            if sum.version <= self.view.version && self.view.range.contains(&sum.key) {
                self.add_sum(sum);
            }
        }
        if let Some(Step::Finish { transaction, decision: Decision::Commit { version } }) = command.step()
            && *version <= self.view.version
            && let Some(keys) = self.undecided.remove(transaction)
        {
            if *version == 0 {
                return Err(Failure::unavailable("a transaction has no commit version"));
            }
            for write in command.operations() {
                // Use the key of the prepare, which pins no log entry in memory.
                if let Some(key) = keys.get(&write.key) {
                    self.add_write(state, machine, key, write)?;
                }
            }
        }
        // Any other end of a transaction is an abort, or a commit above the cut's version.
        if let Some(Step::Finish { transaction, .. } | Step::Decide { transaction, .. }) = command.step()
            && !machine.transactions().is_prepared(transaction)
        {
            self.undecided.remove(transaction);
        }
        Ok(())
    }

    /// Adds a sum from escrow. The store may already have a later one. A counter has no index entries.
    fn add_sum(&mut self, sum: &Sum) {
        let slot = Slot {
            version: krita_engine::Index(sum.version),
            checksum: sum.checksum(),
            content: SlotContent::Inline(sum.value[..].into()),
            deadline: sum.deadline,
        };
        self.view.keys.overlay(
            Space::DATA,
            &sum.key,
            (!has_expired(sum.deadline, self.log_time_ms)).then_some(slot),
        );
    }

    /// Copies the result of a write that the store has just applied. The key has been locked since the position, so no
    /// other write has changed it.
    fn add_write(
        &mut self,
        state: &ShardState,
        machine: &Machine,
        key: &Bytes,
        write: &Operation,
    ) -> Result<(), Failure> {
        let slot = state.store().slot_now(state.engine_shard(), key);
        // The store also returns no slot if the shard's index is corrupt.
        if slot.is_none() && state.store().pinned(state.engine_shard()).is_err() {
            return Err(Failure::unavailable("the shard's index is corrupt"));
        }
        if let Some(put) = write.action.value() {
            for entry in machine.indexes().shared().entries_of(machine.placement(), key, &put.value) {
                // The entries of the replaced value become stale, which is harmless.
                self.view.keys.overlay(INDEXES, &entry, Some(Slot::empty(&entry)));
            }
        }
        // The transaction's lock delays the expiry of the previous value, but not of its own.
        self.view.keys.overlay(
            Space::DATA,
            key,
            slot.filter(|slot| !has_expired(slot.deadline, self.log_time_ms)),
        );
        Ok(())
    }
}
