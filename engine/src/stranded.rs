//! Bounds the log that a shard retains while it cannot commit, apply or checkpoint its entries.
//!
//! Replay starts at a shard's first entry after its checkpoint, so that entry retains every later segment, however
//! little of them belongs to the shard. Once those segments far exceed such *stranded* entries, a *move* copies the
//! entries to the head of the log. The shard's own writes continue meanwhile.
//!
//! ```text
//!   │ 5 6 7 │ other shards … │ copy 5, copy 6, 8, copy 7, copy 8 │ 9
//!     └ replay starts here …   └ … and here, once all copies are durable
//! ```
//!
//! # Why a crash loses nothing
//!
//! - A copy is queued only while its original is in the shard's log or ahead of it in the queue, and replay ignores the
//!   copy of an entry that it has. So copies change nothing for a replay that starts before them, also those of an
//!   unfinished move.
//! - Replay can start at a copy only after a complete move. No entry was removed during that, and every entry before
//!   the move's last record has a copy. Replay skips an entry that is ahead of the copies, like 8, and finds it again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{Instant, TaskClass};

use crate::discard::Discard;
use crate::error::LogError;
use crate::format::{BLOCK, COPIES_VERSION};
use crate::inner::Inner;
use crate::log::{SpaceLimit, Work};
use crate::record::{RECORD_HEADER_BYTES, RecordKind, record_bytes};
use crate::shard::{EntryLocation, Shard};
use crate::store::{Store, drain};
use crate::types::{EntryRecord, Index, ShardId};

/// A shard may always retain this many segments.
const SEGMENTS_MIN: u64 = 3;

/// It may also retain this multiple of all stranded entries, which limits the share of copies in the log's writes.
const RETAINED_FACTOR: u64 = 4;

/// The most bytes of entries that a move reads at a time, and that it holds of those that arrive meanwhile.
const STEP_BYTES_MAX: usize = 512 << 10;

/// The pause after a move that did not complete.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The state of a log's moves. It runs one at a time, because only the oldest entries keep a segment from being reused.
#[derive(Default)]
pub(crate) struct Stranded {
    is_running: Cell<bool>,
    not_before: Cell<Instant>,
    /// The shard of the running move, unless that was canceled.
    moving: Cell<Option<ShardId>>,
    /// The entries of that shard that were queued last, and their size. They cannot be read before they are durable, so
    /// without them a move would never reach the end of a busy shard's log.
    newest: RefCell<(Vec<EntryRecord>, usize)>,
}

impl Stranded {
    /// Ends any move of a shard. Call this before entries of the shard are removed or replaced.
    pub(crate) fn cancel(&self, shard: ShardId) {
        self.moving.update(|moving| moving.filter(|moving| *moving != shard));
    }

    /// Ends any move. Call this before queued entries are dropped.
    pub(crate) fn cancel_any(&self) {
        self.moving.set(None);
    }

    pub(crate) fn record_queued(&self, shard: ShardId, entry: &EntryRecord) {
        if self.moving.get() == Some(shard) {
            let mut newest = self.newest.borrow_mut();
            if newest.1 > STEP_BYTES_MAX {
                *newest = Default::default();
            }
            newest.0.push(entry.clone());
            newest.1 += record_bytes(entry.payload.len());
        }
    }
}

impl Store {
    /// Like [`Store::enable_slices`], for format 8: the log copies the entries that retain old segments. An earlier
    /// release must refuse such a log. It would take a copy for corruption, and discard the entries of all shards.
    pub async fn enable_entry_copies(&self) -> Result<(), LogError> {
        self.upgrade_format(COPIES_VERSION).await.inspect(|()| self.inner.maintenance_wake.notify())
    }

    /// Whether the log may copy entries.
    pub fn copies_entries(&self) -> bool {
        self.inner.manifest.version() >= COPIES_VERSION
    }
}

/// Starts to move the entries that retain the oldest segments, if that frees enough.
pub(crate) fn start_moves_if_due(inner: &Rc<Inner>) {
    let stranded = &inner.stranded;
    let may_start =
        inner.manifest.version() >= COPIES_VERSION && inner.runtime.now() >= stranded.not_before.get();
    if !may_start || due(inner).is_none() || stranded.is_running.replace(true) {
        return;
    }
    let task = inner.clone();
    inner.spawn(TaskClass::Background, "entry copies", async move {
        let stranded = &task.stranded;
        while let Some((shard, bytes)) = due(&task) {
            stranded.moving.set(Some(shard));
            let moved = move_entries(&task, shard, bytes).await;
            stranded.moving.set(None);
            stranded.newest.take();
            let now = task.runtime.now();
            task.task_failures.record(
                now,
                "copy entries that retain the log",
                Some(shard.0),
                moved.as_ref().err(),
            );
            // This advances the replay position.
            task.maintenance_wake.notify();
            if !matches!(moved, Ok(true)) {
                stranded.not_before.set(now + RETRY_AFTER);
                break;
            }
        }
        stranded.is_running.set(false);
    });
}

/// About the space that the copies of a shard's entries take, including the padding of a batch and its seal.
fn copy_bytes(shard: &Shard) -> u64 {
    let entries = shard.last().0 - shard.checkpoint.applied.0;
    shard.bytes_since_checkpoint
        + entries * RECORD_HEADER_BYTES as u64
        + entries.min(1) * 2 * u64::from(BLOCK)
}

/// The shard to move, and the space that its copies take.
fn due(inner: &Inner) -> Option<(ShardId, u64)> {
    let shards = inner.shards.borrow();
    let needs = shards.iter().filter_map(|(id, shard)| Some((shard.first_needed()?.segment, *id)));
    let (oldest, id) = needs.min()?;
    let shard = &shards[&id];
    // The copies of one shard age those of the others. If only its own size counted, they could take turns forever.
    let stranded = shards.values().filter(|other| shard.can_checkpoint() || !other.can_checkpoint());
    let for_copies =
        RETAINED_FACTOR * stranded.map(copy_bytes).sum::<u64>() / u64::from(inner.segment_bytes());
    // A checkpoint is the cheaper way, so it gets ample time to succeed.
    let for_checkpoint = if shard.can_checkpoint() { 2 * inner.options.replay_segments_max } else { 0 };
    let retained = inner.log.borrow().head.segment.0 - oldest.0;
    (retained >= SEGMENTS_MIN + for_copies + for_checkpoint).then(|| (id, copy_bytes(shard)))
}

/// Copies a shard's entries, and switches to the copies. Returns false if the shard has changed too much meanwhile.
async fn move_entries(inner: &Rc<Inner>, id: ShardId, bytes: u64) -> Result<bool, LogError> {
    let begun = inner.shards.borrow().get(&id).map(|shard| (shard.replica, shard.checkpoint.applied));
    let Some((replica, checkpoint)) = begun else { return Ok(false) };
    // The last queued entry, or `None` if the move must end.
    let last_queued = || {
        let shards = inner.shards.borrow();
        let shard = shards.get(&id).filter(|shard| !shard.closing && shard.discard == Discard::No)?;
        let is_valid = inner.stranded.moving.get() == Some(id) && shard.checkpoint.applied == checkpoint;
        (is_valid && !inner.closed.get()).then_some(shard.last_queued)
    };
    // Like compaction, a move may use the reserve for less than a segment.
    let segment_bytes = u64::from(inner.segment_bytes());
    let space_limit = if bytes < segment_bytes / 2 { SpaceLimit::Reserve } else { SpaceLimit::Ordinary };
    let step_bytes = STEP_BYTES_MAX.min(inner.segment_bytes() as usize / 8);
    let copies: Rc<RefCell<Vec<EntryLocation>>> = Rc::default();
    let (mut through, mut copied_bytes) = (checkpoint, 0);
    // A truncation that was queued before the move began has not canceled it.
    drain(inner, id, replica).await?;
    loop {
        let read = crate::read::entries(inner, id, through.next(), Index(u64::MAX), step_bytes).await;
        // Nothing is awaited between this check and the submission, so a later truncation follows the copies.
        let Some(last) = last_queued().filter(|_| copied_bytes <= 2 * bytes + segment_bytes) else {
            return Ok(false);
        };
        let mut entries = read.map_err(|error| LogError::Io(error.to_string()))?;
        let Some(read_through) = entries.last().map(|entry| entry.index) else { return Ok(false) };
        let (newest, _) = inner.stranded.newest.take();
        if newest.first().is_some_and(|first| first.index <= read_through.next()) {
            entries.extend(newest.into_iter().filter(|entry| entry.index > read_through));
        }
        let works = entries.into_iter().map(|entry| {
            assert_eq!(entry.index, through.next(), "the copies have no gaps");
            through = entry.index;
            copied_bytes += record_bytes(entry.payload.len()) as u64;
            let copies = copies.clone();
            let done = Rc::new(move |_, copy| copies.borrow_mut().push(copy));
            (id, replica, Work::StagedEntry { entry, kind: RecordKind::CopiedEntry, done })
        });
        let written = inner.log.borrow_mut().submit(works.collect(), space_limit);
        inner.log_wake.notify();
        let written = written.await;
        // The copies can hold values that an erasure is removing from the older segments.
        inner.erasure.count_import();
        written.unwrap_or_else(|_| Err(LogError::Poisoned("the node is shutting down".to_owned())))?;
        if through == last {
            break;
        }
    }
    let is_valid = last_queued().is_some();
    if let Some(shard) = inner.shards.borrow_mut().get_mut(&id).filter(|_| is_valid) {
        shard.use_copies(copies.take());
    }
    Ok(is_valid)
}
