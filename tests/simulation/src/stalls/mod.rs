//! Holds a fault that stalls replicas, while their logs still take writes, and checks the rule for such a replica: it
//! reports the stall, stops leading, and stays within its memory and disk.
//!
//! `scenario` has what a seed selects, and `world` the cluster and its clients.

mod scenario;
mod world;

use std::time::Duration;

use crate::Counts;
use crate::trace::{self, EventLog};
pub use scenario::ROUND;
use scenario::{Extent, Load, Scenario};
use world::{MEMTABLE_BYTES, NODES, World};

const SECOND: Duration = Duration::from_secs(1);

/// The longest that a fault of one node may interrupt a request.
const RESUMES_WITHIN: Duration = Duration::from_secs(10);

/// Longer than the balancer's pause after a transfer, and than the lifetime of a report.
const HOLD: Duration = Duration::from_secs(22);

const RECOVERS_WITHIN: Duration = Duration::from_secs(40);

/// Runs one seed. `shown`: the nodes' logs go to standard error.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, scenario) = (EventLog::default(), Scenario::draw(seed));
    let outcome = trace::listen(&event_log, shown, || {
        let mut world = World::start(seed, scenario);
        let (preferred, term) = world.leader();
        world.start_clients();
        world.set_fault(preferred, Some(scenario.fault));
        match scenario.extent {
            Extent::Core | Extent::Node => stall_one(&mut world, preferred)?,
            Extent::All => stall_all(&mut world, term)?,
        }
        world.set_fault(preferred, None);
        recover(&mut world, preferred)?;
        world.finish(&event_log)
    });
    outcome.map_err(|violation| format!("{violation}\nwith {scenario:?}"))
}

fn require(holds: bool, violation: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation()) }
}

/// The leader's node has the fault, and both followers are healthy.
fn stall_one(world: &mut World, victim: usize) -> Result<(), String> {
    // The first checkpoint of large memtables is due only after some seconds.
    let slack = if world.scenario.load == Load::Flood { 5 * SECOND } else { Duration::ZERO };
    world.await_that(RESUMES_WITHIN + slack, "the stalled replica leads", |it| it.leader().0 != victim)?;
    world.pass(3 * SECOND);
    let successor = world.leader();
    world.pass(HOLD);
    require(world.leader() == successor, || {
        format!("the leadership has left {successor:?} during the fault")
    })?;
    world.require_service(RESUMES_WITHIN)?;
    require_reports(world, victim)?;
    if world.scenario.has_read_fault() && world.scenario.extent == Extent::Node {
        let problems = world.status(victim).problems;
        let is_found = problems.iter().any(|problem| problem.starts_with("shard 2 is stalled"));
        require(is_found, || format!("the fault has not been found in an idle shard: {problems:?}"))?;
    }
    for node in 0..NODES {
        let (status, body) = world.http(node, "/readyz");
        let is_right = if node == victim {
            status == 503 && body.contains(world.scenario.wait().0)
        } else {
            status == 200
        };
        require(is_right, || format!("/readyz of node {} returns {status}: {body}", node + 1))?;
    }
    // `may-stop` refuses the nodes that the leader needs.
    let needed = world.replica(successor.0).needed_nodes;
    require(needed.len() == 2 && !needed.contains(&(victim as u32 + 1)), || {
        format!("the leader needs {needed:?}")
    })?;
    match world.scenario.load {
        Load::Flood => require_bounded_memory(world, victim),
        Load::Reads | Load::Writes | Load::Both if world.scenario.keeps_its_vote() => {
            elect(world, victim, successor.0)?;
            require_bounded_log(world, victim)
        }
        Load::Reads | Load::Writes | Load::Both | Load::Settings => Ok(()),
    }
}

/// All nodes have the fault.
fn stall_all(world: &mut World, first_term: u64) -> Result<(), String> {
    world.pass(2 * RESUMES_WITHIN);
    let term = world.term();
    // A replica may have to lead before it notices the fault. If all wait at the same entry, none can do better.
    let is_same_entry = world.scenario.load == Load::Writes && world.scenario.has_read_fault();
    let moves_max = if is_same_entry && world.scenario.keeps_its_vote() { 0 } else { NODES - 1 };
    require(term <= first_term + moves_max as u64, || {
        format!("the term has risen from {first_term} to {term}")
    })?;
    let logged = world.replica(0).last_index;
    world.pass(HOLD);
    require(world.term() == term, || "the leadership circles".to_owned())?;
    if world.scenario.has_read_fault() && world.scenario.load != Load::Reads {
        // The leader's own background tasks may still append a few entries.
        let added = world.replica(0).last_index - logged;
        require(added < 20, || format!("the stalled shard has accepted {added} entries"))?;
    }
    (0..NODES).try_for_each(|node| require_reports(world, node))
}

/// The status, the health check and the metrics name the replica and what it waits for.
fn require_reports(world: &World, node: usize) -> Result<(), String> {
    let (shard, (words, label)) = (world.scenario.shard(), world.scenario.wait());
    let line = format!("shard {shard} is stalled on this node, and waits for {words}");
    let problems = world.status(node).problems;
    require(problems.iter().any(|it| it.starts_with(&line)), || {
        format!("node {} reports {problems:?}", node + 1)
    })?;
    let (status, body) = world.http(node, "/healthz");
    require(status == 503, || format!("/healthz returns {status}: {body}"))?;
    let series = format!("krita_replica_stalled{{shard=\"{shard}\",waits_for=\"{label}\"}}");
    require(world.metric(node, &series) == Some(1.0), || format!("node {} lacks {series}", node + 1))
}

/// Lets the stalled replica win an election, as the only one with the newest entry. It must not keep the leadership.
fn elect(world: &mut World, victim: usize, leader: usize) -> Result<(), String> {
    let (third, term) = (NODES * (NODES - 1) / 2 - victim - leader, world.term());
    world.isolate(third);
    world.write(1, 100);
    world.kill(leader);
    world.rejoin(third);
    world.await_that(RESUMES_WITHIN, "an election leaves the stalled replica in the lead", |it| {
        it.leader().0 == third
    })?;
    world.counts.add("elections of a stalled replica", u64::from(world.term() > term + 1));
    world.boot(leader);
    world.pass(5 * SECOND);
    // The crash may have interrupted requests as well.
    world.forget_gaps();
    world.require_service(RESUMES_WITHIN)
}

/// A follower that cannot apply its log must stop appending to it.
fn require_bounded_log(world: &mut World, victim: usize) -> Result<(), String> {
    const WRITES: u64 = 100;
    // Four segments hold less than half of these.
    world.write(WRITES, 100_000);
    let (own, leader) = (world.replica(victim), world.replica(world.leader().0));
    require(own.last_index + WRITES / 3 < leader.last_index, || {
        format!("the stalled follower's log grows: {own:?}")
    })
}

/// Waits until the clients have written well over three budgets.
fn require_bounded_memory(world: &mut World, victim: usize) -> Result<(), String> {
    world.await_that(200 * SECOND, "the flood does not end", World::has_flooded)?;
    // The victim's throttled log lags behind.
    world.pass(4 * HOLD);
    let bytes = world.metric(victim, "krita_index_memory_bytes{part=\"memtables\"}").unwrap_or(0.0);
    let budgets = bytes / MEMTABLE_BYTES as f64;
    require((2.95..3.05).contains(&budgets), || format!("the memtables take {budgets:.2} budgets"))?;
    world.require_service(RESUMES_WITHIN)
}

fn recover(world: &mut World, preferred: usize) -> Result<(), String> {
    let is_healthy = |world: &World| (0..NODES).all(|node| world.status(node).problems.is_empty());
    world.await_that(RECOVERS_WITHIN, "a node still reports a problem", is_healthy)?;
    if world.scenario.shard() != 0 {
        world
            .await_that(RECOVERS_WITHIN, "the leadership does not return", |it| it.leader().0 == preferred)?;
    }
    world.forget_gaps();
    world.pass(4 * SECOND);
    world.require_service(3 * SECOND)?;
    let not_ready = (0..NODES).find(|node| world.http(*node, "/readyz").0 != 200);
    require(not_ready.is_none(), || format!("the node at {not_ready:?} is not ready after the fault"))
}
