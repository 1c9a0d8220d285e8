//! Copies idempotency records, so that a retry after a restore is not applied again. Their contents are opaque here.
//!
//! A record never changes while it is live, so a backup needs no snapshot of them. It reads them after its keys, and a
//! restore leaves out those whose version is later than its state. The archive has each new record among its changes,
//! under the empty key.
//!
//! Claims and failures have no version, so those made during the backup are restored too. Anchors and digests depend on
//! the number of slices. The restored cluster therefore permanently uses its source's number for writes with an
//! idempotency key.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::restore::{RECORD_KEY_BYTES, STEP_RECORD_BYTES_MAX, STEP_RECORDS_MAX};
use krita_proto::v1::{self, backup_step::Step};
use kritaclient::blocking::Client;

use crate::BackupError;
use crate::part::{Part, PartWriter, Record};
use crate::steps::in_lanes;
use crate::storage::Folder;

/// An [`Importer`] writes its records once they take this much memory.
const BUFFER_BYTES_MAX: usize = 8 << 20;
const RECORD_OVERHEAD_BYTES: usize = 192;

/// Stores the cluster's live records in a backup's folder.
pub(crate) fn export(client: &Client, folder: &Folder) -> Result<Vec<Part>, BackupError> {
    let parts = in_lanes(|lane| {
        let (label, mut part) = (format!("idempotency-{}", lane.number), None);
        lane.walk(|start| {
            let page = client.backup_step(Step::ReadRecords(start), 0)?;
            for record in page.records.into_iter().filter(|record| lane.contains(&record.key)) {
                let part = match &mut part {
                    Some(part) => part,
                    None => part.insert(PartWriter::without_catalog(folder, &label, &record.key)?),
                };
                part.write(&Record::new(record.key, record.version, record.value))?;
            }
            Ok(page.next)
        })?;
        Ok(part.map(PartWriter::finish).transpose()?)
    })?;
    Ok(parts.into_iter().flatten().collect())
}

/// Deletes all records of a cluster that is being restored. `epoch` is that of a standby's follower, or 0.
pub(crate) fn delete_all(client: &Client, epoch: u64) -> Result<(), BackupError> {
    in_lanes(|lane| lane.walk(|start| Ok(client.backup_step(Step::DeleteRecords(start), epoch)?.next)))
        .map(drop)
}

/// If an archived change is an idempotency record, returns that as a backup stores it.
pub(crate) fn in_change(change: &Record) -> Option<Record> {
    let mut value =
        change.value.clone().filter(|value| change.key.is_empty() && value.len() > RECORD_KEY_BYTES)?;
    Some(Record { key: value.split_to(RECORD_KEY_BYTES), value: Some(value), ..change.clone() })
}

/// Writes records to a cluster, which skips the expired ones. `epoch` is that of a standby's follower, or 0.
pub(crate) struct Importer<'a> {
    client: &'a Client,
    epoch: u64,
    buffer: BTreeMap<Bytes, Bytes>,
    buffer_bytes: usize,
}

impl<'a> Importer<'a> {
    pub(crate) fn new(client: &'a Client, epoch: u64) -> Self {
        Self { client, epoch, buffer: BTreeMap::new(), buffer_bytes: 0 }
    }

    /// Returns once all records are durable. A later record replaces an earlier one with the same key.
    pub(crate) fn import(
        mut self,
        records: impl Iterator<Item = Result<Record, BackupError>>,
    ) -> Result<(), BackupError> {
        for record in records {
            let record = record?;
            self.buffer_bytes += RECORD_OVERHEAD_BYTES + record.bytes();
            self.buffer.insert(record.key, record.value.unwrap_or_default());
            if self.buffer_bytes >= BUFFER_BYTES_MAX {
                self.flush()?;
            }
        }
        if self.buffer.is_empty() { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), BackupError> {
        in_lanes(|lane| {
            let own: Vec<_> = self.buffer.iter().filter(|(key, _)| lane.contains(key)).collect();
            let mut rest = &own[..];
            while !rest.is_empty() {
                rest = &rest[self.write_first(rest)?..];
            }
            Ok(())
        })?;
        (self.buffer, self.buffer_bytes) = (BTreeMap::new(), 0);
        Ok(())
    }

    /// Writes as many records as one step and the shard of the first can take, and returns their number.
    fn write_first(&self, sorted: &[(&Bytes, &Bytes)]) -> Result<usize, BackupError> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        for &(key, value) in sorted.iter().take(STEP_RECORDS_MAX) {
            bytes += value.len();
            if bytes > STEP_RECORD_BYTES_MAX {
                break;
            }
            records.push(v1::IdempotencyRecord { key: key.clone(), value: value.clone(), version: 0 });
        }
        let sent = &sorted[..records.len()];
        let next =
            self.client.backup_step(Step::WriteRecords(v1::IdempotencyRecords { records }), self.epoch)?.next;
        Ok(sent.partition_point(|(key, _)| next.is_empty() || **key < next))
    }
}
