//! A backup in progress, and how it becomes complete. Its manifest, the *draft*, is held in memory and written
//! periodically. A resumed backup ignores parts that the written draft does not list, and copies their keys again.
//!
//! A local backup is written to `NAME.part`, with the draft as its manifest, and renamed once it is complete.
//!
//! A bucket has no rename, so a backup is written under its final name, with the draft next to it as `NAME.unfinished`.
//! A command may also lose its lock there while it is paused. It then cannot harm its successor:
//!
//! 1. Parts have unique names, so neither command overwrites those of the other.
//! 2. A conditional write of `manifest.json` *commits* the backup. Only one command can do that, and it never changes.
//! 3. Only then are the files removed that this manifest does not list, and `SHA256SUMS` makes the backup visible. Both
//!    follow from the manifest alone, so the next command can conclude a backup whose own command was killed.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use krita_proto::ordering::CollectTree as _;

use crate::listing::{MARKER, UNFINISHED, free_name};
use crate::manifest::{MANIFEST, Manifest, SUMS, ShardCopy, corrupt, has_all};
use crate::metadata::Metadata;
use crate::part::{CATALOG, PART};
use crate::storage::{Error, ErrorKind, Folder, Lock};

/// The minimum interval between periodic writes, which grows by as much again for every `PARTS_PER_INTERVAL` parts.
/// With many slices or parts, writing after each slice would be the bottleneck.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const PARTS_PER_INTERVAL: usize = 2_000;

pub(super) struct Draft<'l> {
    pub(super) folder: Folder,
    lock: &'l Lock,
    manifest: Mutex<Manifest>,
    /// When the next periodic write is due. A thread holds this mutex while it writes. If the mutex is held, `update`
    /// skips its write instead of waiting.
    due_at: Mutex<Instant>,
}

impl<'l> Draft<'l> {
    /// Writes the initial manifest, so that the next command can resume this backup. `lock` is that of the location.
    pub(super) fn begin(
        folder: Folder,
        manifest: Manifest,
        lock: &'l Lock,
        now: Instant,
    ) -> Result<Self, Error> {
        folder.create()?;
        let draft = Self { folder, lock, manifest: Mutex::new(manifest), due_at: Mutex::new(now) };
        draft.write(now)?;
        Ok(draft)
    }

    pub(super) fn manifest(&self) -> MutexGuard<'_, Manifest> {
        self.manifest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the progress of a slice, and writes the manifest if that is due. `index` is the slice number minus 1.
    pub(super) fn update(&self, index: usize, copy: &ShardCopy, now: Instant) -> Result<(), Error> {
        self.manifest().shards[index] = copy.clone();
        match self.due_at.try_lock() {
            Ok(due_at) if now >= *due_at => self.write_as(due_at, now),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Writes the manifest with all recorded progress.
    pub(super) fn write(&self, now: Instant) -> Result<(), Error> {
        self.write_as(self.due_at.lock().unwrap_or_else(PoisonError::into_inner), now)
    }

    fn write_as(&self, mut due_at: MutexGuard<'_, Instant>, now: Instant) -> Result<(), Error> {
        self.lock.check()?;
        let manifest = self.manifest().clone();
        write(&self.folder, &manifest)?;
        *due_at = now + WRITE_INTERVAL * (1 + manifest.parts().count() / PARTS_PER_INTERVAL) as u32;
        Ok(())
    }

    /// Completes the backup, whose snapshot was taken at `time`. Returns its manifest and its final directory.
    pub(super) fn complete(
        self,
        time: SystemTime,
        metadata: Option<Metadata>,
    ) -> Result<(Manifest, Folder), Error> {
        let (folder, manifest) =
            (self.folder, self.manifest.into_inner().unwrap_or_else(PoisonError::into_inner));
        let taken_at = humantime::format_rfc3339_seconds(time).to_string();
        let manifest = Manifest { taken_at, metadata, ..manifest };
        let text = manifest.encode(folder.keys())?;
        if is_renamed(&folder) {
            remove_unlisted_files(&folder, &manifest)?;
            folder.replace(MANIFEST, text.clone())?;
            folder.replace(SUMS, manifest.sums(&text))?;
            return Ok((manifest, folder.rename(&free_name(&folder.parent(), time, &[""])?)?));
        }
        self.lock.confirm()?;
        if !folder.create_new(MANIFEST, text.clone())? {
            let message =
                format!("cannot complete {folder}: another process has committed it; run the command again");
            return Err(Error::new(ErrorKind::Locked, message));
        }
        conclude(&folder, &manifest, &text, self.lock)?;
        Ok((manifest, folder))
    }
}

/// Chooses the directory of a backup that starts at `time`.
pub(super) fn new_folder(location: &Folder, time: SystemTime) -> Result<Folder, Error> {
    Ok(location.child(&match location.local_path() {
        Some(_) => free_name(location, time, &[UNFINISHED])? + UNFINISHED,
        None => free_name(location, time, &["", MARKER])?,
    }))
}

/// Whether the backup is unfinished, and is to be completed by a rename.
pub(super) fn is_renamed(backup: &Folder) -> bool {
    backup.name().ends_with(UNFINISHED)
}

/// Whether an interrupted backup can be completed where it is. That can fail only for a copy from another location.
pub(super) fn can_complete(backup: &Folder) -> Result<bool, Error> {
    Ok(if is_renamed(backup) { backup.local_path().is_some() } else { !backup.has(MANIFEST)? })
}

/// The folder and the name of a backup's draft.
fn draft_file(backup: &Folder) -> (Folder, String) {
    match is_renamed(backup) {
        true => (backup.clone(), MANIFEST.to_owned()),
        false => (backup.parent(), backup.name() + MARKER),
    }
}

/// Reads the stored draft of an unfinished backup.
pub(super) fn read(backup: &Folder) -> Result<Manifest, Error> {
    let (folder, name) = draft_file(backup);
    Manifest::parse(&folder.read(&name)?).map_err(|reason| corrupt(&folder.child(&name), &reason))
}

fn write(backup: &Folder, manifest: &Manifest) -> Result<(), Error> {
    let (folder, name) = draft_file(backup);
    folder.replace(&name, manifest.encode(backup.keys())?)
}

/// Completes an unfinished backup if its command was killed after the commit. Returns whether it is complete now.
pub(super) fn conclude_if_committed(backup: &Folder, lock: &Lock) -> Result<bool, Error> {
    if is_renamed(backup) {
        return Ok(false);
    }
    let Some(text) = Error::unless_missing(backup.read(MANIFEST))? else { return Ok(false) };
    match Manifest::parse(&text) {
        Ok(manifest) if has_all(backup, manifest.own_parts())? => {
            conclude(backup, &manifest, &text, lock).map(|()| true)
        }
        Ok(_) | Err(_) => Ok(false),
    }
}

/// Makes a committed backup visible. `text` is its stored manifest.
fn conclude(backup: &Folder, manifest: &Manifest, text: &[u8], lock: &Lock) -> Result<(), Error> {
    // If the lock was lost before the commit, its next holder may be discarding this backup.
    lock.confirm()?;
    let tidied = remove_unlisted_files(backup, manifest);
    backup.replace(SUMS, manifest.sums(text))?;
    let (folder, name) = draft_file(backup);
    if let Err(error) = folder.remove(vec![name]).and(tidied) {
        backup.observer().note(&format!("the backup is complete, but unneeded files remain: {error}"));
    }
    Ok(())
}

/// Removes an unfinished backup, whose stored draft is `draft`. If this is interrupted, the backup is still unfinished.
pub(super) fn discard(backup: &Folder, draft: Manifest, lock: &Lock) -> Result<(), Error> {
    let (folder, name) = draft_file(backup);
    let entries = Error::unless_missing(backup.list())?.unwrap_or_default();
    let mut files: Vec<String> =
        entries.into_iter().filter(|it| it.bytes.is_some()).map(|it| it.name).collect();
    files.retain(|file| file != MANIFEST);
    if !is_renamed(backup) {
        // Once the draft lists no part, a later holder of the lock cannot depend on the files that are removed next.
        write(backup, &draft.continued(Vec::new()))?;
        lock.confirm()?;
    }
    backup.remove(files)?;
    if !is_renamed(backup) && backup.has(MANIFEST)? {
        lock.confirm()?;
        backup.remove(vec![MANIFEST.to_owned()])?;
    }
    folder.remove(vec![name])?;
    backup.remove_if_empty();
    Ok(())
}

/// Removes the parts that the manifest does not list, and temporary files. Interrupted attempts leave them behind.
fn remove_unlisted_files(backup: &Folder, manifest: &Manifest) -> Result<(), Error> {
    let listed: BTreeSet<String> = manifest.own_files().map(|file| file.file).collect_tree();
    let is_ours =
        |name: &String| name.starts_with(PART) || name.starts_with(CATALOG) || name.ends_with(".new");
    let names = backup.list()?.into_iter().map(|entry| entry.name);
    backup.remove(names.filter(|name| is_ours(name) && !listed.contains(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::Span;
    use crate::storage::Keys;
    use crate::storage::tests::Scratch;

    const SHARDS: usize = 1_000;

    #[test]
    fn manifest_writes_are_rate_limited() {
        let scratch = Scratch::new();
        let location = scratch.folder(Keys::default());
        let (folder, lock) = (location.child("backup.part"), location.lock(".lock", "test").unwrap());
        let began = Instant::now();
        let manifest = Manifest::new("c".to_owned(), "1".to_owned(), SHARDS);
        let draft = Draft::begin(folder.clone(), manifest, &lock, began).unwrap();
        let copy = ShardCopy {
            spans: vec![Span { end: None, applied_index: 7, applied_index_min: None, is_fresh: false }],
            parts: Vec::new(),
        };
        let copied = || read(&folder).unwrap().shards.iter().filter(|shard| **shard == copy).count();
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

        let left = format!("{PART}0001-0001");
        folder.replace(&left, "interrupted".into()).unwrap();
        let (manifest, complete) = draft.complete(SystemTime::UNIX_EPOCH, None).unwrap();
        assert_eq!(
            (&*manifest.taken_at, &*complete.name()),
            ("1970-01-01T00:00:00Z", "1970-01-01T00-00-00Z")
        );
        assert!(!complete.has(&left).unwrap(), "the unlisted part is removed");
    }
}
