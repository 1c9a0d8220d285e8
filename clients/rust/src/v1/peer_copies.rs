//! The released shapes of other messages between nodes. The nodes' own have grown since.

use super::{ClaimAction, SnapshotItem};

/// A request about claims on unique values, as nodes of release 0.2.0 send it to each other.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ClaimStep {
    /// The number of the shard.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The time limit.
    #[prost(uint32, tag = "2")]
    pub timeout_ms: u32,
    /// A [`ClaimAction`].
    #[prost(enumeration = "ClaimAction", tag = "3")]
    pub action: i32,
    /// 1 to 128 claims, each encoded as it is stored.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub claims: Vec<bytes::Bytes>,
}

/// A chunk of a Raft snapshot, as nodes of release 0.2.0 send it to each other.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SnapshotChunk {
    /// The ID from [`super::SnapshotBegin`].
    #[prost(fixed64, tag = "1")]
    pub snapshot: u64,
    /// Consecutive, starting at 0.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// The next keys.
    #[prost(message, repeated, tag = "3")]
    pub items: Vec<SnapshotItem>,
    /// This is the last chunk: install the snapshot.
    #[prost(bool, tag = "4")]
    pub last: bool,
    /// With `last`: the number of items in all chunks.
    #[prost(uint64, tag = "5")]
    pub items_total: u64,
    /// The next part of the state machine's metadata.
    #[prost(bytes = "bytes", tag = "6")]
    pub machine: bytes::Bytes,
}

/// A request about a split or a merge, as nodes of release 0.2.0 send it to each other.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Transfer {
    /// The number of the shard.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The time limit.
    #[prost(uint32, tag = "2")]
    pub timeout_ms: u32,
    /// Without an action, the leader only reports its state.
    #[prost(oneof = "transfer::Action", tags = "3, 4, 5")]
    pub action: Option<transfer::Action>,
}

/// The nested types of [`Transfer`].
pub mod transfer {
    /// What the shard's leader does.
    #[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
    pub enum Action {
        /// Propose this encoded step.
        #[prost(bytes, tag = "3")]
        Command(bytes::Bytes),
        /// Wait for the take-over in the transfer with this id.
        #[prost(uint64, tag = "4")]
        AwaitTakeOver(u64),
        /// Drain the range locks and freezes for the transfer with this id.
        #[prost(uint64, tag = "5")]
        Drain(u64),
    }
}
