//! The manifest of a backup that is being made. It is kept in memory and written now and then: whoever goes on with
//! what was broken off copies again what came after, for a part that the manifest does not name is none.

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

/// Shards of which there are many end faster one after the other than a disk takes manifests that name them all.
const WRITTEN_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Draft {
    pub(super) folder: PathBuf,
    manifest: Mutex<Manifest>,
    /// Since when the file says what it says. Whoever writes it holds this, and nobody waits for that.
    written_at: Mutex<Instant>,
}

impl Draft {
    /// Writes the beginning, so that the next backup can go on with this one.
    pub(super) fn begin(folder: PathBuf, manifest: Manifest, now: Instant) -> Result<Self, Failure> {
        private_folder(&folder).map_err(|error| unwritable(&folder, &error))?;
        let draft = Self { folder, manifest: Mutex::new(manifest), written_at: Mutex::new(now) };
        draft.write(now)?;
        Ok(draft)
    }

    pub(super) fn manifest(&self) -> MutexGuard<'_, Manifest> {
        self.manifest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes how far the copy of a slice is; `place` = its number - 1.
    pub(super) fn note(&self, place: usize, copy: &ShardCopy, now: Instant) -> Result<(), Failure> {
        self.manifest().shards[place] = copy.clone();
        match self.written_at.try_lock() {
            Ok(written_at) if now.saturating_duration_since(*written_at) >= WRITTEN_EVERY => {
                self.write_as(written_at, now)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Writes all that was noted.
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
            remove_unnamed(&self.folder, &manifest).and_then(|()| manifest.complete(&self.folder));
        completed.map_err(|error| unwritable(&self.folder, &error))?;
        Ok((manifest, self.folder))
    }
}

/// Removes parts that were broken off and not written again.
fn remove_unnamed(folder: &Path, manifest: &Manifest) -> io::Result<()> {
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
    fn a_thousand_shards_do_not_write_a_thousand_manifests() {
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
        for place in 0..SHARDS - 2 {
            draft.note(place, &copy, began + WRITTEN_EVERY / 2).unwrap();
        }
        assert_eq!(copied(), 0, "it was written a moment ago");
        draft.note(SHARDS - 2, &copy, began + WRITTEN_EVERY).unwrap();
        assert_eq!(copied(), SHARDS - 1, "whoever writes it writes what all have noted");
        draft.note(SHARDS - 1, &copy, began + WRITTEN_EVERY).unwrap();
        assert_eq!(copied(), SHARDS - 1);
        draft.write(began + WRITTEN_EVERY).unwrap();
        assert_eq!(copied(), SHARDS);

        let left = folder.join(format!("{PART}0001-0001"));
        fs::write(&left, "broken off").unwrap();
        let (manifest, _) = draft.complete("then".to_owned(), None).unwrap();
        assert!(manifest.taken_at == "then" && !left.exists(), "nobody needs it");
        fs::remove_dir_all(folder).unwrap();
    }
}
