//! Local partitions: they open and close with the demand, and every request for the queue reaches them.

use krita_proto::queue::{JobEdit, PARTITIONS, START_CURSOR};

use super::by_id::id;
use super::*;

const LOCAL: u32 = PARTITIONS + 13;

fn partition_of(job: &v1::QueueJob) -> u32 {
    Receipt::parse(&job.receipt).unwrap().partition
}

impl Test {
    /// Sends and completes jobs until later ones go to a local partition.
    async fn open(&self, local: u32) {
        self.local.set(Some(local));
        for _ in 0..3 {
            self.send([job("early", "")]).await.unwrap();
        }
        self.shard.pass(100).await;
        consume(self, 3, 3).await;
    }

    /// The number of requests that it takes to find the queue empty.
    async fn cost_of_empty_receive(&self) -> u32 {
        self.requests.set(0);
        assert!(self.receive(1, 0).await.is_empty());
        self.requests.get()
    }

    async fn has_local_keys(&self) -> bool {
        let is_local = |key: &Bytes| {
            parse(key).is_some_and(|key| key.area == Area::Members)
                || key.windows(6).any(|it| it == b".local")
        };
        self.stored_keys().await.iter().any(is_local)
    }
}

#[test]
fn partition_opens_for_repeated_sends_and_leaves_nothing_behind() {
    run(async |test| {
        test.local.set(Some(LOCAL));
        test.send([job("lone", "")]).await.unwrap();
        test.shard.pass(6_000).await;
        assert!(!test.has_local_keys().await);
        consume(&test, 1, 1).await;
        test.open(LOCAL).await;
        test.send([job("a", "")]).await.unwrap();
        test.send([job("b", "g")]).await.unwrap();
        assert_eq!(test.counts().await, [2, 0, 0, 0, 0]);
        let jobs = [test.receive(1, 0).await, test.receive(1, 0).await].concat();
        let local: Vec<_> = jobs.iter().filter(|job| partition_of(job) == LOCAL).cloned().collect();
        assert_eq!((jobs.len(), bodies(&local)), (2, vec!["a"]));
        test.shard.pass(6_000).await;
        test.commit(jobs.iter().map(ack).collect()).await.unwrap();
        test.shard.pass(6_000).await;
        assert!(!test.has_local_keys().await);
    });
}

#[test]
fn waiting_receiver_finds_a_partition_that_opens_later() {
    run(async |test| {
        let sending = async {
            test.shard.pass(500).await;
            for _ in 0..3 {
                test.queues.service.offer(&attempt(&test.shard), Layout::new(QUEUE, LOCAL), 1);
            }
            test.shard.pass(100).await;
            test.local.set(Some(LOCAL));
            test.send([job("a", "")]).await.unwrap();
            test.shard.now_ms()
        };
        let (jobs, sent_ms) = join(test.receive(1, 20_000), sending).await;
        assert_eq!(partition_of(&jobs[0]), LOCAL);
        assert!(test.shard.now_ms() - sent_ms < 200);
    });
}

#[test]
fn idle_queue_costs_only_its_fixed_partitions_and_its_jobs_still_return() {
    run(async |test| {
        let fresh = test.cost_of_empty_receive().await;
        let due_ms = test.shard.now_ms() + 60_000;
        for (number, local) in (LOCAL..LOCAL + 20).enumerate() {
            test.open(local).await;
            let send = v1::OperationSend {
                id: id(number),
                delay_ms: due_ms - test.shard.now_ms(),
                ..job(number, "")
            };
            test.commit(vec![Kind::Send(send)]).await.unwrap();
        }
        test.send([job("dead", "")]).await.unwrap();
        test.commit(vec![nack(&test.receive(1, 0).await[0], v1::NackAction::DeadLetter)]).await.unwrap();
        test.shard.pass(12_000).await;
        assert_eq!(test.cost_of_empty_receive().await, fresh);
        assert_eq!(test.counts().await, [0, 20, 0, 0, 1]);

        assert_eq!(test.change(Change::Redrive(v1::QueueRedrive::default())).await, 1);
        let redriven = test.receive(9, 0).await;
        test.commit(vec![ack(&redriven[0]), test.edit(3, JobEdit::Reschedule(0)).await]).await.unwrap();
        let rescheduled = test.receive(9, 0).await;
        assert_eq!([bodies(&redriven), bodies(&rescheduled)], [["dead"], ["3"]]);
        test.commit(vec![ack(&rescheduled[0])]).await.unwrap();

        let first = test.receive(1, 60_000).await;
        assert!((due_ms..due_ms + 300).contains(&test.shard.now_ms()));
        test.commit(vec![ack(&first[0])]).await.unwrap();
        assert_eq!(test.drain().await.len(), 18);
    });
}

#[test]
fn settings_and_depth_apply_to_partitions_that_open_before_and_after_a_change() {
    run(async |test| {
        test.open(LOCAL).await;
        let settings = v1::QueueSettings { max_attempts: Some(1), max_depth: Some(6), ..Default::default() };
        test.change(Change::Configure(settings)).await;
        test.open(LOCAL + 1).await;
        for local in [LOCAL, LOCAL + 1] {
            test.local.set(Some(local));
            test.send([job("a", "")]).await.unwrap();
            let job = test.receive(1, 0).await.remove(0);
            assert_eq!(partition_of(&job), local);
            test.commit(vec![nack(&job, v1::NackAction::Retry)]).await.unwrap();
        }
        assert_eq!(test.counts().await, [0, 0, 0, 0, 2]);
        for local in [LOCAL, LOCAL + 1] {
            test.local.set(Some(local));
            test.send(vec![job("a", ""); 3]).await.unwrap();
        }
        test.shard.pass(300).await;
        for local in [LOCAL, LOCAL + 1, LOCAL + 2, LOCAL + 2, LOCAL + 2, LOCAL + 2] {
            test.local.set(Some(local));
            assert_eq!(test.send([job("a", "")]).await, Err(ErrorCode::QueueFull));
            test.shard.pass(50).await;
        }
        assert_eq!(
            test.change(Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 })).await,
            8
        );
        assert_eq!(test.stored_keys().await, Vec::<Bytes>::new());
    });
}

#[test]
fn send_that_was_placed_before_the_partition_closed_does_not_commit() {
    run(async |test| {
        test.open(LOCAL).await;
        let send = Kind::Send(v1::OperationSend { id: id(1), ..job("late", "") });
        let transaction = decode(vec![send]);
        let placed = transaction
            .place_sends(&transaction.operations, |_, _| {
                test.queues.service.offer(&attempt(&test.shard), Layout::new(QUEUE, LOCAL), 1)
            })
            .unwrap();
        test.shard.pass(8_000).await;
        let operations = ADMITTED.convert(placed.operations.into_iter().map(|(_, it)| it));
        let (leader, step) =
            (LeaderHandle::new(&test.shard.context.handles()), Step::Patch(PatchStep::Apply(Vec::new())));
        let proposal = leader.propose(SHARD, ClientRequest::default(), operations, step, test.deadline());
        assert_eq!(proposal.unwrap().await.unwrap().unwrap(), Outcome::LostRace);
    });
}

#[test]
fn partition_stays_closed_while_its_fixed_one_is_silent() {
    run(async |test| {
        test.frozen.set(Some(LOCAL % PARTITIONS));
        for _ in 0..20 {
            assert!(test.queues.service.offer(&attempt(&test.shard), Layout::new(QUEUE, LOCAL), 1).is_none());
            test.shard.pass(200).await;
        }
        test.frozen.set(None);
        test.shard.pass(2_000).await;
        assert!(test.queues.service.offer(&attempt(&test.shard), Layout::new(QUEUE, LOCAL), 1).is_some());
    });
}

#[test]
fn partition_that_outlasts_the_deletion_of_its_queue_loses_the_settings() {
    run(async |test| {
        test.change(Change::Configure(v1::QueueSettings { max_attempts: Some(1), ..Default::default() }))
            .await;
        test.open(LOCAL).await;
        let delete = Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 });
        let request =
            async |cursor: &str| test.queues.admin.change(QUEUE, &delete, cursor, test.deadline()).await;
        let cursor = request(START_CURSOR).await.unwrap().cursor;
        test.send([job("later", "")]).await.unwrap();
        assert!(!request(&cursor).await.unwrap().more);
        let job = test.receive(1, 0).await.remove(0);
        assert_eq!(partition_of(&job), LOCAL);
        test.commit(vec![nack(&job, v1::NackAction::Retry)]).await.unwrap();
        assert_eq!(test.counts().await, [0, 1, 0, 0, 0]);
    });
}

/// The loss or the rollback of the fixed partition's shard has this effect too.
#[test]
fn partition_returns_to_a_directory_that_was_lost() {
    for (delay_ms, wait_ms, counts) in [(0, 45_000, [1, 0, 0, 0, 0]), (3_600_000, 660_000, [0, 1, 0, 0, 0])] {
        run(async move |test| {
            test.open(LOCAL).await;
            test.send([v1::OperationSend { delay_ms, ..job("a", "") }]).await.unwrap();
            test.shard.pass(8_000).await;
            let directory = Layout::new(QUEUE, LOCAL % PARTITIONS).key(Area::Members, "");
            test.shard.write_all(vec![operation(directory, Action::Delete)]).await.unwrap();
            test.shard.pass(wait_ms).await;
            assert_eq!(test.counts().await, counts);
            let entries = test.entries();
            test.shard.pass(wait_ms).await;
            assert_eq!(test.entries(), entries, "an intact directory is not written again");
        });
    }
}
