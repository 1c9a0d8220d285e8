//! Decides how much disk space the history of a shard may use, for the upkeep on the shard's leader.
//!
//! All replicas drop the same changes, so the limit follows the free space that a quorum has. A minority with less
//! space cannot stop writes: if it fills up, it stops acknowledging, as it does for any other data.

use std::rc::Rc;
use std::time::Duration;

use krita_node_machine::spaces::HISTORY;
use krita_node_metadata::{MetaState, Setting, node_of};
use krita_node_request::LocalNode;
use krita_node_shard::handles::Handles;
use krita_node_shard::peers::Peers;
use krita_node_shard::replica::Replica;
use krita_node_shard::replication::disk_space::quorum_free_bytes;
use krita_raft::{Configuration, ReplicaId};
use krita_runtime::Instant;

/// A silent voter's last report of its free space stays valid for this long, so that a restart drops no history.
const SILENCE_MAX: Duration = Duration::from_secs(5 * 60);

/// Computes the size limits of one core's shards.
pub(super) struct SpaceLimit {
    node: Rc<LocalNode>,
    peers: Rc<Peers>,
}

/// The part of a node's free space that the history of one replica may use.
#[derive(Clone, Copy)]
pub(super) struct Share {
    percent: u64,
    replicas_per_node: u64,
}

impl Share {
    pub(super) fn of(state: &MetaState) -> Self {
        // Use the average, because placement gives all nodes about the same number of replicas.
        let replicas: usize = state.map().shards().map(|(_, shard)| shard.replicas.len()).sum();
        Self {
            percent: state.settings().get(Setting::HistoryDiskPercent),
            replicas_per_node: replicas.div_ceil(state.members().count().max(1)).max(1) as u64,
        }
    }
}

impl SpaceLimit {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self { node: handles.node.clone(), peers: handles.peers.clone() }
    }

    /// The size limit of a shard's history, in bytes as the history's histogram counts them.
    pub(super) fn bytes_max(&self, replica: &Replica, share: Share, now: Instant) -> u64 {
        let free_bytes =
            of_quorum(replica.raft().configuration(), |voter| self.free_bytes(replica, voter, now));
        let bytes_max = free_bytes / 100 * share.percent / share.replicas_per_node;
        let counted = replica.state().history().map_or(0, |history| history.buckets().bytes());
        if counted <= bytes_max {
            return bytes_max;
        }
        // A hash range that returns to a shard overwrites its own records, and the histogram counts them again.
        let stored = replica.store().space_bytes(replica.engine_shard(), HISTORY).clamp(1, counted);
        u64::try_from(u128::from(bytes_max) * u128::from(counted) / u128::from(stored)).unwrap_or(u64::MAX)
    }

    /// A voter's free space beyond the reserve; `None` if the voter is considered unavailable.
    fn free_bytes(&self, leader: &Replica, voter: ReplicaId, now: Instant) -> Option<u64> {
        let node = node_of(voter).0;
        let silent_since = || self.peers.last_contact_at(node).unwrap_or(self.node.started_at());
        let space = match voter == leader.id() {
            true => self.peers.own_space(),
            false if self.peers.is_silent(node) && now.since(silent_since()) > SILENCE_MAX => return None,
            false => self.peers.space_of(node, leader.shard()),
        };
        let usable = space.free_bytes.saturating_sub(self.node.config().disk_reserve_bytes);
        Some(if space.is_full() { 0 } else { usable })
    }
}

/// Returns the free space that a quorum of voters has. Without a quorum there is no limit: nothing is written, and an
/// entry that drops changes could commit after the outage.
fn of_quorum(configuration: &Configuration, free_bytes: impl Fn(ReplicaId) -> Option<u64>) -> u64 {
    quorum_free_bytes(configuration, free_bytes).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the limit from the voters' free space. Replica 0 is a learner with a full disk.
    fn limit(voters: &[Option<u64>]) -> u64 {
        let configuration = Configuration::new((1..=voters.len() as u64).map(ReplicaId), [ReplicaId(0)]);
        of_quorum(&configuration, |id| (id.0 as usize).checked_sub(1).map_or(Some(0), |at| voters[at]))
    }

    #[test]
    fn full_disks_on_a_minority_do_not_lower_the_history_limit() {
        assert_eq!(limit(&[Some(0), Some(70), Some(90)]), 70);
        assert_eq!(limit(&[Some(50), Some(0), Some(70), Some(0), Some(90)]), 50);
        assert_eq!(limit(&[Some(30)]), 30);
    }

    #[test]
    fn full_disk_on_a_voter_in_every_quorum_lowers_the_history_limit() {
        assert_eq!(limit(&[Some(0), Some(0), Some(90)]), 0);
        assert_eq!(limit(&[Some(0), None, Some(90)]), 0);
        assert_eq!(limit(&[Some(0), Some(90)]), 0);
    }

    #[test]
    fn history_has_no_size_limit_without_a_quorum() {
        assert_eq!(limit(&[Some(0), None, None]), u64::MAX);
    }
}
