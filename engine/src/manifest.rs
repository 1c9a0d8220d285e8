//! The manifest records which shards this log has, what each one's checkpoint consists of, and where its replay
//! starts.
//!
//! It is a file of block-aligned frames, chained like batches. The first frame holds the full state, and the others
//! hold changes. When a file is full, the current state is written to a new file, and the old one is deleted once that
//! is durable. Everything that a frame refers to is durable before the frame is written, so publishing takes one write.
//!
//! ```text
//!   | frame 1 | frame 2 | frame 3 | its copy |            frame 4 overwrites the copy, and adds its own
//! ```
//!
//! The last frame is stored twice, because no later frame proves that it was durable. With one copy, corruption of it
//! would look like a torn write, and its changes would be silently lost.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_runtime::{ByteReader, File, OpenOptions, Runtime};

use crate::error::{OpenError, lacks_descriptors};
use crate::format::{
    DiskFields as _, FORMAT_VERSION, MANIFEST_PREFIX, MANIFEST_SEED, SLICES_VERSION, VALUES_VERSION,
    checksum, is_readable, length_u32, number_after, padded,
};
use crate::gate::{Gate, GateGuard};
use crate::manifest_file::{self, FrameRepair, ParsedFile, lost};
use crate::manifest_record::Contents;
pub(crate) use crate::manifest_record::{
    ManifestChange, MetaFileRecord, MetaLocation, ReplayRecord, Settled, ShardRecord,
};
use crate::types::{LogId, SegmentId, ShardId};

/// Length of a frame's header.
pub(crate) const FRAME_HEADER_BYTES: usize = 64;
/// The magic number of a manifest frame: "KMAN".
pub(crate) const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"KMAN");
/// Marks the first frame of a file, which holds the full state.
pub(crate) const FLAG_FULL_STATE: u32 = 1;
/// The minimum length of a manifest file.
const FILE_BYTES_MIN: usize = 256 << 10;
/// A file of zeros that becomes the next manifest file, even if the disk is full by then.
pub const BALLAST: &str = "ballast";
/// A smaller disk reserve cannot spare that file, because merges need the space.
pub(crate) const BALLAST_RESERVE_BYTES_MIN: u64 = 4 * FILE_BYTES_MIN as u64;
/// How many times to retry an operation that lacks a file descriptor, and the delay between attempts.
const DESCRIPTOR_ATTEMPTS: u32 = 25;
const DESCRIPTOR_RETRY: Duration = Duration::from_millis(200);

/// The immutable properties of a log. Every frame repeats them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogIdentity {
    pub(crate) log: LogId,
    /// The seed of all checksums outside the manifest.
    pub(crate) nonce: u64,
    pub(crate) segment_bytes: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FrameHeader {
    /// The format version, which is the same in all frames of a file.
    pub(crate) version: u16,
    pub(crate) identity: LogIdentity,
    pub(crate) number: u64,
    pub(crate) sequence: u64,
    pub(crate) previous: u64,
    pub(crate) offset: u32,
    pub(crate) flags: u32,
}

fn encode_frame(header: &FrameHeader, changes: &[ManifestChange]) -> (Vec<u8>, u64) {
    let mut out = vec![0; FRAME_HEADER_BYTES];
    out.extend_from_slice(&length_u32(changes.len()).to_le_bytes());
    for change in changes {
        change.encode(&mut out);
    }
    let length = length_u32(out.len());
    out[8..12].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
    out[12..14].copy_from_slice(&header.version.to_le_bytes());
    out[14..16].copy_from_slice(&header.identity.log.0.to_le_bytes());
    out[16..24].copy_from_slice(&header.number.to_le_bytes());
    out[24..32].copy_from_slice(&header.sequence.to_le_bytes());
    out[32..40].copy_from_slice(&header.previous.to_le_bytes());
    out[40..48].copy_from_slice(&header.identity.nonce.to_le_bytes());
    out[48..52].copy_from_slice(&header.identity.segment_bytes.to_le_bytes());
    out[52..56].copy_from_slice(&length.to_le_bytes());
    out[56..60].copy_from_slice(&header.offset.to_le_bytes());
    out[60..64].copy_from_slice(&header.flags.to_le_bytes());
    let sum = checksum(MANIFEST_SEED, &out[8..]);
    out[..8].copy_from_slice(&sum.to_le_bytes());
    out.resize(padded(out.len()), 0);
    (out, sum)
}

/// A frame with a valid checksum.
pub(crate) struct Frame {
    pub(crate) header: FrameHeader,
    pub(crate) checksum: u64,
    /// The frame's length in bytes, without the padding.
    pub(crate) length: usize,
    pub(crate) changes: Vec<ManifestChange>,
}

/// Decodes the frame at the front of `bytes`; `None` if it is torn, corrupt or not a frame.
pub(crate) fn decode_frame(bytes: &[u8]) -> Option<Frame> {
    let mut reader = ByteReader::new(bytes);
    let sum = reader.u64()?;
    let (magic, version) = (reader.u32()?, reader.u16()?);
    if magic != FRAME_MAGIC || !is_readable(version) {
        return None;
    }
    let log = LogId(reader.u16()?);
    let (number, sequence, previous) = (reader.counter()?, reader.counter()?, reader.u64()?);
    let identity = LogIdentity { log, nonce: reader.u64()?, segment_bytes: reader.u32()? };
    let length = usize::try_from(reader.u32()?).ok()?;
    let (offset, flags) = (reader.u32()?, reader.u32()?);
    let header = FrameHeader { version, identity, number, sequence, previous, offset, flags };
    let covered = bytes.get(8..length)?;
    if length < FRAME_HEADER_BYTES || checksum(MANIFEST_SEED, covered) != sum {
        return None;
    }
    let mut body = ByteReader::new(bytes.get(FRAME_HEADER_BYTES..length)?);
    let count = body.u32()?;
    let changes = (0..count).map(|_| ManifestChange::decode(&mut body)).collect::<Option<Vec<_>>>()?;
    body.is_empty().then_some(Frame { header, checksum: sum, length, changes })
}

/// The version of a valid frame that this release cannot read.
pub(crate) fn other_version(bytes: &[u8]) -> Option<u16> {
    let mut reader = ByteReader::new(bytes);
    let (sum, magic, version) = (reader.u64()?, reader.u32()?, reader.u16()?);
    let length = usize::try_from(ByteReader::new(bytes.get(52..)?).u32()?).ok()?;
    let is_intact = checksum(MANIFEST_SEED, bytes.get(8..length)?) == sum;
    (magic == FRAME_MAGIC && !is_readable(version) && is_intact).then_some(version)
}

/// The open manifest of a log.
pub(crate) struct Manifest {
    directory: PathBuf,
    pub(crate) identity: LogIdentity,
    gate: Rc<Gate>,
    state: RefCell<State>,
    has_ballast: Cell<bool>,
}

struct State {
    version: u16,
    contents: Contents,
    file: File,
    number: u64,
    file_bytes: usize,
    offset: usize,
    sequence: u64,
    previous: u64,
    /// Set if the last frame was corrupt and had to be read from its copy. The original must be repaired before any
    /// other write.
    repair: Option<FrameRepair>,
    /// The file's contents as read at startup, and the offset of its last frame. Kept until [`Manifest::secure`]
    /// rewrites the file.
    image: Option<(Bytes, usize)>,
}

impl State {
    /// The header of the next frame.
    fn next(&self, identity: LogIdentity) -> FrameHeader {
        FrameHeader {
            version: self.version,
            identity,
            number: self.number,
            sequence: self.sequence,
            previous: self.previous,
            offset: length_u32(self.offset),
            flags: 0,
        }
    }
}

/// Exclusive access for appending a frame. While it is held, nothing else changes the manifest's state.
pub(crate) struct Appender<'a> {
    manifest: &'a Manifest,
    _pass: GateGuard,
}

impl Manifest {
    pub(crate) fn path(directory: &Path, number: u64) -> PathBuf {
        directory.join(format!("{MANIFEST_PREFIX}{number}"))
    }

    /// Creates the manifest of a new log. Durable on return.
    pub(crate) async fn create(
        runtime: &Runtime,
        directory: &Path,
        identity: LogIdentity,
    ) -> io::Result<Self> {
        let header = FrameHeader {
            version: FORMAT_VERSION,
            identity,
            number: 1,
            sequence: 1,
            previous: 0,
            offset: 0,
            flags: FLAG_FULL_STATE,
        };
        let state = write_new_file(runtime, directory, header, Contents::default()).await?;
        Ok(Self::with(directory, identity, state))
    }

    fn with(directory: &Path, identity: LogIdentity, state: State) -> Self {
        Self {
            directory: directory.to_owned(),
            identity,
            gate: Rc::new(Gate::default()),
            state: RefCell::new(state),
            has_ballast: Cell::new(false),
        }
    }

    /// Reads the manifest without changing any file. Returns `None` for a new log, which has no files or only an
    /// incomplete first manifest.
    pub(crate) async fn load(runtime: &Runtime, directory: &Path) -> Result<Option<Self>, OpenError> {
        let names = runtime.list_directory(directory).await.map_err(|e| OpenError::io(directory, e))?;
        let mut numbers: Vec<u64> =
            names.iter().filter_map(|name| number_after(name, MANIFEST_PREFIX)).collect();
        numbers.sort_unstable();
        // The first manifest is made durable before any other file is created, so any later file proves that the log is
        // not new.
        let has_later_files = numbers.last().is_some_and(|number| *number > 1)
            || names.iter().any(|name| {
                number_after(name, crate::format::SEGMENT_PREFIX).is_some()
                    || crate::checkpoint::parse_name(name).is_some()
                    || crate::run::parse_name(name).is_some()
            });
        while let Some(number) = numbers.pop() {
            let path = Self::path(directory, number);
            match load_file(runtime, &path, number).await? {
                Some((identity, state)) => return Ok(Some(Self::with(directory, identity, state))),
                // A crash interrupted the creation of this file, so the previous one is still valid.
                None if !numbers.is_empty() => {}
                None if has_later_files => {
                    return Err(lost(&path, 0, "the manifest's first frame is invalid"));
                }
                None => {}
            }
        }
        if has_later_files {
            Err(lost(directory, 0, "the directory has log files but no manifest"))
        } else {
            Ok(None)
        }
    }

    /// Removes manifest files other than the current one.
    pub(crate) async fn remove_others(&self, runtime: &Runtime) -> io::Result<()> {
        let current = self.state.borrow().number;
        for name in runtime.list_directory(&self.directory).await? {
            if number_after(&name, MANIFEST_PREFIX).is_some_and(|number| number != current) {
                let name = name.file_name().map(PathBuf::from).unwrap_or_default();
                runtime.remove_file(&self.directory.join(name)).await?;
            }
        }
        runtime.sync_directory(&self.directory).await
    }

    /// Ensures that the manifest that was just loaded is durable and intact.
    ///
    /// Its last frame may have been read from the copy, and after a kill, any part may be only in a cache. A flush is
    /// not enough: data that an earlier flush failed to write stays readable, but no later flush writes it. So this
    /// rewrites the file in place, and reads it back to detect a disk that loses writes. If the check fails, it
    /// switches to a new file.
    pub(crate) async fn secure(&self, runtime: &Runtime) -> io::Result<()> {
        let (file, image, repair, next) = {
            let mut state = self.state.borrow_mut();
            (state.file.clone(), state.image.take(), state.repair.take(), state.next(self.identity))
        };
        let is_new = image.is_none();
        if let Some((image, last)) = image {
            let mut buffer = file.buffer(image.len());
            buffer.copy_from_slice(&image);
            if let Some(FrameRepair { offset, bytes }) = repair {
                let log = self.identity.log;
                tracing::error!(%log, offset, "the manifest's last frame was corrupt; restoring it from its copy");
                buffer[offset..offset + bytes.len()].copy_from_slice(&bytes);
            }
            // Rewrite the last frame's copy too, because a crash may have torn the copy and left the original intact.
            let end = next.offset as usize;
            if 2 * end - last <= buffer.len() {
                buffer.copy_within(last..end, end);
            }
            file.write_at(buffer, 0).await?;
            file.sync_data().await?;
        }
        let path = Self::path(&self.directory, next.number);
        if can_append(&file, &path, &next).await {
            return Ok(());
        }
        if is_new {
            return Err(loses_writes());
        }
        tracing::error!(path = %path.display(), "a write to the manifest was lost; switching to a new manifest file");
        Ok(self.appender().await.roll(runtime, next, Vec::new()).await?)
    }

    /// The shards as of the last durable frame.
    pub(crate) fn shards(&self) -> BTreeMap<ShardId, ShardRecord> {
        self.state.borrow().contents.shards.clone()
    }

    /// One shard's replay record.
    pub(crate) fn tail(&self, shard: ShardId) -> Option<ReplayRecord> {
        self.state.borrow().contents.shards.get(&shard).map(|record| record.tail)
    }

    /// The oldest segment that any shard needs for replay.
    pub(crate) fn oldest_needed(&self) -> Option<SegmentId> {
        self.state.borrow().contents.shards.values().map(|record| record.tail.replay.segment).min()
    }

    /// The segments in use, as of the last durable frame; newer ones may be in use too.
    pub(crate) fn generations(&self) -> BTreeSet<SegmentId> {
        self.state.borrow().contents.generations.clone()
    }

    pub(crate) fn lists(&self, segment: SegmentId) -> bool {
        self.state.borrow().contents.generations.contains(&segment)
    }

    /// See [`Contents::is_gone`].
    pub(crate) fn is_gone(&self, segment: SegmentId) -> bool {
        self.state.borrow().contents.is_gone(segment)
    }

    /// Whether runs of this log may hold inline values. Releases without support for such runs refuse to open the log.
    pub(crate) fn allows_values(&self) -> bool {
        self.version() >= VALUES_VERSION
    }

    /// The log's format version.
    pub(crate) fn version(&self) -> u16 {
        self.state.borrow().version
    }

    /// Whether the file is from before encryption was turned on or its data key was rotated.
    pub(crate) fn lacks_current_key(&self) -> bool {
        self.state.borrow().file.lacks_current_key()
    }

    /// Sets space aside for the next file, if there still is any. Everything that frees space needs a frame, so a full
    /// manifest on a full disk would be a deadlock.
    pub(crate) async fn reserve_next_file(&self, runtime: &Runtime) {
        if !self.has_ballast.get() {
            let _pass = self.gate.enter().await;
            self.create_ballast(runtime).await;
        }
    }

    /// The caller must hold the gate, or this could overwrite a file that has become the manifest.
    async fn create_ballast(&self, runtime: &Runtime) {
        self.has_ballast
            .set(preallocate(runtime, &self.directory.join(BALLAST), FILE_BYTES_MIN).await.is_ok());
    }

    /// Locks the manifest for appending.
    pub(crate) async fn appender(&self) -> Appender<'_> {
        Appender { manifest: self, _pass: self.gate.enter().await }
    }
}

/// Why a frame was not appended.
#[derive(Debug)]
pub(crate) enum AppendError {
    /// The next file could not be created, for lack of space or file descriptors. Nothing was written, and the frame
    /// may be retried.
    NotWritten(io::Error),
    /// It is unknown until the next recovery whether the frame was written.
    Unknown(io::Error),
}

impl From<AppendError> for io::Error {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::NotWritten(error) | AppendError::Unknown(error) => error,
        }
    }
}

impl Appender<'_> {
    /// Appends one frame, atomically. Durable on return.
    pub(crate) async fn append(
        &self,
        runtime: &Runtime,
        changes: Vec<ManifestChange>,
    ) -> Result<(), AppendError> {
        let manifest = self.manifest;
        let (file, offset, header) = {
            let state = manifest.state.borrow();
            (state.file.clone(), state.offset, state.next(manifest.identity))
        };
        let is_plain = || changes.iter().all(|change| change.placed_files().is_none());
        assert!(
            header.version >= SLICES_VERSION || is_plain(),
            "older releases can read a log of their format"
        );
        let (frame, sum) = encode_frame(&header, &changes);
        if offset + 2 * frame.len() > manifest.state.borrow().file_bytes {
            return self.roll(runtime, header, changes).await;
        }
        let mut buffer = file.buffer(2 * frame.len());
        write_twice(&mut buffer, &frame);
        file.write_at(buffer, offset as u64).await.map_err(AppendError::Unknown)?;
        let mut state = manifest.state.borrow_mut();
        for change in changes {
            assert!(state.contents.apply(change), "a change must fit the manifest's state");
        }
        state.offset += frame.len();
        state.sequence += 1;
        state.previous = sum;
        Ok(())
    }

    /// Verifies the manifest file by reading it back. If it is corrupt, writes a new file from memory and returns
    /// false. The last frame's copy only needs to be readable, because the next frame overwrites it.
    pub(crate) async fn verify(&self, runtime: &Runtime) -> Result<bool, AppendError> {
        let manifest = self.manifest;
        let next = manifest.state.borrow().next(manifest.identity);
        let path = Manifest::path(&manifest.directory, next.number);
        // Later frames would not reach a copy that has replaced the file.
        let identity = manifest.state.borrow().file.identity().ok();
        // Any error leads to a rewrite, which is safe because memory has the full state.
        if let Ok(file) = runtime.open(&path, OPEN).await
            && file.identity().ok() == identity
            && can_append(&file, &path, &next).await
        {
            return Ok(true);
        }
        tracing::error!(path = %path.display(), "the manifest was corrupt; rewriting it from memory");
        self.roll(runtime, next, Vec::new()).await?;
        Ok(false)
    }

    /// Converts the log to a later format version. Durable on return.
    pub(crate) async fn upgrade(&self, runtime: &Runtime, version: u16) -> Result<(), AppendError> {
        let header = self.manifest.state.borrow().next(self.manifest.identity);
        // Recovery reads the version from the first frame, so an upgrade needs a new file.
        self.roll(runtime, FrameHeader { version, ..header }, Vec::new()).await
    }

    /// Creates the next manifest file, which holds the full state after `changes`.
    async fn roll(
        &self,
        runtime: &Runtime,
        header: FrameHeader,
        changes: Vec<ManifestChange>,
    ) -> Result<(), AppendError> {
        let manifest = self.manifest;
        let mut contents = manifest.state.borrow().contents.clone();
        for change in changes {
            assert!(contents.apply(change), "a change must fit the manifest's state");
        }
        let directory = &manifest.directory;
        let first = FrameHeader { number: header.number + 1, offset: 0, flags: FLAG_FULL_STATE, ..header };
        let (path, had_ballast) = (Manifest::path(directory, first.number), manifest.has_ballast.take());
        if had_ballast {
            // A crash here leaves a file without a valid frame, which recovery ignores. After an error, a new file may
            // still fit.
            let _ = runtime.rename(&directory.join(BALLAST), &path).await;
        }
        let state = write_new_file(runtime, directory, first, contents).await?;
        if !can_append(&state.file, &path, &state.next(manifest.identity)).await {
            // Fall back to the old file. If removing the new file fails, recovery chooses between the two.
            let _ = runtime.remove_file(&path).await;
            return Err(AppendError::Unknown(loses_writes()));
        }
        // Remove the old file before anything is appended to the new one: an outdated manifest must never be the only
        // valid one.
        match runtime.remove_file(&Manifest::path(directory, header.number)).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(AppendError::Unknown(error)),
            Ok(()) | Err(_) => {}
        }
        let synced = with_descriptor(runtime, async || runtime.sync_directory(directory).await).await;
        synced.map_err(AppendError::Unknown)?;
        *manifest.state.borrow_mut() = state;
        if had_ballast {
            manifest.create_ballast(runtime).await;
        }
        Ok(())
    }
}

/// Whether `next` can be appended to a file. All earlier frames must be intact without the last frame's copy, because
/// `next` overwrites that copy.
async fn can_append(file: &File, path: &Path, next: &FrameHeader) -> bool {
    let end = (next.offset as usize, next.sequence, next.previous);
    let found = manifest_file::read(file, path, next.number).await.ok().flatten();
    found.is_some_and(|found| found.end == end && found.repair.is_none() && found.is_readable)
}

fn loses_writes() -> io::Error {
    io::Error::other("the disk loses writes: the manifest differs from what was written")
}

/// The length of a manifest file whose first frame takes `first_frame` bytes, padding included.
pub(crate) fn file_bytes(first_frame: usize) -> usize {
    (first_frame * 4).next_power_of_two().max(FILE_BYTES_MIN)
}

/// Writes a new file with its first frame.
async fn write_new_file(
    runtime: &Runtime,
    directory: &Path,
    header: FrameHeader,
    contents: Contents,
) -> Result<State, AppendError> {
    let changes = contents.changes();
    let FrameHeader { version, number, sequence, .. } = header;
    let (frame, sum) = encode_frame(&header, &changes);
    let file_bytes = file_bytes(frame.len());
    let path = Manifest::path(directory, number);
    let file = preallocate(runtime, &path, file_bytes).await?;
    let written = async {
        let mut buffer = file.buffer(2 * frame.len());
        write_twice(&mut buffer, &frame);
        file.write_at(buffer, 0).await?;
        file.sync_data().await?;
        with_descriptor(runtime, async || runtime.sync_directory(directory).await).await?;
        with_descriptor(runtime, async || runtime.open(&path, OPEN).await).await
    };
    let file = written.await.map_err(AppendError::Unknown)?;
    let offset = frame.len();
    let sequence = sequence + 1;
    Ok(State {
        version,
        contents,
        file,
        number,
        file_bytes,
        offset,
        sequence,
        previous: sum,
        repair: None,
        image: None,
    })
}

/// Creates a zero-filled file, so that later writes need no more space. If it fails, no frame was written.
async fn preallocate(runtime: &Runtime, path: &Path, bytes: usize) -> Result<File, AppendError> {
    let options = OpenOptions { write: true, create: true, durable_writes: false };
    let made = async {
        let file = runtime.open(path, options).await?;
        let mut buffer = file.buffer(bytes);
        buffer.fill(0);
        file.write_at(buffer, 0).await?;
        Ok(file)
    };
    match made.await {
        Err(error) => {
            // A leftover file has no valid frame, and the next attempt replaces it.
            let _ = runtime.remove_file(path).await;
            Err(AppendError::NotWritten(error))
        }
        Ok(file) => Ok(file),
    }
}

/// Runs `work`, and retries it while it fails for lack of file descriptors. Returning that error would poison the log,
/// because a frame may already be durable.
async fn with_descriptor<T>(runtime: &Runtime, work: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..DESCRIPTOR_ATTEMPTS {
        match work().await {
            Err(error) if lacks_descriptors(&error) => {
                tracing::warn!(%error, "cannot create the next manifest file: too many open files; retrying");
                runtime.sleep(DESCRIPTOR_RETRY).await;
            }
            done => return done,
        }
    }
    work().await
}

/// Writes a frame and its copy.
fn write_twice(buffer: &mut [u8], frame: &[u8]) {
    buffer[..frame.len()].copy_from_slice(frame);
    buffer[frame.len()..2 * frame.len()].copy_from_slice(frame);
}

const OPEN: OpenOptions = OpenOptions { write: true, create: false, durable_writes: true };

/// Opens one manifest file and reads it. `None` if it has no valid frame.
async fn load_file(
    runtime: &Runtime,
    path: &Path,
    number: u64,
) -> Result<Option<(LogIdentity, State)>, OpenError> {
    let file = runtime.open(path, OPEN).await.map_err(|error| OpenError::io(path, error))?;
    let found = manifest_file::read(&file, path, number).await?;
    let state = |found: ParsedFile| {
        let ParsedFile { identity, version, contents, last, end, repair, image, is_readable: _ } = found;
        let (offset, sequence, previous) = end;
        let (file_bytes, image) = (image.len(), Some((image, last)));
        let state =
            State { version, contents, file, number, file_bytes, offset, sequence, previous, repair, image };
        (identity, state)
    };
    Ok(found.map(state))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::Bytes;
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;
    use crate::range::KeyRange;
    use crate::run::{PlacedFile, Placement, RunRecord};
    use crate::types::{HardState, Index, LogPosition, ReplicaId, Space, Term};

    #[test]
    fn operation_is_retried_if_it_runs_out_of_file_descriptors() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node1");
        let attempts = |error: i32, failures: u32| {
            simulation.block_on(host, async move |runtime| {
                let attempts = Cell::new(0);
                let work = async || {
                    attempts.set(attempts.get() + 1);
                    let fails = attempts.get() <= failures;
                    if fails { Err(io::Error::from_raw_os_error(error)) } else { Ok(()) }
                };
                let done = with_descriptor(&runtime, work).await;
                (done.is_ok(), attempts.get())
            })
        };
        assert_eq!(attempts(24, 3), (true, 4));
        assert_eq!(attempts(24, u32::MAX), (false, DESCRIPTOR_ATTEMPTS + 1), "retries are bounded");
        // A failed flush is not retried, because a later success would prove nothing.
        assert_eq!(attempts(5, 1), (false, 1));
    }

    #[test]
    fn every_manifest_change_round_trips_through_the_codec() {
        let tail = ReplayRecord {
            hard_state: HardState { term: Term(3), vote: Some(9), commit: Index(7) },
            hard_state_sequence: 12,
            replay: LogPosition { segment: SegmentId(4), sequence: 11 },
            settled: Settled { from: 3, to: 5, before: 9 },
        };
        let file = |space, number| RunRecord { space, number, length: 8192, root: 5, items: 6 };
        let run = |number| PlacedFile { file: file(Space::DATA, number), placement: Placement::default() };
        let with_space = vec![run(9), PlacedFile { file: file(Space(2), 10), ..run(10) }];
        let ranges = vec![
            KeyRange { start: "".into(), end: Some("b".into()) },
            KeyRange { start: "c".into(), end: None },
        ];
        let sliced = vec![
            run(9),
            PlacedFile {
                placement: Placement { continues_run: true, ranges, since: Some(Index(3)) },
                ..run(10)
            },
        ];
        let floors = BTreeMap::from([(Space(1), Bytes::from_static(b"floor"))]);
        let record = |meta| ShardRecord {
            shard: ShardId(5),
            replica: ReplicaId(6),
            generation: 2,
            applied: Index(7),
            term: Term(3),
            meta,
            runs: vec![run(8), run(7)],
            floors: BTreeMap::new(),
            tail,
            suspect: Some("why".to_owned()),
            damaged: true,
        };
        let inline = MetaLocation::Inline {
            configuration: Bytes::from_static(b"abc"),
            machine: Bytes::from_static(b""),
        };
        let file = MetaLocation::File(MetaFileRecord { number: 1, length: 8192, root: 77 }, Bytes::new());
        let changes = vec![
            ManifestChange::Put(Box::new(ShardRecord { floors, ..record(file.clone()) })),
            ManifestChange::Put(Box::new(ShardRecord { runs: with_space.clone(), ..record(file.clone()) })),
            ManifestChange::Runs(ShardId(5), with_space),
            ManifestChange::Put(Box::new(ShardRecord { runs: sliced.clone(), ..record(file.clone()) })),
            ManifestChange::Runs(ShardId(5), sliced),
            ManifestChange::Put(Box::new(record(inline))),
            ManifestChange::Put(Box::new(record(file))),
            ManifestChange::Advance(ShardId(5), tail),
            ManifestChange::Suspect(ShardId(5), None),
            ManifestChange::Runs(ShardId(5), vec![run(9)]),
            ManifestChange::Remove(ShardId(5)),
            ManifestChange::Generations { used: vec![SegmentId(7), SegmentId(9)], gone: vec![SegmentId(3)] },
        ];
        let identity = LogIdentity { log: LogId(1), nonce: 99, segment_bytes: 1 << 20 };
        let version = SLICES_VERSION;
        let (number, sequence, previous, offset) = (1, 8, 9, 4096);
        let header = FrameHeader { version, identity, number, sequence, previous, offset, flags: 0 };
        let (bytes, sum) = encode_frame(&header, &changes);
        let frame = decode_frame(&bytes).expect("a frame reads back");
        assert_eq!((frame.header, frame.checksum, frame.changes), (header, sum, changes));
        for position in 0..frame.length {
            let mut flipped = bytes.clone();
            flipped[position] ^= 4;
            assert!(decode_frame(&flipped).is_none(), "byte {position} is covered");
        }
    }
}
