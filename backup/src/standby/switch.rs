//! `standby promote` and `standby demote`: move the right to write from a primary to its standby.
//!
//! A planned switch demotes the primary, applies its last writes to the standby, commits the `handover` in the
//! primary's record, and only then promotes the standby. So at most one of them admits writes, whenever the command is
//! killed or the demotion is undone. Everything that can take long happens before the demotion.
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

use super::census::Census;
use super::follower::Follower;
use super::mirror::await_unique_indexes;
use super::record::{Lineage, Progress, StandbyRecord};
use super::source::latest_of;
use super::{POLL_INTERVAL, refused};
use crate::archive::{Archive, VERSIONS_PER_MS};
use crate::steps::cluster_status;
use crate::{BackupError, Folder, Observer};

/// A planned switch does not demote the primary while the standby is further behind.
const LAG_MS_MAX: u64 = 15_000;
/// How often a planned switch replays the archive after a repair, to get within that lag.
const CATCH_UP_ROUNDS: u32 = 5;
/// How long a planned switch waits for the archiver to store the primary's last writes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A forced promotion skips the versions of this much time, which the primary may have issued with a faster clock.
const SKIP_MS: u64 = 60_000;
/// How often a take-over is tried. The running follower may change the record between a read and a write.
const TAKE_OVER_ATTEMPTS: u32 = 20;

const NOT_LOADED: &str = "cannot promote the standby: it has not loaded all data";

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
    /// Promote although a unique index has duplicates, or some changes may be missing.
    pub allow_incomplete: bool,
    /// Receives notes and progress.
    pub observer: &'a dyn Observer,
}

/// Makes a primary read-only, and returns a version that none of its writes exceeds. It can be repeated.
pub fn demote(client: &Client) -> Result<u64, BackupError> {
    demote_for(client, None)
}

/// `successor` is the id of the standby that is about to be promoted. Only one standby can be.
fn demote_for(client: &Client, successor: Option<&str>) -> Result<u64, BackupError> {
    let mut record = StandbyRecord::read(client)?;
    if record.is_standby() {
        return refused("cannot demote the cluster: it is a standby");
    }
    if let Some(successor) = successor {
        record.progress.offer_handover(successor)?;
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

/// Makes a demoted cluster admit writes again, and so cancels a planned switch. Fails if that switch has committed.
/// The caller must know that no standby was promoted by force.
pub fn undo_demotion(client: &Client) -> Result<(), BackupError> {
    resume_writes(StandbyRecord::read(client)?)
}

/// Like [`undo_demotion`], but also after a planned switch. The caller must know that the new primary is lost.
pub fn force_undo_demotion(client: &Client) -> Result<(), BackupError> {
    let mut record = StandbyRecord::read(client)?;
    record.progress.successor = None;
    resume_writes(record)
}

fn resume_writes(mut record: StandbyRecord<'_>) -> Result<(), BackupError> {
    if record.is_standby() {
        return refused("cannot undo the demotion: the cluster is a standby; use `kritactl standby promote`");
    }
    record.progress.revoke_handover()?;
    record.mode = ClusterMode::Primary;
    record.claim();
    record.take_over().map(drop)
}

/// Makes a standby a primary, and returns the time of its data in milliseconds since 1970. After a failure, it can be
/// repeated.
pub fn promote(client: &Client, promotion: Promotion<'_>) -> Result<u64, BackupError> {
    let Switch::Planned(location, primary) = promotion.switch else {
        let (record, reached) = promotion.prepare(client)?;
        return become_primary(record, reached);
    };
    let primary_id = hex::encode(primary.cluster_id()?);
    let standby_id = hex::encode(client.cluster_id()?);
    promotion.check_switch(client, location, primary)?;
    let version = demote_for(primary, Some(&standby_id)).map_err(unfinished)?;
    promotion.observer.note("the primary is now read-only");
    let last_write = Lineage { cluster_id: primary_id, version, is_incomplete: false };
    await_archive(location, primary, &standby_id, &last_write)?;
    let (record, reached) = promotion.prepare(client).map_err(unfinished)?;
    if reached.cluster_id != last_write.cluster_id || reached.version < version {
        return refused(NOT_LOADED).map_err(unfinished);
    }
    // The commit comes last, so that the operator can undo the demotion after every failure of the steps above.
    let mut demoted = StandbyRecord::read(primary).map_err(unfinished)?;
    demoted.progress.commit_handover(&standby_id, version)?;
    demoted.save().map_err(|error| unfinished(error.into()))?;
    // A crash here leaves no primary. The command can be repeated, because each step above accepts its own result.
    become_primary(record, reached).map_err(|failure| {
        failure.with_outcome(
            "the old primary stays read-only; if this cluster is still a standby, run the command again",
        )
    })
}

impl Promotion<'_> {
    /// Makes sure that a planned switch can finish soon after the demotion.
    fn check_switch(&self, client: &Client, location: &Folder, primary: &Client) -> Result<(), BackupError> {
        let source_id = read_standby(client)?.progress.source_cluster_id;
        if hex::encode(primary.cluster_id()?) != source_id {
            return refused("cannot promote the standby: it follows another cluster than --primary names");
        }
        // This proves that the location and the keys that decrypt it are usable.
        latest_of(location, Archive::open(location)?, &source_id)?.metadata()?;
        await_unique_indexes(client, self.observer)?;
        let record = read_standby(client)?;
        let lag_ms = cluster_status(primary)?.log_time_ms.saturating_sub(record.as_of_ms);
        let is_loading = record.progress.position.is_none() || record.progress.is_rolled_back;
        if (is_loading || lag_ms > LAG_MS_MAX) && StandbyRecord::read(primary)?.mode == ClusterMode::Primary {
            return refused(format!(
                "cannot promote the standby without a long pause: it is loading, or {} s behind; check `kritactl \
                 standby follow` and the primary's archiver; nothing was changed",
                lag_ms / 1_000
            ));
        }
        // No follower has noticed this recovery. The repair takes as long as a load, so the primary serves meanwhile.
        if Census::take(&record)?.shows_loss_since(record.progress.census.as_ref()) {
            self.repair_and_catch_up(client, primary)?;
        }
        Ok(())
    }

    /// The first round repairs the standby. Each later round replays what the primary wrote during the one before.
    fn repair_and_catch_up(&self, client: &Client, primary: &Client) -> Result<(), BackupError> {
        for _ in 0..CATCH_UP_ROUNDS {
            let (record, _) = self.prepare(client)?;
            let lag_ms = cluster_status(primary)?.log_time_ms.saturating_sub(record.as_of_ms);
            if lag_ms <= LAG_MS_MAX || StandbyRecord::read(primary)?.mode != ClusterMode::Primary {
                return Ok(());
            }
        }
        refused(
            "cannot promote the standby without a long pause: it is repaired, but still behind; restart `kritactl \
             standby follow`, and try again; the primary was not changed",
        )
    }

    /// Takes over the standby, and does all that precedes its promotion. Returns the state that it has reached.
    fn prepare<'c>(&'c self, client: &'c Client) -> Result<(StandbyRecord<'c>, Lineage), BackupError> {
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
        let Some(position) = record.progress.position else { return refused(NOT_LOADED) };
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
        await_unique_indexes(client, self.observer)?;
        // Versions are fencing numbers, so they must exceed those of the writes that are lost.
        let floor = match self.switch {
            Switch::Planned(..) => position.version,
            Switch::Forced(_) | Switch::Offline => {
                let now = cluster_status(client)?.log_time_ms * VERSIONS_PER_MS;
                now.max(position.version) + SKIP_MS * VERSIONS_PER_MS
            }
        };
        client.change_cluster(Change::AdvanceVersions(floor))?;
        // Any step above may have waited for a shard until an operator recovered it.
        record.detect_rollback()?;
        let accepts_rollback = self.allow_incomplete && !matches!(self.switch, Switch::Planned(..));
        if record.progress.is_rolled_back && !accepts_rollback {
            return refused(
                "cannot promote the standby: a forced recovery may have lost a part of its data; to repair it, run \
                 the command again with the location; if that is lost, add --allow-incomplete to --offline",
            );
        }
        let reached = Lineage {
            cluster_id: record.progress.source_cluster_id.clone(),
            version: position.version,
            is_incomplete: record.progress.is_rolled_back,
        };
        Ok((record, reached))
    }
}

/// Fails if another command has taken over since the standby reached that state.
fn become_primary(mut record: StandbyRecord<'_>, reached: Lineage) -> Result<u64, BackupError> {
    let owner = std::mem::take(&mut record.progress.owner);
    record.progress = Progress { owner, promoted_from: Some(reached), ..Progress::default() };
    record.mode = ClusterMode::Primary;
    record.take_over()?;
    Ok(record.as_of_ms)
}

/// Adds the advice for a planned switch that has failed after it began to demote the primary.
fn unfinished(failure: BackupError) -> BackupError {
    failure.with_outcome(
        "the primary may be read-only; run the command again, or, to cancel the switch, run `kritactl standby demote \
         --undo` on the primary",
    )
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

fn await_archive(
    location: &Folder,
    primary: &Client,
    standby_id: &str,
    last_write: &Lineage,
) -> Result<(), BackupError> {
    let latest = || latest_of(location, Archive::open(location)?, &last_write.cluster_id);
    let began = Instant::now();
    loop {
        let archived = latest().map_err(unfinished)?.point().version;
        // Only the commit decides. This check ends a cancelled switch early, before it displaces the follower.
        StandbyRecord::read(primary)
            .map_err(unfinished)?
            .progress
            .check_handover(standby_id, last_write.version)?;
        if archived >= last_write.version {
            return Ok(());
        }
        if began.elapsed() > ARCHIVE_TIMEOUT {
            let reason = format!("{location} lacks the primary's last writes; check its archiver");
            return refused(reason).map_err(unfinished);
        }
        sleep(POLL_INTERVAL);
    }
}
