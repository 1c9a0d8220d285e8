//! Writers race for a few unique values under faults, wrong clocks and operator actions, while shards split and merge
//! and the index is dropped and built again.
//!
//! - `writers`: puts, TTLs, patches, touches, deletes, and swaps in batches and transactions.
//! - `index`: builds and drops the index, and checks at the end that exactly the stored values are taken.
//! - `snapshots`: checks that no two live keys have one value while the index is ready.

mod index;
mod snapshots;
mod writers;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::rc::Rc;

use bytes::Bytes;

use crate::scenario::{Harness, Phase, Running};
use crate::sharding::Resharder;
use crate::trace::{self, EventLog};
use crate::{Counts, RECOVERS_WITHIN};

const PREFIX: &str = "user/";

/// The writers change this many keys, and race for this many addresses.
const KEYS: u64 = 8;
const CONTESTED: u64 = 5;

/// The keys and addresses that are written before the first build, and never change. Their claims must survive.
const FIXED: std::ops::Range<u64> = 100..112;

/// What the clients of a run know together.
#[derive(Default)]
struct Board {
    /// Whether all keys have one hash tag, and the index is unique per tag.
    is_per_tag: bool,
    /// The number of the index, from when it is reported ready until just before it is dropped.
    ready: Cell<Option<u64>>,
    /// The number of the latest index.
    generation: Cell<u64>,
    last_write: Cell<u64>,
    /// The writes whose clients were told that nothing was applied, and those that a read has shown.
    rejected: RefCell<BTreeSet<u64>>,
    seen: RefCell<BTreeSet<u64>>,
    /// The version of the key that was last read with an address, by the number of the index and the address.
    held_at: RefCell<BTreeMap<(u64, u64), u64>>,
}

/// A value: an address or null, and the number of the write.
#[derive(Clone, Copy, Debug)]
struct User {
    email: Option<u64>,
    write: u64,
}

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) = (EventLog::default(), Rc::new(Resharder::draw(seed)));
    let outcome = trace::listen(&event_log, shown, || {
        let board = Board { is_per_tag: seed % 3 == 2, ..Board::default() };
        run_with(Harness::new(seed, event_log.clone()).resharded_by(resharder.clone()), board.into())
    });
    let counts = outcome.map_err(|violations| format!("{violations}\nwith {resharder}"))?;
    Ok([counts, resharder.counts()].into_iter().sum())
}

pub(crate) fn run_on(harness: Harness) -> Result<Counts, String> {
    run_with(harness, Rc::default())
}

fn run_with(mut harness: Harness, board: Rc<Board>) -> Result<Counts, String> {
    if run_phases(&mut harness, &board).is_continue() {
        harness.check_cluster();
    }
    if let Some(write) = board.rejected.borrow().intersection(&board.seen.borrow()).next() {
        harness.run.scene.violation(format!("write {write} was reported as not applied, but has been read"));
    }
    harness.verdict()
}

/// Runs the phases in order, and stops at the first step that does not finish in time.
fn run_phases(harness: &mut Harness, board: &Rc<Board>) -> ControlFlow<()> {
    let running = Running::default();
    harness.start();
    harness.require("the fixed keys cannot be written", writers::put_fixed_keys, board.clone())?;
    harness.spawn(&running, |client| index::work(board.clone(), client));
    harness.spawn(&running, |client| snapshots::work(board.clone(), client));
    for _ in 0..writers::CLIENTS {
        harness.spawn(&running, |client| writers::work(board.clone(), client));
    }
    harness.run_faults()?;

    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a call of a client does not end")?;
    harness.run.nemesis.settle(RECOVERS_WITHIN);
    harness.require("the index does not become ready", index::finish_build, board.clone())?;
    // This merges and splits once more, with the index ready.
    harness.finish_resharding();
    harness.require("a value stays blocked", index::check_values, board.clone())
}

impl Board {
    fn key(&self, number: u64) -> Bytes {
        format!("{PREFIX}{}{number}", if self.is_per_tag { "{team}/" } else { "" }).into()
    }
    fn next_write(&self) -> u64 {
        self.last_write.update(|write| write + 1);
        self.last_write.get()
    }

    /// Parses a value that a read has returned.
    fn read(&self, value: &[u8]) -> User {
        let text = String::from_utf8_lossy(value);
        // The integer part of the number after a name.
        let field = |name: &str| {
            let (_, rest) = text.split_once(&format!("\"{name}\":"))?;
            rest.trim_start().split(|c: char| !c.is_ascii_digit()).next()?.parse::<u64>().ok()
        };
        let write = field("write").unwrap_or_else(|| panic!("{text} is not a user"));
        self.seen.borrow_mut().insert(write);
        User { email: field("email"), write }
    }
}

impl User {
    /// The JSON text. Odd writes spell the address differently.
    fn to_value(self) -> Bytes {
        let Self { email, write } = self;
        let fraction = if write % 2 == 1 { ".0" } else { "" };
        let email = email.map_or_else(|| "null".to_owned(), |email| format!("{email}{fraction}"));
        format!(r#"{{"email":{email},"write":{write}}}"#).into()
    }
}
