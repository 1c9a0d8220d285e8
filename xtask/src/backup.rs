//! `cargo xtask backup`: measures the lag and the cost of a continuous backup, the time of a restore, and the peak
//! memory of `kritactl`, on clusters of three nodes. The backups are in a local directory.

#![allow(clippy::disallowed_methods, reason = "it times real processes")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use serde_json::Value;

use crate::servers::{Bench, Krita, Load, Process, ServerOptions, Servers, spawn};
use crate::{steps, table};

const CLIENTS: u64 = 64;

/// The writes per second at which the age of the recovery point is measured.
const RATE: u32 = 5_000;

/// How long the continuous backup may take to cover the present, including its first base.
const CATCH_UP_MAX: Duration = Duration::from_secs(600);

/// The options of `cargo xtask backup`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// The number of keys, each with a value of 100 bytes.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Measure the memory again with this many times the keys; 1 skips that.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    factor: u64,
    /// The duration of each write load.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Also time the restore with this kritactl of an earlier release.
    #[arg(long, value_name = "FILE")]
    older: Option<PathBuf>,
    /// Let that kritactl restore into nodes of the kritad in its directory.
    #[arg(long, requires = "older")]
    older_nodes: bool,
    #[command(flatten)]
    server_options: ServerOptions,
}

/// Runs the measurement. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    measure(root, options).inspect_err(|reason| eprintln!("{reason}")).is_ok()
}

/// What one `kritactl` command has taken.
#[derive(Clone, Copy)]
struct Cost {
    seconds: f64,
    peak_bytes: u64,
}

struct Measurement<'a> {
    options: &'a Options,
    programs: PathBuf,
    directory: PathBuf,
    bench: Bench,
}

fn measure(root: &Path, options: &Options) -> Result<(), String> {
    let programs = options.server_options.programs(root)?;
    let sizes =
        std::iter::once(options.keys).chain((options.factor > 1).then(|| options.keys * options.factor));
    let mut rows = Vec::new();
    for keys in sizes {
        let directory = options.server_options.empty_directory(root, "backup")?;
        let bench = Bench::new(&programs, &directory);
        let measurement = Measurement { options, programs: programs.clone(), directory, bench };
        for (name, Cost { seconds, peak_bytes }) in measurement.run(keys)? {
            rows.push(vec![
                name.to_owned(),
                keys.to_string(),
                format!("{seconds:.1}"),
                (peak_bytes >> 20).to_string(),
            ]);
        }
        let _erased = fs::remove_dir_all(&measurement.directory);
    }
    rows.sort_by(|one, other| one[0].cmp(&other[0]));
    println!("{}", table::format(&["command", "keys", "seconds", "peak MiB"], rows));
    Ok(())
}

impl Measurement<'_> {
    fn run(&self, keys: u64) -> Result<Vec<(&'static str, Cost)>, String> {
        let (is_first, kritactl) = (keys == self.options.keys, self.programs.join("kritactl"));
        let puts = Load { keys, seconds: self.options.seconds, ..Load::new("put", CLIENTS) };
        let source = self.start("source", &self.programs)?;
        self.bench.run(&source, Load { keys, loads: true, warm_up: 0, ..Load::new("get", 4) })?;
        let mut costs = vec![("create", self.time(&kritactl, &source, &["create", "plain"])?)];
        // This comes first, because the cluster keeps recording changes after a continuous backup has stopped.
        let alone = is_first.then(|| self.rate(&source, puts)).transpose()?;

        let (began, mut command) =
            (steps::now(), backup_command(&kritactl, &source, &["continuous", "../archive"]));
        let mut archiver = spawn(&mut command, &self.directory.join("archiver"), "")?;
        self.await_catch_up(&mut archiver)?;
        if let Some(alone) = alone {
            let age = self.age_max(&source, Load { rate: Some(RATE), ..puts })?;
            println!("recovery point at {RATE} writes/s: at most {age:.1} s old");
            let archived = self.rate(&source, puts)?;
            println!(
                "puts/s: {alone:.0} alone, {archived:.0} while archiving ({:.0}%)",
                100.0 * archived / alone
            );
        }
        // Batches make a long archive quickly.
        self.rate(&source, Load { operation: "batch", clients: 4, ..puts })?;
        self.await_catch_up(&mut archiver)?;
        let (seconds, peak_bytes) = (began.elapsed().as_secs_f64(), archiver.peak_memory().unwrap_or(0));
        costs.push(("continuous", Cost { seconds, peak_bytes }));
        drop((archiver, source));
        let _erased = fs::remove_dir_all(self.directory.join("source"));

        let backup = self.list("plain")?.pop().ok_or("no backup was created")?;
        let backup = format!("plain/{}", backup["backup"].as_str().unwrap_or_default());
        let restored = self.restore(&kritactl, &self.programs, &backup)?;
        if let Some(older) = self.options.older.as_ref().filter(|_| is_first) {
            let older = older.canonicalize().map_err(|error| format!("no {}: {error}", older.display()))?;
            let nodes = older.parent().filter(|_| self.options.older_nodes).unwrap_or(&self.programs);
            let before = self.restore(&older, nodes, &backup)?;
            println!(
                "a restore takes {:.0}% of the older release's time",
                100.0 * restored.seconds / before.seconds
            );
            costs.push(("restore, older release", before));
        }
        costs.push(("restore", restored));
        costs.push(("restore with changes", self.restore(&kritactl, &self.programs, "archive")?));
        Ok(costs)
    }

    fn start(&self, name: &str, programs: &Path) -> Result<Servers, String> {
        let (krita, options) =
            (Krita { nodes: 3, shards: None, segment: "64MiB" }, &self.options.server_options);
        krita.start(&self.directory.join(name), programs, options.base_port, options)
    }

    /// Restores into a new cluster.
    fn restore(&self, kritactl: &Path, programs: &Path, location: &str) -> Result<Cost, String> {
        let cost = self.time(kritactl, &self.start("target", programs)?, &["restore", location])?;
        fs::remove_dir_all(self.directory.join("target"))
            .map_err(|error| format!("cannot erase a cluster: {error}"))?;
        Ok(cost)
    }

    fn time(&self, kritactl: &Path, servers: &Servers, words: &[&str]) -> Result<Cost, String> {
        let (began, mut peak_bytes) = (steps::now(), 0);
        let mut process = spawn(&mut backup_command(kritactl, servers, words), &self.directory, "")?;
        loop {
            peak_bytes = process.peak_memory().unwrap_or(peak_bytes);
            match process.has_succeeded() {
                None => steps::rest(Duration::from_millis(20)),
                Some(true) => return Ok(Cost { seconds: began.elapsed().as_secs_f64(), peak_bytes }),
                Some(false) => {
                    return Err(format!("{words:?} failed; see output.log in {}", self.directory.display()));
                }
            }
        }
    }

    fn rate(&self, servers: &Servers, load: Load<'_>) -> Result<f64, String> {
        self.bench.run(servers, load)?["ops_per_second"]
            .as_f64()
            .ok_or_else(|| "krita-bench printed no rate".to_owned())
    }

    /// Runs a load, and returns the highest age of the recovery point meanwhile, in seconds.
    fn age_max(&self, servers: &Servers, load: Load<'_>) -> Result<f64, String> {
        thread::scope(|scope| {
            let (writing, mut age_ms) = (scope.spawn(|| self.rate(servers, load)), 0);
            while !writing.is_finished() {
                age_ms = age_ms.max(now_ms().saturating_sub(self.recovery_point_ms()?));
                steps::rest(Duration::from_millis(100));
            }
            writing.join().expect("writing does not panic").map(|_| age_ms as f64 / 1000.0)
        })
    }

    fn await_catch_up(&self, archiver: &mut Process) -> Result<(), String> {
        let (began, wanted_ms) = (steps::now(), now_ms());
        while self.recovery_point_ms()? < wanted_ms {
            if archiver.has_succeeded().is_some() || began.elapsed() > CATCH_UP_MAX {
                return Err(format!(
                    "the archive is behind; see archiver/output.log in {}",
                    self.directory.display()
                ));
            }
            steps::rest(Duration::from_millis(200));
        }
        Ok(())
    }

    /// The end of the last recovery window, or 0 if there is none.
    fn recovery_point_ms(&self) -> Result<u64, String> {
        Ok(self.list("archive")?.iter().filter_map(|item| item["to_ms"].as_u64()).max().unwrap_or(0))
    }

    fn list(&self, location: &str) -> Result<Vec<Value>, String> {
        let mut command = Command::new(self.programs.join("kritactl"));
        let output =
            command.current_dir(&self.directory).args(["backup", "list", location, "-o", "json"]).output();
        let output = output.map_err(|error| format!("cannot run kritactl: {error}"))?;
        Ok(serde_json::Deserializer::from_slice(&output.stdout).into_iter().map_while(Result::ok).collect())
    }
}

fn backup_command(kritactl: &Path, servers: &Servers, words: &[&str]) -> Command {
    let mut command = Command::new(kritactl);
    command.args(&servers.client_arguments).arg("backup").args(words);
    command
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
