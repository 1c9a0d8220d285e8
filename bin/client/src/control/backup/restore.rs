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

mod prefix;
mod queues;
mod reconcile;
mod resume;
mod sorter;
mod source;
mod state;
pub(super) mod time;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use clap::Args;
use krita_toolkit::chunks::{self, OnTimeout};
use kritaclient::admin::SETTINGS;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, ScanOptions, v1};
use serde_json::json;

use super::metadata::{Counts, Metadata, Plan};
use super::part::Record;
use super::storage::Location;
use super::{DecryptionOptions, REQUEST_TIMEOUT, open, with_outcome};
use crate::connection::Target;
use crate::control::changes;
use crate::failure::Failure;
use crate::note;
use crate::output::Printer;
use crate::progress::Progress;
use prefix::{PrefixRestore, Prefixes};
use queues::Pauses;
use source::Source;
use state::State;
use time::At;

/// How many times a restore tries to advance the versions of an unavailable cluster. Each attempt lasts a few seconds.
const ADVANCE_ATTEMPTS: u32 = 5;

const NOTHING_RESTORED: &str = "nothing was restored";

/// The arguments of `backup restore`.
#[derive(Args, Debug)]
pub struct RestoreArguments {
    /// One backup, or where they are all kept: a directory or s3://BUCKET/PATH.
    location: Location,
    /// Restore the state at this time: RFC 3339 with an offset, an age such as '10m ago', or 'latest'.
    #[arg(long, value_name = "TIME", default_value = "latest")]
    at: At,
    /// Restore only the keys with this prefix, into a cluster that is in use. Without --into or --mix, also delete the
    /// prefix's newer keys.
    #[arg(long)]
    prefix: Option<String>,
    /// Restore the keys of --prefix under this prefix instead, which must have no keys.
    #[arg(long, value_name = "PREFIX", requires = "prefix")]
    into: Option<String>,
    /// Decode --prefix and --into as base64.
    #[arg(long, requires = "prefix")]
    base64: bool,
    /// Merge the backup's keys into existing data, overwriting keys of the same name. Restores keys only.
    #[arg(long)]
    #[arg(visible_alias = "merge")]
    mix: bool,
    /// Continue an interrupted restore of the same state, into a cluster or the prefix of --into.
    #[arg(long, conflicts_with = "mix")]
    resume: bool,
    /// Verify the backup and show what would be restored; change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Change the keys of a prefix without asking for confirmation.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    decryption: DecryptionOptions,
}

/// Whether a restore expects an empty cluster, and whether it restores the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    /// Restores keys and metadata into a cluster without keys.
    IntoEmpty,
    /// Restores keys and metadata after an interrupted restore.
    Resume,
    /// Restores only keys, into a cluster that may already have keys.
    Mix,
}

impl RestoreArguments {
    fn mode(&self) -> Mode {
        match (self.mix, self.resume) {
            (true, _) => Mode::Mix,
            (false, true) => Mode::Resume,
            (false, false) => Mode::IntoEmpty,
        }
    }
}

pub(super) fn restore(
    arguments: &RestoreArguments,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    if arguments.resume && matches!(arguments.at, At::Ago(_)) {
        let reason = "--resume needs the exact time in --at; the interrupted restore has printed it";
        return Err(Failure::Usage(reason.to_owned()));
    }
    let prefixes = Prefixes::of(arguments)?;
    let location = open(&arguments.location, arguments.decryption.keys()?)?;
    let nothing_restored = |failure: Failure| with_outcome(failure, NOTHING_RESTORED);
    let choice = source::choose(&location, arguments.at.time_ms(now_ms)).map_err(nothing_restored)?;
    let client = &target.client()?.with_timeout(target.explicit_timeout().unwrap_or(REQUEST_TIMEOUT));
    // Verifying can take hours, so the target is checked both before and after it.
    match &prefixes {
        Some(prefixes) => prefixes.check_target(client, arguments.mode()).map_err(nothing_restored)?,
        None => check_cluster(client, arguments.mode())?,
    };
    let source = Source::open(choice).map_err(nothing_restored)?;
    if source.has_changes() && !arguments.dry_run {
        note::say(format_args!("note: restoring to {}", source.time()));
    }
    let on_timeout = target.on_timeout();
    match prefixes {
        Some(prefixes) => {
            PrefixRestore { prefixes, source: &source, arguments, client, on_timeout }.run(print)
        }
        None => restore_all(&source, arguments, client, on_timeout, print),
    }
}

/// Returns whether the cluster is empty. Fails if it must be but is not, or if the token may not read all keys.
fn check_cluster(client: &Client, mode: Mode) -> Result<bool, Failure> {
    let is_empty = client.scan(ScanOptions::default().keys_only().limit(1)).next().transpose()?.is_none();
    if !is_empty && mode == Mode::IntoEmpty {
        let reason = "cannot restore: the cluster already has keys; restore into a new cluster, or use --prefix to \
                      restore some keys, --mix to overwrite keys of the same name, or --resume after an interrupted \
                      restore";
        return Err(Failure::Refused(reason.to_owned()));
    }
    Ok(is_empty)
}

fn restore_all(
    source: &Source,
    arguments: &RestoreArguments,
    client: &Client,
    on_timeout: OnTimeout,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let (mode, dry_run) = (arguments.mode(), arguments.dry_run);
    let is_empty = check_cluster(client, mode)?;
    let mut state = source.state(Bytes::new()).map_err(|failure| with_outcome(failure, NOTHING_RESTORED))?;
    if mode == Mode::Resume && !is_empty {
        resume::check(source, &mut state, client)
            .map_err(|failure| with_outcome(failure, NOTHING_RESTORED))?;
    }
    if !dry_run {
        // Advancing the versions also waits until a new cluster has raised its feature version.
        advance_versions(client, version_floor(source.version_max(), SystemTime::now()))?;
    }
    let plan = plan_metadata(source.metadata.as_ref(), mode, client)?;
    let keys = match (dry_run, source.has_changes()) {
        (true, false) => source.manifest.keys,
        (true, true) => state.read(source.times(client)?, |_| Ok(()))?.keys,
        (false, _) => {
            let is_marked = mode != Mode::Mix && resume::mark(source, client, on_timeout)?;
            let restore = source.report();
            record(client, restore);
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
            record(client, v1::ClusterRestore { keys: Some(done), ..restore });
            if mode == Mode::Resume && !is_empty {
                warn_about_other_keys(client, done);
            }
            done
        }
    };
    let (taken_at, counts) = (source.time(), plan.as_ref().map(Plan::counts));
    let verb = if dry_run { "would restore" } else { "restored" };
    if let Some(Counts { roles, tokens, settings, feeds, indexes, quotas }) =
        counts.filter(|it| it.roles + it.tokens + it.settings + it.feeds + it.indexes + it.quotas > 0)
    {
        note::say(format_args!(
            "note: also {verb} roles: {roles}, tokens: {tokens}, settings: {settings}, feeds: {feeds}, \
             indexes: {indexes}, quotas: {quotas}"
        ));
        if indexes > 0 && !dry_run {
            note::say("note: the indexes are being built; follow them with `kritactl index list`");
        }
        if plan.as_ref().is_some_and(Plan::has_unique_index) && !dry_run {
            note::say(
                "note: a unique index can admit duplicates until it is ready; wait for that before you write",
            );
        }
        if tokens > 0 {
            note::say("note: this includes tokens that were revoked after the backup; revoke those again");
        }
    }
    print.result(
        |out| writeln!(out, "{verb} {keys} keys as of {taken_at}"),
        || {
            let backup = source.backup.to_string();
            json!({ "backup": backup, "taken_at": taken_at, "keys": keys, "dry_run": dry_run, "metadata": counts })
        },
    )?;
    Ok(())
}

/// Reports the start or the end of a restore to the cluster, which records an event. A failed report does not fail the
/// restore.
fn record(client: &Client, restore: v1::ClusterRestore) {
    match client.change_cluster(Change::RecordRestore(restore)) {
        // Older releases do not support this request, and the token may be limited to the restored prefixes.
        Ok(_) | Err(Error::InvalidRequest(_) | Error::Denied(_)) => {}
        Err(error) => note::say(format_args!("note: cannot record the restore as an event: {error}")),
    }
}

/// Warns if the cluster has more keys than were restored, because clients have written to it meanwhile.
fn warn_about_other_keys(client: &Client, restored: u64) {
    // The restore is complete, so a cluster that cannot count must not make it fail.
    if let Ok(others @ 1..) = client.count(ScanOptions::default()).map(|keys| keys.saturating_sub(restored)) {
        note::say(format_args!(
            "warning: the cluster also has {others} keys that are not part of the restored state; to remove them, \
             use --prefix '' in place of --resume"
        ));
    }
}

fn note_expired(keys: u64) {
    if keys > 0 {
        note::say(format_args!("note: {keys} keys have expired since the backup, and were not restored"));
    }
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
fn plan_metadata(metadata: Option<&Metadata>, mode: Mode, client: &Client) -> Result<Option<Plan>, Failure> {
    let reason = match (metadata, mode) {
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
                return Err(Failure::Interrupted { error, done: NOTHING_RESTORED.to_owned() });
            }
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
) -> Result<(), Failure> {
    let listed = source.manifest.keys;
    let progress = match source.has_changes() {
        true => Progress::of_estimated_keys("restoring", listed),
        false => Progress::of_keys("restoring", listed),
    };
    let totals = state.read(source.times(client)?, |mut chunk| {
        // A backup has a marker if it was taken during a restore.
        chunk.retain(|record| record.key != resume::MARKER_KEY && !pauses.add(&record.key));
        pauses.begin()?;
        let count = chunk.len() as u64;
        let put = |it: Record| (it.key, it.value.unwrap_or_default(), chunks::expiry_at(it.deadline_ms));
        chunks::put(client, chunk.into_iter().map(put).collect(), on_timeout)?;
        progress.at_or_beyond_estimate(done.fetch_add(count, Ordering::Relaxed) + count);
        Ok(())
    })?;
    drop(progress);
    if totals.in_backup != listed {
        return Err(Failure::Refused(format!(
            "the backup has {} keys, but its manifest lists {listed}: it changed during the restore",
            totals.in_backup
        )));
    }
    note_expired(totals.expired);
    Ok(())
}

/// Extends an error with how far the restore got, and how to resume it. `time` is the time in a recovery window.
fn interrupted(failure: Failure, done: u64, mode: Mode, time: Option<String>) -> Failure {
    let flag = if mode == Mode::Mix { "--mix" } else { "--resume" };
    let at = time.map(|time| format!("--at {time} ")).unwrap_or_default();
    let done =
        format!("{done} keys were restored; run the command again with {at}{flag} to complete the restore");
    with_outcome(failure, &done)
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
            let ended = interrupted(failure, 17, Mode::Mix, Some("2026-12-26T13:03:00Z".to_owned()));
            let message = ended.message().unwrap();
            assert!(
                message.starts_with(reason)
                    && message.contains("17 keys")
                    && message.contains("--at 2026-12-26T13:03:00Z --mix"),
                "{message}"
            );
            assert_eq!(ended.exit_code(), exit_code);
        }
    }
}
