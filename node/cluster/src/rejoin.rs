//! With `auto_join`, replaces the data directory of a node that the cluster removed before this process started. Runs
//! on core 0.
//!
//! An orchestrator keeps the volume of a node that was scaled down, and reuses it at the next scale-up. Its identity
//! can never be a member again, so the program erases the directory and starts again as a new node. Two rules limit
//! this:
//!
//! - A member of the directory's own cluster must confirm the removal, and that every shard has a live majority. Until
//!   then the directory may hold the last copy of acknowledged writes.
//! - A node that is removed while it runs is being scaled down, and stays out.

use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::META_SHARD;
use krita_node_metadata::identity::{self, ClusterId, Origin};
use krita_node_request::{Lifecycle, LocalNode};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::replica::Replica;
use krita_runtime::Runtime;

use crate::joining::JoinClient;
use crate::links::NodeLinks;

/// The pause between two checks of the node's state, and between two rounds of requests.
const INTERVAL: Duration = Duration::from_millis(500);

pub struct Rejoiner {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    join_client: JoinClient,
}

impl Rejoiner {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            join_client: JoinClient::new(handles),
        }
    }

    /// Runs until the node has turned out to be a member, or stops.
    pub async fn run(self) {
        if !self.was_removed_before_start().await {
            return;
        }
        let Some(cluster_id) = self.cluster_id().await else { return };
        tracing::warn!(
            "this data directory will be erased once its cluster confirms the removal, and that every shard has a \
             majority"
        );
        let links = NodeLinks::new(&self.peers, &self.node);
        while !self.lifecycle.is_stopping() {
            if self.is_released(&links, cluster_id).await {
                tracing::warn!("erasing the data directory of a removed member, to join as a new member");
                self.node.input().stop.stop_and_rejoin();
            }
            self.runtime.sleep(INTERVAL).await;
        }
        links.stop();
    }

    /// Waits until the node learns of its removal, or of a leader of shard 0, which talks only to members.
    async fn was_removed_before_start(&self) -> bool {
        let has_had_leader =
            |replica: &Replica| replica.group().leader().is_some() || replica.group().led_until().is_some();
        while !self.lifecycle.is_stopping() && self.replicas.inspect(META_SHARD, has_had_leader) != Some(true)
        {
            if self.replicas.status().is_removed {
                return true;
            }
            self.runtime.sleep(INTERVAL).await;
        }
        false
    }

    /// The cluster that the data directory belongs to.
    async fn cluster_id(&self) -> Option<ClusterId> {
        match identity::load_cluster(&self.runtime, &self.node.config().data_directory).await {
            Ok(origin) => origin.map(|origin| match origin {
                Origin::Founder(state) => state.record.cluster_id,
                Origin::Joined(joined) => joined.record.cluster_id,
            }),
            Err(error) => {
                tracing::error!(%error, "cannot determine the cluster of this data directory; erase it to join again");
                None
            }
        }
    }

    /// Whether a member allows this node to erase its data directory.
    async fn is_released(&self, links: &NodeLinks, cluster_id: ClusterId) -> bool {
        for address in self.node.config().other_nodes() {
            if self.join_client.may_erase(links, address, cluster_id).await {
                return true;
            }
        }
        false
    }
}
