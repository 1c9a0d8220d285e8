//! The admin console in headless Chromium, on a real cluster of three nodes with TLS. The scenarios are in
//! `node/console/tests/end_to_end.js`.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

use std::process::Command;
use std::{env, fs};

use krita_tests::npm::with_tools;
use krita_tests::process::Cluster;
use krita_tests::source::profile;

use crate::grpc::{drive, is_installed};

#[test]
fn console_works_end_to_end() {
    if !is_installed("chromium") {
        return println!("SKIP: chromium is not on PATH");
    }
    let Some(console) = with_tools("node/console") else { return };
    // The audit file's path is relative to each node's own directory.
    let mut cluster = Cluster::start_empty_with(3, 3, 8, &[("KRITA_AUDIT_FILE", "audit.log")]);
    let audit_log = cluster.data_directory(1).with_file_name("audit.log");

    // The scenarios run the commands that the console shows.
    let inherited = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths([profile()].into_iter().chain(env::split_paths(&inherited)));
    let mut scenarios = Command::new("node");
    scenarios.arg(console.join("tests/end_to_end.js")).env("PATH", path.expect("no directory has a colon"));
    scenarios.env("KRITA_HOST", "127.0.0.1").env("KRITA_PORT", cluster.port(1).to_string());
    scenarios.env("KRITA_CLUSTER_NAME", cluster.cluster_name()).env("KRITA_TOKEN", cluster.token());
    scenarios.env("KRITA_TLS_CERT_PATH", cluster.certificates());
    drive(&mut cluster, scenarios);

    let audited = fs::read_to_string(audit_log).expect("the node has written its audit log");
    for action in ["replace_after_ms", "drain", "guest"] {
        assert!(audited.contains(action), "the audit log must mention {action}:\n{audited}");
    }
}
