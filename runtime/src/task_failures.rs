//! Tells a background task that keeps failing from one that has failed once. Pure; each instance belongs to one core.
//!
//! A task that retries by itself has no caller to return its error to, so it records the result of each attempt here.
//! It need not record that it has ended: the report lapses once the failures stop.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use crate::Instant;

/// A task is reported after this many failures in a row, which span at least this long. An election is much shorter.
const FAILURES_MIN: u32 = 3;
const DURATION_MIN: Duration = Duration::from_secs(10);

/// A report lapses after twice the longest pause between the task's attempts, which allows for backoff, plus this.
const LAPSE_MARGIN: Duration = Duration::from_secs(3);

/// Failures that are further apart are unrelated.
const PAUSE_MAX: Duration = Duration::from_secs(150);

/// The tasks whose last attempt has failed.
#[derive(Default)]
pub struct TaskFailures {
    streaks: RefCell<BTreeMap<(&'static str, Option<u32>), FailingTask>>,
}

/// The consecutive failures of one task. It displays as a line of a node's status.
#[derive(Clone, Debug)]
pub struct FailingTask {
    /// What the task does, as the words that follow "cannot".
    pub action: &'static str,
    shard: Option<u32>,
    failures: u32,
    first_at: Instant,
    last_at: Instant,
    pause_longest: Duration,
    last_error: String,
}

impl TaskFailures {
    /// Records one attempt of the task that performs `action`, for a shard or for the whole core. `error` is `None`
    /// after a success. Operators see it, so it must contain no key and no value.
    pub fn record(
        &self,
        now: Instant,
        action: &'static str,
        shard: Option<u32>,
        error: Option<impl Display>,
    ) {
        let mut streaks = self.streaks.borrow_mut();
        let Some(error) = error else {
            streaks.remove(&(action, shard));
            return;
        };
        streaks.retain(|_, streak| now.since(streak.last_at) <= PAUSE_MAX);
        let streak = streaks.entry((action, shard)).or_insert(FailingTask {
            action,
            shard,
            failures: 0,
            first_at: now,
            last_at: now,
            pause_longest: Duration::ZERO,
            last_error: String::new(),
        });
        streak.failures = streak.failures.saturating_add(1);
        streak.pause_longest = streak.pause_longest.max(now.since(streak.last_at));
        (streak.last_at, streak.last_error) = (now, error.to_string());
    }

    /// The tasks that keep failing, ordered by action.
    pub fn failing(&self, now: Instant) -> Vec<FailingTask> {
        let is_failing = |streak: &&FailingTask| {
            streak.failures >= FAILURES_MIN
                && streak.last_at.since(streak.first_at) >= DURATION_MIN
                && now.since(streak.last_at) <= 2 * streak.pause_longest + LAPSE_MARGIN
        };
        self.streaks.borrow().values().filter(is_failing).cloned().collect()
    }
}

impl Display for FailingTask {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shard = self.shard.map(|shard| format!(" of shard {shard}")).unwrap_or_default();
        write!(out, "a background task{shard} keeps failing: cannot {}: {}", self.action, self.last_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    fn failed_at(seconds: impl IntoIterator<Item = u64>) -> TaskFailures {
        let tasks = TaskFailures::default();
        seconds.into_iter().for_each(|second| tasks.record(at(second), "work", Some(7), Some("no inodes")));
        tasks
    }

    #[test]
    fn brief_or_isolated_failures_are_not_reported() {
        assert!(failed_at(0..10).failing(at(11)).is_empty());
        assert!(failed_at([0, 20]).failing(at(20)).is_empty());
        assert!(failed_at([0, 200, 400]).failing(at(400)).is_empty());
    }

    #[test]
    fn task_is_reported_until_it_succeeds_on_the_same_shard() {
        let tasks = failed_at(0..=10);
        tasks.record(at(10), "work", Some(8), None::<&str>);
        let line = tasks.failing(at(10))[0].to_string();
        assert_eq!(line, "a background task of shard 7 keeps failing: cannot work: no inodes");
        tasks.record(at(10), "work", Some(7), None::<&str>);
        assert!(tasks.failing(at(10)).is_empty());
    }

    #[test]
    fn report_outlasts_a_backoff_and_lapses_after_the_task_has_ended() {
        let tasks = failed_at([0, 4, 12]);
        assert_eq!([28, 32].map(|second| tasks.failing(at(second)).len()), [1, 0]);
    }
}
