//! `backup restore`: verifies a backup, advances the cluster's versions, writes the keys, and then adds the metadata.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use kritaclient::admin::SETTINGS;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, ScanOptions};
use serde_json::json;

use super::inspect::verified_for_restore;
use super::listing::backup_to_restore;
use super::manifest::{Manifest, ShardCopy};
use super::merged::Merged;
use super::metadata::{Counts, Metadata, Plan};
use super::storage::Folder;
use super::{REQUEST_TIMEOUT, SHARDS_AT_ONCE, with_outcome};
use crate::chunks::{self, ChunkWriter};
use crate::connection::{OnTimeout, Target};
use crate::control::changes;
use crate::failure::Failure;
use crate::note;
use crate::output::Printer;
use crate::progress::Progress;

/// How many times a restore tries to advance the versions of an unavailable cluster. Each attempt lasts a few seconds.
const ADVANCE_ATTEMPTS: u32 = 5;

/// The options of a restore.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoreOptions {
    pub(super) mode: Mode,
    pub(super) dry_run: bool,
}

/// Whether a restore expects an empty cluster, and whether it restores the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mode {
    /// Restores keys and metadata into a cluster without keys.
    IntoEmpty,
    /// Restores keys and metadata after an interrupted restore.
    Resume,
    /// Restores only keys, into a cluster that may already have keys.
    Mix,
}

pub(super) fn restore(
    location: &Folder,
    options: RestoreOptions,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let backup = backup_to_restore(location)?;
    let manifest =
        verified_for_restore(&backup).map_err(|error| with_outcome(error.into(), "nothing was restored"))?;
    let client = target.client()?.with_timeout(target.explicit_timeout().unwrap_or(REQUEST_TIMEOUT));
    let is_empty = client.scan(ScanOptions::default().keys_only().limit(1)).next().transpose()?.is_none();
    if !is_empty && options.mode == Mode::IntoEmpty {
        let reason = "cannot restore: the cluster already has keys; restore into a new cluster, or use --mix to \
                      overwrite keys of the same name, or --resume after an interrupted restore";
        return Err(Failure::Refused(reason.to_owned()));
    }
    if !options.dry_run {
        // Advancing the versions also waits until a new cluster has raised its feature version.
        advance_versions(&client, version_floor(manifest.version_max(), SystemTime::now()))?;
    }
    let plan = plan_metadata(&manifest, options.mode, &client)?;
    let mut keys = manifest.keys;
    if !options.dry_run {
        keys = put_all(&backup, &manifest, options.mode, &client, target.on_timeout())?;
        if let expired @ 1.. = manifest.keys - keys {
            note::say(format_args!(
                "note: {expired} keys have expired since the backup, and were not restored"
            ));
        }
        // Tokens come last, so that applications cannot connect to a partly restored cluster.
        for change in plan.iter().flat_map(|plan| &plan.changes) {
            let changed = client.change_cluster(change.clone());
            changed.map_err(|error| interrupted(error.into(), keys, options.mode))?;
        }
    }
    let (taken_at, counts) = (&manifest.taken_at, plan.as_ref().map(Plan::counts));
    let verb = if options.dry_run { "would restore" } else { "restored" };
    if let Some(Counts { roles, tokens, settings, feeds, indexes }) =
        counts.filter(|it| it.roles + it.tokens + it.settings + it.feeds + it.indexes > 0)
    {
        note::say(format_args!(
            "note: also {verb} roles: {roles}, tokens: {tokens}, settings: {settings}, feeds: {feeds}, \
             indexes: {indexes}"
        ));
        if indexes > 0 && !options.dry_run {
            note::say("note: the indexes are being built; follow them with `kritactl index list`");
        }
        if tokens > 0 {
            note::say("note: this includes tokens that were revoked after the backup; revoke those again");
        }
    }
    print.result(
        |out| writeln!(out, "{verb} {keys} keys as of {taken_at}"),
        || {
            let backup = backup.to_string();
            json!({ "backup": backup, "taken_at": taken_at, "keys": keys, "dry_run": options.dry_run,
                    "metadata": counts })
        },
    )?;
    Ok(())
}

/// Warns about risky settings. For example, a test cluster's backup may lower the target cluster's replication factor.
fn warn_about_settings(plan: &Plan, client: &Client) -> Result<(), Failure> {
    let state = client.read_cluster(true)?;
    for change in &plan.changes {
        if let Change::Setting(set) = change
            && let Some(row) = SETTINGS.iter().find(|row| row.number == set.setting)
        {
            changes::warn(row, set.value, &state);
        }
    }
    Ok(())
}

/// Plans which roles, tokens and settings to restore, or returns `None` if only keys are restored. Prints what is left
/// out, and why.
fn plan_metadata(manifest: &Manifest, mode: Mode, client: &Client) -> Result<Option<Plan>, Failure> {
    let reason = match (&manifest.metadata, mode) {
        (_, Mode::Mix) => "--mix never restores them",
        (None, Mode::IntoEmpty | Mode::Resume) => "the backup does not contain them",
        (Some(metadata), Mode::IntoEmpty | Mode::Resume) => match Metadata::read(client)? {
            Ok(present) => {
                let plan = metadata.plan(&present);
                plan.skipped.iter().for_each(|skipped| note::say(format_args!("warning: {skipped}")));
                warn_about_settings(&plan, client)?;
                return Ok(Some(plan));
            }
            Err(inaccessible) => inaccessible.reason(),
        },
    };
    note::say(format_args!("note: restoring keys only, no roles, tokens or settings: {reason}"));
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
fn advance_versions(client: &Client, floor: u64) -> Result<(), Failure> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        match client.change_cluster(Change::AdvanceVersions(floor)) {
            Ok(_) => return Ok(()),
            // The cluster runs an older release or has not raised its feature version, or the token may write only the
            // restored prefixes. Only the clock then keeps new versions above the old ones.
            Err(error @ (Error::InvalidRequest(_) | Error::Denied(_))) => {
                note::say(format_args!(
                    "warning: restored keys may get versions that they had before, so clients must discard the \
                     versions that they hold ({error})"
                ));
                return Ok(());
            }
            Err(_) if attempts < ADVANCE_ATTEMPTS => {}
            Err(error) => {
                return Err(Failure::Interrupted { error, done: "nothing was restored".to_owned() });
            }
        }
    }
}

/// Writes all keys that have not expired, and returns their number.
fn put_all(
    backup: &Folder,
    manifest: &Manifest,
    mode: Mode,
    client: &Client,
    on_timeout: OnTimeout,
) -> Result<u64, Failure> {
    let progress = Progress::of_keys("restoring", manifest.keys);
    let (next, done, expired) = (AtomicUsize::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let now_ms = client.cluster_status()?.log_time_ms;
    let work = || -> Result<(), Failure> {
        let at = |more| progress.at(done.fetch_add(more, Ordering::Relaxed) + more);
        // A chunk continues across slices, so that small slices share their requests.
        let mut writer = ChunkWriter::new(client, on_timeout, at);
        while let Some(shard) = manifest.shards.get(next.fetch_add(1, Ordering::Relaxed)) {
            expired.fetch_add(put_shard(backup, shard, &mut writer, now_ms)?, Ordering::Relaxed);
        }
        Ok(writer.flush()?)
    };
    let ended: Result<(), Failure> = thread::scope(|scope| {
        let workers: Vec<_> = (0..SHARDS_AT_ONCE).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    });
    let expired = expired.into_inner();
    match (ended, done.into_inner()) {
        (Ok(()), done) if done + expired == manifest.keys => Ok(done),
        (Ok(()), done) => Err(Failure::Refused(format!(
            "{done} keys were restored, but the manifest lists {}: the backup changed during the restore",
            manifest.keys
        ))),
        (Err(failure), done) => Err(interrupted(failure, done, mode)),
    }
}

/// Extends an error with how far the restore got, and how to resume it.
fn interrupted(failure: Failure, done: u64, mode: Mode) -> Failure {
    let flag = if mode == Mode::Mix { "--mix" } else { "--resume" };
    let done =
        format!("{done} keys were restored; run the command again with {flag} to complete the restore");
    with_outcome(failure, &done)
}

/// Writes a shard's keys, except those that have expired by `now_ms`. Returns the number of expired keys.
fn put_shard(
    backup: &Folder,
    shard: &ShardCopy,
    writer: &mut ChunkWriter<'_, impl Fn(u64)>,
    now_ms: u64,
) -> Result<u64, Failure> {
    let mut keys = Merged::new(backup, &shard.parts, true)?;
    let mut expired = 0;
    while let Some(record) = keys.next_before(None)? {
        // Skip an expired key, because writing it would remove a newer key of the same name.
        if (1..=now_ms).contains(&record.deadline_ms) {
            expired += 1;
            continue;
        }
        writer.push(record.key, record.value.unwrap_or_default(), chunks::expiry_at(record.deadline_ms))?;
    }
    Ok(expired)
}

#[cfg(test)]
mod tests {
    use std::io;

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
        for failure in [
            Failure::Krita(Error::new(ErrorCode::Unavailable, "no leader")),
            Failure::Refused("a part cannot be read".to_owned()),
            Failure::Io(io::Error::other("the disk is gone")),
        ] {
            let (reason, exit_code) = (failure.message().unwrap(), failure.exit_code());
            let reason = reason.split(';').next().unwrap();
            let ended = interrupted(failure, 17, Mode::Mix);
            let message = ended.message().unwrap();
            assert!(
                message.starts_with(reason) && message.contains("17 keys") && message.contains("--mix"),
                "{message}"
            );
            assert_eq!(ended.exit_code(), exit_code);
        }
    }
}
