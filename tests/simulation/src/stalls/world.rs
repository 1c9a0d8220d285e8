//! The cluster of one run, its clients, and what the checks observe of it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_node::meta::Setting;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::sim::{FileFault, HostId, Random, Simulation};
use krita_runtime::timeout;
use krita_tests::data::{self, Keys, key_on};
use krita_tests::history::Recorder;
use kritaclient::{Error, RetryPolicy};

use super::scenario::{Extent, Load, Scenario};
use super::{SECOND, require};
use crate::checks::{self, Statuses};
use crate::client::{ClientOptions, Lane, Shared, node_status};
use crate::cluster::{CLUSTER_NAME, Cluster, State};
use crate::plan::Plan;
use crate::sharding::send;
use crate::trace::EventLog;
use crate::workload::{Part, Scene, Worker, WriteCondition};

pub(super) const NODES: usize = 3;
const SHARDS: u32 = 2;

/// The smallest budget that the engine enforces.
pub(super) const MEMTABLE_BYTES: u64 = 16 << 20;

/// The keys that are written once, and then read from the disk.
const COLD_KEYS: usize = 40;

/// A flood is quick until the victim's log is throttled most, and then about as slow as that log. The victim thus never
/// needs a snapshot.
const FLOOD_VALUE_BYTES: usize = 30_000;
const FLOOD_QUICK_BYTES: usize = 42 << 20;
const FLOOD_BYTES: usize = 56 << 20;

pub(super) struct World {
    pub(super) scenario: Scenario,
    pub(super) counts: crate::Counts,
    simulation: Simulation,
    cluster: Cluster,
    scene: Rc<Scene>,
    client: HostId,
    workers: Cell<u64>,
    /// One for each client.
    gaps: Vec<Rc<Gap>>,
    flooded_bytes: Rc<Cell<usize>>,
}

/// When a client last had a success, and its longest time without one.
struct Gap {
    served_at: Cell<Duration>,
    longest: Cell<Duration>,
}

/// What one client repeats.
#[derive(Clone, Copy)]
enum Call {
    Get,
    Put,
    FailingCondition,
    LargePut,
    Set,
}

fn plan(scenario: Scenario) -> Plan {
    let is_flood = scenario.load == Load::Flood;
    Plan {
        nodes: NODES,
        shards: SHARDS,
        cores_max: if scenario.extent == Extent::Core { 2 } else { 1 },
        leader_lease: true,
        has_uneven_timeouts: false,
        segment_bytes: match scenario.extent {
            _ if is_flood => 16 << 20,
            // The logs reach their limit during the fault.
            Extent::All => 256 << 10,
            Extent::Core | Extent::Node => 1 << 20,
        },
        checkpoint_after_bytes: if is_flood { 8 << 20 } else { 2 << 10 },
        inline_value_bytes: krita_engine::INLINE_DATA_BYTES_MAX as u64,
        run_file_bytes: None,
        // Without a cache, every lookup of a cold key reads the disk.
        block_cache_bytes: if is_flood { 128 << 20 } else { 0 },
        attempt_timeout: 2 * SECOND,
        call_timeout: 4 * SECOND,
        wall_clock_error_max: Duration::from_millis(2),
        ..Plan::draw(&Random::new(7))
    }
}

impl World {
    /// Starts the cluster, and writes the cold keys.
    pub(super) fn start(seed: u64, scenario: Scenario) -> Self {
        let plan = plan(scenario);
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Cluster::new(&simulation, &plan);
        cluster.memtable_bytes.set(Some(MEMTABLE_BYTES));
        let scene = Rc::new(Scene {
            simulation: simulation.clone(),
            keys: Keys::of((0..COLD_KEYS).map(|number| key_on("cold", 1, SHARDS, number)).collect(), SHARDS),
            history: Recorder::new(),
            counts: Default::default(),
            violations: RefCell::default(),
            is_over: Cell::new(false),
            is_closed: Cell::new(false),
            lanes: Cell::new(0),
            think_max: plan.think_max,
            value_bytes_max: plan.value_bytes_max,
        });
        let world = Self {
            scenario,
            counts: Default::default(),
            client: simulation.add_host("client"),
            simulation,
            cluster,
            scene,
            workers: Cell::new(0),
            gaps: Vec::new(),
            flooded_bytes: Rc::default(),
        };
        (0..NODES).for_each(|node| world.boot(node));
        world.pass(4 * SECOND);
        let mut worker = world.worker();
        world.simulation.block_on(world.client, async move |_| {
            let put =
                |key: &Bytes| Part::put(key.clone(), data::value(key, "cold", 400), WriteCondition::None);
            worker
                .batch(worker.scene.keys.plain.iter().map(put).collect())
                .await
                .expect("the cluster serves");
            // This gives shard 2 a run, which no client reads.
            let idle = key_on("idle", 2, SHARDS, 0);
            let value = data::value(&idle, "idle", 4_000);
            worker.put_value(&idle, value, WriteCondition::None).await.expect("the cluster serves");
            // Only a large state gives shard 0 a checkpoint file.
            for number in (0..5).filter(|_| scenario.shard() == 0) {
                let feed = v1::MetaFeed {
                    prefix: data::value(b"", &format!("{number}"), 4_000),
                    retain_ms: 86_400_000,
                };
                assert!(send(&mut worker.lane, Change::CreateFeed(feed)).await, "cannot create a feed");
            }
        });
        world.pass(4 * SECOND);
        world
    }

    fn worker(&self) -> Worker {
        let Plan { attempt_timeout, call_timeout, .. } = self.cluster.plan;
        let options = ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: self.cluster.addresses(),
            policy: RetryPolicy { attempt_timeout, ..RetryPolicy::default() },
            timeout: call_timeout,
        };
        let runtime = self.simulation.runtime(self.client);
        let lane =
            Lane::new(runtime.clone(), self.simulation.random(), Rc::new(options), Shared::new(&runtime));
        self.workers.update(|count| count + 1);
        Worker::new(self.scene.clone(), lane, self.workers.get())
    }

    /// Starts the clients, which run until [`Self::finish`].
    pub(super) fn start_clients(&mut self) {
        let calls: &[Call] = match self.scenario.load {
            Load::Reads => &[Call::Get],
            Load::Writes => &[Call::Put, Call::FailingCondition],
            Load::Both => &[Call::Get, Call::Put, Call::FailingCondition],
            Load::Flood => &[Call::LargePut],
            Load::Settings => &[Call::Set],
        };
        for &call in calls {
            let gap = Rc::new(Gap { served_at: Cell::new(self.simulation.now()), longest: Cell::default() });
            self.gaps.push(gap.clone());
            let (worker, flooded_bytes) = (self.worker(), self.flooded_bytes.clone());
            self.simulation.spawn_on(self.client, move |_| repeat(worker, call, gap, flooded_bytes));
        }
    }

    /// Writes values to shard 1, ten per second at most.
    pub(super) fn write(&self, count: u64, bytes: usize) {
        let (mut worker, key) = (self.worker(), key_on("bulk", 1, SHARDS, 0));
        self.simulation.block_on(self.client, async move |runtime| {
            for _ in 0..count {
                let mut put = async || {
                    let value = data::value(&key, &format!("w{}", worker.lane.random.next()), bytes);
                    worker.put_value(&key, value, WriteCondition::None).await.is_ok()
                };
                assert!(put().await || put().await, "a healthy majority accepts no write");
                runtime.sleep(SECOND / 10).await;
            }
        });
    }

    /// Gives the fault to the files of the node that leads at first, or to those of all nodes.
    pub(super) fn set_fault(&self, leader: usize, fault: Option<FileFault>) {
        let prefix = self.scenario.file_prefix();
        let part = match self.scenario.extent {
            Extent::Core => format!("/log-{:03}/{prefix}", self.replica(leader).core),
            Extent::Node | Extent::All => format!("/{prefix}"),
        };
        tracing::info!(?fault, part, leader = leader + 1, "lasting fault");
        for node in (0..NODES).filter(|node| *node == leader || self.scenario.extent == Extent::All) {
            self.simulation.disk(self.cluster.nodes[node].host).set_file_fault(&part, fault);
        }
    }

    pub(super) fn boot(&self, node: usize) {
        self.cluster.boot_on(node, self.cluster.plan.cores_max);
    }

    pub(super) fn kill(&self, node: usize) {
        self.cluster.kill(node);
    }

    pub(super) fn isolate(&self, node: usize) {
        self.simulation.network().isolate(self.cluster.nodes[node].host);
    }

    pub(super) fn rejoin(&self, node: usize) {
        self.simulation.network().rejoin(self.cluster.nodes[node].host);
    }

    pub(super) fn pass(&self, duration: Duration) {
        self.simulation.run_for(duration);
    }

    pub(super) fn await_that(
        &self,
        limit: Duration,
        violation: &str,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let until = self.simulation.now() + limit;
        while !holds(self) {
            require(self.simulation.now() < until, || {
                let problems: Vec<_> = self.running().map(|node| self.status(node).problems).collect();
                format!("{violation} after {limit:?}: {problems:#?}")
            })?;
            self.pass(SECOND / 2);
        }
        Ok(())
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        self.cluster.in_state(State::Up).into_iter()
    }

    pub(super) fn status(&self, node: usize) -> v1::NodeStatusReply {
        let address = self.cluster.nodes[node].address.clone();
        let status = self.simulation.block_on(self.client, async move |runtime| {
            node_status(&runtime, CLUSTER_NAME, &address, &mut None, 3 * SECOND).await
        });
        status.unwrap_or_else(|| {
            panic!("node {} reports no status: {:?}", node + 1, self.cluster.take_failures())
        })
    }

    /// A node's replica of the scenario's shard.
    pub(super) fn replica(&self, node: usize) -> v1::ShardStatus {
        let mut replicas = self.status(node).shards.into_iter();
        replicas.find(|it| it.shard == self.scenario.shard()).expect("every node has every shard")
    }

    pub(super) fn term(&self) -> u64 {
        self.running().map(|node| self.replica(node).term).max().expect("a node runs")
    }

    /// The shard's leader and its term. It waits for an election.
    pub(super) fn leader(&self) -> (usize, u64) {
        for _ in 0..50 {
            let replicas = self.running().map(|node| (node, self.replica(node)));
            if let Some((node, leader)) =
                replicas.filter(|it| it.1.role == "leader").max_by_key(|it| it.1.term)
            {
                return (node, leader.term);
            }
            self.pass(SECOND / 5);
        }
        panic!("the shard has no leader");
    }

    /// The status code and the text of a prompt response.
    pub(super) fn http(&self, node: usize, path: &str) -> (u16, String) {
        let address = self.cluster.nodes[node].address.clone();
        let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
        let response = self.simulation.block_on(self.client, async move |runtime| {
            let exchange = async {
                let (mut stream, mut response) =
                    (runtime.connect(&address, SECOND).await.ok()?, String::new());
                stream.write_all(request.as_bytes()).await.ok()?;
                stream.read_to_string(&mut response).await.ok()?;
                Some((response.split(' ').nth(1)?.parse().ok()?, response))
            };
            timeout(&runtime, SECOND, exchange).await.ok().flatten()
        });
        response.unwrap_or_else(|| panic!("node {} does not respond to {path}", node + 1))
    }

    pub(super) fn metric(&self, node: usize, series: &str) -> Option<f64> {
        self.http(node, "/metrics").1.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
    }

    pub(super) fn has_flooded(&self) -> bool {
        self.flooded_bytes.get() >= FLOOD_BYTES
    }

    /// Requires that no client has been without a success for longer than `limit`.
    pub(super) fn require_service(&self, limit: Duration) -> Result<(), String> {
        let now = self.simulation.now();
        let gaps: Vec<_> =
            self.gaps.iter().map(|it| it.longest.get().max(now - it.served_at.get())).collect();
        require(gaps.iter().all(|gap| *gap <= limit), || format!("the clients were not served for {gaps:?}"))
    }

    pub(super) fn forget_gaps(&self) {
        for gap in &self.gaps {
            gap.served_at.set(self.simulation.now());
            gap.longest.take();
        }
    }

    /// Stops the clients, and requires a linearizable history and equal replicas.
    pub(super) fn finish(mut self, event_log: &EventLog) -> Result<crate::Counts, String> {
        self.scene.is_over.set(true);
        let statuses = |world: &Self| (0..NODES).map(|node| (node, world.status(node))).collect::<Statuses>();
        self.pass(SECOND);
        self.await_that(20 * SECOND, "the replicas differ", |it| {
            checks::difference(&statuses(it)).is_none()
        })?;
        checks::at_the_end(&self.scene, event_log, statuses(&self), false);
        let mut violations = self.scene.violations.take();
        violations.extend(self.cluster.take_failures().into_iter().map(|(_, failure)| failure));
        require(violations.is_empty(), || violations.join("\n"))?;
        self.counts.add("successful calls", self.scene.counts.ok.get());
        Ok(self.counts)
    }
}

async fn repeat(mut worker: Worker, call: Call, gap: Rc<Gap>, flooded_bytes: Rc<Cell<usize>>) {
    let (scene, hot) = (worker.scene.clone(), key_on("hot", 1, SHARDS, 0));
    for number in (0_u64..).take_while(|_| !scene.is_over.get()) {
        let cold = &scene.keys.plain[worker.lane.random.index(COLD_KEYS)];
        let mut pause = Duration::from_millis(worker.lane.random.between(100, 400));
        let is_served = match call {
            Call::Get => worker.get(cold).await.is_ok(),
            Call::Put => {
                let value = data::value(&hot, &format!("h{number}"), 400);
                worker.put_value(&hot, value, WriteCondition::None).await.is_ok()
            }
            Call::FailingCondition => {
                matches!(
                    worker.put(cold, WriteCondition::Version(0)).await,
                    Err(Error::ConditionFailed { .. })
                )
            }
            Call::LargePut => {
                let key = key_on(&format!("flood{number}-"), 1, SHARDS, 0);
                let bytes = if flooded_bytes.get() < FLOOD_BYTES { FLOOD_VALUE_BYTES } else { 100 };
                flooded_bytes.update(|sum| sum + bytes);
                pause = Duration::from_millis(if flooded_bytes.get() < FLOOD_QUICK_BYTES { 5 } else { 120 });
                worker.put_value(&key, data::value(&key, "f", bytes), WriteCondition::None).await.is_ok()
            }
            Call::Set => {
                pause /= 4;
                let setting =
                    v1::ClusterSetting { setting: Setting::ReplaceAfterMs.number(), value: 900_000 + number };
                send(&mut worker.lane, Change::Setting(setting)).await
            }
        };
        let now = scene.simulation.now();
        gap.longest.set(gap.longest.get().max(now - gap.served_at.get()));
        if is_served {
            gap.served_at.set(now);
        }
        worker.lane.runtime.sleep(pause).await;
    }
}
