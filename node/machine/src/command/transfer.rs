//! The steps that transfer a hash range from one shard to another. [`crate::ownership`] describes what they do.
//!
//! The values of an import are the puts of its command, so the log and the engine find them like those of any write.
//! The source's leader sends the encoded command to the target's leader, which only changes its log time.
//!
//! ```text
//! offset  size  field, little-endian; a string has a 2-byte length, a block a 4-byte one; a range is two u64
//!      0     1  step: 70 = accept, 71 = offer, 72 = import, 73 = trim the journal, 74 = seal, 75 = cancel,
//!               76 = take over, 77 = release, 78 = abandon, 79 = purge, 80 = reset, 81 = reopen; since feature
//!               version 16: 82 = import in which the TTL of each lease is what remains of it;
//!               since feature version 18: 150 = import with claims, 151 = take over with unique indexes;
//!               since feature version 21: 83 = purge all
//!      1     8  transfer id, not 0
//!      9     4  the shard whose log this is
//!     13     4  number of slices
//!     17     -  accept: the range
//!               offer: the range; the target shard (4)
//!               import: sequence (8); cursor (string); number of puts (2), each with version (8), deadline (8) and
//!                 lease TTL (4); number of deleted keys (2), each a string; number of history records (2), each a
//!                 string and a block; a chunk of sessions (block), empty = none; number of idempotency records (2),
//!                 each a key (24) and a block
//!               trim the journal: log index (8); ordinal (4)
//!               take over: number of imports (8); version (8); log time (8); the history's part (block)
//!               purge: round (8); next key (string); number of keys (2), each a string
//!               reset: 0, or 1 and the range
//!               import with claims: 1 if its TTLs are as in step 82, else 0; the import; number of claims (2), each
//!                 a string
//!               take over with unique indexes: the take-over; number of index ids (2), each (8)
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::Deadline;
use krita_proto::ring::HashRange;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::sharding::ShardNumber;

use super::fingerprint::{idempotency_bytes, put_records, take_records};
use super::step::Step;
use super::unique::{claims_bytes, put_claims, take_claims};
use super::{
    Action, CommandError, Condition, OPERATIONS_MAX, Operation, PutValue, Reader, RequestId, WriteCommand,
};
use crate::history::{Handover, HistoryRecord};
use crate::idempotency_records::Record;
use crate::indexes::{IndexId, put_string, take_string};
use crate::ownership::journal::JournalPosition;
use crate::sessions::SessionChunk;
use crate::unique::{Claim, ENFORCED_MAX};
use crate::versions::VERSION_MAX;

/// The limit on each list of an import (puts, deleted keys and history records), and on the keys of one purge.
pub const TRANSFER_ITEMS_MAX: usize = OPERATIONS_MAX;

/// The longest cursor of an import, and the longest position of a purge.
pub const CURSOR_BYTES_MAX: usize = KEY_BYTES_MAX + 128;

pub(super) const STEPS: RangeInclusive<u8> = ACCEPT..=PURGE_ALL;
pub(super) const UNIQUE_STEPS: RangeInclusive<u8> = IMPORT_WITH_CLAIMS..=TAKE_OVER_UNIQUE;

const ACCEPT: u8 = 70;
const OFFER: u8 = 71;
const IMPORT: u8 = 72;
const TRIM_JOURNAL: u8 = 73;
const SEAL: u8 = 74;
const CANCEL: u8 = 75;
const TAKE_OVER: u8 = 76;
const RELEASE: u8 = 77;
const ABANDON: u8 = 78;
const PURGE: u8 = 79;
const RESET: u8 = 80;
const REOPEN: u8 = 81;
const TIMED_IMPORT: u8 = 82;
const PURGE_ALL: u8 = 83;
const IMPORT_WITH_CLAIMS: u8 = 150;
const TAKE_OVER_UNIQUE: u8 = 151;

pub(crate) const RANGE_BYTES: usize = 2 * 8;
const KEY_STATE_BYTES: usize = 8 + 8 + 4;

/// Identifies a transfer by the number of its job. A later transfer has a higher id; 0 is lower than every transfer's
/// id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct TransferId(pub u64);

/// One step of a transfer, for the log of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransferStep {
    /// The transfer.
    pub id: TransferId,
    /// The shard that applies the step. A plain shard (see [`crate::ownership::Ownership`]) derives its slice from this
    /// number.
    pub shard: ShardNumber,
    /// The cluster's number of slices.
    pub slice_count: u32,
    /// What to do.
    pub action: TransferAction,
}

/// What a [`TransferStep`] does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransferAction {
    /// On the target, starts to import a range that adjoins the target's own range.
    Accept(HashRange),
    /// On the source, starts to journal the changes to a range at one end of the source's own range.
    Offer(Outgoing),
    /// On the target, stores a part of the range's state. [`ImportBatch`] builds this action.
    Import(Import),
    /// On the source, drops the journal items below this position. The target has imported them.
    TrimJournal(JournalPosition),
    /// On the source, permanently ends the ownership of the range.
    Seal,
    /// On the source, ends the transfer and keeps the range, unless the range is already sealed.
    Cancel,
    /// On the target, starts the ownership of the range. [`Machine::take_over`](crate::Machine::take_over) builds this
    /// action.
    TakeOver(TakeOver),
    /// On the source, ends the transfer after the target has taken over the sealed range. The range's keys become
    /// leftovers.
    Release,
    /// On the target, ends a transfer that the source has cancelled. The imported keys become leftovers.
    Abandon,
    /// Deletes one batch of leftovers: keys that the shard still stores but does not own.
    Purge(Purge),
    /// Deletes all leftovers and their index entries.
    PurgeAll,
    /// Ends any transfer, and makes the shard own this range. Only for a forced recovery, which may have lost steps.
    Reset(Option<HashRange>),
    /// Allows a cancelled or abandoned transfer to start again. Used only if the shard map already reflects the
    /// transfer.
    Reopen,
}

/// A range that a source transfers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Outgoing {
    /// The range.
    pub range: HashRange,
    /// The shard that receives it.
    pub target: ShardNumber,
}

/// Log messages show the target as a plain number.
impl std::fmt::Debug for Outgoing {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Outgoing").field("range", &self.range).field("target", &self.target.0).finish()
    }
}

/// An import without its puts, which are the command's operations.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Import {
    /// The number of imports before this one.
    pub sequence: u64,
    /// The position at which the source continues its export after this import. The target stores it without
    /// interpreting it.
    pub cursor: Bytes,
    /// The version and deadline of each put, in the order of the puts.
    pub states: Vec<KeyState>,
    /// Whether the lease TTLs in `states` are full or remaining TTLs.
    pub lease_ttls: LeaseTtls,
    /// The keys that no longer exist on the source.
    pub deleted: Vec<Bytes>,
    /// Recorded changes of keys in the range.
    pub history: Vec<HistoryRecord>,
    /// A part of the sessions of the range's slices.
    pub sessions: Option<SessionChunk>,
    /// Idempotency records of the range, by rising key.
    pub records: Vec<Record>,
    /// Claims on the unique values in the range.
    pub claims: Vec<Claim>,
}

/// The meaning of the lease TTLs in an import.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum LeaseTtls {
    /// Each TTL is the lease's full TTL. The target cannot know when the lease was renewed.
    #[default]
    Full,
    /// Each TTL is the lease's remaining time on the source's monotonic clock. The target grants the lease again for
    /// that long.
    Remaining,
}

/// The version and deadline of an imported key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyState {
    /// The key's version; never 0.
    pub version: u64,
    /// The key's deadline, in the source's log time.
    pub deadline: Deadline,
}

/// What a target inherits from a sealed source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TakeOver {
    /// The number of imports of the whole transfer.
    pub imports: u64,
    /// The source's version clock.
    pub version: u64,
    /// The source's log time.
    pub log_time_ms: u64,
    /// The state of the source's history.
    pub history: Handover,
    /// The unique indexes in which every key of the range has claims on its values.
    pub verified: Vec<IndexId>,
}

/// A step that deletes one batch of leftovers, in key order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Purge {
    /// The value of [`Leftovers::round`](crate::ownership::Leftovers::round) before the leader read the keys.
    pub round: u64,
    /// The key at which the purge continues; empty = the purge is complete.
    pub next: Bytes,
    /// The examined keys that the shard does not own.
    pub keys: Vec<Bytes>,
}

/// Collects the contents of one import. No key may occur twice.
#[derive(Default, Debug)]
pub struct ImportBatch {
    puts: Vec<Operation>,
    import: Import,
    items_bytes: usize,
}

impl ImportBatch {
    /// Adds a key with the checksum that is stored with its value.
    pub fn put(&mut self, key: Bytes, value: Bytes, checksum: u32, state: KeyState) {
        let action = Action::Put(PutValue { value, checksum, payload_offset: 0 });
        let put = Operation { key, condition: Condition::None, action };
        self.items_bytes += put.encoded_bytes() + KEY_STATE_BYTES;
        self.puts.push(put);
        self.import.states.push(state);
    }

    /// Declares what the TTLs of all leases in the import mean.
    pub fn set_lease_ttls(&mut self, lease_ttls: LeaseTtls) {
        self.import.lease_ttls = lease_ttls;
    }

    /// Adds the deletion of a key that no longer exists on the source.
    pub fn delete(&mut self, key: Bytes) {
        self.items_bytes += 2 + key.len();
        self.import.deleted.push(key);
    }

    /// Adds a history record.
    pub fn history(&mut self, record: HistoryRecord) {
        self.items_bytes += record_bytes(&record);
        self.import.history.push(record);
    }

    /// Adds an idempotency record, unless the import has it already.
    pub fn record(&mut self, record: Record) {
        if let Err(position) = self.import.records.binary_search_by_key(&record.key(), Record::key) {
            self.items_bytes += idempotency_bytes(&record);
            self.import.records.insert(position, record);
        }
    }

    /// Adds a claim on a unique value.
    pub fn claim(&mut self, claim: Claim) {
        self.items_bytes += 2 + claim.encoded_bytes();
        self.import.claims.push(claim);
    }

    /// Sets the chunk of sessions.
    pub fn sessions(&mut self, chunk: SessionChunk) {
        self.items_bytes += chunk.as_bytes().len();
        self.import.sessions = Some(chunk);
    }

    /// The encoded size of the keys and records. A log entry can hold the largest key and value, plus 48 KiB.
    pub fn bytes(&self) -> usize {
        self.items_bytes
    }

    /// The action and the operations of the command, for [`WriteCommand::of_transfer`].
    pub fn finish(self, sequence: u64, cursor: Bytes) -> (TransferAction, Vec<Operation>) {
        (TransferAction::Import(Import { sequence, cursor, ..self.import }), self.puts)
    }
}

impl WriteCommand {
    /// Builds the command of a transfer step. Only an import has operations.
    ///
    /// # Errors
    /// The step exceeds a limit.
    pub fn of_transfer(
        log_time_ms: u64,
        step: TransferStep,
        puts: Vec<Operation>,
    ) -> Result<Self, CommandError> {
        let command = Self::of_step(log_time_ms, RequestId::default(), puts, Step::Transfer(step))?;
        command.clocked().for_one_entry()
    }

    /// The transfer step, if the command is one.
    #[inline]
    pub fn transfer(&self) -> Option<&TransferStep> {
        if let Some(Step::Transfer(step)) = self.step() { Some(step) } else { None }
    }

    /// The versions of the keys that an import puts, in order; nothing for any other command.
    pub fn imported_versions(&self) -> impl Iterator<Item = u64> {
        let states = self.transfer().map_or(&[][..], TransferStep::states);
        states.iter().map(|state| state.version)
    }
}

impl TransferStep {
    fn states(&self) -> &[KeyState] {
        if let TransferAction::Import(import) = &self.action { &import.states } else { &[] }
    }

    /// Checks the step together with its command's operations.
    pub(super) fn check(&self, operations: &[Operation]) -> Result<(), CommandError> {
        let are_keys = |keys: &[Bytes]| {
            keys.len() <= TRANSFER_ITEMS_MAX
                && keys.iter().all(|key| (1..=KEY_BYTES_MAX).contains(&key.len()))
        };
        let is_state = |KeyState { version, deadline }: &KeyState| {
            (1..=VERSION_MAX).contains(version) && (deadline.at_ms != 0 || deadline.lease_ms == 0)
        };
        let is_action_valid = match &self.action {
            TransferAction::Import(Import { cursor, states, deleted, history, records, claims, .. }) => {
                cursor.len() <= CURSOR_BYTES_MAX
                    && states.iter().all(is_state)
                    && are_keys(deleted)
                    && history.len() <= TRANSFER_ITEMS_MAX
                    && records.len() <= TRANSFER_ITEMS_MAX
                    && claims.len() <= TRANSFER_ITEMS_MAX
                    && records.is_sorted_by(|a, b| a.key() < b.key())
            }
            TransferAction::TakeOver(take_over) => {
                take_over.version <= VERSION_MAX && take_over.verified.len() <= ENFORCED_MAX
            }
            TransferAction::Purge(Purge { next, keys, .. }) => {
                next.len() <= CURSOR_BYTES_MAX && are_keys(keys)
            }
            TransferAction::Accept(_)
            | TransferAction::Offer(_)
            | TransferAction::TrimJournal(_)
            | TransferAction::Seal
            | TransferAction::Cancel
            | TransferAction::Release
            | TransferAction::Abandon
            | TransferAction::Reopen
            | TransferAction::PurgeAll
            | TransferAction::Reset(_) => true,
        };
        let is_plain_put =
            |put: &Operation| matches!((&put.action, put.condition), (Action::Put(_), Condition::None));
        // Turning on hash tags can start a purge on a shard that has never taken part in a transfer.
        let is_id_valid =
            self.id.0 != 0 || matches!(self.action, TransferAction::Purge(_) | TransferAction::PurgeAll);
        let is_valid = is_action_valid
            && is_id_valid
            && self.shard != ShardNumber(0)
            && self.slice_count != 0
            && operations.len() == self.states().len()
            && operations.iter().all(is_plain_put);
        if is_valid { Ok(()) } else { Err(CommandError::InvalidTransferStep) }
    }

    /// The length of the encoding after the step number.
    pub(super) fn fields_bytes(&self) -> usize {
        let action_bytes = match &self.action {
            TransferAction::Accept(_) => RANGE_BYTES,
            TransferAction::Offer(_) => RANGE_BYTES + 4,
            TransferAction::Import(import) => {
                let Import { cursor, states, deleted, history, sessions, records, claims, .. } = import;
                8 + (2 + cursor.len())
                    + (2 + states.len() * KEY_STATE_BYTES)
                    + keys_bytes(deleted)
                    + (2 + history.iter().map(record_bytes).sum::<usize>())
                    + (4 + sessions.as_ref().map_or(0, |chunk| chunk.as_bytes().len()))
                    + (2 + records.iter().map(idempotency_bytes).sum::<usize>())
                    + if claims.is_empty() { 0 } else { 1 + claims_bytes(claims) }
            }
            TransferAction::TrimJournal(_) => 8 + 4,
            TransferAction::TakeOver(TakeOver { history, verified, .. }) => {
                3 * 8
                    + 4
                    + history.encode().len()
                    + if verified.is_empty() { 0 } else { 2 + 8 * verified.len() }
            }
            TransferAction::Purge(Purge { next, keys, .. }) => 8 + 2 + next.len() + keys_bytes(keys),
            TransferAction::Reset(range) => 1 + range.map_or(0, |_| RANGE_BYTES),
            TransferAction::Seal
            | TransferAction::Cancel
            | TransferAction::Release
            | TransferAction::Abandon
            | TransferAction::PurgeAll
            | TransferAction::Reopen => 0,
        };
        8 + 4 + 4 + action_bytes
    }

    /// Appends the step. All lengths fit their fields, as [`Self::check`] ensures.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.action.kind());
        out.put_u64_le(self.id.0);
        out.put_u32_le(self.shard.0);
        out.put_u32_le(self.slice_count);
        match &self.action {
            TransferAction::Accept(range) => put_range(out, *range),
            TransferAction::Offer(outgoing) => outgoing.encode(out),
            TransferAction::Import(import) if import.claims.is_empty() => import.encode(out),
            TransferAction::Import(import) => {
                out.put_u8((import.lease_ttls == LeaseTtls::Remaining).into());
                import.encode(out);
                put_claims(out, &import.claims);
            }
            TransferAction::TrimJournal(JournalPosition { index, ordinal }) => {
                out.put_u64_le(*index);
                out.put_u32_le(*ordinal);
            }
            TransferAction::TakeOver(TakeOver { imports, version, log_time_ms, history, verified }) => {
                [imports, version, log_time_ms].into_iter().for_each(|field| out.put_u64_le(*field));
                put_block(out, &history.encode());
                if !verified.is_empty() {
                    out.put_u16_le(verified.len() as u16);
                    verified.iter().for_each(|id| out.put_u64_le(id.0));
                }
            }
            TransferAction::Purge(Purge { round, next, keys }) => {
                out.put_u64_le(*round);
                put_string(out, next);
                put_keys(out, keys);
            }
            TransferAction::Reset(range) => put_optional_range(out, *range),
            TransferAction::Seal
            | TransferAction::Cancel
            | TransferAction::Release
            | TransferAction::Abandon
            | TransferAction::PurgeAll
            | TransferAction::Reopen => {}
        }
    }

    pub(super) fn decode(kind: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let id = TransferId(reader.u64("transfer id")?);
        let (shard, slice_count) = (reader.u32("shard")?, reader.u32("number of slices")?);
        let action = match kind {
            ACCEPT => TransferAction::Accept(take_range(reader)?),
            OFFER => TransferAction::Offer(Outgoing::decode(reader)?),
            IMPORT => TransferAction::Import(Import::decode(reader, LeaseTtls::Full)?),
            TIMED_IMPORT => TransferAction::Import(Import::decode(reader, LeaseTtls::Remaining)?),
            IMPORT_WITH_CLAIMS => TransferAction::Import(Import::decode_with_claims(reader)?),
            TRIM_JOURNAL => TransferAction::TrimJournal(JournalPosition {
                index: reader.u64("log index")?,
                ordinal: reader.u32("ordinal")?,
            }),
            SEAL => TransferAction::Seal,
            CANCEL => TransferAction::Cancel,
            TAKE_OVER | TAKE_OVER_UNIQUE => TransferAction::TakeOver(TakeOver {
                imports: reader.u64("number of imports")?,
                version: reader.u64("version")?,
                log_time_ms: reader.u64("source's log time")?,
                history: Handover::decode(&take_block(reader)?).ok_or(CommandError::InvalidTransferStep)?,
                verified: if kind == TAKE_OVER { Vec::new() } else { take_index_ids(reader)? },
            }),
            RELEASE => TransferAction::Release,
            ABANDON => TransferAction::Abandon,
            PURGE => TransferAction::Purge(Purge {
                round: reader.u64("round")?,
                next: take_string(reader, "position")?,
                keys: take_keys(reader)?,
            }),
            PURGE_ALL => TransferAction::PurgeAll,
            RESET => TransferAction::Reset(take_optional_range(reader)?),
            REOPEN => TransferAction::Reopen,
            kind => return Err(CommandError::UnknownStep(kind)),
        };
        Ok(Self { id, shard: ShardNumber(shard), slice_count, action })
    }
}

impl TransferAction {
    /// The step number that encodes the action.
    pub fn kind(&self) -> u8 {
        match self {
            Self::Accept(_) => ACCEPT,
            Self::Offer(_) => OFFER,
            Self::Import(import) if !import.claims.is_empty() => IMPORT_WITH_CLAIMS,
            Self::Import(Import { lease_ttls: LeaseTtls::Full, .. }) => IMPORT,
            Self::Import(Import { lease_ttls: LeaseTtls::Remaining, .. }) => TIMED_IMPORT,
            Self::TrimJournal(_) => TRIM_JOURNAL,
            Self::Seal => SEAL,
            Self::Cancel => CANCEL,
            Self::TakeOver(take_over) if !take_over.verified.is_empty() => TAKE_OVER_UNIQUE,
            Self::TakeOver(_) => TAKE_OVER,
            Self::Release => RELEASE,
            Self::Abandon => ABANDON,
            Self::Purge(_) => PURGE,
            Self::PurgeAll => PURGE_ALL,
            Self::Reset(_) => RESET,
            Self::Reopen => REOPEN,
        }
    }
}

impl Outgoing {
    /// Appends the range and the target shard.
    pub fn encode(&self, out: &mut BytesMut) {
        put_range(out, self.range);
        out.put_u32_le(self.target.0);
    }

    /// Reads what [`Self::encode`] wrote.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        Ok(Self { range: take_range(reader)?, target: ShardNumber(reader.u32("target shard")?) })
    }
}

impl Import {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.sequence);
        put_string(out, &self.cursor);
        out.put_u16_le(self.states.len() as u16);
        for KeyState { version, deadline } in &self.states {
            out.put_u64_le(*version);
            out.put_u64_le(deadline.at_ms);
            out.put_u32_le(deadline.lease_ms);
        }
        put_keys(out, &self.deleted);
        out.put_u16_le(self.history.len() as u16);
        for record in &self.history {
            put_string(out, &record.key());
            put_block(out, record.value());
        }
        put_block(out, self.sessions.as_ref().map_or(&[][..], |chunk| &chunk.as_bytes()[..]));
        put_records(out, &self.records);
    }

    fn decode(reader: &mut Reader<'_>, lease_ttls: LeaseTtls) -> Result<Self, CommandError> {
        let (sequence, cursor) = (reader.u64("sequence")?, take_string(reader, "cursor")?);
        let states = reader.list("number of puts", |reader| {
            let version = reader.u64("key's version")?;
            let deadline = Deadline { at_ms: reader.u64("deadline")?, lease_ms: reader.u32("lease TTL")? };
            Ok(KeyState { version, deadline })
        })?;
        let deleted = take_keys(reader)?;
        let history = reader.list("number of history records", |reader| {
            let key = take_string(reader, "record's key")?;
            HistoryRecord::decode(&key, take_block(reader)?).ok_or(CommandError::InvalidTransferStep)
        })?;
        let sessions = Some(take_block(reader)?).filter(|block| !block.is_empty()).map(SessionChunk::decode);
        let sessions = sessions.transpose().map_err(|_| CommandError::InvalidTransferStep)?;
        let records = take_records(reader)?;
        Ok(Self {
            sequence,
            cursor,
            states,
            lease_ttls,
            deleted,
            history,
            sessions,
            records,
            claims: Vec::new(),
        })
    }

    fn decode_with_claims(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let lease_ttls = match reader.u8("kind of TTLs")? {
            0 => LeaseTtls::Full,
            1 => LeaseTtls::Remaining,
            _ => return Err(CommandError::InvalidTransferStep),
        };
        let (import, claims) = (Self::decode(reader, lease_ttls)?, take_claims(reader)?);
        if claims.is_empty() { Err(CommandError::InvalidTransferStep) } else { Ok(Self { claims, ..import }) }
    }
}

pub(crate) fn put_range(out: &mut BytesMut, range: HashRange) {
    out.put_u64_le(range.first());
    out.put_u64_le(range.last());
}

pub(crate) fn take_range(reader: &mut Reader<'_>) -> Result<HashRange, CommandError> {
    let (first, last) = (reader.u64("hash range")?, reader.u64("hash range")?);
    HashRange::new(first, last).ok_or(CommandError::InvalidHashRange)
}

pub(crate) fn put_optional_range(out: &mut BytesMut, range: Option<HashRange>) {
    out.put_u8(range.is_some().into());
    range.into_iter().for_each(|range| put_range(out, range));
}

pub(crate) fn take_optional_range(reader: &mut Reader<'_>) -> Result<Option<HashRange>, CommandError> {
    match reader.u8("hash range")? {
        0 => Ok(None),
        1 => take_range(reader).map(Some),
        _ => Err(CommandError::InvalidHashRange),
    }
}

fn record_bytes(record: &HistoryRecord) -> usize {
    2 + record.key().len() + 4 + record.value().len()
}

pub(super) fn keys_bytes(keys: &[Bytes]) -> usize {
    2 + keys.iter().map(|key| 2 + key.len()).sum::<usize>()
}

pub(super) fn put_keys(out: &mut BytesMut, keys: &[Bytes]) {
    out.put_u16_le(keys.len() as u16);
    keys.iter().for_each(|key| put_string(out, key));
}

fn take_keys(reader: &mut Reader<'_>) -> Result<Vec<Bytes>, CommandError> {
    reader.list("number of keys", |reader| take_string(reader, "key"))
}

fn take_index_ids(reader: &mut Reader<'_>) -> Result<Vec<IndexId>, CommandError> {
    match reader.u16("number of indexes")? {
        0 => Err(CommandError::InvalidTransferStep),
        count => (0..count).map(|_| reader.u64("index id").map(IndexId)).collect(),
    }
}

fn put_block(out: &mut BytesMut, block: &[u8]) {
    out.put_u32_le(block.len() as u32);
    out.put_slice(block);
}

fn take_block(reader: &mut Reader<'_>) -> Result<Bytes, CommandError> {
    let length = reader.u32("length of a block")? as usize;
    reader.slice(length, "block")
}
