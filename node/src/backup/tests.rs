//! Tests of fences and exports on the leader of one shard.

use std::future::{pending, ready};

use futures_util::future::join;
use krita_node_api::request::Action;
use krita_node_machine::command::history::HistoryStep;
use krita_node_meta::Command;
use krita_node_meta::testing::apply;
use krita_node_replica::replica::proposer::KeyClaim;
use krita_proto::error::ErrorCode;

use super::*;
use crate::expiry::tests::{Pending, SHARD, TIMEOUT, operation};
use crate::writes::testing::{Leader, batch_of, key_in, run};

async fn demote(leader: &Leader) {
    let record = v1::MetaStandby {
        mode: v1::ClusterMode::Demoted.into(),
        revision: 1,
        epoch: 5,
        ..Default::default()
    };
    leader.change_metadata(|state| assert!(apply(state, &Command::Standby(record)).is_ok()));
    let service = BackupService::new(&leader.shard.context.handles(), leader.stages.admission.clone());
    let deadline = leader.shard.stamp().now + TIMEOUT;
    service
        .serve(SHARD, RecordKey::default(), ShardStep::Fence { epoch: 5 }, deadline, pending())
        .await
        .unwrap();
}

fn put(leader: &Leader) -> Pending {
    leader.submit(batch_of(vec![operation(key_in(1, 0), Action::Put("1".into()))]), KeyClaim::Done)
}

async fn error(pending: Pending) -> ErrorCode {
    pending.result::<v1::BatchReply>().await.unwrap_err().error_code()
}

#[test]
fn fenced_shard_admits_no_write_even_with_outdated_metadata() {
    run(async |leader| {
        demote(&leader).await;
        assert_eq!(error(put(&leader)).await, ErrorCode::PermissionDenied);
        leader.change_metadata(|_| {});
        assert_eq!(error(put(&leader)).await, ErrorCode::Unavailable);
    });
}

#[test]
fn write_that_waits_for_a_lock_does_not_commit_after_the_fence() {
    run(async |leader| {
        // The prepare is in flight, so the put is admitted, and finds the lock only in the state machine.
        let prepare = leader.shard.prepare(1, operation(key_in(1, 0), Action::Delete));
        let (transaction, [pending]) = join(prepare, async { [put(&leader)] }).await;
        demote(&leader).await;
        leader.shard.commit(transaction).await;
        assert_eq!(error(pending).await, ErrorCode::Unavailable);
    });
}

#[test]
fn base_waits_until_the_history_has_records_even_with_outdated_metadata() {
    run(async |leader| {
        let service = BackupService::new(&leader.shard.context.handles(), leader.stages.admission.clone());
        let deadline = || leader.shard.stamp().now + TIMEOUT;
        let commit = async |step| {
            let outcome = service.leader.propose(
                SHARD,
                Default::default(),
                Vec::new(),
                Step::History(step),
                deadline(),
            );
            assert_eq!(outcome.unwrap().await.unwrap().unwrap(), Outcome::Finished);
        };
        let export = async |is_archived| {
            let reply = service.serve(
                SHARD,
                RecordKey::default(),
                ShardStep::ReadRecords,
                deadline(),
                ready(Ok(is_archived)),
            );
            reply.await.map(drop).map_err(|failure| failure.code)
        };
        leader.change_metadata(|_| {});
        commit(HistoryStep::Record(vec![Default::default()])).await;
        assert_eq!(export(false).await, Ok(()));
        assert_eq!(export(true).await, Err(ErrorCode::Unavailable));
        commit(HistoryStep::ArchiveReceipts).await;
        assert_eq!(export(true).await, Ok(()));
    });
}
