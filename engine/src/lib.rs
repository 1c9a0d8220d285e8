//! One core's storage engine: a log with group commit, and an LSM tree per shard that indexes it.
//!
//! A large value is written once, as part of its Raft entry, and the index points to it. Any other is stored inline in
//! the index, and the log is only its WAL. The index consists of a memtable and of sorted, compressed runs on disk.
//! Compaction empties mostly dead segments by moving their live values.
//!
//! The engine knows nothing of elections or clients. It stores entries, hard states and truncations for any number of
//! shards, and the changes that their state machines apply. Besides its data, a shard can have secondary key spaces
//! ([`Space`]) for queues such as deadlines and history.
//!
//! ```text
//!    write(batch)      apply(index, changes)      get, scan           value(slot)      checkpoint(meta)
//!        │                      │                     │                    │                  │
//!        ▼                      ▼                     ▼                    ▼                  ▼
//!   ┌─ log ───┐ durable ┌─ shard ──────────────────────────────────┐  ┌─ cache ─┐   ┌─ publish ───────┐
//!   │ queue,  │────────▶│ entries: their locations                 │  │ values, │   │ memtable ─▶ run,│
//!   │ batches │         │ index: key ─▶ slot (version, value)      │  │ blocks  │   │ then one frame  │
//!   └────┬────┘         │   memtable ─ run-s-9 ─ run-s-7 ─ run-s-2 │  └────┬────┘   └────────┬────────┘
//!        │              └──────────────────────────────────────────┘       │ miss            │
//!        │ O_DIRECT, O_DSYNC, one write in flight                          ▼                 ▼
//!   ┌─ segments ─────────────────────────────────────────────────────────────────┐  ┌─ manifest ──────┐
//!   │ segment-1  │h│batch 1│batch 2│…│   segment-2 │h│batch 9│ … │    spare       │  │ shards, runs,   │
//!   └───────▲────────────────────────────────────────────────────────────────────┘  │ replay          │
//!           └ reclaim: reused once it is dead or garbage-collected                  └─────────────────┘
//! ```
//!
//! What is durable when:
//!
//! - [`Store::write`] returns once the write that holds the last of its records is complete: full length, `O_DSYNC`.
//! - [`Store::apply`] changes memory only. After a restart the index is that of the last checkpoint, and the node
//!   applies the entries after it again. It does not look up what a key was before.
//! - [`Store::checkpoint`], [`Store::create_shards`], [`Store::remove_shard`] and [`Installer::finish`] take effect
//!   atomically, with one manifest frame that is written once everything it refers to is durable.
//!
//! A failed write is fatal: it poisons the log, all later writes fail with [`LogError::Poisoned`], and the node stops.
//! Corrupt data is never returned or silently truncated; a [`Corruption`] error has its location.
//!
//! One store belongs to one core; nothing here is shared between cores. `docs/internals/disk_format.md` describes every
//! byte, the rules of recovery and each crash.
//!
//! # Example
//!
//! ```
//! use std::path::PathBuf;
//!
//! use bytes::Bytes;
//! use krita_engine::{
//!     Change, CheckpointMeta, Deadline, EntryRecord, Index, LogId, Options, ReplicaId, ShardId, Term, open,
//!     value_checksum,
//! };
//! use krita_runtime::sim::{Simulation, SimulationOptions};
//!
//! let simulation = Simulation::new(1, SimulationOptions::default());
//! let host = simulation.add_host("node1");
//! simulation.block_on(host, |runtime| async move {
//!     let options = Options { segment_bytes: 16 << 20, ..Options::new(PathBuf::from("/data/log0"), LogId(0)) };
//!     let (store, shards) = open(runtime, options).await.unwrap();
//!     assert!(shards.is_empty());
//!     let shard = ShardId(1);
//!     store.create_shard(shard, ReplicaId(1), CheckpointMeta::default()).await.unwrap();
//!
//!     // The region of a value inside an entry's payload: its checksum, then itself.
//!     let checksum = value_checksum(b"greeting", b"hello");
//!     let mut payload = checksum.to_le_bytes().to_vec();
//!     payload.extend_from_slice(b"hello");
//!     let (index, term) = (Index(1), Term(1));
//!     let mut batch = store.batch();
//!     batch.entry(shard, EntryRecord { index, term, kind: 0, payload: payload.into() });
//!     store.write(batch).await.unwrap();
//!
//!     let key = Bytes::from_static(b"greeting");
//!     let value = Bytes::from_static(b"hello");
//!     let (should_cache, deadline) = (false, Deadline::NONE);
//!     let put = Change::Put { key, payload_offset: 0, payload_length: 9, checksum, value, should_cache, deadline };
//!     store.apply(shard, index, vec![put]);
//!     let slot = store.get(shard, b"greeting").await.unwrap().unwrap();
//!     assert_eq!(slot.version, index);
//!     assert_eq!(&store.value(shard, b"greeting", &slot).await.unwrap()[..], b"hello");
//! });
//! ```

mod apply;
mod backlog;
mod batch;
mod borrowed;
mod bulk_delete;
mod cache;
mod chain;
mod checkpoint;
mod compact;
mod derived;
mod discard;
mod epochs;
mod erase;
mod error;
mod fair_share;
mod format;
mod free_space;
mod gate;
mod health;
mod index;
mod inner;
pub mod inspect;
mod log;
mod manifest;
mod manifest_file;
mod manifest_record;
mod manual;
mod mark;
mod merge_steps;
mod merging;
mod migration;
mod packed;
mod pinned;
mod predicate;
mod publish;
mod range;
mod range_repair;
mod read;
mod read_watch;
mod reclaim;
mod record;
mod recovery;
mod reopen;
mod replay;
mod replay_work;
mod replayed;
mod retention;
mod run;
mod salvage;
mod scan;
mod scrub;
mod segment;
mod shard;
mod snapshot;
mod spaces;
mod statistics;
mod store;
mod stranded;
mod submission;
#[cfg(test)]
mod tests_format;
mod types;
mod unlinked;

pub use backlog::{Backlog, BacklogCause};
pub use borrowed::SlotRef;
pub use bulk_delete::BULK_DELETES_MIN;
pub use derived::{Derivation, ENTRIES_UNCHECKED};
pub use erase::{Erasure, ErasureRemainder};
pub use error::{
    CorruptState, Corruption, CorruptionReport, IoFailure, LogError, OpenError, ReadError, is_unreadable,
};
pub use fair_share::LARGE_ENTRY_BYTES;
pub use free_space::{bytes_for_new_logs, reserve_bytes_for};
pub use manifest::BALLAST;
pub use manual::DiskUsage;
pub use mark::LogMark;
pub use pinned::{PinnedView, RetainedMemory};
pub use predicate::{DecodePredicate, KeyPredicate};
pub use publish::Checkpoint;
pub use range::{Direction, KeyRange, ScanPage, ScanRange};
pub use range_repair::{DamagedRange, RangeCopy};
pub use read_watch::ReadHealth;
pub use run::HeldEntry;
pub use salvage::note_lost_writes;
pub use scan::{Finder, NotCached, Scan};
pub use snapshot::{Installer, RunPart, SnapshotSource};
pub use statistics::Statistics;
pub use store::{NewShard, Store, open};
pub use submission::Batch;
pub use types::{
    Budgets, Change, CheckpointMeta, Deadline, EntryRecord, Extent, Extents, HardState, Headroom,
    INLINE_DATA_BYTES_MAX, INLINE_VALUE_BYTES_MAX, Index, KEY_BYTES_MAX, KeyRegion, KeyState,
    LiveValueSearch, LogId, Options, PAYLOAD_BYTES_MAX, PrefixOf, RecoveredShard, RegionsOf, ReplicaId,
    SPACE_KEY_BYTES_MAX, SegmentId, ShardId, Slot, SlotContent, SnapshotItem, Space, StateNow, Term,
    VALUE_CHECKSUM_BYTES, value_checksum,
};

/// Re-exported for state machines, which decode their own formats but must not depend on the runtime.
pub use krita_runtime::ByteReader;
