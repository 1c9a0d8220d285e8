//! Operator actions, as `docs/operate/cluster_changes.md` describes them: restarting, moving, draining, replacing and
//! removing nodes, losing and filling disks, and setting clocks wrong. Some follow each other without a health check.
//!
//! Two properties must hold throughout. Every shard serves again soon after each step, since no action removes a
//! majority of its replicas. And health reports are accurate: while all nodes report good health, an external prober
//! must succeed, and at the end all nodes must report good health.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::shard_order::Action as Order;
use krita_runtime::sim::Random;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::connection::Greeting;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::CLUSTER_NAME;
use super::link::Link;
use super::plan::Plan;
use super::probes::{CALL_TIMEOUT, Probes};
use super::site::Site;
use super::trace::{self, EventLog};
use krita_tests::seeds;

const SHARDS: u32 = 6;
const REPLICAS: usize = 3;

/// The time limit after a step for every shard to serve again. It includes the timeout of an earlier call that may
/// still be pending.
const SERVES_WITHIN: Duration = Duration::from_secs(8);

/// How long the nodes may report good health while a shard is unavailable, including a call's timeout.
const GREEN_MAX: Duration = Duration::from_secs(5).saturating_add(CALL_TIMEOUT);

/// Within this time, the cluster must be healthy and fully replicated again.
const HEALTHY_WITHIN: Duration = Duration::from_secs(150);

/// How long the cluster may take to accept a change. For example, a member is retired only once it is marked as down.
const ACCEPTED_WITHIN: Duration = Duration::from_secs(40);

/// The minimum time between two address changes.
const BETWEEN_MOVES: Duration = Duration::from_secs(20);

const STEP: Duration = Duration::from_millis(200);

/// An operator's action, or a fault of a machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Action {
    /// Waits, so that the Raft groups become idle.
    Wait,
    /// Kills a node, or stops it, and starts it again.
    Restart,
    /// Restarts a node with another address.
    Move,
    /// Restarts a node with settings that differ from the other nodes'.
    Configure,
    /// A machine freezes for a while.
    Freeze,
    /// A machine is cut off from the others for a while, and still answers clients.
    CutOff,
    /// A machine loses power while its disk is busy, and restarts.
    LosePower,
    /// For a while, the network is slow, loses packets, resets connections, or partitions one machine in one direction.
    DisturbNetwork,
    /// A disk is slow for a while, or hangs.
    DisturbDisk,
    /// One clock is wrong for a while, by hours or days.
    SetClock,
    /// One disk is full for a while.
    FillDisk,
    /// A disk is lost; the node starts again with an empty one.
    LoseDisk,
    /// A machine is lost. A new one takes its place, under another name and address.
    Replace,
    /// A node is drained. Then the operator recommissions the node or cancels the drain job.
    Drain,
    /// A node is decommissioned. It then restarts with its old data, and again with an empty disk.
    Decommission,
    /// A node is killed and retired. It then restarts as after `Decommission`.
    Retire,
}

use Action::{
    Configure, CutOff, Decommission, DisturbDisk, DisturbNetwork, Drain, FillDisk, Freeze, LoseDisk,
    LosePower, Move, Replace, Restart, Retire, SetClock, Wait,
};

/// The actions that remove no replica, and may therefore run without a prior health check.
const HASTY: [Action; 11] = [
    Wait,
    Restart,
    Move,
    Configure,
    Freeze,
    CutOff,
    LosePower,
    DisturbNetwork,
    DisturbDisk,
    SetClock,
    FillDisk,
];
const ALL: [Action; 16] = [
    Wait,
    Restart,
    Move,
    Configure,
    Freeze,
    CutOff,
    LosePower,
    DisturbNetwork,
    DisturbDisk,
    SetClock,
    FillDisk,
    LoseDisk,
    Replace,
    Drain,
    Decommission,
    Retire,
];

/// The results of a seed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OperatorReport {
    /// What was done, in order.
    pub actions: Vec<Action>,
    /// The number of calls that the prober made.
    pub calls: u64,
}

/// Runs random operator actions on three to five machines.
///
/// # Errors
/// The violation, and the actions that preceded it.
pub fn run(seed: u64) -> Result<OperatorReport, String> {
    let random = Random::new(seed ^ 0x6f70_6572);
    let mut plan = Plan::draw(&random);
    (plan.nodes, plan.shards) = (random.between(3, 5) as usize, SHARDS);
    let site = Site::build(seed, &plan, 3);
    let probes = Probes::begin(&site, SHARDS);
    let mut operator =
        Operator { site, probes, random, steps: Vec::new(), green_since: None, moved_at: Duration::ZERO };
    let outcome = trace::listen(&EventLog::default(), seeds::one().is_some(), || operator.work());
    let with_steps = |error: String| format!("{error}\nafter {}", operator.steps.join(", "));
    outcome.map_err(with_steps)
}

/// Two of three machines lose their disks at once. Nothing is served until an operator recovers each shard from the
/// third, by the steps of `kritactl shard recover`. Then the two machines rejoin with empty disks.
///
/// # Errors
/// The violations, as text.
pub fn recover(seed: u64) -> Result<(), String> {
    let random = Random::new(seed ^ 0x7265_636f);
    let mut plan = Plan::draw(&random);
    (plan.nodes, plan.shards) = (3, SHARDS);
    let site = Site::build(seed, &plan, 3);
    let probes = Probes::begin(&site, SHARDS);
    let mut operator =
        Operator { site, probes, random, steps: Vec::new(), green_since: None, moved_at: Duration::ZERO };
    operator.await_healthy("the beginning")?;
    let left = operator.random.index(3);
    let lost: Vec<usize> = operator.site.machines().filter(|machine| *machine != left).collect();
    let numbers: Vec<u32> = lost.iter().map(|machine| operator.site.number(*machine)).collect();
    for machine in &lost {
        operator.site.kill(*machine);
        operator.site.disk(*machine).wipe();
    }
    operator.probes.accept_data_loss();
    // Wait until the reads in flight have ended.
    operator.pass(2 * CALL_TIMEOUT)?;
    operator.force_recovery(left, 0, &numbers)?;
    for number in &numbers {
        operator.order(Change::Retire(*number))?;
    }
    for shard in 1..=SHARDS {
        operator.force_recovery(left, shard, &[])?;
    }
    operator.expect_service(operator.site.now())?;
    lost.iter().for_each(|machine| operator.site.boot(*machine));
    operator.await_healthy("two machines have joined again")
}

struct Operator {
    site: Site,
    probes: Rc<Probes>,
    random: Random,
    /// The actions so far, for error messages.
    steps: Vec<String>,
    /// The time since which all nodes have reported good health.
    green_since: Option<Duration>,
    /// When a node's address last changed.
    moved_at: Duration,
}

impl Operator {
    fn work(&mut self) -> Result<OperatorReport, String> {
        self.await_healthy("the beginning")?;
        let mut actions = Vec::new();
        for _ in 0..self.random.between(3, 6) {
            let is_hasty = self.random.chance(0.3) && !actions.is_empty();
            if !is_hasty {
                self.await_healthy("the last step")?;
            }
            let choice: &[Action] = if is_hasty { &HASTY } else { &ALL };
            let action = choice[self.random.index(choice.len())];
            let machine = self.random.index(self.site.machines().len());
            if !is_hasty {
                self.until(HEALTHY_WITHIN, "the node does not become safe to stop", |operator| {
                    operator.may_stop(machine)
                })?;
            }
            let hasty = if is_hasty { " at once" } else { "" };
            self.steps.push(format!("{:.0?} {action:?} {}{hasty}", self.site.now(), self.site.name(machine)));
            actions.push(action);
            self.act(action, machine)?;
        }
        self.await_healthy("all actions")?;
        Ok(OperatorReport { actions, calls: self.probes.calls.get() })
    }

    fn act(&mut self, action: Action, machine: usize) -> Result<(), String> {
        if matches!(action, Move | Replace) {
            // Wait between address changes, as the manual says: clients learn a new address from nodes that have not
            // moved yet.
            let since = self.site.now() - std::mem::replace(&mut self.moved_at, self.site.now());
            self.pass(BETWEEN_MOVES.saturating_sub(since))?;
        }
        match action {
            Wait => self.pass(self.between(1_000, 40_000)),
            Restart => self.restart(machine, |_| {}),
            Move => self.restart(machine, |site| site.move_away(machine)),
            Configure => {
                let election = [300, 750, 1_500][self.random.index(3)];
                let lease = self.random.chance(0.7);
                let settings = format!("election_timeout_ms: {election}\nleader_lease: {lease}\n");
                self.restart(machine, |site| site.set(machine, settings))
            }
            Freeze => {
                self.site.freeze(machine, true);
                let frozen = self.pass(self.between(200, 12_000));
                self.site.freeze(machine, false);
                frozen?;
                self.expect_service(self.site.now())
            }
            CutOff => {
                self.site.cut_off(machine, true);
                let cut = self.pass(self.between(200, 12_000));
                self.site.cut_off(machine, false);
                cut?;
                self.expect_service(self.site.now())
            }
            LosePower => {
                let began = self.site.now();
                self.site.disk(machine).slow(self.between(20, 120));
                let busy = self.pass(self.between(50, 400));
                self.site.lose_power(machine);
                self.site.disk(machine).slow(Duration::ZERO);
                busy?;
                self.pass(self.between(100, 4_000))?;
                self.site.boot(machine);
                self.expect_service(began)
            }
            DisturbNetwork => {
                self.site.disturb_network(machine);
                let disturbed = self.pass(self.between(500, 10_000));
                self.site.calm_network();
                disturbed?;
                self.expect_service(self.site.now())
            }
            DisturbDisk => {
                let disk = self.site.disk(machine);
                match self.random.chance(0.5) {
                    true => disk.slow(self.between(5, 150)),
                    false => disk.hang(),
                }
                let disturbed = self.pass(self.between(300, 12_000));
                disk.slow(Duration::ZERO);
                disk.unhang();
                disturbed?;
                self.expect_service(self.site.now())
            }
            SetClock => {
                let hours = [1, 24, 400][self.random.index(3)] * if self.random.chance(0.5) { 1 } else { -1 };
                self.site.step_clock(machine, hours * 3_600_000);
                self.pass(self.between(100, 15_000))?;
                self.site.step_clock(machine, -hours * 3_600_000);
                self.expect_service(self.site.now())
            }
            FillDisk => {
                let disk = self.site.disk(machine);
                disk.set_capacity(Some(disk.used_bytes() + self.random.below(1 << 20)));
                let filled = self.pass(self.between(1_000, 20_000));
                disk.set_capacity(None);
                filled?;
                self.expect_service(self.site.now())
            }
            Replace => {
                let number = self.site.number(machine);
                self.restart(machine, |site| site.replace(machine))?;
                self.order(Change::Retire(number)).map(drop)
            }
            LoseDisk => self.restart(machine, |site| site.disk(machine).wipe()),
            Drain => {
                let number = self.site.number(machine);
                let job = self.order(Change::Drain(number))?;
                self.pass(self.between(0, 30_000))?;
                // A job that has ended cannot be cancelled.
                if job == 0 || self.random.chance(0.5) || self.order(Change::CancelJob(job)).is_err() {
                    self.order(Change::CallBack(number))?;
                }
                self.expect_service(self.site.now())
            }
            Decommission => self.decommission(machine),
            Retire => self.retire(machine),
        }
    }

    /// Whether the node may be stopped, by the same check as `kritactl node may-stop`.
    fn may_stop(&self, machine: usize) -> bool {
        let number = self.site.number(machine);
        let statuses = self.site.machines().filter_map(|other| self.site.status(other));
        let led = statuses.flat_map(|status| status.shards).filter(|shard| shard.role == "leader");
        let safe = led.filter(|shard| !shard.needed_nodes.contains(&number));
        number != 0 && safe.map(|shard| shard.shard).collect::<BTreeSet<_>>().len() > SHARDS as usize
    }

    fn between(&self, low_ms: u64, high_ms: u64) -> Duration {
        Duration::from_millis(self.random.between(low_ms, high_ms))
    }

    /// Takes a node down, changes something, and starts it again.
    fn restart(&mut self, machine: usize, change: impl FnOnce(&mut Site)) -> Result<(), String> {
        let began = self.site.now();
        match self.random.chance(0.5) {
            true => self.site.kill(machine),
            false => self.site.stop(machine, Duration::from_secs(9)),
        }
        self.pass(self.between(0, 8_000))?;
        change(&mut self.site);
        self.site.boot(machine);
        self.expect_service(began)
    }

    /// Decommissions a node, if enough others remain to take its replicas.
    fn decommission(&mut self, machine: usize) -> Result<(), String> {
        if self.site.machines().len() <= REPLICAS {
            return self.pass(self.between(0, 2_000));
        }
        self.order(Change::Decommission(self.site.number(machine)))?;
        self.until(HEALTHY_WITHIN, "the node is not removed", |operator| operator.is_removed(machine))?;
        self.restart_removed_node(machine)
    }

    fn retire(&mut self, machine: usize) -> Result<(), String> {
        let number = self.site.number(machine);
        self.site.kill(machine);
        self.order(Change::Retire(number))?;
        self.restart_removed_node(machine)
    }

    /// Restarts a removed node, first with its old data and then with an empty disk. The old data must do no harm, and
    /// must not make the node a member again.
    fn restart_removed_node(&mut self, machine: usize) -> Result<(), String> {
        self.site.kill(machine);
        self.site.boot(machine);
        self.until(Duration::from_secs(30), "the node does not learn that it was removed", |operator| {
            operator.is_removed(machine)
        })?;
        self.site.kill(machine);
        self.site.disk(machine).wipe();
        self.site.boot(machine);
        self.expect_service(self.site.now())
    }

    fn is_removed(&self, machine: usize) -> bool {
        self.site.status(machine).is_some_and(|status| krita_proto::condition::of(&status).removed)
    }

    /// Lets time pass, and checks for violations meanwhile.
    fn pass(&mut self, time: Duration) -> Result<(), String> {
        let until = self.site.now() + time;
        while self.site.now() < until {
            self.site.simulation.run_for(STEP.min(until - self.site.now()));
            self.check()?;
        }
        Ok(())
    }

    fn until(
        &mut self,
        limit: Duration,
        otherwise: &str,
        is_so: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let from = self.site.now();
        while !is_so(self) {
            if self.site.now() > from + limit {
                return Err(format!("{otherwise} within {limit:?}\nnodes: {}", self.shown()));
            }
            self.pass(STEP)?;
        }
        Ok(())
    }

    /// Requires that, on every shard, a call that begins after `since` succeeds soon.
    fn expect_service(&mut self, since: Duration) -> Result<(), String> {
        let from = self.site.now();
        while let Some(unserved) = self.probes.unserved(since) {
            if self.site.now() > from + SERVES_WITHIN {
                return Err(format!("{unserved}\nnodes: {}", self.shown()));
            }
            self.pass(STEP)?;
        }
        Ok(())
    }

    /// Waits until every node reports good health, and every shard is fully replicated and served.
    fn await_healthy(&mut self, what: &str) -> Result<(), String> {
        let from = self.site.now();
        while self.problem().is_some() || self.probes.unserved(from).is_some() {
            if self.site.now() > from + HEALTHY_WITHIN {
                let problem = self.problem().or_else(|| self.probes.unserved(from)).unwrap_or_default();
                return Err(format!(
                    "not healthy {HEALTHY_WITHIN:?} after {what}: {problem}\nnodes: {}",
                    self.shown()
                ));
            }
            self.pass(STEP)?;
        }
        Ok(())
    }

    /// The first problem that the nodes' own status shows.
    fn problem(&self) -> Option<String> {
        let mut led = BTreeSet::new();
        for machine in self.site.machines() {
            let name = self.site.name(machine);
            let Some(status) = self.site.status(machine) else { return Some(format!("{name} is silent")) };
            if status.state != "serving" {
                return Some(format!("{name}: {}", status.state));
            }
            if status.shards_under_replicated > 0 {
                return Some(format!(
                    "{name}: {} shards have too few copies",
                    status.shards_under_replicated
                ));
            }
            let leads = status.shards.iter().filter(|shard| shard.role == "leader");
            led.extend(leads.map(|shard| shard.shard));
        }
        (0..=SHARDS).find(|shard| !led.contains(shard)).map(|shard| format!("shard {shard} has no leader"))
    }

    fn check(&mut self) -> Result<(), String> {
        if let Some(error) = self.probes.violations.borrow().first() {
            return Err(error.clone());
        }
        if let Some(failure) = self.site.supervise() {
            return Err(failure);
        }
        let now = self.site.now();
        self.green_since = match self.problem() {
            Some(_) => None,
            None => self.green_since.or(Some(now)),
        };
        if let Some(since) = self.green_since.filter(|since| *since + GREEN_MAX < now)
            && let Some(unserved) = self.probes.unserved(now - GREEN_MAX)
        {
            return Err(format!(
                "all nodes have reported good health since {since:.1?}, but at {now:.1?} {unserved}"
            ));
        }
        Ok(())
    }

    fn shown(&self) -> String {
        let shown = |machine: usize| {
            let status = self.site.status(machine);
            let status = status.map(|status| {
                let problems = status.problems.join("; ");
                let led = status.shards.iter().filter(|shard| shard.role == "leader");
                let copies = led.map(|it| {
                    format!("{}: {}/{} needs {:?}", it.shard, it.copies, it.copies_wanted, it.needed_nodes)
                });
                let copies = copies.collect::<Vec<_>>().join(", ");
                format!(
                    "{} ({}/{} led; copies of shard {copies}) {problems}",
                    status.state, status.shards_with_leader, status.shards_total
                )
            });
            format!("{}: {}", self.site.name(machine), status.unwrap_or_else(|| "silent".to_owned()))
        };
        self.site.machines().map(shown).collect::<Vec<_>>().join(" | ")
    }

    /// Forces the replica on a machine to become the only member of its group.
    fn force_recovery(&mut self, machine: usize, shard: u32, lost: &[u32]) -> Result<(), String> {
        let until = self.site.now() + ACCEPTED_WITHIN;
        while self.site.now() < until {
            let status = self.site.status(machine);
            let replica = status.and_then(|status| status.shards.into_iter().find(|it| it.shard == shard));
            let Some(v1::ShardStatus { replica_id, last_index, .. }) = replica else {
                self.pass(STEP)?;
                continue;
            };
            let recovery = v1::ShardRecovery { replica_id, last_index, lost_nodes: lost.to_vec() };
            let action = Some(Order::Recover(recovery));
            let order = v1::ShardOrder {
                shard,
                configuration_index: 0,
                action,
                timeout_ms: 2_000,
                ..Default::default()
            };
            let (address, request) = (self.site.addresses()[machine].clone(), Request::ShardOrder(order));
            let outcome = Rc::new(Cell::new(None));
            let slot = outcome.clone();
            self.site.simulation.spawn_on(self.site.client, |runtime| async move {
                let link = Link::open(&runtime, &address, &greeting(), CALL_TIMEOUT).await;
                let is_done = match link {
                    Ok((mut link, _)) => link.call(&runtime, &request, 2 * CALL_TIMEOUT).await.is_ok(),
                    Err(_) => false,
                };
                slot.set(Some(is_done));
            });
            self.until(4 * CALL_TIMEOUT, "a recovery request does not end", |_| outcome.get().is_some())?;
            if outcome.get() == Some(true) {
                return Ok(());
            }
        }
        Err(format!("cannot recover shard {shard}"))
    }

    /// Submits a change through any node, and returns the job that it started, or 0.
    fn order(&mut self, change: Change) -> Result<u64, String> {
        let addresses: Vec<String> = {
            let up = self.site.machines().filter(|machine| self.site.is_up(*machine));
            up.map(|machine| self.site.addresses()[machine].clone()).collect()
        };
        let description = format!("{change:?}");
        let (is_done, refusal) = (Rc::new(Cell::new(None)), Rc::new(RefCell::new(String::new())));
        let (done, refused) = (is_done.clone(), refusal.clone());
        self.site.simulation.spawn_on(self.site.client, |runtime| async move {
            let request = Request::ClusterChange(v1::ClusterChange {
                change: Some(change),
                timeout_ms: 2_000,
                ..Default::default()
            });
            for address in addresses.iter().cycle() {
                if let Ok((mut link, _)) = Link::open(&runtime, address, &greeting(), CALL_TIMEOUT).await {
                    match link.call(&runtime, &request, 2 * CALL_TIMEOUT).await {
                        Ok(Response::ClusterChange(reply)) => return done.set(Some(reply.job)),
                        // A retry may succeed, for example once a node is marked as down.
                        Err(Attempt::Refused(error)) => *refused.borrow_mut() = error.message.message,
                        Ok(_) | Err(_) => {}
                    }
                }
                runtime.sleep(Duration::from_millis(500)).await;
            }
        });
        let ordered = self
            .until(ACCEPTED_WITHIN, &format!("no node accepts {description}"), |_| is_done.get().is_some());
        ordered.map_err(|error| format!("{error}: {}", refusal.borrow()))?;
        Ok(is_done.get().unwrap_or_default())
    }
}

fn greeting() -> Greeting {
    Greeting {
        cluster_name: CLUSTER_NAME.to_owned(),
        token: String::new(),
        core: None,
        client_name: "operator".to_owned(),
        guarded: false,
    }
}
