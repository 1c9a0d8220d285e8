//! Tracks a replica's startup: replaying the log that it found on disk, and waiting for its first leader. The node's
//! readiness depends on both. Owned by the replica, on the replica's core.

use std::time::Duration;

use krita_raft::{Index, Position};
use krita_runtime::Instant;

use crate::replica::Replica;

/// How long a replica is expected to wait for its first leader. A shard that takes longer counts as unavailable.
const FIRST_LEADER_WITHIN: Duration = Duration::from_secs(10);

/// The state in which a replica was opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Startup {
    /// The last entry of the log when the replica was opened.
    log_end: Position,
    opened_at: Instant,
}

impl Startup {
    pub(crate) fn new(status: &krita_raft::Status, opened_at: Instant) -> Self {
        Self { log_end: Position { index: status.last, term: status.last_term }, opened_at }
    }

    /// Returns when the replica was opened, if the entry was certainly proposed before that; otherwise `None`.
    pub(super) fn opened_after(&self, entry: Position) -> Option<Instant> {
        // Only entries of the log's last term certainly predate the start. The leader of an earlier term may since have
        // appended entries that replaced those in this log.
        (entry.term == self.log_end.term && entry.index <= self.log_end.index).then_some(self.opened_at)
    }

    /// Whether entries from before the start remain to be applied. Entries after `committable` are ignored: without a
    /// quorum they may never commit.
    fn is_replaying(&self, applied: Position, committable: Index) -> bool {
        // An applied entry of a later term means that a new leader has replaced the rest of the old log.
        applied.term <= self.log_end.term && applied.index < self.log_end.index.min(committable)
    }
}

impl Replica {
    /// Whether this replica is still applying the log that it found on disk.
    pub fn is_replaying(&self) -> bool {
        if self.state.applied >= self.startup.log_end.index
            || self.lifecycle.is_stopped()
            || self.lifecycle.lacks_state()
        {
            return false;
        }
        let status = self.raft().status();
        // A leader commits its whole log, and answers no request before it has applied all of it.
        let committable = if self.is_leader() { status.last } else { status.commit };
        let applied = Position { index: self.state.applied, term: self.state.applied_term };
        self.startup.is_replaying(applied, committable)
    }

    /// Whether this replica was opened recently and has not known a leader yet.
    pub fn awaits_first_leader(&self, now: Instant) -> bool {
        self.group.leader().is_none()
            && self.group.led_until().is_none()
            && now < self.startup.opened_at + FIRST_LEADER_WITHIN
    }
}

#[cfg(test)]
mod tests {
    use krita_raft::Term;

    use super::*;

    fn at(term: u64, index: u64) -> Position {
        Position { index: Index(index), term: Term(term) }
    }

    fn startup() -> Startup {
        Startup { log_end: at(3, 100), opened_at: Instant::default() }
    }

    #[test]
    fn replay_ends_with_the_log_that_was_on_disk() {
        assert!(startup().is_replaying(at(2, 10), Index(100)));
        assert!(startup().is_replaying(at(3, 99), Index(500)));
        assert!(!startup().is_replaying(at(3, 100), Index(500)), "newer entries are ordinary load");
    }

    #[test]
    fn only_entries_of_the_last_stored_term_are_known_to_predate_startup() {
        let entries = [at(3, 100), at(3, 101), at(2, 90), at(4, 90)];
        assert_eq!(entries.map(|entry| startup().opened_after(entry).is_some()), [true, false, false, false]);
    }

    #[test]
    fn replay_does_not_wait_for_an_uncommitted_log_tail() {
        assert!(!startup().is_replaying(at(3, 90), Index(90)));
    }

    #[test]
    fn replay_ends_when_a_new_leader_replaces_the_log_tail() {
        assert!(!startup().is_replaying(at(4, 91), Index(95)));
    }
}
