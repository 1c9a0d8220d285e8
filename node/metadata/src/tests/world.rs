//! A model cluster that runs jobs while nodes fail and recover, shard commands are lost, duplicated and delayed, and
//! the meta leader changes. The driver and the planner must converge, and no step may cost a shard its quorum.
//!
//! A shard is modelled only by its configuration. [`Group`] holds the actual one, which the metadata learns only
//! through the driver. A new meta leader knows nothing but the metadata.

use std::collections::{BTreeMap, BTreeSet};

use krita_raft::ReplicaId;

use super::{Dice, description, formed, join, raise_feature, set_state};
use crate::driver::{Next, ShardAction, ShardOrder, ShardView, follow, next};
use crate::map::{Replica, Role};
use crate::planner::{Input, NodeView, Observed, Step, factor, plan};
use crate::state::MetaState;
use crate::{
    Command, Enters, JobKind, META_SHARD, MemberState, NodeNumber, Setting, ShardNumber, generation_of,
    node_of,
};

/// The configuration of one shard's Raft group.
#[derive(Clone)]
struct Group {
    index: u64,
    replicas: Vec<Replica>,
    leader: ReplicaId,
    caught_up: BTreeSet<ReplicaId>,
    /// The ids of removed replicas.
    gone: BTreeSet<ReplicaId>,
}

impl Group {
    fn voters(&self) -> Vec<Replica> {
        self.replicas.iter().copied().filter(|replica| replica.role.votes_next()).collect()
    }

    /// Whether a majority of the voters is live, in each half of a joint configuration.
    fn has_quorum(&self, live: impl Fn(NodeNumber) -> bool) -> bool {
        let half = |counts: fn(Role) -> bool| {
            let of_half = || self.replicas.iter().filter(|replica| counts(replica.role));
            of_half().filter(|replica| live(replica.node())).count() > of_half().count() / 2
        };
        half(Role::votes_next) && half(Role::voted_before)
    }

    fn set_role(&mut self, id: ReplicaId, role: Role) {
        let replica =
            self.replicas.iter_mut().find(|replica| replica.id == id).expect("a replica of the group");
        replica.role = role;
    }

    fn role(&self, id: ReplicaId) -> Option<Role> {
        self.replicas.iter().find(|replica| replica.id == id).map(|replica| replica.role)
    }
}

struct World {
    seed: u64,
    dice: Dice,
    state: MetaState,
    groups: BTreeMap<ShardNumber, Group>,
    alive: BTreeMap<NodeNumber, bool>,
    now_ms: u64,
    /// Shard commands in flight. They may arrive late, twice or never.
    orders: Vec<ShardOrder>,
    faults: bool,
    /// How many nodes may be down at once.
    down_max: usize,
    next_node: u32,
    changes_done: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let nodes = 3 + dice.below(4) as u32;
        let state = formed(nodes, 4 + dice.below(12) as u32, 1 + 2 * dice.below(2) as u32);
        let group = |shard: &crate::Shard| Group {
            index: 0,
            replicas: shard.replicas.clone(),
            leader: shard.preferred_leader,
            caught_up: BTreeSet::new(),
            gone: BTreeSet::new(),
        };
        let groups = state.map().shards().map(|(number, shard)| (number, group(shard))).collect();
        let alive = (1..=nodes).map(|number| (NodeNumber(number), true)).collect();
        let (now_ms, orders) = (1_000_000, Vec::new());
        let changes_done = 0;
        Self {
            seed,
            dice,
            state,
            groups,
            alive,
            now_ms,
            orders,
            faults: true,
            down_max: 1,
            next_node: nodes,
            changes_done,
        }
    }

    fn live(&self, node: NodeNumber) -> bool {
        self.alive.get(&node).copied().unwrap_or(false)
    }

    fn apply(&mut self, command: &Command) -> bool {
        let index = self.state.applied_index() + 1;
        let applied = self.state.apply(index, command).is_ok();
        assert_eq!(self.state.fault(), None, "seed {}: {command:?}", self.seed);
        applied
    }

    fn step(&mut self) {
        self.now_ms += 2_000;
        if self.faults {
            self.fault();
        }
        self.record_health();
        self.advance_groups();
        self.deliver_orders();
        // Jobs are planned and driven only while the meta group has a leader.
        if !self.faults || self.dice.chance(80) {
            self.drive();
            self.plan();
        }
        self.advance_groups();
    }

    fn fault(&mut self) {
        let nodes: Vec<NodeNumber> = self.alive.keys().copied().collect();
        let chosen = self.dice.pick(&nodes).expect("nodes");
        match self.dice.below(40) {
            0 | 1 if self.alive.values().filter(|alive| !**alive).count() < self.down_max => {
                self.alive.insert(chosen, false);
            }
            2..=4 => self.alive.values_mut().for_each(|alive| *alive = true),
            5 if self.next_node < 10 => {
                self.next_node += 1;
                let mut node = description(self.next_node);
                node.zone = ["", "b"][self.dice.below(2) as usize].to_owned();
                if self.apply(&join(node)) {
                    self.alive
                        .insert(NodeNumber(self.state.members().last().expect("it joined").number.0), true);
                }
            }
            6 => {
                let states = [MemberState::Draining, MemberState::Decommissioning, MemberState::Active];
                let to = self.dice.pick(&states).expect("three");
                if self.state.member(chosen).is_some() {
                    let _ = set_state(&mut self.state, chosen.0, to);
                }
            }
            7 => {
                let expected = self.state.settings().version(Setting::ReplicationFactor);
                let value = 1 + 2 * self.dice.below(3);
                self.apply(&Command::SetSetting { setting: Setting::ReplicationFactor, value, expected });
            }
            8 | 9 => {
                let running: Vec<_> = self.state.jobs().filter(|job| !job.state.has_ended()).collect();
                let cancel = running.first().map(|job| (job.number, job.version));
                if let Some((job, expected)) = cancel {
                    self.apply(&Command::CancelJob { job, expected });
                }
            }
            _ => {}
        }
    }

    /// Records in the metadata, after a random delay, which nodes are down.
    fn record_health(&mut self) {
        let members: Vec<_> = self.state.members().cloned().collect();
        for member in members {
            let down = !self.live(member.number);
            if down != (member.down_since_ms != 0) && self.dice.chance(60) {
                let down_since_ms = if down { self.now_ms } else { 0 };
                let (number, expected) = (member.number, member.version);
                self.apply(&Command::ReportDown { number, expected, down_since_ms });
            }
        }
    }

    /// Lets the groups elect leaders, catch up and leave joint configurations.
    fn advance_groups(&mut self) {
        let alive = self.alive.clone();
        let live = |node: NodeNumber| alive.get(&node).copied().unwrap_or(false);
        for group in self.groups.values_mut() {
            if !group.has_quorum(live) {
                continue;
            }
            let leads = group.role(group.leader).is_some_and(Role::votes_next) && live(node_of(group.leader));
            if !leads {
                let voters: Vec<Replica> =
                    group.voters().into_iter().filter(|replica| live(replica.node())).collect();
                group.leader = self.dice.pick(&voters).expect("a quorum is live").id;
            }
            for replica in &group.replicas {
                if replica.role == Role::Learner && live(replica.node()) && self.dice.chance(50) {
                    group.caught_up.insert(replica.id);
                }
            }
            if group.replicas.iter().any(|replica| replica.role.is_half()) && self.dice.chance(50) {
                for replica in &mut group.replicas {
                    replica.role = if replica.role.votes_next() {
                        Role::Voter
                    } else if replica.role == Role::Outgoing {
                        Role::Learner
                    } else {
                        replica.role
                    };
                }
                group.index += 1;
            }
        }
    }

    fn deliver_orders(&mut self) {
        let mut later = Vec::new();
        for order in std::mem::take(&mut self.orders) {
            if self.faults && self.dice.chance(30) {
                later.push(order);
                continue;
            }
            if self.faults && self.dice.chance(15) {
                continue;
            }
            if self.faults && self.dice.chance(10) {
                later.push(order);
            }
            self.execute(order);
        }
        later.truncate(64);
        self.orders = later;
    }

    /// Executes a command as a shard's leader would.
    fn execute(&mut self, order: ShardOrder) {
        let alive = self.alive.clone();
        let live = |node: NodeNumber| alive.get(&node).copied().unwrap_or(false);
        let group = self.groups.get_mut(&order.shard).expect("a shard");
        let is_joint = group.replicas.iter().any(|replica| replica.role.is_half());
        if group.index != order.configuration_index
            || is_joint
            || !group.has_quorum(live)
            || !live(node_of(group.leader))
        {
            return;
        }
        let before = group.clone();
        match order.action {
            ShardAction::AddLearner(id) => {
                assert!(!group.gone.contains(&id), "seed {}: {id:?} comes back", self.seed);
                assert_eq!(group.role(id), None, "seed {}", self.seed);
                group.replicas.push(Replica { id, role: Role::Learner });
                group.replicas.sort_unstable();
            }
            ShardAction::Swap { promote, demote } => {
                assert!(promote.is_none_or(|id| group.caught_up.contains(&id)), "seed {}", self.seed);
                if demote == Some(group.leader) {
                    // The replica to demote was re-elected in the meantime, so it transfers leadership first.
                    let stays = |replica: &Replica| {
                        replica.role == Role::Voter && Some(replica.id) != demote && live(replica.node())
                    };
                    let Some(successor) = group.replicas.iter().copied().find(stays) else { return };
                    group.leader = successor.id;
                }
                let both = promote.is_some() && demote.is_some();
                let (up, down) =
                    if both { (Role::Incoming, Role::Outgoing) } else { (Role::Voter, Role::Learner) };
                promote.into_iter().for_each(|id| group.set_role(id, up));
                demote.into_iter().for_each(|id| group.set_role(id, down));
            }
            ShardAction::RemoveLearner(id) => {
                assert_eq!(group.role(id), Some(Role::Learner), "seed {}", self.seed);
                group.replicas.retain(|replica| replica.id != id);
                group.caught_up.remove(&id);
                group.gone.insert(id);
            }
            ShardAction::TransferLeader(id) => {
                assert_eq!(group.role(id), Some(Role::Voter), "seed {}", self.seed);
                if live(node_of(id)) {
                    group.leader = id;
                }
                return;
            }
        }
        group.index += 1;
        // The command must not cost the shard its quorum, unless a node failed after the driver chose the command.
        if !group.has_quorum(live) {
            let was_late = self.faults;
            assert!(was_late, "seed {}: {order:?} took the quorum of {:?}", self.seed, before.replicas);
            // A real group could not commit the change, so undo it.
            *group = before;
        }
    }

    fn view(&self, shard: ShardNumber) -> Option<ShardView> {
        let group = &self.groups[&shard];
        let can_report = group.has_quorum(|node| self.live(node)) && self.live(node_of(group.leader));
        can_report.then(|| ShardView {
            configuration_index: group.index,
            replicas: group.replicas.clone(),
            leader: group.leader,
            caught_up: group.caught_up.iter().copied().collect(),
            suspect: Vec::new(),
        })
    }

    fn drive(&mut self) {
        let shards: Vec<ShardNumber> = self.groups.keys().copied().collect();
        for shard in shards {
            if let Some(command) = self.view(shard).and_then(|view| follow(&self.state, shard, &view)) {
                assert!(self.apply(&command), "seed {}: the map follows: {command:?}", self.seed);
            }
        }
        let running: Vec<_> =
            self.state.jobs().filter(|job| !job.state.has_ended()).map(|job| job.number).collect();
        for number in running {
            let job = self.state.job(number).expect("it runs").clone();
            let view = match job.kind {
                JobKind::Change(change) => self.view(change.shard),
                JobKind::Drain(_) | JobKind::Decommission(_) | JobKind::Transfer(_) => None,
            };
            match next(&self.state, &job, view.as_ref(), |node| self.live(node), |_| false) {
                Next::Wait(_) => {}
                Next::Propose(command) => {
                    assert!(self.apply(&command), "seed {}: {command:?} of {job:?}", self.seed);
                    self.changes_done += u64::from(matches!(command, Command::FinishJob { .. }));
                }
                Next::Order(order) => self.orders.push(order),
            }
        }
    }

    fn plan(&mut self) {
        let view = |alive: bool| NodeView { alive, full: false, impaired: false, follows_meta: alive };
        let nodes: BTreeMap<NodeNumber, NodeView> =
            self.alive.iter().map(|(number, alive)| (*number, view(*alive))).collect();
        let (now_ms, steps_max) = (self.now_ms, 16);
        let steps = plan(&Input {
            state: &self.state,
            nodes: &nodes,
            observed: &Observed::default(),
            now_ms,
            watched_ms: u64::MAX,
            steps_max,
            core_of: None,
        })
        .steps;
        for step in steps {
            self.check_removal(&step);
            // The state machine may refuse a step that is based on stale health.
            let applied = self.apply(&step.command());
            assert!(applied || self.faults, "seed {}: {step:?} is refused", self.seed);
        }
    }

    /// Checks that a data shard drops a voter on a healthy, active node only if it has more voters than the highest
    /// replication factor.
    fn check_removal(&self, step: &Step) {
        let Step::Change(start) = step else { return };
        let shard = self.state.map().shard(start.shard).expect("a shard");
        let dropped = start.leaves.filter(|_| start.enters == Enters::Nobody && start.shard != META_SHARD);
        let Some(voter) = shard.voters().find(|voter| Some(voter.id) == dropped) else { return };
        let member = self.state.member(voter.node()).expect("a member");
        let is_surplus =
            shard.voters().count() as u64 > self.state.settings().get(Setting::ReplicationFactor);
        assert!(
            is_surplus || member.is_down() || member.state != MemberState::Active,
            "seed {}: {step:?}",
            self.seed
        );
    }

    fn has_converged(&self) -> bool {
        // A drain may stay unfinished if no other node can take the replicas.
        let is_change = |kind: &JobKind| matches!(kind, JobKind::Change(_));
        let idle = self.state.jobs().all(|job| job.state.has_ended() || !is_change(&job.kind));
        let view = |alive: bool| NodeView { alive, full: false, impaired: false, follows_meta: alive };
        let nodes: BTreeMap<NodeNumber, NodeView> =
            self.alive.iter().map(|(number, alive)| (*number, view(*alive))).collect();
        let input = Input {
            state: &self.state,
            nodes: &nodes,
            observed: &Observed::default(),
            now_ms: self.now_ms,
            watched_ms: u64::MAX,
            steps_max: 16,
            core_of: None,
        };
        let all_up = self.state.members().all(|member| member.down_since_ms == 0);
        idle && all_up && plan(&input).steps.is_empty()
    }
}

fn run(mut world: World) -> u64 {
    let seed = world.seed;
    for _ in 0..250 {
        world.step();
    }
    // Stop the faults, and restart all nodes.
    world.faults = false;
    world.alive.values_mut().for_each(|alive| *alive = true);
    world.orders.clear();
    let mut rounds = 0;
    while !world.has_converged() {
        world.step();
        rounds += 1;
        let stuck: Vec<_> = world.state.jobs().filter(|job| !job.state.has_ended()).collect();
        assert!(rounds < 600, "seed {seed}: not converged after {rounds} rounds: {stuck:?}");
    }
    let factor = factor::target(&world.state);
    let active = world.state.members().filter(|member| member.state == MemberState::Active).count();
    for (number, shard) in world.state.map().shards() {
        let group = &world.groups[&number];
        assert_eq!(shard.replicas, group.replicas, "seed {seed}: the map matches the group");
        assert_eq!(shard.configuration_index, group.index);
        assert!(group.has_quorum(|node| world.live(node)), "seed {seed}");
        assert!(shard.replicas.iter().all(|replica| generation_of(replica.id) <= shard.generation_seen));
        if number.0 > 0 && active >= factor {
            assert!(shard.voters().count() >= factor, "seed {seed}: {shard:?}");
        }
    }
    world.changes_done
}

#[test]
fn cluster_converges_after_random_faults() {
    let changes: u64 = (0..40).map(World::new).map(run).sum();
    assert!(changes > 800, "{changes} jobs ended");
}

#[test]
fn a_floating_factor_drops_no_live_replica_and_returns_to_its_target() {
    for seed in 0..10 {
        let mut world = World { down_max: 2, ..World::new(seed) };
        raise_feature(&mut world.state);
        for (setting, value) in [
            (Setting::ReplicationFactor, 5),
            (Setting::ReplicationFactorMin, 3),
            (Setting::ReplaceAfterMs, 4_000),
        ] {
            let expected = world.state.settings().version(setting);
            assert!(world.apply(&Command::SetSetting { setting, value, expected }));
        }
        run(world);
    }
}
