//! Runs the clients of the previous release, with their own tests from git history, against the current server.
//!
//! The Python package wraps the Rust client, whose own tests use a fake server. The Go and Java clients need no
//! build of their release, so their tests are in the extended suite. Those also compile the release's programs against
//! the current clients.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::fs;
use std::process::Command;
use std::time::Duration;

use krita_tests::clients::{java_program, tool};
use krita_tests::manual::Manual;
use krita_tests::npm::with_tools;
use krita_tests::process::{Cluster, TestDirectory, command_path};
use krita_tests::python::{run, with_cluster, with_package};
use krita_tests::release::{self, PREVIOUS};
use krita_tests::source::root;

use crate::go_and_java::maven_verify;

const SUITE_MAX: Duration = Duration::from_secs(900);

/// Parts of the names of Python tests that expect behavior which the server no longer has.
const PYTHON_OUTDATED: [&str; 11] = [
    // A plain write no longer changes a held lock.
    "with_block_logs_one_warning_if_its_lock_was_deleted",
    "async_with_block_reports_that_its_lock_was_overwritten",
    "exit_reports_a_lost_lock",
    "deleting_the_lock_kills_the_process_group",
    "lost_lock_is_reported_even_if_the_command_has_succeeded",
    "command_that_creates_its_own_process_group_is_stopped",
    "fence_rejects_a_former_holder",
    "holder_notices_a_deleted_key",
    // A range delete no longer deletes queues by default.
    "a_delete_spares_a_queue_or_names_it",
    "an_interrupted_delete_names_its_queue",
    // An aggregate now fails at a value that it cannot use.
    "skipped_values_are_reported",
];

/// The same for TypeScript, as regular expressions.
const TYPESCRIPT_OUTDATED: [&str; 13] = [
    // A change of a setting that has warnings now needs consent.
    "a shared write is resolved on a slice that a shard boundary divides",
    // A plain write no longer changes a held lock.
    "a lost lock is signalled and fences its transactions",
    // The first request of a range delete or a purge now fails with a cursor, unless it has the cursor `start`.
    "many keys, large values, scans and ranges",
    "aggregates are exact",
    "examples print the documented output",
    "a range delete spares or names their queue",
    "a range delete or a purge that fails on a later page",
    "purges work on a node that rejects the new parameters",
    // An aggregate now fails at a value that it cannot use.
    "an aggregate reports the values that it skips",
    "queries see its writes as a server would",
    // A patch over REST no longer creates a missing key by default.
    "a patch has the same result alone, in an atomic batch and in a transaction",
    "patches, atomic batches and sends with an idempotency key apply once",
    // This one also expects the creation of a unique index to succeed despite duplicates.
    "a unique index rejects every kind of write, and reports a failed build",
];

/// The same for Go and Java: pairs of a Go test and its counterpart in Java's `ReportTest`.
const GO_AND_JAVA_OUTDATED: [(&str, &str); 3] = [
    // A range delete now requires a cursor.
    ("TestClusterRawRequests", "rawRequestsReachOtherRoutes"),
    // An aggregate now fails at a value that it cannot use.
    ("TestClusterAggregates", "aggregatesAreExactAndValidated"),
    // The creation of a unique index now fails if existing keys violate it.
    ("TestClusterIndexLifecycle", "failedIndexNamesItsDuplicates"),
];

#[test]
fn go_programs_of_the_previous_release_compile_and_its_examples_run() {
    let (Some(manual), Some(mut go)) = (Manual::previous(), tool("go", "go")) else { return };
    let (released, module) = (manual.root().join("clients/go"), TestDirectory::new("released-go"));
    let programs = ["internal", "examples", "example_test.go", "cluster_test.go"].map(|it| released.join(it));
    succeed(Command::new("cp").arg("-r").args(programs).arg(module.path()));
    let client = root().join("clients/go");
    let manifest =
        "module programs\ngo 1.23\nrequire krita.internal/krita v0.0.0\nreplace krita.internal/krita =>";
    fs::write(module.path().join("go.mod"), format!("{manifest} {client:?}\n")).unwrap();
    succeed(go.args(["vet", "./..."]).current_dir(module.path()));
    // The guide quotes these examples.
    let examples = "clients/go/example_test.go";
    if manual.page(examples) != Manual::CURRENT.page(examples) {
        let mut go = tool("go", "go").expect("Go is installed");
        succeed(go.args(["test", "-count=1", "-run", "^Example", "."]).current_dir(module.path()));
    }
}

/// A test cannot compile Rust quickly, so the target `database` has a copy of each example, and runs it.
#[test]
fn rust_examples_of_the_previous_release_are_tested() {
    let Some(manual) = Manual::previous() else { return };
    let tested = [
        include_str!("../../../clients/rust/README.md"),
        include_str!("../database/rust_guide.rs"),
        include_str!("../database/rust_guide/previous.rs"),
        include_str!("../database/queue_clients.rs"),
    ];
    for example in manual.examples(&["docs/develop/"], &["rust"]) {
        let is_tested = tested.iter().any(|code| code.contains(&example));
        assert!(is_tested, "add this example to rust_guide/previous.rs:\n{example}");
    }
}

#[test]
fn java_programs_of_the_previous_release_compile() {
    let (Some(source), output) = (release::source(PREVIOUS), TestDirectory::new("released-java")) else {
        return;
    };
    for (folder, class) in [("tools", "ConformanceDriver"), ("tools", "PutBench"), ("examples", "Transfer")] {
        java_program(&source.join("clients/java").join(folder).to_string_lossy(), class, output.path());
    }
}

#[test]
#[ignore = "long suite"]
fn long_python_tests_of_the_previous_release_pass() {
    let Some(source) = release::source(PREVIOUS) else { return };
    let Some(clients) = release::clients(PREVIOUS) else { return };
    // This environment has the tests' dependencies and the package's entry points. PYTHONPATH replaces its code.
    let Some(interpreter) = with_package() else { return };
    let python = || {
        let mut command = Command::new(&interpreter);
        command.env("PYTHONPATH", clients.join("python")).current_dir(source.join("clients/python"));
        command
    };
    let imported = succeed(python().args(["-c", "import kritaclient; print(kritaclient.__file__)"]));
    assert!(imported.starts_with(&*clients.to_string_lossy()), "the tests would use {imported}");

    let cluster = Cluster::start_automatic(3);
    // The type checks contact no server.
    let skipped = [&["mypy", "stubs_match"][..], &PYTHON_OUTDATED[..]].concat();
    let selection = format!("not ({})", skipped.join(" or "));
    let pytest = ["-m", "pytest", "-k", selection.as_str()];
    println!("{}", succeed(with_cluster(python().args(pytest), &cluster)));
}

#[test]
#[ignore = "long suite"]
fn long_typescript_tests_of_the_previous_release_pass() {
    let Some(source) = release::source(PREVIOUS) else { return };
    let Some(package) = with_tools(&source.join("clients/typescript").to_string_lossy()) else { return };
    let options = format!("--test-skip-pattern=\"{}\"", TYPESCRIPT_OUTDATED.join("|"));
    // One test compares the wire types with the server's OpenAPI document, which has grown. They contain no code.
    for script in ["build", "generate", "test:built"] {
        let mut npm = Command::new("npm");
        println!(
            "{}",
            succeed(npm.args(["run", script]).env("NODE_OPTIONS", &options).current_dir(&package))
        );
    }
}

#[test]
fn go_tests_of_the_previous_release_pass() {
    let (Some(source), Some(mut go)) = (release::source(PREVIOUS), tool("go", "go")) else { return };
    let skipped = GO_AND_JAVA_OUTDATED.map(|(name, _)| name).join("|");
    // These tests start their own cluster.
    println!(
        "{}",
        succeed(go.args(["test", "-count=1", "-skip", &skipped, "."]).current_dir(source.join("clients/go")))
    );
}

#[test]
fn java_tests_of_the_previous_release_pass() {
    let (Some(source), Some(mut maven)) = (release::source(PREVIOUS), maven_verify()) else { return };
    let skipped = GO_AND_JAVA_OUTDATED.map(|(_, name)| format!("!ReportTest#{name}")).join(",");
    maven.arg(format!("-Dtest=*Test,{skipped}"));
    let cluster = Cluster::start_automatic(1);
    println!("{}", succeed(with_cluster(maven.current_dir(source.join("clients/java")), &cluster)));
}

fn succeed(command: &mut Command) -> String {
    let files = TestDirectory::new("released-suite");
    command.env("KRITAD", command_path("kritad")).env_remove("KRITA_LONG");
    run(command, &files.path().join("output"), SUITE_MAX).unwrap_or_else(|error| panic!("{error}"))
}
