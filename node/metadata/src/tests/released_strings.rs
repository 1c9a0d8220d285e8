//! Strings that must not be reworded, because released programs match them or replicas must agree on them.

use krita_proto::{condition, v1};

use super::{apply, formed, set_state, version_of};
use crate::change::MetaChange;
use crate::identity::forming::waiting_for_quorum;
use crate::{Command, MemberState, NodeNumber};

/// A released `kritactl` compares this message to detect a node that does not support dry runs.
#[test]
fn error_for_an_unknown_change_keeps_its_released_text() {
    let failure = MetaChange::from_wire(v1::ClusterChange::default()).expect_err("no change is set");
    assert_eq!(failure.message, "the change is empty or not known to this node");
}

/// A released `kritactl shard recover` checks this prefix of a node's state.
#[test]
fn waiting_for_quorum_status_keeps_its_released_prefix() {
    assert!(waiting_for_quorum(1, 3, &[]).starts_with(condition::WAITING));
}

/// Each replica writes this reason into the replicated state, so old and new nodes would diverge if it changed.
#[test]
fn failure_reason_of_a_drain_keeps_its_released_text() {
    let mut state = formed(4, 4, 3);
    set_state(&mut state, 4, MemberState::Draining).expect("three nodes remain");
    let down =
        Command::ReportDown { number: NodeNumber(4), expected: version_of(&state, 4), down_since_ms: 1 };
    apply(&mut state, &down).expect("node 4 is a member");
    set_state(&mut state, 4, MemberState::Retired).expect("node 4 is down");
    let reasons: Vec<&str> = state.jobs().map(|job| job.failure.as_str()).collect();
    assert_eq!(reasons, ["its data directory is gone"]);
}
