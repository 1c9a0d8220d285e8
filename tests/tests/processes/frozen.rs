//! Runs programs that were written for earlier releases, with the current client libraries and a real cluster.
//!
//! If one fails, a user's program would fail too: repair the library, not the program. `npm run check` checks the types
//! of the TypeScript programs.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

mod c25210a;
#[path = "frozen/0ab8f97.rs"]
mod release_0ab8f97;
#[path = "frozen/59a6f54.rs"]
mod release_59a6f54;

use std::process::Command;

use krita_tests::clients::{go_program, java_program};
use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, TestDirectory, run};
use krita_tests::python::{with_cluster, with_package};
use krita_tests::release;
use krita_tests::source::root;
use kritaclient::Options;

/// A release, and its Rust program.
type Release = (&'static str, fn(Options) -> kritaclient::Result<()>);

/// The oldest release is first. The programs of all releases use different keys, so they can share a cluster.
const RELEASES: [Release; 3] =
    [("c25210a", c25210a::run), ("0ab8f97", release_0ab8f97::run), ("59a6f54", release_59a6f54::run)];

/// The position of the first release with clients for Go and Java.
const GO_AND_JAVA_FIRST: usize = 2;

const PROGRAMS: &str = "tests/tests/processes/frozen";

#[test]
fn rust_programs_still_work() {
    run_rust(&Cluster::start_automatic(3), &RELEASES);
}

#[test]
fn python_programs_still_work() {
    run_python(&Cluster::start_automatic(3), &RELEASES);
}

#[test]
fn typescript_programs_still_work() {
    run_typescript(&Cluster::start_automatic(3), &RELEASES);
}

#[test]
fn go_programs_still_work() {
    run_go(&Cluster::start_automatic(1), &RELEASES);
}

#[test]
fn java_programs_still_work() {
    run_java(&Cluster::start_automatic(1), &RELEASES);
}

#[test]
#[ignore = "long suite"]
fn long_rust_python_and_typescript_clients_work_with_servers_of_0ab8f97() {
    run_on_released_servers(&RELEASES[..2]);
}

#[test]
#[ignore = "long suite"]
fn long_rust_python_typescript_go_and_java_clients_work_with_servers_of_59a6f54() {
    run_on_released_servers(&RELEASES[..3]);
}

/// Runs the programs of these releases against the servers of the last one.
fn run_on_released_servers(releases: &[Release]) {
    let Some(server) = release::server(releases[releases.len() - 1].0) else { return };
    let mut languages = vec![run_rust, run_python, run_typescript];
    if releases.len() > GO_AND_JAVA_FIRST {
        languages.extend([run_go, run_java]);
    }
    for run_programs in languages {
        run_programs(&Cluster::start_release(&server, 3, &[]), releases);
    }
}

fn run_rust(cluster: &Cluster, releases: &[Release]) {
    for (commit, program) in releases {
        program(cluster.client_options()).expect(commit);
    }
}

fn run_python(cluster: &Cluster, releases: &[Release]) {
    let Some(python) = with_package() else { return };
    for (commit, _) in releases {
        let program = root().join(format!("{PROGRAMS}/{commit}.py"));
        assert_finishes(Command::new(&python).arg(program), cluster);
    }
}

fn run_typescript(cluster: &Cluster, releases: &[Release]) {
    for (commit, _) in releases {
        let path = format!("clients/typescript/tests/frozen-{commit}.ts");
        let Some(mut program) = typescript_program(&path) else { return };
        assert_finishes(&mut program, cluster);
    }
}

fn run_go(cluster: &Cluster, releases: &[Release]) {
    let output = TestDirectory::new("frozen-go");
    for (commit, _) in &releases[GO_AND_JAVA_FIRST..] {
        let source = root().join(format!("{PROGRAMS}/{commit}.go"));
        let Some(mut program) = go_program(&source.to_string_lossy(), output.path()) else { return };
        assert_finishes(&mut program, cluster);
    }
}

fn run_java(cluster: &Cluster, releases: &[Release]) {
    let (folder, output) = (root().join(PROGRAMS), TestDirectory::new("frozen-java"));
    for (commit, _) in &releases[GO_AND_JAVA_FIRST..] {
        let class = format!("Release{commit}");
        let Some(mut program) = java_program(&folder.to_string_lossy(), &class, output.path()) else {
            return;
        };
        assert_finishes(&mut program, cluster);
    }
}

fn assert_finishes(program: &mut Command, cluster: &Cluster) {
    let result = run(with_cluster(program, cluster), &[]);
    assert_eq!((result.code, result.text().trim()), (Some(0), "finished"), "{}", result.stderr);
}
