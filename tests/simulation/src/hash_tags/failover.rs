//! Turning on hash tags in a cluster of three nodes, while the leader of shard 0 fails. Each function is a test, and
//! panics if it fails.

use std::time::Duration;

use bytes::Bytes;
use krita_node::meta::Setting;
use krita_proto::feature::FEATURE_MAX;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;
use krita_runtime::sim::{HostId, Simulation};
use krita_runtime::{Runtime, timeout};
use kritaclient::protocol::message::{Request, Response};

use super::{PAUSE, SLICES, plan, setting, tagged_keys};
use crate::client::node_status;
use crate::cluster::{CLUSTER_NAME, Cluster};
use crate::meta::call_any_node;

const NODES: usize = 3;

/// The time limit of a request or a condition. An attempt can wait for a minute.
const WAIT_MAX: Duration = Duration::from_secs(120);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Three nodes that were formed before hash tags existed, and have been upgraded since.
struct Upgraded {
    cluster: Cluster,
    client: HostId,
}

/// The node that drives the attempt loses power, and the operator does not repeat the command.
pub fn new_leader_completes_the_attempt() {
    let nodes = Upgraded::new(7);
    // This write has a session, so the attempt waits for a minute.
    let id = v1::RequestId {
        session: 1,
        sequence: 1,
        lowest_unacknowledged: 1,
        register_until_ms: nodes.status().log_time_ms + 25_000,
        ..Default::default()
    };
    nodes.call(Request::Put(v1::Put { key: "session".into(), request_id: Some(id), ..Default::default() }));
    assert!(!nodes.request_tags().pending.is_empty());
    let leader = nodes.leader();
    nodes.cluster.power_cut(leader);
    assert!(!nodes.status().hash_tags);
    nodes.wait_until("the attempt completes", || nodes.status().hash_tags);
    nodes.check_after_return_of(leader);
}

/// The leader of shard 0 loses power at some point of an attempt that need not wait. The operator repeats the command.
pub fn replicas_agree_after_a_leader_change_during_a_short_attempt() {
    for (seed, delay_ms) in (1..).zip([100, 250, 450]) {
        let nodes = Upgraded::new(seed);
        let (leader, simulation) = (nodes.leader(), &nodes.cluster.simulation);
        let addresses = nodes.cluster.addresses();
        simulation.spawn_on(nodes.client, move |runtime| async move {
            call_any_node(&runtime, &addresses, &request_for_tags()).await;
        });
        simulation.run_for(Duration::from_millis(delay_ms));
        nodes.cluster.power_cut(leader);
        nodes.wait_until("hash tags are on", || nodes.request_tags().pending.is_empty());
        nodes.check_after_return_of(leader);
    }
}

impl Upgraded {
    fn new(seed: u64) -> Self {
        let mut plan = plan();
        plan.nodes = NODES;
        let cluster = Cluster::new(&Simulation::new(seed, plan.options()), &plan);
        let nodes = Self { client: cluster.simulation.add_host("client"), cluster };
        nodes.cluster.forms_with_hash_tags.set(false);
        (0..NODES).for_each(|node| nodes.cluster.boot(node));
        nodes.put("plain".into());
        nodes.cluster.forms_with_hash_tags.set(true);
        for node in 0..NODES {
            nodes.cluster.power_cut(node);
            nodes.cluster.boot(node);
        }
        nodes.wait_until("the nodes serve again", || nodes.status().feature_version == FEATURE_MAX);
        assert!(!nodes.status().hash_tags, "a restart does not turn on hash tags");
        nodes
    }

    /// Writes tagged keys while a node is down. That node must then catch up, and replace another in all quorums.
    fn check_after_return_of(&self, node: usize) {
        tagged_keys().into_iter().for_each(|key| self.put(key));
        self.cluster.boot(node);
        self.wait_until("all replicas are equal", || {
            let states = (0..NODES).map(|node| {
                let replicas = self.replicas_of(node).into_iter();
                let mut states: Vec<_> =
                    replicas.map(|it| (it.shard, it.applied_index, it.state_hash)).collect();
                states.sort_unstable();
                states
            });
            let states: Vec<_> = states.collect();
            !states[0].is_empty() && states.iter().all(|of_node| *of_node == states[0])
        });
        let slice = KeyPlacement::HashTag.slice_of(&tagged_keys()[0], SLICES);
        let of_tag = self.replicas_of(node).into_iter().find(|replica| replica.shard == slice);
        assert!(of_tag.is_some_and(|replica| replica.keys >= tagged_keys().len() as u64));

        self.cluster.power_cut((node + 1) % NODES);
        for key in tagged_keys().into_iter().chain(["plain".into()]) {
            let response = self.call(Request::Get(v1::Get { key: key.clone(), ..Default::default() }));
            assert!(matches!(&response, Response::Get(reply) if reply.value == key), "{key:?}: {response:?}");
        }
        assert_eq!(self.cluster.take_failures(), []);
    }

    /// Repeats a request until a node responds without an error.
    fn call(&self, request: Request) -> Response {
        let addresses = self.cluster.addresses();
        self.cluster.simulation.block_on(self.client, move |runtime: Runtime| async move {
            let response = timeout(&runtime, WAIT_MAX, call_any_node(&runtime, &addresses, &request)).await;
            response.unwrap_or_else(|_| panic!("{request:?} is never served"))
        })
    }

    /// Writes a key with itself as the value.
    fn put(&self, key: Bytes) {
        self.call(Request::Put(v1::Put { key: key.clone(), value: key, ..Default::default() }));
    }

    fn request_tags(&self) -> v1::ClusterChangeReply {
        match self.call(request_for_tags()) {
            Response::ClusterChange(reply) => reply,
            other => panic!("unexpected response: {other:?}"),
        }
    }

    fn status(&self) -> v1::ClusterStatusReply {
        match self.call(Request::ClusterStatus(v1::ClusterStatus::default())) {
            Response::ClusterStatus(status) => status,
            other => panic!("unexpected response: {other:?}"),
        }
    }

    /// Empty if the node does not respond.
    fn replicas_of(&self, node: usize) -> Vec<v1::ShardStatus> {
        let address = self.cluster.addresses().remove(node);
        self.cluster.simulation.block_on(self.client, move |runtime: Runtime| async move {
            let status = node_status(&runtime, CLUSTER_NAME, &address, &mut None, STATUS_TIMEOUT).await;
            status.map(|status| status.shards).unwrap_or_default()
        })
    }

    /// The position of the node that leads shard 0.
    fn leader(&self) -> usize {
        let leads =
            |node: &usize| self.replicas_of(*node).iter().any(|it| it.shard == 0 && it.role == "leader");
        let mut leader = None;
        self.wait_until("shard 0 has a leader", || {
            leader = (0..NODES).find(leads);
            leader.is_some()
        });
        leader.expect("it was found")
    }

    fn wait_until(&self, what: &str, mut is_reached: impl FnMut() -> bool) {
        let simulation = &self.cluster.simulation;
        let until = simulation.now() + WAIT_MAX;
        while !is_reached() {
            assert!(simulation.now() < until, "timed out: {what}");
            simulation.run_for(5 * PAUSE);
        }
    }
}

fn request_for_tags() -> Request {
    Request::ClusterChange(v1::ClusterChange {
        change: Some(setting(Setting::HashTags, 1)),
        ..Default::default()
    })
}
