//! Passes new cluster metadata to those components of a core that `replication` cannot call directly.

use std::sync::Arc;

use krita_node_metadata::MetaState;
use krita_node_request::topology::cluster::Cluster;
use krita_node_shard::replication::metadata::MetadataObserver;

use crate::event_loop::Core;

impl MetadataObserver for Core {
    fn on_state(&self, state: &Arc<MetaState>) {
        self.authorizer.follow(state);
        self.history.upkeep.on_new_metadata();
    }

    fn on_cluster(&self, cluster: &Cluster) {
        self.cluster.gossip.follow_members(cluster);
    }
}
