//! Checks the parts of the Helm chart that repeat other files. A chart can read only its own directory.

#![allow(clippy::disallowed_methods, reason = "this test looks at the real source tree")]

use krita_tests::source::root;

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn chart_has_the_current_alert_rules() {
    let (original, copy) = ("deploy/prometheus/krita.rules.yml", "deploy/helm/krita/files/krita.rules.yml");
    assert!(read(original) == read(copy), "the chart's rules are outdated: run `cp {original} {copy}`");
}

#[test]
fn chart_has_the_version_of_the_programs() {
    let (chart, version) = (read("deploy/helm/krita/Chart.yaml"), env!("CARGO_PKG_VERSION"));
    let expected = format!("\nversion: {version}\nappVersion: \"{version}\"\n");
    assert!(chart.contains(&expected), "set version and appVersion in Chart.yaml to {version}");
}

/// Without the flag, each command exits when its site changes its role, and is then restarted in a loop.
#[test]
fn chart_and_units_keep_their_services_running_through_a_switch() {
    for service in ["backup", "standby"] {
        for path in
            [format!("deploy/krita-{service}.service"), format!("deploy/helm/krita/templates/{service}.yaml")]
        {
            assert!(read(&path).contains("--keep-running"), "{path} must pass --keep-running");
        }
    }
}
