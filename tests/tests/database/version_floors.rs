//! A write commits above everything that its client has seen, although an election has put one shard's versions ahead.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::time::Duration;

use krita_proto::sharding::ShardRing;
use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use kritaclient::{Operation, ScanOptions, WatchFrom, WatchOptions};

const HEADER: &str = "krita-version-floor";
const SHARDS: u32 = 8;
const SECOND: u64 = 1_000_000;

struct World {
    client: Client,
    cluster: Cluster,
}

impl World {
    fn start() -> Self {
        let cluster = Cluster::start_empty(3, 3, SHARDS);
        Self { client: Client::connect(cluster.client_options()).unwrap(), cluster }
    }

    fn now(&self) -> u64 {
        self.client.cluster_status().unwrap().log_time_ms * 1_000
    }

    /// Writes the key `cause` at a version that is ahead of time and of all other shards. No client remembers it.
    fn cause(&self) -> u64 {
        let rest = Rest::of(&self.cluster, 1);
        let ahead = wait_until("a shard's versions are ahead", Duration::from_secs(60), || {
            let now = self.now();
            let version = (0..8).map(|_| rest.put("/v1/kv/cause", &[], b"").version()).max()?;
            if version > now + 2 * SECOND {
                return Some(version);
            }
            // A watch reserves a ceiling, at which the next leader starts.
            let mut options = WatchOptions::key("cause");
            options.from = WatchFrom::AfterVersion(self.now() - 1_000);
            let _ = self.client.watch(options);
            let shard = ShardRing::plain(SHARDS).shard_of(b"cause").to_string();
            for node in ["node2", "node1"] {
                self.cluster.control(1, &["shard", "transfer-leader", &shard, "--to", node]);
            }
            None
        });
        ahead.unwrap()
    }
}

#[test]
fn native_writes_follow_what_their_client_has_seen() {
    let world = World::start();
    let reads: [fn(&Client); 3] = [
        |client| assert!(client.get("cause").is_ok()),
        |client| assert!(client.delete("cause").is_ok()),
        |client| assert_eq!(client.scan(ScanOptions::prefix("cause")).count(), 1),
    ];
    let writes: [fn(&Client, Vec<String>); 4] = [
        |client, keys| assert!(keys.into_iter().all(|key| client.put(key, "").is_ok())),
        |client, keys| drop(client.batch(keys.into_iter().map(|key| Operation::put(key, "")).collect())),
        |client, keys| client.commit(Vec::new(), vec![Operation::put(keys[0].clone(), "")]).unwrap(),
        |client, keys| assert!(client.queue(&keys[0]).send_json("job").is_ok()),
    ];
    for (round, (write, read)) in writes.into_iter().zip(reads.into_iter().cycle()).enumerate() {
        let (cause, prefix) = (world.cause(), format!("effect{round}"));
        read(&world.client);
        write(&world.client, (0..16).map(|number| format!("{prefix}-{number}")).collect());
        let first = world.client.scan(ScanOptions::prefix(prefix)).map(|item| item.unwrap().version).min();
        assert!(first > Some(cause), "round {round}: {first:?} is not above {cause}");
    }
}

#[test]
fn rest_floor_holds_across_nodes_and_cannot_advance_the_clock() {
    let world = World::start();
    for (node, route) in [(2, "kv"), (3, "kv"), (2, "leases"), (3, "leases")] {
        let cause = world.cause();
        let deleted =
            Rest::of(&world.cluster, 5 - node).call("DELETE", "/v1/kv/cause", &[(HEADER, "0")], b"");
        let (floor, method) = (deleted.header(HEADER).unwrap(), if route == "kv" { "PUT" } else { "POST" });
        let (rest, key) = (Rest::of(&world.cluster, node), format!("{route}{node}"));
        rest.call(method, &format!("/v1/{route}/{key}?ttl=60s"), &[(HEADER, floor)], b"");
        assert!(rest.get(&format!("/v1/kv/{key}")).version() > cause + 1, "{key}");
    }
    // A retry may have another floor.
    let (rest, limit) = (Rest::of(&world.cluster, 2), world.now() + 60 * SECOND);
    let versions = [2 * limit, limit, 0].map(|floor| {
        let headers = [(HEADER, &*floor.to_string()), ("idempotency-key", "once")];
        let response = rest.put("/v1/kv/other", &headers, b"");
        assert!(response.header(HEADER).unwrap().parse::<u64>().unwrap() < limit);
        response.version()
    });
    assert!(versions == [versions[0]; 3] && versions[0] < limit, "{versions:?}");
}
