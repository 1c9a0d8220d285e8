//! Tests of the planner in which every step succeeds immediately. The crate's `tests/world.rs` covers failing steps.

mod cluster;
mod floating;
mod leader_sites;
mod pins;
mod sharding;
mod waits;

use std::collections::BTreeMap;

use proptest::prelude::*;

use self::cluster::{Cluster, Settled};
use super::{Finding, Input, Step, plan};
use crate::testing::{Dice, apply, description, join, set_state};
use crate::{
    Command, Effect, JobState, META_SHARD, MemberState, NodeNumber, Role, Setting, ShardNumber, replica_id,
};

const MINUTE_MS: u64 = 60_000;

#[test]
fn adding_a_node_moves_only_the_replicas_that_it_receives() {
    for (nodes, shards) in [(3, 64), (3, 300), (5, 256), (9, 500), (19, 400)] {
        let mut cluster = Cluster::new(nodes, shards, 3);
        cluster.settle();
        let number = cluster.join(nodes + 1, "", 1);
        let settled = cluster.settle();
        cluster.check_even(3);
        let least = u64::from(shards) * 3 / u64::from(nodes + 1);
        assert_eq!(
            settled.entered.keys().collect::<Vec<_>>(),
            [&number],
            "all that moves goes to the new node"
        );
        assert!(settled.moved() <= least + least / 10, "{} moved, {least} would do", settled.moved());
        assert_eq!(cluster.settle().rounds, 0, "the next plan is empty");
    }
}

#[test]
fn share_is_proportional_to_weight() {
    let mut cluster = Cluster::new(4, 300, 1);
    cluster.settle();
    cluster.join(5, "", 4);
    let settled = cluster.settle();
    cluster.check_even(1);
    assert!((135..=165).contains(&cluster.held(5)), "half of all: {}", cluster.held(5));
    assert!(settled.moved() <= 165);
}

#[test]
fn shards_gain_replicas_when_a_cluster_grows_from_one_node_to_three() {
    let mut cluster = Cluster::new(1, 32, 3);
    assert!(cluster.settle().findings.contains(&Finding::TooFewNodes { nodes: 1, wanted: 3 }));
    cluster.join(2, "", 1);
    cluster.settle();
    cluster.check_even(2);
    cluster.join(3, "", 1);
    let settled = cluster.settle();
    assert_eq!(settled.findings, []);
    cluster.check_even(3);
    let meta = cluster.state.map().shard(META_SHARD).expect("shard 0");
    assert_eq!(meta.voters().count(), 3);
    let mut led: Vec<u64> = (1..=3).map(|number| cluster.led(number)).collect();
    led.sort_unstable();
    assert!(led[2] - led[0] <= 2, "{led:?}");
}

#[test]
fn node_that_restarts_late_after_a_full_outage_is_not_replaced_immediately() {
    let mut cluster = Cluster::new(5, 64, 3);
    cluster.settle();
    cluster.kill(2);
    cluster.now_ms += 3_600_000;
    cluster.watched_ms = 5_000;
    assert_eq!(cluster.settle().moved(), 0);
    cluster.watched_ms = 60_000;
    assert!(cluster.settle().moved() > 0);
}

#[test]
fn dead_node_is_replaced_after_the_timeout() {
    let mut cluster = Cluster::new(5, 100, 3);
    cluster.settle();
    let lost = cluster.held(2);
    cluster.kill(2);
    cluster.now_ms += 4 * MINUTE_MS;
    assert_eq!(cluster.settle().moved(), 0, "it may come back");
    cluster.now_ms += 2 * MINUTE_MS;
    let settled = cluster.settle();
    assert_eq!(cluster.held(2), 0);
    assert!(settled.moved() <= lost + lost / 10, "{} moved for {lost}", settled.moved());
    assert_eq!(cluster.settle().rounds, 0);
    // The node returns without replicas, and takes its share again.
    cluster.revive(2);
    let settled = cluster.settle();
    assert_eq!(settled.entered.keys().collect::<Vec<_>>(), [&NodeNumber(2)]);
    cluster.check_even(3);
}

#[test]
fn dead_node_keeps_its_replicas_if_no_node_can_take_them() {
    let mut cluster = Cluster::new(3, 20, 3);
    cluster.settle();
    cluster.kill(3);
    cluster.now_ms += 6 * MINUTE_MS;
    let settled = cluster.settle();
    assert_eq!(settled.moved(), 0);
    assert!(settled.findings.contains(&Finding::TooFewNodes { nodes: 2, wanted: 3 }));
    let found = |finding: &Finding| matches!(finding, Finding::NoRoom { shards: 20, first: ShardNumber(1) });
    assert!(settled.findings.iter().any(found), "{:?}", settled.findings);
    assert_eq!(cluster.held(3), 20, "the configuration still names it");
    cluster.join(4, "", 1);
    assert_eq!(cluster.settle().moved(), 20);
    assert_eq!((cluster.held(3), cluster.held(4)), (0, 20));
}

/// The quorum is two with or without the dead voter, which may return when another fails.
#[test]
fn dead_meta_voter_stays_until_it_can_be_replaced() {
    let mut cluster = Cluster::new(3, 20, 3);
    cluster.settle();
    let voters = |cluster: &Cluster| {
        let meta = cluster.state.map().shard(META_SHARD).expect("it is in every map");
        meta.replicas.iter().filter(|replica| replica.role == Role::Voter).count()
    };
    assert_eq!(voters(&cluster), 3);
    cluster.kill(3);
    cluster.now_ms += 6 * MINUTE_MS;
    cluster.settle();
    assert_eq!(voters(&cluster), 3);
    cluster.join(4, "", 1);
    cluster.settle();
    assert_eq!(voters(&cluster), 3);
    let meta = cluster.state.map().shard(META_SHARD).expect("it is in every map");
    let replaced = meta.replica_on(NodeNumber(3));
    assert!(replaced.is_none_or(|replica| replica.role == Role::Learner), "now another votes in its place");
}

#[test]
fn shards_without_a_quorum_are_not_changed() {
    let mut cluster = Cluster::new(6, 60, 3);
    cluster.settle();
    cluster.kill(1);
    cluster.kill(2);
    cluster.now_ms += 6 * MINUTE_MS;
    let both = |shard: &crate::Shard| {
        shard.replica_on(NodeNumber(1)).is_some() && shard.replica_on(NodeNumber(2)).is_some()
    };
    let stuck: Vec<ShardNumber> = cluster
        .state
        .map()
        .shards()
        .skip(1)
        .filter(|(_, shard)| both(shard))
        .map(|(number, _)| number)
        .collect();
    assert!(!stuck.is_empty());
    let settled = cluster.settle();
    let expected = Finding::WithoutQuorum { shards: stuck.len() as u64, first: stuck[0] };
    assert!(settled.findings.contains(&expected), "{:?}", settled.findings);
    assert_eq!((cluster.held(1), cluster.held(2)), (stuck.len() as u64, stuck.len() as u64));
}

#[test]
fn drained_node_is_empty_and_can_be_recommissioned() {
    let mut cluster = Cluster::new(4, 80, 3);
    cluster.settle();
    set_state(&mut cluster.state, 3, MemberState::Draining).expect("it can be drained");
    let first = cluster.plan();
    let leads = |step: &Step| matches!(step, Step::PreferLeader { .. });
    assert_eq!(
        first.steps.iter().filter(|step| leads(step)).count() as u64,
        cluster.led(3),
        "all leaderships move in the first plan"
    );
    cluster.settle();
    assert_eq!((cluster.held(3), cluster.led(3)), (0, 0));
    assert!(cluster.state.jobs().all(|job| job.state == JobState::Done));
    set_state(&mut cluster.state, 3, MemberState::Active).expect("it can be recommissioned");
    cluster.settle();
    cluster.check_even(3);
}

#[test]
fn decommissioned_meta_voter_is_removed() {
    let mut cluster = Cluster::new(5, 80, 3);
    cluster.settle();
    set_state(&mut cluster.state, 1, MemberState::Decommissioning).expect("it can leave");
    cluster.settle();
    assert!(cluster.state.member(NodeNumber(1)).is_none());
    assert_eq!(cluster.state.tombstones().map(|tombstone| tombstone.number.0).collect::<Vec<_>>(), [1]);
    let meta = cluster.state.map().shard(META_SHARD).expect("shard 0");
    assert_eq!((meta.voters().count(), meta.replicas.len()), (3, 4));
    cluster.check_even(3);
}

#[test]
fn wiped_node_rejoins_as_a_replacement_for_its_old_member() {
    let mut cluster = Cluster::new(3, 40, 3);
    cluster.settle();
    let mut wiped = description(2);
    wiped.node_uuid = crate::testing::uuid(200);
    let outcome = apply(&mut cluster.state, &join(wiped));
    assert!(matches!(outcome, Ok(Effect::Joined { number: NodeNumber(4), retired: Some(NodeNumber(2)) })));
    cluster.set_alive(4, true);
    assert_eq!(cluster.settle().moved(), 40);
    assert!(cluster.state.member(NodeNumber(2)).is_none(), "the old identity is removed");
    cluster.check_even(3);
}

#[test]
fn the_replication_factor_grows_and_shrinks() {
    let mut cluster = Cluster::new(7, 140, 1);
    cluster.settle();
    for factor in [3, 5, 3, 1, 7, 2] {
        cluster.set(Setting::ReplicationFactor, factor);
        cluster.settle();
        cluster.check_even(factor as usize);
    }
}

#[test]
fn replicas_are_spread_over_zones() {
    let mut cluster = Cluster::new(9, 200, 3);
    for number in 1..=9 {
        cluster.describe(number, ["a", "b", "c"][number as usize % 3], 1 + number % 4);
    }
    cluster.settle();
    cluster.check_even(3);
    // With only two zones, the replicas are spread as evenly as possible. They spread over three zones again once there
    // is a third.
    for number in [3, 6, 9] {
        cluster.describe(number, "b", 1);
    }
    cluster.settle();
    cluster.check_even(3);
    for number in [3, 6, 9] {
        cluster.describe(number, "d", 2);
    }
    cluster.settle();
    cluster.check_even(3);
}

#[test]
fn move_limits_are_respected() {
    let mut cluster = Cluster::new(3, 100, 3);
    cluster.settle();
    cluster.set(Setting::MovesMax, 10);
    cluster.set(Setting::MovesPerNodeMax, 4);
    for number in 4..=8 {
        cluster.join(number, "", 1);
    }
    loop {
        let plan = cluster.plan();
        let changes = |step: &&Step| matches!(step, Step::Change(start) if start.shard != META_SHARD);
        assert!(plan.steps.iter().filter(changes).count() <= 10);
        let mut of_node: BTreeMap<NodeNumber, u32> = BTreeMap::new();
        for step in &plan.steps {
            if let Step::Change(start) = step
                && start.shard != META_SHARD
                && let crate::Enters::NewOn(node) = start.enters
            {
                *of_node.entry(node).or_default() += 1;
            }
        }
        assert!(of_node.values().all(|count| *count <= 4), "{of_node:?}");
        if plan.steps.is_empty() {
            break;
        }
        for step in &plan.steps {
            let index = cluster.state.applied_index() + 1;
            cluster.state.apply(index, &step.command()).expect("safe");
        }
        let started = plan.steps.iter().filter(changes).count();
        let more = cluster.plan();
        let more = more.steps.iter().filter(changes).count();
        assert!(started + more <= 10, "running changes count: {started} and {more}");
        cluster.complete(&mut Settled::default());
    }
    cluster.check_even(3);
}

#[test]
fn leftover_learners_are_removed() {
    let mut cluster = Cluster::new(4, 4, 3);
    cluster.settle();
    let shard = cluster.state.map().shard(ShardNumber(1)).expect("shard 1").clone();
    let free = (1..=4).find(|node| shard.replica_on(NodeNumber(*node)).is_none()).expect("four nodes");
    cluster.state.map.shard_mut(ShardNumber(1)).generation_given += 1;
    let generation = shard.generation_given + 1;
    let mut replicas = shard.replicas.clone();
    let id = replica_id(ShardNumber(1), NodeNumber(free), generation);
    replicas.push(crate::Replica { id, role: Role::Learner });
    replicas.sort_unstable();
    let configuration_index = shard.configuration_index + 1;
    let record = Command::RecordConfiguration { shard: ShardNumber(1), configuration_index, replicas };
    apply(&mut cluster.state, &record).expect("the learner is recorded");
    cluster.settle();
    cluster.check_even(3);
}

#[test]
fn leaderships_spread_over_cores() {
    let mut cluster = Cluster::new(3, 96, 3);
    cluster.settle();
    let core_of = |shard: ShardNumber, node: NodeNumber| {
        Some((super::score::mix(u64::from(shard.0) << 32 | u64::from(node.0)) % 4) as u16)
    };
    let spread = |cluster: &Cluster| {
        let mut led: BTreeMap<(u32, u16), u32> =
            (1..=3).flat_map(|node| (0..4).map(move |core| ((node, core), 0))).collect();
        for (number, shard) in cluster.state.map().shards().skip(1) {
            let node = crate::node_of(shard.preferred_leader);
            *led.entry((node.0, core_of(number, node).expect("known"))).or_default() += 1;
        }
        (led.values().max().copied().unwrap_or(0), led.values().min().copied().unwrap_or(0))
    };
    let before = spread(&cluster);
    let mut rounds = 0;
    loop {
        let (state, nodes, now_ms) = (&cluster.state, &cluster.views, cluster.now_ms);
        let plan = plan(&Input {
            state,
            nodes,
            observed: &cluster.observed,
            now_ms,
            watched_ms: u64::MAX,
            steps_max: 64,
            core_of: Some(&core_of),
        });
        if plan.steps.is_empty() {
            break;
        }
        for step in &plan.steps {
            let index = cluster.state.applied_index() + 1;
            cluster.state.apply(index, &step.command()).expect("safe");
        }
        rounds += 1;
        assert!(rounds < 100, "it converges");
    }
    let after = spread(&cluster);
    assert!(after.0 - after.1 <= 3 && after.0 - after.1 <= before.0 - before.1, "{before:?} then {after:?}");
    let led: Vec<u64> = (1..=3).map(|number| cluster.led(number)).collect();
    assert!(led.iter().all(|led| led.abs_diff(32) <= 2), "{led:?}");
}

/// If a node has more cores than shards, most of its cores own no shard.
#[test]
fn core_balancing_counts_zero_leaderships_for_a_core_without_shards() {
    let mut improved = 0;
    for (shards, cores) in (2..12).flat_map(|shards| [(shards, 3), (shards, 8), (shards, 40)]) {
        let mut cluster = Cluster::new(5, shards, 3);
        cluster.settle();
        let core_of = |shard: ShardNumber, node: NodeNumber| {
            Some((super::score::mix(u64::from(shard.0) << 32 | u64::from(node.0)) % cores) as u16)
        };
        // Only moving a leadership to a core that has none reduces this number.
        let shared_leaderships = |cluster: &Cluster| {
            let leading_cores = cluster.state.map().shards().skip(1).map(|(number, shard)| {
                let node = crate::node_of(shard.preferred_leader);
                (node.0, core_of(number, node))
            });
            shards as usize - leading_cores.collect::<std::collections::BTreeSet<_>>().len()
        };
        let led_by_nodes = |cluster: &Cluster| (1..=5).map(|node| cluster.led(node)).collect::<Vec<_>>();
        let (shared_before, led_before) = (shared_leaderships(&cluster), led_by_nodes(&cluster));
        let converges = (0..50).any(|_| {
            let (state, nodes, now_ms) = (&cluster.state, &cluster.views, cluster.now_ms);
            let core_of: Option<&dyn Fn(_, _) -> _> = Some(&core_of);
            let plan = plan(&Input {
                state,
                nodes,
                observed: &cluster.observed,
                now_ms,
                watched_ms: u64::MAX,
                steps_max: 64,
                core_of,
            });
            for step in &plan.steps {
                let index = cluster.state.applied_index() + 1;
                cluster.state.apply(index, &step.command()).expect("safe");
            }
            plan.steps.is_empty()
        });
        let case = format!("{shards} shards on {cores} cores");
        assert!(converges, "{case}");
        assert_eq!(led_by_nodes(&cluster), led_before, "{case}");
        assert!(shared_leaderships(&cluster) <= shared_before, "{case}");
        improved += shared_before - shared_leaderships(&cluster);
    }
    assert!(improved > 0, "no leadership moved to an idle core");
}

#[test]
fn planning_work_is_proportional_to_the_repairs() {
    let (nodes, shards) = (60, 3_000);
    let mut cluster = Cluster::new(nodes, shards, 3);
    cluster.settle();
    let idle = cluster.plan();
    assert!(idle.operations <= 4 * u64::from(nodes), "{} operations for nothing", idle.operations);
    cluster.join(nodes + 1, "", 1);
    let settled = cluster.plan();
    assert!(!settled.steps.is_empty());
    // The node's share is 148 replicas. The repair of each replica examines all nodes and a few shards.
    cluster.settle();
    cluster.kill(1);
    cluster.now_ms += 6 * MINUTE_MS;
    let repair = cluster.plan();
    let lost = cluster.held(1);
    assert!(repair.operations <= 2 * lost * u64::from(nodes), "{} for {lost} lost", repair.operations);
}

/// Applies random events to a cluster. The planner must converge after each.
fn random_scenario(seed: u64) {
    let mut dice = Dice::new(seed);
    let nodes = 3 + dice.below(6) as u32;
    let factor = 1 + dice.below(4);
    let mut cluster = Cluster::new(nodes, 20 + dice.below(60) as u32, factor as u32);
    cluster.set(Setting::ReplicationFactor, factor);
    let mut next = nodes;
    for _ in 0..8 {
        let members: Vec<u32> = cluster.state.members().map(|member| member.number.0).collect();
        let chosen = dice.pick(&members).expect("a cluster has members");
        match dice.below(7) {
            0 | 1 => {
                next += 1;
                let zone = ["", "a", "b"][dice.below(3) as usize];
                let mut node = description(next);
                (node.zone, node.weight) = (zone.to_owned(), 1 + dice.below(3) as u32);
                if let Ok(Effect::Joined { number, .. }) = apply(&mut cluster.state, &join(node)) {
                    cluster.set_alive(number.0, true);
                }
            }
            2 => {
                let to = [MemberState::Draining, MemberState::Decommissioning, MemberState::Active];
                let to = dice.pick(&to).expect("three");
                let _ = set_state(&mut cluster.state, chosen, to);
            }
            3 => cluster.kill(chosen),
            4 | 5 => {
                for number in members {
                    cluster.revive(number);
                }
            }
            _ => cluster.set(Setting::ReplicationFactor, 1 + dice.below(5)),
        }
        cluster.now_ms += dice.below(8) * MINUTE_MS;
        cluster.settle();
        let again = cluster.settle();
        assert_eq!(again.rounds, 0);
    }
    for number in cluster.state.members().map(|member| member.number.0).collect::<Vec<_>>() {
        cluster.revive(number);
    }
    cluster.settle();
    let active = cluster.state.members().filter(|member| member.state == MemberState::Active).count();
    let factor = cluster.state.settings().get(Setting::ReplicationFactor) as usize;
    let draining = cluster
        .state
        .members()
        .any(|member| member.state != MemberState::Active && cluster.held(member.number.0) > 0);
    if active >= factor && !draining {
        let replicas = |shard: &crate::Shard| shard.voters().count();
        assert!(
            cluster.state.map().shards().skip(1).all(|(_, shard)| replicas(shard) == factor),
            "seed {seed}"
        );
    }
}

#[test]
fn planner_converges_after_random_events() {
    for seed in 0..40 {
        random_scenario(seed);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn replica_count_of_each_node_converges_to_within_ten_percent_of_its_share(
        weights in prop::collection::vec(1..5u32, 4..14), zones in 1..6usize, factor in 1..5u32, shards in 200..400u32,
    ) {
        let mut cluster = Cluster::new(weights.len() as u32, shards, factor);
        for (number, weight) in (1..).zip(&weights) {
            cluster.describe(number, &format!("z{}", number as usize % zones), *weight);
        }
        cluster.set(Setting::ReplicationFactor, u64::from(factor));
        cluster.settle();
        cluster.check_even(factor as usize);
    }
}
