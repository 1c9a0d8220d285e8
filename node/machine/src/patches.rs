//! Applies a batch whose merge patches the leader has resolved; see the node's `writes::patch`.
//!
//! The leader resolves a patch to a new value or a rejection, which is valid only for the version that the leader read.
//! If the key has another version now, or has expired, the outcome is [`Outcome::LostRace`]. The session does not
//! record that outcome, so the leader can retry under the same request id. Every other outcome is recorded and final,
//! like that of any write.

use crate::command::patch::{PatchStep, Rejection};
use crate::command::{Condition, Operation, WriteCommand};
use crate::expiry::HELD_LEASE;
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
        if let Err(outcome) = self.sessions.admit(incoming, self.log_time_ms, command.may_evict_sessions()) {
            return outcome.alone();
        }
        let applied = self.change(self.version(), self.log_time_ms, operations, versions);
        let applied = match (step, &applied.outcome) {
            (_, Outcome::Locked(_) | Outcome::LostRace) => return applied,
            (
                _,
                Outcome::ConditionFailed { operation: FailedOperation::Index(operation), current_version },
            ) if *current_version != HELD_LEASE && checks_version_read(step, *operation) => {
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

/// Whether this operation's condition is the leader's check of the version that it read, rather than a condition of the
/// client.
fn checks_version_read(step: &PatchStep, operation: u16) -> bool {
    match step {
        PatchStep::Apply(patches) => patches.binary_search(&operation).is_ok(),
        PatchStep::Reject { .. } => true,
    }
}

/// The outcome of a rejected patch. The version conditions in `checks` have passed, so they give the key's current
/// version.
fn rejected(operation: u16, reason: Rejection, checks: &[Operation]) -> Outcome {
    let current_version = match checks.first().map(|check| check.condition) {
        Some(Condition::IfVersion(version) | Condition::IfUnchanged(version)) => version,
        Some(Condition::None | Condition::IfNotVersion(_) | Condition::IfPresent) | None => 0,
    };
    match reason {
        Rejection::Condition => {
            Outcome::ConditionFailed { operation: FailedOperation::Index(operation), current_version }
        }
        Rejection::Value(error) => Outcome::PatchFailed { operation, error },
    }
}
