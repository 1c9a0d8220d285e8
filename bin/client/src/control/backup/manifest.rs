//! The manifest, which lists the contents of a backup.
//!
//! A backup is a directory named after its snapshot's time. It contains `manifest.json`, the parts, and `SHA256SUMS`,
//! which is written last and works with `sha256sum --check`. The name of an unfinished backup ends in `.part`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::metadata::Metadata;
use super::part::{Part, digest_of_text};
use crate::failure::Failure;

/// The format version that this release writes. Format 2 lacks deadlines and feeds. Format 1 also lacks metadata and
/// checksums.
const FORMAT: u32 = 3;

pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const SUMS: &str = "SHA256SUMS";

/// The prefix of the file names of parts.
pub(super) const PART: &str = "shard-";

/// The suffix of an unfinished backup's directory name.
pub(super) const UNFINISHED: &str = ".part";

/// The contents of `manifest.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) krita_backup: u32,
    pub(super) cluster_name: String,
    pub(super) cluster_id: String,
    /// The snapshot's time, in UTC; empty while the backup is unfinished.
    pub(super) taken_at: String,
    pub(super) keys: u64,
    /// Roles, tokens and settings; `None` if the backup has keys only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) metadata: Option<Metadata>,
    /// One copy per slice. Index 0 is slice 1.
    pub(super) shards: Vec<ShardCopy>,
}

/// The copy of one slice.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(super) struct ShardCopy {
    /// The shard version at which each key range was copied, in key order. Keys after the last span are not copied yet.
    pub(super) spans: Vec<Span>,
    /// The slice's parts, oldest first. A later part overrides the earlier ones.
    pub(super) parts: Vec<Part>,
}

/// A range of keys, and the shard version at which it was copied.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Span {
    /// The exclusive end, in base64; `None` if unbounded.
    pub(super) end: Option<String>,
    /// The shard's version when the range was copied. If several shards shared the slice, this is the highest version.
    pub(super) applied_index: u64,
    /// The lowest version of the shards that shared the slice, if their versions differed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) applied_index_min: Option<u64>,
    /// True if the running command copied the range. In that case, the cluster has not been rolled back since the copy.
    #[serde(skip)]
    pub(super) is_fresh: bool,
}

impl Span {
    /// Returns the lowest version at which the range was copied. Every change made after the copy has a higher version.
    pub(super) fn lowest(&self) -> u64 {
        self.applied_index_min.unwrap_or(self.applied_index)
    }
}

impl Manifest {
    pub(super) fn new(cluster_name: String, cluster_id: String, slice_count: usize) -> Self {
        Self {
            krita_backup: FORMAT,
            cluster_name,
            cluster_id,
            taken_at: String::new(),
            keys: 0,
            metadata: None,
            shards: vec![ShardCopy::default(); slice_count],
        }
    }

    /// Reads a backup's manifest. Verifies its checksum if the backup is complete.
    ///
    /// # Errors
    /// The manifest is unreadable or corrupt, or has a newer format.
    pub(super) fn read(folder: &Path) -> Result<Self, Failure> {
        let path = folder.join(MANIFEST);
        let wrong = |reason: String| Failure::Refused(format!("{}: {reason}", path.display()));
        let text = fs::read_to_string(&path).map_err(|error| wrong(error.to_string()))?;
        if !is_unfinished(folder) {
            let sums =
                fs::read_to_string(folder.join(SUMS)).map_err(|error| wrong(format!("{SUMS}: {error}")))?;
            if !sums.lines().any(|line| line == sum_line(&digest_of_text(&text), MANIFEST)) {
                return Err(wrong(format!("it is corrupt: its checksum does not match {SUMS}")));
            }
        }
        Self::parse(&text).map_err(wrong)
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let manifest: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        match manifest.krita_backup {
            1..=FORMAT => Ok(manifest),
            newer => Err(format!(
                "the backup has format {newer}, and this kritactl reads up to {FORMAT}; use a newer release"
            )),
        }
    }

    /// Writes `manifest.json` atomically.
    pub(super) fn save(&self, folder: &Path) -> io::Result<()> {
        let text = serde_json::to_string_pretty(self).map_err(io::Error::other)? + "\n";
        write_atomically(folder, MANIFEST, &text)
    }

    /// Writes the final manifest, then `SHA256SUMS`.
    pub(super) fn complete(&self, folder: &Path) -> io::Result<()> {
        self.save(folder)?;
        let text = fs::read_to_string(folder.join(MANIFEST))?;
        let mut sums = sum_line(&digest_of_text(&text), MANIFEST) + "\n";
        for part in self.own_parts() {
            sums += &(sum_line(&part.sha256, &part.file) + "\n");
        }
        write_atomically(folder, SUMS, &sums)
    }

    /// Returns the initial manifest of a new backup that builds on this backup's parts, as listed in `shards`.
    pub(super) fn continued(self, shards: Vec<ShardCopy>) -> Self {
        Self { shards, ..Self::new(self.cluster_name, self.cluster_id, 0) }
    }

    /// Returns an upper bound on the versions of all keys, including deleted ones, at the time of the backup.
    pub(super) fn version_max(&self) -> u64 {
        self.shards.iter().flat_map(|shard| &shard.spans).map(|span| span.applied_index).max().unwrap_or(0)
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.shards.iter().flat_map(|shard| &shard.parts)
    }

    /// The parts in this backup's own directory.
    pub(super) fn own_parts(&self) -> impl Iterator<Item = &Part> {
        self.parts().filter(|part| !part.file.contains('/'))
    }

    /// The names of the earlier backups that this backup depends on.
    pub(super) fn builds_on(&self) -> BTreeSet<&str> {
        self.parts().filter_map(|part| part.file.split_once('/')).map(|(name, _)| name).collect()
    }

    /// Returns this backup's slices as the base of an incremental backup in a sibling directory. The paths of the parts
    /// are adjusted for that backup.
    pub(super) fn as_base(&self, name: &str) -> Vec<ShardCopy> {
        let mut shards = self.shards.clone();
        for part in shards.iter_mut().flat_map(|shard| &mut shard.parts) {
            if !part.file.contains('/') {
                part.file = format!("{name}/{}", part.file);
            }
        }
        shards
    }
}

/// The path of a part of the backup in `folder`.
pub(super) fn path_of(folder: &Path, part: &Part) -> PathBuf {
    match part.file.split_once('/') {
        None => folder.join(&part.file),
        Some((name, file)) => folder.with_file_name(name).join(file),
    }
}

/// Whether these parts exist with the right lengths. Does not verify checksums.
pub(super) fn has_all<'p>(backup: &Path, mut parts: impl Iterator<Item = &'p Part>) -> bool {
    parts.all(|part| fs::metadata(path_of(backup, part)).is_ok_and(|found| found.len() == part.bytes))
}

/// Whether a backup is in progress or was interrupted.
pub(super) fn is_unfinished(folder: &Path) -> bool {
    folder.extension().is_some_and(|extension| extension == &UNFINISHED[1..])
}

/// Formats a line in the format of `sha256sum`.
fn sum_line(digest: &str, file: &str) -> String {
    format!("{digest}  {file}")
}

/// Replaces a file atomically and durably.
fn write_atomically(folder: &Path, name: &str, text: &str) -> io::Result<()> {
    let (path, new) = (folder.join(name), folder.join(format!("{name}.new")));
    let mut file = super::private_file(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(new, path)?;
    super::sync_folder(folder)
}
