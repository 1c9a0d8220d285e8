//! The directory of a fixed partition: the local partitions whose numbers have the same remainder. Every report has
//! it, so a request to the fixed partitions finds all others. `gate` has the other side.

use krita_node_request::queue::layout::Area;
use krita_proto::queue::{PARTITIONS, check_partition};
use krita_proto::v1;
use prost::Message as _;

use crate::queues::plan::Plan;

/// In the order of their partitions.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Members(Vec<v1::QueueMember>);

impl Members {
    /// Validates a stored directory. Any client with write permission can store anything there.
    pub(super) fn new(queue: &str, fixed: u32, stored: v1::QueueMembers) -> Self {
        let mut last = PARTITIONS - 1;
        let is_valid = |member: &v1::QueueMember| {
            let is_own =
                member.partition % PARTITIONS == fixed && check_partition(queue, member.partition).is_ok();
            let is_valid = is_own && member.partition > last;
            last = if is_valid { member.partition } else { last };
            is_valid
        };
        Self(stored.members.into_iter().filter(is_valid).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The members that may have a job to claim, and the others. An idle member normally reopens before its time, but
    /// its worker may have been evicted.
    pub(super) fn at(&self, now_ms: u64) -> (Vec<u32>, Vec<u32>) {
        let select = |is_active| {
            self.0
                .iter()
                .filter(|it| (it.idle_until_ms <= now_ms) == is_active)
                .map(|it| it.partition)
                .collect()
        };
        (select(true), select(false))
    }

    /// The log time at which the next idle member becomes active.
    pub(super) fn next_change_ms(&self, now_ms: u64) -> Option<u64> {
        self.0.iter().map(|it| it.idle_until_ms).filter(|until_ms| *until_ms > now_ms).min()
    }

    /// Applies a request of a local partition, unless a later one has overtaken it.
    pub(super) fn enlist(&mut self, member: v1::QueueMember) {
        match self.0.binary_search_by_key(&member.partition, |known| known.partition) {
            Ok(at) if self.0[at].stamp > member.stamp => {}
            Ok(at) if member.leaves => drop(self.0.remove(at)),
            Ok(at) => self.0[at] = member,
            Err(_) if member.leaves => {}
            Err(at) => self.0.insert(at, member),
        }
    }

    pub(super) fn write(&self, plan: &mut Plan<'_>) {
        plan.write_record(Area::Members, v1::QueueMembers { members: self.0.clone() }.encode_to_vec());
    }
}

/// All members in a report.
pub(super) fn members_of(report: &v1::QueuePartitionReply) -> impl Iterator<Item = u32> {
    report.active_members.iter().chain(&report.idle_members).copied()
}

/// The value of `QueuePartition.members_digest`.
pub(super) fn digest(active: &[u32]) -> u64 {
    let mix = |digest: u64, member: &u32| {
        (digest ^ u64::from(*member)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
    };
    active.iter().fold(0, mix)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(partition: u32, idle_until_ms: u64, stamp: u64) -> v1::QueueMember {
        v1::QueueMember { partition, idle_until_ms, stamp, leaves: false }
    }

    #[test]
    fn late_request_does_not_remove_a_member_that_has_reopened() {
        let mut members = Members::default();
        members.enlist(member(16, 0, 5));
        members.enlist(member(8, 100, 1));
        members.enlist(v1::QueueMember { leaves: true, ..member(16, 0, 4) });
        members.enlist(member(16, u64::MAX, 3));
        assert_eq!([members.at(99), members.at(100)], [(vec![16], vec![8]), (vec![8, 16], vec![])]);
        members.enlist(v1::QueueMember { leaves: true, ..member(16, 0, 6) });
        assert_eq!(members.at(100).0, [8]);
    }

    #[test]
    fn stored_directory_loses_its_invalid_entries() {
        let members = [3, 11, 11, 12, 27, 19, u32::MAX - 4].map(|partition| member(partition, 0, 1)).to_vec();
        assert_eq!(Members::new("q", 3, v1::QueueMembers { members }).at(0).0, [11, 27]);
    }
}
