//! The harness of a short scenario: a small cluster under faults, wrong clocks and operator actions.
//!
//! A scenario starts the [`Harness`], spawns its clients, runs the faults, requires progress, and checks its histories.
//!
//! - `client`: requests and the classification of their errors.
//! - `clocks`: wrong wall clocks. `operator`: replica moves, leader transfers and drains.

pub(crate) mod client;
pub(crate) mod clocks;
pub(crate) mod operator;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::feature::FEATURE_PREVIOUS;
use krita_runtime::sim::Random;

use crate::client::Shared;
use crate::cluster::State;
use crate::liveness::LastingFault;
use crate::plan::Plan;
use crate::rot::Rot;
use crate::sharding::Resharder;
use crate::trace::EventLog;
use crate::{Run, SERVES_WITHIN, checks};
use client::Client;
use clocks::{Clocks, Tolerances};

/// How long the faults last.
pub(crate) const LOAD: Duration = Duration::from_secs(15);

/// The time limit of each step after the faults.
const PROGRESS_WITHIN: Duration = Duration::from_secs(60);

/// How many times each event of interest has happened.
#[derive(Clone, Default, Debug)]
pub struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    /// The count of one event.
    pub fn get(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, event: &'static str, count: u64) {
        *self.0.entry(event).or_default() += count;
    }
}

impl std::iter::Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(runs: I) -> Self {
        let mut total = Self::default();
        runs.flat_map(|counts| counts.0).for_each(|(event, count)| total.add(event, count));
        total
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<String> = self.0.iter().map(|(event, count)| format!("{count} {event}")).collect();
        f.write_str(&counts.join(", "))
    }
}

/// The phases of a run, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Phase {
    Faults,
    /// The faults and operator actions have stopped, and the clients continue.
    Calm,
    /// The writers stop.
    Quiet,
}

/// What all clients of a run share.
pub(crate) struct World {
    pub(crate) shard_count: u32,
    pub(crate) clocks: Clocks,
    clocks_behind: RefCell<Vec<clocks::Lag>>,
    pub(crate) has_bad_disk: bool,
    /// If set, a history retention that is so short that slow watchers fall behind it.
    pub(crate) history_retain_ms: Option<u64>,
    pub(crate) phase: Cell<Phase>,
    pub(crate) counts: RefCell<Counts>,
}

/// The number of clients in one group that are still running.
pub(crate) type Running = Rc<Cell<usize>>;

/// One run's cluster, faults and operator.
pub(crate) struct Harness {
    pub(crate) run: Run,
    pub(crate) world: Rc<World>,
    disturbing: Running,
    /// If set, this fault replaces the random faults, the wrong clocks and the operator.
    lasting: Option<Rc<LastingFault>>,
    client_count: Cell<usize>,
}

impl Harness {
    pub(crate) fn new(seed: u64, event_log: EventLog) -> Self {
        Self::with_plan(seed, event_log, |plan| plan)
    }

    /// Like [`Self::new`], with more shards than nodes, and with nodes that usually have several cores.
    pub(crate) fn with_many_shards(seed: u64, event_log: EventLog) -> Self {
        Self::with_plan(seed, event_log, |plan| Plan { shards: plan.shards + 2, cores_max: 3, ..plan })
    }

    pub(crate) fn with_plan(seed: u64, event_log: EventLog, change: fn(Plan) -> Plan) -> Self {
        let random = Random::new(seed ^ 0x7761_7463);
        let joiners = usize::from(random.chance(0.5));
        let plan = change(Plan {
            nodes: 3 + joiners,
            joiners,
            shards: u32::try_from(random.between(2, 4)).expect("the number is small"),
            load: LOAD,
            calm_mean: Duration::from_millis(random.between(1_500, 6_000)),
            wall_clock_error_max: clocks::ERROR_MAX,
            ..Plan::draw(&random)
        });
        // A replica that moves while another one is corrupt can leave a shard without a quorum.
        let rot = Rot::draw(seed, plan.nodes).filter(|_| joiners == 0);
        let world = Rc::new(World {
            shard_count: plan.shards,
            clocks: Clocks::draw(&random),
            clocks_behind: RefCell::default(),
            has_bad_disk: rot.is_some(),
            history_retain_ms: random.chance(0.2).then(|| random.between(1_000, 2_000)),
            phase: Cell::new(Phase::Faults),
            counts: RefCell::default(),
        });
        tracing::info!(clocks = ?world.clocks, "plan");
        let run = Run::with_plan(seed, event_log, &plan, rot);
        Self { run, world, disturbing: Running::default(), lasting: None, client_count: Cell::new(0) }
    }

    /// A cluster whose only fault lasts from [`Self::run_faults`] until [`Self::check_cluster`].
    pub(crate) fn with_lasting_fault(
        seed: u64,
        event_log: EventLog,
        plan: &Plan,
        fault: Rc<LastingFault>,
    ) -> Self {
        let world = Rc::new(World {
            shard_count: plan.shards,
            clocks: Clocks::Right,
            clocks_behind: RefCell::default(),
            has_bad_disk: false,
            history_retain_ms: None,
            phase: Cell::new(Phase::Faults),
            counts: RefCell::default(),
        });
        let run = Run::with_plan(seed, event_log, plan, None);
        Self { run, world, disturbing: Running::default(), lasting: Some(fault), client_count: Cell::new(0) }
    }

    /// Forms the cluster, and starts the observer, the wrong clocks and the operator.
    pub(crate) fn start(&mut self) {
        for position in self.run.cluster.in_state(State::Down) {
            self.run.cluster.boot(position);
        }
        self.run.require_within(SERVES_WITHIN, "the cluster does not form", checks::every_key_serves);
        let (addresses, observed, scene) =
            (self.run.cluster.addresses(), self.run.observed.clone(), self.run.scene.clone());
        self.run.simulation.spawn_on(self.run.clients[0], |runtime| {
            crate::observer::observe(runtime, addresses, observed, scene)
        });
        self.run.start_resharding();
        if self.lasting.is_some() {
            return;
        }
        let hosts = self.run.cluster.nodes.iter().map(|node| node.host).collect();
        self.spawn(&self.disturbing, |client| clocks::disturb(client, hosts));
        self.spawn(&self.disturbing, |client| operator::work(client, self.run.cluster.nodes.len()));
    }

    /// Injects faults for [`LOAD`]. Then enters [`Phase::Calm`], and waits until the cluster serves again.
    pub(crate) fn run_faults(&mut self) -> ControlFlow<()> {
        if self.run.cluster.feature_version_max.take().is_some() {
            self.restart_each_node();
        }
        match self.lasting.clone() {
            Some(fault) => fault.begin(self)?,
            None => self.run.nemesis.run_with_some_faults(),
        }
        self.run.stop_resharding();
        self.world.phase.set(Phase::Calm);
        let disturbing = self.disturbing.clone();
        self.await_end(&disturbing, "the operator's changes are not undone")?;
        self.run.require_within(SERVES_WITHIN, "the cluster does not serve again", checks::every_key_serves);
        ControlFlow::Continue(())
    }

    /// Forms the cluster at the previous feature version. [`Self::run_faults`] then begins with a rolling upgrade.
    pub(crate) fn upgraded(self) -> Self {
        self.run.cluster.feature_version_max.set(Some(FEATURE_PREVIOUS));
        self
    }

    /// Restarts the nodes one by one under load. The faults begin as the last one returns.
    fn restart_each_node(&mut self) {
        for position in self.run.cluster.in_state(State::Up) {
            self.run.nemesis.settle(Duration::from_secs(2));
            if self.run.cluster.nodes[position].state.get() == State::Up {
                self.run.cluster.kill(position);
            }
            self.run.nemesis.settle(Duration::from_millis(200));
        }
        self.world.counts.borrow_mut().add("upgrades", 1);
    }

    /// Makes the shards split and merge during the faults.
    pub(crate) fn resharded_by(self, resharder: Rc<Resharder>) -> Self {
        Self { run: self.run.resharded_by(resharder), ..self }
    }

    pub(crate) fn spawn<F: Future<Output = ()> + 'static>(
        &self,
        running: &Running,
        script: impl FnOnce(Client) -> F,
    ) {
        let number = self.client_count.replace(self.client_count.get() + 1);
        let host = self.run.clients[number % self.run.clients.len()];
        let worker = self.run.worker(host, number as u64, Shared::new(&self.run.simulation.runtime(host)));
        let (script, running) = (script(Client::new(worker, self.world.clone())), running.clone());
        running.set(running.get() + 1);
        self.run.simulation.spawn_on(host, |_| async move {
            script.await;
            running.set(running.get() - 1);
        });
    }

    /// Runs one more client, which must end in time.
    pub(crate) fn require<T, F: Future<Output = ()> + 'static>(
        &mut self,
        otherwise: &str,
        script: impl FnOnce(T, Client) -> F,
        workload: T,
    ) -> ControlFlow<()> {
        let running = Running::default();
        self.spawn(&running, |client| script(workload, client));
        self.await_end(&running, otherwise)
    }

    pub(crate) fn await_end(&mut self, running: &Running, otherwise: &str) -> ControlFlow<()> {
        let until = self.run.simulation.now() + PROGRESS_WITHIN;
        while running.get() > 0 {
            if self.run.simulation.now() > until {
                self.run.scene.violation(format!("{otherwise} within {PROGRESS_WITHIN:?}"));
                return ControlFlow::Break(());
            }
            self.run.nemesis.settle(Duration::from_millis(100));
        }
        ControlFlow::Continue(())
    }

    /// Requires one more merge and split, unless that has been done.
    pub(crate) fn finish_resharding(&mut self) {
        let obstacle = self.lasting.clone().filter(|fault| fault.blocks_splits(self.run.cluster.nodes.len()));
        if obstacle.is_none_or(|fault| fault.end(self).is_continue()) {
            self.run.finish_resharding();
        }
    }

    /// Checks the conditions that must hold at the end of every run, such as equal replicas.
    pub(crate) fn check_cluster(&mut self) {
        self.finish_resharding();
        if self.lasting.clone().is_some_and(|fault| fault.end(self).is_break()) {
            return;
        }
        let statuses = self.run.wait_for_equality();
        checks::at_the_end(&self.run.scene, &self.run.event_log, statuses, self.world.has_bad_disk);
    }

    /// How far this run's clock errors may have moved an expiry.
    pub(crate) fn expiry_tolerance(&self) -> Tolerances {
        let nodes = self.run.cluster.nodes.iter();
        let restarts: Vec<_> =
            nodes.flat_map(|node| node.boots.borrow().clone().into_iter().skip(1)).collect();
        self.run.nemesis.lags.tolerances(self.world.clocks, &self.world.clocks_behind.borrow(), &restarts)
    }

    /// Returns the counts, or all violations as text.
    pub(crate) fn verdict(&self) -> Result<Counts, String> {
        let violations = self.run.scene.violations.take();
        if !violations.is_empty() {
            let World { clocks, has_bad_disk, .. } = *self.world;
            let nodes = self.run.cluster.nodes.len();
            return Err(format!(
                "{}\nwith {nodes} nodes, {clocks:?} clocks, bad disk: {has_bad_disk}, expiry: {:.3?}",
                violations.join("\n"),
                self.expiry_tolerance()
            ));
        }
        let (mut counts, report) = (self.world.counts.take(), self.run.report());
        counts.add("faults", report.faults);
        counts.add("pages merged from several cores", self.run.event_log.counts().merges_of_cores);
        counts.add("elections", report.elections);
        counts.add("Raft snapshots", report.snapshots);
        counts.add("seeded shards", self.run.event_log.counts().seeds_installed);
        counts.add("simulated seconds", self.run.simulation.now().as_secs());
        Ok(counts)
    }
}
