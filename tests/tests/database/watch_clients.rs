//! The Rust client's watch and `kritaclient watch` on real nodes.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::time::Duration;

use krita_tests::process::Cluster;
use kritaclient::WatchOptions;
use kritaclient::blocking::Client;
use serde_json::Value;

#[test]
fn watch_continues_without_a_gap_while_each_node_is_killed() {
    let mut cluster = Cluster::start_empty(3, 3, 4);
    let client = Client::connect(cluster.client_options().timeout(Duration::from_secs(60))).unwrap();
    let mut options = WatchOptions::prefix("n/");
    options.page_changes = 3;
    let mut watch = client.watch(options).unwrap();
    let mut written = Vec::new();
    let mut delivered = Vec::new();
    for node in cluster.numbers() {
        for number in 0..10 {
            if number == 5 {
                cluster.kill(node);
            }
            let key = format!("n/{node}/{number}");
            written.push((client.put(key.clone(), "").unwrap().version, key.into()));
        }
        delivered
            .extend(watch.by_ref().take(10).map(Result::unwrap).map(|change| (change.version, change.key)));
        cluster.start_node(node);
    }
    assert!(delivered.is_sorted_by_key(|(version, _)| *version));
    written.sort();
    delivered.sort();
    assert_eq!(delivered, written);
}

#[test]
fn watch_command_resumes_from_a_cursor_that_it_printed() {
    let cluster = Cluster::start_empty(1, 1, 4);
    let run = |line: &str| cluster.client(1, &line.split(' ').collect::<Vec<_>>());
    run("put flag/a on").expect(0);
    let first: Value =
        serde_json::from_slice(&run("watch flag/ --initial --limit 1 -o json").expect(0).stdout).unwrap();
    assert_eq!((&first["value"], &first["initial"]), (&"on".into(), &true.into()));
    run("put flag/a off").expect(0);
    run("delete flag/a").expect(0);
    let resumed = run(&format!("watch flag/ --limit 2 --after {}", first["cursor"].as_str().unwrap()));
    assert_eq!(resumed.expect(0).text(), "put\tflag/a\toff\ndelete\tflag/a");
    let catch_up = |from: &Value| {
        let line = format!("watch flag/ --until-now -o json --after {}", from["cursor"].as_str().unwrap());
        run(&line).expect(0).json_lines()
    };
    let missed = catch_up(&first);
    assert_eq!(missed.iter().filter(|line| line["kind"] != "progress").count(), 2);
    let quiet = catch_up(missed.last().unwrap());
    assert!(!quiet.is_empty() && quiet.iter().all(|line| line["kind"] == "progress"), "{quiet:?}");

    let gone = run("watch other/ --since 10m").expect(1);
    assert!(gone.stderr.contains("HISTORY_GONE") && gone.stderr.contains("--initial"), "{}", gone.stderr);
    run("wait flag/a --timeout 1s").expect(5);
    run(&format!("wait flag/a --after-version {}", first["version"])).expect(3);
}
