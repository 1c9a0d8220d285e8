//! Offers a cluster several times its capacity, and requires that this costs only the excess.
//!
//! Callers that wait for each response slow down with the cluster, so they cannot overload it. A run uses such a closed
//! loop only to measure the capacity. It then offers a light load, a spike and the light load again in an open loop,
//! while another token sends a few requests and a lease is renewed. At the end, the nodes must be idle, and their data
//! must agree with every outcome.
//!
//! - `plan`: what the seed chooses. `cluster`: the nodes and their bottleneck.
//! - `load`: the loops. `operations`: their requests, and the audit.
//! - `rules`: the bounds on throughput and latency.

mod cluster;
mod load;
mod operations;
mod plan;
mod rules;

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use crate::trace::{self, EventLog};
use cluster::{ADMIN, Cluster};
use load::Load;
use operations::{Caller, Kind};
use plan::{Bottleneck, Plan};
use rules::Measured;

/// The timeout of every request. A later result is not timely.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Throughput is measured from this long after a change of the load.
const ONSET: Duration = Duration::from_secs(1);

/// The light load as a share of the capacity, and the period over which its latency is measured.
const LIGHT_LOAD: f64 = 0.3;
const LIGHT_PERIOD: Duration = Duration::from_secs(1);

const RECOVERS_WITHIN: Duration = Duration::from_secs(2);

/// A slow node must catch up within this many periods without load. After large writes, it needs whole snapshots.
const CATCH_UP_PERIODS_MAX: usize = 90;

/// The time after the last response in which the nodes must finish their own work, such as the release of locks.
const IDLE_WITHIN: Duration = Duration::from_secs(1);

/// The tasks that serve a connection or a partition, and so may outlive the request that started them.
const LASTING_TASKS: [&str; 4] = ["connection", "connection-writer", "peer-link", "queue-partition"];

/// Runs one seed, and returns a line of figures. `shown`: the nodes' logs go to standard error.
///
/// # Errors
/// The figures and the violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<String, String> {
    let event_log = EventLog::default();
    let plan = Plan::draw(seed);
    trace::listen(&event_log, shown, || {
        let cluster = Cluster::form(seed, &plan);
        let mut admin = Caller::new(cluster.client(ADMIN).lane(), plan.shards);
        if plan.kinds.contains(&Kind::Query) {
            cluster.simulation.drive(admin.store_documents()).expect("the cluster is idle");
        }
        cluster.slow_down(&plan);
        // The clients stay connected until the end, because a disconnect could free what the spike has leaked.
        let load = Load::new(&cluster, plan);
        let measured = measure(plan, &cluster, &load, &event_log);
        measured.log_timeline();
        cluster.simulation.run_for(IDLE_WITHIN);
        cluster.speed_up();

        let mut violations = measured.violations();
        let mut tasks = cluster.tasks_started(&measured.spike);
        tasks.retain(|name, _| !LASTING_TASKS.contains(name));
        if !tasks.is_empty() {
            violations.push(format!("the spike leaves tasks behind: {tasks:?}"));
        }
        violations.extend(cluster.busy_gauges().into_iter().map(|gauge| format!("not idle: {gauge}")));
        let audit = cluster.simulation.drive(admin.audit(&measured.samples));
        violations.extend(audit.unwrap_or_else(|error| vec![format!("cannot audit the data: {error}")]));
        match violations.is_empty() {
            true => Ok(measured.to_string()),
            false => Err(format!("{measured}\n{}", violations.join("\n"))),
        }
    })
}

fn measure(plan: Plan, cluster: &Cluster, load: &Rc<Load>, event_log: &EventLog) -> Measured {
    let elections_before = event_log.counts().elections;
    load.start_bystanders();
    let closed = load.closed_loop(ONSET + plan.capacity_period());
    let saturated = closed.start + ONSET..closed.end;
    let capacity = load.goodput(&saturated, |_| 1);
    assert!(capacity > 0.0, "{plan}: nothing succeeds in a closed loop");
    let before = load.open_loop(LIGHT_LOAD * capacity, LIGHT_PERIOD);
    // The last of those requests must not meet the spike.
    load.open_loop(LIGHT_LOAD * capacity, LIGHT_PERIOD / 2);
    let spike = load.open_loop(plan.spike.factor * capacity, plan.spike.duration);
    load.open_loop(LIGHT_LOAD * capacity, RECOVERS_WITHIN);
    let after = load.open_loop(LIGHT_LOAD * capacity, LIGHT_PERIOD);
    let standing = spike.start + ONSET..spike.end;
    // The nodes report an overload only for a few seconds, so this cannot wait for a slow node.
    let blames_flood = cluster.blames_flood();
    let is_lagging = plan.bottleneck == Bottleneck::SlowNode && cluster.has_lagging_followers();
    let caught_up = is_lagging.then(|| load_after_catch_up(cluster, load, LIGHT_LOAD * capacity));
    let timely_share = load.goodput(&standing, Kind::keys) / load.goodput(&saturated, Kind::keys);
    let samples = load.finish();
    let elections = event_log.counts().elections - elections_before;
    Measured {
        plan,
        samples,
        capacity,
        timely_share,
        elections,
        blames_flood,
        before,
        spike,
        standing,
        after,
        caught_up,
    }
}

/// Waits for the slow node to catch up, and then offers a load for one period, which it returns.
fn load_after_catch_up(cluster: &Cluster, load: &Rc<Load>, rate: f64) -> Range<Duration> {
    let has_caught_up = (0..CATCH_UP_PERIODS_MAX).any(|_| {
        cluster.simulation.run_for(LIGHT_PERIOD);
        !cluster.has_lagging_followers()
    });
    assert!(has_caught_up, "the slow node does not catch up without load");
    load.open_loop(rate, LIGHT_PERIOD)
}
