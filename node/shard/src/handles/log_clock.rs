//! The time that one core writes into log entries. `krita_node_time::clock` has the algorithm.

use std::cell::Cell;
use std::rc::Rc;

use krita_node_request::LocalNode;
use krita_node_time::clock::{Clock, Readings, STEP_MS, Trust};
use krita_runtime::{Instant, Runtime};

use crate::handles::ReplicaSet;
use crate::peers::Peers;

/// A clock that follows the majority of the nodes' wall clocks.
pub struct LogClock {
    runtime: Runtime,
    clock: Rc<Cell<Clock>>,
}

impl LogClock {
    /// Starts from the wall clock at the node's start.
    pub fn new(runtime: Runtime, node: &LocalNode) -> Self {
        Self { runtime, clock: Rc::new(Cell::new(Clock::new(node.started_at(), node.started_wall().0))) }
    }

    /// The time in milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        self.clock.get().now_ms(self.runtime.now())
    }

    /// The clock's state, for replicas to read.
    pub fn shared(&self) -> Rc<Cell<Clock>> {
        self.clock.clone()
    }

    /// Whether it is time to call [`Self::adjust`].
    pub fn is_due(&self, now: Instant) -> bool {
        self.clock.get().is_due(now)
    }

    /// Whether other nodes have confirmed the time.
    #[inline]
    pub fn is_confirmed(&self) -> bool {
        self.clock.get().trust() == Trust::Confirmed
    }

    /// Compares this node's wall clock with those of the peers. Does nothing until the core serves.
    pub fn adjust(&self, peers: &Peers, replicas: &ReplicaSet) {
        let guard = replicas.serving();
        let Some(serving) = guard.as_ref() else { return };
        let logged = serving.replicas.values().map(|replica| replica.machine().log_time_ms());
        let readings = Readings {
            ahead_ms: &peers.clocks_ahead_ms(),
            wall_ms: self.runtime.wall_clock().0,
            members: peers.member_count(),
            logged_ms: if self.is_confirmed() { 0 } else { logged.max().unwrap_or(0) },
        };
        self.clock.update(|clock| clock.set(self.runtime.now(), readings));
    }

    /// What is wrong with the clocks, for the node's status.
    pub fn problem(&self, peers: &Peers) -> Option<String> {
        let (wall_ms, now_ms) = (self.runtime.wall_clock().0, self.now_ms());
        let error_ms = wall_ms.abs_diff(now_ms);
        match self.clock.get().trust() {
            Trust::Disputed => Some(
                "the clocks of the reachable nodes disagree, so writes with a TTL are rejected: correct the clocks, \
                 or start the other nodes"
                    .to_owned(),
            ),
            // Fewer than three nodes cannot tell which clock is wrong.
            Trust::Confirmed if error_ms > STEP_MS && peers.member_count() > 2 => {
                let side = if wall_ms > now_ms { "ahead of" } else { "behind" };
                Some(format!("the clock is {} s {side} the cluster's time: check NTP", error_ms / 1_000))
            }
            Trust::Starting | Trust::Alone | Trust::Confirmed => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krita_proto::v1;

    use crate::handles::testing::run;
    use crate::peers::PeerCore;

    #[test]
    fn local_wall_clock_jump_between_bursts_does_not_move_log_time() {
        run(async |context| {
            context.serve(3).await;
            let burst = v1::RaftBurst { wall_clock_ms: context.runtime.wall_clock().0, ..Default::default() };
            for node_number in [2, 3] {
                context.peers.on_burst(PeerCore { node_number, core: 0 }, &burst);
            }
            context.runtime.sleep(Duration::from_millis(200)).await;
            context.simulation.step_wall_clock(context.host, 3_600_000);
            context.clock.adjust(&context.peers, &context.replicas);
            assert!(context.clock.is_confirmed());
            assert!(context.clock.now_ms().abs_diff(burst.wall_clock_ms + 200) < 10);
        });
    }
}
