//! Snapshots next to writers, on a cluster with a slow link or with unavailable shards. Each public function is a test,
//! and panics if it fails. `counts` compares the delay of puts between clusters of different sizes.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node::meta::Setting;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::ring::HashRange;
use krita_proto::v1::{self, SnapshotCoverage};
use krita_runtime::sim::{HostId, Latency, Random, Simulation};
use krita_tests::data::key_on;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::parts::SnapshotViews;
use kritaclient::{Error, ErrorCode, RetryPolicy};

use crate::client::{ClientOptions, Lane, Shared};
use crate::cluster::{CLUSTER_NAME, Cluster};
use crate::plan::Plan;
use crate::sharding::set;
use crate::single_node::NodeClient;

const SHARDS: u32 = 5;
const TIMEOUT: Duration = Duration::from_secs(6);

/// The delay of the slow link, in one direction.
const DETOUR: Duration = Duration::from_millis(30);

struct World {
    simulation: Simulation,
    cluster: Cluster,
    client: HostId,
    /// The client's lane; `None` while a call uses it.
    lane: RefCell<Option<Lane>>,
}

/// A client that puts 1, 2, 3 and so on into its keys in turn. Each put starts after the previous one has returned.
#[derive(Default)]
struct Chain {
    /// The version of each put so far.
    versions: RefCell<Vec<u64>>,
    longest_put: Cell<Duration>,
}

/// The requests of a cut reach the shards at very different times. Each snapshot still has exactly the puts up to its
/// version, which are a prefix of their real-time order, and no put waits for much more than one round trip.
pub fn snapshot_has_a_prefix_of_consecutive_puts(seed: u64) {
    let world = World::form(seed, 3);
    let [near, far] = [0, 1].map(|node| world.cluster.nodes[node].host);
    let (network, mut slowest) = (world.simulation.network(), Duration::ZERO);
    let keys: Vec<Bytes> = (1..=SHARDS).map(key).collect();
    let chain = world.start_chain(keys.clone());
    let undisturbed = world.longest_put(&chain, || world.simulation.run_for(Duration::from_secs(1)));
    let disturbed = world.longest_put(&chain, || {
        for slice in (1..=SHARDS).cycle().take(15) {
            // The nodes would route around a link that stays slow.
            network.set_link_latency(near, far, Some(Latency::fixed(DETOUR)));
            let began = world.simulation.now();
            let snapshot =
                world.snapshot(slice, SnapshotCoverage::Ring, "").expect("every shard is available");
            slowest = slowest.max(world.simulation.now() - began);
            network.set_link_latency(near, far, None);
            let numbers = keys.iter().map(|key| world.read(&snapshot, key).expect("the view is pinned"));
            let numbers: Vec<u64> = numbers.map(|number| number.expect("every key is written")).collect();
            // Let the put that was in flight return its version.
            world.simulation.run_for(4 * DETOUR);
            let last =
                chain.versions.borrow().iter().take_while(|version| **version <= snapshot.version).count();
            let mut expected: Vec<u64> = (last as u64 + 1 - u64::from(SHARDS)..=last as u64).collect();
            expected.rotate_right(last % keys.len());
            assert_eq!(numbers, expected, "seed {seed}: version {}", snapshot.version);
        }
    });
    assert!(slowest >= DETOUR, "seed {seed}: no cut has crossed the slow link");
    assert!(disturbed <= undisturbed + 2 * DETOUR, "seed {seed}: {disturbed:?} instead of {undisturbed:?}");
}

/// Two of five nodes are cut off, so that some shards lose their quorum. Writers of the other shards do not notice the
/// snapshots, and only reads of the unavailable shards fail.
pub fn unavailable_shard_affects_only_its_own_keys(seed: u64) {
    let world = World::form(seed, 5);
    let (available, unavailable) = world.cut_off_two_nodes();
    let chain = world.start_chain(available.iter().map(|shard| key(*shard)).collect());
    let undisturbed = world.longest_put(&chain, || world.simulation.run_for(Duration::from_secs(1)));
    let disturbed = world.longest_put(&chain, || {
        let complete = world.snapshot(available[0], SnapshotCoverage::Ring, "");
        assert!(matches!(complete, Err(Error::Unavailable(_))), "a released client gets no partial snapshot");

        let snapshot =
            world.snapshot(available[0], SnapshotCoverage::Available, "").expect("some shards serve");
        let missing = snapshot.parts.iter().filter(|part| part.held_by == 0);
        assert_eq!(missing.map(|part| part.shard_number).collect::<Vec<_>>(), unavailable);
        for shard in 1..=SHARDS {
            let read = world.read(&snapshot, &key(shard)).map(|number| number.is_some());
            let expected = if available.contains(&shard) { Ok(true) } else { Err(ErrorCode::SnapshotEnded) };
            assert_eq!(read.map_err(|error| error.code()), expected, "shard {shard}");
        }
    });
    let bound = undisturbed + Duration::from_millis(25);
    assert!(disturbed <= bound, "seed {seed}: {disturbed:?} instead of {undisturbed:?}");
}

/// A snapshot inside a hash tag is complete although other shards have no quorum, and serves no other key.
pub fn snapshot_inside_a_tag_needs_only_its_shard(seed: u64) {
    let world = World::form(seed, 5);
    let (available, _) = world.cut_off_two_nodes();
    let ring = world.lane.borrow().as_ref().and_then(Lane::ring).expect("the client has a map");
    let mut prefixes = (0..u32::MAX).map(|number| format!("order/{{{number}}}/"));
    let prefix = prefixes.find(|prefix| ring.shard_of(prefix.as_bytes()) == available[0]).expect("a tag");
    let inside = Bytes::from(format!("{prefix}1"));
    world.put(&inside, 1).expect("the shard serves");
    let snapshot = world.snapshot(available[0], SnapshotCoverage::Range, &prefix).expect("the shard serves");
    let later = world.put(&inside, 2).expect("the shard serves");
    assert!(snapshot.parts.len() == 1 && (1..later).contains(&snapshot.version), "{snapshot:?}");
    assert_eq!(world.read(&snapshot, &inside).ok(), Some(Some(1)));
    let same_tag = Bytes::from(prefix.replace("order", "cart"));
    assert!(matches!(world.read(&snapshot, &same_tag), Err(Error::InvalidRequest(_))));
}

fn key(shard: u32) -> Bytes {
    key_on("chain/", shard, SHARDS, 0)
}

fn put(key: &Bytes, number: u64) -> Request {
    Request::Put(v1::Put { key: key.clone(), value: number.to_string().into(), ..Default::default() })
}

fn version_of(response: Response) -> u64 {
    match response {
        Response::Write(reply) => reply.version,
        other => panic!("unexpected response: {other:?}"),
    }
}

impl World {
    fn form(seed: u64, nodes: usize) -> Self {
        let plan = Plan {
            nodes,
            shards: SHARDS,
            cores_max: 2,
            segment_bytes: 4 << 20,
            checkpoint_after_bytes: 64 << 20,
            has_uneven_timeouts: false,
            wall_clock_error_max: Duration::from_millis(2),
            ..Plan::draw(&Random::new(seed))
        };
        let mut options = plan.options();
        // A lost packet delays its connection for up to 400 ms, which would hide the delays that are measured.
        options.network.loss_chance = 0.0;
        let simulation = Simulation::new(seed, options);
        let cluster = Cluster::new(&simulation, &plan);
        (0..nodes).for_each(|node| cluster.boot(node));
        let client = simulation.add_host("client");
        simulation.run_for(Duration::from_secs(15));
        let options = Rc::new(ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes: cluster.addresses().split_off(nodes - 1),
            policy: RetryPolicy::default(),
            timeout: TIMEOUT,
        });
        let runtime = simulation.runtime(client);
        let shared = Shared::new(&runtime);
        let lane = RefCell::new(Some(Lane::new(runtime, simulation.random(), options, shared)));
        let world = Self { simulation, cluster, client, lane };
        // A transfer of a leadership would delay puts too.
        world.call(async |lane| set(lane, Setting::Balance, 0).await);
        world
    }

    fn call<T: 'static>(&self, script: impl AsyncFnOnce(&mut Lane) -> T + 'static) -> T {
        let mut lane = self.lane.take().expect("calls do not overlap");
        let (result, lane) =
            self.simulation.block_on(self.client, move |_| async move { (script(&mut lane).await, lane) });
        self.lane.replace(Some(lane));
        result
    }

    fn put(&self, key: &Bytes, number: u64) -> Result<u64, Error> {
        let (key, kind) = (key.clone(), CallKind::Write { condition_is_remembered: true });
        self.call(async move |lane| {
            let slice = lane.ring().expect("the client has a map").slice_of(&key);
            lane.run(kind, slice, put(&key, number)).await.map(version_of)
        })
    }

    /// Isolates nodes 1 and 2. Returns the shards that still accept a put, and the others.
    fn cut_off_two_nodes(&self) -> (Vec<u32>, Vec<u32>) {
        self.cluster.nodes[..2].iter().for_each(|node| self.simulation.network().isolate(node.host));
        self.simulation.run_for(Duration::from_secs(5));
        let shards: (Vec<u32>, Vec<u32>) = (1..=SHARDS).partition(|shard| self.put(&key(*shard), 0).is_ok());
        assert!(!shards.0.is_empty() && !shards.1.is_empty(), "{shards:?}");
        shards
    }

    /// Takes a snapshot of a prefix through the leader of a slice.
    fn snapshot(
        &self,
        slice: u32,
        coverage: SnapshotCoverage,
        prefix: &str,
    ) -> Result<v1::MomentReply, Error> {
        let (start, end) = (Bytes::from(prefix.to_owned()), prefix_end(prefix.as_bytes()));
        let request = v1::Moment { shard: slice, start, end, timeout_ms: 0, coverage: coverage.into() };
        match self.call(async move |lane| lane.run(CallKind::Read, slice, Request::Moment(request)).await)? {
            Response::Moment(reply) => Ok(reply),
            other => panic!("unexpected response: {other:?}"),
        }
    }

    /// Reads a key's number from a snapshot, as the client library does.
    fn read(&self, snapshot: &v1::MomentReply, key: &Bytes) -> Result<Option<u64>, Error> {
        let views = SnapshotViews::new(snapshot).expect("the reply is valid");
        let page = v1::Scan { start: key.clone(), end: successor(key), keep: true, ..Default::default() };
        self.call(async move |lane| {
            let position = HashRange::at(lane.ring().expect("the client has a map").position(&page.start));
            views.check_readable(position)?;
            let scan = views.requests(position, &page).remove(0);
            let Response::Scan(page) = lane.run(CallKind::Read, scan.shard, Request::Scan(scan)).await?
            else {
                panic!("unexpected response to a scan");
            };
            Ok(page.items.first().map(|item| String::from_utf8_lossy(&item.value).parse().expect("a number")))
        })
    }

    /// Starts a chain of puts through the last node, and lets that node open its connections. The chain has no lane,
    /// because a lane's own pauses would count as delays.
    fn start_chain(&self, keys: Vec<Bytes>) -> Rc<Chain> {
        let (chain, simulation) = (Rc::<Chain>::default(), self.simulation.clone());
        let (shared, count) = (chain.clone(), keys.len());
        let address = self.cluster.addresses().pop().expect("the cluster has nodes");
        self.simulation.spawn_on(self.client, move |runtime| async move {
            let mut node = NodeClient::reach(&runtime, &address).await.expect("the node serves");
            for (number, key) in (1..).zip(keys.iter().cycle()) {
                let began = simulation.now();
                let response = node.link.call(&runtime, &put(key, number), TIMEOUT).await;
                let version = version_of(response.expect("every put succeeds"));
                shared.versions.borrow_mut().push(version);
                shared.longest_put.update(|longest| longest.max(simulation.now() - began));
            }
        });
        assert!(self.simulation.run_until(4 * TIMEOUT, || chain.versions.borrow().len() >= 2 * count));
        chain
    }

    /// The highest latency of the chain's puts during `event`.
    fn longest_put(&self, chain: &Chain, event: impl FnOnce()) -> Duration {
        chain.longest_put.take();
        event();
        let puts = chain.versions.borrow().len();
        assert!(self.simulation.run_until(TIMEOUT, || chain.versions.borrow().len() > puts));
        chain.longest_put.get()
    }
}
