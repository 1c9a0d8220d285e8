//! Stops and kills Python, asyncio and TypeScript workers, and a node, while they process one queue.
//!
//! The ordinary suite has 600 jobs and 6 interruptions; `KRITA_LONG=1` makes it 100,000 and 50.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, TestDirectory, command_path, end, signal, wait_until};
use krita_tests::python::{with_cluster, with_package};
use krita_tests::seeds;
use krita_tests::source::root;
use kritaclient::blocking::Client;
use kritaclient::{NewJob, ScanOptions, Shutdown, WorkOptions, v1};

const WAIT: Duration = Duration::from_secs(300);

/// A worker that prints a byte for each job. Dropping it kills the process.
pub(crate) struct Worker {
    process: Child,
    output: PathBuf,
}

impl Worker {
    pub(crate) fn start(command: &mut Command, output: PathBuf) -> Self {
        Self {
            process: command.stdin(Stdio::null()).stdout(File::create(&output).unwrap()).spawn().unwrap(),
            output,
        }
    }

    fn await_jobs(&mut self, jobs: usize) {
        let has_worked = wait_until("the worker has started jobs", WAIT, || {
            assert_eq!(self.process.try_wait().unwrap(), None, "the worker has ended");
            (fs::metadata(&self.output).unwrap().len() >= jobs as u64).then_some(())
        });
        has_worked.unwrap();
    }

    pub(crate) fn begin_stop(&self) {
        signal("TERM", &self.process.id().to_string());
    }

    fn stop(&mut self) {
        self.begin_stop();
        assert!(wait_until("the worker ends", WAIT, || self.process.try_wait().unwrap()).unwrap().success());
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

#[test]
fn each_effect_commits_once_through_stops_kills_and_a_failover() {
    let (jobs, rounds) = if seeds::environment("KRITA_LONG").is_some() { (100_000, 50) } else { (600, 6) };
    let Some(python) = with_package() else { return };
    let Some(typescript) = typescript_program("clients/typescript/tests/queue-worker.ts") else { return };
    let [threads, asyncio] = ["threads", "asyncio"].map(|kind| {
        let mut command = Command::new(&python);
        command.arg(root().join("clients/python/tests/queue_worker.py")).arg(kind);
        command
    });
    let (mut cluster, directory) = (Cluster::start_automatic(3), TestDirectory::new("queue-workers"));
    let mut commands = [threads, asyncio, typescript];
    for command in &mut commands {
        with_cluster(command, &cluster);
    }
    let mut start =
        |round: usize| Worker::start(&mut commands[round % 3], directory.path().join(round.to_string()));
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    let (queue, numbers) = (client.queue("jobs"), Vec::from_iter(0..jobs));

    for (round, numbers) in numbers.chunks(jobs / rounds).enumerate() {
        let mut worker = start(round);
        for numbers in numbers.chunks(numbers.len() / 5) {
            let job = |number: &usize| {
                let job = NewJob::new(number.to_string());
                if number.is_multiple_of(10) { job.group((number % 997).to_string()) } else { job }
            };
            queue.send_many(numbers.iter().map(job).collect()).unwrap();
        }
        if round == rounds / 2 {
            // The workers start from node 1, and the leaders are spread over all nodes.
            worker.await_jobs(1);
            cluster.kill(2);
        }
        worker.await_jobs(numbers.len() / 2);
        if round.is_multiple_of(2) {
            worker.stop();
        } else {
            worker.process.kill().unwrap();
        }
    }

    let _workers = [start(rounds), start(rounds + 1)];
    let drained = wait_until("the queue is empty", 4 * WAIT, || {
        queue.info().ok().filter(|info| info.unavailable_partitions == 0)?.counts.filter(|it| it.depth() == 0)
    });
    assert_eq!(drained.unwrap().dead, 0);
    let effects: Vec<_> = client.scan(ScanOptions::prefix("effect/")).map(Result::unwrap).collect();
    assert_eq!((effects.len(), effects.iter().find(|effect| effect.value != "1")), (jobs, None));
}

#[test]
fn work_command_reports_a_failed_ack_or_nack() {
    let (cluster, program) = (Cluster::start_automatic(1), command_path("kritaclient"));
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    for code in [0, 1] {
        client.queue("lost").send(NewJob::new("job")).unwrap();
        let script = format!(r#""$0" delete --prefix lost/ --delete-queues --yes; exit {code}"#);
        let mut command = Command::new(&program);
        command.args(["queue", "work", "lost", "--wait", "1s", "--", "sh", "-c", &script]).arg(&program);
        let output = with_cluster(&mut command, &cluster).output().unwrap();
        let notes = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success() && notes.contains("may be delivered again"), "{notes}");
    }
}

#[test]
fn limits_admit_a_draining_transaction_and_cost_no_attempt() {
    let cluster = Cluster::start_automatic(1);
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    let queue = client.queue("shop/jobs");
    let settings = v1::QueueSettings { max_attempts: Some(1), max_depth: Some(1), ..Default::default() };
    queue.send_many(vec![NewJob::new("x".repeat(1_000)); 8]).unwrap();
    queue.configure(settings).unwrap();
    let mut set_quota = Command::new(command_path("kritactl"));
    assert!(
        with_cluster(set_quota.args(["quota", "set", "shop/", "1KiB"]), &cluster).status().unwrap().success()
    );
    wait_until("the quota is exceeded", WAIT, || client.put("shop/ballast", "x".repeat(2_000)).err())
        .unwrap();

    // The command's put is rejected.
    let program = command_path("kritaclient");
    let mut receive = Command::new(&program);
    receive
        .args(["queue", "receive", "shop/jobs", "--limit", "1", "--"])
        .arg(&program)
        .args(["put", "shop/x", "1"]);
    assert!(with_cluster(&mut receive, &cluster).status().unwrap().success());

    let calls = AtomicUsize::new(0);
    let shutdown = Shutdown::default();
    let options = WorkOptions::default().shutdown(&shutdown).wait(Duration::from_secs(30));
    let worked = client.work(&["shop/jobs"], options, |queue, job| {
        match calls.fetch_add(1, Ordering::Relaxed) {
            0 => return client.put("shop/x", "1").map(drop),
            16 => shutdown.begin(),
            _ => {}
        }
        client.transact(|t| {
            t.add("shop/steps", 1);
            queue.within(t).ack(&job.receipt);
            if job.body != "last" {
                queue.within(t).send(NewJob::new("last"));
            }
            Ok(())
        })
    });
    worked.unwrap();
    let steps: Vec<_> = client.scan(ScanOptions::prefix("shop/steps")).map(Result::unwrap).collect();
    assert_eq!(steps[0].value, "16");
    assert_eq!(queue.info().unwrap().counts.unwrap().dead, 0);
}
