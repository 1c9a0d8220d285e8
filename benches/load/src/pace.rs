//! Schedules the operations of an open loop, which start at fixed times however slow the responses are.

use std::str::FromStr;
use std::time::Duration;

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

/// A period with one rate.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Step {
    /// Operations per second; positive.
    pub rate: f64,
    /// The length of the period.
    pub seconds: u32,
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':').map(|(rate, seconds)| (rate, seconds.parse())) {
            Some((rate, Ok(seconds @ 1..=86_400))) => Ok(Self { rate: parse_rate(rate)?, seconds }),
            _ => Err("a step must be RATE:SECONDS, with 1 to 86400 seconds".to_owned()),
        }
    }
}

pub(crate) fn parse_rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if (0.1..=10_000_000.0).contains(&rate) => Ok(rate),
        Ok(_) | Err(_) => Err("the rate must be between 0.1 and 10000000 operations per second".to_owned()),
    }
}

/// The times at which one thread's operations are due, counted from the start of the first step.
#[derive(Debug)]
pub struct Schedule {
    steps: std::vec::IntoIter<Step>,
    step_start: Duration,
    /// The position of the next operation in the current step, in mean gaps between operations.
    position: f64,
    arrivals: Arrivals,
    random: Random,
}

impl Schedule {
    /// Creates a schedule that ends with its last step.
    pub fn new(steps: Vec<Step>, arrivals: Arrivals, random: Random) -> Self {
        Self { steps: steps.into_iter(), step_start: Duration::ZERO, position: 0.0, arrivals, random }
    }

    /// Returns the expected number of remaining operations that are due before `time`.
    pub fn backlog(&self, time: Duration) -> u64 {
        let mut seconds_left = time.saturating_sub(self.step_start).as_secs_f64();
        let mut due = -self.position;
        for step in self.steps.as_slice() {
            let seconds = seconds_left.min(step.seconds.into());
            due += step.rate * seconds;
            seconds_left -= seconds;
        }
        due as u64
    }
}

impl Iterator for Schedule {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        loop {
            let Step { rate, seconds } = *self.steps.as_slice().first()?;
            let operations = rate * f64::from(seconds);
            if self.position < operations {
                let due = self.step_start + Duration::from_secs_f64(self.position / rate);
                self.position += match self.arrivals {
                    Arrivals::Constant => 1.0,
                    // `unit` is below 1, so the logarithm is finite.
                    Arrivals::Poisson => -(1.0 - self.random.unit()).ln(),
                };
                return Some(due);
            }
            self.position -= operations;
            self.step_start += Duration::from_secs(seconds.into());
            self.steps.next();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spike(arrivals: Arrivals) -> Schedule {
        let steps = ["1000:2", "8000:1", "500:1"].map(|step| step.parse().unwrap());
        Schedule::new(steps.to_vec(), arrivals, Random::new(1))
    }

    #[test]
    fn each_step_keeps_its_rate() {
        for (arrivals, error_percent) in [(Arrivals::Constant, 0), (Arrivals::Poisson, 15)] {
            assert!(spike(arrivals).is_sorted());
            let mut counts = [0_u64; 4];
            spike(arrivals).for_each(|due| counts[due.as_secs() as usize] += 1);
            for (count, rate) in counts.into_iter().zip([1_000, 1_000, 8_000, 500]) {
                assert!(count.abs_diff(rate) <= rate * error_percent / 100, "{arrivals:?}: {counts:?}");
            }
        }
    }

    #[test]
    fn backlog_counts_the_overdue_operations_of_all_steps() {
        let mut schedule = spike(Arrivals::Constant);
        schedule.nth(1_499);
        assert_eq!([1, 2, 3, 9].map(|it| schedule.backlog(Duration::from_secs(it))), [0, 500, 8_500, 9_000]);
    }
}
