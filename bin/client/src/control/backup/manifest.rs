//! What a backup consists of.
//!
//! A backup is a folder, named by its moment, among others: `manifest.json`, parts, and `SHA256SUMS`, which
//! `sha256sum --check` understands and which is written last. While it is being made its name ends in `.part`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::metadata::Metadata;
use super::part::{Part, digest_of_text};
use crate::failure::Failure;

/// The format that is written. Format 2 has no deadlines and feeds; format 1 has no metadata or checksums either.
const FORMAT: u32 = 3;

pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const SUMS: &str = "SHA256SUMS";

/// How the names of parts begin.
pub(super) const PART: &str = "shard-";

/// What is behind the name of a backup that is being made.
pub(super) const UNFINISHED: &str = ".part";

/// Everything that is known of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) krita_backup: u32,
    pub(super) cluster_name: String,
    pub(super) cluster_id: String,
    /// The moment, in UTC; empty while it is being made.
    pub(super) taken_at: String,
    pub(super) keys: u64,
    /// Roles, tokens and settings; `None` if the backup has keys only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) metadata: Option<Metadata>,
    /// One for each slice, from slice 1.
    pub(super) shards: Vec<ShardCopy>,
}

/// What a backup has of one slice.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(super) struct ShardCopy {
    /// As of which version of the shard its keys are, from the first key on; keys behind the last span are missing.
    pub(super) spans: Vec<Span>,
    /// Each changes what the ones before it say.
    pub(super) parts: Vec<Part>,
}

/// A range of keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Span {
    /// Its end, exclusive, in base64; `None` = behind the last key.
    pub(super) end: Option<String>,
    /// The shard's version when the range was copied; the highest, if shards shared the slice.
    pub(super) applied_index: u64,
    /// The lowest of those versions, if they differed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) applied_index_min: Option<u64>,
    /// The running command has copied the range, so the cluster has not been rolled back since.
    #[serde(skip)]
    pub(super) is_fresh: bool,
}

impl Span {
    /// Every change after the copy has a higher version than this.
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

    /// Reads a backup's manifest; of a complete one also whether it is what was written.
    ///
    /// # Errors
    /// It is damaged, or of a newer version.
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

    /// Writes how far a backup is that is being made.
    pub(super) fn save(&self, folder: &Path) -> io::Result<()> {
        let text = serde_json::to_string_pretty(self).map_err(io::Error::other)? + "\n";
        write_whole(folder, MANIFEST, &text)
    }

    /// Writes the end of a backup that is complete.
    pub(super) fn complete(&self, folder: &Path) -> io::Result<()> {
        self.save(folder)?;
        let text = fs::read_to_string(folder.join(MANIFEST))?;
        let mut sums = sum_line(&digest_of_text(&text), MANIFEST) + "\n";
        for part in self.own_parts() {
            sums += &(sum_line(&part.sha256, &part.file) + "\n");
        }
        write_whole(folder, SUMS, &sums)
    }

    /// The start of a backup that continues from this one's parts, which `shards` names.
    pub(super) fn continued(self, shards: Vec<ShardCopy>) -> Self {
        Self { shards, ..Self::new(self.cluster_name, self.cluster_id, 0) }
    }

    /// No key of the cluster had a higher version when the backup was taken, not even a deleted key.
    pub(super) fn version_max(&self) -> u64 {
        self.shards.iter().flat_map(|shard| &shard.spans).map(|span| span.applied_index).max().unwrap_or(0)
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.shards.iter().flat_map(|shard| &shard.parts)
    }

    /// Those in this backup's own folder.
    pub(super) fn own_parts(&self) -> impl Iterator<Item = &Part> {
        self.parts().filter(|part| !part.file.contains('/'))
    }

    /// The backups that this one needs.
    pub(super) fn builds_on(&self) -> BTreeSet<&str> {
        self.parts().filter_map(|part| part.file.split_once('/')).map(|(name, _)| name).collect()
    }

    /// The same copy as another backup beside this one begins with it.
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

/// Where a part of the backup in `folder` lies.
pub(super) fn path_of(folder: &Path, part: &Part) -> PathBuf {
    match part.file.split_once('/') {
        None => folder.join(&part.file),
        Some((name, file)) => folder.with_file_name(name).join(file),
    }
}

/// Whether these parts of a backup are there, by their length.
pub(super) fn has_all<'p>(backup: &Path, mut parts: impl Iterator<Item = &'p Part>) -> bool {
    parts.all(|part| fs::metadata(path_of(backup, part)).is_ok_and(|found| found.len() == part.bytes))
}

/// Whether a backup is still being made, or was broken off.
pub(super) fn is_unfinished(folder: &Path) -> bool {
    folder.extension().is_some_and(|extension| extension == &UNFINISHED[1..])
}

/// A line as `sha256sum` writes it.
fn sum_line(digest: &str, file: &str) -> String {
    format!("{digest}  {file}")
}

/// Replaces a file by a whole one, whatever happens meanwhile.
fn write_whole(folder: &Path, name: &str, text: &str) -> io::Result<()> {
    let (path, new) = (folder.join(name), folder.join(format!("{name}.new")));
    let mut file = super::private_file(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(new, path)?;
    super::sync_folder(folder)
}
