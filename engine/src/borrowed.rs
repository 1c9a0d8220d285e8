//! Slots that borrow their value from a block or a memtable. Scans, queries and merges read these, and copy only what
//! they return or write.

use crate::run::Entry;
use crate::types::{
    Deadline, Extent, Extents, Index, Slot, SlotContent, VALUE_CHECKSUM_BYTES, value_checksum,
};

/// A borrowed [`Slot`].
#[derive(Clone, Copy, Debug)]
pub struct SlotRef<'a> {
    /// See [`Slot::version`].
    pub version: Index,
    /// See [`Slot::checksum`].
    pub checksum: u32,
    /// When the key expires.
    pub deadline: Deadline,
    pub(crate) content: ContentRef<'a>,
}

/// A borrowed [`SlotContent`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum ContentRef<'a> {
    Inline(&'a [u8]),
    InLog(&'a Extents),
}

/// A borrowed [`Entry`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum EntryRef<'a> {
    Put(SlotRef<'a>),
    Tombstone(Index),
}

impl Slot {
    /// Borrows the slot.
    #[inline]
    pub fn borrowed(&self) -> SlotRef<'_> {
        let content = match &self.content {
            SlotContent::Inline(value) => ContentRef::Inline(value),
            SlotContent::InLog(region) => ContentRef::InLog(region),
        };
        SlotRef { version: self.version, checksum: self.checksum, deadline: self.deadline, content }
    }
}

impl<'a> SlotRef<'a> {
    /// Copies the slot, with its inline value.
    pub fn to_slot(self) -> Slot {
        let content = match self.content {
            ContentRef::Inline(value) => SlotContent::Inline(value.into()),
            ContentRef::InLog(region) => SlotContent::InLog(region.clone()),
        };
        Slot { version: self.version, checksum: self.checksum, content, deadline: self.deadline }
    }

    /// The length of the value in bytes.
    #[inline]
    pub fn value_length(self) -> u64 {
        match self.content {
            ContentRef::Inline(value) => value.len() as u64,
            ContentRef::InLog(region) => region.length() - u64::from(VALUE_CHECKSUM_BYTES),
        }
    }

    /// The value, if it is inline and matches its checksum. [`crate::Store::value`] reads any value, and reports
    /// corruption.
    #[inline]
    pub fn inline_value(self, key: &[u8]) -> Option<&'a [u8]> {
        self.unchecked_value().filter(|value| value_checksum(key, value) == self.checksum)
    }

    /// The value, if it is inline. Only its block's checksum has covered it, so it must not be returned to a client.
    #[inline]
    pub fn unchecked_value(self) -> Option<&'a [u8]> {
        match self.content {
            ContentRef::Inline(value) => Some(value),
            ContentRef::InLog(_) => None,
        }
    }

    /// The value's extents in the log; empty if it is inline.
    #[inline]
    pub fn extents(self) -> &'a [Extent] {
        match self.content {
            ContentRef::Inline(_) => &[],
            ContentRef::InLog(region) => region.as_slice(),
        }
    }

    /// The length of the value, with its checksum if it is in the log.
    pub(crate) fn content_bytes(self) -> u64 {
        self.value_length() + if self.extents().is_empty() { 0 } else { u64::from(VALUE_CHECKSUM_BYTES) }
    }
}

impl Entry {
    #[inline]
    pub(crate) fn borrowed(&self) -> EntryRef<'_> {
        match self {
            Self::Put(slot) => EntryRef::Put(slot.borrowed()),
            Self::Tombstone(version) => EntryRef::Tombstone(*version),
        }
    }
}

impl<'a> EntryRef<'a> {
    pub(crate) fn to_entry(self) -> Entry {
        match self {
            Self::Put(slot) => Entry::Put(slot.to_slot()),
            Self::Tombstone(version) => Entry::Tombstone(version),
        }
    }

    /// The key's slot; none if it was deleted.
    #[inline]
    pub(crate) fn slot(self) -> Option<SlotRef<'a>> {
        match self {
            Self::Put(slot) => Some(slot),
            Self::Tombstone(_) => None,
        }
    }
}
