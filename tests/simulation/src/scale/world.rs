//! The nodes of a scenario, and one client whose calls run the simulation until they return.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node::meta::Setting;
use krita_proto::admin::is_active;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::{HashRange, Ring};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::sim::{HostId, NetworkOptions, Simulation, SimulationOptions};
use krita_tests::data;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, RetryPolicy};

use crate::client::{ClientOptions, Lane, Pool, Shared, node_status};
use crate::cluster::CLUSTER_NAME;
use crate::growth::{Load, Pace};
use crate::placement::slice_of;
use crate::plan::healthy_network;
use crate::process;

pub(super) const FOUNDERS: usize = 3;

/// The number of slices in a cluster that is formed without the `shards` setting.
pub(super) const SLICES: u32 = 64;

pub(super) const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How many times a change is sent at most, while the cluster rejects it.
const CHANGE_ATTEMPTS_MAX: usize = 600;

const COLD_VALUE_BYTES: usize = 500;

/// A cluster and its client.
pub(super) struct World {
    pub(super) simulation: Simulation,
    pub(super) client: HostId,
    founders: usize,
    /// The number of cores of each node.
    cores: u16,
    /// The nodes' hosts, in the order of the numbers in the node IDs, which start at 1.
    hosts: RefCell<Vec<HostId>>,
    /// The client's lane. `None` while a call uses it.
    lane: RefCell<Option<Lane>>,
    /// How many keys [`World::new_keys`] has tried.
    keys_tried: Cell<u64>,
}

impl World {
    /// Starts the founders, with one core each.
    pub(super) fn form(seed: u64) -> Self {
        Self::form_with_cores(seed, 1)
    }

    pub(super) fn form_with_cores(seed: u64, cores: u16) -> Self {
        // A lost packet delays its connection for up to 400 ms, which would hide the pauses that are measured.
        let network = NetworkOptions { loss_chance: 0.0, ..healthy_network() };
        Self::form_in(seed, SimulationOptions { network, ..SimulationOptions::default() }, FOUNDERS, cores)
    }

    pub(super) fn form_in(seed: u64, options: SimulationOptions, founders: usize, cores: u16) -> Self {
        let simulation = Simulation::new(seed, options);
        let client = simulation.add_host("client");
        let world = Self {
            simulation,
            client,
            founders,
            cores,
            hosts: RefCell::default(),
            lane: RefCell::new(None),
            keys_tried: Cell::new(0),
        };
        (0..founders).for_each(|_| world.add_node());
        world.lane.replace(Some(world.new_lane()));
        world
    }

    pub(super) fn add_node(&self) {
        let number = self.hosts.borrow().len() + 1;
        let key = if number <= self.founders { "peers" } else { "join" };
        let founders: String =
            (1..=self.founders).map(|it| format!("  - address: \"{}\"\n", address(it))).collect();
        let config = process::config(&format!(
            "cluster_name: {CLUSTER_NAME}\nnode_id: node{number}\n{key}:\n{founders}data_directory: /data\n\
             port: 8080\nadvertised_address: \"{}\"\ninsecure: true\nsegment_bytes: 4MiB\n",
            address(number),
        ));
        let host = self.simulation.add_host(&format!("node{number}"));
        self.hosts.borrow_mut().push(host);
        process::start_infallible(
            &self.simulation,
            host,
            self.cores,
            config,
            self.simulation.random().next(),
        );
    }

    pub(super) fn hosts(&self) -> Vec<HostId> {
        self.hosts.borrow().clone()
    }

    /// The number of cores of all nodes.
    pub(super) fn core_count(&self) -> u64 {
        self.hosts.borrow().len() as u64 * u64::from(self.cores)
    }

    pub(super) fn kill(&self, member: &v1::MetaMember) {
        let position =
            (1..=self.hosts.borrow().len()).position(|number| address(number) == address_of(member));
        self.simulation.kill(self.hosts.borrow()[position.expect("every member was started here")]);
    }

    pub(super) fn now(&self) -> Duration {
        self.simulation.now()
    }

    pub(super) fn run_for(&self, time: Duration) {
        self.simulation.run_for(time);
    }

    fn new_lane(&self) -> Lane {
        let runtime = self.simulation.runtime(self.client);
        let options = Rc::new(ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: (1..=self.founders).map(address).collect(),
            policy: RetryPolicy::default(),
            timeout: CALL_TIMEOUT,
        });
        let shared = Shared::new(&runtime);
        Lane::new(runtime, self.simulation.random(), options, shared)
    }

    /// A new client that has the shard map. Its siblings share one connection to each core.
    pub(super) fn pooled_lane(&self) -> Lane {
        let mut lane =
            self.new_lane().pooled(Pool::new(self.simulation.runtime(self.client), "", BTreeMap::new()));
        let read = lane.run(CallKind::Read, 1, Request::ClusterRead(v1::ClusterRead::default()));
        self.simulation.drive(read).expect("the cluster is available");
        lane
    }

    fn try_call(&self, kind: CallKind, slice: u32, request: Request) -> Result<Response, Error> {
        let mut lane = self.lane.take().expect("calls do not overlap");
        let (lane, outcome) = self.simulation.block_on(self.client, move |_| async move {
            let outcome = lane.run(kind, slice, request).await;
            (lane, outcome)
        });
        self.lane.replace(Some(lane));
        outcome
    }

    /// Makes a call that must succeed.
    pub(super) fn call(&self, kind: CallKind, slice: u32, request: Request) -> Response {
        self.try_call(kind, slice, request).unwrap_or_else(|error| panic!("at {:?}: {error}", self.now()))
    }

    /// Repeats a change until the cluster accepts it.
    pub(super) fn change(&self, change: &Change) {
        let request =
            Request::ClusterChange(v1::ClusterChange { change: Some(change.clone()), ..Default::default() });
        for attempt in 1..=CHANGE_ATTEMPTS_MAX {
            let Err(error) = self.try_call(CallKind::Read, 1, request.clone()) else { return };
            assert!(attempt < CHANGE_ATTEMPTS_MAX, "{change:?} is never accepted: {error}");
            self.run_for(POLL_INTERVAL);
        }
    }

    pub(super) fn set(&self, setting: Setting, value: u64) {
        self.change(&Change::Setting(v1::ClusterSetting { setting: setting.number(), value }));
    }

    pub(super) fn state(&self) -> v1::MetaSnapshot {
        match self.call(CallKind::Read, 1, Request::ClusterRead(v1::ClusterRead::default())) {
            Response::ClusterRead(reply) => reply.state.expect("a reply has the state"),
            other => panic!("unexpected response: {other:?}"),
        }
    }

    /// The node and the core of each shard's leader, from the nodes that respond.
    pub(super) fn leaders(&self) -> BTreeMap<u32, (usize, u32)> {
        let nodes = self.hosts.borrow().len();
        self.simulation.block_on(self.client, move |runtime| async move {
            let mut leaders = BTreeMap::new();
            for node in 1..=nodes {
                let status =
                    node_status(&runtime, CLUSTER_NAME, &address(node), &mut None, CALL_TIMEOUT).await;
                let led =
                    status.into_iter().flat_map(|status| status.shards).filter(|it| it.role == "leader");
                leaders.extend(led.map(|replica| (replica.shard, (node, replica.core))));
            }
            leaders
        })
    }

    /// Waits until the state meets a condition and no job has run for `rest`. Returns the state, and the start of that
    /// quiet period.
    pub(super) fn await_rest(
        &self,
        what: &str,
        limit: Duration,
        rest: Duration,
        mut is_wanted: impl FnMut(&v1::MetaSnapshot) -> bool,
    ) -> (v1::MetaSnapshot, Duration) {
        let (deadline, mut since, mut jobs) = (self.now() + limit, self.now(), 0);
        loop {
            let state = self.state();
            let running = state.jobs.iter().filter(|job| is_active(job)).count();
            let (members, shards) = (state.members.len(), owners(&state).len());
            tracing::info!(at = ?self.now(), members, shards, running, jobs, "waiting for {what}");
            if !is_wanted(&state) || running > 0 || state.jobs_numbered != jobs {
                (since, jobs) = (self.now(), state.jobs_numbered);
            } else if self.now() >= since + rest {
                return (state, since);
            }
            assert!(
                self.now() < deadline,
                "not within {limit:?}: {what}; {members} members, {shards} shards, {running} of {jobs} jobs run"
            );
            self.run_for(POLL_INTERVAL);
        }
    }

    /// Returns `count` unused keys in a hash range.
    pub(super) fn new_keys(&self, count: usize, range: HashRange) -> Vec<Bytes> {
        let next = || Bytes::from(format!("load/{}", self.keys_tried.replace(self.keys_tried.get() + 1)));
        std::iter::repeat_with(next)
            .filter(|key| range.contains(KeyPlacement::HashTag.position(key)))
            .take(count)
            .collect()
    }

    /// Starts one client for each key. The client alternately writes and checks its key.
    pub(super) fn begin_load(&self, keys: Vec<Bytes>, period: Duration) -> Rc<Load> {
        let (load, clients) = (Rc::new(Load::default()), keys.len() as u32);
        for (client, key) in (0..).zip(keys) {
            let slice = slice_of(&key, SLICES);
            let pace = Pace { delay: period / clients * client, period };
            self.simulation.spawn_on(self.client, {
                let work = load.client(&self.simulation, self.new_lane(), (key, slice), pace);
                move |_| work
            });
        }
        load
    }

    pub(super) fn end_load(&self, load: &Load) {
        let (calls, failed) = load.end(&self.simulation).unwrap_or_else(|violations| panic!("{violations}"));
        assert!(calls > 0 && failed == 0, "{failed} calls failed, and {calls} succeeded");
    }

    /// Writes `keys` cold keys.
    pub(super) fn fill(&self, keys: usize) {
        for (key, value) in (0..keys).map(cold_pair) {
            self.call(
                WRITE,
                slice_of(&key, SLICES),
                Request::Put(v1::Put { key, value, ..Default::default() }),
            );
        }
    }

    pub(super) fn check_cold_keys(&self, keys: usize) {
        for (key, value) in (0..keys).map(cold_pair) {
            let get = Request::Get(v1::Get { key: key.clone(), ..Default::default() });
            let found = self.call(CallKind::Read, slice_of(&key, SLICES), get);
            assert!(
                matches!(&found, Response::Get(reply) if reply.value == value),
                "{key:?} holds {found:?}"
            );
        }
    }
}

/// The shards that own a hash range, in the order of the ring.
pub(super) fn owners(state: &v1::MetaSnapshot) -> Vec<(u32, HashRange)> {
    let shards = (0..).zip(&state.shards).skip(1);
    let owning = shards.filter(|(_, shard)| !shard.owns_nothing && !shard.replica_ids.is_empty());
    let starts = owning.map(|(number, shard)| (shard.arc_start, number)).collect();
    Ring::new(SLICES, starts).expect("the shards cover the ring").shards().collect()
}

pub(super) fn address_of(member: &v1::MetaMember) -> String {
    member.node.as_ref().map(|node| node.address.clone()).unwrap_or_default()
}

fn address(number: usize) -> String {
    format!("node{number}:8080")
}

fn cold_pair(number: usize) -> (Bytes, Bytes) {
    let key = Bytes::from(format!("cold/{number}"));
    let value = data::value(&key, "cold", COLD_VALUE_BYTES);
    (key, value)
}
