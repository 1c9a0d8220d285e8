//! The manifest of a backup in progress. It is held in memory and written periodically. A resumed backup ignores parts
//! that the written manifest does not list, and copies their keys again.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::manifest::{Manifest, PART, ShardCopy};
use super::metadata::Metadata;
use super::{private_folder, unwritable};
use crate::failure::Failure;

/// The minimum interval between periodic writes. With many slices, writing after each slice would be the bottleneck.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Draft {
    pub(super) folder: PathBuf,
    manifest: Mutex<Manifest>,
    /// When the manifest was last written. A thread holds this lock while it writes. If the lock is held, `update`
    /// skips its write instead of waiting.
    written_at: Mutex<Instant>,
}

impl Draft {
    /// Writes the initial manifest, so that the next command can resume this backup.
    pub(super) fn begin(folder: PathBuf, manifest: Manifest, now: Instant) -> Result<Self, Failure> {
        private_folder(&folder).map_err(|error| unwritable(&folder, &error))?;
        let draft = Self { folder, manifest: Mutex::new(manifest), written_at: Mutex::new(now) };
        draft.write(now)?;
        Ok(draft)
    }

    pub(super) fn manifest(&self) -> MutexGuard<'_, Manifest> {
        self.manifest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the progress of a slice, and writes the manifest if that is due. `index` is the slice number minus 1.
    pub(super) fn update(&self, index: usize, copy: &ShardCopy, now: Instant) -> Result<(), Failure> {
        self.manifest().shards[index] = copy.clone();
        match self.written_at.try_lock() {
            Ok(written_at) if now.saturating_duration_since(*written_at) >= WRITE_INTERVAL => {
                self.write_as(written_at, now)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Writes the manifest with all recorded progress.
    pub(super) fn write(&self, now: Instant) -> Result<(), Failure> {
        self.write_as(self.written_at.lock().unwrap_or_else(PoisonError::into_inner), now)
    }

    fn write_as(&self, mut written_at: MutexGuard<'_, Instant>, now: Instant) -> Result<(), Failure> {
        let manifest = self.manifest().clone();
        manifest.save(&self.folder).map_err(|error| unwritable(&self.folder, &error))?;
        *written_at = now;
        Ok(())
    }

    /// Completes the backup in its folder.
    pub(super) fn complete(
        self,
        taken_at: String,
        metadata: Option<Metadata>,
    ) -> Result<(Manifest, PathBuf), Failure> {
        let manifest = self.manifest.into_inner().unwrap_or_else(PoisonError::into_inner);
        let manifest = Manifest { taken_at, metadata, ..manifest };
        let completed =
            remove_unlisted_parts(&self.folder, &manifest).and_then(|()| manifest.complete(&self.folder));
        completed.map_err(|error| unwritable(&self.folder, &error))?;
        Ok((manifest, self.folder))
    }
}

/// Removes the parts that the manifest does not list. Interrupted attempts leave them behind.
fn remove_unlisted_parts(folder: &Path, manifest: &Manifest) -> io::Result<()> {
    let named: BTreeSet<&str> = manifest.own_parts().map(|part| part.file.as_str()).collect();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(PART) && !named.contains(&*name) {
            fs::remove_file(folder.join(&*name))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::manifest::Span;
    use super::*;

    const SHARDS: usize = 1_000;

    #[test]
    fn manifest_writes_are_rate_limited() {
        let folder = std::env::temp_dir().join(format!("krita-backup-draft-{}.part", std::process::id()));
        let began = Instant::now();
        let manifest = Manifest::new("c".to_owned(), "1".to_owned(), SHARDS);
        let draft = Draft::begin(folder.clone(), manifest.clone(), began).unwrap();
        let copy = ShardCopy {
            spans: vec![Span { end: None, applied_index: 7, applied_index_min: None, is_fresh: false }],
            parts: Vec::new(),
        };
        let copied = || {
            let written = Manifest::read(&folder).unwrap();
            written.shards.iter().filter(|shard| **shard == copy).count()
        };
        for index in 0..SHARDS - 2 {
            draft.update(index, &copy, began + WRITE_INTERVAL / 2).unwrap();
        }
        assert_eq!(copied(), 0, "the next write is not due yet");
        draft.update(SHARDS - 2, &copy, began + WRITE_INTERVAL).unwrap();
        assert_eq!(copied(), SHARDS - 1, "a write includes the progress of all slices");
        draft.update(SHARDS - 1, &copy, began + WRITE_INTERVAL).unwrap();
        assert_eq!(copied(), SHARDS - 1);
        draft.write(began + WRITE_INTERVAL).unwrap();
        assert_eq!(copied(), SHARDS);

        let left = folder.join(format!("{PART}0001-0001"));
        fs::write(&left, "interrupted").unwrap();
        let (manifest, _) = draft.complete("then".to_owned(), None).unwrap();
        assert!(manifest.taken_at == "then" && !left.exists(), "the unlisted part is removed");
        fs::remove_dir_all(folder).unwrap();
    }
}
