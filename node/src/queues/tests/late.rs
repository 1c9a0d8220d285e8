//! Requests that reach a partition late.

use krita_proto::queue::{PARTITIONS, START_CURSOR};

use super::*;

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
