//! Tests what the console needs from a real cluster through `kritactl ui`: its files, changes requested from its own
//! origin, the reports of all members, and an overview that survives the loss of nodes.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use krita_tests::process::{Cluster, wait_until};
use serde_json::{Value, json};

use super::WAIT_MAX;

/// A running `kritactl ui`.
struct Proxy {
    process: Child,
    address: String,
}

impl Proxy {
    fn start(cluster: &Cluster, node: u16) -> Self {
        let mut command = cluster.control_command(node, cluster.token(), &["ui", "--no-open", "-o", "json"]);
        let process =
            command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("kritactl is built");
        let mut proxy = Self { process, address: String::new() };
        let mut line = String::new();
        BufReader::new(proxy.process.stdout.take().expect("it is piped"))
            .read_line(&mut line)
            .expect("a line");
        let printed: Value = serde_json::from_str(&line).expect("it prints its address");
        let url = printed["url"].as_str().expect("a URL");
        url.trim_start_matches("http://").trim_end_matches("/ui").clone_into(&mut proxy.address);
        proxy
    }

    /// Sends a request as the console does, and returns the body of a successful response.
    fn send(&self, request: &str) -> Option<String> {
        let (address, mut response) = (&self.address, String::new());
        let mut stream = TcpStream::connect(address).expect("the proxy listens");
        stream.set_read_timeout(Some(WAIT_MAX)).expect("the timeout is not zero");
        let headers = format!("host: {address}\r\norigin: http://{address}\r\nconnection: close");
        stream.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).expect("it reads");
        stream.read_to_string(&mut response).expect("it responds");
        let (head, body) = response.split_once("\r\n\r\n")?;
        head.starts_with("HTTP/1.1 200").then(|| body.to_owned())
    }

    /// Repeats a request until its response has this value at a JSON pointer.
    #[track_caller]
    fn await_value(&self, request: &str, pointer: &str, expected: &Value) {
        let mut last = Value::Null;
        let found = wait_until("the response has the value", WAIT_MAX, || {
            last = serde_json::from_str(&self.send(request)?).expect("it is JSON");
            (last.pointer(pointer) == Some(expected)).then_some(())
        });
        found.unwrap_or_else(|error| panic!("{error}: {request} {pointer} must be {expected}: {last}"));
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn console_api_works_through_the_proxy_even_with_only_one_node_left() {
    const OVERVIEW: &str = "GET /v1/cluster/overview";
    let mut cluster = Cluster::start_empty(3, 3, 2);
    let proxy = Proxy::start(&cluster, 1);
    assert!(proxy.send("GET /ui").expect("the console is embedded").contains("<html"));
    proxy.await_value("GET /v1/whoami", "/kind", &json!("admin"));
    proxy.await_value(OVERVIEW, "/health/status", &json!("healthy"));
    proxy.await_value("POST /v1/nodes/node2/drain?dry_run=true", "/dry_run", &json!(true));
    proxy.await_value("GET /v1/jobs", "/jobs", &json!([]));
    proxy.await_value("GET /v1/cluster/shards", "/shards/1/copies", &json!(3));
    proxy.await_value("GET /v1/cluster/metrics", "/missing_nodes", &json!([]));

    cluster.kill(1);
    proxy.await_value(
        OVERVIEW,
        "/health/summary",
        &json!("The cluster is available, but node1 is unreachable."),
    );
    cluster.kill(2);
    proxy.await_value(OVERVIEW, "/health/findings/0/kind", &json!("no_quorum"));
    proxy.await_value(OVERVIEW, "/metadata/current", &json!(false));
    proxy.await_value("GET /v1/cluster/activity", "/missing_nodes", &json!(["node1", "node2"]));
}
