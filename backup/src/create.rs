//! `backup create`: copies the cluster into a new backup, or resumes an interrupted one.
//!
//! The backup is a [`Draft`] until it is complete. It is incremental if the location has an earlier backup of the same
//! cluster. If the copy outlasts one snapshot, a change log makes it consistent.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Instant, SystemTime};

use krita_proto::ordering::SortCold as _;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, ScanOptions};

use crate::change_log::ChangeLog;
use crate::clock::ClusterClock;
use crate::copying::{Copying, PageSource};
use crate::draft::{self, Draft};
use crate::listing::{
    DAMAGED, backups_in, has_backup_name, has_encrypted_files, mark_damaged, require_location,
};
use crate::live::{AllChanges, SuccessiveSnapshots};
use crate::manifest::{Manifest, ShardCopy, has_all};
use crate::merged::Merged;
use crate::metadata::{Metadata, NO_BACKUP_PERMISSION};
use crate::steps::cluster_status;
use crate::storage::{self, ErrorKind, Folder, Lock};
use crate::summary::Summary;
use crate::verifier::Verifier;
use crate::versions::Versions;
use crate::{BackupError, Observer, Progress, Total, idempotency, steps};

/// The most earlier backups that an incremental backup may depend on. If it would need more, a full backup is made.
const CHAIN_MAX: usize = 60;

/// How many times the change log may be lost, for example because a disk is full, before the backup fails.
const CHANGE_LOGS_MAX: u32 = 3;

/// The file of the lock that a command holds while it adds or removes backups.
pub(super) const LOCK: &str = ".lock";

/// The options of [`create`].
#[derive(Clone, Copy, Default, Debug)]
pub struct CreateOptions {
    /// Neither depend on an earlier backup, nor resume an interrupted one.
    pub is_full: bool,
}

/// Adds a backup to `folder`, encrypted to the folder's recipients. It is complete and durable on return.
pub fn create(folder: &Folder, options: CreateOptions, client: &Client) -> Result<Summary, BackupError> {
    let (is_full, observer) = (options.is_full, folder.observer());
    require_location(folder)?;
    folder.create()?;
    // The lock comes before the choice of a base, so that pruning cannot delete that base.
    let lock = folder.lock(LOCK, "backup")?;
    let cluster = client.read_cluster(true)?;
    crate::requirements::check_start(folder, &cluster, client)?;
    let state = steps::read_state(client)?;
    if crate::standby::is_standby(&state) {
        return Err(BackupError::Refused(
            "cannot create a backup of a standby: back up its primary".to_owned(),
        ));
    }
    if let Some(state) = crate::unfinished_restore(client)? {
        let reason =
            format!("cannot create a backup: the restore of {state} is unfinished; see `kritactl status`");
        return Err(BackupError::Refused(reason));
    }
    let cluster_id = hex::encode(&cluster.cluster_id);
    let was_damaged = folder.has(DAMAGED)?;
    let (resumed, manifest) = starting_point(folder, &cluster_id, is_full, &lock)?;
    let manifest = manifest.unwrap_or_else(|| Manifest::new(cluster.cluster_name, cluster_id, 0));
    let clock = ClusterClock::read(client, observer)?;
    let unfinished = resumed.map_or_else(|| draft::new_folder(folder, clock.now()), Ok)?;
    let draft = Draft::begin(unfinished, manifest, &lock, Instant::now())?;
    let backup = BackupRun { client, clock, draft, is_full };
    let time = backup.copy()?;
    backup.copy_idempotency_records(state.record_slices)?;
    let metadata = Metadata::read(client)?;
    if metadata.is_none() {
        observer.note(&format!(
            "the backup contains keys only, no roles, tokens or settings: {NO_BACKUP_PERMISSION}"
        ));
    }
    let (manifest, complete) = backup.draft.complete(time, metadata)?;
    record(client, observer);
    // The backup is complete, so a failed listing must not fail the command.
    let all = backups_in(folder).map(|backups| backups.complete).unwrap_or_default();
    let last = all.into_iter().rfind(|backup| has_backup_name(&backup.name()));
    if let Some(last) = last.filter(|last| last.name() != complete.name()) {
        observer.note(&format!(
            "{last} has a later timestamp than this backup, so a clock was wrong; \
             the newest backup is not the last one in name order"
        ));
    } else if was_damaged && let Err(error) = folder.remove(vec![DAMAGED.to_owned()]) {
        observer.note(&format!("the next backup verifies its base again: {error}"));
    }
    Ok(Summary { is_encrypted: folder.keys().encrypts(), ..Summary::of(&complete, &manifest) })
}

/// Reports the backup to the cluster, which exports the backup's time as a metric. A failed report does not fail the
/// backup.
fn record(client: &Client, observer: &dyn Observer) {
    if let Err(error) = client.change_cluster(Change::RecordBackup(true)) {
        observer.note(&format!("cannot record the backup's time for monitoring: {error}"));
    }
}

/// Chooses what to start from. Returns the directory of an interrupted backup if there is one to resume, and the
/// initial manifest unless the backup starts from nothing. Removes interrupted backups that cannot be resumed.
///
/// With `is_full`, nothing is reused, because the cluster may have lost data since the earlier backups.
fn starting_point(
    folder: &Folder,
    cluster_id: &str,
    is_full: bool,
    lock: &Lock,
) -> Result<(Option<Folder>, Option<Manifest>), storage::Error> {
    // Backups of other clusters are left alone.
    let of_cluster = |read| -> Result<Option<Manifest>, storage::Error> {
        Ok(storage::Error::unless_unusable(read)?.filter(|it: &Manifest| it.cluster_id == cluster_id))
    };
    let backups = backups_in(folder)?;
    let (mut complete, mut interrupted) = (backups.complete, Vec::new());
    for backup in backups.unfinished {
        let Some(stored) = of_cluster(draft::read(&backup))? else { continue };
        match draft::conclude_if_committed(&backup, lock)? {
            true => complete.push(backup),
            false => interrupted.push((backup, stored)),
        }
    }
    complete.sort_cold_by_key(Folder::name);
    let mut last = None;
    while last.is_none()
        && let Some(backup) = complete.pop()
    {
        let read = Manifest::read(&backup);
        let is_readable = read.is_ok();
        let stored = of_cluster(read)?;
        // A job that has lost its flags must not publish the data, not even after the loss of a manifest.
        if !folder.keys().encrypts()
            && (stored.as_ref().is_some_and(Manifest::is_encrypted)
                || !is_readable && has_encrypted_files(&backup)?)
        {
            let advice =
                "pass --recipient or --recipients-file, or use another location for unencrypted backups";
            return Err(storage::Error::new(
                ErrorKind::Key,
                format!("the last backup, {backup}, is encrypted; {advice}"),
            ));
        }
        last = stored.map(|stored| (backup, stored));
    }
    for (backup, stored) in interrupted {
        match resumable(&backup, stored.clone(), is_full)? {
            Ok(manifest) => {
                folder.observer().note(&format!("resuming the interrupted backup {backup}"));
                let shards = manifest.shards.clone();
                return Ok((Some(backup), Some(manifest.continued(shards))));
            }
            Err(reason) => {
                folder.observer().note(&format!("removing the interrupted backup {backup}: {reason}"));
                draft::discard(&backup, stored, lock)?;
            }
        }
    }
    let Some((backup, stored)) = last.filter(|_| !is_full) else { return Ok((None, None)) };
    match extensible(&backup, stored)? {
        Ok(last) => {
            let shards = last.as_base(&backup.name());
            Ok((None, Some(last.continued(shards))))
        }
        Err(reason) => {
            folder.observer().note(&format!("making a full backup: {reason}"));
            Ok((None, None))
        }
    }
}

/// The complete manifest of an earlier backup, or the reason why the new backup cannot use it.
type Usable = Result<Manifest, &'static str>;

/// Checks that an interrupted backup can be resumed. For example, the directory may have been copied incompletely from
/// another disk.
fn resumable(backup: &Folder, stored: Manifest, is_full: bool) -> Result<Usable, storage::Error> {
    Ok(if is_full {
        Err("--full starts from scratch")
    } else if !has_all(backup, stored.parts().filter(|part| part.owner().is_some()))? {
        Err("a backup that it depends on is missing")
    } else if !has_all(backup, stored.own_parts())? {
        Err("some of its files are missing or truncated")
    } else if is_corrupt(backup, &stored)? {
        Err("one of its files is corrupt")
    } else if !draft::can_complete(backup)? {
        Err("it was copied from another place")
    } else {
        readable(backup, stored)?
    })
}

/// Checks that a complete backup can be the base of an incremental one.
fn extensible(backup: &Folder, stored: Manifest) -> Result<Usable, storage::Error> {
    Ok(if stored.builds_on().len() >= CHAIN_MAX {
        Err("the chain of incremental backups has reached its limit")
    } else if !has_all(backup, stored.parts())? {
        Err("files of the last backup are missing")
    } else if is_corrupt(backup, &stored)? {
        Err("a file of the last backup is corrupt")
    } else {
        readable(backup, stored)?
    })
}

/// Verifies a backup's checksums, but only if damage has been found in its location, because that reads every file.
fn is_corrupt(backup: &Folder, stored: &Manifest) -> Result<bool, storage::Error> {
    Ok(backup.parent().has(DAMAGED)?
        && !Verifier::default().problems_of_files(&backup.silent(), stored)?.is_empty())
}

/// Checks that this command can read an earlier backup's keys, and that the recipients can read its values.
fn readable(backup: &Folder, stored: Manifest) -> Result<Usable, storage::Error> {
    let keys = backup.keys();
    if !stored.has_recipients_of(keys) {
        return Ok(Err(match stored.is_encrypted() {
            true => "the recipients have changed",
            false => "the earlier backup is not encrypted",
        }));
    }
    match stored.unredacted(backup) {
        Err(error) if error.kind() == ErrorKind::Key => Ok(Err(match keys.has_catalog_key() {
            true => "the earlier backup was not made with this catalog key",
            false => "only with --catalog-key can an encrypted backup be incremental or resumed",
        })),
        read => Ok(storage::Error::unless_unusable(read)?.ok_or("the earlier backup's manifest is corrupt")),
    }
}

/// A backup that is being made.
struct BackupRun<'r> {
    client: &'r Client,
    clock: ClusterClock,
    draft: Draft<'r>,
    /// Whether `--full` was given. With that flag, an interrupted backup is never resumed.
    is_full: bool,
}

impl BackupRun<'_> {
    /// Copies a consistent state of all shards, and returns its time. Each attempt continues from the previous
    /// attempt's copy. The first attempt uses a single snapshot. If that expires, later attempts use a change log.
    fn copy(&self) -> Result<SystemTime, BackupError> {
        // Counting needs only read permission, unlike the nodes' statistics.
        let client = self.client.clone();
        let total = Total::PendingKeys(Box::new(move || client.count(ScanOptions::default().per_key()).ok()));
        let progress = self.draft.folder.observer().begin("copying", total);
        let mut attempts = 0;
        loop {
            let copied = match attempts > 0 {
                true => self.copy_with_change_log(&progress),
                false => self.copy_one_snapshot(&progress),
            };
            let error = match copied {
                Err(BackupError::Cluster(error)) => error,
                Err(failure @ (BackupError::Denied(_) | BackupError::Unavailable(_))) => {
                    return Err(self.interrupted(failure));
                }
                // The copy may have read a corrupt file of the earlier backup.
                Err(failure @ BackupError::Refused(_))
                    if mark_damaged(&self.draft.folder.parent()).is_ok() =>
                {
                    return Err(failure.with_outcome("the next run verifies the files that it builds on"));
                }
                copied => return copied,
            };
            attempts += 1;
            let may_retry =
                matches!(error, Error::SnapshotEnded(_) | Error::Unavailable(_) | Error::HistoryGone(_));
            if !may_retry || attempts > CHANGE_LOGS_MAX {
                return Err(self.interrupted(error.into()));
            }
        }
    }

    fn copy_idempotency_records(&self, record_slices: u32) -> Result<(), BackupError> {
        let parts =
            idempotency::export(self.client, &self.draft.folder).map_err(|it| self.interrupted(it))?;
        let mut manifest = self.draft.manifest();
        (manifest.idempotency, manifest.record_slices) = (parts, Some(record_slices));
        Ok(())
    }

    /// Extends an error with how to continue.
    fn interrupted(&self, failure: BackupError) -> BackupError {
        let folder = &self.draft.folder;
        let advice = match folder.keys().encrypts() && !folder.keys().has_catalog_key() {
            true => "again to replace it",
            false if self.is_full => "without --full to resume it",
            false => "to resume it",
        };
        failure.with_outcome(&format!("the partial backup is in {folder}; run the same command {advice}"))
    }

    fn copy_one_snapshot(&self, progress: &Progress) -> Result<SystemTime, BackupError> {
        let taken_at = self.clock.now();
        let snapshot = self.client.complete_snapshot(Default::default())?;
        self.copy_shards(&snapshot, &Versions::of(&snapshot), progress)?;
        Ok(taken_at)
    }

    fn copy_with_change_log(&self, progress: &Progress) -> Result<SystemTime, BackupError> {
        let status = cluster_status(self.client)?;
        let (slice_count, placement) =
            (status.shards.len(), kritaclient::KeyPlacement::from_wire(status.hash_tags));
        let mut log =
            ChangeLog::start(AllChanges::start(self.client)?, &self.draft.folder, slice_count, placement)?;
        let (snapshots, versions) = SuccessiveSnapshots::start(self.client)?;
        log.check_placement(&versions)?;
        thread::scope(|scope| {
            let copying = scope.spawn(|| self.copy_shards(&snapshots, &versions, progress));
            // If the change log fails, the copy still completes, and the next attempt builds on that copy.
            while !copying.is_finished() {
                log.advance()?;
            }
            copying.join().expect("a worker does not panic")
        })?;
        drop(snapshots);
        let mut taken_at = self.clock.now();
        let take_snapshot = || {
            taken_at = self.clock.now();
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
    ) -> Result<(), BackupError> {
        let (slice_count, streams) = (versions.slice_count() as usize, versions.streams());
        self.draft.manifest().shards.resize(slice_count, ShardCopy::default());
        let (keys, seen, rolled_back) = (AtomicU64::new(0), AtomicU64::new(0), AtomicUsize::new(0));
        let save = &|slice: u32, copy: &ShardCopy| {
            Ok(self.draft.update(slice as usize - 1, copy, Instant::now())?)
        };
        let on_progress = &|more| progress(seen.fetch_add(more, Ordering::Relaxed) + more);
        let folder = &self.draft.folder;
        let ended = storage::in_parallel(streams, |slices| -> Result<(), BackupError> {
            let indexes = *slices.start() as usize - 1..*slices.end() as usize;
            let copies = self.draft.manifest().shards[indexes].to_vec();
            let copied = Copying { snapshot, versions, slices, folder, on_progress, save }.run(copies)?;
            keys.fetch_add(copied.keys, Ordering::Relaxed);
            rolled_back.fetch_add(copied.rolled_back, Ordering::Relaxed);
            Ok(())
        });
        if let count @ 1.. = rolled_back.into_inner() {
            let unit = if versions.has_shard_per_slice() { "shards" } else { "hash ranges" };
            folder.observer().warn(&format!(
                "{count} of {slice_count} {unit} have lost changes that the previous backup contains, \
                 as after a disk rollback or `shard recover`; this backup holds their current data"
            ));
        }
        self.draft.manifest().keys = keys.into_inner();
        // Save the progress even after a failure, so that the next attempt or command resumes from it.
        let saved = self.draft.write(Instant::now());
        ended.and(saved.map_err(BackupError::from))
    }
}

fn count_keys(folder: &Folder, shards: &[ShardCopy]) -> Result<u64, storage::Error> {
    let count = |shard: &ShardCopy| {
        let (mut merged, mut keys) = (Merged::new(folder, &shard.parts, false)?, 0);
        while merged.next_before(None)?.is_some() {
            keys += 1;
        }
        Ok(keys)
    };
    storage::in_parallel(shards.iter().collect(), count).map(|counts| counts.into_iter().sum())
}

#[cfg(test)]
mod tests;
