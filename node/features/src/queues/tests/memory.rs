//! More queues than fit the memory of a core.

use krita_node_config::CoreCounts;
use krita_node_request::validated::KeyOperation;
use krita_node_shard::write_rules::Origin;

use super::by_id::id;
use super::*;

const COUNTS: CoreCounts = CoreCounts {
    long_polls: 0,
    received_queues: 8,
    partitions: 64,
    pending_partitions: 50,
    loaded_partition_bytes: 300 << 10,
};

fn run_small(test: impl AsyncFnOnce(Test) + 'static) {
    run(async move |fixture| {
        fixture.queues.set_counts(COUNTS);
        test(fixture).await;
    });
}

impl Test {
    /// Counts the jobs of other queues, which evicts every partition that was loaded.
    async fn count_others(&self, queues: std::ops::Range<usize>) -> u64 {
        let mut jobs = 0;
        for queue in queues.map(|number| number.to_string()) {
            let info =
                self.queues.admin.inspect(&queue, v1::QueueReport::Estimate, self.deadline()).await.unwrap();
            assert_eq!(info.unavailable_partitions, 0);
            jobs += info.counts.unwrap().depth();
            self.assert_within_limits();
        }
        jobs
    }

    fn assert_within_limits(&self) {
        let [workers, _, bytes] = self.queues.service.cache.usage();
        // The workers that the last request has dismissed may not have ended yet.
        assert!(workers <= COUNTS.partitions + krita_proto::queue::PARTITIONS as usize, "{workers}");
        assert!(bytes <= COUNTS.loaded_partition_bytes, "{bytes}");
    }

    async fn poll(&self, queue: usize, wait_ms: u32) -> Option<Vec<v1::QueueJob>> {
        let request = v1::ReceiveJobs { queue: queue.to_string().into(), ..receive_request(1, wait_ms) };
        self.request_jobs(u64::MAX, request).await
    }

    fn tasks(&self, name: &str) -> usize {
        let context = &self.shard.context;
        context.simulation.tasks(context.host).iter().filter(|(task, _)| *task == name).count()
    }
}

#[test]
fn burst_of_new_queues_is_registered_counted_and_found_by_a_new_leader() {
    run_small(async |test| {
        let send = |number: usize| {
            let group = if number.is_multiple_of(2) { "g" } else { "" };
            Kind::Send(v1::OperationSend {
                queue: number.to_string().into(),
                id: id(number),
                ..job("a", group)
            })
        };
        test.commit((0..150).map(send).collect()).await.unwrap();
        let put = operation(Layout::new(QUEUE, 0).key(Area::New, &id(0)), Action::Put(Bytes::new()));
        let admit = |put: &KeyOperation| {
            let admitted =
                test.shard.replica(|it| test.write_rules.admit(it, Origin::Participant, [put].into_iter()));
            admitted.err().map(|failure| failure.code)
        };
        assert_eq!(
            [admit(&put), admit(&KeyOperation { key: "a".into(), ..put.clone() })],
            [Some(ErrorCode::Overloaded), None]
        );
        test.shard.pass(2_000).await;
        assert_eq!(admit(&put), None);
        let keys = test.stored_keys().await;
        assert_eq!(keys.iter().filter(|key| Layout::of_registration(key).is_some()).count(), 150);
        assert!(!keys.iter().any(|key| parse(key).is_some_and(|key| key.area == Area::New)));
        test.assert_within_limits();

        let test = Test::new(test.shard);
        test.queues.set_counts(COUNTS);
        test.shard.pass(1_000).await;
        test.assert_within_limits();
        assert_eq!(test.count_others(0..150).await, 150);
    });
}

#[test]
fn eviction_delays_neither_a_due_job_nor_a_timeout_nor_a_send() {
    run_small(async |test| {
        let began_ms = test.shard.now_ms();
        test.send([v1::OperationSend { delay_ms: 7_000, ..job("delayed", "") }, job("lost", "")])
            .await
            .unwrap();
        assert_eq!(bodies(&test.receive(1, 0).await), ["lost"]);
        for (body, due_ms) in [("delayed", 7_000), ("lost", 10_000), ("sent", 12_000)] {
            let disturb = async {
                test.shard.pass(200).await;
                test.count_others(0..20).await;
                if body == "sent" {
                    test.shard.pass(began_ms + due_ms - test.shard.now_ms()).await;
                    test.send([job(body, "")]).await.unwrap();
                }
            };
            let (jobs, ()) = join(test.receive(1, 20_000), disturb).await;
            assert_eq!(bodies(&jobs), [body]);
            assert!((due_ms..due_ms + 100).contains(&(test.shard.now_ms() - began_ms)), "{body}");
            test.commit(vec![ack(&jobs[0])]).await.unwrap();
        }
    });
}

#[test]
fn jobs_of_a_dismissed_worker_are_due_for_the_next_receive() {
    run_small(async |test| {
        test.send([v1::OperationSend { delay_ms: 7_000, ..job("a", "") }, job("b", "")]).await.unwrap();
        assert_eq!(bodies(&test.receive(1, 0).await), ["b"]);
        test.shard.pass(200).await;
        let send = |number: usize| {
            Kind::Send(v1::OperationSend { queue: number.to_string().into(), id: id(number), ..job("a", "") })
        };
        test.commit((0..100).map(send).collect()).await.unwrap();
        test.shard.pass(1_000).await;
        let entries = test.entries();
        test.shard.pass(10_000).await;
        assert_eq!(test.entries(), entries, "no worker is left to move the jobs");
        assert_eq!(bodies(&test.receive(2, 0).await).len(), 2);
    });
}

#[test]
fn partitions_are_charged_for_the_jobs_that_they_cache() {
    run_small(async |test| {
        for queue in 0..30 {
            let job = v1::OperationSend { queue: queue.to_string().into(), ..job("x".repeat(900), "") };
            test.send(vec![job; 15]).await.unwrap();
        }
        test.shard.pass(100).await;
        // Without their jobs, 25 would fit.
        assert!((16..=20).contains(&test.queues.service.cache.usage()[1]));
    });
}

#[test]
fn polling_starts_no_watch_and_watches_without_a_receiver_give_way() {
    run_small(async |test| {
        for wait_ms in [0, 1] {
            for queue in 0..20 {
                assert_eq!(test.poll(queue, wait_ms).await, Some(Vec::new()));
            }
            assert_eq!(test.tasks("watch-queue"), if wait_ms == 0 { 0 } else { 4 * 8 });
        }
        let polls = join_all((100..105).map(|queue| test.poll(queue, 100))).await;
        assert_eq!(polls.iter().filter(|jobs| jobs.is_none()).count(), 1, "one token has half of the quota");
    });
}

#[test]
fn receive_that_does_not_wait_gets_the_oldest_jobs_of_all_partitions() {
    run_small(async |test| {
        let send = async |body: &str, group: &str| {
            test.send([job(body, group)]).await.unwrap();
            test.shard.pass(200).await;
        };
        let mut received = Vec::new();
        send("0", "").await;
        for number in 1..20 {
            send(&number.to_string(), &number.to_string()).await;
            received.extend(test.receive(1, 0).await);
        }
        send("20", "").await;
        received.extend(test.receive(9, 0).await);
        assert_eq!(bodies(&received), (0..=20).map(|number| number.to_string()).collect::<Vec<_>>());
    });
}
