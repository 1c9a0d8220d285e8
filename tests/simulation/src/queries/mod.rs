//! Indexes, queries, patches and range deletes in one short run, under faults, wrong clocks and operator actions.
//!
//! - `model`: documents and queries, with their own definition of a match, independent of `krita-json`.
//! - `writers`: puts, patches, deletes, TTLs, transactions and range deletes. `readers`: queries and snapshots.
//! - `history`: checks each query against the writes.
//! - `patchers`: concurrent patches of one document.
//! - `indexes`: creates and drops indexes, and verifies them at the end.

mod history;
mod indexes;
mod model;
mod patchers;
mod readers;
mod writers;

use std::ops::ControlFlow;
use std::rc::Rc;

use crate::scenario::{Harness, Phase, Running};
use crate::trace::{self, EventLog};
use crate::{Counts, RECOVERS_WITHIN};
use history::History;
use patchers::Patchers;

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || run_on(Harness::with_many_shards(seed, event_log.clone())))
}

pub(crate) fn run_on(mut harness: Harness) -> Result<Counts, String> {
    let (history, patchers) = (Rc::<History>::default(), Rc::<Patchers>::default());
    if run_phases(&mut harness, &history, &patchers).is_continue() {
        harness.check_cluster();
    }
    let checked = history.check(&harness.expiry_tolerance()).and_then(|required| {
        harness.world.counts.borrow_mut().add("keys that a query had to return", required);
        patchers.check()
    });
    if let Err(problem) = checked {
        harness.run.scene.violation(problem);
    }
    harness.verdict()
}

/// Runs the phases in order, and stops at the first step that does not finish in time.
fn run_phases(harness: &mut Harness, history: &Rc<History>, patchers: &Rc<Patchers>) -> ControlFlow<()> {
    let running = Running::default();
    harness.start();
    harness.spawn(&running, indexes::work);
    for _ in 0..writers::CLIENTS {
        harness.spawn(&running, |client| writers::work(history.clone(), client));
    }
    for _ in 0..readers::CLIENTS {
        harness.spawn(&running, |client| readers::work(history.clone(), client));
    }
    for _ in 0..patchers::CLIENTS {
        harness.spawn(&running, |client| patchers.clone().work(client));
    }
    harness.run_faults()?;

    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a call of a client does not end")?;
    harness.run.nemesis.settle(RECOVERS_WITHIN);
    // The indexes are verified by shard number, which must not change meanwhile.
    harness.finish_resharding();
    harness.require("an index does not become ready", |(), client| indexes::build_and_verify(client), ())?;
    harness.require("stale index entries remain", indexes::await_clean, harness.run.event_log.clone())?;
    harness.require("the documents cannot be queried", readers::read_final_state, history.clone())?;
    harness.require("the patched document cannot be read", Patchers::read_final_state, patchers.clone())
}
