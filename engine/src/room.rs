//! Frees space on a disk that is nearly full.
//!
//! While there is enough space, a log may hold nearly as many dead bytes as live ones, and nobody hurries to find out
//! which old slots newer layers hide: a deleted value counts as alive until a merge drops its slot. On a full disk
//! that would keep new values out for ever. So while space is wanted,
//!
//! 1. segments are evacuated as soon as there is anything to gain, however small the log is;
//! 2. if that gains nothing, the memtables and young runs that may hide most are merged into their base. On a full disk
//!    overwritten values beside their keys count as well: no more come that would make an ordinary merge due;
//! 3. tables are merged as soon as their tombstones hide a segment's worth, before those use up the reserve.
//!
//! Where values are kept beside their keys, what the log has ready is no room for them: they move on to the runs. What
//! waits in memory for that is taken off what is free, and so is the largest merge: without it deletes would free
//! nothing.

use std::time::Duration;

use krita_runtime::Runtime;

use crate::compact::{Layers, Newer};
use crate::error::LogError;
use crate::inner::Inner;
use crate::log::Room;
use crate::shard::Shard;
use crate::types::{Headroom, ShardId, Space};

/// Least that a disk should keep free, however few logs are on it.
const RESERVE_BYTES_MIN: u64 = 256 << 20;

/// Segments that a new log begins with: the one being written, and the spare ones behind it.
const SEGMENTS_AT_START: u64 = 3;

/// How many more a disk must have room for, or it would be full from the beginning.
const SEGMENTS_FOR_VALUES: u64 = 2;

/// For how long the sum over all memtables counts: near a full disk each write asks for it, and there may be thousands.
const UNWRITTEN_COUNTS: Duration = Duration::from_millis(10);

/// What a disk with so many logs should keep free. A full log makes room by moving what is alive in one segment into
/// another: so each needs one.
pub fn reserve_bytes_for(logs: u64, segment_bytes: u64) -> u64 {
    RESERVE_BYTES_MIN.max(logs * segment_bytes)
}

/// What so many new logs need beside the reserve.
pub fn bytes_for_new_logs(logs: u64, segment_bytes: u64) -> u64 {
    (logs * SEGMENTS_AT_START + SEGMENTS_FOR_VALUES) * segment_bytes
}

impl<R: Runtime> Inner<R> {
    /// See `Store::headroom`.
    pub(crate) fn headroom(&self) -> Headroom {
        let segment = u64::from(self.segment_bytes());
        let free = self.bytes_above_reserve();
        let room = if !self.manifest.allows_values() {
            free + self.segments.borrow().spare.len() as u64 * segment
        } else if free / 8 > self.budgets.get().memtable as u64 + self.merge_bytes.get() + segment {
            // Far from full: this is asked for each write, and there may be many shards.
            free
        } else {
            free.saturating_sub(self.unwritten_bytes_lately() + self.merge_bytes_to_come())
        };
        match room / segment {
            0 => Headroom::Full,
            1..=3 => Headroom::Low,
            _ => Headroom::Ample,
        }
    }

    /// How many bytes were free beyond the reserve at the last check.
    pub(crate) fn bytes_above_reserve(&self) -> u64 {
        self.available.get().saturating_sub(self.options.reserve_bytes)
    }

    /// About how much values that are in the log now will take in runs besides.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        if !self.manifest.allows_values() {
            return 0;
        }
        let unwritten =
            |shard: &Shard<R>| shard.memtable_bytes().saturating_sub(shard.spaces.trimmed_memtable_bytes());
        self.shards.borrow().values().map(unwritten).sum::<usize>() as u64
    }

    /// The same, as of a moment ago.
    fn unwritten_bytes_lately(&self) -> u64 {
        let now = self.runtime.now();
        let lately = self.unwritten_lately.get().filter(|(at, _)| now.since(*at) < UNWRITTEN_COUNTS);
        let (at, bytes) = lately.unwrap_or_else(|| (now, self.unwritten_bytes()));
        self.unwritten_lately.set(Some((at, bytes)));
        bytes
    }

    /// What the largest merge may still write. One that is under way has taken a part of that already.
    pub(crate) fn merge_bytes_to_come(&self) -> u64 {
        let taken = self.merge_began_with.get().map_or(0, |free| free.saturating_sub(self.available.get()));
        self.merge_bytes.get().saturating_sub(taken)
    }

    /// Asks the file system how much is free, and the shards how much their merges take. If the file system does not
    /// say, its last answer counts.
    pub(crate) async fn look_at_room(&self) {
        let largest_of = |shard: &Shard<R>| {
            shard.spaces.tables().map(|(_, table)| table.run_bytes()).fold(shard.index.run_bytes(), u64::max)
        };
        let largest = self.shards.borrow().values().map(largest_of).max();
        self.merge_bytes.set(largest.filter(|_| self.manifest.allows_values()).unwrap_or(0));
        self.unwritten_lately.set(None);
        if let Ok(available) = self.runtime.available_bytes(&self.options.directory).await {
            self.available.set(available);
        }
    }

    /// Fails if the file system has no room for so many bytes.
    pub(crate) async fn check_room(&self, bytes: u64, room: Room) -> Result<(), LogError> {
        let directory = &self.options.directory;
        let available = self.runtime.available_bytes(directory).await;
        let available = available.map_err(|error| LogError::Io(error.to_string()))?;
        self.available.set(available);
        let reserve = match room {
            Room::Ordinary => self.options.reserve_bytes + self.unwritten_bytes(),
            Room::Reserve => 0,
        };
        if available < bytes + reserve {
            return Err(LogError::DiskFull(format!("{available} bytes are free in {}", directory.display())));
        }
        Ok(())
    }

    /// Fails if nothing was left beyond the reserve at the last look at the disk, and this write may not use that.
    /// Where small values move on to runs, a segment that is ready is no room for them.
    pub(crate) fn check_reserve(&self, room: Room) -> Result<(), LogError> {
        let available = self.available.get();
        let is_kept = room == Room::Ordinary && self.manifest.allows_values();
        if is_kept && available < self.options.reserve_bytes + self.unwritten_bytes() {
            let directory = self.options.directory.display();
            return Err(LogError::DiskFull(format!("{available} bytes are free in {directory}")));
        }
        Ok(())
    }

    /// The shard for which merging those newer layers that `which` picks may free most. `None` unless space is wanted,
    /// compaction cannot give any, and what all merges may free adds up to a segment.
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

    /// The table of these shards whose full merge fits and frees most. `None` unless space is wanted, and such merges
    /// together free a segment or a quarter of the tables.
    pub(crate) fn table_to_shrink<'a>(
        &self,
        shards: impl Iterator<Item = (&'a ShardId, &'a Shard<R>)>,
    ) -> Option<(ShardId, Space)> {
        if !self.compaction.borrow().wants_merges() {
            return None;
        }
        let (mut total, mut freed_total, mut best) = (0, 0, None);
        for (id, shard) in shards {
            for (space, table) in shard.spaces.tables().filter(|(_, table)| table.is_whole()) {
                let (bytes, merged) = (table.run_bytes(), table.merged_bytes_estimate());
                total += bytes;
                freed_total += bytes - merged;
                if merged < bytes && merged <= self.available.get() {
                    best = best.max(Some((bytes - merged, *id, space)));
                }
            }
        }
        let is_worthwhile = freed_total >= u64::from(self.segment_bytes()).min(total / 4);
        best.filter(|_| is_worthwhile).map(|(_, id, space)| (id, space))
    }
}
