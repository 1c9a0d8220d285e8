//! How a watch reaches its shards: all of them through one relay per node, or only the shard of its hash tag. Each
//! function is a test, and panics if it fails.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::keys::prefix_end;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::watch::From;
use kritaclient::protocol::message::{Request, Response};

use crate::sharding::scripts::{await_shards, call, change};
use crate::single_node::NodeClient;
use crate::watch_positions::{WatchCluster, poll, put};

const SECOND: Duration = Duration::from_secs(1);

/// A range watch delivers every change in order, while the other nodes restart with fewer and with more cores.
pub fn range_watch_outlasts_restarts_of_its_relays(seed: u64) {
    let scene = WatchCluster::new(seed, 3, 6);
    scene.boot();
    let mut watcher = scene.on_node(0, async |node| Watcher::start(node, "k").await);
    for (position, cores) in [(1, 1), (2, 3), (1, 2)] {
        watcher = scene.on_node(0, async move |node| watcher.expect_puts(node, 12).await);
        scene.cluster.kill(position);
        scene.cluster.boot_on(position, cores);
        scene.simulation.run_for(5 * SECOND);
    }
    scene.on_node(0, async move |node| watcher.expect_puts(node, 12).await);
}

/// A watch inside a tag starts, reads its initial state and follows, while a watch of all shards is paused.
pub fn tagged_watch_outlasts_the_loss_of_other_shards(seed: u64) {
    let scene = WatchCluster::new(seed, 5, 5);
    scene.boot();
    let status = scene.on_node(0, status);
    let places = &status.shards;
    let lost_with =
        |kept: &v1::ShardPlace| -> Vec<u32> { (1..=5).filter(|it| !kept.nodes.contains(it)).collect() };
    let loses_a_quorum =
        |lost: Vec<u32>| places.iter().any(|it| lost.iter().all(|node| it.nodes.contains(node)));
    let kept =
        places.iter().position(|kept| loses_a_quorum(lost_with(kept))).expect("the replicas are spread");
    let position_of = |number: u32| {
        let member = status.members.iter().find(|member| member.node_number == number).expect("a member");
        scene.cluster.nodes.iter().position(|node| node.address == member.address).expect("a node")
    };
    let (survivor, prefix) =
        (position_of(places[kept].nodes[0]), tag_in(HashRange::of_slice(kept as u32 + 1, 5)));
    let everything = scene.on_node(survivor, async |node| Watcher::start(node, "order/").await);
    lost_with(&places[kept]).into_iter().for_each(|node| scene.cluster.kill(position_of(node)));
    scene.simulation.run_for(8 * SECOND);
    scene.on_node(survivor, async move |node| {
        let stored = Bytes::from(format!("{prefix}stored"));
        let version = put(node, stored.clone()).await;
        let initial = v1::Watch { from: Some(From::Initial(true)), ..watch(&prefix) };
        let mut watcher = Watcher { request: initial, puts: 0 };
        watcher.expect(node, vec![(stored, version)]).await;
        watcher.expect_puts(node, 3).await;
        let paused = poll(node, everything.request).await.expect("the cursor is valid");
        assert!(paused.changes.is_empty() && !paused.unavailable_shards.is_empty(), "{paused:?}");
    });
}

/// A watch inside a tag follows the tag to a new shard and back, and its first cursor stays valid.
pub fn tagged_watch_follows_a_split_and_a_merge(seed: u64) {
    let scene = WatchCluster::new(seed, 1, 2);
    scene.boot();
    let moved = HashRange::of_slice(4, 4);
    let (mut lagging, written) = scene.on_node(0, async move |node| {
        let mut watcher = Watcher::start(node, &tag_in(moved)).await;
        let (lagging, mut written) = (watcher.clone(), Vec::new());
        let split = Change::Split(v1::ClusterSplit { shard: 2, position: Some(moved.first()) });
        for (transfer, ranges) in
            [(split, 3), (Change::Merge(v1::ClusterMerge { shard: 3, neighbour: 2 }), 0)]
        {
            let before = watcher.put(node, 2).await;
            change(node, transfer).await;
            await_shards(node, ranges).await;
            let puts = [before, watcher.put(node, 2).await].concat();
            watcher.expect(node, puts.clone()).await;
            written.extend(puts);
        }
        (lagging, written)
    });
    scene.restart(0);
    scene.on_node(0, async move |node| lagging.expect(node, written).await);
}

/// A watch of a prefix, which also writes to it.
#[derive(Clone)]
pub(crate) struct Watcher {
    /// The next request.
    request: v1::Watch,
    puts: usize,
}

impl Watcher {
    pub(crate) async fn start(node: &mut NodeClient, prefix: &str) -> Self {
        let cursor = poll(node, watch(prefix)).await.expect("the watch starts").cursor;
        Self { request: v1::Watch { from: Some(From::Cursor(cursor)), ..watch(prefix) }, puts: 0 }
    }

    /// Puts new keys, and returns them with their versions.
    pub(crate) async fn put(&mut self, node: &mut NodeClient, count: usize) -> Vec<(Bytes, u64)> {
        let mut written = Vec::new();
        for number in self.puts..self.puts + count {
            let key = Bytes::from([&self.request.start[..], number.to_string().as_bytes()].concat());
            written.push((key.clone(), put(node, key).await));
        }
        self.puts += count;
        written
    }

    /// Checks that exactly these changes arrive, in the order of their versions.
    pub(crate) async fn expect(&mut self, node: &mut NodeClient, mut expected: Vec<(Bytes, u64)>) {
        let (mut received, until) = (Vec::new(), node.runtime.now() + 10 * SECOND);
        while received.len() < expected.len() && node.runtime.now() < until {
            let reply = poll(node, self.request.clone()).await.expect("the cursor is valid");
            received.extend(reply.changes.into_iter().map(|change| (change.key, change.version)));
            self.request.from = Some(From::Cursor(reply.cursor));
        }
        assert!(received.is_sorted_by_key(|(_, version)| *version), "{received:?}");
        received.sort();
        expected.sort();
        assert_eq!(received, expected);
    }

    async fn expect_puts(mut self, node: &mut NodeClient, count: usize) -> Self {
        let written = self.put(node, count).await;
        self.expect(node, written).await;
        self
    }
}

fn watch(prefix: &str) -> v1::Watch {
    let (start, end) = (prefix.to_owned().into(), prefix_end(prefix.as_bytes()));
    v1::Watch { start, end, wait_ms: 1_000, ..Default::default() }
}

/// Returns a prefix with a tag whose position is in this range.
fn tag_in(range: HashRange) -> String {
    let is_inside = |prefix: &String| range.contains(KeyPlacement::HashTag.position(prefix.as_bytes()));
    (0..).map(|user| format!("order/{{{user}}}/")).find(is_inside).expect("the range is wide")
}

async fn status(node: &mut NodeClient) -> v1::ClusterStatusReply {
    match call(node, Request::ClusterStatus(v1::ClusterStatus::default())).await {
        Ok(Response::ClusterStatus(status)) => status,
        other => panic!("unexpected response to a status request: {other:?}"),
    }
}
