//! The steps of cross-shard transactions, which a command carries after its operations. [`crate::transactions`]
//! describes what they do.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     1  step: 1 = prepare, 2 = commit, 3 = abort, 4 = decide, 5 = refuse, 6 = settle, 7 = forget,
//!               8 = freeze, 9 = prepare with ranges; since feature version 10: 10 = commit at a version,
//!               11 = decide above a version, 12 = advance the clock; since feature version 11:
//!               13 = refuse an add; since feature version 12: 20 = expire (see `sweep`); 30 to 35: see `history`;
//!               40 to 48: see `index`; 60 and 61: see `patch`; since feature version 15: 70 to 80: see `transfer`;
//!               90 and 91: see `fingerprint`; since feature version 16: 21 = checkpoint leases; 82: see `transfer`;
//!               since feature version 17: 50 to 53: see `tags`; 62: see `parts`;
//!               since feature version 18: 140 to 148: see `unique`; 150 and 151: see `transfer`; 110 = move jobs;
//!               since feature version 22: 29: see `span`; 14 = like 9, followed by a `predicate` for each range;
//!               23 = skip an entry, 24 = adopt a replica's state, each with a u64;
//!               since feature version 23: 15, 120 and 121 are no steps: see `prepared` and `counters`
//!  10, 11 and 12:
//!      1     8  the version, not 0; then 10 continues like commit and 11 like decide, eight bytes further on
//!  prepare, commit, abort, decide, settle, freeze, prepare with ranges:
//!      1    28  the transaction
//!  then, for decide:
//!     29     2  number of other shards; then 4 for each: its number
//!  for prepare with ranges:
//!     29     2  number of ranges; then for each
//!            2  length of its first key, inclusive; then the key
//!            2  length of its end, exclusive; 0 = to the last key; then the end
//!  refuse:
//!      1     2  the operation whose condition failed; see `FailedOperation`
//!      3     8  its key's version
//!  refuse an add:
//!      1     2  the add; see `FailedOperation`
//!      3     1  its error code
//!  checkpoint leases:
//!      1     8  the number of earlier checkpoints
//!      9     4  the milliseconds that have passed since the last of them
//!  forget:
//!      1     2  number of transactions, then 28 for each
//!
//! a transaction:
//!      0     8  deadline: the last log time at which it can be prepared or decided, in milliseconds
//!      8     8  number: random
//!     16     4  the coordinator shard; since feature version 11, bit 31 marks a read-only transaction;
//!               since feature version 20, bit 30 marks one that uses escrow;
//!               since feature version 21, bits 27 to 29 hold the doublings of its lanes
//!     20     8  when the client's request began, in milliseconds since 1970
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::{Direction, ScanRange};
use krita_proto::counter::AddError;
use krita_proto::routing::TRANSACTION_RANGES_MAX;
use krita_proto::sharding::ShardNumber;

use super::fingerprint::{self, IdempotencyStep};
use super::history::{self, HistoryStep};
use super::index::{self, IndexStep};
use super::parts::{self, Parts};
use super::patch::{self, PatchStep};
use super::predicate::{self, Predicate};
use super::span::{self, Span};
use super::tags::{self, TagStep};
use super::transfer::{self, TransferStep};
use super::unique::{self, UniqueStep};
use super::{CommandError, Operation, Reader, Sweep, decode_add_error, encode_add_error};
use crate::FailedOperation;
use crate::versions::VERSION_MAX;

/// The most shards in one transaction, and the most transactions in one [`Step::Forget`].
pub const SHARDS_MAX: usize = 1024;

const PREPARE: u8 = 1;
const COMMIT: u8 = 2;
const ABORT: u8 = 3;
const DECIDE: u8 = 4;
const REFUSE: u8 = 5;
const SETTLE: u8 = 6;
const FORGET: u8 = 7;
const FREEZE: u8 = 8;
const PREPARE_RANGES: u8 = 9;
const COMMIT_AT: u8 = 10;
const DECIDE_ABOVE: u8 = 11;
const ADVANCE_CLOCK: u8 = 12;
const REFUSE_ADD: u8 = 13;
const PREPARE_PREDICATES: u8 = 14;
const EXPIRE: u8 = 20;
const CHECKPOINT_LEASES: u8 = 21;
const QUEUE: u8 = 110;
const FENCE: u8 = 22;
const SKIP: u8 = 23;
const ADOPT: u8 = 24;

const VERSION_BYTES: usize = 8;

/// The bit that marks a read-only transaction in its encoded coordinator shard.
const READ_ONLY: u32 = 1 << 31;

/// The bit that marks a transaction that uses escrow.
const ESCROW: u32 = 1 << 30;

/// The bits that hold [`TransactionId::lane_doublings`].
const LANE_DOUBLINGS: u32 = 0b111 << 27;

/// The length of an encoded [`TransactionId`].
pub(crate) const TRANSACTION_BYTES: usize = 28;

/// Identifies one attempt of a transaction. Ids are ordered by deadline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct TransactionId {
    /// The last log time, in milliseconds, at which a shard may prepare or decide the transaction.
    pub deadline_ms: u64,
    /// A random number that distinguishes attempts.
    pub number: u64,
    /// The shard that decides whether the transaction commits.
    pub coordinator: ShardNumber,
    /// When the client's request began. If two transactions conflict, the older one has priority.
    pub began_ms: u64,
    /// Set only by nodes of 0.4.0, which let the locks of such a transaction expire. It is part of the encoded id.
    pub read_only: bool,
    /// True if the transaction's adds may share their keys with other adds; see [`crate::escrow`]. Below feature
    /// version 21, such a transaction does not prepare on its coordinator.
    pub escrow: bool,
    /// How often the number of [lanes](crate::escrow::Lane) is doubled for this transaction; below 8.
    pub lane_doublings: u8,
}

impl TransactionId {
    /// The coordinator and the doublings of its lanes, as they are stored and sent.
    pub fn packed_lane(&self) -> u32 {
        self.coordinator.0 | u32::from(self.lane_doublings) << LANE_DOUBLINGS.trailing_zeros()
    }

    /// The inverse of [`Self::packed_lane`].
    pub fn unpack_lane(packed: u32) -> (ShardNumber, u8) {
        (
            ShardNumber(packed & !LANE_DOUBLINGS),
            ((packed & LANE_DOUBLINGS) >> LANE_DOUBLINGS.trailing_zeros()) as u8,
        )
    }
    /// Appends the encoding that the module describes.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.deadline_ms);
        out.put_u64_le(self.number);
        let flags = if self.read_only { READ_ONLY } else { 0 } | if self.escrow { ESCROW } else { 0 };
        out.put_u32_le(self.packed_lane() | flags);
        out.put_u64_le(self.began_ms);
    }

    /// Reads what [`Self::encode`] wrote.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let deadline_ms = reader.u64("transaction's deadline")?;
        let number = reader.u64("transaction's number")?;
        let coordinator = reader.u32("transaction's coordinator shard")?;
        let began_ms = reader.u64("transaction's start time")?;
        let (read_only, escrow) = (coordinator & READ_ONLY != 0, coordinator & ESCROW != 0);
        let (coordinator, lane_doublings) = Self::unpack_lane(coordinator & !(READ_ONLY | ESCROW));
        Ok(Self { deadline_ms, number, coordinator, began_ms, read_only, escrow, lane_doublings })
    }
}

/// A contiguous range of keys.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct KeyRange {
    /// The first key, inclusive.
    pub start: Bytes,
    /// The end, exclusive; empty = the range has no upper bound.
    pub end: Bytes,
}

impl KeyRange {
    /// Whether the key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        // An empty slice points to no memory, for which the masked loads of `memcmp` are very slow with AVX-512.
        (self.start.is_empty() || self.start <= *key) && (self.end.is_empty() || *key < self.end[..])
    }

    /// Whether the range is empty.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }

    /// The keys that are in both ranges, if there are any.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let end = [&self.end, &other.end].into_iter().filter(|end| !end.is_empty()).min();
        let common =
            Self { start: (&self.start).max(&other.start).clone(), end: end.cloned().unwrap_or_default() };
        (!common.is_empty()).then_some(common)
    }

    /// The range as the engine scans it.
    pub fn to_scan(&self, direction: Direction) -> ScanRange<'_> {
        ScanRange { start: &self.start, end: (!self.end.is_empty()).then_some(&self.end[..]), direction }
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        2 + self.start.len() + 2 + self.end.len()
    }

    /// Appends the encoding that the module describes.
    pub fn encode(&self, out: &mut BytesMut) {
        for bound in [&self.start, &self.end] {
            out.put_u16_le(bound.len() as u16); // At most a byte longer than a key, as requests are checked.
            out.put_slice(bound);
        }
    }

    /// Reads a range and copies its bounds, so that a stored range does not pin a frame in memory.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let mut bound = || {
            let length = usize::from(reader.u16("length of a range's bound")?);
            Ok(Bytes::copy_from_slice(&reader.slice(length, "bound of a range")?))
        };
        Ok(Self { start: bound()?, end: bound()? })
    }
}

/// The coordinator's decision about a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Every participant applies what it has prepared.
    Commit {
        /// The version of all writes of the transaction; 0 = each participant assigns its own next version.
        version: u64,
    },
    /// No participant applies anything.
    Abort,
}

impl Decision {
    /// Whether the transaction commits.
    pub fn commits(self) -> bool {
        self != Self::Abort
    }

    /// The commit version; 0 if there is none.
    pub fn version(self) -> u64 {
        match self {
            Self::Commit { version } => version,
            Self::Abort => 0,
        }
    }
}

/// What a command does for a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Checks the conditions, and locks the keys for the transaction.
    Prepare(TransactionId),
    /// Applies or discards the prepared writes, and releases the locks.
    Finish {
        /// The transaction to finish.
        transaction: TransactionId,
        /// What the coordinator decided.
        decision: Decision,
    },
    /// Commits the transaction and applies the command's operations, if their conditions hold.
    Decide {
        /// The transaction to commit.
        transaction: TransactionId,
        /// The other participants, all of which have prepared the transaction.
        others: Vec<ShardNumber>,
        /// The highest version at which another shard prepared the transaction. The commit version must exceed it. 0 =
        /// unknown, and the transaction gets no commit version.
        above: u64,
    },
    /// Fails the client's request, because a condition did not hold on another shard.
    Refuse {
        /// The operation whose condition failed.
        operation: FailedOperation,
        /// Its key's version; 0 = absent.
        current_version: u64,
    },
    /// Fails the client's request, because an add failed on another shard.
    RefuseAdd {
        /// The add that failed.
        operation: FailedOperation,
        /// Why it failed.
        error: AddError,
    },
    /// Returns the decision for the transaction. If there is no decision yet, aborts the transaction.
    Settle(TransactionId),
    /// Deletes the decisions of transactions that all participants have finished.
    Forget(Vec<TransactionId>),
    /// Blocks all writes to the shard until the transaction finishes.
    Freeze(TransactionId),
    /// Like [`Step::Prepare`], but also locks ranges against writes, including writes of new keys.
    PrepareRanges {
        /// The transaction to prepare.
        transaction: TransactionId,
        /// The ranges that it has scanned.
        ranges: Vec<KeyRange>,
        /// Empty, or one for each range. A range with a predicate blocks only the writes that the predicate covers.
        predicates: Vec<Option<Predicate>>,
    },
    /// Maintains the change history. Belongs to no transaction.
    History(HistoryStep),
    /// Starts a restore: makes every later version of the shard greater than this one, and ends its recordings. Belongs
    /// to no transaction.
    AdvanceClock(u64),
    /// Deletes expired keys. Belongs to no transaction.
    Expire(Sweep),
    /// Advances the shard's [lease clock](crate::lease_clock). Belongs to no transaction.
    CheckpointLeases {
        /// The number of checkpoints that the leader had applied.
        after: u64,
        /// A lower bound on the monotonic time that has passed since the previous checkpoint was proposed.
        elapsed_ms: u32,
    },
    /// Maintains the secondary indexes. Belongs to no transaction.
    Index(IndexStep),
    /// Enforces the unique indexes. Belongs to no transaction.
    Unique(UniqueStep),
    /// Completes a batch with merge patches. Belongs to no transaction.
    Patch(PatchStep),
    /// Applies several parts of a batch, each of which succeeds or fails alone. Belongs to no transaction.
    Parts(Parts),
    /// Moves a hash range between shards. Belongs to no transaction.
    Transfer(TransferStep),
    /// Claims an idempotency key, or deletes idempotency records. Belongs to no transaction.
    Fingerprint(IdempotencyStep),
    /// Turns on hash tags. Belongs to no transaction.
    Tags(TagStep),
    /// Applies the command's operations like a plain write. The step marks them as those of a queue's leader, which
    /// moves jobs between their states. Belongs to no transaction.
    Queue,
    /// Raises [`Machine::standby_fence`](crate::Machine::standby_fence) to this epoch. Since feature version 21.
    Fence(u64),
    /// Stands for a write that deletes adjacent keys; see [`span`]. Belongs to no transaction.
    DeleteSpan(Span),
    /// Makes the earlier entry with this index a no-op, because no replica can read its keys. The replicas act on this
    /// step and on the next, not the machine. Since feature version 22.
    Skip(u64),
    /// Makes the state of the replica with this ID that of the shard, after it has dropped its unreadable keys. Since
    /// feature version 22.
    Adopt(u64),
}

impl Step {
    /// The version to which the step advances the shard's clock; 0 = none.
    pub fn version(&self) -> u64 {
        match self {
            Self::Finish { decision, .. } => decision.version(),
            Self::Decide { above: version, .. } | Self::AdvanceClock(version) => *version,
            Self::Prepare(_)
            | Self::Refuse { .. }
            | Self::RefuseAdd { .. }
            | Self::Settle(_)
            | Self::Forget(_)
            | Self::History(_)
            | Self::Index(_)
            | Self::Unique(_)
            | Self::Freeze(_)
            | Self::Expire(_)
            | Self::CheckpointLeases { .. }
            | Self::Patch(_)
            | Self::Parts(_)
            | Self::Transfer(_)
            | Self::Fingerprint(_)
            | Self::Tags(_)
            | Self::Fence(_)
            | Self::DeleteSpan(_)
            | Self::Skip(_)
            | Self::Adopt(_)
            | Self::Queue
            | Self::PrepareRanges { .. } => 0,
        }
    }

    /// Rejects a step that exceeds a limit. No replica could decode it.
    pub(super) fn check(&self, operations: &[Operation]) -> Result<(), CommandError> {
        match self {
            Self::Expire(sweep) => sweep.check(),
            Self::Patch(step) => step.check(),
            Self::Parts(parts) => parts.check(operations),
            Self::Fingerprint(step) => step.check(),
            Self::Tags(step) => step.check(),
            Self::Transfer(step) => step.check(operations),
            Self::AdvanceClock(0) => Err(CommandError::StepVersion(0)),
            _ if self.version() > VERSION_MAX => Err(CommandError::StepVersion(self.version())),
            Self::History(step) => step.check(),
            Self::Index(step) => step.check(),
            Self::Unique(step) => step.check(operations),
            Self::Decide { others, .. } if others.len() > SHARDS_MAX => {
                Err(CommandError::StepCount(others.len()))
            }
            Self::Forget(transactions) if transactions.len() > SHARDS_MAX => {
                Err(CommandError::StepCount(transactions.len()))
            }
            Self::PrepareRanges { ranges, predicates, .. }
                if ![0, ranges.len()].contains(&predicates.len()) =>
            {
                Err(CommandError::InvalidPredicate)
            }
            Self::PrepareRanges { ranges, .. } if ranges.len() > TRANSACTION_RANGES_MAX => {
                Err(CommandError::StepCount(ranges.len()))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        let version_bytes = if self.version() == 0 { 0 } else { VERSION_BYTES };
        let fields_bytes = match self {
            Self::AdvanceClock(_) | Self::Queue => 0,
            Self::Patch(step) => step.fields_bytes(),
            Self::Parts(parts) => parts.fields_bytes(),
            Self::Fingerprint(step) => step.fields_bytes(),
            Self::Tags(_) => tags::FIELDS_BYTES,
            Self::DeleteSpan(span) => span.fields_bytes(),
            Self::Fence(_) | Self::Skip(_) | Self::Adopt(_) => size_of::<u64>(),
            Self::Transfer(step) => step.fields_bytes(),
            Self::Expire(sweep) => sweep.encoded_bytes(),
            Self::CheckpointLeases { .. } => 8 + 4,
            Self::Prepare(_) | Self::Finish { .. } | Self::Settle(_) | Self::Freeze(_) => TRANSACTION_BYTES,
            Self::Decide { others, .. } => TRANSACTION_BYTES + 2 + 4 * others.len(),
            Self::Refuse { .. } => 2 + 8,
            Self::RefuseAdd { .. } => 2 + 1,
            Self::History(step) => step.fields_bytes(),
            Self::Index(step) => step.fields_bytes(),
            Self::Unique(step) => step.fields_bytes(),
            Self::Forget(transactions) => 2 + TRANSACTION_BYTES * transactions.len(),
            Self::PrepareRanges { ranges, predicates, .. } => {
                TRANSACTION_BYTES
                    + 2
                    + ranges.iter().map(KeyRange::encoded_bytes).sum::<usize>()
                    + predicates.iter().map(predicate::encoded_bytes).sum::<usize>()
            }
        };
        1 + version_bytes + fields_bytes
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Prepare(transaction) => put_transaction(out, PREPARE, transaction),
            Self::Expire(sweep) => {
                out.put_u8(EXPIRE);
                sweep.encode(out);
            }
            Self::CheckpointLeases { after, elapsed_ms } => {
                put_head(out, CHECKPOINT_LEASES, *after);
                out.put_u32_le(*elapsed_ms);
            }
            Self::Patch(step) => step.encode(out),
            Self::Parts(parts) => parts.encode(out),
            Self::Fingerprint(step) => step.encode(out),
            Self::Tags(step) => step.encode(out),
            Self::DeleteSpan(span) => span.encode(out),
            Self::Queue => out.put_u8(QUEUE),
            Self::Skip(index) => put_head(out, SKIP, *index),
            Self::Adopt(replica) => put_head(out, ADOPT, *replica),
            Self::Fence(epoch) => put_head(out, FENCE, *epoch),
            Self::Transfer(step) => step.encode(out),
            Self::AdvanceClock(version) => put_head(out, ADVANCE_CLOCK, *version),
            Self::Finish { transaction, decision } => {
                match decision {
                    Decision::Abort => out.put_u8(ABORT),
                    Decision::Commit { version: 0 } => out.put_u8(COMMIT),
                    Decision::Commit { version } => put_head(out, COMMIT_AT, *version),
                }
                transaction.encode(out);
            }
            Self::Decide { transaction, others, above } => {
                match above {
                    0 => out.put_u8(DECIDE),
                    above => put_head(out, DECIDE_ABOVE, *above),
                }
                transaction.encode(out);
                out.put_u16_le(others.len() as u16);
                others.iter().for_each(|shard| out.put_u32_le(shard.0));
            }
            Self::Refuse { operation, current_version } => {
                out.put_u8(REFUSE);
                out.put_u16_le(operation.encode());
                out.put_u64_le(*current_version);
            }
            Self::RefuseAdd { operation, error } => {
                out.put_u8(REFUSE_ADD);
                out.put_u16_le(operation.encode());
                out.put_u8(encode_add_error(*error));
            }
            Self::History(step) => step.encode(out),
            Self::Index(step) => step.encode(out),
            Self::Unique(step) => step.encode(out),
            Self::Settle(transaction) => put_transaction(out, SETTLE, transaction),
            Self::Forget(transactions) => {
                out.put_u8(FORGET);
                out.put_u16_le(transactions.len() as u16);
                transactions.iter().for_each(|transaction| transaction.encode(out));
            }
            Self::Freeze(transaction) => put_transaction(out, FREEZE, transaction),
            Self::PrepareRanges { transaction, ranges, predicates } => {
                out.put_u8(if predicates.is_empty() { PREPARE_RANGES } else { PREPARE_PREDICATES });
                transaction.encode(out);
                out.put_u16_le(ranges.len() as u16);
                ranges.iter().for_each(|range| range.encode(out));
                predicates.iter().for_each(|it| predicate::encode(it.as_ref(), out));
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let step = reader.u8("step")?;
        let version = match step {
            COMMIT_AT | DECIDE_ABOVE | ADVANCE_CLOCK => match reader.u64("version")? {
                0 => return Err(CommandError::StepVersion(0)),
                version => version,
            },
            _ => 0,
        };
        Ok(match step {
            ADVANCE_CLOCK => Self::AdvanceClock(version),
            span::STEP => Self::DeleteSpan(Span::decode(reader)?),
            QUEUE => Self::Queue,
            SKIP => Self::Skip(reader.u64("skipped index")?),
            ADOPT => Self::Adopt(reader.u64("adopted replica")?),
            FENCE => Self::Fence(reader.u64("epoch")?),
            EXPIRE => Self::Expire(Sweep::decode(reader)?),
            CHECKPOINT_LEASES => Self::CheckpointLeases {
                after: reader.u64("number of checkpoints")?,
                elapsed_ms: reader.u32("elapsed time")?,
            },
            parts::STEP => Self::Parts(Parts::decode(reader)?),
            _ if patch::STEPS.contains(&step) => Self::Patch(PatchStep::decode(step, reader)?),
            _ if transfer::STEPS.contains(&step) || transfer::UNIQUE_STEPS.contains(&step) => {
                Self::Transfer(TransferStep::decode(step, reader)?)
            }
            _ if fingerprint::STEPS.contains(&step) => {
                Self::Fingerprint(IdempotencyStep::decode(step, reader)?)
            }
            _ if tags::STEPS.contains(&step) => Self::Tags(TagStep::decode(step, reader)?),
            PREPARE => Self::Prepare(TransactionId::decode(reader)?),
            COMMIT | COMMIT_AT | ABORT => {
                let decision = if step == ABORT { Decision::Abort } else { Decision::Commit { version } };
                Self::Finish { transaction: TransactionId::decode(reader)?, decision }
            }
            DECIDE | DECIDE_ABOVE => {
                let transaction = TransactionId::decode(reader)?;
                let count = count(reader, "number of shards")?;
                let others =
                    (0..count).map(|_| reader.u32("shard").map(ShardNumber)).collect::<Result<_, _>>()?;
                Self::Decide { transaction, others, above: version }
            }
            REFUSE => Self::Refuse {
                operation: FailedOperation::decode(reader.u16("operation")?),
                current_version: reader.u64("key's version")?,
            },
            REFUSE_ADD => {
                let (operation, code) =
                    (FailedOperation::decode(reader.u16("operation")?), reader.u8("error code")?);
                let error = decode_add_error(code).ok_or(CommandError::UnknownAddError(code))?;
                Self::RefuseAdd { operation, error }
            }
            _ if history::STEPS.contains(&step) => Self::History(HistoryStep::decode(step, reader)?),
            _ if index::STEPS.contains(&step) => Self::Index(IndexStep::decode(step, reader)?),
            _ if unique::STEPS.contains(&step) => Self::Unique(UniqueStep::decode(step, reader)?),
            SETTLE => Self::Settle(TransactionId::decode(reader)?),
            FORGET => {
                let count = count(reader, "number of transactions")?;
                let transactions = (0..count).map(|_| TransactionId::decode(reader));
                Self::Forget(transactions.collect::<Result<_, _>>()?)
            }
            FREEZE => Self::Freeze(TransactionId::decode(reader)?),
            PREPARE_RANGES | PREPARE_PREDICATES => {
                let transaction = TransactionId::decode(reader)?;
                let count = usize::from(reader.u16("number of ranges")?);
                if count > TRANSACTION_RANGES_MAX || (count == 0 && step == PREPARE_PREDICATES) {
                    return Err(CommandError::StepCount(count));
                }
                let ranges = (0..count).map(|_| KeyRange::decode(reader)).collect::<Result<_, _>>()?;
                let count = if step == PREPARE_PREDICATES { count } else { 0 };
                let predicates = (0..count).map(|_| predicate::decode(reader)).collect::<Result<_, _>>()?;
                Self::PrepareRanges { transaction, ranges, predicates }
            }
            step => return Err(CommandError::UnknownStep(step)),
        })
    }
}

/// The bytes after a valid prepare, or a valid commit or decision with a version. `None` for any other step.
pub(super) fn skip_common(bytes: &[u8]) -> Option<&[u8]> {
    let (step, rest) = bytes.split_first()?;
    if *step == PREPARE {
        return rest.get(TRANSACTION_BYTES..);
    }
    let (version, rest) = rest.split_first_chunk::<VERSION_BYTES>()?;
    let is_version_valid = (1..=VERSION_MAX).contains(&u64::from_le_bytes(*version));
    let rest = rest.get(TRANSACTION_BYTES..).filter(|_| is_version_valid)?;
    match *step {
        COMMIT_AT => Some(rest),
        DECIDE_ABOVE => {
            let (others, rest) = rest.split_first_chunk()?;
            let others = usize::from(u16::from_le_bytes(*others));
            rest.get(4 * others..).filter(|_| others <= SHARDS_MAX)
        }
        _ => None,
    }
}

/// Appends a step number and the step's first field.
pub(super) fn put_head(out: &mut BytesMut, step: u8, field: u64) {
    out.put_u8(step);
    out.put_u64_le(field);
}

fn put_transaction(out: &mut BytesMut, step: u8, transaction: &TransactionId) {
    out.put_u8(step);
    transaction.encode(out);
}

fn count(reader: &mut Reader<'_>, field: &'static str) -> Result<usize, CommandError> {
    let count = usize::from(reader.u16(field)?);
    if count > SHARDS_MAX { Err(CommandError::StepCount(count)) } else { Ok(count) }
}
