//! One shard's state: where its entries are, what is durable, and its index.
//!
//! ```text
//!        first          checkpoint.applied      applied          last
//!          │  kept for       │   after the         │   not yet     │
//!          │  followers      │   checkpoint        │   applied     │
//!   ───────┼─────────────────┼─────────────────────┼───────────────┼──▶ index
//! ```

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::CollectTree as _;

use crate::bulk_delete::BulkDelete;
use crate::discard::Discard;
use crate::error::Corruption;
use crate::index::ShardIndex;
use crate::manifest::{MetaFileRecord, Settled};
use crate::replayed::Replayed;
use crate::retention::Retention;
use crate::run::{Now, Run, RunFile, RunRecord};
use crate::segment::{Pin, Pins};
use crate::spaces::Spaces;
use crate::store::Store;
use crate::types::{
    CheckpointMeta, Extents, HardState, Index, LogPosition, RecoveredShard, ReplicaId, SegmentId, ShardId,
    Space, Term,
};

/// The location of one durable entry.
#[derive(Clone, Debug)]
pub(crate) struct EntryLocation {
    pub(crate) term: Term,
    pub(crate) kind: u8,
    /// The payload's extents, each directly preceded by its record header. An empty payload has one empty extent.
    pub(crate) payload: Extents,
    /// The batch that holds the entry's first record.
    pub(crate) place: LogPosition,
}

/// The file of the last durable checkpoint. Once a newer checkpoint is published, the file is deleted with its last
/// reference.
pub(crate) struct CheckpointFile {
    pub(crate) record: MetaFileRecord,
    /// Set when the file is no longer needed.
    pub(crate) retired: Cell<bool>,
    pub(crate) remove: Box<dyn Fn(u64)>,
}

impl Drop for CheckpointFile {
    fn drop(&mut self) {
        if self.retired.get() {
            (self.remove)(self.record.number);
        }
    }
}

/// One shard's state; see the module. `first - 1 <= checkpoint.applied <= applied <= last`.
pub(crate) struct Shard {
    pub(crate) replica: ReplicaId,
    pub(crate) hard_state: HardState,
    pub(crate) checkpoint: CheckpointMeta,
    /// `None` if the checkpoint's metadata is in the manifest itself.
    pub(crate) file: Option<Rc<CheckpointFile>>,
    first: Index,
    /// The term of entry `first - 1`.
    before_term: Term,
    entries: VecDeque<EntryLocation>,
    /// The payloads that recovery has read, until they are applied.
    replayed: Replayed,
    /// Payload bytes after the checkpoint.
    pub(crate) bytes_since_checkpoint: u64,
    pub(crate) applied: Index,
    /// The applied index at the last [`Shard::raise_floor`].
    raised_floor: Index,
    /// The index of the last entry, including entries that are still in the write queue.
    pub(crate) last_queued: Index,
    /// The index of the shard's data. Its runs belong to the durable checkpoint, and its memtables hold the newer
    /// changes.
    pub(crate) index: ShardIndex,
    /// The secondary key spaces, each layered like `index`.
    pub(crate) spaces: Spaces,
    pub(crate) bulk_delete: BulkDelete,
    /// Pins on the segments that each run's slots point to, keyed by run number.
    run_pins: BTreeMap<u64, Pin>,
    /// For each outgoing snapshot, the index after which entries stay readable.
    holds: BTreeMap<u64, Index>,
    pub(crate) retention: Retention,
    /// Set if replay found an entry whose index leaves a gap after the previous entry. That is valid only if a later
    /// record truncates the entry.
    pub(crate) gap: bool,
    /// True while the shard is being replaced or removed. Writes are then refused.
    pub(crate) closing: bool,
    /// Whether the last background merge has failed.
    pub(crate) has_merge_failed: bool,
    pub(crate) discard: Discard,
    /// Why this replica may have lost acknowledged data, as recorded in the manifest.
    pub(crate) suspect: Option<String>,
    /// Known corruption in the log, as recorded in the manifest.
    pub(crate) settled: Settled,
    /// The corruption of the durable checkpoint, if any. The index is then empty and must not be read.
    pub(crate) damaged: Option<Corruption>,
    /// The runs of a corrupt checkpoint. Their files are deleted with the shard.
    pub(crate) runs_unread: Vec<RunRecord>,
    /// Retains the segments that may hold the values of a checkpoint that may yet be opened; see `reopen`.
    pub(crate) unread_pin: Option<Pin>,
}

impl Store {
    /// Returns the indexes of the durable, still readable entries of this kind, in order. Needs no I/O.
    pub fn entries_of_kind(&self, shard: ShardId, kind: u8) -> Vec<Index> {
        let shards = self.inner.shards.borrow();
        shards.get(&shard).map(|shard| shard.entries_of_kind(kind)).unwrap_or_default()
    }

    /// The payload bytes of a durable entry; `None` if the log does not have it. Answered from memory.
    pub fn entry_bytes(&self, shard: ShardId, index: Index) -> Option<u64> {
        Some(self.inner.shards.borrow().get(&shard)?.entry(index)?.payload.length())
    }
}

impl Shard {
    pub(crate) fn new(
        replica: ReplicaId,
        hard_state: HardState,
        checkpoint: CheckpointMeta,
        file: Option<Rc<CheckpointFile>>,
        (index, spaces): (ShardIndex, Spaces),
    ) -> Self {
        let applied = checkpoint.applied;
        Self {
            replica,
            hard_state,
            first: applied.next(),
            before_term: checkpoint.term,
            checkpoint,
            file,
            entries: VecDeque::new(),
            replayed: Replayed::default(),
            bytes_since_checkpoint: 0,
            applied,
            raised_floor: applied,
            last_queued: applied,
            index,
            spaces,
            bulk_delete: BulkDelete::default(),
            run_pins: BTreeMap::new(),
            holds: BTreeMap::new(),
            retention: Retention::default(),
            gap: false,
            closing: false,
            has_merge_failed: false,
            discard: Discard::No,
            suspect: None,
            settled: Settled::default(),
            damaged: None,
            runs_unread: Vec::new(),
            unread_pin: None,
        }
    }

    /// Fails if the shard's checkpoint is corrupt, because its keys are then unknown.
    pub(crate) fn check_intact(&self) -> Result<(), Corruption> {
        self.damaged.clone().map_or(Ok(()), Err)
    }

    /// Whether a read error, and not wrong bytes, keeps the checkpoint from being opened.
    pub(crate) fn is_unreadable(&self) -> bool {
        self.damaged.as_ref().is_some_and(|cause| cause.unreadable_bytes.is_some())
    }

    /// Looks up a key without I/O.
    pub(crate) fn get_now(&self, key: &[u8]) -> Now {
        if self.damaged.is_some() { Now::Unknown } else { self.index.get_now(key) }
    }

    /// The index of each key space that is in use, starting with the data.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = (Space, &ShardIndex)> {
        std::iter::once((Space::DATA, &self.index)).chain(self.spaces.indexes())
    }

    /// The index of a key space that is in use.
    pub(crate) fn index_mut(&mut self, space: Space) -> Option<&mut ShardIndex> {
        if space == Space::DATA { Some(&mut self.index) } else { self.spaces.index_mut(space) }
    }

    /// The runs of the durable checkpoint: by key space, and newest first.
    pub(crate) fn runs(&self) -> impl Iterator<Item = &Rc<Run>> {
        self.indexes().flat_map(|(_, index)| index.runs())
    }

    /// The files of all runs.
    pub(crate) fn run_files(&self) -> impl Iterator<Item = &Rc<RunFile>> {
        self.runs().flat_map(|run| run.files())
    }

    /// The runs of one key space, newest first.
    pub(crate) fn runs_of(&self, space: Space) -> &[Rc<Run>] {
        self.indexes().find(|(other, _)| *other == space).map_or(&[], |(_, index)| index.runs())
    }

    /// The memory of the memtables of all key spaces, in bytes.
    pub(crate) fn memtable_bytes(&self) -> usize {
        self.indexes().map(|(_, index)| index.memtable_bytes()).sum()
    }

    pub(crate) fn first(&self) -> Index {
        self.first
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.first.0 + self.entries.len() as u64 - 1)
    }

    pub(crate) fn entry(&self, index: Index) -> Option<&EntryLocation> {
        let position = index.0.checked_sub(self.first.0)?;
        self.entries.get(usize::try_from(position).ok()?)
    }

    /// An entry's payload, if it is in memory.
    pub(crate) fn payload_now(&self, index: Index) -> Option<Bytes> {
        self.replayed.get(index).cloned()
    }

    /// Marks the entry `index` as applied.
    pub(crate) fn apply(&mut self, index: Index) {
        self.applied = index;
        self.replayed.applied(index);
    }

    /// The index that covers every change for which no memtable has an entry; see [`crate::PinnedView::changed_at`].
    pub(crate) fn change_floor(&self) -> Index {
        self.raised_floor.max(self.checkpoint.applied)
    }

    /// Counts every key as changed by the last applied entry.
    pub(crate) fn raise_floor(&mut self) {
        self.raised_floor = self.applied;
    }

    /// The retained entries of this kind.
    pub(crate) fn entries_of_kind(&self, kind: u8) -> Vec<Index> {
        let numbered = (self.first.0..).zip(&self.entries);
        numbered.filter(|(_, entry)| entry.kind == kind).map(|(index, _)| Index(index)).collect()
    }

    /// The newest entry of each kind after the checkpoint.
    pub(crate) fn newest_after_checkpoint(&self) -> BTreeMap<u8, &EntryLocation> {
        let numbered = (self.first.0..).zip(&self.entries);
        let behind = numbered.filter(|(index, _)| *index > self.checkpoint.applied.0);
        behind.map(|(_, entry)| (entry.kind, entry)).collect_tree()
    }

    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index.next() == self.first {
            return Some(self.before_term);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// The batch with the first entry after the checkpoint.
    pub(crate) fn first_needed(&self) -> Option<LogPosition> {
        self.entry(self.checkpoint.applied.next()).map(|entry| entry.place)
    }

    /// Whether a checkpoint would free a part of the log.
    pub(crate) fn can_checkpoint(&self) -> bool {
        self.damaged.is_none() && self.applied > self.checkpoint.applied
    }

    /// Removes all entries after `index`, which must not be lower than `applied`.
    pub(crate) fn truncate_after(&mut self, index: Index) {
        assert!(index >= self.applied, "an applied entry is committed, and never truncated");
        self.replayed.truncate_after(index);
        while self.last() > index {
            let entry = self.entries.pop_back().expect("the log has an entry after `index`");
            self.bytes_since_checkpoint -= entry.payload.length();
        }
    }

    /// Adds a durable entry. If there is one with this index already, that one and all later ones are replaced.
    pub(crate) fn append(&mut self, index: Index, entry: EntryLocation) {
        if index <= self.last() {
            self.truncate_after(index.previous());
        }
        assert_eq!(index, self.last().next(), "entries have no gaps");
        self.bytes_since_checkpoint += entry.payload.length();
        self.entries.push_back(entry);
    }

    /// Points all entries after the checkpoint to their copies. Later entries follow those, so the locations stay in
    /// log order.
    pub(crate) fn use_copies(&mut self, copies: Vec<EntryLocation>) {
        let checkpointed = (self.checkpoint.applied.next().0 - self.first.0) as usize;
        for (entry, copy) in self.entries.range_mut(checkpointed..).zip(copies) {
            assert_eq!((entry.term, entry.payload.length()), (copy.term, copy.payload.length()));
            *entry = copy;
        }
    }

    /// Returns a copy of the entries' locations, which recovery can later pass to [`Shard::restore`].
    pub(crate) fn image(&self) -> VecDeque<EntryLocation> {
        self.entries.clone()
    }

    /// Puts back an earlier copy of the entries.
    pub(crate) fn restore(&mut self, entries: VecDeque<EntryLocation>) {
        self.bytes_since_checkpoint = entries.iter().map(|entry| entry.payload.length()).sum();
        self.entries = entries;
        self.replayed = Replayed::default();
    }

    /// Like [`Shard::append`], for recovery. It tolerates entries that precede the checkpoint or that a later record
    /// truncates.
    pub(crate) fn replay(&mut self, index: Index, entry: EntryLocation) {
        if index > self.last().next() {
            self.gap = true;
            return;
        }
        self.replay_truncate(index.previous());
        if index > self.checkpoint.applied {
            self.append(index, entry);
        }
    }

    /// Caches the payload of the entry that was just replayed, if the entry was appended and fits into `budget`.
    pub(crate) fn keep_payload(
        &mut self,
        index: Index,
        place: LogPosition,
        payload: &[u8],
        budget: &mut usize,
    ) {
        if index == self.last() && self.entry(index).is_some_and(|entry| entry.place == place) {
            self.replayed.keep(index, payload, budget);
        }
    }

    /// Like [`Shard::truncate_after`], for recovery.
    pub(crate) fn replay_truncate(&mut self, index: Index) {
        if index <= self.last() {
            self.gap = false;
        }
        self.truncate_after(index.max(self.checkpoint.applied));
    }

    /// Records that a newer checkpoint is durable. Up to `kept` entries from before the new checkpoint stay readable.
    /// Returns the previous checkpoint's file.
    pub(crate) fn checkpointed(
        &mut self,
        meta: CheckpointMeta,
        file: Option<Rc<CheckpointFile>>,
        kept: usize,
    ) -> Option<Rc<CheckpointFile>> {
        assert!(self.checkpoint.applied <= meta.applied && meta.applied <= self.applied);
        let mut index = self.checkpoint.applied.next();
        while index <= meta.applied {
            self.bytes_since_checkpoint -= self.entry(index).map_or(0, |entry| entry.payload.length());
            index = index.next();
        }
        self.checkpoint = meta;
        self.review_retention();
        self.drop_unkept(kept);
        std::mem::replace(&mut self.file, file)
    }

    /// Drops the entries that the checkpoint covers, except the last `kept` and those that another replica needs.
    pub(crate) fn drop_unkept(&mut self, kept: usize) {
        let held = self.holds.values().map(|after| after.next()).chain(self.retained_from());
        let held = held.min().unwrap_or(Index(u64::MAX));
        while self.first.0 + (kept as u64) <= self.checkpoint.applied.0 && self.first < held {
            self.drop_first();
        }
    }

    /// Keeps entries after the present checkpoint until [`Shard::release`].
    pub(crate) fn hold(&mut self, number: u64) {
        self.holds.insert(number, self.checkpoint.applied);
    }

    pub(crate) fn release(&mut self, number: u64, kept: usize) {
        if self.holds.remove(&number).is_some() {
            self.drop_unkept(kept);
        }
    }

    /// Updates which segments the runs of the index point to, after the runs have changed.
    pub(crate) fn update_segment_pins(&mut self, run_pins: &Pins) {
        // From now on, checkpoints and merges keep the tombstones for the keys of a new file.
        for file in self.run_files() {
            file.set_since(file.since().map_or(self.applied, |since| since.min(self.applied)));
        }
        let mut old = std::mem::take(&mut self.run_pins);
        for file in self.index.files() {
            let number = file.record().number;
            let pin = old.remove(&number).unwrap_or_else(|| run_pins.pin(file.segments().keys().copied()));
            self.run_pins.insert(number, pin);
        }
    }

    fn drop_first(&mut self) {
        assert!(self.first <= self.checkpoint.applied, "only checkpointed entries may be dropped");
        let entry = self.entries.pop_front().expect("entries reach beyond the checkpoint");
        self.before_term = entry.term;
        self.first = self.first.next();
    }

    /// Drops the checkpointed entries in segments up to `segment`, which is about to be reused. They were retained only
    /// for lagging followers.
    pub(crate) fn forget_segment(&mut self, segment: SegmentId) {
        while self.first <= self.checkpoint.applied
            && self.entries.front().is_some_and(|entry| entry.place.segment <= segment)
        {
            self.drop_first();
        }
    }

    /// The shard's state as reported to the node after recovery.
    pub(crate) fn recovered(&self, shard: ShardId) -> RecoveredShard {
        let mut terms: Vec<(Index, Term)> = Vec::new();
        let mut index = self.first;
        for entry in &self.entries {
            if terms.last().is_none_or(|(_, term)| *term != entry.term) {
                terms.push((index, entry.term));
            }
            index = index.next();
        }
        RecoveredShard {
            shard,
            replica: self.replica,
            hard_state: self.hard_state,
            checkpoint: self.checkpoint.clone(),
            terms,
            last_index: self.last(),
            suspect: self.suspect.clone(),
            is_state_corrupt: self.damaged.is_some(),
        }
    }
}
