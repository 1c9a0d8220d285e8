//! Runs several scenarios in one test and reports each of them separately.
//!
//! nextest starts a process for every test, so tests cannot share a cluster, and a cluster takes seconds to start.
//! Scenarios that share one are therefore plain functions that a single test calls through [`run_scenarios!`].
//! A scenario should create the data that it needs, so that one failure does not cause others.
//!
//! [`run_scenarios!`]: crate::run_scenarios

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Makes each call in order, even if an earlier one panics. Then panics with the name and message of every call that
/// failed.
///
/// ```text
/// run_scenarios! {
///     put_then_get(&nodes);
///     health::reports_lost_node(&mut cluster, &nodes);
/// }
/// ```
#[macro_export]
macro_rules! run_scenarios {
    ($($($name:ident)::+ ($($argument:expr),* $(,)?);)+) => {{
        let mut scenarios = $crate::scenarios::Scenarios::default();
        $(scenarios.run(&[$(stringify!($name)),+].join("::"), || $($name)::+($($argument),*));)+
        scenarios.finish();
    }};
}

/// The results of the scenarios that have run so far.
#[derive(Debug, Default)]
#[must_use = "failures are reported only by `finish`"]
pub struct Scenarios {
    count: usize,
    failures: Vec<String>,
}

impl Scenarios {
    /// Runs one scenario, prints its result, and records its panic if there is one.
    pub fn run(&mut self, name: &str, scenario: impl FnOnce()) {
        self.count += 1;
        // Printed first, so that the output of a test that hangs names the scenario.
        eprintln!("scenario {name}: started");
        match catch_unwind(AssertUnwindSafe(scenario)) {
            Ok(()) => eprintln!("scenario {name}: ok"),
            Err(panic) => {
                eprintln!("scenario {name}: FAILED");
                self.failures.push(format!("{name}: {}", message(&*panic)));
            }
        }
    }

    /// Panics with all failures, if there were any.
    #[track_caller]
    pub fn finish(self) {
        let Self { count, failures } = self;
        assert!(
            failures.is_empty(),
            "{} of {count} scenarios failed:\n{}",
            failures.len(),
            failures.join("\n")
        );
    }
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(calls: &mut u32) {
        *calls += 1;
    }

    fn fails_with_literal() {
        panic!("a literal");
    }

    fn fails_with_number(number: u32) {
        panic!("number {number}");
    }

    #[test]
    fn every_scenario_runs_if_none_fails() {
        let mut calls = 0;
        run_scenarios! {
            passes(&mut calls);
            passes(&mut calls);
        }
        assert_eq!(calls, 2);
    }

    #[test]
    fn every_failure_is_reported_and_later_scenarios_run() {
        let mut calls = 0;
        let panic = catch_unwind(AssertUnwindSafe(|| {
            run_scenarios! {
                fails_with_literal();
                self::fails_with_number(7);
                passes(&mut calls);
            }
        }));
        assert_eq!(
            message(&*panic.unwrap_err()),
            "2 of 3 scenarios failed:\nfails_with_literal: a literal\nself::fails_with_number: number 7"
        );
        assert_eq!(calls, 1);
    }
}
