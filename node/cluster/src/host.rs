//! What the cluster components need from the rest of the node. The core implements these traits; unit tests fake them.

use std::sync::Arc;
use std::time::Duration;

use krita_engine::{LogError, ShardId, Store};
use krita_node_failure::Failure;
use krita_node_metadata::{Command, Effect, META_SHARD, MetaState, Outcome};
use krita_node_request::core_messages::{NodeRequest, Serve};
use krita_node_request::message::Message;
use krita_node_security::audit::AuditEvent;
use krita_proto::frame::RequestMessage;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::Term;
use krita_runtime::{CoreId, Instant};

/// This core's replica of shard 0, the meta group.
pub trait MetaGroup {
    /// The term and the applied state, if the replica is the leader.
    fn leader_state(&self) -> Option<(Term, Arc<MetaState>)>;

    /// The applied state, for a request that only the leader may serve.
    fn require_leader(&self) -> Result<Arc<MetaState>, Failure> {
        let state = self.leader_state().map(|(_, state)| state);
        state.ok_or_else(|| Failure::unavailable("the leader of shard 0 has changed"))
    }

    /// The replica's applied state, whether or not it leads, and the `ServedBy` for its responses.
    fn local_state(&self) -> Option<(Arc<MetaState>, v1::ServedBy)>;

    /// Waits until the replica has applied every command that was acknowledged before this call.
    async fn read_barrier(&self, deadline: Instant) -> Result<(), Failure>;

    /// Proposes a command and waits until the replica has applied it.
    ///
    /// # Errors
    /// The replica is not the leader, or the outcome is unknown.
    async fn propose_command(&self, command: &Command) -> Result<Outcome, Failure> {
        self.propose_once(command, None).await
    }

    /// Like [`Self::propose_command`]. With a record, the command is applied by [`MetaState::apply_once`].
    async fn propose_once(
        &self,
        command: &Command,
        record: Option<v1::MetaChangeRecord>,
    ) -> Result<Outcome, Failure>;

    /// The free space beyond the reserve on the fullest disk that could get a replica, as the leader has observed it.
    fn least_free_bytes(&self, state: &MetaState) -> Option<u64>;

    /// Records one attempt of a background task of the leader; see [`krita_runtime::TaskFailures`].
    fn record_attempt(&self, action: &'static str, shard: ShardNumber, error: Option<&str>);

    /// Proposes a command and logs the outcome. Returns whether the state changed.
    async fn try_command(&self, command: &Command) -> bool {
        let outcome = self.propose_command(command).await;
        self.record_attempt(
            "change the cluster metadata",
            META_SHARD,
            outcome.as_ref().err().map(Failure::logged),
        );
        match outcome {
            Ok(Ok(effect)) => {
                tracing::debug!(?command, ?effect, "cluster metadata changed");
                effect != Effect::Unchanged
            }
            Ok(Err(refusal)) => {
                tracing::debug!(?command, %refusal, "rejected a metadata change");
                false
            }
            Err(failure) => {
                tracing::debug!(?command, reason = failure.message, "cannot propose a metadata change");
                false
            }
        }
    }
}

/// Sends requests to the leader of a shard on any node, with the node's own permissions and without retries.
pub trait ShardRequests {
    /// Sends a request of the native protocol, whose `timeout_ms` bounds the wait.
    async fn send_request<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: &M,
    ) -> Result<M::Reply, Failure>;

    /// Makes every later version in a data shard greater than `floor`. Fails unless the shard owns the hash range.
    async fn advance_versions(
        &self,
        part: (ShardNumber, HashRange),
        floor: u64,
        timeout: Duration,
    ) -> Result<(), Failure>;
}

/// Asks shard 0 whether continuous backup is enabled, because the local metadata may be outdated.
pub async fn is_archived(shards: &impl ShardRequests) -> Result<bool, Failure> {
    let read = v1::ClusterRead { without_shards: true, timeout_ms: 1_000, ..Default::default() };
    let reply = shards.send_request(&read).await.map_err(|failure| failure.retryable(&failure.message))?;
    Ok(reply.state.is_some_and(|state| state.archive.is_some()))
}

/// The node's audit log.
pub trait AuditTrail {
    /// Records a change that the cluster has made by itself.
    fn audit(&self, event: AuditEvent);
}

/// Sends requests to the cores of this node, including the calling one.
pub trait CoreRequests {
    /// Returns `None` if the core fails the request or does not respond in time.
    async fn query_core<M: prost::Message + Default>(&self, core: CoreId, request: NodeRequest) -> Option<M>;
}

/// Starts the node's service once the bootstrap is complete.
pub trait Startup {
    /// Opens the logs of core 0 and starts its tasks.
    fn start_serving(&self, serve: Arc<Serve>);
}

/// How the core acts on the cluster's membership.
pub trait MembershipFollower {
    /// Applies the state that was just stored in the core's [`krita_node_request::MetaView`].
    fn on_new_metadata(&self);

    /// Whether the core has learned that the cluster removed this node.
    fn is_node_removed(&self) -> bool;
}

/// Writes checkpoints outside their schedule.
pub trait Checkpoints {
    /// Waits for any checkpoint in progress, and then checkpoints the shard if it has changed.
    async fn checkpoint_now(&self, store: &Store, shard: ShardId) -> Result<(), LogError>;
}

/// What the changes of replicas must know about splits.
pub trait Splits {
    /// Whether a shard's members must not change yet, because it is about to get a seed.
    async fn awaits_seed(&self, state: &MetaState, shard: ShardNumber) -> bool;
}
