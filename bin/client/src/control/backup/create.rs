//! `backup create`: copies the cluster into a new backup, or resumes an interrupted one.
//!
//! The backup is written to `NAME.part` and renamed once it is complete. It is incremental if the directory has an
//! earlier backup of the same cluster. If the copy outlasts one snapshot, a change log makes it consistent.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Instant, SystemTime};

use krita_proto::feature::Feature;
use kritaclient::Error;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use serde_json::json;

use super::change_log::ChangeLog;
use super::copying::{Copying, PageSource};
use super::draft::Draft;
use super::feature::require_snapshots;
use super::inspect::{backups_in, has_backup_name};
use super::live::{AllChanges, SuccessiveSnapshots};
use super::manifest::{MANIFEST, Manifest, ShardCopy, UNFINISHED, has_all, path_of};
use super::merged::Merged;
use super::metadata::Metadata;
use super::versions::Versions;
use super::{REQUEST_TIMEOUT, SHARDS_AT_ONCE, private_folder, sync_folder};
use crate::connection::Target;
use crate::failure::Failure;
use crate::note;
use crate::output::Printer;
use crate::progress::Progress;

/// The most earlier backups that an incremental backup may depend on. If it would need more, a full backup is made.
const CHAIN_MAX: usize = 60;

/// The most consecutive snapshots that may expire without any progress. `SNAPSHOTS_MAX` limits the total number of
/// snapshots per backup.
const STALLED_SNAPSHOTS_MAX: u32 = 5;
const SNAPSHOTS_MAX: u32 = 500;

/// How many times the change log may be lost, for example because a disk is full, before the backup fails.
const CHANGE_LOGS_MAX: u32 = 3;

pub(super) fn create(
    folder: &Path,
    is_full: bool,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let named = |error| Failure::Refused(format!("cannot write to {}: {error}", folder.display()));
    if folder.join(MANIFEST).is_file() {
        let reason = "is itself a backup; pass the directory that contains it";
        return Err(Failure::Refused(format!("{} {reason}", folder.display())));
    }
    private_folder(folder).map_err(named)?;
    let _lock = lock_directory(folder)?;
    let client = target.client()?.with_timeout(target.explicit_timeout().unwrap_or(REQUEST_TIMEOUT));
    let cluster = require_snapshots(&client)?;
    let cluster_id = hex::encode(&cluster.cluster_id);
    let (unfinished, manifest) = match starting_point(folder, &cluster_id, is_full)? {
        Some(start) => start,
        None => {
            let manifest = Manifest::new(cluster.cluster_name, cluster_id, 0);
            (folder.join(format!("{}{UNFINISHED}", name_of(SystemTime::now()))), manifest)
        }
    };
    let backup = BackupRun { client, draft: Draft::begin(unfinished, manifest, Instant::now())?, is_full };
    let time = backup.copy(cluster.feature)?;
    let taken_at = humantime::format_rfc3339_seconds(time).to_string();
    let metadata = Metadata::read(&backup.client)?;
    if let Err(inaccessible) = &metadata {
        let reason = inaccessible.reason();
        note::say(format_args!(
            "note: the backup contains keys only, no roles, tokens or settings: {reason}"
        ));
    }
    let (manifest, unfinished) = backup.draft.complete(taken_at, metadata.ok())?;
    let complete = free_name(folder, &name_of(time));
    fs::rename(&unfinished, &complete).map_err(named)?;
    sync_folder(folder).map_err(named)?;
    record(&backup.client);
    let last = backups_in(folder)?.complete.into_iter().rfind(|path| has_backup_name(path));
    if let Some(last) = last.filter(|last| *last != complete) {
        note::say(format_args!(
            "note: {} has a later timestamp than this backup, so a clock was wrong; \
             the newest backup is not the last one in name order",
            last.display()
        ));
    }
    let (path, keys) = (complete.display().to_string(), manifest.keys);
    let bytes: u64 = manifest.own_parts().map(|part| part.bytes).sum();
    let needs = manifest.builds_on();
    print.result(
        |out| {
            writeln!(out, "{path} has all {keys} keys as of {}; {bytes} bytes are new", manifest.taken_at)?;
            match (needs.len(), needs.last()) {
                (_, None) => {}
                (1, Some(only)) => writeln!(out, "it needs an earlier one, {only}: keep that")?,
                (count, Some(last)) => {
                    writeln!(out, "it needs {count} earlier ones, the last of them {last}: keep them")?;
                }
            }
            Ok(())
        },
        || json!({ "backup": path, "taken_at": manifest.taken_at, "keys": keys, "bytes": bytes, "needs": needs,
                   "metadata": manifest.metadata.is_some() }),
    )?;
    Ok(())
}

/// Reports the backup to the cluster, which exports the backup's time as a metric. A failed report does not fail the
/// backup.
fn record(client: &Client) {
    match client.change_cluster(Change::RecordBackup(true)) {
        // Older releases do not support this request.
        Ok(_) | Err(Error::InvalidRequest(_)) => {}
        Err(error) => {
            note::say(format_args!("note: cannot record the backup's time for monitoring: {error}"))
        }
    }
}

/// Locks the directory against a concurrent backup.
fn lock_directory(folder: &Path) -> Result<File, Failure> {
    let path = folder.join(".lock");
    let named = |error| Failure::Refused(format!("cannot write to {}: {error}", path.display()));
    let file = super::private_file(&path).map_err(named)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(Failure::Refused(format!("another backup is in progress in {}", folder.display())))
        }
        // Some network shares do not support locks. A backup without a lock is better than no backup.
        Err(TryLockError::Error(error)) => {
            let folder = folder.display();
            note::say(format_args!(
                "note: cannot lock {folder} ({error}); do not start another backup to it until this one ends"
            ));
            Ok(file)
        }
    }
}

/// Chooses the directory and manifest to start from: an interrupted backup, or a new one based on the last complete
/// backup. `None` means a full backup. Removes interrupted backups that cannot be resumed.
///
/// With `is_full`, nothing is reused, because the cluster may have lost data since the earlier backups.
fn starting_point(
    folder: &Path,
    cluster_id: &str,
    is_full: bool,
) -> Result<Option<(PathBuf, Manifest)>, Failure> {
    let backups = backups_in(folder)?;
    for path in backups.unfinished {
        // Backups of other clusters are left alone.
        let of_cluster = Manifest::read(&path).ok().filter(|manifest| manifest.cluster_id == cluster_id);
        let Some(manifest) = of_cluster else { continue };
        let Some(reason) = reason_to_restart(&path, &manifest, is_full) else {
            note::say(format_args!("note: resuming the interrupted backup {}", path.display()));
            let shards = manifest.shards.clone();
            return Ok(Some((path, manifest.continued(shards))));
        };
        note::say(format_args!("note: removing the interrupted backup {}: {reason}", path.display()));
        let named = |error| Failure::Refused(format!("cannot remove {}: {error}", path.display()));
        fs::remove_dir_all(&path).map_err(named)?;
    }
    let of_cluster = |path: &PathBuf| {
        let manifest = Manifest::read(path).ok()?;
        (manifest.cluster_id == cluster_id).then_some((path.clone(), manifest))
    };
    let last = backups.complete.iter().rev().find_map(of_cluster).filter(|_| !is_full);
    let Some((path, last)) = last else { return Ok(None) };
    let is_intact = has_all(&path, last.parts());
    if !is_intact || last.builds_on().len() >= CHAIN_MAX {
        let reason = if is_intact {
            "the chain of incremental backups has reached its limit"
        } else {
            "files of the last backup are missing"
        };
        note::say(format_args!("note: making a full backup: {reason}"));
        return Ok(None);
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let shards = last.as_base(&name);
    let manifest = last.continued(shards);
    Ok(Some((folder.join(format!("{}{UNFINISHED}", name_of(SystemTime::now()))), manifest)))
}

/// Returns why an interrupted backup cannot be resumed, or `None` if it can. For example, the directory may have been
/// copied incompletely from another disk.
fn reason_to_restart(path: &Path, manifest: &Manifest, is_full: bool) -> Option<&'static str> {
    let has_base = || has_all(path, manifest.parts().filter(|part| part.file.contains('/')));
    let has_own = || has_all(path, manifest.own_parts());
    match is_full {
        true => Some("--full starts from scratch"),
        false if !has_base() => Some("a backup that it depends on is missing"),
        false if !has_own() => Some("some of its files are missing or truncated"),
        false => None,
    }
}

/// The directory name for a backup taken at `time`. Some systems do not allow colons in names.
fn name_of(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string().replace(':', "-")
}

fn free_name(folder: &Path, name: &str) -> PathBuf {
    let names = std::iter::once(name.to_owned()).chain((2..).map(|number| format!("{name}-{number}")));
    let mut paths = names.map(|name| folder.join(name));
    paths.find(|path| !path.exists()).expect("there are enough numbers")
}

/// A backup that is being made.
struct BackupRun {
    client: Client,
    draft: Draft,
    /// Whether `--full` was given. With that flag, an interrupted backup is never resumed.
    is_full: bool,
}

impl BackupRun {
    /// Copies a consistent state of all shards, and returns its time. Each attempt continues from the previous
    /// attempt's copy. The first attempt uses a single snapshot. If that expires, later attempts use a change log if
    /// the cluster supports it.
    fn copy(&self, feature_version: u32) -> Result<SystemTime, Failure> {
        let progress = Progress::of_unknown("copying");
        let (mut stalled, mut attempts) = (0, 0);
        loop {
            let uses_change_log = attempts > 0 && feature_version >= Feature::Watch.version();
            let steps = AtomicU64::new(0);
            let copied = match uses_change_log {
                true => self.copy_with_change_log(&progress, &steps),
                false => self.copy_one_snapshot(&progress, &steps),
            };
            let error = match copied {
                Err(Failure::Krita(error)) => error,
                copied => return copied,
            };
            attempts += 1;
            stalled = if steps.load(Ordering::Relaxed) > 0 { 0 } else { stalled + 1 };
            let may_retry =
                matches!(error, Error::SnapshotEnded(_) | Error::Unavailable(_) | Error::HistoryGone(_));
            let attempts_max = if uses_change_log { 1 + CHANGE_LOGS_MAX } else { SNAPSHOTS_MAX };
            if !may_retry || stalled == STALLED_SNAPSHOTS_MAX || attempts == attempts_max {
                let but = if self.is_full { " without --full" } else { "" };
                let folder = self.draft.folder.display();
                let done =
                    format!("the partial backup is in {folder}; run the same command{but} to resume it");
                return Err(Failure::Interrupted { error, done });
            }
        }
    }

    fn copy_one_snapshot(&self, progress: &Progress, steps: &AtomicU64) -> Result<SystemTime, Failure> {
        let taken_at = SystemTime::now();
        let snapshot = self.client.complete_snapshot(Default::default())?;
        self.copy_shards(&snapshot, &Versions::of(&snapshot), progress, steps)?;
        Ok(taken_at)
    }

    fn copy_with_change_log(&self, progress: &Progress, steps: &AtomicU64) -> Result<SystemTime, Failure> {
        let status = self.client.cluster_status()?;
        let (slice_count, placement) =
            (status.shards.len(), kritaclient::KeyPlacement::from_wire(status.hash_tags));
        let mut log =
            ChangeLog::start(AllChanges::start(&self.client)?, &self.draft.folder, slice_count, placement)?;
        let (snapshots, versions) = SuccessiveSnapshots::start(&self.client)?;
        log.check_placement(&versions)?;
        thread::scope(|scope| {
            let copying = scope.spawn(|| self.copy_shards(&snapshots, &versions, progress, steps));
            // If the change log fails, the copy still completes, and the next attempt builds on that copy.
            while !copying.is_finished() {
                log.advance()?;
            }
            copying.join().expect("a worker does not panic")
        })?;
        drop(snapshots);
        let mut taken_at = SystemTime::now();
        let take_snapshot = || {
            taken_at = SystemTime::now();
            self.client.complete_snapshot(Default::default())
        };
        let mut manifest = self.draft.manifest();
        log.finish(take_snapshot, &mut manifest.shards)?;
        manifest.keys = count_keys(&self.draft.folder, &manifest.shards)?;
        Ok(taken_at)
    }

    fn copy_shards(
        &self,
        snapshot: &(impl PageSource + Sync),
        versions: &Versions,
        progress: &Progress,
        steps: &AtomicU64,
    ) -> Result<(), Failure> {
        let (slice_count, streams) = (versions.slice_count() as usize, versions.streams());
        self.draft.manifest().shards.resize(slice_count, ShardCopy::default());
        let (next, keys, seen) = (AtomicUsize::new(0), AtomicU64::new(0), AtomicU64::new(0));
        let (has_failed, rolled_back) = (AtomicBool::new(false), AtomicUsize::new(0));
        let work = || -> Result<(), Failure> {
            while !has_failed.load(Ordering::Relaxed) {
                let Some(slices) = streams.get(next.fetch_add(1, Ordering::Relaxed)).cloned() else { break };
                let save = |slice: u32, copy: &ShardCopy| {
                    steps.fetch_add(1, Ordering::Relaxed);
                    self.draft.update(slice as usize - 1, copy, Instant::now())
                };
                let at = |more| progress.at(seen.fetch_add(more, Ordering::Relaxed) + more);
                let indexes = *slices.start() as usize - 1..*slices.end() as usize;
                let copies = self.draft.manifest().shards[indexes].to_vec();
                let copying = Copying {
                    snapshot,
                    versions,
                    slices,
                    folder: &self.draft.folder,
                    on_progress: &at,
                    save: &save,
                };
                let copied = copying.run(copies).inspect_err(|_| has_failed.store(true, Ordering::Relaxed));
                let copied = copied?;
                keys.fetch_add(copied.keys, Ordering::Relaxed);
                rolled_back.fetch_add(copied.rolled_back, Ordering::Relaxed);
            }
            Ok(())
        };
        let ended = thread::scope(|scope| {
            let workers: Vec<_> = (0..SHARDS_AT_ONCE).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
        });
        if let count @ 1.. = rolled_back.into_inner() {
            let unit = if versions.has_shard_per_slice() { "shards" } else { "hash ranges" };
            note::say(format_args!(
                "warning: {count} of {slice_count} {unit} have lost changes that the previous backup contains, \
                 as after a disk rollback or `shard recover`; this backup holds their current data"
            ));
        }
        self.draft.manifest().keys = keys.into_inner();
        // Save the progress even after a failure, so that the next attempt or command resumes from it.
        self.draft.write(Instant::now())?;
        ended
    }
}

fn count_keys(folder: &Path, shards: &[ShardCopy]) -> Result<u64, Failure> {
    let mut keys = 0;
    for shard in shards {
        let mut merged =
            Merged::new(shard.parts.iter().map(|part| (path_of(folder, part), part)).collect(), false)?;
        while merged.next_before(None)?.is_some() {
            keys += 1;
        }
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::super::part::Part;
    use super::*;

    #[test]
    fn only_intact_backups_are_resumed() {
        let folder = std::env::temp_dir().join(format!("krita-backup-begun-{}", std::process::id()));
        let path = folder.join("2026-12-22T02-00-00Z.part");
        let part = |file: &str| {
            let at = path.join(file);
            fs::create_dir_all(at.parent().unwrap()).unwrap();
            fs::write(&at, "whole").unwrap();
            Part { file: file.to_owned(), first_key: String::new(), bytes: 5, sha256: String::new() }
        };
        let mut manifest = Manifest::new("c".to_owned(), "1".to_owned(), 1);
        manifest.shards[0].parts = vec![part("shard-0001-0001"), part("shard-0001-0002")];
        fs::create_dir_all(&path).unwrap();
        manifest.save(&path).unwrap();
        let resumed = |is_full| starting_point(&folder, "1", is_full).unwrap().map(|(path, _)| path);
        assert_eq!(resumed(false), Some(path.clone()));
        assert_eq!(reason_to_restart(&path, &manifest, true), Some("--full starts from scratch"));

        fs::write(path.join("shard-0001-0002"), "who").unwrap();
        let reason = reason_to_restart(&path, &manifest, false);
        assert_eq!(reason, Some("some of its files are missing or truncated"));
        assert_eq!(resumed(false), None);
        assert!(!path.exists());
        fs::remove_dir_all(folder).unwrap();
    }
}
