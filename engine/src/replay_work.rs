//! Estimates the replay work of a restart: the entries that were applied since each shard's last checkpoint.
//!
//! Thresholds in bytes bound the replay of puts, but not of deletes: a delete is a few bytes long, and replaying it
//! needs a lookup in the runs. So the store also counts work, and requests a checkpoint above
//! [`crate::Options::replay_work_max`]. A clean shutdown checkpoints nearly all of it.

use std::cmp::Reverse;

use crate::shard::Shard;
use crate::store::Store;
use crate::types::ShardId;

/// Replaying a delete costs about as much as replaying this many entries that need no lookup.
const WORK_PER_DELETE: u64 = 8;

/// The most replay work that a clean shutdown may leave in one log. Replaying this much is quicker than checkpointing
/// many shards.
const SHUTDOWN_WORK_MAX: u64 = 10_000;
/// Reading this many bytes of entries counts as one unit of work at shutdown.
const BYTES_PER_WORK: u64 = 1 << 10;

impl Shard {
    /// How many entries were applied since the last checkpoint.
    pub(crate) fn entries_to_replay(&self) -> u64 {
        self.applied.0 - self.checkpoint.applied.0
    }

    /// The replay work that the memtable budget does not limit. Entries that added a value to the memtable are
    /// excluded, because they count against that budget. So inserts never cause more checkpoints than their size
    /// requires.
    pub(crate) fn replay_work(&self) -> u64 {
        let memtables = self.index.memtable_counts();
        self.entries_to_replay().saturating_sub(memtables.puts()) + memtables.tombstones * WORK_PER_DELETE
    }

    /// All replay work, including inserts and the bytes to read.
    fn total_replay_work(&self) -> u64 {
        self.replay_work()
            + self.index.memtable_counts().puts()
            + self.bytes_since_checkpoint / BYTES_PER_WORK
    }
}

impl Store {
    /// The shards to checkpoint before a clean shutdown, so that the next start has almost nothing to replay. The shard
    /// with the most work comes first, since the caller may run out of time. Empty if replay is short already.
    pub fn checkpoints_before_shutdown(&self) -> Vec<ShardId> {
        let head = self.inner.log.borrow().head.segment;
        let shards = self.inner.shards.borrow();
        let mut able: Vec<_> = shards.iter().filter(|(_, shard)| shard.can_checkpoint()).collect();
        able.sort_by_cached_key(|(_, shard)| Reverse(shard.total_replay_work()));
        let mut left: u64 = able.iter().map(|(_, shard)| shard.total_replay_work()).sum();
        let mut due = Vec::new();
        for (id, shard) in able {
            // Even one entry to replay in an old segment makes recovery read every later segment.
            let is_old = shard.first_needed().is_some_and(|place| place.segment < head);
            if left > SHUTDOWN_WORK_MAX || is_old {
                left -= shard.total_replay_work();
                due.push(*id);
            }
        }
        due
    }

    /// Whether a checkpoint, an installation or a removal of the shard is in progress. [`Store::checkpoint`] is refused
    /// meanwhile.
    pub fn is_busy(&self, shard: ShardId) -> bool {
        self.inner.gates.borrow().get(&shard).is_some_and(|gate| gate.is_held())
    }

    /// Whether a checkpoint of the shard would record anything new.
    pub fn has_changed_since_checkpoint(&self, shard: ShardId) -> bool {
        let has_changed = |shard: &Shard| {
            shard.can_checkpoint()
                || shard.index.memtable_counts().items > 0
                || self.inner.erasure.has_old_checkpoint(shard)
        };
        self.inner.shards.borrow().get(&shard).is_some_and(has_changed)
    }
}
