//! Compaction of the log: moves live values out of segments that are mostly dead, so that the segments can be reused.
//!
//! Each store has one task for it. [`choose`] says which segment and how fast, [`evacuate`] moves what is alive in
//! it, and `reclaim` knows when the segment may be reused: once the newer slots are durable, and nobody is left who
//! may have seen an old one. A crash at any point loses only work: until a checkpoint names the new places, the old
//! ones count, and they are still there.

mod choose;
mod evacuate;
mod scan;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{Instant, Notify, Runtime, timeout};

use crate::error::ReadError;
use crate::inner::Inner;
use crate::segment::{SegmentFile, Segments};
use crate::types::{SegmentId, ShardId};
use choose::{Candidate, Sizes};
pub(crate) use choose::{Layers, Newer};
use evacuate::{Failure, Outcome, Pass};

/// How long a segment is left alone after a pass that failed, and after one that found damage.
const AFTER_FAILURE: Duration = Duration::from_secs(5);
const AFTER_DAMAGE: Duration = Duration::from_secs(60);
/// How often the task checks for things that nobody announces: views that end, time that passes.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// How many shards are asked between two pauses.
const SHARDS_AT_ONCE: usize = 8;

/// What the compaction task remembers.
#[derive(Default)]
pub(crate) struct Compaction {
    /// Something may have changed.
    pub(crate) wake: Notify,
    /// Segments to leave alone until a given time.
    not_before: BTreeMap<SegmentId, Instant>,
    /// For each segment, the number of the batch that follows it: the next segment, which tells it, may be reused
    /// first.
    ends: BTreeMap<SegmentId, u64>,
    /// The log is too large, because recovery still needs old segments.
    wants_checkpoint: bool,
    /// Space is wanted, and emptying segments will not give any.
    wants_merges: bool,
    /// How much room small values take in the log, as a multiple of the bytes counted as alive.
    overhead: choose::Overhead,
    /// Estimate of the old slots that newer layers of the indexes hide.
    pub(crate) hidden: choose::Hidden,
    /// How large the log was when last measured, and whether space is being freed.
    seen: Option<Sizes>,
    is_freeing: bool,
    /// A manual compaction wants the segments before this one garbage-collected, however small the log is.
    requested: Option<SegmentId>,
}

impl Compaction {
    /// Asks for the garbage collection of all segments before `end` that are worth it.
    pub(crate) fn request(&mut self, end: SegmentId) {
        self.requested = self.requested.max(Some(end));
        self.wake.notify();
    }

    /// Whether a request has segments left.
    pub(crate) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }

    /// Ends the request for the segments before `end`, unless a later request has replaced it.
    pub(crate) fn finish_request(&mut self, end: SegmentId) {
        self.requested.take_if(|requested| *requested == end);
    }

    /// Whether the garbage collection of a segment before `end` has failed recently.
    pub(crate) fn has_failed_before(&self, end: SegmentId) -> bool {
        self.not_before.range(..end).next().is_some()
    }

    /// Whether to checkpoint the shard that needs the oldest part of the log, so that the log can shrink.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.wants_checkpoint
    }

    /// Whether to merge runs to find slots that newer layers hide.
    pub(crate) fn wants_merges(&self) -> bool {
        self.wants_merges
    }

    /// How near the log is to its size limit with `used` bytes in segments that hold something, evacuated ones
    /// included; `None` while no space is being freed. The live bytes are those last measured, which on a slow disk
    /// may be one slice of a pass old; `used` is current.
    pub(crate) fn pressure(&self, used: u64) -> Option<f64> {
        let seen = self.seen_with(used).filter(|_| self.is_freeing)?;
        Some(seen.pressure())
    }

    /// The number of the batch that follows a segment, if it was learned.
    pub(crate) fn end_of(&self, segment: SegmentId) -> Option<u64> {
        self.ends.get(&segment).copied()
    }

    fn seen_with(&self, used: u64) -> Option<Sizes> {
        Some(Sizes { used, leaving: 0, ..self.seen? })
    }

    /// How many of the `wanted` spare segments to keep ready ahead of the writer, with `used` bytes in segments:
    /// spares count towards the size limit, and near the limit writers wait for compaction anyway.
    pub(crate) fn spares(&self, wanted: usize, used: u64) -> usize {
        let spares_max = self.seen_with(used).map_or(wanted, |seen| seen.spares_max());
        let is_pressed = self.pressure(used).is_some_and(|pressure| pressure > 1.0);
        wanted.min(spares_max).min(if is_pressed { 1 } else { wanted })
    }

    /// How long to delay a write of this many bytes, unless it is compaction's own, with `used` bytes in segments.
    pub(crate) fn hold_up(&self, bytes: usize, used: u64) -> Duration {
        self.pressure(used).map_or(Duration::ZERO, |pressure| choose::hold_up(pressure, bytes))
    }
}

/// Runs until the store is closed.
pub(crate) async fn run<R: Runtime>(inner: Rc<Inner<R>>) {
    let wake = inner.compaction.borrow().wake.clone();
    while !inner.closed.get() {
        if inner.poisoned().is_none() {
            let (victim, sizes) = look(&inner).await;
            if let Some(victim) = victim {
                evacuate(&inner, victim, (sizes.alive, sizes.doubt)).await;
                continue;
            }
        }
        if is_waiting(&inner) {
            // Woken or not, it is time to look again.
            let _ = timeout(&inner.runtime, LOOK_AGAIN, wake.notified()).await;
            // If this fails, the log is poisoned.
            let _ = inner.reclaim().await;
        } else {
            wake.notified().await;
        }
    }
}

/// Measures how large the log is, which from then on decides how long writers are delayed. Returns the segment to
/// evacuate, if one is due.
pub(crate) async fn look<R: Runtime>(inner: &Rc<Inner<R>>) -> (Option<Candidate>, Sizes) {
    // Read first: a request must not be judged by a survey that began before it.
    let requested = inner.compaction.borrow().requested;
    learn_ends(inner).await;
    let (sizes, candidates) = survey(inner).await;
    inner.statistics.borrow_mut().dead_bytes = sizes.used.saturating_sub(sizes.alive);
    trim(inner, sizes).await;
    let is_urgent = inner.options.regions_of.is_some() && sizes.urgency() > 0.0;
    let is_due = is_urgent && !sizes.has_copies_enough();
    let worth = choose::victim(&candidates, sizes.segment);
    let victim = worth.filter(|_| is_due);
    let mut compaction = inner.compaction.borrow_mut();
    let on_request = requested.and_then(|end| {
        let before_end = &candidates[..candidates.partition_point(|candidate| candidate.segment < end)];
        let next = choose::requested_victim(before_end, sizes.segment);
        let next = next.filter(|_| inner.options.regions_of.is_some());
        if next.is_none() {
            compaction.finish_request(end);
        }
        next.filter(|_| !sizes.has_copies_enough())
    });
    // One old segment with a few large values may be worth emptying, and yet gain nothing on a full disk.
    let wants_merges = sizes.wants_room && (worth.is_none() || !sizes.lacks_room());
    let wanted_merges = std::mem::replace(&mut compaction.wants_merges, wants_merges);
    if wants_merges && !wanted_merges {
        inner.merging_wake.notify();
    }
    compaction.wants_checkpoint = victim.is_none() && sizes.wants_checkpoints();
    // Writers wait only for what will free space: a pass, or checkpoints.
    let is_held = inner.log.borrow().head.segment > inner.oldest_needed() || sizes.leaving > 0;
    compaction.is_freeing = victim.is_some() || (compaction.wants_checkpoint && is_held);
    compaction.seen = Some(sizes);
    (victim.or(on_request), sizes)
}

/// Whether something may happen that nobody announces.
fn is_waiting<R: Runtime>(inner: &Inner<R>) -> bool {
    !inner.compaction.borrow().not_before.is_empty() || inner.reclaiming.borrow().is_waiting()
}

/// The most bytes that may be alive in each segment, over all shards; about how many of these are hidden by newer
/// slots, and how many more may be.
async fn alive<R: Runtime>(inner: &Inner<R>) -> (BTreeMap<SegmentId, u64>, u64, u64) {
    let (mut alive, mut hidden, mut doubt) = (BTreeMap::new(), 0, 0);
    let shards: Vec<ShardId> = inner.shards.borrow().keys().copied().collect();
    for shards in shards.chunks(SHARDS_AT_ONCE) {
        for shard in shards {
            if let Some(shard) = inner.shards.borrow().get(shard) {
                shard.index.add_segments(&mut alive);
                let (layers, known) = (shard.index.layers(), inner.compaction.borrow().hidden);
                hidden += known.estimate(layers);
                doubt += known.doubt(layers);
            }
        }
        inner.runtime.pause().await;
    }
    (alive, hidden, doubt)
}

/// How large the log is, with `alive` bytes in it, of which `doubt` may be dead.
fn sizes<R: Runtime>(inner: &Inner<R>, (alive, doubt): (u64, u64)) -> Sizes {
    let segment = u64::from(inner.segment_bytes());
    let kept = inner.kept_segments() * segment;
    let shards = inner.shards.borrow();
    let runs = shards.values().map(|shard| shard.index.run_bytes()).sum();
    let segments = inner.segments.borrow();
    let evacuated = || segments.used.keys().filter(|segment| inner.is_evacuated(**segment));
    let (leaving, wants_room) = (evacuated().count() as u64, inner.wants_room.get());
    let read = evacuated().filter(|segment| inner.pins.is_pinned(**segment)).count() as u64;
    // Whatever is moved or not, a snapshot that is sent keeps its originals until it ends.
    let counts = |segment| wants_room || !inner.pins.is_pinned(segment);
    Sizes {
        segment,
        used: (segments.used.len() as u64 - leaving) * segment,
        leaving: leaving * segment,
        read: read * segment,
        kept,
        copies: inner.reclaiming.borrow().copied_bytes(counts),
        spare: segments.spare.len() as u64 * segment,
        alive,
        doubt,
        factor: f64::from(inner.options.compaction_factor),
        wants_room,
        has_runs_with_values: inner.manifest.allows_values(),
        runs,
    }
}

/// Measures the log, and lists the segments that may be evacuated.
async fn survey<R: Runtime>(inner: &Inner<R>) -> (Sizes, Vec<Candidate>) {
    let (alive, hidden, doubt) = alive(inner).await;
    let (oldest, now) = (inner.oldest_needed(), inner.runtime.now());
    let unfinished = inner.log.borrow().unfinished_segments();
    let mut compaction = inner.compaction.borrow_mut();
    compaction.not_before.retain(|_, until| *until > now);
    let segments = inner.segments.borrow();
    // Everything that any layer points to, including places from which values were moved: those are hidden, and
    // `hidden` counts them.
    let everything: u64 = alive.values().map(|alive| compaction.overhead.apply(*alive)).sum();
    let mut total = 0;
    let mut candidates = Vec::new();
    for segment in segments.used.keys().copied().filter(|segment| !inner.is_evacuated(*segment)) {
        let alive = compaction.overhead.apply(alive.get(&segment).copied().unwrap_or(0));
        total += alive;
        // A segment with nothing alive is reused without a pass. One with parts of an unfinished installation or
        // payload is left alone, since slots may point there soon.
        let is_open = inner.staged.is_pinned(segment) || unfinished.contains(&segment);
        if segment < oldest && alive > 0 && !is_open && !compaction.not_before.contains_key(&segment) {
            candidates.push(Candidate { segment, alive });
        }
    }
    let (hidden, doubt) = (compaction.overhead.apply(hidden), compaction.overhead.apply(doubt));
    (sizes(inner, (everything.saturating_sub(hidden).min(total), doubt)), candidates)
}

/// Notes which batch follows each segment, while the next segment's header, which tells it, is still there.
async fn learn_ends<R: Runtime>(inner: &Inner<R>) {
    let unknown: Vec<(SegmentId, SegmentFile<R>)> = {
        let segments = inner.segments.borrow();
        let mut compaction = inner.compaction.borrow_mut();
        compaction.ends.retain(|segment, _| segments.used.contains_key(segment));
        let next = |segment: &SegmentId| SegmentId(segment.0 + 1);
        let unknown = segments.used.keys().filter(|segment| !compaction.ends.contains_key(segment));
        unknown.filter_map(|segment| Some((*segment, segments.used.get(&next(segment))?.clone()))).collect()
    };
    for (segment, file) in unknown {
        if let Some(header) = scan::header(inner, &file, SegmentId(segment.0 + 1)).await {
            inner.compaction.borrow_mut().ends.insert(segment, header.first_sequence);
        }
    }
}

async fn evacuate<R: Runtime>(inner: &Rc<Inner<R>>, victim: Candidate, alive: (u64, u64)) {
    let segment = victim.segment;
    let end = inner.compaction.borrow().end_of(segment);
    let (left_alone, why) = match Pass::new(inner, victim, end, alive).run().await {
        Ok(Outcome { values, bytes, alive_bytes, packed_bytes, copied_bytes, damages }) => {
            inner.compaction.borrow_mut().overhead.learn(alive_bytes, packed_bytes);
            let mut statistics = inner.statistics.borrow_mut();
            statistics.relocated_values += values;
            statistics.relocated_bytes += bytes;
            statistics.segments_compacted += u64::from(damages.is_empty());
            drop(statistics);
            if damages.is_empty() {
                inner.evacuated(segment, copied_bytes);
                return;
            }
            let why = format!("{} values are corrupt", damages.len());
            damages.into_iter().for_each(|damage| inner.report(damage));
            (AFTER_DAMAGE, why)
        }
        Err(Failure::Closed) => return,
        Err(Failure::Log(error)) => (AFTER_FAILURE, error.to_string()),
        Err(Failure::Value(error)) => (AFTER_FAILURE, error.to_string()),
        Err(Failure::Index(shard, error)) => {
            inner.report_index(shard, &error);
            let left_alone =
                if matches!(error, ReadError::Corruption(_)) { AFTER_DAMAGE } else { AFTER_FAILURE };
            (left_alone, error.to_string())
        }
    };
    tracing::warn!(log = %inner.options.log, %segment, why, "cannot garbage-collect a segment; will retry");
    inner.compaction.borrow_mut().not_before.insert(segment, inner.runtime.now() + left_alone);
}

/// Removes spare segment files beyond those needed soon.
async fn trim<R: Runtime>(inner: &Rc<Inner<R>>, before: Sizes) {
    while inner.poisoned().is_none() {
        let now = sizes(inner, (before.alive, before.doubt));
        // Another log on the same disk may need the space more.
        let spares = if now.is_over() || now.wants_room { inner.spares_wanted() } else { usize::MAX };
        let spares = spares.min(now.spares_max());
        let file = {
            let mut segments = inner.segments.borrow_mut();
            if segments.spare.len() <= spares {
                return;
            }
            segments.spare.pop_back()
        };
        let Some(file) = file else { return };
        let path = Segments::<R>::path(&inner.options.directory, file.number);
        drop(file);
        // A file that stays is a spare again when the log is next opened.
        if let Err(error) = inner.runtime.remove_file(&path).await {
            tracing::warn!(path = %path.display(), %error, "cannot delete an unused segment file");
            return;
        }
    }
}
