//! Schedules the operations of an open loop, which start at fixed times however slow the responses are.
//!
//! An operation's latency counts from its scheduled time, not from when a worker was free to start it. The results
//! therefore include the queueing after a slow response, which avoids coordinated omission.

use std::time::{Duration, Instant};

use clap::ValueEnum;

use crate::values::Random;

/// How an open loop spaces its operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Arrivals {
    /// Evenly spaced.
    Constant,
    /// Randomly spaced (a Poisson process), as from many independent users.
    Poisson,
}

/// The times at which one thread's operations begin.
#[derive(Debug)]
pub struct Schedule {
    next: Instant,
    mean: Duration,
    arrivals: Arrivals,
    random: Random,
}

impl Schedule {
    /// Creates a schedule that begins at `start`. `per_second` must be positive.
    pub fn new(start: Instant, per_second: f64, arrivals: Arrivals, random: Random) -> Self {
        let mean = Duration::from_secs_f64(1.0 / per_second);
        Self { next: start, mean, arrivals, random }
    }

    /// Returns the start time of the next operation. Overdue operations are never skipped.
    pub fn take(&mut self) -> Instant {
        let due = self.next;
        self.next += match self.arrivals {
            Arrivals::Constant => self.mean,
            // `unit` is below 1, so the logarithm is finite.
            Arrivals::Poisson => self.mean.mul_f64(-(1.0 - self.random.unit()).ln()),
        };
        due
    }

    /// Returns the number of operations that are due at `now` but have not started.
    pub fn backlog(&self, now: Instant) -> u64 {
        let late = now.saturating_duration_since(self.next);
        (late.as_secs_f64() / self.mean.as_secs_f64()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_keeps_its_rate_and_counts_overdue_operations() {
        let start = Instant::now();
        for arrivals in [Arrivals::Constant, Arrivals::Poisson] {
            let mut schedule = Schedule::new(start, 1_000.0, arrivals, Random::new(1));
            let mut last = start;
            for _ in 0..10_000 {
                let due = schedule.take();
                assert!(due >= last);
                last = due;
            }
            let seconds = last.duration_since(start).as_secs_f64();
            assert!((9.5..10.5).contains(&seconds), "{arrivals:?}: {seconds}");
            let backlog = schedule.backlog(schedule.next + Duration::from_secs(3));
            assert!((2_990..=3_010).contains(&backlog), "{backlog}");
        }
    }
}
