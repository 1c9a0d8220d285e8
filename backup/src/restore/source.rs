//! Chooses the backup and the archived changes that give the requested time, and verifies them.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use krita_proto::v1::MetaRestore;
use kritaclient::blocking::Client;

use super::state::{State, Times};
use super::time::parse_time_ms;
use super::{RestoreOptions, Restored, nothing_restored};
use crate::archive::{Archive, Outside, Recovery};
use crate::clock::{Dated, SKEW_MS_MAX, format_time, local_ms, newest};
use crate::listing::{backup_to_restore, backups_in, has_backup_name, is_backup, resolve_links};
use crate::manifest::Manifest;
use crate::merged::Merged;
use crate::metadata::Metadata;
use crate::part::Record;
use crate::steps::cluster_status;
use crate::storage::{Error, Folder};
use crate::verifier::verified_for_restore;
use crate::{BackupError, Observer, OnDoubt, Total, idempotency};

/// What a restore reads. All its files have been verified.
pub(crate) struct Source {
    backup: Folder,
    pub(crate) manifest: Manifest,
    /// The changes after the backup; `None` if the backup is restored as it is.
    recovery: Option<Recovery>,
    /// Roles, tokens and settings at the time to restore.
    pub(crate) metadata: Option<Metadata>,
}

impl Source {
    /// Verifies the chosen files, which reads all of them.
    pub(crate) fn open(
        Choice(mut backup, mut recovery): Choice,
        options: RestoreOptions,
    ) -> Result<Self, BackupError> {
        let mut verified = verified_for_restore(&backup);
        while let (Err(error), Some(recovery)) = (&verified, &mut recovery)
            && error.is_about_file()
            && recovery.use_earlier_base()
        {
            backup = recovery.base();
            backup.observer().warn(&format!("{error}; restoring the same time from the base {backup}"));
            verified = verified_for_restore(&backup);
        }
        let mut manifest = verified?;
        let archived = match &recovery {
            Some(recovery) => recovery.verify().and_then(|()| recovery.metadata())?,
            None => None,
        };
        let metadata = archived.or(manifest.metadata.take());
        if let Some(recovery) = recovery.as_ref().filter(|_| !options.dry_run) {
            backup.observer().note(&format!("restoring to {}", recovery.point()));
            if let Some(doubt) = recovery.doubt() {
                backup.observer().warn(&doubt.to_string());
            }
        }
        Ok(Self { backup, manifest, recovery, metadata })
    }

    /// The newest metadata of the same cluster in the backup's location, with its time, if it is newer than this state.
    pub(super) fn later_metadata(&self) -> Result<Option<(u64, Metadata)>, Error> {
        let (location, cluster_id, own_ms) =
            (self.backup.parent(), &self.manifest.cluster_id, self.report().as_of_ms);
        // The parent of a bare name is the empty path.
        let is_bare = location.local_path().is_some_and(|path| path.as_os_str().is_empty());
        let location = if is_bare { location.at_path(".".into()) } else { location };
        let archived = Archive::open(&location)?.of_cluster(cluster_id).metadata_after(own_ms)?;
        let known_ms = archived.as_ref().map_or(own_ms, |(time_ms, _)| *time_ms);
        // The search below skips a corrupt manifest, but only the newest backup may know of a revocation.
        let complete = backups_in(&location)?.complete;
        let newest = complete.iter().rfind(|it| has_backup_name(&it.name()));
        if let Some(backup) = newest.filter(|it| it.name() > format_time(known_ms).replace(':', "-")) {
            Manifest::read(backup)?;
        }
        let is_later = |it: &DatedBackup| it.cluster_id == *cluster_id && it.time_ms > known_ms;
        for DatedBackup { time_ms, backup, .. } in
            dated_backups(&location)?.into_iter().rev().filter(is_later)
        {
            if let Some(metadata) = Manifest::read(&backup)?.unredacted(&backup)?.metadata {
                return Ok(Some((time_ms, metadata)));
            }
        }
        Ok(archived)
    }

    pub(crate) fn observer(&self) -> &dyn Observer {
        self.backup.observer()
    }

    pub(crate) fn restored<C>(&self, keys: u64, counts: C) -> Restored<C> {
        Restored { backup: self.backup.to_string(), taken_at: self.time(), keys, counts }
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.recovery.is_some()
    }

    /// The time of the state, in a form that `--at` accepts.
    pub(crate) fn time(&self) -> String {
        self.recovery
            .as_ref()
            .map_or_else(|| self.manifest.taken_at.clone(), |it| format_time(it.point().time_ms))
    }

    /// Describes the start of a restore of all keys, for the cluster's events.
    pub(crate) fn report(&self) -> kritaclient::v1::ClusterRestore {
        let as_of_ms = super::time::parse_time_ms(&self.time()).unwrap_or(0);
        kritaclient::v1::ClusterRestore { as_of_ms, of_prefix: false, keys: None }
    }

    /// The query for the record of this state's restore.
    pub(crate) fn query(&self) -> MetaRestore {
        let id = self.manifest.cluster_id.get(..8).and_then(|start| u64::from_str_radix(start, 16).ok());
        let version = if self.has_changes() { 0 } else { self.version_max() as u32 };
        MetaRestore {
            as_of_ms: self.report().as_of_ms,
            source: (id.unwrap_or(0) << 32) | u64::from(version),
            needs_archiver: self.has_changes()
                || self.metadata.as_ref().is_some_and(|it| it.continuous_backup),
            ..MetaRestore::default()
        }
    }

    /// An upper bound on the versions of all keys in the state, including deleted ones.
    pub(crate) fn version_max(&self) -> u64 {
        self.manifest.version_max().max(self.recovery.as_ref().map_or(0, |it| it.point().version))
    }

    /// Returns the times by which keys have expired if they are restored into this cluster.
    pub(crate) fn times(&self, client: &Client) -> Result<Times, BackupError> {
        let state_ms = self.recovery.as_ref().map_or(0, |it| it.point().time_ms);
        Ok(Times { state_ms, now_ms: cluster_status(client)?.log_time_ms })
    }

    /// The number of slices by which the idempotency records are anchored.
    pub(crate) fn record_slices(&self) -> u32 {
        self.manifest.record_slices.unwrap_or(self.manifest.shards.len() as u32)
    }

    /// The idempotency records of the state, some of them twice.
    pub(crate) fn idempotency_records(
        &self,
    ) -> Result<impl Iterator<Item = Result<Record, BackupError>>, BackupError> {
        if self.manifest.record_slices.is_none() {
            let note = "a backup from before feature version 21 has no idempotency keys, so retries are applied again";
            self.observer().note(note);
        }
        let (mut stored, version) =
            (Merged::new(&self.backup, &self.manifest.idempotency, true)?, self.version_max());
        let mut changes = self.recovery.as_ref().map(Recovery::changes).transpose()?;
        let archived = std::iter::from_fn(move || changes.as_mut()?.next().transpose())
            .filter_map(|change| change.map(|change| idempotency::in_change(&change)).transpose());
        let all = std::iter::from_fn(move || stored.next_before(None).transpose()).chain(archived);
        Ok(all.filter(move |it| !it.as_ref().is_ok_and(|it| it.version > version)).map(|it| Ok(it?)))
    }

    /// Reads the changes, and returns the state of the keys with a prefix.
    pub(crate) fn state(&self, prefix: Bytes) -> Result<State<'_>, BackupError> {
        let mut changes = self.recovery.as_ref().map(Recovery::changes).transpose()?;
        let progress = self.observer().begin("reading changes", Total::PerMille);
        let mut count = 0_u64;
        let changes = std::iter::from_fn(|| {
            let changes = changes.as_mut()?;
            if count.is_multiple_of(4096) {
                progress(changes.per_mille());
            }
            count += 1;
            changes.next().map_err(BackupError::from).transpose()
        });
        State::new(&self.backup, &self.manifest.shards, prefix, changes)
    }
}

/// A backup, and the changes to apply to it.
pub struct Choice(Folder, Option<Recovery>);

impl Choice {
    pub(crate) fn of(recovery: Recovery) -> Self {
        Self(recovery.base(), Some(recovery))
    }
}

/// Finds the state at a time in milliseconds since 1970, or else the latest state. Reads no keys.
pub fn choose(location: &Folder, time_ms: Option<u64>, on_doubt: OnDoubt) -> Result<Choice, BackupError> {
    time_ms
        .map_or_else(|| choose_latest(location), |at| choose_at(location, at, on_doubt))
        .map_err(nothing_restored)
}

fn choose_latest(location: &Folder) -> Result<Choice, BackupError> {
    let archive = if is_backup(location)? { Archive::default() } else { Archive::open(location)? };
    let recovery = archive.latest()?;
    for (end, error) in archive.losses() {
        if dated_backups(location)?.iter().all(|it| it.version < end.version) {
            return Err(newest_is_damaged(&error));
        }
    }
    let Some(recovery) = recovery else { return Ok(Choice(backup_to_restore(location)?, None)) };
    // The name of an unreadable backup still shows that it is newer.
    let window_end = recovery.point().to_string().replace(':', "-");
    let last = backups_in(location)?.complete.into_iter().rfind(|it| has_backup_name(&it.name()));
    if let Some(last) = last.filter(|it| it.name() > window_end) {
        Manifest::read(&last).map_err(|error| newest_is_damaged(&error))?;
    }
    // Every window starts at a backup, so the backups name all clusters. The newest state may be that of an empty
    // replacement, whose backup job started before the restore.
    let backups = dated_backups(location)?;
    if backups.iter().map(|it| &it.cluster_id).collect_tree::<BTreeSet<_>>().len() > 1 {
        return Err(BackupError::Refused(format!(
            "cannot restore {location}: it holds backups of several clusters; name one that `kritactl backup list` \
             shows, or pass --at with a time in one of its windows"
        )));
    }
    // Backups may have continued after the continuous backup was stopped.
    let end = Dated { time_ms: recovery.point().time_ms, version: recovery.point().version, state: None };
    let states = backups.into_iter().map(|it| Dated {
        time_ms: it.time_ms,
        version: it.version,
        state: Some(it.backup),
    });
    match newest(states.chain([end]).collect(), SKEW_MS_MAX, local_ms(), location.observer())?.flatten() {
        Some(backup) => {
            location.observer().note(&format!("the backup {backup} is newer than the continuous backup"));
            Ok(Choice(backup, None))
        }
        None => Ok(Choice::of(recovery)),
    }
}

fn newest_is_damaged(error: &Error) -> BackupError {
    let advice = "to restore older data, name a backup or pass a time that `kritactl backup list` shows";
    Error::new(error.kind(), format!("cannot restore the latest state: {error}; {advice}")).into()
}

fn choose_at(location: &Folder, time_ms: u64, on_doubt: OnDoubt) -> Result<Choice, BackupError> {
    let archive = Archive::open(location)?;
    let Outside { before, after } = match archive.at_time(time_ms, on_doubt)? {
        Ok(recovery) => return Ok(Choice::of(recovery)),
        Err(outside) => outside,
    };
    let backups = dated_backups(location)?;
    if let Some(exact) = backups.iter().rfind(|it| it.time_ms == time_ms) {
        return Ok(Choice(resolve_links(&exact.backup)?, None));
    }
    let of_windows = before.into_iter().chain(after).map(|point| point.time_ms);
    let possible: Vec<u64> = backups.iter().map(|it| it.time_ms).chain(of_windows).collect();
    let refusal = refusal(time_ms, &possible);
    Err(BackupError::Refused(match archive.problems().next() {
        Some((_, error)) => format!("{refusal}; a window may be missing: {error}"),
        None => refusal,
    }))
}

struct DatedBackup {
    time_ms: u64,
    version: u64,
    cluster_id: String,
    backup: Folder,
}

/// Returns the readable backups at `location`, oldest first.
fn dated_backups(location: &Folder) -> Result<Vec<DatedBackup>, Error> {
    let backups = if is_backup(location)? { vec![location.clone()] } else { backups_in(location)?.complete };
    let mut dated = Vec::new();
    for backup in backups {
        let Some(manifest) = Error::unless_unusable(Manifest::read(&backup))? else { continue };
        if let Ok(time_ms) = parse_time_ms(&manifest.taken_at) {
            dated.push(DatedBackup {
                time_ms,
                version: manifest.version_max(),
                cluster_id: manifest.cluster_id,
                backup,
            });
        }
    }
    dated.sort_cold_by_key(|it| it.time_ms);
    Ok(dated)
}

/// Explains that a time cannot be restored, given some times that can.
fn refusal(time_ms: u64, possible: &[u64]) -> String {
    let before = possible.iter().filter(|it| **it < time_ms).max().copied().map(format_time);
    let after = possible.iter().filter(|it| **it > time_ms).min().copied().map(format_time);
    let nearest = match (before, after) {
        (Some(before), Some(after)) => format!("the nearest possible times are {before} and {after}"),
        (Some(before), None) => format!("the latest possible time is {before}"),
        (None, Some(after)) => format!("the earliest possible time is {after}"),
        (None, None) => "the location holds no complete backup".to_owned(),
    };
    format!("cannot restore to {}: it is outside every recovery window; {nearest}", format_time(time_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_the_nearest_times_in_a_form_that_can_be_passed_back() {
        let named = |time_ms| -> Vec<u64> {
            let message = refusal(time_ms, &[9_000, 1_000, 7_001, 2_500]);
            message
                .split_once(';')
                .unwrap()
                .1
                .split(' ')
                .filter_map(|word| parse_time_ms(word).ok())
                .collect()
        };
        assert_eq!([named(5), named(5_000), named(9_001)], [vec![1_000], vec![2_500, 7_001], vec![9_000]]);
    }
}
