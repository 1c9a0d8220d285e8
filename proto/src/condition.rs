//! The health of a node, as `NodeStatusReply` reports it. It has two forms: text, which people and earlier releases
//! read, and structured fields, which current programs use.

use std::fmt::Display;

use crate::v1;

/// The state of a node whose shards all have a reachable leader.
pub const SERVING: &str = "serving";
/// The prefix of the state text if some shards have no leader, but a majority of the nodes is reachable.
pub const ELECTING: &str = "electing leaders";
/// The prefix of the state text if some shards have no leader, and no majority of the nodes is reachable.
pub const WAITING: &str = "waiting for quorum";

const SILENT: &str = "does not answer";
const NOT_OPEN: &str = "has not opened its logs yet";

/// The problem text for a core that does not respond to a status request.
pub fn silent(core: impl Display) -> String {
    format!("{core} {SILENT}")
}

/// The problem text for a core that has not opened its logs yet.
pub fn not_open(core: impl Display) -> String {
    format!("{core} {NOT_OPEN}")
}

/// The prefix of the problem text for an unreachable member.
pub fn cut_off(peer: &v1::PeerStatus) -> String {
    format!("cannot talk to {} at {}: ", peer.node_id, peer.address)
}

/// Whether the node has opened all of its logs, so that its status lists all of its replicas. The list may still be
/// empty on a node that has just joined.
pub fn has_opened_all(node: &v1::NodeStatusReply) -> bool {
    of(node).reports_all_replicas
}

/// Whether a node serves and all of its shards have a leader. It is healthy if it also has no problems.
pub fn is_serving(node: &v1::NodeStatusReply) -> bool {
    node.state == SERVING && node.shards_with_leader == node.shards_total
}

/// Returns a node's problems, except its failures to reach members that are down. A failure to reach a member that is
/// up is kept, because it means that the network between the two is broken.
pub fn own_problems(node: &v1::NodeStatusReply, is_down: impl Fn(u32) -> bool) -> Vec<String> {
    let mut excused = of(node).peer_problems;
    excused.retain(|problem| is_down(problem.node_number));
    let is_own = |problem: &&String| excused.iter().all(|excused| excused.problem != **problem);
    node.problems.iter().filter(is_own).cloned().collect()
}

/// Returns the condition in a node's status. If the node is of an earlier release, parses it from the status text.
pub fn of(node: &v1::NodeStatusReply) -> v1::NodeCondition {
    node.condition.clone().unwrap_or_else(|| of_earlier_release(node))
}

/// Compatibility: release 68267a6 and earlier send their condition only as text.
fn of_earlier_release(node: &v1::NodeStatusReply) -> v1::NodeCondition {
    let is_running = [SERVING, ELECTING, WAITING].iter().any(|state| node.state.starts_with(state));
    let lacks_a_core =
        node.problems.iter().any(|problem| problem.contains(SILENT) || problem.contains(NOT_OPEN));
    let peer_problems = node.problems.iter().filter_map(|problem| {
        let peer = node.peers.iter().find(|peer| problem.starts_with(&cut_off(peer)))?;
        Some(v1::PeerProblem { node_number: peer.node_number, problem: problem.clone() })
    });
    v1::NodeCondition {
        reports_all_replicas: is_running && !lacks_a_core,
        removed: node.state.starts_with("removed"),
        peer_problems: peer_problems.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Released clients match this text: `shard recover` uses it to check that a node has reported all replicas.
    #[test]
    fn released_status_strings_are_unchanged() {
        assert_eq!([SERVING, ELECTING, WAITING], ["serving", "electing leaders", "waiting for quorum"]);
        assert_eq!(silent("core 1"), "core 1 does not answer");
        assert_eq!(not_open("core 1"), "core 1 has not opened its logs yet");
        let peer = v1::PeerStatus { node_id: "n2".into(), address: "h:2".into(), ..Default::default() };
        assert_eq!(cut_off(&peer), "cannot talk to n2 at h:2: ");
    }

    #[test]
    fn structured_condition_takes_precedence_over_the_status_text() {
        let node = |state: &str, reports_all_replicas| v1::NodeStatusReply {
            state: state.to_owned(),
            condition: Some(v1::NodeCondition { reports_all_replicas, ..Default::default() }),
            ..Default::default()
        };
        assert!(has_opened_all(&node("reworded", true)));
        assert!(!has_opened_all(&node(SERVING, false)));
    }

    #[test]
    fn condition_of_earlier_release_is_parsed_from_text() {
        let node = |state: &str, problem: String| v1::NodeStatusReply {
            state: state.to_owned(),
            problems: vec![problem],
            ..Default::default()
        };
        assert!(has_opened_all(&node(SERVING, cut_off(&v1::PeerStatus::default()))));
        assert!(has_opened_all(&node("waiting for quorum 1/4", String::new())));
        assert!(!has_opened_all(&node("starting", String::new())));
        assert!(!has_opened_all(&node(SERVING, not_open("core 1"))));
        assert!(!has_opened_all(&node(SERVING, silent("core 1"))));
    }
}
