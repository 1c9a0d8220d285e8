//! Exponential backoff with jitter, and a retry budget that prevents retry storms.

use std::time::Duration;

use crate::protocol::Timestamp;

/// How calls are retried.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetryPolicy {
    /// The timeout of one attempt, after which the client tries another node.
    pub attempt_timeout: Duration,
    /// The initial backoff. It doubles after each attempt.
    pub pause_min: Duration,
    /// The maximum backoff, unless the server asks for a longer one.
    pub pause_max: Duration,
    /// The maximum number of retries per call. Redirects that are followed immediately do not count.
    pub retries_max: u32,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            attempt_timeout: Duration::from_secs(2),
            pause_min: Duration::from_millis(20),
            pause_max: Duration::from_millis(500),
            retries_max: 1_000,
        }
    }
}

impl RetryPolicy {
    /// Returns the backoff in milliseconds after `pauses` earlier backoffs. It is a random value between half and all
    /// of an exponentially growing bound, so clients that failed together do not retry together.
    pub fn pause_ms(&self, pauses: u32, random: u64) -> u64 {
        let grown = milliseconds(self.pause_min).saturating_mul(1 << pauses.min(20));
        let bound = grown.min(milliseconds(self.pause_max)).max(1);
        let half = bound / 2;
        half + random % (bound - half + 1)
    }
}

/// A duration in whole milliseconds.
pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A token bucket for retries, shared by all calls of a client. It refills with each success and over time, so retries
/// stay a bounded share of the load and a client with little traffic can still retry.
#[derive(Clone, Copy, Debug)]
pub struct RetryBudget {
    /// The available budget in thousandths of a retry; at most [`Self::CAPACITY`].
    tokens: u64,
    filled_at: Timestamp,
}

impl RetryBudget {
    const RETRY: u64 = 1_000;
    const CAPACITY: u64 = 1_000 * Self::RETRY;
    const PER_SUCCESS: u64 = Self::RETRY / 5;
    /// The refill rate: 200 retries per second.
    const PER_MILLISECOND: u64 = Self::RETRY / 5;

    /// A full budget.
    pub fn new(now: Timestamp) -> Self {
        Self { tokens: Self::CAPACITY, filled_at: now }
    }

    /// Records a successful call.
    pub fn succeeded(&mut self) {
        self.tokens = (self.tokens + Self::PER_SUCCESS).min(Self::CAPACITY);
    }

    /// Like [`RetryBudget::take`], but takes nothing if the wait would reach `wait_ms_max`. Calls that will never retry
    /// must not leave a debt for later ones.
    #[cfg(feature = "tokio")]
    pub(crate) fn take_within(&mut self, now: Timestamp, wait_ms_max: u64) -> u64 {
        let mut rest = *self;
        let wait_ms = rest.take(now);
        if wait_ms < wait_ms_max {
            *self = rest;
        }
        wait_ms
    }

    /// Takes one retry from the budget. Returns how many milliseconds to wait before sending it: 0 unless the budget is
    /// exhausted.
    pub fn take(&mut self, now: Timestamp) -> u64 {
        let earned = now.since(self.filled_at).saturating_mul(Self::PER_MILLISECOND);
        self.filled_at = self.filled_at.max(now);
        self.tokens = self.tokens.saturating_add(earned).min(Self::CAPACITY);
        match self.tokens.checked_sub(Self::RETRY) {
            Some(rest) => {
                self.tokens = rest;
                0
            }
            None => {
                // Borrow from future refills, so later callers wait longer. `filled_at` may then be after `now`.
                let missing_ms = (Self::RETRY - self.tokens).div_ceil(Self::PER_MILLISECOND);
                self.tokens = 0;
                self.filled_at = self.filled_at.after(missing_ms);
                self.filled_at.since(now)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn backoff_grows_within_its_bounds(pauses in 0u32..100, random: u64) {
            let policy = RetryPolicy::default();
            let pause = policy.pause_ms(pauses, random);
            let bound = (20u64 << pauses.min(20)).min(500);
            prop_assert!(pause >= bound / 2 && pause <= bound);
        }

        #[test]
        fn budget_bounds_the_retry_rate(arrivals in prop::collection::vec(0u64..20, 1..2000)) {
            let mut now = Timestamp(5);
            let mut budget = RetryBudget::new(now);
            let mut sent_at = Vec::new();
            for gap in arrivals {
                now = now.after(gap);
                sent_at.push(now.after(budget.take(now)));
            }
            sent_at.sort();
            for (count, at) in sent_at.iter().enumerate() {
                let allowed = 1_000 + at.since(Timestamp(5)) / 5;
                prop_assert!(count as u64 <= allowed, "{count} retries by {at:?}");
            }
        }
    }

    #[test]
    #[cfg(feature = "tokio")]
    fn retries_that_are_never_sent_leave_no_debt() {
        let mut budget = RetryBudget::new(Timestamp(0));
        for _ in 0..10_000 {
            budget.take_within(Timestamp(0), 1_000);
        }
        assert_eq!(budget.take(Timestamp(1_000)), 0);
    }

    #[test]
    fn successful_calls_refill_the_retry_budget() {
        let mut budget = RetryBudget::new(Timestamp(0));
        for _ in 0..1_000 {
            assert_eq!(budget.take(Timestamp(0)), 0);
        }
        assert_eq!(budget.take(Timestamp(0)), 5);
        assert_eq!(budget.take(Timestamp(0)), 10);
        for _ in 0..5 {
            budget.succeeded();
        }
        assert_eq!(budget.take(Timestamp(0)), 0);
    }
}
