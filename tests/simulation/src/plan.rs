//! The parameters that a seed fixes before its run: the cluster, the clients and the rate of faults.

use std::time::Duration;

use krita_runtime::sim::{Latency, NetworkOptions, Random, SimulationOptions};

/// Everything that is fixed for one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) nodes: usize,
    /// The number of nodes that are not founders. They are the last nodes, and join when they are first started.
    pub(crate) joiners: usize,
    pub(crate) shards: u32,
    pub(crate) cores_max: u16,
    /// Whether leaders may answer reads by their lease. If not, the nodes run on virtual machines.
    pub(crate) leader_lease: bool,
    /// Whether the nodes have different election timeouts. A leader's lease is then limited by the other nodes'
    /// timeouts.
    pub(crate) has_uneven_timeouts: bool,
    pub(crate) segment_bytes: u64,
    pub(crate) checkpoint_after_bytes: u64,
    /// The longest inline value. It is mostly far below the default, so that small values exercise the log too.
    pub(crate) inline_value_bytes: u64,
    pub(crate) run_file_bytes: Option<u64>,
    pub(crate) block_cache_bytes: u64,
    pub(crate) value_cache_bytes: u64,
    /// Overrides the default budget of the memtables.
    pub(crate) memtable_bytes: Option<u64>,
    pub(crate) clients: usize,
    pub(crate) lanes: usize,
    /// Longest pause of a client between two calls.
    pub(crate) think_max: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) call_timeout: Duration,
    /// The maximum size of most values. One value in twenty may be eight times as large.
    pub(crate) value_bytes_max: usize,
    /// How long the faults last.
    pub(crate) load: Duration,
    /// Mean pause between two faults.
    pub(crate) calm_mean: Duration,
    /// The largest initial error of a wall clock.
    pub(crate) wall_clock_error_max: Duration,
}

impl Plan {
    pub(crate) fn draw(random: &Random) -> Self {
        let mut plan = Self {
            nodes: if random.chance(0.12) { 5 } else { 3 },
            joiners: 0,
            shards: u32::try_from(random.between(4, 8)).expect("the number is small"),
            cores_max: u16::try_from(random.between(1, 3)).expect("the number is small"),
            leader_lease: random.chance(0.8),
            has_uneven_timeouts: false,
            segment_bytes: 256 << 10,
            checkpoint_after_bytes: (24 << 10) << random.below(3),
            inline_value_bytes: 512,
            run_file_bytes: None,
            block_cache_bytes: 128 << 20,
            memtable_bytes: None,
            value_cache_bytes: [0, 64 << 10, 16 << 20][random.index(3)],
            clients: usize::try_from(random.between(3, 5)).expect("the number is small"),
            lanes: usize::try_from(random.between(1, 3)).expect("the number is small"),
            think_max: Duration::from_millis(random.between(30, 120)),
            attempt_timeout: Duration::from_millis(random.between(300, 1_500)),
            call_timeout: Duration::from_millis(random.between(1_500, 6_000)),
            value_bytes_max: [2 << 10, 4 << 10, 8 << 10][random.index(3)],
            load: Duration::from_secs(60),
            calm_mean: Duration::from_millis(random.between(1_500, 4_000)),
            wall_clock_error_max: SimulationOptions::default().wall_clock_error_max,
        };
        // Derive these from other fields, because an extra random draw would change the run of every existing seed.
        plan.has_uneven_timeouts = plan.call_timeout.as_millis().is_multiple_of(4);
        plan.run_file_bytes = plan.think_max.as_millis().is_multiple_of(2).then_some(1 << 10);
        if plan.attempt_timeout.as_millis().is_multiple_of(3) {
            plan.inline_value_bytes = krita_engine::INLINE_DATA_BYTES_MAX as u64;
        }
        plan
    }

    /// The simulator's options without faults.
    pub(crate) fn options(&self) -> SimulationOptions {
        SimulationOptions {
            poll_time: Latency { min: Duration::from_micros(1), max: Duration::from_micros(20) },
            network: healthy_network(),
            wall_clock_error_max: self.wall_clock_error_max,
            ..SimulationOptions::default()
        }
    }
}

/// The network's options without faults.
pub(crate) fn healthy_network() -> NetworkOptions {
    NetworkOptions { latency: Latency::micros(100, 2_000), ..NetworkOptions::default() }
}
