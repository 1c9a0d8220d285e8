//! Changes a running cluster's configuration, tokens, certificates and log level under load. No call may fail.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, CommandResult, StopOnDrop, wait_until};
use krita_tests::rest::{Rest, await_token};
use serde_json::{Value, json};

/// How long a change may take to apply.
const RELOAD_MAX: Duration = Duration::from_secs(60);

struct World {
    cluster: Cluster,
    /// The token that the background load uses.
    token: Mutex<String>,
    /// How many calls the load has made.
    calls: AtomicU32,
}

impl World {
    fn file(&self, node: u16) -> PathBuf {
        self.folder().join(format!("node{node}/krita.yaml"))
    }

    fn folder(&self) -> PathBuf {
        self.cluster.certificates().parent().expect("the certificates are in the cluster's folder").to_owned()
    }

    /// Returns the output of `kritactl config status`, with one object per node.
    fn status(&self) -> Vec<Value> {
        self.cluster.control(1, &["config", "status", "-o", "json"]).json_lines()
    }

    /// Waits until every node's status is as wanted.
    fn await_status(&self, what: &str, is_wanted: impl Fn(&Value) -> bool) {
        let seen = wait_until("the configuration is reloaded", RELOAD_MAX, || {
            let status = self.status();
            let all_match = status.iter().all(&is_wanted);
            (all_match && status.len() >= self.cluster.numbers().count()).then_some(())
        });
        seen.unwrap_or_else(|error| panic!("{what}: {error}: {:?}", self.status()));
    }

    /// Waits until no node has a rejected file, or a setting that needs a restart.
    fn await_current(&self) {
        self.await_status("current", |node| node["refused"].is_null() && node["waiting"] == json!([]));
    }

    fn append(&self, line: &str) {
        for node in self.cluster.numbers() {
            let text = fs::read_to_string(self.file(node)).expect("it is readable");
            replace(&self.file(node), format!("{text}{line}\n").as_bytes());
        }
    }

    /// Waits until the metrics show whether the changed file was rejected. Any core may serve the request.
    fn await_refusal(&self, is_refused: bool) {
        let line = format!("\nkrita_configuration_refused {}\n", u8::from(is_refused));
        let metrics = || Rest::of(&self.cluster, 1).get("/metrics").expect(200).body;
        let reported = wait_until("all cores know", RELOAD_MAX, || {
            String::from_utf8(metrics()).expect("metrics are text").contains(&line).then_some(())
        });
        reported.unwrap_or_else(|error| panic!("{line}: {error}"));
    }

    fn log(&self, node: u16) -> String {
        let read =
            |name| fs::read_to_string(self.folder().join(format!("node{node}/{name}"))).unwrap_or_default();
        ["test.log", "kritad.log"].map(read).concat()
    }
}

/// Replaces a file atomically, as editors do.
fn replace(path: &Path, content: &[u8]) {
    let next = path.with_extension("next");
    fs::write(&next, content).and_then(|()| fs::rename(&next, path)).expect("it is writable");
}

#[test]
fn configuration_tokens_and_certificates_reload_under_load() {
    let cluster = Cluster::start_automatic(3);
    let world = World { token: Mutex::new(cluster.token().to_owned()), calls: AtomicU32::new(0), cluster };
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !ended.load(Ordering::Relaxed) {
                // Each request uses a new connection, and reads `ca.crt` again.
                let token = world.token.lock().expect("the mutex is not poisoned").clone();
                Rest::of(&world.cluster, 2).with_token(&token).put("/v1/kv/steady", &[], b"v").expect(200);
                world.calls.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _stop = StopOnDrop(&ended);
        world.await_current();
        a_bad_file_changes_nothing(&world);
        settings_that_need_a_restart_are_listed(&world);
        limits_and_log_level_are_reloaded(&world);
        certificates_are_renewed(&world);
        tokens_are_replaced(&world);
    });
    assert!(world.calls.load(Ordering::Relaxed) > 10);
}

fn a_bad_file_changes_nothing(world: &World) {
    let before: Vec<Vec<u8>> =
        world.cluster.numbers().map(|node| fs::read(world.file(node)).expect("it is readable")).collect();
    world.append("request_timeout_ms: soon");
    world.await_status("refused", |node| {
        node["refused"].as_str().is_some_and(|reason| reason.contains("request_timeout_ms is \"soon\""))
    });
    world.await_refusal(true);
    let health = world.cluster.client(1, &["health-check", "--all"]);
    assert!(health.text().contains("cannot reload the configuration"), "{}", health.text());
    for (node, content) in world.cluster.numbers().zip(&before) {
        replace(&world.file(node), content);
    }
    world.await_current();
    world.await_refusal(false);
}

fn settings_that_need_a_restart_are_listed(world: &World) {
    world.append("shards: 128");
    world.await_status("waiting", |node| node["refused"].is_null() && node["waiting"] == json!(["shards"]));
}

fn limits_and_log_level_are_reloaded(world: &World) {
    assert!(!world.log(1).contains("DEBUG"), "debug logging is off by default");
    world.append("log_level: debug\nrequest_timeout_ms: 4000");
    let logged = wait_until("more is logged", RELOAD_MAX, || {
        // Closing a connection is logged at debug level.
        world.cluster.client(1, &["get", "steady"]).expect(0);
        world.log(1).contains("DEBUG").then_some(())
    });
    logged.unwrap_or_else(|error| panic!("{error}"));
    world.await_status("changes", |node| node["changes"] == 3);
}

/// Rotates the CA in three steps: all nodes trust both CAs, then use certificates from the new one, then drop the old
/// one.
fn certificates_are_renewed(world: &World) {
    let folder = world.cluster.certificates();
    let authorities = || fs::read_to_string(folder.join("ca.crt")).expect("it is readable");
    let old = authorities();
    for (changes, arguments) in
        [(4, &["authority", "--add"][..]), (5, &["renew"]), (6, &["authority", "--drop-old"])]
    {
        let arguments = [&["cert"], arguments, &["--yes"]].concat();
        world.cluster.control(1, &arguments).expect(0);
        world.await_status("changes", |node| node["changes"] == changes);
    }
    assert!(!authorities().contains(&old), "the old CA is no longer trusted");
    for node in world.cluster.numbers() {
        Rest::of(&world.cluster, node).put("/v1/kv/renewed", &[], b"v").expect(200);
    }
}

/// Replaces an application's token, and then the admin token.
fn tokens_are_replaced(world: &World) {
    let all_use = |secret: CommandResult| {
        let secret = secret.expect(0).text().trim().to_owned();
        await_token(&world.cluster, &secret);
        secret.clone_into(&mut world.token.lock().expect("the mutex is not poisoned"));
        let before = world.calls.load(Ordering::Relaxed);
        let continued = wait_until("the load uses the new token", RELOAD_MAX, || {
            (world.calls.load(Ordering::Relaxed) > before + 3).then_some(())
        });
        continued.unwrap_or_else(|error| panic!("{error}"));
        secret
    };
    let control = |arguments: &[&str]| world.cluster.control(1, arguments);
    all_use(control(&["token", "create", "till", "--write", "steady"]));
    all_use(control(&["token", "rotate", "till", "--keep", "1h"]));
    all_use(control(&["token", "rotate", "till", "--keep", "1h"]));
    let operator = all_use(control(&["token", "create", "operator", "--admin=:all:"]));
    control(&["token", "revoke", "till", "--yes"]).expect(0);
    for node in world.cluster.numbers() {
        let text = fs::read_to_string(world.file(node)).expect("it is readable");
        let others: Vec<&str> = text.lines().filter(|line| !line.starts_with("token_sha256:")).collect();
        let text = format!("{}\ntoken_sha256: \"{}\"\n", others.join("\n"), "5".repeat(64));
        replace(&world.file(node), text.as_bytes());
    }
    let nodes = || world.cluster.numbers().map(|node| Rest::of(&world.cluster, node));
    let gone = wait_until("the old token is rejected", RELOAD_MAX, || {
        nodes().all(|node| node.get("/v1/nodes").status == 401).then_some(())
    });
    gone.unwrap_or_else(|error| panic!("{error}"));
    nodes().for_each(|node| drop(node.with_token(&operator).get("/v1/nodes").expect(200)));
}
