//! Follows the leaders that shards have on other nodes, for the requests that this core sends to them. Unlike the
//! router, [`LeaderLinks::send_to_leader`] neither decodes a request nor spawns a task for it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use futures_util::future::{Either, Shared, select};
use krita_net::RequestError;
use krita_node_base::failure::Failure;
use krita_node_frontend::executor::decode_failure;
use krita_node_replica::context::leader_table::{LeaderTable, Reported};
use krita_node_replica::context::{Handles, ReplicaSet};
use krita_node_replica::peers::Peers;
use krita_node_replica::replication::node_removal::NodeRemoval;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{CoreId, Runtime, TaskClass};

/// How long after a forwarded request's timeout its response may still arrive.
pub(crate) const RESPONSE_TIME: Duration = Duration::from_millis(250);

/// How often a shard with forwarded requests is checked for a new leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The requests that are sent on one route within this time share their checks.
const WATCH_OPEN_FOR: Duration = Duration::from_millis(250);

/// The arguments of [`LeaderLinks::await_new_leader`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    shard: ShardNumber,
    target: u32,
    owner: Option<CoreId>,
}

pub(crate) struct LeaderLinks {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    node_removal: Rc<NodeRemoval>,
    /// The leaders that the other cores of this node have reported.
    pub(crate) table: LeaderTable,
    /// The watch that a route's next request joins. Each request holds a clone, which completes when the watch ends.
    watches: RefCell<BTreeMap<Route, Shared<oneshot::Receiver<()>>>>,
}

impl LeaderLinks {
    pub(crate) fn new(handles: &Handles<'_>, node_removal: Rc<NodeRemoval>) -> Rc<Self> {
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

    /// Sends a request that is safe to repeat, and returns the body of its reply.
    pub(crate) async fn send_to_leader(
        self: &Rc<Self>,
        node: u32,
        shard: ShardNumber,
        kind: FrameKind,
        body: &Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let sent = pin!(self.peers.forward(node, shard, kind, body, timeout + RESPONSE_TIME));
        match select(sent, pin!(self.await_new_leader(shard, node, None))).await {
            Either::Left((Ok(frame), _)) if frame.kind == FrameKind::Error => {
                Err(decode_failure(&frame.body))
            }
            Either::Left((Ok(frame), _)) => Ok(frame.body),
            Either::Left((Err(error), _)) => Err(forward_failure(node, &error, false)),
            Either::Right(_) => Err(leader_lost(node, false)),
        }
    }

    /// Completes when two consecutive checks find that `target` is silent and another node leads the shard. A node that
    /// is frozen or partitioned would never respond. `owner` is set if the local replica is on another core.
    ///
    /// Requests share the checks. Otherwise the waiters of a busy key would take CPU time from its lock holder.
    pub(crate) fn await_new_leader(
        self: &Rc<Self>,
        shard: ShardNumber,
        target: u32,
        owner: Option<CoreId>,
    ) -> impl Future + use<> {
        let route = Route { shard, target, owner };
        let start = || {
            let (sender, receiver) = oneshot::channel();
            self.runtime.spawn(TaskClass::Foreground, "watch-leader", self.clone().watch(route, sender));
            receiver.shared()
        };
        self.watches.borrow_mut().entry(route).or_insert_with(start).clone()
    }

    /// Drops `requests` once they must fail, or have all ended.
    async fn watch(
        self: Rc<Self>,
        route @ Route { shard, target, owner }: Route,
        requests: oneshot::Sender<()>,
    ) {
        // Close the watch before its first check, so that a check from before a request was sent cannot fail it.
        self.runtime.sleep(WATCH_OPEN_FOR).await;
        self.watches.borrow_mut().remove(&route);
        let mut has_moved = false;
        while !requests.is_canceled() {
            self.runtime.sleep(LEADER_CHECK_INTERVAL).await;
            let leader = match owner.map(|owner| self.table.get(owner, shard)) {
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

pub(crate) fn leader_lost(node: u32, changes_data: bool) -> Failure {
    let message = format!("node {node} lost leadership of the shard before it responded");
    if changes_data { Failure::unknown_outcome(message) } else { Failure::unavailable(message) }
}

pub(crate) fn forward_failure(node: u32, error: &RequestError, changes_data: bool) -> Failure {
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
