//! The one change of the standby record that a backup token may make: the archiver demotes its cluster when it finds
//! that a standby has replaced it. `krita_backup::standby` describes the record.

use krita_node_metadata::MetaState;
use krita_node_metadata::change::MetaChange;
use krita_proto::v1::{self, ClusterMode};

use crate::validated::backup::BackupRequest;

/// Whether a request only makes the cluster read-only, and records when it was replaced.
pub(super) fn is_self_demotion(state: Option<&MetaState>, request: &BackupRequest) -> bool {
    let (Some(state), BackupRequest::State(Some(MetaChange::Standby(next)))) = (state, request) else {
        return false;
    };
    let current = state.with_backup_records(v1::MetaSnapshot::default()).standby.unwrap_or_default();
    superseded(&current, next).as_ref() == Some(next)
}

/// The permitted successor of `current`, with the times of `next`. Its revision makes shard 0 reject it if `current`
/// is outdated.
fn superseded(current: &v1::MetaStandby, next: &v1::MetaStandby) -> Option<v1::MetaStandby> {
    const FIELD: &str = r#""superseded_ms":"#;
    let (epoch, as_of_ms) = match current.mode() {
        ClusterMode::Primary => (current.epoch.checked_add(1)?, next.as_of_ms),
        ClusterMode::Demoted => (current.epoch, current.as_of_ms),
        ClusterMode::Loading | ClusterMode::Following => return None,
    };
    let at_ms: u64 = next.progress.split_once(FIELD)?.1.split([',', '}']).next()?.parse().ok()?;
    let progress = match current.progress.strip_prefix('{') {
        Some(fields) if fields.contains(FIELD) => return None,
        Some(fields) => format!("{{{FIELD}{at_ms},{fields}"),
        None => format!("{{{FIELD}{at_ms}}}"),
    };
    let revision = current.revision + 1;
    Some(v1::MetaStandby {
        mode: ClusterMode::Demoted.into(),
        revision,
        epoch,
        as_of_ms,
        progress,
        guarded: true,
        admits_scans: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(mode: ClusterMode, revision: u64, epoch: u64, progress: &str) -> v1::MetaStandby {
        v1::MetaStandby {
            mode: mode.into(),
            revision,
            epoch,
            as_of_ms: 0,
            progress: progress.to_owned(),
            guarded: true,
            admits_scans: true,
        }
    }

    #[test]
    fn only_a_demotion_that_changes_nothing_else_is_permitted() {
        use ClusterMode::{Demoted, Following, Primary};
        let marked = r#"{"superseded_ms":9,"owner":"a"}"#;
        for (mode, next, is_permitted) in [
            (Primary, record(Demoted, 4, 8, marked), true),
            (Demoted, record(Demoted, 4, 7, marked), true),
            (Following, record(Demoted, 4, 8, marked), false),
            (Demoted, record(Primary, 4, 7, marked), false),
            (Primary, record(Demoted, 5, 8, marked), false),
            (Primary, record(Demoted, 4, u64::MAX, marked), false),
            (Primary, record(Demoted, 4, 8, r#"{"superseded_ms":9,"final_version":0,"owner":"a"}"#), false),
        ] {
            let permitted = superseded(&record(mode, 3, 7, r#"{"owner":"a"}"#), &next);
            assert_eq!(permitted.as_ref() == Some(&next), is_permitted, "{mode:?} to {next:?}");
        }
    }
}
