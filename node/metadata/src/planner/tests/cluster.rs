//! A model cluster in which every change of replicas succeeds at once.

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::v1;

use crate::planner::explain::{Source, WaitBoard};
use crate::planner::quota::{Holder, SCALE, shares, zone_replicas_max};
use crate::planner::{Finding, Input, NodeView, Observed, Plan, Step, plan};
use crate::testing::{apply, description, formed, join};
use crate::{
    Command, Effect, JobKind, JobState, META_SHARD, MemberState, MetaState, NodeNumber, Setting, ShardNumber,
};

pub(super) struct Cluster {
    pub(super) state: MetaState,
    pub(super) views: BTreeMap<NodeNumber, NodeView>,
    pub(super) observed: Observed,
    pub(super) now_ms: u64,
    pub(super) watched_ms: u64,
    /// The number of cores per node, to which shards are assigned round-robin; `None`: the planner does not know the
    /// shards' cores.
    pub(super) cores: Option<u32>,
}

/// The result of running the planner until it converged.
#[derive(Default, Debug)]
pub(super) struct Settled {
    pub(super) rounds: u32,
    /// The number of data replicas that were created on each node.
    pub(super) entered: BTreeMap<NodeNumber, u64>,
    pub(super) findings: Vec<Finding>,
}

impl Settled {
    pub(super) fn moved(&self) -> u64 {
        self.entered.values().sum()
    }
}

impl Cluster {
    pub(super) fn new(nodes: u32, shards: u32, factor: u32) -> Self {
        let state = formed(nodes, shards, factor);
        let mut cluster = Self {
            state,
            views: BTreeMap::new(),
            observed: Observed::default(),
            now_ms: 1_000_000,
            watched_ms: u64::MAX,
            cores: None,
        };
        for number in 1..=nodes {
            cluster.describe(number, "", 1);
        }
        cluster.set(Setting::MovesMax, 1024);
        cluster.set(Setting::MovesPerNodeMax, 256);
        cluster
    }

    pub(super) fn describe(&mut self, number: u32, zone: &str, weight: u32) {
        let mut node = description(number);
        node.zone = zone.to_owned();
        node.weight = weight;
        let expected = self.state.member(NodeNumber(number)).expect("a member").version;
        let update = Command::UpdateMember { number: NodeNumber(number), expected, node };
        apply(&mut self.state, &update).expect("a valid description");
        self.set_alive(number, true);
    }

    pub(super) fn set_alive(&mut self, number: u32, alive: bool) {
        let view = NodeView { alive, full: false, impaired: false, follows_meta: alive };
        self.views.insert(NodeNumber(number), view);
    }

    pub(super) fn set(&mut self, setting: Setting, value: u64) {
        let expected = self.state.settings().version(setting);
        apply(&mut self.state, &Command::SetSetting { setting, value, expected }).expect("a valid value");
    }

    pub(super) fn join(&mut self, number: u32, zone: &str, weight: u32) -> NodeNumber {
        let mut node = description(number);
        node.zone = zone.to_owned();
        node.weight = weight;
        match apply(&mut self.state, &join(node)) {
            Ok(Effect::Joined { number, .. }) => {
                self.set_alive(number.0, true);
                number
            }
            outcome => panic!("{outcome:?}"),
        }
    }

    pub(super) fn kill(&mut self, number: u32) {
        self.set_alive(number, false);
        self.report(number, self.now_ms);
    }

    pub(super) fn revive(&mut self, number: u32) {
        self.set_alive(number, true);
        self.report(number, 0);
    }

    pub(super) fn report(&mut self, number: u32, down_since_ms: u64) {
        let expected = self.state.member(NodeNumber(number)).expect("a member").version;
        let report = Command::ReportDown { number: NodeNumber(number), expected, down_since_ms };
        apply(&mut self.state, &report).expect("a member");
    }

    pub(super) fn plan(&self) -> Plan {
        let (state, nodes, observed) = (&self.state, &self.views, &self.observed);
        let Self { now_ms, watched_ms, .. } = *self;
        let core_of = |shard: ShardNumber, _: NodeNumber| self.cores.map(|cores| (shard.0 % cores) as u16);
        plan(&Input { state, nodes, observed, now_ms, watched_ms, steps_max: 4096, core_of: Some(&core_of) })
    }

    /// The waits of the next plan, as a node reports them.
    pub(super) fn waits(&self) -> Vec<v1::ClusterWait> {
        let mut board = WaitBoard::default();
        board.update(Source::Planner, self.plan().waits, self.now_ms);
        board.report(&self.state, self.now_ms)
    }

    pub(super) fn wait_kinds(&self) -> Vec<String> {
        self.waits().into_iter().map(|wait| wait.kind).collect()
    }

    /// Plans and executes steps until the plan is empty.
    pub(super) fn settle(&mut self) -> Settled {
        let mut settled = Settled::default();
        loop {
            let plan = self.plan();
            assert_eq!(plan, self.plan(), "the same input gives the same plan");
            settled.findings = plan.findings;
            if plan.steps.is_empty() {
                // Finish the drains that were waiting for replica moves.
                self.complete(&mut settled);
                return settled;
            }
            self.check_one_change_each(&plan.steps);
            for step in &plan.steps {
                let index = self.state.applied_index() + 1;
                // The state machine must accept every step of a fresh plan.
                let outcome = self.state.apply(index, &step.command());
                assert!(outcome.is_ok(), "{step:?}: {outcome:?}");
            }
            self.complete(&mut settled);
            assert_eq!(self.state.fault(), None);
            settled.rounds += 1;
            assert!(settled.rounds < 400, "it converges");
        }
    }

    pub(super) fn check_one_change_each(&self, steps: &[Step]) {
        let mut shards = BTreeSet::new();
        for step in steps {
            match step {
                Step::Change(start) => assert!(shards.insert(start.shard), "two changes of one shard"),
                Step::PreferLeader { shard, .. } => {
                    assert!(shards.insert(*shard), "two changes of one shard")
                }
                Step::Transfer(start) => assert!(shards.insert(start.source), "two changes of one shard"),
                Step::Activate { .. } | Step::Remove { .. } => {}
            }
        }
    }

    pub(super) fn complete(&mut self, settled: &mut Settled) {
        let running: Vec<_> = self.state.jobs().filter(|job| !job.state.has_ended()).cloned().collect();
        for job in running {
            let index = self.state.applied_index() + 1;
            match job.kind {
                JobKind::Change(change) => {
                    let shard = self.state.map().shard(change.shard).expect("a shard");
                    let replicas = change.target(&shard.replicas);
                    let configuration_index = shard.configuration_index + 4;
                    let record =
                        Command::RecordConfiguration { shard: change.shard, configuration_index, replicas };
                    self.state.apply(index, &record).expect("the job's target configuration is valid");
                    if let Some(enters) = change.enters.filter(|_| change.shard != META_SHARD) {
                        *settled.entered.entry(crate::node_of(enters)).or_default() += 1;
                    }
                }
                JobKind::Transfer(_) => continue,
                JobKind::Drain(node) | JobKind::Decommission(node) => {
                    let (held, of_meta) = self.state.map().held_by(node);
                    if held > of_meta || matches!(job.kind, JobKind::Decommission(_)) {
                        continue;
                    }
                }
            }
            let (job, expected) = (job.number, self.state.job(job.number).expect("a job").version);
            let finish = Command::FinishJob { job, expected, state: JobState::Done, failure: String::new() };
            self.state.apply(self.state.applied_index() + 1, &finish).expect("the job has reached its goal");
        }
    }

    pub(super) fn held(&self, number: u32) -> u64 {
        let (held, of_meta) = self.state.map().held_by(NodeNumber(number));
        held - of_meta
    }

    pub(super) fn led(&self, number: u32) -> u64 {
        let leads = |shard: &&crate::Shard| crate::node_of(shard.preferred_leader).0 == number;
        self.state.map().shards().skip(1).filter(|(_, shard)| leads(shard)).count() as u64
    }

    /// Checks that every shard has `replicas` voters, that each active node is within 10% or one replica of its share,
    /// and that no zone holds more replicas of a shard than necessary.
    pub(super) fn check_even(&self, replicas: usize) {
        let members: Vec<_> =
            self.state.members().filter(|member| member.state == MemberState::Active).collect();
        let zones: BTreeSet<&str> = members.iter().map(|member| member.node.zone.as_str()).collect();
        let zone_of = |zone: &str| zones.iter().position(|other| *other == zone).expect("listed");
        let holder = |member: &&crate::Member| Holder {
            zone: zone_of(&member.node.zone),
            weight: u64::from(member.node.weight),
        };
        let holders: Vec<Holder> = members.iter().map(holder).collect();
        let data_shards = u64::from(self.state.map().data_shards());
        let in_zone = |zone: &str| members.iter().filter(|member| member.node.zone == zone).count() as u64;
        let zone_nodes: Vec<u64> = zones.iter().map(|zone| in_zone(zone)).collect();
        let zone_max = zone_replicas_max(&zone_nodes, replicas as u64);
        let shares = shares(&holders, data_shards, replicas as u64);
        for (member, share) in members.iter().zip(shares) {
            let held = self.held(member.number.0) * SCALE;
            let allowed = SCALE.max(share / 10);
            assert!(held.abs_diff(share) <= allowed, "node {} holds {held} of {share}", member.number);
        }
        for (number, shard) in self.state.map().shards().skip(1) {
            let voters: Vec<_> = shard.voters().collect();
            assert_eq!((voters.len(), shard.replicas.len()), (replicas, replicas), "shard {number}");
            let zone_of = |replica: &crate::Replica| {
                self.state.member(replica.node()).expect("a member").node.zone.as_str()
            };
            for zone in &zones {
                let there = voters.iter().filter(|replica| zone_of(replica) == *zone).count();
                assert!(there as u64 <= zone_max, "shard {number} has {there} replicas in one zone");
            }
        }
    }
}
