//! Stock gRPC clients and malformed HTTP against a real cluster of three nodes with TLS. The clients are Python's
//! `grpcio`, Node's `@grpc/grpc-js` and raw sockets.
//!
//! The PyPI and npm packages are downloaded once and cached in `target/grpc-clients`. If one is unavailable, the part
//! that needs it prints `SKIP` and the reason.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

mod examples;
mod libraries;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use krita_tests::process::Cluster;
use krita_tests::source::{root, target};

/// The packages of the Python client, in versions that are known to work.
const PYTHON_PACKAGES: [&str; 4] =
    ["grpcio-tools~=1.76", "grpcio-status", "grpcio-reflection", "grpcio-health-checking"];

const NODE_PACKAGES: [&str; 2] = ["@grpc/grpc-js@1", "@grpc/proto-loader@0.8"];

/// How many lines of a client's output a failure shows.
const LAST_LINES: usize = 12;

/// The published .proto files that clients need.
const PROTO_FILES: [&str; 2] = ["krita/v1/data.proto", "krita/v1/service.proto"];

fn tools() -> PathBuf {
    target().join("grpc-clients")
}

/// Runs a command to completion. The error contains its stderr.
fn run(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// Creates a cached directory once. It is built under a temporary name and renamed when complete.
fn cached_directory(name: &str, make: impl FnOnce(&Path) -> Result<(), String>) -> Result<PathBuf, String> {
    let complete = tools().join(name);
    if complete.exists() {
        return Ok(complete);
    }
    let fresh = tools().join(format!("{name}-{}", std::process::id()));
    std::fs::create_dir_all(&fresh).map_err(|error| error.to_string())?;
    let made = make(&fresh);
    let made = made.and_then(|()| std::fs::rename(&fresh, &complete).map_err(|error| error.to_string()));
    if made.is_err() {
        // Remove the partial directory.
        let _ = std::fs::remove_dir_all(&fresh);
    }
    // Another test may have created it first.
    made.or_else(|error| complete.exists().then_some(()).ok_or(error)).map(|()| complete)
}

/// The folder of installed Python packages.
pub(crate) fn python_packages() -> Result<PathBuf, String> {
    cached_directory("python", |folder| pip_install(folder, &PYTHON_PACKAGES))
}

fn pip_install(folder: &Path, packages: &[&str]) -> Result<(), String> {
    let mut pip = Command::new("python3");
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--target"]);
    run(pip.arg(folder).args(packages))
}

/// The folder of installed Node packages.
fn node_packages() -> Result<PathBuf, String> {
    let folder = cached_directory("node", |folder| {
        let mut npm = Command::new("npm");
        npm.args(["install", "--silent", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix"]);
        run(npm.arg(folder).args(NODE_PACKAGES))
    })?;
    Ok(folder.join("node_modules"))
}

/// Generates the stubs as any user would.
fn python_stubs(packages: &Path, into: &Path) -> Result<(), String> {
    let mut protoc = Command::new("python3");
    protoc.env("PYTHONPATH", packages).args(["-m", "grpc_tools.protoc"]);
    protoc.arg(format!("-I{}", root().join("proto/proto").display()));
    protoc.arg(format!("--python_out={}", into.display()));
    protoc.arg(format!("--grpc_python_out={}", into.display()));
    run(protoc.args(PROTO_FILES))
}

/// Returns the command-line arguments that identify the cluster to a client.
fn names(cluster: &Cluster) -> [String; 3] {
    let ca = cluster.certificates().join("ca.crt").display().to_string();
    [ca, cluster.token().to_owned(), cluster.cluster_name().to_owned()]
}

/// Runs a client, which must print `done` at the end. To have a node killed or started, it prints `kill N` or `start N`
/// and then waits for a line on stdin. `kill` alone kills the last node.
pub(crate) fn drive(cluster: &mut Cluster, mut command: Command) {
    // Merge stdout and stderr, so that the failure message in the test summary includes the client's error.
    let (reader, writer) = std::io::pipe().expect("a pipe");
    command.stdin(Stdio::piped()).stdout(writer.try_clone().expect("a second end")).stderr(writer);
    let mut child = command.spawn().expect("the client starts");
    // The command holds the write ends of the pipe, which must close for the reader to finish.
    drop(command);
    let mut stdin = child.stdin.take().expect("it is piped");
    let mut printed = Vec::new();
    for line in BufReader::new(reader).lines() {
        let line = line.expect("clients speak UTF-8");
        println!("{line}");
        if execute_request(cluster, &line) {
            stdin.write_all(b"\n").expect("the client listens");
        }
        printed.push(line);
    }
    let status = child.wait().expect("a child can be awaited");
    let end = &printed[printed.len().saturating_sub(LAST_LINES)..];
    assert!(status.success() && printed.iter().any(|line| line == "done"), "{status}: {end:#?}");
}

/// Executes a `kill` or `start` line from a client. Returns false for any other line.
fn execute_request(cluster: &mut Cluster, line: &str) -> bool {
    let (verb, node) = line.split_once(' ').unwrap_or((line, "3"));
    match (verb, node.parse()) {
        ("kill", Ok(node)) => cluster.kill(node),
        ("start", Ok(node)) => cluster.start_node(node),
        _ => return false,
    }
    true
}

pub(crate) fn is_installed(program: &str) -> bool {
    run(Command::new(program).arg("--version")).is_ok()
}

/// All parts share one cluster, because starting it takes longer than any of them.
#[test]
fn stock_grpc_clients_work_and_malformed_http_is_rejected() {
    if !is_installed("python3") {
        return println!("SKIP: there is no python3");
    }
    let mut cluster = Cluster::start_automatic(3);
    let addresses: Vec<String> = cluster.numbers().map(|node| cluster.address(node)).collect();

    let mut faults = Command::new("python3");
    faults.arg(root().join("tests/python/http_faults.py")).args(&names(&cluster)[..2]);
    faults.args(["127.0.0.1", &cluster.port(1).to_string()]);
    drive(&mut cluster, faults);

    let packages = node_packages();
    examples::examples_transfer_and_watch(&cluster, packages.as_deref().ok());
    if krita_tests::seeds::is_long() {
        examples::generated_python_client_works(&mut cluster);
    }

    match packages {
        Err(reason) => println!("SKIP: the client for Node.js is unavailable: {reason}"),
        Ok(packages) => {
            let mut client = Command::new("node");
            client.arg(root().join("tests/node/grpc_client.js")).arg(packages);
            client.arg(root().join("proto/proto")).args(names(&cluster)).args(&addresses);
            drive(&mut cluster, client);
        }
    }

    // This runs last, because it kills a node.
    match python_packages() {
        Err(reason) => println!("SKIP: the client for Python is unavailable: {reason}"),
        Ok(packages) => {
            let stubs = tools().join("stubs");
            std::fs::create_dir_all(&stubs).expect("target is writable");
            python_stubs(&packages, &stubs).expect("the published files compile");
            let mut client = Command::new("python3");
            client.env("PYTHONPATH", &packages).env("PYTHONDONTWRITEBYTECODE", OsStr::new("1"));
            client.arg(root().join("tests/python/grpc_client.py")).arg(&stubs);
            client.args(names(&cluster)).args(&addresses);
            drive(&mut cluster, client);
        }
    }
}
