//! Queues in the Rust client and in `kritaclient`, on real nodes. It includes the Rust example of
//! `docs/develop/queues.md`.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::time::Duration;

use krita_tests::process::Cluster;
use kritaclient::blocking::Client;
use kritaclient::{Error, NewJob, ReceiveOptions, Result};
use serde_json::{Value, json};

use crate::desk::{blocks, document};

/// Longer than any test, so a job that arrives twice was released and did not time out.
const LONG: Duration = Duration::from_secs(3_600);
const WAIT: Duration = Duration::from_secs(60);

fn check_out(client: &Client, order: u64) -> Result<()> {
    let emails = client.queue("emails");
    client.transact(|t| {
        t.put(format!("order/{order}"), "paid");
        emails.within(t).send(NewJob::json(&json!({ "order": order }))?.group("ann"));
        Ok(())
    })
}

fn work(client: &Client, jobs: usize) -> Result<()> {
    let emails = client.queue("emails");
    for job in emails.receive(ReceiveOptions::default().visibility(Duration::from_secs(5))).take(jobs) {
        let job = job?;
        let done = client.transact(|t| {
            t.add("sent", 1);
            emails.within(t).ack(&job.receipt);
            Ok(())
        });
        match done {
            Err(Error::JobLost { .. }) => {} // The job is delivered again.
            done => done?,
        }
    }
    Ok(())
}

#[test]
fn queue_guide_shows_the_tested_rust_code() {
    let examples = blocks(&document("docs/develop/queues.md"), &["rust"]);
    assert!(!examples.is_empty());
    for example in examples {
        assert!(
            include_str!("queue_clients.rs").contains(&example),
            "this example is not tested:\n{example}"
        );
    }
}

#[test]
fn waiting_worker_completes_each_job_once_while_each_node_is_killed() {
    let mut cluster = Cluster::start_automatic(3);
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();
    let worker = client.clone();
    let worker = std::thread::spawn(move || work(&worker, usize::MAX));
    let mut orders = 0;
    for node in cluster.numbers() {
        for number in 0..4 {
            if number == 2 {
                cluster.kill(node);
            }
            orders += 1;
            check_out(&client, orders).unwrap();
        }
        let mut version = 0;
        loop {
            let sent = client.wait("sent", version, WAIT).unwrap().expect("a job was completed");
            assert_ne!(sent.version, version, "the worker has stopped at {:?} of {orders}", sent.value);
            if sent.value == orders.to_string() {
                break;
            }
            version = sent.version;
        }
        cluster.start_node(node);
    }
    assert_eq!(client.queue("emails").info().unwrap().counts.unwrap().depth(), 0);
    client.close();
    assert_eq!(worker.join().unwrap(), Ok(()));
}

#[test]
fn jobs_that_never_reach_the_application_are_released() {
    let cluster = Cluster::start_automatic(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connect = async || kritaclient::Client::connect(cluster.client_options()).await.unwrap();
        let (client, closing) = (connect().await, connect().await);
        let (queue, options) = (client.queue("q"), ReceiveOptions::default().visibility(LONG));

        // The poll of the cancelled wait is the only one, so it claims the job.
        let mut cancelled = queue.receive(options);
        assert!(tokio::time::timeout(Duration::from_millis(300), cancelled.next()).await.is_err());
        queue.send_many(vec![NewJob::new("job"); 4]).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;

        let mut prefetching = closing.queue("q").receive(options.prefetch(4));
        queue.ack(&prefetching.next().await.unwrap().unwrap().receipt).await.unwrap();
        closing.close();
        assert_eq!(prefetching.next().await, None);

        let mut receiver = queue.receive(options);
        for _ in 0..3 {
            assert_eq!(receiver.next_batch(1, WAIT).await.unwrap()[0].attempts, 1);
        }
        assert_eq!(receiver.next_batch(1, Duration::ZERO).await, Ok(Vec::new()));
    });
}

#[test]
fn queue_commands_run_a_worker_and_manage_dead_letters() {
    let cluster = Cluster::start_automatic(1);
    let run = |line: &str| cluster.client(1, &line.split(' ').collect::<Vec<_>>());
    let json_of = |line: &str| serde_json::from_slice::<Value>(&run(line).expect(0).stdout).unwrap();
    assert_eq!(json_of("queue configure q --max-attempts 1 -o json")["max_attempts"], 1);
    run("queue send q good").expect(0);
    let bad = run("queue send q bad").expect(0).text();
    run("queue receive q -- /no/such/program").expect(127);
    assert_eq!(run("queue receive q --wait 0 -- grep good").expect(0).text(), "good");
    let dead = run("queue peek q --state dead").expect(0).text();
    assert_eq!(dead, format!("{bad}\tbad\tthe command exited with 1"));
    assert_eq!(run("queue redrive q").expect(0).text(), "1 job redriven");

    let job = json_of("queue receive q -o json");
    let receipt = job["receipt"].as_str().unwrap();
    run(&format!("queue extend q {receipt} --visibility 1h")).expect(0);
    assert_eq!(json_of("queue show q -o json")["in_flight"], 1);
    run(&format!("queue ack q {receipt}")).expect(0);
    assert!(run(&format!("queue nack q {receipt}")).expect(1).stderr.contains("JOB_LOST"));
    run("queue receive q --wait 0").expect(3);

    run("queue send q later --delay 1h").expect(0);
    run("queue purge q").expect(2);
    assert_eq!(run("queue purge q --dry-run").expect(0).text(), "would delete 1 jobs");
    assert_eq!(run("queue delete q --yes").expect(0).text(), "1 job deleted");
}
