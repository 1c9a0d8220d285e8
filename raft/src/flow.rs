//! Lets the driver bound the memory of many groups together. The limits in [`Config`](crate::Config) apply to one
//! group, so their sum grows with the number of groups.
//!
//! Nothing here affects safety. An append that waits for credit looks like a delay in the network, and an evicted entry
//! is read from the disk again. Heartbeats and probes need no credit.

use crate::log::Log;
use crate::progress::Progress;
use crate::raft::{Raft, Role};
use crate::status::ReplicationMode;
use crate::types::{Index, Payload, ReplicaId};

/// What a leader has in flight to one follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flow {
    /// The follower.
    pub to: ReplicaId,
    /// The size of the unacknowledged appends, and of the entries that are being loaded.
    pub bytes: usize,
    /// The leader has more to send, and has used up the last grant.
    pub needs_credit: bool,
}

/// The size of a replica's entries in memory.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct EntryBytes {
    /// Entries that are not durable yet, and so cannot be evicted.
    pub unwritten: usize,
    /// Durable entries.
    pub cached: usize,
}

/// The driver's last grant for one follower.
pub(crate) struct Credit {
    /// An append of any size may start while fewer bytes are in flight.
    window_bytes: usize,
    /// The rest of the log may be sent if at most this many bytes are in flight afterwards.
    allowance_bytes: usize,
    is_exhausted: bool,
}

impl Credit {
    pub(crate) const UNLIMITED: Self =
        Self { window_bytes: usize::MAX, allowance_bytes: 0, is_exhausted: false };
}

impl Progress {
    /// Returns whether the credit allows the next append, and records a shortage.
    pub(crate) fn check_credit<P: Payload>(&mut self, log: &Log<P>) -> bool {
        let mut bytes = self.inflight_bytes;
        if self.mode != ReplicationMode::Pipeline || bytes < self.credit.window_bytes {
            return true;
        }
        let is_small = self.next >= log.window_start()
            && log.from(self.next).all(|entry| {
                bytes += entry.cost();
                bytes <= self.credit.allowance_bytes
            });
        self.credit.is_exhausted = !is_small;
        is_small
    }
}

impl<P: Payload> Raft<P> {
    /// Lets a leader send `credit(follower)` more bytes than it has in flight; the last append may exceed that. A
    /// follower that lacks at most `allowance_bytes` needs no credit, and an unresponsive one gets none. Until the
    /// first call, the credit is unlimited.
    pub fn grant_credit(&mut self, allowance_bytes: usize, mut credit: impl FnMut(ReplicaId) -> usize) {
        let Role::Leader(leader) = &mut self.role else { return };
        for (id, progress) in &mut leader.progress {
            let is_responsive =
                self.core.now <= progress.last_seen_at.after(self.core.config.election_timeout);
            let window_bytes =
                if is_responsive { progress.inflight_bytes.saturating_add(credit(*id)) } else { 0 };
            progress.credit = Credit { window_bytes, allowance_bytes, is_exhausted: false };
        }
    }

    /// What this leader has in flight to each responsive follower. The other followers may never acknowledge, so they
    /// must not hold credit that other groups need.
    pub fn flows(&self) -> impl Iterator<Item = Flow> {
        let leader = if let Role::Leader(leader) = &self.role { Some(leader) } else { None };
        leader.into_iter().flat_map(move |leader| {
            let responsive =
                leader.progress.iter().filter(move |(id, _)| leader.is_responsive(&self.core, **id));
            responsive.map(move |(id, progress)| Flow {
                to: *id,
                bytes: progress.inflight_bytes + if progress.loading { progress.load_bytes } else { 0 },
                needs_credit: progress.credit.is_exhausted,
            })
        })
    }

    /// Whether any of [`Self::flows`] could need credit or exceed `bytes`. This is cheap enough for every round.
    pub fn has_flow_above(&self, bytes: usize) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader
            .progress
            .iter()
            .any(|(_, it)| it.inflight_bytes > bytes || it.loading || it.credit.is_exhausted)
    }

    /// Reports the size of a [`LogLoad`](crate::LogLoad) that the driver has started.
    pub fn set_load_bytes(&mut self, to: ReplicaId, bytes: usize) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.progress.get_mut(&to)
        {
            progress.load_bytes = bytes;
        }
    }

    /// Whether this replica leads.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The size of the entries in memory.
    pub fn entry_bytes(&self) -> EntryBytes {
        self.core.log.entry_bytes()
    }

    /// Drops `bytes` of the oldest durable entries from memory. The entry after `applied` is needed next, so it stays
    /// unless later entries must go too: the entries in memory are contiguous.
    pub fn evict_excess(&mut self, bytes: usize, applied: Index) {
        self.core.log.evict_excess(bytes, applied);
    }

    /// Drops the durable entries up to `index` from memory.
    pub fn evict_through(&mut self, index: Index) {
        self.core.log.evict_through(index);
    }
}
