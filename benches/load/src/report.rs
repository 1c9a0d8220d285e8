//! The output formats: a progress line per second, a table, JSON and a histogram log.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use krita_cli::note;
use serde_json::{Map, Value, json};

use crate::Failure;
use crate::arguments::{Arguments, Named};
use crate::servers::Sample;
use crate::tally::Tally;
use crate::timeline::Timeline;
use crate::workload::Operation;

/// The results of the run with one number of clients.
#[derive(Clone, Debug)]
pub struct Row {
    /// The number of clients.
    pub clients: u32,
    /// The length of the measured period.
    pub elapsed: Duration,
    /// The counts and latencies of that period.
    pub tally: Tally,
    /// The operations of an open loop that were due at the end, but had not started.
    pub backlog: u64,
    /// The results of an open loop with a deadline.
    pub timeline: Option<Timeline>,
    /// The throughput in each second.
    pub per_second: Vec<f64>,
    /// The servers' counters at the start of the period.
    pub before: Sample,
    /// The servers' counters at the end of the period.
    pub after: Sample,
    /// The servers' peak resident memory, in bytes.
    pub memory_max: Option<u64>,
}

impl Row {
    /// Operations per second.
    pub fn rate(&self) -> f64 {
        // Exact up to 2^53 operations.
        self.tally.operations as f64 / self.elapsed.as_secs_f64()
    }

    /// The CPU time of all servers per operation, in microseconds.
    pub fn cpu_us(&self) -> Option<f64> {
        let spent = self.after.cpu_time?.saturating_sub(self.before.cpu_time?);
        self.per_operation(spent.as_secs_f64() * 1e6)
    }

    fn per_operation(&self, amount: f64) -> Option<f64> {
        (self.tally.operations > 0).then(|| amount / self.tally.operations as f64)
    }

    /// Flushes of the device per second.
    pub fn flushes_per_second(&self) -> Option<f64> {
        let flushes = self.after.flushes?.saturating_sub(self.before.flushes?);
        Some(flushes as f64 / self.elapsed.as_secs_f64())
    }

    /// Bytes that all servers wrote to disk, per byte of acknowledged keys and values.
    pub fn disk_bytes_per_user_byte(&self) -> Option<f64> {
        let written = self.after.disk_written?.saturating_sub(self.before.disk_written?);
        let user = self.tally.bytes_written;
        (user > 0).then(|| written as f64 / user as f64)
    }
}

fn format_or_dash(number: Option<f64>, digits: usize) -> String {
    number.map_or_else(|| "-".to_owned(), |number| format!("{number:.digits$}"))
}

/// Writes one row of the table. The first row is preceded by the header.
///
/// # Errors
/// The output cannot be written.
pub fn table(out: &mut impl Write, row: &Row, is_first: bool, arguments: &Arguments) -> io::Result<()> {
    if is_first {
        let rates: Vec<String> = arguments.steps().iter().map(|step| step.rate.to_string()).collect();
        writeln!(
            out,
            "{} on {}{}: {} keys, key size {}, value size {}, {:?}, pipelining {}, {}, {} s each",
            match arguments.workload.pattern() {
                Some(_) => format!("{} by {}", arguments.workload.name(), arguments.method().name()),
                None => arguments.workload.name(),
            },
            arguments.target.name(),
            if arguments.follow_hints { " with routing hints" } else { "" },
            arguments.keys,
            arguments.key_size,
            arguments.value_size,
            arguments.distribution(),
            arguments.pipeline,
            if rates.is_empty() {
                "closed loop".to_owned()
            } else {
                format!("{} per second", rates.join(" then "))
            },
            arguments.measured_seconds()
        )?;
        writeln!(
            out,
            "{:>7}  {:>9}  {:>8}  {:>8}  {:>8}  {:>8}  {:>7}  {:>9}  {:>9}  {:>10}  {:>8}",
            "clients",
            "ops/s",
            "p50 us",
            "p99 us",
            "p99.9 us",
            "max us",
            "errors",
            "CPU us/op",
            "flushes/s",
            "disk/user B",
            "MiB"
        )?;
    }
    let times = row.tally.times();
    writeln!(
        out,
        "{:>7}  {:>9.0}  {:>8}  {:>8}  {:>8}  {:>8}  {:>7}  {:>9}  {:>9}  {:>10}  {:>8}",
        row.clients,
        row.rate(),
        times.value_at_quantile(0.5),
        times.value_at_quantile(0.99),
        times.value_at_quantile(0.999),
        times.max(),
        row.tally.error_count(),
        format_or_dash(row.cpu_us(), 1),
        format_or_dash(row.flushes_per_second(), 0),
        format_or_dash(row.disk_bytes_per_user_byte(), 2),
        format_or_dash(row.memory_max.map(|bytes| bytes as f64 / f64::from(1 << 20)), 0),
    )?;
    if arguments.workload.mix().len() > 1 {
        for operation in Operation::ALL {
            let Some(times) = row.tally.times_of(operation) else { continue };
            writeln!(
                out,
                "         {:>17}: {} ops, p50 {} us, p99 {} us, p99.9 {} us",
                operation.name(),
                times.len(),
                times.value_at_quantile(0.5),
                times.value_at_quantile(0.99),
                times.value_at_quantile(0.999)
            )?;
        }
    }
    for (error, count) in &row.tally.errors {
        writeln!(out, "         {error}: {count}")?;
    }
    if row.tally.conflicts > 0 {
        writeln!(out, "         compare-and-swap conflicts: {}", row.tally.conflicts)?;
    }
    if row.backlog > 0 {
        writeln!(out, "         operations scheduled but not started: {}", row.backlog)?;
    }
    row.timeline.as_ref().map_or(Ok(()), |timeline| timeline.table(out))
}

/// Converts a print error to a failure. A closed pipe, as with `| head`, is not an error.
///
/// # Errors
/// Printing failed for another reason.
pub fn printed(result: io::Result<()>) -> Result<(), Failure> {
    match result {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::new(format!("cannot print the result: {error}")))
        }
        _ => Ok(()),
    }
}

/// Returns all results as one JSON document.
pub fn document(rows: &[Row], arguments: &Arguments) -> Value {
    let rows: Vec<Value> = rows.iter().map(|row| row_json(row, arguments)).collect();
    json!({
        "target": arguments.target.name(),
        "follow_hints": arguments.follow_hints,
        "operation": arguments.workload.name(),
        "method": arguments.workload.pattern().map(|_| arguments.method().name()),
        "keys": arguments.keys,
        "key_size": arguments.key_size.to_string(),
        "value_size": arguments.value_size.to_string(),
        "distribution": format!("{:?}", arguments.distribution()),
        "pipeline": arguments.pipeline,
        "threads": arguments.threads,
        "rate": arguments.rate,
        "deadline_ms": arguments.open_loop.deadline_ms,
        "seconds": arguments.measured_seconds(),
        "rows": rows,
    })
}

fn times_json(times: &Histogram<u64>) -> Map<String, Value> {
    let fields = [
        ("operations", json!(times.len())),
        ("p50_us", json!(times.value_at_quantile(0.5))),
        ("p90_us", json!(times.value_at_quantile(0.9))),
        ("p99_us", json!(times.value_at_quantile(0.99))),
        ("p999_us", json!(times.value_at_quantile(0.999))),
        ("max_us", json!(times.max())),
        ("mean_us", json!(times.mean())),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn row_json(row: &Row, arguments: &Arguments) -> Value {
    let kinds: Map<String, Value> = Operation::ALL
        .into_iter()
        .filter_map(|kind| {
            Some((kind.name().to_owned(), Value::Object(times_json(row.tally.times_of(kind)?))))
        })
        .collect();
    let mut fields = times_json(&row.tally.times());
    let more = json!({
        "target": arguments.target.name(),
        "operation": arguments.workload.name(),
        "clients": row.clients,
        "value_size": arguments.value_size.to_string(),
        "ops_per_second": row.rate(),
        "by_operation": kinds,
        "errors": row.tally.errors,
        "conflicts": row.tally.conflicts,
        "behind": row.backlog,
        "timeline": row.timeline.as_ref().map(Timeline::json),
        "values_checked": row.tally.checked,
        "values_wrong": row.tally.wrong(),
        "bytes_written": row.tally.bytes_written,
        "bytes_read": row.tally.bytes_read,
        "server_cpu_us_per_op": row.cpu_us(),
        "flushes_per_second": row.flushes_per_second(),
        "disk_bytes_per_user_byte": row.disk_bytes_per_user_byte(),
        "server_memory_bytes": row.memory_max,
    });
    if let Value::Object(more) = more {
        fields.extend(more);
    }
    Value::Object(fields)
}

/// Prints each second's progress line, and writes its histograms to the log.
pub struct Recorder {
    is_quiet: bool,
    log: Option<HistogramLog>,
}

struct HistogramLog {
    file: BufWriter<File>,
    started: SystemTime,
    begun: std::time::Instant,
}

impl Recorder {
    /// Creates the histogram log, if `--hdr-log` is set.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn start(arguments: &Arguments) -> Result<Self, Failure> {
        let log = match &arguments.hdr_log {
            None => None,
            Some(path) => {
                let file = File::create(path)
                    .map_err(|error| Failure::new(format!("cannot create {}: {error}", path.display())))?;
                let (started, begun) = (SystemTime::now(), std::time::Instant::now());
                let mut log = HistogramLog { file: BufWriter::new(file), started, begun };
                log.write_header()
                    .map_err(|error| Failure::new(format!("cannot write the histogram log: {error}")))?;
                Some(log)
            }
        };
        Ok(Self { is_quiet: arguments.quiet, log })
    }

    /// Prints the progress line for the last second. `second` is `None` during the warm-up.
    pub fn live(&self, clients: u32, second: Option<u32>, interval: &Tally) {
        if self.is_quiet {
            return;
        }
        let times = interval.times();
        let when = second.map_or_else(|| "warm-up".to_owned(), |second| format!("{second} s"));
        note::say(format_args!(
            "{clients:>5} clients  {when:>8}  {:>8} ops  p50 {:>6} us  p99 {:>7} us  max {:>8} us  {} errors",
            interval.operations,
            times.value_at_quantile(0.5),
            times.value_at_quantile(0.99),
            times.max(),
            interval.error_count()
        ));
    }

    /// Appends one second's histograms to the log.
    ///
    /// # Errors
    /// The log cannot be written.
    pub fn record(&mut self, clients: u32, took: Duration, interval: &Tally) -> Result<(), Failure> {
        let Some(log) = &mut self.log else { return Ok(()) };
        log.append(clients, took, interval)
            .map_err(|error| Failure::new(format!("cannot write the histogram log: {error}")))
    }
}

impl HistogramLog {
    fn write_header(&mut self) -> io::Result<()> {
        let since_epoch = self.started.duration_since(UNIX_EPOCH).unwrap_or_default();
        writeln!(self.file, "#krita-bench, times in milliseconds, tags: clients and operation")?;
        writeln!(self.file, "#[StartTime: {:.3} (seconds since epoch)]", since_epoch.as_secs_f64())?;
        self.file.flush()
    }

    fn append(&mut self, clients: u32, took: Duration, interval: &Tally) -> Result<(), String> {
        let from = self.begun.elapsed().saturating_sub(took);
        let mut serializer = V2DeflateSerializer::new();
        let mut builder = IntervalLogWriterBuilder::new();
        // The log reports each maximum in milliseconds. The default divisor assumes nanoseconds, but the histograms
        // hold microseconds.
        let builder = builder.with_max_value_divisor(1_000.0);
        let log = builder.begin_log_with(&mut self.file, &mut serializer);
        let mut log = log.map_err(|error| error.to_string())?;
        for operation in Operation::ALL {
            let Some(times) = interval.times_of(operation) else { continue };
            let tag = format!("{clients}-{}", operation.name());
            let tag = Tag::new(&tag).ok_or("a histogram tag contains an invalid character")?;
            log.write_histogram(times, from, took, Some(tag)).map_err(|error| error.to_string())?;
        }
        self.file.flush().map_err(|error| error.to_string())
    }
}
