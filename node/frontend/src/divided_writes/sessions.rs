//! Derives the request ids of a divided write's parts from the client's request id.
//!
//! A client registers a session with its first write, and then stops sending the registration limit. The derived
//! sessions must register on other shards later, so the core remembers the limit. Sending the original limit is always
//! safe: see `krita_node_machine::sessions`. If the core does not know it, the shard rejects the write, and the client
//! opens another session.

use std::cell::RefCell;
use std::collections::BTreeMap;

use krita_proto::sharding::SliceNumber;
use krita_proto::v1;
use twox_hash::XxHash3_64;

/// The maximum number of limits that a core remembers.
const LIMITS_MAX: usize = 4_096;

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

/// The registration limits of sessions that are still allowed to register.
#[derive(Default)]
pub(crate) struct RegistrationLimits(RefCell<BTreeMap<u64, u64>>);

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

impl RegistrationLimits {
    /// Returns the request id with its session's limit, if that is known.
    pub(crate) fn restore(&self, id: v1::RequestId, log_time_ms: u64) -> v1::RequestId {
        let mut limits = self.0.borrow_mut();
        if id.register_until_ms == 0 {
            return v1::RequestId { register_until_ms: limits.get(&id.session).copied().unwrap_or(0), ..id };
        }
        if limits.len() >= LIMITS_MAX {
            limits.retain(|_, until_ms| *until_ms >= log_time_ms);
        }
        if limits.len() >= LIMITS_MAX {
            limits.clear();
        }
        limits.insert(id.session, id.register_until_ms);
        id
    }
}
