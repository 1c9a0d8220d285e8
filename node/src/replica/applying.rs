//! Applies entries that are committed and durable here: in order, through the state machine, into the index.
//!
//! The machine needs the versions of some keys, which may be on the disk alone. Applying does not wait for the disk:
//! it stops before the entry, and `emit` has the store read the versions for all next entries at once, while other
//! shards carry on.

use std::cell::Cell;

use bytes::Bytes;
use krita_engine::{Change, ShardId, Store, VersionNow};
use krita_raft::{Entry, EntryKind, Index};
use krita_runtime::Runtime;

use crate::base::wire::Payload;
use crate::machine::command::WriteCommand;
use crate::machine::command::step::Step;
use crate::machine::{KeyVersions, needs_version};
use crate::meta::replicated::command_of;
use crate::replica::Replica;
use crate::replica::proposals::Answer;
use crate::replica::shard_machine::ShardMachine;

/// Entries applied before other work of the core gets its turn.
const APPLY_SLICE: usize = 512;

/// Capacity that a replica keeps between rounds, in entries.
const APPLYING_KEPT: usize = 16;

/// How far ahead versions are read from the disk: entries, and about so many bytes of keys.
const WINDOW_ENTRIES_MAX: usize = 256;
const WINDOW_KEY_BYTES_MAX: usize = 1 << 20;

/// After so many attempts the versions for the next entry are read and kept here, since they may not fit into the
/// store's memory for them.
const ATTEMPTS_MAX: u32 = 2;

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

/// Versions that must come from the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Wanted {
    /// The store should read those of these keys, for the next entries.
    Learn(Vec<Bytes>),
    /// All keys of the next entry, whose versions are kept for it. Sorted.
    Fetch(Vec<Bytes>),
}

/// Versions that were fetched for one entry. Nothing is applied between the fetching and the entry, so they are those
/// before it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FetchedVersions {
    pub(crate) index: Index,
    /// By key, sorted.
    pub(crate) versions: Vec<(Bytes, Option<u64>)>,
}

impl FetchedVersions {
    fn of(&self, key: &[u8]) -> Option<Option<u64>> {
        let position = self.versions.binary_search_by(|(known, _)| known[..].cmp(key)).ok()?;
        Some(self.versions[position].1)
    }
}

/// The versions that one command's operations need, in the order in which the machine asks for them.
struct Known<'a> {
    versions: Vec<(&'a [u8], Option<u64>)>,
    next: Cell<usize>,
}

impl KeyVersions for Known<'_> {
    fn version(&self, key: &[u8]) -> Option<u64> {
        let next = self.next.replace(self.next.get() + 1);
        let (known, version) = self.versions[next];
        assert_eq!(known, key, "the machine asks in the order of the operations");
        version
    }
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
    /// that needs versions from the disk, and says which.
    pub(crate) fn apply_entries(&mut self, entries: &[Entry<Payload>]) -> Option<Wanted> {
        let mut waits_for = None;
        let mut applied = 0;
        for (position, entry) in entries.iter().enumerate() {
            assert_eq!(entry.index, self.applied.next(), "entries are applied in order, each once");
            assert!(entry.index <= self.apply_through, "only committed and durable entries are applied");
            match self.apply_entry(entry) {
                Ok(true) => {}
                Ok(false) => {
                    waits_for = Some(self.wanted_versions(&entries[position..]));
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
            self.prefetches = 0;
            self.fetched_versions = None;
            applied += 1;
        }
        if applied > 0 {
            self.raft.applied(self.applied);
            self.serve_confirmed();
        }
        waits_for
    }

    /// Returns false if a version must be read first; nothing was applied then.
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
                let fetched = self.fetched_versions.as_ref().filter(|fetched| fetched.index == entry.index);
                let Some(versions) = known_versions(&self.store, shard, &command, fetched) else {
                    return Ok(false);
                };
                let frees = match command.step() {
                    Some(Step::Finish { .. }) => true,
                    // It frees what its shard has scanned for the transaction.
                    Some(Step::Decide { transaction, .. }) => {
                        machine.transactions().locks().holds_ranges(transaction)
                    }
                    _ => false,
                };
                let applied = machine.apply(entry.index.0, &command, &versions);
                self.has_freed_keys |= frees;
                // Only leaders are asked for values, so only they cache them.
                let is_read_here = self.leader == Some(self.id);
                let changes = applied.changes.into_iter().map(|mut change| {
                    if let Change::Put { is_wanted, .. } = &mut change {
                        *is_wanted = is_read_here;
                    }
                    change
                });
                self.store.apply_at(shard, index, krita_engine::Index(applied.version), changes);
                self.source.machine_version.set(machine.version());
                Some(Answer::Write(applied.outcome))
            }
            (EntryKind::Command, ShardMachine::Meta(machine)) => {
                let command = command_of(payload).map_err(|error| unknown(&error))?;
                let outcome = machine.apply(entry.index.0, &command);
                self.store.apply(shard, index, []);
                Some(Answer::Meta(outcome))
            }
            (EntryKind::TermStart | EntryKind::Configuration, machine) => {
                if let ShardMachine::Meta(machine) = machine {
                    machine.pass(entry.index.0);
                }
                self.store.apply(shard, index, []);
                None
            }
        };
        self.answer_proposal(entry, outcome);
        Ok(true)
    }

    /// The versions that entries need and the index does not know: those of a whole window, since one trip to the disk
    /// serves them all; or of the first entry alone, if that has been tried before.
    fn wanted_versions(&mut self, entries: &[Entry<Payload>]) -> Wanted {
        self.prefetches += 1;
        let is_alone = self.prefetches > ATTEMPTS_MAX;
        let window = if is_alone { 1 } else { WINDOW_ENTRIES_MAX };
        let mut keys: Vec<Bytes> = Vec::new();
        let mut bytes = 0;
        for entry in entries.iter().take(window).filter(|entry| entry.kind == EntryKind::Command) {
            if bytes > WINDOW_KEY_BYTES_MAX {
                break;
            }
            // The machine deals with entries that do not decode when their turn comes.
            let Ok(command) = WriteCommand::decode(&entry.payload.0) else { break };
            for operation in command.operations().iter().filter(|operation| needs_version(operation)) {
                let known = self.store.version_now(self.engine_shard(), &operation.key);
                if is_alone || known == VersionNow::Unknown {
                    bytes += operation.key.len();
                    keys.push(operation.key.clone());
                }
            }
        }
        keys.sort_unstable();
        keys.dedup();
        match is_alone {
            true => Wanted::Fetch(keys),
            false => Wanted::Learn(keys),
        }
    }
}

/// The versions that the machine needs for this command; `None` if some must be read from the disk.
fn known_versions<'a, R: Runtime>(
    store: &Store<R>,
    shard: ShardId,
    command: &'a WriteCommand,
    fetched: Option<&FetchedVersions>,
) -> Option<Known<'a>> {
    let asked = command.operations().iter().filter(|operation| needs_version(operation));
    let versions = asked.map(|operation| {
        let key = &operation.key[..];
        if let Some(version) = fetched.and_then(|fetched| fetched.of(key)) {
            return Some((key, version));
        }
        match store.version_now(shard, key) {
            VersionNow::Known(version) => Some((key, version.map(|version| version.0))),
            VersionNow::Unknown => None,
        }
    });
    Some(Known { versions: versions.collect::<Option<_>>()?, next: Cell::new(0) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetched_versions_tell_absent_keys_from_unknown_ones() {
        let key = Bytes::from_static;
        let versions = vec![(key(b"a"), Some(3)), (key(b"c"), None)];
        let fetched = FetchedVersions { index: Index(9), versions };
        assert_eq!(fetched.of(b"a"), Some(Some(3)));
        assert_eq!(fetched.of(b"c"), Some(None), "absent");
        assert_eq!(fetched.of(b"b"), None, "not asked for");
    }

    #[test]
    fn the_machine_is_told_what_was_known_in_the_order_of_its_questions() {
        let versions = vec![(&b"a"[..], Some(3)), (&b"b"[..], None)];
        let known = Known { versions, next: Cell::new(0) };
        assert_eq!((known.version(b"a"), known.version(b"b")), (Some(3), None));
    }
}
