//! Archives the leases that are held, so that a promoted standby does not grant them a second time.
//!
//! The stream of changes reports neither TTLs nor renewals, and a base has no leases. So the archiver lists the leases
//! at the end of each chunk, and adds those that are new since the last base or have a longer TTL. The stream reports
//! their ends.
//!
//! A lease is stored as a put whose deadline is its TTL. That is a time on the first day of 1970, so a restore and the
//! followers of earlier releases see an expired key.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::expiry::{LEASE_MS_MIN, check_lease_ttl};
use krita_proto::v1::{HeldLease, ReadLeases, backup_step::Step};
use kritaclient::blocking::Client;

use crate::BackupError;
use crate::part::Record;
use crate::steps::{in_lanes, position_of};

/// The leases that a timeline has, by key.
#[derive(Default)]
pub(super) struct Archived(BTreeMap<Bytes, Entry>);

#[derive(Clone, Copy)]
struct Entry {
    granted_at: u64,
    ttl_ms: u32,
    archived_at: u64,
}

impl Archived {
    /// Returns the records to add at `version`, by key. `held` was listed after the cluster had reached that version. A
    /// load from the newest base reads only the changes after `base_version`.
    pub(super) fn update(&mut self, held: Vec<HeldLease>, version: u64, base_version: u64) -> Vec<Record> {
        let before = std::mem::take(&mut self.0);
        let mut records = BTreeMap::new();
        // A lease keeps the version of its grant, so these keys have not changed since `version`.
        for lease in held.into_iter().filter(|lease| lease.version <= version) {
            // A split leaves a lease only its remaining TTL, which can be very short.
            let ttl_ms = lease.ttl_ms.max(LEASE_MS_MIN as u32);
            let is_current = |it: &Entry| {
                it.granted_at == lease.version && it.ttl_ms >= ttl_ms && it.archived_at > base_version
            };
            let entry = before.get(&lease.key).copied().filter(is_current).unwrap_or_else(|| {
                let record = Record::new(lease.key.clone(), version, lease.value.clone());
                records.insert(lease.key.clone(), Record { deadline_ms: ttl_ms.into(), ..record });
                Entry { granted_at: lease.version, ttl_ms, archived_at: version }
            });
            self.0.insert(lease.key, entry);
        }
        records.into_values().collect()
    }
}

/// Whether a record of the archive is a lease. Its `deadline_ms` is then its TTL.
pub(crate) fn is_lease(record: &Record) -> bool {
    check_lease_ttl(record.deadline_ms).is_ok()
}

/// The records of the primary's leases that a standby at `version` lacks, or has with a shorter TTL.
pub(crate) fn missing(primary: &Client, standby: &Client, version: u64) -> Result<Vec<Record>, BackupError> {
    let copies = BTreeMap::from_iter(list(standby)?.into_iter().map(|it| (it.key.clone(), it)));
    let mut wanted = list(primary)?;
    wanted.retain(|it| {
        copies.get(&it.key).is_none_or(|copy| copy.value != it.value || copy.ttl_ms < it.ttl_ms)
    });
    Ok(Archived::default().update(wanted, version, 0))
}

/// Lists a cluster's leases, some of them twice.
pub(super) fn list(client: &Client) -> Result<Vec<HeldLease>, BackupError> {
    let lanes = in_lanes(|lane| {
        let mut leases = Vec::new();
        let mut cursor = Bytes::new();
        lane.walk(|start| {
            let first = position_of(&start).unwrap_or(0);
            let read = ReadLeases { first, last: lane.range.last(), cursor: cursor.clone() };
            let page = client.backup_step(Step::ReadLeases(read), 0)?;
            leases.extend(page.leases);
            cursor = page.lease_cursor;
            Ok(if cursor.is_empty() { page.next } else { start })
        })?;
        Ok(leases)
    })?;
    Ok(lanes.concat())
}
