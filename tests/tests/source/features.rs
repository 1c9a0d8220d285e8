//! Testing one crate, or building one program, must use the same dependency features as testing the workspace, so that
//! nothing is compiled twice. The crate `krita-features` ensures that; this test reports the features that it lacks.

#![allow(clippy::disallowed_methods, reason = "it asks cargo")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use krita_tests::process::run;
use krita_tests::source::{assert_none, root};

/// The crates that are not checked. Each has no dependencies, has no Rust tests, or consists only of dependencies.
const EXCEPTED: [&str; 4] = ["krita-raft", "krita-console", "krita-python", "krita-features"];

/// The packages with programs, which are also built for tests without their development dependencies.
const PROGRAMS: [&str; 3] = ["krita", "krita-bench", "krita-init"];

/// Returns the enabled feature sets of each package version. A package can have two: one for the target, and one for
/// build scripts and macros.
fn features(selection: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let mut tree = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    tree.args(["tree", "--locked", "--offline", "--prefix=none", "--format={p}\t{f}"]);
    let answer = run(tree.args(selection).current_dir(root()), &[]).expect(0);
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (package, features) in answer.text().lines().filter_map(|line| line.split_once('\t')) {
        let package = package.split(" (").next().expect("a split has a first part");
        // cargo marks a repeated package with `(*)`.
        let features = features.trim_end_matches(" (*)");
        found.entry(package.to_owned()).or_default().insert(features.to_owned());
    }
    found
}

#[test]
fn each_crate_uses_the_same_dependency_features_as_the_workspace() {
    let all = features(&["--workspace"]);
    let members = all.keys().filter_map(|package| package.split_once(' ')).map(|(name, _)| name);
    let members = members.filter(|name| name.starts_with("krita-") && !EXCEPTED.contains(name));
    let tested = members.map(|member| (member, &["--edges=normal,build,dev"][..]));
    let built = PROGRAMS.map(|program| (program, &["--edges=no-dev", "--features=krita-features/tests"][..]));
    let mut findings = BTreeSet::new();
    for (member, options) in tested.chain(built) {
        for (package, wanted) in features(&[&["--package", member], options].concat()) {
            for features in wanted.difference(&all[&package]) {
                findings.insert(format!(
                    "{package} has only [{features}] when {member} is built by itself: give it in \
                     bin/features/Cargo.toml those of {:?}",
                    all[&package]
                ));
            }
        }
    }
    assert_none(&findings.into_iter().collect::<Vec<_>>());
}

#[test]
fn release_builds_contain_no_test_utilities() {
    // What `cargo build --release` selects, and what the packages and the wheel do.
    for packages in [&[][..], &["--package=krita", "--package=krita-python", "--package=krita-client"]] {
        let built = features(&[&["--edges=no-dev"], packages].concat());
        assert!(built.keys().any(|package| package.starts_with("tokio v")));
        let for_tests =
            built.into_iter().filter(|(_, sets)| sets.iter().any(|set| set.contains("test-util")));
        assert_none(&Vec::from_iter(
            for_tests.map(|(package, _)| format!("{package} has test-util in a release")),
        ));
    }
}
