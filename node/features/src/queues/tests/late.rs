//! Requests that reach a partition late.

use krita_proto::queue::{JobEdit, PARTITIONS, START_CURSOR};

use super::by_id::id;
use super::plain::extend;
use super::*;

/// What happens to a plain job between its commit and a request of a purge.
#[derive(Clone, Copy, Debug)]
enum Touch {
    Wait,
    Lease,
    Extend,
    Release,
    Retry,
    Timeout,
    Lookup,
    Reschedule,
    Bury,
    Redrive,
    RescheduleDead,
}

#[test]
fn purge_deletes_exactly_the_jobs_that_were_committed_before_its_bound() {
    use Touch::*;
    let alive = [Wait, Lease, Extend, Release, Retry, Timeout, Lookup, Reschedule];
    let all = alive.into_iter().chain([Bury, Redrive, RescheduleDead]);
    let cases = alive
        .map(|it| (v1::PurgeScope::Jobs, it))
        .into_iter()
        .chain(all.map(|it| (v1::PurgeScope::Queue, it)));
    for (scope, touch) in cases {
        run(async move |test| {
            let purge = Change::Purge(v1::QueuePurge { scope: scope as i32 });
            let request = async |cursor: &str| {
                test.queues.admin.change(QUEUE, &purge, cursor, test.deadline()).await.unwrap()
            };
            // Both jobs have names below the bound, as if their transactions had begun long ago.
            let commit = async |number: usize| {
                let job = v1::StoredJob { id: id(number), ..Default::default() }.encode_to_vec();
                let key = Layout::new(QUEUE, 0).sent_key(number as u64);
                test.shard.write_all(vec![operation(key, Action::Put(job.into()))]).await.unwrap();
            };
            commit(1).await;
            let cursor = request(START_CURSOR).await.cursor;
            commit(2).await;
            test.touch_both(touch).await;
            assert_eq!(
                [request(&cursor).await.jobs, request(&cursor).await.jobs],
                [1, 0],
                "{scope:?}, {touch:?}"
            );
            assert!(test.state(1).await.is_none() && test.state(2).await.is_some(), "{scope:?}, {touch:?}");
        });
    }
}

#[test]
fn late_purge_spares_the_jobs_that_a_restore_has_brought_back() {
    for scope in [v1::PurgeScope::Jobs, v1::PurgeScope::Queue] {
        run(async move |test| {
            let purge = Change::Purge(v1::QueuePurge { scope: scope as i32 });
            let request =
                async |cursor: &str| test.queues.admin.change(QUEUE, &purge, cursor, test.deadline()).await;
            let layout = Layout::new(QUEUE, 0);
            let job = v1::StoredJob { id: id(1), ..Default::default() }.encode_to_vec();
            test.shard.write_all(vec![operation(layout.sent_key(1), Action::Put(job.into()))]).await.unwrap();
            let cursor = request(START_CURSOR).await.unwrap().cursor;
            // A restored job looks like this one, whose version is below the bound.
            let restored = krita_proto::queue_restore::restored_key(&layout.key(Area::Paused, "")).unwrap();
            test.shard.write_all(vec![operation(restored, Action::Put(Bytes::new()))]).await.unwrap();
            assert!(request(&cursor).await.is_err(), "{scope:?}");
            assert!(test.state(1).await.is_some(), "{scope:?}");
            assert_eq!(test.change(Change::Purge(v1::QueuePurge { scope: scope as i32 })).await, 1);
        });
    }
}

#[test]
fn purge_waits_for_a_send_that_was_prepared_below_its_bound() {
    run(async |test| {
        let job = v1::StoredJob { id: id(1), group: "g".to_owned(), ..Default::default() }.encode_to_vec();
        let put = operation(Layout::new(QUEUE, 0).key(Area::New, &id(1)), Action::Put(job.into()));
        let prepared = test.shard.prepare(1, put).await;
        let purge = Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Jobs as i32 });
        let cursor =
            vec![format!("{:x}", version_at(test.shard.now_ms() + 1_000)); PARTITIONS as usize].join("-");
        let commit = async {
            test.shard.pass(200).await;
            test.shard.commit(prepared).await;
        };
        let (reply, ()) =
            join(test.queues.admin.change(QUEUE, &purge, &cursor, test.deadline()), commit).await;
        assert_eq!(reply.unwrap().jobs, 1);
    });
}

#[test]
fn redrive_includes_every_dead_letter_whose_nack_was_acknowledged() {
    run(async |test| {
        test.send((0..1_000).map(|number| job(number, ""))).await.unwrap();
        let jobs = test.receive(1_000, 0).await;
        test.commit(jobs.iter().map(|job| nack(job, v1::NackAction::DeadLetter)).collect()).await.unwrap();
        assert_eq!(test.change(Change::Redrive(v1::QueueRedrive::default())).await, 1_000);
    });
}

#[test]
fn claim_that_arrives_after_its_receive_has_ended_takes_no_job() {
    run(async |test| {
        test.send([job("plain", ""), job("grouped", "g")]).await.unwrap();
        let (sender, held) = std::sync::mpsc::channel();
        *test.on_claim.borrow_mut() = Box::new(move |claim| sender.send(claim.clone()).is_err());
        assert_eq!(test.receive_until(u64::MAX, 10, 0).await, None);
        let claims: Vec<_> = held.try_iter().collect();
        assert!(!claims.is_empty());
        for claim in claims {
            assert!(test.queues.service.clone().serve(SHARD, claim, test.deadline()).await.is_err());
        }
        assert_eq!(test.counts().await, [2, 0, 0, 0, 0]);
    });
}

#[test]
fn node_whose_clock_is_behind_still_receives() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        // Every other claim has the time of the node. The others have the time that the shard has reported.
        let mut claims = 0;
        *test.on_claim.borrow_mut() = Box::new(move |claim| {
            claims += 1;
            if claims % 2 == 1 {
                claim.before_version = 1;
            }
            true
        });
        let partition = test.partition_with_jobs().await;
        let claim = v1::QueueClaim { jobs_max: 1, ..Default::default() };
        let reply = test.queues.admin.claim(QUEUE, partition, claim, TIMEOUT).await.unwrap();
        assert_eq!(bodies(&reply.jobs), ["a"]);
    });
}

#[test]
fn deletion_of_plain_jobs_removes_a_registration_that_is_newer_than_its_bound() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        let registration = Layout::new(QUEUE, test.partition_with_jobs().await).registration();
        let delete = Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 });
        let admin = &test.queues.admin;
        let cursor = admin.change(QUEUE, &delete, START_CURSOR, test.deadline()).await.unwrap().cursor;
        // This makes the partition register itself after the bound.
        test.shard.write_all(vec![operation(registration.clone(), Action::Delete)]).await.unwrap();
        test.shard.pass(500).await;
        assert!(test.stored_keys().await.contains(&registration));
        assert_eq!(admin.change(QUEUE, &delete, &cursor, test.deadline()).await.unwrap().jobs, 1);
        assert!(!test.stored_keys().await.contains(&registration));
    });
}

impl Test {
    /// Touches the plain jobs 1 and 2.
    async fn touch_both(&self, touch: Touch) {
        let update = async |update: &dyn Fn(&v1::QueueJob) -> Kind| {
            let jobs = self.receive(2, 0).await;
            assert_eq!(jobs.len(), 2);
            self.commit(jobs.iter().map(update).collect()).await.unwrap();
        };
        match touch {
            Touch::Wait => {}
            Touch::Lease | Touch::Timeout => assert_eq!(self.receive(2, 0).await.len(), 2),
            Touch::Extend => update(&|job| extend(job, 60_000)).await,
            Touch::Release => update(&|job| nack(job, v1::NackAction::Release)).await,
            Touch::Retry => update(&|job| nack(job, v1::NackAction::Retry)).await,
            Touch::Lookup | Touch::Reschedule => assert!(self.state(2).await.is_some()),
            Touch::Bury | Touch::Redrive | Touch::RescheduleDead => {
                update(&|job| nack(job, v1::NackAction::DeadLetter)).await;
            }
        }
        self.shard.pass(if matches!(touch, Touch::Timeout) { 11_000 } else { 100 }).await;
        if matches!(touch, Touch::Redrive) {
            assert_eq!(self.change(Change::Redrive(v1::QueueRedrive::default())).await, 2);
        } else if matches!(touch, Touch::Reschedule | Touch::RescheduleDead) {
            let edits = join_all([1, 2].map(|number| self.edit(number, JobEdit::Reschedule(60_000)))).await;
            self.commit(edits).await.unwrap();
        }
    }

    async fn partition_with_jobs(&self) -> u32 {
        let keys = self.stored_keys().await;
        let has_job = |partition: &u32| {
            let layout = Layout::new(QUEUE, *partition);
            keys.iter().any(|key| {
                key.starts_with(layout.prefix()) && parse(key).is_some_and(|it| it.area == Area::Sent)
            })
        };
        (0..PARTITIONS).find(has_job).expect("a partition has a plain job")
    }
}
