//! The options of a store, and their defaults.

use std::path::PathBuf;
use std::time::Duration;

use super::{INLINE_DATA_BYTES_MAX, LogId, RegionsOf};

/// How to open a store. `Options::new` gives the defaults.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory that holds only this log. Created if absent. The caller holds the lock on the data directory,
    /// which also proves that no write of an earlier process is still in flight.
    pub directory: PathBuf,
    /// The number of this log. A directory with another log's files is refused.
    pub log: LogId,
    /// The length of a segment file in bytes: a multiple of 4 KiB, and at least `batch_bytes_max` plus 4 KiB. It
    /// applies only to a new log; an existing one keeps its length.
    pub segment_bytes: u32,
    /// How many spare segments (zero-filled or recycled) are kept ready for the writer.
    pub segments_spare: usize,
    /// Most bytes in one write to the log: a multiple of 4 KiB, and at least twice `chunk_bytes` plus 4 KiB. It is
    /// reduced for an existing log with shorter segments.
    pub batch_bytes_max: u32,
    /// Longer payloads are split into chunks of this length, one per batch, so that a large entry does not delay other
    /// shards.
    pub chunk_bytes: u32,
    /// Budget of the value cache in bytes.
    pub value_cache_bytes: usize,
    /// A shard is due for a checkpoint once it has this many bytes of entries since the last one.
    pub checkpoint_after_bytes: u64,
    /// The most segments that recovery should have to read. Above this limit, the shard that needs the oldest segment
    /// is due for a checkpoint.
    pub replay_segments_max: u64,
    /// The most replay work that recovery should need over all shards, counted in entries. A delete counts as several
    /// entries, and an entry that added a value to a memtable does not count. Above this limit, the shard with the most
    /// work is due for a checkpoint.
    pub replay_work_max: u64,
    /// How many applied entries from before its checkpoint a shard keeps readable, for followers that lag a little.
    /// This is best effort: these entries never keep a segment from being reused, and they are not readable after a
    /// restart.
    pub entries_retained: usize,
    /// How long the log must be idle before it is sealed: a seal after the last batch proves that the batch was
    /// durable.
    pub seal_after: Duration,
    /// How many bytes of the file system ordinary writes must leave free. A write that would use them fails with
    /// `DiskFull`, unless it is work that frees space. Opening a log needs this much free space, or one segment if that
    /// is less.
    pub reserve_bytes: u64,
    /// Budget of all memtables of the log together, in bytes. Beyond it a shard is due for a checkpoint.
    pub memtable_bytes: usize,
    /// Budget of the cache of index blocks, in bytes.
    pub block_cache_bytes: usize,
    /// Budget of the runs' filters, in bytes. The filter of a file that is opened after the budget is used up is read
    /// through the block cache instead.
    pub filter_bytes: usize,
    /// The most bytes of log after a snapshot that are retained for its receiver while the snapshot is being sent.
    pub snapshot_floor_bytes: u64,
    /// A function that finds the values in an entry's payload. If `None`, compaction is off, and a segment is reused
    /// only once all its values are dead.
    pub regions_of: Option<RegionsOf>,
    /// Whether an entry of this kind and payload is a client's write. Only those count for
    /// [`crate::Store::rests_until`], so that a bulk load does not yield to its own bookkeeping.
    pub is_client_write: fn(kind: u8, payload: &[u8]) -> bool,
    /// Interprets predicate tombstones. A run with one that this rejects is corrupt.
    pub decode_predicate: crate::DecodePredicate,
    /// Without it, new runs have no filters of prefixes, and probes ignore those of existing runs.
    pub prefix_of: Option<crate::PrefixOf>,
    /// How large the log may grow before compaction, as a multiple of the bytes that are certainly live.
    pub compaction_factor: f32,
    /// How compaction finds a segment's live values.
    pub compaction_search: LiveValueSearch,
    /// The most bytes per second that compaction reads and writes in total. It is not enforced once garbage collection
    /// must run at full speed.
    pub compaction_bytes_per_second: u64,
    /// The longest inline value, once [`crate::Store::enable_compression`] was called. At most
    /// [`INLINE_DATA_BYTES_MAX`]. Earlier formats inline at most 512 bytes.
    pub inline_value_bytes: usize,
    /// The nominal size of a run's files, once [`crate::Store::enable_slices`] was called. It scales the thresholds of
    /// merges. Files are cut at this size or at 8 MiB, whichever is less, and grow once their key space has 128.
    pub run_file_bytes: u64,
    /// Whether recovery treats an unreadable run, checkpoint or log block as corrupt. If false, recovery fails on such
    /// a block, because the error may be transient. See also [`crate::Store::reopen_state`].
    pub unreadable_is_corrupt: bool,
    /// Exempts log blocks from [`Self::unreadable_is_corrupt`]. Unlike a state, entries are discarded permanently.
    pub refuses_unreadable_log: bool,
    /// Whether a corrupt checkpoint makes recovery fail with [`crate::OpenError::StateCorrupt`], without changing the
    /// disk. Otherwise the shard waits for a Raft snapshot, and its values in the log may be discarded.
    /// While unreadable log blocks count as corrupt, a gap in a shard's log fails in the same way.
    pub refuses_corrupt_state: bool,
}

/// Those budgets of [`Options`] that may change while the store is open, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budgets {
    /// See [`Options::value_cache_bytes`].
    pub value_cache: usize,
    /// See [`Options::block_cache_bytes`].
    pub block_cache: usize,
    /// See [`Options::memtable_bytes`].
    pub memtable: usize,
}

/// How compaction finds the live values of a segment. Tests force a specific method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LiveValueSearch {
    /// Use whichever of the other two methods needs less work.
    Cheaper,
    /// Walk the index to find the slots that point into the segment.
    ByIndex,
    /// Read the segment and look up the keys that were written there.
    BySegment,
}

impl Options {
    /// The budgets that may change while the store is open.
    pub fn budgets(&self) -> Budgets {
        Budgets {
            value_cache: self.value_cache_bytes,
            block_cache: self.block_cache_bytes,
            memtable: self.memtable_bytes,
        }
    }

    /// The defaults for log `log` in `directory`.
    pub fn new(directory: PathBuf, log: LogId) -> Self {
        Self {
            directory,
            log,
            segment_bytes: 64 << 20,
            segments_spare: 2,
            batch_bytes_max: 4 << 20,
            chunk_bytes: 1 << 20,
            value_cache_bytes: 64 << 20,
            checkpoint_after_bytes: 32 << 20,
            replay_segments_max: 8,
            replay_work_max: 2 << 20,
            entries_retained: 4096,
            seal_after: Duration::from_millis(10),
            reserve_bytes: 64 << 20,
            memtable_bytes: 64 << 20,
            block_cache_bytes: 64 << 20,
            filter_bytes: 256 << 20,
            snapshot_floor_bytes: 256 << 20,
            regions_of: None,
            is_client_write: |_, _| true,
            decode_predicate: |_| None,
            prefix_of: None,
            compaction_factor: 1.75,
            compaction_search: LiveValueSearch::Cheaper,
            compaction_bytes_per_second: 64 << 20,
            inline_value_bytes: INLINE_DATA_BYTES_MAX,
            run_file_bytes: 32 << 20,
            unreadable_is_corrupt: false,
            refuses_unreadable_log: false,
            refuses_corrupt_state: false,
        }
    }
}
