//! Remembers the ranges of a derived space in which every entry is stale or deleted, so that queries jump over them.
//!
//! A poller takes the oldest match of an index and changes it. Each round leaves a stale entry, and later a tombstone,
//! exactly where the next round starts. Checkpoints and merges remove those too rarely to keep a round short.
//!
//! An entry becomes current again only when a put inserts it, and every insert shortens the dead ranges that contain
//! it. The ranges are in memory only, and differ between replicas. No result depends on them.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use bytes::Bytes;

use crate::derived::Derivation;
use crate::error::ReadError;
use crate::pinned::PinnedView;
use crate::range::{Direction, KeyRange, ScanRange, successor};
use crate::store::Store;
use crate::types::{Index, ShardId};

/// The most ranges of a space. Each hash tag that has a poller needs one. A change copies them while a view is open.
const RANGES_MAX: usize = 1024;

/// The most stale entries that one search checks. The next search continues after them.
const SEARCHED_MAX: u64 = 1024;

/// The dead ranges of one space.
#[derive(Default)]
pub(super) struct DeadRanges {
    /// Sorted and disjoint. Views share the list that was true when they were taken.
    known: Rc<Vec<DeadRange>>,
    /// How many ranges a full list has dropped. The next victim follows the last, so an unused range does not stay.
    evicted: usize,
    /// The range that is being searched, as far as no entry has been inserted since the search began.
    searched: Weak<RefCell<DeadRange>>,
}

/// The first keys that a scan in this direction would read.
#[derive(Clone)]
pub(super) struct DeadRange {
    keys: KeyRange,
    direction: Direction,
    /// The range's entries have all been dead since this log entry.
    since: Index,
}

impl DeadRange {
    /// Ends the range before `key`, if it contains that.
    fn exclude(&mut self, key: &[u8]) {
        match self.direction {
            _ if !self.keys.contains(key) => {}
            Direction::Forward => self.keys.end = Some(Bytes::copy_from_slice(key)),
            Direction::Backward => self.keys.start = successor(key),
        }
    }
}

impl DeadRanges {
    pub(super) fn known(&self) -> Rc<Vec<DeadRange>> {
        self.known.clone()
    }

    #[inline]
    pub(super) fn record_insert(&mut self, key: &[u8]) {
        if let Some(position) = position_of(&self.known, key) {
            Rc::make_mut(&mut self.known)[position].exclude(key);
        }
        if let Some(searched) = self.searched.upgrade() {
            searched.borrow_mut().exclude(key);
        }
    }

    /// Adds a range, and joins it with those that it overlaps.
    fn add(&mut self, mut new: DeadRange) {
        let known = Rc::make_mut(&mut self.known);
        if known.len() == RANGES_MAX {
            self.evicted += 1;
            known.remove(self.evicted % RANGES_MAX);
        }
        let first = known.partition_point(|dead| dead.keys.ends_by(&new.keys.start));
        let end = known.partition_point(|dead| !new.keys.ends_by(&dead.keys.start));
        for DeadRange { keys, since, .. } in known.drain(first..end) {
            new.since = new.since.max(since);
            new.keys.start = new.keys.start.min(keys.start);
            new.keys.end = new.keys.end.zip(keys.end).map(|(own, other)| own.max(other));
        }
        known.insert(first, new);
    }
}

/// The position of the range that contains a key.
fn position_of(known: &[DeadRange], key: &[u8]) -> Option<usize> {
    let position = known.partition_point(|dead| dead.keys.ends_by(key));
    known.get(position)?.keys.contains(key).then_some(position)
}

/// Moves the origin of a scan past the dead range in which it lies. Also returns since when that has been dead, or 0.
pub(super) fn skip_dead<'a>(known: &'a [DeadRange], scan: ScanRange<'a>) -> (ScanRange<'a>, Index) {
    let skipped = match scan.direction {
        Direction::Forward => position_of(known, scan.start).and_then(|position| {
            let DeadRange { keys, since, .. } = &known[position];
            Some((ScanRange { start: keys.end.as_deref()?, ..scan }, *since))
        }),
        Direction::Backward => scan.end.and_then(|origin| {
            let DeadRange { keys, since, .. } =
                known[..known.partition_point(|dead| *dead.keys.start < *origin)].last()?;
            (origin <= keys.end.as_deref()?).then_some((ScanRange { end: Some(&keys.start), ..scan }, *since))
        }),
    };
    skipped.unwrap_or((scan, Index(0)))
}

impl Store {
    /// Finds the stale and deleted entries with which a range of a derived space starts, so that later calls of
    /// [`PinnedView::scan_entries`] skip them. Does nothing while another search of the space is in progress.
    pub async fn find_dead_entries(&self, shard: ShardId, range: ScanRange<'_>, derivation: &dyn Derivation) {
        let searched = DeadRange { keys: range.into(), direction: range.direction, since: Index(0) };
        let searched = Rc::new(RefCell::new(searched));
        let with_ranges = |change: &mut dyn FnMut(&mut DeadRanges)| {
            let mut shards = self.inner.shards.borrow_mut();
            let space =
                shards.get_mut(&shard).and_then(|state| state.spaces.spaces.get_mut(&derivation.space()));
            space.into_iter().for_each(|space| change(&mut space.dead));
        };
        // Inserts are recorded from the same instant at which the view is taken, so none is missed.
        with_ranges(&mut |ranges| {
            if ranges.searched.strong_count() == 0 {
                ranges.searched = Rc::downgrade(&searched);
            }
        });
        let Some(view) = self.pinned(shard).ok().filter(|_| Rc::weak_count(&searched) > 0) else { return };
        // A range without dead entries would only displace a useful one.
        let Ok((first_live, 1..)) = first_live_entry(&view, range, derivation).await else { return };
        searched.borrow_mut().since = view.changed_at();
        // The view shares the list, which `add` would otherwise have to copy.
        drop(view);
        first_live.into_iter().for_each(|entry| searched.borrow_mut().exclude(&entry));
        // A Raft snapshot may have replaced the space, which then has not recorded its inserts.
        with_ranges(&mut |ranges| {
            if ranges.searched.as_ptr() == Rc::as_ptr(&searched)
                && !searched.borrow().keys.forward().is_empty()
            {
                ranges.add(searched.borrow().clone());
            }
        });
    }
}

/// The first entry that is not known to be stale, if the range has one, and the number of dead entries before it.
async fn first_live_entry(
    view: &PinnedView,
    range: ScanRange<'_>,
    derivation: &dyn Derivation,
) -> Result<(Option<Bytes>, u64), ReadError> {
    let (mut scan, mut searched) = (view.scan_entries(derivation.space(), range, 1), 0);
    while let Some((entry, _)) = scan.next().await? {
        let is_stale = match derivation.key_of(entry).filter(|_| searched < SEARCHED_MAX) {
            // A value in the log is not worth a read.
            Some(key) => view.get_many(&[key]).await?[0].as_ref().is_none_or(|slot| {
                slot.inline_value(key)
                    .is_some_and(|value| !derivation.entries_of(key, value).iter().any(|it| it == entry))
            }),
            None => false,
        };
        if !is_stale {
            return Ok((Some(Bytes::copy_from_slice(entry)), searched + scan.tombstones()));
        }
        searched += 1;
    }
    Ok((None, searched + scan.tombstones()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn dead(start: u16, end: u16, direction: Direction) -> DeadRange {
        let key = |number: u16| Bytes::copy_from_slice(&number.to_be_bytes());
        DeadRange { keys: KeyRange { start: key(start), end: Some(key(end)) }, direction, since: Index(0) }
    }

    #[test]
    fn full_list_keeps_the_newest_range() {
        let mut ranges = DeadRanges::default();
        for number in 0..3 * RANGES_MAX as u16 {
            ranges.add(dead(2 * number, 2 * number + 1, Direction::Forward));
            assert!(position_of(&ranges.known, &(2 * number).to_be_bytes()).is_some());
            assert_eq!(ranges.known.len(), RANGES_MAX.min(usize::from(number) + 1));
        }
    }

    proptest! {
        /// A step with a length of 0 is an insert.
        #[test]
        fn scan_skips_a_new_range_and_never_a_live_key(
            steps in proptest::collection::vec((0u16..40, 0u16..8, any::<bool>()), 1..60),
        ) {
            let (mut ranges, mut is_live) = (DeadRanges::default(), [true; 48]);
            let directions = [Direction::Forward, Direction::Backward];
            for (start, length, is_backward) in steps {
                if length == 0 {
                    ranges.record_insert(&start.to_be_bytes());
                    is_live[usize::from(start)] = true;
                } else {
                    let new = dead(start, start + length, directions[usize::from(is_backward)]);
                    ranges.add(new.clone());
                    is_live[usize::from(start)..usize::from(start + length)].fill(false);
                    let scan = ScanRange { direction: new.direction, ..new.keys.forward() };
                    prop_assert!(skip_dead(&ranges.known, scan).0.is_empty());
                }
                for (origin, direction) in (0..48).flat_map(|origin| directions.map(|it| (origin, it))) {
                    let (from, to) = if direction == Direction::Forward { (origin, 48) } else { (0, origin) };
                    let keys = dead(from, to, direction).keys;
                    let (rest, _) = skip_dead(&ranges.known, ScanRange { direction, ..keys.forward() });
                    let rest = KeyRange::from(rest);
                    for key in (from..to).filter(|key| is_live[usize::from(*key)]) {
                        prop_assert!(rest.contains(&key.to_be_bytes()), "{key} from {origin}");
                    }
                }
            }
        }
    }
}
