//! The secondary indexes of one shard, as replicated state.
//!
//! Every command that stores a value also inserts its **entries** in each index that covers the key, atomically with
//! the change. It does not remove the entries of the previous value, so puts stay blind.
//!
//! Invariant: in a ready index, every stored key has an entry for each term of its value. While the index is
//! being built, this holds for the keys before the build's position, and for those written since it was added. There
//! may be other, **stale** entries, so a reader must check each entry against the key's value.
//!
//! # Why replicas compute the terms
//!
//! Terms in a command could be encoded before an index exists, and applied after the builder has passed their key, as
//! in a prepared transaction. So every replica parses the value when it applies the put, which makes
//! `krita_json::IndexFields` **a disk format**: all releases must compute the same terms from the same bytes. Golden
//! vectors pin the function, and the entries are part of the state hash. A different term needs a new kind of index.
//!
//! # Stale definitions
//!
//! Shard 0 issues rising ids that are at least the log time, so they stay unique after a forced recovery. A leader's
//! copy of the definitions may lag. It therefore drops an index only if that copy has issued an id at least as high,
//! and a shard ignores an id that is not above the highest that it has added.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::{Change, KeyRange};
use krita_json::Spelling;
use krita_proto::routing::KEY_BYTES_MAX;

use crate::command::index::{BuildBatch, CLEANING_ENDS, IndexStep};
use crate::command::{CommandError, Reader, WriteCommand};
use crate::spaces::INDEXES;
use crate::{Applied, Changes, Machine, MachineError, OperationOutcome, Outcome};

mod derivation;
mod entry;
mod last_inserts;
mod live;
mod prefix_tree;
mod stamp;
#[cfg(test)]
mod tests;

pub use entry::{
    Definition, FIELDS_BYTES_MAX, ID_BYTES, IndexId, PREFIX_BYTES_MAX, Scope, VALUE_ENTRIES_MAX, entry_key,
    entry_prefix, id_of, probed_prefix,
};
pub(super) use entry::{put_string, take_string};
use last_inserts::{EntryHash, LastInserts};
pub use live::LiveIndexes;
pub use prefix_tree::PrefixTree;
pub use stamp::Stamp;

/// The most indexes in a cluster.
pub const INDEXES_MAX: usize = 1024;

/// The limit for adding an index with text terms, which only old logs do.
pub const TEXT_INDEXES_MAX: usize = 64;

/// The maximum number of indexes that a shard maintains. An index with text terms counts twice while it is rebuilt.
const LIVE_MAX: usize = INDEXES_MAX + TEXT_INDEXES_MAX;

/// The maximum number of indexes on a shard, including dropped ones that still have entries.
const TRACKED_MAX: usize = 2 * LIVE_MAX;

/// The maximum length of a build's position: one byte more than the longest key.
pub(super) const POSITION_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

/// The bit of an encoded `keys_built` that marks [`Spelling::Utc`].
const ONLY_UTC: u64 = 1 << 63;

/// The maximum size of the encoded state, in bytes.
pub(super) const INDEXES_BYTES_MAX: usize = 3 * 8
    + (2 + LIVE_MAX * (entry::DEFINITION_BYTES_MAX + 2 * 8 + 2 + POSITION_BYTES_MAX))
    + (2 + TRACKED_MAX * ID_BYTES)
    + (2 + last_inserts::ENCODED_BYTES);

/// What a shard knows about its indexes, apart from the entries.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Indexes {
    /// The indexes that have not been dropped; at most [`LIVE_MAX`]. The leader's views share them.
    live: Arc<LiveIndexes>,
    /// The dropped indexes that may still have entries. This list and `live` together have at most [`TRACKED_MAX`]
    /// indexes.
    dropped: Vec<IndexId>,
    /// The highest id that was ever added.
    last_id: IndexId,
    last_write: u64,
    cleaned_through: u64,
    last_inserts: LastInserts,
}

/// One index on one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardIndex {
    /// What it indexes.
    pub definition: Definition,
    /// The number of keys that its build has examined.
    pub keys_built: u64,
    /// The progress of the index's build.
    pub phase: Phase,
    /// The spelling of all times that the index has ever had. It never returns to `Utc`, so it holds for old views too.
    pub spelling: Spelling,
}

impl ShardIndex {
    /// Whether the index is still being built.
    pub fn is_building(&self) -> bool {
        matches!(self.phase, Phase::Building { .. })
    }
}

/// The progress of an index build.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Writes maintain the index, but queries cannot use it yet.
    Building {
        /// The keys from this one on have yet to be examined.
        next: Bytes,
    },
    /// The build is complete.
    Ready {
        /// The log index of the command that completed the build; not 0.
        since: u64,
    },
}

impl Indexes {
    /// The indexes that writes maintain, sorted by id.
    pub fn live(&self) -> &[ShardIndex] {
        self.live.all()
    }

    /// The indexes that writes maintain now. Later commands do not change the result.
    pub fn shared(&self) -> &Arc<LiveIndexes> {
        &self.live
    }

    /// The index with this id, unless it has been dropped.
    pub fn get(&self, id: IndexId) -> Option<&ShardIndex> {
        self.live.get(id)
    }

    /// Whether the index is complete in a view of the shard at this log index, and has not been dropped since.
    pub fn is_ready_at(&self, id: IndexId, log_index: u64) -> bool {
        self.get(id).is_some_and(|index| matches!(index.phase, Phase::Ready { since } if since <= log_index))
    }

    /// The dropped indexes whose entries have yet to be removed.
    pub fn dropped(&self) -> &[IndexId] {
        &self.dropped
    }

    /// The highest id that was ever added.
    pub fn last_id(&self) -> IndexId {
        self.last_id
    }

    /// Whether [`IndexStep::Add`] would add this index. An id is added at most once.
    pub fn can_add(&self, definition: &Definition) -> bool {
        let live_max = if definition.has_text_terms() { TEXT_INDEXES_MAX } else { LIVE_MAX };
        definition.id > self.last_id
            && self.live().len() < live_max
            && self.live().len() + self.dropped.len() < 2 * live_max
    }

    /// The log index of the last command that put or deleted a covered key, and so may have made an entry stale.
    pub fn last_write(&self) -> u64 {
        self.last_write
    }

    /// Whether stale entries may remain from the writes that no checkpoint has cleaned.
    pub fn needs_sweep(&self) -> bool {
        self.cleaned_through == CLEANING_ENDS
    }

    /// Whether checkpoints remove the stale entries of new writes.
    pub fn is_cleaned_by_checkpoints(&self) -> bool {
        self.cleaned_through >= CLEANING_ENDS
    }

    /// Whether some index covers the key.
    #[inline]
    pub fn cover(&self, key: &[u8]) -> bool {
        self.live.covering(key).next().is_some()
    }

    /// Encodes the indexes' section of the machine state; `docs/internals/disk_format.md` has its layout. `None` if the
    /// shard never had an index.
    pub(super) fn encode(&self) -> Option<Bytes> {
        if self.last_id == IndexId(0) {
            return None;
        }
        let mut out = BytesMut::new();
        for field in [self.last_id.0, self.last_write, self.cleaned_through] {
            out.put_u64_le(field);
        }
        out.put_u16_le(self.live().len() as u16);
        for ShardIndex { definition, keys_built, phase, spelling } in self.live() {
            definition.encode(&mut out);
            out.put_u64_le(keys_built | if *spelling == Spelling::Utc { ONLY_UTC } else { 0 });
            match phase {
                Phase::Ready { since } => out.put_u64_le(*since),
                Phase::Building { next } => {
                    out.put_u64_le(0);
                    put_string(&mut out, next);
                }
            }
        }
        out.put_u16_le(self.dropped.len() as u16);
        self.dropped.iter().for_each(|id| out.put_u64_le(id.0));
        self.last_inserts.encode(&mut out);
        Some(out.freeze())
    }

    /// Reads what [`Self::encode`] returned.
    pub(super) fn decode(section: Option<&Bytes>) -> Result<Self, MachineError> {
        let Some(section) = section else { return Ok(Self::default()) };
        let mut reader = Reader::new(section);
        let indexes = Self::read(&mut reader).ok().filter(|indexes| reader.is_at_end() && indexes.is_valid());
        indexes.ok_or(MachineError("its index section is corrupt"))
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let last_id = IndexId(reader.u64("last id")?);
        let (last_write, cleaned_through) = (reader.u64("last write")?, reader.u64("last cleaned write")?);
        let live = (0..reader.u16("number of indexes")?).map(|_| {
            let (definition, keys_built) = (Definition::decode(reader)?, reader.u64("keys built")?);
            let phase = match reader.u64("log index of readiness")? {
                0 => Phase::Building { next: Bytes::copy_from_slice(&take_string(reader, "position")?) },
                since => Phase::Ready { since },
            };
            let spelling = if keys_built & ONLY_UTC == 0 { Spelling::Any } else { Spelling::Utc };
            Ok(ShardIndex { definition, keys_built: keys_built & !ONLY_UTC, phase, spelling })
        });
        let live = Arc::new(live.collect::<Result<LiveIndexes, CommandError>>()?);
        let dropped = (0..reader.u16("number of dropped indexes")?).map(|_| reader.u64("id").map(IndexId));
        let dropped = dropped.collect::<Result<_, _>>()?;
        let last_inserts = LastInserts::decode(reader)?;
        Ok(Self { live, dropped, last_id, last_write, cleaned_through, last_inserts })
    }

    fn is_valid(&self) -> bool {
        let is_valid = |ShardIndex { definition, phase, .. }: &ShardIndex| {
            let is_too_long = matches!(phase, Phase::Building { next } if next.len() > POSITION_BYTES_MAX);
            definition.is_valid() && definition.id <= self.last_id && !is_too_long
        };
        (IndexId(1)..=IndexId::MAX).contains(&self.last_id)
            && self.live().len() <= LIVE_MAX
            && self.live().len() + self.dropped.len() <= TRACKED_MAX
            && self.live().iter().all(is_valid)
            && self.live().is_sorted_by(|first, second| first.definition.id < second.definition.id)
            && self.dropped.iter().all(|id| *id <= self.last_id && self.get(*id).is_none())
    }

    fn add(&mut self, definition: &Definition, spelling: Spelling) {
        if self.can_add(definition) {
            self.last_id = definition.id;
            let phase = Phase::Building { next: definition.prefix.clone() };
            Arc::make_mut(&mut self.live).push(ShardIndex {
                definition: definition.clone(),
                keys_built: 0,
                spelling,
                phase,
            });
        }
    }

    /// Applies a build batch without checking the keys' current values. If a key was written after the leader read it,
    /// that write has inserted its own entry.
    fn build(&mut self, batch: &BuildBatch, log_index: u64, changes: &mut Changes) {
        let continues =
            |index: &&mut ShardIndex| matches!(&index.phase, Phase::Building { next } if *next == batch.from);
        let Some(index) = Arc::make_mut(&mut self.live).get_mut(batch.id).filter(continues) else { return };
        index.keys_built = (index.keys_built + u64::from(batch.keys)).min(!ONLY_UTC);
        if batch.spelling == Spelling::Any {
            index.spelling = Spelling::Any;
        }
        index.phase = match batch.next.is_empty() {
            true => Phase::Ready { since: log_index },
            false => Phase::Building { next: Bytes::copy_from_slice(&batch.next) },
        };
        let stamp_bytes = if index.definition.scope == Scope::Tags { Stamp::BYTES } else { 0 };
        changes.extend(batch.entries.iter().cloned().map(|mut entry| {
            let stamp = entry.split_off(entry.len().saturating_sub(stamp_bytes));
            insert(entry, stamp)
        }));
    }

    /// Drops an index. If its id is below that of the oldest live index, its entries are trimmed at once. Otherwise the
    /// leader purges them.
    fn drop_index(&mut self, id: IndexId, changes: &mut Changes) {
        if self.get(id).is_none() {
            return;
        }
        self.live = Arc::new(self.live().iter().filter(|index| index.definition.id != id).cloned().collect());
        self.dropped.push(id);
        let oldest = self.live().first().map_or(self.last_id.next(), |index| index.definition.id);
        self.dropped.retain(|dropped| *dropped > oldest);
        changes.push(Change::Trim { space: INDEXES, below: oldest.entries().start });
        if self.live().is_empty() {
            self.last_inserts = LastInserts::default();
        }
    }

    /// Deletes the entries of an index, if it was dropped.
    fn purge(&mut self, id: IndexId, changes: &mut Changes) {
        if self.dropped.contains(&id) {
            self.dropped.retain(|dropped| *dropped != id);
            let entries = id.entries();
            changes.push(Change::DeleteRange {
                space: INDEXES,
                keys: KeyRange { start: entries.start, end: Some(entries.end) },
            });
        }
    }

    /// Removes the entries that were stale at log index `checked`, unless a put may have inserted them again since. A
    /// result's `existed` says whether that entry was removed.
    fn remove(&self, checked: u64, entries: &[Bytes], changes: &mut Changes) -> Vec<OperationOutcome> {
        let results = entries.iter().map(|entry| {
            let is_live = id_of(entry).is_some_and(|id| self.get(id).is_some());
            let is_kept = is_live && self.last_inserts.may_be_after(EntryHash::of(entry), checked);
            changes.extend((!is_kept).then(|| Change::Remove { space: INDEXES, key: entry.clone() }));
            OperationOutcome { version: 0, existed: !is_kept, sum: None }
        });
        results.collect()
    }
}

impl Machine {
    /// The state of the shard's secondary indexes.
    pub fn indexes(&self) -> &Indexes {
        &self.indexes
    }

    pub(super) fn apply_index_step(&mut self, step: &IndexStep) -> Applied {
        let (log_index, indexes) = (self.applied_index, &mut self.indexes);
        let mut applied = Outcome::Finished.alone();
        match step {
            IndexStep::Add(definition) => indexes.add(definition, Spelling::Any),
            IndexStep::AddUtc(definition) => indexes.add(definition, Spelling::Utc),
            IndexStep::Build(batch) => {
                indexes.build(batch, log_index, &mut applied.changes);
                let is_complete = |index: &ShardIndex| index.phase == Phase::Ready { since: log_index };
                if indexes
                    .get(batch.id)
                    .is_some_and(|index| index.definition.is_probed() && is_complete(index))
                {
                    // A write in flight may have probed for an entry that was not built yet.
                    self.void_clearances();
                }
            }
            IndexStep::Drop(id) => indexes.drop_index(*id, &mut applied.changes),
            IndexStep::Forget(id) => indexes.dropped.retain(|dropped| dropped != id),
            IndexStep::Purge(id) => indexes.purge(*id, &mut applied.changes),
            IndexStep::Remove { checked, entries } => {
                applied.outcome = Outcome::Applied(indexes.remove(*checked, entries, &mut applied.changes));
            }
            // A shard that never had an index does not store this state, so its replicas could come to disagree.
            IndexStep::Cleaned(stage @ CLEANING_ENDS..) if indexes.last_id > IndexId(0) => {
                indexes.cleaned_through = indexes.cleaned_through.max(*stage);
            }
            IndexStep::Cleaned(through) => {
                indexes.cleaned_through = indexes.cleaned_through.max(indexes.last_write.min(*through));
            }
        }
        self.mix(applied.changes.len() as u64, 40 << 32, &[]);
        applied
    }

    /// Appends the index entries to the changes of a command that has just been applied.
    #[inline(never)]
    pub(super) fn add_to_indexes(
        &mut self,
        command: &WriteCommand,
        Applied { changes, version, .. }: &mut Applied,
    ) {
        let placement = self.placement();
        let Indexes { live, last_write, last_inserts, .. } = &mut self.indexes;
        let (mut digest, mut respelled) = (0_u64, Vec::new());
        let versions = command.imported_versions().chain(std::iter::repeat(*version));
        for (position, version) in (0..changes.len()).zip(versions) {
            let Some((key, value)) = written(&changes[position]) else { continue };
            if live.covering(key).next().is_none() {
                continue;
            }
            *last_write = self.applied_index;
            let (Some(value), Change::Put { checksum, .. } | Change::Computed { checksum, .. }) =
                (value, &changes[position])
            else {
                continue;
            };
            let stamp = Stamp::new(version, *checksum);
            for entry in live.entries_with_spelling(placement, key, value, |id| respelled.push(id)) {
                let hash = EntryHash::of(&entry);
                last_inserts.record(hash, self.applied_index);
                digest = digest.wrapping_add(hash.0);
                let index = id_of(&entry).and_then(|id| live.get(id)).expect("the entry is of a live index");
                let is_stamped = index.definition.scope == Scope::Tags;
                changes.push(insert(
                    entry,
                    if is_stamped { Bytes::copy_from_slice(stamp.as_bytes()) } else { Bytes::new() },
                ));
            }
        }
        for id in respelled {
            Arc::make_mut(live).get_mut(id).expect("the index covers a key").spelling = Spelling::Any;
        }
        if digest != 0 {
            // Hash the entries, so that the state hashes differ if replicas compute different terms.
            self.mix(digest, 41 << 32, &[]);
        }
    }
}

/// The key that a change writes, with its new value. The value is `None` if the change deletes the key.
#[inline]
pub fn written(change: &Change) -> Option<(&Bytes, Option<&Bytes>)> {
    match change {
        Change::Put { key, value, .. } | Change::Computed { key, value, .. } => Some((key, Some(value))),
        Change::Delete { key } => Some((key, None)),
        Change::Touch { .. }
        | Change::Renew { .. }
        | Change::Insert { .. }
        | Change::Remove { .. }
        | Change::Trim { .. }
        | Change::DeleteRange { .. }
        | Change::DeleteWhere { .. } => None,
    }
}

fn insert(entry: Bytes, stamp: Bytes) -> Change {
    Change::Insert { space: INDEXES, key: entry, value: stamp }
}
