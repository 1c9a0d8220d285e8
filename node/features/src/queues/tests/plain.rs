//! Plain jobs, which stay under one key and share a lease.

use krita_node_request::queue::placement::Destination;

use super::by_id::id;
use super::*;

pub(super) fn extend(job: &v1::QueueJob, visibility_ms: u32) -> Kind {
    Kind::Extend(v1::OperationExtend { queue: QUEUE.into(), receipt: job.receipt.clone(), visibility_ms })
}

impl Test {
    /// The changes of keys and deadlines that the replica has applied.
    fn writes(&self) -> u64 {
        let context = &self.shard.context;
        context.simulation.cpu_usage(context.host).iter().map(|core| core.keys).sum()
    }

    /// Ends the workers, so that nothing happens until components are started again.
    async fn stop(&self) {
        self.shard.pass(100).await;
        self.shard.replica(|replica| replica.role_mut().unwrap().queues.listen(Box::new(|_| {})));
    }

    async fn send_plain(&self, numbers: std::ops::Range<usize>) {
        let send = |number| Kind::Send(v1::OperationSend { id: id(number), ..job(number, "") });
        self.commit(numbers.map(send).collect()).await.unwrap();
    }

    async fn has_key_in(&self, area: Area) -> bool {
        self.stored_keys().await.iter().any(|key| parse(key).is_some_and(|key| key.area == area))
    }
}

#[test]
fn job_costs_two_writes_and_a_receive_four_however_long_the_job_waits() {
    for (wait_ms, jobs_per_receive) in [(0, 100), (1_000, 1), (20_000, 100)] {
        run(async move |test| {
            // Only a host with costs counts its work.
            test.shard.context.simulation.set_cpu_costs(test.shard.context.host, Some(Default::default()));
            test.shard.pass(10).await;
            let before = test.writes();
            test.send_plain(0..1_000).await;
            test.shard.pass(wait_ms).await;
            assert_eq!(test.counts().await, [1_000, 0, 0, 0, 0]);
            for _ in 0..1_000 / jobs_per_receive {
                for job in test.receive(jobs_per_receive, 0).await {
                    test.commit(vec![ack(&job)]).await.unwrap();
                }
            }
            test.shard.pass(15_000).await;
            let (writes, receives) = (test.writes() - before, 1_000 / u64::from(jobs_per_receive));
            // Each receive from an old backlog also updates the tally.
            let per_receive = if wait_ms > 5_000 { 5 } else { 4 };
            assert!(
                (2_000..=2_000 + per_receive * receives + 8).contains(&writes),
                "{writes} in {receives} receives"
            );
        });
    }
}

#[test]
fn jobs_of_one_lease_end_independently_although_no_leader_is_watching() {
    run(async |test| {
        test.send_plain(0..6).await;
        let jobs = test.receive(6, 0).await;
        test.stop().await;
        let updates =
            [extend(&jobs[0], 30_000), extend(&jobs[1], 1_000), nack(&jobs[2], v1::NackAction::Release)];
        test.commit(updates.into()).await.unwrap();
        test.shard.pass(2_000).await;
        for lost in [1, 2] {
            assert_eq!(test.commit(vec![ack(&jobs[3]), ack(&jobs[lost])]).await, Err(ErrorCode::JobLost));
            assert_eq!(test.commit(vec![extend(&jobs[lost], 1_000)]).await, Err(ErrorCode::JobLost));
        }
        test.commit(vec![extend(&jobs[0], 30_000), ack(&jobs[3]), extend(&jobs[4], 30_000)]).await.unwrap();
        test.shard.pass(9_000).await;
        assert_eq!(test.commit(vec![ack(&jobs[0]), ack(&jobs[5])]).await, Err(ErrorCode::JobLost));
        test.commit(vec![ack(&jobs[0])]).await.unwrap();

        let test = Test::new(test.shard);
        assert_eq!(test.counts().await, [3, 0, 0, 1, 0]);
        let mut again: Vec<_> =
            test.receive(9, 0).await.into_iter().map(|job| (job.id, job.attempts)).collect();
        again.sort();
        assert_eq!(again, [(id(1), 2), (id(2), 1), (id(5), 2)]);
        test.commit(vec![nack(&jobs[4], v1::NackAction::DeadLetter)]).await.unwrap();
        assert_eq!(test.commit(vec![ack(&jobs[4])]).await, Err(ErrorCode::JobLost));
        assert_eq!(test.counts().await, [0, 0, 0, 3, 1]);
    });
}

#[test]
fn receipt_stays_lost_when_another_lease_takes_its_slot() {
    run(async |test| {
        test.send_plain(0..2).await;
        let first = test.receive(1, 0).await.remove(0);
        test.commit(vec![nack(&first, v1::NackAction::DeadLetter)]).await.unwrap();
        assert_eq!(test.counts().await, [1, 0, 0, 0, 1]);
        let second = test.receive(1, 0).await.remove(0);
        assert_eq!(first.receipt[..6], second.receipt[..6]);
        assert_eq!(test.commit(vec![ack(&first)]).await, Err(ErrorCode::JobLost));
    });
}

#[test]
fn job_that_commits_behind_the_front_is_delivered_once() {
    run(async |test| {
        test.send_plain(0..1).await;
        let first = test.receive(1, 0).await.remove(0);
        let layout = Layout::new(QUEUE, Receipt::parse(&first.receipt).unwrap().partition);
        let late = v1::QueueJob { id: id(1), body: "late".into(), ..Default::default() }.encode_to_vec();
        test.shard.write_all(vec![operation(layout.sent_key(1), Action::Put(late.into()))]).await.unwrap();
        assert_eq!(bodies(&test.receive(9, 0).await), ["late"]);
        assert_eq!(test.counts().await, [0, 0, 0, 2, 0]);
    });
}

#[test]
fn new_leader_counts_a_backlog_without_reading_it() {
    run(async |mut test| {
        let mut costs = Vec::new();
        for round in 0..8 {
            test.send_plain(round * 1_000..(round + 1) * 1_000).await;
        }
        for (round, wait_ms) in [(1, 0), (2, 8_000)] {
            test.shard.pass(wait_ms).await;
            let jobs = test.receive(100, 0).await;
            test.commit(jobs[1..].iter().map(ack).collect()).await.unwrap();
            test.commit(vec![extend(&jobs[0], 600_000)]).await.unwrap();
            test.stop().await;
            test.shard.pass(wait_ms).await;
            let before = test.shard.context.simulation.statistics().polls;
            test = Test::new(test.shard);
            assert_eq!(test.counts().await, [8_000 - round * 100, 0, 0, round, 0]);
            costs.push(test.shard.context.simulation.statistics().polls - before);
        }
        assert!(test.has_key_in(Area::Tally).await && costs[1] < costs[0], "{costs:?}");
        assert_eq!(
            test.change(Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 })).await,
            7_802
        );
        // No sweeper runs, so an expired timer stays.
        let is_timer = |key: &Bytes| parse(key).is_some_and(|key| key.area == Area::Timer);
        assert!(test.stored_keys().await.iter().all(is_timer));
    });
}

#[test]
fn purge_keeps_later_plain_jobs_and_deletes_extended_ones() {
    run(async |test| {
        let purge = Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Jobs as i32 });
        let request =
            async |cursor: &str| test.queues.admin.change(QUEUE, &purge, cursor, test.deadline()).await;
        test.send_plain(0..2).await;
        let old = test.receive(1, 0).await.remove(0);
        let cursor = request(krita_proto::queue::START_CURSOR).await.unwrap().cursor;
        test.commit(vec![extend(&old, 30_000)]).await.unwrap();
        test.send_plain(2..3).await;
        assert_eq!(request(&cursor).await.unwrap().jobs, 2);
        assert_eq!(test.commit(vec![ack(&old)]).await, Err(ErrorCode::JobLost));
        assert_eq!(test.drain().await, ["2"]);
        test.shard.pass(3_000).await;
        assert!(!test.has_key_in(Area::Timer).await);
    });
}

#[test]
fn deletion_removes_a_registration_that_is_later_than_its_jobs() {
    run(async |test| {
        let delete = Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 });
        let request =
            async |cursor: &str| test.queues.admin.change(QUEUE, &delete, cursor, test.deadline()).await;
        test.send_plain(0..1).await;
        let cursor = request(krita_proto::queue::START_CURSOR).await.unwrap().cursor;
        let is_registration = |key: &Bytes| Layout::of_registration(key).is_some();
        let registration = test.stored_keys().await.into_iter().find(is_registration).unwrap();
        test.shard.write_all(vec![operation(registration, Action::Put(Bytes::new()))]).await.unwrap();
        assert_eq!(request(&cursor).await.unwrap().jobs, 1);
        assert_eq!(test.stored_keys().await, Vec::<Bytes>::new());
    });
}

#[test]
fn lookup_moves_only_the_jobs_that_were_waiting() {
    run(async |test| {
        test.send_plain(0..3).await;
        let first = test.receive(1, 0).await.remove(0);
        assert_eq!(
            (test.state(0).await, test.get(0).await.job.unwrap().attempts),
            (Some(v1::QueueJobState::InFlight), 1)
        );
        test.commit(vec![ack(&first), test.edit(1, krita_proto::queue::JobEdit::Cancel).await])
            .await
            .unwrap();
        test.send_plain(3..4).await;
        test.shard.pass(1_000).await;
        assert!(test.has_key_in(Area::Sent).await);
        assert_eq!(test.drain().await, ["2", "3"]);
    });
}

#[test]
fn restored_lease_hides_its_job_and_rejects_the_old_receipt() {
    run(async |test| {
        test.send_plain(0..1).await;
        let job = test.receive(1, 0).await.remove(0);
        let receipt = Receipt::parse(&job.receipt).unwrap();
        let layout = Layout::new(QUEUE, receipt.partition);
        let stored =
            v1::QueueJob { id: job.id.clone(), body: job.body.clone(), ..Default::default() }.encode_to_vec();
        for (key, action) in [
            (layout.key(Area::Paused, ""), Action::Put(Bytes::new())),
            (layout.claimed_key(&receipt.claim), Action::Put(stored.into())),
            (layout.key(Area::Paused, ""), Action::Delete),
        ] {
            test.shard.write_all(vec![operation(key, action)]).await.unwrap();
        }
        test.shard.pass(1_000).await;
        assert_eq!(test.commit(vec![ack(&job)]).await, Err(ErrorCode::JobLost));
        assert_eq!(test.counts().await, [0, 0, 0, 1, 0]);
        assert_eq!(test.receive(1, 12_000).await[0].attempts, 2);
    });
}

#[test]
fn peek_tells_waiting_jobs_from_leased_ones() {
    run(async |test| {
        test.send_plain(0..5).await;
        let partition = Receipt::parse(&test.receive(2, 0).await[0].receipt).unwrap().partition;
        let peek = async |in_flight, from| {
            let action = v1::queue_partition::Action::Peek(v1::QueuePeek { in_flight, from, jobs_max: 2 });
            test.queues.admin.request(QUEUE, partition, action, test.deadline()).await.unwrap()
        };
        let (leased, first) = (peek(true, 0).await, peek(false, 0).await);
        let rest = peek(false, u64::from_str_radix(&first.jobs[1].receipt, 16).unwrap() + 1).await;
        assert_eq!([&leased, &first, &rest].map(|it| bodies(&it.jobs).concat()), ["01", "23", "4"]);
        assert_eq!((leased.jobs[0].attempts, first.more, rest.more), (1, true, false));
    });
}

#[test]
fn placement_on_the_same_shard_changes_no_rank() {
    let delete =
        |number| Kind::Delete(v1::OperationDelete { key: format!("key/{number}").into(), condition: None });
    let sends = (0..3).map(|number| Kind::Send(v1::OperationSend { id: id(number), ..job(number, "") }));
    let sent = decode(sends.chain((0..20).map(delete)).collect());
    let here =
        |fixed: &Layout, _| Some(Destination { layout: fixed.clone(), gate_version: None, first_name: 7 });
    let placed = Transaction {
        operations: sent.place_sends(&sent.operations, here).unwrap().operations,
        ..sent.clone()
    };
    let keys = |of: &Transaction| of.operations.iter().map(|(_, it)| it.key.clone()).collect::<Vec<_>>();
    assert!(keys(&placed).starts_with(&keys(&sent)));
    assert_eq!((sent.last_job_name(), placed.last_job_name()), (0, 9));
}
