//! Derives the request ids of a divided write's parts from the client's request id.

use krita_proto::sharding::SliceNumber;
use krita_proto::v1;
use twox_hash::XxHash3_64;

/// Which session a part uses. Two parts of one write never share a session in the same slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PartSession {
    /// The first of several parts. If it was not applied, no part was.
    First,
    /// A part between the first and the last, with the number of such parts before it in its slice.
    Middle(u64),
    /// The last or only part. If it was applied, all parts were.
    Last,
}

impl PartSession {
    /// A REST client uses one id in many slices, so the result also depends on the slice of the marker.
    pub(super) fn request_id(self, of_client: v1::RequestId, marker_slice: SliceNumber) -> v1::RequestId {
        let seed = match self {
            Self::First => 1,
            Self::Last => 2,
            Self::Middle(rank) => 3 + rank,
        };
        let session = XxHash3_64::oneshot_with_seed(
            (seed << 32) | u64::from(marker_slice.0),
            &of_client.session.to_le_bytes(),
        )
        .max(1);
        v1::RequestId { session, ..of_client }
    }
}
