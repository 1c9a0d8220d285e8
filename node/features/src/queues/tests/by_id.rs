//! Scheduled jobs, and reading, canceling and rescheduling by id.

use krita_proto::queue::{JobEdit, delay_until};
use v1::QueueJobState as State;

use super::*;

pub(super) fn id(number: usize) -> String {
    format!("{number:032x}")
}

impl Test {
    /// Sends jobs whose ids and bodies are their numbers.
    async fn send_numbered(&self, numbers: std::ops::Range<usize>, group: &str) {
        let send = |number| Kind::Send(v1::OperationSend { id: id(number), ..job(number, group) });
        self.commit(numbers.map(send).collect()).await.unwrap();
    }

    pub(super) async fn get(&self, number: usize) -> v1::GetJobReply {
        self.queues.admin.get(QUEUE, &id(number), self.deadline()).await.unwrap()
    }

    pub(super) async fn state(&self, number: usize) -> Option<State> {
        Some(self.get(number).await).filter(|reply| reply.job.is_some()).map(|reply| reply.state())
    }

    pub(super) async fn edit(&self, number: usize, edit: JobEdit) -> Kind {
        edit.to_operation(QUEUE.into(), self.get(number).await.handle)
    }
}

#[test]
fn scheduled_job_joins_its_group_when_it_is_due() {
    run(async |test| {
        let delay_ms = delay_until(test.shard.now_ms() + 3_000);
        test.send([v1::OperationSend { delay_ms, ..job("later", "g") }, job("a", "g"), job("b", "g")])
            .await
            .unwrap();
        assert_eq!(test.counts().await, [1, 1, 1, 0, 0]);
        test.shard.pass(3_100).await;
        assert_eq!(test.counts().await, [1, 0, 2, 0, 0]);
        assert_eq!(test.drain().await, ["a", "b", "later"]);
    });
}

#[test]
fn scheduled_job_follows_the_unsorted_jobs_that_were_sent_before_its_time() {
    // After the shorter wait, the scheduled job is not sorted either.
    for wait_ms in [3_000, 0] {
        run(async move |test| {
            let time_ms = test.shard.now_ms() + wait_ms + 18;
            test.send([v1::OperationSend { delay_ms: delay_until(time_ms), ..job("later", "g") }])
                .await
                .unwrap();
            let pause = std::time::Duration::from_millis((time_ms - 15).saturating_sub(test.shard.now_ms()));
            test.shard.context.runtime.sleep(pause).await;
            test.send([job("a", "g")]).await.unwrap();
            assert!(test.shard.now_ms() < time_ms);
            test.shard.pass(100).await;
            assert_eq!(test.drain().await, ["a", "later"], "{wait_ms}");
        });
    }
}

#[test]
fn job_is_found_in_every_state_and_a_deleted_queue_leaves_no_index() {
    run(async |test| {
        assert_eq!((test.state(0).await, test.stored_keys().await), (None, Vec::new()));
        test.send_numbered(0..2, "g").await;
        assert_eq!([test.state(0).await, test.state(1).await], [State::Ready, State::Blocked].map(Some));
        for (action, state) in
            [(v1::NackAction::Retry, State::Delayed), (v1::NackAction::DeadLetter, State::Dead)]
        {
            let jobs = test.receive(1, 2_000).await;
            assert_eq!(
                (test.state(0).await, test.get(0).await.handle),
                (Some(State::InFlight), String::new())
            );
            test.commit(vec![nack(&jobs[0], action)]).await.unwrap();
            assert_eq!(test.state(0).await, Some(state));
        }
        test.commit(vec![ack(&test.receive(1, 0).await[0])]).await.unwrap();
        assert_eq!(test.state(1).await, None);
        test.change(Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 })).await;
        assert!(test.stored_keys().await.is_empty());
    });
}

#[test]
fn first_lookup_indexes_a_backlog_and_later_ones_write_nothing() {
    run(async |test| {
        test.send_numbered(0..600, "").await;
        test.send_numbered(600..1_200, "").await;
        assert_eq!(test.counts().await[0], 1_200);
        assert_eq!(test.state(1_199).await, Some(State::Ready));
        let (entries, test) = (test.entries(), Test::new(test.shard));
        assert_eq!([test.state(7).await, test.state(1_200).await], [Some(State::Ready), None]);
        assert_eq!(test.entries(), entries);
    });
}

#[test]
fn edits_of_one_group_survive_a_new_leader_and_keep_the_rest_in_order() {
    run(async |test| {
        test.send_numbered(0..14, "g").await;
        let mut edits =
            vec![test.edit(0, JobEdit::Reschedule(1_000)).await, test.edit(13, JobEdit::Check).await];
        for number in 1..12 {
            edits.push(test.edit(number, JobEdit::Cancel).await);
        }
        test.shard.pass(100).await;
        test.shard.replica(|replica| replica.role_mut().unwrap().queues.listen(Box::new(|_| {})));
        test.commit(edits).await.unwrap();
        let test = Test::new(test.shard);
        assert_eq!(test.counts().await, [1, 1, 1, 0, 0]);
        assert_eq!(test.drain().await, ["12", "13", "0"]);
    });
}

#[test]
fn either_the_cancellation_or_the_claim_succeeds() {
    run(async |test| {
        let mut outcomes = BTreeSet::new();
        for number in 0..24 {
            test.send_numbered(number..number + 1, "").await;
            let cancel = test.edit(number, JobEdit::Cancel).await;
            let canceling = async {
                test.shard
                    .context
                    .runtime
                    .sleep(std::time::Duration::from_micros(number.pow(3) as u64))
                    .await;
                test.commit(vec![cancel]).await
            };
            // The first cancellations begin before the receive, and the last ones after it.
            let receiving = async {
                test.shard.pass(1).await;
                test.receive(1, 100).await
            };
            let (canceled, jobs) = join(canceling, receiving).await;
            assert_eq!(canceled, if jobs.is_empty() { Ok(()) } else { Err(ErrorCode::JobLost) });
            outcomes.insert(canceled.is_ok());
        }
        assert_eq!(outcomes.len(), 2);
    });
}

pub(super) fn send_once(number: usize) -> Kind {
    Kind::Send(v1::OperationSend { id: id(number), deduplication_id: "x".to_owned(), ..job(number, "") })
}

#[test]
fn cancellation_frees_the_deduplication_id_for_later_sends() {
    run(async |test| {
        test.commit(vec![send_once(0), send_once(1)]).await.unwrap();
        test.commit(vec![test.edit(0, JobEdit::Cancel).await]).await.unwrap();
        test.commit(vec![send_once(2)]).await.unwrap();
        assert_eq!(test.state(2).await, Some(State::Ready));
        test.commit(vec![test.edit(2, JobEdit::Cancel).await, send_once(3)]).await.unwrap();
        test.commit(vec![test.edit(3, JobEdit::Reschedule(0)).await, send_once(4)]).await.unwrap();
        assert_eq!(test.drain().await, ["3"]);
    });
}

#[test]
fn cancellation_revives_no_duplicate_in_a_backlog() {
    run(async |test| {
        test.commit(vec![send_once(0)]).await.unwrap();
        test.get(0).await;
        test.commit((1..1_000).map(send_once).collect()).await.unwrap();
        test.commit(vec![test.edit(0, JobEdit::Cancel).await]).await.unwrap();
        assert_eq!(test.counts().await, [0; 5]);
    });
}

#[test]
fn cancellation_leaves_a_deduplication_id_that_a_later_job_holds() {
    run(async |test| {
        let settings = v1::QueueSettings { deduplication_window_ms: Some(2_000), ..Default::default() };
        test.change(Change::Configure(settings)).await;
        test.commit(vec![send_once(0)]).await.unwrap();
        test.shard.pass(2_500).await;
        test.commit(vec![send_once(1)]).await.unwrap();
        test.commit(vec![test.edit(0, JobEdit::Cancel).await, send_once(2)]).await.unwrap();
        assert_eq!(test.drain().await, ["1"]);
    });
}

#[test]
fn duplicate_between_lookup_and_cancellation_does_not_displace_the_replacement() {
    for duplicates in [1, 600] {
        run(async move |test| {
            test.commit(vec![send_once(0)]).await.unwrap();
            let cancel = test.edit(0, JobEdit::Cancel).await;
            test.commit((2..2 + duplicates).map(send_once).collect()).await.unwrap();
            test.commit(vec![cancel, send_once(1)]).await.unwrap();
            assert_eq!(test.counts().await, [1, 0, 0, 0, 0]);
            assert_eq!(test.drain().await, ["1"]);
        });
    }
}

#[test]
fn scheduled_jobs_precede_a_job_that_was_sent_after_their_time() {
    // One step sorts both jobs, or more jobs are due than several steps can move.
    for (jobs, wait_ms) in [(1, 8), (900, 1_000)] {
        run(async move |test| {
            let time_ms = test.shard.now_ms() + wait_ms;
            let scheduled = v1::OperationSend { delay_ms: delay_until(time_ms), ..job("scheduled", "g") };
            test.send(vec![scheduled; jobs]).await.unwrap();
            let pause = std::time::Duration::from_millis(time_ms + 1 - test.shard.now_ms());
            test.shard.context.runtime.sleep(pause).await;
            test.send([job("last", "g")]).await.unwrap();
            test.shard.pass(100).await;
            assert_eq!(test.drain().await.iter().position(|body| body == "last"), Some(jobs));
        });
    }
}
