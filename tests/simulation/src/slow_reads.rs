//! Long reads on a slow disk, while their keys are overwritten.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::sim::{DiskControl, Random, Simulation};
use krita_runtime::{Runtime, TaskClass};
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::{LIMIT, NodeClient};

const KEYS: usize = 400;
const VALUE_BYTES: usize = 20 << 10;

/// The number of keys that one write changes.
const AT_ONCE: usize = 40;

/// How many times all keys are overwritten. The log can hold only a small part of that data.
const ROUNDS: u8 = 8;

/// The delay that is added to each disk operation.
const DISK_DELAY: Duration = Duration::from_millis(5);

/// Enough concurrent scans to exceed a core's memory for reads.
const SCANS: usize = 64;

/// Runs `script` against a node with one shard, small segments and no value cache, after writing every key once.
fn with_a_node<F: Future<Output = ()> + 'static>(
    seed: u64,
    script: impl FnOnce(NodeClient, DiskControl) -> F + 'static,
) {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max) = (1, 1, 1);
    (plan.segment_bytes, plan.checkpoint_after_bytes, plan.value_cache_bytes) = (1 << 20, 1 << 20, 0);
    let simulation = Simulation::new(seed, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    cluster.boot(0);
    let (address, client) = (cluster.addresses().remove(0), simulation.add_host("client"));
    let disk = simulation.disk(cluster.nodes[0].host);
    simulation.block_on(client, async move |runtime: Runtime| {
        let mut node = loop {
            match NodeClient::reach(&runtime, &address).await {
                Some(node) => break node,
                None => runtime.sleep(Duration::from_millis(100)).await,
            }
        };
        while !node.try_put("a", Bytes::from_static(b"value")).await {
            runtime.sleep(Duration::from_millis(100)).await;
        }
        write_all(&mut node, 0).await;
        script(node, disk).await;
    });
}

fn batch(operations: impl Iterator<Item = Wire>) -> Request {
    let operations = operations.map(|operation| v1::Operation { operation: Some(operation) }).collect();
    Request::Batch(v1::Batch { shard: 1, operations, timeout_ms: 60_000, ..v1::Batch::default() })
}

fn key(number: usize) -> Bytes {
    format!("{number:03}").into()
}

async fn write_all(node: &mut NodeClient, round: u8) {
    for first in (0..KEYS).step_by(AT_ONCE) {
        let put = |number| {
            let value = Bytes::from(vec![round; VALUE_BYTES]);
            Wire::Put(v1::OperationPut { key: key(number), value, condition: None })
        };
        let request = batch((first..first + AT_ONCE).map(put));
        let written = node.link.call(&node.runtime, &request, 6 * LIMIT).await;
        assert!(matches!(written, Ok(Response::Batch(_))), "{written:?}");
    }
}

/// A pending response.
type Awaited = Rc<RefCell<Option<Result<Response, Attempt>>>>;

/// Sends a request on a new connection.
async fn begin(node: &NodeClient, request: Request) -> Awaited {
    let (mut link, runtime, awaited) = (node.another_link().await, node.runtime.clone(), Awaited::default());
    let answer = awaited.clone();
    node.runtime.spawn(TaskClass::Foreground, "reader", async move {
        answer.replace(Some(link.call(&runtime, &request, 6 * LIMIT).await));
    });
    awaited
}

async fn end(node: &NodeClient, awaited: Awaited) -> Response {
    while awaited.borrow().is_none() {
        node.runtime.sleep(DISK_DELAY).await;
    }
    awaited.take().expect("the call has ended").expect("the request succeeds")
}

/// A batch of gets must return the values from its first lookup. A second lookup could find a key that is locked by a
/// transaction whose other writes are already visible.
///
/// # Panics
/// If it returns other values.
pub fn slow_batch_ignores_later_writes(seed: u64) {
    with_a_node(seed, |mut node, disk| async move {
        disk.slow(DISK_DELAY);
        let gets =
            batch((0..KEYS).map(|number| Wire::Get(v1::OperationGet { key: key(number), shared: false })));
        let gets = begin(&node, gets).await;
        // By then the batch has looked up its keys, but has read few of the values.
        node.runtime.sleep(10 * DISK_DELAY).await;
        for round in 1..=ROUNDS {
            write_all(&mut node, round).await;
        }
        let Response::Batch(reply) = end(&node, gets).await else { panic!("unexpected response") };
        let rounds: BTreeSet<u8> =
            reply.results.iter().filter_map(|result| result.value.first().copied()).collect();
        assert_eq!(rounds, BTreeSet::from([0]));
    });
}

/// A later page of a snapshot must come from its pinned view or be rejected, even if the view is released while the
/// page waits for memory. It must not come from the node's current state, which no quorum has confirmed as up to date.
///
/// # Panics
/// If the page comes from a later state.
pub fn waiting_page_reads_from_its_pinned_view(seed: u64) {
    with_a_node(seed, |mut node, disk| async move {
        // A large, quick read widens the admission window, so that enough scans start to exhaust the memory.
        let get = |number| Wire::Get(v1::OperationGet { key: key(number), shared: false });
        assert!(node.link.call(&node.runtime, &batch((KEYS..2 * KEYS).map(get)), LIMIT).await.is_ok());
        let scan = |scan_id| v1::Scan {
            shard: 1,
            items_max: 1,
            scan_id,
            of_moment: scan_id != 0,
            ..v1::Scan::default()
        };
        let first = node.link.call(&node.runtime, &Request::Scan(scan(1)), LIMIT).await;
        let Ok(Response::Scan(first)) = first else { panic!("no page: {first:?}") };
        assert!(node.try_put("000", Bytes::from_static(b"newer")).await);

        let mut others = node.another_link().await;
        disk.hang();
        let from_disk = Request::Scan(v1::Scan { start: key(1), ..scan(0) });
        others.send_without_reading(&vec![from_disk; SCANS]).await;
        node.runtime.sleep(Duration::from_millis(100)).await;
        let applied_index = first.applied_index;
        let page = begin(&node, Request::Scan(v1::Scan { applied_index, ..scan(1) })).await;
        node.runtime.sleep(Duration::from_millis(100)).await;
        let release = Request::Scan(v1::Scan { release: true, ..scan(1) });
        let released = node.link.call(&node.runtime, &release, LIMIT).await;
        assert!(released.is_ok() && page.borrow().is_none(), "{released:?}");
        disk.unhang();
        let Response::Scan(page) = end(&node, page).await else { panic!("unexpected response") };
        assert_eq!((page.held, page.applied_index), (true, applied_index));
    });
}
