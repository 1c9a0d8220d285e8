//! `standby follow`: applies a location's archive to a standby as it grows.
//!
//! The standby record is the follower's only state, so it can be killed at any time. Before each batch, it records
//! where that ends. Its successor repeats the batch, which changes nothing if it was applied.

use std::thread::sleep;
use std::time::{Duration, Instant};

use krita_proto::v1::ClusterMode;
use kritaclient::Error;
use kritaclient::blocking::Client;

use super::batches::{Batch, Batches, Position};
use super::lineage::OnDivergence;
use super::load::load;
use super::mirror::Mirror;
use super::record::StandbyRecord;
use super::source::{self, Choice};
use super::writes::{end_watches, write_whole};
use super::{POLL_INTERVAL, demote, refused};
use crate::BackupError;
use crate::archive::{Archive, Recovery, Tail};
use crate::feature::await_rise;
use crate::idempotency::Importer;
use crate::storage::{self, Folder};

/// A round also checks the standby, so one starts after this many polls even if the archive has not grown.
const POLLS_PER_ROUND_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);
/// How long a displaced follower waits to see whether it was displaced by a promotion.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes a new or demoted cluster a standby of the location's primary, and follows until the cluster is promoted.
/// Returns at once if it has been promoted already.
pub fn follow(location: &Folder, on_divergence: OnDivergence, client: &Client) -> Result<(), BackupError> {
    await_rise(client)?;
    let Some((mut record, source)) = await_source(location, on_divergence, client)? else { return Ok(()) };
    let path = location.local_path().and_then(|path| std::path::absolute(path).ok());
    record.progress.location = path.map_or_else(|| location.to_string(), |path| path.display().to_string());
    record.claim();
    record.take_over()?;
    location.observer().note(&format!("following {location}"));
    let mut pause = RETRY_PAUSE;
    let mut follower = Follower::new(location, record, source);
    loop {
        match follower.advance() {
            Ok(()) => {
                pause = RETRY_PAUSE;
                follower.await_changes();
            }
            Err(failure) => {
                if !follower.recover(failure, &mut pause)? {
                    return Ok(());
                }
            }
        }
    }
}

/// Returns the record of the read-only cluster, and the id of the cluster that it may follow; `None` if it has been
/// promoted. The choice holds for that revision of the record, so a take-over fails if another command intervenes.
fn await_source<'a>(
    location: &Folder,
    on_divergence: OnDivergence,
    client: &'a Client,
) -> Result<Option<(StandbyRecord<'a>, String)>, BackupError> {
    let mut last_note = String::new();
    loop {
        let record = StandbyRecord::read(client)?;
        let is_primary = record.mode == ClusterMode::Primary;
        // A service manager restarts the follower after a promotion, too.
        if is_primary && record.progress.promoted_from.is_some() {
            return Ok(None);
        }
        match source::choose(location, &record, on_divergence)? {
            // A new cluster can receive writes until it is demoted, so the choice is repeated afterwards.
            Choice::Follow(_) if is_primary => drop(demote(client)?),
            Choice::Follow(source) => {
                // A running follower saves its position while the location is read. That does not affect the choice of
                // its own source, which may therefore use the newer revision.
                let newer = StandbyRecord::read(client)?;
                let has_only_advanced = record.is_standby()
                    && newer.epoch() == record.epoch()
                    && newer.progress.source_cluster_id == record.progress.source_cluster_id;
                let is_same_source = source == record.progress.source_cluster_id;
                return Ok(Some((if has_only_advanced && is_same_source { newer } else { record }, source)));
            }
            Choice::Wait(note) => {
                if note != last_note {
                    location.observer().note(&note);
                    last_note = note;
                }
                sleep(RETRY_PAUSE);
            }
        }
    }
}

/// Advances a standby whose record it has taken over.
pub(super) struct Follower<'a> {
    location: &'a Folder,
    record: StandbyRecord<'a>,
    /// The cluster whose archive may be applied.
    source_cluster_id: String,
    mirror: Mirror<'a>,
    /// The timeline of the last round.
    tail: Option<Tail>,
    /// Whether that was polled since, so that the next round need not open the archive.
    has_polled: bool,
    /// The last other cluster whose archive in the location was reported.
    ignored_cluster_id: Option<String>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(location: &'a Folder, record: StandbyRecord<'a>, source_cluster_id: String) -> Self {
        Self {
            location,
            record,
            source_cluster_id,
            mirror: Mirror::new(location.observer()),
            tail: None,
            has_polled: false,
            ignored_cluster_id: None,
        }
    }

    pub(super) fn into_record(self) -> StandbyRecord<'a> {
        self.record
    }

    /// Brings the standby to the latest state of the archive.
    pub(super) fn advance(&mut self) -> Result<(), BackupError> {
        self.record.detect_rollback()?;
        // Only a successful round keeps its tail, so the round after a failure reads the whole archive again.
        let polled = self.tail.take().filter(|tail| self.has_polled && !tail.is_superseded());
        self.has_polled = false;
        let mut tail = match polled.filter(|_| !self.record.progress.is_rolled_back) {
            Some(tail) => tail,
            None => self.open()?,
        };
        let Some(metadata) = tail.metadata()? else { return refused("the archive has no metadata") };
        let recovery = tail.recovery();
        let end = recovery.point();
        let progress = &self.record.progress;
        let is_same_timeline = progress.timeline == recovery.timeline_name();
        let is_continued =
            match progress.position.filter(|_| progress.source_cluster_id == self.source_cluster_id) {
                Some(position) if end.version < position.version => return Err(self.went_back()),
                Some(position) => {
                    let period_ms = self.record.as_of_ms..end.time_ms;
                    self.mirror.before_changes(&mut self.record, &metadata, period_ms)?;
                    is_same_timeline
                        && !self.record.progress.is_rolled_back
                        && self.apply_changes(recovery, position)?
                }
                None => false,
            };
        if !is_continued {
            if self.record.progress.is_rolled_back {
                let warning = "a forced recovery may have lost data of the standby, or a repair was requested; \
                               repairing it from the archive";
                self.location.observer().warn(warning);
            }
            load(&mut self.record, recovery)?;
        }
        self.mirror.after_changes(&mut self.record, metadata)?;
        self.reach(Position { version: end.version, skip: 0 }, end.time_ms)?;
        self.tail = Some(tail);
        Ok(())
    }

    /// Waits until the archive has grown since the last round, or for a few seconds.
    pub(super) fn await_changes(&mut self) {
        let Some(tail) = &mut self.tail else { return };
        for _ in 0..POLLS_PER_ROUND_MAX {
            sleep(Tail::POLL_INTERVAL);
            let has_news = tail.poll();
            // The next round opens the archive, and reports the error if it persists.
            self.has_polled = has_news.is_ok();
            if has_news != Ok(false) {
                return;
            }
        }
    }

    fn open(&mut self) -> Result<Tail, BackupError> {
        let archive = Archive::open(self.location)?;
        if let Some(newest) = archive.newest_cluster_id()
            && newest != self.source_cluster_id
            && self.ignored_cluster_id.as_deref() != Some(newest)
        {
            self.location.observer().warn(&source::other_cluster_warning(
                self.location,
                &self.record,
                newest,
            )?);
            self.ignored_cluster_id = Some(newest.to_owned());
        }
        match Tail::new(self.location, archive, &self.source_cluster_id)? {
            Some(tail) => Ok(tail),
            None => refused(format!("{} has no recovery window of the standby's primary", self.location)),
        }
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
        write_whole(record, &writes)?;
        Importer::new(record.client(), record.epoch()).import(idempotency_records.into_iter().map(Ok))
    }

    fn reach(&mut self, position: Position, as_of_ms: u64) -> Result<(), Error> {
        let record = &mut self.record;
        assert!(!record.progress.is_rolled_back, "a standby that has lost changes must load first");
        if record.mode == ClusterMode::Loading {
            // A watch may have started on a node that did not know the mode, or may name a version in between.
            end_watches(record, position.version)?;
        }
        (record.progress.position, record.progress.pending) = (Some(position), None);
        (record.mode, record.as_of_ms) = (ClusterMode::Following, as_of_ms);
        record.save()
    }

    fn went_back(&self) -> BackupError {
        BackupError::Refused(format!("the archive in {} ends before the standby's data", self.location))
    }

    /// Takes over again after a failure, whose write may still be in flight. Returns false after a promotion.
    fn recover(&mut self, mut failure: BackupError, pause: &mut Duration) -> Result<bool, BackupError> {
        let (client, mut displaced_at) = (self.record.client(), None);
        self.mirror = Mirror::new(self.location.observer());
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
