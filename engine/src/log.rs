//! The writer: one task that turns the queue into batches, with one write in flight at a time.
//!
//! While a write is in flight, the next batch accumulates, so group commit needs no timer. A batch takes complete
//! records from the front of the queue, and at most one chunk of one large payload. A large entry therefore takes only
//! a share of each batch, and delays only its own shard.
//!
//! ```text
//!   queue   [a: 5][b: 9][a: 6][c: 3, 16 MiB][b: 10][c: 4] …          c: 4 waits for c: 3
//!   batch   │header│a: 5│b: 9│a: 6│b: 10│c: 3, chunk 0│zeros│
//! ```

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_runtime::{CollectTree as _, Instant, timeout};

use crate::batch::{self, BATCH_HEADER_BYTES, BatchHeader, FLAG_SEAL};
use crate::discard::Discard;
use crate::error::LogError;
use crate::fair_share::FairShare;
use crate::format::{BLOCK, length_u32, padded};
use crate::inner::Inner;
use crate::record::{self, HARD_STATE_BYTES, RECORD_HEADER_BYTES, RecordHeader, RecordKind, record_bytes};
use crate::segment::{SEGMENT_BODY, SegmentFile, SegmentHeader};
use crate::shard::EntryLocation;
use crate::types::{
    EntryRecord, Extent, Extents, HardState, Index, LogPosition, ReplicaId, SegmentId, ShardId, Term,
};

/// The minimum length of a chunk that is split off a payload to fill the end of a segment.
pub(crate) const CHUNK_BYTES_MIN: usize = 16 << 10;

/// How often the writer checks whether entries are still throttled.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(8);
/// Shorter throttling delays accumulate until their sum reaches this duration.
const THROTTLE_DELAY_MIN: Duration = Duration::from_millis(1);

/// An operation in the write queue.
pub(crate) enum Work {
    HardState(HardState),
    TruncateAfter(Index),
    Entry(EntryRecord),
    /// An entry that does not change the shard yet: one of an installation, or a copy. `done` receives its location.
    StagedEntry {
        entry: EntryRecord,
        kind: RecordKind,
        done: Rc<dyn Fn(Index, EntryLocation)>,
    },
    /// Relocated values, or values from a snapshot. `done` receives their location.
    Relocated {
        payload: Bytes,
        space_limit: SpaceLimit,
        done: Rc<dyn Fn(Extents)>,
    },
    /// Writes nothing, and completes once all earlier work of its shard is durable.
    Barrier,
}

impl Work {
    fn payload(&self) -> Bytes {
        match self {
            Self::Entry(entry) | Self::StagedEntry { entry, .. } => entry.payload.clone(),
            Self::Relocated { payload, .. } => payload.clone(),
            Self::HardState(state) => Bytes::copy_from_slice(&record::encode_hard_state(state)),
            Self::TruncateAfter(_) | Self::Barrier => Bytes::new(),
        }
    }

    fn payload_bytes(&self) -> usize {
        match self {
            Self::Entry(entry) | Self::StagedEntry { entry, .. } => entry.payload.len(),
            Self::Relocated { payload, .. } => payload.len(),
            Self::HardState(_) => HARD_STATE_BYTES,
            Self::TruncateAfter(_) | Self::Barrier => 0,
        }
    }

    /// Whether this work writes any bytes. Work that writes none must not wait for space, so that a shard can be
    /// removed on a full disk.
    fn needs_space(&self) -> bool {
        !matches!(self, Self::Barrier)
    }

    /// Whether this work is an entry. An entry must not be written if an earlier entry of its shard failed.
    fn is_entry(&self) -> bool {
        matches!(self, Self::Entry(_) | Self::StagedEntry { .. })
    }

    /// Returns the record kind, entry kind, term and index of this work's record; `None` for a barrier.
    fn describe(&self) -> Option<(RecordKind, u8, Term, Index)> {
        match self {
            Self::Entry(entry) => Some((RecordKind::Entry, entry.kind, entry.term, entry.index)),
            Self::StagedEntry { entry, kind, .. } => Some((*kind, entry.kind, entry.term, entry.index)),
            Self::Relocated { .. } => Some((RecordKind::Relocated, 0, Term(0), Index(0))),
            Self::HardState(state) => Some((RecordKind::HardState, 0, state.term, Index(0))),
            Self::TruncateAfter(index) => Some((RecordKind::Truncate, 0, Term(0), *index)),
            Self::Barrier => None,
        }
    }
}

/// Which part of the disk's space a write may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SpaceLimit {
    /// Everything except the reserve.
    Ordinary,
    /// All space including the reserve, for writes that free space or take almost none.
    Reserve,
}

/// Tracks the completion of one call to `write`.
pub(crate) struct Submission {
    remaining: Cell<usize>,
    done: RefCell<Option<oneshot::Sender<Result<(), LogError>>>>,
}

impl Submission {
    fn complete(&self, result: Result<(), LogError>) {
        if let Some(done) = self.done.borrow_mut().take() {
            // This fails only if the caller was cancelled.
            let _ = done.send(result);
        }
    }

    fn one_done(&self) {
        self.remaining.set(self.remaining.get() - 1);
        if self.remaining.get() == 0 {
            self.complete(Ok(()));
        }
    }
}

/// A queued operation that writes one record.
struct Item {
    space_limit: SpaceLimit,
    shard: ShardId,
    replica: ReplicaId,
    work: Work,
    submission: Rc<Submission>,
    /// How many payload bytes are durable. `extents` holds the location of those bytes, and `first` the batch with the
    /// first chunk.
    written: usize,
    extents: Vec<Extent>,
    first: Option<LogPosition>,
}

impl Item {
    /// Whether this item may be written while entries are throttled. `waiting_shards` collects the shards with a
    /// throttled entry, whose later work must wait too.
    fn bypasses_throttle(&self, waiting_shards: &mut BTreeSet<ShardId>) -> bool {
        let is_moved = matches!(self.work, Work::Relocated { .. });
        let stays = self.work.is_entry() || (!is_moved && waiting_shards.contains(&self.shard));
        if stays {
            waiting_shards.insert(self.shard);
        }
        !stays
    }
}

/// Where the next batch goes.
pub(crate) struct Head {
    pub(crate) segment: SegmentId,
    pub(crate) file: SegmentFile,
    pub(crate) offset: u32,
    /// The sequence number of the next batch.
    pub(crate) sequence: u64,
    /// The header checksum of the last batch.
    pub(crate) previous: u64,
    /// Whether a seal or a segment header follows the last batch, and so proves that it was durable.
    pub(crate) sealed: bool,
}

/// The writer's state.
pub(crate) struct Log {
    pub(crate) head: Head,
    queue: VecDeque<Item>,
    queue_bytes: usize,
    /// The payload that is being written in chunks.
    large: Option<Item>,
    /// When the current throttling delay began.
    throttled_since: Option<Instant>,
    /// The sum of the throttling delays that are still pending because each was too short for a sleep.
    owed: Duration,
    pub(crate) fair_share: FairShare,
}

/// Which work is throttled so that maintenance can catch up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Throttled {
    /// Entries are throttled, and so is work that must stay ordered after them.
    Entries,
    /// Everything in the queue is throttled for this long.
    All(Duration),
}

/// A record and its position in the batch that is being built.
struct Placed {
    /// The record's queue item; `None` if the record is the next chunk of `Log::large`.
    item: Option<Item>,
    /// Which part of the payload it holds.
    from: usize,
    length: usize,
    /// The offset of the record's header from the start of the batch.
    offset: u32,
}

impl Log {
    pub(crate) fn new(head: Head) -> Self {
        Self {
            head,
            queue: VecDeque::new(),
            queue_bytes: 0,
            large: None,
            throttled_since: None,
            owed: Duration::ZERO,
            fair_share: FairShare::default(),
        }
    }

    /// The sequence number of the last durable batch.
    pub(crate) fn durable_sequence(&self) -> u64 {
        self.head.sequence - 1
    }

    pub(crate) fn queue_bytes(&self) -> usize {
        self.queue_bytes
    }

    /// The first batch that holds a chunk of the shard's partly written entry, if it has one.
    pub(crate) fn unfinished(&self, shard: ShardId) -> Option<LogPosition> {
        self.large.as_ref().filter(|item| item.shard == shard).and_then(|item| item.first)
    }

    /// Segments with chunks of an unfinished payload.
    pub(crate) fn unfinished_segments(&self) -> Vec<SegmentId> {
        let extents = self.large.iter().flat_map(|item| item.extents.iter());
        extents.map(|extent| extent.segment).collect()
    }

    /// Queues work. The receiver completes once all of it is durable. `space_limit` applies to its entries.
    pub(crate) fn submit(
        &mut self,
        works: Vec<(ShardId, ReplicaId, Work)>,
        space_limit: SpaceLimit,
    ) -> oneshot::Receiver<Result<(), LogError>> {
        let (sender, receiver) = oneshot::channel();
        let submission =
            Rc::new(Submission { remaining: Cell::new(works.len()), done: RefCell::new(Some(sender)) });
        if works.is_empty() {
            submission.complete(Ok(()));
        }
        for (shard, replica, work) in works {
            self.queue_bytes += work.payload_bytes() + RECORD_HEADER_BYTES;
            let submission = submission.clone();
            let space_limit = match &work {
                Work::Entry(_) | Work::StagedEntry { .. } => space_limit,
                Work::Relocated { space_limit, .. } => *space_limit,
                Work::HardState(_) | Work::TruncateAfter(_) | Work::Barrier => SpaceLimit::Reserve,
            };
            let (extents, first) = (Vec::new(), None);
            let item = Item { space_limit, shard, replica, work, submission, written: 0, extents, first };
            self.queue.push_back(item);
        }
        receiver
    }

    /// Decides what to throttle now, so that entries wait for `write_delay` in total. Delays below
    /// [`THROTTLE_DELAY_MIN`] accumulate.
    fn throttle(&mut self, now: Instant, write_delay: Duration) -> Option<Throttled> {
        // A partly written payload is never throttled: its chunks must be in consecutive batches.
        let grows = self.large.is_none() && self.queue.iter().any(|item| item.work.is_entry());
        if !grows || write_delay.is_zero() {
            (self.throttled_since, self.owed) = (None, Duration::ZERO);
            return None;
        }
        let owed = self.owed + write_delay;
        if self.throttled_since.is_none() && owed < THROTTLE_DELAY_MIN {
            self.owed = owed;
            return None;
        }
        let until = *self.throttled_since.get_or_insert(now) + owed;
        if now >= until {
            (self.throttled_since, self.owed) = (None, Duration::ZERO);
            return None;
        }
        let mut waiting_shards: BTreeSet<ShardId> = BTreeSet::new();
        let bypasses_throttle = self.queue.iter().any(|item| item.bypasses_throttle(&mut waiting_shards));
        Some(if bypasses_throttle { Throttled::Entries } else { Throttled::All(until.since(now)) })
    }

    /// Reports a durable batch of `bytes`, and when its write began and ended, to [`FairShare`].
    fn record_share(
        &mut self,
        options: &crate::Options,
        placed: &[Placed],
        bytes: usize,
        times: (Instant, Instant),
    ) {
        let entries = placed.iter().filter_map(|placed| {
            let work = &placed.item.as_ref().or(self.large.as_ref())?.work;
            let Work::Entry(EntryRecord { kind, payload, .. }) = work else { return None };
            (options.is_client_write)(*kind, payload).then_some((payload.len(), placed.length))
        });
        self.fair_share.record(times, bytes, entries);
    }

    fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.large.is_none()
    }

    fn fail_all(&mut self, error: &LogError) {
        self.queue_bytes = 0;
        for item in self.large.take().into_iter().chain(self.queue.drain(..)) {
            item.submission.complete(Err(error.clone()));
        }
    }

    /// Fails all queued work that is not allowed to use the reserve, and all later entries of the same shards. Returns
    /// whether any remaining work needs disk space.
    fn fail_ordinary(&mut self, error: &LogError) -> bool {
        let mut failed: BTreeSet<ShardId> = BTreeSet::new();
        let waiting: Vec<Item> = self.large.take().into_iter().chain(self.queue.drain(..)).collect();
        for item in waiting {
            let follows = item.work.is_entry() && failed.contains(&item.shard);
            if item.space_limit == SpaceLimit::Reserve && !follows {
                // A partly written payload restarts from its first chunk, because its chunks must be in consecutive
                // batches.
                let item = Item { written: 0, extents: Vec::new(), first: None, ..item };
                self.queue.push_back(item);
                continue;
            }
            if item.work.is_entry() {
                failed.insert(item.shard);
            }
            self.queue_bytes =
                self.queue_bytes.saturating_sub(item.work.payload_bytes() + RECORD_HEADER_BYTES);
            item.submission.complete(Err(error.clone()));
        }
        self.queue.iter().any(|item| item.work.needs_space())
    }

    /// Returns what the shard's last index will be once the queue is durable. `last` is its current last index.
    pub(crate) fn last_queued(&self, shard: ShardId, last: Index) -> Index {
        let items = self.large.iter().chain(&self.queue).filter(|item| item.shard == shard);
        items.fold(last, |last, item| match &item.work {
            Work::Entry(entry) => entry.index,
            Work::TruncateAfter(index) => last.min(*index),
            Work::StagedEntry { .. } | Work::Relocated { .. } | Work::HardState(_) | Work::Barrier => last,
        })
    }

    /// Takes the next batch's records off the queue, skipping entries if `throttled` is set. Returns no records if none
    /// fits into `capacity` bytes.
    fn collect(&mut self, capacity: usize, chunk_bytes: usize, throttled: bool) -> (Vec<Placed>, usize) {
        let mut placed = Vec::with_capacity(self.queue.len());
        let mut used = BATCH_HEADER_BYTES;
        let mut blocked: BTreeSet<ShardId> = self.large.iter().map(|item| item.shard).collect_tree();
        let mut waiting_shards: BTreeSet<ShardId> = BTreeSet::new();
        let is_large = |item: &Item| item.work.payload_bytes() > chunk_bytes;
        // Reserve space for one chunk. Otherwise small records could starve a large payload.
        let has_large = self.large.is_some() || self.queue.iter().any(is_large);
        let limit = if has_large { capacity.saturating_sub(record_bytes(chunk_bytes)) } else { capacity };
        let mut position = 0;
        while let Some(item) = self.queue.get(position) {
            if (throttled && !item.bypasses_throttle(&mut waiting_shards)) || blocked.contains(&item.shard) {
                position += 1;
                continue;
            }
            if is_large(item) {
                blocked.insert(item.shard);
                if self.large.is_none() {
                    self.large = self.queue.remove(position);
                } else {
                    position += 1;
                }
                continue;
            }
            let length = item.work.payload_bytes();
            let bytes = if item.work.needs_space() { record_bytes(length) } else { 0 };
            if bytes > 0 && used + bytes > limit {
                break;
            }
            let item = self.queue.remove(position);
            placed.push(Placed { item, from: 0, length, offset: length_u32(used) });
            used += bytes;
        }
        if let Some(large) = &self.large {
            let left = large.work.payload_bytes() - large.written;
            let fits = capacity.saturating_sub(used + RECORD_HEADER_BYTES + record::RECORD_ALIGNMENT);
            let length = left.min(chunk_bytes).min(fits);
            if length == left || length >= CHUNK_BYTES_MIN {
                placed.push(Placed { item: None, from: large.written, length, offset: length_u32(used) });
                used += record_bytes(length);
            }
        }
        (placed, used)
    }
}

/// Runs the writer until the store is closed, the queue is empty, and all other tasks of the log have ended. It waits
/// for those tasks because compaction may still need its copies to be written.
pub(crate) async fn run(inner: Rc<Inner>) {
    loop {
        if inner.erasure.wants_next_segment.get() {
            crate::erase::switch_segment(&inner).await;
        }
        if let Some(reason) = inner.poisoned() {
            inner.log.borrow_mut().fail_all(&LogError::Poisoned(reason));
        }
        let (idle, sealed) = {
            let log = inner.log.borrow();
            (log.is_idle(), log.head.sealed || inner.poisoned().is_some())
        };
        if !idle {
            write_next(&inner).await;
        } else if inner.is_over() {
            return;
        } else if sealed {
            inner.log_wake.notified().await;
        } else if timeout(&inner.runtime, inner.options.seal_after, inner.log_wake.notified()).await.is_err()
        {
            seal(&inner).await;
        }
    }
}

/// Bytes that the next batch may take in the current segment.
fn capacity(inner: &Inner) -> usize {
    let left = inner.segment_bytes() - inner.log.borrow().head.offset;
    left.min(inner.options.batch_bytes_max) as usize
}

async fn write_next(inner: &Rc<Inner>) {
    let bytes = inner.log.borrow().queue_bytes().min(inner.options.batch_bytes_max as usize);
    let backlog = inner.backlog();
    inner.write_level.set(backlog.level());
    let (write_delay, cause) = backlog.log_delay(bytes);
    // A discard waits for its shard's queued entries, so the throttle would delay the very step that frees space.
    let is_discarding = || inner.shards.borrow().values().any(|shard| shard.discard == Discard::Pending);
    let write_delay = if write_delay.is_zero() || is_discarding() { Duration::ZERO } else { write_delay };
    let began = inner.runtime.now();
    let throttled = inner.log.borrow_mut().throttle(began, write_delay);
    if let Some(Throttled::All(left)) = throttled {
        // Meanwhile, new work may join the batch, and compaction may finish or queue a write.
        let _ = timeout(&inner.runtime, left.min(THROTTLE_POLL_INTERVAL), inner.log_wake.notified()).await;
    } else {
        write_batch(inner, throttled.is_some(), began).await;
    }
    // The time is counted afterwards, so a write that bypasses the throttle and hangs still shows as a stalled disk.
    if throttled.is_some() {
        inner.statistics.borrow_mut().throttled[cause as usize] += inner.runtime.now().since(began);
    }
}

async fn write_batch(inner: &Rc<Inner>, is_throttled: bool, began: Instant) {
    let chunk_bytes = inner.options.chunk_bytes as usize;
    let capacity = capacity(inner);
    let (placed, used) = inner.log.borrow_mut().collect(capacity, chunk_bytes, is_throttled);
    if placed.is_empty() {
        if let Err(error) = next_segment(inner, SpaceLimit::Ordinary).await {
            handle_no_segment(inner, error).await;
        }
        return;
    }
    if used > BATCH_HEADER_BYTES
        && let Err(error) = write_placed(inner, &placed, used, 0).await
    {
        inner.log.borrow_mut().fail_all(&error);
        for item in placed.into_iter().filter_map(|placed| placed.item) {
            item.submission.complete(Err(error.clone()));
        }
        return;
    }
    if inner.log.borrow().fair_share.is_affected_by(used, began) {
        inner.log.borrow_mut().record_share(&inner.options, &placed, used, (began, inner.runtime.now()));
    }
    finish_batch(inner, placed);
}

/// Handles a failure to open the next segment. On a full disk, work that may use the reserve gets a segment from it;
/// all other work fails.
async fn handle_no_segment(inner: &Rc<Inner>, error: LogError) {
    inner.stranded.cancel_any();
    let is_full = matches!(error, LogError::DiskFull(_));
    let some_left = is_full && inner.log.borrow_mut().fail_ordinary(&error);
    let failed = match some_left {
        true => next_segment(inner, SpaceLimit::Reserve).await.err(),
        false if is_full => None,
        false => Some(error),
    };
    if let Some(error) = failed {
        inner.log.borrow_mut().fail_all(&error);
    }
    inner.forget_failed();
}

/// Writes a batch whose only purpose is to prove that the one before it is durable.
pub(crate) async fn seal(inner: &Rc<Inner>) {
    if capacity(inner) < BLOCK as usize {
        // The next segment's header also proves that the last batch is durable. If there is no space for a new segment,
        // skip the seal: that loses the proof, but no data.
        if next_segment(inner, SpaceLimit::Ordinary).await.is_err() {
            inner.log.borrow_mut().head.sealed = true;
        }
        return;
    }
    // If this fails, the log is poisoned.
    let _ = write_placed(inner, &[], BATCH_HEADER_BYTES, FLAG_SEAL).await;
}

/// Encodes and writes one batch; durable on return. A failure poisons the log.
async fn write_placed(inner: &Rc<Inner>, placed: &[Placed], used: usize, flags: u32) -> Result<(), LogError> {
    let (file, header) = {
        let log = inner.log.borrow();
        let records = placed.iter().filter(|placed| placed.is_record(&log)).count();
        let header = BatchHeader {
            log: inner.options.log,
            segment: log.head.segment,
            offset: log.head.offset,
            length: length_u32(used),
            sequence: log.head.sequence,
            previous: log.head.previous,
            records: length_u32(records),
            flags,
        };
        (log.head.file.file.clone(), header)
    };
    let length = padded(used);
    let mut buffer = file.buffer(length);
    encode_records(inner, placed, &header, &mut buffer);
    let sum = batch::seal_header(&mut buffer, &header, inner.nonce());
    if let Err(error) = file.write_at(buffer, u64::from(header.offset)).await {
        return Err(inner.poison(format!("cannot write {}", header.segment), &error));
    }
    let mut log = inner.log.borrow_mut();
    log.head.offset += length_u32(length);
    log.head.sequence += 1;
    log.head.previous = sum;
    log.head.sealed = flags & FLAG_SEAL != 0;
    let mut statistics = inner.statistics.borrow_mut();
    statistics.batches += 1;
    statistics.log_bytes += length as u64;
    statistics.padding_bytes += (length - used) as u64;
    statistics.seals += u64::from(flags & FLAG_SEAL != 0);
    Ok(())
}

impl Placed {
    fn source<'a>(&'a self, log: &'a Log) -> Option<&'a Item> {
        self.item.as_ref().or(log.large.as_ref())
    }

    fn is_record(&self, log: &Log) -> bool {
        self.source(log).is_some_and(|item| !matches!(item.work, Work::Barrier))
    }

    fn header_of(&self, log: &Log) -> Option<RecordHeader> {
        let item = self.source(log)?;
        let (kind, entry_kind, term, index) = item.work.describe()?;
        Some(RecordHeader {
            kind,
            entry_kind,
            log: crate::types::LogId(0),
            shard: item.shard,
            replica: item.replica,
            term,
            index,
            length: length_u32(self.length),
            chunk_offset: length_u32(self.from),
            total: length_u32(item.work.payload_bytes()),
            offset: 0,
            segment: SegmentId(0),
        })
    }
}

fn encode_records(inner: &Inner, placed: &[Placed], batch: &BatchHeader, buffer: &mut [u8]) {
    let log = inner.log.borrow();
    for placed in placed {
        let (Some(header), Some(item)) = (placed.header_of(&log), placed.source(&log)) else { continue };
        let offset = batch.offset + placed.offset;
        let header = RecordHeader { log: batch.log, segment: batch.segment, offset, ..header };
        let payload = item.work.payload();
        let start = placed.offset as usize;
        let out = &mut buffer[start..start + record_bytes(placed.length)];
        record::encode(out, &header, &payload[placed.from..placed.from + placed.length], inner.nonce());
    }
}

/// Applies a durable batch's records to the in-memory state, and completes their submissions.
fn finish_batch(inner: &Rc<Inner>, placed: Vec<Placed>) {
    let mut completed = Vec::new();
    {
        let mut log = inner.log.borrow_mut();
        let segment = log.head.segment;
        // The head has already advanced past the batch, unless the batch had only barriers and so was not written.
        let wrote = placed.iter().any(|placed| placed.is_record(&log));
        let place = LogPosition { segment, sequence: log.head.sequence - u64::from(wrote) };
        let batch_offset = inner.last_batch_offset(&log, &placed);
        for mut placed in placed {
            let is_unsplit = placed.item.is_some();
            let Some(mut item) = placed.item.take().or_else(|| log.large.take()) else { continue };
            let offset = batch_offset + placed.offset + RECORD_HEADER_BYTES as u32;
            let extent = Extent { segment, offset, length: length_u32(placed.length) };
            let first = *item.first.get_or_insert(place);
            item.written += placed.length;
            if !is_unsplit && item.written < item.work.payload_bytes() {
                item.extents.push(extent);
                log.large = Some(item);
                continue;
            }
            log.queue_bytes = log.queue_bytes.saturating_sub(item.work.payload_bytes() + RECORD_HEADER_BYTES);
            let (shard, submission) = (item.shard, item.submission.clone());
            let payload = match item.extents.is_empty() {
                true => Extents::One(extent),
                false => {
                    item.extents.push(extent);
                    Extents::from_vec(item.extents)
                }
            };
            inner.apply_record(shard, item.work, payload, first);
            completed.push(submission);
        }
    }
    for submission in completed {
        submission.one_done();
    }
}

impl Inner {
    /// The offset in its segment of the batch that holds `placed`. The head has already advanced past that batch.
    fn last_batch_offset(&self, log: &Log, placed: &[Placed]) -> u32 {
        let end = placed.iter().filter(|placed| placed.is_record(log));
        let used = end.map(|placed| placed.offset as usize + record_bytes(placed.length)).max();
        log.head.offset - used.map_or(0, |used| length_u32(padded(used)))
    }

    /// Applies a complete, durable record to the in-memory state.
    fn apply_record(&self, shard_id: ShardId, work: Work, payload: Extents, place: LogPosition) {
        match work {
            Work::Barrier => {}
            Work::Relocated { done, .. } => done(payload),
            Work::StagedEntry { entry, done, .. } => {
                done(entry.index, EntryLocation { term: entry.term, kind: entry.kind, payload, place });
            }
            Work::HardState(state) => {
                if let Some(shard) = self.shards.borrow_mut().get_mut(&shard_id) {
                    shard.hard_state = state;
                }
            }
            Work::TruncateAfter(index) => {
                if let Some(shard) = self.shards.borrow_mut().get_mut(&shard_id) {
                    shard.truncate_after(index);
                }
            }
            Work::Entry(entry) => {
                if let Some(shard) = self.shards.borrow_mut().get_mut(&shard_id) {
                    let place = EntryLocation { term: entry.term, kind: entry.kind, payload, place };
                    shard.append(entry.index, place);
                }
            }
        }
    }
}

/// Switches to the next segment. Its header proves that the last batch of this one is durable.
pub(crate) async fn next_segment(inner: &Rc<Inner>, space_limit: SpaceLimit) -> Result<(), LogError> {
    let spare = inner.take_spare(space_limit).await?;
    let (segment, header) = {
        let log = inner.log.borrow();
        let segment = SegmentId(log.head.segment.0 + 1);
        let header = SegmentHeader {
            log: inner.options.log,
            file: spare.number,
            segment,
            first_sequence: log.head.sequence,
            previous: log.head.previous,
        };
        (segment, header)
    };
    let mut block = spare.file.buffer(BLOCK as usize);
    header.encode(&mut block, inner.nonce());
    if let Err(error) = spare.file.write_at(block, 0).await {
        return Err(inner.poison(format!("cannot write the header of {segment}"), &error));
    }
    inner.segments.borrow_mut().used.insert(segment, spare.clone());
    {
        let mut log = inner.log.borrow_mut();
        log.head.segment = segment;
        log.head.file = spare;
        log.head.offset = SEGMENT_BODY;
        log.head.sealed = true;
    }
    inner.maintenance_wake.notify();
    Ok(())
}
