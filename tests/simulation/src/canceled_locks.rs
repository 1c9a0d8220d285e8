//! Clients disconnect while their reads for update wait, on each front end and each node.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::sim::{Random, Simulation};
use krita_runtime::{Runtime, timeout};
use krita_tests::data::key_on;
use kritaclient::protocol::message::{Request, Response};

use crate::cluster::Cluster;
use crate::grpc::GrpcClient;
use crate::plan::Plan;
use crate::single_node::{LIMIT, NodeClient};

const SHARDS: u32 = 2;

/// The longest lease. A request that gets its lock within [`PATIENCE`] has not waited for one to expire.
const LEASE_MS: u32 = 6_000;
const PATIENCE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum Waiter {
    /// With the owner id 0, the leader chooses one.
    Native {
        id: u64,
    },
    Grpc,
    Rest,
}

/// The key on shard 2 is busy. An HTTP client also asks for the key on shard 1, which it gets before it waits.
///
/// # Panics
/// If a key stays locked for a client that has disconnected.
pub fn disconnected_waiter_holds_no_lock(seed: u64) {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max) = (3, SHARDS, 2);
    let simulation = Simulation::new(seed, plan.options());
    let cluster = Cluster::new(&simulation, &plan);
    (0..3).for_each(|position| cluster.boot_on(position, 2));
    simulation.run_for(Duration::from_secs(20));
    let addresses = cluster.addresses();
    simulation.block_on(simulation.add_host("client"), async move |runtime: Runtime| {
        for (id, address) in (1..).zip(&addresses[..3]) {
            let mut node = NodeClient::reach(&runtime, address).await.expect("the node runs");
            for waiter in [Waiter::Native { id }, Waiter::Native { id: 0 }, Waiter::Grpc, Waiter::Rest] {
                let holder = send(&mut node, 2, lock(0)).await.expect("the key is free");
                assert!(
                    timeout(&runtime, PATIENCE, wait(&node, waiter)).await.is_err(),
                    "{waiter:?} must wait"
                );
                runtime.sleep(PATIENCE).await;
                release(&mut node, 2, holder).await;
                for shard in 1..=SHARDS {
                    let owner = send(&mut node, shard, lock(0)).await;
                    let owner =
                        owner.unwrap_or_else(|| panic!("{waiter:?} at {address} locks shard {shard}"));
                    release(&mut node, shard, owner).await;
                }
            }
        }
    });
}

/// Requests the busy key on a new connection, which closes when the future is dropped.
async fn wait(node: &NodeClient, waiter: Waiter) {
    let connect = async || node.runtime.connect(&node.address, LIMIT).await.expect("the node runs");
    match waiter {
        Waiter::Native { id } => {
            drop(node.another_link().await.call(&node.runtime, &batch(2, lock(id)), LIMIT).await)
        }
        Waiter::Grpc => {
            let request =
                v1::KeyBatch { operations: vec![get(1), get(2)], lock: Some(lock(0)), ..Default::default() };
            GrpcClient::default().call(&mut connect().await, "/krita.v1.Krita/Batch", &request).await;
        }
        Waiter::Rest => {
            let keys = [1, 2].map(|shard| format!(r#"{{"key":"{}"}}"#, key(shard).escape_ascii())).join(",");
            let body = format!(r#"{{"keys":[{keys}],"lease_ms":{LEASE_MS}}}"#);
            let head = "POST /v1/locks HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
            let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            let mut stream = connect().await;
            stream.write_all(request.as_bytes()).await.expect("the node reads");
            drop(stream.read(&mut [0]).await);
        }
    }
}

/// Returns the owner if the lock is granted promptly.
async fn send(node: &mut NodeClient, shard: u32, lock: v1::LockRequest) -> Option<v1::LockOwner> {
    let Ok(Response::Batch(reply)) = node.link.call(&node.runtime, &batch(shard, lock), PATIENCE).await
    else {
        return None;
    };
    reply.lock_owner
}

async fn release(node: &mut NodeClient, shard: u32, owner: v1::LockOwner) {
    send(node, shard, v1::LockRequest { owner: Some(owner), release: true, ..Default::default() }).await;
}

fn lock(id: u64) -> v1::LockRequest {
    v1::LockRequest {
        owner: Some(v1::LockOwner { began_ms: 0, id }),
        lease_ms: LEASE_MS,
        ..Default::default()
    }
}

fn batch(shard: u32, lock: v1::LockRequest) -> Request {
    Request::Batch(v1::Batch {
        shard,
        operations: vec![get(shard)],
        lock: Some(lock),
        timeout_ms: LEASE_MS,
        ..Default::default()
    })
}

fn get(shard: u32) -> v1::Operation {
    v1::Operation { operation: Some(Wire::Get(v1::OperationGet { key: key(shard), shared: false })) }
}

fn key(shard: u32) -> Bytes {
    key_on("account", shard, SHARDS, 0)
}
