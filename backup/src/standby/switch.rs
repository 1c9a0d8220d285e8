//! The commands that change a cluster's role. Each runs one process of the `machine`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use kritaclient::blocking::Client;

use super::driver::Setup;
use super::machine::Lifetime;
use super::machine::demotion::{Demotion, Undo};
use super::machine::following::Following;
use super::machine::lineage::OnDivergence;
use super::machine::promotion::{Kind, Promoting, UNFINISHED};
use super::record::StandbyRecord;
use super::source::tail_of;
use crate::archive::{Archive, Tail};
use crate::steps::cluster_status;
use crate::{BackupError, Folder, Observer};

/// How long a planned switch waits for the archiver to store the primary's last writes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A primary counts as lost once its archive is this old. An archiver extends it every few seconds, even when idle.
const SILENCE_MS: u64 = 8_000;

/// How far the end of a lost primary's archive may be ahead of the standby's clock.
const CLOCK_SKEW_MS: u64 = 2_000;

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
    /// Promote although some changes may be missing, or a unique index that the primary enforces has failed.
    pub allow_incomplete: bool,
    /// Receives notes and progress.
    pub observer: &'a dyn Observer,
}

/// Makes a primary read-only, and returns a version that none of its writes exceeds. It can be repeated.
pub fn demote(client: &Client) -> Result<u64, BackupError> {
    Setup::new(client, None).run(Demotion::Begin)
}

/// Makes a demoted cluster admit writes again, and so cancels a planned switch. Fails if the cluster knows that it was
/// replaced. The caller must know that no standby was promoted by force.
pub fn undo_demotion(client: &Client) -> Result<(), BackupError> {
    Setup::new(client, None).run(Undo::Begin { is_forced: false })
}

/// Like [`undo_demotion`], but also after a promotion. The caller must know that the new primary is lost.
pub fn force_undo_demotion(client: &Client) -> Result<(), BackupError> {
    Setup::new(client, None).run(Undo::Begin { is_forced: true })
}

/// Makes a new or demoted cluster a standby of the location's primary, and follows until the cluster is promoted.
/// Returns at once if it has been promoted already.
pub fn follow(location: &Folder, on_divergence: OnDivergence, client: &Client) -> Result<(), BackupError> {
    Setup::new(client, Some(location)).run(Following::new(on_divergence, Lifetime::OneRole))
}

/// Like [`follow`], but waits whenever it cannot follow, also while the cluster is a primary. It ends only with an
/// error that a retry cannot fix.
pub fn keep_following(
    location: &Folder,
    on_divergence: OnDivergence,
    client: &Client,
) -> Result<(), BackupError> {
    Setup::new(client, Some(location)).run(Following::new(on_divergence, Lifetime::Service))
}

/// Whether the archive proves that the standby's primary has run after this call began. If the archive has grown just
/// before, that takes up to ten seconds. An unreadable archive proves nothing, and the promotion reports it.
pub fn primary_is_running(client: &Client, location: &Folder) -> Result<bool, BackupError> {
    let source_id = StandbyRecord::read(client)?.role().progress.source_cluster_id;
    let (began_ms, began) = (cluster_status(client)?.log_time_ms, Instant::now());
    let Ok(archive) = Archive::open(location) else { return Ok(false) };
    let Ok(mut tail) = tail_of(location, archive, &source_id) else { return Ok(false) };
    loop {
        let end_ms = tail.recovery().point().time_ms;
        let is_running = end_ms > began_ms + CLOCK_SKEW_MS;
        if is_running || began_ms + began.elapsed().as_millis() as u64 > end_ms + SILENCE_MS {
            return Ok(is_running);
        }
        sleep(Tail::POLL_INTERVAL);
        if tail.poll().is_err() {
            return Ok(false);
        }
    }
}

/// Makes a standby a primary, and returns the time of its data in milliseconds since 1970. After a failure, it can be
/// repeated.
pub fn promote(client: &Client, promotion: Promotion<'_>) -> Result<u64, BackupError> {
    let Promotion { switch, allow_incomplete, observer } = promotion;
    let (kind, location, peer) = match switch {
        Switch::Planned(location, primary) => (Kind::Planned, Some(location), Some(primary)),
        Switch::Forced(location) => (Kind::Forced, Some(location), None),
        Switch::Offline => (Kind::Offline, None, None),
    };
    let location_advice = "; if the location is lost, promote with --accept-data-loss --offline";
    let late =
        location.map(|it| format!("{it} lacks the primary's last writes; check its archiver; {UNFINISHED}"));
    let timeout = late.as_deref().map(|late| (ARCHIVE_TIMEOUT, late));
    Setup { own: client, peer, location, observer, location_advice, timeout }
        .run(Promoting::new(kind, allow_incomplete))
}

/// The commands that lead to one primary and one standby, one sentence for each state of the other site.
/// Before them, a standby reports a follower that has stopped.
pub fn advice(client: &Client) -> Result<Vec<String>, BackupError> {
    let role = StandbyRecord::read(client)?.role();
    let mut lines = Vec::from_iter(role.advice().iter().map(ToString::to_string));
    if role.is_unattended(cluster_status(client)?.log_time_ms) {
        lines.insert(0, "no follower is running, so this standby is falling behind".to_owned());
    }
    Ok(lines)
}
