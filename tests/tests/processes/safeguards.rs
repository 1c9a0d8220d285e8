//! Master keys that change under a running node, and clusters that require encryption and auditing.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use krita_tests::markers::{marker, markers_in};
use krita_tests::process::{Cluster, CommandResult, command_path, run, signal, wait_until};
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use serde_json::Value;

pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);

/// A cluster whose nodes have their own settings and master keys.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    /// The generated configuration of each node.
    plain: Vec<String>,
}

pub(crate) const ENCRYPTED: &str = "encryption_key_file: master.key\n";
const AUDITED: &str = "audit_file: audit.log\n";

impl Site {
    /// Starts one node for each text of further settings. Each has the master key 1 in its folder.
    pub(crate) fn start(settings: &[&str]) -> Self {
        let nodes = settings.len() as u16;
        let variables = [("KRITA_SEGMENT_BYTES", "4MiB"), ("KRITA_CORES", "1"), ("KRITA_SHARDS", "2")];
        let mut site = Self { cluster: Cluster::prepare_empty(nodes, &variables), plain: Vec::new() };
        for (node, settings) in (1..).zip(settings) {
            site.plain.push(fs::read_to_string(site.file(node, "krita.yaml")).unwrap());
            site.configure(node, settings);
            site.supply_keys(node, &[1]);
            site.cluster.start_node(node);
        }
        site.cluster.await_health(WAIT_MAX);
        site
    }

    pub(crate) fn file(&self, node: u16, name: &str) -> PathBuf {
        self.cluster.data_directory(node).with_file_name(name)
    }

    pub(crate) fn configure(&self, node: u16, settings: &str) {
        self.replace(node, "krita.yaml", &format!("{}\n{settings}", self.plain[usize::from(node) - 1]));
    }

    /// Writes the node's key file. A number stands for each key.
    pub(crate) fn supply_keys(&self, node: u16, keys: &[u64]) {
        self.replace(node, "master.key", &String::from_iter(keys.iter().map(|key| format!("{key:064x}\n"))));
    }

    fn replace(&self, node: u16, name: &str, text: &str) {
        fs::write(self.file(node, "next"), text).unwrap();
        fs::rename(self.file(node, "next"), self.file(node, name)).unwrap();
    }

    pub(crate) fn control(&self, line: &str) -> CommandResult {
        self.cluster.control(1, &Vec::from_iter(line.split(' ')))
    }

    /// The node's part of `kritactl status`.
    pub(crate) fn status(&self, node: u16) -> Value {
        self.control("status -o json").json()["members"][usize::from(node) - 1].take()
    }

    pub(crate) fn await_status(&self, node: u16, what: &str, is_reached: impl Fn(&Value) -> bool) -> Value {
        let reached = wait_until(what, WAIT_MAX, || Some(self.status(node)).filter(&is_reached));
        reached.unwrap_or_else(|error| panic!("{error}: {}", self.status(node)))
    }

    /// Puts a new master key before the one in use, waits until the node uses it, and removes the old one.
    pub(crate) fn rotate_key(&self, node: u16, new: u64, old: u64) {
        let fingerprint = |status: &Value| status["encryption"]["keys"][0]["fingerprint"].clone();
        let before =
            fingerprint(&self.await_status(node, "it reports its key", |it| fingerprint(it).is_string()));
        self.supply_keys(node, &[new, old]);
        self.await_status(node, "it uses the new key", |it| {
            fingerprint(it).is_string() && fingerprint(it) != before
        });
        self.supply_keys(node, &[new]);
    }

    /// Runs `kritad --check`.
    pub(crate) fn check(&self, node: u16) -> CommandResult {
        let mut command = Command::new(command_path("kritad"));
        command.arg("--check").current_dir(self.file(node, ""));
        command.env("KRITA_DATA_DIRECTORY", self.cluster.data_directory(node));
        run(command.env("KRITA_TLS_CERT_PATH", self.cluster.certificates()), &[])
    }

    fn await_exit(&mut self, node: u16, reason: &str) {
        assert_eq!(wait_until("the node exits", WAIT_MAX, || self.cluster.ended(node)).unwrap(), Some(1));
        let log = fs::read_to_string(self.file(node, "test.log")).unwrap();
        assert!(log.lines().last().unwrap().contains(reason), "{log}");
    }

    fn has_plaintext(&self, node: u16) -> bool {
        let logs = fs::read_dir(self.cluster.data_directory(node)).unwrap().flatten();
        let mut files = logs.filter_map(|log| fs::read_dir(log.path()).ok()).flatten().flatten();
        files.any(|file| !markers_in(&fs::read(file.path()).unwrap_or_default()).is_empty())
    }
}

#[test]
fn overwritten_master_key_is_reported_everywhere_and_a_rotation_needs_no_restart() {
    let mut site = Site::start(&[&format!("{ENCRYPTED}{AUDITED}")]);
    site.cluster.client(1, &["put", "card/1", "4711"]).expect(0);
    site.supply_keys(1, &[9]);
    site.await_status(1, "it reports the wrong key", |it| it["encryption"]["key_problem"].is_string());
    for line in ["status", "doctor", "node may-stop node1"] {
        assert!(site.control(line).expect(10).text().contains("does not open the data"), "{line}");
    }
    assert!(site.check(1).expect(1).text().contains("wrong encryption key"));
    let metrics = String::from_utf8(Rest::of(&site.cluster, 1).get("/metrics").expect(200).body).unwrap();
    assert!(metrics.contains("\nkrita_encryption_key_unusable 1\n"));

    site.rotate_key(1, 2, 1);
    site.cluster.await_health(WAIT_MAX);
    site.check(1).expect(0);
    site.cluster.kill(1);
    site.cluster.start_node(1);
    site.cluster.await_health(WAIT_MAX);
    assert_eq!(site.cluster.client(1, &["get", "card/1"]).expect(0).text(), "4711");
    assert!(fs::read_to_string(site.file(1, "audit.log.admin")).unwrap().contains(r#""what":"master key""#));

    let random = "od -An -N32 -tx1 /dev/urandom | tr -d ' \\n'; echo; cat master.key";
    site.configure(1, &format!("encryption_key_command: {random}\n{AUDITED}"));
    let has_problem =
        |it: &Value| it["encryption"]["key_problem"].as_str().is_some_and(|it| it.contains("each time"));
    site.await_status(1, "it rejects a key that it cannot read twice", has_problem);
    site.configure(1, &format!("{ENCRYPTED}{AUDITED}"));
    site.check(1).expect(0);
}

#[test]
fn source_of_the_master_key_changes_without_a_restart() {
    let site = Site::start(&[ENCRYPTED]);
    let backup = format!("backup create {}", site.file(1, "backups").display());
    let first = site.control(&backup);
    assert!(first.stderr.contains("require_encryption"), "{first:?}");
    let other = site.file(1, "other.key");
    fs::write(&other, format!("{:064x}\n", 7)).unwrap();
    let command = |file: &PathBuf| format!("encryption_key_command: cat {}\n", file.display());
    let sources = [
        ("encryption_key_file: other.key\n".to_owned(), false),
        (command(&site.file(1, "master.key")), true),
        (command(&other), false),
        (ENCRYPTED.to_owned(), true),
    ];
    for (source, opens) in sources {
        site.configure(1, &source);
        site.await_status(1, &source, |it| it["encryption"]["key_problem"].is_string() != opens);
    }
}

#[test]
fn node_without_a_required_master_key_gets_no_data() {
    let mut site = Site::start(&[ENCRYPTED, ENCRYPTED, ""]);
    assert!(site.control("status").text().contains("warning: node3 lacks encryption at rest"));
    let refused = site.control("cluster set require_audit on --yes");
    assert!(refused.code != Some(0) && refused.stderr.contains("would lose its quorum"), "{refused:?}");

    // Whichever node leads shard 0, the command returns only after node3 has exited.
    site.control("cluster set require_encryption on --yes").expect(0);
    assert!(
        Rest::of(&site.cluster, 3)
            .connect()
            .and_then(|mut it| it.call("GET", "/v1/kv/a", &[], b""))
            .ok()
            .is_none_or(|it| it.status == 503)
    );
    let client = Client::connect(site.cluster.client_options()).unwrap();
    client.put("card/1", marker("card")).unwrap();
    site.await_exit(3, "the cluster requires encryption at rest");
    site.cluster.start_node(3);
    site.await_exit(3, "the cluster requires encryption at rest");
    assert!(!site.has_plaintext(3));

    fs::remove_dir_all(site.cluster.data_directory(3)).unwrap();
    site.cluster.start_node(3);
    let log = || fs::read_to_string(site.file(3, "kritad.log")).unwrap();
    let is_rejection = |line: &str| line.contains("not admitted yet") && line.contains("which node3 lacks");
    wait_until("its join is rejected", WAIT_MAX, || log().lines().any(is_rejection).then_some(())).unwrap();
    assert!(!site.has_plaintext(3));
    let backup = site.control(&format!("backup create {}", site.file(1, "backups").display()));
    assert!(backup.code != Some(0) && backup.stderr.contains("require_encryption"), "{backup:?}");

    site.cluster.kill(3);
    site.configure(3, ENCRYPTED);
    site.cluster.start_node(3);
    site.cluster.await_health(WAIT_MAX);
}

#[test]
fn required_audit_log_cannot_be_removed_until_the_requirement_is_lifted() {
    let mut site = Site::start(&[AUDITED]);
    let await_saved = |site: &Site, is_required: bool| {
        let read = || fs::read_to_string(site.cluster.data_directory(1).join("required")).ok();
        // The second bit stands for the audit log.
        let is_saved = || ((read()?.trim().parse::<u64>().ok()? & 2 != 0) == is_required).then_some(());
        wait_until("the node saves the requirement", WAIT_MAX, is_saved).unwrap();
    };
    await_saved(&site, true);
    site.configure(1, "");
    signal("HUP", &site.cluster.process_id(1).to_string());
    site.await_status(1, "it rejects the reload", |it| it["problems"].to_string().contains("set audit_file"));
    site.check(1).expect(1);
    site.cluster.kill(1);
    site.cluster.start_node(1);
    site.await_exit(1, "the cluster requires an audit log");

    site.configure(1, AUDITED);
    site.cluster.start_node(1);
    site.cluster.await_health(WAIT_MAX);
    site.control("cluster set require_audit off --yes").expect(0);
    await_saved(&site, false);
    // The node now replays the entry that has turned the requirement on.
    site.cluster.kill(1);
    site.configure(1, "");
    site.cluster.start_node(1);
    site.cluster.await_health(WAIT_MAX);
}

#[test]
fn audit_log_rejects_requests_while_it_fails_and_drops_no_record() {
    let settings = |file: &str| format!("audit_file: {file}\naudit_reads: [card/]\n");
    let site = Site::start(&[&settings("/dev/null")]);
    let rest = Rest::of(&site.cluster, 1);
    site.configure(1, &settings("/dev/full"));
    site.await_status(1, "it reports the log", |it| it["problems"].to_string().contains("audit log"));
    let once = |target| rest.connect().unwrap().call("GET", target, &[], b"").unwrap().status;
    assert_eq!(["/v1/kv/card/1", "/v1/scan?prefix=card/", "/v1/kv/other"].map(once), [503, 503, 404]);
    assert_ne!(
        site.cluster.client(1, &["--timeout=1s", "get", "card/1"]).stderr.find("audit log fails"),
        None
    );

    site.configure(1, &settings("audit.log"));
    site.cluster.await_health(WAIT_MAX);
    assert_eq!(once("/v1/kv/card/1"), 404);
    let log = fs::read_to_string(site.file(1, "audit.log")).unwrap();
    assert!(
        log.contains("audit log /dev/full") && !log.contains("dropped") && !log.contains("NOT_READY"),
        "{log}"
    );
}
