//! `kritactl backup continuous` keeps one window through its own kill, and reports a gap when the history ends.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes on real files")]

use std::process::{Child, Stdio};
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, wait_until};
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use serde_json::Value;

const OK: i32 = 0;
const FAILED: i32 = 1;
const LIMIT: Duration = Duration::from_secs(60);

/// A running archiver, which is killed on drop.
struct Archiver(Child);

impl Drop for Archiver {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn archiver_survives_a_kill_and_starts_a_new_window_after_a_restore() {
    let (cluster, directory) = (Cluster::start_empty(1, 1, 3), TestDirectory::new("continuous"));
    let client = Client::connect(cluster.client_options()).unwrap();
    let location = directory.path().to_str().unwrap();
    let token = cluster.control(1, &["token", "create", "archiver", "--backup"]).expect(OK).text();
    let start = || {
        let mut command = cluster.control_command(1, token.trim(), &["backup", "continuous", location]);
        Archiver(command.stdin(Stdio::null()).spawn().unwrap())
    };
    // Waits until a window includes a version, and returns the number of windows.
    let windows_through = |version: u64| {
        let count = wait_until("a window includes the write", LIMIT, || {
            let mut windows =
                cluster.control(1, &["backup", "list", location, "-o", "json"]).expect(OK).json_lines();
            windows.retain(|item| item["state"] == "window");
            windows
                .iter()
                .any(|window| window["to_version"].as_u64() >= Some(version))
                .then_some(windows.len())
        });
        count.unwrap()
    };
    let put = |bytes: usize| client.put("key", vec![7; bytes]).unwrap().version;
    let status =
        || -> Value { serde_json::from_str(&cluster.control(1, &["status", "-o", "json"]).text()).unwrap() };

    let archiver = start();
    assert_eq!(windows_through(put(1)), 1);
    let second = cluster.control(1, &["backup", "continuous", location]).expect(FAILED);
    assert!(second.stderr.contains("another continuous backup"), "{}", second.stderr);
    drop(archiver);
    put(300_000);
    let overwritten = put(2);
    let archiver = start();
    assert_eq!(windows_through(overwritten), 1, "an overwritten large value is no gap");
    assert!(status()["continuous_backup"]["last_gap_ms"].is_null());

    client.change_cluster(Change::AdvanceVersions(overwritten)).unwrap();
    assert_eq!(windows_through(put(3)), 2);
    wait_until("the status reports the gap", LIMIT, || status()["continuous_backup"]["last_gap_ms"].as_u64())
        .unwrap();
    assert!(status()["continuous_backup"]["recovery_point_ms"].is_u64());
    cluster.control(1, &["backup", "prune", location, "--keep", "0s", "--yes"]).expect(OK);
    assert_eq!(windows_through(0), 1);
    cluster.control(1, &["backup", "verify", location]).expect(OK);

    drop(archiver);
    cluster.control(1, &["backup", "continuous", "--disable"]).expect(OK);
    wait_until("continuous backup is disabled", LIMIT, || {
        status()["continuous_backup"].is_null().then_some(())
    })
    .unwrap();
}
