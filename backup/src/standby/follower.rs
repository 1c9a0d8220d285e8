//! `standby follow`: applies a location's archive to a standby as it grows.
//!
//! The standby record is the follower's only state, so it can be killed at any time. Before each batch, it records
//! where that ends. Its successor repeats the batch, which changes nothing if it was applied.

use std::thread::sleep;
use std::time::{Duration, Instant};

use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::v1::ClusterMode;
use kritaclient::Error;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;

use super::batches::{Batch, Batches, Position, entry_bytes};
use super::load::{is_empty, load};
use super::record::StandbyRecord;
use super::{POLL_INTERVAL, demote, refused};
use crate::BackupError;
use crate::archive::{Archive, Recovery};
use crate::feature::await_rise;
use crate::idempotency::Importer;
use crate::metadata::Metadata;
use crate::part::Record;
use crate::storage::{self, Folder};

/// The longest time for which the follower checks only its own timeline, and not for a new one.
const REOPEN_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);
/// How long a displaced follower waits to see whether it was displaced by a promotion.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

/// What to do if the cluster has data that the location's primary may lack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnDivergence {
    /// Fail, and change nothing.
    Refuse,
    /// Replace the data.
    Discard,
}

/// Makes a new or demoted cluster a standby of the location's primary, and follows until the cluster is promoted.
/// Returns at once if it has been promoted already.
pub fn follow(location: &Folder, on_divergence: OnDivergence, client: &Client) -> Result<(), BackupError> {
    await_rise(client)?;
    let (mut record, observer) = (StandbyRecord::read(client)?, location.observer());
    if record.mode == ClusterMode::Primary {
        // A service manager restarts the follower after a promotion, too.
        if record.progress.promoted_from.is_some() {
            return Ok(());
        }
        if !is_empty(client)? {
            return refused(
                "cannot follow: this cluster is a primary, and has keys; use a new cluster, or first run `kritactl \
                 standby demote`",
            );
        }
    }
    let first = await_window(location)?;
    let check = |record: &StandbyRecord<'_>| check_source(record, &first, on_divergence);
    if record.mode == ClusterMode::Primary {
        check(&record)?;
        demote(client)?;
    }
    record = StandbyRecord::read(client)?;
    check(&record)?;
    let path = location.local_path().and_then(|path| std::path::absolute(path).ok());
    record.progress.location = path.map_or_else(|| location.to_string(), |path| path.display().to_string());
    record.claim();
    record.take_over()?;
    observer.note(&format!("following {location}"));
    let (source, mut pause) = (first.cluster_id().to_owned(), RETRY_PAUSE);
    let mut follower = Follower::new(location, record, source);
    loop {
        match follower.advance() {
            Ok(recovery) => {
                pause = RETRY_PAUSE;
                let began = Instant::now();
                while began.elapsed() < REOPEN_INTERVAL && recovery.is_outdated() != Ok(true) {
                    sleep(POLL_INTERVAL);
                }
            }
            Err(failure) => {
                if !follower.recover(failure, &mut pause)? {
                    return Ok(());
                }
            }
        }
    }
}

/// Returns the latest state of a location, once its archiver has taken a base backup.
fn await_window(location: &Folder) -> Result<Recovery, BackupError> {
    if !location.list()?.iter().any(|entry| entry.name == crate::archive::FOLDER) {
        let advice = "run `kritactl backup continuous` for the primary";
        return refused(format!("cannot follow {location}: it has no continuous backup; {advice}"));
    }
    let mut note = Some("waiting for the primary's first base backup");
    loop {
        if let Some(recovery) = Archive::open(location)?.latest()? {
            return Ok(recovery);
        }
        note.take().inspect(|note| location.observer().note(note));
        sleep(RETRY_PAUSE);
    }
}

/// Fails if following this archive could destroy the only copy of some data.
fn check_source(
    record: &StandbyRecord<'_>,
    recovery: &Recovery,
    on_divergence: OnDivergence,
) -> Result<(), BackupError> {
    let (own_id, progress) = (hex::encode(record.client().cluster_id()?), &record.progress);
    if recovery.cluster_id() == own_id {
        return refused(
            "cannot follow: the location has this cluster's own archive; name that of the primary",
        );
    }
    let parent = recovery.metadata()?.and_then(|metadata| metadata.promoted_from);
    let has_all_of = |cluster_id: &str, version: Option<u64>| {
        parent
            .as_ref()
            .zip(version)
            .is_some_and(|(it, version)| it.cluster_id == cluster_id && it.version >= version)
    };
    let is_safe = match record.mode {
        ClusterMode::Primary if record.progress.promoted_from.is_none() && is_empty(record.client())? => true,
        ClusterMode::Primary => return refused("cannot follow: this cluster is now in use as a primary"),
        ClusterMode::Demoted => has_all_of(&own_id, progress.final_version),
        ClusterMode::Loading | ClusterMode::Following => {
            recovery.cluster_id() == progress.source_cluster_id
                || has_all_of(&progress.source_cluster_id, Some(progress.position.map_or(0, |it| it.version)))
        }
    };
    // After a planned switch, an archive that lacks writes is an outdated one, whatever flags a service still has.
    let may_discard = on_divergence == OnDivergence::Discard && progress.successor.is_none();
    if is_safe || may_discard || is_empty(record.client())? {
        return Ok(());
    }
    refused(format!(
        "cannot follow: this cluster may have writes that the archive as of {} lacks; after a planned switch, wait \
         for the new primary's first base backup; otherwise back up this cluster, and add --discard-data",
        recovery.point()
    ))
}

/// Advances a standby whose record it has taken over.
pub(super) struct Follower<'a> {
    location: &'a Folder,
    record: StandbyRecord<'a>,
    /// The cluster whose archive may be applied.
    source_cluster_id: String,
    /// The metadata that the standby is known to have.
    mirrored: Option<Metadata>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(location: &'a Folder, record: StandbyRecord<'a>, source_cluster_id: String) -> Self {
        Self { location, record, source_cluster_id, mirrored: None }
    }

    pub(super) fn into_record(self) -> StandbyRecord<'a> {
        self.record
    }

    /// Brings the standby to the latest state of the archive, and returns that.
    pub(super) fn advance(&mut self) -> Result<Recovery, BackupError> {
        let Some(recovery) = Archive::open(self.location)?.latest()? else {
            return refused(format!("{} has no recovery window", self.location));
        };
        if recovery.cluster_id() != self.source_cluster_id {
            return refused(format!("{} now has the archive of another cluster", self.location));
        }
        let Some(metadata) = recovery.metadata()? else { return refused("the archive has no metadata") };
        let progress = &self.record.progress;
        let is_same_source = progress.source_cluster_id == self.source_cluster_id;
        let is_continued = match progress.position.filter(|_| is_same_source) {
            Some(position) if progress.timeline == recovery.timeline_name() => {
                // Only the changes that follow may satisfy a new unique index, and they may violate a dropped one.
                self.mirror(&metadata, |change| !matches!(change, Change::CreateIndex(_)))?;
                self.apply_changes(&recovery, position)?
            }
            Some(position) if recovery.point().version < position.version => return Err(self.went_back()),
            Some(_) | None => false,
        };
        if !is_continued {
            load(&mut self.record, &recovery)?;
        }
        self.record.progress.has_indexes = self.mirror(&metadata, |_| true)?;
        self.mirrored = Some(metadata);
        self.reach(Position { version: recovery.point().version, skip: 0 }, recovery.point().time_ms)?;
        Ok(recovery)
    }

    /// Returns false if some changes are lost, but a later base has them.
    fn apply_changes(&mut self, recovery: &Recovery, start: Position) -> Result<bool, BackupError> {
        let end = recovery.point();
        if self.record.progress.pending.unwrap_or(start) > (Position { version: end.version, skip: 0 }) {
            return Err(self.went_back());
        }
        let mut changes = recovery.changes_after(start.version)?;
        let (mut batches, mut position) =
            (Batches::new(std::iter::from_fn(|| changes.next().transpose()), start), start);
        loop {
            let batch = match batches.next(self.record.progress.pending) {
                Ok(Some(batch)) => batch,
                Ok(None) => return Ok(true),
                Err(error)
                    if storage::Error::is_about_file(&error)
                        && recovery.base_version() > position.version =>
                {
                    self.location.observer().warn(&format!("{error}; loading a later base backup"));
                    return Ok(false);
                }
                Err(error) => return Err(error.into()),
            };
            position = batch.end;
            self.apply(batch)?;
            self.reach(position, recovery.time_at(position.version).max(self.record.as_of_ms))?;
        }
    }

    fn apply(&mut self, batch: Batch) -> Result<(), BackupError> {
        let (record, Batch { writes, idempotency_records, end }) = (&mut self.record, batch);
        record.progress.pending = Some(end);
        record.save()?;
        match write(record, &writes) {
            // The primary lacked the index at that time, or a value has moved between the parts of a large batch.
            Err(BackupError::Cluster(Error::UniqueViolation { .. })) => {
                record.drop_indexes(|index| index.is_unique)?;
                // The fence makes every leader learn of that.
                record.take_over()?;
                write(record, &writes)?;
            }
            written => written?,
        }
        Importer::new(record.client(), record.epoch()).import(idempotency_records.into_iter().map(Ok))
    }

    fn reach(&mut self, position: Position, as_of_ms: u64) -> Result<(), Error> {
        let record = &mut self.record;
        (record.progress.position, record.progress.pending) = (Some(position), None);
        (record.mode, record.as_of_ms) = (ClusterMode::Following, as_of_ms);
        record.save()
    }

    /// Makes those of the changes towards `wanted` that are selected.
    /// Returns false if this cluster cannot have one of the indexes.
    fn mirror(&mut self, wanted: &Metadata, is_selected: fn(&Change) -> bool) -> Result<bool, BackupError> {
        let is_known = self.mirrored.as_ref() == Some(wanted);
        if is_known && self.record.progress.has_indexes {
            return Ok(true);
        }
        // The primary may have removed the duplicates, and created the same index again.
        self.record.drop_indexes(|index| index.has_failed)?;
        let client = self.record.client();
        let present =
            Metadata::read(client)?.map_err(|cause| BackupError::Denied(cause.reason().to_owned()))?;
        let changes = wanted.mirror(&present);
        self.record.progress.has_indexes &= !changes.iter().any(|it| matches!(it, Change::CreateIndex(_)));
        let mut is_complete = true;
        for change in changes.into_iter().filter(is_selected) {
            if let Change::CreateIndex(index) = &change
                && present.lacks_tags_for(&index.fields)
            {
                if !is_known {
                    let reason = crate::metadata::NO_HASH_TAGS;
                    self.location
                        .observer()
                        .warn(&format!("the standby lacks the index {:?}: {reason}", index.name));
                }
                is_complete = false;
                continue;
            }
            // The epoch does not protect the metadata, so check that the cluster has not been promoted.
            self.record.save()?;
            client.change_cluster(change)?;
        }
        Ok(is_complete)
    }

    fn went_back(&self) -> BackupError {
        BackupError::Refused(format!("the archive in {} ends before the standby's data", self.location))
    }

    /// Takes over again after a failure, whose write may still be in flight. Returns false after a promotion.
    fn recover(&mut self, mut failure: BackupError, pause: &mut Duration) -> Result<bool, BackupError> {
        let (client, mut displaced_at) = (self.record.client(), None);
        self.mirrored = None;
        loop {
            match StandbyRecord::read(client) {
                Ok(found) if found.mode == ClusterMode::Primary => return Ok(false),
                Ok(found) if found.progress.owner != self.record.progress.owner => {
                    if displaced_at.get_or_insert_with(Instant::now).elapsed() > PROMOTION_TIMEOUT {
                        return refused("another command has taken over the standby");
                    }
                    sleep(POLL_INTERVAL);
                }
                Err(denied @ BackupError::Cluster(Error::Denied(_))) => return Err(denied),
                found => {
                    self.location
                        .observer()
                        .warn(&format!("the standby is delayed, and will retry: {failure}"));
                    sleep(std::mem::replace(pause, RETRY_PAUSE_MAX.min(2 * *pause)));
                    match found.and_then(|mut found| found.take_over().map(|_| self.record = found)) {
                        Ok(()) => return Ok(true),
                        Err(next) => failure = next,
                    }
                }
            }
        }
    }
}

fn write(record: &mut StandbyRecord<'_>, writes: &[Record]) -> Result<(), BackupError> {
    let fits_a_request = writes.iter().map(entry_bytes).sum::<usize>() <= ENTRY_BYTES_MAX;
    match fits_a_request.then(|| record.write(writes)) {
        // One shard of the primary can commit more at once than a transaction across shards can. Readers must wait.
        None | Some(Err(Error::InvalidRequest(_))) => {
            record.mode = ClusterMode::Loading;
            record.take_over()?;
            Ok(record.write_in_parts(writes)?)
        }
        Some(written) => Ok(written?),
    }
}
