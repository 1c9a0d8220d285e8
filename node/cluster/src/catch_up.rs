//! Decides whether this node has caught up since it started, for `/readyz?caught_up`. Each core has its own copy.
//!
//! An orchestrator stops the next node of a rolling upgrade as soon as this one is ready. That interrupts a shard
//! unless this node's replica is up to date, or has been rebuilt if the node lost its disk. A follower cannot tell how
//! far behind it is, so the check asks the leaders.
//!
//! The first success is final: a node that lags later can still serve requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::{MemberState, MetaState, NodeNumber};
use krita_node_request::core_messages::NodeRequest;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_proto::v1;
use krita_runtime::{CoreId, join_all};

use crate::host::CoreRequests;

/// How long a member has to report its replicas. Kubernetes allows a probe 1 s by default.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(800);

/// The commit index of each shard that another node leads.
type Commits = BTreeMap<u32, u64>;

pub(super) struct CatchUp {
    cores: u16,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    /// The commit indexes at the previous check. Reaching those suffices, because under load a follower is always a
    /// little behind the current ones.
    previous: RefCell<Commits>,
    has_succeeded: Cell<bool>,
}

impl CatchUp {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            cores: handles.mesh.cores(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            previous: RefCell::default(),
            has_succeeded: Cell::new(false),
        }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.has_succeeded.get()
    }

    /// Compares this node's replicas with their leaders.
    pub(super) async fn check(&self, cores: &impl CoreRequests) -> bool {
        let commits = self.commits().await;
        let previous = self.previous.replace(commits.clone());
        let target = |shard: u32| commits.get(&shard).map(|now| *previous.get(&shard).unwrap_or(now));
        let mut own = Vec::new();
        for core in (0..self.cores).map(CoreId) {
            let part =
                cores.query_core::<v1::NodeStatusReply>(core, NodeRequest::CoreStatus { shards: true });
            let Some(part) = part.await else { return false };
            own.extend(part.shards);
        }
        let Some(cluster) = self.replicas.cluster() else { return false };
        if is_established(&cluster.state, NodeNumber(cluster.node_number))
            && own.iter().all(|replica| is_current(replica, target(replica.shard)))
        {
            self.has_succeeded.set(true);
        }
        self.has_succeeded.get()
    }

    async fn commits(&self) -> Commits {
        let Some(cluster) = self.replicas.cluster() else { return Commits::new() };
        let request = v1::NodeStatus { shards: true, ..Default::default() };
        let others = cluster.others().filter(|member| self.peers.is_connected(member.number));
        let requests =
            others.map(|member| self.peers.request_any_core(member.number, &request, MEMBER_TIMEOUT));
        let mut commits = Commits::new();
        let replicas = join_all(requests).await.into_iter().flatten().flat_map(|status| status.shards);
        for leader in replicas.filter(|replica| replica.role == "leader") {
            // A deposed leader may report a lower index than its successor.
            let commit = commits.entry(leader.shard).or_default();
            *commit = leader.commit_index.max(*commit);
        }
        commits
    }
}

/// Whether the node has finished joining, and no replica of an earlier data directory remains to be rebuilt.
fn is_established(state: &MetaState, number: NodeNumber) -> bool {
    state.member(number).is_some_and(|own| {
        let mut retired = state.members().filter(|member| member.state == MemberState::Retired);
        own.state != MemberState::Joining && retired.all(|member| member.node.node_id != own.node.node_id)
    })
}

/// Whether a replica has applied `target`, an index that its leader has reported as committed.
fn is_current(replica: &v1::ShardStatus, target: Option<u64>) -> bool {
    match target {
        Some(target) => !replica.suspect && replica.applied_index >= target,
        // A shard without a leader must not keep the node unready, but a leader that has not responded may be ahead.
        None => replica.role == "leader" || replica.leader_node == 0,
    }
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::NodeDescription;
    use krita_node_metadata::testing::{apply, formed, join, uuid};

    use super::*;

    #[test]
    fn replica_must_reach_the_commit_index_of_its_leader() {
        let follower = v1::ShardStatus { applied_index: 7, leader_node: 2, ..Default::default() };
        assert_eq!([Some(7), Some(8), None].map(|it| is_current(&follower, it)), [true, false, false]);
        assert!(!is_current(&v1::ShardStatus { suspect: true, ..follower.clone() }, Some(7)));
        assert!(is_current(&v1::ShardStatus { leader_node: 0, ..follower }, None), "it has no leader");
    }

    #[test]
    fn node_that_replaces_a_lost_directory_is_not_established_at_once() {
        let mut state = formed(3, 4, 3);
        let old = state.member(NodeNumber(3)).unwrap().node.clone();
        let node = NodeDescription { node_uuid: uuid(9), ..old };
        apply(&mut state, &join(node)).unwrap();
        assert_eq!([1, 4, 5].map(|number| is_established(&state, NodeNumber(number))), [true, false, false]);
    }
}
