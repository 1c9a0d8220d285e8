//! Background tasks that report facts about this node to shard 0: its description, and the tokens in use.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::wire::node_to_wire;
use krita_node_metadata::{FEATURE_MIN, Member, NodeDescription, NodeNumber, Version};
use krita_node_request::Lifecycle;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;

use crate::host::ShardRequests;

/// How often the node compares its description with the metadata.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(2);

/// The shorter interval for a new cluster, which is not ready until all members have described themselves.
const FIRST_DESCRIBE_INTERVAL: Duration = Duration::from_millis(100);

const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often token uses are reported.
const TOKEN_INTERVAL: Duration = Duration::from_secs(10);

/// Reports to shard 0. Each task owns one reporter and calls one of its methods.
pub struct Reporter<H> {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    description: NodeDescription,
    shards: H,
}

impl<H: ShardRequests> Reporter<H> {
    pub fn new(handles: &Handles<'_>, shards: H) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            description: describe(handles),
            shards,
        }
    }

    /// Keeps this node's address, cores and feature versions up to date in the metadata. Runs on core 0.
    pub async fn report_description(self) {
        while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            let is_first = self.is_placeholder() && self.is_description_outdated();
            self.runtime.sleep(if is_first { FIRST_DESCRIBE_INTERVAL } else { DESCRIBE_INTERVAL }).await;
            if !self.is_description_outdated() {
                self.record_description(None);
                continue;
            }
            let change = v1::ClusterChange {
                change: Some(Change::Describe(node_to_wire(&self.description))),
                timeout_ms: DESCRIBE_TIMEOUT.as_millis() as u32,
                id: None,
            };
            let failure = self.shards.send_request(&change).await.err();
            if let Some(failure) = &failure {
                tracing::debug!(
                    reason = failure.message,
                    "cannot update this node's entry in the cluster metadata yet"
                );
            }
            self.record_description(failure.as_ref().map(Failure::logged));
        }
    }

    fn record_description(&self, error: Option<&str>) {
        let action = "update this node's entry in the cluster metadata";
        self.replicas.task_failures().record(self.runtime.now(), action, None, error);
    }

    /// Reports token uses, so that an operator can find unused tokens. Runs on every core. `take_used` returns the
    /// names of the tokens whose recorded last use has become outdated since its previous call.
    pub async fn report_token_uses(self, take_used: impl Fn() -> BTreeSet<Rc<str>>) {
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(TOKEN_INTERVAL).await;
            for token in take_used() {
                let change = Some(Change::TokenUsed(token.to_string()));
                let change = v1::ClusterChange { change, ..Default::default() };
                if let Err(failure) = self.shards.send_request(&change).await {
                    tracing::debug!(
                        reason = failure.message,
                        "cannot record a token's last use; retrying at its next use"
                    );
                }
            }
        }
    }

    /// Whether this node is a founder that has not described itself yet.
    fn is_placeholder(&self) -> bool {
        self.own_entry().is_some_and(|member| member.version == Version(0))
    }

    fn is_description_outdated(&self) -> bool {
        self.own_entry().is_some_and(|member| member.node != self.description)
    }

    fn own_entry(&self) -> Option<Member> {
        let cluster = self.replicas.cluster()?;
        cluster.state.member(NodeNumber(cluster.node_number)).cloned()
    }
}

/// This node's description, which does not change while it runs.
pub(super) fn describe(handles: &Handles<'_>) -> NodeDescription {
    let (config, identity) = (handles.node.config(), handles.node.identity());
    NodeDescription {
        node_id: identity.node_id.clone(),
        node_uuid: identity.node_uuid,
        address: config.advertised_address.clone(),
        zone: config.zone.clone(),
        weight: config.capacity,
        cores: u32::from(handles.mesh.cores()),
        feature_min: FEATURE_MIN,
        feature_max: config.feature_version_max,
    }
}
