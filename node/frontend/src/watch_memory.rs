//! Limits the memory used by the unsent replies of one core's gRPC and REST watches. A client that stops reading thus
//! delays neither other requests nor other watches.
//!
//! Replies with several changes may fill a quarter of the core's budget. Beyond that, watches read so few changes at a
//! time that they need no reservation. Replies with a single large change may use up to half of the budget. Only when
//! that half is full too does the node end the watches that hold memory and whose clients are not reading.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use krita_net::{Lane, MemoryBudget};
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_runtime::Instant;

/// A chunk up to this size needs no reservation.
pub(super) const SMALL_CHUNK_BYTES: usize = 8 << 10;

/// How long a watch counts as waiting for memory after its last failed reservation.
const SHORTAGE_DURATION: Duration = Duration::from_secs(2);

/// The watches' part of a core's memory budget.
pub(super) struct WatchMemory {
    budget: MemoryBudget,
    /// When a reservation for a single change last failed.
    short_at: Cell<Option<Instant>>,
}

impl WatchMemory {
    pub(super) fn new(budget: MemoryBudget) -> Self {
        Self { budget, short_at: Cell::new(None) }
    }

    /// Reserves memory for a chunk with this many changes, until the result is dropped. Returns `None` if no memory is
    /// available.
    pub(super) fn reserve(&self, chunk: Bytes, changes: usize, now: Instant) -> Option<Bytes> {
        if chunk.len() <= SMALL_CHUNK_BYTES {
            return Some(chunk);
        }
        let lane = Lane::of_response(chunk.len());
        let (used, limit) = (self.budget.used_bytes(lane), self.budget.statistics().limit_bytes);
        let fits = match changes {
            0 | 1 => used == 0 || used + chunk.len() <= limit / 2,
            _ => used + chunk.len() <= limit / 4,
        };
        let reservation = fits.then(|| self.budget.try_reserve(lane, chunk.len())).flatten();
        if reservation.is_none() && changes <= 1 {
            self.short_at.set(Some(now));
        }
        Some(reservation?.attach(chunk))
    }

    /// Whether there is enough memory for a watch reply of the maximum size.
    pub(super) fn has_capacity(&self) -> bool {
        self.budget.used_bytes(Lane::SmallResponses) + PAGE_BYTES_MAX
            <= self.budget.statistics().limit_bytes / 4
    }

    /// Whether some watch is currently waiting for memory.
    pub(super) fn is_short(&self, now: Instant) -> bool {
        self.short_at.get().is_some_and(|at| now.since(at) <= SHORTAGE_DURATION)
    }
}

/// Estimates how many changes fit into a small chunk, given that `changes` changes took `bytes` bytes. Returns at least
/// 1.
pub(super) fn changes_per_small_chunk(changes: usize, bytes: usize) -> u32 {
    u32::try_from(changes * (SMALL_CHUNK_BYTES * 3 / 4) / bytes.max(1)).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn unsent_replies_leave_half_of_the_budget_to_other_responses() {
        let (budget, now) = (MemoryBudget::new(32 * MIB), Instant::from_nanoseconds(0));
        let (memory, chunk) = (WatchMemory::new(budget.clone()), Bytes::from(vec![0; MIB]));
        let fill =
            |changes| Vec::from_iter(std::iter::from_fn(|| memory.reserve(chunk.clone(), changes, now)));
        let full_replies = fill(100);
        assert_eq!((full_replies.len(), memory.has_capacity(), memory.is_short(now)), (8, false, false));
        let single_changes = fill(1);
        assert_eq!((single_changes.len(), memory.is_short(now)), (8, true));
        assert!(memory.reserve(chunk.slice(..SMALL_CHUNK_BYTES), 100, now).is_some());
        assert!(budget.has_capacity(Lane::SmallResponses, 8 * MIB));
        drop((full_replies, single_changes));
        assert!(memory.has_capacity() && !memory.is_short(now + 2 * SHORTAGE_DURATION));
    }

    #[test]
    fn changes_per_reply_are_reduced_to_fit_a_small_chunk() {
        assert_eq!(changes_per_small_chunk(1_000, 512 << 10), 11);
        assert_eq!(changes_per_small_chunk(2, SMALL_CHUNK_BYTES + 1), 1);
        assert_eq!(changes_per_small_chunk(8, 512 << 10), 1);
    }
}
