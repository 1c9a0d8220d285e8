//! Appends changes to a timeline. It knows nothing about the cluster or the clock.

use std::collections::VecDeque;

use super::chunk::Chunk;
use super::point::Point;
use super::timeline::{Head, Timeline};
use crate::part::{Record, encode_part};
use crate::storage::Error;

/// The memory that a pending change uses, without its key and value.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// While chunks are written, the head is rewritten this often, to update its index of shard 0.
const HEAD_INTERVAL_MS: u64 = 10_000;

pub(super) struct Recorder {
    timeline: Timeline,
    /// The received changes after the timeline's end, in version order.
    pending: VecDeque<Record>,
    pending_bytes: usize,
    /// Every change up to this version is stored or pending.
    resolved: u64,
    /// The time of the last head that this recorder has written.
    head_ms: u64,
}

impl Recorder {
    pub(super) fn new(timeline: Timeline) -> Self {
        let resolved = timeline.head.end.version;
        Self { timeline, pending: VecDeque::new(), pending_bytes: 0, resolved, head_ms: 0 }
    }

    pub(super) fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    pub(super) fn timeline_mut(&mut self) -> &mut Timeline {
        &mut self.timeline
    }

    /// Everything up to this point is stored.
    pub(super) fn end(&self) -> Point {
        self.timeline.head.end
    }

    pub(super) fn resolved(&self) -> u64 {
        self.resolved
    }

    /// The memory that the pending changes use.
    pub(super) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Adds the next changes, after which every change up to version `resolved` has been added.
    pub(super) fn add(&mut self, changes: Vec<Record>, resolved: u64) {
        self.pending_bytes += changes.iter().map(memory_bytes).sum::<usize>();
        self.pending.extend(changes);
        self.resolved = self.resolved.max(resolved);
    }

    /// Adds records after the changes of their version, which must be resolved and not stored yet.
    pub(super) fn insert(&mut self, version: u64, records: Vec<Record>) {
        assert!(self.end().version < version && version <= self.resolved, "the version is pending");
        self.pending_bytes += records.iter().map(memory_bytes).sum::<usize>();
        let later = self.pending.split_off(self.pending.partition_point(|it| it.version <= version));
        self.pending.extend(records.into_iter().chain(later));
    }

    /// Drops the pending changes, so that they can be read again from the timeline's end.
    pub(super) fn rewind(&mut self) {
        (self.pending, self.pending_bytes, self.resolved) = (VecDeque::new(), 0, self.end().version);
    }

    /// Extends the timeline to a point whose version is resolved. After an error, it can be called again.
    pub(super) fn store_through(&mut self, point: Point, metadata_index: u64) -> Result<(), Error> {
        assert!(point.version <= self.resolved, "a chunk ends at a resolved version");
        let Head { after, end, metadata_index: known_index, .. } = self.timeline.head;
        let end = Point { version: point.version.max(end.version), time_ms: point.time_ms.max(end.time_ms) };
        let mut head = Head { end, metadata_index: metadata_index.max(known_index), ..self.timeline.head };
        let count = self.pending.partition_point(|record| record.version <= end.version);
        if count > 0 {
            Chunk::write(&self.timeline.folder, after, end, &encode_part(self.pending.range(..count)))?;
            self.pending_bytes -= self.pending.drain(..count).map(|it| memory_bytes(&it)).sum::<usize>();
            head.after = end.version;
            self.timeline.head = head;
        }
        if count == 0 || end.time_ms >= self.head_ms + HEAD_INTERVAL_MS {
            self.timeline.write_head(head)?;
            self.head_ms = end.time_ms;
        }
        Ok(())
    }
}

fn memory_bytes(record: &Record) -> usize {
    RECORD_OVERHEAD_BYTES + record.bytes()
}
