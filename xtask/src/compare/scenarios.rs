//! `cargo xtask compare --features`: benchmarks TTLs, locks, watches, queries, queues and sharding.

use std::path::Path;

use clap::ValueEnum;
use serde_json::{Value, json};

use super::{Cluster, Comparison, Options, Target, load};
use crate::servers::{Load, median};
use crate::table;

/// A group of cases that runs on fresh clusters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum Feature {
    /// Puts with and without a TTL, and lock handovers.
    Expiry,
    /// A million keys that expire at once. One round, Krita only.
    MassExpiry,
    /// Event latency, fan-out, and the cost to writers.
    Watch,
    /// 10,000 idle watches. One round, Krita only.
    IdleWatches,
    /// Queries and indexes on a million documents. One round, Krita only.
    Queries,
    /// Lookups by index in ten million documents. One round, Krita only.
    LargeIndex,
    /// Jobs per second beside NATS JetStream. Then, once, the cost of a receive after and beside a million jobs.
    Queues,
    /// Puts and short scans with automatic and with fixed shards. Then, once, the split of a 1 GiB shard.
    Sharding,
}

/// How a case runs `krita-bench`.
#[derive(Clone, Copy)]
enum Run {
    /// The put workload, with this TTL in seconds.
    Puts(Option<u32>),
    /// A scenario with its options.
    Scenario(&'static str),
}

/// One benchmark case: its name, how to run it, and the names of the results to report.
type Case = (&'static str, Run, &'static [&'static str]);

const RATE: &[&str] = &["ops_per_second", "p99_us"];
const IDLE: &[&str] = &["server_cpu_percent", "server_memory_growth_mib", "server_disk_mib_per_second"];
const QUERIES: &[&str] = &[
    "index_build_seconds",
    "get_p50_ms",
    "by_index_p50_ms",
    "first_ten_p50_ms",
    "last_ten_p50_ms",
    "filter_seconds",
    "count_seconds",
    "p99_alone_ms",
    "p99_beside_query_ms",
    "longest_page_ms",
    "plain_put_cpu_us",
    "indexed_put_cpu_us",
    "delete_seconds",
];

const JOBS: &[&str] = &["jobs_per_second", "cycle_p99_ms", "server_cpu_us_per_job"];
const RECEIVES: &[&str] = &[
    "fresh_p50_ms",
    "used_p50_ms",
    "backlog_p50_ms",
    "fresh_cpu_us",
    "used_cpu_us",
    "backlog_cpu_us",
    "backlog_send_s",
    "backlog_sort_s",
];

const SCANS: &[&str] =
    &["shards", "scan_p50_ms", "scan_cpu_us", "scan_by_slice_p50_ms", "scan_by_slice_cpu_us"];
const SPLIT: &[&str] = &[
    "full_puts_per_second",
    "p99_normal_ms",
    "p99_split_ms",
    "p99_copying_ms",
    "longest_normal_ms",
    "longest_split_ms",
    "copying_seconds",
    "split_seconds",
];

impl Feature {
    fn cases(self) -> &'static [Case] {
        match self {
            Self::Expiry => &[
                ("puts", Run::Puts(None), RATE),
                ("puts with a TTL", Run::Puts(Some(3_600)), RATE),
                (
                    "lock",
                    Run::Scenario("lock-handover --seconds 2"),
                    &["handover_p50_ms", "handover_p99_ms", "dead_holder_beyond_ttl_ms"],
                ),
            ],
            Self::MassExpiry => &[(
                "mass expiry",
                Run::Scenario("mass-expiry"),
                &[
                    "p99_before_ms",
                    "p99_worst_period_ms",
                    "reclaimed_after_seconds",
                    "disk_before_mib",
                    "disk_loaded_mib",
                    "disk_after_mib",
                ],
            )],
            Self::Watch => &[
                ("unwatched", Run::Scenario("watch --watchers 0 --seconds 2"), &["puts_per_second"]),
                ("watched", Run::Scenario("watch --seconds 2"), &["puts_per_second"]),
                (
                    "1,000 puts/s",
                    Run::Scenario("watch --rate 1000 --seconds 3"),
                    &["ack_to_event_p50_ms", "ack_to_event_p99_ms", "put_to_event_p99_ms"],
                ),
                (
                    "1,000 watchers",
                    Run::Scenario("watch --watchers 1000 --rate 1000 --seconds 2"),
                    &["events_per_second", "puts_per_second"],
                ),
            ],
            Self::IdleWatches => &[
                ("no watch", Run::Scenario("watch --watchers 0 --writers 0 --seconds 10"), IDLE),
                (
                    "10,000 idle watches",
                    Run::Scenario("watch --watchers 0 --writers 0 --idle-watchers 10000 --seconds 65"),
                    IDLE,
                ),
            ],
            Self::Queries => &[("queries", Run::Scenario("queries"), QUERIES)],
            Self::LargeIndex => &[(
                "ten million",
                Run::Scenario("queries --documents 10000000 --lookups-only"),
                &["index_build_seconds", "get_p50_ms", "by_index_p50_ms"],
            )],
            Self::Queues => &[
                ("1 worker", Run::Scenario("queue --workers 1 --seconds 2"), JOBS),
                ("16 workers", Run::Scenario("queue --workers 16 --seconds 2"), JOBS),
                ("64 workers", Run::Scenario("queue --workers 64 --seconds 2"), JOBS),
                (
                    "64 workers, batches of 10",
                    Run::Scenario("queue --workers 64 --batch 10 --seconds 2"),
                    JOBS,
                ),
            ],
            Self::Sharding => &[
                ("puts", Run::Puts(None), &["ops_per_second", "server_cpu_us_per_op"]),
                ("first ten keys", Run::Scenario("scans"), SCANS),
            ],
        }
    }

    /// Returns the case that runs only once, after all rounds, because it changes its cluster.
    fn last_case(self) -> Option<(Target, Case)> {
        let case = match self {
            Self::Sharding => ("split", Run::Scenario("split"), SPLIT),
            Self::Queues => ("one receive", Run::Scenario("queue --receive-cost 1000000"), RECEIVES),
            Self::Expiry
            | Self::MassExpiry
            | Self::Watch
            | Self::IdleWatches
            | Self::Queries
            | Self::LargeIndex => return None,
        };
        Some((Target::KritaAuto, case))
    }

    fn is_comparison(self) -> bool {
        match self {
            Self::Expiry | Self::Watch | Self::Queues | Self::Sharding => true,
            Self::MassExpiry | Self::IdleWatches | Self::Queries | Self::LargeIndex => false,
        }
    }
}

/// The values of one result in all rounds, for one case and one target.
pub(super) struct Row {
    case: &'static str,
    result: &'static str,
    target: Target,
    values: Vec<f64>,
}

pub(super) fn measure(root: &Path, options: &Options) -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    for feature in &options.features {
        let comparison = Comparison::start(root, options)?;
        let mut measure_case = |round: u32, cluster: &Cluster, (case, run, results): Case| {
            eprintln!("round {round}: {} {case}", cluster.target.name());
            let report = run_case(&comparison, options, cluster, run)?;
            for &result in results {
                let value = report[result].as_f64().ok_or(format!("krita-bench printed no {result}"))?;
                add(&mut rows, Row { case, result, target: cluster.target, values: vec![value] });
            }
            Ok::<_, String>(())
        };
        let takes_part = |cluster: &&Cluster| feature.is_comparison() || cluster.target == Target::Krita;
        for round in 1..=if feature.is_comparison() { options.rounds } else { 1 } {
            for &case in feature.cases() {
                for cluster in comparison.started.iter().filter(takes_part) {
                    measure_case(round, cluster, case)?;
                }
            }
        }
        if let Some((target, case)) = feature.last_case()
            && let Some(cluster) = comparison.started.iter().find(|cluster| cluster.target == target)
        {
            measure_case(1, cluster, case)?;
        }
        comparison.end();
    }
    Ok(rows)
}

fn run_case(
    comparison: &Comparison,
    options: &Options,
    cluster: &Cluster,
    run: Run,
) -> Result<Value, String> {
    match run {
        Run::Puts(ttl) => {
            let puts = Load { operation: "put", ttl, clients: 64, seconds: 2, ..load(options, cluster) };
            comparison.run(cluster, puts)
        }
        Run::Scenario(words) => {
            comparison.bench.run_scenario(cluster.servers()?, cluster.target.protocol(), words)
        }
    }
}

fn add(rows: &mut Vec<Row>, new: Row) {
    match rows.iter_mut().find(|row| (row.case, row.result, row.target) == (new.case, new.result, new.target))
    {
        Some(row) => row.values.extend(new.values),
        None => rows.push(new),
    }
}

pub(super) fn print_table(rows: &[Row]) {
    let cells = rows.iter().map(|Row { case, result, target, values }| {
        let each: Vec<String> = values.iter().map(|value| format!("{value:.2}")).collect();
        let median = format!("{:.2}", median(values).unwrap_or_default());
        [case, result, target.name(), &median, &each.join(" ")].map(str::to_owned).to_vec()
    });
    println!("{}", table::format(&["case", "result", "target", "median", "by round"], cells));
}

pub(super) fn json(rows: &[Row]) -> Value {
    let row = |Row { case, result, target, values }: &Row| {
        let (target, median) = (target.name(), median(values));
        json!({ "case": case, "result": result, "target": target, "median": median, "rounds": values })
    };
    rows.iter().map(row).collect()
}
