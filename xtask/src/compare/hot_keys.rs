//! `cargo xtask compare --hot-keys`: measures payments to one merchant and other contended workloads. Reports each rate
//! as a ratio to a baseline from the same run.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::{Comparison, Options, Target, load};
use crate::servers::{Load, median};
use crate::{steps, table};

const CLIENTS: u64 = 64;
const ACCOUNTS: u64 = 10_000;
const SECONDS: u32 = 2;
const ROUNDS_MAX: u32 = 3;

/// The time limit for all rounds. A round is skipped if it would exceed the limit, assuming that it takes as long as
/// the previous one.
const DURATION_MAX: Duration = Duration::from_secs(270);

const ADD: &str = "add";
const READ_MODIFY_WRITE: &str = "read-modify-write";

/// One run of `krita-bench`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Case {
    target: Target,
    workload: &'static str,
    method: Option<&'static str>,
    clients: u64,
}

/// A case, and its results in all rounds.
#[derive(Debug)]
pub(super) struct Row {
    case: Case,
    rates: Vec<f64>,
    p99s_us: Vec<f64>,
    failed: u64,
}

/// The rate of a case, divided by the best rate of its baselines.
struct Ratio {
    name: String,
    case: Case,
    baselines: Vec<Case>,
}

fn ratios() -> Vec<Ratio> {
    let case = |target, workload, method, clients| Case { target, workload, method: Some(method), clients };
    let add = |target, workload| case(target, workload, ADD, CLIENTS);
    let update = |workload, clients| case(Target::Krita, workload, READ_MODIFY_WRITE, clients);
    let etcd = |workload, clients| case(Target::Etcd, workload, READ_MODIFY_WRITE, clients);
    let ratio = |name: &str, case: Case, baselines: &[Case]| Ratio {
        name: format!("{}: {name}", case.target.name()),
        case,
        baselines: baselines.to_vec(),
    };
    let mut ratios = Vec::new();
    for target in [Target::Krita, Target::KritaGrpc, Target::KritaRest] {
        let distinct = [add(target, "pay")];
        ratios.push(ratio("add, merchant / distinct accounts", add(target, "pay-merchant"), &distinct));
        ratios.push(ratio(
            "add, merchant and fee / distinct accounts",
            add(target, "pay-merchant-fee"),
            &distinct,
        ));
    }
    let (merchant, one_client) = (add(Target::Krita, "pay-merchant"), [update("pay-merchant", 1)]);
    let put = Case { target: Target::Krita, workload: "put-one-key", method: None, clients: CLIENTS };
    ratios.extend([
        // Contention slows etcd down, so its best rate may be at fewer clients.
        ratio("add, merchant / etcd's best", merchant, &[1, 4, CLIENTS].map(|it| etcd("pay-merchant", it))),
        // etcd's rate on distinct accounts is roughly the upper bound for any etcd data model that works around the hot
        // key.
        ratio("add, merchant / etcd, distinct accounts", merchant, &[etcd("pay", CLIENTS)]),
        ratio("read-modify-write, merchant / one client", update("pay-merchant", CLIENTS), &one_client),
        ratio(
            "read-modify-write, merchant and fee / one client, no fee",
            update("pay-merchant-fee", CLIENTS),
            &one_client,
        ),
        ratio(
            "read-modify-write / add, distinct accounts",
            update("pay", CLIENTS),
            &[add(Target::Krita, "pay")],
        ),
        ratio("add / put, one key", add(Target::Krita, "add"), &[put]),
    ]);
    ratios
}

/// Runs the cases of all selected targets, in rounds.
pub(super) fn measure(root: &Path, options: &Options) -> Result<Vec<Row>, String> {
    let comparison = Comparison::start(root, options)?;
    let mut rows: Vec<Row> = Vec::new();
    for case in ratios().into_iter().flat_map(|ratio| ratio.baselines.into_iter().chain([ratio.case])) {
        if options.targets.contains(&case.target) && rows.iter().all(|row| row.case != case) {
            rows.push(Row { case, rates: Vec::new(), p99s_us: Vec::new(), failed: 0 });
        }
    }
    let mut targets_loaded = BTreeSet::new();
    let deadline = steps::now() + DURATION_MAX;
    for round in 1..=ROUNDS_MAX {
        let began = steps::now();
        for row in &mut rows {
            let Case { target, workload, method, clients } = row.case;
            eprintln!(
                "round {round}: {} {workload} {}, {clients} clients",
                target.name(),
                method.unwrap_or("-")
            );
            let cluster = comparison
                .started
                .iter()
                .find(|cluster| cluster.target == target)
                .expect("the target was started");
            let (keys, loads, seconds) = (ACCOUNTS, targets_loaded.insert(target), SECONDS);
            let load =
                Load { operation: workload, method, clients, keys, loads, seconds, ..load(options, cluster) };
            // `krita-bench` fails if the balances do not match the acknowledged payments.
            let result = comparison.bench.run(&cluster.servers, load)?;
            row.rates.extend(result["ops_per_second"].as_f64());
            row.p99s_us.extend(result["p99_us"].as_f64());
            let errors = result["errors"].as_object().into_iter().flat_map(|errors| errors.values());
            row.failed += errors.filter_map(Value::as_u64).sum::<u64>();
        }
        if steps::now() + (steps::now() - began) > deadline {
            break;
        }
    }
    comparison.end();
    Ok(rows)
}

/// Returns the ratios whose cases were measured.
fn measured_ratios(rows: &[Row]) -> Vec<(String, f64)> {
    let rate = |case: &Case| median(&rows.iter().find(|row| row.case == *case)?.rates);
    let measured = ratios().into_iter().filter_map(|ratio| {
        let baseline = ratio.baselines.iter().filter_map(rate).reduce(f64::max)?;
        Some((ratio.name, rate(&ratio.case)? / baseline))
    });
    measured.collect()
}

pub(super) fn print_table(rows: &[Row]) {
    let cells = rows.iter().map(|Row { case, rates, p99s_us, failed }| {
        let each: Vec<String> = rates.iter().map(|rate| format!("{rate:.0}")).collect();
        vec![
            case.target.name().to_owned(),
            case.workload.to_owned(),
            case.method.unwrap_or("-").to_owned(),
            case.clients.to_string(),
            format!("{:.0}", median(rates).unwrap_or_default()),
            format!("{:.1}", median(p99s_us).unwrap_or_default() / 1_000.0),
            failed.to_string(),
            each.join(" "),
        ]
    });
    let header = ["target", "workload", "method", "clients", "ops/s", "p99 ms", "failed", "ops/s by round"];
    println!("{}\n", table::format(&header, cells));
    let cells = measured_ratios(rows).into_iter().map(|(name, ratio)| vec![name, format!("{ratio:.2}")]);
    println!("{}", table::format(&["comparison", "ratio"], cells));
}

pub(super) fn json(rows: &[Row]) -> Value {
    let results = rows.iter().map(|Row { case, rates, p99s_us, failed }| {
        json!({
            "target": case.target.name(),
            "operation": case.workload,
            "method": case.method,
            "clients": case.clients,
            "ops_per_second": median(rates),
            "p99_us": median(p99s_us),
            "errors": failed,
            "rounds": rates.len(),
        })
    });
    let ratios =
        measured_ratios(rows).into_iter().map(|(name, ratio)| json!({ "name": name, "ratio": ratio }));
    json!({ "rows": results.collect::<Value>(), "ratios": ratios.collect::<Value>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_uses_the_best_baseline_and_omits_unmeasured_cases() {
        let row = |target, method, clients, rates: &[f64]| Row {
            case: Case { target, workload: "pay-merchant", method: Some(method), clients },
            rates: rates.to_vec(),
            p99s_us: Vec::new(),
            failed: 0,
        };
        let rows = [
            row(Target::Krita, ADD, CLIENTS, &[900.0, 100.0, 1_000.0]),
            row(Target::Etcd, READ_MODIFY_WRITE, 1, &[300.0]),
            row(Target::Etcd, READ_MODIFY_WRITE, CLIENTS, &[50.0]),
        ];
        assert_eq!(measured_ratios(&rows), [("krita: add, merchant / etcd's best".to_owned(), 3.0)]);
    }
}
