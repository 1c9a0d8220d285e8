//! The lints, unit tests and examples of the Go and Java clients. The conformance suite tests their behavior.

use std::path::Path;
use std::process::Command;

use krita_tests::clients::{go_program, java_program, succeed, tool};
use krita_tests::manual::{self, Manual};
use krita_tests::process::{Cluster, TestDirectory, command_path};
use krita_tests::python::with_cluster;

#[test]
fn go_client_passes_its_lints() {
    let (Some(mut go), Some(mut gofmt)) = (tool("go", "go"), tool("go", "gofmt")) else { return };
    assert_eq!(succeed(gofmt.args(["-l", "."])), "", "run gofmt on these files");
    succeed(go.args(["vet", "./..."]));
    let Some(mut linter) = tool("go", "golangci-lint") else { return };
    succeed(linter.args(["run", "--allow-parallel-runners"]));
}

#[test]
fn go_client_passes_its_tests_without_races() {
    let Some(mut go) = tool("go", "go") else { return };
    let (cluster, output) = (Cluster::start_automatic(1), TestDirectory::new("go"));
    go.args(["test", "-race", "-count=1", "./..."])
        .env("CGO_ENABLED", "1")
        .env("KRITAD", command_path("kritad"));
    succeed(with_cluster(&mut go, &cluster));
    let mut transfer = go_program("./examples/transfer", output.path()).expect("Go is installed");
    succeed(with_cluster(&mut transfer, &cluster));
}

#[test]
fn go_ledger_of_the_previous_release_still_works() {
    let manual = Manual::previous_if_changed(&["docs/develop/ledger.md"], &["sh", "go ledger"]);
    let (Some(manual), Some(mut go)) = (manual, tool("go", "go")) else { return };
    go.args(["test", "-count=1", "-run", "TestClusterLedgerGuide", "."])
        .env("KRITAD", command_path("kritad"));
    // `TestMain` passes on no variable of Krita's, so this test takes the manual as an argument.
    succeed(go.arg("-manual").arg(manual.root()));
}

#[test]
fn java_client_passes_its_lints() {
    let Some(mut checkstyle) = tool("java", "checkstyle") else { return };
    succeed(checkstyle.args(["-c", "checkstyle.xml", "src", "tools", "examples"]));
}

/// Returns the command that runs the Java client's tests offline. Without its tools, prints `SKIP` and returns `None`.
pub(crate) fn maven_verify() -> Option<Command> {
    let mut maven = tool("java", "mvn")?;
    if !Path::new("/usr/share/maven-repo/org/apache/maven/plugins/maven-surefire-plugin/2.22.3").exists() {
        println!("SKIP: the tests of clients/java need Debian's Maven plugins, which .ci/run lists");
        return None;
    }
    maven.args(["-B", "-q", "-s", "debian-settings.xml", "-Ddebian", "verify"]);
    Some(maven)
}

#[test]
fn java_client_passes_its_tests() {
    let Some(mut maven) = maven_verify() else { return };
    let (cluster, output) = (Cluster::start_automatic(1), TestDirectory::new("java"));
    succeed(with_cluster(&mut maven, &cluster).env("KRITAD", command_path("kritad")));
    let Some(mut transfer) = java_program("examples", "Transfer", output.path()) else { return };
    succeed(with_cluster(&mut transfer, &cluster));

    // This is no test of its own, because two builds cannot share Maven's output directory.
    let Some(manual) = Manual::previous_if_changed(&["docs/develop/"], &["java", "java ledger"]) else {
        return;
    };
    // A test may have only one cluster at a time.
    drop(cluster);
    let cluster = Cluster::start_automatic(1);
    succeed(with_cluster(&mut maven, &cluster).arg("-Dtest=*GuideTest").env(manual::VARIABLE, manual.root()));
}
