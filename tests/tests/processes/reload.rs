//! Files of a running cluster that change under load: configuration, tokens, certificates and log. No call fails.

#![allow(clippy::disallowed_methods, reason = "these tests speak to real processes")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Answer, Cluster, Ending, wait_until};
use krita_tests::rest::{Rest, await_token};

/// Within this a change counts.
const COUNTS_WITHIN: Duration = Duration::from_secs(60);

struct World {
    cluster: Cluster,
    /// What the load shows.
    token: Mutex<String>,
    /// How many calls the load has made.
    calls: AtomicU32,
}

impl World {
    fn file(&self, node: u16) -> PathBuf {
        self.folder().join(format!("node{node}/krita.yaml"))
    }

    fn folder(&self) -> PathBuf {
        self.cluster.certificates().parent().expect("certificates stand in the cluster's folder").to_owned()
    }

    /// What `kritactl config status` says of a node.
    fn status(&self) -> String {
        self.cluster.control(1, &["config", "status"]).text()
    }

    fn await_status(&self, wanted: &str) {
        let seen = wait_until("the configuration counts", COUNTS_WITHIN, || {
            let status = self.status();
            let says_so = status.lines().filter(|line| line.contains(wanted)).count();
            (says_so == status.lines().count() && says_so >= self.cluster.numbers().count()).then_some(())
        });
        seen.unwrap_or_else(|error| panic!("{wanted:?}: {error}: {}", self.status()));
    }

    fn append(&self, line: &str) {
        for node in self.cluster.numbers() {
            let text = fs::read_to_string(self.file(node)).expect("it is readable");
            replace(&self.file(node), format!("{text}{line}\n").as_bytes());
        }
    }

    /// Whichever core answers, it says whether the changed file is refused.
    fn await_refusal(&self, is_refused: bool) {
        let line = format!("\nkrita_configuration_refused {}\n", u8::from(is_refused));
        let metrics = || Rest::of(&self.cluster, 1).get("/metrics").expect(200).body;
        let told = wait_until("all cores know", COUNTS_WITHIN, || {
            String::from_utf8(metrics()).expect("metrics are text").contains(&line).then_some(())
        });
        told.unwrap_or_else(|error| panic!("{line}: {error}"));
    }

    fn log(&self, node: u16) -> String {
        let read =
            |name| fs::read_to_string(self.folder().join(format!("node{node}/{name}"))).unwrap_or_default();
        ["test.log", "kritad.log"].map(read).concat()
    }
}

/// As editors do: a new file takes the place of the old one.
fn replace(path: &Path, content: &[u8]) {
    let next = path.with_extension("next");
    fs::write(&next, content).and_then(|()| fs::rename(&next, path)).expect("it is writable");
}

#[test]
fn a_running_cluster_takes_up_what_changes() {
    let cluster = Cluster::start_automatic(3);
    let world = World { token: Mutex::new(cluster.token().to_owned()), calls: AtomicU32::new(0), cluster };
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !ended.load(Ordering::Relaxed) {
                // A connection each time, by a client that has just read `ca.crt`.
                let token = world.token.lock().expect("nobody panics with it").clone();
                Rest::of(&world.cluster, 2).with_token(&token).put("/v1/kv/steady", &[], b"v").expect(200);
                world.calls.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _ending = Ending(&ended);
        world.await_status("as its files say");
        a_bad_file_changes_nothing(&world);
        what_needs_a_restart_is_listed(&world);
        limits_and_log_levels_count(&world);
        certificates_are_renewed(&world);
        tokens_are_replaced(&world);
    });
    assert!(world.calls.load(Ordering::Relaxed) > 10);
}

fn a_bad_file_changes_nothing(world: &World) {
    let before: Vec<Vec<u8>> =
        world.cluster.numbers().map(|node| fs::read(world.file(node)).expect("it is readable")).collect();
    world.append("request_timeout_ms: soon");
    world.await_status("request_timeout_ms is \"soon\"");
    world.await_refusal(true);
    let health = world.cluster.client(1, &["health-check", "--all"]);
    assert!(health.text().contains("cannot reload the configuration"), "{}", health.text());
    for (node, content) in world.cluster.numbers().zip(&before) {
        replace(&world.file(node), content);
    }
    world.await_status("as its files say");
    world.await_refusal(false);
}

fn what_needs_a_restart_is_listed(world: &World) {
    world.append("shards: 128");
    world.await_status("a restart is needed for shards");
}

fn limits_and_log_levels_count(world: &World) {
    assert!(!world.log(1).contains("DEBUG"), "that is not logged unless it is asked for");
    world.append("log_level: debug\nrequest_timeout_ms: 4000");
    let logged = wait_until("more is logged", COUNTS_WITHIN, || {
        // The end of a connection is one of the things that are logged then.
        world.cluster.client(1, &["get", "steady"]).expect(0);
        world.log(1).contains("DEBUG").then_some(())
    });
    logged.unwrap_or_else(|error| panic!("{error}"));
    world.await_status("since its start: 3)");
}

/// A new authority by the commands, in three steps: everybody trusts both, then nodes show certificates of the new one,
/// then the old one goes.
fn certificates_are_renewed(world: &World) {
    let folder = world.cluster.certificates();
    let authorities = || fs::read_to_string(folder.join("ca.crt")).expect("it is readable");
    let old = authorities();
    for (changes, arguments) in
        [(4, &["authority", "--add"][..]), (5, &["renew"]), (6, &["authority", "--drop-old"])]
    {
        let arguments = [&["cert"], arguments, &["--yes"]].concat();
        world.cluster.control(1, &arguments).expect(0);
        world.await_status(&format!("since its start: {changes})"));
    }
    assert!(!authorities().contains(&old), "nobody trusts the old one");
    for node in world.cluster.numbers() {
        Rest::of(&world.cluster, node).put("/v1/kv/renewed", &[], b"v").expect(200);
    }
}

/// An application's token, and then the administrator's.
fn tokens_are_replaced(world: &World) {
    let all_use = |secret: Answer| {
        let secret = secret.expect(0).text().trim().to_owned();
        await_token(&world.cluster, &secret);
        secret.clone_into(&mut world.token.lock().expect("nobody panics with it"));
        let before = world.calls.load(Ordering::Relaxed);
        let goes_on = wait_until("the load goes on with it", COUNTS_WITHIN, || {
            (world.calls.load(Ordering::Relaxed) > before + 3).then_some(())
        });
        goes_on.unwrap_or_else(|error| panic!("{error}"));
        secret
    };
    let control = |arguments: &[&str]| world.cluster.control(1, arguments);
    all_use(control(&["token", "create", "till", "--write", "steady"]));
    all_use(control(&["token", "rotate", "till", "--keep", "1h"]));
    all_use(control(&["token", "rotate", "till", "--keep", "1h"]));
    let operator = all_use(control(&["token", "create", "operator", "--admin="]));
    control(&["token", "revoke", "till", "--yes"]).expect(0);
    for node in world.cluster.numbers() {
        let text = fs::read_to_string(world.file(node)).expect("it is readable");
        let others: Vec<&str> = text.lines().filter(|line| !line.starts_with("token_sha256:")).collect();
        let text = format!("{}\ntoken_sha256: \"{}\"\n", others.join("\n"), "5".repeat(64));
        replace(&world.file(node), text.as_bytes());
    }
    let nodes = || world.cluster.numbers().map(|node| Rest::of(&world.cluster, node));
    let gone = wait_until("the old one counts no more", COUNTS_WITHIN, || {
        nodes().all(|node| node.get("/v1/nodes").status == 401).then_some(())
    });
    gone.unwrap_or_else(|error| panic!("{error}"));
    nodes().for_each(|node| drop(node.with_token(&operator).get("/v1/nodes").expect(200)));
}
