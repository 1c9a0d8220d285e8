//! Parses a manifest file: finds its valid frames, and detects corruption that may hide others.

use std::io;
use std::path::Path;

use bytes::Bytes;
use krita_runtime::File;

use crate::error::{Corruption, OpenError};
use crate::format::{BLOCK, padded};
use crate::manifest::{
    FLAG_FULL_STATE, Frame, FrameHeader, LogIdentity, decode_frame, file_bytes, other_version,
};
use crate::manifest_record::Contents;

/// The result of parsing a file.
pub(crate) struct ParsedFile {
    pub(crate) identity: LogIdentity,
    pub(crate) version: u16,
    pub(crate) contents: Contents,
    /// Where the last frame starts.
    pub(crate) last: usize,
    /// The next frame's offset, sequence number and `previous` checksum.
    pub(crate) end: (usize, u64, u64),
    pub(crate) repair: Option<FrameRepair>,
    /// Whether every block could be read.
    pub(crate) is_readable: bool,
    /// The entire file, with zeros for unreadable blocks.
    pub(crate) image: Bytes,
}

/// The bytes that restore a corrupt frame from its copy, and where to write them.
pub(crate) struct FrameRepair {
    pub(crate) offset: usize,
    pub(crate) bytes: Vec<u8>,
}

/// The content of a file.
struct Image {
    bytes: Bytes,
    /// The first error, and the offsets of the unreadable blocks.
    unreadable: Option<(io::Error, Vec<usize>)>,
}

/// Reads a file. `None` if it has no valid frame.
pub(crate) async fn read(file: &File, path: &Path, number: u64) -> Result<Option<ParsedFile>, OpenError> {
    let image = image(file).await.map_err(|error| OpenError::io(path, error))?;
    let found = parse(&image.bytes, path, number);
    let Some((error, offsets)) = image.unreadable else { return found };
    match found {
        // Accept the file if at most one block after the last parsed frame is unreadable. A frame and its copy share no
        // block, so that block cannot hide a later frame. The checksum chain proves that no earlier frame is missing.
        Ok(Some(found)) if offsets.iter().filter(|place| **place >= found.end.0).count() <= 1 => {
            Ok(Some(ParsedFile { is_readable: offsets.is_empty(), ..found }))
        }
        // The unreadable blocks may hold frames, and the error may be transient.
        Ok(_) | Err(_) => Err(OpenError::io(path, error)),
    }
}

/// Reads all complete blocks of a file. If reading them all at once fails, reads them one by one.
async fn image(file: &File) -> io::Result<Image> {
    let length = usize::try_from(file.length().await?).unwrap_or(usize::MAX);
    let length = length - length % BLOCK as usize;
    let error = match file.read_at(0, length).await {
        Ok(bytes) => {
            let whole = bytes.len() - bytes.len() % BLOCK as usize;
            return Ok(Image { bytes: bytes.slice(..whole), unreadable: None });
        }
        Err(error) => error,
    };
    let (mut bytes, mut offsets) = (vec![0; length], Vec::new());
    for (place, block) in (0..).step_by(BLOCK as usize).zip(bytes.chunks_mut(BLOCK as usize)) {
        match file.read_at(place as u64, block.len()).await {
            Ok(read) => block[..read.len()].copy_from_slice(&read),
            Err(_) => offsets.push(place),
        }
    }
    Ok(Image { bytes: bytes.into(), unreadable: Some((error, offsets)) })
}

/// Recovers the frame at `offset` from the copy that follows it, if `follows` accepts the copy's header.
fn from_copy(
    bytes: &[u8],
    offset: usize,
    follows: impl Fn(&FrameHeader) -> bool,
) -> Option<(Frame, FrameRepair)> {
    (offset + BLOCK as usize..bytes.len()).step_by(BLOCK as usize).find_map(|place| {
        let frame = decode_frame(bytes.get(place..)?).filter(|frame| follows(&frame.header))?;
        let length = padded(frame.length);
        let copy = bytes.get(place..place + length).filter(|_| offset + length == place)?;
        Some((frame, FrameRepair { offset, bytes: copy.to_vec() }))
    })
}

pub(crate) fn lost(path: &Path, offset: usize, what: &str) -> OpenError {
    let (file, offset) = (path.to_owned(), offset as u64);
    OpenError::ManifestLost(Corruption {
        file,
        offset,
        what: what.to_owned(),
        sequences: None,
        unreadable_bytes: None,
    })
}

fn parse(image: &Bytes, path: &Path, number: u64) -> Result<Option<ParsedFile>, OpenError> {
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
        header.number == number && header.offset == 0 && header.flags & FLAG_FULL_STATE != 0
    };
    let mut repair = None;
    let mut use_copy = |(frame, found): (Frame, FrameRepair)| {
        repair = Some(found);
        frame
    };
    let first = decode_frame(bytes).filter(|frame| is_first(&frame.header));
    if let Some(version) = other_version(bytes) {
        let what = OpenError::other_version(version);
        return Err(OpenError::Mismatch { path: path.to_owned(), what });
    }
    let first = first.or_else(|| from_copy(bytes, 0, is_first).map(&mut use_copy));
    let Some(first) = first else {
        return match later_frame(0, 0) {
            Some(_) => Err(lost(path, 0, "the first frame is invalid, but later ones are valid")),
            None => Ok(None),
        };
    };
    // A file that is shorter than its full length was not completely created, so it is not valid.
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
        next = next.or_else(|| from_copy(bytes, offset, follows).map(&mut use_copy));
    }
    if let Some(later) = later_frame(offset, sequence) {
        let what = format!("an invalid frame, followed by a valid one at byte {later}");
        return Err(lost(path, offset, &what));
    }
    let (end, image) = ((offset, sequence, previous), image.clone());
    Ok(Some(ParsedFile { identity, version, contents, last, end, repair, is_readable: true, image }))
}
