//! Turning on hash tags in a cluster of an earlier release, and tags that outgrow a shard. Each function is a test, and
//! panics if it fails.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node::meta::Setting;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;
use krita_runtime::sim::{Random, Simulation};
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::sharding::scripts::{await_shards, call, change};
use crate::single_node::{LIMIT, NodeClient, with_planned_node};
use crate::watch_shards::Watcher;

pub mod failover;

const SLICES: u32 = 2;
const PAUSE: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: usize = 300;

/// One node with two cores and two shards, which was formed before hash tags existed and has been upgraded since.
struct Upgraded {
    cluster: Cluster,
    clients: usize,
}

/// The cluster refuses while a tagged key is stored, and keeps serving that key. Once the key is deleted, it turns on
/// hash tags, and a later split moves all keys of a tag together.
pub fn stored_tagged_key_is_listed_and_can_be_moved() {
    let mut cluster = Upgraded::new(7);
    cluster.run(async |node| {
        put(node, moved_key(), "old").await;
        let refusal = turn_on(node).await.expect_err("a key has a tag");
        assert!(refusal.contains(&*String::from_utf8_lossy(&moved_key())), "{refusal}");
        assert!(!has_tags(node).await);
        put(node, moved_key(), "still writable").await;
        let delete = v1::Delete { key: moved_key(), ..Default::default() };
        call(node, Request::Delete(delete)).await.expect("the key is deleted");
        // A shard that has seen the last attempt end forgets the keys that it has noticed.
        node.runtime.sleep(Duration::from_secs(1)).await;
        turn_on(node).await.expect("no key has a tag");
        assert!(has_tags(node).await);
        for key in tagged_keys() {
            put(node, key, "new").await;
        }
        let slice = KeyPlacement::HashTag.slice_of(&tagged_keys()[0], SLICES);
        let position = Some(KeyPlacement::HashTag.position(&tagged_keys()[0]));
        change(node, Change::Split(v1::ClusterSplit { shard: slice, position })).await;
        await_shards(node, 3).await;
    });
    cluster.restart();
    cluster.run(async |node| {
        for key in tagged_keys() {
            let reply = get(node, key).await;
            assert_eq!((&reply.value[..], reply.served_by.map(|by| by.shard_number)), (&b"new"[..], Some(3)));
        }
        assert_eq!(&get(node, "plain".into()).await.value[..], b"kept");
    });
}

/// A tagged key is written at some point of an attempt, and the node may then lose power. Whichever way the attempt
/// ends, the key stays readable and writable.
pub fn key_that_is_written_during_an_attempt_is_never_lost() {
    for (seed, delay_ms) in (1..).zip([0, 60, 120, 180, 240, 300, 400, 600]) {
        let mut cluster = Upgraded::new(seed);
        cluster.run(async move |node| {
            let mut operator =
                NodeClient::reach(&node.runtime, &node.address).await.expect("the node serves");
            let request = async move { drop(request_tags(&mut operator).await) };
            let write = async {
                node.runtime.sleep(Duration::from_millis(delay_ms)).await;
                put(node, moved_key(), "1").await;
            };
            futures_util::future::select(std::pin::pin!(write), std::pin::pin!(then_wait(request))).await;
        });
        if seed % 2 == 0 {
            cluster.restart();
        }
        cluster.run(async |node| {
            node.runtime.sleep(Duration::from_secs(5)).await;
            assert_eq!(&get(node, moved_key()).await.value[..], b"1");
            put(node, moved_key(), "2").await;
            assert_eq!(&get(node, moved_key()).await.value[..], b"2");
        });
    }
}

/// The operator disconnects and the node loses power right after the attempt has begun. The attempt still completes.
pub fn attempt_survives_a_crash() {
    let mut cluster = Upgraded::new(7);
    cluster.run(async |node| {
        // This write has a session, so the attempt waits for a minute.
        let now_ms = status(node).await.log_time_ms;
        let id = v1::RequestId {
            session: 1,
            sequence: 1,
            lowest_unacknowledged: 1,
            register_until_ms: now_ms + 25_000,
            ..Default::default()
        };
        let put = v1::Put { key: "session".into(), request_id: Some(id), ..Default::default() };
        call(node, Request::Put(put)).await.expect("the key is written");
        for _ in 0..3 {
            assert!(!request_tags(node).await.expect("the attempt has begun").pending.is_empty());
        }
    });
    cluster.restart();
    cluster.run(async |node| {
        assert!(!has_tags(node).await);
        node.runtime.sleep(Duration::from_secs(65)).await;
        assert!(has_tags(node).await);
        put(node, moved_key(), "1").await;
    });
}

/// A watch inside a tag starts before hash tags are turned on, and its cursor gets the later changes, also from disk.
pub fn watch_of_a_tag_continues_when_tags_are_turned_on() {
    let mut cluster = Upgraded::new(7);
    let saved = Rc::new(RefCell::new(None));
    let slot = saved.clone();
    cluster.run(async move |node| {
        let mut watcher = Watcher::start(node, "order/{ann}/").await;
        let lagging = watcher.clone();
        turn_on(node).await.expect("no key has a tag");
        let mut written = Vec::new();
        for _ in 0..3 {
            let puts = watcher.put(node, 4).await;
            watcher.expect(node, puts.clone()).await;
            written.extend(puts);
        }
        slot.replace(Some((lagging, written)));
    });
    cluster.restart();
    let (mut lagging, written) = saved.take().expect("the script has run");
    cluster.run(async move |node| lagging.expect(node, written).await);
}

/// A shard must drop its history of tagged keys, but not before a continuous backup has archived it.
pub fn attempt_waits_for_continuous_backup() {
    Upgraded::new(7).run(async |node| {
        change(node, Change::SetArchive(86_400_000)).await;
        node.runtime.sleep(Duration::from_secs(2)).await;
        put(node, moved_key(), "old").await;
        let delete = v1::Delete { key: moved_key(), ..Default::default() };
        call(node, Request::Delete(delete)).await.expect("the key is deleted");
        for _ in 0..5 {
            assert!(!request_tags(node).await.expect("the attempt has begun").pending.is_empty());
        }
        let recovery_point_ms = status(node).await.log_time_ms;
        let progress = v1::MetaArchiveProgress { recovery_point_ms, ..Default::default() };
        change(node, Change::ReportArchive(progress)).await;
        turn_on(node).await.expect("no key has a tag");
    });
}

/// A tag that is larger than `shard_bytes_max` is reported by name, and its shard is not split.
pub fn oversized_tag_is_reported_and_not_split() {
    with_planned_node(7, &plan(), |mut node| async move {
        let node = &mut node;
        for (name, value) in [(Setting::ShardBytesMax, 16 << 10), (Setting::AutoShard, 1)] {
            change(node, setting(name, value)).await;
        }
        for number in 0..64 {
            let put = v1::Put {
                key: format!("log/{{big}}/{number}").into(),
                value: vec![7; 1_000].into(),
                ..Default::default()
            };
            call(node, Request::Put(put)).await.expect("the key is written");
        }
        node.runtime.sleep(Duration::from_secs(40)).await;
        let Ok(Response::NodeStatus(report)) =
            call(node, Request::NodeStatus(v1::NodeStatus::default())).await
        else {
            panic!("the node reports its status");
        };
        let [tag] = &report.oversized_tags[..] else { panic!("{:?}", report.oversized_tags) };
        assert!(tag.key_prefix == "log/{big}" && tag.bytes > 60_000, "{tag:?}");
        assert!(status(node).await.ranges.is_empty(), "each shard still owns its slice");
    });
}

impl Upgraded {
    fn new(seed: u64) -> Self {
        let plan = plan();
        let cluster = Cluster::new(&Simulation::new(seed, plan.options()), &plan);
        cluster.forms_with_hash_tags.set(false);
        cluster.boot_on(0, plan.cores_max);
        let mut upgraded = Self { cluster, clients: 0 };
        upgraded.run(async |node| put(node, "plain".into(), "kept").await);
        upgraded.cluster.forms_with_hash_tags.set(true);
        upgraded.restart();
        upgraded.run(async |node| assert!(!has_tags(node).await, "a restart does not turn on hash tags"));
        upgraded
    }

    fn restart(&self) {
        self.cluster.power_cut(0);
        self.cluster.boot_on(0, self.cluster.plan.cores_max);
    }

    /// Runs a script on a new client, once the node serves.
    fn run(&mut self, script: impl AsyncFnOnce(&mut NodeClient) + 'static) {
        self.clients += 1;
        let (simulation, address) = (&self.cluster.simulation, self.cluster.addresses().remove(0));
        let client = simulation.add_host(&format!("client{}", self.clients));
        simulation.block_on(client, move |runtime| async move {
            script(&mut connect(&runtime, &address).await).await;
        });
    }
}

fn plan() -> Plan {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (1, SLICES, 2, 64 << 20);
    plan
}

async fn connect(runtime: &Runtime, address: &str) -> NodeClient {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(node) = NodeClient::reach(runtime, address).await {
            return node;
        }
        runtime.sleep(PAUSE).await;
    }
    panic!("the node does not start");
}

/// Runs a future, and then never completes.
async fn then_wait(future: impl Future<Output = ()>) {
    future.await;
    std::future::pending().await
}

/// Keys of one tag, which are in both slices without hash tags.
fn tagged_keys() -> Vec<Bytes> {
    (0..16).map(|number| format!("order/{{ann}}/{number}").into()).collect()
}

/// A key whose slice depends on the placement.
fn moved_key() -> Bytes {
    let moves = |key: &Bytes| {
        KeyPlacement::WholeKey.slice_of(key, SLICES) != KeyPlacement::HashTag.slice_of(key, SLICES)
    };
    tagged_keys().into_iter().find(moves).expect("one of so many does")
}

fn setting(setting: Setting, value: u64) -> Change {
    Change::Setting(v1::ClusterSetting { setting: setting.number(), value })
}

/// Sends the request to turn on hash tags once. The error is the node's message.
async fn request_tags(node: &mut NodeClient) -> Result<v1::ClusterChangeReply, String> {
    let change = v1::ClusterChange { change: Some(setting(Setting::HashTags, 1)), ..Default::default() };
    match node.link.call(&node.runtime, &Request::ClusterChange(change), LIMIT).await {
        Ok(Response::ClusterChange(reply)) => Ok(reply),
        Err(Attempt::Refused(error)) => Err(error.message.message),
        other => panic!("unexpected response: {other:?}"),
    }
}

async fn turn_on(node: &mut NodeClient) -> Result<(), String> {
    for _ in 0..ATTEMPTS_MAX {
        if request_tags(node).await?.pending.is_empty() {
            return Ok(());
        }
    }
    panic!("the attempt does not end");
}

async fn status(node: &mut NodeClient) -> v1::ClusterStatusReply {
    match call(node, Request::ClusterStatus(v1::ClusterStatus::default())).await {
        Ok(Response::ClusterStatus(status)) => status,
        other => panic!("unexpected response: {other:?}"),
    }
}

async fn has_tags(node: &mut NodeClient) -> bool {
    status(node).await.hash_tags
}

async fn put(node: &mut NodeClient, key: Bytes, value: &'static str) {
    let put = v1::Put { key, value: value.into(), ..Default::default() };
    call(node, Request::Put(put)).await.expect("the key is written");
}

async fn get(node: &mut NodeClient, key: Bytes) -> v1::GetReply {
    match call(node, Request::Get(v1::Get { key, ..Default::default() })).await {
        Ok(Response::Get(reply)) => reply,
        other => panic!("unexpected response: {other:?}"),
    }
}
