//! Counts the instructions and allocations of operations on a simulated cluster, for `krita_tests::costs`. Callgrind
//! counts them, so they do not depend on timing. `processes/system_calls.rs` counts the system calls of a real cluster.
//!
//! `cargo test -p krita-simulation cost:: -- --include-ignored --nocapture` prints the results, and the functions that
//! allocate. Without valgrind (Debian's package of that name) it prints `SKIP`. `KRITA_LONG=1` adds gRPC.

use std::collections::BTreeMap;
use std::process::Command;

use krita_simulation::{cost, cost_counts, counts};
use krita_tests::callgrind;
use krita_tests::costs::{self, Costs};
use krita_tests::process::run;
use krita_tests::seeds;
use krita_tests::stage::{Stage, Work};

/// The number of allocating functions to print.
const SHOWN: usize = 12;

/// The compiler (the start of `rustc --version`) and the architecture whose instructions the recorded costs count.
const MEASURED_WITH: (&str, &str) = ("rustc 1.100.", "x86_64");

/// A count is the sum over three nodes with one core each, in the `dev` profile. It includes each task's allocation,
/// but not those of timers and file operations, which the runtime makes.
const STAGES: [Stage; 10] = [
    Stage { work: Work::Put, clients: 1, calls_each: 100 },
    Stage { work: Work::Put, clients: 64, calls_each: 8 },
    Stage { work: Work::Get, clients: 1, calls_each: 400 },
    Stage { work: Work::Get, clients: 64, calls_each: 8 },
    Stage { work: Work::Transfer, clients: 64, calls_each: 4 },
    Stage { work: Work::GrpcPut, clients: 64, calls_each: 8 },
    Stage { work: Work::GrpcGet, clients: 64, calls_each: 8 },
    Stage { work: Work::GrpcKeyedPut, clients: 64, calls_each: 8 },
    Stage { work: Work::RoutedGrpcPut, clients: 64, calls_each: 8 },
    Stage { work: Work::RoutedGrpcGet, clients: 64, calls_each: 8 },
];

/// The gRPC stages take most of the time, so only the long suite runs them. They come last, so omitting them does not
/// affect the others.
fn stages() -> impl Iterator<Item = Stage> + Clone {
    STAGES.into_iter().take_while(|stage| seeds::is_long() || stage.work.grpc_method().is_none())
}

/// Forwarded puts share more or fewer Raft messages, depending on the order of tasks: runs on one cluster differ by
/// up to 9 %. So that stage is repeated, and its count is the mean of the runs.
fn measured_stages() -> Vec<Stage> {
    let forwarded = stages().filter(|stage| stage.work == Work::GrpcPut);
    stages().chain(forwarded.cycle().take(3)).collect()
}

/// The maximum cost of a single-shard transaction, as a multiple of the cost of the equivalent batch.
const TRANSACTION_MAX: f64 = 1.3;

const COMPARED: [Stage; 4] = [
    Stage { work: Work::Batch, clients: 1, calls_each: 50 },
    Stage { work: Work::Transaction, clients: 1, calls_each: 50 },
    Stage { work: Work::Batch, clients: 64, calls_each: 8 },
    Stage { work: Work::Transaction, clients: 64, calls_each: 8 },
];

/// The workload that the next test measures. On its own, it checks only that the requests succeed.
#[test]
fn a_simulated_cluster_takes_batches_and_transactions() {
    cost::run(&COMPARED);
}

#[test]
#[ignore = "long suite"]
fn a_transaction_on_one_shard_costs_little_more_than_a_batch() {
    let work = "cost::a_simulated_cluster_takes_batches_and_transactions";
    let Some(stages) = callgrind::count(work, "cost::begin_or_end") else {
        println!("SKIP: valgrind is not installed: Debian's package valgrind has it");
        return;
    };
    assert_eq!(stages.len(), COMPARED.len(), "callgrind reports each stage");
    for (counted, stage) in stages.chunks(2).zip(COMPARED.chunks(2)) {
        let of = |place: usize| {
            counted[place].instructions as f64 / (stage[place].clients * stage[place].calls_each) as f64
        };
        let (batch, transaction) = (of(0), of(1));
        let times = transaction / batch;
        println!("{}: {transaction:.0} instructions, {times:.2} times a batch's {batch:.0}", stage[1]);
        assert!(batch > 0.0 && times <= TRANSACTION_MAX, "{times:.2} times a batch");
    }
}

/// Alone, a transfer takes three entries with four Raft messages each.
#[test]
fn transfers_share_entries_and_sends_under_load_and_a_lone_one_never_waits() {
    // A short stage depends on the order of tasks, so the busy one is repeated, and its count is the mean.
    let stages = [(1, 10), (16, 80)].into_iter().chain([(64, 10); 4]);
    let stages = stages.map(|(clients, calls_each)| Stage { work: Work::Transfer, clients, calls_each });
    let counts = cost_counts::count(&stages.collect::<Vec<_>>());
    println!("{counts:#?}");
    let (lone, moderate, busy) = (counts[0], counts[1], &counts[2..]);
    assert!(lone.held_steps == 0.0 && lone.joined_steps == 0.0 && lone.raft_messages >= 8.0, "{lone:?}");
    assert!(busy.iter().all(|run| run.held_steps > 1.0 && run.joined_steps > 2.0), "{busy:?}");
    let mean =
        |count: fn(&cost_counts::Counts) -> f64| busy.iter().map(count).sum::<f64>() / busy.len() as f64;
    let counted = [
        ("16 at a time: entries", moderate.log_entries),
        ("16 at a time: sends", moderate.sends),
        ("64 at a time: entries", mean(|run| run.log_entries)),
        ("64 at a time: Raft messages", mean(|run| run.raft_messages)),
        ("64 at a time: sends", mean(|run| run.sends)),
    ];
    costs::check("transfers", counted.map(|(name, count)| (name.to_owned(), count)).into());
}

/// The workload that the next test measures. On its own, it checks only that the requests succeed.
#[test]
fn a_simulated_cluster_puts_and_gets() {
    cost::run(&measured_stages());
}

#[test]
fn instructions_and_allocations_per_request() {
    let Some(counts) = count_as_recorded("cost::a_simulated_cluster_puts_and_gets") else { return };
    assert_eq!(counts.len(), measured_stages().len(), "callgrind reports each stage");
    let mut found = Costs::new();
    for name in stages().map(|stage| stage.to_string()) {
        let runs = counts.iter().zip(measured_stages()).filter(|(_, stage)| stage.to_string() == name);
        let mut counted = callgrind::Stage::default();
        let mut operations = 0.0;
        for (run, stage) in runs {
            operations += (stage.clients * stage.calls_each) as f64;
            counted.instructions += run.instructions;
            for (function, count) in &run.allocations {
                *counted.allocations.entry(function.clone()).or_default() += count;
            }
        }
        let instructions = counted.instructions as f64 / operations;
        let allocations = counted.allocations.values().sum::<u64>() as f64 / operations;
        println!("{name}, allocations by function:");
        for (function, count) in most(&counted.allocations) {
            println!("  {:6.2} {function}", *count as f64 / operations);
        }
        assert!(instructions > 0.0 && allocations > 0.0, "the counted functions have been renamed");
        found.insert(format!("{name}: instructions"), instructions);
        found.insert(format!("{name}: allocations"), allocations);
    }
    costs::check("requests", found);
}

const CHECKOUTS: u32 = 40;

/// The workload that the next test measures. On its own, it checks only that the requests succeed.
#[test]
fn a_simulated_cluster_checks_out_and_lists() {
    counts::tags::check_out_and_list(CHECKOUTS);
}

/// One client uses REST.
#[test]
#[ignore = "long suite"]
fn instructions_per_checkout_and_small_query() {
    let Some(counts) = count_as_recorded("cost::a_simulated_cluster_checks_out_and_lists") else { return };
    assert!(counts.len() == 2 && counts.iter().all(|stage| stage.instructions > 0), "{counts:?}");
    let each = counts.iter().map(|stage| stage.instructions as f64 / f64::from(CHECKOUTS));
    let names = ["checkout: instructions", "small query: instructions"].map(str::to_owned);
    costs::check("shop", names.into_iter().zip(each).collect());
}

/// Runs a test under callgrind. Prints `SKIP` and returns `None` if this machine cannot repeat the recorded counts.
#[allow(clippy::disallowed_methods, reason = "it runs the compiler")]
fn count_as_recorded(test: &str) -> Option<Vec<callgrind::Stage>> {
    let version = run(Command::new("rustc").arg("--version"), &[]).expect(0).text();
    if !version.starts_with(MEASURED_WITH.0) || std::env::consts::ARCH != MEASURED_WITH.1 {
        println!("SKIP: the instructions were counted with {MEASURED_WITH:?}");
        return None;
    }
    let counts = callgrind::count(test, "cost::begin_or_end");
    if counts.is_none() {
        println!("SKIP: valgrind is not installed: Debian's package valgrind has it");
    }
    counts
}

fn most(counts: &BTreeMap<String, u64>) -> Vec<(&String, &u64)> {
    let mut sorted: Vec<_> = counts.iter().collect();
    sorted.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    sorted.truncate(SHOWN);
    sorted
}
