//! Applies entries that are committed and durable here: in order, through the state machine, into the index.
//!
//! Applying never waits for the disk. It stops before an entry that needs key state from there, and resumes once
//! [`super::read_ahead`] has it. Other shards continue meanwhile.

use krita_engine::Change;
use krita_node_base::wire::Payload;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::Step;
use krita_node_machine::history::History;
use krita_node_meta::replicated::command_of;
use krita_raft::{Entry, EntryKind, Index, Position};
use krita_runtime::Runtime;

use crate::replica::Replica;
use crate::replica::expiry::LeaseTracker;
use crate::replica::proposals::Answer;
use crate::replica::read_ahead::{Fetched, Wanted};
use crate::replica::shard_machine::ShardMachine;

/// Entries applied before other work of the core gets its turn.
const APPLY_SLICE: usize = 512;

/// Capacity that a replica keeps between rounds, in entries.
const APPLYING_KEPT: usize = 16;

/// How applying ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Applied {
    /// Everything is applied.
    All,
    /// There is more, after others had their turn.
    More,
    /// Entries from here on are no longer in memory: read them from the log.
    Load { from: Index, through: Index },
    /// The disk must be asked first.
    Wait(Wanted),
}

impl<R: Runtime> Replica<R> {
    /// Applies what may be applied, up to a slice, from the entries in memory.
    pub(crate) fn apply(&mut self) -> Applied {
        if self.apply_paused || !self.lifecycle.may_apply() {
            return Applied::All;
        }
        let through = self.apply_through;
        if self.applied == through {
            return Applied::All;
        }
        let slice_end = Index((self.applied.0 + APPLY_SLICE as u64).min(through.0));
        let mut entries = std::mem::take(&mut self.applying);
        entries.extend(self.raft.entries(self.applied.next(), slice_end).cloned());
        let wanted = self.apply_entries(&entries);
        entries.clear();
        entries.shrink_to(APPLYING_KEPT);
        self.applying = entries;
        if let Some(wanted) = wanted {
            return Applied::Wait(wanted);
        }
        if self.applied == through || self.lifecycle.is_stopped() {
            return Applied::All;
        }
        match self.applied == slice_end {
            true => Applied::More,
            false => Applied::Load { from: self.applied.next(), through },
        }
    }

    /// Applies these entries, which follow the last applied one and are committed and durable here. Stops early at one
    /// that needs key state from the disk, and returns what to read.
    pub(crate) fn apply_entries(&mut self, entries: &[Entry<Payload>]) -> Option<Wanted> {
        let mut waits_for = None;
        let mut applied = 0;
        for (position, entry) in entries.iter().enumerate() {
            assert_eq!(entry.index, self.applied.next(), "entries are applied in order, each once");
            assert!(entry.index <= self.apply_through, "only committed and durable entries are applied");
            match self.apply_entry(entry) {
                Ok(true) => {}
                Ok(false) => {
                    let commands =
                        entries[position..].iter().filter(|entry| entry.kind == EntryKind::Command);
                    let payloads = commands.map(|entry| &entry.payload.0);
                    let shard = self.engine_shard();
                    let wanted = self.read_ahead.plan(&self.store, shard, payloads.clone());
                    waits_for = Some(match self.history().map(History::recordings) {
                        Some(recordings) if !recordings.is_empty() => {
                            wanted.with_touched(payloads, recordings)
                        }
                        Some(_) | None => wanted,
                    });
                    break;
                }
                Err(reason) => {
                    tracing::error!(
                        shard = self.shard,
                        index = entry.index.0,
                        reason,
                        "stopping the replica: cannot apply a log entry"
                    );
                    self.stop(reason);
                    return None;
                }
            }
            self.applied = entry.index;
            self.applied_term = entry.term;
            self.hashes.note(entry.index.0, self.machine.state_hash());
            self.read_ahead.entry_applied();
            applied += 1;
        }
        if applied > 0 {
            // With no entry applied, the counters may be for entries that have yet to be loaded from the log.
            if waits_for.is_none() {
                self.read_ahead.release_counters();
            }
            self.raft.applied(self.applied);
            self.serve_confirmed();
            self.wake_history_reads();
        }
        waits_for
    }

    /// Returns false if key state must be read first; nothing was applied then.
    fn apply_entry(&mut self, entry: &Entry<Payload>) -> Result<bool, String> {
        let shard = self.engine_shard();
        let index = krita_engine::Index(entry.index.0);
        let (number, payload) = (self.shard, &entry.payload.0);
        let unknown = |error: &dyn std::fmt::Display| {
            format!("cannot decode log entry {} of shard {number}: {error}", entry.index)
        };
        let outcome = match (entry.kind, &mut self.machine) {
            (EntryKind::Command, ShardMachine::Keys(machine)) => {
                let command = WriteCommand::decode(payload).map_err(|error| unknown(&error))?;
                let Some(mut versions) = self.read_ahead.state_for(&self.store, shard, &command) else {
                    return Ok(false);
                };
                let recordings = machine.history().recordings();
                if !recordings.is_empty()
                    && !self.read_ahead.add_touched(&self.store, shard, &command, recordings, &mut versions)
                {
                    return Ok(false);
                }
                let frees = match command.step() {
                    // Reads may wait for a sweep, because it advances log time.
                    Some(Step::Finish { .. } | Step::Expire(_)) => true,
                    // It frees what its shard has scanned for the transaction.
                    Some(Step::Decide { transaction, .. }) => {
                        machine.transactions().locks().holds_ranges(transaction)
                    }
                    _ => false,
                };
                let applied = machine.apply(entry.index.0, &command, &versions);
                self.read_ahead.command_applied(&command);
                self.has_freed_keys |= frees;
                if machine.has_deadlines() {
                    let (now, leases) = (|| self.source.runtime.now(), &self.source.leases);
                    match command.step() {
                        Some(Step::Transfer(step)) => {
                            self.deadlines.observe_transfer(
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
                        _ => self.deadlines.observe(&applied.changes, leases, now),
                    }
                }
                if command.transfer().is_some() {
                    self.key_count.observe(machine.ownership(), self.store.keys_estimate(shard));
                }
                self.subscriptions.notify(&applied.changes);
                // Only leaders are asked for values, so only they cache them.
                let is_read_here = self.leader == Some(self.id);
                if is_read_here && machine.indexes().last_write() == entry.index.0 {
                    match entry.term == self.raft.term() {
                        true => self.cleaning.record(&self.source, machine.indexes(), &applied.changes),
                        // An earlier leader's build may lie between its writes, and a window would not show that.
                        false => self.cleaning.miss(machine.indexes()),
                    }
                }
                let changes = applied.changes.into_iter().map(|mut change| {
                    if let Change::Put { is_wanted, .. } = &mut change {
                        *is_wanted = is_read_here;
                    }
                    change
                });
                let mut imported = command.imported_versions();
                let mut next_version = || krita_engine::Index(imported.next().unwrap_or(applied.version));
                self.store.apply_versioned(shard, index, changes.map(|change| (next_version(), change)));
                self.source.machine_version.set(machine.version());
                if command.step().is_some() {
                    self.source.set_ownership(Some(machine.ownership()));
                }
                Some(Answer::Write(applied.outcome))
            }
            (EntryKind::Command, ShardMachine::Meta(machine)) => {
                let command = command_of(payload).map_err(|error| unknown(&error))?;
                let outcome = machine.apply(entry.index.0, &command);
                self.store.apply(shard, index, []);
                Some(Answer::Meta(outcome))
            }
            (EntryKind::TermStart | EntryKind::Configuration, machine) => {
                match machine {
                    ShardMachine::Meta(machine) => machine.pass(entry.index.0),
                    // A term never begins with a command.
                    ShardMachine::Keys(machine) if entry.term != self.applied_term => {
                        machine.start_term();
                        if entry.term.follows_recovery(self.applied_term) {
                            machine.start_after_recovery();
                            // The recovery may have discarded renewals.
                            machine.forget_lease_ages();
                            self.source
                                .leases
                                .replace(LeaseTracker::new(Some(machine), self.source.runtime.now()));
                        }
                        self.source.machine_version.set(machine.version());
                    }
                    ShardMachine::Keys(_) => {}
                }
                self.store.apply(shard, index, []);
                None
            }
        };
        self.answer_proposal(entry, outcome);
        Ok(true)
    }

    /// Stores what was read for the entries from `index` on, unless that entry is no longer the next.
    pub(crate) fn set_fetched(&mut self, index: Index, fetched: Fetched) {
        if self.applied.next() == index {
            self.read_ahead.set_fetched(fetched);
        }
    }
}
