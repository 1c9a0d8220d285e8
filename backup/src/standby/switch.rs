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
use super::source::latest_of;
use crate::archive::{Archive, Tail};
use crate::steps::cluster_status;
use crate::{BackupError, Folder, Observer};

/// How long a planned switch waits for the archiver to store the primary's last writes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A primary counts as lost once its archive is this old. An archiver extends it every few seconds, even when idle.
const SILENCE_MS: u64 = 8_000;

/// How far the end of a lost primary's archive may be ahead of the standby's clock.
const CLOCK_SKEW_MS: u64 = 2_000;

const LOCATION_ADVICE: &str = "; if the location is lost, promote with --accept-data-loss --offline";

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
/// before, that takes up to ten seconds. Fails if the archive cannot be read, which says nothing about the primary.
pub fn primary_is_running(client: &Client, location: &Folder) -> Result<bool, BackupError> {
    let role = StandbyRecord::read(client)?.role();
    if !role.is_standby() {
        return Ok(false);
    }
    let (began_ms, began) = (cluster_status(client)?.log_time_ms, Instant::now());
    loop {
        // The time comes first, so that a slow read does not count as silence.
        let now_ms = began_ms + began.elapsed().as_millis() as u64;
        let end_ms = archived_until_ms(location, &role.progress.source_cluster_id)
            .map_err(|failure| failure.with_outcome(LOCATION_ADVICE.trim_start_matches("; ")))?;
        let is_running = end_ms > began_ms + CLOCK_SKEW_MS;
        if is_running || now_ms > end_ms + SILENCE_MS {
            return Ok(is_running);
        }
        sleep(Tail::POLL_INTERVAL);
    }
}

/// The time of a cluster's last archived change, also in a new timeline that has no base yet.
fn archived_until_ms(location: &Folder, cluster_id: &str) -> Result<u64, BackupError> {
    let archive = Archive::open(location)?.of_cluster(cluster_id);
    let head_ms = archive.last_head_ms();
    Ok(latest_of(location, archive, cluster_id)?.point().time_ms.max(head_ms))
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
    let late =
        location.map(|it| format!("{it} lacks the primary's last writes; check its archiver; {UNFINISHED}"));
    let timeout = late.as_deref().map(|late| (ARCHIVE_TIMEOUT, late));
    Setup { own: client, peer, location, observer, location_advice: LOCATION_ADVICE, timeout }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Keys;
    use crate::storage::tests::Scratch;

    #[test]
    fn location_without_a_readable_archive_is_no_sign_of_a_stopped_primary() {
        let scratch = Scratch::new();
        let location = scratch.folder(Keys::default());
        let timeline = location.child(crate::archive::FOLDER).child("000001-a");
        assert!(archived_until_ms(&location, "a").is_err());
        timeline.create().unwrap();
        timeline.replace("timeline.json", "corrupt".into()).unwrap();
        assert!(archived_until_ms(&location, "a").is_err());
    }
}
