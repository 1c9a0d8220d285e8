//! Leader changes, cancellations, full disks and forced recoveries during a transfer.

use krita_engine::Headroom;
use krita_node_machine::command::transfer::{ImportBatch, TransferAction, TransferId, TransferStep};
use krita_node_metadata::planner::preconditions::NO_SPACE;
use krita_node_shard::peers::free_space::FreeSpace;
use krita_proto::error::ErrorCode;
use krita_raft::Index;

use super::*;
use crate::transfer::cursor::Cursor;
use crate::transfer::remote::Remote;

impl Fixture {
    /// Commits a step that no component has ordered.
    pub(super) async fn force(&self, shard: u32, job: JobNumber, action: TransferAction) {
        let step = Step::Transfer(TransferStep {
            id: TransferId(job.0),
            shard: ShardNumber(shard),
            slice_count: 2,
            action,
        });
        assert_eq!(
            self.step(shard, ClientRequest::default(), Vec::new(), step).await,
            Some(Outcome::Finished)
        );
    }

    /// Starts a boundary shift whose target has accepted the range and stores this cursor.
    async fn shift_from(&self, cursor: Cursor) -> JobNumber {
        self.meta_led_from.set(self.now() + SECOND);
        let job = self.shift(1, QUARTER);
        self.force(2, job, TransferAction::Accept(HashRange::new(QUARTER, HALF - 1).unwrap())).await;
        self.force(2, job, ImportBatch::default().finish(0, cursor.encode()).0).await;
        job
    }

    /// Starts a merge that lacks disk space, and returns as soon as it is being cancelled.
    async fn merge_without_space(&self) -> JobNumber {
        let free_bytes = self.context.node.config().disk_reserve_bytes;
        self.context.peers.set_own_space(FreeSpace { free_bytes, ..FreeSpace::default() });
        let job = self.merge(1);
        while self.job(job).state == JobState::Running {
            self.sleep(MILLISECOND / 10).await;
        }
        assert_eq!(self.job(job).state, JobState::Cancelling);
        job
    }

    /// Gives a shard the term that follows a forced recovery.
    pub(super) async fn recover(&self, shard: u32) {
        self.replica(shard, |replica| {
            let (now, last) = (raft_time(self.now()), replica.raft().last_index());
            replica.raft_mut().step_down(now);
            replica.raft_mut().recover_alone(now, last).unwrap();
        });
        self.sleep(SECOND).await;
    }
}

#[test]
fn transfer_survives_leader_changes_before_and_after_every_step() {
    run(async |fixture| {
        fixture.fill(1_200).await;
        fixture.fault.set(Fault::Elections);
        let job = fixture.shift(1, QUARTER);
        fixture.write_during(job, 1_200, 20 * MILLISECOND).await;
        assert_eq!(fixture.job(job).state, JobState::Done);
        fixture.assert_intact(1).await;
        fixture.assert_intact(2).await;
    });
}

#[test]
fn a_cancelled_transfer_leaves_both_shards_as_they_were() {
    run(async |fixture| {
        fixture.fill(600).await;
        fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        fixture.fault.set(Fault::Elections);
        fixture.cancel(job);
        assert_eq!(fixture.end_of(job).await, JobState::Cancelled);
        assert_eq!(fixture.owner(&moving_key()), Some(1));
        fixture.assert_intact(1).await;
        fixture.assert_intact(2).await;
    });
}

#[test]
fn transfer_completes_if_it_is_cancelled_after_the_seal() {
    run(async |fixture| {
        fixture.fill(100).await;
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        fixture.fault.set(Fault::Lost(2));
        fixture.unlock(1, transaction).await;
        fixture.wait_until(|| fixture.is_sealed(1)).await;
        fixture.cancel(job);
        fixture.sleep(2 * SECOND).await;
        fixture.fault.set(Fault::None);
        assert_eq!(fixture.end_of(job).await, JobState::Done);
        fixture.assert_intact(2).await;
    });
}

#[test]
fn a_deposed_leader_does_not_continue_the_cursor_of_its_successor() {
    run(async |fixture| {
        fixture.fill(100).await;
        let term = fixture.replica(1, |replica| replica.raft().term());
        fixture.shift_from(Cursor::start(Term(term.0 + 1), Index(1_000))).await;
        fixture.sleep(5 * SECOND).await;
        assert!(matches!(fixture.ownership(2).stage(), Stage::Importing(incoming) if incoming.imports == 1));
    });
}

#[test]
fn a_full_target_rejects_imports_before_the_seal() {
    run(async |fixture| {
        let cursor = Cursor::start(Term(1), Index(1));
        let job = fixture.shift_from(cursor.clone()).await;
        fixture.context.peers.set_own_space(FreeSpace { headroom: Headroom::Full, free_bytes: 0 });
        let (import, puts) = ImportBatch::default().finish(1, cursor.encode());
        let target = Remote { host: &fixture, shard: ShardNumber(2), id: TransferId(job.0) };
        assert_eq!(target.commit(2, import, puts).await.unwrap_err().code, ErrorCode::ResourceExhausted);
    });
}

#[test]
fn a_sealed_range_is_handed_over_to_a_full_target() {
    run(async |fixture| {
        fixture.fill(100).await;
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        fixture.fault.set(Fault::Lost(2));
        fixture.unlock(1, transaction).await;
        fixture.wait_until(|| fixture.is_sealed(1)).await;
        fixture.context.peers.set_own_space(FreeSpace { headroom: Headroom::Full, free_bytes: 0 });
        fixture.fault.set(Fault::None);
        assert_eq!(fixture.end_of(job).await, JobState::Done);
        fixture.assert_intact(2).await;
    });
}

#[test]
fn a_failed_transfer_keeps_its_reason_when_shard_0_changes_leader() {
    run(async |fixture| {
        fixture.fill(100).await;
        let job = fixture.merge_without_space().await;
        fixture.depose_all();
        assert_eq!(fixture.end_of(job).await, JobState::Failed);
        assert_eq!(fixture.job(job).failure, NO_SPACE);
    });
}

#[test]
fn a_forced_recovery_of_the_source_cancels_the_copy() {
    run(async |fixture| {
        fixture.fill(100).await;
        let transaction = fixture.lock(1, moving_key()).await;
        let job = fixture.shift(1, QUARTER);
        fixture.wait_until(|| fixture.phase(1) == "waiting for locks").await;
        fixture.recover(1).await;
        fixture.unlock(1, transaction).await;
        assert_eq!(fixture.end_of(job).await, JobState::Failed);
        fixture.assert_intact(1).await;
        fixture.assert_intact(2).await;
    });
}
