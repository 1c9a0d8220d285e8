//! `cargo xtask curves`: measures how Krita scales with clients, value size, shards, keys and nodes. Each curve varies
//! one parameter and takes the others from `BASELINE`. It becomes a chart in `docs/images/`. The results also go into
//! one CSV table, from which the charts can be redrawn.
//!
//! All nodes and the load generator share this machine, so the curves show how the cost grows, not what several
//! machines would achieve.

#![allow(clippy::disallowed_methods, reason = "it starts real servers and writes real files")]

mod plan;
mod table;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use krita_plot::{Sample, Series, color};
use serde_json::{Value, json};

use crate::servers::{Bench, Krita, Load, ServerOptions, Servers};
use crate::steps;
use plan::{Curve, Setting};
use table::{OPERATIONS, Row};

/// Each cluster gets its own ports, so that leftover connections to the previous cluster cannot interfere.
const PORTS_EACH: u16 = 5;

/// The options of `cargo xtask curves`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Only these curves.
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<Curve>,
    /// The duration of each run.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// The maximum number of points per curve. The first and last are always measured.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    points: Option<u32>,
    /// The largest number of keys in the data curve. Ten million keys take minutes to load, and up to 20 GB.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(10_000..=50_000_000))]
    keys_max: u64,
    /// Also write the results to this file, keeping its results for other curves.
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Draw charts from the results in this file; measure nothing.
    #[arg(long, value_name = "FILE", conflicts_with = "csv")]
    from: Option<PathBuf>,
    /// The directory for the charts [default: docs/images/].
    #[arg(long, value_name = "FOLDER")]
    pictures: Option<PathBuf>,
    #[command(flatten)]
    server_options: ServerOptions,
}

/// Measures and draws the curves. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let done = match &options.from {
        Some(file) => read(file).and_then(|rows| draw(root, options, &rows)),
        None => measure(root, options),
    };
    done.inspect_err(|reason| eprintln!("{reason}")).is_ok()
}

fn chosen(options: &Options) -> impl Iterator<Item = Curve> {
    Curve::ALL.into_iter().filter(|curve| options.only.is_empty() || options.only.contains(curve))
}

fn read(file: &Path) -> Result<Vec<Row>, String> {
    let text =
        fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    table::parse(&text).map_err(|error| format!("{}: {error}", file.display()))
}

/// Draws the chosen curves that have rows.
fn draw(root: &Path, options: &Options, rows: &[Row]) -> Result<(), String> {
    let folder = options.pictures.clone().unwrap_or_else(|| root.join("docs/images"));
    for curve in chosen(options) {
        let rows: Vec<Row> = rows.iter().filter(|row| row.curve == curve).copied().collect();
        if rows.is_empty() {
            continue;
        }
        let path = folder.join(format!("curve_{}.png", curve.name()));
        let png = chart(curve, &rows)?;
        fs::write(&path, png).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        eprintln!("drew {}", path.display());
    }
    Ok(())
}

/// Draws the rows of one curve as a PNG.
fn chart(curve: Curve, rows: &[Row]) -> Result<Vec<u8>, String> {
    let points: BTreeSet<u64> = rows.iter().map(|row| row.x).collect();
    let ticks: Vec<_> = points.into_iter().map(|x| (curve.position(x), curve.label(x))).collect();
    let series = OPERATIONS.into_iter().zip([color::VERMILION, color::BLUE]).map(|(name, color)| {
        let mut samples: Vec<Sample> = rows
            .iter()
            .filter(|row| row.operation == name)
            .map(|row| Sample { x: curve.position(row.x), per_second: row.per_second, p99_us: row.p99_us })
            .collect();
        samples.sort_by(|a, b| a.x.total_cmp(&b.x));
        Series { name, color, samples }
    });
    krita_plot::curve(&curve.conditions(), curve.axis(), &ticks, &series.collect::<Vec<_>>())
}

/// Measures the curves. Each is saved and drawn as soon as it is complete, so that a later failure does not lose it.
fn measure(root: &Path, options: &Options) -> Result<(), String> {
    let programs = options.server_options.programs(root)?;
    let directory = options.server_options.empty_directory(root, "curves")?;
    let bench = Bench::new(&programs, &directory);
    let mut runner = CurveRunner { options, programs, directory, bench, clusters: 0 };
    let mut rows = match &options.csv {
        Some(file) if file.exists() => read(file)?,
        Some(_) | None => Vec::new(),
    };
    let mut failures = Vec::new();
    for curve in chosen(options) {
        let (measured, failure) = runner.curve(curve);
        failures.extend(failure);
        if measured.is_empty() {
            continue;
        }
        print!("{}", table::text(&measured));
        draw(root, options, &measured)?;
        rows.retain(|row| row.curve != curve);
        rows.extend(measured);
        if let Some(file) = &options.csv {
            fs::write(file, table::text(&rows))
                .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
        }
    }
    let _erased = fs::remove_dir_all(&runner.directory);
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

struct CurveRunner<'a> {
    options: &'a Options,
    programs: PathBuf,
    directory: PathBuf,
    bench: Bench,
    /// The number of clusters started so far.
    clusters: u16,
}

/// A running cluster, and the state of its data.
struct Running {
    servers: Servers,
    setting: Setting,
    folder: PathBuf,
    is_loaded: bool,
}

impl CurveRunner<'_> {
    /// Measures a curve up to its first failure. Returns the rows and that failure.
    fn curve(&mut self, curve: Curve) -> (Vec<Row>, Option<String>) {
        let mut rows = Vec::new();
        let mut running: Option<Running> = None;
        for x in plan::thinned(&curve.points(self.options.keys_max), self.options.points) {
            eprintln!("{}: {}", curve.name(), curve.label(x));
            let done = self.point(curve, x, &mut running, &mut rows);
            if let Err(reason) = done {
                return (rows, Some(format!("{} at {}: {reason}", curve.name(), curve.label(x))));
            }
        }
        (rows, None)
    }

    fn point(
        &mut self,
        curve: Curve,
        x: u64,
        running: &mut Option<Running>,
        rows: &mut Vec<Row>,
    ) -> Result<(), String> {
        let setting = curve.setting(x);
        let is_reusable = |running: &Running| running.setting.has_cluster_of(setting);
        let mut cluster = match running.take() {
            Some(same) if is_reusable(&same) => same,
            other => {
                if let Some(Running { servers, folder, .. }) = other {
                    drop(servers);
                    let _erased = fs::remove_dir_all(folder);
                }
                self.start(setting)?
            }
        };
        cluster.is_loaded &= cluster.setting.has_data_of(setting);
        cluster.setting = setting;
        for operation in OPERATIONS {
            let load = Load {
                value_size: setting.value_size,
                keys: setting.keys,
                loads: !cluster.is_loaded,
                warm_up: setting.warm_up(),
                seconds: self.options.seconds,
                ..Load::new(operation, setting.clients)
            };
            let result = self.bench.run(&cluster.servers, load)?;
            cluster.is_loaded = true;
            rows.push(row(curve, x, operation, &result)?);
        }
        *running = Some(cluster);
        Ok(())
    }

    fn start(&mut self, setting: Setting) -> Result<Running, String> {
        let folder = self.directory.join(format!("cluster{}", self.clusters));
        let server_options = &self.options.server_options;
        let port = server_options.base_port + self.clusters * PORTS_EACH;
        self.clusters += 1;
        let krita = Krita { nodes: setting.nodes, shards: Some(setting.shards), segment: "64MiB" };
        let servers = krita.start(&folder, &self.programs, port, server_options)?;
        steps::rest(setting.balancing_time());
        Ok(Running { servers, setting, folder, is_loaded: false })
    }
}

/// Converts a result of krita-bench into a row.
fn row(curve: Curve, x: u64, operation: &'static str, result: &Value) -> Result<Row, String> {
    if result.get("values_wrong") != Some(&json!(0)) {
        return Err(format!("reads returned wrong values: {result}"));
    }
    if let Some(errors) = result.get("errors").and_then(Value::as_object).filter(|it| !it.is_empty()) {
        eprintln!("{operation}: errors: {}", json!(errors));
    }
    let metric = |name: &str| result.get(name).and_then(Value::as_f64);
    match (metric("ops_per_second"), metric("p99_us")) {
        (Some(per_second), Some(p99_us)) if per_second > 0.0 => {
            Ok(Row { curve, x, operation, per_second, p99_us, cpu_us: metric("server_cpu_us_per_op") })
        }
        _ => Err(format!("no {operation} ended in time")),
    }
}
