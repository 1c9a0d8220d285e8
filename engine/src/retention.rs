//! Retains the entries that a lagging replica needs, so that a short outage costs what was missed and not a snapshot.
//!
//! The caller names the first entry to retain. The store abandons that request when a snapshot has become the better
//! way, or when it cannot afford the request:
//!
//! - The missed entries are larger than the shard's data.
//! - The retained log, which also holds other shards' entries, is larger than the data of all lagging shards and than
//!   [`SEGMENTS_MIN`] segments.
//! - The entries' locations take more memory than the memtables may.
//! - The disk is low on space.
//!
//! Retention is not durable. A restart finds only the entries after the checkpoint.

use crate::inner::Inner;
use crate::shard::{EntryLocation, Shard};
use crate::store::Store;
use crate::types::{Index, SegmentId, ShardId};

/// How many segments may be retained, however small the lagging shards are.
const SEGMENTS_MIN: u64 = 4;

/// What one shard retains.
#[derive(Default)]
pub(crate) struct Retention {
    from: Option<Index>,
    /// Requests up to this entry are ignored.
    abandoned: Index,
    /// The size of the shard's data at its last checkpoint.
    snapshot_bytes: u64,
}

impl Retention {
    fn abandon(&mut self) {
        self.abandoned = self.from.take().unwrap_or(self.abandoned);
    }
}

impl Store {
    /// Keeps a shard's entries readable beyond its checkpoints, within limits. `needed` has the next entry of each
    /// replica that may lag; one that can no longer catch up from the log is ignored. Replaces the previous request.
    pub fn retain_entries(&self, shard: ShardId, needed: impl IntoIterator<Item = Index>) {
        let mut shards = self.inner.shards.borrow_mut();
        let Some(state) = shards.get_mut(&shard) else { return };
        let (lowest, before) =
            (state.first().max(state.retention.abandoned.next()), state.retained_segment());
        state.retention.from = needed.into_iter().filter(|index| *index >= lowest).min();
        if before.is_some() && state.retained_segment() != before {
            state.drop_unkept(self.inner.options.entries_retained);
            self.inner.maintenance_wake.notify();
        }
    }
}

impl Shard {
    /// The first entry that only a lagging replica needs.
    pub(crate) fn retained_from(&self) -> Option<Index> {
        self.retention.from.filter(|from| (self.first()..=self.checkpoint.applied).contains(from))
    }

    fn retained_segment(&self) -> Option<SegmentId> {
        Some(self.entry(self.retained_from()?)?.place.segment)
    }

    /// Abandons the request if the new checkpoint is smaller than the entries that lead to it.
    pub(crate) fn review_retention(&mut self) {
        self.retention.snapshot_bytes = self.index.bytes_estimate();
        let Some(from) = self.retained_from() else { return };
        let missed = (from.0..=self.checkpoint.applied.0).filter_map(|index| self.entry(Index(index)));
        if missed.map(|entry| entry.payload.length()).sum::<u64>() > self.retention.snapshot_bytes {
            self.retention.abandon();
        }
    }
}

impl Inner {
    /// The oldest segment that a lagging replica needs.
    pub(crate) fn oldest_retained(&self) -> Option<SegmentId> {
        self.shards.borrow().values().filter_map(Shard::retained_segment).min()
    }

    /// Abandons the oldest requests until the log can afford the rest.
    pub(crate) fn limit_retention(&self) {
        let needed = self.oldest_required();
        while let Some(oldest) = self.oldest_retained() {
            let shards = self.shards.borrow();
            let (mut entries, mut snapshot_bytes) = (0, 0);
            for (shard, from) in shards.values().filter_map(|shard| Some((shard, shard.retained_from()?))) {
                entries += (shard.checkpoint.applied.0 - from.0) as usize;
                snapshot_bytes += shard.retention.snapshot_bytes;
            }
            let segments_max = SEGMENTS_MIN.max(snapshot_bytes / u64::from(self.segment_bytes()));
            if needed.0.saturating_sub(oldest.0) <= segments_max
                && entries * size_of::<EntryLocation>() <= self.budgets.get().memtable
                && !self.is_disk_low.get()
            {
                return;
            }
            drop(shards);
            self.abandon_retention_before(SegmentId(oldest.0 + 1));
        }
    }

    /// Abandons the requests that retain a segment before `end`.
    pub(crate) fn abandon_retention_before(&self, end: SegmentId) {
        let mut shards = self.shards.borrow_mut();
        for shard in shards.values_mut().filter(|shard| shard.retained_segment().is_some_and(|it| it < end)) {
            shard.retention.abandon();
            shard.drop_unkept(self.options.entries_retained);
        }
    }
}
