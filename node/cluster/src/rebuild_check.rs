//! Decides whether a starting core may discard the unreadable part of a log, by asking the other nodes. The core does
//! not serve yet, so it finds them by address.
//!
//! # Why discarding is then safe
//!
//! For each shard of the log, another node must lead, and a majority of the voters must be in its term and not suspect.
//! No later term had a leader then, so that leader has every committed entry. The suspects stay a minority, so it can
//! heal this replica.
//!
//! A core reports no replica until its logs are open, and a replica that has lost entries is suspect from the start. So
//! nodes that decide at the same time never count each other, and at most a minority discards anything.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_metadata::{META_SHARD, MetaState, Replica, Role};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::{LocalNode, MetaView};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Runtime, join_all};

use crate::joining::JoinClient;
use crate::links::NodeLinks;
use crate::member_cache;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

pub struct RebuildCheck {
    runtime: Runtime,
    node: Rc<LocalNode>,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    join_client: JoinClient,
}

impl RebuildCheck {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            replicas: handles.replicas.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            join_client: JoinClient::new(handles),
        }
    }

    /// Whether the other nodes can rebuild every replica of a log. If not, the core's status reports that.
    pub async fn can_rebuild(&self, cluster: &Cluster, log: u16) -> bool {
        let links = NodeLinks::new(&self.peers, &self.node);
        let state = self.newest_metadata(cluster, &links).await;
        let addresses = self.addresses(cluster, &state);
        let replies =
            join_all(addresses.iter().map(|address| self.replicas_at(cluster, &links, address))).await;
        links.stop();
        let reports: Vec<v1::ShardStatus> = replies.into_iter().flatten().flatten().collect();
        let Some(shard) = cluster.shards_of(log).find(|shard| !is_dispensable(&state, *shard, &reports))
        else {
            return true;
        };
        let problem = format!(
            "a part of log {log} is unreadable, and shard {shard} has no healthy majority on other nodes; this node \
             keeps the log and retries; repair its disk, or start the other nodes"
        );
        let status = self.replicas.status().state.clone();
        self.replicas.set_status(status, vec![problem]);
        false
    }

    /// The local metadata may know only the founders, because shard 0 is in a log too.
    async fn newest_metadata(&self, cluster: &Cluster, links: &NodeLinks) -> Arc<MetaState> {
        let newer = |one: Arc<MetaState>, other: Arc<MetaState>| {
            if other.applied_index() > one.applied_index() { other } else { one }
        };
        let cached = member_cache::load(&self.runtime, &self.node.config().data_directory).await;
        let local = cached.into_iter().fold(cluster.state.clone(), newer);
        let addresses = self.addresses(cluster, &local);
        let id = Some(cluster.record.cluster_id);
        let fetches = addresses.iter().map(|address| self.join_client.fetch_metadata_of(links, address, id));
        join_all(fetches).await.into_iter().flatten().fold(local, newer)
    }

    /// Every address at which another member may be.
    fn addresses(&self, cluster: &Cluster, state: &Arc<MetaState>) -> BTreeSet<String> {
        let config = self.node.config();
        let updated = cluster.with_state(state);
        let mut addresses: BTreeSet<String> = config.join.iter().chain(&config.peers).cloned().collect_tree();
        addresses.extend(updated.as_ref().unwrap_or(cluster).others().map(|member| member.address));
        addresses.extend(self.meta.gossip_view().live_addresses());
        addresses.remove(&config.advertised_address);
        addresses
    }

    async fn replicas_at(
        &self,
        cluster: &Cluster,
        links: &NodeLinks,
        address: &str,
    ) -> Option<Vec<v1::ShardStatus>> {
        let request = v1::NodeStatus { shards: true, ..Default::default() };
        let link = links.link(address);
        let reply = link.request(&request, self.runtime.now() + STATUS_TIMEOUT).await.ok()?;
        let is_own_cluster = reply.node.as_ref()?.cluster_id == cluster.record.cluster_id.to_bytes();
        is_own_cluster.then_some(reply.shards)
    }
}

/// Whether a shard needs nothing from this node's log.
fn is_dispensable(state: &MetaState, number: ShardNumber, reports: &[v1::ShardStatus]) -> bool {
    let map = state.map();
    let Some(shard) = map.shard(number) else { return map.is_removed(number) };
    if has_healthy_majority(&shard.replicas, reports) {
        return true;
    }
    // A split's target takes over no keys while it is still gaining voters. Only a current map proves that.
    let is_current = reports.iter().any(|it| {
        it.shard == META_SHARD.0 && it.role == "leader" && it.commit_index <= state.applied_index()
    });
    let mut owners = map.shards().filter(|(_, it)| it.arc_start.is_some());
    is_current && number != META_SHARD && owners.all(|(_, it)| it.voters().count() > shard.voters().count())
}

/// Whether a member leads, and a majority of each half of the configuration is in its term and not suspect.
fn has_healthy_majority(members: &[Replica], reports: &[v1::ShardStatus]) -> bool {
    let report_of = |member: &Replica| reports.iter().find(|it| it.replica_id == member.id.0 && !it.suspect);
    members.iter().filter_map(report_of).filter(|it| it.role == "leader").any(|leader| {
        [Role::Incoming, Role::Outgoing].into_iter().all(|half| {
            let voters = members.iter().filter(|it| it.role == Role::Voter || it.role == half);
            let healthy = voters.clone().filter_map(report_of).filter(|it| it.term == leader.term);
            2 * healthy.count() > voters.count()
        })
    })
}

#[cfg(test)]
mod tests {
    use krita_raft::ReplicaId;

    use super::*;

    #[test]
    fn rebuild_needs_a_leader_and_a_healthy_majority_in_its_term() {
        let mut members = [1, 2, 3].map(|id| Replica { id: ReplicaId(id), role: Role::Voter });
        let follower = |replica_id| v1::ShardStatus { replica_id, term: 4, ..Default::default() };
        let leader = || v1::ShardStatus { role: "leader".to_owned(), ..follower(2) };
        assert!(has_healthy_majority(&members, &[leader(), follower(3)]));
        for reports in [
            [follower(2), follower(3)],
            [leader(), leader()],
            [leader(), follower(9)],
            [leader(), v1::ShardStatus { suspect: true, ..follower(3) }],
            [leader(), v1::ShardStatus { term: 5, ..follower(3) }],
        ] {
            assert!(!has_healthy_majority(&members, &reports), "{reports:?}");
        }
        members[2].role = Role::Incoming;
        assert!(!has_healthy_majority(&members, &[leader(), follower(3)]), "the old half has no majority");
    }
}
