//! Chooses the connection for a request: the node's advertised address if it works, otherwise a seed node.
//!
//! A seed node is an address from [`Options::nodes`](crate::Options::nodes). Through an SSH tunnel, a port-forward or
//! NAT only the seeds work: an advertised address refuses the connection, times out, or belongs to an unrelated
//! cluster on the client's network. Any node forwards requests for data, so one seed can serve all shards. A request
//! about one particular node can use a seed only if the seed is that node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::SortCold as _;

use super::Cluster;
use crate::error::{Error, Result};
use crate::protocol::call::Attempt;
use crate::protocol::message::{Request, Response};
use crate::protocol::topology::Target;
use crate::reachability::Plan;
use crate::staggered::first_success;
use crate::transport::{AttemptTimeout, Link};

/// How long the advertised address may take to connect before a seed is used. The connection attempt continues in the
/// background, and later requests use it if it succeeds.
const ADVERTISED_HEAD_START: Duration = Duration::from_millis(500);

/// Which nodes may receive a request.
#[derive(Clone, Debug)]
pub(crate) enum Recipient {
    /// The node at the target's address, whatever cluster it belongs to.
    Address,
    /// Any node of the cluster with this id. The target is only preferred.
    AnyNode(Bytes),
    /// Only the target, as a member of the cluster with this id.
    Member(Bytes),
}

impl Recipient {
    /// Whether the node behind `link` may receive a request for `target`.
    pub(super) fn accepts(&self, link: &Link, target: &Target) -> bool {
        match self {
            Self::Address => true,
            Self::AnyNode(cluster_id) => link.is_of(cluster_id),
            Self::Member(cluster_id) => {
                link.is_of(cluster_id) && link.node_number().is_none_or(|number| number == target.node_number)
            }
        }
    }

    /// Closes a connection to a node that is not of the cluster. The node may join it, and a load balancer may choose
    /// another node for the next connection.
    fn close_if_foreign(&self, link: &Link) {
        match self {
            Self::AnyNode(id) | Self::Member(id) if !link.is_of(id) => link.close_unless_new(),
            Self::Address | Self::AnyNode(_) | Self::Member(_) => {}
        }
    }

    /// Whether the seed node behind `link` may receive a request for `target`. A seed can receive a request for a
    /// specific member only if it has identified itself as that member.
    fn accepts_seed(&self, link: &Link, target: &Target) -> bool {
        let is_identified = !matches!(self, Self::Member(_)) || link.node_number().is_some();
        is_identified && self.accepts(link, target)
    }
}

/// What to do if the target's address leads to an unexpected node and no seed can be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnMismatch {
    /// Send the request anyway: it is a status request, and the caller checks the identity in the response.
    Send,
    /// Fail without sending the request.
    Fail,
}

/// A connection, and the node that it leads to.
pub(super) struct Route {
    pub(super) target: Target,
    pub(super) link: Arc<Link>,
}

/// Why a connection cannot be used.
enum Unusable {
    Failed(Error),
    Mismatch(Arc<Link>),
}

impl Cluster {
    /// Returns the recipient for a request that any node of the cluster may serve. While the cluster's id is unknown,
    /// only the target qualifies.
    pub(crate) fn any_node(&self) -> Recipient {
        self.id().map_or(Recipient::Address, Recipient::AnyNode)
    }

    /// Whether the caller configured `address`.
    pub(crate) fn is_seed(&self, address: &str) -> bool {
        self.options.nodes.iter().any(|seed| seed == address)
    }

    /// Returns the target and the recipient for an address that the caller gave. If a member advertises that address,
    /// the request is for that member.
    pub(crate) fn resolve_address(&self, address: &str) -> (Target, Recipient) {
        let target = |node_number| Target { node_number, address: address.to_owned(), core: None };
        let state = self.state();
        let member = state.topology.as_ref().filter(|_| !self.is_seed(address)).and_then(|topology| {
            let (node_number, _) = topology.members().find(|(_, advertised)| *advertised == address)?;
            Some((target(node_number), Recipient::Member(topology.cluster_id().clone())))
        });
        member.unwrap_or_else(|| (target(0), Recipient::Address))
    }

    /// Returns the connection to `target`'s own address, if it is open and leads to the recipient.
    pub(super) fn open_route(&self, target: &Target, recipient: &Recipient) -> Option<Route> {
        let link = self.pool.open_link(&target.address, target.core)?;
        recipient.accepts(&link, target).then(|| self.direct(target, recipient, link))
    }

    /// Returns a connection if [`Cluster::open_route`] has none. `time_left` is how long the caller will wait for it.
    ///
    /// # Errors
    /// Neither the target's own address nor a seed can be used. The error describes the failure of the target's
    /// address.
    pub(super) async fn find_route(
        &self,
        target: &Target,
        recipient: &Recipient,
        on_mismatch: OnMismatch,
        time_left: Duration,
    ) -> Result<Route> {
        let seeds = self.seeds_for(target, recipient);
        if let Some(route) = self.bypass(target, recipient, &seeds) {
            return Ok(route);
        }
        let others = seeds.into_iter().map(|address| Target { node_number: 0, address, core: None });
        let candidates = std::iter::once(target.clone()).chain(others).collect();
        let head_start = ADVERTISED_HEAD_START.min(time_left / 4);
        let connected = first_success(candidates, head_start, |candidate: Target| {
            let (pool, recipient, target) = (self.pool.clone(), recipient.clone(), target.clone());
            async move {
                let accepts = if candidate == target { Recipient::accepts } else { Recipient::accepts_seed };
                match pool.link(&candidate.address, candidate.core).await {
                    Ok(link) if accepts(&recipient, &link, &target) => Ok((candidate, link)),
                    Ok(link) => {
                        recipient.close_if_foreign(&link);
                        Err((candidate, Unusable::Mismatch(link)))
                    }
                    Err(error) => Err((candidate, Unusable::Failed(error))),
                }
            }
        });
        let failures = match connected.await {
            Ok((candidate, link)) if candidate == *target => return Ok(self.direct(target, recipient, link)),
            Ok((seed, link)) => {
                self.record_unreachable(target, &seed.address);
                return Ok(through_seed(seed.address, link));
            }
            Err(failures) => failures,
        };
        if failures.iter().any(|(_, why)| matches!(why, Unusable::Mismatch(_))) {
            self.suspect_replacement();
        }
        let own = failures.into_iter().find(|(candidate, _)| candidate == target);
        match (own.expect("the target is a candidate").1, on_mismatch) {
            (Unusable::Failed(error), OnMismatch::Send | OnMismatch::Fail) => Err(error),
            (Unusable::Mismatch(link), OnMismatch::Send) => {
                // Reconnect if needed: the connection may just have been closed because of the mismatch.
                let link =
                    if link.is_open() { link } else { self.pool.link(&target.address, target.core).await? };
                Ok(Route { target: target.clone(), link })
            }
            (Unusable::Mismatch(_), OnMismatch::Fail) => Err(mismatch(target, recipient)),
        }
    }

    /// Sends a long poll once, to the target of a route.
    pub(super) async fn long_poll(
        &self,
        target: &Target,
        recipient: &Recipient,
        request: Request,
        attempt_timeout: AttemptTimeout,
    ) -> Result<Response, Attempt> {
        let connecting = self.pool.poll_link(&target.address, target.core);
        let (link, slot) = match tokio::time::timeout_at(attempt_timeout.until(), connecting).await {
            Ok(connected) => connected.map_err(Attempt::NotSent)?,
            Err(_) => return Err(connection_timed_out(target)),
        };
        if !recipient.accepts(&link, target) {
            recipient.close_if_foreign(&link);
            return Err(Attempt::NotSent(mismatch(target, recipient)));
        }
        link.long_poll(request, slot, attempt_timeout).await
    }

    fn direct(&self, target: &Target, recipient: &Recipient, link: Arc<Link>) -> Route {
        match recipient {
            Recipient::Address => {}
            Recipient::AnyNode(_) | Recipient::Member(_) => {
                self.state().reachability.reached(&target.address)
            }
        }
        Route { target: target.clone(), link }
    }

    /// Returns the seeds that may receive a request for `target`, best first: a seed that leads to the target itself,
    /// then other connected seeds.
    fn seeds_for(&self, target: &Target, recipient: &Recipient) -> Vec<String> {
        let state = self.state();
        let is_advertised = |seed: &str| {
            state.topology.iter().flat_map(|topology| topology.members()).any(|(_, address)| address == seed)
        };
        let mut seeds = Vec::new();
        for seed in self.options.nodes.iter().filter(|seed| **seed != target.address) {
            let open = self.pool.open_link(seed, None);
            // A seed whose address the cluster advertises is a member other than the target. If that seed is not
            // connected, it may be down, and the caller's failover would find a live member sooner.
            let is_candidate = match recipient {
                Recipient::Address => false,
                Recipient::AnyNode(_) => open.is_some() || !is_advertised(seed),
                Recipient::Member(_) => !is_advertised(seed),
            };
            let is_target = open.as_ref().is_some_and(|link| link.node_number() == Some(target.node_number));
            if is_candidate {
                seeds.push((!is_target, open.is_none(), seed.clone()));
            }
        }
        seeds.sort_cold_by_key(|(is_other_node, is_closed, _)| (*is_other_node, *is_closed));
        seeds.into_iter().map(|(.., seed)| seed).collect()
    }

    /// Returns an open connection to a seed if the target's address is known to be unreachable.
    fn bypass(&self, target: &Target, recipient: &Recipient, seeds: &[String]) -> Option<Route> {
        let (seed, link) = seeds.iter().find_map(|seed| {
            let link = self.pool.open_link(seed, None)?;
            recipient.accepts_seed(&link, target).then_some((seed, link))
        })?;
        let now = self.now();
        let plan = self.state().reachability.plan(&target.address, now);
        match plan {
            Plan::Connect => return None,
            Plan::Bypass => {}
            Plan::BypassAndProbe => {
                self.connect_in_background(&target.address, target.core);
                // Connect to all seeds too: if there is one tunnel per node, one of them leads to the target.
                seeds.iter().for_each(|seed| self.connect_in_background(seed, None));
            }
        }
        Some(through_seed(seed.clone(), link))
    }

    fn connect_in_background(&self, address: &str, core: Option<u16>) {
        let (pool, address) = (self.pool.clone(), address.to_owned());
        tokio::spawn(async move {
            if let Ok(link) = pool.link(&address, core).await {
                link.close_if_unjoined();
            }
        });
    }

    fn record_unreachable(&self, target: &Target, seed: &str) {
        tracing::debug!(
            address = target.address,
            seed,
            "advertised address is unreachable; using a seed node"
        );
        let now = self.now();
        let mut state = self.state();
        state.reachability.failed(&target.address, now);
        if let Some(topology) = &mut state.topology {
            topology.failed(target.node_number, now);
        }
    }
}

pub(super) fn connection_timed_out(target: &Target) -> Attempt {
    let message = format!("cannot reach {}: the connection timed out", target.address);
    Attempt::NotSent(Error::new(ErrorCode::Unavailable, message))
}

fn through_seed(address: String, link: Arc<Link>) -> Route {
    Route { target: Target { node_number: link.node_number().unwrap_or(0), address, core: None }, link }
}

fn mismatch(target: &Target, recipient: &Recipient) -> Error {
    let reason = match recipient {
        Recipient::Member(_) => format!("is not node {} of this cluster", target.node_number),
        Recipient::Address | Recipient::AnyNode(_) => {
            "belongs to a different cluster with the same name, or has not joined a cluster yet".to_owned()
        }
    };
    Error::new(ErrorCode::Unavailable, format!("the node at {} {reason}", target.address))
}
