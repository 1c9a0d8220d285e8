//! Applies entries that are committed and durable here: in order, through the state machine, into the store.
//!
//! Applying never waits for the disk. It stops before an entry that needs key state from the disk, and resumes
//! once [`super::read_ahead`] has it. Other shards continue meanwhile.
//!
//! A command of a data shard passes these stages:
//!
//! | Stage | Job |
//! |---|---|
//! | 1. Screen | Replaces a command that the shard has [skipped](crate::repair::ranges), and holds a superseded one |
//! | 2. Gather | Collects the state of the command's keys |
//! | 3. Execute | Runs the state machine, which decides the outcome and the changes |
//! | 4. Observe | Shows the changes to the components that follow them |
//! | 5. Store | Writes the changes to the memtables |
//! | 6. Respond | Completes the proposal, if this replica has made it |
//!
//! The commands of a shared entry pass stage 2 together, and then the later stages one after the other.
//!
//! Only stages 1 and 2 can stop an entry, and a repeat of them is harmless. Nothing waits after them, so no request
//! sees the machine and the store at different entries.

use krita_engine::{BULK_DELETES_MIN, Change};
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Commands, WriteCommand, decode_commands, is_compressed};
use krita_node_machine::{Applied as Executed, EntryCursor, Machine, Outcome};
use krita_node_metadata::replicated::decode_entry;
use krita_node_request::raft_wire::Payload;
use krita_node_telemetry::events;
use krita_raft::{Entry, EntryKind, Index, Position, Term};

use crate::replica::Replica;
use crate::replica::blocked::BlockedRequests;
use crate::replica::damage::{Damage, Stall};
use crate::replica::decisions::Decisions;
use crate::replica::expiry::LeaseTracker;
use crate::replica::group::Group;
use crate::replica::leader::LeaderRole;
use crate::replica::proposals::{EntryOutcome, Proposals};
use crate::replica::read_ahead::{EarlierChanges, Fetched, KeyState, ReadAhead, Wanted};
use crate::replica::replier::Replier;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::ReadSource;
use crate::replica::startup::Startup;
use crate::replica::state::ShardState;
use crate::replica::subscriptions::Subscriptions;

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

    /// Continues with the state of a snapshot at `index`.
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
        let is_blocked = !self.has_memory_to_apply() || self.applier.is_paused || !self.lifecycle.may_apply();
        if is_blocked || self.state.applied >= through {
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
        } else if self.state.applied == through || self.lifecycle.is_stopped() || !self.has_memory_to_apply()
        {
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
        // A cut may have joined an earlier position while these entries were loaded.
        let held_after = self.role.as_ref().map_or(Index(u64::MAX), |role| role.cuts.held_after());
        for (position, entry) in entries.iter().enumerate() {
            assert_eq!(entry.index, self.state.applied.next(), "entries are applied in order, each once");
            assert!(
                entry.index <= self.applier.apply_through,
                "only committed and durable entries are applied"
            );
            if entry.index > held_after || self.damage.holds(entry.index) || !self.has_memory_to_apply() {
                break;
            }
            let mut applier = EntryApplier {
                state: &mut self.state,
                read_ahead: &mut self.applier.read_ahead,
                damage: &mut self.damage,
                startup: &self.startup,
                role: self.role.as_mut(),
                subscriptions: &self.subscriptions,
                proposals: &mut self.proposals,
                group: &mut self.group,
                decisions: &self.decisions,
                blocked: &mut self.blocked,
            };
            match applier.apply_entry(entry) {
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
            self.state.hashes.record(entry.index.0, self.state.machine.state_hash());
            self.applier.read_ahead.entry_applied();
            if let Some(role) = &mut self.role {
                role.cuts.on_entry(&self.state);
            }
        }
        // If no entry was applied, keep the prefetched counter values: they may be for entries that have yet to be
        // loaded from the log.
        if self.state.applied > applied_before {
            if waits_for.is_none() {
                self.applier.read_ahead.release_counters();
            }
            self.group.raft_mut().applied(self.state.applied);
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
}

/// The parts of a replica that the stages of one entry need.
struct EntryApplier<'a> {
    state: &'a mut ShardState,
    read_ahead: &'a mut ReadAhead,
    damage: &'a mut Damage,
    startup: &'a Startup,
    role: Option<&'a mut LeaderRole>,
    subscriptions: &'a Subscriptions,
    proposals: &'a mut Proposals,
    group: &'a mut Group,
    decisions: &'a Decisions,
    blocked: &'a mut BlockedRequests,
}

impl EntryApplier<'_> {
    /// Returns false, and applies nothing, if key state must be read first or the entry is held.
    fn apply_entry(&mut self, entry: &Entry<Payload>) -> Result<bool, String> {
        let ShardState { machine, source, applied_term, .. } = &mut *self.state;
        let (shard, index, payload) = (source.shard, krita_engine::Index(entry.index.0), &entry.payload.0);
        let unknown = |error: &dyn std::fmt::Display| {
            format!("cannot decode log entry {} of shard {}: {error}", entry.index, shard.0)
        };
        let outcome = match (entry.kind, machine) {
            (EntryKind::Command, ShardMachine::Keys(_)) => {
                let mut commands = decode_commands(payload).map_err(|error| unknown(&error))?;
                self.damage.replace_if_skipped(entry.index, &mut commands, self.proposals);
                if commands.len() > 1 {
                    return Ok(self.apply_shared(entry, commands).is_some());
                }
                let Some(outcome) = self.apply_command(entry, commands.swap_remove(0)) else {
                    return Ok(false);
                };
                Some(EntryOutcome::Write(outcome))
            }
            (EntryKind::Command, ShardMachine::Meta(machine)) => {
                let (command, annotation) = decode_entry(payload).map_err(|error| unknown(&error))?;
                source.store.apply(shard, index, []);
                Some(EntryOutcome::Meta(machine.apply(entry.index.0, &command, annotation)))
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
                source.store.apply(shard, index, []);
                None
            }
        };
        // The response comes last, so that the client's next request finds the entry in the store.
        debug_assert_eq!(self.state.store().applied(shard), Some(index), "the store has applied the entry");
        self.respond(entry, 0, outcome);
        Ok(true)
    }

    /// Stages 1 to 5. Returns `None` if the entry must wait.
    #[inline]
    fn apply_command(&mut self, entry: &Entry<Payload>, command: WriteCommand) -> Option<Outcome> {
        if self.damage.is_superseded_by(entry.index, &command, self.group.id()) {
            self.damage.record_stall(entry.index, Stall::Superseded, self.state.source.runtime.now());
            return None;
        }
        let (machine, read_ahead) = (self.state.machine.data().expect("a data shard"), &*self.read_ahead);
        let (command, emptied) = match command.span() {
            None => (command.with_prepared_writes(machine.transactions()), None),
            Some(_) => read_ahead.expansion().map(|it| (it.command.clone(), it.emptied.clone()))?,
        };
        let keys = gather(read_ahead, &self.state.source, machine, &command)?;
        let outcome = self.execute(entry, &mut EntryCursor::new(entry.index.0), &command, &keys, None);
        if let (Some(keys), Outcome::Applied(results)) = (emptied, &outcome) {
            assert!(results.iter().all(|result| result.existed), "each key of the span is deleted");
            self.state.store().record_emptied(self.state.engine_shard(), &keys);
        }
        Some(outcome)
    }

    /// Stages 2 to 6 for a shared entry. Returns `None` if the entry must wait.
    fn apply_shared(&mut self, entry: &Entry<Payload>, commands: Commands) -> Option<()> {
        let machine = self.state.machine.data().expect("a data shard");
        // A leader omits only writes whose prepare it has applied, so an earlier entry has that prepare.
        let commands: Vec<_> =
            commands.into_iter().map(|it| it.with_prepared_writes(machine.transactions())).collect();
        let gathered = commands.iter().map(|it| gather(self.read_ahead, &self.state.source, machine, it));
        let gathered: Vec<KeyState<'_>> = gathered.collect::<Option<_>>()?;

        let (mut cursor, mut earlier) = (EntryCursor::new(entry.index.0), EarlierChanges::default());
        for (command, mut keys) in commands.iter().zip(gathered) {
            earlier.update(&mut keys);
            let position = cursor.commands();
            let outcome = self.execute(entry, &mut cursor, command, &keys, Some(&mut earlier));
            // Only tasks wait for steps, and none runs before the whole entry is applied.
            self.respond(entry, position, Some(EntryOutcome::Write(outcome)));
        }
        Some(())
    }

    /// Stages 3 to 5, for the entry's next command. `earlier` collects the changes for the commands after it.
    #[inline(always)]
    fn execute(
        &mut self,
        entry: &Entry<Payload>,
        cursor: &mut EntryCursor,
        command: &WriteCommand,
        keys: &KeyState<'_>,
        earlier: Option<&mut EarlierChanges>,
    ) -> Outcome {
        let ShardMachine::Keys(machine) = &mut self.state.machine else {
            unreachable!("only a data shard has such commands")
        };
        // This needs the locks from before the command.
        if may_unblock(command, machine) {
            self.blocked.request_retry();
        }
        let position = cursor.commands();
        let mut applied = machine.apply_next(cursor, command, keys);
        self.read_ahead.command_applied(command);
        self.read_ahead.observe(&applied.changes);
        if let Some(earlier) = earlier {
            earlier.record(&applied);
        }
        // Observers come before the store, because some read what the changes replace.
        self.observe_changes(Position { index: entry.index, term: entry.term }, command, &applied);
        store_inline(&mut applied.changes, &entry.payload.0);
        self.store_changes(entry.index, position, command, &mut applied);
        // A cut may copy the changes into its view here, so the store must have them.
        self.publish(command, &applied);
        applied.outcome
    }

    /// Stage 4.
    #[inline]
    fn observe_changes(&mut self, position: Position, command: &WriteCommand, applied: &Executed) {
        let ShardState { machine, source, deadlines, key_count, .. } = &mut *self.state;
        let (machine, changes) = (machine.data().expect("a data shard"), &applied.changes);
        if machine.has_deadlines() {
            let (now, leases) = (|| source.runtime.now(), &source.leases);
            match command.step() {
                Some(Step::Transfer(step)) => {
                    deadlines.observe_transfer(&step.action, changes, machine, leases, now());
                }
                Some(Step::CheckpointLeases { .. }) => {
                    let proposed_by = self.startup.opened_after(position).unwrap_or_else(now);
                    leases.borrow_mut().observe_checkpoint(machine.lease_clock(), position.term, proposed_by);
                }
                _ => deadlines.observe(changes, leases, now),
            }
        }
        if command.transfer().is_some() {
            key_count.observe(machine.ownership(), source.store.keys_estimate(source.shard));
        }
        self.subscriptions.notify(changes);
        let Some(role) = &mut self.role else { return };
        role.queues.observe(command, applied);
        role.observers.on_applied(&source.runtime, command, changes);
        role.usage.observe(source, changes);
    }

    /// Stage 5. Takes the changes out of `applied`.
    #[inline]
    fn store_changes(&self, index: Index, position: u16, command: &WriteCommand, applied: &mut Executed) {
        let (store, shard, index) =
            (self.state.store(), self.state.engine_shard(), krita_engine::Index(index.0));
        let is_bulk_delete = is_bulk_delete(&applied.changes);
        let mut leading = command.imported_versions().chain(applied.sums.iter().map(|sum| sum.version));
        let changes = std::mem::take(&mut applied.changes).into_iter().map(|mut change| {
            // Clients read from the leader, so only the leader caches values.
            if let Change::Put { should_cache, .. } = &mut change {
                *should_cache = self.role.is_some();
            }
            (krita_engine::Index(leading.next().unwrap_or(applied.version)), change)
        });
        if position > 0 {
            store.apply_more(shard, index, changes);
        } else if is_bulk_delete {
            let derivation = self.state.machine.data().and_then(Machine::index_derivation);
            store.apply_deletes(shard, index, changes, derivation.as_deref());
        } else {
            store.apply_versioned(shard, index, changes);
        }
    }

    /// The end of stage 5: makes the machine's version and ownership known to the tasks that read the store.
    #[inline]
    fn publish(&mut self, command: &WriteCommand, applied: &Executed) {
        let (machine, source) = (self.state.machine.data().expect("a data shard"), &self.state.source);
        let version_before = source.machine_version.replace(machine.version());
        assert!(machine.version() >= version_before, "the version of a shard never decreases");
        let Some(step) = command.step() else { return };
        if matches!(step, Step::Adopt(_)) {
            source.store.reject_earlier_copies(source.shard);
        }
        // A key that was deleted or changed before the build reached it has left no stale entry. A query that follows
        // the index cannot see that change.
        if matches!(step, Step::Index(IndexStep::Build(batch)) if batch.next.is_empty()) {
            source.store.raise_floor(source.shard);
        }
        source.set_ownership(Some(machine.ownership()));
        if let Some(role) = &mut self.role {
            role.usage.check_range(source);
            role.cuts.on_step(self.state, command, &applied.sums);
            if applied.sums.iter().any(|sum| sum.version != applied.version) {
                tracing::trace!(name: events::HELD_ADDS_RELEASED, "released adds that escrow had held");
            }
        }
    }

    /// Stage 6.
    #[inline]
    fn respond(&mut self, entry: &Entry<Payload>, position: u16, outcome: Option<EntryOutcome>) {
        let proposal = self.proposals.take(entry.term, entry.index, position);
        let (versions, version) =
            (self.state.source.peers.versions(), self.state.source.machine_version.get());
        if self.role.is_some() || proposal.is_some() {
            versions.observe(version);
        } else {
            versions.follow(version);
        }
        if let Some(proposal) = proposal {
            let Self { group, decisions, state, blocked, .. } = self;
            Replier { group, decisions, state, blocked }.complete(proposal, &entry.payload, outcome);
        }
    }
}

/// Stage 2. Returns all that the machine reads for the command, or `None` if some of it must be read from disk first.
#[inline]
fn gather<'a>(
    read_ahead: &ReadAhead,
    ReadSource { store, shard, .. }: &ReadSource,
    machine: &Machine,
    command: &'a WriteCommand,
) -> Option<KeyState<'a>> {
    let mut keys = read_ahead.state_for(store, *shard, command)?;
    let history = machine.history();
    let is_complete = (!machine.has_deadlines() || read_ahead.add_leases(store, *shard, command, &mut keys))
        && (history.recordings().is_empty()
            || read_ahead.add_touched(store, *shard, command, history, &mut keys))
        && (history.previous_recordings().is_empty()
            || read_ahead.add_previous(store, *shard, command, history, &mut keys));
    is_complete.then_some(keys)
}

/// Makes the puts whose values have no region in their entry's payload independent of it.
#[inline]
fn store_inline(changes: &mut [Change], payload: &[u8]) {
    for change in changes {
        if (is_compressed(payload) || matches!(change, Change::Put { payload_offset: 0, .. }))
            && let Change::Put { key, checksum, value, deadline, .. } = change.clone()
        {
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
    let machine = state.machine.data().expect("only a data shard reads keys");
    if let Some(wanted) = read_ahead.plan_span(&entries[0].payload.0, machine.ownership()) {
        return wanted;
    }
    let expanded = read_ahead.expansion().map(|it| Commands::from([it.command.clone()]));
    let others =
        entries[usize::from(expanded.is_some())..].iter().filter(|entry| entry.kind == EntryKind::Command);
    // An entry that does not decode stops the replica when it is applied.
    let decoded = others.map_while(|entry| decode_commands(&entry.payload.0).ok());
    let restore = |commands: Commands| -> Commands {
        commands.into_iter().map(|it| it.with_prepared_writes(machine.transactions())).collect()
    };
    let window = expanded.into_iter().chain(decoded.map(restore));
    let wanted = read_ahead.plan(state.store(), state.engine_shard(), window.clone());
    // A bad block that only a later entry needs must not stop this one.
    let window = window.take(if wanted.is_for_next_entry() { 1 } else { usize::MAX });
    let wanted =
        if machine.has_deadlines() { read_ahead.plan_leases(wanted, window.clone()) } else { wanted };
    let wanted = match state.history() {
        Some(history) => wanted.with_previous(window.clone(), history),
        None => wanted,
    };
    match state.history() {
        Some(history) if !history.recordings().is_empty() => wanted.with_touched(window, history),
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
