//! What a client knows of the cluster's map: who asks for it when, and whom it believes.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use krita_proto::error::ErrorCode;
use tokio::time::Instant;

use super::{Cluster, more_telling, unexpected};
use crate::core::Moment;
use crate::core::message::{Request, Response};
use crate::core::retry::milliseconds;
use crate::core::session::Sessions;
use crate::core::topology::{Target, Topology, TopologyError};
use crate::error::{Error, Result};
use crate::unsettled::UnsettledWrites;
use crate::v1;

/// How long one node may take to say what it knows of the cluster.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a map that nobody waits for may take.
const MAP_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a client at rest looks where the nodes are now: all of them may have moved before its next call.
const MAP_AT_REST: Duration = Duration::from_secs(60);

/// Fetches the map whenever it is wanted, and now and then, until the client is closed or dropped.
pub(crate) async fn keep_map(cluster: Weak<Cluster>) {
    let Some(wanted) = cluster.upgrade().map(|cluster| cluster.map_wanted.clone()) else { return };
    loop {
        let _rested = tokio::time::timeout(MAP_AT_REST, wanted.notified()).await;
        let Some(cluster) = cluster.upgrade() else { return };
        if cluster.lifetime.is_closed() {
            cluster.lifetime.wait_for_releases().await;
            return cluster.pool.retain(|_| false);
        }
        // The first call connects, no sooner.
        if cluster.state().topology.is_none() && !cluster.has_greeted.load(Ordering::Relaxed) {
            continue;
        }
        let deadline = cluster.now().after(milliseconds(MAP_TIMEOUT));
        if let Err(error) = cluster.refresh(deadline).await {
            tracing::debug!(%error, "cannot refresh the shard map");
        }
    }
}

impl Cluster {
    /// Asks the members, and the nodes named at the start, for the map, until one answers.
    pub(crate) async fn refresh(&self, deadline: Moment) -> Result<()> {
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
            // Not remembered: another caller may have more time.
            Err(_) => return Err(late()),
        };
        refreshed.last = Some((Instant::now(), result.clone()));
        result
    }

    /// The same as [`Cluster::fetch_status`] for a client that may have no connection yet: then all named nodes are
    /// greeted first, so that one which does not answer holds nobody up.
    async fn find_status(&self) -> Result<v1::ClusterStatusReply> {
        let is_new = self.state().topology.is_none();
        if is_new && !self.options.nodes.iter().any(|address| self.pool.is_open(address)) {
            self.greet().await?;
        }
        self.fetch_status().await
    }

    /// Where nodes are: those that were named, and the members. Never waits: a forked child may ask its parent's
    /// client, where nobody is left who would unlock it.
    pub(crate) fn known_nodes(&self) -> Vec<String> {
        let mut nodes = self.options.nodes.clone();
        if let Ok(state) = self.state.try_lock()
            && let Some(topology) = &state.topology
        {
            let members = topology.members().map(|(_, address)| address.to_owned());
            // An address that has never worked may belong to a different cluster, so it must not become a seed.
            let members = members.filter(|address| !state.reachability.has_always_failed(address));
            let unnamed: Vec<String> = members.filter(|address| !nodes.contains(address)).collect();
            nodes.extend(unnamed);
        }
        nodes
    }

    /// The status that the first node that has one tells; the map is updated by it.
    pub(crate) async fn fetch_status(&self) -> Result<v1::ClusterStatusReply> {
        let (mut told, mut asked, mut others) = (None, 0, Vec::new());
        for target in self.informants() {
            // Behind a tunnel, an advertised address may lead to an unrelated cluster. Such an address has no vote on
            // whether this cluster was re-created.
            let has_vote =
                self.is_seed(&target.address) || self.state().reachability.was_reached(&target.address);
            asked += usize::from(has_vote);
            let error = match self.status_of(&target).await {
                Ok(status) => match self.learn(&status) {
                    Ok(()) => return Ok(status),
                    Err(error) => {
                        others.extend(
                            Some(status).filter(|_| has_vote && error == TopologyError::OtherCluster),
                        );
                        Error::new(ErrorCode::NotReady, format!("{}: {error}", target.address))
                    }
                },
                Err(error) => error,
            };
            told = Some(more_telling(told, error));
        }
        // One node may be a stranger. If most are, and nobody knows the old cluster, it was formed anew, perhaps from a
        // backup.
        if let Some(status) = others.first()
            && others.len() * 2 > asked
            && others.iter().all(|other| other.cluster_id == status.cluster_id)
        {
            self.begin_anew(status)?;
            return Ok(others.swap_remove(0));
        }
        Err(told.expect("there is at least one node"))
    }

    /// Forgets the cluster that was known, and what its shards remembered.
    fn begin_anew(&self, status: &v1::ClusterStatusReply) -> Result<()> {
        let topology =
            Topology::new(status).map_err(|error| Error::new(ErrorCode::NotReady, error.to_string()))?;
        tracing::warn!(
            "the cluster was re-created with the same name; discarding the cached shard map and sessions"
        );
        let mut state = self.state();
        (state.topology, state.sessions) = (Some(topology), Sessions::default());
        state.unsettled = UnsettledWrites::default();
        drop(state);
        // What else there is to know: the log time, and whose connections are of no more use.
        self.learn(status).map_err(|error| Error::new(ErrorCode::NotReady, error.to_string()))
    }

    async fn status_of(&self, target: &Target) -> Result<v1::ClusterStatusReply> {
        let request = Request::ClusterStatus(v1::ClusterStatus {});
        match self.ask(target, &self.any_node(), request, STATUS_TIMEOUT).await? {
            Response::ClusterStatus(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    fn learn(&self, status: &v1::ClusterStatusReply) -> Result<(), TopologyError> {
        let now = self.now();
        let mut state = self.state();
        match &mut state.topology {
            Some(topology) => topology.update(status)?,
            empty => *empty = Some(Topology::new(status)?),
        }
        if status.log_time_ms != 0 {
            state.sessions.learn_log_time(status.log_time_ms, now);
        }
        drop(state);
        self.forget_strangers(status);
        Ok(())
    }

    fn forget_strangers(&self, status: &v1::ClusterStatusReply) {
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
        let mut named: Vec<&String> = self.options.nodes.iter().collect();
        // One that has answered before is likely to answer again.
        named.sort_by_key(|address| !self.pool.is_open(address));
        for address in named {
            if targets.iter().all(|target| target.address != *address) {
                targets.push(Target { node_number: 0, address: address.clone(), core: None });
            }
        }
        targets
    }
}
