//! Storage quotas under faults and retries. Each function is a test, and panics if it fails.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join4};
use krita_proto::admin::is_active;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation;
use krita_runtime::Runtime;
use krita_runtime::sim::{HostId, Random, Simulation};
use kritaclient::protocol::message::{Request, Response};

use crate::adds::{operations, transaction};
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::sharding::scripts::{
    call, change, divide_second_slice, id_header, json_operation, key_in, new_id, post_batch, run, run_capped,
};
use crate::single_node::NodeClient;

const KEYS: u64 = 100;
/// The size of a key with its value. The values are too large to be stored inline.
const KEY_BYTES: u64 = 1_000;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);

/// How long a healthy cluster may take to measure a change.
const MEASURED_WITHIN: Duration = Duration::from_secs(1);

/// Three nodes, and a client.
struct World {
    /// Dropping this ends the simulation.
    simulation: Simulation,
    cluster: Cluster,
    client: HostId,
}

/// A tenant is exactly at its quota. While each node fails in turn, a shard splits and merges, and all nodes lose
/// power, its usage never changes and none of its puts is accepted. Its deletes then free exactly their bytes.
pub fn usage_survives_failures_and_transfers(seed: u64) {
    let world = World::form(seed);
    world.run(0, async |node| {
        for number in 0..KEYS {
            if number == KEYS / 2 {
                set_quota(node, "a/".into(), KEYS * KEY_BYTES).await;
            }
            call(node, put(key(number), None)).await.expect("the quota is not exceeded");
        }
        call(node, put("b/1".into(), None)).await.expect("the key has no quota");
        // The second interval lets the nodes store the commit index.
        node.runtime.sleep(3 * MEASURED_WITHIN).await;
        assert_eq!(call(node, put(key(0), None)).await.err(), Some(ErrorCode::QuotaExceeded));
    });
    for failed in 0..3 {
        world.cluster.kill(failed);
        world.run((failed + 1) % 3, stays_at_quota);
        world.cluster.boot(failed);
        world.run(failed, stays_at_quota);
    }
    let split = Change::Split(v1::ClusterSplit { shard: 1, position: None });
    for transfer in [split, Change::Merge(v1::ClusterMerge { shard: 3, neighbour: 2 })] {
        world.run(0, async move |node| {
            change(node, transfer).await;
            for attempt in 0.. {
                stays_at_quota(node).await;
                if !state(node).await.jobs.iter().any(is_active) {
                    break;
                }
                assert!(attempt < 20, "the transfer does not end");
            }
        });
    }
    (0..3).for_each(|node| world.cluster.power_cut(node));
    (0..3).for_each(|node| world.cluster.boot(node));
    world.run(0, async |node| {
        stays_at_quota(node).await;
        for number in 0..KEYS / 2 {
            let delete = v1::Delete { key: key(number), ..Default::default() };
            call(node, Request::Delete(delete)).await.expect("a delete is allowed");
        }
        node.runtime.sleep(2 * MEASURED_WITHIN).await;
        let quota = state(node).await.quotas.remove(0);
        assert_eq!((quota.used_bytes, quota.measured), (KEYS / 2 * KEY_BYTES, true));
        call(node, put(key(0), None)).await.expect("the quota has space again");
    });
}

/// The retry of an applied put or transaction succeeds although the quota is now exceeded. A rejection is not recorded,
/// so the rejected request succeeds once the quota is deleted.
pub fn retry_returns_the_first_outcome() {
    run(async |node| {
        let mut requests = Vec::new();
        for session in [1, 3] {
            requests.push(put(key_in(1), new_id(node, session).await));
            requests.push(transaction(new_id(node, session + 1).await, [put_operation(key_in(4))]));
        }
        let (applied, rejected) = requests.split_at(2);
        for request in applied {
            call(node, request.clone()).await.expect("there is no quota");
        }
        let version = version_of(node, key_in(1)).await;
        set_quota(node, "k".into(), 0).await;
        for (applied, rejected) in applied.iter().zip(rejected) {
            call(node, applied.clone()).await.expect("it was applied");
            assert_eq!(call(node, rejected.clone()).await.err(), Some(ErrorCode::QuotaExceeded));
        }
        assert_eq!(version_of(node, key_in(1)).await, version);
        change(node, Change::DeleteQuota("k".into())).await;
        node.runtime.sleep(POLL_INTERVAL).await;
        for request in rejected {
            call(node, request.clone()).await.expect("the quota is gone");
        }
    });
}

/// A write waits for a lock while its quota becomes exceeded, and is then retried. Both copies get the same outcome,
/// and that outcome is true, although the quota is raised as soon as the retry has its response.
pub fn retry_agrees_with_a_copy_that_waits_for_a_lock() {
    for kind in ["put", "patch", "transaction"] {
        run(async move |node| {
            set_quota(node, "k".into(), u64::MAX).await;
            let id = new_id(node, 1).await;
            let request = match kind {
                "put" => put(key_in(1), id),
                "patch" => {
                    let patch = v1::OperationPatch { key: key_in(1), patch: "{}".into(), condition: None };
                    let operations = operations([Operation::Patch(patch)]);
                    Request::Batch(v1::Batch { shard: 1, operations, request_id: id, ..Default::default() })
                }
                _ => transaction(id, [put_operation(key_in(1))]),
            };
            lock_for_a_second(node, key_in(1)).await;
            let locked = node.runtime.now();
            let mut other = NodeClient::reach(&node.runtime, &node.address).await.expect("the node serves");
            let retry = async {
                node.runtime.sleep(SECOND / 10).await;
                set_quota(node, "k".into(), 0).await;
                assert_eq!(version_of(node, key_in(1)).await, 0, "the first copy still waits");
                let error = call(node, request.clone()).await.err();
                let has_queued = node.runtime.now().since(locked) > SECOND / 2;
                assert!(has_queued, "the {kind} must wait for its first copy");
                set_quota(node, "k".into(), u64::MAX).await;
                error
            };
            let (first, retry) = join(call(&mut other, request.clone()), retry).await;
            assert_eq!([first.err(), retry], [Some(ErrorCode::QuotaExceeded); 2], "{kind}");
            assert_eq!(version_of(node, key_in(1)).await, 0, "{kind}");
        });
    }
}

/// A quota rejects another write while a put waits for a lock, and has space again before the lock ends. The put is
/// applied: only the rejection of its own retry could contradict that.
pub fn waiting_put_outlasts_the_rejection_of_another_write() {
    run(async |node| {
        set_quota(node, "k".into(), u64::MAX).await;
        let request = put(key_in(1), new_id(node, 1).await);
        lock_for_a_second(node, key_in(1)).await;
        let mut other = NodeClient::reach(&node.runtime, &node.address).await.expect("the node serves");
        let reject = async {
            node.runtime.sleep(SECOND / 10).await;
            set_quota(node, "k".into(), 0).await;
            assert_eq!(call(node, put(key_in(2), None)).await.err(), Some(ErrorCode::QuotaExceeded));
            set_quota(node, "k".into(), u64::MAX).await;
        };
        let (waiting, ()) = join(call(&mut other, request.clone()), reject).await;
        assert_eq!(waiting.err(), None);
        assert_ne!(version_of(node, key_in(1)).await, 0);
    });
}

/// Two copies of a write with an idempotency key wait for its key, with another lock between them. The first is
/// applied, and the quota becomes exceeded while the second still waits. Both get the same response.
pub fn waiting_retry_returns_the_outcome_of_its_idempotency_key() {
    for (kind, fields) in [("put", r#","value":"1""#), ("patch", r#","json":{"a":1},"create":true"#)] {
        run(async move |node| {
            set_quota(node, "k".into(), u64::MAX).await;
            let (runtime, operation) = (node.runtime.clone(), json_operation(kind, 1, fields));
            let rest = NodeClient::reach(&runtime, &node.address).await.expect("the node serves");
            let mut other = NodeClient::reach(&runtime, &node.address).await.expect("the node serves");
            lock_for_a_second(node, key_in(1)).await;
            let send = async |delay: Duration| {
                runtime.sleep(delay).await;
                (post_batch(&rest, "idempotency-key: 1", &operation).await, runtime.now())
            };
            let lock = async {
                runtime.sleep(SECOND / 4).await;
                lock_for_a_second(&mut other, key_in(1)).await;
            };
            let exceed = async {
                runtime.sleep(3 * SECOND / 2).await;
                set_quota(node, "k".into(), 0).await;
                runtime.now()
            };
            let (first, (), retry, exceeded) = join4(send(SECOND / 10), lock, send(SECOND / 2), exceed).await;
            assert!(first.1 < exceeded && exceeded < retry.1, "{kind}: {first:?} {exceeded:?} {retry:?}");
            assert_eq!((first.0.0, &retry.0), (200, &first.0), "{kind}");
            assert_ne!(version_of(node, key_in(1)).await, 0, "{kind}");
        });
    }
}

/// A REST batch is divided between two shards, and a quota rejects only its second part. While the writes of a batch
/// fail together, neither part is applied.
pub fn divided_batch_is_rejected_as_a_whole() {
    run_capped(Some(Feature::SeparateFailures.version() - 1), async |node| {
        divide_second_slice(node).await;
        let batch = [json_operation("delete", 3, ""), json_operation("put", 4, r#","value":"1""#)].join(",");
        let (applied, rejected) = (id_header(node, 1).await, id_header(node, 2).await);
        let first = post_batch(node, &applied, &batch).await;
        assert!(first.1.contains(r#""complete":true"#), "{first:?}");
        call(node, put(key_in(3), None)).await.expect("there is no quota");
        set_quota(node, key_in(4), 0).await;
        assert_eq!(post_batch(node, &applied, &batch).await, first);
        let (_, body) = post_batch(node, &rejected, &batch).await;
        assert_eq!(body.matches("QUOTA_EXCEEDED").count(), 2, "{body}");
        assert!(body.contains("a retry needs a new request ID"), "{body}");
        assert_ne!(version_of(node, key_in(3)).await, 0);
    });
}

/// Once the writes of a divided batch are sent alone, a quota rejects only its own. A retry applies only that one.
pub fn divided_batch_loses_only_its_rejected_write() {
    run(async |node| {
        divide_second_slice(node).await;
        let batch = [json_operation("delete", 3, ""), json_operation("put", 4, r#","value":"1""#)].join(",");
        let (applied, rejected) = (id_header(node, 1).await, id_header(node, 2).await);
        let first = post_batch(node, &applied, &batch).await;
        assert_eq!(first.0, 200, "{first:?}");
        let version = version_of(node, key_in(4)).await;
        call(node, put(key_in(3), None)).await.expect("there is no quota");
        set_quota(node, key_in(4), 0).await;
        assert_eq!(post_batch(node, &applied, &batch).await, first);
        assert_ne!(version_of(node, key_in(3)).await, 0);

        let (_, body) = post_batch(node, &rejected, &batch).await;
        assert_eq!(body.matches("QUOTA_EXCEEDED").count(), 1, "{body}");
        assert_eq!(version_of(node, key_in(3)).await, 0);
        assert_eq!(version_of(node, key_in(4)).await, version);

        call(node, put(key_in(3), None)).await.expect("the key has no quota");
        set_quota(node, key_in(4), u64::MAX).await;
        let (status, body) = post_batch(node, &rejected, &batch).await;
        assert_eq!(status, 200, "{body}");
        assert_ne!(version_of(node, key_in(3)).await, 0);
        assert!(version_of(node, key_in(4)).await > version);
    });
}

impl World {
    fn form(seed: u64) -> Self {
        let mut plan = Plan::draw(&Random::new(7));
        (plan.nodes, plan.joiners, plan.shards, plan.cores_max) = (3, 0, 2, 2);
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Cluster::new(&simulation, &plan);
        (0..3).for_each(|node| cluster.boot(node));
        Self { cluster, client: simulation.add_host("client"), simulation }
    }

    /// Runs a script as soon as a node accepts a connection.
    fn run(&self, node: usize, script: impl AsyncFnOnce(&mut NodeClient) + 'static) {
        let address = self.cluster.nodes[node].address.clone();
        self.simulation.block_on(self.client, async move |runtime: Runtime| {
            let until = runtime.now() + 60 * SECOND;
            loop {
                match NodeClient::reach(&runtime, &address).await {
                    Some(mut node) => return script(&mut node).await,
                    None => runtime.sleep(POLL_INTERVAL).await,
                }
                assert!(runtime.now() < until, "the node does not serve");
            }
        });
    }
}

/// Checks for a few seconds that every put is rejected, and that the usage is the limit.
async fn stays_at_quota(node: &mut NodeClient) {
    for number in 0..30 {
        let error = call(node, put(key(KEYS + number), None)).await.err();
        // A request that was forwarded to a node as it failed gets no response.
        assert!(matches!(error, Some(ErrorCode::QuotaExceeded | ErrorCode::UnknownOutcome)), "{error:?}");
        assert_eq!(state(node).await.quotas[0].used_bytes, KEYS * KEY_BYTES);
        node.runtime.sleep(SECOND / 10).await;
    }
}

/// Takes an advisory lock on a key of shard 1.
async fn lock_for_a_second(node: &mut NodeClient, key: Bytes) {
    let get = Operation::Get(v1::OperationGet { key, shared: false });
    let lock = Some(v1::LockRequest { lease_ms: 1_000, ..Default::default() });
    let hold = v1::Batch { shard: 1, operations: operations([get]), lock, ..Default::default() };
    call(node, Request::Batch(hold)).await.expect("the key is locked");
}

async fn set_quota(node: &mut NodeClient, prefix: Bytes, limit_bytes: u64) {
    change(node, Change::SetQuota(v1::MetaSetQuota { prefix, limit_bytes })).await;
    // The other cores learn of it by a message.
    node.runtime.sleep(POLL_INTERVAL).await;
}

async fn state(node: &mut NodeClient) -> v1::MetaSnapshot {
    match call(node, Request::ClusterRead(v1::ClusterRead::default())).await {
        Ok(Response::ClusterRead(reply)) => reply.state.expect("a reply has the state"),
        other => panic!("unexpected response: {other:?}"),
    }
}

async fn version_of(node: &mut NodeClient, key: Bytes) -> u64 {
    match call(node, Request::Get(v1::Get { key, ..Default::default() })).await {
        Ok(Response::Get(reply)) => reply.version,
        other => panic!("unexpected response: {other:?}"),
    }
}

fn key(number: u64) -> Bytes {
    format!("a/{number:03}").into()
}

fn put(key: Bytes, request_id: Option<v1::RequestId>) -> Request {
    let value = vec![7; KEY_BYTES as usize - key.len()].into();
    Request::Put(v1::Put { key, value, request_id, ..Default::default() })
}

fn put_operation(key: Bytes) -> Operation {
    Operation::Put(v1::OperationPut { key, value: "1".into(), condition: None })
}
