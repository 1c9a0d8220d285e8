//! Keys with TTLs, locks and watchers in one short run, under faults, wrong clocks and operator actions.
//!
//! - `keys`: reads and writes on keys that expire. `locks`: holders that renew, stall and die.
//! - `writers`: transfers, puts, deletes and adds. `watchers`: watches that move between nodes.
//! - `clocks`: wrong wall clocks. `operator`: replica moves, leader transfers and drains.
//!
//! The clients record their histories, and [`krita_tests::expiry`] and [`krita_tests::watch`] check them at the end.
//! After the faults have stopped, the run also requires progress: every contender gets its lock, waiters wake promptly,
//! every deadline passes, and every watcher catches up and has seen each expiry.

mod client;
mod clocks;
mod keys;
mod locks;
mod operator;
mod watchers;
mod writers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::sim::Random;
use krita_tests::watch;

use crate::client::Shared;
use crate::cluster::State;
use crate::plan::Plan;
use crate::rot::Rot;
use crate::trace::{self, Heard};
use crate::{RECOVERS_WITHIN, Run, SERVES_WITHIN, checks};
use client::Client;
use clocks::Clocks;
use keys::Keys;
use locks::Locks;
use watchers::Watchers;
use writers::Writers;

/// How long the faults last.
const LOAD: Duration = Duration::from_secs(15);

/// The limit of each step after the faults.
const PROGRESS_WITHIN: Duration = Duration::from_secs(60);

/// Which clients run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workloads {
    /// Keys with TTLs, and locks.
    Expiry,
    /// Watchers, and writers without TTLs.
    Watch,
    /// All of them.
    Both,
}

/// How often each event of interest has happened.
#[derive(Clone, Default, Debug)]
pub struct Counts(BTreeMap<&'static str, u64>);

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// Everything that was wrong, as text.
pub fn run(seed: u64, workloads: Workloads, shown: bool) -> Result<Counts, String> {
    let heard = Heard::default();
    trace::listen(&heard, shown, || Scenario::new(seed, workloads, heard.clone()).finish())
}

impl Counts {
    /// The count of one event.
    pub fn get(&self, event: &str) -> u64 {
        self.0.get(event).copied().unwrap_or(0)
    }

    fn add(&mut self, event: &'static str, count: u64) {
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
enum Phase {
    Faults,
    /// The faults and operator actions have stopped, and the clients continue.
    Calm,
    /// Only watchers continue.
    Quiet,
}

/// What all clients of a run share.
struct World {
    shard_count: u32,
    workloads: Workloads,
    clocks: Clocks,
    clock_errors: Cell<clocks::Errors>,
    has_bad_disk: bool,
    /// A retention so short that slow watchers fall behind it.
    history_retain_ms: Option<u64>,
    phase: Cell<Phase>,
    counts: RefCell<Counts>,
}

/// The number of a group's clients that are still running.
type Running = Rc<Cell<usize>>;

struct Scenario {
    run: Run,
    world: Rc<World>,
    keys: Rc<Keys>,
    locks: Rc<Locks>,
    writers: Rc<Writers>,
    watchers: Rc<Watchers>,
    client_count: Cell<usize>,
}

impl Scenario {
    fn new(seed: u64, workloads: Workloads, heard: Heard) -> Self {
        let random = Random::new(seed ^ 0x7761_7463);
        let joiners = usize::from(random.chance(0.5));
        let plan = Plan {
            nodes: 3 + joiners,
            joiners,
            shards: u32::try_from(random.between(2, 4)).expect("few"),
            load: LOAD,
            calm_mean: Duration::from_millis(random.between(1_500, 6_000)),
            wall_clock_error_max: clocks::ERROR_MAX,
            ..Plan::draw(&random)
        };
        // A replica that moves while another one is corrupt can leave a shard without a quorum.
        let rot = Rot::draw(seed, plan.nodes).filter(|_| joiners == 0);
        let world = Rc::new(World {
            shard_count: plan.shards,
            workloads,
            clocks: Clocks::draw(&random),
            clock_errors: Cell::default(),
            has_bad_disk: rot.is_some(),
            history_retain_ms: random.chance(0.2).then(|| random.between(1_000, 2_000)),
            phase: Cell::new(Phase::Faults),
            counts: RefCell::default(),
        });
        tracing::info!(clocks = ?world.clocks, "plan");
        Self {
            run: Run::with_plan(seed, heard, &plan, rot),
            keys: Rc::new(Keys::new(plan.shards)),
            locks: Rc::default(),
            writers: Rc::default(),
            watchers: Rc::default(),
            client_count: Cell::new(0),
            world,
        }
    }

    fn finish(mut self) -> Result<Counts, String> {
        if self.run_phases().is_continue() {
            self.check();
        }
        let violations = self.run.scene.violations.take();
        if violations.is_empty() {
            return Ok(self.counts());
        }
        let World { clocks, has_bad_disk, .. } = *self.world;
        let nodes = self.run.cluster.nodes.len();
        Err(format!(
            "{}\nwith {nodes} nodes, {clocks:?} clocks, bad disk: {has_bad_disk}",
            violations.join("\n")
        ))
    }

    /// Stops at the first step that does not end.
    fn run_phases(&mut self) -> ControlFlow<()> {
        let (writing, watching, disturbing) = (Running::default(), Running::default(), Running::default());
        self.form_cluster();
        self.start_disturbances(&disturbing);
        self.start_clients(&writing, &watching);
        self.run.nemesis.run_with_some_faults();

        self.world.phase.set(Phase::Calm);
        self.await_end(&disturbing, "the operator's changes are not undone")?;
        self.run.demand(SERVES_WITHIN, "it does not serve again", checks::every_key_serves);
        if self.world.workloads != Workloads::Watch {
            self.require("a contender does not get its lock", Locks::await_grants, self.locks.clone())?;
        }

        self.world.phase.set(Phase::Quiet);
        self.await_end(&writing, "a call of a client does not end")?;
        self.run.nemesis.settle(RECOVERS_WITHIN);
        if self.world.workloads != Workloads::Watch {
            self.require("a waiter is not woken", Keys::probe_waits, self.keys.clone())?;
            self.require("a waiter does not get a free lock", Locks::probe_handover, self.locks.clone())?;
        }
        self.require("keys or leases do not expire", Watchers::read_final_state, self.watchers.clone())?;
        self.await_end(&watching, "a watcher does not catch up")
    }

    fn form_cluster(&mut self) {
        for position in self.run.cluster.in_state(State::Down) {
            self.run.cluster.boot(position);
        }
        self.run.demand(SERVES_WITHIN, "the cluster does not form", checks::every_key_serves);
        let (addresses, observed, scene) =
            (self.run.cluster.addresses(), self.run.observed.clone(), self.run.scene.clone());
        self.run.simulation.spawn_on(self.run.clients[0], |runtime| {
            crate::observer::observe(runtime, addresses, observed, scene)
        });
    }

    fn start_disturbances(&self, running: &Running) {
        let hosts = self.run.cluster.nodes.iter().map(|node| node.host).collect();
        self.spawn(running, |client| clocks::disturb(client, hosts));
        self.spawn(running, |client| operator::work(client, self.run.cluster.nodes.len()));
    }

    fn start_clients(&self, writing: &Running, watching: &Running) {
        if self.world.workloads != Workloads::Watch {
            for _ in 0..keys::CLIENTS {
                self.spawn(writing, |client| self.keys.clone().work(client));
            }
            for index in 0..locks::CONTENDERS {
                self.spawn(writing, |client| {
                    self.locks.clone().work(client, index, self.run.observed.clone())
                });
            }
        }
        if self.world.workloads != Workloads::Expiry {
            for _ in 0..writers::CLIENTS {
                self.spawn(writing, |client| self.writers.clone().work(client));
            }
            for role in watchers::ROLES {
                self.spawn(watching, |client| self.watchers.clone().work(client, role, self.writers.clone()));
            }
        }
    }

    fn spawn<F: Future<Output = ()> + 'static>(&self, running: &Running, script: impl FnOnce(Client) -> F) {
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
    fn require<T, F: Future<Output = ()> + 'static>(
        &mut self,
        otherwise: &str,
        script: impl FnOnce(T, Client) -> F,
        workload: T,
    ) -> ControlFlow<()> {
        let running = Running::default();
        self.spawn(&running, |client| script(workload, client));
        self.await_end(&running, otherwise)
    }

    fn await_end(&mut self, running: &Running, otherwise: &str) -> ControlFlow<()> {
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

    fn check(&mut self) {
        let statuses = self.run.wait_for_equality();
        let scene = &self.run.scene;
        checks::at_the_end(scene, &self.run.heard, statuses, self.world.has_bad_disk);
        let streams = self.watchers.streams();
        let restarts = self.run.cluster.nodes.iter().map(|node| node.boots.get().saturating_sub(1)).sum();
        let tolerance = self.world.clocks.tolerance(self.world.clock_errors.get(), restarts);
        let mut problems = vec![self.keys.check(tolerance)];
        problems.extend(streams.iter().map(|stream| watch::check_total(stream, &writers::accounts())));
        if let Some(state) = self.watchers.final_state() {
            problems.push(self.locks.check(&state));
            problems.push(watch::check(&self.writers.writes(), &streams, &state));
        }
        problems.into_iter().filter_map(Result::err).for_each(|problem| scene.violation(problem));
    }

    fn counts(&self) -> Counts {
        let streams = self.watchers.streams();
        let (mut counts, report) = (self.world.counts.take(), self.run.report());
        let changes = || streams.iter().flat_map(watch::Stream::changes);
        let count = |is_counted: fn(&&v1::Change) -> bool| changes().filter(is_counted).count() as u64;
        for (event, count) in [
            ("faults", report.faults),
            ("elections", report.elections),
            ("Raft snapshots", report.snapshots),
            ("simulated seconds", self.run.simulation.now().as_secs()),
            ("watches", streams.len() as u64),
            ("changes", count(|_| true)),
            ("initial changes", count(|change| change.initial)),
            ("omitted values", count(|change| change.value_omitted)),
            ("expiries", count(|change| change.kind() == v1::ChangeKind::Expire)),
        ] {
            counts.add(event, count);
        }
        counts
    }
}
