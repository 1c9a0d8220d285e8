//! One disk fills up, or would, while the cluster keeps accepting writes. Each function is a test, and panics if it
//! fails.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::sim::Random;
use krita_tests::data::key_on;
use krita_tests::seeds;
use kritaclient::protocol::message::{Request, Response};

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

/// A snapshot that does not fit is refused before it is sent, the status says so, and it is sent once it fits.
pub fn snapshot_waits_for_space(seed: u64) {
    let scene = with_small_segments(seed, 3, SHARDS);
    let disk = scene.simulation.disk(scene.cluster.nodes[SMALL].host);
    scene.cluster.kill(SMALL);
    put(&scene, 0, 0..KEYS);
    // This leaves ample space by the measure of segments, but less than any shard has.
    let before = disk.used_bytes();
    disk.set_capacity(Some(before + (5 << 20)));
    scene.simulation.run_for(2 * SECOND);
    scene.cluster.boot_on(SMALL, 1);
    for _ in 0..4_000 {
        scene.simulation.run_for(SECOND / 200);
        assert!(disk.used_bytes() < before + (1 << 20), "a snapshot is being written");
    }
    let problems = status(&scene).problems;
    assert!(
        problems.iter().any(|problem| problem.contains("needs at least 5 MiB of disk space")),
        "{problems:?}"
    );
    disk.set_capacity(None);
    assert_recovers(&scene, 1);
}

/// A shard that has lost its quorum with a write in flight does not keep its core's log from being reused.
pub fn shard_without_a_quorum_retains_little(seed: u64) {
    const SHARDS: u32 = 10;
    let scene = with_small_segments(seed, 5, SHARDS);
    scene.simulation.run_for(10 * SECOND);
    let replicas: Vec<_> = (0..5).map(|position| status_of(&scene, position).shards).collect();
    let has = |position: usize, shard| replicas[position].iter().any(|replica| replica.shard == shard);
    let led = replicas[0].iter().find(|replica| replica.shard != 0 && replica.role == "leader");
    let stuck = led.expect("each node leads a shard").shard;
    let killed: Vec<usize> = (1..5).filter(|position| has(*position, stuck)).collect();
    let busy =
        (1..=SHARDS).find(|shard| has(0, *shard) && !killed.iter().all(|position| has(*position, *shard)));
    let put_on = |shard, value| {
        Request::Put(v1::Put { key: key_on("k", shard, SHARDS, 0), value, ..Default::default() })
    };

    write(&scene, 0, vec![put_on(stuck, "committed".into())]);
    killed.iter().for_each(|position| scene.cluster.pause(*position));
    let pending = put_on(stuck, "pending".into());
    scene.on_node(0, async move |node| {
        assert!(node.link.call(&node.runtime, &pending, SECOND).await.is_err())
    });
    killed.iter().for_each(|position| scene.cluster.kill(*position));
    scene.simulation.run_for(5 * SECOND);
    write(&scene, 0, vec![put_on(busy.expect("the shards are spread"), value(0)); 400]);
    scene.simulation.run_for(2 * SECOND);
    let used_bytes = scene.simulation.disk(scene.cluster.nodes[0].host).used_bytes();
    assert!(used_bytes < 6 << 20, "{used_bytes} bytes are in use after 13 MB of overwrites");

    // Only this node has the pending entry, so with one of the others it must win the election.
    scene.cluster.power_cut(0);
    [0, killed[0]].into_iter().for_each(|position| scene.cluster.boot_on(position, 1));
    scene.simulation.run_for(10 * SECOND);
    let get = Request::Get(v1::Get { key: key_on("k", stuck, SHARDS, 0), ..Default::default() });
    let read = scene.on_node(0, async |node| call(node, get).await);
    assert!(matches!(&read, Ok(Response::Get(reply)) if reply.value == "pending"), "{read:?}");
}

fn with_small_segments(seed: u64, nodes: usize, shards: u32) -> WatchCluster {
    let mut scene = WatchCluster::new(seed, nodes, shards);
    scene.cluster.plan.segment_bytes = 256 << 10;
    scene.cluster.plan.checkpoint_after_bytes = 256 << 10;
    scene.cluster.plan.inline_value_bytes = VALUE_BYTES as u64;
    scene.cluster.plan.cores_max = 1;
    scene.cluster.disk_reserve_bytes.set(Some(2 << 20));
    scene.boot();
    scene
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
    status_of(scene, SMALL)
}

fn status_of(scene: &WatchCluster, position: usize) -> v1::NodeStatusReply {
    let request = Request::NodeStatus(v1::NodeStatus { shards: true, ..Default::default() });
    match scene.on_node(position, async |node| call(node, request).await) {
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
