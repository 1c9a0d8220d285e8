//! Compaction of the log: moves live values out of segments that are mostly dead, so that the segments can be reused.
//!
//! Each store runs one compaction task. [`choose`] selects the segment and the pace, and [`evacuate`] moves its live
//! values. `reclaim` reuses the segment once the new slots are durable and no reader can still hold an old one. A crash
//! at any point loses only work: the old locations stay valid until a checkpoint records the new ones.

mod choose;
mod evacuate;
mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{CollectTree as _, Instant, Notify, timeout};

use crate::error::{ReadError, lacks_descriptors};
use crate::inner::Inner;
use crate::manifest::BALLAST_RESERVE_BYTES_MIN;
use crate::segment::{SegmentFile, Segments};
use crate::types::{SegmentId, ShardId};
use choose::{Candidate, Sizes};
pub(crate) use choose::{Layers, Newer};
pub(crate) use evacuate::LiveValue;
use evacuate::{Failure, Outcome, Pass};

/// The delay before garbage collection retries a segment after a failed pass. The next constant is the delay after a
/// pass that found corruption.
const RETRY_AFTER_FAILURE: Duration = Duration::from_secs(5);
const RETRY_AFTER_CORRUPTION: Duration = Duration::from_secs(60);
/// The polling interval for events that send no notification: a view is dropped, or a retry delay ends.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many shards are measured between two pauses.
const SHARDS_AT_ONCE: usize = 8;

/// The state of the compaction task.
#[derive(Default)]
pub(crate) struct Compaction {
    /// Wakes the task when the log may have changed.
    pub(crate) wake: Notify,
    /// The earliest retry time of each segment whose pass failed.
    not_before: BTreeMap<SegmentId, Instant>,
    /// For each segment, the sequence number of the batch that follows it. It is cached because it comes from the next
    /// segment's header, and that segment may be reused first.
    ends: BTreeMap<SegmentId, u64>,
    /// True if the log is too large because recovery still needs old segments.
    wants_checkpoint: bool,
    /// True if runs should be merged, because the disk is nearly full and garbage-collecting segments would free
    /// nothing.
    wants_merges: bool,
    /// The ratio of the log space that small values take to their live bytes.
    overhead: choose::Overhead,
    /// Estimate of the old slots that newer layers of the indexes hide.
    pub(crate) hidden: choose::Hidden,
    /// The log's sizes at the last measurement.
    seen: Option<Sizes>,
    ceiling: choose::Ceiling,
    is_freeing: bool,
    /// Set by a manual compaction: garbage-collect the segments before this one, however small the log is.
    requested: Option<SegmentId>,
    /// Set by an erasure: garbage-collect the segments before this one, however much of them is live.
    erasing_before: Option<SegmentId>,
    /// The segment of the pass in progress.
    pub(crate) collecting: Option<SegmentId>,
    /// Set while the migration runs: it empties the segments before this one.
    migrating_before: Option<SegmentId>,
    /// The estimated dead bytes in those segments, at the last measurement.
    migrating_dead_bytes: u64,
}

impl Compaction {
    /// Requests the garbage collection of all segments before `end` that have enough dead bytes.
    pub(crate) fn request(&mut self, end: SegmentId) {
        self.requested = self.requested.max(Some(end));
        self.wake.notify();
    }

    /// Requests the garbage collection of all segments before `end`, or withdraws the request with `None`.
    pub(crate) fn erase_before(&mut self, end: Option<SegmentId>) {
        self.erasing_before = end;
        self.wake.notify();
    }

    /// Leaves the segments before `end` to the migration, or takes them back with `None`. The migration empties all of
    /// them in one index walk. Garbage collection would walk the index for each, and throttle writers meanwhile.
    pub(crate) fn leave_to_migration(&mut self, end: Option<SegmentId>) {
        self.migrating_before = end;
        self.wake.notify();
    }

    /// Whether a manual compaction is still in progress.
    pub(crate) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }

    /// Marks the manual compaction of the segments before `end` as finished, unless a later request has replaced it.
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

    /// The log's [`Sizes::pressure`] with `used` bytes in segments, including garbage-collected ones; `None` while no
    /// space is being freed. `used` is current, but the live bytes may have been measured one slice of work earlier.
    pub(crate) fn pressure(&self, used: u64) -> Option<f64> {
        let seen = self.seen_with(used).filter(|_| self.is_freeing)?;
        Some(seen.pressure())
    }

    /// The sequence number of the batch that follows a segment, if known.
    pub(crate) fn end_of(&self, segment: SegmentId) -> Option<u64> {
        self.ends.get(&segment).copied()
    }

    /// Records a measurement, and the number of segments that have ever been freed.
    fn observe(&mut self, sizes: Sizes, freed: u64) {
        self.ceiling.update(&sizes, freed);
        self.seen = Some(sizes);
    }

    fn seen_with(&self, used: u64) -> Option<Sizes> {
        Some(Sizes { used, leaving: 0, ..self.seen? })
    }

    /// Returns how many of the `wanted` spare segments to preallocate while the segments in use take `used` bytes.
    /// Spares count towards the log's size limit, and near that limit writers wait for compaction anyway.
    pub(crate) fn spares(&self, wanted: usize, used: u64) -> usize {
        let spares_max = self.seen_with(used).map_or(wanted, |seen| seen.spares_max());
        let is_pressed = self.pressure(used).is_some_and(|pressure| pressure > 1.0);
        wanted.min(spares_max).min(if is_pressed { 1 } else { wanted })
    }

    /// The garbage's level in the [`crate::Backlog`] while the segments in use take `used` bytes.
    pub(crate) fn backlog_level(&self, used: u64) -> f64 {
        let seen = self.seen_with(used).filter(|_| self.is_freeing);
        seen.map_or(0.0, |seen| self.ceiling.pressure(&seen).max(0.0))
    }
}

/// Runs until the store is closed.
pub(crate) async fn run(inner: Rc<Inner>) {
    let wake = inner.compaction.borrow().wake.clone();
    while !inner.closed.get() {
        if inner.poisoned().is_none() {
            let (victim, sizes) = evaluate(&inner).await;
            if let Some(victim) = victim {
                inner.compaction.borrow_mut().collecting = Some(victim.segment);
                evacuate(&inner, victim, (sizes.live, sizes.uncertainty)).await;
                inner.compaction.borrow_mut().collecting = None;
                continue;
            }
        }
        if is_waiting(&inner) {
            // Ignore the result: the loop measures the log again after both a notification and a timeout.
            let _ = timeout(&inner.runtime, POLL_INTERVAL, wake.notified()).await;
            // If this fails, the log is poisoned.
            let _ = inner.reclaim().await;
        } else {
            wake.notified().await;
        }
    }
}

/// Measures the log and updates the write throttle. Returns the segment to garbage-collect, if one is due.
pub(crate) async fn evaluate(inner: &Rc<Inner>) -> (Option<Candidate>, Sizes) {
    // Read the manual compaction request first, so that a measurement that began before the request cannot mark it as
    // finished.
    let requested = inner.compaction.borrow().requested;
    learn_ends(inner).await;
    let (sizes, candidates) = survey(inner).await;
    inner.statistics.borrow_mut().dead_bytes = sizes.used.saturating_sub(sizes.live);
    trim(inner, sizes).await;
    if sizes.is_disk_low && inner.options.reserve_bytes >= BALLAST_RESERVE_BYTES_MIN {
        inner.manifest.reserve_next_file(&inner.runtime).await;
    }
    let is_urgent = inner.options.regions_of.is_some() && sizes.urgency() > 0.0;
    let is_due = is_urgent && !sizes.has_enough_copies();
    let migrating = candidates.partition_point(|candidate| is_migrating(inner, candidate.segment));
    let worth = choose::victim(&candidates[migrating..], sizes.segment);
    let victim = worth.filter(|_| is_due);
    let mut compaction = inner.compaction.borrow_mut();
    let on_request = requested.and_then(|end| {
        let before_end = &candidates[..candidates.partition_point(|candidate| candidate.segment < end)];
        let next = choose::requested_victim(before_end, sizes.segment);
        let next = next.filter(|_| inner.options.regions_of.is_some());
        if next.is_none() {
            compaction.finish_request(end);
        }
        next.filter(|_| !sizes.has_enough_copies())
    });
    // On a full disk, a segment with a few large values may qualify for garbage collection although collecting it would
    // free no file.
    let wants_merges = sizes.is_disk_low && (worth.is_none() || !sizes.needs_disk_space());
    let wanted_merges = std::mem::replace(&mut compaction.wants_merges, wants_merges);
    if wants_merges && !wanted_merges {
        inner.merging_wake.notify();
    }
    compaction.wants_checkpoint = victim.is_none() && sizes.wants_checkpoints();
    // Throttle writers only while a pass or a checkpoint is going to free space.
    let is_held = inner.log.borrow().head.segment > inner.oldest_required() || sizes.leaving > 0;
    compaction.is_freeing = victim.is_some() || (compaction.wants_checkpoint && is_held);
    compaction.observe(sizes, inner.statistics.borrow().segments_recycled);
    let to_erase = candidates
        .first()
        .copied()
        .filter(|oldest| Some(oldest.segment) < compaction.erasing_before && !sizes.has_enough_copies());
    (victim.or(on_request).or(to_erase), sizes)
}

/// Whether a segment is left to the migration. A nearly full disk cannot wait for it.
fn is_migrating(inner: &Inner, segment: SegmentId) -> bool {
    Some(segment) < inner.compaction.borrow().migrating_before && !inner.is_disk_low.get()
}

/// Whether the task must poll, because it waits for an event that sends no notification.
fn is_waiting(inner: &Inner) -> bool {
    !inner.compaction.borrow().not_before.is_empty() || inner.reclaiming.borrow().is_waiting()
}

/// Returns three values: an upper bound of each segment's live bytes over all shards, an estimate of how many of those
/// bytes newer slots hide, and the uncertainty of that estimate.
async fn live(inner: &Inner) -> (BTreeMap<SegmentId, u64>, u64, u64) {
    let (mut live, mut hidden, mut uncertainty) = (BTreeMap::new(), 0, 0);
    let shards: Vec<ShardId> = inner.shards.borrow().keys().copied().collect();
    for shards in shards.chunks(SHARDS_AT_ONCE) {
        for shard in shards {
            if let Some(shard) = inner.shards.borrow().get(shard) {
                shard.index.add_segments(&mut live);
                let (layers, known) = (shard.index.layers(), inner.compaction.borrow().hidden);
                hidden += known.estimate(layers);
                uncertainty += known.uncertainty(layers);
            }
        }
        inner.runtime.pause().await;
    }
    (live, hidden, uncertainty)
}

/// Returns the log's sizes, given an estimate of `live` bytes that may be too high by up to `uncertainty`.
fn sizes(inner: &Inner, (live, uncertainty): (u64, u64)) -> Sizes {
    let segment = u64::from(inner.segment_bytes());
    // Throttling cannot end a view, and the view's owner may itself be waiting for a write.
    let is_viewed = |(segment, since)| {
        (inner.epochs.retains(segment, since) && !inner.pins.is_pinned(segment)).then_some(segment)
    };
    let viewed: BTreeSet<SegmentId> =
        inner.reclaiming.borrow().unreachable().filter_map(is_viewed).collect_tree();
    let is_read = |segment| inner.pins.is_pinned(segment) || viewed.contains(&segment);
    let migrating = if inner.is_disk_low.get() { 0 } else { inner.compaction.borrow().migrating_dead_bytes };
    let kept = (inner.kept_segments() + viewed.len() as u64) * segment + migrating;
    let shards = inner.shards.borrow();
    let runs = shards.values().map(|shard| shard.index.run_bytes()).sum();
    let segments = inner.segments.borrow();
    let evacuated = || segments.used.keys().filter(|segment| inner.is_evacuated(**segment));
    let (leaving, is_disk_low) = (evacuated().count() as u64, inner.is_disk_low.get());
    let read = evacuated().filter(|segment| is_read(**segment)).count() as u64;
    // A reader retains its segments until it ends, so waiting for checkpoints would not free them.
    let counts = |segment| is_disk_low || !is_read(segment);
    Sizes {
        segment,
        used: (segments.used.len() as u64 - leaving) * segment,
        leaving: leaving * segment,
        read: read * segment,
        kept,
        copies: inner.reclaiming.borrow().copied_bytes(counts),
        spare: segments.spare.len() as u64 * segment,
        live,
        uncertainty,
        factor: f64::from(inner.options.compaction_factor),
        is_disk_low,
        has_runs_with_values: inner.manifest.allows_values(),
        runs,
    }
}

/// Measures the log, and lists the segments that may be garbage-collected.
async fn survey(inner: &Inner) -> (Sizes, Vec<Candidate>) {
    let (live, hidden, uncertainty) = live(inner).await;
    let (oldest, now) = (inner.oldest_needed(), inner.runtime.now());
    let unfinished = inner.log.borrow().unfinished_segments();
    let mut compaction = inner.compaction.borrow_mut();
    compaction.not_before.retain(|_, until| *until > now);
    let segments = inner.segments.borrow();
    // The bytes that any layer points to. This includes the old locations of moved values, which `hidden` also counts.
    let everything: u64 = live.values().map(|live| compaction.overhead.apply(*live)).sum();
    let (mut total, mut migrating, mut migrating_live) = (0, 0_u64, 0_u64);
    let mut candidates = Vec::new();
    for segment in segments.used.keys().copied().filter(|segment| !inner.is_evacuated(*segment)) {
        let live = compaction.overhead.apply(live.get(&segment).copied().unwrap_or(0));
        total += live;
        if Some(segment) < compaction.migrating_before {
            migrating += u64::from(inner.segment_bytes());
            migrating_live += live;
        }
        // A segment without live bytes is reused without garbage collection. Also skip a segment that holds part of an
        // unfinished snapshot installation or payload, because slots may soon point into it.
        let is_open = inner.staged.is_pinned(segment) || unfinished.contains(&segment);
        if segment < oldest && live > 0 && !is_open && !compaction.not_before.contains_key(&segment) {
            candidates.push(Candidate { segment, live });
        }
    }
    let (hidden, uncertainty) = (compaction.overhead.apply(hidden), compaction.overhead.apply(uncertainty));
    compaction.migrating_dead_bytes = migrating.saturating_sub(migrating_live.saturating_sub(hidden));
    drop(compaction);
    (sizes(inner, (everything.saturating_sub(hidden).min(total), uncertainty)), candidates)
}

/// Caches the sequence number of the batch that follows each segment, while the next segment's header still exists.
async fn learn_ends(inner: &Inner) {
    let unknown: Vec<(SegmentId, SegmentFile)> = {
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

async fn evacuate(inner: &Rc<Inner>, victim: Candidate, live: (u64, u64)) {
    let segment = victim.segment;
    let end = inner.compaction.borrow().end_of(segment);
    let record =
        |error: Option<&str>| inner.task_failures.record(inner.runtime.now(), "compact the log", None, error);
    let (retry_after, why) = match Pass::new(inner, victim, end, live).run().await {
        Ok(Outcome { values, bytes, live_bytes, packed_bytes, copied_bytes, corruptions }) => {
            inner.compaction.borrow_mut().overhead.learn(live_bytes, packed_bytes);
            let mut statistics = inner.statistics.borrow_mut();
            statistics.relocated_values += values;
            statistics.relocated_bytes += bytes;
            statistics.segments_compacted += u64::from(corruptions.is_empty());
            drop(statistics);
            if corruptions.is_empty() {
                inner.evacuated(segment, copied_bytes);
                record(None);
                return;
            }
            let why = format!("{} values are corrupt", corruptions.len());
            corruptions.into_iter().for_each(|damage| inner.report(damage));
            (RETRY_AFTER_CORRUPTION, why)
        }
        Err(Failure::Closed) => return,
        Err(Failure::Log(error)) => (RETRY_AFTER_FAILURE, error.to_string()),
        Err(Failure::Value(error)) => (RETRY_AFTER_FAILURE, error.to_string()),
        Err(Failure::Index(shard, error)) => {
            inner.report_index(shard, &error);
            let retry_after = if matches!(error, ReadError::Corruption(_)) {
                RETRY_AFTER_CORRUPTION
            } else {
                RETRY_AFTER_FAILURE
            };
            (retry_after, error.to_string())
        }
    };
    tracing::warn!(log = %inner.options.log, %segment, why, "cannot garbage-collect a segment; will retry");
    record(Some(&why));
    inner.compaction.borrow_mut().not_before.insert(segment, inner.runtime.now() + retry_after);
}

impl Inner {
    /// Makes the removal of files durable. A failed flush poisons the log.
    pub(crate) async fn flush_removals(&self) {
        if self.poisoned().is_none()
            && let Err(error) = self.runtime.sync_directory(&self.options.directory).await
            && !lacks_descriptors(&error)
        {
            self.poison("cannot flush the directory".to_owned(), &error);
        }
    }
}

/// Deletes the spare segment files that will not be needed soon.
async fn trim(inner: &Rc<Inner>, before: Sizes) {
    while inner.poisoned().is_none() {
        let now = sizes(inner, (before.live, before.uncertainty));
        // Keep fewer spares on a nearly full disk, because another log on that disk may need the space.
        let spares = if now.is_over() || now.is_disk_low { inner.spares_wanted() } else { usize::MAX };
        let spares = spares.min(now.spares_max());
        let file = {
            let mut segments = inner.segments.borrow_mut();
            if segments.spare.len() <= spares {
                return;
            }
            segments.spare.pop_back()
        };
        let Some(file) = file else { return };
        let path = Segments::path(&inner.options.directory, file.number);
        drop(file);
        // If this fails, the file becomes a spare again when the log is next opened.
        if let Err(error) = inner.runtime.remove_file(&path).await {
            tracing::warn!(path = %path.display(), %error, "cannot delete an unused segment file");
            return;
        }
        // A file system may release the space only once the removal is durable, and a full log creates no file that
        // would flush the directory.
        if now.is_disk_low {
            inner.flush_removals().await;
        }
    }
}
