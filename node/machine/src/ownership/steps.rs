//! Applies the steps of a transfer. [`super`] explains the protocol.
//!
//! | outcome | meaning |
//! |---|---|
//! | `Finished` | The step has taken effect, now or before. |
//! | `Over` | The step does not fit the shard's stage or range, and changed nothing. |
//! | `NoRoom` | Retry later: a transfer or a purge is in progress, the sessions do not fit, or an index is missing. |
//! | `Locked` | Retry once that transaction has ended. |

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use bytes::Bytes;
use krita_engine::{Change, Deadline};
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, SliceNumber};

use super::journal::{self, JournalPosition};
use super::{Incoming, Leftovers, Ownership, Stage, State};
use crate::command::step::Step;
use crate::command::transfer::{
    Import, KeyState, LeaseTtls, Outgoing, Purge, TakeOver, TransferAction, TransferId, TransferStep,
};
use crate::command::{Expiry, Operation};
use crate::evaluate::put;
use crate::expiry::{deadline_after, requeue};
use crate::{Applied, Changes, Machine, Outcome};

/// `Err` holds the outcome of a step that changed nothing.
type StepResult = Result<(), Outcome>;

impl Machine {
    /// Builds the take-over step for the target, which must have applied `imports` imports; `None` unless this shard
    /// has sealed the range.
    pub fn take_over(&self, imports: u64) -> Option<TransferAction> {
        let Stage::Sealed(Outgoing { range, .. }) = self.ownership.stage() else { return None };
        let (version, log_time_ms, history) =
            (self.version(), self.log_time_ms, self.history_handover(*range));
        let verified = self.unique.passed();
        Some(TransferAction::TakeOver(TakeOver { imports, version, log_time_ms, history, verified }))
    }

    /// Applies a transfer step. For an import, the returned changes start with its puts, which keep their own versions.
    pub fn apply_transfer_step(&mut self, step: &TransferStep, puts: &[Operation]) -> Applied {
        if !self.learn_range(step.shard, step.slice_count) {
            return Outcome::Over.alone();
        }
        let mut changes = Changes::new();
        let result = self.perform(step, puts, &mut changes);
        self.mix(step.id.0, u64::from(step.action.kind()) << 32 | u64::from(result.is_ok()), &[]);
        match result {
            Ok(()) => Applied { changes, version: self.version(), ..Outcome::Finished.alone() },
            Err(outcome) => outcome.alone(),
        }
    }

    /// Makes a plain shard own exactly its slice. Returns false if it has none.
    pub(crate) fn learn_range(&mut self, shard: ShardNumber, slice_count: u32) -> bool {
        if self.ownership.is_plain() {
            if shard.0 > slice_count {
                return false;
            }
            let slice = shard.plain_slice();
            self.ownership =
                Ownership::new(slice_count, Some(slice.range(slice_count))).with_placement(self.placement());
            self.sessions.assign_to(slice);
        }
        true
    }

    /// Starts a purge of the keys that the shard does not own, unless it owns nothing or is in a transfer.
    pub(crate) fn start_purge(&mut self) {
        if self.ownership.range().is_some() && self.ownership.stage().moving_range().is_none() {
            self.state().leftovers = Some(Leftovers { round: self.applied_index, next: Bytes::new() });
        }
    }

    fn perform(&mut self, step: &TransferStep, puts: &[Operation], changes: &mut Changes) -> StepResult {
        let state = self.state();
        if step.slice_count != state.slice_count {
            return Err(Outcome::Over);
        }
        match (step.id.cmp(&state.last_transfer), &step.action) {
            (Ordering::Less, _) => Err(Outcome::Over),
            (Ordering::Equal | Ordering::Greater, TransferAction::Reset(owned)) => {
                self.reset(step.id, *owned, changes)
            }
            (Ordering::Greater, action) => state.begin(step.id, action),
            (Ordering::Equal, TransferAction::Accept(_) | TransferAction::Offer(_))
                if state.stage == Stage::None =>
            {
                state.begin(step.id, &step.action)
            }
            (Ordering::Equal, action) => self.advance(action, puts, changes),
        }
    }

    /// Applies a step of the shard's last transfer.
    fn advance(&mut self, action: &TransferAction, puts: &[Operation], changes: &mut Changes) -> StepResult {
        let end = JournalPosition { index: self.applied_index, ordinal: 0 };
        match (action, self.ownership.stage().clone()) {
            (TransferAction::Import(import), Stage::Importing(incoming)) => {
                self.import(import, puts, &incoming, changes)?;
            }
            (TransferAction::TakeOver(take_over), Stage::Importing(incoming)) => {
                self.start_owning(take_over, &incoming)?;
            }
            (TransferAction::Abandon, Stage::Importing(_)) => self.end_with_leftovers(Stage::Abandoned),
            (TransferAction::TrimJournal(below), Stage::Offered(_) | Stage::Sealed(_)) => {
                changes.push(journal::trim(end.min(*below)));
            }
            (TransferAction::Seal, Stage::Offered(outgoing)) => self.seal(outgoing)?,
            (TransferAction::Cancel, Stage::Offered(_)) => {
                self.state().stage = Stage::Cancelled;
                changes.push(journal::trim(end));
            }
            (TransferAction::Release, Stage::Sealed(_)) => {
                self.end_with_leftovers(Stage::Released);
                changes.push(journal::trim(end));
            }
            (TransferAction::Purge(purge), _) => self.purge(purge, changes)?,
            (TransferAction::PurgeAll, _) => {
                self.state().leftovers.take().ok_or(Outcome::Over)?;
                changes.extend(self.delete_foreign_keys());
            }
            (TransferAction::Reopen, Stage::Cancelled | Stage::Abandoned) => self.state().stage = Stage::None,
            (TransferAction::Accept(_), Stage::Importing(_) | Stage::TakenOver)
            | (TransferAction::Reopen, Stage::None)
            | (TransferAction::TakeOver(_), Stage::TakenOver)
            | (TransferAction::Abandon, Stage::Abandoned)
            | (TransferAction::Offer(_), Stage::Offered(_) | Stage::Sealed(_) | Stage::Released)
            | (TransferAction::Seal, Stage::Sealed(_) | Stage::Released)
            | (TransferAction::Cancel, Stage::Cancelled)
            | (TransferAction::Release, Stage::Released) => return Err(Outcome::Finished),
            (
                TransferAction::Accept(_)
                | TransferAction::Offer(_)
                | TransferAction::Import(_)
                | TransferAction::TrimJournal(_)
                | TransferAction::Seal
                | TransferAction::Cancel
                | TransferAction::TakeOver(_)
                | TransferAction::Release
                | TransferAction::Abandon
                | TransferAction::Reopen
                | TransferAction::Reset(_),
                _,
            ) => return Err(Outcome::Over),
        }
        Ok(())
    }

    fn import(
        &mut self,
        import: &Import,
        puts: &[Operation],
        incoming: &Incoming,
        changes: &mut Changes,
    ) -> StepResult {
        let mut keys = puts.iter().map(|put| &put.key).chain(&import.deleted);
        let is_in_range = keys.all(|key| self.placement().keys_in(incoming.range).contains_key(key))
            && import.history.iter().all(|record| record.is_in(incoming.range))
            && import.records.iter().all(|record| incoming.range.contains(record.key().position()))
            && import.claims.iter().all(|claim| incoming.range.contains(claim.value.position));
        if import.sequence != incoming.imports || !is_in_range {
            return Err(Outcome::Over);
        }
        if let Some(chunk) = &import.sessions {
            // Advance the log time to the source's, because the source may have forgotten sessions that had expired by
            // then.
            self.log_time_ms = self.log_time_ms.max(chunk.log_time_ms());
            let owned = self.state().owned_slices();
            self.sessions.import(chunk, owned, self.log_time_ms).map_err(|_| Outcome::NoRoom)?;
        }
        if import.lease_ttls == LeaseTtls::Full && import.states.iter().any(|state| state.deadline.is_lease())
        {
            self.forget_lease_ages();
        }
        let now_ms = self.log_time_ms;
        let deadline_of = |KeyState { deadline, .. }: &KeyState| match import.lease_ttls {
            LeaseTtls::Remaining if deadline.is_lease() => {
                deadline_after(Expiry::Lease { ttl_ms: deadline.lease_ms }, Deadline::NONE, now_ms)
            }
            LeaseTtls::Remaining | LeaseTtls::Full => *deadline,
        };
        for (Operation { key, action, .. }, state) in puts.iter().zip(&import.states) {
            let change = put(key, action.value().expect("an import has only puts"), deadline_of(state));
            self.clock.advance_to(state.version);
            self.record_change(state.version, &change);
            changes.push(change);
        }
        for (Operation { key, .. }, state) in puts.iter().zip(&import.states) {
            requeue(changes, key, Deadline::NONE, deadline_of(state), now_ms);
        }
        self.delete_unrecorded(import.deleted.iter(), changes);
        import.history.iter().for_each(|record| self.import_history(record, changes));
        changes.extend(import.claims.iter().map(crate::unique::insert));
        let (imports, cursor) = (incoming.imports.saturating_add(1), Bytes::copy_from_slice(&import.cursor));
        self.state().stage = Stage::Importing(Incoming { range: incoming.range, imports, cursor });
        Ok(())
    }

    fn seal(&mut self, outgoing: Outgoing) -> StepResult {
        let sealed = self.placement().keys_in(outgoing.range);
        self.check_unlocked(|key| sealed.contains_key(key))?;
        let state = self.state();
        state.owned = state.owned_without(outgoing.range).expect("the offer was checked");
        state.stage = Stage::Sealed(outgoing);
        Ok(())
    }

    fn start_owning(&mut self, take_over: &TakeOver, incoming: &Incoming) -> StepResult {
        if take_over.imports != incoming.imports {
            return Err(Outcome::Over);
        }
        self.check_unlocked(|_| false)?;
        // The shard would otherwise accept unchecked writes under an index that is reported as ready.
        if !self.enforces_all(&take_over.verified) {
            return Err(Outcome::NoRoom);
        }
        self.clock.advance_to(take_over.version);
        self.take_over_unique(&take_over.verified);
        self.log_time_ms = self.log_time_ms.max(take_over.log_time_ms);
        self.sessions.record_transfer(self.log_time_ms);
        self.take_over_history(&take_over.history, self.ownership.range());
        let state = self.state();
        state.owned =
            Some(state.owned_with(incoming.range).expect("the range was checked when it was accepted"));
        state.stage = Stage::TakenOver;
        Ok(())
    }

    fn purge(&mut self, purge: &Purge, changes: &mut Changes) -> StepResult {
        let is_next = self.ownership.leftovers().is_some_and(|leftovers| leftovers.round == purge.round);
        if !is_next || purge.keys.iter().any(|key| self.ownership.owns_key(key)) {
            return Err(Outcome::Over);
        }
        self.delete_unrecorded(purge.keys.iter(), changes);
        let rest = Leftovers { round: self.applied_index, next: Bytes::copy_from_slice(&purge.next) };
        self.state().leftovers = (!purge.next.is_empty()).then_some(rest);
        Ok(())
    }

    fn reset(&mut self, id: TransferId, owned: Option<HashRange>, changes: &mut Changes) -> StepResult {
        let state = self.state();
        if state.owned == owned && state.stage.moving_range().is_none() {
            (state.last_transfer, state.stage) = (id, Stage::Reset);
            self.forget_lease_ages();
            return Ok(());
        }
        // Wait for locks on keys outside the new range. A later commit would otherwise write a foreign key, which the
        // purge could miss.
        let kept = owned.map(|owned| self.placement().keys_in(owned));
        self.check_unlocked(|key| !kept.is_some_and(|kept| kept.contains_key(key)))?;
        let state = self.state();
        (state.last_transfer, state.owned) = (id, owned);
        self.end_with_leftovers(Stage::Reset);
        self.sessions.record_transfer(self.log_time_ms);
        self.end_recordings();
        self.forget_lease_ages();
        changes.push(journal::trim(JournalPosition { index: self.applied_index, ordinal: 0 }));
        Ok(())
    }

    fn end_with_leftovers(&mut self, stage: Stage) {
        let leftovers = Leftovers { round: self.applied_index, next: Bytes::new() };
        let state = self.state();
        (state.stage, state.leftovers) = (stage, Some(leftovers));
        let owned = state.owned_slices();
        self.sessions.retain(owned);
    }

    /// Deletes keys without reading them or adding them to the history. The sweeper and checkpoints later remove
    /// their queue items and index entries.
    fn delete_unrecorded<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>, changes: &mut Changes) {
        for key in keys {
            let change = Change::Delete { key: key.clone() };
            self.record_change(self.version(), &change);
            changes.push(change);
        }
    }

    /// Fails if a prepared transaction has locked an affected key, a key range or the whole shard. A range lock or
    /// shard lock covers exactly what the shard owned when the lock was taken.
    fn check_unlocked(&self, is_affected: impl Fn(&[u8]) -> bool) -> StepResult {
        let mut prepared = self.transactions.prepared_commands();
        let holder = prepared.find_map(|(transaction, command)| {
            let has_span = matches!(command.step(), Some(Step::Freeze(_) | Step::PrepareRanges { .. }));
            let has_key = || command.operations().iter().any(|operation| is_affected(&operation.key));
            (has_span || has_key()).then_some(transaction)
        });
        holder.map_or(Ok(()), |holder| Err(Outcome::Locked(holder)))
    }

    pub(super) fn state(&mut self) -> &mut State {
        self.ownership.state.as_deref_mut().expect("a shard that applies a transfer step is not plain")
    }
}

impl State {
    /// Applies a step of a transfer that the shard has not seen before.
    fn begin(&mut self, id: TransferId, action: &TransferAction) -> StepResult {
        let stage = match action {
            TransferAction::Accept(range) => {
                self.owned_with(*range).ok_or(Outcome::Over)?;
                Stage::Importing(Incoming { range: *range, imports: 0, cursor: Bytes::new() })
            }
            TransferAction::Offer(outgoing) => {
                self.owned_without(outgoing.range).ok_or(Outcome::Over)?;
                Stage::Offered(*outgoing)
            }
            // A cancel or abandon can arrive before the transfer's first step, which must then be rejected.
            TransferAction::Cancel => Stage::Cancelled,
            TransferAction::Abandon => Stage::Abandoned,
            TransferAction::Import(_)
            | TransferAction::TrimJournal(_)
            | TransferAction::Seal
            | TransferAction::Reopen
            | TransferAction::TakeOver(_)
            | TransferAction::Release
            | TransferAction::Purge(_)
            | TransferAction::PurgeAll
            | TransferAction::Reset(_) => return Err(Outcome::Over),
        };
        let must_purge_first = self.leftovers.is_some() && stage.moving_range().is_some();
        if self.stage.moving_range().is_some() || must_purge_first {
            return Err(Outcome::NoRoom);
        }
        (self.last_transfer, self.stage) = (id, stage);
        Ok(())
    }

    fn owned_slices(&self) -> Option<RangeInclusive<SliceNumber>> {
        self.owned.map(|owned| SliceNumber::touched_by(owned, self.slice_count))
    }
}
