//! Transactions over several shards, as one shard sees them. Part of its replicated state machine.
//!
//! Two-phase commit over replicated groups, as in Spanner (Corbett et al., OSDI 2012, section 4.2), whose last
//! participant decides by doing its own part (the last agent of Samaras et al., "Two-Phase Commit Optimizations and
//! Tradeoffs in the Commercial Environment", ICDE 1993):
//!
//! 1. Every shard but one, the *home*, **prepares** in an entry of its own: the conditions hold, and the keys are kept
//!    for the transaction. Keys that were only read are kept from writers, the others from readers too.
//! 2. The home **decides** in one entry, which checks and applies its own operations. From here on the transaction has
//!    happened, at this one moment: every other part waits, locked, with conditions that hold.
//! 3. The other shards **finish**: they apply what was prepared, or give it up, and free the keys. Once all have, the
//!    home **forgets** that it decided.
//!
//! A transaction that has **scanned** is prepared on every shard, the home included: each keeps its part of the ranges
//! from writers, keys that are there and keys that are not. Only then its leader looks at what is there, and the home
//! decides if that is what the transaction has seen. So nobody has to look while entries are applied, and no replica
//! can see anything else. The decision frees what the home kept.
//!
//! A look at all shards at one moment is a transaction too, which **freezes** every shard: nobody writes until it has
//! ended, but for transactions that were prepared before.
//!
//! # Why it is whole or nothing, whoever dies
//!
//! Whoever drives the steps is needed for none of them. A shard with keys that are kept for long asks the home to
//! **settle**: the home says how it decided, or, if it has not, notes that it never will. A late decision is refused
//! then.
//!
//! - Messages may come late and twice. A shard notes each transaction that is over for it until the deadline, in its
//!   log time, and prepares nothing after the deadline: so nothing is prepared again that was finished.
//! - The home decides nothing after the deadline either, so it need not remember longer what it settled.
//! - That it decided to commit is remembered until every other shard has finished, however long that takes.
//!
//! None of this asks how far the log times of the shards are apart, nor where the deadline comes from. Whoever drives
//! the steps sets it so that no shard is past it yet; else nothing is prepared or decided, and the next attempt has a
//! later one.
//!
//! # Why a shard that was only read waits for the home, too
//!
//! It could free what it keeps once the home has not answered for long, were it not for this: a decision may stand in
//! the home's log, not yet on a majority, while the home's leader goes on answering reads. Let a transaction have seen
//! that `a` is not there, and put `b` at its home. If `a` were free before the decision counts, somebody could put `a`,
//! then read that there is no `b`, and then `b` would come: each of two has found that the other had not begun. Only
//! the home can say that the decision will not come. A freeze is another matter: nothing depends on when its
//! transaction, which changes nothing, is decided (see `requests::moment`).
//!
//! # Bounds
//!
//! What is prepared, decided and over takes at most [`TRANSACTIONS_BYTES_MAX`] bytes; beyond that, shards refuse to
//! prepare.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::routing::TRANSACTION_RANGES_MAX;

use crate::machine::MachineError;
use crate::machine::command::step::{Decision, KeyRange, SHARDS_MAX, Step, TRANSACTION_BYTES, TransactionId};
use crate::machine::command::{Action, Operation, Reader, RequestId, WriteCommand};

/// How long after its beginning a transaction can be prepared and decided, in log time.
pub const LIFE_MS: u64 = 5_000;

/// Most bytes of what one shard has prepared.
const PREPARED_BYTES_MAX: usize = 4 << 20;

/// Most bytes of what it remembers to have decided.
const DECIDED_BYTES_MAX: usize = 1 << 20;

/// Most transactions that are noted as over, or may soon be.
const OVER_MAX: usize = 65_536;

/// Most ranges that are kept at a time: every write looks at all of them.
const RANGES_MAX: usize = 1_024;

const _: () = assert!(TRANSACTION_RANGES_MAX <= RANGES_MAX, "there is room for those of one transaction");

/// Most bytes that the encoding takes.
pub const TRANSACTIONS_BYTES_MAX: usize =
    3 * 4 + PREPARED_BYTES_MAX + DECIDED_BYTES_MAX + COMMIT_VERSIONS_BYTES_MAX + OVER_MAX * TRANSACTION_BYTES;

/// Commit versions do not count towards [`DECIDED_BYTES_MAX`], which replicas of older releases must compute alike.
const COMMIT_VERSIONS_BYTES_MAX: usize = DECIDED_BYTES_MAX / TRANSACTION_BYTES * size_of::<u64>();

/// Whether an encoding includes the commit versions of decisions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CommitVersions {
    /// The shard's version clock has not started, so all of them are 0.
    Omitted,
    Included,
}

/// A transaction that this shard has committed as its coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Committed {
    /// The other participants.
    others: Vec<u32>,
    /// See [`Decision::Commit`].
    version: u64,
}

/// The transactions that a shard takes part in. Deterministic, as all of the machine.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Transactions {
    /// What each will apply, without conditions; nothing for one that keeps all keys.
    prepared: BTreeMap<TransactionId, WriteCommand>,
    /// The keys of `prepared`.
    locks: BTreeMap<Bytes, Lock>,
    /// Those of `prepared` that keep more than `locks` from writers.
    keeping: BTreeMap<TransactionId, Kept>,
    /// Committed here as their home, and not yet finished by all these other shards.
    decided: BTreeMap<TransactionId, Committed>,
    /// Finished or settled here, until their deadline.
    over: BTreeSet<TransactionId>,
    prepared_bytes: usize,
    decided_bytes: usize,
}

/// What a transaction keeps from writers, keys that are there and keys that are not.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Kept {
    /// All keys of the shard, but for transactions that were prepared before.
    All,
    /// These.
    Ranges(Vec<KeyRange>),
}

impl Kept {
    fn ranges(&self) -> &[KeyRange] {
        match self {
            Self::All => &[],
            Self::Ranges(ranges) => ranges,
        }
    }
}

/// For whom a key is kept.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Lock {
    /// It will be written.
    Written(TransactionId),
    /// It was read; never empty.
    Read(BTreeSet<TransactionId>),
}

impl Transactions {
    /// Whether nothing is known of any.
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty() && self.decided.is_empty() && self.over.is_empty()
    }

    /// Whether any key is kept.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Whose turn it is before one of these operations can be applied.
    pub(super) fn holder(&self, operations: &[Operation]) -> Option<TransactionId> {
        if self.locks.is_empty() && self.keeping.is_empty() {
            return None;
        }
        if let Some(freezer) = self.freezers().next()
            && operations.iter().any(|operation| operation.action != Action::Check)
        {
            return Some(freezer);
        }
        self.locked(operations)
    }

    fn freezers(&self) -> impl Iterator<Item = TransactionId> {
        self.keeping.iter().filter(|(_, kept)| **kept == Kept::All).map(|(transaction, _)| *transaction)
    }

    /// Whose turn it is before these ranges can be kept.
    pub(super) fn holder_within(&self, ranges: &[KeyRange]) -> Option<TransactionId> {
        ranges.iter().find_map(|range| self.writer_within(&range.start, &range.end))
    }

    /// Like `holder`, but for those that keep all keys.
    fn locked(&self, operations: &[Operation]) -> Option<TransactionId> {
        operations.iter().find_map(|operation| match (self.locks.get(&operation.key), &operation.action) {
            (Some(Lock::Written(holder)), _) => Some(*holder),
            (Some(Lock::Read(_)) | None, Action::Check) => None,
            (Some(Lock::Read(readers)), Action::Put(_) | Action::Delete) => readers.first().copied(),
            (None, Action::Put(_) | Action::Delete) => self.scanners_of(&operation.key).next(),
        })
    }

    /// Those that have scanned a range with this key.
    fn scanners_of(&self, key: &[u8]) -> impl Iterator<Item = TransactionId> {
        let has_key = |kept: &Kept| kept.ranges().iter().any(|range| range.contains(key));
        self.keeping.iter().filter(move |(_, kept)| has_key(kept)).map(|(transaction, _)| *transaction)
    }

    /// All others that keep any of these keys, which come with whether they will be changed, or of these ranges.
    pub fn rivals<'k>(
        &self,
        keys: impl Iterator<Item = (&'k [u8], bool)>,
        ranges: &[KeyRange],
    ) -> BTreeSet<TransactionId> {
        let mut rivals = BTreeSet::new();
        for (key, is_changed) in keys {
            match self.locks.get(key) {
                Some(Lock::Written(holder)) => drop(rivals.insert(*holder)),
                Some(Lock::Read(readers)) if is_changed => rivals.extend(readers),
                Some(Lock::Read(_)) | None => {}
            }
            if is_changed {
                rivals.extend(self.freezers().chain(self.scanners_of(key)));
            }
        }
        for range in ranges {
            rivals.extend(self.writers_within(&range.start, &range.end));
        }
        rivals
    }

    /// The transaction that will write this key, and may have been decided: its value now says nothing.
    pub fn writer(&self, key: &[u8]) -> Option<TransactionId> {
        match self.locks.get(key)? {
            Lock::Written(holder) => Some(*holder),
            Lock::Read(_) => None,
        }
    }

    /// The same for any key from `start` on, before `end` (empty = to the last key).
    pub fn writer_within(&self, start: &[u8], end: &[u8]) -> Option<TransactionId> {
        self.writers_within(start, end).next()
    }

    fn writers_within(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = TransactionId> {
        let from =
            self.locks.range::<[u8], _>((std::ops::Bound::Included(start), std::ops::Bound::Unbounded));
        let within = from.take_while(move |(key, _)| end.is_empty() || key[..] < *end);
        within.filter_map(|(_, lock)| match lock {
            Lock::Written(holder) => Some(*holder),
            Lock::Read(_) => None,
        })
    }

    /// Whether this one keeps all keys from writers.
    pub fn is_freezing(&self, transaction: &TransactionId) -> bool {
        self.keeping.get(transaction) == Some(&Kept::All)
    }

    /// Whether another one keeps all keys from writers.
    pub fn is_frozen_by_another(&self, transaction: &TransactionId) -> bool {
        self.freezers().any(|freezer| freezer != *transaction)
    }

    /// Whether this one keeps ranges from writers.
    pub fn keeps_ranges(&self, transaction: &TransactionId) -> bool {
        matches!(self.keeping.get(transaction), Some(Kept::Ranges(_)))
    }

    /// Those that are prepared here.
    pub fn prepared(&self) -> impl Iterator<Item = TransactionId> {
        self.prepared.keys().copied()
    }

    /// What was prepared for a transaction, without what it only read; `None`: nothing is.
    pub fn prepared_of(&self, transaction: &TransactionId) -> Option<Vec<Operation>> {
        let command = self.prepared.get(transaction)?;
        let changes = command.operations().iter().filter(|operation| operation.action != Action::Check);
        Some(changes.cloned().collect())
    }

    /// Those that were committed here and are not finished everywhere, each with its other shards.
    pub fn decided(&self) -> impl Iterator<Item = (TransactionId, &[u32])> {
        self.decided.iter().map(|(transaction, committed)| (*transaction, &committed.others[..]))
    }

    /// The decision to commit, if it was made here and some participant has not finished yet.
    pub fn commit_of(&self, transaction: &TransactionId) -> Option<Decision> {
        self.decided.get(transaction).map(|committed| Decision::Commit { version: committed.version })
    }

    /// Whether it was committed here, and is not finished everywhere.
    pub fn is_decided(&self, transaction: &TransactionId) -> bool {
        self.decided.contains_key(transaction)
    }

    /// Lets time pass: what has reached its deadline needs no note.
    pub(super) fn expire(&mut self, log_time_ms: u64) {
        while self.over.first().is_some_and(|first| first.deadline_ms < log_time_ms) {
            self.over.pop_first();
        }
    }

    /// Whether it can no longer be prepared or decided here.
    pub(super) fn is_over(&self, transaction: &TransactionId, log_time_ms: u64) -> bool {
        log_time_ms > transaction.deadline_ms || self.over.contains(transaction)
    }

    /// Whether it is prepared here, and keeps its keys.
    pub fn is_prepared(&self, transaction: &TransactionId) -> bool {
        self.prepared.contains_key(transaction)
    }

    /// Keeps the keys of these operations, and the step's ranges, or all keys if it freezes the shard. False: there is
    /// no room.
    pub(super) fn prepare(
        &mut self,
        transaction: TransactionId,
        step: &Step,
        operations: &[Operation],
    ) -> bool {
        let kept = operations.iter().map(Operation::kept).collect();
        let command = WriteCommand::of_step(0, RequestId::default(), kept, step.clone());
        let Ok(command) = command else { return false };
        let bytes = self.prepared_bytes + 4 + command.encoded_bytes();
        if bytes > PREPARED_BYTES_MAX || self.over.len() + self.prepared.len() >= OVER_MAX {
            return false;
        }
        if let Step::PrepareRanges { ranges, .. } = step {
            let kept = self.keeping.values().map(|kept| kept.ranges().len()).sum::<usize>();
            if kept + ranges.len() > RANGES_MAX {
                return false;
            }
            self.keeping.insert(transaction, Kept::Ranges(ranges.clone()));
        }
        self.prepared_bytes = bytes;
        if matches!(step, Step::Freeze(_)) {
            self.keeping.insert(transaction, Kept::All);
        }
        self.lock(transaction, &command);
        self.prepared.insert(transaction, command);
        true
    }

    fn lock(&mut self, transaction: TransactionId, command: &WriteCommand) {
        for operation in command.operations() {
            let key = operation.key.clone();
            match &operation.action {
                Action::Check => match self.locks.entry(key).or_insert_with(|| Lock::Read(BTreeSet::new())) {
                    Lock::Read(readers) => drop(readers.insert(transaction)),
                    Lock::Written(holder) => unreachable!("{holder:?} keeps the key"),
                },
                Action::Put(_) | Action::Delete => {
                    let before = self.locks.insert(key, Lock::Written(transaction));
                    assert_eq!(before, None, "a key is written by one transaction at a time");
                }
            }
        }
    }

    /// Frees the keys, and notes that the transaction is over. False: nothing was prepared for it.
    pub(super) fn finish(&mut self, transaction: TransactionId, log_time_ms: u64) -> bool {
        let command = self.prepared.remove(&transaction);
        if let Some(command) = &command {
            self.prepared_bytes -= 4 + command.encoded_bytes();
            self.keeping.remove(&transaction);
            for operation in command.operations() {
                if let Some(Lock::Read(readers)) = self.locks.get_mut(&operation.key) {
                    readers.remove(&transaction);
                    if !readers.is_empty() {
                        continue;
                    }
                }
                self.locks.remove(&operation.key);
            }
        }
        // If it was given up before it was prepared, and there is no room to note that: should the first step come
        // late, its home is asked.
        if command.is_some() || self.has_room() {
            self.end(transaction, log_time_ms);
        }
        command.is_some()
    }

    /// Notes that a transaction is over here, until its deadline.
    pub(super) fn end(&mut self, transaction: TransactionId, log_time_ms: u64) {
        if log_time_ms <= transaction.deadline_ms {
            self.over.insert(transaction);
        }
    }

    /// Whether one more can be noted as over beside those that are prepared.
    pub(super) fn has_room(&self) -> bool {
        self.over.len() + self.prepared.len() < OVER_MAX
    }

    /// Whether a leader should let the transaction in, whose next command would have this log time. One that would be
    /// noted as over for long, since the logs of other shards are far ahead of this one, leaves half of the room to the
    /// others.
    pub fn has_room_for(&self, transaction: &TransactionId, log_time_ms: u64) -> bool {
        let is_noted_for_long = transaction.deadline_ms > log_time_ms + 2 * LIFE_MS;
        !is_noted_for_long || self.over.len() < OVER_MAX / 2
    }

    /// Whether the home has room to remember one more decision.
    pub(super) fn can_decide(&self, others: &[u32]) -> bool {
        self.decided_bytes + decided_bytes(others) <= DECIDED_BYTES_MAX
    }

    /// Remembers that a transaction commits, for its other shards.
    pub(super) fn decide(&mut self, transaction: TransactionId, others: &[u32], version: u64) {
        if !others.is_empty() {
            self.decided_bytes += decided_bytes(others);
            let before = self.decided.insert(transaction, Committed { others: others.to_vec(), version });
            assert_eq!(before, None, "a transaction is decided once");
        }
    }

    /// All other shards have finished it.
    pub(super) fn forget(&mut self, transaction: &TransactionId) {
        if let Some(Committed { others, .. }) = self.decided.remove(transaction) {
            self.decided_bytes -= decided_bytes(&others);
        }
    }

    /// Appends three lists, each behind its length (u32): what is prepared, as commands behind their lengths (u32);
    /// what was decided, as id and other shards (a u16 and a u32 for each), then the commit version (u64)
    /// if those are included; what is over, as ids.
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
            others.iter().for_each(|shard| out.put_u32_le(*shard));
            match versions {
                CommitVersions::Included => out.put_u64_le(*version),
                CommitVersions::Omitted => assert_eq!(*version, 0, "a commit version starts the clock"),
            }
        }
        out.put_u32_le(self.over.len() as u32);
        self.over.iter().for_each(|transaction| transaction.encode(out));
    }

    pub(super) fn encoded_bytes(&self, versions: CommitVersions) -> usize {
        let version_bytes = match versions {
            CommitVersions::Included => self.decided.len() * size_of::<u64>(),
            CommitVersions::Omitted => 0,
        };
        3 * 4 + self.prepared_bytes + self.decided_bytes + version_bytes + self.over.len() * TRANSACTION_BYTES
    }

    /// Reads what [`Transactions::encode`] wrote.
    pub(super) fn decode(bytes: &[u8], versions: CommitVersions) -> Result<Self, MachineError> {
        let payload = Bytes::copy_from_slice(bytes);
        let mut reader = Reader::new(&payload);
        let damaged = |_| MachineError("the transaction table is corrupt");
        let mut transactions = Self::default();
        for _ in 0..reader.u32("number").map_err(damaged)? {
            let length = reader.u32("length").map_err(damaged)? as usize;
            let command = WriteCommand::decode(&reader.slice(length, "command").map_err(damaged)?);
            let command = command.map_err(damaged)?;
            let (step, transaction, ranges) = match command.step() {
                Some(step @ (Step::Prepare(transaction) | Step::Freeze(transaction))) => {
                    (step, transaction, &[][..])
                }
                Some(step @ Step::PrepareRanges { transaction, ranges }) => (step, transaction, &ranges[..]),
                _ => return Err(MachineError("a prepared transaction holds a step that is not a prepare")),
            };
            let is_free = transactions.locked(command.operations()).is_none()
                && transactions.holder_within(ranges).is_none();
            if !is_free || !transactions.prepare(*transaction, step, command.operations()) {
                return Err(MachineError("prepared transactions hold conflicting locks"));
            }
        }
        for _ in 0..reader.u32("number").map_err(damaged)? {
            let transaction = TransactionId::decode(&mut reader).map_err(damaged)?;
            let count = usize::from(reader.u16("number of shards").map_err(damaged)?);
            let others: Result<Vec<u32>, _> = (0..count).map(|_| reader.u32("shard")).collect();
            let others = others.map_err(damaged)?;
            let version = match versions {
                CommitVersions::Included => reader.u64("commit version").map_err(damaged)?,
                CommitVersions::Omitted => 0,
            };
            let is_known = transactions.is_decided(&transaction);
            if is_known || others.is_empty() || count > SHARDS_MAX || !transactions.can_decide(&others) {
                return Err(MachineError("a commit decision is invalid"));
            }
            transactions.decide(transaction, &others, version);
        }
        for _ in 0..reader.u32("number").map_err(damaged)? {
            transactions.over.insert(TransactionId::decode(&mut reader).map_err(damaged)?);
        }
        match reader.is_at_end() && transactions.over.len() <= OVER_MAX {
            true => Ok(transactions),
            false => Err(MachineError("unexpected trailing bytes")),
        }
    }
}

fn decided_bytes(others: &[u32]) -> usize {
    TRANSACTION_BYTES + 2 + 4 * others.len()
}

#[cfg(test)]
mod tests;
