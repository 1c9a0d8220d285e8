//! Corrupts every kind of file in every way, on a leader and on a follower, with the node stopped and running. The
//! outcomes are asserted, and recorded in `tests/golden/corruption.txt`.
//!
//! The ordinary suite runs one case per location, `KRITA_LONG=1` all of them. `KRITA_BLESS=1` writes the table;
//! `KRITA_CASE=LiveValue/Flipped/Leader/Running` runs one case alone, with the nodes' logs on standard error
//! (`RUST_LOG` filters them); `KRITA_CASE=LiveValue` runs all cases with that prefix.

#![allow(clippy::disallowed_methods, reason = "this test reads and writes the document in the source tree")]

use std::collections::BTreeMap;

use krita_simulation::corrupt_log;
use krita_simulation::corruption::{self, Case, Outcome, ReadOutage, table};
use krita_simulation::lost_run;
use krita_tests::seeds::{self, environment};
use krita_tests::source::root;

const SEED: u64 = 1;

/// Selects one case per location. Each kind of corruption has four cases, so a step of five varies the kind, the role
/// and the timing.
fn ordinary_cases() -> Vec<Case> {
    let all = Case::all();
    let locations = all.chunk_by(|one, other| one.location == other.location);
    locations.enumerate().map(|(position, cases)| cases[position * 5 % cases.len()]).collect()
}

#[test]
fn corruption_on_one_node_is_repaired_and_never_served() {
    let wanted = environment("KRITA_CASE");
    let is_wanted =
        |case: &Case| wanted.as_ref().is_none_or(|wanted| case.to_string().starts_with(wanted.as_str()));
    let is_all =
        wanted.is_some() || ["KRITA_LONG", "KRITA_BLESS"].iter().any(|name| environment(name).is_some());
    let cases = if is_all { Case::all().into_iter().filter(is_wanted).collect() } else { ordinary_cases() };
    let shown = cases.len() == 1;
    let run = |case: &Case| {
        let outcome = corruption::run(*case, SEED, shown)?;
        println!("{case}: {outcome:?}");
        Ok(outcome)
    };
    let found = seeds::all(&cases, ("corruption::", "KRITA_CASE"), run);
    let outcomes: BTreeMap<Case, Outcome> = cases.into_iter().zip(found).collect();
    if wanted.is_none() {
        check_golden_file(&table::render(&outcomes));
    }
    let object = |(case, outcome): (&Case, &Outcome)| Some(format!("{case}: {}", outcome.problem(case)?));
    let error: Vec<String> = outcomes.iter().filter_map(object).collect();
    assert!(
        error.is_empty(),
        "{} outcomes are not what they must be:\n{}",
        error.len(),
        error.join("{} outcomes are unacceptable:\n{}")
    );
}

#[test]
fn corruption_of_encrypted_files_is_repaired_and_never_served() {
    let cases: Vec<Case> = match environment("KRITA_CASE") {
        Some(wanted) => {
            Case::all().into_iter().filter(|case| case.to_string().starts_with(&wanted)).collect()
        }
        None if environment("KRITA_LONG").is_some() => Case::all(),
        None => ordinary_cases().into_iter().skip(1).step_by(5).collect(),
    };
    let shown = cases.len() == 1;
    seeds::all(&cases, ("corruption::", "KRITA_CASE"), |case: &Case| {
        corruption::run_encrypted(*case, SEED, shown)?.problem(case).map_or(Ok(()), Err)
    });
}

#[test]
fn read_errors_that_pass_leave_no_mark() {
    use ReadOutage::{AcrossRestart, BesideDeadNode, Everywhere, OnFollowers};
    for outage in [Everywhere, OnFollowers, BesideDeadNode, AcrossRestart] {
        corruption::survive_read_outage(outage, SEED, environment("KRITA_SHOW").is_some());
    }
}

#[test]
fn majority_with_stored_marks_for_read_errors_recovers() {
    for outage in [2, 3].map(ReadOutage::StoredMarks) {
        corruption::survive_read_outage(outage, SEED, environment("KRITA_SHOW").is_some());
    }
}

#[test]
fn log_that_is_briefly_unreadable_at_every_start_loses_nothing() {
    corruption::survive_read_outage(ReadOutage::InLogAtStart, SEED, environment("KRITA_SHOW").is_some());
}

#[test]
fn node_that_waits_for_an_unreadable_log_obeys_a_stop() {
    corruption::survive_read_outage(ReadOutage::StoppedAtStart, SEED, environment("KRITA_SHOW").is_some());
}

#[test]
fn log_that_is_unreadable_for_long_is_discarded_only_on_a_minority() {
    for nodes in [1, 2] {
        let outage = ReadOutage::LongInLogAtStart(nodes);
        corruption::survive_read_outage(outage, SEED, environment("KRITA_SHOW").is_some());
    }
}

#[test]
fn only_replica_keeps_an_unreadable_log() {
    lost_run::keeps_an_unreadable_log();
}

#[test]
fn only_replica_resumes_after_read_errors() {
    lost_run::resumes_after_read_errors();
}

#[test]
fn unreadable_run_file_does_not_affect_other_shards() {
    lost_run::loses_only_its_shard();
}

#[test]
fn corrupt_applied_entry_does_not_block_a_lagging_follower() {
    corrupt_log::lagging_node_catches_up(environment("KRITA_SHOW").is_some());
}

#[test]
fn diverged_replica_is_detected_and_rebuilt() {
    for seed in SEED..SEED + 4 {
        let took = corruption::diverge(seed, environment("KRITA_SHOW").is_some());
        let (found, equal) = took.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        println!("seed {seed}: found after {found:.1?}, equal after {equal:.1?}");
    }
}

#[test]
fn suspect_replica_stays_suspect_after_it_moves_to_another_log() {
    corruption::move_suspect_replicas(SEED, environment("KRITA_SHOW").is_some())
        .unwrap_or_else(|error| panic!("{error}"));
}

/// Whether a line of the golden file matches the results. A case that was not run matches anything.
fn line_matches(document: &str, found: &str) -> bool {
    let (cells, wanted) = (document.split('|'), found.split('|'));
    document == found
        || (cells.clone().count() == wanted.clone().count()
            && cells.zip(wanted).all(|(cell, found)| cell == found || found.trim() == "-"))
}

/// Compares the results with the golden file, after writing it if `KRITA_BLESS` is set.
fn check_golden_file(found: &str) {
    let path = root().join("tests/golden/corruption.txt");
    if environment("KRITA_BLESS").is_some() {
        std::fs::write(&path, found).expect("the golden file is writable");
    }
    let document = std::fs::read_to_string(&path).unwrap_or_default();
    let different: Vec<String> = found
        .lines()
        .zip(document.lines().chain(std::iter::repeat("")))
        .filter(|(found, document)| !line_matches(document, found))
        .map(|(found, document)| format!("found:    {found}\ndocument: {document}"))
        .collect();
    assert!(
        different.is_empty() && document.lines().count() == found.lines().count(),
        "tests/golden/corruption.txt differs from the results; KRITA_BLESS=1 rewrites it:\n{}",
        different.join("\n")
    );
}
