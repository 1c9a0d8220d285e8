//! Reads a file of the manifest: which of its frames count, and whether damage may hide others.

use std::io;
use std::path::Path;

use bytes::Bytes;
use krita_runtime::File;

use crate::error::{Corruption, OpenError};
use crate::format::{BLOCK, padded};
use crate::manifest::{FLAG_WHOLE, Frame, FrameHeader, LogIdentity, decode_frame, file_bytes, other_version};
use crate::manifest_record::Contents;

/// What a file says.
pub(crate) struct Found {
    pub(crate) identity: LogIdentity,
    pub(crate) version: u16,
    pub(crate) contents: Contents,
    /// Where the last frame starts.
    pub(crate) last: usize,
    /// Where the next frame goes, its number, and the checksum of the last one, which it names.
    pub(crate) end: (usize, u64, u64),
    pub(crate) mending: Option<Mending>,
    /// Whether every block could be read.
    pub(crate) is_readable: bool,
    /// The whole file, with zeros for blocks that cannot be read.
    pub(crate) image: Bytes,
}

/// How to repair a frame's own place.
pub(crate) struct Mending {
    pub(crate) offset: usize,
    pub(crate) bytes: Vec<u8>,
}

/// The content of a file.
struct Image {
    bytes: Bytes,
    /// The first error, and where the blocks are that cannot be read.
    unreadable: Option<(io::Error, Vec<usize>)>,
}

/// Reads a file. `None` if it has no valid frame.
pub(crate) async fn read<F: File>(file: &F, path: &Path, number: u64) -> Result<Option<Found>, OpenError> {
    let image = image(file).await.map_err(|error| OpenError::io(path, error))?;
    let found = judge(&image.bytes, path, number);
    let Some((error, places)) = image.unreadable else { return found };
    match found {
        // The last frame and its copy do not share a block, so one block cannot hide them. What comes before the last
        // frame is there, since each frame names the one before it.
        Ok(Some(found)) if places.iter().filter(|place| **place >= found.end.0).count() <= 1 => {
            Ok(Some(Found { is_readable: places.is_empty(), ..found }))
        }
        // What is missed may only be unreadable now.
        Ok(_) | Err(_) => Err(OpenError::io(path, error)),
    }
}

/// Reads all whole blocks; one by one if they cannot be read together.
async fn image<F: File>(file: &F) -> io::Result<Image> {
    let length = usize::try_from(file.length().await?).unwrap_or(usize::MAX);
    let length = length - length % BLOCK as usize;
    let error = match file.read_at(0, length).await {
        Ok(bytes) => {
            let whole = bytes.len() - bytes.len() % BLOCK as usize;
            return Ok(Image { bytes: bytes.slice(..whole), unreadable: None });
        }
        Err(error) => error,
    };
    let (mut bytes, mut places) = (vec![0; length], Vec::new());
    for (place, block) in (0..).step_by(BLOCK as usize).zip(bytes.chunks_mut(BLOCK as usize)) {
        match file.read_at(place as u64, block.len()).await {
            Ok(read) => block[..read.len()].copy_from_slice(&read),
            Err(_) => places.push(place),
        }
    }
    Ok(Image { bytes: bytes.into(), unreadable: Some((error, places)) })
}

/// The frame that belongs at `offset`, read from the copy after that place, if `follows` accepts the copy's header.
fn from_copy(
    bytes: &[u8],
    offset: usize,
    follows: impl Fn(&FrameHeader) -> bool,
) -> Option<(Frame, Mending)> {
    (offset + BLOCK as usize..bytes.len()).step_by(BLOCK as usize).find_map(|place| {
        let frame = decode_frame(bytes.get(place..)?).filter(|frame| follows(&frame.header))?;
        let length = padded(frame.length);
        let copy = bytes.get(place..place + length).filter(|_| offset + length == place)?;
        Some((frame, Mending { offset, bytes: copy.to_vec() }))
    })
}

pub(crate) fn lost(path: &Path, offset: usize, what: &str) -> OpenError {
    let (file, offset) = (path.to_owned(), offset as u64);
    OpenError::ManifestLost(Corruption { file, offset, what: what.to_owned(), sequences: None })
}

fn judge(image: &Bytes, path: &Path, number: u64) -> Result<Option<Found>, OpenError> {
    let bytes = &image[..];
    let later_frame = |from: usize, sequence: u64| {
        (from..bytes.len()).step_by(BLOCK as usize).find(|offset| {
            bytes.get(*offset..).and_then(decode_frame).is_some_and(|frame| {
                frame.header.number == number
                    && frame.header.offset as usize == *offset
                    && frame.header.sequence > sequence
            })
        })
    };
    let is_first = |header: &FrameHeader| {
        header.number == number && header.offset == 0 && header.flags & FLAG_WHOLE != 0
    };
    let mut mending = None;
    let mut mended = |(frame, found): (Frame, Mending)| {
        mending = Some(found);
        frame
    };
    let first = decode_frame(bytes).filter(|frame| is_first(&frame.header));
    if let Some(version) = other_version(bytes) {
        let what = OpenError::other_version(version);
        return Err(OpenError::Mismatch { path: path.to_owned(), what });
    }
    let first = first.or_else(|| from_copy(bytes, 0, is_first).map(&mut mended));
    let Some(first) = first else {
        return match later_frame(0, 0) {
            Some(_) => Err(lost(path, 0, "the first frame is invalid, but later ones are valid")),
            None => Ok(None),
        };
    };
    // A file is written in full before it counts.
    if bytes.len() < file_bytes(padded(first.length)) {
        return Ok(None);
    }
    let FrameHeader { version, identity, .. } = first.header;
    let mut contents = Contents::default();
    let (mut offset, mut sequence, mut previous) = (0, first.header.sequence, first.header.previous);
    let mut last = 0;
    let mut next = Some(first);
    while let Some(frame) = next.take() {
        for change in frame.changes {
            if !contents.apply(change) {
                return Err(lost(
                    path,
                    offset,
                    "a manifest frame refers to a shard or segment that does not exist",
                ));
            }
        }
        last = offset;
        offset += padded(frame.length);
        sequence += 1;
        previous = frame.checksum;
        let follows = |header: &FrameHeader| {
            (header.version, header.identity) == (version, identity)
                && header.number == number
                && header.offset as usize == offset
                && header.sequence == sequence
                && header.previous == previous
        };
        next = bytes.get(offset..).and_then(decode_frame).filter(|frame| follows(&frame.header));
        next = next.or_else(|| from_copy(bytes, offset, follows).map(&mut mended));
    }
    if let Some(later) = later_frame(offset, sequence) {
        let what = format!("an invalid frame, followed by a valid one at byte {later}");
        return Err(lost(path, offset, &what));
    }
    let (end, image) = ((offset, sequence, previous), image.clone());
    Ok(Some(Found { identity, version, contents, last, end, mending, is_readable: true, image }))
}
