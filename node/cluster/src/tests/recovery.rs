//! The safety checks of a forced recovery.

use std::rc::Rc;

use krita_node_metadata::NodeNumber;
use krita_node_metadata::recovery::Recovery;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_raft::Index;

use super::{Fixture, run};
use crate::meta_service::MetaService;
use crate::recovery::ShardRecovery;

/// Recovers shard 0 of three nodes, with a request whose last index is off by `index_error`. Returns the error, and
/// how many voters the group has afterwards.
async fn recover(fixture: &Fixture, lost: &[u32], index_error: u64) -> (Option<ErrorCode>, usize) {
    fixture.lead(3).await;
    let (replica, last) = fixture
        .replicas
        .inspect(ShardNumber(0), |replica| (replica.id(), replica.raft().status().last))
        .unwrap();
    let lost_nodes = lost.iter().copied().map(NodeNumber).collect();
    let request = Recovery { replica, last_index: Index(last.0 + index_error), lost_nodes };
    let recovery = ShardRecovery::new(&fixture.handles(), Rc::new(MetaService::new(&fixture.handles())));
    let result = recovery.recover(&fixture.host, ShardNumber(0), &request, fixture.deadline()).await;
    let voters = fixture
        .replicas
        .inspect(ShardNumber(0), |replica| replica.raft().configuration().voters.len())
        .unwrap();
    (result.err().map(|failure| failure.code), voters)
}

#[test]
fn a_shard_that_still_has_a_quorum_is_not_recovered() {
    run(async |fixture| assert_eq!(recover(&fixture, &[3], 0).await, (Some(ErrorCode::InvalidArgument), 3)));
}

#[test]
fn a_replica_that_changed_since_its_inspection_is_not_recovered() {
    run(async |fixture| {
        assert_eq!(recover(&fixture, &[2, 3], 1).await, (Some(ErrorCode::InvalidArgument), 3))
    });
}

#[test]
fn lost_nodes_are_not_retired_before_the_survivor_leads() {
    run(async |fixture| {
        // No task persists the replica's output, so it never becomes the leader.
        assert_eq!(recover(&fixture, &[2, 3], 0).await, (Some(ErrorCode::Unavailable), 1));
        assert_eq!(fixture.host.proposals.get(), 0);
    });
}
