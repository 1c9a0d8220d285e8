//! After a power cut, the nodes start in any order and at any intervals, and one has a wrong clock. No key with a TTL
//! may be lost, whether it was written before the cut or between the starts.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_runtime::sim::Random;

use super::{Fault, Kind, LastingFault, plan};
use crate::Counts;
use crate::scenario::client::{Client, put};
use crate::scenario::{Harness, Phase, Running};
use crate::trace::EventLog;

const HOUR_MS: i64 = 3_600_000;

/// The keys whose writes were acknowledged.
type Written = Rc<RefCell<Vec<Bytes>>>;

/// Runs one seed.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64) -> Result<Counts, String> {
    let random = Random::new(seed ^ 0x626f_6f74);
    let plan = plan(&random);
    let fault = Fault::draw(Kind::WrongClock, plan.nodes, &random);
    let mut harness = Harness::with_lasting_fault(seed, EventLog::default(), &plan, LastingFault::new(fault));
    // A clock that is two hours behind is still ahead of the log, so only a third clock reveals its error.
    let error_ms = [24, -2, 24, -24][seed as usize % 4] * HOUR_MS;
    let _ = run_phases(&mut harness, &random, fault.node, error_ms);
    harness.verdict()
}

fn run_phases(harness: &mut Harness, random: &Random, wrong: usize, error_ms: i64) -> ControlFlow<()> {
    let (cluster, written, running) = (harness.run.cluster.clone(), Written::default(), Running::default());
    harness.start();
    harness.require(
        "the first keys cannot be written",
        async |written, mut client| {
            for number in 0..20 {
                write(&mut client, &written, format!("before/{number}"), 6 * HOUR_MS).await;
            }
        },
        written.clone(),
    )?;
    for (position, node) in cluster.nodes.iter().enumerate() {
        cluster.power_cut(position);
        // The outage lasts three hours.
        cluster
            .simulation
            .step_wall_clock(node.host, 3 * HOUR_MS + if position == wrong { error_ms } else { 0 });
    }
    let later = written.clone();
    harness.spawn(&running, async move |mut client| {
        while client.phase() == Phase::Faults {
            let key = format!("between/{:?}", client.now());
            write(&mut client, &later, key, HOUR_MS).await;
            client.pause(100, 300).await;
        }
    });
    let mut down: Vec<usize> = (0..cluster.nodes.len()).collect();
    while !down.is_empty() {
        cluster.boot(down.remove(random.index(down.len())));
        cluster.simulation.run_for(Duration::from_secs(random.between(4, 20)));
    }
    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a call of a client does not end")?;
    harness.require("the keys cannot be read", read_all, written)
}

async fn write(client: &mut Client, written: &Written, key: String, ttl_ms: i64) {
    let key = Bytes::from(key);
    if client.apply(&key, put(&key, "x".into(), Some(ttl_ms as u64), None)).await.is_ok() {
        written.borrow_mut().push(key);
    }
}

async fn read_all(written: Written, mut client: Client) {
    for key in written.take() {
        match client.get(&key).await {
            Ok(reply) if reply.version != 0 => client.count("surviving keys"),
            other => return client.violation(format!("{key:?} is lost: {other:?}")),
        }
    }
}
