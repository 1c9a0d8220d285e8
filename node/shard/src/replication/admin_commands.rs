//! Executes admin commands on the shards that one core leads. `replica::group::admin` has the rules.
//!
//! A command waits, until its deadline, for transient obstacles such as another membership change, a leadership
//! transfer or a new leader. Any other rejection is returned to the sender, which checks the shard and decides again.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::driver::ShardAction;
use krita_node_metadata::order::Order;
use krita_node_metadata::{META_SHARD, MemberState, NodeNumber, node_of};
use krita_node_request::responder::Responder;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::OrderOutcome;
use krita_runtime::{Instant, OwnedFuture, Runtime};

use crate::handles::ReplicaSet;
use crate::replica::group::admin::{Attempt, Progress};
use crate::replica::{Replica, raft_time};

/// The pause between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The most commands in progress on one core.
const RUNNING_MAX: u32 = 256;

/// Retries each command until it has a result.
pub struct AdminCommands {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    /// The number of commands in progress; at most [`RUNNING_MAX`].
    running: Cell<u32>,
}

impl AdminCommands {
    pub fn new(runtime: Runtime, replicas: Rc<ReplicaSet>) -> Self {
        Self { runtime, replicas, running: Cell::new(0) }
    }

    /// Executes a command, and replies with its outcome and the shard's resulting membership.
    pub fn execute(
        self: Rc<Self>,
        shard: ShardNumber,
        command: Order,
        deadline: Instant,
        responder: Responder,
    ) -> OwnedFuture<()> {
        Box::pin(async move {
            if self.running.get() >= RUNNING_MAX {
                return responder.fail(&Failure::shed("too many shard commands are waiting on this core"));
            }
            self.running.set(self.running.get() + 1);
            let result = self.run(shard, command, deadline).await;
            self.running.set(self.running.get() - 1);
            responder.result(result);
        })
    }

    async fn run(
        &self,
        shard: ShardNumber,
        command: Order,
        deadline: Instant,
    ) -> Result<v1::ShardView, Failure> {
        let gone = || Failure::unavailable("the shard is no longer open on this node");
        let Order::Act { configuration_index, action } = command else {
            return self.describe(shard).ok_or_else(gone);
        };
        let mut progress = Progress::Waiting;
        loop {
            let now = self.runtime.now();
            let is_last_attempt = now + RETRY_INTERVAL >= deadline;
            let cluster = self.replicas.serving().as_ref().ok_or_else(gone)?.cluster.clone();
            let result = self.replicas.with_replica(shard, |replica| {
                let may_return = |node: NodeNumber| {
                    cluster.state.member(node).is_some_and(|it| it.state != MemberState::Retired)
                };
                if progress == Progress::Waiting && endangered_copy(replica, action).is_some_and(may_return) {
                    let reason =
                        "cannot remove a replica until the leader's state is repaired; see `kritactl status`";
                    return Some(Ok(replica.view(OrderOutcome::Suspect, reason.to_owned())));
                }
                let is_node = |node: NodeNumber| cluster.has_member(node.0);
                match replica.group_mut().attempt_command(
                    now,
                    (configuration_index, action),
                    &mut progress,
                    is_node,
                ) {
                    Attempt::Finished(outcome, reason) => Some(Ok(replica.view(outcome, reason))),
                    Attempt::Wait(outcome, reason) => {
                        is_last_attempt.then(|| Ok(replica.view(outcome, reason)))
                    }
                    // The transfer may have succeeded, although the replica does not know the new leader yet.
                    Attempt::NotLeader(_) if progress == Progress::Transferring && !is_last_attempt => None,
                    Attempt::NotLeader(failure) => Some(Err(failure)),
                }
            });
            match result.ok_or_else(gone)? {
                Some(result) => return result,
                None => self.runtime.sleep(RETRY_INTERVAL).await,
            }
        }
    }

    fn describe(&self, shard: ShardNumber) -> Option<v1::ShardView> {
        let now = raft_time(self.runtime.now());
        self.replicas.with_replica(shard, |replica| {
            let has_learners = !replica.raft().configuration().learners.is_empty();
            if has_learners && shard != META_SHARD {
                // The sender is waiting for the learners, whose progress a quiescent leader would not see.
                replica.raft_mut().wake(now);
            }
            replica.view(OrderOutcome::Done, String::new())
        })
    }
}

/// The node whose replica the action demotes or removes, if that replica may have the only good copy of some keys.
/// An intact leader is a complete copy itself. Any other leader is soon repaired, or hands over to an intact voter.
fn endangered_copy(replica: &Replica, action: ShardAction) -> Option<NodeNumber> {
    let configuration = replica.raft().configuration();
    let leaving = match action {
        ShardAction::Swap { demote, .. } => demote.filter(|id| configuration.is_voter(*id)),
        // The mark cancels a split whose only seed is corrupt, and the source still has all keys.
        ShardAction::RemoveLearner(_) if replica.lifecycle().is_suspect() && replica.group().is_alone() => {
            None
        }
        // A move whose snapshot needs a lost block can still be cancelled.
        ShardAction::RemoveLearner(id) => {
            (configuration.learners.contains(&id) && replica.damage.lost.is_empty()).then_some(id)
        }
        ShardAction::AddLearner(_) | ShardAction::TransferLeader(_) => None,
    };
    leaving.filter(|_| replica.is_leader() && replica.health().has_incomplete_state()).map(node_of)
}
