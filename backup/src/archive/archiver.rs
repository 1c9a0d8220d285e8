//! `backup continuous`: follows the cluster's changes, stores them every few seconds, and takes the base backups.
//!
//! The location is the archiver's only state, so it can be killed at any time. It continues the newest timeline while
//! the cluster still has the changes after that timeline's end. Otherwise it reports a gap, and starts a new timeline.
//! If an audit finds damage, it withdraws the recovery point until it has taken a new base.

use std::time::Duration;

use krita_proto::restore::WITHDRAWN_POINT_MS;
use kritaclient::blocking::Client;
use kritaclient::{Error, v1};

use super::audit::Auditor;
use super::doubt::Doubt;
use super::point::{AHEAD_MS_MAX, Point, VERSIONS_PER_MS, is_far_ahead};
use super::recorder::Recorder;
use super::source::{Cluster, Source};
use super::timeline::{Base, DESCRIPTION, Description, Timeline};
use super::{Archive, FOLDER, leases};
use crate::BackupError;
use crate::change_log::Change;
use crate::clock::{SKEW_MS_MAX, skew};
use crate::listing::{backups_in, has_encrypted_files, mark_damaged, require_location};
use crate::manifest::Manifest;
use crate::metadata::Metadata;
use crate::requirements::{check_location, check_start};
use crate::standby::{Lifetime, while_not_standby};
use crate::storage::{self, ErrorKind, Folder, Lock};

/// How often the timeline is extended while keys change, and while none does.
const BUSY_INTERVAL_MS: u64 = 2_000;
const IDLE_INTERVAL_MS: u64 = 3_500;

/// The pause after a page that has fewer than `FULL_PAGE_BYTES`. Larger pages cost the cluster less for each change.
const PAGE_PAUSE: Duration = Duration::from_millis(100);
const FULL_PAGE_BYTES: usize = 256 << 10;

/// A chunk is stored early once its changes take this much memory.
const CHUNK_BYTES: usize = 8 << 20;

/// A chunk has whole versions. One version only exceeds this size if it touches many large values.
const VERSION_BYTES_MAX: usize = 512 << 20;

/// How often the archiver checks that its timeline still exists.
const FIND_INTERVAL_MS: u64 = 10_000;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const BASE_RETRY_MS: u64 = 30_000;

/// After this many failures to list the leases, the changes are stored without them. A later chunk adds the leases.
const LEASE_ATTEMPTS: u32 = 3;

/// A problem that persists is reported this often.
const WARNING_INTERVAL_MS: u64 = 60_000;

const DISABLED: &str = "continuous backup has been disabled; run the command again to enable it";

/// The options of [`archive_continuously`].
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The time between base backups.
    pub base_interval: Duration,
    /// How long the nodes retain changes while no archiver runs.
    pub outage_max: Duration,
}

/// Archives until an error occurs that a retry cannot fix.
pub fn archive_continuously(
    location: &Folder,
    schedule: Schedule,
    client: Client,
) -> Result<(), BackupError> {
    archive(location, schedule, &client, Lifetime::OneRole)
}

/// Like [`archive_continuously`], but waits instead of failing when the cluster becomes a standby.
pub fn keep_archiving(location: &Folder, schedule: Schedule, client: Client) -> Result<(), BackupError> {
    archive(location, schedule, &client, Lifetime::Service)
}

fn archive(
    location: &Folder,
    schedule: Schedule,
    client: &Client,
    lifetime: Lifetime,
) -> Result<(), BackupError> {
    let mut first_lock = Some(lock(location)?);
    while_not_standby(client, location, lifetime, || {
        let lock = first_lock.take().map_or_else(|| lock(location), Ok)?;
        check_start(location, &client.read_cluster(true)?, client)?;
        let cluster = Cluster::enable(client.clone(), schedule.outage_max)?;
        let mut archiver = Archiver::new(location.clone(), lock, cluster, schedule.base_interval);
        location.observer().note(&format!("archiving to {location}"));
        loop {
            archiver.step()?;
        }
    })
}

/// Makes the cluster stop retaining changes for an archiver, and stop reporting a recovery point.
/// Returns false if it was already disabled.
pub fn disable_archiving(client: &Client) -> Result<bool, BackupError> {
    Ok(client.change_cluster(v1::cluster_change::Change::SetArchive(0))?.changed)
}

/// Checks that the location can take an archive, and excludes other archivers.
pub(super) fn lock(location: &Folder) -> Result<Lock, BackupError> {
    require_location(location)?;
    location.create()?;
    // A job that has lost its flags must not publish the data.
    if !location.keys().encrypts() && is_encrypted(location)? {
        let advice = "pass --recipient or --recipients-file, or use another location";
        return Err(BackupError::Refused(format!("the backups in {location} are encrypted; {advice}")));
    }
    let folder = location.child(FOLDER);
    folder.create()?;
    Ok(folder.lock(".lock", "continuous backup")?)
}

/// Whether the last timeline or the last backup of a location is encrypted.
fn is_encrypted(location: &Folder) -> Result<bool, storage::Error> {
    for backup in backups_in(location)?.complete.iter().rev() {
        match storage::Error::unless_unusable(Manifest::read(backup))? {
            Some(manifest) if manifest.is_encrypted() => return Ok(true),
            Some(_) => break,
            None if has_encrypted_files(backup)? => return Ok(true),
            None => {}
        }
    }
    Ok(Archive::open(location)?.timelines.last().is_some_and(Timeline::is_encrypted))
}

pub(super) struct Archiver<S> {
    location: Folder,
    lock: Lock,
    source: S,
    base_interval_ms: u64,
    /// `None` before the first step, and after a gap.
    run: Option<Run>,
    /// Why the last timeline has ended, until the next one has started.
    gap: Option<String>,
    /// Whether a backup is running. It may belong to a timeline that has ended.
    is_backing_up: bool,
    /// When the current problem was last reported.
    warned_ms: Option<u64>,
}

/// The archiver's progress on one timeline.
struct Run {
    recorder: Recorder,
    is_following: bool,
    is_paused: bool,
    /// The point to which the timeline is extended next, once the stream has reached it.
    goal: Option<Point>,
    /// When a goal was last chosen.
    chosen_ms: u64,
    /// When the timeline was last found in the location.
    found_ms: u64,
    base: NextBase,
    /// Whether the last base, or else the next one, has idempotency records.
    base_has_records: bool,
    auditor: Auditor,
    integrity: Integrity,
    /// The stored metadata, and the state from which a change to it can be detected.
    metadata: Option<(Metadata, v1::MetaSnapshot)>,
    metadata_index: u64,
    leases: leases::Archived,
    /// How many listings of the leases have failed in a row.
    lease_failures: u32,
    /// The last base that this run has started has every change up to this version.
    base_version: u64,
}

/// What is known about the files of the recovery point.
#[derive(Clone, Copy)]
enum Integrity {
    Intact,
    /// An audit is running. The timeline had this many bases when it started.
    Auditing {
        bases: usize,
    },
    /// Damage was found at this time, and no base has been taken since.
    Damaged {
        found_ms: u64,
    },
}

enum NextBase {
    Due {
        at_ms: u64,
    },
    /// The backup has every change up to version `after`.
    Running {
        after: u64,
    },
    /// The backup has ended. It is usable from the first goal that is chosen from now on.
    Ended {
        backup: String,
        after: u64,
    },
    /// The base is recorded once the timeline has reached it, which proves that there was no gap during the backup.
    Waiting(Base),
}

/// Why a step did not complete.
enum Problem {
    /// The changes after the timeline's end are lost.
    Gap(String),
    Transient(String),
    Fatal(BackupError),
}

impl<S: Source> Archiver<S> {
    pub(super) fn new(location: Folder, lock: Lock, source: S, base_interval: Duration) -> Self {
        let base_interval_ms = u64::try_from(base_interval.as_millis()).unwrap_or(u64::MAX);
        Self {
            location,
            lock,
            source,
            base_interval_ms,
            run: None,
            gap: None,
            is_backing_up: false,
            warned_ms: None,
        }
    }

    /// Reads one page of changes, and does what is due.
    pub(super) fn step(&mut self) -> Result<(), BackupError> {
        let run = self.run.take().map_or_else(|| self.start(), Ok);
        match run.and_then(|mut run| (self.advance(&mut run), self.run = Some(run)).0) {
            Ok(()) => {}
            Err(Problem::Fatal(failure)) => return Err(failure),
            Err(Problem::Transient(reason)) => {
                self.source.check_cluster()?;
                self.warn(&reason);
                self.source.sleep(RETRY_PAUSE);
            }
            // A cluster that becomes a standby disables continuous backup, and then discards its history.
            Err(Problem::Gap(_)) if self.is_disabled() => {
                return Err(BackupError::Refused(DISABLED.to_owned()));
            }
            Err(Problem::Gap(reason)) => {
                let end = self.run.take().map(|run| format!(" after {}", run.recorder.end()));
                self.location.observer().warn(&format!(
                    "the archive has a gap{}: {reason}; starting a new timeline with a new base backup",
                    end.unwrap_or_default()
                ));
                self.gap = Some(reason);
                self.source.sleep(RETRY_PAUSE);
            }
        }
        Ok(())
    }

    fn is_disabled(&mut self) -> bool {
        let Some(run) = &mut self.run else { return false };
        self.source.state().is_ok_and(|state| matches!(run.observe(&state), Err(Problem::Fatal(_))))
    }

    /// Continues the newest timeline if possible, and otherwise starts one.
    fn start(&mut self) -> Result<Run, Problem> {
        let (state, mut archive) = (self.source.state()?, Archive::open(&self.location)?);
        let (cluster_id, recipients) = (hex::encode(&state.cluster_id), self.location.keys().fingerprints());
        let last = archive.timelines.pop();
        let is_newest = |name: &String| last.as_ref().is_none_or(|last| *name > last.folder.name());
        if let Some((_, error)) =
            archive.unreadable.last().filter(|(name, _)| self.gap.is_none() && is_newest(name))
        {
            return Err(Problem::Gap(format!("the last timeline is unreadable ({error})")));
        }
        // The time as a standby is no gap, because the other site has archived it.
        let promotion_version = self.source.promotion_version()?;
        let is_continued = |last: &Timeline| {
            last.description.cluster_id == cluster_id
                && last.description.recipients == recipients
                && Some(last.head.end.version) > promotion_version
        };
        let (timeline, is_following) = match last.filter(|last| self.gap.is_none() && is_continued(last)) {
            Some(last) => (last, false),
            None => {
                self.source.follow(None)?;
                let start =
                    Point { version: self.source.next_page()?.resolved, time_ms: self.source.now_ms() };
                let description = Description::new(state.cluster_name, cluster_id, start, self.gap.clone());
                (Timeline::create(&self.location, description)?, true)
            }
        };
        self.gap = None;
        let last_base_ms = timeline.bases.last().map(|base| base.usable_from.time_ms);
        let manifest = timeline.bases.last().and_then(|base| Manifest::read(&timeline.backup_of(base)).ok());
        Ok(Run {
            base_has_records: manifest.is_none_or(|manifest| manifest.record_slices.is_some()),
            base: NextBase::Due {
                at_ms: last_base_ms.map_or(0, |at| at.saturating_add(self.base_interval_ms)),
            },
            metadata_index: timeline.head.metadata_index,
            recorder: Recorder::new(timeline),
            auditor: Auditor::new(self.source.now_ms()),
            integrity: Integrity::Intact,
            is_following,
            is_paused: false,
            goal: None,
            chosen_ms: 0,
            found_ms: 0,
            metadata: None,
            leases: leases::Archived::default(),
            lease_failures: 0,
            base_version: 0,
        })
    }

    fn advance(&mut self, run: &mut Run) -> Result<(), Problem> {
        self.lock.check()?;
        if self.source.now_ms().abs_diff(run.found_ms) >= FIND_INTERVAL_MS {
            if !run.recorder.timeline().folder.has(DESCRIPTION)? {
                return Err(Problem::Gap("its files have been deleted".to_owned()));
            }
            run.found_ms = self.source.now_ms();
        }
        if !run.is_following {
            // A cluster that was rolled back would accept the version, and skip the changes that it has lost.
            run.observe(&self.source.state()?)?;
            run.recorder.rewind();
            run.leases = leases::Archived::default();
            self.source.follow(Some(run.recorder.end().version))?;
            run.is_following = true;
        }
        self.tend_audit(run)?;
        self.tend_base(run);
        // Storing comes before reading, so that changes do not pile up in memory while the location fails.
        self.store(run)?;
        let (now_ms, is_idle) = (self.source.now_ms(), run.recorder.pending_bytes() == 0);
        let is_idle = is_idle && !matches!(run.base, NextBase::Ended { .. });
        let is_due =
            now_ms.abs_diff(run.chosen_ms) >= if is_idle { IDLE_INTERVAL_MS } else { BUSY_INTERVAL_MS };
        if is_due && run.goal.is_none() && !run.is_paused {
            run.chosen_ms = now_ms;
            // A failed attempt may have taken the whole interval. The stream must be read before the next one.
            self.choose_goal(run).inspect_err(|_| run.chosen_ms = self.source.now_ms())?;
            self.store(run)?;
        }
        self.read(run)
    }

    fn read(&mut self, run: &mut Run) -> Result<(), Problem> {
        let page = match self.source.next_page() {
            Ok(page) => page,
            Err(error) => {
                // Store what has been received. After a forced recovery, the cluster itself may have lost it.
                (run.is_following, run.is_paused) = (false, true);
                return self.store(run).and(Err(error.into()));
            }
        };
        let records = page.changes.into_iter().map(|change| match change {
            Change::Complete(record) => Ok(record),
            Change::ValueOmitted { version, .. } => {
                Err(Problem::Gap(format!("the cluster has no copy of a large value of version {version}")))
            }
        });
        let before = run.recorder.pending_bytes();
        run.recorder.add(records.collect::<Result<_, _>>()?, page.resolved);
        run.is_paused = page.pause.is_some();
        if run.recorder.pending_bytes() > VERSION_BYTES_MAX {
            return Err(Problem::Gap("one transaction has touched more than 512 MiB of values".to_owned()));
        }
        if let Some(reason) = page.pause {
            self.warn(&reason);
        } else if run.goal.is_none() && run.recorder.pending_bytes() - before < FULL_PAGE_BYTES {
            self.source.sleep(PAGE_PAUSE);
        }
        Ok(())
    }

    /// Chooses the present as the next goal, and stores the metadata if it has changed.
    fn choose_goal(&mut self, run: &mut Run) -> Result<(), Problem> {
        let goal = self.source.current_point()?;
        self.check_clock(run.recorder.timeline_mut(), goal)?;
        match self.store_metadata(run, goal.time_ms) {
            // Changes to keys are archived even while shard 0 is unavailable.
            Err(Problem::Transient(reason)) if run.metadata.is_some() => self.warn(&reason),
            stored => stored?,
        }
        if let NextBase::Ended { backup, after } = &run.base {
            run.base = NextBase::Waiting(Base { backup: backup.clone(), after: *after, usable_from: goal });
        }
        run.goal = Some(goal);
        Ok(())
    }

    /// Ends the timeline if the cluster's clock has gone back, because its times only rise. Records any doubt.
    fn check_clock(&self, timeline: &mut Timeline, goal: Point) -> Result<(), Problem> {
        let end = timeline.head.end;
        if goal.time_ms + SKEW_MS_MAX < end.time_ms {
            return Err(Problem::Gap(format!("the cluster's clock has gone back to {goal}")));
        }
        // The request for the goal may have been slow.
        let local_ms =
            self.source.local_ms().saturating_sub(self.source.now_ms().saturating_sub(goal.time_ms));
        if let Some(doubt) = Doubt::before(timeline.doubts.last().copied(), end, goal, local_ms) {
            timeline.put_doubt(doubt)?;
            let warning = skew(goal.time_ms, local_ms).map(|skew| format!("{skew}; correct the wrong one"));
            self.location.observer().warn(&warning.unwrap_or_else(|| doubt.to_string()));
        }
        Ok(())
    }

    fn store_metadata(&mut self, run: &mut Run, time_ms: u64) -> Result<(), Problem> {
        let state = self.source.state()?;
        check_location(&self.location, &state).map_err(Problem::Fatal)?;
        run.observe(&state)?;
        let v1::MetaSnapshot { roles, tokens, settings, feeds, indexes, mut quotas, .. } = state;
        quotas.iter_mut().for_each(|quota| quota.used_bytes = 0);
        let state =
            v1::MetaSnapshot { roles, tokens, settings, feeds, indexes, quotas, ..Default::default() };
        if run
            .metadata
            .as_ref()
            .is_none_or(|(stored, known)| *known != state || stored.has_unfinished_build())
        {
            let metadata = self.source.metadata()?;
            if run.metadata.as_ref().is_none_or(|(stored, _)| *stored != metadata) {
                run.recorder.timeline_mut().add_metadata(time_ms, &metadata)?;
            }
            run.metadata = Some((metadata, state));
        }
        Ok(())
    }

    /// Extends the timeline to the goal if the stream has reached it, or else as far as possible if that is urgent.
    fn store(&mut self, run: &mut Run) -> Result<(), Problem> {
        let (recorder, now_ms) = (&run.recorder, self.source.now_ms());
        let (resolved, is_urgent) =
            (recorder.resolved(), run.is_paused || recorder.pending_bytes() >= CHUNK_BYTES);
        let reached = run.goal.filter(|goal| goal.version <= resolved);
        let point = match reached {
            Some(goal) => goal,
            None if is_urgent && resolved > recorder.end().version => {
                let latest = run.goal.unwrap_or(Point { version: resolved, time_ms: now_ms });
                let time_ms = (resolved / VERSIONS_PER_MS).saturating_sub(AHEAD_MS_MAX).min(latest.time_ms);
                // A time of 0 keeps that of the previous chunk.
                Point { version: resolved, time_ms: if is_far_ahead(latest) { 0 } else { time_ms } }
            }
            None => return Ok(()),
        };
        // Within a backlog, the listing at the goal is enough.
        if reached == run.goal {
            self.add_leases(run, point.version)?;
        }
        let recorder = &mut run.recorder;
        recorder.store_through(point, run.metadata_index)?;
        if reached.is_none() {
            return Ok(());
        }
        if let NextBase::Waiting(base) = &run.base {
            recorder.timeline_mut().add_base(base.clone())?;
            if let Integrity::Damaged { .. } = run.integrity {
                run.integrity = Integrity::Intact;
            }
            let Base { backup, usable_from, .. } = base;
            match recorder.timeline().bases.len() {
                1 => self.location.observer().note(&format!("the recovery window starts at {usable_from}")),
                _ => self.location.observer().note(&format!("took the base backup {backup}")),
            }
            run.base = NextBase::Due { at_ms: usable_from.time_ms.saturating_add(self.base_interval_ms) };
        }
        run.goal = None;
        self.report(recorder.timeline(), run.integrity)
    }

    fn add_leases(&mut self, run: &mut Run, version: u64) -> Result<(), Problem> {
        if run.is_paused || version <= run.recorder.end().version {
            return Ok(());
        }
        match self.source.leases() {
            Ok(held) => {
                run.lease_failures = 0;
                run.recorder.insert(version, run.leases.update(held, version, run.base_version));
            }
            Err(failure) => {
                run.lease_failures = run.lease_failures.saturating_add(1);
                let reason = format!("cannot list the leases: {failure}");
                if run.lease_failures < LEASE_ATTEMPTS {
                    return Err(Problem::Transient(reason));
                }
                self.warn(&reason);
            }
        }
        Ok(())
    }

    fn report(&mut self, timeline: &Timeline, integrity: Integrity) -> Result<(), Problem> {
        let Description { start, gap, .. } = &timeline.description;
        let progress = match integrity {
            Integrity::Damaged { found_ms } => {
                v1::MetaArchiveProgress { recovery_point_ms: WITHDRAWN_POINT_MS, last_gap_ms: found_ms }
            }
            Integrity::Intact | Integrity::Auditing { .. } => v1::MetaArchiveProgress {
                recovery_point_ms: timeline.window().map_or(0, |window| window.to.time_ms),
                last_gap_ms: gap.as_ref().map_or(0, |_| start.time_ms),
            },
        };
        match self.source.report(progress).map_err(Problem::from) {
            Err(Problem::Transient(reason)) => {
                self.warn(&format!("cannot report the recovery point: {reason}"))
            }
            Ok(()) if self.warned_ms.take().is_some() => {
                self.location
                    .observer()
                    .note(&format!("the archive is complete up to {}", timeline.head.end));
            }
            reported => reported?,
        }
        Ok(())
    }

    /// Starts an audit if one is due, and collects one that has ended.
    fn tend_audit(&mut self, run: &mut Run) -> Result<(), Problem> {
        let (now_ms, timeline) = (self.source.now_ms(), run.recorder.timeline_mut());
        if let Integrity::Intact = run.integrity
            && let Some(audit) = run.auditor.due(timeline, now_ms)
        {
            self.source.start_audit(audit);
            run.integrity = Integrity::Auditing { bases: timeline.bases.len() };
        }
        let Integrity::Auditing { bases } = run.integrity else { return Ok(()) };
        let Some(result) = self.source.ended_audit() else { return Ok(()) };
        run.integrity = Integrity::Intact;
        match result {
            Ok(extent) => run.auditor.passed(extent),
            // The audited base is no longer the last one, so it may have been pruned.
            Err(_) if bases != timeline.bases.len() => {}
            Err(error) if error.is_about_file() => {
                self.location
                    .observer()
                    .warn(&format!("the archive is damaged: {error}; taking a new base backup"));
                mark_damaged(&self.location)?;
                timeline.rewrite()?;
                if let Some((metadata, _)) = &run.metadata {
                    timeline.add_metadata(timeline.head.metadata_ms, metadata)?;
                }
                // A backup that is already running may build on the damaged one, so it does not count.
                (run.base, run.metadata) = (NextBase::Due { at_ms: 0 }, None);
                run.integrity = Integrity::Damaged { found_ms: now_ms };
                self.report(timeline, run.integrity)?;
            }
            Err(error) => self.warn(&format!("cannot check the archived files: {error}")),
        }
        Ok(())
    }

    /// Starts a base backup if one is due, and collects one that has ended.
    fn tend_base(&mut self, run: &mut Run) {
        let (now_ms, observer) = (self.source.now_ms(), self.location.observer());
        if let Some(ended) = self.source.ended_backup() {
            self.is_backing_up = false;
            if let NextBase::Running { after } = run.base {
                run.base = ended.map(|backup| NextBase::Ended { backup, after }).unwrap_or_else(|reason| {
                    observer.warn(&format!("the base backup has failed, and will be retried: {reason}"));
                    NextBase::Due { at_ms: now_ms + BASE_RETRY_MS.min(self.base_interval_ms) }
                });
            }
        }
        if matches!(run.base, NextBase::Due { at_ms } if now_ms >= at_ms) && !self.is_backing_up {
            self.source.start_backup(&self.location);
            run.base_version = run.recorder.resolved();
            (self.is_backing_up, run.base) = (true, NextBase::Running { after: run.recorder.resolved() });
        }
    }

    fn warn(&mut self, reason: &str) {
        let now_ms = self.source.now_ms();
        if self.warned_ms.is_none_or(|warned_ms| now_ms.abs_diff(warned_ms) >= WARNING_INTERVAL_MS) {
            self.location.observer().warn(&format!("archiving is delayed, and will be retried: {reason}"));
            self.warned_ms = Some(now_ms);
        }
    }
}

impl Run {
    /// Checks that the cluster can continue the timeline.
    fn observe(&mut self, state: &v1::MetaSnapshot) -> Result<(), Problem> {
        if hex::encode(&state.cluster_id) != self.recorder.timeline().description.cluster_id {
            return Err(Problem::Gap("the cluster has been replaced by another".to_owned()));
        }
        if state.applied_index < self.metadata_index {
            return Err(Problem::Gap("the cluster has been rolled back".to_owned()));
        }
        let Some(archive) = state.archive else {
            return Err(Problem::Fatal(BackupError::Refused(DISABLED.to_owned())));
        };
        // While continuous backup is disabled, the history may continue, but without idempotency records.
        let head = &mut self.recorder.timeline_mut().head;
        if head.enabled_ms != 0 && head.enabled_ms != archive.enabled_ms {
            return Err(Problem::Gap("continuous backup was disabled for some time".to_owned()));
        }
        head.enabled_ms = archive.enabled_ms;
        // A base of an earlier release lacks the idempotency records, and the history has only the later ones.
        if !self.base_has_records && matches!(self.base, NextBase::Due { .. }) {
            (self.base, self.base_has_records) = (NextBase::Due { at_ms: 0 }, true);
        }
        self.metadata_index = state.applied_index;
        Ok(())
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        match error {
            Error::HistoryGone(_) => Self::Gap(format!(
                "the cluster no longer has the changes, as after a restore, a forced recovery, a long outage or a \
                 lack of disk space ({error})"
            )),
            Error::Denied(_) | Error::InvalidRequest(_) => Self::Fatal(error.into()),
            _ => Self::Transient(error.to_string()),
        }
    }
}

impl From<storage::Error> for Problem {
    fn from(error: storage::Error) -> Self {
        use ErrorKind::{Corrupt, Denied, Disk, Invalid, Key, Locked, NotFound, Unavailable};
        match error.kind() {
            // `backup prune` may have removed an empty folder.
            Disk | Unavailable | NotFound => Self::Transient(error.to_string()),
            Corrupt | Denied | Invalid | Key | Locked => Self::Fatal(error.into()),
        }
    }
}

impl From<BackupError> for Problem {
    fn from(failure: BackupError) -> Self {
        if let BackupError::Cluster(error) = failure { error.into() } else { Self::Fatal(failure) }
    }
}
