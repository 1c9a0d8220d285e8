//! Applies a command that carries several independent writes: the parts of a batch.
//!
//! A part has exactly the effect and the outcome that it would have as a command of its own, and is recorded in the
//! same session or idempotency record. So a retry may group the parts differently, or send one alone, and each is still
//! applied once. The parts share the command's version. Their keys are distinct, so they cannot see one another.

use crate::command::WriteCommand;
use crate::command::parts::Parts;
use crate::{Applied, Changes, KeyVersions, Machine, Outcome};

impl Machine {
    #[inline(never)]
    pub(super) fn apply_parts(
        &mut self,
        index: u64,
        parts: &Parts,
        command: &WriteCommand,
        versions: &impl KeyVersions,
    ) -> Applied {
        let mut changes = Changes::with_capacity(command.operations().len());
        let mut outcomes = Vec::with_capacity(parts.0.len());
        for part in command.split(parts) {
            let applied = self.apply_part(index, &part, versions);
            changes.extend(applied.changes);
            outcomes.push(applied.outcome);
        }
        Applied { changes, version: self.version(), ..Outcome::Parts(outcomes).alone() }
    }

    fn apply_part(&mut self, index: u64, part: &WriteCommand, versions: &impl KeyVersions) -> Applied {
        if self.tag_check.is_some() && !self.admit_during_tag_check(part) {
            return Outcome::NotOwner.alone();
        }
        if !self.ownership.is_plain()
            && let Some(outcome) = self.check_ownership(part)
        {
            return outcome.alone();
        }
        if let Some(outcome) = self.recorded_outcome(part, versions) {
            return outcome.alone();
        }
        if self.unique.is_active()
            && let Err(outcome) = self.check_clearance(part)
        {
            return outcome.alone();
        }
        let mut applied = match part.step() {
            None => self.write(part, versions),
            Some(step) => self.apply_step(index, step, part, versions),
        };
        self.record_outcome(part, versions, &mut applied);
        applied
    }
}
