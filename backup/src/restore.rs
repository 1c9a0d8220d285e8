//! `backup restore`: restores all keys and the metadata into a new cluster, or one prefix into a live cluster.
//!
//! The target is checked first, and then every file that is needed. A restore of all keys then advances the cluster's
//! versions, writes the keys, adds the metadata, waits for the indexes, and finally adds the tokens.
//!
//! | module | purpose |
//! |---|---|
//! | [`time`] | parses `--at` |
//! | [`source`] | chooses and verifies the backup and the archived changes |
//! | [`state`] | applies the changes to the backup's keys |
//! | [`sorter`] | sorts in bounded memory |
//! | [`mod@record`] | the record of a restore in shard 0 |
//! | [`resume`] | tracks an unfinished restore, and checks `--resume` against it |
//! | [`prefix`] | restores a prefix |
//! | [`reconcile`] | finds and writes the differences from a live cluster |
//! | [`quotas`] | frees space first, so that a storage quota admits the other writes |
//! | [`queues`] | pauses queues, and keeps their order |
//! | [`counters`] | compares spread counters as whole values |

mod counters;
pub(super) mod prefix;
pub(super) mod queues;
mod quotas;
pub(super) mod reconcile;
pub(super) mod record;
mod resume;
pub(super) mod sorter;
pub(super) mod source;
pub(super) mod state;
pub(super) mod time;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use krita_proto::restore::{Phase, Progress};
use krita_proto::v1::MetaRestore;
use krita_proto::v1::backup_step::Step;
use krita_proto::v1::cluster_change::Change;
use krita_toolkit::chunks::{self, OnTimeout};
use krita_toolkit::counters::{Counters, replace};
use krita_toolkit::queues::is_skipped;
use kritaclient::admin::all_settings;
use kritaclient::blocking::Client;
use kritaclient::{Error, ScanOptions, is_queue_key, v1};

use crate::archive::point::VERSIONS_PER_MS;
use crate::idempotency::{self, Importer};
use crate::metadata::{Counts, Metadata, NOT_ADMIN, Plan};
use crate::part::Record;
use crate::steps::cluster_status;
use crate::{BackupError, Observer, Total};
use queues::Pauses;
use record::RestoreRecord;
use resume::{Remaining, Tracker};
use source::{Choice, Source};
use state::State;

/// How many times a restore tries to advance the versions of an unavailable cluster. Each attempt lasts a few seconds.
const ADVANCE_ATTEMPTS: u32 = 5;

/// A restore fails if the build of an index makes no progress for this long.
const INDEX_STALL_MAX: Duration = Duration::from_secs(600);

/// The options of a restore.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions {
    /// What to do about the keys that the target already has.
    pub mode: Mode,
    /// Verify and count, but change nothing.
    pub dry_run: bool,
    /// Whether to retry a write that has timed out.
    pub on_timeout: OnTimeout,
    /// Finish a restore of all keys although some metadata cannot be restored, or a unique index has duplicates.
    pub allow_incomplete: bool,
    /// Leave out the keys of queues if keys are merged or renamed, instead of failing.
    pub skip_queues: bool,
}

/// What the operator must accept before a restore of all keys changes the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Risk<'a> {
    /// The cluster has keys, which those of the same name in the backup replace.
    OverwritesKeys,
    /// These tokens may have been revoked since an earlier restore.
    RevivesTokens(&'a [String]),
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
    let is_empty =
        client.scan(ScanOptions::default().keys_only().per_key().limit(1)).next().transpose()?.is_none();
    if !is_empty && mode == Mode::IntoEmpty {
        let reason = "cannot restore: the cluster already has keys; restore into a new cluster, or use --prefix to \
                      restore some keys, --mix to overwrite keys of the same name, or --resume after an interrupted \
                      restore";
        return Err(BackupError::Refused(reason.to_owned()));
    }
    Ok(is_empty)
}

/// Restores all keys, and the metadata if the backup has it and the token may add it. This is not atomic: an error
/// says how many keys were written, and how to continue. If `confirm` fails, nothing is changed.
pub fn restore_all(
    choice: Choice,
    options: RestoreOptions,
    client: &Client,
    confirm: impl Fn(Risk<'_>) -> Result<(), BackupError>,
) -> Result<Restored<Option<Counts>>, BackupError> {
    let RestoreOptions { mode, dry_run, .. } = options;
    // Verifying can take hours, so the target is checked both before and after it.
    check_cluster(client, mode)?;
    let source = &Source::open(choice, options).map_err(nothing_restored)?;
    let (mut state, observer) = (source.state(Bytes::new()).map_err(nothing_restored)?, source.observer());
    let present = Metadata::read(client)?;
    let query = MetaRestore { keys_only: present.is_none(), ..source.query() };
    let (record, is_empty) = (RestoreRecord::read(client, query)?, check_cluster(client, mode)?);
    let remaining = match mode == Mode::Resume && !is_empty {
        true => resume::check(&record, source, &mut state, options, client).map_err(nothing_restored)?,
        false => Remaining::Everything,
    };
    if remaining == Remaining::Nothing {
        observer.note("this restore has already finished, so nothing is changed");
        return Ok(source.restored(count_keys(source, &mut state, client)?, None));
    }
    let plan = plan_metadata(source, present, options, client).map_err(nothing_restored)?;
    let skipped = match mode {
        Mode::Mix => count_skipped(source, &mut state, options, client).map_err(nothing_restored)?,
        Mode::IntoEmpty | Mode::Resume => 0,
    };
    let keys = if dry_run {
        count_keys(source, &mut state, client)?.saturating_sub(skipped)
    } else {
        let has_ended = matches!(record.progress, Progress::Finished | Progress::OtherEnded);
        let may_repeat = remaining == Remaining::PerhapsMetadata || mode == Mode::Resume && has_ended;
        if mode == Mode::Mix && !is_empty {
            confirm(Risk::OverwritesKeys)?;
        } else if let Some(plan) = plan.as_ref().filter(|plan| may_repeat && !plan.new_tokens.is_empty()) {
            confirm(Risk::RevivesTokens(&plan.new_tokens))?;
        }
        let changes = plan.as_ref().map_or(&[][..], |plan| &plan.changes);
        let keys = Writer { source, client, options, remaining }.run(record, &mut state, changes)?;
        if mode == Mode::Resume && !is_empty {
            warn_about_other_keys(client, keys, observer);
        }
        keys
    };
    if query.needs_archiver
        && mode != Mode::Mix
        && !client.read_cluster(true).is_ok_and(|it| it.archive.is_some())
    {
        observer.note(
            "the source had a continuous backup; run `kritactl backup continuous` for this cluster too",
        );
    }
    Ok(source.restored(keys, plan.map(|plan| note_metadata(&plan, options, observer))))
}

fn count_keys(source: &Source, state: &mut State<'_>, client: &Client) -> Result<u64, BackupError> {
    match source.has_changes() {
        true => Ok(state.read(source.times(client)?, |_| Ok(()))?.keys),
        false => Ok(source.manifest.keys),
    }
}

/// Counts the keys of queues. Fails at the first, unless the options leave them out.
fn count_skipped(
    source: &Source,
    state: &mut State<'_>,
    options: RestoreOptions,
    client: &Client,
) -> Result<u64, BackupError> {
    let skipped = AtomicU64::new(0);
    state.read(source.times(client)?, |chunk| {
        for record in chunk {
            let is_left_out =
                is_skipped(&[&record.key[..]], options.skip_queues).map_err(BackupError::Refused)?;
            skipped.fetch_add(u64::from(is_left_out), Ordering::Relaxed);
        }
        Ok(())
    })?;
    Ok(skipped.into_inner())
}

/// The steps of a restore of all keys that change the cluster.
struct Writer<'a> {
    source: &'a Source,
    client: &'a Client,
    options: RestoreOptions,
    remaining: Remaining,
}

impl Writer<'_> {
    /// Returns the number of restored keys.
    fn run(
        &self,
        found: RestoreRecord<'_>,
        state: &mut State<'_>,
        changes: &[Change],
    ) -> Result<u64, BackupError> {
        let Self { source, client, options: RestoreOptions { mode, on_timeout, .. }, remaining } = *self;
        let (observer, event) = (source.observer(), source.report());
        // The comparison and the confirmation may have taken long.
        found.expect(found.progress).map_err(nothing_restored)?;
        let tracker = match mode {
            Mode::Mix => Tracker::Nowhere,
            Mode::IntoEmpty | Mode::Resume => Tracker::begin(found, remaining, source, client, on_timeout)?,
        };
        record(client, observer, event);
        let (done, pauses) = (AtomicU64::new(0), Pauses::new(client, on_timeout));
        let written = self.put_all(state, &tracker, &pauses, &done).and_then(|()| {
            if remaining == Remaining::Everything {
                self.put_idempotency_records(&tracker)?;
            }
            tracker.enter(Phase::Indexes)?;
            self.add_metadata(changes)?;
            pauses.end()?;
            Ok(tracker.finish(client, on_timeout)?)
        });
        let (done, time) = (done.into_inner(), source.has_changes().then(|| source.time()));
        let next_mode = if matches!(tracker, Tracker::Nowhere) { Mode::Mix } else { Mode::Resume };
        written.map_err(|failure| interrupted(failure, done, next_mode, time))?;
        record(client, observer, v1::ClusterRestore { keys: Some(done), ..event });
        Ok(done)
    }

    /// Writes all keys that have not expired, unless an earlier run has, and counts them in `done`.
    fn put_all(
        &self,
        state: &mut State<'_>,
        tracker: &Tracker<'_>,
        pauses: &Pauses<'_>,
        done: &AtomicU64,
    ) -> Result<(), BackupError> {
        let (Self { source, client, options, .. }, writes) = (self, self.remaining == Remaining::Everything);
        if writes {
            let floor = version_floor(source.version_max(), SystemTime::now());
            advance_versions(client, floor, *options, source.observer())?;
        }
        let listed = source.manifest.keys;
        let total = if source.has_changes() { Total::EstimatedKeys(listed) } else { Total::Keys(listed) };
        let progress = source.observer().begin("restoring", total);
        let counters = Mutex::new(Counters::default());
        let totals = state.read(source.times(client)?, |mut chunk| {
            chunk.retain(|record| options.mode != Mode::Mix || !is_queue_key(&record.key));
            // A backup has a marker if it was taken during a restore.
            chunk.retain(|record| record.key != resume::MARKER_KEY && !pauses.add(&record.key));
            let count = chunk.len() as u64;
            // In the other modes, the cluster has no cells but those of the backup.
            if options.mode == Mode::Mix {
                let mut counters = counters.lock().unwrap_or_else(PoisonError::into_inner);
                for record in std::mem::take(&mut chunk) {
                    let value = record.value.as_deref().unwrap_or_default();
                    if !counters.take(&record.key, value, record.deadline_ms).map_err(BackupError::Refused)? {
                        chunk.push(record);
                    }
                }
            }
            let put = |it: Record| (it.key, it.value.unwrap_or_default(), chunks::expiry_at(it.deadline_ms));
            if writes {
                tracker.check()?;
                pauses.begin()?;
                chunks::put(client, chunk.into_iter().map(put).collect(), options.on_timeout)?;
            }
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
        let counters = counters.into_inner().unwrap_or_else(PoisonError::into_inner);
        replace(client, counters.iter(), true, options.on_timeout)?;
        note_expired(totals.expired, source.observer());
        Ok(())
    }

    /// The records follow the keys, so that an abandoned restore never confirms a write that it lacks.
    fn put_idempotency_records(&self, tracker: &Tracker<'_>) -> Result<(), BackupError> {
        let Self { source, client, options, .. } = *self;
        tracker.check()?;
        if let Tracker::Record(_) = tracker {
            // The cluster may have served writes that the restored state lacks, before its keys were deleted.
            idempotency::delete_all(client, 0)?;
        }
        let mut records = source.idempotency_records()?.peekable();
        if records.peek().is_none() {
            return Ok(());
        }
        let reason = match client.backup_step(Step::RecordSlices(source.record_slices()), 0) {
            Ok(_) => return Importer::new(client, 0).import(records),
            Err(error @ (Error::InvalidRequest(_) | Error::Denied(_))) => error,
            Err(error) => return Err(error.into()),
        };
        let risk = format!(
            "cannot restore the idempotency keys, so a retried write would be applied again: {reason}"
        );
        if options.mode != Mode::Mix && !options.allow_incomplete {
            return Err(BackupError::Refused(format!("{risk}; to accept that, add --allow-incomplete")));
        }
        source.observer().warn(&risk);
        Ok(())
    }

    fn add_metadata(&self, changes: &[Change]) -> Result<(), BackupError> {
        // Tokens come last, because a cluster without the record does not reject applications.
        let (tokens, others): (Vec<_>, Vec<_>) =
            changes.iter().partition(|it| matches!(it, Change::RestoreToken(_)));
        let apply = |change: &Change| match self.client.change_cluster(change.clone()) {
            // Repeating the restore would meet the same refusal.
            Err(error @ Error::InvalidRequest(_)) if self.options.allow_incomplete => {
                self.source.observer().warn(&format!("some metadata is not restored: {error}"));
                Ok(false)
            }
            applied => applied.map(|_| true),
        };
        let mut indexes = Vec::new();
        for change in others {
            if let (true, Change::CreateIndex(index)) = (apply(change)?, change) {
                indexes.push(&index.name);
            }
        }
        indexes
            .into_iter()
            .try_for_each(|name| await_index(self.client, name, self.options, self.source.observer()))?;
        Ok(tokens.into_iter().try_for_each(|token| apply(token).map(drop))?)
    }
}

/// Waits until an index is built. Fails if it has duplicates, unless the options allow that.
pub(crate) fn await_index(
    client: &Client,
    name: &str,
    options: RestoreOptions,
    observer: &dyn Observer,
) -> Result<(), BackupError> {
    let (progress, mut built) = (observer.begin("indexing", Total::PerMille), (0, 0));
    loop {
        let before = built;
        let waited = client.wait_for_index_with(name, INDEX_STALL_MAX, |index| {
            built = (index.keys_built, index.progress_per_mille);
            progress(index.progress_per_mille.into());
        });
        match waited {
            Err(Error::Unavailable(_)) if built != before => continue,
            Err(error @ Error::IndexBuildFailed { .. }) if options.allow_incomplete => {
                observer.warn(&error.to_string());
            }
            Err(error @ Error::IndexBuildFailed { .. }) => {
                let advice = "to do without the index, add --allow-incomplete";
                return Err(BackupError::Refused(format!("{error}; {advice}")));
            }
            waited => drop(waited?),
        }
        return Ok(());
    }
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
    if !plan.new_tokens.is_empty() {
        observer.note("this includes tokens that were revoked after the backup; revoke those again");
    }
    counts
}

/// Reports the start or the end of a restore to the cluster, which records an event. A failed report does not fail the
/// restore.
fn record(client: &Client, observer: &dyn Observer, restore: v1::ClusterRestore) {
    match client.change_cluster(Change::RecordRestore(restore)) {
        // The token may be limited to the restored prefixes.
        Ok(_) | Err(Error::Denied(_)) => {}
        Err(error) => observer.note(&format!("cannot record the restore as an event: {error}")),
    }
}

/// Warns if the cluster has more keys than were restored, because clients have written to it meanwhile.
fn warn_about_other_keys(client: &Client, restored: u64, observer: &dyn Observer) {
    // The restore is complete, so a cluster that cannot count must not make it fail.
    if let Ok(others @ 1..) =
        client.count(ScanOptions::default().per_key()).map(|keys| keys.saturating_sub(restored))
    {
        observer.warn(&format!(
            "the cluster also has {others} keys that are not part of the restored state; to remove them, \
             use --prefix :all: in place of --resume"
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
/// out, and why. Fails if the cluster would lack some of the metadata.
fn plan_metadata(
    source: &Source,
    present: Option<Metadata>,
    options: RestoreOptions,
    client: &Client,
) -> Result<Option<Plan>, BackupError> {
    let observer = source.observer();
    let omit = |reason: &str| match options.allow_incomplete {
        true => Ok(()),
        false => Err(BackupError::Refused(format!(
            "cannot restore all metadata: {reason}, or add --allow-incomplete"
        ))),
    };
    let reason = match (&source.metadata, present) {
        _ if options.mode == Mode::Mix => "--mix never restores them",
        (None, _) => "the backup does not contain them",
        (Some(metadata), Some(present)) => {
            let mut metadata = metadata.clone();
            match if metadata.has_tokens() { source.later_metadata() } else { Ok(None) } {
                Ok(None) => {}
                Ok(Some((later_ms, later))) => {
                    for name in metadata.revoke_as(&later, later_ms) {
                        observer.note(&format!("token {name:?} is not restored: it was revoked later"));
                    }
                }
                Err(error) => {
                    omit(&format!("cannot tell which tokens were revoked later: {error}; correct that"))?;
                    observer.warn("the tokens are not restored, because they may have been revoked");
                    metadata.drop_tokens();
                }
            }
            let mut plan = metadata.plan(&present);
            crate::requirements::skip_unmet(&mut plan, client)?;
            plan.skipped.iter().for_each(|skipped| observer.warn(skipped));
            if plan.is_incomplete {
                omit("resolve the warnings")?;
            }
            warn_about_settings(&plan, client, observer)?;
            return Ok(Some(plan));
        }
        (Some(metadata), None) if !metadata.has_constraints() => NOT_ADMIN,
        (Some(_), None) => omit(NOT_ADMIN).map(|()| NOT_ADMIN)?,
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
fn advance_versions(
    client: &Client,
    floor: u64,
    options: RestoreOptions,
    observer: &dyn Observer,
) -> Result<(), BackupError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        match client.change_cluster(Change::AdvanceVersions(floor)) {
            Ok(_) => return Ok(()),
            // The token may write only the restored prefixes. Only the clock then keeps new versions above the old
            // ones.
            Err(error @ Error::Denied(_)) => {
                if floor / VERSIONS_PER_MS < cluster_status(client)?.log_time_ms {
                    return Ok(());
                }
                let risk = format!("restored keys may get versions that clients still hold ({error})");
                if !options.allow_incomplete {
                    let advice = "use an admin token, or accept that with --allow-incomplete";
                    return Err(BackupError::Refused(format!("{risk}; {advice}")));
                }
                observer.warn(&risk);
                return Ok(());
            }
            Err(_) if attempts < ADVANCE_ATTEMPTS => {}
            Err(error) => return Err(error.into()),
        }
    }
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
