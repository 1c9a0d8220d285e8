//! Runs programs that were written for release c25210a, with the current client libraries and a real cluster.
//!
//! If one fails, a user's program would fail too: repair the library, not the program. `npm run check` checks the types
//! of the TypeScript program.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

mod c25210a;

use std::process::Command;

use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, run};
use krita_tests::python::with_package;
use krita_tests::source::root;

use crate::python::with_cluster;

fn assert_finishes(program: &mut Command) {
    let cluster = Cluster::start_automatic(3);
    let result = run(with_cluster(program, &cluster), &[]);
    assert_eq!((result.code, result.text().trim()), (Some(0), "finished"), "{}", result.stderr);
}

#[test]
fn rust_program_still_works() {
    let cluster = Cluster::start_automatic(3);
    c25210a::run(cluster.client_options()).unwrap();
}

#[test]
fn python_program_still_works() {
    let Some(python) = with_package() else { return };
    assert_finishes(Command::new(python).arg(root().join("tests/tests/processes/frozen/c25210a.py")));
}

#[test]
fn typescript_program_still_works() {
    let Some(mut program) = typescript_program("clients/typescript/tests/frozen-c25210a.ts") else { return };
    assert_finishes(&mut program);
}
