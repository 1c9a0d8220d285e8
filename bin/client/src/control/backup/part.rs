//! A file of a backup: some keys of one slice, in order.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  "krita-b3"
//! then for each key:
//!      0     4  length of the key
//!      4     4  length of the value; ff ff ff ff = the key was removed, and there is none
//!      8     8  version
//!     16     4  checksum of key and value, as the cluster computes it; 0 for a removed key
//!     20     8  deadline in milliseconds since 1970; 0 = none
//!     28     -  key, then value
//! ```
//!
//! A part that starts with "krita-b2" has no deadlines. One with "krita-b1" has no checksums either; the reader
//! computes them from the values.
//!
//! The manifest records each part's length and SHA-256.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kritaclient::value_checksum;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

const MARK: &[u8; 8] = b"krita-b3";
const REMOVED: u32 = u32::MAX;

/// A node's limits on the size of keys and values. A greater length in a part means corruption.
const KEY_BYTES_MAX: u32 = 4 * 1024;
const VALUE_BYTES_MAX: u32 = 16 * 1024 * 1024;

pub(super) const BUFFER_BYTES: usize = 256 * 1024;

/// The format versions of a part. Each version adds one field to the records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Format {
    Plain,
    Checksums,
    Deadlines,
}

/// A key's state in a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Record {
    pub(super) key: Bytes,
    pub(super) version: u64,
    /// The checksum of the key and the value. It is available even if the reader skips the value.
    pub(super) checksum: u32,
    /// When the key expires, in milliseconds since 1970; 0 = never.
    pub(super) deadline_ms: u64,
    /// The value, or `None` if the key was removed.
    pub(super) value: Option<Bytes>,
}

impl Record {
    pub(super) fn new(key: Bytes, version: u64, value: Bytes) -> Self {
        Self { checksum: value_checksum(&key, &value), key, version, deadline_ms: 0, value: Some(value) }
    }

    /// A tombstone: the key no longer exists.
    pub(super) fn removed(key: Bytes, version: u64) -> Self {
        Self { key, version, checksum: 0, deadline_ms: 0, value: None }
    }
}

/// A part's entry in the manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Part {
    /// The part's path: `FILE` if it is in this backup's directory, or `NAME/FILE` if it is in the backup `NAME`.
    pub(super) file: String,
    /// Its first key, in base64.
    pub(super) first_key: String,
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

/// Writes a part.
pub(super) struct PartWriter {
    out: BufWriter<File>,
    digest: Context,
    file: String,
    first_key: String,
    pub(super) bytes: u64,
}

impl PartWriter {
    pub(super) fn create(folder: &Path, file: String, first_key: &[u8]) -> io::Result<Self> {
        let out = BufWriter::with_capacity(BUFFER_BYTES, super::private_file(&folder.join(&file))?);
        let first_key = BASE64_STANDARD.encode(first_key);
        let mut part = Self { out, digest: Context::new(&SHA256), file, first_key, bytes: 0 };
        part.put(MARK)?;
        Ok(part)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.bytes += bytes.len() as u64;
        self.out.write_all(bytes)
    }

    pub(super) fn write(&mut self, record: &Record) -> io::Result<()> {
        let length = |bytes: &Bytes| u32::try_from(bytes.len()).map_err(io::Error::other);
        let mut header = [0; 16];
        header[..4].copy_from_slice(&length(&record.key)?.to_le_bytes());
        header[4..8].copy_from_slice(&record.value.as_ref().map_or(Ok(REMOVED), length)?.to_le_bytes());
        header[8..].copy_from_slice(&record.version.to_le_bytes());
        self.put(&header)?;
        self.put(&record.checksum.to_le_bytes())?;
        self.put(&record.deadline_ms.to_le_bytes())?;
        self.put(&record.key)?;
        self.put(record.value.as_ref().map_or(&[], |value| &value[..]))
    }

    /// Makes the part durable, and returns its entry for the manifest.
    pub(super) fn finish(self) -> io::Result<Part> {
        let Self { out, digest, file, first_key, bytes } = self;
        out.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
        Ok(Part { file, first_key, bytes, sha256: hex::encode(digest.finish().as_ref()) })
    }
}

/// A file that is open only during each read. A chain of incremental backups can have more parts than the limit on open
/// files.
pub(super) struct ReopeningFile {
    path: PathBuf,
    at: u64,
}

impl Read for ReopeningFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.at))?;
        let read = file.read(buffer)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Seek for ReopeningFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let (from, distance) = match to {
            SeekFrom::Start(at) => (at, 0),
            SeekFrom::Current(distance) => (self.at, distance),
            SeekFrom::End(distance) => (fs::metadata(&self.path)?.len(), distance),
        };
        self.at = from.checked_add_signed(distance).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

/// Reads a part from its beginning.
pub(super) struct PartReader<F = ReopeningFile> {
    from: BufReader<F>,
    wants_values: bool,
    format: Format,
}

impl PartReader {
    pub(super) fn open(path: &Path, wants_values: bool, buffer_bytes: usize) -> io::Result<Self> {
        let file = ReopeningFile { path: path.to_owned(), at: 0 };
        Self::of(BufReader::with_capacity(buffer_bytes, file), wants_values)
    }
}

impl<F: Read + Seek> PartReader<F> {
    pub(super) fn of(mut from: BufReader<F>, wants_values: bool) -> io::Result<Self> {
        let mut mark = [0; 8];
        from.read_exact(&mut mark)?;
        let format = match &mark {
            b"krita-b1" => Format::Plain,
            b"krita-b2" => Format::Checksums,
            MARK => Format::Deadlines,
            _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not a backup file")),
        };
        Ok(Self { from, wants_values, format })
    }

    /// Returns the next record, or `None` at the end. If `wants_values` is false, the record's value may be empty.
    pub(super) fn next(&mut self) -> io::Result<Option<Record>> {
        let mut header = [0; 16];
        let read = self.from.read(&mut header)?;
        if read == 0 {
            return Ok(None);
        }
        self.from.read_exact(&mut header[read..])?;
        let number =
            |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        let (key_length, value_length) = (number(0), number(4));
        let version = u64::from(number(8)) | u64::from(number(12)) << 32;
        if key_length > KEY_BYTES_MAX || value_length > VALUE_BYTES_MAX && value_length != REMOVED {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it is corrupt"));
        }
        let (mut checksum, mut deadline) = ([0; 4], [0; 8]);
        if self.format >= Format::Checksums {
            self.from.read_exact(&mut checksum)?;
        }
        if self.format >= Format::Deadlines {
            self.from.read_exact(&mut deadline)?;
        }
        let (key, checksum) = (self.take(key_length)?, u32::from_le_bytes(checksum));
        let value = match value_length {
            REMOVED => None,
            length if self.format == Format::Plain => {
                return Ok(Some(Record::new(key, version, self.take(length)?)));
            }
            length if self.wants_values => Some(self.take(length)?),
            length => {
                self.from.seek_relative(i64::from(length))?;
                Some(Bytes::new())
            }
        };
        Ok(Some(Record { key, version, checksum, deadline_ms: u64::from_le_bytes(deadline), value }))
    }

    fn take(&mut self, length: u32) -> io::Result<Bytes> {
        let mut bytes = vec![0; length as usize];
        self.from.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}

/// A file's length and SHA-256. Calls `on_progress` with the size of each read.
pub(super) fn digest_of(path: &Path, mut on_progress: impl FnMut(u64)) -> io::Result<(u64, String)> {
    let mut file = File::open(path)?;
    let mut digest = Context::new(&SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut length = 0;
    loop {
        match file.read(&mut buffer) {
            Ok(0) => return Ok((length, hex::encode(digest.finish().as_ref()))),
            Ok(read) => {
                digest.update(&buffer[..read]);
                length += read as u64;
                on_progress(read as u64);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// The SHA-256 of `text`, in hexadecimal.
pub(super) fn digest_of_text(text: &str) -> String {
    hex::encode(ring::digest::digest(&SHA256, text.as_bytes()).as_ref())
}
