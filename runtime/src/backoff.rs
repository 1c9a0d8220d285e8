//! Exponential backoff and jitter, for the delays between retries. Pure: the caller counts its failures, supplies the
//! random number, and sleeps.

use std::time::Duration;

/// A delay that grows by a constant factor with each consecutive failure, up to a maximum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    factor: u32,
}

impl Backoff {
    /// A delay that starts at `first` and doubles up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, factor: 2 }
    }

    /// Multiplies the delay by `factor` instead of doubling it.
    #[must_use]
    pub const fn with_factor(self, factor: u32) -> Self {
        Self { factor, ..self }
    }

    /// The delay after this many consecutive failures. Zero failures count as one.
    pub fn delay(self, failures: u32) -> Duration {
        self.first.saturating_mul(self.factor.saturating_pow(failures.saturating_sub(1))).min(self.max)
    }
}

/// Shortens a delay by up to half, so that tasks that failed together do not retry together.
pub fn jitter(delay: Duration, random: u64) -> Duration {
    delay.mul_f64(0.5 + (random % 1024) as f64 / 2048.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let backoff = Backoff::new(ms(2), ms(10));
        assert_eq!([0, 1, 2, 3, 4, 5].map(|failures| backoff.delay(failures)), [2, 2, 4, 8, 10, 10].map(ms));
    }

    #[test]
    fn delay_grows_by_the_chosen_factor() {
        let backoff = Backoff::new(ms(2), ms(100)).with_factor(4);
        assert_eq!([1, 2, 3, 4].map(|failures| backoff.delay(failures)), [2, 8, 32, 100].map(ms));
    }

    #[test]
    fn delay_does_not_overflow_after_many_failures() {
        assert_eq!(Backoff::new(ms(2), ms(250)).delay(u32::MAX), ms(250));
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay(3), Duration::MAX);
    }

    #[test]
    fn jitter_keeps_at_least_half_of_the_delay() {
        assert_eq!([0, 512].map(|random| jitter(ms(1_000), random)), [500, 750].map(ms));
        for random in (0..2_000).chain([u64::MAX]) {
            assert!((ms(10)..ms(20)).contains(&jitter(ms(20), random)), "{random}");
        }
    }
}
