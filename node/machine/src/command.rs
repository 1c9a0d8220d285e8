//! The replicated command: the bytes that a shard's Raft log carries, and that the storage index points into.
//!
//! The leader of a shard turns a client's write into a [`WriteCommand`], with every `if_value` already resolved
//! to an `if_version`, and proposes its encoding. Every replica decodes the same bytes and applies them with
//! [`crate::Machine`]. A value is never copied out of the entry that carried it, so a decoded put has the value's
//! offset in the payload.
//!
//! All integers are little-endian.
//!
//! ```text
//! offset  size  field
//!      0     1  format version: 1, or one of these (the feature version that enables it is in parentheses):
//!                 2 (3): a full session table evicts idle sessions
//!                 3 (7): the session also stores the write's digest
//!                 4 (8): only for steps, which then carry the request's digest
//!                 5 (10): like 3 for writes and 4 for steps, and it starts the shard's version clock
//!                 6 (15): like 5, with a scope
//!                 7 (15): like 6, with a fingerprint
//!                 8 (20): only for writes: like 7, and it also claims the idempotency key
//!                 9 (21): only for imports: after the log time, the command is compressed (see `compression`)
//!                10 (23): not one command, but several steps that share an entry (see `shared`)
//!      1     1  kind: 1 = write; 2 = step of a transaction, since feature version 5; others are reserved
//!      2     8  log time of the leader, milliseconds since 1970
//!     10     8  request id: session; 0 = the write is not deduplicated
//!     18     8  request id: sequence
//!     26     8  request id: lowest unacknowledged sequence
//!     34     8  request id: register until, log time in milliseconds
//!     42     2  number of operations, 1 to 10,000; a step may have none. Since feature version 24, the highest bit
//!               means that the command protects leases
//!     44     -  the operations
//!      -     -  for a step, optionally: a clearance (see `unique`)
//!      -     1  for a step, optionally: 15 = the prepared writes are omitted (see `prepared`)
//!      -     -  for a step, optionally: a note on spread counters (see `counters`)
//!      -     -  for a step: the step (see `step`); from format 4 on, then the digest of the whole request (4 bytes)
//!      -    16  from format 6 on: the scope, as its first and last position
//!      -    32  from format 7 on: the fingerprint (see `fingerprint`)
//!
//! operation:
//!      0     1  kind: 1 = put, 2 = delete, 3 = check, which has only a condition (only in steps);
//!               since feature version 11: 4 = add; since feature version 12: 5 = put with an expiry, 6 = touch,
//!               7 = renew, 8 = add with a TTL
//!      1     1  condition: 0 = none, 1 = the key has the version; since feature version 16: 2 = it has not;
//!               since feature version 18: 3 = like 1, but a failure is not recorded;
//!               since feature version 24: 4 = the key exists, and a failure is not recorded
//!      2     8  the version (0 = the key is absent); 0 if there is no condition
//!     10     2  key length, 1 to 4,096
//!     12     -  key
//!  then, for a put, with or without an expiry:
//!      0     4  value length, 0 to 16 MiB
//!      4     4  checksum of (key, value)   \ the region that the
//!      8     -  value                      / storage index points to
//!  for an add, with or without a TTL, all signed:
//!      0     8  delta
//!      8     8  lowest allowed sum
//!     16     8  highest allowed sum
//!  last, for kinds 5 to 8:
//!      0     1  expiry: 0 = none (touch only), 1 = TTL, 2 = log time, 3 = keep the deadline, 4 = TTL of a lease
//!      1     8  its milliseconds; 0 for none and keep
//! ```
//!
//! The keys of a command are distinct, so the order of its operations does not matter. An unknown format version, kind
//! or condition in a committed entry comes from a newer version of Krita: the replica must stop rather than diverge
//! (see [`CommandError::from_newer_version`]).

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::{
    BATCH_OPERATIONS_MAX, ENTRY_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX, value_checksum,
};

mod compression;
mod counters;
pub mod digest;
mod error;
pub mod fingerprint;
pub mod history;
pub mod index;
pub mod old_formats;
mod operation;
pub mod parts;
pub mod patch;
pub mod predicate;
mod prepared;
mod reader;
mod regions;
mod shared;
pub mod span;
pub mod step;
mod sweep;
pub mod tags;
pub mod transfer;
pub mod unique;

pub use compression::is_compressed;
pub use counters::CounterNote;
pub use error::CommandError;
use fingerprint::{FINGERPRINT_BYTES, Fingerprint, allows_fingerprint, take_fingerprint};
use old_formats::{FORMAT_EVICTS_SESSIONS, FORMAT_HAS_DIGEST, FORMAT_STEP_HAS_DIGEST, FORMAT_VERSION};
pub use operation::{Action, Condition, Expiry, Operation, PutValue};
pub(super) use operation::{decode_add_error, encode_add_error};
use prepared::OMITS_PREPARED;
pub(super) use reader::Reader;
pub use regions::{
    has_operations, is_sound_put, is_sound_step, log_time_of, regions_of, stores_values,
    writes_only_other_keys,
};
pub use shared::{Commands, SHARED_BYTES_MAX, commands_in, decode_commands, share_entry};
use step::Step;
pub use sweep::{DueKey, SWEEP_KEYS_MAX, Sweep};
use transfer::{RANGE_BYTES, put_range, take_range};
use unique::{CLEARANCE, Clearance};

/// A format with the layout of format 3 for writes and of format 4 for steps, in which the command's version comes from
/// the shard's clock.
const FORMAT_CLOCKED: u8 = 5;

/// Like [`FORMAT_CLOCKED`], followed by a scope.
const FORMAT_SCOPED: u8 = 6;

/// Like [`FORMAT_SCOPED`], followed by a fingerprint.
const FORMAT_FINGERPRINT: u8 = 7;

/// A format only for writes, with the layout of [`FORMAT_FINGERPRINT`], in which the write also claims its idempotency
/// key.
const FORMAT_BINDING: u8 = 8;

/// A format that wraps an import in another format.
const FORMAT_COMPRESSED: u8 = 9;

/// A format that wraps several steps in other formats.
const FORMAT_SHARED: u8 = 10;

/// The most operations in one command.
pub const OPERATIONS_MAX: usize = BATCH_OPERATIONS_MAX;

const KIND_WRITE: u8 = 1;
const KIND_STEP: u8 = 2;
const OPERATION_PUT: u8 = 1;
const OPERATION_DELETE: u8 = 2;
const OPERATION_CHECK: u8 = 3;
const OPERATION_ADD: u8 = 4;
const OPERATION_PUT_EXPIRING: u8 = 5;
const OPERATION_TOUCH: u8 = 6;
const OPERATION_RENEW: u8 = 7;
const OPERATION_ADD_EXPIRING: u8 = 8;
const CONDITION_NONE: u8 = 0;
const CONDITION_IF_VERSION: u8 = 1;
const CONDITION_IF_NOT_VERSION: u8 = 2;
const CONDITION_IF_UNCHANGED: u8 = 3;
const CONDITION_IF_PRESENT: u8 = 4;

/// A bit in the number of operations.
const PROTECTS_LEASES: u16 = 1 << 15;

const HEADER_BYTES: usize = 1 + 1 + 8 + 4 * 8 + 2;
const OPERATION_HEADER_BYTES: usize = 1 + 1 + 8 + 2;
const VALUE_LENGTH_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;
const ADDITION_BYTES: usize = 3 * 8;
const EXPIRY_BYTES: usize = 1 + 8;
const DIGEST_BYTES: usize = 4;

const _: () = {
    assert!(HEADER_BYTES == 44 && OPERATION_HEADER_BYTES == 12, "the byte table above");
    assert!(KEY_BYTES_MAX <= u16::MAX as usize);
    assert!(OPERATIONS_MAX < PROTECTS_LEASES as usize);
    assert!(ENTRY_BYTES_MAX <= u32::MAX as usize, "offsets within a payload are u32");
    assert!(
        HEADER_BYTES
            + OPERATION_HEADER_BYTES
            + KEY_BYTES_MAX
            + VALUE_LENGTH_BYTES
            + CHECKSUM_BYTES
            + VALUE_BYTES_MAX
            + EXPIRY_BYTES
            <= ENTRY_BYTES_MAX,
        "one entry holds the longest key and the longest value"
    );
};

/// Makes a retried write apply once; see `RequestId` in `data.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RequestId {
    /// The session id; 0 = the write is not deduplicated. A client chooses a random id for each shard.
    pub session: u64,
    /// The write's number within the session. Numbers start at 1 and strictly increase.
    pub sequence: u64,
    /// The client has received the responses for all lower sequences, so the shard can drop their results.
    pub lowest_unacknowledged: u64,
    /// The last log time, in milliseconds, at which a shard may register the session if it is unknown; 0 = never
    /// register it.
    pub register_until_ms: u64,
}

/// One write as the log carries it. It is within all limits, and its keys are distinct.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteCommand {
    /// The format version, from [`FORMAT_VERSION`] to [`FORMAT_BINDING`]. It determines whether `scope` and
    /// `fingerprint` are set.
    format: u8,
    log_time_ms: u64,
    request: RequestId,
    operations: Vec<Operation>,
    /// The step, if the command has one. It is boxed because most commands are plain writes.
    step: Option<Box<Step>>,
    /// For a step, the digest of the client's whole request; 0 = unknown.
    request_digest: u32,
    /// Only a step has one.
    counter_note: Option<CounterNote>,
    scope: Option<HashRange>,
    fingerprint: Option<Box<Fingerprint>>,
    /// Only a step has one.
    clearance: Option<Box<Clearance>>,
    /// Whether `operations` lacks writes that the step's transaction has prepared.
    omits_prepared: bool,
    protects_leases: bool,
}

impl WriteCommand {
    /// Builds a command and computes the offset of each value in its encoding.
    ///
    /// # Errors
    /// The operations exceed a limit or repeat a key. A retry cannot succeed.
    pub fn new(
        log_time_ms: u64,
        request: RequestId,
        operations: Vec<Operation>,
    ) -> Result<Self, CommandError> {
        Self::build(log_time_ms, request, operations, None)
    }

    /// Builds a step of a transaction.
    ///
    /// # Errors
    /// As for [`WriteCommand::new`].
    pub fn of_step(
        log_time_ms: u64,
        request: RequestId,
        operations: Vec<Operation>,
        step: Step,
    ) -> Result<Self, CommandError> {
        let command = Self::build(log_time_ms, request, operations, Some(Box::new(step)))?;
        Ok(Self { format: FORMAT_EVICTS_SESSIONS, ..command })
    }

    /// Adds the digest of the client's whole request to a step.
    #[must_use]
    pub fn with_request_digest(self, request_digest: u32) -> Self {
        assert!(self.step.is_some(), "a plain write computes its own digest");
        Self { format: self.format.max(FORMAT_STEP_HAS_DIGEST), request_digest, ..self }
    }

    /// Adds a scope: a shard applies the command only if it owns all of `scope`.
    #[must_use]
    pub fn with_scope(self, scope: HashRange) -> Self {
        Self { format: self.format.max(FORMAT_SCOPED), scope: Some(scope), ..self }
    }

    /// The hash range that the shard must own in addition to the keys.
    pub fn scope(&self) -> Option<HashRange> {
        self.scope
    }

    /// The ring position that selects the session's slice: the start of the scope, or else the position of the first
    /// key.
    pub fn anchor(&self, placement: KeyPlacement) -> Option<u64> {
        self.scope.map(HashRange::first).or_else(|| Some(placement.position(&self.operations.first()?.key)))
    }

    /// Checks that the command still fits in one log entry with the fields that were added after it was built. The
    /// leader calls this before it proposes a step. Decoding does not, so a committed entry cannot fail this check.
    ///
    /// # Errors
    /// [`CommandError::EntryLength`].
    pub fn for_one_entry(self) -> Result<Self, CommandError> {
        match self.encoded_bytes() {
            length if length > ENTRY_BYTES_MAX => Err(CommandError::EntryLength(length)),
            _ => Ok(self),
        }
    }

    fn build(
        log_time_ms: u64,
        request: RequestId,
        mut operations: Vec<Operation>,
        step: Option<Box<Step>>,
    ) -> Result<Self, CommandError> {
        check_limits(&operations, step.as_deref())?;
        locate_values(&mut operations);
        Ok(Self {
            format: FORMAT_VERSION,
            log_time_ms,
            request,
            operations,
            step,
            request_digest: 0,
            counter_note: None,
            scope: None,
            fingerprint: None,
            clearance: None,
            omits_prepared: false,
            protects_leases: false,
        })
    }

    /// Makes the command take its version from the shard's clock. A leader proposes only such commands.
    #[must_use]
    pub fn clocked(self) -> Self {
        Self { format: self.format.max(FORMAT_CLOCKED), ..self }
    }

    /// Makes the command fail instead of [breaking a lease](Operation::may_break_lease), if it carries the operations
    /// of a client that are still to be checked. Requires feature version 24.
    #[must_use]
    pub fn protecting_leases(self) -> Self {
        let is_exempt = matches!(self.step(), Some(Step::Finish { .. } | Step::Transfer(_) | Step::Queue));
        Self { protects_leases: !is_exempt && self.operations.iter().any(Operation::may_break_lease), ..self }
    }

    /// Whether the command fails instead of breaking a lease.
    pub fn protects_leases(&self) -> bool {
        self.protects_leases
    }

    /// Whether the command starts the shard's version clock, if that has not started yet.
    pub fn starts_clock(&self) -> bool {
        self.format >= FORMAT_CLOCKED || self.step().is_some_and(|step| step.version() != 0)
    }

    fn has_request_digest(&self) -> bool {
        self.step.is_some() && self.format >= FORMAT_STEP_HAS_DIGEST
    }

    /// Whether the command may evict idle sessions from a full session table.
    pub fn may_evict_sessions(&self) -> bool {
        self.format >= FORMAT_EVICTS_SESSIONS
    }

    /// The leader's log time, in milliseconds since 1970.
    pub fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    /// The client's session and the sequence number of this write.
    pub fn request(&self) -> RequestId {
        self.request
    }

    /// The operations; no key occurs twice.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The command's step; `None` for a plain write.
    pub fn step(&self) -> Option<&Step> {
        self.step.as_deref()
    }

    /// The keys that a sweep checks; empty for any other command.
    pub fn due_keys(&self) -> &[DueKey] {
        if let Some(Step::Expire(sweep)) = self.step() { &sweep.keys } else { &[] }
    }

    /// The length of the result of [`WriteCommand::encode`].
    pub fn encoded_bytes(&self) -> usize {
        HEADER_BYTES
            + self.operations.iter().map(Operation::encoded_bytes).sum::<usize>()
            + self.clearance.as_ref().map_or(0, |clearance| clearance.encoded_bytes())
            + usize::from(self.omits_prepared)
            + self.counter_note.as_ref().map_or(0, CounterNote::encoded_bytes)
            + self.step.as_ref().map_or(0, |step| step.encoded_bytes())
            + if self.has_request_digest() { DIGEST_BYTES } else { 0 }
            + self.scope.map_or(0, |_| RANGE_BYTES)
            + self.fingerprint.as_ref().map_or(0, |_| FINGERPRINT_BYTES)
    }

    /// Encodes the command into one allocation of the exact size.
    pub fn encode(&self) -> Bytes {
        let length = self.encoded_bytes();
        let mut out = BytesMut::with_capacity(length);
        out.put_u8(self.format);
        out.put_u8(if self.step.is_some() { KIND_STEP } else { KIND_WRITE });
        out.put_u64_le(self.log_time_ms);
        out.put_u64_le(self.request.session);
        out.put_u64_le(self.request.sequence);
        out.put_u64_le(self.request.lowest_unacknowledged);
        out.put_u64_le(self.request.register_until_ms);
        out.put_u16_le(self.operations.len() as u16 | if self.protects_leases { PROTECTS_LEASES } else { 0 });
        for operation in &self.operations {
            operation.encode(&mut out);
        }
        if let Some(step) = &self.step {
            self.clearance.iter().for_each(|clearance| clearance.encode(&mut out));
            if self.omits_prepared {
                out.put_u8(OMITS_PREPARED);
            }
            self.counter_note.iter().for_each(|note| note.encode(&mut out));
            step.encode(&mut out);
        }
        if self.has_request_digest() {
            out.put_u32_le(self.request_digest);
        }
        if let Some(scope) = self.scope {
            put_range(&mut out, scope);
            self.fingerprint.iter().for_each(|fingerprint| fingerprint.encode(&mut out));
        }
        assert_eq!(out.len(), length, "the sizes were computed first");
        out.freeze()
    }

    /// Reads a command. Keys and values are slices of `payload`; nothing is copied. Checks every limit, but not
    /// the values' checksums: see [`WriteCommand::verify_values`].
    ///
    /// # Errors
    /// The bytes are corrupt or come from a newer version. In a committed entry, any error stops the replica.
    pub fn decode(payload: &Bytes) -> Result<Self, CommandError> {
        let mut reader = Reader::new(payload);
        let format = reader.u8("format version")?;
        let kind = reader.u8("kind")?;
        let newest = if kind == KIND_STEP { FORMAT_STEP_HAS_DIGEST } else { FORMAT_HAS_DIGEST };
        let is_known = (FORMAT_VERSION..=newest).contains(&format)
            || matches!(
                (format, kind),
                (FORMAT_CLOCKED..=FORMAT_FINGERPRINT, _) | (FORMAT_BINDING, KIND_WRITE)
            );
        if !is_known {
            return if is_compressed(payload) {
                Self::decode_compressed(payload)
            } else {
                Err(CommandError::UnknownFormat(format))
            };
        }
        if kind != KIND_WRITE && kind != KIND_STEP {
            return Err(CommandError::UnknownKind(kind));
        }
        let log_time_ms = reader.u64("log time")?;
        let request = RequestId {
            session: reader.u64("session")?,
            sequence: reader.u64("sequence")?,
            lowest_unacknowledged: reader.u64("lowest unacknowledged sequence")?,
            register_until_ms: reader.u64("registration limit")?,
        };
        let count = reader.u16("number of operations")?;
        let (count, protects_leases) = (usize::from(count & !PROTECTS_LEASES), count & PROTECTS_LEASES != 0);
        // Bound the allocation by the payload's size, because the count may be corrupt.
        let capacity = count.min(payload.len() / OPERATION_HEADER_BYTES);
        let mut operations = Vec::with_capacity(capacity);
        for operation in 0..count {
            operations.push(Operation::decode(&mut reader, operation)?);
        }
        let has_clearance = kind == KIND_STEP && payload.get(reader.position()) == Some(&CLEARANCE);
        let clearance = if has_clearance { Some(Box::new(Clearance::decode(&mut reader)?)) } else { None };
        let omits_prepared = kind == KIND_STEP && payload.get(reader.position()) == Some(&OMITS_PREPARED);
        if omits_prepared {
            reader.u8("marker of omitted writes")?;
        }
        let counter_note = if kind == KIND_STEP { CounterNote::decode(payload, &mut reader)? } else { None };
        let step = if kind == KIND_STEP { Some(Box::new(Step::decode(&mut reader)?)) } else { None };
        let has_digest = step.is_some() && format >= FORMAT_STEP_HAS_DIGEST;
        let request_digest = if has_digest { reader.u32("digest of the request")? } else { 0 };
        let scope = if format >= FORMAT_SCOPED { Some(take_range(&mut reader)?) } else { None };
        let fingerprint = match format >= FORMAT_FINGERPRINT {
            true if allows_fingerprint(step.as_deref()) => Some(Box::new(take_fingerprint(&mut reader)?)),
            true => return Err(CommandError::InvalidFingerprint),
            false => None,
        };
        let rest = payload.len() - reader.position();
        if rest != 0 {
            return Err(CommandError::TrailingBytes(rest));
        }
        check_limits(&operations, step.as_deref())?;
        Ok(Self {
            format,
            log_time_ms,
            request,
            operations,
            step,
            request_digest,
            scope,
            fingerprint,
            clearance,
            omits_prepared,
            protects_leases,
            counter_note,
        })
    }

    /// Checks every value against the checksum that was computed when it entered the cluster. A replica calls this on a
    /// peer's entries before it writes them.
    ///
    /// # Errors
    /// [`CommandError::Checksum`] for the first value that differs.
    pub fn verify_values(&self) -> Result<(), CommandError> {
        for (operation, entry) in self.operations.iter().enumerate() {
            if entry.action.value().is_some_and(|put| value_checksum(&entry.key, &put.value) != put.checksum)
            {
                return Err(CommandError::Checksum { operation });
            }
        }
        Ok(())
    }
}

/// Computes the offset of each value in the encoding of a command with these operations.
fn locate_values(operations: &mut [Operation]) {
    let mut position = HEADER_BYTES;
    for operation in operations {
        let region = position + OPERATION_HEADER_BYTES + operation.key.len() + VALUE_LENGTH_BYTES;
        position += operation.encoded_bytes();
        if let Action::Put(put) | Action::PutExpiring(put, _) = &mut operation.action {
            put.payload_offset = region as u32; // A command has at most ENTRY_BYTES_MAX.
        }
    }
}

fn check_limits(operations: &[Operation], step: Option<&Step>) -> Result<(), CommandError> {
    if operations.is_empty() && step.is_none() || operations.len() > OPERATIONS_MAX {
        return Err(CommandError::OperationCount(operations.len()));
    }
    step.map_or(Ok(()), |step| step.check(operations))?;
    let mut length_sum = HEADER_BYTES + step.map_or(0, Step::encoded_bytes);
    for (operation, entry) in operations.iter().enumerate() {
        let length = entry.key.len();
        if length == 0 || length > KEY_BYTES_MAX {
            return Err(CommandError::KeyLength { operation, length });
        }
        match &entry.action {
            Action::Put(put) | Action::PutExpiring(put, _) if put.value.len() > VALUE_BYTES_MAX => {
                return Err(CommandError::ValueLength { operation, length: put.value.len() });
            }
            Action::Check if step.is_none() => {
                return Err(CommandError::UnknownOperation { operation, kind: OPERATION_CHECK });
            }
            Action::Get => unreachable!("a get is answered from the index and never logged"),
            Action::Patch(..) => unreachable!("a patch is resolved to a put before it is logged"),
            Action::Put(_)
            | Action::PutExpiring(..)
            | Action::Delete
            | Action::Check
            | Action::Add { .. }
            | Action::Touch { .. }
            | Action::Renew { .. } => {}
        }
        length_sum += entry.encoded_bytes();
    }
    if length_sum > ENTRY_BYTES_MAX {
        return Err(CommandError::EntryLength(length_sum));
    }
    check_distinct(operations)
}

/// Checks that no key occurs twice. It sorts indexes rather than the operations, because the results must be in the
/// client's order.
fn check_distinct(operations: &[Operation]) -> Result<(), CommandError> {
    if operations.len() <= 1 {
        return Ok(());
    }
    let mut order: Vec<usize> = (0..operations.len()).collect();
    order.sort_by(|a, b| operations[*a].key.cmp(&operations[*b].key));
    match order.windows(2).find(|pair| operations[pair[0]].key == operations[pair[1]].key) {
        Some(pair) => Err(CommandError::KeyTwice { operation: pair[1] }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
