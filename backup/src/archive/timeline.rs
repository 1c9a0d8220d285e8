//! A timeline's folder: its description, its head, its bases and its copies of the metadata.
//!
//! Every file states a fact that stays true, whichever process writes it and however late. Only the head and an
//! open doubt ever change, and an outdated one merely leaves fewer times that can be restored.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::chunk::{self, names_in};
use super::doubt::Doubt;
use super::point::{Point, VERSIONS_PER_MS, Window};
use crate::manifest::corrupt;
use crate::metadata::Metadata;
use crate::storage::{Entry, Error, ErrorKind, Folder, StoredFile, sha256_of, unique_id};

/// The subfolder of a location that has the timelines.
pub(crate) const FOLDER: &str = "continuous";

/// The format version that this release writes.
const FORMAT: u32 = 1;

pub(super) const DESCRIPTION: &str = "timeline.json";
const HEAD: &str = "head.json";
const BASE: &str = "base-";
const DOUBT: &str = "doubt-";
const METADATA: &str = "metadata-";
const MARK: &str = "mark-";

/// How far beyond its end a refresh looks for chunks. The head, which is rewritten more often, reveals later ones.
const LOOKAHEAD_VERSIONS: u64 = 15_000 * VERSIONS_PER_MS;

/// The contents of `timeline.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Description {
    krita_timeline: u32,
    pub(super) cluster_name: String,
    pub(super) cluster_id: String,
    /// The first chunk starts after this version.
    pub(super) start: Point,
    /// The fingerprints of the recipients; empty if the timeline is not encrypted.
    pub(super) recipients: BTreeSet<String>,
    /// Why the previous timeline could not be continued, if it lost changes. It names no key.
    pub(super) gap: Option<String>,
}

/// The contents of `head.json`: no key changed after version `after` until `end`. It stands for an empty chunk, so that
/// an idle cluster adds no files.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) after: u64,
    pub(super) end: Point,
    /// An index that shard 0 has applied. A cluster that is behind it has been rolled back.
    pub(super) metadata_index: u64,
    /// Whether a base has been recorded. It tells a lost base from one that is yet to be taken.
    #[serde(default)]
    pub(super) has_base: bool,
    /// The time of the last copy of the metadata, so that its loss shows; 0 if it is unknown.
    #[serde(default)]
    pub(super) metadata_ms: u64,
    /// When continuous backup was enabled for this timeline; 0 if it is unknown.
    #[serde(default)]
    pub(super) enabled_ms: u64,
}

/// A backup that contains every change up to version `after`, and none beyond `usable_from`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Base {
    /// The backup's name in the location.
    pub(super) backup: String,
    pub(super) after: u64,
    pub(super) usable_from: Point,
}

#[derive(Clone)]
pub(super) struct Timeline {
    pub(super) folder: Folder,
    pub(super) description: Description,
    /// The end of the timeline. `after` is the end of the last chunk.
    pub(super) head: Head,
    /// The bases whose backups exist, oldest first.
    pub(super) bases: Vec<Base>,
    /// The copies of the metadata, oldest first, each with the time from which it applies.
    pub(super) metadata: Vec<(u64, StoredFile)>,
    /// The times of the copies that have been written. Each has an empty file, so that the loss of a copy shows.
    pub(super) marks: Vec<u64>,
    /// The periods with unreliable times, oldest first.
    pub(super) doubts: Vec<Doubt>,
    /// The damage that only shortens the window.
    pub(super) problems: Vec<Error>,
    /// Whether the last of them is the head, without which the window may end too early.
    pub(super) is_head_corrupt: bool,
}

impl Description {
    pub(super) fn new(cluster_name: String, cluster_id: String, start: Point, gap: Option<String>) -> Self {
        Self { krita_timeline: FORMAT, cluster_name, cluster_id, start, recipients: BTreeSet::new(), gap }
    }
}

impl Base {
    pub(super) fn file(&self) -> String {
        format!("{BASE}{:016}-{}.json", self.usable_from.version, self.usable_from.time_ms)
    }
}

impl Timeline {
    /// Starts a timeline after all others of the location, encrypted to the location's recipients.
    pub(super) fn create(location: &Folder, description: Description) -> Result<Self, Error> {
        let number = names(location)?.last().map_or(1, |(number, _)| number.saturating_add(1));
        let folder = location.child(FOLDER).child(&format!("{number:06}-{}", unique_id()));
        let description = Description { recipients: location.keys().fingerprints(), ..description };
        folder.create()?;
        write_checked(&folder, DESCRIPTION, &description)?;
        Ok(Self::empty(folder, description))
    }

    /// Reads a timeline. `backups` are the names in the location. Returns `None` if the folder has nothing to restore
    /// from and no description, as after an interrupted creation or removal.
    pub(super) fn read(
        location: &Folder,
        name: &str,
        backups: &BTreeSet<String>,
    ) -> Result<Option<Self>, Error> {
        let folder = location.child(FOLDER).child(name);
        // The bases are listed before the end is read, so that every base is inside the window.
        let entries = Error::unless_missing(folder.list())?.unwrap_or_default();
        if !entries.iter().any(|entry| entry.name == DESCRIPTION || is_base(&entry.name)) {
            return Ok(None);
        }
        let description: Description = read_checked(&folder, DESCRIPTION)?;
        if description.krita_timeline > FORMAT {
            return Err(corrupt(&folder, "the timeline has a newer format; use a newer release"));
        }
        let mut timeline = Self::empty(folder, description);
        let has_base = entries.iter().any(|entry| is_base(&entry.name));
        for entry in entries {
            if is_base(&entry.name) {
                let base = timeline.read_optional::<Base>(&entry.name)?;
                timeline.bases.extend(base.filter(|base| backups.contains(&base.backup)));
            } else if let Some(time_ms) = Self::time_of_mark(&entry.name) {
                timeline.marks.push(time_ms);
            } else if let Some(from_ms) = Self::start_of_doubt(&entry.name) {
                let doubt = timeline.read_optional(&entry.name)?;
                timeline.doubts.push(doubt.unwrap_or(Doubt { from_ms, until_ms: None }));
            } else {
                timeline.metadata.extend(parse_metadata(entry));
            }
        }
        let problems_before = timeline.problems.len();
        timeline.head = timeline.read_optional(HEAD)?.unwrap_or(timeline.head);
        timeline.is_head_corrupt = timeline.problems.len() > problems_before;
        timeline.head.has_base |= has_base;
        if let Some(last) = chunk::last_before(&timeline.folder, u64::MAX)?
            && last.end.version > timeline.head.end.version
        {
            (timeline.head.after, timeline.head.end) = (last.end.version, last.end);
        }
        Ok(Some(timeline))
    }

    /// Reads the end and the metadata that were stored since. Changes nothing if it fails.
    pub(super) fn refresh(&mut self) -> Result<(), Error> {
        let mut head = self.head;
        let last = head.end.version.saturating_add(LOOKAHEAD_VERSIONS);
        let mut chunks = chunk::Chunks::between(&self.folder, head.end.version, last)?;
        while let Some(chunk) = chunks.next()? {
            head.after = chunk.end.version;
            head.end = chunk.end;
        }
        // The archiver stores the metadata, the head and then the chunk, so the reverse order misses no metadata.
        if let Some(stored) = Error::unless_missing(read_checked::<Head>(&self.folder, HEAD))? {
            if (stored.end.version, stored.end.time_ms) > (head.end.version, head.end.time_ms) {
                head.after = stored.after;
                head.end = stored.end;
            }
            head.metadata_ms = head.metadata_ms.max(stored.metadata_ms);
        }
        let known_ms = self.metadata.last().map_or(0, |(from_ms, _)| *from_ms);
        if head.metadata_ms > known_ms {
            let entries = self.folder.files_after(&format!("{METADATA}{:015}", known_ms + 1))?;
            self.metadata.extend(entries.into_iter().filter_map(parse_metadata));
        }
        self.head = head;
        Ok(())
    }

    /// `None` until the timeline has a base.
    pub(super) fn window(&self) -> Option<Window> {
        let (from, to) = (self.bases.first()?.usable_from, self.head.end);
        (from.version <= to.version).then(|| Window {
            timeline: self.folder.name(),
            cluster_name: self.description.cluster_name.clone(),
            from,
            to: Point { time_ms: to.time_ms.max(from.time_ms), ..to },
            is_encrypted: self.is_encrypted(),
        })
    }

    /// The error of a timeline that has had a window, but has none now.
    pub(super) fn loss(&self) -> Option<Error> {
        let lost = if self.bases.is_empty() { "its base backup is" } else { "its last changes are" };
        let message = format!("{}: {lost} missing", self.folder);
        (self.head.has_base && self.window().is_none()).then(|| Error::new(ErrorKind::NotFound, message))
    }

    /// Fails if the copy of the metadata that applies at a time is known to be lost.
    pub(super) fn check_metadata(&self, time_ms: u64) -> Result<(), Error> {
        let present = || self.metadata.iter().map(|(from_ms, _)| *from_ms);
        let written = || {
            present().chain(self.marks.iter().copied()).chain([self.head.metadata_ms]).filter(|it| *it > 0)
        };
        let needed = written().filter(|from_ms| *from_ms <= time_ms).max().or(written().min());
        let is_lost = needed.is_some_and(|needed| present().all(|from_ms| from_ms != needed));
        let message = format!("{}: a copy of the roles, tokens and settings is missing", self.folder);
        if is_lost { Err(Error::new(ErrorKind::NotFound, message)) } else { Ok(()) }
    }

    /// Writes the description and the last base's record again, in case they are damaged.
    pub(super) fn rewrite(&self) -> Result<(), Error> {
        write_checked(&self.folder, DESCRIPTION, &self.description)?;
        self.bases.last().map_or(Ok(()), |base| write_checked(&self.folder, &base.file(), base))
    }

    pub(super) fn is_encrypted(&self) -> bool {
        !self.description.recipients.is_empty()
    }

    /// The folder of a base's backup.
    pub(super) fn backup_of(&self, base: &Base) -> Folder {
        self.folder.parent().parent().child(&base.backup)
    }

    pub(super) fn write_head(&mut self, head: Head) -> Result<(), Error> {
        write_checked(&self.folder, HEAD, &head)?;
        self.head = head;
        Ok(())
    }

    /// Records a base. The timeline must have reached `base.usable_from`.
    pub(super) fn add_base(&mut self, base: Base) -> Result<(), Error> {
        write_checked(&self.folder, &base.file(), &base)?;
        self.write_head(Head { has_base: true, ..self.head })?;
        self.bases.push(base);
        Ok(())
    }

    /// Stores the metadata that applies from a time on.
    pub(super) fn add_metadata(&mut self, time_ms: u64, metadata: &Metadata) -> Result<(), Error> {
        let text = serde_json::to_vec(metadata).expect("its keys are text");
        chunk::write_named(&self.folder, &format!("{METADATA}{time_ms:015}"), &text)?;
        self.folder.replace(&format!("{MARK}{time_ms:015}"), Vec::new().into())?;
        self.write_head(Head { metadata_ms: time_ms, ..self.head })
    }

    /// Stores a doubt, in place of one with the same start.
    pub(super) fn put_doubt(&mut self, doubt: Doubt) -> Result<(), Error> {
        write_checked(&self.folder, &format!("{DOUBT}{:015}.json", doubt.from_ms), &doubt)?;
        self.doubts.retain(|other| other.from_ms != doubt.from_ms);
        self.doubts.push(doubt);
        Ok(())
    }

    pub(super) fn doubt_at(&self, time_ms: u64) -> Option<Doubt> {
        self.doubts.iter().copied().find(|doubt| doubt.covers(time_ms))
    }

    pub(super) fn time_of_mark(file: &str) -> Option<u64> {
        file.strip_prefix(MARK)?.parse().ok()
    }

    fn start_of_doubt(file: &str) -> Option<u64> {
        file.strip_prefix(DOUBT)?.strip_suffix(".json")?.parse().ok()
    }

    fn empty(folder: Folder, description: Description) -> Self {
        let head = Head { after: description.start.version, end: description.start, ..Head::default() };
        Self {
            folder,
            description,
            head,
            bases: Vec::new(),
            metadata: Vec::new(),
            marks: Vec::new(),
            doubts: Vec::new(),
            problems: Vec::new(),
            is_head_corrupt: false,
        }
    }

    /// Reads a file without which the rest of the timeline is still usable.
    fn read_optional<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, Error> {
        match Error::unless_missing(read_checked(&self.folder, name)) {
            Err(error) if error.is_about_file() => {
                self.problems.push(error);
                Ok(None)
            }
            read => read,
        }
    }
}

pub(super) fn is_base(file: &str) -> bool {
    file.starts_with(BASE) && file.ends_with(".json")
}

fn parse_metadata(entry: Entry) -> Option<(u64, StoredFile)> {
    let (label, stored) = chunk::parse_named(entry)?;
    Some((label.strip_prefix(METADATA)?.parse().ok()?, stored))
}

/// The numbers and names of a location's timelines, oldest first.
pub(super) fn names(location: &Folder) -> Result<Vec<(u32, String)>, Error> {
    let numbered = |name: String| Some((name.split_once('-')?.0.parse().ok()?, name));
    Ok(names_in(&location.child(FOLDER))?.into_iter().filter_map(numbered).collect())
}

/// Writes two lines of JSON: the value, and the SHA-256 of the first line without its line break.
pub(super) fn write_checked(folder: &Folder, name: &str, value: &impl Serialize) -> Result<(), Error> {
    folder.replace(name, with_checksum(&serde_json::to_vec(value).expect("its keys are text")).into())
}

pub(super) fn read_checked<T: DeserializeOwned>(folder: &Folder, name: &str) -> Result<T, Error> {
    let (text, file) = (folder.read(name)?, folder.child(name));
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if with_checksum(line) != text {
        return Err(corrupt(&file, "it is corrupt: it does not match its checksum"));
    }
    serde_json::from_slice(line).map_err(|error| corrupt(&file, &error.to_string()))
}

fn with_checksum(line: &[u8]) -> Vec<u8> {
    [line, format!("\n\"{}\"\n", sha256_of(line)).as_bytes()].concat()
}
