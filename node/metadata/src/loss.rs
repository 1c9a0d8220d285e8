//! Computes which shards would lose their quorum if a node's data directory were lost.

use std::collections::BTreeSet;

use crate::map::{Replica, Role, Shard};
use crate::member::Member;
use crate::state::MetaState;
use crate::types::{NodeNumber, ShardNumber};

/// The shards that would lose their quorum, and the nodes whose absence causes that.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Loss {
    /// The shards that would lose their quorum, in ascending order.
    pub shards: Vec<ShardNumber>,
    /// The node whose loss is being evaluated, and the nodes that were already lost.
    pub nodes: BTreeSet<NodeNumber>,
}

impl MetaState {
    /// The shards that lose their quorum if `node` and all members that match `gone` never return. `node` may match
    /// `gone` too. Shards that lack a quorum even with `node` are not included.
    pub fn loss_with(&self, node: NodeNumber, gone: impl Fn(&Member) -> bool) -> Loss {
        let is_gone = |number: NodeNumber| self.member(number).is_none_or(&gone);
        let mut loss = Loss::default();
        for (number, shard) in self.map().shards() {
            let has_now = has_majority(shard, |number| number != node && is_gone(number));
            if has_now && !has_majority(shard, |number| number == node || is_gone(number)) {
                loss.shards.push(number);
                let nodes = shard.replicas.iter().map(Replica::node);
                loss.nodes.extend(nodes.filter(|number| *number == node || is_gone(*number)));
            }
        }
        loss
    }

    /// Whether every shard has a majority without the members that match `gone`.
    pub fn has_quorums_without(&self, gone: impl Fn(&Member) -> bool) -> bool {
        let is_gone = |number: NodeNumber| self.member(number).is_none_or(&gone);
        self.map().shards().all(|(_, shard)| has_majority(shard, is_gone))
    }
}

/// Whether a majority of the voters remains, in each half of a joint configuration.
pub(crate) fn has_majority(shard: &Shard, is_gone: impl Fn(NodeNumber) -> bool) -> bool {
    [Role::votes_next, Role::voted_before].into_iter().all(|votes| {
        let voters = || shard.replicas.iter().filter(|replica| votes(replica.role));
        2 * voters().filter(|replica| !is_gone(replica.node())).count() > voters().count()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::formed;

    #[test]
    fn losing_two_of_three_nodes_loses_the_quorum() {
        let state = formed(3, 4, 3);
        let gone = |numbers: &'static [u32]| move |member: &Member| numbers.contains(&member.number.0);
        assert_eq!(state.loss_with(NodeNumber(2), gone(&[])), Loss::default());
        for down in [&[3][..], &[2, 3]] {
            let loss = state.loss_with(NodeNumber(2), gone(down));
            assert_eq!(loss.shards, (0..=4).map(ShardNumber).collect::<Vec<_>>());
            assert_eq!(loss.nodes, [2, 3].map(NodeNumber).into());
        }
        assert_eq!(state.loss_with(NodeNumber(1), gone(&[2, 3])), Loss::default(), "they were lost before");
        assert!(state.has_quorums_without(gone(&[2])) && !state.has_quorums_without(gone(&[2, 3])));
    }
}
