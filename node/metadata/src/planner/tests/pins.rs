//! The planner leaves an operator's choice of a leader alone.

use krita_proto::v1;

use super::MINUTE_MS;
use super::cluster::Cluster;
use crate::events::describe;
use crate::testing::{apply, raise_feature, set_state};
use crate::{MemberState, NodeNumber, Setting, ShardNumber};

/// Three nodes with twelve shards, of which the first nine are pinned to node 1.
fn pinned() -> Cluster {
    let mut cluster = Cluster::new(3, 12, 3);
    raise_feature(&mut cluster.state);
    cluster.settle();
    for shard in (1..=9).map(ShardNumber) {
        let entry = cluster.state.map().shard(shard).unwrap();
        let replica = entry.replica_on(NodeNumber(1)).unwrap().id;
        let command = crate::planner::pins::command(&cluster.state, shard, replica).unwrap();
        let event = describe(&cluster.state, &command, cluster.now_ms);
        let outcome = apply(&mut cluster.state, &command);
        cluster.state.annotate(&outcome, v1::MetaAnnotation { at_ms: cluster.now_ms, event, change: None });
    }
    cluster
}

#[test]
fn only_the_other_leaders_are_balanced_and_only_after_a_pause() {
    let mut cluster = pinned();
    assert_eq!(cluster.settle().rounds, 0);
    cluster.now_ms += 11 * MINUTE_MS;
    cluster.settle();
    assert_eq!(cluster.led(1), 9);
}

#[test]
fn no_leader_is_balanced_with_balance_off() {
    let mut cluster = pinned();
    cluster.state.events = Default::default();
    cluster.set(Setting::Balance, 0);
    assert_eq!(cluster.settle().rounds, 0);
    cluster.set(Setting::Balance, 1);
    cluster.settle();
    assert!(cluster.led(1) <= 5);
}

#[test]
fn drain_overrides_a_pin() {
    let mut cluster = pinned();
    cluster.join(4, "", 1);
    set_state(&mut cluster.state, 1, MemberState::Draining).unwrap();
    cluster.settle();
    assert_eq!(cluster.led(1), 0);
}
