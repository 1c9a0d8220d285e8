//! The conformance suite: the same [`scenarios`] run against the Rust, Python, asyncio and TypeScript clients.
//!
//! Each client has a [`driver`] that executes commands. Every pair of a scenario and a client runs in its own thread,
//! with its own keys and its own client object. All pairs share one cluster and pass through its [`Phase`]s together,
//! so the suite waits for each fault only once. A failure names its thread, as in `typescript/resumed_watch`.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

mod driver;
mod rust_driver;
mod scenarios;

use std::process::Command;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use krita_tests::npm::typescript_program;
use krita_tests::process::Cluster;
use krita_tests::python::with_package;
use krita_tests::source::root;
use kritaclient::blocking::Client;
use serde_json::{Value, json};

use self::driver::{Driver, Pending, REPLY_MAX};
use crate::python::with_cluster;

/// The clients' default timeout. It exceeds [`REPLY_MAX`], so a call that ignores its own time limit fails the test.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The states of the cluster, in their order. A phase begins when every scenario waits for a later one or has ended.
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
}

/// One scenario's use of one client.
struct Session<'a> {
    /// The session's name in the driver, and the prefix of its keys.
    name: String,
    driver: &'a Driver,
    /// Another client, which interferes with the tested one and checks the stored data.
    other: &'a Client,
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

#[test]
fn all_clients_behave_alike() {
    let (python, typescript) =
        (with_package(), typescript_program("clients/typescript/tests/conformance-driver.ts"));
    let mut cluster = Cluster::start_automatic(3);
    let other = Client::connect(cluster.client_options().timeout(REPLY_MAX)).unwrap();

    let mut drivers = vec![Driver::in_process(&cluster)];
    if let Some(python) = python {
        for name in ["python", "asyncio"] {
            let mut command = Command::new(&python);
            command.arg(root().join("clients/python/tests/conformance_driver.py")).arg(name);
            drivers.push(Driver::spawn(name, with_cluster(&mut command, &cluster)));
        }
    }
    if let Some(mut command) = typescript {
        drivers.push(Driver::spawn("typescript", with_cluster(&mut command, &cluster)));
    }

    let failed: Vec<String> = thread::scope(|scope| {
        let mut runs = Vec::new();
        for driver in &drivers {
            for &(scenario, run) in scenarios::ALL {
                let name = format!("{}/{scenario}", driver.name);
                let ((ready, is_ready), (begin, phases)) = (mpsc::channel(), mpsc::channel());
                let session = Session { name: name.clone(), driver, other: &other, ready, phases };
                let thread = thread::Builder::new().name(name.clone()).spawn_scoped(scope, move || {
                    session.call(json!({"op": "connect", "timeout": CLIENT_TIMEOUT.as_secs()}));
                    run(&session);
                });
                runs.push((name, thread.unwrap(), is_ready, begin));
            }
        }
        for phase in [Phase::BeforeFailover, Phase::Failover, Phase::Outage, Phase::Recovery] {
            // The channels of a scenario that has ended or failed are closed.
            for (_, _, is_ready, _) in &runs {
                let _ = is_ready.recv();
            }
            match phase {
                Phase::BeforeFailover => {}
                Phase::Failover => cluster.kill(1),
                Phase::Outage => cluster.kill(2),
                Phase::Recovery => (1..=2).for_each(|node| cluster.start_node(node)),
            }
            for (_, _, _, begin) in &runs {
                let _ = begin.send(phase);
            }
        }
        runs.into_iter().filter_map(|(name, thread, ..)| thread.join().is_err().then_some(name)).collect()
    });
    assert!(failed.is_empty(), "failed scenarios: {failed:?}");
}
