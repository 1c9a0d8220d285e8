//! Checks that a node still sends the exact strings that released clients compare against. `krita_proto::condition`
//! does the same for the node's states and problems.

use krita_tests::process::Cluster;
use kritaclient::Error;
use kritaclient::blocking::Client;

#[test]
fn node_still_sends_the_strings_that_released_clients_depend_on() {
    let cluster = Cluster::start_empty(1, 1, 2);
    let client = Client::connect(cluster.client_options()).expect("the node is up");

    // Health checks compare the node's state, `may-stop` compares the role, and `node list` compares the gossip state.
    let status = client.node_status(&cluster.address(1)).expect("a status");
    assert_eq!(status.state, "serving");
    assert_eq!(status.shards.iter().map(|shard| shard.role.as_str()).collect::<Vec<_>>(), ["leader"; 3]);
    assert_eq!(status.sightings[0].state, "alive");

    // Released clients add advice to an error if its text mentions TLS.
    let plain = Client::connect(cluster.client_options().insecure()).and_then(|plain| plain.cluster_status());
    let refused = plain.expect_err("the port requires TLS");
    assert!(matches!(&refused, Error::InvalidRequest(detail) if detail.message.contains("TLS")), "{refused}");
}
