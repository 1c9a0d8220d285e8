//! Transactions with bounded adds to a few accounts on several shards, under faults, wrong clocks and operator actions,
//! while shards split and merge. Any participant may coordinate, so each account is on both sides at once.
//!
//! - `clients`: writers, readers and a watcher. They act in bursts, so that their requests overlap.
//! - `ledger`: what the clients have observed, and the checks.
//! - [`fees`]: a spread counter, whose totals and moves must be strictly serializable.
//! - [`throughput`]: how many payments to hot accounts a healthy cluster completes.

mod clients;
pub mod fees;
mod ledger;
pub mod throughput;

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;

use crate::scenario::{Harness, Phase, Running};
use crate::sharding::Resharder;
use crate::trace::{self, EventLog};
use crate::{Counts, RECOVERS_WITHIN};
use ledger::Ledger;

const WRITERS: usize = 7;
const READERS: usize = 2;

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) = (EventLog::default(), Rc::new(Resharder::draw(seed)));
    let outcome = trace::listen(&event_log, shown, || {
        run_on(Harness::new(seed, event_log.clone()).resharded_by(resharder.clone()))
    });
    let mut counts = outcome.map_err(|violations| format!("{violations}\nwith {resharder}"))?;
    counts.add("releases of held adds", event_log.releases_of_held_adds());
    Ok([counts, resharder.counts()].into_iter().sum())
}

pub(crate) fn run_on(mut harness: Harness) -> Result<Counts, String> {
    if run_phases(&mut harness, &Rc::default()).is_continue() {
        harness.check_cluster();
    }
    harness.verdict()
}

/// Runs the phases in order, and stops at the first step that does not finish in time.
fn run_phases(harness: &mut Harness, ledger: &Rc<RefCell<Ledger>>) -> ControlFlow<()> {
    let running = Running::default();
    harness.start();
    harness.spawn(&running, |client| clients::watch(ledger.clone(), client));
    (0..WRITERS).for_each(|_| harness.spawn(&running, |client| clients::write(ledger.clone(), client)));
    (0..READERS).for_each(|_| harness.spawn(&running, |client| clients::read(ledger.clone(), client)));
    harness.run_faults()?;

    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a call of a client does not end")?;
    harness.run.nemesis.settle(RECOVERS_WITHIN);
    harness.require("the accounts cannot be audited", clients::audit, ledger.clone())
}
