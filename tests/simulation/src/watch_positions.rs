//! A watch keeps its position through a long pause, a full disk, many transfers and a restart, and a position in the
//! future is rejected. Each function is a test, and panics if it fails.
//!
//! A watch always resumes on a node that has not buffered its changes, so they come from the shards' disks.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::io::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_proto::error::ErrorCode;
use krita_proto::keys::successor;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::watch::From;
use krita_runtime::Runtime;
use krita_runtime::sim::{HostId, Random, Simulation};
use krita_tests::data::key_on;
use kritaclient::protocol::message::{Request, Response};

use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::sharding::scripts::{await_shards, call, change};
use crate::single_node::{LIMIT, NodeClient};

const SHARDS: u32 = 2;
const SECOND: Duration = Duration::from_secs(1);
const MINUTE_MS: i64 = 60_000;

/// A wait that exceeds the grace period after which a new leader stops recordings.
const AFTER_GRACE: Duration = Duration::from_secs(65);

/// A watch can resume after 55 minutes without a poll. After a pause longer than the retention, its recording has
/// stopped.
pub fn paused_watch_continues_within_the_retention(seed: u64) {
    let scene = WatchCluster::start(seed, 1);
    let cursor = scene.on_node(0, start_watch);
    let pause_and_write = |minutes, number| {
        scene.restart(minutes * MINUTE_MS);
        scene.simulation.run_for(AFTER_GRACE);
        scene.on_node(0, async move |node| put(node, key(1, number)).await);
    };
    pause_and_write(55, 0);
    assert_eq!(scene.keys_after(0, &cursor), Ok(vec![key(1, 0)]));
    pause_and_write(65, 1);
    assert_eq!(scene.keys_after(0, &cursor), Err(ErrorCode::HistoryGone));
}

/// With one of three disks full, no history is dropped. With two full, history is dropped to free space, because every
/// quorum then includes a full disk.
pub fn history_outlasts_one_full_disk(seed: u64) {
    let scene = WatchCluster::start(seed, 3);
    let cursor = scene.on_node(2, start_watch);
    scene.on_node(2, async |node| put(node, key(1, 0)).await);
    let fill_disk = |position: usize| {
        let disk = scene.simulation.disk(scene.cluster.nodes[position].host);
        disk.set_capacity(Some(disk.used_bytes() + (1 << 20)));
        scene.simulation.run_for(8 * SECOND);
    };
    fill_disk(2);
    assert_eq!(scene.keys_after(1, &cursor), Ok(vec![key(1, 0)]));
    fill_disk(1);
    assert_eq!(scene.keys_after(0, &cursor), Err(ErrorCode::HistoryGone));
}

/// The cursors of a feed stay valid while a shard splits at random positions and is merged again.
pub fn cursors_survive_repeated_splits_and_merges(seed: u64) {
    const CYCLES: usize = 9;
    let scene = WatchCluster::start(seed, 1);
    let cursors = scene.on_node(0, async move |node| {
        let (random, mut cursors) = (Random::new(seed), Vec::new());
        start_watch(node).await;
        change(node, Change::CreateFeed(v1::MetaFeed { prefix: "k".into(), retain_ms: 86_400_000 })).await;
        for (cycle, new_shard) in (0..CYCLES).zip(SHARDS + 1..) {
            cursors.push(start_watch(node).await);
            put(node, key(2, cycle)).await;
            let position = Some(HashRange::of_slice(2, SHARDS).first() + random.between(1 << 60, 1 << 62));
            change(node, Change::Split(v1::ClusterSplit { shard: 2, position })).await;
            await_shards(node, 3).await;
            change(node, Change::Merge(v1::ClusterMerge { shard: new_shard, neighbour: 2 })).await;
            await_shards(node, 0).await;
        }
        cursors
    });
    scene.restart(0);
    for (cycle, cursor) in cursors.iter().enumerate() {
        let later = (cycle..CYCLES).map(|cycle| key(2, cycle)).collect();
        assert_eq!(scene.keys_after(0, cursor), Ok(later), "the cursor of cycle {cycle}");
    }
}

/// With continuous backup, overwritten values of any size stay readable through a split, a merge and a restart.
pub fn archived_history_keeps_large_values(seed: u64) {
    let scene = WatchCluster::start(seed, 1);
    let values: Vec<Bytes> =
        (0..).zip([70_000, 1_200_000, 200_000, 1]).map(|(byte, bytes)| vec![byte; bytes].into()).collect();
    let written = values.clone();
    let cursor = scene.on_node(0, async move |node| {
        let cursor = start_archive(node).await;
        let position = Some(HashRange::of_slice(2, SHARDS).first() + 1);
        let mut transfers = [
            (Change::Split(v1::ClusterSplit { shard: 2, position }), 3),
            (Change::Merge(v1::ClusterMerge { shard: 3, neighbour: 2 }), 0),
        ]
        .into_iter();
        for value in written {
            let put = v1::Put { key: key(2, 0), value, ..Default::default() };
            call(node, Request::Put(put)).await.expect("the put succeeds");
            if let Some((transfer, shards)) = transfers.next() {
                change(node, transfer).await;
                await_shards(node, shards).await;
            }
        }
        cursor
    });
    scene.restart(0);
    let changes = scene.changes_after(0, &cursor).expect("the cursor is valid");
    assert!(changes.iter().map(|change| &change.value).eq(&values), "a value is omitted or wrong");
}

/// The history outlasts its usual retention while the archiver is down, but not the limit of the outage.
pub fn history_waits_for_the_archiver_within_a_limit(seed: u64) {
    let scene = WatchCluster::start(seed, 1);
    let cursor = scene.on_node(0, start_archive);
    scene.on_node(0, async |node| put(node, key(1, 0)).await);
    for (hours, expected) in [(3, Ok(vec![key(1, 0)])), (24, Err(ErrorCode::HistoryGone))] {
        scene.restart(hours * 60 * MINUTE_MS);
        scene.simulation.run_for(AFTER_GRACE);
        assert_eq!(scene.keys_after(0, &cursor), expected);
    }
}

/// With continuous backup, an election leaves versions less than a second ahead, so they tell the time of a write.
pub fn archived_versions_stay_close_to_the_time(seed: u64) {
    let scene = WatchCluster::start(seed, 1);
    scene.on_node(0, async |node| {
        let cursor = start_archive(node).await;
        node.runtime.sleep(5 * SECOND).await;
        put(node, key(1, 0)).await;
        poll(node, all_keys(Some(From::Cursor(cursor)))).await.expect("the cursor is valid");
    });
    scene.restart(0);
    scene.on_node(0, async |node| {
        let ahead = put(node, key(2, 0)).await;
        assert!(ahead < put(node, key(1, 0)).await + 1_000_000);
    });
}

/// A watch that starts at a version a minute ahead of the cluster is rejected, both for a range and for one key.
pub fn future_version_is_rejected(seed: u64) {
    WatchCluster::start(seed, 1).on_node(0, async |node| {
        let from = Some(From::AfterVersion(put(node, key(1, 0)).await + 60_000_000));
        for request in [all_keys(from.clone()), only(key(1, 0), from)] {
            assert_eq!(poll(node, request).await, Err(ErrorCode::InvalidArgument));
        }
    });
}

/// After an election, one shard's versions are ahead of the clock. A watch of a key on another shard accepts such a
/// version as its start.
pub fn version_of_a_shard_that_is_ahead_is_accepted(seed: u64) {
    let scene = WatchCluster::start(seed, 1);
    scene.on_node(0, async |node| {
        let cursor = start_watch(node).await;
        node.runtime.sleep(5 * SECOND).await;
        // Shard 2 must reserve versions before the watch can deliver this put.
        put(node, key(1, 0)).await;
        poll(node, all_keys(Some(From::Cursor(cursor)))).await.expect("the cursor is valid");
    });
    scene.restart(0);
    // Each step has its own connection, because a client's version floor would advance the watched shard.
    let put_on = |shard| scene.on_node(0, async move |node| put(node, key(shard, 0)).await);
    let ahead = put_on(2);
    assert!(put_on(1) + 1_000_000 < ahead, "the watched shard is behind");
    let start = only(key(1, 0), Some(From::AfterVersion(ahead)));
    let started = scene.on_node(0, async move |node| poll(node, start).await);
    let from = Some(From::Cursor(started.expect("the cluster has issued the version").cursor));
    let version = put_on(1);
    scene.on_node(0, async move |node| {
        let changes = poll(node, only(key(1, 0), from)).await.expect("the cursor is valid").changes;
        assert_eq!(changes.iter().map(|change| change.version).collect::<Vec<_>>(), [version]);
    });
}

/// While its node stops and starts, an `EventSource` gets status 200 or no response, with or without a last event ID.
pub fn event_source_survives_a_restart(seed: u64) {
    let scene = WatchCluster::start(seed, 1);
    let cursor = scene.on_node(0, start_watch);
    let responses =
        [format!("last-event-id: {cursor}"), "accept: text/event-stream".to_owned()].map(|header| {
            let responses = Rc::new(RefCell::new(Vec::new()));
            let (address, received) = (scene.cluster.nodes[0].address.clone(), responses.clone());
            scene.simulation.spawn_on(scene.client, async move |runtime: Runtime| {
                loop {
                    let response = first_bytes_of_stream(&runtime, &address, &header).await;
                    received.borrow_mut().extend(response);
                    runtime.sleep(Duration::from_millis(5)).await;
                }
            });
            responses
        });
    scene.cluster.stop(0);
    scene.simulation.run_for(SECOND);
    scene.restart(0);
    scene.simulation.run_for(SECOND);
    for responses in responses.map(|responses| responses.take()) {
        assert_eq!(responses.iter().find(|response| !response.starts_with("HTTP/1.1 200")), None);
        assert!(responses.iter().any(|response| response.contains("retry: ")), "no request met the restart");
    }
}

pub(crate) struct WatchCluster {
    pub(crate) simulation: Simulation,
    pub(crate) cluster: Cluster,
    client: HostId,
}

impl WatchCluster {
    /// Starts a cluster of two shards.
    fn start(seed: u64, nodes: usize) -> Self {
        let scene = Self::new(seed, nodes, SHARDS);
        scene.boot();
        scene
    }

    /// Creates the hosts, without starting any node.
    pub(crate) fn new(seed: u64, nodes: usize, shards: u32) -> Self {
        let plan = Plan {
            nodes,
            shards,
            cores_max: 2,
            segment_bytes: 4 << 20,
            has_uneven_timeouts: false,
            wall_clock_error_max: Duration::from_millis(50),
            ..Plan::draw(&Random::new(seed))
        };
        let simulation = Simulation::new(seed, plan.options());
        let cluster = Cluster::new(&simulation, &plan);
        Self { client: simulation.add_host("client"), simulation, cluster }
    }

    /// Starts all nodes, and waits long enough for the cluster to raise its feature version.
    pub(crate) fn boot(&self) {
        let Plan { nodes, cores_max, .. } = self.cluster.plan;
        (0..nodes).for_each(|position| self.cluster.boot_on(position, cores_max));
        self.simulation.run_for(5 * SECOND);
    }

    /// Restarts the only node, with its clock advanced.
    pub(crate) fn restart(&self, advance_ms: i64) {
        self.cluster.kill(0);
        self.simulation.step_wall_clock(self.cluster.nodes[0].host, advance_ms);
        self.cluster.boot_on(0, self.cluster.plan.cores_max);
    }

    pub(crate) fn on_node<T: 'static>(
        &self,
        position: usize,
        script: impl AsyncFnOnce(&mut NodeClient) -> T + 'static,
    ) -> T {
        let address = self.cluster.nodes[position].address.clone();
        self.simulation.block_on(self.client, async move |runtime: Runtime| {
            let until = runtime.now() + LIMIT;
            while runtime.now() < until {
                match NodeClient::reach(&runtime, &address).await {
                    Some(mut node) => return script(&mut node).await,
                    None => runtime.sleep(SECOND / 20).await,
                }
            }
            panic!("{address} does not serve");
        })
    }

    /// The keys of all changes after a cursor.
    fn keys_after(&self, position: usize, cursor: &str) -> Result<Vec<Bytes>, ErrorCode> {
        Ok(self.changes_after(position, cursor)?.into_iter().map(|change| change.key).collect())
    }

    fn changes_after(&self, position: usize, cursor: &str) -> Result<Vec<v1::Change>, ErrorCode> {
        let mut cursor = cursor.to_owned();
        self.on_node(position, async move |node| {
            let mut changes = Vec::new();
            loop {
                let reply = poll(node, all_keys(Some(From::Cursor(cursor)))).await?;
                if reply.changes.is_empty() && reply.unavailable_shards.is_empty() {
                    return Ok(changes);
                }
                changes.extend(reply.changes);
                cursor = reply.cursor;
            }
        })
    }
}

fn key(shard: u32, number: usize) -> Bytes {
    key_on("k", shard, SHARDS, number)
}

fn all_keys(from: Option<From>) -> v1::Watch {
    v1::Watch { start: "k".into(), end: "l".into(), from, ..Default::default() }
}

fn only(key: Bytes, from: Option<From>) -> v1::Watch {
    v1::Watch { end: successor(&key), start: key, from, ..Default::default() }
}

pub(crate) async fn poll(node: &mut NodeClient, request: v1::Watch) -> Result<v1::WatchReply, ErrorCode> {
    match call(node, Request::Watch(request)).await? {
        Response::Watch(reply) => Ok(reply),
        other => panic!("unexpected response to a watch: {other:?}"),
    }
}

/// Returns the first cursor of a watch of all keys.
async fn start_watch(node: &mut NodeClient) -> String {
    poll(node, all_keys(None)).await.expect("the watch starts").cursor
}

/// Enables continuous backup for outages of up to a day, and returns the first cursor of a watch of all keys.
async fn start_archive(node: &mut NodeClient) -> String {
    change(node, Change::SetArchive(86_400_000)).await;
    node.runtime.sleep(2 * SECOND).await;
    start_watch(node).await
}

/// Puts a key, and returns its new version.
pub(crate) async fn put(node: &mut NodeClient, key: Bytes) -> u64 {
    match call(node, Request::Put(v1::Put { key, ..Default::default() })).await {
        Ok(Response::Write(reply)) => reply.version,
        other => panic!("unexpected response to a put: {other:?}"),
    }
}

/// Opens a watch over REST, and returns the first bytes of the response, or `None` after a network error.
async fn first_bytes_of_stream(runtime: &Runtime, address: &str, header: &str) -> Option<String> {
    let mut stream = runtime.connect(address, SECOND).await.ok()?;
    let request = format!("GET /v1/watch?prefix=k HTTP/1.1\r\nhost: {address}\r\n{header}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    // Every response is longer than this buffer, which is large enough to include the start of the body.
    let mut bytes = [0; 300];
    stream.read_exact(&mut bytes).await.ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
