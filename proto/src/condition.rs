//! The health of a node, as `NodeStatusReply` reports it. It has two forms: text, which people read, and structured
//! fields, which programs use.

use std::fmt::Display;

use crate::v1;

/// The state of a node whose shards all have a reachable leader.
pub const SERVING: &str = "serving";
/// The prefix of the state text if some shards have no leader, but a majority of the nodes is reachable.
pub const ELECTING: &str = "electing leaders";
/// The prefix of the state text if some shards have no leader, and no majority of the nodes is reachable.
pub const WAITING: &str = "waiting for quorum";

/// The problem text for a core that does not respond to a status request.
pub fn silent(core: impl Display) -> String {
    format!("{core} does not answer")
}

/// The problem text for a core that has not opened its logs yet.
pub fn not_open(core: impl Display) -> String {
    format!("{core} has not opened its logs yet")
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

/// Returns the condition in a node's status.
pub fn of(node: &v1::NodeStatusReply) -> v1::NodeCondition {
    node.condition.clone().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
