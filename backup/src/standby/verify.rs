//! `standby verify` compares a standby with its primary at one version, and `standby repair` removes a difference.
//!
//! Neither cluster pauses, and no snapshot must last for the whole comparison:
//!
//! 1. Start to collect the primary's changes after a version that the standby has.
//! 2. Scan both sides, and keep the primary's record of each key that differs.
//! 3. Take a snapshot of the standby between two batches, at a version V that includes all that the scans have seen.
//! 4. Compare it with the records of step 2, overridden by the changes up to V.
//!
//! A key without such a change was constant on both sides, so step 2 holds for V. Step 4 checks every other key.

use std::collections::BTreeSet;
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use krita_proto::v1::cluster_change::Change as MetadataChange;
use krita_proto::v1::{self, ClusterMode};
use krita_toolkit::shown;
use kritaclient::blocking::{Client, Snapshot};
use kritaclient::{Error, WatchFrom};

use super::load::{in_chunks, scan, sorted};
use super::record::StandbyRecord;
use super::source::latest_of;
use super::{POLL_INTERVAL, RESTORE, mirror};
use crate::archive::{Archive, Recovery, leases};
use crate::change_log::{Change, ChangeStream as _};
use crate::clock::{SKEW_MS_MAX, local_ms};
use crate::error::refused;
use crate::live::{self, AllChanges};
use crate::metadata::{BuildState, Metadata};
use crate::part::Record;
use crate::restore::queues::keep_order;
use crate::restore::reconcile::{self, Counts, Policy};
use crate::restore::sorter::{Records, Sorter, merge};
use crate::restore::source::{Choice, Source};
use crate::steps::cluster_status;
use crate::{BackupError, Folder, Observer, RestoreOptions, Total};

/// How long a comparison waits for the standby to catch up.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The keys that are read at once. The standby's values can have any size.
const READ_KEYS: usize = 128;
/// How often the primary's changes are read during the scan, so that its history need not retain them.
const COLLECT_INTERVAL: Duration = Duration::from_secs(2);
/// Metadata has no version. It differs only if the follower has not copied it after this many checks, a second apart.
const METADATA_CHECKS: u32 = 10;
/// The last range takes all further differences.
const RANGES_MAX: usize = 100;
/// The comparison ends early once it has found this many differences.
const DIFFERENCES_MAX: u64 = 100_000;
/// The follower may change the record between a read and a write.
const REPAIR_ATTEMPTS: u32 = 20;

/// What a standby is compared with.
#[derive(Clone, Copy)]
pub enum Reference<'a> {
    /// The primary itself, which also reveals a fault of the archive.
    Primary(&'a Client),
    /// The primary's archive in this location.
    Archive(&'a Folder),
}

/// The result of [`verify`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Verification {
    /// The primary's version at which the keys were compared.
    pub version: u64,
    /// The number of keys that were scanned.
    pub keys: u64,
    /// The ranges that have differences, in key order.
    pub ranges: Vec<DifferingRange>,
    /// Whether there are too many differences to check the keys after the last range.
    pub is_truncated: bool,
    /// The roles, tokens, settings, feeds, quotas, indexes and leases that differ, such as `token shop`.
    pub metadata: Vec<String>,
}

/// Keys of which some differ.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct DifferingRange {
    /// The first key that differs.
    pub first: Bytes,
    /// The last key that differs.
    pub last: Bytes,
    /// The number of keys that the standby lacks.
    pub missing: u64,
    /// The number of keys that only the standby has.
    pub extra: u64,
    /// The number of keys with another value or deadline.
    pub changed: u64,
}

/// Compares the keys, values, deadlines and mirrored metadata, but not idempotency records. Only a comparison with
/// the primary finds missing leases. Changes nothing. Requires the backup permission on each cluster.
pub fn verify(
    standby: &Client,
    reference: Reference<'_>,
    observer: &dyn Observer,
) -> Result<Verification, BackupError> {
    let source_id = read_standby(standby)?.progress.source_cluster_id;
    let mut comparison = Comparison {
        standby,
        observer,
        timeline: None,
        has_waited: false,
        suspects: Sorter::new(),
        changes: Sorter::new(),
        result: Verification::default(),
    };
    match reference {
        Reference::Primary(primary) => {
            if hex::encode(primary.cluster_id()?) != source_id {
                return refused("cannot verify the standby: it follows another cluster than --primary names");
            }
            let snapshot = comparison.scan_primary(primary)?;
            let version = comparison.result.version;
            let primary_ms = cluster_status(primary)?.log_time_ms;
            comparison.finish(&snapshot, primary_ms..primary_ms + SKEW_MS_MAX, || {
                let mut subjects = differing_metadata(&mirror::read(primary)?.with_builds(primary), standby)?;
                let missing = leases::missing(primary, standby, version)?;
                subjects
                    .extend(missing.iter().take(RANGES_MAX).map(|it| format!("lease {}", shown(&it.key))));
                Ok(subjects)
            })
        }
        Reference::Archive(location) => {
            let latest = || latest_of(location, Archive::open(location)?, &source_id);
            let snapshot = comparison.scan_archive(latest)?;
            let end_ms = latest()?.point().time_ms;
            comparison.finish(&snapshot, end_ms..end_ms.max(local_ms()) + SKEW_MS_MAX, || {
                let Some(wanted) = latest()?.metadata()? else {
                    return refused("the archive has no metadata");
                };
                differing_metadata(&wanted, standby)
            })
        }
    }
}

/// Makes the follower, or else a promotion, compare the standby with the archive and write the differences. Returns
/// once that request is stored.
pub fn repair(client: &Client) -> Result<(), BackupError> {
    let mut attempts = 1;
    loop {
        let mut record = read_standby(client)?;
        // A load that is under way has the same effect.
        if record.progress.position.is_none()
            || record.progress.is_rolled_back
            || record.progress.wants_repair
        {
            return Ok(());
        }
        record.progress.wants_repair = true;
        match record.save() {
            Err(Error::InvalidRequest(_)) if attempts < REPAIR_ATTEMPTS => attempts += 1,
            saved => return Ok(saved?),
        }
    }
}

impl Verification {
    /// Whether nothing differs.
    pub fn is_equal(&self) -> bool {
        self.ranges.is_empty() && self.metadata.is_empty()
    }

    /// The number of keys that differ.
    pub fn differing_keys(&self) -> u64 {
        self.ranges.iter().map(|range| range.missing + range.extra + range.changed).sum()
    }

    /// Compares the next key. Each site expires keys by its own clock, so one that is due at `now_ms` counts as absent.
    fn compare(&mut self, wanted: &Record, found: Option<&Record>, now_ms: u64) {
        let contents = |it: &Record| {
            it.value.clone().zip(Some(it.deadline_ms).filter(|at_ms| !(1..=now_ms).contains(at_ms)))
        };
        match (contents(wanted), found.and_then(contents)) {
            (wanted, found) if wanted == found => {}
            (_, None) => self.range_of(&wanted.key).missing += 1,
            (None, _) => self.range_of(&wanted.key).extra += 1,
            (Some(_), Some(_)) => self.range_of(&wanted.key).changed += 1,
        }
    }

    /// Keys share a range if they are equal up to their first slash, or have none.
    fn range_of(&mut self, key: &Bytes) -> &mut DifferingRange {
        let group = |key: &Bytes| key.iter().position(|byte| *byte == b'/').map(|end| key.slice(..end));
        if self.ranges.len() < RANGES_MAX && self.ranges.last().is_none_or(|it| group(&it.last) != group(key))
        {
            self.ranges.push(DifferingRange { first: key.clone(), ..Default::default() });
        }
        let range = self.ranges.last_mut().expect("there is at least one range");
        range.last = key.clone();
        range
    }
}

struct Comparison<'a> {
    standby: &'a Client,
    observer: &'a dyn Observer,
    /// The timeline that the standby followed at the start.
    timeline: Option<String>,
    /// The primary's records of the keys that differed in the scans.
    suspects: Sorter,
    changes: Sorter,
    has_waited: bool,
    result: Verification,
}

impl Comparison<'_> {
    fn scan_primary(&mut self, primary: &Client) -> Result<Snapshot, BackupError> {
        let start = self.await_version(0)?;
        let mut collector = match Collector::start(primary, WatchFrom::AfterVersion(start), &mut self.changes)
        {
            Err(BackupError::Cluster(Error::HistoryGone(_))) => {
                let collector = Collector::start(primary, WatchFrom::Now, &mut self.changes)?;
                self.await_version(collector.resolved)?;
                collector
            }
            started => started?,
        };
        let wanted = scan(primary).for_export().map(|item| Ok(keep_order(record_of(item?))));
        let mut collected_at = Instant::now();
        self.scan(Box::new(wanted), |changes| {
            if collected_at.elapsed() >= COLLECT_INTERVAL {
                collector.catch_up(changes)?;
                collected_at = Instant::now();
            }
            Ok(())
        })?;
        collector.catch_up(&mut self.changes)?;
        let snapshot = self.snapshot(collector.last_change)?;
        collector.read(self.result.version, self.result.version, &mut self.changes)?;
        Ok(snapshot)
    }

    fn scan_archive(
        &mut self,
        latest: impl Fn() -> Result<Recovery, BackupError>,
    ) -> Result<Snapshot, BackupError> {
        let start = self.await_version(0)?;
        let recovery = latest()?;
        if self.timeline != Some(recovery.timeline_name()) || recovery.point().version < start {
            return refused(
                "cannot verify the standby: it has not loaded this timeline; see `kritactl standby status`",
            );
        }
        // With a base from before the standby's position, the comparison does not depend on the follower.
        let recovery = recovery.rewound_to(start);
        let start = recovery.point().version;
        let source = Source::open(Choice::of(recovery), RestoreOptions { dry_run: true, ..RESTORE })?;
        let mut wanted = sorted(source.state(Bytes::new())?, source.times(self.standby)?)?;
        self.await_version(start)?;
        self.scan(wanted.read()?, |_| Ok(()))?;
        let snapshot = self.snapshot(start)?;
        let mut changes = latest()?.changes_after(start)?;
        while let Some(change) = changes.next()?.filter(|change| change.version <= self.result.version) {
            // The empty key stands for an idempotency record.
            if !change.key.is_empty() {
                self.changes.push(keep_order(change))?;
            }
        }
        Ok(snapshot)
    }

    fn scan(
        &mut self,
        wanted: Records<'_>,
        mut collect: impl FnMut(&mut Sorter) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let progress = self.observer.begin("comparing", Total::UnknownKeys);
        let found = scan(self.standby).for_export();
        reconcile::compare(wanted, found, Policy::Mirror, &mut Counts::default(), |steps, counts| {
            for step in steps {
                counts.add(&step);
                self.suspects.push(detached(step.into_record()))?;
            }
            self.result.keys = counts.total();
            progress(counts.total());
            collect(&mut self.changes)
        })
    }

    /// Waits until the standby has exactly the changes up to some version from `version_min` on, and returns that.
    fn await_version(&mut self, version_min: u64) -> Result<u64, BackupError> {
        self.at_version(version_min, || Ok(())).map(|(version, ())| version)
    }

    fn snapshot(&mut self, version_min: u64) -> Result<Snapshot, BackupError> {
        let standby = self.standby;
        let (version, snapshot) =
            self.at_version(version_min, || standby.complete_snapshot(Default::default()))?;
        self.result.version = version;
        Ok(snapshot)
    }

    /// Repeats `read` until the standby has stayed at one such version during the call.
    fn at_version<T>(
        &mut self,
        version_min: u64,
        read: impl Fn() -> Result<T, Error>,
    ) -> Result<(u64, T), BackupError> {
        let began = Instant::now();
        while began.elapsed() < WAIT_MAX {
            if let Some(version) = self.settled_version()?.filter(|version| *version >= version_min) {
                let result = read()?;
                // The follower records each batch as pending before it writes.
                if self.settled_version()? == Some(version) {
                    return Ok((version, result));
                }
            }
            if !std::mem::replace(&mut self.has_waited, true) {
                self.observer.note("waiting for the standby to catch up");
            }
            sleep(POLL_INTERVAL);
        }
        Err(BackupError::Unavailable(
            "cannot verify the standby: it is loading or behind; see `kritactl standby status`".to_owned(),
        ))
    }

    fn settled_version(&mut self) -> Result<Option<u64>, BackupError> {
        let record = read_standby(self.standby)?;
        let progress = &record.progress;
        if record.mode != ClusterMode::Following || progress.is_rolled_back || progress.pending.is_some() {
            return Ok(None);
        }
        if progress.wants_repair && !record.role().is_unattended(cluster_status(self.standby)?.log_time_ms) {
            return Ok(None);
        }
        if *self.timeline.get_or_insert_with(|| progress.timeline.clone()) != progress.timeline {
            return refused("cannot verify the standby: it has loaded another timeline meanwhile; try again");
        }
        Ok(progress.position.filter(|it| it.skip == 0).map(|it| it.version))
    }

    /// The true time is within `present_ms`. A standby whose clock is beyond that has deleted keys too early.
    fn finish(
        self,
        snapshot: &Snapshot,
        present_ms: Range<u64>,
        differing: impl Fn() -> Result<BTreeSet<String>, BackupError>,
    ) -> Result<Verification, BackupError> {
        let Self { standby, suspects, changes, mut result, .. } = self;
        let now_ms = cluster_status(standby)?.log_time_ms.clamp(present_ms.start, present_ms.end);
        let mut suspects = suspects.finish()?;
        let mut changes = changes.finish()?;
        in_chunks(merge(vec![suspects.read()?, changes.read()?]), |chunk| {
            result.is_truncated = result.differing_keys() >= DIFFERENCES_MAX;
            if result.is_truncated {
                return Ok(());
            }
            for part in chunk.chunks(READ_KEYS) {
                let found = snapshot.get_records(part.iter().map(|it| it.key.clone()).collect());
                for (wanted, found) in part.iter().zip(found) {
                    result.compare(
                        wanted,
                        found?.map(|it| record_of((wanted.key.clone(), it))).as_ref(),
                        now_ms,
                    );
                }
            }
            Ok(())
        })?;
        let mut lasting = differing()?;
        for _ in 1..METADATA_CHECKS {
            if !lasting.is_empty() {
                sleep(Duration::from_secs(1));
                lasting = &lasting & &differing()?;
            }
        }
        Ok(Verification { metadata: lasting.into_iter().collect(), ..result })
    }
}

/// Reads the changes of the primary.
struct Collector {
    stream: AllChanges,
    /// Every change up to this version has been read.
    resolved: u64,
    /// The version of the last change that was kept.
    last_change: u64,
}

impl Collector {
    fn start(primary: &Client, from: WatchFrom, changes: &mut Sorter) -> Result<Self, BackupError> {
        let mut collector =
            Self { stream: AllChanges::start_from(primary, from)?, resolved: 0, last_change: 0 };
        collector.catch_up(changes)?;
        Ok(collector)
    }

    fn catch_up(&mut self, changes: &mut Sorter) -> Result<(), BackupError> {
        let present = self.stream.current_version()?;
        self.read(present, u64::MAX, changes)
    }

    /// Reads at least up to version `through`, and keeps the changes up to `version_max`.
    fn read(&mut self, through: u64, version_max: u64, changes: &mut Sorter) -> Result<(), BackupError> {
        while self.resolved < through {
            let page;
            (page, self.resolved) = self.stream.next_page()?;
            for change in page {
                let Change::Complete(record) = change else {
                    return refused(
                        "cannot verify the standby: the primary has not kept a value; start its archiver",
                    );
                };
                if record.version <= version_max {
                    self.last_change = record.version;
                    changes.push(detached(keep_order(record)))?;
                }
            }
        }
        Ok(())
    }
}

fn read_standby(client: &Client) -> Result<StandbyRecord<'_>, BackupError> {
    let record = StandbyRecord::read(client)?;
    if record.is_standby() {
        Ok(record)
    } else {
        refused("the cluster must be a standby; see `kritactl standby status`")
    }
}

fn record_of((key, found): (Bytes, kritaclient::Record)) -> Record {
    live::record(key, found.version, found.value, found.deadline)
}

/// Copies a record, which would otherwise keep its whole page in memory.
fn detached(record: Record) -> Record {
    Record {
        key: Bytes::copy_from_slice(&record.key),
        value: record.value.as_deref().map(Bytes::copy_from_slice),
        ..record
    }
}

fn differing_metadata(wanted: &Metadata, standby: &Client) -> Result<BTreeSet<String>, BackupError> {
    let mut subjects = BTreeSet::from_iter(wanted.mirror(&mirror::read(standby)?).iter().map(subject_of));
    for index in standby.list_indexes()?.iter().filter(|index| index.has_failed) {
        if wanted.build_of(&index.name).is_some_and(|it| it.state == BuildState::Ready) {
            subjects.insert(format!("index {}", index.name));
        }
    }
    Ok(subjects)
}

fn subject_of(change: &MetadataChange) -> String {
    use MetadataChange::{
        CreateFeed, CreateIndex, CreateRole, DeleteFeed, DeleteQuota, DeleteRole, DropIndex, RestoreToken,
        RevokeToken, SetQuota, UpdateFeed,
    };
    match change {
        CreateRole(v1::ClusterRole { name, .. }) | DeleteRole(name) => format!("role {name}"),
        RestoreToken(v1::MetaToken { name, .. }) | RevokeToken(name) => format!("token {name}"),
        CreateIndex(index) | DropIndex(index) => format!("index {}", index.name),
        CreateFeed(v1::MetaFeed { prefix, .. })
        | UpdateFeed(v1::MetaFeed { prefix, .. })
        | DeleteFeed(prefix) => format!("feed {}", shown(prefix)),
        SetQuota(v1::MetaSetQuota { prefix, .. }) | DeleteQuota(prefix) => format!("quota {}", shown(prefix)),
        _setting => "settings".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: String, deadline_ms: u64) -> Record {
        Record { deadline_ms, ..Record::new(key.into(), 1, "value".into()) }
    }

    #[test]
    fn deadline_is_compared_until_it_has_passed() {
        let mut result = Verification::default();
        result.compare(&put("a".into(), 10), None, 10);
        assert!(result.is_equal());
        result.compare(&put("b".into(), 11), None, 10);
        result.compare(&put("c".into(), 11), Some(&put("c".into(), 12)), 10);
        result.compare(&put("d".into(), 10), Some(&put("d".into(), 0)), 10);
        let expected =
            DifferingRange { first: "b".into(), last: "d".into(), missing: 1, extra: 1, changed: 1 };
        assert_eq!(result.ranges, [expected]);
    }

    #[test]
    fn bounded_ranges_cover_every_difference() {
        let mut result = Verification::default();
        (100..400).for_each(|tenant| result.compare(&put(format!("{tenant}/key"), 0), None, 0));
        assert_eq!((result.ranges.len(), result.differing_keys()), (RANGES_MAX, 300));
        assert_eq!(result.ranges[RANGES_MAX - 1].last, "399/key");
    }
}
