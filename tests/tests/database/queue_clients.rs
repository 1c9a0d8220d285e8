//! Queues in the Rust client and in `kritaclient`, on real nodes. It includes the Rust example of
//! `docs/develop/queues.md`.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::time::Duration;

use krita_proto::v1;
use krita_tests::calls::status_of;
use krita_tests::desk::{blocks, document};
use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use kritaclient::{Error, NewJob, ReceiveOptions, Result, Shutdown, WorkOptions};
use serde_json::{Value, json};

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

fn serve(client: &Client, shutdown: &Shutdown) -> Result<()> {
    let options = WorkOptions::default().concurrency(8).shutdown(shutdown);
    client.work(&["emails", "invoices"], options, |queue, job| {
        client.transact(|t| {
            t.add("done", 1);
            queue.within(t).ack(&job.receipt);
            Ok(())
        })
    })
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

#[test]
fn workers_extend_jobs_and_finish_them_before_they_stop() {
    let cluster = Cluster::start_automatic(1);
    let (client, shutdown) = (Client::connect(cluster.client_options()).unwrap(), Shutdown::default());
    for name in ["emails", "invoices"] {
        client.queue(name).send_many(vec![NewJob::new("job"); 10]).unwrap();
    }
    std::thread::scope(|scope| {
        scope.spawn(|| serve(&client, &shutdown).unwrap());
        let done = wait_until("all jobs are done", WAIT, || {
            client.get("done").unwrap().filter(|it| it.value == "20")
        });
        shutdown.begin();
        done.unwrap();
    });

    let (queue, shutdown) = (client.queue("slow"), Shutdown::default());
    let ids = queue.send_many(["panics", "slow", "left", "left"].map(NewJob::new).to_vec()).unwrap();
    let options = WorkOptions::default().visibility(Duration::from_millis(900)).shutdown(&shutdown);
    let worked = client.work(&["slow"], options, |_, job| {
        assert_eq!(job.body, "slow");
        shutdown.begin();
        client.wait("never written", 0, Duration::from_millis(1_200)).map(drop)
    });
    let attempts = || Vec::from_iter(ids.iter().map(|id| queue.get(id).unwrap().map(|it| it.job.attempts)));
    assert_eq!((worked, attempts()), (Ok(()), vec![Some(1), None, Some(0), Some(0)]));

    let stopping = "kill -TERM $PPID; sleep 0.2; cat";
    let worked = cluster.client(1, &["queue", "work", "slow", "idle", "--", "sh", "-c", stopping]);
    assert_eq!((&worked.expect(0).text()[..], attempts()), ("left", vec![Some(1), None, None, Some(0)]));
    cluster
        .client(1, &["queue", "receive", "slow", "--", "sh", "-c", "kill -TERM $PPID; sleep 60"])
        .expect(143);
    assert_eq!(attempts()[3], Some(0));

    // A service runs its worker in a task.
    let _ = |client: kritaclient::Client| {
        tokio::spawn(async move {
            client
                .work(&["q"], WorkOptions::default(), |queue, job| async move {
                    queue.cancel(&job.id).await.map(drop)
                })
                .await
        })
    };
}

#[test]
fn commands_rest_and_grpc_change_a_job_by_its_id() {
    let cluster = Cluster::start_automatic(1);
    let run = |line: &str| cluster.client(1, &line.split(' ').collect::<Vec<_>>());
    let id = run("queue send q later --at 2100-01-01T01:00:00+01:00").expect(0).text();
    let get = || {
        serde_json::from_slice::<Value>(&run(&format!("queue get q {id} -o json")).expect(0).stdout).unwrap()
    };
    let (first, time_ms) = (get(), 4_102_444_800_000_u64);
    assert_eq!((&first["state"], &first["ready_at_ms"]), (&json!("delayed"), &json!(time_ms)));
    run("queue send q later --at 2100-01-01T00:00:00").expect(2);
    run(&format!("queue reschedule q {id} --at 2100-01-01T00:00:01Z")).expect(0);
    let batch = |job: &Value| {
        let line = json!({ "reschedule": { "queue": "q", "handle": job["handle"], "at_ms": time_ms + 1 } });
        cluster.client_with_input(1, &["batch", "--atomic", "-"], line.to_string().as_bytes())
    };
    assert!(batch(&first).expect(1).stderr.contains("JOB_LOST"));
    batch(&get()).expect(0);
    assert_eq!(get()["ready_at_ms"], time_ms + 1);

    let rest = Rest::of(&cluster, 1);
    let change = Some(v1::change_job::Change::AtMs(time_ms + 2));
    let request = v1::ChangeJob { queue: "q".into(), id: id.clone(), change, timeout_ms: 0 };
    assert_eq!(status_of(&rest, "/krita.v1.Krita/ChangeJob", &request), 0);
    let request = v1::GetJob { queue: "q".into(), id: id.clone(), timeout_ms: 0 };
    assert_eq!(status_of(&rest, "/krita.v1.Krita/GetJob", &request), 0);
    let call = |method, body: &str| {
        let (target, headers) = (format!("/v1/queues/q/job?id={id}"), [("content-type", "application/json")]);
        rest.connect().unwrap().call(method, &target, &headers, body.as_bytes()).unwrap()
    };
    assert_eq!(call("GET", "").expect(200).json()["job"]["ready_at_ms"], time_ms + 2);
    for body in ["{}", r#"{"at_ms": 1800000000}"#, r#"{"at_ms": 1800000000000, "delay": 1}"#] {
        call("PATCH", body).expect(400);
    }
    for (method, body, changed) in
        [("PATCH", r#"{"delay": "1h"}"#, true), ("DELETE", "", true), ("DELETE", "", false)]
    {
        assert_eq!(call(method, body).expect(200).json()["changed"], changed);
    }
    run(&format!("queue cancel q {id}")).expect(3);
    run(&format!("queue get q {id}")).expect(3);
}
