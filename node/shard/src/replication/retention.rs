//! Decides which entries of a core's shards their other members may still need. The engine retains them, within its
//! limits, so that a member that was down briefly needs no Raft snapshot.
//!
//! A leader knows its followers' positions. A follower may lead by the time a member returns, so it retains what it had
//! when that member became unreachable. So does a new leader, for a member that has not responded to it.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_proto::sharding::ShardNumber;
use krita_raft::{Index, ReplicaId};
use krita_runtime::Instant;

/// How long a member is assumed to lag after it became reachable again, if its position is unknown.
const CATCH_UP: Duration = Duration::from_secs(30);

/// What a replica knows of another member of its group.
#[derive(Clone, Copy)]
pub(super) enum Member {
    /// Its log matches up to this entry.
    Matched(Index),
    /// Its position is unknown.
    Unreachable,
    /// Its position is unknown, but nothing suggests that it falls behind.
    Reachable,
}

/// The members that lag at an unknown position.
#[derive(Default)]
pub(super) struct Laggards {
    /// The first entry that was readable when the member became unreachable, and the last time that it was unreachable.
    absent: BTreeMap<(ShardNumber, ReplicaId), (Index, Instant)>,
}

impl Laggards {
    /// The first entry to retain for a member, given the first one that is readable.
    pub(super) fn needed(
        &mut self,
        id: (ShardNumber, ReplicaId),
        member: Member,
        first: Index,
        now: Instant,
    ) -> Option<Index> {
        match member {
            Member::Matched(index) => {
                self.absent.remove(&id);
                return Some(index.next());
            }
            Member::Unreachable => self.absent.entry(id).or_insert((first, now)).1 = now,
            Member::Reachable => {}
        }
        self.absent.get(&id).map(|(from, _)| *from)
    }

    /// Forgets the members that have had time to catch up, or have left their groups.
    pub(super) fn expire(&mut self, now: Instant) {
        self.absent.retain(|_, (_, absent_at)| now.since(*absent_at) < CATCH_UP);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_retains_from_the_start_of_an_outage_until_the_member_has_had_time_to_catch_up() {
        let mut laggards = Laggards::default();
        let mut needed = |member, first, seconds| {
            let now = Instant::default() + Duration::from_secs(seconds);
            let needed = laggards.needed((ShardNumber(1), ReplicaId(2)), member, Index(first), now);
            laggards.expire(now);
            needed.map(|index| index.0)
        };
        assert_eq!(needed(Member::Reachable, 5, 0), None);
        assert_eq!(needed(Member::Unreachable, 7, 1), Some(7));
        assert_eq!(needed(Member::Unreachable, 9, 100), Some(7));
        assert_eq!(needed(Member::Reachable, 9, 130), Some(7));
        assert_eq!(needed(Member::Reachable, 9, 131), None);
        assert_eq!(needed(Member::Unreachable, 9, 132), Some(9));
        assert_eq!(needed(Member::Matched(Index(20)), 9, 133), Some(21));
        assert_eq!(needed(Member::Reachable, 9, 134), None);
    }
}
