//! What all file formats share: names, constants, checksums, and the encodings of counters and byte strings.
//! `docs/internals/disk_format.md` specifies the layouts, and a test compares it with the code.

use std::path::Path;

use krita_runtime::{BLOCK_SIZE, ByteReader};
use twox_hash::XxHash3_64;

/// The base format version. Every structure on disk has it, unless it needs one of the versions below.
pub(crate) const FORMAT_VERSION: u16 = 3;
/// The version of runs that hold values, and of the manifest of a log that may have such runs.
pub(crate) const VALUES_VERSION: u16 = 4;
/// The version of run blocks with deadlines, and of the manifest of a log that may have those or secondary key spaces.
pub(crate) const SPACES_VERSION: u16 = 5;
/// The version of compressed runs, and of the manifest of a log that may have them.
pub(crate) const COMPRESSED_VERSION: u16 = 6;
/// The version of the manifest of a log whose runs may consist of several files, or of parts of files.
pub(crate) const SLICES_VERSION: u16 = 7;
/// The version of the manifest of a log whose segments may hold copied entries.
pub(crate) const COPIES_VERSION: u16 = 8;

/// Whether a run or a manifest of this version can be read.
pub(crate) fn is_readable(version: u16) -> bool {
    (FORMAT_VERSION..=COPIES_VERSION).contains(&version)
}

/// The supported versions, for error messages.
pub(crate) fn what_is_read() -> String {
    format!("this version of Krita reads formats {FORMAT_VERSION} to {COPIES_VERSION}")
}

/// Alignment of everything that is written, in bytes.
pub(crate) const BLOCK: u32 = BLOCK_SIZE as u32;
const _: () = assert!(BLOCK_SIZE == 4096, "the disk format fixes the block size");

/// The seed of the manifest's checksums; every other file uses the nonce that the manifest holds.
pub(crate) const MANIFEST_SEED: u64 = 0x6b72_6974_616d_6631;

pub(crate) const SEGMENT_PREFIX: &str = "segment-";
pub(crate) const CHECKPOINT_PREFIX: &str = "checkpoint-";
pub(crate) const MANIFEST_PREFIX: &str = "manifest-";

/// The checksum of everything on disk except values: 64-bit xxh3. The seed is the log's random nonce, so that a client
/// cannot craft a value that looks like a batch.
pub(crate) fn checksum(seed: u64, bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(seed, bytes)
}

/// `length` rounded up to whole blocks.
pub(crate) const fn padded(length: usize) -> usize {
    length.next_multiple_of(BLOCK_SIZE)
}

/// The number in a name such as `segment-7`.
pub(crate) fn number_after(path: &Path, prefix: &str) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_prefix(prefix)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
}

/// Reads the fields that are specific to the disk formats.
pub(crate) trait DiskFields<'a> {
    /// Reads a counter, such as a segment ID or a sequence number. Rejects the upper half of the range as corrupt, so
    /// that incrementing the result cannot overflow.
    fn counter(&mut self) -> Option<u64>;

    /// Reads a byte string, preceded by its length (u32).
    fn string(&mut self) -> Option<&'a [u8]>;
}

impl<'a> DiskFields<'a> for ByteReader<'a> {
    fn counter(&mut self) -> Option<u64> {
        self.u64().filter(|number| *number < u64::MAX / 2)
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let length = self.u32()?;
        self.take(usize::try_from(length).ok()?)
    }
}

/// Appends a byte string, preceded by its length (u32).
pub(crate) fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&length_u32(bytes.len()).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Converts a length that the engine's limits keep below 4 GiB.
pub(crate) fn length_u32(length: usize) -> u32 {
    u32::try_from(length).expect("every length on disk is bounded far below 4 GiB")
}
