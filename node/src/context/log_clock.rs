//! The time that one core writes into log entries. `krita_node_base::clock` has the algorithm.

use std::cell::Cell;
use std::rc::Rc;

use krita_node_api::context::LocalNode;
use krita_node_base::clock::Clock;
use krita_runtime::{Instant, Runtime};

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
        self.clock.get().now_ms(self.runtime.now())
    }

    /// The clock's state, for replicas to read.
    pub(crate) fn shared(&self) -> Rc<Cell<Clock>> {
        self.clock.clone()
    }

    /// Whether it is time to call [`Self::adjust`].
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.clock.get().is_due(now)
    }

    /// Adjusts the clock, given how far the peers' wall clocks are ahead of this node's. `latest_logged_ms` returns the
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krita_proto::v1;
    use krita_runtime::Clock as _;

    use crate::context::testing::run;
    use crate::peers::PeerCore;

    #[test]
    fn local_wall_clock_jump_between_bursts_does_not_move_log_time() {
        run(async |context| {
            let burst = v1::RaftBurst { wall_clock_ms: context.runtime.wall_clock().0, ..Default::default() };
            for node_number in [2, 3] {
                context.peers.on_burst(PeerCore { node_number, core: 0 }, &burst);
            }
            context.runtime.sleep(Duration::from_millis(200)).await;
            context.simulation.step_wall_clock(context.host, 3_600_000);
            context.clock.adjust(context.runtime.now(), context.peers.clocks_ahead_ms(), || 0);
            assert!(context.clock.now_ms().abs_diff(burst.wall_clock_ms + 200) < 10);
        });
    }
}
