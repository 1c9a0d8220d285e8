//! The steps that carry a batch with merge patches, once the leader has resolved them. Since feature version 14.
//!
//! ```text
//! offset  size  field, little-endian
//!  60, apply patches:
//!      1     2  number of patches; then 2 for each: its position among the command's operations, ascending
//!  61, reject a patch:
//!      1     2  the position of the patch among the batch's writes
//!      3     1  why: 1 = the value is not JSON, 2 = it is too large, 3 = the client's condition does not hold;
//!               since feature version 18, for an increment: 4 = not a number, 5 = out of bounds, 6 = too many digits
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};
use krita_json::{IncrementError, Increments};
use krita_proto::routing::value_checksum;

use super::{CommandError, OPERATIONS_MAX, Reader};

const APPLY: u8 = 60;
const REJECT: u8 = 61;

/// The step numbers of [`PatchStep`].
pub(super) const STEPS: RangeInclusive<u8> = APPLY..=REJECT;

/// What a patch does besides its merge. It requires feature version 18.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PatchOptions {
    /// The key's new TTL; `None` keeps its deadline.
    pub ttl_ms: Option<u64>,
    /// The increments, which follow the merge.
    pub increments: Increments,
}

impl PatchOptions {
    /// Extends the digest of the patch's key and text.
    pub(super) fn digest(&self, patch: u32) -> u32 {
        let options = format!("{} {}", self.ttl_ms.unwrap_or(0), self.increments);
        value_checksum(&patch.to_le_bytes(), options.as_bytes())
    }
}

/// The result of resolving a batch's patches against the versions that the leader read. `crate::patches` applies it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PatchStep {
    /// Applies the batch, whose writes are the command's operations. Each operation at one of these ascending positions
    /// puts the result of a patch, on condition that the key still has the version that was read.
    Apply(Vec<u16>),
    /// Fails the batch. The command has one operation, which checks that the key still has the version that was read.
    /// The coordinator of a transaction has read the key linearizably, so its command has no operation.
    Reject {
        /// The position of the patch among the batch's writes.
        operation: u16,
        /// Why it fails.
        reason: Rejection,
    },
}

/// Why the leader rejects a patch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rejection {
    /// The client's condition does not hold.
    Condition,
    /// The patch cannot be applied to the value.
    Value(PatchError),
}

/// Why a valid patch cannot be applied to a value. The discriminant is its encoding in a step and in a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PatchError {
    /// The value is not JSON.
    NotJson = 1,
    /// The value or the result exceeds the size limit for patches, or the batch's results do not fit in one log entry.
    TooLarge = 2,
    /// An incremented field is not a number.
    NotANumber = 4,
    /// An incremented field would violate a bound.
    OutOfBounds = 5,
    /// An incremented field would have too many digits.
    TooManyDigits = 6,
}

impl From<IncrementError> for PatchError {
    fn from(error: IncrementError) -> Self {
        match error {
            IncrementError::NotANumber => Self::NotANumber,
            IncrementError::OutOfBounds => Self::OutOfBounds,
            IncrementError::TooManyDigits => Self::TooManyDigits,
        }
    }
}

const REASON_CONDITION: u8 = 3;

impl PatchError {
    /// The error with this discriminant; `None` if it is unknown.
    pub fn decode(byte: u8) -> Option<Self> {
        [Self::NotJson, Self::TooLarge, Self::NotANumber, Self::OutOfBounds, Self::TooManyDigits]
            .into_iter()
            .find(|error| *error as u8 == byte)
    }
}

impl PatchStep {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        let is_valid = match self {
            Self::Apply(patches) => patches.len() <= OPERATIONS_MAX && patches.is_sorted_by(|a, b| a < b),
            Self::Reject { operation, .. } => usize::from(*operation) < OPERATIONS_MAX,
        };
        if is_valid { Ok(()) } else { Err(CommandError::InvalidPatchStep) }
    }

    pub(super) fn fields_bytes(&self) -> usize {
        match self {
            Self::Apply(patches) => 2 + 2 * patches.len(),
            Self::Reject { .. } => 2 + 1,
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Apply(patches) => {
                out.put_u8(APPLY);
                out.put_u16_le(patches.len() as u16);
                patches.iter().for_each(|position| out.put_u16_le(*position));
            }
            Self::Reject { operation, reason } => {
                out.put_u8(REJECT);
                out.put_u16_le(*operation);
                out.put_u8(match reason {
                    Rejection::Condition => REASON_CONDITION,
                    Rejection::Value(error) => *error as u8,
                });
            }
        }
    }

    /// Reads the fields that follow the step number `kind`, which is one of [`STEPS`].
    pub(super) fn decode(kind: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        if kind == APPLY {
            return reader.list("number of patches", |it| it.u16("position of a patch")).map(Self::Apply);
        }
        let operation = reader.u16("position of a patch")?;
        let reason = match reader.u8("reason")? {
            REASON_CONDITION => Rejection::Condition,
            byte => Rejection::Value(PatchError::decode(byte).ok_or(CommandError::InvalidPatchStep)?),
        };
        Ok(Self::Reject { operation, reason })
    }
}
