//! Stock gRPC clients, and hostile HTTP, on a real cluster of three nodes with TLS: Python's `grpcio` and Node's
//! `@grpc/grpc-js` as their registries give them, and raw sockets.
//!
//! What comes from PyPI and npm is fetched once and kept in `target/grpc-clients`; where it cannot be had, the part
//! that needs it says `SKIP` and why.

#![allow(clippy::disallowed_methods, reason = "these tests speak to real processes")]

mod examples;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use krita_tests::process::Cluster;
use krita_tests::source::{root, target};

/// What the Python client is made of. Newer ones work as well; these are known to.
const PYTHON_PACKAGES: [&str; 4] =
    ["grpcio-tools~=1.76", "grpcio-status", "grpcio-reflection", "grpcio-health-checking"];

const NODE_PACKAGES: [&str; 2] = ["@grpc/grpc-js@1", "@grpc/proto-loader@0.8"];

/// How much a failure repeats of what a client said.
const LAST_LINES: usize = 12;

/// The published .proto files that clients need.
const PROTO_FILES: [&str; 2] = ["krita/v1/data.proto", "krita/v1/service.proto"];

fn tools() -> PathBuf {
    target().join("grpc-clients")
}

/// Runs a command to its end; what it said, if it failed.
fn run(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// Makes something once: into a fresh folder, which gets its name when it is whole.
fn made_once(name: &str, make: impl FnOnce(&Path) -> Result<(), String>) -> Result<PathBuf, String> {
    let whole = tools().join(name);
    if whole.exists() {
        return Ok(whole);
    }
    let fresh = tools().join(format!("{name}-{}", std::process::id()));
    std::fs::create_dir_all(&fresh).map_err(|error| error.to_string())?;
    let made = make(&fresh);
    let made = made.and_then(|()| std::fs::rename(&fresh, &whole).map_err(|error| error.to_string()));
    if made.is_err() {
        // Nothing depends on the half of it.
        let _ = std::fs::remove_dir_all(&fresh);
    }
    // Another test may have been faster.
    made.or_else(|error| whole.exists().then_some(()).ok_or(error)).map(|()| whole)
}

/// The folder of installed Python packages.
pub(crate) fn python_packages() -> Result<PathBuf, String> {
    made_once("python", |folder| pip_install(folder, &PYTHON_PACKAGES))
}

fn pip_install(folder: &Path, packages: &[&str]) -> Result<(), String> {
    let mut pip = Command::new("python3");
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--target"]);
    run(pip.arg(folder).args(packages))
}

/// The folder of installed Node packages.
fn node_packages() -> Result<PathBuf, String> {
    let folder = made_once("node", |folder| {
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

/// The arguments that name the cluster.
fn names(cluster: &Cluster) -> [String; 3] {
    let ca = cluster.certificates().join("ca.crt").display().to_string();
    [ca, cluster.token().to_owned(), cluster.cluster_name().to_owned()]
}

/// Runs a client; in the end it says `done`. It can print `kill N` or `start N` to have a node killed or started, and
/// then reads a line. `kill` alone kills the last node.
pub(crate) fn drive(cluster: &mut Cluster, mut command: Command) {
    // Both of its voices in one: what went wrong belongs into this test's own words, which a summary repeats.
    let (reader, writer) = std::io::pipe().expect("a pipe");
    command.stdin(Stdio::piped()).stdout(writer.try_clone().expect("a second end")).stderr(writer);
    let mut child = command.spawn().expect("the client starts");
    // It holds ends of the pipe, which would never close.
    drop(command);
    let mut words = child.stdin.take().expect("it is piped");
    let mut said = Vec::new();
    for line in BufReader::new(reader).lines() {
        let line = line.expect("clients speak UTF-8");
        println!("{line}");
        if obey(cluster, &line) {
            words.write_all(b"\n").expect("the client listens");
        }
        said.push(line);
    }
    let status = child.wait().expect("a child can be awaited");
    let end = &said[said.len().saturating_sub(LAST_LINES)..];
    assert!(status.success() && said.iter().any(|line| line == "done"), "{status}: {end:#?}");
}

/// Carries out a line of a client, and returns whether it was a command.
fn obey(cluster: &mut Cluster, line: &str) -> bool {
    let (verb, node) = line.split_once(' ').unwrap_or((line, "3"));
    match (verb, node.parse()) {
        ("kill", Ok(node)) => cluster.kill(node),
        ("start", Ok(node)) => cluster.start_node(node),
        _ => return false,
    }
    true
}

pub(crate) fn is_there(program: &str) -> bool {
    run(Command::new(program).arg("--version")).is_ok()
}

/// One cluster for all of it: starting one takes longer than any part.
#[test]
fn stock_clients_are_served_and_hostile_ones_disturb_nobody() {
    if !is_there("python3") {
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
    examples::generated_python_client_works(&mut cluster);

    match packages {
        Err(reason) => println!("SKIP: the client for Node.js cannot be had: {reason}"),
        Ok(packages) => {
            let mut client = Command::new("node");
            client.arg(root().join("tests/node/grpc_client.js")).arg(packages);
            client.arg(root().join("proto/proto")).args(names(&cluster)).args(&addresses);
            drive(&mut cluster, client);
        }
    }

    // Last: it kills a node.
    match python_packages() {
        Err(reason) => println!("SKIP: the client for Python cannot be had: {reason}"),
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
