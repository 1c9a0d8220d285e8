//! The steps by which a shard turns on hash tags. [`crate::tags`] describes what they do.
//!
//! ```text
//! size  field, little-endian
//!    1  step: 50 = observe, 51 = fence, 52 = lift, 53 = enable
//!    8  the attempt; 0 for enable
//!    4  the shard's number
//!    4  the cluster's number of slices, not 0
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};
use krita_proto::sharding::ShardNumber;

use super::{CommandError, Reader};

pub(super) const STEPS: RangeInclusive<u8> = TagAction::Observe as u8..=TagAction::Enable as u8;

/// The length of an encoded step after its first byte.
pub(super) const FIELDS_BYTES: usize = 8 + 4 + 4;

/// One step of turning on hash tags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TagStep {
    /// What the step does.
    pub action: TagAction,
    /// The attempt, which shard 0 numbers.
    pub attempt: u64,
    /// The shard that applies the step. A plain shard derives its hash range from this and `slice_count`.
    pub shard: ShardNumber,
    /// The cluster's number of slices.
    pub slice_count: u32,
}

/// What a [`TagStep`] does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TagAction {
    /// Starts to notice commands with tagged keys.
    Observe = 50,
    /// Places keys by their tags and rejects commands with tagged keys, unless the shard has noticed one.
    Fence = 51,
    /// Undoes both, after the attempt has failed.
    Lift = 52,
    /// Places keys by their tags permanently.
    Enable = 53,
}

impl TagStep {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        if self.slice_count == 0 || self.shard.0 == 0 { Err(CommandError::InvalidTagStep) } else { Ok(()) }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.action as u8);
        out.put_u64_le(self.attempt);
        out.put_u32_le(self.shard.0);
        out.put_u32_le(self.slice_count);
    }

    pub(super) fn decode(step: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let actions = [TagAction::Observe, TagAction::Fence, TagAction::Lift, TagAction::Enable];
        let action = actions.into_iter().find(|action| *action as u8 == step);
        Ok(Self {
            action: action.ok_or(CommandError::UnknownStep(step))?,
            attempt: reader.u64("attempt")?,
            shard: ShardNumber(reader.u32("shard")?),
            slice_count: reader.u32("number of slices")?,
        })
    }
}
