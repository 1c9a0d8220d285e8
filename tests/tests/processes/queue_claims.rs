//! The Rust worker and `queue work` follow each claim to its end. The other clients test this in their own suites.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

use std::sync::Mutex;
use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use kritaclient::blocking::Client;
use kritaclient::{Error, Nack, NewJob, Shutdown, WorkOptions, v1};

const WAIT: Duration = Duration::from_secs(60);

fn start() -> (Cluster, Client) {
    let cluster = Cluster::start_automatic(1);
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    (cluster, client)
}

fn until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_until(what, WAIT, || condition().then_some(())).unwrap();
}

#[test]
fn ack_is_repeated_after_an_outage_that_outlasts_the_timeout() {
    let (mut cluster, client) = start();
    let queue = client.queue("jobs");
    queue.send_many(vec![NewJob::new("a"), NewJob::new("b")]).unwrap();
    let stopped = cluster.profile().join("stopped");
    let script = r#"for _ in $(seq 600); do [ -e "$0" ] && break; sleep 0.1; done"#;
    let line = "--timeout 1s queue receive jobs --limit 1 --visibility 2m -- sh -c";
    let words: Vec<&str> = line.split(' ').chain([script, stopped.to_str().unwrap()]).collect();
    let mut command = cluster.client_command(1, cluster.cluster_name(), cluster.token(), &words);
    let impatient = client.with_timeout(Duration::from_secs(1));
    let shutdown = Shutdown::default();
    let options = WorkOptions::default().visibility(2 * WAIT).shutdown(&shutdown);
    let handle = |_: &_, _| {
        shutdown.begin();
        wait_until("the node has stopped", WAIT, || stopped.exists().then_some(()))
    };
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(command.status().unwrap().success()));
        scope.spawn(|| impatient.work(&["jobs"], options, handle).unwrap());
        until("both jobs run", || queue.info().unwrap().counts.unwrap().in_flight == 2);
        cluster.stop(1, WAIT);
        std::fs::write(&stopped, "").unwrap();
        for _ in 0..3 {
            impatient.put("probe", "").unwrap_err();
        }
        cluster.start_node(1);
    });
    assert_eq!(queue.peek(v1::QueueJobState::InFlight, 2).unwrap(), []);
    assert_eq!(queue.info().unwrap().counts.unwrap().depth(), 0);
}

#[test]
fn handler_learns_that_its_job_is_lost() {
    let (_cluster, client) = start();
    client.queue("jobs").send("job").unwrap();
    let options = WorkOptions::default().visibility(Duration::from_secs(3)).wait(Duration::ZERO);
    let ended = Mutex::new(Vec::new());
    let worked = client.work(&["jobs"], options, |queue, job| {
        queue.purge(v1::PurgeScope::Jobs)?;
        until("the job is lost", || job.is_lost());
        ended.lock().unwrap().push(job.body);
        Ok::<_, Error>(())
    });
    worked.unwrap();
    assert_eq!(*ended.lock().unwrap(), ["job"]);
}

#[test]
fn job_that_has_timed_out_waits_for_its_earlier_handler() {
    let (_cluster, client) = start();
    client.queue("jobs").send("job").unwrap();
    let options = WorkOptions::default().concurrency(2).visibility(3 * WAIT).wait(Duration::ZERO);
    let ended = Mutex::new(Vec::new());
    let worked = client.work(&["jobs"], options, |queue, job| {
        if job.attempts == 1 {
            queue.extend(&job.receipt, Duration::from_secs(1))?;
            until("the job is delivered again", || {
                queue.peek(v1::QueueJobState::InFlight, 1).unwrap().iter().any(|held| held.attempts == 2)
            });
        }
        ended.lock().unwrap().push(job.attempts);
        Ok::<_, Error>(())
    });
    worked.unwrap();
    assert_eq!(*ended.lock().unwrap(), [1, 2]);
}

#[test]
fn job_waits_for_the_handler_of_a_lost_job_of_its_group() {
    let (_cluster, client) = start();
    client.queue("jobs").send(NewJob::new("lost").group("g")).unwrap();
    let options = WorkOptions::default().concurrency(2).visibility(3 * WAIT).wait(Duration::ZERO);
    let ended = Mutex::new(Vec::new());
    let worked = client.work(&["jobs"], options, |queue, job| {
        if job.body == "lost" {
            queue.purge(v1::PurgeScope::Jobs)?;
            queue.send(NewJob::new("next").group("g"))?;
            until("the next job is held", || !queue.peek(v1::QueueJobState::InFlight, 1).unwrap().is_empty());
            // An ack that fails passes no turn.
            queue.ack(&job.receipt).unwrap_err();
            client.put("later", "")?;
        }
        ended.lock().unwrap().push(job.body);
        Ok::<_, Error>(())
    });
    worked.unwrap();
    assert_eq!(*ended.lock().unwrap(), ["lost", "next"]);
}

#[test]
fn handler_that_has_ended_its_claim_can_wait_for_its_group() {
    let (_cluster, client) = start();
    for body in ["first", "second"] {
        client.queue("jobs").send(NewJob::new(body).group("g")).unwrap();
    }
    let options = WorkOptions::default().concurrency(3).wait(Duration::ZERO);
    let ended = Mutex::new(Vec::new());
    let worked = client.work(&["jobs"], options, |queue, job| {
        if job.body == "first" {
            if job.attempts == 1 {
                queue.nack(&job.receipt, Nack::retry())?;
            } else {
                queue.ack(&job.receipt)?;
            }
            until("the next job has run", || !ended.lock().unwrap().is_empty());
        }
        ended.lock().unwrap().push(job.body);
        Ok::<_, Error>(())
    });
    worked.unwrap();
    assert_eq!(*ended.lock().unwrap(), ["second", "first", "first"]);
}

#[test]
fn worker_with_a_wait_serves_all_queues_until_it_returns() {
    let (_cluster, client) = start();
    let mails = client.queue("mails");
    for wait in [Duration::ZERO, Duration::from_millis(200)] {
        client.queue("invoices").send("invoice").unwrap();
        let done = Mutex::new(Vec::new());
        let worked = client.work(&["invoices", "mails"], WorkOptions::default().wait(wait), |_, job| {
            if job.body != "invoice" {
                done.lock().unwrap().push(job.body);
                return Ok(());
            }
            mails.send(NewJob::new("during").delay(2 * wait))?;
            until("the mail is done", || !done.lock().unwrap().is_empty());
            mails.send("after").map(drop)
        });
        worked.unwrap();
        assert_eq!(*done.lock().unwrap(), ["during", "after"]);
    }
}
