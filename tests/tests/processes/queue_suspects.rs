//! Every worker runs a job that keeps timing out while it holds no other job, so that its crash can charge none.
//!
//! The workers serve [`QUEUES`]. A job puts the key `running/BODY`, and runs until the test deletes it.

#![allow(clippy::disallowed_methods, reason = "these tests drive real processes")]

use std::process::Command;
use std::time::Duration;

use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, TestDirectory, command_path, wait_until};
use krita_tests::python::with_package;
use krita_tests::source::root;
use kritaclient::blocking::Client;
use kritaclient::{Nack, NewJob, ReceiveOptions, ScanOptions, v1};

use crate::python::with_cluster;
use crate::queue_workers::Worker;

const QUEUES: [&str; 3] = ["a", "b", "c"];
const WAIT: Duration = Duration::from_secs(60);

/// Longer than the workers' visibility timeout.
const OBSERVATION: Duration = Duration::from_millis(3_500);

/// Sends a job that has timed out in all but its last attempt, and is delayed. Returns its id.
fn send_suspect(client: &Client, name: &str, attempts_max: u32) -> String {
    let queue = client.queue(name);
    queue.configure(v1::QueueSettings { max_attempts: Some(attempts_max), ..Default::default() }).unwrap();
    let id = queue.send(NewJob::new(format!("suspect-{name}"))).unwrap();
    let receive =
        |visibility| queue.receive(ReceiveOptions::default().visibility(visibility)).next().unwrap().unwrap();
    for _ in 1..attempts_max {
        receive(Duration::from_millis(50));
    }
    queue.nack(&receive(WAIT).receipt, Nack::release()).unwrap();
    assert!(queue.reschedule(&id, 60 * WAIT).unwrap());
    id
}

fn check(command: &mut Command) {
    let (cluster, directory) = (Cluster::start_automatic(1), TestDirectory::new("queue-suspects"));
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    let running =
        || Vec::from_iter(client.scan(ScanOptions::prefix("running/")).map(|item| item.unwrap().key));
    let counts = || QUEUES.map(|name| client.queue(name).info().unwrap().counts.unwrap());
    let in_flight = || counts().iter().map(|counts| counts.in_flight).sum::<u64>();
    let next = || wait_until("a job runs", WAIT, || running().pop()).unwrap();
    let assert_alone = || {
        let others =
            wait_until("another job starts", OBSERVATION, || Some(running()).filter(|keys| keys.len() > 1));
        assert_eq!(others.ok(), None);
    };
    let suspects = [("a", 2), ("b", 3)].map(|(name, attempts)| (name, send_suspect(&client, name, attempts)));
    client.queue("c").send(NewJob::new("long")).unwrap();
    let _worker = Worker::start(with_cluster(command, &cluster), directory.path().join("output"));

    let long = next();
    let due = client.transact(|t| {
        suspects.iter().try_for_each(|(name, id)| t.reschedule_job(name, id, Duration::ZERO).map(drop))
    });
    due.unwrap();
    assert_alone();
    client.delete(long).unwrap();

    assert!(next().starts_with(b"running/suspect"));
    for name in QUEUES {
        client.queue(name).send(NewJob::new(name)).unwrap();
    }
    assert_alone();
    for _ in 0..suspects.len() + QUEUES.len() {
        let key = next();
        assert!(!key.starts_with(b"running/suspect") || in_flight() == 1, "{:?}", counts());
        client.delete(key).unwrap();
    }
    wait_until("all jobs are acknowledged", WAIT, || {
        (counts() == [v1::QueueCounts::default(); 3]).then_some(())
    })
    .unwrap();
}

#[test]
fn python_runs_a_suspect_alone() {
    let Some(python) = with_package() else { return };
    for kind in ["threads", "asyncio"] {
        check(Command::new(&python).arg(root().join("clients/python/tests/suspect_worker.py")).arg(kind));
    }
}

#[test]
fn typescript_runs_a_suspect_alone() {
    let Some(mut worker) = typescript_program("clients/typescript/tests/suspect-worker.ts") else { return };
    check(&mut worker);
}

/// The command runs the Rust client's worker.
#[test]
fn rust_and_the_cli_run_a_suspect_alone() {
    let script = r#"key=running/$(cat); "$0" put $key 1; while "$0" get $key 2>&1; do sleep 0.2; done"#;
    let mut command = Command::new(command_path("kritaclient"));
    command.args(["queue", "work", "--concurrency", "2", "--visibility", "3s"]).args(QUEUES);
    check(command.args(["--", "sh", "-c", script]).arg(command_path("kritaclient")));
}
