//! Polls for a condition in commands that supervise child processes, and stops early on Ctrl-C.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use krita_runtime::glommio::Signals;

/// How often a condition is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sleeps for one poll interval.
pub(crate) fn pause() {
    // The sender stays alive and never sends, so the receive can only time out.
    let (_sender, receiver) = mpsc::channel::<()>();
    let _timed_out = receiver.recv_timeout(POLL_INTERVAL);
}

/// Why a wait ended before its condition held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitError {
    /// The time limit has passed.
    TimedOut,
    /// A signal arrived.
    Interrupted,
}

/// Calls `poll` until it returns a value, `limit` has passed, or a signal arrives.
pub(crate) fn until<T>(
    limit: Duration,
    signals: Option<&Signals>,
    mut poll: impl FnMut() -> Option<T>,
) -> Result<T, WaitError> {
    let started = Instant::now();
    loop {
        if let Some(found) = poll() {
            return Ok(found);
        }
        if signals.is_some_and(|signals| signals.try_next().is_some()) {
            return Err(WaitError::Interrupted);
        }
        if started.elapsed() >= limit {
            return Err(WaitError::TimedOut);
        }
        pause();
    }
}
