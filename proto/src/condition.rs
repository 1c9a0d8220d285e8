//! How a node is, in words that people read and programs go by: what a node says in `NodeStatusReply`, and what clients
//! look for there.

use std::fmt::Display;

use crate::v1;

/// Every shard has a leader that the node hears.
pub const SERVING: &str = "serving";
/// What the state begins with while some shards have none, though most nodes are reached.
pub const ELECTING: &str = "electing leaders";
/// The same where most nodes are not reached.
pub const WAITING: &str = "waiting for quorum";

const SILENT: &str = "does not answer";
const NOT_OPEN: &str = "has not opened its logs yet";

/// The problem that a core does not say what it has.
pub fn silent(core: impl Display) -> String {
    format!("{core} {SILENT}")
}

/// The problem that a core has yet to open its logs.
pub fn not_open(core: impl Display) -> String {
    format!("{core} {NOT_OPEN}")
}

/// What the problem begins with that a member is not reached.
pub fn cut_off(peer: &v1::PeerStatus) -> String {
    format!("cannot talk to {} at {}: ", peer.node_id, peer.address)
}

/// Whether a node tells of all that it has, on each of its cores. One that has just joined may have nothing.
pub fn has_opened_all(node: &v1::NodeStatusReply) -> bool {
    let is_missing = |problem: &String| problem.contains(SILENT) || problem.contains(NOT_OPEN);
    [SERVING, ELECTING, WAITING].iter().any(|state| node.state.starts_with(state))
        && !node.problems.iter().any(is_missing)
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
    fn a_node_that_opens_its_logs_must_be_waited_for() {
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
