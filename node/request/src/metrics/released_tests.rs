//! Pins the metric names, types and labels of the previous release, since dashboards and alerts select by them.
//!
//! `released.txt` has one line per metric: name, type, labels. Removing a line needs an upgrade step in the changelog.

use krita_proto::stages;

use super::table::METRICS;
use super::{FrontEnd, Limit, operation_label};
use crate::operation::OperationKind;

#[test]
fn released_metrics_keep_their_names_types_and_labels() {
    let current: Vec<String> = METRICS
        .iter()
        .map(|metric| format!("{} {:?} {}", metric.name, metric.kind, metric.labels.join(" ")))
        .collect();
    for released in include_str!("released.txt").lines() {
        assert!(current.iter().any(|line| line.trim_end() == released), "changed or removed: {released}");
    }
}

#[test]
fn released_label_values_still_exist() {
    let operations: Vec<&str> = OperationKind::MEASURED.iter().copied().map(operation_label).collect();
    let cases: [(&[&str], &str); 5] = [
        (&operations, "put delete get batch scan verify"),
        (&FrontEnd::ALL.map(FrontEnd::name), "native http peer"),
        (
            &Limit::ALL.map(Limit::name),
            "connections connections_per_address handshakes_per_address wrong_tokens",
        ),
        (&stages::OF_WRITES, "queue append flush replicate apply reply"),
        (&stages::OF_READS, "confirm reply"),
    ];
    for (current, released) in cases {
        assert!(
            released.split(' ').all(|value| current.contains(&value)),
            "{current:?} must include {released}"
        );
    }
}
