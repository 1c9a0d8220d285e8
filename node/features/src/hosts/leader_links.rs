//! Sends this core's requests to the node that leads their shard. The requests of clients and the steps of
//! transactions all take [`LeaderLinks::forward`]. So does the part of a fan-out whose bundle has missed its leader.
//!
//! What a node believes about a leader is a hint: its replica may even have been removed without knowing it. So the
//! sender follows the hints in the replies, and otherwise tries the shard's other nodes. It moves on only if a node has
//! certainly not executed the request. The receiver never forwards the request again, so it cannot loop.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use futures_util::future::{Either, Shared, select};
use krita_net::RequestError;
use krita_node_failure::Failure;
use krita_node_service::backend::decode_failure;
use krita_node_shard::handles::leader_table::{LeaderTable, Reported};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::replication::node_removal::NodeRemoval;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{Frame, FrameKind};
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Runtime, TaskClass};

/// How long after a forwarded request's timeout its response may still arrive.
pub const RESPONSE_TIME: Duration = Duration::from_millis(250);

/// The most nodes that a request is sent to.
const HOPS_MAX: usize = 8;

/// How often a shard with forwarded requests is checked for a new leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The requests that are sent on one route within this time share their checks.
const WATCH_OPEN_FOR: Duration = Duration::from_millis(250);

/// The arguments of [`LeaderLinks::await_new_leader`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    shard: ShardNumber,
    target: u32,
}

/// Where the search for a shard's leader starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// A replica on this node has named this leader.
    Leader(u32),
    /// At the shard's voters.
    Voters,
    /// There is no search, because only this node can serve the request.
    Only(u32),
}

/// A request for another node, without its body.
#[derive(Clone, Copy)]
pub struct Envelope {
    pub shard: ShardNumber,
    pub kind: FrameKind,
    pub timeout: Duration,
    /// Whether a lost response makes the outcome unknown.
    pub changes_data: bool,
}

/// The state of one search: the nodes that have not executed the request, each with its reason.
#[derive(Default)]
struct Refusals(Vec<(u32, Failure)>);

pub struct LeaderLinks {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    node_removal: Rc<NodeRemoval>,
    /// The leaders that the other cores of this node have reported.
    pub table: LeaderTable,
    /// The watch that a route's next request joins. Each request holds a clone, which completes when the watch ends.
    watches: RefCell<BTreeMap<Route, Shared<oneshot::Receiver<()>>>>,
}

impl LeaderLinks {
    pub fn new(handles: &Handles<'_>, node_removal: Rc<NodeRemoval>) -> Rc<Self> {
        let (replicas, peers, table) =
            (handles.replicas.clone(), handles.peers.clone(), LeaderTable::default());
        let (runtime, watches) = (handles.runtime.clone(), RefCell::default());
        Rc::new(Self { runtime, replicas, peers, node_removal, table, watches })
    }

    /// The other node that leads the shard, if a replica on this core follows it.
    pub(crate) fn remote_leader(&self, shard: ShardNumber) -> Option<u32> {
        let leader = self.replicas.inspect(shard, |replica| {
            let follows = !replica.is_leader() && !replica.lifecycle().is_removing();
            replica.group().leader_node().filter(|_| follows)
        });
        leader.flatten().filter(|_| self.node_removal.failure().is_none())
    }

    /// Sends a request to its shard's leader, and returns the response. `body` encodes it for the time that is left.
    ///
    /// # Errors
    /// No node has executed the request, or its response is lost. If a node names this one as the leader, that is the
    /// error's hint.
    pub async fn forward(
        self: &Rc<Self>,
        start: Start,
        Envelope { shard, kind, mut timeout, changes_data }: Envelope,
        mut body: impl FnMut(Duration) -> Bytes,
    ) -> Result<Frame, Failure> {
        let deadline = self.runtime.now() + timeout;
        let mut named = match start {
            Start::Leader(node) | Start::Only(node) => Some(node),
            Start::Voters => None,
        };
        let mut refusals = Refusals::default();
        while let Some(node) = named.or_else(|| self.next_candidate(shard, start, &refusals)) {
            let body = body(timeout);
            let sent = pin!(self.peers.forward(node, shard, kind, &body, timeout + RESPONSE_TIME));
            let Either::Left((response, _)) = select(sent, pin!(self.await_new_leader(shard, node))).await
            else {
                return Err(leader_lost(node, changes_data));
            };
            let failure = match refusal_in(node, response, changes_data) {
                ControlFlow::Break(result) => return result,
                ControlFlow::Continue(failure) => failure,
            };
            let cluster = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?;
            let is_led_here = failure.hint.is_some_and(|hint| hint.node_number == cluster.node_number);
            if is_led_here || start == Start::Only(node) {
                return Err(failure);
            }
            named = refusals.record(
                node,
                named.is_some() && cluster.voting_nodes(shard).contains(&node),
                failure,
            )?;
            timeout = deadline.since(self.runtime.now());
            if timeout.is_zero() || refusals.0.len() == HOPS_MAX {
                break;
            }
        }
        Err(refusals
            .into_failure(&self.replicas.cluster().map(|it| it.voting_nodes(shard)).unwrap_or_default()))
    }

    /// The untried node that most likely knows the leader. Connected, live and healthy nodes come first. Among those,
    /// it is a voter in the map, a member from when the local replica was removed, or any node if the map is stale.
    fn next_candidate(&self, shard: ShardNumber, start: Start, refusals: &Refusals) -> Option<u32> {
        let (guard, peers) = (self.replicas.serving(), &self.peers);
        let serving = guard.as_ref()?;
        let departed = serving.departed.get(&shard).into_iter().flatten().copied();
        // While a replica's leader is down, the nodes without a replica could only waste the request's time.
        let others = serving.cluster.others().map(|member| member.number).filter(|_| start == Start::Voters);
        let nodes = serving.cluster.voting_nodes(shard).into_iter().chain(departed).chain(others);
        nodes.filter(|node| *node != serving.cluster.node_number && refusals.of(*node).is_none()).min_by_key(
            |node| {
                (
                    !peers.is_connected(*node),
                    peers.has_stopped_responding(*node),
                    peers.is_best_avoided(*node),
                )
            },
        )
    }

    /// Completes when two consecutive checks find that `target` is silent and another node leads the shard. A node that
    /// is frozen or partitioned would never respond.
    ///
    /// Requests share the checks. Otherwise the waiters of a busy key would take CPU time from its lock holder.
    fn await_new_leader(self: &Rc<Self>, shard: ShardNumber, target: u32) -> impl Future + use<> {
        let route = Route { shard, target };
        let start = || {
            let (sender, receiver) = oneshot::channel();
            self.runtime.spawn(TaskClass::Foreground, "watch-leader", self.clone().watch(route, sender));
            receiver.shared()
        };
        self.watches.borrow_mut().entry(route).or_insert_with(start).clone()
    }

    /// Drops `requests` once they must fail, or have all ended.
    async fn watch(self: Rc<Self>, route @ Route { shard, target }: Route, requests: oneshot::Sender<()>) {
        // Close the watch before its first check, so that a check from before a request was sent cannot fail it.
        self.runtime.sleep(WATCH_OPEN_FOR).await;
        self.watches.borrow_mut().remove(&route);
        let mut has_moved = false;
        while !requests.is_canceled() {
            self.runtime.sleep(LEADER_CHECK_INTERVAL).await;
            let owner = self.replicas.cluster().and_then(|cluster| cluster.core_of(shard));
            let leader = match owner
                .filter(|owner| *owner != self.runtime.core())
                .map(|owner| self.table.get(owner, shard))
            {
                None => self.replicas.inspect(shard, |replica| replica.group().leader_node()).flatten(),
                Some(Reported::Leader(node)) => Some(node),
                Some(Reported::NoReplica | Reported::Unknown) => None,
            };
            let is_silent =
                self.peers.is_silent_for_shard(target, shard) || self.peers.has_stopped_responding(target);
            let moves = is_silent && leader.is_some_and(|leader| leader != target);
            if moves && has_moved {
                return;
            }
            has_moved = moves;
        }
    }
}

impl Refusals {
    fn of(&self, node: u32) -> Option<&Failure> {
        self.0.iter().find_map(|(refused, failure)| (*refused == node).then_some(failure))
    }

    /// Records a node's refusal. Returns the leader that it names, or the request's error if the search is over.
    /// `is_leader` says that the node is a voter, and that another one has named it as the leader.
    fn record(&mut self, node: u32, is_leader: bool, failure: Failure) -> Result<Option<u32>, Failure> {
        // The shard does not own the keys, so the caller must route the request again.
        if is_leader && failure.is_redirect() {
            return Err(failure);
        }
        let hint = failure.hint.map(|hint| hint.node_number);
        self.0.push((node, failure));
        hint.and_then(|leader| self.of(leader)).cloned().map_or(Ok(hint), Err)
    }

    /// The error of a search that has run out of nodes or of time.
    fn into_failure(self, voters: &[u32]) -> Failure {
        // A shard with one replica has no follower that would name its leader.
        let is_moved =
            !voters.is_empty() && voters.iter().all(|it| self.of(*it).is_some_and(Failure::is_redirect));
        let is_cause = |(node, failure): &(u32, Failure)| match is_moved {
            true => voters.contains(node),
            false => failure.code != ErrorCode::NotLeader,
        };
        let cause = self.0.into_iter().find(is_cause).map(|(_, failure)| failure);
        cause.unwrap_or_else(|| Failure::unavailable("cannot find the leader of the shard"))
    }
}

/// Continues with the node's reason only if it has certainly not executed the request, so that another node may.
fn refusal_in(
    node: u32,
    response: Result<Frame, RequestError>,
    changes_data: bool,
) -> ControlFlow<Result<Frame, Failure>, Failure> {
    match response {
        Ok(frame) => match (frame.kind == FrameKind::Error).then(|| decode_failure(&frame.body)) {
            Some(failure) if failure.code == ErrorCode::NotLeader => ControlFlow::Continue(failure),
            Some(_) | None => ControlFlow::Break(Ok(frame)),
        },
        Err(error @ RequestError::NotSent(_)) => {
            ControlFlow::Continue(forward_failure(node, &error, changes_data))
        }
        Err(error) => ControlFlow::Break(Err(forward_failure(node, &error, changes_data))),
    }
}

fn leader_lost(node: u32, changes_data: bool) -> Failure {
    let message = format!("node {node} lost leadership of the shard before it responded");
    if changes_data { Failure::unknown_outcome(message) } else { Failure::unavailable(message) }
}

pub fn forward_failure(node: u32, error: &RequestError, changes_data: bool) -> Failure {
    let may_be_applied = match error {
        RequestError::NotSent(_) => false,
        RequestError::Lost(_) | RequestError::Timeout | RequestError::Answer(_) => true,
        RequestError::Refused(_) => false,
    };
    match may_be_applied && changes_data {
        true => Failure::unknown_outcome(format!("no response from node {node}: {error}")),
        false => Failure::unavailable(format!("cannot reach node {node}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::frame::Flags;
    use krita_proto::v1;
    use prost::Message as _;

    use super::*;

    fn led_by(node_number: u32) -> Failure {
        Failure::new(ErrorCode::NotLeader, "")
            .with_hint(Some(v1::ServedBy { node_number, ..Default::default() }))
    }

    fn no_replica() -> Failure {
        Failure::new(ErrorCode::NotLeader, "no replica")
    }

    #[test]
    fn request_goes_to_another_node_only_if_it_was_certainly_not_executed() {
        let error = |code| {
            let body = Failure::new(code, "").to_wire().encode_to_vec().into();
            Ok(Frame { kind: FrameKind::Error, flags: Flags::NONE, correlation: 0, body })
        };
        let continues = |response| refusal_in(2, response, true).is_continue();
        assert!(continues(error(ErrorCode::NotLeader)));
        assert!(continues(Err(RequestError::NotSent(String::new()))));
        assert!(!continues(error(ErrorCode::UnknownOutcome)));
        assert!(!continues(Err(RequestError::Lost(String::new()))));
        assert!(!continues(Err(RequestError::Timeout)));
    }

    #[test]
    fn search_follows_a_hint_and_passes_a_node_that_has_lost_its_replica() {
        let mut refusals = Refusals::default();
        assert_eq!(refusals.record(2, true, led_by(3)).unwrap(), Some(3));
        assert_eq!(refusals.record(3, false, no_replica()).unwrap(), None);
        assert_eq!(refusals.into_failure(&[2, 4]).code, ErrorCode::Unavailable);
    }

    #[test]
    fn search_ends_with_the_refusal_of_the_leader() {
        assert!(Refusals::default().record(2, true, Failure::not_owner()).unwrap_err().is_redirect());
        let mut refusals = Refusals::default();
        assert_eq!(refusals.record(2, true, Failure::unavailable("down")).unwrap(), None);
        assert_eq!(refusals.record(3, false, led_by(2)).unwrap_err().message, "down");
    }

    #[test]
    fn refusal_of_the_only_voter_is_a_redirect() {
        let mut refusals = Refusals::default();
        for (node, failure) in
            [(3, Failure::unavailable("down")), (2, Failure::not_owner()), (4, no_replica())]
        {
            assert_eq!(refusals.record(node, false, failure).unwrap(), None);
        }
        assert_eq!(refusals.into_failure(&[2]).message, Failure::not_owner().message);
    }
}
