//! The ids of duplicates, and the deduplication ids of purged jobs.

use std::time::Duration;

use krita_proto::queue::JobEdit;
use v1::QueueJobState as State;

use super::by_id::{id, send_once};
use super::*;

fn labeled(number: usize, group: &str, deduplication_id: impl ToString) -> v1::OperationSend {
    v1::OperationSend { id: id(number), deduplication_id: deduplication_id.to_string(), ..job(number, group) }
}

fn purge(scope: v1::PurgeScope) -> Change {
    Change::Purge(v1::QueuePurge { scope: scope as i32 })
}

impl Test {
    async fn count_keys(&self, area: Area) -> usize {
        self.stored_keys().await.iter().filter(|key| parse(key).is_some_and(|key| key.area == area)).count()
    }
}

#[test]
fn id_of_a_duplicate_stands_for_the_kept_job_in_every_state_and_after_the_window() {
    run(async |test| {
        let settings = v1::QueueSettings { deduplication_window_ms: Some(2_000), ..Default::default() };
        test.change(Change::Configure(settings)).await;
        test.commit(vec![send_once(0), send_once(1)]).await.unwrap();
        let jobs = test.receive(1, 0).await;
        test.commit(vec![send_once(2)]).await.unwrap();
        test.shard.pass(7_000).await;
        assert_eq!([test.state(1).await, test.state(2).await], [Some(State::InFlight); 2]);
        test.commit(vec![nack(&jobs[0], v1::NackAction::DeadLetter)]).await.unwrap();
        test.shard.pass(7_000).await;
        let test = Test::new(test.shard);
        assert_eq!(test.get(1).await.job.unwrap().id, id(0));
        assert_eq!(test.change(Change::Redrive(v1::QueueRedrive { ids: vec![id(1), id(2)] })).await, 1);
        test.commit(vec![test.edit(1, JobEdit::Reschedule(60_000)).await]).await.unwrap();
        test.shard.pass(7_000).await;
        assert_eq!(test.state(2).await, Some(State::Delayed));
        test.commit(vec![test.edit(2, JobEdit::Cancel).await, send_once(3)]).await.unwrap();
        assert_eq!(test.state(1).await, None, "an alias does not pass to the replacement");
        assert_eq!(test.drain().await, ["3"]);
    });
}

#[test]
fn redrive_resolves_a_duplicate_at_the_end_of_a_backlog() {
    run(async |test| {
        test.commit(vec![send_once(0)]).await.unwrap();
        test.commit(vec![nack(&test.receive(1, 0).await[0], v1::NackAction::DeadLetter)]).await.unwrap();
        let send = |first: usize| test.commit((first..first + 1_000).map(send_once).collect());
        assert_eq!(join(send(1), send(1_001)).await, (Ok(()), Ok(())));
        assert_eq!(test.change(Change::Redrive(v1::QueueRedrive { ids: vec![id(2_000)] })).await, 1);
    });
}

#[test]
fn request_can_edit_one_job_by_several_ids() {
    run(async |test| {
        test.commit(vec![send_once(0), send_once(1)]).await.unwrap();
        let stale = test.edit(0, JobEdit::Check).await;
        let soon = test.edit(0, JobEdit::Reschedule(0)).await;
        let later = test.edit(1, JobEdit::Reschedule(60_000)).await;
        test.commit(vec![soon, later, stale.clone()]).await.unwrap();
        assert_eq!(test.counts().await, [0, 1, 0, 0, 0]);
        let cancel = test.edit(1, JobEdit::Cancel).await;
        assert_eq!(test.commit(vec![cancel.clone(), stale]).await, Err(ErrorCode::JobLost));
        test.commit(vec![cancel, test.edit(0, JobEdit::Reschedule(0)).await]).await.unwrap();
        assert_eq!(test.counts().await, [0; 5]);
    });
}

#[test]
fn aliases_of_a_completed_job_are_deleted_without_an_index() {
    run(async |test| {
        test.commit(vec![send_once(0), send_once(1)]).await.unwrap();
        let jobs = test.receive(1, 0).await;
        test.shard.pass(7_000).await;
        assert_eq!(test.count_keys(Area::Alias).await, 1);
        test.commit(vec![ack(&jobs[0])]).await.unwrap();
        assert_eq!(test.state(1).await, None);
        test.shard.pass(7_000).await;
        assert_eq!([test.count_keys(Area::Alias).await, test.count_keys(Area::Index).await], [0, 0]);
    });
}

#[test]
fn stale_aliases_are_deleted_while_another_job_waits() {
    run(async |test| {
        test.send((0..700).map(|number| labeled(number, "g", "first"))).await.unwrap();
        test.send((0..3).map(|number| labeled(number, "g", "second"))).await.unwrap();
        test.commit(vec![ack(&test.receive(1, 0).await[0])]).await.unwrap();
        test.shard.pass(20_000).await;
        assert_eq!(test.count_keys(Area::Alias).await, 2);
        test.change(purge(v1::PurgeScope::Queue)).await;
        assert!(test.stored_keys().await.is_empty());
    });
}

#[test]
fn purge_frees_the_ids_of_exactly_the_jobs_that_it_deletes() {
    run(async |test| {
        let states = ["completed", "dead", "in flight", "blocked"].map(|state| (state, "g"));
        let once = |(state, group): (&str, &str)| v1::OperationSend {
            deduplication_id: state.to_owned(),
            ..job(state, group)
        };
        let [ready, delayed] = [("ready", ""), ("delayed", "")].map(once);
        test.send(states.map(once)).await.unwrap();
        test.commit(vec![ack(&test.receive(1, 2_000).await[0])]).await.unwrap();
        test.commit(vec![nack(&test.receive(1, 2_000).await[0], v1::NackAction::DeadLetter)]).await.unwrap();
        test.receive(1, 2_000).await;
        test.send([ready.clone(), v1::OperationSend { delay_ms: 60_000, ..delayed.clone() }]).await.unwrap();
        assert_eq!(test.counts().await, [1; 5]);
        for (scope, expected) in [
            (v1::PurgeScope::Jobs, &["blocked", "delayed", "in flight", "ready"][..]),
            (v1::PurgeScope::DeadLetters, &["dead"]),
        ] {
            test.change(purge(scope)).await;
            test.send(states.map(once).into_iter().chain([ready.clone(), delayed.clone()])).await.unwrap();
            let mut delivered = test.drain().await;
            delivered.sort();
            assert_eq!(delivered, expected);
        }
    });
}

#[test]
fn job_keeps_its_deduplication_id_if_its_ack_precedes_the_purge() {
    for group in ["", "g"] {
        run(async move |test| {
            let mut outcomes = BTreeSet::new();
            for number in 0..24 {
                test.send([labeled(number, group, number)]).await.unwrap();
                let jobs = test.receive(1, 2_000).await;
                let acknowledging = async {
                    test.shard.context.runtime.sleep(Duration::from_micros(number.pow(3) as u64)).await;
                    test.commit(vec![ack(&jobs[0])]).await.is_ok()
                };
                let (is_completed, _) = join(acknowledging, test.change(purge(v1::PurgeScope::Jobs))).await;
                test.send([labeled(number, group, number)]).await.unwrap();
                assert_eq!(test.drain().await.is_empty(), is_completed, "{group:?}, {number}");
                outcomes.insert(is_completed);
            }
            assert_eq!(outcomes.len(), 2);
        });
    }
}

#[test]
fn job_that_outlasts_the_deletion_of_its_queue_keeps_its_ids() {
    run(async |test| {
        let delete = purge(v1::PurgeScope::Queue);
        let admin = &test.queues.admin;
        let start = admin.change(QUEUE, &delete, krita_proto::queue::START_CURSOR, test.deadline());
        let cursor = start.await.unwrap().cursor;
        test.commit(vec![send_once(0), send_once(1)]).await.unwrap();
        test.shard.pass(100).await;
        admin.change(QUEUE, &delete, &cursor, test.deadline()).await.unwrap();
        test.commit(vec![send_once(2)]).await.unwrap();
        assert_eq!(test.state(1).await, Some(State::Ready));
        assert_eq!(test.drain().await, ["0"]);
    });
}

#[test]
fn job_waits_for_settings_that_are_only_prepared() {
    run(async |test| {
        let settings = v1::QueueSettings { deduplication_window_ms: Some(5_000), ..Default::default() };
        let mut prepared = Vec::new();
        for (number, layout) in (1..).zip(Layout::fixed(QUEUE)) {
            let put = Action::Put(settings.encode_to_vec().into());
            prepared.push(test.shard.prepare(number, operation(layout.key(Area::Settings, ""), put)).await);
        }
        test.commit(vec![Kind::Send(labeled(0, "", "order 7"))]).await.unwrap();
        test.shard.pass(500).await;
        let poll =
            test.request_jobs(u64::MAX, v1::ReceiveJobs { timeout_ms: 500, ..receive_request(1, 200) });
        assert_eq!(poll.await, None, "the queue is not empty");
        for transaction in prepared {
            test.shard.commit(transaction).await;
        }
        test.shard.pass(6_000).await;
        test.commit(vec![Kind::Send(labeled(1, "", "order 7"))]).await.unwrap();
        assert_eq!(test.drain().await, ["0", "1"]);
    });
}
