//! One core's copy of the cluster metadata and of the gossip view. Core 0 applies shard 0, runs gossip, and sends
//! each change to the other cores.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;

use krita_node_failure::Failure;
use krita_node_metadata::planner::Observed;
use krita_node_metadata::planner::explain::WaitBoard;
use krita_node_metadata::{FEATURE_MIN, MetaState, Setting};
use krita_proto::feature::FEATURE_PREVIOUS;

use crate::topology::view::View;

/// The newest metadata that this core has received. It may arrive before the core starts to serve.
#[derive(Default)]
pub struct MetaView {
    state: RefCell<Option<Arc<MetaState>>>,
    gossip: RefCell<Arc<View>>,
    is_held: Cell<bool>,
    /// A feature version that the cluster has reached, although `state` may be older while shard 0 is replayed.
    feature_floor: Cell<u32>,
    /// The measurements that the planner uses. Set only on core 0 of the meta group's leader.
    observed: RefCell<Rc<Observed>>,
    /// Set only on core 0.
    waits: RefCell<WaitBoard>,
}

impl MetaView {
    /// Borrows the cluster metadata. It is `None` until this core first receives it.
    pub fn state(&self) -> Ref<'_, Option<Arc<MetaState>>> {
        self.state.borrow()
    }

    /// Replaces the cluster metadata.
    pub fn set(&self, state: Arc<MetaState>) {
        *self.state.borrow_mut() = Some(state);
    }

    /// The log index of shard 0 that the state reflects, or 0 if there is no state yet.
    pub fn applied_index(&self) -> u64 {
        self.state().as_ref().map_or(0, |state| state.applied_index())
    }

    /// The cluster's feature version, as far as this core knows.
    pub fn feature(&self) -> u32 {
        self.state().as_ref().map_or(FEATURE_MIN, |state| state.feature().0).max(self.feature_floor.get())
    }

    /// Whether this core must do no data work, because its cluster may be below [`FEATURE_PREVIOUS`].
    #[inline]
    pub fn is_held(&self) -> bool {
        self.is_held.get()
    }

    pub fn hold(&self) {
        self.is_held.set(true);
    }

    /// Records that the cluster has reached this feature version, which ends the hold.
    pub fn release(&self, feature: u32) {
        assert!(feature >= FEATURE_PREVIOUS, "only that version ends the hold");
        self.feature_floor.set(feature);
        self.is_held.set(false);
    }

    /// Fails with a retryable error while the core is held.
    #[inline]
    pub fn check_released(&self) -> Result<(), Failure> {
        match self.is_held() {
            true => Err(Failure::not_ready(format!("this node is not ready: {}", self.hold_reason()))),
            false => Ok(()),
        }
    }

    /// What a held core waits for.
    #[cold]
    pub fn hold_reason(&self) -> String {
        let state = self.state();
        let older = state.iter().flat_map(|state| {
            let older = state.supported_features().filter(|(_, feature)| *feature < FEATURE_PREVIOUS);
            older.filter_map(|(number, _)| Some(state.member(number)?.node.node_id.as_str()))
        });
        let advice = match older.collect::<Vec<_>>().join(", ").as_str() {
            "" => "shard 0 needs a leader to raise it".to_owned(),
            older => format!("start this release on {older}, or retire a node that will not return"),
        };
        format!("waiting for feature version {FEATURE_PREVIOUS}: {advice}")
    }

    /// Returns the value of a setting, or its default if this core has no metadata yet.
    pub fn setting(&self, setting: Setting) -> u64 {
        let (_, default, _) = setting.bounds();
        self.state().as_ref().map_or(default, |state| state.settings().get(setting))
    }

    /// Which nodes are up and which are down, according to gossip.
    pub fn gossip_view(&self) -> Arc<View> {
        self.gossip.borrow().clone()
    }

    pub fn set_gossip_view(&self, view: Arc<View>) {
        *self.gossip.borrow_mut() = view;
    }

    /// The measurements for the planner.
    pub fn observed(&self) -> Rc<Observed> {
        self.observed.borrow().clone()
    }

    pub fn update_observed(&self, update: impl FnOnce(&mut Observed)) {
        update(Rc::make_mut(&mut self.observed.borrow_mut()));
    }

    /// What the cluster waits for, as far as this core knows.
    pub fn waits(&self) -> RefMut<'_, WaitBoard> {
        self.waits.borrow_mut()
    }
}
