//! Lets a follower that cannot apply its log replace its state, without becoming suspect.
//!
//! A snapshot discards the follower's log, including entries that it has acknowledged. That is safe if the snapshot
//! ends at or after the follower's last entry: each discarded entry is then either in the snapshot, or conflicts with a
//! committed entry. A follower that keeps appending would never meet such a snapshot, so it pauses. To the group, it is
//! a follower whose appends are lost. It keeps its term and its vote, and acknowledges heartbeats.

use crate::raft::Raft;
use crate::shared_state::Core;
use crate::types::{Index, Payload, Position};

impl<P: Payload> Raft<P> {
    /// Ignores appends until [`Raft::resume_appends`] or the next snapshot. Returns the lowest index of a snapshot that
    /// [`Raft::snapshot_begin`] now accepts although the log has its entries. The driver asks the leader for one.
    pub fn await_snapshot(&mut self) -> Index {
        self.core.awaits_snapshot = true;
        self.core.log.last()
    }

    /// Undoes [`Raft::await_snapshot`]. The driver must not wait for long, because the leader may need this replica to
    /// commit the entries of that snapshot.
    pub fn resume_appends(&mut self) {
        self.core.awaits_snapshot = false;
    }
}

impl<P: Payload> Core<P> {
    /// Whether a snapshot at `position` is the one that [`Raft::await_snapshot`] waits for.
    pub(crate) fn awaits(&self, position: Position) -> bool {
        self.awaits_snapshot && position.index >= self.log.last()
    }
}
