//! How the state of the meta group gets from core 0, which applies it, to all cores, and what they do with it.

use std::rc::Rc;
use std::sync::Arc;

use krita_raft::Term;
use krita_runtime::Runtime;

use crate::context::messages::CoreMessage;
use crate::core::Core;
use crate::meta::{META_SHARD, MetaState, Setting};

impl<R: Runtime> Core<R> {
    /// The state of the meta group and the term, if this node leads it.
    pub(crate) fn led_meta_state(&self) -> Option<(Term, Arc<MetaState>)> {
        let guard = self.replicas.serving();
        let replica = guard.as_ref()?.replicas.get(META_SHARD.0).filter(|replica| replica.is_leader())?;
        Some((replica.raft.status().term, replica.machine.meta_state()?.clone()))
    }

    /// Core 0 only: sends the state to every core if it has changed.
    pub(crate) fn publish_meta_state(self: &Rc<Self>) {
        let state = {
            let guard = self.replicas.serving();
            let Some(serving) = guard.as_ref() else { return };
            let state = serving.replicas.get(META_SHARD.0).and_then(|replica| replica.machine.meta_state());
            let known = serving.cluster.state.applied_index();
            state.filter(|state| state.applied_index() > known).cloned()
        };
        let Some(state) = state else { return };
        self.mesh.broadcast(|| CoreMessage::Meta(state.clone()));
        self.meta.set(state);
        self.take_meta_state();
    }

    /// Takes up the newest state that core 0 has applied.
    pub(crate) fn take_meta_state(self: &Rc<Self>) {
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
        self.callers.follow(&state);
        self.reads_fall_back.set(state.settings().get(Setting::ReadFallback) != 0);
        self.move_pace.set(state.settings().get(Setting::MoveBytesPerSecondMax), self.mesh.cores());
        let Some(cluster) = serving.cluster.with_state(&state) else { return };
        let (cluster, epoch_before) = (Arc::new(cluster), serving.cluster.epoch());
        serving.cluster = cluster.clone();
        if cluster.epoch() != epoch_before {
            serving.replicas.values_mut().for_each(|replica| replica.set_epoch(cluster.epoch()));
        }
        drop(guard);
        self.peers.follow(&cluster);
        self.gossiping.follow_members(self.node.config(), &cluster);
        self.retime();
        self.heed_removal();
    }
}
