//! The Python package, built and installed as for a user, against a real cluster of three nodes with TLS. This also
//! runs its own tests, from `clients/python/tests`.
//!
//! The ordinary suite kills three leaders while 64 clients increment a counter. `KRITA_LONG=1` kills twenty.

#![allow(clippy::disallowed_methods, reason = "these tests build a package and speak to real processes")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use krita_proto::ring::slice_of;
use krita_tests::desk::{blocks, document};
use krita_tests::manual::{self, Manual};
use krita_tests::process::{
    Cluster, StopOnDrop, Stopwatch, TestDirectory, command_path, end, free_ports, wait_until,
};
use krita_tests::python::{run, with_cluster, with_package};
use krita_tests::source::{root, target};
use kritaclient::blocking::Client;
use kritaclient::{Condition, Entry, Error, WriteOptions};

/// How long the package's own tests may take.
const TESTS_MAX: Duration = Duration::from_secs(450);

/// How long a node may take to become healthy on a busy machine.
const HEALTH_MAX: Duration = Duration::from_secs(60);

/// The time limit for one run of the example. It is short, so that a hung attempt can be retried.
const EXAMPLE_MAX: Duration = Duration::from_secs(15);

/// The number of incrementing clients in each language.
const COUNTERS: usize = 32;

/// The number of increments that must succeed after a kill, before the next step.
const INCREMENTS_PER_KILL: u64 = 50;

/// The counter's key.
const KEY: &str = "python/counter";

/// The number of shards that `Cluster::start` creates.
const SHARDS: u32 = 64;

/// How many times a leader is killed.
fn kills() -> usize {
    let long = std::env::var("KRITA_LONG").is_ok_and(|value| value == "1");
    if long { 20 } else { 3 }
}

#[test]
fn python_package_tests_pass() {
    let Some(python) = with_package() else { return };
    let cluster = Cluster::start_automatic(3);
    let pytest = |arguments: &[&str], manual: &Manual| {
        let mut command = Command::new(&python);
        command.args(["-m", "pytest", "-p", "no:cacheprovider", "--durations=5"]).args(arguments);
        command.env("PYTHONDONTWRITEBYTECODE", "1").current_dir(root().join("clients/python"));
        command.env("KRITAD", command_path("kritad")).env(manual::VARIABLE, manual.root());
        match run(with_cluster(&mut command, &cluster), &target().join("python/pytest.log"), TESTS_MAX) {
            Ok(printed) => println!("{printed}"),
            Err(error) => panic!("{error}"),
        }
    };
    pytest(&["tests"], &Manual::CURRENT);
    if let Some(previous) = Manual::previous_if_changed(&["docs/develop/ledger.md"], &["sh", "python ledger"])
    {
        pytest(&["tests/test_ledger.py", "-k", "documented_output"], &previous);
    }
}

/// A single node in a directory created by `init`. Dropping it kills the node.
struct Node {
    process: Child,
    directory: TestDirectory,
}

impl Drop for Node {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

impl Node {
    fn start(port: u16) -> Self {
        let directory = TestDirectory::new("python-snippet");
        let here = directory.path();
        let log = here.join("init.log");
        let mut init = Command::new(command_path("init"));
        init.args(["--port", &port.to_string(), "--no-examples"]).current_dir(here);
        run(&mut init, &log, HEALTH_MAX).unwrap_or_else(|error| panic!("{error}"));
        let log = File::create(here.join("kritad.log")).expect("a log can be written");
        let process = Command::new(command_path("kritad"))
            .current_dir(here)
            .stdin(Stdio::null())
            .stderr(log.try_clone().expect("a file can be shared"))
            .stdout(log)
            .spawn();
        Self { process: process.expect("kritad starts"), directory }
    }

    /// Returns the output of the example and the node, and the node's process status.
    fn explain(&mut self) -> String {
        let read = |name: &str| fs::read_to_string(self.directory.path().join(name)).unwrap_or_default();
        let (example, node) = (read("example.log"), read("kritad.log"));
        format!("{example}\nthe node's process: {:?}\n{node}", self.process.try_wait())
    }
}

#[test]
fn python_front_page_example_runs_after_init() {
    let Some(python) = with_package() else { return };
    let documents = [("docs/develop/python.md", "python init"), ("clients/python/README.md", "python")]
        .map(|(path, mark)| blocks(&document(path), &[mark]).remove(0));
    assert_eq!(documents[0], documents[1], "the two documents show the same");
    assert!(documents[0].contains("KritaClient(host='localhost', port=8080, cluster_name='mycluster')"));
    // Run the example verbatim if its port is free. Otherwise change only the port.
    let is_free = std::net::TcpListener::bind(("127.0.0.1", 8080)).is_ok();
    let port = if is_free { 8080 } else { free_ports(1) };
    let example = documents[0].replace("port=8080", &format!("port={port}"));
    let mut node = Node::start(port);
    let log = node.directory.path().join("example.log");
    let printed = wait_until("the node serves", HEALTH_MAX, || {
        let mut command = Command::new(&python);
        for name in ["KRITA_HOST", "KRITA_PORT", "KRITA_CLUSTER_NAME", "KRITA_TOKEN", "KRITA_TLS_CERT_PATH"] {
            command.env_remove(name);
        }
        command.args(["-c", &example]).current_dir(node.directory.path());
        run(&mut command, &log, EXAMPLE_MAX).ok()
    });
    let printed = printed.unwrap_or_else(|error| panic!("{error}: {}", node.explain()));
    assert_eq!(printed, "testvalue\n");
    println!("the example printed its value from port {port}");
}

/// One Rust client that increments the counter. The value also records each client's own count, so a client can resolve
/// an unknown outcome. `clients/python/tests/increments.py` does the same.
struct Counter {
    name: String,
    client: Client,
    acknowledged: u64,
    unknown: u64,
    /// True if an increment has an unknown outcome: it may have been applied, or may be applied later.
    is_pending: bool,
}

/// Parses the total and each client's count.
fn parse(entry: Option<&Entry>) -> (u64, BTreeMap<String, u64>) {
    let Some(entry) = entry else { return (0, BTreeMap::new()) };
    let text = std::str::from_utf8(&entry.value).expect("counters are text");
    let mut words = text.split(' ');
    let count = words.next().and_then(|word| word.parse().ok()).expect("the count comes first");
    let of_client = |word: &str| {
        let (name, done) = word.split_once('=').expect("NAME=DONE");
        (name.to_owned(), done.parse().expect("a number"))
    };
    (count, words.map(of_client).collect())
}

impl Counter {
    fn run(mut self, is_done: &AtomicBool) -> (String, u64, u64) {
        while self.is_pending || !is_done.load(Ordering::Relaxed) {
            match self.increment() {
                // `Unavailable` means that nothing was applied. An earlier pending write stays pending.
                Ok(()) | Err(Error::Unavailable(_)) => {}
                Err(other) => panic!("no kill explains this error: {other}"),
            }
        }
        (self.name, self.acknowledged, self.unknown)
    }

    /// Updates this client's count from the stored value. Returns true if a pending increment turned out to be applied.
    fn learn(&mut self, done: &BTreeMap<String, u64>) -> bool {
        let mine = done.get(&self.name).copied().unwrap_or(0);
        if mine == self.acknowledged {
            return false;
        }
        let expected = self.is_pending && mine == self.acknowledged + 1;
        assert!(expected, "{}: {mine} in the key, {} acknowledged", self.name, self.acknowledged);
        (self.acknowledged, self.is_pending) = (mine, false);
        true
    }

    fn increment(&mut self) -> Result<(), Error> {
        let found = self.client.get(KEY)?;
        let (count, mut done) = parse(found.as_ref());
        if self.learn(&done) {
            return Ok(());
        }
        done.insert(self.name.clone(), self.acknowledged + 1);
        let parts: Vec<String> = done.iter().map(|(name, done)| format!("{name}={done}")).collect();
        let value = format!("{} {}", count + 1, parts.join(" "));
        let condition = Condition::IfVersion(found.map_or(0, |entry| entry.version));
        match self.client.put_with(KEY, value, WriteOptions { condition, ..WriteOptions::default() }) {
            Ok(_) => {
                self.acknowledged += 1;
                self.is_pending = false;
            }
            Err(Error::ConditionFailed { .. }) if self.is_pending => {
                // The version has changed, so the pending write was either applied already or never will be.
                let found = self.client.get(KEY)?;
                self.learn(&parse(found.as_ref()).1);
                self.is_pending = false;
            }
            Err(Error::ConditionFailed { .. }) => {}
            Err(Error::UnknownOutcome(_)) => {
                self.unknown += 1;
                self.is_pending = true;
            }
            Err(other) => return Err(other),
        }
        Ok(())
    }
}

/// The process with the Python clients. Dropping it kills the process.
struct PythonCounters {
    process: Child,
    log: PathBuf,
}

impl Drop for PythonCounters {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

impl PythonCounters {
    fn start(python: &Path, cluster: &Cluster) -> Self {
        let log = target().join("python/increments.log");
        let out = File::create(&log).expect("a log can be written");
        let mut command = Command::new(python);
        command.arg(root().join("clients/python/tests/increments.py")).args([KEY, &COUNTERS.to_string()]);
        command.stdin(Stdio::piped()).stderr(out.try_clone().expect("a file can be shared")).stdout(out);
        let process = with_cluster(&mut command, cluster).spawn().expect("Python starts");
        Self { process, log }
    }

    /// Stops the clients, and returns `(name, acknowledged, unknown)` for each.
    fn stop(mut self) -> Vec<(String, u64, u64)> {
        let mut stdin = self.process.stdin.take().expect("stdin was piped");
        stdin.flush().expect("a pipe flushes");
        drop(stdin);
        let status =
            wait_until("the Python clients end", HEALTH_MAX, || self.process.try_wait().ok().flatten());
        let printed = fs::read_to_string(&self.log).unwrap_or_default();
        assert!(status.is_ok_and(|status| status.success()), "{printed}");
        let of_line = |line: &str| {
            let mut words = line.split(' ');
            let name = words.next().expect("a name").to_owned();
            let mut number = || words.next().and_then(|word| word.parse().ok()).expect("a number");
            (name, number(), number())
        };
        printed.lines().map(of_line).collect()
    }
}

/// The node that leads the shard of the key.
fn leader(cluster: &Cluster, client: &Client) -> u16 {
    let wanted = slice_of(KEY.as_bytes(), SHARDS);
    let leader = wait_until("the key's shard has a leader", HEALTH_MAX, || {
        cluster.numbers().find(|node| {
            let status = client.node_status(&cluster.address(*node));
            let shards = status.map(|status| status.shards).unwrap_or_default();
            shards.iter().any(|shard| shard.shard == wanted && shard.role == "leader")
        })
    });
    leader.unwrap_or_else(|error| panic!("{error}"))
}

/// Repeatedly kills the key's leader. The clients must make progress before the node restarts.
fn kill_leaders(cluster: &mut Cluster, observer: &Client) {
    let counted = || observer.get(KEY).ok().map(|entry| parse(entry.as_ref()).0);
    // Waits for more increments, counted from the first successful read.
    let await_progress = || {
        let from = wait_until("the count can be read", HEALTH_MAX, counted);
        let enough = from.unwrap_or_else(|error| panic!("{error}")) + INCREMENTS_PER_KILL;
        let progressed =
            wait_until("the clients count", HEALTH_MAX, || counted().filter(|count| *count >= enough));
        progressed.unwrap_or_else(|error| panic!("{error}"));
    };
    for kill in 1..=kills() {
        await_progress();
        let victim = leader(cluster, observer);
        let watch = Stopwatch::start();
        cluster.kill(victim);
        await_progress();
        println!(
            "kill {kill}: node {victim}; {INCREMENTS_PER_KILL} increments later after {:.2?}",
            watch.elapsed()
        );
        cluster.start_node(victim);
        cluster.await_health(HEALTH_MAX);
    }
}

#[test]
#[ignore = "long suite"]
fn increments_of_64_clients_survive_leader_kills() {
    let Some(python) = with_package() else { return };
    let mut cluster = Cluster::start(3);
    let observer = Client::connect(cluster.client_options()).unwrap_or_else(|error| panic!("{error}"));
    let is_done = AtomicBool::new(false);
    let pythons = PythonCounters::start(&python, &cluster);
    let watch = Stopwatch::start();
    let acknowledged = thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        let rusts: Vec<_> = (0..COUNTERS)
            .map(|number| {
                let mut options = cluster.client_options();
                if number % 2 == 1 {
                    // A short timeout, which expires during elections.
                    options.timeout = Duration::from_millis(500);
                }
                let client = Client::connect(options).unwrap_or_else(|error| panic!("{error}"));
                let name = format!("rust-{number}");
                let counter = Counter { name, client, acknowledged: 0, unknown: 0, is_pending: false };
                let is_done = &is_done;
                scope.spawn(move || counter.run(is_done))
            })
            .collect();
        kill_leaders(&mut cluster, &observer);
        is_done.store(true, Ordering::Relaxed);
        let mut all = pythons.stop();
        all.extend(rusts.into_iter().map(|rust| rust.join().expect("a Rust client counts to its end")));
        all
    });
    let found = observer.get(KEY).unwrap_or_else(|error| panic!("{error}"));
    let (count, done) = parse(found.as_ref());
    let sum: u64 = acknowledged.iter().map(|(_, acknowledged, _)| acknowledged).sum();
    let unknown: u64 = acknowledged.iter().map(|(.., unknown)| unknown).sum();
    println!(
        "{} kills in {:.1?}: {sum} increments acknowledged to {} clients, {unknown} unknown outcomes that became known",
        kills(),
        watch.elapsed(),
        acknowledged.len(),
    );
    assert_eq!(count, sum, "the counter is what was acknowledged");
    for (name, acknowledged, _) in acknowledged {
        assert_eq!(done.get(&name).copied().unwrap_or(0), acknowledged, "{name}");
    }
}
