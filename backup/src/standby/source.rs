//! Chooses the cluster whose timelines a follower applies, by the rules of `lineage`.

use krita_proto::v1::ClusterMode;

use super::lineage::{Candidate, OnDivergence, Relation, Site};
use super::load::is_empty;
use super::record::StandbyRecord;
use super::refused;
use crate::archive::{self, Archive, Recovery};
use crate::{BackupError, Folder};

pub(super) enum Choice {
    /// Follow the cluster with this id.
    Follow(String),
    /// The location may get a suitable timeline. The text says what is missing.
    Wait(String),
}

/// Fails if following the location could destroy the only copy of data that `on_divergence` does not cover.
pub(super) fn choose(
    location: &Folder,
    record: &StandbyRecord<'_>,
    on_divergence: OnDivergence,
) -> Result<Choice, BackupError> {
    if record.mode == ClusterMode::Primary && !is_empty(record.client())? {
        return refused(
            "cannot follow: this cluster is a primary, and has keys; use a new cluster, or first run `kritactl \
             standby demote`",
        );
    }
    if !location.list()?.iter().any(|entry| entry.name == archive::FOLDER) {
        let advice = "run `kritactl backup continuous` for the primary";
        return refused(format!("cannot follow {location}: it has no continuous backup; {advice}"));
    }
    let archive = Archive::open(location)?;
    let Some(newest) = archive.latest()? else {
        return Ok(Choice::Wait("waiting for the primary's first base backup".to_owned()));
    };
    let own_id = hex::encode(record.client().cluster_id()?);
    if newest.cluster_id() == own_id {
        return refused(
            "cannot follow: the location has this cluster's own archive; name that of the primary",
        );
    }
    let site = site(record, &own_id);
    let relation = site.relation(&Candidate {
        cluster_id: newest.cluster_id(),
        promoted_from: newest.metadata()?.and_then(|metadata| metadata.promoted_from),
        end_ms: newest.point().time_ms,
    });
    let code = site.consent_code(newest.cluster_id());
    let follow_newest = Ok(Choice::Follow(newest.cluster_id().to_owned()));
    if relation == Relation::Continues || on_divergence == OnDivergence::Replace(code) {
        return follow_newest;
    }
    // Another cluster has begun to archive here. The source's timeline may still have changes that the standby lacks.
    let source_id = &record.progress.source_cluster_id;
    if record.is_standby() && archive.of_cluster(source_id).latest()?.is_some() {
        return Ok(Choice::Follow(source_id.clone()));
    }
    let may_discard = on_divergence == OnDivergence::Discard;
    let replace = format!("back up this cluster's data, and pass --replace-data {code}");
    let advice = match relation {
        Relation::Continues => unreachable!("it is followed above"),
        Relation::Forks { .. } | Relation::Unrelated if is_empty(record.client())? => return follow_newest,
        Relation::Forks { is_current: true } if may_discard => return follow_newest,
        Relation::Forks { .. } | Relation::Precedes if may_discard => {
            return Ok(Choice::Wait(format!(
                "waiting for the new primary's archiver: the archive in {location} is older than this cluster's \
                 data or its last switch; to load it anyway, {replace}"
            )));
        }
        Relation::Forks { .. } if on_divergence != OnDivergence::Refuse => {
            format!("the code is that of other data; {replace}")
        }
        Relation::Forks { .. } => {
            "after a planned switch, wait for the new primary's first base backup; otherwise \
                                   back up this cluster, and add --discard-data"
                .to_owned()
        }
        Relation::Precedes => {
            format!("after a switch, wait for the new primary's first base backup; otherwise {replace}")
        }
        Relation::Unrelated => {
            format!(
                "it belongs to an unrelated cluster, which --discard-data does not cover; to load it, {replace}"
            )
        }
    };
    refused(format!(
        "cannot follow: this cluster may have writes that the archive as of {} lacks; {advice}",
        newest.point()
    ))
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
    let code = site(record, &hex::encode(record.client().cluster_id()?)).consent_code(other_id);
    Ok(format!(
        "{location} now has the archive of another cluster, which the standby ignores; if the primary has lost its \
         data, promote the standby; to delete the standby's data and follow that cluster instead, run `kritactl \
         standby follow` with --replace-data {code}"
    ))
}

fn site<'a>(record: &'a StandbyRecord<'_>, cluster_id: &'a str) -> Site<'a> {
    Site { cluster_id, mode: record.mode, as_of_ms: record.as_of_ms, progress: &record.progress }
}
