//! Entries as memtables store them.
//!
//! Most keys have no deadline. A deadline field in every entry would make a memtable of small values a tenth larger,
//! and checkpoints that much more frequent. So only a slot with a deadline pays for it, with an allocation.

use crate::run::Entry;
use crate::types::{Deadline, Extent, Index, Slot, SlotContent};

const _: () = assert!(size_of::<Stored>() == 40);

/// A compact [`Entry`].
#[derive(Clone)]
pub(super) enum Stored {
    Plain { version: Index, checksum: u32, content: SlotContent },
    Expiring(Box<Slot>),
    Tombstone(Index),
}

impl Stored {
    #[inline]
    pub(super) fn new(entry: Entry) -> Self {
        match entry {
            Entry::Put(slot) if !slot.deadline.is_none() => Self::Expiring(Box::new(slot)),
            Entry::Put(Slot { version, checksum, content, deadline: _ }) => {
                Self::Plain { version, checksum, content }
            }
            Entry::Tombstone(version) => Self::Tombstone(version),
        }
    }

    #[inline]
    pub(super) fn to_entry(&self) -> Entry {
        match *self {
            Self::Plain { version, checksum, ref content } => {
                Entry::Put(Slot { version, checksum, content: content.clone(), deadline: Deadline::NONE })
            }
            Self::Expiring(ref slot) => Entry::Put(Slot::clone(slot)),
            Self::Tombstone(version) => Entry::Tombstone(version),
        }
    }

    /// The value or its location; none for a tombstone.
    #[inline]
    pub(super) fn content(&self) -> Option<&SlotContent> {
        match self {
            Self::Plain { content, .. } => Some(content),
            Self::Expiring(slot) => Some(&slot.content),
            Self::Tombstone(_) => None,
        }
    }

    /// The parts of the log where the value is.
    #[inline]
    pub(super) fn extents(&self) -> &[Extent] {
        self.content().map_or(&[], SlotContent::extents)
    }

    /// The memory that a deadline takes, in bytes.
    #[inline]
    pub(super) fn deadline_bytes(&self) -> usize {
        if matches!(self, Self::Expiring(_)) { size_of::<Slot>() } else { 0 }
    }
}
