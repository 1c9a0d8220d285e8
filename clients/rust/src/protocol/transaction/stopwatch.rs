//! Measures how long the transaction's function runs, excluding its waits for locks.

use crate::protocol::Timestamp;

#[derive(Debug)]
pub(super) struct Stopwatch {
    pub(super) elapsed_ms: u64,
    running_since: Option<Timestamp>,
}

impl Stopwatch {
    pub(super) fn started(now: Timestamp) -> Self {
        Self { elapsed_ms: 0, running_since: Some(now) }
    }

    pub(super) fn stop(&mut self, now: Timestamp) {
        self.elapsed_ms += self.running_since.take().map_or(0, |since| now.since(since));
    }

    pub(super) fn resume(&mut self, now: Timestamp) {
        self.running_since.get_or_insert(now);
    }
}
