//! A single node whose wrong clock is corrected. Its log time is then far ahead of the clock, or far behind.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::Runtime;
use krita_runtime::sim::{DiskControl, HostId, Random, Simulation};
use krita_tests::data::key_on;
use kritaclient::ErrorCode;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::{LIMIT, NodeClient};

pub(super) const SHARDS: u32 = 4;
const MINUTE: Duration = Duration::from_secs(60);

pub(super) struct SingleNode {
    /// Dropping this ends the simulation.
    simulation: Simulation,
    cluster: Cluster,
    client: HostId,
}

impl SingleNode {
    /// Starts a node whose clock is off by `wrong_by_ms`.
    pub(super) fn begin(seed: u64, wrong_by_ms: i64) -> Self {
        let mut plan = Plan::draw(&Random::new(7));
        (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (1, SHARDS, 1, 64 << 20);
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Cluster::new(&simulation, &plan);
        let client = simulation.add_host("client");
        simulation.step_wall_clock(cluster.nodes[0].host, wrong_by_ms);
        cluster.boot(0);
        Self { simulation, cluster, client }
    }

    /// Kills the node, steps its clock, and restarts it.
    pub(super) fn set_clock(&self, by_ms: i64) {
        self.cluster.kill(0);
        self.simulation.step_wall_clock(self.cluster.nodes[0].host, by_ms);
        self.cluster.boot(0);
    }

    /// The node's disk.
    pub(super) fn disk(&self) -> DiskControl {
        self.simulation.disk(self.cluster.nodes[0].host)
    }

    /// Runs a client script once all shards serve.
    pub(super) fn run_script<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        script: impl FnOnce(NodeClient, Runtime) -> F + 'static,
    ) -> T {
        self.run_on_shards(1..=SHARDS, script)
    }

    /// Like [`Self::run_script`], but waits for one shard only and writes to no other.
    pub(super) fn run_on_shard<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        shard: u32,
        script: impl FnOnce(NodeClient) -> F + 'static,
    ) -> T {
        self.run_on_shards(shard..=shard, |node, _| script(node))
    }

    fn run_on_shards<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        shards: std::ops::RangeInclusive<u32>,
        script: impl FnOnce(NodeClient, Runtime) -> F + 'static,
    ) -> T {
        let address = self.cluster.nodes[0].address.clone();
        self.simulation.block_on(self.client, async move |runtime: Runtime| {
            let until = runtime.now() + MINUTE;
            let mut node = loop {
                match NodeClient::reach(&runtime, &address).await {
                    Some(node) => break node,
                    None if runtime.now() > until => panic!("the node does not serve"),
                    None => runtime.sleep(Duration::from_millis(100)).await,
                }
            };
            for shard in shards {
                while !serves(&mut node, shard).await {
                    runtime.sleep(Duration::from_millis(100)).await;
                }
            }
            script(node, runtime).await
        })
    }
}

/// Whether the shard has a leader. Shard 1 must also accept a transaction. Other shards get only a read, so that their
/// logs stay unchanged.
async fn serves(node: &mut NodeClient, shard: u32) -> bool {
    let request = match shard {
        1 => transact(1, [get(1)]),
        _ => Request::Get(v1::Get { key: key(shard), ..v1::Get::default() }),
    };
    match node.link.call(&node.runtime, &request, LIMIT).await {
        Err(Attempt::Refused(error)) => !matches!(error.code, ErrorCode::NotReady | ErrorCode::Unavailable),
        answer => answer.is_ok(),
    }
}

pub(super) fn key(shard: u32) -> Bytes {
    key_on("key", shard, SHARDS, 0)
}

pub(super) fn put(shard: u32) -> Wire {
    Wire::Put(v1::OperationPut { key: key(shard), value: Bytes::from_static(b"value"), condition: None })
}

fn get(shard: u32) -> Wire {
    Wire::Get(v1::OperationGet { key: key(shard), shared: false })
}

pub(super) fn transact(coordinator: u32, operations: impl IntoIterator<Item = Wire>) -> Request {
    let operations = operations.into_iter().map(|operation| v1::Operation { operation: Some(operation) });
    let operations = operations.collect();
    Request::Transact(v1::Transact { shard: coordinator, operations, ..v1::Transact::default() })
}

/// The clock is an hour fast while some shards take writes. Once it is corrected, transactions and snapshots must
/// succeed without delay, even on shards whose log time is behind. The locks of interrupted transactions must be
/// released.
///
/// # Panics
/// If a request fails or is delayed.
pub fn corrected_fast_clock_delays_no_transaction(seed: u64) {
    let hour_ms = 60 * MINUTE.as_millis() as i64;
    let cluster = SingleNode::begin(seed, hour_ms);
    cluster.run_script(|mut node, _| async move {
        for shard in 1..SHARDS {
            let written = node.link.call(&node.runtime, &transact(shard, [put(shard)]), LIMIT).await;
            assert!(written.is_ok(), "{written:?}");
        }
    });
    cluster.set_clock(-hour_ms);
    cluster.run_script(|mut node, runtime| async move {
        let range = v1::OperationCheckRange { start: Bytes::from_static(b"none"), ..Default::default() };
        let range = v1::OperationCheckRange { end: Bytes::from_static(b"none0"), ..range };
        let take_snapshot = Request::Moment(v1::Moment { shard: SHARDS, ..v1::Moment::default() });
        for request in [
            transact(1, [put(1)]),
            transact(1, [put(1), put(2)]),
            transact(SHARDS, [put(SHARDS), put(1)]),
            transact(SHARDS, (1..=SHARDS).map(get)),
            transact(SHARDS, [put(SHARDS), Wire::CheckRange(range)]),
            take_snapshot,
        ] {
            let began = runtime.now();
            let answer = node.link.call(&runtime, &request, LIMIT).await;
            let took = runtime.now().since(began);
            assert!(answer.is_ok() && took < Duration::from_secs(1), "{request:?} took {took:?}: {answer:?}");
        }
    });
    // Kill the node at successive points of a transaction.
    for pause in (1..=20).map(|number| Duration::from_micros(250 * number)) {
        cluster.run_script(move |mut node, runtime| async move {
            node.link.send_without_reading(&[transact(1, [put(1), put(2), put(3)])]).await;
            runtime.sleep(pause).await;
        });
        cluster.set_clock(0);
        cluster.run_script(move |mut node, _| async move {
            for shard in 1..=3 {
                let put = v1::Put { key: key(shard), ..v1::Put::default() };
                let written = node.link.call(&node.runtime, &Request::Put(put), LIMIT).await;
                assert!(written.is_ok(), "{pause:?} after a transaction: {written:?}");
            }
        });
    }
}

/// Settles the write with this ID, which was sent `age` ago. Returns whether it was applied.
pub(super) async fn settle(node: &mut NodeClient, id: v1::RequestId, age: Duration) -> Result<bool, Attempt> {
    let settle = v1::Settle {
        shard: 1,
        request_id: Some(id),
        age_ms: age.as_millis() as u64,
        timeout_ms: 2_000,
        ..v1::Settle::default()
    };
    match node.link.call(&node.runtime, &Request::Settle(settle), LIMIT).await? {
        Response::Settle(reply) => Ok(reply.applied),
        other => panic!("unexpected response: {other:?}"),
    }
}

/// Returns the ID for a session's first write, with a registration deadline ten seconds ahead of log time.
pub(super) async fn first_request_id(session: u64, node: &mut NodeClient) -> v1::RequestId {
    let id = v1::RequestId {
        session,
        sequence: 1,
        lowest_unacknowledged: 1,
        register_until_ms: 1,
        ..Default::default()
    };
    match node.link.call(&node.runtime, &put_as(id), LIMIT).await {
        Err(Attempt::Refused(error)) if error.session_refused() => {
            v1::RequestId { register_until_ms: error.message.log_time_ms + 10_000, ..id }
        }
        other => panic!("expected a rejection of the expired registration: {other:?}"),
    }
}

fn put_as(id: v1::RequestId) -> Request {
    Request::Put(v1::Put { key: key(1), request_id: Some(id), ..v1::Put::default() })
}

/// A session's first write never reaches its shard, which may then have no leader for any length of time. During the
/// half minute after the session's registration deadline, log time proves that the write was not applied.
///
/// # Panics
/// If `Settle` does not report the write as not applied during that half minute, or does so outside it.
pub fn lost_first_write_is_settled_by_log_time(seed: u64) {
    let cluster = SingleNode::begin(seed, 0);
    cluster.run_script(|mut node, runtime| async move {
        let never_sent = first_request_id(7, &mut node).await;
        runtime.sleep(Duration::from_secs(12)).await;
        // With this age, the write could have been sent before the current leader was elected.
        let settled = settle(&mut node, never_sent, MINUTE).await;
        assert!(matches!(settled, Ok(false)), "{settled:?}");
        runtime.sleep(Duration::from_secs(30)).await;
        let settled = settle(&mut node, never_sent, 2 * MINUTE).await;
        match settled {
            Err(Attempt::Refused(error)) => assert_eq!(error.code, ErrorCode::UnknownOutcome, "{error:?}"),
            other => panic!("the outcome must be unknown by now: {other:?}"),
        }
    });
}

/// A write is applied while the clock is 25 minutes slow. A restart corrects the clock, so all sessions expire at once.
/// The node must not report that write as not applied. A write that never arrived is still reported as not applied,
/// once the leader has led for long enough.
///
/// # Panics
/// If either write is settled wrongly.
pub fn clock_jump_never_settles_an_applied_write_as_not_applied(seed: u64) {
    let slow_ms = 25 * MINUTE.as_millis() as i64;
    let cluster = SingleNode::begin(seed, -slow_ms);
    let id = cluster.run_script(|mut node, runtime| async move {
        let id = first_request_id(7, &mut node).await;
        let written = node.link.call(&runtime, &put_as(id), LIMIT).await;
        assert!(written.is_ok(), "{written:?}");
        id
    });
    let sent = cluster.simulation.now();
    cluster.set_clock(slow_ms);
    let simulation = cluster.simulation.clone();
    cluster.run_script(move |mut node, runtime| async move {
        let age = simulation.now() - sent + Duration::from_secs(1);
        let settled = settle(&mut node, id, age).await;
        match settled {
            Err(Attempt::Refused(error)) => assert_eq!(error.code, ErrorCode::UnknownOutcome, "{error:?}"),
            other => panic!("the write was applied, but is settled as {other:?}"),
        }
        runtime.sleep(Duration::from_secs(20)).await;
        let never_sent = v1::RequestId { session: 8, ..id };
        let settled = settle(&mut node, never_sent, Duration::from_secs(12)).await;
        assert!(matches!(settled, Ok(false)), "{settled:?}");
    });
}
