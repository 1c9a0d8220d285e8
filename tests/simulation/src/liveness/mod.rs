//! Runs the other scenarios under a partial fault that does not end, while a majority of every shard stays healthy.
//!
//! A test that heals its faults cannot see an outage (TigerBeetle, *Simulation Testing For Liveness*, 2023). Here the
//! scenario's own demands for progress, including a split and a merge, must be met while the fault lasts. It is
//! repaired only for the comparison of the replicas.
//!
//! `faults` has the kinds of faults, and `service` the latency and the status that are required under them.

mod faults;
mod service;

use std::cell::Cell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::sim::Random;

use crate::expiry_watch::{self, Workloads};
use crate::plan::Plan;
use crate::scenario::{Harness, Running, clocks};
use crate::sharding::Resharder;
use crate::trace::{self, EventLog};
use crate::{Counts, escrow, queries, queues, unique};
pub use faults::KINDS;
use faults::{Fault, Kind};

/// How long the cluster runs before the fault, and how long it has to adapt to it.
const WARM_UP: Duration = Duration::from_secs(2);
const ADAPTS_WITHIN: Duration = Duration::from_secs(10);

/// A slow disk looks healthy while it is idle. The relapse that follows keeps its node impaired for up to this long.
const RELAPSE_HOLD: Duration = Duration::from_secs(60);

/// Runs one seed. Consecutive seeds go through all [`KINDS`]. `shown`: the nodes' logs go to standard error.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, random) = (EventLog::default(), Random::new(seed ^ 0x6c69_7665));
    let kind = KINDS[seed as usize % KINDS.len()];
    let mut plan = plan(&random);
    if kind.stops_replication() && random.chance(0.4) {
        plan.nodes = 5;
    }
    let fault = Fault::draw(kind, plan.nodes, &random);
    let (scenario, resharder) = (random.below(5), Rc::new(Resharder::draw(seed)));
    let outcome = trace::listen(&event_log, shown, || {
        let harness = Harness::with_lasting_fault(seed, event_log.clone(), &plan, LastingFault::new(fault));
        let harness = harness.resharded_by(resharder.clone());
        fault.prepare(&harness.run.cluster);
        match scenario {
            0 => expiry_watch::run_on(harness, Workloads::Both),
            1 => queries::run_on(harness),
            2 => unique::run_on(harness),
            3 => queues::run_on(harness),
            _ => escrow::run_on(harness),
        }
    });
    let counts =
        outcome.map_err(|violations| format!("{violations}\nwith {fault:?} in scenario {scenario}"))?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

/// A cluster with the default timeouts.
fn plan(random: &Random) -> Plan {
    Plan {
        shards: 4,
        cores_max: 2,
        has_uneven_timeouts: false,
        attempt_timeout: Duration::from_secs(2),
        call_timeout: Duration::from_secs(6),
        wall_clock_error_max: clocks::ERROR_MAX,
        ..Plan::draw(random)
    }
}

/// The fault of one run.
pub(crate) struct LastingFault {
    fault: Fault,
    is_repaired: Cell<bool>,
}

impl LastingFault {
    fn new(fault: Fault) -> Rc<Self> {
        Rc::new(Self { fault, is_repaired: Cell::new(false) })
    }

    /// Injects the fault, lets the cluster adapt, and checks how well it serves.
    pub(crate) fn begin(self: Rc<Self>, harness: &mut Harness) -> ControlFlow<()> {
        let (cluster, fault) = (harness.run.cluster.clone(), self.fault);
        harness.run.simulation.network().set_loss_chance(0.0);
        harness.run.nemesis.settle(WARM_UP);
        let since = if fault.kind == Kind::DistantNode { Duration::ZERO } else { cluster.simulation.now() };
        harness
            .run
            .nemesis
            .lags
            .record_delay(since..Duration::MAX, Duration::from_millis(fault.clock_lag_ms()));
        tracing::info!(?fault, "lasting fault");
        let faulty = cluster.clone();
        harness.spawn(&Running::default(), async move |client| {
            fault.hold(&faulty, &client, &self.is_repaired).await
        });
        harness.run.nemesis.settle(ADAPTS_WITHIN);
        // Transfers pause requests by design, so no new one starts during the measurement.
        harness.run.stop_resharding();
        harness.require("requests do not complete under the fault", service::check, (cluster, fault))
    }

    /// A split never lowers the number of replicas, so it waits for a hung third node, as it does for a dead one.
    pub(crate) fn blocks_splits(&self, nodes: usize) -> bool {
        self.fault.kind.stops_replication() && nodes == 3
    }

    /// Repairs the fault, and requires that the cluster notices.
    pub(crate) fn end(&self, harness: &mut Harness) -> ControlFlow<()> {
        self.is_repaired.set(true);
        let (waiting, cluster) = (Running::default(), harness.run.cluster.clone());
        harness.spawn(&waiting, |client| service::await_recovery(cluster, client));
        let held_until = harness.run.simulation.now() + RELAPSE_HOLD;
        while self.fault.kind == Kind::SlowDisk
            && waiting.get() > 0
            && harness.run.simulation.now() < held_until
        {
            harness.run.nemesis.settle(Duration::from_secs(1));
        }
        harness.await_end(&waiting, "the repaired node still reports a problem")
    }
}
