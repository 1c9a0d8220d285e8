//! Executes a process of the `machine` on real clusters and a real location. It makes no decision about roles.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;

use super::follower::Follower;
use super::machine::lineage::Survey;
use super::machine::role::{Context, DISPLACED, Marker, Role};
use super::machine::{Flow, Process, Rollback, Side, Sites};
use super::record::{self, StandbyRecord, Stored};
use super::source::MarkerFile;
use super::{ClusterMode, POLL_INTERVAL, load, mirror, source};
use crate::archive::{Archive, Tail};
use crate::error::refused;
use crate::steps::cluster_status;
use crate::storage::unique_id;
use crate::{BackupError, Folder, Observer};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(8);
/// How long a planned switch waits for its marker. No site accepts writes meanwhile, and the undo is refused.
const MARKER_TIMEOUT: Duration = Duration::from_secs(2);
/// A call that takes longer than this is reported.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A problem that persists is reported this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// What one process can reach, and how it waits.
#[derive(Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) own: &'a Client,
    pub(super) peer: Option<&'a Client>,
    pub(super) location: Option<&'a Folder>,
    pub(super) observer: &'a dyn Observer,
    /// What the operator can do about a location that does not respond. It follows the location in a note.
    pub(super) location_advice: &'a str,
    /// How long the process may wait, and the error afterwards.
    pub(super) timeout: Option<(Duration, &'a str)>,
}

struct Driver<'a> {
    setup: Setup<'a>,
    actor: &'a str,
    /// The own cluster's record, which the follower and the renewal of the lease both change.
    stored: Stored,
    follower: Option<Follower<'a>>,
    /// Lets a planned switch poll the archive without opening all of it.
    tail: Option<Tail>,
}

/// Runs `work`, and reports what it waits for if it takes long.
pub fn while_waiting<T>(observer: &dyn Observer, awaited: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let report = || {
        observer.note(&format!("after {} s, still waiting for {awaited}", began.elapsed().as_secs()));
        REPORT_INTERVAL.min(2 * began.elapsed())
    };
    beside(SILENCE_MAX, report, work)
}

/// Calls `tick` on another thread until `work` ends: first after `pause`, and then after the pause that it returns.
fn beside<T>(mut pause: Duration, tick: impl Fn() -> Duration + Send, work: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause = tick();
            }
        });
        work()
    })
}

impl<'a> Setup<'a> {
    pub(super) fn new(own: &'a Client, location: Option<&'a Folder>) -> Self {
        let observer = location.map_or(&() as &dyn Observer, Folder::observer);
        Self { own, peer: None, location, observer, location_advice: "", timeout: None }
    }

    /// Runs a process to its end, and keeps its lease alive meanwhile.
    pub(super) fn run<P: Process>(self, process: P) -> Result<P::Output, BackupError> {
        let actor = unique_id();
        let stored = Stored::default();
        let mut driver =
            Driver { setup: self, actor: &actor, stored: stored.clone(), follower: None, tail: None };
        // A lease that cannot be renewed or released expires, which is safe.
        let renew = || {
            if stored.is_owned_by(&actor)
                && let Ok(status) = cluster_status(self.own)
            {
                let _ = stored.amend(self.own, |role| role.renew(&actor, status.log_time_ms));
            }
            RENEWAL_INTERVAL
        };
        let output = beside(RENEWAL_INTERVAL, renew, || driver.run(process));
        let _ = stored.amend(self.own, |role| role.release(&actor));
        output
    }
}

impl<'a> Driver<'a> {
    fn run<P: Process>(&mut self, mut process: P) -> Result<P::Output, BackupError> {
        let Setup { observer, timeout, .. } = self.setup;
        let mut pause = RETRY_PAUSE;
        let mut topic = Topic::default();
        loop {
            match process.step(self)? {
                Flow::Continue => {}
                Flow::Done(output) => return Ok(output),
                Flow::Idle => {
                    pause = RETRY_PAUSE;
                    topic = Topic::default();
                    self.follower
                        .as_mut()
                        .expect("a process idles only after it has caught up")
                        .await_changes();
                }
                Flow::Wait(note) => {
                    match (topic.age(&note), timeout) {
                        (None, _) => observer.note(&note),
                        (Some(age), Some((limit, reason))) if age > limit => return refused(reason),
                        (Some(_), _) => {}
                    }
                    // Applications wait for a command that has a timeout.
                    sleep(if timeout.is_some() { POLL_INTERVAL } else { RETRY_PAUSE });
                }
                Flow::Retry(failure) => {
                    self.setup.own.check_cluster()?;
                    let warning = format!("the standby is delayed, and will retry: {failure}");
                    if topic.age(&warning).is_none_or(|age| age > REPORT_INTERVAL) {
                        observer.warn(&warning);
                        topic.since = Some(Instant::now());
                    }
                    sleep(pause);
                    pause = RETRY_PAUSE_MAX.min(2 * pause);
                }
            }
        }
    }

    fn location(&self) -> &'a Folder {
        self.setup.location.expect("an offline promotion does not use the location")
    }

    fn in_location<T>(&self, work: impl FnOnce(&Folder) -> T) -> T {
        let awaited = format!("{}{}", self.location(), self.setup.location_advice);
        while_waiting(self.setup.observer, &awaited, || work(self.location()))
    }

    fn own_markers(&self, cluster_id: &str) -> Result<Vec<MarkerFile>, BackupError> {
        let own_id = hex::encode(self.setup.own.cluster_id()?);
        let mut files = self.in_location(|location| MarkerFile::list(location, cluster_id))?;
        files.retain(|file| file.promoted_id == own_id);
        Ok(files)
    }

    fn in_cluster<T>(&self, side: Side, work: impl FnOnce(&Client) -> T) -> T {
        let (client, awaited) = match side {
            Side::Own => (self.setup.own, "this cluster; see `kritactl status`"),
            Side::Peer => (
                self.setup.peer.expect("a planned switch has a primary"),
                "the primary; if it is lost, replace --primary with --accept-data-loss",
            ),
        };
        while_waiting(self.setup.observer, awaited, || work(client))
    }
}

impl Sites for Driver<'_> {
    fn update<T>(
        &mut self,
        side: Side,
        change: impl Fn(&mut Role, Context<'_>) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        // The follower's copy of the record must not be saved over a revision that it has not seen.
        self.follower = None;
        let stored = if side == Side::Own { self.stored.clone() } else { Stored::default() };
        let location = self.setup.location.map(source::address).unwrap_or_default();
        self.in_cluster(side, |client| {
            stored.update(client, |role, status| {
                let cluster_id = &hex::encode(&status.cluster_id);
                change(
                    role,
                    Context {
                        actor: self.actor,
                        location: &location,
                        cluster_id,
                        now_ms: status.log_time_ms,
                    },
                )
            })
        })
    }

    fn fence(&mut self, side: Side, epoch: u64) -> Result<u64, BackupError> {
        self.in_cluster(side, |client| record::fence(client, epoch))
    }

    fn is_empty(&mut self) -> Result<bool, BackupError> {
        Ok(self.in_cluster(Side::Own, load::is_empty)?)
    }

    fn rollback(&mut self) -> Result<Option<Rollback>, BackupError> {
        self.in_cluster(Side::Own, |client| {
            let record = StandbyRecord::read(client)?;
            let last = record.progress.census.as_ref();
            let census = record.census()?;
            if census.shows_lost_role_since(last) {
                return Ok(Some(Rollback::Role));
            }
            if record.progress.is_rolled_back || census.shows_loss_since(last) {
                return Ok(Some(Rollback::Data));
            }
            Ok(record.progress.wants_repair.then_some(Rollback::Suspected))
        })
    }

    fn survey(&mut self, source_id: &str) -> Result<Option<Survey>, BackupError> {
        let own = self.setup.own;
        let mode = self.stored.record(own).mode;
        let own_id = hex::encode(own.cluster_id()?);
        let demoted_id = (mode == ClusterMode::Demoted).then_some(&*own_id);
        let is_archived_primary = mode == ClusterMode::Primary && own.read_cluster(true)?.archive.is_some();
        self.in_location(|location| source::survey(location, source_id, demoted_id, is_archived_primary))
    }

    fn archived_version(&mut self, source_id: &str) -> Result<u64, BackupError> {
        let known = self.tail.take();
        let tail = self.in_location(|location| {
            if let Some(mut tail) = known
                && tail.poll().is_ok()
                && !tail.is_superseded()
            {
                return Ok(tail);
            }
            let mut tail = source::tail_of(location, Archive::open(location)?, source_id)?;
            // This proves that the keys decrypt the archive.
            tail.metadata()?;
            Ok::<_, BackupError>(tail)
        })?;
        Ok(self.tail.insert(tail).recovery().point().version)
    }

    fn catch_up(&mut self, source_id: &str, checked: Option<Rollback>) -> Result<(), BackupError> {
        let Setup { own, observer, .. } = self.setup;
        let location = self.location();
        if !self.stored.is_owned_by(self.actor) {
            return refused(DISPLACED);
        }
        let follower = self
            .follower
            .get_or_insert_with(|| Follower::new(location, self.stored.record(own), source_id.to_owned()));
        // Either the location or this cluster may be the cause, so this does not advise `--offline`.
        let awaited = format!("the changes in {location} to be read and applied; see `kritactl status`");
        while_waiting(observer, &awaited, || follower.advance(checked))
    }

    fn copy_unversioned(&mut self) -> Result<(), BackupError> {
        let mut follower = self.follower.take().expect("the step before has caught up");
        self.in_cluster(Side::Peer, |primary| follower.copy_unversioned(primary))
    }

    fn await_indexes(&mut self) -> Result<(), BackupError> {
        let Setup { own, observer, .. } = self.setup;
        let awaited = "the unique indexes; see `kritactl index list`";
        while_waiting(observer, awaited, || mirror::await_unique_indexes(own, observer))
    }

    fn advance_versions(&mut self, floor: u64) -> Result<(), BackupError> {
        // The change would end the watches of a cluster that another command has promoted.
        self.read(Side::Own, Role::check_owner)?;
        self.in_cluster(Side::Own, |client| client.change_cluster(Change::AdvanceVersions(floor)))?;
        Ok(())
    }

    fn read_marker(&mut self, cluster_id: &str) -> Result<Option<Marker>, BackupError> {
        let files = self.in_location(|location| MarkerFile::list(location, cluster_id))?;
        Ok(files.iter().map(|file| file.marker).max())
    }

    fn write_marker(&mut self, cluster_id: &str, marker: Marker) -> Result<(), BackupError> {
        let promoted_id = hex::encode(self.setup.own.cluster_id()?);
        let file = MarkerFile { replaced_id: cluster_id.to_owned(), promoted_id, marker };
        if self.setup.peer.is_none() {
            return self.in_location(|location| file.write(location));
        }
        let location = self.location().clone();
        let (sender, written) = mpsc::channel();
        thread::spawn(move || drop(sender.send(file.write(&location))));
        written
            .recv_timeout(MARKER_TIMEOUT)
            .map_err(|_| BackupError::Unavailable("it does not respond".to_owned()))?
    }

    fn read_own_marker(&mut self, cluster_id: &str) -> Result<Option<Marker>, BackupError> {
        Ok(self.own_markers(cluster_id)?.iter().map(|file| file.marker).max_by_key(|marker| marker.at_ms))
    }

    fn read_foreign_markers(&mut self, cluster_id: &str) -> Result<Vec<Marker>, BackupError> {
        let own_id = hex::encode(self.setup.own.cluster_id()?);
        let files = self.in_location(|location| MarkerFile::list(location, cluster_id))?;
        Ok(files.iter().filter(|file| file.promoted_id != own_id).map(|file| file.marker).collect())
    }

    fn retract_markers(&mut self, cluster_id: &str, last: Marker) -> Result<(), BackupError> {
        let mut files =
            self.own_markers(cluster_id)?.into_iter().filter(|file| file.marker.at_ms <= last.at_ms);
        self.in_location(|location| files.try_for_each(|file| file.remove(location)))
    }

    fn observer(&self) -> &dyn Observer {
        self.setup.observer
    }
}

/// The last message, so that a process that waits does not fill its log.
#[derive(Default)]
struct Topic {
    /// Without its digits, because the times in it change.
    text: String,
    since: Option<Instant>,
}

impl Topic {
    /// For how long this message has been repeated; `None` if it is new.
    fn age(&mut self, message: &str) -> Option<Duration> {
        let text = message.replace(|it: char| it.is_ascii_digit(), "");
        if text == self.text {
            return self.since.map(|since| since.elapsed());
        }
        *self = Self { text, since: Some(Instant::now()) };
        None
    }
}
