//! Measures the throughput of saturated clusters whose work takes as long as on real nodes.
//!
//! Each core has its own simulated CPU, with the [prices](super::prices) of a real one. Clients cost nothing, and the
//! network and the disks have constant delays. A round has a fixed number of operations for each client, and ends with
//! its last job. It is too short for checkpoints and merges, like the runs from which the prices come.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use krita_proto::ring::HashRange;
use krita_runtime::sim::{CpuUsage, Latency, SimulationOptions};

use super::shop::{self, Workload};
use super::world::{FOUNDERS, World, owners};
use super::{CHANGED_WITHIN, SHORT_REST, has_replicas, prices};
use crate::counts::{Size, steady_world};

/// The operations of each client in the measured round, and in the one before, which opens connections and sessions.
const OPERATIONS_PER_CLIENT: u64 = 10;
const WARM_UP_OPERATIONS_PER_CLIENT: u64 = 2;

/// The time in which all replicas apply the last entries of a round.
const AFTERMATH: Duration = Duration::from_millis(300);

const REPLICAS: usize = 3;

/// The result of one workload on one cluster.
#[derive(Clone, Debug)]
pub struct Throughput {
    /// What the clients did.
    pub workload: Workload,
    /// The size of the cluster.
    pub size: Size,
    /// Operations per simulated second.
    pub per_second: f64,
    /// The CPU time of the busiest core, relative to the mean of all cores.
    pub busiest: f64,
    operations: u64,
    /// The work of all cores.
    usage: CpuUsage,
}

impl Throughput {
    /// The log entries per operation, each counted once for all replicas.
    pub fn entries(&self) -> f64 {
        self.per_operation(self.usage.entries) / self.replicas()
    }

    /// The changed keys per operation, each counted once for all replicas.
    pub fn keys(&self) -> f64 {
        self.per_operation(self.usage.keys) / self.replicas()
    }

    /// The nodes' writes to sockets per operation, including those to clients.
    pub fn sends(&self) -> f64 {
        self.per_operation(self.usage.sends)
    }

    fn per_operation(&self, count: u64) -> f64 {
        count as f64 / self.operations as f64
    }

    fn replicas(&self) -> f64 {
        REPLICAS.min(self.size.nodes.into()) as f64
    }
}

/// Forms a cluster, and runs the workloads on it in turn.
///
/// # Panics
/// If a request fails.
pub fn measure(seed: u64, size: Size, workloads: &[Workload]) -> Vec<Throughput> {
    let world = form(seed, size);
    workloads.iter().map(|workload| saturate(&world, size, *workload)).collect()
}

/// Runs a workload on a new cluster of one-core nodes, and on one that has grown from three nodes, one at a time.
///
/// # Panics
/// Unless both have the same ranges, and one leader on each core.
pub fn new_and_grown(seed: u64, nodes: u16, workload: Workload) -> [Throughput; 2] {
    let size = Size { nodes, cores: 1 };
    let (new, grown) = (form(seed, size), form(seed, Size { nodes: FOUNDERS as u16, ..size }));
    for _ in FOUNDERS as u16..nodes {
        grown.add_node();
        await_one_leader_per_core(&grown);
    }
    let ranges = |world: &World| {
        owners(&world.state()).into_iter().map(|(_, range)| range).collect::<Vec<HashRange>>()
    };
    assert_eq!(ranges(&grown), ranges(&new));
    [new, grown].map(|world| saturate(&world, size, workload))
}

/// Returns a Markdown table. A ratio refers to the workload's first result. The columns after it are per operation, and
/// are those of `cargo xtask bench scaling`.
pub fn table(results: &[Throughput]) -> String {
    let mut table =
        "| Workload | Nodes × cores | Per second | Ratio | Busiest core / mean | Entries | Sends | CPU, µs \
                     | Flushes | Rounds | Polls | Keys | Log bytes |\n|---|"
            .to_owned()
            + &"--:|".repeat(12);
    for workload in Workload::ALL {
        let mut rows = results.iter().filter(|result| result.workload == workload).peekable();
        let Some(first) = rows.peek().map(|first| first.per_second) else { continue };
        for row in rows {
            let Throughput { size, per_second, busiest, usage, .. } = *row;
            let cpu_us = row.per_operation(prices::real_node().of(usage).as_micros() as u64);
            let [flushes, rounds, polls, keys, log_bytes] =
                [usage.flushes, usage.rounds, usage.polls, usage.keys, usage.disk_bytes]
                    .map(|it| row.per_operation(it));
            let (ratio, entries, sends) = (per_second / first, row.entries(), row.sends());
            write!(
                table,
                "\n| {workload} | {size} | {per_second:.0} | {ratio:.2} | {busiest:.2} | {entries:.2} | {sends:.2} \
                 | {cpu_us:.0} | {flushes:.2} | {rounds:.2} | {polls:.1} | {keys:.1} | {log_bytes:.0} |"
            )
            .expect("writing to a string cannot fail");
        }
    }
    table
}

fn form(seed: u64, size: Size) -> World {
    let options = SimulationOptions { poll_time: Latency::ZERO, ..steady_world() };
    let world = World::form_in(seed, options, size.nodes.into(), size.cores);
    await_one_leader_per_core(&world);
    world
}

fn await_one_leader_per_core(world: &World) {
    let (cores, replicas) = (world.core_count() as usize, REPLICAS.min(world.hosts().len()));
    world.await_rest("one leader on each core", CHANGED_WITHIN, SHORT_REST, |state| {
        let leaders = || world.leaders().into_iter().filter(|(shard, _)| *shard != 0).map(|(_, core)| core);
        owners(state).len() == cores
            && has_replicas(state, replicas)
            && leaders().collect::<BTreeSet<_>>().len() == cores
    });
}

fn saturate(world: &World, size: Size, workload: Workload) -> Throughput {
    if workload.has_orders() {
        shop::create_indexes(world);
    }
    let (simulation, hosts, lane) = (&world.simulation, world.hosts(), world.pooled_lane());
    hosts.iter().for_each(|host| simulation.set_cpu_costs(*host, Some(prices::real_node())));
    let usage = || hosts.iter().flat_map(|host| simulation.cpu_usage(*host)).collect::<Vec<CpuUsage>>();
    let clients = workload.clients_per_core() * world.core_count();
    shop::run_round(world, &lane, workload, WARM_UP_OPERATIONS_PER_CLIENT * clients);
    world.run_for(AFTERMATH);

    let (began, before, operations) = (world.now(), usage(), OPERATIONS_PER_CLIENT * clients);
    shop::run_round(world, &lane, workload, operations);
    let per_second = operations as f64 / (world.now() - began).as_secs_f64();
    let at_end = usage();
    // Followers apply the last entries later. The other work of the aftermath is mostly that of any idle cluster.
    world.run_for(AFTERMATH);
    let (mut total, mut busiest) = (CpuUsage::default(), Duration::ZERO);
    for ((before, at_end), CpuUsage { entries, keys, .. }) in before.into_iter().zip(at_end).zip(usage()) {
        let core = CpuUsage { entries, keys, ..at_end } - before;
        total += core;
        busiest = busiest.max(prices::real_node().of(core));
    }
    let busiest = busiest.div_duration_f64(prices::real_node().of(total)) * world.core_count() as f64;
    Throughput { workload, size, per_second, busiest, operations, usage: total }
}
