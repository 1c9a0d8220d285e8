//! Limits the memory used by the unsent replies of one core's gRPC and REST watches. A client that stops reading thus
//! delays neither other requests nor other watches.
//!
//! Replies with several changes may fill a quarter of the core's budget. Beyond that, watches read so few changes at a
//! time that they need no reservation. Replies with a single large change may use up to half of the budget. Only when
//! that half is full too does the node end the watches that hold memory and whose clients are not reading. Tokens share
//! both limits as they share the whole budget. A token that has only used up its share loses only its own watches.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_net::memory::NO_OWNER;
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
    /// When a reservation for a single change last failed, by the owner whose share was too small. The entry of
    /// [`NO_OWNER`] means that the memory was full for all owners.
    short_at: RefCell<BTreeMap<u64, Instant>>,
}

impl WatchMemory {
    pub(super) fn new(budget: MemoryBudget) -> Self {
        Self { budget, short_at: RefCell::default() }
    }

    /// Reserves memory for a chunk with this many changes, until the result is dropped. Returns `None` if `owner` can
    /// get no more.
    pub(super) fn reserve(&self, owner: u64, chunk: Bytes, changes: usize, now: Instant) -> Option<Bytes> {
        if chunk.len() <= SMALL_CHUNK_BYTES {
            return Some(chunk);
        }
        let (budget, lane) = (self.budget.for_owner(owner), Lane::of_response(chunk.len()));
        let limit = budget.statistics().limit_bytes;
        let fits = match changes {
            0 | 1 => budget.used_bytes(lane) == 0 || budget.fits_below(lane, limit / 2, chunk.len()),
            _ => budget.fits_below(lane, limit / 4, chunk.len()),
        };
        let reservation = fits.then(|| budget.try_reserve(lane, chunk.len())).flatten();
        if reservation.is_none() && changes <= 1 {
            let is_over_share = self.budget.for_owner(NO_OWNER).fits_below(lane, limit / 2, chunk.len());
            let mut short_at = self.short_at.borrow_mut();
            short_at.retain(|_, at| now.since(*at) <= SHORTAGE_DURATION);
            short_at.insert(if is_over_share { owner } else { NO_OWNER }, now);
        }
        Some(reservation?.attach(chunk))
    }

    /// Whether `owner` can get enough memory for a watch reply of the maximum size.
    pub(super) fn has_capacity(&self, owner: u64) -> bool {
        let capacity = self.budget.statistics().limit_bytes / 4;
        self.budget.for_owner(owner).fits_below(Lane::SmallResponses, capacity, PAGE_BYTES_MAX)
    }

    /// Whether some watch is currently waiting for memory that the watches of `owner` must release.
    pub(super) fn is_short(&self, owner: u64, now: Instant) -> bool {
        let short_at = self.short_at.borrow();
        [owner, NO_OWNER]
            .iter()
            .filter_map(|owner| short_at.get(owner))
            .any(|at| now.since(*at) <= SHORTAGE_DURATION)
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
        let fill = |changes| {
            Vec::from_iter(std::iter::from_fn(|| memory.reserve(NO_OWNER, chunk.clone(), changes, now)))
        };
        let full_replies = fill(100);
        assert_eq!(
            (full_replies.len(), memory.has_capacity(NO_OWNER), memory.is_short(7, now)),
            (8, false, false)
        );
        let single_changes = fill(1);
        assert_eq!((single_changes.len(), memory.is_short(7, now)), (8, true));
        assert!(memory.reserve(NO_OWNER, chunk.slice(..SMALL_CHUNK_BYTES), 100, now).is_some());
        assert!(budget.has_capacity(Lane::SmallResponses, 8 * MIB));
        drop((full_replies, single_changes));
        assert!(memory.has_capacity(NO_OWNER) && !memory.is_short(7, now + 2 * SHORTAGE_DURATION));
    }

    #[test]
    fn watches_of_one_token_leave_memory_to_those_of_another() {
        let (memory, now) = (WatchMemory::new(MemoryBudget::new(32 * MIB)), Instant::from_nanoseconds(0));
        let chunk = Bytes::from(vec![0; MIB]);
        for (changes, expected) in [(100, 6), (1, 12)] {
            let held = Vec::from_iter(std::iter::from_fn(|| memory.reserve(7, chunk.clone(), changes, now)));
            assert_eq!((held.len(), memory.has_capacity(7)), (expected, false));
            assert!(memory.reserve(8, chunk.clone(), changes, now).is_some());
        }
    }

    #[test]
    fn full_share_ends_only_the_watches_of_its_token() {
        let (memory, now) = (WatchMemory::new(MemoryBudget::new(32 * MIB)), Instant::from_nanoseconds(0));
        let chunk = Bytes::from(vec![0; MIB]);
        let reserve = |owner| memory.reserve(owner, chunk.clone(), 1, now);
        let _paused = reserve(8).unwrap();
        let _share = Vec::from_iter(std::iter::from_fn(|| reserve(7)));
        assert_eq!((memory.is_short(7, now), memory.is_short(8, now)), (true, false));
        let _rest = Vec::from_iter((9..30).map_while(reserve));
        assert!(memory.is_short(8, now));
    }

    #[test]
    fn changes_per_reply_are_reduced_to_fit_a_small_chunk() {
        assert_eq!(changes_per_small_chunk(1_000, 512 << 10), 11);
        assert_eq!(changes_per_small_chunk(2, SMALL_CHUNK_BYTES + 1), 1);
        assert_eq!(changes_per_small_chunk(8, 512 << 10), 1);
    }
}
