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
//!
//! A part may have a *catalog*: a second file that starts with "krita-c1" and has the same records with empty values.
//! The next backup reads that instead of the part, so it downloads no values and needs no key that decrypts them.

use std::io::{self, Read};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kritaclient::value_checksum;
use serde::{Deserialize, Serialize};

use crate::storage::{Audience, Error, Folder, Reader, StoredFile, Writer, unique_id};

/// The prefixes of the file names of parts and of their catalogs.
pub(super) const PART: &str = "shard-";
pub(super) const CATALOG: &str = "catalog-";

const MARK: &[u8; 8] = b"krita-b3";
const CATALOG_MARK: &[u8; 8] = b"krita-c1";
const REMOVED: u32 = u32::MAX;

/// A node's limits on the size of keys and values. A greater length in a part means corruption.
const KEY_BYTES_MAX: u32 = 4 * 1024;
const VALUE_BYTES_MAX: u32 = 16 * 1024 * 1024;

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

    /// The length of the key and the value.
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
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
    /// The part's catalog, which is in the same directory as the part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) catalog: Option<StoredFile>,
}

impl Part {
    /// The earlier backup whose directory has the part; `None` if it is in this backup's own directory.
    pub(super) fn owner(&self) -> Option<&str> {
        self.file.split_once('/').map(|(name, _)| name)
    }

    /// The directory that has this part of `backup`.
    pub(super) fn folder(&self, backup: &Folder) -> Folder {
        self.owner().map_or_else(|| backup.clone(), |name| backup.parent().child(name))
    }

    /// The file with the values, named within [`Part::folder`].
    pub(super) fn data(&self) -> StoredFile {
        let file = self.file.split_once('/').map_or(&*self.file, |(_, file)| file).to_owned();
        StoredFile { file, bytes: self.bytes, sha256: self.sha256.clone() }
    }

    /// The file with the values, and the catalog.
    pub(super) fn files(&self) -> impl Iterator<Item = StoredFile> + use<> {
        std::iter::once(self.data()).chain(self.catalog.clone())
    }

    /// The smallest file that has what a reader wants.
    pub(super) fn file_for(&self, wants_values: bool) -> StoredFile {
        self.catalog.clone().filter(|_| !wants_values).unwrap_or_else(|| self.data())
    }
}

/// Writes a part, and its catalog if the next backup will need one.
pub(super) struct PartWriter {
    data: Writer,
    catalog: Option<Writer>,
    first_key: String,
}

impl PartWriter {
    /// `label` distinguishes the part from the other listed parts of the backup.
    pub(super) fn create(folder: &Folder, label: &str, first_key: &[u8]) -> Result<Self, Error> {
        let (is_remote, keys, label) =
            (folder.local_path().is_none(), folder.keys(), unique_label(folder, label));
        let part = Self::open(folder, &label, first_key)?;
        let has_catalog = if keys.encrypts() { keys.has_catalog_key() } else { is_remote };
        let catalog =
            has_catalog.then(|| folder.buffered_writer(&format!("{CATALOG}{label}"), Audience::Catalog));
        let mut catalog = catalog.transpose()?;
        catalog.iter_mut().try_for_each(|catalog| catalog.write(CATALOG_MARK))?;
        Ok(Self { catalog, ..part })
    }

    /// Like [`Self::create`], for a part on which no later backup builds.
    pub(super) fn without_catalog(folder: &Folder, label: &str, first_key: &[u8]) -> Result<Self, Error> {
        Self::open(folder, &unique_label(folder, label), first_key)
    }

    fn open(folder: &Folder, label: &str, first_key: &[u8]) -> Result<Self, Error> {
        let mut data = folder.writer(&format!("{PART}{label}"), Audience::Data)?;
        data.write(MARK)?;
        Ok(Self { data, catalog: None, first_key: BASE64_STANDARD.encode(first_key) })
    }

    pub(super) fn write(&mut self, record: &Record) -> Result<(), Error> {
        let value = record.value.as_deref();
        write_record(&mut self.data, record, value)?;
        self.catalog.iter_mut().try_for_each(|catalog| write_record(catalog, record, value.map(|_| &[][..])))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.data.bytes()
    }

    /// The memory that the part holds until it is finished.
    pub(super) fn buffered_bytes(&self) -> u64 {
        self.data.buffered_bytes() + self.catalog.as_ref().map_or(0, Writer::buffered_bytes)
    }

    /// Makes the part durable, and returns its entry for the manifest.
    pub(super) fn finish(self) -> Result<Part, Error> {
        let StoredFile { file, bytes, sha256 } = self.data.finish()?;
        let catalog = self.catalog.map(Writer::finish).transpose()?;
        Ok(Part { file, first_key: self.first_key, bytes, sha256, catalog })
    }
}

/// In a bucket, a command that has lost its lock may still be writing. It must not hit its successor's parts.
fn unique_label(folder: &Folder, label: &str) -> String {
    if folder.local_path().is_none() { format!("{label}-{}", unique_id()) } else { label.to_owned() }
}

/// Encodes records like a part, in the given order.
pub(super) fn encode_part<'r>(records: impl Iterator<Item = &'r Record>) -> Vec<u8> {
    let mut out = MARK.to_vec();
    for record in records {
        let value = record.value.as_deref();
        for bytes in [&header_of(record, value), &record.key[..], value.unwrap_or_default()] {
            out.extend_from_slice(bytes);
        }
    }
    out
}

fn write_record(out: &mut Writer, record: &Record, value: Option<&[u8]>) -> Result<(), Error> {
    let header = header_of(record, value);
    [&header, &record.key[..], value.unwrap_or_default()].into_iter().try_for_each(|bytes| out.write(bytes))
}

fn header_of(record: &Record, value: Option<&[u8]>) -> [u8; 28] {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("a response is smaller than 4 GiB");
    let mut header = [0; 28];
    header[..4].copy_from_slice(&length(&record.key).to_le_bytes());
    header[4..8].copy_from_slice(&value.map_or(REMOVED, length).to_le_bytes());
    header[8..16].copy_from_slice(&record.version.to_le_bytes());
    header[16..20].copy_from_slice(&record.checksum.to_le_bytes());
    header[20..].copy_from_slice(&record.deadline_ms.to_le_bytes());
    header
}

/// Reads a part or a catalog from its beginning.
pub(super) struct PartReader<F = Reader> {
    from: F,
    wants_values: bool,
    format: Format,
}

impl<F: Read> PartReader<F> {
    pub(super) fn of(mut from: F, wants_values: bool) -> io::Result<Self> {
        let mut mark = [0; 8];
        from.read_exact(&mut mark)?;
        let format = match &mark {
            b"krita-b1" => Format::Plain,
            b"krita-b2" => Format::Checksums,
            MARK => Format::Deadlines,
            CATALOG_MARK if !wants_values => Format::Deadlines,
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
            length => self.take(length).map(|_| Some(Bytes::new()))?,
        };
        Ok(Some(Record { key, version, checksum, deadline_ms: u64::from_le_bytes(deadline), value }))
    }

    fn take(&mut self, length: u32) -> io::Result<Bytes> {
        let mut bytes = vec![0; length as usize];
        self.from.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}
