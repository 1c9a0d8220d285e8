//! `cargo xtask compare --steady`: measures sustained throughput. Each target runs alone for several minutes, and the
//! table compares its last ten seconds with its first.

#![allow(clippy::disallowed_methods, reason = "it writes a real CSV file")]

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use krita_plot::{Sample, Series, Workload};
use serde_json::{Value, json};

use super::Target;

/// The length of one interval, in seconds.
pub(super) const INTERVAL_SECONDS: u32 = 10;

/// The results of one target under one workload.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Steady {
    pub(super) operation: String,
    pub(super) clients: u32,
    pub(super) target: Target,
    /// The intervals in time order; never empty.
    pub(super) intervals: Vec<Interval>,
}

/// The results of one interval.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Interval {
    pub(super) per_second: f64,
    pub(super) p99_us: f64,
    disk_bytes: f64,
}

impl Interval {
    #[cfg(test)]
    pub(super) fn plain(per_second: f64, p99_us: f64) -> Self {
        Self { per_second, p99_us, disk_bytes: 4.0 }
    }

    /// Parses a result of krita-bench.
    pub(super) fn of(result: &Value) -> Result<Self, String> {
        if result.get("values_wrong") != Some(&json!(0)) {
            return Err(format!("reads returned wrong values: {result}"));
        }
        let metric = |name| result.get(name).and_then(Value::as_f64);
        let missing = || format!("krita-bench gave no rate: {result}");
        Ok(Self {
            per_second: metric("ops_per_second").ok_or_else(missing)?,
            p99_us: metric("p99_us").ok_or_else(missing)?,
            disk_bytes: metric("disk_bytes_per_user_byte").unwrap_or(f64::NAN),
        })
    }
}

impl Steady {
    fn ends(&self) -> (Interval, Interval) {
        (self.intervals[0], self.intervals[self.intervals.len() - 1])
    }

    fn mean(&self, of: fn(&Interval) -> f64) -> f64 {
        self.intervals.iter().map(of).sum::<f64>() / self.intervals.len() as f64
    }
}

/// Prints the results as a table.
pub(super) fn print_table(all: &[Steady]) {
    let header = [
        "operation",
        "clients",
        "target",
        "mean",
        "first 10s",
        "last 10s",
        "kept",
        "p99 us first",
        "last",
        "disk/user B",
    ];
    let cells = all.iter().map(|steady| {
        let (first, last) = steady.ends();
        vec![
            steady.operation.clone(),
            steady.clients.to_string(),
            steady.target.name().to_owned(),
            format!("{:.0}", steady.mean(|interval| interval.per_second)),
            format!("{:.0}", first.per_second),
            format!("{:.0}", last.per_second),
            format!("{:.0}%", 100.0 * last.per_second / first.per_second),
            format!("{:.0}", first.p99_us),
            format!("{:.0}", last.p99_us),
            format!("{:.1}", steady.mean(|interval| interval.disk_bytes)),
        ]
    });
    println!("{}", crate::table::format(&header, cells));
}

/// Returns the results of every interval as JSON.
pub(super) fn json(all: &[Steady]) -> Value {
    let of = |steady: &Steady| {
        let intervals = steady.intervals.iter().map(|interval| {
            json!({
                "ops_per_second": interval.per_second,
                "p99_us": interval.p99_us,
                "disk_bytes_per_user_byte": interval.disk_bytes,
            })
        });
        json!({
            "operation": steady.operation,
            "clients": steady.clients,
            "target": steady.target.name(),
            "stretch_seconds": INTERVAL_SECONDS,
            "stretches": intervals.collect::<Vec<_>>(),
        })
    };
    all.iter().map(of).collect()
}

/// Writes every interval as a row of a CSV file.
pub(super) fn write_csv(path: &Path, all: &[Steady]) -> Result<(), String> {
    let mut text =
        "operation,clients,target,second,ops_per_second,p99_us,disk_bytes_per_user_byte\n".to_owned();
    for steady in all {
        let (operation, clients, target) = (&steady.operation, steady.clients, steady.target.name());
        for (number, interval) in (0..).zip(&steady.intervals) {
            let second: u32 = number * INTERVAL_SECONDS;
            let Interval { per_second, p99_us, disk_bytes } = interval;
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "{operation},{clients},{target},{second},{per_second:.0},{p99_us:.0},{disk_bytes:.2}"
            );
        }
    }
    std::fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Draws the results as a PNG.
pub(super) fn chart(heading: &str, all: &[Steady]) -> Result<Vec<u8>, String> {
    let targets: BTreeSet<Target> = all.iter().map(|steady| steady.target).collect();
    let legend: Vec<_> = targets.iter().map(|target| (target.name(), target.color())).collect();
    krita_plot::timeline(heading, &legend, &workloads(all))
}

/// Groups the results by operation and number of clients.
fn workloads(all: &[Steady]) -> Vec<Workload<'static>> {
    let minutes = |intervals: usize| intervals as f64 * f64::from(INTERVAL_SECONDS) / 60.0;
    let mut rows: Vec<Workload<'_>> = Vec::new();
    for Steady { operation, clients, target, intervals } in all {
        let title = format!("{operation}, {clients} clients");
        let position = rows.iter().position(|row| row.title == title).unwrap_or_else(|| {
            rows.push(Workload { title, minutes: 0.0, series: Vec::new() });
            rows.len() - 1
        });
        let samples = intervals.iter().enumerate().map(|(number, &Interval { per_second, p99_us, .. })| {
            Sample { x: minutes(number), per_second, p99_us }
        });
        let row = &mut rows[position];
        row.minutes = row.minutes.max(minutes(intervals.len()));
        row.series.push(Series { name: target.name(), color: target.color(), samples: samples.collect() });
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_rejected_if_it_lacks_a_rate_or_has_wrong_reads() {
        let result = |wrong: u64| json!({ "ops_per_second": 50.0, "p99_us": 7, "values_wrong": wrong });
        let interval = Interval::of(&result(0)).unwrap();
        assert_eq!((interval.per_second, interval.p99_us, interval.disk_bytes.is_nan()), (50.0, 7.0, true));
        assert!(Interval::of(&result(1)).is_err());
        assert!(Interval::of(&json!({ "values_wrong": 0 })).is_err());
    }

    #[test]
    fn chart_has_one_row_per_number_of_clients() {
        let steady = |(clients, target)| Steady {
            operation: "put".to_owned(),
            clients,
            target,
            intervals: vec![Interval::plain(9_000.0, 8e3); 60],
        };
        let rows = workloads(&[(64, Target::Krita), (64, Target::Etcd), (256, Target::Krita)].map(steady));
        let shapes: Vec<_> = rows.iter().map(|row| (row.series.len(), row.minutes)).collect();
        assert_eq!(shapes, [(2, 10.0), (1, 10.0)]);
    }

    #[test]
    fn json_lists_every_interval() {
        let interval = |per_second| Interval::plain(per_second, 5.0);
        let intervals = vec![interval(200.0), interval(100.0)];
        let steady = Steady { operation: "put".to_owned(), clients: 64, target: Target::Etcd, intervals };
        assert_eq!(steady.mean(|interval| interval.per_second), 150.0);
        let json = json(&[steady]);
        assert_eq!(json[0]["stretches"][1]["ops_per_second"], 100.0);
    }
}
