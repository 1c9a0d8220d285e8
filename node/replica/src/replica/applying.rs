//! Applies entries that are committed and durable here: in order, through the state machine, into the store.
//!
//! Applying never waits for the disk. It stops before an entry that needs key state from the disk, and resumes
//! once [`super::read_ahead`] has it. Other shards continue meanwhile.

use krita_engine::{BULK_DELETES_MIN, Change};
use krita_node_base::events;
use krita_node_base::failure::Failure;
use krita_node_base::wire::Payload;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{WriteCommand, is_compressed};
use krita_node_machine::{Machine, Outcome};
use krita_node_meta::replicated::decode_entry;
use krita_raft::{Entry, EntryKind, Index, Position, Term};

use crate::replica::Replica;
use crate::replica::damage::{Stall, lost_failure, no_op};
use crate::replica::expiry::LeaseTracker;
use crate::replica::fork::{Verdict, record_replaced};
use crate::replica::proposals::EntryOutcome;
use crate::replica::read_ahead::{Fetched, ReadAhead, Wanted};
use crate::replica::replier::Replier;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::ReadSource;
use crate::replica::state::ShardState;

/// The most entries that are applied before the core's other work gets a turn.
const APPLY_SLICE: usize = 512;

/// The capacity that [`Applier::buffer`] retains between rounds, in entries.
const BUFFER_RETAINED: usize = 16;

/// How a call of [`Replica::apply`] ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Applied {
    /// Nothing more can be applied now.
    All,
    /// A full slice was applied, and more entries follow.
    More,
    /// These entries are no longer in memory. The caller must read them from the log.
    Load { from: Index, through: Index },
    /// The next entry needs this key state. The caller must read it from disk.
    Wait(Wanted),
    /// The next entry waits for the repair task, which the caller must start.
    Held,
}

/// How far a replica may apply its log, and what it has read for the next entries.
pub struct Applier {
    /// The last entry that is committed and durable here. It is never below the applied index.
    apply_through: Index,
    is_paused: bool,
    /// The entries that are being applied; empty between rounds.
    buffer: Vec<Entry<Payload>>,
    read_ahead: ReadAhead,
}

impl Applier {
    pub(super) fn new(applied: Index) -> Self {
        Self {
            apply_through: applied,
            is_paused: false,
            buffer: Vec::new(),
            read_ahead: ReadAhead::default(),
        }
    }

    /// Suspends applying while entries or key state are read from disk.
    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    pub fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Stores the result of an [`Applied::Wait`]. The replica must not have applied anything since.
    pub(crate) fn set_fetched(&mut self, fetched: Fetched) {
        self.read_ahead.set_fetched(fetched);
    }

    /// Records how far Raft allows applying. Returns whether that is further than before.
    #[inline]
    pub(super) fn allow_through(&mut self, index: Index) -> bool {
        assert!(index >= self.apply_through, "what may be applied never shrinks");
        std::mem::replace(&mut self.apply_through, index) < index
    }

    /// Called before a snapshot at `index` replaces a corrupt state, which may have been newer.
    pub(super) fn rewind_to(&mut self, index: Index) {
        self.apply_through = index;
    }

    /// Continues with another state at `index`: a snapshot, a fork or the base of a fork.
    pub(super) fn skip_to(&mut self, index: Index) {
        self.apply_through = self.apply_through.max(index);
        // Discard the read-ahead, because any key state that is being fetched comes from the old state.
        self.read_ahead = ReadAhead::default();
    }
}

impl Replica {
    /// Applies up to one slice of the entries that Raft has in memory.
    pub fn apply(&mut self) -> Applied {
        let committed = self.applier.apply_through;
        let through = self.role.as_ref().map_or(committed, |role| committed.min(role.cuts.held_after()));
        if self.applier.is_paused || !self.lifecycle.may_apply() || self.state.applied >= through {
            return if self.lifecycle.has_only_log { Applied::Held } else { Applied::All };
        }
        if self.damage.holds(self.state.applied.next()) {
            return Applied::Held;
        }
        let slice_end = Index((self.state.applied.0 + APPLY_SLICE as u64).min(through.0));
        let mut entries = std::mem::take(&mut self.applier.buffer);
        entries.extend(self.raft().entries(self.state.applied.next(), slice_end).cloned());
        let wanted = self.apply_entries(&entries);
        entries.clear();
        entries.shrink_to(BUFFER_RETAINED);
        self.applier.buffer = entries;
        if let Some(wanted) = wanted {
            Applied::Wait(wanted)
        } else if self.state.applied == through || self.lifecycle.is_stopped() {
            Applied::All
        } else if self.state.applied == slice_end || self.damage.holds(self.state.applied.next()) {
            Applied::More
        } else {
            Applied::Load { from: self.state.applied.next(), through }
        }
    }

    /// Applies these entries, which follow the last applied one and are committed and durable here. Stops early at one
    /// that needs key state from the disk, and returns what to read.
    pub(crate) fn apply_entries(&mut self, entries: &[Entry<Payload>]) -> Option<Wanted> {
        let mut waits_for = None;
        let applied_before = self.state.applied;
        for (position, entry) in entries.iter().enumerate() {
            assert_eq!(entry.index, self.state.applied.next(), "entries are applied in order, each once");
            assert!(
                entry.index <= self.applier.apply_through,
                "only committed and durable entries are applied"
            );
            if self.damage.holds(entry.index) {
                break;
            }
            match self.apply_entry(entry) {
                Ok(true) => {}
                Ok(false) if self.damage.holds(entry.index) => break,
                Ok(false) => {
                    waits_for =
                        Some(plan_read(&mut self.applier.read_ahead, &self.state, &entries[position..]));
                    break;
                }
                Err(reason) => {
                    tracing::error!(
                        shard = self.shard().0,
                        index = entry.index.0,
                        reason,
                        "stopping the replica: cannot apply a log entry"
                    );
                    self.stop(reason);
                    return None;
                }
            }
            self.state.applied = entry.index;
            self.state.applied_term = entry.term;
            if self.damage.fork.is_none() {
                self.state.hashes.record(entry.index.0, self.state.machine.state_hash());
            }
            self.applier.read_ahead.entry_applied();
        }
        // If no entry was applied, keep the prefetched counter values: they may be for entries that have yet to be
        // loaded from the log.
        if self.state.applied > applied_before {
            if waits_for.is_none() {
                self.applier.read_ahead.release_counters();
            }
            if self.damage.fork.is_none() {
                self.group.raft_mut().applied(self.state.applied);
            }
            self.decisions.forget_through(self.state.applied);
            let mut replier = Replier {
                group: &mut self.group,
                decisions: &self.decisions,
                state: &self.state,
                blocked: &mut self.blocked,
            };
            self.reads.release(self.state.applied, |read| {
                // A deposed leader still serves the reads that it had confirmed.
                if self.role.is_none() {
                    self.state.source.peers.versions().observe_followers();
                }
                replier.serve_read(read);
            });
            if let Some(role) = &mut self.role {
                role.history.on_applied(&self.state.machine);
            }
        }
        waits_for
    }

    /// Notifies all that waits for an entry that a fork has applied without an outcome.
    #[cold]
    fn complete_in_doubt(&mut self, entry: &Entry<Payload>, command: &WriteCommand, changes: &[Change]) {
        // It may have read what has just become unknown.
        self.applier.read_ahead = ReadAhead::default();
        self.blocked.request_retry();
        self.subscriptions.notify_all();
        if let Some(role) = &mut self.role {
            role.observers.on_applied(&self.state.source.runtime, command, changes);
            // A cut cannot include a commit whose writes are unknown.
            role.cuts.cancel_all();
        }
        if let Some(proposal) = self.proposals.take(entry.term, entry.index) {
            proposal.waiter.fail(Failure::unknown_outcome(lost_failure().message));
        }
    }

    /// Returns false, and applies nothing, if key state must be read first or the entry is held.
    fn apply_entry(&mut self, entry: &Entry<Payload>) -> Result<bool, String> {
        let ShardState { machine, source, deadlines, key_count, applied_term, .. } = &mut self.state;
        let (store, shard, read_ahead) = (&source.store, source.shard, &mut self.applier.read_ahead);
        let (index, payload) = (krita_engine::Index(entry.index.0), &entry.payload.0);
        let unknown = |error: &dyn std::fmt::Display| {
            format!("cannot decode log entry {} of shard {}: {error}", entry.index, shard.0)
        };
        let outcome = match (entry.kind, machine) {
            (EntryKind::Command, ShardMachine::Keys(machine)) => {
                let mut command = WriteCommand::decode(payload).map_err(|error| unknown(&error))?;
                if self.damage.skipped == Some(entry.index) {
                    command = no_op(entry.index, &command);
                    // The skip is not durable yet, and another copy of the request may have been applied.
                    if let Some(proposal) = self.proposals.take(entry.term, entry.index) {
                        proposal.waiter.fail(Failure::unknown_outcome(lost_failure().message));
                    }
                }
                let stall = self.damage.stall_at(entry.index).map(|(stall, _)| stall);
                match self
                    .damage
                    .fork
                    .as_mut()
                    .map(|it| it.examine(machine, source, entry.index, &command, stall))
                {
                    None | Some(Verdict::Exact) => {}
                    Some(Verdict::Halted) => return Ok(false),
                    Some(Verdict::InDoubt(changes)) => {
                        self.complete_in_doubt(entry, &command, &changes);
                        return Ok(true);
                    }
                }
                if matches!(command.step(), Some(Step::Adopt(chosen)) if *chosen != self.group.id().0)
                    && entry.index > self.damage.adopted_at
                {
                    self.damage.record_stall(entry.index, Stall::Superseded, source.runtime.now());
                    return Ok(false);
                }
                let (command, emptied) = match command.span().map(|_| read_ahead.expansion().cloned()) {
                    None => (command, None),
                    Some(Some(expansion)) => (expansion.command, expansion.emptied),
                    Some(None) => return Ok(false),
                };
                let Some(mut versions) = read_ahead.state_for(store, shard, &command) else {
                    return Ok(false);
                };
                let history = machine.history();
                if !history.recordings().is_empty()
                    && !read_ahead.add_touched(store, shard, &command, history, &mut versions)
                {
                    return Ok(false);
                }
                if !history.previous_recordings().is_empty()
                    && !read_ahead.add_previous(store, shard, &command, history, &mut versions)
                {
                    return Ok(false);
                }
                if may_unblock(&command, machine) {
                    self.blocked.request_retry();
                }
                let mut applied = machine.apply(entry.index.0, &command, &versions);
                read_ahead.command_applied(&command);
                read_ahead.observe(&applied.changes);
                if self.damage.fork.is_some() {
                    record_replaced(source, &applied.changes);
                }
                if machine.has_deadlines() {
                    let (now, leases) = (|| source.runtime.now(), &source.leases);
                    match command.step() {
                        Some(Step::Transfer(step)) => {
                            deadlines.observe_transfer(
                                &step.action,
                                &applied.changes,
                                machine,
                                leases,
                                now(),
                            );
                        }
                        Some(Step::CheckpointLeases { .. }) => {
                            let position = Position { index: entry.index, term: entry.term };
                            let proposed_by = self.startup.opened_after(position).unwrap_or_else(now);
                            leases.borrow_mut().observe_checkpoint(
                                machine.lease_clock(),
                                entry.term,
                                proposed_by,
                            );
                        }
                        _ => deadlines.observe(&applied.changes, leases, now),
                    }
                }
                if command.transfer().is_some() {
                    key_count.observe(machine.ownership(), store.keys_estimate(shard));
                }
                self.subscriptions.notify(&applied.changes);
                if let Some(role) = &mut self.role {
                    role.queues.observe(&command, &applied);
                    role.observers.on_applied(&source.runtime, &command, &applied.changes);
                    role.usage.observe(source, &applied.changes);
                }
                if let Some(role) = &mut self.role
                    && machine.indexes().last_write() == entry.index.0
                    && !machine.indexes().is_cleaned_by_checkpoints()
                {
                    if entry.term == self.group.raft().term() {
                        role.cleaning.record(source, machine.indexes(), &applied.changes);
                    } else {
                        // An earlier leader may have built an index between its writes, and a cleaning window would not
                        // include those entries.
                        role.cleaning.miss(machine.indexes());
                    }
                }
                if is_compressed(payload) {
                    store_inline(&mut applied.changes);
                }
                let is_bulk_delete = is_bulk_delete(&applied.changes);
                // Clients read from the leader, so only the leader caches values.
                let is_leader = self.role.is_some();
                let changes = applied.changes.into_iter().map(|mut change| {
                    if let Change::Put { should_cache, .. } = &mut change {
                        *should_cache = is_leader;
                    }
                    change
                });
                let mut leading =
                    command.imported_versions().chain(applied.sums.iter().map(|sum| sum.version));
                let mut next_version = || krita_engine::Index(leading.next().unwrap_or(applied.version));
                let changes = changes.map(|change| (next_version(), change));
                match is_bulk_delete {
                    true => store.apply_deletes(shard, index, changes, machine.index_derivation().as_deref()),
                    false => store.apply_versioned(shard, index, changes),
                }
                if let (Some(keys), Outcome::Applied(results)) = (emptied, &applied.outcome) {
                    assert!(results.iter().all(|result| result.existed), "each key of the span is deleted");
                    store.record_emptied(shard, &keys);
                }
                let version_before = source.machine_version.replace(machine.version());
                if command.step().is_some() {
                    if matches!(command.step(), Some(Step::Adopt(_))) {
                        store.reject_earlier_copies(shard);
                    }
                    source.set_ownership(Some(machine.ownership()));
                    if let Some(role) = &mut self.role {
                        role.usage.check_range(source);
                        role.cuts.on_step(&self.state, entry.index, &command, &applied.sums, version_before);
                        if applied.sums.iter().any(|sum| sum.version != applied.version) {
                            tracing::trace!(name: events::HELD_ADDS_RELEASED, "released adds that escrow had held");
                        }
                    }
                }
                Some(EntryOutcome::Write(applied.outcome))
            }
            (EntryKind::Command, ShardMachine::Meta(machine)) => {
                let (command, annotation) = decode_entry(payload).map_err(|error| unknown(&error))?;
                let outcome = machine.apply(entry.index.0, &command, annotation);
                store.apply(shard, index, []);
                Some(EntryOutcome::Meta(outcome))
            }
            (EntryKind::TermStart | EntryKind::Configuration, machine) => {
                match machine {
                    ShardMachine::Meta(machine) => machine.pass(entry.index.0),
                    // The first entry of a term is never a command, so every new term is detected here.
                    ShardMachine::Keys(machine) if entry.term != *applied_term => {
                        start_term(machine, source, *applied_term, entry.term);
                    }
                    ShardMachine::Keys(_) => {}
                }
                store.apply(shard, index, []);
                None
            }
        };
        let proposal = self.proposals.take(entry.term, entry.index);
        // The version of a held marker must not reach clients: their writes would take other shards past the cut.
        if self.role.as_ref().map_or(proposal.is_some(), |role| entry.index < role.cuts.held_after()) {
            self.state.source.peers.versions().observe(self.state.source.machine_version.get());
        } else if self.role.is_none() {
            self.state.source.peers.versions().follow(self.state.source.machine_version.get());
        }
        if let Some(proposal) = proposal {
            self.replier().complete(proposal, &entry.payload, outcome);
        }
        Ok(true)
    }
}

/// Makes puts independent of their entry's payload.
fn store_inline(changes: &mut [Change]) {
    for change in changes {
        if let Change::Put { key, checksum, value, deadline, .. } = change.clone() {
            *change = Change::Computed { key, checksum, value, deadline };
        }
    }
}

#[inline]
fn is_bulk_delete(changes: &[Change]) -> bool {
    let deletes = changes.iter().filter(|change| matches!(change, Change::Delete { .. }));
    changes.len() >= BULK_DELETES_MIN && deletes.count() >= BULK_DELETES_MIN
}

/// Plans the read of the key state that `entries` need. The first of them cannot be applied without it.
fn plan_read(read_ahead: &mut ReadAhead, state: &ShardState, entries: &[Entry<Payload>]) -> Wanted {
    if let Some(machine) = state.machine.data()
        && let Some(wanted) = read_ahead.plan_span(&entries[0].payload.0, machine.ownership())
    {
        return wanted;
    }
    let first = read_ahead.expansion().map_or_else(|| entries[0].payload.0.clone(), |it| it.command.encode());
    let commands = entries[1..].iter().filter(|entry| entry.kind == EntryKind::Command);
    let payloads = std::iter::once(&first).chain(commands.map(|entry| &entry.payload.0));
    let wanted = read_ahead.plan(state.store(), state.engine_shard(), payloads.clone());
    // A bad block that only a later entry needs must not stop this one.
    let payloads = payloads.take(if wanted.is_for_next_entry() { 1 } else { usize::MAX });
    let wanted = match state.history() {
        Some(history) => wanted.with_previous(payloads.clone(), history),
        None => wanted,
    };
    match state.history() {
        Some(history) if !history.recordings().is_empty() => wanted.with_touched(payloads, history),
        Some(_) | None => wanted,
    }
}

/// Whether a command that `machine` is about to apply may let blocked requests continue.
#[inline]
fn may_unblock(command: &WriteCommand, machine: &Machine) -> bool {
    match command.step() {
        // Reads may wait for a sweep, because it advances log time.
        Some(Step::Finish { .. } | Step::Expire(_)) => true,
        // The decision releases the coordinator's own locks, which it has for ranges or for new unique values.
        Some(Step::Decide { transaction, .. }) => machine.transactions().is_prepared(transaction),
        _ => false,
    }
}

/// Applies the first entry of `term` to a data shard.
fn start_term(machine: &mut Machine, source: &ReadSource, previous: Term, term: Term) {
    machine.start_term();
    if term.follows_recovery(previous) {
        machine.start_after_recovery();
        // The forced recovery may have discarded lease renewals.
        machine.forget_lease_ages();
        source.leases.replace(LeaseTracker::new(Some(machine), source.runtime.now()));
    }
    source.machine_version.set(machine.version());
}
