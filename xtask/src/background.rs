//! `cargo xtask background`: measures how much compaction and replica moves slow down reads. It alternates between two
//! clusters under the same fixed rate of reads and writes. The quiet one has segments that are too large to be
//! compacted during the run. The busy one has small segments, and its replicas are moved.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use crate::servers::{Bench, Krita, Load, ServerOptions, Servers, median};
use crate::steps;

/// The number of nodes: one more than the replication factor, so that every replica has a node to move to.
const NODES: u16 = 4;
const SHARDS: u64 = 16;

/// Each cluster stores 32 MB in large values, so that reads, snapshots and compaction have data to transfer.
const KEYS: u64 = 2_000;
const VALUE_BYTES: u64 = 16_000;

/// The numbers of clients. Each has at most one request in flight.
const READERS: u64 = 16;
const WRITERS: u64 = 4;

/// How long to wait before trying again if no replica move is due or possible.
const MOVE_AGAIN: Duration = Duration::from_millis(100);

/// The options of `cargo xtask background`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Reads per second. Use an eighth to a quarter of the machine's maximum throughput.
    #[arg(long, default_value_t = 1_500, value_parser = clap::value_parser!(u32).range(1..))]
    reads: u32,
    /// Writes per second, to cause compaction.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    writes: u32,
    /// Replica moves per second.
    #[arg(long, default_value_t = 0.75, value_parser = parse_moves)]
    moves: f64,
    /// The number of runs per cluster; the median is reported.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The duration of each run.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    #[command(flatten)]
    server_options: ServerOptions,
}

fn parse_moves(text: &str) -> Result<f64, String> {
    let moves = text.parse::<f64>().map_err(|error| error.to_string())?;
    if (0.0..=10.0).contains(&moves) { Ok(moves) } else { Err("0 to 10".to_owned()) }
}

/// Runs the measurement. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    measure(root, options).inspect_err(|reason| eprintln!("{reason}")).is_ok()
}

fn measure(root: &Path, options: &Options) -> Result<(), String> {
    let server_options = &options.server_options;
    let programs = server_options.programs(root)?;
    let directory = server_options.empty_directory(root, "background")?;
    let bench = Bench::new(&programs, &directory);
    let start = |name: &str, segment, port| {
        let krita = Krita { nodes: NODES, shards: Some(SHARDS), segment };
        let servers = krita.start(&directory.join(name), &programs, port, server_options)?;
        bench.run(&servers, Load { loads: true, seconds: 1, ..load("get", READERS, None) })?;
        Ok::<_, String>(servers)
    };
    let quiet = start("still", "1GiB", server_options.base_port)?;
    let busy = start("busy", "16MiB", server_options.base_port + NODES)?;
    let mover = Mover {
        program: programs.join("kritactl"),
        client_arguments: &busy.client_arguments,
        per_second: options.moves,
    };

    let (mut without, mut with) = (Vec::new(), Vec::new());
    println!("round  p99 without  p99 with  replicas moved");
    for round in 1..=options.rounds {
        without.push(run_round(&bench, &quiet, options, None)?.0);
        let (p99, moved) = run_round(&bench, &busy, options, Some(&mover))?;
        with.push(p99);
        println!("{round:>5}  {:>8.1} ms  {p99:>5.1} ms  {moved:>14}", without[without.len() - 1]);
    }
    let (without, with) = median(&without).zip(median(&with)).ok_or("there was no round")?;
    println!("medians: {without:.1} and {with:.1} ms, {:.2} times", with / without);
    drop((quiet, busy));
    let _erased = std::fs::remove_dir_all(&directory);
    Ok(())
}

fn load(operation: &str, clients: u64, rate: Option<u32>) -> Load<'_> {
    Load { rate, value_size: VALUE_BYTES, keys: KEYS, ..Load::new(operation, clients) }
}

/// Runs reads and writes, and moves replicas if there is a mover. Returns the reads' p99 latency in milliseconds, and
/// the number of moves.
fn run_round(
    bench: &Bench,
    servers: &Servers,
    options: &Options,
    mover: Option<&Mover<'_>>,
) -> Result<(f64, u32), String> {
    let seconds = options.seconds;
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        // The writes run a second longer than the reads, so that every read overlaps with writes.
        let writes = Load { seconds: seconds + 1, ..load("put", WRITERS, Some(options.writes)) };
        let writing = scope.spawn(move || bench.run(servers, writes));
        let moving = mover.map(|mover| scope.spawn(|| mover.run(&is_over)));
        let read = bench.run(servers, Load { seconds, ..load("get", READERS, Some(options.reads)) });
        is_over.store(true, Ordering::Relaxed);
        let moved = moving.map_or(Ok(0), |moving| moving.join().expect("moving does not panic"))?;
        let written = writing.join().expect("writing does not panic")?;
        // Check that the writes succeeded, because without them there is nothing to compact.
        p99(&written)?;
        Ok((p99(&read?)?, moved))
    })
}

/// Returns a run's p99 latency in milliseconds. Fails if any request failed or returned a wrong value.
fn p99(result: &Value) -> Result<f64, String> {
    let has_errors = result.get("errors").and_then(Value::as_object).is_some_and(|errors| !errors.is_empty());
    if has_errors || result.get("values_wrong") != Some(&json!(0)) {
        return Err(format!("calls failed: {result}"));
    }
    let p99 = result.get("p99_us").and_then(Value::as_f64).ok_or("no call ended in time")?;
    Ok(p99 / 1_000.0)
}

/// Moves replicas with `kritactl`, as an operator would.
#[derive(Debug)]
struct Mover<'a> {
    program: PathBuf,
    client_arguments: &'a [String],
    per_second: f64,
}

impl Mover<'_> {
    /// Moves replicas until `is_over` is set. Returns the number of moves started.
    fn run(&self, is_over: &AtomicBool) -> Result<u32, String> {
        let started = steps::now();
        let mut moved = 0;
        while !is_over.load(Ordering::Relaxed) {
            let is_due = f64::from(moved) < started.elapsed().as_secs_f64() * self.per_second;
            if is_due && self.move_one(u64::from(moved))? {
                moved += 1;
            } else {
                steps::rest(MOVE_AGAIN);
            }
        }
        Ok(moved)
    }

    /// Moves a follower to the node that has no replica of its shard. Returns false if there is no such node, as during
    /// an earlier move of the shard.
    fn move_one(&self, number: u64) -> Result<bool, String> {
        let listed = self.control(&["shard", "list", "-o", "json"])?;
        let shards: Vec<Value> = listed.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let wanted = |shard: &&Value| shard.get("shard") == Some(&json!(1 + number % SHARDS));
        let shard = shards.iter().find(wanted).ok_or_else(|| format!("kritactl lists no shard: {listed}"))?;
        let replicas: Vec<&str> =
            shard["replicas"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let follower = replicas.iter().find(|node| shard["leader"] != **node);
        let free =
            (1..=NODES).map(|node| format!("node{node}")).find(|node| !replicas.contains(&node.as_str()));
        let (Some(from), Some(to)) = (follower, free) else { return Ok(false) };
        let shard = shard["shard"].to_string();
        self.control(&["shard", "move", &shard, "--from", from, "--to", &to]).map(|_begun| true)
    }

    fn control(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(&self.program);
        command.args(arguments).args(self.client_arguments).stderr(Stdio::inherit());
        let output = command.output().map_err(|error| format!("cannot run kritactl: {error}"))?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(format!("kritactl {} failed", arguments.join(" ")))
        }
    }
}
