//! Replica moves during the ordinary load and faults. Several movers send random, conflicting membership changes, and
//! resend old ones.
//!
//! Checked: a shard has one configuration at each log index; no replica ID is created twice, despite late commands and
//! restarts with old data; and at the end, each shard is on exactly the nodes that its leader reports.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::shard_order::Action;
use krita_proto::v1::{MemberRole, OrderOutcome};
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use super::checks::Statuses;
use super::client::Lane;
use super::workload::{Scene, Worker};

/// The number of movers in a run.
pub(crate) const MOVERS: usize = 2;

/// The number of voters that each shard must have at the end.
const VOTERS: usize = 3;

/// The number of commands that a mover remembers and may resend.
const REMEMBERED: usize = 48;

pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// Members by id, with their roles.
type Members = Vec<(u64, i32)>;

/// What the movers of a run share.
#[derive(Default)]
pub(crate) struct Moves {
    /// The last generation that was given to a replica of each shard.
    generations: RefCell<BTreeMap<u32, u64>>,
    /// The configurations that leaders reported, by shard and log index.
    configurations: RefCell<BTreeMap<(u32, u64), Members>>,
    /// The final report of each shard's leader.
    last: RefCell<BTreeMap<u32, v1::ShardView>>,
    /// Once set, the movers start no further moves.
    pub(crate) is_over: Cell<bool>,
    /// The number of running movers.
    working: Cell<usize>,
    /// The number of commands that succeeded.
    pub(crate) done: Cell<u64>,
    /// The number of successful commands that changed the voters.
    pub(crate) swaps: Cell<u64>,
}

impl Moves {
    /// Returns an unused replica ID.
    fn new_replica(&self, shard: u32, node: u32) -> u64 {
        let mut generations = self.generations.borrow_mut();
        let generation = generations.entry(shard).or_default();
        *generation += 1;
        *generation << 36 | u64::from(shard) << 16 | u64::from(node)
    }

    /// Records a leader's report, and checks it against earlier ones.
    fn take(&self, scene: &Scene, view: &v1::ShardView) {
        let members: Members = view.members.iter().map(|member| (member.replica_id, member.role)).collect();
        let at = (view.shard, view.configuration_index);
        let mut configurations = self.configurations.borrow_mut();
        let known = configurations.entry(at).or_insert_with(|| members.clone());
        if *known != members {
            let (shard, index) = at;
            scene.violation(format!(
                "shard {shard} has two configurations at {index}: {known:?}, {members:?}"
            ));
        }
    }

    /// Checks the placement of the replicas at the end of the run.
    pub(crate) fn check(&self, scene: &Scene, statuses: &Statuses) {
        for (shard, view) in self.last.borrow().iter() {
            let wanted: BTreeSet<u32> = view.members.iter().map(|member| member.node_number).collect();
            let holders =
                statuses.values().filter(|status| status.shards.iter().any(|at| at.shard == *shard));
            let found: BTreeSet<u32> =
                holders.filter_map(|status| status.node.as_ref()).map(|node| node.node_number).collect();
            if wanted != found {
                scene.violation(format!("shard {shard} is on {found:?}, its group on {wanted:?}"));
            }
        }
    }
}

/// A client that moves replicas.
pub(crate) struct Mover {
    scene: Rc<Scene>,
    pub(crate) lane: Lane,
    moves: Rc<Moves>,
    shards: u32,
    nodes: u32,
    remembered: Vec<v1::ShardOrder>,
}

impl Mover {
    pub(crate) fn new(scene: Rc<Scene>, lane: Lane, moves: Rc<Moves>, (shards, nodes): (u32, usize)) -> Self {
        let nodes = u32::try_from(nodes).expect("the number is small");
        Self { scene, lane, moves, shards, nodes, remembered: Vec::new() }
    }

    /// Moves replicas until the run stops the moves.
    pub(crate) async fn work(mut self) {
        self.moves.working.set(self.moves.working.get() + 1);
        while !self.moves.is_over.get() {
            let pause = self.lane.random.between(20, 900);
            self.lane.runtime.sleep(Duration::from_millis(pause)).await;
            if self.lane.random.chance(0.2) && !self.remembered.is_empty() {
                let old = self.remembered[self.lane.random.index(self.remembered.len())].clone();
                self.order(old).await;
                continue;
            }
            let shard = 1 + u32::try_from(self.lane.random.below(u64::from(self.shards)))
                .expect("the number is small");
            self.step(shard).await;
        }
        self.moves.working.set(self.moves.working.get() - 1);
    }

    async fn step(&mut self, shard: u32) {
        let Some(view) = self.look(shard).await else { return };
        let Some(action) = self.decide(&view) else { return };
        let configuration_index = view.configuration_index;
        let order = v1::ShardOrder { shard, configuration_index, action: Some(action), ..Default::default() };
        if self.remembered.len() == REMEMBERED {
            self.remembered.remove(0);
        }
        self.remembered.push(order.clone());
        self.order(order).await;
    }

    fn decide(&self, view: &v1::ShardView) -> Option<Action> {
        let random = &self.lane.random;
        if view.changing {
            return None;
        }
        let of = |role| view.members.iter().filter(move |member| member.role() == role).collect::<Vec<_>>();
        let (voters, learners) = (of(MemberRole::Voter), of(MemberRole::Learner));
        let any = |members: &[&v1::ShardMember]| members[random.index(members.len())].replica_id;
        if random.chance(0.1) {
            return Some(Action::TransferLeader(any(&voters)));
        }
        if learners.is_empty() {
            let is_full = voters.len() > VOTERS;
            return if is_full { Some(swap(0, any(&voters))) } else { self.add(view) };
        }
        let learner = learners[random.index(learners.len())];
        if random.chance(if learner.caught_up { 0.25 } else { 0.1 }) {
            return Some(Action::RemoveLearner(learner.replica_id));
        }
        if !learner.caught_up {
            return None;
        }
        if voters.len() < VOTERS || (voters.len() <= VOTERS && random.chance(0.15)) {
            return Some(swap(learner.replica_id, 0));
        }
        let leaves = any(&voters);
        // A demoted leader transfers its leadership by itself, but usually the mover requests a transfer first.
        match leaves == view.leader && random.chance(0.6) {
            true => Some(Action::TransferLeader(any(&voters))),
            false => Some(swap(learner.replica_id, leaves)),
        }
    }

    pub(crate) fn add(&self, view: &v1::ShardView) -> Option<Action> {
        let is_free = |node: &u32| view.members.iter().all(|member| member.node_number != *node);
        let free: Vec<u32> = (1..=self.nodes).filter(is_free).collect();
        if free.is_empty() {
            return None;
        }
        let node = free[self.lane.random.index(free.len())];
        Some(Action::AddLearner(self.moves.new_replica(view.shard, node)))
    }

    pub(crate) async fn look(&mut self, shard: u32) -> Option<v1::ShardView> {
        let look = Some(Action::Look(v1::ShardLook {}));
        self.send(v1::ShardOrder { shard, action: look, ..Default::default() }).await
    }

    async fn order(&mut self, order: v1::ShardOrder) {
        let is_swap = matches!(order.action, Some(Action::Swap(_)));
        let answer = self.send(order).await;
        if answer.is_some_and(|view| view.outcome() == OrderOutcome::Done) {
            self.moves.done.set(self.moves.done.get() + 1);
            self.moves.swaps.set(self.moves.swaps.get() + u64::from(is_swap));
        }
    }

    pub(crate) async fn send(&mut self, order: v1::ShardOrder) -> Option<v1::ShardView> {
        let shard = order.shard;
        match self.lane.run(CallKind::Read, shard, Request::ShardOrder(order)).await {
            Ok(Response::ShardView(view)) => {
                self.moves.take(&self.scene, &view);
                Some(view)
            }
            Ok(other) => panic!("unexpected response: {other:?}"),
            Err(_) => None,
        }
    }

    /// Returns the next step towards exactly three voters and no learner, or `None` if the group already has that form.
    fn tidy(&self, view: &v1::ShardView) -> Option<Action> {
        let of = |role| view.members.iter().filter(move |member| member.role() == role).collect::<Vec<_>>();
        let (voters, learners) = (of(MemberRole::Voter), of(MemberRole::Learner));
        match (voters.len(), learners.first()) {
            (VOTERS, None) => None,
            (count, Some(learner)) if count < VOTERS => Some(swap(learner.replica_id, 0)),
            (count, None) if count < VOTERS => self.add(view),
            (_, Some(learner)) => Some(Action::RemoveLearner(learner.replica_id)),
            (_, None) => {
                let leaves = voters.iter().find(|voter| voter.replica_id != view.leader);
                leaves.map(|voter| swap(0, voter.replica_id))
            }
        }
    }
}

pub(crate) fn swap(promote: u64, demote: u64) -> Action {
    Action::Swap(v1::ShardSwap { promote, demote })
}

/// Completes all moves, so that each shard has three voters.
pub(crate) async fn finish(worker: Worker, moves: Rc<Moves>, (shards, nodes): (u32, usize)) {
    let scene = worker.scene.clone();
    let mut mover = Mover::new(scene.clone(), worker.lane, moves.clone(), (shards, nodes));
    // The movers' last commands may still be in flight.
    while moves.working.get() > 0 {
        mover.lane.runtime.sleep(PAUSE).await;
    }
    for shard in 1..=shards {
        loop {
            if let Some(view) = mover.look(shard).await.filter(|view| !view.changing) {
                let Some(action) = mover.tidy(&view) else {
                    moves.last.borrow_mut().insert(shard, view);
                    break;
                };
                let configuration_index = view.configuration_index;
                let order =
                    v1::ShardOrder { shard, configuration_index, action: Some(action), ..Default::default() };
                mover.order(order).await;
            }
            mover.lane.runtime.sleep(PAUSE).await;
        }
    }
    scene.lanes.set(scene.lanes.get() - 1);
}
