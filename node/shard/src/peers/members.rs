//! The members of the cluster as one core's links see them: where each is, and whether gossip doubts that it is up.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use krita_net::gossip::Health;
use krita_node_metadata::NodeNumber;
use krita_node_metadata::identity::Member;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::view::{Standing, View};
use krita_proto::ordering::CollectTree as _;

use crate::peers::health::Zone;

/// Combines the member list of shard 0 with the view of gossip.
#[derive(Default)]
pub(super) struct Members {
    /// None until the cluster is formed.
    cluster: Option<Arc<Cluster>>,
    /// The numbers of the other members, in ascending order.
    others: Rc<[u32]>,
    view: Arc<View>,
    /// The new addresses of members that have moved, by node number. They come from gossip, because shard 0 may be
    /// unreachable if its own replicas have moved.
    moved_to: BTreeMap<u32, String>,
    /// The members that gossip suspects or has declared down.
    doubted: BTreeSet<u32>,
    /// The members that gossip reports as impaired or failing.
    unhealthy: BTreeSet<u32>,
}

impl Members {
    pub(super) fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// The numbers of the other members, in ascending order.
    pub(super) fn others(&self) -> Rc<[u32]> {
        self.others.clone()
    }

    pub(super) fn set_cluster(&mut self, cluster: &Arc<Cluster>) {
        self.cluster = Some(cluster.clone());
        self.others = cluster.others().map(|member| member.number).collect();
        self.update();
    }

    /// Applies a new view. Returns whether a member's address has changed.
    pub(super) fn set_view(&mut self, view: &Arc<View>) -> bool {
        self.view = view.clone();
        self.update()
    }

    /// The member with this number, and with its current address.
    pub(super) fn get(&self, node_number: u32) -> Option<Member> {
        let member = self.cluster.as_ref()?.member(node_number)?;
        Some(match self.moved_to.get(&node_number) {
            Some(address) => Member { address: address.clone(), ..member },
            None => member,
        })
    }

    /// Whether gossip suspects the member, or has declared it down.
    pub(super) fn is_doubted(&self, node_number: u32) -> bool {
        self.doubted.contains(&node_number)
    }

    /// Whether gossip has declared the member down.
    pub(super) fn is_down(&self, node_number: u32) -> bool {
        let standing = self.get(node_number).and_then(|member| self.view.standing(member.node_uuid));
        standing.is_some_and(|standing| standing.down_since().is_some())
    }

    /// Whether gossip reports the member as impaired or failing.
    pub(super) fn is_unhealthy(&self, node_number: u32) -> bool {
        self.unhealthy.contains(&node_number)
    }

    /// Compares the member's zone with this node's.
    pub(super) fn zone_of(&self, node_number: u32, own: &str) -> Zone {
        let member = self.cluster.as_ref().and_then(|cluster| cluster.state.member(NodeNumber(node_number)));
        match member.is_some_and(|member| member.node.zone == own) {
            true if own.is_empty() => Zone::Unknown,
            true => Zone::Same,
            false => Zone::Other,
        }
    }

    /// Returns whether a member's address has changed.
    fn update(&mut self) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let unhealthy = self.view.nodes().filter(|(_, sighting)| sighting.vitals.health != Health::Healthy);
        self.unhealthy = unhealthy.map(|(_, sighting)| sighting.profile.node_number).collect_tree();
        let (mut moved_to, mut doubted) = (BTreeMap::new(), BTreeSet::new());
        for member in cluster.others() {
            match self.view.standing(member.node_uuid) {
                Some(Standing::Suspect { .. } | Standing::Dead { .. } | Standing::Left { .. }) => {
                    doubted.insert(member.number);
                }
                Some(Standing::Up { .. }) | None => {}
            }
            let address = self.view.live_address(member.node_uuid);
            if let Some(address) = address.filter(|address| *address != member.address.as_str()) {
                if self.moved_to.get(&member.number).map(String::as_str) != Some(address) {
                    tracing::info!(node = member.number, address, "a member has moved to a new address");
                }
                moved_to.insert(member.number, address.to_owned());
            }
        }
        let has_changed = moved_to != self.moved_to;
        (self.moved_to, self.doubted) = (moved_to, doubted);
        has_changed
    }
}
