//! Producers and workers share one queue under faults, wrong clocks and operator actions, while shards split and merge.
//! Some seeds begin with the layout of the previous release, and are upgraded under load.
//!
//! - `producers`, `workers`: send, receive and update jobs, and record what they did in the `history`.
//! - `editor`: reads, cancels and reschedules jobs by id.
//! - `writes`: sends a transaction, and determines its outcome.
//! - `admin`: configures the queue and redrives dead letters. At the end, it empties the queue and inspects its keys.
//! - `rules`: checks the history.

mod admin;
mod editor;
mod history;
mod producers;
mod rules;
mod workers;
mod writes;

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::LazyLock;

use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{PARTITIONS, partition_prefix};

use crate::scenario::{Harness, Phase, Running};
use crate::sharding::Resharder;
use crate::trace::{self, EventLog};
use crate::{Counts, RECOVERS_WITHIN};
use history::History;

/// In this seed, producers schedule jobs by a log time that is a day ahead of their shard's. Wrong clocks cause that
/// too, but rarely, and in other seeds after every change of the timing.
pub const DISTANT_JOB_SEED: u64 = 798_985_000_000_842;

const PRODUCERS: usize = 2;
const WORKERS: usize = 4;

/// The queue's settings.
const ATTEMPTS_MAX: u32 = 3;
const BACKOFF_MS: u64 = 150;

/// The history, which all clients of a run write to.
type Board = Rc<RefCell<History>>;

/// A queue whose fixed partitions are all in the first half of the ring, so that the other shards need local ones.
fn queue_name() -> &'static str {
    static NAME: LazyLock<String> = LazyLock::new(|| {
        let is_low = |name: &str, partition| {
            KeyPlacement::HashTag.position(&partition_prefix(name, partition)) < u64::MAX / 2
        };
        let mut names = (0..100_000).map(|number| format!("mail{number}"));
        names.find(|name| (0..PARTITIONS).all(|it| is_low(name, it))).expect("one name in 256 is such")
    });
    &NAME
}

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) = (EventLog::default(), Rc::new(Resharder::draw(seed)));
    let outcome = trace::listen(&event_log, shown, || {
        let harness = Harness::new(seed, event_log.clone()).resharded_by(resharder.clone());
        let harness = if seed % 4 == 1 { harness.upgraded() } else { harness };
        run_with(harness, History { has_distant_jobs: seed == DISTANT_JOB_SEED, ..History::default() })
    });
    let counts = outcome.map_err(|violations| format!("{violations}\nwith {resharder}"))?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

pub(crate) fn run_on(harness: Harness) -> Result<Counts, String> {
    run_with(harness, History::default())
}

fn run_with(mut harness: Harness, history: History) -> Result<Counts, String> {
    let board = Board::new(RefCell::new(history));
    let mut violations = Vec::new();
    if run_phases(&mut harness, &board).is_continue() {
        harness.check_cluster();
        violations = rules::check_completion(&board.borrow());
    }
    let counts = &harness.world.counts;
    let (tolerance, full_disks) = (harness.expiry_tolerance(), &harness.run.nemesis.full_disks);
    violations.extend(rules::check(&board.borrow(), &tolerance, full_disks, &mut counts.borrow_mut()));
    for violation in violations {
        harness.run.scene.violation(violation);
    }
    harness.verdict()
}

/// Runs the phases in order, and stops at the first step that does not finish in time.
fn run_phases(harness: &mut Harness, board: &Board) -> ControlFlow<()> {
    let running = Running::default();
    harness.start();
    harness.require("the queue cannot be configured", |(), client| admin::configure(client), ())?;
    harness.spawn(&running, |client| admin::work(board.clone(), client));
    harness.spawn(&running, |client| editor::work(board.clone(), client));
    for _ in 0..PRODUCERS {
        harness.spawn(&running, |client| producers::work(board.clone(), client));
    }
    for _ in 0..WORKERS {
        harness.spawn(&running, |client| workers::work(board.clone(), client));
    }
    harness.run_faults()?;

    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a call of a client does not end")?;
    harness.run.nemesis.settle(RECOVERS_WITHIN);
    // This merges and splits once more, with the remaining jobs and dead letters.
    harness.finish_resharding();
    harness.require("the queue does not become empty", admin::empty, board.clone())?;
    harness.require("the keys cannot be inspected", admin::check_keys, board.clone())
}
