//! Gives a standby the keys and idempotency records of one state of the archive, whatever it had before. It writes only
//! the differences, so a repeated load, and that of a former primary, writes little.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use krita_proto::v1::{ClusterMode, backup_step::Step};
use krita_toolkit::scan::ResumingScan;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, ScanOptions};

use super::RESTORE;
use super::batches::Position;
use super::record::{Progress, StandbyRecord};
use crate::archive::Recovery;
use crate::idempotency::{self, Importer};
use crate::restore::reconcile::{self, Counts, Policy};
use crate::restore::sorter::Sorter;
use crate::restore::source::{Choice, Source};
use crate::{BackupError, Total};

/// The keys per page and shard when the cluster is scanned.
const PAGE_KEYS: u32 = 256;

/// Leaves the cluster in the mode `Loading`, without unique indexes, and records its position.
pub(super) fn load(record: &mut StandbyRecord<'_>, recovery: &Recovery) -> Result<(), BackupError> {
    // The files are verified first, so that a standby discards its state only for one that can be restored.
    let (client, source) = (record.client(), Source::open(Choice::of(recovery.clone()), RESTORE)?);
    let mut state = source.state(Bytes::new())?;
    // The census is from before the load, so the next one reveals a forced recovery during the load.
    let Progress { owner, location, census, .. } = std::mem::take(&mut record.progress);
    let (source_cluster_id, timeline) = (recovery.cluster_id().to_owned(), recovery.timeline_name());
    record.progress =
        Progress { owner, location, source_cluster_id, timeline, census, ..Progress::default() };
    (record.mode, record.as_of_ms) = (ClusterMode::Loading, recovery.point().time_ms);
    record.take_over()?;
    // This also ends every watch, so that none sees the states in between.
    client.change_cluster(Change::AdvanceVersions(source.version_max()))?;
    record.drop_indexes(|index| index.is_unique)?;
    if is_empty(client)? {
        state.read(source.times(client)?, |chunk| Ok(record.write_in_parts(&chunk)?))?;
    } else {
        let sorter = Mutex::new(Sorter::new());
        state.read(source.times(client)?, |chunk| {
            let mut sorter = sorter.lock().unwrap_or_else(PoisonError::into_inner);
            chunk.into_iter().try_for_each(|record| sorter.push(record))
        })?;
        write_differences(record, sorter.into_inner().unwrap_or_else(PoisonError::into_inner), &source)?;
    }
    idempotency::delete_all(client, record.epoch())?;
    client.backup_step(Step::RecordSlices(source.record_slices()), 0)?;
    Importer::new(client, record.epoch()).import(source.idempotency_records()?)?;
    record.progress.position = Some(Position { version: recovery.point().version, skip: 0 });
    Ok(record.save()?)
}

pub(super) fn is_empty(client: &Client) -> Result<bool, Error> {
    Ok(client.scan(ScanOptions::default().keys_only().limit(1)).next().transpose()?.is_none())
}

fn write_differences(record: &StandbyRecord<'_>, wanted: Sorter, source: &Source) -> Result<(), BackupError> {
    let live =
        ResumingScan::new(record.client(), ScanOptions { page_items: PAGE_KEYS, ..Default::default() });
    let progress = source.observer().begin("comparing", Total::UnknownKeys);
    reconcile::compare(
        wanted.finish()?.read()?,
        live,
        Policy::Mirror,
        &mut Counts::default(),
        |steps, counts| {
            steps.iter().for_each(|step| counts.add(step));
            progress(counts.total());
            Ok(record.write_in_parts(&Vec::from_iter(steps.into_iter().map(reconcile::Step::into_record)))?)
        },
    )
}
