//! The log of a real node: JSON lines, the usual level names, and no entries for a load balancer's probes. Also runs a
//! demo with a closed stdout.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, command_path, end, free_ports, wait_until};
use krita_tests::rest::Rest;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn log_is_json_and_omits_connection_probes() {
    let directory = TestDirectory::new("logging");
    let file = directory.path().join("json.log");
    let settings = [("KRITA_LOG_FILE", file.to_str().expect("it is UTF-8")), ("KRITA_LOG_FORMAT", "json")];
    let mut cluster = Cluster::start_in(directory, 1, &settings);
    let lines = || -> Vec<Value> {
        let text = fs::read_to_string(&file).expect("the node has made it");
        // The last line may be incomplete.
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        whole.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"))).collect()
    };
    let refused = || -> Vec<Value> {
        lines().into_iter().filter(|line| line["message"].to_string().contains("connection from")).collect()
    };
    let connect = || TcpStream::connect(("127.0.0.1", cluster.port(1))).expect("the node listens");
    for _ in 0..3 {
        drop(connect());
        let session = Rest::of(&cluster, 1).connect().and_then(|mut session| session.send(b""));
        session.expect("the node shakes hands");
    }
    connect().write_all(b"GARBAGE\r\n\r\n").expect("the node listens");
    let logged = wait_until("the garbage is logged", TIMEOUT, || (!refused().is_empty()).then_some(()));
    logged.unwrap_or_else(|error| panic!("{error}: {:?}", lines()));
    let refused = refused();
    assert_eq!(refused.len(), 1, "{refused:?}");
    assert!(refused[0]["level"] == "INFO" && refused[0]["timestamp"].is_string(), "{refused:?}");
    assert!(lines().iter().any(|line| line["message"] == "starting" && line["node"] == "node1"));

    cluster.kill(1);
    let before = lines().len();
    cluster.set("RUST_LOG", "warning");
    cluster.start_node(1);
    cluster.await_health(TIMEOUT);
    assert!(lines()[before..].iter().all(|line| line["level"] != "INFO"), "{:?}", &lines()[before..]);
}

#[test]
fn demo_runs_with_a_closed_stdout() {
    let directory = TestDirectory::new("unread");
    let mut command = Command::new(command_path("kritad"));
    command.args(["demo", "--nodes", "1", "--port", &free_ports(1).to_string(), "--directory"]);
    command.arg(directory.path()).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut demo = command.spawn().expect("kritad starts");
    drop(demo.stdout.take());
    let loaded = directory.path().join("examples.loaded");
    let ready = wait_until("it is ready", TIMEOUT, || loaded.exists().then_some(()));
    let interrupt = format!("kill -s INT {}", demo.id());
    let interrupted = Command::new("sh").args(["-c", &interrupt]).status();
    let ended = wait_until("it ends", TIMEOUT, || demo.try_wait().ok().flatten());
    end(&mut demo);
    ready.expect("the demo starts with a closed stdout");
    assert!(interrupted.is_ok_and(|status| status.success()) && ended.is_ok_and(|status| status.success()));
}
