//! The protocol messages, as returned by status and admin calls.
//!
//! This module re-exports [`krita_proto::v1`]. The names in the `.proto` files cannot change, so it adds aliases that
//! use the terms of the manual.

pub use krita_proto::v1::node_order::Order as AdminCommand;
pub use krita_proto::v1::*;
pub use krita_proto::v1::{
    Moment as TakeSnapshot, MomentReply as TakeSnapshotReply, NodeOrder as NodeCommand,
    NodeOrderReply as NodeCommandReply, OrderOutcome as CommandOutcome, Settle as Resolve,
    SettleReply as ResolveReply, ShardOrder as ShardCommand,
};

/// Aliases for the fields of a [`TakeSnapshotReply`].
pub trait TakeSnapshotReplyExt {
    /// The number of the node that pins each ring part's view: the field `held_by`.
    fn holders(&self) -> &[u32];

    /// The snapshot's maximum lifetime in milliseconds: the field `life_ms`.
    fn lifetime_ms(&self) -> u32;
}

impl TakeSnapshotReplyExt for TakeSnapshotReply {
    fn holders(&self) -> &[u32] {
        &self.held_by
    }

    fn lifetime_ms(&self) -> u32 {
        self.life_ms
    }
}

/// An alias for a field of the messages that refer to one shard's view in a snapshot.
pub trait ViewExt {
    /// The number of the node that pins the view: the field `held_by`.
    fn holder(&self) -> u32;
}

impl ViewExt for SnapshotPart {
    fn holder(&self) -> u32 {
        self.held_by
    }
}

impl ViewExt for Scan {
    fn holder(&self) -> u32 {
        self.held_by
    }
}
