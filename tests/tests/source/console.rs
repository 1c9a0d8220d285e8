//! The JavaScript of the admin console: its types, lints, format and unit tests.

#![allow(clippy::disallowed_methods, reason = "it runs linters")]

use std::process::Command;

use krita_tests::console::with_tools;
use krita_tests::process::run;
use krita_tests::source::root;

#[test]
fn console_passes_type_checks_lints_and_unit_tests() {
    let Some(console) = with_tools() else { return };
    let answer = run(Command::new("npm").args(["run", "check"]).current_dir(console), &[]);
    assert_eq!(answer.code, Some(0), "npm run check:\n{}{}", answer.text(), answer.stderr);
}

#[test]
fn npm_lock_file_contains_no_registry_urls() {
    let lock = std::fs::read_to_string(root().join("console/package-lock.json")).expect("it is committed");
    assert!(
        !lock.contains("\"resolved\""),
        "run `npm install` in console/, whose .npmrc omits the addresses"
    );
}
