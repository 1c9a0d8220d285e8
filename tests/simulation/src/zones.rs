//! The placement of leaders on three nodes in the zones `a`, `b` and `c`, of which the third is far from the others.

use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;
use krita_runtime::sim::{HostId, Latency, Random, Simulation};
use kritaclient::protocol::message::{Request, Response};

use super::cluster::Cluster;
use super::plan::Plan;
use super::single_node::NodeClient;

/// Checks that the far node neither keeps leaderships nor inherits them, and that its distance is reported.
///
/// # Panics
/// If a leader is in the wrong place.
pub fn far_node_leads_only_once_it_is_near(seed: u64) {
    let sites = Sites::start(seed);
    assert_eq!(sites.led_after(30), [3, 3, 0]);
    let read = Request::ClusterRead(v1::ClusterRead { without_shards: true, ..Default::default() });
    let Response::ClusterRead(reply) = sites.call(read) else { panic!("cannot read the metadata") };
    let report = reply.zones.expect("a read without shards has the report");
    // Rounded, because a slow clock measures slightly less than the delay.
    let tens_of_ms: Vec<u32> =
        report.round_trips.iter().map(|it| (it.round_trip_us + 5_000) / 10_000).collect();
    assert_eq!(tens_of_ms, [6, 6, 0]);
    sites.cluster.stop(0);
    assert_eq!(sites.led_after(3), [0, 6, 0]);
    assert_eq!(sites.led_after(15), [0, 6, 0]);
    sites.cluster.kill(0);
    sites.cluster.boot(0);
    sites.set_far_ms(1);
    assert!(!sites.led_after(60).contains(&0));
}

/// Checks that the first live zone of `leader_zones` leads every shard, even if it is far.
///
/// # Panics
/// If a leader is in the wrong place.
pub fn leader_zones_hold(seed: u64) {
    let sites = Sites::start(seed);
    sites.change(Change::LeaderZones(krita_proto::zones::parse("c,b")));
    assert_eq!(sites.led_after(25), [0, 0, 6]);
    sites.cluster.kill(2);
    assert_eq!(sites.led_after(30), [0, 6, 0]);
    (0..2).for_each(|node| sites.cluster.power_cut(node));
    sites.cluster.simulation.run_for(Duration::from_secs(1));
    (0..3).for_each(|node| sites.cluster.boot(node));
    assert_eq!(sites.led_after(40), [0, 0, 6]);
    sites.change(Change::Split(v1::ClusterSplit { shard: 1, ..Default::default() }));
    assert_eq!(sites.led_after(60), [0, 0, 7]);
}

struct Sites {
    cluster: Cluster,
    client: HostId,
    /// The original handle. Dropping it ends the simulation.
    simulation: Simulation,
}

impl Sites {
    fn start(seed: u64) -> Self {
        let mut plan = Plan::draw(&Random::new(7));
        (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (3, 6, 1, 4 << 20);
        plan.has_uneven_timeouts = false;
        let simulation = Simulation::new(seed, plan.options());
        let sites = Self {
            cluster: Cluster::new(&simulation, &plan),
            client: simulation.add_host("client"),
            simulation,
        };
        sites.set_far_ms(60);
        for (node, zone) in ["a", "b", "c"].into_iter().enumerate() {
            sites.cluster.nodes[node].zone.set(zone);
            sites.cluster.boot(node);
        }
        sites.simulation.run_for(Duration::from_secs(15));
        sites
    }

    fn set_far_ms(&self, far_ms: u64) {
        let Cluster { simulation, nodes, .. } = &self.cluster;
        for (first, second, round_trip_ms) in [(0, 1, 1), (0, 2, far_ms), (1, 2, far_ms)] {
            for (from, to) in [(first, second), (second, first)] {
                let latency = Some(Latency::fixed(Duration::from_millis(round_trip_ms) / 2));
                simulation.network().set_link_latency(nodes[from].host, nodes[to].host, latency);
            }
        }
    }

    /// Sends a request to the second node.
    fn call(&self, request: Request) -> Response {
        let address = self.cluster.nodes[1].address.clone();
        self.cluster.simulation.block_on(self.client, async move |runtime: Runtime| {
            let mut client = NodeClient::reach(&runtime, &address).await.expect("the node serves");
            client.link.call(&runtime, &request, Duration::from_secs(10)).await.expect("the node responds")
        })
    }

    fn change(&self, change: Change) {
        let response = self.call(Request::ClusterChange(v1::ClusterChange {
            change: Some(change),
            timeout_ms: 0,
            id: None,
        }));
        assert!(matches!(response, Response::ClusterChange(_)), "{response:?}");
    }

    /// Waits, and returns the number of data shards that each node then leads.
    fn led_after(&self, seconds: u64) -> [usize; 3] {
        self.cluster.simulation.run_for(Duration::from_secs(seconds));
        let Response::ClusterStatus(map) = self.call(Request::ClusterStatus(Default::default())) else {
            panic!("cannot read the shard map")
        };
        [1, 2, 3].map(|node| map.places().filter(|place| place.leader_node == node).count())
    }
}
