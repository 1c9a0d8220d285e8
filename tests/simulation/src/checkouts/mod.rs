//! Checkouts that use escrow, both kinds of unique index, a range check and a queue in one transaction, on more shards
//! than escrow has lanes at first. They run under faults and wrong clocks, while shards split and merge.
//!
//! - `clients`: the buyers, and the workers that ship each order in the transaction that acknowledges its job.
//! - `books`: the checks of a snapshot.

mod books;
mod clients;

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;

use crate::plan::Plan;
use crate::scenario::{Harness, Phase, Running};
use crate::sharding::Resharder;
use crate::trace::{self, EventLog};
use crate::{Counts, RECOVERS_WITHIN};
use books::Books;

const SHARDS: u32 = 38;
const BUYERS: usize = 5;

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) =
        (EventLog::default(), Rc::new(Resharder::draw(seed).up_to(2 * SHARDS as usize)));
    let outcome = trace::listen(&event_log, shown, || {
        // So many shards make each second expensive, so most seeds are short.
        let adjust: fn(Plan) -> Plan = match seed % 20 {
            0 => |plan| Plan { shards: SHARDS, ..plan },
            _ => |plan| Plan { shards: SHARDS, load: plan.load / 4, ..plan },
        };
        let harness = Harness::with_plan(seed, event_log.clone(), adjust);
        let harness = if seed % 4 == 3 { harness.upgraded() } else { harness };
        let mut harness = harness.resharded_by(resharder.clone());
        if run_phases(&mut harness, &Rc::default()).is_continue() {
            harness.check_cluster();
        }
        harness.verdict()
    });
    let counts = outcome.map_err(|violations| format!("{violations}\nwith {resharder}"))?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

/// Runs the phases in order, and stops at the first step that does not finish in time.
fn run_phases(harness: &mut Harness, books: &Rc<RefCell<Books>>) -> ControlFlow<()> {
    let running = Running::default();
    harness.start();
    harness.require("the shop cannot be set up", |(), client| clients::set_up(client), ())?;
    (0..BUYERS).for_each(|_| harness.spawn(&running, |client| clients::buy(books.clone(), client)));
    harness.spawn(&running, clients::work);
    harness.spawn(&running, |client| clients::audit(books.clone(), client));
    harness.run_faults()?;

    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a call of a client does not end")?;
    harness.run.nemesis.settle(RECOVERS_WITHIN);
    harness.require("an order is never shipped", clients::ship_the_rest, books.clone())
}
