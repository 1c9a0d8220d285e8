//! What the `machine` reads from a primary's location, and the markers that it writes there.
//!
//! A marker is an empty file whose name says everything. So a late write replaces no other marker, and the archiver
//! needs neither a key nor the permission to read a file that an operator has created.

use super::machine::lineage::{Site, Survey};
use super::machine::role::Marker;
use super::record::StandbyRecord;
use super::refused;
use crate::archive::{self, Archive, Recovery};
use crate::{BackupError, Folder};

/// The path or URL by which a command in another working directory finds the location.
pub(super) fn address(location: &Folder) -> String {
    let path = location.local_path().and_then(|path| std::path::absolute(path).ok());
    path.map_or_else(|| location.to_string(), |path| path.display().to_string())
}

pub(super) fn survey(location: &Folder, source_id: &str) -> Result<Option<Survey>, BackupError> {
    if !location.list()?.iter().any(|entry| entry.name == archive::FOLDER) {
        let advice = "run `kritactl backup continuous` for the primary";
        return refused(format!("cannot follow {location}: it has no continuous backup; {advice}"));
    }
    let archive = Archive::open(location)?;
    let Some(newest) = archive.latest()? else { return Ok(None) };
    Ok(Some(Survey {
        cluster_id: newest.cluster_id().to_owned(),
        promoted_from: newest.metadata()?.and_then(|metadata| metadata.promoted_from),
        end_ms: newest.point().time_ms,
        has_source: !archive.of_cluster(source_id).windows().is_empty(),
    }))
}

pub(super) fn write_marker(location: &Folder, cluster_id: &str, marker: Marker) -> Result<(), BackupError> {
    let name = format!("replaced-{cluster_id}-{}-{}", marker.version, marker.at_ms);
    Ok(location.child(archive::FOLDER).replace(&name, Vec::new().into())?)
}

pub(super) fn read_marker(location: &Folder, cluster_id: &str) -> Result<Option<Marker>, BackupError> {
    let prefix = format!("replaced-{cluster_id}-");
    let parse = |name: &str| {
        let (version, at_ms) = name.strip_prefix(&prefix)?.split_once('-')?;
        Some(Marker { version: version.parse().ok()?, at_ms: at_ms.parse().ok()? })
    };
    Ok(location.child(archive::FOLDER).list()?.iter().filter_map(|entry| parse(&entry.name)).max())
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
