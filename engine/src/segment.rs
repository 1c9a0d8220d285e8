//! Segment files. A file is zero-filled once and then reused many times. Each use, or *generation*, has a new
//! `SegmentId`.
//!
//! ```text
//!   made ──▶ spare ──▶ in use ──▶ dead ──┐      a generation's number (SegmentId) is given when the file goes
//!              ▲       (SegmentId n)     │      into use, and is in its header block
//!              └─────────────────────────┘
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{ByteReader, File, OpenOptions, Runtime};

use crate::format::{BLOCK, DiskFields as _, FORMAT_VERSION, SEGMENT_PREFIX, checksum};
use crate::types::{LogId, SegmentId};

/// Length of the used part of a segment's first block.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 48;
/// The magic number of a segment header: "KRITASEG".
pub(crate) const SEGMENT_MAGIC: u64 = u64::from_le_bytes(*b"KRITASEG");
/// Where the first batch of a segment starts.
pub(crate) const SEGMENT_BODY: u32 = BLOCK;

/// The first block of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentHeader {
    pub(crate) log: LogId,
    /// The number in the file's name.
    pub(crate) file: u32,
    /// The segment's ID; 0 for a spare that was never used.
    pub(crate) segment: SegmentId,
    /// The first batch's sequence number, and the checksum of its predecessor in the previous segment.
    pub(crate) first_sequence: u64,
    pub(crate) previous: u64,
}

impl SegmentHeader {
    /// Writes the header block.
    pub(crate) fn encode(&self, block: &mut [u8], nonce: u64) {
        block.fill(0);
        block[8..16].copy_from_slice(&SEGMENT_MAGIC.to_le_bytes());
        block[16..18].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        block[18..20].copy_from_slice(&self.log.0.to_le_bytes());
        block[20..24].copy_from_slice(&self.file.to_le_bytes());
        block[24..32].copy_from_slice(&self.segment.0.to_le_bytes());
        block[32..40].copy_from_slice(&self.first_sequence.to_le_bytes());
        block[40..48].copy_from_slice(&self.previous.to_le_bytes());
        let sum = checksum(nonce, &block[8..SEGMENT_HEADER_BYTES]);
        block[..8].copy_from_slice(&sum.to_le_bytes());
    }

    /// Returns the format version of a header that is valid but has an unsupported version.
    pub(crate) fn other_version(block: &[u8], nonce: u64) -> Option<u16> {
        let mut reader = ByteReader::new(block);
        let (sum, magic, version) = (reader.u64()?, reader.u64()?, reader.u16()?);
        let is_intact = checksum(nonce, block.get(8..SEGMENT_HEADER_BYTES)?) == sum;
        (magic == SEGMENT_MAGIC && version != FORMAT_VERSION && is_intact).then_some(version)
    }

    /// Decodes a header block; `None` if it is torn, corrupt or not a header.
    pub(crate) fn decode(block: &[u8], nonce: u64) -> Option<Self> {
        let mut reader = ByteReader::new(block);
        let sum = reader.u64()?;
        let (magic, version) = (reader.u64()?, reader.u16()?);
        if magic != SEGMENT_MAGIC || checksum(nonce, block.get(8..SEGMENT_HEADER_BYTES)?) != sum {
            return None;
        }
        let header = Self {
            log: LogId(reader.u16()?),
            file: reader.u32()?,
            segment: SegmentId(reader.counter()?),
            first_sequence: reader.counter()?,
            previous: reader.u64()?,
        };
        (version == FORMAT_VERSION).then_some(header)
    }
}

/// A segment file that is open for reading and durable writing.
pub(crate) struct SegmentFile {
    pub(crate) number: u32,
    pub(crate) file: File,
}

impl Clone for SegmentFile {
    fn clone(&self) -> Self {
        Self { number: self.number, file: self.file.clone() }
    }
}

/// All segments of a log.
pub(crate) struct Segments {
    /// Segments that may still be needed, including the one being written.
    pub(crate) used: BTreeMap<SegmentId, SegmentFile>,
    /// Files ready to be used again.
    pub(crate) spare: VecDeque<SegmentFile>,
    /// The number for the next new file, above all existing ones.
    pub(crate) next_file: u32,
}

impl Segments {
    pub(crate) fn path(directory: &Path, number: u32) -> PathBuf {
        directory.join(format!("{SEGMENT_PREFIX}{number}"))
    }
}

/// How a segment file is opened for use.
pub(crate) const SEGMENT_OPEN: OpenOptions = OpenOptions { write: true, create: false, durable_writes: true };

/// Creates a segment file: all zeros, then the header of a spare. Durable on return, including its name. The header
/// is written last, so a file with a valid header is complete.
///
/// After each slice, it awaits `pause` with the bytes zeroed so far and the slice's duration. Slices are small, because
/// the log's writes queue behind them on the device.
pub(crate) async fn make(
    runtime: &Runtime,
    directory: &Path,
    length: u32,
    header: SegmentHeader,
    nonce: u64,
    pause: impl AsyncFn(u32, Duration),
) -> std::io::Result<SegmentFile> {
    const SLICE: u32 = 256 << 10;
    let path = Segments::path(directory, header.file);
    let file = runtime.open(&path, OpenOptions { write: true, create: true, durable_writes: false }).await?;
    let mut position = 0;
    while position < length {
        let slice = SLICE.min(length - position);
        let mut buffer = file.buffer(slice as usize);
        buffer.fill(0);
        let began = runtime.now();
        file.write_at(buffer, u64::from(position)).await?;
        position += slice;
        pause(position, runtime.now().since(began)).await;
    }
    file.sync_data().await?;
    let mut block = file.buffer(BLOCK as usize);
    header.encode(&mut block, nonce);
    file.write_at(block, 0).await?;
    file.sync_data().await?;
    runtime.sync_directory(directory).await?;
    let file = runtime.open(&path, SEGMENT_OPEN).await?;
    Ok(SegmentFile { number: header.file, file })
}

/// Reference counts that keep segments from being reused.
#[derive(Clone, Default)]
pub(crate) struct Pins {
    counts: Rc<RefCell<BTreeMap<SegmentId, u64>>>,
}

impl Pins {
    /// Keeps `segments` from being reused until the pin is dropped.
    pub(crate) fn pin(&self, segments: impl IntoIterator<Item = SegmentId>) -> Pin {
        let mut pin = Pin { pins: self.clone(), segments: BTreeSet::new() };
        for segment in segments {
            pin.add(segment);
        }
        pin
    }

    pub(crate) fn is_pinned(&self, segment: SegmentId) -> bool {
        self.counts.borrow().contains_key(&segment)
    }
}

/// Keeps segments from being reused.
pub(crate) struct Pin {
    pins: Pins,
    segments: BTreeSet<SegmentId>,
}

impl Pin {
    pub(crate) fn has(&self, segment: SegmentId) -> bool {
        self.segments.contains(&segment)
    }

    /// Adds a segment, unless the pin has it already.
    pub(crate) fn add(&mut self, segment: SegmentId) {
        if self.segments.insert(segment) {
            *self.pins.counts.borrow_mut().entry(segment).or_default() += 1;
        }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut counts = self.pins.counts.borrow_mut();
        for segment in &self.segments {
            let count = counts.get_mut(segment).expect("pinned segments are counted");
            *count -= 1;
            if *count == 0 {
                counts.remove(segment);
            }
        }
    }
}
