//! Generates `docs/reference/metrics.md` from the metrics table, and checks that the page is current.

use std::path::Path;

use super::table::{BUCKETS_US, METRICS, Metric};

const HEAD: &str = "\
# Metrics

<!-- Generated from node/request/src/metrics/table.rs by \
`KRITA_BLESS=1 cargo test -p krita-node-request metrics_reference`. -->

Every node serves its own metrics at `GET /metrics`, in the Prometheus text format. The request needs a token with the
`monitor` permission. `GET /metrics?detail=shards` adds one series per shard for the `krita_shard_*` metrics.

Units are seconds and bytes. Counters reset when the node restarts. Alert rules are in `deploy/prometheus`, and a
dashboard is in `deploy/grafana`.

| metric | type | labels | description |
|---|---|---|---|
";

fn row(metric: &Metric) -> String {
    let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
    let kind = format!("{:?}", metric.kind).to_lowercase();
    format!("| `{}` | {kind} | {} | {} |\n", metric.name, labels.join(", "), metric.help)
}

fn reference() -> String {
    let rows: String = METRICS.iter().map(row).collect();
    let buckets = BUCKETS_US.map(|bound| (bound as f64 / 1e6).to_string()).join(", ");
    format!("{HEAD}{rows}\nAll histograms have these bucket bounds, in seconds:\n{buckets}.\n")
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a test reads the documentation")]
fn metrics_reference_matches_the_table() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/metrics.md");
    if std::env::var_os("KRITA_BLESS").is_some() {
        std::fs::write(&path, reference()).expect("docs can be written");
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(written == reference(), "run KRITA_BLESS=1 cargo test -p krita-node-request metrics_reference");
}
