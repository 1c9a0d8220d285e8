//! The replication factor, which floats between `replication_factor_min` and `replication_factor` if the former is set.
//!
//! No current factor is stored. A shard gains replicas when enough nodes have been healthy for a while, and drops a
//! replica only if its node is lost or leaving and no other node can take it. So node health never removes a live
//! replica, however many nodes seem to be down (CockroachDB's issue 34122 describes what can happen otherwise).
//!
//! A shard keeps a lost replica if dropping it would leave an even number.

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::ordering::CollectTree as _;

use crate::planner::quota::zone_replicas_max;
use crate::{
    Enters, META_SHARD, MemberState, MetaState, NodeNumber, Role, Setting, Settings, StartChange, node_of,
};

/// How long a node that was lost must be up before it receives replicas that a shard does not strictly need.
pub const RECOVERY_MS: u64 = 600_000;

/// The nodes that were lost recently. Every node tracks them, so a new leader of shard 0 knows them too.
#[derive(Default, Debug)]
pub struct Outages {
    /// When each node was last seen to be down, in log time.
    down_at_ms: BTreeMap<NodeNumber, u64>,
}

impl Outages {
    /// Updates the outages from the members' states. An outage too short to count as a loss is recorded only if the
    /// node is still recovering.
    pub fn update(&mut self, state: &MetaState, now_ms: u64) {
        self.down_at_ms.retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < RECOVERY_MS);
        let replace_after_ms = state.settings().get(Setting::ReplaceAfterMs);
        for member in state.members().filter(|member| member.down_since_ms != 0) {
            let is_lost = now_ms.saturating_sub(member.down_since_ms) >= replace_after_ms;
            if is_lost || self.down_at_ms.contains_key(&member.number) {
                self.down_at_ms.insert(member.number, now_ms);
            }
        }
    }

    /// The nodes that were lost, and have not been up for [`RECOVERY_MS`] since, each with the log time at which it
    /// will have been.
    pub fn recovering(&self) -> BTreeMap<NodeNumber, u64> {
        self.down_at_ms.iter().map(|(node, at_ms)| (*node, at_ms.saturating_add(RECOVERY_MS))).collect_tree()
    }
}

/// The number of replicas below which a data shard is under-replicated.
///
/// A cluster that has never had enough nodes for the replication factor is small by choice, and needs one replica for
/// each node. One that has lost nodes still needs their replicas. Nodes are counted by name, because a node that
/// returns with a new disk is a new member.
pub fn expected(state: &MetaState) -> usize {
    let (target, floor) = (target(state), state.settings().replicas_min() as usize);
    if target >= floor {
        return target;
    }
    let members = state.members().map(|member| &member.node.node_id);
    let names: BTreeSet<&String> = members.chain(state.tombstones().map(|it| &it.node_id)).collect_tree();
    floor.min(names.len())
}

/// The fewest voters that any shard with a hash range has. A retired node's voters stay in the map until they are
/// replaced, but hold no data, and do not count.
pub fn present(state: &MetaState) -> usize {
    let has_data = |node| state.member(node).is_some_and(|member| member.state != MemberState::Retired);
    let owners =
        state.map().shards().filter(|(number, shard)| *number != META_SHARD && shard.arc_start.is_some());
    owners.map(|(_, shard)| shard.voters().filter(|voter| has_data(voter.node())).count()).min().unwrap_or(0)
}

/// The number of replicas that each data shard has if all members are healthy.
pub fn target(state: &MetaState) -> usize {
    // A joining member counts too, because it will soon hold its share.
    let stays = |state| matches!(state, MemberState::Joining | MemberState::Active | MemberState::Draining);
    let mut zone_nodes: BTreeMap<&str, u64> = BTreeMap::new();
    for member in state.members().filter(|member| stays(member.state)) {
        *zone_nodes.entry(member.node.zone.as_str()).or_default() += 1;
    }
    let zone_nodes: Vec<u64> = zone_nodes.into_values().collect();
    allowed(state.settings(), &zone_nodes).min(zone_nodes.iter().sum::<u64>() as usize)
}

/// As [`target`], but at least the configured lower bound, even if the cluster has too few members for that.
pub(super) fn goal(state: &MetaState) -> usize {
    target(state).max(state.settings().replicas_min() as usize)
}

/// Describes a change that raises or lowers a shard's number of voters within the floating bounds; `None` for any other
/// change. `state` is the state before the change.
pub fn describe_change(state: &MetaState, start: &StartChange) -> Option<String> {
    let shard = state.map().shard(start.shard).filter(|_| is_floating(state.settings()))?;
    let leaves = start.leaves.and_then(|id| shard.replica(id)).filter(|it| it.role == Role::Voter);
    let enters = match start.enters {
        Enters::Nobody => None,
        Enters::NewOn(node) => (!start.enters_as_learner).then_some(node),
        Enters::Existing(id) => Some(node_of(id)),
    };
    let before = shard.voters().count();
    let (after, why) = match (enters, leaves) {
        (Some(node), None) => (before + 1, format!("node {} is healthy", state.member(node)?.node.node_id)),
        (None, Some(replica)) => {
            let member = state.member(replica.node())?;
            let why = match (member.is_down(), member.state == MemberState::Active) {
                (true, _) => "is lost",
                (false, false) => "is leaving",
                (false, true) => "has a surplus replica",
            };
            (before - 1, format!("node {} {why}", member.node.node_id))
        }
        (Some(_), Some(_)) | (None, None) => return None,
    };
    let floor = match start.shard == META_SHARD {
        true => state.settings().get(Setting::MetaVoters),
        false => state.settings().replicas_min(),
    };
    (before.max(after) as u64 > floor)
        .then(|| format!("shard {} goes from {before} to {after} replicas: {why}", start.shard))
}

pub(super) fn is_floating(settings: &Settings) -> bool {
    settings.replicas_min() < settings.get(Setting::ReplicationFactor)
}

/// The largest odd replication factor within the configured bounds that these nodes can hold, or else the lower bound.
/// A higher factor must not put a majority of the replicas into one zone, unless the lower bound already does.
/// `zone_nodes` is the number of nodes in each zone.
pub(super) fn allowed(settings: &Settings, zone_nodes: &[u64]) -> usize {
    let (floor, nodes) = (settings.replicas_min(), zone_nodes.iter().sum::<u64>());
    let survives_a_zone = |replicas: u64| 2 * zone_replicas_max(zone_nodes, replicas) < replicas;
    let is_allowed = |replicas: &u64| {
        replicas % 2 == 1 && *replicas <= nodes && (survives_a_zone(*replicas) || !survives_a_zone(floor))
    };
    (floor + 1..=settings.get(Setting::ReplicationFactor)).rev().find(is_allowed).unwrap_or(floor) as usize
}

/// The maximum number of voters of shard 0. If the replication factor floats, this number rises with the factor's upper
/// bound. If it did not, failures that the data shards survive could cost shard 0 its quorum, and stop all repairs.
pub(super) fn meta_voters(settings: &Settings) -> usize {
    let largest_odd = (settings.get(Setting::ReplicationFactor) - 1) | 1;
    let voters = settings.get(Setting::MetaVoters);
    (if is_floating(settings) { voters.max(largest_odd) } else { voters }) as usize
}
