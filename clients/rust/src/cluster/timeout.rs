//! Chooses the timeout of one attempt of a call.

use super::Cluster;
use crate::protocol::Timestamp;
use crate::protocol::call::Call;
use crate::protocol::message::Request;

/// The minimum timeout for the first replica that a read tries, if any replica may serve the read. If there is enough
/// time, half of it is reserved for a second replica.
const FIRST_REPLICA_MS_MIN: u64 = 250;

impl Cluster {
    /// The timeout of the next attempt of a request of this size; `None` if the deadline has passed.
    pub(super) fn attempt_ms(
        &self,
        call: &Call,
        slice: u32,
        request: &Request,
        bytes: usize,
        now: Timestamp,
    ) -> Option<u64> {
        let attempt_ms = call.attempt_ms_of(bytes, now)?;
        if request.takes_any() && call.attempts() == 0 && self.has_second(slice, request, now) {
            let half = call.deadline().since(now) / 2;
            return Some(attempt_ms.min(half.max(FIRST_REPLICA_MS_MIN)));
        }
        Some(attempt_ms)
    }
}
