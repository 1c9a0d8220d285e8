//! A real node with a low limit of open files: idle clients cannot take the descriptors that storage needs.

#![allow(clippy::disallowed_methods, reason = "this test talks to a real process")]

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use krita_tests::process::{TestDirectory, allow_forming, command_path, free_ports, wait_until};

const OPEN_FILES: usize = 1024;
const CLIENTS_MAX: usize = OPEN_FILES * 3 / 8;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends one request on a connection that stays open, and returns the status line.
fn request(mut stream: &TcpStream, target: &str, body: &[u8]) -> io::Result<String> {
    let head = format!("{target} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&[head.as_bytes(), body].concat())?;
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let lines = lines.collect::<io::Result<Vec<_>>>()?;
    let length = lines.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.read_exact(&mut vec![0; length.unwrap_or(0)])?;
    lines.into_iter().next().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

#[test]
fn idle_clients_cannot_use_up_the_file_descriptors_that_storage_needs() {
    let (directory, port) = (TestDirectory::new("descriptors"), free_ports(1));
    allow_forming(directory.path());
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit -n {OPEN_FILES} && exec \"$@\""), "sh"]).arg(command_path("kritad"));
    command.args(["--cluster-name=files", "--node-id=one", "--data-directory=data", "--insecure"]);
    command.args([format!("--port={port}"), format!("--set=peers=localhost:{port}")]);
    command.args(["--set=cores=1", "--set=shards=4", "--set=segment_bytes=4MiB", "--stop-when-stdin-closes"]);
    let mut node =
        command.current_dir(directory.path()).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let served = |target: &str| {
        let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        request(&stream, target, b"").ok()?.contains(" 200 ").then_some(stream)
    };
    let writer = wait_until("the node accepts writes", TIMEOUT, || served("PUT /v1/kv/first")).unwrap();

    let idle: Vec<TcpStream> = (0..OPEN_FILES).map_while(|_| served("GET /livez")).collect();
    assert!((CLIENTS_MAX - 10..CLIENTS_MAX).contains(&idle.len()), "{} idle clients", idle.len());
    // Write enough to need new segments.
    for number in 0..24 {
        let status = request(&writer, &format!("PUT /v1/kv/{number}"), &vec![7; 1 << 20]).unwrap();
        assert!(status.contains(" 200 "), "{status}");
    }
    drop((idle, writer, node.stdin.take()));
    assert!(node.wait().unwrap().success());
}
