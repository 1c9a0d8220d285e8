//! The caller's time limit on a call that waits: for a lock, a change to a key, or an index.
//!
//! Such a call sends many requests. This limit shortens their timeouts, so that an outage cannot prolong the call.

use std::time::Duration;

use crate::expiry::rounded_up_ms;
use crate::protocol::Timestamp;

/// The minimum timeout of a request. The last long poll is answered only at the limit, so the call may exceed the limit
/// by this much.
pub(crate) const RESPONSE_GRACE_MS: u64 = 500;

/// The minimum time that a call gets to connect and complete one request, even if its limit is shorter.
const DURATION_MS_MIN: u64 = 1_000;

/// The time that a call with a limit of zero gets for its single attempt.
const TRY_MS: u64 = 1_500;

/// The pause after a request that failed despite its own retries.
pub(crate) const PAUSE_MS: u64 = 250;

/// When a waiting call ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WaitLimit {
    /// When the call stops waiting.
    deadline: Timestamp,
    /// When the call's requests time out, although each request gets at least `RESPONSE_GRACE_MS`. Invariant: `deadline
    /// <= due <= end`.
    due: Timestamp,
    /// When the call fails if it has received no response.
    end: Timestamp,
}

impl WaitLimit {
    /// Creates a time limit that starts at `now`. `None` means no limit.
    pub(crate) fn new(now: Timestamp, limit: Option<Duration>) -> Self {
        let deadline = now.after(limit.map_or(u64::MAX, rounded_up_ms));
        let due = deadline.max(now.after(if deadline == now { TRY_MS } else { DURATION_MS_MIN }));
        Self { deadline, due, end: due.max(deadline.after(RESPONSE_GRACE_MS)) }
    }

    /// Returns how much longer the call may wait.
    pub(crate) fn remaining_ms(self, now: Timestamp) -> u64 {
        self.deadline.since(now)
    }

    /// The time by which the call returns, with or without a response.
    pub(crate) fn end(self) -> Timestamp {
        self.end
    }

    /// Shortens a request's timeout to fit the limit. The timeout starts after the `wait_ms` of the request's long
    /// poll.
    pub(crate) fn request_timeout_ms(self, now: Timestamp, wait_ms: u64, timeout_ms: u64) -> u64 {
        // A process that was paused beyond its limit still gives one request enough time to complete.
        timeout_ms.min(self.due.since(now.after(wait_ms)).max(RESPONSE_GRACE_MS))
    }

    /// Whether there is time for another request.
    pub(crate) fn allows_request(self, now: Timestamp) -> bool {
        self.due.since(now) >= RESPONSE_GRACE_MS
    }

    /// Whether there is time for a pause and another request.
    pub(crate) fn allows_retry(self, now: Timestamp) -> bool {
        self.remaining_ms(now) > PAUSE_MS
    }

    /// Stops waiting. A request in flight keeps its timeout.
    pub(crate) fn cancel(&mut self) {
        self.deadline = Timestamp(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_time_out_shortly_after_the_wait_limit() {
        let timeout_ms = |limit_ms: Option<u64>, now, wait_ms| {
            let limit = WaitLimit::new(Timestamp(0), limit_ms.map(Duration::from_millis));
            limit.request_timeout_ms(Timestamp(now), wait_ms, 10_000)
        };
        assert_eq!(timeout_ms(Some(0), 0, 0), 1_500);
        assert_eq!(timeout_ms(Some(1), 0, 0), 1_000);
        assert_eq!(timeout_ms(Some(3_000), 0, 0), 3_000);
        assert_eq!(timeout_ms(Some(3_000), 1_000, 2_000), 500);
        assert_eq!(timeout_ms(Some(60_000), 0, 2_000), 10_000);
        assert_eq!(timeout_ms(None, 1 << 40, 60_000), 10_000);
    }
}
