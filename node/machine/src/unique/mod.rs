//! A shard's part in enforcing unique indexes, as replicated state.
//!
//! Before a key gets a unique value, its writer registers a **claim** on the shard that owns the value's hash, and
//! **challenges** the keys of all earlier claims. A challenge either finds that the key has the value, or **fences**
//! the key: no write that was checked before can be applied to it. A write that has passed carries a **clearance**.
//!
//! Invariant: from the step that enforces an index, the shard applies or prepares a put with a value in that index only
//! if its clearance includes the index, and is newer than the key's last fence. The keys from before that step are
//! **verified** in batches, by the same claims and challenges. Within a hash tag, `per_tag` needs no claim.
//!
//! # Why no two keys get one value
//!
//! A clearance holds the version that the key's shard had before the claim. The value's shard orders the claims of two
//! writes, so the later one challenges the key of the earlier. That key's log orders the earlier write and the fence:
//!
//! - If the write comes first, the challenge finds the value, or its fence fails a version check and it reads again.
//! - If the fence comes first, it is newer than the clearance. The write is rejected, and retries with a later claim.
//!
//! A put that keeps its value needs no new claim, because no other key can get the value without a later fence. Only
//! the key's own shard decides whether it has expired, when it applies the fence. A shard remembers only its recent
//! fences, and treats every key as fenced before those, as it does at a take-over. Shards may start to enforce an index
//! at different times, because every key is either verified or written with a clearance.
//!
//! A failed verification only ends the claiming of earlier keys, and every write is still checked. So once all shards
//! have passed, the index holds even if the target of a later transfer verifies its keys again, and fails.
//!
//! A claim is removed only if its key was fenced after it, its write has failed, or a later claim of that key has
//! fenced all claims in between. The next writer challenges the claim of a crashed one, so no timeout is needed.
//!
//! A write commits above its claim and its fences, and a claim is removed above its fence. The write that takes a value
//! thus has a higher version than the one that freed it, so neither a watch nor a restore shows a duplicate.

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::Change;
use krita_proto::ring::HashRange;

use crate::command::step::Step;
use crate::command::unique::{
    Duplicate, NAME_BYTES_MAX, UniqueStep, are_duplicates_valid, put_duplicates, take_duplicates, take_name,
};
use crate::command::{CommandError, Reader, WriteCommand};
use crate::indexes::{INDEXES_MAX, IndexId, POSITION_BYTES_MAX, put_string, take_string};
use crate::ownership::Stage;
use crate::spaces::CLAIMS;
use crate::{Applied, Changes, FailedOperation, KeyVersions, Machine, MachineError, Outcome};

mod claim;
mod demands;
mod fences;
mod per_tag;
#[cfg(test)]
mod tests;

pub use claim::{Claim, TooManyValues, UniqueValue, VALUE_BYTES};
pub use demands::{Conflict, Demand, Demands, Enforced};
use fences::Fences;

/// The most unique indexes of a shard, which may still have some that the cluster has dropped.
pub(crate) const ENFORCED_MAX: usize = 2 * INDEXES_MAX;

/// The maximum size of the encoded state, in bytes. An index's duplicates are no larger than a position.
pub(super) const SECTION_BYTES_MAX: usize = 8
    + 2 * fences::ENCODED_BYTES_MAX
    + 2
    + ENFORCED_MAX * (8 + 2 + NAME_BYTES_MAX + 1 + 8 + 2 + POSITION_BYTES_MAX);

const RUNNING: u8 = 1;
const PASSED: u8 = 2;
const FAILED: u8 = 3;

/// What a shard knows about its unique indexes, apart from their definitions and the claims.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct UniqueIndexes {
    /// Sorted by id. These are exactly the shard's unique indexes with an id up to `last_id`.
    enforced: Vec<UniqueIndex>,
    /// The highest id that was ever enforced.
    last_id: IndexId,
    fences: Fences,
    /// The values of indexes per hash tag that have recently been claimed. It is encoded last, unless it is empty.
    registered: Fences,
}

/// One unique index that a shard enforces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UniqueIndex {
    /// Its id.
    pub id: IndexId,
    /// Its name, for error messages.
    pub name: String,
    /// What is known about the keys that were written before the index was enforced.
    pub verification: Verification,
}

/// The progress of a shard in claiming the values of its existing keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verification {
    /// Some keys have no claims yet.
    Running {
        /// The log index at which this state began. A step must name it, so that a stale one has no effect.
        round: u64,
        /// The keys from this one on have yet to be verified.
        next: Bytes,
    },
    /// Every key of the shard has a claim on each of its values.
    Passed,
    /// The verification has ended at these duplicates.
    Failed(Vec<Duplicate>),
}

impl UniqueIndexes {
    /// Whether the shard enforces any index.
    #[inline]
    pub fn is_active(&self) -> bool {
        !self.enforced.is_empty()
    }

    /// The enforced indexes, sorted by id.
    pub fn all(&self) -> &[UniqueIndex] {
        &self.enforced
    }

    /// The enforced index with this id.
    pub fn get(&self, id: IndexId) -> Option<&UniqueIndex> {
        self.enforced.get(self.enforced.binary_search_by_key(&id, |index| index.id).ok()?)
    }

    /// The ids of the indexes whose verification has passed, in ascending order.
    pub fn passed(&self) -> Vec<IndexId> {
        let passed = self.enforced.iter().filter(|index| index.verification == Verification::Passed);
        passed.map(|index| index.id).collect()
    }

    /// Encodes this section of the machine state; `None` if the shard has never enforced an index.
    pub(super) fn encode(&self) -> Option<Bytes> {
        if self.last_id == IndexId(0) {
            return None;
        }
        let mut out = BytesMut::new();
        out.put_u64_le(self.last_id.0);
        self.fences.encode(&mut out);
        out.put_u16_le(self.enforced.len() as u16);
        for UniqueIndex { id, name, verification } in &self.enforced {
            out.put_u64_le(id.0);
            put_string(&mut out, name.as_bytes());
            match verification {
                Verification::Running { round, next } => {
                    out.put_u8(RUNNING);
                    out.put_u64_le(*round);
                    put_string(&mut out, next);
                }
                Verification::Passed => out.put_u8(PASSED),
                Verification::Failed(duplicates) => {
                    out.put_u8(FAILED);
                    put_duplicates(&mut out, duplicates);
                }
            }
        }
        if self.registered != Fences::default() {
            self.registered.encode(&mut out);
        }
        Some(out.freeze())
    }

    /// Reads what [`Self::encode`] returned.
    pub(super) fn decode(section: Option<&Bytes>) -> Result<Self, MachineError> {
        let Some(section) = section else { return Ok(Self::default()) };
        let mut reader = Reader::new(section);
        let state = Self::read(&mut reader).ok().filter(|state| reader.is_at_end() && state.is_valid());
        state.ok_or(MachineError("its section of unique indexes is corrupt"))
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let (last_id, fences) = (IndexId(reader.u64("last id")?), Fences::decode(reader)?);
        let mut enforced = Vec::new();
        for _ in 0..reader.u16("number of indexes")? {
            let (id, name) = (IndexId(reader.u64("index id")?), take_name(reader)?);
            let verification = match reader.u8("verification")? {
                RUNNING => Verification::Running {
                    round: reader.u64("round")?,
                    next: Bytes::copy_from_slice(&take_string(reader, "position")?),
                },
                PASSED => Verification::Passed,
                FAILED => Verification::Failed(take_duplicates(reader)?),
                _ => return Err(CommandError::InvalidUniqueStep),
            };
            enforced.push(UniqueIndex { id, name, verification });
        }
        let registered = (!reader.is_at_end()).then(|| Fences::decode(reader)).transpose()?;
        if registered == Some(Fences::default()) {
            return Err(CommandError::InvalidUniqueStep);
        }
        Ok(Self { enforced, last_id, fences, registered: registered.unwrap_or_default() })
    }

    fn is_valid(&self) -> bool {
        let is_valid = |index: &UniqueIndex| {
            let fits = match &index.verification {
                Verification::Running { next, .. } => next.len() <= POSITION_BYTES_MAX,
                Verification::Passed => true,
                Verification::Failed(duplicates) => are_duplicates_valid(duplicates),
            };
            fits && index.id <= self.last_id && index.name.len() <= NAME_BYTES_MAX
        };
        self.last_id != IndexId(0)
            && self.enforced.len() <= ENFORCED_MAX
            && self.enforced.iter().all(is_valid)
            && self.enforced.is_sorted_by(|first, second| first.id < second.id)
    }
}

impl Machine {
    /// The state of the shard's unique indexes.
    #[inline]
    pub fn unique(&self) -> &UniqueIndexes {
        &self.unique
    }

    /// The definitions of the unique indexes that the shard enforces now.
    pub fn enforced(&self) -> Enforced {
        Enforced { live: self.indexes.shared().clone(), last_id: self.unique.last_id, only: None }
    }

    /// The unique index that the shard must enforce next, if it has one that it does not enforce yet.
    pub fn next_to_enforce(&self) -> Option<IndexId> {
        let definitions = self.indexes.live().iter().map(|index| &index.definition);
        definitions
            .filter(|index| index.is_unique())
            .map(|index| index.id)
            .find(|id| *id > self.unique.last_id)
    }

    /// Whether the shard stores a claim only because its hash range has moved to another shard.
    pub fn is_foreign(&self, claim: &Claim) -> bool {
        let position = claim.value.position;
        let is_moving = self.ownership.stage().moving_range().is_some_and(|range| range.contains(position));
        !is_moving && !self.ownership.owns(HashRange::at(position))
    }

    /// Fails with the outcome of a command that lacks a valid clearance. Otherwise fences the keys whose values the
    /// command may pass to other keys, and returns the claims to register if it takes effect.
    #[inline(never)]
    pub(super) fn check_clearance(&mut self, command: &WriteCommand) -> Result<Vec<Claim>, Outcome> {
        let (needs_clearance, is_commit) = match command.step() {
            // The source has checked the puts of an import, and each part of a batch is checked when it is applied.
            Some(Step::Transfer(_) | Step::Parts(_)) => return Ok(Vec::new()),
            // The prepare was checked, unless it preceded the index. The verification waits for such transactions.
            Some(Step::Finish { .. }) => (false, true),
            Some(Step::Prepare(transaction) | Step::PrepareRanges { transaction, .. }) => {
                // A repeated prepare that has read claims or values may rely on other ones than the first did.
                let has_read = command.clearance().is_some_and(|it| it.since != u64::MAX);
                (has_read || !self.transactions.is_prepared(transaction), false)
            }
            step => (true, matches!(step, Some(Step::Decide { .. }))),
        };
        let enforced = self.enforced();
        let claims =
            self.carried_claims(command).filter(|_| !needs_clearance || self.is_cleared(&enforced, command));
        let Some(claims) = claims else {
            // An earlier copy of the request may have been applied.
            let remembered = |anchor| self.remembered(anchor, command.request(), command.digest());
            return Err(command.anchor(self.placement()).and_then(remembered).unwrap_or(Outcome::LostRace));
        };
        if is_commit || command.clearance().is_some_and(|clearance| clearance.moves_values) {
            let version = self.version();
            let written = command.operations().iter().filter(|operation| operation.action.is_write());
            for operation in written.filter(|operation| enforced.cover(&operation.key)) {
                self.unique.fences.add(version, &operation.key);
            }
        }
        Ok(claims)
    }

    fn is_cleared(&self, enforced: &Enforced, command: &WriteCommand) -> bool {
        let (checked, since) =
            command.clearance().map_or((IndexId(0), u64::MAX), |it| (it.checked, it.since));
        let is_fenced = self.unique.fences.after(since);
        command.operations().iter().all(|operation| {
            let Some(put) = operation.action.value() else { return true };
            let mut unchecked = enforced
                .covering(&operation.key)
                .filter(|index| index.id > checked || is_fenced(&operation.key));
            unchecked.all(|index| index.fields.identities(&put.value).is_empty())
        })
    }

    pub(super) fn apply_unique_step(
        &mut self,
        step: &UniqueStep,
        command: &WriteCommand,
        versions: &impl KeyVersions,
    ) -> Applied {
        let version = self.version();
        let mut changes = Changes::new();
        let outcome = match step {
            UniqueStep::Enforce { id, name } => self.enforce(*id, name),
            UniqueStep::Verified { id, round, next } => {
                let next = Bytes::copy_from_slice(next);
                let running = Verification::Running { round: self.applied_index, next: next.clone() };
                self.advance_verification(
                    *id,
                    *round,
                    if next.is_empty() { Verification::Passed } else { running },
                )
            }
            UniqueStep::Fail { id, round, duplicates } => {
                self.advance_verification(*id, *round, Verification::Failed(duplicates.clone()))
            }
            UniqueStep::Register(claims) => {
                if claims.iter().all(|claim| self.ownership.owns(HashRange::at(claim.value.position))) {
                    self.register(claims, &mut changes);
                    Outcome::Prepared { version }
                } else {
                    Outcome::NotOwner
                }
            }
            UniqueStep::Release(claims) => {
                changes.extend(claims.iter().map(remove));
                Outcome::Finished
            }
            UniqueStep::Purge(claims) => {
                changes.extend(claims.iter().filter(|claim| self.is_foreign(claim)).map(remove));
                Outcome::Finished
            }
            UniqueStep::Fence => self.fence_keys(command, versions),
            UniqueStep::Refuse { operation, index, patches } => {
                let violation = Outcome::UniqueViolation { operation: *operation, index: *index };
                self.refuse_duplicate(command, patches, violation, versions)
            }
        };
        self.mix(changes.len() as u64, 140 << 32 | u64::from(outcome == Outcome::Finished), &[]);
        Applied { changes, version, ..outcome.alone() }
    }

    /// Stops enforcing the indexes that the shard has dropped.
    pub(super) fn forget_dropped_unique(&mut self) {
        let indexes = &self.indexes;
        if self.unique.enforced.extract_if(.., |index| indexes.get(index.id).is_none()).count() > 0 {
            self.void_carried_claims();
        }
    }

    /// Whether the shard has learned of every index that the source of a transfer has verified. It must also have
    /// built those that are probed, because their entries stand for the claims that other indexes transfer.
    pub(crate) fn enforces_all(&self, passed: &[IndexId]) -> bool {
        let lacks_entries =
            |id| self.indexes.get(id).is_some_and(|it| it.definition.is_probed() && it.is_building());
        passed.iter().all(|id| *id <= self.unique.last_id && !lacks_entries(*id))
    }

    /// Makes every write in flight repeat its check.
    pub(crate) fn void_clearances(&mut self) {
        if self.unique.is_active() {
            let version = self.version();
            self.unique.fences.add_all(version);
            self.void_carried_claims();
        }
    }

    /// Prepares for owning a range whose keys have claims only in the indexes `passed`.
    pub(crate) fn take_over_unique(&mut self, passed: &[IndexId]) {
        // The range may have left the shard and returned since a write was cleared.
        self.void_clearances();
        for index in self.unique.enforced.iter_mut().filter(|index| !passed.contains(&index.id)) {
            if !matches!(index.verification, Verification::Failed(_)) {
                index.verification = Verification::Running { round: self.applied_index, next: Bytes::new() };
            }
        }
    }

    fn enforce(&mut self, id: IndexId, name: &str) -> Outcome {
        if self.next_to_enforce() != Some(id) {
            return Outcome::Over;
        }
        let verification = Verification::Running { round: self.applied_index, next: Bytes::new() };
        self.unique.enforced.push(UniqueIndex { id, name: name.to_owned(), verification });
        self.unique.last_id = id;
        self.void_carried_claims();
        Outcome::Finished
    }

    fn advance_verification(&mut self, id: IndexId, round: u64, next: Verification) -> Outcome {
        // The leader skips the keys of a sealed range, but the take-over tells their new owner what has passed here.
        if matches!(self.ownership.stage(), Stage::Sealed(_)) {
            return Outcome::NoRoom;
        }
        let continues = |index: &&mut UniqueIndex| {
            index.id == id
                && matches!(index.verification, Verification::Running { round: own, .. } if own == round)
        };
        let Some(index) = self.unique.enforced.iter_mut().find(continues) else { return Outcome::Over };
        index.verification = next;
        Outcome::Finished
    }

    /// Fences the command's keys, if each still has the version at which the leader found it without the value.
    fn fence_keys(&mut self, command: &WriteCommand, versions: &impl KeyVersions) -> Outcome {
        if let Some(holder) = self.transactions.locks().conflict(command.operations()) {
            return Outcome::Locked(holder);
        }
        if let Err(failure) = self.run_checks(command, versions) {
            return failure;
        }
        if self.unique.is_active() {
            let version = self.version();
            command.operations().iter().for_each(|check| self.unique.fences.add(version, &check.key));
        }
        Outcome::Finished
    }

    /// Records a violation in the session. A failed condition takes precedence, as it would without the index.
    fn refuse_duplicate(
        &mut self,
        command: &WriteCommand,
        patches: &[u16],
        violation: Outcome,
        versions: &impl KeyVersions,
    ) -> Outcome {
        if let Some(holder) = self.transactions.locks().conflict(command.operations()) {
            return Outcome::Locked(holder);
        }
        let incoming = self.session_request(command);
        if let Err(outcome) = self.sessions.admit(incoming, self.log_time_ms, command.may_evict_sessions()) {
            return outcome;
        }
        let outcome = match self.run_checks(command, versions) {
            Ok(()) => violation,
            Err(Outcome::ConditionFailed { operation: FailedOperation::Index(operation), .. })
                if patches.contains(&operation) =>
            {
                return Outcome::LostRace;
            }
            Err(locked @ Outcome::Locked(_)) => return locked,
            Err(failure) => failure,
        };
        self.sessions.remember(incoming, 0, &outcome);
        outcome
    }

    /// Evaluates the conditions of a command whose operations are all checks.
    fn run_checks(&self, command: &WriteCommand, versions: &impl KeyVersions) -> Result<(), Outcome> {
        let evaluation = self.evaluation(self.version(), self.log_time_ms);
        evaluation.run(command.operations(), versions, &mut Changes::new()).map(drop)
    }
}

/// The change that stores a claim.
pub(crate) fn insert(claim: &Claim) -> Change {
    Change::Insert { space: CLAIMS, key: claim.encode(), value: Bytes::new() }
}

fn remove(claim: &Claim) -> Change {
    Change::Remove { space: CLAIMS, key: claim.encode() }
}
