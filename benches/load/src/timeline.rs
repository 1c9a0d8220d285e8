//! The results of an open loop. An operation counts at its scheduled time, whenever it ends, so the stragglers of a
//! spike do not count against the period after it.

use std::io::{self, Write};
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::pace::Step;
use crate::target::Fate;

/// The length of an interval. A long run has longer ones, so that it has at most [`INTERVALS_MAX`].
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVALS_MAX: u32 = 1_000;

/// The names of the ways in which an operation can end.
const ENDINGS: [&str; 6] = ["timely", "late", "rejected", "unknown", "canceled", "not_sent"];

/// The results of the measured steps, by step and by short interval.
#[derive(Clone, Debug)]
pub struct Timeline {
    deadline: Duration,
    steps: Vec<Period>,
    intervals: Vec<Period>,
}

/// The operations that were scheduled in one period.
#[derive(Clone, Debug)]
struct Period {
    start: Duration,
    length: Duration,
    /// In the order of [`ENDINGS`].
    counts: [u64; ENDINGS.len()],
    /// The successes that have ended in this period, whenever they were scheduled.
    completed: u64,
    /// The latencies of timely and late operations.
    successes_us: Histogram<u64>,
    rejections_us: Histogram<u64>,
}

impl Timeline {
    /// Creates an empty timeline. There must be at least one step.
    pub fn new(steps: &[Step], deadline: Duration) -> Self {
        let mut end = Duration::ZERO;
        let mut periods = Vec::new();
        for step in steps {
            let length = Duration::from_secs(step.seconds.into());
            periods.push(Period::new(end, length));
            end += length;
        }
        let length = INTERVAL_MIN.max(end / INTERVALS_MAX);
        let starts = (0..INTERVALS_MAX).map(|number| length * number).take_while(|start| *start < end);
        Self { deadline, steps: periods, intervals: starts.map(|start| Period::new(start, length)).collect() }
    }

    /// Records an operation that was `due` this long after the start of the first step.
    pub fn record(&mut self, due: Duration, latency: Duration, result: Result<(), Fate>) {
        for periods in [&mut self.steps, &mut self.intervals] {
            let ended = due + latency;
            let last = periods.partition_point(|period| period.start <= ended) - 1;
            let last = &mut periods[last];
            last.completed += u64::from(result.is_ok() && ended < last.start + last.length);
            let position = periods.partition_point(|period| period.start <= due) - 1;
            let Period { counts, successes_us, rejections_us, .. } = &mut periods[position];
            let [timely, late, rejected, unknown, canceled, not_sent] = counts;
            let (count, latencies) = match result {
                Ok(()) if latency <= self.deadline => (timely, Some(successes_us)),
                Ok(()) => (late, Some(successes_us)),
                Err(Fate::Rejected) => (rejected, Some(rejections_us)),
                Err(Fate::Unknown) => (unknown, None),
                Err(Fate::Canceled) => (canceled, None),
                Err(Fate::NotSent) => (not_sent, None),
            };
            *count += 1;
            if let Some(latencies) = latencies {
                latencies.record(latency.as_micros() as u64).expect("the histogram grows");
            }
        }
    }

    /// Adds the results of another thread of the same run.
    #[must_use]
    pub fn merged(mut self, other: Self) -> Self {
        assert_eq!((self.steps.len(), self.intervals.len()), (other.steps.len(), other.intervals.len()));
        let periods = self.steps.iter_mut().chain(&mut self.intervals);
        for (own, other) in periods.zip(other.steps.iter().chain(&other.intervals)) {
            own.counts.iter_mut().zip(other.counts).for_each(|(own, other)| *own += other);
            own.completed += other.completed;
            own.successes_us += &other.successes_us;
            own.rejections_us += &other.rejections_us;
        }
        self
    }

    /// Returns the steps and the intervals as JSON.
    pub fn json(&self) -> Value {
        let list = |periods: &[Period]| periods.iter().map(Period::json).collect::<Value>();
        json!({ "steps": list(&self.steps), "intervals": list(&self.intervals) })
    }

    /// Writes a table with a line for each step.
    ///
    /// # Errors
    /// The output cannot be written.
    pub fn table(&self, out: &mut impl Write) -> io::Result<()> {
        let names = ENDINGS.map(|name| format!("{:>10}/s", name.replace('_', " "))).concat();
        writeln!(out, "{:>15}{names}{:>10}{:>18}", "from s", "p99 us", "rejection p99 us")?;
        self.steps.iter().try_for_each(|step| {
            let rates =
                step.counts.map(|count| format!("{:>12.1}", count as f64 / step.length.as_secs_f64()));
            let [success, rejection] = [&step.successes_us, &step.rejections_us]
                .map(|it| quantile(it, 0.99).map_or_else(|| "-".to_owned(), |it| it.to_string()));
            writeln!(out, "{:>15}{}{success:>10}{rejection:>18}", step.start.as_secs(), rates.concat())
        })
    }
}

impl Period {
    fn new(start: Duration, length: Duration) -> Self {
        let empty = || Histogram::new(2).expect("two significant digits are supported");
        Self {
            start,
            length,
            counts: Default::default(),
            completed: 0,
            successes_us: empty(),
            rejections_us: empty(),
        }
    }

    fn json(&self) -> Value {
        let mut fields = json!({
            "start_seconds": self.start.as_secs_f64(),
            "completed": self.completed,
            "seconds": self.length.as_secs_f64(),
            "offered": self.counts.iter().sum::<u64>(),
            "p50_us": quantile(&self.successes_us, 0.5),
            "p99_us": quantile(&self.successes_us, 0.99),
            "rejection_p50_us": quantile(&self.rejections_us, 0.5),
            "rejection_p99_us": quantile(&self.rejections_us, 0.99),
        });
        for (name, count) in ENDINGS.into_iter().zip(self.counts) {
            fields[name] = count.into();
        }
        fields
    }
}

fn quantile(latencies: &Histogram<u64>, quantile: f64) -> Option<u64> {
    (!latencies.is_empty()).then(|| latencies.value_at_quantile(quantile))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn operation_counts_where_it_was_scheduled() {
        let mut first = Timeline::new(&[Step { rate: 1.0, seconds: 1 }; 2], SECOND);
        let mut second = first.clone();
        first.record(SECOND / 2, SECOND, Ok(()));
        second.record(SECOND / 2, SECOND * 2, Ok(()));
        for (fate, count) in
            [Fate::Rejected, Fate::Unknown, Fate::Canceled, Fate::NotSent].into_iter().zip(1..)
        {
            (0..count).for_each(|_| second.record(SECOND, Duration::from_micros(count), Err(fate)));
        }
        let all = first.merged(second).json();
        let counts = |period: &Value| ENDINGS.map(|name| period[name].as_u64().unwrap());
        assert_eq!([&all["steps"][0], &all["intervals"][2]].map(counts), [[1, 1, 0, 0, 0, 0]; 2]);
        assert_eq!([&all["steps"][1], &all["intervals"][4]].map(counts), [[0, 0, 1, 2, 3, 4]; 2]);
        assert!(all["steps"][0]["completed"] == 0 && all["steps"][1]["completed"] == 1);
        assert!(all["steps"][1]["rejection_p99_us"] == 1 && all["steps"][1]["p99_us"].is_null());
    }
}
