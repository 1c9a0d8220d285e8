//! Simulates a whole cluster: multi-core nodes with faulty disks and a faulty network, clients that retry as the real
//! one does, and a nemesis that injects every fault that a cluster must survive. One seed determines the run.
//!
//! Checked during the run: a shard has at most one leader per term, replicas have equal state at equal indexes, reads
//! return only written values, batches are atomic, scans are ordered, and no node fails unless its disk did.
//!
//! Checked after the faults: the cluster serves again within a time limit, the history of every key is linearizable,
//! counters count each acknowledged increment once, and all replicas are equal and serve the same data.
//!
//! - [`run`]: runs and checks one seed. [`Totals`]: the events of many seeds.
//! - `plan`: the parameters of a run. `cluster`: the nodes. `nemesis`: the faults. `rot`: a node with a bad disk.
//!   `observer`: checks the nodes' status during the run.
//! - [`process`]: starts a node on a simulated host.
//! - `client`, `link`: the client library's core on simulated streams. `workload`: the clients' requests.
//! - [`meta`]: the meta group, without other load.
//! - `moves`: constant replica moves, in [`run_with_moves`].
//! - [`missed_removal`]: a replica that misses its own removal. [`installing`]: a Raft snapshot during elections.
//! - `money`: in [`run_with_money`], transfers between accounts on all shards, whose sum must never change.
//! - [`contention`]: in [`run_with_contention`], transactions on hot keys, which must finish once the faults stop.
//! - `scenario`: short runs with wrong clocks and operator actions: [`expiry_watch`], keys with TTLs, locks and
//!   watchers; [`queries`], indexes, queries, patches and range deletes.
//! - [`sharding`]: those workloads while shards split and merge. [`scale`]: automatic sharding as nodes come and go.
//! - [`unique`]: writers that race for the values of a unique index, while shards split and merge.
//! - [`atomic_reads`]: reads and range checks without locks, with uneven delays.
//! - [`consistent_reads`]: every read of several keys shows one point in time, with the same delays.
//! - [`escrow`]: concurrent bounded adds on several shards, while shards split and merge.
//! - [`checkouts`]: escrow, unique indexes and queues in one transaction, on many shards.
//! - [`queues`]: producers and workers of a queue, while shards split and merge.
//! - [`liveness`]: those scenarios under a partial fault that does not end.
//! - [`stalls`]: reads that hang or fail, and checkpoints that keep failing.
//! - [`overload`]: a spike of several times the capacity, on CPUs whose work takes time.
//! - [`round_trips`]: what operations and contended keys cost on a slow network.
//! - [`quotas`]: storage quotas through failures, transfers and retries.
//! - [`hash_tags`]: turning on hash tags, and tags that outgrow a shard. `placement`: the slice of a key.
//! - [`idempotency`]: REST callers that retry with idempotency keys.
//! - [`late_attempts`]: every request that changes something, duplicated and delivered late.
//! - [`operators`]: operator actions on a set of machines (`site`), checked by an external prober (`probes`).
//! - [`gossip`]: failure detection. [`joining`]: nodes that join. [`growth`]: from three nodes to five and back.
//!   [`failover`]: latency when a node dies. [`busy_move`]: a replica move under heavy writes.
//! - [`hot_load`]: latency next to a hot key or shard. [`background`]: latency during compaction and Raft snapshots.
//! - `single_node`: scripted requests to one node, used by [`pinned_scans`] (the views of scans), [`unread`] (unread
//!   responses), [`lost_run`] (an unreadable run), [`wrong_clock`] (a corrected clock), [`slow_reads`] (a slow disk)
//!   and [`busy_scans`] (scans during transactions).
//! - [`links`]: which connections nodes keep to each other, and what they send while idle.
//! - [`snapshot_cuts`]: snapshots next to writers and unavailable shards.
//! - [`isolated_reads`]: reads on a leader that has just been cut off.
//! - [`corrupt_log`]: a corrupt log entry that a lagging node needs.
//! - [`watch_positions`]: cursors through pauses, full disks, transfers and restarts.
//! - [`watch_shards`]: watches through the relay, and watches inside one hash tag.
//! - [`boot_order`]: restarts in any order, with one wrong clock.
//! - [`shutdown`]: what a clean shutdown leaves to replay.
//! - [`cost`]: what puts and gets cost. [`counts`]: how requests, log entries and sockets grow with the cluster.
//! - [`corruption`]: the outcome of each kind of corruption.
//! - `trace`: counts the events in the nodes' logs.

pub mod adds;
pub mod atomic_reads;
pub mod background;
pub mod boot_order;
pub mod busy_move;
pub mod busy_scans;
pub mod canceled_locks;
pub mod checkouts;
pub(crate) mod checks;
pub(crate) mod client;
pub(crate) mod cluster;
pub mod consistent_reads;
pub mod contention;
pub mod corrupt_log;
pub mod corruption;
pub mod cost;
pub mod cost_counts;
pub mod counts;
pub mod distant_nodes;
pub mod erasure;
pub mod escrow;
pub mod expiry_watch;
pub mod failover;
pub mod founding;
pub mod full_disks;
pub mod gossip;
pub mod growth;
pub mod grpc;
pub mod hash_tags;
pub mod hot_load;
pub mod idempotency;
pub mod installing;
pub mod isolated_reads;
pub mod joining;
pub mod late_attempts;
mod link;
pub mod links;
mod lists;
pub mod liveness;
pub mod lost_run;
pub mod meta;
pub mod missed_removal;
mod money;
mod moves;
mod nemesis;
pub(crate) mod observer;
pub mod operators;
pub mod overload;
pub mod patches;
pub mod pinned_scans;
mod placement;
pub(crate) mod plan;
mod probes;
pub mod process;
pub mod queries;
pub mod queues;
pub mod quotas;
mod rot;
pub mod round_trips;
pub mod scale;
mod scenario;
mod seats;
pub mod sharding;
pub mod shutdown;
mod single_node;
mod site;
pub mod slow_reads;
pub mod snapshot_cuts;
pub mod stalls;
mod tills;
mod totals;
pub(crate) mod trace;
pub mod unique;
pub mod unread;
pub mod versions;
pub mod watch_positions;
pub mod watch_shards;
pub(crate) mod workload;
pub mod wrong_clock;
pub mod zones;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::sim::{HostId, Simulation};
use kritaclient::RetryPolicy;

use client::{ClientOptions, Lane, Shared};
use cluster::{CLUSTER_NAME, Cluster};
use contention::Market;
use krita_tests::data::Keys;
use krita_tests::history::Recorder;
use money::Bank;
use moves::{MOVERS, Mover, Moves};
use nemesis::Nemesis;
use observer::Observed;
use plan::Plan;
use rot::Rot;
use sharding::Resharder;
use trace::EventLog;
use workload::{Scene, Worker};

pub use scenario::Counts;
pub use totals::{Report, Totals};

/// The time limit after the faults for every key to be readable and writable.
const SERVES_WITHIN: Duration = Duration::from_secs(15);

/// The time limit after the last write for all replicas to become equal.
const EQUAL_WITHIN: Duration = Duration::from_secs(20);

/// Replaces [`EQUAL_WITHIN`] in runs in which a replica may have to be rebuilt, or may have missed its removal.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// Within this time after the faults, all replica moves must end.
const MOVED_WITHIN: Duration = Duration::from_secs(60);

/// The time limit after the faults for all running transfers to end, and for two new ones to complete.
const RESHARDED_WITHIN: Duration = Duration::from_secs(90);

/// The snapshot TTL in runs that reshard. It is short, because an emptied shard is removed only after its snapshots
/// have ended, and the clients do not release them.
const RESHARDED_SNAPSHOT_TTL: Duration = Duration::from_secs(6);

/// The time allowed, once the cluster serves again, for elections to finish and for all requests that the faults
/// affected to end.
const RECOVERS_WITHIN: Duration = Duration::from_secs(4);

/// Within this time after [`RECOVERS_WITHIN`], every client of the hot keys must complete its requests.
const PROGRESS_WITHIN: Duration = Duration::from_secs(70);

/// A run in progress.
struct Run {
    seed: u64,
    simulation: Simulation,
    cluster: Rc<Cluster>,
    scene: Rc<Scene>,
    observed: Rc<RefCell<Observed>>,
    nemesis: Nemesis,
    /// The movers' shared state, in runs that move replicas.
    moves: Option<Rc<Moves>>,
    /// The shared state of the clients that move money, in runs with transactions.
    bank: Option<Rc<Bank>>,
    /// The contending clients' shared state, in runs with hot keys.
    market: Option<Rc<Market>>,
    /// The operator that splits and merges shards, in runs that have one.
    resharder: Option<Rc<Resharder>>,
    clients: Vec<HostId>,
    options: Rc<ClientOptions>,
    event_log: EventLog,
}

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Report, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || Run::new(seed, event_log.clone(), Variant::Plain).finish())
}

/// Like [`run`], but shorter, and the restarts turn on encryption at rest and rotate its keys.
///
/// # Errors
/// The violations, as text.
pub fn run_with_encryption(seed: u64, shown: bool) -> Result<Report, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let run = Run::new(seed, event_log.clone(), Variant::Short);
        run.cluster.encryption.set(cluster::Encryption::Rotating);
        let disk = run.simulation.disk(run.cluster.nodes[1].host);
        let report = run.finish()?;
        let has_encrypted = disk.files().iter().any(|path| path.to_string_lossy().contains(".key"));
        if has_encrypted { Ok(report) } else { Err("no file is encrypted".to_owned()) }
    })
}

/// Like [`run`], with more nodes than a shard has replicas, and constant replica moves.
///
/// # Errors
/// The violations, as text.
pub fn run_with_moves(seed: u64, shown: bool) -> Result<Report, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || Run::new(seed, event_log.clone(), Variant::Moves).finish())
}

/// Like [`run`], with clients that transfer money between accounts on all shards, audit the total, and write several
/// keys atomically.
///
/// # Errors
/// The violations, as text.
pub fn run_with_money(seed: u64, shown: bool) -> Result<(Report, String), String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let mut run = Run::new(seed, event_log.clone(), Variant::Plain);
        let bank = Rc::new(Bank::new(run.cluster.plan.shards));
        run.bank = Some(bank.clone());
        run.finish().map(|report| (report, bank.to_string()))
    })
}

/// Like [`run`], with clients that contend for a few keys, and little other load.
///
/// # Errors
/// The violations, as text.
pub fn run_with_contention(seed: u64, shown: bool) -> Result<contention::Counts, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let mut run = Run::new(seed, event_log.clone(), Variant::Contention);
        let market = Rc::new(Market::new(run.cluster.plan.shards));
        run.market = Some(market.clone());
        run.finish().map(|_| market.counts.take())
    })
}

/// How a run's plan differs from the random plan that its seed produces.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Variant {
    Plain,
    Short,
    Moves,
    Contention,
}

impl Run {
    fn new(seed: u64, event_log: EventLog, variant: Variant) -> Self {
        let mut plan = Plan::draw(&krita_runtime::sim::Random::new(seed ^ 0x706c_616e));
        match variant {
            Variant::Plain => {}
            Variant::Short => (plan.clients, plan.lanes, plan.load) = (2, 1, Duration::from_secs(25)),
            Variant::Moves => plan.nodes = 4 + usize::try_from(seed % 3).expect("the number is small"),
            Variant::Contention => (plan.clients, plan.lanes, plan.load) = (1, 1, Duration::from_secs(25)),
        }
        let moves = variant == Variant::Moves;
        let rot = if moves { None } else { Rot::draw(seed, plan.nodes) };
        Self { moves: moves.then(Rc::default), ..Self::with_plan(seed, event_log, &plan, rot) }
    }

    fn with_plan(seed: u64, event_log: EventLog, plan: &Plan, rot: Option<Rot>) -> Self {
        tracing::info!(?plan, "plan");
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Rc::new(Cluster::new(&simulation, plan));
        let clients: Vec<HostId> =
            (1..=2).map(|host| simulation.add_host(&format!("client{host}"))).collect();
        let scene = Rc::new(Scene {
            simulation: simulation.clone(),
            keys: Keys::new(plan.shards),
            history: Recorder::new(),
            counts: workload::Counts::default(),
            violations: RefCell::default(),
            is_over: Cell::new(false),
            is_closed: Cell::new(false),
            lanes: Cell::new(0),
            think_max: plan.think_max,
            value_bytes_max: plan.value_bytes_max,
        });
        let observed = Rc::new(RefCell::new(Observed::default()));
        let nemesis = Nemesis::new(cluster.clone(), scene.clone(), observed.clone(), clients.clone(), rot);
        let options = Rc::new(ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: cluster.addresses(),
            policy: RetryPolicy { attempt_timeout: plan.attempt_timeout, ..RetryPolicy::default() },
            timeout: plan.call_timeout,
        });
        Self {
            seed,
            simulation,
            cluster,
            scene,
            observed,
            nemesis,
            clients,
            options,
            event_log,
            moves: None,
            bank: None,
            market: None,
            resharder: None,
        }
    }

    fn finish(mut self) -> Result<Report, String> {
        self.start();
        self.nemesis.run();
        self.stop_resharding();
        if let Some(moves) = self.moves.clone() {
            moves.is_over.set(true);
            let extent = (self.cluster.plan.shards, self.cluster.nodes.len());
            self.require_within(MOVED_WITHIN, "the moves do not end", |worker| {
                moves::finish(worker, moves, extent)
            });
        }
        self.require_within(SERVES_WITHIN, "the cluster does not serve again", checks::every_key_serves);
        if let Some(market) = self.market.clone() {
            self.nemesis.settle(RECOVERS_WITHIN);
            self.require_within(PROGRESS_WITHIN, "transactions on hot keys do not finish", |worker| {
                market.require_progress(worker)
            });
        }
        self.scene.is_over.set(true);
        self.wait_for_lanes();
        self.finish_resharding();
        if let Some(market) = self.market.clone() {
            self.require_within(SERVES_WITHIN, "the hot keys cannot be read", |worker| market.check(worker));
        }
        if let Some(bank) = self.bank.clone() {
            self.require_within(SERVES_WITHIN, "the final audit does not succeed", |worker| {
                money::final_audit(bank, worker)
            });
        }
        self.read_from_each_node();
        let statuses = self.wait_for_equality();
        self.scene.is_closed.set(true);
        self.nemesis.settle(Duration::from_secs(1));
        if let Some(moves) = &self.moves {
            moves.check(&self.scene, &statuses);
        }
        checks::at_the_end(&self.scene, &self.event_log, statuses, self.nemesis.bad_disk().is_some());
        let report = self.report();
        let violations = self.scene.violations.take();
        match violations.is_empty() {
            true => Ok(report),
            false => Err(violations.join("\n")),
        }
    }

    /// Starts all nodes, the clients and the observer.
    fn start(&self) {
        for position in 0..self.cluster.nodes.len() {
            self.cluster.boot(position);
        }
        for client in 0..self.cluster.plan.clients {
            let host = self.clients[client % self.clients.len()];
            let shared = Shared::new(&self.simulation.runtime(host));
            for lane in 0..self.cluster.plan.lanes {
                let number = (client * 10 + lane) as u64;
                let worker = self.worker(host, number, shared.clone());
                self.simulation.spawn_on(host, |_| worker.work());
            }
        }
        if let Some(bank) = &self.bank {
            for clerk in 0..money::CLERKS {
                let host = self.clients[clerk % self.clients.len()];
                let shared = Shared::new(&self.simulation.runtime(host));
                let worker = self.worker(host, 500 + clerk as u64, shared);
                let bank = bank.clone();
                self.simulation.spawn_on(host, move |_| money::work(bank, worker, clerk));
            }
        }
        if let Some(market) = &self.market {
            for index in 0..contention::CLIENTS.len() {
                let host = self.clients[index % self.clients.len()];
                let worker =
                    self.worker(host, 600 + index as u64, Shared::new(&self.simulation.runtime(host)));
                let market = market.clone();
                self.simulation.spawn_on(host, move |_| market.work(worker, index));
            }
        }
        if let Some(moves) = &self.moves {
            let extent = (self.cluster.plan.shards, self.cluster.nodes.len());
            for mover in 0..MOVERS {
                let host = self.clients[mover % self.clients.len()];
                let runtime = self.simulation.runtime(host);
                let shared = Shared::new(&runtime);
                let lane = Lane::new(runtime, self.simulation.random(), self.options.clone(), shared);
                let mover = Mover::new(self.scene.clone(), lane, moves.clone(), extent);
                self.simulation.spawn_on(host, |_| mover.work());
            }
        }
        self.start_resharding();
        let (addresses, observed, scene) =
            (self.cluster.addresses(), self.observed.clone(), self.scene.clone());
        self.simulation
            .spawn_on(self.clients[0], |runtime| observer::observe(runtime, addresses, observed, scene));
    }

    /// Makes the shards split and merge during the faults.
    fn resharded_by(mut self, resharder: Rc<Resharder>) -> Self {
        self.cluster.snapshot_ttl.set(Some(RESHARDED_SNAPSHOT_TTL));
        self.resharder = Some(resharder);
        self
    }

    fn start_resharding(&self) {
        let Some(resharder) = self.resharder.clone() else { return };
        let host = self.clients[0];
        let worker = self.worker(host, 700, Shared::new(&self.simulation.runtime(host)));
        self.simulation.spawn_on(host, |_| resharder.work(worker));
    }

    fn stop_resharding(&self) {
        self.resharder.iter().for_each(|resharder| resharder.stop());
    }

    fn finish_resharding(&mut self) {
        let Some(resharder) = self.resharder.clone().filter(|resharder| !resharder.is_finished()) else {
            return;
        };
        self.require_within(RESHARDED_WITHIN, "the transfers do not end", |worker| resharder.finish(worker));
    }

    fn worker(&self, host: HostId, number: u64, shared: Rc<RefCell<Shared>>) -> Worker {
        let runtime = self.simulation.runtime(host);
        let lane = Lane::new(runtime, self.simulation.random(), self.options.clone(), shared);
        Worker::new(self.scene.clone(), lane, number)
    }

    /// Runs a script on a new client. If the script does not end within `limit`, reports `otherwise` as a violation.
    fn require_within<F: Future<Output = ()> + 'static>(
        &mut self,
        limit: Duration,
        otherwise: &str,
        script: impl FnOnce(Worker) -> F,
    ) {
        let host = self.clients[1];
        let shared = Shared::new(&self.simulation.runtime(host));
        let worker = self.worker(host, 900, shared);
        let is_done = Rc::new(Cell::new(false));
        let (done, script) = (is_done.clone(), script(worker));
        self.simulation.spawn_on(host, |_| async move {
            script.await;
            done.set(true);
        });
        let until = self.simulation.now() + limit;
        while !is_done.get() && self.simulation.now() < until {
            self.nemesis.settle(Duration::from_millis(100));
        }
        if !is_done.get() {
            self.scene.violation(format!("{otherwise} within {limit:?}"));
        }
    }

    fn wait_for_lanes(&mut self) {
        let timeout =
            if self.market.is_some() { contention::HEALTHY_TIMEOUT } else { self.cluster.plan.call_timeout };
        let until = self.simulation.now() + timeout + Duration::from_secs(5);
        while self.scene.lanes.get() > 0 && self.simulation.now() < until {
            self.nemesis.settle(Duration::from_millis(100));
        }
        if self.scene.lanes.get() > 0 {
            self.scene.violation("a call of a client does not end".to_owned());
        }
    }

    /// Reads everything with each node paused in turn, so that every replica has to serve its data. If a node has a bad
    /// disk, only that node is paused, because a quorum that includes it may have to wait for a repair.
    fn read_from_each_node(&mut self) {
        let bad = self.nemesis.bad_disk();
        for position in (0..self.cluster.nodes.len()).filter(|node| bad.is_none_or(|bad| bad == *node)) {
            self.cluster.pause(position);
            self.require_within(
                SERVES_WITHIN,
                "the cluster does not serve with one node paused",
                checks::everything_is_read,
            );
            self.cluster.resume(position);
        }
    }

    fn wait_for_equality(&mut self) -> checks::Statuses {
        let takes_long = self.nemesis.bad_disk().is_some()
            || self.moves.is_some()
            || self.cluster.plan.joiners > 0
            || self.resharder.is_some();
        let within = if takes_long { HEALED_WITHIN } else { EQUAL_WITHIN };
        let until = self.simulation.now() + within;
        loop {
            let statuses = Rc::new(RefCell::new(checks::Statuses::new()));
            let (found, addresses) = (statuses.clone(), self.cluster.addresses());
            self.require_within(
                Duration::from_secs(5),
                "not all nodes report their status",
                |worker| async move {
                    checks::fetch_statuses(&worker.lane.runtime, &addresses, &found).await;
                },
            );
            let statuses = statuses.take();
            if checks::difference(&statuses).is_none() || self.simulation.now() > until {
                return statuses;
            }
            self.nemesis.settle(Duration::from_millis(200));
        }
    }

    fn report(&self) -> Report {
        let (logged, world, counts) =
            (self.event_log.counts(), self.simulation.statistics(), &self.scene.counts);
        Report {
            seed: self.seed,
            elections: logged.elections,
            conflicts: logged.conflicts,
            snapshots: logged.snapshots_installed,
            handoffs: logged.handoffs,
            node_bundles: logged.bundles,
            moves: self.moves.as_ref().map_or(0, |moves| moves.done.get()),
            swaps: self.moves.as_ref().map_or(0, |moves| moves.swaps.get()),
            opened: logged.opened,
            dropped: logged.dropped,
            missed_removals: logged.missed_removals,
            crashes: world.crashes,
            kills: world.kills,
            bad_disks: u64::from(self.nemesis.bad_disk().is_some()),
            damages: world.flipped_bits
                + world.zeroed_blocks
                + world.misplaced_blocks
                + world.truncated_files
                + world.deleted_files,
            faulty_writes: world.silently_lost_writes + world.misdirected_writes + world.duplicated_writes,
            failed_reads: world.failed_reads,
            full_disks: world.full_disk_refusals,
            torn_writes: world.torn_writes,
            lost_writes: world.lost_writes,
            resets: world.resets,
            faults: self.nemesis.counts.faults,
            failures: self.nemesis.counts.excused_failures,
            ok: counts.ok.get(),
            conditions_failed: counts.refused.get(),
            unavailable: counts.unavailable.get(),
            unknown: counts.unknown.get(),
            bundles: counts.bundles.get(),
            samples: self.observed.borrow().samples,
            events: world.events,
            polls: world.polls,
            trace: self.simulation.trace_hash(),
        }
    }
}
