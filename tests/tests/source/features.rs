//! Whichever crate is tested by itself, cargo compiles the crates of others as it does for the whole workspace. The
//! crate `krita-features` sees to that; here stands what it lacks.

#![allow(clippy::disallowed_methods, reason = "it asks cargo")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use krita_tests::process::run;
use krita_tests::source::{assert_none, root};

/// These have no dependencies, no tests of Rust's, or nothing else.
const EXCEPTED: [&str; 4] = ["krita-raft", "krita-console", "krita-python", "krita-features"];

/// For each crate with its version the sets of features that are wanted of it: one for programs, perhaps another for
/// what runs while others are compiled.
fn features(selection: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let mut tree = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    tree.args(["tree", "--locked", "--offline", "--prefix=none", "--format={p}\t{f}"]);
    let answer = run(tree.args(selection).current_dir(root()), &[]).expect(0);
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (package, features) in answer.text().lines().filter_map(|line| line.split_once('\t')) {
        let package = package.split(" (").next().expect("a split has a first part");
        // One that was listed before.
        let features = features.trim_end_matches(" (*)");
        found.entry(package.to_owned()).or_default().insert(features.to_owned());
    }
    found
}

#[test]
fn a_crate_by_itself_is_tested_with_what_the_workspace_has_compiled() {
    let all = features(&["--workspace"]);
    let members = all.keys().filter_map(|package| package.split_once(' ')).map(|(name, _)| name);
    let members = members.filter(|name| name.starts_with("krita-") && !EXCEPTED.contains(name));
    let mut findings = BTreeSet::new();
    for member in members {
        for (package, wanted) in features(&["--package", member]) {
            for features in wanted.difference(&all[&package]) {
                findings.insert(format!(
                    "{package} has only [{features}] when a crate is tested by itself: give it in \
                     tests/features/Cargo.toml those of {:?}",
                    all[&package]
                ));
            }
        }
    }
    assert_none(&findings.into_iter().collect::<Vec<_>>());
}
