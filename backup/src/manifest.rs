//! The manifest, which lists the contents of a backup.
//!
//! A backup is a directory named after its time. It contains `manifest.json`, the parts, and `SHA256SUMS`, which is
//! written last and works with `sha256sum --check`.
//!
//! The stored manifest of an encrypted backup is *redacted*: it has only what listing and verifying need, and carries
//! the complete manifest as an encrypted field. Being one file, the two are always replaced together.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use krita_proto::ordering::CollectTree as _;
use serde::{Deserialize, Serialize};

use crate::metadata::Metadata;
use crate::part::Part;
use crate::storage::{Audience, Error, ErrorKind, Folder, Keys, StoredFile, sha256_of};

/// The format version that this release writes. Format 2 lacks deadlines and feeds. Format 1 also lacks metadata and
/// checksums.
const FORMAT: u32 = 3;

/// The format version of a redacted manifest, which an older release must not take for a complete one.
const REDACTED_FORMAT: u32 = 4;

pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const SUMS: &str = "SHA256SUMS";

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
    /// The [idempotency records](crate::idempotency). Each backup has its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) idempotency: Vec<Part>,
    /// The number of slices by which those records are anchored; `None` if an earlier release has left them out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) record_slices: Option<u32>,
    /// Present if and only if this manifest is redacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) encryption: Option<Encryption>,
}

/// What a redacted manifest has in place of keys and metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Encryption {
    /// The fingerprints of the recipients.
    recipients: BTreeSet<String>,
    has_metadata: bool,
    /// The complete manifest as an age file, in base64.
    manifest: String,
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
            idempotency: Vec::new(),
            record_slices: None,
            encryption: None,
        }
    }

    /// Reads a complete backup's manifest and verifies its checksum. The manifest is redacted if the backup is
    /// encrypted.
    ///
    /// # Errors
    /// The manifest is unreadable or corrupt, or has a newer format.
    pub(super) fn read(backup: &Folder) -> Result<Self, Error> {
        let (text, file) = (backup.read(MANIFEST)?, backup.child(MANIFEST));
        let sums = backup.read(SUMS)?;
        let line = sum_line(&sha256_of(&text), MANIFEST);
        if !String::from_utf8_lossy(&sums).lines().any(|found| found == line) {
            return Err(corrupt(&file, &format!("it is corrupt: its checksum does not match {SUMS}")));
        }
        let manifest = Self::parse(&text).map_err(|reason| corrupt(&file, &reason))?;
        // Earlier releases restored in spite of changes to the other lines, so that stays possible for their formats.
        if manifest.is_encrypted() && sums != manifest.sums(&text) {
            return Err(corrupt(
                &backup.child(SUMS),
                &format!("it is corrupt: it does not match {MANIFEST}"),
            ));
        }
        Ok(manifest)
    }

    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        let manifest: Self = serde_json::from_slice(text).map_err(|error| error.to_string())?;
        match manifest.krita_backup {
            1..=REDACTED_FORMAT => Ok(manifest),
            newer => Err(format!(
                "the backup has format {newer}, and this kritactl reads up to {REDACTED_FORMAT}; use a newer release"
            )),
        }
    }

    /// Returns the text to store, which is redacted if the keys have recipients.
    pub(super) fn encode(&self, keys: &Keys) -> Result<Bytes, Error> {
        let text_of =
            |manifest: &Self| serde_json::to_string_pretty(manifest).expect("its keys are text") + "\n";
        let complete = text_of(self);
        let Some(encrypted) = keys.encrypt(complete.as_bytes(), Audience::Catalog)? else {
            return Ok(complete.into());
        };
        let (recipients, manifest) = (keys.fingerprints(), BASE64_STANDARD.encode(encrypted));
        let encryption = Some(Encryption { recipients, has_metadata: self.metadata.is_some(), manifest });
        Ok(text_of(&Self { encryption, ..self.redacted() }).into())
    }

    /// Returns the complete manifest of `backup`, decrypting it if this one is redacted.
    pub(super) fn unredacted(mut self, backup: &Folder) -> Result<Self, Error> {
        let Some(encryption) = self.encryption.take() else { return Ok(self) };
        let wrong = |reason: &str| corrupt(&backup.child(MANIFEST), reason);
        let encrypted =
            BASE64_STANDARD.decode(encryption.manifest).map_err(|error| wrong(&error.to_string()))?;
        let complete =
            Self::parse(&backup.keys().decrypt(&encrypted, backup)?).map_err(|reason| wrong(&reason))?;
        match complete.redacted() == self {
            true => Ok(complete),
            false => Err(wrong("it is corrupt: it does not match its encrypted copy")),
        }
    }

    /// Returns what anyone may read of an encrypted backup. Every field is named, so that a new one needs a decision.
    fn redacted(&self) -> Self {
        let span = |span: &Span| Span {
            end: None,
            applied_index: span.applied_index,
            applied_index_min: span.applied_index_min,
            is_fresh: false,
        };
        let part = |part: &Part| Part {
            file: part.file.clone(),
            first_key: String::new(),
            bytes: part.bytes,
            sha256: part.sha256.clone(),
            catalog: part.catalog.clone(),
        };
        let copy = |copy: &ShardCopy| ShardCopy {
            spans: copy.spans.iter().map(span).collect(),
            parts: copy.parts.iter().map(part).collect(),
        };
        Self {
            krita_backup: REDACTED_FORMAT,
            cluster_name: self.cluster_name.clone(),
            cluster_id: self.cluster_id.clone(),
            taken_at: self.taken_at.clone(),
            keys: self.keys,
            metadata: None,
            shards: self.shards.iter().map(copy).collect(),
            idempotency: self.idempotency.iter().map(part).collect(),
            record_slices: self.record_slices,
            encryption: None,
        }
    }

    /// Whether this is the stored manifest of an encrypted backup.
    pub(super) fn is_encrypted(&self) -> bool {
        self.encryption.is_some()
    }

    /// Whether the backup of this stored manifest is encrypted to exactly the recipients of `keys`, if any.
    pub(super) fn has_recipients_of(&self, keys: &Keys) -> bool {
        self.encryption.as_ref().map(|it| it.recipients.clone()).unwrap_or_default() == keys.fingerprints()
    }

    pub(super) fn has_metadata(&self) -> bool {
        self.encryption.as_ref().map_or(self.metadata.is_some(), |encryption| encryption.has_metadata)
    }

    /// Returns the contents of `SHA256SUMS`, given the stored text of this manifest.
    pub(super) fn sums(&self, text: &[u8]) -> Bytes {
        let files = self.own_files().map(|file| sum_line(&file.sha256, &file.file) + "\n");
        std::iter::once(sum_line(&sha256_of(text), MANIFEST) + "\n").chain(files).collect::<String>().into()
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
        self.shards.iter().flat_map(|shard| &shard.parts).chain(&self.idempotency)
    }

    /// The parts in this backup's own directory.
    pub(super) fn own_parts(&self) -> impl Iterator<Item = &Part> {
        self.parts().filter(|part| part.owner().is_none())
    }

    /// The parts and catalogs in this backup's own directory.
    pub(super) fn own_files(&self) -> impl Iterator<Item = StoredFile> {
        self.own_parts().flat_map(Part::files)
    }

    /// The names of the earlier backups that this backup depends on.
    pub(super) fn builds_on(&self) -> BTreeSet<&str> {
        self.parts().filter_map(Part::owner).collect_tree()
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

/// Whether the files of these parts exist with the right lengths. Does not verify checksums.
pub(super) fn has_all<'p>(backup: &Folder, parts: impl Iterator<Item = &'p Part>) -> Result<bool, Error> {
    Ok(missing_files(backup, parts)?.is_empty())
}

/// The files of these parts that are missing, or have the wrong length.
pub(super) fn missing_files<'p>(
    backup: &Folder,
    parts: impl Iterator<Item = &'p Part>,
) -> Result<Vec<Folder>, Error> {
    let mut missing = Vec::new();
    let mut by_owner: BTreeMap<Option<&str>, Vec<&Part>> = BTreeMap::new();
    parts.for_each(|part| by_owner.entry(part.owner()).or_default().push(part));
    for parts in by_owner.into_values() {
        let folder = parts[0].folder(backup);
        let entries = Error::unless_unusable(folder.list())?.unwrap_or_default();
        let lengths: BTreeMap<String, _> =
            entries.into_iter().map(|entry| (entry.name, entry.bytes)).collect_tree();
        let files = parts.into_iter().flat_map(Part::files);
        missing.extend(
            files
                .filter(|it| lengths.get(&it.file) != Some(&Some(it.bytes)))
                .map(|it| folder.child(&it.file)),
        );
    }
    Ok(missing)
}

pub(super) fn corrupt(file: &Folder, reason: &str) -> Error {
    Error::new(ErrorKind::Corrupt, format!("{file}: {reason}"))
}

/// Formats a line in the format of `sha256sum`.
fn sum_line(digest: &str, file: &str) -> String {
    format!("{digest}  {file}")
}
