//! The client side of `Join`, with which a node asks a member to admit it, or to return the current membership.
//! Used on core 0; `join_service` is the server side.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_metadata::identity::{ClusterId, ClusterRecord, Joined};
use krita_node_metadata::wire::node_to_wire;
use krita_node_metadata::{MetaState, NodeDescription};
use krita_node_request::LocalNode;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::links::NodeLinks;
use crate::reports::describe;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// A node's admission to a cluster.
pub(super) struct Admitted {
    pub(super) joined: Joined,
    /// The cluster metadata at the time, if the response included it.
    pub(super) state: Option<Arc<MetaState>>,
}

/// Sends one join request at a time, without retries. Errors are messages for the operator.
pub(super) struct JoinClient {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    node: Rc<LocalNode>,
    cluster_name: String,
    description: NodeDescription,
}

impl JoinClient {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            node: handles.node.clone(),
            cluster_name: handles.node.config().cluster_name.clone(),
            description: describe(handles),
        }
    }

    /// Asks the member at `address` to admit this node. Idempotent, because the data directory has a UUID.
    pub(super) async fn join(&self, links: &NodeLinks, address: &str) -> Result<Admitted, String> {
        let admitted =
            parse_admission(&self.request(links, address, self.cluster_id()).await?, &self.cluster_name)?;
        let founder = admitted.joined.record.member_by_number(admitted.joined.number);
        match founder.filter(|founder| founder.node_uuid != self.description.node_uuid) {
            Some(founder) => Err(format!("it assigned a node number that belongs to {}", founder.node_id)),
            None => Ok(admitted),
        }
    }

    /// Fetches the metadata of this node's cluster from the member at `address`, even if this node was removed.
    pub(super) async fn fetch_metadata(
        &self,
        links: &NodeLinks,
        address: &str,
    ) -> Result<Arc<MetaState>, String> {
        self.fetch_metadata_of(links, address, self.cluster_id()).await
    }

    /// Like [`Self::fetch_metadata`], but also works before the core serves.
    pub(super) async fn fetch_metadata_of(
        &self,
        links: &NodeLinks,
        address: &str,
        cluster_id: Option<ClusterId>,
    ) -> Result<Arc<MetaState>, String> {
        let reply = self.request(links, address, cluster_id).await?;
        let own = cluster_id.map(|id| id.to_bytes());
        let received = reply.record.as_ref().map(|record| record.cluster_id.clone());
        if own.is_none() || own != received || reply.state.is_empty() {
            return Err(format!("it returned no metadata for this cluster: {}", reply.reason));
        }
        MetaState::decode(&reply.state).map(Arc::new).map_err(|error| error.to_string())
    }

    /// Asks the node at `address` whether the cluster `id` has removed this data directory and can do without it.
    pub(super) async fn may_erase(&self, links: &NodeLinks, address: &str, id: ClusterId) -> bool {
        self.request(links, address, Some(id)).await.is_ok_and(|reply| reply.may_erase)
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.replicas.cluster().map(|cluster| cluster.record.cluster_id)
    }

    async fn request(
        &self,
        links: &NodeLinks,
        address: &str,
        cluster_id: Option<ClusterId>,
    ) -> Result<v1::JoinReply, String> {
        let request = v1::Join {
            join: Some(v1::MetaJoin {
                cluster_name: self.cluster_name.clone(),
                // Send the cluster ID, so that a member of one cluster never joins another.
                cluster_id: cluster_id.map(|id| id.to_bytes()).unwrap_or_default(),
                node: Some(node_to_wire(&self.description)),
            }),
            wall_clock_ms: self.runtime.wall_clock().0,
            missing_safeguards: self.node.input().safeguards.missing().0,
        };
        let deadline = self.runtime.now() + REQUEST_TIMEOUT;
        links.link(address).request(&request, deadline).await.map_err(|error| error.to_string())
    }
}

/// Validates a response. Returns the admission, or the reason why there is none.
fn parse_admission(reply: &v1::JoinReply, cluster_name: &str) -> Result<Admitted, String> {
    if reply.node_number == 0 {
        return Err(reply.reason.clone());
    }
    let record = reply.record.as_ref().ok_or("its response has no cluster record")?;
    let record = ClusterRecord::try_from(record).map_err(|invalid| invalid.to_string())?;
    if record.cluster_name != cluster_name {
        return Err(format!("it belongs to cluster \"{}\"", record.cluster_name));
    }
    let state = match reply.state.is_empty() {
        true => None,
        false => Some(Arc::new(MetaState::decode(&reply.state).map_err(|error| error.to_string())?)),
    };
    Ok(Admitted { joined: Joined { number: reply.node_number, record }, state })
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::formed;

    use super::*;

    #[test]
    fn an_invalid_response_is_not_an_admission() {
        let members = (1..=2).map(|number| v1::Member {
            node_number: number,
            node_id: format!("n{number}"),
            node_uuid: vec![number as u8; 16].into(),
            address: format!("h{number}:8080"),
        });
        let record = v1::ClusterRecord {
            cluster_name: "c".into(),
            cluster_id: vec![7; 16].into(),
            members: members.collect(),
            shard_count: 8,
            replication_factor: 2,
            auto_shards: 0,
            founder_cores: Vec::new(),
            start: None,
            hash_tags: false,
        };
        let state = formed(3, 8, 3).encode();
        let good = v1::JoinReply { node_number: 3, record: Some(record), state, ..Default::default() };
        let admitted = parse_admission(&good, "c").expect("valid");
        assert_eq!(admitted.joined.number, 3);
        assert!(admitted.state.is_some());
        for (bad, why) in [
            (v1::JoinReply { node_number: 0, reason: "no".into(), ..good.clone() }, "refused"),
            (v1::JoinReply { record: None, ..good.clone() }, "no record"),
            (v1::JoinReply { state: vec![1, 2, 3].into(), ..good.clone() }, "no state"),
        ] {
            assert!(parse_admission(&bad, "c").is_err(), "{why}");
        }
        assert!(parse_admission(&good, "d").is_err(), "another cluster");
    }
}
