//! The Raft timeouts of one core's replicas. They follow the configuration, which can be reloaded, and the peers.
//!
//! A leader's lease relies on a promise from each voter: not to vote for another candidate for some time after the
//! leader's last message. That time is its election timeout, or less for a fast failover. Nodes may use different
//! values, so every burst carries its sender's, and all leases are based on the shortest.
//!
//! A lease starts when the leader sends a message that a majority then acknowledges, so before those voters' promises.
//! It is shorter than each promise by twice the allowed clock drift. A new leader needs a vote from that majority, so
//! the lease has ended before that leader commits a write.
//!
//! The promise travels as `election_timeout_ms`. A node promises a third of its timeout, but all of it if
//! `leader_lease_ms` is set, or if heartbeats could not renew so short a lease. If a reload shortens the promise,
//! earlier messages keep the whole timeout.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_request::core_messages::CoreMessage;
use krita_node_request::{CoreMesh, RunningConfig};
use krita_raft::Timing;
use krita_runtime::Runtime;

use crate::handles::ReplicaSet;
use crate::peers::Peers;
use crate::replica::raft_time;

/// Computes the timeouts, and applies them to the replicas.
pub struct RaftTiming {
    runtime: Runtime,
    running: Rc<RunningConfig>,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    peers: Rc<Peers>,
    /// The timeouts that the replicas currently use, and the promise that the bursts report.
    applied: Cell<Option<(Timing, Duration)>>,
}

impl RaftTiming {
    pub fn new(
        runtime: Runtime,
        running: Rc<RunningConfig>,
        replicas: Rc<ReplicaSet>,
        mesh: Rc<CoreMesh>,
        peers: Rc<Peers>,
    ) -> Self {
        Self { runtime, running, replicas, mesh, peers, applied: Cell::new(None) }
    }

    /// The timeouts that a replica should use now.
    pub fn current(&self) -> Timing {
        let config = self.running.config();
        let promised = self.peers.shortest_promise().unwrap_or(config.promise());
        Timing {
            election_timeout: config.election_timeout,
            // A peer's election timeout may be shorter than this node's heartbeat interval.
            heartbeat_interval: config.heartbeat_interval.min(promised / 2),
            lease: config.lease_within(promised),
            clock_drift_max: config.clock_drift_max(),
        }
    }

    /// Applies the current timeouts to all replicas, if they have changed. After a peer has reported a new
    /// promise, this must be called before any of its messages is stepped.
    pub fn apply(&self) {
        let (timing, promise) = (self.current(), self.running.config().promise());
        if self.applied.replace(Some((timing, promise))) == Some((timing, promise)) {
            return;
        }
        // A shorter promise covers only later messages: `set_timing` keeps the whole election timeout for earlier ones.
        self.peers.set_timeouts(timing, promise);
        let now = raft_time(self.runtime.now());
        for replica in
            self.replicas.serving_mut().iter_mut().flat_map(|serving| serving.replicas.values_mut())
        {
            if let Err(error) = replica.raft_mut().set_timing(now, timing) {
                tracing::error!(shard = replica.shard().0, %error, "cannot apply the configured Raft timeouts");
            }
            self.replicas.mark_dirty(replica);
        }
    }

    /// Applies the current timeouts even if they have not changed, for replicas that were opened with older ones.
    pub fn reapply(&self) {
        self.applied.set(None);
        self.apply();
    }

    /// Handles a peer's report of its promise. Its acknowledgements may arrive at any core, so all are told.
    pub fn on_promise(&self, node_number: u32, promise: Duration) {
        if !self.peers.set_promise(node_number, promise) {
            return;
        }
        let own = self.running.config().election_timeout;
        if ![own.as_millis(), own.as_millis() / 3].contains(&promise.as_millis()) {
            tracing::warn!(
                node = node_number,
                their_promise_ms = promise.as_millis(),
                own_ms = own.as_millis(),
                "another node has a different election_timeout_ms; leases use the shortest value, and elections use \
                 each node's own"
            );
        }
        self.apply();
        self.mesh.broadcast(|| CoreMessage::Promise { node_number, promise });
    }
}
