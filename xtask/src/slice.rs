//! `cargo xtask test --slice`: a few minutes of the long suite, so that every change runs some of it.
//!
//! A slice is one check of safety, and a group of planted bugs that share one build. The commit chooses the
//! slice and its seeds, so each commit has fresh seeds, and a second run of a commit repeats the first. The times
//! assume that the ordinary suite has been built.

use std::path::Path;
use std::process::Command;

use crate::nextest::{self, Run, Test};
use crate::safety::{self, SIMULATIONS};
use crate::steps::{Steps, text_of, unix_seconds};
use crate::{planted, table};

/// A slice runs this fraction of a simulation's seeds.
const SEEDS_DIVISOR: u64 = 20;

/// The tests of the long suite that have no seeds, in their short forms: a test program, and the start of a name.
const TESTS: [(&str, &str); 8] = [
    ("database", "storage_faults::deletes_free_space"),
    ("database", "storage_faults::one_full_disk"),
    ("database", "storage_faults::flipped_bits"),
    ("database", "storage_faults::deleted_data_files"),
    ("database", "storage_faults::read_only_directory"),
    ("database", "python::increments"),
    ("processes", "manual::long_operator_commands"),
    ("processes", "storage_soak::contents"),
];

enum Check {
    Seeds(safety::Simulation),
    Test(&'static str, &'static str),
}

impl Check {
    /// There are far more slices than checks, so the checks repeat.
    fn of(slice: usize) -> Self {
        let position = slice % (SIMULATIONS.len() + TESTS.len());
        if let Some(&(program, tests, seeds)) = SIMULATIONS.get(position) {
            return Self::Seeds((program, tests, seeds.div_ceil(SEEDS_DIVISOR)));
        }
        let (program, test) = TESTS[position - SIMULATIONS.len()];
        Self::Test(program, test)
    }

    fn describe(&self) -> String {
        match self {
            Self::Seeds((program, tests, seeds)) => format!("{program} {tests}, {seeds} seeds"),
            Self::Test(program, test) => format!("{program} {test}"),
        }
    }
}

/// Formats all slices as a table, and names that of the current commit.
pub(crate) fn list(root: &Path) -> Result<String, String> {
    let groups = planted::groups(root)?;
    let rows = groups
        .iter()
        .enumerate()
        .map(|(slice, bugs)| vec![slice.to_string(), Check::of(slice).describe(), bugs.names()]);
    let table = table::format(&["slice", "check", "planted bugs"], rows);
    Ok(format!("{table}\nthis commit runs slice {}", commit_number(root) % groups.len() as u64))
}

/// Runs the chosen slice, or else that of the current commit.
pub(crate) fn run(root: &Path, steps: &mut Steps, chosen: Option<usize>) -> Result<Vec<Test>, String> {
    let (groups, number) = (planted::groups(root)?, commit_number(root));
    let count = groups.len();
    let slice = chosen.unwrap_or((number % count as u64) as usize);
    let bugs = groups.into_iter().nth(slice).ok_or(format!("the slice must be below {count}"))?;
    println!("slice {slice} of {count}: repeat it on this commit with `cargo xtask test --slice {slice}`");
    // The check comes first, because it uses the build without bugs.
    let tests = match Check::of(slice) {
        Check::Seeds(simulation) => safety::run(root, steps, simulation, number),
        Check::Test(program, test) => {
            let filter = format!("binary({program}) & test(/^{test}/)");
            let run = Run { name: test, profile: "default", environment: &[] };
            nextest::run_as(root, steps, &run, &["--workspace", "--run-ignored", "all", "-E", &filter])
        }
    };
    steps.work("planted bugs", || planted::run_group(root, bugs));
    Ok(tests)
}

/// The start of the commit's hash. Outside a repository, the clock chooses.
fn commit_number(root: &Path) -> u64 {
    let hash = text_of(Command::new("git").args(["rev-parse", "HEAD"]).current_dir(root)).unwrap_or_default();
    hash.get(..15).and_then(|start| u64::from_str_radix(start, 16).ok()).unwrap_or_else(unix_seconds)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn consecutive_slices_run_every_check() {
        let count = SIMULATIONS.len() + TESTS.len();
        let checks: BTreeSet<String> = (5..5 + count).map(|slice| Check::of(slice).describe()).collect();
        assert_eq!(checks.len(), count);
    }
}
