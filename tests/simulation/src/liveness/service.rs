//! What a cluster must deliver under a lasting fault: quick transactions and snapshots, service through every healthy
//! node, and a status that names the faulty part and no other.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node::meta::generation_of;
use krita_proto::v1;
use krita_raft::ReplicaId;
use krita_tests::data::key_on;
use krita_tests::seeds;
use kritaclient::protocol::message::Request;

use super::{ADAPTS_WITHIN, Fault, Kind};
use crate::client::node_status;
use crate::cluster::{CLUSTER_NAME, Cluster, State};
use crate::scenario::client::{Client, put};
use crate::sharding::owning_shards;
use crate::single_node::NodeClient;

const PREFIX: &str = "lasting";

/// Two thirds of the transactions must be this quick, on fixed seeds. Every fault that delays adds more.
const TRANSACTION_MAX: Duration = Duration::from_millis(70);
const TRANSACTIONS: usize = 24;

/// A new client may lose two attempts on a hung node: one for the shard map, and one for its read.
const FIRST_READ_MAX: Duration = Duration::from_secs(6);

/// A transfer of a range or a leadership may be in progress, so a request without retries is sent this many times.
const ATTEMPTS: usize = 4;

/// How much longer the status may take to name the fault. A node that leads nothing must first find a second observer.
const NAMED_WITHIN: Duration = Duration::from_secs(12);

/// How the status of an evicted node ends.
const EVICTED: &str = "take over its leaderships";

pub(super) async fn check((cluster, fault): (Rc<Cluster>, Fault), mut client: Client) {
    let shards = client.world.shard_count;
    let keys: Vec<Bytes> = (1..=shards).map(|shard| key_on(PREFIX, shard, shards, 0)).collect();
    let began = client.now();
    let owners = owning_shards(&mut client.worker.lane).await;
    if client.now() - began > FIRST_READ_MAX {
        client.violation(format!("shard 0 was unavailable for {:?}", client.now() - began));
    }
    check_status(&cluster, fault, &owners, &client).await;
    let mut latencies = Vec::new();
    for _ in 0..TRANSACTIONS {
        let began = client.now();
        if let Err(failure) =
            client.transact(keys.iter().map(|key| put(key, "1".into(), None, None)).collect()).await
        {
            client.violation(format!("a transaction failed: {failure:?}"));
        }
        latencies.push(client.now() - began);
    }
    latencies.sort();
    if !seeds::is_safety_only()
        && !matches!(fault.kind, Kind::DistantNode | Kind::UniformOverload)
        && latencies[2 * TRANSACTIONS / 3] > TRANSACTION_MAX
    {
        client.violation(format!("transactions are slow: {latencies:.0?}"));
    }
    // A backup reads a snapshot.
    let items = match client.take_snapshot(PREFIX).await {
        Some(snapshot) => client.read_snapshot(&snapshot, PREFIX).await,
        None => None,
    };
    if items.as_ref().map(Vec::len) != Some(keys.len()) {
        client.violation(format!("a snapshot returned {items:?}"));
    }
    for position in
        (0..cluster.nodes.len()).filter(|position| fault.spares_nodes() || *position != fault.node)
    {
        for key in &keys {
            if !forwards(&client, &cluster.nodes[position].address, key).await {
                client.violation(format!("node {} cannot serve {key:?}", position + 1));
            }
        }
    }
    check_symptom(&cluster, fault, &keys, &mut client).await;
    if fault.kind == Kind::SlowCore {
        check_siblings(&cluster, fault, &mut client).await;
    }
    // Some scenarios account for every key in the cluster.
    for key in &keys {
        while client.delete(key, None).await.is_err() {}
    }
}

/// Whether this node serves a key for a client that knows no other node.
async fn forwards(client: &Client, address: &str, key: &Bytes) -> bool {
    let (runtime, get) =
        (&client.worker.lane.runtime, Request::Get(v1::Get { key: key.clone(), ..Default::default() }));
    for _ in 0..ATTEMPTS {
        if let Some(mut node) = NodeClient::reach(runtime, address).await
            && node.link.call(runtime, &get, Duration::from_millis(500)).await.is_ok()
        {
            return true;
        }
        client.pause(300, 300).await;
    }
    false
}

async fn check_status(cluster: &Cluster, fault: Fault, owners: &[u32], client: &Client) {
    let statuses = statuses(cluster, client).await;
    let reports = |position: usize, text: &str| {
        statuses[position].iter().flat_map(|status| &status.problems).any(|problem| problem.contains(text))
    };
    for position in (0..statuses.len()).filter(|position| fault.spares_nodes() || *position != fault.node) {
        if reports(position, EVICTED) {
            client.violation(format!("the healthy node {} is evicted", position + 1));
        }
    }
    for position in (0..statuses.len()).filter(|position| statuses[*position].is_none()) {
        if position != fault.node || !is_mute(cluster, fault) {
            client.violation(format!("node {} does not report its status", position + 1));
        }
    }
    let Some(faulty) = &statuses[fault.node] else {
        for shard in owners.iter().chain(&[0]) {
            let replicas = statuses.iter().flatten().flat_map(|status| &status.shards);
            let newest = replicas.filter(|it| it.shard == *shard).max_by_key(|it| it.term);
            if newest.is_some_and(|it| it.leader_node as usize == fault.node + 1) {
                client.violation(format!("the silent node still leads: {newest:?}"));
            }
        }
        return;
    };
    // A slow core that leads nothing may have had no traffic until just now. `check_siblings` covers the other cores.
    let is_affected =
        |it: &v1::ShardStatus| fault.kind != Kind::SlowCore || it.core == fault.core % faulty.cores;
    // Peers observe a core through its traffic. A split can give a slow core its first leadership long after the fault
    // has begun, so such a leadership gets its own time to move. Installing a seed takes it from term 1 to term 3.
    let is_late = |it: &v1::ShardStatus| {
        let is_first = generation_of(ReplicaId(it.replica_id)) == 0 && matches!(it.term, 1 | 3);
        fault.kind == Kind::SlowCore && it.shard > client.world.shard_count && is_first
    };
    let (mut latest, until) = (faulty.clone(), client.now() + ADAPTS_WITHIN);
    while !fault.spares_nodes() && led(&latest, owners).any(is_affected) {
        if client.now() >= until || led(&latest, owners).any(|it| is_affected(it) && !is_late(it)) {
            return client.violation(format!("the faulty node still leads: {:?}", latest.problems));
        }
        client.pause(300, 300).await;
        latest = self::statuses(cluster, client).await.swap_remove(fault.node).unwrap_or(latest);
    }
}

/// Whether the faulty node cannot report its status: core 0, which does that, hangs, or the node has exited.
fn is_mute(cluster: &Cluster, fault: Fault) -> bool {
    let node = &cluster.nodes[fault.node];
    fault.kind == Kind::HungCore
        && (fault.core.is_multiple_of(node.cores.get().into()) || node.state.get() == State::Absent)
}

/// The shards that a node leads, except the new shard of a split, which begins with one replica and serves nothing.
fn led<'a>(node: &'a v1::NodeStatusReply, owners: &[u32]) -> impl Iterator<Item = &'a v1::ShardStatus> {
    node.shards.iter().filter(|it| it.role == "leader" && (it.shard == 0 || owners.contains(&it.shard)))
}

/// Requires that all cores of a node stop leading once one of them is known to be slow.
async fn check_siblings(cluster: &Cluster, fault: Fault, client: &mut Client) {
    let (owners, until) = (owning_shards(&mut client.worker.lane).await, client.now() + ADAPTS_WITHIN);
    loop {
        let Some(faulty) = statuses(cluster, client).await.swap_remove(fault.node) else {
            return client.violation("the slow node does not report its status".to_owned());
        };
        let led: Vec<_> = led(&faulty, &owners).map(|it| (it.shard, it.core)).collect();
        if led.is_empty() || !faulty.problems.iter().any(|problem| problem.contains(EVICTED)) {
            return;
        }
        if client.now() >= until {
            return client
                .violation(format!("the evicted node leads (shard, core) {led:?}: {:?}", faulty.problems));
        }
        client.pause(300, 300).await;
    }
}

/// Requires that the status names the faulty part.
async fn check_symptom(cluster: &Cluster, fault: Fault, keys: &[Bytes], client: &mut Client) {
    let Some(symptom) = fault.symptom() else { return };
    let until = client.now() + NAMED_WITHIN;
    loop {
        let statuses = statuses(cluster, client).await;
        let (faulty, peer) = (statuses[fault.node].as_ref(), statuses[fault.peer].as_ref());
        let problems: Vec<_> = faulty.into_iter().chain(peer).flat_map(|status| &status.problems).collect();
        // Core 0 also runs gossip, so the others must report a mute node as down.
        let is_down =
            |it: &v1::NodeSighting| it.node_number as usize == fault.node + 1 && it.state != "alive";
        if problems.iter().any(|problem| problem.contains(symptom))
            || (is_mute(cluster, fault) && peer.is_some_and(|peer| peer.sightings.iter().any(is_down)))
        {
            return;
        }
        if client.now() >= until {
            if faulty.zip(peer).is_none_or(|(faulty, peer)| carries_traffic(fault, faulty, peer)) {
                let responses: Vec<_> = statuses.iter().map(Option::is_some).collect();
                client.violation(format!(
                    "no status says \"{symptom}\": {problems:?}; responses: {responses:?}"
                ));
            }
            return;
        }
        // Only the traffic matters here.
        let _ = client.transact(keys.iter().map(|key| put(key, "1".into(), None, None)).collect()).await;
        client.pause(100, 100).await;
    }
}

/// Whether writes pass through the faulty part. Only traffic reveals a delay.
fn carries_traffic(fault: Fault, faulty: &v1::NodeStatusReply, peer: &v1::NodeStatusReply) -> bool {
    let mut replicas = faulty.shards.iter().filter(|replica| replica.shard != 0 && replica.keys > 0);
    if fault.kind == Kind::SlowLink {
        return replicas.any(|own| {
            peer.shards
                .iter()
                .any(|other| other.shard == own.shard && (own.role == "leader" || other.role == "leader"))
        });
    }
    fault.spares_nodes()
        || fault.kind.stops_replication()
        || replicas.any(|replica| fault.kind != Kind::SlowCore || replica.core == fault.core % faulty.cores)
}

/// Waits until no node reports a problem.
pub(super) async fn await_recovery(cluster: Rc<Cluster>, client: Client) {
    let is_healthy =
        |status: &Option<v1::NodeStatusReply>| status.as_ref().is_some_and(|it| it.problems.is_empty());
    while !statuses(&cluster, &client).await.iter().all(is_healthy) {
        client.pause(500, 500).await;
    }
}

async fn statuses(cluster: &Cluster, client: &Client) -> Vec<Option<v1::NodeStatusReply>> {
    let mut statuses = Vec::new();
    for node in &cluster.nodes {
        let limit = Duration::from_secs(3);
        statuses.push(
            node_status(&client.worker.lane.runtime, CLUSTER_NAME, &node.address, &mut None, limit).await,
        );
    }
    statuses
}
