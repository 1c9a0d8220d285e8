//! Checks that the locked dependencies support the minimum Rust version in `Cargo.toml`, and that every manifest states
//! the same version. `cargo xtask test --long packaging` also builds with that version.

#![allow(clippy::disallowed_methods, reason = "it runs cargo")]

use std::process::Command;

use krita_tests::process::run;
use krita_tests::source::{assert_none, files, root};
use serde_json::Value;

const MINIMUM: &str = env!("CARGO_PKG_RUST_VERSION");

/// Parses a version into major, minor and patch. A missing part is 0.
fn parse(version: &str) -> [u32; 3] {
    let mut parts = version.split('.').map(|part| part.parse().expect("a version consists of numbers"));
    [(); 3].map(|()| parts.next().unwrap_or(0))
}

#[test]
fn no_locked_dependency_needs_a_newer_rust() {
    let mut metadata = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Packages for other platforms may not have been downloaded.
    metadata.args([
        "metadata",
        "--locked",
        "--offline",
        "--format-version=1",
        "--filter-platform=host-tuple",
    ]);
    let answer = run(metadata.current_dir(root()), &[]).expect(0);
    let metadata: Value = serde_json::from_str(&answer.text()).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("cargo lists the packages");
    assert!(packages.iter().any(|package| package["source"].is_string()), "dependencies are listed");
    let finding = |package: &Value| {
        let needed = package["rust_version"].as_str().filter(|needed| parse(needed) > parse(MINIMUM))?;
        Some(format!("{} needs Rust {needed}: raise rust-version from {MINIMUM}", package["name"]))
    };
    assert_none(&packages.iter().filter_map(finding).collect::<Vec<_>>());
}

#[test]
fn all_manifests_state_the_same_minimum_rust_version() {
    let expected = format!("rust-version = \"{MINIMUM}\"");
    let mut findings = Vec::new();
    for file in files(&["Cargo.toml"]) {
        if file.text.lines().any(|line| line.starts_with("rust-version =") && line != expected) {
            findings.push(format!("{}: write {expected}", file.path));
        }
    }
    assert_none(&findings);
}
