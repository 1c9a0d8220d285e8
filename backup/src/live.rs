//! The data sources of a backup that outlasts one snapshot: pages from successive snapshots, and a watch.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::expiry::LEASE_MS_MAX;
use kritaclient::blocking::{Client, Snapshot, Watch};
use kritaclient::{Deadline, Error, ErrorCode, HashRange, SnapshotPage, WatchFrom, WatchOptions};

use crate::change_log::{Change, ChangeStream, End};
use crate::copying::PageSource;
use crate::part::Record;
use crate::versions::Versions;

/// How many snapshots in a row may expire, or fail to start, before one page is read.
const ATTEMPTS_PER_PAGE_MAX: u32 = 10;

/// The watch's progress interval. It bounds how long an idle watch takes to notice that the copy is complete.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const PAGE_CHANGES: u32 = 10_000;

/// How long an unavailable shard may keep the watch paused.
const PAUSE_MAX: Duration = Duration::from_secs(180);

/// Reads each page from the current snapshot, and takes a new snapshot when the current one expires.
pub(super) struct SuccessiveSnapshots<'c> {
    client: &'c Client,
    /// The current snapshot, and the number of snapshots that preceded it.
    current: Mutex<(Snapshot, u64)>,
}

impl<'c> SuccessiveSnapshots<'c> {
    /// Takes the first snapshot, and also returns its versions. No page is older than those versions.
    pub(super) fn start(client: &'c Client) -> Result<(Self, Versions), Error> {
        let first = client.complete_snapshot(Default::default())?;
        let versions = Versions::of(&first);
        Ok((Self { client, current: Mutex::new((first, 0)) }, versions))
    }

    /// Replaces the snapshot whose number is `expired`, unless another thread has already replaced it.
    fn replace(&self, expired: u64) -> Result<(), Error> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.1 == expired {
            *current = (self.client.complete_snapshot(Default::default())?, expired + 1);
        }
        Ok(())
    }
}

impl PageSource for SuccessiveSnapshots<'_> {
    fn page(&self, range: HashRange, start: Bytes, values_since: u64) -> Result<SnapshotPage, Error> {
        let mut attempts = 1;
        loop {
            let (snapshot, number) = self.current.lock().unwrap_or_else(PoisonError::into_inner).clone();
            match snapshot.page_in(range, start.clone(), values_since) {
                Err(Error::SnapshotEnded(_) | Error::Unavailable(_)) if attempts < ATTEMPTS_PER_PAGE_MAX => {
                    attempts += 1;
                    self.replace(number)?;
                }
                page => return page,
            }
        }
    }
}

/// A watch of all keys.
pub(super) struct AllChanges(Watch);

impl AllChanges {
    pub(super) fn start(client: &Client) -> Result<Self, Error> {
        Self::start_from(client, WatchFrom::Now)
    }

    pub(super) fn start_from(client: &Client, from: WatchFrom) -> Result<Self, Error> {
        let mut options = WatchOptions::prefix(Bytes::new());
        options.from = from;
        (options.progress_interval, options.page_changes) = (PROGRESS_INTERVAL, PAGE_CHANGES);
        client.watch(options).map(Self)
    }

    /// A version that includes every acknowledged write.
    pub(super) fn current_version(&mut self) -> Result<u64, Error> {
        self.0.current_version(PAUSE_MAX)
    }
}

impl ChangeStream for AllChanges {
    fn next_page(&mut self) -> Result<(Vec<Change>, u64), Error> {
        let began = std::time::Instant::now();
        loop {
            let page = self.0.next_page()?;
            match page.pause {
                Some(pause) if page.changes.is_empty() && began.elapsed() > PAUSE_MAX => {
                    return Err(Error::new(ErrorCode::Unavailable, pause.to_string()));
                }
                Some(_) if page.changes.is_empty() => {}
                Some(_) | None => {
                    return Ok((page.changes.iter().map(change).collect(), page.resolved_version));
                }
            }
        }
    }
}

pub(super) fn change(change: &kritaclient::Change) -> Change {
    let (key, version) = (change.key.clone(), change.version);
    match change.value() {
        Ok(Some(value)) => Change::Complete(record(key, version, value.clone(), change.deadline)),
        Ok(None) => Change::Complete(Record::removed(key, version)),
        Err(_) => Change::ValueOmitted { key, version },
    }
}

impl End for Snapshot {
    fn versions(&self) -> Versions {
        Versions::of(self)
    }

    fn record(&self, key: Bytes) -> Result<Record, Error> {
        Ok(match self.get_record(key.clone())? {
            Some(found) => record(key, found.version, found.value, found.deadline),
            None => Record::removed(key, 0),
        })
    }
}

/// Builds the backup record of a key. Leases are not backed up, because a restored lease would have no holder that
/// knows about it; [`crate::archive::leases`] adds them for a standby.
pub(super) fn record(key: Bytes, version: u64, value: Bytes, deadline: Option<Deadline>) -> Record {
    match deadline {
        None => Record::new(key, version, value),
        Some(deadline) if deadline.is_lease => Record::removed(key, version),
        // This key has expired, and would be mistaken for an archived lease.
        Some(deadline) if deadline.at_ms() <= LEASE_MS_MAX => Record::removed(key, version),
        Some(deadline) => Record { deadline_ms: deadline.at_ms(), ..Record::new(key, version, value) },
    }
}
