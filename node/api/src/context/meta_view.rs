//! One core's copy of the cluster metadata and of the gossip view. Core 0 applies shard 0, runs gossip, and sends
//! each change to the other cores.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_meta::planner::Observed;
use krita_node_meta::planner::explain::WaitBoard;
use krita_node_meta::{FEATURE_MIN, MetaState, Setting, ShardNumber};
use krita_runtime::Runtime;

use crate::context::old_clients::OldClients;
use crate::topology::view::View;

/// How often a request that waits for a new cluster checks whether it may continue.
const FOUNDING_POLL: Duration = Duration::from_millis(10);

/// The newest metadata that this core has received. It may arrive before the core starts to serve.
#[derive(Default)]
pub struct MetaView {
    state: RefCell<Option<Arc<MetaState>>>,
    gossip: RefCell<Arc<View>>,
    is_founding: Cell<bool>,
    /// The measurements that the planner uses. This field and `splits_waiting` are set only on core 0 of the meta
    /// group's leader.
    observed: RefCell<Rc<Observed>>,
    splits_waiting: RefCell<Vec<ShardNumber>>,
    /// Set only on core 0.
    waits: RefCell<WaitBoard>,
    /// The clients that know only slices. They are disconnected before a state that rejects them becomes visible.
    old_clients: Rc<OldClients>,
}

impl MetaView {
    /// Borrows the cluster metadata. It is `None` until this core first receives it.
    pub fn state(&self) -> Ref<'_, Option<Arc<MetaState>>> {
        self.state.borrow()
    }

    /// Replaces the cluster metadata.
    pub fn set(&self, state: Arc<MetaState>) {
        self.old_clients.follow(&state);
        *self.state.borrow_mut() = Some(state);
    }

    /// The connected clients that know only slices.
    pub fn old_clients(&self) -> &Rc<OldClients> {
        &self.old_clients
    }

    /// The log index of shard 0 that the state reflects, or 0 if there is no state yet.
    pub fn applied_index(&self) -> u64 {
        self.state().as_ref().map_or(0, |state| state.applied_index())
    }

    /// The cluster's feature version, as far as this core knows.
    pub fn feature(&self) -> u32 {
        self.state().as_ref().map_or(FEATURE_MIN, |state| state.feature().0)
    }

    /// Whether this node has just formed its cluster, whose feature version is about to rise. Clients must wait for
    /// that. It takes a few seconds at most.
    #[inline]
    pub fn is_founding(&self) -> bool {
        self.is_founding.get()
    }

    pub fn set_founding(&self, is_founding: bool) {
        self.is_founding.set(is_founding);
    }

    /// Completes once [`Self::is_founding`] is false.
    pub async fn founded(&self, clock: &Runtime) {
        while self.is_founding() {
            clock.sleep(FOUNDING_POLL).await;
        }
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

    /// The shards whose split or resize is blocked because no slice may be divided, as of the planner's last run.
    pub fn splits_waiting(&self) -> Vec<ShardNumber> {
        self.splits_waiting.borrow().clone()
    }

    pub fn set_splits_waiting(&self, shards: Vec<ShardNumber>) {
        *self.splits_waiting.borrow_mut() = shards;
    }
}
