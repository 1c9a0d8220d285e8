//! What the `machine` reads from a primary's location, and the markers that it writes there.
//!
//! A marker is an empty file whose name says everything. So a late write replaces no other marker, and the archiver
//! needs neither a key nor the permission to read a file that an operator has created.

use std::collections::BTreeSet;

use super::machine::lineage::{Site, Survey};
use super::machine::role::Marker;
use super::record::StandbyRecord;
use crate::archive::{self, Archive, Recovery, Tail};
use crate::error::refused;
use crate::manifest::Manifest;
use crate::{BackupError, Folder};

/// The path or URL by which a command in another working directory finds the location.
pub(super) fn address(location: &Folder) -> String {
    let path = location.local_path().and_then(|path| std::path::absolute(path).ok());
    path.map_or_else(|| location.to_string(), |path| path.display().to_string())
}

/// The last three arguments describe the cluster that is to follow. `demoted_id` is its id, if it is demoted.
pub(super) fn survey(
    location: &Folder,
    source_id: &str,
    demoted_id: Option<&str>,
    is_archived_primary: bool,
) -> Result<Option<Survey>, BackupError> {
    if !location.list()?.iter().any(|entry| entry.name == archive::FOLDER) {
        let advice = "run `kritactl backup continuous` for the primary";
        return refused(format!("cannot follow {location}: it has no continuous backup; {advice}"));
    }
    let archive = Archive::open(location)?;
    let Some(newest) = archive.latest()? else { return Ok(None) };
    let mut survey = describe(&newest)?;
    survey.has_source = archive.cluster_ids().any(|id| id == source_id);
    survey.is_symmetric = is_archived_primary
        && Manifest::read(&newest.base())?.keys == 0
        && newest.changes()?.next()?.is_none();
    if let Some(demoted_id) = demoted_id.filter(|id| !survey.is_promoted_from(id)) {
        survey.successor = earlier_successor(location, &archive, demoted_id)?.map(Box::new);
    }
    Ok(Some(survey))
}

fn describe(recovery: &Recovery) -> Result<Survey, BackupError> {
    Ok(Survey {
        cluster_id: recovery.cluster_id().to_owned(),
        promoted_from: recovery.metadata()?.and_then(|metadata| metadata.promoted_from),
        end_ms: recovery.point().time_ms,
        ..Survey::default()
    })
}

/// Searches the clusters that have archived here before the newest one.
fn earlier_successor(
    location: &Folder,
    archive: &Archive,
    demoted_id: &str,
) -> Result<Option<Survey>, BackupError> {
    let read = |id| describe(&latest_of(location, Archive::open(location)?, id)?);
    let mut seen = BTreeSet::new();
    for id in archive.cluster_ids().filter(|id| seen.insert(*id)).skip(1) {
        match read(id) {
            // An old timeline whose key is gone must not prevent following the newest one. An outage says nothing about
            // the timeline, and is returned.
            Err(failure @ BackupError::Refused(_)) => {
                location
                    .observer()
                    .warn(&format!("ignoring an earlier cluster's archive in {location}: {failure}"));
            }
            Ok(survey) if !survey.is_promoted_from(demoted_id) => {}
            found => return found.map(Some),
        }
    }
    Ok(None)
}

/// A marker as a location stores it.
pub(super) struct MarkerFile {
    pub(super) replaced_id: String,
    pub(super) promoted_id: String,
    pub(super) marker: Marker,
}

impl MarkerFile {
    /// The markers that declare one cluster replaced.
    pub(super) fn list(location: &Folder, replaced_id: &str) -> Result<Vec<Self>, BackupError> {
        let prefix = format!("replaced-{replaced_id}-");
        let parse = |name: &str| {
            let mut parts = name.strip_prefix(&prefix)?.split('-');
            let marker = Marker { version: parts.next()?.parse().ok()?, at_ms: parts.next()?.parse().ok()? };
            // A temporary file has a suffix.
            let promoted_id = parts.next().filter(|id| hex::decode(id).is_ok())?.to_owned();
            Some(Self { replaced_id: replaced_id.to_owned(), promoted_id, marker })
        };
        Ok(location.child(archive::FOLDER).list()?.iter().filter_map(|entry| parse(&entry.name)).collect())
    }

    pub(super) fn write(&self, location: &Folder) -> Result<(), BackupError> {
        Ok(location.child(archive::FOLDER).replace(&self.name(), Vec::new().into())?)
    }

    pub(super) fn remove(&self, location: &Folder) -> Result<(), BackupError> {
        Ok(location.child(archive::FOLDER).remove(vec![self.name()])?)
    }

    fn name(&self) -> String {
        let Self { replaced_id, promoted_id, marker: Marker { version, at_ms } } = self;
        format!("replaced-{replaced_id}-{version}-{at_ms}-{promoted_id}")
    }
}

pub(super) fn tail_of(location: &Folder, archive: Archive, cluster_id: &str) -> Result<Tail, BackupError> {
    match Tail::new(location, archive, cluster_id)? {
        Some(tail) => Ok(tail),
        None => refused(format!("{location} has no recovery window of the standby's primary")),
    }
}

/// The latest state of one cluster in a location, whichever clusters have archived there since.
pub(super) fn latest_of(
    location: &Folder,
    archive: Archive,
    cluster_id: &str,
) -> Result<Recovery, BackupError> {
    match archive.of_cluster(cluster_id).latest()? {
        Some(recovery) => Ok(recovery),
        None => refused(format!("{location} has no recovery window of the standby's primary")),
    }
}

/// The warning for a standby whose location now receives the archive of the cluster `other_id`.
pub(super) fn other_cluster_warning(
    location: &Folder,
    record: &StandbyRecord<'_>,
    other_id: &str,
) -> Result<String, BackupError> {
    let cluster_id = &hex::encode(record.client().cluster_id()?);
    let code = Site { cluster_id, role: &record.role() }.consent_code(other_id);
    Ok(format!(
        "{location} now has the archive of another cluster, which the standby ignores; if the primary has lost its \
         data, promote the standby; to delete the standby's data and follow that cluster instead, run `kritactl \
         standby follow` with --replace-data {code}"
    ))
}
