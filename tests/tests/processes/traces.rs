//! Real nodes export spans to a receiver that decodes them with OpenTelemetry's own protobuf definitions
//! (`tests/python/otlp_receiver.py`). Each request of a test has a trace of its own, whose parent is span 7.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs::{self, File};
use std::net::TcpListener;
use std::process::{Child, Command};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use krita_proto::v1;
use krita_tests::calls::Channel;
use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, TestDirectory, end, run, wait_until};
use krita_tests::python::{tools, with_cluster, with_package};
use krita_tests::rest::Rest;
use krita_tests::source::root;
use kritaclient::blocking::Client;
use kritaclient::{ScanOptions, with_traceparent};
use prost::Message as _;
use serde_json::Value;

const WAIT_MAX: Duration = Duration::from_secs(30);

const PARENT: &str = "0000000000000007";

/// The spans below that of a write.
const WRITE: &str = "(execute(queue append flush replicate apply reply))";

const STATE: &str = "a=1,b=2";

fn traceparent(trace: u32) -> String {
    format!("00-{trace:032x}-{PARENT}-01")
}

struct Receiver {
    process: Child,
    directory: TestDirectory,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

impl Receiver {
    /// Starts a receiver, and a cluster that exports to it. Returns `None` if Python's tools are unavailable.
    fn start_with_cluster(nodes: u16) -> Option<(Self, Cluster)> {
        let (mut python, directory) = (Command::new(tools()?.join("python")), TestDirectory::new("otlp"));
        python.arg(root().join("tests/python/otlp_receiver.py"));
        python.stdout(File::create(directory.path().join("spans")).expect("the directory is writable"));
        let receiver = Self { process: python.spawn().expect("Python starts"), directory };
        let port = wait_until("the receiver listens", WAIT_MAX, || receiver.lines().into_iter().next());
        let endpoint = format!("http://127.0.0.1:{}", port.unwrap());
        let settings = [
            ("KRITA_TRACE_ENDPOINT", &*endpoint),
            ("KRITA_TRACE_HEADERS", "x-key=a%20b"),
            ("KRITA_CORES", "2"),
        ];
        Some((receiver, Cluster::start_empty_with(nodes, nodes, 6, &settings)))
    }

    /// The complete lines that the receiver has printed.
    fn lines(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.directory.path().join("spans")).expect("the file exists");
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).expect("a line is JSON")).collect()
    }

    fn spans(&self, trace: u32) -> Vec<Value> {
        self.lines().into_iter().filter(|span| span["trace"] == format!("{trace:032x}")).collect()
    }

    /// Waits until the tree of a trace contains one of the `expected` texts, and returns its spans.
    #[track_caller]
    fn expect(&self, trace: u32, expected: &[&str]) -> Vec<Value> {
        let found = wait_until("the spans arrive", WAIT_MAX, || {
            let spans = self.spans(trace);
            expected.iter().any(|text| tree(&spans, PARENT).contains(text)).then_some(spans)
        });
        found.unwrap_or_else(|error| panic!("{error}: {expected:?} in {}", tree(&self.spans(trace), PARENT)))
    }

    /// Waits for a write, which its first node may have forwarded as `forwarded`. Returns whether it has.
    #[track_caller]
    fn expect_write(&self, trace: u32, request: &str, forwarded: &str) -> bool {
        let spans = self.expect(trace, &[&format!("{request}{WRITE}"), &format!("peer:{forwarded}{WRITE}")]);
        assert!(tree(&spans, PARENT).contains(&format!("{request}(")), "{spans:?}");
        spans.iter().any(|span| span["krita.front_end"] == "peer")
    }
}

/// Describes the descendants of a span, as in `native:Get(execute(confirm reply))`.
fn tree(spans: &[Value], parent: &str) -> String {
    let describe = |span: &Value| {
        let text = |name: &str| span[name].as_str().unwrap_or_default();
        let front_end = span["krita.front_end"].as_str().map(|name| format!("{name}:")).unwrap_or_default();
        let error = span["error.type"].as_str().map(|name| format!("!{name}")).unwrap_or_default();
        let children = format!("({})", tree(spans, text("id"))).replace("()", "");
        format!("{front_end}{}{error}{children}", text("name"))
    };
    spans.iter().filter(|span| span["parent"] == parent).map(describe).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_state(spans: &[Value]) {
    assert!(spans.len() > 1 && spans.iter().all(|span| span["state"] == STATE), "{spans:?}");
}

fn metric(rest: &Rest, name: &str) -> u64 {
    let metrics = String::from_utf8(rest.get("/metrics").expect(200).body).expect("metrics are text");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("{name}: {metrics}"))
}

fn unix_ns() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).unwrap()
}

#[test]
fn every_front_end_exports_the_stages_of_a_traced_request() {
    let Some((receiver, cluster)) = Receiver::start_with_cluster(3) else { return };
    let (rest, path, began) = (Rest::of(&cluster, 1), "/v1/kv/secret-key", unix_ns());
    for untraced in [traceparent(99).replace("-01", "-00"), traceparent(99).replace('7', "x")] {
        rest.put(path, &[("traceparent", &untraced)], b"secret-value").expect(200);
    }
    rest.with_token("").put(path, &[("traceparent", &traceparent(99))], b"").expect(401);
    rest.with_token("").call("GET", "/livez", &[("traceparent", &traceparent(99))], b"").expect(200);
    for node in cluster.numbers() {
        let (context, key) = (traceparent(node.into()), format!("once-{node}"));
        let headers = [
            ("traceparent", &*context),
            ("tracestate", "a=1"),
            ("tracestate", "b=2"),
            ("idempotency-key", &*key),
        ];
        // Node 1 sends no idempotency key.
        Rest::of(&cluster, node)
            .put(path, &headers[..2 + usize::from(node).min(2)], b"secret-value")
            .expect(200);
    }
    rest.put(path, &[("traceparent", &traceparent(4)), ("if-none-match", "*")], b"").expect(412);
    let flag = ["--traceparent", &traceparent(5), "delete", "secret-key"];
    assert_eq!(cluster.client(1, &flag).code, Some(0));
    let mut command =
        cluster.client_command(1, cluster.cluster_name(), cluster.token(), &["delete", "secret"]);
    run(command.env("TRACEPARENT", traceparent(6)).env("TRACESTATE", STATE), b"");
    let client = Client::connect(cluster.client_options().traceparent(|| Some(traceparent(7)))).unwrap();
    client.put("secret-key", "secret-value").unwrap();
    assert_eq!(client.scan(ScanOptions::prefix("secret")).count(), 1);
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let client = kritaclient::Client::connect(cluster.client_options()).await.unwrap();
        let pairs = (0..50).map(|key| (format!("secret/{key}").into(), "secret".into())).collect();
        assert!(with_traceparent(&traceparent(8), client.put_many(pairs)).await.iter().all(Result::is_ok));
        let put = v1::Put { key: "secret-key".into(), ..Default::default() }.encode_to_vec();
        let channel = Channel::open(&rest).await.unwrap().with_metadata("traceparent", &traceparent(9));
        assert_eq!(channel.call("/krita.v1.Krita/Put", &put).await.unwrap(), 0);
    });
    let ended = unix_ns();

    let forwarded = [1, 2, 3].map(|trace| receiver.expect_write(trace, "rest:putKey", "Put"));
    assert!(forwarded.contains(&true), "only one node leads the shard");
    let rejected = receiver.expect(4, &["rest:putKey!CONDITION_FAILED"]);
    assert!(rejected.iter().all(|span| span["status"] == "STATUS_CODE_UNSET"), "{rejected:?}");
    receiver.expect_write(5, "native:Delete", "Delete");
    receiver.expect_write(6, "native:Delete", "Delete");
    [1, 2, 3, 6].into_iter().for_each(|trace| assert_state(&receiver.spans(trace)));
    receiver.expect_write(7, "native:Put", "Put");
    receiver.expect(7, &[":Scan(execute"]);
    receiver.expect_write(8, "native:Batch", "Batch");
    receiver.expect_write(9, "grpc:krita.v1.Krita/Put", "Put");
    assert_eq!(receiver.spans(99), [] as [Value; 0]);
    for span in receiver.lines().iter().skip(1) {
        assert!(!span.to_string().contains("secret"), "{span}");
        assert!(span["service.name"] == "krita" && span["service.instance.id"].is_string(), "{span}");
        assert_eq!(span["kind"] == "SPAN_KIND_SERVER", span["krita.front_end"].is_string(), "{span}");
        // A node that is descheduled between its readings of two clocks shifts its spans.
        let (start, end) = (span["start"].as_u64().unwrap(), span["end"].as_u64().unwrap());
        assert!(start <= end && (began - 1_000_000_000..ended + 1_000_000_000).contains(&start), "{span}");
    }
    assert!(metric(&rest, "krita_trace_spans_exported_total") > 0);
    assert_eq!(metric(&rest, "krita_trace_spans_dropped_total"), 0);
}

#[test]
fn transactions_queries_and_long_polls_have_stages() {
    let Some((receiver, cluster)) = Receiver::start_with_cluster(1) else { return };
    let rest = Rest::of(&cluster, 1);
    let call = |trace: u32, method: &str, path: &str, body: &str| {
        let headers = [("traceparent", &*traceparent(trace)), ("content-type", "application/json")];
        rest.call(method, path, &headers, body.as_bytes())
    };
    let native = |trace: u32, words: &[&str]| {
        cluster.client(1, &[&["--traceparent", &*traceparent(trace)][..], words].concat()).expect(0);
    };
    let puts: Vec<String> =
        (0..9).map(|key| format!(r#"{{"put": {{"key": "a/{key}", "json": 1}}}}"#)).collect();
    call(1, "POST", "/v1/batch", &format!(r#"{{"atomic": true, "operations": [{}]}}"#, puts.join(",")))
        .expect(200);
    call(2, "POST", "/v1/query", r#"{"prefix": "a/"}"#).expect(200);
    native(3, &["query", "a/"]);
    call(4, "GET", "/v1/wait/absent?after_version=0&wait=200ms", "");
    call(5, "POST", "/v1/leases/lease?ttl=30s&wait=10s", "").expect(200);
    call(6, "POST", "/v1/queues/idle/receive?wait=1", "").expect(200);
    native(7, &["watch", "a/", "--initial", "--limit", "9"]);

    receiver.expect(1, &["(execute(prepare decide))", " prepare decide))"]);
    receiver.expect(2, &["(execute(plan read merge"]);
    receiver.expect(3, &["native:Query(plan read merge"]);
    receiver.expect(4, &["(execute(wait read"]);
    receiver.expect(5, &["(execute(grant"]);
    receiver.expect(6, &[" wait"]);
    receiver.expect(7, &["native:Watch(start read"]);
}

#[test]
fn python_client_uses_the_current_span() {
    let Some(python) = with_package() else { return };
    let Some((receiver, cluster)) = Receiver::start_with_cluster(1) else { return };
    let mut command = Command::new(python);
    let result = run(with_cluster(command.arg(root().join("tests/python/traced_client.py")), &cluster), b"");
    assert_eq!(result.code, Some(0), "{result:?}");
    receiver.expect_write(1, "native:Delete", "Delete");
    assert_state(&receiver.spans(1));
    assert_eq!(tree(&receiver.expect(2, &["native:Get(execute"]), PARENT).matches("Get").count(), 1);
    assert_eq!(receiver.spans(3), [] as [Value; 0]);
}

#[test]
fn typescript_client_uses_the_active_span_or_its_option() {
    let Some(mut program) = typescript_program("clients/typescript/tests/traced-client.ts") else { return };
    let Some((receiver, cluster)) = Receiver::start_with_cluster(1) else { return };
    let result = run(with_cluster(&mut program, &cluster), b"");
    assert_eq!(result.code, Some(0), "{result:?}");
    receiver.expect_write(1, "rest:putKey", "Put");
    receiver.expect_write(2, "rest:putKey", "Put");
    assert_state(&receiver.spans(2));
    assert_state(&receiver.expect(4, &["rest:getKey(execute"]));
    assert_eq!(receiver.spans(3), [] as [Value; 0]);
}

#[test]
fn requests_are_served_while_the_collector_hangs_and_their_spans_are_dropped() {
    let (cluster, collector) = (Cluster::start_automatic(1), TcpListener::bind("127.0.0.1:0").unwrap());
    collector.set_nonblocking(true).unwrap();
    let (rest, file) = (Rest::of(&cluster, 1), cluster.certificates().with_file_name("node1/krita.yaml"));
    let put = || rest.put("/v1/kv/a", &[("traceparent", &traceparent(1))], b"").expect(200);
    let (old, address) = (fs::read_to_string(&file).unwrap(), collector.local_addr().unwrap());
    fs::write(&file, format!("{old}trace_endpoint: http://{address}\ntrace_requests_per_second_max: 1\n"))
        .unwrap();
    let export = wait_until("the node reloads its configuration, and exports", WAIT_MAX, || {
        put();
        collector.accept().ok()
    });
    let export = export.unwrap();
    (0..20).for_each(|_| drop(put()));
    assert!(metric(&rest, "krita_trace_requests_skipped_total") > 0);
    drop((export, collector));
    let dropped = || (metric(&rest, "krita_trace_spans_dropped_total") > 0).then_some(());
    wait_until("the node drops the spans", WAIT_MAX, dropped).unwrap();
    assert_eq!(metric(&rest, "krita_trace_spans_exported_total"), 0);
}
