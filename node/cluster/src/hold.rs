//! Holds a node back from all data work until its cluster has reached [`FEATURE_PREVIOUS`]. Runs on every core.
//!
//! This release writes only what that feature version allows, which an older member would misread. A held core
//! therefore runs only shard 0. Its data replicas are inert: they neither vote, append, apply nor checkpoint, so an
//! older release can still open them. The core rejects every request except those that report on the cluster or can
//! end the hold. The leader of shard 0 raises the version once every member supports it, which proves that no older
//! node remains.
//!
//! A restarted node replays shard 0 from an earlier version, and must not wait for that. A log takes disk format 8
//! only after the cluster has reached version 23, so that format is durable proof. A node that crashes before any log
//! has it is held again, until it has applied or fetched the metadata.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::change::MetaChange;
use krita_node_metadata::{META_SHARD, MemberState};
use krita_node_request::validated::{ShardOperation, ShardRequest};
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_proto::feature::FEATURE_PREVIOUS;
use krita_runtime::Runtime;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The hold of one core.
pub struct Hold {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    /// Some core of this node has proof of the version. A core may have no log, or only a new one.
    is_proven: Arc<AtomicBool>,
}

impl Hold {
    /// Holds the core if it must. Call it once the core has its replicas, before any other task can run.
    pub fn begin(handles: &Handles<'_>, is_proven: Arc<AtomicBool>) -> Self {
        let hold = Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            meta: handles.meta.clone(),
            is_proven,
        };
        hold.update();
        hold
    }

    /// Waits until the core may do data work. Returns false if the node stops first.
    pub async fn released(self) -> bool {
        while self.meta.is_held() {
            self.runtime.sleep(POLL_INTERVAL).await;
            if self.lifecycle.is_ending() || self.lifecycle.is_stopping() {
                return false;
            }
            self.update();
        }
        true
    }

    fn update(&self) {
        let mut guard = self.replicas.serving_mut();
        let serving = guard.as_mut().expect("the core has opened its logs");
        let known = self.meta.feature().max(serving.cluster.state.feature);
        if known >= FEATURE_PREVIOUS || serving.logs.iter().any(|log| log.store.copies_entries()) {
            self.is_proven.store(true, Ordering::Relaxed);
        }
        let is_held = !self.is_proven.load(Ordering::Relaxed);
        // A held core creates no data replica, so these are all that it will have until its release.
        for replica in serving.replicas.values_mut().filter(|replica| replica.shard() != META_SHARD) {
            replica.lifecycle_mut().is_held = is_held;
        }
        match is_held {
            true => self.meta.hold(),
            false => self.meta.release(known.max(FEATURE_PREVIOUS)),
        }
    }
}

/// Fails if the core is held, unless the request reads the metadata or can help to end the hold.
#[inline]
pub fn admit(meta: &MetaView, request: &ShardRequest) -> Result<(), Failure> {
    if !meta.is_held() {
        return Ok(());
    }
    let is_allowed = match &request.operation {
        ShardOperation::MetaChange(request) => changes_membership(&request.change),
        ShardOperation::MetaRead { .. } | ShardOperation::Recover(_) | ShardOperation::Order(_) => {
            request.shard == META_SHARD
        }
        _ => false,
    };
    if is_allowed { Ok(()) } else { meta.check_released() }
}

fn changes_membership(change: &MetaChange) -> bool {
    if let MetaChange::Trial(change) = change {
        return changes_membership(change);
    }
    matches!(
        change,
        MetaChange::Describe(_) | MetaChange::Join(_) | MetaChange::Member(_, MemberState::Retired)
    )
}
