//! Sends admin commands and status requests: to one node by its address, to the meta group, or to a shard's leader.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::cluster_trial::Change as Trial;
use krita_proto::v1::node_order::Order;
use tokio::time::Instant;

use crate::client::events::Events;
use crate::cluster::routing::Recipient;
use crate::cluster::{Cluster, Delivery, NodeFailure, more_actionable, server_timeout_ms, unexpected};
use crate::error::{Error, Result};
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response};
use crate::protocol::retry::milliseconds;
use crate::protocol::topology::Target;

/// Fails if a status comes from a node other than `member` of this cluster. Identity fields that are missing on either
/// side are not compared: older releases report no identity, and a new node has neither a number nor a cluster.
fn check_identity(status: &v1::NodeStatusReply, member: &v1::Member, cluster_id: &Bytes) -> Result<()> {
    let Some(node) = &status.node else { return Ok(()) };
    let is_of_other_cluster =
        !node.cluster_id.is_empty() && !cluster_id.is_empty() && node.cluster_id != *cluster_id;
    let is_other_member =
        node.node_number != 0 && member.node_number != 0 && node.node_number != member.node_number;
    let identity = match (is_of_other_cluster, is_other_member) {
        (false, false) => return Ok(()),
        (false, true) => format!("{}, number {}", node.node_id, node.node_number),
        (true, _) => format!("{} of a different cluster with the same name", node.node_id),
    };
    let message = format!("a different node responds at {}: {identity}", member.address);
    Err(Error::new(ErrorCode::Unavailable, message))
}

/// How long to wait for the meta group to elect a leader. It is short, so that a cluster without a quorum fails
/// quickly.
const ELECTION_MAX: Duration = Duration::from_secs(3);

/// The pause before all nodes are tried again.
const ELECTION_PAUSE: Duration = Duration::from_millis(100);

/// How long one node may take for a request that concerns the cluster's metadata.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(6);

/// The state of a request that tries the nodes in turn: the most useful error so far, and whether a leader election may
/// have caused it.
struct Round {
    began: Instant,
    /// The caller's timeout for all nodes together.
    timeout: Duration,
    best_error: Option<Error>,
    is_refused: bool,
}

impl Round {
    fn begin(timeout: Duration) -> Self {
        Self { began: Instant::now(), timeout, best_error: None, is_refused: false }
    }

    /// Returns the timeout for the next node out of `nodes` nodes, or `None` if the round has too little time left. If
    /// one node hangs, a third of the caller's timeout remains for the others.
    fn node_limit(&self, nodes: usize) -> Option<Duration> {
        let share = if nodes == 1 { self.timeout } else { self.timeout / 3 * 2 };
        let remaining = self.timeout.saturating_sub(self.began.elapsed());
        (self.best_error.is_none() || self.has_time(Duration::ZERO))
            .then(|| remaining.min(share).min(ADMIN_TIMEOUT))
    }

    /// Whether enough time remains after `pause` to send another request. A metadata change sent with less time could
    /// time out and have an unknown outcome.
    fn has_time(&self, pause: Duration) -> bool {
        self.timeout.saturating_sub(self.began.elapsed() + pause) > (self.timeout / 10).min(ELECTION_MAX)
    }

    fn record(&mut self, node_failure: NodeFailure) {
        self.is_refused |= node_failure.delivery == Delivery::Refused;
        self.best_error = Some(more_actionable(self.best_error.take(), node_failure.error));
    }

    /// Waits before all nodes are tried again, or returns the most useful error if another round would not help.
    async fn next(&mut self) -> Result<()> {
        let best_error = self.best_error.take().expect("there is at least one node");
        let may_recover = self.is_refused && is_temporary(&best_error) && self.began.elapsed() < ELECTION_MAX;
        if !may_recover || !self.has_time(ELECTION_PAUSE) {
            return Err(best_error);
        }
        self.is_refused = false;
        tokio::time::sleep(ELECTION_PAUSE).await;
        Ok(())
    }
}

/// Whether a retry on another node, or on the same node later, may succeed.
fn is_temporary(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Unavailable | ErrorCode::NotReady)
}

impl Cluster {
    /// Returns a member's status. Fails if a different node responds at its address.
    pub(crate) async fn member_status(
        &self,
        member: &v1::Member,
        cluster_id: &Bytes,
        limit: Duration,
    ) -> Result<v1::NodeStatusReply> {
        let target = Target { node_number: member.node_number, address: member.address.clone(), core: None };
        let is_identified = member.node_number != 0 && !cluster_id.is_empty();
        let recipient =
            if is_identified { Recipient::Member(cluster_id.clone()) } else { Recipient::Address };
        let status = self.status_of_node(&target, &recipient, limit).await?;
        check_identity(&status, member, cluster_id).map(|()| status)
    }

    /// Returns the status of the node at `address`.
    pub(crate) async fn node_status(&self, address: &str, limit: Duration) -> Result<v1::NodeStatusReply> {
        let (target, recipient) = self.resolve_address(address);
        self.status_of_node(&target, &recipient, limit).await
    }

    async fn status_of_node(
        &self,
        target: &Target,
        recipient: &Recipient,
        limit: Duration,
    ) -> Result<v1::NodeStatusReply> {
        let request = Request::NodeStatus(v1::NodeStatus { shards: true, ..Default::default() });
        match self.send_once(target, recipient, request, limit).await? {
            Response::NodeStatus(status) => Ok(*status),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the status of the node at `address`, with its diagnostics and its copy of the events.
    pub(crate) async fn node_diagnostics(
        &self,
        address: &str,
        request: v1::DiagnosticsRequest,
        limit: Duration,
    ) -> Result<v1::NodeStatusReply> {
        let (target, recipient) = self.resolve_address(address);
        let request =
            v1::NodeStatus { diagnostics: Some(request), events_after: Some(0), ..Default::default() };
        match self.send_once(&target, &recipient, Request::NodeStatus(request), limit).await? {
            Response::NodeStatus(status) => Ok(*status),
            other => Err(unexpected(&other)),
        }
    }

    /// Starts a scrub on the node at `address`.
    pub(crate) async fn scrub(&self, address: &str, limit: Duration) -> Result<()> {
        let (target, recipient) = self.resolve_address(address);
        match self.send_once(&target, &recipient, Request::Scrub(v1::Scrub {}), limit).await? {
            Response::Scrub(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends an admin command to the node at `address`.
    pub(crate) async fn send_node_command(
        &self,
        address: &str,
        command: Order,
        limit: Duration,
    ) -> Result<()> {
        let (target, recipient) = match &command {
            // These commands are for a node that is not a member yet, so do not treat the address as that of a lost
            // member.
            Order::Create(_) | Order::Join(_) => {
                (Target { node_number: 0, address: address.to_owned(), core: None }, Recipient::Address)
            }
            Order::Erase(_) | Order::Compact(_) | Order::Erasure(_) => self.resolve_address(address),
        };
        let command = v1::NodeOrder { order: Some(command) };
        match self.send_once(&target, &recipient, Request::NodeOrder(command), limit).await? {
            Response::NodeOrder(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Starts or polls a step of an erasure on the node at `address`.
    pub(crate) async fn erasure_step(
        &self,
        address: &str,
        step: v1::ErasureStep,
        limit: Duration,
    ) -> Result<v1::ErasureStatus> {
        let (target, recipient) = self.resolve_address(address);
        let command = v1::NodeOrder { order: Some(Order::Erasure(step)) };
        match self.send_once(&target, &recipient, Request::NodeOrder(command), limit).await? {
            Response::NodeOrder(v1::NodeOrderReply { erasure: Some(status), .. }) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// Starts or polls a manual compaction of the node at `address`.
    pub(crate) async fn compact(
        &self,
        address: &str,
        request: v1::NodeCompact,
        limit: Duration,
    ) -> Result<v1::CompactionStatus> {
        let (target, recipient) = self.resolve_address(address);
        let command = v1::NodeOrder { order: Some(Order::Compact(request)) };
        match self.send_once(&target, &recipient, Request::NodeOrder(command), limit).await? {
            Response::NodeOrder(v1::NodeOrderReply { compaction: Some(status), .. }) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the cluster metadata through any node.
    pub(crate) async fn read_cluster(
        &self,
        read: v1::ClusterRead,
        timeout: Duration,
    ) -> Result<v1::MetaSnapshot> {
        match self.read_from_any_node(Request::ClusterRead(read), timeout).await? {
            Response::ClusterRead(reply) => Ok(reply.state.unwrap_or_default()),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the events from the nodes in turn, each within `limit`, until one has a current copy or `timeout` has
    /// passed. Returns the most recent copy.
    pub(crate) async fn events(&self, after: u64, limit: Duration, timeout: Duration) -> Result<Events> {
        let request = Request::NodeStatus(v1::NodeStatus { events_after: Some(after), ..Default::default() });
        let (began, mut best, mut error) = (Instant::now(), None::<Events>, None);
        let recipient = self.bound_recipient().await?;
        let last_id = |list: &v1::EventList| list.events.last().map(|event| event.id);
        for target in self.informants() {
            let result = self.send_tracked(&target, &recipient, request.clone(), limit).await;
            match result.map_err(|node_failure| node_failure.error) {
                Ok(Response::NodeStatus(status)) => match status.events {
                    Some(list) => {
                        let node_id = status.node.unwrap_or_default().node_id;
                        let events = Events { list, node_id, is_current: status.metadata_age_ms == 0 };
                        if events.is_current {
                            return Ok(events);
                        }
                        best =
                            best.filter(|best| last_id(&best.list) >= last_id(&events.list)).or(Some(events));
                    }
                    None => {
                        let message = "the node has not joined a cluster yet";
                        error = Some(more_actionable(error, Error::new(ErrorCode::NotReady, message)));
                    }
                },
                Ok(other) => return Err(unexpected(&other)),
                Err(failure @ Error::Denied(_)) => return Err(failure),
                Err(failure) => error = Some(more_actionable(error, failure)),
            }
            if began.elapsed() >= timeout {
                break;
            }
        }
        best.ok_or_else(|| error.expect("there is at least one node"))
    }

    /// Sends a read that any node can serve. Tries the nodes in turn, until one succeeds or `timeout` has passed.
    pub(crate) async fn read_from_any_node(
        &self,
        mut request: Request,
        timeout: Duration,
    ) -> Result<Response> {
        let mut round = Round::begin(timeout);
        let recipient = self.bound_recipient().await?;
        loop {
            let targets = self.informants();
            for target in &targets {
                let Some(limit) = round.node_limit(targets.len()) else { break };
                request.set_timeout_ms(server_timeout_ms(milliseconds(limit)));
                match self.send_tracked(target, &recipient, request.clone(), limit).await {
                    Ok(response) => return Ok(response),
                    Err(node_failure) => round.record(node_failure),
                }
            }
            round.next().await?;
        }
    }

    /// Changes the cluster metadata through the first node that accepts the request. If a node does not respond, the
    /// change is repeated on another node with the same id, unless the lost response had a secret.
    pub(crate) async fn change_cluster(
        &self,
        change: Change,
        timeout: Duration,
    ) -> Result<v1::ClusterChangeReply> {
        let makes_secret = match &change {
            Change::CreateToken(token) => token.digest.is_empty(),
            Change::RotateToken(rotation) => rotation.digest.is_empty(),
            _ => false,
        };
        let is_retirement = matches!(
            change,
            Change::Retire(_) | Change::Trial(v1::ClusterTrial { change: Some(Trial::Retire(_)) })
        );
        let unknown = |message| Error::new(ErrorCode::UnknownOutcome, message);
        let (mut round, mut attempts) = (Round::begin(timeout), self.begin_change(change));
        // Retiring a lost member is how an old cluster reaches the version that this client requires.
        if !is_retirement {
            self.with_topology(&mut self.call(CallKind::Read, Some(timeout)), |_| ()).await?;
        }
        // All attempts go to one cluster, because a successor would not recognize the change's id.
        let recipient = self.bound_recipient().await?;
        let failure = 'rounds: loop {
            let mut failed = None;
            let targets = self.informants();
            for target in &targets {
                let Some(limit) = round.node_limit(targets.len()) else { break };
                let request = attempts.request(server_timeout_ms(milliseconds(limit)));
                let node_failure = match self.send_tracked(target, &recipient, request, limit).await {
                    Ok(Response::ClusterChange(reply)) => return Ok(reply),
                    Ok(other) => return Err(unexpected(&other)),
                    Err(node_failure) => node_failure,
                };
                match node_failure.delivery {
                    Delivery::Unknown => attempts.abandon(),
                    Delivery::Outdated { log_time_ms } if attempts.renew(log_time_ms) => continue 'rounds,
                    Delivery::Outdated { .. } | Delivery::Refused | Delivery::NotSent => {}
                }
                if attempts.may_be_applied() && makes_secret {
                    let error = node_failure.error;
                    return Err(unknown(format!(
                        "the token may now have a secret that was never returned; rotate it to get a new one: {error}"
                    )));
                }
                if !is_temporary(&node_failure.error) {
                    failed = Some(node_failure.error);
                    break;
                }
                round.record(node_failure);
            }
            match failed {
                Some(error) => break error,
                None => match round.next().await {
                    Ok(()) => {}
                    Err(error) => break error,
                },
            }
        };
        // The last node may have rejected the change because an earlier attempt had applied it.
        Err(if attempts.may_be_applied() {
            unknown(format!("the change may have been applied: {failure}"))
        } else {
            failure
        })
    }

    /// Compares the replicas of one shard.
    pub(crate) async fn verify(&self, shard: u32) -> Result<v1::VerifyReply> {
        let mut call = self.call(CallKind::Read, None);
        self.with_topology(&mut call, |_| ()).await?;
        let request = Request::Verify(v1::Verify { shard, timeout_ms: 0 });
        match self.run(call, CallKind::Read, shard, request).await? {
            Response::Verify(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Makes the replica on the node at `address` the only member of its shard's Raft group.
    pub(crate) async fn recover_shard(
        &self,
        address: &str,
        command: v1::ShardOrder,
        limit: Duration,
    ) -> Result<v1::ShardView> {
        let (target, recipient) = self.resolve_address(address);
        match self.send_once(&target, &recipient, Request::ShardOrder(command), limit).await? {
            Response::ShardView(view) => Ok(view),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends an admin command to a shard's leader.
    pub(crate) async fn send_shard_command(&self, command: v1::ShardOrder) -> Result<v1::ShardView> {
        let mut call = self.call(CallKind::Read, None);
        self.with_topology(&mut call, |_| ()).await?;
        match self.run(call, CallKind::Read, command.shard, Request::ShardOrder(command)).await? {
            Response::ShardView(view) => Ok(view),
            other => Err(unexpected(&other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_nodes_share_the_callers_timeout() {
        for (timeout_ms, nodes, expected) in
            [(10_000, 5, vec![6_000, 4_000]), (900, 3, vec![600, 300]), (900, 1, vec![900])]
        {
            let (mut round, mut limits) = (Round::begin(Duration::from_millis(timeout_ms)), Vec::new());
            while let Some(limit) = round.node_limit(nodes) {
                limits.push(limit.as_millis());
                tokio::time::advance(limit).await;
                round.record(NodeFailure {
                    error: Error::new(ErrorCode::Unavailable, ""),
                    delivery: Delivery::Refused,
                });
            }
            assert_eq!((limits, round.next().await.is_err()), (expected, true));
        }
    }

    #[test]
    fn node_identity_check_skips_missing_fields() {
        let member =
            |node_number| v1::Member { node_number, address: "h:1".to_owned(), ..Default::default() };
        let status = |node_number, cluster_id: &'static str| v1::NodeStatusReply {
            node: Some(v1::NodeIdentity {
                node_number,
                node_id: "n".to_owned(),
                cluster_id: cluster_id.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let silent = v1::NodeStatusReply::default();
        let known = Bytes::from("ours");
        for (reported, number, cluster_id) in [
            (&silent, 2, &known),
            (&status(0, ""), 2, &known),
            (&status(2, "ours"), 2, &known),
            (&status(2, "ours"), 0, &Bytes::new()),
        ] {
            assert_eq!(check_identity(reported, &member(number), cluster_id), Ok(()), "{reported:?}");
        }
        for (reported, identity) in [
            (status(1, "ours"), "n, number 1"),
            (status(1, ""), "n, number 1"),
            (status(2, "theirs"), "n of a different cluster with the same name"),
        ] {
            let error = check_identity(&reported, &member(2), &known).expect_err("it is another node");
            assert_eq!(
                error.to_string(),
                format!("UNAVAILABLE: a different node responds at h:1: {identity}")
            );
        }
    }
}
