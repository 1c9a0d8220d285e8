//! Makes the Raft groups of one core follow the shard map: it creates the first replica of a shard that a split has
//! added, and deletes the replicas of removed shards. Every core runs it.
//!
//! A first replica is its group's only voter, so creating it twice would create two groups. Two rules prevent that:
//!
//! 1. The node durably records a replica in `replica_registry` before it starts the replica, and never creates a
//!    recorded id again.
//! 2. The data directory may have been replaced by an older copy. The node therefore also needs a map that the leader
//!    of shard 0 has confirmed since this process started, and that map must show that the group has never changed.

use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::{MetaState, NodeNumber, replica_id, shard_of};
use krita_node_request::Lifecycle;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::replication::membership::ReplicaMembership;
use krita_proto::v1;
use krita_raft::ReplicaId;
use krita_runtime::Runtime;

use crate::host::ShardRequests;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const READ_TIMEOUT_MS: u32 = 2_000;

pub struct ShardGroups<H> {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    membership: Rc<ReplicaMembership>,
    host: H,
    /// The applied index of shard 0 at some time after this process started. It is read when it is first needed.
    confirmed_index: Option<u64>,
}

impl<H: ShardRequests> ShardGroups<H> {
    pub fn new(handles: &Handles<'_>, membership: Rc<ReplicaMembership>, host: H) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            membership,
            host,
            confirmed_index: None,
        }
    }

    /// Runs until the node stops.
    pub async fn run(mut self) {
        loop {
            self.runtime.sleep(CHECK_INTERVAL).await;
            if self.lifecycle.is_stopping() || self.lifecycle.is_ending() {
                return;
            }
            if let Some(serving) = self.replicas.serving_mut().as_mut() {
                self.membership.drop_removed_shards(serving);
            }
            if self.confirmed_index.is_none() && !self.first_replicas().is_empty() {
                self.confirmed_index = self.read_applied_index().await;
            }
            self.create_first_replicas();
        }
    }

    fn create_first_replicas(&self) {
        let guard = self.replicas.serving();
        let Some((serving, confirmed_index)) = guard.as_ref().zip(self.confirmed_index) else { return };
        if serving.cluster.state.applied_index() >= confirmed_index {
            for id in self.first_replicas() {
                self.membership.create_first(serving, id);
            }
        }
    }

    /// The first replicas that this core should have.
    fn first_replicas(&self) -> Vec<ReplicaId> {
        let Some(cluster) = self.replicas.cluster() else { return Vec::new() };
        let is_here = |id: &ReplicaId| cluster.core_of(shard_of(*id)) == Some(self.runtime.core());
        unchanged_groups(&cluster.state, NodeNumber(cluster.node_number)).filter(is_here).collect()
    }

    async fn read_applied_index(&self) -> Option<u64> {
        let read =
            v1::ClusterRead { without_shards: true, timeout_ms: READ_TIMEOUT_MS, ..Default::default() };
        Some(self.host.send_request(&read).await.ok()?.state?.applied_index)
    }
}

/// Returns the first replicas that `node` must have: one for each split target that starts on it and whose group has
/// never changed.
fn unchanged_groups(state: &MetaState, node: NodeNumber) -> impl Iterator<Item = ReplicaId> + '_ {
    state.transfers().filter_map(move |(_, transfer)| {
        let target = state.map().shard(transfer.target)?;
        // A shard that has a hash range is not new: it has already served, although it may now be the target of another
        // transfer.
        let is_new = target.configuration_index == 0 && target.arc_start.is_none();
        (is_new && target.first_node == Some(node)).then(|| replica_id(transfer.target, node, 0))
    })
}
