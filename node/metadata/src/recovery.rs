//! The command that forces a shard to recover from a single surviving replica.

use krita_node_failure::Failure;
use krita_proto::v1;
use krita_raft::{Index, ReplicaId};

use crate::{META_SHARD, MemberState, MetaState, NodeNumber, ShardNumber, node_of, shard_of};

/// A validated forced-recovery command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovery {
    /// The survivor, which becomes the group's only voter.
    pub replica: ReplicaId,
    /// The survivor's last log index when the operator inspected it.
    pub last_index: Index,
    /// The nodes that the operator declares lost. Empty except for shard 0.
    pub lost_nodes: Vec<NodeNumber>,
}

impl Recovery {
    /// Decodes and validates a command.
    pub fn from_wire(shard: ShardNumber, wire: &v1::ShardRecovery) -> Result<Self, Failure> {
        let replica = ReplicaId(wire.replica_id);
        if shard_of(replica) != shard || node_of(replica).0 == 0 {
            return Err(Failure::invalid(format!("{replica} is not a replica id of shard {shard}")));
        }
        if shard != META_SHARD && !wire.lost_nodes.is_empty() {
            return Err(Failure::invalid("lost nodes must be reported to shard 0: retire the node"));
        }
        let lost_nodes = wire.lost_nodes.iter().copied().map(NodeNumber).collect();
        Ok(Self { replica, last_index: Index(wire.last_index), lost_nodes })
    }

    /// Whether a node is permanently lost. A node that the state does not list does not count as lost, because the
    /// state may be stale.
    pub fn is_lost(&self, state: &MetaState, node: NodeNumber) -> bool {
        let is_retired = match state.member(node) {
            Some(member) => member.state == MemberState::Retired,
            None => state.tombstones().any(|tombstone| tombstone.number == node),
        };
        is_retired || self.lost_nodes.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica_id;
    use crate::testing::formed;

    #[test]
    fn only_shard_0_accepts_a_list_of_lost_nodes() {
        let id = |shard: u32| replica_id(ShardNumber(shard), NodeNumber(1), 0).0;
        let wire = |replica_id, lost_nodes: &[u32]| v1::ShardRecovery {
            replica_id,
            last_index: 7,
            lost_nodes: lost_nodes.to_vec(),
        };
        assert!(Recovery::from_wire(ShardNumber(5), &wire(id(6), &[])).is_err(), "another shard's replica");
        assert!(Recovery::from_wire(ShardNumber(5), &wire(id(5), &[2])).is_err());
        let state = formed(3, 8, 3);
        let of_data = Recovery::from_wire(ShardNumber(5), &wire(id(5), &[])).expect("valid");
        let of_meta = Recovery::from_wire(ShardNumber(0), &wire(id(0), &[2, 3])).expect("valid");
        let lost = |recovery: &Recovery| {
            (1..=4).filter(|node| recovery.is_lost(&state, NodeNumber(*node))).collect::<Vec<_>>()
        };
        assert_eq!((lost(&of_data), lost(&of_meta)), (vec![], vec![2, 3]), "4 may have joined since");
    }
}
