//! A node returns to a cluster whose CPUs an import saturates. Each public function is a test, and panics if it fails.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::TaskClass;
use krita_runtime::sim::{CpuCosts, HostId};
use krita_tests::seeds;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;

use super::cluster::{Cluster, FLOOD};
use super::plan::Plan;
use crate::placement::shard_of;
use crate::scenario::client::{put, wrap};
use crate::trace::{self, EventLog};

const SECOND: Duration = Duration::from_secs(1);
const ABSENCE: Duration = Duration::from_secs(15);
const READY_WITHIN: Duration = Duration::from_secs(25);
const WRITERS: u64 = 12;

/// The CPUs are this much slower than those of a spike, so that a run needs fewer bytes.
const SLOWDOWN: u32 = 2;

/// The node is ready within 25 s, while the import keeps a fifth of its rate. Returns a line of figures.
pub fn node_catches_up(seed: u64) -> String {
    trace::listen(&EventLog::default(), seeds::one().is_some(), || {
        let import = Import::with_returning_node(seed, SLOWDOWN, Duration::ZERO);
        let began = import.cluster.simulation.now();
        let meanwhile = import.rate_during(|| {
            while !import.cluster.has_caught_up(import.node)
                && import.cluster.simulation.now() < began + 2 * READY_WITHIN
            {
                import.cluster.simulation.run_for(SECOND / 2);
            }
        });
        let (took, before) = (import.cluster.simulation.now() - began, import.rate_before);
        import.cluster.simulation.run_for(2 * SECOND);
        let after = import.rate_for(4 * SECOND);
        let figures =
            format!("ready after {took:.1?}; {before:.0}, {meanwhile:.0} and {after:.0} batches per second");
        assert!(took <= READY_WITHIN && meanwhile >= before / 5.0 && after >= 0.7 * before, "{figures}");
        figures
    })
}

/// A node that comes back too slow to catch up limits the import only briefly. Returns a line of figures.
pub fn slow_node_limits_writes_briefly(seed: u64) -> String {
    trace::listen(&EventLog::default(), seeds::one().is_some(), || {
        let import = Import::with_returning_node(seed, 8 * SLOWDOWN, Duration::ZERO);
        let (before, meanwhile) = (import.rate_before, import.rate_for(20 * SECOND));
        let after = import.rate_for(4 * SECOND);
        let figures = format!("{before:.0}, {meanwhile:.0} and {after:.0} batches per second");
        assert!(meanwhile >= before / 5.0 && after >= 0.7 * before, "{figures}");
        figures
    })
}

/// An import that leaves the cluster spare capacity is not limited. Returns a line of figures.
pub fn light_import_is_not_limited(seed: u64) -> String {
    trace::listen(&EventLog::default(), seeds::one().is_some(), || {
        let import = Import::with_returning_node(seed, SLOWDOWN, 2 * SECOND);
        let (before, meanwhile) = (import.rate_before, import.rate_for(6 * SECOND));
        let figures = format!("{before:.1} and {meanwhile:.1} batches per second");
        // A probe compares with the commits that the previous one saw, so the first can fail beside any write.
        let is_ready = (0..2).any(|_| {
            import.cluster.simulation.run_for(SECOND);
            import.cluster.has_caught_up(import.node)
        });
        assert!(meanwhile >= 0.85 * before && is_ready, "{figures}; ready: {is_ready}");
        figures
    })
}

struct Import {
    cluster: Cluster,
    node: HostId,
    batches: Rc<Cell<u64>>,
    /// The batches per second while the node was down.
    rate_before: f64,
}

impl Import {
    /// Starts writers that pause after each batch, and restarts a node after [`ABSENCE`], with this slowdown.
    fn with_returning_node(seed: u64, slowdown: u32, pause: Duration) -> Self {
        let plan = Plan::import();
        let cluster = Cluster::form(seed, &plan);
        let costs = |slowdown: u32| {
            let costs = plan.cpu_costs(0);
            let disk_slice_bytes = costs.disk_slice_bytes / slowdown as usize;
            Some(CpuCosts { disk_byte: costs.disk_byte * slowdown, disk_slice_bytes, ..costs })
        };
        cluster.nodes.into_iter().for_each(|node| cluster.simulation.set_cpu_costs(node, costs(SLOWDOWN)));
        let node = cluster.nodes[2];
        let mut import = Self { cluster, node, batches: Rc::default(), rate_before: 0.0 };
        // Even seeds write large batches, and odd ones batches that are bulk only by their number of keys.
        import.start_writers(if seed.is_multiple_of(2) { 4_000 } else { 1_900 }, plan.shards, pause);
        import.cluster.simulation.run_for(3 * SECOND);
        import.cluster.simulation.kill(node);
        import.rate_before = import.rate_for(ABSENCE);
        import.cluster.restart(node, &plan);
        import.cluster.simulation.set_cpu_costs(node, costs(slowdown));
        import
    }

    fn start_writers(&self, value_bytes: usize, shards: u32, pause: Duration) {
        let (client, random) = (self.cluster.client(FLOOD), self.cluster.simulation.random());
        // The values must not compress, or a snapshot would cost nothing.
        let noise: Bytes = (0..1 << 16).flat_map(|_| random.next().to_le_bytes()).collect();
        for writer in 0..WRITERS {
            let (client, noise, batches) = (client.clone(), noise.clone(), self.batches.clone());
            let random = self.cluster.simulation.random();
            let runtime = self.cluster.runtime.clone();
            self.cluster.runtime.spawn(TaskClass::Foreground, "import", async move {
                for number in 0..u64::MAX {
                    if !pause.is_zero() {
                        runtime
                            .sleep(if number == 0 { pause * writer as u32 / WRITERS as u32 } else { pause })
                            .await;
                    }
                    let keys: Vec<Bytes> =
                        (0..8).map(|key| format!("{{{writer}-{number}}}{key}").into()).collect();
                    let shard = shard_of(&keys[0], shards);
                    let value =
                        || noise.slice(random.index(noise.len() - value_bytes)..).slice(..value_bytes);
                    let operations = wrap(keys.iter().map(|key| put(key, value(), None, None)));
                    let batch = Request::Batch(v1::Batch { shard, operations, ..Default::default() });
                    match client
                        .lane()
                        .run(CallKind::Write { condition_is_remembered: true }, shard, batch)
                        .await
                    {
                        Ok(_) => batches.update(|count| count + 1),
                        Err(_) => runtime.sleep(SECOND / 20).await,
                    }
                }
            });
        }
    }

    fn rate_for(&self, duration: Duration) -> f64 {
        self.rate_during(|| self.cluster.simulation.run_for(duration))
    }

    fn rate_during(&self, run: impl FnOnce()) -> f64 {
        let (began, before) = (self.cluster.simulation.now(), self.batches.get());
        run();
        (self.batches.get() - before) as f64 / (self.cluster.simulation.now() - began).as_secs_f64()
    }
}
