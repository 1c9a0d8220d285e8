//! One log of a core, and the batch that accumulates for its next write; see `replication::group_commit`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Batch, LogMark, ShardId, Store};
use krita_node_base::wire;
use krita_node_base::wire::Payload;
use krita_proto::sharding::ShardNumber;
use krita_raft::{Entry, HardState, Index, Message, ReadyNumber};
use krita_runtime::{Instant, Runtime};

use crate::context::compaction::ManualCompaction;

/// A log is busy if its current and its next write have this many entries. A few clients never reach that.
const BUSY_ENTRIES_MIN: usize = 8;

/// A write's latency excludes this much for each byte, so that large values do not make a disk seem slow. It is 50
/// MB/s.
const TRANSFER_NS_PER_BYTE: u64 = 20;

/// One log of this core.
pub struct LogWriter<R: Runtime> {
    pub store: Store<R>,
    /// The number of the log.
    pub number: u16,
    /// The position up to which the log was durable when it was opened.
    pub found: LogMark,
    /// True if the log's files were corrupt or missing, and were recreated at this start.
    pub(crate) was_replaced: bool,
    pub compaction: Rc<RefCell<ManualCompaction>>,
    /// The records of the next write.
    batch: Batch,
    contents: BatchContents,
    /// The Raft outputs (readies) that become durable with the next write.
    readies: Vec<PendingReady>,
    /// Set while a write is in flight.
    writing_since: Option<Instant>,
    /// The total duration of all completed writes.
    written_for: Duration,
    recent: RecentWrites,
    /// The numbers of entries in the next write and in the last one that began.
    next_entries: usize,
    writing_entries: usize,
    /// The shards that hold back their appends until the write in flight completes.
    holding: Vec<ShardNumber>,
}

/// The writes since the last call of [`LogWriter::take_write_latency`].
#[derive(Default)]
struct RecentWrites {
    count: u32,
    bytes: u64,
    /// The log's total write time before them.
    after: Duration,
}

/// What a batch contains, which decides whether it may use the disk reserve.
#[derive(Clone, Copy, Default, Debug)]
pub struct BatchContents {
    /// New values, which a full disk rejects.
    pub(crate) has_values: bool,
    /// Records that must be written even on a full disk: votes, and a leader's deletes.
    pub(crate) is_urgent: bool,
}

/// A log as it was opened.
pub struct OpenedLog<R: Runtime> {
    pub store: Store<R>,
    pub number: u16,
    pub found: LogMark,
    pub(crate) was_replaced: bool,
}

/// A Raft output (ready) whose records are in the batch.
pub struct PendingReady {
    pub shard: ShardNumber,
    pub number: ReadyNumber,
    /// The messages to send once the ready is durable.
    pub(crate) messages_after: Vec<Message<Payload>>,
}

impl<R: Runtime> LogWriter<R> {
    pub fn new(opened: OpenedLog<R>) -> Self {
        let OpenedLog { store, number, found, was_replaced } = opened;
        let batch = store.batch();
        Self {
            store,
            number,
            found,
            was_replaced,
            compaction: Rc::default(),
            batch,
            contents: BatchContents::default(),
            readies: Vec::new(),
            writing_since: None,
            written_for: Duration::ZERO,
            recent: RecentWrites::default(),
            next_entries: 0,
            writing_entries: 0,
            holding: Vec::new(),
        }
    }

    pub(crate) fn add_hard_state(&mut self, shard: ShardId, state: HardState, contents: BatchContents) {
        self.batch.hard_state(shard, engine_hard_state(state));
        self.include(contents);
    }

    pub(crate) fn add_truncation(&mut self, shard: ShardId, after: Index) {
        self.batch.truncate_after(shard, krita_engine::Index(after.0));
    }

    pub(crate) fn add_entry(&mut self, shard: ShardId, entry: Entry<Payload>, contents: BatchContents) {
        self.recent.bytes += entry.payload.0.len() as u64;
        let record = krita_engine::EntryRecord {
            index: krita_engine::Index(entry.index.0),
            term: krita_engine::Term(entry.term.0),
            kind: wire::kind_number(entry.kind),
            payload: entry.payload.0,
        };
        self.batch.entry(shard, record);
        self.next_entries += 1;
        self.include(contents);
    }

    /// Adds a ready that becomes durable with the next write.
    pub(crate) fn add_ready(&mut self, ready: PendingReady) {
        self.readies.push(ready);
    }

    pub(crate) fn is_next_batch_urgent(&self) -> bool {
        self.contents.is_urgent
    }

    /// Whether a ready is waiting and no write is in flight.
    pub(crate) fn is_write_due(&self) -> bool {
        self.writing_since.is_none() && !self.readies.is_empty()
    }

    /// Whether a write is in flight, and so many entries arrive that it pays to replicate them together.
    pub fn is_busy(&self) -> bool {
        self.writing_since.is_some() && self.writing_entries + self.next_entries >= BUSY_ENTRIES_MIN
    }

    /// Records that a shard holds back its appends until the write in flight completes.
    pub(crate) fn add_holding(&mut self, shard: ShardNumber) {
        assert!(self.writing_since.is_some(), "the end of a write ends the hold");
        if !self.holding.contains(&shard) {
            self.holding.push(shard);
        }
    }

    /// Takes the shards of [`Self::add_holding`], one at a time.
    pub(crate) fn pop_holding(&mut self) -> Option<ShardNumber> {
        self.holding.pop()
    }

    /// Takes the next batch and its readies. No further write is due until [`Self::end_write`].
    pub(crate) fn begin_write(&mut self, now: Instant) -> (Batch, BatchContents, Vec<PendingReady>) {
        self.writing_since = Some(now);
        self.recent.count += u32::from(!self.batch.is_empty());
        self.writing_entries = std::mem::take(&mut self.next_entries);
        let batch = std::mem::replace(&mut self.batch, self.store.batch());
        (batch, std::mem::take(&mut self.contents), std::mem::take(&mut self.readies))
    }

    /// Records that the write has succeeded, and returns when it began.
    pub(crate) fn end_write(&mut self, now: Instant) -> Instant {
        self.written_for = self.write_time(now);
        self.writing_since.take().unwrap_or(now)
    }

    /// How long the current write has been in flight; zero if there is none.
    pub fn current_write_time(&self, now: Instant) -> Duration {
        self.writing_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// The total duration of all writes, including the current one.
    pub fn write_time(&self, now: Instant) -> Duration {
        self.written_for + self.current_write_time(now)
    }

    /// The mean latency of the writes since the last call, including one that is still in flight; zero if there was
    /// none.
    pub(crate) fn take_write_latency(&mut self, now: Instant) -> Duration {
        let total = self.write_time(now);
        let next = RecentWrites { after: total, ..RecentWrites::default() };
        let RecentWrites { count, bytes, after } = std::mem::replace(&mut self.recent, next);
        let spent = total.saturating_sub(after);
        // Keep a remainder, because zero would mean that there was no write.
        let waited = spent.saturating_sub(Duration::from_nanos(bytes * TRANSFER_NS_PER_BYTE)).max(spent / 16);
        waited / count.max(1)
    }

    fn include(&mut self, contents: BatchContents) {
        self.contents.has_values |= contents.has_values;
        self.contents.is_urgent |= contents.is_urgent;
    }
}

/// Converts Raft's hard state to the engine's.
pub(crate) fn engine_hard_state(state: HardState) -> krita_engine::HardState {
    krita_engine::HardState {
        term: krita_engine::Term(state.term.0),
        vote: state.vote.map(|vote| vote.0),
        commit: krita_engine::Index(state.commit.0),
    }
}
