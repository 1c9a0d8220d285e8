//! The last hour of one node's metric intervals, and the rule for which other members keep a copy of them.

use std::collections::VecDeque;

use krita_proto::v1::MetricsInterval;

use super::interval::INTERVAL_MS;

/// The time that a full [`History`] covers.
pub const HISTORY_MS: u64 = 3_600_000;

/// An interval takes at most 1.4 KB.
pub const INTERVALS_MAX: usize = (HISTORY_MS / INTERVAL_MS) as usize;

/// The number of other members that copy a node's history. With two, the last of three nodes knows all three.
const KEEPERS: usize = 2;

/// The newest intervals of one node. They do not expire, so the history of a dead node ends at its failure.
#[derive(Default)]
pub struct History {
    /// Sorted by time; at most [`INTERVALS_MAX`].
    intervals: VecDeque<MetricsInterval>,
}

impl History {
    /// Appends an interval. If the clock has jumped back, it replaces those that are not older.
    pub fn push(&mut self, interval: MetricsInterval) {
        self.intervals.truncate(self.intervals.partition_point(|stored| stored.at_ms < interval.at_ms));
        if self.intervals.len() == INTERVALS_MAX {
            self.intervals.pop_front();
        }
        self.intervals.push_back(interval);
    }

    /// The intervals that ended after a log time, oldest first.
    pub fn since(&self, since_ms: u64) -> Vec<MetricsInterval> {
        let first = self.intervals.partition_point(|interval| interval.at_ms <= since_ms);
        self.intervals.range(first..).cloned().collect()
    }

    /// The last interval that ended no later than a log time.
    pub fn last_until(&self, until_ms: u64) -> Option<&MetricsInterval> {
        self.intervals.iter().rfind(|interval| interval.at_ms <= until_ms)
    }
}

/// The members that keep a copy of a node's history: the next ones in the ascending list of `members`, cyclically.
pub fn keepers(members: &[u32], node: u32) -> impl Iterator<Item = u32> {
    let (later, earlier) =
        (members.iter().filter(move |it| **it > node), members.iter().filter(move |it| **it < node));
    later.chain(earlier).copied().take(KEEPERS)
}

/// The members that may have a copy of a node's history: its keepers, and those that were until more members joined.
/// A new member has the highest number, so it can displace only the first members.
pub fn holders(members: &[u32], node: u32) -> impl Iterator<Item = u32> {
    keepers(members, node).chain(members.iter().copied().filter(move |it| *it != node).take(KEEPERS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(times: impl IntoIterator<Item = u64>) -> History {
        let mut history = History::default();
        times.into_iter().for_each(|at_ms| history.push(MetricsInterval { at_ms, ..Default::default() }));
        history
    }

    fn times(history: &History, since_ms: u64) -> Vec<u64> {
        history.since(since_ms).iter().map(|interval| interval.at_ms).collect()
    }

    #[test]
    fn history_drops_its_oldest_intervals() {
        let history = history(1..=1_000);
        assert_eq!(times(&history, 0), Vec::from_iter(281..=1_000));
        assert_eq!(times(&history, 998), [999, 1_000]);
    }

    #[test]
    fn history_stays_sorted_after_the_clock_jumps_back() {
        assert_eq!(history([5, 10, 15]).last_until(12).map(|interval| interval.at_ms), Some(10));
        assert_eq!(times(&history([5, 10, 15, 10]), 0), [5, 10]);
    }

    #[test]
    fn next_two_members_keep_a_copy() {
        let of = |members: &[u32], node| Vec::from_iter(keepers(members, node));
        assert_eq!([1, 5, 9].map(|node| of(&[1, 2, 5, 9], node)), [[2, 5], [9, 1], [1, 2]]);
        assert_eq!((of(&[1, 2], 2), of(&[1], 1)), (vec![1], vec![]));
    }

    #[test]
    fn former_keepers_remain_holders_as_the_cluster_grows() {
        let members = Vec::from_iter(1..=7);
        for (size, node) in (1..=7).flat_map(|size| (1..=size).map(move |node| (size as usize, node))) {
            let now = Vec::from_iter(holders(&members, node));
            assert!(keepers(&members[..size], node).all(|keeper| now.contains(&keeper)), "{node} of {size}");
        }
    }
}
