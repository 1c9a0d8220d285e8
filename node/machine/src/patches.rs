//! Applies a batch whose merge patches the leader has resolved; see the node's `writes::patch`.
//!
//! The leader's conclusion, a result or a rejection, holds only for the version that it read. If the key has another
//! version now, or has expired, the outcome is [`Outcome::LostRace`]. The session does not record that, so the leader
//! can try again under the same request id. Every other outcome is recorded and final, like that of any write.

use crate::command::patch::{PatchStep, Rejection};
use crate::command::{Condition, Operation, WriteCommand};
use crate::sessions::Admission;
use crate::{Applied, FailedOperation, KeyVersions, Machine, Outcome};

impl Machine {
    pub(super) fn apply_patch_step(
        &mut self,
        step: &PatchStep,
        command: &WriteCommand,
        versions: &impl KeyVersions,
    ) -> Applied {
        let (incoming, operations) = (self.session_request(command), command.operations());
        if let Some(holder) = self.transactions.locks().conflict(operations) {
            return Outcome::Locked(holder).alone();
        }
        if let Admission::Respond(outcome) =
            self.sessions.admit(incoming, self.log_time_ms, command.may_evict_sessions())
        {
            return outcome.alone();
        }
        let applied = self.change(self.version(), self.log_time_ms, operations, versions);
        let applied = match (step, &applied.outcome) {
            (_, Outcome::Locked(_)) => return applied,
            (_, Outcome::ConditionFailed { operation: FailedOperation::Index(operation), .. })
                if checks_version_read(step, *operation) =>
            {
                return Outcome::LostRace.alone();
            }
            (PatchStep::Apply(_), _) => applied,
            (PatchStep::Reject { operation, reason }, _) => {
                Applied { outcome: rejected(*operation, *reason, operations), ..applied }
            }
        };
        self.sessions.remember(incoming, applied.version, &applied.outcome);
        applied
    }
}

/// Whether the condition of this operation is the leader's, not the client's.
fn checks_version_read(step: &PatchStep, operation: u16) -> bool {
    match step {
        PatchStep::Apply(patches) => patches.binary_search(&operation).is_ok(),
        PatchStep::Reject { .. } => true,
    }
}

/// `checks` have held, so their version is the key's.
fn rejected(operation: u16, reason: Rejection, checks: &[Operation]) -> Outcome {
    let current_version = match checks.first().map(|check| check.condition) {
        Some(Condition::IfVersion(version)) => version,
        Some(Condition::None | Condition::IfNotVersion(_)) | None => 0,
    };
    match reason {
        Rejection::Condition => {
            Outcome::ConditionFailed { operation: FailedOperation::Index(operation), current_version }
        }
        Rejection::Value(error) => Outcome::PatchFailed { operation, error },
    }
}
