//! What operators ask: of one node by its address, of the cluster's own state, and of a shard as a whole.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use tokio::time::Instant;

use crate::cluster::routing::Recipient;
use crate::cluster::{Cluster, Fate, Unanswered, more_telling, server_timeout_ms, unexpected};
use crate::core::call::CallKind;
use crate::core::message::{Request, Response};
use crate::core::retry::milliseconds;
use crate::core::topology::Target;
use crate::error::{Error, Result};
use crate::v1;
use crate::v1::cluster_change::Change;
use crate::v1::node_order::Order;

/// Fails unless the node that told its status is this member of this cluster. Only what both sides know counts: earlier
/// releases do not say who they are, and a new node has neither a number nor a cluster.
fn check_identity(status: &v1::NodeStatusReply, member: &v1::Member, cluster_id: &Bytes) -> Result<()> {
    let Some(node) = &status.node else { return Ok(()) };
    let is_of_other_cluster =
        !node.cluster_id.is_empty() && !cluster_id.is_empty() && node.cluster_id != *cluster_id;
    let is_other_member =
        node.node_number != 0 && member.node_number != 0 && node.node_number != member.node_number;
    let whom = match (is_of_other_cluster, is_other_member) {
        (false, false) => return Ok(()),
        (false, true) => format!("{}, number {}", node.node_id, node.node_number),
        (true, _) => format!("{} of a different cluster with the same name", node.node_id),
    };
    let message = format!("a different node responds at {}: {whom}", member.address);
    Err(Error::new(ErrorCode::Unavailable, message))
}

/// How long the nodes that have the cluster's own state may take to elect a leader. A cluster without a majority
/// shall say so soon.
const ELECTION_MAX: Duration = Duration::from_secs(3);

/// The pause before all of them are asked again.
const ELECTION_PAUSE: Duration = Duration::from_millis(100);

/// How long one node may take for a request that concerns the cluster's metadata.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(6);

/// What the nodes said that were asked one after the other, and whether an election may be why.
struct Round {
    began: Instant,
    /// The caller's timeout for all nodes together.
    timeout: Duration,
    told: Option<Error>,
    is_refused: bool,
}

impl Round {
    fn begin(timeout: Duration) -> Self {
        Self { began: Instant::now(), timeout, told: None, is_refused: false }
    }

    /// Returns how long the next of `nodes` nodes may take, or `None` if the round has too little time left for it.
    /// A node that hangs leaves a third of the timeout to the others.
    fn node_limit(&self, nodes: usize) -> Option<Duration> {
        let share = if nodes == 1 { self.timeout } else { self.timeout / 3 * 2 };
        let remaining = self.timeout.saturating_sub(self.began.elapsed());
        (self.told.is_none() || self.has_time(Duration::ZERO))
            .then(|| remaining.min(share).min(ADMIN_TIMEOUT))
    }

    /// Whether a request after `pause` is worth sending. A change that times out has an unknown outcome.
    fn has_time(&self, pause: Duration) -> bool {
        self.timeout.saturating_sub(self.began.elapsed() + pause) > (self.timeout / 10).min(ELECTION_MAX)
    }

    fn note(&mut self, unanswered: Unanswered) {
        self.is_refused |= unanswered.fate == Fate::Refused;
        self.told = Some(more_telling(self.told.take(), unanswered.error));
    }

    /// Waits for the next round; the error, if there shall be none.
    async fn next(&mut self) -> Result<()> {
        let told = self.told.take().expect("there is at least one node");
        let may_pass = self.is_refused && is_passing(&told) && self.began.elapsed() < ELECTION_MAX;
        if !may_pass || !self.has_time(ELECTION_PAUSE) {
            return Err(told);
        }
        self.is_refused = false;
        tokio::time::sleep(ELECTION_PAUSE).await;
        Ok(())
    }
}

/// Whether another node, or the same one a little later, may answer better.
fn is_passing(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Unavailable | ErrorCode::NotReady)
}

impl Cluster {
    /// What a member says of itself. That a different node responds at its address is an error.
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

    /// What the node at `address` says of itself.
    pub(crate) async fn node_status(&self, address: &str, limit: Duration) -> Result<v1::NodeStatusReply> {
        let (target, recipient) = self.resolve(address);
        self.status_of_node(&target, &recipient, limit).await
    }

    async fn status_of_node(
        &self,
        target: &Target,
        recipient: &Recipient,
        limit: Duration,
    ) -> Result<v1::NodeStatusReply> {
        let request = Request::NodeStatus(v1::NodeStatus { shards: true, ..Default::default() });
        match self.ask(target, recipient, request, limit).await? {
            Response::NodeStatus(status) => Ok(*status),
            other => Err(unexpected(&other)),
        }
    }

    /// Has the node at `address` begin to check all that it stores.
    pub(crate) async fn scrub(&self, address: &str, limit: Duration) -> Result<()> {
        let (target, recipient) = self.resolve(address);
        match self.ask(&target, &recipient, Request::Scrub(v1::Scrub {}), limit).await? {
            Response::Scrub(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Has the node at `address` carry out an operator's order.
    pub(crate) async fn order_node(&self, address: &str, order: Order, limit: Duration) -> Result<()> {
        let (target, recipient) = match &order {
            // These are for a node that is not a member yet, even if a lost member had the same address.
            Order::Create(_) | Order::Join(_) => {
                (Target { node_number: 0, address: address.to_owned(), core: None }, Recipient::Address)
            }
            Order::Erase(_) | Order::Compact(_) => self.resolve(address),
        };
        let order = v1::NodeOrder { order: Some(order) };
        match self.ask(&target, &recipient, Request::NodeOrder(order), limit).await? {
            Response::NodeOrder(_) => Ok(()),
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
        let (target, recipient) = self.resolve(address);
        let order = v1::NodeOrder { order: Some(Order::Compact(request)) };
        let too_old = || {
            let message =
                format!("cannot compact {address}: its version has no manual compaction; upgrade it");
            Error::new(ErrorCode::InvalidArgument, message)
        };
        match self.ask(&target, &recipient, Request::NodeOrder(order), limit).await {
            Ok(Response::NodeOrder(reply)) => reply.compaction.ok_or_else(too_old),
            Ok(other) => Err(unexpected(&other)),
            // A node that knows the request never finds it invalid.
            Err(error) if error.code() == ErrorCode::InvalidArgument => Err(too_old()),
            Err(error) => Err(error),
        }
    }

    /// Which nodes may receive a request for the cluster's metadata. A seed always may, even if it is a node of a
    /// re-created cluster that this client has not noticed yet.
    fn admin_recipient(&self, target: &Target) -> Recipient {
        if self.is_seed(&target.address) { Recipient::Address } else { self.any_node() }
    }

    /// The cluster's own state, from whichever node can say it.
    pub(crate) async fn read_cluster(
        &self,
        read: v1::ClusterRead,
        timeout: Duration,
    ) -> Result<v1::MetaSnapshot> {
        match self.ask_any_node(Request::ClusterRead(read), timeout).await? {
            Response::ClusterRead(reply) => Ok(reply.state.unwrap_or_default()),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a read that any node can serve to one node after another, until one succeeds or `timeout` has passed.
    pub(crate) async fn ask_any_node(&self, mut request: Request, timeout: Duration) -> Result<Response> {
        let mut round = Round::begin(timeout);
        loop {
            let targets = self.informants();
            for target in &targets {
                let Some(limit) = round.node_limit(targets.len()) else { break };
                request.set_timeout_ms(server_timeout_ms(milliseconds(limit)));
                match self.ask_for_change(target, &self.admin_recipient(target), request.clone(), limit).await
                {
                    Ok(response) => return Ok(response),
                    Err(unanswered) => round.note(unanswered),
                }
            }
            round.next().await?;
        }
    }

    /// Changes the cluster's own state, by way of the first node that takes the request. If that does not say what
    /// became of it, another one is asked to do the same again, but not for another secret.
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
        let unknown = |message| Error::new(ErrorCode::UnknownOutcome, message);
        let (mut round, mut may_be_done) = (Round::begin(timeout), false);
        let failure = loop {
            let mut failed = None;
            let targets = self.informants();
            for target in &targets {
                let Some(limit) = round.node_limit(targets.len()) else { break };
                let timeout_ms = server_timeout_ms(milliseconds(limit));
                let request =
                    Request::ClusterChange(v1::ClusterChange { change: Some(change.clone()), timeout_ms });
                let recipient = self.admin_recipient(target);
                let unanswered = match self.ask_for_change(target, &recipient, request, limit).await {
                    Ok(Response::ClusterChange(reply)) => return Ok(reply),
                    Ok(other) => return Err(unexpected(&other)),
                    Err(unanswered) => unanswered,
                };
                may_be_done |= unanswered.fate == Fate::MaybeDone;
                if may_be_done && makes_secret {
                    let error = unanswered.error;
                    return Err(unknown(format!(
                        "the token may now have a secret that was never returned; rotate it to get a new one: {error}"
                    )));
                }
                if !is_passing(&unanswered.error) {
                    failed = Some(unanswered.error);
                    break;
                }
                round.note(unanswered);
            }
            match failed {
                Some(error) => break error,
                None => match round.next().await {
                    Ok(()) => {}
                    Err(error) => break error,
                },
            }
        };
        // The last node may have refused it because an earlier one had done it.
        Err(if may_be_done {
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

    /// Has the node at `address` make its replica of a shard the whole group.
    pub(crate) async fn recover_shard(
        &self,
        address: &str,
        order: v1::ShardOrder,
        limit: Duration,
    ) -> Result<v1::ShardView> {
        let (target, recipient) = self.resolve(address);
        match self.ask(&target, &recipient, Request::ShardOrder(order), limit).await? {
            Response::ShardView(view) => Ok(view),
            other => Err(unexpected(&other)),
        }
    }

    /// Has a shard's leader, wherever it is, carry out an order.
    pub(crate) async fn order_shard(&self, order: v1::ShardOrder) -> Result<v1::ShardView> {
        let mut call = self.call(CallKind::Read, None);
        self.with_topology(&mut call, |_| ()).await?;
        match self.run(call, CallKind::Read, order.shard, Request::ShardOrder(order)).await? {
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
                round.note(Unanswered { error: Error::new(ErrorCode::Unavailable, ""), fate: Fate::Refused });
            }
            assert_eq!((limits, round.next().await.is_err()), (expected, true));
        }
    }

    #[test]
    fn only_what_both_sides_know_tells_nodes_apart() {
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
        for (told, number, cluster_id) in [
            (&silent, 2, &known),
            (&status(0, ""), 2, &known),
            (&status(2, "ours"), 2, &known),
            (&status(2, "ours"), 0, &Bytes::new()),
        ] {
            assert_eq!(check_identity(told, &member(number), cluster_id), Ok(()), "{told:?}");
        }
        for (told, whom) in [
            (status(1, "ours"), "n, number 1"),
            (status(1, ""), "n, number 1"),
            (status(2, "theirs"), "n of a different cluster with the same name"),
        ] {
            let error = check_identity(&told, &member(2), &known).expect_err("it is another node");
            assert_eq!(error.to_string(), format!("UNAVAILABLE: a different node responds at h:1: {whom}"));
        }
    }
}
