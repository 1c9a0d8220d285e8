//! Runs the other scenarios' workloads, faults and checkers while shards continually split and merge.
//!
//! The seed selects the workload, and whether a shard boundary may lie inside a slice. The clients address slices, as
//! released clients do; a lane adds the hash ranges that a divided slice needs.

pub mod corruption;
pub mod counters;
pub mod leases;
mod resharder;
mod scripted;
pub mod scripts;
pub mod snapshots;

use std::rc::Rc;

use crate::contention::Market;
use crate::expiry_watch::{self, Workloads};
use crate::money::Bank;
use crate::scenario::Harness;
use crate::trace::{self, EventLog};
use crate::{Counts, Run, Variant, queries};
pub(crate) use resharder::{Resharder, owning_shards, read_state, send, set};

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) = (EventLog::default(), Rc::new(Resharder::draw(seed)));
    let reshard = |run: Run| run.resharded_by(resharder.clone());
    let harness = || Harness::new(seed, event_log.clone()).resharded_by(resharder.clone());
    let outcome = trace::listen(&event_log, shown, || match seed % 7 {
        0 | 1 => with_bank(reshard(Run::new(seed, event_log.clone(), Variant::Short))),
        2..=4 => expiry_watch::run_on(harness(), Workloads::Both),
        5 => queries::run_on(harness()),
        _ => with_hot_keys(reshard(Run::new(seed, event_log.clone(), Variant::Contention))),
    });
    let counts = outcome.map_err(|violations| format!("{violations}\nwith {resharder}"))?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

/// Whether the workload that [`run`] selects for this seed includes batches.
pub fn sends_batches(seed: u64) -> bool {
    matches!(seed % 7, 0 | 1 | 6)
}

/// Runs one seed of [`expiry_watch::filtered`] while shards split and merge.
///
/// # Errors
/// The violations, as text.
pub fn run_filtered_watches(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) = (EventLog::default(), Rc::new(Resharder::draw(seed)));
    let harness = || Harness::new(seed, event_log.clone()).resharded_by(resharder.clone());
    let outcome = trace::listen(&event_log, shown, || expiry_watch::filtered::run_on(harness()));
    let counts = outcome.map_err(|violations| format!("{violations}\nwith {resharder}"))?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

fn with_bank(mut run: Run) -> Result<Counts, String> {
    let bank = Rc::new(Bank::new(run.cluster.plan.shards));
    run.bank = Some(bank.clone());
    let (report, mut counts) = (run.finish()?, Counts::default());
    counts.add("faults", report.faults);
    counts.add("batches that span slices", report.bundles);
    counts.add("bank transfers", bank.transfers());
    Ok(counts)
}

fn with_hot_keys(mut run: Run) -> Result<Counts, String> {
    run.market = Some(Rc::new(Market::new(run.cluster.plan.shards)));
    let (report, mut counts) = (run.finish()?, Counts::default());
    counts.add("faults", report.faults);
    counts.add("batches that span slices", report.bundles);
    counts.add("runs with hot keys", 1);
    Ok(counts)
}
