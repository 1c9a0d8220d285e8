//! The TypeScript client: its types, lints and format, and the tests in `clients/typescript/tests`, which start their
//! own nodes. They include its guide, that of the previous release, and Chromium. `KRITA_LONG` adds its
//! installation, and slow tests.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

use std::process::Command;

use krita_tests::manual::{self, Manual};
use krita_tests::npm::with_tools;
use krita_tests::source::profile;

/// It is one test, because the check builds the files that the tests import.
#[test]
fn typescript_client_passes_its_checks_and_tests() {
    let Some(package) = with_tools("clients/typescript") else { return };
    let previous = Manual::previous_if_changed(&["docs/develop/", "tests/examples.md"], &["ts", "ts ledger"]);
    let scripts = [("check", &Manual::CURRENT), ("test:built", &Manual::CURRENT)];
    for (script, manual) in scripts.into_iter().chain(previous.iter().map(|it| ("test:manual", it))) {
        let mut npm = Command::new("npm");
        npm.env(manual::VARIABLE, manual.root());
        npm.args(["run", script]).current_dir(&package).env("KRITAD", profile().join("kritad"));
        let output = npm.output().expect("npm has installed the tools");
        let (stdout, stderr) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "npm run {script}:\n{stdout}{stderr}");
        println!("{stdout}");
    }
}
