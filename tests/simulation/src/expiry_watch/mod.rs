//! Keys with TTLs, locks and watchers in one short run, under faults, wrong clocks and operator actions.
//!
//! - `keys`: reads and writes on keys that expire. `locks`: holders that renew, stall and die.
//! - `writers`: transfers, puts, deletes and adds. `watchers`: watches that move between nodes.
//! - [`filtered`]: a run of its own, with watchers that have a filter.
//!
//! The clients record their histories, and [`krita_tests::expiry`] and [`krita_tests::watch`] check them at the end.
//! After the faults have stopped, the run also requires progress: every contender gets its lock, waiters wake promptly,
//! every deadline passes, and every watcher catches up and has seen each expiry.

pub mod filtered;
mod keys;
mod locks;
mod watchers;
mod writers;

use std::ops::ControlFlow;
use std::rc::Rc;

use krita_proto::v1;
use krita_tests::watch;

use crate::Counts;
use crate::RECOVERS_WITHIN;
use crate::scenario::{Harness, Phase, Running};
use crate::trace::{self, EventLog};
use keys::Keys;
use locks::Locks;
use watchers::Watchers;
use writers::Writers;

/// Which clients run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workloads {
    /// Keys with TTLs, and locks.
    Expiry,
    /// Watchers, and writers without TTLs.
    Watch,
    /// The clients of both workloads.
    Both,
}

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, workloads: Workloads, shown: bool) -> Result<Counts, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || run_on(Harness::new(seed, event_log.clone()), workloads))
}

pub(crate) fn run_on(harness: Harness, workloads: Workloads) -> Result<Counts, String> {
    Scenario::new(harness, workloads).finish()
}

struct Scenario {
    harness: Harness,
    workloads: Workloads,
    keys: Rc<Keys>,
    locks: Rc<Locks>,
    writers: Rc<Writers>,
    watchers: Rc<Watchers>,
}

impl Scenario {
    fn new(harness: Harness, workloads: Workloads) -> Self {
        Self {
            keys: Rc::new(Keys::new(harness.world.shard_count)),
            locks: Rc::default(),
            writers: Rc::new(Writers::new(workloads)),
            watchers: Rc::default(),
            harness,
            workloads,
        }
    }

    fn finish(mut self) -> Result<Counts, String> {
        if self.run_phases().is_continue() {
            self.check();
        }
        self.harness.verdict().map(|counts| self.with_changes(counts))
    }

    /// Runs the phases in order, and stops at the first step that does not finish in time.
    fn run_phases(&mut self) -> ControlFlow<()> {
        let (writing, watching) = (Running::default(), Running::default());
        self.harness.start();
        self.start_clients(&writing, &watching);
        let harness = &mut self.harness;
        harness.run_faults()?;
        if self.workloads != Workloads::Watch {
            harness.require("a contender does not get its lock", Locks::await_grants, self.locks.clone())?;
        }

        harness.world.phase.set(Phase::Quiet);
        harness.await_end(&writing, "a call of a client does not end")?;
        harness.run.nemesis.settle(RECOVERS_WITHIN);
        if self.workloads != Workloads::Watch {
            harness.require("a waiter is not woken", Keys::probe_waits, self.keys.clone())?;
            harness.require(
                "a waiter does not get a free lock",
                Locks::probe_handover,
                self.locks.clone(),
            )?;
        }
        harness.require("keys or leases do not expire", Watchers::read_final_state, self.watchers.clone())?;
        harness.await_end(&watching, "a watcher does not catch up")
    }

    fn start_clients(&self, writing: &Running, watching: &Running) {
        if self.workloads != Workloads::Watch {
            for _ in 0..keys::CLIENTS {
                self.harness.spawn(writing, |client| self.keys.clone().work(client));
            }
            self.harness.spawn(writing, Locks::abandon_leases);
            for index in 0..locks::CONTENDERS {
                self.harness.spawn(writing, |client| {
                    self.locks.clone().work(client, index, self.harness.run.observed.clone())
                });
            }
        }
        if self.workloads != Workloads::Expiry {
            for _ in 0..writers::CLIENTS {
                self.harness.spawn(writing, |client| self.writers.clone().work(client));
            }
            for role in watchers::ROLES {
                self.harness
                    .spawn(watching, |client| self.watchers.clone().work(client, role, self.writers.clone()));
            }
        }
    }

    fn check(&mut self) {
        self.harness.check_cluster();
        let (scene, streams) = (&self.harness.run.scene, self.watchers.streams());
        let mut problems = vec![self.keys.check(&self.harness.expiry_tolerance())];
        problems.extend(streams.iter().map(|stream| watch::check_total(stream, &writers::accounts())));
        if let Some(state) = self.watchers.final_state() {
            problems.push(self.locks.check(&state));
            problems.push(watch::check(&self.writers.writes(), &streams, &state));
        }
        problems.into_iter().filter_map(Result::err).for_each(|problem| scene.violation(problem));
    }

    fn with_changes(&self, mut counts: Counts) -> Counts {
        let streams = self.watchers.streams();
        let changes = || streams.iter().flat_map(watch::Stream::changes);
        let count = |is_counted: fn(&&v1::Change) -> bool| changes().filter(is_counted).count() as u64;
        for (event, count) in [
            ("watches", streams.len() as u64),
            ("changes", count(|_| true)),
            ("initial changes", count(|change| change.initial)),
            ("omitted values", count(|change| change.value_omitted)),
            ("expiries", count(|change| change.kind() == v1::ChangeKind::Expire)),
        ] {
            counts.add(event, count);
        }
        counts
    }
}
