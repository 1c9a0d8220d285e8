//! Makes the removal of many keys cost about one read of their blocks, whatever removes them.
//!
//! Every key still gets a tombstone, so the layers above the engine see ordinary deletes. Three things save the rest:
//!
//! 1. A delete removes its key's derived entries while the value is cached, so the checkpoint does not read it again.
//! 2. It counts its key in the cached block, so that merges skip the blocks that are left empty.
//! 3. Merges wait until the deletes have ended, so that they copy no key which is about to be deleted.

use std::time::Duration;

use krita_runtime::Instant;

use crate::backlog::RUNS_MAX;
use crate::derived::{CLEANED, Derivation};
use crate::index::ShardIndex;
use crate::inner::Inner;
use crate::shard::Shard;
use crate::store::Store;
use crate::types::{Change, Index, ShardId};

/// An entry with this many deletes is worth [`Store::apply_deletes`].
pub const BULK_DELETES_MIN: usize = 16;

/// A shard is shrinking after this many deletes, if it had at most one put for every [`DELETES_PER_PUT`] of them.
const SHRINKING_DELETES_MIN: u64 = 1_024;
const DELETES_PER_PUT: u64 = 4;

/// A bulk delete has ended after a pause of this length. Merges then wait for its last checkpoint, within a limit.
pub(crate) const END_PAUSE: Duration = Duration::from_secs(2);
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_secs(15);

/// The most work for the derived entries of one log entry, in bytes of values. A derived entry adds [`ENTRY_WORK`].
/// Applying does not yield, so the rest is left to the checkpoint. This covers a range delete's batch of 1,000 indexed
/// documents of 4 KiB.
const CLEANING_WORK_MAX: usize = 8 << 20;
const ENTRY_WORK: usize = 512;

/// The writes of a shard since its latest bulk delete began.
#[derive(Default)]
pub(crate) struct BulkDelete {
    deletes: u64,
    puts: u64,
    /// The time and the entry of the last delete.
    last_at: Instant,
    last_entry: Index,
}

impl BulkDelete {
    #[inline]
    pub(crate) fn count_put(&mut self) {
        self.puts += 1;
    }

    fn count_delete(&mut self, now: Instant, entry: Index) {
        if now.since(self.last_at) > END_PAUSE {
            *self = Self::default();
        }
        (self.deletes, self.last_at, self.last_entry) = (self.deletes + 1, now, entry);
    }

    /// The time since the last delete, if the shard has shrunk. A queue or a cache does not: its deletes never end.
    fn pause(&self, now: Instant) -> Option<Duration> {
        (self.deletes >= SHRINKING_DELETES_MIN.max(self.puts * DELETES_PER_PUT))
            .then(|| now.since(self.last_at))
    }
}

impl Shard {
    /// Whether the shard's merges wait for a bulk delete.
    pub(crate) fn is_shrinking(&self, now: Instant) -> bool {
        self.bulk_delete.pause(now).is_some_and(|pause| pause < END_PAUSE) || self.has_finished_shrinking(now)
    }

    /// Whether a bulk delete has ended, and a checkpoint must write its last tombstones before the merge.
    pub(crate) fn has_finished_shrinking(&self, now: Instant) -> bool {
        self.bulk_delete.pause(now).is_some_and(|pause| (END_PAUSE..CHECKPOINT_WAIT_MAX).contains(&pause))
            && self.checkpoint.applied < self.bulk_delete.last_entry
            && self.index.has_dense_tombstones()
    }
}

/// Whether the merges of a shrinking shard's key space can wait without slowing down its readers.
pub(crate) fn can_wait(index: &ShardIndex) -> bool {
    index.runs().len() <= RUNS_MAX && !index.is_merge_paid_for()
}

impl Store {
    /// Like [`Store::apply_versioned`], but cheaper in the end if the entry has many deletes. `derivation` is what a
    /// checkpoint after this entry would get. The derived entries of a put must follow any delete of its key.
    pub fn apply_deletes(
        &self,
        shard: ShardId,
        index: Index,
        changes: impl IntoIterator<Item = (Index, Change)>,
        derivation: Option<&dyn Derivation>,
    ) {
        let (inner, now, mut work) = (&self.inner, self.inner.runtime.now(), 0);
        inner.apply_entry(shard, index, |shard, payload| {
            for (version, change) in changes {
                let Change::Delete { key } = change else {
                    inner.apply_change(shard, payload, version, change);
                    continue;
                };
                inner.statistics.borrow_mut().keys_written += 1;
                shard.bulk_delete.count_delete(now, index);
                work += inner.delete(shard, &key, version, derivation.filter(|_| work < CLEANING_WORK_MAX));
            }
        });
    }
}

impl Inner {
    /// Deletes a key, and its derived entries if its value is at hand. Returns the work that those took.
    fn delete(
        &self,
        shard: &mut Shard,
        key: &[u8],
        version: Index,
        derivation: Option<&dyn Derivation>,
    ) -> usize {
        let mut work = 0;
        let applied = shard.applied;
        shard.index.delete_cached(key, applied, |slot| {
            if let Some(derivation) = derivation.filter(|it| it.covers(key))
                && let Some(value) = slot.as_ref().and_then(|slot| slot.inline_value(key))
                && let Some(space) = shard.spaces.index_mut(derivation.space())
            {
                // One checkpoint publishes all memtables of a shard, so these tombstones are durable with the key's.
                let entries = derivation.entries_of(key, value);
                entries.iter().for_each(|entry| space.delete(entry, Index(0), applied));
                self.statistics.borrow_mut().stale_entries_removed += entries.len() as u64;
                work = value.len() + entries.len() * ENTRY_WORK;
                return CLEANED;
            }
            version
        });
        work
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_shrinks_only_while_deletes_far_outnumber_puts() {
        let (mut bulk, now) = (BulkDelete::default(), Instant::default() + Duration::from_secs(9));
        (0..5_000).for_each(|_| bulk.count_put());
        (0..2_000).for_each(|_| bulk.count_delete(now, Index(1)));
        (0..500).for_each(|_| bulk.count_put());
        assert_eq!(bulk.pause(now + END_PAUSE), Some(END_PAUSE), "earlier puts do not count");
        bulk.count_put();
        assert_eq!(bulk.pause(now), None);
    }
}
