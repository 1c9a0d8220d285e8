//! The small types and the bounds of the meta group.

use std::fmt;

pub use krita_proto::feature::{FEATURE_MAX, FEATURE_MIN, FEATURE_PREVIOUS};
pub use krita_proto::sharding::ShardNumber;
use krita_raft::ReplicaId;

use crate::placement::NODE_NUMBER_MAX;

/// The maximum number of members. The cluster record has the same limit.
pub(crate) const MEMBERS_MAX: usize = crate::identity::MEMBERS_MAX;

/// The maximum number of shard numbers that a cluster assigns, including shard 0 and removed shards.
pub const MAP_SHARDS_MAX: usize = 1 << 17;

/// The maximum number of running jobs.
pub(crate) const JOBS_RUNNING_MAX: usize = 2048;

/// How many ended jobs are remembered.
pub(crate) const JOBS_ENDED_MAX: usize = 256;

/// The maximum length of the name of a node, zone, role or token, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = krita_proto::routing::NAME_BYTES_MAX;

/// The maximum length of an address (a DNS name and a port), in bytes.
pub(crate) const ADDRESS_BYTES_MAX: usize = 262;

/// The maximum length of a job's failure reason, in bytes.
pub(crate) const FAILURE_BYTES_MAX: usize = 256;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// A member's number, from 1. Never reused.
    NodeNumber(u32)
}
number! {
    /// A job's number, from 1. Never reused.
    JobNumber(u64)
}
number! {
    /// The index, in shard 0's log, of the command that last changed an object. 0 means that the object does not exist,
    /// or has not changed since the cluster was formed.
    Version(u64)
}

/// The shard of the meta group.
pub const META_SHARD: ShardNumber = ShardNumber(0);

const NODE_BITS: u32 = 16;
const SHARD_BITS: u32 = 20;
const GENERATION_BITS: u32 = 28;

/// The highest replica generation of a shard. At one change per second, it is reached after eight years.
pub(crate) const GENERATION_MAX: u32 = (1 << GENERATION_BITS) - 1;

const _: () = {
    assert!(NODE_BITS + SHARD_BITS + GENERATION_BITS == 64);
    assert!(NODE_NUMBER_MAX < 1 << NODE_BITS && MAP_SHARDS_MAX <= 1 << SHARD_BITS);
};

/// Packs a generation, a shard and a node into a replica id. The initial placement uses generation 0. Each later
/// replica gets the shard's next generation, so ids are never reused.
pub fn replica_id(shard: ShardNumber, node: NodeNumber, generation: u32) -> ReplicaId {
    assert!((1..=NODE_NUMBER_MAX).contains(&node.0), "node numbers fit 16 bits");
    assert!((shard.0 as usize) < MAP_SHARDS_MAX && generation <= GENERATION_MAX, "both are bounded");
    let (generation, shard, node) = (u64::from(generation), u64::from(shard.0), u64::from(node.0));
    ReplicaId(generation << (SHARD_BITS + NODE_BITS) | shard << NODE_BITS | node)
}

/// The node that holds a replica.
pub fn node_of(replica: ReplicaId) -> NodeNumber {
    NodeNumber((replica.0 & ((1 << NODE_BITS) - 1)) as u32)
}

/// The shard that a replica belongs to.
pub fn shard_of(replica: ReplicaId) -> ShardNumber {
    ShardNumber((replica.0 >> NODE_BITS & ((1 << SHARD_BITS) - 1)) as u32)
}

/// A replica's generation within its shard.
pub fn generation_of(replica: ReplicaId) -> u32 {
    (replica.0 >> (SHARD_BITS + NODE_BITS)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::static_replica_id;

    #[test]
    fn replica_id_encodes_shard_node_and_generation() {
        for (shard, node, generation) in [(0, 1, 0), (1, 65_535, 1), (131_071, 7, GENERATION_MAX)] {
            let id = replica_id(ShardNumber(shard), NodeNumber(node), generation);
            assert_eq!((shard_of(id).0, node_of(id).0, generation_of(id)), (shard, node, generation));
        }
    }

    #[test]
    fn replicas_of_the_initial_placement_have_generation_zero() {
        for (shard, node) in [(1, 1), (64, 3), (65_536, 65_535)] {
            let id = replica_id(ShardNumber(shard), NodeNumber(node), 0);
            assert_eq!(id.0, static_replica_id(ShardNumber(shard), node));
        }
    }
}
