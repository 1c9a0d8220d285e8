//! An upgraded cluster turns on hash tags with `kritactl`, while a client keeps its map from before.

use std::time::Duration;

use bytes::Bytes;
use krita_tests::process::{Cluster, wait_until};
use kritaclient::blocking::Client;

const OLDER: &str = "KRITA_FEATURE_VERSION_MAX";
const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn client_with_a_map_from_before_hash_tags_recovers() {
    let mut cluster = Cluster::start_empty_with(1, 1, 4, &[(OLDER, "16")]);
    cluster.unset(OLDER);
    assert_eq!(cluster.stop(1, LIMIT), Some(0));
    cluster.start_node(1);
    cluster.await_health(LIMIT);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let is_upgraded = || client.read_cluster(true).ok().filter(|state| state.feature > 16);
    wait_until("the feature version rises", LIMIT, is_upgraded).unwrap_or_else(|error| panic!("{error}"));
    // Only read before the change: after a write with a session, turning on hash tags would wait for a minute.
    assert_eq!(client.get("order/{ann}/0").expect("the cluster serves"), None);
    let status = || cluster.control(1, &["status"]).expect(0).text();
    assert!(status().contains("hash tags: off"));

    cluster.control(1, &["cluster", "set", "hash_tags", "on"]).expect(0);
    assert!(status().contains("hash tags: on"));
    let keys: Vec<Bytes> =
        (0..20).map(|number| format!("order/{{user{}}}/{number}", number % 5).into()).collect();
    let pairs = keys.iter().map(|key| (key.clone(), key.clone())).collect();
    assert!(client.put_many(pairs).iter().all(Result::is_ok));
    for key in keys {
        assert_eq!(client.get(key.clone()).expect("the cluster serves").map(|entry| entry.value), Some(key));
    }
    assert_ne!(cluster.control(1, &["cluster", "set", "hash_tags", "off"]).code, Some(0));
}
