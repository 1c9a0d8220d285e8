//! The conformance suite: the same scenarios run against all clients, or those in `KRITA_CLIENTS`.
//!
//! Each client has a [`driver`] that executes commands. Every pair of a scenario and a client runs in its own thread,
//! with its own keys and its own client object. The pairs of a cluster pass through its [`Phase`]s together,
//! so the suite waits for each fault only once. A failure names its thread, as in `typescript/resumed_watch`.
//!
//! Equal results can hide unequal costs, so [`costs`] compares those too. [`overload`] checks what is not sent.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

mod costs;
mod counters;
mod data;
mod driver;
mod identity;
mod losses;
mod networks;
mod overload;
mod payments;
mod reports;
mod rust_driver;
mod scenarios;
mod workers;

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{fs, iter, thread};

use krita_tests::clients;
use krita_tests::process::{Cluster, TestDirectory, wait_until};
use krita_tests::proxy::{Messages, Proxy};
use krita_tests::rest::Rest;
use krita_tests::seeds::caught;
use kritaclient::blocking::Client;
use kritaclient::{TokenPermissions, v1};
use serde_json::{Value, json};

use self::driver::{Driver, Pending, Program, REPLY_MAX};

/// A scenario starts with a healthy cluster and, except in [`networks`], a connected client.
type Scenario = fn(&Session<'_>);
type Scenarios = &'static [(&'static str, Scenario)];

/// A TTL or visibility timeout that outlasts the test. A lock or job with it is free only if it was released.
const HOUR: u64 = 3_600;

/// Enough time for a waiting call to reach the server.
const MOMENT: Duration = Duration::from_millis(300);

/// The clients' default timeout. It exceeds [`REPLY_MAX`], so a call that ignores its own time limit fails the test.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The states of a cluster. A phase begins when every scenario waits for a later one or has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// All nodes still run, and the scenarios without faults have ended.
    BeforeFailover,
    /// Node 1 was killed. It is the only node in the clients' configuration.
    Failover,
    /// Node 2 was killed too, so no shard has a majority.
    Outage,
    /// Both nodes were started again, but may not be ready yet.
    Recovery,
    /// A loss comes next, and the scenarios without faults have ended.
    Calm,
    /// The proxy discards these messages.
    Losing(Messages),
    /// The proxy has closed the affected connections, and forwards again.
    Healed,
}

/// How many sessions run at a time before the first phase.
const SESSIONS_MAX: usize = 12;

/// One scenario's use of one client.
struct Session<'a> {
    /// The session's name in the driver, and the prefix of its keys.
    name: String,
    driver: &'a Driver,
    /// Another client, which interferes with the tested one and checks the stored data.
    other: &'a Client,
    /// Reaches node 1 without passing the proxy.
    rest: Rest,
    token_file: PathBuf,
    ready: Sender<()>,
    phases: Receiver<Phase>,
}

impl Session<'_> {
    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.name)
    }

    /// Reads a key through the other client.
    fn stored(&self, key: &str) -> Option<String> {
        let entry = self.other.get(key.to_owned()).unwrap();
        entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
    }

    /// Counts omit a partition that is electing its leader.
    fn counts(&self, queue: &str) -> v1::QueueCounts {
        let complete =
            || Some(self.other.queue(queue).info().unwrap()).filter(|it| it.unavailable_partitions == 0);
        wait_until("all partitions respond", REPLY_MAX, complete).unwrap().counts.unwrap()
    }

    /// Replaces the session's client.
    fn connect(&self) {
        self.connect_by(&json!({"op": "connect", "timeout": CLIENT_TIMEOUT.as_secs()}));
    }

    /// A client tries each node only once, and a node sheds handshakes while it is busy.
    fn connect_by(&self, command: &Value) {
        let is_shed = |error: &Value| error["class"] == "UnavailableError";
        let attempt =
            || Some(self.start(command.clone()).outcome()).filter(|it| !it.as_ref().is_err_and(is_shed));
        wait_until("the client connects", REPLY_MAX, attempt).unwrap().unwrap();
    }

    fn token_name(&self) -> String {
        self.name.replace(['/', '_'], "-")
    }

    /// Replaces the session's client by one that may use only the session's keys. Returns its secret.
    fn connect_with_token_file(&self) -> String {
        let (read, write) = (vec![self.key("").into()], vec![self.key("").into()]);
        let permissions = TokenPermissions { read, write, ..TokenPermissions::default() };
        let secret = self.other.create_token(&self.token_name(), permissions).unwrap();
        fs::write(&self.token_file, format!("{secret}\n")).unwrap();
        self.connect_by(
            &json!({"op": "connect", "timeout": CLIENT_TIMEOUT.as_secs(), "token_file": self.token_file}),
        );
        secret
    }

    /// Writes a new secret to the token's file. The old one stays valid for `keep`.
    fn rotate_token(&self, keep: Duration) {
        let path = format!("/v1/tokens/{}/rotate", self.token_name());
        let body = json!({"keep_ms": keep.as_millis() as u64}).to_string();
        let rotated = self.rest.call("POST", &path, &[("Content-Type", "application/json")], body.as_bytes());
        fs::write(&self.token_file, rotated.expect(200).json()["secret"].as_str().unwrap()).unwrap();
    }

    fn start(&self, mut command: Value) -> Pending {
        command["session"] = json!(self.name);
        self.driver.start(command)
    }

    /// Runs a command that must succeed, and returns its result.
    #[track_caller]
    fn call(&self, command: Value) -> Value {
        self.start(command).result()
    }

    /// Waits until `phase` has begun.
    fn enter(&self, phase: Phase) {
        loop {
            self.ready.send(()).unwrap();
            if self.phases.recv().unwrap() == phase {
                return;
            }
        }
    }

    /// Repeats `work` until the next phase has begun, so that its fault interrupts a call.
    fn repeat_until_next_phase(&self, mut work: impl FnMut()) {
        work();
        self.ready.send(()).unwrap();
        while self.phases.try_recv() == Err(mpsc::TryRecvError::Empty) {
            work();
        }
    }
}

/// It is one test, so that each driver is built once.
#[test]
fn all_clients_behave_alike() {
    let output = TestDirectory::new("drivers");
    let mut programs: Vec<_> =
        clients::NAMES.into_iter().filter_map(|name| Program::build(name, output.path())).collect();
    let mut failed = run(&mut programs, Cluster::start_automatic(3), None, scenarios::ALL, scenarios::PHASES);
    let (cluster, proxy) = Cluster::start_proxied(1);
    let on_one_node = [data::ALL, reports::ALL, workers::ALL, losses::ALL].concat();
    failed.extend(run(&mut programs, cluster, Some(&proxy), &on_one_node, losses::PHASES));
    let (machine, (cluster, proxy)) = (networks::Machine::new(), Cluster::start_proxied(3));
    programs.iter_mut().for_each(|program| program.move_to(&machine));
    failed.extend(run(&mut programs, cluster, Some(&proxy), networks::ALL, networks::PHASES));
    machine.assert_web_proxy_is_unused();
    assert!(failed.is_empty(), "failed scenarios:\n{}", failed.join("\n"));
}

#[test]
fn no_client_costs_more_than_the_rust_client() {
    let output = TestDirectory::new("drivers");
    let mut programs: Vec<_> =
        clients::NAMES.into_iter().filter_map(|name| Program::build(name, output.path())).collect();
    let failed = costs::compare(&mut programs);
    assert!(failed.is_empty(), "failed comparisons:\n{}", failed.join("\n"));
}

#[test]
fn all_clients_move_only_to_a_successor() {
    let (output, machine) = (TestDirectory::new("drivers"), networks::Machine::new());
    let mut programs: Vec<_> =
        clients::NAMES.into_iter().filter_map(|name| Program::build(name, output.path())).collect();
    programs.iter_mut().for_each(|program| program.move_to(&machine));
    identity::check(&mut programs);
}

#[test]
fn all_clients_limit_their_requests_in_flight() {
    let output = TestDirectory::new("drivers");
    let mut programs: Vec<_> =
        clients::NAMES.into_iter().filter_map(|name| Program::build(name, output.path())).collect();
    let failed = overload::check(&mut programs);
    assert!(failed.is_empty(), "failed checks:\n{}", failed.join("\n"));
}

/// Runs each scenario with each client, and returns the name and the message of each pair that has failed.
fn run(
    programs: &mut [Program],
    mut cluster: Cluster,
    proxy: Option<&Proxy>,
    scenarios: &[(&str, Scenario)],
    phases: &[Phase],
) -> Vec<String> {
    let other = Client::connect(cluster.client_options().timeout(REPLY_MAX)).unwrap();
    let port = proxy.map_or(cluster.port(1), |proxy| proxy.port(1));
    let drivers: Vec<Driver> = programs.iter_mut().map(|program| program.start(&cluster, port)).collect();
    let failed: Vec<String> = thread::scope(|scope| {
        let mut runs = Vec::new();
        // Many more sessions at a time would overload the nodes, and a close or a renewal would miss its time limit.
        for group in scenarios.chunks(SESSIONS_MAX / drivers.len().max(1)) {
            let first = runs.len();
            for (driver, &(scenario, run)) in drivers.iter().flat_map(|it| iter::repeat(it).zip(group)) {
                let name = format!("{}/{scenario}", driver.name);
                let ((ready, is_ready), (begin, phases)) = (mpsc::channel(), mpsc::channel());
                let (rest, token_file) =
                    (Rest::of(&cluster, 1), cluster.profile().join(name.replace('/', "-")));
                let session =
                    Session { name: name.clone(), driver, other: &other, rest, token_file, ready, phases };
                let thread = thread::Builder::new().name(name.clone()).spawn_scoped(scope, move || {
                    caught(|| {
                        if !driver.needs_profile {
                            session.connect();
                        }
                        run(&session);
                        Ok(())
                    })
                });
                runs.push((name, thread.unwrap(), is_ready, begin));
            }
            // The channels of a scenario that has ended or failed are closed.
            for (_, _, is_ready, _) in &runs[first..] {
                let _ = is_ready.recv();
            }
        }
        for &phase in phases {
            match phase {
                Phase::BeforeFailover | Phase::Calm => {}
                Phase::Losing(messages) => proxy.expect("a loss needs a proxy").lose(messages),
                Phase::Healed => proxy.expect("a loss needs a proxy").heal(),
                Phase::Failover => cluster.kill(1),
                Phase::Outage => cluster.kill(2),
                Phase::Recovery => (1..=2).for_each(|node| cluster.start_node(node)),
            }
            for (_, _, _, begin) in &runs {
                let _ = begin.send(phase);
            }
            for (_, _, is_ready, _) in &runs {
                let _ = is_ready.recv();
            }
        }
        runs.into_iter()
            .filter_map(|(name, thread, ..)| thread.join().unwrap().err().map(|it| format!("{name}: {it}")))
            .collect()
    });
    if !failed.is_empty() {
        cluster.print_logs();
    }
    failed
}
