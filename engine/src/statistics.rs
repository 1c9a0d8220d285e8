//! The counters and sizes that a store reports.

use std::time::Duration;

use crate::backlog::BacklogCause;

/// Counters of one store since it was opened, and current sizes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Statistics {
    /// Batches written to the log, seals included. Each was one flush.
    pub batches: u64,
    /// Bytes written to the log, padding included.
    pub log_bytes: u64,
    /// The part of `log_bytes` that fills the last block of each batch.
    pub padding_bytes: u64,
    /// Seal batches among `batches`.
    pub seals: u64,
    /// Checkpoints published, installs included.
    pub checkpoints: u64,
    /// Frames appended to the manifest.
    pub manifest_frames: u64,
    /// Segment files, spare ones included.
    pub segments: u64,
    /// Bytes of zeros that new segment files were filled with before their first use.
    pub zeroed_bytes: u64,
    /// Segment files that were reused.
    pub segments_recycled: u64,
    /// Segments ready for use.
    pub segments_spare: u64,
    /// Bytes in the value cache.
    pub cache_bytes: u64,
    /// Values found in the cache.
    pub cache_hits: u64,
    /// Values that had to be read from disk.
    pub cache_misses: u64,
    /// Bytes waiting in the write queue.
    pub queue_bytes: u64,
    /// The time for which entries were throttled, by [`BacklogCause`].
    pub throttled: [Duration; BacklogCause::ALL.len()],
    /// Merges of runs published.
    pub merges: u64,
    /// The merges that did not include the oldest run.
    pub merges_partial: u64,
    /// Bytes of runs written by checkpoints, merges and installations.
    pub run_bytes_written: u64,
    /// Runs that make up the indexes.
    pub runs: u64,
    /// The files of those runs, each of which is open.
    pub run_files: u64,
    /// Bytes on disk of all runs.
    pub run_bytes: u64,
    /// What `run_bytes` would be without compression.
    pub run_plain_bytes: u64,
    /// Bytes of the runs that have yet to be converted to the log's format, with the values that they point to.
    pub outdated_bytes: u64,
    /// Bytes of the segments that only lagging replicas need.
    pub retained_bytes: u64,
    /// Stale entries of a derived space that checkpoints have removed.
    pub stale_entries_removed: u64,
    /// Memory taken by the runs' filters and block indexes, in bytes.
    pub run_memory_bytes: u64,
    /// The part of `run_memory_bytes` that the filters take.
    pub filter_bytes: u64,
    /// Memory taken by all memtables, in bytes.
    pub memtable_bytes: u64,
    /// Tombstones in all memtables and runs.
    pub tombstones: u64,
    /// Tombstones that scans have skipped.
    pub tombstones_skipped: u64,
    /// Puts and deletes that entries have applied, in all key spaces.
    pub keys_written: u64,
    /// Entries that were applied since their shards' last checkpoints: a restart would apply them again.
    pub entries_to_replay: u64,
    /// Bytes in the cache of index blocks.
    pub block_cache_bytes: u64,
    /// Index blocks found in the cache.
    pub block_cache_hits: u64,
    /// Index blocks that had to be read from disk.
    pub block_cache_misses: u64,
    /// Garbage-collected segments that cannot be reused yet.
    pub segments_awaiting_reuse: u64,
    /// Segments that garbage collection has emptied.
    pub segments_compacted: u64,
    /// Values moved by compaction.
    pub relocated_values: u64,
    /// Bytes of the values moved by compaction.
    pub relocated_bytes: u64,
    /// The estimated dead bytes in the log, excluding garbage-collected segments.
    pub dead_bytes: u64,
    /// Bytes read by scrubbing.
    pub scrub_bytes: u64,
    /// Scrubbing passes finished.
    pub scrub_passes: u64,
    /// Corrupt locations found by scrubbing and by reads.
    pub corruptions: u64,
}
