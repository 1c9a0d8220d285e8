//! The command line of `krita-bench`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Parser, ValueEnum};
use krita_cli::connection::{ConnectionArguments, PROFILE_HELP};
use kritaclient::profile::DEMO_FOLDER;

use crate::Failure;
use crate::accounts::Method;
use crate::keys::Distribution;
use crate::pace::{Arrivals, Step, parse_rate};
use crate::sizes::Sizes;
use crate::values::{KEY_BYTES_MIN, VALUE_BYTES_MIN};
use crate::workload::Workload;

/// The longest key that Krita accepts.
const KEY_BYTES_MAX: u32 = 4096;

/// The longest value that a workload may write.
const VALUE_BYTES_MAX: u32 = 1 << 20;

/// The most steps in a schedule.
const STEPS_MAX: usize = 1_000;

/// Measure the throughput and latency of a database, and verify every value that is read.
#[derive(Parser, Clone, Debug)]
#[command(name = "krita-bench", version, after_help = PROFILE_HELP)]
pub struct Arguments {
    /// Choose the workload to run. The scenarios watch, lock-handover, mass-expiry, queries, queue, scans, split,
    /// checkout, tpcc and noisy-tenant have their own --help.
    #[arg(value_enum)]
    pub workload: Workload,
    /// Choose the database and protocol to test.
    #[arg(long, value_enum, default_value_t = TargetName::Krita)]
    pub target: TargetName,
    /// Choose how the pay and add workloads change balances (default: add on Krita, read-modify-write on etcd).
    #[arg(long, value_enum)]
    pub method: Option<Method>,
    /// Always lock the balances of read-modify-write when reading them. REST and gRPC do so anyway.
    #[arg(long)]
    pub for_update: bool,
    /// Use HTTP/2, on which the clients can share connections. Requires the target krita-rest.
    #[arg(long)]
    pub http2: bool,
    /// Give the puts of the put workload a TTL of this many seconds. On etcd, they share one lease per thread.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=31_536_000))]
    pub ttl: Option<u64>,
    /// Send a new Idempotency-Key with each put of the put workload. Requires the target krita-rest.
    #[arg(long)]
    pub idempotency_keys: bool,
    /// Send this Krita-Idempotency-Scope with each key.
    #[arg(long, requires = "idempotency_keys", value_parser = ["token", "key"], value_name = "SCOPE")]
    pub idempotency_scope: Option<String>,
    /// Follow routing hints, and send each call for one key to the core that leads its shard. Requires the target
    /// krita-grpc or krita-rest.
    #[arg(long)]
    pub follow_hints: bool,
    /// Connect to these etcd, NATS or Redis nodes (comma-separated).
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    pub endpoints: Vec<String>,
    /// Run once with each of these numbers of concurrent clients (comma-separated).
    #[arg(long, value_delimiter = ',', default_value = "1,64,256",
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: Vec<u32>,
    /// Keep this many operations in flight per client.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub pipeline: u32,
    /// Share this many connections among the clients (default: one per client). The native target opens at least one
    /// per server core.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub connections: Option<u32>,
    /// Run the clients on this many threads.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub threads: u32,
    /// Start this many operations per second in total, however slow the responses are (open loop).
    #[arg(long, value_parser = parse_rate, group = "rates")]
    pub rate: Option<f64>,
    /// The other options of an open loop.
    #[command(flatten)]
    pub open_loop: OpenLoopArguments,
    /// Choose how operations are spaced with --rate.
    #[arg(long, value_enum, default_value_t = Arrivals::Constant)]
    pub arrivals: Arrivals,
    /// Measure for this many seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub seconds: u32,
    /// Run for this many seconds before measuring.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(0..=3_600))]
    pub warm_up: u32,
    /// Use this many keys.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2..=50_000_000))]
    pub keys: u64,
    /// Choose the key distribution (default: depends on the workload).
    #[arg(long, value_enum)]
    pub distribution: Option<Distribution>,
    /// Set the key size in bytes: a number, uniform:MIN-MAX, or SIZE*WEIGHT,SIZE*WEIGHT.
    #[arg(long, default_value = "14")]
    pub key_size: Sizes,
    /// Set the value size in bytes, in the same formats as --key-size.
    #[arg(long, default_value = "100", visible_alias = "value-bytes")]
    pub value_size: Sizes,
    /// Read between 1 and this many items per scan.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub scan_items: u32,
    /// Put this many operations in each batch.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub batch_size: u32,
    /// Skip loading the keys, and use the existing ones.
    #[arg(long)]
    pub no_load: bool,
    /// Report the CPU, memory and disk use of these server processes (default: the demo in this directory).
    #[arg(long, value_delimiter = ',')]
    pub server_pids: Vec<u32>,
    /// Count the flushes of this block device, named as in /proc/diskstats. The count includes all processes.
    #[arg(long, value_name = "DEVICE")]
    pub flush_device: Option<String>,
    /// Choose the output format.
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    pub output: Output,
    /// Write each second's latency histogram to this file, as an HdrHistogram log.
    #[arg(long, value_name = "FILE")]
    pub hdr_log: Option<PathBuf>,
    /// Write an SVG chart of latency percentiles and throughput over time.
    #[arg(long, value_name = "FILE.svg")]
    pub plot: Option<PathBuf>,
    /// Do not print a progress line every second.
    #[arg(short, long)]
    pub quiet: bool,
    // Last, because its help heading also applies to every field after it.
    /// Connection settings for Krita.
    #[command(flatten)]
    pub connection: ConnectionArguments,
}

/// The schedule of an open loop, and the limits of its operations.
#[derive(clap::Args, Clone, Debug)]
pub struct OpenLoopArguments {
    /// Run at these rates in turn (comma-separated), instead of --rate and --seconds. The warm-up has the first rate.
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "RATE:SECONDS",
        group = "rates",
        conflicts_with = "seconds"
    )]
    pub schedule: Vec<Step>,
    /// Count an operation as timely if it succeeds within this time from its scheduled start. Operations then do not
    /// wait for a free client, and are not retried.
    #[arg(long, value_name = "MS", requires = "rates", value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pub deadline_ms: Option<u64>,
    /// Send this timeout to the database (default: the deadline).
    #[arg(long, value_name = "MS", requires = "deadline_ms", value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pub timeout_ms: Option<u64>,
    /// Cancel an operation at its deadline.
    #[arg(long, requires = "deadline_ms")]
    pub cancel: bool,
    /// Retry until the timeout, with backoff and the delay that the database suggests.
    #[arg(long, requires = "deadline_ms")]
    pub retry: bool,
    /// Keep at most this many operations with a deadline in flight, and count the others as not sent.
    #[arg(long, default_value_t = 20_000, requires = "deadline_ms")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub in_flight: u32,
}

impl OpenLoopArguments {
    /// The time within which an operation is timely.
    pub fn deadline(&self) -> Option<Duration> {
        self.deadline_ms.map(Duration::from_millis)
    }
}

/// The database and protocol under test.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum TargetName {
    /// Krita over its native protocol.
    Krita,
    /// Krita over gRPC.
    KritaGrpc,
    /// Krita over REST.
    KritaRest,
    /// etcd over gRPC.
    Etcd,
    /// NATS JetStream.
    Nats,
    /// Redis over RESP.
    Redis,
}

impl TargetName {
    /// Whether the target is Krita, over any protocol.
    pub fn is_krita(self) -> bool {
        match self {
            Self::Krita | Self::KritaGrpc | Self::KritaRest => true,
            Self::Etcd | Self::Nats | Self::Redis => false,
        }
    }
}

/// Choose the output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Output {
    /// A human-readable table.
    #[value(alias = "text")]
    Table,
    /// One JSON document.
    Json,
}

/// The value of an option, as results and messages show it.
pub(crate) trait Named: ValueEnum {
    /// The value's name on the command line.
    fn name(&self) -> String {
        self.to_possible_value().expect("no value is hidden").get_name().to_owned()
    }
}

impl<T: ValueEnum> Named for T {}

impl Arguments {
    /// Checks the constraints that clap cannot express.
    ///
    /// # Errors
    /// An option is out of range, or conflicts with another.
    pub fn check(&self) -> Result<(), Failure> {
        self.key_size.within(KEY_BYTES_MIN, KEY_BYTES_MAX, "keys").map_err(Failure::new)?;
        self.value_size.within(VALUE_BYTES_MIN, VALUE_BYTES_MAX, "values").map_err(Failure::new)?;
        if self.target == TargetName::Redis && self.workload.mix().iter().any(|(it, _)| it.name() == "scan") {
            return Err(Failure::new(
                "cannot run this workload on Redis: it has no ordered scan; choose another",
            ));
        }
        let is_transfer = self.workload == Workload::Transfer;
        if is_transfer && matches!(self.target, TargetName::Redis | TargetName::Nats) {
            return Err(Failure::new("the transfer workload supports only Krita and etcd"));
        }
        if !self.target.is_krita() && self.endpoints.is_empty() {
            return Err(Failure::new("this target requires --endpoints host:port,host:port"));
        }
        let has_ttls =
            self.workload == Workload::Put && matches!(self.target, TargetName::Krita | TargetName::Etcd);
        if self.ttl.is_some() && !has_ttls {
            return Err(Failure::new("--ttl requires the put workload, and the target krita or etcd"));
        }
        if self.idempotency_keys && (self.workload != Workload::Put || self.target != TargetName::KritaRest) {
            return Err(Failure::new(
                "--idempotency-keys requires the put workload, and the target krita-rest",
            ));
        }
        if self.follow_hints && !matches!(self.target, TargetName::KritaGrpc | TargetName::KritaRest) {
            return Err(Failure::new("--follow-hints requires the target krita-grpc or krita-rest"));
        }
        if self.keys < u64::from(self.threads) {
            return Err(Failure::new("--keys must be at least --threads"));
        }
        if self.http2 && (self.target != TargetName::KritaRest || self.follow_hints) {
            return Err(Failure::new("--http2 requires the target krita-rest, without --follow-hints"));
        }
        if self.for_update && !(self.target.is_krita() && self.method() == Method::ReadModifyWrite) {
            return Err(Failure::new("--for-update requires Krita, and --method read-modify-write"));
        }
        if self.workload.uses_store() && (!self.target.is_krita() || self.method.is_some()) {
            let name = self.workload.name();
            return Err(Failure::new(format!("the {name} workload supports only Krita, and no --method")));
        }
        if self.open_loop.schedule.len() > STEPS_MAX {
            return Err(Failure::new(format!("--schedule must have at most {STEPS_MAX} steps")));
        }
        self.check_payments()
    }

    fn check_payments(&self) -> Result<(), Failure> {
        let name = self.workload.name();
        let Some(pattern) = self.workload.pattern() else {
            let message = format!("cannot use --method with the {name} workload: it changes no balances");
            return self.method.map_or(Ok(()), |_| Err(Failure::new(message)));
        };
        if matches!(self.target, TargetName::Redis | TargetName::Nats) {
            return Err(Failure::new(format!("the {name} workload supports only Krita and etcd")));
        }
        if self.target == TargetName::Etcd && self.method() == Method::Add {
            return Err(Failure::new("cannot use --method add on etcd: it has no atomic add"));
        }
        if self.distribution() == Distribution::HotShard {
            return Err(Failure::new(format!(
                "cannot use --distribution hot-shard with the {name} workload"
            )));
        }
        let keys_min = pattern.hot_accounts() + u64::from(pattern.payers_needed());
        match self.keys < keys_min {
            true => Err(Failure::new(format!("--keys must be at least {keys_min} for the {name} workload"))),
            false => Ok(()),
        }
    }

    /// Returns the measured steps of an open loop. A closed loop has none.
    pub fn steps(&self) -> Vec<Step> {
        self.rate.map_or_else(
            || self.open_loop.schedule.clone(),
            |rate| vec![Step { rate, seconds: self.seconds }],
        )
    }

    /// Returns the length of the measured period.
    pub fn measured_seconds(&self) -> u32 {
        self.steps().iter().map(|step| step.seconds).reduce(u32::saturating_add).unwrap_or(self.seconds)
    }

    /// Returns the method by which payments change balances.
    pub fn method(&self) -> Method {
        self.method.unwrap_or(if self.target.is_krita() { Method::Add } else { Method::ReadModifyWrite })
    }

    /// Returns the distribution from which keys are chosen.
    pub fn distribution(&self) -> Distribution {
        self.distribution.unwrap_or_else(|| self.workload.distribution())
    }

    /// Returns the servers' process ids: those of `--server-pids`, or else those of the demo in this directory. If
    /// there are none, the servers' resource use is not reported.
    ///
    /// # Errors
    /// One of the demo's pid files is invalid.
    pub fn pids(&self) -> Result<Vec<u32>, Failure> {
        if !self.server_pids.is_empty() || !self.target.is_krita() {
            return Ok(self.server_pids.clone());
        }
        let Ok(folders) = std::fs::read_dir(Path::new(DEMO_FOLDER)) else { return Ok(Vec::new()) };
        let mut pids = Vec::new();
        for folder in folders.flatten() {
            let Ok(text) = std::fs::read_to_string(folder.path().join("kritad.pid")) else { continue };
            let pid = text.trim().parse();
            let invalid = |_| {
                Failure::new(format!("{}/kritad.pid does not contain a process id", folder.path().display()))
            };
            pids.push(pid.map_err(invalid)?);
        }
        // A demo that has stopped leaves its pid files behind.
        pids.retain(|pid| Path::new(&format!("/proc/{pid}")).exists());
        Ok(pids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(line: &str) -> Arguments {
        Arguments::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{error}"))
    }

    #[test]
    fn every_file_and_directory_argument_is_checked_as_a_path() {
        let mut commands = vec![Arguments::command(), crate::scenarios::Arguments::command()];
        while let Some(command) = commands.pop() {
            for argument in command.get_arguments() {
                let mut names = argument.get_value_names().unwrap_or_default().iter();
                let is_path = names
                    .any(|name| ["FILE", "DIR", "FOLDER", "PATH"].iter().any(|word| name.contains(word)));
                assert_eq!(krita_cli::paths::is_path(argument), is_path, "{}", argument.get_id());
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn open_loop_options_require_one_source_of_rates() {
        assert_eq!(
            parse("krita-bench put --schedule 90:2,5:3 --deadline-ms 9 --cancel").measured_seconds(),
            5
        );
        for options in [
            "--deadline-ms 9",
            "--rate 1 --retry",
            "--rate 1 --schedule 1:1",
            "--schedule 1:1 --seconds 1",
            "--schedule 1:0",
        ] {
            assert!(
                Arguments::try_parse_from(format!("krita-bench put {options}").split(' ')).is_err(),
                "{options}"
            );
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
        let line = "krita-bench --clients 1,64,256 --seconds 10 --value-size uniform:16-200 ycsb-a -o json";
        let arguments = parse(line);
        assert_eq!((&arguments.clients[..], arguments.output), (&[1, 64, 256][..], Output::Json));
        assert_eq!(arguments.distribution(), Distribution::Zipfian);
        arguments.check().unwrap();
        assert_eq!(parse("krita-bench put --distribution hot-shard").distribution(), Distribution::HotShard);
        for (line, reason) in [
            ("krita-bench put --value-size 8", "values must be"),
            ("krita-bench put --key-size 5000", "keys must be"),
            ("krita-bench ycsb-e --target redis --endpoints a:1", "no ordered scan"),
            ("krita-bench put --method add", "changes no balances"),
            ("krita-bench pay --method add --target etcd --endpoints a:1", "no atomic add"),
            ("krita-bench pay-merchant-fee --keys 2", "at least 3"),
            ("krita-bench put --target etcd", "--endpoints"),
            ("krita-bench jobs --target etcd --endpoints a:1", "only Krita"),
            ("krita-bench add --for-update", "read-modify-write"),
            ("krita-bench put --http2", "krita-rest"),
        ] {
            let failure = parse(line).check().unwrap_err();
            assert!(failure.0.contains(reason), "{line}: {failure}");
        }
    }
}
