//! A job is charged only for attempts that started, and depths, empty replies and purges are exact.

use krita_proto::queue::START_CURSOR;

use super::*;

#[test]
fn job_that_crashes_its_client_becomes_a_dead_letter_alone() {
    for (prefetch, attempts_max, attempts_of_good) in [(9, 1, 1), (0, 2, 2), (0, 4, 3)] {
        run(async move |test| {
            let settings = v1::QueueSettings { max_attempts: Some(attempts_max), ..Default::default() };
            test.change(Change::Configure(settings)).await;
            test.send([job("bad", "")]).await.unwrap();
            for _ in 0..6 {
                test.shard.pass(10).await;
                test.send([job("good", "")]).await.unwrap();
            }
            let request = v1::ReceiveJobs { prefetch, ..receive_request(10, 0) };
            while test.counts().await != [0, 0, 0, 0, 1] {
                let jobs = test.request_jobs(u64::MAX, request.clone()).await.unwrap();
                assert!(!jobs.is_empty(), "{:?}", test.counts().await);
                if bodies(&jobs).contains(&"bad") {
                    test.shard.pass(10_500).await;
                    continue;
                }
                assert!(jobs.iter().all(|job| job.attempts <= attempts_of_good), "{jobs:?}");
                test.commit(jobs.iter().map(ack).collect()).await.unwrap();
            }
        });
    }
}

#[test]
fn only_a_job_that_has_timed_out_is_a_suspect() {
    for (attempts_max, expected) in [(2, &[false, true][..]), (5, &[false, false, true])] {
        for is_nacked in [false, true] {
            run(async move |test| {
                let settings = v1::QueueSettings { max_attempts: Some(attempts_max), ..Default::default() };
                test.change(Change::Configure(settings)).await;
                test.send([job("a", "")]).await.unwrap();
                for is_suspect in expected {
                    let [job] = &test.receive(1, 2_000).await[..] else { panic!("not one job") };
                    assert_eq!(job.suspect, Some(*is_suspect && !is_nacked), "{job:?}");
                    if is_nacked {
                        let Kind::Nack(plain) = nack(job, v1::NackAction::Retry) else { unreachable!() };
                        let error = krita_proto::queue::TIMED_OUT.to_owned();
                        let nack = v1::OperationNack { error, delay_ms: Some(0), ..plain };
                        test.commit(vec![Kind::Nack(nack)]).await.unwrap();
                    } else {
                        test.shard.pass(10_500).await;
                    }
                }
            });
        }
    }
}

#[test]
fn withdrawn_receive_returns_its_jobs_and_claims_no_more() {
    run(async |test| {
        test.send([job("a", ""), job("b", "")]).await.unwrap();
        let request = |receive_id| v1::ReceiveJobs { receive_id, ..receive_request(1, 2_000) };
        for receive_id in [7, 8] {
            test.request_jobs(u64::MAX, request(receive_id)).await.unwrap();
        }
        // Let the watches end, because they would restart the old components.
        test.shard.pass(6_000).await;
        let test = Test::new(test.shard);
        assert_eq!(test.queues.admin.withdraw(QUEUE, 7, test.deadline()).await.unwrap(), 1);
        assert_eq!(test.request_jobs(u64::MAX, request(7)).await, Some(Vec::new()));
        let jobs = test.receive(9, 0).await;
        assert_eq!((bodies(&jobs), jobs[0].attempts), (vec!["a"], 1));
    });
}

#[test]
fn depth_includes_the_jobs_that_are_not_sorted_yet() {
    run(async |test| {
        let send = |number: u64| v1::OperationSend { delay_ms: number % 2 * 60_000, ..job(number, "") };
        test.send((0..1_000).map(send)).await.unwrap();
        let info =
            test.queues.admin.inspect(QUEUE, v1::QueueReport::Estimate, test.deadline()).await.unwrap();
        assert_eq!(info.counts, Some(v1::QueueCounts { ready: 500, delayed: 500, ..Default::default() }));
    });
}

#[test]
fn queue_is_not_empty_while_one_partition_is_silent() {
    run(async |test| {
        test.frozen.set(Some(3));
        for wait_ms in [1_000, 0, 6_000] {
            assert_eq!(test.receive_until(u64::MAX, 1, wait_ms).await, None, "{wait_ms}");
        }
    });
}

#[test]
fn counts_wait_for_a_silent_partition_or_fail() {
    run(async |test| {
        test.send([job("a", "g")]).await.unwrap();
        let claimed = test.receive(1, 0).await.remove(0);
        test.send([job("b", "g")]).await.unwrap();
        test.frozen.set(Some(Receipt::parse(&claimed.receipt).unwrap().partition));
        let inspect = async || {
            let deadline = test.shard.context.runtime.now() + std::time::Duration::from_secs(2);
            test.queues.admin.inspect(QUEUE, v1::QueueReport::Exact, deadline).await
        };
        assert_eq!(inspect().await.unwrap_err().code, ErrorCode::Unavailable);

        // The first request is already lost, so only a second one can count the jobs.
        let thaw = async {
            test.shard.pass(100).await;
            test.frozen.set(None);
        };
        let counts = join(inspect(), thaw).await.0.unwrap().counts.unwrap();
        assert_eq!((counts.in_flight, counts.blocked), (1, 1));
    });
}

#[test]
fn repeated_purge_keeps_later_jobs_and_their_groups() {
    for scope in [v1::PurgeScope::Jobs, v1::PurgeScope::Queue] {
        run(async move |test| {
            let purge = Change::Purge(v1::QueuePurge { scope: scope as i32 });
            let request =
                async |cursor: &str| test.queues.admin.change(QUEUE, &purge, cursor, test.deadline()).await;
            test.send([job("old", "g"), job("old", "g")]).await.unwrap();
            let cursor = request(START_CURSOR).await.unwrap().cursor;
            test.send([job("a", "g"), job("b", "g")]).await.unwrap();
            // The claim gives an old job a new key.
            assert_eq!(bodies(&test.receive(1, 0).await), ["old"]);
            assert_eq!(test.counts().await, [0, 0, 3, 1, 0]);
            test.send([job("c", "g")]).await.unwrap();
            for deleted in [2, 0] {
                assert_eq!(request(&cursor).await.unwrap().jobs, deleted);
            }
            assert_eq!(request("1-2").await.unwrap_err().code, ErrorCode::InvalidArgument);
            assert_eq!(test.drain().await, ["a", "b", "c"]);
        });
    }
}

#[test]
fn purge_does_not_read_the_bodies_of_blocked_jobs() {
    run(async |test| {
        for _ in 0..40 {
            test.send([job("x".repeat(40_000), "g")]).await.unwrap();
        }
        assert_eq!(test.counts().await, [1, 0, 39, 0, 0]);
        let reads = || {
            let statistics = test.shard.replica(|replica| replica.store().statistics());
            statistics.cache_hits + statistics.cache_misses
        };
        let before = reads();
        assert_eq!(
            test.change(Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Jobs as i32 })).await,
            40
        );
        assert!((1..20).contains(&(reads() - before)), "{}", reads() - before);
    });
}

#[test]
fn concurrent_receives_share_the_proof_that_the_queue_is_empty() {
    run(async |test| {
        assert!(test.receive(1, 0).await.is_empty());
        test.requests.set(0);
        assert!(join_all((0..100).map(|_| test.receive(1, 0))).await.iter().all(Vec::is_empty));
        let probes = test.requests.get() / krita_proto::queue::PARTITIONS;
        assert!((1..=3).contains(&probes), "{probes}");
    });
}
