//! Runs ruff's lints and format check on all Python files, with `ruff.toml`. `clients/python/tests/test_package.py`
//! runs mypy on the installed package.

#![allow(clippy::disallowed_methods, reason = "it runs a linter")]

use std::process::Command;

use krita_tests::process::run;
use krita_tests::python::tools;
use krita_tests::source::root;

#[test]
fn python_passes_ruff() {
    let Some(tools) = tools() else { return };
    for arguments in [&["check"][..], &["format", "--diff"]] {
        let mut ruff = Command::new(tools.join("ruff"));
        let answer = run(ruff.args(arguments).arg("--no-cache").current_dir(root()), &[]);
        assert_eq!(answer.code, Some(0), "ruff {arguments:?}:\n{}{}", answer.text(), answer.stderr);
    }
}
