//! Corrupts every kind of file in every way, on a leader and on a follower, with the node stopped and running. The
//! outcomes are asserted, and recorded in `tests/golden/corruption.txt`.
//!
//! The ordinary suite runs a third of the cases, `KRITA_LONG=1` all of them. `KRITA_BLESS=1` writes the table;
//! `KRITA_CASE=LiveValue/Flipped/Leader/Running` runs one case alone, with the nodes' logs on standard error
//! (`RUST_LOG` filters them); `KRITA_CASE=LiveValue` runs all cases with that prefix.

#![allow(clippy::disallowed_methods, reason = "this test reads and writes the document in the source tree")]

use std::collections::BTreeMap;

use krita_simulation::corruption::{self, Case, Outcome, table};
use krita_simulation::lost_run;
use krita_simulation::old_damage;
use krita_tests::seeds::{self, environment};
use krita_tests::source::root;

const SEED: u64 = 1;

/// The ordinary suite runs one in this many cases, which still covers each location and each kind of corruption.
const ORDINARY_STEP: usize = 3;

#[test]
fn damage_on_one_node_is_healed_or_refused_and_never_served() {
    let wanted = environment("KRITA_CASE");
    let is_wanted =
        |case: &Case| wanted.as_ref().is_none_or(|wanted| case.to_string().starts_with(wanted.as_str()));
    let is_all =
        wanted.is_some() || ["KRITA_LONG", "KRITA_BLESS"].iter().any(|name| environment(name).is_some());
    let step = if is_all { 1 } else { ORDINARY_STEP };
    let cases: Vec<Case> = Case::all().into_iter().filter(is_wanted).step_by(step).collect();
    let shown = cases.len() == 1;
    let run = |case: &Case| {
        let outcome = corruption::run(*case, SEED, shown)?;
        println!("{case}: {outcome:?}");
        Ok(outcome)
    };
    let found = seeds::all(&cases, ("corruption::", "KRITA_CASE"), run);
    let outcomes: BTreeMap<Case, Outcome> = cases.into_iter().zip(found).collect();
    if wanted.is_none() {
        hold_equal(&table::render(&outcomes));
    }
    let object = |(case, outcome): (&Case, &Outcome)| Some(format!("{case}: {}", outcome.objection(case)?));
    let wrong: Vec<String> = outcomes.iter().filter_map(object).collect();
    assert!(wrong.is_empty(), "{} outcomes are not what they must be:\n{}", wrong.len(), wrong.join("{} outcomes are unacceptable:\n{}"));
}

#[test]
fn a_node_without_peers_says_which_shard_it_cannot_read_and_goes_on_without_it() {
    lost_run::costs_its_shard_alone();
}

#[test]
fn a_bad_place_in_what_is_applied_takes_no_leader_away() {
    old_damage::costs_a_snapshot(environment("KRITA_SHOW").is_some());
}

#[test]
fn a_state_that_differs_is_found_and_replaced() {
    for seed in SEED..SEED + 4 {
        let took = corruption::diverge(seed, environment("KRITA_SHOW").is_some());
        let (found, equal) = took.unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
        println!("seed {seed}: found after {found:.1?}, equal after {equal:.1?}");
    }
}

#[test]
fn a_replica_that_has_forgotten_stays_suspect_when_it_moves_to_another_log() {
    corruption::forget_and_move(SEED, environment("KRITA_SHOW").is_some())
        .unwrap_or_else(|wrong| panic!("{wrong}"));
}

/// Whether a line of the golden file matches the results. A case that was not run matches anything.
fn says(document: &str, found: &str) -> bool {
    let (cells, wanted) = (document.split('|'), found.split('|'));
    document == found
        || (cells.clone().count() == wanted.clone().count()
            && cells.zip(wanted).all(|(cell, found)| cell == found || found.trim() == "-"))
}

/// Compares the results with the golden file, after writing it if `KRITA_BLESS` is set.
fn hold_equal(found: &str) {
    let path = root().join("tests/golden/corruption.txt");
    if environment("KRITA_BLESS").is_some() {
        std::fs::write(&path, found).expect("the golden file is writable");
    }
    let document = std::fs::read_to_string(&path).unwrap_or_default();
    let different: Vec<String> = found
        .lines()
        .zip(document.lines().chain(std::iter::repeat("")))
        .filter(|(found, document)| !says(document, found))
        .map(|(found, document)| format!("found:    {found}\ndocument: {document}"))
        .collect();
    assert!(
        different.is_empty() && document.lines().count() == found.lines().count(),
        "tests/golden/corruption.txt differs from the results; KRITA_BLESS=1 rewrites it:\n{}",
        different.join("\n")
    );
}
