//! `/metrics` on a real cluster of three nodes. It passes `promtool` (Debian package `prometheus`), requires a token,
//! and its counters grow by exactly the work that was done.
//!
//! If `promtool` is not installed, that check prints `SKIP`.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, run, wait_until};
use krita_tests::rest::Rest;
use krita_tests::seeds;
use krita_tests::source::root;

const PUTS: u32 = 30;
const GETS: u32 = 50;

/// How long elections may take on a busy machine.
const SETTLED_MAX: Duration = Duration::from_secs(30);

/// The metric lines of all nodes.
struct Scrape(Vec<String>);

impl Scrape {
    fn of(nodes: &[Rest]) -> Self {
        let text =
            |node: &Rest| String::from_utf8(node.get("/metrics").expect(200).body).expect("text is UTF-8");
        Self(
            nodes.iter().flat_map(|node| text(node).lines().map(str::to_owned).collect::<Vec<_>>()).collect(),
        )
    }

    /// The sum of the lines of a metric that have all of these labels.
    fn sum(&self, metric: &str, labels: &[&str]) -> f64 {
        let of_metric = |line: &&String| {
            let rest = line.strip_prefix(metric);
            rest.is_some_and(|rest| rest.starts_with(['{', ' ']))
        };
        let with_labels = |line: &&String| labels.iter().all(|label| line.contains(label));
        let value = |line: &String| line.rsplit(' ').next().and_then(|it| it.parse::<f64>().ok());
        self.0.iter().filter(of_metric).filter(with_labels).filter_map(value).sum()
    }
}

#[test]
fn metrics_pass_promtool_and_counters_match_the_work_done() {
    let cluster = Cluster::start(3);
    let nodes: Vec<Rest> = cluster.numbers().map(|node| Rest::of(&cluster, node)).collect();
    promtool_accepts_the_metrics(&nodes[0]);
    bad_tokens_and_parameters_are_rejected(&nodes[0]);
    requests_are_counted_exactly(&cluster, &nodes);
    metrics_show_all_leaders_and_peers(&nodes);
    shards_are_shown_on_demand(&nodes[0]);
    alerts_and_dashboard_use_only_exported_metrics(&nodes);
}

fn promtool_accepts_the_metrics(node: &Rest) {
    let answer = node.get("/metrics?detail=shards").expect(200);
    assert_eq!(answer.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
    if Command::new("promtool").arg("--version").output().is_err() {
        println!("SKIP: promtool is not installed: Debian's package prometheus has it");
        return;
    }
    let checked = run(Command::new("promtool").args(["check", "metrics"]), &answer.body);
    let printed = format!("{}{}", String::from_utf8_lossy(&checked.stdout), checked.stderr);
    assert_eq!((checked.code, printed.trim()), (Some(0), ""));
}

/// An alert or dashboard panel that uses a missing metric would fail silently.
fn alerts_and_dashboard_use_only_exported_metrics(nodes: &[Rest]) {
    let json = [("Content-Type", "application/json")];
    nodes[0].put("/v1/quotas?prefix=alerts/", &json, br#"{"limit_bytes": 1000000}"#).expect(200);
    let token = br#"{"grants": [{"prefix": "alerts/", "rights": ["read"]}], "rate": 100}"#;
    nodes[0].call("POST", "/v1/tokens/alerts", &json, token).expect(200);
    // A queue has metrics only while it has jobs, and only on the leaders of its partitions.
    nodes[0].call("POST", "/v1/queues/alerts/jobs", &json, br#"{"jobs": [{"json": 1}]}"#).expect(200);
    let Scrape(lines) = wait_until("the job and the rate are reported", SETTLED_MAX, || {
        Some(Scrape::of(nodes)).filter(|scrape| {
            scrape.sum("krita_queue_jobs", &["ready"]) > 0.0
                && scrape.sum("krita_token_rate_limit", &[]) > 0.0
        })
    })
    .expect("the queue and the token have metrics");
    let exported: BTreeSet<&str> = lines.iter().filter_map(|line| line.split(['{', ' ']).next()).collect();
    let folder = root().join("deploy");
    for file in ["prometheus/krita.rules.yml", "grafana/krita.json"] {
        let text = std::fs::read_to_string(folder.join(file)).expect("it exists");
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let metrics: BTreeSet<&str> =
            words.filter(|word| word.starts_with("krita_") || word.starts_with("process_")).collect();
        assert!(metrics.len() > 5, "{file} asks for {metrics:?}");
        // Only a stalled replica has this series. The simulation of stalls checks it.
        let missing: Vec<&&str> =
            metrics.difference(&exported).filter(|it| **it != "krita_replica_stalled").collect();
        assert!(missing.is_empty(), "{file} asks for {missing:?}");
    }
}

/// Runs the unit tests of the alert rules.
#[test]
fn alert_rules_pass_their_promtool_tests() {
    if Command::new("promtool").arg("--version").output().is_err() {
        println!("SKIP: promtool is not installed: Debian's package prometheus has it");
        return;
    }
    let source = root().join("deploy/prometheus");
    let text = std::fs::read_to_string(source.join("krita.rules.test.yml")).unwrap();
    // promtool evaluates every rule at every step, so the cases that span hours are left to the long suite.
    let spans_hours = |case: &str| case.lines().any(|line| line.contains("eval_time:") && line.contains('h'));
    let separator = "\n  - name:";
    let cases: Vec<_> = text.split(separator).filter(|case| seeds::is_long() || !spans_hours(case)).collect();
    assert!(cases.len() > 20, "the cases were not found");
    let folder = TestDirectory::new("alert-rules");
    let tests = folder.path().join("tests.yml");
    std::fs::write(&tests, cases.join(separator)).unwrap();
    std::fs::copy(source.join("krita.rules.yml"), folder.path().join("krita.rules.yml")).unwrap();
    let tested = run(Command::new("promtool").args(["test", "rules"]).arg(tests), b"");
    assert_eq!(tested.code, Some(0), "{}{}", String::from_utf8_lossy(&tested.stdout), tested.stderr);
}

fn bad_tokens_and_parameters_are_rejected(node: &Rest) {
    node.with_token("").get("/metrics").expect(401);
    node.with_token("wrong").get("/metrics").expect(401);
    node.get("/metrics?detail=all").expect(400);
    node.get("/metrics?shards").expect(400);
}

fn requests_are_counted_exactly(cluster: &Cluster, nodes: &[Rest]) {
    let before = Scrape::of(nodes);
    for number in 0..PUTS {
        let node = &nodes[number as usize % nodes.len()];
        node.put(&format!("/v1/kv/metrics-{number}"), &[], b"value").expect(200);
    }
    for number in 0..GETS {
        let node = &nodes[number as usize % nodes.len()];
        let key = number % PUTS;
        node.get(&format!("/v1/kv/metrics-{key}")).expect(200);
    }
    nodes[0].put("/v1/kv/metrics-0", &[("If-None-Match", "*")], b"other").expect(412);
    nodes[1].call("DELETE", "/v1/kv/metrics-1", &[], b"").expect(200);
    cluster.client(1, &["put", "metrics-native", "value"]).expect(0);
    let after = Scrape::of(nodes);
    let grown = |metric: &str, labels: &[&str]| after.sum(metric, labels) - before.sum(metric, labels);
    let requests = "krita_requests_total";
    let labels = |operation, code| [operation, "door=\"http\"", code];
    assert_eq!(grown(requests, &labels("operation=\"put\"", "code=\"OK\"")), f64::from(PUTS));
    assert_eq!(grown(requests, &labels("operation=\"put\"", "code=\"CONDITION_FAILED\"")), 1.0);
    assert_eq!(grown(requests, &labels("operation=\"get\"", "code=\"OK\"")), f64::from(GETS));
    assert_eq!(grown(requests, &labels("operation=\"delete\"", "code=\"OK\"")), 1.0);
    assert_eq!(grown(requests, &["operation=\"put\"", "door=\"native\"", "code=\"OK\""]), 1.0);
    for operation in ["operation=\"put\"", "operation=\"get\"", "operation=\"delete\""] {
        let times = grown("krita_request_duration_seconds_count", &[operation]);
        let of_clients = grown(requests, &[operation]) - grown(requests, &[operation, "door=\"peer\""]);
        assert_eq!(times, of_clients, "each request of a client has one time: {operation}");
        assert_eq!(times, grown("krita_request_duration_seconds_bucket", &[operation, "le=\"+Inf\""]));
    }
    assert_eq!(after.sum("krita_requests_in_flight", &[]), 0.0);
    // At least two nodes flushed the puts.
    assert!(grown("krita_log_writes_total", &[]) >= 2.0);
    assert!(grown("krita_log_write_duration_seconds_count", &[]) >= 2.0);
    assert!(grown("krita_raft_messages_total", &["sent"]) >= f64::from(PUTS));
    assert_eq!(after.sum("krita_node_serving", &[]), 3.0);
    assert!(after.sum("krita_core_busy_seconds_total", &[]) > 0.0);
    assert!(after.sum("process_resident_memory_bytes", &[]) > f64::from(1 << 20));
    assert!(after.sum("process_open_fds", &[]) > 10.0);
}

/// This polls, because a busy machine causes occasional elections.
fn metrics_show_all_leaders_and_peers(nodes: &[Rest]) {
    let probe = || {
        let scrape = Scrape::of(nodes);
        let leads = scrape.sum("krita_shards", &["leader"]);
        let is_led = leads == scrape.sum("krita_shards", &[]) / 3.0;
        let all_have_leaders = is_led && scrape.sum("krita_shards_without_leader", &[]) == 0.0;
        (all_have_leaders && leads >= 64.0 && scrape.sum("krita_peer_connected", &[]) == 6.0).then_some(())
    };
    wait_until("every shard has one leader, every node its peers", SETTLED_MAX, probe).expect("in time");
}

fn shards_are_shown_on_demand(node: &Rest) {
    let lines = |target: &str| {
        let text = String::from_utf8(node.get(target).expect(200).body).expect("text is UTF-8");
        text.lines().filter(|line| line.starts_with("krita_shard_commit_index{")).count()
    };
    assert_eq!(lines("/metrics"), 0);
    assert!(lines("/metrics?detail=shards") >= 64);
}
