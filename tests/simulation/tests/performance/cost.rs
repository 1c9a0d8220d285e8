//! Bounds the instructions and allocations of puts and gets on a simulated cluster. Callgrind counts them, so they do
//! not depend on timing. `processes/system_calls.rs` counts the system calls of a real cluster.
//!
//! `cargo test -p krita-simulation cost:: -- --include-ignored --nocapture` prints the results, and the functions that
//! allocate. Without valgrind (Debian's package of that name) it prints `SKIP`. `KRITA_LONG=1` adds gRPC.

use std::collections::BTreeMap;
use std::process::Command;

use krita_simulation::{cost, cost_counts, counts};
use krita_tests::callgrind;
use krita_tests::process::run;
use krita_tests::seeds;
use krita_tests::stage::{Stage, Work};

/// The number of allocating functions to print.
const SHOWN: usize = 12;

/// The maximum cost of one operation, summed over all nodes of a simulated cluster. Each node has one core.
#[derive(Clone)]
struct Bound {
    stage: Stage,
    instructions_max: f64,
    allocations_max: f64,
}

/// The compiler (the start of `rustc --version`) and the architecture for which the bounds hold.
const MEASURED_WITH: (&str, &str) = ("rustc 1.100.", "x86_64");

/// Measured: 276,654, 100,709, 18,249, 17,226, 361,917, 193,168, 101,883 and 408,173 instructions; 68.5, 25.7, 2.4,
/// 2.4, 142.3, 48.1, 18.8 and 154.6 allocations. With routing hints: 168,002 and 88,139 instructions; 43.3 and 18.1
/// allocations. The counts depend on the `dev` profile. They include each task's allocation, but not those of timers
/// and file operations, which the runtime makes.
///
/// Instruction counts differ slightly between machines, so their bounds have at least 1 % of headroom. The allocation
/// bounds have about half an allocation of headroom. Another seed may add 3 % to a put and 6 % to a get, and one or two
/// allocations.
const BOUNDS: [Bound; 10] = [
    Bound {
        stage: Stage { work: Work::Put, clients: 1, calls_each: 100 },
        instructions_max: 279_500.0,
        allocations_max: 69.5,
    },
    Bound {
        stage: Stage { work: Work::Put, clients: 64, calls_each: 8 },
        instructions_max: 101_800.0,
        allocations_max: 26.3,
    },
    Bound {
        stage: Stage { work: Work::Get, clients: 1, calls_each: 400 },
        instructions_max: 18_700.0,
        allocations_max: 2.7,
    },
    Bound {
        stage: Stage { work: Work::Get, clients: 64, calls_each: 8 },
        instructions_max: 17_900.0,
        allocations_max: 2.7,
    },
    Bound {
        stage: Stage { work: Work::Transfer, clients: 64, calls_each: 4 },
        instructions_max: 368_000.0,
        allocations_max: 143.5,
    },
    Bound {
        stage: Stage { work: Work::GrpcPut, clients: 64, calls_each: 8 },
        instructions_max: 206_000.0,
        allocations_max: 50.6,
    },
    Bound {
        stage: Stage { work: Work::GrpcGet, clients: 64, calls_each: 8 },
        instructions_max: 105_000.0,
        allocations_max: 19.3,
    },
    Bound {
        stage: Stage { work: Work::GrpcKeyedPut, clients: 64, calls_each: 8 },
        instructions_max: 421_000.0,
        allocations_max: 160.0,
    },
    Bound {
        stage: Stage { work: Work::RoutedGrpcPut, clients: 64, calls_each: 8 },
        instructions_max: 174_000.0,
        allocations_max: 44.2,
    },
    Bound {
        stage: Stage { work: Work::RoutedGrpcGet, clients: 64, calls_each: 8 },
        instructions_max: 92_000.0,
        allocations_max: 18.7,
    },
];

/// The bounds to check. The gRPC stages take most of the time, so only the long suite runs them. They come last, so
/// omitting them does not affect the others.
fn bounds() -> impl Iterator<Item = Bound> + Clone {
    BOUNDS.into_iter().take_while(|bound| seeds::is_long() || bound.stage.work.grpc_method().is_none())
}

/// Forwarded puts share more or fewer Raft messages, depending on the order of tasks: runs on one cluster differ by
/// up to 9 %. So that stage is repeated, and its bound applies to the mean of the runs.
fn measured_stages() -> Vec<Stage> {
    let stages = bounds().map(|bound| bound.stage);
    let forwarded = stages.clone().filter(|stage| stage.work == Work::GrpcPut);
    stages.chain(forwarded.cycle().take(3)).collect()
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

/// Alone, a transfer takes three entries with four Raft messages each. Measured with 16 clients: 2.4 entries and 4.0
/// sends. With 64 clients: 0.66 entries, 2.2 Raft messages and 1.4 sends.
#[test]
fn transfers_share_entries_and_sends_under_load_and_a_lone_one_never_waits() {
    // With few clients, a short stage depends on the order of tasks.
    let transfers = [(1, 10), (64, 10), (16, 80)].map(|(clients, calls_each)| Stage {
        work: Work::Transfer,
        clients,
        calls_each,
    });
    let counts = cost_counts::count(&transfers);
    println!("{counts:#?}");
    let (lone, busy, moderate) = (counts[0], counts[1], counts[2]);
    assert!(lone.held_steps == 0.0 && lone.joined_steps == 0.0 && lone.raft_messages >= 8.0, "{lone:?}");
    assert!(moderate.log_entries <= 2.6 && moderate.sends <= 4.5, "{moderate:?}");
    assert!(busy.held_steps > 1.0 && busy.joined_steps > 2.0 && busy.log_entries <= 0.9, "{busy:?}");
    assert!(busy.raft_messages <= 2.6 && busy.sends <= 1.65, "{busy:?}");
}

/// The workload that the next test measures. On its own, it checks only that the requests succeed.
#[test]
fn a_simulated_cluster_puts_and_gets() {
    cost::run(&measured_stages());
}

#[test]
fn instructions_and_allocations_per_request_stay_within_bounds() {
    let Some(stages) = callgrind::count("cost::a_simulated_cluster_puts_and_gets", "cost::begin_or_end")
    else {
        println!("SKIP: valgrind is not installed: Debian's package valgrind has it");
        return;
    };
    assert_eq!(stages.len(), measured_stages().len(), "callgrind reports each stage");
    let mut exceeded = Vec::new();
    for bound in bounds() {
        let name = bound.stage.to_string();
        let runs = stages.iter().zip(measured_stages()).filter(|(_, stage)| stage.to_string() == name);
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
        println!(
            "{name}: {instructions:.0} instructions (at most {:.0}), {allocations:.2} allocations (at most {:.2})",
            bound.instructions_max, bound.allocations_max
        );
        for (function, count) in most(&counted.allocations) {
            println!("  {:6.2} {function}", *count as f64 / operations);
        }
        // A count of zero also fails, because it means that the counted functions have been renamed.
        let is_within = |figure: f64, max: f64| figure > 0.0 && figure <= max;
        if !is_within(instructions, bound.instructions_max) || !is_within(allocations, bound.allocations_max)
        {
            exceeded.push(name);
        }
    }
    if !exceeded.is_empty() && !is_measured_toolchain() {
        return println!("SKIP: {exceeded:?} exceed bounds that were measured with {MEASURED_WITH:?}");
    }
    assert!(exceeded.is_empty(), "out of bounds: {exceeded:?}");
}

const CHECKOUTS: u32 = 40;

/// The workload that the next test measures. On its own, it checks only that the requests succeed.
#[test]
fn a_simulated_cluster_checks_out_and_lists() {
    counts::tags::check_out_and_list(CHECKOUTS);
}

/// Measured over REST with one client: 833,178 and 613,754 instructions.
#[test]
#[ignore = "long suite"]
fn checkout_and_small_query_stay_within_their_instructions() {
    let work = "cost::a_simulated_cluster_checks_out_and_lists";
    let Some(stages) = callgrind::count(work, "cost::begin_or_end") else {
        return println!("SKIP: valgrind is not installed: Debian's package valgrind has it");
    };
    let each: Vec<u64> = stages.iter().map(|stage| stage.instructions / u64::from(CHECKOUTS)).collect();
    println!("instructions per checkout and per query: {each:?}");
    let is_within = matches!(each[..], [1..=835_000, 1..=690_000]);
    if !is_within && !is_measured_toolchain() {
        return println!("SKIP: {each:?} exceed bounds that were measured with {MEASURED_WITH:?}");
    }
    assert!(is_within, "out of bounds: {each:?}");
}

#[allow(clippy::disallowed_methods, reason = "it runs the compiler")]
fn is_measured_toolchain() -> bool {
    let version = run(Command::new("rustc").arg("--version"), &[]).expect(0).text();
    version.starts_with(MEASURED_WITH.0) && std::env::consts::ARCH == MEASURED_WITH.1
}

fn most(counts: &BTreeMap<String, u64>) -> Vec<(&String, &u64)> {
    let mut sorted: Vec<_> = counts.iter().collect();
    sorted.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    sorted.truncate(SHOWN);
    sorted
}
