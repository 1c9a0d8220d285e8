//! The facts that stay fixed while a node runs: its identity, its startup parameters and its start time. Each core has
//! a copy.

use std::sync::Arc;

use bytes::Bytes;
use krita_node_config::Config;
use krita_node_config::input::NodeInput;
use krita_node_metadata::identity::Identity;
use krita_proto::v1;
use krita_runtime::{CoreId, Instant, Runtime, WallTime};

/// The node that a core belongs to.
pub struct LocalNode {
    input: Arc<NodeInput>,
    identity: Identity,
    core: CoreId,
    started_at: Instant,
    started_wall: WallTime,
}

impl LocalNode {
    /// A node that starts now.
    pub fn new(runtime: &Runtime, input: Arc<NodeInput>, identity: Identity) -> Self {
        let (started_at, started_wall) = (runtime.now(), runtime.wall_clock());
        Self { input, identity, core: runtime.core(), started_at, started_wall }
    }

    /// The parameters that the node was started with.
    pub fn input(&self) -> &Arc<NodeInput> {
        &self.input
    }

    /// The configuration at startup. Read reloadable settings from [`super::RunningConfig`].
    pub fn config(&self) -> &Config {
        &self.input.config
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Whether this is core 0, which bootstraps the cluster and represents the node.
    pub fn is_first_core(&self) -> bool {
        self.core == CoreId(0)
    }

    /// When this core started.
    pub fn started_at(&self) -> Instant {
        self.started_at
    }

    /// The wall clock at [`Self::started_at`].
    pub fn started_wall(&self) -> WallTime {
        self.started_wall
    }

    /// The identity as it is sent to peers, without a cluster ID and a node number.
    pub fn bare_identity(&self) -> v1::NodeIdentity {
        v1::NodeIdentity {
            node_id: self.identity.node_id.clone(),
            node_uuid: self.identity.node_uuid.to_bytes(),
            cluster_id: Bytes::new(),
            node_number: 0,
            advertised_address: self.input.config.advertised_address.clone(),
            boot_id: self.input.boot_id,
        }
    }
}
