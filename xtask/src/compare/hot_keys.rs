//! `cargo xtask compare --hot-keys`: measures payments to one merchant and other contended workloads. Reports each rate
//! as a ratio to a baseline from the same run.

use std::path::Path;
use std::time::Duration;

use super::cases::{ADD, CLIENTS, Case, Metric, READ_MODIFY_WRITE, Ratio, Rounds, Row, measured_ratios};
use super::{Comparison, Options, Target};
use crate::servers::median;
use crate::{steps, table};

const SECONDS: u32 = 2;
const ROUNDS_MAX: u32 = 3;

/// The time limit for all rounds. A round is skipped if it would exceed the limit, assuming that it takes as long as
/// the previous one.
const DURATION_MAX: Duration = Duration::from_secs(270);

pub(super) fn ratios() -> Vec<Ratio> {
    let case = |target, workload, method, clients| Case::new(target, workload, clients).by(method);
    let add = |target, workload| case(target, workload, ADD, CLIENTS);
    let update = |workload, clients| case(Target::Krita, workload, READ_MODIFY_WRITE, clients);
    let etcd = |workload, clients| case(Target::Etcd, workload, READ_MODIFY_WRITE, clients);
    let ratio = |name: &str, case: Case, baselines: &[Case]| Ratio {
        name: format!("{}: {name}", case.target.name()),
        metric: Metric::Rate,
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
    let put = Case::new(Target::Krita, "put-one-key", CLIENTS);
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
    let cases = ratios().into_iter().flat_map(|ratio| ratio.baselines.into_iter().chain([ratio.case]));
    let mut rounds = Rounds::new(options, cases);
    let deadline = steps::now() + DURATION_MAX;
    for round in 1..=ROUNDS_MAX {
        let began = steps::now();
        rounds.run(&comparison, round, SECONDS)?;
        if steps::now() + (steps::now() - began) > deadline {
            break;
        }
    }
    comparison.end();
    Ok(rounds.into_rows())
}

pub(super) fn print_table(rows: &[Row]) {
    let cells = rows.iter().map(|Row { case, rates, p99s_us, failed, .. }| {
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
    let cells =
        measured_ratios(rows, ratios()).into_iter().map(|(name, ratio)| vec![name, format!("{ratio:.2}")]);
    println!("{}", table::format(&["comparison", "ratio"], cells));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_uses_the_best_baseline_and_omits_unmeasured_cases() {
        let row = |target, method, clients, rates: &[f64]| Row {
            rates: rates.to_vec(),
            ..Row::new(Case::new(target, "pay-merchant", clients).by(method))
        };
        let rows = [
            row(Target::Krita, ADD, CLIENTS, &[900.0, 100.0, 1_000.0]),
            row(Target::Etcd, READ_MODIFY_WRITE, 1, &[300.0]),
            row(Target::Etcd, READ_MODIFY_WRITE, CLIENTS, &[50.0]),
        ];
        assert_eq!(
            measured_ratios(&rows, ratios()),
            [("krita: add, merchant / etcd's best".to_owned(), 3.0)]
        );
    }
}
