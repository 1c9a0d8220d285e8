//! The step with which a leader removes expired keys. [`crate::expiry`] describes what it does.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     1  step: 20
//!      1     1  queue: 0 = keys with a TTL, 1 = leases
//!      2     8  the log time at which the leader checked the keys, in milliseconds
//!     10     2  length of the queue's new lower bound; then the bound
//!      -     2  number of keys; then for each, in ascending order:
//!            4  0 = delete it; otherwise, the milliseconds after which to check it again
//!            2  key length; then the key
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::SPACE_KEY_BYTES_MAX;
use krita_proto::routing::KEY_BYTES_MAX;

use super::{CommandError, Reader};
use crate::expiry::Queue;

/// The most keys in one sweep.
pub const SWEEP_KEYS_MAX: usize = 1024;

/// The bit of the encoded queue that announces [`Sweep::orphans_ms`].
const HAS_ORPHANS: u8 = 0x80;

/// A step that removes the earliest items of a deadline queue. The default removes nothing, and so only advances log
/// time.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Sweep {
    /// The queue to sweep.
    pub queue: Queue,
    /// The applied log time when the leader read the queue. A key with a later deadline has been written since.
    pub checked_ms: u64,
    /// The sweep removes the queue's items below this bound; empty = it removes none.
    pub below: Bytes,
    /// The keys of the removed items whose deadlines had passed, in ascending order.
    pub keys: Vec<DueKey>,
    /// Empty, or for each of `keys` the time of an item that is removed if the key does not exist. Only an erasure
    /// sets this, from feature version 22.
    pub orphans_ms: Vec<u64>,
}

/// A key whose deadline had passed when the leader checked it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DueKey {
    /// The key.
    pub key: Bytes,
    /// The remaining time of a lease on the leader's monotonic clock; 0 = the key may be deleted.
    pub remaining_ms: u32,
}

impl Sweep {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        let is_valid = self.keys.len() <= SWEEP_KEYS_MAX
            && self.below.len() <= SPACE_KEY_BYTES_MAX
            && [0, self.keys.len()].contains(&self.orphans_ms.len())
            && self.keys.iter().all(|due| (1..=KEY_BYTES_MAX).contains(&due.key.len()))
            && self.keys.is_sorted_by(|first, second| first.key < second.key);
        if is_valid { Ok(()) } else { Err(CommandError::InvalidSweep) }
    }

    /// The length of the encoding after the step number.
    pub(super) fn encoded_bytes(&self) -> usize {
        let keys: usize = self.keys.iter().map(|due| 4 + 2 + due.key.len()).sum();
        1 + 8 + 2 + self.below.len() + 2 + keys + 8 * self.orphans_ms.len()
    }

    /// Appends the step. All lengths fit their fields, as [`Self::check`] ensures.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.queue as u8 | if self.orphans_ms.is_empty() { 0 } else { HAS_ORPHANS });
        out.put_u64_le(self.checked_ms);
        out.put_u16_le(self.below.len() as u16);
        out.put_slice(&self.below);
        out.put_u16_le(self.keys.len() as u16);
        for DueKey { key, remaining_ms } in &self.keys {
            out.put_u32_le(*remaining_ms);
            out.put_u16_le(key.len() as u16);
            out.put_slice(key);
        }
        self.orphans_ms.iter().for_each(|at_ms| out.put_u64_le(*at_ms));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let code = reader.u8("queue")?;
        let queue = *Queue::ALL.get(usize::from(code & !HAS_ORPHANS)).ok_or(CommandError::InvalidSweep)?;
        let checked_ms = reader.u64("time of the check")?;
        let length = usize::from(reader.u16("length of the queue's bound")?);
        let below = reader.slice(length, "bound of the queue")?;
        let keys = (0..reader.u16("number of keys")?).map(|_| {
            let remaining_ms = reader.u32("remaining time")?;
            let length = usize::from(reader.u16("key length")?);
            Ok(DueKey { key: reader.slice(length, "key")?, remaining_ms })
        });
        let keys = keys.collect::<Result<Vec<_>, CommandError>>()?;
        let orphans_ms = match code & HAS_ORPHANS {
            0 => Vec::new(),
            _ if keys.is_empty() => return Err(CommandError::InvalidSweep),
            _ => keys.iter().map(|_| reader.u64("time of an item")).collect::<Result<_, _>>()?,
        };
        Ok(Self { queue, checked_ms, below, keys, orphans_ms })
    }
}
