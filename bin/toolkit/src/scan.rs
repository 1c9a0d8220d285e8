//! Scans many keys in spite of failovers.

use bytes::Bytes;
use kritaclient::blocking::{Client, Scan};
use kritaclient::keys::successor;
use kritaclient::{Consistency, Error, ErrorCode, Record, ScanOptions};

/// A scan that resumes after its last key if the cluster becomes unavailable, as long as each attempt makes progress.
/// A scan that must show one point in time fails instead, because the rest would come from a later one.
pub struct ResumingScan<'c> {
    client: &'c Client,
    options: ScanOptions,
    scan: Scan,
    may_resume: bool,
}

impl<'c> ResumingScan<'c> {
    /// Starts the scan.
    pub fn new(client: &'c Client, options: ScanOptions) -> Self {
        Self { client, scan: client.scan(options.clone()), options, may_resume: false }
    }

    /// The number of shards whose results no quorum has confirmed.
    pub fn stale_shard_count(&self) -> usize {
        self.scan.stale_shard_count()
    }

    /// Returns the keys to export. Leases are omitted, because a copied lease would have no holder that knows about it.
    /// A linearizable scan fails if the cluster's `read_fallback` has made it stale.
    pub fn for_export(mut self) -> impl Iterator<Item = Result<(Bytes, Record), Error>> {
        let is_lease = |record: &Record| record.deadline.is_some_and(|deadline| deadline.is_lease);
        // Such a scan falls back before its first item, or not at all.
        let mut must_confirm = self.options.consistency == Consistency::Linearizable;
        let items = std::iter::from_fn(move || {
            let item = self.next();
            match std::mem::take(&mut must_confirm) && self.stale_shard_count() > 0 {
                true => {
                    Some(Err(Error::new(ErrorCode::Unavailable, "no quorum confirmed the read of a shard")))
                }
                false => item,
            }
        });
        items.filter(move |item| !item.as_ref().is_ok_and(|(_, record)| is_lease(record)))
    }
}

impl Iterator for ResumingScan<'_> {
    type Item = Result<(Bytes, Record), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.scan.next_record()? {
                Ok((key, record)) => {
                    self.may_resume =
                        matches!(self.options.consistency, Consistency::PerKey | Consistency::Any);
                    self.options.start = successor(&key);
                    self.options.limit = self.options.limit.map(|limit| limit.saturating_sub(1));
                    return Some(Ok((key, record)));
                }
                Err(Error::Unavailable(_)) if self.may_resume => {
                    (self.scan, self.may_resume) = (self.client.scan(self.options.clone()), false);
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}
