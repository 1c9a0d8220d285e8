//! A shard's secondary key spaces: ordered maps in addition to its data, for deadlines, history and secondary indexes.
//!
//! Each space is an index of its own, with a memtable and runs, whose values are all inline. A checkpoint flushes all
//! spaces and publishes them in the shard's one manifest frame, so they are always consistent with the data.
//!
//! A queue is emptied at its low end by raising the space's *floor*. That hides all keys below it at once and writes no
//! tombstones. The disk space returns in two steps: a checkpoint makes the floor durable, and the merge task then drops
//! the runs below it. Only the durable floor may remove anything from a run, because recovery and Raft snapshots start
//! from the checkpoint. [`policy`] decides what is dropped, rewritten and merged.
//!
//! A space that is not a queue ([`Space::is_queue`]) is written in any order, so all its runs overlap, and a seek reads
//! a block of each. Its runs are therefore merged like those of the data, which keeps eight at most. In a table
//! ([`Space::is_table`]), Bloom filters spare a lookup by key most of those reads. Elsewhere, they do so for a probe of
//! a [prefix](crate::PrefixOf).

mod dead;
mod policy;
mod view;

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{CollectTree as _, Instant, Runtime};

use crate::epochs::Epochs;
use crate::index::ShardIndex;
use crate::inner::Inner;
use crate::run::Run;
use crate::types::{
    Deadline, INLINE_VALUE_BYTES_MAX, Index, SPACE_KEY_BYTES_MAX, Slot, SlotContent, Space, value_checksum,
};
use dead::DeadRanges;
use policy::RunSize;
pub(crate) use policy::{Urgency, installed_run_bytes};
pub(crate) use view::SpaceView;

/// The secondary spaces of one shard. A space is created by the first change to it.
pub(crate) struct Spaces {
    spaces: BTreeMap<Space, KeySpace>,
}

/// One secondary space.
pub(crate) struct KeySpace {
    index: ShardIndex,
    /// Keys below this one do not exist. The floor never decreases.
    floor: Bytes,
    /// The log entry that last raised the floor; 0 if the shard's checkpoint had it when it was opened.
    trimmed_at: Index,
    /// The floor of the last checkpoint: `durable_floor <= floor`.
    durable_floor: Bytes,
    /// When the floor rose above the current durable floor; `None` if they are equal.
    trimmed_since: Option<Instant>,
    /// The memory that the memtables still use for keys below the floor, in bytes.
    trimmed_memtable_bytes: usize,
    /// Shared by all empty values, such as those of index entries, which saves each an allocation.
    empty_value: Rc<[u8]>,
    dead: DeadRanges,
}

/// Rebuilds the data index and the secondary spaces from a checkpoint's runs. Within a space, the newest run comes
/// first.
pub(crate) fn restore(
    runtime: &Runtime,
    epochs: &Rc<Epochs>,
    runs: Vec<Rc<Run>>,
    floors: &BTreeMap<Space, Bytes>,
) -> (ShardIndex, Spaces) {
    let mut by_space: BTreeMap<Space, Vec<_>> =
        floors.keys().map(|space| (*space, Vec::new())).collect_tree();
    for run in runs {
        by_space.entry(run.space()).or_default().push(run);
    }
    let data = ShardIndex::new(runtime, epochs, by_space.remove(&Space::DATA).unwrap_or_default());
    let spaces = by_space.into_iter().map(|(space, runs)| {
        (space, KeySpace::new(runtime, runs, floors.get(&space).cloned().unwrap_or_default()))
    });
    (data, Spaces { spaces: spaces.collect_tree() })
}

/// Which runs of a queue to merge so that their number stays small, if they fit into `free_bytes`.
pub(crate) fn merge_due(index: &ShardIndex, free_bytes: u64) -> Option<Range<usize>> {
    policy::merge(&run_sizes(index, &[]), free_bytes, index.flush_sizes())
}

impl Inner {
    /// How urgently background work should free the disk space of trimmed keys.
    pub(crate) fn trim_urgency(&self) -> Urgency {
        if self.is_disk_low.get() { Urgency::DiskFull } else { Urgency::Normal }
    }
}

impl Spaces {
    pub(crate) fn get_or_create(&mut self, runtime: &Runtime, space: Space) -> &mut KeySpace {
        assert!(space.is_secondary(), "{space} is a secondary space");
        self.spaces.entry(space).or_insert_with(|| KeySpace::new(runtime, Vec::new(), Bytes::new()))
    }

    pub(crate) fn indexes(&self) -> impl Iterator<Item = (Space, &ShardIndex)> {
        self.spaces.iter().map(|(space, keys)| (*space, &keys.index))
    }

    /// The spaces that are tables; see [`Space::is_table`].
    pub(crate) fn tables(&self) -> impl Iterator<Item = (Space, &ShardIndex)> {
        self.indexes().filter(|(space, _)| space.is_table())
    }

    pub(crate) fn index_mut(&mut self, space: Space) -> Option<&mut ShardIndex> {
        self.spaces.get_mut(&space).map(|keys| &mut keys.index)
    }

    /// The bytes of memtable memory taken by trimmed keys. Checkpoints do not write these keys.
    pub(crate) fn trimmed_memtable_bytes(&self) -> usize {
        self.spaces.values().map(|keys| keys.trimmed_memtable_bytes).sum()
    }

    /// A fixed view of each space.
    pub(crate) fn views(&self) -> Vec<SpaceView> {
        self.spaces.iter().map(|(space, keys)| SpaceView::new(*space, keys)).collect()
    }

    /// The floors that a checkpoint records if it starts now.
    pub(crate) fn floors(&self) -> BTreeMap<Space, Bytes> {
        let trimmed = self.spaces.iter().filter(|(_, keys)| !keys.floor.is_empty());
        trimmed.map(|(space, keys)| (*space, keys.floor.clone())).collect_tree()
    }

    /// A space's floor as of the last checkpoint; empty if it had none.
    pub(crate) fn durable_floor(&self, space: Space) -> Bytes {
        self.spaces.get(&space).map(|keys| keys.durable_floor.clone()).unwrap_or_default()
    }

    /// Records that a checkpoint with these floors is durable, and that its memtables are flushed.
    pub(crate) fn checkpointed(&mut self, floors: &BTreeMap<Space, Bytes>, now: Instant) {
        for (space, keys) in &mut self.spaces {
            keys.durable_floor = floors.get(space).cloned().unwrap_or_default();
            keys.trimmed_since = (keys.floor > keys.durable_floor).then_some(now);
            keys.trimmed_memtable_bytes = keys.memtable_bytes_between(&[], &keys.floor);
        }
    }

    /// Whether a checkpoint should make a floor durable, so that the disk space below it can be freed.
    pub(crate) fn is_checkpoint_due(&self, now: Instant, urgency: Urgency) -> bool {
        self.spaces.values().any(|keys| {
            keys.trimmed_since.is_some_and(|since| now.since(since) >= urgency.checkpoint_delay())
                && policy::reclaim(&run_sizes(&keys.index, &keys.floor), urgency, u64::MAX).is_some()
        })
    }

    /// Which runs to drop or rewrite because of their trimmed keys. A rewritten run must fit into `free_bytes`.
    pub(crate) fn reclaim_due(&self, urgency: Urgency, free_bytes: u64) -> Option<(Space, Range<usize>)> {
        self.spaces.iter().find_map(|(space, keys)| {
            Some((
                *space,
                policy::reclaim(&run_sizes(&keys.index, &keys.durable_floor), urgency, free_bytes)?,
            ))
        })
    }
}

impl KeySpace {
    fn new(runtime: &Runtime, runs: Vec<Rc<Run>>, floor: Bytes) -> Self {
        // No slot points into the log, so views of this index need not keep segments from being reused.
        let index = ShardIndex::new(runtime, &Rc::default(), runs);
        Self {
            index,
            durable_floor: floor.clone(),
            floor,
            trimmed_at: Index(0),
            trimmed_since: None,
            trimmed_memtable_bytes: 0,
            empty_value: Rc::new([]),
            dead: DeadRanges::default(),
        }
    }

    pub(crate) fn insert(&mut self, key: &[u8], value: &[u8], applied: Index) {
        assert!(key.len() <= SPACE_KEY_BYTES_MAX && value.len() <= INLINE_VALUE_BYTES_MAX);
        if *key >= *self.floor {
            self.dead.record_insert(key);
            let checksum = value_checksum(key, value);
            let content =
                SlotContent::Inline(if value.is_empty() { self.empty_value.clone() } else { value.into() });
            let slot = Slot { version: Index(0), checksum, content, deadline: Deadline::NONE };
            self.index.put(key, slot, applied);
        }
    }

    pub(crate) fn remove(&mut self, key: &[u8], applied: Index) {
        assert!(key.len() <= SPACE_KEY_BYTES_MAX);
        if *key >= *self.floor {
            self.index.delete(key, Index(0), applied);
        }
    }

    pub(crate) fn trim(&mut self, below: &[u8], now: Instant, applied: Index) {
        assert!(below.len() <= SPACE_KEY_BYTES_MAX);
        if *below > *self.floor {
            self.trimmed_memtable_bytes += self.memtable_bytes_between(&self.floor, below);
            self.floor = Bytes::copy_from_slice(below);
            self.trimmed_at = applied;
            self.trimmed_since.get_or_insert(now);
        }
    }

    /// About how many bytes the keys from the floor on take, on disk and in memory.
    fn live_bytes(&self) -> u64 {
        let runs = self.index.runs().iter().map(|run| run.bytes() - run.bytes_below(&self.floor));
        runs.sum::<u64>() + self.index.memtable_bytes().saturating_sub(self.trimmed_memtable_bytes) as u64
    }

    fn memtable_bytes_between(&self, start: &[u8], end: &[u8]) -> usize {
        self.index.memtables().map(|memtable| memtable.bytes_between(start, end)).sum()
    }
}

fn run_sizes(index: &ShardIndex, floor: &[u8]) -> Vec<RunSize> {
    let size = |run: &Rc<Run>| RunSize {
        bytes: run.bytes(),
        trimmed_bytes: run.bytes_below(floor),
        is_corrupt: run.is_corrupt(),
    };
    index.runs().iter().map(size).collect()
}
