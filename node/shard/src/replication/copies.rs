//! Counts a shard's up-to-date replicas on its leader, and finds the nodes that its quorum depends on.

use krita_engine::Headroom;
use krita_node_metadata::planner::factor;
use krita_node_metadata::{META_SHARD, ShardNumber, node_of};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::view::View;
use krita_raft::{Configuration, FollowerStatus, ReplicaId};

use crate::handles::Serving;
use crate::peers::Peers;
use crate::replica::Replica;

/// A follower that lacks fewer entries than this is up to date, since some entries are always in flight.
const BEHIND_MAX: u64 = 1_000;

/// The most bytes of payload that an up-to-date follower may lack, since 1,000 entries may hold gigabytes.
const BEHIND_BYTES_MAX: u64 = 4 << 20;

/// Whether a follower whose log matches up to `matched` is close to the commit index. `bytes_of` gives the size of an
/// entry, or `None` if it has been compacted, in which case the follower needs a snapshot.
fn is_caught_up(matched: u64, commit: u64, bytes_of: impl Fn(u64) -> Option<u64>) -> bool {
    // The newest entry is left out: it may be in flight, and larger than the limit.
    let missing_bytes = || (matched + 1..commit).map(&bytes_of).sum::<Option<u64>>();
    matched + BEHIND_MAX > commit && missing_bytes().is_some_and(|bytes| bytes <= BEHIND_BYTES_MAX)
}

/// A shard's redundancy, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Copies {
    /// The number of voters that are reachable, up to date, and neither stalled nor damaged. The leader always counts.
    pub current: u32,
    /// The number of voters that the shard should have.
    pub wanted: u32,
    /// The nodes whose individual failure would cost the shard its quorum.
    pub needed_nodes: Vec<u32>,
}

impl Copies {
    pub(crate) fn are_too_few(&self) -> bool {
        self.current < self.wanted
    }

    /// Computes the redundancy of a configuration. `is_current` must return true for the leader.
    fn of(configuration: &Configuration, wanted: u32, is_current: impl Fn(ReplicaId) -> bool) -> Self {
        let voters = || configuration.all_voters();
        let is_needed = |id: &ReplicaId| !configuration.is_quorum(|voter| voter != *id && is_current(voter));
        Self {
            current: voters().filter(|id| is_current(*id)).count() as u32,
            wanted,
            needed_nodes: voters().filter(is_needed).map(|id| node_of(id).0).collect(),
        }
    }

    /// Adds the relays that the quorum depends on. A voter that is reached through another node may be lost with it.
    fn add_relays(
        &mut self,
        configuration: &Configuration,
        is_current: impl Fn(ReplicaId) -> bool,
        relay_of: impl Fn(ReplicaId) -> Option<u32>,
    ) {
        for relay in configuration.all_voters().filter_map(&relay_of) {
            let remains = |id| is_current(id) && node_of(id).0 != relay && relay_of(id) != Some(relay);
            if !configuration.is_quorum(remains) && !self.needed_nodes.contains(&relay) {
                self.needed_nodes.push(relay);
            }
        }
    }
}

/// How many replicas a shard should have.
fn wanted(cluster: &Cluster, shard: ShardNumber, configuration: &Configuration) -> u32 {
    // The replication factor applies neither to the meta group, which the planner sizes separately, nor to a shard
    // without a range, which has no data to lose.
    let owns_nothing = cluster.state.map().shard(shard).is_none_or(|it| it.arc_start.is_none());
    (if owns_nothing { configuration.voters.len() } else { factor::expected(&cluster.state) }) as u32
}

/// The copies of a shard, if this replica leads it. `view` is the current gossip view.
pub fn copies(peers: &Peers, view: &View, cluster: &Cluster, replica: &Replica) -> Option<Copies> {
    if !replica.is_leader() {
        return None;
    }
    let status = replica.raft().status();
    let bytes_of = |index: u64| match index <= status.durable.0 {
        true => replica.store().entry_bytes(replica.engine_shard(), krita_engine::Index(index)),
        // The followers committed this entry before the leader flushed it, so its size is not known yet.
        false => Some(0),
    };
    let is_current = |follower: &FollowerStatus| {
        let node = node_of(follower.id).0;
        // The replication mode is ignored: a quiescent leader does not probe after a reconnect.
        !follower.suspect
            && !replica.group().reports().is_unfit(follower.id)
            && is_caught_up(follower.matched.0, status.commit.0, bytes_of)
            && peers.is_connected(node)
            && !peers.is_silent_for_shard(node, replica.shard())
            && !view.is_failing(node)
            && peers.space_of(node, replica.shard()).headroom != Headroom::Full
    };
    let current: Vec<ReplicaId> =
        status.followers.iter().filter(|follower| is_current(follower)).map(|it| it.id).collect();
    let configuration = replica.raft().configuration();
    let wanted = wanted(cluster, replica.shard(), configuration);
    let is_current = |id| id == replica.id() || current.contains(&id);
    let mut copies = Copies::of(configuration, wanted, is_current);
    copies.add_relays(configuration, is_current, |id| peers.relay_to(node_of(id).0));
    Some(copies)
}

/// What a follower knows: the relays without which it could not be elected. Its leader does not see those links.
pub fn follower_copies(peers: &Peers, replica: &Replica) -> Copies {
    let (mut copies, configuration) = (Copies::default(), replica.raft().configuration());
    if configuration.is_voter(replica.id()) {
        let is_reached = |id| id == replica.id() || peers.is_connected(node_of(id).0);
        copies.add_relays(configuration, is_reached, |id| peers.relay_to(node_of(id).0));
    }
    copies
}

/// How many of the shards that this core leads have fewer copies than they should.
pub fn under_replicated(peers: &Peers, view: &View, serving: &Serving) -> u32 {
    // Only shards with data count.
    let data = serving.replicas.values().filter(|replica| replica.shard() != META_SHARD);
    let copies = data.filter_map(|replica| copies(peers, view, &serving.cluster, replica));
    copies.filter(Copies::are_too_few).count() as u32
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::{NodeNumber, replica_id};

    use super::*;

    fn copies(voters: &[u32], outgoing: &[u32], current: &[u32]) -> Copies {
        let id = |node: &u32| replica_id(ShardNumber(5), NodeNumber(*node), 0);
        let mut configuration = Configuration::new(voters.iter().map(id), []);
        configuration.voters_outgoing = outgoing.iter().map(id).collect();
        Copies::of(&configuration, 3, |replica| current.contains(&node_of(replica).0))
    }

    #[test]
    fn follower_is_up_to_date_only_within_the_entry_and_byte_lag_limits() {
        assert!(is_caught_up(1, 1_000, |_| Some(100)));
        assert!(!is_caught_up(0, 1_000, |_| Some(100)));
        assert!(!is_caught_up(900, 1_000, |_| Some(100_000)));
        assert!(is_caught_up(999, 1_000, |_| Some(16 << 20)), "one large entry is in flight");
        assert!(!is_caught_up(900, 1_000, |_| None), "it needs a snapshot");
        assert!(is_caught_up(1_001, 1_000, |_| None));
    }

    #[test]
    fn relay_is_needed_unless_a_majority_is_reached_without_it() {
        for (voters, needed) in [(3, vec![1]), (5, vec![])] {
            let ids = (1..=voters).map(|node| replica_id(ShardNumber(5), NodeNumber(node), 0));
            let mut copies = Copies::default();
            copies.add_relays(&Configuration::new(ids, []), |_| true, |id| (node_of(id).0 == 3).then_some(1));
            assert_eq!(copies.needed_nodes, needed);
        }
    }

    #[test]
    fn node_is_needed_if_the_quorum_depends_on_it() {
        let healthy = copies(&[1, 2, 3], &[], &[1, 2, 3]);
        assert_eq!((healthy.current, healthy.needed_nodes.len(), healthy.are_too_few()), (3, 0, false));
        let one_down = copies(&[1, 2, 3], &[], &[1, 3]);
        assert_eq!((one_down.current, one_down.are_too_few()), (2, true));
        // Node 2 is already down, so the quorum does not depend on it.
        assert_eq!(one_down.needed_nodes, [1, 3]);
        assert_eq!(copies(&[1], &[], &[1]).needed_nodes, [1], "a single copy");
        assert_eq!(copies(&[1, 2], &[], &[1, 2]).needed_nodes, [1, 2]);
        let joint = copies(&[1, 2, 3], &[1, 2], &[1, 2, 3]);
        assert_eq!(joint.needed_nodes, [1, 2], "both majorities count");
    }
}
