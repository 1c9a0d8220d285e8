//! The cluster as the archiver sees it: a stream of all changes, the current point, the metadata and base backups.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use krita_proto::v1::HeldLease;
use kritaclient::blocking::{Client, Watch};
use kritaclient::v1::cluster_change::Change as ClusterChange;
use kritaclient::{Error, ErrorCode, WatchFrom, WatchOptions, v1};

use super::audit::{Audit, Extent};
use super::point::Point;
use crate::BackupError;
use crate::change_log::Change;
use crate::create::create;
use crate::live;
use crate::metadata::{Metadata, NO_BACKUP_PERMISSION};
use crate::steps::cluster_status;
use crate::storage::{self, Folder};

/// How long a request for changes waits if there are none.
const POLL_WAIT: Duration = Duration::from_secs(1);
const PAGE_CHANGES: u32 = 10_000;

/// The timeout of the requests that would otherwise hold up the stream of changes.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long the difference between the cluster's clock and the local one is reused.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// The next changes.
pub(super) struct Page {
    pub(super) changes: Vec<Change>,
    /// Every change up to this version has been returned.
    pub(super) resolved: u64,
    /// Why no further changes can be returned for now.
    pub(super) pause: Option<String>,
}

/// What the archiver needs of a cluster.
pub(super) trait Source {
    /// The cluster's time, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// This machine's time, in the same unit.
    fn local_ms(&self) -> u64;

    fn sleep(&mut self, duration: Duration);

    /// Fails if another cluster has taken this one's place, so that no retry can succeed.
    fn check_cluster(&self) -> Result<(), Error>;

    /// Starts the stream of changes after a version, or else at the present.
    fn follow(&mut self, after: Option<u64>) -> Result<(), Error>;

    /// Returns the next page of the stream. Waits briefly if there are no changes.
    fn next_page(&mut self) -> Result<Page, Error>;

    /// Returns a point that has every write acknowledged before its time, and makes the stream reach it.
    fn current_point(&mut self) -> Result<Point, Error>;

    /// The cluster's state, without its shards and the digests of its tokens.
    fn state(&mut self) -> Result<v1::MetaSnapshot, Error>;

    fn metadata(&mut self) -> Result<Metadata, BackupError>;

    /// No version from before the cluster's last promotion is higher.
    fn promotion_version(&mut self) -> Result<Option<u64>, BackupError>;

    /// The leases that are held now.
    fn leases(&mut self) -> Result<Vec<HeldLease>, BackupError>;

    fn report(&mut self, progress: v1::MetaArchiveProgress) -> Result<(), Error>;

    /// Starts a backup in the background. At most one runs at a time.
    fn start_backup(&mut self, location: &Folder);

    /// Returns the name of the backup, once it has ended.
    fn ended_backup(&mut self) -> Option<Result<String, BackupError>>;

    /// Starts an audit in the background. The result of an earlier one is discarded.
    fn start_audit(&mut self, audit: Audit);

    /// Returns the result of the audit, once it has ended.
    fn ended_audit(&mut self) -> Option<Result<Extent, storage::Error>>;
}

pub(super) struct Cluster {
    /// Has the timeout of a backup.
    patient: Client,
    client: Client,
    watch: Option<Watch>,
    /// The cluster's time at an instant.
    clock: (u64, Instant),
    backup: Option<JoinHandle<Result<String, BackupError>>>,
    audit: Option<JoinHandle<Result<Extent, storage::Error>>>,
}

impl Cluster {
    /// Makes the cluster retain all changes, with their values, until they are archived or `outage_max` has passed.
    pub(super) fn enable(client: Client, outage_max: Duration) -> Result<Self, BackupError> {
        let before = client.read_cluster(true)?;
        let retain_ms = u64::try_from(outage_max.as_millis()).unwrap_or(u64::MAX).max(1);
        client.change_cluster(ClusterChange::SetArchive(retain_ms))?;
        if before.archive.is_none() {
            // Give the leaders time to start copying large values.
            thread::sleep(Duration::from_millis(500));
        }
        let clock = (cluster_status(&client)?.log_time_ms, Instant::now());
        Ok(Self {
            client: client.with_timeout(TIMEOUT),
            patient: client,
            watch: None,
            clock,
            backup: None,
            audit: None,
        })
    }

    fn watch(&mut self) -> &mut Watch {
        self.watch.as_mut().expect("the archiver follows the cluster first")
    }
}

impl Source for Cluster {
    fn now_ms(&self) -> u64 {
        self.clock.0 + self.clock.1.elapsed().as_millis() as u64
    }

    fn local_ms(&self) -> u64 {
        crate::clock::local_ms()
    }

    fn sleep(&mut self, duration: Duration) {
        thread::sleep(duration);
    }

    fn check_cluster(&self) -> Result<(), Error> {
        self.client.check_cluster()
    }

    fn follow(&mut self, after: Option<u64>) -> Result<(), Error> {
        let mut options = WatchOptions::prefix(Bytes::new());
        options.from = after.map_or(WatchFrom::Now, WatchFrom::AfterVersion);
        (options.progress_interval, options.page_changes) = (POLL_WAIT, PAGE_CHANGES);
        (options.timeout, options.idempotency_records) = (Some(4 * TIMEOUT), true);
        self.watch = Some(self.client.watch(options).map_err(|error| match error {
            // The version is the only argument that can be wrong: the cluster has not reached it.
            Error::InvalidRequest(_) if after.is_some() => {
                Error::new(ErrorCode::HistoryGone, error.to_string())
            }
            error => error,
        })?);
        Ok(())
    }

    fn next_page(&mut self) -> Result<Page, Error> {
        let page = self.watch().next_page()?;
        let (changes, pause) = (page.changes.iter().map(live::change), page.pause.map(|it| it.to_string()));
        Ok(Page { changes: changes.collect(), resolved: page.resolved_version, pause })
    }

    fn current_point(&mut self) -> Result<Point, Error> {
        if self.clock.1.elapsed() > CLOCK_INTERVAL
            && let Ok(status) = self.client.cluster_status()
        {
            self.clock = (status.log_time_ms, Instant::now());
        }
        let time_ms = self.now_ms();
        Ok(Point { version: self.watch().current_version(TIMEOUT)?, time_ms })
    }

    fn state(&mut self) -> Result<v1::MetaSnapshot, Error> {
        self.client.read_cluster(true)
    }

    fn metadata(&mut self) -> Result<Metadata, BackupError> {
        let denied = || format!("cannot archive roles, tokens and settings: {NO_BACKUP_PERMISSION}");
        let metadata = Metadata::read(&self.client)?.ok_or_else(|| BackupError::Denied(denied()))?;
        Ok(metadata.with_builds(&self.client))
    }

    fn promotion_version(&mut self) -> Result<Option<u64>, BackupError> {
        crate::standby::promotion_version(&self.client)
    }

    fn leases(&mut self) -> Result<Vec<HeldLease>, BackupError> {
        super::leases::list(&self.client)
    }

    fn report(&mut self, progress: v1::MetaArchiveProgress) -> Result<(), Error> {
        self.client.change_cluster(ClusterChange::ReportArchive(progress)).map(drop)
    }

    fn start_backup(&mut self, location: &Folder) {
        let (location, client) = (location.clone(), self.patient.clone());
        self.backup = Some(thread::spawn(move || Ok(create(&location, Default::default(), &client)?.name)));
    }

    fn ended_backup(&mut self) -> Option<Result<String, BackupError>> {
        Some(self.backup.take_if(|backup| backup.is_finished())?.join().expect("a backup does not panic"))
    }

    fn start_audit(&mut self, audit: Audit) {
        self.audit = Some(thread::spawn(move || audit.run()));
    }

    fn ended_audit(&mut self) -> Option<Result<Extent, storage::Error>> {
        Some(self.audit.take_if(|audit| audit.is_finished())?.join().expect("an audit does not panic"))
    }
}
