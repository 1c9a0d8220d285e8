//! `krita-bench` on a real cluster: every workload and protocol with all values verified, and its output files.
//! Also the benchmark driver in `benches`, which starts its own cluster.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{
    Cluster, CommandResult, TestDirectory, command_path, free_ports, run, wait_until,
};
use krita_tests::python;
use krita_tests::scenarios::Scenarios;
use krita_tests::seeds;
use krita_tests::source::root;
use serde_json::Value;

fn command(cluster: &Cluster, words: &str, seconds: u32) -> Command {
    let mut command = connected(cluster, words, seconds);
    command.args(["--warm-up", "0", "--quiet"]);
    if !words.contains("--keys ") {
        command.args(["--keys", "1000"]);
    }
    command
}

/// Builds a command with the options that workloads and scenarios share.
fn connected(cluster: &Cluster, words: &str, seconds: u32) -> Command {
    let mut command = Command::new(command_path("krita-bench"));
    command.args(words.split_whitespace());
    command.args(["--host", "127.0.0.1", "--port", &cluster.port(1).to_string()]);
    command.args(["--cluster-name", cluster.cluster_name(), "--token", cluster.token()]);
    command.env("KRITA_TLS_CERT_PATH", cluster.certificates());
    command.args(["--seconds", &seconds.to_string(), "-o", "json"]);
    command
}

fn bench(cluster: &Cluster, words: &str, seconds: u32) -> CommandResult {
    run(&mut command(cluster, words, seconds), &[]).expect(0)
}

/// Returns the result row of a run with at least one operation. On a busy machine, that may take several seconds.
fn row(cluster: &Cluster, words: &str) -> Value {
    let run = |seconds| {
        let answer = bench(cluster, words, seconds);
        let document: Value = serde_json::from_slice(&answer.stdout).expect("it prints JSON");
        document["rows"][0].clone()
    };
    let did_something = |row: &Value| row["operations"].as_u64() > Some(0);
    let found = [1, 4, 16].into_iter().map(run).find(did_something);
    found.unwrap_or_else(|| panic!("{words}: no operation ends"))
}

#[test]
fn every_workload_and_protocol_reads_correct_values() {
    let cluster = Cluster::start(3);
    let mut lines = vec![
        "put --clients 8".to_owned(),
        "put --clients 8 --ttl 3600".to_owned(),
        "mixed --clients 8 --pipeline 4 --threads 2 --value-size uniform:16-3000 --key-size 14*1,100*1"
            .to_owned(),
        "mixed --clients 4 --distribution hot-shard".to_owned(),
        "mixed --clients 4 --rate 300 --arrivals poisson".to_owned(),
    ];
    lines.extend(
        ["scan", "batch", "batch-get", "cas", "transfer"].map(|workload| format!("{workload} --clients 4")),
    );
    lines.extend(["a", "b", "c", "d", "e", "f"].map(|letter| format!("ycsb-{letter} --clients 4")));
    for target in ["krita-grpc", "krita-rest"] {
        lines.extend(
            ["ycsb-a", "ycsb-e", "batch", "batch-get", "cas", "transfer"]
                .map(|workload| format!("{workload} --clients 4 --target {target}")),
        );
        lines.push(format!("ycsb-a --clients 4 --target {target} --follow-hints"));
    }
    // Every fourth line still covers each protocol.
    for line in lines.into_iter().step_by(if seeds::is_long() { 1 } else { 4 }) {
        let row = row(&cluster, &line);
        assert_eq!(row["values_wrong"], 0, "{line}: {row}");
        let reads = !line.starts_with("put") && !line.starts_with("batch ");
        assert_eq!(row["values_checked"].as_u64() > Some(0), reads, "{line}: {row}");
        assert!(row["p50_us"].as_u64() <= row["p999_us"].as_u64(), "{line}: {row}");
    }
}

/// The benchmark itself fails if the balances do not match the acknowledged payments.
#[test]
fn payment_workload_ends_with_correct_balances_over_every_protocol() {
    let cluster = Cluster::start(1);
    let mut scenarios = Scenarios::default();
    for line in [
        "pay-merchant-fee --threads 2 --keys 20",
        "pay --method read-modify-write --keys 2",
        "pay-merchant --target krita-grpc",
        "pay-merchant --target krita-grpc --method read-modify-write --keys 2",
        "pay --target krita-rest",
        "add --target krita-rest --method read-modify-write",
    ] {
        scenarios.run(line, || {
            let row = row(&cluster, &format!("{line} --clients 4"));
            assert_eq!(row["errors"], serde_json::json!({}), "{row}");
        });
    }
    scenarios.finish();
}

/// The benchmark itself audits the balances, the orders and the jobs.
#[test]
fn open_loop_completes_orders_queries_and_jobs_over_every_protocol() {
    let cluster = Cluster::start_automatic(1);
    let mut scenarios = Scenarios::default();
    for target in ["krita", "krita-grpc", "krita-rest --http2"] {
        for workload in ["order", "query", "jobs"] {
            let load = "--keys 50 --clients 2 --threads 2 --rate 20 --deadline-ms 60000 --retry";
            let line = format!("{workload} --target {target} {load}");
            scenarios.run(&line, || assert_eq!(only_step(&cluster, &line)["timely"], 20));
        }
    }
    scenarios.finish();
}

#[test]
fn open_loop_skips_the_operations_that_exceed_its_bound() {
    let cluster = Cluster::start(1);
    let busy_key = "add --method read-modify-write --for-update --clients 1";
    let step = only_step(&cluster, &format!("{busy_key} --rate 5000 --in-flight 1 --deadline-ms 60000"));
    assert_eq!(step["offered"], 5_000, "{step}");
    // Each tick has at least five operations, and can start only one.
    assert!(step["not_sent"].as_u64() > Some(3_900) && step["timely"].as_u64() > Some(0), "{step}");
}

fn only_step(cluster: &Cluster, words: &str) -> Value {
    let document: Value = serde_json::from_slice(&bench(cluster, words, 1).stdout).expect("it prints JSON");
    document["rows"][0]["timeline"]["steps"][0].clone()
}

#[test]
fn verification_accepts_values_that_an_earlier_run_wrote_with_another_size() {
    let cluster = Cluster::start(1);
    row(&cluster, "put --clients 4 --keys 2000 --value-size 1000");
    // The first run reloads half of the keys, and also reads the older half.
    for line in ["scan --clients 4", "get --clients 4 --no-load --keys 2000 --value-size uniform:16-50"] {
        let row = row(&cluster, line);
        assert_eq!(row["values_wrong"], 0, "{line}: {row}");
        assert!(row["values_checked"].as_u64() > Some(0), "{line}: {row}");
    }
}

#[test]
fn benchmark_retries_native_requests_during_a_leader_handover() {
    let mut cluster = Cluster::start(3);
    let client = kritaclient::blocking::Client::connect(cluster.client_options()).expect("the cluster is up");
    let mut command = command(&cluster, "put --clients 16 --no-load", 4);
    let answer = std::thread::scope(|scope| {
        let running = scope.spawn(|| run(&mut command, &[]));
        let limit = Duration::from_secs(60);
        let first_key = wait_until("the benchmark writes", limit, || client.list_keys("").next()?.ok());
        first_key.unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(cluster.stop(2, limit), Some(0));
        running.join().expect("the benchmark ends").expect(0)
    });
    let document: Value = serde_json::from_slice(&answer.stdout).expect("it prints JSON");
    assert_eq!(document["rows"][0]["errors"], serde_json::json!({}), "{document}");
}

#[test]
fn run_writes_a_histogram_log_and_a_chart() {
    let cluster = Cluster::start(1);
    let directory = TestDirectory::new("bench");
    let (log, chart) = (directory.path().join("run.hlog"), directory.path().join("run.svg"));
    let line = format!("mixed --clients 2,4 --hdr-log {} --plot {}", log.display(), chart.display());
    // Expect a histogram for gets and one for puts, for each of two client counts. On a busy machine, an operation may
    // not complete within a second.
    let wanted = BTreeSet::from(["Tag=2-get", "Tag=2-put", "Tag=4-get", "Tag=4-put"].map(str::to_owned));
    let mut found = BTreeSet::new();
    let is_whole = [1, 4, 16].into_iter().any(|seconds| {
        bench(&cluster, &line, seconds);
        let log = std::fs::read_to_string(&log).expect("the log is there");
        let intervals = log.lines().filter(|line| !line.starts_with('#'));
        let tags = intervals.filter_map(|line| line.split_once(',').map(|(tag, _)| tag.to_owned()));
        found = tags.filter(|tag| tag.starts_with("Tag=")).collect();
        found == wanted
    });
    assert!(is_whole, "{found:?}");
    let chart = std::fs::read_to_string(chart).expect("the chart is there");
    assert!(chart.starts_with("<svg") && chart.trim_end().ends_with("</svg>"), "no chart: {}", chart.len());
    for text in ["mixed on krita", "99.9", "microseconds", "operations per second", "4 clients"] {
        assert!(chart.contains(text), "{text}");
    }
}

#[test]
fn driver_passes_its_unit_tests() {
    let Some(tools) = python::tools() else { return };
    for name in ["checkout", "compare", "overload", "page", "scaling", "soak"] {
        let file = format!("benches/test_{name}.py");
        run(Command::new(tools.join("python")).arg(root().join(file)), &[]).expect(0);
    }
}

#[test]
fn driver_measures_a_cluster_of_its_own_and_removes_it() {
    let Some(tools) = python::tools() else { return };
    let directory = TestDirectory::new("driver");
    let mut driver = Command::new(tools.join("python"));
    driver.arg(root().join("benches/bench.py"));
    driver.args("compare --targets krita,krita-rest --operations get --clients 2 --keys 100".split(' '));
    driver.args("--tls --rounds 1 --seconds 1 --set segment_bytes=4MiB -o json".split(' '));
    driver.arg("--programs").arg(command_path("kritad").with_file_name(""));
    driver.arg("--directory").arg(directory.path()).arg(format!("--base-port={}", free_ports(3)));
    let rows: Value =
        serde_json::from_slice(&run(&mut driver, &[]).expect(0).stdout).expect("it prints JSON");
    assert_eq!(rows[1]["target"], "krita-rest");
    assert!(rows[1]["server_memory_bytes"].as_f64() > Some(0.0), "{rows}");
    assert_eq!(directory.path().read_dir().expect("the directory is there").count(), 0);
}

#[test]
#[ignore = "long suite"]
fn long_driver_counts_the_work_of_each_cluster_size() {
    let Some(tools) = python::tools() else { return };
    let directory = TestDirectory::new("scaling");
    let mut driver = Command::new(tools.join("python"));
    driver.arg(root().join("benches/bench.py"));
    driver.args("scaling --cpu 0 --clients 2 --keys 1000 --rounds 1 --seconds 1".split(' '));
    driver.args(["--set=segment_bytes=4MiB", "--programs"]).arg(command_path("kritad").with_file_name(""));
    driver.arg("--directory").arg(directory.path()).arg(format!("--base-port={}", free_ports(63)));
    let output = String::from_utf8(run(&mut driver, &[]).expect(0).stdout).expect("it prints text");
    let rows: Vec<&str> = output.lines().filter(|line| line.starts_with('|')).skip(2).collect();
    assert_eq!(rows.len(), 9, "{output}");
    // The columns after the range are counts, none of which can be zero.
    assert!(rows.iter().flat_map(|row| row.split('|').skip(6)).all(|cell| cell.trim() != "0.00"), "{output}");
}

#[test]
fn closed_stdout_does_not_fail_the_benchmark() {
    let cluster = Cluster::start(1);
    let (reader, writer) = std::io::pipe().expect("a pipe can be created");
    drop(reader);
    let ended = command(&cluster, "put", 1).stdout(writer).output().expect("it starts");
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}

#[test]
fn benchmark_scenarios_deliver_every_watched_change_and_hand_over_locks() {
    let cluster = Cluster::start_empty(1, 3, 4);
    for (words, result) in
        [("watch --watchers 3 --writers 4 --rate 100", "events_per_second"), ("lock-handover", "handovers")]
    {
        let answer = run(&mut connected(&cluster, words, 2), &[]).expect(0);
        let results: Value = serde_json::from_slice(&answer.stdout).expect("it prints JSON");
        assert!(results[result].as_f64() > Some(0.0), "{words}: {results}");
    }
}

#[test]
#[ignore = "long suite"]
fn long_noisy_tenant_scenario_measures_each_flood_with_and_without_a_rate() {
    let cluster = Cluster::start_automatic(1);
    let words = "noisy-tenant --clients 2 --documents 500";
    let answer = run(&mut connected(&cluster, words, 1), &[]).expect(0);
    let results: Value = serde_json::from_slice(&answer.stdout).expect("it prints JSON");
    for flood in ["writes", "queries", "watches"] {
        for name in ["limited_p99_factor", "unlimited_p99_factor", "unlimited_per_second"] {
            assert!(results[format!("{flood}_{name}")].as_f64() > Some(0.0), "{results}");
        }
    }
}

#[test]
fn tpcc_scenario_keeps_the_consistency_conditions() {
    let cluster = Cluster::start_automatic(1);
    // The count ends the run, so every machine runs the same requests.
    let words = "tpcc --warehouses 2 --scale 1 --terminals 4 --transactions 100";
    let answer = run(&mut connected(&cluster, words, 3_600), &[]).expect(0);
    let results: Value = serde_json::from_slice(&answer.stdout).expect("it prints JSON");
    assert_eq!(results["transactions"], 400.0, "{results}");
}

#[test]
fn queue_scenario_acknowledges_every_job_once() {
    let cluster = Cluster::start_automatic(1);
    let answer = run(&mut connected(&cluster, "queue --workers 4 --batch 3", 1), &[]).expect(0);
    let results: Value = serde_json::from_slice(&answer.stdout).expect("it prints JSON");
    assert!(results["jobs_per_second"].as_f64() > Some(0.0), "{results}");
}
