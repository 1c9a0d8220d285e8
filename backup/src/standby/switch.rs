//! `standby promote` and `standby demote`: move the right to write from a primary to its standby.
//!
//! A planned switch demotes the primary before it promotes the standby, so at most one of them admits writes, whenever
//! the command is killed. Everything that can take long happens before the demotion.
//!
//! The highest version of the primary's fences bounds all its writes, so a switch that waits for that version loses
//! nothing. A forced promotion advances the versions a minute beyond both the archive and the clock, past the lost
//! writes. The new primary's archive names the cluster and version from which it was promoted, so a demoted cluster
//! knows whether following would discard a write.

use std::thread::sleep;
use std::time::{Duration, Instant};

use krita_proto::v1::ClusterMode;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;

use super::follower::Follower;
use super::record::{Lineage, Progress, StandbyRecord};
use super::{POLL_INTERVAL, RESTORE, refused};
use crate::archive::{Archive, VERSIONS_PER_MS};
use crate::restore::await_index;
use crate::steps::cluster_status;
use crate::{BackupError, Folder, Observer, RestoreOptions};

/// A planned switch does not demote the primary while the standby is further behind.
const LAG_MS_MAX: u64 = 15_000;
/// How long a planned switch waits for the archiver to store the primary's last writes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A forced promotion skips the versions of this much time, which the primary may have issued with a faster clock.
const SKIP_MS: u64 = 60_000;
/// How often a take-over is tried. The running follower may change the record between a read and a write.
const TAKE_OVER_ATTEMPTS: u32 = 20;

/// How a standby gets the last changes of its primary.
#[derive(Clone, Copy)]
pub enum Switch<'a> {
    /// Demote this primary, and apply all its writes from the location. Nothing is lost.
    Planned(&'a Folder, &'a Client),
    /// Apply what the location has. The primary's later writes are lost.
    Forced(&'a Folder),
    /// Keep what the standby has, because the location is lost too.
    Offline,
}

/// The options of [`promote`].
#[derive(Clone, Copy)]
pub struct Promotion<'a> {
    /// How the standby gets the last changes.
    pub switch: Switch<'a>,
    /// Promote although a unique index has duplicates, or the last batch of changes may be incomplete.
    pub allow_incomplete: bool,
    /// Receives notes and progress.
    pub observer: &'a dyn Observer,
}

/// Makes a primary read-only, and returns a version that none of its writes exceeds. It can be repeated.
pub fn demote(client: &Client) -> Result<u64, BackupError> {
    demote_for(client, None)
}

/// `successor` is the id of the standby that is about to be promoted. Only one standby can be.
fn demote_for(client: &Client, successor: Option<String>) -> Result<u64, BackupError> {
    let mut record = StandbyRecord::read(client)?;
    if record.is_standby() {
        return refused("cannot demote the cluster: it is a standby");
    }
    if let Some(wanted) = successor
        && *record.progress.successor.get_or_insert_with(|| wanted.clone()) != wanted
    {
        return refused("cannot promote the standby: the primary was demoted for another one");
    }
    if let Some(version) = record.progress.final_version {
        record.save()?;
        return Ok(version);
    }
    (record.mode, record.as_of_ms) = (ClusterMode::Demoted, cluster_status(client)?.log_time_ms);
    record.claim();
    let version = record.take_over()?;
    record.progress.final_version = Some(version);
    record.save()?;
    Ok(version)
}

/// Makes a demoted cluster admit writes again. The caller must know that no standby was promoted.
pub fn undo_demotion(client: &Client) -> Result<(), BackupError> {
    let mut record = StandbyRecord::read(client)?;
    if record.is_standby() {
        return refused("cannot undo the demotion: the cluster is a standby; use `kritactl standby promote`");
    }
    (record.mode, record.progress.final_version, record.progress.successor) =
        (ClusterMode::Primary, None, None);
    record.claim();
    record.take_over().map(drop)
}

/// Makes a standby a primary, and returns the time of its data in milliseconds since 1970. After a failure, it can be
/// repeated.
pub fn promote(client: &Client, promotion: Promotion<'_>) -> Result<u64, BackupError> {
    let record = read_standby(client)?;
    let Switch::Planned(location, primary) = promotion.switch else { return promotion.finish(client, 0) };
    if hex::encode(primary.cluster_id()?) != record.progress.source_cluster_id {
        return refused("cannot promote the standby: it follows another cluster than --primary names");
    }
    // This proves that the location and the keys that decrypt it are usable.
    Archive::open(location)?.latest()?.map(|recovery| recovery.metadata()).transpose()?;
    promotion.await_unique_indexes(client)?;
    let record = read_standby(client)?;
    let lag_ms = cluster_status(primary)?.log_time_ms.saturating_sub(record.as_of_ms);
    let is_behind = lag_ms > LAG_MS_MAX || record.progress.position.is_none();
    if is_behind && StandbyRecord::read(primary)?.mode == ClusterMode::Primary {
        return refused(format!(
            "cannot promote the standby without a long pause: it is loading, or {} s behind; check `kritactl standby \
             follow` and the primary's archiver; nothing was changed",
            lag_ms / 1_000
        ));
    }
    let promoted = demote_for(primary, Some(hex::encode(client.cluster_id()?))).and_then(|version| {
        promotion.observer.note("the primary is now read-only");
        await_archive(location, version)?;
        promotion.finish(client, version)
    });
    promoted.map_err(|failure| {
        failure.with_outcome(
            "the primary may be read-only; run the command again, or, if you are sure that no standby was \
             promoted, run `kritactl standby demote --undo` on the primary",
        )
    })
}

impl Promotion<'_> {
    /// Promotes the standby, provided that it reaches the primary's version `needed`.
    fn finish(&self, client: &Client, needed: u64) -> Result<u64, BackupError> {
        let mut record = take_over(client)?;
        if let Switch::Planned(location, _) | Switch::Forced(location) = self.switch {
            let source = record.progress.source_cluster_id.clone();
            let mut follower = Follower::new(location, record, source);
            follower.advance().map_err(|failure| match self.switch {
                Switch::Forced(_) => failure.with_outcome("if the location is lost, add --offline"),
                Switch::Planned(..) | Switch::Offline => failure,
            })?;
            record = follower.into_record();
        }
        let Some(position) = record.progress.position.filter(|position| position.version >= needed) else {
            return refused("cannot promote the standby: it has not loaded all data");
        };
        let is_whole = record.progress.has_indexes && record.progress.pending.is_none() && position.skip == 0;
        if !record.progress.has_indexes && !matches!(self.switch, Switch::Offline) && !self.allow_incomplete {
            return refused(
                "cannot promote the standby: it lacks an index that is unique per hash tag; to accept that, add \
                 --allow-incomplete",
            );
        }
        if !is_whole && !self.allow_incomplete {
            return refused(
                "cannot promote the standby without its location: the follower has stopped within a batch of \
                 changes, so some writes, idempotency keys or indexes may be missing; to accept that, add \
                 --allow-incomplete",
            );
        }
        self.await_unique_indexes(client)?;
        // Versions are fencing numbers, so they must exceed those of the writes that are lost.
        let floor = match self.switch {
            Switch::Planned(..) => position.version,
            Switch::Forced(_) | Switch::Offline => {
                let now = cluster_status(client)?.log_time_ms * VERSIONS_PER_MS;
                now.max(position.version) + SKIP_MS * VERSIONS_PER_MS
            }
        };
        client.change_cluster(Change::AdvanceVersions(floor))?;
        let Progress { owner, source_cluster_id: cluster_id, .. } = std::mem::take(&mut record.progress);
        let promoted_from = Some(Lineage { cluster_id, version: position.version });
        (record.mode, record.progress) =
            (ClusterMode::Primary, Progress { owner, promoted_from, ..Progress::default() });
        record.take_over()?;
        Ok(record.as_of_ms)
    }

    fn await_unique_indexes(&self, client: &Client) -> Result<(), BackupError> {
        let options = RestoreOptions { allow_incomplete: self.allow_incomplete, ..RESTORE };
        let indexes = client.list_indexes()?;
        let mut unfinished = indexes.iter().filter(|index| index.is_unique && !index.is_ready);
        unfinished.try_for_each(|index| await_index(client, &index.name, options, self.observer))
    }
}

fn read_standby(client: &Client) -> Result<StandbyRecord<'_>, BackupError> {
    let record = StandbyRecord::read(client)?;
    if record.is_standby() { Ok(record) } else { refused("cannot promote the cluster: it is not a standby") }
}

fn take_over(client: &Client) -> Result<StandbyRecord<'_>, BackupError> {
    let mut attempts = 0;
    loop {
        let mut record = read_standby(client)?;
        record.claim();
        attempts += 1;
        match record.take_over() {
            Err(BackupError::Cluster(kritaclient::Error::InvalidRequest(_)))
                if attempts < TAKE_OVER_ATTEMPTS => {}
            taken => return taken.map(|_| record),
        }
    }
}

fn await_archive(location: &Folder, version: u64) -> Result<(), BackupError> {
    let began = Instant::now();
    while Archive::open(location)?.latest()?.is_none_or(|recovery| recovery.point().version < version) {
        if began.elapsed() > ARCHIVE_TIMEOUT {
            return refused(format!("{location} lacks the primary's last writes; check its archiver"));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}
