//! The header at the front of every block of a run, and how blocks are checked.
//!
//! ```text
//!   0 checksum   8 magic   12 version   14 log   16 shard   20 kind   22 codec   24 number   32 position
//!   40 length   44 count   48 payload, then zeros to the next multiple of 4096 in the file
//! ```
//!
//! The data blocks of a compressed run have no padding.
//!
//! The checksum covers everything after it, including the padding. Its seed is unique to the file, derived from the
//! log's nonce and a random *salt*. So a stale block from an earlier attempt to write the same file fails the check.
//! The footer, which holds the salt, uses only the log's nonce as its seed.

use krita_runtime::{BLOCK_SIZE, ByteReader};

use super::RunIdentity;
use crate::format::{COMPRESSED_VERSION, FORMAT_VERSION, checksum, is_readable, length_u32, padded};
use crate::types::{LogId, ShardId};

/// Length of a block's header.
pub(crate) const RUN_HEADER_BYTES: usize = 48;
/// The magic number of a run block: "KRUN".
pub(crate) const RUN_MAGIC: u32 = u32::from_le_bytes(*b"KRUN");
/// The longest payload of a metadata block. The metadata parts of a run, which follow the data blocks and are always
/// read in full, are split into chunks of this length.
pub(super) const PART_BYTES: usize = (64 << 10) - RUN_HEADER_BYTES;

/// The kinds of blocks, in the order in which they appear in a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum BlockKind {
    /// Items.
    Data,
    /// A second copy of the items with large values.
    Large,
    /// The log bytes that the run's slots point to, per segment.
    Segments,
    /// The filter's bits.
    Filter,
    /// Where the data blocks start, by key.
    Index,
    /// The last block, which describes the parts of the file.
    Footer,
}

impl BlockKind {
    pub(crate) const ALL: [Self; 6] =
        [Self::Data, Self::Large, Self::Segments, Self::Filter, Self::Index, Self::Footer];

    pub(crate) const fn code(self) -> u16 {
        match self {
            Self::Data => 1,
            Self::Large => 2,
            Self::Segments => 3,
            Self::Filter => 4,
            Self::Index => 5,
            Self::Footer => 6,
        }
    }

    fn from_code(code: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }
}

/// How a block's payload is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Codec {
    None = 0,
    Zstd = 1,
}

/// The length in the file of a block that starts at `position`.
fn stored_bytes(position: u64, version: u16, kind: BlockKind, payload_bytes: usize) -> usize {
    let (length, offset) = (RUN_HEADER_BYTES + payload_bytes, (position % BLOCK_SIZE as u64) as usize);
    if version >= COMPRESSED_VERSION && kind == BlockKind::Data {
        length
    } else {
        padded(offset + length) - offset
    }
}

/// The checksum seed of all blocks except the footer.
pub(super) fn content_seed(nonce: u64, salt: u64) -> u64 {
    checksum(nonce, &salt.to_le_bytes())
}

/// Folds a block's checksum into the file's root checksum.
pub(super) fn fold(root: u64, sum: u64) -> u64 {
    checksum(root, &sum.to_le_bytes())
}

/// Appends a block to `out`, which starts at `base` in the file. Returns its checksum.
pub(super) fn seal(
    out: &mut Vec<u8>,
    base: u64,
    identity: &RunIdentity,
    seed: u64,
    content: &Envelope<'_>,
) -> u64 {
    let start = out.len();
    let position = base + start as u64;
    let end = start + stored_bytes(position, content.version, content.kind, content.payload.len());
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(&RUN_MAGIC.to_le_bytes());
    out.extend_from_slice(&content.version.to_le_bytes());
    out.extend_from_slice(&identity.log.0.to_le_bytes());
    out.extend_from_slice(&identity.shard.0.to_le_bytes());
    out.extend_from_slice(&content.kind.code().to_le_bytes());
    out.extend_from_slice(&(content.codec as u16).to_le_bytes());
    out.extend_from_slice(&identity.number.to_le_bytes());
    out.extend_from_slice(&position.to_le_bytes());
    out.extend_from_slice(&length_u32(content.payload.len()).to_le_bytes());
    out.extend_from_slice(&content.count.to_le_bytes());
    debug_assert_eq!(out.len() - start, RUN_HEADER_BYTES);
    out.extend_from_slice(content.payload);
    out.resize(end, 0);
    let sum = checksum(seed, &out[start + 8..end]);
    out[start..start + 8].copy_from_slice(&sum.to_le_bytes());
    sum
}

/// The header's fields and the payload of a block.
pub(super) struct Envelope<'a> {
    pub(super) kind: BlockKind,
    pub(super) codec: Codec,
    /// The number of items in a block of items. Otherwise 0, or [`super::file_filter::HAS_PREFIXES`].
    pub(super) count: u32,
    /// The oldest format version that can express all its items.
    pub(super) version: u16,
    pub(super) payload: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// A block without items.
    pub(super) fn part(kind: BlockKind, payload: &'a [u8]) -> Self {
        Self { kind, codec: Codec::None, count: 0, version: FORMAT_VERSION, payload }
    }
}

/// A block that passed [`check`].
pub(super) struct Checked<'a> {
    pub(super) content: Envelope<'a>,
    pub(super) sum: u64,
    /// The entire block: header, payload and padding.
    pub(super) bytes: &'a [u8],
}

/// The length of the block at `position` in the file, as its header gives it. Reads only the header.
pub(super) fn claimed_bytes(bytes: &[u8], position: u64) -> Option<usize> {
    let field = |offset: usize| bytes.get(offset..).map(ByteReader::new);
    let (version, kind) = (field(12)?.u16()?, BlockKind::from_code(field(20)?.u16()?)?);
    Some(stored_bytes(position, version, kind, usize::try_from(field(40)?.u32()?).ok()?))
}

/// Replaces the payload's length in a header.
pub(super) fn set_length(header: &mut [u8], length: usize) {
    header[40..44].copy_from_slice(&length_u32(length).to_le_bytes());
}

/// Verifies the block at the front of `bytes`: it is complete and intact, and belongs at `position` in this run.
pub(super) fn check<'a>(
    bytes: &'a [u8],
    position: u64,
    identity: &RunIdentity,
    seed: u64,
) -> Option<Checked<'a>> {
    let length = claimed_bytes(bytes, position)?;
    let bytes = bytes.get(..length)?;
    let mut reader = ByteReader::new(bytes);
    let sum = reader.u64()?;
    let magic = reader.u32()?;
    let (version, log) = (reader.u16()?, LogId(reader.u16()?));
    let shard = ShardId(reader.u32()?);
    let (kind, codec) = (reader.u16()?, reader.u16()?);
    let codec = [Codec::None, Codec::Zstd].into_iter().find(|known| *known as u16 == codec)?;
    let (number, stored_position) = (reader.u64()?, reader.u64()?);
    let (payload, count) = (reader.u32()?, reader.u32()?);
    let payload = reader.take(usize::try_from(payload).ok()?)?;
    let is_valid = magic == RUN_MAGIC
        && is_readable(version)
        && (log, shard, number) == (identity.log, identity.shard, identity.number)
        && stored_position == position
        && checksum(seed, &bytes[8..]) == sum;
    let kind = BlockKind::from_code(kind).filter(|_| is_valid)?;
    Some(Checked { content: Envelope { kind, codec, count, version, payload }, sum, bytes })
}

/// The number of items and the payload of a block that was checked when it was read.
pub(super) fn reopen(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let mut reader = ByteReader::new(bytes.get(40..)?);
    let (length, count) = (reader.u32()?, reader.u32()?);
    Some((count, reader.take(usize::try_from(length).ok()?)?))
}

const _: () = assert!((PART_BYTES + RUN_HEADER_BYTES).is_multiple_of(BLOCK_SIZE));
