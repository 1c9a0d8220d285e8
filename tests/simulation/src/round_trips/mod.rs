//! Counts the sequential round trips of operations, by timing them with a delay on the client's links or on the links
//! between the nodes. Transactions run through the client library's own logic.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::{counter, v1};
use krita_runtime::Runtime;
use krita_runtime::sim::{HostId, Latency, Random, Simulation};
use krita_tests::data::key_on;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;
use kritaclient::protocol::transaction::{Exchange, HotKeys, Intent};
use kritaclient::{Add, Condition, Error, RetryPolicy};

use crate::client::{ClientOptions, Lane, Pool, Shared};
use crate::cluster::{CLUSTER_NAME, Cluster};
use crate::contention::driver::{Driver, Session, send_on};
use crate::placement::shard_of;
use crate::plan::Plan;

mod requests;

const SHARDS: u32 = 6;
const TIMEOUT_MS: u64 = 20_000;

/// The round trip of a delayed link, and of any other.
const FAR: Duration = Duration::from_millis(40);
const NEAR: Duration = Duration::from_micros(100);

/// How often each client repeats its operation, and how many clients keep a key busy.
const REPEATS: usize = 7;
const CONTENDERS: usize = 4;

/// What a client does. Unless noted, it uses two keys whose leaders are on different nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Gets one key.
    Get,
    /// Puts one key.
    Put,
    /// Reads and writes two keys of one hash tag.
    TransferInTag,
    /// Reads and writes the keys.
    Transfer,
    /// Adds to the keys.
    Adds,
    /// Adds to the keys, and then gets them.
    AddsThenGets,
    /// Reads a key of each shard for update, and writes one.
    UpdateOfAllShards,
    /// Gets the keys atomically.
    GetTogether,
    /// Reads the keys in a transaction.
    ReadOnly,
    /// Reads two keys of one hash tag in a transaction.
    ReadOnlyInTag,
    /// Reads one key for update, and writes it.
    Update,
    /// Reads the busy key for update, and writes both.
    UpdateOnCoordinator,
    /// Reads the other key for update, and writes both.
    WriteOnParticipant,
    /// Reads the busy key together with 20 constants, and writes it.
    Invoice,
    /// Like [`Self::Update`], but also reads a key that changes once during each client's third transaction.
    DisturbedUpdate,
    /// Scans a hash tag in a transaction.
    ScanInTag,
    /// Scans a hash tag in a transaction, and writes one of its keys.
    ScanAndWriteInTag,
    /// Queries a prefix on all shards.
    Query,
    /// Puts keys of one hash tag, with new values of a global unique index.
    UniquePuts,
    /// Sends a job.
    Send,
    /// Sends a job, receives it and acknowledges it.
    Job,
    /// Takes a snapshot of all shards.
    Snapshot,
}

/// Sequential round trips, rounded to halves.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct RoundTrips {
    /// Between the client and a node.
    pub client: f64,
    /// Between two nodes.
    pub node: f64,
}

/// Three nodes and a host for clients.
pub struct Network {
    cluster: Cluster,
    client: HostId,
    simulation: Simulation,
}

/// The result of clients that repeat one operation.
struct Run {
    /// The median time between two completions. It excludes connecting, and waking quiet shards.
    interval: Duration,
    retries: u32,
}

impl Network {
    /// Starts the cluster, and lets it spread its leaders.
    pub fn start(seed: u64) -> Self {
        Self::start_with(seed, |plan| plan.leader_lease = true)
    }

    /// Like [`Self::start`], but a quorum confirms every read.
    pub fn without_leases(seed: u64) -> Self {
        Self::start_with(seed, |plan| plan.leader_lease = false)
    }

    fn start_with(seed: u64, change: fn(&mut Plan)) -> Self {
        let mut plan = Plan::draw(&Random::new(7));
        (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (3, SHARDS, 1, 64 << 20);
        plan.has_uneven_timeouts = false;
        change(&mut plan);
        plan.wall_clock_error_max = Duration::ZERO;
        let mut options = plan.options();
        options.disk.sync_latency = Latency::fixed(NEAR);
        let simulation = Simulation::new(seed, options);
        let cluster = Cluster::new(&simulation, &plan);
        (0..3).for_each(|node| cluster.boot(node));
        simulation.run_for(Duration::from_secs(20));
        Self { cluster, client: simulation.add_host("client"), simulation }
    }

    /// How long the operation takes without contention.
    pub fn latency(&self, operation: Operation) -> RoundTrips {
        let client = self.run(operation, 1, FAR, NEAR).interval;
        let node = self.run(operation, 1, NEAR, FAR).interval;
        RoundTrips { client: count(client), node: count(node) }
    }

    /// How long the operation holds a key for which other clients queue.
    pub fn holding_time(&self, operation: Operation) -> RoundTrips {
        // The nodes are far apart in both runs, so that a few clients fill the queue.
        let node = self.run(operation, CONTENDERS, NEAR, FAR).interval;
        let both = self.run(operation, CONTENDERS, FAR, FAR).interval;
        RoundTrips { client: count(both.saturating_sub(node)), node: count(node) }
    }

    /// How many transactions are retried per client, while the clients queue for one key.
    pub fn retries_per_client(&self, operation: Operation) -> f64 {
        f64::from(self.run(operation, CONTENDERS, FAR, FAR).retries) / CONTENDERS as f64
    }

    fn run(&self, operation: Operation, clients: usize, to_client: Duration, between_nodes: Duration) -> Run {
        let hosts = || self.cluster.nodes.iter().map(|node| node.host).chain([self.client]);
        for from in hosts() {
            for to in hosts().filter(|to| *to != from) {
                let round_trip = if [from, to].contains(&self.client) { to_client } else { between_nodes };
                self.simulation.network().set_link_latency(from, to, Some(Latency::fixed(round_trip / 2)));
            }
        }
        let nodes = self.cluster.addresses();
        self.simulation.block_on(self.client, async move |runtime: Runtime| {
            let timeout = Duration::from_millis(TIMEOUT_MS);
            let options = ClientOptions {
                cluster_name: CLUSTER_NAME.to_owned(),
                nodes,
                policy: RetryPolicy::default(),
                timeout,
            };
            let random = Random::new(runtime.random_u64());
            let lane = Lane::new(runtime.clone(), random, Rc::new(options), Shared::new(&runtime));
            repeat(&lane.pooled(Pool::new(runtime, "", BTreeMap::new())), operation, clients).await
        })
    }
}

fn count(time: Duration) -> f64 {
    (2.0 * time.div_duration_f64(FAR)).round() / 2.0
}

async fn repeat(lane: &Lane, operation: Operation, clients: usize) -> Run {
    let name = &format!("{:x}/", lane.random.next());
    let hot = &key_on(name, SHARDS, SHARDS, 0);
    put(lane, hot).await;
    if operation == Operation::UniquePuts {
        requests::create_unique_index(&mut lane.sibling()).await.expect("the cluster is healthy");
    }
    let distant = (1..SHARDS).find(|shard| lane.leader_address(*shard) != lane.leader_address(SHARDS));
    let distant = distant.expect("the leaders are on several nodes");
    let ends = &RefCell::new(Vec::new());
    let retries = &Cell::new(0);
    join_all((0..clients).map(|client| async move {
        let keys_of = |round: usize| {
            let name = format!("{name}{client}/{round}/");
            // A lone client must not wait for its own previous transaction.
            let busy = if clients == 1 { key_on(&name, SHARDS, SHARDS, 0) } else { hot.clone() };
            match operation {
                Operation::TransferInTag | Operation::ReadOnlyInTag => {
                    ["a", "b"].map(|suffix| Bytes::from(format!("{{{name}}}{suffix}")))
                }
                _ => [busy, key_on(&name, distant, SHARDS, 0)],
            }
        };
        let pairs: Vec<[Bytes; 2]> = (0..REPEATS).map(keys_of).collect();
        join_all(pairs.iter().flatten().filter(|key| *key != hot).map(|key| put(lane, key))).await;
        lane.runtime.sleep(FAR * client as u32).await;
        let mut session = Session { lane: lane.sibling(), shard_count: SHARDS, hot_keys: HotKeys::default() };
        for (round, keys) in pairs.iter().enumerate() {
            let retried =
                perform(&mut session, operation, keys, round).await.expect("the cluster is healthy");
            retries.set(retries.get() + retried);
            ends.borrow_mut().push(lane.runtime.now());
        }
    }))
    .await;
    let mut intervals: Vec<Duration> = ends.take().windows(2).map(|pair| pair[1].since(pair[0])).collect();
    intervals.sort_unstable();
    Run { interval: intervals[intervals.len() / 2], retries: retries.get() }
}

/// Returns the number of retries.
async fn perform(
    session: &mut Session,
    operation: Operation,
    keys: &[Bytes; 2],
    round: usize,
) -> Result<u32, Error> {
    let [busy, other] = keys;
    let beside_busy = |count: u32| -> Vec<Bytes> {
        let constants =
            (0..count).map(|at| key_on(&format!("price/{at}/"), 1 + at % (SHARDS - 1), SHARDS, 0));
        constants.chain([busy.clone()]).collect()
    };
    let (read, intent, written): (Vec<Bytes>, Intent, usize) = match operation {
        Operation::Get => return session.get_many(&keys[..1]).await.map(|_| 0),
        Operation::Put => {
            put(&session.lane, busy).await;
            return Ok(0);
        }
        Operation::GetTogether => {
            let exchange = Exchange::atomic_read(keys).expect("two keys fit");
            return send_on(&mut session.lane, SHARDS, exchange, TIMEOUT_MS).await.map(|_| 0);
        }
        Operation::ScanInTag => return requests::scan_tag(session, None).await,
        Operation::ScanAndWriteInTag => return requests::scan_tag(session, Some(round)).await,
        Operation::Query => return requests::query(&mut session.lane, busy).await.map(|()| 0),
        Operation::UniquePuts => return requests::put_unique_values(&mut session.lane).await.map(|()| 0),
        Operation::Send => return requests::send_job(&mut session.lane, "backlog").await.map(|()| 0),
        Operation::Job => return requests::process_job(&mut session.lane).await.map(|()| 0),
        Operation::Snapshot => return requests::take_snapshot(&mut session.lane).await.map(|()| 0),
        Operation::Transfer | Operation::TransferInTag => (keys.to_vec(), Intent::Read, 2),
        Operation::ReadOnly | Operation::ReadOnlyInTag => (keys.to_vec(), Intent::Read, 0),
        Operation::Adds | Operation::AddsThenGets => (Vec::new(), Intent::Read, 0),
        Operation::UpdateOfAllShards => (beside_busy(SHARDS - 1), Intent::Update, 1),
        Operation::Update | Operation::DisturbedUpdate => (vec![busy.clone()], Intent::Update, 1),
        Operation::UpdateOnCoordinator => (vec![busy.clone()], Intent::Update, 2),
        Operation::WriteOnParticipant => (vec![other.clone()], Intent::Update, 2),
        Operation::Invoice => (beside_busy(20), Intent::Read, 1),
    };
    let disturber = Cell::new((round == 2).then(|| session.lane.sibling()));
    let function = async |t: &mut Driver<'_>| -> Result<Result<(), Infallible>, Error> {
        t.read_many(&read, intent).await?;
        if matches!(operation, Operation::Adds | Operation::AddsThenGets) {
            t.attempt().add(&Add::new(busy.clone(), -1).at_least(0));
            t.attempt().add(&Add::new(other.clone(), 1));
        } else if operation == Operation::DisturbedUpdate {
            t.read_many(&keys[1..], Intent::Read).await?;
            if let Some(lane) = disturber.take() {
                put(&lane, other).await;
            }
        }
        for key in &keys[..written] {
            t.attempt().put(key.clone(), counter::format(1), Condition::None);
        }
        Ok(Ok(()))
    };
    let ended = session.transact(TIMEOUT_MS, function).await;
    if operation == Operation::AddsThenGets {
        let records = session.get_many(keys).await?;
        let values: Vec<Bytes> = records.into_iter().flatten().map(|record| record.value).collect();
        assert_eq!(values, [99, 101].map(counter::format));
    }
    let retries = ended.attempts - 1;
    ended.result.map(|_| retries)
}

async fn put(lane: &Lane, key: &Bytes) {
    let request =
        Request::Put(v1::Put { key: key.clone(), value: counter::format(100), ..v1::Put::default() });
    let kind = CallKind::Write { condition_is_remembered: true };
    lane.sibling().run(kind, shard_of(key, SHARDS), request).await.expect("the cluster is healthy");
}
