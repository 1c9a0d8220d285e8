//! Writes markers through every feature of a cluster of three nodes, and searches all files for them: with encryption,
//! and without it before and after `kritactl compact --erase`.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1::ErasureStep;
use krita_tests::markers::{marker, markers_in};
use krita_tests::process::{Cluster, TestDirectory};
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use serde_json::Value;

const WAIT_MAX: Duration = Duration::from_secs(60);
const SMALL_NODE: [(&str, &str); 2] = [("KRITA_SEGMENT_BYTES", "4MiB"), ("KRITA_CORES", "1")];

/// Commands of `kritaclient`, in which `<name>` stands for a marker.
const WRITES: &str = r#"
put plain/<key> <value>
put overwritten <overwritten>
put user/<indexed-key> {"email":"<unique>","city":"<indexed>"}
patch user/<indexed-key> {"city":"<patched>"}
put watched/<watched-key> <watched>
put watched/public public
put expiring/<expiring-key> <expiring> --ttl 1h
put blind/<blind-key> first --ttl 1h
put blind/<blind-key> second
add counter/<counter-key> 5
put idempotent/<idempotent-key> <idempotent> --idempotency-key request-1
lock lock/<lock-name> --ttl 30s --value <lock-value> -- true
queue send jobs <job>
queue send jobs <delayed-job> --delay 1h
"#;

const DELETES: &str = "
delete plain/<key>
put overwritten public
delete user/<indexed-key>
delete watched/<watched-key>
touch expiring/<expiring-key> --ttl 100ms
delete blind/<blind-key>
delete counter/<counter-key>
delete idempotent/<idempotent-key>
queue purge jobs --yes
delete --prefix transaction/ --yes
delete --prefix range/<prefix>/ --yes
delete large/<large-key>
";

#[test]
fn erasure_leaves_no_marker_in_any_file() {
    let mut marked = Marked::start(&[]);
    let found: BTreeSet<String> = marked.found().into_keys().collect();
    assert_eq!(found, marked.names, "the search must find every marker");
    marked.run(DELETES);
    let cluster = &marked.cluster;

    let refused = cluster.control(1, &["compact", "--erase"]).expect(1);
    assert!(refused.stderr.contains("change history"), "{}", refused.stderr);

    let aside = cluster.data_directory(2).join("log-000.damaged-1");
    fs::create_dir(&aside).expect("it is created");
    let erase = ["compact", "--erase", "--drop-history", "-o", "json"];
    let output = cluster.control(1, &erase).expect(1).text();
    let reports: Vec<Value> =
        output.lines().map(|line| serde_json::from_str(line).expect("it is JSON")).collect();
    assert_eq!(reports.iter().filter(|report| report["erased"] == true).count(), 2, "{output}");
    assert!(output.contains("log-000.damaged-1"), "{output}");
    assert_eq!(marked.found().into_keys().collect::<Vec<_>>(), ["live"], "{:?}", marked.found());

    fs::remove_dir(&aside).expect("it is empty");
    let output = cluster.control(1, &["compact", "--erase", "--node", "node2"]).expect(0).text();
    assert!(output.starts_with("node2  erased up to 2"), "{output}");
    marked.check_live_data();
}

#[test]
fn erasure_names_a_node_that_is_down_and_succeeds_once_it_is_back() {
    let mut marked = Marked::empty(3, &[]);
    marked.run("put <key> <value>");
    marked.cluster.await_equal_replicas(&marked.client, WAIT_MAX);
    marked.cluster.kill(3);
    marked.run("delete <key>");
    let refused = marked.cluster.control(1, &["compact", "--erase"]).expect(1);
    assert!(refused.stderr.contains("may remain on node3;"), "{}", refused.stderr);
    let files: Vec<PathBuf> = marked.found().into_values().flatten().collect();
    let down = marked.cluster.data_directory(3);
    assert!(!files.is_empty() && files.iter().all(|file| file.starts_with(down)), "{files:?}");

    marked.cluster.start_node(3);
    marked.cluster.await_health(WAIT_MAX);
    marked.control("compact --erase");
    assert_eq!(marked.found(), BTreeMap::new());
}

#[test]
fn erasure_replaces_one_whose_client_was_interrupted() {
    let mut marked = Marked::empty(1, &[]);
    marked.run("put <key> <value>\ndelete <key>");
    // Without the indexes of a purge, this step keeps waiting for its replicas.
    let step = ErasureStep { id: 1, start: true, rewrite: true, ..Default::default() };
    let address = marked.cluster.address(1);
    assert!(marked.client.erasure_step(&address, step.clone()).expect("it starts").running);
    marked.control("compact --erase");
    assert_eq!(marked.found(), BTreeMap::new());
    let status = marked.client.erasure_step(&address, ErasureStep { start: false, ..step });
    assert!(!status.expect("the node responds").started, "an interrupted step confirms nothing");
}

#[test]
fn erasure_finishes_beside_a_scan_whose_cursor_stays_valid() {
    let mut marked = Marked::empty(1, &[]);
    marked.run("put order/<key> <value>");
    let pairs = (0..2_000).map(|number| (format!("order/{number}").into(), Bytes::from_static(b"1")));
    assert!(marked.client.put_many(pairs.collect()).iter().all(Result::is_ok));
    marked.control("compact");
    let rest = Rest::of(&marked.cluster, 1);
    let list =
        |cursor: &str| rest.get(&format!("/v1/scan?prefix=order/&limit=20{cursor}")).expect(200).json();
    let after = |page: &Value| format!("&cursor={}", page["cursor"].as_str().expect("more keys follow"));
    let open = list("");
    marked.run("delete order/<key>");
    marked.control("compact --erase");
    assert_eq!(marked.found(), BTreeMap::new());
    assert_eq!(list(&after(&open))["items"].as_array().map(Vec::len), Some(20));
}

#[test]
fn erasure_names_a_deleted_key_that_a_feed_holds() {
    let cluster = Cluster::start_empty_with(1, 1, 1, &SMALL_NODE);
    cluster.client(1, &["put", "user/ada", "1"]).expect(0);
    cluster.control(1, &["feed", "create", "user/ada", "--retain", "1h"]).expect(0);
    cluster.client(1, &["delete", "user/ada"]).expect(0);
    let output = cluster.control(1, &["compact", "--erase", "--older-than", "1d"]).expect(1).text();
    assert!(output.contains("not erased: feeds or recent watches name `user/ada`"), "{output}");
    cluster.control(1, &["compact", "--erase", "--older-than", "1d", "--keep-watches"]).expect(0);
}

#[test]
fn encryption_leaves_no_marker_in_any_file() {
    let directory = TestDirectory::new("master-key");
    let key_file = directory.path().join("key");
    fs::write(&key_file, "0123456789abcdef".repeat(4)).expect("it is written");
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).expect("it exists");
    let mut marked = Marked::start(&[("KRITA_ENCRYPTION_KEY_FILE", key_file.to_str().expect("it is UTF-8"))]);
    marked.run(DELETES);
    assert_eq!(marked.found(), BTreeMap::new());
    marked.check_live_data();
}

/// A cluster, and the names of the markers that were written to it.
struct Marked {
    client: Client,
    cluster: Cluster,
    names: BTreeSet<String>,
}

impl Marked {
    fn empty(nodes: u16, settings: &[(&str, &str)]) -> Self {
        let settings = [settings, &SMALL_NODE[..]].concat();
        let cluster = Cluster::start_empty_with(nodes, nodes, 2, &settings);
        let client =
            Client::connect(cluster.client_options().timeout(WAIT_MAX)).expect("the options are valid");
        Self { client, cluster, names: BTreeSet::new() }
    }

    /// Starts a cluster that has markers in its logs and runs, and in the leftovers of a split.
    fn start(settings: &[(&str, &str)]) -> Self {
        let mut marked = Self::empty(3, settings);
        marked.control("feed create watched/ --retain 1h");
        marked.control("index create by_email --prefix user/ --field email --unique");
        marked.control("index create by_city --prefix user/ --field city");
        marked.run(WRITES);
        let [prefix, large_key, large, live] =
            ["range/<prefix>/", "large/<large-key>", "<large>", "<live>"].map(|text| marked.fill(text));
        let pairs = (0..300).map(|number| (format!("{prefix}{number}").into(), Bytes::from(vec![7; 100])));
        assert!(marked.client.put_many(pairs.collect()).iter().all(Result::is_ok));
        marked.client.put(large_key, large.repeat(4_000)).expect("it is written");
        marked.client.put("live", live.repeat(4_000)).expect("it is written");
        let put =
            marked.fill(r#"{"op":"put","key":"transaction/N/<transaction-key>","value":"<transaction>"}"#);
        let batch: Vec<String> = (0..8).map(|number| put.replace('N', &number.to_string())).collect();
        marked.cluster.client_with_input(1, &["batch", "--atomic"], batch.join("\n").as_bytes()).expect(0);
        marked.control("compact");
        // One slice cannot be split otherwise.
        marked.control("cluster set balance_cores on --yes");
        marked.control("shard split 1");
        marked
    }

    fn control(&self, command: &str) {
        self.cluster.control(1, &command.split(' ').collect::<Vec<_>>()).expect(0);
    }

    fn run(&mut self, commands: &str) {
        for command in self.fill(commands).trim().lines() {
            self.cluster.client(1, &command.split(' ').collect::<Vec<_>>()).expect(0);
        }
    }

    /// Replaces each `<name>` with its marker.
    fn fill(&mut self, text: &str) -> String {
        let parts = text.split('<').map(|part| {
            let Some((name, rest)) = part.split_once('>') else { return part.to_owned() };
            self.names.insert(name.to_owned());
            marker(name) + rest
        });
        parts.collect()
    }

    /// The names of the markers that any node has, with their files.
    fn found(&self) -> BTreeMap<String, Vec<PathBuf>> {
        let mut found: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for path in self.cluster.numbers().flat_map(|node| files_in(self.cluster.data_directory(node))) {
            // The node may have deleted the file meanwhile.
            let markers = markers_in(&fs::read(&path).unwrap_or_default());
            for name in self.names.iter().filter(|name| markers.contains(&marker(name))) {
                found.entry(name.clone()).or_default().push(path.clone());
            }
        }
        found
    }

    fn check_live_data(&self) {
        assert!(
            self.cluster.client(1, &["get", "live"]).expect(0).text().contains(&marker("live").repeat(4_000))
        );
        self.cluster.await_equal_replicas(&self.client, WAIT_MAX);
    }
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).expect("it exists").map(|entry| entry.expect("it is listed").path());
    paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}
