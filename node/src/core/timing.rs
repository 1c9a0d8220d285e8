//! The times by which this core's replicas go: those of the configuration, which may change while the node runs, and
//! leases that the other nodes' promises bear.
//!
//! A leader answers reads alone as long as nobody else can have been elected: each voter promises to vote for nobody
//! else for its own `election_timeout` after it has heard from the leader. Nodes may have different ones, so every
//! burst says how long its sender's is, and the shortest counts for all leases.

use krita_raft::Timing;
use krita_runtime::Runtime;

use crate::core::Core;
use crate::replica::raft_time;

impl<R: Runtime> Core<R> {
    /// What a replica goes by now.
    pub(crate) fn timing(&self) -> Timing {
        let config = self.running.config();
        let promised = self.peers.shortest_promise().unwrap_or(config.election_timeout);
        Timing {
            election_timeout: config.election_timeout,
            // Another node's patience may be shorter than this one's own pauses.
            heartbeat_interval: config.heartbeat_interval.min(promised / 2),
            lease: config.lease_within(promised),
            clock_drift_max: config.clock_drift_max(),
        }
    }

    /// Has every replica go by what counts now, if that is news. Must happen before anything is taken in that a node
    /// with a new promise says.
    pub(crate) fn retime(&self) {
        let timing = self.timing();
        if self.running.replace_timing(timing) == Some(timing) {
            return;
        }
        self.peers.set_pace(timing.election_timeout, timing.heartbeat_interval);
        let now = raft_time(self.runtime.now());
        let mut guard = self.replicas.serving_mut();
        for replica in guard.as_mut().map(|serving| serving.replicas.values_mut()).into_iter().flatten() {
            if let Err(error) = replica.raft.set_timing(now, timing) {
                tracing::error!(shard = replica.shard, %error, "cannot apply the configured Raft timeouts");
            }
            self.replicas.mark_dirty(replica);
        }
    }
}
