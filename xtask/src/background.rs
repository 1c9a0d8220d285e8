//! `cargo xtask background`: how much longer reads take beside compaction and moving replicas. Two clusters stand side
//! by side and take turns: one whose segments are too large to be compacted meanwhile, and one of small segments, whose
//! replicas move. Both take the same reads and writes at a fixed rate.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use crate::servers::{Bench, Krita, Load, Servers, Surroundings, median};
use crate::steps;

/// One more than a shard has replicas, so that there is somewhere to move to.
const NODES: u16 = 4;
const SHARDS: u64 = 16;

/// What both clusters hold: 32 MB in large values, so that reads, snapshots and compaction have something to carry.
const KEYS: u64 = 2_000;
const VALUE_BYTES: u64 = 16_000;

/// Asks for the measured reads, at any time at most one for each.
const READERS: u64 = 16;
const WRITERS: u64 = 4;

/// Gives a node that cannot move anything right now time for something else.
const MOVE_AGAIN: Duration = Duration::from_millis(100);

/// What is measured.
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
    surroundings: Surroundings,
}

fn parse_moves(text: &str) -> Result<f64, String> {
    let moves = text.parse::<f64>().map_err(|error| error.to_string())?;
    if (0.0..=10.0).contains(&moves) { Ok(moves) } else { Err("0 to 10".to_owned()) }
}

/// Measures. False if anything failed; the reason has been printed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    measure(root, options).inspect_err(|reason| eprintln!("{reason}")).is_ok()
}

fn measure(root: &Path, options: &Options) -> Result<(), String> {
    let surroundings = &options.surroundings;
    let programs = surroundings.programs(root)?;
    let directory = surroundings.empty_directory(root, "background")?;
    let bench = Bench::new(&programs, &directory);
    let start = |name: &str, segment, port| {
        let krita = Krita { nodes: NODES, shards: Some(SHARDS), segment };
        let servers = krita.start(&directory.join(name), &programs, port, surroundings)?;
        bench.run(&servers, Load { loads: true, seconds: 1, ..load("get", READERS, None) })?;
        Ok::<_, String>(servers)
    };
    let still = start("still", "1GiB", surroundings.base_port)?;
    let busy = start("busy", "16MiB", surroundings.base_port + NODES)?;
    let mover = Mover { program: programs.join("kritactl"), reach: &busy.reach, per_second: options.moves };

    let (mut without, mut with) = (Vec::new(), Vec::new());
    println!("round  p99 without  p99 with  replicas moved");
    for round in 1..=options.rounds {
        without.push(turn(&bench, &still, options, None)?.0);
        let (p99, moved) = turn(&bench, &busy, options, Some(&mover))?;
        with.push(p99);
        println!("{round:>5}  {:>8.1} ms  {p99:>5.1} ms  {moved:>14}", without[without.len() - 1]);
    }
    let (without, with) = median(&without).zip(median(&with)).ok_or("there was no round")?;
    println!("medians: {without:.1} and {with:.1} ms, {:.2} times", with / without);
    drop((still, busy));
    // What is left of the data is of no use to anybody.
    let _erased = std::fs::remove_dir_all(&directory);
    Ok(())
}

fn load(operation: &str, clients: u64, rate: Option<u32>) -> Load<'_> {
    Load { rate, value_size: VALUE_BYTES, keys: KEYS, ..Load::new(operation, clients) }
}

/// Reads beside writes, and beside moves if there is a mover. The 99th percentile of the reads in milliseconds, and how
/// many replicas were moved.
fn turn(
    bench: &Bench,
    servers: &Servers,
    options: &Options,
    mover: Option<&Mover<'_>>,
) -> Result<(f64, u32), String> {
    let seconds = options.seconds;
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        // A little longer than the reads, which are never without them.
        let writes = Load { seconds: seconds + 1, ..load("put", WRITERS, Some(options.writes)) };
        let writing = scope.spawn(move || bench.run(servers, writes));
        let moving = mover.map(|mover| scope.spawn(|| mover.run(&is_over)));
        let read = bench.run(servers, Load { seconds, ..load("get", READERS, Some(options.reads)) });
        is_over.store(true, Ordering::Relaxed);
        let moved = moving.map_or(Ok(0), |moving| moving.join().expect("moving does not panic"))?;
        let written = writing.join().expect("writing does not panic")?;
        // Without writes there is nothing to compact.
        p99(&written)?;
        Ok((p99(&read?)?, moved))
    })
}

/// The 99th percentile of a run in milliseconds, if all was answered, and rightly.
fn p99(result: &Value) -> Result<f64, String> {
    let has_errors = result.get("errors").and_then(Value::as_object).is_some_and(|errors| !errors.is_empty());
    if has_errors || result.get("values_wrong") != Some(&json!(0)) {
        return Err(format!("calls failed: {result}"));
    }
    let p99 = result.get("p99_us").and_then(Value::as_f64).ok_or("no call ended in time")?;
    Ok(p99 / 1_000.0)
}

/// Moves replicas, by `kritactl`, as people do.
#[derive(Debug)]
struct Mover<'a> {
    program: PathBuf,
    reach: &'a [String],
    per_second: f64,
}

impl Mover<'_> {
    /// Moves until told to end; how many moves were begun.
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

    /// Moves a replica that does not lead to the node that has none. False if the shard has no such place now: one
    /// that is being moved has one replica more.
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
        command.args(arguments).args(self.reach).stderr(Stdio::inherit());
        let output = command.output().map_err(|error| format!("cannot run kritactl: {error}"))?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(format!("kritactl {} failed", arguments.join(" ")))
        }
    }
}
