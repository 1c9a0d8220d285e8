//! Offers a cluster several times its capacity, and requires that this costs only the excess.
//!
//! Callers that wait for each response slow down with the cluster, so they cannot overload it. A run uses such a closed
//! loop only to measure the capacity. It then offers a light load, a spike and the light load again in an open loop,
//! while another token sends a few requests and a lease is renewed. At the end, the nodes must be idle, and their data
//! must agree with every outcome. That is the verdict on safety, for any seed. Speed is reported separately.
//!
//! - `plan`: what the seed chooses. `cluster`: the nodes and their bottleneck.
//! - `load`: the loops. `operations`: their requests, and the audit.
//! - `rules`: the targets for throughput and latency.
//! - [`catch_up`]: a separate run, in which a node returns to a saturated cluster.

pub mod catch_up;
mod cluster;
mod load;
mod operations;
mod plan;
mod rules;

use std::rc::Rc;
use std::time::Duration;

use krita_tests::seeds;

use crate::trace::{self, EventLog};
use cluster::{ADMIN, Cluster};
use load::Load;
use operations::{Caller, Kind};
use plan::{Bottleneck, Plan};
use rules::{Measured, goodput};

/// The timeout of every request. A later result is not timely.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Throughput is measured from this long after a change of the load.
const ONSET: Duration = Duration::from_secs(1);

/// The light load as a share of the capacity, and the period over which its latency is measured.
const LIGHT_LOAD: f64 = 0.3;
const LIGHT_PERIOD: Duration = Duration::from_secs(1);

const RECOVERS_WITHIN: Duration = Duration::from_secs(2);

/// The time after the last response in which the nodes must finish their own work, such as the release of locks.
const IDLE_WITHIN: Duration = Duration::from_secs(1);

/// The same for a fresh seed, in which only work that never ends is a failure.
const IDLE_AT_LAST: Duration = Duration::from_secs(15);

/// The tasks that serve a connection or a partition, and so may outlive the request that started them.
const LASTING_TASKS: [&str; 4] = ["connection", "connection-writer", "peer-link", "queue-partition"];

/// How fast the cluster was in a run without a violation.
#[derive(Debug)]
pub struct Speed {
    /// The plan and its figures, in one line.
    pub figures: String,
    /// The timely work during the spike, as a share of the capacity.
    pub timely_share: f64,
    /// The targets that the run has missed.
    pub misses: Vec<String>,
}

/// Runs one seed. `shown`: the nodes' logs go to standard error.
///
/// # Errors
/// The figures and the violations, as text: wrong data, a leak, or a rejection that is not retryable.
pub fn run(seed: u64, shown: bool) -> Result<Speed, String> {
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
        let mut measured = measure(plan, &cluster, &load, &event_log);
        measured.log_timeline();
        let blames_flood = cluster.blames_flood();
        cluster.simulation.run_for(IDLE_WITHIN);
        cluster.speed_up();
        if seeds::is_safety_only() {
            cluster.simulation.run_for(IDLE_AT_LAST);
        }

        let mut violations = Vec::new();
        let mut tasks = cluster.tasks_started(&measured.spike);
        tasks.retain(|name, _| !LASTING_TASKS.contains(name));
        if !tasks.is_empty() {
            violations.push(format!("the spike leaves tasks behind: {tasks:?}"));
        }
        violations.extend(
            cluster.busy_gauges(measured.is_lagging).into_iter().map(|gauge| format!("not idle: {gauge}")),
        );
        // This follows the checks for leaks, so that a leak gets no more time to end by itself.
        if measured.is_lagging {
            cluster.await_catch_up();
            cluster.slow_down(&plan);
            measured.recovered = load.open_loop(LIGHT_LOAD * measured.capacity, LIGHT_PERIOD);
            measured.samples = load.finish();
            cluster.speed_up();
        }
        let mut misses = measured.misses();
        if !blames_flood && !measured.rejection_latency().is_zero() {
            misses.push("no node reports the token that overloads it".to_owned());
        }
        violations.extend(measured.final_rejection().map(|it| format!("an error is not retryable: {it:?}")));
        let audit = cluster.simulation.drive(admin.audit(&measured.samples));
        violations.extend(audit.unwrap_or_else(|error| vec![format!("cannot audit the data: {error}")]));
        match violations.is_empty() {
            true => Ok(Speed {
                figures: measured.to_string(),
                timely_share: measured.timely_share(Kind::keys),
                misses,
            }),
            false => Err(format!("{measured}\n{}", violations.join("\n"))),
        }
    })
}

fn measure(plan: Plan, cluster: &Cluster, load: &Rc<Load>, event_log: &EventLog) -> Measured {
    let elections_before = event_log.counts().elections;
    load.start_bystanders();
    let closed = load.closed_loop(ONSET + plan.capacity_period());
    let saturated = closed.start + ONSET..closed.end;
    let capacity = goodput(&load.samples(), &saturated, |_| 1);
    assert!(capacity > 0.0, "{plan}: nothing succeeds in a closed loop");
    let before = load.open_loop(LIGHT_LOAD * capacity, LIGHT_PERIOD);
    // The last of those requests must not meet the spike.
    load.open_loop(LIGHT_LOAD * capacity, LIGHT_PERIOD / 2);
    let spike = load.open_loop(plan.spike.factor * capacity, plan.spike.duration);
    load.open_loop(LIGHT_LOAD * capacity, RECOVERS_WITHIN);
    let is_lagging = plan.bottleneck == Bottleneck::SlowNode && cluster.has_lagging_followers();
    let after = load.open_loop(LIGHT_LOAD * capacity, LIGHT_PERIOD);
    let standing = spike.start + ONSET..spike.end;
    let samples = load.finish();
    let elections = event_log.counts().elections - elections_before;
    let recovered = after.clone();
    Measured {
        plan,
        samples,
        capacity,
        elections,
        is_lagging,
        saturated,
        before,
        spike,
        standing,
        after,
        recovered,
    }
}
