//! `cargo xtask compare --report`: measures the main tables of `docs/reference/performance.md` in one run, and prints
//! them as Markdown.

use std::path::Path;

use super::cases::{ADD, CLIENTS, Case, Metric, READ_MODIFY_WRITE, Ratio, Rounds, Row, measured_ratios};
use super::{Comparison, Options, Target};
use crate::servers::median;

/// One table. A cell without a case stays empty.
struct Table {
    header: Vec<&'static str>,
    lines: Vec<(&'static str, Vec<Option<Case>>)>,
}

fn tables() -> [Table; 3] {
    [throughput("put"), throughput("get"), payments()]
}

fn throughput(workload: &'static str) -> Table {
    let own = |target, clients| Some(Case::new(target, workload, clients));
    let shared = |target| Some(Case { connections: Some(3), ..Case::new(target, workload, 256) });
    let all = |target| vec![own(target, 1), own(target, CLIENTS), shared(target)];
    let only = |case| vec![None, Some(case), None];
    let mut lines = vec![
        ("Krita, native", all(Target::Krita)),
        ("etcd", all(Target::Etcd)),
        ("Krita, gRPC", all(Target::KritaGrpc)),
        ("Krita, gRPC with routing hints", only(Case::new(Target::KritaGrpcHints, workload, CLIENTS))),
        // HTTP/1.1 needs a connection for each request in flight.
        ("Krita, REST", vec![own(Target::KritaRest, 1), own(Target::KritaRest, CLIENTS), None]),
        ("Krita, REST with routing hints", only(Case::new(Target::KritaRestHints, workload, CLIENTS))),
    ];
    lines
        .extend((workload == "put").then(|| ("Krita, REST with idempotency keys", only(keyed_put("token")))));
    lines.extend(
        (workload == "put")
            .then(|| ("Krita, REST with idempotency keys in the scope `key`", only(keyed_put("key")))),
    );
    lines.push(("NATS", all(Target::Nats)));
    let title = if workload == "put" { "Puts" } else { "Gets" };
    Table { header: vec![title, "1 client", "64 clients", "256 clients on 3 connections"], lines }
}

fn payments() -> Table {
    let targets = [Target::Krita, Target::Etcd, Target::Mongodb, Target::Postgresql];
    let line = |case: Case, skipped: &[Target]| {
        targets.map(|target| (!skipped.contains(&target)).then_some(Case { target, ..case })).to_vec()
    };
    let payment = |workload, method| Case::new(Target::Krita, workload, CLIENTS).by(method);
    let lines = vec![
        ("Two reads, then a conditional write", line(transfer(Target::Krita), &targets[2..])),
        ("Read-modify-write", line(payment("pay", READ_MODIFY_WRITE), &[])),
        // etcd has no atomic add.
        ("`add`", line(payment("pay", ADD), &[Target::Etcd])),
        ("`add`, to one merchant", line(payment("pay-merchant", ADD), &targets[1..])),
        ("`add`, to a merchant and a fee account", line(payment("pay-merchant-fee", ADD), &targets[1..])),
    ];
    Table { header: vec!["Transfers", "Krita", "etcd", "MongoDB", "PostgreSQL"], lines }
}

fn transfer(target: Target) -> Case {
    Case::new(target, "transfer", CLIENTS)
}

fn keyed_put(scope: &'static str) -> Case {
    Case { idempotency_scope: Some(scope), ..Case::new(Target::KritaRest, "put", CLIENTS) }
}

pub(super) fn ratios() -> Vec<Ratio> {
    let rate = |name: &str, case, baseline| Ratio {
        name: name.to_owned(),
        metric: Metric::Rate,
        case,
        baselines: vec![baseline],
    };
    let mut ratios = Vec::new();
    for (workload, clients, name) in [
        ("put", 1, "Native puts / etcd's, 1 client"),
        ("put", CLIENTS, "Native puts / etcd's"),
        ("get", CLIENTS, "Native gets / etcd's"),
    ] {
        let case = |target| Case::new(target, workload, clients);
        ratios.push(rate(name, case(Target::Krita), case(Target::Etcd)));
    }
    for (target, mode) in [(Target::KritaGrpc, ""), (Target::KritaGrpcHints, " with routing hints")] {
        for workload in ["put", "get"] {
            let name = format!("etcd's CPU time per {workload} / gRPC's{mode}");
            let case = |target| Case::new(target, workload, CLIENTS);
            ratios.push(Ratio { metric: Metric::CpuTime, ..rate(&name, case(Target::Etcd), case(target)) });
        }
    }
    let plain_put = Case::new(Target::KritaRest, "put", CLIENTS);
    ratios.push(rate("REST puts with an idempotency key / without", keyed_put("token"), plain_put));
    ratios.push(rate(
        "REST puts with an idempotency key in the scope `key` / without",
        keyed_put("key"),
        plain_put,
    ));
    let name = "Transfers by two reads and a conditional write / etcd's";
    ratios.push(rate(name, transfer(Target::Krita), transfer(Target::Etcd)));
    let pay = |target, method| Case::new(target, "pay", CLIENTS).by(method);
    for (method, label, peer, name) in [
        (READ_MODIFY_WRITE, READ_MODIFY_WRITE, Target::Etcd, "etcd"),
        (READ_MODIFY_WRITE, READ_MODIFY_WRITE, Target::Mongodb, "MongoDB"),
        (READ_MODIFY_WRITE, READ_MODIFY_WRITE, Target::Postgresql, "PostgreSQL"),
        (ADD, "`add`", Target::Mongodb, "MongoDB"),
        (ADD, "`add`", Target::Postgresql, "PostgreSQL"),
    ] {
        let name = format!("Transfers by {label} / {name}'s");
        ratios.push(rate(&name, pay(Target::Krita, method), pay(peer, method)));
    }
    let distinct = pay(Target::Krita, ADD);
    let name = "Merchant and fee account / distinct accounts, by `add`";
    ratios.push(rate(name, Case { workload: "pay-merchant-fee", ..distinct }, distinct));
    ratios
}

/// Runs the cases of all selected targets, in rounds.
pub(super) fn measure(root: &Path, options: &Options) -> Result<Vec<Row>, String> {
    let comparison = Comparison::start(root, options)?;
    let lines = tables().into_iter().flat_map(|table| table.lines);
    let mut cases: Vec<Case> = lines.flat_map(|(_, cases)| cases).flatten().collect();
    // Cases that are compared run one after another, so that a drift in the machine's speed affects them alike.
    cases.sort_by_key(|case| (case.method, case.workload, case.clients));
    let mut rounds = Rounds::new(options, cases);
    (1..=options.rounds).try_for_each(|round| rounds.run(&comparison, round, options.seconds))?;
    comparison.end();
    Ok(rounds.into_rows())
}

/// Formats the ratios and the tables. Lines without a measured case are left out.
pub(super) fn markdown(rows: &[Row]) -> String {
    let ratios = measured_ratios(rows, ratios()).into_iter();
    let ratios = ratios.map(|(name, ratio)| vec![name, format!("{ratio:.2}")]);
    let mut text = markdown_table(&["Comparison", "Ratio"], ratios);
    for Table { header, lines } in tables() {
        let lines = lines.into_iter().filter_map(|(name, cases)| {
            let measured = |case: &Option<Case>| rows.iter().find(|row| Some(row.case) == *case).map(cell);
            let cells: Vec<Option<String>> = cases.iter().map(measured).collect();
            let has_results = cells.iter().any(Option::is_some);
            let cells = cells.into_iter().map(Option::unwrap_or_default);
            has_results.then(|| std::iter::once(name.to_owned()).chain(cells).collect())
        });
        text += &markdown_table(&header, lines);
    }
    let failed: u64 = rows.iter().map(|row| row.failed).sum();
    format!("{text}{failed} operations failed.")
}

fn markdown_table(header: &[&str], lines: impl Iterator<Item = Vec<String>>) -> String {
    let mut text = format!("| {} |\n|---|{}\n", header.join(" | "), "--:|".repeat(header.len() - 1));
    for cells in lines {
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text + "\n"
}

/// Formats the medians of the rate, the p99 latency and the CPU time.
fn cell(row: &Row) -> String {
    let parts = [
        median(&row.rates).map(number),
        median(&row.p99s_us).map(|p99_us| format!("{} ms", number(p99_us / 1_000.0))),
        median(&row.cpu_times_us).map(|cpu_us| format!("{} µs", number(cpu_us))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Formats a number with a comma between thousands, or with one decimal place if it is small.
fn number(value: f64) -> String {
    if value < 9.95 {
        return format!("{value:.1}");
    }
    let mut text = format!("{value:.0}");
    for position in (1..=text.len().saturating_sub(3)).rev().step_by(3) {
        text.insert(position, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(case: Case, rate: f64, cpu_us: f64) -> Row {
        let mut row = Row::new(case);
        let errors = json!({ "TIMEOUT": 1 });
        row.add(&json!({ "ops_per_second": rate, "p99_us": 7_240, "server_cpu_us_per_op": cpu_us, "errors": errors }));
        row
    }

    #[test]
    fn the_tables_have_every_case_that_a_ratio_needs() {
        let lines = tables().into_iter().flat_map(|table| table.lines);
        let rows: Vec<Row> =
            lines.flat_map(|(_, cases)| cases).flatten().map(|it| row(it, 1.0, 1.0)).collect();
        assert_eq!(measured_ratios(&rows, ratios()).len(), ratios().len());
    }

    #[test]
    fn markdown_shows_only_what_was_measured() {
        let put = |target| Case::new(target, "put", CLIENTS);
        let text =
            markdown(&[row(put(Target::KritaGrpc), 1_234_567.0, 80.0), row(put(Target::Etcd), 999.0, 280.0)]);
        assert!(text.contains("|\n| etcd's CPU time per put / gRPC's | 3.50 |\n\n"), "{text}");
        assert!(text.contains("| Krita, gRPC |  | 1,234,567, 7.2 ms, 80 µs |  |\n"), "{text}");
        assert!(text.contains("| etcd |  | 999, 7.2 ms, 280 µs |  |\n"), "{text}");
        assert!(!text.contains("REST") && text.ends_with("2 operations failed."), "{text}");
    }
}
