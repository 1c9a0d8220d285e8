//! Lets a shard apply entries in memory only, while the state of some keys is unknown. It runs on the store's core.
//!
//! A *fork* starts at a checkpoint, so the memtables hold exactly its changes. No checkpoint is written during it, and
//! garbage collection frees no segment that the shard points to. Merges, repairs and Raft snapshots use only the runs.
//! Discarding the memtables therefore returns to the checkpoint, as a crash does.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;

use crate::error::{Corruption, ReadError};
use crate::inner::Inner;
use crate::range::{Direction, KeyRange, ScanRange, successor};
use crate::shard::Shard;
use crate::store::Store;
use crate::types::{SegmentId, ShardId, Space};

impl Store {
    /// Starts a fork, unless the shard has changed since its checkpoint. `cause` is the error of its unknown keys.
    pub fn fork(&self, shard: ShardId, cause: Corruption) -> bool {
        let is_clean = |state: &Shard| {
            state.damaged.is_none()
                && state.applied == state.checkpoint.applied
                && state.indexes().all(|(_, index)| index.memtables().all(|memtable| memtable.is_empty()))
        };
        if self.is_busy(shard) || self.with(shard, is_clean) != Some(true) {
            return false;
        }
        self.change_shard(shard, |state| {
            // What the fork computes must not depend on a cached copy of a lost block.
            state.index.reset_to_runs();
            state.run_files().for_each(|file| file.evict_lost());
            state.fork = Some(cause);
        });
        true
    }

    /// Returns a forked shard to its checkpoint. The later entries must be applied again.
    pub fn discard_fork(&self, shard: ShardId) {
        self.change_shard(shard, |state| {
            if state.fork.take().is_some() {
                state.applied = state.checkpoint.applied;
                state.index.reset_to_runs();
                state.spaces.reset_to_checkpoint();
            }
        });
        self.inner.reclaiming.borrow_mut().forks_discarded += 1;
    }

    /// The bytes of memory or of the log that a fork retains, whichever is more; `None` if the shard has no fork.
    pub fn fork_bytes(&self, shard: ShardId) -> Option<u64> {
        self.with(shard, |state| {
            state.fork.is_some().then(|| state.bytes_since_checkpoint.max(state.memtable_bytes() as u64))
        })?
    }

    /// Makes lookups of a fork's key, and pages across it, fail with [`ReadError::Lost`]. Existing views are unchanged.
    pub fn set_unknown(&self, shard: ShardId, space: Space, key: &[u8]) {
        self.change_unknown(shard, space, |unknown| {
            unknown.keys.insert(Bytes::copy_from_slice(key));
        });
    }

    /// Like [`Store::set_unknown`], for a range of the data.
    pub fn set_range_unknown(&self, shard: ShardId, range: KeyRange) {
        self.change_unknown(shard, Space::DATA, |unknown| {
            unknown.replaced.retain(|key| !range.contains(key));
            unknown.ranges.push(range);
        });
    }

    /// Reverts [`Store::set_unknown`] for a data key that the next entry replaces.
    pub fn set_known(&self, shard: ShardId, key: &[u8]) {
        if self.with(shard, |state| state.index.is_unknown(key)) == Some(true) {
            self.change_unknown(shard, Space::DATA, |unknown| {
                unknown.keys.remove(key);
                unknown.replaced.insert(Bytes::copy_from_slice(key));
            });
        }
    }

    fn change_unknown(&self, shard: ShardId, space: Space, change: impl FnOnce(&mut UnknownKeys)) {
        self.change_shard(shard, |state| {
            let cause = state.fork.clone().expect("only a fork has unknown keys");
            if space != Space::DATA {
                state.spaces.get_or_create(&self.inner.runtime, space);
            }
            change(state.index_mut(space).expect("the space is in use").unknown_mut(cause));
        });
    }

    fn change_shard(&self, shard: ShardId, change: impl FnOnce(&mut Shard)) {
        if let Some(state) = self.inner.shards.borrow_mut().get_mut(&shard) {
            change(state);
        }
    }
}

impl Inner {
    /// Whether a fork may have hidden or moved values of the segment since `forks_discarded` had this value.
    pub(crate) fn has_fork_used(&self, segment: SegmentId, forks_discarded: u64) -> bool {
        self.reclaiming.borrow().forks_discarded != forks_discarded
            || self.shards.borrow().values().any(|shard| shard.fork.is_some() && shard.index.holds(segment))
    }
}

/// The keys of one index whose state a fork does not know.
#[derive(Clone)]
pub(crate) struct UnknownKeys {
    cause: Corruption,
    keys: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
    /// The exceptions to `ranges`.
    replaced: BTreeSet<Bytes>,
}

impl UnknownKeys {
    pub(crate) fn new(cause: Corruption) -> Self {
        Self { cause, keys: BTreeSet::new(), ranges: Vec::new(), replaced: BTreeSet::new() }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key)
            || (self.ranges.iter().any(|it| it.contains(key)) && !self.replaced.contains(key))
    }

    pub(crate) fn check(&self, key: &[u8]) -> Result<(), ReadError> {
        if self.contains(key) { Err(ReadError::Lost(self.cause.clone())) } else { Ok(()) }
    }

    /// Fails if the part of the range that a page has examined may have an unknown key.
    pub(crate) fn check_page(
        &self,
        range: ScanRange<'_>,
        examined_to: Option<&Bytes>,
    ) -> Result<(), ReadError> {
        let mut examined = KeyRange::from(range);
        match (examined_to, range.direction) {
            (Some(last), Direction::Forward) => examined.end = Some(successor(last)),
            (Some(last), Direction::Backward) => examined.start = last.clone(),
            (None, _) => {}
        }
        let first =
            self.keys.range::<[u8], _>((Bound::Included(&examined.start[..]), Bound::Unbounded)).next();
        let is_unknown = first.is_some_and(|key| examined.contains(key))
            || self.ranges.iter().any(|it| it.intersection(&examined).is_some());
        if is_unknown { Err(ReadError::Lost(self.cause.clone())) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;
    use crate::types::{
        Change, CheckpointMeta, Deadline, EntryRecord, Index, LogId, Options, ReplicaId, Term,
    };

    const SHARD: ShardId = ShardId(1);

    fn put(key: &'static str) -> Change {
        let checksum = crate::value_checksum(key.as_bytes(), b"v");
        Change::Computed { key: key.into(), checksum, value: "v".into(), deadline: Deadline::NONE }
    }

    #[test]
    fn fork_hides_unknown_keys_and_leaves_no_trace() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node1");
        simulation.block_on(host, |runtime| async move {
            let options = Options { segment_bytes: 16 << 20, ..Options::new("/log".into(), LogId(0)) };
            let (store, _) = crate::open(runtime, options).await.unwrap();
            store.create_shard(SHARD, ReplicaId(1), CheckpointMeta::default()).await.unwrap();
            let mut batch = store.batch();
            for index in [Index(1), Index(2)] {
                batch.entry(SHARD, EntryRecord { index, term: Term(1), kind: 0, payload: "entry".into() });
            }
            store.write(batch).await.unwrap();
            let at = |index| CheckpointMeta { applied: Index(index), term: Term(1), ..Default::default() };
            let cause = store.inner.corruption(SegmentId(0), 0, String::new());
            store.apply(SHARD, Index(1), [put("a"), put("b")]);
            assert!(!store.fork(SHARD, cause.clone()));
            store.checkpoint(SHARD, at(1)).await.unwrap();
            assert!(store.fork(SHARD, cause));

            store.apply(SHARD, Index(2), [put("c")]);
            store.set_unknown(SHARD, Space::DATA, b"b");
            assert!(matches!(store.get(SHARD, b"b").await, Err(ReadError::Lost(_))));
            assert!(matches!(store.scan(SHARD, b"", None, 2).await, Err(ReadError::Lost(_))));
            assert_eq!(store.scan(SHARD, b"", None, 1).await.unwrap().len(), 1);
            assert_eq!(store.scan(SHARD, b"c", None, 9).await.unwrap().len(), 1);
            assert!(store.checkpoint(SHARD, at(2)).await.is_err());

            store.discard_fork(SHARD);
            store.apply(SHARD, Index(2), [put("d")]);
            let items = store.scan(SHARD, b"", None, 9).await.unwrap();
            assert_eq!(items.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), ["a", "b", "d"]);
        });
    }
}
