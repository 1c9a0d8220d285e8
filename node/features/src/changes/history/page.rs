//! Reads one shard's changes for a set of ranges from its store, on the core that leads the shard.

use krita_engine::PinnedView;
use krita_node_failure::Failure;
use krita_node_machine::history::{Assembler, History, Position, is_piece, ring_position_of};
use krita_node_machine::spaces::HISTORY;
use krita_node_shard::replica::reads::index_failure;
use krita_proto::error::ErrorCode;
use krita_proto::placement::PlacedRange;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::changes::history::interface::{RangeAfter, previous_bytes};

/// The most items that are read from the store before the task yields.
const SLICE_ITEMS_MAX: usize = 512;
const SLICE_BYTES_MAX: usize = 64 << 10;

/// A page ends after this many reads of the store, even if few of the changes read are in its ranges.
const SLICES_MAX: usize = 32;

/// The approximate size of a change without its key and value.
const CHANGE_BYTES: usize = 32;

/// The changes of one shard for one response.
pub(super) struct ShardPage {
    /// Every change before this position is in `changes`, in an earlier page, or outside the ranges.
    next: Position,
    changes: Vec<v1::Change>,
    bytes_left: usize,
    is_full: bool,
    /// Whether the page has the pieces of large values instead of the changes.
    wants_pieces: bool,
    /// The part of the ring to read. `None` if the shard has never stored the history of another part.
    filter: Option<PlacedRange>,
}

impl ShardPage {
    pub(super) fn new(next: Position, bytes_max: usize) -> Self {
        Self {
            next,
            changes: Vec::new(),
            bytes_left: bytes_max,
            is_full: false,
            wants_pieces: false,
            filter: None,
        }
    }

    pub(super) fn of_pieces(next: Position, bytes_max: usize) -> Self {
        Self { wants_pieces: true, ..Self::new(next, bytes_max) }
    }

    pub(super) fn next(&self) -> Position {
        self.next
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether reading stopped at a limit.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn into_changes(self) -> Vec<v1::Change> {
        self.changes
    }

    pub(super) fn set_filter(&mut self, filter: Option<PlacedRange>) {
        self.filter = filter;
    }

    /// Fails with HISTORY_GONE unless the history has every change to the ranges in a part of the ring, from the page's
    /// position on.
    pub(super) fn check(
        &self,
        history: &History,
        part: HashRange,
        ranges: &[RangeAfter],
    ) -> Result<(), Failure> {
        for RangeAfter { range, after } in ranges {
            let needed = self.next.version.max(after.saturating_add(1));
            let reason = match history.recordings().coverage(range) {
                None => "the range is not being recorded",
                Some(coverage) if needed > coverage.since.max(history.floor()) => continue,
                Some(_) if history.complete_after(range, part).is_some_and(|after| needed > after) => {
                    continue;
                }
                Some(_) if needed <= history.floor() => {
                    "they have been dropped because of their age or for disk space"
                }
                Some(_) => "the recording of the range started later, or its oldest changes were dropped",
            };
            let message = format!(
                "cannot read the changes after version {}: {reason}; start a new watch with the initial state",
                needed - 1
            );
            return Err(Failure::new(ErrorCode::HistoryGone, message));
        }
        Ok(())
    }

    /// Advances the page's position past version `resolved`. The history must have no further change up to that
    /// version.
    pub(super) fn skip_through(&mut self, resolved: u64) {
        self.next = self.next.max(Position::after(resolved));
    }

    /// Adds the changes up to a resolved version, or until the page is full.
    pub(super) async fn fill(
        &mut self,
        runtime: &Runtime,
        view: &PinnedView,
        ranges: &[RangeAfter],
        resolved: u64,
    ) -> Result<(), Failure> {
        let (mut start, end) = (self.next.key().to_vec(), Position::after(resolved).key());
        let mut assembler = Assembler::default();
        for _ in 0..SLICES_MAX {
            let slice =
                view.scan_space(HISTORY, &start, Some(&end[..]), SLICE_ITEMS_MAX, SLICE_BYTES_MAX).await;
            let items = slice.map_err(|error| index_failure(&error))?;
            let bytes: usize = items.iter().map(|(key, chunk)| key.len() + chunk.len()).sum();
            let is_last = items.len() < SLICE_ITEMS_MAX && bytes < SLICE_BYTES_MAX;
            if let Some((key, _)) = items.last() {
                start = [&key[..], &[0]].concat();
            }
            for (key, chunk) in items {
                let record = assembler.push(&key, chunk).map_err(|error| corruption(&error))?;
                if let Some((change, next)) = record {
                    self.push(change, next, ranges);
                }
                if self.is_full {
                    return Ok(());
                }
            }
            if is_last {
                assembler.finish().map_err(|error| corruption(&error))?;
                self.skip_through(resolved);
                return Ok(());
            }
            runtime.pause().await;
        }
        self.is_full = true;
        Ok(())
    }

    fn push(&mut self, change: v1::Change, next: Position, ranges: &[RangeAfter]) {
        self.next = next;
        if ranges
            .iter()
            .any(|RangeAfter { range, after }| change.version > *after && range.contains(&change.key))
            && is_piece(&change) == self.wants_pieces
            && self.filter.is_none_or(|part| part.range.contains(ring_position_of(&change, part.placement)))
        {
            self.bytes_left = self.bytes_left.saturating_sub(size_of_change(&change));
            self.is_full = self.bytes_left == 0;
            self.changes.push(change);
        }
    }
}

/// The bytes that a change adds to the size of a page or a buffer.
pub(super) fn size_of_change(change: &v1::Change) -> usize {
    CHANGE_BYTES + change.key.len() + change.value.len() + previous_bytes(change)
}

pub(super) fn position_to_wire(
    shard: ShardNumber,
    part: HashRange,
    position: Position,
) -> v1::HistoryPosition {
    let Position { version, transaction, imported, ordinal } = position;
    v1::HistoryPosition {
        shard: shard.0,
        version,
        transaction,
        ordinal: ordinal.into(),
        hash_range: Some(part.to_wire()),
        imported,
    }
}

/// `None` if the position names no part of the ring.
pub(super) fn part_from_wire(wire: &v1::HistoryPosition) -> Option<HashRange> {
    wire.hash_range.as_ref().and_then(HashRange::from_wire)
}

/// Decodes a position. Returns `None` if it is invalid.
pub(super) fn position_from_wire(wire: &v1::HistoryPosition) -> Option<Position> {
    let ordinal = wire.ordinal.try_into().ok()?;
    (wire.version != 0).then_some(Position {
        version: wire.version,
        transaction: wire.transaction,
        imported: wire.imported,
        ordinal,
    })
}

pub(super) fn corruption(error: &impl ToString) -> Failure {
    Failure::new(ErrorCode::Corruption, error.to_string())
}
