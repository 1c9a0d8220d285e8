//! Fetches the cluster's membership from other nodes while the local replica of shard 0 cannot supply it. Runs on
//! core 0.
//!
//! After a restart, that replica may have applied nothing and so know only the founders, while its Raft group consists
//! of nodes that joined later. Nodes accept messages only from members, so it would never reach its leader. The
//! addresses to try come from the configuration, gossip and the `member_cache`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_metadata::{META_SHARD, MetaState};
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::{CoreMesh, Lifecycle, LocalNode, MetaView};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_runtime::Runtime;

use crate::downgrade_guard::DowngradeGuard;
use crate::host::MembershipFollower;
use crate::joining::JoinClient;
use crate::links::NodeLinks;
use crate::member_cache::{self, MemberCache};
use crate::requirements::RequirementFile;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The membership is fetched after this time without a leader of shard 0.
const LEADERLESS_MAX: Duration = Duration::from_secs(2);

pub struct MembershipRefresher<H> {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    join_client: JoinClient,
    host: H,
}

impl<H: MembershipFollower> MembershipRefresher<H> {
    pub fn new(handles: &Handles<'_>, host: H) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            mesh: handles.mesh.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            join_client: JoinClient::new(handles),
            host,
        }
    }

    /// Runs until the node stops or is removed. Also maintains the files that depend on the metadata.
    pub async fn run(self) {
        let (mut cache, mut guard) = (MemberCache::default(), DowngradeGuard::default());
        let directory = &self.node.config().data_directory;
        let (mut leaderless_since, mut requirement_file) = (None, RequirementFile::default());
        while !self.must_stop() {
            self.runtime.sleep(CHECK_INTERVAL).await;
            let marked =
                guard.follow(&self.runtime, directory, self.node.identity(), self.meta.feature()).await;
            let now = self.runtime.now();
            self.replicas.task_failures().record(
                now,
                "mark the data directory as upgraded",
                None,
                marked.err(),
            );
            self.enforce_requirement(&mut requirement_file).await;
            if self.peers.take_removal_report() {
                self.refresh(|| false).await;
                continue;
            }
            leaderless_since = match (self.is_up_to_date(), leaderless_since) {
                (true, _) => {
                    if let Some(cluster) = self.replicas.cluster() {
                        let saved = cache.update(&self.runtime, directory, &cluster).await;
                        self.replicas.task_failures().record(now, "save the member list", None, saved.err());
                    }
                    None
                }
                (false, None) => Some(now),
                (false, Some(since)) if now < since + LEADERLESS_MAX => Some(since),
                (false, Some(_)) => {
                    self.refresh(|| self.is_up_to_date()).await;
                    None
                }
            };
        }
    }

    /// Ends a node that lacks a required safeguard. Such a node saves nothing, so that it can start again once the
    /// requirement is lifted.
    async fn enforce_requirement(&self, file: &mut RequirementFile) {
        let input = self.node.input();
        if input.safeguards.check().is_err() {
            self.refresh(|| input.safeguards.check().is_ok()).await;
        }
        match input.safeguards.check() {
            Ok(()) => {
                let key = self.meta.state().as_ref().and_then(|state| state.cursor_key);
                let saved = file.update(&self.runtime, input, key).await;
                let action = "save the cluster's requirements";
                self.replicas.task_failures().record(self.runtime.now(), action, None, saved.err());
            }
            Err(reason) => self.lifecycle.fail(reason),
        }
    }

    fn must_stop(&self) -> bool {
        self.lifecycle.is_ending() || self.lifecycle.is_stopping() || self.host.is_node_removed()
    }

    /// Whether shard 0 has a leader, and the local metadata lists this node. Always true before the core serves.
    fn is_up_to_date(&self) -> bool {
        let guard = self.replicas.serving();
        let Some(serving) = guard.as_ref() else { return true };
        let is_member = serving.cluster.has_member(serving.cluster.node_number);
        let replica = serving.replicas.get(META_SHARD);
        is_member
            && replica.is_some_and(|replica| replica.is_leader() || replica.group().leader_node().is_some())
    }

    /// Adopts the cached metadata, and then fetches the metadata from each node in turn until `is_done` returns true.
    async fn refresh(&self, is_done: impl Fn() -> bool) {
        if let Some(state) = member_cache::load(&self.runtime, &self.node.config().data_directory).await {
            self.adopt(&state);
        }
        let links = NodeLinks::new(&self.peers, &self.node);
        for address in &self.addresses() {
            if is_done() || self.must_stop() {
                break;
            }
            match self.join_client.fetch_metadata(&links, address).await {
                Ok(state) => self.adopt(&state),
                Err(problem) => tracing::debug!(address, problem, "cannot fetch the cluster membership"),
            }
        }
        links.stop();
    }

    /// Every address at which another member may be.
    fn addresses(&self) -> Vec<String> {
        let config = self.node.config();
        let mut addresses = [config.join.as_slice(), config.peers.as_slice()].concat();
        if let Some(cluster) = self.replicas.cluster() {
            addresses.extend(cluster.others().map(|member| member.address));
        }
        addresses.extend(self.meta.gossip_view().live_addresses());
        addresses.sort_unstable();
        addresses.dedup();
        addresses.retain(|address| *address != config.advertised_address);
        addresses
    }

    /// Publishes a state to all cores if it is newer than theirs.
    fn adopt(&self, state: &Arc<MetaState>) {
        if state.applied_index() <= self.meta.applied_index() {
            return;
        }
        tracing::info!(
            applied = state.applied_index(),
            "the local replica of shard 0 had outdated cluster membership; using a newer copy"
        );
        self.mesh.broadcast(|| CoreMessage::Meta(state.clone()));
        self.meta.set(state.clone());
        self.host.on_new_metadata();
    }
}
