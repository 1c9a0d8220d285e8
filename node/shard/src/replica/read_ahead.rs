//! Reads the key state that the state machine needs from the disk, for many entries at once. Owned by the replica.
//!
//! Conditions and deletes need a key's version, which the store caches and keeps current. An add also needs the value.
//! Usually that is inline and in memory. Otherwise it is read here, and tagged with its version: an earlier entry of
//! the same window may overwrite the key, and the tag then no longer matches.
//!
//! The idempotency record of a fingerprint is read here unless it is in memory. The records for sweeps and imports are
//! always read here, which bounds the work between two pauses. Applying an entry drops the records that it names,
//! because it may change them.
//!
//! A touch or a renewal copies the key's slot, so the store holds the slots of those keys for the window.
//!
//! Every replica must see the same state, so a read error is returned and never replaced by a default. The replica then
//! waits for a repair. It cannot fetch the current value from a peer, which has applied the add and so overwritten it.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_engine::{Deadline, ReadError, ShardId, Slot, StateNow, Store};
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Commands, WriteCommand};
use krita_node_machine::history::Previous;
use krita_node_machine::idempotency_records::{Record, RecordKey};
use krita_node_machine::{KeyVersions, needs_version};
use krita_proto::counter::{self, COUNTER_BYTES_MAX};

use crate::replica::idempotency_records::{read_record, record_in_memory};

mod leases;
mod previous;
mod shared;
mod spans;
mod touched;

use leases::LeaseFilter;
use previous::PreviousValues;
pub use shared::EarlierChanges;
pub use spans::Listing;
use spans::{Expansion, WantedSpan};
use touched::Touched;

/// The size of a window: entries, and approximate bytes of keys.
const WINDOW_ENTRIES_MAX: usize = 256;
const WINDOW_KEY_BYTES_MAX: usize = 1 << 20;

/// The bytes that a pinned slot adds to the window. Its inline value is usually shorter, and at most 8 times as long.
const PINNED_SLOT_BYTES: usize = 4096;

/// The bytes that a key of a sweep adds to the window besides the key.
const SLOT_BYTES: usize = 512;

/// After this many reads for one entry, the key versions that it needs are kept in the read-ahead, because they may not
/// fit into the store's cache.
const ATTEMPTS_MAX: u32 = 2;

/// The most values that are read concurrently.
const READS_AT_ONCE: usize = 16;

/// Items sorted by key.
type ByKey<T> = Vec<(Bytes, T)>;

/// A key's version and deadline; `None` if it is absent.
type Stored = Option<(u64, Deadline)>;

/// Idempotency records; `None` if one is absent.
type Records = BTreeMap<RecordKey, Option<Record>>;

/// What has been read for the next entries of one replica.
#[derive(Default)]
pub struct ReadAhead {
    /// The number of reads since the last entry was applied.
    attempts: u32,
    /// The versions that the next entry needs. Nothing is applied between the read and that entry.
    versions: Option<ByKey<Stored>>,
    counters: Option<ByKey<Counter>>,
    touched: ByKey<Touched>,
    previous: PreviousValues,
    records: Records,
    /// What to apply for the next entry, if that is a span delete.
    expansion: Option<Box<Expansion>>,
    /// `None` until it is read, and once it is out of date.
    leases: Option<LeaseFilter>,
}

/// A key's value at one version; `None` if it is not a counter.
#[derive(Clone, Copy)]
struct Counter {
    version: u64,
    value: Option<i64>,
}

/// What must be read before applying can continue. The keys are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    scope: Scope,
    versions: Vec<Bytes>,
    counters: Vec<Bytes>,
    slots: Vec<Bytes>,
    /// The touched keys, each with the length of the longest value to read.
    touched: ByKey<u64>,
    /// Likewise, the keys whose previous values the history records.
    previous: ByKey<u64>,
    records: BTreeSet<RecordKey>,
    span: Option<Box<WantedSpan>>,
    /// Whether to read the filter of leases.
    leases: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Scope {
    /// Read the state that is not in memory, for a window of entries.
    #[default]
    Window,
    /// Read all the state that the next entry needs.
    NextEntry,
}

/// The result of [`Wanted::read`].
pub struct Fetched {
    versions: Option<ByKey<Stored>>,
    counters: ByKey<Counter>,
    touched: ByKey<Touched>,
    previous: PreviousValues,
    records: Records,
    expansion: Option<Box<Expansion>>,
    leases: Option<LeaseFilter>,
}

/// The state of one command's keys, in the order in which the machine asks for it.
pub struct KeyState<'a> {
    versions: Vec<(&'a [u8], Stored)>,
    /// The counter values, each with its key's position in `versions`. The machine skips the counters of expired keys.
    counters: Vec<(usize, Option<i64>)>,
    touched: ByKey<Bytes>,
    previous: ByKey<Previous>,
    /// The idempotency records that exist, in ascending key order.
    records: Vec<Record>,
    /// The keys that are leases; `None` unless the command protects them.
    leases: Option<BTreeSet<Bytes>>,
    next_version: Cell<usize>,
}

impl ReadAhead {
    /// The state that the machine needs for the next command; `None` if some of it must be read first.
    #[inline]
    pub(crate) fn state_for<'a>(
        &self,
        store: &Store,
        shard: ShardId,
        command: &'a WriteCommand,
    ) -> Option<KeyState<'a>> {
        let operations = command.operations().iter().filter(|operation| needs_version(operation));
        let mut versions = Vec::with_capacity(operations.clone().count());
        let mut counters = Vec::new();
        for operation in operations {
            let key = &operation.key[..];
            // One lookup gives an add both its version and its value.
            let slot = if operation.action.is_add() { store.slot_now(shard, key) } else { None };
            let stored = match &slot {
                Some(slot) => Some((slot.version.0, slot.deadline)),
                None => self.stored(store, shard, key)?,
            };
            versions.push((key, stored));
            if stored.is_some() && operation.action.keeps_value() {
                store.slot_now(shard, key)?;
            }
            if let Some((version, _)) = stored.filter(|_| operation.action.is_add()) {
                let read = find(&self.counters, key).filter(|counter| counter.version == version);
                let counter = read.or_else(|| counter_in_slot(key, slot.as_ref()?))?;
                counters.push((versions.len() - 1, counter.value));
            }
        }
        for due in command.due_keys() {
            versions.push((&due.key, self.stored(store, shard, &due.key)?));
        }
        let mut records = Vec::new();
        for key in command.record_keys() {
            let in_memory = || {
                if command.reads_idempotency_records() { record_in_memory(store, shard, key) } else { None }
            };
            records.extend(self.records.get(&key).cloned().or_else(in_memory)?);
        }
        Some(KeyState {
            versions,
            counters,
            touched: Vec::new(),
            previous: Vec::new(),
            records,
            leases: command.protects_leases().then(BTreeSet::new),
            next_version: Cell::new(0),
        })
    }

    /// Plans a read for the next entries. It covers a whole window in one round of I/O, or only the first entry if a
    /// window read has already been tried.
    pub fn plan(&mut self, store: &Store, shard: ShardId, entries: impl Iterator<Item = Commands>) -> Wanted {
        self.attempts += 1;
        let is_alone = self.attempts > ATTEMPTS_MAX;
        let (scope, window) =
            if is_alone { (Scope::NextEntry, 1) } else { (Scope::Window, WINDOW_ENTRIES_MAX) };
        let (mut versions, mut counters, mut slots, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        let mut records = BTreeSet::new();
        for (starts_entry, command) in commands_of(entries.take(window)) {
            if starts_entry && bytes > WINDOW_KEY_BYTES_MAX {
                break;
            }
            for operation in command.operations().iter().filter(|operation| needs_version(operation)) {
                let key = &operation.key;
                let version = store.state_now(shard, key);
                if is_alone || version == StateNow::Unknown {
                    bytes += key.len();
                    versions.push(key.clone());
                }
                let is_missing =
                    || version != StateNow::Known(None) && counter_in_memory(store, shard, key).is_none();
                if operation.action.is_add() && (is_alone || is_missing()) {
                    bytes += key.len();
                    counters.push(key.clone());
                }
                if operation.action.keeps_value() {
                    bytes += key.len() + PINNED_SLOT_BYTES;
                    slots.push(key.clone());
                }
            }
            for key in command.record_keys() {
                if is_alone
                    || !command.reads_idempotency_records()
                    || record_in_memory(store, shard, key).is_none()
                {
                    bytes += SLOT_BYTES;
                    records.insert(key);
                }
            }
            let is_wanted = |key: &&Bytes| is_alone || store.state_now(shard, key) == StateNow::Unknown;
            for key in command.due_keys().iter().map(|due| &due.key).filter(is_wanted) {
                bytes += key.len() + SLOT_BYTES;
                versions.push(key.clone());
            }
        }
        for keys in [&mut versions, &mut counters, &mut slots] {
            keys.sort_unstable();
            keys.dedup();
        }
        Wanted { scope, versions, counters, slots, records, ..Wanted::default() }
    }

    /// Stores the result of the last planned read, unless a snapshot has reset the read-ahead since.
    pub(crate) fn set_fetched(&mut self, fetched: Fetched) {
        if self.attempts > 0 {
            (self.versions, self.counters) = (fetched.versions, Some(fetched.counters));
            (self.touched, self.records) = (fetched.touched, fetched.records);
            self.previous = fetched.previous;
            self.expansion = fetched.expansion.or(self.expansion.take());
            self.leases = fetched.leases.or(self.leases.take());
        }
    }

    /// Called after each command: drops the records that it may have changed.
    #[inline]
    pub(crate) fn command_applied(&mut self, command: &WriteCommand) {
        // A repair replaces keys without changes.
        if matches!(command.step(), Some(Step::Skip(_) | Step::Adopt(_))) {
            self.leases = None;
        }
        if !self.records.is_empty() {
            for key in command.record_keys() {
                self.records.remove(&key);
            }
        }
    }

    /// Resets the per-entry state. Called after each entry is applied.
    pub(crate) fn entry_applied(&mut self) {
        (self.attempts, self.versions) = (0, None);
        self.expansion = None;
    }

    /// Drops the counters once the window has been applied, because their keys pin log entries in memory.
    pub(crate) fn release_counters(&mut self) {
        if self.counters.take().is_some() {
            (self.touched, self.records) = (Vec::new(), Records::new());
            self.previous = PreviousValues::default();
        }
    }

    /// The key's state. `None`: it must be read.
    fn stored(&self, store: &Store, shard: ShardId, key: &[u8]) -> Option<Stored> {
        find(&self.versions, key).or_else(|| match store.state_now(shard, key) {
            StateNow::Known(state) => Some(state.map(|state| (state.version.0, state.deadline))),
            StateNow::Unknown => None,
        })
    }
}

impl Wanted {
    /// Whether the next entry needs all of this, and not only a later one.
    pub(crate) fn is_for_next_entry(&self) -> bool {
        self.scope == Scope::NextEntry
    }

    /// Reads from the disk. The replica must not apply anything meanwhile.
    pub async fn read(self, store: &Store, shard: ShardId) -> Result<Fetched, ReadError> {
        let versions = match self.scope {
            Scope::Window => store.prefetch(shard, self.versions).await.map(|()| None)?,
            Scope::NextEntry => Some(
                look_up(store, shard, self.versions, |slot| (slot.version.0, slot.deadline)).await?.collect(),
            ),
        };
        if !self.slots.is_empty() {
            store.prefetch_slots(shard, self.slots).await?;
        }
        let keep = |slot: Slot| (slot.version.0, (!is_too_long(&slot)).then_some(slot));
        let found =
            look_up(store, shard, self.counters, keep).await?.filter_map(|(key, kept)| Some((key, kept?)));
        let reads = found.map(|(key, (version, slot))| async move {
            let value = match slot {
                None => None,
                Some(slot) => counter::parse(&store.value(shard, &key, &slot).await?),
            };
            Ok::<_, ReadError>((key, Counter { version, value }))
        });
        let counters = stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await?;
        let reads = self
            .records
            .into_iter()
            .map(|key| async move { read_record(store, shard, key).await.map(|record| (key, record)) });
        let records = stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await?;
        let touched = touched::read(store, shard, self.touched).await?;
        let previous = PreviousValues::read(store, shard, self.previous).await?;
        let expansion = match self.span {
            Some(span) => Some(Box::new(span.read(store, shard).await?)),
            None => None,
        };
        let leases = if self.leases { Some(LeaseFilter::read(store, shard).await) } else { None };
        Ok(Fetched { versions, counters, touched, previous, records, expansion, leases })
    }
}

impl KeyVersions for KeyState<'_> {
    fn version(&self, key: &[u8]) -> Option<u64> {
        // The machine skips the remaining keys of a batch's part that has failed.
        let next = self.next_version.get();
        let skipped = self.versions[next..].iter().position(|(expected, _)| *expected == key);
        let position = next + skipped.expect("the machine asks in the order of the operations");
        self.next_version.set(position + 1);
        self.versions[position].1.map(|(version, _)| version)
    }

    fn deadline(&self, key: &[u8]) -> Deadline {
        let (expected, stored) = self.versions[self.next_version.get() - 1];
        assert_eq!(expected, key, "the machine asks for the version first");
        stored.map_or(Deadline::NONE, |(_, deadline)| deadline)
    }

    fn is_protected_lease(&self, key: &[u8]) -> bool {
        self.leases.as_ref().is_some_and(|leases| leases.contains(key))
    }

    fn touched_value(&self, key: &[u8]) -> Option<Bytes> {
        let position = self.touched.binary_search_by(|(touched, _)| touched[..].cmp(key)).ok()?;
        Some(self.touched[position].1.clone())
    }

    fn previous_value(&self, key: &[u8]) -> Previous {
        let position = self.previous.binary_search_by(|(changed, _)| changed[..].cmp(key));
        position.map_or(Previous::Unknown, |position| self.previous[position].1.clone())
    }

    fn record(&self, key: RecordKey) -> Option<Record> {
        Some(self.records[self.records.binary_search_by_key(&key, Record::key).ok()?].clone())
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        let position = self.next_version.get() - 1;
        assert_eq!(self.versions[position].0, key, "the machine asks for the version first");
        let found = self.counters.binary_search_by_key(&position, |(position, _)| *position);
        self.counters[found.expect("the counter of each stored key of an add has been read")].1
    }
}

/// The commands of the entries, each with whether it is the first of its entry. A window must not end within an entry.
fn commands_of(entries: impl Iterator<Item = Commands>) -> impl Iterator<Item = (bool, WriteCommand)> {
    entries.flat_map(|commands| (0..).zip(commands).map(|(position, command)| (position == 0, command)))
}

fn find<T: Copy>(items: &Option<ByKey<T>>, key: &[u8]) -> Option<T> {
    let items = items.as_ref()?;
    items.binary_search_by(|(item, _)| item[..].cmp(key)).ok().map(|position| items[position].1)
}

/// An existing key's current value, if that needs no I/O.
fn counter_in_memory(store: &Store, shard: ShardId, key: &[u8]) -> Option<Counter> {
    counter_in_slot(key, &store.slot_now(shard, key)?)
}

fn counter_in_slot(key: &[u8], slot: &Slot) -> Option<Counter> {
    let value = if is_too_long(slot) { None } else { counter::parse(slot.inline_value(key)?) };
    Some(Counter { version: slot.version.0, value })
}

/// Whether the length alone shows that the value is not a counter.
fn is_too_long(slot: &Slot) -> bool {
    slot.value_length() > COUNTER_BYTES_MAX as u64
}

/// Returns each key with what `keep` selects of its slot.
async fn look_up<T>(
    store: &Store,
    shard: ShardId,
    keys: Vec<Bytes>,
    keep: fn(Slot) -> T,
) -> Result<impl Iterator<Item = (Bytes, Option<T>)> + use<T>, ReadError> {
    let borrowed: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let kept = store.get_many_as(shard, &borrowed, |_, slot| keep(slot)).await?;
    Ok(keys.into_iter().zip(kept))
}

#[cfg(test)]
mod tests;
