//! The errors with which a replica rejects a request.

use krita_node_api::rejection::{name_add_key, refusal_of};
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::replica::Replica;
use crate::replica::proposals::AnswerShape;

impl<R: Runtime> Replica<R> {
    pub(super) fn refusal(&self, outcome: &Outcome, shape: &AnswerShape) -> Failure {
        let failure = refusal_of(outcome, self.machine.log_time_ms());
        match failure.code == ErrorCode::ConditionFailed
            || matches!(outcome, Outcome::AddFailed { .. } | Outcome::PatchFailed { .. })
        {
            true => {
                let failure = Failure { operation: shape.position(failure.operation), ..failure };
                name_add_key(failure, |position| shape.add_key(position))
            }
            false => failure,
        }
    }

    /// The failure that says who leads.
    pub(crate) fn not_leader(&self) -> Failure {
        match self.leader_node().filter(|_| !self.is_leader()) {
            Some(node) => {
                Failure::new(ErrorCode::NotLeader, format!("node {node} leads shard {}", self.shard))
                    .with_hint(Some(v1::ServedBy {
                        shard: self.shard,
                        node_number: node,
                        core: 0,
                        epoch: self.served_by.epoch,
                        shard_number: self.shard,
                    }))
            }
            None => Failure::unavailable(format!("shard {} has no known leader", self.shard)),
        }
    }

    pub(crate) fn propose_failure(&self, error: krita_raft::ProposeError) -> Failure {
        match error {
            krita_raft::ProposeError::NotLeader { .. } => self.not_leader(),
            krita_raft::ProposeError::TooMuchPending => {
                Failure::overloaded(format!("too many writes are waiting for shard {}", self.shard))
            }
            krita_raft::ProposeError::Transferring => {
                Failure::unavailable("leadership of the shard is being transferred")
            }
        }
    }
}
