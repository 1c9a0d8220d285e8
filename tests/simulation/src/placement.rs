//! The slice of a key in a simulated cluster. Such a cluster has hash tags, like every new one.

use krita_proto::placement::KeyPlacement;

/// The slice of a key, from 1 to `slice_count`.
pub(crate) fn slice_of(key: &[u8], slice_count: u32) -> u32 {
    KeyPlacement::HashTag.slice_of(key, slice_count)
}

/// The shard of a key, as long as shard n owns exactly slice n.
pub(crate) fn shard_of(key: &[u8], shard_count: u32) -> u32 {
    slice_of(key, shard_count)
}
