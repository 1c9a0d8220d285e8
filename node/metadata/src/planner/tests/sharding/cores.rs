//! The balance of cores in a cluster with `balance_cores`, with the default limits on moves. `KRITA_LONG=1`
//! also resizes clusters with many cores, and grows one to 50 nodes.

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;

use super::{Cluster, GIB, Model};
use crate::identity::ClusterRecord;
use crate::placement::place_on_cores;
use crate::planner::sharding::shards_wanted;
use crate::testing::{apply, formed_with_cores, record_with_cores};
use crate::{
    Command, MetaState, NodeNumber, Setting, Shard, ShardNumber, TransferCause, Version, node_of, replica_id,
};

/// The highest share of the ring that a core may have, relative to the mean.
const BUSIEST_MAX: f64 = 1.15;

fn is_long() -> bool {
    std::env::var_os("KRITA_LONG").is_some()
}

fn new_cluster(nodes: u32, cores: u32) -> Model {
    let state = formed_with_cores(&vec![cores; nodes as usize], 3);
    Model::of(Cluster { state, ..Cluster::new(nodes, 1, 3) }, cores)
}

/// The busiest core's share of the ring relative to the mean, if a shard counts on the nodes that `nodes_of` returns.
fn busiest(state: &MetaState, nodes_of: impl Fn(&Shard) -> Vec<NodeNumber>) -> f64 {
    let mut shares: BTreeMap<(NodeNumber, u32), f64> = BTreeMap::new();
    for (number, range) in state.map().ring().shards() {
        for node in nodes_of(state.map().shard(number).unwrap()) {
            let core = (number.0 - 1) % state.member(node).unwrap().node.cores;
            *shares.entry((node, core)).or_default() += range.share();
        }
    }
    let cores: u32 = state.members().map(|member| member.node.cores).sum();
    let mean = shares.values().sum::<f64>() / f64::from(cores);
    shares.into_values().fold(0.0, f64::max) / mean
}

fn busiest_leader(state: &MetaState) -> f64 {
    busiest(state, |shard| vec![node_of(shard.preferred_leader)])
}

#[track_caller]
fn assert_even(state: &MetaState) {
    let replicas = busiest(state, |shard| shard.voters().map(|voter| voter.node()).collect());
    let (leaders, nodes) = (busiest_leader(state), state.members().count());
    assert!(leaders.max(replicas) <= BUSIEST_MAX, "{nodes} nodes: leaders {leaders}, replicas {replicas}");
}

/// Changes the number of nodes, and checks the result.
#[track_caller]
fn resize(model: &mut Model, nodes: usize, shards: usize) {
    model.resize(nodes);
    assert_eq!(model.shards(), shards, "{nodes} nodes");
    assert_even(&model.cluster.state);
    model.stays_quiet(2);
}

fn divides_a_slice(model: &Model) -> bool {
    model.cluster.state.map().ring().divides_a_slice()
}

#[test]
fn new_cluster_is_even_from_the_start() {
    for (nodes, cores, shards) in
        [(3, 1, 3), (5, 1, 5), (6, 1, 6), (3, 16, 48), (3, 48, 144), (3, 64, 192), (50, 16, 800)]
    {
        let formed = formed_with_cores(&vec![cores; nodes as usize], 3);
        assert_even(&formed);
        assert_eq!(formed.map().ring().shard_count(), shards);
        assert_eq!(formed.map().ring().divides_a_slice(), cores > 1);
        assert_eq!(shards_wanted(&formed), shards);
        assert_eq!(MetaState::decode(&formed.encode()).as_ref(), Ok(&formed));
        let model = new_cluster(nodes, cores);
        let is_unchanged = model.cluster.state.map().shards().skip(1).eq(formed.map().shards().skip(1));
        assert!(is_unchanged, "the planner changed {nodes} x {cores}");
        assert!(model.operations_max <= 4 * shards as u64, "{} operations", model.operations_max);
    }
}

/// The ranges in the order of the ring, and the distinct numbers of leaders and of replicas that the cores have.
fn layout(state: &MetaState) -> (Vec<HashRange>, BTreeSet<(u32, u32)>) {
    let mut cores: BTreeMap<(NodeNumber, u32), (u32, u32)> = BTreeMap::new();
    for member in state.members() {
        cores.extend((0..member.node.cores).map(|core| ((member.number, core), (0, 0))));
    }
    for (number, _) in state.map().ring().shards() {
        let shard = state.map().shard(number).unwrap();
        for node in shard.voters().map(|voter| voter.node()) {
            let core = (number.0 - 1) % state.member(node).unwrap().node.cores;
            let (leaders, replicas) = cores.get_mut(&(node, core)).unwrap();
            *leaders += u32::from(node == node_of(shard.preferred_leader));
            *replicas += 1;
        }
    }
    (state.map().ring().shards().map(|(_, range)| range).collect(), cores.into_values().collect())
}

#[test]
fn grown_cluster_has_the_layout_of_a_new_one() {
    for cores in [1, 2, 8] {
        for sizes in [&[6][..], &[4, 5, 6], &[5, 6], &[4, 8], &[9, 6]] {
            let mut model = new_cluster(3, cores);
            (model.bytes, model.load) = (GIB, 10_000);
            sizes.iter().for_each(|nodes| resize(&mut model, *nodes, nodes * cores as usize));
            let new = layout(&formed_with_cores(&vec![cores; sizes[sizes.len() - 1]], 3));
            assert_eq!(new.1, [(1, 3)].into(), "each core leads one shard, and has three replicas");
            assert_eq!(layout(&model.cluster.state), new, "{sizes:?} nodes with {cores} cores");
        }
    }
}

#[test]
fn upgraded_one_core_nodes_merge_their_shards() {
    let record = ClusterRecord { auto_shards: Some(12), ..record_with_cores(&[1; 6], 3) };
    let state = MetaState::formed(&record, &place_on_cores(&[1; 6], 12, 3));
    let model = Model::of(Cluster { state, ..Cluster::new(6, 1, 3) }, 1);
    assert_eq!(layout(&model.cluster.state), layout(&formed_with_cores(&[1; 6], 3)));
}

#[test]
fn one_core_nodes_in_three_zones_lead_one_shard_each() {
    let mut model = new_cluster(6, 1);
    (1..).zip(["a", "a", "b", "b", "c", "c"]).for_each(|(node, zone)| model.cluster.describe(node, zone, 1));
    model.settle();
    model.cluster.check_even(3);
    assert_eq!(layout(&model.cluster.state).1, [(1, 3)].into());
}

#[test]
fn larger_founder_leads_more_shards() {
    assert!(busiest_leader(&formed_with_cores(&[16, 32, 16], 3)) <= BUSIEST_MAX);
}

#[test]
fn cores_stay_even_when_nodes_join_and_leave() {
    for cores in if is_long() { vec![16, 48, 64] } else { vec![16] } {
        let mut model = new_cluster(3, cores);
        model.bytes = 4 * GIB;
        for nodes in [4, 5, 3] {
            resize(&mut model, nodes, nodes * cores as usize);
        }
    }
}

#[test]
fn boundaries_return_to_slices_whenever_those_meet_the_tolerance() {
    let mut model = new_cluster(3, 1);
    for (nodes, shards, divides) in [(5, 5, false), (20, 20, true), (32, 32, false), (3, 3, false)] {
        resize(&mut model, nodes, shards);
        assert_eq!(divides_a_slice(&model), divides, "{nodes} nodes");
    }
}

#[test]
fn three_founders_grow_to_many_even_nodes_with_bounded_plans() {
    let (nodes, fewer) = if is_long() { (50, 47) } else { (8, 7) };
    let mut model = new_cluster(3, 16);
    model.bytes = 8 * GIB;
    resize(&mut model, nodes, 16 * nodes);
    assert!(model.causes.len() <= 2 * 16 * nodes, "{} transfers", model.causes.len());
    resize(&mut model, fewer, 16 * fewer);
    assert!(model.operations_max <= 4_000_000, "{} operations", model.operations_max);
}

#[test]
fn small_addition_shifts_no_boundary() {
    let mut model = new_cluster(20, 4);
    for nodes in [21, 22] {
        resize(&mut model, nodes, 4 * nodes);
        assert_eq!(model.causes, [TransferCause::Cores; 4]);
    }
}

#[test]
fn large_shards_double_on_all_cores_and_follow_new_nodes() {
    let mut model = new_cluster(3, 4);
    model.bytes = 60 * GIB;
    resize(&mut model, 3, 24);
    resize(&mut model, 4, 32);
    model.bytes = GIB;
    resize(&mut model, 4, 16);
}

#[test]
fn alignment_does_not_undo_a_split_by_load() {
    let mut model = new_cluster(3, 2);
    let width = model.cluster.state.map().ring().shards().next().unwrap().1.width() as u64;
    model.keys = (0..30).map(|key| (width / 30 * key + 1, (0, 1_000))).collect();
    model.settle();
    assert_eq!(model.causes, [TransferCause::Load]);
    model.stays_quiet(15);
}

#[test]
fn huge_tag_does_not_double_the_shards_after_a_split_by_load() {
    let record = ClusterRecord { placement: KeyPlacement::HashTag, ..record_with_cores(&[4; 3], 3) };
    let state = MetaState::formed(&record, &place_on_cores(&[4; 3], 12, 3));
    let mut model = Model::of(Cluster { state, ..Cluster::new(3, 1, 3) }, 4);
    let width = model.cluster.state.map().ring().shards().next().unwrap().1.width() as u64;
    model.keys = (0..30).map(|key| (width / 30 * key + 1, (0, 1_000))).collect();
    model.keys.insert(u64::MAX, (100 * GIB, 0));
    model.settle();
    assert_eq!(model.causes, [TransferCause::Load]);
}

#[test]
fn cores_are_even_after_replicas_spread_over_zones() {
    let mut model = new_cluster(6, 4);
    (1..).zip(["a", "a", "b", "b", "c", "c"]).for_each(|(node, zone)| model.cluster.describe(node, zone, 1));
    model.settle();
    model.cluster.check_even(3);
    assert_even(&model.cluster.state);
}

#[test]
fn leaderships_leave_a_node_that_is_down_and_return_afterwards() {
    let mut model = new_cluster(5, 4);
    model.cluster.kill(5);
    model.settle();
    assert_eq!((model.cluster.led(5), model.cluster.held(5)), (0, 12));
    model.cluster.revive(5);
    model.settle();
    assert_even(&model.cluster.state);
}

#[test]
fn leader_that_an_operator_chose_is_compensated_by_another_shard() {
    let (mut model, shard) = (new_cluster(3, 1), ShardNumber(1));
    let replica = replica_id(shard, NodeNumber(2), 0);
    model.run(&Command::PreferLeader { shard, expected: Version(0), replica });
    model.settle();
    assert_eq!(model.cluster.state.map().shard(shard).unwrap().preferred_leader, replica);
    assert_even(&model.cluster.state);
}

#[test]
fn earlier_cluster_is_balanced_only_after_the_operator_opts_in() {
    let mut model = Model::new(3, 16);
    assert!(busiest_leader(&model.cluster.state) > BUSIEST_MAX && !divides_a_slice(&model));
    model.cluster.set(Setting::BalanceCores, 1);
    resize(&mut model, 3, 48);

    let (state, setting) = (&mut model.cluster.state, Setting::BalanceCores);
    let turn_off = Command::SetSetting { setting, value: 0, expected: state.settings().version(setting) };
    assert!(apply(state, &turn_off).is_err());
}
