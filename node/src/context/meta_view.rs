//! One core's copy of the cluster metadata and of the gossip view. Core 0 applies shard 0, runs gossip, and sends
//! each change to the other cores.

use std::cell::{Ref, RefCell};
use std::sync::Arc;

use crate::meta::{FEATURE_MIN, MetaState};
use crate::peers::view::View;

/// The newest metadata that this core has received. It may be known before the core serves.
#[derive(Default)]
pub(crate) struct MetaView {
    state: RefCell<Option<Arc<MetaState>>>,
    gossip: RefCell<Arc<View>>,
}

impl MetaView {
    /// Borrows the state, if there is one yet.
    pub(crate) fn state(&self) -> Ref<'_, Option<Arc<MetaState>>> {
        self.state.borrow()
    }

    /// Replaces the state.
    pub(crate) fn set(&self, state: Arc<MetaState>) {
        *self.state.borrow_mut() = Some(state);
    }

    /// The log index of shard 0 that the state reflects; 0 without a state.
    pub(crate) fn applied_index(&self) -> u64 {
        self.state().as_ref().map_or(0, |state| state.applied_index())
    }

    /// The cluster's feature version, as far as this core knows.
    pub(crate) fn feature(&self) -> u32 {
        self.state().as_ref().map_or(FEATURE_MIN, |state| state.feature().0)
    }

    /// Which nodes are up and which are down, according to gossip.
    pub(crate) fn gossip_view(&self) -> Arc<View> {
        self.gossip.borrow().clone()
    }

    pub(crate) fn set_gossip_view(&self, view: Arc<View>) {
        *self.gossip.borrow_mut() = view;
    }
}
