//! The immutable files of a timeline: chunks of changes, and copies of the metadata.
//!
//! A file's name says what it covers, and ends with the SHA-256 of its stored bytes. One write thus both stores and
//! records it, it can be verified without a key, and two writers never choose one name for different contents.

use std::collections::VecDeque;

use bytes::Bytes;

use super::point::{Point, VERSIONS_PER_MS};
use crate::manifest::corrupt;
use crate::part::{PartReader, Record};
use crate::storage::{Audience, ENCRYPTED, Entry, Error, Folder, StoredFile, sha256_of};

const CHANGES: &str = "changes";

/// The chunks are grouped in folders of one hour of versions, so that no listing is large.
const VERSIONS_PER_FOLDER: u64 = 3_600_000 * VERSIONS_PER_MS;

/// All changes whose versions are greater than `after` and at most `end.version`, in version order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Chunk {
    pub(super) after: u64,
    pub(super) end: Point,
    pub(super) stored: StoredFile,
}

impl Chunk {
    /// Stores `records`, which are encoded like a part.
    pub(super) fn write(timeline: &Folder, after: u64, end: Point, records: &[u8]) -> Result<(), Error> {
        let folder = folder_of(timeline, end.version / VERSIONS_PER_FOLDER);
        folder.create()?;
        write_named(&folder, &format!("{:016}-{after:016}-{}", end.version, end.time_ms), records)
    }

    /// The folder that has this chunk.
    pub(super) fn folder(&self, timeline: &Folder) -> Folder {
        folder_of(timeline, self.end.version / VERSIONS_PER_FOLDER)
    }

    /// Reads the chunk, and checks it.
    pub(super) fn read(&self, timeline: &Folder) -> Result<Vec<Record>, Error> {
        let folder = self.folder(timeline);
        let (bytes, file) = (read_named(&folder, &self.stored)?, folder.child(&self.stored.file));
        let unreadable = |error| Error::of_reading(&file, error);
        let mut reader = PartReader::of(&bytes[..], true).map_err(unreadable)?;
        let (mut records, mut lowest) = (Vec::new(), self.after + 1);
        while let Some(record) = reader.next().map_err(unreadable)? {
            if !(lowest..=self.end.version).contains(&record.version) {
                return Err(corrupt(&file, "it is corrupt: its versions do not match its name"));
            }
            lowest = record.version;
            records.push(record);
        }
        Ok(records)
    }

    fn parse(entry: Entry) -> Option<Self> {
        let (label, stored) = parse_named(entry)?;
        let numbers: Vec<u64> = label.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let &[version, after, time_ms] = &numbers[..] else { return None };
        (after < version).then_some(Self { after, end: Point { version, time_ms }, stored })
    }
}

/// Lists the chunks of a timeline in the order of their ends, one folder at a time.
pub(super) struct Chunks {
    timeline: Folder,
    after: u64,
    folders: VecDeque<u64>,
    listed: std::vec::IntoIter<Chunk>,
}

impl Chunks {
    /// The chunks that end after a version.
    pub(super) fn after(timeline: &Folder, after: u64) -> Result<Self, Error> {
        let mut folders = folders_in(timeline)?;
        folders.retain(|number| *number >= after / VERSIONS_PER_FOLDER);
        Ok(Self::in_folders(timeline, after, folders.into()))
    }

    /// Like [`Self::after`], but may omit the chunks that end after `last`. For a short range, the cost does not depend
    /// on the age of the timeline.
    pub(super) fn between(timeline: &Folder, after: u64, last: u64) -> Result<Self, Error> {
        if last.saturating_sub(after) > VERSIONS_PER_FOLDER {
            return Self::after(timeline, after);
        }
        Ok(Self::in_folders(
            timeline,
            after,
            (after / VERSIONS_PER_FOLDER..=last / VERSIONS_PER_FOLDER).collect(),
        ))
    }

    fn in_folders(timeline: &Folder, after: u64, folders: VecDeque<u64>) -> Self {
        Self { timeline: timeline.clone(), after, folders, listed: Vec::new().into_iter() }
    }

    pub(super) fn next(&mut self) -> Result<Option<Chunk>, Error> {
        loop {
            if let Some(chunk) = self.listed.find(|chunk| chunk.end.version > self.after) {
                return Ok(Some(chunk));
            }
            let Some(number) = self.folders.pop_front() else { return Ok(None) };
            let first_end = format!("{:016}", self.after.saturating_add(1));
            let entries = folder_of(&self.timeline, number).files_after(&first_end)?;
            self.listed = Vec::from_iter(entries.into_iter().filter_map(Chunk::parse)).into_iter();
        }
    }
}

/// The last chunk that ends before a version.
pub(super) fn last_before(timeline: &Folder, version: u64) -> Result<Option<Chunk>, Error> {
    for number in folders_in(timeline)?.into_iter().rev().filter(|it| *it <= version / VERSIONS_PER_FOLDER) {
        let chunks = list(&folder_of(timeline, number))?;
        if let Some(chunk) = chunks.into_iter().rfind(|chunk| chunk.end.version < version) {
            return Ok(Some(chunk));
        }
    }
    Ok(None)
}

/// The folders that may have chunks, oldest first, and then their parent.
pub(super) fn folders(timeline: &Folder) -> Result<Vec<Folder>, Error> {
    let folders = folders_in(timeline)?.into_iter().map(|number| folder_of(timeline, number));
    Ok(folders.chain([timeline.child(CHANGES)]).collect())
}

/// The chunks in one folder, in the order of their ends.
pub(super) fn list(folder: &Folder) -> Result<Vec<Chunk>, Error> {
    let entries = Error::unless_missing(folder.list())?.unwrap_or_default();
    Ok(entries.into_iter().filter_map(Chunk::parse).collect())
}

/// Stores a file as `LABEL-SHA256`, encrypted to the folder's recipients.
pub(super) fn write_named(folder: &Folder, label: &str, plain: &[u8]) -> Result<(), Error> {
    let (bytes, suffix) = match folder.keys().encrypt(plain, Audience::Data)? {
        Some(encrypted) => (Bytes::from(encrypted), ENCRYPTED),
        None => (Bytes::copy_from_slice(plain), ""),
    };
    folder.replace(&format!("{label}-{}{suffix}", sha256_of(&bytes)), bytes)
}

/// Returns the label of a file that [`write_named`] has stored, and how to read the file.
pub(super) fn parse_named(Entry { name, bytes }: Entry) -> Option<(String, StoredFile)> {
    let (label, sha256) = name.strip_suffix(ENCRYPTED).unwrap_or(&name).rsplit_once('-')?;
    let is_digest = sha256.len() == 64 && sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
    let (label, sha256) = is_digest.then(|| (label.to_owned(), sha256.to_owned()))?;
    Some((label, StoredFile { file: name, bytes: bytes?, sha256 }))
}

/// Checks a file that [`write_named`] has stored, and returns it as it is stored.
pub(super) fn read_stored(folder: &Folder, stored: &StoredFile) -> Result<Bytes, Error> {
    let bytes = folder.read(&stored.file)?;
    match sha256_of(&bytes) == stored.sha256 {
        true => Ok(bytes),
        false => Err(corrupt(&folder.child(&stored.file), "it is corrupt: it does not match its checksum")),
    }
}

/// Checks and decrypts a file that [`write_named`] has stored.
pub(super) fn read_named(folder: &Folder, stored: &StoredFile) -> Result<Bytes, Error> {
    let bytes = read_stored(folder, stored)?;
    match stored.file.ends_with(ENCRYPTED) {
        true => folder.keys().decrypt(&bytes, folder.child(&stored.file)).map(Bytes::from),
        false => Ok(bytes),
    }
}

/// The names in a folder, which need not exist, in order.
pub(super) fn names_in(folder: &Folder) -> Result<Vec<String>, Error> {
    let entries = Error::unless_missing(folder.list())?.unwrap_or_default();
    Ok(entries.into_iter().map(|entry| entry.name).collect())
}

fn folders_in(timeline: &Folder) -> Result<Vec<u64>, Error> {
    Ok(names_in(&timeline.child(CHANGES))?.iter().filter_map(|name| name.parse().ok()).collect())
}

fn folder_of(timeline: &Folder, number: u64) -> Folder {
    timeline.child(CHANGES).child(&format!("{number:07}"))
}
