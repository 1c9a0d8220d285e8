//! One disk of three fills up while the other nodes keep accepting writes. Each function is a test, and panics if it
//! fails.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::sim::Random;
use krita_tests::data::key_on;
use krita_tests::seeds;
use kritaclient::core::message::{Request, Response};

use crate::sharding::scripts::call;
use crate::trace::{self, EventLog};
use crate::watch_positions::WatchCluster;

const SHARDS: u32 = 4;
const KEYS: u32 = 600;
const VALUE_BYTES: usize = 32 << 10;
const SECOND: Duration = Duration::from_secs(1);

/// The position of the node with the small disk, which holds about half of the keys.
const SMALL: usize = 2;
const SMALL_BYTES: u64 = 12 << 20;

/// After most keys are deleted, the node catches up and forms a quorum, even if it loses power meanwhile.
pub fn follower_recovers_after_deletes(seed: u64) {
    trace::listen(&EventLog::default(), seeds::one().is_some(), || delete_and_recover(seed));
}

fn delete_and_recover(seed: u64) {
    let (scene, random) = (overfill(seed), Random::new(seed));
    // Either all shards shrink, or only one keeps values.
    let kept_every = [SHARDS << (seed % 2), 7][random.index(2)];
    delete(&scene, kept_every);
    if random.chance(0.5) {
        for _ in 0..300 {
            if suspects(&scene) > 0 {
                break;
            }
            scene.simulation.run_for(SECOND / 20);
        }
        scene.simulation.run_for(Duration::from_millis(1 << random.below(12)));
        scene.cluster.power_cut(SMALL);
        scene.cluster.boot_on(SMALL, scene.cluster.plan.cores_max);
    }
    assert_recovers(&scene, kept_every);
}

/// The node discards nothing while only one other copy is known to exist.
pub fn follower_keeps_its_data_while_another_node_is_down(seed: u64) {
    let scene = overfill(seed);
    scene.simulation.network().isolate(scene.cluster.nodes[SMALL].host);
    delete(&scene, 7);
    scene.cluster.kill(1);
    scene.simulation.network().heal_all();
    scene.simulation.run_for(30 * SECOND);
    assert_eq!(suspects(&scene), 0);
    scene.cluster.boot_on(1, scene.cluster.plan.cores_max);
    assert_recovers(&scene, 7);
}

fn overfill(seed: u64) -> WatchCluster {
    let mut scene = WatchCluster::new(seed, 3, SHARDS);
    scene.cluster.plan.segment_bytes = 256 << 10;
    scene.cluster.plan.checkpoint_after_bytes = [256 << 10, 64 << 20][(seed % 2) as usize];
    scene.cluster.plan.cores_max = 1 + u16::from(seed.is_multiple_of(3));
    scene.cluster.disk_reserve_bytes.set(Some(2 << 20));
    scene.simulation.disk(scene.cluster.nodes[SMALL].host).set_capacity(Some(SMALL_BYTES));
    scene.boot();
    put(&scene, 0, 0..KEYS);
    scene.simulation.run_for(15 * SECOND);
    assert!(status(&scene).storage.is_some_and(|storage| storage.full));
    assert_eq!(suspects(&scene), 0, "the data would not fit");
    scene
}

fn assert_recovers(scene: &WatchCluster, kept_every: u32) {
    scene.simulation.run_for(60 * SECOND);
    assert_eq!(scene.cluster.take_failures(), []);
    let status = status(scene);
    assert!(status.problems.is_empty() && suspects(scene) == 0, "{status:#?}");
    scene.on_node(SMALL, async move |node| {
        for number in 0..KEYS {
            let get =
                v1::Get { key: key(number), consistency: v1::Consistency::Any as i32, ..Default::default() };
            let Ok(Response::Get(reply)) = call(node, Request::Get(get)).await else {
                panic!("cannot read key {number}")
            };
            let expected = if number.is_multiple_of(kept_every) { value(number) } else { Bytes::new() };
            assert!(reply.value == expected, "key {number} has the wrong value");
        }
    });
    scene.cluster.kill(0);
    put(scene, 1, 0..SHARDS);
}

fn put(scene: &WatchCluster, position: usize, numbers: impl Iterator<Item = u32>) {
    let put = |number| Request::Put(v1::Put { key: key(number), value: value(number), ..Default::default() });
    write(scene, position, numbers.map(put).collect());
}

fn delete(scene: &WatchCluster, kept_every: u32) {
    let delete = |number| Request::Delete(v1::Delete { key: key(number), ..Default::default() });
    write(scene, 0, (0..KEYS).filter(|number| !number.is_multiple_of(kept_every)).map(delete).collect());
}

/// Retries each write while the full node hands over its leaderships.
fn write(scene: &WatchCluster, position: usize, requests: Vec<Request>) {
    scene.on_node(position, async |node| {
        for request in requests {
            let until = node.runtime.now() + 20 * SECOND;
            while let Err(code) = call(node, request.clone()).await {
                assert!(node.runtime.now() < until, "a write keeps failing with {code}");
                node.runtime.sleep(SECOND / 5).await;
            }
        }
    });
}

fn status(scene: &WatchCluster) -> v1::NodeStatusReply {
    let request = Request::NodeStatus(v1::NodeStatus { shards: true, ..Default::default() });
    match scene.on_node(SMALL, async |node| call(node, request).await) {
        Ok(Response::NodeStatus(status)) => *status,
        other => panic!("unexpected response to a status request: {other:?}"),
    }
}

fn suspects(scene: &WatchCluster) -> usize {
    status(scene).shards.iter().filter(|replica| replica.suspect).count()
}

fn key(number: u32) -> Bytes {
    key_on("k", 1 + number % SHARDS, SHARDS, (number / SHARDS) as usize)
}

/// A value that does not compress.
fn value(number: u32) -> Bytes {
    let random = Random::new(number.into());
    (0..VALUE_BYTES / 8).flat_map(|_| random.next().to_le_bytes()).collect()
}
