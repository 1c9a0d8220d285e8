//! Fetches and refreshes the client's shard map.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use krita_proto::error::ErrorCode;
use krita_proto::ordering::SortCold as _;
use krita_proto::v1;
use tokio::time::Instant;

use super::routing::Recipient;
use super::{Cluster, more_actionable, unexpected};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::protocol::Timestamp;
use crate::protocol::message::{Request, Response};
use crate::protocol::retry::milliseconds;
use crate::protocol::topology::{Target, Topology, TopologyError};

/// The timeout of a cluster status request to one node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of a background refresh.
const MAP_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which an idle client refreshes the map. Without it, all nodes could change their addresses before
/// the client's next call.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// How long a client that has connected leaves the first fetch of the map to its first call.
const DISCOVERY_DELAY: Duration = Duration::from_millis(100);

/// Fetches the map for a client that has connected but makes no call. Without the map it knows only its seed nodes, and
/// cannot fail over to the other members.
pub(crate) async fn discover_if_idle(cluster: Weak<Cluster>) {
    tokio::time::sleep(DISCOVERY_DELAY).await;
    if let Some(cluster) = cluster.upgrade().filter(|cluster| cluster.ring().is_none()) {
        cluster.refresh_requested.notify_one();
    }
}

/// Refreshes the map on request and periodically, until the client is closed or dropped.
pub(crate) async fn refresh_in_background(cluster: Weak<Cluster>) {
    let Some(requested) = cluster.upgrade().map(|cluster| cluster.refresh_requested.clone()) else { return };
    loop {
        let _elapsed = tokio::time::timeout(IDLE_REFRESH_INTERVAL, requested.notified()).await;
        let Some(cluster) = cluster.upgrade() else { return };
        if cluster.lifetime.is_closed() {
            cluster.lifetime.wait_for_releases().await;
            return cluster.pool.retain(|_| false);
        }
        // Do not connect before the client's first call does.
        if cluster.state().topology.is_none() && !cluster.has_greeted.load(Ordering::Relaxed) {
            continue;
        }
        // The search comes first, because the silent members of a lost site could use up the time of every refresh.
        cluster.follow_successor().await;
        let deadline = cluster.now().after(milliseconds(MAP_TIMEOUT));
        if let Err(error) = cluster.refresh(deadline).await {
            tracing::debug!(%error, "cannot refresh the shard map");
        }
    }
}

impl Cluster {
    /// Requests the map from the members and the seed nodes, until one responds.
    pub(crate) async fn refresh(&self, deadline: Timestamp) -> Result<()> {
        let began = Instant::now();
        let until = self.instant(deadline);
        let late = || Error::new(ErrorCode::DeadlineExceeded, "timed out fetching the shard map");
        let mut refreshed = match tokio::time::timeout_at(until, self.refreshing.lock()).await {
            Ok(refreshed) => refreshed,
            Err(_) => return Err(late()),
        };
        if let Some((_, result)) = refreshed.last.as_ref().filter(|(at, _)| *at >= began) {
            return result.clone();
        }
        let result = match tokio::time::timeout_at(until, self.find_status()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error),
            // Do not store this timeout as the refresh's shared result, because another caller may have a later
            // deadline.
            Err(_) => return Err(late()),
        };
        refreshed.last = Some((Instant::now(), result.clone()));
        result
    }

    /// Like [`Cluster::fetch_status`], for a client that may have no connection yet. It first connects to the seed
    /// nodes concurrently, so that an unresponsive seed causes no delay.
    async fn find_status(&self) -> Result<v1::ClusterStatusReply> {
        let is_new = self.state().topology.is_none();
        if is_new && !self.options.nodes.iter().any(|address| self.pool.is_open(address)) {
            self.greet(Duration::ZERO).await?;
        }
        self.fetch_status().await
    }

    /// Returns the addresses of the seed nodes and the members. It never blocks: a forked child may call it on its
    /// parent's client, whose mutex may be held by a thread that does not exist in the child.
    pub(crate) fn known_nodes(&self) -> Vec<String> {
        let mut nodes = self.options.nodes.clone();
        if let Ok(state) = self.state.try_lock()
            && let Some(topology) = &state.topology
        {
            let members = topology.members().map(|(_, address)| address.to_owned());
            // An address that has never worked may belong to a different cluster, so it must not become a seed.
            let members = members.filter(|address| !state.reachability.has_always_failed(address));
            let discovered: Vec<String> = members.filter(|address| !nodes.contains(address)).collect();
            nodes.extend(discovered);
        }
        nodes
    }

    /// See [`Client::pass_cluster_to`](crate::Client::pass_cluster_to).
    pub(crate) fn pass_to(&self, options: &mut Options) {
        // Without the ID, a discovered address could bind the other client to a different cluster.
        let Some(id) = self.state.try_lock().ok().and_then(|it| it.binding.cluster_id.clone()) else {
            return;
        };
        (options.cluster_id, options.nodes) = (Some(id), self.known_nodes());
        options.inherited_nodes = options.nodes.len() - self.configured_nodes().len();
    }

    /// The seed nodes without the inherited members, which stay with their cluster when a DNS name moves to another.
    pub(super) fn configured_nodes(&self) -> &[String] {
        let nodes = &self.options.nodes;
        &nodes[..nodes.len().saturating_sub(self.options.inherited_nodes)]
    }

    /// Returns the first usable status of the client's cluster or of its successor, and updates the map from it.
    pub(crate) async fn fetch_status(&self) -> Result<v1::ClusterStatusReply> {
        let cluster_id = self.id();
        let status = self.ask_informants().await;
        if status.is_ok() {
            return status;
        }
        self.follow_successor().await;
        if self.id() == cluster_id { status } else { self.ask_informants().await }
    }

    async fn ask_informants(&self) -> Result<v1::ClusterStatusReply> {
        let mut best_error = None;
        for target in self.informants() {
            let error = match self.status_of(&target, &self.any_node()).await {
                Ok(status) => {
                    self.bind(&status).await?;
                    let Err(error) = self.learn(&status) else { return Ok(status) };
                    if error == TopologyError::OtherCluster {
                        self.suspect_replacement();
                    }
                    Error::new(ErrorCode::NotReady, format!("{}: {error}", target.address))
                }
                Err(error) => error,
            };
            best_error = Some(more_actionable(best_error, error));
        }
        Err(best_error.expect("there is at least one node"))
    }

    pub(super) async fn status_of(
        &self,
        target: &Target,
        recipient: &Recipient,
    ) -> Result<v1::ClusterStatusReply> {
        let request = Request::ClusterStatus(v1::ClusterStatus {});
        match self.send_once(target, recipient, request, STATUS_TIMEOUT).await? {
            Response::ClusterStatus(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) fn learn(&self, status: &v1::ClusterStatusReply) -> Result<(), TopologyError> {
        let now = self.now();
        let mut state = self.state();
        if state.binding.cluster_id.as_ref() != Some(&status.cluster_id) {
            return Err(TopologyError::OtherCluster);
        }
        match &mut state.topology {
            Some(topology) => topology.update(status)?,
            empty => *empty = Some(Topology::new(status)?),
        }
        if status.log_time_ms != 0 {
            state.sessions.learn_log_time(status.log_time_ms, now);
        }
        drop(state);
        self.prune_connections(status);
        Ok(())
    }

    fn prune_connections(&self, status: &v1::ClusterStatusReply) {
        let is_in_use = |address: &str| {
            self.is_seed(address) || status.members.iter().any(|member| member.address == address)
        };
        self.pool.retain(is_in_use);
        self.state().reachability.retain(is_in_use);
    }

    pub(crate) fn informants(&self) -> Vec<Target> {
        let now = self.now();
        let mut state = self.state();
        let rotation = state.random.next() as u32;
        let mut targets =
            state.topology.as_ref().map_or_else(Vec::new, |known| known.informants(rotation, now));
        drop(state);
        let mut seeds: Vec<&String> = self.options.nodes.iter().collect();
        // Try connected seeds first, because they are likely to respond.
        seeds.sort_cold_by_key(|address| !self.pool.is_open(address));
        for address in seeds {
            if targets.iter().all(|target| target.address != *address) {
                targets.push(Target { node_number: 0, address: address.clone(), core: None });
            }
        }
        targets
    }
}
