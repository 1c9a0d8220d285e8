//! Runs a fixed list of cases in rounds, and computes ratios between their medians. `--hot-keys` and `--report` differ
//! only in their lists and tables.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Comparison, Options, Target, load};
use crate::servers::{Load, median};

pub(super) const CLIENTS: u64 = 64;
pub(super) const ADD: &str = "add";
pub(super) const READ_MODIFY_WRITE: &str = "read-modify-write";

/// The number of accounts of the payment workloads.
const ACCOUNTS: u64 = 10_000;

/// One run of a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Case {
    pub(super) target: Target,
    pub(super) workload: &'static str,
    /// How balances change; `None` if the workload has no accounts.
    pub(super) method: Option<&'static str>,
    pub(super) clients: u64,
    /// Connections that the clients share; `None` for the value of `--connections`.
    pub(super) connections: Option<u32>,
    pub(super) idempotency_scope: Option<&'static str>,
}

impl Case {
    pub(super) fn new(target: Target, workload: &'static str, clients: u64) -> Self {
        Self { target, workload, method: None, clients, connections: None, idempotency_scope: None }
    }

    pub(super) fn by(self, method: &'static str) -> Self {
        Self { method: Some(method), ..self }
    }
}

/// A case, and its results in all rounds.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) case: Case,
    pub(super) rates: Vec<f64>,
    pub(super) p99s_us: Vec<f64>,
    /// The servers' CPU time per operation. It is not measured for MongoDB and PostgreSQL.
    pub(super) cpu_times_us: Vec<f64>,
    pub(super) failed: u64,
}

impl Row {
    pub(super) fn new(case: Case) -> Self {
        Self { case, rates: Vec::new(), p99s_us: Vec::new(), cpu_times_us: Vec::new(), failed: 0 }
    }

    pub(super) fn add(&mut self, result: &Value) {
        self.rates.extend(result["ops_per_second"].as_f64());
        self.p99s_us.extend(result["p99_us"].as_f64());
        self.cpu_times_us.extend(result["server_cpu_us_per_op"].as_f64());
        let errors = result["errors"].as_object().into_iter().flat_map(|errors| errors.values());
        self.failed += errors.filter_map(Value::as_u64).sum::<u64>();
    }
}

/// What a ratio compares.
#[derive(Clone, Copy)]
pub(super) enum Metric {
    Rate,
    CpuTime,
}

/// The median of a case, divided by the highest median of its baselines.
pub(super) struct Ratio {
    pub(super) name: String,
    pub(super) metric: Metric,
    pub(super) case: Case,
    pub(super) baselines: Vec<Case>,
}

/// The cases of the selected targets, and their results so far.
pub(super) struct Rounds<'a> {
    options: &'a Options,
    rows: Vec<Row>,
    /// The databases that have their keys, and those that have their accounts (`true`).
    loaded: BTreeSet<(Target, bool)>,
}

impl<'a> Rounds<'a> {
    /// Each case runs once per round, in the order in which it first appears.
    pub(super) fn new(options: &'a Options, cases: impl IntoIterator<Item = Case>) -> Self {
        let mut rows: Vec<Row> = Vec::new();
        for case in cases {
            if options.targets.contains(&case.target) && rows.iter().all(|row| row.case != case) {
                rows.push(Row::new(case));
            }
        }
        Self { options, rows, loaded: BTreeSet::new() }
    }

    /// Runs every case once. Fails if a read is wrong, or if the balances do not match the acknowledged payments.
    pub(super) fn run(&mut self, comparison: &Comparison, round: u32, seconds: u32) -> Result<(), String> {
        for row in &mut self.rows {
            let Case { target, workload, method, clients, connections, idempotency_scope } = row.case;
            let by = method.map(|method| format!(" by {method}")).unwrap_or_default();
            eprintln!("round {round}: {} {workload}{by}, {clients} clients", target.name());
            let cluster = comparison.started.iter().find(|cluster| cluster.target == target);
            let cluster = cluster.expect("the target was started");
            let defaults = load(self.options, cluster);
            let load = Load {
                operation: workload,
                method,
                clients,
                connections: connections.or(defaults.connections),
                idempotency_scope,
                keys: if method.is_some() { ACCOUNTS } else { defaults.keys },
                // Loading for put-one-key writes nothing.
                loads: workload != "put-one-key" && self.loaded.insert((target.database(), method.is_some())),
                seconds,
                ..defaults
            };
            row.add(&comparison.run(cluster, load)?);
        }
        Ok(())
    }

    pub(super) fn into_rows(self) -> Vec<Row> {
        self.rows
    }
}

/// Returns the names and values of the ratios whose cases were measured.
pub(super) fn measured_ratios(rows: &[Row], ratios: Vec<Ratio>) -> Vec<(String, f64)> {
    let measured = ratios.into_iter().filter_map(|ratio| {
        let value = |case: &Case| {
            let row = rows.iter().find(|row| row.case == *case)?;
            median(match ratio.metric {
                Metric::Rate => &row.rates,
                Metric::CpuTime => &row.cpu_times_us,
            })
        };
        let baseline = ratio.baselines.iter().filter_map(value).reduce(f64::max)?;
        let quotient = value(&ratio.case)? / baseline;
        Some((ratio.name, quotient))
    });
    measured.collect()
}

pub(super) fn json(rows: &[Row], ratios: Vec<Ratio>) -> Value {
    let results = rows.iter().map(|Row { case, rates, p99s_us, cpu_times_us, failed }| {
        json!({
            "target": case.target.name(),
            "operation": case.workload,
            "method": case.method,
            "clients": case.clients,
            "shared_connections": case.connections,
            "idempotency_keys": case.idempotency_scope.is_some(),
            "idempotency_scope": case.idempotency_scope,
            "ops_per_second": median(rates),
            "p99_us": median(p99s_us),
            "server_cpu_us_per_op": median(cpu_times_us),
            "errors": failed,
            "rounds": rates.len(),
        })
    });
    let ratios = measured_ratios(rows, ratios);
    let ratios = ratios.into_iter().map(|(name, ratio)| json!({ "name": name, "ratio": ratio }));
    json!({ "rows": results.collect::<Value>(), "ratios": ratios.collect::<Value>() })
}
