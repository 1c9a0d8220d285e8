//! Forced recoveries that discard steps of a transfer. No reset may delete the only copy of a range.

use krita_node_machine::command::PutValue;
use krita_node_machine::command::transfer::{
    ImportBatch, KeyState, Outgoing, TransferAction, TransferId, TransferStep,
};
use krita_node_machine::ownership::journal::JournalPosition;
use krita_raft::Index;

use super::*;
use crate::transfer::cursor::Cursor;

fn moving_range() -> HashRange {
    HashRange::new(QUARTER, HALF - 1).unwrap()
}

impl Fixture {
    /// Starts a shift, and stops the driver before the shards see any of it.
    fn undriven_shift(&self) -> JobNumber {
        self.meta_led_from.set(self.now() + 3_600 * SECOND);
        self.shift(1, QUARTER)
    }

    fn switch(&self, job: JobNumber) {
        let switch = Command::SwitchRing { job, expected: self.job(job).version, at_ms: 1 };
        self.change_metadata(|state| apply(state, &switch)).unwrap();
    }

    /// Creates a boundary shift that has ended in shard 0, and whose steps both shards have lost.
    fn lost_shift(&self) -> JobNumber {
        let job = self.undriven_shift();
        self.switch(job);
        self.change_metadata(|state| meta::testing::end(state, job, JobState::Done)).unwrap();
        job
    }

    /// Sets up a shift whose target has imported a key, but has lost the later batch that deleted the key. The source
    /// has since trimmed its journal and sealed the range.
    async fn sealed_shift_with_a_lost_delete(&self) -> JobNumber {
        self.fill(100).await;
        self.write(Operation::delete(moving_key(), Condition::None)).await;
        let job = self.undriven_shift();
        self.fault.set(Fault::Lost(2));
        self.force(1, job, TransferAction::Offer(Outgoing { range: moving_range(), target: ShardNumber(2) }))
            .await;
        self.force(1, job, TransferAction::TrimJournal(JournalPosition { index: u64::MAX, ordinal: 0 }))
            .await;
        self.force(1, job, TransferAction::Seal).await;
        self.force(2, job, TransferAction::Accept(moving_range())).await;
        let (mut batch, old) = (ImportBatch::default(), PutValue::new(&moving_key(), "deleted".into()));
        batch.put(moving_key(), old.value, old.checksum, KeyState { version: 1, deadline: Deadline::NONE });
        let (action, puts) = batch.finish(0, Cursor::start(Term(1), Index(0)).encode());
        let step = Step::Transfer(TransferStep {
            id: TransferId(job.0),
            shard: ShardNumber(2),
            slice_count: 2,
            action,
        });
        assert_eq!(self.step(2, ClientRequest::default(), puts, step).await, Some(Outcome::Finished));
        self.fault.set(Fault::None);
        job
    }

    async fn drive_to_the_end(&self, job: JobNumber) -> JobState {
        self.meta_led_from.set(self.now());
        let state = self.end_of(job).await;
        self.assert_intact(1).await;
        self.assert_intact(2).await;
        state
    }

    /// Recovers both shards, and asserts that they keep their keys and report the conflict.
    async fn assert_recovery_changes_nothing(&self) {
        let before = (self.owner(&moving_key()), self.stored(1).await, self.stored(2).await);
        self.recover(1).await;
        self.recover(2).await;
        self.sleep(10 * SECOND).await;
        assert_eq!((self.owner(&moving_key()), self.stored(1).await, self.stored(2).await), before);
        for shard in [1, 2] {
            assert!(self.replica(shard, |replica| replica.transfer.ownership_problem()).is_some());
        }
    }
}

#[test]
fn target_keeps_its_range_if_shard_0_loses_the_transfer() {
    run(async |fixture| {
        fixture.fill(100).await;
        let before = MetaState::clone(&fixture.state());
        assert_eq!(fixture.end_of(fixture.shift(1, QUARTER)).await, JobState::Done);
        // The repair jobs after a recovery reuse the job numbers.
        fixture.change_metadata(|state| {
            *state = before;
            state.jobs_numbered = 5;
        });
        fixture.assert_recovery_changes_nothing().await;
    });
}

#[test]
fn source_keeps_its_range_if_both_shards_lose_the_transfer() {
    run(async |fixture| {
        fixture.fill(100).await;
        fixture.lost_shift();
        fixture.assert_recovery_changes_nothing().await;
    });
}

#[test]
fn a_recovered_source_purges_a_range_that_the_target_owns() {
    run(async |fixture| {
        fixture.fill(100).await;
        let job = fixture.lost_shift();
        fixture.force(2, job, TransferAction::Reset(HashRange::new(QUARTER, u64::MAX))).await;
        fixture.recover(1).await;
        fixture.wait_until(|| !fixture.ownership(1).is_plain()).await;
        fixture.assert_intact(1).await;
    });
}

#[test]
fn a_recovered_target_serves_a_range_that_no_other_shard_has() {
    run(async |fixture| {
        let job = fixture.lost_shift();
        fixture.force(1, job, TransferAction::Reset(HashRange::new(0, QUARTER - 1))).await;
        fixture.recover(2).await;
        fixture.wait_until(|| fixture.owner(&moving_key()) == Some(2)).await;
    });
}

#[test]
fn transfer_is_repeated_if_both_shards_lose_it_after_the_map_switch() {
    run(async |fixture| {
        fixture.fill(100).await;
        let job = fixture.undriven_shift();
        fixture.switch(job);
        assert_eq!(fixture.drive_to_the_end(job).await, JobState::Done);
    });
}

#[test]
fn transfer_is_repeated_if_the_recovered_source_cancels_it_after_the_map_switch() {
    run(async |fixture| {
        fixture.fill(100).await;
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        fixture.switch(job);
        fixture.recover(1).await;
        fixture.unlock(1, transaction).await;
        assert_eq!(fixture.drive_to_the_end(job).await, JobState::Done);
    });
}

#[test]
fn sealed_range_returns_to_its_source_if_the_target_loses_an_imported_delete() {
    run(async |fixture| {
        let job = fixture.sealed_shift_with_a_lost_delete().await;
        assert_eq!(fixture.drive_to_the_end(job).await, JobState::Failed);
    });
}

#[test]
fn deleted_key_does_not_reappear_when_a_range_is_copied_again_after_recovery() {
    run(async |fixture| {
        let job = fixture.sealed_shift_with_a_lost_delete().await;
        fixture.switch(job);
        assert_eq!(fixture.drive_to_the_end(job).await, JobState::Done);
    });
}

#[test]
fn a_merged_shard_is_not_removed_while_it_has_the_only_copy() {
    run(async |fixture| {
        fixture.meta_led_from.set(fixture.now() + 3_600 * SECOND);
        let job = fixture.merge(1);
        let range = HashRange::of_slice(1, 2);
        fixture.force(1, job, TransferAction::Offer(Outgoing { range, target: ShardNumber(2) })).await;
        fixture.force(1, job, TransferAction::Seal).await;
        fixture.switch(job);
        fixture.change_metadata(|state| meta::testing::end(state, job, JobState::Done)).unwrap();
        fixture.meta_led_from.set(fixture.now());
        fixture.sleep(10 * SECOND).await;
        assert!(!fixture.state().map().is_removed(ShardNumber(1)));
    });
}
