//! The last block of a run, which describes the file's parts.

use krita_runtime::{BLOCK_SIZE, ByteReader};

use super::envelope::BlockKind;
use super::{Entry, RunFormat};
use crate::borrowed::EntryRef;
use crate::format::DiskFields as _;

/// Length of the footer's payload. That of a compressed run has more fields.
pub(crate) const FOOTER_BYTES: usize = 72;

/// The footer of a run. Lengths include padding. The parts are contiguous, in this order from byte 0, and the footer's
/// single block follows them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Footer {
    /// Seeds the checksums of all other blocks, together with the nonce.
    pub(super) salt: u64,
    /// The combined checksum of the data blocks. Folding in the other blocks' checksums gives the file's root checksum.
    pub(super) data_root: u64,
    pub(super) items: u64,
    pub(super) tombstones: u64,
    pub(super) data_bytes: u64,
    pub(super) large_bytes: u64,
    pub(super) segments_bytes: u64,
    pub(super) filter_bytes: u64,
    pub(super) index_bytes: u64,
    pub(super) format: RunFormat,
    /// What `data_bytes` would be without compression.
    pub(super) plain_bytes: u64,
    /// A lower bound of the lengths of the values that are in the log. It is exact in a compressed run.
    pub(super) shortest_in_log: u64,
    /// The seed of the filter, if the run is a copy from another log. Otherwise that is the log's nonce.
    pub(super) filter_seed: Option<u64>,
}

impl Footer {
    fn fields(&self) -> [u64; FOOTER_BYTES / 8] {
        [
            self.salt,
            self.data_root,
            self.items,
            self.tombstones,
            self.data_bytes,
            self.large_bytes,
            self.segments_bytes,
            self.filter_bytes,
            self.index_bytes,
        ]
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let more = (self.format == RunFormat::Compressed).then_some([self.plain_bytes, self.shortest_in_log]);
        self.fields()
            .into_iter()
            .chain(more.into_iter().flatten())
            .chain(self.filter_seed)
            .flat_map(u64::to_le_bytes)
            .collect()
    }

    /// Decodes the footer of a file of `length` bytes. Returns `None` unless the lengths of the parts add up to the
    /// file's length.
    pub(super) fn decode(bytes: &[u8], length: u64) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        let mut footer = Self {
            salt: reader.u64()?,
            data_root: reader.u64()?,
            items: reader.u64()?,
            tombstones: reader.u64()?,
            data_bytes: reader.u64()?,
            large_bytes: reader.u64()?,
            segments_bytes: reader.u64()?,
            filter_bytes: reader.u64()?,
            index_bytes: reader.u64()?,
            ..Self::default()
        };
        (footer.format, footer.plain_bytes, footer.shortest_in_log) = match reader.is_empty() {
            true => (RunFormat::Plain, footer.data_bytes, 0),
            false => (RunFormat::Compressed, reader.counter()?, reader.u64()?),
        };
        footer.filter_seed = if reader.is_empty() { None } else { Some(reader.u64()?) };
        let parts = [
            footer.data_bytes,
            footer.large_bytes,
            footer.segments_bytes,
            footer.filter_bytes,
            footer.index_bytes,
            BLOCK_SIZE as u64,
        ];
        let sum = parts.into_iter().try_fold(0, u64::checked_add)?;
        let is_aligned = parts.into_iter().all(|part| part.is_multiple_of(footer.format.unit_bytes()));
        (reader.is_empty() && is_aligned && sum == length && footer.tombstones <= footer.items)
            .then_some(footer)
    }

    /// Whether the run is a copy from another log.
    pub(super) fn is_copy(&self) -> bool {
        self.filter_seed.is_some()
    }

    /// What a stored item means in this log. A copy's pointers into the other log count as tombstones: a newer run has
    /// those of the values that were live.
    #[inline]
    pub(super) fn resolve(&self, entry: Entry) -> Entry {
        match self.resolve_ref(entry.borrowed()) {
            EntryRef::Put(_) => entry,
            EntryRef::Tombstone(version) => Entry::Tombstone(version),
        }
    }

    /// Like [`Self::resolve`].
    #[inline]
    pub(super) fn resolve_ref<'a>(&self, entry: EntryRef<'a>) -> EntryRef<'a> {
        match entry {
            EntryRef::Put(slot) if self.is_copy() && !slot.extents().is_empty() => {
                EntryRef::Tombstone(slot.version)
            }
            EntryRef::Put(_) | EntryRef::Tombstone(_) => entry,
        }
    }

    /// The offset at which the data blocks end and the items with several extents begin.
    pub(super) fn large_start(&self) -> u64 {
        self.data_bytes
    }

    /// Where the items with several extents end.
    pub(super) fn large_end(&self) -> u64 {
        self.data_bytes + self.large_bytes
    }

    /// Where the index, the last part before the footer, ends.
    pub(super) fn index_end(&self) -> u64 {
        self.filter_end() + self.index_bytes
    }

    pub(super) fn filter_start(&self) -> u64 {
        self.large_end() + self.segments_bytes
    }

    fn filter_end(&self) -> u64 {
        self.filter_start() + self.filter_bytes
    }

    /// The kind of block that belongs at this position.
    pub(super) fn kind_at(&self, position: u64) -> BlockKind {
        let ends = [
            (self.data_bytes, BlockKind::Data),
            (self.large_end(), BlockKind::Large),
            (self.filter_start(), BlockKind::Segments),
            (self.filter_end(), BlockKind::Filter),
            (self.index_end(), BlockKind::Index),
        ];
        ends.into_iter().find(|(end, _)| position < *end).map_or(BlockKind::Footer, |(_, kind)| kind)
    }
}
