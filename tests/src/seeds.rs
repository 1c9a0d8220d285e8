//! Selects the seeds of a simulation test, runs them in parallel, and turns panics into failures.
//!
//! `KRITA_SEED=n` runs only that seed, with the nodes' logs on standard error (`RUST_LOG` filters them).
//! `KRITA_SEEDS=a..b` runs that range, excluding `b`. With `KRITA_FAIL_FAST=1`, no seed starts after a failure.
//! `KRITA_SAFETY_ONLY=1` omits the thresholds of speed, which only the fixed seeds must meet.

use std::fmt::Display;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Returns an environment variable, unless it is unset or empty.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn number(text: &str) -> u64 {
    text.trim().parse().unwrap_or_else(|_| panic!("{text:?} is not a seed"))
}

/// Returns the seed in `KRITA_SEED`, if it is set.
///
/// # Panics
/// If `KRITA_SEED` is not a number.
pub fn one() -> Option<u64> {
    environment("KRITA_SEED").as_deref().map(number)
}

/// Returns the seeds that the environment selects, or else `ordinary`.
///
/// # Panics
/// If `KRITA_SEED` is not a number, or `KRITA_SEEDS` is not a range.
pub fn chosen(ordinary: impl IntoIterator<Item = u64>) -> Vec<u64> {
    if let Some(seed) = one() {
        return vec![seed];
    }
    let Some(range) = environment("KRITA_SEEDS") else { return ordinary.into_iter().collect() };
    let (from, to) = range.split_once("..").unwrap_or_else(|| panic!("write KRITA_SEEDS as A..B"));
    (number(from)..number(to)).collect()
}

/// Whether `KRITA_LONG` selects the long forms of the tests.
pub fn is_long() -> bool {
    environment("KRITA_LONG").is_some()
}

/// Whether the seeds are fresh, so that a failure must mean a violation of safety or progress, and never low speed.
pub fn is_safety_only() -> bool {
    environment("KRITA_SAFETY_ONLY").is_some()
}

/// Whether these seeds must together reach a scenario's rare events, for which `needed` of the fixed seeds suffice.
/// A few fresh seeds may miss one by chance.
pub fn must_cover(seeds: &[u64], needed: usize) -> bool {
    seeds.len() >= if is_safety_only() { needed.max(100) } else { needed }
}

/// Returns the first `ordinary` cases, or all of them in the long suite. Never sample a seed that has found a safety
/// bug.
pub fn sample<T>(cases: impl IntoIterator<Item = T>, ordinary: usize) -> impl Iterator<Item = T> {
    cases.into_iter().take(if is_long() { usize::MAX } else { ordinary })
}

/// Calls `run`, and converts a panic into an error.
///
/// # Errors
/// The error that `run` returned, or its panic message.
pub fn caught<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        Err(format!("panic: {}", text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("of unknown kind")))
    })
}

/// Runs all cases, one per CPU core at a time, and returns their results in order. A failing case prints the command
/// that replays it. For that command, `replay` holds the test's name in `krita-simulation` and the variable that
/// selects a case.
///
/// # Panics
/// If any case failed, after all have run.
pub fn all<C: Display + Sync, T: Send>(
    cases: &[C],
    replay: (&str, &str),
    run: impl Fn(&C) -> Result<T, String> + Sync,
) -> Vec<T> {
    let (next, found, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let (test, variable) = replay;
    let fail_fast = environment("KRITA_FAIL_FAST").is_some();
    let mode = if is_safety_only() { "KRITA_SAFETY_ONLY=1 " } else { "" };
    let work = || {
        while let Some((position, case)) = take(&next, cases) {
            match caught(|| run(case)) {
                Ok(outcome) => found.lock().expect("the mutex is not poisoned").push((position, outcome)),
                Err(violations) => {
                    println!(
                        "{case} failed:\n{violations}\nreplay it with\n  {mode}{variable}={case} cargo test -p \
                         krita-simulation {test} -- --nocapture"
                    );
                    failed.lock().expect("the mutex is not poisoned").push(case.to_string());
                    if fail_fast {
                        next.store(cases.len(), Ordering::Relaxed);
                    }
                }
            }
        }
    };
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        for _ in 0..cores.min(cases.len()) {
            scope.spawn(work);
        }
    });
    let (mut found, failed) =
        (found.into_inner().expect("not poisoned"), failed.into_inner().expect("not poisoned"));
    assert!(failed.is_empty(), "{} of {} failed: {failed:?}", failed.len(), cases.len());
    found.sort_by_key(|(position, _)| *position);
    found.into_iter().map(|(_, outcome)| outcome).collect()
}

fn take<'a, C>(next: &AtomicUsize, cases: &'a [C]) -> Option<(usize, &'a C)> {
    let position = next.fetch_add(1, Ordering::Relaxed);
    cases.get(position).map(|case| (position, case))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_returned_in_case_order() {
        let cases: Vec<u64> = (0..50).collect();
        assert_eq!(
            all(&cases, ("x", "X"), |case| Ok(case * 2)),
            (0..50).map(|case| case * 2).collect::<Vec<_>>()
        );
    }

    #[test]
    fn panicking_case_fails_without_stopping_the_others() {
        let ran = AtomicUsize::new(0);
        let run = |case: &u64| {
            ran.fetch_add(1, Ordering::Relaxed);
            assert!(*case != 1, "one is bad");
            Ok(())
        };
        let failed = caught(|| Ok(all(&[0, 1, 2], ("x", "X"), run)));
        assert_eq!(failed, Err("panic: 1 of 3 failed: [\"1\"]".to_owned()));
        assert_eq!(ran.into_inner(), 3);
    }
}
