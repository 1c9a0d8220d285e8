//! The preconditions of a split or a merge: before it takes over, the target needs enough replicas, and disk space
//! on each. The transfer's driver enforces both conditions; a node's status and a dry run report them.

use std::collections::BTreeMap;

use krita_proto::ring::HashRange;

use crate::planner::factor;
use crate::planner::sharding::bytes_in;
use crate::{JobNumber, MemberState, MetaState, NodeNumber, ShardNumber, Transfer, TransferPhase};

/// Why a transfer fails if a disk is too full.
pub const NO_SPACE: &str = "a replica of the target shard does not have enough free disk space";

/// The phase that is shown for a transfer whose target lacks voters.
pub const WAITING_FOR_REPLICAS: &str = "waiting for replicas";

/// Whether the target has enough voters: as many as the source, or [`factor::target`] voters if that is fewer.
pub fn has_voters(state: &MetaState, transfer: &Transfer) -> bool {
    voters(state, transfer.target) >= needed_voters(state, transfer)
}

/// Whether enough nodes are up for the target's voters.
pub fn has_nodes(state: &MetaState, transfer: &Transfer) -> bool {
    usable_members(state).count() >= needed_voters(state, transfer)
}

/// The transfer from this shard whose target lacks voters and is not getting them, if any.
pub fn job_without_voters(state: &MetaState, source: ShardNumber) -> Option<JobNumber> {
    let number = state.map().shard(source)?.transfer?;
    let (_, transfer) = state.transfers().find(|(job, _)| *job == number)?;
    let is_waiting = transfer.source == source && transfer.phase == TransferPhase::Copying;
    let is_growing = state.map().shard(transfer.target)?.job.is_some() && has_nodes(state, &transfer);
    (is_waiting && !is_growing && !has_voters(state, &transfer)).then_some(number)
}

/// The numbers of all jobs that wait for their targets to have more voters.
pub fn jobs_without_voters(state: &MetaState) -> Vec<u64> {
    let jobs = state.transfers().filter_map(|(_, transfer)| job_without_voters(state, transfer.source));
    jobs.map(|job| job.0).collect()
}

/// The range's estimated size, plus 50% for the log entries that wait for a checkpoint. Each replica of the target must
/// have more free space than this.
pub fn needed_bytes(state: &MetaState, transfer: &Transfer, source_bytes: u64) -> u64 {
    let owned = state.map().range_of(transfer.source).filter(|owned| owned.covers(transfer.range));
    let bytes = bytes_in(state, source_bytes, transfer.range, owned.unwrap_or(HashRange::ALL));
    bytes.saturating_add(bytes / 2)
}

/// The least free disk space among the nodes that would hold a split's new shard, assuming that the nodes with the most
/// free space get its replicas. `None` if too few nodes are up and measured.
pub fn free_bytes_for_split(
    state: &MetaState,
    transfer: &Transfer,
    free_bytes: &BTreeMap<NodeNumber, u64>,
) -> Option<u64> {
    let mut free: Vec<u64> =
        usable_members(state).filter_map(|member| free_bytes.get(&member.number).copied()).collect();
    free.sort_unstable();
    free.into_iter().rev().nth(needed_voters(state, transfer).saturating_sub(1))
}

/// The least free disk space among the nodes that could get a replica. `None` if none is measured.
pub fn least_free_bytes(state: &MetaState, free_bytes: &BTreeMap<NodeNumber, u64>) -> Option<u64> {
    usable_members(state).filter_map(|member| free_bytes.get(&member.number).copied()).min()
}

fn usable_members(state: &MetaState) -> impl Iterator<Item = &crate::Member> {
    state.members().filter(|member| member.state == MemberState::Active && !member.is_down())
}

fn needed_voters(state: &MetaState, transfer: &Transfer) -> usize {
    voters(state, transfer.source).min(factor::target(state))
}

fn voters(state: &MetaState, shard: ShardNumber) -> usize {
    state.map().shard(shard).map_or(0, |shard| shard.voters().count())
}

#[cfg(test)]
mod tests {
    use krita_proto::placement::KeyPlacement;

    use super::*;
    use crate::identity::ClusterRecord;
    use crate::testing::{formed, formed_from, record, resharding_state, split_at};

    fn splitting(replicas: u32) -> (MetaState, Transfer) {
        let mut state = resharding_state(formed(3, 1, replicas));
        split_at(&mut state, 1, 1 << 63, 2).unwrap();
        let (_, transfer) = state.transfers().next().unwrap();
        (state, transfer)
    }

    #[test]
    fn split_that_waits_for_voters_is_reported_for_its_source_shard() {
        let waiting = |replicas, shard| job_without_voters(&splitting(replicas).0, ShardNumber(shard));
        assert_eq!([waiting(3, 1), waiting(3, 2), waiting(1, 1)], [Some(JobNumber(1)), None, None]);
    }

    #[test]
    fn split_of_an_oversized_shard_with_hash_tags_needs_space_for_all_of_it() {
        let (plain, transfer) = splitting(3);
        let tagged = formed_from(&ClusterRecord { placement: KeyPlacement::HashTag, ..record(3, 1, 3) });
        let needed_gib = |state: &MetaState, gib: u64| needed_bytes(state, &transfer, gib << 30) >> 30;
        assert_eq!([needed_gib(&plain, 40), needed_gib(&tagged, 40), needed_gib(&tagged, 4)], [30, 60, 3]);
    }

    #[test]
    fn only_jobs_that_wait_for_voters_are_listed() {
        assert_eq!(jobs_without_voters(&splitting(3).0), [1]);
        assert!(jobs_without_voters(&splitting(1).0).is_empty());
    }

    #[test]
    fn split_needs_disk_space_on_one_node_per_replica_of_the_new_shard() {
        let free = |replicas, nodes: &[(u32, u64)]| {
            let (state, transfer) = splitting(replicas);
            let free_bytes = nodes.iter().map(|(node, bytes)| (NodeNumber(*node), *bytes)).collect();
            free_bytes_for_split(&state, &transfer, &free_bytes)
        };
        let nodes = [(1, 20), (2, 10), (3, 30)];
        assert_eq!([free(3, &nodes), free(1, &nodes), free(3, &nodes[..2])], [Some(10), Some(30), None]);
    }
}
