//! An immutable view of the state of all nodes, according to gossip.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krita_net::gossip::{Health, Profile, Vitals};
use krita_node_metadata::identity::NodeUuid;
use krita_node_time::clock::milliseconds;
use krita_proto::ordering::SortCold as _;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::topology::cluster::Cluster;

/// How long a node must be unreachable from this node, while other nodes can reach it, before that is reported as a
/// problem.
const UNREACHED_MIN: Duration = Duration::from_secs(5);

/// The state of a node, according to gossip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The node responds, and has not restarted since `since`.
    Up {
        /// When this node learned that the node is up.
        since: Instant,
    },
    /// Another node, or this one, failed to reach the node. The node has a few seconds to refute the suspicion.
    Suspect {
        /// When this node learned of the suspicion.
        since: Instant,
    },
    /// The node did not refute a suspicion, or has never responded.
    Dead {
        /// When the node went down.
        since: Instant,
    },
    /// The node announced its own shutdown.
    Left {
        /// When the node shut down.
        since: Instant,
    },
}

impl Standing {
    /// When the node went down; `None` if it is up or only suspected.
    pub fn down_since(self) -> Option<Instant> {
        match self {
            Self::Up { .. } | Self::Suspect { .. } => None,
            Self::Dead { since } | Self::Left { since } => Some(since),
        }
    }

    fn since(self) -> Instant {
        match self {
            Self::Up { since } | Self::Suspect { since } | Self::Dead { since } | Self::Left { since } => {
                since
            }
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Up { .. } => "alive",
            Self::Suspect { .. } => "suspect",
            Self::Dead { .. } => "dead",
            Self::Left { .. } => "left",
        }
    }
}

/// What gossip knows about one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sighting {
    pub standing: Standing,
    /// What the node reports about itself: name, number, address, zone, capacity, versions and boot id.
    pub profile: Arc<Profile>,
    pub incarnation: u64,
    pub vitals: Vitals,
    /// Since when this node has been unable to reach the node, although other nodes can.
    pub unreached_since: Option<Instant>,
}

/// The state of the cluster, according to gossip. It is immutable, and all cores share it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct View {
    /// When this node started to gossip; `None` if it has not yet.
    pub started_at: Option<Instant>,
    /// Every known node, including this one and those that are not members.
    pub nodes: BTreeMap<NodeUuid, Sighting>,
}

impl View {
    /// Returns the state of a node. `None` if gossip does not know the node, which might just be because gossip has
    /// only recently started.
    pub fn standing(&self, node: NodeUuid) -> Option<Standing> {
        self.nodes.get(&node).map(|sighting| sighting.standing)
    }

    /// Whether a member reports that it cannot write, because its disk is full or unresponsive.
    pub fn is_failing(&self, node_number: u32) -> bool {
        let mut reports = self.nodes.values().filter(|sighting| sighting.profile.node_number == node_number);
        reports.any(|sighting| sighting.vitals.health == Health::Failing)
    }

    /// Every known node, including this one and those that are not members.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeUuid, &Sighting)> {
        self.nodes.iter().map(|(uuid, sighting)| (*uuid, sighting))
    }

    /// The address of a node, unless it is down.
    pub fn live_address(&self, node: NodeUuid) -> Option<&str> {
        let sighting = self.nodes.get(&node).filter(|sighting| sighting.standing.down_since().is_none())?;
        Some(&sighting.profile.address)
    }

    /// The addresses of all nodes that are not down.
    pub fn live_addresses(&self) -> Vec<String> {
        let live = self.nodes.values().filter(|sighting| sighting.standing.down_since().is_none());
        live.map(|sighting| sighting.profile.address.clone()).collect()
    }

    /// All known nodes and all members, for a status report.
    pub fn to_wire(&self, now: Instant, cluster: &Cluster) -> Vec<v1::NodeSighting> {
        let mut sightings: Vec<v1::NodeSighting> =
            self.nodes().map(|(uuid, sighting)| sighting.to_wire(uuid, now)).collect();
        for sighting in &mut sightings {
            // The cluster's metadata, not gossip, determines membership.
            let uuid = NodeUuid::from_bytes(&sighting.node_uuid);
            sighting.node_number = uuid.and_then(|uuid| cluster.number_of(uuid)).unwrap_or(0);
        }
        let unknown = cluster.members().filter(|member| !self.nodes.contains_key(&member.node_uuid));
        sightings.extend(unknown.map(|member| v1::NodeSighting {
            node_uuid: member.node_uuid.to_bytes(),
            node_number: member.number,
            node_id: member.node_id.clone(),
            address: member.address.clone(),
            state: "unknown".to_owned(),
            for_ms: self.started_at.map_or(0, |started_at| milliseconds(now.since(started_at))),
            ..Default::default()
        }));
        sightings.sort_cold_by_key(|sighting| sighting.node_number);
        sightings
    }

    /// Describes the nodes that others can reach, but this one cannot.
    pub fn problems(&self, now: Instant) -> Vec<String> {
        let unreached = self.nodes.values().filter_map(|it| Some((it, now.since(it.unreached_since?))));
        let long =
            unreached.filter(|(it, long)| *long >= UNREACHED_MIN && it.standing.down_since().is_none());
        long.map(|(it, long)| {
            let (name, address, seconds) = (&it.profile.node_id, &it.profile.address, long.as_secs());
            format!(
                "{name} at {address} is reachable from other nodes, but not from this node for {seconds} s"
            )
        })
        .collect()
    }
}

impl Sighting {
    fn to_wire(&self, uuid: NodeUuid, now: Instant) -> v1::NodeSighting {
        let (profile, vitals) = (&self.profile, &self.vitals);
        v1::NodeSighting {
            node_uuid: uuid.to_bytes(),
            node_number: profile.node_number,
            node_id: profile.node_id.clone(),
            address: profile.address.clone(),
            state: self.standing.name().to_owned(),
            for_ms: milliseconds(now.since(self.standing.since())),
            incarnation: self.incarnation,
            boot_id: profile.boot_id,
            zone: profile.zone.clone(),
            capacity: profile.capacity,
            version: profile.software_version.clone(),
            feature_version: profile.feature_version,
            load_per_mille: vitals.load_per_mille,
            stored_bytes: vitals.stored_bytes,
            health: match vitals.health {
                Health::Healthy => "well",
                Health::Impaired => "impaired",
                Health::Failing => "failing",
            }
            .to_owned(),
            shard_map_epoch: vitals.shard_map_epoch,
            settings_epoch: vitals.settings_epoch,
            unreached_ms: self.unreached_since.map_or(0, |since| milliseconds(now.since(since))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanoseconds(seconds * 1_000_000_000)
    }

    fn sighting(standing: Standing, unreached_since: Option<Instant>) -> Sighting {
        let profile = Profile { node_id: "n2".into(), address: "b:8080".into(), ..Profile::default() };
        let (profile, vitals) = (Arc::new(profile), Vitals::default());
        Sighting { standing, profile, incarnation: 1, vitals, unreached_since }
    }

    #[test]
    fn suspected_node_is_not_reported_as_down() {
        for (standing, down) in [
            (Standing::Up { since: at(1) }, None),
            (Standing::Suspect { since: at(1) }, None),
            (Standing::Dead { since: at(1) }, Some(at(1))),
            (Standing::Left { since: at(1) }, Some(at(1))),
        ] {
            assert_eq!(standing.down_since(), down);
        }
    }

    #[test]
    fn lasting_partial_partition_is_reported() {
        let up = Standing::Up { since: at(1) };
        let view = |standing| View {
            started_at: Some(at(0)),
            nodes: BTreeMap::from([(NodeUuid([1; 16]), sighting(standing, Some(at(5))))]),
        };
        assert!(view(up).problems(at(9)).is_empty());
        let problems = view(up).problems(at(11));
        assert!(
            problems.len() == 1 && problems[0].contains("n2 at b:8080 is reachable from other nodes"),
            "{problems:?}"
        );
        assert!(view(Standing::Dead { since: at(8) }).problems(at(11)).is_empty());
    }
}
