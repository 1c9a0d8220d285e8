//! The replicated state machine of one shard. It applies committed commands and returns their outcomes.
//!
//! Every replica of a shard applies the same entries in the same order and must reach the same state, so this crate
//! uses no clock, disk or random numbers. Time is the log time that entries carry. The storage engine stores the keys
//! and values: the machine reads versions and counters through [`KeyVersions`], and returns [`Change`]s for the
//! engine's index. Its own state includes the [`sessions`], the log time, the clock for [`versions`], and a rolling
//! hash that detects diverged replicas. Checkpoints and Raft snapshots store that state.
//!
//! A transaction over several shards takes several commands; see [`crate::transactions`]. For keys that
//! expire, see [`expiry`]. For splits and merges, see [`ownership`]. For idempotency keys, see [`idempotency_records`].
//! For the placement of keys on the ring, see [`tags`]. For unique indexes, see [`unique`].
//! For concurrent adds of transactions, see [`escrow`].
//!
//! One command is atomic: all conditions are checked against the state before it, then all of its operations apply
//! or none. No key occurs twice in a command, so operations cannot see one another. The exception is a command with the
//! [parts](command::parts) of a batch, in which each part is atomic.

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::{ByteReader, Change, Deadline};
use krita_proto::counter::AddError;
use smallvec::SmallVec;
use twox_hash::XxHash3_64;

use crate::command::patch::PatchError;
use crate::command::step::{Decision, Step, TransactionId};
use crate::command::{Operation, WriteCommand};
use crate::escrow::{Escrow, Sum};
use crate::evaluate::Evaluation;
use crate::history::{HISTORY_BYTES_MAX, History};
use crate::idempotency_records::{Ledger, Record, RecordKey};
use crate::indexes::{INDEXES_BYTES_MAX, IndexId, Indexes};
use crate::lease_clock::{LEASE_CLOCK_BYTES_MAX, LeaseClock};
use crate::ownership::{OWNERSHIP_BYTES_MAX, Ownership, Stage, journal};
use crate::sections::{SECTIONS_OVERHEAD_BYTES_MAX, Sections};
use crate::sessions::{SESSIONS_BYTES_MAX, Sessions};
use crate::tags::TagCheck;
use crate::transactions::{CommitVersions, TRANSACTIONS_BYTES_MAX, Transactions};
use crate::unique::UniqueIndexes;
use crate::versions::VersionClock;

pub mod command;
pub mod escrow;
mod evaluate;
pub mod expiry;
mod failed_operation;
pub mod history;
pub mod idempotency_records;
pub mod indexes;
pub mod lease_clock;
pub mod ownership;
mod parts;
mod patches;
pub mod ranks;
mod sections;
pub mod sessions;
pub mod spaces;
mod steps;
pub mod tags;
pub mod transactions;
pub mod unique;
pub mod versions;

pub use evaluate::needs_version;
pub use failed_operation::FailedOperation;

const FORMAT_VERSION: u8 = 1;

/// The format of a machine with transactions: format 1, followed by their state.
const FORMAT_WITH_TRANSACTIONS: u8 = 2;

/// The format of a machine whose version clock has started. It always includes the transactions.
const FORMAT_WITH_CLOCK: u8 = 3;

/// The format of a machine with [`sections`]. It extends format 3, but its clock may not have started.
const FORMAT_WITH_SECTIONS: u8 = 4;

const HEADER_BYTES: usize = 1 + 3 * 8;
const CLOCK_BYTES: usize = 8;
const FENCE_BYTES: usize = 8;

/// The maximum size of an encoded machine, in bytes. Raft snapshots and checkpoints carry the machine in chunks.
pub const MACHINE_BYTES_MAX: usize = HEADER_BYTES
    + CLOCK_BYTES
    + SECTIONS_OVERHEAD_BYTES_MAX
    + LEASE_CLOCK_BYTES_MAX
    + HISTORY_BYTES_MAX
    + INDEXES_BYTES_MAX
    + OWNERSHIP_BYTES_MAX
    + idempotency_records::SECTION_BYTES_MAX
    + tags::SECTION_BYTES_MAX
    + unique::SECTION_BYTES_MAX
    + escrow::SECTION_BYTES_MAX
    + FENCE_BYTES
    + SESSIONS_BYTES_MAX
    + TRANSACTIONS_BYTES_MAX;

/// The machine's read access to the storage index. The machine reads keys in the order of a command's operations, and
/// only for operations for which [`needs_version`] is true. All other operations are blind writes. A sweep reads each
/// of its keys. After a part of a batch has failed, the machine continues with the keys of the next part.
pub trait KeyVersions {
    /// The key's version, `None` if it is absent.
    fn version(&self, key: &[u8]) -> Option<u64>;

    /// The deadline of the existing key whose version was just read. The default implementation is for indexes that
    /// store no deadlines.
    fn deadline(&self, _key: &[u8]) -> Deadline {
        Deadline::NONE
    }

    /// Whether the key is a lease, and the command [protects leases](WriteCommand::protects_leases). Asked only for
    /// operations that [may break one](Operation::may_break_lease), in any order, and also for blind writes.
    fn is_protected_lease(&self, _key: &[u8]) -> bool {
        false
    }

    /// The value of a key that the command touches and the history records; `None` if the history gets no copy of the
    /// value. May be called in any order.
    fn touched_value(&self, _key: &[u8]) -> Option<Bytes> {
        None
    }

    /// The stored value of a key that the command changes and whose previous values the history records, even if it has
    /// expired. No result depends on it. May be called in any order.
    fn previous_value(&self, _key: &[u8]) -> history::Previous {
        history::Previous::Unknown
    }

    /// The idempotency record for one of [`WriteCommand::record_keys`]; `None` if it is absent. May be called in any
    /// order. The default is for indexes that store no records.
    fn record(&self, _key: RecordKey) -> Option<Record> {
        None
    }

    /// The value of an existing key that is the target of an add; `None` if it is not a counter. An unreadable value
    /// must not be reported as `None`: the caller must then not apply the command, or the replicas would diverge.
    fn counter(&self, key: &[u8]) -> Option<i64>;
}

/// What one command does to the index.
pub type Changes = SmallVec<Change, 1>;

/// The replicated state of one shard, apart from its keys and values.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Machine {
    /// The index of the last command applied; it only rises.
    applied_index: u64,
    /// The highest log time of all commands applied. No session's last use is later.
    log_time_ms: u64,
    state_hash: u64,
    clock: VersionClock,
    sessions: Sessions,
    transactions: Transactions,
    /// Has a reservation for exactly the adds that `transactions` has prepared.
    escrow: Escrow,
    history: History,
    indexes: Indexes,
    unique: UniqueIndexes,
    ownership: Ownership,
    /// Whether any key of the shard has ever had a deadline.
    has_deadlines: bool,
    /// Counts the records in [`spaces::IDEMPOTENCY_RECORDS`].
    ledger: Ledger,
    lease_clock: LeaseClock,
    /// The attempt to turn on hash tags that the shard takes part in.
    tag_check: Option<Box<TagCheck>>,
    fence: u64,
}

/// How much of one log entry has been applied.
pub struct EntryCursor {
    commands: u16,
    /// The position of the entry's next item in the journal of a transfer.
    journal: journal::JournalPosition,
}

impl EntryCursor {
    /// The start of the entry at this log index.
    pub fn new(index: u64) -> Self {
        Self { commands: 0, journal: journal::JournalPosition { index, ordinal: 0 } }
    }

    /// The number of commands that have been applied.
    pub fn commands(&self) -> u16 {
        self.commands
    }
}

/// What applying a command did.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applied {
    /// The result for the client.
    pub outcome: Outcome,
    /// The changes that the caller must apply to the index.
    pub changes: Changes,
    /// The version of `changes`. Imported puts, which come first, are an exception: they have the
    /// [`WriteCommand::imported_versions`].
    pub version: u64,
    /// Why the keys changed.
    pub cause: Cause,
    /// The adds that the command has released from escrow. Their changes come first, and each has its sum's version.
    pub sums: Vec<Sum>,
}

/// Why a command changed keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// A client wrote them.
    Write,
    /// The sweeper deleted them, because they had expired.
    Expiry,
}

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The write was applied, by this command or by an earlier copy of the request.
    Applied(Vec<OperationOutcome>),
    /// A condition did not hold; nothing was applied.
    ConditionFailed {
        /// The operation whose condition failed.
        operation: FailedOperation,
        /// Its key's version; 0 = absent. [`expiry::HELD_LEASE`] if the operation would have broken a lease.
        current_version: u64,
    },
    /// An add failed; nothing was applied.
    AddFailed {
        /// The add that failed.
        operation: FailedOperation,
        /// Why it failed.
        error: AddError,
    },
    /// A patch cannot be applied to its key's value; nothing was applied.
    PatchFailed {
        /// The index of the patch among the batch's writes.
        operation: u16,
        /// Why it failed.
        error: PatchError,
    },
    /// Another key has a value that a put would give to its key in a unique index; nothing was applied.
    UniqueViolation {
        /// The put.
        operation: FailedOperation,
        /// The index.
        index: IndexId,
    },
    /// A patched key changed after the leader had read it, or a put lacks a valid clearance for a unique index. Nothing
    /// was applied, and the session does not record this outcome.
    LostRace,
    /// The session is unknown, or has forgotten the write's result. This copy of the write was not applied, but an
    /// earlier one may have been.
    SessionUnknown,
    /// The session table is at its limit of sessions or results; this copy of the write was not applied.
    SessionsFull,
    /// The sequence is too far above the session's lowest unacknowledged one; this copy of the write was not applied.
    SequenceOutOfWindow,
    /// The request id was already used for a different write. Nothing was applied now.
    OtherRequest,
    /// The idempotency key was already used for a different request. Nothing was applied now.
    KeyReused,
    /// The given transaction has locked one of the command's keys. Nothing was applied or remembered, so the command
    /// can be retried.
    Locked(TransactionId),
    /// The keys are locked for the transaction.
    Prepared {
        /// The shard's version at this point. The transaction must commit above it.
        version: u64,
    },
    /// The step is complete on this shard.
    Finished,
    /// The coordinator's final decision for the transaction.
    Settled(Decision),
    /// The step came too late: its transaction has expired or ended, or it does not fit the transfer's stage. Nothing
    /// was applied.
    Over,
    /// The shard is at a limit for transactions, transfers or idempotency records; nothing was applied.
    NoRoom,
    /// The shard does not own one of the command's keys, or its scope. Nothing was applied, and the session does not
    /// record this outcome.
    NotOwner,
    /// The outcome of each part of a batch, in order.
    Parts(Vec<Outcome>),
}

impl Outcome {
    /// Wraps the outcome in an [`Applied`] that changes no key.
    fn alone(self) -> Applied {
        Applied { outcome: self, changes: SmallVec::new(), version: 0, cause: Cause::Write, sums: Vec::new() }
    }
}

/// The result of one operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OperationOutcome {
    /// The version of this write; 0 if it gave the key no new version.
    pub version: u64,
    /// For a delete, a touch or a renewal: whether the key existed. Always false for a put, which may be blind.
    pub existed: bool,
    /// For an add: the key's new value.
    pub sum: Option<i64>,
}

impl Machine {
    /// The machine of an empty shard.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the command of the entry at log index `index`. `versions` is the state of the storage index before the
    /// command. The caller must apply the returned changes to the storage index before it applies the next command.
    ///
    /// # Panics
    /// If `index` does not rise, or a key is newer than the entry: entries were applied out of order.
    pub fn apply(&mut self, index: u64, command: &WriteCommand, versions: &impl KeyVersions) -> Applied {
        self.apply_next(&mut EntryCursor::new(index), command, versions)
    }

    /// Like [`Self::apply`], for the next command of an entry that may have several. `versions` must include the
    /// changes of the earlier ones.
    pub fn apply_next(
        &mut self,
        entry: &mut EntryCursor,
        command: &WriteCommand,
        versions: &impl KeyVersions,
    ) -> Applied {
        // A caller that reads keys ahead has restored the writes already.
        let restored =
            command.omits_prepared_writes().then(|| command.clone().with_prepared_writes(&self.transactions));
        let command = restored.as_ref().unwrap_or(command);
        let index = entry.journal.index;
        let is_in_order =
            if entry.commands == 0 { index > self.applied_index } else { index == self.applied_index };
        assert!(is_in_order, "entry {index} after {}", self.applied_index);
        entry.commands += 1;
        self.applied_index = index;
        self.log_time_ms = self.log_time_ms.max(command.log_time_ms());
        self.transactions.expire(self.log_time_ms);
        self.mix(index, 0, &[]);
        if self.clock.has_started() || command.starts_clock() {
            self.clock.advance_to(command.step().map_or(0, Step::version));
            self.clock.tick(index, self.log_time_ms);
        }
        if self.tag_check.is_some() && !self.admit_during_tag_check(command) {
            return Outcome::NotOwner.alone();
        }
        if !self.ownership.is_plain()
            && let Some(outcome) = self.check_ownership(command)
        {
            return outcome.alone();
        }
        if let Some(outcome) = self.recorded_outcome(command, versions) {
            return outcome.alone();
        }
        let claims = match self.unique.is_active().then(|| self.check_clearance(command)).transpose() {
            Ok(claims) => claims,
            Err(outcome) => return outcome.alone(),
        };
        let mut applied = match command.step() {
            None => self.write(command, versions),
            Some(step) => self.apply_step(index, step, command, versions),
        };
        if !self.history.recordings().is_empty() && command.transfer().is_none() {
            self.add_to_history(command, versions, &mut applied);
        }
        if !applied.sums.is_empty() {
            self.write_sums(&mut applied);
        }
        if !self.indexes.live().is_empty() {
            self.add_to_indexes(command, &mut applied);
        }
        if let (Some(claims), Outcome::Applied(_) | Outcome::Prepared { .. }) = (claims, &applied.outcome) {
            self.register_carried(command, claims, &mut applied.changes);
        }
        self.record_outcome(command, versions, &mut applied);
        if let Stage::Offered(outgoing) = self.ownership.stage() {
            journal::append(
                &mut applied.changes,
                &mut entry.journal,
                self.placement().keys_in(outgoing.range),
            );
        }
        applied
    }

    /// Applies a plain write, or a transaction's operations on its coordinator.
    fn write(&mut self, command: &WriteCommand, versions: &impl KeyVersions) -> Applied {
        if let Some(holder) = self.transactions.locks().conflict(command.operations()) {
            return Outcome::Locked(holder).alone();
        }
        self.write_unlocked(command, self.log_time_ms, versions)
    }

    /// Applies a write like [`Self::write`], but assumes that no other transaction has locked its keys.
    fn write_unlocked(
        &mut self,
        command: &WriteCommand,
        expiry_time_ms: u64,
        versions: &impl KeyVersions,
    ) -> Applied {
        let (incoming, operations) = (self.session_request(command), command.operations());
        if let Err(outcome) = self.sessions.admit(incoming, self.log_time_ms, command.may_evict_sessions()) {
            return outcome.alone();
        }
        let mut applied = self.change(self.version(), expiry_time_ms, operations, versions);
        ranks::rank_failure(self.placement(), command, &mut applied.outcome);
        command.report_moved(&mut applied.outcome);
        if !matches!(applied.outcome, Outcome::Locked(_) | Outcome::LostRace) {
            self.sessions.remember(incoming, applied.version, &applied.outcome);
        }
        applied
    }

    /// Checks the conditions, and makes the changes at `version` if all hold. Expiry is checked at `expiry_time_ms`.
    fn change(
        &mut self,
        version: u64,
        expiry_time_ms: u64,
        operations: &[Operation],
        versions: &impl KeyVersions,
    ) -> Applied {
        let mut changes = Changes::with_capacity(operations.len());
        match self.evaluation(version, expiry_time_ms).run(operations, versions, &mut changes) {
            Ok(results) => {
                changes.iter().for_each(|change| self.record_change(version, change));
                Applied {
                    outcome: Outcome::Applied(results),
                    changes,
                    version,
                    cause: Cause::Write,
                    sums: Vec::new(),
                }
            }
            Err(outcome) => outcome.alone(),
        }
    }

    fn evaluation(&self, version: u64, expiry_time_ms: u64) -> Evaluation<'_> {
        let (command_version, now_ms) = (self.version(), self.log_time_ms);
        Evaluation { command_version, version, now_ms, expiry_time_ms, transactions: &self.transactions }
    }

    /// Whether any key of the shard has ever had a deadline.
    pub fn has_deadlines(&self) -> bool {
        self.has_deadlines
    }

    /// A rolling hash of the index of every applied command and of every change (key, version, the value's checksum or
    /// its deletion, and deadline). Replicas that have not diverged have the same hash at the same index.
    pub fn state_hash(&self) -> u64 {
        self.state_hash
    }

    /// The highest log time of all commands applied, in milliseconds since 1970. A leader stamps its commands
    /// with at least this.
    pub fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    /// The version of the last command applied. No key has a higher one.
    pub fn version(&self) -> u64 {
        self.clock.last().max(self.applied_index)
    }

    /// The index of the last command applied; 0 before the first.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// The highest epoch of the standby record that the shard has seen. A leader with an older record admits no write.
    #[inline]
    pub fn standby_fence(&self) -> u64 {
        self.fence
    }

    /// The shard's sessions.
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// The transactions that the shard takes part in.
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// The machine's part of a checkpoint or snapshot, at most [`MACHINE_BYTES_MAX`] bytes: format version (u8: 1, or 2
    /// with transactions, 3 with the version clock, 4 with sections), applied index, log time, state hash and, from
    /// format 3 on, the clock (u64 each, little-endian), then in format 4 the sections, then the sessions, then from
    /// format 2 on the transactions. The caller adds the checksum.
    pub fn encode(&self) -> Bytes {
        let sections = Sections {
            expiry: self.has_deadlines.then(|| self.lease_clock.encode()),
            history: self.history.encode(),
            indexes: self.indexes.encode(),
            unique: self.unique.encode(),
            escrow: self.escrow.encode(),
            fence: (self.fence != 0).then(|| Bytes::copy_from_slice(&self.fence.to_le_bytes())),
            ownership: self.ownership.encode(),
            idempotency_records: self.ledger.encode(),
            hash_tags: tags::encode(self.placement(), self.tag_check()),
        };
        let (format, clock_bytes, transactions) =
            match (self.clock.has_started(), self.transactions.is_empty()) {
                _ if !sections.is_empty() => {
                    (FORMAT_WITH_SECTIONS, CLOCK_BYTES, Some(CommitVersions::Included))
                }
                (true, _) => (FORMAT_WITH_CLOCK, CLOCK_BYTES, Some(CommitVersions::Included)),
                (false, false) => (FORMAT_WITH_TRANSACTIONS, 0, Some(CommitVersions::Omitted)),
                (false, true) => (FORMAT_VERSION, 0, None),
            };
        let transactions_bytes = transactions.map_or(0, |versions| self.transactions.encoded_bytes(versions));
        let length = HEADER_BYTES
            + clock_bytes
            + sections.encoded_bytes()
            + self.sessions.encoded_bytes()
            + transactions_bytes;
        let mut out = BytesMut::with_capacity(length);
        out.put_u8(format);
        out.put_u64_le(self.applied_index);
        out.put_u64_le(self.log_time_ms);
        out.put_u64_le(self.state_hash);
        if format >= FORMAT_WITH_CLOCK {
            out.put_u64_le(self.clock.last());
        }
        sections.encode(&mut out);
        self.sessions.encode(&mut out);
        if let Some(versions) = transactions {
            self.transactions.encode(&mut out, versions);
        }
        assert_eq!(out.len(), length, "the sizes were computed first");
        out.freeze()
    }

    /// Reads what [`Machine::encode`] wrote.
    ///
    /// # Errors
    /// The bytes are corrupt or have an unknown format.
    pub fn decode(bytes: &[u8]) -> Result<Self, MachineError> {
        let mut reader = ByteReader::new(bytes);
        let format = reader.u8().ok_or(TRUNCATED)?;
        if !(FORMAT_VERSION..=FORMAT_WITH_SECTIONS).contains(&format) {
            return Err(MachineError("its format is unknown to this version"));
        }
        let applied_index = reader.u64().ok_or(TRUNCATED)?;
        let log_time_ms = reader.u64().ok_or(TRUNCATED)?;
        let state_hash = reader.u64().ok_or(TRUNCATED)?;
        let clock = match format {
            FORMAT_WITH_CLOCK => match reader.u64().ok_or(TRUNCATED)? {
                0 => return Err(MachineError("its version clock has not started")),
                last => VersionClock::at(last),
            },
            FORMAT_WITH_SECTIONS => VersionClock::at(reader.u64().ok_or(TRUNCATED)?),
            _ => VersionClock::default(),
        };
        let sections =
            if format == FORMAT_WITH_SECTIONS { Sections::decode(&mut reader)? } else { Sections::default() };
        let sessions = Sessions::decode(&mut reader, log_time_ms)?;
        let transactions = match (format, reader.rest()) {
            (FORMAT_WITH_CLOCK | FORMAT_WITH_SECTIONS, rest) => {
                Transactions::decode(rest, CommitVersions::Included)?
            }
            (FORMAT_WITH_TRANSACTIONS, rest) => Transactions::decode(rest, CommitVersions::Omitted)?,
            (_, []) => Transactions::default(),
            (_, _) => return Err(MachineError("unexpected trailing bytes")),
        };
        let history = History::decode(sections.history.as_ref())?;
        let has_deadlines = sections.expiry.is_some();
        let fence = match sections.fence.as_deref().map(|it| it.try_into().map(u64::from_le_bytes)) {
            None => 0,
            Some(Ok(epoch @ 1..)) => epoch,
            Some(_) => return Err(MachineError("its fence is invalid")),
        };
        let (placement, tag_check) = tags::decode(sections.hash_tags.as_ref())?;
        Ok(Self {
            applied_index,
            log_time_ms,
            state_hash,
            clock,
            sessions,
            escrow: Escrow::decode(sections.escrow.as_ref(), &transactions)?,
            transactions,
            history,
            indexes: Indexes::decode(sections.indexes.as_ref())?,
            unique: UniqueIndexes::decode(sections.unique.as_ref())?,
            ownership: Ownership::decode(sections.ownership.as_ref())?.with_placement(placement),
            has_deadlines,
            ledger: Ledger::decode(sections.idempotency_records.as_ref())?,
            lease_clock: LeaseClock::decode(sections.expiry.as_deref().unwrap_or_default())?,
            tag_check: tag_check.map(Box::new),
            fence,
        })
    }

    /// Adds a change of a key to the state hash. Changes to the other key spaces are derived from these changes.
    fn record_change(&mut self, version: u64, change: &Change) {
        let (what, key, deadline) = match change {
            Change::Put { key, checksum, deadline, .. }
            | Change::Computed { key, checksum, deadline, .. } => {
                (1 << 32 | u64::from(*checksum), key, *deadline)
            }
            Change::Delete { key } => (2 << 32, key, Deadline::NONE),
            Change::Touch { key, deadline } => (5 << 32, key, *deadline),
            Change::Renew { key, deadline } => (6 << 32, key, *deadline),
            Change::Insert { .. }
            | Change::Remove { .. }
            | Change::Trim { .. }
            | Change::DeleteRange { .. }
            | Change::DeleteWhere { .. } => return,
        };
        self.mix(version, what, key);
        if !deadline.is_none() {
            self.has_deadlines = true;
            self.mix(deadline.at_ms, 7 << 32 | u64::from(deadline.lease_ms), &[]);
        }
    }

    fn mix(&mut self, number: u64, what: u64, key: &[u8]) {
        let mut fixed = [0u8; 16];
        fixed[..8].copy_from_slice(&number.to_le_bytes());
        fixed[8..].copy_from_slice(&what.to_le_bytes());
        self.state_hash = XxHash3_64::oneshot_with_seed(self.state_hash, &fixed);
        if !key.is_empty() {
            self.state_hash = XxHash3_64::oneshot_with_seed(self.state_hash, key);
        }
    }
}

/// Why the state of a machine cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("state machine: {0}")]
pub struct MachineError(pub &'static str);

/// The encoded state ends within a field.
const TRUNCATED: MachineError = MachineError("the data is truncated");

#[cfg(test)]
mod tests;
