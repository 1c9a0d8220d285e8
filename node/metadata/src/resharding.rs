//! An operator's request to split or merge a shard: its defaults, its command, and the steps that a dry run lists.

use krita_node_failure::Failure;
use krita_proto::ring::HashRange;
use krita_proto::sharding::SliceNumber;
use krita_proto::v1;

use crate::{
    MemberState, MetaState, NodeNumber, Refusal, ShardNumber, StartTransfer, Transfer, TransferPlan,
    TransferReason,
};

/// A request to split or merge a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resharding {
    /// Moves the upper part of a shard's range to a new shard, by default from about the middle on.
    Split(v1::ClusterSplit),
    /// Moves a shard's whole range to an adjacent shard, by default the narrower one.
    Merge(v1::ClusterMerge),
}

impl Resharding {
    /// Fills in the defaults and versions. Applying the command validates the rest.
    pub fn plan(self, state: &MetaState) -> Result<StartTransfer, Failure> {
        let map = state.map();
        let version = |number| match map.shard(number) {
            Some(shard) => Ok(shard.version),
            None => Err(Failure::invalid(Refusal::UnknownShard(number).to_string())),
        };
        let source = match self {
            Self::Split(split) => ShardNumber(split.shard),
            Self::Merge(merge) => ShardNumber(merge.shard),
        };
        let expected = version(source)?;
        let cannot = |why: &str| Failure::invalid(format!("cannot split or merge shard {source}: {why}"));
        let range = map.range_of(source).ok_or_else(|| cannot("it has no hash range"))?;
        let plan = match self {
            Self::Split(v1::ClusterSplit { position, .. }) => TransferPlan::Split {
                position: position.unwrap_or_else(|| split_position(range, map.ring().slice_count())),
                node: emptiest_node(state, |_| true).ok_or_else(|| cannot("no active node is up"))?,
            },
            Self::Merge(merge) => {
                let neighbour = (merge.neighbour != 0).then_some(ShardNumber(merge.neighbour));
                let target = neighbour.or_else(|| narrower_neighbour(state, source));
                let target = target.ok_or_else(|| cannot("it is the only shard"))?;
                TransferPlan::Merge { target, expected: version(target)? }
            }
        };
        Ok(StartTransfer { source, expected, plan, reason: TransferReason::OPERATOR })
    }
}

/// The slice boundary nearest to the middle of a range, or the middle itself if the range is within one slice.
pub(crate) fn split_position(range: HashRange, slice_count: u32) -> u64 {
    // The cast is safe: half of the width is at most 2^63.
    let middle = range.first() + (range.width() / 2) as u64;
    let slice = SliceNumber::at(middle, slice_count).range(slice_count);
    let boundaries = [Some(slice.first()), slice.last().checked_add(1)].into_iter().flatten();
    let inside = boundaries.filter(|position| range.split_at(*position).is_some());
    inside.min_by_key(|position| position.abs_diff(middle)).unwrap_or(middle)
}

/// Describes, in sentences, what a command would do. Empty if the command would be refused.
pub fn steps(state: &MetaState, start: &StartTransfer) -> Vec<String> {
    let Ok(Transfer { source, target, range, .. }) = state.planned_transfer(start) else { return Vec::new() };
    let transfer = format!("Move the hash range {range} from shard {source} to shard {target}.");
    match start.plan {
        TransferPlan::Split { .. } => vec![format!("Create shard {target}."), transfer],
        TransferPlan::Merge { .. } => vec![transfer, format!("Remove shard {source}.")],
        TransferPlan::Shift { .. } => vec![transfer],
    }
}

/// The active node with the fewest replicas, preferably a healthy one.
pub fn emptiest_node(state: &MetaState, is_healthy: impl Fn(NodeNumber) -> bool) -> Option<NodeNumber> {
    let usable = state.members().filter(|member| member.state == MemberState::Active && !member.is_down());
    usable.map(|member| member.number).min_by_key(|node| (!is_healthy(*node), state.map().held_by(*node)))
}

/// The adjacent shard with the smaller range, preferring one that is in no transfer.
fn narrower_neighbour(state: &MetaState, shard: ShardNumber) -> Option<ShardNumber> {
    let map = state.map();
    let is_busy = |number| map.shard(number).is_some_and(|shard| shard.transfer.is_some());
    map.neighbours(shard).min_by_key(|number| (is_busy(*number), map.range_of(*number).map(HashRange::width)))
}
