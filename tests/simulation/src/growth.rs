//! A three-node cluster under a steady load, which two more nodes join and then leave.
//!
//! The clients follow a fixed schedule, and latency counts from the scheduled start, which avoids coordinated omission.
//! Each client writes increasing numbers to its own key. A read must return the last acknowledged number, or a later
//! one whose outcome is unknown.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::admin::node_of_replica;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::sim::{HostId, Random, Simulation};
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, RetryPolicy};

use super::client::{ClientOptions, Lane, Shared};
use super::cluster::CLUSTER_NAME;
use super::joining::JoiningCluster;
use super::meta::call_any_node;
use super::plan::Plan;
use crate::placement::slice_of;
use krita_tests::data;

/// The number of shards. It is high enough to balance the nodes within 10 %: with three replicas per shard, each of
/// five nodes holds 24 replicas.
pub(super) const SHARDS: u32 = 40;

/// The number of clients, and the interval between each client's calls.
pub(super) const CLIENTS: usize = 24;
const PERIOD: Duration = Duration::from_millis(50);

/// The data that has to move: the keys per shard, and the size of each value.
pub(super) const COLD_KEYS: usize = 12;
pub(super) const COLD_BYTES: usize = 20 << 10;
const VALUE_BYTES: usize = 500;

/// The duration of the baseline measurement.
const CALM: Duration = Duration::from_secs(20);

/// How long a change of the cluster may take.
const CHANGED_WITHIN: Duration = Duration::from_secs(240);

/// A change is complete once no job has run for this long.
const REST: Duration = Duration::from_secs(6);

/// Whether nodes crash while the cluster changes its size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Faults {
    /// No node crashes, and no call may fail.
    Calm,
    /// Random nodes are killed and restarted, one at a time.
    Crashes,
}

/// The results of one change of the cluster's size.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stage {
    /// The final number of data replicas on each member, by node number.
    pub shares: BTreeMap<u32, usize>,
    /// The number of replicas that were created.
    pub moved: u32,
    /// How long the change took.
    pub took: Duration,
    /// The p99 latency of the calls that began during the change.
    pub p99: Duration,
}

/// The results of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GrowthReport {
    /// The p99 latency before the first change.
    pub calm_p99: Duration,
    /// The stage in which two nodes join.
    pub growth: Stage,
    /// The stage in which those two nodes are decommissioned.
    pub decline: Stage,
    /// The numbers of successful and failed calls.
    pub calls: (u64, u64),
}

/// What all clients share.
#[derive(Default)]
pub(super) struct Load {
    is_over: Cell<bool>,
    working: Cell<usize>,
    /// The scheduled start of each call, and its latency measured from that start.
    calls: RefCell<Vec<(Duration, Duration)>>,
    failed: RefCell<Vec<String>>,
    violations: RefCell<Vec<String>>,
}

/// The time of a client's first call, and the interval between its calls.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) delay: Duration,
    pub(super) period: Duration,
}

impl Load {
    /// Returns a client that writes and reads one key until the load ends. The key must be in the given slice.
    pub(super) fn client(
        self: &Rc<Self>,
        simulation: &Simulation,
        lane: Lane,
        (key, slice): (Bytes, u32),
        pace: Pace,
    ) -> impl Future<Output = ()> + use<> {
        self.working.set(self.working.get() + 1);
        let (simulation, load) = (simulation.clone(), self.clone());
        Paced { simulation, lane, load, key, slice, certain: 0, tried: 0 }.work(pace)
    }

    /// Stops the clients. Returns how many calls succeeded and failed, or the violations.
    pub(super) fn end(&self, simulation: &Simulation) -> Result<(u64, u64), String> {
        self.is_over.set(true);
        let until = simulation.now() + Duration::from_secs(20);
        while self.working.get() > 0 && simulation.now() < until {
            simulation.run_for(Duration::from_millis(50));
        }
        if self.working.get() > 0 {
            self.violations.borrow_mut().push("a call does not end".to_owned());
        }
        let violations = self.violations.take();
        let failed = self.failed.borrow();
        println!("seed failures: {:?}", failed.first());
        match violations.is_empty() {
            true => Ok((self.calls.borrow().len() as u64, failed.len() as u64)),
            false => Err(violations.join("\n")),
        }
    }

    /// The highest latency of the calls that were scheduled in this period.
    pub(super) fn longest(&self, from: Duration, to: Duration) -> Duration {
        let calls = self.calls.borrow();
        let within = calls.iter().filter(|(at, _)| (from..to).contains(at));
        within.map(|(_, took)| *took).max().unwrap_or_default()
    }

    pub(super) fn p99(&self, from: Duration, to: Duration) -> Duration {
        let calls = self.calls.borrow();
        let within = calls.iter().filter(|(at, _)| (from..to).contains(at));
        let mut times: Vec<Duration> = within.map(|(_, took)| *took).collect();
        times.sort_unstable();
        times.get(times.len() * 99 / 100).copied().unwrap_or_default()
    }
}

/// Runs one seed, which grows the cluster from three nodes to five and shrinks it again.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, faults: Faults) -> Result<GrowthReport, String> {
    let mut plan = Plan::draw(&Random::new(seed ^ 0x6772_6f77));
    (plan.nodes, plan.shards, plan.cores_max) = (3, SHARDS, 2);
    let growing = LoadedCluster { world: JoiningCluster::of(seed, &plan), load: Rc::default() };
    if faults == Faults::Calm {
        // A lost packet delays its connection by up to 400 ms. A few of them would determine the p99 latency, with or
        // without moves.
        growing.world.simulation.network().set_loss_chance(0.0);
    }
    growing.fill()?;
    growing.begin_load();
    let started = growing.now();
    growing.world.run(CALM);
    let calm_p99 = growing.load.p99(started, growing.now());

    let newcomers = ["node4", "node5"].map(|name| growing.world.start(name, CLUSTER_NAME, name));
    let crash = || match faults {
        Faults::Calm => {}
        Faults::Crashes => growing.world.crash_at_random(&newcomers.each_ref(), 8),
    };
    let growth = growing.change(5, crash)?;
    let numbers: Vec<u32> = growth.shares.keys().copied().filter(|number| *number > 3).collect();
    for number in numbers {
        growing.run("decommissioning a node", move |runtime, addresses| async move {
            let change = Some(Change::Decommission(number));
            let request = Request::ClusterChange(v1::ClusterChange { change, ..Default::default() });
            while !matches!(call_any_node(&runtime, &addresses, &request).await, Response::ClusterChange(_)) {
            }
        })?;
    }
    let decline = growing.change(3, crash)?;
    let calls = growing.end_load()?;
    Ok(GrowthReport { calm_p99, growth, decline, calls })
}

pub(super) struct LoadedCluster {
    pub(super) world: JoiningCluster,
    pub(super) load: Rc<Load>,
}

impl LoadedCluster {
    pub(super) fn now(&self) -> Duration {
        self.world.simulation.now()
    }

    /// Runs a client script, which must end within a minute.
    pub(super) fn run<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        what: &str,
        script: impl FnOnce(krita_runtime::Runtime, Vec<String>) -> F + 'static,
    ) -> Result<T, String> {
        let (found, addresses) = (Rc::new(RefCell::new(None)), self.world.cluster.addresses());
        let slot = found.clone();
        self.world.simulation.spawn_on(self.world.client, move |runtime| async move {
            let outcome = script(runtime, addresses).await;
            *slot.borrow_mut() = Some(outcome);
        });
        let until = self.now() + Duration::from_secs(60);
        while found.borrow().is_none() && self.now() < until {
            self.world.run(Duration::from_millis(50));
        }
        found.take().ok_or_else(|| format!("timed out after a minute: {what}"))
    }

    fn lane(&self) -> Lane {
        self.lane_on(self.world.client)
    }

    /// Creates an independent client on this host.
    pub(super) fn lane_on(&self, host: HostId) -> Lane {
        let runtime = self.world.simulation.runtime(host);
        let options = Rc::new(ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: self.world.cluster.addresses(),
            policy: RetryPolicy::default(),
            timeout: Duration::from_secs(10),
        });
        let shared = Shared::new(&runtime);
        Lane::new(runtime, self.world.simulation.random(), options, shared)
    }

    /// Writes the cold keys, which never change.
    pub(super) fn fill(&self) -> Result<(), String> {
        let mut lane = self.lane();
        self.run("filling the cluster", move |_, _| async move {
            for shard in 1..=SHARDS {
                for number in 0..COLD_KEYS {
                    let key = data::key_on("cold", shard, SHARDS, number);
                    let value = data::value(&key, "1", COLD_BYTES);
                    put(&mut lane, key, value).await.unwrap_or_else(|error| panic!("{error}"));
                }
            }
        })
    }

    fn begin_load(&self) {
        self.begin_load_on((0..CLIENTS).map(|client| format!("client-{client}").into()));
    }

    /// Starts a client for each of these keys, at most [`CLIENTS`].
    pub(super) fn begin_load_on(&self, keys: impl Iterator<Item = Bytes>) {
        for (client, key) in (0..).zip(keys) {
            let pace = Pace { delay: PERIOD / CLIENTS as u32 * client, period: PERIOD };
            let slice = slice_of(&key, SHARDS);
            let work = self.load.client(&self.world.simulation, self.lane(), (key, slice), pace);
            self.world.simulation.spawn_on(self.world.client, move |_| work);
        }
    }

    /// Waits until the cluster has this many members, is balanced, and runs no job.
    fn change(&self, members: usize, meanwhile: impl Fn()) -> Result<Stage, String> {
        let (from, before) = (self.now(), generations(&self.state()?));
        meanwhile();
        let mut settled: Option<(Duration, v1::MetaSnapshot)> = None;
        loop {
            let state = self.state()?;
            let is_over = is_settled(&state, members);
            settled = settled.filter(|_| is_over).or(is_over.then(|| (self.now(), state.clone())));
            if let Some((at, state)) = settled.take_if(|(at, _)| self.now() > *at + REST) {
                return Ok(Stage {
                    shares: shares(&state),
                    moved: generations(&state) - before,
                    took: at - from,
                    p99: self.load.p99(from, at),
                });
            }
            if self.now() > from + CHANGED_WITHIN {
                let running = state.jobs.iter().filter(|job| job.state < 3).count();
                let shares = shares(&state);
                return Err(format!(
                    "the cluster has not settled at {members} members: {shares:?}, {running} jobs run"
                ));
            }
            self.world.run(Duration::from_millis(200));
        }
    }

    pub(super) fn state(&self) -> Result<v1::MetaSnapshot, String> {
        self.run("reading the metadata", |runtime, addresses| async move {
            loop {
                let read = Request::ClusterRead(v1::ClusterRead::default());
                if let Response::ClusterRead(reply) = call_any_node(&runtime, &addresses, &read).await {
                    return reply.state.unwrap_or_default();
                }
            }
        })
    }

    pub(super) fn end_load(&self) -> Result<(u64, u64), String> {
        self.load.end(&self.world.simulation)
    }
}

pub(super) async fn put(lane: &mut Lane, key: Bytes, value: Bytes) -> Result<(), Error> {
    put_in(lane, slice_of(&key, SHARDS), key, value).await
}

async fn put_in(lane: &mut Lane, slice: u32, key: Bytes, value: Bytes) -> Result<(), Error> {
    let request = Request::Put(v1::Put { key, value, ..Default::default() });
    lane.run(CallKind::Write { condition_is_remembered: true }, slice, request).await.map(drop)
}

/// A client that follows a fixed schedule.
struct Paced {
    simulation: Simulation,
    lane: Lane,
    load: Rc<Load>,
    key: Bytes,
    slice: u32,
    /// The last number whose write was acknowledged, and the last number whose write was attempted.
    certain: u64,
    tried: u64,
}

impl Paced {
    async fn work(mut self, pace: Pace) {
        self.lane.runtime.sleep(pace.delay).await;
        let mut due = self.simulation.now();
        for round in 0_u64.. {
            if self.load.is_over.get() {
                break;
            }
            self.lane.runtime.sleep(due.saturating_sub(self.simulation.now())).await;
            let outcome = if round.is_multiple_of(2) { self.write().await } else { self.read().await };
            match outcome {
                Ok(()) => self.load.calls.borrow_mut().push((due, self.simulation.now() - due)),
                Err(error) => self.load.failed.borrow_mut().push(error.to_string()),
            }
            due += pace.period;
        }
        self.load.working.set(self.load.working.get() - 1);
    }

    async fn write(&mut self) -> Result<(), Error> {
        self.tried += 1;
        let value = data::value(&self.key, &self.tried.to_string(), VALUE_BYTES);
        put_in(&mut self.lane, self.slice, self.key.clone(), value).await?;
        self.certain = self.tried;
        Ok(())
    }

    async fn read(&mut self) -> Result<(), Error> {
        let request = Request::Get(v1::Get { key: self.key.clone(), ..Default::default() });
        let Response::Get(reply) = self.lane.run(CallKind::Read, self.slice, request).await? else {
            unreachable!("the connection checks the response kind")
        };
        let name = data::name_of(&self.key, &reply.value).unwrap_or_default();
        let name = String::from_utf8_lossy(&name).into_owned();
        let number: u64 = name.split('.').next().and_then(|number| number.parse().ok()).unwrap_or(0);
        if !(self.certain..=self.tried).contains(&number) {
            let (key, certain, tried) = (&self.key, self.certain, self.tried);
            let text = format!("{key:?} holds {number}, not one of {certain} to {tried}");
            self.load.violations.borrow_mut().push(text);
        }
        // No later read may return a lower number.
        self.certain = self.certain.max(number);
        Ok(())
    }
}

/// The number of data replicas on each member.
fn shares(state: &v1::MetaSnapshot) -> BTreeMap<u32, usize> {
    let mut shares: BTreeMap<u32, usize> =
        state.members.iter().map(|member| (member.node_number, 0)).collect();
    for id in state.shards.iter().skip(1).flat_map(|shard| &shard.replica_ids) {
        *shares.entry(node_of_replica(*id)).or_default() += 1;
    }
    shares
}

/// The number of data replicas that have been created since the cluster formed.
fn generations(state: &v1::MetaSnapshot) -> u32 {
    state.shards.iter().skip(1).map(|shard| shard.generation_given).sum()
}

/// Whether the cluster has this many members and three replicas per shard, is balanced, and runs no job.
fn is_settled(state: &v1::MetaSnapshot, members: usize) -> bool {
    let shares = shares(state);
    let even = 3.0 * f64::from(SHARDS) / members as f64;
    let is_even = |share: &usize| (*share as f64 - even).abs() <= even / 10.0;
    shares.len() == members
        && shares.values().all(is_even)
        && state.shards.iter().skip(1).all(|shard| shard.replica_ids.len() == 3 && shard.job == 0)
        && state.jobs.iter().all(|job| job.state >= 3)
}
