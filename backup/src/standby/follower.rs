//! `standby follow`: applies a location's archive to a standby as it grows.
//!
//! The standby record is the follower's only state, so it can be killed at any time. Before each batch, it records
//! where that ends. Its successor repeats the batch, which changes nothing if it was applied.

use std::thread::sleep;

use krita_proto::v1::ClusterMode;
use kritaclient::Error;
use kritaclient::blocking::Client;

use super::batches::{Batch, Batches, Position};
use super::load::{in_chunks, load};
use super::machine::Rollback;
use super::mirror::{self, Mirror};
use super::record::StandbyRecord;
use super::source;
use super::writes::{end_watches, write_whole};
use crate::BackupError;
use crate::archive::{Archive, Recovery, Tail, leases};
use crate::error::refused;
use crate::idempotency::Importer;
use crate::storage::{self, Folder};

/// A round also checks the standby, so one starts after this many polls even if the archive has not grown.
const POLLS_PER_ROUND_MAX: u32 = 10;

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

    /// Brings the standby to the latest state of the archive.
    pub(super) fn advance(&mut self, checked: Option<Rollback>) -> Result<(), BackupError> {
        self.record.detect_rollback(checked)?;
        // Only a successful round keeps its tail, so the round after a failure reads the whole archive again.
        let polled = self.tail.take().filter(|tail| self.has_polled && !tail.is_superseded());
        self.has_polled = false;
        let wants_load = self.record.progress.is_rolled_back || self.record.progress.wants_repair;
        let mut tail = match polled.filter(|_| !wants_load) {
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
        if !is_continued || wants_load {
            if self.record.progress.is_rolled_back {
                let warning = "a forced recovery may have lost data of the standby, or a load was interrupted; \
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

    /// Copies the metadata and the missing leases from the primary itself. Must follow a round.
    pub(super) fn copy_unversioned(&mut self, primary: &Client) -> Result<(), BackupError> {
        let record = &mut self.record;
        let position = record.progress.position.expect("a round ends at a position");
        let as_of_ms = record.as_of_ms;
        let metadata = mirror::read(primary)?.with_builds(primary);
        self.mirror.before_changes(record, &metadata, as_of_ms..as_of_ms)?;
        let missing = leases::missing(primary, record.client(), position.version)?;
        in_chunks(Box::new(missing.into_iter().map(Ok)), |chunk| write_whole(record, chunk))?;
        self.mirror.after_changes(record, metadata)?;
        Ok(self.reach(position, as_of_ms)?)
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
        source::tail_of(self.location, archive, &self.source_cluster_id)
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
}
