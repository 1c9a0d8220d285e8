//! The deadline of an HTTP request that needs several shard requests. It is computed once, at the start. Each shard
//! request gets the remaining time, and none starts after the deadline.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::validated::timeout_of;
use krita_runtime::{Instant, Runtime};

/// When the client stops waiting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deadline {
    until: Instant,
    /// After this time, reads that may fall back to any replica stop waiting for a leader. It is at three quarters of
    /// the timeout.
    search_until: Instant,
}

impl Deadline {
    /// Returns the deadline of a request that starts now. `timeout_ms` is the request's own timeout (0 for `default`),
    /// and `limit` is the timeout of its transport.
    pub(crate) fn of(clock: &Runtime, timeout_ms: u32, default: Duration, limit: Option<Duration>) -> Self {
        let stated = timeout_of(timeout_ms, default);
        Self::within(clock, limit.map_or(stated, |limit| limit.min(stated)))
    }

    /// The deadline `duration` from now.
    pub(crate) fn within(clock: &Runtime, duration: Duration) -> Self {
        let now = clock.now();
        Self { until: now + duration, search_until: now + duration * 3 / 4 }
    }

    /// Returns the remaining time.
    ///
    /// # Errors
    /// The deadline has passed, so the caller must not start another request.
    pub fn left(self, clock: &Runtime) -> Result<Duration, Failure> {
        let left = self.until.since(clock.now());
        if left.is_zero() { Err(Failure::deadline()) } else { Ok(left) }
    }

    /// Whether a read that may fall back to any replica should still wait for a leader.
    pub(crate) fn has_time_to_search(self, clock: &Runtime) -> bool {
        clock.now() < self.search_until
    }
}
