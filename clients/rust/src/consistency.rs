//! The consistency levels of reads.

use krita_proto::v1;

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// The read sees every write that completed before it started. One call, or one loop over its pages, reads all its
    /// keys at one point in time.
    #[default]
    Linearizable,
    /// Linearizable if possible. Falls back to [`Consistency::Any`] if the leader or a quorum is unreachable for most
    /// of the timeout.
    Available,
    /// Any replica responds from its local state, which may be stale.
    Any,
    /// Each key is linearizable, but different keys may be read at different times, so the result can show part of a
    /// transaction. The read needs no snapshot, and never fails with
    /// [`Error::SnapshotEnded`](crate::Error::SnapshotEnded).
    PerKey,
}

impl Consistency {
    /// Whether all keys must be read at one point in time.
    pub(crate) fn needs_one_instant(self) -> bool {
        matches!(self, Self::Linearizable | Self::Available)
    }

    /// The value in a request to a shard, which does not know [`Consistency::PerKey`].
    pub(crate) fn to_wire(self) -> i32 {
        let wire = match self {
            Self::Linearizable | Self::PerKey => v1::Consistency::Linearizable,
            Self::Available => v1::Consistency::Available,
            Self::Any => v1::Consistency::Any,
        };
        wire as i32
    }
}
