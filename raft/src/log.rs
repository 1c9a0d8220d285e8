//! The in-memory part of a replica's log: the terms of all entries, and a window of the newest entries.
//!
//! ```text
//!   start        window start           durable      handed      last
//!     |               |                    |            |          |
//!  ---+---------------+--------------------+------------+----------+
//!  gone | on disk only | memory and disk   | in flight  | not yet
//!       |              |                   | to disk    | handed out
//! ```
//!
//! `commit` may be anywhere from `start` on, even after `durable`: others may hold what is not on this disk yet.
//!
//! Invariants:
//!
//! 1. `start.index <= applied <= apply_through = min(commit, durable)`, `commit <= last`.
//! 2. `durable <= handed <= last`.
//! 3. The window holds a contiguous suffix of the log that ends at `last`, and everything above `durable`.
//! 4. Terms never decrease along the log; `runs` covers exactly `start.index + 1 ..= last`.
//! 5. A truncation never touches `commit` or below.
//! 6. `commit` and `apply_through` never decrease.

use std::collections::VecDeque;

use crate::flow::EntryBytes;
use crate::types::{Entry, Index, Payload, Position, Term, TermRun};

pub(crate) struct Log<P> {
    start: Position,
    runs: VecDeque<TermRun>,
    window: VecDeque<Entry<P>>,
    window_bytes: usize,
    /// The part of `window_bytes` after `durable`.
    unwritten_bytes: usize,
    /// The window drops applied entries once it exceeds this size, and durable entries once it exceeds
    /// `window_bytes_max`.
    applied_bytes_max: usize,
    window_bytes_max: usize,
    last: Index,
    handed: Index,
    durable: Index,
    commit: Index,
    applied: Index,
    truncate_after: Option<Index>,
}

/// The initial state of a log.
pub(crate) struct LogStart {
    pub(crate) start: Position,
    pub(crate) runs: Vec<TermRun>,
    pub(crate) last: Index,
    pub(crate) commit: Index,
    pub(crate) applied: Index,
    pub(crate) applied_bytes_max: usize,
    pub(crate) window_bytes_max: usize,
}

impl<P: Payload> Log<P> {
    pub(crate) fn new(from: LogStart) -> Self {
        let log = Log {
            start: from.start,
            runs: from.runs.into(),
            window: VecDeque::new(),
            window_bytes: 0,
            unwritten_bytes: 0,
            applied_bytes_max: from.applied_bytes_max,
            window_bytes_max: from.window_bytes_max,
            last: from.last,
            handed: from.last,
            durable: from.last,
            commit: from.commit,
            applied: from.applied,
            truncate_after: None,
        };
        log.check();
        log
    }

    pub(crate) fn start(&self) -> Position {
        self.start
    }

    pub(crate) fn last(&self) -> Index {
        self.last
    }

    pub(crate) fn last_term(&self) -> Term {
        self.runs.back().map_or(self.start.term, |run| run.term)
    }

    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    pub(crate) fn commit(&self) -> Index {
        self.commit
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the last index that may be applied. It never exceeds this replica's durable index, even if a quorum has
    /// committed more.
    pub(crate) fn apply_through(&self) -> Index {
        self.commit.min(self.durable)
    }

    /// The first index in memory, or `last + 1` if there is none.
    pub(crate) fn window_start(&self) -> Index {
        self.window.front().map_or(self.last.next(), |entry| entry.index)
    }

    pub(crate) fn term_of(&self, index: Index) -> Option<Term> {
        if index == self.start.index {
            return Some(self.start.term);
        }
        if index < self.start.index || index > self.last {
            return None;
        }
        let after = self.runs.partition_point(|run| run.first <= index);
        Some(self.runs[after - 1].term)
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        self.term_of(position.index) == Some(position.term)
    }

    /// Whether a log that ends at `other` is at least as up to date as this one, so that its replica may lead.
    pub(crate) fn is_behind_or_equal(&self, other: Position) -> bool {
        (other.term, other.index) >= (self.last_term(), self.last)
    }

    /// Returns the last position at or before `index` whose term is at most `term`. If another log has `term` at
    /// `index` and differs there, the two logs can agree at most up to this position. This lets a probe skip whole
    /// terms.
    pub(crate) fn last_at_most(&self, index: Index, term: Term) -> Position {
        let mut end = self.last;
        for run in self.runs.iter().rev() {
            if run.term <= term && run.first <= index {
                return Position { index: end.min(index), term: run.term };
            }
            end = run.first.previous();
        }
        self.start
    }

    pub(crate) fn append(&mut self, entry: Entry<P>) {
        assert_eq!(entry.index, self.last.next(), "the log has no gaps");
        assert!(entry.term >= self.last_term(), "terms never decrease along the log");
        if self.runs.is_empty() || entry.term > self.last_term() {
            self.runs.push_back(TermRun { first: entry.index, term: entry.term });
        }
        self.last = entry.index;
        self.window_bytes += entry.cost();
        self.unwritten_bytes += entry.cost();
        self.window.push_back(entry);
    }

    /// Removes everything after `after`.
    pub(crate) fn truncate(&mut self, after: Index) {
        assert!(
            after >= self.commit,
            "a truncation to {after} would remove committed entries ({})",
            self.commit
        );
        if after >= self.last {
            return;
        }
        self.unwritten_bytes -= self.bytes_between(self.durable.max(after), self.last);
        while self.runs.back().is_some_and(|run| run.first > after) {
            self.runs.pop_back();
        }
        while self.window.back().is_some_and(|entry| entry.index > after) {
            self.window_bytes -= self.window.pop_back().map_or(0, |entry| entry.cost());
        }
        self.last = after;
        if self.handed > after {
            self.handed = after;
            self.truncate_after = Some(self.truncate_after.map_or(after, |earlier| earlier.min(after)));
        }
        self.durable = self.durable.min(after);
    }

    pub(crate) fn has_unhanded(&self) -> bool {
        self.handed < self.last || self.truncate_after.is_some()
    }

    /// The last entry, unless it has been passed to the driver.
    pub(crate) fn last_unhanded(&self) -> Option<&Entry<P>> {
        self.window.back().filter(|_| self.handed < self.last)
    }

    /// Takes the changes that have not been passed to the driver yet: a truncation, then entries.
    pub(crate) fn take_unhanded(&mut self) -> (Option<Index>, Vec<Entry<P>>) {
        // The window holds everything after `durable`, and so everything after `handed`, without gaps.
        let unhanded = (self.last.0 - self.handed.0) as usize;
        let skip = self.window.len().saturating_sub(unhanded);
        let entries: Vec<Entry<P>> = self.window.range(skip..).cloned().collect();
        debug_assert!(entries.first().is_none_or(|entry| entry.index == self.handed.next()));
        assert_eq!(entries.len() as u64, self.last.0 - self.handed.0, "unwritten entries must be in memory");
        self.handed = self.last;
        (self.truncate_after.take(), entries)
    }

    /// Records that the entries up to `through` are durable, except those truncated since they were passed to the
    /// driver.
    pub(crate) fn set_durable(&mut self, through: Index) {
        assert!(through <= self.handed, "only what was handed out can be durable");
        self.unwritten_bytes -= self.bytes_between(self.durable, through);
        self.durable = self.durable.max(through);
        self.evict();
    }

    /// The size of the entries in `after + 1 ..= through`, which must be in memory.
    fn bytes_between(&self, after: Index, through: Index) -> usize {
        self.from(after.next()).take_while(|entry| entry.index <= through).map(Entry::cost).sum()
    }

    pub(crate) fn entry_bytes(&self) -> EntryBytes {
        EntryBytes { unwritten: self.unwritten_bytes, cached: self.window_bytes - self.unwritten_bytes }
    }

    pub(crate) fn evict_excess(&mut self, mut bytes: usize, applied: Index) {
        while let Some((index, cost)) = self.window.front().map(|entry| (entry.index, entry.cost())) {
            if bytes == 0 || index > self.durable || (index == applied.next() && bytes <= cost) {
                break;
            }
            bytes = bytes.saturating_sub(cost);
            self.evict_through(index);
        }
    }

    pub(crate) fn evict_through(&mut self, index: Index) {
        while self.window_start() <= index.min(self.durable) {
            self.window_bytes -= self.window.pop_front().expect("the window ends at `last`").cost();
        }
    }

    fn evict(&mut self) {
        while let Some(first) = self.window.front() {
            let is_applied = first.index <= self.applied;
            let bytes_max = if is_applied { self.applied_bytes_max } else { self.window_bytes_max };
            if self.window_bytes <= bytes_max || first.index > self.durable {
                break;
            }
            self.window_bytes -= self.window.pop_front().map_or(0, |entry| entry.cost());
        }
    }

    /// Raises the commit index to `commit`. A lower value is outdated and is ignored. Returns whether the commit index
    /// changed.
    pub(crate) fn set_commit(&mut self, commit: Index) -> bool {
        assert!(commit <= self.last, "commit {commit} is beyond the log's end {}", self.last);
        let moved = commit > self.commit;
        self.commit = self.commit.max(commit);
        moved
    }

    pub(crate) fn set_applied(&mut self, applied: Index) {
        assert!(applied >= self.applied, "applied regressed from {} to {applied}", self.applied);
        assert!(applied <= self.apply_through(), "applied {applied} runs ahead of {}", self.apply_through());
        self.applied = applied;
        self.evict();
    }

    /// Returns the entries from `from` on that fit into `bytes_max`, but at least one. `None` if `from` is not in
    /// memory.
    pub(crate) fn slice(&self, from: Index, bytes_max: usize) -> Option<Vec<Entry<P>>> {
        if from < self.window_start() || from > self.last {
            return None;
        }
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in self.from(from) {
            bytes += entry.cost();
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push(entry.clone());
        }
        Some(entries)
    }

    /// Returns the entries in memory starting at `from`. The iterator is empty if the entry at `from` is not in memory.
    pub(crate) fn from(&self, from: Index) -> impl Iterator<Item = &Entry<P>> {
        let start = self.window_start();
        let skip = if from < start { self.window.len() } else { (from.0 - start.0) as usize };
        self.window.range(skip.min(self.window.len())..)
    }

    /// Records that the entries before `first` were removed, because a durable checkpoint covers them.
    pub(crate) fn truncate_before(&mut self, first: Index) {
        let index = first.previous();
        if index <= self.start.index {
            return;
        }
        assert!(
            index <= self.applied,
            "the log is truncated before {first}, but applied only to {}",
            self.applied
        );
        let term = self.term_of(index).expect("applied entries are in the log");
        self.start = Position { index, term };
        while self.runs.get(1).is_some_and(|run| run.first <= first) {
            self.runs.pop_front();
        }
        if self.last == index {
            self.runs.clear();
        } else if let Some(run) = self.runs.front_mut() {
            run.first = run.first.max(first);
        }
        while self.window.front().is_some_and(|entry| entry.index < first) {
            self.window_bytes -= self.window.pop_front().map_or(0, |entry| entry.cost());
        }
        self.check();
    }

    /// Replaces the whole log with a snapshot. The caller must have checked that this is safe.
    pub(crate) fn reset(&mut self, position: Position) {
        let index = position.index;
        *self = Log::new(LogStart {
            start: position,
            runs: Vec::new(),
            last: index,
            commit: index,
            applied: index,
            applied_bytes_max: self.applied_bytes_max,
            window_bytes_max: self.window_bytes_max,
        });
    }

    /// Asserts the invariants listed at the top of this file.
    pub(crate) fn check(&self) {
        assert!(self.start.index <= self.applied, "applied is behind the log's start");
        assert!(self.applied <= self.apply_through(), "applied is ahead of what may be applied");
        assert!(self.commit <= self.last, "commit is beyond the log's end");
        assert!(self.durable <= self.handed && self.handed <= self.last, "durable <= handed <= last");
        assert!(
            self.window_start() <= self.durable.next(),
            "entries must stay in memory until they are durable"
        );
        assert_eq!(self.unwritten_bytes == 0, self.durable == self.last, "only unwritten entries count");
        let first_run = self.runs.front().map_or(self.last.next(), |run| run.first);
        assert_eq!(first_run, self.start.index.next(), "the terms of the whole log are known");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::EntryKind;

    fn entry(index: u64, term: u64) -> Entry<Vec<u8>> {
        Entry { term: Term(term), index: Index(index), kind: EntryKind::Command, payload: vec![0; 68] }
    }

    /// A log whose entries 1 to 6 have the terms 1, 1, 1, 4, 4 and 6. None is durable.
    fn sample() -> Log<Vec<u8>> {
        let mut log = Log::new(LogStart {
            start: Position::default(),
            runs: Vec::new(),
            last: Index(0),
            commit: Index(0),
            applied: Index(0),
            applied_bytes_max: 100,
            window_bytes_max: 250,
        });
        for (index, term) in [(1, 1), (2, 1), (3, 1), (4, 4), (5, 4), (6, 6)] {
            log.append(entry(index, term));
        }
        log
    }

    #[test]
    fn log_returns_the_term_of_each_index() {
        let log = sample();
        let terms: Vec<u64> =
            (0..=6).map(|index| log.term_of(Index(index)).map_or(99, |term| term.0)).collect();
        assert_eq!(terms, [0, 1, 1, 1, 4, 4, 6]);
        assert_eq!(log.term_of(Index(7)), None);
    }

    #[test]
    fn search_for_a_matching_entry_skips_whole_terms() {
        let log = sample();
        let at = |index, term| log.last_at_most(Index(index), Term(term)).index.0;
        assert_eq!(at(6, 5), 5);
        assert_eq!(at(6, 3), 3);
        assert_eq!(at(2, 3), 2);
        assert_eq!(at(6, 0), 0);
    }

    #[test]
    fn truncation_lowers_durable_index_and_is_reported_once() {
        let mut log = sample();
        log.take_unhanded();
        log.set_durable(Index(6));
        log.truncate(Index(4));
        log.append(entry(5, 7));
        assert_eq!(log.durable(), Index(4));
        let (truncate_after, entries) = log.take_unhanded();
        assert_eq!(truncate_after, Some(Index(4)));
        assert_eq!(entries, [entry(5, 7)]);
        assert!(!log.has_unhanded());
        log.check();
    }

    #[test]
    fn entry_cache_evicts_only_durable_entries() {
        let mut log = sample();
        log.take_unhanded();
        assert_eq!(log.window_start(), Index(1));
        log.set_durable(Index(6));
        assert_eq!(log.window_start(), Index(5));
        assert_eq!(log.slice(Index(4), 1000), None);
        assert_eq!(log.slice(Index(5), 1).map(|entries| entries.len()), Some(1));
        assert_eq!(log.slice(Index(5), 1000).map(|entries| entries.len()), Some(2));
        log.set_commit(Index(6));
        log.set_applied(Index(5));
        assert_eq!(log.window_start(), Index(6), "applied entries have a smaller limit");
        log.check();
    }

    #[test]
    fn each_entry_is_passed_to_the_driver_once() {
        let mut log = sample();
        assert_eq!(log.take_unhanded().1.len(), 6);
        assert_eq!(log.take_unhanded(), (None, Vec::new()));
        log.append(entry(7, 6));
        log.append(entry(8, 6));
        assert_eq!(
            log.take_unhanded().1,
            [entry(7, 6), entry(8, 6)],
            "after entries that are not durable yet"
        );
        log.set_durable(Index(8));
        log.append(entry(9, 6));
        assert_eq!(log.take_unhanded().1, [entry(9, 6)], "after entries that were evicted");
    }

    #[test]
    fn compaction_drops_applied_prefix() {
        let mut log = sample();
        log.take_unhanded();
        log.set_durable(Index(6));
        log.set_commit(Index(5));
        log.set_applied(Index(5));
        log.truncate_before(Index(5));
        assert_eq!(log.start(), Position { index: Index(4), term: Term(4) });
        assert_eq!(log.term_of(Index(3)), None);
        assert_eq!(log.term_of(Index(4)), Some(Term(4)));
        assert_eq!(log.term_of(Index(6)), Some(Term(6)));
        assert_eq!(log.last_at_most(Index(6), Term(1)).index, Index(4));
    }

    #[test]
    #[should_panic(expected = "would remove committed entries")]
    fn committed_entries_are_never_truncated() {
        let mut log = sample();
        log.set_commit(Index(5));
        log.truncate(Index(4));
    }
}
