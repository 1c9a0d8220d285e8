//! A delay between nodes. A forwarded request keeps its id, cursor or deadline, so the other cases cover it. But a node
//! serves a receive with claims of its own, which can reach their partitions after the receive has ended. And a delayed
//! prepare keeps one attempt of a send in flight across a purge, whereas a held write retries.

use std::time::Duration;

use futures_util::future::join;
use krita_node::meta::node_of;
use krita_proto::queue::START_CURSOR;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation;
use krita_raft::ReplicaId;
use krita_runtime::sim::{HostId, NetworkControl};
use krita_tests::data::key_on;
use kritaclient::protocol::message::{Request, Response};

use super::SHARDS;
use super::admin::nodes_of;
use super::queues::{self, Job, QUEUE};
use super::world::{HOUR_MS, World, slice_of, transaction};

const LIMIT: Duration = Duration::from_secs(5);

/// Too short for the nodes to close a silent link, which would discard the claim.
const RECEIVE_TIMEOUT_MS: u32 = 300;

/// The watches of a receive with this wait last until the job is sent.
const WATCH_MS: u32 = 1_000;

/// Holds back what one node sends to the others, while it serves a receive. It sends one job to the empty queue.
pub(super) async fn run(world: &mut World, network: &NetworkControl, nodes: &[(HostId, String)]) {
    let address = node_without_leaders(world).await;
    let (host, _) = nodes.iter().find(|(_, other)| *other == address).expect("it is a node");
    let receive = |wait_ms, timeout_ms| {
        let (queue, visibility_ms) = (QUEUE.into(), HOUR_MS);
        Request::ReceiveJobs(v1::ReceiveJobs {
            queue,
            visibility_ms,
            wait_ms,
            timeout_ms,
            ..Default::default()
        })
    };
    // The first receive makes the core watch the partitions, so the second begins with a claim.
    let mut link = world.tap.connect(&address, LIMIT).await.expect("the node runs");
    link.call(&world.runtime, &receive(WATCH_MS, 0), LIMIT).await.expect("the partitions are available");
    queues::send(world, Job::Plain).await;
    let before = world.keys().await;

    for (other, _) in nodes.iter().filter(|(other, _)| other != host) {
        network.partition_one_way(*host, *other);
    }
    let answer = link.call(&world.runtime, &receive(1, RECEIVE_TIMEOUT_MS), LIMIT).await;
    assert!(answer.is_err(), "the node has reached a partition: {answer:?}");
    // The nodes' clocks differ slightly.
    world.runtime.sleep(Duration::from_millis(100)).await;
    network.heal_all();
    world.runtime.sleep(Duration::from_secs(3)).await;
    assert_eq!(world.keys().await, before, "a delayed claim has taken the job");
}

/// Holds back the prepare of a transaction that sends a plain job, while a purge or a deletion begins and returns.
pub(super) async fn send_across_purge(
    world: &mut World,
    network: &NetworkControl,
    nodes: &[(HostId, String)],
) {
    let node = |address: String| nodes.iter().find(|(_, other)| *other == address).expect("it is a node");
    let [(coordinator, address), (participant, _)] = separate_leaders(world).await.map(node);
    // All partitions are on the coordinator's shard, so the purge needs no other.
    let queue =
        (0..).map(|tag| format!("{{{tag}}}/mail")).find(|it| slice_of(it.as_bytes()) == 1).expect("one fits");
    let world = &*world;
    let call = async |request| world.tap.deliver(address, &request, LIMIT).await.expect("the leader serves");
    for scope in [v1::PurgeScope::Jobs, v1::PurgeScope::Queue] {
        let purge = async |cursor: &str| {
            let change = Some(queues::purge(scope));
            let request = v1::ChangeQueue {
                queue: queue.clone().into(),
                change,
                cursor: cursor.to_owned(),
                ..Default::default()
            };
            match call(Request::ChangeQueue(request)).await {
                Response::ChangeQueue(reply) => reply,
                other => panic!("unexpected response: {other:?}"),
            }
        };
        let id = format!("{:032x}", world.lane.random.next());
        let send =
            Operation::Send(v1::OperationSend { queue: queue.clone().into(), id, ..Default::default() });
        let put =
            Operation::Put(v1::OperationPut { key: key_on("stock", 2, SHARDS, 0), ..Default::default() });
        network.partition_one_way(*coordinator, *participant);
        let purging = async {
            world.runtime.sleep(Duration::from_millis(50)).await;
            // The shard's version passes the job's name.
            call(Request::Put(v1::Put { key: key_on("seen", 1, SHARDS, 0), ..Default::default() })).await;
            let cursor = purge(START_CURSOR).await.cursor;
            assert_eq!(purge(&cursor).await.jobs, 0, "the send has committed too early");
            network.heal_all();
            cursor
        };
        let (_, cursor) = join(call(Request::Transact(transaction(vec![send, put]))), purging).await;
        assert_eq!(purge(&cursor).await.jobs, 0, "a late attempt has deleted a later job");
        let later = purge(START_CURSOR).await.cursor;
        assert_eq!(purge(&later).await.jobs, 1);
    }
}

/// Gives the two data shards different leaders, and returns their addresses.
async fn separate_leaders(world: &mut World) -> [String; 2] {
    for _ in 0..100 {
        let (leaders, metadata) =
            ([leader_of(world, 1).await, leader_of(world, 2).await], world.metadata().await);
        if leaders[0] != leaders[1] {
            let member = |number| metadata.members.iter().find(|it| it.node_number == number);
            return leaders
                .map(|number| member(number).and_then(|it| it.node.clone()).expect("it is listed").address);
        }
        let node = nodes_of(&metadata.shards[2]).into_iter().find(|node| *node != leaders[0]);
        world
            .change(Change::Lead(v1::ClusterLead { shard: 2, node: node.expect("there are three replicas") }))
            .await;
        world.runtime.sleep(Duration::from_secs(1)).await;
    }
    panic!("one node keeps leading both shards");
}

/// The number of the node that leads a shard.
async fn leader_of(world: &mut World, shard: u32) -> u32 {
    let action = Some(v1::shard_order::Action::Look(v1::ShardLook {}));
    let look = Request::ShardOrder(v1::ShardOrder { shard, action, ..Default::default() });
    let Ok(Response::ShardView(view)) = world.lane.read(shard, look).await else {
        panic!("shard {shard} has no view");
    };
    node_of(ReplicaId(view.leader)).0
}

/// The address of a node that leads no data shard.
async fn node_without_leaders(world: &mut World) -> String {
    let mut members = world.metadata().await.members;
    for shard in 1..=SHARDS {
        let leader = leader_of(world, shard).await;
        members.retain(|member| member.node_number != leader);
    }
    members.pop().and_then(|member| member.node).expect("there are more nodes than shards").address
}
