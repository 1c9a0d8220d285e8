//! Tests of creating the group of a new shard and deleting the replicas of a removed one. This is node 1 of three.

use krita_node_metadata::testing::{end, remove, resharding_state, split_at};
use krita_node_metadata::{
    JobNumber, JobState, NodeNumber, Replica as MapReplica, Role, ShardNumber, replica_id,
};
use krita_node_shard::replica::Replica;
use krita_node_shard::replication::Replication;
use krita_raft::ReplicaId;

use super::*;
use crate::groups::ShardGroups;

/// The shard that the split creates. Its log is on core 0.
const NEW: u32 = 3;

/// A fake leader of shard 0 that reports this applied index; `None` makes it unreachable.
struct Leader(Option<u64>);

impl ShardRequests for Leader {
    async fn send_request<M: RequestMessage + Clone + Into<krita_node_request::message::Message>>(
        &self,
        _: &M,
    ) -> Result<M::Reply, Failure> {
        let applied_index = self.0.ok_or_else(|| Failure::unavailable("no leader"))?;
        let state = Some(v1::MetaSnapshot { applied_index, ..Default::default() });
        Ok(Message::decode(&v1::ClusterReadReply { state, ..Default::default() }.encode_to_vec()[..])
            .unwrap())
    }

    async fn advance_versions(
        &self,
        _: (ShardNumber, HashRange),
        _: u64,
        _: Duration,
    ) -> Result<(), Failure> {
        unreachable!("the groups advance no versions")
    }
}

fn id(node: u32, generation: u32) -> ReplicaId {
    replica_id(ShardNumber(NEW), NodeNumber(node), generation)
}

/// Starts the component, and returns a state in which job 1 splits shard 1 to `node`.
async fn start(fixture: &Fixture, leader: Leader, node: u32) -> MetaState {
    fixture.serve(3).await;
    let replication = Replication::new(&fixture.handles(), fixture.opener.clone());
    fixture.spawn(ShardGroups::new(&fixture.handles(), replication.membership, leader).run());
    let mut state = resharding_state(MetaState::clone(&fixture.cluster(3).state));
    split_at(&mut state, 1, 100, node).unwrap();
    state
}

/// Lets the core act on a state, and returns whether its replica of the new shard is that shard's only voter.
async fn follow(fixture: &Fixture, state: &MetaState) -> Option<bool> {
    if let Some(serving) = fixture.replicas.serving_mut().as_mut() {
        serving.cluster = Arc::new(serving.cluster.with_state(&Arc::new(state.clone())).unwrap());
    }
    fixture.pass_seconds(2).await;
    fixture
        .replicas
        .inspect(ShardNumber(NEW), |replica: &Replica| replica.raft().configuration().is_sole_voter(id(1, 0)))
}

#[test]
fn first_replica_of_a_new_shard_is_its_only_voter() {
    run(async |fixture| {
        let state = start(&fixture, Leader(Some(0)), 1).await;
        assert_eq!(follow(&fixture, &state).await, Some(true));
    });
}

#[test]
fn only_the_assigned_node_creates_the_first_replica_of_a_new_shard() {
    run(async |fixture| {
        let state = start(&fixture, Leader(Some(0)), 2).await;
        assert_eq!(follow(&fixture, &state).await, None);
    });
}

#[test]
fn no_group_is_created_until_the_leader_confirms_the_shard_map() {
    run(async |fixture| {
        let state = start(&fixture, Leader(None), 1).await;
        assert_eq!(follow(&fixture, &state).await, None);
    });
}

/// An older copy of the data directory has no record of the replica, and replays the log of shard 0.
#[test]
fn replayed_split_creates_no_second_group() {
    run(async |fixture| {
        let mut state = start(&fixture, Leader(Some(1_000)), 1).await;
        assert_eq!(follow(&fixture, &state).await, None);
        let replicas = vec![MapReplica { id: id(1, 0), role: Role::Voter }];
        let changed =
            Command::RecordConfiguration { shard: ShardNumber(NEW), configuration_index: 2, replicas };
        state.apply(1_000, &changed).unwrap();
        assert_eq!(follow(&fixture, &state).await, None);
    });
}

#[test]
fn first_replica_is_created_only_once() {
    run(async |fixture| {
        let mut state = start(&fixture, Leader(Some(0)), 1).await;
        assert_eq!(follow(&fixture, &state).await, Some(true));
        fixture.replicas.serving_mut().as_mut().unwrap().replicas.remove(ShardNumber(NEW));
        fixture.store().remove_shard(ShardId(NEW)).await.unwrap();
        state.pass(1_000);
        assert_eq!(follow(&fixture, &state).await, None);
    });
}

#[test]
fn replica_of_a_removed_shard_is_deleted() {
    run(async |fixture| {
        let mut state = start(&fixture, Leader(Some(0)), 1).await;
        assert_eq!(follow(&fixture, &state).await, Some(true));
        end(&mut state, JobNumber(1), JobState::Cancelled).unwrap();
        assert_eq!(follow(&fixture, &state).await, Some(true));
        remove(&mut state, NEW).unwrap();
        assert_eq!(follow(&fixture, &state).await, None);
        assert_eq!(fixture.store().shards().len(), 3, "shards 0, 1 and 2 remain");
    });
}
