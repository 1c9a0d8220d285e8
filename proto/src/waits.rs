//! Combines the waits that the members report. `kritactl` and the REST API use it, so both show the same list.

use crate::{condition, v1};

/// The kind of the wait for a quorum of shard 0, without which the cluster cannot repair or change anything.
pub const NO_QUORUM: &str = "no_quorum";

/// The kind of the wait of a node that rejects requests because it is overloaded.
pub const OVERLOAD: &str = "overload";

/// The most waits in a report.
pub const WAITS_MAX: usize = 64;

/// The cluster's waits, most urgent first. Without a quorum, that is the only wait. A node that lacks a quorum because
/// it is cut off does not count if another node has one.
pub fn of_cluster<'a>(reports: impl Iterator<Item = &'a v1::NodeStatusReply>) -> Vec<&'a v1::ClusterWait> {
    let mut reports: Vec<_> = reports.collect();
    // The leader of shard 0 has the longest list, whose order is kept.
    reports.sort_by_key(|report| std::cmp::Reverse(report.waits.len()));
    let (for_quorum, others): (Vec<_>, Vec<_>) =
        reports.iter().flat_map(|report| &report.waits).partition(|wait| wait.kind == NO_QUORUM);
    // An earlier release reports no age, which reads as 0, so its state must confirm that it has a leader.
    let has_quorum = reports.iter().any(|it| it.metadata_age_ms == 0 && condition::is_serving(it));
    if let Some(wait) = for_quorum.into_iter().max_by_key(|wait| wait.waited_ms).filter(|_| !has_quorum) {
        return vec![wait];
    }
    let mut waits: Vec<&v1::ClusterWait> = Vec::new();
    for wait in others {
        match waits.iter_mut().find(|known| known.message == wait.message) {
            Some(known) if known.waited_ms < wait.waited_ms => *known = wait,
            Some(_) => {}
            None => waits.push(wait),
        }
    }
    waits.truncate(WAITS_MAX);
    waits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(metadata_age_ms: u64, waits: &[(&str, u64)]) -> v1::NodeStatusReply {
        let wait = |&(kind, waited_ms): &(&str, u64)| v1::ClusterWait {
            kind: kind.to_owned(),
            message: kind.to_owned(),
            waited_ms,
            ..Default::default()
        };
        let (state, waits) = (condition::SERVING.to_owned(), waits.iter().map(wait).collect());
        v1::NodeStatusReply { state, metadata_age_ms, waits, ..Default::default() }
    }

    fn combined(reports: &[v1::NodeStatusReply]) -> Vec<(&str, u64)> {
        of_cluster(reports.iter()).into_iter().map(|wait| (&*wait.kind, wait.waited_ms)).collect()
    }

    #[test]
    fn wait_that_several_nodes_report_is_listed_once_with_its_longest_time() {
        let reports = [report(0, &[("upgrade", 9)]), report(0, &[("drain", 1), ("upgrade", 2)])];
        assert_eq!(combined(&reports), [("drain", 1), ("upgrade", 9)]);
    }

    #[test]
    fn lost_quorum_hides_other_waits_unless_only_a_minority_is_cut_off() {
        let cut_off = report(5, &[(NO_QUORUM, 5)]);
        assert_eq!(combined(&[report(3, &[("drain", 1)]), cut_off.clone()]), [(NO_QUORUM, 5)]);
        assert_eq!(combined(&[report(0, &[("drain", 1)]), cut_off]), [("drain", 1)]);
    }
}
