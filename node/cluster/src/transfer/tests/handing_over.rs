//! What a transfer waits for before it seals, and before it removes an emptied shard.

use futures_util::FutureExt as _;
use krita_json::Path;
use krita_node_machine::command::step::Decision;
use krita_node_machine::indexes::{Definition, IndexId};
use krita_node_metadata::NamedIndex;
use krita_node_shard::peers::free_space::FreeSpace;
use krita_node_shard::replica::transfer::NewLocks;
use krita_runtime::Notify;

use super::*;

impl Fixture {
    /// Prepares a put, which keeps the source from sealing its key.
    pub(super) async fn lock(&self, shard: u32, key: Bytes) -> TransactionId {
        let transaction = self.transaction();
        let outcome =
            self.step(shard, ClientRequest::default(), vec![put(key, "")], Step::Prepare(transaction)).await;
        assert!(matches!(outcome, Some(Outcome::Prepared { .. })));
        transaction
    }

    pub(super) async fn unlock(&self, shard: u32, transaction: TransactionId) {
        let step = Step::Finish { transaction, decision: Decision::Abort };
        self.step(shard, ClientRequest::default(), Vec::new(), step).await.unwrap();
    }

    fn is_draining(&self, shard: u32) -> bool {
        self.replica(shard, |replica| replica.transfer.is_draining(NewLocks::Span, self.now()))
    }
}

#[test]
fn source_stops_draining_locks_after_one_second_and_retries_later() {
    run(async |fixture| {
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.is_draining(1)).await;
        fixture.sleep(SECOND).await;
        assert_eq!((fixture.is_draining(1), &*fixture.phase(1)), (false, "waiting for locks"));
        fixture.sleep(SECOND).await;
        assert!(!fixture.is_draining(1) && !fixture.is_draining(2) && !fixture.is_sealed(1));
        fixture.unlock(1, transaction).await;
        assert_eq!(fixture.end_of(job).await, JobState::Done);
        assert!(!fixture.is_draining(1) && !fixture.is_draining(2));
    });
}

#[test]
fn the_source_does_not_seal_while_the_target_is_frozen() {
    run(async |fixture| {
        let transaction = fixture.transaction();
        let request = ClientRequest { scope: Some(HashRange::of_slice(2, 2)), ..Default::default() };
        fixture.step(2, request, Vec::new(), Step::Freeze(transaction)).await.unwrap();
        let job = fixture.shift(1, QUARTER);
        fixture.sleep(5 * SECOND).await;
        assert_eq!(fixture.owner(&moving_key()), Some(1));
        fixture.unlock(2, transaction).await;
        assert_eq!(fixture.end_of(job).await, JobState::Done);
    });
}

#[test]
fn the_source_does_not_seal_before_the_target_has_its_indexes() {
    run(async |fixture| {
        fixture.fill(100).await;
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        fixture.hides_indexes.set(true);
        let definition = Definition::with_text_terms(IndexId(0), "a/".into(), Path::new(["f"]).unwrap());
        let index = NamedIndex { name: "f".into(), definition };
        fixture.change_metadata(|state| assert!(state.indexes.create(&index).is_ok()));
        fixture.wait_until(|| fixture.phase(1) == "waiting for indexes").await;
        fixture.unlock(1, transaction).await;
        fixture.sleep(10 * SECOND).await;
        assert_eq!(fixture.owner(&moving_key()), Some(1));
        fixture.hides_indexes.set(false);
        assert_eq!(fixture.end_of(job).await, JobState::Done);
    });
}

#[test]
fn the_seal_wakes_waiting_requests() {
    run(async |fixture| {
        let wake = Notify::new();
        let _subscription =
            fixture.replica(1, |replica| replica.subscriptions().subscribe(moving_key(), wake.clone()));
        fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.owner(&moving_key()) == Some(2)).await;
        assert!(wake.notified().now_or_never().is_some());
    });
}

#[test]
fn the_map_changes_directly_after_the_take_over() {
    run(async |fixture| {
        fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.owner(&moving_key()) == Some(2)).await;
        fixture.sleep(20 * MILLISECOND).await;
        assert_eq!(fixture.state().map().shard_at(QUARTER), ShardNumber(2));
    });
}

#[test]
fn an_emptied_shard_stays_until_its_decisions_are_forgotten() {
    run(async |fixture| {
        let transaction = fixture.transaction();
        let decide = Step::Decide { transaction, others: vec![ShardNumber(2)], above: 0 };
        fixture.step(1, ClientRequest::default(), vec![put(moving_key(), "")], decide).await.unwrap();
        assert_eq!(fixture.end_of(fixture.merge(1)).await, JobState::Done);
        fixture.sleep(10 * SECOND).await;
        assert!(!fixture.state().map().is_removed(ShardNumber(1)));
        fixture.step(1, ClientRequest::default(), Vec::new(), Step::Forget(vec![transaction])).await.unwrap();
        fixture.wait_until(|| fixture.state().map().is_removed(ShardNumber(1))).await;
    });
}

#[test]
fn a_transfer_needs_disk_space_to_start_and_to_continue() {
    run(async |fixture| {
        fixture.fill(500).await;
        let reserve_bytes = fixture.context.node.config().disk_reserve_bytes;
        let set_free = |bytes| {
            fixture
                .context
                .peers
                .set_own_space(FreeSpace { free_bytes: reserve_bytes + bytes, ..FreeSpace::default() });
        };
        set_free(100);
        let job = fixture.merge(1);
        assert_eq!(fixture.end_of(job).await, JobState::Failed);
        assert!(
            fixture.stored(2).await.keys().all(|key| fixture.owner(key) == Some(2)),
            "nothing was imported"
        );

        set_free(1 << 30);
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.merge(1);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        set_free(0);
        assert_eq!(fixture.end_of(job).await, JobState::Failed);
        fixture.unlock(1, transaction).await;
        fixture.assert_intact(1).await;
        fixture.assert_intact(2).await;
    });
}
