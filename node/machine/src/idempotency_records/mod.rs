//! Idempotency records: what makes a write with an idempotency key apply once.
//!
//! A command can carry a [`Fingerprint`](crate::command::fingerprint::Fingerprint). If the shard has a live record for
//! it at the command's anchor, the command returns the recorded outcome and changes nothing. Otherwise it is applied,
//! and the same log entry stores its outcome, unless a retry could end differently. All copies of a request have the
//! same anchor, only the anchor's owner applies them, and records move with their hash range. So at most one copy is
//! applied until the record expires.
//!
//! A *binding* is a record at a position that only the idempotency key determines. It ties the key to one request. A
//! step stores it before the write, or the write itself does; see [`WriteCommand::with_binding`].
//!
//! The records are in a secondary key space. The machine only counts them in its [`Ledger`], and reads those that
//! [`WriteCommand::record_keys`] names.
//!
//! The fingerprint's id is the first 16 bytes of the SHA-256 of the token's name and the key. Two different requests
//! with one key share only that id, so only the shard that it selects can decide between them. Unless the write goes to
//! that shard, it needs two commits in sequence. If they ran in parallel, a new leader could lose the binding of an
//! applied write. If the write's shard stored the binding, every write would have to check all shards. A binding stays
//! after a retryable error, because another copy of the write may still be applied. A client that needs no such check
//! can waive the binding, and its write then takes one commit on its own shard.

use krita_proto::ring::HashRange;

use crate::command::fingerprint::{Fingerprint, IdempotencyStep, TokenTag};
use crate::command::transfer::{TransferAction, TransferStep};
use crate::command::{Action, Expiry, Operation, WriteCommand};
use crate::{Applied, Changes, KeyVersions, Machine, Outcome};

mod ledger;
mod record;
#[cfg(test)]
mod tests;

pub(super) use ledger::SECTION_BYTES_MAX;
pub use ledger::{Ledger, Usage};
pub use record::{
    RECORD_KEY_BYTES, RECORD_PAGE_BYTES_MAX, RECORD_PAGE_ITEMS_MAX, Record, RecordKey, RecordPage,
};

impl Machine {
    /// The counts of the shard's idempotency records.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Whether a record may be deleted at this log time: it has expired, or its hash range has moved to another shard.
    pub fn is_obsolete(&self, record: &Record, now_ms: u64) -> bool {
        let position = record.key().position();
        let is_moving = self.ownership.stage().moving_range().is_some_and(|range| range.contains(position));
        record.has_expired(now_ms) || !(is_moving || self.ownership.owns(HashRange::at(position)))
    }

    /// The outcome of an earlier command with the same fingerprint, or the reason why a write cannot bind its key.
    #[inline]
    pub(super) fn recorded_outcome(
        &self,
        command: &WriteCommand,
        stored: &impl KeyVersions,
    ) -> Option<Outcome> {
        let (fingerprint, key) = command.fingerprint()?;
        if let Some(binding) = command.binding_key() {
            if !self.ownership.owns(HashRange::at(binding.position())) {
                return Some(Outcome::NotOwner);
            }
            let rejection =
                self.binding_outcome(fingerprint, stored).filter(|it| !matches!(it, Outcome::Applied(_)));
            if rejection.is_some() {
                return rejection;
            }
        }
        stored.record(key)?.outcome_for(fingerprint, self.log_time_ms)
    }

    /// Records the outcome of a command with a fingerprint, if it is final. A write's binding is stored in any case.
    #[inline]
    pub(super) fn record_outcome(
        &mut self,
        command: &WriteCommand,
        stored: &impl KeyVersions,
        applied: &mut Applied,
    ) {
        let Some((fingerprint, key)) = command.fingerprint() else { return };
        if command.binding_key().is_some() && self.binding_outcome(fingerprint, stored).is_none() {
            self.store_binding(fingerprint, stored, &mut applied.changes);
        }
        if is_final(command, &applied.outcome) {
            let record = Record::new(key, fingerprint, self.log_time_ms, applied.version, &applied.outcome);
            self.store_record(&record, stored, &mut applied.changes);
            self.add_idempotency_record_to_history(&record, &mut applied.changes);
        }
    }

    pub(super) fn apply_idempotency_step(
        &mut self,
        step: &IdempotencyStep,
        command: &WriteCommand,
        stored: &impl KeyVersions,
    ) -> Applied {
        let token = command.fingerprint().map_or(TokenTag::NONE, |(fingerprint, _)| fingerprint.token);
        match step {
            IdempotencyStep::Binding { records_max } if self.ledger.records_of(token) >= *records_max => {
                Outcome::NoRoom.alone()
            }
            IdempotencyStep::Binding { .. } => Outcome::Applied(Vec::new()).alone(),
            IdempotencyStep::Bindings { records_max, fingerprints } => {
                self.bind_all(fingerprints, *records_max, stored)
            }
            IdempotencyStep::Restore(records) => {
                let mut applied = Outcome::Finished.alone();
                for record in records {
                    self.store_record(record, stored, &mut applied.changes);
                    self.add_idempotency_record_to_history(record, &mut applied.changes);
                }
                applied
            }
            IdempotencyStep::Sweep(keys) | IdempotencyStep::Delete(keys) => {
                let mut applied = Outcome::Finished.alone();
                // Check each record again, because its idempotency key may have been reused since the leader read the
                // record.
                for record in keys.iter().filter_map(|key| stored.record(*key)) {
                    if matches!(step, IdempotencyStep::Delete(_))
                        || self.is_obsolete(&record, self.log_time_ms)
                    {
                        self.ledger.remove(&record);
                        self.mix(0, 9 << 32, record.key().as_bytes());
                        applied.changes.extend(record.removals(0));
                    }
                }
                self.ledger.set_swept_to(keys.last().copied().unwrap_or_default());
                applied
            }
        }
    }

    /// Stores the records of a transfer step that was just applied.
    pub(super) fn import_records(
        &mut self,
        step: &TransferStep,
        stored: &impl KeyVersions,
        applied: &mut Applied,
    ) {
        if let (TransferAction::Import(import), Outcome::Finished) = (&step.action, &applied.outcome) {
            import.records.iter().for_each(|record| self.store_record(record, stored, &mut applied.changes));
        }
    }

    fn bind_all(
        &mut self,
        fingerprints: &[Fingerprint],
        records_max: u64,
        stored: &impl KeyVersions,
    ) -> Applied {
        let (mut changes, mut outcomes) =
            (Changes::with_capacity(fingerprints.len()), Vec::with_capacity(fingerprints.len()));
        for fingerprint in fingerprints {
            let is_new = self.ownership.owns(HashRange::at(fingerprint.binding_position()))
                && self.binding_outcome(fingerprint, stored).is_none()
                && self.ledger.records_of(fingerprint.token) < records_max;
            if is_new {
                self.store_binding(fingerprint, stored, &mut changes);
            }
            outcomes.push(if is_new { Outcome::Finished } else { Outcome::Over });
        }
        Applied { changes, ..Outcome::Parts(outcomes).alone() }
    }

    /// The outcome of binding a fingerprint's key again; `None` if the key has no live binding.
    fn binding_outcome(&self, fingerprint: &Fingerprint, stored: &impl KeyVersions) -> Option<Outcome> {
        stored.record(fingerprint.binding_key())?.outcome_for(fingerprint, self.log_time_ms)
    }

    /// Stores the same record as [`IdempotencyStep::Binding`] does.
    fn store_binding(&mut self, fingerprint: &Fingerprint, stored: &impl KeyVersions, changes: &mut Changes) {
        let binding = Record::new(
            fingerprint.binding_key(),
            fingerprint,
            self.log_time_ms,
            0,
            &Outcome::Applied(Vec::new()),
        );
        self.store_record(&binding, stored, changes);
        self.add_idempotency_record_to_history(&binding, changes);
    }

    fn store_record(&mut self, record: &Record, stored: &impl KeyVersions, changes: &mut Changes) {
        self.ledger.add(record);
        if let Some(replaced) = stored.record(record.key()) {
            self.ledger.remove(&replaced);
            changes.extend(replaced.removals(record.chunks()));
        }
        self.mix(record.key().position(), 8 << 32, record.value());
        changes.extend(record.inserts());
    }
}

/// Whether every retry must get this outcome. A failure to acquire a lease that is already held is not final, because
/// the request waits and tries again.
fn is_final(command: &WriteCommand, outcome: &Outcome) -> bool {
    let is_grant = || {
        matches!(
            command.operations(),
            [Operation { action: Action::PutExpiring(_, Expiry::Lease { .. }), .. }]
        )
    };
    match outcome {
        Outcome::Applied(_) | Outcome::AddFailed { .. } | Outcome::PatchFailed { .. } => true,
        Outcome::UniqueViolation { .. } => true,
        Outcome::ConditionFailed { .. } => !is_grant(),
        Outcome::LostRace
        | Outcome::SessionUnknown
        | Outcome::SessionsFull
        | Outcome::SequenceOutOfWindow
        | Outcome::OtherRequest
        | Outcome::KeyReused
        | Outcome::Locked(_)
        | Outcome::Prepared { .. }
        | Outcome::Finished
        | Outcome::Settled(_)
        | Outcome::Over
        | Outcome::NoRoom
        | Outcome::Parts(_)
        | Outcome::NotOwner => false,
    }
}
