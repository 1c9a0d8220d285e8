//! Tells clients whether this cluster has replaced another, from the records of restores and of the standby. Clients
//! move only to such a successor; see "Which cluster a client uses" in `docs/develop/routing.md`.

use bytes::Bytes;
use krita_node_request::MetaView;
use krita_proto::restore::{Lineage, PROMOTION_SOURCE, Phase};
use krita_proto::v1;

/// Returns the lineage according to this core's metadata. Without metadata, the cluster has replaced no other.
pub(crate) fn lineage(meta: &MetaView) -> v1::Lineage {
    let records = meta.state().as_ref().map(|state| state.with_backup_records(v1::MetaSnapshot::default()));
    let v1::MetaSnapshot { restore, standby, .. } = records.unwrap_or_default();
    lineage_of(restore, &standby.unwrap_or_default())
}

fn lineage_of(restore: Option<v1::MetaRestore>, standby: &v1::MetaStandby) -> v1::Lineage {
    if standby.mode() != v1::ClusterMode::Primary {
        return v1::Lineage { read_only: true, ..v1::Lineage::default() };
    }
    match restore {
        None => v1::Lineage::default(),
        Some(record) if record.phase != Phase::Finished as u32 => v1::Lineage::default(),
        Some(v1::MetaRestore { source: PROMOTION_SOURCE, .. }) => v1::Lineage {
            promoted_from: former_primary(&standby.progress).unwrap_or_default(),
            ..v1::Lineage::default()
        },
        // The upper half of the source is the start of its cluster's ID.
        Some(record) => v1::Lineage {
            restored_from: Bytes::copy_from_slice(&record.source.to_be_bytes()[..4]),
            ..v1::Lineage::default()
        },
    }
}

/// Reads the ID that `kritactl standby promote` has stored.
fn former_primary(progress: &str) -> Option<Bytes> {
    #[derive(serde::Deserialize)]
    struct Promoted {
        promoted_from: Lineage,
    }
    let Promoted { promoted_from } = serde_json::from_str(progress).ok()?;
    hex::decode(promoted_from.cluster_id).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_primary_with_complete_data_names_a_predecessor() {
        use v1::ClusterMode::{Demoted, Following, Primary};
        let record = |phase: Phase, source| {
            Some(v1::MetaRestore { phase: phase as u32, source, ..Default::default() })
        };
        let progress = r#"{"promoted_from":{"cluster_id":"0a0b","version":1}}"#;
        let source = 0x0102_0304_0000_0009;
        for (restore, mode, expected) in [
            (None, Primary, (false, "", "")),
            (record(Phase::Indexes, source), Primary, (false, "", "")),
            (record(Phase::Abandoned, source), Primary, (false, "", "")),
            (record(Phase::Finished, source), Primary, (false, "", "01020304")),
            (record(Phase::Finished, source), Demoted, (true, "", "")),
            (record(Phase::Finished, PROMOTION_SOURCE), Primary, (false, "0a0b", "")),
            (None, Following, (true, "", "")),
        ] {
            let standby =
                v1::MetaStandby { mode: mode.into(), progress: progress.into(), ..Default::default() };
            let found = lineage_of(restore, &standby);
            let (promoted, restored) = (hex::encode(found.promoted_from), hex::encode(found.restored_from));
            assert_eq!((found.read_only, &*promoted, &*restored), expected, "{restore:?} {mode:?}");
        }
    }
}
