//! `backup prune`: deletes the backups and the archived changes that are not needed to restore a recent time.
//!
//! A file is deleted only after everything that refers to it, so an interrupted run leaves nothing broken, and the next
//! run completes it. The command holds the lock that a backup needs, so no backup starts to depend on one that is being
//! deleted. An archiver only appends to the end of the newest timeline, which is never deleted.
//!
//! Age alone deletes nothing: the newer backup or window that takes its place must first pass its checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use krita_proto::ordering::{CollectTree as _, SortCold as _};

use super::chunk::{self, names_in};
use super::point::Point;
use super::timeline::{DESCRIPTION, Timeline};
use super::{Archive, Recovery};
use crate::create::LOCK;
use crate::draft;
use crate::listing::{DELETING, backups_in, being_deleted, has_backup_name, require_location};
use crate::manifest::{Manifest, SUMS};
use crate::storage::{Error, ErrorKind, Folder, Lock};
use crate::verifier::Verifier;
use crate::{BackupError, Observer};

const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long after a location's newest data the local clock is still believed.
const UNCONFIRMED_MS_MAX: u64 = 3_600_000;

/// What was deleted, or would be.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Pruned {
    /// The names of the backups.
    pub backups: Vec<String>,
    /// The number of files of archived changes.
    pub chunks: u64,
    /// The size of all files.
    pub bytes: u64,
}

/// The options of [`prune`].
#[derive(Clone, Copy, Debug)]
pub struct PruneOptions {
    /// Every time from this one on stays restorable, in milliseconds since 1970.
    pub since_ms: u64,
    /// Only count what would be deleted.
    pub dry_run: bool,
}

/// Deletes what no recent time needs. Waits for a running backup to end first.
pub fn prune(location: &Folder, options: PruneOptions) -> Result<Pruned, BackupError> {
    require_location(location)?;
    if location.list()?.is_empty() {
        return Err(BackupError::Refused(format!("no backup found in {location}")));
    }
    let lock = if options.dry_run { None } else { Some(wait_for_lock(location)?) };
    prune_locked(location, options.since_ms, lock.as_ref())
        .map_err(|error| BackupError::from(error).with_outcome("no retained backup was changed"))
}

/// The start of a retention period that ends at `now_ms`, or an hour after the location's newest data if that is
/// earlier. So neither a clock that is ahead nor a stopped backup job makes all data look old.
pub fn retention_start_ms(location: &Folder, keep: Duration, now_ms: u64) -> Result<u64, BackupError> {
    let mut times: Vec<u64> =
        Archive::open(location)?.timelines.iter().map(|it| it.head.end.time_ms).collect();
    for backup in backups_in(location)?.complete {
        let manifest = Error::unless_unusable(Manifest::read(&backup))?;
        times.extend(manifest.and_then(|it| crate::parse_time_ms(&it.taken_at).ok()));
    }
    let end_ms = times.into_iter().max().map_or(now_ms, |last_ms| now_ms.min(last_ms + UNCONFIRMED_MS_MAX));
    Ok(end_ms.saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX)))
}

fn wait_for_lock(location: &Folder) -> Result<Lock, Error> {
    let mut is_announced = false;
    loop {
        match location.lock(LOCK, "backup") {
            Err(error) if error.kind() == ErrorKind::Locked => {
                if !std::mem::replace(&mut is_announced, true) {
                    location.observer().note(&format!("{error}; waiting for it to end"));
                }
                thread::sleep(LOCK_POLL_INTERVAL);
            }
            locked => return locked,
        }
    }
}

/// Deletes what is not needed to restore any time from `since_ms` on. Without a lock, only counts it.
pub(super) fn prune_locked(location: &Folder, since_ms: u64, lock: Option<&Lock>) -> Result<Pruned, Error> {
    let Archive { timelines, unreadable } = Archive::open(location)?;
    if let Some((_, error)) = unreadable.into_iter().next() {
        return Err(undecidable(&error));
    }
    if let Some(error) = timelines.iter().find_map(|timeline| timeline.problems.first()) {
        return Err(undecidable(error));
    }
    let mut checks = Checks::default();
    // The newest window stays, however old it is. So do later timelines, because an archiver may be writing one.
    let newest = timelines.iter().rposition(|timeline| timeline.window().is_some());
    let newest = newest.unwrap_or(timelines.len().saturating_sub(1));
    let (mut old, mut kept) = (Vec::new(), Vec::new());
    for (position, timeline) in timelines.iter().enumerate() {
        let is_old = position < newest && timeline.head.end.time_ms < since_ms;
        if is_old
            && (timeline.bases.is_empty() || checks.is_superseded(timeline, &timelines[position + 1..])?)
        {
            old.push(timeline);
        } else {
            kept.push((timeline, checks.first_needed_base(timeline, since_ms)?));
        }
    }
    let bases = kept.iter().flat_map(|(timeline, first_needed)| &timeline.bases[*first_needed..]);
    let backups = unneeded_backups(
        location,
        bases.map(|base| base.backup.clone()).collect_tree(),
        since_ms,
        &mut checks,
    )?;

    let mut deletion = Deletion { lock, pruned: Pruned::default() };
    for timeline in old {
        deletion.timeline(timeline)?;
    }
    for (timeline, first_needed) in kept {
        deletion.start_of(timeline, first_needed)?;
    }
    deletion.backups(location, backups)?;
    Ok(deletion.pruned)
}

/// Selects the backups to delete. It keeps the `bases`, the backups since a time, the newest intact one of each
/// cluster, and the backups that any of these or an unfinished backup depend on.
fn unneeded_backups(
    location: &Folder,
    bases: BTreeSet<String>,
    since_ms: u64,
    checks: &mut Checks,
) -> Result<BTreeSet<String>, Error> {
    let backups = backups_in(location)?;
    let (mut needed, mut dependencies) = (bases, BTreeMap::new());
    let mut clusters: BTreeMap<String, Vec<Candidate<'_>>> = BTreeMap::new();
    let dependencies_of =
        |manifest: &Manifest| manifest.builds_on().into_iter().map(str::to_owned).collect::<Vec<_>>();
    for backup in &backups.unfinished {
        match draft::read(backup) {
            // Without its draft, the backup is never resumed.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Corrupt) => {}
            read => needed.extend(dependencies_of(&read.map_err(|error| undecidable(&error))?)),
        }
    }
    for backup in &backups.complete {
        let manifest = Manifest::read(backup).map_err(|error| undecidable(&error))?;
        let taken_at = humantime::parse_rfc3339(&manifest.taken_at).ok();
        // A backup's time is rounded down to seconds.
        let is_old = taken_at
            .is_some_and(|at| at + Duration::from_secs(1) <= UNIX_EPOCH + Duration::from_millis(since_ms));
        // A backup that the operator has renamed is never deleted.
        if !is_old || !has_backup_name(&backup.name()) {
            needed.insert(backup.name());
        }
        dependencies.insert(backup.name(), dependencies_of(&manifest));
        let candidate = Candidate { backup, taken_at, version: manifest.version_max() };
        // A backup with another name may be only a link to one that is deleted, so it replaces none.
        if has_backup_name(&backup.name()) {
            clusters.entry(manifest.cluster_id).or_default().push(candidate);
        }
    }
    let is_resumed = !being_deleted(location)?.is_empty();
    for mut candidates in clusters.into_values() {
        if !is_resumed && candidates.iter().all(|it| needed.contains(&it.backup.name())) {
            continue;
        }
        // Times are out of order after a wrong clock, and versions after a rollback of the cluster.
        candidates.sort_cold_by_key(|it| it.taken_at);
        needed.extend(checks.last_intact_and_later(&candidates)?);
        candidates.sort_cold_by_key(|it| it.version);
        needed.extend(checks.last_intact_and_later(&candidates)?);
    }
    // A backup that is kept for another's sake is listed too, so it must stay restorable.
    let mut unvisited: Vec<String> = needed.into_iter().collect();
    while let Some(name) = unvisited.pop() {
        unvisited.extend(dependencies.remove(&name).unwrap_or_default());
    }
    Ok(dependencies.into_keys().chain(being_deleted(location)?).collect_tree())
}

/// A backup that may be its cluster's newest.
struct Candidate<'a> {
    backup: &'a Folder,
    taken_at: Option<SystemTime>,
    version: u64,
}

/// Verifies the data that takes the place of deleted data, and warns once about each corrupt file.
#[derive(Default)]
struct Checks {
    verifier: Verifier,
    /// Whether a point can be restored, by its timeline and version.
    points: BTreeMap<(String, u64), bool>,
    warnings: BTreeSet<String>,
}

impl Checks {
    /// Returns the names of the backups from the last intact one on. Fails if none is intact.
    fn last_intact_and_later(&mut self, candidates: &[Candidate<'_>]) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for Candidate { backup, .. } in candidates.iter().rev() {
            names.push(backup.name());
            let checked = self.verifier.check_restorable(backup);
            if self.passes(checked, backup.observer())? {
                return Ok(names);
            }
        }
        let reason = "cannot prune: all backups of a cluster are corrupt; run `kritactl backup create --full`, or \
                      remove them";
        Err(Error::new(ErrorKind::Corrupt, reason.to_owned()))
    }

    /// Whether one of the `later` timelines is of the same cluster, and can be restored to its end.
    fn is_superseded(&mut self, timeline: &Timeline, later: &[Timeline]) -> Result<bool, Error> {
        for other in
            later.iter().rev().filter(|it| it.description.cluster_id == timeline.description.cluster_id)
        {
            if let Some(window) = other.window()
                && self.is_restorable(other, window.to)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The position of the last intact base from which `since_ms` can be restored, or else 0.
    fn first_needed_base(&mut self, timeline: &Timeline, since_ms: u64) -> Result<usize, Error> {
        for (position, base) in timeline.bases.iter().enumerate().skip(1).rev() {
            let from = base.usable_from;
            // A base is beyond the end if the timeline has lost its last changes.
            if from.time_ms <= since_ms
                && from.version <= timeline.head.end.version
                && self.is_restorable(timeline, from)?
            {
                return Ok(position);
            }
        }
        Ok(0)
    }

    fn is_restorable(&mut self, timeline: &Timeline, point: Point) -> Result<bool, Error> {
        let key = (timeline.folder.name(), point.version);
        if let Some(known) = self.points.get(&key) {
            return Ok(*known);
        }
        let recovery = Recovery::new(timeline, point);
        let checked =
            self.verifier.check_restorable(&recovery.base()).and_then(|()| recovery.verify_checksums());
        let passes = self.passes(checked, timeline.folder.observer())?;
        self.points.insert(key, passes);
        Ok(passes)
    }

    /// Fails if the storage did, which says nothing about the data.
    fn passes(&mut self, checked: Result<(), Error>, observer: &dyn Observer) -> Result<bool, Error> {
        match checked {
            Err(error) if error.is_about_file() => {
                if self.warnings.insert(error.to_string()) {
                    observer.warn(&format!("{error}; keeping older data; run `kritactl backup verify`"));
                }
                Ok(false)
            }
            checked => checked.map(|()| true),
        }
    }
}

/// The error for a file without which it is unknown what is needed.
fn undecidable(error: &Error) -> Error {
    match error.is_about_file() {
        true => Error::new(
            error.kind(),
            format!("cannot tell what is still needed: {error}; repair or remove it"),
        ),
        false => error.clone(),
    }
}

struct Deletion<'l> {
    /// `None` in a dry run.
    lock: Option<&'l Lock>,
    pruned: Pruned,
}

impl Deletion<'_> {
    /// Deletes a whole timeline. Without its bases it has no window, and the next run finds it by its description.
    fn timeline(&mut self, timeline: &Timeline) -> Result<(), Error> {
        let is_base = |name: &str| name.starts_with("base-");
        self.files(&timeline.folder, is_base)?;
        self.chunks(timeline, u64::MAX)?;
        self.files(&timeline.folder, |name| !is_base(name) && name != DESCRIPTION)?;
        self.files(&timeline.folder, |name| name == DESCRIPTION)?;
        self.remove_if_empty(&timeline.folder);
        Ok(())
    }

    /// Deletes what precedes one of a timeline's bases.
    fn start_of(&mut self, timeline: &Timeline, first_needed: usize) -> Result<(), Error> {
        let Some(base) = timeline.bases.get(first_needed) else { return Ok(()) };
        let first_file = base.file();
        self.files(&timeline.folder, |name| name.starts_with("base-") && *name < *first_file)?;
        let superseded = timeline.metadata.windows(2).filter(|pair| pair[1].0 <= base.usable_from.time_ms);
        let kept_ms = superseded.clone().next_back().map_or(0, |pair| pair[1].0);
        self.files(&timeline.folder, |name| Timeline::time_of_mark(name).is_some_and(|it| it < kept_ms))?;
        let superseded: BTreeSet<&str> = superseded.map(|pair| &*pair[0].1.file).collect_tree();
        self.files(&timeline.folder, |name| superseded.contains(name))?;
        // A chunk that ends exactly at the base may be the last one, which marks the end of the timeline.
        self.chunks(timeline, base.after)
    }

    /// Deletes the chunks that end before a version.
    fn chunks(&mut self, timeline: &Timeline, before: u64) -> Result<(), Error> {
        for folder in chunk::folders(&timeline.folder)? {
            let (old, kept): (Vec<_>, Vec<_>) =
                chunk::list(&folder)?.into_iter().partition(|it| it.end.version < before);
            // The archiver may just have created a folder that has no chunk yet.
            let is_past = before == u64::MAX || !old.is_empty();
            self.pruned.chunks += old.len() as u64;
            self.remove(&folder, old.into_iter().map(|it| (it.stored.file, it.stored.bytes)).collect())?;
            if !kept.is_empty() {
                break;
            }
            if is_past {
                self.remove_if_empty(&folder);
            }
        }
        Ok(())
    }

    /// Deletes backups. One write hides them all, before any loses a file.
    fn backups(&mut self, location: &Folder, names: BTreeSet<String>) -> Result<(), Error> {
        if let Some(lock) = self.lock.filter(|_| !names.is_empty()) {
            lock.confirm()?;
            location
                .replace(DELETING, names.iter().map(|name| format!("{name}\n")).collect::<String>().into())?;
        }
        for name in &names {
            let backup = location.child(name);
            // Only the link is the location's, not the directory to which it points.
            if backup.local_path().is_some_and(|path| path.is_symlink()) {
                self.remove(location, vec![(name.clone(), 0)])?;
                continue;
            }
            self.files(&backup, |name| name == SUMS)?;
            self.files(&backup, |name| name != SUMS)?;
            self.remove_if_empty(&backup);
        }
        if self.lock.is_some() && !names.is_empty() {
            // A directory that has foreign subdirectories remains, and stays hidden.
            let remaining = names_in(location)?.into_iter().filter(|name| names.contains(name));
            match remaining.map(|name| name + "\n").collect::<String>() {
                none if none.is_empty() => location.remove(vec![DELETING.to_owned()])?,
                remaining => location.replace(DELETING, remaining.into())?,
            }
        }
        self.pruned.backups = names.into_iter().collect();
        Ok(())
    }

    fn files(&mut self, folder: &Folder, is_deleted: impl Fn(&str) -> bool) -> Result<(), Error> {
        let entries = Error::unless_missing(folder.list())?.unwrap_or_default().into_iter();
        let files = entries.filter(|it| is_deleted(&it.name)).filter_map(|it| Some((it.name, it.bytes?)));
        self.remove(folder, files.collect())
    }

    fn remove(&mut self, folder: &Folder, files: Vec<(String, u64)>) -> Result<(), Error> {
        self.pruned.bytes += files.iter().map(|(_, bytes)| bytes).sum::<u64>();
        let Some(lock) = self.lock.filter(|_| !files.is_empty()) else { return Ok(()) };
        lock.confirm()?;
        folder.remove(files.into_iter().map(|(name, _)| name).collect())
    }

    fn remove_if_empty(&self, folder: &Folder) {
        if self.lock.is_some() {
            folder.remove_if_empty();
        }
    }
}
