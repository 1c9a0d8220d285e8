//! The read-only handlers for the cluster's members, shards and node status.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use krita_node_metadata::TagPhase;
use krita_node_service::gateway::Gateway;
use krita_node_service::idempotency;
use krita_node_service::monitoring::{MEMBER_TIMEOUT, member_status, own_status};
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use krita_proto::{condition, v1};
use krita_runtime::{join_all, timeout};

use super::bodies::cluster::{Cluster, Gossip, Member, MemberDetails, MemberStatus, Nodes, Shards};
use super::{RestResult, response};
use crate::lineage::lineage;

/// The status that a member has reported, or why it did not respond.
pub(crate) struct MemberReport {
    pub node_number: u32,
    pub node_id: String,
    pub address: String,
    pub status: Result<v1::NodeStatusReply, String>,
    /// What this node has learned about the member through gossip.
    pub(crate) sighting: Option<v1::NodeSighting>,
}

impl MemberReport {
    /// Whether the member has reported that it is serving.
    pub(crate) fn is_serving(&self) -> bool {
        self.status.as_ref().is_ok_and(|status| status.state == condition::SERVING)
    }

    /// The name of the member's state.
    pub(crate) fn state(&self) -> &str {
        self.status.as_ref().map_or("unreachable", |status| &status.state)
    }

    /// The problems that the member reports, or why it is unreachable.
    pub(crate) fn problems(&self) -> &[String] {
        self.status.as_ref().map_or_else(std::slice::from_ref, |status| &status.problems)
    }

    /// All fields of the member, for callers with the monitor permission.
    pub(crate) fn detailed(&self) -> Member<'_> {
        Member {
            node_id: &self.node_id,
            reachable: self.status.is_ok(),
            state: self.state(),
            healthy: None,
            details: Some(MemberDetails {
                node_number: self.node_number,
                address: &self.address,
                problems: self.problems(),
                status: self.status.as_ref().ok().map(MemberStatus::from_wire),
            }),
            gossip: self.sighting.as_ref().map(Gossip::detailed),
        }
    }
}

/// `GET /v1/cluster`.
pub(crate) async fn cluster(gateway: &Rc<Gateway>) -> RestResult {
    let status = gateway.cluster_status().await?;
    let hash_tags = idempotency::tag_phase(gateway.meta()) == TagPhase::On;
    let lineage = lineage(gateway.meta());
    Ok(response::ok(&Cluster::from_wire(&status, &lineage, hash_tags)))
}

/// `GET /v1/shards`.
pub(crate) async fn shards(gateway: &Rc<Gateway>) -> RestResult {
    let mut status = gateway.cluster_status().await?;
    fill_in_leaders(gateway, &mut status).await;
    Ok(response::ok(&Shards::from_wire(&status)))
}

/// Fills in the leaders of the shards that have no replica on this node. It queries the members that do have a replica,
/// and waits at most [`MEMBER_TIMEOUT`].
async fn fill_in_leaders(gateway: &Rc<Gateway>, status: &mut v1::ClusterStatusReply) {
    let unknown = status.places().filter(|place| place.leader_node == 0);
    let holders: BTreeSet<u32> = unknown.flat_map(|place| place.nodes.iter().copied()).collect_tree();
    let others: Vec<u32> = match gateway.management().cluster() {
        None => return,
        Some(cluster) => cluster.others().map(|member| member.number).collect(),
    };
    let requests = others.into_iter().filter(|node| holders.contains(node)).map(|node| async move {
        let reply = gateway.management().member_cluster_status(node, MEMBER_TIMEOUT);
        let reply = timeout(gateway.runtime(), MEMBER_TIMEOUT, reply).await.ok()?.ok()?;
        Some((node, reply))
    });
    let replies = join_all(requests).await;
    let mut reported: BTreeMap<u32, &v1::ShardPlace> = BTreeMap::new();
    for (node, place) in
        replies.iter().flatten().flat_map(|(node, reply)| reply.places().map(move |it| (*node, it)))
    {
        // A leader's report about itself overrides those of other replicas.
        if place.leader_node == node || (place.leader_node != 0 && !reported.contains_key(&place.shard)) {
            reported.insert(place.shard, place);
        }
    }
    for place in status.places_mut().filter(|place| place.leader_node == 0) {
        if let Some(reported) = reported.get(&place.shard) {
            place.leader_node = reported.leader_node;
            place.leader_core_plus_one = reported.leader_core_plus_one;
        }
    }
}

/// `GET /v1/nodes`.
pub(crate) async fn nodes(gateway: &Rc<Gateway>) -> RestResult {
    let members = member_reports(gateway).await;
    let nodes = members.iter().map(MemberReport::detailed).collect();
    Ok(response::ok(&Nodes { nodes }))
}

/// Requests the status of all members concurrently, and waits at most [`MEMBER_TIMEOUT`]. A node that has not joined a
/// cluster yet returns only its own status.
pub(crate) async fn member_reports(gateway: &Rc<Gateway>) -> Vec<MemberReport> {
    let others: Vec<(u32, String, String)> = match gateway.management().cluster() {
        None => Vec::new(),
        Some(cluster) => cluster
            .others()
            .map(|member| (member.number, member.node_id.clone(), member.address.clone()))
            .collect(),
    };
    let requests = others.into_iter().map(|(node_number, node_id, address)| async move {
        let status = member_status(gateway, node_number, v1::NodeStatus::default(), MEMBER_TIMEOUT).await;
        MemberReport { node_number, node_id, address, status, sighting: None }
    });
    let (own, mut members) = futures_util::future::join(own_report(gateway), join_all(requests)).await;
    members.push(own);
    let sightings = gateway.management().sightings();
    for sighting in sightings.into_iter().filter(|sighting| sighting.node_number != 0) {
        if let Some(member) = members.iter_mut().find(|member| member.node_number == sighting.node_number) {
            member.sighting = Some(sighting);
        }
    }
    members.sort_cold_by_key(|member| member.node_number);
    members
}

/// This node's own state.
pub(crate) async fn own_report(gateway: &Rc<Gateway>) -> MemberReport {
    let status = own_status(gateway, v1::NodeStatus::default(), MEMBER_TIMEOUT).await;
    let identity = status.as_ref().ok().and_then(|status| status.node.clone());
    let identity = identity.unwrap_or_else(|| gateway.node().bare_identity());
    MemberReport {
        node_number: identity.node_number,
        node_id: identity.node_id,
        address: identity.advertised_address,
        status,
        sighting: None,
    }
}
