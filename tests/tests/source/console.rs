//! The JavaScript of the admin console: its types, lints, format and unit tests.

#![allow(clippy::disallowed_methods, reason = "it runs linters")]

use std::process::Command;

use krita_tests::npm::with_tools;
use krita_tests::process::run;
use krita_tests::source::root;

#[test]
fn console_passes_type_checks_lints_and_unit_tests() {
    let Some(console) = with_tools("node/console") else { return };
    let answer = run(Command::new("npm").args(["run", "check"]).current_dir(console), &[]);
    assert_eq!(answer.code, Some(0), "npm run check:\n{}{}", answer.text(), answer.stderr);
}

#[test]
fn npm_lock_files_contain_no_registry_urls() {
    for package in ["node/console", "clients/typescript"] {
        let lock = std::fs::read_to_string(root().join(package).join("package-lock.json"));
        assert!(
            !lock.expect("it is committed").contains("\"resolved\""),
            "run `npm install` in {package}/, whose .npmrc omits the addresses"
        );
    }
}
