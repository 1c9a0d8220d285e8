//! Writes archived records to a standby, so that no reader sees a part of a transaction.

use krita_proto::routing::{ENTRY_BYTES_MAX, TRANSACTION_BYTES_MAX};
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::{self, ClusterMode, expiry::Expiry, operation::Operation};
use kritaclient::Error;

use super::batches::{CHANGES_MAX, entry_bytes};
use super::mirror::drop_indexes;
use super::record::StandbyRecord;
use crate::BackupError;
use crate::archive::leases::is_lease;
use crate::part::Record;

/// Writes records with distinct keys, which readers see all at once. May leave the standby in the mode `Loading`.
pub(super) fn write_whole(record: &mut StandbyRecord<'_>, records: &[Record]) -> Result<(), BackupError> {
    match write_or_hide(record, records) {
        // The primary lacked the index at that time, or a value has moved between the parts of a large batch. A value
        // with more elements than a unique index allows is an invalid request.
        Err(BackupError::Cluster(error @ (Error::UniqueViolation { .. } | Error::InvalidRequest(_)))) => {
            let covers = |prefix: &[u8]| records.iter().any(|it| it.key.starts_with(prefix));
            match drop_indexes(record, |index| index.is_unique && covers(&index.prefix))? {
                true => write_or_hide(record, records),
                false => Err(error.into()),
            }
        }
        written => written,
    }
}

/// Writes any number of records with distinct keys, but not atomically.
pub(super) fn write_in_parts(record: &StandbyRecord<'_>, records: &[Record]) -> Result<(), Error> {
    assert!(record.mode == ClusterMode::Loading, "applications must not see a part of a transaction");
    let bytes: usize = records.iter().map(entry_bytes).sum();
    if records.len() == 1 || records.len() <= CHANGES_MAX && bytes <= TRANSACTION_BYTES_MAX {
        match commit(record, records) {
            // Only the cluster knows the other limits, such as that on index entries.
            Err(Error::InvalidRequest(_)) if records.len() > 1 => {}
            written => return written,
        }
    }
    records.chunks(records.len().div_ceil(2)).try_for_each(|half| write_in_parts(record, half))
}

/// Discards the history, so that no watch can continue across writes in parts. Later versions exceed `floor`.
pub(super) fn end_watches(record: &StandbyRecord<'_>, floor: u64) -> Result<(), Error> {
    record.client().change_cluster(Change::AdvanceVersions(floor.max(1))).map(drop)
}

fn write_or_hide(record: &mut StandbyRecord<'_>, records: &[Record]) -> Result<(), BackupError> {
    let fits_a_request = records.iter().map(entry_bytes).sum::<usize>() <= ENTRY_BYTES_MAX;
    match fits_a_request.then(|| commit(record, records)) {
        // One shard of the primary can commit more at once than a transaction across shards can. Readers must wait.
        None | Some(Err(Error::InvalidRequest(_))) => {
            record.mode = ClusterMode::Loading;
            let version = record.take_over()?;
            end_watches(record, version)?;
            Ok(write_in_parts(record, records)?)
        }
        Some(written) => Ok(written?),
    }
}

fn commit(record: &StandbyRecord<'_>, records: &[Record]) -> Result<(), Error> {
    if records.is_empty() {
        return Ok(());
    }
    let operation = |record: &Record| {
        let key = record.key.clone();
        let operation = match (record.value.clone(), record.deadline_ms) {
            (None, _) => Operation::Delete(v1::OperationDelete { key, condition: None }),
            (Some(value), 0) => Operation::Put(v1::OperationPut { key, value, condition: None }),
            (Some(value), ms) => {
                let expiry = if is_lease(record) { Expiry::TtlMs(ms) } else { Expiry::AtMs(ms) };
                let expiry = Some(v1::Expiry { expiry: Some(expiry) });
                Operation::PutExpiring(v1::OperationPutExpiring { key, value, condition: None, expiry })
            }
        };
        v1::Operation { operation: Some(operation) }
    };
    record.client().write_to_standby(records.iter().map(operation).collect(), record.epoch())
}
