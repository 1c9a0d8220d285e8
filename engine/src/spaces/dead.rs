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
use crate::types::ShardId;

/// The most ranges of a space. Every insert checks them all. A new one replaces the oldest.
const RANGES_MAX: usize = 16;

/// The most stale entries that one search checks. The next search continues after them.
const SEARCHED_MAX: u64 = 1024;

/// The dead ranges of one space.
#[derive(Default)]
pub(super) struct DeadRanges {
    /// Views share the list that was true when they were taken.
    known: Rc<Vec<DeadRange>>,
    /// The range that is being searched, as far as no entry has been inserted since the search began.
    searched: Weak<RefCell<DeadRange>>,
}

/// The first keys that a scan in this direction would read.
#[derive(Clone)]
pub(super) struct DeadRange {
    keys: KeyRange,
    direction: Direction,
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
        if self.known.iter().any(|dead| dead.keys.contains(key)) {
            Rc::make_mut(&mut self.known).iter_mut().for_each(|dead| dead.exclude(key));
        }
        if let Some(searched) = self.searched.upgrade() {
            searched.borrow_mut().exclude(key);
        }
    }

    fn add(&mut self, new: DeadRange) {
        let known = Rc::make_mut(&mut self.known);
        known.retain(|dead| !new.keys.covers(&dead.keys));
        known.truncate(RANGES_MAX - 1);
        known.insert(0, new);
    }
}

/// Moves the origin of a scan past the dead ranges in which it lies.
pub(super) fn skip_dead<'a>(known: &'a [DeadRange], scan: ScanRange<'a>) -> ScanRange<'a> {
    known.iter().fold(scan, |scan, DeadRange { keys, .. }| {
        match (scan.direction, keys.end.as_deref(), scan.end) {
            (Direction::Forward, Some(end), _) if keys.contains(scan.start) => {
                ScanRange { start: end, ..scan }
            }
            (Direction::Backward, Some(end), Some(origin)) if *keys.start < *origin && origin <= end => {
                ScanRange { end: Some(&keys.start), ..scan }
            }
            (Direction::Forward | Direction::Backward, ..) => scan,
        }
    })
}

impl Store {
    /// Finds the stale and deleted entries with which a range of a derived space starts, so that later calls of
    /// [`PinnedView::scan_entries`] skip them. Does nothing while another search of the space is in progress.
    pub async fn find_dead_entries(&self, shard: ShardId, range: ScanRange<'_>, derivation: &dyn Derivation) {
        let searched = Rc::new(RefCell::new(DeadRange { keys: range.into(), direction: range.direction }));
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
