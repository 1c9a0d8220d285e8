//! One operation on one key, and its encoding in a command. [`super`] has the byte table.
//!
//! The same type carries an operation from the decoded request to the state machine, so each kind of operation is
//! defined once. Its type parameters reflect the leader's work before it proposes: the leader checksums the value, and
//! resolves a condition on the value to a condition on the version.

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::counter::{AddError, Addition};
use krita_proto::error::ErrorCode;
use krita_proto::routing::value_checksum;

use super::patch::PatchOptions;
use super::{
    ADDITION_BYTES, CHECKSUM_BYTES, CONDITION_IF_NOT_VERSION, CONDITION_IF_PRESENT, CONDITION_IF_UNCHANGED,
    CONDITION_IF_VERSION, CONDITION_NONE, CommandError, EXPIRY_BYTES, OPERATION_ADD, OPERATION_ADD_EXPIRING,
    OPERATION_CHECK, OPERATION_DELETE, OPERATION_HEADER_BYTES, OPERATION_PUT, OPERATION_PUT_EXPIRING,
    OPERATION_RENEW, OPERATION_TOUCH, Reader, VALUE_LENGTH_BYTES,
};

const EXPIRY_NONE: u8 = 0;
const EXPIRY_AFTER: u8 = 1;
const EXPIRY_AT: u8 = 2;
const EXPIRY_KEEP: u8 = 3;
const EXPIRY_LEASE: u8 = 4;

/// One operation on one key. The default type parameters are for an operation in a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation<V = PutValue, C = Condition> {
    /// The key: 1 to [`KEY_BYTES_MAX`](krita_proto::routing::KEY_BYTES_MAX) bytes.
    pub key: Bytes,
    /// The condition that must hold. If it fails, nothing in the command is applied.
    pub condition: C,
    /// What to do.
    pub action: Action<V>,
}

/// What an operation does to its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action<V = PutValue> {
    /// Sets the value, and removes the deadline.
    Put(V),
    /// Sets the value and the deadline.
    PutExpiring(V, Expiry),
    /// Removes the key; an absent key stays absent.
    Delete,
    /// Adds to the key's counter. Each replica computes the sum when it applies the command.
    Add {
        /// The delta and the bounds.
        addition: Addition,
        /// Whether the response includes the sum. It does not affect the state, so it is not logged.
        return_value: bool,
        /// The TTL of the key if the add creates it. An existing key keeps its deadline.
        ttl_ms: Option<u64>,
    },
    /// Gives an existing key a new deadline and a new version.
    Touch {
        /// `None` removes the deadline.
        ttl_ms: Option<u64>,
    },
    /// Extends a lease, and keeps its version. The condition fails if the key is not a lease.
    Renew {
        /// The requested TTL. If the lease's current TTL is longer, the lease keeps that one.
        ttl_ms: u32,
    },
    /// Changes nothing: a transaction has read the key and depends on its version.
    Check,
    /// Reads the key. This action occurs only in requests, never in the log: the leader answers it from the index.
    Get,
    /// Applies a JSON merge patch. This action occurs only in requests, never in the log: the leader resolves it to a
    /// put.
    Patch(V, Option<Box<PatchOptions>>),
}

/// How a put sets the key's deadline. A TTL counts from the log time at which the put is applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    /// The key expires after a TTL.
    After {
        /// The TTL in milliseconds; at least 1.
        ttl_ms: u64,
    },
    /// The key expires at a log time, which may have passed.
    At {
        /// The deadline in milliseconds of log time; at least 1.
        at_ms: u64,
    },
    /// The key keeps its deadline, if it has one.
    Keep,
    /// The key becomes a lease.
    Lease {
        /// The lease's TTL in milliseconds; at least 1.
        ttl_ms: u32,
    },
}

/// What must be true of a key for the command to apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// No condition.
    None,
    /// The key's version must be this; 0 = the key must be absent.
    IfVersion(u64),
    /// The key's version must not be this; 0 = the key must exist.
    IfNotVersion(u64),
    /// The key must still have this version, from which a node computed the operation. Otherwise the outcome is
    /// [`LostRace`](crate::Outcome::LostRace), which is not recorded, so that the node can compute it again.
    IfUnchanged(u64),
    /// The key must exist, as a node has assumed. Otherwise the outcome is also a lost race. An add with this condition
    /// can use escrow.
    IfPresent,
}

/// A value, and its position in the encoded command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutValue {
    /// The value: 0 to [`VALUE_BYTES_MAX`](krita_proto::routing::VALUE_BYTES_MAX) bytes.
    pub value: Bytes,
    /// The checksum of key and value, computed where the value entered the cluster.
    pub checksum: u32,
    pub(super) payload_offset: u32,
}

impl<V> Action<V> {
    /// Whether it may change the key.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Put(_)
            | Self::PutExpiring(..)
            | Self::Delete
            | Self::Add { .. }
            | Self::Touch { .. }
            | Self::Renew { .. }
            | Self::Patch(..) => true,
            Self::Check | Self::Get => false,
        }
    }

    /// Whether the action conflicts with shared locks, and takes an exclusive lock in a transaction. False for a
    /// renewal: it changes neither value nor version, and the lease holder's own fenced transactions must not delay it.
    pub fn is_exclusive(&self) -> bool {
        self.is_write() && !self.is_renewal()
    }

    /// Whether it is a renewal.
    pub fn is_renewal(&self) -> bool {
        matches!(self, Self::Renew { .. })
    }

    /// Whether the action changes only the deadline, in which case the store must copy the rest of the key's slot.
    pub fn keeps_value(&self) -> bool {
        matches!(self, Self::Touch { .. } | Self::Renew { .. })
    }

    /// Whether it requires feature version 12.
    pub fn has_expiry(&self) -> bool {
        self.expiry_fields().is_some()
    }

    /// The kind and the milliseconds of the action's expiry, as a command encodes them.
    #[inline]
    fn expiry_fields(&self) -> Option<(u8, u64)> {
        Some(match *self {
            Self::Put(_)
            | Self::Delete
            | Self::Add { ttl_ms: None, .. }
            | Self::Check
            | Self::Get
            | Self::Patch(..) => {
                return None;
            }
            Self::Touch { ttl_ms: None } => (EXPIRY_NONE, 0),
            Self::PutExpiring(_, Expiry::After { ttl_ms })
            | Self::Add { ttl_ms: Some(ttl_ms), .. }
            | Self::Touch { ttl_ms: Some(ttl_ms) } => (EXPIRY_AFTER, ttl_ms),
            Self::PutExpiring(_, Expiry::At { at_ms }) => (EXPIRY_AT, at_ms),
            Self::PutExpiring(_, Expiry::Keep) => (EXPIRY_KEEP, 0),
            Self::PutExpiring(_, Expiry::Lease { ttl_ms }) | Self::Renew { ttl_ms } => {
                (EXPIRY_LEASE, ttl_ms.into())
            }
        })
    }

    pub(super) fn encode_expiry(&self) -> Option<[u8; EXPIRY_BYTES]> {
        let (kind, milliseconds) = self.expiry_fields()?;
        let mut bytes = [kind; EXPIRY_BYTES];
        bytes[1..].copy_from_slice(&milliseconds.to_le_bytes());
        Some(bytes)
    }

    /// Whether it stores a value, and so is rejected while the disk is full.
    pub fn stores_value(&self) -> bool {
        match self {
            Self::Put(_) | Self::PutExpiring(..) | Self::Add { .. } | Self::Patch(..) => true,
            Self::Delete | Self::Touch { .. } | Self::Renew { .. } | Self::Check | Self::Get => false,
        }
    }

    /// Whether it is an add.
    pub fn is_add(&self) -> bool {
        matches!(self, Self::Add { .. })
    }

    /// Whether it is an add that a spread counter could take: one without bounds that does not return its sum.
    pub fn may_spread(&self) -> bool {
        matches!(
            self,
            Self::Add {
                addition: Addition { at_least: i64::MIN, at_most: i64::MAX, .. },
                return_value: false,
                ..
            }
        )
    }

    /// Whether it is a patch.
    pub fn is_patch(&self) -> bool {
        matches!(self, Self::Patch(..))
    }

    /// The value or the patch that it carries, if any.
    pub fn value(&self) -> Option<&V> {
        match self {
            Self::Put(value) | Self::PutExpiring(value, _) | Self::Patch(value, _) => Some(value),
            Self::Delete
            | Self::Touch { .. }
            | Self::Renew { .. }
            | Self::Add { .. }
            | Self::Check
            | Self::Get => None,
        }
    }

    /// The same action with its value converted.
    pub fn map_value<W>(self, convert: impl FnOnce(V) -> W) -> Action<W> {
        match self {
            Self::Put(value) => Action::Put(convert(value)),
            Self::Delete => Action::Delete,
            Self::PutExpiring(value, expiry) => Action::PutExpiring(convert(value), expiry),
            Self::Add { addition, return_value, ttl_ms } => Action::Add { addition, return_value, ttl_ms },
            Self::Touch { ttl_ms } => Action::Touch { ttl_ms },
            Self::Renew { ttl_ms } => Action::Renew { ttl_ms },
            Self::Check => Action::Check,
            Self::Get => Action::Get,
            Self::Patch(patch, options) => Action::Patch(convert(patch), options),
        }
    }
}

impl PutValue {
    /// Wraps a value and computes its checksum, which is then carried and stored with the value.
    pub fn new(key: &[u8], value: Bytes) -> Self {
        Self { checksum: value_checksum(key, &value), value, payload_offset: 0 }
    }

    /// The offset in bytes of the region `[checksum u32][value]` in the encoded command. It is set once the operation
    /// is part of a [`WriteCommand`](super::WriteCommand). It is 0 if the store cannot point to the value in the log.
    pub fn payload_offset(&self) -> u32 {
        self.payload_offset
    }

    /// The length in bytes of the region `[checksum u32][value]` in the encoded command.
    pub fn payload_length(&self) -> u32 {
        // The cast is safe: the length is at most VALUE_BYTES_MAX + 4, which the constructor of WriteCommand has
        // checked.
        (CHECKSUM_BYTES + self.value.len()) as u32
    }
}

impl Operation {
    /// Sets `key` to `value`.
    pub fn put(key: Bytes, value: Bytes, condition: Condition) -> Self {
        Self { action: Action::Put(PutValue::new(&key, value)), key, condition }
    }

    /// Removes `key`.
    pub fn delete(key: Bytes, condition: Condition) -> Self {
        Self { key, condition, action: Action::Delete }
    }

    /// Adds to the counter at `key`.
    pub fn add(key: Bytes, addition: Addition) -> Self {
        Self {
            key,
            condition: Condition::None,
            action: Action::Add { addition, return_value: false, ttl_ms: None },
        }
    }

    /// Requires `key` to have this version.
    pub fn check(key: Bytes, version: u64) -> Self {
        Self { key, condition: Condition::IfVersion(version), action: Action::Check }
    }

    /// Whether the operation would change a lease without being its renewal or its release. A release is a delete that
    /// names the lease's version, which is the fencing number.
    #[inline]
    pub fn may_break_lease(&self) -> bool {
        self.action.is_exclusive()
            && !matches!((&self.action, self.condition), (Action::Delete, Condition::IfVersion(_)))
    }

    /// Copies the operation without its condition. The copy owns its bytes, so that it pins no frame in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        let copy =
            |put: PutValue| PutValue { value: Bytes::copy_from_slice(&put.value), payload_offset: 0, ..put };
        let action = self.action.clone().map_value(copy);
        Self { key: Bytes::copy_from_slice(&self.key), condition: Condition::None, action }
    }

    /// Marks the operation's value as one that the store must keep inline.
    pub(super) fn store_inline(&mut self) {
        if let Action::Put(put) | Action::PutExpiring(put, _) = &mut self.action {
            put.payload_offset = 0;
        }
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        OPERATION_HEADER_BYTES
            + self.key.len()
            + match &self.action {
                Action::Put(put) => VALUE_LENGTH_BYTES + CHECKSUM_BYTES + put.value.len(),
                Action::PutExpiring(put, _) => {
                    VALUE_LENGTH_BYTES + CHECKSUM_BYTES + put.value.len() + EXPIRY_BYTES
                }
                Action::Add { ttl_ms, .. } => ADDITION_BYTES + ttl_ms.map_or(0, |_| EXPIRY_BYTES),
                Action::Touch { .. } | Action::Renew { .. } => EXPIRY_BYTES,
                Action::Delete | Action::Check | Action::Get | Action::Patch(..) => 0,
            }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(match self.action {
            Action::Put(_) => OPERATION_PUT,
            Action::Delete => OPERATION_DELETE,
            Action::Check => OPERATION_CHECK,
            Action::Add { ttl_ms: None, .. } => OPERATION_ADD,
            Action::PutExpiring(..) => OPERATION_PUT_EXPIRING,
            Action::Touch { .. } => OPERATION_TOUCH,
            Action::Renew { .. } => OPERATION_RENEW,
            Action::Add { ttl_ms: Some(_), .. } => OPERATION_ADD_EXPIRING,
            Action::Get | Action::Patch(..) => unreachable!("a command has no gets and no patches"),
        });
        let (condition, version) = match self.condition {
            Condition::None => (CONDITION_NONE, 0),
            Condition::IfVersion(version) => (CONDITION_IF_VERSION, version),
            Condition::IfNotVersion(version) => (CONDITION_IF_NOT_VERSION, version),
            Condition::IfUnchanged(version) => (CONDITION_IF_UNCHANGED, version),
            Condition::IfPresent => (CONDITION_IF_PRESENT, 0),
        };
        out.put_u8(condition);
        out.put_u64_le(version);
        out.put_u16_le(self.key.len() as u16);
        out.put_slice(&self.key);
        match &self.action {
            Action::Put(put) | Action::PutExpiring(put, _) => {
                out.put_u32_le(put.value.len() as u32);
                debug_assert!(
                    [0, out.len()].contains(&(put.payload_offset as usize)),
                    "the offset is current"
                );
                out.put_u32_le(put.checksum);
                out.put_slice(&put.value);
            }
            Action::Add { addition, .. } => out.put_slice(&encode_addition(addition)),
            Action::Delete
            | Action::Touch { .. }
            | Action::Renew { .. }
            | Action::Check
            | Action::Get
            | Action::Patch(..) => {}
        }
        if let Some(expiry) = self.action.encode_expiry() {
            out.put_slice(&expiry);
        }
    }

    /// Reads the command's next operation. `operation` is its position, for errors.
    pub(super) fn decode(reader: &mut Reader<'_>, operation: usize) -> Result<Self, CommandError> {
        let kind = reader.u8("operation kind")?;
        let condition = reader.u8("condition")?;
        let version = reader.u64("condition's version")?;
        let condition = match condition {
            CONDITION_NONE | CONDITION_IF_PRESENT if version != 0 => {
                return Err(CommandError::StrayVersion(operation));
            }
            CONDITION_NONE => Condition::None,
            CONDITION_IF_VERSION => Condition::IfVersion(version),
            CONDITION_IF_NOT_VERSION => Condition::IfNotVersion(version),
            CONDITION_IF_UNCHANGED => Condition::IfUnchanged(version),
            CONDITION_IF_PRESENT => Condition::IfPresent,
            condition => return Err(CommandError::UnknownCondition { operation, condition }),
        };
        let key_length = usize::from(reader.u16("key length")?);
        let key = reader.slice(key_length, "key")?;
        let invalid = || CommandError::InvalidExpiry(operation);
        let action = match kind {
            OPERATION_PUT => Action::Put(decode_value(reader)?),
            OPERATION_DELETE => Action::Delete,
            OPERATION_CHECK => Action::Check,
            OPERATION_ADD => {
                Action::Add { addition: decode_addition(reader)?, return_value: false, ttl_ms: None }
            }
            OPERATION_PUT_EXPIRING => Action::PutExpiring(
                decode_value(reader)?,
                decode_expiry(reader, operation)?.ok_or_else(invalid)?,
            ),
            OPERATION_TOUCH => match decode_expiry(reader, operation)? {
                None => Action::Touch { ttl_ms: None },
                Some(Expiry::After { ttl_ms }) => Action::Touch { ttl_ms: Some(ttl_ms) },
                Some(Expiry::At { .. } | Expiry::Keep | Expiry::Lease { .. }) => return Err(invalid()),
            },
            OPERATION_RENEW => {
                let Some(Expiry::Lease { ttl_ms }) = decode_expiry(reader, operation)? else {
                    return Err(invalid());
                };
                Action::Renew { ttl_ms }
            }
            OPERATION_ADD_EXPIRING => {
                let addition = decode_addition(reader)?;
                let Some(Expiry::After { ttl_ms }) = decode_expiry(reader, operation)? else {
                    return Err(invalid());
                };
                Action::Add { addition, return_value: false, ttl_ms: Some(ttl_ms) }
            }
            kind => return Err(CommandError::UnknownOperation { operation, kind }),
        };
        Ok(Self { key, condition, action })
    }
}

#[inline]
fn decode_value(reader: &mut Reader<'_>) -> Result<PutValue, CommandError> {
    let length = reader.u32("value length")? as usize;
    let payload_offset =
        u32::try_from(reader.position()).map_err(|_| CommandError::EntryLength(reader.position()))?;
    let checksum = reader.u32("checksum")?;
    Ok(PutValue { value: reader.slice(length, "value")?, checksum, payload_offset })
}

fn decode_addition(reader: &mut Reader<'_>) -> Result<Addition, CommandError> {
    let mut signed = |field| reader.u64(field).map(u64::cast_signed);
    Ok(Addition {
        delta: signed("delta")?,
        at_least: signed("lower bound")?,
        at_most: signed("upper bound")?,
    })
}

fn decode_expiry(reader: &mut Reader<'_>, operation: usize) -> Result<Option<Expiry>, CommandError> {
    let invalid = CommandError::InvalidExpiry(operation);
    Ok(match (reader.u8("kind of expiry")?, reader.u64("expiry")?) {
        (EXPIRY_NONE, 0) => None,
        (EXPIRY_AFTER, ttl_ms @ 1..) => Some(Expiry::After { ttl_ms }),
        (EXPIRY_AT, at_ms @ 1..) => Some(Expiry::At { at_ms }),
        (EXPIRY_KEEP, 0) => Some(Expiry::Keep),
        (EXPIRY_LEASE, ttl_ms @ 1..) => {
            Some(Expiry::Lease { ttl_ms: ttl_ms.try_into().map_err(|_| invalid)? })
        }
        _ => return Err(invalid),
    })
}

pub(super) fn encode_addition(addition: &Addition) -> [u8; ADDITION_BYTES] {
    let mut bytes = [0; ADDITION_BYTES];
    let mut out = &mut bytes[..];
    [addition.delta, addition.at_least, addition.at_most].into_iter().for_each(|field| out.put_i64_le(field));
    bytes
}

/// Encodes an add's error as its one-byte error code, which steps and sessions store.
pub(crate) fn encode_add_error(error: AddError) -> u8 {
    error.code() as u8
}

pub(crate) fn decode_add_error(byte: u8) -> Option<AddError> {
    AddError::from_code(ErrorCode::from_number(byte.into()))
}
