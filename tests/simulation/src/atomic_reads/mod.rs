//! Runs [`krita_tests::atomic_reads`] with uneven delays, while leaders change and shards split and merge. A run is
//! short and does not wait for the replicas to become equal, so that thousands of seeds are affordable.

mod hot_keys;

use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::sim::{HostId, Latency};
use krita_tests::atomic_reads::{AtomicReads, Database};
use kritaclient::protocol::message::{Request, Response};

use crate::Counts;
use crate::plan::Plan;
use crate::scenario::client::Client;
use crate::scenario::{Harness, Phase, Running};
use crate::sharding::{owning_shards, read_state, send};
use crate::trace::{self, EventLog};

const LOAD: Duration = Duration::from_millis(1_200);
const SHARDS: u32 = 3;
const READERS: usize = 3;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest wait for a transfer or a recovery. Other scenarios check liveness, so a run then just continues.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A run ends with this many atomic reads after its faults and its transfer.
const FINAL_READS: u64 = 10;

/// The clients of a run.
#[derive(Clone, Copy, Debug)]
pub enum Workload {
    /// Those of [`krita_tests::atomic_reads`].
    Tokens,
    /// Scans and queries of hot counters, and racing writes under a unique index.
    HotKeys,
}

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(workload: Workload, seed: u64, shown: bool) -> Result<Counts, String> {
    let event_log = EventLog::default();
    let counts = trace::listen(&event_log, shown, || {
        let plan =
            |plan: Plan| Plan { nodes: 3, joiners: 0, shards: SHARDS, cores_max: 1, load: LOAD, ..plan };
        run_on(Harness::with_plan(seed, event_log.clone(), plan), workload, seed)
    })?;
    Ok([counts, event_log.read_paths()].into_iter().sum())
}

fn run_on(mut harness: Harness, workload: Workload, seed: u64) -> Result<Counts, String> {
    let resharding = Running::default();
    if seed.is_multiple_of(4) {
        // Most of a split is spent on adding replicas, which is cheaper without the clients.
        (0..3).for_each(|node| harness.run.cluster.boot(node));
        harness.spawn(&resharding, begin_split);
        run_until(&mut harness, || resharding.get() == 0);
    }
    harness.start();
    if seed % 4 == 2 {
        harness.spawn(&resharding, begin_merge);
    }
    if seed.is_multiple_of(2) {
        harness.spawn(&resharding, await_handover);
    }
    let hosts = [0_usize, 1, 2].map(|node| harness.run.cluster.nodes[node].host);
    harness.spawn(&Running::default(), move |client| delay_links(client, hosts));
    let tokens = Rc::new(AtomicReads::default());
    match workload {
        Workload::Tokens => spawn_token_clients(&harness, &tokens),
        Workload::HotKeys => hot_keys::spawn(&harness),
    }
    // A fault takes up most of a run. Without one, the operator still moves leaders.
    let has_faults = seed.is_multiple_of(3);
    if has_faults {
        harness.run.nemesis.run_with_some_faults();
    } else {
        harness.run.nemesis.wait_until(harness.run.simulation.now() + LOAD);
        run_until(&mut harness, || resharding.get() == 0);
    }
    let world = harness.world.clone();
    let reads = || world.counts.borrow().get("atomic reads");
    let wanted = reads() + FINAL_READS;
    run_until(&mut harness, || reads() >= wanted);
    if has_faults && reads() >= wanted {
        world.counts.borrow_mut().add("recoveries", 1);
    }
    tokens.check()?;
    harness.verdict()
}

fn spawn_token_clients(harness: &Harness, workload: &Rc<AtomicReads>) {
    for role in 0..2 + READERS {
        let workload = workload.clone();
        harness.spawn(&Running::default(), move |mut client| async move {
            match role {
                0 => workload.write(&mut client).await,
                1 => workload.stamp(&mut client).await,
                _ => workload.read(&mut client).await,
            }
        });
    }
}

pub(crate) fn run_until(harness: &mut Harness, is_done: impl Fn() -> bool) {
    let deadline = harness.run.simulation.now() + WAIT_MAX;
    while !is_done() && harness.run.simulation.now() < deadline {
        harness.run.nemesis.settle(POLL_INTERVAL);
    }
}

/// Keeps one pair of nodes far apart, so that every leader commits several writes while a read crosses that link. The
/// pair changes before its nodes would take a detour through the third.
pub(crate) async fn delay_links(client: Client, mut hosts: [HostId; 3]) {
    let simulation = &client.worker.scene.simulation;
    while client.is_running() {
        hosts.rotate_left(1);
        let set_latency = |latency: Option<Duration>| {
            for (from, to) in [(hosts[0], hosts[1]), (hosts[1], hosts[0])] {
                simulation.network().set_link_latency(from, to, latency.map(Latency::fixed));
            }
        };
        set_latency(Some(Duration::from_millis(client.random().between(2, 50))));
        client.pause(150, 250).await;
        set_latency(None);
    }
}

/// Starts a split, and waits until the new shard has its second replica.
pub(crate) async fn begin_split(mut client: Client) {
    let lane = &mut client.worker.lane;
    while !send(lane, Change::Split(v1::ClusterSplit { shard: 1, position: None })).await {
        lane.runtime.sleep(POLL_INTERVAL).await;
    }
    while read_state(lane).await.shards.get(SHARDS as usize + 1).is_none_or(|it| it.replica_ids.len() < 2) {
        lane.runtime.sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn begin_merge(mut client: Client) {
    client.pause(200, 600).await;
    send(&mut client.worker.lane, Change::Merge(v1::ClusterMerge { shard: 2, neighbour: 0 })).await;
}

/// Counts a split or a merge, unless its range had moved before the clients began.
pub(crate) async fn await_handover(mut client: Client) {
    let mut shards = owning_shards(&mut client.worker.lane).await.len();
    while shards == SHARDS as usize {
        client.sleep(POLL_INTERVAL).await;
        shards = owning_shards(&mut client.worker.lane).await.len();
        client.add("splits", (shards > SHARDS as usize).into());
        client.add("merges", (shards < (SHARDS as usize)).into());
    }
}

impl Database for Client {
    async fn read(&mut self, slice: u32, request: Request) -> Option<Response> {
        Client::read(self, slice, request).await.ok()
    }

    async fn write(&mut self, slice: u32, request: Request) -> Option<Response> {
        Client::write(self, slice, request).await.ok()
    }

    async fn pause_ms(&mut self, milliseconds: u64) {
        self.sleep(Duration::from_millis(milliseconds)).await;
    }

    fn slice_of(&self, key: &[u8]) -> u32 {
        self.shard_of(key)
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random().index(bound)
    }

    fn count(&mut self, event: &'static str) {
        self.add(event, 1);
    }

    fn is_running(&self) -> bool {
        self.phase() < Phase::Quiet
    }
}
