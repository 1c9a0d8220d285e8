//! One operation on one key, and its encoding in a command. [`super`] has the byte table.
//!
//! The same type carries an operation from the decoded request to the state machine, so each kind of operation is
//! defined once. Its parameters record what the leader does before it proposes: it checksums the value, and resolves a
//! condition on the value to one on the version.

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::counter::{AddError, Addition};
use krita_proto::error::ErrorCode;
use krita_proto::routing::value_checksum;

use super::{
    ADDITION_BYTES, CHECKSUM_BYTES, CONDITION_IF_VERSION, CONDITION_NONE, CommandError, OPERATION_ADD,
    OPERATION_CHECK, OPERATION_DELETE, OPERATION_HEADER_BYTES, OPERATION_PUT, Reader, VALUE_LENGTH_BYTES,
};

/// One operation on one key. The default parameters are those of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation<V = PutValue, C = Condition> {
    /// The key: 1 to [`KEY_BYTES_MAX`](krita_proto::routing::KEY_BYTES_MAX) bytes.
    pub key: Bytes,
    /// Must hold, or nothing in the command is applied.
    pub condition: C,
    /// What to do.
    pub action: Action<V>,
}

/// What an operation does to its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action<V = PutValue> {
    /// Sets the value.
    Put(V),
    /// Removes the key; an absent key stays absent.
    Delete,
    /// Adds to the key's counter. Each replica computes the sum when it applies the command.
    Add {
        /// The delta and the bounds.
        addition: Addition,
        /// Whether the response includes the sum. It does not affect the state, so it is not logged.
        return_value: bool,
    },
    /// Changes nothing: a transaction has read the key and depends on its version.
    Check,
    /// Reads the key. Only in requests: the leader answers it from the index.
    Get,
}

/// What must be true of a key for the command to apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// Nothing.
    None,
    /// The key's version must be this; 0 = the key must be absent.
    IfVersion(u64),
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
    /// Whether it may change the key, and so needs an exclusive lock in a transaction.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Put(_) | Self::Delete | Self::Add { .. } => true,
            Self::Check | Self::Get => false,
        }
    }

    /// Whether it stores a value, and so is rejected while the disk is full.
    pub fn stores_value(&self) -> bool {
        match self {
            Self::Put(_) | Self::Add { .. } => true,
            Self::Delete | Self::Check | Self::Get => false,
        }
    }

    /// Whether it is an add.
    pub fn is_add(&self) -> bool {
        matches!(self, Self::Add { .. })
    }

    /// The value that it carries, if any.
    pub fn value(&self) -> Option<&V> {
        match self {
            Self::Put(value) => Some(value),
            Self::Delete | Self::Add { .. } | Self::Check | Self::Get => None,
        }
    }

    /// The same action with its value converted.
    pub fn map_value<W>(self, convert: impl FnOnce(V) -> W) -> Action<W> {
        match self {
            Self::Put(value) => Action::Put(convert(value)),
            Self::Delete => Action::Delete,
            Self::Add { addition, return_value } => Action::Add { addition, return_value },
            Self::Check => Action::Check,
            Self::Get => Action::Get,
        }
    }
}

impl PutValue {
    /// Computes the checksum that stays with the value from here on.
    pub fn new(key: &[u8], value: Bytes) -> Self {
        Self { checksum: value_checksum(key, &value), value, payload_offset: 0 }
    }

    /// The offset in bytes of the region `[checksum u32][value]` in the encoded command. It is set once the operation
    /// is part of a [`WriteCommand`](super::WriteCommand).
    pub fn payload_offset(&self) -> u32 {
        self.payload_offset
    }

    /// The length of that region in bytes.
    pub fn payload_length(&self) -> u32 {
        // At most VALUE_BYTES_MAX + 4, which the constructor of WriteCommand has checked.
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
        Self { key, condition: Condition::None, action: Action::Add { addition, return_value: false } }
    }

    /// Requires `key` to have this version.
    pub fn check(key: Bytes, version: u64) -> Self {
        Self { key, condition: Condition::IfVersion(version), action: Action::Check }
    }

    /// A copy without the condition that owns its bytes, so that it pins no frame in memory.
    #[must_use]
    pub(crate) fn kept(&self) -> Self {
        let copy =
            |put: PutValue| PutValue { value: Bytes::copy_from_slice(&put.value), payload_offset: 0, ..put };
        let action = self.action.clone().map_value(copy);
        Self { key: Bytes::copy_from_slice(&self.key), condition: Condition::None, action }
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        OPERATION_HEADER_BYTES
            + self.key.len()
            + match &self.action {
                Action::Put(put) => VALUE_LENGTH_BYTES + CHECKSUM_BYTES + put.value.len(),
                Action::Add { .. } => ADDITION_BYTES,
                Action::Delete | Action::Check | Action::Get => 0,
            }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(match self.action {
            Action::Put(_) => OPERATION_PUT,
            Action::Delete => OPERATION_DELETE,
            Action::Check => OPERATION_CHECK,
            Action::Add { .. } => OPERATION_ADD,
            Action::Get => unreachable!("a command has no gets"),
        });
        let (condition, version) = match self.condition {
            Condition::None => (CONDITION_NONE, 0),
            Condition::IfVersion(version) => (CONDITION_IF_VERSION, version),
        };
        out.put_u8(condition);
        out.put_u64_le(version);
        out.put_u16_le(self.key.len() as u16);
        out.put_slice(&self.key);
        match &self.action {
            Action::Put(put) => {
                out.put_u32_le(put.value.len() as u32);
                debug_assert_eq!(out.len(), put.payload_offset as usize);
                out.put_u32_le(put.checksum);
                out.put_slice(&put.value);
            }
            Action::Add { addition, .. } => out.put_slice(&encode_addition(addition)),
            Action::Delete | Action::Check | Action::Get => {}
        }
    }

    /// Reads the command's next operation. `operation` is its position, for errors.
    pub(super) fn decode(reader: &mut Reader<'_>, operation: usize) -> Result<Self, CommandError> {
        let kind = reader.u8("operation kind")?;
        let condition = reader.u8("condition")?;
        let version = reader.u64("condition's version")?;
        let condition = match condition {
            CONDITION_NONE if version != 0 => return Err(CommandError::StrayVersion(operation)),
            CONDITION_NONE => Condition::None,
            CONDITION_IF_VERSION => Condition::IfVersion(version),
            condition => return Err(CommandError::UnknownCondition { operation, condition }),
        };
        let key_length = usize::from(reader.u16("key length")?);
        let key = reader.slice(key_length, "key")?;
        let action = match kind {
            OPERATION_PUT => {
                let length = reader.u32("value length")? as usize;
                let payload_offset = u32::try_from(reader.position())
                    .map_err(|_| CommandError::EntryLength(reader.position()))?;
                let checksum = reader.u32("checksum")?;
                Action::Put(PutValue { value: reader.slice(length, "value")?, checksum, payload_offset })
            }
            OPERATION_DELETE => Action::Delete,
            OPERATION_CHECK => Action::Check,
            OPERATION_ADD => {
                let mut signed = |field| reader.u64(field).map(u64::cast_signed);
                let addition = Addition {
                    delta: signed("delta")?,
                    at_least: signed("lower bound")?,
                    at_most: signed("upper bound")?,
                };
                Action::Add { addition, return_value: false }
            }
            kind => return Err(CommandError::UnknownOperation { operation, kind }),
        };
        Ok(Self { key, condition, action })
    }
}

pub(super) fn encode_addition(addition: &Addition) -> [u8; ADDITION_BYTES] {
    let mut bytes = [0; ADDITION_BYTES];
    let mut out = &mut bytes[..];
    [addition.delta, addition.at_least, addition.at_most].into_iter().for_each(|field| out.put_i64_le(field));
    bytes
}

/// The byte that stands for an add's error in a step and in a session: its error code.
pub(in crate::machine) fn encode_add_error(error: AddError) -> u8 {
    error.code() as u8
}

pub(in crate::machine) fn decode_add_error(byte: u8) -> Option<AddError> {
    AddError::from_code(ErrorCode::from_number(byte.into()))
}
