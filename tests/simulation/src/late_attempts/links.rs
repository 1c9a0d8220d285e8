//! A delay between nodes. A forwarded request keeps its id, cursor or deadline, so the other cases cover it. But a node
//! serves a receive with claims of its own, which can reach their partitions after the receive has ended.

use std::time::Duration;

use krita_node::meta::node_of;
use krita_proto::v1;
use krita_raft::ReplicaId;
use krita_runtime::sim::{HostId, NetworkControl};
use kritaclient::core::wire::{Request, Response};

use super::SHARDS;
use super::queues::{self, Job, QUEUE};
use super::world::{HOUR_MS, World};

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
    link.call_wire(&world.runtime, &receive(WATCH_MS, 0), LIMIT).await.expect("the partitions are available");
    queues::send(world, Job::Plain).await;
    let before = world.keys().await;

    for (other, _) in nodes.iter().filter(|(other, _)| other != host) {
        network.partition_one_way(*host, *other);
    }
    let answer = link.call_wire(&world.runtime, &receive(1, RECEIVE_TIMEOUT_MS), LIMIT).await;
    assert!(answer.is_err(), "the node has reached a partition: {answer:?}");
    // The nodes' clocks differ slightly.
    world.runtime.sleep(Duration::from_millis(100)).await;
    network.heal_all();
    world.runtime.sleep(Duration::from_secs(3)).await;
    assert_eq!(world.keys().await, before, "a delayed claim has taken the job");
}

/// The address of a node that leads no data shard.
async fn node_without_leaders(world: &mut World) -> String {
    let mut members = world.metadata().await.members;
    for shard in 1..=SHARDS {
        let action = Some(v1::shard_order::Action::Look(v1::ShardLook {}));
        let look = Request::ShardOrder(v1::ShardOrder { shard, action, ..Default::default() });
        let Ok(Response::ShardView(view)) = world.lane.read_wire(shard, look).await else {
            panic!("shard {shard} has no view");
        };
        members.retain(|member| member.node_number != node_of(ReplicaId(view.leader)).0);
    }
    members.pop().and_then(|member| member.node).expect("there are more nodes than shards").address
}
