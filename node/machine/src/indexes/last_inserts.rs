//! Remembers when puts last inserted index entries, so that a sweep cannot remove an entry that is needed again.
//! Part of a shard's replicated state.
//!
//! The table has a fixed size, like the version table of TL2 (Dice, Shalev and Shavit, DISC 2006): each entry hashes to
//! a cell, which holds the log index of the last put that inserted any entry with that hash. A collision makes an entry
//! look newer than it is, which only postpones its removal.
//!
//! Checking the key's version instead would need a lookup, and a hot key would never pass.

use bytes::{BufMut, BytesMut};
use twox_hash::XxHash3_64;

use crate::command::{CommandError, Reader};

/// The number of cells, which is part of the replicated format. It far exceeds the number of puts on one shard during
/// one round of replication.
const CELLS: usize = 2048;

pub(super) const ENCODED_BYTES: usize = CELLS * size_of::<u64>();

/// The hash of an entry.
#[derive(Clone, Copy)]
pub(super) struct EntryHash(pub(super) u64);

impl EntryHash {
    pub(super) fn of(entry: &[u8]) -> Self {
        Self(XxHash3_64::oneshot(entry))
    }

    fn cell(self) -> usize {
        (self.0 % CELLS as u64) as usize
    }
}

/// The table of cells. It is empty until the first insert.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct LastInserts(Vec<u64>);

impl LastInserts {
    pub(super) fn record(&mut self, entry: EntryHash, log_index: u64) {
        self.0.resize(CELLS, 0);
        self.0[entry.cell()] = log_index;
    }

    /// Whether a put after `log_index` may have inserted the entry. False positives are possible, but false negatives
    /// are not.
    pub(super) fn may_be_after(&self, entry: EntryHash, log_index: u64) -> bool {
        self.0.get(entry.cell()).is_some_and(|inserted| *inserted > log_index)
    }

    /// Appends the number of cells (u16) and the cells (u64 each).
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.0.len() as u16);
        self.0.iter().for_each(|cell| out.put_u64_le(*cell));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        match usize::from(reader.u16("number of cells")?) {
            count @ (0 | CELLS) => (0..count).map(|_| reader.u64("cell")).collect::<Result<_, _>>().map(Self),
            _ => Err(CommandError::InvalidIndexStep),
        }
    }
}
