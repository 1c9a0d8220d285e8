//! Rate limits for background work. Pure: the caller passes in the time, and sleeps.
//!
//! A [`Rate`] converts an amount of work into its *cost*, the time that the work takes at that rate. A task that has
//! a limit to itself sleeps for the cost. Tasks that share a limit charge their costs to one [`RateLimiter`].
//!
//! Work is charged after it is done, when its size is known. Idle time earns no credit, so the largest burst is one
//! batch per task.

use std::cell::Cell;
use std::time::Duration;

use crate::Instant;

/// A number of units, such as bytes or keys, per period of time.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// The number of units per period; at least 1.
    units: u64,
    period: Duration,
}

impl Rate {
    /// Creates a rate of `units` per second. A rate of 0 is treated as 1.
    pub const fn per_second(units: u64) -> Self {
        Self { units: if units == 0 { 1 } else { units }, period: Duration::from_secs(1) }
    }

    /// One unit per `period`.
    pub const fn one_per(period: Duration) -> Self {
        Self { units: 1, period }
    }

    /// The time that `units` take at this rate, rounded down to a nanosecond.
    #[inline]
    pub fn cost(self, units: u64) -> Duration {
        let nanoseconds = self.period.as_nanos().saturating_mul(units.into()) / u128::from(self.units);
        Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
    }
}

/// A leaky bucket that the tasks of one core share. Its *debt* is the cost that was charged and has not yet elapsed.
#[derive(Debug)]
pub struct RateLimiter {
    /// When the debt reaches zero.
    paid_until: Cell<Instant>,
    debt_max: Duration,
}

impl RateLimiter {
    /// Creates a limiter whose debt is capped at `debt_max`, so that no delay exceeds it.
    pub fn with_debt_max(debt_max: Duration) -> Self {
        Self { paid_until: Cell::default(), debt_max }
    }

    /// Adds the cost of finished work to the debt. Returns the new [`Self::delay`].
    pub fn charge(&self, now: Instant, cost: Duration) -> Duration {
        self.paid_until.update(|until| (until.max(now) + cost).min(now + self.debt_max));
        self.delay(now)
    }

    /// How long the next work must wait.
    pub fn delay(&self, now: Instant) -> Duration {
        self.paid_until.get().since(now)
    }
}

impl Default for RateLimiter {
    /// A limiter whose debt is unbounded.
    fn default() -> Self {
        Self::with_debt_max(Duration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    fn at(milliseconds: u64) -> Instant {
        Instant::default() + ms(milliseconds)
    }

    #[test]
    fn cost_is_proportional_to_the_work() {
        assert_eq!([0, 1, 500].map(|units| Rate::per_second(1_000).cost(units)), [0, 1, 500].map(ms));
        assert_eq!(Rate::one_per(Duration::from_nanos(31)).cost(1_000_000), ms(31));
    }

    #[test]
    fn cost_is_rounded_down() {
        assert_eq!(Rate::per_second(3).cost(2), Duration::from_nanos(666_666_666));
    }

    #[test]
    fn extreme_rates_do_not_panic() {
        assert_eq!(Rate::per_second(0).cost(2), ms(2_000));
        assert_eq!(Rate::per_second(u64::MAX).cost(u64::MAX), ms(1_000));
        assert_eq!(Rate::one_per(Duration::MAX).cost(u64::MAX), Duration::from_nanos(u64::MAX));
    }

    #[test]
    fn debt_accumulates_and_decreases_over_time() {
        let limiter = RateLimiter::default();
        assert_eq!(limiter.charge(at(0), ms(100)), ms(100));
        assert_eq!(limiter.charge(at(30), ms(100)), ms(170));
        assert_eq!([150, 200, 900].map(|time| limiter.delay(at(time))), [50, 0, 0].map(ms));
    }

    #[test]
    fn idle_time_does_not_allow_a_later_burst() {
        let limiter = RateLimiter::default();
        limiter.charge(at(0), ms(100));
        assert_eq!(limiter.charge(at(60_000), ms(100)), ms(100));
    }

    #[test]
    fn debt_beyond_the_maximum_is_dropped() {
        let limiter = RateLimiter::with_debt_max(ms(1_000));
        assert_eq!(limiter.charge(at(0), Duration::MAX), ms(1_000));
        assert_eq!(limiter.charge(at(400), ms(100)), ms(700));
    }
}
