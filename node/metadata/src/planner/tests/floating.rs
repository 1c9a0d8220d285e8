//! Tests of the floating replication factor.

use std::collections::BTreeSet;

use super::MINUTE_MS;
use super::cluster::{Cluster, Settled};
use crate::planner::Step;
use crate::planner::factor::{Outages, describe_change, expected, present, target};
use crate::resharding::Resharding;
use crate::testing::{apply, raise_feature, set_state};
use crate::{Command, META_SHARD, MemberState, NodeNumber, Setting};

const SHARDS: u32 = 12;

struct Floating {
    cluster: Cluster,
    outages: Outages,
    /// The number of replicas that were created.
    copies: u64,
}

impl Floating {
    /// A cluster on which the planner has converged, and whose replication factor floats between 3 and `ceiling`.
    fn new(nodes: u32, ceiling: u64) -> Self {
        let mut cluster = Cluster::new(nodes, SHARDS, 3);
        raise_feature(&mut cluster.state);
        cluster.set(Setting::ReplicationFactor, ceiling);
        cluster.set(Setting::ReplicationFactorMin, 3);
        cluster.settle();
        Self { cluster, outages: Outages::default(), copies: 0 }
    }

    fn pass_minutes(&mut self, minutes: u64) {
        for _ in 0..minutes {
            self.cluster.now_ms += MINUTE_MS;
            self.outages.update(&self.cluster.state, self.cluster.now_ms);
            self.cluster.observed.recovering = self.outages.recovering();
            self.copies += self.cluster.settle().moved();
        }
    }

    /// Carries out one plan, and returns its steps.
    fn step(&mut self) -> Vec<Step> {
        let steps = self.cluster.plan().steps;
        for step in &steps {
            self.cluster.state.apply(self.cluster.state.applied_index() + 1, &step.command()).unwrap();
        }
        self.cluster.complete(&mut Settled::default());
        steps
    }

    /// The distinct voter counts of the data shards.
    fn factors(&self) -> Vec<usize> {
        let counts = self.cluster.state.map().shards().skip(1).map(|(_, shard)| shard.voters().count());
        counts.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn meta_voters(&self) -> usize {
        self.cluster.state.map().shard(META_SHARD).unwrap().voters().count()
    }

    fn kill(&mut self, nodes: &[u32]) {
        nodes.iter().for_each(|node| self.cluster.kill(*node));
    }

    fn revive(&mut self, nodes: &[u32]) {
        nodes.iter().for_each(|node| self.cluster.revive(*node));
    }
}

#[test]
fn replication_factor_and_meta_voter_count_rise_as_the_cluster_grows() {
    let mut floating = Floating::new(3, 5);
    for (node, factor) in [(4, 3), (5, 5), (6, 5)] {
        floating.cluster.join(node, "", 1);
        floating.pass_minutes(1);
        floating.cluster.check_even(factor);
        assert_eq!((floating.meta_voters(), target(&floating.cluster.state)), (factor, factor));
    }
}

#[test]
fn factor_shrinks_from_five_to_three_only_after_two_nodes_are_lost() {
    let mut floating = Floating::new(5, 5);
    floating.kill(&[1]);
    floating.pass_minutes(20);
    assert_eq!(floating.factors(), [5]);
    floating.kill(&[2]);
    floating.pass_minutes(4);
    assert_eq!(floating.factors(), [5], "node 2 is not lost yet");
    floating.pass_minutes(1);
    assert_eq!((floating.factors(), floating.meta_voters()), (vec![3], 3));
    assert_eq!([1, 2].map(|node| floating.cluster.held(node)), [0, 0]);
    floating.kill(&[3]);
    floating.pass_minutes(20);
    assert_eq!(floating.factors(), [3], "never below the lower bound");
}

#[test]
fn cluster_lacks_replicas_if_it_has_lost_nodes_and_not_if_it_never_had_them() {
    let counts = |cluster: &mut Cluster| {
        cluster.settle();
        (present(&cluster.state), expected(&cluster.state))
    };
    let mut cluster = Cluster::new(1, SHARDS, 1);
    assert_eq!(counts(&mut cluster), (1, 1));
    for nodes in 2..=3 {
        cluster.join(nodes, "", 1);
        assert_eq!(counts(&mut cluster), (nodes as usize, nodes as usize));
    }
    cluster.kill(3);
    set_state(&mut cluster.state, 3, MemberState::Retired).unwrap();
    assert_eq!(counts(&mut cluster), (2, 3));
    cluster.set(Setting::ReplicationFactor, 2);
    assert_eq!(counts(&mut cluster), (2, 2));
    assert!(cluster.state.member(NodeNumber(3)).is_none());
    cluster.set(Setting::ReplicationFactor, 3);
    assert_eq!(counts(&mut cluster), (2, 3), "the removed node still counts");
    cluster.join(4, "", 1);
    assert_eq!(counts(&mut cluster), (3, 3));
}

#[test]
fn a_lost_replica_is_replaced_rather_than_dropped() {
    let mut floating = Floating::new(7, 5);
    floating.kill(&[1, 2]);
    floating.pass_minutes(6);
    assert_eq!((floating.factors(), floating.cluster.held(1), floating.cluster.held(2)), (vec![5], 0, 0));
}

#[test]
fn lost_replicas_are_not_dropped_if_the_replication_factor_is_fixed() {
    let mut floating = Floating::new(5, 5);
    floating.cluster.set(Setting::ReplicationFactorMin, 0);
    floating.kill(&[1, 2]);
    floating.pass_minutes(20);
    assert_eq!(floating.factors(), [5]);
}

#[test]
fn the_factor_grows_again_after_ten_healthy_minutes() {
    let mut floating = Floating::new(5, 5);
    floating.kill(&[1, 2]);
    floating.pass_minutes(6);
    floating.revive(&[1, 2]);
    floating.pass_minutes(9);
    assert_eq!((floating.factors(), floating.copies), (vec![3], 0));
    floating.pass_minutes(1);
    assert_eq!(floating.factors(), [5]);
}

#[test]
fn factor_rises_exactly_when_its_wait_ends() {
    let mut floating = Floating::new(5, 5);
    floating.kill(&[1, 2]);
    floating.pass_minutes(6);
    assert_eq!(
        floating.cluster.waits()[0].message,
        "Giving 12 shards 5 replicas waits for more healthy nodes: n1 is down and n2 is down."
    );
    floating.revive(&[1]);
    floating.pass_minutes(2);
    assert_eq!(floating.cluster.wait_kinds()[0], "too_few_nodes", "four nodes allow only three replicas");
    floating.revive(&[2]);
    floating.pass_minutes(3);
    let [wait] = &floating.cluster.waits()[..] else { panic!("{:?}", floating.cluster.waits()) };
    assert!(wait.message.starts_with("The replication factor rises to 5 after 10 minutes"), "{wait:?}");
    assert_eq!((wait.waited_ms, wait.remaining_ms), (3 * MINUTE_MS, Some(7 * MINUTE_MS)));
    floating.pass_minutes(6);
    assert_eq!(floating.factors(), [3]);
    floating.pass_minutes(1);
    assert_eq!((floating.factors(), floating.cluster.waits()), (vec![5], vec![]));
}

#[test]
fn recovering_node_waits_for_its_share() {
    let mut floating = Floating::new(6, 5);
    floating.kill(&[1]);
    floating.pass_minutes(6);
    floating.revive(&[1]);
    floating.pass_minutes(9);
    let [wait] = &floating.cluster.waits()[..] else { panic!("{:?}", floating.cluster.waits()) };
    assert_eq!(
        (&*wait.kind, wait.remaining_ms, floating.cluster.held(1)),
        ("recovery_delay", Some(MINUTE_MS), 0)
    );
    floating.pass_minutes(1);
    assert!(floating.cluster.held(1) > 0 && floating.cluster.waits().is_empty());
}

#[test]
fn raising_the_factor_never_puts_a_majority_of_replicas_into_one_zone() {
    for (zones, factor) in [(["a", "b", "c", "c", "c"], 3), (["a", "b", "b", "c", "c"], 5)] {
        let mut floating = Floating::new(5, 3);
        (1..).zip(zones).for_each(|(node, zone)| floating.cluster.describe(node, zone, 1));
        floating.cluster.set(Setting::ReplicationFactor, 5);
        floating.pass_minutes(1);
        assert_eq!((floating.factors(), target(&floating.cluster.state)), (vec![factor], factor));
    }
}

#[test]
fn nodes_can_be_decommissioned_down_to_the_lower_bound() {
    let mut floating = Floating::new(5, 5);
    for (node, factor) in [(5, 4), (4, 3)] {
        set_state(&mut floating.cluster.state, node, MemberState::Decommissioning).unwrap();
        floating.pass_minutes(1);
        assert_eq!(floating.factors(), [factor]);
        assert!(floating.cluster.state.member(NodeNumber(node)).is_none());
    }
    assert!(set_state(&mut floating.cluster.state, 3, MemberState::Decommissioning).is_err());
}

#[test]
fn no_live_replica_is_dropped_when_nodes_restart_late() {
    for late in [&[1, 2, 3, 4][..], &[2, 3, 4], &[3, 4]] {
        let mut floating = Floating::new(7, 7);
        floating.kill(late);
        floating.cluster.now_ms += 60 * MINUTE_MS;
        floating.cluster.watched_ms = 5_000;
        floating.pass_minutes(1);
        assert_eq!(floating.factors(), [7], "the whole cluster was off");
        floating.cluster.watched_ms = u64::MAX;
        floating.pass_minutes(30);
        for node in (1..=7).filter(|node| !late.contains(node)) {
            assert_eq!(floating.cluster.held(node), u64::from(SHARDS), "node {node}, with {late:?} late");
        }
    }
}

#[test]
fn factor_stops_shrinking_while_a_third_failure_breaks_the_quorum() {
    let mut floating = Floating::new(5, 5);
    floating.kill(&[1, 2]);
    floating.cluster.now_ms += 6 * MINUTE_MS;
    floating.step();
    assert_eq!(floating.factors(), [4]);
    floating.kill(&[3]);
    floating.pass_minutes(30);
    assert_eq!(floating.factors(), [4], "two of four are no quorum");
    floating.revive(&[3]);
    floating.pass_minutes(1);
    assert_eq!([3, 4, 5].map(|node| floating.cluster.held(node)), [u64::from(SHARDS); 3]);
    assert_eq!(floating.factors(), [3]);
}

#[test]
fn flapping_nodes_cause_bounded_copying() {
    let cases: [(u32, &[u32], &[u32]); 4] =
        [(5, &[], &[1]), (5, &[1], &[2]), (5, &[], &[1, 2]), (6, &[], &[1])];
    for (nodes, dead, flapping) in cases {
        let mut floating = Floating::new(nodes, 5);
        floating.kill(dead);
        for _ in 0..10 {
            floating.kill(flapping);
            floating.pass_minutes(6);
            floating.revive(flapping);
            floating.pass_minutes(6);
        }
        assert!(
            floating.copies <= u64::from(SHARDS),
            "{} copies, {nodes} nodes, {flapping:?}",
            floating.copies
        );
    }
}

#[test]
fn target_factor_stays_at_five_after_node_failures_shrink_shards_to_three() {
    let mut floating = Floating::new(5, 5);
    floating.kill(&[1, 2]);
    floating.pass_minutes(6);
    assert_eq!((floating.factors(), target(&floating.cluster.state)), (vec![3], 5));
}

#[test]
fn each_step_that_changes_the_replication_factor_has_a_description() {
    let mut floating = Floating::new(5, 5);
    floating.kill(&[1, 2]);
    floating.cluster.now_ms += 6 * MINUTE_MS;
    let mut texts = Vec::new();
    for _ in 0..2 {
        let state = floating.cluster.state.clone();
        for step in floating.step() {
            if let Step::Change(start) = step
                && start.shard.0 == 1
            {
                texts.extend(describe_change(&state, &start));
            }
        }
    }
    let expected = |[first, second]: [u32; 2]| {
        [(5, first), (4, second)].map(|(from, node)| {
            format!("shard 1 goes from {from} to {} replicas: node n{node} is lost", from - 1)
        })
    };
    assert!(texts == expected([1, 2]) || texts == expected([2, 1]), "{texts:?}");
}

#[test]
fn new_shard_of_a_split_gets_as_many_replicas_as_its_source() {
    let mut floating = Floating::new(5, 5);
    set_state(&mut floating.cluster.state, 5, MemberState::Draining).unwrap();
    floating.cluster.set(Setting::ClientLevelMin, 2);
    floating.pass_minutes(1);
    let split = Resharding::Split(krita_proto::v1::ClusterSplit { shard: 1, position: None });
    let start = split.plan(&floating.cluster.state).unwrap();
    apply(&mut floating.cluster.state, &Command::StartTransfer(start)).unwrap();
    floating.pass_minutes(1);
    assert_eq!(floating.factors(), [4]);
}
