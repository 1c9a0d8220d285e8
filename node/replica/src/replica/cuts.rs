//! The leader's part in the cuts of snapshots. `krita_node::snapshots` drives it, on the replica's core, and has the
//! protocol and its correctness argument.
//!
//! A cut divides the shard's log at a **marker**: an entry that advances the version clock to the cut's version. The
//! leader pins a view when it applies the marker, and **holds** the entries after it: it replicates them, but applies
//! none until the coordinator has learned that every shard has its marker. The view is complete once the transactions
//! that were prepared at the marker have finished.
//!
//! All of this is in memory, and ends with the leader's term. A cut that is lost fails its attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::{Slot, SlotContent, Space};
use krita_node_api::request::ClientRequest;
use krita_node_base::failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::{Decision, KeyRange, Step, TransactionId};
use krita_node_machine::command::{Operation, WriteCommand};
use krita_node_machine::escrow::{LANES, Sum};
use krita_node_machine::expiry::has_expired;
use krita_node_machine::spaces::INDEXES;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_raft::Index;
use krita_runtime::Instant;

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
    /// In the order of their markers.
    cuts: Vec<Cut>,
    /// The marker of the first cut that holds entries; the highest index if there is none.
    held_after: Index,
    /// The version of the last marker that was proposed.
    last_version: u64,
}

struct Cut {
    plan: Rc<CutPlan>,
    part: HashRange,
    marker: Index,
    /// `None` until the marker is applied.
    pinned: Option<Result<PinnedCut, Failure>>,
    /// `None` while the cut holds entries.
    waiter: Option<oneshot::Sender<Result<PinnedCut, Failure>>>,
}

/// A cut whose marker is applied.
pub struct PinnedCut {
    view: ShardView,
    /// The log time of the marker, at which the view evaluates expiry.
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

    /// Proposes the marker of a cut, and holds all later entries until [`Cuts::release`] or [`Cuts::cancel`]. The
    /// caller must mark the replica dirty after each of the three calls.
    pub fn begin_cut(
        &mut self,
        stamp: Stamp,
        plan: Rc<CutPlan>,
        part: HashRange,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.cut_clock(stamp, part)?;
        self.role.as_ref().map_or(Ok(()), |role| role.cuts.check_capacity(&plan))?;
        let step = Step::History(HistoryStep::Advance(plan.version));
        let mut outcome =
            self.proposer().propose_step(stamp, ClientRequest::default(), Vec::new(), step, deadline);
        if let Ok(Some(Err(failure))) = outcome.try_recv() {
            return Err(failure);
        }
        let marker = self.group.raft().last_index();
        self.reads.set_floor(Index(marker.0 - 1));
        let cuts = &mut self.role.as_mut().expect("the replica has just been found to lead").cuts;
        cuts.last_version = plan.version;
        cuts.cuts.push(Cut { plan, part, marker, pinned: None, waiter: None });
        cuts.update();
        Ok(())
    }
}

impl Cuts {
    pub(super) fn new() -> Self {
        Self { cuts: Vec::new(), held_after: Index(u64::MAX), last_version: 0 }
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

    /// Called when the state machine and the store have applied a command with a step. `version_before` is the shard's
    /// version before that command.
    #[inline]
    pub(super) fn on_step(
        &mut self,
        state: &ShardState,
        index: Index,
        command: &WriteCommand,
        sums: &[Sum],
        version_before: u64,
    ) {
        if !self.cuts.is_empty() {
            self.advance(state, index, command, sums, version_before);
        }
    }

    #[inline(never)]
    fn advance(
        &mut self,
        state: &ShardState,
        index: Index,
        command: &WriteCommand,
        sums: &[Sum],
        version_before: u64,
    ) {
        let machine = state.machine.data().expect("only a data shard applies steps");
        for cut in &mut self.cuts {
            if cut.marker == index {
                cut.pinned = Some(PinnedCut::new(state, machine, &cut.plan, cut.part, version_before));
            } else if let Some(Ok(pinned)) = &mut cut.pinned
                && let Err(failure) = pinned.observe(state, machine, command, sums)
            {
                cut.pinned = Some(Err(failure));
            }
        }
        self.update();
    }

    fn check_capacity(&self, plan: &CutPlan) -> Result<(), Failure> {
        // The marker of another snapshot has already advanced the clock to this cut's version.
        if plan.version <= self.last_version {
            return Err(Failure::conflict("a concurrent snapshot has overtaken this one"));
        }
        match self.cuts.len() >= CUTS_MAX {
            true => Err(Failure::shed("too many snapshots are being taken at once")),
            false => Ok(()),
        }
    }

    /// Delivers the cuts that are released and complete, and finds the first one that still holds entries.
    fn update(&mut self) {
        for cut in self.cuts.extract_if(.., |cut| !cut.is_holding() && cut.is_complete()) {
            if let (Some(waiter), Some(pinned)) = (cut.waiter, cut.pinned) {
                // The waiting task may have timed out.
                drop(waiter.send(pinned));
            }
        }
        self.held_after =
            self.cuts.iter().find(|cut| cut.is_holding()).map_or(Index(u64::MAX), |cut| cut.marker);
    }
}

impl Cut {
    fn is_holding(&self) -> bool {
        self.waiter.is_none()
    }

    fn is_complete(&self) -> bool {
        match &self.pinned {
            None => false,
            Some(Ok(pinned)) => pinned.undecided.is_empty(),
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

    /// Pins the state just after the marker.
    fn new(
        state: &ShardState,
        machine: &Machine,
        plan: &CutPlan,
        part: HashRange,
        version_before: u64,
    ) -> Result<Self, Failure> {
        if version_before > plan.version {
            return Err(Failure::unavailable("the shard had passed the snapshot's version"));
        }
        let time = state.time_of_range(Basis::Applied, &plan.keys);
        let mut view = state.source.pinned(time).map_err(|error| index_failure(&error))?;
        if !view.owns(part) {
            return Err(Failure::range_moved(part));
        }
        (view.version, view.range) = (plan.version, plan.keys.clone());
        let log_time_ms = machine.log_time_ms();
        let requested_ms = log_time_ms.saturating_sub(plan.age_ms);
        let (mut undecided, mut locked_earlier) = (BTreeMap::new(), Vec::new());
        for (transaction, prepare) in machine.transactions().prepared_commands() {
            let is_relevant = |operation: &&Operation| {
                operation.action.is_exclusive() && plan.keys.contains(&operation.key)
            };
            let keys: BTreeSet<Bytes> =
                prepare.operations().iter().filter(is_relevant).map(|write| write.key.clone()).collect_tree();
            if plan.members.as_ref().is_some_and(|members| !members.contains(&transaction.coordinator)) {
                // The coordinator has no marker, so the commit version does not show whether it decided before the cut.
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

    /// Called for each step after the marker. Adds a transaction that commits at or below the cut's version.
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

    /// Copies the result of a write that the store has just applied. The key has been locked since the marker, so no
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
