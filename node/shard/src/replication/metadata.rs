//! Distributes the cluster's metadata. Core 0 applies shard 0 and publishes each new state; every core then updates
//! its shard map, its settings and the components that depend on them.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use krita_node_metadata::{META_SHARD, MetaState, Setting};
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::{CoreMesh, Lifecycle, LocalNode, MetaView};
use krita_raft::Term;

use crate::handles::{Handles, ReplicaSet};
use crate::peers::Peers;
use crate::replication::node_removal::NodeRemoval;
use crate::replication::snapshot_sender::SnapshotSender;
use crate::replication::timing::RaftTiming;

/// The components outside replication that depend on the metadata.
pub trait MetadataObserver {
    /// Called with each state, while the replica set is borrowed.
    fn on_state(&self, state: &Arc<MetaState>);

    /// Called when the core has switched to a newer view of the cluster.
    fn on_cluster(&self, cluster: &Cluster);
}

/// Publishes the metadata on core 0, and reloads it on every core.
pub struct MetadataPublisher {
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    timing: Rc<RaftTiming>,
    snapshot_sender: Rc<SnapshotSender>,
    node_removal: Rc<NodeRemoval>,
    /// The setting `read_fallback`, cached because every read checks it.
    reads_fall_back: Cell<bool>,
}

impl MetadataPublisher {
    pub(super) fn new(
        handles: &Handles<'_>,
        timing: Rc<RaftTiming>,
        snapshot_sender: Rc<SnapshotSender>,
        node_removal: Rc<NodeRemoval>,
    ) -> Self {
        Self {
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            mesh: handles.mesh.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            timing,
            snapshot_sender,
            node_removal,
            reads_fall_back: Cell::new(false),
        }
    }

    /// Whether a linearizable read falls back to a stale one when no leader confirms it.
    pub fn reads_fall_back(&self) -> bool {
        self.reads_fall_back.get()
    }

    /// The term and the applied state of shard 0, if this core leads it.
    pub fn leader_state(&self) -> Option<(Term, Arc<MetaState>)> {
        let guard = self.replicas.serving();
        let replica = guard
            .as_ref()?
            .replicas
            .get(META_SHARD)
            .filter(|replica| replica.is_leader() && !replica.lifecycle().lacks_state())?;
        Some((replica.raft().term(), replica.machine().meta_state()?.clone()))
    }

    /// Sends the state of shard 0 to every core, if this core has the replica and the state has advanced since it was
    /// last sent.
    pub fn publish(&self, observer: &impl MetadataObserver) {
        let state = {
            let guard = self.replicas.serving();
            let Some(serving) = guard.as_ref() else { return };
            let state = serving.replicas.get(META_SHARD).and_then(|replica| replica.machine().meta_state());
            let known = serving.cluster.state.applied_index();
            state.filter(|state| state.applied_index() > known).cloned()
        };
        let Some(state) = state else { return };
        self.mesh.broadcast(|| CoreMessage::Meta(state.clone()));
        self.meta.set(state);
        self.reload(observer);
    }

    /// Puts the newest published state into effect on this core, if it serves.
    pub fn reload(&self, observer: &impl MetadataObserver) {
        let mut guard = self.replicas.serving_mut();
        let (Some(serving), Some(state)) = (guard.as_mut(), self.meta.state().clone()) else { return };
        let (feature, known) = (state.feature().0, self.node.config().feature_version_max);
        if feature > known {
            drop(guard);
            return self.lifecycle.fail(format!(
                "the cluster is at feature version {feature}, but this node supports at most {known}: run a newer \
                 version, or raise feature_version_max"
            ));
        }
        self.node.input().safeguards.learn(state.settings().requirement());
        observer.on_state(&state);
        self.reads_fall_back.set(state.settings().get(Setting::ReadFallback) != 0);
        self.snapshot_sender
            .set_rate(state.settings().get(Setting::MoveBytesPerSecondMax), self.mesh.cores());
        let Some(cluster) = serving.cluster.with_state(&state) else { return };
        let (cluster, epoch_before) = (Arc::new(cluster), serving.cluster.epoch());
        serving.cluster = cluster.clone();
        if cluster.epoch() != epoch_before {
            serving.replicas.values_mut().for_each(|replica| replica.group_mut().set_epoch(cluster.epoch()));
        }
        drop(guard);
        self.peers.follow(&cluster);
        observer.on_cluster(&cluster);
        self.timing.apply();
        self.node_removal.check();
    }
}
