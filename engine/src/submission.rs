//! What a caller gives to the log in one go: entries, truncations and hard states of any shards.

use std::collections::BTreeMap;

use crate::types::{EntryRecord, HardState, Index, PAYLOAD_BYTES_MAX, ShardId};

/// One change of a shard's log, in the order in which it must reach the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    TruncateAfter(Index),
    Entry(EntryRecord),
}

/// Changes of any shards that are written together. Within a shard they keep their order, except that the last hard
/// state goes first: where an entry is found on disk, the term in which it was accepted is found too.
///
/// After a crash each shard has a prefix of its changes. Only when [`crate::Store::write`] returns is it certain that
/// all are there.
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

    /// Whether the entries of this batch may use the reserve of a full disk ([`crate::Options::reserve_bytes`]), as
    /// entries may that free space or take next to none: deletes and configurations, for instance. By default they
    /// may not.
    pub fn may_use_reserve(&mut self, may: bool) {
        self.may_use_reserve = may;
    }

    /// Adds an entry. If the log has an entry with this index already, the log is cut off there first.
    pub fn entry(&mut self, shard: ShardId, entry: EntryRecord) {
        assert!(entry.payload.len() <= PAYLOAD_BYTES_MAX, "the front door bounds what an entry holds");
        assert!(entry.index > Index(0), "entries start at index 1");
        self.bytes += entry.payload.len() + crate::record::RECORD_HEADER_BYTES;
        self.changes.push((shard, Change::Entry(entry)));
    }

    /// Replaces the shard's hard state. The last one in a batch counts.
    pub fn hard_state(&mut self, shard: ShardId, state: HardState) {
        if self.hard_states.insert(shard, state).is_none() {
            self.bytes += crate::record::RECORD_HEADER_BYTES + crate::record::HARD_STATE_BYTES;
        }
    }

    /// Removes all entries after `index`. Those of this batch are not written at all: a batch that failed halfway is
    /// written again from its start, and they would leave a gap in a log that has been cut already.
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

    /// About how many bytes this adds to the log.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.hard_states.is_empty() && self.changes.is_empty()
    }
}
