//! Commands to a shard's leader, and their wire forms.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::v1;
use krita_raft::ReplicaId;

use crate::driver::{ShardAction, ShardView};
use crate::{Replica as Member, Role, ShardNumber, node_of, shard_of};

/// A validated command for one shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// Report the group's members, and change nothing.
    Look,
    /// List the ranges with keys that no replica can read, and drop those keys if the list has this digest.
    DropLost(u64),
    /// Change the group's membership or leader.
    Act {
        /// The index of the configuration that the action applies to. The leader rejects the action if its
        /// configuration has another index.
        configuration_index: u64,
        /// The change.
        action: ShardAction,
    },
}

impl Order {
    /// Decodes and validates a command.
    pub fn from_wire(wire: &v1::ShardOrder) -> Result<Self, Failure> {
        use v1::shard_order::Action;
        let id = |number: u64| match shard_of(ReplicaId(number)) == ShardNumber(wire.shard)
            && node_of(ReplicaId(number)).0 != 0
        {
            true => Ok(ReplicaId(number)),
            false => Err(Failure::invalid(format!("{number} is not a replica id of shard {}", wire.shard))),
        };
        let optional = |number: u64| if number == 0 { Ok(None) } else { id(number).map(Some) };
        if let (Some(digest), None) = (wire.drop_lost, &wire.action) {
            return Ok(Self::DropLost(digest));
        }
        let action = match &wire.action {
            Some(Action::Look(_)) => return Ok(Self::Look),
            Some(Action::AddLearner(number)) => ShardAction::AddLearner(id(*number)?),
            Some(Action::Swap(swap)) => {
                let (promote, demote) = (optional(swap.promote)?, optional(swap.demote)?);
                if promote == demote {
                    return Err(Failure::invalid(
                        "a swap must name a learner to promote, a voter to demote, or one of each",
                    ));
                }
                ShardAction::Swap { promote, demote }
            }
            Some(Action::RemoveLearner(number)) => ShardAction::RemoveLearner(id(*number)?),
            Some(Action::TransferLeader(number)) => ShardAction::TransferLeader(id(*number)?),
            Some(Action::Recover(_)) => {
                return Err(Failure::invalid(
                    "a recovery must be sent to the surviving replica, not to a leader",
                ));
            }
            None => return Err(Failure::invalid("the shard command is empty or not supported by this node")),
        };
        Ok(Self::Act { configuration_index: wire.configuration_index, action })
    }
}

/// Encodes a command.
pub fn to_wire(shard: ShardNumber, order: Order, timeout: Duration) -> v1::ShardOrder {
    use v1::shard_order::Action;
    let number = |id: Option<ReplicaId>| id.map_or(0, |id| id.0);
    let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).clamp(1, TIMEOUT_MS_MAX);
    let empty = v1::ShardOrder { shard: shard.0, timeout_ms, ..Default::default() };
    let (configuration_index, action) = match order {
        Order::DropLost(digest) => return v1::ShardOrder { drop_lost: Some(digest), ..empty },
        Order::Look => (0, Action::Look(v1::ShardLook {})),
        Order::Act { configuration_index, action } => {
            let action = match action {
                ShardAction::AddLearner(id) => Action::AddLearner(id.0),
                ShardAction::Swap { promote, demote } => {
                    Action::Swap(v1::ShardSwap { promote: number(promote), demote: number(demote) })
                }
                ShardAction::RemoveLearner(id) => Action::RemoveLearner(id.0),
                ShardAction::TransferLeader(id) => Action::TransferLeader(id.0),
            };
            (configuration_index, action)
        }
    };
    v1::ShardOrder { configuration_index, action: Some(action), ..empty }
}

/// Decodes a shard leader's report; `None` if a role is unknown to this version.
pub fn view_of(wire: &v1::ShardView) -> Option<ShardView> {
    let member = |member: &v1::ShardMember| {
        let role = match member.role() {
            v1::MemberRole::Voter => Role::Voter,
            v1::MemberRole::Learner => Role::Learner,
            v1::MemberRole::Incoming => Role::Incoming,
            v1::MemberRole::Outgoing => Role::Outgoing,
            v1::MemberRole::Unspecified => return None,
        };
        Some(Member { id: ReplicaId(member.replica_id), role })
    };
    let ids_where = |which: fn(&&v1::ShardMember) -> bool| -> Vec<ReplicaId> {
        wire.members.iter().filter(which).map(|member| ReplicaId(member.replica_id)).collect()
    };
    Some(ShardView {
        configuration_index: wire.configuration_index,
        replicas: wire.members.iter().map(member).collect::<Option<_>>()?,
        leader: ReplicaId(wire.leader),
        caught_up: ids_where(|member| member.caught_up && !member.suspect),
        suspect: ids_where(|member| member.suspect && member.role() == v1::MemberRole::Learner),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeNumber, replica_id};

    fn id(node: u32, generation: u32) -> ReplicaId {
        replica_id(ShardNumber(5), NodeNumber(node), generation)
    }

    #[test]
    fn commands_round_trip() {
        for action in [
            ShardAction::AddLearner(id(4, 1)),
            ShardAction::Swap { promote: Some(id(4, 1)), demote: Some(id(1, 0)) },
            ShardAction::Swap { promote: None, demote: Some(id(1, 0)) },
            ShardAction::RemoveLearner(id(1, 0)),
            ShardAction::TransferLeader(id(2, 0)),
        ] {
            let order = Order::Act { configuration_index: 9, action };
            let wire = to_wire(ShardNumber(5), order, Duration::from_secs(3));
            assert_eq!(Order::from_wire(&wire).expect("valid"), order);
            let elsewhere = v1::ShardOrder { shard: 6, ..wire };
            assert!(Order::from_wire(&elsewhere).is_err(), "an id of another shard");
        }
        let empty_swap =
            Order::Act { configuration_index: 9, action: ShardAction::Swap { promote: None, demote: None } };
        assert!(Order::from_wire(&to_wire(ShardNumber(5), empty_swap, Duration::ZERO)).is_err());
        assert!(Order::from_wire(&v1::ShardOrder { shard: 5, ..Default::default() }).is_err());
        let look = to_wire(ShardNumber(5), Order::Look, Duration::ZERO);
        assert_eq!(Order::from_wire(&look).expect("valid"), Order::Look);
    }
}
