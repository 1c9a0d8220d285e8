//! Keeps the commit versions of different coordinators apart, without communication between them.

use krita_proto::sharding::ShardNumber;

use crate::command::step::TransactionId;

/// The least number of lanes. A decision skips to its lane, so with this many, a shard's versions keep pace with log
/// time for up to about 31,000 decisions per second.
pub const LANES: u64 = 32;

/// A coordinator uses at most 512 lanes. Each add to a hot key commits above the previous ones, so more lanes would
/// drive that key's versions ahead of log time.
pub const DOUBLINGS_MAX: u8 = 4;

/// The versions at which a transaction can commit: those congruent to its coordinator's number, modulo the number of
/// lanes. That number is a power of two, so each doubling leaves a subset of the versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lane {
    coordinator: ShardNumber,
    doublings: u8,
}

impl Lane {
    /// The lane of a transaction.
    pub fn of(transaction: &TransactionId) -> Self {
        Self { coordinator: transaction.coordinator, doublings: transaction.lane_doublings }
    }

    /// The lane that contains those of all transactions of a coordinator.
    pub fn any_of(coordinator: ShardNumber) -> Self {
        Self { coordinator, doublings: 0 }
    }

    /// Whether two transactions could commit at the same version. One coordinator never issues a version twice.
    pub(super) fn collides_with(self, other: Self) -> bool {
        let distance = u64::from(self.coordinator.0.abs_diff(other.coordinator.0));
        distance != 0 && distance.is_multiple_of(LANES << self.doublings.min(other.doublings))
    }

    /// The lane's lowest version that is not below `version`.
    pub(super) fn round_up(self, version: u64) -> u64 {
        version + u64::from(self.coordinator.0).wrapping_sub(version) % (LANES << self.doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_collide_exactly_if_they_share_a_version() {
        let lanes = |number| {
            (0..=DOUBLINGS_MAX).map(move |doublings| Lane { coordinator: ShardNumber(number), doublings })
        };
        for one in lanes(2) {
            for other in [3, 34, 66, 98, 258, 514].into_iter().flat_map(lanes) {
                let share = (1_000..1_512).any(|version| one.round_up(version) == other.round_up(version));
                assert_eq!(one.collides_with(other), share, "{one:?} {other:?}");
            }
        }
    }
}
