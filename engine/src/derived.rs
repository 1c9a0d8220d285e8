//! Removes the stale entries of a derived key space, such as the secondary indexes, while a checkpoint is written.
//!
//! A put inserts the entries of its value without reading the value that it replaces, whose entries become *stale*. A
//! checkpoint has a fixed state and the sorted list of the keys that have changed, so it can find them all:
//!
//! 1. The entries of a changed key's previous value, which is in the runs.
//! 2. The entries that were inserted since the last checkpoint. These include those of values that never reached a run.
//!    A key that was put only once has none of those, so the document of a new key is not parsed.
//!
//! Those that the key's present value does not need get a tombstone in the checkpoint's own runs. So if one checkpoint
//! has no stale entry, neither has the next: a crash or a Raft snapshot loses no work, and each replica cleans alone. A
//! later put that needs an entry again inserts it into a newer memtable, which takes precedence.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_runtime::TaskClass;

use crate::error::{LogError, ReadError};
use crate::format::checksum;
use crate::index::{IndexView, Memtable, MergeCursor};
use crate::inner::Inner;
use crate::range::ScanRange;
use crate::run::{Entry, Use};
use crate::shard::Shard;
use crate::store::Store;
use crate::types::{Index, ShardId, Slot, Space};

/// The name of the event for each entry that stays because its key's value is unreadable. It has the entry's first
/// eight bytes as `index`, and a `hash` that is the same on all replicas.
pub const ENTRIES_UNCHECKED: &str = "derived_entries_unchecked";

/// The version of a tombstone whose delete has itself removed the entries of the previous value.
pub(crate) const CLEANED: Index = Index(0);

/// Keys are checked in ascending order, so that the runs are read ahead: in batches, and this many concurrently.
const BATCH_KEYS: usize = 256;
const KEYS_AT_ONCE: usize = 16;

/// A check yields after this much work, counted in bytes of values. A key adds [`KEY_WORK`].
const SLICE_WORK: u64 = 16 << 10;
const KEY_WORK: u64 = 256;

/// Defines a key space whose keys, the *entries*, are a function of the data. It is fixed for one checkpoint.
pub trait Derivation {
    /// The space of the entries, which is not a queue.
    fn space(&self) -> Space;

    /// Whether this data key can have entries.
    fn covers(&self, key: &[u8]) -> bool;

    /// The entries that a key with this value needs, sorted.
    fn entries_of(&self, key: &[u8], value: &[u8]) -> Vec<Bytes>;

    /// The part of an entry that is its data key; `None` if the entry must be left alone.
    fn key_of<'a>(&self, entry: &'a [u8]) -> Option<&'a [u8]>;

    /// Whether a log entry after `index` may have inserted entries for a key that it did not put, as a build does.
    fn has_built_after(&self, index: Index) -> bool;
}

impl Store {
    /// Reports that a derived entry led a reader to `key` in vain. If the key has changed since the last checkpoint,
    /// the entry may be stale, and the next checkpoint is due sooner.
    pub fn record_stale_lookup(&self, shard: ShardId, key: &[u8]) {
        if let Some(state) = self.inner.shards.borrow_mut().get_mut(&shard) {
            state.index.record_stale_lookup(key);
        }
    }
}

/// Finds the stale entries of one checkpoint.
pub(crate) struct Cleaner {
    inner: Rc<Inner>,
    shard: ShardId,
    derivation: Rc<dyn Derivation>,
    /// Whether every inserted entry comes from a put in the checkpoint's memtables.
    are_entries_of_puts: bool,
    /// The checkpoint's state. The view also keeps the previous values that are in the log.
    data: IndexView,
    entries: IndexView,
    /// The inserted entries that have yet to be checked, by key.
    inserted: RefCell<BTreeMap<Bytes, Vec<Bytes>>>,
    /// The changed keys whose previous value is unreadable.
    unknown: RefCell<BTreeSet<Bytes>>,
    /// Tombstones for inserted entries. The memtable that has those entries bounds their size.
    for_inserted: Rc<Memtable>,
    /// Tombstones for entries in the runs.
    for_flushed: Rc<Memtable>,
    work: Cell<u64>,
    failed_read: RefCell<Option<ReadError>>,
}

impl Cleaner {
    /// Captures the state of a shard whose memtables were just frozen. `None` if the space is not in use.
    pub(crate) fn new(
        inner: &Rc<Inner>,
        shard: ShardId,
        state: &mut Shard,
        derivation: Rc<dyn Derivation>,
    ) -> Option<Self> {
        let index = state.index_mut(derivation.space())?;
        // Deletes insert no entry, but their tombstones need a memtable whose flush publishes them.
        if index.freeze_for_checkpoint().is_empty() {
            index.freeze();
        }
        let (entries, data) = (index.view(), state.index.view());
        Some(Self {
            inner: inner.clone(),
            shard,
            are_entries_of_puts: !derivation.has_built_after(state.checkpoint.applied),
            derivation,
            data,
            entries,
            inserted: RefCell::default(),
            unknown: RefCell::default(),
            for_inserted: Rc::new(Memtable::new()),
            for_flushed: Rc::new(Memtable::new()),
            work: Cell::new(0),
            failed_read: RefCell::default(),
        })
    }

    pub(crate) fn space(&self) -> Space {
        self.derivation.space()
    }

    /// Returns the tombstones to write above the space's frozen memtables. A short key can have many entries, so
    /// `spill` is called with those that do not fit into memory; they belong below the newest frozen memtable.
    pub(crate) async fn run(
        mut self,
        mut spill: impl AsyncFnMut(Rc<Memtable>) -> Result<(), LogError>,
    ) -> Result<[Rc<Memtable>; 2], LogError> {
        self.group_inserted().await;
        let mut changed = self.data.unflushed();
        loop {
            let keys = self.next_keys(&mut changed).await;
            if keys.is_empty() {
                break;
            }
            let check = async |key: &Bytes| self.check(key, self.previous_entries(key).await).await;
            stream::iter(&keys).for_each_concurrent(KEYS_AT_ONCE, check).await;
            if self.for_flushed.bytes() > self.inner.budgets.get().memtable / 2 {
                spill(std::mem::replace(&mut self.for_flushed, Rc::new(Memtable::new()))).await?;
            }
        }
        if let Err(error) = self.check_unknown().await {
            self.inner.report_index(self.shard, &error);
            self.record_failure(&error);
        }
        match self.failed_read.take() {
            Some(error) => Err(LogError::Io(format!("cannot check index entries: {error}"))),
            None => Ok([self.for_inserted, self.for_flushed]),
        }
    }

    /// No later checkpoint checks the same keys. So an error that may pass, such as a timeout, fails this one.
    fn record_failure(&self, error: &ReadError) {
        if let Err(error @ ReadError::Io { .. }) = error.clone().into_corruption() {
            self.failed_read.replace(Some(error));
        }
    }

    async fn group_inserted(&mut self) {
        let mut cursor = self.entries.unflushed();
        while cursor.advance().await.expect("memtables need no I/O") {
            let key = self.derivation.key_of(cursor.key()).filter(|_| cursor.entry().slot().is_some());
            if let Some(key) = key.filter(|key| !(self.are_entries_of_puts && self.data.has_only_put(key))) {
                self.inserted
                    .get_mut()
                    .entry(Bytes::copy_from_slice(key))
                    .or_default()
                    .push(cursor.to_item().0);
            }
        }
    }

    /// The next keys to check; empty at the end.
    async fn next_keys(&self, changed: &mut MergeCursor) -> Vec<Bytes> {
        let mut keys = Vec::new();
        while keys.len() < BATCH_KEYS && changed.advance().await.expect("memtables need no I/O") {
            let key = changed.key();
            let is_suspect = || self.inserted.borrow().contains_key(key) || self.data.may_be_flushed(key);
            keys.extend((self.derivation.covers(key) && is_suspect()).then(|| changed.to_item().0));
        }
        // The build of an index inserts entries for keys that have not changed.
        if keys.is_empty() {
            keys.extend(self.inserted.borrow().keys().take(BATCH_KEYS).cloned());
        }
        keys
    }

    /// The entries of a changed key's previous value. Corruption must not fail the checkpoint, because only a
    /// checkpoint makes the replacement of a corrupt value durable.
    async fn previous_entries(&self, key: &Bytes) -> Vec<Bytes> {
        let Some(change) = self.data.in_memtables(key).filter(|it| *it != Entry::Tombstone(CLEANED)) else {
            return Vec::new();
        };
        let slot = self.data.get_flushed(key).await;
        // A renewal, a repair or garbage collection changes the slot, but not the value.
        let identity = |slot: &Slot| (slot.version, slot.checksum);
        if let (Ok(Some(old)), Entry::Put(new)) = (&slot, change)
            && identity(old) == identity(&new)
        {
            return Vec::new();
        }
        let entries = self.entries_of(key, slot).await;
        self.unknown.borrow_mut().extend(entries.is_none().then(|| key.clone()));
        entries.unwrap_or_default()
    }

    /// Checks a key's inserted entries, and `suspects` from the runs.
    async fn check(&self, key: &[u8], suspects: Vec<Bytes>) {
        let inserted = self.inserted.borrow_mut().remove(key).unwrap_or_default();
        let entries = suspects.len() + inserted.len();
        if entries == 0 {
            return;
        }
        let Some(needed) = self.entries_of(key, self.data.get(key).await).await else {
            let shard = self.shard.0;
            tracing::warn!(shard, entries, "cannot check the index entries of a value");
            for entry in suspects.iter().chain(&inserted) {
                let (index, hash) =
                    (entry.first_chunk().copied().map(u64::from_be_bytes), checksum(0, entry));
                tracing::trace!(name: ENTRIES_UNCHECKED, shard, index, hash, "an index entry stays unchecked");
            }
            return;
        };
        for (suspects, tombstones) in [(suspects, &self.for_flushed), (inserted, &self.for_inserted)] {
            for entry in suspects.iter().filter(|entry| needed.binary_search(entry).is_err()) {
                tombstones.set(entry, Entry::Tombstone(Index(0)));
                self.inner.statistics.borrow_mut().stale_entries_removed += 1;
            }
        }
    }

    /// Walks the runs of the space for the entries of the keys whose previous value is unreadable.
    async fn check_unknown(&self) -> Result<(), ReadError> {
        let unknown = self.unknown.take();
        if unknown.is_empty() {
            return Ok(());
        }
        let all = ScanRange::forward(&[], None);
        let mut cursor = MergeCursor::over_runs(&self.inner.runtime, self.entries.runs(), all, Use::Merge);
        while let Some((entry, item)) = cursor.next().await? {
            let key = self.derivation.key_of(&entry).filter(|key| unknown.contains(*key));
            if let (Some(key), Entry::Put(_)) = (key, item) {
                self.check(key, vec![entry.clone()]).await;
            }
        }
        Ok(())
    }

    /// The entries that the result of a lookup needs; `None` if the slot or its value is unreadable.
    async fn entries_of(&self, key: &[u8], slot: Result<Option<Slot>, ReadError>) -> Option<Vec<Bytes>> {
        let slot = slot.inspect_err(|error| self.inner.report_index(self.shard, error));
        let Some(slot) = slot.inspect_err(|error| self.record_failure(error)).ok()? else {
            return Some(Vec::new());
        };
        self.work.update(|work| work + KEY_WORK + slot.value_length());
        // Other checks continue while one pauses, so the count is reset only afterwards.
        if self.work.get() >= SLICE_WORK {
            self.inner.runtime.pause().await;
            self.work.set(0);
        }
        if let Some(value) = slot.inline_value(key) {
            return Some(self.derivation.entries_of(key, value));
        }
        let read = self.inner.read_value(self.shard, TaskClass::Background, key, &slot).await;
        let (_, value) = read.inspect_err(|error| self.record_failure(error)).ok()?;
        Some(self.derivation.entries_of(key, &value))
    }
}
