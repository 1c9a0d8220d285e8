//! The secondary key spaces of a shard. Their numbers are stored on disk and sent in Raft snapshots.

use krita_engine::Space;

/// The keys with a TTL, ordered by deadline.
pub const DEADLINES: Space = Space(1);
/// The recorded changes, ordered by version.
pub const HISTORY: Space = Space(2);
/// The leases, ordered by deadline.
pub const LEASES: Space = Space(3);
/// The entries of the secondary indexes, ordered by index, term and key.
pub const INDEXES: Space = Space(4);
/// The changes to a range that is being transferred, in log order.
pub const JOURNAL: Space = Space(5);
/// The idempotency records, in the order of the ring.
pub const IDEMPOTENCY_RECORDS: Space = Space(6);
/// The claims on the values of unique indexes, in the order of the ring.
pub const CLAIMS: Space = Space(7);

/// Implements [`krita_engine::PrefixOf`]: a probe looks for all claims on a unique value, or for all its entries.
pub fn probed_prefix(space: Space, key: &[u8]) -> Option<&[u8]> {
    match space {
        CLAIMS => key.get(..crate::unique::VALUE_BYTES),
        INDEXES => crate::indexes::probed_prefix(key),
        _ => None,
    }
}
