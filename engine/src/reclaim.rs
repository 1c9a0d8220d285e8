//! Decides which segments are dead and may be reused.
//!
//! A segment holds entries that replay needs, values that slots point to, and dead bytes. It may be reused once:
//!
//! 1. It is not the head, and precedes every position from which the log is retained: for a shard's replay, for an
//!    installation with entries on disk, for the receiver of an outgoing snapshot, or for a lagging replica.
//! 2. No slot in any index layer points to it, or it is *garbage-collected*: compaction has moved its live values, and
//!    every slot that still points to it is hidden by a newer, durable slot.
//! 3. All views that were created before condition 2 held have been dropped, or were completed before the segment
//!    began. This does not apply if no slot ever pointed to the segment, so with only inline values, a view retains no
//!    part of the log.
//! 4. No in-flight read, outgoing snapshot, installation or unfinished payload pins it.

use std::collections::{BTreeMap, BTreeSet};

use krita_runtime::CollectTree as _;

use crate::epochs::EpochNumber;
use crate::error::LogError;
use crate::inner::Inner;
use crate::manifest::ManifestChange;
use crate::types::{Extents, SegmentId, ShardId};

/// The factor by which a snapshot's log retention limit is raised if the previous attempt failed because the entries
/// after the snapshot were discarded.
const RETRY_RETENTION_FACTOR: u64 = 8;

/// A garbage-collected segment: all its live values have been moved.
struct Evacuation {
    /// The shards whose new slots for the moved values are not durable yet.
    waiting: BTreeSet<ShardId>,
    /// The epoch that was closed when the last of the new slots became durable.
    since: Option<EpochNumber>,
    /// How many bytes the copies take.
    copied_bytes: u64,
}

/// Segments that will soon be reused.
#[derive(Default)]
pub(crate) struct Reclaiming {
    /// Segments that no layer points to, each with the epoch that was closed when this was detected.
    dead: BTreeMap<SegmentId, EpochNumber>,
    /// Garbage-collected segments that cannot be reused yet.
    evacuated: BTreeMap<SegmentId, Evacuation>,
    /// The segments that a slot points to or once pointed to. An open view may still need them.
    pointed: BTreeSet<SegmentId>,
}

impl Reclaiming {
    /// Records that a slot is about to point to a segment.
    pub(crate) fn point_to(&mut self, segment: SegmentId) {
        if self.pointed.last() != Some(&segment) {
            self.pointed.insert(segment);
        }
    }

    /// The segments that only earlier views can point to, each with the last epoch of such views.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = (SegmentId, EpochNumber)> {
        let evacuated = self.evacuated.iter().filter_map(|(segment, it)| Some((*segment, it.since?)));
        self.dead.iter().map(|(segment, since)| (*segment, *since)).chain(evacuated)
    }

    /// Garbage-collected segments that wait for a checkpoint of this shard.
    pub(crate) fn waiting_for(&self, shard: ShardId) -> Vec<SegmentId> {
        let waiting = self.evacuated.iter().filter(|(_, evacuation)| evacuation.waiting.contains(&shard));
        waiting.map(|(segment, _)| *segment).collect()
    }

    /// Returns a shard that must checkpoint before a garbage-collected segment can be reused. Considers only shards for
    /// which `may` returns true.
    pub(crate) fn shard_due(&self, may: impl Fn(ShardId) -> bool) -> Option<ShardId> {
        let mut waiting = self.evacuated.values().flat_map(|evacuation| &evacuation.waiting);
        waiting.find(|shard| may(**shard)).copied()
    }

    /// Whether any segment can be reused as soon as its readers finish.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.dead.is_empty() || self.evacuated.values().any(|evacuation| evacuation.since.is_some())
    }

    /// The bytes copied out of garbage-collected segments that are not reusable yet. Includes only segments for which
    /// `counts` returns true.
    pub(crate) fn copied_bytes(&self, counts: impl Fn(SegmentId) -> bool) -> u64 {
        let counted = self.evacuated.iter().filter(|(segment, _)| counts(**segment));
        counted.map(|(_, evacuation)| evacuation.copied_bytes).sum()
    }

    /// Whether a segment before `end` is dead or garbage-collected, but cannot be reused yet.
    pub(crate) fn has_leaving(&self, end: SegmentId) -> bool {
        self.dead.range(..end).next().is_some() || self.evacuated.range(..end).next().is_some()
    }

    /// How many garbage-collected segments cannot be reused yet.
    pub(crate) fn evacuated_count(&self) -> u64 {
        self.evacuated.len() as u64
    }
}

impl Inner {
    /// Records that a slot is about to point to this region.
    pub(crate) fn point_to(&self, region: &Extents) {
        let mut reclaiming = self.reclaiming.borrow_mut();
        region.as_slice().iter().for_each(|extent| reclaiming.point_to(extent.segment));
    }

    /// Records that `segment` was garbage-collected, and that the copies of its live values take `copied_bytes`. The
    /// segment is reused once the new slots are durable.
    pub(crate) fn evacuated(&self, segment: SegmentId, copied_bytes: u64) {
        let shards = self.shards.borrow();
        let holders = shards.iter().filter(|(_, shard)| shard.index.holds(segment));
        let waiting: BTreeSet<ShardId> = holders.map(|(id, _)| *id).collect_tree();
        let since = waiting.is_empty().then(|| self.epochs.close());
        self.reclaiming.borrow_mut().evacuated.insert(segment, Evacuation { waiting, since, copied_bytes });
        self.maintenance_wake.notify();
    }

    /// Whether a segment was garbage-collected: all its live values have been moved.
    pub(crate) fn is_evacuated(&self, segment: SegmentId) -> bool {
        self.reclaiming.borrow().evacuated.contains_key(&segment)
    }

    /// Records that a shard's new slots for the garbage-collected `segments` are durable, or that the shard was
    /// removed.
    pub(crate) fn settled(&self, shard: ShardId, segments: &[SegmentId]) {
        let mut reclaiming = self.reclaiming.borrow_mut();
        for segment in segments {
            let Some(evacuation) = reclaiming.evacuated.get_mut(segment) else { continue };
            evacuation.waiting.remove(&shard);
            if evacuation.waiting.is_empty() && evacuation.since.is_none() {
                evacuation.since = Some(self.epochs.close());
            }
        }
    }

    /// Like [`Inner::oldest_required`], but also considers lagging replicas.
    pub(crate) fn oldest_needed(&self) -> SegmentId {
        self.oldest_retained().into_iter().fold(self.oldest_required(), SegmentId::min)
    }

    /// The oldest segment that is needed for replay, an installation, a snapshot's receiver or the writer.
    pub(crate) fn oldest_required(&self) -> SegmentId {
        let mut oldest = self.log.borrow().head.segment;
        oldest = self.manifest.oldest_needed().map_or(oldest, |needed| needed.min(oldest));
        self.floors.borrow().values().map(|floor| floor.segment).fold(oldest, SegmentId::min)
    }

    /// Counts the segments that neither a checkpoint nor compaction can free. These are the segments retained for a
    /// snapshot in transit, a lagging replica, or a replica's unapplied entries or unread state, and the dead or
    /// garbage-collected segments that a reader has pinned.
    pub(crate) fn kept_segments(&self) -> u64 {
        let head = self.log.borrow().head.segment;
        let shards = self.shards.borrow();
        let installing = self.installing.borrow();
        let unable = shards.iter().filter(|(id, shard)| !shard.can_checkpoint() || installing.contains(id));
        // Whenever the log begins a segment, the previous one briefly has unapplied entries. That must not permit
        // another file.
        let waiting = unable
            .filter_map(|(_, shard)| Some(shard.first_needed()?.segment))
            .filter(|segment| segment.0 + 1 < head.0);
        let from = self
            .floors
            .borrow()
            .values()
            .map(|floor| floor.segment)
            .chain(waiting)
            .fold(head, SegmentId::min);
        let retained = self.oldest_needed()..self.oldest_required();
        // All unread states have pinned the same segments.
        let unread = shards.values().find_map(|shard| shard.unread_pin.as_ref());
        let is_kept = |segment: &SegmentId| {
            (from..head).contains(segment)
                || retained.contains(segment)
                || unread.is_some_and(|pin| pin.has(*segment))
        };
        let reclaiming = self.reclaiming.borrow();
        let is_left = |segment: &SegmentId| {
            reclaiming.evacuated.contains_key(segment) || reclaiming.dead.contains_key(segment)
        };
        let is_read = |segment: &SegmentId| is_left(segment) && self.pins.is_pinned(*segment);
        let segments = self.segments.borrow();
        segments.used.keys().filter(|segment| is_kept(segment) || is_read(segment)).count() as u64
    }

    /// Stops retaining the log for outgoing snapshots that exceed their retention limit.
    fn drop_excessive_floors(&self) {
        let head = self.log.borrow().head.segment;
        let segments_max = (self.options.snapshot_floor_bytes / u64::from(self.segment_bytes())).max(1);
        let dropped: Vec<(u64, ShardId)> = {
            let mut floors = self.floors.borrow_mut();
            let too_much = floors.extract_if(.., |_, floor| {
                let most = if floor.is_extended && !self.is_disk_low.get() {
                    RETRY_RETENTION_FACTOR * segments_max
                } else {
                    segments_max
                };
                floor.snapshot_of.is_some() && head.0 - floor.segment.0 > most
            });
            too_much.filter_map(|(number, floor)| Some((number, floor.snapshot_of?))).collect()
        };
        for (number, shard) in dropped {
            tracing::info!(log = %self.options.log, %shard, "no longer retaining the log for a slow snapshot");
            if let Some(state) = self.shards.borrow_mut().get_mut(&shard) {
                state.release(number, self.options.entries_retained);
            }
        }
    }

    /// Turns dead segments into spares. It first removes them from the manifest, because recovery treats a listed
    /// segment without a file as corruption.
    pub(crate) async fn reclaim(&self) -> Result<(), LogError> {
        self.drop_excessive_floors();
        self.limit_retention();
        if self.dead_segments().is_empty() {
            return Ok(());
        }
        let gone = || self.segments_change(&self.dead_segments()).into_iter().collect();
        self.publish(gone, || {}).await?;
        let dead = self.dead_segments();
        for segment in dead.into_iter().filter(|segment| self.manifest.is_gone(*segment)) {
            self.recycle(segment);
        }
        Ok(())
    }

    /// The manifest change that adds newly used segments and removes those in `gone`; `None` if the manifest is up to
    /// date.
    pub(crate) fn segments_change(&self, gone: &[SegmentId]) -> Option<ManifestChange> {
        let listed = self.manifest.generations();
        let segments = self.segments.borrow();
        let new = segments.used.keys().filter(|segment| listed.last().is_none_or(|newest| *segment > newest));
        let used: Vec<SegmentId> = new.copied().filter(|segment| !gone.contains(segment)).collect();
        let gone: Vec<SegmentId> = gone.iter().copied().filter(|segment| listed.contains(segment)).collect();
        (!used.is_empty() || !gone.is_empty()).then_some(ManifestChange::Generations { used, gone })
    }

    fn recycle(&self, segment: SegmentId) {
        for shard in self.shards.borrow_mut().values_mut() {
            shard.forget_segment(segment);
        }
        {
            let mut reclaiming = self.reclaiming.borrow_mut();
            reclaiming.dead.remove(&segment);
            reclaiming.evacuated.remove(&segment);
            reclaiming.pointed.remove(&segment);
        }
        let file = self.segments.borrow_mut().used.remove(&segment);
        // A segment without a file cannot become a spare.
        if let Some(file) = file {
            self.release_segment_file(file);
            self.statistics.borrow_mut().segments_recycled += 1;
        }
    }

    /// Returns the segments that are no longer needed and can be reused.
    fn dead_segments(&self) -> Vec<SegmentId> {
        let oldest = self.oldest_needed();
        let unfinished = self.log.borrow().unfinished_segments();
        let shards = self.shards.borrow();
        let mut in_memory: BTreeSet<SegmentId> = BTreeSet::new();
        for memtable in shards.values().flat_map(|shard| shard.index.memtables()) {
            in_memory.extend(memtable.segments().keys().copied());
        }
        let mut candidates = self.manifest.generations();
        candidates.extend(self.segments.borrow().used.keys());
        let mut reclaiming = self.reclaiming.borrow_mut();
        let Reclaiming { dead, evacuated, pointed } = &mut *reclaiming;
        let mut closed = None;
        let mut free = Vec::new();
        for segment in candidates.range(..oldest).copied() {
            let is_held = self.pins.is_pinned(segment) || self.staged.is_pinned(segment);
            let unused = !is_held && !unfinished.contains(&segment);
            if !pointed.contains(&segment) {
                free.extend(unused.then_some(segment));
                continue;
            }
            let since = match evacuated.get(&segment) {
                Some(evacuation) => evacuation.since,
                None if self.run_pins.is_pinned(segment) || in_memory.contains(&segment) => {
                    dead.remove(&segment);
                    None
                }
                None => {
                    let found = || *closed.get_or_insert_with(|| self.epochs.close());
                    Some(*dead.entry(segment).or_insert_with(found))
                }
            };
            if unused && since.is_some_and(|since| !self.epochs.retains(segment, since)) {
                free.push(segment);
            }
        }
        // Stop tracking segments that have neither a manifest record nor a file.
        dead.retain(|segment, _| candidates.contains(segment));
        evacuated.retain(|segment, _| candidates.contains(segment));
        pointed.retain(|segment| candidates.contains(segment));
        free
    }
}
