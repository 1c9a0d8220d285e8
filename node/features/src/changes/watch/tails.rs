//! The tails of one core: chooses the tail of a watch, and bounds their number and their memory. It does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use krita_runtime::Instant;

use super::range::{Scope, WatchRange};
use super::tail::Tail;

/// The most tails for watches of the whole ring, and the most for the watches of keys and tags in one slice. Beyond
/// these limits, tails are widened.
const TAILS_MAX: usize = 16;
const TAILS_PER_SLICE_MAX: usize = 4;

/// The tails of one core, by scope.
#[derive(Default)]
pub(super) struct Tails {
    /// The tails of each scope. No list is empty, and no tail covers another one in its list.
    by_scope: BTreeMap<Scope, Vec<Entry>>,
}

struct Entry {
    tail: Rc<Tail>,
    /// True if the tail was widened because of the limit on tails, so more watches near its range are likely.
    is_widened: bool,
}

impl Tails {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Rc<Tail>> {
        self.by_scope.values().flatten().map(|entry| &entry.tail)
    }

    /// A tail that covers the range. A watch of one key or tag never shares a tail that depends on other slices.
    pub(super) fn find(&self, scope: Scope, range: &WatchRange) -> Option<Rc<Tail>> {
        self.by_scope
            .get(&scope)?
            .iter()
            .map(|entry| &entry.tail)
            .find(|tail| tail.range().covers(range))
            .cloned()
    }

    /// Adds a tail that covers the range, and retires the tails that the new one covers.
    pub(super) fn add(&mut self, scope: Scope, range: &WatchRange, now: Instant) -> Rc<Tail> {
        let tails = self.by_scope.entry(scope).or_default();
        let tails_max = match scope {
            Scope::Ring => TAILS_MAX,
            Scope::Slice(..) => TAILS_PER_SLICE_MAX,
        };
        let is_full = tails.iter().filter(|entry| !range.covers(entry.tail.range())).count() >= tails_max;
        // A widened tail also absorbs its siblings. Otherwise they would fill the list again, and their watchers would
        // all have to catch up at the next replacement.
        let candidates = tails.iter().filter_map(|entry| {
            let widened = range.widened(entry.tail.range());
            let shared = widened.common_prefix().len();
            let is_sibling = shared > 0 && shared + 1 == entry.tail.range().common_prefix().len();
            (is_full || (entry.is_widened && is_sibling)).then_some(widened)
        });
        let widened = candidates.min_by_key(width);
        let (is_widened, range) = (widened.is_some(), widened.unwrap_or_else(|| range.clone()));
        tails.extract_if(.., |entry| range.covers(entry.tail.range())).for_each(|entry| entry.tail.retire());
        let tail = Rc::new(Tail::new(scope, range, now));
        tails.push(Entry { tail: tail.clone(), is_widened });
        tail
    }

    /// Retires a tail.
    pub(super) fn remove(&mut self, tail: &Rc<Tail>) {
        tail.retire();
        let Some(tails) = self.by_scope.get_mut(&tail.scope()) else { return };
        tails.retain(|other| !Rc::ptr_eq(&other.tail, tail));
        if tails.is_empty() {
            self.by_scope.remove(&tail.scope());
        }
    }

    /// Drops the oldest changes of the largest buffers until all buffers fit the memory limit, and returns their total
    /// size.
    pub(super) fn limit_memory(&self, bytes_max: usize) -> usize {
        loop {
            let total: usize = self.iter().map(|tail| tail.buffered_bytes()).sum();
            let Some(excess @ 1..) = total.checked_sub(bytes_max) else { return total };
            let largest = self.iter().max_by_key(|tail| tail.buffered_bytes()).expect("a buffer is in use");
            largest.shrink_to(largest.buffered_bytes().saturating_sub(excess));
        }
    }
}

/// Orders ranges roughly by how many keys they can hold.
fn width(range: &WatchRange) -> (Reverse<usize>, u16) {
    let start = range.start.first().map_or(0, |byte| u16::from(*byte));
    let end = range.end.first().map_or(256, |byte| u16::from(*byte));
    (Reverse(range.common_prefix().len()), end - start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::watch::range::tests::prefix;

    #[test]
    fn many_prefixes_share_few_tails_that_are_rarely_replaced() {
        let (mut tails, mut added) = (Tails::default(), 0);
        for number in 0..10_000 {
            let range = prefix(&format!("user/{number:04}/"));
            if tails.find(Scope::Ring, &range).is_none() {
                assert!(tails.add(Scope::Ring, &range, Instant::default()).range().covers(&range));
                added += 1;
            }
            assert!(tails.iter().count() <= TAILS_MAX);
        }
        assert!(added < 30, "{added}");
        assert!(tails.iter().all(|tail| prefix("user/").covers(tail.range())));
    }

    #[test]
    fn wider_tail_retires_the_tails_that_it_covers() {
        let mut tails = Tails::default();
        let [inner, other, _] =
            ["ab", "b", "a"].map(|it| tails.add(Scope::Ring, &prefix(it), Instant::default()));
        assert!(inner.is_retired() && !other.is_retired());
        assert_eq!(tails.find(Scope::Ring, &prefix("ab")).unwrap().range(), &prefix("a"));
    }
}
