//! Shuts a core down cleanly: it checkpoints its shards, transfers its leaderships and sends its last responses.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use krita_node_failure::Failure;
use krita_node_metadata::node_of;
use krita_node_shard::replica::raft_time;
use krita_proto::sharding::ShardNumber;
use krita_raft::{ReplicationMode, Term};
use krita_runtime::Instant;

use crate::event_loop::Core;

/// How long a stopping node waits for its last checkpoints. This time plus that of the later shutdown steps must stay
/// below 9 s, after which `kritad` exits regardless.
const CHECKPOINTS_MAX: Duration = Duration::from_millis(2_500);

/// How often the replicas are ticked during a shutdown.
const TICK_INTERVAL: Duration = Duration::from_millis(20);

/// How long a stopping node tries to transfer its leaderships.
const TRANSFER_MAX: Duration = Duration::from_secs(3);

/// How long a node tries to transfer its leaderships after a fatal error. The other replicas will soon elect new
/// leaders anyway.
const TRANSFER_AFTER_FAILURE_MAX: Duration = Duration::from_millis(500);

impl Core {
    /// Transfers every leadership, within a time limit, and ends the core.
    pub(super) async fn shut_down(self: &Rc<Self>) {
        if self.node.input().stop.is_clean() {
            self.checkpoint_before_shutdown().await;
        }
        let limit = if self.lifecycle.has_failed() { TRANSFER_AFTER_FAILURE_MAX } else { TRANSFER_MAX };
        let http = self.http.borrow().upgrade();
        if let Some(http) = &http {
            http.close();
        }
        self.cluster.gossip.leave();
        let deadline = self.runtime.now() + limit;
        let mut transferred = BTreeMap::new();
        while self.runtime.now() < deadline && !self.lifecycle.is_ending() {
            if self.transfer_leaderships(self.runtime.now(), &mut transferred) == 0 {
                break;
            }
            self.runtime.sleep(TICK_INTERVAL).await;
            self.tick_replicas(self.runtime.now(), false);
        }
        self.cluster.gossip.wait_until_left().await;
        self.governor.reject_all(&Failure::not_ready("the node is shutting down"));
        // Let the last responses be sent.
        self.runtime.pause().await;
        self.runtime.sleep(Duration::from_millis(50)).await;
        if let Some(http) = &http {
            http.closed().await;
        }
        self.lifecycle.finish();
    }

    /// Checkpoints the entries that the next start would otherwise replay, within a time limit. This comes before the
    /// leaderships are transferred: the node serves meanwhile, so its peers still receive the entries that the
    /// checkpoints cover.
    async fn checkpoint_before_shutdown(self: &Rc<Self>) {
        let deadline = self.runtime.now() + CHECKPOINTS_MAX;
        let tick = async {
            while self.runtime.now() < deadline
                && self.node.input().stop.is_clean()
                && !self.lifecycle.is_ending()
            {
                self.runtime.sleep(TICK_INTERVAL).await;
                self.tick_replicas(self.runtime.now(), true);
            }
        };
        // The store writes checkpoints in tasks of its own, so abandoning the wait drops no I/O.
        select(pin!(self.replication.checkpointer.before_shutdown()), pin!(tick)).await;
    }

    /// Starts every possible leadership transfer. Returns the number of shards that are being transferred, or whose
    /// pending responses depend on the next leader. `transferred` holds the term of each shard's first transfer. A
    /// leadership that returns is not transferred again; otherwise nodes that stop together would pass it around
    /// forever.
    fn transfer_leaderships(&self, now: Instant, transferred: &mut BTreeMap<ShardNumber, Term>) -> usize {
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return 0 };
        let mut unfinished = 0;
        for replica in serving.replicas.values_mut() {
            if !replica.is_leader() {
                unfinished += usize::from(replica.has_proposals());
                continue;
            }
            let status = replica.raft().status();
            if transferred.get(&replica.shard()).is_some_and(|term| *term != status.term) {
                continue;
            }
            let best = status
                .followers
                .iter()
                .filter(|follower| follower.mode == ReplicationMode::Pipeline)
                .filter(|follower| replica.raft().configuration().voters.contains(&follower.id))
                .filter(|follower| self.peers.is_connected(node_of(follower.id).0))
                .max_by_key(|follower| {
                    let rank = Reverse(self.peers.successor_rank(node_of(follower.id).0));
                    (replica.group().is_ready_to_lead(follower.id).then_some(rank), follower.matched)
                });
            if let Some(best) = best {
                unfinished += 1;
                transferred.insert(replica.shard(), status.term);
                // An error means that a transfer is already in progress.
                let _ = replica.raft_mut().transfer_leadership(raft_time(now), best.id);
                self.replicas.mark_dirty(replica);
            }
        }
        unfinished
    }
}
