//! Common HTTP and gRPC libraries against one small node: the memory that their idle connections keep, and how they
//! behave when the node pushes back.

use std::process::Command;

use bytes::Bytes;
use krita_proto::v1;
use krita_tests::clients::{go_program, tool};
use krita_tests::native::Native;
use krita_tests::process::{Cluster, TestDirectory};
use krita_tests::source::root;
use kritaclient::protocol::message::Request;

use super::{cached_directory, drive, is_installed, names, pip_install, python_packages, python_stubs};

/// The allocator returns freed pages at once, so that the node's resident size is what it uses.
const SETTINGS: [(&str, &str); 4] = [
    ("KRITA_CORES", "1"),
    ("KRITA_MEMORY_BYTES", "256MiB"),
    ("MIMALLOC_ALLOW_THP", "0"),
    ("MIMALLOC_PURGE_DELAY", "0"),
];

/// What admission charges for a native connection.
const NATIVE_BYTES_MAX: u64 = 16 << 10;

#[test]
fn common_libraries_survive_pushback_and_their_connections_fit_the_memory_limit() {
    let httpx = cached_directory("httpx", |folder| pip_install(folder, &["httpx[http2]"]));
    let (grpcio, httpx) = match (python_packages(), httpx) {
        (Ok(grpcio), Ok(httpx)) => (grpcio, httpx),
        (Err(reason), _) | (_, Err(reason)) => {
            return println!("SKIP: Python's libraries are unavailable: {reason}");
        }
    };
    let output = TestDirectory::new("libraries");
    python_stubs(&grpcio, output.path()).expect("the published files compile");
    let programs = root().join("tests/libraries");
    let go = go_program(&programs.join("burst.go").display().to_string(), output.path());
    let mut others = Vec::from_iter(go.map(|go| vec![go.get_program().display().to_string()]));
    for (program, file, is_present) in
        [("java", "Burst.java", tool("java", "javac").is_some()), ("node", "burst.js", is_installed("node"))]
    {
        match is_present {
            true => others.push(vec![program.to_owned(), programs.join(file).display().to_string()]),
            false => println!("SKIP: there is no {program}"),
        }
    }

    let mut cluster = Cluster::start_empty_with(1, 1, 1, &SETTINGS);
    let mut client = Command::new("python3");
    let packages = std::env::join_paths([&grpcio, &httpx, output.path()]).expect("no path has a colon");
    client.env("PYTHONPATH", packages).env("PYTHONDONTWRITEBYTECODE", "1");
    client.arg(root().join("tests/python/http_libraries.py")).args(&names(&cluster)[..2]);
    client.args([
        cluster.address(1),
        cluster.process_id(1).to_string(),
        serde_json::json!(others).to_string(),
    ]);
    drive(&mut cluster, client);
    native_connections_keep_what_admission_charges(&cluster);
}

fn native_connections_keep_what_admission_charges(cluster: &Cluster) {
    const CONNECTIONS: u64 = 200;
    let native = Native::of(cluster, 1);
    let open = |_| {
        let mut connection = native.open().expect("the node admits it");
        // The node reads this value, but does not store it.
        let put = v1::Put { value: vec![7; 200_000].into(), ..Default::default() };
        assert!(connection.ask(&Request::Put(put)).is_err());
        let get = v1::Get { key: Bytes::from_static(b"large"), ..Default::default() };
        connection.ask(&Request::Get(get)).expect("it is answered");
        connection
    };
    // The first connections fill the pool of buffers.
    let _first = Vec::from_iter((0..CONNECTIONS / 2).map(open));
    let before = cluster.anonymous_bytes(1);
    let _held = Vec::from_iter((0..CONNECTIONS).map(open));
    let each = cluster.anonymous_bytes(1).saturating_sub(before) / CONNECTIONS;
    println!("a native connection keeps {each} bytes");
    assert!(each <= NATIVE_BYTES_MAX, "a native connection keeps {each} bytes");
}
