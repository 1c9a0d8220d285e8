//! Gives a standby the keys and idempotency records of one state of the archive, whatever it had before. It writes only
//! the differences, so a repeated load, and that of a former primary, writes little.
//!
//! A standby that stays with its primary finds the differences first. Meanwhile, it serves reads and can be promoted.
//! If they fit one transaction, it keeps serving, and keeps its indexes.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use krita_proto::v1::{ClusterMode, backup_step::Step};
use krita_toolkit::scan::ResumingScan;
use kritaclient::blocking::Client;
use kritaclient::{Error, ScanOptions};

use super::RESTORE;
use super::batches::{CHANGES_MAX, Position, entry_bytes};
use super::mirror::{Mirror, drop_indexes};
use super::record::StandbyRecord;
use super::writes::{end_watches, write_in_parts, write_whole};
use crate::archive::Recovery;
use crate::archive::leases::is_lease;
use crate::idempotency::{self, Importer};
use crate::part::Record;
use crate::restore::reconcile::{self, Counts, Policy};
use crate::restore::sorter::{Records, Sorted, Sorter};
use crate::restore::source::{Choice, Source};
use crate::restore::state::{State, Times};
use crate::steps::{in_lanes, read_state};
use crate::{BackupError, Total};

/// The keys per page and shard when the cluster is scanned.
const PAGE_KEYS: u32 = 256;

/// Records the new position. Unless the cluster had almost all the data, it is left in the mode `Loading`, and
/// without unique indexes.
pub(super) fn load(record: &mut StandbyRecord<'_>, recovery: &Recovery) -> Result<(), BackupError> {
    let client = record.client();
    // The files are verified first, so that a standby discards its state only for one that can be restored.
    let source = Source::open(Choice::of(recovery.clone()), RESTORE)?;
    let mut state = source.state(Bytes::new())?.with_leases();
    let is_serving =
        record.mode == ClusterMode::Following && record.progress.source_cluster_id == recovery.cluster_id();
    if !is_serving {
        forget_position(record, recovery, &source)?;
    }
    if !is_serving && is_empty(client)? {
        state.read(source.times(client)?, |chunk| Ok(write_in_parts(record, &chunk)?))?;
    } else {
        let mut differences = differences(client, sorted(state, source.times(client)?)?, &source)?;
        let has_slices = read_state(client)?.record_slices == source.record_slices();
        let transaction = as_transaction(differences.read()?)?;
        match transaction.filter(|_| is_serving && has_slices) {
            Some(writes) => {
                patch(record, &writes, &source)?;
                let leases = differences.read()?.filter(|it| it.as_ref().map_or(true, is_lease));
                in_chunks(Box::new(leases), |chunk| write_whole(record, chunk))?;
            }
            None => {
                if is_serving {
                    forget_position(record, recovery, &source)?;
                }
                in_chunks(differences.read()?, |chunk| write_whole(record, chunk))?;
            }
        }
    }
    if record.mode == ClusterMode::Loading {
        idempotency::delete_all(client, record.epoch())?;
        client.backup_step(Step::RecordSlices(source.record_slices()), 0)?;
        Importer::new(client, record.epoch()).import(source.idempotency_records()?)?;
    }
    record.progress.timeline = recovery.timeline_name();
    record.progress.position = Some(Position { version: recovery.point().version, skip: 0 });
    record.progress.pending = None;
    record.progress.is_rolled_back = false;
    record.progress.wants_repair = false;
    Ok(record.save()?)
}

pub(super) fn is_empty(client: &Client) -> Result<bool, Error> {
    let record = read_state(client)?.standby;
    // Such a standby has a part of a large transaction, and would reject the scan.
    if record.is_some_and(|it| it.mode() == ClusterMode::Loading && it.guarded && !it.admits_scans) {
        return Ok(false);
    }
    Ok(client.scan(ScanOptions::default().keys_only().per_key().limit(1)).next().transpose()?.is_none())
}

pub(super) fn scan(client: &Client) -> ResumingScan<'_> {
    ResumingScan::new(client, ScanOptions { page_items: PAGE_KEYS, ..Default::default() }.per_key())
}

pub(super) fn sorted(mut state: State<'_>, times: Times) -> Result<Sorted, BackupError> {
    let sorter = Mutex::new(Sorter::new());
    state.read(times, |chunk| {
        let mut sorter = sorter.lock().unwrap_or_else(PoisonError::into_inner);
        chunk.into_iter().try_for_each(|record| sorter.push(record))
    })?;
    sorter.into_inner().unwrap_or_else(PoisonError::into_inner).finish()
}

/// Passes the records to `consume` in chunks that each fit a transaction, unless one record is too large.
pub(super) fn in_chunks(
    records: Records<'_>,
    mut consume: impl FnMut(&[Record]) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let mut chunk = Vec::new();
    let mut bytes = 0;
    for record in records {
        let record = record?;
        if chunk.len() == CHANGES_MAX || bytes + entry_bytes(&record) > TRANSACTION_BYTES_MAX {
            consume(&std::mem::take(&mut chunk))?;
            bytes = 0;
        }
        bytes += entry_bytes(&record);
        chunk.push(record);
    }
    consume(&chunk)
}

/// The differences, if they fit one transaction. That leaves out the leases, which all differ because a scan does not
/// show their TTLs.
fn as_transaction(differences: Records<'_>) -> Result<Option<Vec<Record>>, BackupError> {
    let mut writes = Vec::new();
    let mut bytes = 0;
    for record in differences.filter(|it| !it.as_ref().is_ok_and(is_lease)) {
        let record = record?;
        bytes += entry_bytes(&record);
        if writes.len() == CHANGES_MAX || bytes > TRANSACTION_BYTES_MAX {
            return Ok(None);
        }
        writes.push(record);
    }
    Ok(Some(writes))
}

/// Updates a standby that keeps serving. It reads the location first, so losing that cannot interrupt the writes.
fn patch(record: &mut StandbyRecord<'_>, writes: &[Record], source: &Source) -> Result<(), BackupError> {
    let client = record.client();
    let mut wanted = Sorter::new();
    source.idempotency_records()?.try_for_each(|it| wanted.push(it?))?;
    let mut wanted = wanted.finish()?;
    let (mut missing, has_surplus) = compare_records(wanted.read()?, idempotency_records(client)?.read()?)?;
    if !writes.is_empty() || has_surplus && record.progress.wants_repair {
        // After a crash, the keys and the idempotency records may not be those of the position.
        record.progress.is_rolled_back = true;
        record.save()?;
        write_whole(record, writes)?;
    }
    // A surplus record would confirm a write that the primary has lost, and the nodes cannot delete single records.
    if has_surplus && record.progress.is_rolled_back {
        idempotency::delete_all(client, record.epoch())?;
        missing = wanted;
    }
    Importer::new(client, record.epoch()).import(missing.read()?)
}

fn idempotency_records(client: &Client) -> Result<Sorted, BackupError> {
    let sorter = Mutex::new(Sorter::new());
    in_lanes(|lane| {
        lane.walk(|start| {
            let page = client.backup_step(Step::ReadRecords(start), 0)?;
            let mut sorter = sorter.lock().unwrap_or_else(PoisonError::into_inner);
            page.records
                .into_iter()
                .try_for_each(|it| sorter.push(Record::new(it.key, it.version, it.value)))?;
            Ok(page.next)
        })
    })?;
    sorter.into_inner().unwrap_or_else(PoisonError::into_inner).finish()
}

/// Returns the wanted records that are absent or different, and whether any other key is present.
fn compare_records(wanted: Records<'_>, mut present: Records<'_>) -> Result<(Sorted, bool), BackupError> {
    let mut missing = Sorter::new();
    let mut has_surplus = false;
    let mut next = present.next().transpose()?;
    for record in wanted {
        let record = record?;
        let mut is_present = false;
        while let Some(found) = next.take_if(|it| it.key <= record.key) {
            has_surplus |= found.key != record.key;
            is_present = found.key == record.key && found.value == record.value;
            next = present.next().transpose()?;
        }
        if !is_present {
            missing.push(record)?;
        }
    }
    Ok((missing.finish()?, has_surplus || next.is_some()))
}

/// Enters the mode `Loading`. From here until the end of the load, the keys are no state of any primary.
fn forget_position(
    record: &mut StandbyRecord<'_>,
    recovery: &Recovery,
    source: &Source,
) -> Result<(), BackupError> {
    let mut role = record.role();
    role.begin_load(recovery.cluster_id().to_owned(), recovery.timeline_name(), recovery.point().time_ms);
    record.set_role(role);
    record.take_over()?;
    end_watches(record, source.version_max())?;
    // An operator may promote an unfinished load, which must not revive the tokens of a former primary.
    source.metadata.iter().try_for_each(|wanted| Mirror::new(source.observer()).access(record, wanted))?;
    drop_indexes(record, |index| index.is_unique).map(drop)
}

/// The writes that give the cluster the wanted keys.
fn differences(client: &Client, mut wanted: Sorted, source: &Source) -> Result<Sorted, BackupError> {
    let progress = source.observer().begin("comparing", Total::UnknownKeys);
    let mut writes = Sorter::new();
    reconcile::compare(
        wanted.read()?,
        scan(client),
        Policy::Mirror,
        &mut Counts::default(),
        |steps, counts| {
            steps.iter().for_each(|step| counts.add(step));
            progress(counts.total());
            steps.into_iter().try_for_each(|step| writes.push(step.into_record()))
        },
    )?;
    writes.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a key of one letter, and its value.
    fn records(words: &'static str) -> Records<'static> {
        Box::new(
            words
                .split_whitespace()
                .map(|it| Ok(Record::new(Bytes::from(&it[..1]), 0, Bytes::from(&it[1..])))),
        )
    }

    #[test]
    fn only_a_surplus_key_requires_deleting_the_idempotency_records() {
        for (present, expected_keys, expected_surplus) in [
            ("b1 d1", "", false),
            ("", "bd", false),
            ("b2 d1", "b", false),
            ("a1 d1", "b", true),
            ("b1 c1 d1", "", true),
            ("b1 e1", "d", true),
        ] {
            let (mut missing, has_surplus) = compare_records(records("b1 d1"), records(present)).unwrap();
            let keys = String::from_iter(missing.read().unwrap().map(|it| char::from(it.unwrap().key[0])));
            assert_eq!((&*keys, has_surplus), (expected_keys, expected_surplus), "{present}");
        }
    }
}
