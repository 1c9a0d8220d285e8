//! Lifeguard's local health multiplier: this node's estimate of its own slowness.
//!
//! A slow node processes responses late, and would conclude that all other nodes are dead. But the responses of helpers
//! and the node's own ticks should always be on time. If they are late, the node assumes that it is slow itself, so it
//! probes less often and waits longer.

use std::time::Duration;

/// A score of 0 is healthy. This node's timeouts are multiplied by 1 + the score.
#[derive(Clone, Debug)]
pub(super) struct LocalHealth {
    score: u32,
    max: u32,
}

impl LocalHealth {
    pub(super) fn new(max: u32) -> Self {
        Self { score: 0, max }
    }

    pub(super) fn score(&self) -> u32 {
        self.score
    }

    pub(super) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    pub(super) fn degrade(&mut self, by: u32) {
        self.score = self.score.saturating_add(by).min(self.max);
    }

    pub(super) fn scale(&self, time: Duration) -> Duration {
        time * (self.score + 1)
    }
}
