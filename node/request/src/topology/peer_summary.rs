//! What core 0 knows about the other members from its links. The other cores have links only to some members, and use
//! this for the rest.

use std::collections::BTreeMap;
use std::sync::Arc;

use krita_proto::v1;
use krita_runtime::Instant;

/// A summary is not replaced for a change of a clock by at most this much. Network delays vary too.
const CLOCK_TOLERANCE_MS: u64 = 10;

/// The state of core 0's links at one time. It is immutable, and all cores share it.
#[derive(Clone, Default, Debug)]
pub struct PeerSummary {
    /// Grows with each summary, starting at 1.
    pub sequence: u64,
    /// The other members, by node number.
    pub nodes: BTreeMap<u32, PeerNode>,
}

/// What core 0 knows about one member.
#[derive(Clone, Default, Debug)]
pub struct PeerNode {
    /// `None` if the node has never been reached.
    pub handshake: Option<Handshake>,
    pub is_connected: bool,
    /// Why the node is not connected. It is empty while it is, and until the first attempt has failed.
    pub problem: String,
    pub liveness: Liveness,
    /// The node's wall clock minus this node's monotonic clock, wrapping. `None` unless the node is responding.
    pub clock_base_ms: Option<u64>,
}

/// A node's reply to a hello, and when it arrived.
#[derive(Clone, Debug)]
pub struct Handshake {
    pub reply: Arc<v1::HelloReply>,
    pub at: Instant,
}

/// Whether the keep-alives of a node's core 0 arrive.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Liveness {
    /// None has arrived since this node started.
    #[default]
    Unknown,
    Responding,
    Silent,
}

impl PeerNode {
    /// Whether the difference is too small to justify a new summary.
    pub fn is_close_to(&self, other: &Self) -> bool {
        let handshake_at = |node: &Self| node.handshake.as_ref().map(|handshake| handshake.at);
        let is_clock_close = match (self.clock_base_ms, other.clock_base_ms) {
            (Some(one), Some(other)) => (one.wrapping_sub(other) as i64).unsigned_abs() <= CLOCK_TOLERANCE_MS,
            (one, other) => one == other,
        };
        is_clock_close
            && handshake_at(self) == handshake_at(other)
            && (self.is_connected, self.liveness) == (other.is_connected, other.liveness)
            && self.problem == other.problem
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_change_of_a_clock_needs_no_new_summary() {
        let known = PeerNode { clock_base_ms: Some(5), ..PeerNode::default() };
        let is_close = |node: PeerNode| node.is_close_to(&known);
        let with_clock = |clock_base_ms| is_close(PeerNode { clock_base_ms, ..known.clone() });
        assert_eq!([Some(15), Some(u64::MAX), Some(16), None].map(with_clock), [true, true, false, false]);
        assert!(!is_close(PeerNode { is_connected: true, ..known.clone() }));
        assert!(!is_close(PeerNode { liveness: Liveness::Silent, ..known.clone() }));
    }
}
