//! The client behind a tunnel: it can reach its seed nodes, but not the addresses that the nodes advertise.

use std::time::Duration;

use kritaclient::{Client, ErrorCode, ScanOptions};
use tokio::net::{TcpListener, TcpSocket};

use crate::fake::Fake;

/// A three-node cluster led by node 1 that advertises `advertised`. Also returns the addresses that really work.
async fn cluster_advertising(advertised: Vec<String>) -> (Fake, Vec<String>) {
    let cluster = Fake::start(3, 4).await;
    let mut world = cluster.world();
    (world.cluster_id, world.forwards) = ("remote".into(), true);
    let real = std::mem::replace(&mut world.addresses, advertised);
    drop(world);
    (cluster, real)
}

async fn connect(cluster: &Fake, seeds: &[String]) -> Client {
    let mut options = cluster.options();
    options.nodes = seeds.to_vec();
    // The connect timeout is longer than a call's timeout, so a client that waited for a silent address would fail.
    options.connect_timeout = Duration::from_secs(60);
    Client::connect(options).await.unwrap()
}

/// Three reserved loopback ports that refuse connections while the sockets exist.
fn closed_ports() -> (Vec<TcpSocket>, Vec<String>) {
    let sockets: Vec<_> = (0..3).map(|_| TcpSocket::new_v4().unwrap()).collect();
    sockets.iter().for_each(|socket| socket.bind(([127, 0, 0, 1], 0).into()).unwrap());
    let addresses = sockets.iter().map(|socket| socket.local_addr().unwrap().to_string()).collect();
    (sockets, addresses)
}

/// An unrelated cluster with the same name and token.
async fn local_cluster() -> (Fake, Vec<String>) {
    let local = Fake::start(3, 4).await;
    local.world().cluster_id = "local".into();
    let addresses = local.world().addresses.clone();
    (local, addresses)
}

async fn assert_serves(client: &Client) {
    for key in ["a", "b", "c"] {
        client.put(key, "v").await.unwrap();
    }
    assert!(client.get("a").await.unwrap().is_some());
    let (mut scan, mut keys) = (client.scan(ScanOptions::default()), Vec::new());
    while let Some(item) = scan.next().await {
        keys.push(item.unwrap().key);
    }
    assert_eq!(keys, ["a", "b", "c"]);
    assert_eq!(client.cluster_status().await.unwrap().cluster_id, "remote");
    client.revoke_token("old").await.unwrap();
}

async fn reachable_members(client: &Client) -> Vec<u32> {
    let health = client.health().await.unwrap();
    health.iter().filter(|member| member.status.is_ok()).map(|member| member.node_number).collect()
}

#[tokio::test]
async fn client_uses_a_seed_if_advertised_addresses_refuse_connections() {
    let (_reserved, advertised) = closed_ports();
    let (cluster, real) = cluster_advertising(advertised).await;
    assert_serves(&connect(&cluster, &real[1..2]).await).await;
}

#[tokio::test]
async fn client_uses_a_seed_if_advertised_addresses_time_out() {
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let advertised = silent.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
    let (cluster, real) = cluster_advertising(advertised).await;
    assert_serves(&connect(&cluster, &real[1..2]).await).await;
}

#[tokio::test]
async fn different_cluster_at_advertised_addresses_receives_no_requests() {
    let (local, advertised) = local_cluster().await;
    let (cluster, real) = cluster_advertising(advertised.clone()).await;
    let client = connect(&cluster, &real[1..2]).await;
    assert_serves(&client).await;
    assert_eq!(client.scrub(&advertised[0]).await.unwrap_err().code(), ErrorCode::Unavailable);
    assert_eq!(local.world().requests, []);
    assert!(!client.known_nodes().contains(&advertised[0]));
}

#[tokio::test]
async fn client_does_not_switch_to_another_cluster_when_its_tunnel_closes() {
    let (local, advertised) = local_cluster().await;
    let (mut cluster, real) = cluster_advertising(advertised).await;
    let client = connect(&cluster, &real[1..2]).await;
    client.put("k", "v").await.unwrap();
    cluster.kill(2).await;
    client.cluster_status().await.unwrap_err();
    client.with_timeout(Duration::from_millis(200)).put("k", "v").await.unwrap_err();
    assert_eq!(local.world().requests, []);
}

#[tokio::test]
async fn recreated_cluster_is_noticed_through_a_tunnel() {
    let (_reserved, advertised) = closed_ports();
    let (cluster, real) = cluster_advertising(advertised).await;
    let client = connect(&cluster, &real[1..2]).await;
    client.put("k", "v").await.unwrap();
    cluster.world().restore();
    assert_eq!(client.cluster_status().await.unwrap().cluster_id, "restored");
}

#[tokio::test]
async fn request_for_one_node_uses_only_that_nodes_tunnel() {
    let (_reserved, advertised) = closed_ports();
    let (cluster, real) = cluster_advertising(advertised.clone()).await;
    let client = connect(&cluster, &real[1..]).await;
    assert_eq!(reachable_members(&client).await, [2, 3]);
    client.scrub(&advertised[2]).await.unwrap();
    client.scrub(&advertised[0]).await.unwrap_err();
    let scrubbed: Vec<_> = cluster.world().requests.iter().map(|(node, _)| *node).collect();
    assert_eq!(scrubbed, [3]);
}

#[tokio::test]
async fn advertised_address_is_used_once_it_answers() {
    let cluster = Fake::start(2, 1).await;
    cluster.world().forwards = true;
    let seed = cluster.world().addresses[1].clone();
    let client = connect(&cluster, &[seed]).await;
    cluster.world().connections_refused = 1;
    client.get("k").await.unwrap();
    assert_eq!(cluster.world().requests[0].0, 2);
    let direct = async {
        while cluster.world().requests.last().unwrap().0 != 1 {
            client.get("k").await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(30), direct).await.expect("the leader is probed again");
}
