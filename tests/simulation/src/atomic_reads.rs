//! Runs [`krita_tests::atomic_reads`] with uneven delays, while leaders change and shards split and merge. A run is
//! short and does not wait for the cluster to recover, so that thousands of seeds are affordable.

use std::rc::Rc;
use std::time::Duration;

use krita_runtime::sim::{Latency, Random};
use krita_tests::atomic_reads::{AtomicReads, Database};
use kritaclient::core::message::{Request, Response};

use crate::Counts;
use crate::plan::Plan;
use crate::scenario::client::Client;
use crate::scenario::{Harness, Phase, Running};
use crate::sharding::Resharder;
use crate::trace::{self, EventLog};

const LOAD: Duration = Duration::from_millis(2_500);
const READERS: usize = 3;

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let event_log = EventLog::default();
    let resharder = Rc::new(Resharder::draw(seed));
    let counts = trace::listen(&event_log, shown, || {
        let plan = |plan: Plan| Plan { nodes: 3, joiners: 0, shards: 3, cores_max: 1, load: LOAD, ..plan };
        let harness = Harness::with_plan(seed, event_log.clone(), plan);
        run_on(if seed.is_multiple_of(2) { harness.resharded_by(resharder.clone()) } else { harness }, seed)
    })?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

fn run_on(mut harness: Harness, seed: u64) -> Result<Counts, String> {
    harness.start();
    // Only one pair of nodes is far apart. Every leader then commits several writes while a read crosses that link.
    let random = Random::new(seed ^ 0x7265_6164);
    let near = random.index(3);
    for offsets in [[1, 2], [2, 1]] {
        let [from, to] = offsets.map(|offset: usize| harness.run.cluster.nodes[(near + offset) % 3].host);
        let latency = Latency::fixed(Duration::from_millis(random.between(2, 50)));
        harness.run.simulation.network().set_link_latency(from, to, Some(latency));
    }
    let workload = Rc::new(AtomicReads::default());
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
    // A fault takes up most of a run. Without one, the operator still moves leaders.
    match seed.is_multiple_of(3) {
        true => harness.run.nemesis.run_with_some_faults(),
        false => harness.run.nemesis.wait_until(harness.run.simulation.now() + LOAD),
    }
    workload.check()?;
    harness.verdict()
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
