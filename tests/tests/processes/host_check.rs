//! A real node without tokens checks the `Host` header of requests over loopback, from any client.

#![allow(clippy::disallowed_methods, reason = "this test talks to a real process")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use krita_tests::process::{TestDirectory, allow_forming, command_path, free_ports, wait_until};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn node_without_tokens_rejects_an_unknown_host_header() {
    let (directory, port) = (TestDirectory::new("host-check"), free_ports(1));
    allow_forming(directory.path());
    let mut command = Command::new(command_path("kritad"));
    command.args(["--cluster-name=hosts", "--node-id=one", "--data-directory=data", "--insecure"]);
    command.args([format!("--port={port}"), format!("--set=peers=localhost:{port}")]);
    command.args(["--set=cores=1", "--set=segment_bytes=4MiB", "--stop-when-stdin-closes"]);
    let mut node =
        command.current_dir(directory.path()).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let status = |host: &str, path: &str| {
        let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port)).ok()?, String::new());
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}:{port}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        stream.read_to_string(&mut response).ok()?;
        response.split(' ').nth(1)?.parse::<u16>().ok()
    };
    let is_ready = || (status("rebound.example", "/readyz")? == 200).then_some(());
    wait_until("the node is ready", TIMEOUT, is_ready).unwrap();

    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    for path in ["/v1/scan", "/ui", "/metrics"] {
        let statuses = ["rebound.example", "localhost", machine.trim()].map(|host| status(host, path));
        assert_eq!(statuses, [403, 200, 200].map(Some), "{path}");
    }
    drop(node.stdin.take());
    assert!(node.wait().unwrap().success());
}
