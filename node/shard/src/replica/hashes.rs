//! Recent hashes of a replica's applied state, by log index. `repair::divergence` compares them between replicas.

use std::collections::VecDeque;

/// Hashes are kept for the last `RECENT` indexes, and for `MARKS` multiples of `MARK_EVERY` before them.
const RECENT: usize = 128;

const MARK_EVERY: u64 = 512;

const MARKS: usize = 32;

/// One replica's hashes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Hashes {
    /// Pairs of index and hash, for consecutive indexes.
    recent: VecDeque<(u64, u64)>,
    marks: VecDeque<(u64, u64)>,
}

impl Hashes {
    /// Records the hash at the next index.
    pub fn record(&mut self, index: u64, hash: u64) {
        push(&mut self.recent, RECENT, (index, hash));
        if index.is_multiple_of(MARK_EVERY) {
            push(&mut self.marks, MARKS, (index, hash));
        }
    }

    /// Discards all hashes after the state was replaced, and records that of the new state.
    pub fn reset(&mut self, index: u64, hash: u64) {
        *self = Self::default();
        self.record(index, hash);
    }

    pub fn at(&self, index: u64) -> Option<u64> {
        let known = |list: &VecDeque<(u64, u64)>| {
            list.binary_search_by_key(&index, |(at, _)| *at).ok().map(|position| list[position].1)
        };
        known(&self.recent).or_else(|| known(&self.marks))
    }

    /// Indexes to compare at, with their hashes: the newest, and older ones for replicas that are behind.
    pub(crate) fn points(&self) -> Vec<(u64, u64)> {
        let marks = [self.marks.len().checked_sub(1), self.marks.len().checked_sub(4), Some(0)];
        let marks = marks.into_iter().flatten().filter_map(|position| self.marks.get(position));
        let mut points: Vec<_> =
            self.recent.back().into_iter().chain(self.recent.front()).chain(marks).copied().collect();
        points.sort_unstable();
        points.dedup();
        points
    }
}

fn push(list: &mut VecDeque<(u64, u64)>, length_max: usize, item: (u64, u64)) {
    if list.len() == length_max {
        list.pop_front();
    }
    list.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_cover_recent_indexes_and_older_marks() {
        let mut hashes = Hashes::default();
        for index in 1..=3 * MARK_EVERY {
            hashes.record(index, index * 7);
        }
        let last = 3 * MARK_EVERY;
        for known in [last, last - RECENT as u64 + 1, MARK_EVERY, 2 * MARK_EVERY] {
            assert_eq!(hashes.at(known), Some(known * 7), "{known}");
        }
        for unknown in [0, 1, last + 1, last - RECENT as u64] {
            assert_eq!(hashes.at(unknown), None, "{unknown}");
        }
        assert!(hashes.points().iter().all(|(index, hash)| hashes.at(*index) == Some(*hash)));
        hashes.reset(9, 1);
        assert_eq!(hashes.points(), [(9, 1)]);
    }

    #[test]
    fn number_of_stored_hashes_is_bounded() {
        let mut hashes = Hashes::default();
        for index in 1..100 * MARK_EVERY {
            hashes.record(index, index);
        }
        assert_eq!((hashes.recent.len(), hashes.marks.len()), (RECENT, MARKS));
        assert!(hashes.points().len() <= 5);
    }
}
