//! Scans many keys in spite of failovers.

use bytes::Bytes;
use kritaclient::blocking::{Client, Scan, Snapshot};
use kritaclient::keys::successor;
use kritaclient::{Error, Record, ScanOptions};

/// A scan that resumes after its last key if the cluster becomes unavailable. It keeps retrying as long as each attempt
/// makes progress.
pub struct ResumingScan<'c> {
    client: &'c Client,
    /// The snapshot to read; `None` reads the current data.
    snapshot: Option<Snapshot>,
    options: ScanOptions,
    scan: Scan,
    on_expiry: Option<fn(&Error)>,
    has_progressed: bool,
    was_interrupted: bool,
}

impl<'c> ResumingScan<'c> {
    /// Scans the current data.
    pub fn new(client: &'c Client, options: ScanOptions) -> Self {
        let scan = client.scan(options.clone());
        Self {
            client,
            snapshot: None,
            options,
            scan,
            on_expiry: None,
            has_progressed: false,
            was_interrupted: false,
        }
    }

    /// Reads a snapshot instead. If that expires, the scan calls `on_expiry` and continues on the current data. Without
    /// `on_expiry`, it fails.
    pub fn in_snapshot(self, snapshot: Snapshot, on_expiry: Option<fn(&Error)>) -> Self {
        Self { scan: snapshot.scan(self.options.clone()), snapshot: Some(snapshot), on_expiry, ..self }
    }

    fn restart(&mut self) {
        let options = self.options.clone();
        self.scan = match &self.snapshot {
            Some(snapshot) => snapshot.scan(options),
            None => self.client.scan(options),
        };
    }

    /// Whether a shard's keys may come from several points in time.
    pub fn has_read_newer_data(&self) -> bool {
        self.was_interrupted || self.scan.versions().values().any(|version| version.is_newer)
    }

    /// The number of shards whose results no quorum has confirmed.
    pub fn stale_shard_count(&self) -> usize {
        self.scan.stale_shard_count()
    }

    /// Returns the keys to export. Leases are omitted, because a copied lease would have no holder that knows about it.
    pub fn without_leases(self) -> impl Iterator<Item = Result<(Bytes, Record), Error>> {
        let is_lease = |record: &Record| record.deadline.is_some_and(|deadline| deadline.is_lease);
        self.filter(move |item| !item.as_ref().is_ok_and(|(_, record)| is_lease(record)))
    }
}

impl Iterator for ResumingScan<'_> {
    type Item = Result<(Bytes, Record), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.scan.next_record()? {
                Ok((key, record)) => {
                    self.has_progressed = true;
                    self.options.start = successor(&key);
                    self.options.limit = self.options.limit.map(|limit| limit.saturating_sub(1));
                    return Some(Ok((key, record)));
                }
                Err(Error::Unavailable(_)) if self.has_progressed => {
                    self.has_progressed = false;
                    self.was_interrupted = true;
                    self.restart();
                }
                Err(error @ Error::SnapshotEnded(_)) => {
                    let Some(on_expiry) = self.on_expiry.take() else { return Some(Err(error)) };
                    on_expiry(&error);
                    self.snapshot = None;
                    self.restart();
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}
