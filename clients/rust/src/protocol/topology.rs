//! The client's copy of the shard map, updated by the leader hints in responses. It chooses the node and core for each
//! request.
//!
//! The map may be stale at any time. A request then reaches a node that forwards it once or rejects it with a hint, so
//! a stale map affects only latency, not correctness.
//!
//! The map has fixed slices, which requests name, and shards, which own hash ranges; see [`krita_proto::ring`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::ordering::CollectTree as _;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::{HashRange, Ring};
use krita_proto::routing::SHARDS_MAX;
use krita_proto::v1;

use crate::protocol::Timestamp;
use crate::protocol::parts::covers_ring;

/// The destination of a request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Target {
    /// The node's number, or 0 if unknown.
    pub node_number: u32,
    /// `host:port`.
    pub address: String,
    /// The core that should serve the request, or `None` for any.
    pub core: Option<u16>,
}

/// A shard that owns keys.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Shard {
    /// The shard's number, which is never reused.
    pub number: u32,
    /// The positions of the ring that it owns.
    pub hash_range: HashRange,
    /// The numbers of the nodes that hold a replica.
    pub nodes: Vec<u32>,
    /// The number of the leader's node, if it is known.
    pub leader: Option<u32>,
    /// The core on which the leader runs, if it is known.
    pub leader_core: Option<u16>,
}

impl Shard {
    /// Returns the shards of a cluster status, in the order of the ring.
    ///
    /// # Errors
    /// The status has no shards, or they do not cover the ring exactly.
    pub fn all_in(status: &v1::ClusterStatusReply) -> Result<Vec<Self>, TopologyError> {
        let new = |number, hash_range, place: &v1::ShardPlace| Self {
            number,
            hash_range,
            nodes: place.nodes.clone(),
            leader: Some(place.leader_node).filter(|node| *node != 0),
            leader_core: core_from_plus_one(place.leader_core_plus_one),
        };
        if status.shards.len() > SHARDS_MAX as usize {
            return Err(unusable(status));
        }
        let slice_count = status.shards.len() as u32;
        let of_slice = |(slice, place)| Some(new(slice, HashRange::of_slice(slice, slice_count), place));
        let of_range = |range: &v1::ShardRange| {
            let place = range.place.as_ref()?;
            Some(new(place.shard, HashRange::from_wire(range.hash_range.as_ref()?)?, place))
        };
        let shards: Option<Vec<Self>> = match status.ranges.is_empty() {
            true => (1..).zip(&status.shards).map(of_slice).collect(),
            false => status.ranges.iter().map(of_range).collect(),
        };
        shards
            .filter(|shards| covers_ring(shards.iter().map(|shard| shard.hash_range)))
            .ok_or(unusable(status))
    }
}

#[derive(Clone, Debug, Default)]
struct Placement {
    nodes: Vec<u32>,
    /// The leader's node number, or 0 if unknown.
    leader: u32,
    core: Option<u16>,
}

/// The client's copy of the member list and shard map.
#[derive(Clone, Debug)]
pub struct Topology {
    cluster_id: Bytes,
    epoch: u64,
    /// The highest epoch seen in a hint or a status. Each new epoch in a hint triggers one refresh.
    epoch_hinted: u64,
    /// The highest feature version that a node has reported.
    feature_version: u32,
    members: BTreeMap<u32, String>,
    ring: Arc<Ring>,
    /// The placement of each shard of `ring`, by shard number.
    places: BTreeMap<u32, Placement>,
    /// The nodes that failed recently, each with the time until which the client prefers other nodes.
    suspects: BTreeMap<u32, Timestamp>,
    /// How long each node was last deprioritized after a failure. A node's entry is cleared when it responds.
    suspicions_ms: BTreeMap<u32, u64>,
    /// The nodes that the cluster reports as impaired. The client sends them only requests for the shards that they
    /// lead, unless it has no other choice.
    impaired: Vec<u32>,
    /// The members that the last status reported as down.
    down: Vec<u32>,
    /// When the next periodic refresh is due. `None` until the first call of `is_old`.
    old_at: Option<Timestamp>,
}

/// The map is refreshed at this age even if all calls succeed. Members may change their addresses, and a client that
/// missed all of those changes could no longer find the cluster.
const AGE_MAX_MS: u64 = 10_000;

/// The initial and the maximum period for which the client deprioritizes a node that has failed. Each attempt on a node
/// that is still down can cost a call two seconds.
const SUSPICION_MS_MIN: u64 = 1_000;
const SUSPICION_MS_MAX: u64 = 32_000;

/// A node that has been down for less than this may only be restarting.
const DOWN_MS_MIN: u64 = 5_000;

/// Replicas whose latencies differ by no more than this are equally near.
const JITTER_MAX: Duration = Duration::from_millis(2);

/// Why a cluster status cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TopologyError {
    /// The status is from a different cluster with the same name.
    #[error(
        "the node belongs to a different cluster with the same name; to use that cluster, create a new client"
    )]
    OtherCluster,
    /// The status has no shards or members yet, too many shards, or hash ranges that do not cover the ring.
    #[error("the node's shard map is unusable: it has {shards} shards and {members} members")]
    Unusable {
        /// The number of shards in the status.
        shards: usize,
        /// The number of members in the status.
        members: usize,
    },
}

impl Topology {
    /// Builds the map from a cluster status.
    pub fn new(status: &v1::ClusterStatusReply) -> Result<Self, TopologyError> {
        let mut topology = Self {
            cluster_id: status.cluster_id.clone(),
            epoch: 0,
            epoch_hinted: 0,
            feature_version: 0,
            members: BTreeMap::new(),
            ring: Arc::new(Ring::plain(1)),
            places: BTreeMap::new(),
            suspects: BTreeMap::new(),
            suspicions_ms: BTreeMap::new(),
            impaired: Vec::new(),
            down: Vec::new(),
            old_at: None,
        };
        topology.update(status)?;
        Ok(topology)
    }

    /// Updates the map from a status, unless its epoch is older. A known leader is kept if the status names none.
    pub fn update(&mut self, status: &v1::ClusterStatusReply) -> Result<(), TopologyError> {
        if status.cluster_id != self.cluster_id {
            return Err(TopologyError::OtherCluster);
        }
        let shards = Shard::all_in(status)?;
        let starts = shards.iter().map(|shard| (shard.hash_range.first(), shard.number)).collect();
        let ring = Ring::new(status.shards.len() as u32, starts).filter(|_| !status.members.is_empty());
        let ring = ring.ok_or(unusable(status))?.with_placement(KeyPlacement::from_wire(status.hash_tags));
        self.feature_version = self.feature_version.max(status.feature_version);
        self.down = down_members(status);
        if status.epoch < self.epoch {
            return Ok(());
        }
        self.epoch = status.epoch;
        self.epoch_hinted = self.epoch_hinted.max(status.epoch);
        self.members =
            status.members.iter().map(|member| (member.node_number, member.address.clone())).collect_tree();
        self.ring = Arc::new(ring);
        let impaired = status.sightings.iter().filter(|sighting| sighting.health == "impaired");
        self.impaired = impaired.map(|sighting| sighting.node_number).collect();
        let mut known = std::mem::take(&mut self.places);
        for Shard { number, nodes, leader, leader_core, .. } in shards {
            let place = match leader {
                Some(leader) => Placement { nodes, leader, core: leader_core },
                None => Placement { nodes, ..known.remove(&number).unwrap_or_default() },
            };
            self.places.insert(number, place);
        }
        let members = &self.members;
        self.suspects.retain(|node, _| members.contains_key(node));
        self.suspicions_ms.retain(|node, _| members.contains_key(node));
        Ok(())
    }

    /// The cluster's id. A re-created cluster has the same name but a new id.
    pub fn cluster_id(&self) -> &Bytes {
        &self.cluster_id
    }

    /// The cluster's feature version, or a lower one if the map is old.
    pub fn feature_version(&self) -> u32 {
        self.feature_version
    }

    /// The slices, and the shards with their hash ranges.
    pub fn ring(&self) -> &Arc<Ring> {
        &self.ring
    }

    /// The number of slices, which never changes.
    pub fn slice_count(&self) -> u32 {
        self.ring.slice_count()
    }

    /// The slice that holds a key.
    pub fn slice_of(&self, key: &[u8]) -> u32 {
        self.ring.slice_of(key)
    }

    /// The members' numbers and addresses.
    pub fn members(&self) -> impl Iterator<Item = (u32, &str)> {
        self.members.iter().map(|(number, address)| (*number, address.as_str()))
    }

    /// Applies a leader hint from a response. Returns whether to refresh the map, because the hint names a newer epoch,
    /// an unknown shard or an unknown node.
    pub fn hint(&mut self, hint: &v1::ServedBy) -> bool {
        let is_newer = hint.epoch > self.epoch_hinted;
        self.epoch_hinted = self.epoch_hinted.max(hint.epoch);
        let shard =
            if hint.shard_number == 0 { self.first_owner(hint.shard) } else { Some(hint.shard_number) };
        let Some(place) = shard.and_then(|shard| self.places.get_mut(&shard)) else {
            return is_newer || hint.shard_number != 0;
        };
        if hint.node_number == 0 {
            return is_newer;
        }
        let is_new_leader = std::mem::replace(&mut place.leader, hint.node_number) != hint.node_number;
        place.core = u16::try_from(hint.core).ok();
        // Another node has just been in contact with this leader, so stop avoiding it. But if it keeps failing this
        // client, the path to it is broken, and the other node must keep forwarding.
        if is_new_leader {
            self.clear_suspicion(hint.node_number);
        } else if self.suspicions_ms.get(&hint.node_number).is_none_or(|last_ms| *last_ms == SUSPICION_MS_MIN)
        {
            self.suspects.remove(&hint.node_number);
        }
        is_newer || !self.members.contains_key(&hint.node_number)
    }

    /// Returns whether a periodic refresh is due. Only one caller per interval gets `true`.
    pub fn is_old(&mut self, now: Timestamp) -> bool {
        let is_old = self.old_at.is_some_and(|old_at| now >= old_at);
        if is_old || self.old_at.is_none() {
            self.old_at = Some(now.after(AGE_MAX_MS));
        }
        is_old
    }

    /// Records that a node did not respond. It is deprioritized for a period that doubles with each consecutive
    /// failure.
    pub fn failed(&mut self, node_number: u32, now: Timestamp) {
        if self.suspects.get(&node_number).is_some_and(|until| now < *until) {
            // Concurrent calls report the same failure, which counts only once.
            return;
        }
        let last_ms = self.suspicions_ms.get(&node_number);
        let next_ms = last_ms.map_or(SUSPICION_MS_MIN, |last_ms| (2 * last_ms).min(SUSPICION_MS_MAX));
        self.suspect(node_number, now.after(next_ms));
        if self.members.contains_key(&node_number) {
            self.suspicions_ms.insert(node_number, next_ms);
        }
    }

    /// Deprioritizes a node until `until`.
    pub fn suspect(&mut self, node_number: u32, until: Timestamp) {
        if self.members.contains_key(&node_number) {
            self.suspects.insert(node_number, until);
        }
    }

    /// Records that a node responded.
    pub fn clear_suspicion(&mut self, node_number: u32) {
        self.suspects.remove(&node_number);
        self.suspicions_ms.remove(&node_number);
    }

    /// Chooses the node for the next attempt on `shard`. Prefers the leader, then another replica (chosen by
    /// `rotation`), then any member, which forwards the request. Skips `avoid` and recently failed nodes, unless no
    /// other node is left. A shard that owns no range is not in the map, so its requests go to any member.
    pub fn shard_target(
        &self,
        shard: u32,
        avoid: Option<u32>,
        rotation: u32,
        now: Timestamp,
    ) -> Option<Target> {
        let place = self.place(shard);
        let is_fit = |node: u32| Some(node) != avoid && self.is_fit(node, now);
        if is_fit(place.leader) {
            return self.target_at(place.leader, place.core);
        }
        let replicas = place.nodes.iter().copied().filter(|node| self.members.contains_key(node));
        let others = self.members.keys().copied().filter(|node| !place.nodes.contains(node));
        let fit = self
            .pick_healthy(replicas.clone().filter(|node| is_fit(*node)), rotation)
            .or_else(|| pick(others.filter(|node| is_fit(*node)), rotation))
            .or_else(|| pick(replicas, rotation))
            .or_else(|| pick(self.members.keys().copied(), rotation))?;
        let core = if fit == place.leader { place.core } else { None };
        self.target_at(fit, core)
    }

    /// Chooses a replica by `rotation` for a read that any replica may serve, among those that are about as near as the
    /// nearest healthy one. Skips `avoid` and recently failed nodes. Falls back to [`Topology::shard_target`].
    #[doc(hidden)]
    pub fn nearest_target(
        &self,
        shard: u32,
        avoid: Option<u32>,
        rotation: u32,
        now: Timestamp,
        distance: impl Fn(u32) -> Duration,
    ) -> Option<Target> {
        let place = self.place(shard);
        let fit = place.nodes.iter().copied().filter(|node| Some(*node) != avoid && self.is_fit(*node, now));
        let shortest = fit.clone().filter(|node| !self.impaired.contains(node)).map(&distance).min();
        let limit = shortest.map_or(Duration::MAX, |it| it.saturating_add(it / 2).saturating_add(JITTER_MAX));
        match self.pick_healthy(fit.filter(|node| distance(*node) <= limit), rotation) {
            Some(node) => self.target_at(node, if node == place.leader { place.core } else { None }),
            None => self.shard_target(shard, avoid, rotation, now),
        }
    }

    /// Returns a target for any core of a member, unless it has failed recently.
    pub fn node_target(&self, node_number: u32, now: Timestamp) -> Option<Target> {
        self.target_at(node_number, None).filter(|_| self.is_fit(node_number, now))
    }

    /// Whether the shard has at least two replicas that have not failed recently.
    pub fn has_second_replica(&self, shard: u32, now: Timestamp) -> bool {
        self.place(shard).nodes.iter().filter(|node| self.is_fit(**node, now)).count() > 1
    }

    /// Like [`pick`], but picks an impaired node only if all are.
    fn pick_healthy(&self, nodes: impl Iterator<Item = u32> + Clone, rotation: u32) -> Option<u32> {
        pick(nodes.clone().filter(|node| !self.impaired.contains(node)), rotation)
            .or_else(|| pick(nodes, rotation))
    }

    /// Whether the shard has no quorum without the nodes that are down. A node counts as down only if it has failed
    /// this client too, because a client may reach both sides of a partition.
    pub fn is_lost(&self, shard: u32) -> bool {
        let nodes = &self.place(shard).nodes;
        let down =
            nodes.iter().filter(|node| self.down.contains(node) && self.suspicions_ms.contains_key(node));
        // A shard lists both the old and the new voter during a move, so half of its nodes may be a quorum.
        2 * down.count() > nodes.len()
    }

    /// Whether the cluster's majority lacks a quorum of the shard, whatever this client can reach.
    pub fn is_reported_lost(&self, shard: u32) -> bool {
        let nodes = &self.place(shard).nodes;
        2 * nodes.iter().filter(|node| self.down.contains(node)).count() > nodes.len()
    }

    fn place(&self, shard: u32) -> &Placement {
        static UNKNOWN: Placement = Placement { nodes: Vec::new(), leader: 0, core: None };
        self.places.get(&shard).unwrap_or(&UNKNOWN)
    }

    fn first_owner(&self, slice: u32) -> Option<u32> {
        let count = self.slice_count();
        (1..=count).contains(&slice).then(|| self.ring.shard_at(HashRange::of_slice(slice, count).first()))
    }

    /// Whether a node is a member that has not failed recently.
    fn is_fit(&self, node: u32, now: Timestamp) -> bool {
        self.members.contains_key(&node) && self.suspects.get(&node).is_none_or(|until| now >= *until)
    }

    fn target_at(&self, node_number: u32, core: Option<u16>) -> Option<Target> {
        let address = self.members.get(&node_number)?.clone();
        Some(Target { node_number, address, core })
    }

    /// Returns all members in the order in which to request the map: rotated by `rotation`, with recently failed nodes
    /// last.
    pub fn informants(&self, rotation: u32, now: Timestamp) -> Vec<Target> {
        let mut targets: Vec<_> =
            self.members.keys().filter_map(|node| self.target_at(*node, None)).collect();
        if !targets.is_empty() {
            let middle = rotation as usize % targets.len();
            targets.rotate_left(middle);
        }
        targets
            .sort_by_key(|it| (!self.is_fit(it.node_number, now), self.impaired.contains(&it.node_number)));
        targets
    }
}

/// The members that gossip has found to be down. Empty unless the reporting node sees a majority alive, because that
/// node may otherwise be the one that is cut off, or the whole cluster may be restarting.
fn down_members(status: &v1::ClusterStatusReply) -> Vec<u32> {
    let members = || status.sightings.iter().filter(|node| node.node_number != 0);
    if 2 * members().filter(|node| node.state == "alive").count() <= status.members.len() {
        return Vec::new();
    }
    // Gossip never declares a member dead if no running node has met it, as after a restart of the whole cluster.
    let down = members()
        .filter(|node| matches!(&*node.state, "dead" | "left" | "unknown") && node.for_ms >= DOWN_MS_MIN);
    down.map(|node| node.node_number).collect()
}

fn unusable(status: &v1::ClusterStatusReply) -> TopologyError {
    TopologyError::Unusable { shards: status.shards.len(), members: status.members.len() }
}

fn core_from_plus_one(core_plus_one: u32) -> Option<u16> {
    u16::try_from(core_plus_one.checked_sub(1)?).ok()
}

fn pick(nodes: impl Iterator<Item = u32> + Clone, rotation: u32) -> Option<u32> {
    let count = nodes.clone().count();
    if count == 0 {
        return None;
    }
    let mut nodes = nodes;
    nodes.nth(rotation as usize % count)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_000);

    fn status(epoch: u64, leaders: &[u32]) -> v1::ClusterStatusReply {
        v1::ClusterStatusReply {
            epoch,
            members: (1..=4)
                .map(|number| v1::Member {
                    node_number: number,
                    address: format!("n{number}"),
                    ..Default::default()
                })
                .collect(),
            shards: leaders
                .iter()
                .zip(1..)
                .map(|(leader, shard)| v1::ShardPlace {
                    shard,
                    nodes: vec![1, 2, 3],
                    leader_node: *leader,
                    leader_core_plus_one: 2,
                })
                .collect(),
            ..Default::default()
        }
    }

    fn node(topology: &Topology, avoid: Option<u32>, rotation: u32) -> u32 {
        topology.shard_target(1, avoid, rotation, NOW).unwrap().node_number
    }

    #[test]
    fn request_is_routed_to_the_core_of_the_shard_leader() {
        let topology = Topology::new(&status(1, &[2, 3])).unwrap();
        let target = topology.shard_target(1, None, 0, NOW).unwrap();
        assert_eq!(target, Target { node_number: 2, address: "n2".into(), core: Some(1) });
        assert_eq!(topology.first_owner(3), None, "there is no such slice");
    }

    #[test]
    fn suspect_nodes_are_tried_last_until_suspicion_expires() {
        let mut topology = Topology::new(&status(1, &[2])).unwrap();
        topology.suspect(2, NOW.after(10));
        assert_eq!([node(&topology, None, 0), node(&topology, None, 1)], [1, 3]);
        assert_eq!(node(&topology, Some(1), 0), 3);
        topology.suspect(1, NOW.after(10));
        topology.suspect(3, NOW.after(10));
        assert_eq!(node(&topology, None, 0), 4, "a member without a replica forwards");
        topology.suspect(4, NOW.after(10));
        assert!([1, 2, 3].contains(&node(&topology, None, 0)), "a replica is chosen even if all are suspect");
        assert_eq!(topology.shard_target(1, None, 0, NOW.after(10)).unwrap().node_number, 2);
    }

    #[test]
    fn failed_node_is_avoided_twice_as_long_after_each_failure() {
        let mut topology = Topology::new(&status(1, &[2])).unwrap();
        let is_chosen = |topology: &Topology, at| {
            (0..3).any(|rotation| {
                topology.nearest_target(1, None, rotation, at, |_| Duration::ZERO).unwrap().node_number == 3
            })
        };
        let mut now = NOW;
        for pause_ms in [1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 32_000] {
            // Several calls report the same failure.
            topology.failed(3, now);
            topology.failed(3, now.after(pause_ms - 1));
            assert!(!is_chosen(&topology, now.after(pause_ms - 1)), "{pause_ms}");
            now = now.after(pause_ms);
            assert!(is_chosen(&topology, now), "{pause_ms}");
        }
        topology.clear_suspicion(3);
        topology.failed(3, now);
        assert!(is_chosen(&topology, now.after(1_000)), "a response resets the backoff");
        assert!(topology.has_second_replica(1, now), "1 and 2 are left");
        topology.failed(2, now);
        assert!(!topology.has_second_replica(1, now) && topology.has_second_replica(1, now.after(1_000)));
    }

    #[test]
    fn leader_that_only_other_nodes_reach_stays_avoided() {
        let mut topology = Topology::new(&status(1, &[2])).unwrap();
        let is_chosen = [(); 2].map(|()| {
            topology.failed(2, NOW);
            topology.hint(&v1::ServedBy { shard: 1, node_number: 2, ..Default::default() });
            node(&topology, None, 0) == 2
        });
        assert_eq!(is_chosen, [true, false]);
    }

    #[test]
    fn leader_hints_update_the_shard_map_and_trigger_one_refresh() {
        let mut topology = Topology::new(&status(5, &[2])).unwrap();
        let hint =
            |node_number, epoch| v1::ServedBy { shard: 1, node_number, core: 0, epoch, shard_number: 0 };
        assert!(!topology.hint(&hint(3, 5)));
        assert_eq!(node(&topology, None, 0), 3);
        assert!(topology.hint(&hint(3, 6)), "a newer map exists");
        assert!(!topology.hint(&hint(3, 6)), "an epoch triggers only one refresh");
        assert!(topology.hint(&hint(9, 6)), "an unknown node");
        assert!([1, 2, 3].contains(&node(&topology, None, 0)));
        topology.suspect(3, NOW.after(10));
        topology.hint(&hint(3, 6));
        assert_eq!(node(&topology, None, 0), 3, "a leader hint clears the suspicion");
        assert!(!topology.hint(&v1::ServedBy { shard: 77, ..hint(1, 6) }));
    }

    #[test]
    fn leaders_are_cached_by_shard() {
        let range = |first, last, shard, leader_node| v1::ShardRange {
            hash_range: Some(v1::HashRange { first, last }),
            place: Some(v1::ShardPlace { shard, nodes: vec![1, 2, 3], leader_node, ..Default::default() }),
        };
        let mut status = status(5, &[1, 2, 2]);
        status.ranges = vec![range(0, 9, 7, 1), range(10, u64::MAX, 2, 2)];
        let mut topology = Topology::new(&status).unwrap();
        let hint = |shard_number| v1::ServedBy { shard: 1, node_number: 3, core: 0, epoch: 5, shard_number };
        assert!(!topology.hint(&hint(2)));
        let leaders = [1, 2, 3].map(|slice| {
            topology.shard_target(topology.first_owner(slice).unwrap(), None, 0, NOW).unwrap().node_number
        });
        assert_eq!(leaders, [1, 3, 3]);
        assert!(topology.hint(&hint(8)), "an unknown shard");
        assert!(topology.shard_target(8, None, 0, NOW).is_some(), "any member forwards");
        status.ranges.pop();
        assert!(topology.update(&status).is_err(), "the ranges leave a gap");
    }

    #[test]
    fn map_is_refreshed_periodically() {
        let mut topology = Topology::new(&status(5, &[2])).unwrap();
        let old = [0, 9_999, 10_000, 10_001, 19_999, 20_000].map(|after| topology.is_old(NOW.after(after)));
        assert_eq!(old, [false, false, true, false, false, true]);
    }

    #[test]
    fn status_from_an_older_epoch_or_another_cluster_is_ignored() {
        let mut topology = Topology::new(&status(5, &[2])).unwrap();
        topology.update(&status(4, &[3])).unwrap();
        assert_eq!(node(&topology, None, 0), 2);
        topology.update(&status(5, &[0])).unwrap();
        assert_eq!(node(&topology, None, 0), 2, "a status without a leader keeps the known one");
        let other = v1::ClusterStatusReply { cluster_id: "x".into(), ..status(9, &[1]) };
        assert_eq!(topology.update(&other), Err(TopologyError::OtherCluster));
        assert!(Topology::new(&status(1, &[])).is_err());
    }

    #[test]
    fn shard_is_lost_only_if_a_majority_and_the_client_agree_that_its_nodes_are_down() {
        let is_lost = |dead: &[u32], for_ms, failed: &[u32]| {
            let sighting = |node_number| {
                let down = if node_number == 2 { "unknown" } else { "dead" };
                let state = if dead.contains(&node_number) { down } else { "alive" }.to_owned();
                v1::NodeSighting { node_number, state, for_ms, ..Default::default() }
            };
            let status = v1::ClusterStatusReply {
                members: (1..=5)
                    .map(|node_number| v1::Member { node_number, ..Default::default() })
                    .collect(),
                shards: vec![v1::ShardPlace { shard: 1, nodes: vec![1, 2, 3], ..Default::default() }],
                sightings: (1..=5).map(sighting).collect(),
                ..Default::default()
            };
            let mut map = Topology::new(&status).unwrap();
            failed.iter().for_each(|node| map.failed(*node, Timestamp(0)));
            map.is_lost(1)
        };
        assert!(is_lost(&[1, 2], 5_000, &[1, 2]));
        assert!(!is_lost(&[1, 4], 5_000, &[1, 2, 4]), "a failover");
        assert!(!is_lost(&[1, 2], 4_000, &[1, 2]), "a restart");
        assert!(!is_lost(&[1, 2], 5_000, &[1]), "the client reaches node 2");
        assert!(!is_lost(&[1, 2, 3], 5_000, &[1, 2]), "the report of a minority");
    }
}
