//! Validates the requests of backups, restores and standby clusters.

use krita_node_failure::Failure;
use krita_node_machine::idempotency_records::{RECORD_KEY_BYTES, Record, RecordKey};
use krita_node_metadata::change::MetaChange;
use krita_proto::restore::{STEP_RECORD_BYTES_MAX, STEP_RECORDS_MAX};
use krita_proto::sharding::ShardRing;
use krita_proto::v1::{self, backup_step::Step};

use super::{Decoded, Route, ShardOperation, ShardRequest};

/// A validated `BackupStep`.
#[derive(Clone, Debug)]
pub enum BackupRequest {
    /// To shard 0: make this change, if any, and return the records of restores and of the standby.
    State(Option<MetaChange>),
    /// To the owner of this key's position: act on the part of the ring from there to the end of its range.
    Shard(RecordKey, ShardStep),
}

/// What a data shard does for a `BackupStep`. `epoch` is that of a standby's follower, or 0.
#[derive(Clone, Debug)]
pub enum ShardStep {
    ReadRecords,
    ReadLeases(v1::ReadLeases),
    DeleteRecords {
        epoch: u64,
    },
    /// At least one record, by rising key.
    WriteRecords {
        epoch: u64,
        records: Vec<Record>,
    },
    Fence {
        epoch: u64,
    },
}

pub(super) fn check(message: v1::BackupStep, ring: &ShardRing) -> Decoded {
    let epoch = message.standby_epoch;
    let request =
        match message.step.ok_or_else(|| Failure::invalid("the step is not supported by this node"))? {
            Step::ReadRecords(start) => BackupRequest::Shard(key_of(&start)?, ShardStep::ReadRecords),
            Step::DeleteRecords(start) => {
                BackupRequest::Shard(key_of(&start)?, ShardStep::DeleteRecords { epoch })
            }
            Step::WriteRecords(list) => {
                let records = records_of(list.records)?;
                BackupRequest::Shard(records[0].key(), ShardStep::WriteRecords { epoch, records })
            }
            Step::Fence(position) => {
                BackupRequest::Shard(RecordKey::first_at(position), ShardStep::Fence { epoch })
            }
            Step::ReadLeases(read) => {
                BackupRequest::Shard(RecordKey::first_at(read.first), ShardStep::ReadLeases(read))
            }
            Step::Mirror(change) => {
                let change = Box::new(MetaChange::from_wire(change)?);
                BackupRequest::State(Some(MetaChange::Mirror { epoch, change }))
            }
            Step::ReadState(_) => BackupRequest::State(None),
            Step::Restore(next) => BackupRequest::State(Some(MetaChange::Restore(next))),
            Step::Standby(next) => BackupRequest::State(Some(MetaChange::Standby(next))),
            Step::RecordSlices(count) => BackupRequest::State(Some(MetaChange::RecordSlices(count))),
        };
    let route = match &request {
        BackupRequest::State(_) => Route::META,
        BackupRequest::Shard(start, _) => Route::at(ring, start.position()),
    };
    Ok(ShardRequest::new(route, ShardOperation::Backup(Box::new(request)), message.timeout_ms))
}

fn key_of(key: &[u8]) -> Result<RecordKey, Failure> {
    let invalid =
        || Failure::invalid(format!("the key of an idempotency record must have {RECORD_KEY_BYTES} bytes"));
    RecordKey::of_item(key).filter(|_| key.len() == RECORD_KEY_BYTES).ok_or_else(invalid)
}

fn records_of(wire: Vec<v1::IdempotencyRecord>) -> Result<Vec<Record>, Failure> {
    let bytes: usize = wire.iter().map(|record| record.value.len()).sum();
    let is_sorted = wire.is_sorted_by(|a, b| a.key < b.key);
    if !(1..=STEP_RECORDS_MAX).contains(&wire.len()) || bytes > STEP_RECORD_BYTES_MAX || !is_sorted {
        return Err(Failure::invalid(format!(
            "a step must have 1 to {STEP_RECORDS_MAX} sorted records of at most {STEP_RECORD_BYTES_MAX} bytes"
        )));
    }
    let decode = |record: v1::IdempotencyRecord| {
        Record::decode(key_of(&record.key)?, record.value)
            .ok_or_else(|| Failure::invalid("an idempotency record is corrupt, or from a newer release"))
    };
    wire.into_iter().map(decode).collect()
}
