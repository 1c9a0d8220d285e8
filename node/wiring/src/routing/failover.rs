//! Holds a request while its shard replaces a crashed leader. A rejection would make the client back off for about as
//! long again as the election takes. Also recognizes a shard for which no election can be expected.

use std::rc::Rc;
use std::time::Duration;

use krita_node_request::responder::Responder;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::view::View;
use krita_node_request::validated::ShardRequest;
use krita_node_shard::replica::{Replica, raft_time};
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, TaskClass};

use crate::event_loop::Core;

const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A request keeps this much of its time for its execution. A write that times out has an unknown outcome.
const EXECUTION_TIME: Duration = Duration::from_millis(250);

/// A node that has been down for less than this may be restarting.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// Whether most of a shard's voters are down.
pub(super) fn is_lost(cluster: &Cluster, view: &View, shard: ShardNumber, now: Instant) -> bool {
    // A member that gossip has never met has been down since gossip started.
    let down_since = |node| match view.standing(cluster.member(node)?.node_uuid) {
        Some(standing) => standing.down_since(),
        None => view.started_at,
    };
    let voters = cluster.voting_nodes(shard);
    let down = voters.iter().filter_map(|node| down_since(*node)).filter(|since| *since + LOST_AFTER <= now);
    // A node that misses half of the cluster may be the one that is cut off.
    2 * down.count() > voters.len()
        && 2 * cluster.members().filter_map(|it| down_since(it.number)).count() < cluster.members().count()
}

/// Whether a request with this deadline should wait for the next leader.
pub(super) fn should_wait(replica: &Replica, now: Instant, deadline: Instant) -> bool {
    replica.raft().is_failing_over(raft_time(now)) && now + EXECUTION_TIME < deadline
}

/// Submits the request again once it should not wait any longer. The limits on requests in flight bound these tasks.
#[cold]
pub(super) fn wait(
    core: Rc<Core>,
    replica: &Replica,
    request: ShardRequest,
    deadline: Instant,
    responder: Responder,
) {
    // This replica may win the election, and serve a retry before this task wakes.
    let registrations = core.stages.deduplicator.register_request(replica, &request);
    core.runtime.clone().spawn(TaskClass::Foreground, "await-leader", async move {
        let waits = |replica: &Replica| should_wait(replica, core.runtime.now(), deadline);
        while core.replicas.inspect(request.shard, waits) == Some(true) {
            core.runtime.sleep(CHECK_INTERVAL).await;
        }
        let timeout = deadline.since(core.runtime.now());
        drop(registrations);
        core.submit(ShardRequest { timeout, ..request }, responder);
    });
}
