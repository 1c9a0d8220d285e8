//! Long reads on a slow disk, while their keys are overwritten.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::sim::{DiskControl, Random, SimRuntime, Simulation};
use krita_runtime::{Clock, Spawn, TaskClass};
use kritaclient::core::call::Attempt;
use kritaclient::core::message::{Request, Response};

use super::alone::{Alone, LIMIT};
use super::cluster::Cluster;
use super::plan::Plan;

const KEYS: usize = 400;
const VALUE_BYTES: usize = 20 << 10;

/// Keys that one write changes.
const AT_ONCE: usize = 40;

/// How often all keys are overwritten. The log holds much less than that.
const ROUNDS: u8 = 8;

/// The delay that is added to each disk operation.
const DISK_DELAY: Duration = Duration::from_millis(5);

/// Enough concurrent scans to exceed a core's memory for reads.
const SCANS: usize = 64;

/// Runs `script` against a node with one shard, small segments and no value cache, after writing every key once.
fn with_a_node<F: Future<Output = ()> + 'static>(
    seed: u64,
    script: impl FnOnce(Alone, DiskControl) -> F + 'static,
) {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max) = (1, 1, 1);
    (plan.segment_bytes, plan.checkpoint_after_bytes, plan.value_cache_bytes) = (1 << 20, 1 << 20, 0);
    let simulation = Simulation::new(seed, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    cluster.boot(0);
    let (address, client) = (cluster.addresses().remove(0), simulation.add_host("client"));
    let disk = simulation.disk(cluster.nodes[0].host);
    simulation.block_on(client, async move |runtime: SimRuntime| {
        let mut alone = loop {
            match Alone::reach(&runtime, &address).await {
                Some(alone) => break alone,
                None => runtime.sleep(Duration::from_millis(100)).await,
            }
        };
        while !alone.try_put("a", Bytes::from_static(b"value")).await {
            runtime.sleep(Duration::from_millis(100)).await;
        }
        write_all(&mut alone, 0).await;
        script(alone, disk).await;
    });
}

fn batch(operations: impl Iterator<Item = Wire>) -> Request {
    let operations = operations.map(|operation| v1::Operation { operation: Some(operation) }).collect();
    Request::Batch(v1::Batch { shard: 1, operations, timeout_ms: 60_000, ..v1::Batch::default() })
}

fn key(number: usize) -> Bytes {
    format!("{number:03}").into()
}

async fn write_all(alone: &mut Alone, round: u8) {
    for first in (0..KEYS).step_by(AT_ONCE) {
        let put = |number| {
            let value = Bytes::from(vec![round; VALUE_BYTES]);
            Wire::Put(v1::OperationPut { key: key(number), value, condition: None })
        };
        let request = batch((first..first + AT_ONCE).map(put));
        let written = alone.link.call(&alone.runtime, &request, 6 * LIMIT).await;
        assert!(matches!(written, Ok(Response::Batch(_))), "{written:?}");
    }
}

/// A pending response.
type Awaited = Rc<RefCell<Option<Result<Response, Attempt>>>>;

/// Sends a request on a new connection.
async fn begin(alone: &Alone, request: Request) -> Awaited {
    let (mut link, runtime, awaited) =
        (alone.another_link().await, alone.runtime.clone(), Awaited::default());
    let answer = awaited.clone();
    alone.runtime.spawn(TaskClass::Foreground, "reader", async move {
        answer.replace(Some(link.call(&runtime, &request, 6 * LIMIT).await));
    });
    awaited
}

async fn end(alone: &Alone, awaited: Awaited) -> Response {
    while awaited.borrow().is_none() {
        alone.runtime.sleep(DISK_DELAY).await;
    }
    awaited.take().expect("the call has ended").expect("the request succeeds")
}

/// A batch of gets must return the values from its first lookup. A second lookup could find a key that is locked by a
/// transaction whose other writes are already visible.
///
/// # Panics
/// If it returns other values.
pub fn a_batch_has_what_was_there_at_first(seed: u64) {
    with_a_node(seed, |mut alone, disk| async move {
        disk.slow(DISK_DELAY);
        let gets =
            batch((0..KEYS).map(|number| Wire::Get(v1::OperationGet { key: key(number), shared: false })));
        let gets = begin(&alone, gets).await;
        // By then the batch has looked up its keys, but has read few of the values.
        alone.runtime.sleep(10 * DISK_DELAY).await;
        for round in 1..=ROUNDS {
            write_all(&mut alone, round).await;
        }
        let Response::Batch(reply) = end(&alone, gets).await else { panic!("an answer of another kind") };
        let rounds: BTreeSet<u8> =
            reply.results.iter().filter_map(|result| result.value.first().copied()).collect();
        assert_eq!(rounds, BTreeSet::from([0]));
    });
}

/// A scan's later page must come from its pinned view or be rejected, even if the view is released while the page waits
/// for memory. No quorum has confirmed that the node's current state is up to date.
///
/// # Panics
/// If the page comes from a later state.
pub fn a_held_page_has_nothing_newer(seed: u64) {
    with_a_node(seed, |mut alone, disk| async move {
        let scan = |scan_id| v1::Scan { shard: 1, items_max: 1, scan_id, ..v1::Scan::default() };
        let first = alone.link.call(&alone.runtime, &Request::Scan(scan(1)), LIMIT).await;
        let Ok(Response::Scan(first)) = first else { panic!("no page: {first:?}") };
        assert!(alone.try_put("000", Bytes::from_static(b"newer")).await);

        let mut others = alone.another_link().await;
        disk.hang();
        let from_disk = Request::Scan(v1::Scan { start: key(1), ..scan(0) });
        others.only_send(&vec![from_disk; SCANS]).await;
        alone.runtime.sleep(Duration::from_millis(100)).await;
        let applied_index = first.applied_index;
        let page = begin(&alone, Request::Scan(v1::Scan { applied_index, ..scan(1) })).await;
        alone.runtime.sleep(Duration::from_millis(100)).await;
        let release = Request::Scan(v1::Scan { release: true, ..scan(1) });
        let released = alone.link.call(&alone.runtime, &release, LIMIT).await;
        assert!(released.is_ok() && page.borrow().is_none(), "{released:?}");
        disk.unhang();
        let Response::Scan(page) = end(&alone, page).await else { panic!("an answer of another kind") };
        assert_eq!((page.held, page.applied_index), (true, applied_index));
    });
}
