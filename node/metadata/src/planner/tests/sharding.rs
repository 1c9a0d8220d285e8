//! Automatic splits, merges and shifts, and the balance of unequal shards.

mod cores;

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::ring::HashRange;
use krita_proto::v1;

use super::MINUTE_MS;
use super::cluster::{Cluster, Settled};
use crate::planner::statistics::{SAMPLES_MAX, Statistics};
use crate::planner::{Finding, Step, factor};
use crate::testing::{Dice, apply, description, raise_feature, set_state};
use crate::{
    Command, JobState, MemberState, NodeDescription, NodeNumber, Reason, Setting, ShardNumber, TransferCause,
    TransferPhase, node_of,
};

const TICK_MS: u64 = 10_000;
const GIB: u64 = 1 << 30;

/// The model counts as settled after this many ticks without a step. That is longer than every delay of the policy,
/// except for the decay of the peak load.
const QUIET_TICKS: u64 = 9;

/// A cluster with 64 slices, `auto_shard`, and a workload. Transfers take a few ticks.
struct Model {
    cluster: Cluster,
    cores: u32,
    dice: Dice,
    /// The size of the data that is spread evenly over the ring.
    bytes: u64,
    load: u64,
    /// The size in bytes and the load of individual keys, keyed by ring position.
    keys: BTreeMap<u64, (u64, u64)>,
    /// The causes of the transfers since the last `settle` began.
    causes: Vec<TransferCause>,
    findings: Vec<Finding>,
    /// The most operations that a plan has taken.
    operations_max: u64,
}

impl Model {
    fn new(nodes: u32, cores: u32) -> Self {
        Self::of(Cluster::new(nodes, 64, 3), cores)
    }

    fn of(mut cluster: Cluster, cores: u32) -> Self {
        let nodes = cluster.state.members().count() as u32;
        raise_feature(&mut cluster.state);
        cluster.set(Setting::AutoShard, 1);
        let (keys, causes, findings) = Default::default();
        let mut model = Self {
            cluster,
            cores,
            dice: Dice::new(1),
            bytes: 0,
            load: 0,
            keys,
            causes,
            findings,
            operations_max: 0,
        };
        (1..=nodes).for_each(|node| model.describe(node));
        model.settle();
        model
    }

    fn describe(&mut self, number: u32) {
        let expected = self.cluster.state.member(NodeNumber(number)).unwrap().version;
        let node = NodeDescription { cores: self.cores, ..description(number) };
        apply(&mut self.cluster.state, &Command::UpdateMember { number: NodeNumber(number), expected, node })
            .unwrap();
    }

    /// Adds or decommissions nodes until there are `nodes`, and runs the planner until it converges.
    fn resize(&mut self, nodes: usize) {
        let members: Vec<u32> = self.cluster.state.members().map(|member| member.number.0).collect();
        for node in members.iter().skip(nodes) {
            set_state(&mut self.cluster.state, *node, MemberState::Decommissioning).unwrap();
        }
        for _ in members.len()..nodes {
            let state = &self.cluster.state;
            let number = (state.members().count() + state.tombstones().count()) as u32 + 1;
            self.cluster.join(number, "", 1);
            self.describe(number);
        }
        self.settle();
        assert_eq!(self.cluster.state.members().count(), nodes);
    }

    fn settle(&mut self) {
        self.causes.clear();
        let (mut quiet, mut ticks) = (0, 0);
        while quiet < QUIET_TICKS {
            let is_quiet = self.tick().is_empty() && self.cluster.state.transfers().count() == 0;
            (quiet, ticks) = (if is_quiet { quiet + 1 } else { 0 }, ticks + 1);
            assert!(ticks < 3_000, "it does not settle: {:?}", self.causes);
        }
        assert_eq!(self.cluster.state.fault(), None);
    }

    fn tick(&mut self) -> Vec<Step> {
        self.advance_transfers();
        self.measure();
        let plan = self.cluster.plan();
        for step in &plan.steps {
            self.run(&step.command());
            if let Step::Transfer(start) = step {
                self.causes.push(start.reason.cause);
            }
        }
        assert!(self.cluster.state.transfers().count() <= 8);
        self.cluster.complete(&mut Settled::default());
        self.findings = plan.findings;
        self.operations_max = self.operations_max.max(plan.operations);
        plan.steps
    }

    fn run(&mut self, command: &Command) {
        let outcome = self.cluster.state.apply(self.cluster.state.applied_index() + 1, command);
        assert!(outcome.is_ok(), "{command:?}: {outcome:?}");
    }

    fn advance_transfers(&mut self) {
        let state = &self.cluster.state;
        let emptied =
            state.map().shards().skip(1).filter(|(_, it)| it.arc_start.is_none() && it.transfer.is_none());
        let mut commands: Vec<Command> =
            emptied.map(|(shard, it)| Command::RemoveShard { shard, expected: it.version }).collect();
        for (job, transfer) in state.transfers() {
            let expected = state.job(job).unwrap().version;
            let is_replicated =
                state.map().shard(transfer.target).unwrap().voters().count() >= factor::target(state);
            commands.extend(match transfer.phase {
                TransferPhase::Copying => {
                    is_replicated.then_some(Command::SwitchRing { job, expected, at_ms: 1 })
                }
                TransferPhase::Switched => {
                    Some(Command::FinishJob { job, expected, state: JobState::Done, failure: String::new() })
                }
            });
        }
        commands.iter().for_each(|command| self.run(command));
    }

    fn measure(&mut self) {
        self.cluster.now_ms += TICK_MS;
        let shards: Vec<ShardNumber> = Statistics::measurable(&self.cluster.state).collect();
        let reports: Vec<_> = shards.into_iter().map(|shard| (shard, self.report(shard))).collect();
        self.cluster.observed.statistics.update(&self.cluster.state, &reports, self.cluster.now_ms);
    }

    /// A shard's statistics, each with an error of up to 10%.
    fn report(&mut self, shard: ShardNumber) -> v1::ShardStatistics {
        let range = self.cluster.state.map().range_of(shard).unwrap();
        let (bytes, load) = self.figures(range);
        let mut sampled_positions = Vec::new();
        for _ in 0..if load > 0 { SAMPLES_MAX } else { 0 } {
            let mut rest = self.dice.below(load);
            let hot = self.keys.range(range.first()..=range.last()).find(|(_, (_, load))| {
                let is_hit = rest < *load;
                rest = rest.saturating_sub(*load);
                is_hit
            });
            let any = range.first() + (u128::from(self.dice.draw()) % range.width()) as u64;
            sampled_positions.push(hot.map_or(any, |(position, _)| *position));
        }
        let [bytes, load] = [bytes, load].map(|figure| figure * (90 + self.dice.below(21)) / 100);
        v1::ShardStatistics { bytes, load, sampled_positions, byte_sample: None }
    }

    fn figures(&self, range: HashRange) -> (u64, u64) {
        let part = |total: u64| ((u128::from(total) * range.width()) >> 64) as u64;
        let keys = self.keys.range(range.first()..=range.last());
        keys.fold((part(self.bytes), part(self.load)), |sum, (_, key)| (sum.0 + key.0, sum.1 + key.1))
    }

    fn shards(&self) -> usize {
        self.cluster.state.map().ring().shard_count()
    }

    fn count(&self, cause: TransferCause) -> usize {
        self.causes.iter().filter(|it| **it == cause).count()
    }

    /// The bytes that each node stores, and the load of the shards that it leads.
    fn by_node(&self) -> BTreeMap<NodeNumber, (u64, u64)> {
        let (mut sums, map) = (BTreeMap::<NodeNumber, (u64, u64)>::new(), self.cluster.state.map());
        for (number, shard) in map.shards().skip(1) {
            let (bytes, load) = self.figures(map.range_of(number).unwrap());
            shard.voters().for_each(|voter| sums.entry(voter.node()).or_default().0 += bytes);
            sums.entry(node_of(shard.preferred_leader)).or_default().1 += load;
        }
        sums
    }

    /// Checks that every node is within 10% of its share of the data, and within one leadership of its share of the
    /// leaderships.
    fn check_balance(&self) {
        let nodes = self.cluster.state.members().count() as u64;
        let sums = self.by_node();
        let share = sums.values().map(|(bytes, _)| bytes).sum::<u64>() / nodes;
        assert_eq!(sums.len() as u64, nodes);
        for (node, (bytes, _)) in sums {
            assert!(bytes.abs_diff(share) <= share / 10, "node {node} of {nodes} has {bytes}, not {share}");
            let led = self.cluster.led(node.0);
            assert!(
                (led * nodes).abs_diff(self.shards() as u64) <= nodes,
                "node {node} of {nodes} leads {led}"
            );
        }
    }

    fn stays_quiet(&mut self, minutes: u64) {
        for _ in 0..minutes * MINUTE_MS / TICK_MS {
            assert_eq!(self.tick(), []);
        }
    }
}

#[test]
fn shard_count_tracks_the_core_count_as_the_cluster_grows_and_shrinks() {
    let mut model = Model::new(1, 2);
    (model.bytes, model.load) = (GIB / 4, 1_000);
    assert_eq!(model.shards(), 2);
    for nodes in [3, 5, 3] {
        model.resize(nodes);
        assert_eq!(model.shards(), 2 * nodes);
        assert!(!model.cluster.state.map().ring().divides_a_slice());
        model.check_balance();
        model.stays_quiet(15);
    }
    model.cluster.set(Setting::ReplicationFactor, 1);
    model.resize(1);
    assert_eq!(model.shards(), 2);
}

#[test]
fn merges_leave_a_shard_on_each_core() {
    for cores in [2, 4] {
        let model = Model::of(Cluster { cores: Some(cores), ..Cluster::new(1, 64, 3) }, cores);
        let shards = model.cluster.state.map().ring().shards();
        let used: BTreeSet<u32> = shards.map(|(shard, _)| shard.0 % cores).collect();
        assert_eq!([model.shards(), used.len()], [cores as usize; 2]);
    }
}

#[test]
fn data_stays_balanced_as_a_cluster_grows_to_fifty_nodes_and_shrinks_again() {
    let mut model = Model::new(3, 1);
    model.cluster.set(Setting::ClientLevelMin, 2);
    model.bytes = GIB / 2;
    for (nodes, shards) in [(4, 8), (12, 24), (50, 100), (20, 40), (7, 14), (3, 3)] {
        model.resize(nodes);
        assert_eq!(model.shards(), shards);
        model.check_balance();
        model.stays_quiet(2);
    }
}

#[test]
fn adding_nodes_one_by_one_keeps_the_balance() {
    let mut model = Model::new(3, 4);
    model.cluster.set(Setting::ClientLevelMin, 2);
    model.bytes = 20 * GIB;
    for nodes in 4..=9 {
        model.resize(nodes);
        model.check_balance();
        assert_eq!((model.count(TransferCause::Cores), model.count(TransferCause::Idle)), (4, 0));
    }
}

#[test]
fn shards_split_above_the_size_limit_and_merge_only_far_below_it() {
    let mut model = Model::new(3, 1);
    model.bytes = 40 * GIB;
    model.settle();
    let (shards, ring) = (model.shards(), model.cluster.state.map().ring().clone());
    assert!(model.count(TransferCause::Size) > 0);
    assert!(ring.shards().all(|(_, range)| model.figures(range).0 <= 4 * GIB + GIB / 2));
    model.bytes = 20 * GIB;
    model.settle();
    assert_eq!(model.shards(), shards);
    model.bytes = GIB;
    model.settle();
    assert_eq!(model.shards(), 3);
}

#[test]
fn split_inside_a_slice_waits_until_the_minimum_client_level_is_2() {
    let mut model = Model::new(3, 1);
    model.bytes = 400 * GIB;
    model.settle();
    assert_eq!(model.shards(), 64);
    model.cluster.set(Setting::ClientLevelMin, 2);
    model.settle();
    assert_eq!((model.shards(), &model.findings[..]), (128, &[][..]));
}

#[test]
fn paused_split_is_reported_with_its_cause_only_if_one_is_due() {
    let mut model = Model::new(3, 1);
    model.cluster.kill(3);
    model.settle();
    assert_eq!(model.cluster.wait_kinds(), ["replacement_delay"]);
    model.bytes = 40 * GIB;
    model.settle();
    assert_eq!(model.cluster.wait_kinds(), ["replacement_delay", "repairs"]);
    model.cluster.revive(3);
    model.cluster.observed.free_bytes.insert(NodeNumber(2), GIB);
    model.settle();
    let [wait] = &model.cluster.waits()[..] else { panic!("{:?}", model.cluster.waits()) };
    assert!(wait.message.ends_with("waits for disk space on n2."), "{wait:?}");
    model.cluster.observed.free_bytes.clear();
    model.settle();
    assert!(model.count(TransferCause::Size) > 0 && model.cluster.waits().is_empty());
}

#[test]
fn due_split_waits_for_hash_tags_and_for_the_statistics_of_all_shards() {
    let mut model = Model::new(3, 1);
    model.bytes = 40 * GIB;
    model.cluster.state.tag_switch.attempt = 1;
    model.settle();
    assert_eq!(model.cluster.wait_kinds(), ["hash_tags"]);
    model.cluster.state.tag_switch.attempt = 0;
    // Only shard 1 has reported to a new leader.
    let (report, now_ms) = (model.report(ShardNumber(1)), model.cluster.now_ms);
    model.cluster.observed.statistics = Statistics::default();
    for at_ms in [now_ms - 2 * TICK_MS, now_ms - TICK_MS, now_ms] {
        model.cluster.observed.statistics.update(
            &model.cluster.state,
            &[(ShardNumber(1), report.clone())],
            at_ms,
        );
    }
    assert_eq!(model.cluster.wait_kinds(), ["statistics"]);
    model.settle();
    assert!(model.count(TransferCause::Size) > 0 && model.cluster.waits().is_empty());
}

#[test]
fn one_huge_value_does_not_cause_endless_splits() {
    let mut model = Model::new(3, 1);
    model.cluster.set(Setting::ClientLevelMin, 2);
    model.cluster.set(Setting::ShardBytesMax, 1 << 20);
    model.keys.insert(12_345 << 40, (8 << 20, 0));
    model.settle();
    assert!(model.count(TransferCause::Size) <= 8, "{:?}", model.causes);
    model.stays_quiet(15);
}

/// A model with `keys` hot keys in the first of six shards, each with this load.
fn with_hot_keys(keys: u64, load: u64) -> Model {
    let mut model = Model::new(3, 2);
    let width = model.cluster.state.map().ring().shards().next().unwrap().1.width() as u64;
    model.keys = (0..keys).map(|key| (width / keys * key + 1, (0, load))).collect();
    model
}

#[test]
fn shard_splits_after_a_minute_of_high_load_on_many_keys() {
    let mut model = with_hot_keys(30, 1_000);
    model.causes.clear();
    (0..6).for_each(|_| drop(model.tick()));
    assert_eq!(model.causes, []);
    model.settle();
    assert_eq!(model.count(TransferCause::Load), 1);
    model.stays_quiet(15);
}

#[test]
fn short_bursts_do_not_cause_repeated_splits_and_merges() {
    let mut model = Model::new(1, 2);
    model.keys = (0..30).map(|key| (key << 57, (0, 0))).collect();
    model.cluster.set(Setting::ClientLevelMin, 2);
    model.causes.clear();
    for load in [800, 0].repeat(10) {
        model.keys.values_mut().for_each(|key| key.1 = load);
        (0..3 * MINUTE_MS / TICK_MS).for_each(|_| drop(model.tick()));
    }
    assert!(model.causes.len() <= 2, "{:?}", model.causes);
}

#[test]
fn one_hot_key_causes_no_split() {
    let mut model = with_hot_keys(1, 25_000);
    model.cluster.set(Setting::ClientLevelMin, 2);
    model.load = 12_000;
    model.settle();
    assert_eq!(model.causes, []);
    model.stays_quiet(30);
}

#[test]
fn load_causes_no_split_without_an_idle_core() {
    let mut model = Model::new(3, 2);
    model.load = 600_000;
    model.settle();
    assert_eq!(model.causes, []);
}

/// Three shards on three cores. The first two are overloaded by 30 keys each, which leaves one core idle. The first
/// shard is the busier one, and its keys are spread over `1 / divisor` of its range.
fn with_one_idle_core(divisor: u64) -> Model {
    let mut model = Model::new(3, 1);
    let ranges: Vec<HashRange> = model.cluster.state.map().ring().shards().map(|(_, range)| range).collect();
    for (range, divisor, load) in [(ranges[0], divisor, 2_000), (ranges[1], 1, 1_000)] {
        let gap = range.width() as u64 / divisor / 30;
        model.keys.extend((0..30).map(|key| (range.first() + gap * key + 1, (0, load))));
    }
    model.causes.clear();
    while model.count(TransferCause::Load) == 0 && model.cluster.now_ms < 60 * MINUTE_MS {
        model.tick();
    }
    model
}

#[test]
fn idle_core_is_used_for_another_split_if_the_busiest_shard_cannot_split() {
    let model = with_one_idle_core(1_000);
    assert_eq!(model.count(TransferCause::Load), 1);
}

#[test]
fn second_split_does_not_start_while_a_running_split_needs_the_only_idle_core() {
    let mut model = with_one_idle_core(1);
    model.cluster.settle();
    model.measure();
    assert_eq!(model.cluster.state.transfers().count(), 1);
    assert!(!model.cluster.plan().steps.iter().any(|step| matches!(step, Step::Transfer(_))));
}

#[test]
fn one_report_above_the_size_limit_causes_no_split() {
    let mut model = Model::new(3, 1);
    for bytes in [30 * GIB, GIB].repeat(3) {
        model.bytes = bytes;
        assert_eq!(model.tick(), []);
    }
}

#[test]
fn no_transfer_starts_during_a_repair_or_without_statistics_or_space() {
    let transfers = |prepare: fn(&mut Model)| {
        let mut model = Model::new(3, 1);
        model.bytes = GIB;
        model.measure();
        model.cores = 2;
        model.describe(1);
        prepare(&mut model);
        model.cluster.plan().steps.iter().filter(|step| matches!(step, Step::Transfer(_))).count()
    };
    assert_eq!(transfers(|_| {}), 1);
    assert_eq!(transfers(|model| model.cluster.kill(2)), 0);
    assert_eq!(transfers(|model| model.cluster.observed.statistics = Statistics::default()), 0);
    assert_eq!(transfers(|model| model.cluster.observed.free_bytes = [(NodeNumber(3), GIB / 8)].into()), 0);
    assert_eq!(transfers(|model| model.cluster.set(Setting::AutoShard, 0)), 0);
}

#[test]
fn shards_in_a_transfer_are_repaired_but_not_balanced() {
    let mut model = Model::new(4, 2);
    model.cores = 3;
    model.describe(1);
    model.tick();
    let (_, transfer) = model.cluster.state.transfers().next().unwrap();
    let shards = |model: &Model| {
        [transfer.source, transfer.target].map(|it| model.cluster.state.map().shard(it).unwrap().clone())
    };
    model.cluster.settle();
    let before = shards(&model);
    assert_eq!(before[1].voters().count(), 3, "the new group has grown");
    model.cluster.set(Setting::AutoShard, 0);
    model.cluster.join(5, "", 1);
    model.cluster.settle();
    assert!(model.cluster.held(5) > 0 && shards(&model) == before);
    model.cluster.kill(before[0].replicas[0].node().0);
    model.cluster.now_ms += 6 * MINUTE_MS;
    let repair = (transfer.source, Reason::Repair);
    let repairs = |step: &Step| matches!(step, Step::Change(it) if (it.shard, it.reason) == repair);
    assert!(model.cluster.plan().steps.iter().any(repairs));
}

#[test]
fn replicas_are_balanced_by_bytes() {
    let mut model = Model::new(6, 4);
    model.bytes = 12 * GIB;
    model.keys.insert(1, (2 * GIB, 0));
    model.settle();
    model.check_balance();
    model.stays_quiet(15);
}

#[test]
fn leaderships_are_balanced_by_load() {
    let mut model = Model::new(3, 4);
    let map = model.cluster.state.map();
    let led = map.shards().skip(1).filter(|(_, shard)| node_of(shard.preferred_leader) == NodeNumber(1));
    model.keys = led.take(3).map(|(_, shard)| (shard.arc_start.unwrap(), (0, 15_000))).collect();
    model.settle();
    assert_eq!(model.by_node().values().map(|(_, load)| *load).collect::<Vec<_>>(), [15_000; 3]);
    model.stays_quiet(15);
}
