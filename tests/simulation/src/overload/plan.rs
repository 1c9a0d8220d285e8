//! What a seed chooses: the workload, the cluster, its bottleneck and the size of the spike.

use std::fmt;
use std::time::Duration;

use krita_runtime::sim::{CpuCosts, Random};

use super::operations::Kind;

/// Each workload is a list of operations, from which every request draws one.
const WORKLOADS: [(&str, &[Kind]); 7] = [
    ("puts", &[Kind::Put]),
    ("transfers", &[Kind::Transfer]),
    ("busy key", &[Kind::Payment]),
    ("queries", &[Kind::Query]),
    ("queues", &[Kind::Send, Kind::Send, Kind::Receive]),
    ("large writes", &[Kind::LargePut]),
    ("mix", &[Kind::Put, Kind::Get, Kind::Transfer, Kind::Send]),
];

/// Their number is coprime to that of the workloads, so consecutive seeds go through all pairs.
const BOTTLENECKS: [Bottleneck; 4] =
    [Bottleneck::Cpus, Bottleneck::SlowNode, Bottleneck::Disks, Bottleneck::Distance];

/// A smaller spike lasts longer, so that an unbounded queue would outgrow the requests' timeout. Rejections take CPU
/// time too, so a larger spike leaves less of the capacity.
const SPIKES: [Spike; 3] = [
    Spike { factor: 2.0, duration: Duration::from_secs(5), goodput_min: 0.8, busy_key_goodput_min: 0.8 },
    Spike { factor: 4.0, duration: Duration::from_secs(4), goodput_min: 0.7, busy_key_goodput_min: 0.6 },
    Spike { factor: 10.0, duration: Duration::from_secs(3), goodput_min: 0.4, busy_key_goodput_min: 0.2 },
];

/// About as long as a real node applies entries before it yields.
const LOG_SLICE: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bottleneck {
    Cpus,
    /// One node has half the CPU of the others. Here a follower pays almost as much for an entry as its leader, and on
    /// real nodes about half as much, so this stands for a slower real node.
    SlowNode,
    /// The logs are written slowly, while the CPUs are mostly idle.
    Disks,
    /// Besides the slow CPUs, a round trip between nodes takes 40 ms.
    Distance,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Spike {
    /// The offered load, divided by the capacity.
    pub(super) factor: f64,
    pub(super) duration: Duration,
    /// See [`Plan::goodput_min`].
    goodput_min: f64,
    busy_key_goodput_min: f64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    name: &'static str,
    pub(super) kinds: &'static [Kind],
    pub(super) bottleneck: Bottleneck,
    pub(super) spike: Spike,
    pub(super) cores: u16,
    pub(super) shards: u32,
    /// Whether the flood goes to nodes that do not lead its shards.
    pub(super) is_forwarded: bool,
    /// Whether the flood's callers cancel their requests before the timeout that the nodes know.
    pub(super) cancels: bool,
}

impl Plan {
    pub(super) fn draw(seed: u64) -> Self {
        let random = Random::new(seed ^ 0x6f76_6572);
        let (name, kinds) = WORKLOADS[seed as usize % WORKLOADS.len()];
        let bottleneck = match BOTTLENECKS[seed as usize % BOTTLENECKS.len()] {
            // Queries write nothing.
            Bottleneck::Disks if kinds == [Kind::Query] => Bottleneck::Cpus,
            other => other,
        };
        let mut plan = Self {
            name,
            kinds,
            bottleneck,
            spike: SPIKES[random.index(SPIKES.len())],
            cores: [1, 2][random.index(2)],
            shards: [3, 4, 6][random.index(3)],
            is_forwarded: random.chance(0.3),
            cancels: random.chance(0.3),
        };
        // For the slow node, the largest spike is twice as large, and forwarding doubles its requests again.
        // No admission survives a flood whose rejections alone need more than the CPU.
        if bottleneck == Bottleneck::SlowNode && plan.is_forwarded && plan.spike.factor > SPIKES[1].factor {
            plan.spike = SPIKES[1];
        }
        plan
    }

    /// Large writes on three equal nodes.
    pub(super) fn import() -> Self {
        Self {
            name: "import",
            kinds: &[Kind::LargePut],
            bottleneck: Bottleneck::Cpus,
            spike: SPIKES[0],
            cores: 1,
            shards: 6,
            is_forwarded: false,
            cancels: false,
        }
    }

    /// The lowest acceptable rate of timely results, divided by the capacity. A busy key's leader alone pays for all
    /// rejections, and they delay each handover of the lock. Real nodes keep only a third at four times the capacity.
    pub(super) fn goodput_min(&self) -> f64 {
        let is_cpu_bound_key = self.kinds == [Kind::Payment] && self.bottleneck != Bottleneck::Disks;
        if is_cpu_bound_key { self.spike.busy_key_goodput_min } else { self.spike.goodput_min }
    }

    /// How many callers saturate the cluster in a closed loop.
    pub(super) fn callers(&self) -> usize {
        match self.kinds {
            [Kind::Payment] => 4,
            [Kind::Query | Kind::LargePut] => 16,
            _ => 96,
        }
    }

    /// How long the closed loop is measured. Queries share the CPU, so they complete in waves, about twice a second.
    /// One wave more or less must not distort their capacity, and neither may chance in the proportions of a mix.
    pub(super) fn capacity_period(&self) -> Duration {
        Duration::from_millis(if self.kinds == [Kind::Query] || self.kinds.len() > 1 { 4_500 } else { 1_500 })
    }

    /// The CPU of the node at this position. It commits only hundreds of writes per second, so that a run needs few
    /// requests. The price of network bytes gives overloaded puts about the goodput that they have on real nodes.
    pub(super) fn cpu_costs(&self, node: usize) -> CpuCosts {
        let speed = match self.bottleneck {
            Bottleneck::SlowNode if node != 0 => 2,
            Bottleneck::Disks => 10,
            Bottleneck::Cpus | Bottleneck::SlowNode | Bottleneck::Distance => 1,
        };
        // The bytes of a small request also stand for the fixed cost of reading it and responding.
        let network_divisor = if self.kinds == [Kind::LargePut] { 32 } else { 12 };
        CpuCosts {
            poll: Duration::from_micros(30) / speed,
            slice: Duration::from_micros(if self.kinds == [Kind::Query] { 4_000 } else { 100 }) / speed,
            network_byte: self.log_byte_time() / network_divisor / speed,
            disk_byte: self.log_byte_time() / speed,
            disk_slice_bytes: (LOG_SLICE * speed).div_duration_f64(self.log_byte_time()) as usize,
            ..CpuCosts::default()
        }
    }

    /// The time that the bottleneck needs for one byte of a log.
    pub(super) fn log_byte_time(&self) -> Duration {
        // The bytes of a small entry also stand for the fixed cost of replicating and applying it.
        Duration::from_nanos(if self.kinds == [Kind::LargePut] { 400 } else { 8_000 })
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, bottleneck, spike, cores, shards, .. } = self;
        let route = if self.is_forwarded { "forwarded" } else { "direct" };
        let cancels = if self.cancels { ", canceling" } else { "" };
        write!(
            f,
            "{name} x{}, {bottleneck:?}, {cores} cores, {shards} shards, {route}{cancels}",
            spike.factor
        )
    }
}
