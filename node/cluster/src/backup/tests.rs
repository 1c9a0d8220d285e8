//! Tests of fences and exports on the leader of one shard.

use std::future::{pending, ready};

use futures_util::future::join;
use krita_json::Uniqueness;
use krita_node_features::expiry::testing::{Pending, SHARD, TIMEOUT, operation};
use krita_node_features::writes::testing::{Leader, batch_of, key_in, run};
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::indexes::Definition;
use krita_node_metadata::testing::apply;
use krita_node_metadata::{Command, NamedIndex};
use krita_node_request::validated::Action;
use krita_proto::error::ErrorCode;
use krita_proto::v1::IdempotencyClaim;

use super::*;

async fn demote(leader: &Leader) {
    fence_after(leader, &[]).await.unwrap();
}

/// Fences the shard under metadata that has these changes, and then a demotion.
async fn fence_after(leader: &Leader, changes: &[Command]) -> Result<(), ErrorCode> {
    let record = v1::MetaStandby {
        mode: v1::ClusterMode::Demoted.into(),
        revision: 1,
        epoch: 5,
        ..Default::default()
    };
    leader.change_metadata(|state| {
        assert!(changes.iter().chain([&Command::Standby(record)]).all(|it| apply(state, it).is_ok()));
    });
    let service = BackupService::new(&leader.shard.context.handles(), leader.stages.write_rules.clone());
    let deadline = leader.shard.stamp().now + TIMEOUT;
    let reply =
        service.serve(SHARD, RecordKey::default(), ShardStep::Fence { epoch: 5 }, deadline, pending());
    reply.await.map(drop).map_err(|failure| failure.code)
}

fn put(leader: &Leader) -> Pending {
    leader.submit(batch_of(vec![operation(key_in(1, 0), Action::Put("1".into()))]), IdempotencyClaim::Claimed)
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
fn fence_waits_until_the_shard_has_dropped_a_unique_index() {
    run(async |leader| {
        let wire = v1::MetaIndex { id: 5, name: "n".into(), field: vec!["n".into()], ..Default::default() };
        let index = NamedIndex::from_wire(v1::MetaIndex { instant_terms: true, ..wire }).unwrap();
        let unique = Definition { unique: Uniqueness::Global, ..index.definition.clone() };
        let id = unique.id;
        leader.shard.step(Vec::new(), Step::Index(IndexStep::Add(unique))).await;
        let changes = [Command::CreateIndex(index), Command::DropIndex(id)];
        assert_eq!(fence_after(&leader, &changes[..1]).await, Ok(()));
        assert_eq!(fence_after(&leader, &changes).await, Err(ErrorCode::Unavailable));
        leader.shard.step(Vec::new(), Step::Index(IndexStep::Drop(id))).await;
        assert_eq!(fence_after(&leader, &changes).await, Ok(()));
    });
}

#[test]
fn base_waits_until_the_history_has_records_even_with_outdated_metadata() {
    run(async |leader| {
        let service = BackupService::new(&leader.shard.context.handles(), leader.stages.write_rules.clone());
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
        commit(HistoryStep::ArchiveRecords).await;
        assert_eq!(export(true).await, Ok(()));
    });
}
