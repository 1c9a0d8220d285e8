//! `backup restore`: restores all keys and the metadata into a new cluster, or one prefix into a live cluster.
//!
//! The target is checked first, and then every file that is needed. A restore of all keys then advances the cluster's
//! versions, writes the keys, and adds the metadata.
//!
//! | module | purpose |
//! |---|---|
//! | [`time`] | parses `--at` |
//! | [`source`] | chooses and verifies the backup and the archived changes |
//! | [`state`] | applies the changes to the backup's keys |
//! | [`sorter`] | sorts in bounded memory |
//! | [`resume`] | marks an unfinished restore, and checks `--resume` against it |
//! | [`prefix`] | restores a prefix |
//! | [`reconcile`] | finds and writes the differences from a live cluster |
//! | [`queues`] | pauses queues, and keeps their order |

pub(super) mod prefix;
mod queues;
pub(super) mod reconcile;
mod resume;
mod sorter;
pub(super) mod source;
mod state;
pub(super) mod time;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use krita_toolkit::chunks::{self, OnTimeout};
use kritaclient::admin::all_settings;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, ScanOptions, v1};

use crate::metadata::{Counts, Metadata, Plan};
use crate::part::Record;
use crate::{BackupError, Observer, Total};
use queues::Pauses;
use source::{Choice, Source};
use state::State;

/// How many times a restore tries to advance the versions of an unavailable cluster. Each attempt lasts a few seconds.
const ADVANCE_ATTEMPTS: u32 = 5;

/// The options of a restore.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions {
    /// What to do about the keys that the target already has.
    pub mode: Mode,
    /// Verify and count, but change nothing.
    pub dry_run: bool,
    /// Whether to retry a write that has timed out.
    pub on_timeout: OnTimeout,
}

/// What was restored, or would be.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restored<Counts> {
    /// The path or URL of the backup.
    pub backup: String,
    /// The time of the restored state, as in RFC 3339.
    pub taken_at: String,
    /// The number of keys in that state.
    pub keys: u64,
    /// For all keys, the metadata that was added. For a prefix, how its keys have changed.
    pub counts: Counts,
}

/// Whether a restore expects an empty cluster, and whether it restores the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Restores keys and metadata into a cluster without keys.
    IntoEmpty,
    /// Restores keys and metadata after an interrupted restore.
    Resume,
    /// Restores only keys, into a cluster that may already have keys.
    Mix,
}

fn nothing_restored(error: BackupError) -> BackupError {
    error.with_outcome("nothing was restored")
}

/// Returns whether the cluster is empty. Fails if it must be but is not, or if the token may not read all keys.
fn check_cluster(client: &Client, mode: Mode) -> Result<bool, BackupError> {
    let is_empty = client.scan(ScanOptions::default().keys_only().limit(1)).next().transpose()?.is_none();
    if !is_empty && mode == Mode::IntoEmpty {
        let reason = "cannot restore: the cluster already has keys; restore into a new cluster, or use --prefix to \
                      restore some keys, --mix to overwrite keys of the same name, or --resume after an interrupted \
                      restore";
        return Err(BackupError::Refused(reason.to_owned()));
    }
    Ok(is_empty)
}

/// Restores all keys, and the metadata if the backup has it and the token may add it. This is not atomic: an error
/// says how many keys were written, and how to continue.
pub fn restore_all(
    choice: Choice,
    options: RestoreOptions,
    client: &Client,
) -> Result<Restored<Option<Counts>>, BackupError> {
    let RestoreOptions { mode, dry_run, on_timeout } = options;
    // Verifying can take hours, so the target is checked both before and after it.
    check_cluster(client, mode)?;
    let source = &Source::open(choice, options).map_err(nothing_restored)?;
    let (is_empty, observer) = (check_cluster(client, mode)?, source.observer());
    let mut state = source.state(Bytes::new()).map_err(nothing_restored)?;
    if mode == Mode::Resume && !is_empty {
        resume::check(source, &mut state, client).map_err(nothing_restored)?;
    }
    if !dry_run {
        // Advancing the versions also waits until a new cluster has raised its feature version.
        advance_versions(client, version_floor(source.version_max(), SystemTime::now()), observer)?;
    }
    let plan = plan_metadata(source, mode, client)?;
    let keys = match (dry_run, source.has_changes()) {
        (true, false) => source.manifest.keys,
        (true, true) => state.read(source.times(client)?, |_| Ok(()))?.keys,
        (false, _) => {
            let is_marked = mode != Mode::Mix && resume::mark(source, client, on_timeout)?;
            let restore = source.report();
            record(client, observer, restore);
            let (done, pauses) = (AtomicU64::new(0), Pauses::new(client, on_timeout));
            let written = put_all(source, &mut state, client, on_timeout, &pauses, &done).and_then(|()| {
                // Tokens come last, so that applications cannot connect to a partly restored cluster.
                let mut changes = plan.iter().flat_map(|plan| &plan.changes);
                changes.try_for_each(|change| client.change_cluster(change.clone()).map(drop))?;
                pauses.end()?;
                if is_marked {
                    resume::unmark(client, on_timeout)?;
                }
                Ok(())
            });
            let (done, time) = (done.into_inner(), source.has_changes().then(|| source.time()));
            let next_mode = if is_marked { Mode::Resume } else { Mode::Mix };
            written.map_err(|failure| interrupted(failure, done, next_mode, time))?;
            record(client, observer, v1::ClusterRestore { keys: Some(done), ..restore });
            if mode == Mode::Resume && !is_empty {
                warn_about_other_keys(client, done, observer);
            }
            done
        }
    };
    Ok(source.restored(keys, plan.map(|plan| note_metadata(&plan, options, observer))))
}

/// Reports and counts the restored metadata.
fn note_metadata(plan: &Plan, options: RestoreOptions, observer: &dyn Observer) -> Counts {
    let counts @ Counts { roles, tokens, settings, feeds, indexes, quotas } = plan.counts();
    let verb = if options.dry_run { "would restore" } else { "restored" };
    if !plan.changes.is_empty() {
        observer.note(&format!(
            "also {verb} roles: {roles}, tokens: {tokens}, settings: {settings}, feeds: {feeds}, \
             indexes: {indexes}, quotas: {quotas}"
        ));
    }
    if indexes > 0 && !options.dry_run {
        observer.note("the indexes are being built; follow them with `kritactl index list`");
    }
    if plan.has_unique_index() && !options.dry_run {
        observer
            .note("a unique index can admit duplicates until it is ready; wait for that before you write");
    }
    if tokens > 0 {
        observer.note("this includes tokens that were revoked after the backup; revoke those again");
    }
    counts
}

/// Reports the start or the end of a restore to the cluster, which records an event. A failed report does not fail the
/// restore.
fn record(client: &Client, observer: &dyn Observer, restore: v1::ClusterRestore) {
    match client.change_cluster(Change::RecordRestore(restore)) {
        // Older releases do not support this request, and the token may be limited to the restored prefixes.
        Ok(_) | Err(Error::InvalidRequest(_) | Error::Denied(_)) => {}
        Err(error) => observer.note(&format!("cannot record the restore as an event: {error}")),
    }
}

/// Warns if the cluster has more keys than were restored, because clients have written to it meanwhile.
fn warn_about_other_keys(client: &Client, restored: u64, observer: &dyn Observer) {
    // The restore is complete, so a cluster that cannot count must not make it fail.
    if let Ok(others @ 1..) = client.count(ScanOptions::default()).map(|keys| keys.saturating_sub(restored)) {
        observer.warn(&format!(
            "the cluster also has {others} keys that are not part of the restored state; to remove them, \
             use --prefix '' in place of --resume"
        ));
    }
}

fn note_expired(keys: u64, observer: &dyn Observer) {
    if keys > 0 {
        observer.note(&format!("{keys} keys have expired since the backup, and were not restored"));
    }
}

/// Warns about risky settings. For example, a test cluster's backup may lower the target cluster's replication factor.
fn warn_about_settings(plan: &Plan, client: &Client, observer: &dyn Observer) -> Result<(), BackupError> {
    let state = client.read_cluster(true)?;
    for change in &plan.changes {
        if let Change::Setting(set) = change
            && let Some(row) = all_settings().iter().find(|row| row.number == set.setting)
        {
            row.warnings(set.value, &state).iter().for_each(|warning| observer.warn(warning));
        }
    }
    Ok(())
}

/// Plans which roles, tokens and settings to restore, or returns `None` if only keys are restored. Notes what is left
/// out, and why.
fn plan_metadata(source: &Source, mode: Mode, client: &Client) -> Result<Option<Plan>, BackupError> {
    let observer = source.observer();
    let reason = match (&source.metadata, mode) {
        (_, Mode::Mix) => "--mix never restores them",
        (None, Mode::IntoEmpty | Mode::Resume) => "the backup does not contain them",
        (Some(metadata), Mode::IntoEmpty | Mode::Resume) => match Metadata::read(client)? {
            Ok(present) => {
                let plan = metadata.plan(&present);
                plan.skipped.iter().for_each(|skipped| observer.warn(skipped));
                warn_about_settings(&plan, client, observer)?;
                return Ok(Some(plan));
            }
            Err(inaccessible) => inaccessible.reason(),
        },
    };
    observer.note(&format!("restoring keys only, no roles, tokens or settings: {reason}"));
    Ok(None)
}

/// Returns the floor for the versions of restored keys. Usually the clock is past the backup's highest version, so new
/// versions also exceed those that the old cluster issued after the backup. If the old cluster's clock was ahead, every
/// restore of this backup would count up from the same version. An offset of up to 72 minutes, derived from the current
/// time, prevents that.
fn version_floor(version_max: u64, now: SystemTime) -> u64 {
    let now_us = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
    match version_max > now_us {
        true => version_max.saturating_add(now_us % (1 << 32)),
        false => version_max.max(1),
    }
}

/// Makes the cluster assign only versions above `floor`, so that a version that a client read before the backup never
/// matches a restored key.
fn advance_versions(client: &Client, floor: u64, observer: &dyn Observer) -> Result<(), BackupError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        match client.change_cluster(Change::AdvanceVersions(floor)) {
            Ok(_) => return Ok(()),
            // The cluster runs an older release or has not raised its feature version, or the token may write only the
            // restored prefixes. Only the clock then keeps new versions above the old ones.
            Err(error @ (Error::InvalidRequest(_) | Error::Denied(_))) => {
                observer.warn(&format!(
                    "restored keys may get versions that they had before, so clients must discard the \
                     versions that they hold ({error})"
                ));
                return Ok(());
            }
            Err(_) if attempts < ADVANCE_ATTEMPTS => {}
            Err(error) => return Err(nothing_restored(error.into())),
        }
    }
}

/// Writes all keys that have not expired, and counts them in `done`.
fn put_all(
    source: &Source,
    state: &mut State<'_>,
    client: &Client,
    on_timeout: OnTimeout,
    pauses: &Pauses<'_>,
    done: &AtomicU64,
) -> Result<(), BackupError> {
    let listed = source.manifest.keys;
    let total = if source.has_changes() { Total::EstimatedKeys(listed) } else { Total::Keys(listed) };
    let progress = source.observer().begin("restoring", total);
    let totals = state.read(source.times(client)?, |mut chunk| {
        // A backup has a marker if it was taken during a restore.
        chunk.retain(|record| record.key != resume::MARKER_KEY && !pauses.add(&record.key));
        pauses.begin()?;
        let count = chunk.len() as u64;
        let put = |it: Record| (it.key, it.value.unwrap_or_default(), chunks::expiry_at(it.deadline_ms));
        chunks::put(client, chunk.into_iter().map(put).collect(), on_timeout)?;
        progress(done.fetch_add(count, Ordering::Relaxed) + count);
        Ok(())
    })?;
    drop(progress);
    if totals.in_backup != listed {
        return Err(BackupError::Refused(format!(
            "the backup has {} keys, but its manifest lists {listed}: it changed during the restore",
            totals.in_backup
        )));
    }
    note_expired(totals.expired, source.observer());
    Ok(())
}

/// Extends an error with how far the restore got, and how to resume it. `time` is the time in a recovery window.
fn interrupted(failure: BackupError, done: u64, mode: Mode, time: Option<String>) -> BackupError {
    let flag = if mode == Mode::Mix { "--mix" } else { "--resume" };
    let at = time.map(|time| format!("--at {time} ")).unwrap_or_default();
    let done =
        format!("{done} keys were restored; run the command again with {at}{flag} to complete the restore");
    failure.with_outcome(&done)
}

#[cfg(test)]
mod tests {
    use kritaclient::ErrorCode;

    use super::*;

    #[test]
    fn restores_start_at_different_versions_if_the_backup_is_ahead_of_the_clock() {
        let at = |seconds| UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        let version_max = 1_800_000_000_000_000;
        let [first, second] = [1_799_990_000, 1_799_990_060].map(|now| version_floor(version_max, at(now)));
        assert!(first.min(second) > version_max && first.abs_diff(second) >= 60_000_000);
        assert_eq!(version_floor(version_max, at(1_800_000_001)), version_max);
    }

    #[test]
    fn interrupted_restore_reports_its_progress() {
        let end = |error| interrupted(error, 17, Mode::Mix, Some("T".to_owned()));
        let done = "17 keys were restored; run the command again with --at T --mix to complete the restore";
        let of_cluster = end(Error::new(ErrorCode::Unavailable, "no leader").into());
        assert!(matches!(of_cluster, BackupError::Interrupted(Error::Unavailable(_), text) if text == done));
        for kind in [BackupError::Refused, BackupError::Denied, BackupError::Unavailable] {
            let (ended, expected) = (end(kind("reason".to_owned())), kind(format!("reason; {done}")));
            assert_eq!(format!("{ended:?}"), format!("{expected:?}"));
        }
    }
}
