//! Counts the hops of gRPC and REST calls for single keys: forwards to other nodes, and messages between cores.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::io::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_proto::v1;
use krita_runtime::Stream;
use krita_runtime::sim::HostId;
use prost::Message as _;

use super::cluster::{Cluster, TIMEOUT, address};
use super::{Size, UNTAGGED};
use crate::grpc::GrpcClient;

const KEYS: usize = 240;

/// Large enough for h2 to write a response in several parts.
const VALUE_BYTES: usize = 4096;

const CROWD: usize = 48;

/// The time in which the shards of a failed node elect new leaders.
const SETTLES_WITHIN: Duration = Duration::from_secs(5);

/// The node that receives the calls.
const ENTRY: HostId = HostId(0);

/// What a number of calls has caused.
#[derive(Clone, Copy, Debug)]
pub struct Hops {
    /// The number of calls.
    pub calls: u64,
    /// Requests from one node to another.
    pub forwards: u64,
    /// Messages between the cores of any node, including those of its upkeep.
    pub mesh_messages: u64,
    /// The nodes' writes to the clients' connections.
    pub writes: u64,
}

/// The hops of each kind of traffic. Unless stated otherwise, it is sent to one node by one gRPC client.
#[derive(Clone, Copy, Debug)]
pub struct HopCounts {
    /// Puts of keys that other nodes lead, of which the node has a replica or not.
    pub remote_puts: Hops,
    /// Gets of those keys.
    pub remote_gets: Hops,
    /// Gets of keys that the node leads.
    pub local_gets: Hops,
    /// The same by many clients at once.
    pub concurrent_local_gets: Hops,
    /// REST gets of all keys, by a client that follows the routing hints and starts without any.
    pub hinted_gets: Hops,
    /// The number of shards that other nodes lead.
    pub remote_shards: u64,
}

type Connection = (GrpcClient, Stream);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Put,
    Get,
}

/// Forms a cluster of at least four nodes, and measures it. Finally, checks that calls survive the loss of a leader.
///
/// # Panics
/// If a call fails or returns a wrong value.
pub fn measure(seed: u64, size: Size) -> HopCounts {
    let cluster = &Cluster::form(seed, size).0;
    let keys: Vec<String> = (0..KEYS).map(|number| format!("{UNTAGGED}{number}")).collect();
    let (local, remote): (Vec<String>, Vec<String>) =
        keys.iter().cloned().partition(|key| cluster.leader_of(key).host == ENTRY);
    let (mut one, mut crowd) = (connect(cluster, 1), connect(cluster, CROWD));
    // These calls open the direct links, and complete the setup of the connections.
    call(cluster, &mut one, Method::Put, &keys);
    call(cluster, &mut one, Method::Get, &keys);
    call(cluster, &mut crowd, Method::Get, &local[..2]);
    let remote_shards: std::collections::BTreeSet<u32> =
        remote.iter().map(|key| cluster.ring().shard_of(key.as_bytes())).collect();
    let counts = HopCounts {
        remote_puts: call(cluster, &mut one, Method::Put, &remote),
        remote_gets: call(cluster, &mut one, Method::Get, &remote),
        local_gets: call(cluster, &mut one, Method::Get, &local),
        concurrent_local_gets: call(cluster, &mut crowd, Method::Get, &local[..8]),
        hinted_gets: follow_hints(cluster, &keys),
        remote_shards: remote_shards.len() as u64,
    };
    cluster.simulation.kill(cluster.leader_of(&remote[0]).host);
    cluster.simulation.run_for(SETTLES_WITHIN);
    call(cluster, &mut one, Method::Get, &keys);
    counts
}

fn connect(cluster: &Cluster, count: usize) -> Vec<Connection> {
    cluster.simulation.block_on(cluster.rest_client, move |runtime| async move {
        let mut connections = Vec::new();
        for _ in 0..count {
            let stream = runtime.connect(&address(ENTRY), TIMEOUT).await.expect("the node listens");
            connections.push((GrpcClient::default(), stream));
        }
        connections
    })
}

/// Makes one call for each key on each connection.
fn call(cluster: &Cluster, connections: &mut Vec<Connection>, method: Method, keys: &[String]) -> Hops {
    let (mut taken, keys) = (std::mem::take(connections), keys.to_vec());
    let calls = taken.len() * keys.len();
    cluster.traffic.reset();
    *connections = cluster.simulation.block_on(cluster.rest_client, move |_| async move {
        join_all(taken.iter_mut().map(|connection| call_each(connection, method, &keys))).await;
        taken
    });
    recorded(cluster, calls)
}

async fn call_each((client, stream): &mut Connection, method: Method, keys: &[String]) {
    for key in keys {
        let value = key.bytes().cycle().take(VALUE_BYTES).collect::<Vec<u8>>();
        if method == Method::Put {
            let put = v1::Put { key: key.clone().into(), value: value.into(), ..Default::default() };
            client.call(stream, "/krita.v1.Krita/Put", &put).await.expect("the put succeeds");
        } else {
            let get = v1::Get { key: key.clone().into(), ..Default::default() };
            let reply = client.call(stream, "/krita.v1.Krita/Get", &get).await.expect("the get succeeds");
            assert_eq!(v1::GetReply::decode(reply.as_slice()).expect("a valid reply").value, value);
        }
    }
}

fn follow_hints(cluster: &Cluster, keys: &[String]) -> Hops {
    let (ring, keys) = (cluster.ring().clone(), keys.to_vec());
    cluster.traffic.reset();
    cluster.simulation.block_on(cluster.rest_client, move |runtime| async move {
        let mut hints: Vec<(Range<u128>, String)> = Vec::new();
        for key in keys {
            let position = u128::from(ring.position(key.as_bytes()));
            let known = hints.iter().find(|(range, _)| range.contains(&position));
            let to = known.map_or_else(|| address(ENTRY), |(_, address)| address.clone());
            let mut stream = runtime.connect(&to, TIMEOUT).await.expect("the node listens");
            let request = format!(
                "GET /v1/kv/{key} HTTP/1.1\r\nhost: node\r\nkrita-routing: node\r\nconnection: close\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await.expect("the node reads");
            let mut response = String::new();
            stream.read_to_string(&mut response).await.expect("the node responds");
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            if let Some(hint) = response.lines().find_map(|line| line.strip_prefix("krita-leader: ")) {
                let field =
                    |name: &str| hint.split(", ").find_map(|it| it.strip_prefix(name)).expect("a field");
                let number = |name: &str| u128::from_str_radix(field(name), 16).expect("a position");
                hints.push((number("first=")..number("last=") + 1, field("address=").to_owned()));
            }
        }
    });
    recorded(cluster, KEYS)
}

fn recorded(cluster: &Cluster, calls: usize) -> Hops {
    let traffic = &cluster.traffic;
    Hops {
        calls: calls as u64,
        forwards: traffic.frames_with(UNTAGGED),
        mesh_messages: traffic.mesh_messages(),
        writes: traffic.http_responses(),
    }
}
