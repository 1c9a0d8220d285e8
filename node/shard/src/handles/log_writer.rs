//! One log of a core, and the batches that accumulate for its next writes; see `replication::group_commit`.
//!
//! The engine writes a large entry in chunks, and other shards' records beside each chunk. So a shard with such an
//! entry moves to a second [`Lane`], and the others do not wait for its write.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Batch, LogMark, ShardId, Store};
use krita_node_machine::command::commands_in;
use krita_node_request::raft_wire;
use krita_node_request::raft_wire::Payload;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_raft::{Entry, HardState, Index, Message, ReadyNumber};
use krita_runtime::Instant;

use crate::handles::compaction::ManualCompaction;

/// A log is busy if its current and its next write have this many commands. A few clients never reach that.
const BUSY_ENTRIES_MIN: usize = 8;

/// A write's latency excludes this much for each byte, so that large values do not make a disk seem slow. It is 50
/// MB/s.
const TRANSFER_NS_PER_BYTE: u64 = 20;

/// The engine writes a longer entry in chunks.
const LARGE_ENTRY_BYTES: usize = 1 << 20;

/// One log of this core.
pub struct LogWriter {
    pub store: Store,
    /// The number of the log.
    pub number: u16,
    /// The position up to which the log was durable when it was opened.
    pub found: LogMark,
    /// True if the log's files were corrupt or missing, and were recreated at this start.
    pub(crate) was_replaced: bool,
    pub compaction: Rc<RefCell<ManualCompaction>>,
    /// When the latest wait of `LeaderTerm::pace` ends.
    pub(super) paced_until: Instant,
    /// Indexed by [`Lane`].
    lanes: [LaneState; 2],
    /// The shards that have a ready in the bulk lane.
    bulk_shards: BTreeSet<ShardNumber>,
    /// How many of the ordinary lane's writes must complete before the bulk lane's next, because they may have earlier
    /// records of its shards.
    bulk_waits_for: u8,
    /// Whether the bulk lane's write in flight has been rejected, and is being retried.
    is_bulk_stalled: bool,
    /// Since when any write has been in flight, and the total length of the earlier such periods.
    busy_since: Option<DiskTimer>,
    written_for: Duration,
    /// Like `written_for`, but including throttled time.
    busy_for: Duration,
    recent: RecentWrites,
    /// The shards that hold back their appends until a write in flight completes.
    holding: Vec<ShardNumber>,
}

/// Measures how long the disk takes. It stands still while the log throttles writes, so that a backlog of maintenance
/// is not mistaken for a slow disk.
#[derive(Clone, Copy)]
pub(crate) struct DiskTimer {
    started_at: Instant,
    throttled_before: Duration,
}

impl DiskTimer {
    pub(crate) fn start(store: &Store, now: Instant) -> Self {
        Self { started_at: now, throttled_before: store.throttled_time() }
    }

    /// The start, postponed by the time that was throttled since.
    pub(crate) fn began(self, store: &Store, now: Instant) -> Instant {
        now.min(self.started_at + store.throttled_time().saturating_sub(self.throttled_before))
    }

    fn elapsed(self, store: &Store, now: Instant) -> Duration {
        now.since(self.began(store, now))
    }
}

/// A sequence of writes, of which one is in flight at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    Ordinary,
    Bulk,
}

struct LaneState {
    /// The records of the next write.
    batch: Batch,
    contents: BatchContents,
    /// The Raft outputs (readies) that become durable with the next write.
    readies: Vec<PendingReady>,
    /// Set while a write is in flight.
    writing_since: Option<DiskTimer>,
    /// The numbers of entries in the next write and in the last one that began. A shared one counts once per command.
    next_entries: usize,
    writing_entries: usize,
}

impl LaneState {
    fn new(batch: Batch) -> Self {
        let contents = BatchContents::default();
        Self {
            batch,
            contents,
            readies: Vec::new(),
            writing_since: None,
            next_entries: 0,
            writing_entries: 0,
        }
    }

    fn include(&mut self, contents: BatchContents) {
        self.contents.has_values |= contents.has_values;
        self.contents.is_urgent |= contents.is_urgent;
    }
}

/// The writes since the last call of [`LogWriter::take_write_latency`].
#[derive(Default)]
struct RecentWrites {
    count: u32,
    bytes: u64,
    /// The log's total busy time and write time before them.
    busy_before: Duration,
    written_before: Duration,
}

/// The latency of a log's recent writes.
#[derive(Clone, Copy, Default)]
pub(crate) struct WriteLatency {
    /// Includes throttled time, because a leader is slow for its clients whatever delays its log.
    pub(crate) mean: Duration,
    /// Whether the throttle took more of that time than the disk.
    pub(crate) is_throttled: bool,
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
pub struct OpenedLog {
    pub store: Store,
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

impl LogWriter {
    pub fn new(opened: OpenedLog) -> Self {
        let OpenedLog { store, number, found, was_replaced } = opened;
        let lanes = [store.batch(), store.batch()].map(LaneState::new);
        Self {
            store,
            number,
            found,
            was_replaced,
            compaction: Rc::default(),
            paced_until: Instant::default(),
            lanes,
            bulk_shards: BTreeSet::new(),
            bulk_waits_for: 0,
            busy_for: Duration::ZERO,
            is_bulk_stalled: false,
            busy_since: None,
            written_for: Duration::ZERO,
            recent: RecentWrites::default(),
            holding: Vec::new(),
        }
    }

    /// The lane for a ready with these entries. A shard leaves the bulk lane only with all that it has there, so
    /// its readies are written and completed in order.
    #[inline]
    pub(crate) fn lane_for(&self, shard: ShardNumber, entries: &[Entry<Payload>]) -> Lane {
        let is_large = |entry: &Entry<Payload>| entry.payload.0.len() > LARGE_ENTRY_BYTES;
        if self.bulk_shards.contains(&shard) || entries.iter().any(is_large) {
            Lane::Bulk
        } else {
            Lane::Ordinary
        }
    }

    pub(crate) fn add_hard_state(
        &mut self,
        lane: Lane,
        shard: ShardId,
        state: HardState,
        contents: BatchContents,
    ) {
        let lane = &mut self.lanes[lane as usize];
        lane.batch.hard_state(shard, engine_hard_state(state));
        lane.include(contents);
    }

    pub(crate) fn add_truncation(&mut self, lane: Lane, shard: ShardId, after: Index) {
        self.lanes[lane as usize].batch.truncate_after(shard, krita_engine::Index(after.0));
    }

    pub(crate) fn add_entry(
        &mut self,
        lane: Lane,
        shard: ShardId,
        entry: Entry<Payload>,
        contents: BatchContents,
    ) {
        self.recent.bytes += entry.payload.0.len() as u64;
        let commands = commands_in(&entry.payload.0).count();
        let record = krita_engine::EntryRecord {
            index: krita_engine::Index(entry.index.0),
            term: krita_engine::Term(entry.term.0),
            kind: raft_wire::kind_number(entry.kind),
            payload: entry.payload.0,
        };
        let lane = &mut self.lanes[lane as usize];
        lane.batch.entry(shard, record);
        lane.next_entries += commands;
        lane.include(contents);
    }

    /// Adds a ready that becomes durable with the lane's next write.
    pub(crate) fn add_ready(&mut self, lane: Lane, ready: PendingReady) {
        if lane == Lane::Bulk && self.bulk_shards.insert(ready.shard) {
            let LaneState { writing_since, readies, .. } = &self.lanes[Lane::Ordinary as usize];
            self.bulk_waits_for = u8::from(writing_since.is_some()) + u8::from(!readies.is_empty());
        }
        self.lanes[lane as usize].readies.push(ready);
    }

    /// Records that the lane's write must be retried. Each attempt at a large entry fills the current segment, so the
    /// ordinary lane then waits too: it would keep opening new segments from the disk reserve.
    pub(crate) fn record_rejection(&mut self, lane: Lane) {
        self.is_bulk_stalled |= lane == Lane::Bulk;
    }

    pub(crate) fn is_next_batch_urgent(&self) -> bool {
        self.lanes.iter().any(|lane| lane.contents.is_urgent)
    }

    /// A lane in which a ready is waiting and a write can begin.
    #[inline]
    pub(crate) fn lane_due(&self) -> Option<Lane> {
        [Lane::Ordinary, Lane::Bulk].into_iter().find(|lane| {
            let LaneState { writing_since, readies, .. } = &self.lanes[*lane as usize];
            !readies.is_empty()
                && writing_since.is_none()
                && match lane {
                    Lane::Ordinary => !self.is_bulk_stalled,
                    Lane::Bulk => self.bulk_waits_for == 0,
                }
        })
    }

    /// Whether a write is in flight, and so many entries arrive that it pays to replicate them together.
    pub fn is_busy(&self) -> bool {
        let lane = &self.lanes[Lane::Ordinary as usize];
        lane.writing_since.is_some() && lane.writing_entries + lane.next_entries >= BUSY_ENTRIES_MIN
    }

    /// Records that a shard holds back its appends until the write in flight completes.
    pub(crate) fn add_holding(&mut self, shard: ShardNumber) {
        assert!(self.busy_since.is_some(), "the end of a write ends the hold");
        if !self.holding.contains(&shard) {
            self.holding.push(shard);
        }
    }

    /// Takes the shards of [`Self::add_holding`], one at a time.
    pub(crate) fn pop_holding(&mut self) -> Option<ShardNumber> {
        self.holding.pop()
    }

    /// Takes the lane's next batch and its readies. The lane is not due again until [`Self::end_write`].
    pub(crate) fn begin_write(
        &mut self,
        lane: Lane,
        now: Instant,
    ) -> (Batch, BatchContents, Vec<PendingReady>) {
        let lane = &mut self.lanes[lane as usize];
        let timer = DiskTimer::start(&self.store, now);
        lane.writing_since = Some(timer);
        self.busy_since.get_or_insert(timer);
        self.recent.count += u32::from(!lane.batch.is_empty());
        lane.writing_entries = std::mem::take(&mut lane.next_entries);
        let batch = std::mem::replace(&mut lane.batch, self.store.batch());
        (batch, std::mem::take(&mut lane.contents), std::mem::take(&mut lane.readies))
    }

    /// Records that the lane's write has succeeded, and returns when it began, not counting throttled time.
    pub(crate) fn end_write(&mut self, lane: Lane, now: Instant) -> Instant {
        let timer = self.lanes[lane as usize].writing_since.take().expect("a write is in flight");
        match lane {
            Lane::Ordinary => self.bulk_waits_for = self.bulk_waits_for.saturating_sub(1),
            Lane::Bulk => self.end_bulk_write(),
        }
        self.written_for = self.write_time(now);
        self.busy_for = self.busy_time(now);
        self.busy_since = self
            .lanes
            .iter()
            .any(|lane| lane.writing_since.is_some())
            .then(|| DiskTimer::start(&self.store, now));
        timer.began(&self.store, now)
    }

    fn end_bulk_write(&mut self) {
        let [ordinary, bulk] = &mut self.lanes;
        // A busy shard always has a next ready, so it returns to the ordinary lane with it. If the bulk lane waits
        // for nothing, the ordinary lane has no record of these shards.
        if bulk.batch.bytes() <= LARGE_ENTRY_BYTES && self.bulk_waits_for == 0 {
            let rest = std::mem::replace(bulk, LaneState::new(self.store.batch()));
            ordinary.batch.append(rest.batch);
            ordinary.readies.extend(rest.readies);
            ordinary.next_entries += rest.next_entries;
            ordinary.include(rest.contents);
        }
        self.bulk_shards = bulk.readies.iter().map(|ready| ready.shard).collect_tree();
        self.is_bulk_stalled = false;
    }

    /// How long the oldest write has been in flight without being throttled; zero if there is none.
    pub fn current_write_time(&self, now: Instant) -> Duration {
        self.lanes
            .iter()
            .filter_map(|lane| lane.writing_since)
            .map(|timer| timer.elapsed(&self.store, now))
            .max()
            .unwrap_or_default()
    }

    /// The total time for which any write has been in flight without being throttled.
    pub fn write_time(&self, now: Instant) -> Duration {
        self.written_for + self.busy_since.map_or(Duration::ZERO, |timer| timer.elapsed(&self.store, now))
    }

    /// The total time for which any write has been in flight.
    fn busy_time(&self, now: Instant) -> Duration {
        self.busy_for + self.busy_since.map_or(Duration::ZERO, |timer| now.since(timer.started_at))
    }

    /// The mean latency of the writes since the last call, including one that is still in flight; zero if there was
    /// none.
    pub(crate) fn take_write_latency(&mut self, now: Instant) -> WriteLatency {
        let busy = self.busy_time(now);
        let written = self.write_time(now);
        let next = RecentWrites { busy_before: busy, written_before: written, ..RecentWrites::default() };
        let RecentWrites { count, bytes, busy_before, written_before } =
            std::mem::replace(&mut self.recent, next);
        let spent = busy.saturating_sub(busy_before);
        // Keep a remainder, because zero would mean that there was no write.
        let waited = spent.saturating_sub(Duration::from_nanos(bytes * TRANSFER_NS_PER_BYTE)).max(spent / 16);
        WriteLatency {
            mean: waited / count.max(1),
            is_throttled: written.saturating_sub(written_before) < spent / 2,
        }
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
