//! The replicated state of cross-shard transactions on one shard: prepared writes, locks and commit decisions.
//!
//! The protocol is two-phase commit over replicated groups, as in Spanner (Corbett et al., OSDI 2012, section 4.2),
//! with the last-agent optimization (Samaras et al., "Two-Phase Commit Optimizations and Tradeoffs in the Commercial
//! Environment", ICDE 1993). The node's `transaction` drives it; `crate::steps` applies its log entries.
//!
//! 1. Every participant except the coordinator **prepares**: one entry checks its conditions and locks its keys.
//! 2. The coordinator **decides** in one entry, which checks and applies its own operations. This is the commit point:
//!    at that instant every other part is locked, and its conditions hold.
//! 3. The participants **finish**: they apply or discard the prepared writes, and unlock. Once all have finished, the
//!    coordinator **forgets** the decision. The entry of a finish does not repeat the writes; see `command::prepared`.
//!
//! A transaction that has **scanned** prepares on the coordinator too, and on every shard that can have a key of its
//! ranges. Each shard locks the ranges, and only then does its leader read them. The coordinator commits if they
//! contain what the transaction saw. Applying an entry therefore never reads a range, and all replicas agree. The
//! decision releases the coordinator's own locks. A query locks less than its range; see [`crate::command::predicate`].
//!
//! The adds of different transactions can share a key; see [`crate::escrow`].
//!
//! Below feature version 17, a snapshot is a transaction that **freezes** every shard: until it ends, only transactions
//! that prepared earlier can write.
//!
//! # Atomicity under failures
//!
//! No step depends on the node that drives the transaction. A participant that has held locks for too long asks the
//! coordinator's shard to **settle**. That shard returns its decision or, if there is none, records an abort and
//! rejects any later decision.
//!
//! - Messages can be late or duplicated. A shard remembers each ended transaction until its deadline in log time, and
//!   prepares nothing after the deadline. A finished transaction is therefore never prepared again.
//! - The coordinator decides nothing after the deadline either, so it can then forget an abort.
//! - The coordinator remembers a commit until every participant has finished, however long that takes.
//!
//! None of this depends on how far apart the shards' log times are, or on how the deadline is chosen. If some shard is
//! already past the deadline, the attempt fails, and the next one gets a later deadline.
//!
//! # Why shared locks also wait for the coordinator
//!
//! A decision can be in the coordinator's log, not yet committed, while its leader still serves reads. Suppose that a
//! transaction read that `a` is absent, and puts `b` on the coordinator's shard. If `a` were unlocked early, a client
//! could put `a` and then read that `b` is absent, and `b` would still appear. Each would have seen the state before
//! the other. Only the coordinator can rule the decision out.
//!
//! # Bounds
//!
//! The encoded state takes at most [`TRANSACTIONS_BYTES_MAX`] bytes. At the limit, a shard rejects prepares.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::Deadline;
use krita_proto::routing::TRANSACTION_RANGES_MAX;
use krita_proto::sharding::ShardNumber;

use crate::MachineError;
use crate::command::predicate::{Predicate, Written};
use crate::command::step::{Decision, KeyRange, SHARDS_MAX, Step, TRANSACTION_BYTES, TransactionId};
use crate::command::unique::Clearance;
use crate::command::{Action, Operation, Reader, RequestId, WriteCommand};

mod lock_table;

pub use lock_table::LockTable;
use lock_table::{RANGES_MAX, Span};

/// How long an attempt can be prepared and decided after it starts, in log time.
pub const ATTEMPT_TTL_MS: u64 = 5_000;

/// The maximum total size of the prepared commands on one shard, in bytes.
pub(super) const PREPARED_BYTES_MAX: usize = 4 << 20;

/// The maximum total size of the commit decisions, in bytes.
const DECIDED_BYTES_MAX: usize = 1 << 20;

/// The maximum number of transactions that are recorded as ended. Prepared transactions count too, because they will
/// end.
const ENDED_MAX: usize = 65_536;

const _: () = assert!(TRANSACTION_RANGES_MAX <= RANGES_MAX, "the ranges of one transaction fit");

/// The maximum size of the encoded state, in bytes.
pub const TRANSACTIONS_BYTES_MAX: usize = 3 * 4
    + PREPARED_BYTES_MAX
    + DECIDED_BYTES_MAX
    + COMMIT_VERSIONS_BYTES_MAX
    + ENDED_MAX * TRANSACTION_BYTES;

/// The maximum total size of the commit versions. They do not count towards [`DECIDED_BYTES_MAX`], because replicas of
/// older releases must compute the same size.
const COMMIT_VERSIONS_BYTES_MAX: usize = DECIDED_BYTES_MAX / TRANSACTION_BYTES * size_of::<u64>();

/// Whether an encoding includes the commit versions of decisions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CommitVersions {
    /// The encoding omits them: the shard's version clock has not started, so all commit versions are 0.
    Omitted,
    Included,
}

/// A transaction that this shard has committed as its coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Committed {
    /// The other participants.
    others: Vec<ShardNumber>,
    /// See [`Decision::Commit`].
    version: u64,
}

/// When a prepared transaction took its locks. Values are ordered by time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LockTime {
    /// The log time of the prepare; 0 if the shard had never had a key with a deadline at that time.
    pub at_ms: u64,
    /// The transaction.
    pub holder: TransactionId,
}

impl LockTime {
    /// Whether the lock holder may have read a key with this deadline before the key expired.
    pub fn precedes(self, deadline: Deadline) -> bool {
        self.at_ms < deadline.at_ms
    }
}

/// The transactions in which a shard participates. Deterministic, like the rest of the state machine.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Transactions {
    /// The prepare command of each prepared transaction, without its conditions. The command's log time is the
    /// transaction's [`LockTime`]. It has an add only if that is in escrow, and a clearance only after
    /// [`Self::imply_claims`].
    prepared: BTreeMap<TransactionId, WriteCommand>,
    /// The locks of the transactions in `prepared`, and no others.
    locks: LockTable,
    /// The transactions that this shard has committed as coordinator, and that some participant has not finished yet.
    decided: BTreeMap<TransactionId, Committed>,
    /// The transactions that were finished or aborted on this shard. Each is remembered until its deadline.
    ended: BTreeSet<TransactionId>,
    prepared_bytes: usize,
    decided_bytes: usize,
}

impl Transactions {
    /// Whether the shard remembers no transaction.
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty() && self.decided.is_empty() && self.ended.is_empty()
    }

    /// The locks of the prepared transactions.
    pub fn locks(&self) -> &LockTable {
        &self.locks
    }

    /// The prepared transactions.
    pub fn prepared(&self) -> impl Iterator<Item = TransactionId> {
        self.prepared.keys().copied()
    }

    /// The prepared transactions, each with its prepare command.
    pub fn prepared_commands(&self) -> impl Iterator<Item = (TransactionId, &WriteCommand)> {
        self.prepared.iter().map(|(transaction, command)| (*transaction, command))
    }

    /// Whether the transaction is prepared here, and therefore holds its locks.
    pub fn is_prepared(&self, transaction: &TransactionId) -> bool {
        self.prepared.contains_key(transaction)
    }

    /// When the transaction took its locks; `None` if it is not prepared.
    pub fn lock_time(&self, transaction: &TransactionId) -> Option<LockTime> {
        Some(LockTime { at_ms: self.prepared.get(transaction)?.log_time_ms(), holder: *transaction })
    }

    /// The oldest lock of any kind that covers the key.
    pub fn oldest_lock(&self, key: &[u8]) -> Option<LockTime> {
        self.locks.holders(key, true).filter_map(|holder| self.lock_time(&holder)).min()
    }

    /// The transactions with a prepared write inside the range that the predicate, if there is one, covers.
    pub fn writers_of(&self, range: &KeyRange, predicate: Option<&Predicate>) -> Vec<TransactionId> {
        let mut seen = BTreeSet::new();
        let writers = self.locks.writers_within(&range.start, &range.end).filter(|id| seen.insert(*id));
        let Some(predicate) = predicate else { return writers.collect() };
        let is_covered = |it: &Operation| {
            it.action.is_exclusive() && range.contains(&it.key) && predicate.covers(&it.key, Written::by(it))
        };
        writers.filter(|id| self.prepared_operations(id).iter().any(is_covered)).collect()
    }

    /// One transaction whose lock conflicts with locking these ranges.
    pub(crate) fn range_conflict(
        &self,
        ranges: &[KeyRange],
        predicates: &[Option<Predicate>],
    ) -> Option<TransactionId> {
        ranges.iter().enumerate().find_map(|(index, range)| {
            self.writers_of(range, predicates.get(index).and_then(Option::as_ref)).first().copied()
        })
    }

    /// The operations that the transaction has prepared; none if it is not prepared.
    pub fn prepared_operations(&self, transaction: &TransactionId) -> &[Operation] {
        self.prepared.get(transaction).map_or(&[], WriteCommand::operations)
    }

    /// The writes that the command of a commit must have, which excludes adds in escrow; `None` if the transaction is
    /// not prepared.
    pub fn prepared_writes(&self, transaction: &TransactionId) -> Option<Vec<Operation>> {
        Some(self.writes_of(transaction)?.cloned().collect())
    }

    /// Like [`Self::prepared_writes`], without a copy.
    pub(crate) fn writes_of<'a>(
        &'a self,
        transaction: &TransactionId,
    ) -> Option<impl Iterator<Item = &'a Operation> + Clone + use<'a>> {
        let operations = self.prepared.get(transaction)?.operations().iter();
        Some(operations.filter(|operation| operation.action != Action::Check && !operation.action.is_add()))
    }

    /// The commits that some participant has not finished yet, each with its participants.
    pub fn decided(&self) -> impl Iterator<Item = (TransactionId, &[ShardNumber])> {
        self.decided.iter().map(|(transaction, committed)| (*transaction, &committed.others[..]))
    }

    /// The decision to commit, if it was made here and some participant has not finished yet.
    pub fn commit_of(&self, transaction: &TransactionId) -> Option<Decision> {
        self.decided.get(transaction).map(|committed| Decision::Commit { version: committed.version })
    }

    /// Whether the transaction committed here and some participant has not finished yet.
    pub fn is_decided(&self, transaction: &TransactionId) -> bool {
        self.decided.contains_key(transaction)
    }

    /// Whether a leader should admit the transaction, given the log time of the leader's next command. If other shards'
    /// log times are far ahead, the transaction's deadline is distant and this shard must remember it for a long time.
    /// Such transactions may use only half of the capacity for ended transactions.
    pub fn admits(&self, transaction: &TransactionId, log_time_ms: u64) -> bool {
        let is_remembered_long = transaction.deadline_ms > log_time_ms + 2 * ATTEMPT_TTL_MS;
        !is_remembered_long || self.ended.len() < ENDED_MAX / 2
    }

    /// Forgets the ended transactions whose deadline has passed.
    pub(super) fn expire(&mut self, log_time_ms: u64) {
        while self.ended.first().is_some_and(|first| first.deadline_ms < log_time_ms) {
            self.ended.pop_first();
        }
    }

    /// Whether the transaction can no longer be prepared or decided here.
    pub fn has_ended(&self, transaction: &TransactionId, log_time_ms: u64) -> bool {
        log_time_ms > transaction.deadline_ms || self.ended.contains(transaction)
    }

    /// Stores the operations and takes the locks of a prepare step. Returns false if a limit is reached.
    pub(super) fn prepare(
        &mut self,
        LockTime { at_ms, holder: transaction }: LockTime,
        step: &Step,
        operations: &[Operation],
    ) -> bool {
        let operations = operations.iter().map(Operation::detached).collect();
        let Ok(command) = WriteCommand::of_step(at_ms, RequestId::default(), operations, step.clone()) else {
            return false;
        };
        let span = match step {
            Step::PrepareRanges { ranges, predicates, .. } => {
                Some(Span::Ranges(ranges.clone(), predicates.clone()))
            }
            _ => matches!(step, Step::Freeze(_)).then_some(Span::Shard),
        };
        let bytes = self.prepared_bytes + 4 + command.encoded_bytes();
        let span_fits = span.as_ref().is_none_or(|span| self.locks.has_capacity_for(span));
        if bytes > PREPARED_BYTES_MAX || !self.can_end_another() || !span_fits {
            return false;
        }
        self.prepared_bytes = bytes;
        self.locks.lock(transaction, command.operations(), span);
        self.prepared.insert(transaction, command);
        true
    }

    /// Records that a prepare stands for the claims that its clearance carried. Returns false if a limit is reached.
    pub(super) fn imply_claims(&mut self, transaction: &TransactionId, clearance: Clearance) -> bool {
        let Some(command) = self.prepared.get_mut(transaction) else { return false };
        let marked = command.clone().with_clearance(Some(clearance));
        let bytes = self.prepared_bytes - command.encoded_bytes() + marked.encoded_bytes();
        if bytes <= PREPARED_BYTES_MAX {
            (self.prepared_bytes, *command) = (bytes, marked);
        }
        bytes <= PREPARED_BYTES_MAX
    }

    /// Releases the transaction's locks and records that it has ended. Returns whether it was prepared.
    pub(super) fn finish(&mut self, transaction: TransactionId, log_time_ms: u64) -> bool {
        let command = self.prepared.remove(&transaction);
        if let Some(command) = &command {
            self.prepared_bytes -= 4 + command.encoded_bytes();
            self.locks.unlock(&transaction, command.operations());
        }
        // An abort that arrives before its prepare need not be recorded, because the shard settles a late prepare with
        // the coordinator.
        if command.is_some() || self.can_end_another() {
            self.end(transaction, log_time_ms);
        }
        command.is_some()
    }

    /// Records that a transaction has ended here, until its deadline.
    pub(super) fn end(&mut self, transaction: TransactionId, log_time_ms: u64) {
        if log_time_ms <= transaction.deadline_ms {
            self.ended.insert(transaction);
        }
    }

    /// Whether one more transaction can be recorded as ended, in addition to the prepared ones.
    pub(super) fn can_end_another(&self) -> bool {
        self.ended.len() + self.prepared.len() < ENDED_MAX
    }

    /// Whether one more commit decision fits within [`DECIDED_BYTES_MAX`].
    pub(super) fn can_decide(&self, others: &[ShardNumber]) -> bool {
        self.decided_bytes + decided_bytes(others) <= DECIDED_BYTES_MAX
    }

    /// Records a commit for the participants that must still finish it.
    pub(super) fn decide(&mut self, transaction: TransactionId, others: &[ShardNumber], version: u64) {
        if !others.is_empty() {
            self.decided_bytes += decided_bytes(others);
            let before = self.decided.insert(transaction, Committed { others: others.to_vec(), version });
            assert_eq!(before, None, "a transaction is decided once");
        }
    }

    /// Deletes a decision that all participants have finished.
    pub(super) fn forget(&mut self, transaction: &TransactionId) {
        if let Some(Committed { others, .. }) = self.decided.remove(transaction) {
            self.decided_bytes -= decided_bytes(&others);
        }
    }

    /// Appends three lists, each after its length (u32): the prepare commands, each after its length (u32); the
    /// decisions, each as id, number of participants (u16), participants (u32 each) and, if included, commit version
    /// (u64); and the ids of the ended transactions.
    pub(super) fn encode(&self, out: &mut BytesMut, versions: CommitVersions) {
        out.put_u32_le(self.prepared.len() as u32);
        for command in self.prepared.values() {
            out.put_u32_le(command.encoded_bytes() as u32);
            out.put_slice(&command.encode());
        }
        out.put_u32_le(self.decided.len() as u32);
        for (transaction, Committed { others, version }) in &self.decided {
            transaction.encode(out);
            out.put_u16_le(others.len() as u16);
            others.iter().for_each(|shard| out.put_u32_le(shard.0));
            match versions {
                CommitVersions::Included => out.put_u64_le(*version),
                CommitVersions::Omitted => assert_eq!(*version, 0, "a commit version starts the clock"),
            }
        }
        out.put_u32_le(self.ended.len() as u32);
        self.ended.iter().for_each(|transaction| transaction.encode(out));
    }

    pub(super) fn encoded_bytes(&self, versions: CommitVersions) -> usize {
        let version_bytes = match versions {
            CommitVersions::Included => self.decided.len() * size_of::<u64>(),
            CommitVersions::Omitted => 0,
        };
        3 * 4
            + self.prepared_bytes
            + self.decided_bytes
            + version_bytes
            + self.ended.len() * TRANSACTION_BYTES
    }

    /// Reads what [`Transactions::encode`] wrote.
    pub(super) fn decode(bytes: &[u8], versions: CommitVersions) -> Result<Self, MachineError> {
        let payload = Bytes::copy_from_slice(bytes);
        let mut reader = Reader::new(&payload);
        let corrupt = |_| MachineError("the transaction table is corrupt");
        let mut transactions = Self::default();
        for _ in 0..reader.u32("number").map_err(corrupt)? {
            let length = reader.u32("length").map_err(corrupt)? as usize;
            let command = WriteCommand::decode(&reader.slice(length, "command").map_err(corrupt)?);
            let command = command.map_err(corrupt)?;
            let (step, transaction, range_conflict) = match command.step() {
                Some(step @ (Step::Prepare(transaction) | Step::Freeze(transaction))) => {
                    (step, transaction, None)
                }
                Some(step @ Step::PrepareRanges { transaction, ranges, predicates }) => {
                    (step, transaction, transactions.range_conflict(ranges, predicates))
                }
                _ => return Err(MachineError("a prepared transaction holds a step that is not a prepare")),
            };
            let is_free = transactions.locks.can_lock(command.operations()) && range_conflict.is_none();
            let lock = LockTime { at_ms: command.log_time_ms(), holder: *transaction };
            if !is_free
                || !transactions.prepare(lock, step, command.operations())
                || command.clearance().is_some_and(|it| !transactions.imply_claims(transaction, *it))
            {
                return Err(MachineError("prepared transactions hold conflicting locks"));
            }
        }
        for _ in 0..reader.u32("number").map_err(corrupt)? {
            let transaction = TransactionId::decode(&mut reader).map_err(corrupt)?;
            let count = usize::from(reader.u16("number of shards").map_err(corrupt)?);
            let others: Result<Vec<ShardNumber>, _> =
                (0..count).map(|_| reader.u32("shard").map(ShardNumber)).collect();
            let others = others.map_err(corrupt)?;
            let version = match versions {
                CommitVersions::Included => reader.u64("commit version").map_err(corrupt)?,
                CommitVersions::Omitted => 0,
            };
            let is_known = transactions.is_decided(&transaction);
            if is_known || others.is_empty() || count > SHARDS_MAX || !transactions.can_decide(&others) {
                return Err(MachineError("a commit decision is invalid"));
            }
            transactions.decide(transaction, &others, version);
        }
        for _ in 0..reader.u32("number").map_err(corrupt)? {
            transactions.ended.insert(TransactionId::decode(&mut reader).map_err(corrupt)?);
        }
        match reader.is_at_end() && transactions.ended.len() <= ENDED_MAX {
            true => Ok(transactions),
            false => Err(MachineError("unexpected trailing bytes")),
        }
    }
}

fn decided_bytes(others: &[ShardNumber]) -> usize {
    TRANSACTION_BYTES + 2 + 4 * others.len()
}

#[cfg(test)]
mod tests;
