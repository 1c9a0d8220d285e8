//! The unit that a caller submits to the log: entries, truncations and hard states of any shards.

use std::collections::BTreeMap;

use crate::types::{EntryRecord, HardState, Index, PAYLOAD_BYTES_MAX, ShardId};

/// One change of a shard's log, in the order in which it must reach the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    TruncateAfter(Index),
    Entry(EntryRecord),
}

/// Changes of any shards that are written together. A shard's changes keep their order, except that its last hard state
/// is written first. So an entry is never durable without the term in which it was accepted.
///
/// After a crash, each shard has a prefix of its changes. All are durable once [`crate::Store::write`] returns.
#[derive(Clone, Default, Debug)]
pub struct Batch {
    pub(crate) hard_states: BTreeMap<ShardId, HardState>,
    pub(crate) changes: Vec<(ShardId, Change)>,
    bytes: usize,
    pub(crate) may_use_reserve: bool,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets whether this batch's entries may use the disk reserve ([`crate::Options::reserve_bytes`]). Allow it for
    /// entries that free space or take almost none, such as deletes and membership changes. The default is false.
    pub fn may_use_reserve(&mut self, may: bool) {
        self.may_use_reserve = may;
    }

    /// Adds an entry. If the log already has an entry with this index, that entry and all later ones are replaced.
    pub fn entry(&mut self, shard: ShardId, entry: EntryRecord) {
        assert!(entry.payload.len() <= PAYLOAD_BYTES_MAX, "request validation bounds the payload");
        assert!(entry.index > Index(0), "entries start at index 1");
        self.bytes += entry.payload.len() + crate::record::RECORD_HEADER_BYTES;
        self.changes.push((shard, Change::Entry(entry)));
    }

    /// Sets the shard's hard state. The last call for a shard wins.
    pub fn hard_state(&mut self, shard: ShardId, state: HardState) {
        if self.hard_states.insert(shard, state).is_none() {
            self.bytes += crate::record::RECORD_HEADER_BYTES + crate::record::HARD_STATE_BYTES;
        }
    }

    /// Removes all entries after `index`. Entries that this removes from the batch itself are never written. Otherwise,
    /// retrying a partly failed batch from its start would write them after the log was truncated, and leave a gap.
    pub fn truncate_after(&mut self, shard: ShardId, index: Index) {
        self.changes.retain(|(of, change)| match change {
            Change::Entry(entry) if *of == shard && entry.index > index => {
                self.bytes -= entry.payload.len() + crate::record::RECORD_HEADER_BYTES;
                false
            }
            Change::Entry(_) | Change::TruncateAfter(_) => true,
        });
        self.bytes += crate::record::RECORD_HEADER_BYTES;
        self.changes.push((shard, Change::TruncateAfter(index)));
    }

    /// Adds the changes of a batch for other shards.
    pub fn append(&mut self, mut other: Self) {
        self.hard_states.append(&mut other.hard_states);
        self.changes.append(&mut other.changes);
        self.bytes += other.bytes;
    }

    /// About how many bytes this adds to the log.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.hard_states.is_empty() && self.changes.is_empty()
    }
}
