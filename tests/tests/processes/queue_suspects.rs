//! Every worker runs a job that keeps timing out while it holds no other job, so that its crash can charge none.
//!
//! The workers serve [`QUEUES`]. A job puts the key `running/BODY`, and runs until the test deletes it.

#![allow(clippy::disallowed_methods, reason = "these tests drive real processes")]

use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, TestDirectory, command_path, wait_until};
use krita_tests::python::{with_cluster, with_package};
use krita_tests::seeds;
use krita_tests::source::root;
use kritaclient::blocking::Client;
use kritaclient::{Nack, NewJob, ReceiveOptions, ScanOptions, v1};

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

/// A test with its own cluster. It is given a function that starts the worker.
type Scenario = fn(&Client, &dyn Fn() -> Worker);

/// Runs the scenarios concurrently. The last two wait for a grace period, so only the long suite runs them.
fn check(command: &mut Command) {
    let scenarios: [Scenario; 4] =
        [suspect_runs_alone, stop_releases_a_waiting_suspect, drain_is_bounded, solo_run_is_bounded];
    let command = &Mutex::new(command);
    std::thread::scope(|scope| {
        for scenario in seeds::sample(scenarios, 2) {
            scope.spawn(move || {
                let (cluster, directory) =
                    (Cluster::start_automatic(1), TestDirectory::new("queue-suspects"));
                let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
                scenario(&client, &|| {
                    Worker::start(
                        with_cluster(&mut command.lock().unwrap(), &cluster),
                        directory.path().join("output"),
                    )
                });
            });
        }
    });
}

fn await_start(client: &Client, body: &str) {
    wait_until("the job starts", WAIT, || client.get(format!("running/{body}")).unwrap()).unwrap();
}

/// Starts a job that never ends, and then makes a suspect ready.
fn block_suspect(client: &Client, start: &dyn Fn() -> Worker) -> Worker {
    let (id, worker) = (send_suspect(client, "a", 3), start());
    client.queue("c").send(NewJob::new("long")).unwrap();
    await_start(client, "long");
    assert!(client.queue("a").reschedule(&id, Duration::ZERO).unwrap());
    worker
}

fn drain_is_bounded(client: &Client, start: &dyn Fn() -> Worker) {
    let _worker = block_suspect(client, start);
    await_start(client, "suspect-a");
    client.delete("running/suspect-a").unwrap();
    client.queue("b").send(NewJob::new("child")).unwrap();
    await_start(client, "child");
}

fn solo_run_is_bounded(client: &Client, start: &dyn Fn() -> Worker) {
    assert!(client.queue("a").reschedule(&send_suspect(client, "a", 3), Duration::ZERO).unwrap());
    let _worker = start();
    await_start(client, "suspect-a");
    client.queue("b").send(NewJob::new("child")).unwrap();
    await_start(client, "child");
}

fn stop_releases_a_waiting_suspect(client: &Client, start: &dyn Fn() -> Worker) {
    let (worker, queue) = (block_suspect(client, start), client.queue("a"));
    wait_until("the suspect waits", WAIT, || queue.info().unwrap().counts.filter(|it| it.in_flight == 1))
        .unwrap();
    worker.begin_stop();
    let jobs = queue.receive(ReceiveOptions::default()).next_batch(1, WAIT / 4).unwrap();
    assert_eq!(jobs.first().map(|job| job.attempts), Some(3));
}

fn suspect_runs_alone(client: &Client, start: &dyn Fn() -> Worker) {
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
    let suspects = [("a", 2), ("b", 3)].map(|(name, attempts)| (name, send_suspect(client, name, attempts)));
    client.queue("c").send(NewJob::new("long")).unwrap();
    let _worker = start();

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

fn check_python(kind: &str) {
    let Some(python) = with_package() else { return };
    check(Command::new(&python).arg(root().join("clients/python/tests/suspect_worker.py")).arg(kind));
}

#[test]
fn python_runs_a_suspect_alone() {
    check_python("threads");
}

#[test]
fn asyncio_runs_a_suspect_alone() {
    check_python("asyncio");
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
