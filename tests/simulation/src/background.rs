//! Read latency during background work: compaction, and Raft snapshots for a new node.
//!
//! First the readers run in a closed loop, to measure the cluster's capacity. Then they run at a fixed rate of a
//! quarter of that, with and without the background work. Latency is in virtual time: the simulator charges a core for
//! each poll of a task, regardless of the work that the poll does.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_proto::v1;
use krita_runtime::Runtime;
use krita_runtime::sim::{Latency, Random, Simulation, SimulationOptions};
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::CLUSTER_NAME;
use super::growth::{COLD_BYTES, COLD_KEYS, LoadedCluster, SHARDS, put};
use super::joining::JoiningCluster;
use super::plan::Plan;
use crate::placement::shard_of;
use krita_tests::data;

/// The number of reader hosts, and of readers on each.
const HOSTS: usize = 8;
const READERS: usize = 8;

/// The virtual CPU time charged for each poll of a task. It is high enough that CPU time limits the readers.
const POLL_TIME: Latency = Latency::micros(10, 50);

/// The duration of the capacity measurement, and of each latency measurement.
const PROBED: Duration = Duration::from_secs(1);
const WATCHED: Duration = Duration::from_secs(10);

/// The number of clients that keep overwriting all values, and the pause between their writes.
const WRITERS: usize = 8;
const WRITE_EVERY: Duration = Duration::from_millis(20);

/// The results of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackgroundLatency {
    /// The measured reads per second, from which the readers' rate is derived.
    pub capacity: u64,
    /// The p99 read latency without background work.
    pub calm_p99: Duration,
    /// The number of reads measured without background work.
    pub calm_reads: usize,
    /// The p99 read latency during background work.
    pub p99: Duration,
    /// The number of reads measured during background work.
    pub reads: usize,
    /// Bytes that compaction moved on the founding nodes during the measurement.
    pub moved_bytes: u64,
    /// The number of replicas on the new node at the end.
    pub replicas_made: u64,
}

/// What the clients share.
struct ReadLoad {
    simulation: Simulation,
    keys: Vec<Bytes>,
    is_over: Cell<bool>,
    /// The interval between a reader's reads. Zero means a closed loop.
    pause: Cell<Duration>,
    /// The scheduled start of each read, and its latency measured from that start.
    reads: RefCell<Vec<(Duration, Duration)>>,
}

/// Runs one seed.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64) -> Result<BackgroundLatency, String> {
    let mut plan = Plan::draw(&Random::new(seed ^ 0x6261_636b));
    (plan.nodes, plan.shards, plan.cores_max) = (3, SHARDS, 2);
    // Small segments force constant recycling. Without a value cache, every read goes to the disk.
    (plan.segment_bytes, plan.checkpoint_after_bytes, plan.value_cache_bytes) = (1 << 20, 1 << 20, 0);
    let mut options = SimulationOptions { poll_time: POLL_TIME, ..plan.options() };
    // A lost packet would delay its connection by more than the effects that are measured.
    options.network.loss_chance = 0.0;
    let cluster = LoadedCluster {
        world: JoiningCluster::in_world(Simulation::new(seed, options), &plan),
        load: Rc::default(),
    };
    cluster.fill()?;
    let on_shard = |shard| (0..COLD_KEYS).map(move |number| data::key_on("cold", shard, SHARDS, number));
    let load = Rc::new(ReadLoad {
        simulation: cluster.world.simulation.clone(),
        keys: (1..=SHARDS).flat_map(on_shard).collect(),
        is_over: Cell::default(),
        pause: Cell::default(),
        reads: RefCell::default(),
    });
    for host in 0..HOSTS {
        let host = load.simulation.add_host(&format!("readers{host}"));
        for _ in 0..READERS {
            let (load, lane) = (load.clone(), cluster.lane_on(host));
            load.clone().simulation.spawn_on(host, move |_| load.read(lane));
        }
    }
    let probed = load.watch(&cluster, PROBED);
    let capacity = probed.len() as u64 / PROBED.as_secs();
    load.pause.set(Duration::from_secs(4 * (HOSTS * READERS) as u64) / capacity.max(1) as u32);
    // Let the queues from the capacity measurement drain.
    load.watch(&cluster, PROBED);
    let calm = load.watch(&cluster, WATCHED);

    let founders = cluster.world.cluster.addresses();
    let moved_before = cluster.metric(&founders, "krita_compaction_moved_bytes_total")?;
    let host = load.simulation.add_host("writers");
    for writer in 0..WRITERS {
        let (load, lane) = (load.clone(), cluster.lane_on(host));
        load.clone().simulation.spawn_on(host, move |_| load.write(lane, writer));
    }
    let newcomer = cluster.world.start("node4", CLUSTER_NAME, "node4");
    let busy = load.watch(&cluster, WATCHED);
    load.is_over.set(true);
    Ok(BackgroundLatency {
        capacity,
        calm_p99: p99(&calm),
        calm_reads: calm.len(),
        p99: p99(&busy),
        reads: busy.len(),
        moved_bytes: cluster.metric(&founders, "krita_compaction_moved_bytes_total")? - moved_before,
        replicas_made: cluster.metric(&[newcomer.address], "krita_shards{")?,
    })
}

fn p99(times: &[Duration]) -> Duration {
    times.get(times.len() * 99 / 100).copied().unwrap_or_default()
}

impl ReadLoad {
    /// Runs the simulation for `time`, and returns the sorted latencies of the reads that were scheduled in that
    /// period.
    fn watch(&self, cluster: &LoadedCluster, time: Duration) -> Vec<Duration> {
        let from = self.simulation.now();
        cluster.world.run(time);
        let reads = self.reads.borrow();
        let mut times: Vec<Duration> =
            reads.iter().filter(|(due, _)| *due >= from).map(|(_, took)| *took).collect();
        times.sort_unstable();
        times
    }

    async fn read(self: Rc<Self>, mut lane: super::client::Lane) {
        let random = self.simulation.random();
        let mut due = self.simulation.now();
        while !self.is_over.get() {
            lane.runtime.sleep(due.saturating_sub(self.simulation.now())).await;
            let key = self.keys[random.index(self.keys.len())].clone();
            let (shard, get) = (shard_of(&key, SHARDS), v1::Get { key: key.clone(), ..Default::default() });
            match lane.run(CallKind::Read, shard, Request::Get(get)).await {
                Ok(Response::Get(reply)) => {
                    drop(data::name_of(&key, &reply.value).expect("the value is intact"))
                }
                other => panic!("{other:?}"),
            }
            self.reads.borrow_mut().push((due, self.simulation.now() - due));
            due = match self.pause.get() {
                Duration::ZERO => self.simulation.now(),
                pause => due + pause,
            };
        }
    }

    async fn write(self: Rc<Self>, mut lane: super::client::Lane, writer: usize) {
        for round in 0_usize.. {
            if self.is_over.get() {
                break;
            }
            let key = self.keys[(writer + round * WRITERS) % self.keys.len()].clone();
            let value = data::value(&key, &round.to_string(), COLD_BYTES);
            put(&mut lane, key, value).await.unwrap_or_else(|error| panic!("{error}"));
            lane.runtime.sleep(WRITE_EVERY).await;
        }
    }
}

impl LoadedCluster {
    fn metric(&self, addresses: &[String], name: &'static str) -> Result<u64, String> {
        let addresses = addresses.to_vec();
        self.run("reading the metrics", move |runtime, _| async move {
            sum_of_metric(&runtime, &addresses, name).await
        })
    }
}

/// Sums a metric over these nodes and over all of the metric's labels.
pub(super) async fn sum_of_metric(runtime: &Runtime, addresses: &[String], name: &str) -> u64 {
    let mut sum = 0;
    for address in addresses {
        let text = scrape(runtime, address).await;
        let samples = text.lines().filter(|line| line.starts_with(name));
        let values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        sum += values.sum::<f64>() as u64;
    }
    sum
}

pub(super) async fn scrape(runtime: &Runtime, address: &str) -> String {
    let stream = runtime.connect(address, Duration::from_secs(5)).await;
    let mut stream = stream.unwrap_or_else(|error| panic!("{address}: {error}"));
    let request = format!("GET /metrics HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("the node listens");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.expect("the node answers");
    String::from_utf8_lossy(&answer).into_owned()
}
