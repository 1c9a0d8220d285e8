//! The time that one core writes into log entries. `base::clock` has the algorithm.

use std::cell::Cell;
use std::rc::Rc;

use krita_runtime::{Instant, Runtime};

use crate::base::clock::Clock;
use crate::context::LocalNode;

/// A clock that follows the majority of the nodes' wall clocks.
pub(crate) struct LogClock<R: Runtime> {
    runtime: R,
    clock: Rc<Cell<Clock>>,
}

impl<R: Runtime> LogClock<R> {
    /// Starts from the wall clock at the node's start.
    pub(crate) fn new(runtime: R, node: &LocalNode) -> Self {
        Self { runtime, clock: Rc::new(Cell::new(Clock::new(node.started_at(), node.started_wall().0))) }
    }

    /// The time in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.get().tell(self.runtime.now())
    }

    /// The clock's state, for replicas to read.
    pub(crate) fn shared(&self) -> Rc<Cell<Clock>> {
        self.clock.clone()
    }

    /// Whether it is time to call [`Self::adjust`].
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.clock.get().is_due(now)
    }

    /// Adjusts the clock by how far the peers' wall clocks are ahead of this node's. `latest_logged_ms` returns the
    /// latest time in this core's logs; it is called only shortly after the start.
    pub(crate) fn adjust(
        &self,
        now: Instant,
        peers_ahead_ms: impl IntoIterator<Item = i64>,
        latest_logged_ms: impl FnOnce() -> u64,
    ) {
        let clock = self.clock.get();
        let log_ms = if clock.is_starting(now) { latest_logged_ms() } else { 0 };
        self.clock.set(clock.set(now, self.runtime.wall_clock().0, log_ms, peers_ahead_ms));
    }
}
