//! The steps that enforce unique indexes, and the clearance of a write. Since feature version 18; [`crate::unique`]
//! applies them.
//!
//! ```text
//! size  field, little-endian; a string follows its length (2 bytes), and a list the number of its items (2 bytes)
//!  140, a clearance, which precedes any other step:
//!    8  the highest index id that was checked
//!    8  the version at which the check began
//!    1  bit 0: a value moves between the command's keys; since feature version 21, bit 1: the next field is present
//!    8  the values that the command claims; not 0
//!  141, enforce: the index's id (8); its name, a string
//!  142, verified: the index's id (8); the round (8); the next key, a string; empty = the verification has passed
//!  143, fail: the index's id (8); the round (8); a list of duplicates, each two strings
//!  144, register; 145, release; 146, purge: a list of claims, each a string
//!  147, fence: nothing; the command's operations check the keys
//!  148, refuse: the operation (2), see `FailedOperation`; the index's id (8); a list of positions of patches (2 each)
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Action, CommandError, OPERATIONS_MAX, Operation, Reader, WriteCommand};
use crate::FailedOperation;
use crate::indexes::{IndexId, POSITION_BYTES_MAX, put_string, take_string};
use crate::unique::Claim;

/// The most claims in one step.
pub const STEP_CLAIMS_MAX: usize = 128;

/// The most duplicates that a shard stores for one index.
pub const DUPLICATES_MAX: usize = 5;

/// The keys of a stored duplicate are truncated to this length.
const DUPLICATE_KEY_BYTES_MAX: usize = 400;

/// The longest name of an index.
pub(crate) const NAME_BYTES_MAX: usize = 128;

const _: () = assert!(DUPLICATES_MAX * 2 * (2 + DUPLICATE_KEY_BYTES_MAX) <= POSITION_BYTES_MAX);

/// The step number of a [`Clearance`].
pub(super) const CLEARANCE: u8 = 140;

/// The step numbers of [`UniqueStep`].
pub(super) const STEPS: RangeInclusive<u8> = ENFORCE..=REFUSE;

const ENFORCE: u8 = 141;
const VERIFIED: u8 = 142;
const FAIL: u8 = 143;
const REGISTER: u8 = 144;
const RELEASE: u8 = 145;
const PURGE: u8 = 146;
const FENCE: u8 = 147;
const REFUSE: u8 = 148;

/// States that the unique values of a command's puts have been checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clearance {
    /// The check covered the unique indexes up to this id.
    pub checked: IndexId,
    /// The shard's version when the check began. A later fence on a key voids the clearance of its put.
    pub since: u64,
    /// The check relied on the command to take a value away from one of its own keys.
    pub moves_values: bool,
    /// Bit n is set if the command itself claims its nth value in the indexes per hash tag. The values are numbered by
    /// operation, and within one in ascending order. If all bits are set, so are those of any further values.
    pub claimed: u64,
}

/// An example of why the existing keys violate a unique index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Duplicate {
    /// A key of the shard.
    pub key: Bytes,
    /// A key with the same value. Empty if the problem is that `key` has too many values, or lacks a hash tag.
    pub other: Bytes,
}

/// A command that enforces unique indexes, and changes no key. Each step is safe to apply late or twice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UniqueStep {
    /// Starts to enforce an index that the shard has added, and to verify the existing keys.
    Enforce {
        /// The index.
        id: IndexId,
        /// Its name.
        name: String,
    },
    /// Records that a batch of existing keys has claims.
    Verified {
        /// The index.
        id: IndexId,
        /// The round of the verification in which the leader read the keys.
        round: u64,
        /// The position after the batch; empty = the verification has passed.
        next: Bytes,
    },
    /// Ends a verification that has found duplicates.
    Fail {
        /// The index.
        id: IndexId,
        /// The round of the verification in which the leader read the keys.
        round: u64,
        /// 1 to [`DUPLICATES_MAX`] examples.
        duplicates: Vec<Duplicate>,
    },
    /// Stores claims, with the command's version as theirs.
    Register(Vec<Claim>),
    /// Removes claims on which no key and no write can depend any longer.
    Release(Vec<Claim>),
    /// Removes claims, if their hash range has moved to another shard.
    Purge(Vec<Claim>),
    /// Voids all existing clearances for the command's keys, if their conditions hold.
    Fence,
    /// Fails the client's request with a violation, if the conditions of the command's operations hold.
    Refuse {
        /// The operation whose value is taken.
        operation: FailedOperation,
        /// The violated index.
        index: IndexId,
        /// The operations whose condition is the version against which the leader has resolved a patch.
        patches: Vec<u16>,
    },
}

impl Clearance {
    /// The clearance for the keys that a transaction locks before it claims their values. No fence voids it, because a
    /// locked key cannot be fenced.
    pub fn of_transaction(checked: IndexId) -> Self {
        Self { checked, since: u64::MAX, moves_values: false, claimed: 0 }
    }

    /// The length of the encoding, including the step number.
    pub(super) fn encoded_bytes(&self) -> usize {
        1 + 8 + 8 + 1 + if self.claimed == 0 { 0 } else { 8 }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(CLEARANCE);
        out.put_u64_le(self.checked.0);
        out.put_u64_le(self.since);
        out.put_u8(u8::from(self.moves_values) | u8::from(self.claimed != 0) << 1);
        if self.claimed != 0 {
            out.put_u64_le(self.claimed);
        }
    }

    /// Reads a clearance, including its step number.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        reader.u8("step")?;
        let (checked, since) = (IndexId(reader.u64("checked index")?), reader.u64("clearance's version")?);
        let flags = reader.u8("clearance's flags")?;
        let claimed = if flags & 2 == 0 { 0 } else { reader.u64("claimed values")? };
        match (flags, claimed) {
            (0 | 1, _) | (2 | 3, 1..) => Ok(Self { checked, since, moves_values: flags & 1 == 1, claimed }),
            _ => Err(CommandError::InvalidUniqueStep),
        }
    }
}

impl WriteCommand {
    /// Adds a clearance to a step. Requires feature version 18.
    #[must_use]
    pub fn with_clearance(self, clearance: Option<Clearance>) -> Self {
        assert!(self.step.is_some(), "a checked write is proposed as a step");
        Self { clearance: clearance.map(Box::new), ..self }
    }

    /// The command's clearance.
    pub fn clearance(&self) -> Option<&Clearance> {
        self.clearance.as_deref()
    }
}

impl Duplicate {
    /// Copies the keys, and truncates long ones.
    pub fn new(key: &[u8], other: &[u8]) -> Self {
        let stored = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(DUPLICATE_KEY_BYTES_MAX)]);
        Self { key: stored(key), other: stored(other) }
    }
}

impl UniqueStep {
    pub(super) fn check(&self, operations: &[Operation]) -> Result<(), CommandError> {
        let is_valid = match self {
            Self::Enforce { name, .. } => name.len() <= NAME_BYTES_MAX,
            Self::Verified { next, .. } => next.len() <= POSITION_BYTES_MAX,
            Self::Fail { duplicates, .. } => are_duplicates_valid(duplicates),
            Self::Register(claims) | Self::Release(claims) | Self::Purge(claims) => {
                claims.len() <= STEP_CLAIMS_MAX
            }
            Self::Fence => true,
            Self::Refuse { patches, .. } => patches.len() <= OPERATIONS_MAX,
        };
        let are_checks = operations.iter().all(|operation| operation.action == Action::Check);
        if is_valid && are_checks { Ok(()) } else { Err(CommandError::InvalidUniqueStep) }
    }

    /// The length of the encoding after the step number.
    pub(super) fn fields_bytes(&self) -> usize {
        match self {
            Self::Enforce { name, .. } => 8 + 2 + name.len(),
            Self::Verified { next, .. } => 8 + 8 + 2 + next.len(),
            Self::Fail { duplicates, .. } => {
                8 + 8 + 2 + duplicates.iter().map(|it| 2 + it.key.len() + 2 + it.other.len()).sum::<usize>()
            }
            Self::Register(claims) | Self::Release(claims) | Self::Purge(claims) => claims_bytes(claims),
            Self::Fence => 0,
            Self::Refuse { patches, .. } => 2 + 8 + 2 + 2 * patches.len(),
        }
    }

    /// Appends the step. All lengths fit their fields, as [`Self::check`] ensures.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(match self {
            Self::Enforce { .. } => ENFORCE,
            Self::Verified { .. } => VERIFIED,
            Self::Fail { .. } => FAIL,
            Self::Register(_) => REGISTER,
            Self::Release(_) => RELEASE,
            Self::Purge(_) => PURGE,
            Self::Fence => FENCE,
            Self::Refuse { .. } => REFUSE,
        });
        match self {
            Self::Enforce { id, name } => {
                out.put_u64_le(id.0);
                put_string(out, name.as_bytes());
            }
            Self::Verified { id, round, next } => {
                out.put_u64_le(id.0);
                out.put_u64_le(*round);
                put_string(out, next);
            }
            Self::Fail { id, round, duplicates } => {
                out.put_u64_le(id.0);
                out.put_u64_le(*round);
                put_duplicates(out, duplicates);
            }
            Self::Register(claims) | Self::Release(claims) | Self::Purge(claims) => put_claims(out, claims),
            Self::Fence => {}
            Self::Refuse { operation, index, patches } => {
                out.put_u16_le(operation.encode());
                out.put_u64_le(index.0);
                out.put_u16_le(patches.len() as u16);
                patches.iter().for_each(|position| out.put_u16_le(*position));
            }
        }
    }

    /// Reads the fields that follow the step number.
    pub(super) fn decode(step: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        Ok(match step {
            ENFORCE => Self::Enforce { id: IndexId(reader.u64("index id")?), name: take_name(reader)? },
            VERIFIED => Self::Verified {
                id: IndexId(reader.u64("index id")?),
                round: reader.u64("round")?,
                next: take_string(reader, "next position")?,
            },
            FAIL => Self::Fail {
                id: IndexId(reader.u64("index id")?),
                round: reader.u64("round")?,
                duplicates: take_duplicates(reader)?,
            },
            REGISTER => Self::Register(take_claims(reader)?),
            RELEASE => Self::Release(take_claims(reader)?),
            PURGE => Self::Purge(take_claims(reader)?),
            FENCE => Self::Fence,
            REFUSE => {
                let operation = FailedOperation::decode(reader.u16("operation")?);
                let index = IndexId(reader.u64("index id")?);
                let patches = reader.list("number of patches", |reader| reader.u16("position of a patch"))?;
                Self::Refuse { operation, index, patches }
            }
            step => return Err(CommandError::UnknownStep(step)),
        })
    }
}

pub(super) fn claims_bytes(claims: &[Claim]) -> usize {
    2 + claims.iter().map(|claim| 2 + claim.encoded_bytes()).sum::<usize>()
}

pub(super) fn put_claims(out: &mut BytesMut, claims: &[Claim]) {
    out.put_u16_le(claims.len() as u16);
    claims.iter().for_each(|claim| put_string(out, &claim.encode()));
}

pub(super) fn take_claims(reader: &mut Reader<'_>) -> Result<Vec<Claim>, CommandError> {
    reader.list("number of claims", |reader| {
        Claim::decode(&take_string(reader, "claim")?).ok_or(CommandError::InvalidUniqueStep)
    })
}

pub(crate) fn take_name(reader: &mut Reader<'_>) -> Result<String, CommandError> {
    String::from_utf8(take_string(reader, "index name")?.to_vec())
        .map_err(|_| CommandError::InvalidUniqueStep)
}

pub(crate) fn are_duplicates_valid(duplicates: &[Duplicate]) -> bool {
    (1..=DUPLICATES_MAX).contains(&duplicates.len())
        && duplicates.iter().all(|it| it.key.len().max(it.other.len()) <= DUPLICATE_KEY_BYTES_MAX)
}

pub(crate) fn put_duplicates(out: &mut BytesMut, duplicates: &[Duplicate]) {
    out.put_u16_le(duplicates.len() as u16);
    for Duplicate { key, other } in duplicates {
        put_string(out, key);
        put_string(out, other);
    }
}

/// Reads duplicates and copies their keys, so that they pin no frame in memory.
pub(crate) fn take_duplicates(reader: &mut Reader<'_>) -> Result<Vec<Duplicate>, CommandError> {
    reader.list("number of duplicates", |reader| {
        let (key, other) = (take_string(reader, "duplicate")?, take_string(reader, "duplicate")?);
        Ok(Duplicate { key: Bytes::copy_from_slice(&key), other: Bytes::copy_from_slice(&other) })
    })
}
