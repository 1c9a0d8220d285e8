//! Keys that expire while transactions and snapshots hold locks.

use krita_node_machine::versions::version_at;
use krita_node_shard::replica::expiry::Basis;
use krita_node_shard::replica::pages::range_digest;
use krita_node_shard::replica::reads::AsOf;

use super::*;

fn check(key: &'static str, version: u64) -> KeyOperation {
    at_version(version, operation(key, Action::Check))
}

impl Fixture {
    async fn lock_all(&self, number: u64) -> TransactionId {
        let transaction = self.transaction(number);
        self.step(
            Vec::new(),
            Step::PrepareRanges { transaction, ranges: vec![KeyRange::default()], predicates: Vec::new() },
        )
        .await;
        transaction
    }

    /// The number of keys that a transaction's range check finds.
    async fn count_for(&self, transaction: TransactionId) -> Result<u64, Failure> {
        let (range, basis) = (KeyRange::default(), Basis::Lock(transaction.number));
        let (source, time) =
            self.replica(|replica| (replica.source().clone(), replica.state().time_of_range(basis, &range)));
        Ok(range_digest(&source, AsOf::now(&source), &time, &range, None, 100).await?.keys)
    }
}

#[test]
fn reads_wait_for_a_shared_lock_taken_before_the_key_expired() {
    run(async |shard| {
        let version = shard.write_all(vec![put_for("a", 500), put_for("b", 500)]).await.unwrap()[0].version;
        let reader = shard.prepare(1, check("a", version)).await;
        shard.pass(500).await;
        let (mut get, mut scan) = (shard.send_get("a"), shard.send_scan(v1::Scan::default()));
        assert!(!shard.get("b").await.found, "other keys do not wait");
        shard.pass(500).await;
        assert!(get.is_waiting() && scan.is_waiting());
        shard.commit(reader).await;
        assert!(!get.result::<v1::GetReply>().await.unwrap().found);
        assert!(scan.result::<v1::ScanReply>().await.unwrap().items.is_empty());
    });
}

#[test]
fn absence_check_conflicts_with_a_range_lock_taken_before_the_key_expired() {
    run(async |shard| {
        shard.write(put_for("a", 500)).await;
        let scanner = shard.lock_all(1).await;
        shard.pass(500).await;
        let outcome =
            shard.step(vec![Operation::check("a".into(), 0)], Step::Prepare(shard.transaction(2))).await;
        assert_eq!(outcome, Outcome::Locked(scanner));
    });
}

#[test]
fn lock_taken_after_the_key_expired_delays_no_read() {
    run(async |shard| {
        shard.write(put_for("a", 100)).await;
        shard.pass(100).await;
        shard.prepare(1, check("a", 0)).await;
        shard.prepare(2, check("a", 0)).await;
        assert!(!shard.get("a").await.found);
    });
}

#[test]
fn range_check_and_atomic_read_evaluate_expiry_at_lock_time() {
    run(async |shard| {
        shard.write_all(vec![put_for("a", 500), put_with("b", Expiry::At { at_ms: 1 })]).await.unwrap();
        let first = shard.lock_all(1).await;
        shard.pass(500).await;
        let second = shard.lock_all(2).await;
        assert_eq!(shard.count_for(first).await.ok(), Some(1));
        assert!(shard.count_for(second).await.is_err(), "it must retry after the first");

        let (responder, gets) = shard.responder();
        let operations = vec![operation("a", Action::Get)];
        let write = Write {
            operations,
            request_id: v1::RequestId::default(),
            is_batch: true,
            transaction: 1,
            fingerprint: None,
        };
        shard.replica(|replica| replica.replier().reply_to_gets(write, responder));
        assert!(gets.result::<v1::BatchReply>().await.unwrap().results[0].existed);

        shard.commit(first).await;
        assert_eq!(shard.count_for(second).await.ok(), Some(0));
    });
}

#[test]
fn snapshot_evaluates_expiry_at_its_freeze() {
    run(async |shard| {
        shard.write_all(vec![put_for("a", 100), put_for("b", 500)]).await.unwrap();
        shard.pass(100).await;
        let freezer = shard.transaction(1);
        shard.step(Vec::new(), Step::Freeze(freezer)).await;
        shard.pass(500).await;
        let mut get = shard.send_get("b");
        shard.pass(100).await;
        let page =
            shard.scan(v1::Scan { scan_id: 9, of_moment: true, keep: true, ..v1::Scan::default() }).await;
        assert_eq!((keys_of(&page), get.is_waiting()), (vec!["b"], true));
        shard.commit(freezer).await;
        assert!(!get.result::<v1::GetReply>().await.unwrap().found);
    });
}

#[test]
fn prepared_touch_commits_after_the_deadline() {
    run(async |shard| {
        shard.start_sweeper();
        shard.write(put_for("a", 500)).await;
        let toucher = shard.prepare(1, operation("a", Action::Touch { ttl_ms: Some(60_000) })).await;
        shard.pass(2_000).await;
        let committed_ms = shard.now_ms();
        shard.commit(toucher).await;
        assert_eq!(shard.deadline("a").await, Some(committed_ms + 60_000));
    });
}

/// The client got its acknowledgement when the coordinator decided, long before this shard commits.
#[test]
fn delayed_commit_does_not_extend_a_ttl() {
    run(async |shard| {
        let writer = shard.prepare(1, put_for("a", 500)).await;
        let decided_ms = shard.now_ms() + 10;
        shard.pass(300).await;
        shard.commit_at(writer, version_at(decided_ms)).await;
        assert_eq!(shard.deadline("a").await, Some(decided_ms + 500));
    });
}

#[test]
fn prepared_add_keeps_a_deadline_that_passes_before_the_commit() {
    run(async |shard| {
        shard.start_sweeper();
        shard.write(put_for("a", 500)).await;
        let adder = shard.prepare(1, add("a", HOUR_MS)).await;
        shard.pass(2_000).await;
        shard.commit(adder).await;
        assert!(!shard.get("a").await.found);
        shard.pass(2_000).await;
        assert_eq!(shard.stored().await, 0);
    });
}

#[test]
fn ttl_of_a_blocked_put_counts_from_when_it_is_applied() {
    run(async |shard| {
        let holder = shard.prepare(1, put("a")).await;
        let blocked = shard.send_write(v1::RequestId::default(), vec![put_for("a", 1_000)]);
        shard.pass(3_000).await;
        let unlocked_ms = shard.now_ms();
        shard.commit(holder).await;
        blocked.result::<v1::BatchReply>().await.unwrap();
        assert_eq!(shard.deadline("a").await, Some(unlocked_ms + 1_000));
    });
}

#[test]
fn get_in_a_write_batch_sees_an_expired_key_only_while_an_older_lock_is_held() {
    run(async |shard| {
        let version = shard.write(put_for("a", 500)).await.version;
        let reader = shard.prepare(1, check("a", version)).await;
        shard.pass(500).await;
        let mut get = shard.send_get("a");
        let batch = || shard.write_all(vec![put("b"), operation("a", Action::Get)]);
        assert!(batch().await.unwrap()[1].existed);
        assert!(get.is_waiting());
        shard.commit(reader).await;
        assert!(!batch().await.unwrap()[1].existed);
    });
}

#[test]
fn range_lock_taken_after_the_key_expired_does_not_delay_the_sweep() {
    run(async |shard| {
        shard.write_all(vec![put_for("a", 100), put("b")]).await.unwrap();
        shard.pass(100).await;
        let scanner = shard.lock_all(1).await;
        assert_eq!(shard.count_for(scanner).await.ok(), Some(1));
        shard.start_sweeper();
        shard.pass(500).await;
        assert_eq!((shard.stored().await, shard.count_for(scanner).await.ok()), (1, Some(1)));
    });
}
