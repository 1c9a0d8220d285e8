//! Checks that each planted bug's patch still applies, because any commit's slice of the long suite may need it.
//! `cargo xtask planted` checks that a test catches it.

#![allow(clippy::disallowed_methods, reason = "it runs git")]

use std::fs;
use std::process::Command;

use krita_tests::process::run;
use krita_tests::source::{assert_none, root};

#[test]
fn planted_patches_apply() {
    let patches = fs::read_dir(root().join("tests/planted")).expect("the folder exists").flatten();
    let mut count = 0;
    let mut findings = Vec::new();
    for path in patches.map(|entry| entry.path()) {
        count += 1;
        let mut apply = Command::new("git");
        let result = run(apply.args(["apply", "--check"]).arg(&path).current_dir(root()), &[]);
        if result.code != Some(0) {
            findings.push(format!("{}: {}", path.display(), result.stderr.trim()));
        }
    }
    assert!(count > 50, "only {count} patches");
    assert_none(&findings);
}
