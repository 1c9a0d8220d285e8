//! Accounts for free disk space, and frees space on a nearly full disk.
//!
//! Normally a log may hold nearly as many dead bytes as live ones, and a deleted value counts as live until a merge
//! drops its slot. On a full disk, that would block puts permanently. So while the disk is nearly full:
//!
//! 1. Segments are garbage-collected as soon as that frees anything, however small the log is.
//! 2. If that frees nothing, the memtables and young runs that may hide the most bytes are merged into their base. On a
//!    full disk, overwritten inline values count too, because no new writes arrive to trigger a merge by size.
//! 3. Tables are merged as soon as their tombstones hide one segment's worth of bytes, before the tombstones use up the
//!    reserve.
//!
//! With inline values, spare segments do not count as free space, because the values end up in runs. The memtables'
//! size is subtracted from the free space. So is what the largest merge takes temporarily, because deletes free nothing
//! unless that merge can run.

use std::time::Duration;

use crate::compact::{Layers, Newer};
use crate::error::LogError;
use crate::index::{MergeLimits, ShardIndex};
use crate::inner::Inner;
use crate::log::SpaceLimit;
use crate::merging::mergeable_runs;
use crate::shard::Shard;
use crate::types::{Headroom, ShardId, Space};

/// The minimum reserve of a disk.
const RESERVE_BYTES_MIN: u64 = 256 << 20;

/// The segments of a new log: the head and its spares.
const SEGMENTS_AT_START: u64 = 3;

/// How many segments must fit on the disk in addition to those of a new log. Without this space for values, the disk
/// would be full from the start.
const SEGMENTS_FOR_VALUES: u64 = 2;

/// Short reads and the scrub keep at most about this many merged files from being deleted.
const RETAINED_FILES_MAX: u64 = 4;

/// How long [`ShardTotals`] are cached. Every write needs them, and there may be thousands of shards.
const TOTALS_CACHE_TTL: Duration = Duration::from_millis(10);

/// The measurements that visit every shard.
#[derive(Clone, Copy)]
pub(crate) struct ShardTotals {
    /// See [`Inner::unwritten_bytes`].
    pub(crate) unwritten_bytes: u64,
    /// See [`mergeable_runs`].
    pub(crate) mergeable_runs: usize,
}

/// The reserve for a disk with `logs` logs. Each needs one segment, into which compaction can copy live values.
pub fn reserve_bytes_for(logs: u64, segment_bytes: u64) -> u64 {
    RESERVE_BYTES_MIN.max(logs * segment_bytes)
}

/// The space that `logs` new logs need, excluding the reserve.
pub fn bytes_for_new_logs(logs: u64, segment_bytes: u64) -> u64 {
    (logs * SEGMENTS_AT_START + SEGMENTS_FOR_VALUES) * segment_bytes
}

impl Inner {
    /// See `Store::headroom`.
    pub(crate) fn headroom(&self) -> Headroom {
        let segment = u64::from(self.segment_bytes());
        let free = self.bytes_above_reserve();
        let usable = if !self.manifest.allows_values() {
            free + self.segments.borrow().spare.len() as u64 * segment
        } else if free / 8 > self.budgets.get().memtable as u64 + self.merge_bytes.get() + segment {
            // If the disk is far from full, skip the sum over all shards, because every write calls this function.
            free
        } else {
            free.saturating_sub(self.shard_totals().unwritten_bytes + self.merge_bytes_to_come())
        };
        match usable / segment {
            0 => Headroom::Full,
            1..=3 => Headroom::Low,
            _ => Headroom::Ample,
        }
    }

    /// How many bytes were free in addition to the reserve at the last check of the disk.
    pub(crate) fn bytes_above_reserve(&self) -> u64 {
        self.available.get().saturating_sub(self.options.reserve_bytes)
    }

    /// Estimates the bytes that flushing the memtables will add to the runs; 0 without inline values.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        if !self.manifest.allows_values() {
            return 0;
        }
        let unwritten =
            |shard: &Shard| shard.memtable_bytes().saturating_sub(shard.spaces.trimmed_memtable_bytes());
        self.shards.borrow().values().map(unwritten).sum::<usize>() as u64
    }

    /// The totals, as of at most [`TOTALS_CACHE_TTL`] ago.
    pub(crate) fn shard_totals(&self) -> ShardTotals {
        let now = self.runtime.now();
        let cached = self.totals_cached.get().filter(|(at, _)| now.since(*at) < TOTALS_CACHE_TTL);
        let (at, totals) = cached.unwrap_or_else(|| {
            let unwritten_bytes = self.unwritten_bytes();
            self.set_memtable_bytes(unwritten_bytes);
            (now, ShardTotals { unwritten_bytes, mergeable_runs: mergeable_runs(self, now) })
        });
        self.totals_cached.set(Some((at, totals)));
        totals
    }

    /// The limits of a merge. It may use the reserve, because it frees space. But it frees none while a snapshot or a
    /// view retains its input, and then it also leaves some space to writers.
    pub(crate) fn merge_limits(&self) -> MergeLimits {
        let file_size = self.file_size();
        let free_bytes = match self.retains_merged_files() {
            true => self.bytes_above_reserve().saturating_sub(
                self.merge_bytes.get() + SEGMENTS_FOR_VALUES * u64::from(self.segment_bytes()),
            ),
            false => self.available.get(),
        };
        MergeLimits { free_bytes, file_size }
    }

    /// Whether a snapshot or a view keeps merges from freeing their input.
    pub(crate) fn retains_merged_files(&self) -> bool {
        self.run_caches.retired_bytes.get() / RETAINED_FILES_MAX > self.file_size().0
    }

    /// Fails unless a merge that needs this many bytes fits.
    pub(crate) fn check_merge_fits(&self, needed: u64) -> Result<(), LogError> {
        let available = self.merge_limits().free_bytes;
        if needed > available {
            return Err(LogError::DiskFull(format!(
                "the merge needs up to {needed} bytes, and {available} are free"
            )));
        }
        Ok(())
    }

    /// The temporary space of the largest merge in bytes, minus what the running step has already taken.
    pub(crate) fn merge_bytes_to_come(&self) -> u64 {
        let taken = self.step_began_with.get().map_or(0, |free| free.saturating_sub(self.available.get()));
        self.merge_bytes.get().saturating_sub(taken)
    }

    /// Refreshes the free space and the size of the largest merge. If the file system query fails, the previous value
    /// of the free space is kept.
    pub(crate) async fn refresh_free_space(&self) {
        let largest_of = |shard: &Shard| {
            let needed = |index: &ShardIndex| index.merge_bytes(index.runs(), self.file_size());
            shard.spaces.tables().map(|(_, table)| needed(table)).fold(needed(&shard.index), u64::max)
        };
        let largest = self.shards.borrow().values().map(largest_of).max();
        self.merge_bytes.set(largest.filter(|_| self.manifest.allows_values()).unwrap_or(0));
        self.totals_cached.set(None);
        if let Ok(available) = self.runtime.available_bytes(&self.options.directory).await {
            self.available.set(available);
        }
    }

    /// Fails unless `bytes` fit into the part of the disk that `space_limit` allows.
    pub(crate) async fn check_free_space(&self, bytes: u64, space_limit: SpaceLimit) -> Result<(), LogError> {
        let directory = &self.options.directory;
        let available = self.runtime.available_bytes(directory).await;
        let available = available.map_err(|error| LogError::Io(error.to_string()))?;
        self.available.set(available);
        let reserve = match space_limit {
            SpaceLimit::Ordinary => self.options.reserve_bytes + self.unwritten_bytes(),
            SpaceLimit::Reserve => 0,
        };
        if available < bytes + reserve {
            return Err(LogError::DiskFull(format!("{available} bytes are free in {}", directory.display())));
        }
        Ok(())
    }

    /// Fails if only the reserve was free at the last check and `space_limit` excludes the reserve. With inline values,
    /// it fails even if a spare segment exists, because the values also need space in runs.
    pub(crate) fn check_reserve(&self, space_limit: SpaceLimit) -> Result<(), LogError> {
        let available = self.available.get();
        let must_keep_reserve = space_limit == SpaceLimit::Ordinary && self.manifest.allows_values();
        if must_keep_reserve && available < self.options.reserve_bytes + self.unwritten_bytes() {
            let directory = self.options.directory.display();
            return Err(LogError::DiskFull(format!("{available} bytes are free in {directory}")));
        }
        Ok(())
    }

    /// Returns the shard that may free the most bytes by merging the layers that `which` selects. Returns a shard only
    /// if the disk is nearly full, compaction can free nothing, and all merges together may free a segment.
    pub(crate) fn hides_most(
        &self,
        may: impl Fn(ShardId) -> bool,
        which: impl Fn(Layers) -> Newer,
    ) -> Option<ShardId> {
        if !self.compaction.borrow().wants_merges() {
            return None;
        }
        let is_full = self.headroom() == Headroom::Full;
        let shards = self.shards.borrow();
        let layers = || shards.iter().map(|(id, shard)| (*id, shard.index.layers()));
        let hidden: u64 = layers()
            .map(|(_, layers)| {
                layers.freed_by(layers.in_memory, is_full) + layers.freed_by(layers.young, is_full)
            })
            .sum();
        if hidden < u64::from(self.segment_bytes()) {
            return None;
        }
        let able = layers().filter(|(id, _)| may(*id));
        let hiding = able.map(|(id, layers)| (layers.freed_by(which(layers), is_full), id));
        hiding.filter(|(hidden, _)| *hidden > 0).max().map(|(_, id)| id)
    }

    /// Returns the table whose full merge frees the most bytes, among these shards' tables whose merge fits on the
    /// disk. Returns a table only if compaction has requested merges, and merging all tables would free a segment or a
    /// quarter of their size.
    pub(crate) fn table_to_shrink<'a>(
        &self,
        shards: impl Iterator<Item = (&'a ShardId, &'a Shard)>,
    ) -> Option<(ShardId, Space)> {
        if !self.compaction.borrow().wants_merges() {
            return None;
        }
        let (mut total, mut freed_total, mut best) = (0, 0, None);
        for (id, shard) in shards {
            for (space, table) in shard.spaces.tables().filter(|(_, table)| table.is_intact()) {
                let (bytes, merged) = (table.run_bytes(), table.merged_bytes_estimate());
                total += bytes;
                freed_total += bytes - merged;
                let needed = merged.min(table.merge_bytes(table.runs(), self.file_size()));
                if merged < bytes && needed <= self.merge_limits().free_bytes {
                    best = best.max(Some((bytes - merged, *id, space)));
                }
            }
        }
        let is_worthwhile = freed_total >= u64::from(self.segment_bytes()).min(total / 4);
        best.filter(|_| is_worthwhile).map(|(_, id, space)| (id, space))
    }
}
